//! Serves the connections and links of a core, turn by turn.
//!
//! ```text
//!   poll ─▶ read all ready sockets ─▶ prefetch their keys ─▶ core ─▶ end of the turn: append to the log,
//!                                                        fetch from the store thread, one send for each connection
//! ```
//! In a turn, each ready connection may bring a limited number of requests, and so may all together. Connections that
//! have more take part in the next turn. Tenants alternate, and turns are shorter while several of them are active. So
//! a tenant waits only briefly behind another one, however many connections that one has.
//!
//! The core reads all requests of a turn before it handles the first. It can then look up all keys in memory together,
//! and the processor waits for many cache lines at once instead of for one after the other.
//!
//! The core handles the requests of a connection in their order. Responses of peers come first, because requests wait
//! for them. Then come the requests of other nodes, and then those of clients: the core completes what others have
//! begun before it begins anything new.

use std::rc::Rc;
use std::time::Duration;

use sloop_wire::types::Instant;
use slotmap::{DefaultKey, Key as _, KeyData, SlotMap};
use tokio::sync::watch;

use self::intake::{CONTENDED_READ_QUOTA, Intake, READ_BYTES, READ_QUOTA, ReadQuota};
use super::Worker;
use crate::net::auth::Authenticator;
use crate::net::dial::Dialed;
use crate::net::inbound::{Accepted, Caller, Connection};
use crate::net::link;
use crate::net::link::{Link, LinkError};
use crate::net::poller::{Poller, Readiness};
use crate::net::ready_queue::ReadyQueue;
use crate::signal::Signal;

/// Bytes that one link may bring in a turn.
const LINK_BYTES_PER_ITERATION: usize = 4 * READ_BYTES;

/// Turns in which links are read before the core's time advances, so that no peer can stop the clock. They suffice for
/// everything that a socket buffers while the core is paused: 6 MiB, with the kernel's default settings.
const MAX_LINK_ROUNDS: usize = 6 * 1024 * 1024 / LINK_BYTES_PER_ITERATION + 1;

/// Marks the token of a link. The low half of a token is an index into a table, and no table is that large.
const LINK_TOKEN_BIT: u64 = 1 << 31;

/// All connections and links of one core.
pub struct Connections {
    open: SlotMap<DefaultKey, Rc<Connection>>,
    links: SlotMap<DefaultKey, Rc<Link>>,
    poller: Poller,
    /// The tokens of clients, from the current configuration.
    authenticator: watch::Receiver<Authenticator>,
    events: Vec<Readiness>,
    /// Raised for each connection or link that becomes ready.
    signal: Rc<Signal>,
    ready_clients: Rc<ReadyQueue<Connection>>,
    /// The turns of connections from other nodes.
    ready_peers: Rc<ReadyQueue<Connection>>,
    ready_links: Rc<ReadyQueue<Link>>,
    /// The buffer for all reads.
    scratch: Vec<u8>,
    intake: Intake,
}

/// The result of a turn.
#[derive(Clone, Copy, Debug)]
pub struct IterationStats {
    /// Connections that brought something.
    pub served: usize,
    /// Requests that they brought.
    requests: usize,
    /// Connections that got responses.
    responded: usize,
    /// The turn has woken the log task, because there is something to write.
    pub woke_log: bool,
}

impl IterationStats {
    /// Whether the core may sleep without another look at its sockets.
    pub fn allows_sleep(self) -> bool {
        // After a single write, the core waits for the log and for new requests together. That saves a pass of the
        // executor. After responses to several connections, the first clients have already sent new requests. A
        // sleep would return at once, and the busy core would count as idle.
        let is_single_write = self.woke_log && self.served == 1 && self.requests == 1;
        (self.served == 0 || is_single_write) && self.responded <= 1
    }
}

/// Why the turn of a connection has ended.
enum ReadStatus {
    /// Everything was read.
    Drained,
    /// There may be more, but no memory for it, or for its response.
    Blocked,
    /// There is more, but the connection has used its share.
    More,
}

impl Connections {
    /// No connections. Large requests of clients may reserve `calls_bytes_max`, and those of peers as much.
    pub fn new(poller: Poller, guard: watch::Receiver<Authenticator>, calls_bytes_max: usize) -> Connections {
        let (scratch, signal) = (vec![0; READ_BYTES], Rc::<Signal>::default());
        Connections {
            open: SlotMap::new(),
            links: SlotMap::new(),
            poller,
            authenticator: guard,
            events: Vec::new(),
            ready_clients: Rc::new(ReadyQueue::new(Rc::clone(&signal))),
            ready_peers: Rc::new(ReadyQueue::new(Rc::clone(&signal))),
            ready_links: Rc::new(ReadyQueue::new(Rc::clone(&signal))),
            signal,
            scratch,
            intake: Intake::new(calls_bytes_max),
        }
    }

