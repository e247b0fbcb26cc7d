//! Reads and dispatches requests, with backpressure: a connection is not read while the iteration's quota or its
//! tenant's share of memory is used up.

use std::collections::VecDeque;
use std::rc::Rc;

use sloop_replication::io::tenant::Tenant;
use sloop_store::MAX_PREFETCH;
use sloop_wire::frame::{CorrelationId, MAX_REQUEST_FRAME_BYTES};
use sloop_wire::message::{ClientRequest, Refusal, ServerError};
use sloop_wire::types::{Instant, Key};

use super::ReadStatus;
use crate::fair::FairShare;
use crate::net::inbound::{Connection, Disconnect, Polled, Protocol, ReceivedRequest};
use crate::net::redis::Context;
use crate::worker::{Phase, Worker};

/// Maximum number of requests to read from one connection per iteration.
const REQUESTS_PER_CONNECTION: usize = 128;

/// Maximum number of client requests per iteration, which the last batch may exceed. Peers have a separate quota of the
/// same size. Handling this many requests takes under a millisecond, during which the WAL and the timers wait. A higher
/// limit gains no throughput, and would let thousands of clients fill the memory.
pub(super) const REQUESTS_PER_ITERATION: usize = 1_024;

/// The quota of an iteration. Large requests and responses reach the byte limit first.
pub(super) const READ_QUOTA: ReadQuota = ReadQuota { requests: REQUESTS_PER_ITERATION, bytes: 8 * 1024 * 1024 };

/// The quota for clients while several tenants use the worker. Handling it takes about as long as one round trip on a
/// fast network.
pub(super) const CONTENDED_READ_QUOTA: ReadQuota = ReadQuota { requests: 64, bytes: 4 * READ_BYTES };

/// Size of one socket read. Larger requests need a memory reservation.
pub(super) const READ_BYTES: usize = 64 * 1024;

/// Size of one socket read for a tenant whose buffered input exceeds its share. It is small, so that additional
/// connections of that tenant hold little memory.
const THROTTLED_READ_BYTES: usize = 4 * 1024;

/// Maximum input that a throttled connection may hold while it waits for a reservation. Only a Redis command that has
/// outgrown its first reservation can have more.
const MAX_UNRESERVED_BYTES: usize = 4 * READ_BYTES;

/// The requests that have been read but not dispatched, and the memory that they hold.
pub(super) struct Intake {
    /// Memory for large requests. Clients and peers have separate pools, so that a slow client does not delay a peer. A
    /// request reserves its whole size before the worker continues reading, so two partial requests never deadlock.
    pub(super) reservations: FairShare<Rc<Connection>>,
    peer_reservations: FairShare<Rc<Connection>>,
    /// Memory for all other input that outlives an iteration.
    input: FairShare,
    /// The capacity of each pool.
    max_bytes: usize,
    limit: usize,
    /// Closed connections whose large requests may still be in memory.
    closed: Vec<Rc<Connection>>,
    /// Requests that were read in this iteration.
    received: VecDeque<(Rc<Connection>, Received)>,
    /// The remaining quota of this iteration.
    pub(super) quota: ReadQuota,
}

/// How much an iteration may read. Each batch item counts as a request, and the bytes include the expected responses.
#[derive(Clone, Copy)]
pub(super) struct ReadQuota {
    pub(super) requests: usize,
    pub(super) bytes: usize,
}

impl ReadQuota {
    pub(super) fn is_spent(self) -> bool {
        self.requests == 0 || self.bytes == 0
    }
}

/// The result of reading one frame.
enum Received {
    Request(Box<ReceivedRequest>),
    Malformed(CorrelationId, Box<ServerError>),
    Disconnect(Box<Disconnect>),
}

impl Intake {
    /// Creates the pools. Large client requests, large peer requests and all other input each get `max_bytes`.
    pub(super) fn new(max_bytes: usize) -> Intake {
        Intake {
            reservations: FairShare::new(max_bytes),
            peer_reservations: FairShare::new(max_bytes),
            input: FairShare::new(max_bytes),
            max_bytes,
            limit: usize::MAX,
            closed: Vec::new(),
            received: VecDeque::new(),
            quota: READ_QUOTA,
        }
    }

