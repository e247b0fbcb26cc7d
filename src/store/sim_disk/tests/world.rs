//! A node with one to three shards on a simulated disk and LSM tree, driven by a seeded random number generator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_protocol::causality::{
    Context, CreatedVersion, Operation, OperationHash, Replacement, Supersedes, VersionSet, Write,
};
use sloop_protocol::ids::{LogId, Lsn};
use sloop_protocol::io::{Append, Hint, Mutation};
use sloop_protocol::merkle::{LEAVES_PER_TREE, LeafDelta, MerkleTrees, PartitionSummary};
use sloop_protocol::store::{AdmissionError, LocalStore};
use sloop_wire::ring::{Partition, ShardMap};
use sloop_wire::types::{ActorId, CoreId, Dot, Instant, Key, NodeId, OperationId, Value, WallTime};

use super::model::{Appended, Model, There};
use super::{KEYS, NODES, Tally, ring};
use crate::engine::{Engine, EngineConfig, Lookup};
use crate::keyspace::{FlushedPositions, PartitionKey};
use crate::memtable::flush::Flush;
use crate::recovery::CorruptPartitions;
use crate::recovery::incremental::{ReplayBatch, ReplaySegment};
use crate::sim_disk::{Rng, SimDisk, SimLsm};
use crate::wal::log::WalConfig;
use crate::wal::record::{DELIVERED, DROP, HINT, SET};
use crate::wal::segment::{BLOCK, HeaderError, SegmentHeader};
use crate::wal::{Replay, ReplayError, SegmentFile, SegmentId, SegmentSalt, SpareSegment, WalWrite, replay};

/// A node, and the model that checks it.
pub(super) struct World {
    pub(super) tally: Tally,
    rng: Rng,
    pub(super) disk: SimDisk,
    pub(super) disk_lies: bool,
    pub(super) tree: SimLsm,
    pub(super) now: Instant,
    start: u64,
    pub(super) cores: Vec<Core>,
    segments: u32,
    salt: u64,
    /// The latest appended versions of each key, as a shard would track them.
    shards: BTreeMap<Key, Arc<VersionSet>>,
    /// Each key's versions on another replica.
    elsewhere: BTreeMap<Key, Arc<VersionSet>>,
    pub(super) model: Model,
    created: u64,
}

pub(super) struct Core {
    pub(super) engine: Engine,
    writing: Option<WalWrite>,
    preparing: Option<SpareSegment>,
    pub(super) flushing: bool,
    segments_seen: Vec<SegmentId>,
    fetches: BTreeMap<Key, Option<Arc<VersionSet>>>,
    appended: Lsn,
    durable: Lsn,
    /// The highest LSN that batch headers on disk mark as durable, which covers everything before the last write.
    stated: Lsn,
}

fn partitions() -> impl Iterator<Item = Partition> {
    (0..ring().partitions()).map(Partition)
}

/// Builds the Merkle trees for this data.
fn grown(sets: &BTreeMap<Key, Arc<VersionSet>>) -> MerkleTrees {
    let mut merkle_trees = MerkleTrees::default();
    for (key, set) in sets {
        let shift = LeafDelta::between(key, None, Some(set));
        merkle_trees.apply_delta(ring(), key, shift);
    }
    merkle_trees
}

/// Returns the contents of all Merkle trees, treating a missing tree as empty.
fn sums(merkle_trees: &MerkleTrees) -> Vec<(PartitionSummary, [u64; LEAVES_PER_TREE])> {
    let leaves = |partition| merkle_trees.tree(partition).map_or([0; LEAVES_PER_TREE], |tree| *tree.leaves());
    partitions().map(|partition| (merkle_trees.summary(partition), leaves(partition))).collect()
}

/// Enough for about 25 records.
const PART_BYTES: u64 = 12_000;

