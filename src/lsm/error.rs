//! Errors of the LSM tree, with advice for the operator.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use sloop_store::DiskError;
use sloop_store::keyspace::KeyspaceError;
use sloop_wire::DecodeError;

use super::{Shortage, max_open_files};

/// An operation on the LSM tree failed.
#[derive(Debug, thiserror::Error)]
pub enum LsmError {
    /// fjall returned an error.
    #[error("{operation} the store in {path}: {cause}{hint}")]
    Fjall {
        /// The operation, such as "cannot read".
        operation: &'static str,
        /// The directory of the LSM tree.
        path: PathBuf,
        /// The underlying error.
        cause: fjall::Error,
        /// Advice in parentheses, or empty.
        hint: Box<str>,
    },
    /// The disk has too little free space.
    #[error("the disk of {path} is nearly full: {free} bytes are free, and {needed} are needed")]
    NoSpace {
        /// The directory of the LSM tree.
        path: PathBuf,
        /// Bytes that the operation may write.
        needed: u64,
        /// Free bytes.
        free: u64,
    },
    /// Compaction has failed for so long that a further flush would make the tree unreadable.
    #[error("compaction of the store in {path} fails: free some disk space, and restart the node")]
    CompactionStalled {
        /// The directory of the LSM tree.
        path: PathBuf,
    },
    /// A file does not match its checksum, or the other files.
    #[error(
        "{path} is corrupt, missing or outdated: put the original back, or treat the disk as lost \
         (docs/operating/recover.md)"
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
    },
    /// A read keeps failing with `EIO`, although the rest of the disk works.
    #[error("{path} has a bad sector: check the kernel log, docs/operating/recover.md")]
    BadSector {
        /// The tree or the file.
        path: PathBuf,
    },
    /// There is a directory among the trees that fjall has not created.
    #[error("{path} does not belong to the store: move it out of the data directory")]
    Stray {
        /// The directory.
        path: PathBuf,
    },
    /// A file operation has failed.
    #[error("cannot access {path}: {cause}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The OS error.
        cause: io::Error,
    },
    /// A key's stored versions cannot be decoded.
    #[error(
        "{path}: the stored versions of a key cannot be decoded: {cause}. Delete the key or write it again; the node \
         names it at log_level debug"
    )]
    Undecodable {
        /// The directory of the LSM tree.
        path: PathBuf,
        /// The decoding error.
        cause: DecodeError,
    },
    /// An entry other than a key's versions cannot be decoded.
    #[error("{path}: {cause}. Treat the disk as lost (docs/operating/recover.md)")]
    Entry {
        /// The directory of the LSM tree.
        path: PathBuf,
        /// The entry and its decoding error.
        cause: KeyspaceError,
    },
}

impl LsmError {
    /// Returns whether the operation failed for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        match self {
            LsmError::Fjall { cause, .. } => is_disk_full(cause),
            LsmError::NoSpace { .. } | LsmError::CompactionStalled { .. } => true,
            LsmError::Corrupt { .. }
            | LsmError::BadSector { .. }
            | LsmError::Stray { .. }
            | LsmError::Io { .. }
            | LsmError::Undecodable { .. }
            | LsmError::Entry { .. } => false,
        }
    }

    /// Returns what the file system has run out of, if it has refused the operation for that reason.
    pub(super) fn shortage(&self) -> Option<Shortage> {
        match self {
            LsmError::Fjall { cause, path, .. } => Shortage::of(path, os_error(cause)?),
            _ => None,
        }
    }

    /// Classifies the error of a flush for the engine.
    pub fn kind(&self) -> DiskError {
        if self.is_disk_full() { DiskError::Full } else { DiskError::Io }
    }

    /// Returns whether a single key's versions cannot be decoded, while the rest of the tree is readable.
    pub fn is_undecodable(&self) -> bool {
        matches!(self, LsmError::Undecodable { .. })
    }

    /// Returns whether a checksum has failed, a file is truncated or a sector is known to be bad.
    pub fn is_corruption(&self) -> bool {
        matches!(self.read_failure(), Some(ReadFailure::Corrupt(_)))
    }

    /// Returns whether the data is corrupt, or the disk does not deliver it.
    pub fn is_unreadable(&self) -> bool {
        self.read_failure().is_some()
    }

    /// Returns why and where stored bytes are unreadable. This excludes values that pass their checksum but cannot be
    /// decoded, since a rebuild would not fix those.
    pub fn read_failure(&self) -> Option<ReadFailure> {
        match self {
            LsmError::Fjall { cause, path, .. } if os_error(cause) == Some(Errno::IO) => {
                Some(ReadFailure::Io(path.clone()))
            }
            LsmError::Fjall { cause, path, .. } if is_corruption(cause) => Some(ReadFailure::Corrupt(path.clone())),
            LsmError::Io { path, cause } if os_error(cause) == Some(Errno::IO) => Some(ReadFailure::Io(path.clone())),
            LsmError::Corrupt { path } | LsmError::BadSector { path } => Some(ReadFailure::Corrupt(path.clone())),
            _ => None,
        }
    }
}

