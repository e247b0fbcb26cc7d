//! Fuzzes the replay of damaged logs. Nothing may panic. No record may appear that was never appended, or out of order.
//! An undamaged log must be replayed completely.
//!
//! The first byte chooses the input: a real log with random damage, or records with random content and valid checksums.
//! Random damage alone would never produce the latter.

#![no_main]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use sloop_protocol::causality::{CreatedVersion, Operation, OperationHash, Replacement, Supersedes, VersionSet, Write};
use sloop_protocol::ids::{Lsn, LogId};
use sloop_protocol::io::{Append, Change, Hint};
use sloop_protocol::merkle::LeafDelta;
use sloop_store::keyspace::{hint_key, HINT_PREFIX};
use sloop_store::recovery::{CorruptPartitions, recover};
use sloop_store::wal::log::{Log, WalConfig};
use sloop_store::wal::record::{Record, BatchHeader};
use sloop_store::wal::segment::{BLOCK, Header, Life, SegmentId, SpareSegment};
use sloop_store::wal::{SegmentFile, replay};
use sloop_store::{Flush, Known, Place};
use sloop_wire::ring::Ring;
use sloop_wire::types::{ActorId, CoreId, Dot, Instant, Key, NodeId, OperationId, Value, WallTime};

const LOG: LogId = LogId { start: 1, core: CoreId(0) };
const APPENDS_MAX: u8 = 12;
const EDITS_MAX: usize = 8;
/// With few flipped bits, a checksum of 32 bits detects every damaged record.
const FLIPS_MAX: usize = 3;

fn ring() -> Ring {
    Ring::new(16)
}

fuzz_target!(|bytes: &[u8]| {
    let Some((&first, bytes)) = bytes.split_first() else { return };
    if first < 0x80 { spoiled(first % APPENDS_MAX, bytes) } else { forged(bytes) }
});

fn spoiled(appends: u8, edits: &[u8]) {
    let (mut files, appended) = written(appends);
    let whole = files.clone();
    let mut flips = 0;
    let (edits, _) = edits.as_chunks::<6>();
    for &edit in edits.iter().take(EDITS_MAX) {
        spoil(&mut files, edit, &mut flips);
    }

    let segments: Vec<SegmentFile> =
        files.iter().map(|(id, bytes)| SegmentFile { id: *id, bytes: Bytes::copy_from_slice(bytes) }).collect();
    match replay(&segments, &Known::default()) {
        Err(error) => assert_ne!(files, whole, "nothing was spoiled: {error}"),
        Ok(replayed) => {
            let records = replayed.logs.get(&LOG).map_or(&[][..], Vec::as_slice);
            assert!(records.len() <= appended.len());
            for (logged, append) in records.iter().zip(&appended) {
                let record = logged.decode(LOG).expect("its checksum holds");
                assert!(says(&record, append), "{record:?} stands where {append:?} was appended");
            }
            if files == whole {
                assert_eq!(records.len(), appended.len(), "nothing was spoiled");
            }
            let flush = recover(&replayed, ring(), 2, 7, &mut CorruptPartitions::default(), |_| Ok(None), |_| Ok(None))
                .expect("each key's first write told its whole set");
            assert_eq!(hints(&flush), hints_of(&appended[..records.len()]), "the newest of each");
        }
    }
}

/// Whether a record has the content of an append.
fn says(record: &Record, append: &Append) -> bool {
    match (record, &append.change) {
        (Record::Set { key, set, whole, shift: moved }, Change::Set { came, state, shift, .. }) => {
            (key, set, *whole, moved) == (&append.key, &**came, came == state, shift)
        }
        (Record::Drop { key, shift: moved }, Change::Drop { shift }) => (key, moved) == (&append.key, shift),
        (Record::Replaced { key, replaced: read }, Change::Replaced(replaced)) => {
            (key, read) == (&append.key, replaced)
        }
        (Record::Hint { key, hint: read }, Change::Hint(hint)) => (key, read) == (&append.key, hint),
        (Record::Delivered { key, target: read }, Change::Delivered { target }) => (key, read) == (&append.key, target),
        _ => false,
    }
}

