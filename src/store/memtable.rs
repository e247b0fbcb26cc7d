//! The memtable of one core: durable states of keys that the LSM tree does not have yet. The same table caches states
//! that the LSM tree has too, and which keys are absent.
//!
//! ```text
//!               put                      freeze                    on_flushed            make_room
//!   (no entry) -----> dirty, unflushed ---------> dirty, frozen ------------> clean ----------> (no entry)
//! ```
//!
//! `put` makes any entry dirty again, and `keep` adds a clean one that was read from the LSM tree. An entry stores the
//! generation in which it became dirty. So freezing and the end of a flush only change a counter.
//!
//! Each entry has a slot in the slab (`slab.rs`), and a [`Flush`] lists the slots of its keys. A write overwrites the
//! slot of its key, unless that slot is frozen. Then the key gets a new slot, and the old one is *retired*. A retired
//! slot keeps its key and its set until the flush has ended.
//!
//! The table never drops a dirty entry, and no call visits all entries. It consists of many small hash tables, so that
//! growing moves few entries at a time. All randomness comes from the seed.
//!
//! Clean entries leave by the CLOCK algorithm with one bit (Corbató, 1968): the hand passes over entries that were
//! read since its last round.

pub mod flush;
mod order;
pub(crate) mod slab;

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::OccupiedEntry;
use sloop_protocol::ReplacedOperation;
use sloop_protocol::causality::{Replacement, VersionSet};
use sloop_protocol::gc_queue::Deletion;
use sloop_protocol::ids::{LogId, Lsn};
use sloop_protocol::io::{Held, Hint, Scan};
use sloop_protocol::merkle::{LeafDelta, key_digest};
use sloop_protocol::table::SeededHasher;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, NodeId};

use self::flush::{Flush, KeyVersions};
use self::order::KeyOrder;
use self::slab::{Age, Encoded, Entry, Slab, Slot};
use super::dedup::BlockId;
use super::keyspace::PartitionKey;

/// Bytes of memory that an entry takes in addition to its slot: its part of the index, and of free slots.
const ENTRY_BYTES: u64 = 24;

/// The age of a retired slot. No flush ever ends this generation, so the slot is never evicted.
const RETIRED: Age = Age { generation: Age::GENERATION_MAX, is_touched: false };

/// Usual number of entries in one table of the index. A larger table delays requests for longer when it doubles.
/// Smaller tables make the list of tables longer, which causes more cache misses.
const TABLE_ENTRIES: u64 = 8_192;

/// Largest number of tables in the index. With more than 268 million entries, the tables grow larger.
const TABLES_MAX: u64 = 32_768;

/// An entry with a short key and a short value takes about this many bytes.
const USUAL_BYTES: u64 = 176;

/// Steps of the hand in each call, and one more step for this many added bytes.
///
/// Each call marks at most one entry as read, which costs the hand one step later. Fewer than half of the
/// entries are dirty. So this many steps find room, except while the hand passes a row of dirty entries.
const STEPS: usize = 32;
const STEP_BYTES: u64 = 16;

/// Look-ups that are worth prefetching together. More would push each other out of the CPU caches.
pub const MAX_PREFETCH: usize = 32;

/// Number and size of the entries in one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Share {
    /// Number of entries.
    pub keys: usize,
    /// Bytes of memory.
    pub bytes: u64,
}

/// The memtable and the cache of one core.
pub struct Memtable {
    ring: Ring,
    hashes: SeededHasher,
    /// For encoding the next entry.
    buffer: Vec<u8>,
    bytes_max: u64,
    slab: Slab,
    /// Slots by the hash of their key. Bits of the hash also choose the table.
    index: Vec<HashTable<Slot>>,
    /// Entries that became dirty in this generation.
    unflushed: Flush,
    /// The order of the keys in that flush and in the frozen one, as far as scans have needed it.
    unflushed_order: KeyOrder,
    frozen_order: KeyOrder,
    /// The current generation, from 1. The one before it may be frozen.
    generation: u32,
    /// The LSM tree has all generations up to this one.
    flushed: u32,
    /// Retired slots with their generation, the oldest first.
    retired: VecDeque<(u32, Slot)>,
    /// Bytes of the frozen flush, with its retired slots.
    frozen_bytes: u64,
    dirty: Share,
    frozen: Share,
    clean: Share,
}

impl Share {
    /// Counts an entry. `bytes` does not include [`ENTRY_BYTES`].
    fn add(&mut self, bytes: u64) {
        self.keys += 1;
        self.bytes += ENTRY_BYTES + bytes;
    }

