//! Requests from other nodes. A peer's worker is connected to only one local worker, which has the same partitions
//! unless the nodes differ in their cores or salts. It relays the requests for other shards, and their responses.
//!
//! The peer waits as long as its link makes progress, so every request has to get a response, even if the worker that
//! it was relayed to is stuck.

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use sloop_replication::codec::peer::{PeerEnvelope, Probe};
use sloop_replication::ids::{PeerRequestId, TicketId};
use sloop_replication::io::arrival::Arrival;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::io::{Input, SenderState};
use sloop_replication::limits::MAX_PENDING_WRITE_BYTES;
use sloop_replication::peer::{PeerRequest, PeerResponse, Rejection, RpcError, peer_request_bytes};
use sloop_wire::frame::CorrelationId;
use sloop_wire::message::{Refusal, Reply, ServerError};
use sloop_wire::timeouts::LINK_CHECK_INTERVAL;
use sloop_wire::types::{CoreId, Instant};
use slotmap::{DefaultKey, Key as _, KeyData, SlotMap};

use super::handle::RESPONSE_GRACE;
use super::mailbox::WorkerMessage;
use super::requests::SMALL_RESPONSE_BYTES;
use super::{Phase, Worker};
use crate::net::inbound::{Connection, Protocol};
use crate::net::lane::{Lane, value_bytes};

/// Maximum number of requests that a shard has in flight to the cores of its own node, of which one may be stuck.
const MAX_OWN_REQUESTS: usize = 4_096;

/// The state of a worker as the server of its peers.
#[derive(Default)]
pub(super) struct InboundPeers {
    /// The requests in flight, by ticket.
    requests: SlotMap<DefaultKey, Origin>,
    /// Bytes of the small and of the large requests that have been relayed to other workers.
    relayed_bytes: [usize; Lane::ALL.len()],
    /// Number of requests of [`Origin::Shard`].
    own_requests: usize,
    /// The bulk lane of each link, by the link's id.
    bulk_lanes: BTreeMap<CorrelationId, Weak<Connection>>,
    checked_at: Instant,
}

/// The connection and the correlation id of a request.
type ReplyTo = (Rc<Connection>, CorrelationId);

enum Origin {
    /// A request for this worker's shard that has arrived on a connection.
    Direct(ReplyTo),
    /// A request for this worker's shard that another worker has relayed under its own ticket.
    Worker(CoreId, TicketId),
    /// A request of this worker's shard to a core of this node.
    Shard(PeerRequestId),
    /// A request that this worker has relayed. After a timeout, `reply_to` is `None`, but the bytes count until the
    /// other worker responds. This bounds the inbox of a worker that is stuck.
    Relayed { reply_to: Option<ReplyTo>, expires_at: Instant, bytes: usize },
}

impl InboundPeers {
    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    fn insert(&mut self, origin: Origin) -> TicketId {
        TicketId(self.requests.insert(origin).data().as_ffi())
    }

    /// Returns the bulk lane of the link that a connection belongs to, if it is known.
    fn bulk_lane_of(&self, connection: &Connection) -> Option<Rc<Connection>> {
        self.bulk_lanes.get(&connection.link()?)?.upgrade()
    }
}

/// Whether a response reports an edit, which a rejection would wrongly declare as not applied.
fn is_edit_result(response: &PeerResponse) -> bool {
    matches!(response, PeerResponse::Outcome(outcome) if matches!(**outcome, Ok(Reply::Edit(_) | Reply::Group(_))))
}

