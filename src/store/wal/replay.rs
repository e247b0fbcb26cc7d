//! Replays logs after a crash, and tells an unfinished tail from damage.
//!
//! Only sequence numbers decide. The *position* is the last record that the LSM tree has. *S* is the highest number
//! that any header or statement of the log calls durable.
//!
//! - Every record after the position and up to S must be there. If one is missing, the log has *damage*, which is an
//!   error.
//! - Records after S count up to the first gap. Everything behind that gap is the *tail*: unfinished writes, which are
//!   dropped.
//!
//! Every write begins at a block boundary with a statement. So after a bad record, the search continues at the next
//! boundaries.
//!
//! A statement counts only if its life matches the header of its segment. No client knows the random bits of a life.
//! Otherwise a client could write a value that looks like a statement, and the node would report damage.
//!
//! If the header itself is unreadable, the log is damaged anyway, and every statement counts.

use std::collections::BTreeMap;

use bytes::Bytes;
use sloop_protocol::ids::{LogId, Lsn};
use sloop_wire::DecodeError;

use super::record::{BATCH_HEADER_BYTES, BatchHeader, RawRecord, Record};
use super::segment::{BLOCK, FORMAT, HeaderError, SegmentHeader, SegmentId, SegmentSalt, align};
use crate::keyspace::FlushedPositions;

/// The file of one segment.
#[derive(Clone, Debug)]
pub struct SegmentFile {
    /// Number of the segment.
    pub id: SegmentId,
    /// Content of the file, or only its first block.
    pub bytes: Bytes,
}

/// Records of the logs that the LSM tree lacks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// Records of each open log after its position, in order. Recovery decodes them one by one: decoded, they would
    /// take several times the memory of the log.
    pub logs: BTreeMap<LogId, Vec<LoggedRecord>>,
    /// Dropped writes, which were in flight when a log ended and were never acknowledged.
    pub torn_tails: Vec<TornTail>,
}

/// A record with a correct checksum, and its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedRecord {
    /// The record, not decoded yet.
    pub raw: RawRecord,
    /// Segment of the record.
    pub file: SegmentId,
    /// Offset in the file, in bytes.
    pub offset: usize,
}

/// Unfinished writes at the end of a log, which are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "log of {log}: dropped an incomplete write from record {}, at least {bytes} bytes, in {file} at byte {offset}",
    .from.0
)]
pub struct TornTail {
    /// Log that ends with the tail.
    pub log: LogId,
    /// First record that was dropped.
    pub from: Lsn,
    /// Segment in which the complete records end.
    pub file: SegmentId,
    /// Offset in the file, in bytes.
    pub offset: usize,
    /// Bytes of the dropped records, and of the block with the broken one.
    pub bytes: usize,
}

/// A durable record is missing. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalCorruption {
    /// Log that lacks the record.
    pub log: LogId,
    /// The first missing record.
    pub missing: Lsn,
    /// The last record that the log calls durable.
    pub synced: Lsn,
    /// Segment and byte at which the record should be; `None` if its segment was not found.
    pub place: Option<(SegmentId, usize)>,
    /// Segments with an unreadable header.
    pub unreadable: Vec<SegmentId>,
}

/// Why the logs cannot be replayed. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// Durable records are missing.
    #[error(transparent)]
    Corrupt(#[from] WalCorruption),
    /// Another version of sloop wrote a segment.
    #[error(
        "{file} has log format {found}, and this version of sloop reads format {FORMAT}: use the version that \
             wrote it"
    )]
    Format {
        /// Segment with the other format.
        file: SegmentId,
        /// Format of the segment.
        found: u32,
    },
    /// A record has a correct checksum, but unknown content. Another version of sloop wrote it.
    #[error("log of {log}: record {} in {file} at byte {offset} cannot be read: {cause}", .sequence.0)]
    Unknown {
        /// Log of the record.
        log: LogId,
        /// Sequence number of the record.
        sequence: Lsn,
        /// Segment of the record.
        file: SegmentId,
        /// Offset in the file, in bytes.
        offset: usize,
        /// What is wrong with the content.
        cause: DecodeError,
    },
}

impl std::error::Error for WalCorruption {}

impl std::fmt::Display for WalCorruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (missing, synced) = (self.missing.0, self.synced.0);
        write!(f, "log of {}: record {missing} is missing, but up to {synced} was durable: ", self.log)?;
        match self.place {
            Some((file, offset)) => write!(f, "{file} is damaged at byte {offset}")?,
            None => write!(f, "its segment is missing")?,
        }
        self.unreadable.iter().try_for_each(|file| write!(f, "; the header of {file} is unreadable"))
    }
}

impl LoggedRecord {
    /// Decodes the record.
    ///
    /// # Errors
    /// [`ReplayError::Unknown`].
    pub fn decode(&self, log: LogId) -> Result<Record, ReplayError> {
        let unknown = |cause| {
            let (sequence, file, offset) = (self.raw.lsn, self.file, self.offset);
            ReplayError::Unknown { log, sequence, file, offset, cause }
        };
        self.raw.decode().map_err(unknown)
    }
}

