//! The interface of the control and front-end threads to the workers, which HTTP requests go through.
//!
//! HTTP requests must not slow down the binary protocol, so their concurrency is limited and the excess is queued by
//! tenant. Each request times out at its deadline, even if its worker is stuck or has exited. These futures need a
//! Tokio runtime.

use std::sync::Arc;
use std::time::Duration;

use sloop_replication::io::arrival::Arrival;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::repair::OutOfSync;
use sloop_replication::ring::View;
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::message::{Outcome, Refusal, Request, ServerError};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::CoreId;
use tokio::sync::oneshot::{self, Receiver};
use tokio::time::timeout;

use super::mailbox::{ControlMessage, ControlRequest, HttpClient, Mailbox};
use crate::clock::Clock;
use crate::fair::Limiter;
use crate::metrics::hotspots::Hotspots;
use crate::net::dial::{DialRequest, Dialed};
use crate::net::inbound::Accepted;
use crate::net::inbound::client::ClientInfo;

/// Maximum number of requests in flight to one worker.
pub const MAX_CONTROL_REQUESTS: usize = 1_024;

/// Grace period after a request's deadline, during which its worker can still report the outcome.
pub const RESPONSE_GRACE: Duration = Duration::from_millis(250);

/// Timeout for flushing the memtables of all workers. A disk that takes longer will not recover soon.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a new client waits for one worker to make room for it. Its handshake has time to ask several.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends requests to the workers of a node. Clones share the concurrency limits.
#[derive(Clone, Debug)]
pub struct WorkerHandle {
    clock: Clock,
    ring: Ring,
    cores: ShardMap,
    /// Each worker's mailbox, and the permits for client requests to it.
    workers: Arc<[(Mailbox<ControlMessage>, Limiter)]>,
    client: Option<Arc<HttpClient>>,
}

impl WorkerHandle {
    /// Creates a handle from the workers' clock and their mailboxes, in the order of their core ids.
    pub fn new(clock: Clock, ring: Ring, cores: ShardMap, mailboxes: Vec<Mailbox<ControlMessage>>) -> WorkerHandle {
        assert_eq!(mailboxes.len(), usize::from(cores.count), "one mailbox per worker");
        let workers = mailboxes.into_iter().map(|mailbox| (mailbox, Limiter::new(MAX_CONTROL_REQUESTS))).collect();
        WorkerHandle { clock, ring, cores, workers, client: None }
    }

    /// Returns a clone whose requests are attributed to this client, and charged to its tenant.
    #[must_use]
    pub fn for_client(&self, client: HttpClient) -> WorkerHandle {
        WorkerHandle { client: Some(Arc::new(client)), ..self.clone() }
    }

    /// Sends a client request to the worker that serves its partition, and waits for the outcome.
    ///
    /// # Errors
    /// The error from the worker; [`ServerError::Overloaded`] if the request times out in its tenant's queue; or
    /// [`ServerError::QuorumNotMet`] if the worker does not respond by the deadline, in which case a write may still
    /// become visible.
    pub async fn request(&self, request: Request) -> Outcome {
        self.request_from(request, || None).await
    }

    /// Like [`WorkerHandle::request`], for a client that may have hung up. If so, `last_heard` returns how long
    /// ago it sent data, and its write is refused if the worker has stalled since.
    ///
    /// # Errors
    /// Those of [`WorkerHandle::request`].
    pub async fn request_from(&self, request: Request, last_heard: impl FnOnce() -> Option<Duration>) -> Outcome {
        let client = self.client.clone();
        let tenant = client.as_ref().map_or(Tenant::SOLE, |client| client.access.tenant());
        let now = self.clock.instant();
        let mut arrival = Arrival::new(now, &request, Duration::ZERO);
        // In this order, a delay between the two makes the input seem older, and not newer.
        if let Some(ago) = last_heard() {
            arrival.returns_after = now.saturating_sub(ago);
        }
        let core = self.cores.core_of(request.partition(self.ring));
        let (mailbox, permits) = &self.workers[core.index()];
        let permit = timeout(request.timeout(), permits.acquire(tenant, 1)).await;
        let _permit = permit.map_err(|_elapsed| ServerError::overloaded(Refusal::HttpLimit))?;
        let (reply, mut response) = oneshot::channel();
        mailbox.send_soon(ControlMessage::Request(ControlRequest::Request {
            tenant,
            client,
            request,
            arrival,
            reply,
        }))?;
        match timeout(arrival.deadline.since(self.clock.instant()), &mut response).await {
            Ok(received) => received.unwrap_or(Err(ServerError::QuorumNotMet { needed: 1, got: 0 })),
            // The grace period starts only now, so that a stall of the whole process does not use it up.
            Err(_elapsed) => receive_within(RESPONSE_GRACE, response).await?,
        }
    }

    /// Flushes all durable writes to the LSM tree. Fails if a flush fails or a mailbox is full.
    pub async fn checkpoint(&self) -> Result<(), ServerError> {
        for response in self.request_all(|done| ControlRequest::Checkpoint { done })? {
            receive_within(CHECKPOINT_TIMEOUT, response).await??;
        }
        Ok(())
    }

    /// Lists the partitions that differ from another replica. Fails if a mailbox is full or a worker times out.
    pub async fn out_of_sync(&self) -> Result<Vec<OutOfSync>, ServerError> {
        let mut partitions = Vec::new();
        for response in self.request_all(|reply| ControlRequest::OutOfSync { reply })? {
            partitions.extend(receive_within(RESPONSE_GRACE, response).await?);
        }
        Ok(partitions)
    }

