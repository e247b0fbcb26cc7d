use sloop_replication::io::Hint;
use sloop_replication::limits::DEDUP_WINDOW;
use sloop_replication::merkle::{LEAVES_PER_TREE, LeafDelta, LeafIndex, LeafSet, PartitionSummary, key_digest};
use sloop_wire::message::KeyRange;
use sloop_wire::types::NodeId;

use super::admission::{MAX_DELAY_PER_MIB, MAX_STARVED_FLUSH_DELAY, MAX_WRITE_DELAY};
use super::idle::{IDLE_FLUSH_DELAY, IDLE_TRIM_DELAY};
use super::*;
use crate::fixtures::{
    MIN_LARGE_SET_BYTES, TestShard, entries, entries_under, key, log_id, merge, ring, unflushed_key, versions_of,
    wal_config, with_value,
};
use crate::keyspace::{DEDUP_PREFIX, HINT_PREFIX};
use crate::wal::SegmentId;

mod dead_keys;
mod model;
mod splices;

const NOW: Instant = Instant(0);
const SECOND: Duration = Duration::from_secs(1);

fn engine() -> Engine {
    engine_with_cache(1024 * 1024)
}

/// Returns an empty engine, and a source of records for it.
fn setup() -> (Engine, TestShard) {
    (engine(), TestShard::new())
}

fn engine_with_cache(cache_bytes: u64) -> Engine {
    let config = EngineConfig {
        max_memtable_bytes: 8 * 1024,
        max_queue_bytes: 4 * 1024,
        cache_bytes,
        flush_bytes: 2 * 1024,
        flush_age: 10 * SECOND,
        max_log_bytes: 32 * 1024,
        min_large_set_bytes: MIN_LARGE_SET_BYTES,
        dedup_capacity: 4,
        retry_delay: SECOND,
        ring: ring(),
        seed: 7,
        log: wal_config(16, 4..=16),
    };
    let spare = |id| SpareSegment { id: SegmentId(id), bytes: 64 * 1024 };
    Engine::new(config, vec![spare(0), spare(1)], MerkleTrees::default())
}

fn write(engine: &mut Engine, append: Append) {
    engine.append(append);
    commit(engine);
}

/// Makes the queued records durable.
fn commit(engine: &mut Engine) {
    let write = engine.next_write(|| SegmentSalt(7)).unwrap();
    engine.on_written(write);
}

fn flush_all(engine: &mut Engine) {
    engine.checkpoint();
    engine.next_flush(NOW).unwrap();
    engine.on_flushed();
}

#[test]
fn write_is_readable_only_once_durable() {
    let (mut engine, mut shard) = setup();
    let append = shard.insert("a", b"1");
    engine.append(append.clone());
    assert_eq!(engine.lookup(&append.key), Lookup::Fetch);
    let write = engine.next_write(|| SegmentSalt(7)).unwrap();
    assert_eq!(engine.lookup(&append.key), Lookup::Fetching);

    assert_eq!(engine.on_written(write), Lsn(1));
    assert_eq!(engine.lookup(&append.key), Lookup::Found(versions_of(&append)));
}

#[test]
fn scans_find_ingested_keys_without_entries() {
    let (mut engine, mut shard) = setup();
    let keys = (0..400).map(|n| key(&format!("{}{n}", ["a", "b"][n % 2])));
    let mut keys: Vec<Key> = keys.filter(|key| ring().partition(key) == Partition(0)).collect();
    keys.sort_by_key(|key| crate::PartitionKey::of(ring(), key));
    for page in keys.chunks(10) {
        write(&mut engine, shard.ingest(page, &with_value(b"1")));
    }
    assert_eq!((engine.memtable.keys(), engine.summary().keys), (0, keys.len() as u64));

    let modes = [
        ScanMode::Digests { max: 100 },
        ScanMode::WithoutValues { max_live: 100, max_bytes: 100_000, now: WallTime(0) },
    ];
    for mode in modes {
        for after in keys.iter().cloned().map(Some).chain([None]) {
            for (prefix, leaves) in [("", LeafSet::ALL), ("b", LeafSet::ALL), ("", LeafSet(0x0f0f_0f0f_0f0f_0f0f))] {
                let (prefix, after, mode) = (prefix.into(), after.clone(), mode.clone());
                let mut scan = Scan { prefix, leaves, after, ..Scan::new(Partition(0), mode) };
                for (start, end, is_reverse) in
                    [("", "", false), ("a2", "b3", false), ("", "", true), ("a2", "b3", true)]
                {
                    scan.range = KeyRange::new(start.into(), end.into(), is_reverse && scan.is_in_key_order());
                    let mut expected: Vec<&Key> = keys.iter().filter(|key| scan.covers(ring(), key)).collect();
                    expected.sort_by(|a, b| scan.order(ring(), a, b));
                    assert!(engine.scan_unflushed(&scan).iter().map(|found| &found.key).eq(expected), "{scan:?}");
                }
            }
        }
    }
}

