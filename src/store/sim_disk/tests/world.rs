//! A node with one to three shards and up to eight LSM trees on a simulated disk, driven by a seed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_replication::causality::{
    Context, CreatedVersion, Operation, OperationHash, Replacement, Supersedes, VersionSet, Write,
};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::store::{AdmissionError, LocalStore};
use sloop_replication::io::{Append, Hint, Mutation};
use sloop_replication::merkle::{LEAVES_PER_TREE, LeafDelta, MerkleTrees, PartitionSummary};
use sloop_wire::ring::{Partition, ShardMap};
use sloop_wire::types::{ActorId, CoreId, Dot, Instant, Key, NodeId, OperationId, Value, WallTime};

use super::model::{Appended, Contents, Model};
use super::{Coverage, KEYS, NODES, ring};
use crate::engine::{Engine, EngineConfig, Lookup};
use crate::fixtures::{MIN_LARGE_SET_BYTES, recovery_config};
use crate::keyspace::PartitionKey;
use crate::memtable::flush::Flush;
use crate::recovery::CorruptPartitions;
use crate::recovery::incremental::{ReplayBatch, ReplaySegment};
use crate::sim_disk::{Rng, SimDisk, SimLsm};
use crate::wal::log::WalConfig;
use crate::wal::record::{DELIVERED, DELTA, DROP, HINT};
use crate::wal::segment::{BLOCK, HeaderError, SegmentHeader};
use crate::wal::{
    Replay, ReplayError, SegmentFile, SegmentId, SegmentSalt, SpareSegment, WalWrite, check_log_ends, replay,
};
use crate::{DiskError, FlushedPositions, TreeMap};

/// A node, and the model that checks it.
pub(super) struct World {
    pub(super) coverage: Coverage,
    rng: Rng,
    pub(super) disk: SimDisk,
    pub(super) disk_ignores_fsync: bool,
    /// Whether recovery deletes the segments that it has flushed.
    pub(super) is_short_of_space: bool,
    pub(super) tree: SimLsm,
    pub(super) now: Instant,
    start: u64,
    pub(super) shards: Vec<TestShard>,
    segments: u32,
    salt: u64,
    /// The latest appended versions of each key, as a shard would track them.
    latest: BTreeMap<Key, Arc<VersionSet>>,
    /// Each key's versions on another replica.
    remote: BTreeMap<Key, Arc<VersionSet>>,
    pub(super) model: Model,
    created: u64,
}

pub(super) struct TestShard {
    pub(super) engine: Engine,
    writing: Option<WalWrite>,
    preparing: Option<SpareSegment>,
    pub(super) flushing: bool,
    segments_seen: Vec<SegmentId>,
    fetches: BTreeMap<Key, Option<Arc<VersionSet>>>,
    appended: Lsn,
    durable: Lsn,
    /// The highest LSN that batch headers on disk mark as durable, which covers everything before the last write.
    marked_durable: Lsn,
}

fn random_error(rng: &mut Rng) -> DiskError {
    if rng.percent(50) { DiskError::Full } else { DiskError::Io }
}

fn partitions() -> impl Iterator<Item = Partition> {
    (0..ring().partitions()).map(Partition)
}

/// Builds the Merkle trees for this data.
fn build_merkle_trees(data: &BTreeMap<Key, Arc<VersionSet>>) -> MerkleTrees {
    let mut merkle_trees = MerkleTrees::default();
    for (key, versions) in data {
        merkle_trees.add_key(ring(), key, versions);
    }
    merkle_trees
}

/// Returns the contents of all Merkle trees, treating a missing tree as empty.
fn merkle_contents(merkle_trees: &MerkleTrees) -> Vec<(PartitionSummary, [u64; LEAVES_PER_TREE])> {
    let leaves = |partition| merkle_trees.tree(partition).map_or([0; LEAVES_PER_TREE], |tree| *tree.leaves());
    partitions().map(|partition| (merkle_trees.summary(partition), leaves(partition))).collect()
}

/// Size of a recovery batch: enough for about 25 records.
const BATCH_BYTES: u64 = 12_000;

