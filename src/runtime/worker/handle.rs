//! The control thread's interface to the workers, which HTTP requests go through.
//!
//! HTTP requests must not slow down the binary protocol, so their concurrency is limited and the excess is queued by
//! tenant. Each request times out at its deadline, even if its worker is stuck or has exited. Only the control thread's
//! tokio runtime polls these futures.

use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::repair::OutOfSync;
use sloop_protocol::ring::View;
use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::CoreId;
use tokio::sync::oneshot::{self, Receiver};
use tokio::time::{Instant, timeout};

use super::mailbox::{ControlMessage, ControlRequest, Mailbox};
use crate::fair::{Limiter, Tenant};
use crate::metrics::hotspots::Hotspots;
use crate::net::dial::{DialRequest, Dialed};
use crate::net::inbound::Accepted;

/// Maximum number of requests in flight. There is only one control thread, so a higher limit gains nothing.
pub const MAX_CONTROL_REQUESTS: usize = 1_024;

/// Time after a request's deadline during which its worker can still report the outcome.
pub const RESPONSE_GRACE: Duration = Duration::from_millis(250);

/// Timeout for flushing the memtables of all workers. A disk that takes longer will not recover soon.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends requests to the workers of a node. Clones share the concurrency limit.
#[derive(Clone, Debug)]
pub struct WorkerHandle {
    ring: Ring,
    cores: ShardMap,
    mailboxes: Arc<[Mailbox<ControlMessage>]>,
    permits: Limiter,
    tenant: Tenant,
}

impl WorkerHandle {
    /// Creates a handle from one mailbox per worker, in the order of their core ids.
    pub fn new(ring: Ring, cores: ShardMap, boxes: Vec<Mailbox<ControlMessage>>) -> WorkerHandle {
        assert_eq!(boxes.len(), usize::from(cores.count), "one mailbox a core");
        WorkerHandle {
            ring,
            cores,
            mailboxes: boxes.into(),
            permits: Limiter::new(MAX_CONTROL_REQUESTS),
            tenant: Tenant::SOLE,
        }
    }

    /// Returns a clone whose requests are charged to this tenant.
    #[must_use]
    pub fn for_tenant(&self, tenant: Tenant) -> WorkerHandle {
        WorkerHandle { tenant, ..self.clone() }
    }

    /// Sends a client request to the worker that serves its partition, and waits for the outcome.
    ///
    /// # Errors
    /// The error from the worker; [`ServerError::Overloaded`] if the request times out in its tenant's queue; or
    /// [`ServerError::QuorumNotMet`] if the worker does not respond by the deadline, in which case a write may still
    /// become visible.
    pub async fn request(&self, mut request: Request) -> Outcome {
        let arrived = Instant::now();
        let permit = timeout(request.timeout(), self.permits.acquire(self.tenant, 1)).await;
        let _permit = permit.map_err(|_elapsed| ServerError::overloaded())?;
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let left_ms = millis(request.timeout()).saturating_sub(millis(arrived.elapsed()));
        if let Some(terms) = request.options_mut() {
            // Zero would mean the default timeout.
            terms.timeout_ms = left_ms.max(1);
        }
        let core = self.cores.core_of(request.partition(self.ring));
        let patience = request.timeout() + RESPONSE_GRACE;
        let (answer, reply) = oneshot::channel();
        self.send_request(core, ControlRequest::Request { tenant: self.tenant, request, answer })?;
        receive_within(patience, reply).await?
    }

    /// Flushes all durable writes to the LSM tree. Fails if a flush fails or a mailbox is full.
    pub async fn checkpoint(&self) -> Result<(), ServerError> {
        for end in self.request_all(|done| ControlRequest::Checkpoint { done })? {
            receive_within(CHECKPOINT_TIMEOUT, end).await??;
        }
        Ok(())
    }

    /// Lists the partitions that differ from another replica. Fails if a mailbox is full or a worker times out.
    pub async fn out_of_sync(&self) -> Result<Vec<OutOfSync>, ServerError> {
        let mut differences = Vec::new();
        for response in self.request_all(|answer| ControlRequest::OutOfSync { answer })? {
            differences.extend(receive_within(RESPONSE_GRACE, response).await?);
        }
        Ok(differences)
    }

