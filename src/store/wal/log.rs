//! A shard's write-ahead log: group commit and segment recycling.
//!
//! Group commit needs no timer: the next write starts as soon as the previous one completes, and takes all queued
//! records. At most one write is in flight, so all earlier records are durable when a write starts. Its batch header
//! records that fact.
//!
//! ```text
//!            next_segment, on_segment_ready        next_write                    recycle
//!  (no file) ------------------------------> spare ----------> active -> sealed ---------> spare
//! ```
//!
//! No byte of a segment is written twice until the segment is recycled, which happens only after all of its records
//! have been flushed to the LSM tree. Only spare segments are ever deleted.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use sloop_replication::causality::Replacement;
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Append, Mutation};
use sloop_wire::types::{Instant, Key};

use super::record::{self, BATCH_HEADER_BYTES, BatchHeader};
use super::segment::{BLOCK, MIN_SEGMENT_BYTES, SegmentHeader, SegmentId, SegmentSalt, SpareSegment, align};
use crate::DiskError;

/// The settings of a [`Wal`].
#[derive(Clone, Copy, Debug)]
pub struct WalConfig {
    /// The boot and the shard that the WAL belongs to.
    pub id: LogId,
    /// Size in bytes at which a group commit takes no further records. Larger writes do not improve throughput, and
    /// delay the acknowledgement of their first records.
    pub max_write_bytes: usize,
    /// Size of the first new segment, in bytes. Each further segment is twice the size of the largest so far.
    pub min_segment_bytes: u64,
    /// Maximum size of new segments, in bytes. A larger record gets a segment sized to fit it.
    pub max_segment_bytes: u64,
    /// Delay before a failed segment creation is retried.
    pub retry_delay: Duration,
}

/// One group commit. The caller must make it durable, with `O_DSYNC` or an fsync, before reporting completion.
#[derive(Debug)]
pub struct WalWrite {
    /// The segment to write to.
    pub segment: SegmentId,
    /// The offset within the segment, in bytes. Always a multiple of [`BLOCK`].
    pub offset: u64,
    /// The data, padded to whole blocks.
    pub bytes: Vec<u8>,
    /// Whether this is the first write to a new or recycled segment.
    pub starts_segment: bool,
    /// Number of records.
    pub records: usize,
}

/// A request to preallocate a zero-filled segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentRequest {
    /// The size of the file, in bytes.
    pub bytes: u64,
}

