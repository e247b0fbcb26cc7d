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
use super::connection::{Connection, JOBS_MAX, Job, Remote, connect, connect_to};
use super::error::{Error, Result};
use super::ring::{Map, Target, is_nowhere};
use super::routing::{Command, Link, Links};

/// Connections of one client. This is enough for all cores of a medium cluster. Above it, requests for other cores use
/// the open connections.
const LINKS_MAX: usize = 256;

/// Timeout for a request for the ring.
const RING_REQUEST_MAX: Duration = Duration::from_secs(1);

/// Minimum time between two requests for the ring, also if many connections are lost at once.
const LOOKS_APART: Duration = Duration::from_millis(100);

/// How long the client avoids a lost node: first this long, then twice as long each time, up to the maximum.
const ASIDE_MIN: Duration = Duration::from_millis(100);
const ASIDE_MAX: Duration = Duration::from_secs(5);

/// If a node offers another core than the client wants, the client does not ask for that core again for this long.
const OTHER_CORE: Duration = Duration::from_secs(30);

/// The result of a task of the driver.
enum Done {
    Carried { at: Target, remote: Arc<Remote>, is_lost: bool },
    Opened { to: Target, connection: Result<Connection> },
    Reached(Result<Connection>),
    Ring(Option<RingMap>),
}

pub(super) struct Driver {
    options: ClientConfig,
    commands: mpsc::Receiver<Command>,
    published: watch::Sender<Arc<Links>>,
    links: Links,
    /// How long the client has avoided each lost node last time. A successful connection resets this.
    waits: BTreeMap<NodeId, Duration>,
    opening: BTreeSet<Target>,
    /// Cores for which a node has offered another core.
    others: BTreeMap<Target, Instant>,
    /// Calls that wait for a connection.
    waiting: Vec<Job>,
    is_searching: bool,
    /// The node of the options at which the next search begins.
    start: usize,
    looks_at: Instant,
    looked_at: Instant,
    is_looking: bool,
    /// The node that was last asked for the ring.
    ring_source: Option<Target>,
    /// Tells idle connections that another one has gone quiet.
    suspicion: Arc<Notify>,
    tasks: JoinSet<Done>,
}

impl Driver {
    pub(super) fn new(
        options: ClientConfig,
        first: Connection,
        commands: mpsc::Receiver<Command>,
        published: watch::Sender<Arc<Links>>,
    ) -> Driver {
        let now = Instant::now();
        let mut driver = Driver {
            options,
            commands,
            published,
            links: Links::default(),
            waits: BTreeMap::new(),
            opening: BTreeSet::new(),
            others: BTreeMap::new(),
            waiting: Vec::new(),
            is_searching: false,
            start: 0,
            looks_at: now,
            looked_at: now,
            is_looking: false,
            ring_source: None,
            suspicion: Arc::default(),
            tasks: JoinSet::new(),
        };
        driver.take(first);
        driver
    }

    /// Runs until the last clone of the client is dropped. Then all connections close.
    pub(super) async fn run(mut self) {
        loop {
            let next = self.links.aside.values().copied().fold(self.looks_at, Instant::min);
            tokio::select! {
                command = self.commands.recv(), if self.waiting.len() < JOBS_MAX => match command {
                    Some(command) => self.on_command(command),
                    None => return,
                },
                Some(done) = self.tasks.join_next() => if let Ok(done) = done {
                    self.on_done(done);
                },
                () = sleep_until(next) => self.on_time(),
            }
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Open(to) => self.open(to),
            Command::Look => self.look_soon(),
            Command::Leave(node) => self.leave(node),
            Command::Carry(job) => {
                self.waiting.push(job);
                self.hand_over();
                if !self.waiting.is_empty() && !self.is_searching {
                    self.search();
                }
            }
        }
    }

    /// Connects to the next node of the options. The connection to this one stays, since the next one may reach no more
    /// owners.
    fn leave(&mut self, node: NodeId) {
        let has_other = self.usable().any(|(target, _)| target.node != node);
        if has_other || self.is_searching || self.options.nodes.len() < 2 {
            return;
        }
        let place = self.links.of_node(node).next().and_then(|link| link.remote.place);
        self.start = place.map_or(self.start, |place| place + 1);
        self.links.home = None;
        self.search();
    }

    fn on_done(&mut self, done: Done) {
        match done {
            Done::Carried { at, remote, is_lost } => self.on_end(at, &remote, is_lost),
            Done::Opened { to, connection } => {
                self.opening.remove(&to);
                match connection {
                    Ok(connection) => {
                        if connection.target() != to {
                            self.others.insert(to, Instant::now() + OTHER_CORE);
                        }
                        self.take(connection);
                    }
                    Err(_) => self.put_aside(to.node),
                }
            }
            Done::Reached(connection) => {
                self.is_searching = false;
                match connection {
                    Ok(connection) => self.take(connection),
                    // Each caller decides for itself how long to retry.
                    Err(error) => self.waiting.drain(..).for_each(|job| drop(job.answer.send(Err(error.clone())))),
                }
            }
            Done::Ring(map) => self.on_map(map),
        }
    }

    fn on_time(&mut self) {
        let now = Instant::now();
        self.others.retain(|_, until| now < *until);
        let aside = self.links.aside.len();
        // The next call that needs such a node tries it again.
        self.links.aside.retain(|_, until| now < *until);
        if self.links.aside.len() < aside {
            self.publish();
        }
        if self.looks_at <= now {
            self.look();
        }
    }

