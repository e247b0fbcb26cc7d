//! The connection pool: a background task that opens connections, refreshes the ring and backs off from failed nodes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::backoff::Backoff;
use sloop_wire::message::{ClientRequest, ClientResponse, RingMap, ServerError};
use sloop_wire::timeouts::{CLIENT_PROBE_TIMEOUT, PING_INTERVAL, STRAGGLER_TIMEOUT};
use sloop_wire::types::NodeId;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::debug;

use super::config::ClientConfig;
use super::connection::{Connection, MAX_QUEUED_REQUESTS, QueuedRequest, SharedConnectionState, connect, connect_to};
use super::error::{Error, Result};
use super::ring::{Target, Topology, is_unroutable};
use super::routing::{ConnectionHandle, PoolCommand, RoutingTable, Search};

/// Maximum number of connections per client, enough for every core of a medium-sized cluster. Beyond it, requests for
/// other cores share the open connections.
const MAX_CONNECTIONS: usize = 256;

/// Minimum interval between ring refreshes, even if many connections are lost at once.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Backoff before reconnecting to a failed node.
const RECONNECT_BACKOFF: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(5) };

/// How long the client waits before requesting a core again, after the node assigned it another one or had no room.
const CORE_BACKOFF: Duration = Duration::from_secs(30);

/// How long searches wait for a new connection.
const DIAL_WAIT: Duration = STRAGGLER_TIMEOUT;

/// The same for a node that has failed before, so that one that stays down does not hold up many writes. The
/// round trips of a handshake are added.
const REDIAL_WAIT: Duration = PING_INTERVAL;

/// How often searches connect to a node at most. They ignore its backoff, during which it may have come back.
const REDIAL_INTERVAL: Duration = RECONNECT_BACKOFF.min;

/// The result of one of the pool's background tasks.
enum TaskResult {
    Closed { target: Target, remote: Arc<SharedConnectionState>, is_lost: bool },
    Connected { to: Target, is_any_core: bool, connection: Result<Connection> },
    Discovered(Result<Connection>),
    Seed(usize, Result<Connection>),
    Ring(Option<RingMap>),
}

pub(super) struct Pool {
    config: ClientConfig,
    commands: mpsc::Receiver<PoolCommand>,
    published: watch::Sender<Arc<RoutingTable>>,
    table: RoutingTable,
    /// Number of consecutive connection failures of each node.
    failures: BTreeMap<NodeId, u32>,
    connecting: BTreeSet<Target>,
    /// Targets for which the node assigned a different core, and when they may be requested again.
    misassigned_cores: BTreeMap<Target, Instant>,
    /// Nodes that had no room for a connection to a particular core, and when one may be requested again.
    full_nodes: BTreeMap<NodeId, Instant>,
    /// Requests that are waiting for any connection to open.
    waiting_requests: Vec<oneshot::Sender<Result<(NodeId, ConnectionHandle)>>>,
    is_discovering: bool,
    searches: Vec<Search>,
    /// Until this time, searches wait for the connections that are being opened.
    searches_wait_until: Instant,
    /// When a search has last connected to the seed nodes, and the indexes of those that have not answered yet.
    seeds_dialed_at: Option<Instant>,
    dialing_seeds: BTreeSet<usize>,
    /// When a search has last connected to each replica.
    replicas_dialed_at: BTreeMap<NodeId, Instant>,
    /// The longest round trip with which a connection has started.
    max_rtt: Duration,
    /// The node of the first connection, whose region becomes the client's.
    first_node: NodeId,
    /// Index of the seed node at which the next discovery starts.
    next_seed: usize,
    next_refresh: Instant,
    last_refresh: Instant,
    is_refreshing: bool,
    /// The node that was last asked for the ring.
    ring_source: Option<Target>,
    /// Notifies idle connections that another connection has become suspect.
    suspect_notifier: Arc<Notify>,
    tasks: JoinSet<TaskResult>,
}

