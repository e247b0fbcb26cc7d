//! An inbound connection: a socket with its backpressure and timeouts, and the [`Protocol`] that it speaks.
//!
//! Nothing here blocks: [`connections`](crate::worker::connections) calls these methods when the socket is ready. The
//! worker stops reading from a connection that has too many requests in flight or too many unsent response bytes, so a
//! client that does not read its responses gets TCP backpressure. Slow and idle connections time out.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_replication::codec::auth::SecretId;
use sloop_replication::codec::peer::encode_peer_error;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::ring::View;
use sloop_tls::Session;
use sloop_wire::frame::{CorrelationId, Frame, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::Features;
use sloop_wire::message::{ClientResponse, Request, ServerError};
use sloop_wire::types::{Instant, NodeId};

pub use self::binary::RequestTag;
use self::protocol::Limits;
pub use self::protocol::{Polled, Protocol, ReceivedRequest};
use super::auth::{Access, Authenticator, TokenHash};
use super::client_status::{ClientStatus, input_age, unread_bytes};
use super::slots::Slot;
use crate::net::ready_queue::ReadyQueue;
use crate::net::stream::{ReadError, Stream};
use crate::slow_transfers::Transfer;

/// Timeout for a client to send the rest of a frame or `MIN_UPLOAD_BYTES` of it, and for it to make progress reading
/// its responses.
pub const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Each time this much of a frame has arrived, its timeout starts again. That allows links down to 280 kbit/s, but does
/// not let a client hold a memory reservation by sending a byte now and then.
const MIN_UPLOAD_BYTES: usize = 1024 * 1024;

/// Timeout for a peer that stops sending in the middle of a frame, or stops reading while the response memory is full.
/// Other requests may be waiting for that memory. A frame may take any time as long as its bytes keep arriving.
const PEER_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a client to make progress reading its responses while the response memory is full.
const OVERLOADED_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Decay of the estimate of a client's response size: each smaller response lowers it by `1 / RESPONSE_DECAY_DIVISOR`.
const RESPONSE_DECAY_DIVISOR: usize = 16;

/// The capacity that an empty buffer shrinks to.
const IDLE_BUFFER_BYTES: usize = 4 * 1024;

/// An inbound connection that has completed its handshake. It may already have sent its first frames.
#[derive(Debug)]
pub struct Accepted {
    /// The socket, in blocking mode. Bytes that were read beyond the handshake are in `leftover`.
    pub socket: TcpStream,
    pub tls: Option<Box<Session>>,
    pub leftover: Bytes,
    pub peer: SocketAddr,
    /// Counts the connection against the connection limit until it is dropped.
    pub slot: Slot,
    pub caller: Caller,
    /// The negotiated optional features.
    pub features: Features,
}

/// The remote end of an inbound connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A client, with the hash of its access token.
    Client(TokenHash),
    /// A client that speaks the Redis protocol, with the hash of the first access token that it has presented.
    Redis(TokenHash),
    /// A worker of another node.
    Peer(PeerIdentity),
}

/// What a peer has shown in its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub node: NodeId,
    pub boot_id: u64,
    pub secret: SecretId,
}

impl PeerIdentity {
    /// Returns whether this process is the member of its name, or `None` if the view has no such node.
    pub fn is_member(self, view: &View) -> Option<bool> {
        view.member(self.node).map(|member| member.boot_id == self.boot_id && !member.is_removed)
    }
}

