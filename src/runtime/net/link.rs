//! A link: two outbound connections ([lanes](Lane)) to one worker of a peer, which are opened and closed together.
//! [`outbound`](super::outbound) manages the links.
//!
//! Every request completes exactly once, either with its response or as lost when the link closes. The number of
//! requests in flight and the buffered bytes are bounded.
//!
//! A link times out on lack of progress, never because a message is large. While a request is slow, each silent lane is
//! probed, and the link has stalled if nothing at all arrives on a lane whose probe is outstanding. The probe may be
//! queued behind a large request, so the peer reports that it is still receiving. Bytes that were merely copied into
//! the local socket buffer thus never count as progress.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use rustix::net::sockopt::set_socket_linger;
use sloop_replication::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerRequestTooLarge, Probe, decode_peer_response, decode_probe, encode_peer_request,
    encode_probe, is_probe, is_saturated,
};
use sloop_replication::ids::PeerRequestId;
use sloop_replication::io::SenderState;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::pause::Pauses;
use sloop_replication::peer::{PeerRequest, PeerResponse, RpcError, Traffic};
use sloop_store::driver::peer_timeout_ms;
use sloop_wire::codec::DecodeError;
use sloop_wire::frame::{CorrelationId, Frame};
use sloop_wire::message::ServerError;
use sloop_wire::timeouts::MAX_SILENCE;
use sloop_wire::types::{CoreId, Instant, NodeId};
use slotmap::{DefaultKey, Key, KeyData, SlotMap};

use super::dial::Dialed;
use super::lane::Lane;
use super::slots::Slot;
use crate::entropy;
use crate::net::MAX_PEER_REQUESTS;
use crate::net::ready_queue::ReadyQueue;
use crate::net::stream::{ReadError, Stream};

/// The capacity that an empty buffer shrinks to, which is enough for the requests of one iteration.
const IDLE_BUFFER_BYTES: usize = 64 * 1024;

/// The node and the worker that a link connects to.
pub type LinkId = (NodeId, CoreId);

/// Two outbound connections and the requests in flight on them. A response may arrive on either one.
#[derive(Debug)]
pub struct Link {
    pub token: u64,
    pub to: LinkId,
    lanes: [LaneState; 2],
    /// The correlation id of all probes, by which the peer pairs the two connections. It is random, so that no response
    /// is ever sent on a lane of another link.
    probe_id: CorrelationId,
    /// When the peer has read the last probe that it has echoed, until the worker takes that time.
    probe_read_at_ms: Cell<Option<u32>>,
    /// The requests in flight, by correlation id.
    in_flight: RefCell<SlotMap<DefaultKey, SentRequest>>,
    max_in_flight: usize,
    pub(super) connected_at: Instant,
    /// Whether the peer has announced its shutdown. It still answers the requests in flight.
    is_closing: Cell<bool>,
    dirty: Cell<bool>,
    is_scheduled: Cell<bool>,
    ready_queue: Rc<ReadyQueue<Link>>,
}

#[derive(Debug)]
struct LaneState {
    stream: Stream,
    /// When the last probe was sent.
    probed_at: Cell<Instant>,
    /// Whether that probe is outstanding.
    is_probing: Cell<bool>,
    /// Whether a probe has been echoed. The first one is padded.
    is_verified: Cell<bool>,
    _slot: Slot,
}

impl LaneState {
    fn new(now: Instant, dialed: Dialed) -> std::io::Result<LaneState> {
        let Dialed { socket, tls, leftover, slot, .. } = dialed;
        let stream = Stream::new(now, socket, tls, &leftover, MAX_PEER_FRAME_BYTES, IDLE_BUFFER_BYTES)?;
        stream.enable_keepalive()?;
        let (is_probing, is_verified) = Default::default();
        Ok(LaneState { stream, probed_at: Cell::new(now), is_probing, is_verified, _slot: slot })
    }
}

