//! Token-aware routing: uses the ring to pick the connection for a request, ideally one to the core that serves its
//! key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sloop_hedging::call::Route;
use sloop_hedging::distance::with_jitter;
use sloop_hedging::hedger::Nodes;
use sloop_wire::message::{ClientRequest, ClientResponse, Request, ServerError};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Key, NodeId};
use smallvec::SmallVec;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::connection::{QueuedRequest, SharedConnectionState, needs_proposer};
use super::error::{Error, Result};
use super::ring::{Target, Topology};

/// Number of attempts per connection. A node accepts a few more requests, which leaves room for hedges and pings.
const SLOTS: usize = 1_000;

/// A handle to the task that runs an open connection.
#[derive(Clone, Debug)]
pub(super) struct ConnectionHandle {
    pub requests: mpsc::Sender<QueuedRequest>,
    pub remote: Arc<SharedConnectionState>,
    /// Further attempts wait here, where it is still certain that they have not been sent.
    pub slots: Arc<Semaphore>,
}

/// A snapshot of the open connections and the ring. The pool publishes a new one on every change.
#[derive(Clone, Debug, Default)]
pub(super) struct RoutingTable {
    pub topology: Option<Arc<Topology>>,
    pub connections: BTreeMap<Target, ConnectionHandle>,
    /// The target of requests without a key: the first reachable seed node, for as long as it stays up.
    pub default_target: Option<Target>,
    /// The region in which requests with a local quorum stay.
    pub region: Option<String>,
    /// Failed nodes, and the time until which the client avoids them.
    pub backoff_until: BTreeMap<NodeId, Instant>,
}

/// A command for the connection pool.
#[derive(Debug)]
pub(super) enum PoolCommand {
    /// Open a connection to this core.
    Connect(Target),
    /// Refresh the ring, because a node is suspect.
    RefreshRing,
    /// Connect to any node, and return the connection.
    ConnectAny(oneshot::Sender<Result<(NodeId, ConnectionHandle)>>),
    /// Connect to another node if the client is connected only to this one, which is slow or cannot reach a quorum.
    FailOver(NodeId),
    /// Connect to the nodes that a request has not tried yet.
    Search(Search),
    /// Make this node the default target.
    Prefer(NodeId),
}

/// A request that is looking for its next coordinator.
#[derive(Debug)]
pub(super) struct Search {
    pub key: Key,
    pub tried: Vec<NodeId>,
    /// Once the pool has dialed for this search, whether it knew the ring then.
    pub dialed: Option<bool>,
    /// Dropped when the pool has connected to a replica, or has nothing left to wait for.
    pub done: oneshot::Sender<()>,
}

