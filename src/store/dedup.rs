//! Persists the deduplication table, so that a retried write is still recognized after a restart, even if a later write
//! has replaced its version.
//!
//! The table's entries can be derived from the WAL, so they need no WAL records of their own. Each flush appends its
//! entries to the LSM tree in a few large *dedup blocks*, and deletes the blocks whose entries have expired. The blocks
//! are read only at startup.
//!
//! Each LSM tree stores the operations of its own partitions, so a block can have one piece in each of several trees.

use std::cmp::Reverse;
use std::collections::VecDeque;

use sloop_replication::ReplacedOperation;
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::limits::DEDUP_WINDOW;
use sloop_wire::ring::ShardMap;
use sloop_wire::types::Instant;

use crate::tree_map::PartitionSet;

/// Identifies a dedup block by the WAL record that produced its first entry. Ids increase over time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockId {
    /// The WAL that contains the record.
    pub log: LogId,
    /// The record's LSN.
    pub lsn: Lsn,
}

/// A block of replaced operations in the LSM tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DedupBlock {
    /// The block's id.
    pub id: BlockId,
    /// Its operations, in the order in which they were replaced.
    pub operations: Vec<ReplacedOperation>,
}

/// Where a dedup block is stored.
#[derive(Clone, Debug)]
pub(crate) struct StoredBlock {
    pub(crate) id: BlockId,
    /// The partitions of its operations. Each of their trees has a piece of the block.
    pub(crate) partitions: PartitionSet,
}

/// The deduplication entries that a node loads at startup.
#[derive(Debug, Default)]
pub struct LoadedDedupEntries {
    /// The entries for each shard, oldest first.
    pub by_core: Vec<Vec<ReplacedOperation>>,
    /// The blocks that contained them.
    pub blocks: InheritedBlocks,
}

/// The dedup blocks written by earlier boots.
#[derive(Debug, Default)]
pub struct InheritedBlocks {
    /// Blocks with at least one entry that was loaded.
    needed: Vec<StoredBlock>,
    obsolete: Vec<StoredBlock>,
}

impl LoadedDedupEntries {
    /// Distributes the newest entries among the shards, up to `capacity` each. `ids` lists all blocks in ascending
    /// order, and `read` returns the entries of one block from all trees.
    ///
    /// # Errors
    /// Returns the first error from `read`.
    pub fn load<E>(
        ids: &[BlockId],
        cores: ShardMap,
        capacity: u32,
        mut read: impl FnMut(BlockId) -> Result<Vec<ReplacedOperation>, E>,
    ) -> Result<LoadedDedupEntries, E> {
        // Blocks have no timestamps, so assume that the WALs of one boot advanced at the same rate.
        let logs = ids.chunk_by(|a, b| a.log == b.log);
        let mut newest_first: Vec<(usize, &BlockId)> = logs.flat_map(|log| log.iter().rev().enumerate()).collect();
        newest_first.sort_by_key(|(age, id)| (Reverse(id.log.start), *age));

        let mut by_core = vec![Vec::new(); usize::from(cores.count)];
        let mut blocks = InheritedBlocks::default();
        for (_, &id) in newest_first {
            let mut is_needed = false;
            let mut partitions = PartitionSet::default();
            for operation in read(id)?.into_iter().rev() {
                partitions.insert(operation.partition);
                let entries = &mut by_core[cores.core_of(operation.partition).index()];
                if entries.len() < capacity as usize {
                    entries.push(operation);
                    is_needed = true;
                }
            }
            if is_needed {
                blocks.needed.push(StoredBlock { id, partitions });
            } else {
                blocks.obsolete.push(StoredBlock { id, partitions });
            }
        }
        for entries in &mut by_core {
            entries.reverse();
        }
        Ok(LoadedDedupEntries { by_core, blocks })
    }
}

/// Tracks the dedup blocks that one shard must eventually delete.
#[derive(Debug)]
pub(crate) struct DedupBlockTracker {
    /// The blocks written by this shard, oldest first.
    own_blocks: VecDeque<OwnBlock>,
    /// The total number of entries in `own_blocks`.
    operations: usize,
    capacity: usize,
    /// Blocks from earlier boots, which hold entries of all shards. They expire together at `inherited_until`.
    inherited_blocks: Vec<StoredBlock>,
    inherited_until: Instant,
}

