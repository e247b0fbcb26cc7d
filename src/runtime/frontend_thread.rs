//! The front-end threads as the workers see them. Each runs a single-threaded Tokio runtime.

use std::pin::pin;
use std::task::{Context, Waker};

use tokio::runtime::Handle;

/// A handle of a front-end thread.
#[derive(Clone, Debug)]
pub struct FrontendThread(Handle);

impl FrontendThread {
    /// Returns the calling thread.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn current() -> FrontendThread {
        FrontendThread(Handle::current())
    }

    /// Has the thread run `work`, without waiting for that.
    pub(crate) fn run(&self, work: impl FnOnce() + Send + 'static) {
        self.0.spawn(async move { work() });
    }
}

impl PartialEq for FrontendThread {
    fn eq(&self, other: &FrontendThread) -> bool {
        self.0.id() == other.0.id()
    }
}

/// Calls `waker` once the other ready tasks of the calling thread have run, or at once outside a Tokio runtime.
pub(crate) fn wake_after_ready_tasks(waker: &Waker) {
    // A yield hands its waker to the runtime, which calls it even if the yield has been dropped. Tokio does not
    // guarantee that, so `deferred_wake_up_follows_the_ready_tasks` checks it.
    let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(waker));
}
