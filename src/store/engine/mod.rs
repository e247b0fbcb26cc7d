//! The storage engine of one shard, as a pure state machine. It decides what to read, write and cache, and the runtime
//! performs the disk I/O.
//!
//! ```text
//!           append             next_write, on_written           next_flush                on_flushed
//!  shard ----------> WAL queue ----------------------> memtable -----------> frozen flush -----------> LSM tree
//! ```
//!
//! Reads return a key's latest *durable* versions, from the memtable or, after a cache miss, from the LSM tree.
//! Versions that are appended but not yet durable are tracked by the shard.
//!
//! Invariants: the engine never returns versions that a durable write has replaced, even if a fetch (a read from the
//! LSM tree) races with that write, and it never recycles a WAL segment before all of its records are in the LSM tree.
//! A splice is logged only between the same two flushes as its base, and never after a delta, so that a corrupt LSM
//! tree cannot destroy it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::VersionSet;
use sloop_replication::causality::deletion::QueueRange;
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::ingest::Ingest;
use sloop_replication::io::scan::Scanner;
use sloop_replication::io::store::{AdmissionError, LocalStore};
use sloop_replication::io::{Append, Cached, Mutation, Scan, ScanMode};
use sloop_replication::merkle::{LeafDelta, MerkleTree, MerkleTrees, PartitionSummary};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Key, WallTime};

use self::dead_keys::DeadKeys;
use self::idle::IdleTimer;
use self::suspension::Suspension;
use super::dedup::{BlockId, DedupBlockTracker, InheritedBlocks};
use super::gc_queue::QueueRead;
use super::memtable::{MAX_PREFETCH, Memtable};
use super::wal::log::WalConfig;
use super::wal::{SegmentRequest, SegmentSalt, SpareSegment, Wal, WalWrite};
use crate::DiskError;
use crate::memtable::flush::{Flush, StoredVersions, UnflushedKey};

mod admission;
mod dead_keys;
mod idle;
mod suspension;

/// Age at which the memtable is flushed while the disk is full. It is short, because compaction cannot reclaim the
/// space of deleted keys until the deletes are flushed.
const FLUSH_AGE_WHEN_FULL: Duration = Duration::from_secs(2);

/// Age at which the memtable is flushed if it holds many dead keys, which can be evicted only after the flush.
const FLUSH_AGE_WITH_DEAD_KEYS: Duration = Duration::from_secs(5);

/// Age at which the memtable is flushed if it removes much data, whose space is reclaimed only after the flush.
const FLUSH_AGE_WHEN_SHRINKING: Duration = Duration::from_secs(10);

/// A memtable removes much data if the shard's data has shrunk by this fraction, and by at least this many bytes.
const SHRINK_DIVISOR: u64 = 64;
const MIN_SHRINK_BYTES: u64 = 1024 * 1024;

/// Crash recovery builds the value of each splice again, which is about this many times faster per byte than replaying
/// records.
const KEPT_BYTES_PER_LOG_BYTE: u64 = 32;

/// It also copies each further version of the key, which takes as long as replaying this many bytes.
const LOG_BYTES_PER_KEPT_VERSION: u64 = 16;

