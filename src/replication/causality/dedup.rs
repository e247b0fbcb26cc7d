//! The deduplication table, which makes retries idempotent even after their write has been overwritten.
//!
//! A client may retry a write through another node while the first attempt is still queued somewhere. As long as the
//! operation's version exists, a retry is recognized by that version. Once another write has replaced it, a replica
//! records the operation here, for [`DEDUP_WINDOW`] or until newer operations evict it. Operation ids are scoped to a
//! key.
//!
//! Entries are numbered and stored in a FIFO queue. They are indexed by hash chains that run from newer to older
//! entries, as in the sliding window of DEFLATE (RFC 1951, §4). A chain ends at the first entry that has left the
//! queue, so eviction does not have to update the index.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use siphasher::sip::SipHasher24;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Dot, Instant, Key};

use crate::causality::{OperationHash, Replacement, VersionSet};
use crate::collections::table::SeededHasher;
use crate::ids::Lsn;
use crate::limits::DEDUP_WINDOW;

/// Memory per entry of the deduplication table in bytes, including its share of the index.
pub const OPERATION_BYTES: u64 = 40;

/// Number of entries in each 32 KiB allocation.
const CHUNK_ENTRIES: usize = 32 * 1024 / size_of::<Entry>();

/// The index has seven buckets for every eight entries.
const _: () = assert!(8 * size_of::<Entry>() + 7 * size_of::<u32>() < 8 * OPERATION_BYTES as usize);

/// New entries are added to the index in groups of this size, so that their cache misses overlap.
const MAX_UNINDEXED: usize = 32;

/// Entries that are added within this interval expire together.
const AGE_RESOLUTION: Duration = Duration::from_secs(1);

/// A hash of a key that is stable across restarts. Unlike the ring hash, it is cryptographic, so a client cannot craft
/// a key that collides with another client's key and suppresses its write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64);

/// The stored form of an entry of the deduplication table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplacedOperation {
    /// The key's partition, which determines the shard that loads the entry after a restart.
    pub partition: Partition,
    /// The key of the operation.
    pub key: KeyHash,
    /// The operation, and the write that replaced it.
    pub replacement: Replacement,
}

impl KeyHash {
    /// Hashes a key.
    pub fn of(key: &Key) -> KeyHash {
        KeyHash(SipHasher24::new().hash(key.as_bytes()))
    }
}

impl ReplacedOperation {
    /// Creates the entry for a replaced operation on `key`.
    pub fn new(ring: Ring, key: &Key, replacement: Replacement) -> ReplacedOperation {
        ReplacedOperation { partition: ring.partition(key), key: KeyHash::of(key), replacement }
    }
}

/// The recently replaced operations of one shard.
pub(crate) struct DedupTable {
    /// Independent hash functions for fingerprints and buckets. A false match would drop a write, but requires both
    /// hashes to collide, which happens about once in a million years at 100,000 writes per second.
    hashers: [SeededHasher; 2],
    capacity: u64,
    /// The entries, oldest first. All chunks but the last are full.
    chunks: VecDeque<Vec<Entry>>,
    /// The number of the first entry in the first chunk.
    base: u64,
    /// The entries in `oldest..next` are live. Numbers start at 1.
    oldest: u64,
    next: u64,
    /// For each bucket, the low 32 bits of the number of its newest entry. Empty until the first entry is added,
    /// because many workloads never add one.
    buckets: Vec<u32>,
    bucket_count: usize,
    /// The fingerprints and buckets of the newest entries, which are not in a chain yet.
    unindexed_entries: Vec<(u64, usize)>,
    /// The ages of the entries, oldest first.
    batches: VecDeque<Batch>,
    /// The LSNs of unsynced WAL records, each with the number of an entry that the record added.
    unsynced_records: VecDeque<(Lsn, u64)>,
    /// The insertion time of the newest entry that was evicted before it expired.
    evicted_at: Option<Instant>,
}

#[derive(Clone, Copy)]
#[repr(Rust, packed(4))]
struct Entry {
    /// A hash of the key and the operation.
    fingerprint: u64,
    logical_time: u64,
    by: Dot,
    /// The link to the previous entry of the same bucket.
    previous: u32,
}

