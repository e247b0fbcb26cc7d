//! The GC clock, which measures the grace period of deleted and expired keys.
//!
//! Keys expire by cluster time, which can jump: most clocks may be wrong at once, as after a power failure. A forward
//! jump must neither shorten the grace period nor destroy values that have not really expired. So this clock follows a
//! forward jump only after the node has run for a whole grace period, which gives operators time to correct the clocks.
//! It follows a backward jump at once.
//!
//! A node cannot distinguish downtime from a forward jump. It saves the GC clock in its store, and after a restart
//! accepts a gap of up to the [`expiry_delay`] as downtime, so that an ordinary restart does not delay garbage
//! collection. A longer gap counts as a jump. Without a saved time, the clock is unknown for one grace period.

use std::time::Duration;

use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::types::{Instant, WallTime};

use crate::limits::DEDUP_WINDOW;

/// Upper bound on the [`expiry_delay`]: twice the longest timeout of a request.
const MAX_EXPIRY_DELAY: Duration = MAX_TIMEOUT.saturating_mul(2);

/// Returns the shortest time for which an expired value is kept, unless the disk is full.
pub(super) fn expiry_delay(grace: Duration) -> Duration {
    MAX_EXPIRY_DELAY.min(grace / 2)
}

/// Returns how long an ordinary key is kept after its expiry, so that late retries of its writes are recognised.
pub(super) fn retry_delay(grace: Duration) -> Duration {
    DEDUP_WINDOW.min(grace)
}

/// A clock that follows cluster time, but applies forward jumps only after a grace period.
#[derive(Debug, Default)]
pub(super) struct GcClock {
    grace: Duration,
    /// The clock's last saved time before this node started.
    saved_time: Option<WallTime>,
    /// The latest accepted sample, from which the current time is extrapolated.
    base: Option<Sample>,
    /// A pending forward jump: the lowest sample since cluster time moved ahead of `base`, and when to accept it.
    pending_jump: Option<(Sample, Instant)>,
    /// Set while the first sample after startup is not trusted. Holds a substitute sample based on `saved_time`, if
    /// there is one, and the end of that period.
    startup: Option<(Option<Sample>, Instant)>,
}

/// A reading of cluster time, stored as an offset from the monotonic clock so that it can be extrapolated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    /// The clock's time at monotonic time 0, in milliseconds since the Unix epoch.
    offset_ms: i64,
}

impl Sample {
    fn new(now: Instant, time: WallTime) -> Sample {
        Sample { offset_ms: time.0.checked_signed_diff(now.0 / 1_000).unwrap_or(i64::MAX) }
    }

    fn time(self, now: Instant) -> WallTime {
        WallTime(now.0 / 1_000).offset_by(self.offset_ms)
    }
}

impl GcClock {
    /// Creates the clock. `saved_time` is its last time before the restart, if the store has one.
    pub(super) fn new(grace: Duration, saved_time: Option<WallTime>) -> GcClock {
        GcClock { grace, saved_time, ..GcClock::default() }
    }

    /// Takes a sample of cluster time.
    pub(super) fn observe(&mut self, now: Instant, cluster_time: WallTime) {
        let is_plausible = self
            .saved_time
            .is_some_and(|saved_time| cluster_time <= saved_time.offset_by(millis(expiry_delay(self.grace))));
        if self.base.is_none() && !is_plausible {
            self.startup = Some((self.saved_time.map(|saved_time| Sample::new(now, saved_time)), now + self.grace));
        }
        self.startup.take_if(|(_, until)| now >= *until);

        let sample = Sample::new(now, cluster_time);
        if self.base.is_none_or(|base| sample <= base) {
            self.base = Some(sample);
            self.pending_jump = None;
            return;
        }
        let (lowest, trusted_at) = self.pending_jump.get_or_insert((sample, now + self.grace));
        *lowest = sample.min(*lowest);
        if now >= *trusted_at {
            self.base = Some(*lowest);
            self.pending_jump = None;
        }
    }

    /// Returns the current time, or `None` if there is no trusted sample yet.
    pub(super) fn time(&self, now: Instant) -> Option<WallTime> {
        let base = self.base?;
        match self.startup {
            Some((limit, _)) => Some(base.min(limit?).time(now)),
            None => Some(base.time(now)),
        }
    }

    /// Returns the current time, assuming that cluster time was correct when this node started.
    pub(super) fn time_ignoring_restart(&self, now: Instant) -> Option<WallTime> {
        Some(self.base?.time(now))
    }
}

/// Converts a duration to signed milliseconds for [`WallTime::offset_by`].
pub(super) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(100);

    /// Feeds the clock one sample and returns its time. All numbers are seconds.
    fn time_after(clock: &mut GcClock, running: u64, cluster_time: u64) -> u64 {
        let now = Instant(0) + Duration::from_secs(running);
        clock.observe(now, WallTime(cluster_time * 1_000));
        clock.time(now).unwrap().0 / 1_000
    }

    #[test]
    fn restart_cannot_skip_the_expiry_delay() {
        let mut clock = GcClock::new(Duration::from_secs(3_600), Some(WallTime(1_000_000)));
        clock.observe(Instant(0), WallTime(1_121_000));
        assert_eq!(clock.time(Instant(0)), Some(WallTime(1_000_000)));
    }

    #[test]
    fn follows_forward_jump_after_grace_period() {
        let mut clock = GcClock::new(GRACE, Some(WallTime(1_000_000)));
        assert_eq!(time_after(&mut clock, 0, 1_000), 1_000);
        assert_eq!(time_after(&mut clock, 10, 5_010), 1_010);
        assert_eq!(time_after(&mut clock, 109, 9_109), 1_109);
        assert_eq!(time_after(&mut clock, 110, 9_110), 5_110, "the second jump is still recent");
    }

    #[test]
    fn ignores_corrected_jump_and_follows_backward_jump() {
        let mut clock = GcClock::new(GRACE, Some(WallTime(1_000_000)));
        time_after(&mut clock, 0, 1_000);
        time_after(&mut clock, 10, 5_010);
        assert_eq!(time_after(&mut clock, 50, 1_050), 1_050);
        assert_eq!(time_after(&mut clock, 120, 5_120), 1_120);
        assert_eq!(time_after(&mut clock, 130, 500), 500);
    }

    #[test]
    fn treats_long_downtime_as_jump() {
        let restarted = || GcClock::new(GRACE, Some(WallTime(1_000_000)));
        assert_eq!(time_after(&mut restarted(), 0, 1_040), 1_040);

        let mut clock = restarted();
        assert_eq!(time_after(&mut clock, 0, 9_000), 1_000);
        assert_eq!(time_after(&mut clock, 99, 9_099), 1_099);
        assert_eq!(time_after(&mut clock, 100, 9_100), 9_100);
    }

    #[test]
    fn starts_unknown_without_saved_time() {
        let mut clock = GcClock::new(GRACE, None);
        clock.observe(Instant(0), WallTime(9_000_000));
        assert_eq!(clock.time(Instant(0)), None);
        assert_eq!(time_after(&mut clock, 100, 1_100), 1_100);
    }
}
