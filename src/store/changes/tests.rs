use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use sloop_replication::ids::Lsn;
use sloop_replication::io::Mutation;
use sloop_wire::types::CoreId;

use super::*;
use crate::fixtures::{TestShard, key, log_id, with_value};

const HOUR: Duration = Duration::from_secs(3_600);

type Log = ChangeLog<SimFiles>;

fn flushed(boot: u64, lsn: u64) -> FlushedPositions {
    FlushedPositions { by_shard: BTreeMap::from([(CoreId(0), (boot, Lsn(lsn)))]), ..FlushedPositions::default() }
}

fn first_boot() -> Log {
    Log::open(SimFiles::default(), 1, &FlushedPositions::default(), WallTime(0))
}

fn append(log: &mut Log, boot: u64, lsn: u64, names: &[&str]) {
    let mut keys = Vec::new();
    for name in names {
        put_key(&mut keys, name.as_bytes());
    }
    log.append(&CommitKeys { log: log_id(boot), through: Lsn(lsn), time: WallTime(lsn), keys });
}

/// Reads to the end of the log, one block at a time. Returns the keys, and whether any were lost.
fn read(log: &mut Log, position: &mut LogPosition, prefix: &'static str) -> (Vec<String>, bool) {
    let mut keys = Vec::new();
    let mut is_lost = false;
    loop {
        let page = log.read(&LogQuery { prefix: Bytes::from(prefix), from: Some(*position), max_bytes: 0 }).unwrap();
        *position = page.blocks.last().map_or(page.start, |block| block.end);
        let names = page.blocks.iter().flat_map(|block| &block.keys);
        keys.extend(names.map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned()));
        is_lost |= page.is_lost;
        if !page.has_more {
            return (keys, is_lost);
        }
    }
}

fn found(keys: &[&str], is_lost: bool) -> (Vec<String>, bool) {
    (keys.iter().map(ToString::to_string).collect(), is_lost)
}

#[test]
fn ingested_keys_are_logged_unless_they_move() {
    for (is_transfer, logged) in [(false, &["a"][..]), (true, &[])] {
        let mut append = TestShard::new().ingest(&[key("a")], &with_value(b"v"));
        let Mutation::Ingest(ingest) = &mut append.mutation else { panic!("not an ingest") };
        Arc::get_mut(ingest).unwrap().is_transfer = is_transfer;
        let mut log = first_boot();
        log.append(&CommitKeys::of_appends(log_id(1), &[append], WallTime(1)));
        assert_eq!(read(&mut log, &mut LogPosition::default(), ""), found(logged, false));
    }
}

#[test]
fn position_survives_a_restart_without_repeats() {
    let mut log = first_boot();
    let mut position = LogPosition::default();
    append(&mut log, 1, 1, &["a1", "b1"]);
    assert_eq!(read(&mut log, &mut position, "a"), found(&["a1"], false));
    append(&mut log, 1, 2, &["a2"]);
    log.sync();
    let mut log = Log::open(log.files, 2, &flushed(1, 2), WallTime(0));
    append(&mut log, 2, 1, &["a3"]);
    assert_eq!(read(&mut log, &mut position, "a"), found(&["a2", "a3"], false));
}

#[test]
fn position_in_a_lost_tail_continues_with_the_next_boot() {
    let mut log = first_boot();
    let mut position = LogPosition::default();
    append(&mut log, 1, 1, &["lost"; 20]);
    read(&mut log, &mut position, "");
    log.files.crash(|unsynced| unsynced / 2);
    let mut log = Log::open(log.files, 2, &FlushedPositions::default(), WallTime(0));
    append(&mut log, 2, 1, &["a"]);
    assert_eq!(read(&mut log, &mut position, ""), found(&["a"], false));
}

#[test]
fn log_that_lacks_flushed_records_is_lost() {
    for (position, is_lost) in [(flushed(1, 1), false), (flushed(1, 2), true), (flushed(2, 0), true)] {
        let mut log = first_boot();
        append(&mut log, 1, 1, &["a"]);
        log.sync();
        let mut log = Log::open(log.files, 3, &position, WallTime(0));
        assert_eq!(log.take_failure().is_some(), is_lost);
        assert_eq!(read(&mut log, &mut LogPosition::default(), "").1, is_lost);
    }
}

