//! Tracks how long, and by how much, a partition has diverged from another replica.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::types::Instant;

use crate::limits::{LEAF_MISMATCH_TIMEOUT, MAX_EMPTY_SESSIONS, RECOMPARE_DELAY, SESSION_BACKOFF};
use crate::merkle::{LeafIndex, LeafSet};

/// A known or suspected difference between the local replica of a partition and another one.
///
/// Under constant writes, two replicas differ in every comparison, but in different keys each time. The age that
/// operators see is therefore that of the oldest difference that still exists.
#[derive(Debug)]
pub(super) struct Divergence {
    pub(super) found_at: Instant,
    /// The latest time as of which the replicas are known to have differed.
    differed_at: Instant,
    /// Everything that either replica had at this time has reached both. `None` if no such time is known.
    pub(super) in_sync_at: Option<Instant>,
    pub(super) certainty: Certainty,
    /// Whether a hint was lost and the partition has not been repaired since.
    pub(super) lost_hint: bool,
    /// XOR of the two roots, which is constant while the same keys differ in the same way. 0 until the roots have been
    /// compared.
    pub(super) xor: u64,
    /// When a comparison first found that XOR, or when a session last succeeded if that is later.
    xor_since: Instant,
    /// Number of repair sessions that have not resolved the divergence.
    pub(super) sessions: u32,
    /// Number of consecutive sessions that found nothing to copy while the roots differed by `empty_sessions_xor`.
    empty_sessions: u32,
    empty_sessions_xor: u64,
    /// Whether the last session could not read one of the replicas.
    pub(super) is_corrupt: bool,
    pub(super) backoff_until: Instant,
    /// When the last comparison of leaves started.
    leaves_compared_at: Option<Instant>,
    /// The leaves that differed in that comparison.
    leaves: BTreeMap<LeafIndex, LeafDifference>,
}

#[derive(Clone, Copy, Debug)]
struct LeafDifference {
    /// XOR of the leaf's two digests. Writes that reach both replicas do not change it.
    xor: u64,
    /// The last known time before this difference appeared, as in [`Divergence::in_sync_at`].
    in_sync_at: Option<Instant>,
    /// The leaf has differed in every comparison since this time, with no repair in between.
    unequal_since: Instant,
    /// Whether the same difference was found twice, or the leaf has differed for [`LEAF_MISMATCH_TIMEOUT`]. The
    /// difference then keeps its age, however it changes, until the leaf matches or a session succeeds.
    needs_repair: bool,
}

/// How certain it is that two replicas differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Certainty {
    /// No comparison has found a difference, but a hint was lost or the partition is being restored.
    Suspected,
    /// The digests differ, but writes in flight or the last repair may explain that.
    Seen,
    /// A leaf needs a repair, or the digests differ and a hint was lost.
    Confirmed,
}

impl Divergence {
    pub(super) fn new(found_at: Instant, in_sync_at: Option<Instant>, certainty: Certainty) -> Divergence {
        Divergence {
            found_at,
            differed_at: found_at,
            in_sync_at,
            certainty,
            lost_hint: false,
            xor: 0,
            xor_since: found_at,
            sessions: 0,
            empty_sessions: 0,
            empty_sessions_xor: 0,
            is_corrupt: false,
            backoff_until: found_at,
            leaves_compared_at: None,
            leaves: BTreeMap::new(),
        }
    }

    /// Returns the time from which the age of the divergence is measured.
    pub(super) fn since(&self) -> Instant {
        self.in_sync_at.unwrap_or(self.found_at)
    }

    /// Whether a match as of this time ends the divergence. A comparison of rewound trees may describe an earlier time
    /// than the one before it, and says nothing about a difference in the writes that it left out.
    pub(super) fn is_resolved_by_match(&self, as_of: Instant) -> bool {
        self.differed_at <= as_of
    }

    /// Returns when the leaves were last compared, or else when the divergence was found.
    pub(super) fn last_examined_at(&self) -> Instant {
        self.leaves_compared_at.unwrap_or(self.found_at)
    }

    /// Whether the leaves have to be compared, to confirm the divergence or to locate it.
    pub(super) fn needs_leaf_comparison(&self) -> bool {
        self.certainty == Certainty::Seen || (self.certainty == Certainty::Confirmed && !self.has_current_leaves())
    }

    /// Returns the number of differing leaves, or 1 if it is not known yet.
    pub(super) fn leaf_count(&self) -> u64 {
        self.leaves.len().max(1) as u64
    }

    /// Whether the last comparison of leaves still explains the difference between the roots.
    fn has_current_leaves(&self) -> bool {
        !self.leaves.is_empty() && self.leaves.values().fold(0, |xor, leaf| xor ^ leaf.xor) == self.xor
    }

    /// Returns the differing leaves, or all leaves if they are not known.
    pub(super) fn leaf_set(&self) -> LeafSet {
        if self.has_current_leaves() { self.leaves.keys().copied().collect() } else { LeafSet::ALL }
    }

    /// Whether the difference may be more than just writes in flight: the divergence is suspected or confirmed, or the
    /// replicas or one of their leaves have differed for two anti-entropy intervals.
    pub(super) fn is_persistent(&self, now: Instant, interval: Duration) -> bool {
        self.certainty != Certainty::Seen
            || self.in_sync_at.is_none_or(|time| now.since(time) > 2 * interval)
            || self.leaves.values().any(|leaf| now.since(leaf.unequal_since) > 2 * interval)
    }

    /// Counts a finished or failed session, and backs off before the next one.
    pub(super) fn on_session_ended(&mut self, now: Instant) {
        self.sessions += 1;
        self.backoff_until = now + SESSION_BACKOFF.delay(self.sessions);
    }

