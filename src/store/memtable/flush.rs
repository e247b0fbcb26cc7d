//! A flush: a batch of entries for the LSM trees. It is split into one part per tree, and each part is atomic.
//!
//! The memtable collects durable writes in the next flush, keeping only the latest versions of each key. Once the flush
//! is frozen, the I/O thread writes it to the LSM tree.
//!
//! A flush lists memtable slots by partition, in arrival order. Sorting and encoding happen on the I/O thread, so
//! freezing costs the worker nothing.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sloop_replication::ReplacedOperation;
use sloop_replication::causality::AcceptorRecord;
use sloop_replication::causality::encoding::{encode_head, encode_versions};
use sloop_replication::causality::entries::EncodedEntry;
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::Hint;
use sloop_replication::io::ingest::Run;
use sloop_replication::merkle::{LeafIndex, MerkleTree};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId, WallTime};

use super::runs::Runs;
pub use super::slab::StoredVersions;
use super::slab::{Entry, Pages, Slot};
use crate::dedup::{BlockId, StoredBlock};
use crate::gc_queue::QueueChanges;
use crate::keyspace::{self, OPERATION_ENTRY_BYTES, PartitionKey};
use crate::tree_map::PartitionSet;
use crate::{FlushedPositions, TreeId, TreeMap};

/// Memory overhead per key beyond its slot, in bytes: its entry in a growing `Vec`, its share of the memtable's index,
/// and its share of fjall's buffers during the flush.
const KEY_OVERHEAD_BYTES: u64 = 48;

/// Memory overhead per key of a run, in bytes: its share of fjall's buffers during the flush.
const RUN_KEY_OVERHEAD_BYTES: usize = 16;

/// Memory overhead per hint, dedup block, acceptor record or large key, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 192;

/// Size in bytes at which a dedup block is closed and a new one is started.
const DEDUP_BLOCK_BYTES: usize = 3_000 * OPERATION_ENTRY_BYTES;

/// A key and its durable versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnflushedKey {
    /// The key.
    pub key: Key,
    /// The key's versions, or `None` if the key does not exist.
    pub versions: StoredVersions,
}

/// The memtable slot of a key in a flush, and the key's Merkle leaf, by which the flush is sorted.
pub(crate) type LeafSlot = (LeafIndex, Slot);

/// A batch of entries for the LSM tree.
#[derive(Debug, Default)]
pub struct Flush {
    /// One slot per key, grouped by partition. A slot without versions deletes its key.
    slots: Vec<Vec<LeafSlot>>,
    /// The slab pages that contain these slots.
    pages: Pages,
    /// The keys that were ingested in bulk. A slot replaces the entry of its key in a run.
    pub(super) runs: Runs,
    keys: usize,
    /// The keys that are or were large, by LSM key, each with whether it is large now. The flush writes or deletes the
    /// entries that hold their values.
    large_keys: BTreeMap<Vec<u8>, bool>,
    /// The Merkle trees of the modified partitions, as of the end of this flush.
    merkle_trees: BTreeMap<Partition, Box<MerkleTree>>,
    operations: BTreeMap<BlockId, BlockChange>,
    /// Hints by LSM key, each with whether it counted towards W. `None` deletes the hint.
    hints: BTreeMap<Vec<u8>, Option<bool>>,
    acceptors: BTreeMap<Partition, AcceptorRecord>,
    /// The corresponding changes to the garbage collection queues.
    pub(crate) queues: QueueChanges,
    /// The time of the garbage collection clock.
    clock: Option<WallTime>,
    closed_below: Option<u64>,
    position: Option<(LogId, Lsn)>,
    bytes: u64,
}

/// A dedup block that a flush writes or deletes.
#[derive(Debug)]
struct BlockChange {
    /// The partitions of the block's operations.
    partitions: PartitionSet,
    /// The encoded operations. `None` deletes the block.
    encoded: Option<Vec<u8>>,
}

/// The entries of a flush that belong to one tree.
#[derive(Clone, Debug)]
pub struct FlushPart {
    /// The tree.
    pub tree: TreeId,
    /// The positions that the part stores. They take effect once it is durable.
    pub positions: FlushedPositions,
    /// The partitions of the tree that the flush changes.
    partitions: PartitionSet,
}

