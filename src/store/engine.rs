//! The store of one core, as a pure state machine. The engine decides what is read, written and kept in memory. The
//! runtime does the disk I/O.
//!
//! ```text
//!           append          next_write, on_written           next_flush                 on_flushed
//!  shard ----------> queue ------------------------> memtable ------------> frozen flush ------------> LSM tree
//!                   of the log
//! ```
//!
//! Readers see the newest *durable* state of a key. The memtable has that state, or else the LSM tree. The shard keeps
//! the newest *appended* state.
//!
//! The engine never serves a state that a durable one has replaced, even if a fetch began before and ends after. It
//! never reuses a log segment before the LSM tree has all of its records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::causality::VersionSet;
use sloop_protocol::gc_queue::QueueRange;
use sloop_protocol::ids::Lsn;
use sloop_protocol::io::{Append, Cached, Mutation, Scan, ScanMode};
use sloop_protocol::merkle::{LeafDelta, MerkleTree, MerkleTrees, PartitionSummary};
use sloop_protocol::scan::Scanner;
use sloop_protocol::store::{AdmissionError, LocalStore};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Key, WallTime};

use super::dedup::{BlockId, InheritedBlocks, StoredBlocks};
use super::gc_queue::QueueRead;
use super::memtable::{MAX_PREFETCH, Memtable};
use super::wal::log::WalConfig;
use super::wal::{SegmentRequest, SegmentSalt, SpareSegment, Wal, WalWrite};
use crate::DiskError;
use crate::memtable::flush::{Flush, StoredVersions, UnflushedKey};

mod admission;

/// Age at which the memtable is flushed while the disk is full. Compaction can only act on deletes that are flushed.
const FLUSH_AGE_WHEN_FULL: Duration = Duration::from_secs(2);

/// Limits of a core's store. `memory` is divided among the first three (docs/STORAGE.md).
#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    /// Writes are refused while queue, memtable and frozen flush hold this many bytes together.
    pub max_memtable_bytes: u64,
    /// Writes are refused while the queue of the log holds this many bytes, because the disk does not keep up.
    pub max_queue_bytes: u64,
    /// Bytes that the memtable may hold, with the clean entries that it caches. Dirty entries alone may take more.
    pub cache_bytes: u64,
    /// A flush begins when the unflushed entries take this many bytes.
    pub flush_bytes: u64,
    /// A flush begins when the unflushed entries are this old, so that an idle node has little to replay.
    pub flush_age: Duration,
    /// A flush begins after this many bytes of log, also if they overwrite only a few keys. A restart replays a few
    /// times as much at most.
    pub max_log_bytes: u64,
    /// Maximum number of replaced operations that the shard remembers. The LSM tree keeps at least as many.
    pub dedup_capacity: u32,
    /// Delay before a failed flush is tried again.
    pub retry_delay: Duration,
    /// Ring of the cluster, which maps keys to partitions.
    pub ring: Ring,
    /// Random bits for the hash of the memtable. Clients must not know them.
    pub seed: u64,
    /// Settings of the write-ahead log.
    pub log: WalConfig,
}

/// Where a key's newest durable state is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// In memory.
    Found(Arc<VersionSet>),
    /// Nowhere: the key has no set.
    Absent,
    /// In the LSM tree. A fetch is already in flight, and its result answers this look-up too.
    Fetching,
    /// In the LSM tree. The caller fetches it, and reports with [`Engine::on_fetched`] or [`Engine::on_fetch_failed`].
    Fetch,
}

/// Numbers for the metrics of a core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct EngineStats {
    /// Records in the queue of the log, with those of the log write in flight.
    pub queue_records: usize,
    /// Bytes of memory that these records take.
    pub queue_bytes: u64,
    /// Keys, hints and blocks of operations in the memtable that no flush has taken yet.
    pub memtable_keys: usize,
    /// Bytes of memory that these entries take.
    pub memtable_bytes: u64,
    /// Bytes of memory that the frozen flush takes.
    pub frozen_bytes: u64,
    /// Keys whose state is cached: the LSM tree has it too.
    pub cache_keys: usize,
    /// Bytes of memory that cached keys take.
    pub cache_bytes: u64,
    /// Look-ups that memory answered, since the start.
    pub cache_hits: u64,
    /// Look-ups that needed the LSM tree, since the start.
    pub cache_misses: u64,
    /// Bytes of log that a restart would replay.
    pub log_bytes: u64,
    /// Segments that hold records.
    pub segments_used: usize,
    /// Segments that are ready for use.
    pub segments_spare: usize,
    /// Records in the last log write.
    pub batch_records: usize,
    /// Bytes of the last log write.
    pub batch_bytes: usize,
    /// Log writes that have succeeded, since the start.
    pub writes: u64,
    /// Fetches in flight.
    pub fetches: usize,
}