/// Why stored bytes are unreadable, with the path of their tree or file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadFailure {
    /// A checksum has failed, a file is truncated, or a sector is known to be bad.
    Corrupt(PathBuf),
    /// The disk has returned `EIO`. The data may well be intact, as during an outage of network storage.
    Io(PathBuf),
}

fn is_corruption(cause: &fjall::Error) -> bool {
    match cause {
        fjall::Error::Storage(lsm_tree::Error::Io(cause)) => {
            // Seeking to the trailer of a file that is too short for one is an invalid input.
            matches!(
                cause.kind(),
                io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput
            )
        }
        cause => matches!(cause, fjall::Error::Storage(_)),
    }
}

fn is_disk_full(cause: &(dyn std::error::Error + 'static)) -> bool {
    matches!(os_error(cause), Some(Errno::NOSPC | Errno::DQUOT))
}

/// Finds the errno in an error's chain of sources.
fn os_error(cause: &(dyn std::error::Error + 'static)) -> Option<Errno> {
    let errno = cause.downcast_ref::<io::Error>().and_then(Errno::from_io_error);
    errno.or_else(|| cause.source().and_then(os_error))
}

pub(super) fn error(operation: &'static str, path: &Path, cause: fjall::Error) -> LsmError {
    let hint = os_error(&cause).and_then(|errno| resource_hint(path, errno)).unwrap_or_else(|| hint(&cause).into());
    LsmError::Fjall { operation, path: path.to_owned(), cause, hint }
}

/// Returns advice for an errno that does not indicate corruption.
fn resource_hint(path: &Path, errno: Errno) -> Option<Box<str>> {
    if let Some(shortage) = Shortage::of(path, errno) {
        return Some(format!(" (the disk {shortage}: free some space)").into());
    }
    match errno {
        Errno::IO => Some(" (the disk reports errors: check the kernel log, docs/operating/recover.md)".into()),
        Errno::MFILE => {
            let allowed = max_open_files();
            let hint =
                format!(" (no file descriptors left, {allowed} allowed: raise the limit, ulimit -n or LimitNOFILE)");
            Some(hint.into())
        }
        Errno::NFILE | Errno::NOMEM | Errno::ACCESS | Errno::PERM | Errno::ROFS => Some("".into()),
        _ => None,
    }
}

fn hint(cause: &fjall::Error) -> &'static str {
    match cause {
        fjall::Error::Locked => " (another process uses it)",
        fjall::Error::InvalidVersion(Some(_)) => {
            " (another version of sloop wrote it: start that version. If none did, a file is corrupt: treat the disk \
             as lost, docs/operating/recover.md)"
        }
        fjall::Error::Storage(_) => " (a file is corrupt or missing: for what to do, see docs/operating/recover.md)",
        fjall::Error::JournalRecovery(_) | fjall::Error::Unrecoverable | fjall::Error::InvalidVersion(None) => {
            " (a file is corrupt: treat the disk as lost, docs/operating/recover.md)"
        }
        _ => "",
    }
}
