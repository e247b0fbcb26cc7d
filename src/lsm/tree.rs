//! One LSM tree of the store, and its point reads.

use std::collections::BTreeSet;
use std::sync::Arc;

use fjall::{Guard, Keyspace, KvPair, Readable};
use sloop_replication::causality::deletion::QueuePage;
use sloop_replication::causality::encoding;
use sloop_replication::causality::{AcceptorRecord, VersionSet};
use sloop_replication::io::{Hint, LoadMode};
use sloop_replication::merkle::MerkleTree;
use sloop_store::dedup::{BlockId, DedupBlock};
use sloop_store::keyspace::{self, KeyspaceError};
use sloop_store::read::{ReadTree, read_versions};
use sloop_store::{FlushedPositions, PartitionKey, QueueRead, TreeId};
use sloop_wire::DecodeError;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::error::error;
use super::generation::Generation;
use super::internals::TableFilters;
use super::{Lsm, LsmError};

/// The size of an LSM tree or of the whole store, according to its table metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct TreeSize {
    /// Number of entries in all tables, which is an upper bound on the number of keys. It includes hints, dedup blocks,
    /// deletions, and overwritten entries that have not been compacted yet.
    pub approximate_keys: u64,
    /// Total size of the tables and blob files, in bytes.
    pub bytes_on_disk: u64,
}

/// A handle to one LSM tree, which holds everything about its partitions. It is cheap to clone.
///
/// The store may replace a tree's keyspace, so get a new handle from [`Lsm::tree`] for each job.
#[derive(Clone)]
pub struct Tree {
    pub(super) lsm: Lsm,
    pub(super) id: TreeId,
    pub(super) data: Keyspace,
    pub(super) generation: Arc<Generation>,
}

impl Tree {
    /// Returns the id of the tree.
    pub fn id(&self) -> TreeId {
        self.id
    }

    /// Returns whether the store has replaced this handle's keyspace.
    pub fn is_replaced(&self) -> bool {
        self.lsm.tree(self.id).data.path() != self.data.path()
    }

    /// Reads a key's versions, or only the head of a large key if `mode` allows it.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or with [`LsmError::Undecodable`] if only this entry is invalid.
    pub fn get(&self, key: &PartitionKey, mode: LoadMode) -> Result<Option<VersionSet>, LsmError> {
        let versions = if mode == LoadMode::Garbage {
            let entry = self.read_value(&key.data_key(), true).map_err(|cause| self.read_error(cause))?;
            entry.as_deref().map(encoding::decode_versions_or_head).transpose()
        } else {
            read_versions(self, key, mode)?
        };
        versions.map_err(|cause| self.undecodable(&key.key, cause))
    }

    /// Runs a read. If it finds corruption or a bad sector, adds this tree to `corrupt` and returns `None`.
    ///
    /// # Errors
    /// Returns any other error of the read.
    pub fn unless_corrupt<T>(
        &self,
        read: impl Fn(&Tree) -> Result<T, LsmError>,
        corrupt: &mut BTreeSet<TreeId>,
    ) -> Result<Option<T>, LsmError> {
        match self.lsm.bad_sectors.read(|| read(self)) {
            Err(error) if error.is_corruption() => {
                corrupt.insert(self.id);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Adds the WAL positions that this tree stores to `positions`.
    pub(super) fn read_positions(&self, positions: &mut FlushedPositions) -> Result<(), LsmError> {
        for entry in self.data.prefix(keyspace::META_PREFIX) {
            let (key, value) = self.read_entry(entry)?;
            positions.decode_entry(self.id, &key, &value).map_err(|cause| self.entry_error(cause))?;
        }
        Ok(())
    }

    /// Lists the dedup blocks of which this tree has a piece.
    pub(super) fn dedup_block_ids(&self) -> Result<Vec<BlockId>, LsmError> {
        let decode = |entry: Guard| {
            let key = entry.key().map_err(|cause| self.read_error(cause))?;
            keyspace::decode_block_id(&key).map_err(|cause| self.entry_error(cause))
        };
        self.data.prefix(keyspace::DEDUP_PREFIX).map(decode).collect()
    }

    /// Reads this tree's piece of a dedup block.
    pub(super) fn dedup_block(&self, id: BlockId) -> Result<DedupBlock, LsmError> {
        let key = keyspace::dedup_block_key(id);
        let value = self.data.get(&key).map_err(|cause| self.read_error(cause))?;
        keyspace::decode_dedup_block(&key, value.as_deref().unwrap_or_default())
            .map_err(|cause| self.entry_error(cause))
    }

    /// Reads the Merkle tree of a partition. Returns `None` if the partition is empty.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn merkle_tree(&self, partition: Partition) -> Result<Option<MerkleTree>, LsmError> {
        Ok(self.entry(&keyspace::merkle_key(partition), keyspace::decode_merkle_tree)?.map(|(_, tree)| tree))
    }

    /// Reads the acceptor record of a partition, if it has one.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn acceptor(&self, partition: Partition) -> Result<Option<AcceptorRecord>, LsmError> {
        Ok(self.entry(&keyspace::acceptor_key(partition), keyspace::decode_acceptor)?.map(|(_, record)| record))
    }

    /// Reads all hints with their keys, ordered by target node, partition, leaf and key.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn hints(&self) -> Result<Vec<(PartitionKey, Hint)>, LsmError> {
        self.collect_entries(keyspace::HINT_PREFIX, keyspace::decode_hint)
    }

