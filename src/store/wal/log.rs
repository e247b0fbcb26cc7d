//! The write-ahead log of one core: how it groups records into writes, and how it uses its segments.
//!
//! Group commit needs no timer. The next write starts when the last one has ended, and takes all waiting records. At
//! most one write is in flight, so everything before it is durable. Each write states this.
//!
//! ```text
//!            next_segment, on_segment_ready        next_write                    recycle
//!  (no file) ------------------------------> spare ----------> active -> behind ---------> spare
//! ```
//!
//! In one life of a segment, no byte is written twice. A segment is used again only when the LSM tree has all of its
//! records.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_protocol::causality::Replacement;
use sloop_protocol::ids::{LogId, Lsn};
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::types::Instant;

use super::record::{self, BATCH_HEADER_BYTES, BatchHeader};
use super::segment::{BLOCK, MIN_SEGMENT_BYTES, SegmentHeader, SegmentId, SegmentSalt, SpareSegment, align};

/// Settings of a log.
#[derive(Clone, Copy, Debug)]
pub struct WalConfig {
    /// Start and core of the log.
    pub id: LogId,
    /// A write takes no further record once it has this many bytes. Larger writes do not raise the throughput, and
    /// delay the acknowledgement of their first records.
    pub max_write_bytes: usize,
    /// Bytes of the first new segment. Each further one has twice the size of the largest so far.
    pub min_segment_bytes: u64,
    /// Largest size of new segments, in bytes. A larger record gets a segment of its own size.
    pub max_segment_bytes: u64,
    /// Delay before a segment that could not be created is tried again.
    pub retry_delay: Duration,
}

/// One group commit: which bytes to write durably, and where.
#[derive(Debug)]
pub struct WalWrite {
    /// Segment to write to.
    pub segment: SegmentId,
    /// Offset in the segment, in bytes; a multiple of [`BLOCK`].
    pub offset: u64,
    /// Bytes to write; whole blocks.
    pub bytes: Vec<u8>,
    /// Whether this is the first write in a new life of the segment.
    pub starts_segment: bool,
    /// Number of records.
    pub records: usize,
}

/// A request to create a segment, a file full of zeros, before it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentRequest {
    /// Size of the file, in bytes.
    pub bytes: u64,
}

