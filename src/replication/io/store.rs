//! The part of the local store that a shard calls directly, because it only accesses memory. Everything that may need
//! disk I/O is an [`Effect`](crate::io::Effect).

use sloop_wire::message::{Refusal, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Key};

use crate::io::Cached;
use crate::merkle::MerkleTrees;
use crate::peer::Rejection;

/// The in-memory state of a shard's store. No method blocks.
pub trait LocalStore {
    /// Returns the latest durable versions of a key if they are in memory. Does not start a disk read.
    fn get(&mut self, key: &Key) -> Cached;

    /// Returns the Merkle trees, which cover all durable data of the shard.
    fn merkle_trees(&self) -> &MerkleTrees;

    /// Checks whether the store accepts a write now. The arguments are lazy, since a healthy store needs neither.
    ///
    /// # Errors
    /// If the disk is falling behind, is full or has failed, or if the partition is suspended.
    fn admit_to(
        &self,
        partition: impl FnOnce() -> Partition,
        is_delete: impl FnOnce() -> bool,
    ) -> Result<(), AdmissionError>;

    /// Returns whether writes must wait because too much data is waiting for a disk that has not failed or filled up.
    fn is_backlogged(&self) -> bool {
        self.room() == 0
    }

    /// Returns how many more bytes make the store backlogged.
    fn room(&self) -> u64;
}

/// A store for tests that caches nothing and accepts every write, so each key is read with an
/// [`Effect::Load`](crate::io::Effect::Load). Its Merkle trees stay empty.
#[derive(Debug, Default)]
pub struct Uncached(MerkleTrees);

impl LocalStore for Uncached {
    fn get(&mut self, _: &Key) -> Cached {
        Cached::Miss
    }

    fn merkle_trees(&self) -> &MerkleTrees {
        &self.0
    }

    fn admit_to(&self, _: impl FnOnce() -> Partition, _: impl FnOnce() -> bool) -> Result<(), AdmissionError> {
        Ok(())
    }

    fn room(&self) -> u64 {
        u64::MAX
    }
}

/// Why the store rejects a write. A rejected write changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// Backpressure: too much data is waiting for the disk. The client can retry after a short delay.
    #[error("{pending_bytes} bytes are waiting to be written to disk, and the limit is {max}")]
    Overloaded {
        /// Bytes that are waiting for the disk.
        pending_bytes: u64,
        /// Limit in bytes.
        max: u64,
    },
    /// The disk is full. Reads and deletes continue, and puts resume when space is freed.
    #[error("the disk is full")]
    DiskFull,
    /// A WAL write has failed, or no new WAL segment can be created. Reads continue. After a failed WAL write, only a
    /// restart resumes writes.
    #[error("the WAL has failed, so this core rejects writes")]
    WalFailed,
    /// The partition is suspended while its corrupt tree is replaced.
    #[error("partition {0} is corrupt on this node: run `sloop cluster scrub` (docs/operating/recover.md)")]
    Corrupt(Partition),
}

impl AdmissionError {
    /// Converts the rejection into the error for a client.
    pub fn to_server_error(self, core: CoreId) -> ServerError {
        match self {
            AdmissionError::Overloaded { .. } => ServerError::overloaded(Refusal::DiskBacklog),
            AdmissionError::DiskFull => ServerError::DiskFull,
            AdmissionError::WalFailed => ServerError::WalFailed { core },
            AdmissionError::Corrupt(_) => ServerError::Unreadable { reason: self.to_string() },
        }
    }
}

/// Converts the rejection into the error for a peer.
impl From<AdmissionError> for Rejection {
    fn from(error: AdmissionError) -> Rejection {
        match error {
            AdmissionError::Overloaded { .. } => Rejection::Overloaded,
            AdmissionError::DiskFull => Rejection::DiskFull,
            AdmissionError::WalFailed => Rejection::WalFailed,
            AdmissionError::Corrupt(_) => Rejection::Unreadable,
        }
    }
}