impl Worker {
    pub(super) fn on_peer_request(&mut self, connection: &Rc<Connection>, id: CorrelationId, envelope: PeerEnvelope) {
        let PeerEnvelope { sender, timeout_ms, request } = envelope;
        let partition = request.partition(self.parts.ring);
        if !self.parts.ring.contains(partition) {
            let reason = format!("there is no partition {partition}");
            return self.on_malformed(connection, id, &ServerError::Malformed { reason });
        }
        let now = self.now.instant;
        let reply_to = (Rc::clone(connection), id);
        if self.phase != Phase::Serving {
            return self.reject(reply_to, Rejection::ShuttingDown);
        }
        if let PeerRequest::Forward(forwarded) = &request
            && connection.check_abandoned(forwarded, Duration::ZERO).is_err()
        {
            return self.reject(reply_to, request.expiry_rejection());
        }
        let arrival =
            Arrival::of_peer_request(now, &request, timeout_ms, |request| connection.queueing_delay(now, request));
        // Any shard can pass a request on to another node. That may take longer than a worker waits for another.
        let is_passed_on = matches!(request, PeerRequest::Relay(..));
        let core = if is_passed_on { self.parts.id } else { self.parts.cores.core_of(partition) };
        if arrival.has_expired(now, &request) {
            self.reject(reply_to, request.expiry_rejection());
        } else if core == self.parts.id {
            let ticket = self.inbound_peers.insert(Origin::Direct(reply_to));
            self.feed_shard(Input::PeerRequest { ticket, sender, request, arrival });
        } else {
            self.relay(core, reply_to, sender, request, arrival);
        }
    }

    /// Passes a request to the worker of its shard. Small and large requests have separate memory limits, so that large
    /// ones never get small ones rejected.
    fn relay(&mut self, to: CoreId, reply_to: ReplyTo, sender: SenderState, request: PeerRequest, arrival: Arrival) {
        let bytes = peer_request_bytes(&request);
        let relayed_bytes = &mut self.inbound_peers.relayed_bytes[Lane::of_size(bytes).index()];
        if *relayed_bytes >= self.parts.max_response_bytes.max(MAX_PENDING_WRITE_BYTES) {
            self.parts.metrics.record_refusal(Refusal::RequestMemory);
            return self.reject(reply_to, Rejection::Overloaded);
        }
        *relayed_bytes += bytes;
        self.parts.metrics.cross_core_peer_requests.increment(1);
        let expires_at = arrival.deadline + RESPONSE_GRACE;
        let ticket = self.inbound_peers.insert(Origin::Relayed { reply_to: Some(reply_to), expires_at, bytes });
        let message = WorkerMessage::Relay { from: self.parts.id, ticket, sender, request, arrival };
        if self.parts.inboxes[to.index()].send(message).is_err() {
            self.respond(ticket, PeerResponse::Rejected(Rejection::ShuttingDown));
        }
    }

    /// Passes a request of this worker's shard to a core of this node, which may be this one.
    pub(super) fn request_own_core(
        &mut self,
        to: CoreId,
        id: PeerRequestId,
        sender: SenderState,
        request: PeerRequest,
        deadline: Instant,
    ) {
        if self.inbound_peers.own_requests >= MAX_OWN_REQUESTS {
            return self.parts.driver.queue(Input::PeerResponse { request: id, response: Err(RpcError::NotAccepted) });
        }
        self.inbound_peers.own_requests += 1;
        let ticket = self.inbound_peers.insert(Origin::Shard(id));
        let arrival = Arrival::fresh(self.now.instant, deadline.since(self.now.instant));
        let message = WorkerMessage::Relay { from: self.parts.id, ticket, sender, request, arrival };
        if self.parts.inboxes[to.index()].send(message).is_err() {
            self.respond(ticket, PeerResponse::Rejected(Rejection::ShuttingDown));
        }
    }

    /// Starts a request that the worker `from` has relayed under its ticket.
    pub(super) fn on_relayed_request(
        &mut self,
        (from, their_ticket): (CoreId, TicketId),
        sender: SenderState,
        request: PeerRequest,
        arrival: Arrival,
    ) {
        let ticket = self.inbound_peers.insert(Origin::Worker(from, their_ticket));
        if self.phase != Phase::Serving {
            self.respond(ticket, PeerResponse::Rejected(Rejection::ShuttingDown));
        } else if arrival.has_expired(self.now.instant, &request) {
            self.respond(ticket, PeerResponse::Rejected(request.expiry_rejection()));
        } else {
            self.feed_shard(Input::PeerRequest { ticket, sender, request, arrival });
        }
    }

    /// Completes a request with a response of this worker.
    pub(super) fn respond(&mut self, ticket: TicketId, response: PeerResponse) {
        self.complete_peer_request(ticket, response, self.parts.driver.is_saturated());
    }