    /// Opens a connection in the background, unless it is open, being opened, or useless now.
    fn open(&mut self, to: Target) {
        let is_vain = self.usable().any(|(target, _)| *target == to)
            || self.others.contains_key(&to)
            || self.links.aside.contains_key(&to.node)
            || LINKS_MAX <= self.links.open.len() + self.opening.len();
        let Some(address) = self.address(to.node).filter(|_| !is_vain) else { return };
        if self.opening.insert(to) {
            let options = self.options.clone();
            self.tasks.spawn(async move {
                let connection = connect_to(&options, None, address, Some(to.core)).await;
                Done::Opened { to, connection }
            });
        }
    }

    /// The address of a node: from the ring, or the one at which the client has reached it.
    fn address(&self, node: NodeId) -> Option<String> {
        let reported = self.links.map.as_ref()?.node(node).filter(|node| !is_nowhere(node.address));
        let reached = || self.links.of_node(node).next().map(|link| link.remote.address.clone());
        reported.map(|node| node.address.to_string()).or_else(reached)
    }

    /// Connects to any node: first those of the options in turn, then those of the ring.
    fn search(&mut self) {
        self.is_searching = true;
        let (options, start) = (self.options.clone(), self.start);
        let others = self.links.map.as_ref().map(|map| map.addresses()).unwrap_or_default();
        self.tasks.spawn(async move { Done::Reached(connect(&options, start, others).await) });
    }

    /// Passes waiting calls to an open connection.
    fn hand_over(&mut self) {
        let Some(jobs) = self.usable().next().map(|(_, link)| link.jobs.clone()) else { return };
        for job in self.waiting.drain(..) {
            if let Err(refused) = jobs.try_send(job) {
                let _ = refused.into_inner().answer.send(Err(Error::gone(false)));
            }
        }
    }

    /// Connections that take calls.
    fn usable(&self) -> impl Iterator<Item = (&Target, &Link)> {
        self.links.open.iter().filter(|(_, link)| !link.jobs.is_closed())
    }

    fn take(&mut self, connection: Connection) {
        let at = connection.target();
        self.links.aside.remove(&at.node);
        self.waits.remove(&at.node);
        if self.usable().all(|(target, _)| *target != at) {
            let (jobs, queue) = mpsc::channel(JOBS_MAX);
            let remote = Arc::clone(&connection.remote);
            self.links.open.insert(at, Link { jobs, remote: Arc::clone(&remote) });
            self.links.home.get_or_insert(at);
            let carried = connection.carry(queue, Arc::clone(&self.suspicion));
            self.tasks.spawn(async move { Done::Carried { at, remote, is_lost: carried.await } });
            self.look_soon();
            self.hand_over();
        }
        self.publish();
    }

    /// A connection has ended. There may be a newer one to the same core already, with another `remote`.
    fn on_end(&mut self, at: Target, remote: &Arc<Remote>, is_lost: bool) {
        if self.links.open.get(&at).is_none_or(|link| !Arc::ptr_eq(&link.remote, remote)) {
            return;
        }
        self.links.open.remove(&at);
        self.start = remote.place.map_or(self.start, |place| place + 1);
        if is_lost {
            self.put_aside(at.node);
        }
        if self.links.home == Some(at) {
            let mut open = self.links.open.keys();
            self.links.home = open.clone().find(|target| target.node == at.node).or(open.next()).copied();
        }
        self.look_soon();
        self.publish();
    }

    fn put_aside(&mut self, node: NodeId) {
        let wait = self.waits.get(&node).map_or(ASIDE_MIN, |wait| (*wait * 2).min(ASIDE_MAX));
        if !self.links.aside.contains_key(&node) {
            self.waits.insert(node, wait);
            self.links.aside.insert(node, Instant::now() + wait);
            self.publish();
        }
    }

    fn look_soon(&mut self) {
        self.looks_at = self.looks_at.min(self.looked_at + LOOKS_APART);
    }

    /// Requests the ring from another node than last time.
    fn look(&mut self) {
        let now = Instant::now();
        (self.looked_at, self.looks_at) = (now, now + self.options.ring_refresh_interval);
        if self.is_looking || !self.options.routing || self.options.core.is_some() {
            return;
        }
        let sound = || self.usable().filter(|(_, link)| !link.is_quiet());
        let next = sound().find(|(target, _)| self.ring_source.as_ref() < Some(*target)).or_else(|| sound().next());
        let Some((from, link)) = next else { return };
        let (jobs, ends) = (link.jobs.clone(), now + RING_REQUEST_MAX);
        let known = self.links.map.as_ref().map_or(Default::default(), |map| map.stamp);
        self.ring_source = Some(*from);
        self.is_looking = true;
        self.tasks.spawn(async move {
            let request = async {
                let (answer, received) = oneshot::channel();
                jobs.send(Job { call: ClientRequest::Ring { known }, ends, answer }).await.ok()?;
                match received.await {
                    Ok(Ok(ClientResponse::Ring(map))) => Some(map),
                    _ => None,
                }
            };
            Done::Ring(timeout_at(ends, request).await.ok().flatten())
        });
    }

    fn on_map(&mut self, reported: Option<RingMap>) {
        self.is_looking = false;
        let before = self.links.map.as_deref();
        let Some(map) =
            reported.zip(self.ring_source).and_then(|(reported, from)| Map::of(reported, from.node, before))
        else {
            return;
        };
        self.waits.retain(|node, _| map.node(*node).is_some());
        self.links.map = Some(Arc::new(map));
        self.publish();
    }

    fn publish(&self) {
        self.published.send_replace(Arc::new(self.links.clone()));
    }
}
