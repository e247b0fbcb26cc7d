//! How long a request was on its way before a core read it.
//!
//! A core runs each request to its end, so its queue is in the sockets, and nobody can see there how old a request is.
//! So requests say when they were sent. The clocks of both sides need not agree: the delay of a request is compared
//! with the least delay of earlier requests on the same connection, as LEDBAT does (RFC 6817). What the fastest request
//! needed is not counted.

use std::time::Duration;

use sloop_wire::types::Instant;

/// The least delay is that of the present window and of the one before. So a core notices within two windows when the
/// sender's clock has lost time.
const WINDOW: Duration = Duration::from_secs(10);

/// A pause between two requests counts at most this much of a window. Otherwise a core that was paused would forget the
/// least delay, and would take the requests that it then finds for new ones.
const MAX_GAP: Duration = Duration::from_millis(100);

/// Between two requests, the clocks of both sides may drift apart by one part in so many. If this did not count, the
/// first request after a night would seem to be late.
const DRIFT_ONE_IN: u128 = 50;

/// The delays of requests on one connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueingDelay {
    /// The least difference between the two clocks, in milliseconds: in the present window, and in the one before.
    min_offsets: Option<(u32, u32)>,
    /// How much of the present window is over.
    window_elapsed: Duration,
    last_read_at: Instant,
}

impl QueueingDelay {
    /// How much longer than the fastest request this one was on its way. It was sent at `sent_ms` by the sender's
    /// clock, and is read now.
    pub fn measure(&mut self, now: Instant, sent_ms: u32) -> Duration {
        let offset = ((now.0 / 1_000) as u32).wrapping_sub(sent_ms);
        let pause = now.since(self.last_read_at);
        let drift = (pause.as_millis() / DRIFT_ONE_IN) as u32;
        let least = self.min_offsets.map(|(present, before)| (present.wrapping_add(drift), before.wrapping_add(drift)));
        let (mut present, mut before) = least.unwrap_or((offset, offset));
        self.window_elapsed += pause.min(MAX_GAP);
        self.last_read_at = now;
        if WINDOW <= self.window_elapsed {
            (present, before, self.window_elapsed) = (offset, present, Duration::ZERO);
        }
        present = wrapping_min(present, offset);
        self.min_offsets = Some((present, before));
        Duration::from_millis(offset.wrapping_sub(wrapping_min(present, before)).into())
    }
}

/// The smaller of two differences, which may have wrapped around.
fn wrapping_min(one: u32, other: u32) -> u32 {
    if one.wrapping_sub(other).cast_signed() < 0 { one } else { other }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The delay of a request that is sent and read at these times, in milliseconds. The clock of the sender is about
    /// to wrap around.
    fn delay(delays: &mut QueueingDelay, sent: u32, read: u64) -> u128 {
        delays.measure(Instant(read * 1_000), (u32::MAX - 1_000).wrapping_add(sent)).as_millis()
    }

    #[test]
    fn delay_is_relative_to_the_fastest_request() {
        let mut delays = QueueingDelay::default();
        assert_eq!(delay(&mut delays, 0, 5), 0, "nothing is known at first");
        assert_eq!(delay(&mut delays, 10, 11), 0, "a faster one");
        assert_eq!(delay(&mut delays, 20, 24), 3);
        assert_eq!(delay(&mut delays, 1_010, 1_811), 800 - 35, "the clock has wrapped around, and may have drifted");
    }

    #[test]
    fn old_requests_are_detected_after_a_pause() {
        let mut delays = QueueingDelay::default();
        delay(&mut delays, 0, 0);
        for sent in 100..200 {
            let (minute, drift) = (60_000, 1_200);
            assert_eq!(delay(&mut delays, sent, minute), u128::from(minute) - u128::from(sent) - drift);
        }
    }

    #[test]
    fn clock_drift_while_idle_is_not_delay() {
        let mut delays = QueueingDelay::default();
        delay(&mut delays, 0, 0);
        let (night, drift) = (8 * 3_600_000, 30_000);
        assert_eq!(delay(&mut delays, night, u64::from(night) + drift), 0);
    }

    #[test]
    fn baseline_recovers_within_two_windows() {
        let mut delays = QueueingDelay::default();
        delay(&mut delays, 0, 0);
        let lost = 600_000;
        let believed = (1..).find(|n| delay(&mut delays, 100 * n, lost + 100 * u64::from(*n)) == 0);
        let windows = 2 * WINDOW.as_millis() / MAX_GAP.as_millis();
        assert!(believed.is_some_and(|requests| u128::from(requests) <= windows + 1), "{believed:?}");
    }
}
