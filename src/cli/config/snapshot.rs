//! Detects changes to the files that a configuration refers to.
//!
//! It compares metadata rather than using inotify, because `stat` follows every symbolic link on the path (Kubernetes
//! replaces a link to a directory), and works on any file system.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The metadata of a list of files at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileSnapshot(Vec<(PathBuf, Option<FileState>)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileState {
    /// The device and the inode.
    identity: (u64, u64),
    bytes: u64,
    /// The ctime, in seconds and nanoseconds.
    changed_at: (i64, i64),
    ends_with_line_break: bool,
}

impl FileState {
    /// Reads a file's state. Returns `None` if the file is unreadable, or is not a regular file: opening a pipe would
    /// block.
    fn read(path: &Path) -> Option<FileState> {
        let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        let mut last = [0];
        File::open(path).ok()?.read_at(&mut last, metadata.len().saturating_sub(1)).ok()?;
        Some(FileState {
            identity: (metadata.dev(), metadata.ino()),
            bytes: metadata.len(),
            changed_at: (metadata.ctime(), metadata.ctime_nsec()),
            ends_with_line_break: last == *b"\n",
        })
    }
}

impl FileSnapshot {
    pub(super) fn capture(paths: impl Iterator<Item = PathBuf>) -> FileSnapshot {
        FileSnapshot(paths.map(|path| (path.clone(), FileState::read(&path))).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the current state of the same files.
    pub(crate) fn refresh(&self) -> FileSnapshot {
        FileSnapshot::capture(self.0.iter().map(|(path, _)| path.clone()))
    }

    /// Returns whether any file may still be being written: it has been rewritten in place since `earlier`, and ends in
    /// the middle of a line.
    pub(crate) fn may_be_partial(&self, earlier: &FileSnapshot) -> bool {
        self.0.iter().zip(&earlier.0).any(|pair| match pair {
            ((_, Some(now)), (_, Some(then))) => {
                now != then && now.identity == then.identity && !now.ends_with_line_break
            }
            _ => false,
        })
    }

    /// Returns whether this file ends in the middle of a line.
    pub(crate) fn is_unterminated(&self, path: &Path) -> bool {
        self.0.iter().any(|(known, state)| known == path && state.is_some_and(|state| !state.ends_with_line_break))
    }
}
