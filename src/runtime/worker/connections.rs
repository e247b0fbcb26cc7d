//! The network part of the event loop: polls a worker's sockets, reads requests and responses, and dispatches them.
//!
//! ```text
//!   poll ─▶ read ready sockets ─▶ prefetch keys ─▶ dispatch ─▶ flush: wake the WAL writer, submit cache misses
//!                                                             to the I/O thread, send once per connection
//! ```
//! Each iteration reads a limited number of requests, both per connection and in total. Connections that have more stay
//! ready for the next iteration. Tenants are served round-robin, and iterations are shorter while several tenants are
//! active, so a tenant waits only briefly behind another one, however many connections that one has.
//!
//! The worker reads all requests of an iteration before it dispatches the first. It can then prefetch all their keys,
//! so that the CPU waits for many cache lines in parallel.
//!
//! Requests of one connection are dispatched in order. Peer responses come first, then peer requests and then client
//! requests, so work in progress is completed before new work is accepted.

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

/// Maximum number of bytes to read from one link per iteration.
const LINK_BYTES_PER_ITERATION: usize = 4 * READ_BYTES;

/// Maximum number of times that links are read before timers fire, so that no peer can starve the timers. This covers
/// everything that a socket buffers while the worker is paused: 6 MiB with the kernel's default settings.
const MAX_LINK_ROUNDS: usize = 6 * 1024 * 1024 / LINK_BYTES_PER_ITERATION + 1;

/// Marks the epoll token of a link. The low half of a token is a table index, and no table is large enough to set it.
const LINK_TOKEN_BIT: u64 = 1 << 31;

/// All inbound connections and outbound links of one worker.
pub struct Connections {
    open: SlotMap<DefaultKey, Rc<Connection>>,
    links: SlotMap<DefaultKey, Rc<Link>>,
    poller: Poller,
    /// The client tokens of the current configuration.
    authenticator: watch::Receiver<Authenticator>,
    events: Vec<Readiness>,
    /// Raised whenever a connection or link becomes ready.
    signal: Rc<Signal>,
    ready_clients: Rc<ReadyQueue<Connection>>,
    ready_peers: Rc<ReadyQueue<Connection>>,
    ready_links: Rc<ReadyQueue<Link>>,
    /// The read buffer, shared by all sockets.
    scratch: Vec<u8>,
    intake: Intake,
}

/// What one event loop iteration has done.
#[derive(Clone, Copy, Debug)]
pub struct IterationStats {
    /// Number of connections and links that were read.
    pub served: usize,
    /// Number of requests that were read.
    requests: usize,
    /// Number of connections that were sent responses.
    responded: usize,
    /// Whether the iteration has woken the WAL writer.
    pub woke_log: bool,
}

impl IterationStats {
    /// Returns whether the worker may sleep without polling its sockets again.
    pub fn allows_sleep(self) -> bool {
        // After a single write, the worker waits for the WAL and for new requests together, which saves a pass of the
        // executor. After responses to several connections, the first clients have already sent new requests, so a
        // sleep would return immediately and the busy worker would count as idle.
        let is_single_write = self.woke_log && self.served == 1 && self.requests == 1;
        (self.served == 0 || is_single_write) && self.responded <= 1
    }
}

/// Why the worker has stopped reading from a socket.
enum ReadStatus {
    /// The socket is empty.
    Drained,
    /// Backpressure: there is no memory for the next request or for its response.
    Blocked,
    /// The socket has more data, but has used up its quota for this iteration.
    More,
}

impl Connections {
    /// Creates an empty set. Large requests may reserve `max_request_bytes` for clients, and as much again for peers.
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

    /// Blocks this thread in `epoll_wait`. The next iteration handles the events.
    pub fn wait(&mut self) {
        self.poller.wait();
    }

    /// Arms the timer that interrupts [`Connections::wait`].
    pub fn set_timer(&self, after: Duration) {
        self.poller.set_timer(after);
    }

    /// Raised when a connection or link becomes ready.
    pub fn signal(&self) -> Rc<Signal> {
        Rc::clone(&self.signal)
    }

    /// Returns whether no connection or link is ready.
    pub fn are_idle(&self) -> bool {
        self.ready_clients.is_empty() && self.ready_peers.is_empty() && self.ready_links.is_empty()
    }

    /// Iterates over the open inbound connections.
    pub fn iter(&self) -> impl Iterator<Item = &Rc<Connection>> {
        self.open.values()
    }

    /// Adds a connection after its handshake, and schedules it for the next iteration.
    ///
    /// # Errors
    /// If a system call fails, or the client's token has been revoked since the handshake. The socket is closed.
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

    /// Handles the result of a dial request, which is `None` if it failed. Drops the results of stale attempts.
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

    /// Runs one iteration: polls, reads, dispatches and flushes. Connections that exceed the quota stay ready.
    pub fn run_iteration(&mut self, core: &mut Worker) -> IterationStats {
        // An error means that the control thread has exited, so there will be no more reloads.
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

    /// Re-authenticates all clients after a reload. A client whose token was revoked gets an error and is disconnected.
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

    /// Ticks the worker after reading everything that its peers have sent. Otherwise a worker that was paused would
    /// time out peers whose responses are already in its sockets.
    pub fn tick(&mut self, core: &mut Worker) {
        self.read_links(core);
        core.on_tick();
    }

    /// Fires the shard's hedge and fallback timers after reading everything that the peers have sent.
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

    /// Closes connections that have hit the idle timeout, or the timeout for slow reads or writes.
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

    /// Reads ready connections until `quota` is used up, and returns their number.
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
