//! Estimates how much of a tree is garbage: overwritten and deleted entries that a rewrite would drop.
//!
//! The estimate compares the tables with the live data that the Merkle trees count. It does so twice, because each
//! measure has a blind spot: entry counts miss a few large dead values among many small live ones, and sizes are too
//! imprecise for small entries.

use sloop_store::keyspace;

use super::options::BLOB_GC_DIVISOR;
use super::{LsmError, Tree};

/// Allowance for the size of an entry in a garbage collection queue.
const QUEUE_ENTRY_BYTES: u64 = 64;

/// Size of a partition's Merkle tree in the store, rounded up.
const MERKLE_ENTRY_BYTES: u64 = 560;

/// What a tree stores, according to the metadata of its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// Size of the tables on disk, in bytes.
    pub table_bytes: u64,
    /// Size of the blob files on disk, in bytes.
    pub blob_bytes: u64,
    /// The part of `blob_bytes` that merges have already found to be garbage.
    pub stale_blob_bytes: u64,
    /// Number of entries that delete a key.
    pub deletions: u64,
    /// Number of entries in the tables, other than those that point into blob files.
    pub(super) inline_entries: u64,
    /// Number of sorted runs in all levels.
    pub(super) runs: u64,
    /// Approximate size of the tables before compression, in bytes.
    pub(super) uncompressed_table_bytes: u64,
}

/// The live data of a tree. Hints are not included, since counting them would mean reading them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LiveData {
    partitions: u64,
    /// Number of entries, other than the Merkle trees.
    entries: u64,
    /// Uncompressed size.
    pub(super) bytes: u64,
}

impl Footprint {
    /// Returns the size of all files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.table_bytes + self.blob_bytes
    }

    /// Returns the most that one merge may write: all tables, and one batch of blob files.
    pub(super) fn max_merge_bytes(&self) -> u64 {
        self.table_bytes + self.blob_bytes / u64::from(BLOB_GC_DIVISOR)
    }

    fn garbage_bytes(&self, live: LiveData) -> u64 {
        // Nearly every run has its own copy of the Merkle trees, which must not pass for dead values of average size.
        let entries = live.entries + live.partitions * self.runs;
        let by_entries = dead_share(self.table_bytes, self.inline_entries, entries) + self.stale_blob_bytes;
        let by_bytes = dead_share(self.bytes(), self.uncompressed_table_bytes + self.blob_bytes, live.bytes);
        by_entries.max(by_bytes)
    }
}

/// Returns the share of `bytes` that is dead if only `live` out of `stored` units are live.
fn dead_share(bytes: u64, stored: u64, live: u64) -> u64 {
    (u128::from(bytes) * u128::from(stored.saturating_sub(live)) / u128::from(stored.max(1))) as u64
}

impl Tree {
    /// Estimates how many bytes on disk a [`Rewrite`](super::Rewrite) would free. It reads the Merkle trees.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn garbage_bytes(&self) -> Result<u64, LsmError> {
        let footprint = self.footprint();
        if self.levels().is_fully_merged() {
            return Ok(footprint.stale_blob_bytes);
        }
        Ok(footprint.garbage_bytes(self.live_data()?))
    }

    pub(super) fn live_data(&self) -> Result<LiveData, LsmError> {
        let mut live = LiveData::default();
        for entry in self.entries(keyspace::MERKLE_PREFIX, keyspace::decode_merkle_tree) {
            let partition = entry?.1.summary();
            let queued = partition.tombstones + partition.expiring + partition.claims;
            live.partitions += 1;
            live.entries += partition.keys + queued;
            live.bytes += MERKLE_ENTRY_BYTES + partition.bytes + queued * QUEUE_ENTRY_BYTES;
        }
        for block in self.data.prefix(keyspace::DEDUP_PREFIX) {
            live.entries += 1;
            live.bytes += u64::from(block.size().map_err(|cause| self.read_error(cause))?);
        }
        Ok(live)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_does_not_hide_garbage() {
        let stored =
            Footprint { table_bytes: 100, uncompressed_table_bytes: 1_000, inline_entries: 10, ..Footprint::default() };
        let garbage = |entries, bytes| stored.garbage_bytes(LiveData { partitions: 0, entries, bytes });
        assert_eq!(garbage(10, 1_200), 0);
        assert_eq!(garbage(7, 1_000), 30, "small entries were overwritten");
        assert_eq!(garbage(10, 500), 50, "a large value was overwritten");
    }
}