#[derive(Debug)]
struct OwnBlock {
    stored: StoredBlock,
    operations: usize,
    expires_at: Instant,
}

impl DedupBlockTracker {
    /// Creates an empty tracker for a shard whose deduplication table holds `capacity` entries.
    pub(crate) fn new(capacity: u32) -> DedupBlockTracker {
        let own_blocks = VecDeque::new();
        let inherited_blocks = Vec::new();
        DedupBlockTracker {
            own_blocks,
            operations: 0,
            capacity: capacity as usize,
            inherited_blocks,
            inherited_until: Instant(0),
        }
    }

    /// Takes over the blocks from earlier boots, and returns those that can be deleted immediately.
    pub(crate) fn inherit(&mut self, now: Instant, blocks: InheritedBlocks) -> Vec<StoredBlock> {
        self.inherited_blocks = blocks.needed;
        self.inherited_until = now + DEDUP_WINDOW;
        blocks.obsolete
    }

    pub(crate) fn push(&mut self, now: Instant, stored: StoredBlock, operations: usize) {
        self.own_blocks.push_back(OwnBlock { stored, operations, expires_at: now + DEDUP_WINDOW });
        self.operations += operations;
    }

    /// Removes and returns a block that has expired, or whose operations have been evicted by newer ones.
    pub(crate) fn pop_obsolete(&mut self, now: Instant) -> Option<StoredBlock> {
        if let Some(stored) = self.inherited_blocks.pop_if(|_| self.inherited_until <= now) {
            return Some(stored);
        }
        let block = self
            .own_blocks
            .pop_front_if(|block| block.expires_at <= now || self.operations - block.operations >= self.capacity)?;
        self.operations -= block.operations;
        Some(block.stored)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use sloop_replication::KeyHash;
    use sloop_replication::causality::{OperationHash, Replacement};
    use sloop_wire::ring::Partition;
    use sloop_wire::types::{CoreId, Dot};

    use super::*;

    fn id(start: u64, core: u16, lsn: u64) -> BlockId {
        BlockId { log: LogId { start, core: CoreId(core) }, lsn: Lsn(lsn) }
    }

    /// Loads the blocks of three WALs, two each, into one shard. Each block has one operation, whose hash is the
    /// block's LSN.
    fn load(capacity: u32) -> LoadedDedupEntries {
        let ids = [id(1, 0, 1), id(1, 0, 2), id(2, 0, 3), id(2, 0, 5), id(2, 1, 4), id(2, 1, 6)];
        let read = |id: BlockId| {
            let replacement = Replacement { operation: OperationHash(id.lsn.0), logical_time: 1, by: Dot::NONE };
            Ok::<_, Infallible>(vec![ReplacedOperation { partition: Partition(0), key: KeyHash(0), replacement }])
        };
        LoadedDedupEntries::load(&ids, ShardMap { count: 1, salt: 0 }, capacity, read).unwrap()
    }

    #[test]
    fn load_keeps_newest_entries_of_every_wal() {
        for (capacity, expected) in [(2, &[6, 5][..]), (5, &[2, 4, 3, 6, 5])] {
            let loaded = load(capacity);
            let found: Vec<u64> = loaded.by_core[0].iter().map(|found| found.replacement.operation.0).collect();
            assert_eq!(found, expected);
            assert_eq!(loaded.blocks.obsolete.len(), 6 - expected.len());
        }
    }

    #[test]
    fn inherited_blocks_expire_by_age_only() {
        let mut blocks = DedupBlockTracker::new(1);
        assert!(blocks.inherit(Instant(0), load(5).blocks).iter().map(|block| block.id).eq([id(1, 0, 1)]));
        blocks.push(Instant(1), StoredBlock { id: id(3, 0, 1), partitions: PartitionSet::default() }, 100);
        assert!(blocks.pop_obsolete(Instant(1)).is_none());
        assert_eq!(std::iter::from_fn(|| blocks.pop_obsolete(Instant(0) + DEDUP_WINDOW)).count(), 5);
    }
}