/// Whether each hint counted towards W, by the key of its entry; `None` if it was delivered.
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
    let Ok(()) = flush.encode(put);
    hints
}

/// Returns the hints in these records.
fn hints_of(appended: &[Append]) -> Hints {
    let hint = |append: &Append| {
        let (target, counted) = match append.change {
            Change::Hint(Hint { target, counted }) => (target, Some(counted)),
            Change::Delivered { target } => (target, None),
            Change::Set { .. } | Change::Drop { .. } | Change::Replaced(_) => return None,
        };
        Some((hint_key(&Place::of(ring(), &append.key), target), counted))
    };
    appended.iter().filter_map(hint).collect()
}

/// Creates a log with a few records of two keys. Each write has two records, and segments fill up.
fn written(appends: u8) -> (BTreeMap<SegmentId, Vec<u8>>, Vec<Append>) {
    let block = BLOCK as u64;
    let config = WalConfig {
        id: LOG,
        write_bytes_max: 1024,
        segment_bytes_min: 3 * block,
        segment_bytes_max: 4 * block,
        retry: Duration::from_secs(1),
    };
    let mut log = Log::new(config, vec![]);
    let mut files: BTreeMap<SegmentId, Vec<u8>> = BTreeMap::new();
    let mut sets = [VersionSet::default(), VersionSet::default()];
    let mut appended = vec![];
    for number in 1..=appends {
        let append = append(number, &mut sets[usize::from(number % 2)]);
        appended.push(append.clone());
        log.append(append);
        if number % 2 == 0 || number == appends {
            write_all(&mut log, &mut files);
        }
    }
    (files, appended)
}

/// Returns at least one record of each kind. The hint of each key is followed by a later change.
fn append(number: u8, set: &mut VersionSet) -> Append {
    let target = NodeId(7);
    let key = Key::new(vec![b'a' + number % 2]).expect("one byte is a key");
    let change = match number {
        3 | 6 => received(&key, number, set),
        7 => dropped(&key, set),
        9 => {
            let by = Dot { actor: ActorId(1), counter: 1 };
            Change::Replaced(vec![Replacement { operation: OperationHash(7), logical_time: 2, by }])
        }
        4 | 5 | 10 => Change::Hint(Hint { target, counted: number == 4 }),
        8 | 11 => Change::Delivered { target },
        _ => written_here(&key, number, set),
    };
    Append { id: Lsn(number.into()), key, change }
}

/// Returns the set of a key; `None` if it is empty.
fn held(set: &VersionSet) -> Option<&VersionSet> {
    Some(set).filter(|set| **set != VersionSet::default())
}

fn dropped(key: &Key, set: &mut VersionSet) -> Change {
    Change::Drop { shift: LeafDelta::between(key, held(&std::mem::take(set)), None) }
}

fn written_here(key: &Key, number: u8, set: &mut VersionSet) -> Change {
    let created = create(1, number, set);
    let before = std::mem::replace(set, created.versions);
    let state = Arc::new(set.clone());
    let came = created.delta.map_or_else(|| Arc::clone(&state), Arc::new);
    Change::set(key, held(&before), came, state)
}

/// Creates the record for a set that another replica has sent.
fn received(key: &Key, number: u8, set: &mut VersionSet) -> Change {
    let came = create(2, number, &VersionSet::default()).versions;
    let before = std::mem::replace(set, set.join(&came));
    Change::set(key, held(&before), Arc::new(came), Arc::new(set.clone()))
}

fn create(actor: u64, number: u8, upon: &VersionSet) -> CreatedVersion {
    let dot = Dot { actor: ActorId(actor), counter: number.into() };
    let value = (number % 7 != 0).then(|| Value::new(vec![number; 100]).expect("100 bytes are a value"));
    let supersedes = if number % 3 == 0 { Supersedes::Nothing } else { Supersedes::All };
    let operation = Some(Operation::new(OperationId::new(vec![number]).expect("one byte is an id"), 7));
    let (is_retry, written_at) = (number % 2 == 0, WallTime(1));
    let write = Write { value, supersedes, operation, is_retry, written_at, expires_at: None };
    upon.create(dot, write).expect("a few siblings are within the limit")
}

