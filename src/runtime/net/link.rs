//! A link: an outbound connection to one worker of a peer. [`outbound`](super::outbound) manages the links.
//!
//! Every request completes exactly once, either with its response or as lost when the link closes. The number of
//! requests in flight and the buffered bytes are bounded.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use sloop_protocol::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerRequestTooLarge, decode_peer_response, encode_peer_request, encode_probe, is_probe,
    is_saturated,
};
use sloop_protocol::ids::PeerRequestId;
use sloop_protocol::io::SenderState;
use sloop_protocol::peer::{PeerRequest, PeerResponse, RpcError, Traffic};
use sloop_store::driver::peer_timeout_ms;
use sloop_wire::codec::DecodeError;
use sloop_wire::frame::{CorrelationId, Frame};
use sloop_wire::message::ServerError;
use sloop_wire::types::{CoreId, Instant, NodeId};
use slotmap::{DefaultKey, Key, KeyData, SlotMap};

use super::dial::Dialed;
use crate::fair::Tenant;
use crate::net::MAX_PEER_REQUESTS;
use crate::net::ready_queue::ReadyQueue;
use crate::net::stream::{ReadError, Stream};

/// A link is closed if a response is overdue by this long and nothing else has arrived in that time.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A link is closed if a response is overdue by this long, even if other responses arrive. This guarantees that every
/// request completes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The capacity that an empty buffer shrinks to, which is enough for the requests of one iteration.
const IDLE_BUFFER_BYTES: usize = 64 * 1024;

/// The correlation id of all probes. It cannot collide with request ids, which are at least 2^32.
const PROBE_ID: CorrelationId = CorrelationId(1);

/// The node and the worker that a link connects to.
pub type LinkId = (NodeId, CoreId);

/// An outbound connection and the requests in flight on it.
#[derive(Debug)]
pub struct Link {
    pub token: u64,
    pub to: LinkId,
    pub stream: Stream,
    /// The requests in flight, by correlation id.
    in_flight: RefCell<SlotMap<DefaultKey, SentRequest>>,
    max_in_flight: usize,
    pub(super) connected_at: Instant,
    dirty: Cell<bool>,
    is_scheduled: Cell<bool>,
    ready_queue: Rc<ReadyQueue<Link>>,
}

#[derive(Clone, Copy, Debug)]
pub struct OutboundRequest<'a> {
    /// The shard's id for the request.
    pub id: PeerRequestId,
    pub sender: SenderState,
    /// The time after which the response is no longer useful.
    pub deadline: Instant,
    pub request: &'a PeerRequest,
    pub traffic: Traffic,
}

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    id: PeerRequestId,
    sent_at: Instant,
    deadline: Instant,
    traffic: Traffic,
}

/// The result of a peer request.
#[derive(Debug, PartialEq, Eq)]
pub struct ReceivedResponse {
    pub request: PeerRequestId,
    pub response: Result<PeerResponse, RpcError>,
    pub latency: Duration,
    pub traffic: Traffic,
    /// Size of the response frame.
    pub bytes: usize,
    pub is_saturated: bool,
}

/// A frame that has arrived on a link.
#[derive(Debug)]
pub enum Received {
    Response(ReceivedResponse),
    /// The echo of a probe.
    Probe,
}

/// Why a link was closed, for the log.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("invalid response from the peer: {0}")]
    Wire(#[from] DecodeError),
    #[error("response with unknown id {}", .0.0)]
    UnknownId(CorrelationId),
    #[error("rejected by the peer: {0}")]
    Rejected(ServerError),
}

impl Link {
    /// Wraps a dialed socket. `token` identifies it in the epoll set, and `ready_queue` schedules it.
    pub fn new(
        token: u64,
        now: Instant,
        to: LinkId,
        dialed: Dialed,
        ready_queue: Rc<ReadyQueue<Link>>,
    ) -> std::io::Result<Rc<Link>> {
        let Dialed { socket, tls, leftover, max_in_flight, version } = dialed;
        let mut stream = Stream::new(now, socket, tls, &leftover, MAX_PEER_FRAME_BYTES, IDLE_BUFFER_BYTES)?;
        stream.configure_for_peer(version)?;
        Ok(Rc::new(Link {
            token,
            to,
            stream,
            in_flight: RefCell::default(),
            max_in_flight: MAX_PEER_REQUESTS.min(usize::try_from(max_in_flight).unwrap_or(MAX_PEER_REQUESTS)),
            connected_at: now,
            dirty: Cell::new(false),
            is_scheduled: Cell::new(false),
            ready_queue,
        }))
    }

    pub fn schedule(self: &Rc<Self>) {
        if !self.is_scheduled.replace(true) {
            self.ready_queue.push(Tenant::PEERS, self);
        }
    }