/// Returns the segments of all open WALs, in replay order.
fn replay_segments(files: &[SegmentFile], positions: &FlushedPositions) -> Vec<ReplaySegment> {
    let head = |file: &SegmentFile| SegmentFile { id: file.id, bytes: file.bytes.slice(..BLOCK.min(file.bytes.len())) };
    let is_open = |head: &SegmentFile| match SegmentHeader::read(&head.bytes) {
        Ok(header) => !positions.is_closed(header.log),
        Err(error) => error != HeaderError::Blank,
    };
    ReplaySegment::plan(files.iter().map(head).filter(is_open).collect())
}

fn bytes(files: &[SegmentFile], segment: &ReplaySegment) -> Bytes {
    files.iter().find(|file| file.id == segment.segment).unwrap().bytes.clone()
}

/// Replays the segments one at a time, and returns the resulting positions.
fn replay_incrementally(
    replay_segments: &[ReplaySegment],
    files: &[SegmentFile],
    mut positions: FlushedPositions,
) -> Result<FlushedPositions, ReplayError> {
    for segment in replay_segments {
        segment.replay(bytes(files, segment), &mut positions)?;
    }
    Ok(positions)
}

/// Returns the positions after all replayed records have been flushed.
fn positions_after(replayed: &Replay, mut positions: FlushedPositions) -> FlushedPositions {
    for (log, records) in &replayed.logs {
        if let Some(last) = records.last() {
            positions.by_shard.insert(log.core, (log.start, last.raw.lsn));
        }
    }
    positions
}

/// The actor of the other replica.
const REMOTE_ACTOR: ActorId = ActorId(u64::MAX);

impl World {
    pub(super) fn new(seed: u64, coverage: Coverage) -> World {
        let mut world = World {
            coverage,
            rng: Rng::new(seed),
            disk: SimDisk::default(),
            disk_ignores_fsync: false,
            is_short_of_space: false,
            tree: SimLsm::new(TreeMap { count: [1, 3, 8, 8][(seed % 4) as usize], salt: seed }),
            now: Instant(0),
            start: 0,
            shards: Vec::new(),
            segments: 0,
            salt: 0,
            latest: BTreeMap::new(),
            remote: BTreeMap::new(),
            model: Model::default(),
            created: 0,
        };
        world.recover().unwrap();
        world
    }

    /// Boots the node: replays and flushes the WALs of the last boot, and starts new ones.
    pub(super) fn recover(&mut self) -> Result<(), ReplayError> {
        loop {
            self.start += 1;
            let files = self.disk.files();
            let positions = self.tree.flushed_positions();
            let replay_segments = replay_segments(&files, &positions);
            let incremental = replay_incrementally(&replay_segments, &files, positions.clone());
            // Replaying segment by segment must give the same result as replaying everything, even after a bit flip.
            let replayed = replay(&files, &positions).inspect_err(|_| assert!(incremental.is_err()))?;
            let ends = incremental.unwrap();
            assert_eq!(ends, positions_after(&replayed, positions.clone()));
            check_log_ends(&ends)?;
            let mut ahead = replayed.logs.keys().map(|log| positions.trees_ahead(*log));
            self.coverage.incomplete_flushes += usize::from(ahead.any(|trees| !trees.is_empty()));
            self.coverage.tails += replayed.torn_tails.len();
            for logged in replayed.logs.values().flatten() {
                self.coverage.replayed += 1;
                self.coverage.merges_replayed += usize::from(logged.raw.kind == DELTA);
                self.coverage.drops_replayed += usize::from(logged.raw.kind == DROP);
                self.coverage.hints_replayed += usize::from(matches!(logged.raw.kind, HINT | DELIVERED));
            }
            if self.flush_logs(&replay_segments, &files, positions) {
                break;
            }
            self.coverage.crashes_in_recovery += 1;
            self.crash();
        }
        self.disk.sync();
        self.check_against_model();
        self.start_engines();
        Ok(())
    }