impl RoutingTable {
    /// Returns the best connection for a request, or `None` if no connection is open, along with a pool command that
    /// would improve the route for later requests.
    ///
    /// In order of preference, the connection goes to the right core of the nearest live replica, another core of that
    /// replica, another replica, or any node, which forwards the request. Nodes in `tried` are a last resort. For a
    /// linearizable key, the first live replica takes the place of the nearest, because it is the proposer.
    pub(super) fn route(
        &self,
        request: &ClientRequest,
        tried: &[NodeId],
    ) -> (Option<(NodeId, &ConnectionHandle)>, Option<PoolCommand>) {
        let mut command = None;
        let is_eligible = |node: NodeId| !tried.contains(&node) && !self.backoff_until.contains_key(&node);
        if let Some((topology, partition)) = self.routing_partition(request) {
            let replicas = if needs_proposer(request) {
                topology.replicas(partition).filter(|replica| topology.is_up(replica.node)).collect()
            } else {
                self.nearest_replicas(topology, partition)
            };
            for replica in replicas.into_iter().filter(|replica| is_eligible(replica.node)) {
                let exact = self.connections.get(&replica).filter(|handle| !handle.requests.is_closed());
                if let Some(handle) = exact.filter(|handle| handle.is_usable()) {
                    return (Some((replica.node, handle)), command);
                }
                let handle = self.connections_to(replica.node).find(|handle| handle.is_usable());
                if exact.is_some_and(ConnectionHandle::is_suspect) {
                    command = command.or(Some(PoolCommand::RefreshRing));
                } else if exact.is_none() {
                    command = command.or(Some(PoolCommand::Connect(replica)));
                }
                if let Some(handle) = handle {
                    return (Some((replica.node, handle)), command);
                }
            }
        }
        let default = self.default_target.and_then(|default| self.connections.get_key_value(&default));
        let all = || default.into_iter().chain(&self.connections).map(|(target, handle)| (target.node, handle));
        let is_up = |node| self.topology.as_ref().is_none_or(|topology| topology.is_up(node));
        // A suspect node in the region is better than a local quorum in another one.
        let stays_local = |node| self.is_in_region(node) && !self.outside_region(request).is_empty();
        let handle = all()
            .find(|(node, handle)| is_eligible(*node) && is_up(*node) && handle.is_usable())
            .or_else(|| all().find(|(node, handle)| is_eligible(*node) && handle.is_usable()))
            .or_else(|| all().find(|(node, handle)| self.is_in_region(*node) && handle.is_usable()))
            .or_else(|| all().find(|(node, handle)| stays_local(*node) && !handle.requests.is_closed()))
            .or_else(|| all().find(|(_, handle)| handle.is_usable()))
            .or_else(|| all().find(|(_, handle)| !handle.requests.is_closed()));
        let is_suspect = handle.is_some_and(|(_, handle)| handle.is_suspect());
        (handle, command.or(is_suspect.then_some(PoolCommand::RefreshRing)))
    }

    /// Returns the available replicas of a partition, nearest first.
    fn nearest_replicas(&self, topology: &Topology, partition: Partition) -> SmallVec<Target, 3> {
        let mut replicas = topology.nearest_replicas(partition, |replica| self.rtt(replica));
        replicas.retain(|replica| !self.backoff_until.contains_key(&replica.node));
        replicas
    }

    /// Returns the round-trip time to a target's node, or `None` if there is no connection to it.
    fn rtt(&self, target: Target) -> Option<Duration> {
        self.connections.get(&target).or_else(|| self.connections_to(target.node).next()).map(ConnectionHandle::rtt)
    }

    /// Returns whether a node is in the client's region. All nodes are until the ring is known.
    pub(super) fn is_in_region(&self, node: NodeId) -> bool {
        self.topology.as_ref().and_then(|topology| topology.region(node)) == self.region.as_deref()
    }

