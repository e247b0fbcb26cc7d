//! A connection to a core of another node: requests go out, responses come in. [`links`](super::outbound) manages them.
//!
//! Every request ends exactly once: with its response, or as lost when the link ends. Requests in flight and waiting
//! bytes are limited.

use std::cell::{Cell, RefCell};
use std::net::TcpStream;
use std::rc::Rc;
use std::time::Duration;

use sloop_protocol::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerRequestTooLarge, decode_peer_response, encode_peer_request, encode_probe, is_probe,
    is_saturated,
};
use sloop_protocol::ids::PeerRequestId;
use sloop_protocol::io::SenderState;
use sloop_protocol::peer::{PeerRequest, PeerResponse, RpcError, Traffic};
use sloop_wire::codec::DecodeError;
use sloop_wire::frame::{CorrelationId, Frame};
use sloop_wire::handshake::kind_mask;
use sloop_wire::message::ServerError;
use sloop_wire::types::{CoreId, Instant, NodeId};
use slotmap::{DefaultKey, Key, KeyData, SlotMap};

use super::dial::Dialed;
use crate::fair::Tenant;
use crate::net::MAX_PEER_REQUESTS;
use crate::net::ready_queue::ReadyQueue;
use crate::net::stream::{ReadError, Stream};

/// A link ends if a response is this late after its deadline, and no other response arrived meanwhile.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A response that is later than this never arrives, whatever else does. So every request ends.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// An empty buffer with more capacity shrinks to this. The requests of one turn fit.
const IDLE_BUFFER_BYTES: usize = 64 * 1024;

/// The id of all probes. The ids of requests are at least 2^32.
const PROBE_ID: CorrelationId = CorrelationId(1);

pub type LinkId = (NodeId, CoreId);

/// A connection, and the requests in flight on it.
#[derive(Debug)]
pub struct Link {
    token: u64,
    to: LinkId,
    stream: Stream,
    /// By the id in the frame.
    in_flight: RefCell<SlotMap<DefaultKey, SentRequest>>,
    max_in_flight: usize,
    pub(super) connected_at: Instant,
    dirty: Cell<bool>,
    is_scheduled: Cell<bool>,
    ready_queue: Rc<ReadyQueue<Link>>,
}

#[derive(Clone, Copy, Debug)]
pub struct OutboundRequest<'a> {
    /// The id that the shard uses.
    pub id: PeerRequestId,
    pub sender: SenderState,
    /// When the response becomes useless.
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

/// The end of a request.
#[derive(Debug, PartialEq, Eq)]
pub struct ReceivedResponse {
    pub request: PeerRequestId,
    /// The response, or why there is none.
    pub response: Result<PeerResponse, RpcError>,
    pub latency: Duration,
    pub traffic: Traffic,
    /// Bytes of the response.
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

/// Why a link ends, for the log.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("the peer closed the connection")]
    Closed,
    #[error("{0}")]
    Io(std::io::Error),
    #[error("invalid response from the peer: {0}")]
    Wire(#[from] DecodeError),
    /// No request has this id.
    #[error("the peer responded to no request: id {}", .0.0)]
    UnknownId(CorrelationId),
    #[error("refused: {0}")]
    Rejected(ServerError),
}

impl Link {
    /// Takes over a connection after its handshake. `token` identifies the link, and `turns` schedules it.
    pub fn new(
        token: u64,
        now: Instant,
        to: LinkId,
        line: Dialed,
        turns: Rc<ReadyQueue<Link>>,
    ) -> std::io::Result<Rc<Link>> {
        let Dialed { socket, tls, leftover, max_in_flight: in_flight_max, version } = line;
        let peer = socket.peer_addr()?;
        let mut stream = Stream::new(now, (socket, tls, &leftover, peer), MAX_PEER_FRAME_BYTES, IDLE_BUFFER_BYTES)?;
        stream.keep_alive()?;
        stream.set_kind_mask(kind_mask(version));
        Ok(Rc::new(Link {
            token,
            to,
            stream,
            in_flight: RefCell::default(),
            max_in_flight: MAX_PEER_REQUESTS.min(usize::try_from(in_flight_max).unwrap_or(MAX_PEER_REQUESTS)),
            connected_at: now,
            dirty: Cell::new(false),
            is_scheduled: Cell::new(false),
            ready_queue: turns,
        }))
    }

    pub fn token(&self) -> u64 {
        self.token
    }

    pub fn to(&self) -> LinkId {
        self.to
    }

    pub fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    pub fn schedule(self: &Rc<Self>) {
        if !self.is_scheduled.replace(true) {
            self.ready_queue.push(Tenant::PEERS, self);
        }
    }

    /// The link's turn has begun. It may be scheduled again.
    pub fn on_scheduled(&self) {
        self.is_scheduled.set(false);
    }

    pub fn on_readable(self: &Rc<Self>, hung_up: bool) {
        self.stream.on_readable(hung_up);
        self.schedule();
    }