    /// Records that the link has left the ready queue, so that it can be scheduled again.
    pub fn on_dequeued(&self) {
        self.is_scheduled.set(false);
    }

    pub fn on_readable(self: &Rc<Self>, hung_up: bool) {
        self.stream.on_readable(hung_up);
        self.schedule();
    }

    /// Decodes the next complete response. Fails if the peer violates the protocol.
    pub fn next_response(&self, now: Instant) -> Result<Option<Received>, LinkError> {
        let Some(received) = self.stream.next_frame(|frame| self.decode(now, frame))? else { return Ok(None) };
        received.map(Some)
    }

    fn decode(&self, now: Instant, frame: Frame<'_>) -> Result<Received, LinkError> {
        if is_probe(&frame) {
            return Ok(Received::Probe);
        }
        let (id, bytes, is_saturated) = (frame.id, frame.bytes(), is_saturated(&frame));
        let response = match decode_peer_response(frame)? {
            Ok(response) => Ok(response),
            Err(error) if id == CorrelationId::NONE => return Err(LinkError::Rejected(error)),
            Err(error) => {
                // The peer has not executed the request, so it is safe to try another peer.
                tracing::debug!(node = %self.to.0, core = %self.to.1, %error, "a peer rejected a malformed request");
                Err(RpcError::NotAccepted)
            }
        };
        let sent = self.in_flight.borrow_mut().remove(KeyData::from_ffi(id.0).into());
        let SentRequest { id: request, sent_at, traffic, .. } = sent.ok_or(LinkError::UnknownId(id))?;
        let latency = now.since(sent_at);
        Ok(Received::Response(ReceivedResponse { request, response, latency, traffic, bytes, is_saturated }))
    }

    /// Returns whether the link has reached the peer's or this node's limit of requests in flight.
    pub fn is_full(&self) -> bool {
        self.in_flight.borrow().len() >= self.max_in_flight
    }

    /// Appends a request to the send buffer, and returns its size in bytes. Fails if it exceeds the frame limit.
    pub fn enqueue(&self, now: Instant, outbound: &OutboundRequest<'_>) -> Result<usize, PeerRequestTooLarge> {
        let OutboundRequest { id, sender, deadline, request, traffic } = *outbound;
        let key = self.in_flight.borrow_mut().insert(SentRequest { id, sent_at: now, deadline, traffic });
        let timeout_ms = peer_timeout_ms(now, deadline);
        let mut encoded = Ok(());
        let bytes = self.stream.enqueue(|out| {
            encoded = encode_peer_request(out, CorrelationId(key.data().as_ffi()), sender, timeout_ms, request)
        });
        if let Err(too_large) = encoded {
            self.in_flight.borrow_mut().remove(key);
            return Err(too_large);
        }
        Ok(bytes)
    }

    /// Appends a probe to the send buffer, and returns its size in bytes.
    pub(super) fn enqueue_probe(&self) -> usize {
        self.stream.enqueue(|out| encode_probe(out, PROBE_ID))
    }

    /// Marks the link as having requests to send. Returns true if it was not marked yet.
    pub fn mark_dirty(&self) -> bool {
        !self.dirty.replace(true)
    }

    /// Writes buffered bytes until the socket is full, or discards them if the link is closed. Returns the number of
    /// bytes freed.
    pub fn send(self: &Rc<Self>) -> usize {
        self.dirty.set(false);
        let before = self.stream.unsent_bytes();
        if let Err(error) = self.stream.send() {
            tracing::debug!(node = %self.to.0, core = %self.to.1, %error, "peer connection failed");
            self.close();
        }
        if self.stream.is_closed() {
            // On a closed socket, `send` only discards the buffer and cannot fail.
            let _ = self.stream.send();
        }
        before - self.stream.unsent_bytes()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.borrow().len()
    }

    /// Removes and returns all requests in flight, which the caller must then fail.
    pub fn take_in_flight(&self) -> Vec<PeerRequestId> {
        self.in_flight.borrow_mut().drain().map(|(_, sent)| sent.id).collect()
    }

    /// Returns whether responses are so overdue that the link counts as dead.
    pub fn has_timed_out(&self, now: Instant) -> bool {
        let in_flight = self.in_flight.borrow();
        let overdue = in_flight.values().map(|sent| now.since(sent.deadline)).max().unwrap_or_default();
        let idle_for = now.since(self.stream.read_at());
        overdue > RESPONSE_TIMEOUT || (overdue > SILENCE_TIMEOUT && idle_for > SILENCE_TIMEOUT)
    }

    /// Closes the socket, and schedules the link so that the event loop removes it and fails its requests.
    pub fn close(self: &Rc<Self>) {
        if self.stream.close() {
            self.schedule();
        }
    }
}
