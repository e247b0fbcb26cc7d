//! Routes client requests to the worker that serves their partition, and sends the responses back.
//!
//! This module fails requests that time out in a queue or after being forwarded to another worker. Once a request has
//! started, the shard's coordinator enforces its deadline.

use std::rc::Rc;
use std::time::Duration;

use sloop_replication::ids::{ClusterVersion, RequestId};
use sloop_replication::io::Input;
use sloop_replication::io::arrival::{Arrival, SentAt};
use sloop_replication::io::store::LocalStore as _;
use sloop_replication::io::tenant::Tenant;
use sloop_resp::Attempt;
use sloop_store::driver::{ShardDriver, is_load_sampled};
use sloop_wire::frame::CorrelationId;
use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::message::{
    ClientRequest, ClientResponse, NodeInfo, Outcome, Refusal, Reply, Request, ServerError, validate_batch,
};
use sloop_wire::response::{key_bytes, value_bytes};
use sloop_wire::types::Instant;
use slotmap::DefaultKey;

use super::handle::RESPONSE_GRACE;
use super::in_flight::{InFlight, Origin};
use super::mailbox::WorkerMessage;
use super::{Phase, Worker};
use crate::metrics::worker::{DeadlineClass, OperationKind};
use crate::net::audit::log_bulk_delete;
use crate::net::auth::Permission;
use crate::net::batch::Batch;
use crate::net::inbound::{Connection, ReceivedRequest, RequestTag};
use crate::net::redis::Context;

/// Maximum size of the values that are still sent while the response memory is full. Clients that are behind on reading
/// their responses get no values at all.
pub(super) const SMALL_RESPONSE_BYTES: usize = 64 * 1024;

impl Worker {
    /// Starts a request that has arrived on a connection.
    pub fn on_received_request(&mut self, connection: &Rc<Connection>, request: Box<ReceivedRequest>) {
        match *request {
            ReceivedRequest::Binary(tag, ClientRequest::Single(request)) => match connection.check(&request) {
                Err(error) => self.send(connection, tag, &ClientResponse::Single(Err(error))),
                Ok(()) => {
                    let delay = connection.queueing_delay(self.now.instant, &request);
                    self.route_binary(Origin::Binary(Rc::clone(connection), tag), connection, request, delay);
                }
            },
            ReceivedRequest::Binary(tag, ClientRequest::Batch(requests)) => {
                match validate_batch(&requests, self.parts.driver.shard.cluster_time()) {
                    Ok(()) => self.start_batch(connection, tag, requests),
                    Err(error) => self.send(connection, tag, &ClientResponse::Single(Err(error))),
                }
            }
            ReceivedRequest::Binary(tag, ClientRequest::Ping) => self.send(connection, tag, &ClientResponse::Pong),
            ReceivedRequest::Binary(tag, ClientRequest::AnnounceDelete { prefix_bytes }) => {
                let (command, scope) = match prefix_bytes {
                    0 => ("del --all", "all keys".to_owned()),
                    _ => ("del --prefix", format!("a prefix of {prefix_bytes} bytes")),
                };
                log_bulk_delete(command, &scope, connection.access().as_deref(), connection.peer);
                self.send(connection, tag, &ClientResponse::Pong);
            }
            ReceivedRequest::Binary(tag, ClientRequest::AnnounceBackup) => match self.record_backup(connection) {
                Ok(()) => self.send(connection, tag, &ClientResponse::Pong),
                Err(error) => self.send(connection, tag, &ClientResponse::Single(Err(error))),
            },
            ReceivedRequest::Binary(tag, ClientRequest::Info) => {
                let uptime_ms = self.now.instant.0 / 1_000;
                let time_ms = self.parts.driver.shard.view().clock.time_at(self.now).0;
                let info = NodeInfo { uptime_ms, time_ms, ..self.parts.info.clone() };
                self.send(connection, tag, &ClientResponse::Info(info));
            }
            ReceivedRequest::Binary(tag, ClientRequest::Ring { known, wants_regions }) => {
                let map = self.parts.driver.shard.view().ring_map(known, wants_regions);
                self.send(connection, tag, &ClientResponse::Ring(map));
            }
            ReceivedRequest::Redis(attempt) => self.on_redis_request(connection, attempt),
            ReceivedRequest::Peer(id, envelope) => self.on_peer_request(connection, id, envelope),
            ReceivedRequest::Probe(id, probe) => self.on_probe(connection, id, probe),
        }
    }

    /// Records the time of a backup. A client that could not have taken one must not silence the alert.
    fn record_backup(&self, connection: &Connection) -> Result<(), ServerError> {
        let access = connection.access().clone().ok_or(ServerError::Unauthorized)?;
        access.require(Permission::Read)?;
        access.require_all_keys()?;
        let now = self.parts.driver.shard.view().clock.time_at(self.now);
        self.parts.metrics.last_backup.set((now.0 / 1_000) as f64);
        Ok(())
    }