#[test]
fn key_stays_readable_during_flush() {
    let (mut engine, mut shard) = setup();
    let append = shard.insert("a", b"1");
    let found = Lookup::Found(versions_of(&append));
    write(&mut engine, append);
    engine.checkpoint();
    let flush = engine.next_flush(NOW).unwrap();
    assert_eq!(engine.lookup(&key("a")), found, "frozen");
    assert_eq!(flush.position(), Some((log_id(1), Lsn(1))));
    drop(flush);

    engine.on_flushed();
    assert_eq!(engine.lookup(&key("a")), found, "cached");
    assert_eq!(engine.stats().cache_keys, 1);
}

#[test]
fn stale_fetch_is_neither_served_nor_cached() {
    let mut engine = engine_with_cache(0);
    let mut shard = TestShard::new();
    let old = shard.insert("a", b"1");
    write(&mut engine, old.clone());
    flush_all(&mut engine);
    assert!(engine.next_flush(NOW).is_none());

    assert_eq!(engine.lookup(&key("a")), Lookup::Fetch);
    let new = shard.put("a", b"2", &versions_of(&old));
    write(&mut engine, new.clone());
    let served = engine.on_fetched(key("a"), Some(versions_of(&old)));
    assert_eq!(served, Lookup::Found(versions_of(&new)), "the memtable wins");

    // The new versions are flushed and evicted before the old fetch completes.
    flush_all(&mut engine);
    assert!(engine.next_flush(NOW).is_none());
    assert_eq!(engine.lookup(&key("a")), Lookup::Fetch);
    let newest = shard.put("a", b"3", &versions_of(&new));
    write(&mut engine, newest.clone());
    flush_all(&mut engine);
    assert!(engine.next_flush(NOW).is_none());
    assert_eq!(engine.on_fetched(key("a"), Some(versions_of(&new))), Lookup::Fetch, "to be fetched again");
    let served = engine.on_fetched(key("a"), Some(versions_of(&newest)));
    assert_eq!(served, Lookup::Found(versions_of(&newest)));
}

#[test]
fn absence_is_cached_until_key_is_written() {
    let (mut engine, mut shard) = setup();
    assert!(matches!(engine.get(&key("a")), Cached::Miss), "no fetch is started");
    assert_eq!(engine.lookup(&key("a")), Lookup::Fetch);
    assert_eq!(engine.on_fetched(key("a"), None), Lookup::Absent);
    assert_eq!(engine.lookup(&key("a")), Lookup::Absent);
    assert!(matches!(engine.get(&key("a")), Cached::Hit(None)));

    let append = shard.insert("a", b"1");
    write(&mut engine, append.clone());
    flush_all(&mut engine);
    assert_eq!(engine.lookup(&key("a")), Lookup::Found(versions_of(&append)));
}

#[test]
fn failed_fetch_is_retried() {
    let mut engine = engine();
    assert_eq!(engine.lookup(&key("a")), Lookup::Fetch);
    engine.on_fetch_failed(&key("a"));
    assert_eq!(engine.lookup(&key("a")), Lookup::Fetch);
}

