//! Per-tenant admission control, which sheds load when a worker is overloaded.
//!
//! The shard and the storage engine limit the requests, write bytes and listing pages in flight, but know nothing about
//! tenants. The per-tenant shares are below those limits, so a tenant that floods a worker reaches its own limit first.

use std::mem;
use std::time::Duration;

use sloop_protocol::ids::RequestId;
use sloop_protocol::io::Input;
use sloop_protocol::limits::MAX_PENDING_WRITE_BYTES;
use sloop_wire::message::{Request, ServerError};
use sloop_wire::types::Instant;

use super::Worker;
use super::in_flight::Charge;
use super::mailbox::WorkerMessage;
use crate::fair::{FairQueue, FairShare, Tenant};

/// Bytes charged for a request in flight, in addition to its value.
const REQUEST_OVERHEAD_BYTES: usize = 1_024;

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
pub(super) struct Admission {
    bytes: FairShare,
    /// Cap on the charge for one request, in bytes. On a small node, one value may exceed a tenant's whole share, and
    /// without the cap it could not run concurrently with any other request of that tenant.
    max_charge: usize,
    pages: FairShare<WaitingPage>,
    /// Requests from other workers, queued by tenant. The forwarding worker has already charged them.
    forwarded_requests: FairQueue<WorkerMessage>,
    last_tenant: Option<Tenant>,
    contended_until: Instant,
}

struct WaitingPage {
    id: RequestId,
    request: Request,
    deadline: Instant,
}

impl Admission {
    /// Creates the admission state of a worker. `max_bytes` must be below the capacity of the WAL queue.
    pub(super) fn new(max_bytes: usize) -> Admission {
        let capacity = max_bytes.min(MAX_PENDING_WRITE_BYTES);
        Admission {
            bytes: FairShare::new(capacity),
            max_charge: capacity / 2,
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
            let is_expired = matches!(message, WorkerMessage::Forward { deadline, .. } if deadline <= self.now.instant);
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
        // Listing pages are queued even for a sole tenant, so that concurrent listings are not rejected.
        (tenant == Tenant::SOLE && !matches!(request, Request::ListKeys(_)))
            || self.try_charge_share(id, tenant, request)
    }

    fn try_charge_share(&mut self, id: RequestId, tenant: Tenant, request: &Request) -> bool {
        self.record_tenant(tenant);
        let bytes = match request.value_bytes() {
            0 => REQUEST_OVERHEAD_BYTES,
            bytes => (REQUEST_OVERHEAD_BYTES + bytes).min(self.admission.max_charge),
        };
        let is_admitted = self.admission.bytes.try_reserve(tenant, bytes);
        if is_admitted {
            *self.requests.charge_mut(id) = Some(Charge { tenant, bytes, is_reading_page: false });
        }
        is_admitted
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
    pub(super) fn enqueue_page(&mut self, id: RequestId, tenant: Tenant, request: Request, deadline: Instant) {
        let capacity = if self.is_contended() { MAX_PAGES_CONTENDED } else { MAX_LISTING_PAGES };
        self.admission.pages.set_capacity(capacity);
        self.admission.pages.enqueue(tenant, 1, WaitingPage { id, request, deadline });
        self.start_pages();
        self.drain_inputs();
    }

    /// Rejects the listing requests that have timed out in the queue.
    pub(super) fn expire_pages(&mut self) {
        let now = self.now.instant;
        let mut expired = Vec::new();
        self.admission.pages.retain_waiters(|page| {
            if page.deadline <= now {
                expired.push(page.id);
            }
            page.deadline > now
        });
        for id in expired {
            self.on_outcome(id, Err(ServerError::overloaded()));
        }
    }

    /// Starts the admitted listing pages. They are queued as inputs, because the shard may be in the middle of
    /// completing another page.
    fn start_pages(&mut self) {
        while let Some((_, _, WaitingPage { id, request, deadline })) = self.admission.pages.admit_next() {
            if let Some(charge) = self.requests.charge_mut(id) {
                charge.is_reading_page = true;
            }
            self.parts.driver.queue(Input::Request { id, request, deadline });
        }
    }
}
