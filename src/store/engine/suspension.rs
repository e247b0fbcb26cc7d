//! Suspends partitions, so that a rebuild of their corrupt tree can drop keys (docs/internals/corruption.md).
//!
//! WAL records, cached keys and Merkle trees all assume that the LSM tree still has what was flushed to it. A suspended
//! partition accepts no writes, and *settles* once its records have been flushed and its keys evicted from the cache.
//! From then on, neither the engine nor crash recovery depends on its contents.

use std::collections::BTreeMap;

use sloop_replication::ids::Lsn;
use sloop_replication::merkle::MerkleTree;
use sloop_wire::ring::Partition;

use super::Engine;

/// The suspended partitions of a shard.
#[derive(Debug, Default)]
pub(super) struct Suspension {
    /// Each partition, with whether it has been reported as settled.
    partitions: BTreeMap<Partition, bool>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    /// Records of the partitions may still be in the WAL queue.
    Draining,
    /// The records up to this LSN are being flushed.
    Flushing(Lsn),
    /// The cache is being searched for keys of the partitions, from this position on.
    Evicting(usize),
    #[default]
    Settled,
}

impl Suspension {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    pub(super) fn contains(&self, partition: Partition) -> bool {
        self.partitions.contains_key(&partition)
    }
}

impl Engine {
    /// Rejects writes to a partition and stops caching its keys, until [`Engine::resume`].
    pub fn suspend(&mut self, partition: Partition) {
        if !self.suspension.contains(partition) {
            self.suspension.partitions.insert(partition, false);
            self.suspension.stage = Stage::Draining;
        }
    }

    /// Does a bounded amount of work for the suspended partitions. Returns those that have settled since the last call,
    /// with their Merkle trees. After a WAL failure none settles, because a restart may replay the failed records.
    pub fn settle(&mut self) -> Vec<(Partition, MerkleTree)> {
        let ring = self.config.ring;
        if let Stage::Draining = self.suspension.stage
            && !self.log.has_failed()
            && !self.log.queued().any(|append| self.suspension.contains(append.partition(ring)))
        {
            self.suspension.stage = Stage::Flushing(self.checkpoint());
        }
        if let Stage::Flushing(lsn) = self.suspension.stage
            && lsn <= self.flushed_lsn()
        {
            self.suspension.stage = Stage::Evicting(0);
        }
        let Stage::Evicting(position) = self.suspension.stage else { return Vec::new() };
        if let Some(next) = self.memtable.evict_partitions(position, |partition| self.suspension.contains(partition)) {
            self.suspension.stage = Stage::Evicting(next);
            return Vec::new();
        }
        self.suspension.stage = Stage::Settled;
        let mut settled = Vec::new();
        for (partition, is_reported) in &mut self.suspension.partitions {
            if !std::mem::replace(is_reported, true) {
                settled.push((*partition, self.merkle_trees.tree(*partition).cloned().unwrap_or_default()));
            }
        }
        settled
    }

    /// Accepts writes to a settled partition again. `merkle_tree` describes what the LSM tree now holds.
    pub fn resume(&mut self, partition: Partition, merkle_tree: MerkleTree) {
        self.suspension.partitions.remove(&partition);
        self.merkle_trees.insert(partition, merkle_tree);
        self.corrected_trees.remove(&partition);
        // A correction from before the suspension may have been flushed over the new Merkle tree.
        self.unflushed_trees.insert(partition);
        for (key, is_stale) in &mut self.fetches {
            *is_stale |= self.config.ring.partition(key) == partition;
        }
    }
}