    /// Blocks this thread until something happens. The next turn handles it.
    pub fn wait(&mut self) {
        self.poller.wait();
    }

    /// Ends a wait after this time.
    pub fn set_timer(&self, after: Duration) {
        self.poller.set_timer(after);
    }

    /// Raised when a connection or link becomes ready.
    pub fn signal(&self) -> Rc<Signal> {
        Rc::clone(&self.signal)
    }

    /// Whether no connection and no link is ready.
    pub fn are_idle(&self) -> bool {
        self.ready_clients.is_empty() && self.ready_peers.is_empty() && self.ready_links.is_empty()
    }

    /// All open connections.
    pub fn iter(&self) -> impl Iterator<Item = &Rc<Connection>> {
        self.open.values()
    }

    /// Adds a connection after its handshake. It takes part in the next turn.
    ///
    /// # Errors
    /// The error of the operating system, or the client's token was revoked meanwhile. The socket is closed then.
    pub fn register(&mut self, now: Instant, arrival: Accepted) -> std::io::Result<()> {
        let turns = match arrival.caller {
            Caller::Client(_) => &self.ready_clients,
            Caller::Peer(_) => &self.ready_peers,
        };
        let (poller, guard) = (&self.poller, self.authenticator.borrow());
        let added = self.open.try_insert_with_key(|key| {
            let connection = Connection::new(key.data().as_ffi(), now, arrival, Rc::clone(turns))?;
            connection.renew_access(&guard).map_err(std::io::Error::other)?;
            poller.add(connection.socket(), connection.token())?;
            connection.schedule();
            Ok(connection)
        });
        added.map(|_| ())
    }

    /// The dialer returns a connection to a peer, or none. Late results are dropped.
    pub fn on_dialed(&mut self, core: &mut Worker, to: link::LinkId, attempt: u64, line: Option<Dialed>) {
        if !core.is_dialing(to, attempt) {
            return;
        }
        let (now, poller, turns) = (core.instant(), &self.poller, &self.ready_links);
        let link = line.and_then(|line| {
            let added = self.links.try_insert_with_key(|key| {
                let link = Link::new(key.data().as_ffi() | LINK_TOKEN_BIT, now, to, line, Rc::clone(turns))?;
                poller.add(link.socket(), link.token())?;
                link.schedule();
                Ok::<_, std::io::Error>(link)
            });
            let lost = |error| {
                tracing::warn!(node = %to.0, core = %to.1, %error, "a connection to a peer broke before its \
                                                                            first request")
            };
            added.map(|key| Rc::clone(&self.links[key])).map_err(lost).ok()
        });
        core.on_dialed(to, link.as_ref());
    }

    /// Serves ready connections. Those that did not fit into this turn stay ready.
    pub fn run_iteration(&mut self, core: &mut Worker) -> IterationStats {
        // An error says that the control thread has ended: nothing is reloaded any more.
        if self.authenticator.has_changed().unwrap_or(false) {
            self.renew_access(core);
        }
        self.poll(core);
        let links = self.serve_links(core);
        let (peer_turns, turns) = (Rc::clone(&self.ready_peers), Rc::clone(&self.ready_clients));
        let quota = if core.is_contended() { CONTENDED_READ_QUOTA } else { READ_QUOTA };
        let served = links + self.serve_ready(core, &peer_turns, READ_QUOTA) + self.serve_ready(core, &turns, quota);
        let requests = self.intake.dispatch(core);
        self.signal.lower();
        IterationStats { served, requests, responded: core.dirty.len(), woke_log: core.flush() }
    }

    /// The tokens were reloaded. A client whose token was revoked is told so, and its connection ends.
    fn renew_access(&mut self, core: &mut Worker) {
        let guard = self.authenticator.borrow_and_update();
        for connection in self.open.values().filter(|connection| !connection.is_closed()) {
            if let Err(revoked) = connection.renew_access(&guard) {
                tracing::info!(peer = %connection.peer(), "closed a connection: its token was revoked");
                core.send_fatal_error(connection, &revoked);
                connection.drain();
            }
        }
    }