    /// Routes a request of a Redis session, unless it is forbidden or has been abandoned.
    #[inline(always)]
    fn on_redis_request(&mut self, connection: &Rc<Connection>, attempt: Attempt) {
        let Attempt { position, mut request, started_at, followers } = attempt;
        if let Err(error) = connection.check(&request) {
            return self.send_to_redis(connection, position, Err(error));
        }
        for _ in 0..followers {
            self.hot_keys.record(self.now.instant, request.key().expect("the commands share a key"));
        }
        let origin = Origin::Redis(Rc::clone(connection), position);
        let checked = connection.check_abandoned(&request, self.now.instant.since(started_at));
        // A Redis client cannot choose a deadline, and any command may have to send a large value over a slow link.
        // After a stall or without a majority, it still fails after the default timeout.
        if request.key().is_some()
            && let Some(options) = request.options_mut()
        {
            options.timeout_ms = MAX_TIMEOUT.as_millis() as u32;
        }
        let arrival = Arrival {
            first_sent: SentAt::before(started_at, Duration::ZERO),
            can_fail_over: false,
            returns_after: Arrival::returns_after(self.now.instant, self.now.instant.since(started_at)),
            ..Arrival::fresh(self.now.instant, request.timeout())
        };
        match checked {
            Ok(()) => self.route_request(origin, connection.tenant(), request, arrival),
            Err(error) => self.fail_request(origin, &request, arrival, error),
        }
    }

    /// Rejects a frame that is not a valid request. The connection stays open, because later frames can still be read.
    pub fn on_malformed(&mut self, connection: &Rc<Connection>, id: CorrelationId, error: &ServerError) {
        self.parts.metrics.malformed_frames.increment(1);
        self.on_buffered(connection, connection.reject_malformed(id, error));
    }

    /// Sends the error that precedes closing a connection, with correlation id 0.
    pub fn send_fatal_error(&mut self, connection: &Rc<Connection>, error: &ServerError) {
        self.on_malformed(connection, CorrelationId::NONE, error);
        self.flush();
    }

    /// Tells the other side of an idle connection to send no more requests. Redis has no such message.
    pub fn announce_shutdown(&mut self, connection: &Rc<Connection>) {
        match connection.reject_malformed(CorrelationId::NONE, &ServerError::ShuttingDown) {
            0 => connection.close(),
            bytes => self.on_buffered(connection, bytes),
        }
        self.flush();
    }