/// The write-ahead log. It refers to files by number only.
#[derive(Debug)]
pub struct Wal {
    config: WalConfig,
    queue: VecDeque<Append>,
    queue_bytes: u64,
    writing: Option<Writing>,
    /// The last record that was appended, and the last that is durable.
    appended: Lsn,
    synced: Lsn,
    active: Option<Active>,
    /// Full segments, the oldest first, each with its last record.
    behind: VecDeque<(SpareSegment, Lsn)>,
    spares: VecDeque<SpareSegment>,
    segments_used: u64,
    segment_bytes_next: u64,
    /// Limit on the size of new segments while disk space is short.
    segment_bytes_limit: u64,
    preparing: Preparing,
    /// Bytes that a segment must have for the next record, if no spare segment has room for it.
    needed: Option<u64>,
    stopped: bool,
    /// Buffer of the last write, for the next one.
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct Writing {
    appends: Vec<Append>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Active {
    file: SpareSegment,
    life: SegmentSalt,
    /// Offset of the next write, in bytes.
    at: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Preparing {
    No,
    InFlight,
    Failed { full: bool, until: Instant },
}

impl Wal {
    /// Creates an empty log. The spare segments must hold nothing that is still needed.
    pub fn new(config: WalConfig, spares: Vec<SpareSegment>) -> Wal {
        assert!(MIN_SEGMENT_BYTES <= config.min_segment_bytes && config.min_segment_bytes <= config.max_segment_bytes);
        let largest = spares.iter().map(|spare| spare.bytes).max();
        let next = largest.map_or(config.min_segment_bytes, |bytes| bytes.saturating_mul(2));
        Wal {
            config,
            queue: VecDeque::new(),
            queue_bytes: 0,
            writing: None,
            appended: Lsn(0),
            synced: Lsn(0),
            active: None,
            behind: VecDeque::new(),
            spares: spares.into(),
            segments_used: 0,
            segment_bytes_next: next.clamp(config.min_segment_bytes, config.max_segment_bytes),
            segment_bytes_limit: u64::MAX,
            preparing: Preparing::No,
            needed: None,
            stopped: false,
            buffer: Vec::new(),
        }
    }

    /// Adds a record to the queue. After a failed write, the record is dropped and counts as failed.
    ///
    /// # Panics
    /// If the record is not the next in order.
    pub fn append(&mut self, append: Append) {
        if self.stopped {
            return;
        }
        assert_eq!(append.lsn, self.appended.next(), "records are appended in order");
        self.appended = append.lsn;
        self.queue_bytes += memory(&append);
        self.queue.push_back(append);
    }

    /// Returns the next write, with all waiting records that fit. Returns `None` if a write is in flight, no record
    /// waits, or no segment has room.
    pub fn next_write(&mut self, life: impl FnOnce() -> SegmentSalt) -> Option<WalWrite> {
        if self.stopped || self.writing.is_some() || self.queue.is_empty() {
            return None;
        }
        match self.needed {
            None => self.write_into_active().or_else(|| self.write_into_spare(life)),
            Some(_) => self.write_into_spare(life),
        }
    }

    /// Ends the write in flight, which is durable. Returns its records, and the last of them.
    ///
    /// # Panics
    /// If no write is in flight.
    pub fn on_written(&mut self, write: WalWrite) -> (Vec<Append>, Lsn) {
        let writing = self.writing.take().expect("a write that ends was in flight");
        self.buffer = write.bytes;
        self.queue_bytes -= writing.bytes;
        self.synced = writing.appends.last().expect("a write holds at least one record").lsn;
        (writing.appends, self.synced)
    }

    /// Ends the write in flight, which has failed. The log is never written again, and all queued records fail.
    ///
    /// A second try cannot help. After a failed sync, the kernel drops the data, and the next sync reports success.
    pub fn on_write_failed(&mut self) {
        self.stopped = true;
        self.writing = None;
        self.queue.clear();
        self.queue_bytes = 0;
        self.needed = None;
    }

    /// Whether a segment should be created now. The log keeps one spare segment ready, with room for the next record.
    pub fn needs_segment(&self, now: Instant) -> bool {
        let is_ready = match self.preparing {
            Preparing::No => true,
            Preparing::InFlight => false,
            Preparing::Failed { until, .. } => until <= now,
        };
        is_ready && !self.stopped && !self.has_room_ahead()
    }

    /// Returns a segment to create now, at most one at a time.
    pub fn next_segment(&mut self, now: Instant) -> Option<SegmentRequest> {
        if !self.needs_segment(now) {
            return None;
        }
        self.preparing = Preparing::InFlight;
        let bytes = self.segment_bytes_next.min(self.segment_bytes_limit).max(self.needed.unwrap_or(0));
        Some(SegmentRequest { bytes })
    }

    /// Limits the size of new segments to `bytes`, rounded down to a multiple of [`WalConfig::min_segment_bytes`].
    pub fn limit_segments(&mut self, bytes: u64) {
        let min = self.config.min_segment_bytes;
        self.segment_bytes_limit = (bytes - bytes % min).max(min);
    }

    /// Adds a new segment. It must be full of zeros, and durable under its name.
    pub fn on_segment_ready(&mut self, spare: SpareSegment) {
        self.preparing = Preparing::No;
        self.segment_bytes_next =
            spare.bytes.saturating_mul(2).clamp(self.segment_bytes_next, self.config.max_segment_bytes);
        self.spares.push_back(spare);
    }

    /// Notes that the segment could not be created. The log asks again after [`WalConfig::retry_delay`]. On a full disk it
    /// asks for the smallest segment that will do.
    pub fn on_segment_failed(&mut self, now: Instant, full: bool) {
        if full {
            self.segment_bytes_next = self.config.min_segment_bytes;
        }
        let until = now + self.config.retry_delay;
        self.preparing = Preparing::Failed { full, until };
    }

    /// Frees the segments whose records are all in the LSM tree, which has everything up to `position`.
    pub fn recycle(&mut self, position: Lsn) {
        while let Some((file, _)) = self.behind.pop_front_if(|(_, last)| *last <= position) {
            self.spares.push_back(file);
        }
    }

    /// Whether a failed write has stopped the log.
    pub fn has_failed(&self) -> bool {
        self.stopped
    }

    /// Whether the log lacks a segment because none could be created: `Some(true)` if the disk was full, `Some(false)`
    /// after another error.
    pub fn segment_failure(&self) -> Option<bool> {
        match self.preparing {
            Preparing::Failed { full, .. } if !self.has_room_ahead() => Some(full),
            _ => None,
        }
    }

    /// The last durable record.
    pub fn durable_lsn(&self) -> Lsn {
        self.synced
    }

    /// Number of records that wait or are being written.
    pub fn queued(&self) -> usize {
        self.queue.len() + self.writing.as_ref().map_or(0, |writing| writing.appends.len())
    }

    /// Bytes of memory that these records take.
    pub fn queue_bytes(&self) -> u64 {
        self.queue_bytes
    }

    /// Number of segments that hold records, and number of spare segments.
    pub fn segments(&self) -> (usize, usize) {
        (self.behind.len() + usize::from(self.active.is_some()), self.spares.len())
    }

    /// Whether a spare segment has room for the next record.
    fn has_room_ahead(&self) -> bool {
        let needed = self.needed.unwrap_or(0);
        self.spares.iter().any(|spare| needed <= spare.bytes)
    }

    fn write_into_active(&mut self) -> Option<WalWrite> {
        let active = self.active?;
        let mut bytes = self.empty_buffer();
        let Some(records) = self.put_records(&mut bytes, active.life, active.file.bytes - active.at) else {
            self.buffer = bytes;
            return None;
        };
        Some(self.begin(active, bytes, records))
    }

    /// Begins the first spare segment that has room for the next record.
    fn write_into_spare(&mut self, life: impl FnOnce() -> SegmentSalt) -> Option<WalWrite> {
        let needed = self.needed.unwrap_or_else(|| self.bytes_of_first());
        let Some(at) = self.spares.iter().position(|spare| needed <= spare.bytes) else {
            self.needed = Some(needed);
            return None;
        };
        self.needed = None;
        let file = self.spares.remove(at).expect("the spare segment was just found");
        if let Some(full) = self.active.take() {
            self.behind.push_back((full.file, self.synced));
        }
        let active = Active { file, life: life(), at: 0 };
        let header = SegmentHeader {
            salt: active.life,
            log: self.config.id,
            index: self.segments_used,
            first_lsn: self.synced.next(),
            bytes: file.bytes,
            durable_lsn: self.synced,
        };
        self.segments_used += 1;
        let mut bytes = self.empty_buffer();
        header.put(&mut bytes);
        let records = self.put_records(&mut bytes, active.life, file.bytes);
        Some(self.begin(active, bytes, records.expect("the spare segment has room for a record")))
    }

    /// Bytes that a segment must have for the next record.
    fn bytes_of_first(&mut self) -> u64 {
        let mut bytes = self.empty_buffer();
        record::put_append(&mut bytes, SegmentSalt(0), &self.queue[0]);
        let needed = BLOCK + align(BATCH_HEADER_BYTES + bytes.len());
        self.buffer = bytes;
        needed as u64
    }

    /// Appends a statement and as many records as fit, and fills the last block with zeros. `room` counts from the
    /// start of `bytes`. Returns `None` if not even the first record fits.
    fn put_records(&self, bytes: &mut Vec<u8>, life: SegmentSalt, room: u64) -> Option<usize> {
        let statement =
            BatchHeader { salt: life, log: self.config.id, first_lsn: self.synced.next(), durable_lsn: self.synced };
        statement.put(bytes);
        let mut records = 0;
        for append in &self.queue {
            let before = bytes.len();
            record::put_append(bytes, life, append);
            if room < align(bytes.len()) as u64 {
                bytes.truncate(before);
                break;
            }
            records += 1;
            if self.config.max_write_bytes <= bytes.len() {
                break;
            }
        }
        bytes.resize(align(bytes.len()), 0);
        (records != 0).then_some(records)
    }

    fn begin(&mut self, active: Active, bytes: Vec<u8>, records: usize) -> WalWrite {
        let end = active.at + bytes.len() as u64;
        assert!(end <= active.file.bytes, "a write ends within its segment");
        self.active = Some(Active { at: end, ..active });
        let appends: Vec<Append> = self.queue.drain(..records).collect();
        let held = if self.queue.is_empty() { self.queue_bytes } else { appends.iter().map(memory).sum() };
        self.writing = Some(Writing { bytes: held, appends });
        WalWrite { segment: active.file.id, offset: active.at, bytes, starts_segment: active.at == 0, records }
    }

    /// Returns the buffer of the last write. It is made smaller if a large record had made it too large.
    fn empty_buffer(&mut self) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        buffer.shrink_to(4 * self.config.max_write_bytes);
        buffer
    }
}

/// Bytes of memory that a record takes while it waits. Its values count once, because the delta and the new state share
/// them.
fn memory(append: &Append) -> u64 {
    const FIXED: usize = 312;
    const VERSION: usize = 80;
    const RANGE: usize = 24;
    const REPLACED: usize = size_of::<Replacement>();
    let bytes = match &append.mutation {
        Mutation::Merge { merged: state, incoming: came, replaced, .. } => {
            let versions = VERSION * (came.as_slice().len() + state.as_slice().len());
            came.bytes() + RANGE * state.history().ranges().len() + versions + REPLACED * replaced.len()
        }
        Mutation::Replaced(replaced) => REPLACED * replaced.len(),
        Mutation::Remove { .. } | Mutation::Hint(_) | Mutation::HintDelivered { .. } => 0,
    };
    (FIXED + append.key.as_bytes().len() + bytes) as u64
}

#[cfg(test)]
mod tests {
    use sloop_protocol::causality::VersionSet;

    use super::*;
    use crate::fixtures::{Shard, log_id};

    const NOW: Instant = Instant(0);

    fn log(spares: &[u64]) -> Wal {
        let config = WalConfig {
            id: log_id(1),
            max_write_bytes: 3 * BLOCK,
            min_segment_bytes: 4 * BLOCK as u64,
            max_segment_bytes: 16 * BLOCK as u64,
            retry_delay: Duration::from_secs(1),
        };
        let spare = |(at, blocks): (u32, &u64)| SpareSegment { id: SegmentId(at), bytes: blocks * BLOCK as u64 };
        Wal::new(config, (0..).zip(spares).map(spare).collect())
    }

    fn append(log: &mut Wal, shard: &mut Shard, bytes: usize) {
        log.append(shard.put("k", &vec![1; bytes], &VersionSet::default()));
    }

    fn next(log: &mut Wal) -> Option<(u32, u64, usize, usize)> {
        let write = log.next_write(|| SegmentSalt(7))?;
        let seen = (write.segment.0, write.offset, write.bytes.len() / BLOCK, write.records);
        log.on_written(write);
        Some(seen)
    }

    #[test]
    fn a_write_takes_all_that_waits_and_the_next_waits_for_its_end() {
        let (mut log, mut shard) = (log(&[8]), Shard::new());
        append(&mut log, &mut shard, 10);
        let first = log.next_write(|| SegmentSalt(7)).unwrap();
        (0..5).for_each(|_| append(&mut log, &mut shard, 10));
        assert!(log.next_write(|| SegmentSalt(8)).is_none(), "one write at a time");
        assert_eq!((log.queued(), log.durable_lsn()), (6, Lsn(0)));

        let (durable, through) = log.on_written(first);
        assert_eq!((durable.len(), through), (1, Lsn(1)));
        assert_eq!(next(&mut log), Some((0, 2 * BLOCK as u64, 1, 5)));
        assert_eq!((log.queued(), log.queue_bytes(), log.durable_lsn()), (0, 0, Lsn(6)));
        assert_eq!(next(&mut log), None);
    }

    #[test]
    fn a_write_is_bounded_by_bytes_and_by_its_segment() {
        let (mut log, mut shard) = (log(&[6, 8]), Shard::new());
        (0..7).for_each(|_| append(&mut log, &mut shard, BLOCK));

        assert_eq!(next(&mut log), Some((0, 0, 4, 2)), "header and two records reach the bound of a write");
        assert_eq!(next(&mut log), Some((0, 4 * BLOCK as u64, 2, 1)), "the segment has two blocks left");
        assert_eq!(next(&mut log), Some((1, 0, 4, 2)), "the next one begins");
        assert_eq!(next(&mut log), Some((1, 4 * BLOCK as u64, 3, 2)));
    }

    #[test]
    fn one_spare_segment_is_created_ahead_and_sizes_double_up_to_the_limit() {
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
    fn a_record_larger_than_any_segment_gets_one_of_its_own_size() {
        let (mut log, mut shard) = (log(&[8]), Shard::new());
        append(&mut log, &mut shard, 30 * BLOCK);
        assert_eq!(next(&mut log), None);
        assert_eq!(log.next_segment(NOW), Some(SegmentRequest { bytes: 32 * BLOCK as u64 }));
        log.on_segment_ready(SpareSegment::new(SegmentId(9), 32 * BLOCK as u64).unwrap());

        assert_eq!(next(&mut log), Some((9, 0, 32, 1)));
        append(&mut log, &mut shard, 10);
        assert_eq!(next(&mut log), Some((0, 0, 2, 1)), "a small record still uses the small spare");
    }

    #[test]
    fn a_segment_is_used_again_once_all_of_it_is_in_the_tree() {
        let (mut log, mut shard) = (log(&[2, 2]), Shard::new());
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
    fn on_a_full_disk_creation_is_tried_again_and_a_recycled_segment_ends_the_lack() {
        let (mut log, mut shard) = (log(&[2, 2]), Shard::new());
        for _ in 0..2 {
            append(&mut log, &mut shard, 10);
            next(&mut log).unwrap();
        }
        log.next_segment(NOW).unwrap();
        log.on_segment_failed(NOW, true);
        assert_eq!(log.segment_failure(), Some(true));
        assert_eq!(log.next_segment(NOW), None);
        assert!(log.next_segment(NOW + Duration::from_secs(1)).is_some());
        log.on_segment_failed(NOW, true);

        log.recycle(Lsn(1));
        assert_eq!(log.segment_failure(), None);
    }

    #[test]
    fn after_a_failed_write_nothing_is_written_again() {
        let (mut log, mut shard) = (log(&[8]), Shard::new());
        append(&mut log, &mut shard, 10);
        log.next_write(|| SegmentSalt(7)).unwrap();
        log.on_write_failed();
        append(&mut log, &mut shard, 10);
        assert!(log.next_write(|| SegmentSalt(8)).is_none() && log.has_failed());
        assert_eq!((log.queued(), log.queue_bytes()), (0, 0));
        assert_eq!(log.next_segment(NOW), None);
    }
}
