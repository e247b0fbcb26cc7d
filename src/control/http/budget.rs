//! Memory that all requests share. A request that needs more than is free waits for a limited time.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use sloop_wire::message::Failure;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::Result;

/// Longest wait for memory. After this time, clients have given up.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Permits count KiB, because a request can take at most `u32::MAX` permits.
const UNIT: usize = 1_024;

/// A limited number of bytes.
#[derive(Clone, Debug)]
pub(super) struct Budget {
    free: Arc<Semaphore>,
    units: usize,
}

/// Reserved bytes, until this is dropped.
pub(super) type Taken = OwnedSemaphorePermit;

impl Budget {
    pub(super) fn new(bytes: usize) -> Budget {
        let units = bytes / UNIT;
        Budget { free: Arc::new(Semaphore::new(units)), units }
    }

    /// Whether a request waits for memory, or would have to.
    pub(super) fn is_short(&self) -> bool {
        // A waiting request takes freed memory at once, piece by piece.
        self.free.available_permits() == 0
    }

    /// Reserves `bytes`, or the whole budget if that is smaller, so that no request waits for ever.
    pub(super) async fn take(&self, bytes: usize) -> Result<Taken> {
        let units = bytes.div_ceil(UNIT).min(self.units);
        let units = u32::try_from(units).expect("a budget is far below 4 TiB");
        match timeout(WAIT_MAX, Arc::clone(&self.free).acquire_many_owned(units)).await {
            Ok(taken) => Ok(taken.expect("nobody closes a budget")),
            Err(_late) => Err(Failure::Overloaded { retry_after_ms: 1_000 }.into()),
        }
    }
}

/// A body that releases something when it was sent or dropped.
pub(super) struct Held<T> {
    body: Body,
    _held: T,
}

impl<T> Held<T> {
    pub(super) fn new(body: impl Into<Body>, held: T) -> Held<T> {
        Held { body: body.into(), _held: held }
    }
}

impl<T: Unpin> HttpBody for Held<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