/// Entries that were added at about the same time.
#[derive(Clone, Copy)]
struct Batch {
    first_at: Instant,
    last_at: Instant,
    /// One past the number of the last entry.
    end: u64,
}

impl DedupTable {
    /// Creates a table for up to `capacity` operations from the `stored` entries, oldest first. Their age starts at
    /// `now`. `seed` must be secret.
    pub(crate) fn new(now: Instant, capacity: u32, seed: u64, stored: &[ReplacedOperation]) -> DedupTable {
        let mut table = DedupTable {
            hashers: [seed, !seed].map(SeededHasher::new),
            capacity: capacity.max(1).into(),
            chunks: VecDeque::new(),
            base: 1,
            oldest: 1,
            next: 1,
            buckets: Vec::new(),
            bucket_count: (capacity as usize / 8 * 7).max(1),
            unindexed_entries: Vec::with_capacity(MAX_UNINDEXED),
            batches: VecDeque::new(),
            unsynced_records: VecDeque::new(),
            evicted_at: None,
        };
        for operation in stored {
            table.push(now, operation.key, operation.replacement);
        }
        table
    }

    /// Looks up the write that replaced an operation on `key`. Only writes in the history of `versions` count. If there
    /// are several, returns the one with the highest logical time.
    pub(crate) fn replacement(
        &self,
        key: &Key,
        operation: OperationHash,
        versions: &VersionSet,
    ) -> Option<Replacement> {
        if self.len() == 0 {
            return None;
        }
        let (fingerprint, bucket) = self.fingerprint_and_bucket(KeyHash::of(key), operation);
        let mut found: Option<Replacement> = None;
        let mut consider = |Entry { logical_time, by, .. }| {
            if versions.history().covers(by) && logical_time > found.map_or(0, |found| found.logical_time) {
                found = Some(Replacement { operation, logical_time, by });
            }
        };
        for (number, location) in (self.first_unindexed()..).zip(&self.unindexed_entries) {
            if *location == (fingerprint, bucket) && number >= self.oldest {
                consider(self.entry(number));
            }
        }
        let mut link = self.follow_link(self.buckets[bucket], self.next);
        while let Some(number) = link {
            let entry = self.entry(number);
            if { entry.fingerprint } == fingerprint {
                consider(entry);
            }
            link = self.follow_link(entry.previous, number);
        }
        found
    }

    /// Returns the logical time of the write that replaced an operation, or 0 if none is known.
    pub(crate) fn replaced_at(&self, key: &Key, operation: OperationHash, versions: &VersionSet) -> u64 {
        self.replacement(key, operation, versions).map_or(0, |replacement| replacement.logical_time)
    }

    /// Records that an operation was replaced, in the WAL record `lsn`.
    pub(crate) fn insert(&mut self, now: Instant, key: &Key, replacement: Replacement, lsn: Lsn) {
        self.unsynced_records.push_back((lsn, self.next));
        self.push(now, KeyHash::of(key), replacement);
    }

    /// Evicts the operations that were replaced more than [`DEDUP_WINDOW`] ago.
    pub(crate) fn expire(&mut self, now: Instant) {
        while let Some(batch) = self.batches.pop_front_if(|batch| now.since(batch.last_at) >= DEDUP_WINDOW) {
            self.evict_before(batch.end);
        }
    }

    /// Marks all WAL records up to `through` as durable.
    pub(crate) fn on_durable(&mut self, through: Lsn) {
        while self.unsynced_records.pop_front_if(|(lsn, _)| *lsn <= through).is_some() {}
    }