/// Returns the segments of all open WALs, in replay order.
fn portions(files: &[SegmentFile], known: &FlushedPositions) -> Vec<ReplaySegment> {
    let head = |file: &SegmentFile| SegmentFile { id: file.id, bytes: file.bytes.slice(..BLOCK.min(file.bytes.len())) };
    let is_open = |head: &SegmentFile| match SegmentHeader::read(&head.bytes) {
        Ok(header) => !known.is_closed(header.log),
        Err(error) => error != HeaderError::Blank,
    };
    ReplaySegment::plan(files.iter().map(head).filter(is_open).collect())
}

fn bytes(files: &[SegmentFile], portion: &ReplaySegment) -> Bytes {
    files.iter().find(|file| file.id == portion.segment).unwrap().bytes.clone()
}

fn judge(
    portions: &[ReplaySegment],
    files: &[SegmentFile],
    mut known: FlushedPositions,
) -> Result<FlushedPositions, ReplayError> {
    portions.iter().try_for_each(|portion| portion.replay(bytes(files, portion), &mut known).map(drop))?;
    Ok(known)
}

/// Returns the positions after all replayed records have been flushed.
fn records(replayed: &Replay, mut known: FlushedPositions) -> FlushedPositions {
    for (log, records) in &replayed.logs {
        if let Some(last) = records.last() {
            known.positions.insert(log.core, (log.start, last.raw.lsn));
        }
    }
    known
}

/// The actor of the other replica.
const ELSEWHERE: ActorId = ActorId(u64::MAX);

impl World {
    pub(super) fn new(seed: u64) -> World {
        let mut world = World {
            tally: Tally::default(),
            rng: Rng::new(seed),
            disk: SimDisk::default(),
            disk_lies: false,
            tree: SimLsm::default(),
            now: Instant(0),
            start: 0,
            cores: Vec::new(),
            segments: 0,
            salt: 0,
            shards: BTreeMap::new(),
            elsewhere: BTreeMap::new(),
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
            let (files, known) = (self.disk.files(), self.tree.flushed_positions());
            let portions = portions(&files, &known);
            let reach = judge(&portions, &files, known.clone());
            // Replaying segment by segment must give the same result as replaying everything, even after a bit flip.
            let replayed = replay(&files, &known).inspect_err(|_| assert!(reach.is_err()))?;
            assert_eq!(reach.unwrap(), records(&replayed, known.clone()));
            self.tally.tails += replayed.torn_tails.len();
            for logged in replayed.logs.values().flatten() {
                self.tally.replayed += 1;
                self.tally.sets_replayed += usize::from(logged.raw.kind == SET);
                self.tally.drops_replayed += usize::from(logged.raw.kind == DROP);
                self.tally.hints_replayed += usize::from(matches!(logged.raw.kind, HINT | DELIVERED));
            }
            if self.flush_logs(&portions, &files, known) {
                break;
            }
            self.tally.crashes_in_recovery += 1;
            self.tree.crash(&mut self.rng);
        }
        self.judge();
        self.begin();
        Ok(())
    }

