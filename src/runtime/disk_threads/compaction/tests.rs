use std::sync::Arc;

use std::time::Duration;

use sloop_replication::causality::VersionSet;
use sloop_store::fixtures::{self, flush_at, key, ring, with_value};
use sloop_store::{PartitionKey, TreeMap};
use sloop_wire::types::Instant;
use tempfile::TempDir;

use super::reclaim::{DiskState, Reclaimer};
use super::*;
use crate::fixtures::TIMEOUT;

const MINUTE: Duration = Duration::from_secs(60);

fn new_lsm() -> (TempDir, Lsm) {
    let dir = tempfile::tempdir().unwrap();
    let lsm = Lsm::open(dir.path(), TreeMap { count: 2, salt: 1 }, 1024 * 1024, u64::MAX).unwrap();
    (dir, lsm)
}

fn entries(keys: usize, value_bytes: usize) -> impl Iterator<Item = (PartitionKey, Arc<VersionSet>)> {
    (0..keys).map(move |n| {
        let value: Vec<u8> = (0..value_bytes / 8).flat_map(|_| crate::entropy::random_u64().to_le_bytes()).collect();
        (PartitionKey::of(ring(), &key(&n.to_string())), with_value(&value))
    })
}

fn put(lsm: &Lsm, keys: usize, value_bytes: usize) {
    let entries = entries(keys, value_bytes).map(|(key, versions)| (key, VersionSet::clone(&versions)));
    lsm.write_flush(&fixtures::flush(ring(), entries)).unwrap();
}

/// Runs the rewrites that the reclaimer starts at `now`, and returns how many merges they took.
fn reclaim(lsm: &Lsm, reclaimer: &mut Reclaimer, now: Instant) -> usize {
    let mut merges = 0;
    for _ in 0..10 {
        reclaimer.poll(now, DiskState::Ample).map_err(|failure| failure.1).unwrap();
        for tree in lsm.trees() {
            if let Some(merge) = reclaimer.next_merge(tree.id(), &tree.levels(), &[]) {
                let freed = tree.start_compaction(merge).unwrap().unwrap().run().unwrap();
                reclaimer.on_merged(now, merge, freed, Duration::ZERO, true);
                merges += 1;
            }
        }
    }
    merges
}

/// Runs the compaction threads after this many flushes, until level 0 of every tree is empty.
fn drain_level_0(flushes: usize) {
    let (dir, lsm) = new_lsm();
    for _ in 0..flushes {
        put(&lsm, 20, 8);
    }
    let clock = Clock::start();
    let config = CompactorConfig {
        lsm: lsm.clone(),
        clock,
        data_dir: dir.path().to_owned(),
        cores: 1,
        has_spare_capacity: Box::new(|| true),
        maintenance: flume::unbounded().0,
    };
    let compactor = Compactor::start(config).unwrap();
    while lsm.stats().level_0_tables > 0 || lsm.stats().write_pressure > 0 {
        assert!(clock.instant() < Instant(0) + TIMEOUT, "{:?}", lsm.stats());
        std::thread::yield_now();
    }
    compactor.stop();
    assert_eq!(lsm.snapshot().count(), 20);
}

#[test]
fn threads_drain_level_0_of_every_tree() {
    drain_level_0(20);
}

#[test]
fn quiet_store_merges_level_0_early() {
    drain_level_0(6);
}

#[test]
fn garbage_is_reclaimed_while_flushes_continue() {
    let (_dir, lsm) = new_lsm();
    let mut reclaimer = Reclaimer::new(lsm.clone(), Instant(0));
    put(&lsm, 400, 8_000);
    let live = lsm.size().bytes_on_disk;
    assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(0) + MINUTE), 0, "there is no garbage");
    put(&lsm, 400, 8_000);
    assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(1) + MINUTE), 0, "the trees were just checked");
    put(&lsm, 400, 8_000);
    assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(0) + 2 * MINUTE), 2);
    assert!(lsm.size().bytes_on_disk < live + live / 20);
}

#[test]
fn little_garbage_waits_until_writes_stop() {
    let (_dir, lsm) = new_lsm();
    let mut reclaimer = Reclaimer::new(lsm.clone(), Instant(0));
    put(&lsm, 1_600, 8_000);
    lsm.write_flush(&flush_at(entries(400, 8_000).map(|(key, versions)| (key, Some(versions))))).unwrap();
    for minutes in 1..4 {
        lsm.activity().record_write();
        assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(0) + minutes * MINUTE), 0);
    }
    assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(0) + 4 * MINUTE), 2);
}

#[test]
fn wrong_estimate_causes_only_one_rewrite() {
    let (_dir, lsm) = new_lsm();
    let mut reclaimer = Reclaimer::new(lsm.clone(), Instant(0));
    // Like hints, keys without a Merkle tree look like garbage.
    lsm.write_flush(&flush_at(entries(400, 8_000).map(|(key, versions)| (key, Some(versions))))).unwrap();
    assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(0) + MINUTE), 2);
    assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(0) + MINUTE + MINUTE / 2), 0, "the store is quiet");
    for minutes in 3..6 {
        put(&lsm, 10, 8);
        assert_eq!(reclaim(&lsm, &mut reclaimer, Instant(0) + minutes * MINUTE), 0);
    }
}
