use sloop_wire::types::CoreId;

use super::*;
use crate::fixtures::{TestShard, log_id, wal_config};
use crate::sim_disk::Rng;
use crate::wal::log::{Wal, WalConfig};
use crate::wal::segment::SpareSegment;

const SEGMENT_BLOCKS: usize = 4;

/// Writes the segments of one WAL. Each has four blocks: a header, and up to three small batches.
fn write_wal(log: LogId, first_file: u32, writes: &[usize]) -> Vec<SegmentFile> {
    write_wal_with_salt(SegmentSalt(77), log, first_file, writes)
}

fn write_wal_with_salt(salt: SegmentSalt, log: LogId, first_file: u32, writes: &[usize]) -> Vec<SegmentFile> {
    let config = WalConfig { id: log, ..wal_config(8, 4..=4) };
    let bytes = (SEGMENT_BLOCKS * BLOCK) as u64;
    let spare = |index| SpareSegment { id: SegmentId(first_file + index), bytes };
    let mut files = vec![vec![0; SEGMENT_BLOCKS * BLOCK]; 4];
    let mut log = Wal::new(config, (0..4).map(spare).collect());
    let mut shard = TestShard::new();
    for records in writes {
        for _ in 0..*records {
            log.append(shard.insert("k", b"value"));
        }
        let write = log.next_write(|| salt).unwrap();
        let file = &mut files[(write.segment.0 - first_file) as usize];
        let offset = write.offset as usize;
        file[offset..offset + write.bytes.len()].copy_from_slice(&write.bytes);
        log.on_written(write);
    }
    let file = |(index, bytes): (u32, Vec<u8>)| SegmentFile { id: SegmentId(first_file + index), bytes: bytes.into() };
    (0..).zip(files).map(file).collect()
}

fn flip_bit(files: &mut [SegmentFile], file: usize, offset: usize) {
    let mut bytes = files[file].bytes.to_vec();
    bytes[offset] ^= 1;
    files[file].bytes = bytes.into();
}

fn records(files: &[SegmentFile], positions: &FlushedPositions) -> usize {
    replay(files, positions).unwrap().logs.values().map(Vec::len).sum()
}

fn corruption(files: &[SegmentFile]) -> WalCorruption {
    match replay(files, &FlushedPositions::default()) {
        Err(ReplayError::Corrupt(corruption)) => corruption,
        other => panic!("{other:?}"),
    }
}

#[test]
fn segments_are_replayed_in_any_order() {
    // Regression: recovery read only the first segment.
    let other = LogId { start: 1, core: CoreId(5) };
    let mut files = write_wal(log_id(1), 0, &[2, 2, 2, 2, 2, 2, 2]);
    files.extend(write_wal(other, 10, &[3, 1]));
    files.reverse();
    let replayed = replay(&files, &FlushedPositions::default()).unwrap();
    let counts: Vec<_> = replayed.logs.values().map(Vec::len).collect();
    assert_eq!((counts, replayed.torn_tails), (vec![14, 4], vec![]));
}

#[test]
fn flushed_records_are_skipped() {
    let files = write_wal(log_id(4), 0, &[2, 2, 2, 2]);
    let mut positions = FlushedPositions::default();
    positions.by_shard.insert(log_id(4).core, (4, Lsn(5)));
    assert_eq!(records(&files, &positions), 3);

    positions.closed_below = 5;
    assert_eq!(replay(&files, &positions), Ok(Replay::default()));
}

#[test]
fn torn_tail_is_discarded_and_reported() {
    let mut files = write_wal(log_id(1), 0, &[2, 3]);
    // Corrupt the second record of the second batch. The third record is intact.
    let (_, offset) = locate_record(&files[0], 2 * BLOCK, 1);
    flip_bit(&mut files, 0, offset + 20);

    let replayed = replay(&files, &FlushedPositions::default()).unwrap();
    assert_eq!(replayed.logs[&log_id(1)].len(), 3);
    let [tail] = replayed.torn_tails[..] else {
        panic!("{:?}", replayed.torn_tails);
    };
    assert_eq!((tail.from, tail.file, tail.offset), (Lsn(4), SegmentId(0), offset));
}

#[test]
fn corrupt_durable_record_is_reported_with_location() {
    let mut files = write_wal(log_id(1), 0, &[2, 3, 1]);
    let (_, offset) = locate_record(&files[0], 2 * BLOCK, 1);
    flip_bit(&mut files, 0, offset + 20);

    let corruption = corruption(&files);
    assert_eq!((corruption.missing, corruption.durable_lsn), (Lsn(4), Lsn(5)));
    assert_eq!(
        corruption.to_string(),
        format!(
            "log of start 1 core 0: record 4 is missing, but up to 5 was durable: 00000000.seg is corrupt at byte \
             {offset}"
        )
    );
}

