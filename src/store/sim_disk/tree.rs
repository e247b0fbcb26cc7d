//! A simulated store with the guarantee that the engine relies on: a flush reaches its trees in order, and is atomic
//! within each.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sloop_replication::ReplacedOperation;
use sloop_replication::causality::VersionSet;
use sloop_replication::causality::deletion::QueuePage;
use sloop_replication::io::{LoadMode, Scan, ScanPage, Unreadable};
use sloop_replication::merkle::{MerkleTree, MerkleTrees};
use sloop_wire::DecodeError;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{CoreId, Key};

use super::Rng;
use crate::dedup::{BlockId, DedupBlock};
use crate::gc_queue::QueueRead;
use crate::keyspace;
use crate::keyspace::{KeyspaceError, PartitionKey};
use crate::memtable::flush::{Flush, FlushPart, UnflushedKey};
use crate::read::{ReadTree, TreeRevision, read_versions};
use crate::scan::{Readahead, read_page};
use crate::{FlushedPositions, TreeId, TreeMap};

/// The LSM trees of one node, shared by its shards.
#[derive(Clone, Debug)]
pub struct SimLsm {
    map: TreeMap,
    /// The entries whose keys name a partition, and are therefore distinct across trees.
    entries: BTreeMap<Vec<u8>, Bytes>,
    /// The positions and dedup blocks of each tree.
    by_tree: BTreeMap<(TreeId, Vec<u8>), Bytes>,
    in_flight: Vec<Arc<Flush>>,
    revision: TreeRevision,
    readahead: RefCell<Readahead>,
}

impl Default for SimLsm {
    fn default() -> SimLsm {
        SimLsm::new(TreeMap::SINGLE)
    }
}

impl SimLsm {
    /// Creates an empty store with these trees.
    pub fn new(map: TreeMap) -> SimLsm {
        let (entries, by_tree, in_flight, revision) = Default::default();
        let readahead = RefCell::new(Readahead::new(usize::MAX));
        SimLsm { map, entries, by_tree, in_flight, revision, readahead }
    }

