//! The cluster time as a shard sees it, and the rule by which it grants and ends leases.

use sloop_wire::message::ServerError;
use sloop_wire::types::{Instant, Now, WallTime};

use crate::pause::suspended_ms;

/// The accuracy of expiry that `docs/concepts/guarantees.md` states, in milliseconds. An uncertainty about the time of
/// up to this much makes values live longer, and never fails a request.
const EXPIRY_ACCURACY_MS: u64 = 2_000;

/// Returns whether a value may outlive its TTL by `extension_ms`: the accuracy of expiry, plus 5% of the TTL. Without a
/// limit, a clock that is a year ahead would grant locks for a year.
fn may_extend(ttl_ms: u64, extension_ms: u64) -> bool {
    extension_ms <= EXPIRY_ACCURACY_MS + ttl_ms / 20
}

/// Cluster time, which is the median of the members' wall clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterClock {
    /// Cluster time minus the local monotonic clock, in milliseconds. If `None`, the node uses its own wall clock.
    pub offset_ms: Option<i64>,
    /// The [`Now::wall_offset_ms`] for which the other fields were computed, ignoring small steps.
    pub wall_offset_ms: Option<i64>,
    /// How wrong the time may be, in whole seconds and rounded down.
    pub uncertainty: Uncertainty,
    /// Whether the time is uncertain although all clocks are known, so that no other member knows it better.
    pub is_split: bool,
    /// Whether the time rests on the local clock alone, so that it may be far ahead or behind. The last known clock of
    /// a member that is down counts if it agrees.
    pub is_unconfirmed: bool,
    /// By how many seconds another clock differs from this time, if too few clocks are known to outvote it.
    pub dispute_seconds: u64,
    /// When cluster time last jumped forward by 2 s or more, or else when this node started.
    pub steady_since: Instant,
}

impl ClusterClock {
    /// Converts a reading of the local clocks to cluster time.
    #[inline]
    pub fn time_at(self, now: Now) -> WallTime {
        match self.offset_ms {
            Some(offset_ms) => WallTime(now.instant.0 / 1_000).offset_by(offset_ms),
            None => now.wall,
        }
    }

    /// Returns whether the time has been measured and is not ahead, so that whatever is due by it is really due.
    pub(crate) fn is_reliable(self) -> bool {
        self.offset_ms.is_some() && self.uncertainty.ahead_ms == 0
    }

    /// Returns a time that has certainly passed, which is time 0 if too few clocks are known.
    pub(crate) fn earliest_time_at(self, now: Now) -> WallTime {
        let ahead_ms = if self.offset_ms.is_some() { self.uncertainty.ahead_ms } else { u64::MAX };
        WallTime(self.time_at(now).0.saturating_sub(ahead_ms))
    }

    /// Returns how wrong [`ClusterClock::time_at`] may be.
    #[inline]
    pub(crate) fn uncertainty_at(self, now: Now) -> Uncertainty {
        Uncertainty { behind_ms: self.uncertainty.behind_ms.saturating_add(self.lost_ms(now)), ..self.uncertainty }
    }

    /// Returns the time by which a proposer starts and ends leases, and its uncertainty. If the cluster time may be up
    /// to 2 s ahead, this is the earliest possible time, so that every expiry is certain.
    #[inline]
    pub(crate) fn lease_time_at(self, now: Now) -> (WallTime, Uncertainty) {
        let (time, uncertainty @ Uncertainty { ahead_ms, behind_ms }) = (self.time_at(now), self.uncertainty_at(now));
        if ahead_ms > EXPIRY_ACCURACY_MS {
            return (time, uncertainty);
        }
        let earliest = WallTime(time.0.saturating_sub(ahead_ms));
        (earliest, Uncertainty { ahead_ms: 0, behind_ms: behind_ms.saturating_add(ahead_ms) })
    }

    /// Returns how many milliseconds to add to the TTL of an ordinary key, so that its value lives long enough
    /// whichever known clock is wrong. Such a key stays writable in any partition, so unknown clocks do not count.
    ///
    /// # Errors
    /// [`ServerError::ClocksDisagree`] if that is more than 2 s plus 5% of the TTL.
    pub(crate) fn ttl_extension_ms(self, ttl_ms: u64, now: Now) -> Result<u64, ServerError> {
        let extension_ms = self.dispute_seconds.max(self.lost_ms(now) / 1_000).saturating_mul(1_000);
        if may_extend(ttl_ms, extension_ms) { Ok(extension_ms) } else { Err(ServerError::ClocksDisagree) }
    }

