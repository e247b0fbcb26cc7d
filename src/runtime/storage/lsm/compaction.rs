//! Compaction: leveled compaction in the background, and a major compaction when half of the tree is garbage.

use std::sync::atomic::Ordering::Relaxed;

use sloop_store::keyspace;

use super::{L0_COMPACTION_TRIGGER, Lsm, LsmError, Tree, TreeSize};

/// Flushes stall while level 0 has more tables than this, because every read has to check the Bloom filter of each
/// table.
pub(super) const L0_STALL_TRIGGER: usize = 2 * L0_COMPACTION_TRIGGER as usize;

/// Replaces [`L0_STALL_TRIGGER`] while compaction is failing or unable to run.
///
/// It leaves a margin because fjall cannot open a tree with 256 tables in level 0, and the next startup flushes a few
/// more tables before it can salvage a corrupt tree.
pub(super) const L0_HARD_STALL_TRIGGER: usize = 100;

/// Maximum tree size for a major compaction, unless the disk is full. A major compaction blocks regular compaction,
/// which eventually stalls writes, and at 300 MB/s a tree of this size takes two minutes. Larger trees rely on regular
/// compaction to reclaim the space of deleted keys.
pub const MAX_MAJOR_COMPACTION_BYTES: u64 = 32 * 1024 * 1024 * 1024;

/// A blob file is worth rewriting once a fifth of it is garbage.
pub(super) const BLOB_GC_STALE_DIVISOR: u8 = 5;

/// One compaction rewrites only the oldest eighth of the eligible blob files, which bounds the disk space that it
/// needs.
pub(super) const BLOB_GC_DIVISOR: u8 = 8;

/// Minimum number of deletions that can trigger a major compaction. With fewer, there is little to gain.
const MIN_DELETIONS: u64 = 10_000;

/// Bytes by which a tree may exceed twice its live data before it needs a major compaction. This allows for the journal
/// and for tables that await compaction.
const MIN_GARBAGE_BYTES: u64 = 64 * 1024 * 1024;

impl Lsm {
    /// Returns whether flushes must wait for the compaction of any tree.
    pub fn should_stall_flushes(&self) -> bool {
        self.trees().any(|tree| tree.should_stall_flushes())
    }

    /// Compacts until level 0 of each tree is small enough for the next flush.
    ///
    /// # Errors
    /// Returns the error of the first compaction that fails.
    pub fn compact_level_0(&self) -> Result<(), LsmError> {
        self.trees().try_for_each(|tree| tree.compact_level_0())
    }
}

impl Tree {
    /// Returns whether flushes must wait for compaction to drain level 0 (a write stall).
    pub fn should_stall_flushes(&self) -> bool {
        let tables = self.level_0_tables();
        tables > L0_STALL_TRIGGER && (tables > L0_HARD_STALL_TRIGGER || !self.state.is_compaction_failing.load(Relaxed))
    }

    /// Runs one compaction, on the level that needs it most. Returns false if none is needed. Must only be called from
    /// one thread.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or if the output may not fit on the disk. The data is unchanged.
    pub fn compact(&self) -> Result<bool, LsmError> {
        let Some(bytes) = self.next_compaction_bytes() else {
            self.state.is_compaction_failing.store(false, Relaxed);
            return Ok(false);
        };
        let compacted = self.compact_with_space_check(bytes, || self.run_compaction());
        self.state.is_compaction_failing.store(compacted.is_err(), Relaxed);
        compacted.map(|()| true)
    }

    /// Lets flushes continue up to the hard limit on level 0, until the next successful [`Tree::compact`].
    pub fn relax_flush_stall(&self) {
        self.state.is_compaction_failing.store(true, Relaxed);
    }

    /// Compacts until level 0 is small enough for the next flush.
    ///
    /// # Errors
    /// Returns the error of the first compaction that fails.
    pub fn compact_level_0(&self) -> Result<(), LsmError> {
        while self.level_0_tables() > L0_STALL_TRIGGER && self.compact()? {}
        Ok(())
    }

    /// Estimates how many bytes of live values one compaction moves out of blob files.
    pub(super) fn blob_gc_bytes(&self) -> u64 {
        let garbage = self.data.fragmented_blob_bytes();
        let stale_files = self.blob_bytes().min(garbage * u64::from(BLOB_GC_STALE_DIVISOR));
        stale_files.saturating_sub(garbage) / u64::from(BLOB_GC_DIVISOR)
    }

    /// Returns the uncompressed size of all keys, their versions and the dedup blocks, in bytes.
    fn live_bytes(&self) -> Result<u64, LsmError> {
        let mut bytes = self.merkle_trees()?.total().bytes;
        for block in self.data.prefix(keyspace::DEDUP_PREFIX) {
            bytes += u64::from(block.size().map_err(|cause| self.read_error(cause))?);
        }
        Ok(bytes)
    }

    /// Returns whether about half of the tree, by entries or by bytes, is deleted or overwritten data. A deletion and
    /// the entry that it shadows both use space until compaction merges them.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn needs_major_compaction(&self) -> Result<bool, LsmError> {
        let TreeSize { approximate_keys, bytes_on_disk } = self.size();
        Ok(is_half_garbage(self.lsm_tombstone_count(), approximate_keys, self.live_bytes()?, bytes_on_disk))
    }

    /// Rewrites the whole tree without deleted and overwritten data. Reads and flushes continue, but regular compaction
    /// waits.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or if the output may not fit on the disk. The data is unchanged.
    pub fn major_compact(&self) -> Result<(), LsmError> {
        // The first pass only identifies the garbage in blob files. Each further pass rewrites one batch of those
        // files.
        self.rewrite_tables()?;
        while self.data.fragmented_blob_bytes() > 0 {
            let before = self.blob_bytes();
            self.rewrite_tables()?;
            let is_worth_another = before.saturating_sub(self.blob_bytes()) > self.table_bytes() / 8;
            if !is_worth_another {
                break;
            }
        }
        Ok(())
    }

    fn rewrite_tables(&self) -> Result<(), LsmError> {
        let live = self.live_bytes()?;
        self.compact_with_space_check(self.table_bytes().min(live + live / 8) + self.blob_gc_bytes(), || {
            self.drop_old_versions()?;
            // Regular compaction cannot drain level 0 until the major compaction has finished.
            self.relax_flush_stall();
            self.run_major_compaction()
        })?;
        self.state.is_compaction_failing.store(false, Relaxed);
        Ok(())
    }
}

pub(super) fn is_half_garbage(deletions: u64, entries: u64, live_bytes: u64, bytes_on_disk: u64) -> bool {
    let by_entries = deletions >= MIN_DELETIONS && entries <= 4 * deletions;
    let by_bytes = bytes_on_disk >= 2 * live_bytes + MIN_GARBAGE_BYTES;
    by_entries || by_bytes
}
