//! Reads the requests of a turn within its quota and each tenant's share of memory, and passes them to the core.

use std::collections::VecDeque;
use std::rc::Rc;

use sloop_store::MAX_PREFETCH;
use sloop_wire::frame::CorrelationId;
use sloop_wire::message::{ClientRequest, ServerError};
use sloop_wire::types::Key;

use super::ReadStatus;
use crate::fair::{FairShare, Tenant};
use crate::net::inbound::{Caller, Connection, Disconnect, QueuedRequest, ReceivedRequest};
use crate::worker::Worker;

/// Requests that one connection may bring in a turn.
const REQUESTS_PER_CONNECTION: usize = 128;

/// Requests of all clients in a turn; the last batch may exceed it. This takes less than a millisecond, for which
/// the log and the timers wait. A higher limit gains no speed, and thousands of clients could fill the memory. Other
/// nodes may bring as many.
pub(super) const REQUESTS_PER_ITERATION: usize = 1_024;

/// The quota of a turn. Large requests and responses reach the limit on bytes first.
pub(super) const READ_QUOTA: ReadQuota = ReadQuota { requests: REQUESTS_PER_ITERATION, bytes: 8 * 1024 * 1024 };

/// The quota for clients while several tenants use the core: about as long as a round trip on a fast network.
pub(super) const CONTENDED_READ_QUOTA: ReadQuota = ReadQuota { requests: 64, bytes: 4 * READ_BYTES };

/// Bytes of one read. Larger requests need a reservation.
pub(super) const READ_BYTES: usize = 64 * 1024;

/// The same for a tenant whose buffered input has used up its share, so that each further connection holds little.
const THROTTLED_READ_BYTES: usize = 4 * 1024;

/// The requests between the sockets and the core, and the memory that they hold.
pub(super) struct Intake {
    /// Memory for large requests of clients, and of peers. They are separate, so that a slow client does not delay a
    /// peer. A request reserves its whole size before the core reads on, so two partial requests never deadlock.
    pub(super) reservations: FairShare<Rc<Connection>>,
    peer_reservations: FairShare<Rc<Connection>>,
    /// Memory of all other input that outlasts a turn.
    input: FairShare,
    /// Requests that arrived in this turn.
    received: VecDeque<(Rc<Connection>, Received)>,
    /// What is left of this turn's quota.
    pub(super) quota: ReadQuota,
}

/// How much a turn may read. Each part of a batch counts as a request, and the bytes include the expected responses.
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

/// Something that arrived on a connection.
enum Received {
    Request(QueuedRequest),
    Malformed(CorrelationId, Box<ServerError>),
    Disconnect(Box<Disconnect>),
}

impl Intake {
    /// Creates the shares. Large requests of clients, those of peers, and all other input each get `bytes_max`.
    pub(super) fn new(bytes_max: usize) -> Intake {
        Intake {
            reservations: FairShare::new(bytes_max),
            peer_reservations: FairShare::new(bytes_max),
            input: FairShare::new(bytes_max),
            received: VecDeque::new(),
            quota: READ_QUOTA,
        }
    }

    /// Reads the requests of an open connection, and schedules it again if it has more. `scratch` must have
    /// [`READ_BYTES`] bytes.
    pub(super) fn read(&mut self, core: &mut Worker, connection: &Rc<Connection>, scratch: &mut [u8]) {
        if connection.is_client() {
            core.record_tenant(connection.tenant());
        }
        match self.read_requests(core, connection, scratch) {
            Ok(ReadStatus::Drained) => {}
            Ok(ReadStatus::Blocked) => connection.stall(),
            Ok(ReadStatus::More) => connection.schedule(),
            Err(end) => {
                self.release_reservation(connection);
                self.received.push_back((Rc::clone(connection), Received::Disconnect(Box::new(end))));
            }
        }
        charge_input(&mut self.input, connection);
    }

