//! A shard's memtable and read cache in one table. Dirty entries are durable in the WAL but not yet in the LSM tree.
//! Clean entries cache the LSM tree, including the absence of keys.
//!
//! ```text
//!               put                      freeze                    on_flushed              evict
//!   (no entry) -----> dirty, unflushed ---------> dirty, frozen ------------> clean ----------> (no entry)
//! ```
//!
//! `put` makes any entry dirty again, and `cache` adds a clean one after a cache miss. Each entry stores the generation
//! in which it became dirty, so freezing and completing a flush only change a counter.
//!
//! Each entry occupies a slot in the slab (`slab/`), and a [`Flush`] lists the slots of its keys. A write overwrites
//! the key's slot in place, unless that slot is frozen. In that case the key gets a new slot, and the old one is
//! *retired*: it retains its contents until the flush completes.
//!
//! Keys that are ingested in bulk get no entries. They stay in sorted runs (`runs.rs`) until they are flushed.
//!
//! Dirty entries are never evicted, and no operation visits all entries. The index is split into many small hash
//! tables, so that a resize moves few entries. All randomness comes from the seed.
//!
//! Clean entries are evicted by the CLOCK algorithm (Corbató, 1968): the hand skips entries that were read since its
//! last pass.

pub(crate) mod dead;
pub mod flush;
mod order;
mod runs;
pub(crate) mod slab;

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::OccupiedEntry;
use sloop_replication::ReplacedOperation;
use sloop_replication::causality::deletion::Deletion;
use sloop_replication::causality::entries::EncodedEntry;
use sloop_replication::causality::{AcceptorRecord, Replacement, VersionSet};
use sloop_replication::collections::table::SeededHasher;
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::ingest::{Ingest, Run};
use sloop_replication::io::{Cached, Hint, Scan};
use sloop_replication::merkle::{LeafDelta, LeafIndex, key_digest};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, NodeId};

use self::flush::{Flush, UnflushedKey};
use self::order::KeyOrder;
use self::runs::Runs;
use self::slab::{Age, Encoded, Entry, Slab, Slot};
use super::dedup::{BlockId, StoredBlock};
use super::keyspace::PartitionKey;

/// Memory overhead per entry beyond its slot, in bytes: its share of the index and of the free slots.
const ENTRY_OVERHEAD_BYTES: u64 = 24;

/// The age of a retired slot. This generation is never flushed, so the slot is never evicted.
const RETIRED: Age = Age { generation: Age::MAX_GENERATION, is_referenced: false };

/// Target number of entries per hash table of the index. Larger tables stall requests for longer when they double, and
/// smaller ones lengthen the list of tables, which causes more CPU cache misses.
const TABLE_ENTRIES: u64 = 8_192;

/// Maximum number of hash tables in the index. Beyond 268 million entries, the tables grow larger instead.
const MAX_TABLES: u64 = 32_768;

/// Approximate size of an entry with a short key and a short value, in bytes.
const TYPICAL_ENTRY_BYTES: u64 = 176;

/// Base number of CLOCK hand steps per call to [`Memtable::evict`]. The call takes one more step for every
/// [`BYTES_PER_EVICTION_STEP`] inserted.
///
/// Each operation marks at most one entry as read, which later costs the hand one extra step, and fewer than half of
/// the entries are dirty. So this many steps free enough memory, except while the hand passes a run of dirty entries.
const EVICTION_STEPS: usize = 32;
const BYTES_PER_EVICTION_STEP: u64 = 16;

/// A lower limit causes at most as much work at once as an insertion of this size: about a millisecond.
const MAX_SHRINK_BYTES: u64 = 128 * 1024;

/// Number of entries after which [`Memtable::evict_partitions`] pauses, which takes a few milliseconds.
const ENTRIES_PER_SEARCH: usize = 32_768;

/// Maximum number of lookups to prefetch together. More would evict each other from the CPU caches.
pub const MAX_PREFETCH: usize = 32;

/// The number and size of the dirty, frozen or clean entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Usage {
    /// Number of entries.
    pub keys: usize,
    /// Memory usage in bytes.
    pub bytes: u64,
}

