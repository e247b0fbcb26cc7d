//! The data directory: the node's identity, its boot count, and the state of each shard at the last clean shutdown.
//!
//! ```text
//! lock      held while the node runs; taken at startup before anything else is read
//! node      the node's identity (`node_file.rs`); replaced atomically, by rename
//! wal/      the segments of the write-ahead logs
//! wal-heads the header of the newest segment of each log (`wal_heads.rs`)
//! wal-ends  how far each log is known to be durable (`wal_ends.rs`)
//! lsm/      the LSM trees (fjall)
//! cluster   the member table and the layouts (`cluster_file.rs`); replaced like `node`
//! ballast   disk space reserved for recovery (`lsm/space.rs`)
//! damage    known corruption of the LSM tree (`corruption.rs`); replaced like `node`
//! ```
//! Startup rewrites `node` before any shard creates a version: it increments the boot count and removes the clean
//! shutdown marker. An actor id is therefore reused only if the marker records its final counter.

mod envelope;
pub mod cluster_file;
pub mod corruption;
mod migration;
mod node_file;
pub(crate) mod wal_ends;
pub(crate) mod wal_heads;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, FlockOperation, access};
pub use sloop_lsm::lacks_inodes;
use sloop_replication::causality::ContextKey;
use sloop_replication::ids::ClusterVersion;
use sloop_store::TreeMap;
use sloop_wire::types::{ActorId, ClusterId};

pub use self::migration::migrate;
pub use self::node_file::{NodeIdentity, ShutdownState};

/// The reason why a data directory cannot be used. Its contents are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock on the directory.
    #[error("another sloop uses {path}: stop it first, or choose another --data-dir")]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// A file operation failed.
    #[error("{operation} {path}: {cause}{hint}")]
    Io {
        /// The operation, such as "cannot read".
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        cause: io::Error,
        /// Advice in parentheses, or empty.
        hint: &'static str,
    },
    /// The directory contains files that sloop did not write.
    #[error("{path} is not a data directory of sloop: {reason}; choose an empty one with --data-dir")]
    Foreign {
        /// The file or directory.
        path: PathBuf,
        /// Why it was not recognized.
        reason: String,
    },
    /// The file was written after an upgrade to a newer release had been finalized.
    #[error(
        "{path} has the format of cluster version {version}, but this binary supports versions up to {}: install the \
         release that wrote it, or a later one (docs/operating/upgrade.md)",
        ClusterVersion::LATEST
    )]
    UnsupportedVersion {
        /// The file.
        path: PathBuf,
        /// The cluster version that the file requires.
        version: u32,
    },
    /// The file is corrupt.
    #[error(
        "{path} is corrupt ({reason}): put the original back, or treat the disk as lost (docs/operating/recover.md)"
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The check that failed.
        reason: String,
    },
}

pub(crate) fn io_error(operation: &'static str, path: &Path, cause: io::Error) -> DataDirError {
    let hint = match cause.kind() {
        io::ErrorKind::PermissionDenied => " (run as the user who owns it, or choose another --data-dir)",
        io::ErrorKind::StorageFull => " (free some space first)",
        io::ErrorKind::ReadOnlyFilesystem => " (choose a --data-dir on a file system that can be written)",
        _ => "",
    };
    DataDirError::Io { operation, path: path.to_owned(), cause, hint }
}

/// The exclusive lock on a data directory.
#[derive(Debug)]
struct DirectoryLock(File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process shares the lock between fork and exec.
        let _ = rustix::fs::flock(&self.0, FlockOperation::Unlock);
    }
}

/// An open data directory. It is locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The contents of the `node` file.
    pub identity: NodeIdentity,
    _lock: DirectoryLock,
}

/// Marker file that exists until the first boot has been recorded.
const FIRST_BOOT_MARKER: &str = "founding";

/// The entries that a directory may contain before its `node` file has been written.
const FIRST_BOOT_FILES: &[&str] = &[
    "lock",
    "wal",
    "lsm",
    "node.tmp",
    FIRST_BOOT_MARKER,
    "founding.tmp",
    "cluster",
    "cluster.tmp",
    "ballast",
    wal_ends::FILE,
    "wal-heads",
    "lost+found",
];

