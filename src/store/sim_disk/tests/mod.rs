//! Randomized crash recovery tests, each reproducible from its seed. A node with one to three shards runs on a
//! simulated disk and LSM tree, and is compared with a model that stores every appended record.
//!
//! After every crash, including one during recovery or between the trees of a flush:
//! - Every record that was reported durable survives. The data and hints match some prefix of each WAL.
//! - Nothing appears that was never appended.
//! - The Merkle trees match the data, both in the LSM tree and in every engine.
//! - No corruption is reported unless a bit was flipped.
//! - After a bit flip, either every record that the WAL marks as durable survives, or corruption is reported.

mod model;
mod world;

use sloop_wire::types::Key;

use self::model::Contents;
use self::world::World;
use crate::fixtures::ring;

/// The numbers of keys and of hint targets are small, so that changes to the same entry are frequent.
const KEYS: usize = 24;
const NODES: usize = 3;

fn key(n: usize) -> Key {
    Key::new(format!("key {n}")).unwrap()
}

/// Coverage counters. The tests assert that each case occurred, so that they cannot pass without exercising it.
#[derive(Debug, Default)]
struct Coverage {
    crashes: usize,
    crashes_in_recovery: usize,
    /// Recoveries that found a flush in only some of its trees.
    incomplete_flushes: usize,
    tails: usize,
    replayed: usize,
    merges_replayed: usize,
    hints_replayed: usize,
    drops_replayed: usize,
    flushed: usize,
    segments_reused: usize,
    segments_deleted: usize,
    fetches_overtaken: usize,
    failed: usize,
    bit_flips: usize,
    corruption_reports: usize,
}

/// Runs the simulation once per seed, and adds up the coverage counters.
fn run_seeds(seeds: std::ops::Range<u64>, run: fn(&mut World, u64)) -> Coverage {
    let mut coverage = Coverage::default();
    for seed in seeds {
        let mut world = World::new(seed, coverage);
        run(&mut world, seed);
        coverage = world.coverage;
    }
    coverage
}

#[test]
fn crash_preserves_exactly_the_durable_data() {
    let coverage = run_seeds(0..250, |world, seed| {
        for _ in 0..4 {
            world.run_and_crash();
            world.recover().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        }
    });

    assert!(coverage.crashes == 1_000 && coverage.crashes_in_recovery > 250, "{coverage:?}");
    assert!(coverage.merges_replayed > 1_250 && coverage.hints_replayed > 1_250, "{coverage:?}");
    assert!(coverage.drops_replayed > 750, "{coverage:?}");
    assert!(coverage.tails > 60 && coverage.replayed > 12_000 && coverage.flushed > 1_250, "{coverage:?}");
    assert!(coverage.segments_reused > 60 && coverage.fetches_overtaken > 3, "{coverage:?}");
    assert!(coverage.failed > 20 && coverage.incomplete_flushes > 100, "{coverage:?}");
}

#[test]
fn deleting_surplus_segments_loses_nothing() {
    let coverage = run_seeds(0..40, |world, seed| {
        for round in 0..4 {
            for _ in 0..200 {
                world.step();
            }
            world.idle();
            if round % 2 == 0 {
                world.crash();
            } else {
                world.run_and_crash();
            }
            world.recover().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        }
    });

    assert!(coverage.segments_deleted > 100 && coverage.replayed > 500, "{coverage:?}");
}

#[test]
fn deleting_segments_during_recovery_loses_nothing() {
    let coverage = run_seeds(0..60, |world, seed| {
        world.is_short_of_space = true;
        for _ in 0..4 {
            world.run_and_crash();
            world.recover().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        }
    });

    assert!(coverage.segments_deleted > 100 && coverage.crashes_in_recovery > 50, "{coverage:?}");
}

#[test]
fn bit_flip_never_loses_data_silently() {
    let coverage = run_seeds(0..250, |world, seed| {
        for _ in 0..4 {
            world.run_and_crash();
            let Some((segment, bit)) = world.flip_random_bit() else {
                break;
            };
            if world.recover().is_err() {
                world.coverage.corruption_reports += 1;
                world.disk.flip_bit(segment, bit);
                world.recover().unwrap_or_else(|error| panic!("seed {seed}: {error} after healing"));
            }
        }
    });

    assert!(coverage.bit_flips > 500 && coverage.corruption_reports > 40, "{coverage:?}");
}

/// Regression: a torn tail stayed in the log, and everything after it was lost.
#[test]
fn writes_after_torn_tail_survive_next_crash() {
    let coverage = run_seeds(0..50, |world, _| {
        for _ in 0..3 {
            for _ in 0..3 {
                world.finish_writes();
                for index in 0..world.shards.len() {
                    world.request_segment(index);
                }
                world.finish_writes();
                for _ in 0..20 {
                    world.append();
                }
                for index in 0..world.shards.len() {
                    world.start_write(index);
                }
            }
            world.crash();
            world.recover().unwrap();
        }
    });

    assert!(coverage.tails > 20, "{coverage:?}");
}

/// Regression: flushed records were replayed again, which doubled the siblings at each restart.
#[test]
fn replaying_flushed_records_changes_nothing() {
    for seed in 0..50 {
        let mut world = World::new(seed, Coverage::default());
        for _ in 0..200 {
            world.step();
        }
        for shard in world.shards.iter_mut().filter(|shard| !shard.flushing) {
            shard.engine.checkpoint();
            if let Some(flush) = shard.engine.next_flush(world.now) {
                world.tree.start_flush(flush);
            }
        }
        world.tree.finish_flushes();
        world.crash();
        world.recover().unwrap();

        let contents = Contents::read(&world.tree);
        world.crash();
        world.recover().unwrap();
        assert_eq!(world.model.base, contents, "a restart changes nothing");
    }
}

/// Shows that the checks can fail, using a disk that loses data after an fsync.
#[test]
fn disk_that_ignores_fsync_is_detected() {
    let survives = |seed: &u64| {
        let mut world = World::new(*seed, Coverage::default());
        world.disk_ignores_fsync = true;
        world.run_and_crash();
        world.recover().is_ok()
    };
    let detected = (0..40).filter(|seed| !std::panic::catch_unwind(|| survives(seed)).unwrap_or(false));
    assert!(detected.count() > 20);
}