/// An inbound connection, shared between the event loop and the requests in flight on it.
#[derive(Debug)]
pub struct Connection {
    /// Identifies the socket in the epoll set.
    pub token: u64,
    pub peer: SocketAddr,
    pub protocol: Protocol,
    limits: &'static Limits,
    /// The client's authorization. `None` for a peer, or if the access token has been revoked.
    access: RefCell<Option<Arc<Access>>>,
    tenant: Cell<Tenant>,
    /// The tenant that is charged for the connection's buffers. Unlike `tenant`, it does not change when the access
    /// tokens are reloaded, so memory is always released from the tenant that it was charged to.
    pub account: Tenant,
    stream: Stream,
    /// Bytes of memory that are reserved for the incoming request.
    reserved_bytes: Cell<usize>,
    awaits_reservation: Cell<bool>,
    /// Bytes that are reserved for the large requests in flight, and bytes that are no longer needed.
    kept_reservations: Cell<usize>,
    finished_reservations: Cell<usize>,
    /// Bytes read since the connection was last scheduled.
    read_bytes: Cell<usize>,
    /// Bytes read and written since the connection was opened.
    total_read_bytes: Cell<usize>,
    total_sent_bytes: Cell<usize>,
    /// Bytes charged for input that has no memory reservation: buffered bytes and deferred requests.
    input_charge: Cell<usize>,
    /// Requests that have been read, but are waiting until there is memory for their responses.
    deferred_requests: RefCell<VecDeque<Box<ReceivedRequest>>>,
    in_flight: Cell<usize>,
    /// The size of a client's largest recent response, in bytes.
    response_bytes: Cell<usize>,
    dirty: Cell<bool>,
    is_draining: Cell<bool>,
    client_status: RefCell<ClientStatus>,
    /// Whether reading is paused until memory is available (backpressure).
    is_paused: Cell<bool>,
    /// Number of ticks for which the socket is read and written only at ticks, because a request has been shed.
    shedding_ticks: Cell<u8>,
    is_scheduled: Cell<bool>,
    ready_queue: Rc<ReadyQueue<Connection>>,
    /// When the timeout of an incomplete frame started, and how many of its bytes had arrived by then.
    partial_frame_since: Cell<Option<(Instant, usize)>>,
    /// When the client last made progress reading its responses, or `None` if all of them have been sent.
    unsent_since: Cell<Option<Instant>>,
    /// `None` once the connection has been evicted.
    slot: RefCell<Option<Slot>>,
}

/// The reason why no more requests can be read from a connection.
#[derive(Debug)]
pub enum Disconnect {
    Closed,
    /// The bytes were not a valid frame.
    Malformed(ServerError),
    Io(io::Error),
}

impl Connection {
    /// Wraps an accepted socket. `token` identifies it in the epoll set, and `ready_queue` schedules it.
    pub fn new(
        token: u64,
        now: Instant,
        accepted: Accepted,
        ready_queue: Rc<ReadyQueue<Self>>,
    ) -> io::Result<Rc<Connection>> {
        let Accepted { socket, tls, leftover, peer, slot, caller, features } = accepted;
        let protocol = Protocol::new(caller, features, slot.id(), peer);
        let limits = protocol.limits();
        let frame_bytes =
            if features.contains(Features::COPIES) { MAX_RESPONSE_FRAME_BYTES } else { limits.frame_bytes };
        let mut stream = Stream::new(now, socket, tls, &leftover, frame_bytes, IDLE_BUFFER_BYTES)?;
        let mut tenant = slot.tenant();
        match protocol {
            Protocol::Binary(_) => {}
            Protocol::Redis(_) => stream.disable_framing(),
            Protocol::Peer(_) => {
                stream.enable_keepalive()?;
                tenant = Tenant::PEERS;
            }
        }
        Ok(Rc::new(Connection {
            token,
            peer,
            protocol,
            limits,
            access: RefCell::default(),
            tenant: Cell::new(tenant),
            account: tenant,
            stream,
            reserved_bytes: Cell::new(0),
            awaits_reservation: Cell::new(false),
            kept_reservations: Cell::new(0),
            finished_reservations: Cell::new(0),
            read_bytes: Cell::new(0),
            total_read_bytes: Cell::new(0),
            total_sent_bytes: Cell::new(0),
            input_charge: Cell::new(0),
            deferred_requests: RefCell::default(),
            in_flight: Cell::new(0),
            response_bytes: Cell::new(0),
            dirty: Cell::new(false),
            is_draining: Cell::new(false),
            client_status: RefCell::default(),
            is_paused: Cell::new(false),
            shedding_ticks: Cell::new(0),
            is_scheduled: Cell::new(false),
            ready_queue,
            partial_frame_since: Cell::new(None),
            unsent_since: Cell::new(None),
            slot: RefCell::new(Some(slot)),
        }))
    }

    pub fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    pub fn is_client(&self) -> bool {
        !matches!(self.protocol, Protocol::Peer(_))
    }

    /// Returns the tenant of the connection's requests.
    pub fn tenant(&self) -> Tenant {
        self.tenant.get()
    }