    /// Returns the assignment of partitions to trees.
    pub fn tree_map(&self) -> TreeMap {
        self.map
    }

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
            self.write_parts(&flush, |parts| parts);
        }
    }

    /// Simulates a power failure, which preserves a random prefix of the parts of each flush in flight.
    pub fn crash(&mut self, rng: &mut Rng) {
        let mut rng = Rng::new(rng.bits());
        for flush in std::mem::take(&mut self.in_flight) {
            self.write_parts(&flush, |parts| rng.below(parts + 1));
        }
    }

    /// Fails the flush that a shard has in flight, after a random number of its parts.
    pub fn fail_flush(&mut self, shard: CoreId, rng: &mut Rng) {
        let is_of_shard = |flush: &mut Arc<Flush>| flush.position().is_some_and(|(log, _)| log.core == shard);
        for flush in self.in_flight.extract_if(.., is_of_shard).collect::<Vec<_>>() {
            self.write_parts(&flush, |parts| rng.below(parts));
        }
    }

    /// Writes the first parts of a flush. `count` chooses how many, given the number that remain to be written.
    fn write_parts(&mut self, flush: &Flush, count: impl FnOnce(usize) -> usize) {
        let parts = flush.parts(self.map, &self.flushed_positions());
        for part in &parts[..count(parts.len())] {
            self.write_part(flush, part);
        }
    }

    fn write_part(&mut self, flush: &Flush, part: &FlushPart) {
        let mut last = Vec::new();
        let put = |key: &[u8], value: Option<&[u8]>| {
            assert!(*last < *key, "keys are strictly ascending");
            last = key.to_vec();
            if key.starts_with(&keyspace::META_PREFIX) || key.starts_with(&keyspace::DEDUP_PREFIX) {
                set(&mut self.by_tree, (part.tree, key.to_vec()), value);
            } else {
                set(&mut self.entries, key.to_vec(), value);
            }
            Ok::<_, Infallible>(())
        };
        let Ok(()) = flush.encode(part, put);
        self.revision.writes += 1;
    }

    /// Returns how far each WAL has been flushed.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded.
    pub fn flushed_positions(&self) -> FlushedPositions {
        let mut positions = FlushedPositions::default();
        for ((tree, key), value) in &self.by_tree {
            positions.decode_entry(*tree, key, value).expect("a flush encoded it");
        }
        positions
    }

    /// Returns the operations of each dedup block, from all trees.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded, or is in the wrong tree.
    pub fn dedup_blocks(&self) -> BTreeMap<BlockId, Vec<ReplacedOperation>> {
        let mut blocks: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for ((tree, key), value) in self.by_tree.iter().filter(|((_, key), _)| key.starts_with(&keyspace::DEDUP_PREFIX))
        {
            let DedupBlock { id, operations } = keyspace::decode_dedup_block(key, value).expect("a flush encoded it");
            assert!(operations.iter().all(|operation| self.map.tree_of(operation.partition) == *tree));
            blocks.entry(id).or_default().extend(operations);
        }
        blocks
    }

    /// Reads a key's versions with all their values.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded.
    pub fn get(&self, key: &PartitionKey) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        self.load(key, LoadMode::Complete)
    }

    /// Reads a key's versions, or only the head of a large key if `mode` allows it.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded.
    pub fn load(&self, key: &PartitionKey, mode: LoadMode) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        match read_versions(self, key, mode)? {
            Ok(versions) => Ok(versions.map(Arc::new)),
            Err(cause) => Err(Unreadable { reason: cause.to_string(), is_corrupt: false, is_undecodable: true }),
        }
    }

    /// Returns whether exactly the keys that are stored as heads have an entry with their values.
    pub fn values_match_heads(&self) -> bool {
        let is_head = |key: &PartitionKey| matches!(self.load(key, LoadMode::Head), Ok(Some(head)) if head.is_head());
        let expected = self.keys().into_iter().filter(is_head).map(|key| keyspace::values_key(&key.data_key()));
        self.entries(keyspace::VALUES_PREFIX).map(|(key, _)| key.clone()).eq(expected)
    }

    /// Returns one page of a scan, merged with `newer`: the partition's unflushed keys, in its order.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded.
    pub fn scan(&self, ring: Ring, scan: Scan, newer: Vec<UnflushedKey>) -> Result<ScanPage, Unreadable> {
        read_page(self, ring, &scan, newer, &mut self.readahead.borrow_mut())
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

    /// Drops some keys of a partition and recomputes its derived entries, as a rebuild of the real tree does. Returns
    /// the new Merkle tree.
    ///
    /// # Panics
    /// Panics if an entry cannot be decoded.
    pub fn drop_keys(&mut self, ring: Ring, partition: Partition, keys: &BTreeSet<Key>) -> MerkleTree {
        self.revision.generation += 1;
        for key in keys {
            let key = PartitionKey::of(ring, key).data_key();
            self.entries.remove(&keyspace::values_key(&key));
            self.entries.remove(&key);
        }
        self.entries.retain(|key, _| !key.starts_with(&keyspace::QUEUE_PREFIX));
        self.entries.append(&mut self.expected_queues());
        let (_, computed) = self.verify_partition(ring, partition);
        self.put_merkle_tree(partition, &computed);
        computed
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

    /// Returns all entries whose keys start with `prefix`, which must not be that of positions or dedup blocks.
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

    fn revision(&self) -> TreeRevision {
        self.revision
    }

    fn value(&self, key: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        Ok(self.entries.get(key).cloned())
    }

    fn range(&self, range: Range<Vec<u8>>) -> impl DoubleEndedIterator<Item = Result<(Bytes, Bytes), Unreadable>> {
        self.entries.range(range).map(|(key, value)| Ok((Bytes::copy_from_slice(key), value.clone())))
    }

    fn invalid_entry(&self, cause: KeyspaceError) -> Unreadable {
        Unreadable { reason: cause.to_string(), is_corrupt: true, is_undecodable: false }
    }

    fn on_skipped(&self, key: &Key, cause: DecodeError) {
        panic!("a flush encoded the versions of {key} wrongly: {cause}");
    }
}

fn set<K: Ord>(entries: &mut BTreeMap<K, Bytes>, key: K, value: Option<&[u8]>) {
    match value {
        Some(value) => entries.insert(key, Bytes::copy_from_slice(value)),
        None => entries.remove(&key),
    };
}