impl Pool {
    pub(super) fn new(
        config: ClientConfig,
        first: Connection,
        commands: mpsc::Receiver<PoolCommand>,
        published: watch::Sender<Arc<RoutingTable>>,
    ) -> Pool {
        let now = Instant::now();
        let mut pool = Pool {
            config,
            commands,
            published,
            table: RoutingTable::default(),
            failures: BTreeMap::new(),
            connecting: BTreeSet::new(),
            misassigned_cores: BTreeMap::new(),
            full_nodes: BTreeMap::new(),
            waiting_requests: Vec::new(),
            is_discovering: false,
            searches: Vec::new(),
            searches_wait_until: now,
            seeds_dialed_at: None,
            dialing_seeds: BTreeSet::new(),
            replicas_dialed_at: BTreeMap::new(),
            max_rtt: Duration::ZERO,
            first_node: first.target().node,
            next_seed: 0,
            next_refresh: now,
            last_refresh: now,
            is_refreshing: false,
            ring_source: None,
            suspect_notifier: Arc::default(),
            tasks: JoinSet::new(),
        };
        pool.add_connection(first);
        pool
    }

    /// Runs until the last clone of the client is dropped, which closes all connections.
    pub(super) async fn run(mut self) {
        loop {
            let mut next = self.table.backoff_until.values().copied().fold(self.next_refresh, Instant::min);
            if self.advance_searches() {
                next = next.min(self.searches_wait_until);
            }
            tokio::select! {
                command = self.commands.recv(), if self.waiting_requests.len() < MAX_QUEUED_REQUESTS => match command {
                    Some(command) => self.on_command(command),
                    None => return,
                },
                Some(result) = self.tasks.join_next() => if let Ok(result) = result {
                    self.on_task_result(result);
                },
                () = sleep_until(next) => self.on_timer(),
            }
        }
    }

    fn on_command(&mut self, command: PoolCommand) {
        match command {
            PoolCommand::Connect(to) if self.table.backoff_until.contains_key(&to.node) => {}
            PoolCommand::Connect(to) => self.open(to),
            PoolCommand::RefreshRing => self.schedule_refresh(),
            PoolCommand::FailOver(node) => self.fail_over(node),
            PoolCommand::Search(search) => {
                // A node can refuse a new client's first write before the timer has started to fetch the ring.
                if self.table.topology.is_none() && Instant::now() >= self.next_refresh {
                    self.refresh_ring();
                }
                self.searches.push(search);
            }
            PoolCommand::Prefer(node) => {
                let target = self.table.connections.keys().find(|target| target.node == node);
                self.table.default_target = target.copied().or(self.table.default_target);
                self.publish();
            }
            PoolCommand::ConnectAny(responder) => {
                self.waiting_requests.push(responder);
                self.dispatch_waiting();
                if !self.waiting_requests.is_empty() && !self.is_discovering {
                    self.discover();
                }
            }
        }
    }

    /// Connects to the next seed node if the client is connected only to `node`. The existing connection stays open,
    /// because the next node may be no better.
    fn fail_over(&mut self, node: NodeId) {
        let has_other =
            self.usable_connections().any(|(target, _)| target.node != node && self.table.is_in_region(target.node));
        if has_other || self.is_discovering || self.config.nodes.len() < 2 {
            return;
        }
        let index = self.table.connections_to(node).next().and_then(|handle| handle.remote.seed_index);
        self.next_seed = index.map_or(self.next_seed, |index| index + 1);
        self.table.default_target = None;
        self.discover();
    }

