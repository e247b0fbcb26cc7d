//! Estimates how long a request was queued before a worker read it, for load shedding.
//!
//! A worker runs each request to completion, so requests queue in the socket buffers, where their age is invisible.
//! Requests therefore carry their send time. The two clocks need not agree, because each one-way delay is measured
//! relative to the minimum on the same connection, like the base delay of LEDBAT (RFC 6817).

use std::time::Duration;

use sloop_wire::types::Instant;

/// The assumed maximum drift between the clocks of a sender and a receiver, as a fraction 1/n of the elapsed time.
const DRIFT_ONE_IN: u32 = 50;

/// The base delay is the minimum over the current window and the previous one, so it recovers within two windows after
/// the sender's clock has fallen behind.
const WINDOW: Duration = Duration::from_secs(10);

/// A gap between two requests advances the window by at most this much. Otherwise a worker that was paused would forget
/// the base delay, and mistake the queued requests for fresh ones.
const MAX_GAP: Duration = Duration::from_millis(100);

/// The queueing delay estimator of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueingDelay {
    /// The minimum offsets between the two clocks in milliseconds, in the current window and in the previous one.
    min_offsets: Option<(u32, u32)>,
    window_elapsed: Duration,
    last_read_at: Instant,
}

impl QueueingDelay {
    /// Returns how much longer this request took to arrive than the fastest recent one. `sent_at_ms` is its send time
    /// on the sender's clock.
    pub fn measure(&mut self, now: Instant, sent_ms: u32) -> Duration {
        let offset = ((now.0 / 1_000) as u32).wrapping_sub(sent_ms);
        let gap = now.since(self.last_read_at);
        // Without this allowance, the first request after a long idle period would appear delayed.
        let drift = (gap.as_millis() / u128::from(DRIFT_ONE_IN)) as u32;
        let min_offsets =
            self.min_offsets.map(|(current, previous)| (current.wrapping_add(drift), previous.wrapping_add(drift)));
        let (mut current, mut previous) = min_offsets.unwrap_or((offset, offset));
        self.window_elapsed += gap.min(MAX_GAP);
        self.last_read_at = now;
        if self.window_elapsed >= WINDOW {
            previous = current;
            current = offset;
            self.window_elapsed = Duration::ZERO;
        }
        current = wrapping_min(current, offset);
        self.min_offsets = Some((current, previous));
        Duration::from_millis(offset.wrapping_sub(wrapping_min(current, previous)).into())
    }

    /// Measures a probe, and returns the present time on its sender's clock as it seems from here, for the echo.
    pub fn measure_probe(&mut self, now: Instant, sent_ms: u32) -> u32 {
        sent_ms.wrapping_add(self.measure(now, sent_ms).as_millis() as u32)
    }
}

/// Returns the smaller of two offsets that may have wrapped around.
fn wrapping_min(a: u32, b: u32) -> u32 {
    if a.wrapping_sub(b).cast_signed() < 0 { a } else { b }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a request that is sent and read at these times, in milliseconds. The sender's clock is about to wrap
    /// around.
    fn delay(estimator: &mut QueueingDelay, sent: u32, read: u64) -> u128 {
        estimator.measure(Instant(read * 1_000), (u32::MAX - 1_000).wrapping_add(sent)).as_millis()
    }

    #[test]
    fn delay_is_relative_to_the_fastest_request() {
        let mut estimator = QueueingDelay::default();
        assert_eq!(delay(&mut estimator, 0, 5), 0, "the first request sets the baseline");
        assert_eq!(delay(&mut estimator, 10, 11), 0, "a faster request lowers it");
        assert_eq!(delay(&mut estimator, 20, 24), 3);
        assert_eq!(delay(&mut estimator, 1_010, 1_811), 800 - 35, "the clock has wrapped around, and may have drifted");
    }

    #[test]
    fn old_requests_are_detected_after_a_pause() {
        let mut estimator = QueueingDelay::default();
        delay(&mut estimator, 0, 0);
        for sent in 100..200 {
            let (minute, drift) = (60_000, 1_200);
            assert_eq!(delay(&mut estimator, sent, minute), u128::from(minute) - u128::from(sent) - drift);
        }
    }

    #[test]
    fn clock_drift_while_idle_is_not_delay() {
        let mut estimator = QueueingDelay::default();
        delay(&mut estimator, 0, 0);
        let (night, drift) = (8 * 3_600_000, 30_000);
        assert_eq!(delay(&mut estimator, night, u64::from(night) + drift), 0);
    }

    #[test]
    fn baseline_recovers_within_two_windows() {
        let mut estimator = QueueingDelay::default();
        delay(&mut estimator, 0, 0);
        let lost = 600_000;
        let recovered_after = (1..).find(|n| delay(&mut estimator, 100 * n, lost + 100 * u64::from(*n)) == 0);
        let windows = 2 * WINDOW.as_millis() / MAX_GAP.as_millis();
        assert!(recovered_after.is_some_and(|requests| u128::from(requests) <= windows + 1), "{recovered_after:?}");
    }
}
