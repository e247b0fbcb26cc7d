//! The client's driver: one task that opens connections, learns the ring, and avoids lost nodes for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::{ClientRequest, ClientResponse, RingMap};
use sloop_wire::types::NodeId;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::config::ClientConfig;
use super::connection::{Connection, MAX_QUEUED_REQUESTS, QueuedRequest, Remote, connect, connect_to};
use super::error::{Error, Result};
use super::ring::{Target, Topology, is_unroutable};
use super::routing::{ConnectionHandle, PoolCommand, RoutingTable};

/// Connections of one client. This is enough for all cores of a medium cluster. Above it, requests for other cores use
/// the open connections.
const MAX_CONNECTIONS: usize = 256;

/// Timeout for a request for the ring.
const RING_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum time between two requests for the ring, also if many connections are lost at once.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// How long the client avoids a lost node: first this long, then twice as long each time, up to the maximum.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(100);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// If a node offers another core than the client wants, the client does not ask for that core again for this long.
const WRONG_SHARD_DELAY: Duration = Duration::from_secs(30);

/// The result of a task of the driver.
enum TaskResult {
    Closed { at: Target, remote: Arc<Remote>, is_lost: bool },
    Connected { to: Target, connection: Result<Connection> },
    Discovered(Result<Connection>),
    Ring(Option<RingMap>),
}

pub(super) struct Pool {
    config: ClientConfig,
    commands: mpsc::Receiver<PoolCommand>,
    published: watch::Sender<Arc<RoutingTable>>,
    table: RoutingTable,
    /// How long the client has avoided each lost node last time. A successful connection resets this.
    backoffs: BTreeMap<NodeId, Duration>,
    connecting: BTreeSet<Target>,
    /// Cores for which a node has offered another core.
    wrong_shards: BTreeMap<Target, Instant>,
    /// Calls that wait for a connection.
    waiting: Vec<QueuedRequest>,
    is_discovering: bool,
    /// The node of the options at which the next search begins.
    next_seed: usize,
    next_refresh: Instant,
    last_refresh: Instant,
    is_refreshing: bool,
    /// The node that was last asked for the ring.
    ring_source: Option<Target>,
    /// Tells idle connections that another one has gone quiet.
    suspicion: Arc<Notify>,
    tasks: JoinSet<TaskResult>,
}

impl Pool {
    pub(super) fn new(
        options: ClientConfig,
        first: Connection,
        commands: mpsc::Receiver<PoolCommand>,
        published: watch::Sender<Arc<RoutingTable>>,
    ) -> Pool {
        let now = Instant::now();
        let mut driver = Pool {
            config: options,
            commands,
            published,
            table: RoutingTable::default(),
            backoffs: BTreeMap::new(),
            connecting: BTreeSet::new(),
            wrong_shards: BTreeMap::new(),
            waiting: Vec::new(),
            is_discovering: false,
            next_seed: 0,
            next_refresh: now,
            last_refresh: now,
            is_refreshing: false,
            ring_source: None,
            suspicion: Arc::default(),
            tasks: JoinSet::new(),
        };
        driver.add_connection(first);
        driver
    }

    /// Runs until the last clone of the client is dropped. Then all connections close.
    pub(super) async fn run(mut self) {
        loop {
            let next = self.table.backoff_until.values().copied().fold(self.next_refresh, Instant::min);
            tokio::select! {
                command = self.commands.recv(), if self.waiting.len() < MAX_QUEUED_REQUESTS => match command {
                    Some(command) => self.on_command(command),
                    None => return,
                },
                Some(done) = self.tasks.join_next() => if let Ok(done) = done {
                    self.on_task_result(done);
                },
                () = sleep_until(next) => self.on_timer(),
            }
        }
    }

    fn on_command(&mut self, command: PoolCommand) {
        match command {
            PoolCommand::Connect(to) => self.open(to),
            PoolCommand::RefreshRing => self.schedule_refresh(),
            PoolCommand::FailOver(node) => self.fail_over(node),
            PoolCommand::Send(job) => {
                self.waiting.push(job);
                self.dispatch_waiting();
                if !self.waiting.is_empty() && !self.is_discovering {
                    self.discover();
                }
            }
        }
    }