    /// Limits the memory that further large requests may reserve to `limit`, if that is less than usual.
    #[inline]
    pub(super) fn limit_reservations(&mut self, limit: usize) {
        if std::mem::replace(&mut self.limit, limit) != limit {
            for reservations in [&mut self.reservations, &mut self.peer_reservations] {
                reservations.set_capacity(limit.min(self.max_bytes));
                admit_waiters(reservations);
            }
        }
    }

    /// Reads the requests of an open connection, and schedules it again if it has more. `scratch` must have
    /// [`READ_BYTES`] bytes.
    pub(super) fn read(&mut self, worker: &mut Worker, connection: &Rc<Connection>, scratch: &mut [u8]) {
        if connection.is_client() {
            worker.record_tenant(connection.tenant());
        }
        self.release_finished(connection);
        match self.read_requests(worker, connection, scratch) {
            // A request is slow to arrive only if the socket is empty. Otherwise it is waiting for this worker.
            Ok(ReadStatus::Drained) => {
                if let bytes @ 1.. = connection.report_upload_progress(worker.instant()) {
                    worker.on_buffered(connection, bytes);
                }
            }
            Ok(ReadStatus::Blocked) => connection.pause(),
            Ok(ReadStatus::More) => connection.schedule(),
            Err(disconnect) => {
                self.release_reservation(connection);
                self.received.push_back((Rc::clone(connection), Received::Disconnect(Box::new(disconnect))));
            }
        }
        if connection.protocol.has_waiting() {
            // The next outcome or tick resumes the connection, even if no more input arrives.
            connection.pause();
        }
        charge_input(&mut self.input, connection);
    }

    /// Dispatches everything that this iteration has read, and returns the number of requests.
    pub(super) fn dispatch(&mut self, worker: &mut Worker) -> usize {
        let requests = self.received.len();
        while !self.received.is_empty() {
            let group = self.received.len().min(MAX_PREFETCH);
            // The requests of a connection that is being shed are refused or queued, and need no data yet.
            let starting = self.received.iter().take(group).filter(|(connection, _)| !connection.is_shed());
            worker.prefetch(starting.filter_map(|(_, received)| received.key()));
            for (connection, received) in self.received.drain(..group) {
                dispatch_one(worker, &mut self.input, &connection, received);
            }
        }
        self.closed.retain(|connection| {
            release(&mut self.reservations, connection.account, connection.take_finished_reservations());
            connection.has_kept_reservations()
        });
        requests
    }

    /// Returns whether there are requests to dispatch.
    pub(super) fn has_received(&self) -> bool {
        !self.received.is_empty()
    }

    /// Releases the memory of a closed connection.
    pub(super) fn release_all(&mut self, connection: &Rc<Connection>) {
        connection.drop_unstarted();
        self.release_finished(connection);
        self.closed.push(Rc::clone(connection));
        self.release_reservation(connection);
        charge_input(&mut self.input, connection);
    }

