//! The clock that workers use. It is their only source of time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use sloop_wire::types::{Instant, Now, WallTime};

/// The monotonic clock and the wall clock of one process. All copies agree, so workers can exchange deadlines.
///
/// The monotonic clock is `CLOCK_BOOTTIME`, which unlike [`std::time::Instant`] keeps running while the machine is
/// suspended.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Duration,
}

impl Clock {
    /// Starts a monotonic clock at zero.
    pub fn start() -> Clock {
        Clock { started: time_since_boot() }
    }

    pub fn instant(&self) -> Instant {
        Instant(
            u64::try_from(time_since_boot().saturating_sub(self.started).as_micros()).expect("584 thousand years fit"),
        )
    }

    #[expect(clippy::disallowed_methods, reason = "this is where time comes from")]
    pub fn now(&self) -> Now {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let wall = WallTime(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX));
        Now { instant: self.instant(), wall }
    }
}

fn time_since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// Returns the CPU time that the calling thread has used.
pub(crate) fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}