/// The memtable and read cache of one shard.
pub struct Memtable {
    ring: Ring,
    hashes: SeededHasher,
    /// Scratch space for encoding an entry.
    buffer: Vec<u8>,
    max_bytes: u64,
    slab: Slab,
    /// Maps key hashes to slots. Some bits of the hash select the table.
    index: Vec<HashTable<Slot>>,
    /// The next flush, which lists the entries that became dirty in the current generation.
    unflushed: Flush,
    /// The sort order of the keys in the unflushed and the frozen flush, computed lazily for scans.
    unflushed_order: KeyOrder,
    frozen_order: KeyOrder,
    /// The runs of the frozen flush.
    frozen_runs: Runs,
    /// The current generation, starting at 1. The previous one may be frozen.
    generation: u32,
    /// The last generation that was flushed to the LSM tree.
    flushed: u32,
    /// Retired slots with their generation, oldest first.
    retired_slots: VecDeque<(u32, Slot)>,
    /// Memory usage of the frozen flush in bytes, including its retired slots.
    frozen_bytes: u64,
    dirty: Usage,
    frozen: Usage,
    clean: Usage,
}

impl Usage {
    /// Adds an entry to the totals. `bytes` excludes [`ENTRY_OVERHEAD_BYTES`].
    fn add(&mut self, bytes: u64) {
        self.keys += 1;
        self.bytes += ENTRY_OVERHEAD_BYTES + bytes;
    }

    fn remove(&mut self, bytes: u64) {
        self.keys -= 1;
        self.bytes -= ENTRY_OVERHEAD_BYTES + bytes;
    }
}

impl Memtable {
    /// Creates an empty table that uses about `max_bytes`, or more if the dirty entries alone exceed that. `seed` must
    /// be secret, so that clients cannot choose colliding keys.
    pub fn new(ring: Ring, max_bytes: u64, seed: u64) -> Memtable {
        let entries = max_bytes / TYPICAL_ENTRY_BYTES;
        let tables = (entries / TABLE_ENTRIES).clamp(1, MAX_TABLES).next_power_of_two();
        Memtable {
            ring,
            hashes: SeededHasher::new(seed),
            buffer: Vec::new(),
            max_bytes,
            slab: Slab::default(),
            index: (0..tables).map(|_| HashTable::new()).collect(),
            unflushed: Flush::default(),
            unflushed_order: KeyOrder::default(),
            frozen_order: KeyOrder::default(),
            frozen_runs: Runs::default(),
            generation: 1,
            flushed: 0,
            retired_slots: VecDeque::new(),
            frozen_bytes: 0,
            dirty: Usage::default(),
            frozen: Usage::default(),
            clean: Usage::default(),
        }
    }

