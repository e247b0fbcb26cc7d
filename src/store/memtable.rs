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
//! Each list of dirty keys ([`Flush`]) holds the states themselves. So a frozen list stays as it is while its keys are
//! written again.
//!
//! The table never drops a dirty entry, and no call visits all entries. It consists of many small hash tables, so that
//! growing moves few entries at a time. All randomness comes from the seed.
//!
//! Clean entries leave by the CLOCK algorithm with one bit (Corbató, 1968): the hand passes over entries that were
//! read since its last round.

use std::hint::black_box;
use std::num::NonZeroU32;
use std::sync::Arc;

use hashbrown::HashTable;

use self::pages::Pages;
use super::KeyState;
use super::flush::Flush;
use super::key_state::Encoder;
use super::keyspace::Place;
use crate::protocol::causality::{OperationHash, Replacement, VersionSet};
use crate::protocol::io::Hint;
use crate::protocol::ring::{Partition, Ring};
use crate::protocol::table::Hashes;
use crate::protocol::types::{AppendId, Key, LogId, NodeId};

mod pages;

/// Bytes of memory that an entry takes in addition to its [`KeyState`]: its place in a page, its part of the index, and
/// what the allocator adds.
const ENTRY_BYTES: usize = 48;

/// Usual number of entries in one table of the index. A table of this size doubles in about 300 microseconds.
const TABLE_ENTRIES: u64 = 4_096;

/// Largest number of tables in the index. With more than 268 million entries, the tables grow larger.
const TABLES_MAX: u64 = 65_536;

/// An entry with a short key and a short value takes about this many bytes.
const USUAL_BYTES: u64 = 192;

/// Steps of the hand in each call, and one more step for this many added bytes.
///
/// Each call marks at most one entry as read, which costs the hand one step later. Fewer than half of the
/// entries are dirty. So this many steps find room, except while the hand passes a row of dirty entries.
const STEPS: usize = 32;
const STEP_BYTES: u64 = 64;

/// Look-ups that are worth prefetching together. More would push each other out of the CPU caches.
pub const PREFETCH_MAX: usize = 32;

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
    hashes: Hashes,
    encoder: Encoder,
    bytes_max: u64,
    pages: Pages<Entry>,
    /// Numbers of entries, by hash. Bits of the hash also choose the table.
    index: Vec<HashTable<u32>>,
    /// Entries that became dirty in this generation.
    unflushed: Flush,
    /// The current generation, from 1. The one before it may be frozen. Entries store 30 bits of it: enough for 34
    /// years with a flush a second.
    generation: u32,
    /// The LSM tree has all generations up to this one.
    flushed: u32,
    /// Bytes of the frozen flush, with states that were replaced since it was frozen.
    frozen_bytes: u64,
    dirty: Share,
    frozen: Share,
    clean: Share,
    /// The entry that eviction looks at next.
    hand: u32,
}

struct Entry {
    state: KeyState,
    /// Position in the flush of its generation, until that flush is frozen.
    at: u32,
    age: Age,
}

const _: () = assert!(size_of::<Option<Entry>>() == 24);

/// The generation in which an entry became dirty, 0 if it was read from the LSM tree; and whether the entry was read
/// since the hand passed. It is never zero, so `Option<Entry>` is no larger than `Entry`.
#[derive(Clone, Copy)]
struct Age(NonZeroU32);

impl Share {
    fn add(&mut self, bytes: u64) {
        self.keys += 1;
        self.bytes += bytes;
    }