/// The limits of a shard's engine. The `memory` setting is divided among the first three.
#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    /// Writes are rejected while the WAL queue, the dirty entries and the frozen flush together use this many bytes.
    pub max_memtable_bytes: u64,
    /// Writes are rejected while the WAL queue uses this many bytes, which means that the disk is not keeping up.
    pub max_queue_bytes: u64,
    /// Memory limit of the memtable in bytes, including cached entries. Dirty entries alone may exceed it.
    pub cache_bytes: u64,
    /// A flush starts when the unflushed entries use this many bytes.
    pub flush_bytes: u64,
    /// A flush starts when the unflushed entries are this old, so that an idle node has little to replay.
    pub flush_age: Duration,
    /// A flush starts after this many bytes of WAL, even if they overwrite only a few keys. Crash recovery replays at
    /// most four times as much.
    pub max_log_bytes: u64,
    /// Size in bytes from which a key's values are stored apart from its head. Tests use less than
    /// [`MIN_LARGE_SET_BYTES`](sloop_replication::limits::MIN_LARGE_SET_BYTES).
    pub min_large_set_bytes: usize,
    /// Capacity of the shard's deduplication table. The LSM tree retains at least this many operations.
    pub dedup_capacity: u32,
    /// Delay before a failed flush is retried.
    pub retry_delay: Duration,
    /// The ring, which maps keys to partitions.
    pub ring: Ring,
    /// Seed of the memtable's hash function. It must be secret, so that clients cannot choose colliding keys.
    pub seed: u64,
    /// The configuration of the write-ahead log.
    pub log: WalConfig,
}

/// The result of looking up a key's latest durable versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The versions are in memory.
    Found(Arc<VersionSet>),
    /// The key is known not to exist.
    Absent,
    /// Cache miss. A fetch from the LSM tree is already in flight, and its result also answers this lookup.
    Fetching,
    /// Cache miss. The caller must fetch the key from the LSM tree, and then call [`Engine::on_fetched`] or
    /// [`Engine::on_fetch_failed`].
    Fetch,
}

/// A snapshot of an engine's gauges and counters, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct EngineStats {
    /// Records in the WAL queue, including those of the group commit in flight.
    pub queue_records: usize,
    /// Memory usage of those records, in bytes.
    pub queue_bytes: u64,
    /// Keys, hints and dedup blocks that are waiting for the next flush.
    pub memtable_keys: usize,
    /// Memory usage of those entries, in bytes.
    pub memtable_bytes: u64,
    /// Memory usage of the frozen flush, in bytes.
    pub frozen_bytes: u64,
    /// Clean keys in the read cache.
    pub cache_keys: usize,
    /// Memory usage of the read cache, in bytes.
    pub cache_bytes: u64,
    /// Lookups served from memory since startup.
    pub cache_hits: u64,
    /// Lookups that needed the LSM tree since startup.
    pub cache_misses: u64,
    /// Bytes of WAL that crash recovery would replay.
    pub log_bytes: u64,
    /// WAL segments that contain records.
    pub segments_used: usize,
    /// WAL segments that are ready for use.
    pub segments_spare: usize,
    /// Records in the last group commit.
    pub batch_records: usize,
    /// Size of the last group commit, in bytes.
    pub batch_bytes: usize,
    /// Successful group commits since startup.
    pub writes: u64,
    /// Reads from the LSM tree that are in flight.
    pub fetches: usize,
}

/// The storage engine of one shard: its WAL, its memtable and its Merkle trees.
pub struct Engine {
    config: EngineConfig,
    log: Wal,
    memtable: Memtable,
    dedup_blocks: DedupBlockTracker,
    /// The Merkle trees of the shard's durable data.
    merkle_trees: MerkleTrees,
    /// Partitions whose Merkle tree has been corrected, each with the XOR of the wrong root and the right one.
    corrected_trees: BTreeMap<Partition, u64>,
    /// The partitions in `corrected_trees` whose correction has not been flushed yet.
    unflushed_trees: BTreeSet<Partition>,
    /// The time of the garbage collection clock, which every flush stores.
    clock: Option<WallTime>,
    /// Whether a flush is due in order to persist `clock`, even if there is nothing else to flush.
    needs_clock_flush: bool,
    suspension: Suspension,
    idle: IdleTimer,
    dead_keys: DeadKeys,
    /// This shard's share of the disk space that puts may still use, in bytes.
    headroom: u64,
    /// How far compaction is behind, from 0 to 100.
    compaction_pressure: u8,
    /// The size of the shard's keys and versions when the last flush started, in bytes.
    flushed_data_bytes: u64,
    /// When the engine first saw unflushed entries in the memtable.
    unflushed_since: Option<Instant>,
    /// Whether the next flush should start as soon as possible, regardless of its size.
    is_flush_urgent: bool,
    /// The dirty keys with fields whose latest durable record is a delta. The WAL checks its own queue.
    delta_keys: BTreeSet<Key>,
    frozen: Option<FrozenFlush>,
    cache_hits: u64,
    cache_misses: u64,
    /// Fetches in flight, each with whether a write to the key has made its result stale.
    fetches: BTreeMap<Key, bool>,
    lsm_excludes: Box<dyn Fn(&Key) -> bool + Send>,
    /// The last record that is in the LSM tree.
    flushed_lsn: Lsn,
    /// The LSN of the latest checkpoint. Flushes start as soon as possible until `flushed_lsn` reaches it.
    checkpoint_lsn: Lsn,
    /// Bytes of WAL written since the memtable was last frozen for a flush. A splice adds a part of what it keeps.
    log_bytes: u64,
    /// Bytes of WAL that the frozen flush covers.
    log_bytes_frozen: u64,
    batch_records: usize,
    batch_bytes: usize,
    writes: u64,
}