    /// Flushes the contents of the WALs and closes them. Returns false if a simulated crash interrupted this.
    fn flush_logs(&mut self, portions: &[ReplaySegment], files: &[SegmentFile], mut known: FlushedPositions) -> bool {
        for portion in portions {
            let replayed = portion.replay(bytes(files, portion), &mut known).unwrap();
            for part in ReplayBatch::split(replayed, PART_BYTES) {
                let merkle_trees = self.tree.merkle_trees();
                let set = |key: &Key| self.tree.get(&PartitionKey::of(ring(), key));
                let flush = part
                    .recover(ring(), 7, &mut CorruptPartitions::default(), set, |partition| {
                        Ok(merkle_trees.tree(partition).cloned())
                    })
                    .unwrap();
                self.tree.start_flush(Arc::new(flush));
                if self.rng.percent(10) {
                    return false;
                }
                self.tree.finish_flushes();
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

    fn begin(&mut self) {
        let count = self.rng.below(3) + 1;
        self.salt = self.start;
        let mut spares: Vec<Vec<SpareSegment>> = vec![Vec::new(); count];
        for (at, file) in self.disk.files().into_iter().enumerate() {
            spares[at % count].extend(SpareSegment::new(file.id, file.bytes.len() as u64));
        }
        let config = |core| EngineConfig {
            max_memtable_bytes: 64 * 1024,
            max_queue_bytes: 32 * 1024,
            cache_bytes: 8 * 1024,
            flush_bytes: 6 * 1024,
            flush_age: Duration::from_millis(40),
            max_log_bytes: 48 * 1024,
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
        let (merkle_trees, cores) =
            (self.tree.merkle_trees(), ShardMap { count: u16::try_from(count).unwrap(), salt: self.salt });
        let part = |core| merkle_trees.filtered(|partition| cores.core_of(partition) == core);
        let core = |(at, spares)| Core {
            engine: Engine::new(config(CoreId(at)), spares, part(CoreId(at))),
            writing: None,
            preparing: None,
            flushing: false,
            segments_seen: Vec::new(),
            fetches: BTreeMap::new(),
            appended: Lsn(0),
            durable: Lsn(0),
            stated: Lsn(0),
        };
        self.cores = (0..).zip(spares).map(core).collect();
    }

    fn cores(&self) -> ShardMap {
        let count = u16::try_from(self.cores.len()).unwrap();
        ShardMap { count, salt: self.salt }
    }

    fn core_of(&self, key: &Key) -> CoreId {
        self.cores().core_of(ring().partition(key))
    }

    /// Checks that a shard's Merkle trees match its durable data.
    fn judge_merkle_trees(&self, core: CoreId) {
        let Core { engine, durable, .. } = &self.cores[core.index()];
        let keys = (0..KEYS).map(super::key).filter(|key| self.core_of(key) == core);
        let sets = keys.filter_map(|key| Some((key.clone(), self.model.state_at(&key, *durable)?.clone())));
        let expected = grown(&sets.collect());
        for partition in partitions().filter(|partition| self.cores().core_of(*partition) == core) {
            assert_eq!(engine.merkle_trees().summary(partition), expected.summary(partition));
        }
    }

    /// Takes one random step.
    pub(super) fn step(&mut self) {
        self.now = self.now + Duration::from_millis(1);
        let at = self.rng.below(self.cores.len());
        match self.rng.below(10) {
            0..=3 => self.append(),
            4 | 5 => self.begin_write(at),
            6 if self.rng.percent(3) => self.fail_write(at),
            6 => self.end_writes(),
            7 => self.request_segment(at),
            8 => self.tend_flushes(at),
            _ => self.read(),
        }
        if self.rng.percent(20) {
            self.judge_merkle_trees(CoreId(u16::try_from(at).unwrap()));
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
        if self.cores[core.index()].engine.admit().is_err() {
            return;
        }
        let change = match self.rng.below(12) {
            0..=5 => self.write(core, &key),
            6 | 7 => self.receive(&key),
            8 => Mutation::Remove { leaf_delta: self.shift(&key, None) },
            9 => Mutation::Replaced(vec![self.replacement()]),
            10 => Mutation::Hint(Hint { target: self.node(), counted: self.rng.percent(50) }),
            _ => Mutation::HintDelivered { target: self.node() },
        };
        let state = &mut self.cores[core.index()];
        state.appended = state.appended.next();
        let append = Append { lsn: state.appended, key, mutation: change };
        state.engine.append(append.clone());
        if let Mutation::Remove { .. } = append.mutation {
            self.shards.remove(&append.key);
        }
        self.shards.extend(append.versions().map(|set| (append.key.clone(), set.clone())));
        self.model.appended.push(Appended { core, append });
    }

    fn node(&mut self) -> NodeId {
        NodeId(self.rng.below(NODES) as u64)
    }

    /// Creates the record for a client's write.
    fn write(&mut self, core: CoreId, key: &Key) -> Mutation {
        let held = self.shards.get(key).cloned().unwrap_or_default();
        let created = self.create(ActorId(self.start << 8 | u64::from(core.0)), key, &held);
        let state = Arc::new(created.versions);
        let came = created.delta.map_or_else(|| Arc::clone(&state), Arc::new);
        self.change(key, came, state)
    }

    fn change(&self, key: &Key, came: Arc<VersionSet>, state: Arc<VersionSet>) -> Mutation {
        Mutation::merge(key, self.shards.get(key).map(|set| &**set), came, state)
    }

    /// Returns the leaf delta from the key's current versions to `after`.
    fn shift(&self, key: &Key, after: Option<&VersionSet>) -> LeafDelta {
        LeafDelta::between(key, self.shards.get(key).map(|set| &**set), after)
    }

    /// Creates the record for versions from another replica, which has its own writes and may have seen those of this
    /// one.
    fn receive(&mut self, key: &Key) -> Mutation {
        let held = self.shards.get(key).cloned().unwrap_or_default();
        let mut came = self.elsewhere.get(key).cloned().unwrap_or_default();
        if self.rng.percent(30) {
            came = Arc::new(came.join(&held));
        }
        for _ in 0..=self.rng.below(2) {
            came = Arc::new(self.create(ELSEWHERE, key, &came).versions);
        }
        self.elsewhere.insert(key.clone(), came.clone());
        let state = Arc::new(held.join(&came));
        self.change(key, came, state)
    }

    fn create(&mut self, actor: ActorId, key: &Key, held: &VersionSet) -> CreatedVersion {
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
            written_at,
            expires_at: self.rng.percent(20).then_some(WallTime(self.now.0 + 1_000)),
        };
        let dot = Dot { actor, counter: self.created };
        held.create(dot, write).unwrap()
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
            _ => Supersedes::Seen(self.shards.get(key).map(|set| set.context()).unwrap_or_default()),
        }
    }

    pub(super) fn begin_write(&mut self, at: usize) {
        let core = &mut self.cores[at];
        if core.writing.is_some() {
            return;
        }
        let rng = &mut self.rng;
        core.writing = core.engine.next_write(|| SegmentSalt(rng.bits()));
        if let Some(write) = &core.writing {
            assert_eq!(write.bytes.len() % BLOCK, 0);
            assert_eq!(write.offset % BLOCK as u64, 0);
            let reused = write.starts_segment && core.segments_seen.contains(&write.segment);
            self.tally.segments_reused += usize::from(reused);
            core.segments_seen.push(write.segment);
            self.disk.write(write);
        }
    }

    /// Fails a WAL write. The shard then rejects writes, but still serves reads.
    fn fail_write(&mut self, at: usize) {
        let core = &mut self.cores[at];
        if let Some(write) = core.writing.take() {
            self.disk.fail(write.segment, &mut self.rng);
            core.engine.on_write_failed();
            assert_eq!(core.engine.admit(), Err(AdmissionError::WalFailed));
            self.tally.failed += 1;
        }
    }

    /// Completes the disk writes in flight on all shards.
    pub(super) fn end_writes(&mut self) {
        if self.disk_lies {
            self.disk.crash(&mut self.rng);
        }
        self.disk.sync();
        for core in &mut self.cores {
            if let Some(write) = core.writing.take() {
                core.stated = core.durable;
                core.durable = core.engine.on_written(write);
            }
            if let Some(spare) = core.preparing.take() {
                core.engine.on_segment_ready(spare);
            }
        }
    }

    pub(super) fn request_segment(&mut self, at: usize) {
        let core = &mut self.cores[at];
        let Some(request) = core.engine.next_segment(self.now) else {
            return;
        };
        assert_eq!(core.preparing, None, "one segment at a time");
        if self.rng.percent(10) {
            core.engine.on_segment_failed(self.now, self.rng.percent(50));
            assert!(core.engine.admit().is_err(), "without a segment ahead no write is taken");
            return;
        }
        self.segments += 1;
        let spare = SpareSegment::new(SegmentId(self.segments), request.bytes).unwrap();
        self.disk.create_segment(spare);
        core.preparing = Some(spare);
    }

    fn tend_flushes(&mut self, at: usize) {
        let core = &mut self.cores[at];
        if core.flushing && self.rng.percent(20) {
            // A failed flush writes nothing to the real tree. Here it stays in flight, which has the same effect.
            core.engine.on_flush_failed(self.now, self.rng.percent(50));
            core.flushing = false;
        } else if core.flushing {
            self.tree.finish_flushes();
            for core in self.cores.iter_mut().filter(|core| core.flushing) {
                core.engine.on_flushed();
                self.tally.flushed += 1;
                core.flushing = false;
            }
        } else {
            if self.rng.percent(5) {
                core.engine.checkpoint();
            }
            if let Some(flush) = core.engine.next_flush(self.now) {
                self.tree.start_flush(flush);
                core.flushing = true;
            }
        }
    }

    /// Reads a key, and checks that it has its latest durable versions. A fetch from the LSM tree takes several steps.
    fn read(&mut self) {
        let key = self.key();
        let core = self.core_of(&key);
        match self.cores[core.index()].engine.lookup(&key) {
            Lookup::Fetch => self.fetch(core, key),
            Lookup::Fetching => self.end_fetch(core, &key),
            found => self.judge_read(core, &key, found),
        }
    }

    fn fetch(&mut self, core: CoreId, key: Key) {
        let stored = self.tree.get(&PartitionKey::of(ring(), &key)).unwrap();
        self.cores[core.index()].fetches.insert(key, stored);
    }

    fn end_fetch(&mut self, core: CoreId, key: &Key) {
        let state = &mut self.cores[core.index()];
        let stored = state.fetches.remove(key).expect("a fetch is under way");
        let found = state.engine.on_fetched(key.clone(), stored.clone());
        if found == Lookup::Fetch {
            self.tally.fetches_overtaken += 1;
            self.fetch(core, key.clone());
        } else {
            self.judge_read(core, key, found);
        }
    }

    fn judge_read(&self, core: CoreId, key: &Key, found: Lookup) {
        let found = match found {
            Lookup::Found(set) => Some(set),
            Lookup::Absent => None,
            Lookup::Fetch | Lookup::Fetching => panic!("{key} was to be read"),
        };
        let expected = self.model.state_at(key, self.cores[core.index()].durable);
        assert_eq!(found.as_ref(), expected, "{key}");
    }

    /// Compares the LSM tree with the model, and starts a new model from its contents.
    fn judge(&mut self) {
        let there = There::read(&self.tree);
        assert_eq!(sums(&self.tree.merkle_trees()), sums(&grown(&there.sets)), "the trees are those of the sets");
        for (core, state) in (0..).map(CoreId).zip(&self.cores) {
            self.model.through(&there, core, |key| self.core_of(key) == core, state.durable);
        }
        self.model.judge_operations(&there, |core| self.cores[core.index()].durable);
        self.shards.clone_from(&there.sets);
        self.model = Model { base: there, appended: Vec::new() };
    }

    pub(super) fn crash(&mut self) {
        self.disk.crash(&mut self.rng);
        // The tree may have a flush that the engine still considers in flight.
        self.tree.crash(&mut self.rng);
    }

    /// Flips one bit in a segment. Recovery can only detect the loss of records that a later write marked as durable.
    pub(super) fn rot(&mut self) -> Option<(SegmentId, usize)> {
        let place = self.place_to_rot()?;
        self.disk.flip_bit(place.0, place.1);
        self.cores.iter_mut().for_each(|core| core.durable = core.stated);
        self.tally.rotten += 1;
        Some(place)
    }

    /// Chooses a random bit in a nonzero byte.
    fn place_to_rot(&mut self) -> Option<(SegmentId, usize)> {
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

    pub(super) fn live_and_crash(&mut self) {
        let steps = self.rng.below(300);
        (0..steps).for_each(|_| self.step());
        self.crash();
        self.tally.crashes += 1;
    }
}
