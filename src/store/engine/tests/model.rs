//! Compares the engine with a model of three maps. Random steps write, ingest, flush, evict and fetch keys in any
//! order, and make flushes and fetches fail.

use proptest::prelude::{Just, Strategy, any, prop_oneof, proptest};
use sloop_replication::causality::encoding::decode_versions;
use sloop_replication::merkle::LeafDelta;

use super::*;
use crate::keyspace::{DATA_PREFIX, MERKLE_PREFIX, PartitionKey, decode_merkle_tree, hint_key, values_key};

/// There are few keys, so that steps often affect the same one. Some keys share a partition.
const KEYS: u8 = 40;

#[derive(Clone, Copy, Debug)]
enum Step {
    Write { key: u8, bytes: u16, is_full_state: bool },
    Ingest { key: u8, selection: u64 },
    Drop { key: u8 },
    Hint { key: u8, target: u8, counted: Option<bool> },
    Read { key: u8 },
    FinishFetch { key: u8 },
    FailFetch { key: u8 },
    Freeze,
    FinishFlush,
    FailFlush,
    Tick,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || 0..KEYS;
    prop_oneof![
        6 => (key(), 0..600_u16, any::<bool>())
    .prop_map(|(key, bytes, is_full_state)| Step::Write { key, bytes, is_full_state }),
        3 => (key(), any::<u64>()).prop_map(|(key, selection)| Step::Ingest { key, selection }),
        2 => key().prop_map(|key| Step::Drop { key }),
        1 => (key(), 0..3_u8, any::<Option<bool>>())
            .prop_map(|(key, target, counted)| Step::Hint { key, target, counted }),
        6 => key().prop_map(|key| Step::Read { key }),
        4 => key().prop_map(|key| Step::FinishFetch { key }),
        1 => key().prop_map(|key| Step::FailFetch { key }),
        2 => Just(Step::Freeze),
        2 => Just(Step::FinishFlush),
        1 => Just(Step::FailFlush),
        1 => Just(Step::Tick),
    ]
}

/// Versions by key. `None` is a deletion.
type Data = BTreeMap<Key, StoredVersions>;
type Hints = BTreeMap<Vec<u8>, Option<bool>>;

struct World {
    engine: Engine,
    shard: TestShard,
    segments: u32,
    /// Whether a run may be waiting for a flush.
    has_ingested: bool,
    now: Instant,
    unflushed: Data,
    frozen: Option<Data>,
    in_flight: Option<Arc<Flush>>,
    tree: BTreeMap<Key, Arc<VersionSet>>,
    trees: MerkleTrees,
    /// The hints of the next flush, and those of the frozen flush. `None` deletes the hint.
    hints: Hints,
    frozen_hints: Hints,
    /// The contents of the LSM tree when each fetch started.
    fetches: BTreeMap<Key, Option<Arc<VersionSet>>>,
}

impl World {
    fn new(cache_bytes: u64) -> World {
        World {
            engine: engine_with_cache(cache_bytes),
            shard: TestShard::new(),
            segments: 1,
            has_ingested: false,
            now: NOW,
            unflushed: Data::new(),
            frozen: None,
            in_flight: None,
            tree: BTreeMap::new(),
            trees: MerkleTrees::default(),
            hints: Hints::new(),
            frozen_hints: Hints::new(),
            fetches: BTreeMap::new(),
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Write { key, bytes, is_full_state } => self.write(&name(key), bytes.into(), is_full_state),
            Step::Ingest { key, selection } => self.ingest(ring().partition(&super::key(&name(key))), selection),
            Step::Drop { key } => self.drop_key(&name(key)),
            Step::Hint { key, target, counted } => self.hint(&name(key), NodeId(target.into()), counted),
            Step::Read { key } => self.read(&super::key(&name(key))),
            Step::FinishFetch { key } => self.finish_fetch(super::key(&name(key))),
            Step::FailFetch { key } => self.fail_fetch(&super::key(&name(key))),
            Step::Freeze => {
                self.engine.checkpoint();
                self.tick();
            }
            Step::FinishFlush => self.finish_flush(),
            Step::FailFlush if self.in_flight.take().is_some() => self.engine.on_flush_failed(self.now, DiskError::Io),
            Step::FailFlush => {}
            Step::Tick => self.tick(),
        }
    }

    fn write(&mut self, name: &str, bytes: usize, is_full_state: bool) {
        if self.engine.admit().is_err() {
            return;
        }
        let mut append = self.shard.insert(name, &vec![0; bytes]);
        let merged = versions_of(&append);
        let incoming = if is_full_state { Arc::clone(&merged) } else { Arc::new(VersionSet::clone(&merged)) };
        append.mutation = merge(name, self.newest(&append.key).map(Arc::as_ref), incoming, Arc::clone(&merged));
        self.unflushed.insert(append.key.clone(), Some(merged));
        self.commit(append);
    }