#[test]
fn log_that_was_enabled_late_does_not_start_at_the_first_write() {
    let mut log = Log::open(SimFiles::default(), 2, &flushed(1, 9), WallTime(0));
    assert_eq!(read(&mut log, &mut LogPosition::default(), ""), found(&[], true));
}

#[test]
fn retention_loses_only_a_position_that_is_behind() {
    let mut log = first_boot();
    let [mut behind, mut current] = [LogPosition::default(); 2];
    append(&mut log, 1, 1, &["old"]);
    read(&mut log, &mut current, "");
    let hours = |count: u64| WallTime(count * 3_600_000);
    log.maintain(hours(1), HOUR, u64::MAX);
    assert_eq!(read(&mut log, &mut behind.clone(), ""), found(&["old"], false));
    log.maintain(hours(3), HOUR, u64::MAX);
    append(&mut log, 1, 2, &["new"]);
    assert_eq!(log.files.files.len(), 1);
    assert_eq!(read(&mut log, &mut current, ""), found(&["new"], false));
    assert_eq!(read(&mut log, &mut behind, ""), found(&["new"], true));
}

#[test]
fn log_on_a_full_disk_stays_small_and_readable() {
    let mut log = first_boot();
    let mut position = LogPosition::default();
    let key = "k".repeat(1_000);
    for lsn in 1..100 {
        append(&mut log, 1, lsn, &[&key[..]; 50]);
        log.maintain(WallTime(lsn), HOUR, 0);
        let (keys, is_lost) = read(&mut log, &mut position, "");
        assert_eq!((keys.len(), is_lost), (50, false));
        assert!(log.bytes() <= MIN_LOG_BYTES);
    }
}

#[test]
fn failed_log_is_lost_until_it_has_started_again() {
    let mut log = first_boot();
    let mut position = LogPosition::default();
    log.files.is_failing = true;
    append(&mut log, 1, 1, &["dropped"]);
    assert_eq!(read(&mut log, &mut position, ""), found(&[], true));
    append(&mut log, 1, 2, &["dropped"]);
    log.files.is_failing = false;
    log.maintain(WallTime(1_000), HOUR, u64::MAX);
    append(&mut log, 1, 3, &["a"]);
    assert_eq!(read(&mut log, &mut position, ""), found(&["a"], true));
    assert_eq!(read(&mut log, &mut position, ""), found(&[], false));
}

#[test]
fn read_error_loses_nothing_but_a_missing_file_does() {
    let mut log = first_boot();
    append(&mut log, 1, 1, &["a"]);
    log.files.is_unreadable = true;
    let query = LogQuery { prefix: Bytes::new(), from: Some(LogPosition::default()), max_bytes: 0 };
    assert_eq!(log.read(&query), Err("the disk does not respond".to_owned()));
    log.files.is_unreadable = false;
    assert_eq!(read(&mut log, &mut LogPosition::default(), ""), found(&["a"], false));
    log.files.files.clear();
    assert_eq!(read(&mut log, &mut LogPosition::default(), ""), found(&[], true));
}

proptest! {
    #[test]
    fn corruption_is_never_silent(file in 0..3_usize, offset in any::<usize>(), restarts in any::<bool>()) {
        let mut log = first_boot();
        let names = ["a", "b", "c", "d", "e", "f"];
        for (lsn, name) in (1..).zip(names) {
            append(&mut log, 1, lsn, &[name]);
            log.sync();
            log.maintain(WallTime((lsn - 1) / 2 * 500_000), HOUR, u64::MAX);
        }
        let (bytes, _) = log.files.files.values_mut().nth(file).unwrap();
        let offset = offset % bytes.len();
        bytes[offset] ^= 1;
        if restarts {
            log = Log::open(log.files, 2, &flushed(1, 6), WallTime(0));
        }
        let (keys, is_lost) = read(&mut log, &mut LogPosition::default(), "");
        prop_assert!(is_lost || keys == names, "{keys:?}");
    }
}