    /// Opens the connections that the searches need, and ends those that are done. Returns whether any is left.
    fn advance_searches(&mut self) -> bool {
        for mut search in std::mem::take(&mut self.searches) {
            let Search { key, tried, dialed, done } = &mut search;
            if done.is_closed() || self.table.has_untried_replica(key, tried) {
                continue;
            }
            let replicas = self.table.untried_replicas(key, tried);
            let has_ring = self.table.topology.is_some();
            if has_ring && replicas.is_empty() {
                continue;
            }
            // Once more when the ring arrives. Any further dials would keep a search waiting for nodes that are down.
            if dialed.replace(has_ring) != Some(has_ring) {
                self.dial_replicas(&replicas);
                self.dial_seeds();
            }
            let is_dialing = self.connecting.iter().any(|to| replicas.iter().any(|replica| replica.node == to.node))
                || !self.dialing_seeds.is_empty();
            if (is_dialing || (!has_ring && self.is_refreshing)) && Instant::now() < self.searches_wait_until {
                self.searches.push(search);
            }
        }
        !self.searches.is_empty()
    }

    /// Connects to the replicas for a search, unless that was tried recently.
    fn dial_replicas(&mut self, replicas: &[Target]) {
        let now = Instant::now();
        self.replicas_dialed_at.retain(|_, dialed_at| now < *dialed_at + REDIAL_INTERVAL);
        for &replica in replicas {
            if let Entry::Vacant(entry) = self.replicas_dialed_at.entry(replica.node) {
                entry.insert(now);
                self.open(replica);
            }
        }
    }

    /// Connects to the seed nodes without a connection, unless that was tried recently. They are all that a client
    /// without a ring knows, and may be reachable where the addresses in the ring are not.
    fn dial_seeds(&mut self) {
        let now = Instant::now();
        if self.seeds_dialed_at.is_some_and(|dialed_at| now < dialed_at + REDIAL_INTERVAL) {
            return;
        }
        let wait = self.dial_wait(self.seeds_dialed_at.is_some());
        self.seeds_dialed_at = Some(now);
        if self.table.topology.is_none() && self.is_refreshing {
            self.searches_wait_until = self.searches_wait_until.max(self.last_refresh + wait);
        }
        let room = MAX_CONNECTIONS.saturating_sub(self.table.connections.len() + self.connecting.len());
        for (index, address) in self.config.nodes.iter().enumerate().take(room) {
            let is_connected = self.usable_connections().any(|(_, handle)| handle.remote.address == *address);
            if !is_connected && self.dialing_seeds.insert(index) {
                let connection = connect_to(&self.config, Some(index), address.clone(), self.config.core);
                self.tasks.spawn(async move { TaskResult::Seed(index, connection.await.map_err(Error::from)) });
                self.searches_wait_until = self.searches_wait_until.max(now + wait);
            }
        }
    }

    /// Returns how long searches wait for a new connection.
    fn dial_wait(&self, is_redial: bool) -> Duration {
        4 * self.max_rtt + if is_redial { REDIAL_WAIT } else { DIAL_WAIT }
    }

    fn on_task_result(&mut self, result: TaskResult) {
        match result {
            TaskResult::Closed { target, remote, is_lost } => self.on_closed(target, &remote, is_lost),
            TaskResult::Connected { to, is_any_core, connection } => {
                self.connecting.remove(&to);
                match connection {
                    Ok(connection) => {
                        if !is_any_core {
                            self.full_nodes.remove(&to.node);
                        }
                        if connection.target() != to {
                            self.misassigned_cores.insert(to, Instant::now() + CORE_BACKOFF);
                        }
                        self.add_connection(connection);
                    }
                    // The node works, so requests need not avoid it.
                    Err(Error::Server(ServerError::TooManyConnections { .. })) if !is_any_core => {
                        debug!("the node has no room for a connection to each core");
                        self.full_nodes.insert(to.node, Instant::now() + CORE_BACKOFF);
                    }
                    Err(error) => {
                        debug!(%error, "cannot connect");
                        self.back_off(to.node);
                    }
                }
            }
            TaskResult::Discovered(connection) => {
                self.is_discovering = false;
                match connection {
                    Ok(connection) => self.add_connection(connection),
                    // Each caller retries until its own deadline.
                    Err(error) => {
                        for responder in self.waiting_requests.drain(..) {
                            let _ = responder.send(Err(error.clone()));
                        }
                    }
                }
            }
            TaskResult::Seed(index, connection) => {
                self.dialing_seeds.remove(&index);
                match connection {
                    Ok(connection) => self.add_connection(connection),
                    Err(error) => debug!(%error, "cannot connect"),
                }
            }
            TaskResult::Ring(report) => self.on_ring(report),
        }
    }

