//! Compaction: leveled compaction in the background, and a major compaction when half of the tree is garbage.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use fjall::AbstractTree;
use lsm_tree::compaction::Choice;
use sloop_store::keyspace;

use super::{L0_COMPACTION_TRIGGER, Lsm, LsmError, TreeSize};

/// Flushes stall while level 0 has more tables than this, because every read has to check the filter of each one.
pub(super) const L0_STALL_TRIGGER: usize = 2 * L0_COMPACTION_TRIGGER as usize;

/// Replaces [`L0_STALL_TRIGGER`] while compaction is failing or unable to run.
///
/// fjall cannot open a tree with 256 tables in level 0, and the next startup flushes a few more before it can salvage a
/// corrupt tree.
pub(super) const L0_HARD_STALL_TRIGGER: usize = 100;

/// Size of the largest tree that gets a major compaction, unless the disk is full. A major compaction blocks regular
/// compaction, which eventually stalls writes, and at 300 MB/s this size takes two minutes. Larger trees rely on
/// regular compaction to reclaim the space of deleted keys.
pub const MAX_MAJOR_COMPACTION_BYTES: u64 = 32 * 1024 * 1024 * 1024;

/// A blob file is worth rewriting once a fifth of it is garbage.
pub(super) const BLOB_GC_STALE_DIVISOR: u8 = 5;

/// One compaction rewrites the oldest eighth of those files, which bounds the space that it needs.
pub(super) const BLOB_GC_DIVISOR: u8 = 8;

/// Minimum number of deletions that can trigger a major compaction. With fewer, there is little to gain.
const MIN_DELETIONS: u64 = 10_000;

/// Bytes that a tree may use beyond twice its live data, to allow for the journal and for tables that await compaction.
const MIN_GARBAGE_BYTES: u64 = 64 * 1024 * 1024;

impl Lsm {
    /// Returns whether flushes must wait for compaction to drain level 0 (a write stall).
    pub fn should_stall_flushes(&self) -> bool {
        let tables = self.data.l0_table_count();
        tables > L0_STALL_TRIGGER && (tables > L0_HARD_STALL_TRIGGER || !self.failures.compaction.load(Relaxed))
    }

    /// Runs one compaction, on the level that needs it most. Returns false if none is needed. Must only be called from
    /// one thread.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or if the output may not fit on the disk. The data is unchanged.
    pub fn compact(&self) -> Result<bool, LsmError> {
        let Some(bytes) = self.next_step_bytes() else {
            self.failures.compaction.store(false, Relaxed);
            return Ok(false);
        };
        let compacted = self.compact_within(bytes, || {
            let strategy = Arc::clone(&self.data.config.compaction_strategy);
            self.data.tree.compact(strategy, self.watermark()).map_err(|cause| self.compaction_error(cause))
        });
        self.failures.compaction.store(compacted.is_err(), Relaxed);
        compacted.map(|()| true)
    }

    /// Lets flushes continue up to the hard limit on level 0, until the next successful [`Lsm::compact`].
    pub fn relax_flush_stall(&self) {
        self.failures.compaction.store(true, Relaxed);
    }

    /// Compacts until level 0 is small enough for the next flush.
    ///
    /// # Errors
    /// Returns the error of the first compaction that fails.
    pub fn compact_level_0(&self) -> Result<(), LsmError> {
        while self.data.l0_table_count() > L0_STALL_TRIGGER && self.compact()? {}
        Ok(())
    }

    /// Returns an upper bound on the bytes that the next compaction writes, or `None` if none is due.
    #[expect(clippy::default_trait_access, reason = "lsm-tree does not export the type")]
    fn next_step_bytes(&self) -> Option<u64> {
        let version = self.data.tree.current_version();
        match self.data.config.compaction_strategy.choose(&version, self.data.tree.tree_config(), &Default::default()) {
            Choice::DoNothing => None,
            Choice::Move(_) | Choice::Drop(_) => Some(0),
            Choice::Merge(input) => {
                let tables = version.iter_tables().filter(|table| input.table_ids.contains(&table.id()));
                Some(tables.map(|table| table.metadata.file_size).sum::<u64>() + self.blob_gc_bytes())
            }
        }
    }

    fn blob_bytes(&self) -> u64 {
        self.data.tree.current_version().blob_files.on_disk_size()
    }

    /// Estimates how many bytes of live values one compaction moves out of blob files.
    fn blob_gc_bytes(&self) -> u64 {
        let garbage = self.data.fragmented_blob_bytes();
        let stale_files = self.blob_bytes().min(garbage * u64::from(BLOB_GC_STALE_DIVISOR));
        stale_files.saturating_sub(garbage) / u64::from(BLOB_GC_DIVISOR)
    }

    /// Returns the uncompressed size of all keys, their versions and the dedup blocks, in bytes.
    fn live_bytes(&self) -> Result<u64, LsmError> {
        let mut bytes = self.merkle_trees()?.total().bytes;
        for block in self.data.prefix(keyspace::dedup_prefix()) {
            bytes += u64::from(block.size().map_err(|cause| self.error("cannot read", cause))?);
        }
        Ok(bytes)
    }

    /// Returns whether about half of the tree, by entries or by bytes, is deleted or overwritten data. A deletion and
    /// the entry that it shadows both use space until compaction merges them.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn needs_major_compaction(&self) -> Result<bool, LsmError> {
        let deletions = self.data.tree.tombstone_count();
        let TreeSize { approximate_keys: keys_approximately, bytes_on_disk } = self.size();
        Ok(is_half_garbage(deletions, keys_approximately, self.live_bytes()?, bytes_on_disk))
    }

    /// Rewrites the whole tree without deleted and overwritten data. Reads and flushes continue, but regular compaction
    /// waits.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or if the output may not fit on the disk. The data is unchanged.
    pub fn major_compact(&self) -> Result<(), LsmError> {
        // The first pass only finds the garbage in blob files. Each further one collects a batch of them.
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
        self.compact_within(self.table_bytes().min(live + live / 8) + self.blob_gc_bytes(), || {
            self.drop_old_versions()?;
            // Regular compaction cannot drain level 0 until this one has finished.
            self.relax_flush_stall();
            self.data.major_compact().map_err(|cause| self.error("cannot compact", cause))
        })?;
        self.failures.compaction.store(false, Relaxed);
        Ok(())
    }

    /// Makes fjall delete the files that only old versions of the tree refer to, unless a reader still uses them.
    pub(super) fn drop_old_versions(&self) -> Result<(), LsmError> {
        // fjall advances its watermark after a flush, even an empty one.
        self.write_entries(|_| Ok(()))?;
        let dropped = self.data.tree.get_version_history_lock().maintenance(self.data.path(), self.watermark());
        dropped.map_err(|cause| self.compaction_error(cause))
    }

    /// Returns the sequence number below which no reader needs overwritten entries.
    fn watermark(&self) -> u64 {
        self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    fn compaction_error(&self, cause: fjall::LsmError) -> LsmError {
        self.error("cannot compact", cause.into())
    }
}

pub(super) fn is_half_garbage(deletions: u64, entries: u64, live_bytes: u64, bytes_on_disk: u64) -> bool {
    let by_entries = MIN_DELETIONS <= deletions && entries <= 4 * deletions;
    let by_bytes = 2 * live_bytes + MIN_GARBAGE_BYTES <= bytes_on_disk;
    by_entries || by_bytes
}
