//! A simulated LSM tree with the guarantees that the store relies on: flushes are atomic, and written in order.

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

/// The LSM tree of one node, shared by its cores.
#[derive(Clone, Debug, Default)]
pub struct SimLsm {
    entries: BTreeMap<Vec<u8>, Bytes>,
    in_flight: Vec<Arc<Flush>>,
}

impl SimLsm {
    /// Begins a flush.
    pub fn start_flush(&mut self, flush: Arc<Flush>) {
        self.in_flight.push(flush);
    }

    /// Ends all flushes in flight, in order.
    ///
    /// # Panics
    /// If the entries of a flush do not ascend. The real tree refuses them too.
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

    /// Simulates a power failure. The first of the flushes in flight may be in the tree.
    pub fn crash(&mut self, rng: &mut Rng) {
        self.in_flight.truncate(rng.below(self.in_flight.len() + 1));
        self.finish_flushes();
    }

    /// Returns which records of the logs the tree has.
    pub fn flushed_positions(&self) -> FlushedPositions {
        let mut known = FlushedPositions::default();
        for (key, value) in &self.entries {
            known.decode_entry(key, value).expect("the tree has only entries of flushes");
        }
        known
    }

    /// Reads the set at a place.
    ///
    /// # Errors
    /// [`Unreadable`] if the entry is no set.
    pub fn get(&self, place: &PartitionKey) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        let set = |value: &Bytes| versions::decode_versions(value).map(Arc::new);
        let found = self.entries.get(&place.data_key()).map(set).transpose();
        found.map_err(|cause| undecodable(&cause))
    }

    /// Returns one page of a scan. `newer` has the sets of the partition that are in memory, by key.
    ///
    /// # Errors
    /// [`Unreadable`] if an entry is no set.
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
        // A full page knows its end.
        let _full = sets.into_iter().try_for_each(|(key, set)| scanner.push(key, set));
        Ok(scanner.finish())
    }

    /// Completes a read of a garbage collection queue.
    ///
    /// # Panics
    /// If an entry cannot be decoded.
    pub fn read_queue(&self, read: QueueRead) -> QueuePage {
        let stored =
            self.entries.range(read.stored_keys()).map(|(key, value)| keyspace::decode_queue_entry(key, value));
        read.finish(stored).expect("a flush encoded it")
    }

    /// Whether the garbage collection queues have exactly the entries of the sets.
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

    /// Leaves out the sets of these partitions, as a repair of the real tree does. Sets for which there are hints stay,
    /// if they are not `damaged`.
    ///
    /// # Panics
    /// If an entry is no set or no hint.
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

    /// The Merkle tree of a partition, and the one of the sets that are there.
    ///
    /// # Panics
    /// If an entry is no set.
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
    /// If an entry is no Merkle tree.
    pub fn merkle_trees(&self) -> MerkleTrees {
        let mut merkle_trees = MerkleTrees::default();
        for (key, value) in self.entries(keyspace::merkle_prefix()) {
            let (partition, tree) =
                keyspace::decode_merkle_tree(key, value).expect("the tree has only entries of flushes");
            merkle_trees.insert(partition, tree);
        }
        merkle_trees
    }

    /// All entries whose keys begin with `prefix`.
    pub fn entries(&self, prefix: [u8; 1]) -> impl Iterator<Item = (&Vec<u8>, &Bytes)> {
        self.entries.iter().filter(move |(key, _)| key.starts_with(&prefix))
    }

    /// The places of all sets.
    pub fn keys(&self) -> Vec<PartitionKey> {
        let sets = self.entries(keyspace::data_prefix());
        sets.map(|(key, _)| PartitionKey::from_data_key(key).expect("the tree has only entries of flushes")).collect()
    }
}

fn undecodable(cause: &DecodeError) -> Unreadable {
    Unreadable { reason: cause.to_string(), is_corrupt: false, is_undecodable: true }
}