    /// Advances the core's time, after it has read everything that its peers have sent. Otherwise a core that was
    /// paused would consider its peers silent, although their responses are in its sockets.
    pub fn tick(&mut self, core: &mut Worker) {
        self.read_links(core);
        core.on_tick();
    }

    /// Checks requests that wait for slow peers, after the core has read everything that its peers have sent.
    pub fn check_timers(&mut self, core: &mut Worker) {
        self.read_links(core);
        core.on_timers();
    }

    fn read_links(&mut self, core: &mut Worker) {
        core.refresh_clock();
        for _ in 0..MAX_LINK_ROUNDS {
            self.poll(core);
            if self.serve_links(core) == 0 {
                break;
            }
        }
    }

    /// Closes connections that were slow or silent for too long.
    pub fn sweep(&mut self, core: &mut Worker, now: Instant, idle_max: Duration) {
        for connection in self.open.values() {
            if !connection.has_timed_out(now, idle_max, core.is_response_memory_full(connection.account())) {
                continue;
            }
            tracing::debug!(peer = %connection.peer(), "closed a slow or silent connection");
            core.metrics().connections_dropped.increment(1);
            connection.close();
        }
        core.metrics().connections.set(self.open.len() as f64);
    }

    fn poll(&mut self, core: &mut Worker) {
        self.events.extend(self.poller.poll());
        for Readiness { token, readable, writable, hung_up } in self.events.drain(..) {
            // The kernel may still report a removed connection.
            if token & LINK_TOKEN_BIT != 0 {
                let Some(link) = self.links.get(key(token & !LINK_TOKEN_BIT)) else { continue };
                if readable {
                    link.on_readable(hung_up);
                }
                if writable && link.unsent_bytes() != 0 {
                    core.send_requests(link);
                }
                continue;
            }
            let Some(connection) = self.open.get(key(token)) else { continue };
            if readable {
                connection.on_readable(hung_up);
            }
            if writable && connection.has_unsent_responses() {
                core.send_responses(connection);
            }
        }
    }

    /// Reads the ready links, and returns their number.
    fn serve_links(&mut self, core: &mut Worker) -> usize {
        let wanting = self.ready_links.len();
        for _ in 0..wanting {
            let link = self.ready_links.pop().expect("nobody else takes turns");
            link.on_scheduled();
            if link.is_closed() {
                self.remove_link(core, &link);
                continue;
            }
            match self.read_responses(core, &link) {
                Ok(ReadStatus::More) => link.schedule(),
                Ok(ReadStatus::Drained | ReadStatus::Blocked) => {}
                Err(broken) => {
                    tracing::debug!(node = %link.to().0, core = %link.to().1, %broken, "a connection to a peer has \
                                                                                        ended");
                    link.close();
                    self.remove_link(core, &link);
                }
            }
        }
        wanting
    }

    fn read_responses(&mut self, core: &mut Worker, link: &Rc<Link>) -> Result<ReadStatus, LinkError> {
        let now = core.instant();
        let mut read_bytes = 0;
        while read_bytes < LINK_BYTES_PER_ITERATION {
            if let Some(response) = link.next_response(now)? {
                core.on_peer_response(link, response);
                continue;
            }
            match link.receive(now, &mut self.scratch)? {
                0 => return Ok(ReadStatus::Drained),
                bytes => read_bytes += bytes,
            }
        }
        Ok(ReadStatus::More)
    }

    fn remove_link(&mut self, core: &mut Worker, link: &Rc<Link>) {
        core.on_link_lost(link);
        self.links.remove(key(link.token() & !LINK_TOKEN_BIT));
    }

    /// Reads ready connections until their part of this turn is full, and returns their number.
    fn serve_ready(&mut self, core: &mut Worker, turns: &ReadyQueue<Connection>, quota: ReadQuota) -> usize {
        self.intake.quota = quota;
        let wanting = turns.len();
        for served in 0..wanting {
            if self.intake.quota.is_spent() {
                return served;
            }
            let connection = turns.pop().expect("nobody else takes turns");
            connection.on_scheduled();
            if connection.is_closed() {
                core.send_responses(&connection);
                self.open.remove(key(connection.token()));
                self.intake.release_all(&connection);
            } else {
                self.intake.read(core, &connection, &mut self.scratch);
            }
        }
        wanting
    }
}

fn key(token: u64) -> DefaultKey {
    KeyData::from_ffi(token).into()
}

mod intake;
#[cfg(test)]
mod tests;