#[test]
fn flush_triggers_on_size_age_wal_and_checkpoint() {
    let (mut engine, mut shard) = setup();
    assert!(engine.next_flush(NOW).is_none(), "there is nothing to freeze");
    write(&mut engine, shard.insert("a", b"1"));
    assert!(engine.next_flush(NOW).is_none());
    assert!(engine.next_flush(NOW + 10 * SECOND).is_some(), "it is old");
    engine.on_flushed();

    write(&mut engine, shard.insert("a", &[0; 3_000]));
    assert!(engine.next_flush(NOW).is_some(), "it is large");
    assert!(engine.next_flush(NOW).is_none(), "one at a time");
    engine.on_flushed();

    for _ in 0..8 {
        assert!(engine.next_flush(NOW).is_none());
        write(&mut engine, shard.insert("a", b"1"));
    }
    assert!(engine.next_flush(NOW).is_some(), "its log is long");
    engine.on_flushed();

    write(&mut engine, shard.insert("a", b"1"));
    let requested = engine.checkpoint();
    assert!(engine.flushed_lsn() < requested && engine.next_flush(NOW).is_some(), "it was requested");
    engine.on_flushed();
    assert_eq!((engine.flushed_lsn(), engine.stats().log_bytes), (requested, 0));
}

#[test]
fn idle_wal_is_flushed_and_then_trimmed() {
    let (mut engine, mut shard) = setup();
    engine.config.max_log_bytes = u64::MAX;
    engine.config.flush_age = Duration::MAX;
    let flushes_at = |engine: &mut Engine, now| {
        engine.poll_idle(now);
        engine.next_flush(now).is_some()
    };
    write(&mut engine, shard.insert("a", b"1"));
    assert!(!flushes_at(&mut engine, NOW));
    assert!(!flushes_at(&mut engine, NOW + IDLE_TRIM_DELAY), "a flush would not free a segment");

    engine.on_segment_ready(SpareSegment { id: SegmentId(2), bytes: 64 * 1024 });
    for _ in 0..20 {
        write(&mut engine, shard.insert("a", b"1"));
    }
    let last_write = NOW + IDLE_TRIM_DELAY + SECOND;
    assert!(!flushes_at(&mut engine, last_write), "writes restart the timer");
    assert!(flushes_at(&mut engine, last_write + IDLE_FLUSH_DELAY));
    engine.on_flushed();
    assert_eq!((engine.stats().segments_spare, engine.take_surplus_segment()), (2, None));

    assert!(!flushes_at(&mut engine, last_write + IDLE_TRIM_DELAY));
    assert_eq!([engine.take_surplus_segment(), engine.take_surplus_segment()], [Some(SegmentId(2)), None]);
}

#[test]
fn full_disk_admits_only_deletes_and_flushes_early() {
    let (mut engine, mut shard) = setup();
    write(&mut engine, shard.insert("a", b"1"));
    assert!(engine.next_flush(NOW).is_none() && engine.next_flush(NOW + FLUSH_AGE_WHEN_FULL).is_none());

    engine.set_headroom(0);
    assert_eq!(engine.admit(), Err(AdmissionError::DiskFull));
    assert_eq!(engine.admit_to(|| Partition(0), || true), Ok(()));
    assert!(engine.next_flush(NOW + FLUSH_AGE_WHEN_FULL).is_some());

    engine.set_headroom(1);
    assert_eq!(engine.admit(), Ok(()));
}

#[test]
fn failed_flush_is_retried_and_rejects_writes() {
    let (mut engine, mut shard) = setup();
    write(&mut engine, shard.insert("a", b"1"));
    engine.checkpoint();
    let flush = engine.next_flush(NOW).unwrap();
    engine.on_flush_failed(NOW, DiskError::Full);
    assert_eq!(engine.admit(), Err(AdmissionError::DiskFull));
    assert!(engine.next_flush(NOW).is_none());

    let again = engine.next_flush(NOW + SECOND).unwrap();
    assert!(Arc::ptr_eq(&flush, &again));
    engine.on_flushed();
    assert_eq!(engine.admit(), Ok(()));
}

#[test]
fn only_corrupt_partition_rejects_writes() {
    let mut engine = engine();
    engine.suspend(Partition(1));
    assert_eq!(engine.admit_to(|| Partition(1), || false), Err(AdmissionError::Corrupt(Partition(1))));
    assert_eq!(engine.admit_to(|| Partition(0), || false), Ok(()));
}

#[test]
fn backlog_rejects_writes_as_overloaded() {
    let (mut engine, mut shard) = setup();
    engine.append(shard.insert("a", &[0; 5_000]));
    let Err(AdmissionError::Overloaded { pending_bytes: held, max: 4_096 }) = engine.admit() else {
        panic!("{:?}", engine.admit());
    };
    assert!(held > 5_000);

    commit(&mut engine);
    assert_eq!(engine.admit(), Ok(()));
    write(&mut engine, shard.insert("b", &[0; 3_500]));
    assert!(matches!(engine.admit(), Err(AdmissionError::Overloaded { max: 8_192, .. })));
    flush_all(&mut engine);
    assert_eq!(engine.admit(), Ok(()));
}

