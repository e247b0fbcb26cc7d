//! The clock that workers use. It is their only source of time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use sloop_wire::types::{Instant, Now, WallTime};

/// The monotonic clock and the wall clock of one process. All copies agree, so workers can exchange deadlines.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: std::time::Instant,
}

impl Clock {
    /// Starts a monotonic clock at zero.
    #[expect(clippy::disallowed_methods, reason = "this is where time comes from")]
    pub fn start() -> Clock {
        Clock { started: std::time::Instant::now() }
    }

    pub fn instant(&self) -> Instant {
        Instant(u64::try_from(self.started.elapsed().as_micros()).expect("584 thousand years fit"))
    }

    #[expect(clippy::disallowed_methods, reason = "this is where time comes from")]
    pub fn now(&self) -> Now {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let wall = WallTime(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX));
        Now { instant: self.instant(), wall }
    }
}

/// Returns the CPU time that the calling thread has used.
pub(crate) fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}
