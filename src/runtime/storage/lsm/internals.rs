//! Every use of fjall's `#[doc(hidden)]` items, and of the `lsm-tree` crate behind them.
//!
//! The public API can neither run compactions on our own thread, nor predict their size, nor list the files of a tree.
//! The hidden items may change in any release, so `Cargo.toml` pins both crates exactly. Review this file, and the
//! on-disk format in `manifest.rs`, when upgrading them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use fjall::{AbstractTree, Database, DatabaseBuilder};
use lsm_tree::AnyIngestion;
use lsm_tree::compaction::Choice;
use lsm_tree::file::{BLOBS_FOLDER, CURRENT_VERSION_FILE, TABLES_FOLDER};

use super::{LsmError, Tree, TreeFile};

/// fjall recomputes its watermark whenever this many snapshots have been closed.
const SNAPSHOTS_PER_WATERMARK: usize = 10_000;

/// Returns a builder for a database without background threads. fjall's own worker would compact whether or not the
/// output fits on the disk, and exit at its first error.
pub(super) fn database_builder(path: &Path) -> DatabaseBuilder<Database> {
    Database::builder(path).worker_threads_unchecked(0)
}

impl Tree {
    /// Returns all table and blob files of the current version of the tree.
    pub fn files(&self) -> Vec<TreeFile> {
        let version = self.data.tree.current_version();
        let tables = version.iter_tables().map(|table| (table.path.to_path_buf(), table.checksum().into_u128()));
        let blobs = version.blob_files.iter().map(|file| (file.path().to_owned(), file.checksum().into_u128()));
        tables.chain(blobs).map(|(path, checksum)| TreeFile { path, checksum }).collect()
    }

    /// Starts an ingestion that runs in parallel with those into other trees.
    ///
    /// fjall's own ingestion holds the lock of the database's journal during all of its fsyncs, to order itself with
    /// journaled writes, of which we have none. The trees share one counter of sequence numbers, but each tree takes a
    /// number and publishes its new version under its own lock, so a snapshot never misses a lower number.
    pub(super) fn start_ingestion(&self) -> lsm_tree::Result<AnyIngestion<'_>> {
        self.data.tree.ingestion()
    }

    /// Returns the directories of the table and blob files.
    pub(super) fn file_dirs(&self) -> [PathBuf; 2] {
        [TABLES_FOLDER, BLOBS_FOLDER].map(|dir| self.data.path().join(dir))
    }

    /// Returns whether the manifest on disk describes the current version of the tree.
    pub(super) fn is_manifest_current(&self) -> io::Result<bool> {
        let current = fs::read(self.data.path().join(CURRENT_VERSION_FILE))?;
        Ok(current.starts_with(&self.data.tree.current_version().id().to_le_bytes()))
    }

    pub(super) fn level_0_tables(&self) -> usize {
        self.data.l0_table_count()
    }

    pub(super) fn table_bytes(&self) -> u64 {
        self.data.tree.current_version().iter_levels().map(|level| level.size()).sum()
    }

    pub(super) fn blob_bytes(&self) -> u64 {
        self.data.tree.current_version().blob_files.on_disk_size()
    }

    /// Returns the number of LSM tombstones in all tables.
    pub(super) fn lsm_tombstone_count(&self) -> u64 {
        self.data.tree.tombstone_count()
    }

    /// Returns an upper bound on the bytes that the next compaction writes, or `None` if none is due.
    #[expect(clippy::default_trait_access, reason = "lsm-tree does not export the type")]
    pub(super) fn next_compaction_bytes(&self) -> Option<u64> {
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

    pub(super) fn run_compaction(&self) -> Result<(), LsmError> {
        let strategy = Arc::clone(&self.data.config.compaction_strategy);
        self.data.tree.compact(strategy, self.watermark()).map_err(|cause| self.error("cannot compact", cause.into()))
    }

    pub(super) fn run_major_compaction(&self) -> Result<(), LsmError> {
        self.data.major_compact().map_err(|cause| self.error("cannot compact", cause))
    }

    /// Deletes the files that only old versions of the tree refer to, unless a reader still uses them.
    pub(super) fn drop_old_versions(&self) -> Result<(), LsmError> {
        // Write an empty flush, because the watermark stays below the newest version.
        self.write_entries(|_| Ok(()))?;
        let result = self.data.tree.get_version_history_lock().maintenance(self.data.path(), self.watermark());
        result.map_err(|cause| self.error("cannot compact", cause.into()))
    }

    /// Returns the sequence number below which no reader needs overwritten entries.
    fn watermark(&self) -> u64 {
        let snapshots = &self.lsm.database.supervisor.snapshot_tracker;
        // Our ingestions do not make fjall recompute it, and this is the only other way that writes nothing.
        let stale = snapshots.get_seqno_safe_to_gc();
        for _ in 0..SNAPSHOTS_PER_WATERMARK {
            if snapshots.get_seqno_safe_to_gc() != stale || stale + 1 >= snapshots.get() {
                break;
            }
            drop(self.lsm.database.snapshot());
        }
        snapshots.get_seqno_safe_to_gc()
    }
}