#[test]
fn wal_stays_bounded_while_flushes_fail() {
    let (mut engine, mut shard) = setup();
    write(&mut engine, shard.insert("a", b"1"));
    engine.checkpoint();
    engine.next_flush(NOW).unwrap();
    engine.on_flush_failed(NOW, DiskError::Io);

    let mut segments = 0;
    while engine.admit().is_ok() {
        write(&mut engine, shard.insert("a", b"1"));
        if let Some(request) = engine.next_segment(NOW) {
            segments += 1;
            engine.on_segment_ready(SpareSegment { id: SegmentId(10 + segments), bytes: request.bytes });
        }
    }
    assert!(matches!(engine.admit(), Err(AdmissionError::Overloaded { pending_bytes: 131_072.., max: 131_072 })));
    assert!(engine.next_flush(NOW + SECOND).is_some());
    engine.on_flushed();
    flush_all(&mut engine);
    assert_eq!(engine.admit(), Ok(()));
}

#[test]
fn failed_wal_rejects_writes_but_serves_reads() {
    let (mut engine, mut shard) = setup();
    let durable = shard.insert("a", b"1");
    write(&mut engine, durable.clone());
    engine.append(shard.put("a", b"2", &versions_of(&durable)));
    engine.next_write(|| SegmentSalt(7)).unwrap();
    engine.on_write_failed();

    assert_eq!(engine.admit(), Err(AdmissionError::WalFailed));
    assert_eq!(engine.lookup(&key("a")), Lookup::Found(versions_of(&durable)));
    flush_all(&mut engine);
    assert_eq!(engine.flushed_lsn(), Lsn(1));
}

/// Returns a scan of all keys with this prefix, in one page.
fn scan(partition: Partition, prefix: &'static str) -> Scan {
    let mode = ScanMode::Digests { max: usize::MAX };
    Scan { prefix: prefix.into(), ..Scan::new(partition, mode) }
}

#[test]
fn scan_takes_one_page_of_unflushed_keys() {
    let (mut engine, mut shard) = setup();
    let name = |n: u32| format!("{{tag}}{n:02}");
    let mode = ScanMode::WithoutValues { max_live: 3, max_bytes: usize::MAX, now: WallTime(0) };
    let page = Scan { after: Some(key(&name(10))), mode, ..scan(ring().partition(&key("{tag}")), "{tag}") };
    assert!(engine.is_empty_scan(&page));
    for (first, expected) in [(0, [12, 15, 18, 21]), (1, [12, 13, 15, 16]), (2, [11, 12, 13, 14])] {
        for n in (first..24).step_by(3).rev() {
            write(&mut engine, shard.insert(&name(n), b"v"));
        }
        let found: Vec<Key> = engine.scan_unflushed(&page).into_iter().map(|unflushed| unflushed.key).collect();
        assert_eq!(found, expected.map(|n| key(&name(n))));
        let range = KeyRange::new(name(2).into(), name(20).into(), true);
        let found = engine.scan_unflushed(&Scan { range, ..page.clone() }).into_iter().map(|unflushed| unflushed.key);
        assert!(found.eq((2..10).rev().filter(|n| n % 3 <= first).take(4).map(|n| key(&name(n)))));
        engine.checkpoint();
        engine.next_flush(NOW);
    }
    assert!(!engine.is_empty_scan(&page));
}

#[test]
fn unflushed_scan_is_sorted_and_current() {
    let (mut engine, mut shard) = setup();
    for name in ["a", "b", "c", "d"] {
        write(&mut engine, shard.insert(name, b"old"));
    }
    engine.checkpoint();
    engine.next_flush(NOW).unwrap();
    let new = shard.insert("b", b"new");
    write(&mut engine, new.clone());
    write(&mut engine, shard.insert("e", b"new"));

    let mut newer = |prefix| -> Vec<UnflushedKey> {
        let partitions = (0..ring().partitions()).map(Partition);
        partitions.flat_map(|partition| engine.scan_unflushed(&scan(partition, prefix))).collect()
    };
    let mut keys = ["a", "b", "c", "d", "e"].map(|name| crate::PartitionKey::of(ring(), &key(name)));
    keys.sort();
    let all = newer("");
    assert!(all.iter().map(|unflushed| unflushed.key.clone()).eq(keys.into_iter().map(|stored| stored.key)));
    assert_eq!(newer("b"), [unflushed_key(&new)]);
}

