//! A partition that is out of sync with another owner: since when, and by how much.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::backoff::backoff;
use crate::limits::{LEAF_MISMATCH_TIMEOUT, MAX_EMPTY_SESSIONS, RECOMPARE_DELAY};
use crate::merkle::{LeafIndex, LeafSet};

/// A partition, and another owner of it.
pub(super) type Pair = (Partition, NodeId);

/// A partition that is out of sync with another owner, as far as this core knows. Only a comparison that finds both
/// copies equal ends this.
///
/// Copies that are written all the time differ in every comparison, each time in other keys. So the age that operators
/// see is that of the oldest difference that is still there.
#[derive(Debug)]
pub(super) struct Divergence {
    found_at: Instant,
    /// Everything that either owner held at this time has reached both; `None` if no such time is known.
    pub(super) in_sync_at: Option<Instant>,
    pub(super) certainty: Certainty,
    /// A hint was lost, and no sync has repaired the partition since.
    pub(super) lost_hint: bool,
    /// XOR of the two roots. The number stays the same while the same keys differ in the same way. 0 if no comparison
    /// has found a difference.
    pub(super) xor: u64,
    /// When a comparison first found that XOR.
    xor_since: Instant,
    /// Syncs so far that did not make the copies equal.
    pub(super) syncs: u32,
    /// How many syncs in a row found nothing to copy, and the `xor` at that time.
    vain_syncs: (u32, u64),
    /// Whether the last sync met a copy that cannot be read.
    pub(super) is_damaged: bool,
    /// When the next sync may start.
    pub(super) not_before: Instant,
    /// When the last comparison of leaves started.
    leaves_compared_at: Option<Instant>,
    /// The leaves that differed in that comparison.
    leaves: BTreeMap<LeafIndex, LeafDifference>,
}

#[derive(Clone, Copy, Debug)]
struct LeafDifference {
    /// XOR of the leaf's two digests. Writes that reach both replicas do not change it.
    xor: u64,
    /// The last time before the leaf differed by this XOR, as in [`Divergence::in_sync_at`].
    in_sync_at: Option<Instant>,
    /// Since when every comparison has found the leaf different, without a sync in between.
    unequal_since: Instant,
}

/// How sure this core is that two copies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Certainty {
    /// No comparison has found a difference, but a hint was lost.
    Suspected,
    /// The copies differ, but writes in flight or the last sync may explain that.
    Seen,
    /// The same difference was found twice, or a leaf has not been equal for [`LEAF_MISMATCH_TIMEOUT`].
    Confirmed,
}

impl Divergence {
    pub(super) fn new(found_at: Instant, in_sync_at: Option<Instant>, certainty: Certainty) -> Divergence {
        Divergence {
            found_at,
            in_sync_at,
            certainty,
            lost_hint: false,
            xor: 0,
            xor_since: found_at,
            syncs: 0,
            vain_syncs: (0, 0),
            is_damaged: false,
            not_before: found_at,
            leaves_compared_at: None,
            leaves: BTreeMap::new(),
        }
    }

    /// The last time before the oldest difference between the copies, as far as this core knows.
    pub(super) fn since(&self) -> Instant {
        self.in_sync_at.unwrap_or(self.found_at)
    }

    /// Since when the difference has waited for a comparison of its leaves.
    pub(super) fn unexamined_since(&self) -> Instant {
        self.leaves_compared_at.unwrap_or(self.found_at)
    }

    /// Whether the next comparison has to show the leaves that differ.
    pub(super) fn needs_leaves(&self) -> bool {
        self.certainty == Certainty::Seen || (self.certainty == Certainty::Confirmed && !self.knows_leaves())
    }

    /// How many leaves differ; 1 if that is not known yet.
    pub(super) fn leaf_count(&self) -> u64 {
        self.leaves.len().max(1) as u64
    }

    /// Whether the last comparison of leaves still explains the difference. A root is the XOR of its leaves.
    pub(super) fn knows_leaves(&self) -> bool {
        !self.leaves.is_empty() && self.leaves.values().fold(0, |xor, leaf| xor ^ leaf.xor) == self.xor
    }

    /// The leaves that differ; all if that is not known.
    pub(super) fn leaf_set(&self) -> LeafSet {
        if self.knows_leaves() { self.leaves.keys().copied().collect() } else { LeafSet::ALL }
    }

    /// Whether more than writes in flight may be missing: the difference is confirmed, or no comparison has found the
    /// copies, or one of their leaves, equal for two periods.
    pub(super) fn is_lasting(&self, now: Instant, period: Duration) -> bool {
        let is_long_ago = |time: Instant| now.since(time) > 2 * period;
        self.certainty != Certainty::Seen
            || self.in_sync_at.is_none_or(is_long_ago)
            || self.leaves.values().any(|leaf| is_long_ago(leaf.unequal_since))
    }

    /// A sync has ended. The next one waits longer.
    pub(super) fn on_synced(&mut self, now: Instant) {
        self.syncs += 1;
        self.not_before = now + backoff(self.syncs);
        for leaf in self.leaves.values_mut() {
            leaf.unequal_since = now;
        }
    }

    /// A sync has found nothing to copy. Returns whether one of the two Merkle trees is probably wrong: several syncs
    /// in a row found nothing to copy, and the trees differed in the same way each time.
    pub(super) fn on_nothing_copied(&mut self) -> bool {
        let (syncs, xor) = self.vain_syncs;
        let syncs = if xor == self.xor { syncs + 1 } else { 1 };
        self.vain_syncs = (syncs, self.xor);
        syncs.is_multiple_of(MAX_EMPTY_SESSIONS)
    }

    /// A comparison that started at `begun` found that the roots differ by `xor`.
    pub(super) fn on_roots_compared(&mut self, xor: u64, begun: Instant) {
        if xor != self.xor {
            self.xor = xor;
            self.xor_since = begun;
        }
    }

    /// A comparison that started at `begun` found that these leaves differ, each by this XOR. Returns whether writes in
    /// flight cannot explain that.
    ///
    /// Writes in flight give a different XOR each time, whereas a lost write gives the same one. In a leaf that always
    /// has writes in flight the two cannot be told apart, so such a leaf is synced from time to time.
    pub(super) fn on_leaves_compared(
        &mut self,
        leaves: impl Iterator<Item = (LeafIndex, u64)>,
        begun: Instant,
    ) -> bool {
        // A difference that the last comparison did not find is younger than that comparison.
        let in_sync_at = self.leaves_compared_at.replace(begun).or(self.in_sync_at);
        let before = std::mem::take(&mut self.leaves);
        let mut is_confirmed = begun.since(self.xor_since) >= RECOMPARE_DELAY;
        for (leaf, xor) in leaves {
            let difference = match before.get(&leaf) {
                Some(same) if same.xor == xor => {
                    is_confirmed = true;
                    *same
                }
                Some(changed) => LeafDifference { xor, in_sync_at, unequal_since: changed.unequal_since },
                None => LeafDifference { xor, in_sync_at, unequal_since: begun },
            };
            is_confirmed |= begun.since(difference.unequal_since) >= LEAF_MISMATCH_TIMEOUT;
            self.leaves.insert(leaf, difference);
        }
        self.in_sync_at = self.leaves.values().map(|leaf| leaf.in_sync_at).min().unwrap_or(in_sync_at);
        is_confirmed
    }
}
