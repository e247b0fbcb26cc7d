//! The data directory: the node's identity, its boot count, and the state of each shard at the last clean shutdown.
//!
//! ```text
//! lock      held while the node runs; taken at startup before anything else is read
//! node      the node's identity (`node_file.rs`); replaced atomically, by rename
//! wal/      the segments of the write-ahead logs
//! lsm/      the LSM tree (fjall)
//! cluster   the member table and the layouts (`cluster_file.rs`); replaced like `node`
//! ballast   disk space reserved for recovery (`lsm/space.rs`)
//! damage    known corruption of the LSM tree (`corruption.rs`); replaced like `node`
//! ```
//! Startup rewrites `node` before any shard creates a version: it increments the boot count and removes the clean
//! shutdown marker. An actor that may have created more versions than the marker records is therefore never reused.

pub mod cluster_file;
pub mod corruption;
mod node_file;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, FlockOperation, access};
use sloop_protocol::causality::ContextKey;
use sloop_wire::types::{ActorId, ClusterId};

pub use self::node_file::{FORMAT, NodeIdentity, ShutdownState};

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
    #[error("{doing} {path}: {cause}{hint}")]
    Io {
        /// The operation, such as "cannot read".
        doing: &'static str,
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
    /// The file was written by an incompatible version of sloop.
    #[error(
        "{path} has format {found}, and this version of sloop reads format {known}: use the version that wrote it, \
         or move the data with a backup or by replacing the node (docs/UPGRADING.md)"
    )]
    Format {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The format version that this build supports.
        known: u32,
    },
    /// The file is corrupt.
    #[error("{path} is damaged ({reason}): treat the disk as lost (docs/OPERATING.md)")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The check that failed.
        reason: String,
    },
}

