//! Routing: which of the open connections a call uses. The best one leads directly to the core that owns the key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use sloop_wire::message::{ClientRequest, Request};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Key, NodeId};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::connection::{QueuedRequest, Remote};
use super::ring::{Target, Topology};

/// An open connection, which a task serves.
#[derive(Clone, Debug)]
pub(super) struct ConnectionHandle {
    pub requests: mpsc::Sender<QueuedRequest>,
    pub remote: Arc<Remote>,
}

/// The open connections and the ring. The driver publishes a new value when something changes.
#[derive(Clone, Debug, Default)]
pub(super) struct RoutingTable {
    pub topology: Option<Arc<Topology>>,
    pub connections: BTreeMap<Target, ConnectionHandle>,
    /// The connection for calls without a key: to the first node that the user has named, as long as it is up.
    pub default_target: Option<Target>,
    /// Lost nodes, and until when the client avoids them.
    pub backoff_until: BTreeMap<NodeId, Instant>,
}

/// A command for the driver.
#[derive(Debug)]
pub(super) enum PoolCommand {
    /// Open a connection to this core.
    Connect(Target),
    /// Request the ring, because a node is silent.
    RefreshRing,
    /// Connect to any node, and send this call.
    Send(QueuedRequest),
    /// This node is late, or reaches too few owners. If the client has no connection to another node, it now gets one.
    FailOver(NodeId),
}

impl RoutingTable {
    /// The best connection for a call, except those to the nodes in `tried`: to the right core of the first owner that
    /// is up, to another core of it, to another owner, or to any node, which forwards the call. `None` if no connection
    /// is open. The command would give the next call a better route.
    pub(super) fn route(
        &self,
        call: &ClientRequest,
        tried: &[NodeId],
    ) -> (Option<(NodeId, &ConnectionHandle)>, Option<PoolCommand>) {
        let mut command = None;
        let is_fit = |node: NodeId| !tried.contains(&node) && !self.backoff_until.contains_key(&node);
        if let Some((map, partition, is_alone)) = self.routing_partition(call) {
            for owner in map.replicas(partition).filter(|owner| is_fit(owner.node) && map.is_up(owner.node)) {
                let exact = self.connections.get(&owner).filter(|link| !link.requests.is_closed());
                if let Some(link) = exact.filter(|link| link.is_usable()) {
                    return (Some((owner.node, link)), command);
                }
                let link = self.connections_to(owner.node).find(|link| link.is_usable());
                if exact.is_some_and(ConnectionHandle::is_suspect) {
                    command = command.or(Some(PoolCommand::RefreshRing));
                } else if exact.is_none() && (is_alone || link.is_none()) {
                    command = command.or(Some(PoolCommand::Connect(owner)));
                }
                if let Some(link) = link {
                    return (Some((owner.node, link)), command);
                }
            }
        }
        let home = self.default_target.and_then(|home| self.connections.get_key_value(&home));
        let all = || home.into_iter().chain(&self.connections).map(|(target, link)| (target.node, link));
        let is_up = |node| self.topology.as_ref().is_none_or(|map| map.is_up(node));
        let link = all()
            .find(|(node, link)| is_fit(*node) && is_up(*node) && link.is_usable())
            .or_else(|| all().find(|(node, link)| is_fit(*node) && link.is_usable()))
            .or_else(|| all().find(|(_, link)| link.is_usable()))
            .or_else(|| all().find(|(_, link)| !link.requests.is_closed()));
        let is_quiet = link.is_some_and(|(_, link)| link.is_suspect());
        (link, command.or(is_quiet.then_some(PoolCommand::RefreshRing)))
    }

    /// The best open connection to a node, also if the node is silent.
    pub(super) fn connection_to(&self, node: NodeId, key: &Key) -> Option<&ConnectionHandle> {
        let owners = |map: &Topology| map.replicas(map.ring.partition(key)).find(|owner| owner.node == node);
        let exact = self.topology.as_deref().and_then(owners);
        let exact = exact.and_then(|owner| self.connections.get(&owner));
        exact.into_iter().chain(self.connections_to(node)).find(|link| !link.requests.is_closed())
    }

    /// Whether there is a usable connection to a node that is none of these.
    pub(super) fn has_other_than(&self, nodes: &[NodeId]) -> bool {
        self.connections.iter().any(|(target, link)| !nodes.contains(&target.node) && link.is_usable())
    }

    /// The nodes that own the partition of a call, if the ring is known.
    pub(super) fn replicas(&self, call: &ClientRequest) -> impl Iterator<Item = NodeId> {
        self.routing_partition(call)
            .into_iter()
            .flat_map(|(map, partition, _)| map.replicas(partition))
            .map(|owner| owner.node)
    }

