//! A tenant's share of a resource that all requests use. A request that exceeds the share waits for a limited time.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use sloop_runtime::fair::{Limiter, Permit, Tenant};
use sloop_wire::message::Failure;
use tokio::time::timeout;

use super::Result;

/// Longest wait for a permit. After this time, clients have given up.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The share of one tenant.
#[derive(Clone, Debug)]
pub(super) struct Budget {
    limiter: Limiter,
    tenant: Tenant,
}

impl Budget {
    pub(super) fn new(limiter: &Limiter, tenant: Tenant) -> Budget {
        Budget { limiter: limiter.clone(), tenant }
    }

    /// Whether a request of any tenant is waiting.
    pub(super) fn is_short(&self) -> bool {
        self.limiter.has_waiters()
    }

    /// Reserves `amount`, or fails as overloaded.
    pub(super) async fn take(&self, amount: usize) -> Result<Permit> {
        let permit = timeout(WAIT_MAX, self.limiter.acquire(self.tenant, amount)).await;
        permit.map_err(|_elapsed| Failure::Overloaded { retry_after_ms: 1_000 }.into())
    }
}

/// A body that releases something when it was sent or dropped. hyper drops a body as soon as it has queued the last
/// frame, so each frame shares the ownership.
pub(super) struct Held<T> {
    body: Body,
    held: Arc<T>,
}

struct HeldFrame<T> {
    data: Bytes,
    _held: Arc<T>,
}

impl<T> AsRef<[u8]> for HeldFrame<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl<T> Held<T> {
    pub(super) fn new(body: impl Into<Body>, held: T) -> Held<T> {
        Held { body: body.into(), held: Arc::new(held) }
    }
}

impl<T: Send + Sync + 'static> HttpBody for Held<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        let hold = |data| Bytes::from_owner(HeldFrame { data, _held: Arc::clone(&self.held) });
        frame.map_ok(|frame| frame.map_data(hold))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
