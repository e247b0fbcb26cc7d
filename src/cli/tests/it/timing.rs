//! Upper limits on latencies and durations, which hold only on an idle machine.

use std::time::Duration;

use crate::harness::TIMEOUT;

/// Whether a test checks upper limits on time.
///
/// A scenario with such limits runs twice: as a correctness test that ignores them, and as a timing test that checks
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timing {
    Unchecked,
    Checked,
}

impl Timing {
    /// Asserts that `elapsed` is less than `limit`, if limits are checked.
    #[track_caller]
    pub(crate) fn assert_below(self, what: &str, elapsed: Duration, limit: Duration) {
        if self == Timing::Checked {
            assert!(elapsed < limit, "{what}: {elapsed:?} exceeds the limit of {limit:?}");
        }
    }

    /// Returns `limit` if limits are checked, and the harness's generous [`TIMEOUT`] otherwise.
    pub(crate) fn timeout(self, limit: Duration) -> Duration {
        match self {
            Timing::Checked => limit,
            Timing::Unchecked => TIMEOUT,
        }
    }
}