/// The store of one core.
pub struct Engine {
    config: EngineConfig,
    log: Wal,
    memtable: Memtable,
    dedup_blocks: StoredBlocks,
    /// Merkle trees of all durable data of the core.
    merkle_trees: MerkleTrees,
    /// Partitions whose Merkle tree was wrong and is corrected. The value is the XOR of the wrong root and the right
    /// one.
    corrected_trees: BTreeMap<Partition, u64>,
    /// The partitions of `corrected_trees` whose tree is in no flush yet.
    unflushed_trees: BTreeSet<Partition>,
    /// The time of the garbage collection clock, which every flush stores, and whether it needs a flush of its own.
    clock: Option<WallTime>,
    is_clock_due: bool,
    /// Partitions that take no writes, because the next start will leave them out.
    corrupt_partitions: BTreeSet<Partition>,
    /// This core's share of the disk space that puts may still use, in bytes.
    headroom: u64,
    /// When the engine first saw unflushed entries in the memtable.
    unflushed_since: Option<Instant>,
    /// Whether the next flush starts as soon as possible, whatever its size.
    is_flush_urgent: bool,
    frozen: Option<FrozenFlush>,
    cache_hits: u64,
    cache_misses: u64,
    /// Fetches in flight. True if a newer state of the key became durable since the fetch began.
    fetches: BTreeMap<Key, bool>,
    /// The last record that the LSM tree has.
    flushed_lsn: Lsn,
    /// A flush begins as soon as possible while `position` is below this record.
    checkpoint_lsn: Lsn,
    /// Bytes of log since the last freeze, and bytes of log that the frozen flush covers.
    log_bytes: u64,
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
    /// Creates the store of a core with an empty log. The LSM tree must have everything of earlier logs. `merkle_trees`
    /// are those of the core's partitions.
    pub fn new(config: EngineConfig, spares: Vec<SpareSegment>, merkle_trees: MerkleTrees) -> Engine {
        assert!(config.flush_bytes <= config.max_memtable_bytes, "a flush fits into the memtable");
        Engine {
            log: Wal::new(config.log, spares),
            memtable: Memtable::new(config.ring, config.cache_bytes, config.seed),
            dedup_blocks: StoredBlocks::new(config.dedup_capacity),
            merkle_trees,
            corrected_trees: BTreeMap::new(),
            corrupt_partitions: BTreeSet::new(),
            unflushed_trees: BTreeSet::new(),
            clock: None,
            is_clock_due: false,
            headroom: u64::MAX,
            unflushed_since: None,
            is_flush_urgent: false,
            frozen: None,
            cache_hits: 0,
            cache_misses: 0,
            fetches: BTreeMap::new(),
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

    /// Makes this core delete the blocks of replaced operations that earlier starts have written. Obsolete ones are
    /// deleted at once, so that they do not pile up on a node that keeps restarting.
    pub fn inherit_dedup_blocks(&mut self, now: Instant, blocks: InheritedBlocks) {
        for block in self.dedup_blocks.inherit(now, blocks) {
            self.memtable.delete_dedup_block(block);
            self.is_flush_urgent = true;
        }
    }

    /// Loads what look-ups of the first [`MAX_PREFETCH`] keys will read into the CPU caches. Changes no state.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        self.memtable.prefetch(keys);
    }

    /// Returns where the newest durable state of a key is.
    pub fn lookup(&mut self, key: &Key) -> Lookup {
        if let Cached::Hit(set) = self.get(key) {
            return lookup_result(set);
        }
        self.cache_misses += 1;
        if self.fetches.contains_key(key) {
            return Lookup::Fetching;
        }
        self.fetches.insert(key.clone(), false);
        Lookup::Fetch
    }

    /// Ends a fetch: the LSM tree had `found`. Returns the newest durable state, which may be newer than `found`.
    /// Returns [`Lookup::Fetch`] if only the LSM tree has that state by now: the caller fetches the key again.
    ///
    /// # Panics
    /// If no fetch of the key is in flight.
    pub fn on_fetched(&mut self, key: Key, found: Option<Arc<VersionSet>>) -> Lookup {
        let overtaken = self.fetches.remove(&key).expect("a fetch that ends was in flight");
        if !overtaken {
            self.memtable.cache(&key, found.as_ref());
            return lookup_result(found);
        }
        self.lookup(&key)
    }

    /// Ends a failed fetch. The next look-up of the key asks for another one.
    pub fn on_fetch_failed(&mut self, key: &Key) {
        self.fetches.remove(key);
    }

    /// Whether a log write has failed. Records that are appended after that are dropped, and count as failed.
    pub fn wal_failed(&self) -> bool {
        self.log.has_failed()
    }

    /// Adds a record to the queue of the log.
    pub fn append(&mut self, append: Append) {
        self.log.append(append);
    }

    /// Returns the next group commit, unless a log write is in flight. `life` draws 64 random bits. The caller writes
    /// the bytes, and reports with [`Engine::on_written`] or [`Engine::on_write_failed`].
    pub fn next_write(&mut self, life: impl FnOnce() -> SegmentSalt) -> Option<WalWrite> {
        let write = self.log.next_write(life)?;
        self.batch_records = write.records;
        self.batch_bytes = write.bytes.len();
        Some(write)
    }

    /// Ends a log write: its records are durable, and readers see them. Returns the last of these records. Takes the
    /// write back to reuse its buffer.
    pub fn on_written(&mut self, write: WalWrite) -> Lsn {
        self.log_bytes += write.bytes.len() as u64;
        self.writes += 1;
        let (appends, through) = self.log.on_written(write);
        self.apply_deltas(&appends);
        for group in appends.chunks(MAX_PREFETCH) {
            self.memtable.prefetch(group.iter().map(|append| &append.key));
            group.iter().for_each(|append| self.apply(append));
        }
        through
    }

    /// Ends a failed log write. All queued records fail, and the log is never written again. Durable data stays
    /// readable, and is still flushed.
    pub fn on_write_failed(&mut self) {
        self.log.on_write_failed();
    }

    /// Whether records wait for the log, or are being written.
    pub fn is_writing(&self) -> bool {
        0 < self.log.queued()
    }

    /// Whether [`Engine::next_segment`] returns a segment.
    pub fn needs_segment(&self, now: Instant) -> bool {
        self.log.needs_segment(now)
    }

    /// Returns a log segment to create now. The caller reports with [`Engine::on_segment_ready`] or
    /// [`Engine::on_segment_failed`].
    pub fn next_segment(&mut self, now: Instant) -> Option<SegmentRequest> {
        self.log.next_segment(now)
    }

    /// Adds the segment that the caller has created.
    pub fn on_segment_ready(&mut self, spare: SpareSegment) {
        self.log.on_segment_ready(spare);
    }

    /// Notes that the segment could not be created. Writes are refused until there is a free segment.
    pub fn on_segment_failed(&mut self, now: Instant, error: DiskError) {
        self.log.on_segment_failed(now, error);
    }

    /// Returns the next flush if one is due and none is in flight. The runtime calls this at every turn. It writes the
    /// flush to the LSM tree, and reports with [`Engine::on_flushed`] or [`Engine::on_flush_failed`].
    pub fn next_flush(&mut self, now: Instant) -> Option<Arc<Flush>> {
        self.memtable.evict(0);
        while let Some(block) = self.dedup_blocks.pop_obsolete(now) {
            self.memtable.delete_dedup_block(block);
        }
        if self.unflushed_since.is_none() && !self.unflushed().is_empty() {
            self.unflushed_since = Some(now);
        }
        let Some(frozen) = &mut self.frozen else {
            return self.is_flush_due(now).then(|| self.freeze(now));
        };
        match frozen.state {
            FlushState::Failed { until, .. } if until <= now => {
                frozen.state = FlushState::InFlight;
                Some(frozen.flush.clone())
            }
            FlushState::Failed { .. } | FlushState::InFlight => None,
        }
    }

    /// Makes the engine flush everything that is durable now, whatever its size. The LSM tree has it when
    /// [`Engine::flushed_lsn`] reaches the returned record.
    pub fn checkpoint(&mut self) -> Lsn {
        self.checkpoint_lsn = self.log.durable_lsn();
        self.checkpoint_lsn
    }

    /// The last durable record.
    pub fn durable_lsn(&self) -> Lsn {
        self.log.durable_lsn()
    }

    /// The last record that the LSM tree has.
    pub fn flushed_lsn(&self) -> Lsn {
        self.flushed_lsn
    }

    /// Ends a flush: the LSM tree has it durably. Nobody may read the sets of the flush from now on.
    ///
    /// # Panics
    /// If no flush is in flight.
    pub fn on_flushed(&mut self) {
        let FrozenFlush { flush, .. } = self.frozen.take().expect("a flush that ends was in flight");
        let (_, position) = flush.position().expect("a frozen flush has a position");
        self.flushed_lsn = position;
        self.log_bytes_frozen = 0;
        self.log.recycle(position);
        self.memtable.on_flushed();
    }

    /// Ends a failed flush. The engine returns the same flush again after [`EngineConfig::retry_delay`].
    ///
    /// # Panics
    /// If no flush is in flight.
    pub fn on_flush_failed(&mut self, now: Instant, error: DiskError) {
        let frozen = self.frozen.as_mut().expect("a flush that ends was in flight");
        let until = now + self.config.retry_delay;
        frozen.state = FlushState::Failed { error, until };
    }

    /// Returns the sets that the LSM tree may lack for a page of a scan, by key: all of them, or enough to fill the
    /// page. A key without a set is to be deleted from the LSM tree.
    ///
    /// Call this *before* reading the LSM tree. Then a key that is flushed in between appears in both, and never in
    /// neither.
    pub fn scan_unflushed(&mut self, scan: &Scan) -> Vec<UnflushedKey> {
        let frozen = self.frozen.as_ref().map(|frozen| &*frozen.flush);
        let mut page = Scanner::new(scan.mode.clone());
        let mut newer = Vec::new();
        for state in self.memtable.scan_dirty(scan, frozen) {
            let is_full = page.push(state.key.clone(), state.versions.clone()).is_break();
            newer.push(state);
            if is_full {
                break;
            }
        }
        newer
    }

    /// Whether a scan is for a listing of a partition without keys, so that its page is empty without any read.
    pub fn is_empty_listing(&self, scan: &Scan) -> bool {
        matches!(scan.mode, ScanMode::WithoutValues { .. })
            && self.merkle_trees.tree(scan.partition).is_none_or(MerkleTree::is_empty)
    }

    /// Starts a read of a garbage collection queue. The caller completes it with the LSM tree.
    pub fn read_queue(&self, range: QueueRange) -> QueueRead {
        let frozen = self.frozen.as_ref().map(|frozen| &frozen.flush.queues);
        QueueRead::new(range, std::iter::once(&self.unflushed().queues).chain(frozen))
    }

    /// Makes the next flush store the time of the garbage collection clock. With `flush`, that flush is due now.
    pub fn save_clock(&mut self, time: WallTime, flush: bool) {
        self.clock = Some(time);
        self.is_clock_due |= flush;
    }

    /// The last time of [`Engine::save_clock`], which the LSM tree may lack.
    pub fn clock(&self) -> Option<WallTime> {
        self.clock
    }

    /// The LSM tree has `stored` as the Merkle tree of a partition, but the tree of its sets is `found`. Corrects the
    /// tree in memory, which may have grown since, and in the LSM tree with the next flush. Returns false for a
    /// second report of the same mistake: it may be from before that flush, and another correction would be wrong.
    pub fn correct_merkle_tree(&mut self, partition: Partition, stored: &MerkleTree, found: &MerkleTree) -> bool {
        let mistake = stored.summary().root ^ found.summary().root;
        let is_new = self.corrected_trees.insert(partition, mistake) != Some(mistake);
        if is_new {
            self.merkle_trees.correct(partition, stored, found);
            self.unflushed_trees.insert(partition);
        }
        is_new
    }

    /// Number of keys and tombstones, and bytes, of all durable data of the core.
    pub fn summary(&self) -> PartitionSummary {
        self.merkle_trees.total()
    }

    /// The same for each partition that holds any data.
    pub fn partition_summaries(&self) -> impl Iterator<Item = (Partition, PartitionSummary)> {
        self.merkle_trees.iter().map(|(partition, tree)| (partition, tree.summary()))
    }

    /// Numbers for the metrics.
    pub fn stats(&self) -> EngineStats {
        let clean = self.memtable.clean();
        let (segments_used, segments_spare) = self.log.segments();
        EngineStats {
            queue_records: self.log.queued(),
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

    /// Applies the leaf deltas of records to the Merkle trees, in one loop, so that their cache misses overlap.
    fn apply_deltas(&mut self, appends: &[Append]) {
        for append in appends {
            if let Some(shift) = append.mutation.leaf_delta() {
                self.merkle_trees.apply_delta(self.config.ring, &append.key, shift);
            }
        }
    }

    /// Makes a durable record visible to readers.
    fn apply(&mut self, Append { lsn: id, key, mutation: change }: &Append) {
        self.memtable.add_operations(BlockId { log: self.config.log.id, lsn: *id }, key, change.replaced());
        match change {
            Mutation::Merge { merged: state, leaf_delta: shift, .. } => self.apply_versions(key, Some(state), *shift),
            Mutation::Remove { leaf_delta: shift } => self.apply_versions(key, None, *shift),
            Mutation::Replaced(_) => {}
            Mutation::Hint(hint) => self.memtable.add_hint(key, *hint),
            Mutation::HintDelivered { target } => self.memtable.delete_hint(key, *target),
        }
    }

    /// Makes a durable state of a key visible to readers.
    fn apply_versions(&mut self, key: &Key, state: Option<&Arc<VersionSet>>, shift: LeafDelta) {
        if let Some(overtaken) = self.fetches.get_mut(key) {
            *overtaken = true;
        }
        self.memtable.requeue(key, shift, state.map(Arc::as_ref));
        self.memtable.put(key, state);
    }

    fn is_flush_due(&self, now: Instant) -> bool {
        let age_max = if self.is_out_of_space() { FLUSH_AGE_WHEN_FULL } else { self.config.flush_age };
        let old = self.unflushed_since.is_some_and(|since| age_max <= now.since(since));
        // If no segment can be created, a flush makes room: it frees the segments that it covers.
        let cramped = self.log.segment_failure() == Some(DiskError::Full) && !self.unflushed().is_empty();
        old || cramped
            || self.is_flush_urgent
            || !self.unflushed_trees.is_empty()
            || self.is_clock_due
            || self.config.flush_bytes <= self.unflushed().bytes()
            || self.max_log_bytes() <= self.log_bytes
            || self.flushed_lsn < self.checkpoint_lsn
    }

    fn freeze(&mut self, now: Instant) -> Arc<Flush> {
        let mut flush = self.memtable.freeze(self.config.log.id, self.log.durable_lsn());
        let changed: BTreeSet<Partition> =
            flush.partitions().chain(std::mem::take(&mut self.unflushed_trees)).collect();
        for partition in changed {
            flush.put_merkle_tree(
                partition,
                self.merkle_trees.tree(partition).expect("a partition with changed sets has a Merkle tree"),
            );
        }
        for (block, operations) in flush.dedup_blocks() {
            self.dedup_blocks.push(now, block, operations);
        }
        if let Some(time) = self.clock {
            flush.set_clock(time);
        }
        self.is_clock_due = false;
        let flush = Arc::new(flush);
        self.unflushed_since = None;
        self.is_flush_urgent = false;
        self.log_bytes_frozen = std::mem::take(&mut self.log_bytes);
        self.frozen = Some(FrozenFlush { flush: flush.clone(), state: FlushState::InFlight });
        flush
    }

    fn unflushed_log_bytes(&self) -> u64 {
        self.log_bytes + self.log_bytes_frozen
    }

    fn flush_hit_full_disk(&self) -> bool {
        let state = self.frozen.as_ref().map(|frozen| frozen.state);
        matches!(state, Some(FlushState::Failed { error: DiskError::Full, .. }))
    }
}

impl LocalStore for Engine {
    #[inline]
    fn get(&mut self, key: &Key) -> Cached {
        let held = self.memtable.get(key);
        self.cache_hits += u64::from(matches!(held, Cached::Hit(_)));
        held
    }

    #[inline]
    fn merkle_trees(&self) -> &MerkleTrees {
        &self.merkle_trees
    }

    /// Deletes may use the reserve of the disk.
    fn admit_to(
        &self,
        partition: impl FnOnce() -> Partition,
        is_delete: impl FnOnce() -> bool,
    ) -> Result<(), AdmissionError> {
        self.admit_write(is_delete)?;
        if self.corrupt_partitions.is_empty() {
            return Ok(());
        }
        let partition = partition();
        if self.corrupt_partitions.contains(&partition) { Err(AdmissionError::Corrupt(partition)) } else { Ok(()) }
    }
}

fn lookup_result(set: StoredVersions) -> Lookup {
    set.map_or(Lookup::Absent, Lookup::Found)
}

#[cfg(test)]
mod tests;
