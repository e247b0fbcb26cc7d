//! Checks that the data directory is still in place and writable.
//!
//! Writes to open files keep succeeding after their directory has been deleted, moved or unmounted, although the next
//! boot will not find them. The checks have their own thread, because they block when the disk hangs.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use flume::RecvTimeoutError;
use rustix::fs::{Access, access};

use crate::data_dir::DataDir;
use crate::metrics::heartbeat::{DirectoryFault, Heartbeats};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to the thread, which exits when this is dropped.
pub(crate) struct DirectoryMonitor {
    _stop: flume::Sender<Infallible>,
}

impl DirectoryMonitor {
    /// Starts the thread, which reports to `heartbeats`.
    pub(crate) fn start(data_dir: &DataDir, heartbeats: Arc<Heartbeats>) -> io::Result<DirectoryMonitor> {
        let wal = OpenDirectory::open(data_dir.wal_dir())?;
        let lsm = OpenDirectory::open(data_dir.lsm_dir())?;
        let node_file = data_dir.path().join("node");
        let (stop, stopped) = flume::bounded(0);
        Builder::new().name("disk-monitor".to_owned()).spawn(move || {
            while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                heartbeats.check_directory(|| {
                    fs::metadata(&node_file).map_err(|error| fault(&node_file, &error))?;
                    wal.check()?;
                    lsm.check()
                });
            }
        })?;
        Ok(DirectoryMonitor { _stop: stop })
    }
}

/// A directory that is kept open, so that no other one can get its inode number.
struct OpenDirectory {
    path: PathBuf,
    handle: File,
}

impl OpenDirectory {
    fn open(path: PathBuf) -> io::Result<OpenDirectory> {
        Ok(OpenDirectory { handle: File::open(&path)?, path })
    }

    fn check(&self) -> Result<(), DirectoryFault> {
        let path = &self.path;
        let opened = self.handle.metadata().map_err(|error| fault(path, &error))?;
        let current = fs::metadata(path).map_err(|error| fault(path, &error))?;
        // A listing needs a file descriptor, so its failure says nothing about the disk.
        let is_empty = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
        if (opened.dev(), opened.ino()) != (current.dev(), current.ino()) || is_empty {
            return Err(DirectoryFault::Missing(path.clone()));
        }
        access(path, Access::WRITE_OK).map_err(|errno| fault(path, &errno.into()))?;
        // Removing a file that does not exist writes nothing, but blocks like a write if the file system is frozen.
        match fs::remove_file(path.join("absent")) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(fault(path, &error)),
            _ => Ok(()),
        }
    }
}

fn fault(path: &Path, error: &io::Error) -> DirectoryFault {
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => DirectoryFault::Missing(path.to_owned()),
        _ => DirectoryFault::Unwritable(path.to_owned(), error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptied_moved_and_replaced_directories_are_missing() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("wal");
        let missing = Err(DirectoryFault::Missing(path.clone()));
        fs::create_dir(&path).unwrap();
        let directory = OpenDirectory::open(path.clone()).unwrap();
        assert_eq!(directory.check(), missing);
        fs::write(path.join("segment"), "").unwrap();
        assert_eq!(directory.check(), Ok(()));

        fs::rename(&path, parent.path().join("moved")).unwrap();
        assert_eq!(directory.check(), missing);
        fs::create_dir_all(path.join("other")).unwrap();
        assert_eq!(directory.check(), missing);
    }
}