    /// Invalidates the entries whose WAL record is not durable, after a WAL failure.
    pub(crate) fn on_wal_failed(&mut self) {
        let Some(&(_, first)) = self.unsynced_records.front() else { return };
        self.unsynced_records.clear();
        // No write has logical time 0, so these entries no longer match anything.
        for number in first.max(self.oldest)..self.next {
            self.entry_mut(number).logical_time = 0;
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.next - self.oldest
    }

    /// Returns the period for which the table has every replaced operation, which is at most [`DEDUP_WINDOW`].
    pub(crate) fn window(&self, now: Instant) -> Duration {
        self.evicted_at.map_or(DEDUP_WINDOW, |evicted_at| now.since(evicted_at).min(DEDUP_WINDOW))
    }

    fn push(&mut self, now: Instant, key: KeyHash, Replacement { operation, logical_time, by }: Replacement) {
        if self.len() == self.capacity {
            self.evicted_at = self.batches.front().map(|batch| batch.last_at);
            self.evict_before(self.oldest + 1);
            self.batches.pop_front_if(|batch| batch.end == self.oldest);
        }
        let (fingerprint, bucket) = self.fingerprint_and_bucket(key, operation);
        if self.unindexed_entries.len() == MAX_UNINDEXED {
            self.index();
        }
        self.unindexed_entries.push((fingerprint, bucket));
        if self.chunks.back().is_none_or(|chunk| chunk.len() == CHUNK_ENTRIES) {
            self.chunks.push_back(Vec::with_capacity(CHUNK_ENTRIES));
            if self.buckets.is_empty() {
                self.buckets = vec![0; self.bucket_count];
            }
        }
        let last = self.chunks.len() - 1;
        self.chunks[last].push(Entry { fingerprint, logical_time, by, previous: 0 });
        self.next += 1;
        match self.batches.back_mut() {
            Some(batch) if now.since(batch.first_at) < AGE_RESOLUTION => {
                batch.last_at = now;
                batch.end = self.next;
            }
            _ => self.batches.push_back(Batch { first_at: now, last_at: now, end: self.next }),
        }
    }

    fn first_unindexed(&self) -> u64 {
        self.next - self.unindexed_entries.len() as u64
    }

    /// Links the newest entries into their chains.
    fn index(&mut self) {
        let first = self.first_unindexed();
        let mut previous = [0; MAX_UNINDEXED];
        for ((number, (_, bucket)), previous) in (first..).zip(self.unindexed_entries.drain(..)).zip(&mut previous) {
            *previous = std::mem::replace(&mut self.buckets[bucket], number as u32);
        }
        for number in first.max(self.oldest)..self.next {
            self.entry_mut(number).previous = previous[(number - first) as usize];
        }
    }

    fn evict_before(&mut self, number: u64) {
        self.oldest = number;
        while self.base + CHUNK_ENTRIES as u64 <= self.oldest {
            self.chunks.pop_front();
            self.base += CHUNK_ENTRIES as u64;
        }
    }

    /// Resolves a link to an entry older than entry `from`, or returns `None` if that entry has been evicted. A link
    /// that has not changed for 2^32 entries may lead into another chain, which only costs a few comparisons.
    fn follow_link(&self, link: u32, from: u64) -> Option<u64> {
        let distance = u64::from((from as u32).wrapping_sub(link));
        (distance > 0 && distance <= from - self.oldest).then(|| from - distance)
    }

    fn entry(&self, number: u64) -> Entry {
        let (chunk, index) = self.position(number);
        self.chunks[chunk][index]
    }

    fn entry_mut(&mut self, number: u64) -> &mut Entry {
        let (chunk, index) = self.position(number);
        &mut self.chunks[chunk][index]
    }

    fn position(&self, number: u64) -> (usize, usize) {
        let offset = (number - self.base) as usize;
        (offset / CHUNK_ENTRIES, offset % CHUNK_ENTRIES)
    }

    /// Returns the fingerprint and the bucket of an operation.
    fn fingerprint_and_bucket(&self, key: KeyHash, operation: OperationHash) -> (u64, usize) {
        let [fingerprint, hash] = self.hashers.each_ref().map(|hasher| hasher.hash(&(key, operation)));
        (fingerprint, (((hash >> 32) * self.bucket_count as u64) >> 32) as usize)
    }
}

impl fmt::Debug for DedupTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({} operations)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::types::ActorId;

    use super::*;
    use crate::causality::DotRange;

    const BY: Dot = Dot { actor: ActorId(1), counter: 1 };
    const SECOND: Duration = Duration::from_secs(1);

    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    fn replacement(operation: u64, logical_time: u64) -> Replacement {
        Replacement { operation: OperationHash(operation), logical_time, by: BY }
    }