    /// Connects to the next node of the options. The connection to this one stays, since the next one may reach no more
    /// owners.
    fn fail_over(&mut self, node: NodeId) {
        let has_other = self.usable().any(|(target, _)| target.node != node);
        if has_other || self.is_discovering || self.config.nodes.len() < 2 {
            return;
        }
        let place = self.table.connections_to(node).next().and_then(|link| link.remote.seed_index);
        self.next_seed = place.map_or(self.next_seed, |place| place + 1);
        self.table.default_target = None;
        self.discover();
    }

    fn on_task_result(&mut self, done: TaskResult) {
        match done {
            TaskResult::Closed { at, remote, is_lost } => self.on_closed(at, &remote, is_lost),
            TaskResult::Connected { to, connection } => {
                self.connecting.remove(&to);
                match connection {
                    Ok(connection) => {
                        if connection.target() != to {
                            self.wrong_shards.insert(to, Instant::now() + WRONG_SHARD_DELAY);
                        }
                        self.add_connection(connection);
                    }
                    Err(_) => self.back_off(to.node),
                }
            }
            TaskResult::Discovered(connection) => {
                self.is_discovering = false;
                match connection {
                    Ok(connection) => self.add_connection(connection),
                    // Each caller decides for itself how long to retry.
                    Err(error) => self.waiting.drain(..).for_each(|job| drop(job.responder.send(Err(error.clone())))),
                }
            }
            TaskResult::Ring(map) => self.on_ring(map),
        }
    }

    fn on_timer(&mut self) {
        let now = Instant::now();
        self.wrong_shards.retain(|_, until| now < *until);
        let aside = self.table.backoff_until.len();
        // The next call that needs such a node tries it again.
        self.table.backoff_until.retain(|_, until| now < *until);
        if self.table.backoff_until.len() < aside {
            self.publish();
        }
        if self.next_refresh <= now {
            self.refresh_ring();
        }
    }

    /// Opens a connection in the background, unless it is open, being opened, or useless now.
    fn open(&mut self, to: Target) {
        let is_vain = self.usable().any(|(target, _)| *target == to)
            || self.wrong_shards.contains_key(&to)
            || self.table.backoff_until.contains_key(&to.node)
            || MAX_CONNECTIONS <= self.table.connections.len() + self.connecting.len();
        let Some(address) = self.address(to.node).filter(|_| !is_vain) else { return };
        if self.connecting.insert(to) {
            let options = self.config.clone();
            self.tasks.spawn(async move {
                let connection = connect_to(&options, None, address, Some(to.core)).await;
                TaskResult::Connected { to, connection }
            });
        }
    }

    /// The address of a node: from the ring, or the one at which the client has reached it.
    fn address(&self, node: NodeId) -> Option<String> {
        let reported = self.table.topology.as_ref()?.node(node).filter(|node| !is_unroutable(node.address));
        let reached = || self.table.connections_to(node).next().map(|link| link.remote.address.clone());
        reported.map(|node| node.address.to_string()).or_else(reached)
    }

    /// Connects to any node: first those of the options in turn, then those of the ring.
    fn discover(&mut self) {
        self.is_discovering = true;
        let options = self.config.clone();
        let start = self.next_seed;
        let others = self.table.topology.as_ref().map(|map| map.addresses()).unwrap_or_default();
        self.tasks.spawn(async move { TaskResult::Discovered(connect(&options, start, others).await) });
    }

    /// Passes waiting calls to an open connection.
    fn dispatch_waiting(&mut self) {
        let Some(jobs) = self.usable().next().map(|(_, link)| link.requests.clone()) else { return };
        for job in self.waiting.drain(..) {
            if let Err(refused) = jobs.try_send(job) {
                let _ = refused.into_inner().responder.send(Err(Error::disconnected(false)));
            }
        }
    }