/// The identity to assign to a new data directory.
#[derive(Clone, Copy, Debug)]
pub struct NewIdentity {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The key that authenticates the cluster's causal contexts.
    pub context_key: ContextKey,
    /// A random id that distinguishes this directory from any earlier one of the same node.
    pub data_dir_id: u128,
    /// The number of partitions in the ring.
    pub partitions: u16,
    /// Random salt for the assignment of partitions to shards.
    pub salt: u64,
}

impl DataDir {
    /// Records a boot in the `node` file, and returns each shard's actor and its last counter.
    ///
    /// Shards reuse their actors only after a clean shutdown, and only if the number of shards is unchanged and the
    /// directory is not a copy. Otherwise they get `new_actors`, which has one random id per shard.
    ///
    /// # Errors
    /// Returns [`DataDirError::Io`] if the `node` file cannot be written.
    pub fn record_boot(&mut self, boot_id: u64, new_actors: &[ActorId]) -> Result<Vec<(ActorId, u64)>, DataDirError> {
        let inode = self.inode()?;
        let identity = &mut self.identity;
        let can_reuse = |shards: &Vec<_>| shards.len() == new_actors.len() && identity.inode == inode;
        let actors = match identity.clean_shutdown.take() {
            Some(shards) if can_reuse(&shards) => shards.iter().map(|shard| (shard.actor, shard.counter)).collect(),
            _ => {
                identity.actors.extend(new_actors);
                let excess = identity.actors.len().saturating_sub(node_file::MAX_ACTORS);
                identity.actors.drain(..excess);
                new_actors.iter().map(|actor| (*actor, 0)).collect()
            }
        };
        identity.boot_count += 1;
        identity.boot_id = boot_id;
        identity.inode = inode;
        self.write_identity()?;
        remove_file(&self.path.join(FIRST_BOOT_MARKER))?;
        Ok(actors)
    }

    /// Assigns the directory to another cluster. Its shards get new actors, because the old cluster may have continued
    /// with the present ones.
    ///
    /// # Errors
    /// Fails if the `node` file cannot be written.
    pub fn set_cluster(&mut self, cluster: ClusterId) -> Result<(), DataDirError> {
        self.identity.cluster = cluster;
        self.identity.clean_shutdown = None;
        self.write_identity()
    }

    /// Returns each shard's state at the last shutdown, or `None` if that shutdown was unclean or a boot has been
    /// recorded since.
    pub fn shutdown_state(&self) -> Option<&[ShutdownState]> {
        self.identity.clean_shutdown.as_deref()
    }

    /// Opens and locks a data directory. An empty or missing directory is initialized with `new_identity`.
    ///
    /// # Errors
    /// Fails if the directory is locked, inaccessible, corrupt, in an unsupported format, or not a data directory.
    pub fn open(path: &Path, new_identity: NewIdentity) -> Result<DataDir, DataDirError> {
        fs::create_dir_all(path).map_err(|cause| io_error("cannot create", path, cause))?;
        // glommio cannot open relative paths.
        let path = &fs::canonicalize(path).map_err(|cause| io_error("cannot stat", path, cause))?;
        // A directory with unrelated files is left untouched: not even a lock file is created.
        if !path.join("node").exists() && !path.join("cluster").exists() && !has_only_first_boot_files(path)? {
            let reason = "it contains other files".to_owned();
            return Err(DataDirError::Foreign { path: path.to_owned(), reason });
        }
        let lock = lock(path)?;
        for dir in ["wal", "lsm"] {
            let dir = path.join(dir);
            fs::create_dir_all(&dir).map_err(|cause| io_error("cannot create", &dir, cause))?;
            // Check permissions before the WAL is replayed, so that a failed startup changes nothing.
            let all = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
            access(&dir, all).map_err(|errno| io_error("cannot write in", &dir, errno.into()))?;
        }
        let file = path.join("node");
        if !file.exists() && path.join(FIRST_BOOT_MARKER).exists() {
            clear_first_boot(path)?;
        }
        let identity = match DataDir::read_identity(path)? {
            Some(identity) => identity,
            None if has_no_data(path)? => node_file::new_identity(new_identity),
            None => {
                let reason = "the file \"node\" is missing, but there is data".to_owned();
                return Err(DataDirError::Corrupt { path: file, reason });
            }
        };
        Ok(DataDir { path: path.to_owned(), identity, _lock: lock })
    }

