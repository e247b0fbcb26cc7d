use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use sloop_protocol::causality::VersionSet;

use super::*;
use crate::fixtures::{TestShard, entries, key, log_id, ring, state};
use crate::memtable::flush::StoredVersions;

fn table(bytes_max: u64) -> Memtable {
    Memtable::new(ring(), bytes_max, 7)
}

fn name(n: usize) -> Key {
    key(&format!("key {n}"))
}

fn set(n: usize) -> Arc<VersionSet> {
    state(&TestShard::new().put("k", &n.to_le_bytes(), &VersionSet::default()))
}

fn held(table: &mut Memtable, n: usize) -> Option<StoredVersions> {
    match table.get(&name(n)) {
        Held::Known(set) => Some(set),
        Held::Unknown => None,
    }
}

fn flush_all(table: &mut Memtable) -> Flush {
    let flush = table.freeze(log_id(1), Lsn(1));
    table.on_flushed();
    flush
}

#[test]
fn present_and_absent_keys_stay_while_there_is_room() {
    let mut table = table(64 * 1024 * 1024);
    (0..20_000).for_each(|n| table.put(&name(n), Some(&set(n))));
    (20_000..30_000).for_each(|n| table.cache(&name(n), None));

    assert!((0..20_000).all(|n| held(&mut table, n) == Some(Some(set(n)))));
    assert!((20_000..30_000).all(|n| held(&mut table, n) == Some(None)));
    assert_eq!(held(&mut table, 30_000), None);
}

#[test]
fn at_the_limit_clean_entries_are_evicted_and_dirty_ones_stay() {
    let mut table = table(256 * 1024);
    // Allow for the bytes that are added while the hand passes the dirty entries.
    let slack = (500 / STEPS * 256) as u64;
    (0..500).for_each(|n| table.put(&name(n), Some(&set(n))));
    for n in 500..10_000 {
        table.cache(&name(n), None);
        assert!(table.bytes() <= 256 * 1024 + slack, "{} bytes", table.bytes());
    }
    assert!((0..500).all(|n| held(&mut table, n).is_some()));

    flush_all(&mut table);
    (10_000..20_000).for_each(|n| table.cache(&name(n), None));
    assert_eq!((0..500).filter(|&n| held(&mut table, n).is_some()).count(), 0);
}

#[test]
fn a_large_set_makes_its_own_room() {
    let mut table = table(1024 * 1024);
    // These are the smallest possible entries. The hand has to pass each one twice, because each was read.
    (0..30_000).for_each(|n| table.cache(&name(n), None));
    (0..30_000).for_each(|n| _ = held(&mut table, n));
    let large = state(&TestShard::new().put("k", &vec![0; 900 * 1024], &VersionSet::default()));
    table.put(&key("large"), Some(&large));
    assert!(table.bytes() <= 1024 * 1024, "{} bytes", table.bytes());
}

#[test]
fn entries_that_are_read_often_stay() {
    let mut table = table(64 * 1024);
    (0..20).for_each(|n| table.cache(&name(n), Some(&set(n))));
    for n in 20..10_000 {
        table.cache(&name(n), None);
        assert!(held(&mut table, n % 20).is_some(), "{} of {n}", n % 20);
    }
}

#[test]
fn an_entry_that_is_written_during_a_flush_stays_dirty() {
    let mut table = table(0);
    table.put(&name(1), Some(&set(1)));
    let flush = table.freeze(log_id(1), Lsn(1));
    table.put(&name(1), Some(&set(2)));
    assert_eq!(flush.sets_of(ring().partition(&name(1))), [KeyVersions { key: name(1), versions: Some(set(1)) }]);
    table.on_flushed();
    table.evict(0);

    assert_eq!(held(&mut table, 1), Some(Some(set(2))));
    assert_eq!(table.clean(), Share::default());
    flush_all(&mut table);
    table.evict(0);
    table.evict(0);
    assert_eq!(held(&mut table, 1), None);
    assert_eq!((table.bytes(), table.keys()), (0, 0));
}