    /// Completes a request. `is_saturated` describes the worker that has served it.
    pub(super) fn complete_peer_request(&mut self, ticket: TicketId, response: PeerResponse, is_saturated: bool) {
        let key = KeyData::from_ffi(ticket.0).into();
        match self.inbound_peers.requests.remove(key).expect("a request gets one response") {
            Origin::Direct(reply_to) => self.send_peer_response(reply_to, &response, is_saturated),
            Origin::Worker(from, ticket) => {
                // If that worker has exited, the node is shutting down and the connection is closed.
                let _ = self.parts.inboxes[from.index()].send(WorkerMessage::RelayResponse {
                    ticket,
                    response,
                    is_saturated,
                });
            }
            Origin::Shard(request) => {
                self.inbound_peers.own_requests -= 1;
                self.parts.driver.queue(Input::PeerResponse { request, response: Ok(response) });
            }
            Origin::Relayed { reply_to, bytes, .. } => {
                self.inbound_peers.relayed_bytes[Lane::of_size(bytes).index()] -= bytes;
                if let Some(reply_to) = reply_to {
                    self.send_peer_response(reply_to, &response, is_saturated);
                }
            }
        }
    }

    fn reject(&mut self, reply_to: ReplyTo, rejection: Rejection) {
        self.send_peer_response(reply_to, &PeerResponse::Rejected(rejection), self.parts.driver.is_saturated());
    }

    /// Buffers a response, on the bulk lane if it is large. While the response memory is full, a response with large
    /// values is replaced with a rejection. The result of a write is always sent.
    fn send_peer_response(&mut self, (connection, id): ReplyTo, response: &PeerResponse, is_saturated: bool) {
        let bulk_lane = match Lane::of_response(response) {
            Lane::Requests => None,
            Lane::Bulk
                if value_bytes(response) > SMALL_RESPONSE_BYTES
                    && !is_edit_result(response)
                    && self.is_response_memory_full(Tenant::PEERS) =>
            {
                self.parts.metrics.record_refusal(Refusal::ResponseMemory);
                return self.reject((connection, id), Rejection::Overloaded);
            }
            Lane::Bulk => self.inbound_peers.bulk_lane_of(&connection),
        };
        let lane = bulk_lane.as_ref().unwrap_or(&connection);
        self.response_memory.charge(lane.account, connection.respond_to_peer(lane, id, response, is_saturated));
        self.mark_dirty(lane);
        // The request's connection may have been waiting for this response before it resumes or closes.
        self.mark_dirty(&connection);
    }

    /// Echoes a probe, and learns from the first one which link the connection belongs to.
    pub(super) fn on_probe(&mut self, connection: &Rc<Connection>, id: CorrelationId, probe: Probe) {
        if probe.is_bulk && connection.link().is_none() {
            self.inbound_peers.bulk_lanes.insert(id, Rc::downgrade(connection));
        }
        self.response_memory.charge(connection.account, connection.echo_probe(self.now.instant, id, probe));
        self.mark_dirty(connection);
    }

    /// Reports progress to the peers among `connections`, disconnects former members, and times out relayed requests.
    pub(super) fn check_inbound_peers<'a>(&mut self, connections: impl Iterator<Item = &'a Rc<Connection>>) {
        let now = self.now.instant;
        if now.since(self.inbound_peers.checked_at) < LINK_CHECK_INTERVAL {
            return;
        }
        let since = std::mem::replace(&mut self.inbound_peers.checked_at, now);
        for connection in connections {
            let Protocol::Peer(peer) = &connection.protocol else { continue };
            if peer.is_former_member(now, self.parts.driver.shard.view()) {
                connection.close();
                continue;
            }
            self.response_memory.charge(connection.account, connection.report_progress(since));
            // The poller reports a socket only once a third of its buffer is free, which on a slow network could take
            // longer than the write timeout.
            if connection.has_unsent_responses() {
                self.mark_dirty(connection);
            }
        }
        self.inbound_peers.bulk_lanes.retain(|_, lane| lane.strong_count() > 0);
        let expired = self.inbound_peers.requests.values_mut().filter_map(|origin| match origin {
            Origin::Relayed { reply_to, expires_at, .. } if *expires_at <= now => reply_to.take(),
            _ => None,
        });
        for reply_to in expired.collect::<Vec<_>>() {
            self.reject(reply_to, Rejection::Timeout);
        }
    }
}
