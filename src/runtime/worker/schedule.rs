//! Says when a core looks at its timers.

use std::time::Duration;

use sloop_wire::types::Instant;

/// Time between two heartbeats while requests are in flight, and while none are.
pub const BUSY_TICK: Duration = Duration::from_millis(10);
const IDLE_TICK: Duration = Duration::from_millis(100);

/// The shortest sleep before the core checks a late request.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);

/// The next heartbeat, and the next time at which the core has to be awake.
#[derive(Debug, Default)]
pub struct TickSchedule {
    next_tick: Instant,
    /// The time for which the timer of the core is set.
    timer: Instant,
}

impl TickSchedule {
    /// Whether it is time for a heartbeat.
    pub fn is_tick_due(&mut self, now: Instant, is_busy: bool) -> bool {
        // An idle core has just begun to work.
        if is_busy {
            self.next_tick = self.next_tick.min(now + BUSY_TICK);
        }
        self.next_tick <= now
    }

    /// The core has had a heartbeat.
    pub fn on_tick(&mut self, now: Instant, is_busy: bool) {
        self.next_tick = now + if is_busy { BUSY_TICK } else { IDLE_TICK };
    }

    /// The time after which a sleeping core must wake up. `None` if its timer is set already. `wakes_at` is the time at
    /// which the shard wants to check a request.
    pub fn next_timer(&mut self, now: Instant, wakes_at: Option<Instant>) -> Option<Duration> {
        let next = wakes_at.map_or(self.next_tick, |at| self.next_tick.min(at.max(now + TIMER_RESOLUTION)));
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
    fn request_in_flight_advances_next_tick() {
        let (mut schedule, now) = (TickSchedule::default(), Instant(1_000_000));
        assert!(schedule.is_tick_due(now, false));
        schedule.on_tick(now, false);
        assert_eq!(schedule.next_timer(now, None), Some(IDLE_TICK));

        let begun = now + MS;
        assert!(!schedule.is_tick_due(begun, true));
        assert_eq!(schedule.next_timer(begun, None), Some(BUSY_TICK));
        assert!(schedule.is_tick_due(begun + BUSY_TICK, true));
    }

    #[test]
    fn only_an_earlier_deadline_rearms_the_timer() {
        let (mut schedule, now) = (TickSchedule::default(), Instant(1_000_000));
        schedule.on_tick(now, true);
        assert_eq!(schedule.next_timer(now, Some(now + 25 * MS)), Some(BUSY_TICK));
        assert_eq!(schedule.next_timer(now + MS, Some(now + 25 * MS)), None);
        assert_eq!(schedule.next_timer(now + MS, Some(now + 9 * MS)), Some(8 * MS));
        assert_eq!(schedule.next_timer(now + MS, Some(now + 2 * MS)), Some(TIMER_RESOLUTION));
    }

    #[test]
    fn timer_is_armed_once_for_many_iterations() {
        let (mut schedule, mut now) = (TickSchedule::default(), Instant(1_000_000));
        let mut sets = 0;
        for _ in 0..1_000 {
            if schedule.is_tick_due(now, true) {
                schedule.on_tick(now, true);
            }
            sets += schedule.next_timer(now, Some(now + MS)).iter().count();
            now = now + MS / 10;
        }
        assert!((45..=60).contains(&sets), "{sets} in 100 ms");
    }
}