    fn read_requests(
        &mut self,
        worker: &mut Worker,
        connection: &Rc<Connection>,
        scratch: &mut [u8],
    ) -> Result<ReadStatus, Disconnect> {
        let now = worker.instant();
        if connection.has_deferred() && !is_overloaded(worker, connection) {
            for request in connection.take_deferred() {
                self.push(connection, Received::Request(request));
            }
            return Ok(ReadStatus::More);
        }
        let is_throttled = connection.is_client() && !self.input.admits(connection.account, READ_BYTES);
        let max_unreserved = if is_throttled { THROTTLED_READ_BYTES } else { READ_BYTES };
        let mut has_read = false;
        for _ in 0..REQUESTS_PER_CONNECTION {
            // A large request that has its reservation is read to the end, so that it does not time out.
            if (connection.is_full() || is_overloaded(worker, connection)) && !connection.has_reservation() {
                // Leave the reservation queue, so that other large requests do not have to wait for this client to read
                // its responses.
                self.release_reservation(connection);
                if connection.may_read_ahead() && is_overloaded(worker, connection) && !is_throttled {
                    return self.read_ahead(now, connection, scratch);
                }
                return Ok(ReadStatus::Blocked);
            }
            if self.quota.is_spent() {
                break;
            }
            let polled = self.poll(worker, connection, is_throttled)?;
            self.release_finished(connection);
            match polled {
                Polled::Request(request) => {
                    self.push(connection, Received::Request(request));
                    continue;
                }
                Polled::Malformed(id, error) => {
                    self.push(connection, Received::Malformed(id, error));
                    continue;
                }
                Polled::Continue => {
                    self.quota.requests -= 1;
                    continue;
                }
                Polled::Blocked => return Ok(ReadStatus::Blocked),
                Polled::NeedsInput => {}
            }
            if !self.reserve(connection, max_unreserved) {
                if is_throttled && connection.buffered_bytes() > MAX_UNRESERVED_BYTES {
                    return Err(Disconnect::Malformed(worker.metrics().record_refusal(Refusal::RequestMemory)));
                }
                return Ok(ReadStatus::Blocked);
            }
            let max_read = if !is_throttled {
                READ_BYTES
            } else if connection.has_reservation() {
                connection.missing_bytes().clamp(THROTTLED_READ_BYTES, READ_BYTES)
            } else if has_read {
                break;
            } else {
                THROTTLED_READ_BYTES
            };
            match connection.receive(now, &mut scratch[..max_read])? {
                0 => return Ok(ReadStatus::Drained),
                bytes => self.quota.bytes = self.quota.bytes.saturating_sub(bytes),
            }
            has_read = true;
        }
        Ok(ReadStatus::More)
    }

    /// Asks a connection's protocol for its next request.
    #[inline]
    fn poll(&self, worker: &mut Worker, connection: &Rc<Connection>, is_throttled: bool) -> Result<Polled, Disconnect> {
        match &connection.protocol {
            Protocol::Binary(binary) => binary.poll(connection, worker.instant()),
            Protocol::Peer(_) => connection.poll_peer(worker.instant()),
            Protocol::Redis(redis) => {
                if worker.phase != Phase::Serving {
                    // The client reconnects to another node, whereas it would pass an error on to its application.
                    connection.drain();
                }
                let is_congested = worker.is_congested(connection.tenant(), self.received.len());
                let cx = Context { is_throttled, is_congested, ..worker.redis_context() };
                let (polled, reply_bytes) = connection.poll_redis(redis, cx);
                if reply_bytes > 0 {
                    worker.on_buffered(connection, reply_bytes);
                }
                Ok(polled)
            }
        }
    }

    /// Buffers the input of a client that is not reading its replies.
    fn read_ahead(
        &mut self,
        now: Instant,
        connection: &Connection,
        scratch: &mut [u8],
    ) -> Result<ReadStatus, Disconnect> {
        match connection.receive(now, scratch) {
            // EOF is reported again after the buffered commands have run.
            Ok(0) | Err(Disconnect::Closed) => Ok(ReadStatus::Blocked),
            Ok(bytes) => {
                self.quota.bytes = self.quota.bytes.saturating_sub(bytes);
                Ok(ReadStatus::More)
            }
            Err(disconnect) => Err(disconnect),
        }
    }

    fn push(&mut self, connection: &Rc<Connection>, received: Received) {
        self.quota.requests = self.quota.requests.saturating_sub(received.requests());
        self.quota.bytes = self.quota.bytes.saturating_sub(connection.expected_response_bytes());
        self.received.push_back((Rc::clone(connection), received));
    }

    /// Reserves memory for an incoming request of more than `max_unreserved` bytes, or queues the connection for it.
    /// Returns whether the worker may continue reading.
    fn reserve(&mut self, connection: &Rc<Connection>, max_unreserved: usize) -> bool {
        let Some(mut bytes) = connection.partial_frame_bytes() else { return true };
        if bytes <= connection.reserved_bytes() {
            return true;
        }
        if connection.is_awaiting_reservation() {
            return false;
        }
        if connection.has_reservation() {
            // A Redis command announces its size one argument at a time. Waiting for more while holding a reservation
            // could deadlock.
            self.release_reservation(connection);
            bytes = MAX_REQUEST_FRAME_BYTES;
        } else if bytes <= max_unreserved {
            return true;
        } else if let Protocol::Redis(_) = connection.protocol {
            // Options may follow the value.
            bytes += max_unreserved;
        }
        let reservations = self.reservations_for(connection);
        if reservations.try_reserve(connection.account, bytes) {
            connection.set_reservation(bytes);
        } else {
            reservations.enqueue(connection.account, bytes, Rc::clone(connection));
            connection.set_awaiting_reservation(true);
        }
        connection.has_reservation()
    }