#[test]
fn dedup_block_is_flushed_and_later_expires() {
    let (mut engine, mut shard) = setup();
    let first = shard.put_with_id("a", b"1", &VersionSet::default(), "op");
    let overwrite = shard.put("a", b"2", &versions_of(&first));
    write(&mut engine, first);
    write(&mut engine, overwrite);
    assert_eq!(flush_and_list(&mut engine, NOW, DEDUP_PREFIX), [true]);

    assert!(engine.next_flush(NOW + DEDUP_WINDOW).is_none(), "no flush is due");
    assert_eq!(flush_and_list(&mut engine, NOW + DEDUP_WINDOW + 60 * SECOND, DEDUP_PREFIX), [false]);
}

#[test]
fn dedup_block_is_deleted_at_capacity() {
    let (mut engine, mut shard) = setup();
    let mut current = VersionSet::default();
    let mut flushes = Vec::new();
    for n in 0..7 {
        let append = shard.put_with_id("a", b"1", &current, &format!("op {n}"));
        current = VersionSet::clone(&versions_of(&append));
        write(&mut engine, append);
        flushes.push(flush_and_list(&mut engine, NOW, DEDUP_PREFIX));
    }
    // The deduplication table holds four operations.
    let one = || vec![true];
    assert_eq!(flushes, [vec![], one(), one(), one(), one(), one(), vec![false, true]]);
}

/// Flushes, and returns for each entry under `prefix` whether it has a value or is a deletion.
fn flush_and_list(engine: &mut Engine, now: Instant, prefix: [u8; 1]) -> Vec<bool> {
    engine.checkpoint();
    let flush = engine.next_flush(now).unwrap();
    engine.on_flushed();
    entries_under(&flush, prefix).into_iter().map(|(_, value)| value.is_some()).collect()
}

#[test]
fn merged_versions_are_readable_once_durable() {
    let (mut engine, mut shard) = setup();
    let current = shard.insert("a", b"1");
    write(&mut engine, current.clone());
    let mut remote = TestShard::new();
    let before = remote.put_with_id("a", b"1", &VersionSet::default(), "op");
    let incoming = versions_of(&remote.put("a", b"2", &versions_of(&before)));
    let merged = Arc::new(versions_of(&current).join(&incoming));
    engine.append(shard.append("a", merge("a", Some(&versions_of(&current)), incoming, merged.clone())));
    assert_eq!(engine.lookup(&key("a")), Lookup::Found(versions_of(&current)), "it is not durable");

    commit(&mut engine);
    assert_eq!(engine.lookup(&key("a")), Lookup::Found(merged));
    assert_eq!(flush_and_list(&mut engine, NOW, DEDUP_PREFIX), [true]);
}

#[test]
fn fetch_racing_with_write_returns_new_versions() {
    let mut engine = engine_with_cache(0);
    let mut shard = TestShard::new();
    assert_eq!(engine.lookup(&key("a")), Lookup::Fetch);
    let incoming = with_value(b"1");
    write(&mut engine, shard.append("a", merge("a", None, incoming.clone(), incoming.clone())));
    assert_eq!(engine.on_fetched(key("a"), None), Lookup::Found(incoming));
}

#[test]
fn only_latest_hint_or_delivery_is_flushed() {
    let (mut engine, mut shard) = setup();
    let [one, two] = [1, 2].map(NodeId);
    let hint = |target| Mutation::Hint(Hint { target, counted: true });
    let delivered = |target| Mutation::HintDelivered { target };
    for mutation in [hint(one), hint(two), delivered(one)] {
        write(&mut engine, shard.append("a", mutation));
    }
    assert_eq!(engine.lookup(&key("a")), Lookup::Fetch, "a hint does not create the key");
    assert_eq!(engine.stats().memtable_keys, 2);
    assert_eq!(flush_and_list(&mut engine, NOW, HINT_PREFIX), [false, true]);

    for mutation in [delivered(two), hint(two)] {
        write(&mut engine, shard.append("a", mutation));
    }
    assert_eq!(flush_and_list(&mut engine, NOW, HINT_PREFIX), [true]);
}

