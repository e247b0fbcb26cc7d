//! The timestamp that all attempts of a write share. It keeps a late attempt from replacing later writes.
//!
//! A blind write replaces whatever its coordinator holds after reading a quorum. That needs no clock. However, an
//! attempt may run long after another has been acknowledged, on replicas that know nothing of that. Requests therefore
//! carry the age of their operation, and an attempt keeps the versions that were written since.

use std::ops::Range;

use sloop_wire::limits::MIN_RETRY_AGE;
use sloop_wire::types::WallTime;

use crate::io::arrival::SentAt;
use crate::limits::LATE_WRITE_MARGIN;
use crate::state::ShardState;

/// Writes within this time of each other count as simultaneous, so that ordinary clock skew creates no siblings.
const SKEW_ALLOWANCE_MS: u64 = MIN_RETRY_AGE.saturating_sub(LATE_WRITE_MARGIN).as_millis() as u64;
const _: () = assert!(SKEW_ALLOWANCE_MS < LATE_WRITE_MARGIN.as_millis() as u64);

/// Returns the timestamp of a write, in cluster time.
pub(super) fn timestamp(first_sent: SentAt, state: &ShardState) -> WallTime {
    WallTime(state.cluster_time().0.saturating_sub(first_sent.age_ms(state.now.instant).into()))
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
}
