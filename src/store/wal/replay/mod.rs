//! Replays WALs after a crash, distinguishing a torn tail from corruption.
//!
//! The decision depends only on LSNs. The *flushed LSN* is that of the last completed flush. The *durable LSN*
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
use sloop_replication::ids::{LogId, Lsn};
use sloop_wire::DecodeError;

use super::record::{BATCH_HEADER_BYTES, BatchHeader, RawRecord, Record};
use super::segment::{BLOCK, FORMAT, HeaderError, SegmentHeader, SegmentId, SegmentSalt, align};
use crate::FlushedPositions;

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
    pub durable_lsn: Lsn,
    /// The segment and byte offset at which the record was expected, or `None` if its segment is missing.
    pub location: Option<(SegmentId, usize)>,
    /// Segments with an unreadable header.
    pub unreadable: Vec<SegmentId>,
}

/// The reason why the WALs cannot be replayed. Nothing on disk was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// Durable records are missing.
    #[error(transparent)]
    Corrupt(#[from] WalCorruption),
    /// A WAL lacks records that only some of their trees have.
    #[error("log of {log} ends at record {}, but records up to {} were being flushed", .found.0, .flushing.0)]
    Truncated {
        /// The affected WAL.
        log: LogId,
        /// The LSN of its last valid record.
        found: Lsn,
        /// The position of the incomplete flush.
        flushing: Lsn,
    },
    /// A segment was written by an incompatible version of sloop.
    #[error(
        "{file} has log format {found}, but this version of sloop reads format {FORMAT}: use the version that \
             wrote it"
    )]
    Format {
        /// The segment.
        file: SegmentId,
        /// The segment's format version.
        found: u32,
    },
    /// A record has a valid checksum but cannot be decoded, so an incompatible version of sloop wrote it.
    #[error("log of {log}: record {} in {file} at byte {offset} cannot be read: {cause}", .lsn.0)]
    Unknown {
        /// The WAL that contains the record.
        log: LogId,
        /// The record's LSN.
        lsn: Lsn,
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
        let missing = self.missing.0;
        let durable_lsn = self.durable_lsn.0;
        write!(f, "log of {}: record {missing} is missing, but up to {durable_lsn} was durable: ", self.log)?;
        match self.location {
            Some((file, offset)) => write!(f, "{file} is corrupt at byte {offset}")?,
            None => write!(f, "its segment is missing")?,
        }
        for file in &self.unreadable {
            write!(f, "; the header of {file} is unreadable")?;
        }
        Ok(())
    }
}

impl Replay {
    /// Advances `positions` past the replayed records.
    pub fn advance(&self, positions: &mut FlushedPositions) {
        for (log, records) in &self.logs {
            if let Some(last) = records.last() {
                positions.by_shard.insert(log.core, (log.start, last.raw.lsn));
            }
        }
    }
}

impl LoggedRecord {
    /// Decodes the record.
    ///
    /// # Errors
    /// Returns [`ReplayError::Unknown`] if the payload is invalid.
    pub fn decode(&self, log: LogId) -> Result<Record, ReplayError> {
        let LoggedRecord { ref raw, file, offset } = *self;
        raw.decode().map_err(|cause| ReplayError::Unknown { log, lsn: raw.lsn, file, offset, cause })
    }
}

/// Reads the unflushed records from the segments of all WALs, which may be given in any order.
///
/// # Errors
/// Fails if a durable record is missing or a segment has an unsupported format. The node must not start in that case,
/// because it would lose acknowledged writes.
pub fn replay(files: &[SegmentFile], positions: &FlushedPositions) -> Result<Replay, ReplayError> {
    let mut scans: BTreeMap<LogId, WalScan> = BTreeMap::new();
    let mut unreadable = Vec::new();
    for file in files {
        match SegmentHeader::read(&file.bytes) {
            Ok(header) if positions.is_closed(header.log) => {}
            Ok(header) => {
                let scan = scans.entry(header.log).or_insert_with(|| WalScan::new(positions.position(header.log)));
                scan.read_segment(file, header);
            }
            Err(HeaderError::Blank) => {}
            Err(HeaderError::Format(found)) => return Err(ReplayError::Format { file: file.id, found }),
            Err(HeaderError::Corrupt) => unreadable.push(file),
        }
    }
    for batch in unreadable.iter().flat_map(|file| batch_headers_with_any_salt(&file.bytes)) {
        if !positions.is_closed(batch.log) {
            let scan = scans.entry(batch.log).or_insert_with(|| WalScan::new(positions.position(batch.log)));
            scan.advance_durable_lsn(batch.durable_lsn);
        }
    }
    let unreadable: Vec<SegmentId> = unreadable.iter().map(|file| file.id).collect();
    let mut replay = Replay::default();
    for (log, mut scan) in scans {
        scan.sort();
        replay.torn_tails.extend(scan.torn_tail(log));
        replay.logs.insert(log, scan.check(log, &unreadable)?);
    }
    Ok(replay)
}

/// Checks that each WAL reaches the position of every tree, given the positions after the whole replay.
///
/// # Errors
/// Returns [`ReplayError::Truncated`] otherwise. Only durable records are flushed, so that is not a torn tail.
pub fn check_log_ends(ends: &FlushedPositions) -> Result<(), ReplayError> {
    for (&(core, _), &(start, flushing)) in &ends.by_tree {
        let log = LogId { start, core };
        if !ends.is_closed(log) && ends.position(log) < flushing {
            return Err(ReplayError::Truncated { log, found: ends.position(log), flushing });
        }
    }
    Ok(())
}