impl Flush {
    /// Adds a key that is not in the flush yet, whose entry of `bytes` is in `slot`. Returns the key's position within
    /// its partition.
    pub(crate) fn add_key(&mut self, partition: Partition, pages: &Pages, (leaf, slot): LeafSlot, bytes: u64) -> u32 {
        self.pages.share(pages, slot);
        self.bytes += KEY_OVERHEAD_BYTES + bytes;
        self.keys += 1;
        let slots = self.slots_mut(partition);
        slots.push((leaf, slot));
        u32::try_from(slots.len() - 1).expect("a partition has fewer than 2^32 dirty keys")
    }

    /// Adds a run and returns true, unless it does not follow the earlier runs of its partition.
    pub(super) fn try_add_run(&mut self, run: &Arc<Run>) -> bool {
        let is_added = self.runs.try_push(run);
        if is_added {
            self.keys += run.entries().len();
            self.bytes += (run.bytes() + RUN_KEY_OVERHEAD_BYTES * run.entries().len()) as u64;
            // `partitions` visits only the partitions that have a list of slots.
            self.slots_mut(run.partition());
        }
        is_added
    }

    fn slots_mut(&mut self, partition: Partition) -> &mut Vec<LeafSlot> {
        let index = usize::from(partition.0);
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, Vec::new);
        }
        &mut self.slots[index]
    }

    /// Updates the slot of the key at `position` within `partition`.
    pub(crate) fn move_key(&mut self, partition: Partition, position: u32, pages: &Pages, slot: Slot) {
        self.pages.share(pages, slot);
        self.slots[usize::from(partition.0)][position as usize].1 = slot;
    }

    /// Accounts for an overwrite that changed an entry's size from `old_bytes` to `bytes`.
    pub(crate) fn account_for_overwrite(&mut self, old_bytes: u64, bytes: u64) {
        self.bytes = self.bytes + bytes - old_bytes;
    }

    /// Records whether a key of this flush is large, so that its values are stored apart from its head. If it is not,
    /// the flush deletes the values that were stored apart.
    pub fn set_large(&mut self, key: &PartitionKey, is_large: bool) {
        if self.large_keys.insert(key.data_key(), is_large).is_none() {
            self.bytes += (ENTRY_OVERHEAD_BYTES + key.key.as_bytes().len()) as u64;
        }
    }

    /// Adds the Merkle tree of a partition, as of the end of this flush.
    pub fn put_merkle_tree(&mut self, partition: Partition, tree: &MerkleTree) {
        self.merkle_trees.insert(partition, Box::new(tree.clone()));
    }

    /// Returns the partitions that have keys in this flush.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> {
        let all = (0..).map(Partition).take(self.slots.len());
        all.filter(|partition| !self.slots_of(*partition).is_empty() || self.runs.contains(*partition))
    }

    /// Adds the operations that a WAL record replaced to the current dedup block. Records must be added in order.
    pub fn add_dedup_entries(&mut self, record: BlockId, operations: impl ExactSizeIterator<Item = ReplacedOperation>) {
        if operations.len() == 0 {
            return;
        }
        let last = self.operations.last_key_value().and_then(|(id, block)| Some((*id, block.encoded.as_ref()?.len())));
        // A block is named after its first record, so a record with many keys must not open a second one.
        if last.is_none_or(|(id, bytes)| id.log != record.log || (bytes >= DEDUP_BLOCK_BYTES && id != record)) {
            self.operations
                .insert(record, BlockChange { partitions: PartitionSet::default(), encoded: Some(Vec::new()) });
            self.bytes += ENTRY_OVERHEAD_BYTES as u64;
        }
        let block = self.operations.values_mut().next_back().expect("a block was inserted");
        let encoded = block.encoded.as_mut().expect("the last block is open");
        for operation in operations {
            block.partitions.insert(operation.partition);
            keyspace::put_operation(encoded, &operation);
            self.bytes += OPERATION_ENTRY_BYTES as u64;
        }
    }

    /// Deletes a dedup block that an earlier flush wrote.
    pub(crate) fn delete_dedup_block(&mut self, StoredBlock { id, partitions }: StoredBlock) {
        self.operations.insert(id, BlockChange { partitions, encoded: None });
        self.bytes += ENTRY_OVERHEAD_BYTES as u64;
    }

    /// Returns the dedup blocks that this flush writes, each with its number of operations.
    pub(crate) fn dedup_blocks(&self) -> impl Iterator<Item = (StoredBlock, usize)> {
        self.operations.iter().filter_map(|(id, block)| {
            let operations = block.encoded.as_ref()?.len() / OPERATION_ENTRY_BYTES;
            Some((StoredBlock { id: *id, partitions: block.partitions.clone() }, operations))
        })
    }

    /// Adds a hint.
    pub fn add_hint(&mut self, key: &PartitionKey, hint: Hint) {
        self.put_hint(keyspace::hint_key(key, hint.target), Some(hint.counted));
    }

    /// Deletes a key's hint for `target`.
    pub fn delete_hint(&mut self, key: &PartitionKey, target: NodeId) {
        self.put_hint(keyspace::hint_key(key, target), None);
    }

    /// Replaces the acceptor record of a partition.
    pub fn put_acceptor(&mut self, partition: Partition, record: AcceptorRecord) {
        if self.acceptors.insert(partition, record).is_none() {
            self.bytes += ENTRY_OVERHEAD_BYTES as u64;
        }
    }

    /// Records that this flush covers `log` up to and including `position`.
    pub fn set_position(&mut self, log: LogId, position: Lsn) {
        self.position = Some((log, position));
    }

    /// Records the time of the garbage collection clock.
    pub fn set_clock(&mut self, time: WallTime) {
        self.clock = Some(time);
    }

    /// Marks the WALs of all boots before `start` as closed, meaning completely flushed.
    pub fn close_logs_before(&mut self, start: u64) {
        self.closed_below = Some(start);
    }

    /// Returns the slots of a partition's keys, unsorted.
    pub(crate) fn slots_of(&self, partition: Partition) -> &[LeafSlot] {
        self.slots.get(usize::from(partition.0)).map_or(&[], Vec::as_slice)
    }

    /// Returns the keys of a partition with their versions, unsorted.
    #[cfg(test)]
    pub(crate) fn versions_of(&self, partition: Partition) -> Vec<UnflushedKey> {
        let entries = self.slots_of(partition).iter().map(|(_, slot)| self.pages.entry(*slot));
        entries.map(|entry| UnflushedKey { key: entry.key(), versions: entry.versions() }).collect()
    }

    /// Returns the WAL that this flush covers, and the LSN of the last record included.
    pub fn position(&self) -> Option<(LogId, Lsn)> {
        self.position
    }

    /// Returns whether the flush has no effect.
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.closed_below.is_none() && self.position.is_none() && self.clock.is_none()
    }

    /// Returns the number of keys.
    pub fn keys(&self) -> usize {
        self.keys
    }

    /// Returns the number of keys, hints, dedup blocks and acceptor records.
    pub fn len(&self) -> usize {
        self.keys + self.operations.len() + self.hints.len() + self.acceptors.len()
    }

    /// Returns the memory usage in bytes, which is also an upper bound on the encoded size.
    pub fn bytes(&self) -> u64 {
        self.bytes + self.queues.bytes()
    }

    /// Splits the flush into one part for each tree that it changes. The parts must be written in this order, because
    /// the last one records that the flush is complete.
    ///
    /// `flushed` holds the current positions of the store. The parts that an earlier attempt has written are left out.
    pub fn parts(&self, map: TreeMap, flushed: &FlushedPositions) -> Vec<FlushPart> {
        let mut changed: BTreeMap<TreeId, PartitionSet> = BTreeMap::new();
        for partition in self.changed_partitions().iter() {
            changed.entry(map.tree_of(partition)).or_default().insert(partition);
        }
        let (last_tree, last_partitions) = changed.pop_last().unwrap_or((TreeId(0), PartitionSet::default()));
        if let Some((log, position)) = self.position {
            let ahead = flushed.trees_ahead(log);
            changed.retain(|tree, _| ahead.get(tree) != Some(&position));
        }
        let earlier = changed.into_iter().map(|(tree, partitions)| {
            let by_tree = self.position.map(|(log, lsn)| ((log.core, tree), (log.start, lsn))).into_iter().collect();
            FlushPart { tree, partitions, positions: FlushedPositions { by_tree, ..FlushedPositions::default() } }
        });
        let complete = FlushedPositions {
            closed_below: self.closed_below.unwrap_or(0),
            by_shard: self.position.map(|(log, lsn)| (log.core, (log.start, lsn))).into_iter().collect(),
            by_tree: BTreeMap::new(),
            clock: self.clock.map(|time| (flushed.clock.map_or(0, |(sequence, _)| sequence.saturating_add(1)), time)),
        };
        earlier.chain([FlushPart { tree: last_tree, partitions: last_partitions, positions: complete }]).collect()
    }

    /// Estimates the share of [`Flush::bytes`] that is in `parts`, from their number of keys.
    pub fn bytes_in(&self, parts: &[FlushPart]) -> u64 {
        let partitions = parts.iter().flat_map(|part| part.partitions.iter());
        let keys_of = |partition| self.slots_of(partition).len() + self.runs.key_count(partition);
        let keys: usize = partitions.map(keys_of).sum();
        let omitted = (self.keys - keys) as u64;
        self.bytes() - self.bytes() / (self.keys as u64).max(1) * omitted
    }

    /// Returns the partitions for which the flush has any kind of entry.
    fn changed_partitions(&self) -> PartitionSet {
        let hinted = self.hints.keys().map(|key| keyspace::hint_partition(key));
        let deduplicated = self.operations.values().flat_map(|block| block.partitions.iter());
        let indexed = self.merkle_trees.keys().copied().chain(self.queues.partitions());
        self.partitions()
            .chain(hinted)
            .chain(deduplicated)
            .chain(indexed)
            .chain(self.acceptors.keys().copied())
            .collect()
    }

    /// Calls `put` with the key and value of each entry of `part`, in strictly ascending key order. A value of `None`
    /// is a deletion.
    ///
    /// # Errors
    /// Stops at the first error from `put`, and returns it.
    pub fn encode<E>(
        &self,
        part: &FlushPart,
        mut put: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), E>,
    ) -> Result<(), E> {
        let partitions = &part.partitions;
        for (key, counted) in self.hints.iter().filter(|(key, _)| partitions.contains(keyspace::hint_partition(key))) {
            let value = counted.map(|counted| [u8::from(counted)]);
            put(key, value.as_ref().map(|value| &value[..]))?;
        }
        let mut values = Vec::new();
        for partition in partitions.iter() {
            self.encode_partition(partition, &mut values, &mut put)?;
        }
        for (key, value) in part.positions.entries(part.tree) {
            put(&key, Some(&value))?;
        }
        for (id, block) in self.operations.iter().filter(|(_, block)| block.partitions.intersects(partitions)) {
            let piece = block.encoded.as_deref().map(|encoded| operations_in(encoded, partitions));
            put(&keyspace::dedup_block_key(*id), piece.as_deref())?;
        }
        for (partition, record) in self.acceptors.iter().filter(|(partition, _)| partitions.contains(**partition)) {
            put(&keyspace::acceptor_key(*partition), Some(&keyspace::encode_acceptor(*record)))?;
        }
        for (partition, tree) in self.merkle_trees.iter().filter(|(partition, _)| partitions.contains(**partition)) {
            let (key, value) = keyspace::merkle_entry(*partition, tree);
            put(&key, if tree.is_empty() { None } else { Some(&value) })?;
        }
        for (key, versions) in values {
            put(&key, versions.as_deref().map(encode_versions).as_deref())?;
        }
        self.queues.encode(partitions, put)
    }

    /// Encodes the keys of one partition in storage order. The value entries of large keys sort later, and are added to
    /// `values`.
    fn encode_partition<E>(
        &self,
        partition: Partition,
        values: &mut Vec<(Vec<u8>, StoredVersions)>,
        mut put: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), E>,
    ) -> Result<(), E> {
        let slots = self.slots_of(partition).iter();
        let entries: Vec<(LeafIndex, Entry)> = slots.map(|(leaf, slot)| (*leaf, self.pages.entry(*slot))).collect();
        for (_, entry) in &entries {
            entry.prefetch();
        }
        let mut key_bytes = Vec::new();
        let keyed = entries.iter().map(|leaf_entry @ (leaf, entry)| {
            let start = key_bytes.len();
            entry.with_key(|key| key_bytes.extend_from_slice(key));
            (sort_prefix(*leaf, &key_bytes[start..]), start..key_bytes.len(), leaf_entry)
        });
        let mut sorted: Vec<_> = keyed.collect();
        let key_at = |range: &Range<usize>| &key_bytes[range.clone()];
        sorted.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| key_at(&a.1).cmp(key_at(&b.1))));
        let mut key = Vec::new();
        let mut ingested = self.runs.iter_from(partition, (LeafIndex(0), &[])).peekable();
        for (_, range, (leaf, entry)) in &sorted {
            let position = (*leaf, key_at(range));
            let before = std::iter::from_fn(|| ingested.next_if(|(leaf, other)| (*leaf, other.key) < position));
            encode_ingested(partition, before, &mut key, &mut put)?;
            ingested.next_if(|(_, replaced)| replaced.key == position.1);
            key.clear();
            keyspace::put_data_key(&mut key, partition, *leaf, key_at(range));
            let is_large = self.large_keys.get(&key).copied();
            let large = if is_large == Some(true) { entry.versions() } else { None };
            match &large {
                Some(versions) => put(&key, Some(&encode_head(versions)))?,
                None => entry.with_encoded_versions(|versions| put(&key, versions))?,
            }
            if is_large.is_some() {
                values.push((keyspace::values_key(&key), large));
            }
        }
        encode_ingested(partition, ingested, &mut key, put)
    }

    fn put_hint(&mut self, key: Vec<u8>, counted: Option<bool>) {
        let bytes = (ENTRY_OVERHEAD_BYTES + key.len()) as u64;
        if self.hints.insert(key, counted).is_none() {
            self.bytes += bytes;
        }
    }
}

