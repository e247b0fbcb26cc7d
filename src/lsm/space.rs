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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::{fs, io};

use rustix::fs::{FallocateFlags, StatVfs, fallocate, statvfs};
use rustix::io::Errno;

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

/// Transfers leave this much headroom to puts, plus 1/32 of the store's size.
const PUT_HEADROOM_BYTES: u64 = 16 * MIB;

/// Allowance for small files such as manifests, which every operation writes.
const METADATA_BYTES: u64 = MIB;

/// The reserve includes this fraction of the store's size for the tombstones of deletes.
const TOMBSTONE_DIVISOR: u64 = 16;

/// With at least this much free space, the ballast covers only what crash recovery needs. Otherwise it covers all WAL
/// segments, so that a running node can also flush them if another process fills the disk.
const AMPLE_FREE_BYTES: u64 = 4096 * MIB;

/// Below this many free inodes, a failure is attributed to them. The failed operation may have freed a few.
const MIN_FREE_INODES: u64 = 16;

/// What a file system has run out of. It displays as a predicate, such as "is full".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    /// Free blocks.
    #[default]
    #[error("is full")]
    Space,
    /// Free inodes, so that no file can be created.
    #[error("has no free inodes (`df -i`)")]
    Inodes,
    /// The quota of the user, the group or the project.
    #[error("has reached its quota")]
    Quota,
}

impl Shortage {
    /// Explains why writing `path` has just failed with `errno`. Returns `None` if that has another kind of cause.
    pub fn of(path: &Path, errno: Errno) -> Option<Shortage> {
        match errno {
            Errno::DQUOT => Some(Shortage::Quota),
            Errno::NOSPC if lacks_inodes(path) => Some(Shortage::Inodes),
            Errno::NOSPC => Some(Shortage::Space),
            _ => None,
        }
    }
}

/// Returns whether the file system of `path`, which need not exist, has free space but almost no inodes. Some file
/// systems allocate inodes from their free space, and others report none at all.
pub fn lacks_inodes(path: &Path) -> bool {
    let disk = path.ancestors().find_map(|ancestor| statvfs(ancestor).ok());
    disk.is_some_and(|disk| {
        disk.f_files > 0 && disk.f_favail < MIN_FREE_INODES && disk.f_bavail.saturating_mul(disk.f_frsize) > MIB
    })
}