    /// Reads what has arrived ([`Stream::receive`]). Fails if nothing more will arrive.
    pub fn receive(&self, now: Instant, scratch: &mut [u8]) -> Result<usize, LinkError> {
        self.stream.receive(now, scratch).map_err(|ended| match ended {
            ReadError::Closed => LinkError::Closed,
            ReadError::Io(error) => LinkError::Io(error),
        })
    }

    /// The next complete response. Fails if the peer violates the protocol.
    pub fn next_response(&self, now: Instant) -> Result<Option<Received>, LinkError> {
        let read = |frame: Frame<'_>| {
            (!is_probe(&frame)).then(|| (frame.id, frame.bytes(), is_saturated(&frame), decode_peer_response(frame)))
        };
        let Some(frame) = self.stream.next_frame(read)? else { return Ok(None) };
        let Some((id, bytes, is_saturated, response)) = frame else { return Ok(Some(Received::Probe)) };
        match (response?, id) {
            (Err(failure), CorrelationId::NONE) => Err(LinkError::Rejected(failure)),
            (response, id) => {
                let sent = self
                    .in_flight
                    .borrow_mut()
                    .remove(KeyData::from_ffi(id.0).into())
                    .ok_or(LinkError::UnknownId(id))?;
                let response = response.map_err(|failure| {
                    // The peer did not execute an invalid request, so another peer may be asked.
                    tracing::debug!(node = %self.to.0, core = %self.to.1, %failure, "a peer refused a request as \
                                                                                     malformed");
                    RpcError::NotAccepted
                });
                let SentRequest { id: request, sent_at: at, traffic, .. } = sent;
                let took = now.since(at);
                Ok(Some(Received::Response(ReceivedResponse {
                    request,
                    response,
                    latency: took,
                    traffic,
                    bytes,
                    is_saturated,
                })))
            }
        }
    }

    /// Whether the link has reached the limit of requests in flight, of the peer or of this node.
    pub fn is_full(&self) -> bool {
        self.in_flight.borrow().len() >= self.max_in_flight
    }

    /// Encodes a request behind those that wait, unless it is too large, and returns its size in bytes.
    pub fn enqueue(&self, now: Instant, question: &OutboundRequest<'_>) -> Result<usize, PeerRequestTooLarge> {
        let OutboundRequest { id, sender, deadline, request, traffic } = *question;
        let place = self.in_flight.borrow_mut().insert(SentRequest { id, sent_at: now, deadline, traffic });
        // The remaining time, at least 1 ms: rounding must not end a request.
        let left = u32::try_from(deadline.since(now).as_millis()).unwrap_or(u32::MAX).max(1);
        let mut encoded = Ok(());
        let bytes = self.stream.enqueue(|out| {
            encoded = encode_peer_request(out, CorrelationId(place.data().as_ffi()), sender, left, request)
        });
        if let Err(too_large) = encoded {
            self.in_flight.borrow_mut().remove(place);
            return Err(too_large);
        }
        Ok(bytes)
    }

    /// Encodes a probe behind the requests that wait, and returns its size in bytes.
    pub(super) fn enqueue_probe(&self) -> usize {
        self.stream.enqueue(|out| encode_probe(out, PROBE_ID))
    }

    /// When bytes last arrived.
    pub(super) fn read_at(&self) -> Instant {
        self.stream.read_at()
    }

    /// Returns true for the first request since the last send.
    pub fn mark_dirty(&self) -> bool {
        !self.dirty.replace(true)
    }

    /// Sends waiting bytes until the socket is full, or drops them if it is closed. Returns how many no longer wait.
    pub fn send(self: &Rc<Self>) -> usize {
        self.dirty.set(false);
        let waited = self.stream.unsent_bytes();
        if let Err(error) = self.stream.send() {
            tracing::debug!(node = %self.to.0, core = %self.to.1, %error, "a connection to a peer broke");
            self.close();
        }
        if self.is_closed() {
            // The waiting bytes are dropped, and nothing is sent that could fail.
            let _ = self.stream.send();
        }
        waited - self.stream.unsent_bytes()
    }

    /// Bytes of requests that wait to be sent.
    pub fn unsent_bytes(&self) -> usize {
        self.stream.unsent_bytes()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.borrow().len()
    }

    /// Removes and returns all requests in flight. The caller ends them.
    pub fn take_in_flight(&self) -> Vec<PeerRequestId> {
        self.in_flight.borrow_mut().drain().map(|(_, sent)| sent.id).collect()
    }

    /// Whether responses are so late that they will not arrive.
    pub fn has_timed_out(&self, now: Instant) -> bool {
        let in_flight = self.in_flight.borrow();
        let late = in_flight.values().map(|sent| now.since(sent.deadline)).max().unwrap_or_default();
        let quiet = now.since(self.stream.read_at());
        RESPONSE_TIMEOUT < late || (SILENCE_TIMEOUT < late && SILENCE_TIMEOUT < quiet)
    }

    /// Closes the link. Its requests end in its last turn.
    pub fn close(self: &Rc<Self>) {
        if self.stream.close() {
            self.schedule();
        }
    }

    /// Whether the link is closed. Its last turn then removes it.
    pub fn is_closed(&self) -> bool {
        self.stream.is_closed()
    }
}