    fn take(&mut self, bytes: u64) {
        self.keys -= 1;
        self.bytes -= bytes;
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
            hashes: Hashes::new(seed),
            encoder: Encoder::default(),
            bytes_max,
            pages: Pages::default(),
            index: (0..tables).map(|_| HashTable::new()).collect(),
            unflushed: Flush::default(),
            generation: 1,
            flushed: 0,
            frozen_bytes: 0,
            dirty: Share::default(),
            frozen: Share::default(),
            clean: Share::default(),
            hand: 0,
        }
    }

    /// Loads the entries of the first [`PREFETCH_MAX`] keys into the CPU caches. One look-up waits for three cache
    /// misses, one after the other. The misses of different keys overlap.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        let (mut hashes, mut count) = ([0; PREFETCH_MAX], 0);
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash(key.as_bytes());
            count += 1;
        }
        if count < 2 {
            return;
        }
        let (mut numbers, mut states) = ([None; PREFETCH_MAX], [None; PREFETCH_MAX]);
        for (number, hash) in numbers.iter_mut().zip(&hashes[..count]) {
            *number = self.index[self.table(*hash)].iter_hash(*hash).next().copied();
        }
        for (state, number) in states.iter_mut().zip(&numbers[..count]) {
            *state = number.and_then(|number| self.pages.get(number).state.encoded());
        }
        // A state of the usual size lies in three cache lines.
        let touch = |bytes: &[u8]| bytes[0] ^ bytes[bytes.len() / 2] ^ bytes[bytes.len() - 1];
        black_box(states[..count].iter().flatten().fold(0, |sum, bytes| sum ^ touch(bytes)));
    }

    /// Returns what the table has of a key; `None` if it has nothing.
    pub fn get(&mut self, key: &Key) -> Option<&KeyState> {
        let number = self.find(self.hash(key.as_bytes()), key)?;
        let entry = self.pages.get_mut(number);
        entry.age = Age::new(entry.age.generation(), true);
        Some(&entry.state)
    }

    /// Stores the newest durable state of a key, which the LSM tree does not have yet. `None` deletes the key from the
    /// LSM tree.
    pub fn put(&mut self, key: &Key, set: Option<&Arc<VersionSet>>) {
        let hash = self.hash(key.as_bytes());
        let (found, partition) = (self.find(hash, key), self.ring.partition(key));
        let state = self.encoder.encode(key, set);
        let bytes = state.bytes() as u64;
        match found {
            Some(number) => self.rewrite(number, partition, state),
            None => {
                let at = self.unflushed.add_set(partition, state.clone());
                self.enter(hash, Entry { state, at, age: Age::new(self.generation, false) });
            }
        }
        self.make_room(bytes);
    }

    /// Caches what the LSM tree has of a key. The key must not be in the table.
    pub fn keep(&mut self, key: &Key, set: Option<&Arc<VersionSet>>) {
        let hash = self.hash(key.as_bytes());
        let state = self.encoder.encode(key, set);
        let bytes = state.bytes() as u64;
        self.enter(hash, Entry { state, at: 0, age: Age::new(0, false) });
        self.make_room(bytes);
    }

    /// Adds a note to the next flush that an operation was replaced.
    pub fn remember(&mut self, key: &Key, replaced: Replacement) {
        self.unflushed.remember(&Place::of(self.ring, key), replaced);
    }

    /// Makes the next flush delete the note that an operation was replaced.
    pub fn forget(&mut self, key: &Key, operation: OperationHash) {
        self.unflushed.forget(&Place::of(self.ring, key), operation);
    }

    /// Adds a hint to the next flush. The table cannot look up hints.
    pub fn hint(&mut self, key: &Key, hint: Hint) {
        self.unflushed.hint(&Place::of(self.ring, key), hint);
    }

    /// Makes the next flush delete a key's hint for a node.
    pub fn deliver(&mut self, key: &Key, target: NodeId) {
        self.unflushed.deliver(&Place::of(self.ring, key), target);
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
    /// ends the frozen flush.
    ///
    /// # Panics
    /// If another flush is frozen.
    pub fn freeze(&mut self, log: LogId, position: AppendId) -> Flush {
        assert_eq!(self.flushed + 1, self.generation, "one flush is frozen at a time");
        let mut flush = std::mem::take(&mut self.unflushed);
        flush.set_position(log, position);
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
    }

    /// Returns the newest states of a partition's dirty keys that are `wanted`, by key. `frozen` is the frozen flush,
    /// if there is one.
    pub fn dirty_of<'a>(
        &'a self,
        partition: Partition,
        frozen: Option<&'a Flush>,
        wanted: impl Fn(&Key) -> bool,
    ) -> Vec<&'a KeyState> {
        let older = frozen.map_or(&[][..], |flush| flush.sets_of(partition));
        let all = self.unflushed.sets_of(partition).iter().chain(older);
        let mut found: Vec<&KeyState> = all.filter(|state| wanted(&state.key())).collect();
        // The sort is stable, so the newer of two states comes first and stays.
        found.sort_by_key(|state| state.name());
        found.dedup_by_key(|state| state.name());
        found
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

    /// Evicts clean entries while the table is too large. `bytes` is the size of what was just added: a larger addition
    /// allows more steps.
    pub fn make_room(&mut self, bytes: u64) {
        let steps = STEPS + usize::try_from(bytes / STEP_BYTES).expect("a set has less than 4 GiB");
        for _ in 0..steps {
            if self.bytes() <= self.bytes_max || self.clean.keys == 0 {
                return;
            }
            self.step();
        }
    }

    /// Moves the hand by one entry. Evicts this entry if it is clean and was not read.
    fn step(&mut self) {
        let number = self.hand;
        self.hand = (number + 1) % self.pages.len();
        let flushed = self.flushed;
        match self.pages.try_get_mut(number) {
            Some(entry) if entry.age.generation() <= flushed && !entry.age.is_touched() => self.evict(number),
            Some(entry) => entry.age = Age::new(entry.age.generation(), false),
            None => {}
        }
    }

    fn evict(&mut self, number: u32) {
        let entry = self.pages.remove(number);
        let hash = self.hash(entry.state.name());
        let table = self.table(hash);
        let indexed = self.index[table].find_entry(hash, |&other| other == number);
        indexed.expect("every entry is in the index").remove();
        self.clean.take(entry.bytes());
    }

    fn enter(&mut self, hash: u64, entry: Entry) {
        let bytes = entry.bytes();
        self.share(entry.age.generation()).add(bytes);
        let number = self.pages.insert(entry);
        let (table, pages, hashes) = (self.table(hash), &self.pages, &self.hashes);
        self.index[table].insert_unique(hash, number, |&other| hashes.of(pages.get(other).state.name()));
    }

    /// Stores a newer state of a key that has an entry, and makes the entry dirty.
    fn rewrite(&mut self, number: u32, partition: Partition, state: KeyState) {
        let generation = self.generation;
        let entry = self.pages.get_mut(number);
        let (since, before) = (entry.age.generation(), entry.bytes());
        if since == generation {
            self.unflushed.replace_set(partition, entry.at, state.clone());
        } else {
            entry.at = self.unflushed.add_set(partition, state.clone());
        }
        self.encoder.recycle(std::mem::replace(&mut entry.state, state));
        entry.age = Age::new(generation, true);
        let after = entry.bytes();
        self.share(since).take(before);
        self.dirty.add(after);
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

    fn find(&self, hash: u64, key: &Key) -> Option<u32> {
        self.index[self.table(hash)]
            .find(hash, |&number| self.pages.get(number).state.name() == key.as_bytes())
            .copied()
    }

    /// Table of the index for a hash. Each table uses the highest and lowest bits itself, so others choose the table.
    fn table(&self, hash: u64) -> usize {
        (hash >> 40) as usize & (self.index.len() - 1)
    }

    fn hash(&self, name: &[u8]) -> u64 {
        self.hashes.of(name)
    }
}

impl Age {
    fn new(generation: u32, is_touched: bool) -> Age {
        Age(NonZeroU32::MIN | generation << 2 | u32::from(is_touched) << 1)
    }

    fn generation(self) -> u32 {
        self.0.get() >> 2
    }

    fn is_touched(self) -> bool {
        self.0.get() & 2 != 0
    }
}

impl Entry {
    fn bytes(&self) -> u64 {
        (ENTRY_BYTES + self.state.bytes()) as u64
    }
}

#[cfg(test)]
mod tests;
