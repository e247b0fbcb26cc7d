//! What a worker sends on a connection from a peer, which is one lane of the peer's [link](crate::net::link).

use sloop_replication::codec::peer::{Probe, encode_peer_response, encode_probe};
use sloop_replication::peer::PeerResponse;
use sloop_wire::frame::CorrelationId;
use sloop_wire::types::Instant;

use super::Connection;

impl Connection {
    /// Returns the id of the link that this connection is a lane of, once a probe has arrived.
    pub fn link(&self) -> Option<CorrelationId> {
        self.link.get()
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
        self.delay.borrow_mut().measure(now, probe.sent_at_ms);
        self.link.set(Some(id));
        self.complete_request(id, |out| encode_probe(out, id, probe))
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
