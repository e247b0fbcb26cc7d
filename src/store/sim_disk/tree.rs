//! A simulated LSM tree with the guarantees that the engine relies on: flushes are atomic and complete in order.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sloop_protocol::causality::VersionSet;
use sloop_protocol::codec::versions;
use sloop_protocol::gc_queue::QueuePage;
use sloop_protocol::io::{Scan, ScanPage, Unreadable};
use sloop_protocol::merkle::{MerkleTree, MerkleTrees};
use sloop_wire::DecodeError;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::Rng;
use crate::gc_queue::QueueRead;
use crate::keyspace;
use crate::keyspace::{FlushedPositions, KeyspaceError, PartitionKey};
use crate::memtable::flush::{Flush, UnflushedKey};
use crate::scan::{ReadTree, read_page};

/// The LSM tree of one node, shared by its shards.
#[derive(Clone, Debug, Default)]
pub struct SimLsm {
    entries: BTreeMap<Vec<u8>, Bytes>,
    in_flight: Vec<Arc<Flush>>,
}

impl SimLsm {
    /// Starts a flush.
    pub fn start_flush(&mut self, flush: Arc<Flush>) {
        self.in_flight.push(flush);
    }

    /// Completes all flushes in flight, in order.
    ///
    /// # Panics
    /// Panics if the keys of a flush are not ascending, which the real tree also rejects.
    pub fn finish_flushes(&mut self) {
        for flush in std::mem::take(&mut self.in_flight) {
            let mut last = Vec::new();
            let put = |key: &[u8], value: Option<&[u8]>| {
                assert!(*last < *key, "keys are strictly ascending");
                last = key.to_vec();
                match value {
                    Some(value) => self.entries.insert(key.to_vec(), Bytes::copy_from_slice(value)),
                    None => self.entries.remove(key),
                };
                Ok::<_, Infallible>(())
            };
            let Ok(()) = flush.encode(put);
        }
    }

    /// Simulates a power failure, which preserves a random prefix of the flushes in flight.
    pub fn crash(&mut self, rng: &mut Rng) {
        self.in_flight.truncate(rng.below(self.in_flight.len() + 1));
        self.finish_flushes();
    }

    /// Returns how far each WAL has been flushed.
    pub fn flushed_positions(&self) -> FlushedPositions {
        let mut positions = FlushedPositions::default();
        for (key, value) in &self.entries {
            positions.decode_entry(key, value).expect("the tree has only entries of flushes");
        }
        positions
    }