    /// Returns a version set whose history covers the dots up to `through`.
    fn seen(through: u64) -> VersionSet {
        let history = [DotRange::up_to(Dot { counter: through, ..BY })].into_iter().collect();
        VersionSet::new(history, vec![]).unwrap()
    }

    fn empty(capacity: u32) -> DedupTable {
        DedupTable::new(Instant(0), capacity, 7, &[])
    }

    fn replaced_at(table: &DedupTable, operation: u64) -> u64 {
        table.replaced_at(&key("k"), OperationHash(operation), &seen(1))
    }

    #[test]
    fn lookup_requires_same_key_and_replacing_write() {
        let mut table = empty(100);
        for logical_time in [3, 5, 4] {
            table.insert(Instant(0), &key("a"), replacement(7, logical_time), Lsn(1));
        }
        let lookup = |name, versions: &VersionSet| table.replaced_at(&key(name), OperationHash(7), versions);
        assert_eq!((lookup("a", &seen(1)), lookup("b", &seen(1)), lookup("a", &seen(0))), (5, 0, 0));
    }

    #[test]
    fn window_shrinks_under_load_and_recovers() {
        let (mut table, mut now) = (empty(30), Instant(0));
        for n in 0..100 {
            now = now + SECOND;
            table.insert(now, &key("k"), replacement(n, 1), Lsn(n));
            assert_eq!(table.window(now), if n < 30 { DEDUP_WINDOW } else { 30 * SECOND });
        }
        assert_eq!((replaced_at(&table, 69), replaced_at(&table, 70)), (0, 1));
        assert_eq!(table.window(now + DEDUP_WINDOW), DEDUP_WINDOW);
    }

    #[test]
    fn expiry_frees_memory() {
        let mut table = empty(100_000);
        for n in 0..10_000 {
            table.insert(Instant(0), &key("k"), replacement(n, 1), Lsn(n));
        }
        table.insert(Instant(0) + SECOND, &key("k"), replacement(10_000, 1), Lsn(10_000));
        table.expire(Instant(0) + DEDUP_WINDOW);
        assert_eq!((replaced_at(&table, 9_999), replaced_at(&table, 10_000)), (0, 1));
        assert_eq!((table.len(), table.chunks.len()), (1, 1));
    }

    #[test]
    fn full_table_respects_bytes_per_operation() {
        let capacity = 200_000;
        let mut table = empty(capacity);
        for n in 0..3 * u64::from(capacity) {
            table.push(Instant(n), KeyHash(1), replacement(n, 1));
        }
        let entries: usize = table.chunks.iter().map(|chunk| chunk.capacity() * size_of::<Entry>()).sum();
        let bytes = entries + size_of_val(&table.buckets[..]);
        assert_eq!(table.len(), u64::from(capacity));
        assert!(bytes as u64 <= OPERATION_BYTES * u64::from(capacity), "{bytes} bytes");
    }

    #[test]
    fn wal_failure_discards_unsynced_replacements() {
        let mut table = empty(100);
        for n in 0..4 {
            table.insert(Instant(0), &key("k"), replacement(n, 1), Lsn(n));
        }
        table.on_durable(Lsn(1));
        table.on_wal_failed();
        let is_known = |n| table.replacement(&key("k"), OperationHash(n), &seen(1)).is_some();
        assert_eq!([0, 1, 2, 3].map(is_known), [true, true, false, false]);
    }

    proptest! {
        #[test]
        fn lookups_match_a_plain_queue(
            capacity in 1..1_500_u32,
            start in prop_oneof![Just(1), Just((1_u64 << 32) - 500)],
            added in prop::collection::vec((0..300_u64, 1..9_u64), 0..2_500),
        ) {
            let mut table = DedupTable { base: start, oldest: start, next: start, ..empty(capacity) };
            for &(operation, logical_time) in &added {
                table.insert(Instant(0), &key("k"), replacement(operation, logical_time), Lsn(1));
            }
            let mut expected = [0; 300];
            for &(operation, logical_time) in added.iter().rev().take(capacity as usize) {
                expected[operation as usize] = logical_time.max(expected[operation as usize]);
            }
            prop_assert!((0..300).map(|operation| replaced_at(&table, operation)).eq(expected));
        }
    }
}