    /// Collects the hotspots of all workers. Fails if a mailbox is full or a worker times out.
    pub async fn hotspots(&self) -> Result<Hotspots, ServerError> {
        let mut total = Hotspots::default();
        for response in self.request_all(|reply| ControlRequest::Hotspots { reply })? {
            let Hotspots { rate, keys, partitions } = receive_within(RESPONSE_GRACE, response).await?;
            total.rate += rate;
            total.keys.extend(keys);
            total.partitions.extend(partitions);
        }
        Ok(total)
    }

    /// Lists the binary protocol and Redis clients. Fails if a mailbox is full or a worker times out.
    pub async fn clients(&self) -> Result<Vec<ClientInfo>, ServerError> {
        let mut clients = Vec::new();
        for (mailbox, _) in self.workers.iter() {
            let (reply, response) = oneshot::channel();
            mailbox.send(ControlMessage::ListClients(reply))?;
            clients.extend(receive_within(DEFAULT_TIMEOUT, response).await?);
        }
        Ok(clients)
    }

    /// Has a worker count and log a refusal of the HTTP port, unless its mailbox is full.
    pub fn record_refusal(&self, cause: Refusal) {
        let _ = self.send_request(CoreId(0), ControlRequest::Refused(cause));
    }

    /// Sends a new cluster view to every worker. Fails if a mailbox is full, in which case the caller should retry.
    pub fn publish_view(&self, view: &Arc<View>) -> Result<(), ServerError> {
        for core in (0..self.cores.count).map(CoreId) {
            self.send_request(core, ControlRequest::View(Arc::clone(view)))?;
        }
        Ok(())
    }

    /// Passes a connection to the worker that it was assigned to. If the mailbox is full, closes the connection and
    /// fails.
    pub fn register_connection(&self, accepted: Accepted) -> Result<(), ServerError> {
        self.send(accepted.slot.core(), ControlMessage::Connection(accepted))
    }

    /// Has a worker evict an idle [routing connection](crate::net::slots). Returns false if it has none, or is stuck.
    pub async fn evict_routing_connection(&self, core: CoreId) -> bool {
        let (reply, response) = oneshot::channel();
        self.send(core, ControlMessage::EvictRoutingConnection(reply)).is_ok()
            && receive_within(EVICTION_TIMEOUT, response).await.unwrap_or(false)
    }

    /// Reports the result of a dial request. If the mailbox is full, closes the connections and fails.
    pub fn complete_dial(&self, request: &DialRequest, dialed: Option<[Dialed; 2]>) -> Result<(), ServerError> {
        let DialRequest { from, attempt, node, core, .. } = *request;
        self.send(from, ControlMessage::Dialed { to: (node, core), attempt, dialed })
    }

    /// Sends a request to every worker, and returns the receivers of their responses.
    fn request_all<T>(
        &self,
        request: impl Fn(oneshot::Sender<T>) -> ControlRequest,
    ) -> Result<Vec<Receiver<T>>, ServerError> {
        let mut responses = Vec::new();
        for core in (0..self.cores.count).map(CoreId) {
            let (reply, response) = oneshot::channel();
            self.send_request(core, request(reply))?;
            responses.push(response);
        }
        Ok(responses)
    }

    fn send_request(&self, core: CoreId, request: ControlRequest) -> Result<(), ServerError> {
        self.send(core, ControlMessage::Request(request))
    }

    fn send(&self, core: CoreId, message: ControlMessage) -> Result<(), ServerError> {
        let (mailbox, _) = &self.workers[core.index()];
        mailbox.send(message)
    }
}

/// Waits for a response. A timeout is reported as an unmet quorum, because the worker may still have done the write.
async fn receive_within<T>(limit: Duration, response: Receiver<T>) -> Result<T, ServerError> {
    match timeout(limit, response).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(_)) | Err(_) => Err(ServerError::QuorumNotMet { needed: 1, got: 0 }),
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Get, RequestOptions};
    use sloop_wire::types::Key;

    use super::*;

    fn get(timeout_ms: u32) -> Request {
        let options = RequestOptions { timeout_ms, ..RequestOptions::default() };
        Request::Get(Get { key: Key::new("a").unwrap(), options, after: None })
    }

    fn handle(cores: u16, capacity: usize) -> (WorkerHandle, Vec<flume::Receiver<ControlMessage>>) {
        let (senders, receivers): (Vec<_>, _) = (0..cores).map(|_| flume::bounded(capacity)).unzip();
        let mailboxes = senders.into_iter().map(Mailbox::from).collect();
        let handle = WorkerHandle::new(Clock::start(), Ring::new(16), ShardMap { count: cores, salt: 1 }, mailboxes);
        (handle, receivers)
    }

    #[tokio::test(start_paused = true)]
    async fn request_to_stuck_worker_times_out() {
        let (handle, _never_read) = handle(1, 8);
        let before = tokio::time::Instant::now();

        let outcome = handle.request(get(20)).await;

        assert_eq!(outcome, Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
        assert!(before.elapsed() < DEFAULT_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn request_to_stopped_worker_fails() {
        let (handle, mailboxes) = handle(1, 8);
        drop(mailboxes);
        assert_eq!(handle.request(get(20)).await, Err(ServerError::ShuttingDown));
    }

    #[tokio::test(start_paused = true)]
    async fn full_mailbox_rejects_immediately() {
        let (handle, _never_read) = handle(1, 1);
        let first = handle.request(get(20)).await;
        assert!(matches!(first, Err(ServerError::QuorumNotMet { .. })), "the first request stays in the mailbox");

        assert!(matches!(handle.request(get(20)).await, Err(ServerError::Overloaded { .. })));
    }
}