    fn on_timer(&mut self) {
        let now = Instant::now();
        self.misassigned_cores.retain(|_, until| now < *until);
        let backed_off = self.table.backoff_until.len();
        // Once a node's backoff has expired, the next request that needs it reconnects.
        self.table.backoff_until.retain(|_, until| now < *until);
        if self.table.backoff_until.len() < backed_off {
            self.publish();
        }
        if now >= self.next_refresh {
            self.refresh_ring();
        }
    }

    /// Opens a connection in the background, unless it already exists or the pool is full.
    fn open(&mut self, to: Target) {
        if self.usable_connections().any(|(target, _)| *target == to)
            || self.misassigned_cores.contains_key(&to)
            || self.table.connections.len() + self.connecting.len() >= MAX_CONNECTIONS
        {
            return;
        }
        // A full node still accepts a client's first connection, if it does not request a core.
        let mut is_any_core = false;
        if let Some(&retry_at) = self.full_nodes.get(&to.node) {
            is_any_core = self.table.connections_to(to.node).next().is_none();
            let is_connecting = self.connecting.iter().any(|target| target.node == to.node);
            if is_connecting || (!is_any_core && Instant::now() < retry_at) {
                return;
            }
        }
        let Some(address) = self.address(to.node) else { return };
        if self.connecting.insert(to) {
            let wait = self.dial_wait(self.failures.contains_key(&to.node));
            self.searches_wait_until = self.searches_wait_until.max(Instant::now() + wait);
            let config = self.config.clone();
            self.tasks.spawn(async move {
                let connection = connect_to(&config, None, address, (!is_any_core).then_some(to.core)).await;
                TaskResult::Connected { to, is_any_core, connection: connection.map_err(Error::from) }
            });
        }
    }

    /// Returns the address that a node advertises in the ring, or else the address of an existing connection to it.
    fn address(&self, node: NodeId) -> Option<String> {
        match self.table.topology.as_ref()?.node(node) {
            Some(node) if !is_unroutable(node.address) => Some(node.address.to_string()),
            _ => self.table.connections_to(node).next().map(|handle| handle.remote.address.clone()),
        }
    }

    /// Connects to any node, trying the seed nodes first and then the other nodes in the ring.
    fn discover(&mut self) {
        self.is_discovering = true;
        let config = self.config.clone();
        let start = self.next_seed;
        let others = self.table.topology.as_ref().map(|topology| topology.addresses()).unwrap_or_default();
        self.tasks
            .spawn(async move { TaskResult::Discovered(connect(&config, start, others).await.map_err(Error::from)) });
    }

    /// Hands an open connection to the waiting requests.
    fn dispatch_waiting(&mut self) {
        let Some(route) = self.usable_connections().next().map(|(to, handle)| (to.node, handle.clone())) else {
            return;
        };
        for responder in self.waiting_requests.drain(..) {
            let _ = responder.send(Ok(route.clone()));
        }
    }

    /// Returns the connections that still accept requests.
    fn usable_connections(&self) -> impl Iterator<Item = (&Target, &ConnectionHandle)> {
        self.table.connections.iter().filter(|(_, handle)| !handle.requests.is_closed())
    }

    fn add_connection(&mut self, connection: Connection) {
        let target = connection.target();
        self.table.backoff_until.remove(&target.node);
        self.failures.remove(&target.node);
        if self.usable_connections().all(|(open, _)| *open != target) {
            let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
            let remote = Arc::clone(&connection.remote);
            let handle = ConnectionHandle::new(requests, Arc::clone(&remote));
            self.max_rtt = self.max_rtt.max(handle.rtt());
            self.table.connections.insert(target, handle);
            self.table.default_target.get_or_insert(target);
            let task = connection.run(receiver, Arc::clone(&self.suspect_notifier));
            self.tasks.spawn(async move { TaskResult::Closed { target, remote, is_lost: task.await } });
            self.schedule_refresh();
            self.dispatch_waiting();
        }
        self.publish();
    }

