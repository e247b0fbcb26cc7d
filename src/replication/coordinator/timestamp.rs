//! The timestamp that all attempts of a write share. It keeps a late attempt from replacing later writes.
//!
//! A blind write replaces whatever its coordinator holds after reading a quorum. That needs no clock. However, an
//! attempt may run long after another has been acknowledged, on replicas that know nothing of that. Requests therefore
//! carry the age of their operation, and an attempt keeps the versions that were written since.

use std::ops::Range;
use std::time::Duration;

use sloop_wire::limits::MIN_RETRY_AGE;
use sloop_wire::message::RequestOptions;
use sloop_wire::types::{Instant, WallTime};

use crate::limits::LATE_WRITE_MARGIN;
use crate::state::ShardState;

/// Writes within this time of each other count as simultaneous, so that ordinary clock skew creates no siblings.
const SKEW_ALLOWANCE_MS: u64 = MIN_RETRY_AGE.saturating_sub(LATE_WRITE_MARGIN).as_millis() as u64;
const _: () = assert!(SKEW_ALLOWANCE_MS < LATE_WRITE_MARGIN.as_millis() as u64);

/// When the first attempt of a write was sent. That may be before this node's monotonic clock started.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstSent {
    deadline: Instant,
    age_at_deadline: Duration,
}

impl FirstSent {
    /// Derives the time from a request and its deadline, from which the time in transit has been deducted.
    pub(super) fn new(options: RequestOptions, deadline: Instant) -> FirstSent {
        FirstSent { deadline, age_at_deadline: Duration::from_millis(options.age_ms.into()) + options.timeout() }
    }

    pub(super) fn age(self, now: Instant) -> Duration {
        (now + self.age_at_deadline).since(self.deadline)
    }

    /// Returns the age for [`RequestOptions::age_ms`].
    pub(super) fn age_ms(self, now: Instant) -> u32 {
        u32::try_from(self.age(now).as_millis()).unwrap_or(u32::MAX)
    }

    /// Returns the timestamp of the write, in cluster time.
    pub(super) fn timestamp(self, state: &ShardState) -> WallTime {
        WallTime(state.cluster_time().0.saturating_sub(self.age_ms(state.now.instant).into()))
    }
}

/// Returns the timestamps of the versions that a blind write must keep at `now`, because they are later than its own.
/// The range is empty for an attempt that runs promptly.
///
/// A version from the future shows that clocks disagree. Once that error exceeds the age of the write, timestamps
/// cannot order the two, and a fast clock must not protect a version from every write until its time has come.
pub(super) fn protected_range(timestamp: WallTime, now: WallTime) -> Range<WallTime> {
    let start = timestamp.0.saturating_add(SKEW_ALLOWANCE_MS);
    WallTime(start)..WallTime(now.0.saturating_add(now.0.saturating_sub(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_late_attempt_keeps_versions() {
        assert!(protected_range(WallTime(1_000), WallTime(1_010)).is_empty());
        assert_eq!(protected_range(WallTime(1_000), WallTime(1_500)), WallTime(1_010)..WallTime(1_990));
    }

    #[test]
    fn age_includes_transit_and_may_exceed_the_uptime() {
        let options = RequestOptions { age_ms: 60_000, timeout_ms: 1_000, ..RequestOptions::default() };
        let first_sent = FirstSent::new(options, Instant(700_000));
        assert_eq!([0, 50_000].map(|now| first_sent.age_ms(Instant(now))), [60_300, 60_350]);
    }
}
