use std::collections::BTreeMap;
use std::ops::Range;

use sloop_replication::causality::VersionSet;
use sloop_store::fixtures::{self, flush_at, ring, with_value};

use super::*;
use crate::options::MIN_BLOB_BYTES;
use crate::tests::{dir_size, new_lsm, nth_key, only_tree, open, random_bytes};

/// Flushes the keys with incompressible values, and Merkle trees that count only these keys.
fn put(lsm: &Lsm, keys: Range<usize>, value_bytes: usize) {
    let entries = keys.map(|n| (nth_key(n), VersionSet::clone(&with_value(&random_bytes(n, value_bytes)))));
    lsm.write_flush(&fixtures::flush(ring(), entries)).unwrap();
}

fn remove(lsm: &Lsm, keys: impl Iterator<Item = usize>) {
    lsm.write_flush(&flush_at(keys.map(|n| (nth_key(n), None)))).unwrap();
}

fn rewrite(tree: &Tree) {
    let mut rewrite = Rewrite::default();
    loop {
        let merge = rewrite.next_merge(&tree.levels(), &[]).unwrap();
        let freed = tree.run_merge(Some(merge)).unwrap().unwrap();
        if rewrite.on_merged(tree, merge, freed) {
            return;
        }
    }
}

#[test]
fn rewrite_frees_overwritten_values_at_once() {
    for (keys, value_bytes) in [(2_000, 1_000), (60, MIN_BLOB_BYTES as usize)] {
        let (_dir, lsm) = new_lsm();
        let tree = only_tree(&lsm);
        let live = (keys * value_bytes) as u64;
        put(&lsm, 0..keys, value_bytes);
        assert!(tree.garbage_bytes().unwrap() < live / 50);
        put(&lsm, 0..keys, value_bytes);
        let garbage = tree.garbage_bytes().unwrap();
        assert!(garbage.abs_diff(live) < live / 5, "{garbage} of {live} bytes");

        rewrite(&tree);
        assert_eq!((tree.garbage_bytes().unwrap(), lsm.snapshot().count()), (0, keys));
        let files = dir_size(tree.data.path());
        assert!(files < live + live / 5, "{files} bytes of files for {live} live bytes");
    }
}

#[test]
fn rewrite_compacts_partly_dead_blob_files() {
    let (_dir, lsm) = new_lsm();
    let tree = only_tree(&lsm);
    for file in 0..12 {
        put(&lsm, 4 * file..4 * file + 4, MIN_BLOB_BYTES as usize);
    }
    let before = tree.footprint().blob_bytes;
    remove(&lsm, (0..48).step_by(2));
    rewrite(&tree);
    let left = tree.footprint();
    assert!(left.blob_bytes < before * 6 / 10, "{before} bytes became {left:?}");
    assert_eq!(lsm.snapshot().map(Result::unwrap).count(), 24);
    assert!(lsm.stats().compacted_bytes > before / 3, "moved values count as compacted");
}

#[test]
fn reader_keeps_inputs_until_it_finishes() {
    let (_dir, lsm) = new_lsm();
    let tree = only_tree(&lsm);
    put(&lsm, 0..1_000, 1_000);
    let mut reader = lsm.snapshot();
    assert!(reader.next().is_some());
    remove(&lsm, 0..1_000);
    rewrite(&tree);
    assert_eq!(reader.map(Result::unwrap).count(), 999);

    rewrite(&tree);
    let files = dir_size(tree.data.path());
    assert!(files < 100_000, "{files} bytes of files are left");
}