    /// Flushes the contents of the WALs and closes them. Returns false if a simulated crash interrupted this.
    fn flush_logs(
        &mut self,
        replay_segments: &[ReplaySegment],
        files: &[SegmentFile],
        mut positions: FlushedPositions,
    ) -> bool {
        for segment in replay_segments {
            let replayed = segment.replay(bytes(files, segment), &mut positions).unwrap();
            for batch in
                ReplayBatch::split(replayed, &self.tree.flushed_positions(), ring(), self.tree.tree_map(), BATCH_BYTES)
            {
                let merkle_trees = self.tree.merkle_trees();
                let read_versions = |key: &Key| self.tree.get(&PartitionKey::of(ring(), key));
                let read_merkle_tree = |partition| Ok(merkle_trees.tree(partition).cloned());
                let mut corrupt = CorruptPartitions::default();
                let flush = batch.recover(recovery_config(), &mut corrupt, read_versions, read_merkle_tree).unwrap();
                self.tree.start_flush(Arc::new(flush));
                if self.rng.percent(10) {
                    return false;
                }
                self.tree.finish_flushes();
            }
            if self.is_short_of_space && segment.is_sealed {
                self.disk.remove_segment(segment.segment);
                self.coverage.segments_deleted += 1;
            }
        }
        let mut closing = Flush::default();
        closing.close_logs_before(self.start);
        self.tree.start_flush(Arc::new(closing));
        if self.rng.percent(15) {
            return false;
        }
        self.tree.finish_flushes();
        true
    }

    fn start_engines(&mut self) {
        let count = self.rng.below(3) + 1;
        self.salt = self.start;
        let mut spares: Vec<Vec<SpareSegment>> = vec![Vec::new(); count];
        for (index, file) in self.disk.files().into_iter().enumerate() {
            spares[index % count].extend(SpareSegment::new(file.id, file.bytes.len() as u64));
        }
        let config = |core| EngineConfig {
            max_memtable_bytes: 64 * 1024,
            max_queue_bytes: 32 * 1024,
            cache_bytes: 8 * 1024,
            flush_bytes: 6 * 1024,
            flush_age: Duration::from_millis(40),
            max_log_bytes: 48 * 1024,
            min_large_set_bytes: MIN_LARGE_SET_BYTES,
            dedup_capacity: u32::MAX,
            retry_delay: Duration::from_millis(5),
            ring: ring(),
            seed: self.start,
            log: WalConfig {
                id: LogId { start: self.start, core },
                max_write_bytes: 8 * 1024,
                min_segment_bytes: 12 * 1024,
                max_segment_bytes: 32 * 1024,
                retry_delay: Duration::from_millis(5),
            },
        };
        let merkle_trees = self.tree.merkle_trees();
        let cores = ShardMap { count: u16::try_from(count).unwrap(), salt: self.salt };
        let trees_of = |core| merkle_trees.filtered(|partition| cores.core_of(partition) == core);
        let shard = |(index, spares)| TestShard {
            engine: Engine::new(config(CoreId(index)), spares, trees_of(CoreId(index))),
            writing: None,
            preparing: None,
            flushing: false,
            segments_seen: Vec::new(),
            fetches: BTreeMap::new(),
            appended: Lsn(0),
            durable: Lsn(0),
            marked_durable: Lsn(0),
        };
        self.shards = (0..).zip(spares).map(shard).collect();
    }

    fn shard_map(&self) -> ShardMap {
        let count = u16::try_from(self.shards.len()).unwrap();
        ShardMap { count, salt: self.salt }
    }

    fn core_of(&self, key: &Key) -> CoreId {
        self.shard_map().core_of(ring().partition(key))
    }

    /// Checks that a shard's Merkle trees match its durable data.
    fn check_merkle_trees(&self, core: CoreId) {
        let TestShard { engine, durable, .. } = &self.shards[core.index()];
        let keys = (0..KEYS).map(super::key).filter(|key| self.core_of(key) == core);
        let data = keys.filter_map(|key| Some((key.clone(), self.model.versions_at(&key, *durable)?.clone())));
        let expected = build_merkle_trees(&data.collect());
        for partition in partitions().filter(|partition| self.shard_map().core_of(*partition) == core) {
            assert_eq!(engine.merkle_trees().summary(partition), expected.summary(partition));
        }
    }