/// The write-ahead log, as a state machine. It performs no I/O, and refers to segments by id.
#[derive(Debug)]
pub struct Wal {
    config: WalConfig,
    queue: VecDeque<Append>,
    queue_bytes: u64,
    in_flight: Option<WriteInFlight>,
    /// The LSN of the last appended record.
    appended_lsn: Lsn,
    durable_lsn: Lsn,
    active: Option<ActiveSegment>,
    /// Full segments with the LSN of their last record, oldest first.
    sealed_segments: VecDeque<(SpareSegment, Lsn)>,
    spares: VecDeque<SpareSegment>,
    segments_used: u64,
    next_segment_bytes: u64,
    /// Limit on the size of new segments while disk space is short.
    segment_bytes_limit: u64,
    creation: SegmentCreation,
    /// The segment size needed for the next record, if no spare segment is large enough.
    needed_segment_bytes: Option<u64>,
    failed: bool,
    /// The buffer of the last write, retained for reuse unless a large record has inflated it.
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct WriteInFlight {
    appends: Vec<Append>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct ActiveSegment {
    file: SpareSegment,
    salt: SegmentSalt,
    /// The offset of the next write, in bytes.
    offset: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentCreation {
    Idle,
    InFlight,
    Failed { error: DiskError, until: Instant },
}

impl Wal {
    /// Creates an empty WAL. The contents of the spare segments will be overwritten.
    pub fn new(config: WalConfig, spares: Vec<SpareSegment>) -> Wal {
        assert!((MIN_SEGMENT_BYTES..=config.max_segment_bytes).contains(&config.min_segment_bytes));
        let largest = spares.iter().map(|spare| spare.bytes).max();
        let next = largest.map_or(config.min_segment_bytes, |bytes| bytes.saturating_mul(2));
        Wal {
            config,
            queue: VecDeque::new(),
            queue_bytes: 0,
            in_flight: None,
            appended_lsn: Lsn(0),
            durable_lsn: Lsn(0),
            active: None,
            sealed_segments: VecDeque::new(),
            spares: spares.into(),
            segments_used: 0,
            next_segment_bytes: next.clamp(config.min_segment_bytes, config.max_segment_bytes),
            segment_bytes_limit: u64::MAX,
            creation: SegmentCreation::Idle,
            needed_segment_bytes: None,
            failed: false,
            buffer: Vec::new(),
        }
    }

    /// Queues a record. After a failed write, the record is dropped and counts as failed.
    ///
    /// # Panics
    /// Panics if the record does not have the next LSN.
    pub fn append(&mut self, append: Append) {
        if self.failed {
            return;
        }
        assert_eq!(append.lsn, self.appended_lsn.next(), "records are appended in order");
        self.appended_lsn = append.lsn;
        self.queue_bytes += memory_usage(&append);
        self.queue.push_back(append);
    }

    /// Returns the next group commit, with all queued records that fit. Returns `None` if a write is in flight, the
    /// queue is empty, or no segment has enough space. `salt` is called for a random salt when a segment is started.
    pub fn next_write(&mut self, salt: impl FnOnce() -> SegmentSalt) -> Option<WalWrite> {
        if self.failed || self.in_flight.is_some() || self.queue.is_empty() {
            return None;
        }
        match self.needed_segment_bytes {
            None => self.write_into_active().or_else(|| self.write_into_spare(salt)),
            Some(_) => self.write_into_spare(salt),
        }
    }

    /// Makes the next write store the whole versions of each queued splice, unless `may_splice` accepts its key and no
    /// delta of that key is queued before it.
    pub(crate) fn expand_splices(&mut self, may_splice: impl Fn(&Key) -> bool) {
        if self.in_flight.is_some() {
            return;
        }
        let mut after_delta = BTreeSet::new();
        for append in &mut self.queue {
            if append.is_delta_of_fields() {
                after_delta.insert(append.key.clone());
            } else if let Append { key, mutation: Mutation::Merge { splice, .. }, .. } = append
                && splice.take_if(|_| after_delta.contains(key) || !may_splice(key)).is_some()
            {
                self.needed_segment_bytes = None;
            }
        }
    }

    /// Completes the write in flight, which is now durable. Returns its records and the LSN of the last one.
    ///
    /// # Panics
    /// Panics if no write is in flight.
    pub fn on_written(&mut self, write: WalWrite) -> (Vec<Append>, Lsn) {
        let in_flight = self.in_flight.take().expect("a write is in flight");
        if write.bytes.capacity() <= 4 * self.config.max_write_bytes {
            self.buffer = write.bytes;
        }
        self.queue_bytes -= in_flight.bytes;
        self.durable_lsn = in_flight.appends.last().expect("a write holds at least one record").lsn;
        (in_flight.appends, self.durable_lsn)
    }

    /// Returns the records of the write in flight.
    pub fn writing(&self) -> &[Append] {
        self.in_flight.as_ref().map_or(&[], |in_flight| &in_flight.appends)
    }

    /// Fails the write in flight and all queued records. The WAL is never written again.
    ///
    /// Retrying would be unsafe: after a failed fsync the kernel drops the dirty pages, and the next fsync reports
    /// success.
    pub fn on_write_failed(&mut self) {
        self.failed = true;
        self.in_flight = None;
        self.queue.clear();
        self.queue_bytes = 0;
        self.needed_segment_bytes = None;
    }

    /// Returns whether a segment should be created now. The WAL keeps one spare that is large enough for the next
    /// record.
    pub fn needs_segment(&self, now: Instant) -> bool {
        let is_ready = match self.creation {
            SegmentCreation::Idle => true,
            SegmentCreation::InFlight => false,
            SegmentCreation::Failed { until, .. } => until <= now,
        };
        is_ready && !self.failed && !self.has_spare()
    }

    /// Returns a request to create a segment, if one is needed and none is being created.
    pub fn next_segment(&mut self, now: Instant) -> Option<SegmentRequest> {
        if !self.needs_segment(now) {
            return None;
        }
        self.creation = SegmentCreation::InFlight;
        let bytes = self.next_segment_bytes.min(self.segment_bytes_limit).max(self.needed_segment_bytes.unwrap_or(0));
        Some(SegmentRequest { bytes })
    }

    /// Limits the size of new segments to `bytes`, rounded down to a multiple of [`WalConfig::min_segment_bytes`].
    pub fn limit_segments(&mut self, bytes: u64) {
        let min = self.config.min_segment_bytes;
        self.segment_bytes_limit = (bytes - bytes % min).max(min);
    }

    /// Adds a new segment, which must be zero-filled and fsynced along with its directory.
    pub fn on_segment_ready(&mut self, spare: SpareSegment) {
        self.creation = SegmentCreation::Idle;
        self.next_segment_bytes =
            spare.bytes.saturating_mul(2).clamp(self.next_segment_bytes, self.config.max_segment_bytes);
        self.spares.push_back(spare);
    }

    /// Handles a failed segment creation. It is retried after [`WalConfig::retry_delay`], with the smallest possible
    /// size if the disk was full.
    pub fn on_segment_failed(&mut self, now: Instant, error: DiskError) {
        if error == DiskError::Full {
            self.next_segment_bytes = self.config.min_segment_bytes;
        }
        let until = now + self.config.retry_delay;
        self.creation = SegmentCreation::Failed { error, until };
    }

    /// Recycles the segments that have no records after `position`, the last LSN flushed to the LSM tree.
    ///
    /// # Panics
    /// Panics if `position` is not durable.
    pub fn recycle(&mut self, position: Lsn) {
        assert!(position <= self.durable_lsn, "a flush covers only durable records");
        while let Some((file, _)) = self.sealed_segments.pop_front_if(|(_, last)| *last <= position) {
            self.spares.push_back(file);
        }
    }

    /// Returns whether the WAL has more than one spare segment, and no records that are waiting for one.
    pub fn has_surplus_segment(&self) -> bool {
        self.spares.len() > 1 && self.queued_records() == 0 && !self.failed
    }

    /// Removes the oldest spare segment if there is a surplus, and returns it so that its file can be deleted.
    pub fn take_surplus_segment(&mut self) -> Option<SegmentId> {
        if self.has_surplus_segment() { self.spares.pop_front().map(|spare| spare.id) } else { None }
    }

    /// Returns whether a write has failed, which stops the WAL permanently.
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// Returns why the last segment creation failed, if the WAL has no usable spare segment as a result.
    pub fn segment_failure(&self) -> Option<DiskError> {
        match self.creation {
            SegmentCreation::Failed { error, .. } if !self.has_spare() => Some(error),
            _ => None,
        }
    }

    /// Returns the LSN of the last durable record.
    pub fn durable_lsn(&self) -> Lsn {
        self.durable_lsn
    }

    /// Iterates over the records that are queued or being written.
    pub fn queued(&self) -> impl Iterator<Item = &Append> {
        self.in_flight.iter().flat_map(|in_flight| &in_flight.appends).chain(&self.queue)
    }

    /// Returns the number of records that are queued or being written.
    pub fn queued_records(&self) -> usize {
        self.queue.len() + self.in_flight.as_ref().map_or(0, |in_flight| in_flight.appends.len())
    }

    /// Returns the memory used by the records that are queued or being written, in bytes.
    pub fn queue_bytes(&self) -> u64 {
        self.queue_bytes
    }

    /// Returns the number of segments that hold records, and the number of spare segments.
    pub fn segments(&self) -> (usize, usize) {
        (self.sealed_segments.len() + usize::from(self.active.is_some()), self.spares.len())
    }

    /// Returns whether a spare segment is large enough for the next record.
    fn has_spare(&self) -> bool {
        let needed = self.needed_segment_bytes.unwrap_or(0);
        self.spares.iter().any(|spare| spare.bytes >= needed)
    }

    fn write_into_active(&mut self) -> Option<WalWrite> {
        let active = self.active?;
        let mut bytes = self.empty_buffer();
        let Some(records) = self.put_records(&mut bytes, active.salt, active.file.bytes - active.offset) else {
            self.buffer = bytes;
            return None;
        };
        Some(self.start_write(active, bytes, records))
    }

    /// Starts writing to the first spare segment that is large enough for the next record.
    fn write_into_spare(&mut self, salt: impl FnOnce() -> SegmentSalt) -> Option<WalWrite> {
        let needed = self.needed_segment_bytes.unwrap_or_else(|| self.bytes_for_next_record());
        let Some(index) = self.spares.iter().position(|spare| spare.bytes >= needed) else {
            self.needed_segment_bytes = Some(needed);
            return None;
        };
        self.needed_segment_bytes = None;
        let file = self.spares.remove(index).expect("the spare segment was just found");
        if let Some(full) = self.active.take() {
            self.sealed_segments.push_back((full.file, self.durable_lsn));
        }
        let active = ActiveSegment { file, salt: salt(), offset: 0 };
        let header = SegmentHeader {
            salt: active.salt,
            log: self.config.id,
            index: self.segments_used,
            first_lsn: self.durable_lsn.next(),
            bytes: file.bytes,
            durable_lsn: self.durable_lsn,
        };
        self.segments_used += 1;
        let mut bytes = self.empty_buffer();
        header.put(&mut bytes);
        let records = self.put_records(&mut bytes, active.salt, file.bytes);
        Some(self.start_write(active, bytes, records.expect("the spare segment has room for a record")))
    }

    /// Returns the segment size needed for the next record, in bytes.
    fn bytes_for_next_record(&mut self) -> u64 {
        let mut bytes = self.empty_buffer();
        record::put_append(&mut bytes, SegmentSalt(0), &self.queue[0]);
        let needed = BLOCK + align(BATCH_HEADER_BYTES + bytes.len());
        self.buffer = bytes;
        needed as u64
    }

    /// Appends a batch header and as many records as fit, padded with zeros to a whole block. `capacity` counts from
    /// the start of `bytes`. Returns the number of records, or `None` if not even one fits.
    fn put_records(&self, bytes: &mut Vec<u8>, salt: SegmentSalt, capacity: u64) -> Option<usize> {
        let header = BatchHeader {
            salt,
            log: self.config.id,
            first_lsn: self.durable_lsn.next(),
            durable_lsn: self.durable_lsn,
        };
        header.put(bytes);
        let mut records = 0;
        for append in &self.queue {
            let before = bytes.len();
            record::put_append(bytes, salt, append);
            if align(bytes.len()) as u64 > capacity {
                bytes.truncate(before);
                break;
            }
            records += 1;
            if bytes.len() >= self.config.max_write_bytes {
                break;
            }
        }
        bytes.resize(align(bytes.len()), 0);
        if records == 0 { None } else { Some(records) }
    }

    fn start_write(&mut self, active: ActiveSegment, bytes: Vec<u8>, records: usize) -> WalWrite {
        let end = active.offset + bytes.len() as u64;
        assert!(end <= active.file.bytes, "a write ends within its segment");
        assert_eq!(self.queue[0].lsn, self.durable_lsn.next(), "all earlier records are durable when a write starts");
        self.active = Some(ActiveSegment { offset: end, ..active });
        let appends: Vec<Append> = self.queue.drain(..records).collect();
        let memory_bytes =
            if self.queue.is_empty() { self.queue_bytes } else { appends.iter().map(memory_usage).sum() };
        self.in_flight = Some(WriteInFlight { bytes: memory_bytes, appends });
        WalWrite { segment: active.file.id, offset: active.offset, bytes, starts_segment: active.offset == 0, records }
    }

    /// Returns the cleared buffer of the last write.
    fn empty_buffer(&mut self) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        // Growing for the padding after a large record would copy it.
        buffer.reserve(self.queue.front().map_or(0, memory_usage) as usize + 3 * BLOCK);
        buffer
    }
}

/// Estimates the memory used by a queued record, in bytes. Values count once, because the delta and the merged versions
/// share them.
fn memory_usage(append: &Append) -> u64 {
    const FIXED: usize = 312;
    const VERSION: usize = 80;
    const RANGE: usize = 24;
    const REPLACED: usize = size_of::<Replacement>();
    let bytes = match &append.mutation {
        Mutation::Merge { merged, incoming, replaced, .. } => {
            let versions = VERSION * (incoming.as_slice().len() + merged.as_slice().len());
            incoming.bytes() + RANGE * merged.history().ranges().len() + versions + REPLACED * replaced.len()
        }
        Mutation::Ingest(ingest) => ingest.bytes(),
        Mutation::Replaced(replaced) => REPLACED * replaced.len(),
        Mutation::Remove { .. } | Mutation::Hint(_) | Mutation::HintDelivered { .. } | Mutation::Acceptor(..) => 0,
    };
    (FIXED + append.key.as_bytes().len() + bytes) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{TestShard, wal_config};

    const NOW: Instant = Instant(0);

    fn log(spares: &[u64]) -> Wal {
        let spare = |(id, blocks): (u32, &u64)| SpareSegment { id: SegmentId(id), bytes: blocks * BLOCK as u64 };
        Wal::new(wal_config(3, 4..=16), (0..).zip(spares).map(spare).collect())
    }

    fn append(log: &mut Wal, shard: &mut TestShard, bytes: usize) {
        log.append(shard.insert("k", &vec![1; bytes]));
    }

    fn next(log: &mut Wal) -> Option<(u32, u64, usize, usize)> {
        let write = log.next_write(|| SegmentSalt(7))?;
        let seen = (write.segment.0, write.offset, write.bytes.len() / BLOCK, write.records);
        log.on_written(write);
        Some(seen)
    }

    #[test]
    fn group_commit_takes_all_queued_records() {
        let mut log = log(&[8]);
        let mut shard = TestShard::new();
        append(&mut log, &mut shard, 10);
        let first = log.next_write(|| SegmentSalt(7)).unwrap();
        for _ in 0..5 {
            append(&mut log, &mut shard, 10);
        }
        assert!(log.next_write(|| SegmentSalt(8)).is_none(), "one write at a time");
        assert_eq!((log.queued_records(), log.durable_lsn()), (6, Lsn(0)));

        let (durable, through) = log.on_written(first);
        assert_eq!((durable.len(), through), (1, Lsn(1)));
        assert_eq!(next(&mut log), Some((0, 2 * BLOCK as u64, 1, 5)));
        assert_eq!((log.queued_records(), log.queue_bytes(), log.durable_lsn()), (0, 0, Lsn(6)));
        assert_eq!(next(&mut log), None);
    }

    #[test]
    fn write_is_bounded_by_size_and_segment() {
        let mut log = log(&[6, 8]);
        let mut shard = TestShard::new();
        for _ in 0..7 {
            append(&mut log, &mut shard, BLOCK);
        }

        assert_eq!(next(&mut log), Some((0, 0, 4, 2)), "header and two records reach the bound of a write");
        assert_eq!(next(&mut log), Some((0, 4 * BLOCK as u64, 2, 1)), "the segment has two blocks left");
        assert_eq!(next(&mut log), Some((1, 0, 4, 2)), "the next one begins");
        assert_eq!(next(&mut log), Some((1, 4 * BLOCK as u64, 3, 2)));
    }

    #[test]
    fn segments_are_preallocated_with_doubling_sizes() {
        let mut log = log(&[]);
        let mut sizes = Vec::new();
        for id in 0..4 {
            let request = log.next_segment(NOW).unwrap();
            assert_eq!(log.next_segment(NOW), None, "one at a time");
            log.on_segment_ready(SpareSegment::new(SegmentId(id), request.bytes).unwrap());
            assert_eq!(log.next_segment(NOW), None, "one ahead is enough");
            log.spares.clear();
            sizes.push(request.bytes / BLOCK as u64);
        }
        assert_eq!(sizes, [4, 8, 16, 16]);
    }

    #[test]
    fn oversized_record_gets_its_own_segment() {
        let mut log = log(&[8]);
        let mut shard = TestShard::new();
        append(&mut log, &mut shard, 30 * BLOCK);
        assert_eq!(next(&mut log), None);
        assert_eq!(log.next_segment(NOW), Some(SegmentRequest { bytes: 32 * BLOCK as u64 }));
        log.on_segment_ready(SpareSegment::new(SegmentId(9), 32 * BLOCK as u64).unwrap());

        assert_eq!(next(&mut log), Some((9, 0, 32, 1)));
        append(&mut log, &mut shard, 10);
        assert_eq!(next(&mut log), Some((0, 0, 2, 1)), "a small record still uses the small spare");
    }

    #[test]
    fn segment_is_recycled_once_flushed() {
        let mut log = log(&[2, 2]);
        let mut shard = TestShard::new();
        for _ in 0..2 {
            append(&mut log, &mut shard, 10);
            next(&mut log).unwrap();
        }
        append(&mut log, &mut shard, 10);
        assert_eq!(next(&mut log), None, "both segments are full");

        log.recycle(Lsn(0));
        assert_eq!(next(&mut log), None);
        log.recycle(Lsn(1));
        assert_eq!(next(&mut log), Some((0, 0, 2, 1)));
    }

    #[test]
    fn only_flushed_segments_are_surplus() {
        let mut log = log(&[2, 2, 2, 2]);
        let mut shard = TestShard::new();
        for _ in 0..3 {
            append(&mut log, &mut shard, 10);
            assert_eq!(log.take_surplus_segment(), None, "a record is waiting");
            next(&mut log).unwrap();
        }
        assert_eq!(log.take_surplus_segment(), None, "only one segment is spare");

        log.recycle(Lsn(1));
        assert_eq!([log.take_surplus_segment(), log.take_surplus_segment()], [Some(SegmentId(3)), None]);
        log.recycle(Lsn(3));
        assert_eq!([log.take_surplus_segment(), log.take_surplus_segment()], [Some(SegmentId(0)), None]);
        assert_eq!((log.segments(), log.next_segment(NOW)), ((1, 1), None));
    }

    #[test]
    fn full_disk_retries_until_segment_is_recycled() {
        let mut log = log(&[2, 2]);
        let mut shard = TestShard::new();
        for _ in 0..2 {
            append(&mut log, &mut shard, 10);
            next(&mut log).unwrap();
        }
        log.next_segment(NOW).unwrap();
        log.on_segment_failed(NOW, DiskError::Full);
        assert_eq!(log.segment_failure(), Some(DiskError::Full));
        assert_eq!(log.next_segment(NOW), None);
        assert!(log.next_segment(NOW + Duration::from_secs(1)).is_some());
        log.on_segment_failed(NOW, DiskError::Full);

        log.recycle(Lsn(1));
        assert_eq!(log.segment_failure(), None);
    }

    #[test]
    fn failed_write_stops_the_wal() {
        let mut log = log(&[8]);
        let mut shard = TestShard::new();
        append(&mut log, &mut shard, 10);
        log.next_write(|| SegmentSalt(7)).unwrap();
        log.on_write_failed();
        append(&mut log, &mut shard, 10);
        assert!(log.next_write(|| SegmentSalt(8)).is_none() && log.has_failed());
        assert_eq!((log.queued_records(), log.queue_bytes()), (0, 0));
        assert_eq!(log.next_segment(NOW), None);
    }
}
