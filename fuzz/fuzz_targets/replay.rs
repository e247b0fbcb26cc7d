//! Fuzzes the replay of corrupt write-ahead logs. Replay must not panic, must return only records that were appended,
//! in their original order, and must return all records of an intact log.
//!
//! The first byte selects the input: a real log with random corruption, or records with random content and valid
//! checksums, which random corruption alone would never produce.

#![cfg_attr(fuzzing, no_main)]
#![expect(clippy::manual_is_multiple_of, reason = "this file is older than the check")]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_fuzz::fuzz_target;
use sloop_replication::causality::{
    AcceptorRecord, CreatedVersion, Floor, Operation, OperationHash, Replacement, Supersedes, VersionSet, Write,
};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Append, Hint, Mutation};
use sloop_replication::limits::MIN_LARGE_SET_BYTES;
use sloop_replication::merkle::LeafDelta;
use sloop_store::keyspace::{HINT_PREFIX, hint_key};
use sloop_store::recovery::{CorruptPartitions, RecoveryConfig, recover};
use sloop_store::wal::log::{Wal, WalConfig};
use sloop_store::wal::record::{BatchHeader, Record};
use sloop_store::wal::segment::{BLOCK, SegmentHeader, SegmentId, SegmentSalt, SpareSegment};
use sloop_store::wal::{SegmentFile, replay};
use sloop_store::{Flush, FlushedPositions, PartitionKey, TreeMap};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{ActorId, CoreId, Dot, Instant, Key, NodeId, OperationId, Value, WallTime};

const LOG: LogId = LogId { start: 1, core: CoreId(0) };
const MAX_APPENDS: u8 = 13;
const MAX_EDITS: usize = 8;
/// A 32-bit CRC detects every corrupt record that has at most this many flipped bits.
const MAX_FLIPS: usize = 3;

fn ring() -> Ring {
    Ring::new(16)
}

fn recovery_config() -> RecoveryConfig {
    RecoveryConfig { ring: ring(), seed: 7, min_large_set_bytes: MIN_LARGE_SET_BYTES }
}

fuzz_target!(|bytes: &[u8]| {
    let Some((&first, bytes)) = bytes.split_first() else { return };
    if first < 0x80 { replay_corrupted(first % MAX_APPENDS, bytes) } else { replay_forged(bytes) }
});

fn replay_corrupted(appends: u8, edits: &[u8]) {
    let (mut files, appended) = write_log(appends);
    let intact = files.clone();
    let mut flips = 0;
    let (edits, _) = edits.as_chunks::<6>();
    for &edit in edits.iter().take(MAX_EDITS) {
        corrupt(&mut files, edit, &mut flips);
    }

    let segments: Vec<SegmentFile> =
        files.iter().map(|(id, bytes)| SegmentFile { id: *id, bytes: Bytes::copy_from_slice(bytes) }).collect();
    match replay(&segments, &FlushedPositions::default()) {
        Err(error) => assert_ne!(files, intact, "the log is intact: {error}"),
        Ok(replayed) => {
            let records = replayed.logs.get(&LOG).map_or(&[][..], Vec::as_slice);
            assert!(records.len() <= appended.len());
            for (logged, append) in records.iter().zip(&appended) {
                let record = logged.decode(LOG).expect("the checksum is valid");
                assert!(matches_append(&record, append), "replayed {record:?}, but appended {append:?}");
            }
            if files == intact {
                assert_eq!(records.len(), appended.len(), "the log is intact");
            }
            let mut corrupt = CorruptPartitions::default();
            let flush = recover(&replayed, recovery_config(), 2, &mut corrupt, |_| Ok(None), |_| Ok(None))
                .expect("the first record of each key has its full state");
            assert_eq!(hints(&flush), hints_of(&appended[..records.len()]), "the last record of each hint wins");
        }
    }
}

/// Whether a replayed record has the content of an append.
fn matches_append(record: &Record, append: &Append) -> bool {
    match (record, &append.mutation) {
        (
            Record::Versions { key, versions, is_full_state, leaf_delta },
            Mutation::Merge { incoming, merged, leaf_delta: delta, .. },
        ) => (key, versions, *is_full_state, leaf_delta) == (&append.key, &**incoming, incoming == merged, delta),
        (Record::Drop { key, leaf_delta }, Mutation::Remove { leaf_delta: delta, .. }) => {
            (key, leaf_delta) == (&append.key, delta)
        }
        (Record::Replaced { key, replaced }, Mutation::Replaced(appended)) => {
            (key, replaced) == (&append.key, appended)
        }
        (Record::Hint { key, hint }, Mutation::Hint(appended)) => (key, hint) == (&append.key, appended),
        (Record::Delivered { key, target }, Mutation::HintDelivered { target: node }) => {
            (key, target) == (&append.key, node)
        }
        (Record::Acceptor(partition, record), Mutation::Acceptor(of, appended)) => {
            (partition, record) == (of, appended)
        }
        _ => false,
    }
}

