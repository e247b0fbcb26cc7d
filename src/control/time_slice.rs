//! Divides the CPU time of a front-end thread equally between groups of tasks, such as the connections of each tenant.
//!
//! Tokio has no priorities. It polls ready tasks in FIFO order, so a tenant with 1,000 busy connections would get 1,000
//! times the CPU time of a tenant with one. Here, a task is polled only while it holds its group's lock. The task that
//! uses up the group's time slice yields without releasing the lock, so the whole group waits for the other groups.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::task::yield_now;
use tokio::time::Instant;

/// CPU time that a group may use before the thread polls its sockets and serves the other groups.
pub(crate) const TIME_SLICE: Duration = Duration::from_micros(100);

/// The lock of one group on one thread, around the time that the group has used of its slice.
pub(crate) type Slice = Arc<Mutex<Duration>>;

/// Runs `task` within the time slices of its group. `slice` is called before each poll, so the group may change.
pub(crate) async fn run_in_slices(slice: impl Fn() -> Slice, task: impl Future<Output = ()>) {
    let mut task = pin!(task);
    // The task has its own waker, so that a wakeup during the wait for the lock is not lost.
    let wakeup = Arc::new(Wakeup::default());
    let waker = Waker::from(Arc::clone(&wakeup));
    loop {
        let mut used = slice().lock_owned().await;
        let started = Instant::now();
        let is_finished = task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        *used += started.elapsed();
        if *used >= TIME_SLICE {
            *used = Duration::ZERO;
            yield_now().await;
        }
        drop(used);
        if is_finished {
            return;
        }
        wakeup.0.notified().await;
    }
}

#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}
