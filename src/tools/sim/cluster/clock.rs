//! A node's simulated clocks. The monotonic clock never goes back, but may drift. The wall clock drifts with it, and
//! may also be skewed by a constant offset.

use std::time::Duration;

use sloop_wire::types::{Instant, Now, WallTime};

use crate::run_config::MAX_DRIFT_PPM;

/// The wall-clock time at the start of a run: 2026-01-01 00:00 UTC.
const START_WALL_TIME_MS: u64 = 1_767_225_600_000;

const MILLION: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    /// The reading of the monotonic clock at the virtual time `base_at`. The clock has drifted by `drift_ppm` since
    /// then.
    base: Instant,
    base_at: Instant,
    drift_ppm: i64,
    offset_ms: i64,
    /// The time that the wall clock has counted during suspends, in milliseconds.
    suspended_ms: u64,
}

/// A suspend of a machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspend {
    /// The virtual time at which it began.
    pub since: Instant,
    /// Whether the wall clock is behind afterwards, as when a hypervisor has paused a virtual machine.
    pub stops_wall_clock: bool,
}

impl Clock {
    /// Sets the offset of the wall clock, in milliseconds.
    pub(crate) fn jump(&mut self, offset_ms: i64) {
        self.offset_ms = offset_ms;
    }

    /// Makes the monotonic clock continue from where it was at the virtual time `since`, as it does when a machine
    /// resumes from a suspend.
    pub(crate) fn on_suspended(&mut self, now: Instant, Suspend { since, stops_wall_clock }: Suspend) {
        let lost_ms = self.instant(now).since(self.instant(since)).as_millis() as u64;
        self.base = self.instant(now).saturating_sub(Duration::from_millis(lost_ms));
        self.base_at = now;
        if !stops_wall_clock {
            self.suspended_ms += lost_ms;
        }
    }

    /// Sets the drift of both clocks, in parts per million. A positive drift makes them run fast.
    pub(crate) fn drift(&mut self, now: Instant, ppm: i64) {
        assert!(ppm.abs() <= MAX_DRIFT_PPM, "no clock drifts by {ppm} ppm");
        self.base = self.instant(now);
        self.base_at = now;
        self.drift_ppm = ppm;
    }

    /// Reads the monotonic clock at the virtual time `now`.
    pub(crate) fn instant(&self, now: Instant) -> Instant {
        let elapsed = now.since(self.base_at).as_micros() as u64;
        self.base + Duration::from_micros(scaled(elapsed, self.rate(), MILLION))
    }

    /// Reads both clocks at the virtual time `now`.
    pub(crate) fn now(&self, now: Instant) -> Now {
        let instant = self.instant(now);
        let wall = WallTime(START_WALL_TIME_MS + instant.0 / 1_000 + self.suspended_ms).offset_by(self.offset_ms);
        Now { instant, wall }
    }

    /// Returns the virtual time that passes while these clocks advance by `wait`.
    pub(crate) fn virtual_time(&self, wait: Duration) -> Duration {
        Duration::from_micros(scaled(wait.as_micros() as u64, MILLION, self.rate()) + u64::from(self.drift_ppm != 0))
    }

    fn rate(&self) -> u64 {
        MILLION.saturating_add_signed(self.drift_ppm)
    }
}

fn scaled(micros: u64, numerator: u64, denominator: u64) -> u64 {
    u64::try_from(u128::from(micros) * u128::from(numerator) / u128::from(denominator)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn drifting_clock_is_monotonic() {
        let second = Instant(1_000_000);
        let mut clock = Clock::default();
        assert_eq!((clock.instant(second), clock.now(second).wall), (second, WallTime(START_WALL_TIME_MS + 1_000)));
        clock.drift(second, MAX_DRIFT_PPM);
        assert_eq!((clock.instant(second), clock.instant(Instant(2_000_000))), (second, Instant(2_010_000)));
        clock.drift(Instant(2_000_000), -MAX_DRIFT_PPM);
        assert_eq!(clock.instant(Instant(3_000_000)), Instant(3_000_000));
        clock.jump(-500);
        assert_eq!(clock.now(Instant(3_000_000)).wall, WallTime(START_WALL_TIME_MS + 2_500));
    }

    #[test]
    fn suspend_stops_one_clock_or_both() {
        for (stops_wall_clock, wall_ms) in [(false, 6_000), (true, 2_000)] {
            let mut clock = Clock::default();
            clock.on_suspended(Instant(5_000_000), Suspend { since: Instant(1_000_000), stops_wall_clock });
            let Now { instant, wall } = clock.now(Instant(6_000_000));
            assert_eq!((instant, wall), (Instant(2_000_000), WallTime(START_WALL_TIME_MS + wall_ms)));
        }
    }

    proptest! {
        #[test]
        fn timers_follow_the_drifting_clock(ppm in -MAX_DRIFT_PPM..=MAX_DRIFT_PPM, start: u32, wait: u32) {
            let (start, wait) = (Instant(start.into()), Duration::from_micros(wait.into()));
            let mut clock = Clock::default();
            clock.drift(start, ppm);
            let (due, woken) = (clock.instant(start) + wait, clock.instant(start + clock.virtual_time(wait)));
            prop_assert!(due <= woken && woken.since(due) <= Duration::from_micros(2), "{due:?} {woken:?}");
        }
    }
}
