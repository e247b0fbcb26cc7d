//! Accounting of disk space: how much of it puts may use, and the reserve that keeps a full node recoverable.
//!
//! Deleting from an LSM tree takes space before it frees any: tombstones are logged and flushed, and compaction writes
//! its output before it removes its input. So puts stop while the reserve for all that is still free. Other processes
//! do not respect the reserve, so a part of it is held in a ballast file, which shrinks when the node needs the space.

#![expect(clippy::disallowed_types, reason = "only threads that block on the disk anyway take these locks")]

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::{fs, io};

use fjall::AbstractTree;
use rustix::fs::{FallocateFlags, StatVfs, fallocate, statvfs};

use super::compaction::{BLOB_GC_DIVISOR, MAX_MAJOR_COMPACTION_BYTES};
use super::{Lsm, LsmError};

const MIB: u64 = 1024 * 1024;

/// Free space that puts leave for each core, and once more for the node. It holds the writes that were admitted just
/// before the disk became full, and then the log and the flushes of deletes.
const FLOOR_BYTES_PER_CORE: u64 = 8 * MIB;

/// Headroom at which a full node accepts puts again, in addition to 1/32 of the tree. Keeps readiness from flapping.
const RESUME_BYTES: u64 = 8 * MIB;

/// Upper bound of that headroom. It also applies after each start, when a large node may not have been full at all.
const MAX_RESUME_BYTES: u64 = 256 * MIB;

/// Allowance for small files such as manifests, which every operation writes.
const METADATA_BYTES: u64 = MIB;

/// The ballast file of a data directory.
#[derive(Debug)]
pub struct Ballast {
    path: PathBuf,
    wal: PathBuf,
    /// Free space that neither puts nor the ballast may take, in bytes.
    floor: u64,
    /// Maximum size. On a small disk, the cores never have more than this to flush.
    max_bytes: u64,
}

impl Ballast {
    /// Describes the ballast at `path`, for a node whose cores keep their log segments in `wal`.
    pub fn new(path: PathBuf, wal: PathBuf, cores: u16) -> Ballast {
        let disk = disk_bytes(&wal, |disk| disk.f_blocks);
        let floor = (FLOOR_BYTES_PER_CORE * (u64::from(cores) + 1)).min(disk / 4);
        Ballast { path, wal, floor, max_bytes: disk / 8 }
    }

    /// Frees the whole ballast if the disk may be too full for recovery.
    pub fn release_for_recovery(&self) {
        if free_bytes(&self.wal) < self.target_bytes() + self.floor {
            self.truncate(0);
        }
    }

    /// The part that a running node never gives up, so that it can always start again.
    fn min_bytes(&self) -> u64 {
        self.floor / 4
    }

    /// The size at which recovery has room to flush every log segment.
    fn target_bytes(&self) -> u64 {
        let segments = fs::read_dir(&self.wal).into_iter().flatten().flatten();
        let logs: u64 = segments.filter_map(|segment| Some(segment.metadata().ok()?.len())).sum();
        (self.min_bytes() + logs).min(self.max_bytes)
    }

    /// Allocated bytes. A copy of the file may be sparse.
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

    /// Moves the size towards the target, as far as the free space allows.
    fn adjust(&self) -> io::Result<()> {
        let (bytes, target) = (self.bytes(), self.target_bytes());
        if bytes > target {
            self.truncate(target);
            return Ok(());
        }
        let available = bytes.saturating_add(free_bytes(&self.wal));
        let least = self.min_bytes().min(available.saturating_sub(METADATA_BYTES));
        let wanted = available.saturating_sub(self.floor).clamp(least, target);
        if wanted > bytes {
            let file = fs::File::options().write(true).create(true).truncate(false).open(&self.path)?;
            fallocate(&file, FallocateFlags::empty(), 0, wanted)?;
        }
        Ok(())
    }
}

/// The state of the accounting, shared by all users of a tree.
#[derive(Debug, Default)]
pub struct DiskSpace {
    ballast: Option<Ballast>,
    /// The last measurement. It starts at 0, so a node that was full is still full after a restart.
    headroom: AtomicU64,
    ledger: Mutex<Ledger>,
    /// Held for reading while a flush writes files that the tree does not list yet.
    flushes: RwLock<()>,
    /// Whether a failed flush or compaction has left files behind.
    has_orphans: AtomicBool,
    is_ballast_failing: AtomicBool,
}

#[derive(Debug, Default)]
struct Ledger {
    /// The usage when the running compaction started. Its output comes out of the reserve, and must not count twice.
    before_compaction: Option<Usage>,
    /// Files that compaction has replaced, but that readers may still keep on the disk.
    obsolete: Vec<PathBuf>,
}

/// What takes space on the disk, in bytes.
#[derive(Clone, Copy, Debug)]
struct Usage {
    free: u64,
    spare_ballast: u64,
    /// Tables and blob files.
    tree: u64,
    tables: u64,
}

impl Usage {
    /// Bytes that puts may still add. The rest is reserved for a rewrite of the tables and one batch of blob files.
    fn headroom(self, floor: u64) -> u64 {
        let rewrite = self.tables.min(MAX_MAJOR_COMPACTION_BYTES) + self.tree / u64::from(BLOB_GC_DIVISOR);
        self.free.saturating_sub(floor + rewrite.saturating_sub(self.spare_ballast))
    }
}

impl DiskSpace {
    /// Creates the accounting of a node's tree.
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

