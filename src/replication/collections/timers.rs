//! Per-request timers with millisecond resolution, similar to a hierarchical timing wheel.
//!
//! Most requests finish within a millisecond, so setting a timer must be cheap and abandoning one must be free. Each of
//! a few FIFO queues has a fixed delay, which keeps it sorted without a heap. A timer with any other delay passes
//! through several queues.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_wire::types::Instant;

/// The delay of the first queue; each further queue has twice the delay of the one before.
const RESOLUTION: Duration = Duration::from_millis(1);
const QUEUES: usize = 10;

/// One-shot timers with a payload of type `T`. Timers that expire within a millisecond fire in any order.
#[derive(Debug)]
pub(crate) struct Timers<T> {
    queues: [VecDeque<Timer<T>>; QUEUES],
}

#[derive(Debug)]
struct Timer<T> {
    /// When the timer leaves its queue, to fire or to move to another queue.
    dequeue_at: Instant,
    expires_at: Instant,
    payload: T,
}

impl<T> Default for Timers<T> {
    fn default() -> Timers<T> {
        Timers { queues: std::array::from_fn(|_| VecDeque::new()) }
    }
}

impl<T> Timers<T> {
    /// Sets a timer that fires at `expires_at`, or up to [`RESOLUTION`] later.
    pub(crate) fn set(&mut self, now: Instant, expires_at: Instant, payload: T) {
        let time_left = expires_at.since(now);
        let queue = (0..QUEUES).rev().find(|queue| delay(*queue) <= time_left).unwrap_or(0);
        self.queues[queue].push_back(Timer { dequeue_at: now + delay(queue), expires_at, payload });
    }

    /// Removes and returns the next timer that has expired.
    pub(crate) fn pop_expired(&mut self, now: Instant) -> Option<T> {
        for queue in 0..QUEUES {
            while let Some(timer) = self.queues[queue].pop_front_if(|timer| timer.dequeue_at <= now) {
                if timer.expires_at <= now {
                    return Some(timer.payload);
                }
                self.set(now, timer.expires_at, timer.payload);
            }
        }
        None
    }

    /// Returns when to call [`Timers::pop_expired`] again. Drops abandoned timers from the front of the queues.
    pub(crate) fn next_wakeup(&mut self, is_needed: impl Fn(&T) -> bool) -> Option<Instant> {
        for queue in &mut self.queues {
            while queue.pop_front_if(|timer| !is_needed(&timer.payload)).is_some() {}
        }
        self.queues.iter().filter_map(|queue| queue.front()).map(|timer| timer.dequeue_at).min()
    }

    /// Drops all abandoned timers.
    pub(crate) fn retain(&mut self, is_needed: impl Fn(&T) -> bool) {
        for queue in &mut self.queues {
            queue.retain(|timer| is_needed(&timer.payload));
        }
    }
}

fn delay(queue: usize) -> Duration {
    RESOLUTION * (1 << queue)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_once_within_a_millisecond() {
        let mut timers = Timers::default();
        let mut now = Instant(0);
        for millis in [3, 0, 5_000, 1, 700, 25, 25, 1_999] {
            timers.set(now, now + Duration::from_millis(millis), now + Duration::from_millis(millis));
        }
        let mut fired = 0;
        while let Some(wakeup) = timers.next_wakeup(|_| true) {
            assert!(wakeup > now, "spurious wakeup");
            now = wakeup;
            while let Some(expires_at) = timers.pop_expired(now) {
                assert!(expires_at <= now && now.since(expires_at) <= RESOLUTION, "{expires_at:?} fired at {now:?}");
                fired += 1;
            }
        }
        assert_eq!(fired, 8);
    }
}
