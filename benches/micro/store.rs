//! Log records and the storage engine of a shard, without disk I/O.

use std::sync::Arc;
use std::time::Duration;

use divan::counter::{BytesCount, ItemsCount};
use divan::{Bencher, black_box};
use sloop_replication::causality::{Supersedes, VersionSet};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Append, Mutation};
use sloop_replication::limits::MIN_LARGE_SET_BYTES;
use sloop_replication::merkle::{LeafDelta, MerkleTrees};
use sloop_store::wal::log::WalConfig;
use sloop_store::wal::record::put_append;
use sloop_store::wal::{SegmentId, SegmentSalt, SpareSegment};
use sloop_store::{Engine, EngineConfig, Lookup};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::ring::Ring;
use sloop_wire::types::CoreId;

use crate::fixtures::{VALUE_BYTES, dot, key, siblings, write};

const MIB: u64 = 1_024 * 1_024;
pub(crate) const SALT: SegmentSalt = SegmentSalt(7);

/// Number of writes in one group commit.
const BATCH: usize = 256;

/// Returns a blind write of a new key.
fn append(n: usize, bytes: usize) -> Append {
    let id = n as u64 + 1;
    let created = VersionSet::default().create(dot(0, id), write(bytes, Supersedes::All)).unwrap();
    let state = Arc::new(created.versions);
    Append { lsn: Lsn(id), key: key(n), mutation: Mutation::merge(&key(n), None, Arc::clone(&state), state) }
}

pub(crate) fn engine() -> Engine {
    let log = WalConfig {
        id: LogId { start: 1, core: CoreId(0) },
        max_write_bytes: 4 * 1_024 * 1_024,
        min_segment_bytes: 64 * MIB,
        max_segment_bytes: 64 * MIB,
        retry_delay: Duration::from_secs(1),
    };
    let config = EngineConfig {
        max_memtable_bytes: 64 * MIB,
        max_queue_bytes: 16 * MIB,
        cache_bytes: 16 * MIB,
        flush_bytes: 16 * MIB,
        flush_age: Duration::from_secs(300),
        max_log_bytes: 64 * MIB,
        dedup_capacity: 65_536,
        min_large_set_bytes: MIN_LARGE_SET_BYTES,
        retry_delay: Duration::from_secs(1),
        ring: Ring::new(DEFAULT_PARTITIONS),
        seed: 7,
        log,
    };
    Engine::new(config, vec![SpareSegment { id: SegmentId(1), bytes: 64 * MIB }], MerkleTrees::default())
}

/// Appends records, and makes them durable.
fn commit(engine: &mut Engine, batch: Vec<Append>) {
    for append in batch {
        engine.append(append);
    }
    while let Some(write) = engine.next_write(|| SALT) {
        engine.on_written(write);
    }
}

fn batch() -> Vec<Append> {
    (0..BATCH).map(|n| append(n, 256)).collect()
}

/// Encodes a write with this many bytes as a record, with its checksum.
#[divan::bench(args = VALUE_BYTES)]
fn record(bencher: Bencher<'_, '_>, bytes: usize) {
    let append = append(0, bytes);
    let mut out = Vec::with_capacity(2 * bytes + 1_024);
    bencher.counter(BytesCount::new(bytes)).bench_local(|| {
        out.clear();
        put_append(&mut out, SALT, black_box(&append));
        black_box(out.len())
    });
}

/// Computes only the checksum of this many bytes.
#[divan::bench(args = VALUE_BYTES)]
fn checksum(bencher: Bencher<'_, '_>, bytes: usize) {
    let record = vec![b'v'; bytes];
    bencher.counter(BytesCount::new(bytes)).bench_local(|| crc32c::crc32c(black_box(&record)));
}

/// Commits 256 writes of 256 bytes in one group, from the queue to the memtable.
#[divan::bench]
fn group_commit(bencher: Bencher<'_, '_>) {
    let fresh = bencher.counter(ItemsCount::new(BATCH)).with_inputs(|| (engine(), batch()));
    fresh.bench_local_values(|(mut engine, batch)| {
        commit(&mut engine, batch);
        engine
    });
}

/// Looks up a key that has not been flushed yet.
#[divan::bench]
fn lookup_in_memtable(bencher: Bencher<'_, '_>) {
    let mut engine = engine();
    let key = key(17);
    commit(&mut engine, batch());
    assert!(matches!(engine.lookup(&key), Lookup::Found(_)));
    bencher.bench_local(|| engine.lookup(black_box(&key)));
}

/// Looks up a key that is cached.
#[divan::bench]
fn lookup_in_cache(bencher: Bencher<'_, '_>) {
    let mut engine = engine();
    let key = key(17);
    assert_eq!(engine.lookup(&key), Lookup::Fetch);
    engine.on_fetched(key.clone(), Some(Arc::new(siblings(0..1, 256))));
    assert!(matches!(engine.lookup(&key), Lookup::Found(_)));
    bencher.bench_local(|| engine.lookup(black_box(&key)));
}

/// Updates the Merkle tree for a write that replaces this many siblings.
#[divan::bench(args = [0, 1, 8])]
fn update_merkle_leaf(bencher: Bencher<'_, '_>, count: usize) {
    let ring = Ring::new(DEFAULT_PARTITIONS);
    let key = key(17);
    let before = siblings(0..count, 256);
    let after = before.create(dot(1_000, 1), write(256, Supersedes::All)).unwrap().versions;
    let stored = if count > 0 { Some(&before) } else { None };
    let mut merkle_trees = MerkleTrees::default();
    bencher.bench_local(|| {
        let delta = LeafDelta::between(black_box(&key), black_box(stored), Some(black_box(&after)));
        merkle_trees.apply_delta(ring, &key, delta);
    });
}