#[derive(Clone, Copy, Debug)]
pub struct OutboundRequest<'a> {
    /// The shard's id for the request.
    pub id: PeerRequestId,
    pub sender: SenderState,
    /// The peer gets the time from now until then to respond, counted from the arrival of the request.
    pub deadline: Instant,
    pub request: &'a PeerRequest,
    pub traffic: Traffic,
}

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    id: PeerRequestId,
    sent_at: Instant,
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
    /// Wraps a dialed socket for each lane. `token` identifies the link to epoll, and `ready_queue` schedules it.
    pub fn new(
        token: u64,
        now: Instant,
        to: LinkId,
        [requests, bulk]: [Dialed; 2],
        ready_queue: Rc<ReadyQueue<Link>>,
    ) -> std::io::Result<Rc<Link>> {
        let max_in_flight = requests.max_in_flight;
        Ok(Rc::new(Link {
            token,
            to,
            lanes: [LaneState::new(now, requests)?, LaneState::new(now, bulk)?],
            probe_id: CorrelationId(entropy::random_u64().max(1)),
            probe_read_at_ms: Cell::new(None),
            in_flight: RefCell::default(),
            max_in_flight: MAX_PEER_REQUESTS.min(usize::try_from(max_in_flight).unwrap_or(MAX_PEER_REQUESTS)),
            connected_at: now,
            is_closing: Cell::new(false),
            dirty: Cell::new(false),
            is_scheduled: Cell::new(false),
            ready_queue,
        }))
    }

    pub fn stream(&self, lane: Lane) -> &Stream {
        &self.lanes[lane.index()].stream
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

    pub fn on_readable(self: &Rc<Self>, lane: Lane, hung_up: bool) {
        self.stream(lane).on_readable(hung_up);
        self.schedule();
    }

    /// Decodes the next complete response on a lane. Fails if the peer violates the protocol.
    pub fn next_response(&self, now: Instant, lane: Lane) -> Result<Option<ReceivedResponse>, LinkError> {
        let lane = &self.lanes[lane.index()];
        loop {
            match lane.stream.next_frame(|frame| self.decode(now, lane, frame))? {
                Some(Ok(None)) => {}
                Some(decoded) => return decoded,
                None if self.is_closing.get() && self.in_flight() == 0 => {
                    return Err(LinkError::Rejected(ServerError::ShuttingDown));
                }
                None => return Ok(None),
            }
        }
    }

    /// Decodes a response. Returns `None` for the echo of a probe, and for a progress report.
    fn decode(&self, now: Instant, lane: &LaneState, frame: Frame<'_>) -> Result<Option<ReceivedResponse>, LinkError> {
        if is_probe(&frame) {
            if frame.id == self.probe_id {
                lane.is_probing.set(false);
                lane.is_verified.set(true);
                self.probe_read_at_ms.set(Some(decode_probe(frame)?.sent_at_ms));
            }
            return Ok(None);
        }
        let (id, bytes, is_saturated) = (frame.id, frame.bytes(), is_saturated(&frame));
        let response = match decode_peer_response(frame)? {
            Ok(response) => Ok(response),
            Err(ServerError::ShuttingDown) if id == CorrelationId::NONE => {
                self.is_closing.set(true);
                return Ok(None);
            }
            Err(error) if id == CorrelationId::NONE => return Err(LinkError::Rejected(error)),
            Err(error) => {
                // The peer has not executed the request, so it is safe to try another peer.
                tracing::debug!(node = %self.to.0, core = %self.to.1, %error, "a peer rejected a malformed request");
                Err(RpcError::NotAccepted)
            }
        };
        let sent = self.in_flight.borrow_mut().remove(KeyData::from_ffi(id.0).into());
        let SentRequest { id: request, sent_at, traffic } = sent.ok_or(LinkError::UnknownId(id))?;
        let latency = now.since(sent_at);
        Ok(Some(ReceivedResponse { request, response, latency, traffic, bytes, is_saturated }))
    }

    /// Returns when the peer has read a probe, if [`Link::next_response`] has come across an echo since the last call.
    pub fn take_probe_read_at_ms(&self) -> Option<u32> {
        self.probe_read_at_ms.take()
    }

    /// Returns whether the link has reached the peer's or this node's limit of requests in flight, or is closing.
    pub fn is_full(&self) -> bool {
        self.is_closing.get() || self.in_flight.borrow().len() >= self.max_in_flight
    }

    /// Buffers a request on a lane, and returns its size in bytes. Fails if it exceeds the frame limit.
    pub fn enqueue(
        &self,
        now: Instant,
        lane: Lane,
        outbound: &OutboundRequest<'_>,
    ) -> Result<usize, PeerRequestTooLarge> {
        let OutboundRequest { id, sender, deadline, request, traffic } = *outbound;
        let key = self.in_flight.borrow_mut().insert(SentRequest { id, sent_at: now, traffic });
        let timeout_ms = peer_timeout_ms(now, deadline);
        let mut encoded = Ok(());
        let bytes = self.stream(lane).enqueue(|out| {
            encoded = encode_peer_request(out, CorrelationId(key.data().as_ffi()), sender, timeout_ms, request)
        });
        if let Err(too_large) = encoded {
            self.in_flight.borrow_mut().remove(key);
            return Err(too_large);
        }
        Ok(bytes)
    }

    /// Buffers a probe on a lane unless one is outstanding, and returns its size in bytes.
    pub(super) fn enqueue_probe(&self, now: Instant, pauses: &Pauses, lane: Lane, is_padded: bool) -> usize {
        let state = &self.lanes[lane.index()];
        if state.is_probing.replace(true) {
            return 0;
        }
        state.probed_at.set(now);
        let probe = Probe { is_bulk: lane == Lane::Bulk, is_padded, sent_at_ms: pauses.send_time_ms(now) };
        state.stream.enqueue(|out| encode_probe(out, self.probe_id, probe))
    }

    /// Probes the silent lanes if a request is slow, and returns the number of bytes buffered. Its response may come on
    /// either lane.
    pub(super) fn probe_silent_lanes(&self, now: Instant, pauses: &Pauses) -> usize {
        let is_old = |time: Instant| now.since(time) >= MAX_SILENCE;
        if !self.in_flight.borrow().values().any(|sent| is_old(sent.sent_at)) {
            return 0;
        }
        let silent = Lane::ALL.into_iter().filter(|lane| is_old(self.stream(*lane).read_at()));
        silent.map(|lane| self.enqueue_probe(now, pauses, lane, false)).sum()
    }

    /// Returns when the last probe of a lane was sent, unless it is still outstanding.
    pub(super) fn echoed_probe_sent_at(&self, lane: Lane) -> Option<Instant> {
        let state = &self.lanes[lane.index()];
        (!state.is_probing.get()).then(|| state.probed_at.get())
    }

    /// Returns whether a padded probe has been echoed on both lanes.
    pub(super) fn is_verified(&self) -> bool {
        self.lanes.iter().all(|lane| lane.is_verified.get())
    }

    /// Returns whether a lane has an outstanding probe, and has been silent for more than `timeout` since.
    pub(super) fn has_stalled(&self, now: Instant, timeout: Duration) -> bool {
        self.lanes
            .iter()
            .any(|lane| lane.is_probing.get() && now.since(lane.probed_at.get().max(lane.stream.read_at())) > timeout)
    }

    /// Marks the link as having requests to send. Returns true if it was not marked yet.
    pub fn mark_dirty(&self) -> bool {
        !self.dirty.replace(true)
    }

    /// Writes buffered bytes until the sockets are full, or discards them if the link is closed. Returns the number of
    /// bytes freed.
    pub fn send(self: &Rc<Self>) -> usize {
        self.dirty.set(false);
        let before = self.unsent_bytes();
        let mut pending = self.lanes.iter().filter(|lane| lane.stream.unsent_bytes() > 0);
        if let Err(error) = pending.try_for_each(|lane| lane.stream.send()) {
            tracing::debug!(node = %self.to.0, core = %self.to.1, %error, "peer connection failed");
            self.close();
        }
        if self.is_closed() {
            for lane in &self.lanes {
                // On a closed socket, `send` only discards the buffer and cannot fail.
                let _ = lane.stream.send();
            }
        }
        before - self.unsent_bytes()
    }

    /// Returns the number of bytes that have not been written to the sockets.
    pub fn unsent_bytes(&self) -> usize {
        self.lanes.iter().map(|lane| lane.stream.unsent_bytes()).sum()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.borrow().len()
    }

    /// Removes and returns all requests in flight, which the caller must then fail.
    pub fn take_in_flight(&self) -> Vec<PeerRequestId> {
        self.in_flight.borrow_mut().drain().map(|(_, sent)| sent.id).collect()
    }

    /// Closes the link, and makes the kernel discard its unsent data. A write would otherwise arrive once the network
    /// has healed, and bulk data would compete with its own retry.
    pub(super) fn abort(self: &Rc<Self>) {
        for lane in Lane::ALL {
            // This fails only if the connection is already gone.
            let _ = set_socket_linger(self.stream(lane).socket(), Some(Duration::ZERO));
        }
        self.close();
    }

    /// Closes the sockets, and schedules the link so that the event loop removes it and fails its requests.
    pub fn close(self: &Rc<Self>) {
        self.stream(Lane::Bulk).close();
        if self.stream(Lane::Requests).close() {
            self.schedule();
        }
    }

    pub fn is_closed(&self) -> bool {
        self.stream(Lane::Requests).is_closed()
    }
}