#[test]
fn full_disk_recycles_and_shrinks_segments() {
    let (mut engine, mut shard) = setup();
    // Fill the first spare segment, and start the second one.
    while engine.stats().segments_spare > 0 {
        write(&mut engine, shard.insert("a", b"1"));
        if engine.next_flush(NOW).is_some() {
            engine.on_flushed();
        }
    }
    write(&mut engine, shard.insert("a", b"2"));
    assert!(engine.next_flush(NOW).is_none(), "no flush is due");

    let request = engine.next_segment(NOW).unwrap();
    engine.on_segment_failed(NOW, DiskError::Full);
    assert_eq!(engine.admit(), Err(AdmissionError::DiskFull));
    assert!(engine.next_flush(NOW).is_some());
    engine.on_flushed();
    assert_eq!(engine.admit(), Ok(()), "the sealed segment was recycled");

    let later = NOW + SECOND;
    while engine.stats().segments_spare > 0 {
        write(&mut engine, shard.insert("a", b"1"));
    }
    assert!(engine.next_segment(later).unwrap().bytes < request.bytes);
}

#[test]
fn write_delay_grows_before_rejection() {
    let (mut engine, mut shard) = setup();
    let mut delays = vec![engine.write_delay()];
    for n in 0.. {
        if engine.admit().is_err() {
            break;
        }
        delays.push(engine.write_delay());
        write(&mut engine, shard.insert(&n.to_string(), &[0; 100]));
    }
    assert_eq!(delays[0], Duration::ZERO);
    assert!(delays.is_sorted() && delays[delays.len() / 2] < MAX_WRITE_DELAY / 50, "{delays:?}");
    let max = MAX_WRITE_DELAY + MAX_DELAY_PER_MIB / 256;
    assert!(delays.last().is_some_and(|delay| *delay > MAX_WRITE_DELAY / 2 && *delay <= max), "{delays:?}");

    flush_all(&mut engine);
    assert_eq!((engine.write_delay(), engine.admit()), (Duration::ZERO, Ok(())));
}

#[test]
fn starved_flush_delays_writes_further() {
    let (mut engine, mut shard) = setup();
    write(&mut engine, shard.insert("a", &[0; 1_000]));
    let bytes = engine.unflushed().bytes();
    engine.config.max_memtable_bytes = bytes * 10 / 8;
    assert!(engine.write_delay() < MAX_WRITE_DELAY);
    engine.config.max_memtable_bytes = bytes + 1;
    assert!(engine.write_delay() > MAX_STARVED_FLUSH_DELAY / 2 && engine.admit().is_ok());
}

#[test]
fn compaction_pressure_delays_writes_without_rejecting_them() {
    let (mut engine, mut shard) = setup();
    engine.set_compaction_pressure(100);
    assert_eq!(engine.write_delay(), MAX_WRITE_DELAY);
    write(&mut engine, shard.insert("a", &[0; 1_000]));
    let delays = [0, 25, 50, 100].map(|percent| {
        engine.set_compaction_pressure(percent);
        engine.write_delay()
    });
    assert!(delays[0].is_zero() && delays.is_sorted() && delays[1] < MAX_WRITE_DELAY / 10, "{delays:?}");
    assert!(delays[3] >= MAX_WRITE_DELAY + MAX_DELAY_PER_MIB / 300, "the size of the commit counts: {delays:?}");
    assert_eq!(engine.admit(), Ok(()));
}

#[test]
fn removing_much_data_hastens_the_flush() {
    let (mut engine, mut shard) = setup();
    engine.config.flush_age = 300 * SECOND;
    engine.flushed_data_bytes = 2 * MIN_SHRINK_BYTES;
    write(&mut engine, shard.insert("a", b"1"));
    assert!(engine.next_flush(NOW).is_none());
    assert!(engine.next_flush(NOW + FLUSH_AGE_WHEN_SHRINKING).is_some());
    assert_eq!(engine.flush_age(), 300 * SECOND);
}