    /// The partition that decides the route of a call, and whether the call has no other. All keys of a batch have the
    /// same owner. `None` if the call is about one node, or if the ring is not known.
    fn routing_partition(&self, call: &ClientRequest) -> Option<(&Topology, Partition, bool)> {
        let (request, is_alone) = match call {
            ClientRequest::Single(Request::Siblings(_))
            | ClientRequest::Ping
            | ClientRequest::Info
            | ClientRequest::Ring { .. } => return None,
            ClientRequest::Single(request) => (request, true),
            ClientRequest::Batch(requests) => (requests.first()?, false),
        };
        let map = self.topology.as_deref()?;
        let partition = request.partition(map.ring);
        map.ring.contains(partition).then_some((map, partition, is_alone))
    }

    /// The owner that a request of a batch is sent to, if the ring is known.
    pub(super) fn preferred_replica(&self, key: &Key) -> Option<NodeId> {
        let map = self.topology.as_ref()?;
        let is_fit = |owner: &Target| !self.backoff_until.contains_key(&owner.node) && map.is_up(owner.node);
        map.replicas(map.ring.partition(key)).find(is_fit).map(|owner| owner.node)
    }

    /// The open connections to a node.
    pub(super) fn connections_to(&self, node: NodeId) -> impl Iterator<Item = &ConnectionHandle> {
        let first = Target { node, core: CoreId(0) };
        self.connections.range(first..).take_while(move |(target, _)| target.node == node).map(|(_, link)| link)
    }
}

impl ConnectionHandle {
    pub(super) fn is_suspect(&self) -> bool {
        self.remote.is_suspect.load(Ordering::Relaxed)
    }

    fn is_usable(&self) -> bool {
        !self.requests.is_closed() && !self.is_suspect()
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Get, RingMap, RingNode};
    use sloop_wire::ring::{LayoutId, ShardMap};

    use super::*;

    const HOME: Target = Target { node: NodeId(0), core: CoreId(0) };

    fn target(node: u64, core: u16) -> Target {
        Target { node: NodeId(node), core: CoreId(core) }
    }

    /// Nodes 0 to 4 with two cores each. Nodes 1, 2 and 3 own the only partition, each with the same core.
    fn map(is_up: impl Fn(u64) -> bool) -> Topology {
        map_of(HOME.node, None, is_up)
    }

    /// The same ring, as a node reports it to a client with an older one.
    fn map_of(from: NodeId, before: Option<&Topology>, is_up: impl Fn(u64) -> bool) -> Topology {
        let node = |node| RingNode {
            id: NodeId(node),
            name: String::new(),
            address: ([127, 0, 0, 1], 7_600).into(),
            shard_map: ShardMap { count: 2, salt: 7 },
            is_up: is_up(node),
        };
        let owners = Some(vec![1, 2, 3]);
        let nodes = (0..5).map(node).collect();
        let reported =
            RingMap { layout_id: LayoutId::default(), partitions: 1, replication_factor: 3, nodes, replicas: owners };
        Topology::from_report(reported, from, before).unwrap()
    }

    /// Open connections. Drop the receiver to close one.
    fn links(open: &[Target], is_up: impl Fn(u64) -> bool) -> (RoutingTable, Vec<mpsc::Receiver<QueuedRequest>>) {
        let mut links = RoutingTable { topology: Some(map(is_up).into()), ..RoutingTable::default() };
        let mut receivers = Vec::new();
        for target in open {
            let (jobs, receiver) = mpsc::channel(1);
            links.connections.insert(*target, ConnectionHandle { requests: jobs, remote: Arc::default() });
            receivers.push(receiver);
        }
        links.default_target = links.connections.contains_key(&HOME).then_some(HOME);
        (links, receivers)
    }

    fn get() -> ClientRequest {
        ClientRequest::Single(Request::Get(Get::new(Key::new("a").unwrap())))
    }

    /// The node of the route, and the connection that the driver should open.
    fn way(links: &RoutingTable, call: &ClientRequest, tried: &[u64]) -> (Option<u64>, Option<Target>) {
        let tried: Vec<NodeId> = tried.iter().copied().map(NodeId).collect();
        let (link, command) = links.route(call, &tried);
        let command = command.and_then(|command| match command {
            PoolCommand::Connect(target) => Some(target),
            PoolCommand::RefreshRing | PoolCommand::Send(_) | PoolCommand::FailOver(_) => None,
        });
        (link.map(|(node, _)| node.0), command)
    }

