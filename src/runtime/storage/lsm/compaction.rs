//! Compaction: merges tables of the LSM tree, and rewrites the whole tree when half of it is dead.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use fjall::{AbstractTree, PersistMode};
use sloop_store::keyspace;

use super::{LEVEL_0_TABLES, Lsm, LsmError, TreeSize};

/// A flush waits for compaction while level 0 has more tables than this. Each table costs every read a look at its
/// filter.
pub(super) const LEVEL_0_TABLES_MAX: usize = 2 * LEVEL_0_TABLES as usize;

/// While compaction fails, a flush waits only if level 0 has more tables than this.
///
/// fjall cannot open a tree with 256 tables there, and the next start writes some more tables before it can repair a
/// damaged tree.
pub(super) const LEVEL_0_TABLES_LIMIT: usize = 100;

/// How long a start waits for a step of fjall's own compaction before it looks again.
const STEP_WAIT: Duration = Duration::from_millis(10);

/// The tree is never rewritten because of fewer deletions than this: there would be little to gain.
const DELETIONS_MIN: u64 = 10_000;

/// Bytes that a tree may take in addition to twice its live data, for the journal and for tables that are not merged
/// yet.
const WASTE_BYTES_MIN: u64 = 64 * 1024 * 1024;

impl Lsm {
    /// Whether a flush should wait for compaction.
    pub fn level_0_is_deep(&self) -> bool {
        let fails = || self.failing.compaction.load(Relaxed) || self.compaction_has_ended();
        let tables = self.data.l0_table_count();
        tables > LEVEL_0_TABLES_MAX && (tables > LEVEL_0_TABLES_LIMIT || !fails())
    }

    /// Whether fjall's own compaction does not suffice. It takes one step for each flush, at the level that needs it
    /// most, and that may be another one than level 0.
    pub fn needs_compaction(&self) -> bool {
        self.data.l0_table_count() > LEVEL_0_TABLES_MAX
    }

    /// Takes one step of compaction, at the level that needs it most. Does nothing while fjall's thread works there.
    ///
    /// # Errors
    /// [`LsmError`]. Nothing was changed.
    pub fn compact(&self) -> Result<(), LsmError> {
        let compacted = self.check_room(self.bytes_compacted()).and_then(|()| {
            let unread = self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
            let strategy = Arc::clone(&self.data.config.compaction_strategy);
            self.data.tree.compact(strategy, unread).map_err(|cause| self.error("cannot compact", cause.into()))
        });
        self.failing.compaction.store(compacted.is_err(), Relaxed);
        compacted
    }

    /// From now on, flushes do not wait for compaction. The next step of [`Lsm::compact`] that succeeds ends this.
    pub fn do_without_compaction(&self) {
        self.failing.compaction.store(true, Relaxed);
    }

    /// Compacts until level 0 is small enough for the next flush.
    ///
    /// # Errors
    /// [`LsmError`], at the first step that fails.
    pub fn catch_up(&self) -> Result<(), LsmError> {
        while self.needs_compaction() {
            self.compact()?;
            #[expect(clippy::disallowed_methods, reason = "fjall's thread does not tell when its step is done")]
            std::thread::sleep(STEP_WAIT);
        }
        Ok(())
    }

    /// Most bytes that a step of compaction writes: all tables of level 0, and of the next level that has any.
    fn bytes_compacted(&self) -> u64 {
        let version = self.data.tree.current_version();
        version.iter_levels().map(|level| level.size()).filter(|bytes| 0 < *bytes).take(2).sum()
    }

    /// Whether fjall's compaction thread has ended. It ends at its first error, such as a full disk, and returns with
    /// the next start.
    pub fn compaction_has_ended(&self) -> bool {
        // fjall's journal is always empty, so this writes nothing.
        matches!(self.database.persist(PersistMode::Buffer), Err(fjall::Error::Poisoned))
    }

    /// Whether about half of the tree, by entries or by bytes, is deleted or replaced data. Both a deletion and the
    /// entry that it deletes take room until compaction merges them.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn is_wasteful(&self) -> Result<bool, LsmError> {
        let deletions = self.data.tree.tombstone_count();
        let TreeSize { keys_approximately, bytes_on_disk } = self.size();
        let held: u64 = self.merkle_trees()?.trees().map(|(_, tree)| tree.sum().bytes).sum();
        Ok(is_wasteful(deletions, keys_approximately, held, bytes_on_disk))
    }

    /// Rewrites the whole tree without deleted and replaced data. Reads and flushes go on meanwhile, and compaction
    /// waits.
    ///
    /// # Errors
    /// [`LsmError`]. Nothing was changed.
    pub fn reclaim(&self) -> Result<(), LsmError> {
        let failed = |cause| self.error("cannot compact", cause);
        let tables: u64 = self.data.tree.current_version().iter_levels().map(|level| level.size()).sum();
        self.check_room(tables + self.data.fragmented_blob_bytes())?;
        self.move_on()?;
        // Compaction waits until the tree is rewritten.
        self.do_without_compaction();
        self.data.major_compact().map_err(failed)?;
        // fjall deletes a file of large values one compaction after it has found the file unused.
        if self.size().bytes_on_disk <= 4 * self.data.fragmented_blob_bytes() {
            self.data.major_compact().map_err(failed)?;
        }
        // fjall keeps the old files until something makes it look for them.
        self.move_on()?;
        let unread = self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        self.failing.compaction.store(false, Relaxed);
        let dropped = self.data.tree.get_version_history_lock().maintenance(self.data.path(), unread);
        dropped.map_err(|cause| failed(cause.into()))
    }

    /// Writes a flush without effect. With each flush, fjall works out which old versions nobody reads any more.
    fn move_on(&self) -> Result<(), LsmError> {
        self.write_entries(|put| put(&keyspace::nothing_key(), None))
    }
}

pub(super) fn is_wasteful(deletions: u64, entries: u64, bytes_held: u64, bytes_on_disk: u64) -> bool {
    let by_entries = DELETIONS_MIN <= deletions && entries <= 4 * deletions;
    let by_bytes = 2 * bytes_held + WASTE_BYTES_MIN <= bytes_on_disk;
    by_entries || by_bytes
}