    /// Takes one random step.
    pub(super) fn step(&mut self) {
        self.now = self.now + Duration::from_millis(1);
        let index = self.rng.below(self.shards.len());
        match self.rng.below(10) {
            0..=3 => self.append(),
            4 | 5 => self.start_write(index),
            6 if self.rng.percent(3) => self.fail_write(index),
            6 => self.finish_writes(),
            7 => self.request_segment(index),
            8 => self.step_flush(index),
            _ => self.read(),
        }
        if self.rng.percent(20) {
            self.check_merkle_trees(CoreId(u16::try_from(index).unwrap()));
        }
    }

    fn replacement(&mut self) -> Replacement {
        let by = Dot { actor: ActorId(9), counter: 1 };
        Replacement { operation: OperationHash(self.rng.below(5) as u64), logical_time: 2, by }
    }

    fn key(&mut self) -> Key {
        super::key(self.rng.below(KEYS))
    }

    /// Appends a random record, if the engine accepts it.
    pub(super) fn append(&mut self) {
        let key = self.key();
        let core = self.core_of(&key);
        if self.shards[core.index()].engine.admit().is_err() {
            return;
        }
        let mutation = match self.rng.below(12) {
            0..=5 => self.write(core, &key),
            6 | 7 => self.receive(&key),
            8 => Mutation::Remove { leaf_delta: self.leaf_delta(&key, None), is_transfer: false },
            9 => Mutation::Replaced(vec![self.replacement()]),
            10 => Mutation::Hint(Hint { target: self.node(), counted: self.rng.percent(50) }),
            _ => Mutation::HintDelivered { target: self.node() },
        };
        let shard = &mut self.shards[core.index()];
        shard.appended = shard.appended.next();
        let append = Append { lsn: shard.appended, key, mutation };
        shard.engine.append(append.clone());
        if let Mutation::Remove { .. } = append.mutation {
            self.latest.remove(&append.key);
        }
        self.latest.extend(append.versions().map(|versions| (append.key.clone(), versions.clone())));
        self.model.appended.push(Appended { core, append });
    }

    fn node(&mut self) -> NodeId {
        NodeId(self.rng.below(NODES) as u64)
    }

    /// Creates the record for a client's write.
    fn write(&mut self, core: CoreId, key: &Key) -> Mutation {
        let current = self.latest.get(key).cloned().unwrap_or_default();
        let created = self.create(ActorId(self.start << 8 | u64::from(core.0)), key, &current);
        let merged = Arc::new(created.versions);
        let incoming = created.delta.map_or_else(|| Arc::clone(&merged), Arc::new);
        self.merge(key, incoming, merged)
    }

    fn merge(&self, key: &Key, incoming: Arc<VersionSet>, merged: Arc<VersionSet>) -> Mutation {
        Mutation::merge(key, self.latest.get(key).map(|versions| &**versions), incoming, merged)
    }

    /// Returns the leaf delta from the key's current versions to `after`.
    fn leaf_delta(&self, key: &Key, after: Option<&VersionSet>) -> LeafDelta {
        LeafDelta::between(key, self.latest.get(key).map(|versions| &**versions), after)
    }

    /// Creates the record for versions received from another replica, which has its own writes and may have seen this
    /// node's.
    fn receive(&mut self, key: &Key) -> Mutation {
        let current = self.latest.get(key).cloned().unwrap_or_default();
        let mut incoming = self.remote.get(key).cloned().unwrap_or_default();
        if self.rng.percent(30) {
            incoming = Arc::new(incoming.join(&current));
        }
        for _ in 0..=self.rng.below(2) {
            incoming = Arc::new(self.create(REMOTE_ACTOR, key, &incoming).versions);
        }
        self.remote.insert(key.clone(), incoming.clone());
        let merged = Arc::new(current.join(&incoming));
        self.merge(key, incoming, merged)
    }

    fn create(&mut self, actor: ActorId, key: &Key, current: &VersionSet) -> CreatedVersion {
        self.created += 1;
        let operation = self
            .rng
            .percent(20)
            .then(|| Operation::new(OperationId::new(format!("op {}", self.created)).unwrap(), self.created));
        let written_at = WallTime(self.now.0);
        let write = Write {
            value: (!self.rng.percent(10)).then(|| self.value()),
            supersedes: self.supersedes(key),
            operation,
            is_retry: self.rng.percent(50),
            replicas_read: 0,
            written_at,
            expires_at: self.rng.percent(20).then_some(WallTime(self.now.0 + 1_000)),
        };
        let dot = Dot { actor, counter: self.created };
        current.create(dot, write).unwrap()
    }

