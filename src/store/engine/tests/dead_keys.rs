use sloop_replication::causality::Write;
use sloop_replication::io::LoadMode;
use sloop_wire::types::{ActorId, Dot, Now, Value};

use super::super::dead_keys::SAMPLE_INTERVAL;
use super::*;
use crate::fixtures::blind_write;

const KEYS: usize = 20_000;
const EXPIRY: WallTime = WallTime(100_000);

fn nth_key(n: usize) -> Key {
    key(&format!("key {n}"))
}

/// Returns a live value for every fourth key. The others expire, are deleted or are absent.
fn nth_versions(n: usize) -> StoredVersions {
    let value = (n % 4 != 2).then(|| Value::new(vec![7; 900]).unwrap());
    let expires_at = [Some(EXPIRY.offset_by(1_000_000)), Some(EXPIRY), None, None][n % 4];
    let write = Write { expires_at, ..blind_write(value, WallTime(1)) };
    let created = VersionSet::default().create(Dot { actor: ActorId(1), counter: 1 }, write).unwrap();
    (n % 4 != 3).then(|| Arc::new(created.versions))
}

fn filled_engine() -> Engine {
    let mut engine = engine_with_cache(1 << 30);
    engine.config.flush_bytes = u64::MAX;
    engine.config.flush_age = 300 * SECOND;
    for n in 0..KEYS {
        let (key, versions) = (nth_key(n), nth_versions(n));
        let leaf_delta = LeafDelta::between(&key, None, versions.as_deref());
        engine.merkle_trees.apply_delta(ring(), &key, leaf_delta);
        engine.memtable.put(&key, versions.as_ref());
    }
    engine
}

/// Runs the ticks of some seconds, and completes any flush. Returns the number of flushes.
fn run(engine: &mut Engine, seconds: std::ops::Range<u64>) -> usize {
    let mut flushes = 0;
    for tick in seconds.start * 100..seconds.end * 100 {
        let now = Now { instant: NOW + SAMPLE_INTERVAL * tick as u32 / 100, wall: WallTime(10 * tick) };
        engine.release_dead_keys(now);
        if engine.next_flush(now.instant).is_some() {
            engine.on_flushed();
            flushes += 1;
        }
    }
    flushes
}

fn is_cached(engine: &mut Engine, n: usize) -> bool {
    matches!(engine.get(&nth_key(n)), Cached::Hit(versions) if versions == nth_versions(n))
}

#[test]
fn dead_keys_are_flushed_and_evicted_below_the_limit() {
    let engine = &mut filled_engine();
    assert_eq!(run(engine, 0..100), 0);
    assert!((0..KEYS).all(|n| is_cached(engine, n)), "dirty entries stay");

    assert_eq!(run(engine, 100..130), 1);
    assert!((0..KEYS).all(|n| is_cached(engine, n) == (n % 4 == 0)));
}

#[test]
fn dead_keys_stay_while_requests_return_to_them() {
    for mode in [LoadMode::Head, LoadMode::Garbage] {
        let engine = &mut filled_engine();
        run(engine, 0..130);
        let expired = || (1..KEYS).step_by(4);
        for n in expired() {
            assert_eq!(engine.lookup(&nth_key(n)), Lookup::Fetch);
            engine.on_fetched(nth_key(n), nth_versions(n));
            engine.count_miss(&nth_versions(n).unwrap(), mode);
        }
        run(engine, 130..160);
        assert!(expired().all(|n| is_cached(engine, n) == (mode == LoadMode::Head)));

        run(engine, 160..900);
        assert!(!expired().any(|n| is_cached(engine, n)), "the misses are forgotten");
    }
}