    /// Collects the hotspots of all workers. Fails if a mailbox is full or a worker times out.
    pub async fn hotspots(&self) -> Result<Hotspots, ServerError> {
        let mut all = Hotspots::default();
        for response in self.request_all(|answer| ControlRequest::Hotspots { answer })? {
            let Hotspots { rate, keys, partitions } = receive_within(RESPONSE_GRACE, response).await?;
            all.rate += rate;
            all.keys.extend(keys);
            all.partitions.extend(partitions);
        }
        Ok(all)
    }

    /// Sends a new cluster view to every worker. Fails if a mailbox is full, in which case the caller should retry.
    pub fn publish_view(&self, view: &Arc<View>) -> Result<(), ServerError> {
        (0..self.cores.count)
            .map(CoreId)
            .try_for_each(|core| self.send_request(core, ControlRequest::View(Arc::clone(view))))
    }

    /// Passes a connection to the worker of its slot. If the mailbox is full, closes the connection and fails.
    pub fn register_connection(&self, arrival: Accepted) -> Result<(), ServerError> {
        self.send(arrival.slot.core(), ControlMessage::Connection(arrival))
    }

    /// Reports the result of a dial request. If the mailbox is full, closes the connection and fails.
    pub fn complete_dial(&self, dial_request: &DialRequest, line: Option<Dialed>) -> Result<(), ServerError> {
        let DialRequest { from, attempt, node, core, .. } = *dial_request;
        self.send(from, ControlMessage::Dialed { node, core, attempt, line })
    }

    /// Sends a request to every worker, and returns the receivers of their responses.
    fn request_all<T>(
        &self,
        request: impl Fn(oneshot::Sender<T>) -> ControlRequest,
    ) -> Result<Vec<Receiver<T>>, ServerError> {
        let send = |core| {
            let (answer, response) = oneshot::channel();
            self.send_request(core, request(answer)).map(|()| response)
        };
        (0..self.cores.count).map(CoreId).map(send).collect()
    }

    fn send_request(&self, core: CoreId, request: ControlRequest) -> Result<(), ServerError> {
        self.send(core, ControlMessage::Request(request))
    }

    fn send(&self, core: CoreId, mail: ControlMessage) -> Result<(), ServerError> {
        self.mailboxes[core.index()].send(mail)
    }
}

/// Waits for a response. A timeout is reported as an unmet quorum, because the worker may still have done the write.
async fn receive_within<T>(patience: Duration, answer: Receiver<T>) -> Result<T, ServerError> {
    match timeout(patience, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) | Err(_) => Err(ServerError::QuorumNotMet { needed: 1, got: 0 }),
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::limits::DEFAULT_TIMEOUT;
    use sloop_wire::message::{Get, RequestOptions};
    use sloop_wire::types::Key;

    use super::*;

    fn get(deadline_ms: u32) -> Request {
        let terms = RequestOptions { timeout_ms: deadline_ms, ..RequestOptions::default() };
        Request::Get(Get { key: Key::new("a").unwrap(), options: terms, after: None })
    }

    fn door(cores: u16, box_max: usize) -> (WorkerHandle, Vec<flume::Receiver<ControlMessage>>) {
        let (senders, receivers): (Vec<_>, _) = (0..cores).map(|_| flume::bounded(box_max)).unzip();
        let boxes = senders.into_iter().map(Mailbox::from).collect();
        let door = WorkerHandle::new(Ring::new(16), ShardMap { count: cores, salt: 1 }, boxes);
        (door, receivers)
    }

    #[tokio::test(start_paused = true)]
    async fn request_to_stuck_worker_times_out() {
        let (door, _never_read) = door(1, 8);
        let before = tokio::time::Instant::now();

        let outcome = door.request(get(20)).await;

        assert_eq!(outcome, Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
        assert!(before.elapsed() < DEFAULT_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn request_to_stopped_worker_fails() {
        let (door, boxes) = door(1, 8);
        drop(boxes);
        assert_eq!(door.request(get(20)).await, Err(ServerError::ShuttingDown));
    }

    #[tokio::test(start_paused = true)]
    async fn full_mailbox_rejects_immediately() {
        let (door, _never_read) = door(1, 1);
        let first = door.request(get(20)).await;
        assert!(matches!(first, Err(ServerError::QuorumNotMet { .. })), "it lies in the box");

        assert!(matches!(door.request(get(20)).await, Err(ServerError::Overloaded { .. })));
    }
}
