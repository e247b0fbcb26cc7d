//! Detects corruption for a scrub: verifies files against their checksums, and partitions against their Merkle trees.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use fjall::Readable;
use rustix::fs::{Advice, fadvise};
use sloop_replication::merkle::{MerkleTree, MerkleTrees};
use sloop_store::keyspace;
use sloop_wire::ring::{Partition, Ring};
use xxhash_rust::xxh3::Xxh3;

use super::{LsmError, Tree, YIELD_ENTRIES};

/// Size of the read buffer, in bytes.
const CHUNK_BYTES: usize = 256 * 1024;

/// A table or blob file. It is immutable until compaction deletes it.
#[derive(Clone, Debug)]
pub struct TreeFile {
    /// The path of the file.
    pub path: PathBuf,
    pub(super) checksum: u128,
}

/// The result of verifying a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileStatus {
    /// The checksum matches. Holds the number of bytes read.
    Intact(u64),
    /// The checksum does not match. Holds the number of bytes read.
    Corrupt(u64),
    /// Compaction has deleted the file.
    Deleted,
}

/// A partition's stored Merkle tree, and the one recomputed from its data. They differ only after corruption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedPartition {
    /// The tree that writes have maintained incrementally.
    pub stored: MerkleTree,
    /// The tree recomputed from the partition's keys.
    pub computed: MerkleTree,
}

impl TreeFile {
    /// Verifies the file's checksum. Drops the file from the page cache first, so that the read reaches the disk.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn verify(&self) -> io::Result<FileStatus> {
        let mut file = match File::open(&self.path) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(FileStatus::Deleted),
            file => file?,
        };
        // Best effort: if this fails, the cached pages are verified instead.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
        let mut hasher = Xxh3::new();
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut bytes = 0;
        loop {
            match file.read(&mut chunk)? {
                0 => break,
                read => {
                    hasher.update(&chunk[..read]);
                    bytes += read as u64;
                }
            }
        }
        Ok(if hasher.digest128() == self.checksum { FileStatus::Intact(bytes) } else { FileStatus::Corrupt(bytes) })
    }
}

impl Tree {
    /// Recomputes a partition's Merkle tree from its data.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block; see [`LsmError::is_unreadable`].
    pub fn verify_partition(&self, ring: Ring, partition: Partition) -> Result<VerifiedPartition, LsmError> {
        let snapshot = self.lsm.database.snapshot();
        let key = keyspace::merkle_key(partition);
        let stored = snapshot.get(&self.data, &key).map_err(|cause| self.read_error(cause))?;
        let stored = stored.map(|value| keyspace::decode_merkle_tree(&key, &value)).transpose();
        let stored = stored.map_err(|cause| self.entry_error(cause))?.map(|(_, tree)| tree);
        let mut computed = MerkleTrees::default();
        for (index, entry) in snapshot.prefix(&self.data, keyspace::data_prefix(partition)).enumerate() {
            if index % YIELD_ENTRIES == YIELD_ENTRIES - 1 {
                std::thread::yield_now();
            }
            if let Some((key, versions)) = self.read_versions(entry)? {
                computed.add_key(ring, &key.key, &versions);
            }
        }
        let computed = computed.tree(partition).cloned().unwrap_or_default();
        Ok(VerifiedPartition { stored: stored.unwrap_or_default(), computed })
    }
}