#[test]
fn equal_inputs_and_seeds_give_equal_evictions() {
    let survivors = |seed| {
        let mut table = Memtable::new(ring(), 16 * 1024, seed);
        for n in 0..1_000 {
            if held(&mut table, n * 7 % 500).is_none() {
                table.cache(&name(n * 7 % 500), None);
            }
        }
        (0..500).map(|n| held(&mut table, n).is_some()).collect::<Vec<_>>()
    };
    assert_eq!(survivors(7), survivors(7));
}

#[test]
fn another_thread_reads_a_frozen_flush_while_its_keys_are_written_again() {
    let mut table = table(u64::MAX);
    (0..2_000).for_each(|n| table.put(&name(n), Some(&set(n))));
    let flush = table.freeze(log_id(1), Lsn(1));
    let expected = entries(&flush);
    std::thread::scope(|threads| {
        let reader = threads.spawn(|| (0..20).all(|_| entries(&flush) == expected));
        for n in (0..).take_while(|n| *n < 4_000 || !reader.is_finished()) {
            table.put(&name(n % 4_000), Some(&set(n + 1)));
        }
        assert!(reader.join().unwrap() && entries(&flush) == expected);
    });
}

/// A step of the property test below. There are few keys, so that they are overwritten in every state.
#[derive(Clone, Debug)]
enum Step {
    Put(usize, Option<usize>),
    Read(usize),
    FreezeOrEnd,
}

fn step() -> impl Strategy<Value = Step> {
    let value_bytes = prop::option::weighted(0.9, prop_oneof![Just(100), 0..40_usize, 900..1_100_usize]);
    prop_oneof![
        8 => (0..30_usize, value_bytes).prop_map(|(n, bytes)| Step::Put(n, bytes)),
        4 => (0..30_usize).prop_map(Step::Read),
        1 => Just(Step::FreezeOrEnd),
    ]
}

proptest! {
    #[test]
    fn with_sets_of_all_sizes_no_flush_changes_and_no_slot_is_lost(
        bytes_max in 0..20_000_u64,
        steps in prop::collection::vec(step(), 0..300),
    ) {
        let (mut table, mut shard) = (table(bytes_max), TestShard::new());
        let (mut newest, mut unflushed) = (BTreeMap::<Key, StoredVersions>::new(), BTreeMap::new());
        let mut frozen: Option<(Flush, BTreeMap<Key, StoredVersions>)> = None;
        for step in steps.into_iter().chain(std::iter::repeat_n(Step::FreezeOrEnd, 4)) {
            match (step, &frozen) {
                (Step::Put(n, bytes), _) => {
                    let set = bytes.map(|bytes| state(&shard.put("k", &vec![7; bytes], &VersionSet::default())));
                    table.put(&name(n), set.as_ref());
                    newest.insert(name(n), set.clone());
                    unflushed.insert(name(n), set);
                }
                (Step::Read(n), _) => {
                    let expected = newest.get(&name(n)).cloned().flatten();
                    let is_frozen = frozen.as_ref().is_some_and(|(_, sets)| sets.contains_key(&name(n)));
                    match held(&mut table, n) {
                        Some(set) => prop_assert_eq!(set, expected),
                        None => {
                            prop_assert!(!is_frozen && !unflushed.contains_key(&name(n)), "a dirty key was evicted");
                            table.cache(&name(n), expected.as_ref());
                        }
                    }
                }
                (Step::FreezeOrEnd, None) => {
                    frozen = Some((table.freeze(log_id(1), Lsn(1)), std::mem::take(&mut unflushed)));
                }
                (Step::FreezeOrEnd, Some((flush, expected))) => {
                    let sets = flush.partitions().flat_map(|partition| flush.sets_of(partition));
                    prop_assert_eq!(&sets.map(|state| (state.key, state.versions)).collect::<BTreeMap<_, _>>(), expected);
                    table.on_flushed();
                    frozen = None;
                }
            }
            prop_assert_eq!(table.slab.count().0, table.keys() + table.retired.len());
        }
        table.bytes_max = 0;
        (0..100).for_each(|_| table.evict(0));
        prop_assert_eq!((table.slab.count().0, table.bytes()), (0, 0));
    }
}