    /// Re-authenticates the caller after a configuration reload. Fails if its access token or secret has been revoked.
    pub fn reauthenticate(&self, authenticator: &Authenticator) -> Result<(), ServerError> {
        let token = match &self.protocol {
            Protocol::Binary(binary) => binary.token,
            Protocol::Redis(redis) => redis.set_authenticator(authenticator),
            Protocol::Peer(peer) if authenticator.accepts_secret(peer.identity.secret) => return Ok(()),
            Protocol::Peer(_) => return Err(ServerError::Unauthorized),
        };
        self.access.replace(None);
        self.set_access(authenticator.authenticate(&token)?);
        Ok(())
    }

    fn set_access(&self, access: Arc<Access>) {
        self.tenant.set(access.tenant());
        self.access.replace(Some(access));
    }

    /// Checks that the client's access token allows a request, and has not been revoked.
    pub fn check(&self, request: &Request) -> Result<(), ServerError> {
        self.access.borrow().as_ref().ok_or(ServerError::Unauthorized)?.check(request)
    }

    /// Adds the connection to its ready queue, unless it is already there.
    pub fn schedule(self: &Rc<Self>) {
        if !self.is_scheduled.replace(true) {
            self.ready_queue.push(self.tenant(), self);
        }
    }

    /// Records that the connection has left the ready queue, so that it can be scheduled again.
    pub fn on_dequeued(&self) {
        self.is_scheduled.set(false);
        self.read_bytes.set(0);
    }

    pub fn on_readable(self: &Rc<Self>, hung_up: bool) {
        self.stream.on_readable(hung_up);
        if hung_up {
            self.client_status.borrow_mut().on_hang_up();
        }
        if !self.is_paused.get() && (hung_up || !self.is_shed()) {
            self.schedule();
        }
    }

    /// Records that a request was refused for lack of capacity. Until that stops, the socket is read and written once
    /// per tick. Much of the cost of a refusal is in the system calls, which are then shared by all requests of a tick.
    /// Those that are not refused would have waited in a queue anyway.
    #[inline]
    pub fn on_shed(&self) {
        // A tick sheds the requests that have waited too long just before it reaches the connections.
        self.shedding_ticks.set(2);
    }

    /// Returns whether a request of the connection has recently been refused for lack of capacity.
    #[inline]
    pub fn is_shed(&self) -> bool {
        self.shedding_ticks.get() > 0
    }

    /// Resumes the connection, and schedules the read that shedding has put off. The next tick of a worker that is not
    /// busy is too far away to wait for.
    pub fn on_tick(self: &Rc<Self>, is_busy: bool) {
        self.resume();
        if let ticks @ 1.. = self.shedding_ticks.get() {
            self.shedding_ticks.set(if is_busy { ticks - 1 } else { 0 });
            self.schedule();
        }
    }

    /// Checks whether the connection has held requests through a stall that ended this long `ago`. The time that they
    /// have spent under backpressure or behind other requests does not count against their deadlines.
    pub fn on_stall(&self, ago: Duration) {
        let socket = self.socket();
        if !self.is_idle() || self.is_paused.get() {
            self.client_status.borrow_mut().on_stall(socket, Duration::ZERO);
        } else if self.buffered_bytes() > 0 || unread_bytes(socket) > 0 {
            let age = input_age(socket);
            if age >= ago {
                self.client_status.borrow_mut().on_stall(socket, age);
            }
        }
    }

    /// Returns whether the remote end still waits for its requests.
    pub fn client_status(&self) -> ClientStatus {
        *self.client_status.borrow()
    }

    /// Fails like [`ClientStatus::check`] if a request is a write that has been abandoned.
    #[inline]
    pub fn check_abandoned(&self, request: &Request, age: Duration) -> Result<(), ServerError> {
        if request.is_write() { self.client_status.borrow_mut().check(self.socket(), request, age) } else { Ok(()) }
    }

    /// Reads from the socket like [`Stream::receive`]. Fails on EOF or a network error.
    pub fn receive(&self, now: Instant, scratch: &mut [u8]) -> Result<usize, Disconnect> {
        if self.is_draining.get() {
            return Ok(0);
        }
        let bytes = self.stream.receive(now, scratch).map_err(|error| match error {
            ReadError::Closed => Disconnect::Closed,
            ReadError::Io(error) => Disconnect::Io(error),
        })?;
        self.client_status.borrow_mut().on_input(bytes);
        self.read_bytes.set(self.read_bytes.get() + bytes);
        self.total_read_bytes.update(|total| total.wrapping_add(bytes));
        Ok(bytes)
    }

