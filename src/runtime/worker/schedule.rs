//! Decides when the event loop ticks, and when it must wake up.

use std::time::Duration;

use sloop_replication::pause::MIN_STALL;
use sloop_store::driver::{BUSY_TICK, IDLE_TICK};
use sloop_wire::types::Instant;

/// Minimum time that the worker sleeps when it waits for one of the shard's timers.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);

/// Tracks when the next tick is due, and when the worker must next wake up.
#[derive(Debug, Default)]
pub(super) struct TickSchedule {
    next_tick: Instant,
    /// When the armed timer expires.
    timer_expires_at: Instant,
}

impl TickSchedule {
    /// Returns whether a tick is due.
    pub(super) fn is_tick_due(&mut self, now: Instant, is_busy: bool) -> bool {
        // An idle worker may just have become busy.
        if is_busy {
            self.next_tick = self.next_tick.min(now + BUSY_TICK);
        }
        self.next_tick <= now
    }

    /// Schedules the tick after the one that has just run.
    pub(super) fn on_tick(&mut self, now: Instant, is_busy: bool) {
        self.next_tick = now + if is_busy { BUSY_TICK } else { IDLE_TICK };
    }

    /// Returns the duration to arm the timer with, or `None` if it is already armed early enough. `shard_timer` is when
    /// the shard's next timer is due, and `wal_timer` when the WAL writer's pause ends.
    pub(super) fn next_timer(
        &mut self,
        now: Instant,
        shard_timer: Option<Instant>,
        wal_timer: Option<Instant>,
    ) -> Option<Duration> {
        let next = shard_timer.map_or(self.next_tick, |due| self.next_tick.min(due.max(now + TIMER_RESOLUTION)));
        let next = wal_timer.map_or(next, |due| next.min(due));
        // A longer sleep could not be told from a stall.
        let next = next.min(now + MIN_STALL / 2);
        if now < self.timer_expires_at && self.timer_expires_at <= next {
            return None;
        }
        self.timer_expires_at = next;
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
        assert_eq!(schedule.next_timer(now, None, None), Some(MIN_STALL / 2));

        let started_at = now + MS;
        assert!(!schedule.is_tick_due(started_at, true));
        assert_eq!(schedule.next_timer(started_at, None, None), Some(BUSY_TICK));
        assert!(schedule.is_tick_due(started_at + BUSY_TICK, true));
    }

    #[test]
    fn only_an_earlier_deadline_rearms_the_timer() {
        let (mut schedule, now) = (TickSchedule::default(), Instant(1_000_000));
        schedule.on_tick(now, true);
        assert_eq!(schedule.next_timer(now, Some(now + 25 * MS), None), Some(BUSY_TICK));
        assert_eq!(schedule.next_timer(now + MS, Some(now + 25 * MS), None), None);
        assert_eq!(schedule.next_timer(now + MS, Some(now + 9 * MS), None), Some(8 * MS));
        assert_eq!(schedule.next_timer(now + MS, Some(now + 2 * MS), None), Some(TIMER_RESOLUTION));
        assert_eq!(schedule.next_timer(now + MS, None, Some(now + MS + MS / 10)), Some(MS / 10));
    }

    #[test]
    fn timer_is_armed_once_for_many_iterations() {
        let (mut schedule, mut now) = (TickSchedule::default(), Instant(1_000_000));
        let mut armed = 0;
        for _ in 0..1_000 {
            if schedule.is_tick_due(now, true) {
                schedule.on_tick(now, true);
            }
            armed += schedule.next_timer(now, Some(now + MS), None).iter().count();
            now = now + MS / 10;
        }
        assert!((45..=60).contains(&armed), "{armed} in 100 ms");
    }
}