    /// Passes everything that this turn has read to the core, and returns the number of requests.
    pub(super) fn dispatch(&mut self, core: &mut Worker) -> usize {
        let requests = self.received.len();
        while !self.received.is_empty() {
            let group = self.received.len().min(MAX_PREFETCH);
            core.prefetch(self.received.iter().take(group).filter_map(|(_, received)| received.key()));
            for (connection, received) in self.received.drain(..group) {
                dispatch_one(core, &mut self.input, &mut self.reservations, &connection, received);
            }
        }
        requests
    }

    /// Releases the memory of a closed connection.
    pub(super) fn release_all(&mut self, connection: &Rc<Connection>) {
        for postponed in connection.take_deferred() {
            release(&mut self.reservations, connection.account(), postponed.reserved_bytes);
        }
        self.release_reservation(connection);
        charge_input(&mut self.input, connection);
    }

    fn read_requests(
        &mut self,
        core: &Worker,
        connection: &Rc<Connection>,
        scratch: &mut [u8],
    ) -> Result<ReadStatus, Disconnect> {
        let now = core.instant();
        if connection.has_deferred() && !is_overloaded(core, connection) {
            for request in connection.take_deferred() {
                self.push(connection, Received::Request(request));
            }
            return Ok(ReadStatus::More);
        }
        let is_throttled = connection.is_client() && !self.input.admits(connection.account(), READ_BYTES);
        let unreserved_max = if is_throttled { THROTTLED_READ_BYTES } else { READ_BYTES };
        let mut has_read = false;
        for _ in 0..REQUESTS_PER_CONNECTION {
            // A large request that has its memory is read to its end, so that it does not time out.
            if (connection.is_full() || is_overloaded(core, connection)) && !connection.has_reservation() {
                // Other uploads must not wait in the queue until this client has read its responses.
                self.release_reservation(connection);
                return Ok(ReadStatus::Blocked);
            }
            if self.quota.is_spent() {
                break;
            }
            let Some((id, decoded)) = connection.next_request(now)? else {
                if !self.reserve(connection, unreserved_max) {
                    return Ok(ReadStatus::Blocked);
                }
                let read_max = if !is_throttled {
                    READ_BYTES
                } else if connection.has_reservation() {
                    connection.missing_bytes().clamp(THROTTLED_READ_BYTES, READ_BYTES)
                } else if has_read {
                    break;
                } else {
                    THROTTLED_READ_BYTES
                };
                match connection.receive(now, &mut scratch[..read_max])? {
                    0 => return Ok(ReadStatus::Drained),
                    bytes => self.quota.bytes = self.quota.bytes.saturating_sub(bytes),
                }
                has_read = true;
                continue;
            };
            let received = match decoded {
                Ok(request) => {
                    // A client's request may be postponed, so it takes its reservation along. That of a peer does not,
                    // because one paused peer would then hold up the large requests of all others.
                    let reserved_bytes = if connection.is_client() { connection.set_reservation(0) } else { 0 };
                    Received::Request(QueuedRequest { id, request, reserved_bytes })
                }
                Err(failure) => Received::Malformed(id, failure),
            };
            if connection.has_reservation() {
                self.release_reservation(connection);
            }
            self.push(connection, received);
        }
        Ok(ReadStatus::More)
    }

    fn push(&mut self, connection: &Rc<Connection>, received: Received) {
        self.quota.requests = self.quota.requests.saturating_sub(received.requests());
        self.quota.bytes = self.quota.bytes.saturating_sub(connection.expected_response_bytes());
        self.received.push_back((Rc::clone(connection), received));
    }

    /// Reserves memory for an incoming request of more than `unreserved_max` bytes, or queues the connection for it.
    /// Returns whether the core may read on.
    fn reserve(&mut self, connection: &Rc<Connection>, unreserved_max: usize) -> bool {
        let Some(bytes) = connection.partial_frame_bytes() else { return true };
        if connection.has_reservation() {
            return true;
        }
        if connection.awaits_reservation() {
            return false;
        }
        if bytes <= unreserved_max {
            return true;
        }
        let reservations = self.reservations_for(connection);
        if reservations.try_reserve(connection.account(), bytes) {
            connection.set_reservation(bytes);
        } else {
            reservations.enqueue(connection.account(), bytes, Rc::clone(connection));
            connection.set_awaits_reservation(true);
        }
        connection.has_reservation()
    }

