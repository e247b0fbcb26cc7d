//! Per-tenant budgets for shared resources, such as memory for bodies. A request over budget waits, with a timeout.
//! While it waits for memory, it evicts [slow transfers](sloop_runtime::slow_transfers).

#![expect(clippy::disallowed_types, reason = "the front-end threads share these budgets, and no shard uses them")]

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use sloop_replication::io::tenant::Tenant;
use sloop_runtime::fair::{Limiter, Permit};
use sloop_runtime::slow_transfers::{CHECK_INTERVAL, SlowTransfers, Transfer};
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::message::{Refusal, ServerError};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::Result;

/// Timeout for acquiring a permit. By then, the client has probably given up.
const ACQUIRE_TIMEOUT: Duration = DEFAULT_TIMEOUT;

/// Responses up to this size reserve no memory, because the connection limit already bounds their total.
const MAX_UNRESERVED_RESPONSE_BYTES: usize = 16 * 1_024;

/// A limited resource, and the transfers that hold some of it. Clones refer to the same resource.
#[derive(Clone, Debug)]
pub(super) struct Resource {
    limiter: Limiter,
    transfers: Arc<Mutex<Transfers>>,
}

#[derive(Debug, Default)]
struct Transfers {
    open: BTreeMap<u64, OpenTransfer>,
    next_id: u64,
    slow: SlowTransfers,
    checked_at: Option<Instant>,
}

#[derive(Debug)]
struct OpenTransfer {
    tenant: Tenant,
    bytes: usize,
    progress: Arc<Progress>,
    /// The count of `progress` before the first byte of this transfer.
    offset: usize,
}

/// Counts the bytes transferred to or from a client, and signals when the transfer is evicted for being slow.
#[derive(Debug, Default)]
pub(super) struct Progress {
    bytes: AtomicUsize,
    eviction: Notify,
}

/// A guard that keeps a transfer registered for eviction until it is dropped.
#[derive(Debug)]
pub(super) struct Evictable {
    resource: Resource,
    id: u64,
}

/// The memory of a response.
#[derive(Debug)]
pub(super) struct Reservation {
    _permit: Permit,
    _evictable: Evictable,
}

impl Progress {
    pub(super) fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Waits until the transfer has to be abandoned.
    pub(super) async fn evicted(&self) {
        self.eviction.notified().await;
    }
}

impl Resource {
    pub(super) fn new(capacity: usize) -> Resource {
        Resource { limiter: Limiter::new(capacity), transfers: Arc::default() }
    }

    /// Evicts the slow transfers whose memory is wanted, unless another waiting request has just checked them.
    fn evict_slow_transfers(&self) {
        let mut transfers = self.lock();
        let Transfers { open, slow, checked_at, .. } = &mut *transfers;
        if checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
            return;
        }
        *checked_at = Some(Instant::now());
        let started = open.iter().filter_map(|(id, OpenTransfer { tenant, bytes, progress, offset })| {
            let moved_bytes = progress.bytes.load(Relaxed).wrapping_sub(*offset);
            let remaining_bytes = bytes.saturating_sub(moved_bytes);
            // Until its first byte is sent, a response waits for this node and not for the client.
            (moved_bytes > 0).then_some(Transfer {
                id: *id,
                tenant: *tenant,
                held_bytes: *bytes,
                moved_bytes,
                remaining_bytes,
            })
        });
        let evicted = slow.check(started, |tenant| self.limiter.wanted_from(tenant));
        if !evicted.is_empty() {
            self.limiter.prefer_newest_waiters();
        }
        for transfer in evicted.iter().filter_map(|id| open.remove(id)) {
            transfer.progress.eviction.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Transfers> {
        self.transfers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Evictable {
    fn drop(&mut self) {
        self.resource.lock().open.remove(&self.id);
    }
}

/// One tenant's share of a resource, for a request of one connection.
#[derive(Clone, Debug)]
pub(super) struct Budget<'a> {
    resource: &'a Resource,
    tenant: Tenant,
    /// The output of the connection.
    output: &'a Arc<Progress>,
}

impl<'a> Budget<'a> {
    pub(super) fn new(resource: &'a Resource, tenant: Tenant, output: &'a Arc<Progress>) -> Budget<'a> {
        Budget { resource, tenant, output }
    }

    /// Reserves `amount`, or fails with [`ServerError::Overloaded`] after the timeout.
    pub(super) async fn acquire(&self, amount: usize) -> Result<Permit> {
        self.acquire_until(Instant::now() + ACQUIRE_TIMEOUT, amount).await
    }

    /// Registers a transfer for which `bytes` are reserved, and whose `progress` starts now.
    pub(super) fn start_transfer(&self, bytes: usize, progress: &Arc<Progress>) -> Evictable {
        let mut transfers = self.resource.lock();
        let id = transfers.next_id;
        transfers.next_id += 1;
        let offset = progress.bytes.load(Relaxed);
        transfers.open.insert(id, OpenTransfer { tenant: self.tenant, bytes, progress: Arc::clone(progress), offset });
        Evictable { resource: self.resource.clone(), id }
    }

    /// Reads the data for a response, and reserves as many bytes as `size` returns for it. If the reservation has to
    /// wait, the data is dropped and read again afterwards, because waiting requests would otherwise hold unlimited
    /// memory.
    pub(super) async fn read<T, F: Future<Output = Result<T>>>(
        &self,
        read: impl Fn() -> F,
        size: impl Fn(&T) -> usize,
    ) -> Result<(T, Option<Reservation>)> {
        let mut deadline = None;
        let mut reserved: Option<(usize, Permit)> = None;
        loop {
            let data = read().await?;
            let bytes = size(&data);
            if bytes <= MAX_UNRESERVED_RESPONSE_BYTES {
                return Ok((data, None));
            }
            // The data may have grown since it was last read.
            let sufficient = reserved.filter(|(amount, _)| *amount >= bytes).map(|(_, permit)| permit);
            if let Some(permit) = sufficient.or_else(|| self.resource.limiter.try_acquire(self.tenant, bytes)) {
                let reservation = Reservation { _permit: permit, _evictable: self.start_transfer(bytes, self.output) };
                return Ok((data, Some(reservation)));
            }
            drop(data);
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + ACQUIRE_TIMEOUT);
            reserved = Some((bytes, self.acquire_until(deadline, bytes).await?));
        }
    }

