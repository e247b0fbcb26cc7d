//! Per-tenant budgets for shared resources, such as memory for bodies. A request over budget waits, with a timeout.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use sloop_replication::io::tenant::Tenant;
use sloop_runtime::fair::{Limiter, Permit};
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::message::{Refusal, ServerError};
use tokio::time::{Instant, timeout_at};

use super::Result;

/// Timeout for acquiring a permit. By then, the client has probably given up.
const ACQUIRE_TIMEOUT: Duration = DEFAULT_TIMEOUT;

/// Responses up to this size reserve no memory, because the connection limit already bounds their total.
const MAX_UNRESERVED_RESPONSE_BYTES: usize = 16 * 1_024;

/// One tenant's share of a limiter.
#[derive(Clone, Debug)]
pub(super) struct Budget {
    limiter: Limiter,
    tenant: Tenant,
}

impl Budget {
    pub(super) fn new(limiter: &Limiter, tenant: Tenant) -> Budget {
        Budget { limiter: limiter.clone(), tenant }
    }

    /// Returns whether a request of any tenant is waiting.
    pub(super) fn has_waiters(&self) -> bool {
        self.limiter.has_waiters()
    }

    /// Reserves `amount`, or fails with [`ServerError::Overloaded`] after the timeout.
    pub(super) async fn acquire(&self, amount: usize) -> Result<Permit> {
        self.acquire_until(Instant::now() + ACQUIRE_TIMEOUT, amount).await
    }

    /// Reads the data for a response, and reserves as many bytes as `size` returns for it. If the reservation has to
    /// wait, the data is dropped and read again afterwards, because waiting requests would otherwise hold unlimited
    /// memory.
    pub(super) async fn read<T, F: Future<Output = Result<T>>>(
        &self,
        read: impl Fn() -> F,
        size: impl Fn(&T) -> usize,
    ) -> Result<(T, Option<Permit>)> {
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
            if let Some(permit) = sufficient.or_else(|| self.limiter.try_acquire(self.tenant, bytes)) {
                return Ok((data, Some(permit)));
            }
            drop(data);
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + ACQUIRE_TIMEOUT);
            reserved = Some((bytes, self.acquire_until(deadline, bytes).await?));
        }
    }

    async fn acquire_until(&self, deadline: Instant, amount: usize) -> Result<Permit> {
        let permit = timeout_at(deadline, self.limiter.acquire(self.tenant, amount)).await;
        permit.map_err(|_elapsed| {
            ServerError::Overloaded { retry_after_ms: 1_000, cause: Some(Refusal::HttpLimit) }.into()
        })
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

impl<T> PermitBody<T> {
    pub(super) fn new(body: impl Into<Body>, permit: T) -> PermitBody<T> {
        PermitBody { body: body.into(), permit: Arc::new(permit) }
    }
}

impl<T: Send + Sync + 'static> HttpBody for PermitBody<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        let hold = |data| Bytes::from_owner(PermitFrame { data, _permit: Arc::clone(&self.permit) });
        frame.map_ok(|frame| frame.map_data(hold))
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
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn waiting_response_holds_no_data() {
        let limiter = Limiter::new(100_000);
        let value = Arc::new(());
        let budget = Budget::new(&limiter, Tenant::SOLE);
        let other = limiter.try_acquire(Tenant::SOLE, 60_000).unwrap();
        let mut response = pin!(budget.read(|| ready(Ok(Arc::clone(&value))), |_| 60_000));

        assert!(poll_fn(|cx| Poll::Ready(response.as_mut().poll(cx).is_pending())).await);
        assert_eq!(Arc::strong_count(&value), 1);

        drop(other);
        assert!(matches!(response.await, Ok((_, Some(_)))));
    }
}