    /// Returns the nodes in other regions if the request has a local quorum. It has to avoid them, because their local
    /// quorums do not intersect those of this client's other requests.
    pub(super) fn outside_region(&self, request: &ClientRequest) -> Vec<NodeId> {
        match (&self.topology, &self.region) {
            (Some(topology), Some(own)) if request.requests().iter().any(|request| topology.is_local(request)) => {
                topology.regions().filter(|(_, region)| region != own).map(|(node, _)| node).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the time to allow for a request's round trips: to the nearest replica, and from there to the others,
    /// which a write may need twice. The path between two replicas is assumed to lead through this client. Replicas
    /// in `outside` take no part in the request.
    pub(super) fn network_time(&self, request: &ClientRequest, outside: &[NodeId]) -> Duration {
        let mut rtts = SmallVec::<Duration, 3>::new();
        if let Some((topology, partition)) = self.routing_partition(request) {
            // A region without a replica uses those of the others.
            let has_inside = topology.replicas(partition).any(|replica| !outside.contains(&replica.node));
            let takes_part = |replica: &Target| !has_inside || !outside.contains(&replica.node);
            let replicas = self.nearest_replicas(topology, partition).into_iter().filter(takes_part);
            rtts.extend(replicas.filter_map(|replica| self.rtt(replica)));
        }
        let default = || self.default_target.and_then(|target| self.rtt(target));
        let nearest = rtts.first().copied().or_else(default).unwrap_or_default();
        let quorum = rtts.iter().skip(1).max().map_or(Duration::ZERO, |farthest| nearest + *farthest);
        with_jitter(nearest + quorum * (1 + u32::from(request.is_write())))
    }

    /// Returns the best open connection to a node for a key, even if the node is suspect.
    pub(super) fn connection_to(&self, node: NodeId, key: &Key) -> Option<&ConnectionHandle> {
        let target = self
            .topology
            .as_deref()
            .and_then(|topology| topology.replicas(topology.ring.partition(key)).find(|replica| replica.node == node));
        let exact = target.and_then(|target| self.connections.get(&target));
        let open = exact.into_iter().chain(self.connections_to(node)).filter(|handle| !handle.requests.is_closed());
        open.min_by_key(|handle| handle.is_suspect())
    }

    /// Returns what a call needs to know about the nodes for a request, which must not use those in `outside`.
    pub(super) fn describe_route(&self, request: &ClientRequest, outside: &[NodeId]) -> Route {
        let mut live_replicas = Nodes::new();
        if let Some((topology, partition)) = self.routing_partition(request) {
            let replicas = topology.replicas(partition).map(|replica| replica.node);
            live_replicas.extend(replicas.filter(|node| topology.is_up(*node) && !outside.contains(node)));
        }
        Route {
            live_replicas,
            replication_factor: self.topology.as_ref().map(|topology| topology.replication_factor),
            network_time: self.network_time(request, outside),
            may_seek_majority: self.may_seek_majority(request),
        }
    }

    /// Returns the partition by which a request is routed. A batch is routed by its first key, since all its keys share
    /// a replica and a core. Returns `None` for node-level requests or an unknown ring.
    fn routing_partition(&self, request: &ClientRequest) -> Option<(&Topology, Partition)> {
        let request = match request {
            ClientRequest::Single(Request::Siblings(_))
            | ClientRequest::Ping
            | ClientRequest::Info
            | ClientRequest::AnnounceDelete { .. }
            | ClientRequest::AnnounceBackup
            | ClientRequest::Ring { .. } => return None,
            ClientRequest::Single(request) => request,
            ClientRequest::Batch(requests) => requests.first()?,
        };
        let topology = self.topology.as_deref()?;
        let partition = request.partition(topology.ring);
        topology.ring.contains(partition).then_some((topology, partition))
    }

    /// Returns the nearest available replica of a key, with its core. Batches group their keys by it.
    pub(super) fn preferred_replica(&self, key: &Key) -> Option<Target> {
        let topology = self.topology.as_ref()?;
        self.nearest_replicas(topology, topology.ring.partition(key)).first().copied()
    }

    /// Returns the open connections to a node.
    pub(super) fn connections_to(&self, node: NodeId) -> impl Iterator<Item = &ConnectionHandle> {
        let first = Target { node, core: CoreId(0) };
        self.connections.range(first..).take_while(move |(target, _)| target.node == node).map(|(_, handle)| handle)
    }
}

/// The choice of a coordinator after one has missed its quorum.
impl RoutingTable {
    /// Returns whether a request may look for a majority. A local quorum does not, since it must stay in its region.
    fn may_seek_majority(&self, request: &ClientRequest) -> bool {
        if request.keys().next().is_none_or(Key::is_linearizable) {
            return false;
        }
        let mut requests = request.requests().iter();
        match &self.topology {
            Some(topology) => topology.replication_factor > 1 && !requests.any(|request| topology.is_local(request)),
            None => requests.all(|request| request.options().quorum != LOCAL_QUORUM),
        }
    }

    /// Returns the replicas of a key outside `tried`, including those that seem down.
    pub(super) fn untried_replicas(&self, key: &Key, tried: &[NodeId]) -> Vec<Target> {
        let Some(topology) = &self.topology else { return Vec::new() };
        topology.replicas(topology.ring.partition(key)).filter(|replica| !tried.contains(&replica.node)).collect()
    }

    /// Returns whether a replica of a key outside `tried` has a usable connection.
    pub(super) fn has_untried_replica(&self, key: &Key, tried: &[NodeId]) -> bool {
        let replicas = self.untried_replicas(key, tried);
        replicas.iter().any(|replica| self.connections_to(replica.node).any(ConnectionHandle::is_usable))
    }

    /// Returns the nodes with a usable connection: the live ones first, then the nearest, and then in the order of
    /// `replicas`.
    pub(super) fn connected_nodes(&self, replicas: &[NodeId]) -> Nodes {
        let usable = self.connections.iter().filter(|(_, handle)| handle.is_usable());
        let mut nodes = Vec::from_iter(usable.map(|(target, handle)| (target.node, handle.rtt())));
        nodes.dedup_by_key(|(node, _)| *node);
        nodes.sort_by_key(|&(node, rtt)| {
            let is_down = self.topology.as_ref().is_some_and(|topology| !topology.is_up(node));
            (is_down, rtt, replicas.iter().position(|replica| *replica == node))
        });
        nodes.into_iter().map(|(node, _)| node).collect()
    }
}

impl ConnectionHandle {
    pub(super) fn new(requests: mpsc::Sender<QueuedRequest>, remote: Arc<SharedConnectionState>) -> ConnectionHandle {
        ConnectionHandle { requests, remote, slots: Arc::new(Semaphore::new(SLOTS)) }
    }

    /// Queues a request, and returns the receiver of its response. The caller waits for at most `timeout`.
    pub(super) fn submit(
        &self,
        request: ClientRequest,
        timeout: Duration,
    ) -> oneshot::Receiver<Result<ClientResponse>> {
        let (responder, response) = oneshot::channel();
        let _ = match self.requests.try_send(QueuedRequest { request, timeout, responder }) {
            Ok(()) => Ok(()),
            Err(TrySendError::Closed(queued)) => queued.responder.send(Err(Error::disconnected(false))),
            Err(TrySendError::Full(queued)) => queued.responder.send(Err(ServerError::overloaded(None).into())),
        };
        response
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.remote.is_suspect.load(Ordering::Relaxed)
    }

    pub(super) fn rtt(&self) -> Duration {
        Duration::from_millis(self.remote.rtt_ms.load(Ordering::Relaxed).into())
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.requests.is_closed() && !self.is_suspect()
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Get, RingMap, RingNode, RingRegions};
    use sloop_wire::ring::{LayoutId, ShardMap};

    use super::*;

    const SEED: Target = Target { node: NodeId(0), core: CoreId(0) };

    fn target(node: u64, core: u16) -> Target {
        Target { node: NodeId(node), core: CoreId(core) }
    }

    /// Returns a ring of nodes 0 to 4 with two cores each. It has one partition, which nodes 1, 2 and 3 all serve on
    /// the same core.
    fn topology(is_up: impl Fn(u64) -> bool) -> Topology {
        reported_topology(SEED.node, None, is_up)
    }

    /// Returns the same ring, as node `from` reports it to a client whose cached ring is `previous`.
    fn reported_topology(from: NodeId, previous: Option<&Topology>, is_up: impl Fn(u64) -> bool) -> Topology {
        let node = |node| RingNode {
            id: NodeId(node),
            name: String::new(),
            address: ([127, 0, 0, 1], 7_600).into(),
            shard_map: ShardMap { count: 2, salt: 7 },
            is_up: is_up(node),
        };
        let replicas = Some(vec![1, 2, 3]);
        let nodes = (0..5).map(node).collect();
        let names = ["eu", "us", "us", "eu", "us"].map(str::to_owned).into();
        let regions = Some(RingRegions { names, has_local_reads: false, has_local_writes: true });
        let report =
            RingMap { layout_id: LayoutId::default(), partitions: 1, replication_factor: 3, nodes, replicas, regions };
        Topology::from_report(report, from, previous).unwrap()
    }

    /// Returns a routing table with connections to `open`. Dropping a receiver closes its connection.
    fn routing_table(
        open: &[Target],
        is_up: impl Fn(u64) -> bool,
    ) -> (RoutingTable, Vec<mpsc::Receiver<QueuedRequest>>) {
        let mut table = RoutingTable { topology: Some(topology(is_up).into()), ..RoutingTable::default() };
        let mut receivers = Vec::new();
        for target in open {
            let (requests, receiver) = mpsc::channel(1);
            table.connections.insert(*target, ConnectionHandle::new(requests, Arc::default()));
            receivers.push(receiver);
        }
        table.default_target = table.connections.contains_key(&SEED).then_some(SEED);
        (table, receivers)
    }

    fn get() -> ClientRequest {
        ClientRequest::Single(Request::Get(Get::new(Key::new("a").unwrap())))
    }

    /// Returns the node that a request is routed to, and the connection that the pool is asked to open.
    fn route(table: &RoutingTable, request: &ClientRequest, tried: &[u64]) -> (Option<u64>, Option<Target>) {
        let tried: Vec<NodeId> = tried.iter().copied().map(NodeId).collect();
        let (handle, command) = table.route(request, &tried);
        let command = command.and_then(|command| match command {
            PoolCommand::Connect(target) => Some(target),
            _ => None,
        });
        (handle.map(|(node, _)| node.0), command)
    }

    #[test]
    fn routing_picks_best_connection_and_opens_better() {
        let core = topology(|_| true).replicas(Partition(0)).next().unwrap().core.0;
        let best = |node| target(node, core);
        let other = |node| target(node, 1 - core);
        let to_open = |node| Some(best(node));
        for (open, tried, expected) in [
            (&[SEED, best(1), other(1), best(2)][..], &[][..], (Some(1), None)),
            (&[SEED, other(1), best(2)], &[], (Some(1), to_open(1))),
            (&[SEED, best(2)], &[], (Some(2), to_open(1))),
            (&[SEED, best(4)], &[], (Some(0), to_open(1))),
            (&[best(4)], &[], (Some(4), to_open(1))),
            (&[], &[], (None, to_open(1))),
            (&[SEED, best(1), best(2)], &[1], (Some(2), None)),
            (&[SEED, best(1), best(2)], &[1, 2], (Some(0), to_open(3))),
            (&[SEED, best(1)], &[0, 1], (Some(0), to_open(2))),
            (&[SEED, best(1)], &[0, 1, 2, 3], (Some(0), None)),
        ] {
            let (table, _receivers) = routing_table(open, |_| true);
            assert_eq!(route(&table, &get(), tried), expected, "{open:?} without {tried:?}");
            if open.contains(&SEED) && !tried.contains(&0) {
                assert_eq!(route(&table, &ClientRequest::Ping, tried).0, Some(0), "a ping goes to the seed: {open:?}");
            }
        }
    }

    #[test]
    fn routing_prefers_the_nearest_replica() {
        let core = topology(|_| true).replicas(Partition(0)).next().unwrap().core.0;
        let measured = |rtts: &[(u64, u32)]| {
            let open: Vec<Target> = rtts.iter().map(|(node, _)| target(*node, core)).collect();
            let (table, _receivers) = routing_table(&open, |_| true);
            for (target, (_, millis)) in open.iter().zip(rtts) {
                table.connections[target].remote.rtt_ms.store(*millis, Ordering::Relaxed);
            }
            (route(&table, &get(), &[]), table.network_time(&get(), &[]).as_millis())
        };
        assert_eq!(measured(&[(1, 0)]), ((Some(1), None), 0), "one site needs no further connection");
        assert_eq!(measured(&[(1, 80)]), ((Some(1), Some(target(2, core))), 100), "another replica may be nearer");
        assert_eq!(measured(&[(1, 80), (2, 160), (3, 0)]), ((Some(3), None), 200));
        assert_eq!(measured(&[(1, 88), (2, 80), (3, 160)]).0, (Some(1), None), "similar round trips keep their order");
    }

    #[test]
    fn local_quorum_stays_in_the_region() {
        let (mut table, _receivers) = routing_table(&[SEED, target(1, 0), target(2, 0), target(3, 0)], |_| true);
        table.region = Some("eu".to_owned());
        table.connections[&target(2, 0)].remote.rtt_ms.store(80, Ordering::Relaxed);
        assert_eq!(table.outside_region(&get()), []);

        let mut local = Get::new(Key::new("a").unwrap());
        local.options.quorum = LOCAL_QUORUM;
        let local = ClientRequest::Single(Request::Get(local));
        let outside = table.outside_region(&local);
        assert_eq!(outside, [1, 2, 4].map(NodeId));
        assert_eq!(table.network_time(&local, &outside), Duration::ZERO);
        assert_eq!(route(&table, &local, &[1, 2, 4]).0, Some(3));
        assert_eq!(route(&table, &local, &[1, 2, 4, 3]).0, Some(0), "a retry goes to a node that forwards it");
    }

    #[test]
    fn routing_skips_unhealthy_nodes() {
        let core = topology(|_| true).replicas(Partition(0)).next().unwrap().core.0;
        let open = [SEED, target(1, core), target(2, core)];

        let (down, _receivers) = routing_table(&open, |node| node != 1);
        assert_eq!(route(&down, &get(), &[]), (Some(2), None));

        let (mut backed_off, _receivers) = routing_table(&open, |_| true);
        backed_off.backoff_until.insert(NodeId(1), Instant::now());
        assert_eq!(route(&backed_off, &get(), &[]), (Some(2), None));
        assert_eq!(backed_off.preferred_replica(&Key::new("a").unwrap()).unwrap().node, NodeId(2));

        let (suspect, _receivers) = routing_table(&open, |_| true);
        suspect.connections[&open[1]].remote.is_suspect.store(true, Ordering::Relaxed);
        assert_eq!(route(&suspect, &get(), &[]), (Some(2), None));
        assert!(matches!(suspect.route(&get(), &[]).1, Some(PoolCommand::RefreshRing)));

        let (closed, mut receivers) = routing_table(&open, |_| true);
        drop(receivers.remove(1));
        assert_eq!(route(&closed, &get(), &[]), (Some(2), Some(open[1])), "a closed connection is reopened");
        receivers.clear();
        assert_eq!(route(&closed, &get(), &[]).0, None, "all are closed");

        let (all_suspect, _receivers) = routing_table(&open, |_| true);
        for handle in all_suspect.connections.values() {
            handle.remote.is_suspect.store(true, Ordering::Relaxed);
        }
        assert_eq!(route(&all_suspect, &get(), &[]).0, Some(0), "a suspect node is better than none");
    }

    #[test]
    fn liveness_report_of_partitioned_node_is_ignored() {
        let (table, _receivers) = routing_table(&[SEED, target(1, 0), target(1, 1)], |node| node == 0);
        assert_eq!(route(&table, &get(), &[]).0, Some(1));
    }

    #[test]
    fn routing_avoids_partitioned_node() {
        let open = [SEED, target(1, 0), target(1, 1), target(2, 0), target(2, 1), target(3, 0), target(4, 0)];
        let (mut table, _receivers) = routing_table(&open, |node| node != 1 && node != 2);
        assert_eq!(route(&table, &get(), &[]).0, Some(3));

        // Node 1 is partitioned and sees all others as down.
        let report = reported_topology(NodeId(1), table.topology.as_deref(), |node| node == 1);
        table.topology = Some(report.into());
        assert_eq!(route(&table, &get(), &[]).0, Some(3), "node 2 is still considered down");

        // No other node has reported a ring.
        table.topology = Some(reported_topology(NodeId(1), None, |node| node == 1).into());
        assert_eq!(route(&table, &get(), &[]).0, Some(2));

        // A node that is not partitioned is preferred for forwarding.
        table.connections.retain(|target, _| [1, 4].map(NodeId).contains(&target.node));
        table.default_target = Some(target(1, 0));
        assert_eq!(route(&table, &get(), &[]).0, Some(4));

        // With no other connection left, node 1 is used anyway.
        table.connections.retain(|target, _| target.node == NodeId(1));
        assert_eq!(route(&table, &get(), &[]).0, Some(1));
    }
}