    /// Times out forwarded requests. They fail with an unmet quorum, because the other worker may have done the write.
    pub(super) fn expire_forwarded(&mut self) {
        let now = self.now.instant;
        while let Some(id) = self.requests.next_expired(now) {
            self.on_outcome(id, Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
        }
    }

    /// Starts the items of a batch. An item that the client's access token does not permit fails immediately.
    fn start_batch(&mut self, connection: &Rc<Connection>, tag: RequestTag, requests: Vec<Request>) {
        let delay = requests.first().map_or(Duration::ZERO, |first| connection.queueing_delay(self.now.instant, first));
        let batch_key = self.batches.insert(Batch::new(Rc::clone(connection), tag, requests.len()));
        if requests.is_empty() {
            self.complete_batch(batch_key);
        }
        self.prefetch(requests.iter().filter_map(Request::key));
        for (index, request) in requests.into_iter().enumerate() {
            match connection.check(&request) {
                Ok(()) => self.route_binary(Origin::Batch(batch_key, index), connection, request, delay),
                Err(error) => self.complete_batch_item(batch_key, index, Err(error)),
            }
        }
    }

    fn complete_batch_item(&mut self, batch_key: DefaultKey, index: usize, outcome: Outcome) {
        let batch = self.batches.get_mut(batch_key).expect("a batch outlives its items");
        if batch.on_outcome(index, outcome) {
            self.complete_batch(batch_key);
        }
    }

    fn complete_batch(&mut self, batch_key: DefaultKey) {
        let batch = self.batches.remove(batch_key).expect("a batch completes once");
        let (connection, tag, response) = batch.into_response();
        self.send(&connection, tag, &response);
    }

    /// Routes a request of the binary protocol that has been queued for `delay`, unless it has been abandoned.
    #[inline(always)]
    fn route_binary(&mut self, origin: Origin, connection: &Connection, request: Request, delay: Duration) {
        let arrival = Arrival::new(self.now.instant, &request, delay);
        match connection.check_abandoned(&request, Duration::ZERO) {
            Ok(()) => self.route_request(origin, connection.tenant(), request, arrival),
            Err(error) => self.fail_request(origin, &request, arrival, error),
        }
    }

    /// Fails a request that has not started, and counts it in the metrics.
    pub(super) fn fail_request(&mut self, origin: Origin, request: &Request, arrival: Arrival, error: ServerError) {
        let id = self.track(origin, request, arrival, None);
        self.on_outcome(id, Err(error));
    }

    /// Refuses a request that has not reached its shard.
    pub(super) fn refuse(&mut self, id: RequestId, cause: Refusal) {
        let error = self.parts.metrics.record_refusal(cause);
        self.on_outcome(id, Err(error));
    }

    /// Starts or forwards a request, unless its client has already timed out.
    #[inline(always)]
    pub(super) fn route_request(&mut self, origin: Origin, tenant: Tenant, request: Request, arrival: Arrival) {
        if let Some(key) = request.key().filter(|key| !key.is_claim()) {
            self.hot_keys.record(self.now.instant, key);
        }
        if let Err(error) = arrival.check(self.now.instant, &request) {
            return self.fail_request(origin, &request, arrival, error);
        }
        let core = self.parts.cores.core_of(request.partition(self.parts.ring));
        if core == self.parts.id {
            return self.start_request(origin, tenant, request, arrival);
        }
        let id = self.track(origin, &request, arrival, Some(arrival.deadline + RESPONSE_GRACE));
        if !self.try_charge(id, tenant, &request) {
            return self.refuse(id, Refusal::RequestMemory);
        }
        self.requests.mark_withdrawable(id, &request, core, tenant);
        self.parts.metrics.cross_core_client_requests.increment(1);
        let message =
            WorkerMessage::Forward { from: self.parts.id, id, tenant, request, sent_at: self.now.instant, arrival };
        if let Err(error) = self.parts.inboxes[core.index()].send(message) {
            self.on_outcome(id, Err(error));
        }
    }

    #[inline(always)]
    pub(super) fn start_request(&mut self, origin: Origin, tenant: Tenant, request: Request, arrival: Arrival) {
        let id = self.track(origin, &request, arrival, None);
        if self.phase != Phase::Serving {
            return self.on_outcome(id, Err(ServerError::ShuttingDown));
        }
        let ShardDriver { shard, engine, .. } = &self.parts.driver;
        if shard.is_queue_full(self.now.instant, engine.merkle_trees(), tenant, &request, &arrival) {
            self.record_tenant(tenant);
            return self.refuse(id, Refusal::Queue);
        }
        if !self.try_charge(id, tenant, &request) {
            return self.refuse(id, Refusal::RequestMemory);
        }
        if matches!(request, Request::ListKeys(_) | Request::Changes(_)) {
            return self.enqueue_page(id, tenant, request, arrival);
        }
        self.requests.mark_withdrawable(id, &request, self.parts.id, tenant);
        self.feed_shard(Input::Request { id, tenant, request, arrival });
    }

    #[inline(always)]
    fn track(
        &mut self,
        origin: Origin,
        request: &Request,
        arrival: Arrival,
        forward_deadline: Option<Instant>,
    ) -> RequestId {
        let (kind, class) = (OperationKind::of(request), DeadlineClass::of(request.timeout()));
        self.requests.insert(InFlight {
            origin,
            kind,
            class,
            key: request.key().cloned(),
            started_at: self.now.instant,
            sent: arrival.sent,
            first_sent: arrival.first_sent,
            may_wait: request.may_wait(),
            // A forwarded request is sampled by the worker that serves it.
            is_sampled: forward_deadline.is_none() && is_load_sampled(request),
            forward_deadline,
            charge: None,
        })
    }

    /// Completes a request, whether it ran on this worker or was forwarded to another.
    pub(super) fn on_outcome(&mut self, id: RequestId, outcome: Outcome) {
        let request = self.requests.remove(id);
        self.attribute(&request, &outcome);
        let InFlight { origin, kind, class, started_at, is_sampled, charge, .. } = request;
        if let Some(charge) = charge {
            self.release(charge);
        }
        let latency = self.now.instant.since(started_at);
        if !matches!(origin, Origin::Worker(..)) {
            self.parts.metrics.record_operation(kind, class, &outcome, latency);
        }
        if is_sampled {
            self.parts.driver.record_reply(id, &outcome, latency);
        }
        match origin {
            Origin::Binary(connection, tag) => {
                if let Err(ServerError::Overloaded { cause: Some(Refusal::Queue | Refusal::RequestMemory), .. }) =
                    outcome
                {
                    connection.on_shed();
                }
                self.send(&connection, tag, &ClientResponse::Single(outcome));
            }
            Origin::Redis(connection, position) => self.send_to_redis(&connection, position, outcome),
            Origin::Batch(batch_key, index) => self.complete_batch_item(batch_key, index, outcome),
            Origin::Worker(from, id) => {
                // If that worker has exited, the node is shutting down and nobody is waiting.
                let _ = self.parts.inboxes[from.index()].send(WorkerMessage::Response { id, outcome });
            }
            Origin::Control(reply, Some(client)) => self.http_replies.push(&client.thread, reply, outcome),
            Origin::Control(reply, None) => {
                // The requester may have timed out.
                let _ = reply.send(outcome);
            }
        }
    }

    #[inline(always)]
    fn send_to_redis(&mut self, connection: &Rc<Connection>, position: u64, outcome: Outcome) {
        let must_shed = self.must_shed(connection, value_bytes(&outcome) + key_bytes(&outcome));
        let bytes = connection.respond_to_redis(self.redis_context(), position, outcome, must_shed);
        self.on_buffered(connection, bytes);
    }

    /// Returns what a Redis session needs to know about this worker.
    pub(super) fn redis_context(&self) -> Context<'_> {
        Context {
            now: self.now.instant,
            cluster_time: self.parts.driver.shard.view().clock.time_at(self.now),
            ring: self.parts.ring,
            metrics: &self.parts.metrics,
            memory_bytes: self.resident_memory.bytes(),
            is_throttled: false,
            is_congested: false,
            has_lists: self.parts.driver.shard.view().version >= ClusterVersion::SIXTH,
        }
    }

