//! Divides a worker's memory for requests, its listing pages and its inbox between tenants.
//!
//! The worker that receives a request charges its memory. The shard that serves it decides
//! [when it starts](sloop_replication::admission).

use std::mem;
use std::time::Duration;

use sloop_replication::admission::{REQUEST_BYTES, request_charge};
use sloop_replication::ids::RequestId;
use sloop_replication::io::Input;
use sloop_replication::io::arrival::Arrival;
use sloop_replication::io::tenant::Tenant;
use sloop_wire::message::{Refusal, Request};
use sloop_wire::types::Instant;

use super::Worker;
use super::in_flight::Charge;
use super::mailbox::WorkerMessage;
use crate::fair::{FairQueue, FairShare};

/// Memory that large requests may reserve even if the process has none to spare.
const MIN_RESERVATION_BYTES: usize = 2 * 1024 * 1024;

/// Maximum number of listing pages that a worker coordinates at once. Replicas also read pages for other coordinators.
const MAX_LISTING_PAGES: usize = 16;

/// Maximum number of concurrent listing pages under contention. The scan thread works in FIFO order, so each page
/// delays other tenants.
const MAX_PAGES_CONTENDED: usize = 2;

/// Maximum number of queued forwarded requests to start per iteration, with and without contention.
pub(super) const MAX_FORWARDED_CONTENDED: usize = 64;
const MAX_FORWARDED: usize = 1_024;

/// A worker counts as contended for this long after it has switched from one tenant to another.
const CONTENTION_PERIOD: Duration = Duration::from_secs(1);

/// Each tenant's usage of one worker.
pub(super) struct TenantQuotas {
    bytes: FairShare,
    pages: FairShare<WaitingPage>,
    /// Requests from other workers, queued by tenant. The forwarding worker has already charged them.
    forwarded_requests: FairQueue<WorkerMessage>,
    last_tenant: Option<Tenant>,
    contended_until: Instant,
}

struct WaitingPage {
    id: RequestId,
    request: Request,
    arrival: Arrival,
}

impl TenantQuotas {
    /// Creates the admission state of a worker. Its requests may use `max_bytes`.
    pub(super) fn new(max_bytes: usize) -> TenantQuotas {
        TenantQuotas {
            bytes: FairShare::new(max_bytes),
            pages: FairShare::new(MAX_LISTING_PAGES),
            forwarded_requests: FairQueue::default(),
            last_tenant: None,
            contended_until: Instant::default(),
        }
    }
}

impl Worker {
    /// Records that the worker is serving this tenant, in order to detect contention.
    pub(super) fn record_tenant(&mut self, tenant: Tenant) {
        if self.admission.last_tenant.replace(tenant).is_some_and(|last| last != tenant) {
            self.admission.contended_until = self.now.instant + CONTENTION_PERIOD;
        }
    }

    /// Returns whether several tenants have used the worker recently. If so, the worker trades some throughput for
    /// latency.
    pub(super) fn is_contended(&self) -> bool {
        self.now.instant < self.admission.contended_until
    }

    /// Under contention, moves the forwarded requests from `messages` into a fair queue, and appends the next few from
    /// that queue. Otherwise a request could wait in the FIFO inbox behind thousands of another tenant's requests.
    pub(super) fn schedule_forwarded(&mut self, messages: &mut Vec<WorkerMessage>) {
        if !self.is_contended() && !self.has_queued_forwards() {
            return;
        }
        let max_started = if self.is_contended() { MAX_FORWARDED_CONTENDED } else { MAX_FORWARDED };
        let queue = &mut self.admission.forwarded_requests;
        for message in mem::replace(messages, Vec::with_capacity(messages.len())) {
            match message {
                WorkerMessage::Forward { tenant, .. } | WorkerMessage::Withdraw { tenant, .. }
                    if tenant != Tenant::SOLE =>
                {
                    queue.push(tenant, message)
                }
                other => messages.push(other),
            }
        }
        let mut started = 0;
        while started < max_started
            && let Some(message) = queue.pop()
        {
            // An expired request does not count towards the limit: it will only be rejected, and its charge may already
            // have been released.
            let is_expired =
                matches!(message, WorkerMessage::Forward { arrival, .. } if arrival.deadline <= self.now.instant);
            started += usize::from(!is_expired);
            messages.push(message);
        }
    }

    /// Returns whether forwarded requests are waiting for the next call of [`Worker::on_messages`].
    pub(super) fn has_queued_forwards(&self) -> bool {
        !self.admission.forwarded_requests.is_empty()
    }

    /// Charges a request to its tenant until it completes. Returns false if the tenant has used up its share.
    #[inline(always)]
    pub(super) fn try_charge(&mut self, id: RequestId, tenant: Tenant, request: &Request) -> bool {
        self.record_tenant(tenant);
        let bytes = request_charge(request);
        let is_admitted = self.admission.bytes.admits(tenant, bytes);
        if is_admitted {
            self.admission.bytes.charge(tenant, bytes);
            *self.requests.charge_mut(id) = Some(Charge { tenant, bytes, is_reading_page: false });
        }
        is_admitted
    }

    /// Returns whether a tenant has so many requests that its Redis connections should stop pipelining. The shards can
    /// queue more than this, so these connections slow down before any of their requests is rejected.
    #[inline]
    pub(super) fn is_congested(&self, tenant: Tenant, undispatched: usize) -> bool {
        self.admission.bytes.usage(tenant) + undispatched * REQUEST_BYTES >= self.parts.max_request_bytes / 4
    }

    /// Returns how much memory large requests may reserve. They stay in their sockets while the store has no room for
    /// them, and come one at a time while the process has outgrown its memory.
    #[inline]
    pub(super) fn reservation_limit(&self) -> usize {
        if self.parts.driver.shard.has_stalled_writes() {
            0
        } else if self.resident_memory.is_exhausted() {
            MIN_RESERVATION_BYTES
        } else {
            usize::MAX
        }
    }

    /// Releases the charge of a completed request.
    #[inline]
    pub(super) fn release(&mut self, charge: Charge) {
        self.admission.bytes.release(charge.tenant, charge.bytes);
        if charge.is_reading_page {
            self.admission.pages.release(charge.tenant, 1);
            self.start_pages();
        }
    }

    /// Queues a charged request for a listing page, and starts it as soon as the tenant's share allows.
    pub(super) fn enqueue_page(&mut self, id: RequestId, tenant: Tenant, request: Request, arrival: Arrival) {
        let capacity = if self.is_contended() { MAX_PAGES_CONTENDED } else { MAX_LISTING_PAGES };
        self.admission.pages.set_capacity(capacity);
        self.admission.pages.enqueue(tenant, 1, WaitingPage { id, request, arrival });
        self.start_pages();
        self.drain_inputs();
    }

    /// Rejects the listing requests that have timed out in the queue.
    pub(super) fn expire_pages(&mut self) {
        let now = self.now.instant;
        let mut expired = Vec::new();
        self.admission.pages.retain_waiters(|page| {
            if page.arrival.deadline <= now {
                expired.push(page.id);
            }
            page.arrival.deadline > now
        });
        for id in expired {
            self.refuse(id, Refusal::Listings);
        }
    }

    /// Starts the admitted listing pages. They are queued as inputs, because the shard may be in the middle of
    /// completing another page.
    fn start_pages(&mut self) {
        while let Some((tenant, _, WaitingPage { id, request, arrival })) = self.admission.pages.admit_next() {
            if let Some(charge) = self.requests.charge_mut(id) {
                charge.is_reading_page = true;
            }
            self.parts.driver.queue(Input::Request { id, tenant, request, arrival });
        }
    }
}
