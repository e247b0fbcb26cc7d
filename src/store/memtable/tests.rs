use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use sloop_replication::causality::VersionSet;

use super::*;
use crate::fixtures::{TestShard, entries, key, log_id, ring, versions_of, with_value};
use crate::memtable::flush::StoredVersions;

fn table(max_bytes: u64) -> Memtable {
    Memtable::new(ring(), max_bytes, 7)
}

fn nth_key(n: usize) -> Key {
    key(&format!("key {n}"))
}

fn versions(n: usize) -> Arc<VersionSet> {
    with_value(&n.to_le_bytes())
}

fn cached(table: &mut Memtable, n: usize) -> Option<StoredVersions> {
    match table.get(&nth_key(n)) {
        Cached::Hit(versions) => Some(versions),
        Cached::Miss => None,
    }
}

fn flush_all(table: &mut Memtable) -> Flush {
    let flush = table.freeze(log_id(1), Lsn(1));
    table.on_flushed();
    flush
}

#[test]
fn nothing_is_evicted_below_the_limit() {
    let mut table = table(64 * 1024 * 1024);
    for n in 0..20_000 {
        table.put(&nth_key(n), Some(&versions(n)));
    }
    for n in 20_000..30_000 {
        table.cache(&nth_key(n), None);
    }

    assert!((0..20_000).all(|n| cached(&mut table, n) == Some(Some(versions(n)))));
    assert!((20_000..30_000).all(|n| cached(&mut table, n) == Some(None)));
    assert_eq!(cached(&mut table, 30_000), None);
}

#[test]
fn eviction_spares_dirty_entries() {
    let mut table = table(256 * 1024);
    // Allow for the bytes that are added while the hand passes the dirty entries.
    let slack = (500 / EVICTION_STEPS * 256) as u64;
    for n in 0..500 {
        table.put(&nth_key(n), Some(&versions(n)));
    }
    for n in 500..10_000 {
        table.cache(&nth_key(n), None);
        assert!(table.bytes() <= 256 * 1024 + slack, "{} bytes", table.bytes());
    }
    assert!((0..500).all(|n| cached(&mut table, n).is_some()));

    flush_all(&mut table);
    for n in 10_000..20_000 {
        table.cache(&nth_key(n), None);
    }
    assert_eq!((0..500).filter(|&n| cached(&mut table, n).is_some()).count(), 0);
}

#[test]
fn large_entry_evicts_enough_for_itself() {
    let mut table = table(1024 * 1024);
    // These are the smallest possible entries. The hand has to pass each one twice, because each was read.
    for n in 0..30_000 {
        table.cache(&nth_key(n), None);
    }
    for n in 0..30_000 {
        cached(&mut table, n);
    }
    let large = with_value(&vec![0; 900 * 1024]);
    table.put(&key("large"), Some(&large));
    assert!(table.bytes() <= 1024 * 1024, "{} bytes", table.bytes());
}

#[test]
fn hot_entries_are_not_evicted() {
    let mut table = table(64 * 1024);
    for n in 0..20 {
        table.cache(&nth_key(n), Some(&versions(n)));
    }
    for n in 20..10_000 {
        table.cache(&nth_key(n), None);
        assert!(cached(&mut table, n % 20).is_some(), "{} of {n}", n % 20);
    }
}

#[test]
fn entry_written_during_flush_stays_dirty() {
    let mut table = table(0);
    table.put(&nth_key(1), Some(&versions(1)));
    let flush = table.freeze(log_id(1), Lsn(1));
    table.put(&nth_key(1), Some(&versions(2)));
    assert_eq!(
        flush.versions_of(ring().partition(&nth_key(1))),
        [UnflushedKey { key: nth_key(1), versions: Some(versions(1)) }]
    );
    table.on_flushed();
    table.evict(0);

    assert_eq!(cached(&mut table, 1), Some(Some(versions(2))));
    assert_eq!(table.clean_usage(), Usage::default());
    flush_all(&mut table);
    table.evict(0);
    table.evict(0);
    assert_eq!(cached(&mut table, 1), None);
    assert_eq!((table.bytes(), table.keys()), (0, 0));
}