    /// Releases a connection's reservation, or removes it from the queue, once its request is complete or abandoned.
    fn release_reservation(&mut self, connection: &Rc<Connection>) {
        let reservations = self.reservations_for(connection);
        if connection.is_awaiting_reservation() {
            connection.set_awaiting_reservation(false);
            reservations.retain_waiters(|waiter| !Rc::ptr_eq(waiter, connection));
        }
        release(reservations, connection.account, connection.set_reservation(0));
    }

    #[inline]
    fn release_finished(&mut self, connection: &Connection) {
        if let bytes @ 1.. = connection.take_finished_reservations() {
            release(self.reservations_for(connection), connection.account, bytes);
        }
    }

    fn reservations_for(&mut self, connection: &Connection) -> &mut FairShare<Rc<Connection>> {
        if connection.is_client() { &mut self.reservations } else { &mut self.peer_reservations }
    }
}

impl Received {
    /// Returns the number of requests to count against the quota.
    fn requests(&self) -> usize {
        match self {
            Received::Request(request) => match &**request {
                ReceivedRequest::Binary(_, ClientRequest::Batch(batch)) => batch.len().max(1),
                ReceivedRequest::Binary(_, ClientRequest::Single(request)) => request.parts().len().max(1),
                _ => 1,
            },
            Received::Malformed(..) | Received::Disconnect(_) => 1,
        }
    }

    fn key(&self) -> Option<&Key> {
        match self {
            Received::Request(request) => request.key(),
            Received::Malformed(..) | Received::Disconnect(_) => None,
        }
    }
}

/// Returns whether the next request must wait until the remote end has read its responses, either because too many are
/// buffered or because its tenant's response memory is full. The latter does not apply to peers, whose large responses
/// are rejected instead.
#[inline]
fn is_overloaded(worker: &Worker, connection: &Connection) -> bool {
    connection.has_unsent_responses()
        && (connection.has_response_backlog()
            || (worker.is_response_memory_full(connection.account) && connection.is_client()))
}

/// Releases reserved bytes, and schedules the connections whose requests fit now.
fn release(reservations: &mut FairShare<Rc<Connection>>, account: Tenant, bytes: usize) {
    reservations.release(account, bytes);
    admit_waiters(reservations);
}

fn admit_waiters(reservations: &mut FairShare<Rc<Connection>>) {
    while let Some((_, bytes, next)) = reservations.admit_next() {
        next.set_awaiting_reservation(false);
        next.set_reservation(bytes);
        next.resume();
    }
}

fn charge_input(input: &mut FairShare, connection: &Connection) {
    let (previous, charge) = connection.update_input_charge(READ_BYTES);
    if charge != previous {
        input.release(connection.account, previous);
        input.charge(connection.account, charge);
    }
}

fn dispatch_one(worker: &mut Worker, input: &mut FairShare, connection: &Rc<Connection>, received: Received) {
    match received {
        // Earlier responses of this iteration may have filled the memory.
        Received::Request(request) if is_overloaded(worker, connection) => {
            connection.defer(request);
            charge_input(input, connection);
        }
        Received::Request(request) => worker.on_received_request(connection, request),
        Received::Malformed(id, error) => worker.on_malformed(connection, id, &error),
        Received::Disconnect(disconnect) => on_disconnect(worker, connection, *disconnect),
    }
}

fn on_disconnect(worker: &mut Worker, connection: &Rc<Connection>, disconnect: Disconnect) {
    match disconnect {
        Disconnect::Closed => connection.drain(),
        Disconnect::Malformed(error) => {
            tracing::debug!(peer = %connection.peer, %error, "closed a connection: invalid data");
            worker.send_fatal_error(connection, &error);
            connection.drain();
        }
        Disconnect::Io(error) => {
            tracing::debug!(peer = %connection.peer, %error, "connection failed");
            connection.close();
        }
    }
}