    /// Marks the first boot as in progress, and chooses the number of LSM trees for `cores`. If the boot is interrupted
    /// before [`DataDir::record_boot`], the next one deletes the data and starts over. Does nothing if the `node` file
    /// exists.
    ///
    /// # Errors
    /// Returns [`DataDirError::Io`] if the marker cannot be written, or the path to it cannot be made durable.
    pub fn mark_first_boot(&mut self, cores: u16) -> Result<(), DataDirError> {
        if self.path.join("node").exists() {
            return Ok(());
        }
        self.identity.trees = TreeMap::count_for(cores);
        remove_file(&self.wal_heads_path())?;
        sync_parents(&self.path).map_err(|cause| io_error("cannot sync the parents of", &self.path, cause))?;
        write_atomically(&self.path.join(FIRST_BOOT_MARKER), b"")
    }

    /// Returns the assignment of partitions to LSM trees.
    pub fn tree_map(&self) -> TreeMap {
        TreeMap { count: self.identity.trees, salt: self.identity.salt }
    }

    /// Reads a directory's identity without locking it. Returns `None` if there is no `node` file.
    ///
    /// # Errors
    /// Fails if the `node` file is unreadable, corrupt or in an unsupported format.
    pub fn read_identity(path: &Path) -> Result<Option<NodeIdentity>, DataDirError> {
        let file = path.join("node");
        envelope::read_optional(&file)?.map(|bytes| node_file::decode(&file, &bytes)).transpose()
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the WAL segments.
    pub fn wal_dir(&self) -> PathBuf {
        self.path.join("wal")
    }

    /// Returns the path of the file that says which WAL segments are the newest.
    pub fn wal_heads_path(&self) -> PathBuf {
        self.path.join("wal-heads")
    }

    /// Returns the directory of the LSM tree.
    pub fn lsm_dir(&self) -> PathBuf {
        self.path.join("lsm")
    }

    /// Returns the directory of the change log, which exists only if the node keeps one.
    pub fn changes_dir(&self) -> PathBuf {
        self.path.join("changes")
    }

    /// Returns the path of the ballast file.
    pub fn ballast_path(&self) -> PathBuf {
        self.path.join("ballast")
    }

    /// Writes the clean shutdown marker, with the last counter of each actor. All data must already be durable, and the
    /// process must write nothing afterwards.
    ///
    /// # Errors
    /// Returns [`DataDirError::Io`] if the `node` file cannot be written. No data is lost: the next boot uses new
    /// actors.
    pub fn record_clean_shutdown(&mut self, shards: Vec<ShutdownState>) -> Result<(), DataDirError> {
        self.identity.clean_shutdown = Some(shards);
        self.write_identity()
    }

    fn inode(&self) -> Result<u64, DataDirError> {
        let path = &self.path;
        let metadata = fs::metadata(path).map_err(|cause| io_error("cannot stat", path, cause))?;
        Ok(metadata.ino())
    }

    fn write_identity(&self) -> Result<(), DataDirError> {
        write_atomically(&self.path.join("node"), &node_file::encode(&self.identity))
    }
}

/// Replaces a file atomically and durably: writes and fsyncs a temporary file, renames it, and fsyncs the directory.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), DataDirError> {
    let tmp_path = path.with_extension("tmp");
    let write = || -> io::Result<()> {
        let mut file = File::create(&tmp_path)?;
        // `sloop migrate` may run as root. Others cannot give a file away, and need not.
        if let Ok(old) = fs::metadata(path) {
            let _ = std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid()));
        }
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&tmp_path, path)?;
        let dir = path.parent().expect("a file has a parent directory");
        File::open(dir)?.sync_all()
    };
    write().map_err(|cause| io_error("cannot write", path, cause))
}

