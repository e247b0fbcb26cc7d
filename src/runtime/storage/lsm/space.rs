//! Disk space accounting: how much space puts may use, and the reserve that keeps a full node recoverable.
//!
//! Deleting from an LSM tree consumes space before it frees any: tombstones are logged and flushed, and compaction
//! writes its output before it removes its input. Puts are therefore rejected while the reserve for this work is still
//! free. Other processes do not respect the reserve, so part of it is held in a ballast file, which shrinks when the
//! node needs the space.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::{fs, io};

use rustix::fs::{FallocateFlags, StatVfs, fallocate, statvfs};

use super::compaction::{BLOB_GC_DIVISOR, MAX_MAJOR_COMPACTION_BYTES};
use super::{Lsm, LsmError, Tree};

const MIB: u64 = 1024 * 1024;

/// Free space reserved for each shard, plus the same amount for the node as a whole. It holds the writes that were
/// admitted just before the disk filled up, and the WAL records and flushes of later deletes.
const FLOOR_BYTES_PER_CORE: u64 = 8 * MIB;

/// A full node accepts puts again once its headroom reaches this plus 1/32 of the tree's size. This hysteresis keeps
/// readiness from flapping.
const RESUME_HEADROOM_BYTES: u64 = 8 * MIB;

/// Upper bound on that threshold. It also applies after a restart, when it could otherwise block a large node that was
/// never full.
const MAX_RESUME_BYTES: u64 = 256 * MIB;

/// Allowance for small files such as manifests, which every operation writes.
const METADATA_BYTES: u64 = MIB;

/// The ballast file of a data directory.
#[derive(Debug)]
pub struct Ballast {
    path: PathBuf,
    wal: PathBuf,
    /// Free space that neither puts nor the ballast may use, in bytes.
    reserved_bytes: u64,
    /// Maximum size of the ballast. On a small disk, the shards never have more than this to flush.
    max_bytes: u64,
}

impl Ballast {
    /// Creates a handle to the ballast file at `path`, for a node with `cores` shards whose WAL segments are in `wal`.
    pub fn new(path: PathBuf, wal: PathBuf, cores: u16) -> Ballast {
        let disk = disk_bytes(&wal, |disk| disk.f_blocks);
        let reserved_bytes = (FLOOR_BYTES_PER_CORE * (u64::from(cores) + 1)).min(disk / 4);
        Ballast { path, wal, reserved_bytes, max_bytes: disk / 8 }
    }

    /// Frees the whole ballast if the disk may be too full for crash recovery.
    pub fn release_for_recovery(&self) {
        if free_bytes(&self.wal) < self.target_bytes() + self.reserved_bytes {
            self.truncate(0);
        }
    }

    /// Returns the size below which a running node never shrinks the ballast, so that it can always restart.
    fn min_bytes(&self) -> u64 {
        self.reserved_bytes / 4
    }

    /// Returns the size that leaves recovery enough space to flush every WAL segment.
    fn target_bytes(&self) -> u64 {
        let segments = fs::read_dir(&self.wal).into_iter().flatten().flatten();
        let logs: u64 = segments.filter_map(|segment| Some(segment.metadata().ok()?.len())).sum();
        (self.min_bytes() + logs).min(self.max_bytes)
    }

    /// Returns the allocated size, which is less than the length if the file is a sparse copy.
    fn bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |file| file.len().min(file.blocks() * 512))
    }

    fn spare_bytes(&self) -> u64 {
        self.bytes().saturating_sub(self.min_bytes())
    }

    fn truncate(&self, bytes: u64) {
        match fs::File::options().write(true).open(&self.path).and_then(|file| file.set_len(bytes)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error, "cannot shrink the ballast file");
            }
            _ => {}
        }
    }

    /// Resizes the ballast towards its target size, as far as the free space allows.
    fn adjust(&self) -> io::Result<()> {
        let bytes = self.bytes();
        let target = self.target_bytes();
        if bytes > target {
            self.truncate(target);
            return Ok(());
        }
        let available = bytes.saturating_add(free_bytes(&self.wal));
        let min = self.min_bytes().min(available.saturating_sub(METADATA_BYTES));
        let wanted = available.saturating_sub(self.reserved_bytes).clamp(min, target);
        if wanted > bytes {
            let file = fs::File::options().write(true).create(true).truncate(false).open(&self.path)?;
            fallocate(&file, FallocateFlags::empty(), 0, wanted)?;
        }
        Ok(())
    }
}

