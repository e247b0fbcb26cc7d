//! Replays WALs after a crash, distinguishing a torn tail from corruption.
//!
//! The decision depends only on LSNs. The *flushed LSN* is that of the last record in the LSM tree. The *durable LSN*
//! is the highest one that any segment header or batch header of the WAL marks as durable.
//!
//! - Every record after the flushed LSN and up to the durable LSN must exist. A missing one is *corruption*, which is
//!   an error.
//! - Records after the durable LSN are replayed up to the first gap. Everything after that gap is the *torn tail*:
//!   incomplete writes, which are discarded.
//!
//! Every write starts with a batch header at a block boundary, so after an invalid record the scan resumes at the
//! following boundaries.
//!
//! A batch header is accepted only if its salt matches the segment header. Clients do not know the salt, so they cannot
//! provoke a corruption report by writing a value that looks like a batch header.
//!
//! If the segment header itself is unreadable, the WAL is corrupt anyway, and every batch header is accepted.

use std::collections::BTreeMap;

use bytes::Bytes;
use sloop_protocol::ids::{LogId, Lsn};
use sloop_wire::DecodeError;

use super::record::{BATCH_HEADER_BYTES, BatchHeader, RawRecord, Record};
use super::segment::{BLOCK, FORMAT, HeaderError, SegmentHeader, SegmentId, SegmentSalt, align};
use crate::keyspace::FlushedPositions;

/// A segment file that was read into memory.
#[derive(Clone, Debug)]
pub struct SegmentFile {
    /// The segment's id.
    pub id: SegmentId,
    /// The contents of the file, or only its first block.
    pub bytes: Bytes,
}

/// The WAL records that have not been flushed to the LSM tree.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// The unflushed records of each open WAL, in order. Recovery decodes them one at a time, because decoded records
    /// take several times as much memory.
    pub logs: BTreeMap<LogId, Vec<LoggedRecord>>,
    /// Discarded writes, which were in flight at the time of the crash and were never acknowledged.
    pub torn_tails: Vec<TornTail>,
}

/// A record with a valid checksum, and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedRecord {
    /// The undecoded record.
    pub raw: RawRecord,
    /// The segment that contains the record.
    pub file: SegmentId,
    /// The offset within the segment, in bytes.
    pub offset: usize,
}

/// Incomplete writes at the end of a WAL, which are discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "log of {log}: dropped an incomplete write from record {}, at least {bytes} bytes, in {file} at byte {offset}",
    .from.0
)]
pub struct TornTail {
    /// The affected WAL.
    pub log: LogId,
    /// The LSN of the first discarded record.
    pub from: Lsn,
    /// The segment in which the complete records end.
    pub file: SegmentId,
    /// The offset within the segment, in bytes.
    pub offset: usize,
    /// The size of the discarded records plus the rest of the torn block, in bytes.
    pub bytes: usize,
}

/// A record that was durable is missing from a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalCorruption {
    /// The affected WAL.
    pub log: LogId,
    /// The LSN of the first missing record.
    pub missing: Lsn,
    /// The highest LSN that the WAL marks as durable.
    pub synced: Lsn,
    /// The segment and byte offset at which the record was expected, or `None` if its segment is missing.
    pub place: Option<(SegmentId, usize)>,
    /// Segments with an unreadable header.
    pub unreadable: Vec<SegmentId>,
}

/// The reason why the WALs cannot be replayed. Nothing on disk was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// Durable records are missing.
    #[error(transparent)]
    Corrupt(#[from] WalCorruption),
    /// A segment was written by an incompatible version of sloop.
    #[error(
        "{file} has log format {found}, and this version of sloop reads format {FORMAT}: use the version that \
             wrote it"
    )]
    Format {
        /// The segment.
        file: SegmentId,
        /// The segment's format version.
        found: u32,
    },
    /// A record has a valid checksum but cannot be decoded, so an incompatible version of sloop wrote it.
    #[error("log of {log}: record {} in {file} at byte {offset} cannot be read: {cause}", .sequence.0)]
    Unknown {
        /// The WAL that contains the record.
        log: LogId,
        /// The record's LSN.
        sequence: Lsn,
        /// The segment that contains the record.
        file: SegmentId,
        /// The offset within the segment, in bytes.
        offset: usize,
        /// The decoding error.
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
    /// Returns [`ReplayError::Unknown`] if the payload is invalid.
    pub fn decode(&self, log: LogId) -> Result<Record, ReplayError> {
        let unknown = |cause| {
            let (sequence, file, offset) = (self.raw.lsn, self.file, self.offset);
            ReplayError::Unknown { log, sequence, file, offset, cause }
        };
        self.raw.decode().map_err(unknown)
    }
}

/// Reads the unflushed records from the segments of all WALs, which may be given in any order.
///
/// # Errors
/// Fails if a durable record is missing or a segment has an unsupported format. The node must not start in that case,
/// because it would lose acknowledged writes.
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

/// Everything that was found of one WAL.
struct Scan {
    position: Lsn,
    synced: Lsn,
    /// Records in the order in which they were read, until [`Scan::sort`] sorts them.
    found: Vec<LoggedRecord>,
    breaks: Vec<Break>,
}

/// The point at which a batch's valid records end. The record `next` should be either there or in the next batch.
struct Break {
    next: Lsn,
    file: SegmentId,
    offset: usize,
    /// Whether there is garbage at `offset`, rather than zero padding.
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

    /// Reads the records of the batch whose header is at `offset`. Returns the next block boundary.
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

    /// Reads the record at `offset`, which must have the LSN `next`. Returns its size in bytes.
    fn read_record(&mut self, file: &SegmentFile, life: SegmentSalt, at: usize, next: Lsn) -> Option<usize> {
        let frame = RawRecord::read(&file.bytes, at, life).filter(|frame| frame.lsn == next)?;
        let bytes = frame.bytes();
        if self.position < next {
            self.found.push(LoggedRecord { raw: frame, file: file.id, offset: at });
        }
        Some(bytes)
    }

    /// Sorts the records, since segments are read in any order. Records with the same LSN are identical.
    fn sort(&mut self) {
        self.found.sort_by_key(|found| found.raw.lsn);
        self.found.dedup_by_key(|found| found.raw.lsn);
    }

    /// Returns the first missing LSN after the flushed one.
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

    /// Returns the segment and byte offset at which the search for a record ended.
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