    /// Reads a key's versions.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded.
    pub fn get(&self, key: &PartitionKey) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        self.entries.get(&key.data_key()).map(decode).transpose()
    }

    /// Returns one page of a scan, merged with `newer`: the partition's unflushed keys, in its order.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded.
    pub fn scan(&self, ring: Ring, scan: Scan, newer: Vec<UnflushedKey>) -> Result<ScanPage, Unreadable> {
        read_page(self, ring, &scan, newer)
    }

    /// Completes a read of a garbage collection queue.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded.
    pub fn read_queue(&self, read: QueueRead) -> QueuePage {
        let stored =
            self.entries.range(read.stored_keys()).map(|(key, value)| keyspace::decode_queue_entry(key, value));
        read.finish(stored).expect("a flush encoded it")
    }

    /// Returns whether the garbage collection queues match the data exactly.
    pub fn queues_match_data(&self) -> bool {
        self.entries(keyspace::QUEUE_PREFIX).eq(&self.expected_queues())
    }

    fn expected_queues(&self) -> BTreeMap<Vec<u8>, Bytes> {
        let mut entries = BTreeMap::new();
        for partition_key in self.keys() {
            let versions = self.get(&partition_key).expect("a flush encoded it");
            if let Some((key, value)) = versions.and_then(|versions| keyspace::queue_entry(&partition_key, &versions)) {
                entries.insert(key, Bytes::copy_from_slice(&value));
            }
        }
        entries
    }

    /// Drops these partitions, as a salvage of the real tree does. Keys that have a hint are retained, unless they are
    /// in `corrupt`.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded.
    pub fn drop_partitions(&mut self, ring: Ring, partitions: &BTreeSet<Partition>, corrupt: &BTreeSet<Key>) {
        let hints: Vec<Vec<u8>> = self.entries(keyspace::HINT_PREFIX).map(|(key, _)| key.clone()).collect();
        let mut hinted = BTreeSet::new();
        for hint in hints {
            let (partition_key, _) = keyspace::decode_hint(&hint, &self.entries[&hint]).expect("a flush encoded it");
            if partitions.contains(&partition_key.partition) && corrupt.contains(&partition_key.key) {
                self.entries.remove(&hint);
            } else {
                hinted.insert(partition_key);
            }
        }
        let mut trees = MerkleTrees::default();
        for key in self.keys().into_iter().filter(|key| partitions.contains(&key.partition)) {
            match self.get(&key).expect("a flush encoded it") {
                Some(versions) if hinted.contains(&key) => trees.add_key(ring, &key.key, &versions),
                _ => drop(self.entries.remove(&key.data_key())),
            }
        }
        for partition in partitions {
            self.entries.remove(&keyspace::merkle_key(*partition));
        }
        for (partition, tree) in trees.iter() {
            self.put_merkle_tree(partition, tree);
        }
        self.entries.retain(|key, _| !key.starts_with(&keyspace::QUEUE_PREFIX));
        self.entries.append(&mut self.expected_queues());
    }

    /// Returns a partition's stored Merkle tree, and the one recomputed from its data.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded.
    pub fn verify_partition(&self, ring: Ring, partition: Partition) -> (MerkleTree, MerkleTree) {
        let mut computed = MerkleTrees::default();
        for key in self.keys().into_iter().filter(|key| key.partition == partition) {
            if let Some(versions) = self.get(&key).expect("a flush encoded it") {
                computed.add_key(ring, &key.key, &versions);
            }
        }
        let tree = |trees: MerkleTrees| trees.tree(partition).cloned().unwrap_or_default();
        (tree(self.merkle_trees()), tree(computed))
    }

    /// Replaces the Merkle tree of a partition.
    pub fn put_merkle_tree(&mut self, partition: Partition, tree: &MerkleTree) {
        let (key, value) = keyspace::merkle_entry(partition, tree);
        self.entries.insert(key, value.into());
    }

    /// Reads the Merkle trees of all partitions.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded.
    pub fn merkle_trees(&self) -> MerkleTrees {
        let mut merkle_trees = MerkleTrees::default();
        for (key, value) in self.entries(keyspace::MERKLE_PREFIX) {
            let (partition, tree) = keyspace::decode_merkle_tree(key, value).expect("a flush encoded it");
            merkle_trees.insert(partition, tree);
        }
        merkle_trees
    }

    /// Returns all entries whose keys start with `prefix`.
    pub fn entries(&self, prefix: [u8; 1]) -> impl Iterator<Item = (&Vec<u8>, &Bytes)> {
        self.entries.iter().filter(move |(key, _)| key.starts_with(&prefix))
    }

    /// Returns all user keys with their partitions.
    pub fn keys(&self) -> Vec<PartitionKey> {
        let entries = self.entries(keyspace::DATA_PREFIX);
        entries.map(|(key, _)| PartitionKey::from_data_key(key).expect("a flush encoded it")).collect()
    }
}

impl ReadTree for SimLsm {
    type Bytes = Bytes;
    type Error = Unreadable;

    fn range(&self, range: Range<Vec<u8>>) -> impl Iterator<Item = Result<(Bytes, Bytes), Unreadable>> {
        self.entries.range(range).map(|(key, value)| Ok((Bytes::copy_from_slice(key), value.clone())))
    }

    fn invalid_entry(&self, cause: KeyspaceError) -> Unreadable {
        Unreadable { reason: cause.to_string(), is_corrupt: true, is_undecodable: false }
    }

    fn on_skipped(&self, key: &Key, cause: DecodeError) {
        panic!("a flush encoded the versions of {key} wrongly: {cause}");
    }
}

fn decode(value: &Bytes) -> Result<Arc<VersionSet>, Unreadable> {
    match versions::decode_versions(value) {
        Ok(versions) => Ok(Arc::new(versions)),
        Err(cause) => Err(Unreadable { reason: cause.to_string(), is_corrupt: false, is_undecodable: true }),
    }
}