    /// Prefetches the entries of the first [`MAX_PREFETCH`] keys into the CPU caches. A single lookup incurs several
    /// dependent cache misses, but those of different keys can overlap.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        let mut hashes = [0; MAX_PREFETCH];
        let mut count = 0;
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash(key.as_bytes());
            count += 1;
        }
        if count < 2 {
            return;
        }
        let mut slots = [None; MAX_PREFETCH];
        let mut entries = [None; MAX_PREFETCH];
        for (slot, hash) in slots.iter_mut().zip(&hashes[..count]) {
            *slot = self.index[self.table_index(*hash)].iter_hash(*hash).next().copied();
        }
        for (entry, slot) in entries.iter_mut().zip(&slots[..count]) {
            *entry = slot.map(|slot| self.entry(slot));
        }
        for entry in entries[..count].iter().flatten() {
            entry.prefetch();
        }
    }

    /// Returns whether a key has an entry that was written after the last flush started.
    pub(crate) fn is_dirty(&self, key: &Key) -> bool {
        let slot = self.find(self.hash(key.as_bytes()), key.as_bytes());
        slot.is_some_and(|slot| self.entry(slot).age().generation == self.generation)
    }

    /// Looks up a key, and marks its entry as recently used.
    pub fn get(&mut self, key: &Key) -> Cached {
        let Some(slot) = self.find(self.hash(key.as_bytes()), key.as_bytes()) else { return self.get_from_runs(key) };
        let entry = self.entry(slot);
        let age = entry.age();
        // An unconditional store would dirty the cache line.
        if !age.is_referenced {
            entry.set_age(Age { is_referenced: true, ..age });
        }
        Cached::Hit(entry.versions())
    }

    fn get_from_runs(&self, key: &Key) -> Cached {
        let entry = self.unflushed.runs.find(self.ring, key).or_else(|| self.frozen_runs.find(self.ring, key));
        entry.map_or(Cached::Miss, |entry| Cached::Hit(Some(Run::decode(entry).1)))
    }

    /// Adds keys that were absent, from the WAL record `record`.
    ///
    /// A key gets an entry only if it already has one, which says that it is absent and would hide the run. All keys
    /// get entries if the run overlaps an earlier one, or has values that must be stored apart (`min_large_bytes`).
    pub fn ingest(&mut self, record: BlockId, ingest: &Ingest, min_large_bytes: usize) {
        let Ingest { run, max_set_bytes, queued, replaced, .. } = ingest;
        let is_added = *max_set_bytes < min_large_bytes && self.unflushed.try_add_run(run);
        for entry in run.entries().iter() {
            if !is_added || self.find(self.hash(entry.key), entry.key).is_some() {
                let (key, versions) = Run::decode(entry);
                let leaf_delta = LeafDelta::between(&key, None, Some(&versions));
                self.update_values_entry(&key, leaf_delta, Some(&versions), min_large_bytes);
                self.put(&key, Some(&versions));
            }
        }
        for (key, deletion, digest) in queued {
            self.unflushed.queues.insert(run.partition(), key, *deletion, *digest);
        }
        for (key, replacement) in replaced {
            self.add_dedup_entries(record, key, &[*replacement]);
        }
        self.evict(run.bytes() as u64);
    }

    /// Stores a key's latest durable versions as a dirty entry. `None` deletes the key from the LSM tree.
    pub fn put(&mut self, key: &Key, versions: Option<&Arc<VersionSet>>) {
        let mut buffer = std::mem::take(&mut self.buffer);
        let encoded = Encoded::new(key, versions, &mut buffer);
        let hash = self.hash(key.as_bytes());
        let partition = self.ring.partition(key);
        let leaf = LeafIndex::of(self.ring, key);
        let bytes = encoded.bytes();
        let found = self.find(hash, key.as_bytes());
        let (slot, position) = match found {
            Some(old) => self.replace(hash, old, partition, leaf, &encoded),
            None => {
                let slot = self.insert(hash, &encoded);
                (slot, self.unflushed.add_key(partition, self.slab.pages(), (leaf, slot), bytes))
            }
        };
        // A key that garbage collection has removed is unlikely to be read.
        let is_referenced = found.is_some() && versions.is_some();
        self.entry(slot).write(&encoded, Age { generation: self.generation, is_referenced }, position);
        self.dirty.add(bytes);
        self.buffer = buffer;
        self.evict(bytes);
    }

    /// Makes the next flush update a key's entry in the garbage collection queues. `leaf_delta` describes the change
    /// that produced `versions`.
    #[inline]
    pub fn update_gc_queue_entry(&mut self, key: &Key, leaf_delta: LeafDelta, versions: Option<&VersionSet>) {
        if let Some(queue) = leaf_delta.before.queue() {
            self.unflushed.queues.remove(self.ring.partition(key), key, Deletion { queue, time: leaf_delta.queued_at });
        }
        if leaf_delta.after.queue().is_some()
            && let Some(versions) = versions
            && let Some(deletion) = Deletion::of(versions)
        {
            self.unflushed.queues.insert(self.ring.partition(key), key, deletion, key_digest(key, versions));
        }
    }

    /// Makes the next flush store a key's values apart if `versions` has at least `min_large_bytes`, or delete the
    /// values that were stored apart if the key has shrunk. `leaf_delta` describes the change that produced `versions`.
    #[inline]
    pub fn update_values_entry(
        &mut self,
        key: &Key,
        leaf_delta: LeafDelta,
        versions: Option<&VersionSet>,
        min_large_bytes: usize,
    ) {
        let bytes = versions.map_or(0, VersionSet::bytes);
        let is_large = bytes >= min_large_bytes && versions.is_some_and(VersionSet::has_value_bytes);
        let was_large = (bytes as i64).saturating_sub(leaf_delta.bytes) >= min_large_bytes as i64;
        if is_large || was_large {
            self.unflushed.set_large(&PartitionKey::of(self.ring, key), is_large);
        }
    }

    /// Caches the result of a read from the LSM tree as a clean entry. The key must not be in the table.
    pub fn cache(&mut self, key: &Key, versions: Option<&Arc<VersionSet>>) {
        let mut buffer = std::mem::take(&mut self.buffer);
        let encoded = Encoded::new(key, versions, &mut buffer);
        let slot = self.insert(self.hash(key.as_bytes()), &encoded);
        let bytes = encoded.bytes();
        self.entry(slot).write(&encoded, Age { generation: 0, is_referenced: false }, 0);
        self.clean.add(bytes);
        self.buffer = buffer;
        self.evict(bytes);
    }

    /// Makes the next flush persist the operations on `key` that a WAL record has replaced, for deduplication.
    #[inline]
    pub fn add_dedup_entries(&mut self, record: BlockId, key: &Key, replaced: &[Replacement]) {
        let operations = replaced.iter().map(|replacement| ReplacedOperation::new(self.ring, key, *replacement));
        self.unflushed.add_dedup_entries(record, operations);
    }

    /// Makes the next flush delete a dedup block.
    pub(crate) fn delete_dedup_block(&mut self, block: StoredBlock) {
        self.unflushed.delete_dedup_block(block);
    }

    /// Adds a hint to the next flush. Hints cannot be looked up in the memtable.
    pub fn add_hint(&mut self, key: &Key, hint: Hint) {
        self.unflushed.add_hint(&PartitionKey::of(self.ring, key), hint);
    }

    /// Makes the next flush delete a key's hint for `target`.
    pub fn delete_hint(&mut self, key: &Key, target: NodeId) {
        self.unflushed.delete_hint(&PartitionKey::of(self.ring, key), target);
    }

    /// Makes the next flush replace a partition's acceptor record.
    pub fn put_acceptor(&mut self, partition: Partition, record: AcceptorRecord) {
        self.unflushed.put_acceptor(partition, record);
    }

    /// Returns the contents of the next flush.
    pub fn unflushed(&self) -> &Flush {
        &self.unflushed
    }

    /// Consumes the memtable and returns its next flush, which holds all dirty entries except those of a frozen flush.
    pub fn into_unflushed(self) -> Flush {
        self.unflushed
    }

    /// Freezes the next flush, which covers `log` up to `position`, and starts a new one. The frozen flush must not be
    /// read after [`Memtable::on_flushed`], because later writes reuse its slots.
    ///
    /// # Panics
    /// Panics if another flush is still frozen.
    pub fn freeze(&mut self, log: LogId, position: Lsn) -> Flush {
        assert_eq!(self.flushed + 1, self.generation, "one flush is frozen at a time");
        let mut flush = std::mem::take(&mut self.unflushed);
        flush.set_position(log, position);
        self.frozen_order = std::mem::take(&mut self.unflushed_order);
        self.frozen_runs = flush.runs.clone();
        self.generation += 1;
        self.frozen = std::mem::take(&mut self.dirty);
        self.frozen_bytes = flush.bytes();
        flush
    }

    /// Marks the entries of the frozen flush as clean, now that they are in the LSM tree.
    pub fn on_flushed(&mut self) {
        self.flushed = self.generation - 1;
        let Usage { keys, bytes } = std::mem::take(&mut self.frozen);
        self.clean.keys += keys;
        self.clean.bytes += bytes;
        self.frozen_bytes = 0;
        self.frozen_order = KeyOrder::default();
        self.frozen_runs = Runs::default();
    }

    /// Returns the dirty keys in a scan's range with their latest versions, in the order of the scan. `frozen` is the
    /// frozen flush, if any.
    ///
    /// Only keys added since the last call need sorting, so the cost of a page is proportional to its size.
    pub fn scan_dirty<'a>(
        &'a mut self,
        scan: &'a Scan,
        frozen: Option<&'a Flush>,
    ) -> impl Iterator<Item = UnflushedKey> {
        let ring = self.ring;
        let pages = self.slab.pages();
        let frozen = frozen.map_or(&[][..], |flush| flush.slots_of(scan.partition));
        let unflushed = self.unflushed.slots_of(scan.partition);
        let newer = entries_in_scan(ring, scan, self.unflushed_order.range(ring, scan, pages, unflushed));
        let older = entries_in_scan(ring, scan, self.frozen_order.range(ring, scan, pages, frozen));
        let newer_runs = self.unflushed.runs.scan(ring, scan).map(decode_run_entry);
        let older_runs = self.frozen_runs.scan(ring, scan).map(decode_run_entry);
        let runs = merge_in_order(ring, scan, newer_runs, older_runs);
        merge_in_order(ring, scan, merge_in_order(ring, scan, newer, older), runs)
    }

    /// Returns the number of keys in the table.
    pub fn keys(&self) -> usize {
        self.dirty.keys + self.frozen.keys + self.clean.keys
    }

    /// Returns the memory usage of all entries, in bytes.
    pub fn bytes(&self) -> u64 {
        self.unflushed.bytes() + self.frozen_bytes + self.clean.bytes
    }

    /// Returns the memory usage of the frozen flush, in bytes.
    pub fn frozen_bytes(&self) -> u64 {
        self.frozen_bytes
    }

    /// Returns the number and size of the clean entries, which can be evicted.
    pub fn clean_usage(&self) -> Usage {
        self.clean
    }

    /// Frees some retired slots of completed flushes, then evicts clean entries while the table is over its limit. The
    /// work is bounded in proportion to `bytes`, the size of the last insertion.
    pub fn evict(&mut self, bytes: u64) {
        let steps =
            EVICTION_STEPS + usize::try_from(bytes / BYTES_PER_EVICTION_STEP).expect("an entry is smaller than 4 GiB");
        let flushed =
            std::iter::from_fn(|| self.retired_slots.pop_front_if(|(generation, _)| *generation <= self.flushed));
        for (_, slot) in flushed.take(steps) {
            self.slab.free(slot);
        }
        for _ in 0..steps {
            if self.bytes() <= self.max_bytes || self.clean.keys == 0 {
                return;
            }
            self.advance_hand();
        }
    }

    /// Changes the size limit, and evicts some of the excess.
    pub fn set_max_bytes(&mut self, max_bytes: u64) {
        self.max_bytes = max_bytes;
        self.evict(self.bytes().saturating_sub(max_bytes).min(MAX_SHRINK_BYTES));
    }

    /// Evicts the clean entries of some partitions from a part of the index. Start at position 0, and continue at the
    /// returned position until that is `None`.
    pub fn evict_partitions(&mut self, position: usize, is_evicted: impl Fn(Partition) -> bool) -> Option<usize> {
        let mut searched = 0;
        for table in position..self.index.len() {
            if searched >= ENTRIES_PER_SEARCH {
                return Some(table);
            }
            searched += self.index[table].len();
            let mut slots: Vec<Slot> = self.index[table].iter().copied().collect();
            slots.retain(|slot| {
                let entry = self.entry(*slot);
                entry.age().generation <= self.flushed && is_evicted(self.ring.partition(&entry.key()))
            });
            for slot in slots {
                self.remove(slot);
            }
        }
        None
    }

    /// Advances the CLOCK hand by one entry, and evicts that entry if it is clean and was not read recently.
    fn advance_hand(&mut self) {
        let Some(slot) = self.slab.next_in_use() else { return };
        let age = self.entry(slot).age();
        if age.generation <= self.flushed && !age.is_referenced {
            self.remove(slot);
        } else {
            self.entry(slot).set_age(Age { is_referenced: false, ..age });
        }
    }

    fn remove(&mut self, slot: Slot) {
        let entry = self.entry(slot);
        assert!(entry.age().generation <= self.flushed, "a dirty entry is never evicted");
        let hash = entry.with_key(|key| self.hash(key));
        let bytes = entry.bytes();
        self.index_entry(hash, slot).remove();
        self.clean.remove(bytes);
        self.slab.free(slot);
    }

    /// Allocates and indexes a slot for a new key.
    fn insert(&mut self, hash: u64, encoded: &Encoded) -> Slot {
        let slot = self.slab.allocate(encoded.class());
        let table = self.table_index(hash);
        let pages = self.slab.pages();
        let hashes = &self.hashes;
        self.index[table].insert_unique(hash, slot, |&other| pages.entry(other).with_key(|key| hashes.hash(key)));
        slot
    }

    /// Replaces a key's `old` entry. Returns the slot for the new entry, and its position in the next flush.
    fn replace(
        &mut self,
        hash: u64,
        old: Slot,
        partition: Partition,
        leaf: LeafIndex,
        encoded: &Encoded,
    ) -> (Slot, u32) {
        let entry = self.entry(old);
        let generation = entry.age().generation;
        let position = entry.position();
        let old_bytes = entry.bytes();
        self.usage_mut(generation).remove(old_bytes);
        let is_frozen = self.flushed < generation && generation < self.generation;
        let mut slot = old;
        if is_frozen || self.slab.pages().class(old) != encoded.class() {
            slot = self.slab.allocate(encoded.class());
            *self.index_entry(hash, old).get_mut() = slot;
            if is_frozen {
                self.entry(old).set_age(RETIRED);
                self.retired_slots.push_back((generation, old));
            } else {
                self.slab.free(old);
            }
        }
        if generation != self.generation {
            return (slot, self.unflushed.add_key(partition, self.slab.pages(), (leaf, slot), encoded.bytes()));
        }
        if slot != old {
            self.unflushed.move_key(partition, position, self.slab.pages(), slot);
        }
        self.unflushed.account_for_overwrite(old_bytes, encoded.bytes());
        (slot, position)
    }

    fn usage_mut(&mut self, generation: u32) -> &mut Usage {
        if generation == self.generation {
            &mut self.dirty
        } else if self.flushed < generation {
            &mut self.frozen
        } else {
            &mut self.clean
        }
    }

    fn entry(&self, slot: Slot) -> Entry<'_> {
        self.slab.pages().entry(slot)
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<Slot> {
        self.index[self.table_index(hash)].find(hash, |&slot| self.entry(slot).has_key(key)).copied()
    }

    fn index_entry(&mut self, hash: u64, slot: Slot) -> OccupiedEntry<'_, Slot> {
        let table = self.table_index(hash);
        self.index[table].find_entry(hash, |&other| other == slot).expect("every entry is in the index")
    }

    /// Selects the hash table for a hash, using the middle bits because the tables use the highest and lowest ones.
    fn table_index(&self, hash: u64) -> usize {
        (hash >> 40) as usize & (self.index.len() - 1)
    }

    #[inline]
    fn hash(&self, key: &[u8]) -> u64 {
        self.hashes.hash(key)
    }
}