    /// Returns the full size of a partially received frame. For a Redis command, this is only a lower bound.
    pub fn partial_frame_bytes(&self) -> Option<usize> {
        match &self.protocol {
            Protocol::Binary(_) | Protocol::Peer(_) => self.stream.partial_frame_bytes(),
            Protocol::Redis(redis) => redis.session.borrow().partial_bytes(),
        }
    }

    /// Returns the number of bytes that have been received but not decoded.
    pub fn buffered_bytes(&self) -> usize {
        self.stream.buffered_bytes()
    }

    /// Returns how many bytes of a partially received frame are still missing.
    pub fn missing_bytes(&self) -> usize {
        self.partial_frame_bytes().unwrap_or(0).saturating_sub(self.stream.buffered_bytes())
    }

    /// Updates the estimate of the memory held by input that has no reservation. Returns the previous and the new
    /// estimate, in bytes. `max_read_bytes` is the size of one socket read.
    pub fn update_input_charge(&self, max_read_bytes: usize) -> (usize, usize) {
        let previous = self.input_charge.get();
        let queued = self.protocol.queued_bytes();
        let buffered = self.stream.buffered_bytes() + queued;
        let charge = if self.is_closed() {
            0
        } else if self.has_deferred() {
            previous.max(self.read_bytes.get() + buffered)
        } else if buffered == 0 || self.has_reservation() {
            queued
        } else {
            // A few leftover bytes pin the allocation of the largest read since the buffer was last empty.
            previous.max(self.read_bytes.get()).min(max_read_bytes).max(buffered)
        };
        self.input_charge.set(charge);
        (previous, charge)
    }

    /// Returns whether the connection is waiting for a memory reservation.
    pub fn is_awaiting_reservation(&self) -> bool {
        self.awaits_reservation.get()
    }

    /// Sets whether the connection is waiting for a memory reservation.
    pub fn set_awaiting_reservation(&self, awaits_reservation: bool) {
        self.awaits_reservation.set(awaits_reservation);
    }

    /// Sets the number of reserved bytes, and returns the previous number.
    pub fn set_reservation(&self, bytes: usize) -> usize {
        self.reserved_bytes.replace(bytes)
    }

    /// Returns the reserved bytes that are no longer needed. The caller must release them.
    #[inline]
    pub fn take_finished_reservations(&self) -> usize {
        self.finished_reservations.take()
    }

    /// Returns whether a large request is in flight.
    pub fn has_kept_reservations(&self) -> bool {
        self.kept_reservations.get() > 0
    }

    #[inline]
    fn finish_reservation(&self, bytes: usize) {
        self.finished_reservations.update(|finished| finished + bytes);
    }

    /// Drops the requests of a closed connection that have not started, and finishes their reservations.
    pub fn drop_unstarted(&self) {
        for request in self.take_deferred() {
            if let ReceivedRequest::Binary(tag, _) = *request {
                self.finish_kept_reservation(tag);
            }
        }
        if let Protocol::Redis(redis) = &self.protocol {
            self.finish_reservation(redis.session.borrow_mut().set_reservation(0));
        }
    }

    pub fn reserved_bytes(&self) -> usize {
        self.reserved_bytes.get()
    }

    pub fn has_reservation(&self) -> bool {
        self.reserved_bytes.get() != 0
    }

    /// Queues a request until there is memory for its response, and pauses the connection.
    pub fn defer(&self, request: Box<ReceivedRequest>) {
        self.deferred_requests.borrow_mut().push_back(request);
        self.pause();
    }

    /// Returns whether any request is deferred. If so, later requests must queue behind it.
    pub fn has_deferred(&self) -> bool {
        !self.deferred_requests.borrow().is_empty()
    }

    pub fn take_deferred(&self) -> VecDeque<Box<ReceivedRequest>> {
        self.deferred_requests.take()
    }