/// Moving levels and merging them out of order must never let an older entry win, even across a crash in between.
#[test]
fn interleaved_merges_keep_the_newest_entries() {
    let (dir, lsm) = new_lsm();
    let tree = only_tree(&lsm);
    let mut model = BTreeMap::new();
    // Each level overwrites some keys of the one below, and deletes others.
    let mut fill = |dest: u8, round: usize| {
        put(&lsm, 0..100 - 10 * round, 8 * (round + 1));
        model.extend((0..100 - 10 * round).map(|n| (n, round)));
        let removed = 95 - 10 * round..98 - 10 * round;
        remove(&lsm, removed.clone());
        model.retain(|n, _| !removed.contains(n));
        tree.run_merge(Some(Merge { source: 0, dest })).unwrap();
    };
    for (round, dest) in [6, 5, 4, 3].into_iter().enumerate() {
        fill(dest, round);
    }
    let long = tree.start_compaction(Merge { source: 3, dest: 6 }).unwrap().unwrap();
    assert_eq!((long.merge(), tree.run_count(5)), (Merge { source: 5, dest: 6 }, 3));
    fill(4, 4);
    drop((long, tree));
    lsm.close().unwrap();

    let lsm = open(&dir).unwrap();
    for _ in 0..3 {
        for n in 0..100 {
            let expected = model.get(&n).map(|round| with_value(&random_bytes(n, 8 * (round + 1))).bytes());
            assert_eq!(lsm.get(&nth_key(n)).unwrap().map(|versions| versions.bytes()), expected, "key {n}");
        }
        assert_eq!(lsm.snapshot().count(), model.len());
        rewrite(&only_tree(&lsm));
    }
    assert!(only_tree(&lsm).levels().is_fully_merged());
}

#[test]
fn level_0_drains_during_a_rewrite() {
    let (_dir, lsm) = new_lsm();
    let tree = only_tree(&lsm);
    put(&lsm, 0..100, 8);
    tree.run_merge(Some(Merge { source: 0, dest: 6 })).unwrap();
    remove(&lsm, 0..10);
    tree.run_merge(Some(Merge { source: 0, dest: 2 })).unwrap();
    let merge = Rewrite::default().next_merge(&tree.levels(), &[]).unwrap();
    let long = tree.start_compaction(merge).unwrap().unwrap();
    put(&lsm, 0..1, 8);
    assert!(tree.run_merge(tree.levels().level_0_merge(&[long.merge()])).unwrap().is_some());
    long.run().unwrap();
    assert_eq!(lsm.snapshot().count(), 91);
}

#[test]
fn compact_drains_level_0_beside_deep_merge() {
    let (_dir, lsm) = new_lsm();
    let tree = only_tree(&lsm);
    for (keys, dest) in [(1, 6), (100, 5)] {
        put(&lsm, 0..keys, 1_000);
        tree.run_merge(Some(Merge { source: 0, dest })).unwrap();
    }
    for n in 0..L0_COMPACTION_TRIGGER {
        put(&lsm, n..n + 1, 8);
    }
    assert_eq!(tree.most_urgent_merge(&[]), Some(Merge { source: 5, dest: 6 }));
    tree.compact().unwrap();
    assert_eq!((tree.level_0_tables(), tree.levels().size(5), lsm.snapshot().count()), (0, 0, 100));
}

#[test]
fn startup_compaction_ends_a_stall() {
    let (_dir, lsm) = new_lsm();
    for n in 0..=L0_STALL_TRIGGER {
        assert!(!lsm.should_stall_flushes());
        put(&lsm, n..n + 1, 8);
    }
    let stats = lsm.stats();
    assert!(lsm.should_stall_flushes() && stats.debt_bytes > 0 && stats.flushed_bytes > 0, "{stats:?}");
    for is_waiting in [true, false] {
        lsm.set_rebuild_waiting(is_waiting);
        assert_eq!(lsm.should_stall_flushes(), !is_waiting);
    }
    lsm.compact_level_0().unwrap();
    let stats = lsm.stats();
    assert!(stats.level_0_tables == 0 && stats.debt_bytes == 0 && stats.compacted_bytes > 0, "{stats:?}");
    assert_eq!(lsm.snapshot().count(), L0_STALL_TRIGGER + 1);
}