    /// Returns whether there is no memory for the values of a response, which counts as a refusal.
    #[inline]
    fn must_shed(&mut self, connection: &Connection, value_bytes: usize) -> bool {
        let must_shed = if value_bytes > SMALL_RESPONSE_BYTES {
            !self.response_memory.has_room_for(connection.account, value_bytes)
        } else {
            value_bytes > 0 && self.is_response_memory_full(connection.account) && connection.has_response_backlog()
        };
        if must_shed {
            self.parts.metrics.record_refusal(Refusal::ResponseMemory);
            // Slow clients make room for the retry, unless this client is behind itself.
            if !connection.has_unsent_responses() {
                self.response_memory.enqueue(connection.account, value_bytes, ());
            }
        }
        must_shed
    }

    fn send(&mut self, connection: &Rc<Connection>, tag: RequestTag, response: &ClientResponse) {
        let bytes = if self.must_shed(connection, response_bytes(response)) {
            connection.respond_to_client(tag, &without_values(response))
        } else {
            connection.respond_to_client(tag, response)
        };
        if connection.is_shed() && !connection.has_response_backlog() {
            self.response_memory.charge(connection.account, bytes);
        } else {
            self.on_buffered(connection, bytes);
        }
    }

    /// Lets a connection catch up with the input and the responses that [shedding](Connection::on_shed) has put off.
    pub(super) fn tick_connection(&mut self, connection: &Rc<Connection>) {
        if connection.is_shed() {
            self.mark_dirty(connection);
        }
        connection.on_tick(self.is_busy());
    }

    /// Charges the bytes that a connection has buffered, and sends them at the end of the iteration.
    #[inline]
    pub(super) fn on_buffered(&mut self, connection: &Rc<Connection>, bytes: usize) {
        self.response_memory.charge(connection.account, bytes);
        self.mark_dirty(connection);
    }

    pub(super) fn mark_dirty(&mut self, connection: &Rc<Connection>) {
        if connection.mark_dirty() {
            self.dirty_connections.push(Rc::clone(connection));
        }
    }
}

fn response_bytes(response: &ClientResponse) -> usize {
    match response {
        ClientResponse::Single(outcome) => value_bytes(outcome) + key_bytes(outcome),
        ClientResponse::Batch(outcomes) => outcomes.iter().map(value_bytes).sum(),
        ClientResponse::Pong | ClientResponse::Info(_) | ClientResponse::Ring(_) => 0,
    }
}

/// Replaces the values and keys in a response with overload errors. Clients can retry reads; the result of a write is
/// always sent.
fn without_values(response: &ClientResponse) -> ClientResponse {
    let shed = |outcome: &Outcome| match outcome {
        Ok(Reply::Read(_) | Reply::Siblings(_) | Reply::Keys(_) | Reply::Changes(_)) => {
            Err(ServerError::overloaded(Refusal::ResponseMemory))
        }
        other => other.clone(),
    };
    match response {
        ClientResponse::Single(outcome) => ClientResponse::Single(shed(outcome)),
        ClientResponse::Batch(outcomes) => ClientResponse::Batch(outcomes.iter().map(shed).collect()),
        other => other.clone(),
    }
}