    /// Returns a random value: usually small, sometimes several blocks, and rarely larger than any segment.
    fn value(&mut self) -> Value {
        let length = match self.rng.below(100) {
            0 => 40_000,
            1..=5 => self.rng.below(6_000),
            _ => self.rng.below(200),
        };
        Value::new(vec![u8::try_from(self.rng.below(256)).unwrap(); length]).unwrap()
    }

    fn supersedes(&mut self, key: &Key) -> Supersedes {
        match self.rng.below(10) {
            0..=5 => Supersedes::All,
            6 => Supersedes::Nothing,
            7 => Supersedes::Seen(Context::default()),
            _ => Supersedes::Seen(self.latest.get(key).map(|versions| versions.context()).unwrap_or_default()),
        }
    }

    pub(super) fn start_write(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        if shard.writing.is_some() {
            return;
        }
        let rng = &mut self.rng;
        shard.writing = shard.engine.next_write(|| SegmentSalt(rng.bits()));
        if let Some(write) = &shard.writing {
            assert_eq!(write.bytes.len() % BLOCK, 0);
            assert_eq!(write.offset % BLOCK as u64, 0);
            let reused = write.starts_segment && shard.segments_seen.contains(&write.segment);
            self.coverage.segments_reused += usize::from(reused);
            shard.segments_seen.push(write.segment);
            self.disk.write(write);
        }
    }

    /// Fails a WAL write. The shard then rejects writes, but still serves reads.
    fn fail_write(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        if let Some(write) = shard.writing.take() {
            self.disk.fail(write.segment, &mut self.rng);
            shard.engine.on_write_failed();
            assert_eq!(shard.engine.admit(), Err(AdmissionError::WalFailed));
            self.coverage.failed += 1;
        }
    }

    /// Completes the disk writes in flight on all shards.
    pub(super) fn finish_writes(&mut self) {
        if self.disk_ignores_fsync {
            self.disk.crash(&mut self.rng);
        }
        self.disk.sync();
        for shard in &mut self.shards {
            if let Some(write) = shard.writing.take() {
                shard.marked_durable = shard.durable;
                shard.durable = shard.engine.on_written(write);
            }
            if let Some(spare) = shard.preparing.take() {
                shard.engine.on_segment_ready(spare);
            }
        }
    }

    pub(super) fn request_segment(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        let Some(request) = shard.engine.next_segment(self.now) else {
            return;
        };
        assert_eq!(shard.preparing, None, "one segment at a time");
        if self.rng.percent(10) {
            shard.engine.on_segment_failed(self.now, random_error(&mut self.rng));
            assert!(shard.engine.admit().is_err(), "writes are rejected without a spare segment");
            return;
        }
        self.segments += 1;
        let spare = SpareSegment::new(SegmentId(self.segments), request.bytes).unwrap();
        self.disk.create_segment(spare);
        shard.preparing = Some(spare);
    }

    /// Lets a minute pass without writes, in which the shards flush and delete their surplus segments.
    pub(super) fn idle(&mut self) {
        for _ in 0..6 {
            self.now = self.now + Duration::from_secs(10);
            self.finish_writes();
            for index in 0..self.shards.len() {
                self.start_write(index);
                self.shards[index].engine.poll_idle(self.now);
                self.step_flush(index);
                while let Some(segment) = self.shards[index].engine.take_surplus_segment() {
                    self.disk.remove_segment(segment);
                    self.coverage.segments_deleted += 1;
                }
            }
        }
    }

