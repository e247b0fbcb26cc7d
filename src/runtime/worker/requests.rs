//! Routes client requests to the worker that serves their partition, and sends the responses back.
//!
//! A request that times out in a queue, or while another worker has it, is failed here. Once it has started, the
//! shard's coordinator enforces its deadline.

use std::rc::Rc;
use std::time::Duration;

use sloop_protocol::ids::RequestId;
use sloop_protocol::io::Input;
use sloop_store::driver::request_deadline;
use sloop_wire::frame::CorrelationId;
use sloop_wire::message::{
    ClientRequest, ClientResponse, NodeInfo, Outcome, Reply, Request, ServerError, validate_batch,
};
use sloop_wire::types::Instant;
use slotmap::DefaultKey;

use super::handle::RESPONSE_GRACE;
use super::in_flight::{InFlight, Origin};
use super::mailbox::WorkerMessage;
use super::{Phase, Worker};
use crate::fair::Tenant;
use crate::metrics::worker::{DeadlineClass, OperationKind};
use crate::net::batch;
use crate::net::batch::Batch;
use crate::net::inbound::{Connection, ReceivedRequest};

/// While the response memory is full, values up to this size are still sent, except to clients that are behind on
/// reading their responses.
pub(super) const SMALL_RESPONSE_BYTES: usize = 64 * 1024;

impl Worker {
    /// Starts a request that has arrived on a connection.
    #[expect(clippy::boxed_local, reason = "each move would copy the request")]
    pub fn on_received_request(
        &mut self,
        connection: &Rc<Connection>,
        id: CorrelationId,
        request: Box<ReceivedRequest>,
    ) {
        match *request {
            ReceivedRequest::Client(ClientRequest::Single(request)) => match connection.check(&request) {
                Err(refused) => self.send(connection, id, &ClientResponse::Single(Err(refused))),
                Ok(()) => {
                    let waited = connection.queueing_delay(self.now.instant, &request);
                    self.route_request(
                        Origin::Connection(Rc::clone(connection), id),
                        connection.tenant(),
                        request,
                        waited,
                    );
                }
            },
            ReceivedRequest::Client(ClientRequest::Batch(requests)) => {
                match validate_batch(&requests, self.parts.driver.shard.cluster_time()) {
                    Ok(()) => self.start_batch(connection, id, requests),
                    Err(invalid) => self.send(connection, id, &ClientResponse::Single(Err(invalid))),
                }
            }
            ReceivedRequest::Client(ClientRequest::Ping) => self.send(connection, id, &ClientResponse::Pong),
            ReceivedRequest::Client(ClientRequest::Info) => {
                let uptime_ms = self.now.instant.0 / 1_000;
                let info = NodeInfo { uptime_ms, ..self.parts.info.clone() };
                self.send(connection, id, &ClientResponse::Info(info));
            }
            ReceivedRequest::Client(ClientRequest::Ring { known }) => {
                let map = self.parts.driver.shard.view().ring_map(known);
                self.send(connection, id, &ClientResponse::Ring(map));
            }
            ReceivedRequest::Peer(question) => self.on_peer_request(connection, id, question),
            ReceivedRequest::Probe => self.on_probe(connection, id),
        }
    }

    /// Rejects a frame that is not a valid request. The connection stays open, because later frames can still be read.
    pub fn on_malformed(&mut self, connection: &Rc<Connection>, id: CorrelationId, failure: &ServerError) {
        self.parts.metrics.malformed_frames.increment(1);
        self.response_memory.charge(connection.account(), connection.reject_malformed(id, failure));
        self.mark_dirty(connection);
    }

    /// Sends the error that closes a connection, under the correlation id 0.
    pub fn send_fatal_error(&mut self, connection: &Rc<Connection>, failure: &ServerError) {
        self.on_malformed(connection, CorrelationId::NONE, failure);
        self.flush();
    }