    fn take(&mut self, bytes: u64) {
        self.keys -= 1;
        self.bytes -= ENTRY_BYTES + bytes;
    }
}

impl Memtable {
    /// Creates an empty table for about `bytes_max` bytes. Dirty entries alone may take more. With a known `seed`,
    /// clients could choose keys that collide.
    pub fn new(ring: Ring, bytes_max: u64, seed: u64) -> Memtable {
        let entries = bytes_max / USUAL_BYTES;
        let tables = (entries / TABLE_ENTRIES).clamp(1, TABLES_MAX).next_power_of_two();
        Memtable {
            ring,
            hashes: SeededHasher::new(seed),
            buffer: Vec::new(),
            bytes_max,
            slab: Slab::default(),
            index: (0..tables).map(|_| HashTable::new()).collect(),
            unflushed: Flush::default(),
            unflushed_order: KeyOrder::default(),
            frozen_order: KeyOrder::default(),
            generation: 1,
            flushed: 0,
            retired: VecDeque::new(),
            frozen_bytes: 0,
            dirty: Share::default(),
            frozen: Share::default(),
            clean: Share::default(),
        }
    }

    /// Loads the entries of the first [`MAX_PREFETCH`] keys into the CPU caches. One look-up waits for several cache
    /// misses, one after the other. The misses of different keys overlap.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        let (mut hashes, mut count) = ([0; MAX_PREFETCH], 0);
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash(key.as_bytes());
            count += 1;
        }
        if count < 2 {
            return;
        }
        let (mut slots, mut entries) = ([None; MAX_PREFETCH], [None; MAX_PREFETCH]);
        for (slot, hash) in slots.iter_mut().zip(&hashes[..count]) {
            *slot = self.index[self.table(*hash)].iter_hash(*hash).next().copied();
        }
        for (entry, slot) in entries.iter_mut().zip(&slots[..count]) {
            *entry = slot.map(|slot| self.entry(slot));
        }
        entries[..count].iter().flatten().for_each(|entry| entry.prefetch());
    }

    /// Returns what the table has of a key.
    pub fn get(&mut self, key: &Key) -> Held {
        let Some(slot) = self.find(self.hash(key.as_bytes()), key) else { return Held::Unknown };
        let entry = self.entry(slot);
        let age = entry.age();
        // A store would make the CPU write the cache line back.
        if !age.is_touched {
            entry.set_age(Age { is_touched: true, ..age });
        }
        Held::Known(entry.set())
    }

    /// Stores the newest durable state of a key, which the LSM tree does not have yet. `None` deletes the key from the
    /// LSM tree.
    pub fn put(&mut self, key: &Key, set: Option<&Arc<VersionSet>>) {
        let mut buffer = std::mem::take(&mut self.buffer);
        let encoded = Encoded::new(key, set, &mut buffer);
        let (hash, partition, bytes) = (self.hash(key.as_bytes()), self.ring.partition(key), encoded.bytes());
        let found = self.find(hash, key);
        let (slot, position) = match found {
            Some(old) => self.replace(hash, old, partition, &encoded),
            None => {
                let slot = self.insert(hash, &encoded);
                (slot, self.unflushed.add_set(partition, self.slab.pages(), slot, bytes))
            }
        };
        self.entry(slot).write(&encoded, Age { generation: self.generation, is_touched: found.is_some() }, position);
        self.dirty.add(bytes);
        self.buffer = buffer;
        self.evict(bytes);
    }

    /// Makes the next flush move a key's entry in the garbage collection queues. `shift` describes the change that has
    /// led to `set`.
    #[inline]
    pub fn requeue(&mut self, key: &Key, shift: LeafDelta, set: Option<&VersionSet>) {
        if let Some(queue) = shift.before.queue() {
            self.unflushed.queues.remove(self.ring.partition(key), key, Deletion { queue, time: shift.queued_at });
        }
        if shift.after.queue().is_some()
            && let Some(set) = set
            && let Some(deletion) = Deletion::of(set)
        {
            self.unflushed.queues.insert(self.ring.partition(key), key, deletion, key_digest(key, set));
        }
    }

    /// Caches what the LSM tree has of a key. The key must not be in the table.
    pub fn cache(&mut self, key: &Key, set: Option<&Arc<VersionSet>>) {
        let mut buffer = std::mem::take(&mut self.buffer);
        let encoded = Encoded::new(key, set, &mut buffer);
        let (slot, bytes) = (self.insert(self.hash(key.as_bytes()), &encoded), encoded.bytes());
        self.entry(slot).write(&encoded, Age { generation: 0, is_touched: false }, 0);
        self.clean.add(bytes);
        self.buffer = buffer;
        self.evict(bytes);
    }

    /// Adds the operations on `key` that a log record has replaced to the next flush.
    #[inline]
    pub fn add_operations(&mut self, record: BlockId, key: &Key, replaced: &[Replacement]) {
        let operations = replaced.iter().map(|replacement| ReplacedOperation::new(self.ring, key, *replacement));
        self.unflushed.add_operations(record, operations);
    }

    /// Makes the next flush delete a block of replaced operations.
    pub fn delete_operations(&mut self, block: BlockId) {
        self.unflushed.delete_dedup_block(block);
    }

    /// Adds a hint to the next flush. The table cannot look up hints.
    pub fn hint(&mut self, key: &Key, hint: Hint) {
        self.unflushed.add_hint(&PartitionKey::of(self.ring, key), hint);
    }

    /// Makes the next flush delete a key's hint for a node.
    pub fn deliver(&mut self, key: &Key, target: NodeId) {
        self.unflushed.delete_hint(&PartitionKey::of(self.ring, key), target);
    }

    /// What the next flush will write.
    pub fn unflushed(&self) -> &Flush {
        &self.unflushed
    }

    /// Returns the next flush, which has all dirty entries if none was ever frozen.
    pub fn into_unflushed(self) -> Flush {
        self.unflushed
    }

    /// Freezes the next flush, which covers the log up to `position`, and begins another one. [`Memtable::on_flushed`]
    /// ends the frozen flush. Nobody may read its sets after that, because later writes change them.
    ///
    /// # Panics
    /// If another flush is frozen.
    pub fn freeze(&mut self, log: LogId, position: Lsn) -> Flush {
        assert_eq!(self.flushed + 1, self.generation, "one flush is frozen at a time");
        let mut flush = std::mem::take(&mut self.unflushed);
        flush.set_position(log, position);
        self.frozen_order = std::mem::take(&mut self.unflushed_order);
        self.generation += 1;
        self.frozen = std::mem::take(&mut self.dirty);
        self.frozen_bytes = flush.bytes();
        flush
    }

    /// Ends the frozen flush. The LSM tree has its entries, so they are clean.
    pub fn on_flushed(&mut self) {
        self.flushed = self.generation - 1;
        let Share { keys, bytes } = std::mem::take(&mut self.frozen);
        self.clean.keys += keys;
        self.clean.bytes += bytes;
        self.frozen_bytes = 0;
        self.frozen_order = KeyOrder::default();
    }

    /// Returns the newest states of a partition's dirty keys that a scan covers, by key. `frozen` is the frozen flush,
    /// if there is one.
    ///
    /// Only keys that have arrived since the last call are sorted, so a page costs in proportion to its own keys.
    pub fn dirty_of<'a>(&'a mut self, scan: &'a Scan, frozen: Option<&'a Flush>) -> impl Iterator<Item = KeyVersions> {
        let (ring, pages) = (self.ring, self.slab.pages());
        let frozen = frozen.map_or(&[][..], |flush| flush.slots_of(scan.partition));
        let unflushed = self.unflushed.slots_of(scan.partition);
        let mut newer = covered(ring, scan, self.unflushed_order.range(scan, pages, unflushed)).peekable();
        let mut older = covered(ring, scan, self.frozen_order.range(scan, pages, frozen)).peekable();
        std::iter::from_fn(move || match (newer.peek(), older.peek()) {
            (Some(a), Some(b)) if b.key < a.key => older.next(),
            _ => newer.next().or_else(|| older.next()),
        })
    }

    /// Number of keys in the table.
    pub fn keys(&self) -> usize {
        self.dirty.keys + self.frozen.keys + self.clean.keys
    }

    /// Bytes of memory that all entries take.
    pub fn bytes(&self) -> u64 {
        self.unflushed.bytes() + self.frozen_bytes + self.clean.bytes
    }

    /// Bytes of memory that the frozen flush takes.
    pub fn frozen_bytes(&self) -> u64 {
        self.frozen_bytes
    }

    /// The clean entries, which can be evicted.
    pub fn clean(&self) -> Share {
        self.clean
    }

    /// Frees some retired slots of ended flushes. Then evicts clean entries while the table is too large. `bytes` is
    /// the size of the last addition: a larger addition allows more steps.
    pub fn evict(&mut self, bytes: u64) {
        let steps = STEPS + usize::try_from(bytes / STEP_BYTES).expect("a set has less than 4 GiB");
        let flushed = std::iter::from_fn(|| self.retired.pop_front_if(|(since, _)| *since <= self.flushed));
        flushed.take(steps).for_each(|(_, slot)| self.slab.free(slot));
        for _ in 0..steps {
            if self.bytes() <= self.bytes_max || self.clean.keys == 0 {
                return;
            }
            self.step();
        }
    }

    /// Moves the hand by one entry. Evicts this entry if it is clean and was not read.
    fn step(&mut self) {
        let Some(slot) = self.slab.next_in_use() else { return };
        let age = self.entry(slot).age();
        if age.generation <= self.flushed && !age.is_touched {
            self.remove(slot);
        } else {
            self.entry(slot).set_age(Age { is_touched: false, ..age });
        }
    }

    fn remove(&mut self, slot: Slot) {
        let entry = self.entry(slot);
        let (hash, bytes) = (entry.with_key(|key| self.hash(key)), entry.bytes());
        self.index_entry(hash, slot).remove();
        self.clean.take(bytes);
        self.slab.free(slot);
    }

    /// Returns a slot for a key that has none.
    fn insert(&mut self, hash: u64, encoded: &Encoded) -> Slot {
        let slot = self.slab.allocate(encoded.class());
        let (table, pages, hashes) = (self.table(hash), self.slab.pages(), &self.hashes);
        self.index[table].insert_unique(hash, slot, |&other| pages.entry(other).with_key(|key| hashes.hash(key)));
        slot
    }

    /// Replaces the `old` entry of a key. Returns the slot for the newer state, and its position in the next flush.
    fn replace(&mut self, hash: u64, old: Slot, partition: Partition, encoded: &Encoded) -> (Slot, u32) {
        let entry = self.entry(old);
        let (since, position, old_bytes) = (entry.age().generation, entry.position(), entry.bytes());
        self.share(since).take(old_bytes);
        let is_frozen = self.flushed < since && since < self.generation;
        let mut slot = old;
        if is_frozen || self.slab.pages().class(old) != encoded.class() {
            slot = self.slab.allocate(encoded.class());
            *self.index_entry(hash, old).get_mut() = slot;
            if is_frozen {
                self.entry(old).set_age(RETIRED);
                self.retired.push_back((since, old));
            } else {
                self.slab.free(old);
            }
        }
        if since != self.generation {
            return (slot, self.unflushed.add_set(partition, self.slab.pages(), slot, encoded.bytes()));
        }
        if slot != old {
            self.unflushed.move_set(partition, position, self.slab.pages(), slot);
        }
        self.unflushed.resize_set(old_bytes, encoded.bytes());
        (slot, position)
    }

    fn share(&mut self, since: u32) -> &mut Share {
        if since == self.generation {
            &mut self.dirty
        } else if self.flushed < since {
            &mut self.frozen
        } else {
            &mut self.clean
        }
    }

    fn entry(&self, slot: Slot) -> Entry<'_> {
        self.slab.pages().entry(slot)
    }

    fn find(&self, hash: u64, key: &Key) -> Option<Slot> {
        self.index[self.table(hash)].find(hash, |&slot| self.entry(slot).has_key(key.as_bytes())).copied()
    }

    fn index_entry(&mut self, hash: u64, slot: Slot) -> OccupiedEntry<'_, Slot> {
        let table = self.table(hash);
        self.index[table].find_entry(hash, |&other| other == slot).expect("every entry is in the index")
    }

    /// Table of the index for a hash. Each table uses the highest and lowest bits itself, so others choose the table.
    fn table(&self, hash: u64) -> usize {
        (hash >> 40) as usize & (self.index.len() - 1)
    }

    #[inline]
    fn hash(&self, name: &[u8]) -> u64 {
        self.hashes.hash(name)
    }
}

/// Decodes the entries that are not retired and that a scan covers.
fn covered<'a>(ring: Ring, scan: &Scan, entries: impl Iterator<Item = Entry<'a>>) -> impl Iterator<Item = KeyVersions> {
    entries.filter(|entry| entry.age() != RETIRED).filter_map(move |entry| {
        let key = entry.key();
        scan.covers(ring, &key).then(|| KeyVersions { key, versions: entry.set() })
    })
}

#[cfg(test)]
mod tests;