    /// A request has arrived completely, or never will. Its reserved memory goes to the next ones, or it leaves the
    /// queue.
    fn release_reservation(&mut self, connection: &Rc<Connection>) {
        let reservations = self.reservations_for(connection);
        if connection.awaits_reservation() {
            connection.set_awaits_reservation(false);
            reservations.retain_waiters(|waiter| !Rc::ptr_eq(waiter, connection));
        }
        release(reservations, connection.account(), connection.set_reservation(0));
    }

    fn reservations_for(&mut self, connection: &Connection) -> &mut FairShare<Rc<Connection>> {
        match connection.caller() {
            Caller::Client(_) => &mut self.reservations,
            Caller::Peer(_) => &mut self.peer_reservations,
        }
    }
}

impl Received {
    /// Returns the number of requests that this counts as.
    fn requests(&self) -> usize {
        match self {
            Received::Request(queued) => match &*queued.request {
                ReceivedRequest::Client(ClientRequest::Batch(batch)) => batch.len().max(1),
                _ => 1,
            },
            Received::Malformed(..) | Received::Disconnect(_) => 1,
        }
    }

    fn key(&self) -> Option<&Key> {
        match self {
            Received::Request(queued) => queued.request.key(),
            Received::Malformed(..) | Received::Disconnect(_) => None,
        }
    }
}

/// Whether the next request waits until the connection's responses were read: because there are many of them, or
/// because its tenant has used up its memory for responses. Peers then get only small responses instead of waiting.
#[inline]
fn is_overloaded(core: &Worker, connection: &Connection) -> bool {
    connection.has_unsent_responses()
        && (connection.is_behind() || (core.is_response_memory_full(connection.account()) && connection.is_client()))
}

/// Releases reserved bytes, and schedules the connections whose requests fit now.
fn release(reservations: &mut FairShare<Rc<Connection>>, account: Tenant, bytes: usize) {
    reservations.release(account, bytes);
    while let Some((_, bytes, next)) = reservations.admit_next() {
        next.set_awaits_reservation(false);
        next.set_reservation(bytes);
        next.resume();
    }
}

fn charge_input(input: &mut FairShare, connection: &Connection) {
    let (previous, charge) = connection.update_input_charge(READ_BYTES);
    if charge != previous {
        input.release(connection.account(), previous);
        input.charge(connection.account(), charge);
    }
}

fn dispatch_one(
    core: &mut Worker,
    input: &mut FairShare,
    reservations: &mut FairShare<Rc<Connection>>,
    connection: &Rc<Connection>,
    received: Received,
) {
    match received {
        // The responses of this turn may have filled the memory.
        Received::Request(request) if is_overloaded(core, connection) => {
            connection.defer(request);
            charge_input(input, connection);
        }
        Received::Request(QueuedRequest { id, request, reserved_bytes }) => {
            if reserved_bytes > 0 {
                release(reservations, connection.account(), reserved_bytes);
            }
            core.on_received_request(connection, id, request);
        }
        Received::Malformed(id, failure) => core.on_malformed(connection, id, &failure),
        Received::Disconnect(end) => on_disconnect(core, connection, *end),
    }
}

fn on_disconnect(core: &mut Worker, connection: &Rc<Connection>, end: Disconnect) {
    match end {
        Disconnect::Closed => connection.drain(),
        Disconnect::Malformed(failure) => {
            tracing::debug!(peer = %connection.peer(), %failure, "closed a connection: invalid data");
            core.send_fatal_error(connection, &failure);
            connection.drain();
        }
        Disconnect::Io(error) => {
            tracing::debug!(peer = %connection.peer(), %error, "a connection broke");
            connection.close();
        }
    }
}