    /// Decodes the next complete frame with `decode`. Fails if framing is lost.
    #[inline]
    fn next_frame(
        &self,
        now: Instant,
        decode: impl Fn(Frame<'_>) -> Result<Box<ReceivedRequest>, ServerError>,
    ) -> Result<Polled, Disconnect> {
        if self.is_draining.get() {
            return Ok(Polled::NeedsInput);
        }
        let decoded = self.stream.next_frame(|frame| (frame.id, decode(frame).map_err(Box::new)));
        let decoded = decoded.map_err(|error| Disconnect::Malformed(error.into()))?;
        self.track_partial_frame(now, decoded.is_none());
        let Some((id, request)) = decoded else { return Ok(Polled::NeedsInput) };
        if id == CorrelationId::NONE {
            return Err(Disconnect::Malformed(ServerError::Malformed { reason: "id 0 is not a request".to_owned() }));
        }
        self.in_flight.set(self.in_flight.get() + 1);
        Ok(request.map_or_else(|error| Polled::Malformed(id, error), Polled::Request))
    }

    /// Starts the timeout of a partial frame if the worker `needs_input` to complete it, or else cancels it.
    #[inline]
    fn track_partial_frame(&self, now: Instant, needs_input: bool) {
        if !needs_input || self.stream.buffered_bytes() == 0 {
            self.partial_frame_since.set(None);
            return;
        }
        let arrived = self.stream.buffered_bytes();
        if self.partial_frame_since.get().is_none_or(|(_, earlier)| arrived >= earlier + MIN_UPLOAD_BYTES) {
            self.partial_frame_since.set(Some((now, arrived)));
        }
    }

    /// Estimates how long a request spent in queues before it was read. Returns zero if it carries no send time.
    pub fn queueing_delay(&self, now: Instant, request: &Request) -> Duration {
        match (&self.protocol, request.options().send_time) {
            (Protocol::Binary(binary), Some(sent)) => binary.queueing_delay(now, sent.sent_at_ms),
            (Protocol::Peer(peer), Some(sent)) => peer.delay.borrow_mut().measure(now, sent.sent_at_ms),
            (Protocol::Redis(_), _) | (_, None) => Duration::ZERO,
        }
    }

    #[inline]
    fn record_response_bytes(&self, bytes: usize) {
        let previous = self.response_bytes.get();
        self.response_bytes.set(bytes.max(previous - previous / RESPONSE_DECAY_DIVISOR));
    }

    /// Estimates the size of the next response from the recent ones, in bytes. It is 0 for a peer.
    pub fn expected_response_bytes(&self) -> usize {
        self.response_bytes.get()
    }

    /// Buffers the error for an invalid frame like [`Connection::respond_to_client`].
    pub fn reject_malformed(&self, id: CorrelationId, error: &ServerError) -> usize {
        match self.protocol {
            Protocol::Binary(_) => self.respond_to_client(id.into(), &ClientResponse::Single(Err(error.clone()))),
            // The client would take the error for the reply to its next command.
            Protocol::Redis(_) => 0,
            Protocol::Peer(_) => self.complete_request(id, |out| encode_peer_error(out, id, error)),
        }
    }

    fn complete_request(&self, id: CorrelationId, encode: impl FnOnce(&mut BytesMut)) -> usize {
        if id != CorrelationId::NONE {
            self.in_flight.set(self.in_flight.get() - 1);
        }
        self.stream.enqueue(encode)
    }

    /// Marks the connection as having responses to send. Returns true if it was not marked yet.
    pub fn mark_dirty(&self) -> bool {
        !self.dirty.replace(true)
    }

    /// Writes buffered bytes until the socket is full, or discards them if the connection is closed. Returns the number
    /// of bytes freed.
    pub fn send(self: &Rc<Self>, now: Instant) -> usize {
        self.dirty.set(false);
        let before = self.stream.unsent_bytes();
        if let Err(error) = self.stream.send() {
            tracing::debug!(peer = %self.peer, %error, "connection failed");
            self.close();
        }
        if self.is_draining.get() && self.is_idle() {
            self.close();
        }
        if self.is_closed() {
            // On a closed socket, `send` only discards the buffer and cannot fail.
            let _ = self.stream.send();
        } else if before > 0 {
            self.client_status.borrow_mut().on_output();
        }
        let unsent = self.stream.unsent_bytes();
        // A client that reads a large response slowly but steadily does not time out.
        if unsent < before || self.unsent_since.get().is_none() {
            self.unsent_since.set((unsent != 0).then_some(now));
        }
        self.total_sent_bytes.update(|total| total.wrapping_add(before - unsent));
        self.resume();
        before - unsent
    }

    /// Closes the socket, and schedules the connection so that the event loop removes it.
    pub fn close(self: &Rc<Self>) {
        if self.stream.close() {
            self.client_status.borrow_mut().on_close();
            self.schedule();
        }
    }

    /// Returns when a [routing connection](super::slots) last received input, unless it is in use or of another kind.
    pub fn evictable_since(&self) -> Option<Instant> {
        let is_routing = self.slot.borrow().as_ref().is_some_and(Slot::is_routing);
        (is_routing && self.is_idle() && self.buffered_bytes() == 0).then(|| self.stream.read_at())
    }

    /// Closes the socket, and frees its slot at once.
    pub fn evict(self: &Rc<Self>) {
        self.close();
        self.slot.take();
    }

    pub fn is_closed(&self) -> bool {
        self.stream.is_closed()
    }

    /// Stops reading and discards any partial request. The connection closes once all responses have been sent.
    pub fn drain(self: &Rc<Self>) {
        self.is_draining.set(true);
        self.partial_frame_since.set(None);
        self.stream.discard_incoming();
        if self.is_idle() {
            self.close();
        }
    }

    /// Returns whether no request is in flight and all responses have been sent.
    pub fn is_idle(&self) -> bool {
        self.in_flight.get() == 0 && !self.has_unsent_responses() && self.protocol.is_idle()
    }

    /// Returns whether the connection has hit its idle, read or write timeout. The write timeout is shorter while the
    /// worker is `overloaded`, meaning short of response memory.
    pub fn has_timed_out(&self, now: Instant, idle_timeout: Duration, overloaded: bool) -> bool {
        let exceeds = |since: Option<Instant>, timeout| since.is_some_and(|since| now.since(since) > timeout);
        let idle_for = now.since(self.stream.read_at());
        let partial_frame_since = self.partial_frame_since.get().map(|(since, _)| since);
        let read_timed_out = match self.protocol {
            Protocol::Binary(_) => {
                exceeds(partial_frame_since, CLIENT_STALL_TIMEOUT) || (self.is_idle() && idle_for > idle_timeout)
            }
            // Some Redis libraries crash their application if an idle connection is closed.
            Protocol::Redis(_) => exceeds(partial_frame_since, CLIENT_STALL_TIMEOUT),
            // Peers have no idle timeout, because TCP keepalive detects dead peers.
            Protocol::Peer(_) => exceeds(partial_frame_since, PEER_STALL_TIMEOUT) && idle_for > PEER_STALL_TIMEOUT,
        };
        let write_timeout = if overloaded { self.limits.overloaded_write_timeout } else { CLIENT_STALL_TIMEOUT };
        read_timed_out || exceeds(self.unsent_since.get(), write_timeout)
    }

    /// Returns the large request that a client is still sending, if any.
    pub fn upload(&self) -> Option<Transfer> {
        (self.has_reservation() && self.partial_frame_since.get().is_some() && self.is_client()).then(|| Transfer {
            id: self.token,
            tenant: self.account,
            held_bytes: self.reserved_bytes(),
            moved_bytes: self.total_read_bytes.get(),
            remaining_bytes: self.missing_bytes(),
        })
    }

    /// Returns the responses that a client has not read yet, if any.
    pub fn download(&self) -> Option<Transfer> {
        let unsent_bytes = self.stream.unsent_bytes();
        (unsent_bytes > 0 && self.is_client()).then(|| Transfer {
            id: self.token,
            tenant: self.account,
            held_bytes: unsent_bytes,
            moved_bytes: self.total_sent_bytes.get(),
            remaining_bytes: unsent_bytes,
        })
    }

    /// Stops reading until [`Connection::resume`]. A partial frame does not time out in the meantime.
    pub fn pause(&self) {
        self.is_paused.set(true);
        self.partial_frame_since.set(None);
    }

    /// Schedules the connection if it was paused.
    pub fn resume(self: &Rc<Self>) {
        if self.is_paused.replace(false) {
            self.schedule();
        }
    }

    pub fn has_unsent_responses(&self) -> bool {
        self.stream.unsent_bytes() != 0
    }

    /// Returns whether the unsent responses exceed the limit for one connection.
    pub fn has_response_backlog(&self) -> bool {
        self.stream.unsent_bytes() > self.limits.unsent_bytes
    }

    /// Returns whether more input may be buffered although the remote end is not reading its responses.
    pub fn may_read_ahead(&self) -> bool {
        self.buffered_bytes() < self.limits.read_ahead_bytes
    }

    /// Returns whether the connection has reached its limit of requests in flight or of unsent responses.
    pub fn is_full(&self) -> bool {
        self.in_flight.get() >= self.limits.requests || self.has_response_backlog()
    }
}

mod binary;
pub mod client;
mod peer;
mod protocol;
mod redis;
#[cfg(test)]
mod tests;
