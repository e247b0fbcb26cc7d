//! Says when a core looks at its timers.

use std::time::Duration;

use sloop_wire::types::Instant;

/// Time between two heartbeats while requests are in flight, and while none are.
pub const BEAT_BUSY: Duration = Duration::from_millis(10);
const BEAT_IDLE: Duration = Duration::from_millis(100);

/// The shortest sleep before the core checks a late request.
const TIMER_STEP: Duration = Duration::from_millis(2);

/// The next heartbeat, and the next time at which the core has to be awake.
#[derive(Debug, Default)]
pub struct Schedule {
    beat: Instant,
    /// The time for which the timer of the core is set.
    timer: Instant,
}

impl Schedule {
    /// Whether it is time for a heartbeat.
    pub fn is_beat_due(&mut self, now: Instant, is_busy: bool) -> bool {
        // An idle core has just begun to work.
        if is_busy {
            self.beat = self.beat.min(now + BEAT_BUSY);
        }
        self.beat <= now
    }

    /// The core has had a heartbeat.
    pub fn on_beat(&mut self, now: Instant, is_busy: bool) {
        self.beat = now + if is_busy { BEAT_BUSY } else { BEAT_IDLE };
    }

    /// The time after which a sleeping core must wake up. `None` if its timer is set already. `wakes_at` is the time at
    /// which the shard wants to check a request.
    pub fn next_timer(&mut self, now: Instant, wakes_at: Option<Instant>) -> Option<Duration> {
        let next = wakes_at.map_or(self.beat, |at| self.beat.min(at.max(now + TIMER_STEP)));
        if now < self.timer && self.timer <= next {
            return None;
        }
        self.timer = next;
        Some(next.since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_request_in_flight_brings_the_next_heartbeat_forward() {
        let (mut schedule, now) = (Schedule::default(), Instant(1_000_000));
        assert!(schedule.is_beat_due(now, false));
        schedule.on_beat(now, false);
        assert_eq!(schedule.next_timer(now, None), Some(BEAT_IDLE));

        let begun = now + MS;
        assert!(!schedule.is_beat_due(begun, true));
        assert_eq!(schedule.next_timer(begun, None), Some(BEAT_BUSY));
        assert!(schedule.is_beat_due(begun + BEAT_BUSY, true));
    }

    #[test]
    fn only_a_request_that_is_late_before_the_next_heartbeat_brings_the_timer_forward() {
        let (mut schedule, now) = (Schedule::default(), Instant(1_000_000));
        schedule.on_beat(now, true);
        assert_eq!(schedule.next_timer(now, Some(now + 25 * MS)), Some(BEAT_BUSY));
        assert_eq!(schedule.next_timer(now + MS, Some(now + 25 * MS)), None);
        assert_eq!(schedule.next_timer(now + MS, Some(now + 9 * MS)), Some(8 * MS));
        assert_eq!(schedule.next_timer(now + MS, Some(now + 2 * MS)), Some(TIMER_STEP));
    }

    #[test]
    fn the_timer_is_set_once_for_many_turns() {
        let (mut schedule, mut now) = (Schedule::default(), Instant(1_000_000));
        let mut sets = 0;
        for _ in 0..1_000 {
            if schedule.is_beat_due(now, true) {
                schedule.on_beat(now, true);
            }
            sets += schedule.next_timer(now, Some(now + MS)).iter().count();
            now = now + MS / 10;
        }
        assert!((45..=60).contains(&sets), "{sets} in 100 ms");
    }
}
