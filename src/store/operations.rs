//! Persists replaced operations, so that retries are still deduplicated after a restart.
//!
//! The log already implies them, so they need no records of their own. Each flush appends those of its records to the
//! LSM tree in a few large blocks, and deletes the blocks whose operations the shard has forgotten. Only a start reads
//! them.

use std::collections::VecDeque;

use sloop_protocol::ReplacedOperation;
use sloop_protocol::config::OPERATION_MEMORY;
use sloop_protocol::ids::{AppendId, LogId};
use sloop_wire::ring::Cores;
use sloop_wire::types::{CoreId, Instant};

/// Identifies a block by the log record that replaced its first operation. Ids ascend with time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockId {
    /// The log of the record.
    pub log: LogId,
    /// The record's sequence number.
    pub append: AppendId,
}

/// A block of replaced operations in the LSM tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationBlock {
    /// The id of the block.
    pub id: BlockId,
    /// Its operations, in the order in which they were replaced.
    pub operations: Vec<ReplacedOperation>,
}

/// Returns the operations that a core has to remember after a start, oldest first. `blocks` must be sorted by id.
pub fn operations_of(blocks: &[OperationBlock], cores: Cores, core: CoreId) -> Vec<ReplacedOperation> {
    let all = blocks.iter().flat_map(|block| &block.operations);
    all.filter(|operation| cores.of(operation.partition) == core).copied().collect()
}

/// The blocks that one core has to delete eventually, oldest first.
#[derive(Debug)]
pub(crate) struct StoredBlocks {
    /// Each block with the number of its operations, and a time by which all of them had been replaced.
    blocks: VecDeque<(BlockId, usize, Instant)>,
    operations: usize,
    capacity: usize,
}

impl StoredBlocks {
    /// Creates an empty list for a shard that remembers up to `capacity` operations.
    pub(crate) fn new(capacity: u32) -> StoredBlocks {
        StoredBlocks { blocks: VecDeque::new(), operations: 0, capacity: capacity as usize }
    }

    pub(crate) fn push(&mut self, now: Instant, id: BlockId, operations: usize) {
        self.blocks.push_back((id, operations, now));
        self.operations += operations;
    }

    /// Removes and returns the oldest block if it has expired, or if the newer ones alone fill the shard's memory.
    pub(crate) fn pop_obsolete(&mut self, now: Instant) -> Option<BlockId> {
        let (id, operations, _) = self.blocks.pop_front_if(|(_, operations, since)| {
            now.since(*since) >= OPERATION_MEMORY || self.operations - *operations >= self.capacity
        })?;
        self.operations -= operations;
        Some(id)
    }
}