/// Merges two sequences in the order of a scan. If both have a key, only the one from `newer` is returned.
fn merge_in_order(
    ring: Ring,
    scan: &Scan,
    newer: impl Iterator<Item = UnflushedKey>,
    older: impl Iterator<Item = UnflushedKey>,
) -> impl Iterator<Item = UnflushedKey> {
    let mut newer = newer.peekable();
    let mut older = older.peekable();
    std::iter::from_fn(move || {
        let Some(next) = newer.peek() else { return older.next() };
        older.next_if(|old| old.key == next.key);
        older.next_if(|old| scan.order(ring, &old.key, &next.key).is_lt()).or_else(|| newer.next())
    })
}

fn decode_run_entry(entry: EncodedEntry<'_>) -> UnflushedKey {
    let (key, versions) = Run::decode(entry);
    UnflushedKey { key, versions: Some(versions) }
}

/// Decodes the entries that match a scan, skipping retired ones.
fn entries_in_scan<'a>(
    ring: Ring,
    scan: &Scan,
    entries: impl Iterator<Item = Entry<'a>>,
) -> impl Iterator<Item = UnflushedKey> {
    entries.filter(|entry| entry.age() != RETIRED).filter_map(move |entry| {
        let key = entry.key();
        scan.covers(ring, &key).then(|| UnflushedKey { key, versions: entry.versions() })
    })
}

#[cfg(test)]
mod tests;