/// Maps the storage key of each hint to whether it counted towards W, or to `None` if it was delivered.
type Hints = BTreeMap<Vec<u8>, Option<bool>>;

/// Returns the hints in a flush.
fn hints(flush: &Flush) -> Hints {
    let mut hints = Hints::new();
    let put = |key: &[u8], value: Option<&[u8]>| {
        if key.starts_with(&HINT_PREFIX) {
            hints.insert(key.to_vec(), value.map(|value| value == [1]));
        }
        Ok::<_, Infallible>(())
    };
    let Ok(()) = flush.encode(&flush.parts(TreeMap::SINGLE, &FlushedPositions::default())[0], put);
    hints
}

/// Returns the hints in these records.
fn hints_of(appended: &[Append]) -> Hints {
    let hint = |append: &Append| {
        let (target, counted) = match append.mutation {
            Mutation::Hint(Hint { target, counted }) => (target, Some(counted)),
            Mutation::HintDelivered { target } => (target, None),
            _ => return None,
        };
        Some((hint_key(&PartitionKey::of(ring(), &append.key), target), counted))
    };
    appended.iter().filter_map(hint).collect()
}

/// Writes a log with a few records for two keys, in batches of two records and across several segments.
fn write_log(appends: u8) -> (BTreeMap<SegmentId, Vec<u8>>, Vec<Append>) {
    let block = BLOCK as u64;
    let config = WalConfig {
        id: LOG,
        max_write_bytes: 1024,
        min_segment_bytes: 3 * block,
        max_segment_bytes: 4 * block,
        retry_delay: Duration::from_secs(1),
    };
    let mut log = Wal::new(config, vec![]);
    let mut files: BTreeMap<SegmentId, Vec<u8>> = BTreeMap::new();
    let mut versions = [VersionSet::default(), VersionSet::default()];
    let mut appended = vec![];
    for number in 1..=appends {
        let append = append(number, &mut versions[usize::from(number % 2)]);
        appended.push(append.clone());
        log.append(append);
        if number % 2 == 0 || number == appends {
            write_all(&mut log, &mut files);
        }
    }
    (files, appended)
}

/// Returns the append with this number. The sequence covers every kind of record, and updates each key's hint.
fn append(number: u8, versions: &mut VersionSet) -> Append {
    let target = NodeId(7);
    let key = Key::new(vec![b'a' + number % 2]).expect("one byte is a key");
    let mutation = match number {
        3 | 6 => remote_write(&key, number, versions),
        7 => removal(&key, versions),
        9 => {
            let by = Dot { actor: ActorId(1), counter: 1 };
            Mutation::Replaced(vec![Replacement { operation: OperationHash(7), logical_time: 2, by }])
        }
        4 | 5 | 10 => Mutation::Hint(Hint { target, counted: number == 4 }),
        8 | 11 => Mutation::HintDelivered { target },
        12 => {
            let floor = Floor { revision: 300, operation: 7 };
            Mutation::Acceptor(Partition(3), AcceptorRecord { floor, ..AcceptorRecord::default() })
        }
        _ => local_write(&key, number, versions),
    };
    Append { lsn: Lsn(number.into()), key, mutation }
}

fn non_empty(versions: &VersionSet) -> Option<&VersionSet> {
    if *versions == VersionSet::default() { None } else { Some(versions) }
}

fn removal(key: &Key, versions: &mut VersionSet) -> Mutation {
    let leaf_delta = LeafDelta::between(key, non_empty(&std::mem::take(versions)), None);
    Mutation::Remove { leaf_delta, is_transfer: false }
}

fn local_write(key: &Key, number: u8, versions: &mut VersionSet) -> Mutation {
    let created = create(1, number, versions);
    let before = std::mem::replace(versions, created.versions);
    let merged = Arc::new(versions.clone());
    let incoming = created.delta.map_or_else(|| Arc::clone(&merged), Arc::new);
    Mutation::merge(key, non_empty(&before), incoming, merged)
}

/// Creates the record for versions that another replica has sent.
fn remote_write(key: &Key, number: u8, versions: &mut VersionSet) -> Mutation {
    let incoming = create(2, number, &VersionSet::default()).versions;
    let before = std::mem::replace(versions, versions.join(&incoming));
    Mutation::merge(key, non_empty(&before), Arc::new(incoming), Arc::new(versions.clone()))
}

