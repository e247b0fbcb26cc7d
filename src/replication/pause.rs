//! Pauses of a thread, and suspends of its machine.
//!
//! A thread that has not run must not blame its peers for the time that has passed, and must expect that its clients
//! have given up. A worker and its shard share one [`Pauses`]. The control thread has no regular tick, so it goes by
//! how late its timers are.

use std::time::Duration;

use sloop_wire::types::{Instant, Now};

/// The control thread has paused if a timer is more than this late.
pub(crate) const MAX_TIMER_DELAY: Duration = Duration::from_millis(60);

/// A worker has paused if it has not run for longer than this, which is two ticks of an idle one.
pub const MIN_PAUSE: Duration = Duration::from_millis(200);

/// A worker that has not run for longer than this has stalled, and its clients may not have waited. Even an idle one
/// runs twice as often.
pub const MIN_STALL: Duration = Duration::from_millis(100);

/// A write or a thread that takes this long is stuck. A failover takes a third of a second.
pub const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Smaller changes of the wall clock against the monotonic clock are ignored, in milliseconds.
pub(crate) const MIN_CLOCK_STEP_MS: u64 = 100;

/// The most by which rounding can inflate a time that a peer has computed from a send time, in milliseconds.
const ROUNDING_MS: i32 = 2;

/// A longer suspend counts as this long. Send times wrap around after 49 days, so it could look like a step back.
const MAX_SUSPEND: Duration = Duration::from_hours(24 * 7);

/// What a worker knows about the times when it has not run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pauses {
    last_ran: Option<Now>,
    /// When the last pause ended.
    pub paused_until: Option<Instant>,
    /// When the last pause of more than [`MIN_STALL`] ended.
    pub stalled_until: Option<Instant>,
    /// The total time for which the monotonic clock may have stood still.
    pub suspended_for: Duration,
}

impl Pauses {
    /// Records that the worker is running. Returns whether this ends a pause.
    #[inline]
    pub(crate) fn observe(&mut self, now: Now) -> bool {
        let previous = self.last_ran.replace(now).unwrap_or(now);
        if previous == now {
            return false;
        }
        self.on_time_lost(suspended_ms(previous.wall_offset_ms(), now));
        let gap = now.instant.since(previous.instant);
        if gap > MIN_PAUSE {
            self.paused_until = Some(now.instant);
        }
        if gap > MIN_STALL {
            self.stalled_until = Some(now.instant);
        }
        gap > MIN_PAUSE
    }

    /// Returns the send time of a forwarded request or a probe. It includes suspends, because a peer takes a clock that
    /// has fallen behind for a delay in transit, and would backdate or reject the requests.
    #[inline]
    pub fn send_time_ms(&self, now: Instant) -> u32 {
        ((now + self.suspended_for).0 / 1_000) as u32
    }

    /// Records when a peer has read a probe, which it computes as the send time plus the delay that it has measured.
    /// A time in the future shows that both clocks have stood still, as in a frozen virtual machine.
    pub(crate) fn on_probe_echoed(&mut self, now: Instant, read_at_ms: u32) {
        let lost_ms = read_at_ms.wrapping_sub(self.send_time_ms(now)).cast_signed();
        if lost_ms > ROUNDING_MS {
            self.on_time_lost(lost_ms.unsigned_abs().into());
        }
    }

    /// Records that the monotonic clock may have stood still for so many milliseconds.
    #[inline]
    fn on_time_lost(&mut self, lost_ms: u64) {
        self.suspended_for += Duration::from_millis(lost_ms).min(MAX_SUSPEND);
    }
}

/// Returns for how long the machine may have been suspended since [`Now::wall_offset_ms`] had this value. A suspend
/// stops the monotonic clock, so it looks just like a step forward of the wall clock.
#[inline]
pub(crate) fn suspended_ms(wall_offset_ms: i64, now: Now) -> u64 {
    let step_ms = now.wall_offset_ms().saturating_sub(wall_offset_ms).max(0).unsigned_abs();
    if step_ms > MIN_CLOCK_STEP_MS { step_ms } else { 0 }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::WallTime;

    use super::*;

    fn at(ms: u64, wall_ms: u64) -> Now {
        Now { instant: Instant(ms * 1_000), wall: WallTime(wall_ms) }
    }

    #[test]
    fn stall_is_shorter_than_a_pause() {
        let mut pauses = Pauses::default();
        let ends_pause = [5_000, 6_000, 6_000, 6_101, 6_201].map(|ms| pauses.observe(at(ms, ms)));
        assert_eq!(ends_pause, [false, true, false, false, false]);
        assert_eq!((pauses.stalled_until, pauses.paused_until), (Some(Instant(6_101_000)), Some(Instant(6_000_000))));
        assert_eq!(pauses.suspended_for, Duration::ZERO);
    }

    #[test]
    fn only_large_steps_forward_count_as_suspends() {
        let mut pauses = Pauses::default();
        for wall_ms in [9_000, 9_100, 12_100, 1_000, 1_500] {
            assert!(!pauses.observe(at(0, wall_ms)));
        }
        assert_eq!(pauses.suspended_for, Duration::from_millis(3_500));
        pauses.observe(at(0, u64::from(u32::MAX)));
        assert_eq!(pauses.suspended_for, Duration::from_millis(3_500) + MAX_SUSPEND);
    }

    #[test]
    fn send_times_catch_up_once_however_many_peers_report_a_stop() {
        // The send times are about to wrap around.
        let (mut pauses, now) = (Pauses::default(), Instant(u64::from(u32::MAX - 99) * 1_000));
        let send_times = [u32::MAX - 5_000, u32::MAX - 97, 700, 700, 650].map(|read_at_ms| {
            pauses.on_probe_echoed(now, read_at_ms);
            pauses.send_time_ms(now)
        });
        assert_eq!(send_times, [u32::MAX - 99, u32::MAX - 99, 700, 700, 700]);
    }
}