fn batch_headers_with_any_salt(bytes: &Bytes) -> impl Iterator<Item = BatchHeader> {
    bytes.chunks(BLOCK).filter_map(BatchHeader::read_with_any_salt)
}

/// The records and batch boundaries found while scanning the segments of one WAL.
struct WalScan {
    flushed_lsn: Lsn,
    durable_lsn: Lsn,
    /// Records in the order in which they were read, until [`WalScan::sort`] sorts them.
    found: Vec<LoggedRecord>,
    batch_ends: Vec<BatchEnd>,
}

/// The point at which a batch's valid records end. The record `next` should be either there or in the next batch.
struct BatchEnd {
    next: Lsn,
    file: SegmentId,
    offset: usize,
    /// Whether there is garbage at `offset`, rather than zero padding.
    is_torn: bool,
}

impl WalScan {
    fn new(flushed_lsn: Lsn) -> WalScan {
        WalScan { flushed_lsn, durable_lsn: Lsn(0), found: Vec::new(), batch_ends: Vec::new() }
    }

    fn advance_durable_lsn(&mut self, durable_lsn: Lsn) {
        self.durable_lsn = self.durable_lsn.max(durable_lsn);
    }

    fn read_segment(&mut self, file: &SegmentFile, header: SegmentHeader) {
        self.advance_durable_lsn(header.durable_lsn);
        self.batch_ends.push(BatchEnd { next: header.first_lsn, file: file.id, offset: BLOCK, is_torn: false });
        let mut offset = BLOCK;
        while offset < file.bytes.len() {
            offset = match BatchHeader::read(&file.bytes[offset..], header.salt) {
                Some(batch) if batch.log == header.log => self.read_batch(file, offset, batch),
                _ => offset + BLOCK,
            };
        }
    }

    /// Reads the records of the batch whose header is at `offset`. Returns the next block boundary.
    fn read_batch(&mut self, file: &SegmentFile, offset: usize, batch: BatchHeader) -> usize {
        self.advance_durable_lsn(batch.durable_lsn);
        let mut offset = offset + BATCH_HEADER_BYTES;
        let mut next = batch.first_lsn;
        while let Some(bytes) = self.read_record(file, batch.salt, offset, next) {
            offset += bytes;
            next = next.next();
        }
        let padding = &file.bytes[offset..align(offset).min(file.bytes.len())];
        self.batch_ends.push(BatchEnd { next, file: file.id, offset, is_torn: padding.iter().any(|&byte| byte != 0) });
        align(offset)
    }

    /// Reads the record at `offset`, which must have the LSN `next`. Returns its size in bytes.
    fn read_record(&mut self, file: &SegmentFile, salt: SegmentSalt, offset: usize, next: Lsn) -> Option<usize> {
        let raw = RawRecord::read(&file.bytes, offset, salt).filter(|raw| raw.lsn == next)?;
        let bytes = raw.bytes();
        if self.flushed_lsn < next {
            self.found.push(LoggedRecord { raw, file: file.id, offset });
        }
        Some(bytes)
    }

    /// Sorts the records, since segments are read in any order. Records with the same LSN are identical.
    fn sort(&mut self) {
        self.found.sort_by_key(|found| found.raw.lsn);
        self.found.dedup_by_key(|found| found.raw.lsn);
    }

    /// Returns the first missing LSN after the flushed LSN.
    fn first_gap(&self) -> Lsn {
        let mut gap = Lsn(self.flushed_lsn.0.saturating_add(1));
        for record in &self.found {
            if record.raw.lsn == gap {
                gap = gap.next();
            }
        }
        gap
    }

    fn torn_tail(&self, log: LogId) -> Option<TornTail> {
        let from = self.first_gap();
        let (file, offset) = self.location_of(from)?;
        let after = self.found.iter().rev().take_while(|found| from <= found.raw.lsn);
        let dropped: usize = after.map(|found| found.raw.bytes()).sum();
        let torn_ends = self.batch_ends.iter().filter(|end| end.next == from && end.is_torn);
        let bytes = dropped + torn_ends.map(|end| align(end.offset) - end.offset).sum::<usize>();
        if bytes == 0 { None } else { Some(TornTail { log, from, file, offset, bytes }) }
    }

    /// Returns the segment and byte offset at which a missing record was expected.
    fn location_of(&self, lsn: Lsn) -> Option<(SegmentId, usize)> {
        let end = self.batch_ends.iter().filter(|end| end.next <= lsn).max_by_key(|end| end.next)?;
        Some((end.file, end.offset))
    }

    fn check(mut self, log: LogId, unreadable: &[SegmentId]) -> Result<Vec<LoggedRecord>, WalCorruption> {
        let missing = self.first_gap();
        if missing <= self.durable_lsn {
            let unreadable = unreadable.to_vec();
            let location = self.location_of(missing);
            return Err(WalCorruption { log, missing, durable_lsn: self.durable_lsn, location, unreadable });
        }
        self.found.retain(|found| found.raw.lsn < missing);
        Ok(self.found)
    }
}

#[cfg(test)]
mod tests;