/// Encodes entries of a partition's runs. `key` is scratch space.
fn encode_ingested<'a, E>(
    partition: Partition,
    entries: impl Iterator<Item = (LeafIndex, EncodedEntry<'a>)>,
    key: &mut Vec<u8>,
    mut put: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), E>,
) -> Result<(), E> {
    for (leaf, entry) in entries {
        key.clear();
        keyspace::put_data_key(key, partition, leaf, entry.key);
        put(key, Some(entry.versions))?;
    }
    Ok(())
}

/// Returns a key's leaf and first 15 bytes as an integer with the same sort order, which is faster to compare.
fn sort_prefix(leaf: LeafIndex, key: &[u8]) -> u128 {
    let mut prefix = [0; 16];
    let length = key.len().min(15);
    prefix[0] = leaf.0;
    prefix[1..=length].copy_from_slice(&key[..length]);
    u128::from_be_bytes(prefix)
}

/// Returns the piece of an encoded dedup block that concerns `partitions`.
fn operations_in(block: &[u8], partitions: &PartitionSet) -> Vec<u8> {
    let operations = block.as_chunks().0.iter().copied();
    let piece: Vec<_> = operations.filter(|entry| partitions.contains(keyspace::operation_partition(entry))).collect();
    piece.into_flattened()
}