    #[test]
    fn the_best_connection_that_is_there_is_taken_and_a_better_one_wished_for() {
        let core = map(|_| true).replicas(Partition(0)).next().unwrap().core.0;
        let best = |node| target(node, core);
        let other = |node| target(node, 1 - core);
        let wished = |node| Some(best(node));
        for (open, tried, expected) in [
            (&[HOME, best(1), other(1), best(2)][..], &[][..], (Some(1), None)),
            (&[HOME, other(1), best(2)], &[], (Some(1), wished(1))),
            (&[HOME, best(2)], &[], (Some(2), wished(1))),
            (&[HOME, best(4)], &[], (Some(0), wished(1))),
            (&[best(4)], &[], (Some(4), wished(1))),
            (&[], &[], (None, wished(1))),
            (&[HOME, best(1), best(2)], &[1], (Some(2), None)),
            (&[HOME, best(1), best(2)], &[1, 2], (Some(0), wished(3))),
            (&[HOME, best(1)], &[0, 1], (Some(0), wished(2))),
            (&[HOME, best(1)], &[0, 1, 2, 3], (Some(0), None)),
        ] {
            let (links, _receivers) = links(open, |_| true);
            assert_eq!(way(&links, &get(), tried), expected, "{open:?} without {tried:?}");
            let anywhere = if open.contains(&HOME) && !tried.contains(&0) { Some(0) } else { None };
            assert!(
                anywhere.is_none() || way(&links, &ClientRequest::Ping, tried).0 == anywhere,
                "a ping goes home: {open:?}"
            );
        }
    }

    #[test]
    fn who_is_down_quiet_aside_or_closed_is_passed_over_while_there_is_anybody_else() {
        let core = map(|_| true).replicas(Partition(0)).next().unwrap().core.0;
        let open = [HOME, target(1, core), target(2, core)];

        let (down, _receivers) = links(&open, |node| node != 1);
        assert_eq!(way(&down, &get(), &[]), (Some(2), None));

        let (mut aside, _receivers) = links(&open, |_| true);
        aside.backoff_until.insert(NodeId(1), Instant::now());
        assert_eq!(way(&aside, &get(), &[]), (Some(2), None));
        assert_eq!(aside.preferred_replica(&Key::new("a").unwrap()), Some(NodeId(2)));

        let (quiet, _receivers) = links(&open, |_| true);
        quiet.connections[&open[1]].remote.is_suspect.store(true, Ordering::Relaxed);
        assert_eq!(way(&quiet, &get(), &[]), (Some(2), None));
        assert!(matches!(quiet.route(&get(), &[]).1, Some(PoolCommand::RefreshRing)));

        let (closed, mut receivers) = links(&open, |_| true);
        drop(receivers.remove(1));
        assert_eq!(way(&closed, &get(), &[]), (Some(2), Some(open[1])), "and may be opened again");
        receivers.clear();
        assert_eq!(way(&closed, &get(), &[]).0, None, "all are closed");

        let (silent, _receivers) = links(&open, |_| true);
        for link in silent.connections.values() {
            link.remote.is_suspect.store(true, Ordering::Relaxed);
        }
        assert_eq!(way(&silent, &get(), &[]).0, Some(0), "one that is quiet is better than none");
    }

    #[test]
    fn a_node_that_hears_of_most_others_nothing_is_not_believed() {
        let (links, _receivers) = links(&[HOME, target(1, 0), target(1, 1)], |node| node == 0);
        assert_eq!(way(&links, &get(), &[]).0, Some(1));
    }

    #[test]
    fn nobody_goes_back_to_a_node_that_hears_of_most_others_nothing() {
        let open = [HOME, target(1, 0), target(1, 1), target(2, 0), target(2, 1), target(3, 0), target(4, 0)];
        let (mut links, _receivers) = links(&open, |node| node != 1 && node != 2);
        assert_eq!(way(&links, &get(), &[]).0, Some(3));

        // Node 1 is disconnected, and sees all others as down.
        let reported = map_of(NodeId(1), links.topology.as_deref(), |node| node == 1);
        links.topology = Some(reported.into());
        assert_eq!(way(&links, &get(), &[]).0, Some(3), "node 2 was down before, and nobody has seen it since");

        // No other node has reported a ring.
        links.topology = Some(map_of(NodeId(1), None, |node| node == 1).into());
        assert_eq!(way(&links, &get(), &[]).0, Some(2));

        // The client prefers connected nodes for forwarding.
        links.connections.retain(|target, _| [1, 4].map(NodeId).contains(&target.node));
        links.default_target = Some(target(1, 0));
        assert_eq!(way(&links, &get(), &[]).0, Some(4));

        // Without the other nodes, node 1 is better than none.
        links.connections.retain(|target, _| target.node == NodeId(1));
        assert_eq!(way(&links, &get(), &[]).0, Some(1));
    }
}
