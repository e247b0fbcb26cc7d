//! The tasks that run beside a worker's event loop.
//!
//! The event loop blocks the thread without the executor's knowledge. So it has to know whether another task is
//! runnable, and must be woken when one becomes runnable. No executor tells it that, but the tasks' wakers do.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use crate::io::Backend;
use crate::net::notifier::Notifier;

/// Spawns tasks on the worker's executor, and tracks which of them have been woken.
pub(super) struct Tasks {
    notifier: Arc<Notifier>,
    is_runnable: Vec<Arc<AtomicBool>>,
}

impl Tasks {
    pub(super) fn new(notifier: Arc<Notifier>) -> Tasks {
        Tasks { notifier, is_runnable: Vec::new() }
    }

    /// Spawns a task. Waking it from any thread ends the worker's sleep.
    pub(super) fn spawn<B: Backend>(&mut self, task: impl Future<Output = ()> + 'static) {
        let is_runnable = Arc::new(AtomicBool::new(true));
        self.is_runnable.push(Arc::clone(&is_runnable));
        let notifier = Arc::clone(&self.notifier);
        B::spawn(async move {
            let inner = current_waker().await;
            let waker = Waker::from(Arc::new(TaskWaker { inner, is_runnable: Arc::clone(&is_runnable), notifier }));
            let mut task = pin!(async {
                task.await;
                // A wake-up after the end must clear the flag too.
                pending::<()>().await;
            });
            poll_fn(|_| {
                // A swap, so that the task sees everything that was written before the wake-up.
                is_runnable.swap(false, Ordering::SeqCst);
                task.as_mut().poll(&mut Context::from_waker(&waker))
            })
            .await;
        });
    }

    /// Returns whether a task has been woken and has not run since. If this returns false after
    /// [`Notifier::begin_sleep`], the next wake-up interrupts the sleep.
    pub(super) fn is_any_runnable(&self) -> bool {
        self.is_runnable.iter().any(|is_runnable| is_runnable.load(Ordering::SeqCst))
    }
}

/// Returns the waker of the calling task.
pub(super) async fn current_waker() -> Waker {
    poll_fn(|context| Poll::Ready(context.waker().clone())).await
}

struct TaskWaker {
    /// The executor's waker for the task.
    inner: Waker,
    is_runnable: Arc<AtomicBool>,
    notifier: Arc<Notifier>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // The flag comes first. Otherwise the task could run before it is set, and nothing would clear it.
        self.is_runnable.store(true, Ordering::SeqCst);
        self.inner.wake_by_ref();
        self.notifier.interrupt_sleep();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use futures_lite::future::yield_now;
    use sloop_wire::types::CoreId;
    use tokio::sync::oneshot;

    use super::*;
    use crate::clock::Clock;
    use crate::fixtures::TIMEOUT;
    use crate::io::Blocking;
    use crate::net::poller::Poller;

    #[test]
    fn waking_a_task_from_another_thread_ends_the_sleep() {
        let notifier = Arc::new(Notifier::new().unwrap());
        let mut poller = Poller::new(&notifier).unwrap();
        let main = async |_| {
            let mut tasks = Tasks::new(Arc::clone(&notifier));
            let (sender, receiver) = oneshot::channel();
            tasks.spawn::<Blocking>(async { receiver.await.unwrap() });
            while tasks.is_any_runnable() {
                yield_now().await;
            }

            let clock = Clock::start();
            let deadline = clock.instant() + TIMEOUT;
            poller.set_timer(TIMEOUT);
            assert!(notifier.begin_sleep());
            thread::scope(|threads| {
                threads.spawn(|| sender.send(()).unwrap());
                poller.wait();
            });
            assert!(clock.instant() < deadline, "the timer ended the sleep, not the task");
            assert!(tasks.is_any_runnable());
        };
        Blocking::run(CoreId(0), main).unwrap();
    }
}
