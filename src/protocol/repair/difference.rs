//! A partition that is out of sync with another owner: since when, and by how much.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::backoff::backoff;
use crate::config::VAIN_SYNCS_MAX;
use crate::merkle::{LeafSet, PartitionLeaf};

/// A partition, and another owner of it.
pub(super) type Pair = (Partition, NodeId);

/// A partition that is out of sync with another owner, as far as this core knows. Only a comparison that finds both
/// copies equal ends this.
///
/// Copies that are written all the time differ in every comparison, each time in other keys. So the age that operators
/// see is that of the oldest difference that is still there.
#[derive(Debug)]
pub(super) struct Difference {
    found_at: Instant,
    /// Everything that either owner held at this time has reached both; `None` if no such time is known.
    pub(super) in_sync_at: Option<Instant>,
    pub(super) certainty: Certainty,
    /// A hint was lost, and no sync has repaired the partition since.
    pub(super) lost_hint: bool,
    /// XOR of the two roots. The number stays the same while the same keys differ in the same way. 0 if no comparison
    /// has found a difference.
    pub(super) xor: u64,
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
    /// The leaves that differed in that comparison, each with the XOR of its two digests. The value is the last time
    /// before that difference, as in `in_sync_at`.
    leaves: BTreeMap<(PartitionLeaf, u64), Option<Instant>>,
}

/// How sure this core is that two copies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Certainty {
    /// No comparison has found a difference, but a hint was lost.
    Suspected,
    /// One comparison has found a difference, or the last sync started after the difference was found.
    Seen,
    /// A second comparison has found the difference again.
    Confirmed,
}

impl Difference {
    pub(super) fn new(found_at: Instant, in_sync_at: Option<Instant>, certainty: Certainty) -> Difference {
        Difference {
            found_at,
            in_sync_at,
            certainty,
            lost_hint: false,
            xor: 0,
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
        !self.leaves.is_empty() && self.leaves.keys().fold(0, |xor, (_, leaf)| xor ^ leaf) == self.xor
    }

    /// The leaves that differ; all if that is not known.
    pub(super) fn leaf_set(&self) -> LeafSet {
        if self.knows_leaves() { self.leaves.keys().map(|(leaf, _)| *leaf).collect() } else { LeafSet::ALL }
    }

    /// Whether more than writes in flight must be missing: a second comparison has found the difference too, or no
    /// comparison has found the copies equal for two periods.
    pub(super) fn is_lasting(&self, now: Instant, period: Duration) -> bool {
        self.certainty != Certainty::Seen || self.in_sync_at.is_none_or(|in_sync_at| 2 * period < now.since(in_sync_at))
    }

    /// A sync has ended. The next one waits longer.
    pub(super) fn on_synced(&mut self, now: Instant) {
        self.syncs += 1;
        self.not_before = now + backoff(self.syncs);
    }

    /// A sync has found nothing to copy. Returns whether one of the two Merkle trees is probably wrong: several syncs
    /// in a row found nothing to copy, and the trees differed in the same way each time.
    pub(super) fn on_nothing_copied(&mut self) -> bool {
        let (syncs, xor) = self.vain_syncs;
        let syncs = if xor == self.xor { syncs + 1 } else { 1 };
        self.vain_syncs = (syncs, self.xor);
        syncs.is_multiple_of(VAIN_SYNCS_MAX)
    }

    /// A comparison that started at `begun` found that these leaves differ.
    pub(super) fn on_leaves_compared(&mut self, leaves: impl Iterator<Item = (PartitionLeaf, u64)>, begun: Instant) {
        // The last comparison did not find this difference, so the difference is younger than that comparison.
        let new = self.leaves_compared_at.replace(begun).or(self.in_sync_at);
        let before = std::mem::take(&mut self.leaves);
        self.leaves = leaves.map(|leaf| (leaf, before.get(&leaf).copied().unwrap_or(new))).collect();
        self.in_sync_at = self.leaves.values().min().copied().unwrap_or(new);
    }
}
