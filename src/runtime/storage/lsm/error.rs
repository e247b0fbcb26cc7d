//! Errors of the LSM tree, with advice.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use sloop_store::keyspace::KeyspaceError;
use sloop_wire::DecodeError;
use sloop_wire::types::Key;

use super::max_open_files;

/// An operation on the LSM tree failed.
#[derive(Debug, thiserror::Error)]
pub enum LsmError {
    /// fjall returned an error.
    #[error("{doing} the store in {path}: {cause}{hint}")]
    Fjall {
        /// Failed operation, such as "cannot read".
        doing: &'static str,
        /// Folder of the LSM tree.
        path: PathBuf,
        /// Error of fjall.
        cause: fjall::Error,
        /// Advice in brackets, or empty.
        hint: Box<str>,
    },
    /// The disk has too little free space.
    #[error("the disk of {path} is nearly full: {free} bytes are free, and {needed} are needed")]
    NoSpace {
        /// Folder of the LSM tree.
        path: PathBuf,
        /// Bytes that the operation may write.
        needed: u64,
        /// Free bytes.
        free: u64,
    },
    /// Compaction has failed for so long that a further flush would make the tree unreadable.
    #[error("compaction of the store in {path} fails: free some disk space, and restart the node")]
    CompactionStalled {
        /// Folder of the LSM tree.
        path: PathBuf,
    },
    /// The content of a file is not what was written.
    #[error("{path} is damaged. Treat the disk as lost (docs/OPERATING.md)")]
    Corrupt {
        /// The file.
        path: PathBuf,
    },
    /// A file cannot be read.
    #[error("cannot read {path}: {cause}")]
    Io {
        /// The file.
        path: PathBuf,
        /// Error of the kernel.
        cause: io::Error,
    },
    /// The stored set of a key cannot be decoded.
    #[error(
        "{path}: the stored versions of the key {key} cannot be decoded: {cause}. Delete the key or write it again"
    )]
    Undecodable {
        /// Directory of the LSM tree.
        path: PathBuf,
        /// The key.
        key: Box<Key>,
        /// What is wrong with the set.
        cause: DecodeError,
    },
    /// The LSM tree holds another entry that cannot be decoded.
    #[error("{path}: {cause}. Treat the disk as lost (docs/OPERATING.md)")]
    Entry {
        /// Folder of the LSM tree.
        path: PathBuf,
        /// The entry, and what is wrong with it.
        cause: KeyspaceError,
    },
}

impl LsmError {
    /// Whether the disk is full.
    pub fn is_disk_full(&self) -> bool {
        match self {
            LsmError::Fjall { cause, .. } => is_disk_full(cause),
            LsmError::NoSpace { .. } | LsmError::CompactionStalled { .. } => true,
            LsmError::Corrupt { .. } | LsmError::Io { .. } | LsmError::Undecodable { .. } | LsmError::Entry { .. } => {
                false
            }
        }
    }

    /// Whether the set of one key cannot be decoded, while the rest of the tree is readable.
    pub fn is_undecodable(&self) -> bool {
        matches!(self, LsmError::Undecodable { .. })
    }

    /// Whether a block of the tree is not what was written, or the disk cannot read the block. A value that matches its
    /// checksum and cannot be decoded is another matter: more copies would not help.
    pub fn is_corruption(&self) -> bool {
        match self {
            LsmError::Fjall { cause: fjall::Error::Storage(cause), .. } => match cause {
                fjall::LsmError::Io(cause) => Errno::from_io_error(cause) == Some(Errno::IO),
                _ => true,
            },
            LsmError::Fjall { cause, .. } => os_error(cause) == Some(Errno::IO),
            LsmError::NoSpace { .. }
            | LsmError::CompactionStalled { .. }
            | LsmError::Corrupt { .. }
            | LsmError::Io { .. }
            | LsmError::Undecodable { .. }
            | LsmError::Entry { .. } => false,
        }
    }
}

fn is_disk_full(cause: &(dyn std::error::Error + 'static)) -> bool {
    matches!(os_error(cause), Some(Errno::NOSPC | Errno::DQUOT))
}

/// Finds the error of the kernel among the causes of an error.
fn os_error(cause: &(dyn std::error::Error + 'static)) -> Option<Errno> {
    let here = cause.downcast_ref::<io::Error>().and_then(Errno::from_io_error);
    here.or_else(|| cause.source().and_then(os_error))
}

pub(super) fn error(doing: &'static str, path: &Path, cause: fjall::Error) -> LsmError {
    let hint = os_error(&cause).and_then(resource_hint).unwrap_or_else(|| hint(&cause).into());
    LsmError::Fjall { doing, path: path.to_owned(), cause, hint }
}

/// Advice for an error of the kernel that means a lack of something, and no damage.
fn resource_hint(errno: Errno) -> Option<Box<str>> {
    match errno {
        Errno::NOSPC | Errno::DQUOT => Some(" (the disk is full: free some space)".into()),
        Errno::MFILE => {
            let allowed = max_open_files();
            let what =
                format!(" (no file descriptors left, {allowed} allowed: raise the limit, ulimit -n or LimitNOFILE)");
            Some(what.into())
        }
        Errno::NFILE | Errno::NOMEM | Errno::ACCESS | Errno::PERM | Errno::ROFS => Some("".into()),
        _ => None,
    }
}

fn hint(cause: &fjall::Error) -> &'static str {
    match cause {
        fjall::Error::Locked => " (another process uses it)",
        fjall::Error::InvalidVersion(Some(_)) => {
            " (another version of sloop wrote it: start that version. If none did, a file is damaged: treat the disk \
             as lost, docs/OPERATING.md)"
        }
        fjall::Error::Storage(_)
        | fjall::Error::JournalRecovery(_)
        | fjall::Error::Unrecoverable
        | fjall::Error::InvalidVersion(None) => " (a file is damaged: treat the disk as lost, docs/OPERATING.md)",
        _ => "",
    }
}