/// Disk space accounting, shared by all trees.
#[derive(Debug, Default)]
pub struct DiskSpace {
    ballast: Option<Ballast>,
    /// The bytes that puts may still add, as last measured. It starts at 0, so a node that was full stays full after a
    /// restart.
    headroom: AtomicU64,
    ledger: Mutex<Ledger>,
    /// Read-locked while a flush is writing files that the manifest does not list yet.
    flushes: RwLock<()>,
    /// Whether a failed flush or compaction has left files behind.
    has_orphans: AtomicBool,
    is_ballast_failing: AtomicBool,
}

#[derive(Debug, Default)]
struct Ledger {
    /// The disk usage when the running compaction started. The compaction's output is already covered by the reserve,
    /// and must not be counted twice.
    before_compaction: Option<Usage>,
    /// Files that compaction has replaced, but that stay on disk while readers still use them.
    obsolete_files: Vec<PathBuf>,
}

/// Disk usage, in bytes.
#[derive(Clone, Copy, Debug)]
struct Usage {
    free: u64,
    spare_ballast: u64,
    /// Tables and blob files.
    tree: u64,
    tables: u64,
}

impl Usage {
    /// Returns the bytes that puts may still add. The rest is reserved for rewriting the tables and one batch of blob
    /// files.
    fn headroom(self, reserved_bytes: u64) -> u64 {
        let rewrite = self.tables.min(MAX_MAJOR_COMPACTION_BYTES) + self.tree / u64::from(BLOB_GC_DIVISOR);
        self.free.saturating_sub(reserved_bytes + rewrite.saturating_sub(self.spare_ballast))
    }
}

impl DiskSpace {
    /// Creates the accounting for a tree with a reserve.
    pub fn new(ballast: Ballast) -> DiskSpace {
        DiskSpace { ballast: Some(ballast), ..DiskSpace::default() }
    }

    /// Returns the bytes that puts may still add, as last measured; 0 if the disk is full. Never blocks.
    pub fn headroom(&self) -> u64 {
        if self.ballast.is_some() { self.headroom.load(Relaxed) } else { u64::MAX }
    }