pub(super) fn io_error(doing: &'static str, path: &Path, cause: io::Error) -> DataDirError {
    let hint = match cause.kind() {
        io::ErrorKind::PermissionDenied => " (run as the user who owns it, or choose another --data-dir)",
        io::ErrorKind::StorageFull => " (free some space first)",
        io::ErrorKind::ReadOnlyFilesystem => " (choose a --data-dir on a file system that can be written)",
        _ => "",
    };
    DataDirError::Io { doing, path: path.to_owned(), cause, hint }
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

/// The random ids for one boot of the node.
#[derive(Clone, Debug)]
pub struct Boot {
    /// Identifies this boot.
    pub boot_id: u64,
    /// One new actor per shard, used if the previous actors cannot be reused.
    pub new_actors: Vec<ActorId>,
}

impl DataDir {
    /// Records a boot in the `node` file, and returns each shard's actor and its last counter.
    ///
    /// Shards reuse their actors only after a clean shutdown, and only if the number of shards is unchanged and the
    /// directory is not a copy.
    ///
    /// # Errors
    /// Returns [`DataDirError::Io`] if the `node` file cannot be written.
    pub fn record_boot(&mut self, start: Boot) -> Result<Vec<(ActorId, u64)>, DataDirError> {
        let place = self.inode()?;
        let identity = &mut self.identity;
        let clean = identity
            .clean_shutdown
            .take()
            .filter(|clean| clean.len() == start.new_actors.len() && identity.inode == place);
        let actors = match clean {
            Some(clean) => clean.into_iter().map(|left| (left.actor, left.counter)).collect(),
            None => {
                identity.actors.extend(&start.new_actors);
                let beyond = identity.actors.len().saturating_sub(node_file::MAX_ACTORS);
                identity.actors.drain(..beyond);
                start.new_actors.iter().map(|actor| (*actor, 0)).collect()
            }
        };
        identity.boot_count += 1;
        identity.boot_id = start.boot_id;
        identity.inode = place;
        self.write_identity()?;
        remove_file(&self.path.join(FIRST_BOOT_MARKER))?;
        Ok(actors)
    }

    /// Forces new actors at the next boot, because the node may lose versions that the current ones created.
    pub fn renew_actors(&mut self) {
        self.identity.clean_shutdown = None;
    }

    /// Returns each shard's state at the last shutdown, or `None` if it was unclean or a boot has been recorded since.
    pub fn shutdown_state(&self) -> Option<&[ShutdownState]> {
        self.identity.clean_shutdown.as_deref()
    }

    /// Opens and locks a data directory. An empty or missing directory is initialized with `new_identity`.
    ///
    /// # Errors
    /// Fails if the directory is locked, inaccessible, corrupt, in an unsupported format, or not a data directory.
    pub fn open(path: &Path, founding: NewIdentity) -> Result<DataDir, DataDirError> {
        fs::create_dir_all(path).map_err(|cause| io_error("cannot create", path, cause))?;
        // glommio cannot open relative paths.
        let path = &fs::canonicalize(path).map_err(|cause| io_error("cannot look at", path, cause))?;
        // A directory with unrelated files is left untouched: not even a lock file is created.
        if !path.join("node").exists() && !has_only_first_boot_files(path)? {
            let reason = "it holds other files".to_owned();
            return Err(DataDirError::Foreign { path: path.to_owned(), reason });
        }
        let lock = lock(path)?;
        corruption::resume_salvage(path)?;
        for folder in ["wal", "lsm"] {
            let folder = path.join(folder);
            fs::create_dir_all(&folder).map_err(|cause| io_error("cannot create", &folder, cause))?;
            // Check permissions before the WAL is replayed, so that a failed startup changes nothing.
            let all = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
            access(&folder, all).map_err(|errno| io_error("cannot write in", &folder, errno.into()))?;
        }
        let file = path.join("node");
        if !file.exists() && path.join(FIRST_BOOT_MARKER).exists() {
            clear_first_boot(path)?;
        }
        let identity = match fs::read(&file) {
            Ok(bytes) => node_file::decode(&file, &bytes)?,
            Err(cause) if cause.kind() == io::ErrorKind::NotFound && has_no_data(path)? => {
                node_file::new_identity(founding)
            }
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
                let reason = "the file \"node\" is missing, but there is data".to_owned();
                return Err(DataDirError::Corrupt { path: file, reason });
            }
            Err(cause) => return Err(io_error("cannot read", &file, cause)),
        };
        Ok(DataDir { path: path.to_owned(), identity, _lock: lock })
    }

    /// Marks the first boot as in progress. If it is interrupted before [`DataDir::record_boot`], the next boot deletes
    /// the data and starts over. Does nothing if the `node` file exists.
    ///
    /// # Errors
    /// Returns [`DataDirError::Io`] if the marker cannot be written.
    pub fn mark_first_boot(&self) -> Result<(), DataDirError> {
        if self.path.join("node").exists() {
            return Ok(());
        }
        write_atomically(&self.path.join(FIRST_BOOT_MARKER), b"")
    }

    /// Reads a directory's identity without locking it. Returns `None` if there is no `node` file.
    ///
    /// # Errors
    /// Fails if the `node` file is unreadable, corrupt or in an unsupported format.
    pub fn read_identity(path: &Path) -> Result<Option<NodeIdentity>, DataDirError> {
        let file = path.join("node");
        match fs::read(&file) {
            Ok(bytes) => node_file::decode(&file, &bytes).map(Some),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(io_error("cannot read", &file, cause)),
        }
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the WAL segments.
    pub fn wal_dir(&self) -> PathBuf {
        self.path.join("wal")
    }

    /// Returns the directory of the LSM tree.
    pub fn lsm_dir(&self) -> PathBuf {
        self.path.join("lsm")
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
    pub fn record_clean_shutdown(&mut self, cores: Vec<ShutdownState>) -> Result<(), DataDirError> {
        self.identity.clean_shutdown = Some(cores);
        self.write_identity()
    }

    fn inode(&self) -> Result<u64, DataDirError> {
        let path = &self.path;
        let metadata = fs::metadata(path).map_err(|cause| io_error("cannot look at", path, cause))?;
        Ok(metadata.ino())
    }

    fn write_identity(&self) -> Result<(), DataDirError> {
        write_atomically(&self.path.join("node"), &node_file::encode(&self.identity))
    }
}

/// Replaces a file atomically and durably: writes and fsyncs a temporary file, renames it, and fsyncs the directory.
pub(super) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), DataDirError> {
    let fresh = path.with_extension("tmp");
    let write = || -> io::Result<()> {
        let mut file = File::create(&fresh)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&fresh, path)?;
        let folder = path.parent().expect("a file stands in a folder");
        File::open(folder)?.sync_all()
    };
    write().map_err(|cause| io_error("cannot write", path, cause))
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
        if !FIRST_BOOT_FILES.iter().any(|ours| name == *ours) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes the data of an interrupted first boot, which cannot have acknowledged any write.
fn clear_first_boot(path: &Path) -> Result<(), DataDirError> {
    for folder in ["wal", "lsm"] {
        let folder = path.join(folder);
        fs::remove_dir_all(&folder).map_err(|cause| io_error("cannot remove", &folder, cause))?;
        fs::create_dir(&folder).map_err(|cause| io_error("cannot create", &folder, cause))?;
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
    for folder in ["wal", "lsm"] {
        let folder = path.join(folder);
        let mut entries = fs::read_dir(&folder).map_err(|cause| io_error("cannot list", &folder, cause))?;
        if entries.next().is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use sloop_protocol::ids::Lsn;

    use super::*;

    fn founding() -> NewIdentity {
        NewIdentity {
            cluster: ClusterId(7),
            context_key: ContextKey::new(6),
            data_dir_id: 8,
            partitions: 1_024,
            salt: 9,
        }
    }

    fn left(actor: u64, counter: u64) -> ShutdownState {
        ShutdownState { actor: ActorId(actor), counter, last_lsn: Lsn(counter) }
    }

    fn start(path: &Path, fresh: &[u64]) -> (DataDir, Vec<(ActorId, u64)>) {
        let fresh = fresh.iter().map(|actor| ActorId(*actor)).collect();
        let mut home = DataDir::open(path, founding()).unwrap();
        let actors = home.record_boot(Boot { boot_id: 1, new_actors: fresh }).unwrap();
        (home, actors)
    }

    #[test]
    fn a_crash_draws_fresh_actors_and_a_clean_stop_keeps_them() {
        let dir = tempfile::tempdir().unwrap();
        let (home, actors) = start(dir.path(), &[1, 2]);
        assert_eq!(actors, [(ActorId(1), 0), (ActorId(2), 0)]);
        drop(home);

        let (mut home, actors) = start(dir.path(), &[3, 4]);
        assert_eq!(actors, [(ActorId(3), 0), (ActorId(4), 0)], "the first start did not end with a clean stop");
        home.record_clean_shutdown(vec![left(3, 30), left(4, 40)]).unwrap();
        drop(home);

        let (home, actors) = start(dir.path(), &[5, 6]);
        assert_eq!(actors, [(ActorId(3), 30), (ActorId(4), 40)]);
        assert_eq!(home.identity.boot_count, 3);
        drop(home);

        let (home, actors) = start(dir.path(), &[7, 8]);
        assert_eq!(actors[0], (ActorId(7), 0), "the note of a clean stop counts for one start");
        assert_eq!(home.identity.actors, [1, 2, 3, 4, 7, 8].map(ActorId));
    }

    #[test]
    fn a_first_start_that_was_interrupted_begins_again() {
        let dir = tempfile::tempdir().unwrap();
        let home = DataDir::open(dir.path(), founding()).unwrap();
        home.mark_first_boot().unwrap();
        fs::create_dir(home.lsm_dir().join("keyspaces")).unwrap();
        fs::write(home.wal_dir().join("1.seg"), [0; 9]).unwrap();
        drop(home);

        let (home, actors) = start(dir.path(), &[3]);
        assert_eq!((actors, home.identity.boot_count), (vec![(ActorId(3), 0)], 1));
        assert!(has_no_data(dir.path()).unwrap() && !dir.path().join(FIRST_BOOT_MARKER).exists());
        fs::write(home.lsm_dir().join("data"), "of a node").unwrap();
        home.mark_first_boot().unwrap();
        drop(home);
        drop(start(dir.path(), &[4]));
        assert!(dir.path().join("lsm/data").exists(), "a node's data is never deleted");

        fs::remove_file(dir.path().join("node")).unwrap();
        let damaged = DataDir::open(dir.path(), founding()).unwrap_err();
        assert!(matches!(damaged, DataDirError::Corrupt { .. }), "{damaged}");
    }

    #[test]
    fn another_number_of_cores_draws_fresh_actors() {
        let dir = tempfile::tempdir().unwrap();
        let (mut home, _) = start(dir.path(), &[1, 2]);
        home.record_clean_shutdown(vec![left(1, 10), left(2, 20)]).unwrap();
        drop(home);
        let (_, actors) = start(dir.path(), &[3]);
        assert_eq!(actors, [(ActorId(3), 0)]);
    }

    #[test]
    fn a_copy_of_a_directory_draws_fresh_actors() {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (mut home, _) = start(dir.path(), &[1]);
        home.record_clean_shutdown(vec![left(1, 10)]).unwrap();
        fs::create_dir(copy.path().join("wal")).unwrap();
        fs::create_dir(copy.path().join("lsm")).unwrap();
        fs::copy(dir.path().join("node"), copy.path().join("node")).unwrap();
        let (_, actors) = start(copy.path(), &[2]);
        assert_eq!(actors, [(ActorId(2), 0)]);
    }

    #[test]
    fn a_directory_serves_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let _home = start(dir.path(), &[1]);
        let second = DataDir::open(dir.path(), founding());
        assert!(matches!(second, Err(DataDirError::Locked { .. })));
    }

    #[test]
    fn a_temporary_file_that_a_crash_left_does_not_prevent_a_start() {
        let dir = tempfile::tempdir().unwrap();
        drop(start(dir.path(), &[1]));
        fs::write(dir.path().join("node.tmp"), b"half").unwrap();
        let (home, _) = start(dir.path(), &[2]);
        assert_eq!(home.identity.boot_count, 2);
    }

    #[test]
    fn foreign_newer_and_damaged_directories_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), b"do not touch").unwrap();
        assert!(matches!(DataDir::open(dir.path(), founding()), Err(DataDirError::Foreign { .. })));
        fs::remove_file(dir.path().join("thesis.tex")).unwrap();

        drop(start(dir.path(), &[1]));
        let good = fs::read(dir.path().join("node")).unwrap();
        for at in 12..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 4;
            fs::write(dir.path().join("node"), &flipped).unwrap();
            assert!(matches!(DataDir::open(dir.path(), founding()), Err(DataDirError::Corrupt { .. })), "byte {at}");
        }
        let mut newer = good.clone();
        newer[8] = 99;
        fs::write(dir.path().join("node"), &newer).unwrap();
        assert!(matches!(DataDir::open(dir.path(), founding()), Err(DataDirError::Format { found: 99, .. })));

        fs::remove_file(dir.path().join("node")).unwrap();
        fs::write(dir.path().join("wal/00000001.seg"), b"data").unwrap();
        assert!(matches!(DataDir::open(dir.path(), founding()), Err(DataDirError::Corrupt { .. })));
    }
}