/// Makes the path to a new directory durable, whoever has created it, by fsyncing its ancestors on the same file
/// system. Skips those that this user may not read.
///
/// # Errors
/// Fails if the directory does not exist, or on an I/O error.
pub fn sync_parents(dir: &Path) -> io::Result<()> {
    let device = fs::metadata(dir)?.dev();
    for parent in fs::canonicalize(dir)?.ancestors().skip(1) {
        if fs::metadata(parent)?.dev() != device {
            break;
        }
        match File::open(parent) {
            Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied => {}
            parent => parent?.sync_all()?,
        }
    }
    Ok(())
}

fn lock(path: &Path) -> Result<DirectoryLock, DataDirError> {
    let file = path.join("lock");
    let opened = OpenOptions::new().create(true).truncate(false).write(true).open(&file);
    let lock = opened.map_err(|cause| io_error("cannot open", &file, cause))?;
    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(DirectoryLock(lock)),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::Locked { path: path.to_owned() }),
        Err(errno) => Err(io_error("cannot lock", &file, errno.into())),
    }
}

/// Returns whether the directory contains only entries that a first boot may have created.
fn has_only_first_boot_files(path: &Path) -> Result<bool, DataDirError> {
    let entries = fs::read_dir(path).map_err(|cause| io_error("cannot list", path, cause))?;
    for entry in entries {
        let entry = entry.map_err(|cause| io_error("cannot list", path, cause))?;
        let name = entry.file_name();
        if !FIRST_BOOT_FILES.iter().any(|allowed| name == *allowed) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes the data of an interrupted first boot, which cannot have acknowledged any write.
fn clear_first_boot(path: &Path) -> Result<(), DataDirError> {
    for dir in ["wal", "lsm"] {
        let dir = path.join(dir);
        fs::remove_dir_all(&dir).map_err(|cause| io_error("cannot remove", &dir, cause))?;
        fs::create_dir(&dir).map_err(|cause| io_error("cannot create", &dir, cause))?;
    }
    remove_file(&path.join(FIRST_BOOT_MARKER))
}

fn remove_file(file: &Path) -> Result<(), DataDirError> {
    match fs::remove_file(file) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(io_error("cannot remove", file, cause)),
        _ => Ok(()),
    }
}

/// Returns whether `wal/` and `lsm/` are both empty, as they can be after a crash during the first boot.
fn has_no_data(path: &Path) -> Result<bool, DataDirError> {
    for dir in ["wal", "lsm"] {
        let dir = path.join(dir);
        let mut entries = fs::read_dir(&dir).map_err(|cause| io_error("cannot list", &dir, cause))?;
        if entries.next().is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use sloop_replication::ids::Lsn;

    use super::*;

    fn open(path: &Path) -> Result<DataDir, DataDirError> {
        let context_key = ContextKey::new(6);
        DataDir::open(path, NewIdentity { cluster: ClusterId(7), context_key, data_dir_id: 8, partitions: 64, salt: 9 })
    }

    fn state(actor: u64, counter: u64) -> ShutdownState {
        ShutdownState { actor: ActorId(actor), counter, last_lsn: Lsn(counter) }
    }

    fn boot(path: &Path, new_actors: &[u64]) -> (DataDir, Vec<(ActorId, u64)>) {
        let new_actors: Vec<_> = new_actors.iter().map(|actor| ActorId(*actor)).collect();
        let mut data_dir = open(path).unwrap();
        let actors = data_dir.record_boot(1, &new_actors).unwrap();
        (data_dir, actors)
    }

    #[test]
    fn only_clean_shutdown_keeps_actors() {
        let dir = tempfile::tempdir().unwrap();
        let (data_dir, actors) = boot(dir.path(), &[1, 2]);
        assert_eq!(actors, [(ActorId(1), 0), (ActorId(2), 0)]);
        drop(data_dir);

        let (mut data_dir, actors) = boot(dir.path(), &[3, 4]);
        assert_eq!(actors, [(ActorId(3), 0), (ActorId(4), 0)], "the first boot did not shut down cleanly");
        data_dir.record_clean_shutdown(vec![state(3, 30), state(4, 40)]).unwrap();
        drop(data_dir);

        let (data_dir, actors) = boot(dir.path(), &[5, 6]);
        assert_eq!(actors, [(ActorId(3), 30), (ActorId(4), 40)]);
        assert_eq!(data_dir.identity.boot_count, 3);
        drop(data_dir);

        let (data_dir, actors) = boot(dir.path(), &[7, 8]);
        assert_eq!(actors[0], (ActorId(7), 0), "a clean shutdown marker is valid for one boot");
        assert_eq!(data_dir.identity.actors, [1, 2, 3, 4, 7, 8].map(ActorId));
    }

    #[test]
    fn interrupted_first_boot_starts_over() {
        let dir = tempfile::tempdir().unwrap();
        let mut data_dir = open(dir.path()).unwrap();
        data_dir.mark_first_boot(1).unwrap();
        fs::create_dir(data_dir.lsm_dir().join("keyspaces")).unwrap();
        fs::write(data_dir.wal_dir().join("1.seg"), [0; 9]).unwrap();
        drop(data_dir);

        let (mut data_dir, actors) = boot(dir.path(), &[3]);
        assert_eq!((actors, data_dir.identity.boot_count), (vec![(ActorId(3), 0)], 1));
        assert!(has_no_data(dir.path()).unwrap() && !dir.path().join(FIRST_BOOT_MARKER).exists());
        fs::write(data_dir.lsm_dir().join("data"), "of a node").unwrap();
        data_dir.mark_first_boot(1).unwrap();
        drop(data_dir);
        drop(boot(dir.path(), &[4]));
        assert!(dir.path().join("lsm/data").exists(), "a node's data is never deleted");

        fs::remove_file(dir.path().join("node")).unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(matches!(error, DataDirError::Corrupt { .. }), "{error}");
    }

    #[test]
    fn changed_shard_count_renews_actors() {
        let dir = tempfile::tempdir().unwrap();
        let (mut data_dir, _) = boot(dir.path(), &[1, 2]);
        data_dir.record_clean_shutdown(vec![state(1, 10), state(2, 20)]).unwrap();
        drop(data_dir);
        let (_, actors) = boot(dir.path(), &[3]);
        assert_eq!(actors, [(ActorId(3), 0)]);
    }

    #[test]
    fn copied_directory_renews_actors() {
        let dir = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        let (mut data_dir, _) = boot(dir.path(), &[1]);
        data_dir.record_clean_shutdown(vec![state(1, 10)]).unwrap();
        fs::create_dir(copy.path().join("wal")).unwrap();
        fs::create_dir(copy.path().join("lsm")).unwrap();
        fs::copy(dir.path().join("node"), copy.path().join("node")).unwrap();
        let (_, actors) = boot(copy.path(), &[2]);
        assert_eq!(actors, [(ActorId(2), 0)]);
    }

    #[test]
    fn second_process_cannot_open_directory() {
        let dir = tempfile::tempdir().unwrap();
        let _first = boot(dir.path(), &[1]);
        let second = open(dir.path());
        assert!(matches!(second, Err(DataDirError::Locked { .. })));
    }

    #[test]
    fn leftover_temporary_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        drop(boot(dir.path(), &[1]));
        fs::write(dir.path().join("node.tmp"), b"half").unwrap();
        let (data_dir, _) = boot(dir.path(), &[2]);
        assert_eq!(data_dir.identity.boot_count, 2);
    }

    #[test]
    fn foreign_newer_and_corrupt_directories_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), b"do not touch").unwrap();
        assert!(matches!(open(dir.path()), Err(DataDirError::Foreign { .. })));
        fs::remove_file(dir.path().join("thesis.tex")).unwrap();

        drop(boot(dir.path(), &[1]));
        let good = fs::read(dir.path().join("node")).unwrap();
        for offset in 8..good.len() {
            let mut flipped = good.clone();
            flipped[offset] ^= 4;
            fs::write(dir.path().join("node"), &flipped).unwrap();
            assert!(matches!(open(dir.path()), Err(DataDirError::Corrupt { .. })), "byte {offset}");
        }

        fs::remove_file(dir.path().join("node")).unwrap();
        fs::write(dir.path().join("wal/00000001.seg"), b"data").unwrap();
        assert!(matches!(open(dir.path()), Err(DataDirError::Corrupt { .. })));
    }
}