#[cfg(test)]
mod tests {
    use sloop_replication::KeyHash;
    use sloop_replication::causality::{OperationHash, Replacement};
    use sloop_replication::io::Mutation;
    use sloop_wire::types::{ActorId, Dot};

    use super::*;
    use crate::fixtures::{Encoded, TestShard, entries, flush_of, key, log_id, ring, unflushed_key, with_value};
    use crate::memtable::Memtable;

    #[test]
    fn one_record_can_overfill_a_dedup_block() {
        let by = Dot { actor: ActorId(1), counter: 3 };
        let replacement = Replacement { operation: OperationHash(7), logical_time: 5, by };
        let count = 2 * DEDUP_BLOCK_BYTES / OPERATION_ENTRY_BYTES;
        let mut flush = Flush::default();
        for key in 0..count {
            let operation = ReplacedOperation { partition: Partition(3), key: KeyHash(key as u64), replacement };
            flush.add_dedup_entries(BlockId { log: log_id(2), lsn: Lsn(3) }, [operation].into_iter());
        }
        let bytes: usize = flush.operations.values().flat_map(|block| &block.encoded).map(Vec::len).sum();
        assert_eq!(bytes, count * OPERATION_ENTRY_BYTES);
    }

    #[test]
    fn encoding_is_sorted_and_matches_golden_bytes() {
        let mut table = Memtable::new(ring(), u64::MAX, 7);
        let mut shard = TestShard::new();
        for key in ["b", "a", "b"] {
            let append = shard.insert(key, b"v");
            table.put(&append.key, append.versions());
        }
        let mut flush = table.into_unflushed();
        flush.set_position(log_id(2), Lsn(3));
        flush.close_logs_before(2);
        let by = Dot { actor: ActorId(1), counter: 3 };
        let replacement = Replacement { operation: OperationHash(7), logical_time: 5, by };
        let operation = ReplacedOperation { partition: Partition(3), key: KeyHash(6), replacement };
        flush.add_dedup_entries(BlockId { log: log_id(2), lsn: Lsn(3) }, [operation].into_iter());
        let partitions = [Partition(0)].into_iter().collect();
        flush.delete_dedup_block(StoredBlock { id: BlockId { log: log_id(1), lsn: Lsn(8) }, partitions });

        let entries = entries(&flush);
        assert!(entries.is_sorted_by(|a, b| a.0 < b.0));
        let format_entry = |(key, value): &Encoded| match value {
            Some(value) => format!("{} = {}", key.escape_ascii(), hex::encode(value)),
            None => format!("{} gone", key.escape_ascii()),
        };
        let dot = |counter: u8| format!("0100000000000000 {counter:02x}00000000000000");
        let versions = |counter: u8| format!("02 0100000000000000 {counter:02x} 01 09 02 01 76");
        let zeros = r"\x00\x00\x00\x00\x00\x00\x00";
        let expected = [
            format!(r"k \x00\x01 \x13 a = {}", versions(2)),
            format!(r"k \x00\x03 7 b = {}", versions(3)),
            "mclosed-below = 0200000000000000".to_owned(),
            r"mflushed\x00\x00 = 02000000000000000300000000000000".to_owned(),
            format!(r"o {zeros}\x01 \x00\x00 {zeros}\x08 gone"),
            format!(
                r"o {zeros}\x02 \x00\x00 {zeros}\x03 = 0300 0600000000000000 0700000000000000 0500000000000000 {}",
                dot(3)
            ),
        ];
        let strip_spaces = |line: &str| line.replace(' ', "");
        let found: Vec<String> = entries.iter().map(|entry| strip_spaces(&format_entry(entry))).collect();
        assert_eq!(found, expected.map(|line| strip_spaces(&line)));
    }