    pub(super) fn start_flush(&self) -> RwLockReadGuard<'_, ()> {
        self.flushes.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Schedules the removal of a failed operation's output, if it ran out of space or hit corruption.
    pub(super) fn record_failure(&self, error: &LsmError) {
        if error.is_disk_full() || error.is_corruption() {
            self.has_orphans.store(true, Relaxed);
        }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lsm {
    /// Measures the disk usage, and updates [`DiskSpace::headroom`].
    pub fn measure_space(&self) {
        let Some(ballast) = &self.space.ballast else { return };
        let ledger = self.space.ledger();
        let mut usage = self.usage(&ledger);
        if let Some(before) = ledger.before_compaction {
            usage.free = before.free.saturating_sub(usage.tree.saturating_sub(before.tree));
            usage.spare_ballast = before.spare_ballast;
        }
        let mut headroom = usage.headroom(ballast.reserved_bytes);
        let was_full = self.space.headroom() == 0;
        if was_full && headroom < (RESUME_HEADROOM_BYTES + usage.tree / 32).min(MAX_RESUME_BYTES) {
            headroom = 0;
        }
        self.space.headroom.store(headroom, Relaxed);
    }

    /// Returns whether the disk is full or nearly so, which makes any garbage worth collecting.
    pub fn is_short_of_space(&self) -> bool {
        self.space.headroom() <= self.size().bytes_on_disk / 8
    }

    /// Removes files that are no longer needed, refills the ballast, and measures the disk. Must not run concurrently
    /// with a compaction.
    pub fn clean_up(&self) {
        let has_obsolete = {
            let obsolete_files = &mut self.space.ledger().obsolete_files;
            obsolete_files.retain(|path| path.exists());
            !obsolete_files.is_empty()
        };
        if has_obsolete && let Err(error) = self.trees().try_for_each(|tree| tree.drop_old_versions()) {
            tracing::debug!(%error, "cannot remove obsolete files of the store");
        }
        // Skip this during a flush, which may be using space from the ballast, and whose files look like orphans.
        if let Ok(_no_flushes) = self.space.flushes.try_write() {
            if self.space.has_orphans.swap(false, Relaxed)
                && let Err(error) = self.trees().try_for_each(|tree| tree.remove_orphans())
            {
                tracing::warn!(%error, "cannot remove the files of a failed flush or compaction");
            }
            self.adjust_ballast();
        }
        self.measure_space();
    }

    /// Ensures that `bytes` can be written, shrinking the ballast if necessary.
    ///
    /// # Errors
    /// Returns [`LsmError::NoSpace`], and leaves the ballast unchanged, if releasing it would not be enough.
    pub(super) fn ensure_space(&self, bytes: u64) -> Result<(), LsmError> {
        let needed = bytes + METADATA_BYTES;
        let free = free_bytes(&self.path);
        if needed <= free {
            return Ok(());
        }
        match &self.space.ballast {
            Some(ballast) if needed - free <= ballast.spare_bytes() => {
                ballast.truncate(ballast.bytes().saturating_sub(needed - free));
                Ok(())
            }
            _ => Err(LsmError::NoSpace { path: self.path.to_path_buf(), needed, free }),
        }
    }

    /// Frees space for the clean shutdown marker, even if that shrinks the ballast below its minimum.
    pub fn ensure_space_for_shutdown(&self) {
        if let Some(ballast) = &self.space.ballast
            && free_bytes(&self.path) < METADATA_BYTES
        {
            ballast.truncate(ballast.bytes().saturating_sub(METADATA_BYTES / 4));
        }
    }

    fn usage(&self, ledger: &Ledger) -> Usage {
        let obsolete_bytes: u64 =
            ledger.obsolete_files.iter().filter_map(|path| Some(fs::metadata(path).ok()?.len())).sum();
        Usage {
            free: free_bytes(&self.path).saturating_add(obsolete_bytes),
            spare_ballast: self.space.ballast.as_ref().map_or(0, Ballast::spare_bytes),
            tree: self.size().bytes_on_disk,
            tables: self.trees().map(|tree| tree.table_bytes()).sum(),
        }
    }

    fn adjust_ballast(&self) {
        let Some(ballast) = &self.space.ballast else { return };
        let result = ballast.adjust();
        let was_failing = self.space.is_ballast_failing.swap(result.is_err(), Relaxed);
        if !was_failing && let Err(error) = result {
            tracing::warn!(path = %ballast.path.display(), %error, "cannot allocate the ballast file: if another \
                                                                     process fills the disk, the node may not restart");
        }
    }
}

impl Tree {
    /// Runs a compaction that writes at most `bytes`, and frees the space of its input.
    pub(super) fn compact_with_space_check(
        &self,
        bytes: u64,
        compact: impl FnOnce() -> Result<(), LsmError>,
    ) -> Result<(), LsmError> {
        self.lsm.ensure_space(bytes)?;
        let before = self.file_paths();
        {
            let mut ledger = self.lsm.space.ledger();
            ledger.before_compaction = Some(self.lsm.usage(&ledger));
        }
        let result = compact();
        {
            let mut ledger = self.lsm.space.ledger();
            ledger.before_compaction = None;
            ledger.obsolete_files.extend(before.difference(&self.file_paths()).cloned());
        }
        result.inspect_err(|error| self.lsm.space.record_failure(error))?;
        self.drop_old_versions()?;
        self.lsm.measure_space();
        Ok(())
    }

    fn file_paths(&self) -> BTreeSet<PathBuf> {
        self.files().into_iter().map(|file| file.path).collect()
    }

    /// Removes the output of failed operations, which fjall would keep until the next start.
    fn remove_orphans(&self) -> io::Result<()> {
        // If only the final fsync failed, the manifest on disk still lists the output files, which must stay until it
        // is replaced.
        if !self.is_manifest_current()? {
            self.lsm.space.has_orphans.store(true, Relaxed);
            return Ok(());
        }
        let mut live = self.file_paths();
        live.extend(self.lsm.space.ledger().obsolete_files.iter().cloned());
        for dir in self.file_dirs() {
            for entry in fs::read_dir(dir)? {
                let path = entry?.path();
                if !live.contains(&path) {
                    fs::remove_file(path)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the bytes available to unprivileged users on the file system of `path`, or `u64::MAX` if that is unknown.
pub(super) fn free_bytes(path: &Path) -> u64 {
    disk_bytes(path, |disk| disk.f_bavail)
}

fn disk_bytes(path: &Path, blocks: fn(&StatVfs) -> u64) -> u64 {
    match statvfs(path) {
        Ok(disk) if disk.f_blocks > 0 => blocks(&disk).saturating_mul(disk.f_frsize),
        _ => u64::MAX,
    }
}