#[test]
fn corrupt_batch_header_is_detected() {
    let mut files = write_wal(log_id(1), 0, &[2, 3, 1]);
    flip_bit(&mut files, 0, 2 * BLOCK + 30);
    assert_eq!(corruption(&files).missing, Lsn(3));
}

#[test]
fn missing_segment_is_corruption() {
    let mut files = write_wal(log_id(1), 0, &[1; 7]);
    files.remove(1);
    let corruption = corruption(&files);
    assert_eq!((corruption.missing, corruption.durable_lsn), (Lsn(4), Lsn(6)));
    files.remove(0);
    let lost = super::replay(&files, &FlushedPositions::default()).unwrap_err().to_string();
    assert!(lost.ends_with("its segment is missing"), "{lost}");
}

#[test]
fn unreadable_segment_header_is_reported() {
    // This is the only segment, so only its batch headers say what was durable.
    let mut files = write_wal(log_id(1), 0, &[1, 2]);
    flip_bit(&mut files, 0, 20);
    let corruption = corruption(&files);
    assert_eq!((corruption.missing, corruption.durable_lsn), (Lsn(1), Lsn(1)));
    assert!(corruption.to_string().ends_with("; the header of 00000000.seg is unreadable"));

    let mut positions = FlushedPositions::default();
    positions.by_shard.insert(log_id(1).core, (1, Lsn(3)));
    assert_eq!(records(&files, &positions), 0, "nothing that is missing was needed");
}

#[test]
fn stale_records_in_recycled_segment_are_ignored() {
    let old = write_wal_with_salt(SegmentSalt(77), log_id(1), 0, &[12, 12]);
    let mut files = write_wal_with_salt(SegmentSalt(78), log_id(2), 0, &[12]);
    // Only the header and one sector of the new write reached the disk. The stale records after it have the expected
    // LSNs and offsets.
    let mut bytes = old[0].bytes.to_vec();
    let kept = BLOCK + 512;
    bytes[..kept].copy_from_slice(&files[0].bytes[..kept]);
    files[0].bytes = bytes.into();

    let replayed = replay(&files, &FlushedPositions::default()).unwrap();
    let records = replayed.logs[&log_id(2)].len();
    assert!((1..12).contains(&records), "{records}");
    assert_eq!(replayed.torn_tails[0].from, Lsn(records as u64 + 1));
}

#[test]
fn forged_batch_header_is_ignored() {
    let mut forged = Vec::new();
    BatchHeader { salt: SegmentSalt(1), log: log_id(1), first_lsn: Lsn(9), durable_lsn: Lsn(1_000) }.put(&mut forged);
    let mut files = write_wal(log_id(1), 0, &[1, 1]);
    let mut bytes = files[0].bytes.to_vec();
    bytes[3 * BLOCK..3 * BLOCK + forged.len()].copy_from_slice(&forged);
    files[0].bytes = bytes.into();
    assert_eq!(records(&files, &FlushedPositions::default()), 2);
}

#[test]
fn newer_format_is_rejected() {
    let mut files = write_wal(log_id(1), 0, &[1]);
    let mut bytes = files[0].bytes.to_vec();
    bytes[8] = 9;
    let crc = crc32c::crc32c(&bytes[..64]).to_le_bytes();
    bytes[64..68].copy_from_slice(&crc);
    files[0].bytes = bytes.into();
    let error = replay(&files, &FlushedPositions::default()).unwrap_err().to_string();
    assert_eq!(
        error,
        "00000000.seg has log format 9, but this version of sloop reads format 1: use the version that wrote it"
    );
}

#[test]
fn arbitrary_corruption_never_panics() {
    let files = write_wal(log_id(1), 0, &[2, 3, 1, 2, 5]);
    let mut rng = Rng::new(1);
    let mut random = |bound| rng.below(bound);
    for _ in 0..3_000 {
        let mut files = files.clone();
        for _ in 0..random(4) + 1 {
            let file = random(2);
            let mut bytes = files[file].bytes.to_vec();
            let from = random(bytes.len());
            let to = random(bytes.len());
            let length = random(64);
            match random(3) {
                0 => bytes[from] = random(256) as u8,
                1 => bytes.truncate(from),
                _ => {
                    for i in 0..length {
                        let size = bytes.len();
                        bytes[(to + i) % size] = bytes[(from + i) % size];
                    }
                }
            }
            if !bytes.is_empty() {
                files[file].bytes = bytes.into();
            }
        }
        let _ = replay(&files, &FlushedPositions::default());
    }
}

/// Returns the LSN and offset of the n-th record in the batch at `batch_offset`.
fn locate_record(file: &SegmentFile, batch_offset: usize, n: usize) -> (Lsn, usize) {
    let mut offset = batch_offset + BATCH_HEADER_BYTES;
    for _ in 0..n {
        offset += RawRecord::read(&file.bytes, offset, SegmentSalt(77)).unwrap().bytes();
    }
    (RawRecord::read(&file.bytes, offset, SegmentSalt(77)).unwrap().lsn, offset)
}