struct FrozenFlush {
    flush: Arc<Flush>,
    state: FlushState,
}

#[derive(Clone, Copy)]
enum FlushState {
    InFlight,
    Failed { error: DiskError, until: Instant },
}

impl Engine {
    /// Creates an engine with an empty WAL. All earlier WALs must have been flushed to the LSM tree. `merkle_trees` are
    /// those of the shard's partitions.
    pub fn new(config: EngineConfig, spares: Vec<SpareSegment>, merkle_trees: MerkleTrees) -> Engine {
        assert!(config.flush_bytes <= config.max_memtable_bytes, "a flush fits into the memtable");
        Engine {
            log: Wal::new(config.log, spares),
            memtable: Memtable::new(config.ring, config.cache_bytes, config.seed),
            dedup_blocks: DedupBlockTracker::new(config.dedup_capacity),
            flushed_data_bytes: merkle_trees.total().bytes,
            merkle_trees,
            corrected_trees: BTreeMap::new(),
            suspension: Suspension::default(),
            idle: IdleTimer::default(),
            dead_keys: DeadKeys::default(),
            unflushed_trees: BTreeSet::new(),
            clock: None,
            needs_clock_flush: false,
            headroom: u64::MAX,
            compaction_pressure: 0,
            unflushed_since: None,
            is_flush_urgent: false,
            delta_keys: BTreeSet::new(),
            frozen: None,
            cache_hits: 0,
            cache_misses: 0,
            fetches: BTreeMap::new(),
            lsm_excludes: Box::new(|_| false),
            flushed_lsn: Lsn(0),
            checkpoint_lsn: Lsn(0),
            log_bytes: 0,
            log_bytes_frozen: 0,
            batch_records: 0,
            batch_bytes: 0,
            writes: 0,
            config,
        }
    }

    /// Makes this shard responsible for deleting the dedup blocks of earlier boots. Obsolete ones are deleted
    /// immediately, so that they do not pile up on a node that keeps restarting.
    pub fn inherit_dedup_blocks(&mut self, now: Instant, blocks: InheritedBlocks) {
        for block in self.dedup_blocks.inherit(now, blocks) {
            self.memtable.delete_dedup_block(block);
            self.is_flush_urgent = true;
        }
    }