    /// Connections that take calls.
    fn usable(&self) -> impl Iterator<Item = (&Target, &ConnectionHandle)> {
        self.table.connections.iter().filter(|(_, link)| !link.requests.is_closed())
    }

    fn add_connection(&mut self, connection: Connection) {
        let at = connection.target();
        self.table.backoff_until.remove(&at.node);
        self.backoffs.remove(&at.node);
        if self.usable().all(|(target, _)| *target != at) {
            let (jobs, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
            let remote = Arc::clone(&connection.remote);
            self.table.connections.insert(at, ConnectionHandle { requests: jobs, remote: Arc::clone(&remote) });
            self.table.default_target.get_or_insert(at);
            let carried = connection.run(queue, Arc::clone(&self.suspicion));
            self.tasks.spawn(async move { TaskResult::Closed { at, remote, is_lost: carried.await } });
            self.schedule_refresh();
            self.dispatch_waiting();
        }
        self.publish();
    }

    /// A connection has ended. There may be a newer one to the same core already, with another `remote`.
    fn on_closed(&mut self, at: Target, remote: &Arc<Remote>, is_lost: bool) {
        if self.table.connections.get(&at).is_none_or(|link| !Arc::ptr_eq(&link.remote, remote)) {
            return;
        }
        self.table.connections.remove(&at);
        self.next_seed = remote.seed_index.map_or(self.next_seed, |place| place + 1);
        if is_lost {
            self.back_off(at.node);
        }
        if self.table.default_target == Some(at) {
            let mut open = self.table.connections.keys();
            self.table.default_target = open.clone().find(|target| target.node == at.node).or(open.next()).copied();
        }
        self.schedule_refresh();
        self.publish();
    }

    fn back_off(&mut self, node: NodeId) {
        let wait = self.backoffs.get(&node).map_or(MIN_RECONNECT_DELAY, |wait| (*wait * 2).min(MAX_RECONNECT_DELAY));
        if !self.table.backoff_until.contains_key(&node) {
            self.backoffs.insert(node, wait);
            self.table.backoff_until.insert(node, Instant::now() + wait);
            self.publish();
        }
    }

    fn schedule_refresh(&mut self) {
        self.next_refresh = self.next_refresh.min(self.last_refresh + MIN_REFRESH_INTERVAL);
    }

    /// Requests the ring from another node than last time.
    fn refresh_ring(&mut self) {
        let now = Instant::now();
        self.last_refresh = now;
        self.next_refresh = now + self.config.ring_refresh_interval;
        if self.is_refreshing || !self.config.routing || self.config.core.is_some() {
            return;
        }
        let sound = || self.usable().filter(|(_, link)| !link.is_suspect());
        let next = sound().find(|(target, _)| self.ring_source.as_ref() < Some(*target)).or_else(|| sound().next());
        let Some((from, link)) = next else { return };
        let jobs = link.requests.clone();
        let ends = now + RING_REQUEST_TIMEOUT;
        let known = self.table.topology.as_ref().map_or(Default::default(), |map| map.layout_id);
        self.ring_source = Some(*from);
        self.is_refreshing = true;
        self.tasks.spawn(async move {
            let request = async {
                let (answer, received) = oneshot::channel();
                jobs.send(QueuedRequest { request: ClientRequest::Ring { known }, deadline: ends, responder: answer })
                    .await
                    .ok()?;
                match received.await {
                    Ok(Ok(ClientResponse::Ring(map))) => Some(map),
                    _ => None,
                }
            };
            TaskResult::Ring(timeout_at(ends, request).await.ok().flatten())
        });
    }

    fn on_ring(&mut self, reported: Option<RingMap>) {
        self.is_refreshing = false;
        let before = self.table.topology.as_deref();
        let Some(map) = reported
            .zip(self.ring_source)
            .and_then(|(reported, from)| Topology::from_report(reported, from.node, before))
        else {
            return;
        };
        self.backoffs.retain(|node, _| map.node(*node).is_some());
        self.table.topology = Some(Arc::new(map));
        self.publish();
    }

    fn publish(&self) {
        self.published.send_replace(Arc::new(self.table.clone()));
    }
}