/// Reads the segments of all logs.
///
/// # Errors
/// [`ReplayError`]. The node must not serve then: it would lose acknowledged writes.
pub fn replay(files: &[SegmentFile], known: &FlushedPositions) -> Result<Replay, ReplayError> {
    let mut scans: BTreeMap<LogId, Scan> = BTreeMap::new();
    let mut unreadable = Vec::new();
    for file in files {
        match SegmentHeader::read(&file.bytes) {
            Ok(header) if known.is_closed(header.log) => {}
            Ok(header) => scans
                .entry(header.log)
                .or_insert_with(|| Scan::behind(known.position(header.log)))
                .read_segment(file, header),
            Err(HeaderError::Blank) => {}
            Err(HeaderError::Format(found)) => return Err(ReplayError::Format { file: file.id, found }),
            Err(HeaderError::Corrupt) => unreadable.push(file),
        }
    }
    for statement in unreadable.iter().flat_map(|file| statements_of_any_life(&file.bytes)) {
        if !known.is_closed(statement.log) {
            let scan = scans.entry(statement.log);
            scan.or_insert_with(|| Scan::behind(known.position(statement.log))).note_synced(statement.durable_lsn);
        }
    }
    let unreadable: Vec<SegmentId> = unreadable.iter().map(|file| file.id).collect();
    let mut replay = Replay::default();
    for (log, mut scan) in scans {
        scan.sort();
        replay.torn_tails.extend(scan.tail(log));
        replay.logs.insert(log, scan.check(log, &unreadable)?);
    }
    Ok(replay)
}

fn statements_of_any_life(bytes: &Bytes) -> impl Iterator<Item = BatchHeader> {
    bytes.chunks(BLOCK).filter_map(BatchHeader::read_with_any_salt)
}

/// Everything that was found of one log.
struct Scan {
    position: Lsn,
    synced: Lsn,
    /// Records in the order in which they were read, until [`Scan::sort`] sorts them.
    found: Vec<LoggedRecord>,
    breaks: Vec<Break>,
}

/// The end of a write's records. The records from `next` on should be there, or in the next write.
struct Break {
    next: Lsn,
    file: SegmentId,
    offset: usize,
    /// Whether something at `offset` is no record. Otherwise the rest of the block is zeros.
    torn: bool,
}

impl Scan {
    fn behind(position: Lsn) -> Scan {
        Scan { position, synced: Lsn(0), found: Vec::new(), breaks: Vec::new() }
    }

    fn note_synced(&mut self, synced: Lsn) {
        self.synced = self.synced.max(synced);
    }

    fn read_segment(&mut self, file: &SegmentFile, header: SegmentHeader) {
        self.note_synced(header.durable_lsn);
        self.breaks.push(Break { next: header.first_lsn, file: file.id, offset: BLOCK, torn: false });
        let mut at = BLOCK;
        while at < file.bytes.len() {
            at = match BatchHeader::read(&file.bytes[at..], header.salt) {
                Some(statement) if statement.log == header.log => self.read_write(file, at, statement),
                _ => at + BLOCK,
            };
        }
    }

    /// Reads the records of the write whose statement is at `at`. Returns the next block boundary.
    fn read_write(&mut self, file: &SegmentFile, at: usize, statement: BatchHeader) -> usize {
        self.note_synced(statement.durable_lsn);
        let (mut at, mut next) = (at + BATCH_HEADER_BYTES, statement.first_lsn);
        while let Some(bytes) = self.read_record(file, statement.salt, at, next) {
            at += bytes;
            next = next.next();
        }
        let padding = &file.bytes[at..align(at).min(file.bytes.len())];
        self.breaks.push(Break { next, file: file.id, offset: at, torn: padding.iter().any(|&byte| byte != 0) });
        align(at)
    }

    /// Reads the record with this number at offset `at`. Returns its length in bytes.
    fn read_record(&mut self, file: &SegmentFile, life: SegmentSalt, at: usize, next: Lsn) -> Option<usize> {
        let frame = RawRecord::read(&file.bytes, at, life).filter(|frame| frame.lsn == next)?;
        let bytes = frame.bytes();
        if self.position < next {
            self.found.push(LoggedRecord { raw: frame, file: file.id, offset: at });
        }
        Some(bytes)
    }

    /// Sorts the records, because segments come in any order. Two records with the same number are equal.
    fn sort(&mut self) {
        self.found.sort_by_key(|found| found.raw.lsn);
        self.found.dedup_by_key(|found| found.raw.lsn);
    }

    /// The first record after the position that is missing.
    fn gap(&self) -> Lsn {
        let first = Lsn(self.position.0.saturating_add(1));
        self.found.iter().fold(first, |gap, found| if found.raw.lsn == gap { gap.next() } else { gap })
    }

    fn tail(&self, log: LogId) -> Option<TornTail> {
        let from = self.gap();
        let (file, offset) = self.place_of(from)?;
        let behind = self.found.iter().rev().take_while(|found| from <= found.raw.lsn);
        let dropped: usize = behind.map(|found| found.raw.bytes()).sum();
        let broken: usize =
            self.breaks.iter().filter(|at| at.next == from && at.torn).map(|at| align(at.offset) - at.offset).sum();
        (dropped + broken != 0).then_some(TornTail { log, from, file, offset, bytes: dropped + broken })
    }

    /// Segment and byte at which the search for this record ended.
    fn place_of(&self, sequence: Lsn) -> Option<(SegmentId, usize)> {
        self.breaks.iter().filter(|at| at.next <= sequence).max_by_key(|at| at.next).map(|at| (at.file, at.offset))
    }

    fn check(mut self, log: LogId, unreadable: &[SegmentId]) -> Result<Vec<LoggedRecord>, WalCorruption> {
        let missing = self.gap();
        if missing <= self.synced {
            let damage = WalCorruption {
                log,
                missing,
                synced: self.synced,
                place: self.place_of(missing),
                unreadable: unreadable.to_vec(),
            };
            return Err(damage);
        }
        self.found.retain(|found| found.raw.lsn < missing);
        Ok(self.found)
    }
}

#[cfg(test)]
mod tests;
