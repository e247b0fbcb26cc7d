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

use sloop_replication::codec::auth::SecretId;
use sloop_replication::io::Input;
use sloop_replication::pause::MIN_STALL;
use sloop_wire::types::Instant;
use slotmap::{DefaultKey, Key as _, KeyData, SlotMap};
use tokio::sync::watch;

use self::intake::{CONTENDED_READ_QUOTA, Intake, READ_BYTES, READ_QUOTA, ReadQuota};
use super::Worker;
use crate::net::auth::Authenticator;
use crate::net::client_status::INPUT_AGE_ERROR;
use crate::net::dial::Dialed;
use crate::net::inbound::{Accepted, Caller, Connection};
use crate::net::lane::Lane;
use crate::net::link::{Link, LinkError, LinkId};
use crate::net::poller::{Poller, Readiness};
use crate::net::ready_queue::ReadyQueue;
use crate::slow_transfers::{CHECK_INTERVAL, SlowTransfers};

/// Maximum number of bytes to read from one lane of a link per iteration.
const LINK_BYTES_PER_ITERATION: usize = 4 * READ_BYTES;

/// Maximum number of read passes over the links before timers fire, so that no peer can starve the timers. This is
/// enough to drain everything that a socket buffers while the worker is paused: 6 MiB with the kernel's default
/// settings.
const MAX_LINK_READ_PASSES: usize = 6 * 1024 * 1024 / LINK_BYTES_PER_ITERATION + 1;

/// The bit that marks an epoll token as a link's. The low half of a token is a table index, which never grows large
/// enough to set this bit.
const LINK_TOKEN_BIT: u64 = 1 << 31;

/// The bit that marks the epoll token of a link's bulk lane.
const BULK_TOKEN_BIT: u64 = 1 << 30;

/// All inbound connections and outbound links of one worker.
pub struct Connections {
    open: SlotMap<DefaultKey, Rc<Connection>>,
    links: SlotMap<DefaultKey, Rc<Link>>,
    pub(super) poller: Poller,
    /// The access tokens of the current configuration.
    authenticator: watch::Receiver<Authenticator>,
    /// The secret with which the links were dialed.
    secret: Option<SecretId>,
    events: Vec<Readiness>,
    ready_clients: Rc<ReadyQueue<Connection>>,
    ready_peers: Rc<ReadyQueue<Connection>>,
    ready_links: Rc<ReadyQueue<Link>>,
    /// The read buffer, shared by all sockets.
    scratch: Vec<u8>,
    intake: Intake,
    uploads: SlowTransfers,
    downloads: SlowTransfers,
    transfers_checked_at: Instant,
    /// The end of the last stall for which the connections have been checked.
    resumed_at: Option<Instant>,
}

/// Statistics of one event loop iteration.
#[derive(Clone, Copy, Debug)]
pub struct IterationStats {
    /// Number of connections and links that were read.
    pub served: usize,
    /// Number of requests that were read.
    requests: usize,
    /// Number of connections that were sent responses.
    connections_flushed: usize,
}

