//! The clock of leases. Unlike Tokio's, it keeps running while the machine is suspended, as the nodes' clocks do.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The longest sleep between two readings of the clock, which bounds how late a wait ends after a suspend.
const MAX_SLEEP: Duration = Duration::from_millis(50);

/// A reading of the lease clock. It is a type of its own so that it cannot be passed to Tokio's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeaseTime(Instant);

impl LeaseTime {
    pub(super) fn now() -> LeaseTime {
        let now = Instant::now() + suspended_time();
        #[cfg(test)]
        let now = now + SIMULATED_SUSPEND.get();
        LeaseTime(now)
    }

    pub(super) fn after(self, duration: Duration) -> LeaseTime {
        LeaseTime(self.0 + duration)
    }

    pub(super) fn has_passed(self) -> bool {
        self <= LeaseTime::now()
    }

    /// Completes once this time has passed.
    pub(super) async fn wait(self) {
        while !self.has_passed() {
            sleep((self.0 - LeaseTime::now().0).min(MAX_SLEEP)).await;
        }
    }
}

#[cfg(test)]
thread_local! {
    /// Stands in for a suspend in the tests of this thread.
    pub(super) static SIMULATED_SUSPEND: std::cell::Cell<Duration> = const { std::cell::Cell::new(Duration::ZERO) };
}

/// Returns how long the machine has been suspended since the first call. The result never decreases.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
#[expect(clippy::disallowed_methods, reason = "a test may have paused Tokio's clock")]
fn suspended_time() -> Duration {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Instant;

    use rustix::time::{ClockId, clock_gettime};

    fn since_boot() -> Duration {
        #[cfg(target_vendor = "apple")]
        let clock = ClockId::Monotonic;
        #[cfg(not(target_vendor = "apple"))]
        let clock = ClockId::Boottime;
        clock_gettime(clock).try_into().unwrap_or_default()
    }

    static START: LazyLock<(Instant, Duration)> = LazyLock::new(|| (Instant::now(), since_boot()));
    static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);
    // In this order, a pause between two readings cannot pass for a suspend.
    let (started_at, boot_to_start) = *START;
    let suspended_ms = since_boot().saturating_sub(boot_to_start + started_at.elapsed()).as_millis() as u64;
    Duration::from_millis(SUSPENDED_MS.fetch_max(suspended_ms, Ordering::Relaxed).max(suspended_ms))
}

/// The monotonic clock of Windows includes a suspend.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
fn suspended_time() -> Duration {
    Duration::ZERO
}
