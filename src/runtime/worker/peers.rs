//! The worker's outbound requests to other nodes, and the cluster view.

use std::rc::Rc;
use std::sync::Arc;

use sloop_replication::ids::PeerRequestId;
use sloop_replication::io::Input;
use sloop_replication::peer::{PeerResponse, RpcError};
use sloop_replication::ring::View;
use sloop_wire::ring::LayoutId;
use sloop_wire::types::NodeId;

use super::Worker;
use super::mailbox::Notice;
use crate::net::link::{Link, OutboundRequest, ReceivedResponse};

impl Worker {
    /// Sends a request to a peer, or fails it immediately.
    pub(super) fn send_peer_request(&mut self, to: NodeId, outbound: &OutboundRequest<'_>) {
        if let Err(error) = self.links.request(self.now.instant, to, outbound) {
            self.parts.driver.queue(Input::PeerResponse { request: outbound.id, response: Err(error) });
        }
    }

    /// Notifies the membership protocol that a peer uses a different layout.
    pub(super) fn report_layout_mismatch(&mut self, layout_id: LayoutId) {
        if self.parts.driver.should_report_mismatch(self.now.instant, layout_id) {
            // If the channel is full, a later request triggers another notice.
            let _ = self.parts.notices.try_send(Notice::LayoutMismatch(layout_id));
        }
    }

    pub(super) fn on_view(&mut self, view: Arc<View>) {
        let lost = self.links.on_view(self.now.instant, &view, &self.parts.metrics);
        self.feed_shard(Input::View(view));
        self.fail_lost_requests(lost);
    }

    pub(super) fn on_link_up(&mut self, link: &Rc<Link>) {
        self.links.on_up(self.now.instant, link);
        self.feed_shard(Input::Connected(link.to.0));
    }

    pub fn on_peer_response(&mut self, link: &Link, received: ReceivedResponse) {
        self.links.on_response(link, &received);
        // The latency of a forwarded request depends on further nodes.
        if !matches!(received.response, Ok(PeerResponse::Outcome(_)) | Err(_)) {
            self.parts.metrics.peer_round_trip_seconds.record(received.latency);
        }
        if received.is_saturated {
            self.feed_shard(Input::PeerSaturated(received.request));
        }
        self.feed_shard(Input::PeerResponse { request: received.request, response: received.response });
    }

    pub fn on_probe_echoed(&mut self, read_at_ms: u32) {
        // The peer may have read the probe since this iteration began, which would seem to lie in the future.
        self.refresh_clock();
        self.feed_shard(Input::ProbeEchoed { read_at_ms });
    }

    pub fn on_link_lost(&mut self, link: &Rc<Link>) {
        let lost = self.links.on_lost(self.now.instant, link);
        self.fail_lost_requests(lost);
    }

    fn fail_lost_requests(&mut self, requests: Vec<PeerRequestId>) {
        for request in requests {
            self.feed_shard(Input::PeerResponse { request, response: Err(RpcError::Lost) });
        }
    }
}

#[cfg(test)]
impl Worker {
    /// Diverts a peer-related input to the test, if it intercepts them. Returns any other input.
    pub(super) fn intercept(&mut self, input: Input) -> Option<Input> {
        let is_peer_input = matches!(
            input,
            Input::PeerRequest { .. } | Input::PeerResponse { .. } | Input::View(_) | Input::Connected(_)
        );
        match &mut self.intercepted_inputs {
            Some(intercepted_inputs) if is_peer_input => {
                intercepted_inputs.push(input);
                None
            }
            _ => Some(input),
        }
    }

    /// Performs effects as if the shard had returned them, and flushes the results.
    pub(crate) fn perform_all(&mut self, effects: impl IntoIterator<Item = sloop_replication::io::Effect>) {
        for effect in effects {
            self.perform_effect(effect);
        }
        self.feed_shard(Input::Tick);
        self.flush();
    }
}