    async fn acquire_until(&self, deadline: Instant, amount: usize) -> Result<Permit> {
        let mut permit = pin!(self.resource.limiter.acquire(self.tenant, amount));
        loop {
            match timeout(CHECK_INTERVAL, &mut permit).await {
                Ok(permit) => return Ok(permit),
                Err(_elapsed) if Instant::now() < deadline => self.resource.evict_slow_transfers(),
                Err(_elapsed) => {
                    return Err(
                        ServerError::Overloaded { retry_after_ms: 1_000, cause: Some(Refusal::HttpLimit) }.into()
                    );
                }
            }
        }
    }
}

/// A body that holds a permit until it has been sent or dropped. hyper drops a body as soon as it has queued the last
/// frame, so each frame shares ownership of the permit.
pub(super) struct PermitBody<T> {
    body: Body,
    permit: Arc<T>,
}

struct PermitFrame<T> {
    data: Bytes,
    _permit: Arc<T>,
}

impl<T> AsRef<[u8]> for PermitFrame<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Returns `data` as a frame that holds `permit` until it has been sent or dropped.
pub(super) fn hold_until_dropped<T: Send + Sync + 'static>(data: Bytes, permit: Arc<T>) -> Bytes {
    Bytes::from_owner(PermitFrame { data, _permit: permit })
}

/// Returns `body`, which holds the reservation, if there is one, until it has been sent or dropped.
pub(super) fn reserved_body(body: impl Into<Body>, reservation: Option<Reservation>) -> Body {
    match reservation {
        Some(reservation) => Body::new(PermitBody::new(body, reservation)),
        None => body.into(),
    }
}

impl<T> PermitBody<T> {
    pub(super) fn new(body: impl Into<Body>, permit: T) -> PermitBody<T> {
        PermitBody::shared(body.into(), Arc::new(permit))
    }

    /// Creates a body that shares its permit.
    pub(super) fn shared(body: Body, permit: Arc<T>) -> PermitBody<T> {
        PermitBody { body, permit }
    }
}

impl<T: Send + Sync + 'static> HttpBody for PermitBody<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        frame.map_ok(|frame| frame.map_data(|data| hold_until_dropped(data, Arc::clone(&self.permit))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{poll_fn, ready};

    use super::*;

    #[tokio::test]
    async fn waiting_response_holds_no_data() {
        let (memory, output) = (Resource::new(100_000), Arc::default());
        let value = Arc::new(());
        let budget = Budget::new(&memory, Tenant::SOLE, &output);
        let other = memory.limiter.try_acquire(Tenant::SOLE, 60_000).unwrap();
        let mut response = pin!(budget.read(|| ready(Ok(Arc::clone(&value))), |_| 60_000));

        assert!(poll_fn(|cx| Poll::Ready(response.as_mut().poll(cx).is_pending())).await);
        assert_eq!(Arc::strong_count(&value), 1);

        drop(other);
        assert!(matches!(response.await, Ok((_, Some(_)))));
    }
}