    /// Returns for how long the monotonic clock may have stood still since this was computed. After a suspend, a shard
    /// can get a request before it gets a new view.
    fn lost_ms(self, now: Now) -> u64 {
        self.wall_offset_ms.map_or(0, |before| suspended_ms(before, now))
    }
}

/// The most by which the cluster time differs from the true time, provided that most members have correct clocks.
///
/// A lease starts at the latest time that this allows, and ends by the earliest, as with Spanner's TrueTime (Corbett et
/// al., 2012, §3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uncertainty {
    /// By how many milliseconds it may be ahead.
    pub ahead_ms: u64,
    /// By how many milliseconds it may be behind.
    pub behind_ms: u64,
}

impl Uncertainty {
    /// The uncertainty of a node that knows too few clocks to bound the time.
    pub const UNBOUNDED: Uncertainty = Uncertainty { ahead_ms: u64::MAX, behind_ms: u64::MAX };

    /// Widens the uncertainty of the cluster time `now`, to include another node's `upper_bound` on the time.
    pub(crate) fn widened_to(self, upper_bound: WallTime, now: WallTime) -> Uncertainty {
        let behind_ms = upper_bound.0.saturating_sub(now.0) / 1_000 * 1_000;
        Uncertainty { behind_ms: self.behind_ms.max(behind_ms), ..self }
    }

    /// Returns whether `expires_at` has passed by the cluster time `now`, but may not really have.
    pub(crate) fn is_end_uncertain(self, expires_at: WallTime, now: WallTime) -> bool {
        now.0.checked_sub(expires_at.0).is_some_and(|ago_ms| ago_ms < self.ahead_ms)
    }

    /// Returns the expiry time to store for a lease that should last until `expires_at` by the cluster time `now`.
    /// Returns `None` if it might end early, or more than 2 s plus 5% late.
    pub(crate) fn lease_end(self, expires_at: WallTime, now: WallTime) -> Option<WallTime> {
        if expires_at <= now {
            return (!self.is_end_uncertain(expires_at, now)).then_some(expires_at);
        }
        let is_accurate = may_extend(expires_at.0 - now.0, self.ahead_ms.saturating_add(self.behind_ms));
        is_accurate.then(|| WallTime(expires_at.0.saturating_add(self.behind_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime(1_000_000);

    #[test]
    fn lease_is_extended_by_the_uncertainty_or_rejected() {
        let ttl_ms =
            |uncertainty: Uncertainty, ttl_ms| Some(uncertainty.lease_end(NOW.offset_by(ttl_ms), NOW)?.0 - NOW.0);
        let behind = Uncertainty { ahead_ms: 0, behind_ms: 3_000 };
        assert_eq!([ttl_ms(behind, 19_000), ttl_ms(behind, 20_000)], [None, Some(23_000)]);
        assert_eq!(ttl_ms(Uncertainty { ahead_ms: 0, behind_ms: 2_000 }, 1), Some(2_001));
        assert_eq!([ttl_ms(Uncertainty::default(), 1), ttl_ms(Uncertainty::UNBOUNDED, 900_000)], [Some(1), None]);
    }

    #[test]
    fn later_time_of_a_peer_widens_the_uncertainty() {
        let own = Uncertainty { ahead_ms: 0, behind_ms: 1_000 };
        let behind_ms = |offset_ms| own.widened_to(NOW.offset_by(offset_ms), NOW).behind_ms;
        assert_eq!([-5_000, 1_999, 15_400].map(behind_ms), [1_000, 1_000, 15_000]);
    }

    #[test]
    fn lease_ends_only_by_the_earliest_time() {
        let ahead = Uncertainty { ahead_ms: 3_000, behind_ms: 0 };
        let is_uncertain = |offset_ms| ahead.is_end_uncertain(NOW.offset_by(offset_ms), NOW);
        assert_eq!([-3_000, -2_999, 0, 1].map(is_uncertain), [false, true, true, false]);
        assert_eq!(ahead.lease_end(NOW.offset_by(-1), NOW), None);
    }
}