impl IterationStats {
    /// Returns whether the worker may sleep without polling its sockets again.
    pub fn allows_sleep(self) -> bool {
        // After serving several requests or connections, the first clients have already sent new requests, so a sleep
        // would return immediately and the busy worker would count as idle.
        self.served <= 1 && self.requests <= 1 && self.connections_flushed <= 1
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
    /// Creates an empty set of connections. Large requests from clients may reserve `max_request_bytes` in total, and
    /// those from peers the same amount.
    pub fn new(poller: Poller, authenticator: watch::Receiver<Authenticator>, max_request_bytes: usize) -> Connections {
        let secret = authenticator.borrow().secret_id();
        Connections {
            secret,
            open: SlotMap::new(),
            links: SlotMap::new(),
            poller,
            authenticator,
            events: Vec::new(),
            ready_clients: Rc::default(),
            ready_peers: Rc::default(),
            ready_links: Rc::default(),
            scratch: vec![0; READ_BYTES],
            intake: Intake::new(max_request_bytes),
            uploads: SlowTransfers::default(),
            downloads: SlowTransfers::default(),
            transfers_checked_at: Instant::default(),
            resumed_at: None,
        }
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
    /// If a system call fails, or the client's access token has been revoked since the handshake. The socket is closed.
    pub fn register(&mut self, now: Instant, accepted: Accepted) -> std::io::Result<()> {
        let ready_queue = match accepted.caller {
            Caller::Client(_) | Caller::Redis(_) => &self.ready_clients,
            Caller::Peer(_) => &self.ready_peers,
        };
        let authenticator = self.authenticator.borrow();
        let added = self.open.try_insert_with_key(|key| {
            let connection = Connection::new(key.data().as_ffi(), now, accepted, Rc::clone(ready_queue))?;
            connection.reauthenticate(&authenticator).map_err(std::io::Error::other)?;
            self.poller.add(connection.socket(), connection.token)?;
            // The front-end thread may also have stalled on its own.
            connection.on_stall(
                self.resumed_at.map_or(MIN_STALL, |at| now.since(at).saturating_sub(INPUT_AGE_ERROR).min(MIN_STALL)),
            );
            connection.schedule();
            Ok(connection)
        });
        added.map(|_| ())
    }

    /// Handles the result of a dial request, which is `None` if it failed. Drops the results of stale attempts.
    pub fn on_dialed(&mut self, worker: &mut Worker, to: LinkId, attempt: u64, dialed: Option<[Dialed; 2]>) {
        if !worker.links.is_dialing(to.0, attempt) {
            return;
        }
        let now = worker.instant();
        match dialed.map(|dialed| self.add_link(now, to, dialed)) {
            Some(Ok(link)) => return worker.on_link_up(&link),
            Some(Err(error)) => {
                tracing::warn!(node = %to.0, core = %to.1, %error, "peer connection failed before its first request");
            }
            None => {}
        }
        worker.links.on_dial_failed(to.0);
    }

    fn add_link(&mut self, now: Instant, to: LinkId, dialed: [Dialed; 2]) -> std::io::Result<Rc<Link>> {
        let key = self.links.try_insert_with_key(|key| {
            let token = key.data().as_ffi() | LINK_TOKEN_BIT;
            let link = Link::new(token, now, to, dialed, Rc::clone(&self.ready_links))?;
            self.poller.add(link.stream(Lane::Requests).socket(), token)?;
            self.poller.add(link.stream(Lane::Bulk).socket(), token | BULK_TOKEN_BIT)?;
            link.schedule();
            Ok::<_, std::io::Error>(link)
        })?;
        Ok(Rc::clone(&self.links[key]))
    }

    /// Runs one iteration: polls, reads, dispatches and flushes. Connections that exceed the quota stay ready.
    pub fn run_iteration(&mut self, worker: &mut Worker) -> IterationStats {
        // An error means that the control thread has exited, so there will be no more reloads.
        if self.authenticator.has_changed().unwrap_or(false) {
            self.reauthenticate(worker);
        }
        self.poll(worker);
        self.intake.limit_reservations(worker.reservation_limit());
        let client_quota = if worker.is_contended() { CONTENDED_READ_QUOTA } else { READ_QUOTA };
        let mut served = self.serve_links(worker);
        served += self.serve_ready(worker, &Rc::clone(&self.ready_peers), READ_QUOTA);
        served += self.serve_ready(worker, &Rc::clone(&self.ready_clients), client_quota);
        if self.intake.has_received() {
            worker.refresh_clock();
            self.notice_stall(worker);
        }
        let requests = self.intake.dispatch(worker);
        let connections_flushed = worker.dirty_connections.len();
        worker.flush();
        IterationStats { served, requests, connections_flushed }
    }

    /// Re-authenticates all connections after a configuration reload, and closes those whose access token or secret
    /// was revoked. A client gets an error first.
    fn reauthenticate(&mut self, worker: &mut Worker) {
        let authenticator = self.authenticator.borrow_and_update();
        for connection in self.open.values().filter(|connection| !connection.is_closed()) {
            let Err(revoked) = connection.reauthenticate(&authenticator) else { continue };
            if connection.is_client() {
                tracing::info!(peer = %connection.peer, "closed a connection: its token was revoked");
                worker.send_fatal_error(connection, &revoked);
                connection.drain();
            } else {
                tracing::warn!(peer = %connection.peer, "closed a peer connection: its cluster secret was revoked");
                connection.close();
            }
        }
        if std::mem::replace(&mut self.secret, authenticator.secret_id()) != self.secret {
            worker.links.renew(worker.instant());
        }
    }

    /// Ticks the worker after reading everything that its peers have sent. Otherwise a worker that was paused would
    /// time out peers whose responses are already in its sockets.
    pub fn tick(&mut self, worker: &mut Worker) {
        self.read_links(worker);
        worker.on_tick();
        worker.check_inbound_peers(self.open.values());
        if worker.instant().since(self.transfers_checked_at) >= CHECK_INTERVAL {
            self.transfers_checked_at = worker.instant();
            self.evict_slow_transfers(worker);
        }
    }

    /// Closes the connections of slow clients whose memory other requests are waiting for.
    fn evict_slow_transfers(&mut self, worker: &mut Worker) {
        let uploads = self.open.values().filter_map(|connection| connection.upload());
        let mut evicted = self.uploads.check(uploads, |tenant| self.intake.reservations.wanted_from(tenant));
        if !evicted.is_empty() {
            self.intake.reservations.prefer_newest_waiters();
        }
        let downloads = self.open.values().filter_map(|connection| connection.download());
        evicted.extend(self.downloads.check(downloads, |tenant| worker.response_memory.wanted_from(tenant)));
        worker.response_memory.retain_waiters(|()| false);
        for connection in evicted.into_iter().filter_map(|token| self.open.get(key(token))) {
            tracing::debug!(peer = %connection.peer, "closed a slow connection: other requests need its memory");
            worker.metrics().connections_dropped.increment(1);
            connection.close();
        }
    }

    /// Fires the shard's hedge and fallback timers after reading everything that the peers have sent.
    pub fn check_timers(&mut self, worker: &mut Worker) {
        self.read_links(worker);
        worker.feed_shard(Input::Timers);
    }

    fn read_links(&mut self, worker: &mut Worker) {
        worker.refresh_clock();
        for _ in 0..MAX_LINK_READ_PASSES {
            self.poll(worker);
            if self.serve_links(worker) == 0 {
                break;
            }
        }
    }

    /// Closes connections that have hit the idle timeout, or the timeout for slow reads or writes.
    pub fn close_timed_out(&mut self, worker: &mut Worker, now: Instant, idle_timeout: Duration) {
        for connection in self.open.values() {
            if connection.protocol.sweep(now) {
                // The next read releases the memory.
                connection.schedule();
            }
            if !connection.has_timed_out(now, idle_timeout, worker.is_response_memory_full(connection.account)) {
                continue;
            }
            tracing::debug!(peer = %connection.peer, "closed a slow or idle connection");
            worker.metrics().connections_dropped.increment(1);
            connection.close();
        }
        worker.metrics().connections.set(self.open.len() as f64);
    }

    /// Evicts the routing connection that has been idle the longest. Returns false if none is idle.
    pub fn evict_routing_connection(&self) -> bool {
        let idle = self.open.values().filter_map(|connection| Some((connection.evictable_since()?, connection)));
        let Some((_, connection)) = idle.min_by_key(|(since, _)| *since) else { return false };
        tracing::debug!(peer = %connection.peer, "closed an idle routing connection to make room for a new client");
        connection.evict();
        true
    }

    /// Tells the connections if a stall has ended. The worker's time must be later than the input that it is to handle.
    fn notice_stall(&mut self, worker: &Worker) {
        let stalled_until = worker.parts.driver.shard.pauses().stalled_until;
        if self.resumed_at != stalled_until {
            self.resumed_at = stalled_until;
            for connection in self.open.values() {
                connection.on_stall(Duration::ZERO);
            }
        }
    }

    fn poll(&mut self, worker: &mut Worker) {
        self.events.extend(self.poller.poll());
        let has_hang_ups = self.events.iter().any(|event| event.hung_up);
        if !self.events.is_empty() {
            worker.refresh_clock();
        }
        self.notice_stall(worker);
        for Readiness { token, readable, writable, hung_up } in self.events.drain(..) {
            // The kernel may still report events for a connection that has been removed.
            if token & LINK_TOKEN_BIT != 0 {
                let Some(link) = self.links.get(key(token & !(LINK_TOKEN_BIT | BULK_TOKEN_BIT))) else { continue };
                let lane = if token & BULK_TOKEN_BIT == 0 { Lane::Requests } else { Lane::Bulk };
                if readable {
                    link.on_readable(lane, hung_up);
                }
                if writable && link.stream(lane).unsent_bytes() != 0 {
                    worker.links.send(link);
                }
                continue;
            }
            let Some(connection) = self.open.get(key(token)) else { continue };
            if readable {
                connection.on_readable(hung_up);
            }
            if writable && connection.has_unsent_responses() {
                worker.send_responses(connection);
            }
        }
        if has_hang_ups {
            worker.withdraw_abandoned_writes();
        }
    }

    /// Reads from the ready links, and returns how many were read.
    fn serve_links(&mut self, worker: &mut Worker) -> usize {
        let ready_count = self.ready_links.len();
        for _ in 0..ready_count {
            let link = self.ready_links.pop().expect("only this loop pops the queue");
            link.on_dequeued();
            if link.is_closed() {
                self.remove_link(worker, &link);
                continue;
            }
            for lane in Lane::ALL {
                match self.read_responses(worker, &link, lane) {
                    Ok(ReadStatus::More) => link.schedule(),
                    Ok(ReadStatus::Drained | ReadStatus::Blocked) => {}
                    Err(error) => {
                        self.on_lane_failed(worker, &link, lane, &error);
                        break;
                    }
                }
            }
        }
        ready_count
    }

    /// Closes a link after delivering the responses that have arrived on its other lane, as they do when the peer shuts
    /// down gracefully.
    fn on_lane_failed(&mut self, worker: &mut Worker, link: &Rc<Link>, lane: Lane, error: &LinkError) {
        let (node, core) = link.to;
        tracing::debug!(%node, %core, ?lane, %error, "peer connection closed");
        link.stream(lane.other()).on_readable(false);
        for _ in 0..MAX_LINK_READ_PASSES {
            if !matches!(self.read_responses(worker, link, lane.other()), Ok(ReadStatus::More)) {
                break;
            }
        }
        link.close();
        self.remove_link(worker, link);
    }

    fn read_responses(&mut self, worker: &mut Worker, link: &Rc<Link>, lane: Lane) -> Result<ReadStatus, LinkError> {
        let now = worker.instant();
        let mut read_bytes = 0;
        while read_bytes < LINK_BYTES_PER_ITERATION {
            if let Some(response) = link.next_response(now, lane)? {
                worker.on_peer_response(link, response);
                continue;
            }
            if let Some(read_at_ms) = link.take_probe_read_at_ms() {
                worker.on_probe_echoed(read_at_ms);
            }
            match link.stream(lane).receive(now, &mut self.scratch)? {
                0 => return Ok(ReadStatus::Drained),
                bytes => read_bytes += bytes,
            }
        }
        Ok(ReadStatus::More)
    }

    fn remove_link(&mut self, worker: &mut Worker, link: &Rc<Link>) {
        worker.on_link_lost(link);
        self.links.remove(key(link.token & !LINK_TOKEN_BIT));
    }

    /// Reads from ready connections until `quota` is used up, and returns how many were read.
    fn serve_ready(&mut self, worker: &mut Worker, ready_queue: &ReadyQueue<Connection>, quota: ReadQuota) -> usize {
        self.intake.quota = quota;
        let ready_count = ready_queue.len();
        for served in 0..ready_count {
            if self.intake.quota.is_spent() {
                return served;
            }
            let connection = ready_queue.pop().expect("only this loop pops the queue");
            connection.on_dequeued();
            if connection.is_closed() {
                worker.send_responses(&connection);
                self.open.remove(key(connection.token));
                self.intake.release_all(&connection);
            } else {
                self.intake.read(worker, &connection, &mut self.scratch);
            }
        }
        ready_count
    }
}

fn key(token: u64) -> DefaultKey {
    KeyData::from_ffi(token).into()
}

mod intake;
#[cfg(test)]
mod tests;