    /// Prefetches the entries of the first [`MAX_PREFETCH`] keys into the CPU caches.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        self.memtable.prefetch(keys);
    }

    /// Lets lookups consult the LSM tree's Bloom filters. `excludes` returns whether they prove that a key is absent,
    /// and must not block.
    pub fn set_filters(&mut self, excludes: impl Fn(&Key) -> bool + Send + 'static) {
        self.lsm_excludes = Box::new(excludes);
    }

    /// Returns whether a key is certainly not in the LSM tree. The filters of a corrupt tree prove nothing.
    fn is_absent_from_lsm(&self, key: &Key) -> bool {
        !self.suspension.contains(self.config.ring.partition(key)) && (self.lsm_excludes)(key)
    }

    /// Looks up a key's latest durable versions, and registers a fetch on a cache miss.
    pub fn lookup(&mut self, key: &Key) -> Lookup {
        if let Cached::Hit(versions) = self.get(key) {
            return lookup_result(versions);
        }
        self.cache_misses += 1;
        if self.fetches.contains_key(key) {
            return Lookup::Fetching;
        }
        self.fetches.insert(key.clone(), false);
        Lookup::Fetch
    }

    /// Completes a fetch that read `found` from the LSM tree, and returns the key's latest durable versions. If a write
    /// made `found` stale and has itself been evicted, returns [`Lookup::Fetch`] and the caller must fetch again.
    ///
    /// # Panics
    /// Panics if no fetch of the key is in flight.
    pub fn on_fetched(&mut self, key: Key, found: Option<Arc<VersionSet>>) -> Lookup {
        let is_stale = self.fetches.remove(&key).expect("the fetch is in flight");
        if !is_stale {
            let is_suspended = self.suspension.contains(self.config.ring.partition(&key));
            // The memtable holds only complete versions, so that a cache hit can serve any request.
            if !is_suspended && !found.as_deref().is_some_and(VersionSet::is_head) {
                self.memtable.cache(&key, found.as_ref());
            }
            return lookup_result(found);
        }
        self.lookup(&key)
    }

    /// Cancels a failed fetch, so that the next lookup of the key starts a new one.
    pub fn on_fetch_failed(&mut self, key: &Key) {
        self.fetches.remove(key);
    }

    /// Returns whether a WAL write has failed. Records appended after that are dropped and count as failed.
    pub fn wal_failed(&self) -> bool {
        self.log.has_failed()
    }

    /// Adds a record to the WAL queue.
    pub fn append(&mut self, append: Append) {
        self.log.append(append);
    }

    /// Returns the next group commit, unless one is in flight. `new_salt` must return random bits. The caller writes
    /// the bytes durably, and then calls [`Engine::on_written`] or [`Engine::on_write_failed`].
    pub fn next_write(&mut self, new_salt: impl FnOnce() -> SegmentSalt) -> Option<WalWrite> {
        self.log.expand_splices(|key| {
            !self.is_flush_urgent && self.memtable.is_dirty(key) && !self.delta_keys.contains(key)
        });
        let write = self.log.next_write(new_salt)?;
        self.batch_records = write.records;
        self.batch_bytes = write.bytes.len();
        Some(write)
    }

    /// Completes a group commit and makes its records visible to readers. Returns the LSN of the last record. Consumes
    /// `write` to reuse its buffer.
    pub fn on_written(&mut self, write: WalWrite) -> Lsn {
        self.log_bytes += write.bytes.len() as u64;
        self.writes += 1;
        let (appends, through) = self.log.on_written(write);
        self.apply_deltas(&appends);
        for group in appends.chunks(MAX_PREFETCH) {
            self.memtable.prefetch(group.iter().map(|append| &append.key));
            for append in group {
                self.track_splices(append);
                self.apply(append);
            }
        }
        through
    }

    /// Returns the WAL's id and the records of the group commit in flight.
    pub fn writing(&self) -> (LogId, &[Append]) {
        (self.config.log.id, self.log.writing())
    }

    /// Fails a group commit and all queued records. The WAL is never written again, but durable data remains readable
    /// and is still flushed.
    pub fn on_write_failed(&mut self) {
        self.log.on_write_failed();
    }

    /// Returns whether any records are queued or being written.
    pub fn is_writing(&self) -> bool {
        self.log.queued_records() > 0
    }

    /// Returns whether [`Engine::next_segment`] would return a request.
    pub fn needs_segment(&self, now: Instant) -> bool {
        self.log.needs_segment(now)
    }

    /// Returns a request for a new WAL segment, if one is needed. The caller creates it, and then calls
    /// [`Engine::on_segment_ready`] or [`Engine::on_segment_failed`].
    pub fn next_segment(&mut self, now: Instant) -> Option<SegmentRequest> {
        self.log.next_segment(now)
    }

    /// Adds the segment that the caller has created.
    pub fn on_segment_ready(&mut self, spare: SpareSegment) {
        self.log.on_segment_ready(spare);
    }

    /// Records that the segment could not be created. Writes are rejected until a spare segment is available.
    pub fn on_segment_failed(&mut self, now: Instant, error: DiskError) {
        self.log.on_segment_failed(now, error);
    }

    /// Returns the next flush if one is due and none is in flight. The event loop calls this on every iteration, writes
    /// the flush to the LSM tree, and then calls [`Engine::on_flushed`] or [`Engine::on_flush_failed`].
    pub fn next_flush(&mut self, now: Instant) -> Option<Arc<Flush>> {
        self.memtable.evict(0);
        while let Some(block) = self.dedup_blocks.pop_obsolete(now) {
            self.memtable.delete_dedup_block(block);
        }
        if self.unflushed_since.is_none() && !self.unflushed().is_empty() {
            self.unflushed_since = Some(now);
        }
        let Some(frozen) = &mut self.frozen else {
            if !self.is_flush_due(now) {
                return None;
            }
            // A flush would separate a splice from its base. The write after this one has none.
            self.is_flush_urgent = self.log.writing().iter().any(|append| append.splice().is_some());
            return (!self.is_flush_urgent).then(|| self.freeze(now));
        };
        match frozen.state {
            FlushState::Failed { until, .. } if now >= until => {
                frozen.state = FlushState::InFlight;
                Some(frozen.flush.clone())
            }
            FlushState::Failed { .. } | FlushState::InFlight => None,
        }
    }

    /// Requests a flush of everything that is durable now. The checkpoint is complete when [`Engine::flushed_lsn`]
    /// reaches the returned LSN.
    pub fn checkpoint(&mut self) -> Lsn {
        self.checkpoint_lsn = self.log.durable_lsn();
        self.checkpoint_lsn
    }

    /// Returns the LSN of the last durable record.
    pub fn durable_lsn(&self) -> Lsn {
        self.log.durable_lsn()
    }

    /// Returns the LSN of the last record that is in the LSM tree.
    pub fn flushed_lsn(&self) -> Lsn {
        self.flushed_lsn
    }

    /// Completes a flush that the LSM tree has fsynced, and recycles the WAL segments that it covers. The flush must
    /// not be read afterwards.
    ///
    /// # Panics
    /// Panics if no flush is in flight.
    pub fn on_flushed(&mut self) {
        let FrozenFlush { flush, .. } = self.frozen.take().expect("a flush is in flight");
        let (_, position) = flush.position().expect("a frozen flush has a position");
        self.flushed_lsn = position;
        self.log_bytes_frozen = 0;
        self.log.recycle(position);
        self.memtable.on_flushed();
    }

    /// Records a failed flush, which is retried after [`EngineConfig::retry_delay`].
    ///
    /// # Panics
    /// Panics if no flush is in flight.
    pub fn on_flush_failed(&mut self, now: Instant, error: DiskError) {
        let frozen = self.frozen.as_mut().expect("a flush is in flight");
        let until = now + self.config.retry_delay;
        frozen.state = FlushState::Failed { error, until };
    }

    /// Returns up to one page of the unflushed keys in a scan's range, in its order. A key without versions is a
    /// deletion.
    ///
    /// Call this *before* reading the LSM tree, so that a key that is flushed in between is seen twice rather than
    /// missed.
    pub fn scan_unflushed(&mut self, scan: &Scan) -> Vec<UnflushedKey> {
        let frozen = self.frozen.as_ref().map(|frozen| &*frozen.flush);
        let mut page = Scanner::new(scan.mode.clone());
        let mut newer = Vec::new();
        for unflushed in self.memtable.scan_dirty(scan, frozen) {
            let is_full = page.push(unflushed.key.clone(), unflushed.versions.clone()).is_break();
            newer.push(unflushed);
            if is_full {
                break;
            }
        }
        newer
    }

    /// Returns whether a scan is of an empty partition, and its page is the default one. It needs no disk read.
    pub fn is_empty_scan(&self, scan: &Scan) -> bool {
        !matches!(scan.mode, ScanMode::Versions { .. })
            && self.merkle_trees.tree(scan.partition).is_none_or(MerkleTree::is_empty)
    }

    /// Starts a read of a garbage collection queue. The caller completes it by reading the LSM tree.
    pub fn read_queue(&self, range: QueueRange) -> QueueRead {
        let frozen = self.frozen.as_ref().map(|frozen| &frozen.flush.queues);
        QueueRead::new(range, std::iter::once(&self.unflushed().queues).chain(frozen))
    }

    /// Makes the next flush store the time of the garbage collection clock. If `flush` is true, that flush is due
    /// immediately.
    pub fn save_clock(&mut self, time: WallTime, flush: bool) {
        self.clock = Some(time);
        self.needs_clock_flush |= flush;
    }

    /// Returns the time last passed to [`Engine::save_clock`], which may not have been flushed yet.
    pub fn clock(&self) -> Option<WallTime> {
        self.clock
    }

    /// Corrects a partition's Merkle tree after a scrub found that the tree computed from the data (`found`) differs
    /// from the `stored` one. The difference is applied in memory, preserving later writes, and persisted by the next
    /// flush.
    ///
    /// Returns false if the same difference has already been corrected, because a scrub can report it again until the
    /// next flush. Also ignores a suspended partition: its rebuild replaces the tree, or else a later scrub fixes it.
    pub fn correct_merkle_tree(&mut self, partition: Partition, stored: &MerkleTree, found: &MerkleTree) -> bool {
        if self.suspension.contains(partition) {
            return false;
        }
        let difference = stored.summary().root ^ found.summary().root;
        let is_new = self.corrected_trees.insert(partition, difference) != Some(difference);
        if is_new {
            self.merkle_trees.correct(partition, stored, found);
            self.unflushed_trees.insert(partition);
        }
        is_new
    }

    /// Returns the number of keys, tombstones and bytes in the shard's durable data.
    pub fn summary(&self) -> PartitionSummary {
        self.merkle_trees.total()
    }

    /// Returns the number of keys, tombstones and bytes in each non-empty partition.
    pub fn partition_summaries(&self) -> impl Iterator<Item = (Partition, PartitionSummary)> {
        self.merkle_trees.iter().map(|(partition, tree)| (partition, tree.summary()))
    }

    /// Returns the current values of the engine's metrics.
    pub fn stats(&self) -> EngineStats {
        let clean = self.memtable.clean_usage();
        let (segments_used, segments_spare) = self.log.segments();
        EngineStats {
            queue_records: self.log.queued_records(),
            queue_bytes: self.log.queue_bytes(),
            memtable_keys: self.unflushed().len(),
            memtable_bytes: self.unflushed().bytes(),
            frozen_bytes: self.memtable.frozen_bytes(),
            cache_keys: clean.keys,
            cache_bytes: clean.bytes,
            cache_hits: self.cache_hits,
            cache_misses: self.cache_misses,
            log_bytes: self.unflushed_log_bytes(),
            segments_used,
            segments_spare,
            batch_records: self.batch_records,
            batch_bytes: self.batch_bytes,
            writes: self.writes,
            fetches: self.fetches.len(),
        }
    }

    fn unflushed(&self) -> &Flush {
        self.memtable.unflushed()
    }

    /// Applies the records' leaf deltas to the Merkle trees. A single loop lets their CPU cache misses overlap.
    fn apply_deltas(&mut self, appends: &[Append]) {
        for append in appends {
            if let Some(leaf_delta) = append.mutation.leaf_delta() {
                self.merkle_trees.apply_delta(self.config.ring, &append.key, leaf_delta);
            }
        }
    }

    /// Counts the cost of replaying a durable splice, and notes whether one may follow this record.
    fn track_splices(&mut self, append: &Append) {
        let Some(versions) = append.versions() else { return };
        if let Some(splice) = append.splice() {
            self.log_bytes += splice.kept_bytes() as u64 / KEPT_BYTES_PER_LOG_BYTE
                + LOG_BYTES_PER_KEPT_VERSION * (versions.as_slice().len() as u64 - 1);
        }
        if append.is_delta_of_fields() {
            self.delta_keys.insert(append.key.clone());
        } else {
            self.delta_keys.remove(&append.key);
        }
    }

    /// Makes a durable record visible to readers.
    fn apply(&mut self, Append { lsn, key, mutation }: &Append) {
        let record = BlockId { log: self.config.log.id, lsn: *lsn };
        self.memtable.add_dedup_entries(record, key, mutation.replaced());
        match mutation {
            Mutation::Merge { merged, leaf_delta, .. } => self.apply_versions(key, Some(merged), *leaf_delta),
            Mutation::Ingest(ingest) => self.apply_ingest(record, ingest),
            Mutation::Remove { leaf_delta, .. } => self.apply_versions(key, None, *leaf_delta),
            Mutation::Replaced(_) => {}
            Mutation::Hint(hint) => self.memtable.add_hint(key, *hint),
            Mutation::HintDelivered { target } => self.memtable.delete_hint(key, *target),
            Mutation::Acceptor(partition, record) => self.memtable.put_acceptor(*partition, *record),
        }
    }

    /// Makes a key's new durable versions visible to readers, and invalidates any fetch of it.
    fn apply_versions(&mut self, key: &Key, versions: Option<&Arc<VersionSet>>, leaf_delta: LeafDelta) {
        if let Some(is_stale) = self.fetches.get_mut(key) {
            *is_stale = true;
        }
        self.memtable.update_gc_queue_entry(key, leaf_delta, versions.map(Arc::as_ref));
        self.memtable.update_values_entry(key, leaf_delta, versions.map(Arc::as_ref), self.config.min_large_set_bytes);
        self.memtable.put(key, versions);
    }

    /// Makes ingested keys visible to readers, and invalidates any fetches of them.
    fn apply_ingest(&mut self, record: BlockId, ingest: &Ingest) {
        for (key, is_stale) in &mut self.fetches {
            *is_stale |= ingest.run.find(self.config.ring, key).is_some();
        }
        self.merkle_trees.add_tree(ingest.run.partition(), &ingest.tree);
        self.memtable.ingest(record, ingest, self.config.min_large_set_bytes);
    }

    fn flush_age(&self) -> Duration {
        let removed_bytes = self.flushed_data_bytes.saturating_sub(self.merkle_trees.total().bytes);
        if self.is_out_of_space() {
            FLUSH_AGE_WHEN_FULL
        } else if self.dead_keys.needs_flush {
            FLUSH_AGE_WITH_DEAD_KEYS.min(self.config.flush_age)
        } else if removed_bytes >= MIN_SHRINK_BYTES.max(self.flushed_data_bytes / SHRINK_DIVISOR) {
            FLUSH_AGE_WHEN_SHRINKING.min(self.config.flush_age)
        } else {
            self.config.flush_age
        }
    }

    fn is_flush_due(&self, now: Instant) -> bool {
        let is_old = self.unflushed_since.is_some_and(|since| now.since(since) >= self.flush_age());
        // If no segment can be created, a flush helps by recycling the segments that it covers.
        let needs_segments = self.log.segment_failure() == Some(DiskError::Full) && !self.unflushed().is_empty();
        is_old
            || needs_segments
            || self.is_flush_urgent
            || !self.unflushed_trees.is_empty()
            || self.needs_clock_flush
            || self.unflushed().bytes() >= self.config.flush_bytes
            || self.log_bytes >= self.max_log_bytes()
            || self.flushed_lsn < self.checkpoint_lsn
    }

    fn freeze(&mut self, now: Instant) -> Arc<Flush> {
        let mut flush = self.memtable.freeze(self.config.log.id, self.log.durable_lsn());
        let changed: BTreeSet<Partition> =
            flush.partitions().chain(std::mem::take(&mut self.unflushed_trees)).collect();
        for partition in changed {
            let tree = self.merkle_trees.tree(partition).expect("a modified partition has a Merkle tree");
            flush.put_merkle_tree(partition, tree);
        }
        for (block, operations) in flush.dedup_blocks() {
            self.dedup_blocks.push(now, block, operations);
        }
        if let Some(time) = self.clock {
            flush.set_clock(time);
        }
        self.needs_clock_flush = false;
        let flush = Arc::new(flush);
        self.unflushed_since = None;
        self.flushed_data_bytes = self.merkle_trees.total().bytes;
        self.is_flush_urgent = false;
        self.delta_keys.clear();
        self.dead_keys.needs_flush = false;
        self.log_bytes_frozen = std::mem::take(&mut self.log_bytes);
        self.frozen = Some(FrozenFlush { flush: flush.clone(), state: FlushState::InFlight });
        flush
    }

    /// Returns the size of the WAL that crash recovery would replay, in bytes.
    fn unflushed_log_bytes(&self) -> u64 {
        self.log_bytes + self.log_bytes_frozen
    }

    /// Returns an upper bound on the bytes that crash recovery would flush. It can be far below the size of the WAL,
    /// which also holds padding and overwritten versions.
    pub fn unflushed_data_bytes(&self) -> u64 {
        self.unflushed_log_bytes().min(self.unflushed().bytes() + self.memtable.frozen_bytes())
    }

    fn flush_hit_full_disk(&self) -> bool {
        let state = self.frozen.as_ref().map(|frozen| frozen.state);
        matches!(state, Some(FlushState::Failed { error: DiskError::Full, .. }))
    }
}

