//! Randomized crash recovery tests, each reproducible from its seed. A node with one to three shards runs on a
//! simulated disk and LSM tree, and is compared with a model that stores every appended record.
//!
//! After every crash, including one during recovery:
//! - Every record that was reported durable survives. The data and hints match some prefix of each WAL.
//! - Nothing appears that was never appended.
//! - The Merkle trees match the data, both in the LSM tree and in every engine.
//! - No corruption is reported unless a bit was flipped.
//! - After a bit flip, either every record that the WAL marks as durable survives, or corruption is reported.

mod model;
mod world;

use std::sync::Arc;

use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

use self::model::There;
use self::world::World;
use crate::Flush;

/// The numbers of keys and of hint targets are small, so that changes to the same entry are frequent.
const KEYS: usize = 24;
const NODES: usize = 3;

fn ring() -> Ring {
    Ring::new(8)
}

fn key(n: usize) -> Key {
    Key::new(format!("key {n}")).unwrap()
}

/// Coverage counters. The tests assert that each case occurred, since they would otherwise prove nothing about it.
#[derive(Debug, Default)]
struct Tally {
    crashes: usize,
    crashes_in_recovery: usize,
    tails: usize,
    replayed: usize,
    sets_replayed: usize,
    hints_replayed: usize,
    drops_replayed: usize,
    flushed: usize,
    segments_reused: usize,
    fetches_overtaken: usize,
    failed: usize,
    rotten: usize,
    damaged: usize,
}

/// Runs a schedule for each seed, and adds up their counts.
fn tally(seeds: std::ops::Range<u64>, run: fn(u64) -> Tally) -> Tally {
    seeds.map(run).fold(Tally::default(), |sum, one| Tally {
        crashes: sum.crashes + one.crashes,
        crashes_in_recovery: sum.crashes_in_recovery + one.crashes_in_recovery,
        tails: sum.tails + one.tails,
        replayed: sum.replayed + one.replayed,
        sets_replayed: sum.sets_replayed + one.sets_replayed,
        hints_replayed: sum.hints_replayed + one.hints_replayed,
        drops_replayed: sum.drops_replayed + one.drops_replayed,
        flushed: sum.flushed + one.flushed,
        segments_reused: sum.segments_reused + one.segments_reused,
        fetches_overtaken: sum.fetches_overtaken + one.fetches_overtaken,
        failed: sum.failed + one.failed,
        rotten: sum.rotten + one.rotten,
        damaged: sum.damaged + one.damaged,
    })
}

#[test]
fn every_crash_keeps_all_durable_data_and_adds_nothing() {
    let tally = tally(0..250, |seed| {
        let mut world = World::new(seed);
        for _ in 0..4 {
            world.live_and_crash();
            world.recover().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        }
        world.tally
    });

    assert!(tally.crashes == 1_000 && tally.crashes_in_recovery > 250, "{tally:?}");
    assert!(tally.sets_replayed > 1_250 && tally.hints_replayed > 1_250, "{tally:?}");
    assert!(tally.drops_replayed > 750, "{tally:?}");
    assert!(tally.tails > 60 && tally.replayed > 12_000 && tally.flushed > 1_250, "{tally:?}");
    assert!(tally.segments_reused > 60 && tally.fetches_overtaken > 3, "{tally:?}");
    assert!(tally.failed > 20, "{tally:?}");
}

#[test]
fn a_flipped_bit_never_loses_durable_data_silently() {
    let tally = tally(0..250, |seed| {
        let mut world = World::new(seed);
        for _ in 0..4 {
            world.live_and_crash();
            let Some((segment, bit)) = world.rot() else {
                break;
            };
            if world.recover().is_err() {
                world.tally.damaged += 1;
                world.disk.flip_bit(segment, bit);
                world.recover().unwrap_or_else(|error| panic!("seed {seed}: {error} after healing"));
            }
        }
        world.tally
    });

    assert!(tally.rotten > 500 && tally.damaged > 40, "{tally:?}");
}

/// Regression: a torn tail stayed in the log, and everything after it was lost.
#[test]
fn what_is_written_after_a_torn_tail_survives_the_next_crash() {
    let tally = tally(0..50, |seed| {
        let mut world = World::new(seed);
        for _ in 0..3 {
            for _ in 0..3 {
                world.end_writes();
                (0..world.cores.len()).for_each(|at| world.request_segment(at));
                world.end_writes();
                (0..20).for_each(|_| world.append());
                (0..world.cores.len()).for_each(|at| world.begin_write(at));
            }
            world.crash();
            world.recover().unwrap();
        }
        world.tally
    });

    assert!(tally.tails > 20, "{tally:?}");
}

/// Regression: flushed records were replayed again, which doubled the siblings at each restart.
#[test]
fn replaying_records_that_the_tree_already_has_changes_nothing() {
    for seed in 0..50 {
        let mut world = World::new(seed);
        (0..200).for_each(|_| world.step());
        let flushes: Vec<Arc<Flush>> = world
            .cores
            .iter_mut()
            .filter(|core| !core.flushing)
            .filter_map(|core| {
                core.engine.checkpoint();
                core.engine.next_flush(world.now)
            })
            .collect();
        flushes.into_iter().for_each(|flush| world.tree.start_flush(flush));
        world.tree.finish_flushes();
        world.crash();
        world.recover().unwrap();

        let there = There::read(&world.tree);
        world.crash();
        world.recover().unwrap();
        assert_eq!(world.model.base, there, "a restart changes nothing");
    }
}

/// Shows that the checks can fail, using a disk that loses data after an fsync.
#[test]
fn a_disk_that_loses_synced_data_is_detected() {
    let survives = |seed: &u64| {
        let mut world = World::new(*seed);
        world.disk_lies = true;
        world.live_and_crash();
        world.recover().is_ok()
    };
    let found_out = (0..40).filter(|seed| !std::panic::catch_unwind(|| survives(seed)).unwrap_or(false));
    assert!(found_out.count() > 20);
}