    /// Ingests the absent keys of a partition whose bits are set in `selection`.
    fn ingest(&mut self, partition: Partition, selection: u64) {
        let selected = (0..KEYS).filter(|n| selection >> n & 1 == 1).map(|n| key(&name(n)));
        let keys: Vec<Key> =
            selected.filter(|key| ring().partition(key) == partition && self.newest(key).is_none()).collect();
        if keys.is_empty() || self.engine.admit().is_err() {
            return;
        }
        let versions = with_value(&selection.to_le_bytes());
        self.has_ingested = true;
        let append = self.shard.ingest(&keys, &versions);
        self.unflushed.extend(keys.into_iter().map(|key| (key, Some(Arc::clone(&versions)))));
        self.commit(append);
    }

    fn drop_key(&mut self, name: &str) {
        if self.engine.admit().is_err() {
            return;
        }
        let leaf_delta = LeafDelta::between(&key(name), self.newest(&key(name)).map(|versions| &**versions), None);
        let append = self.shard.append(name, Mutation::Remove { leaf_delta, is_transfer: false });
        self.unflushed.insert(append.key.clone(), None);
        self.commit(append);
    }

    fn hint(&mut self, name: &str, target: NodeId, counted: Option<bool>) {
        if self.engine.admit().is_err() {
            return;
        }
        let mutation = match counted {
            Some(counted) => Mutation::Hint(Hint { target, counted }),
            None => Mutation::HintDelivered { target },
        };
        let append = self.shard.append(name, mutation);
        self.hints.insert(hint_key(&PartitionKey::of(ring(), &append.key), target), counted);
        self.commit(append);
    }

    fn commit(&mut self, append: Append) {
        write(&mut self.engine, append);
        if let Some(request) = self.engine.next_segment(self.now) {
            self.segments += 1;
            self.engine.on_segment_ready(SpareSegment { id: SegmentId(self.segments), bytes: request.bytes });
        }
    }

    fn newest(&self, key: &Key) -> Option<&Arc<VersionSet>> {
        self.dirty(key).map_or_else(|| self.tree.get(key), Option::as_ref)
    }

    fn dirty(&self, key: &Key) -> Option<&StoredVersions> {
        self.unflushed.get(key).or_else(|| self.frozen.as_ref()?.get(key))
    }

    fn read(&mut self, key: &Key) {
        let cached = self.engine.get(key);
        let found = self.engine.lookup(key);
        match (&cached, &found) {
            (Cached::Hit(Some(cached)), Lookup::Found(found)) => assert_eq!(cached, found),
            (Cached::Hit(None), Lookup::Absent) | (Cached::Miss, Lookup::Fetch | Lookup::Fetching) => {}
            _ => panic!("{key}: {cached:?} is held, but looked up {found:?}"),
        }
        self.check_lookup(key, found);
    }

    fn finish_fetch(&mut self, key: Key) {
        if let Some(fetched) = self.fetches.remove(&key) {
            let found = self.engine.on_fetched(key.clone(), fetched);
            self.check_lookup(&key, found);
        }
    }

    fn fail_fetch(&mut self, key: &Key) {
        if self.fetches.remove(key).is_some() {
            self.engine.on_fetch_failed(key);
        }
    }

    fn check_lookup(&mut self, key: &Key, found: Lookup) {
        let newest = self.newest(key).cloned();
        match found {
            Lookup::Found(found) => assert_eq!(Some(found), newest, "{key}"),
            Lookup::Absent => assert_eq!(newest, None, "{key}"),
            Lookup::Fetching => assert!(self.dirty(key).is_none() && self.fetches.contains_key(key), "{key}"),
            Lookup::Fetch => {
                assert!(self.dirty(key).is_none(), "{key} was evicted, but the tree does not have it");
                let fetched = self.tree.get(key).cloned();
                assert!(self.fetches.insert(key.clone(), fetched).is_none(), "{key} is fetched twice");
            }
        }
    }

    fn tick(&mut self) {
        self.now = self.now + 2 * SECOND;
        if let Some(flush) = self.engine.next_flush(self.now) {
            assert!(self.in_flight.is_none(), "one flush at a time");
            if self.frozen.is_none() {
                self.frozen = Some(std::mem::take(&mut self.unflushed));
                self.frozen_hints = std::mem::take(&mut self.hints);
            }
            self.in_flight = Some(flush);
        }
    }