fn write_all(log: &mut Log, files: &mut BTreeMap<SegmentId, Vec<u8>>) {
    loop {
        while let Some(wish) = log.next_segment(Instant(0)) {
            let id = SegmentId(u32::try_from(files.len()).expect("a few files"));
            let length = usize::try_from(wish.bytes).expect("a few blocks");
            files.insert(id, vec![0; length]);
            log.on_segment_ready(SpareSegment::new(id, wish.bytes).expect("two blocks at least"));
        }
        let used = files.len() as u64;
        let Some(write) = log.next_write(|| Life(0x1eaf_0000 + used)) else { return };
        let at = usize::try_from(write.offset).expect("a few blocks");
        let file = files.get_mut(&write.segment).expect("a spare that was given");
        file[at..at + write.bytes.len()].copy_from_slice(&write.bytes);
        log.on_written(write);
    }
}

fn spoil(files: &mut BTreeMap<SegmentId, Vec<u8>>, edit: [u8; 6], flips: &mut usize) {
    let [what, which, high, low, from, length] = edit;
    let count = files.len();
    let Some(file) = files.values_mut().nth(usize::from(which) % count.max(1)).filter(|file| !file.is_empty()) else {
        return;
    };
    let at = usize::from(u16::from_be_bytes([high, low])) % file.len();
    let block = |at: usize| at / BLOCK * BLOCK;
    match what % 5 {
        0 if *flips < FLIPS_MAX => {
            *flips += 1;
            file[at] ^= 1 << (length % 8);
        }
        0 => {}
        1 => {
            let end = (at + usize::from(length)).min(file.len());
            file[at..end].fill(0);
        }
        2 => file.truncate(at),
        3 => {
            let from = block(usize::from(from) * BLOCK % file.len());
            let end = (from + BLOCK).min(file.len());
            let to = block(at).min(file.len() - (end - from));
            file.copy_within(from..end, to);
        }
        _ => {
            let end = (block(at) + BLOCK).min(file.len());
            file[block(at)..end].fill(0);
        }
    }
}

/// Builds a segment with records of any content, in order.
fn forged(mut bytes: &[u8]) {
    let life = Life(7);
    let mut segment = vec![];
    let size = 16 * BLOCK as u64;
    let header = Header { life, log: LOG, index: 0, first: Lsn(1), bytes: size, synced: Lsn(0) };
    header.put(&mut segment);
    let statement = BatchHeader { life, log: LOG, next: Lsn(1), synced: Lsn(0) };
    statement.put(&mut segment);
    let mut sequence = 0_u64;
    while let Some((&[kind, high, low], rest)) = bytes.split_first_chunk() {
        sequence += 1;
        let length = usize::from(u16::from_be_bytes([high, low])).min(rest.len()).min(BLOCK);
        let (payload, rest) = rest.split_at(length);
        bytes = rest;
        put_frame(&mut segment, life, sequence, kind, payload);
    }
    segment.resize(segment.len().next_multiple_of(BLOCK).max(16 * BLOCK), 0);
    let file = SegmentFile { id: SegmentId(0), bytes: segment.into() };
    if let Ok(replayed) = replay(&[file], &Known::default()) {
        let _ = recover(&replayed, ring(), 2, 7, &mut CorruptPartitions::default(), |_| Ok(None), |_| Ok(None));
    }
}

/// Encodes a record as described in docs/STORAGE.md.
fn put_frame(out: &mut Vec<u8>, life: Life, sequence: u64, kind: u8, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("two bytes of length").to_le_bytes();
    let covered = [&sequence.to_le_bytes()[..], &[kind], payload].concat();
    let checksum = crc32c::crc32c(&[&life.0.to_le_bytes()[..], &length, &covered].concat());
    out.extend(length);
    out.extend(checksum.to_le_bytes());
    out.extend(covered);
}