    /// Returns the size of the tree without reading data.
    pub fn size(&self) -> TreeSize {
        TreeSize { approximate_keys: self.data.approximate_len() as u64, bytes_on_disk: self.data.disk_space() }
    }

    /// Completes a read of a garbage collection queue.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn read_queue(&self, read: QueueRead) -> Result<QueuePage, LsmError> {
        let tables = self.generation.filters.get().unwrap_or_else(|| Arc::new(TableFilters::read(&self.data, None, 0)));
        let entries = self.read_garbage_range(&tables, read.stored_keys()).map_err(|cause| self.read_error(cause))?;
        read.finish(entries.map(|entry| {
            let (key, value) = entry.map_err(|cause| self.read_error(cause))?;
            keyspace::decode_queue_entry(&key, &value).map_err(|cause| self.entry_error(cause))
        }))
    }

    /// Iterates over a snapshot of all keys and their versions or heads, in storage order.
    pub fn snapshot(&self) -> impl Iterator<Item = Result<(PartitionKey, VersionSet), LsmError>> + use<> {
        let tree = self.clone();
        let entries = self.lsm.database.snapshot().prefix(&self.data, keyspace::DATA_PREFIX);
        entries.filter_map(move |entry| tree.read_versions(entry).transpose())
    }

    pub(super) fn contains(&self, key: &[u8]) -> Result<bool, LsmError> {
        self.data.contains_key(key).map_err(|cause| self.read_error(cause))
    }

    fn entry<T>(&self, key: &[u8], decode: Decode<T>) -> Result<Option<T>, LsmError> {
        let Some(value) = self.data.get(key).map_err(|cause| self.read_error(cause))? else { return Ok(None) };
        decode(key, &value).map(Some).map_err(|cause| self.entry_error(cause))
    }

    pub(super) fn collect_entries<T>(&self, prefix: [u8; 1], decode: Decode<T>) -> Result<Vec<T>, LsmError> {
        self.entries(prefix, decode).collect()
    }

    pub(super) fn entries<T>(&self, prefix: [u8; 1], decode: Decode<T>) -> impl Iterator<Item = Result<T, LsmError>> {
        self.data.prefix(prefix).map(move |entry| self.decode_entry(entry, decode))
    }

    pub(super) fn read_entry(&self, entry: Guard) -> Result<KvPair, LsmError> {
        entry.into_inner().map_err(|cause| self.read_error(cause))
    }

    pub(super) fn decode_entry<T>(&self, entry: Guard, decode: Decode<T>) -> Result<T, LsmError> {
        let (key, value) = self.read_entry(entry)?;
        decode(&key, &value).map_err(|cause| self.entry_error(cause))
    }

    /// Reads a user key and its versions, or their head if the key is large. Returns `None` if they cannot be decoded.
    pub(super) fn read_versions(&self, entry: Guard) -> Result<Option<(PartitionKey, VersionSet)>, LsmError> {
        let (key, value) = self.read_entry(entry)?;
        let key = PartitionKey::from_data_key(&key).map_err(|cause| self.entry_error(cause))?;
        let versions = encoding::decode_versions_or_head(&value).map_err(|cause| self.on_skipped(&key.key, cause));
        Ok(versions.ok().map(|versions| (key, versions)))
    }

    pub(super) fn undecodable(&self, key: &Key, cause: DecodeError) -> LsmError {
        tracing::debug!(%key, "the stored versions of this key cannot be decoded");
        LsmError::Undecodable { path: self.lsm.path.to_path_buf(), cause }
    }

    pub(super) fn error(&self, operation: &'static str, cause: fjall::Error) -> LsmError {
        error(operation, self.path(), cause)
    }

    pub(super) fn read_error(&self, cause: fjall::Error) -> LsmError {
        self.error("cannot read", cause)
    }

    pub(super) fn entry_error(&self, cause: KeyspaceError) -> LsmError {
        LsmError::Entry { path: self.lsm.path.to_path_buf(), cause }
    }
}

/// Decodes an entry from its key and value.
pub(super) type Decode<T> = fn(&[u8], &[u8]) -> Result<T, KeyspaceError>;