    #[test]
    fn keys_with_common_prefix_are_sorted() {
        let names = ["0123456789abcdefb", "a\0", "0123456789abcdef", "a", "0123456789abcdefa", "a\0\0", "1"];
        let flush = flush_of(names.map(|name| (Partition(0), key(&format!("{{t}}{name}")), None)));
        assert!(entries(&flush).is_sorted_by(|a, b| a.0 < b.0));
    }

    #[test]
    fn size_estimate_includes_ingested_keys() {
        let append = TestShard::new().ingest(&[key("a")], &with_value(b"v"));
        let Mutation::Ingest(ingest) = append.mutation else { panic!("not an ingest") };
        let mut flush = Flush::default();
        assert!(flush.try_add_run(&ingest.run));
        let parts = flush.parts(TreeMap { count: 2, salt: 0 }, &FlushedPositions::default());
        assert_eq!((flush.bytes_in(&parts), flush.bytes_in(&[])), (flush.bytes(), 0));
    }

    #[test]
    fn overwrite_replaces_earlier_entry() {
        let mut table = Memtable::new(ring(), u64::MAX, 7);
        let mut shard = TestShard::new();
        let mut put = |bytes: usize| shard.insert("a", &vec![0; bytes]);
        let first = put(500);
        let second = put(10);
        table.put(&first.key, first.versions());
        let large = table.unflushed().bytes();
        table.put(&second.key, second.versions());

        let flush = table.into_unflushed();
        assert_eq!((flush.versions_of(ring().partition(&first.key)), flush.len()), (vec![unflushed_key(&second)], 1));
        assert_eq!(large - flush.bytes(), 544 - 40, "the slot sizes of the two entries");
    }
}
