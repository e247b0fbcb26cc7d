//! The protocol of a connection from a peer, which is one lane of the peer's [link](crate::net::link).

use std::cell::{Cell, RefCell};
use std::time::Duration;

use sloop_replication::admission::queueing_delay::QueueingDelay;
use sloop_replication::codec::peer::{
    Probe, decode_peer_request, decode_probe, encode_peer_response, encode_probe, is_probe,
};
use sloop_replication::peer::PeerResponse;
use sloop_replication::ring::View;
use sloop_wire::frame::CorrelationId;
use sloop_wire::types::Instant;

use super::{Connection, Disconnect, PeerIdentity, Polled, Protocol, ReceivedRequest};

/// How long a node that has left the cluster may keep its connections, to finish its last requests.
const DEPARTURE_GRACE: Duration = Duration::from_secs(1);

/// The state of a connection from a peer.
#[derive(Debug)]
pub struct Peer {
    pub(super) identity: PeerIdentity,
    pub(super) delay: RefCell<QueueingDelay>,
    /// The id of the link that this connection is a lane of, once its first probe has arrived.
    link: Cell<Option<CorrelationId>>,
    /// Since when the peer has been missing from the view.
    departed_at: Cell<Option<Instant>>,
}

impl Peer {
    pub(super) fn new(identity: PeerIdentity) -> Peer {
        Peer { identity, delay: RefCell::default(), link: Cell::new(None), departed_at: Cell::new(None) }
    }

    /// Returns whether the peer has been removed or replaced, or has left.
    pub fn is_former_member(&self, now: Instant, view: &View) -> bool {
        if let Some(is_member) = self.identity.is_member(view) {
            return !is_member;
        }
        let departed_at = self.departed_at.get().unwrap_or(now);
        self.departed_at.set(Some(departed_at));
        view.epoch > 0 && now.since(departed_at) >= DEPARTURE_GRACE
    }
}

impl Connection {
    /// Decodes the next request or probe. Fails if framing is lost.
    #[inline]
    pub fn poll_peer(&self, now: Instant) -> Result<Polled, Disconnect> {
        let polled = self.next_frame(now, |frame| {
            Ok(Box::new(if is_probe(&frame) {
                ReceivedRequest::Probe(frame.id, decode_probe(frame)?)
            } else {
                ReceivedRequest::Peer(frame.id, decode_peer_request(frame)?)
            }))
        })?;
        if !matches!(polled, Polled::NeedsInput) {
            // The request does not keep its reservation, because it may wait for requests to that same peer.
            self.finish_reservation(self.set_reservation(0));
        }
        Ok(polled)
    }

    /// Returns the id of the link that this connection is a lane of, once a probe has arrived.
    pub fn link(&self) -> Option<CorrelationId> {
        if let Protocol::Peer(peer) = &self.protocol { peer.link.get() } else { None }
    }

    /// Completes a request of this connection by buffering the response on `lane`, which is this connection or the
    /// other lane of its link. Returns the size of the response in bytes, or 0 if the lane is closed.
    pub fn respond_to_peer(
        &self,
        lane: &Connection,
        id: CorrelationId,
        response: &PeerResponse,
        is_saturated: bool,
    ) -> usize {
        self.in_flight.set(self.in_flight.get() - 1);
        lane.stream.enqueue(|out| encode_peer_response(out, id, response, is_saturated))
    }

    /// Buffers the echo of a probe, and returns its size in bytes. Every lane starts with a probe, so even the delay of
    /// the first forwarded request can be measured.
    pub fn echo_probe(&self, now: Instant, id: CorrelationId, probe: Probe) -> usize {
        let Protocol::Peer(peer) = &self.protocol else { unreachable!("only the peer protocol yields probes") };
        let sent_at_ms = peer.delay.borrow_mut().measure_probe(now, probe.sent_at_ms);
        peer.link.set(Some(id));
        self.complete_request(id, |out| encode_probe(out, id, Probe { sent_at_ms, ..probe }))
    }

    /// Buffers a progress report if the peer's probe may be stuck behind requests that are still arriving, or that this
    /// worker has no room for yet. Returns its size in bytes. `since` is the time of the previous call.
    pub fn report_progress(&self, since: Instant) -> usize {
        let is_receiving = self.stream.buffered_bytes() > 0 && self.stream.read_at() > since;
        // Responses show progress just as well.
        if self.has_unsent_responses() || !(is_receiving || self.is_awaiting_reservation() || self.is_full()) {
            return 0;
        }
        self.stream.enqueue(|out| encode_probe(out, CorrelationId::NONE, Probe::default()))
    }
}
