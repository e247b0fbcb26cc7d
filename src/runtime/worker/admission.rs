//! Admission control by tenant.
//!
//! The shard and the store limit the requests, write bytes and listing pages in flight, but know nothing about tokens.
//! The shares here are below those limits, so a tenant that floods a core reaches its own limit first.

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

/// What a request in flight costs in addition to its value, in bytes.
const REQUEST_OVERHEAD_BYTES: usize = 1_024;

/// Listing pages that a core reads concurrently. The replicas also read pages for other coordinators.
const MAX_PAGES: usize = 16;

/// The same under contention. The store thread works in FIFO order, so each page in flight delays other tenants.
const MAX_PAGES_CONTENDED: usize = 2;

/// Queued requests of other cores that a turn starts: with contention, and while the queue drains afterwards.
pub(super) const MAX_FORWARDED_CONTENDED: usize = 64;
const MAX_FORWARDED: usize = 1_024;

/// A core counts as contended for this long after it has switched from one tenant to another.
const CONTENTION_PERIOD: Duration = Duration::from_secs(1);

/// The requests in flight of each tenant on one core.
pub(super) struct Admission {
    bytes: FairShare,
    /// The most that one request is charged. A value may exceed the whole share of a small core, and would otherwise
    /// exclude, and be excluded by, every other request of its tenant.
    max_charge: usize,
    pages: FairShare<WaitingPage>,
    /// Requests of other cores that wait for their tenant's turn. The forwarding core has charged them.
    forwarded: FairQueue<WorkerMessage>,
    last_tenant: Option<Tenant>,
    contended_until: Instant,
}

struct WaitingPage {
    id: RequestId,
    request: Request,
    deadline: Instant,
}

impl Admission {
    /// Creates the shares. `bytes_max` must be below the size of the log's queue.
    pub(super) fn new(bytes_max: usize) -> Admission {
        let capacity = bytes_max.min(MAX_PENDING_WRITE_BYTES);
        Admission {
            bytes: FairShare::new(capacity),
            max_charge: capacity / 2,
            pages: FairShare::new(MAX_PAGES),
            forwarded: FairQueue::default(),
            last_tenant: None,
            contended_until: Instant::default(),
        }
    }
}

impl Worker {
    /// Records that the core is working for this tenant.
    pub(super) fn record_tenant(&mut self, tenant: Tenant) {
        if self.admission.last_tenant.replace(tenant).is_some_and(|last| last != tenant) {
            self.admission.contended_until = self.now.instant + CONTENTION_PERIOD;
        }
    }

    /// Returns whether several tenants have used the core recently. It then trades some throughput for latency.
    pub(super) fn is_contended(&self) -> bool {
        self.now.instant < self.admission.contended_until
    }

    /// Under contention, moves the forwarded requests in `messages` to a fair queue, and appends those whose turn it
    /// is. In the inbox, a tenant would wait behind all the thousands of requests that another may have in flight.
    pub(super) fn schedule_forwarded(&mut self, messages: &mut Vec<WorkerMessage>) {
        if !self.is_contended() && !self.has_queued_forwards() {
            return;
        }
        let started_max = if self.is_contended() { MAX_FORWARDED_CONTENDED } else { MAX_FORWARDED };
        let queue = &mut self.admission.forwarded;
        for message in mem::replace(messages, Vec::with_capacity(messages.len())) {
            match message {
                WorkerMessage::Forward { tenant, .. } if tenant != Tenant::SOLE => queue.push(tenant, message),
                other => messages.push(other),
            }
        }
        let mut started = 0;
        while started < started_max
            && let Some(message) = queue.pop()
        {
            // An expired request is only rejected, and may no longer be charged, so it must not wait for a slot.
            let is_expired = matches!(message, WorkerMessage::Forward { deadline, .. } if deadline <= self.now.instant);
            started += usize::from(!is_expired);
            messages.push(message);
        }
    }

    /// Returns whether forwarded requests wait for the next call of [`Core::on_messages`].
    pub(super) fn has_queued_forwards(&self) -> bool {
        !self.admission.forwarded.is_empty()
    }

    /// Charges a pending request to its tenant until it ends. Returns false if the tenant has used up its share.
    #[inline(always)]
    pub(super) fn try_charge(&mut self, id: RequestId, tenant: Tenant, request: &Request) -> bool {
        // Even a sole tenant's listing pages wait for their turn, so that concurrent listings are not rejected.
        (tenant == Tenant::SOLE && !matches!(request, Request::ListKeys(_)))
            || self.try_charge_share(id, tenant, request)
    }

    fn try_charge_share(&mut self, id: RequestId, tenant: Tenant, request: &Request) -> bool {
        self.record_tenant(tenant);
        let bytes = match request {
            Request::Put(put) => (REQUEST_OVERHEAD_BYTES + put.value.len()).min(self.admission.max_charge),
            _ => REQUEST_OVERHEAD_BYTES,
        };
        let is_admitted = self.admission.bytes.try_reserve(tenant, bytes);
        if is_admitted {
            *self.requests.charge_mut(id) = Some(Charge { tenant, bytes, is_reading_page: false });
        }
        is_admitted
    }

    /// Releases the charge of a request that has ended.
    #[inline]
    pub(super) fn release(&mut self, charge: Charge) {
        self.admission.bytes.release(charge.tenant, charge.bytes);
        if charge.is_reading_page {
            self.admission.pages.release(charge.tenant, 1);
            self.start_pages();
        }
    }

    /// Starts a charged request for a listing page as soon as it is the tenant's turn.
    pub(super) fn enqueue_page(&mut self, id: RequestId, tenant: Tenant, request: Request, deadline: Instant) {
        let capacity = if self.is_contended() { MAX_PAGES_CONTENDED } else { MAX_PAGES };
        self.admission.pages.set_capacity(capacity);
        self.admission.pages.enqueue(tenant, 1, WaitingPage { id, request, deadline });
        self.start_pages();
        self.drain_inputs();
    }

    /// Rejects the pages that have waited until their deadline.
    pub(super) fn expire_pages(&mut self) {
        let (now, mut expired) = (self.now.instant, Vec::new());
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

    /// Queues the admitted pages as inputs, because the shard may be in the middle of ending another page.
    fn start_pages(&mut self) {
        while let Some((_, _, WaitingPage { id, request, deadline })) = self.admission.pages.admit_next() {
            if let Some(charge) = self.requests.charge_mut(id) {
                charge.is_reading_page = true;
            }
            self.parts.driver.queue(Input::Request { id, request, deadline });
        }
    }
}