    /// Times out forwarded requests. They fail with an unmet quorum, because the other worker may have done the write.
    pub(super) fn expire_forwarded(&mut self) {
        let now = self.now.instant;
        while let Some(ticket) = self.requests.next_expired(now) {
            self.on_outcome(ticket, Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
        }
    }

    /// Starts the items of a batch. An item that the client's token does not permit fails immediately.
    fn start_batch(&mut self, connection: &Rc<Connection>, id: CorrelationId, requests: Vec<Request>) {
        let waited =
            requests.first().map_or(Duration::ZERO, |first| connection.queueing_delay(self.now.instant, first));
        let number = self.batches.insert(Batch::new(Rc::clone(connection), id, requests.len()));
        if requests.is_empty() {
            self.complete_batch(number);
        }
        self.prefetch(requests.iter().filter_map(Request::key));
        for (at, request) in requests.into_iter().enumerate() {
            match connection.check(&request) {
                Ok(()) => self.route_request(Origin::Batch(number, at), connection.tenant(), request, waited),
                Err(refused) => self.complete_batch_item(number, at, Err(refused)),
            }
        }
    }

    fn complete_batch_item(&mut self, number: DefaultKey, at: usize, outcome: Outcome) {
        let gather = self.batches.get_mut(number).expect("a gather lasts until its last part");
        if gather.on_outcome(at, outcome) {
            self.complete_batch(number);
        }
    }

    fn complete_batch(&mut self, number: DefaultKey) {
        let gather = self.batches.remove(number).expect("a gather ends once");
        let (connection, id, answer) = gather.into_response();
        self.send(&connection, id, &answer);
    }

    /// Starts or forwards a request that has been queued for `delay`, unless its client has already timed out.
    #[inline(always)]
    pub(super) fn route_request(&mut self, origin: Origin, tenant: Tenant, request: Request, waited: Duration) {
        if let Some(key) = request.key() {
            self.hot_keys.record(self.now.instant, key);
        }
        let deadline = match request_deadline(self.now.instant, &request, waited) {
            Ok(deadline) => deadline,
            Err(too_late) => {
                let id = self.track(origin, &request, None);
                return self.on_outcome(id, Err(too_late));
            }
        };
        let core = self.parts.cores.core_of(request.partition(self.parts.ring));
        if core == self.parts.id {
            return self.start_request(origin, tenant, request, deadline);
        }
        let ticket = self.track(origin, &request, Some(deadline + RESPONSE_GRACE));
        if !self.try_charge(ticket, tenant, &request) {
            return self.on_outcome(ticket, Err(ServerError::overloaded()));
        }
        let message = WorkerMessage::Forward { from: self.parts.id, ticket, tenant, request, deadline };
        if let Err(failure) = self.parts.inboxes[core.index()].send(message) {
            self.on_outcome(ticket, Err(failure));
        }
    }

    #[inline(always)]
    pub(super) fn start_request(&mut self, origin: Origin, tenant: Tenant, request: Request, deadline: Instant) {
        let id = self.track(origin, &request, None);
        if self.phase != Phase::Serving {
            return self.on_outcome(id, Err(ServerError::ShuttingDown));
        }
        if deadline <= self.now.instant {
            // This worker was paused or stuck while the request was in its inbox.
            let waited_ms = u32::try_from(self.now.instant.since(deadline).as_millis()).unwrap_or(u32::MAX);
            return self.on_outcome(id, Err(ServerError::TooLate { waited_ms }));
        }
        if !self.try_charge(id, tenant, &request) {
            return self.on_outcome(id, Err(ServerError::overloaded()));
        }
        if matches!(request, Request::ListKeys(_)) {
            return self.enqueue_page(id, tenant, request, deadline);
        }
        self.feed(Input::Request { id, request, deadline });
    }

    #[inline(always)]
    fn track(&mut self, origin: Origin, request: &Request, given_up: Option<Instant>) -> RequestId {
        let (kind, class) = (OperationKind::of(request), DeadlineClass::of(request.timeout()));
        self.requests.insert(InFlight {
            origin,
            kind,
            class,
            started_at: self.now.instant,
            forward_deadline: given_up,
            charge: None,
        })
    }

    /// Completes a request, whether it ran on this worker or was forwarded to another.
    pub(super) fn on_outcome(&mut self, id: RequestId, outcome: Outcome) {
        let InFlight { origin, kind, class, started_at: begun, forward_deadline: given_up, charge } =
            self.requests.remove(id);
        if let Some(charge) = charge {
            self.release(charge);
        }
        let took = self.now.instant.since(begun);
        if !matches!(origin, Origin::Worker(..)) {
            self.parts.metrics.record_operation(kind, class, &outcome, took);
        }
        // A forwarded request is sampled by the worker that served it.
        if given_up.is_none() && kind.is_single_key() {
            self.parts.driver.record_reply(&outcome, took);
        }
        match origin {
            Origin::Connection(connection, call) => self.send(&connection, call, &ClientResponse::Single(outcome)),
            Origin::Batch(number, at) => self.complete_batch_item(number, at, outcome),
            Origin::Worker(from, ticket) => {
                // If that worker has exited, the node is shutting down and nobody is waiting.
                let _ = self.parts.inboxes[from.index()].send(WorkerMessage::Response { ticket, outcome });
            }
            Origin::Control(answer) => {
                // The HTTP client may have disconnected.
                let _ = answer.send(outcome);
            }
        }
    }

    fn send(&mut self, connection: &Rc<Connection>, id: CorrelationId, answer: &ClientResponse) {
        let account = connection.account();
        let cramped = self.is_response_memory_full(account)
            && (connection.is_behind() || SMALL_RESPONSE_BYTES < value_bytes(answer));
        let bytes = if cramped {
            connection.respond_to_client(id, &without_values(answer))
        } else {
            connection.respond_to_client(id, answer)
        };
        self.response_memory.charge(account, bytes);
        self.mark_dirty(connection);
    }

    pub(super) fn mark_dirty(&mut self, connection: &Rc<Connection>) {
        if connection.mark_dirty() {
            self.dirty.push(Rc::clone(connection));
        }
    }
}

fn value_bytes(answer: &ClientResponse) -> usize {
    match answer {
        ClientResponse::Single(Ok(Reply::Keys(page))) => page.keys.iter().map(|key| key.as_bytes().len()).sum(),
        ClientResponse::Single(outcome) => batch::value_bytes(outcome),
        ClientResponse::Batch(outcomes) => outcomes.iter().map(batch::value_bytes).sum(),
        ClientResponse::Pong | ClientResponse::Info(_) | ClientResponse::Ring(_) => 0,
    }
}

/// Replaces the values and keys in a response by overload errors. Clients can retry reads; the result of a write is
/// always sent.
fn without_values(answer: &ClientResponse) -> ClientResponse {
    let refused = |outcome: &Outcome| match outcome {
        Ok(Reply::Read(_) | Reply::Siblings(_) | Reply::Keys(_)) => Err(ServerError::overloaded()),
        other => other.clone(),
    };
    match answer {
        ClientResponse::Single(outcome) => ClientResponse::Single(refused(outcome)),
        ClientResponse::Batch(outcomes) => ClientResponse::Batch(outcomes.iter().map(refused).collect()),
        other => other.clone(),
    }
}
