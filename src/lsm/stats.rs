//! Statistics about flushes and compaction.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

use super::writeback::SYNC_BYTES;
use super::{Levels, Lsm};

/// A snapshot of the store's statistics. Totals count from the start of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LsmStats {
    /// Number of level 0 tables in the tree that has the most.
    pub level_0_tables: usize,
    /// Uncompressed size of the levels that are due for compaction, in bytes.
    pub debt_bytes: u64,
    /// Total size of the tables and blob files, in bytes.
    pub bytes_on_disk: u64,
    /// Total size of the Bloom filters, in bytes.
    pub filter_bytes: u64,
    /// The part of them that is pinned in memory.
    pub pinned_filter_bytes: u64,
    /// Total size of the keys and values that flushes have written, in bytes.
    pub flushed_bytes: u64,
    /// Total size of the tables and blob files that compaction has written, in bytes.
    pub compacted_bytes: u64,
    /// Total time that flushes have waited for compaction, summed over all shards.
    pub stall_time: Duration,
    /// How much writes are slowed down so that compaction can keep up, from 0 (not at all) to 100.
    pub write_pressure: u8,
}

/// The counters of a store. Access to them never blocks.
#[derive(Debug, Default)]
pub struct Activity {
    pub(super) flushed_bytes: AtomicU64,
    pub(super) compacted_bytes: AtomicU64,
    /// Number of flushes, merges and rebuilds that are writing files.
    pub(super) writers: AtomicU64,
    stall_micros: AtomicU64,
    write_pressure: AtomicU8,
    has_written: AtomicBool,
}

impl Activity {
    /// Returns [`LsmStats::flushed_bytes`].
    pub fn flushed_bytes(&self) -> u64 {
        self.flushed_bytes.load(Relaxed)
    }

    /// Returns about how many bytes of flushes, merges and rebuilds a group commit may have to wait for now. It counts
    /// at most two of them, because jobs pile up on a disk that is slow.
    pub fn background_bytes(&self) -> u64 {
        self.writers.load(Relaxed).min(2) * SYNC_BYTES
    }

    /// Records a write to the WAL. Under a moderate load, flushes are minutes apart.
    pub fn record_write(&self) {
        if !self.has_written.load(Relaxed) {
            self.has_written.store(true, Relaxed);
        }
    }

    /// Returns whether a worker has written to its WAL since the last call.
    pub fn take_has_written(&self) -> bool {
        self.has_written.swap(false, Relaxed)
    }

    /// Adds to [`LsmStats::stall_time`].
    pub fn record_stall(&self, duration: Duration) {
        self.stall_micros.fetch_add(duration.as_micros() as u64, Relaxed);
    }

    /// Returns [`LsmStats::write_pressure`].
    pub fn write_pressure(&self) -> u8 {
        self.write_pressure.load(Relaxed)
    }

    /// Sets [`LsmStats::write_pressure`].
    pub fn set_write_pressure(&self, percent: u8) {
        self.write_pressure.store(percent, Relaxed);
    }
}

impl Lsm {
    /// Returns the store's counters.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Returns the store's statistics. It reads no files, but may wait for the fsync of a manifest.
    pub fn stats(&self) -> LsmStats {
        let levels: Vec<_> = self.trees().map(|tree| tree.levels()).collect();
        let filters: Vec<_> = self.trees().map(|tree| tree.filter_bytes()).collect();
        LsmStats {
            filter_bytes: filters.iter().map(|(all, _)| all).sum(),
            pinned_filter_bytes: filters.iter().map(|(_, pinned)| pinned).sum(),
            level_0_tables: levels.iter().map(|levels| levels.level_0_tables).max().unwrap_or(0),
            debt_bytes: levels.iter().map(Levels::debt_bytes).sum(),
            bytes_on_disk: self.size().bytes_on_disk,
            flushed_bytes: self.activity.flushed_bytes(),
            compacted_bytes: self.activity.compacted_bytes.load(Relaxed),
            stall_time: Duration::from_micros(self.activity.stall_micros.load(Relaxed)),
            write_pressure: self.activity.write_pressure(),
        }
    }
}