    /// Records a successful session. Any difference that remains has to be confirmed again.
    pub(super) fn on_session_succeeded(&mut self, now: Instant) {
        self.lost_hint = false;
        self.certainty = Certainty::Seen;
        self.xor_since = now;
        for leaf in self.leaves.values_mut() {
            leaf.unequal_since = now;
            leaf.needs_repair = false;
        }
    }

    /// Counts a session that found nothing to copy. Returns whether one of the Merkle trees is probably wrong, because
    /// this has happened repeatedly while the trees differed in the same way.
    pub(super) fn on_empty_session(&mut self) -> bool {
        if self.empty_sessions_xor != self.xor {
            self.empty_sessions_xor = self.xor;
            self.empty_sessions = 0;
        }
        self.empty_sessions += 1;
        self.empty_sessions.is_multiple_of(MAX_EMPTY_SESSIONS)
    }

    /// Records that a comparison found different roots, whose XOR is `xor`.
    pub(super) fn on_roots_compared(&mut self, xor: u64, started: Instant) {
        self.differed_at = self.differed_at.max(started);
        if xor != self.xor {
            self.xor = xor;
            self.xor_since = started;
        }
        if self.is_unchanged(started) && self.has_current_leaves() {
            self.leaves.values_mut().for_each(|leaf| leaf.needs_repair = true);
        }
    }

    /// Whether the roots have differed in the same way for longer than a write is in flight.
    fn is_unchanged(&self, as_of: Instant) -> bool {
        as_of.since(self.xor_since) >= RECOMPARE_DELAY
    }

    /// Records the differing leaves with their XORs. Returns whether any of them needs a repair.
    ///
    /// Writes in flight give a different XOR each time, whereas a lost write gives the same one. In a leaf that always
    /// has writes in flight the two cannot be told apart, so such a leaf is repaired from time to time.
    pub(super) fn on_leaves_compared(
        &mut self,
        leaves: impl Iterator<Item = (LeafIndex, u64)>,
        started: Instant,
    ) -> bool {
        // A difference that the previous comparison did not find must have appeared after it. But if this comparison is
        // rewound further than that one, it may only be showing an earlier state of the same difference.
        let in_sync_at = self.leaves_compared_at.replace(started).or(self.in_sync_at).min(Some(started));
        let previous = std::mem::take(&mut self.leaves);
        for (leaf, xor) in leaves {
            let mut difference = match previous.get(&leaf) {
                // A replica inverts its first digest while it is being restored.
                Some(same) if same.xor == xor || same.xor == !xor => {
                    LeafDifference { xor, needs_repair: true, ..*same }
                }
                Some(changed) if changed.needs_repair => LeafDifference { xor, ..*changed },
                Some(changed) => LeafDifference { xor, in_sync_at, ..*changed },
                None => LeafDifference { xor, in_sync_at, unequal_since: started, needs_repair: false },
            };
            difference.needs_repair |=
                self.is_unchanged(started) || started.since(difference.unequal_since) >= LEAF_MISMATCH_TIMEOUT;
            self.leaves.insert(leaf, difference);
        }
        self.in_sync_at = self.leaves.values().map(|leaf| leaf.in_sync_at).min().unwrap_or(in_sync_at);
        self.leaves.values().any(|leaf| leaf.needs_repair)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a comparison in which only leaf 0 differed, and returns whether the difference is confirmed.
    fn compare_leaves(divergence: &mut Divergence, xor: u64, started: Instant) -> bool {
        divergence.on_roots_compared(xor, started);
        divergence.on_leaves_compared([(LeafIndex(0), xor)].into_iter(), started)
    }

    /// Returns a divergence that began after time 10, and whose leaf 0 has differed in the same way at 20 and 40.
    fn lasting_divergence() -> Divergence {
        let mut divergence = Divergence::new(Instant(20), Some(Instant(10)), Certainty::Seen);
        for time in [20, 40] {
            compare_leaves(&mut divergence, 1, Instant(time));
        }
        divergence
    }

    #[test]
    fn match_of_an_earlier_state_resolves_nothing() {
        assert!(!lasting_divergence().is_resolved_by_match(Instant(30)));
        assert!(lasting_divergence().is_resolved_by_match(Instant(40)));
    }

    #[test]
    fn restore_does_not_reset_the_age() {
        let mut divergence = lasting_divergence();
        divergence.on_session_succeeded(Instant(50));
        compare_leaves(&mut divergence, !1, Instant(60));
        assert_eq!(divergence.since(), Instant(10));
    }

    #[test]
    fn confirmed_difference_keeps_its_age_until_a_repair_succeeds() {
        let mut divergence = lasting_divergence();
        divergence.on_session_ended(Instant(50));
        assert!(compare_leaves(&mut divergence, 2, Instant(60)));
        assert_eq!(divergence.since(), Instant(10));
        divergence.on_session_succeeded(Instant(70));
        assert!(!compare_leaves(&mut divergence, 3, Instant(80)));
        assert_eq!(divergence.since(), Instant(60));
    }

    #[test]
    fn unchanged_roots_confirm_a_difference() {
        let mut divergence = Divergence::new(Instant(20), Some(Instant(10)), Certainty::Seen);
        assert!(!compare_leaves(&mut divergence, 1, Instant(20)));
        divergence.on_roots_compared(1, Instant(20) + RECOMPARE_DELAY);
        assert!(compare_leaves(&mut divergence, 2, Instant(40) + RECOMPARE_DELAY));
        assert_eq!(divergence.since(), Instant(10));
    }

    #[test]
    fn earlier_state_does_not_reset_the_age() {
        let mut divergence = lasting_divergence();
        divergence.on_session_succeeded(Instant(50));
        compare_leaves(&mut divergence, 2, Instant(15));
        assert_eq!(divergence.since(), Instant(15));
    }
}