    fn step_flush(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        if shard.flushing && self.rng.percent(20) {
            self.tree.fail_flush(CoreId(u16::try_from(index).unwrap()), &mut self.rng);
            shard.engine.on_flush_failed(self.now, random_error(&mut self.rng));
            shard.flushing = false;
        } else if shard.flushing {
            self.tree.finish_flushes();
            for shard in self.shards.iter_mut().filter(|shard| shard.flushing) {
                shard.engine.on_flushed();
                self.coverage.flushed += 1;
                shard.flushing = false;
            }
        } else {
            if self.rng.percent(5) {
                shard.engine.checkpoint();
            }
            if let Some(flush) = shard.engine.next_flush(self.now) {
                self.tree.start_flush(flush);
                shard.flushing = true;
            }
        }
    }

    /// Reads a key, and checks that it has its latest durable versions. A fetch from the LSM tree takes several steps.
    fn read(&mut self) {
        let key = self.key();
        let core = self.core_of(&key);
        match self.shards[core.index()].engine.lookup(&key) {
            Lookup::Fetch => self.fetch(core, key),
            Lookup::Fetching => self.finish_fetch(core, &key),
            found => self.check_read(core, &key, found),
        }
    }

    fn fetch(&mut self, core: CoreId, key: Key) {
        let stored = self.tree.get(&PartitionKey::of(ring(), &key)).unwrap();
        self.shards[core.index()].fetches.insert(key, stored);
    }

    fn finish_fetch(&mut self, core: CoreId, key: &Key) {
        let shard = &mut self.shards[core.index()];
        let stored = shard.fetches.remove(key).expect("a fetch is in flight");
        let found = shard.engine.on_fetched(key.clone(), stored.clone());
        if found == Lookup::Fetch {
            self.coverage.fetches_overtaken += 1;
            self.fetch(core, key.clone());
        } else {
            self.check_read(core, key, found);
        }
    }

    fn check_read(&self, core: CoreId, key: &Key, found: Lookup) {
        let found = match found {
            Lookup::Found(versions) => Some(versions),
            Lookup::Absent => None,
            Lookup::Fetch | Lookup::Fetching => panic!("{key} should be in memory"),
        };
        let expected = self.model.versions_at(key, self.shards[core.index()].durable);
        assert_eq!(found.as_ref(), expected, "{key}");
    }

    /// Compares the LSM tree with the model, and starts a new model from its contents.
    fn check_against_model(&mut self) {
        let contents = Contents::read(&self.tree);
        assert_eq!(
            merkle_contents(&self.tree.merkle_trees()),
            merkle_contents(&build_merkle_trees(&contents.data)),
            "the Merkle trees match the data"
        );
        for (core, shard) in (0..).map(CoreId).zip(&self.shards) {
            self.model.find_prefix(&contents, core, |key| self.core_of(key) == core, shard.durable);
        }
        self.model.check_dedup_entries(&contents, |core| self.shards[core.index()].durable);
        self.latest.clone_from(&contents.data);
        self.model = Model { base: contents, appended: Vec::new() };
    }

    pub(super) fn crash(&mut self) {
        self.disk.crash(&mut self.rng);
        // The tree may have a flush that the engine still considers in flight.
        self.tree.crash(&mut self.rng);
    }

    /// Flips one bit in a segment. Recovery can only detect the loss of records that a later write marked as durable.
    pub(super) fn flip_random_bit(&mut self) -> Option<(SegmentId, usize)> {
        let (segment, bit) = self.choose_bit()?;
        self.disk.flip_bit(segment, bit);
        for shard in &mut self.shards {
            shard.durable = shard.marked_durable;
        }
        self.coverage.bit_flips += 1;
        Some((segment, bit))
    }

    /// Chooses a random bit in a nonzero byte.
    fn choose_bit(&mut self) -> Option<(SegmentId, usize)> {
        let files = self.disk.files();
        for _ in 0..32 {
            let file = &files[self.rng.below(files.len().max(1)).min(files.len().checked_sub(1)?)];
            let byte = self.rng.below(file.bytes.len().max(1));
            if file.bytes.get(byte).is_some_and(|&byte| byte != 0) {
                return Some((file.id, byte * 8 + self.rng.below(8)));
            }
        }
        None
    }

    pub(super) fn run_and_crash(&mut self) {
        let steps = self.rng.below(300);
        for _ in 0..steps {
            self.step();
        }
        self.crash();
        self.coverage.crashes += 1;
    }
}