fn create(actor: u64, number: u8, base: &VersionSet) -> CreatedVersion {
    let dot = Dot { actor: ActorId(actor), counter: number.into() };
    let value = if number % 7 == 0 { None } else { Some(Value::new(vec![number; 100]).expect("the value is small")) };
    let supersedes = if number % 3 == 0 { Supersedes::Nothing } else { Supersedes::All };
    let operation = Some(Operation::new(OperationId::new(vec![number]).expect("one byte is an id"), 7));
    let write = Write {
        value,
        supersedes,
        operation,
        is_retry: number % 2 == 0,
        replicas_read: 0,
        written_at: WallTime(1),
        expires_at: None,
    };
    base.create(dot, write).expect("a few siblings are within the limit")
}

fn write_all(log: &mut Wal, files: &mut BTreeMap<SegmentId, Vec<u8>>) {
    loop {
        while let Some(request) = log.next_segment(Instant(0)) {
            let id = SegmentId(u32::try_from(files.len()).expect("a few files"));
            let length = usize::try_from(request.bytes).expect("a few blocks");
            files.insert(id, vec![0; length]);
            log.on_segment_ready(SpareSegment::new(id, request.bytes).expect("two blocks at least"));
        }
        let used = files.len() as u64;
        let Some(write) = log.next_write(|| SegmentSalt(0x1eaf_0000 + used)) else { return };
        let offset = usize::try_from(write.offset).expect("a few blocks");
        let file = files.get_mut(&write.segment).expect("the segment was created above");
        file[offset..offset + write.bytes.len()].copy_from_slice(&write.bytes);
        log.on_written(write);
    }
}

fn corrupt(files: &mut BTreeMap<SegmentId, Vec<u8>>, edit: [u8; 6], flips: &mut usize) {
    let [kind, file_index, high, low, from, length] = edit;
    let count = files.len();
    let Some(file) = files.values_mut().nth(usize::from(file_index) % count.max(1)).filter(|file| !file.is_empty())
    else {
        return;
    };
    let offset = usize::from(u16::from_be_bytes([high, low])) % file.len();
    let block = |offset: usize| offset / BLOCK * BLOCK;
    match kind % 5 {
        0 if *flips < MAX_FLIPS => {
            *flips += 1;
            file[offset] ^= 1 << (length % 8);
        }
        0 => {}
        1 => {
            let end = (offset + usize::from(length)).min(file.len());
            file[offset..end].fill(0);
        }
        2 => file.truncate(offset),
        3 => {
            let from = block(usize::from(from) * BLOCK % file.len());
            let end = (from + BLOCK).min(file.len());
            let to = block(offset).min(file.len() - (end - from));
            file.copy_within(from..end, to);
        }
        _ => {
            let end = (block(offset) + BLOCK).min(file.len());
            file[block(offset)..end].fill(0);
        }
    }
}

/// Replays a segment whose records have valid checksums and arbitrary content.
fn replay_forged(mut bytes: &[u8]) {
    let salt = SegmentSalt(7);
    let mut segment = vec![];
    let size = 16 * BLOCK as u64;
    SegmentHeader { salt, log: LOG, index: 0, first_lsn: Lsn(1), bytes: size, durable_lsn: Lsn(0) }.put(&mut segment);
    BatchHeader { salt, log: LOG, first_lsn: Lsn(1), durable_lsn: Lsn(0) }.put(&mut segment);
    let mut lsn = 0_u64;
    while let Some((&[kind, high, low], rest)) = bytes.split_first_chunk() {
        lsn += 1;
        let length = usize::from(u16::from_be_bytes([high, low])).min(rest.len()).min(BLOCK);
        let (payload, rest) = rest.split_at(length);
        bytes = rest;
        put_frame(&mut segment, salt, lsn, kind, payload);
    }
    segment.resize(segment.len().next_multiple_of(BLOCK).max(16 * BLOCK), 0);
    let file = SegmentFile { id: SegmentId(0), bytes: segment.into() };
    if let Ok(replayed) = replay(&[file], &FlushedPositions::default()) {
        let _ = recover(&replayed, recovery_config(), 2, &mut CorruptPartitions::default(), |_| Ok(None), |_| Ok(None));
    }
}

/// Encodes a record as described in src/store/wal/record.rs.
fn put_frame(out: &mut Vec<u8>, salt: SegmentSalt, lsn: u64, kind: u8, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("two bytes of length").to_le_bytes();
    let covered = [&lsn.to_le_bytes()[..], &[kind], payload].concat();
    let checksum = crc32c::crc32c(&[&salt.0.to_le_bytes()[..], &length, &covered].concat());
    out.extend(length);
    out.extend(checksum.to_le_bytes());
    out.extend(covered);
}