    fn finish_flush(&mut self) {
        let Some(flush) = self.in_flight.take() else {
            return;
        };
        let frozen = self.frozen.take().unwrap();
        let all: BTreeMap<_, _> = entries(&flush).into_iter().collect();
        let encoded = entries_under(&flush, DATA_PREFIX);
        assert!(encoded.is_sorted_by(|a, b| a.0 < b.0), "in order, and none twice");
        let data = encoded.into_iter().map(|(key, value)| {
            let complete = all.get(&values_key(&key)).cloned().flatten().or(value);
            let versions = complete.map(|value| Arc::new(decode_versions(&value).unwrap()));
            (PartitionKey::from_data_key(&key).unwrap().key, versions)
        });
        assert_eq!(data.collect::<Data>(), frozen, "later writes belong to the next flush");
        let entries = entries_under(&flush, HINT_PREFIX).into_iter();
        let hints: Hints = entries.map(|(key, value)| (key, value.map(|value| value == [1]))).collect();
        assert_eq!(hints, std::mem::take(&mut self.frozen_hints), "the newest of each");
        for (key, versions) in frozen {
            match versions {
                Some(versions) => self.tree.insert(key, versions),
                None => self.tree.remove(&key),
            };
        }
        for (key, value) in entries_under(&flush, MERKLE_PREFIX) {
            let partition = Partition(u16::from_be_bytes([key[1], key[2]]));
            let tree = value.map(|value| decode_merkle_tree(&key, &value).unwrap().1);
            self.trees.insert(partition, tree.unwrap_or_default());
        }
        self.assert_merkle_trees(&self.trees, self.tree.iter());
        self.engine.on_flushed();
        self.has_ingested &= !self.unflushed.is_empty();
    }

    fn assert_listed(&mut self) {
        let partitions = (0..ring().partitions()).map(Partition);
        let listed: Vec<UnflushedKey> =
            partitions.flat_map(|partition| self.engine.scan_unflushed(&super::scan(partition, ""))).collect();
        let position = |entry: &UnflushedKey| PartitionKey::of(ring(), &entry.key);
        assert!(listed.is_sorted_by(|a, b| position(a) < position(b)), "in order, and none twice");
        let mut expected = self.frozen.clone().unwrap_or_default();
        expected.extend(self.unflushed.clone());
        assert_eq!(listed.into_iter().map(|entry| (entry.key, entry.versions)).collect::<Data>(), expected);
    }

    /// Checks that the Merkle trees match this data.
    fn assert_merkle_trees<'a>(&self, trees: &MerkleTrees, data: impl Iterator<Item = (&'a Key, &'a Arc<VersionSet>)>) {
        let mut expected = MerkleTrees::default();
        for (key, versions) in data {
            expected.add_key(ring(), key, versions);
        }
        for partition in (0..ring().partitions()).map(Partition) {
            let tree = |merkle_trees: &MerkleTrees| merkle_trees.tree(partition).cloned().unwrap_or_default();
            assert_eq!(tree(trees), tree(&expected));
        }
    }

    fn assert_engine_trees(&self) {
        let keys = (0..KEYS).map(|n| super::key(&name(n)));
        let data: Vec<_> = keys.filter_map(|key| Some((key.clone(), self.newest(&key)?.clone()))).collect();
        self.assert_merkle_trees(&self.engine.merkle_trees, data.iter().map(|(key, versions)| (key, versions)));
    }

    /// Checks that all dirty entries are in memory, and that clean ones stay within the limit after two passes of the
    /// CLOCK hand.
    fn assert_bounded(&mut self) {
        let memtable = &mut self.engine.memtable;
        for _ in 0..2 * KEYS {
            memtable.evict(0);
        }
        let bytes = memtable.bytes();
        let clean = memtable.clean_usage();
        assert!(bytes <= self.engine.config.cache_bytes || clean.keys == 0, "{bytes} bytes, {clean:?} could go");
        let keys: BTreeSet<&Key> =
            self.unflushed.keys().chain(self.frozen.iter().flat_map(|frozen| frozen.keys())).collect();
        let (entries, unflushed) = (memtable.keys() - clean.keys, self.engine.stats().memtable_keys);
        if self.has_ingested {
            // A key in a run needs no entry, and counts twice if it has one.
            assert!(entries <= keys.len() && unflushed >= self.unflushed.len() + self.hints.len());
        } else {
            assert_eq!((entries, unflushed), (keys.len(), self.unflushed.len() + self.hints.len()));
        }
    }
}

fn name(key: u8) -> String {
    format!("key {key}")
}

proptest! {
    #[test]
    fn engine_matches_model(
        steps in proptest::collection::vec(step(), 0..400),
        cache_size in any::<u8>(),
    ) {
        let mut world = World::new(u64::from(cache_size) * 64);
        for step in steps {
            world.apply(step);
            world.assert_listed();
            world.assert_engine_trees();
            world.assert_bounded();
        }
    }
}