impl LocalStore for Engine {
    #[inline]
    fn get(&mut self, key: &Key) -> Cached {
        let cached = match self.memtable.get(key) {
            Cached::Miss if self.is_absent_from_lsm(key) => Cached::Hit(None),
            cached => cached,
        };
        self.cache_hits += u64::from(matches!(cached, Cached::Hit(_)));
        cached
    }

    #[inline]
    fn merkle_trees(&self) -> &MerkleTrees {
        &self.merkle_trees
    }

    /// Checks whether a write to a partition may be accepted. Deletes are admitted even on a full disk, because they
    /// may use the disk space reserve.
    fn admit_to(
        &self,
        partition: impl FnOnce() -> Partition,
        is_delete: impl FnOnce() -> bool,
    ) -> Result<(), AdmissionError> {
        self.admit_write(is_delete)?;
        if self.suspension.is_empty() {
            return Ok(());
        }
        let partition = partition();
        if self.suspension.contains(partition) { Err(AdmissionError::Corrupt(partition)) } else { Ok(()) }
    }

    #[inline]
    fn room(&self) -> u64 {
        match self.check_disk() {
            Ok(()) => self.backlog_levels().into_iter().fold(u64::MAX, |room, (held, max)| room.min(max - held)),
            Err(AdmissionError::Overloaded { .. }) => 0,
            // Waiting does not help a disk that has failed or filled up.
            Err(_) => u64::MAX,
        }
    }
}

fn lookup_result(versions: StoredVersions) -> Lookup {
    versions.map_or(Lookup::Absent, Lookup::Found)
}

#[cfg(test)]
mod tests;