#[test]
fn dropped_key_stays_absent_and_is_flushed() {
    let (mut engine, mut shard) = setup();
    let put = shard.insert("a", b"1");
    write(&mut engine, put.clone());
    flush_all(&mut engine);
    let partition = ring().partition(&key("a"));
    let summary = |engine: &Engine| engine.merkle_trees().summary(partition);
    let full = summary(&engine);

    let leaf_delta = LeafDelta::between(&key("a"), Some(&versions_of(&put)), None);
    engine.append(shard.append("a", Mutation::Remove { leaf_delta, is_transfer: false }));
    assert_eq!(
        (engine.lookup(&key("a")), summary(&engine)),
        (Lookup::Found(versions_of(&put)), full),
        "it is not durable"
    );
    commit(&mut engine);
    assert_eq!(summary(&engine), PartitionSummary::default());
    assert_eq!(engine.lookup(&key("a")), Lookup::Absent);
    assert_eq!(engine.scan_unflushed(&scan(partition, "")), [UnflushedKey { key: key("a"), versions: None }]);

    engine.checkpoint();
    let flush = engine.next_flush(NOW).unwrap();
    assert_eq!(engine.lookup(&key("a")), Lookup::Absent, "frozen");
    let deleted: Vec<u8> =
        entries(&flush).into_iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key[0]).collect();
    assert_eq!(deleted, *b"kt", "the key, and the Merkle tree of its empty partition");
    engine.on_flushed();
    assert_eq!(engine.lookup(&key("a")), Lookup::Absent, "cached");
}

#[test]
fn merkle_leaves_reflect_durable_data() {
    let (mut engine, mut shard) = setup();
    let append = shard.insert("a", b"1");
    write(&mut engine, append.clone());
    let partition = ring().partition(&key("a"));
    let empty = Partition((partition.0 + 1) % 8);
    let leaf = usize::from(LeafIndex::of(ring(), &key("a")).0);
    let mut leaves = vec![0; 2 * LEAVES_PER_TREE];
    leaves[LEAVES_PER_TREE + leaf] = key_digest(&key("a"), &versions_of(&append));
    assert_eq!(engine.merkle_trees().leaves(&[empty, partition]), leaves);
}

#[test]
fn suspended_partition_settles_once_flushed_and_evicted() {
    let (mut engine, mut shard) = setup();
    let (lost, other) = (shard.insert("a", b"1"), shard.insert("b", b"1"));
    let partition = ring().partition(&lost.key);
    engine.append(lost.clone());
    engine.append(other.clone());
    engine.suspend(partition);
    assert_eq!(engine.settle(), [], "a record is in the WAL queue");
    commit(&mut engine);
    assert_eq!(engine.settle(), [], "the record is not flushed");
    engine.next_flush(NOW).unwrap();
    engine.on_flushed();
    let before = engine.merkle_trees().tree(partition).unwrap().clone();
    assert_eq!(engine.settle(), [(partition, before)]);
    assert_eq!(engine.settle(), [], "a partition is reported once");
    assert_eq!(engine.lookup(&other.key), Lookup::Found(versions_of(&other)));

    // Reads from the old tree are not cached, whether they finish before or after the suspension ends.
    assert_eq!(engine.lookup(&lost.key), Lookup::Fetch);
    engine.on_fetched(lost.key.clone(), Some(versions_of(&lost)));
    assert_eq!(engine.lookup(&lost.key), Lookup::Fetch);
    engine.resume(partition, MerkleTree::default());
    assert_eq!(engine.on_fetched(lost.key.clone(), Some(versions_of(&lost))), Lookup::Fetch);
    assert_eq!(engine.summary().keys, 1);
    assert_eq!(engine.admit_to(|| partition, || false), Ok(()));
}

#[test]
fn filters_hide_neither_unflushed_keys_nor_those_of_a_suspended_partition() {
    let (mut engine, mut shard) = setup();
    engine.set_filters(|_| true);
    let (unflushed, lost) = (shard.insert("a", b"1"), shard.insert("b", b"1"));
    assert_eq!(engine.lookup(&unflushed.key), Lookup::Absent);
    engine.append(unflushed.clone());
    commit(&mut engine);
    assert_eq!(engine.lookup(&unflushed.key), Lookup::Found(versions_of(&unflushed)));
    engine.suspend(ring().partition(&lost.key));
    assert_eq!(engine.lookup(&lost.key), Lookup::Fetch);
}
