//! The worker's side of node-to-node RPC: inbound peer requests, outbound requests, and the cluster view.

use std::rc::Rc;
use std::sync::Arc;

use sloop_protocol::codec::peer::PeerEnvelope;
use sloop_protocol::ids::{PeerRequestId, TicketId};
use sloop_protocol::io::Input;
use sloop_protocol::peer::{PeerResponse, Rejection, RpcError};
use sloop_protocol::ring::View;
use sloop_store::driver::peer_request_deadline;
use sloop_wire::frame::CorrelationId;
use sloop_wire::message::ServerError;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::NodeId;
use slotmap::{Key as _, KeyData};

use super::mailbox::Notice;
use super::requests::SMALL_RESPONSE_BYTES;
use super::{Phase, Worker};
use crate::fair::Tenant;
use crate::net::batch;
use crate::net::inbound::Connection;
use crate::net::link::{Link, OutboundRequest, Received};

impl Worker {
    pub(super) fn on_peer_request(&mut self, connection: &Rc<Connection>, id: CorrelationId, envelope: PeerEnvelope) {
        let PeerEnvelope { sender, timeout_ms, request } = envelope;
        let partition = request.partition(self.parts.ring);
        if !self.parts.ring.contains(partition) {
            let reason = format!("there is no partition {partition}");
            return self.on_malformed(connection, id, &ServerError::Malformed { reason });
        }
        let core = self.parts.cores.core_of(partition);
        if core != self.parts.id {
            let reason = format!("the partition belongs to core {core}, not to core {}", self.parts.id);
            return self.on_malformed(connection, id, &ServerError::Malformed { reason });
        }
        let ticket = TicketId(self.peer_requests.insert((Rc::clone(connection), id)).data().as_ffi());
        if self.phase != Phase::Serving {
            return self.respond(ticket, &PeerResponse::Rejected(Rejection::ShuttingDown));
        }
        let now = self.now.instant;
        match peer_request_deadline(now, &request, timeout_ms, |request| connection.queueing_delay(now, request)) {
            Ok(deadline) => self.feed_shard(Input::PeerRequest { ticket, sender, request, deadline }),
            Err(rejection) => self.respond(ticket, &PeerResponse::Rejected(rejection)),
        }
    }

    /// Responds to a peer. While the response memory is full, a response with large values is replaced with a
    /// rejection. The result of a write is always sent.
    pub(super) fn respond(&mut self, ticket: TicketId, response: &PeerResponse) {
        let key = KeyData::from_ffi(ticket.0).into();
        let (connection, id) = self.peer_requests.remove(key).expect("a request gets one response");
        let is_large = value_bytes(response) > SMALL_RESPONSE_BYTES;
        let response = if is_large && self.is_response_memory_full(Tenant::PEERS) {
            &PeerResponse::Rejected(Rejection::Overloaded)
        } else {
            response
        };
        let bytes = connection.respond_to_peer(id, response, self.parts.driver.is_saturated());
        self.response_memory.charge(connection.account, bytes);
        self.mark_dirty(&connection);
    }

    /// Sends a request to a peer, or fails it immediately.
    pub(super) fn send_peer_request(&mut self, to: (NodeId, Partition), outbound: &OutboundRequest<'_>) {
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

    /// Echoes the probe of a peer.
    pub(super) fn on_probe(&mut self, connection: &Rc<Connection>, id: CorrelationId) {
        self.response_memory.charge(connection.account, connection.echo_probe(id));
        self.mark_dirty(connection);
    }

    pub(super) fn on_link_up(&mut self, link: &Rc<Link>) {
        self.links.on_up(link);
        self.feed_shard(Input::Connected(link.to.0));
    }

    pub fn on_peer_response(&mut self, link: &Link, received: Received) {
        let Received::Response(received) = received else { return self.links.on_probe(self.now.instant, link) };
        self.links.on_response(link, &received);
        if received.is_saturated {
            self.feed_shard(Input::PeerSaturated(received.request));
        }
        self.feed_shard(Input::PeerResponse { request: received.request, response: received.response });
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

fn value_bytes(response: &PeerResponse) -> usize {
    match response {
        PeerResponse::Stored | PeerResponse::DigestMatch | PeerResponse::Rejected(_) => 0,
        PeerResponse::Digests(_) | PeerResponse::Gc(_) => 0,
        PeerResponse::Page(page) => page.entries.iter().map(|(_, versions)| versions.bytes()).sum(),
        PeerResponse::Pulled(page) => page.entries.bytes(),
        PeerResponse::Versions(versions) | PeerResponse::Report(versions) => {
            versions.as_ref().map_or(0, |versions| versions.bytes())
        }
        PeerResponse::Replaced { versions: set, .. } => set.bytes(),
        PeerResponse::Outcome(outcome) => batch::value_bytes(outcome),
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
    pub(crate) fn perform_all(&mut self, effects: impl IntoIterator<Item = sloop_protocol::io::Effect>) {
        for effect in effects {
            self.perform_effect(effect);
        }
        self.feed_shard(Input::Tick);
        self.flush();
    }
}
