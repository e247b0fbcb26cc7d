//! A clock for tests that combine real sockets with Tokio timers.

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;

const TICK: Duration = Duration::from_millis(1);

thread_local! {
    /// Can be upgraded as long as the task that advances the clock of this thread's runtime is running.
    static RUNNING: RefCell<Weak<()>> = const { RefCell::new(Weak::new()) };
}

/// Makes the current runtime's clock stand still while the process is stalled, so that a busy or paused machine
/// triggers no timeouts.
///
/// The clock advances by at most 1 ms per event loop iteration, and never faster than real time. Pausing Tokio's clock
/// is not enough: it would jump to the next timeout whenever all tasks wait for a socket. Further calls in the same
/// runtime have no effect.
///
/// # Panics
/// Panics outside a current-thread runtime, or if its clock is already paused.
pub fn ignore_stalls() {
    if RUNNING.with_borrow(Weak::strong_count) > 0 {
        return;
    }
    let running = Arc::new(());
    RUNNING.set(Arc::downgrade(&running));

    tokio::time::pause();
    let (sender, mut ticks) = mpsc::channel(1);
    // Tokio does not auto-advance a paused clock while a blocking task is running.
    tokio::task::spawn_blocking(move || {
        while sender.blocking_send(()).is_ok() {
            #[expect(clippy::disallowed_methods, reason = "paces the clock")]
            std::thread::sleep(TICK);
        }
    });
    tokio::spawn(async move {
        let _running = running;
        while ticks.recv().await.is_some() {
            tokio::time::advance(TICK).await;
        }
    });
}