/// The ballast file of a data directory.
#[derive(Debug)]
pub struct Ballast {
    path: PathBuf,
    wal: PathBuf,
    cores: u16,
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
        Ballast { path, wal, cores, reserved_bytes, max_bytes: disk / 8 }
    }

    /// Frees the whole ballast if the disk may be too full for crash recovery, and returns whether it may be. Recovery
    /// must then delete each sealed segment as soon as it has flushed it.
    #[must_use]
    pub fn release_for_recovery(&self) -> bool {
        let is_short_of_space = free_bytes(&self.wal) < self.target_bytes(u64::MAX) + self.reserved_bytes;
        if is_short_of_space {
            self.truncate(0);
        }
        is_short_of_space
    }

    /// Returns the space that recovery needs if each shard has recently had up to `peak` unflushed bytes. A flushed
    /// segment makes room for the next one, except for the last segment of each shard, which recovery keeps.
    fn recovery_bytes(&self, peak: u64) -> u64 {
        let mut sizes: Vec<u64> = self.segment_sizes().collect();
        sizes.sort_unstable();
        let largest_segments = sizes.iter().rev().take(usize::from(self.cores) + 1).sum();
        (u64::from(self.cores) * (2 * peak).max(FLOOR_BYTES_PER_CORE).next_power_of_two()).min(largest_segments)
    }

    /// Returns the size below which a running node never shrinks the ballast, so that it can always restart.
    fn min_bytes(&self) -> u64 {
        self.reserved_bytes / 4
    }

    /// Returns the size that leaves recovery enough space to flush the WAL, or at most `max_wal_bytes` of it.
    fn target_bytes(&self, max_wal_bytes: u64) -> u64 {
        (self.min_bytes() + self.segment_sizes().sum::<u64>().min(max_wal_bytes)).min(self.max_bytes)
    }

    fn segment_sizes(&self) -> impl Iterator<Item = u64> {
        let segments = fs::read_dir(&self.wal).into_iter().flatten().flatten();
        segments.filter_map(|segment| Some(segment.metadata().ok()?.len()))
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
    fn adjust(&self, max_wal_bytes: u64) -> io::Result<()> {
        let bytes = self.bytes();
        let target = self.target_bytes(max_wal_bytes);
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
    store_bytes: AtomicU64,
    /// The most unflushed data that a shard has had recently, in bytes.
    peak_unflushed_bytes: AtomicU64,
    ledger: Mutex<Ledger>,
    /// Read-locked while a flush is writing files that the manifest does not list yet.
    flushes: RwLock<()>,
    /// Whether a failed flush or compaction has left files behind.
    has_orphans: AtomicBool,
    is_ballast_failing: AtomicBool,
    last_shortage: Mutex<Shortage>,
}

#[derive(Debug, Default)]
struct Ledger {
    /// For each running compaction, the directory of its tree and the bytes that it may write.
    claims: Vec<(PathBuf, u64)>,
    /// Files that compaction has replaced, but that stay on disk while readers still use them.
    obsolete_files: BTreeSet<PathBuf>,
}

impl Ledger {
    /// Returns whether another claim of `bytes` leaves enough of the `free` space to flushes.
    fn has_room(&self, bytes: u64, free: u64) -> bool {
        let claims = self.claims.iter().map(|(_, bytes)| *bytes);
        let total = claims.clone().sum::<u64>() + bytes;
        let largest = claims.fold(bytes, u64::max);
        // The reserve covers one compaction of any size, which must not hold up the small merges of level 0.
        total <= free / 2 || total - largest <= free / 8
    }

    fn is_compacting(&self, tree: &Tree) -> bool {
        self.claims.iter().any(|(dir, _)| dir == tree.data.path())
    }

    fn has_obsolete_files(&self, tree: &Tree) -> bool {
        self.obsolete_files.iter().any(|path| path.starts_with(tree.data.path()))
    }
}

/// The disk space that a running compaction may use. Dropping it releases the space.
pub(super) struct Claim {
    space: Arc<DiskSpace>,
    entry: (PathBuf, u64),
}

impl Drop for Claim {
    fn drop(&mut self) {
        let claims = &mut self.space.ledger().claims;
        if let Some(index) = claims.iter().position(|entry| *entry == self.entry) {
            claims.swap_remove(index);
        }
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

    /// Returns the size of all trees on disk, as last measured. Never blocks.
    pub fn store_bytes(&self) -> u64 {
        self.store_bytes.load(Relaxed)
    }

    /// Returns the bytes that the transfers of a layout change may still add. Never blocks.
    pub fn transfer_headroom(&self) -> u64 {
        self.headroom().saturating_sub(PUT_HEADROOM_BYTES + self.store_bytes() / 32)
    }

    /// Reports how many bytes recovery would have to flush for a shard, which the ballast must cover. Never blocks.
    pub fn record_unflushed(&self, bytes: u64) {
        if bytes > self.peak_unflushed_bytes.load(Relaxed) {
            self.peak_unflushed_bytes.fetch_max(bytes, Relaxed);
        }
    }

    /// Records why the file system has refused a write.
    pub fn record_shortage(&self, shortage: Shortage) {
        *self.last_shortage.lock().unwrap_or_else(PoisonError::into_inner) = shortage;
    }

    /// Returns what the disk lacks, provided that the node rejects puts. Never touches the disk.
    pub fn shortage(&self) -> Shortage {
        if self.headroom() == 0 {
            return Shortage::Space;
        }
        *self.last_shortage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn start_flush(&self) -> RwLockReadGuard<'_, ()> {
        self.flushes.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Schedules the removal of a failed operation's output, if it ran out of space or hit corruption.
    pub(super) fn record_failure(&self, error: &LsmError) {
        if let Some(shortage) = error.shortage() {
            self.record_shortage(shortage);
        }
        if error.is_disk_full() || error.is_unreadable() {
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
        self.space.store_bytes.store(self.size().bytes_on_disk, Relaxed);
        let Some(ballast) = &self.space.ballast else { return };
        let ledger = self.space.ledger();
        let mut store_bytes = 0;
        let mut rewrite_bytes = 0;
        // The reserve already covers the output of running compactions, and their input is about to be deleted.
        let mut transient_bytes = 0;
        for tree in self.trees() {
            let footprint = tree.footprint();
            store_bytes += footprint.bytes();
            rewrite_bytes = rewrite_bytes.max(footprint.max_merge_bytes());
            if ledger.is_compacting(&tree) || ledger.has_obsolete_files(&tree) {
                let files = tree.unlisted_files().unwrap_or_default();
                transient_bytes += files.iter().filter_map(|path| Some(fs::metadata(path).ok()?.len())).sum::<u64>();
            }
        }
        // One tree at a time can always be rewritten. Further compactions run only if there is room for them.
        let reserve = (rewrite_bytes + store_bytes / TOMBSTONE_DIVISOR).saturating_sub(ballast.spare_bytes());
        let free = free_bytes(&self.path).saturating_add(transient_bytes);
        let mut headroom = free.saturating_sub(ballast.reserved_bytes + reserve);
        let was_full = self.space.headroom() == 0;
        if was_full && headroom < (RESUME_HEADROOM_BYTES + store_bytes / 32).min(MAX_RESUME_BYTES) {
            headroom = 0;
        }
        self.space.headroom.store(headroom, Relaxed);
    }

    /// Returns whether the disk is full or nearly so, which makes any garbage worth collecting.
    pub fn is_short_of_space(&self) -> bool {
        self.space.headroom() <= self.size().bytes_on_disk / 8
    }

    /// Removes files that are no longer needed, resizes the ballast, and measures the disk. It should run every second.
    pub fn clean_up(&self) {
        self.space.ledger().obsolete_files.retain(|path| path.exists());
        for tree in self.trees() {
            // A running compaction deletes its own input.
            let is_pending = {
                let ledger = self.space.ledger();
                ledger.has_obsolete_files(&tree) && !ledger.is_compacting(&tree)
            };
            if is_pending && let Err(error) = tree.drop_old_versions() {
                tracing::debug!(%error, "cannot remove obsolete files of the store");
            }
        }
        self.remove_orphans();
        self.adjust_ballast();
        self.measure_space();
    }

    /// Returns whether a compaction that writes at most `bytes` may run beside the others.
    pub(super) fn can_claim(&self, bytes: u64) -> bool {
        self.space.ledger().has_room(bytes, free_bytes(&self.path))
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

    /// Removes the output of failed operations, which fjall would keep until the next start.
    fn remove_orphans(&self) {
        if !self.space.has_orphans.load(Relaxed) {
            return;
        }
        // The files of a running flush or compaction look like orphans.
        let Ok(_no_flushes) = self.space.flushes.try_write() else { return };
        let ledger = self.space.ledger();
        self.space.has_orphans.store(false, Relaxed);
        for tree in self.trees() {
            match tree.remove_orphans(&ledger) {
                Ok(true) => {}
                Ok(false) => self.space.has_orphans.store(true, Relaxed),
                Err(error) => tracing::warn!(%error, "cannot remove the files of a failed flush or compaction"),
            }
        }
    }

    fn adjust_ballast(&self) {
        let Some(ballast) = &self.space.ballast else { return };
        // Let the peak decay slowly, so that the ballast does not shrink after every flush.
        let peak = self.space.peak_unflushed_bytes.load(Relaxed);
        self.space.peak_unflushed_bytes.fetch_sub(peak / 8, Relaxed);
        let result = if free_bytes(&self.path) >= AMPLE_FREE_BYTES {
            ballast.adjust(ballast.recovery_bytes(peak))
        } else if let Ok(_no_flushes) = self.space.flushes.try_write()
            && self.space.ledger().claims.is_empty()
        {
            ballast.adjust(u64::MAX)
        } else {
            // A flush or compaction may be using space that it has taken from the ballast.
            return;
        };
        let was_failing = self.space.is_ballast_failing.swap(result.is_err(), Relaxed);
        if !was_failing && let Err(error) = result {
            tracing::warn!(path = %ballast.path.display(), %error, "cannot allocate the ballast file: if another \
                                                                     process fills the disk, the node may not restart");
        }
    }
}

impl Tree {
    /// Sets aside space for a compaction that writes at most `bytes`.
    pub(super) fn claim_space(&self, bytes: u64) -> Result<Claim, LsmError> {
        let entry = (self.data.path().to_owned(), bytes);
        self.lsm.space.ledger().claims.push(entry.clone());
        let claim = Claim { space: self.lsm.space(), entry };
        self.lsm.ensure_space(bytes)?;
        Ok(claim)
    }

    /// Runs `compact`, and records which files it has replaced, so that they are not mistaken for orphans.
    pub(super) fn track_obsolete_files<T>(&self, compact: impl FnOnce() -> T) -> T {
        let before = self.file_paths();
        let result = compact();
        let after = self.file_paths();
        self.lsm.space.ledger().obsolete_files.extend(before.difference(&after).cloned());
        result
    }

    fn file_paths(&self) -> BTreeSet<PathBuf> {
        self.files().into_iter().map(|file| file.path).collect()
    }

    /// Returns the table and blob files on disk that are not part of the current version.
    fn unlisted_files(&self) -> io::Result<Vec<PathBuf>> {
        let listed = self.file_paths();
        let mut unlisted = Vec::new();
        for dir in self.file_dirs() {
            for entry in fs::read_dir(dir)? {
                let path = entry?.path();
                if !listed.contains(&path) {
                    unlisted.push(path);
                }
            }
        }
        Ok(unlisted)
    }

    /// Removes the tree's orphans. Returns false if that has to wait.
    fn remove_orphans(&self, ledger: &Ledger) -> io::Result<bool> {
        // If only the final fsync failed, the manifest on disk still lists the output files, which must stay until it
        // is replaced.
        if ledger.is_compacting(self) || !self.is_manifest_current()? {
            return Ok(false);
        }
        for path in self.unlisted_files()? {
            if !ledger.obsolete_files.contains(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(true)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_claim_leaves_room_for_small_ones() {
        let has_room = |claims: &[u64], bytes| {
            let claims = claims.iter().map(|bytes| (PathBuf::new(), *bytes)).collect();
            Ledger { claims, ..Ledger::default() }.has_room(bytes, 800)
        };
        assert!(has_room(&[], 900));
        assert!(has_room(&[200], 200) && !has_room(&[200], 201));
        assert!(has_room(&[900, 60], 40) && !has_room(&[900, 60], 41));
    }
}