    /// Has the output of a failed operation removed if it ran out of space or met damage.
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
    /// Measures the disk, and updates [`DiskSpace::headroom`].
    pub fn measure_space(&self) {
        let Some(ballast) = &self.space.ballast else { return };
        let ledger = self.space.ledger();
        let mut usage = self.usage(&ledger);
        if let Some(before) = ledger.before_compaction {
            usage.free = before.free.saturating_sub(usage.tree.saturating_sub(before.tree));
            usage.spare_ballast = before.spare_ballast;
        }
        let mut headroom = usage.headroom(ballast.floor);
        let was_full = self.space.headroom() == 0;
        if was_full && headroom < (RESUME_BYTES + usage.tree / 32).min(MAX_RESUME_BYTES) {
            headroom = 0;
        }
        self.space.headroom.store(headroom, Relaxed);
    }

    /// Whether the disk is full or nearly so, which makes any garbage worth collecting.
    pub fn is_short_of_space(&self) -> bool {
        self.space.headroom() <= self.size().bytes_on_disk / 8
    }

    /// Removes files that are no longer needed, refills the ballast, and measures the disk. Must not run concurrently
    /// with a compaction.
    pub fn clean_up(&self) {
        let has_obsolete = {
            let obsolete = &mut self.space.ledger().obsolete;
            obsolete.retain(|path| path.exists());
            !obsolete.is_empty()
        };
        if has_obsolete && let Err(error) = self.drop_old_versions() {
            tracing::debug!(%error, "cannot remove obsolete files of the store");
        }
        // A running flush may have borrowed from the ballast, and its files look like orphans.
        if let Ok(_no_flushes) = self.space.flushes.try_write() {
            if self.space.has_orphans.swap(false, Relaxed)
                && let Err(error) = self.remove_orphans()
            {
                tracing::warn!(%error, "cannot remove the files of a failed flush or compaction");
            }
            self.adjust_ballast();
        }
        self.measure_space();
    }

    /// Makes sure that `bytes` can be written, and takes what is missing from the ballast.
    ///
    /// # Errors
    /// [`LsmError::NoSpace`] if even the ballast is not enough. It is left as it is then.
    pub(super) fn ensure_space(&self, bytes: u64) -> Result<(), LsmError> {
        let (needed, free) = (bytes + METADATA_BYTES, free_bytes(&self.path));
        if needed <= free {
            return Ok(());
        }
        match &self.space.ballast {
            Some(ballast) if needed - free <= ballast.spare_bytes() => {
                ballast.truncate(ballast.bytes().saturating_sub(needed - free));
                Ok(())
            }
            _ => Err(LsmError::NoSpace { path: self.path.clone(), needed, free }),
        }
    }

    /// Makes room for the note of a clean stop, even if that takes from the last part of the ballast.
    pub fn ensure_space_for_shutdown(&self) {
        if let Some(ballast) = &self.space.ballast
            && free_bytes(&self.path) < METADATA_BYTES
        {
            ballast.truncate(ballast.bytes().saturating_sub(METADATA_BYTES / 4));
        }
    }

    /// Runs a compaction that writes at most `bytes`, and frees the space of its input.
    pub(super) fn compact_within(
        &self,
        bytes: u64,
        compact: impl FnOnce() -> Result<(), LsmError>,
    ) -> Result<(), LsmError> {
        self.ensure_space(bytes)?;
        let before = self.file_paths();
        {
            let mut ledger = self.space.ledger();
            ledger.before_compaction = Some(self.usage(&ledger));
        }
        let result = compact();
        {
            let mut ledger = self.space.ledger();
            ledger.before_compaction = None;
            ledger.obsolete.extend(before.difference(&self.file_paths()).cloned());
        }
        result.inspect_err(|error| self.space.record_failure(error))?;
        self.drop_old_versions()?;
        self.measure_space();
        Ok(())
    }

    fn usage(&self, ledger: &Ledger) -> Usage {
        let obsolete: u64 = ledger.obsolete.iter().filter_map(|path| Some(fs::metadata(path).ok()?.len())).sum();
        Usage {
            free: free_bytes(&self.path).saturating_add(obsolete),
            spare_ballast: self.space.ballast.as_ref().map_or(0, Ballast::spare_bytes),
            tree: self.size().bytes_on_disk,
            tables: self.table_bytes(),
        }
    }

    pub(super) fn table_bytes(&self) -> u64 {
        self.data.tree.current_version().iter_levels().map(|level| level.size()).sum()
    }

    fn file_paths(&self) -> BTreeSet<PathBuf> {
        self.files().into_iter().map(|file| file.path).collect()
    }

    /// Removes the output of failed operations, which fjall would keep until the next start.
    fn remove_orphans(&self) -> io::Result<()> {
        // If only the last fsync failed, the manifest on the disk lists that output until the next one replaces it.
        let current = fs::read(self.data.path().join(lsm_tree::file::CURRENT_VERSION_FILE))?;
        if !current.starts_with(&self.data.tree.current_version().id().to_le_bytes()) {
            self.space.has_orphans.store(true, Relaxed);
            return Ok(());
        }
        let mut known = self.file_paths();
        known.extend(self.space.ledger().obsolete.iter().cloned());
        for directory in [lsm_tree::file::TABLES_FOLDER, lsm_tree::file::BLOBS_FOLDER] {
            for entry in fs::read_dir(self.data.path().join(directory))? {
                let path = entry?.path();
                if !known.contains(&path) {
                    fs::remove_file(path)?;
                }
            }
        }
        Ok(())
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

/// Bytes that an unprivileged user may still write to the file system of `path`; unlimited if it does not tell.
pub(super) fn free_bytes(path: &Path) -> u64 {
    disk_bytes(path, |disk| disk.f_bavail)
}

fn disk_bytes(path: &Path, blocks: fn(&StatVfs) -> u64) -> u64 {
    match statvfs(path) {
        Ok(disk) if disk.f_blocks > 0 => blocks(&disk).saturating_mul(disk.f_frsize),
        _ => u64::MAX,
    }
}
