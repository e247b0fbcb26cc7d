//! A simulated LSM tree with the guarantees that the engine relies on: flushes are atomic and complete in order.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use sloop_protocol::causality::VersionSet;
use sloop_protocol::codec::versions;
use sloop_protocol::gc_queue::QueuePage;
use sloop_protocol::io::{Scan, ScanPage, Unreadable};
use sloop_protocol::merkle::{LeafDelta, MerkleTree, MerkleTrees};
use sloop_protocol::scan::Scanner;
use sloop_wire::DecodeError;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::Rng;
use crate::gc_queue::QueueRead;
use crate::keyspace;
use crate::keyspace::{FlushedPositions, PartitionKey};
use crate::memtable::flush::{Flush, KeyVersions};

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
                assert!(*last < *key, "entries ascend strictly");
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
        let mut known = FlushedPositions::default();
        for (key, value) in &self.entries {
            known.decode_entry(key, value).expect("the tree has only entries of flushes");
        }
        known
    }

    /// Reads a key's versions.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded.
    pub fn get(&self, place: &PartitionKey) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        let set = |value: &Bytes| versions::decode_versions(value).map(Arc::new);
        let found = self.entries.get(&place.data_key()).map(set).transpose();
        found.map_err(|cause| undecodable(&cause))
    }

    /// Returns one page of a scan, merged with `newer`: the partition's unflushed keys, sorted by key.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded.
    pub fn scan(&self, ring: Ring, of: Scan, newer: Vec<KeyVersions>) -> Result<ScanPage, Unreadable> {
        let mut sets: BTreeMap<Key, Option<Arc<VersionSet>>> = BTreeMap::new();
        let first = keyspace::data_key(of.partition, b"");
        let of_partition = self.entries.range(first..).map_while(|(key, value)| {
            let place = PartitionKey::from_data_key(key).ok().filter(|place| place.partition == of.partition)?;
            Some((place.key, value))
        });
        for (key, value) in of_partition.filter(|(key, _)| of.is_in_range(key)) {
            let set = of.covers(ring, &key).then(|| versions::decode_versions(value).map(Arc::new)).transpose();
            sets.insert(key, set.map_err(|cause| undecodable(&cause))?);
        }
        sets.extend(newer.into_iter().map(|state| (state.key, state.versions)));
        let mut scanner = Scanner::new(of.mode);
        let _full = sets.into_iter().try_for_each(|(key, set)| scanner.push(key, set));
        Ok(scanner.finish())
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
        self.entries(keyspace::queue_prefix()).eq(&self.queues_of_sets())
    }

    fn queues_of_sets(&self) -> BTreeMap<Vec<u8>, Bytes> {
        let mut entries = BTreeMap::new();
        for place in self.keys() {
            let set = self.get(&place).expect("a flush encoded it");
            if let Some((key, value)) = set.and_then(|set| keyspace::queue_entry(&place, &set)) {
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
    pub fn drop_partitions(&mut self, ring: Ring, partitions: &BTreeSet<Partition>, damaged: &BTreeSet<Key>) {
        let hints: Vec<Vec<u8>> = self.entries(keyspace::hint_prefix()).map(|(key, _)| key.clone()).collect();
        let mut hinted = BTreeSet::new();
        for hint in hints {
            let (place, _) = keyspace::decode_hint(&hint, &self.entries[&hint]).expect("a flush encoded it");
            if partitions.contains(&place.partition) && damaged.contains(&place.key) {
                self.entries.remove(&hint);
            } else {
                hinted.insert(place);
            }
        }
        let mut trees = MerkleTrees::default();
        for place in self.keys().into_iter().filter(|place| partitions.contains(&place.partition)) {
            match self.get(&place).expect("a flush encoded it").filter(|_| hinted.contains(&place)) {
                Some(set) => trees.apply_delta(ring, &place.key, LeafDelta::between(&place.key, None, Some(&set))),
                None => drop(self.entries.remove(&place.data_key())),
            }
        }
        for partition in partitions {
            self.entries.remove(&keyspace::merkle_key(*partition));
        }
        trees.iter().for_each(|(partition, tree)| self.put_merkle_tree(partition, tree));
        self.entries.retain(|key, _| !key.starts_with(&keyspace::queue_prefix()));
        self.entries.append(&mut self.queues_of_sets());
    }

    /// Returns a partition's stored Merkle tree, and the one recomputed from its data.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded.
    pub fn verify_partition(&self, ring: Ring, partition: Partition) -> (MerkleTree, MerkleTree) {
        let mut found = MerkleTrees::default();
        for place in self.keys().into_iter().filter(|place| place.partition == partition) {
            let set = self.get(&place).expect("a flush encoded it");
            found.apply_delta(ring, &place.key, LeafDelta::between(&place.key, None, set.as_deref()));
        }
        let tree = |trees: MerkleTrees| trees.tree(partition).cloned().unwrap_or_default();
        (tree(self.merkle_trees()), tree(found))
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
        for (key, value) in self.entries(keyspace::merkle_prefix()) {
            let (partition, tree) =
                keyspace::decode_merkle_tree(key, value).expect("the tree has only entries of flushes");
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
        let sets = self.entries(keyspace::data_prefix());
        sets.map(|(key, _)| PartitionKey::from_data_key(key).expect("the tree has only entries of flushes")).collect()
    }
}

fn undecodable(cause: &DecodeError) -> Unreadable {
    Unreadable { reason: cause.to_string(), is_corrupt: false, is_undecodable: true }
}