#[test]
fn eviction_is_deterministic() {
    let survivors = |seed| {
        let mut table = Memtable::new(ring(), 16 * 1024, seed);
        for n in 0..1_000 {
            if cached(&mut table, n * 7 % 500).is_none() {
                table.cache(&nth_key(n * 7 % 500), None);
            }
        }
        (0..500).map(|n| cached(&mut table, n).is_some()).collect::<Vec<_>>()
    };
    assert_eq!(survivors(7), survivors(7));
}

#[test]
fn frozen_flush_is_stable_under_concurrent_writes() {
    let mut table = table(u64::MAX);
    for n in 0..2_000 {
        table.put(&nth_key(n), Some(&versions(n)));
    }
    let flush = table.freeze(log_id(1), Lsn(1));
    let expected = entries(&flush);
    std::thread::scope(|threads| {
        let reader = threads.spawn(|| (0..20).all(|_| entries(&flush) == expected));
        for n in (0..).take_while(|n| *n < 4_000 || !reader.is_finished()) {
            table.put(&nth_key(n % 4_000), Some(&versions(n + 1)));
        }
        assert!(reader.join().unwrap() && entries(&flush) == expected);
    });
}

/// A step of the property test below. There are few keys, so that they are overwritten in every state.
#[derive(Clone, Debug)]
enum Step {
    Put(usize, Option<usize>),
    Read(usize),
    FreezeOrFinish,
}

fn step() -> impl Strategy<Value = Step> {
    let value_bytes = prop::option::weighted(0.9, prop_oneof![Just(100), 0..40_usize, 900..1_100_usize]);
    prop_oneof![
        8 => (0..30_usize, value_bytes).prop_map(|(n, bytes)| Step::Put(n, bytes)),
        4 => (0..30_usize).prop_map(Step::Read),
        1 => Just(Step::FreezeOrFinish),
    ]
}

proptest! {
    #[test]
    fn flushes_are_immutable_and_slots_never_leak(
        max_bytes in 0..20_000_u64,
        steps in prop::collection::vec(step(), 0..300),
    ) {
        let mut table = table(max_bytes);
        let mut shard = TestShard::new();
        let mut newest = BTreeMap::<Key, StoredVersions>::new();
        let mut unflushed = BTreeMap::new();
        let mut frozen: Option<(Flush, BTreeMap<Key, StoredVersions>)> = None;
        for step in steps.into_iter().chain(std::iter::repeat_n(Step::FreezeOrFinish, 4)) {
            match (step, &frozen) {
                (Step::Put(n, bytes), _) => {
                    let versions = bytes.map(|bytes| versions_of(&shard.insert("k", &vec![7; bytes])));
                    table.put(&nth_key(n), versions.as_ref());
                    newest.insert(nth_key(n), versions.clone());
                    unflushed.insert(nth_key(n), versions);
                }
                (Step::Read(n), _) => {
                    let expected = newest.get(&nth_key(n)).cloned().flatten();
                    let is_frozen = frozen.as_ref().is_some_and(|(_, keys)| keys.contains_key(&nth_key(n)));
                    match cached(&mut table, n) {
                        Some(versions) => prop_assert_eq!(versions, expected),
                        None => {
                            prop_assert!(!is_frozen && !unflushed.contains_key(&nth_key(n)), "a dirty key was evicted");
                            table.cache(&nth_key(n), expected.as_ref());
                        }
                    }
                }
                (Step::FreezeOrFinish, None) => {
                    frozen = Some((table.freeze(log_id(1), Lsn(1)), std::mem::take(&mut unflushed)));
                }
                (Step::FreezeOrFinish, Some((flush, expected))) => {
                    let keys = flush.partitions().flat_map(|partition| flush.versions_of(partition));
                    prop_assert_eq!(&keys.map(|key| (key.key, key.versions)).collect::<BTreeMap<_, _>>(), expected);
                    table.on_flushed();
                    frozen = None;
                }
            }
            prop_assert_eq!(table.slab.count().0, table.keys() + table.retired_slots.len());
        }
        table.max_bytes = 0;
        for _ in 0..100 {
table.evict(0);
}
        prop_assert_eq!((table.slab.count().0, table.bytes()), (0, 0));
    }
}