    /// Removes a closed connection, unless a newer connection to the same target has already replaced it.
    fn on_closed(&mut self, target: Target, remote: &Arc<SharedConnectionState>, is_lost: bool) {
        if self.table.connections.get(&target).is_none_or(|handle| !Arc::ptr_eq(&handle.remote, remote)) {
            return;
        }
        self.table.connections.remove(&target);
        self.next_seed = remote.seed_index.map_or(self.next_seed, |index| index + 1);
        if is_lost {
            self.back_off(target.node);
        }
        if self.table.default_target == Some(target) {
            let mut open = self.table.connections.keys();
            self.table.default_target = open.clone().find(|other| other.node == target.node).or(open.next()).copied();
        }
        self.schedule_refresh();
        self.publish();
    }

    fn back_off(&mut self, node: NodeId) {
        if !self.table.backoff_until.contains_key(&node) {
            let failures = self.failures.entry(node).or_default();
            *failures = failures.saturating_add(1);
            self.table.backoff_until.insert(node, Instant::now() + RECONNECT_BACKOFF.delay(*failures));
            self.publish();
        }
    }

    fn schedule_refresh(&mut self) {
        self.next_refresh = self.next_refresh.min(self.last_refresh + MIN_REFRESH_INTERVAL);
    }

    /// Requests the ring from the next healthy connection, round-robin.
    fn refresh_ring(&mut self) {
        let now = Instant::now();
        self.last_refresh = now;
        self.next_refresh = now + self.config.ring_refresh_interval;
        if self.is_refreshing || !self.config.routing || self.config.core.is_some() {
            return;
        }
        let healthy = || self.usable_connections().filter(|(_, handle)| !handle.is_suspect());
        let next = healthy().find(|(target, _)| self.ring_source.as_ref() < Some(*target)).or_else(|| healthy().next());
        let Some((from, handle)) = next else { return };
        let requests = handle.requests.clone();
        let timeout = CLIENT_PROBE_TIMEOUT + handle.rtt();
        let known = self.table.topology.as_ref().map_or(Default::default(), |topology| topology.layout_id);
        self.ring_source = Some(*from);
        self.is_refreshing = true;
        self.tasks.spawn(async move {
            let fetch = async {
                let (responder, received) = oneshot::channel();
                let request = ClientRequest::Ring { known, wants_regions: true };
                requests.send(QueuedRequest { request, timeout, responder }).await.ok()?;
                match received.await {
                    Ok(Ok(ClientResponse::Ring(report))) => Some(report),
                    _ => None,
                }
            };
            TaskResult::Ring(timeout_at(now + timeout, fetch).await.ok().flatten())
        });
    }

    fn on_ring(&mut self, report: Option<RingMap>) {
        self.is_refreshing = false;
        let previous = self.table.topology.as_deref();
        let (Some(mut report), Some(source)) = (report, self.ring_source) else { return };
        self.config.reach.restrict(&mut report.nodes);
        let Some(topology) = Topology::from_report(report, source.node, previous) else { return };
        if previous.is_none_or(|previous| previous.layout_id != topology.layout_id) {
            debug!(nodes = topology.nodes.len(), "received a new ring");
        }
        self.failures.retain(|node, _| topology.node(*node).is_some());
        self.full_nodes.retain(|node, _| topology.node(*node).is_some());
        if let Some(region) = topology.region(self.first_node) {
            self.table.region = Some(region.to_owned());
        }
        self.table.topology = Some(Arc::new(topology));
        self.publish();
    }

    fn publish(&self) {
        self.published.send_replace(Arc::new(self.table.clone()));
    }
}
