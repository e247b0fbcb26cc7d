//! The age and the deadline of a request. The port that receives it computes them, and they do not change afterwards.

use std::time::Duration;

use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::message::{Request, ServerError};
use sloop_wire::types::Instant;

use crate::pause::{MIN_STALL, Pauses};
use crate::peer::PeerRequest;

/// When something was sent, in microseconds on this node's monotonic clock. That may be before the clock started.
#[derive(Clone, Copy, Debug)]
pub struct SentAt(i64);

impl SentAt {
    /// Returns the time that lies `age` before `now`.
    #[inline]
    pub fn before(now: Instant, age: Duration) -> SentAt {
        SentAt(now.0.cast_signed().saturating_sub(i64::try_from(age.as_micros()).unwrap_or(i64::MAX)))
    }

    /// Returns the time that has passed until `now`, saturating at zero.
    #[inline]
    pub fn age(self, now: Instant) -> Duration {
        Duration::from_micros(now.0.saturating_sub_signed(self.0))
    }

    /// Returns the age in the unit of [`RequestOptions::age_ms`](sloop_wire::message::RequestOptions::age_ms).
    pub(crate) fn age_ms(self, now: Instant) -> u32 {
        u32::try_from(self.age(now).as_millis()).unwrap_or(u32::MAX)
    }
}

/// When a request was sent, and until when its sender waits.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// When the first attempt was sent. The timestamp of a write counts from then, so that a late attempt cannot undo
    /// later writes.
    pub first_sent: SentAt,
    /// When this attempt was sent.
    pub sent: SentAt,
    /// When this attempt times out.
    pub deadline: Instant,
    /// Whether the sender would try another node after an error. A Redis client would not.
    pub can_fail_over: bool,
    /// If a stall ends after this time, a write that has not been stored goes back to its sender, because only that can
    /// tell whether the client is still there. Each attempt may wait for as long as the write had before, so that it
    /// completes even on a node that keeps stalling.
    pub returns_after: Instant,
}

impl Arrival {
    /// Returns the arrival of a client request that has spent `delay` on its way to the port.
    #[inline]
    pub fn new(now: Instant, request: &Request, delay: Duration) -> Arrival {
        let options = request.options();
        let sent = SentAt::before(now, delay);
        let first_sent = SentAt(sent.0.saturating_sub(i64::from(options.age_ms) * 1_000));
        let deadline = now + options.timeout().saturating_sub(delay);
        let returns_after = Arrival::returns_after(now, Duration::from_millis(options.age_ms.into()));
        Arrival { first_sent, sent, deadline, can_fail_over: true, returns_after }
    }

    /// Returns [`Arrival::returns_after`] for a write that had this `age` when its client was last known to be there.
    #[inline]
    pub fn returns_after(checked_at: Instant, age: Duration) -> Instant {
        checked_at + age.max(MIN_STALL)
    }

    /// Returns the arrival of a first attempt that has just been sent.
    #[inline]
    pub fn fresh(now: Instant, timeout: Duration) -> Arrival {
        let sent = SentAt::before(now, Duration::ZERO);
        Arrival {
            first_sent: sent,
            sent,
            deadline: now + timeout,
            can_fail_over: true,
            returns_after: Instant(u64::MAX),
        }
    }

    /// Returns the arrival of a peer request with a timeout of `timeout_ms`. A forwarded client request carries its own
    /// timeout, which includes its `delay`.
    #[inline]
    pub fn of_peer_request(
        now: Instant,
        request: &PeerRequest,
        timeout_ms: u32,
        delay: impl FnOnce(&Request) -> Duration,
    ) -> Arrival {
        match request {
            PeerRequest::Forward(request) => {
                let delay = delay(request);
                let age = Duration::from_millis(request.options().age_ms.into());
                let returns_after = Arrival::returns_after(now.saturating_sub(delay), age);
                Arrival { returns_after, ..Arrival::new(now, request, delay) }
            }
            _ => Arrival::fresh(now, Duration::from_millis(timeout_ms.into()).min(MAX_TIMEOUT)),
        }
    }

    /// Checks whether a client request may still start. Each worker does so when it gets the request.
    ///
    /// # Errors
    /// [`ServerError::TooLate`] if its sender has timed out, or has moved on to another node.
    #[inline]
    pub fn check(&self, now: Instant, request: &Request) -> Result<(), ServerError> {
        request.time_left(self.sent.age(now)).map(|_| ())
    }

    /// Returns whether a write has waited through a stall, so that it must not be stored.
    #[inline]
    pub(crate) fn has_stalled(&self, pauses: &Pauses) -> bool {
        pauses.stalled_until.is_some_and(|until| until > self.returns_after)
    }

    /// Returns whether it is too late to start a peer request.
    #[inline]
    pub fn has_expired(&self, now: Instant, request: &PeerRequest) -> bool {
        match request {
            PeerRequest::Forward(request) => self.check(now, request).is_err(),
            _ => self.deadline <= now,
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Get, RequestOptions};
    use sloop_wire::types::Key;

    use super::*;

    #[test]
    fn age_includes_transit_and_may_exceed_the_uptime() {
        let options = RequestOptions { age_ms: 60_000, timeout_ms: 1_000, ..RequestOptions::default() };
        let request = Request::Get(Get { options, ..Get::new(Key::new("a").unwrap()) });
        let arrival = Arrival::new(Instant(0), &request, Duration::from_millis(300));
        assert_eq!([0, 50_000].map(|now| arrival.first_sent.age_ms(Instant(now))), [60_300, 60_350]);
        assert_eq!(arrival.deadline, Instant(700_000));
        assert_eq!(arrival.check(Instant(699_999), &request), Ok(()));
        assert_eq!(arrival.check(arrival.deadline, &request), Err(ServerError::TooLate { waited_ms: 1_000 }));
    }

    #[test]
    fn forwarded_write_returns_after_a_stall_that_is_longer_than_its_age() {
        let returns = |age_ms, stall_ms| {
            let options = RequestOptions { age_ms, ..RequestOptions::default() };
            let request = Request::Get(Get { options, ..Get::new(Key::new("a").unwrap()) });
            let (now, mut pauses) = (Instant(10_000_000), Pauses::default());
            pauses.stalled_until = Some(now);
            let forward = PeerRequest::Forward(Box::new(request));
            Arrival::of_peer_request(now, &forward, 0, |_| Duration::from_millis(stall_ms)).has_stalled(&pauses)
        };
        assert_eq!([returns(0, 100), returns(0, 101)], [false, true]);
        assert_eq!([returns(400, 400), returns(400, 401)], [false, true]);
    }
}
