//! Recovery in portions, so that a long log needs no more memory than a short one.
//!
//! A portion is one segment. The header of the log's next segment names the last record that this one must have. So a
//! portion is checked as strictly as the whole log ([`wal::replay`](crate::wal::replay())).
//!
//! The records of a portion are flushed in parts. Each part stores the new position of the log, so a crash in between
//! repeats only the rest.

use std::sync::Arc;

use bytes::Bytes;
use sloop_protocol::causality::VersionSet;
use sloop_protocol::ids::{LogId, Lsn};
use sloop_protocol::io::Unreadable;
use sloop_protocol::merkle::MerkleTree;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::{CorruptPartitions, RecoveryError, recover};
use crate::Flush;
use crate::keyspace::FlushedPositions;
use crate::wal::segment::SegmentHeader;
use crate::wal::{Replay, ReplayError, SegmentFile, SegmentId, replay};

/// Bytes of memory that recovery needs for a record, in addition to the record itself: in the replay, in the memtable
/// and in the flush.
const RECORD_BYTES: usize = 400;

/// One segment that a start replays.
#[derive(Clone, Debug)]
pub struct ReplaySegment {
    /// The segment to replay.
    pub segment: SegmentId,
    /// First blocks of other segments: the next one of the log, and all without a readable header.
    heads: Vec<SegmentFile>,
}

/// Records of one log that are flushed together.
#[derive(Debug)]
pub struct ReplayBatch {
    log: LogId,
    last: Lsn,
    records: Replay,
}

impl ReplaySegment {
    /// Returns the portions of all open logs, in the order of their replay. `heads` are the first blocks of the logs'
    /// segments, in any order.
    pub fn plan(heads: Vec<SegmentFile>) -> Vec<ReplaySegment> {
        let (mut rows, mut unreadable) = (Vec::new(), Vec::new());
        for head in heads {
            match SegmentHeader::read(&head.bytes) {
                Ok(header) => rows.push(((header.log, header.index), head)),
                Err(_) => unreadable.push(head),
            }
        }
        rows.sort_by_key(|(place, _)| *place);
        let readable = rows.iter().enumerate().map(|(at, ((log, _), head))| {
            let next = rows.get(at + 1).filter(|((other, _), _)| other == log);
            let heads = next.map(|(_, head)| head).into_iter().chain(&unreadable).cloned().collect();
            ReplaySegment { segment: head.id, heads }
        });
        // Segments without a readable header come last. All records that their statements call durable must be known by
        // then.
        let last = unreadable.iter().map(|head| ReplaySegment { segment: head.id, heads: Vec::new() });
        readable.chain(last).collect()
    }

    /// Replays the segment, whose content is `bytes`. Skips records that the LSM tree has according to `known`, and
    /// updates the positions there.
    ///
    /// # Errors
    /// [`ReplayError`].
    pub fn replay(&self, bytes: Bytes, known: &mut FlushedPositions) -> Result<Replay, ReplayError> {
        let mut files = vec![SegmentFile { id: self.segment, bytes }];
        files.extend(self.heads.iter().cloned());
        let replayed = replay(&files, known)?;
        for (log, records) in &replayed.logs {
            if let Some(last) = records.last() {
                known.positions.insert(log.core, (log.start, last.raw.lsn));
            }
        }
        Ok(replayed)
    }
}

impl ReplayBatch {
    /// Splits a replay into parts. The recovery of each part needs about `bytes_max` of memory.
    pub fn split(replayed: Replay, bytes_max: u64) -> impl Iterator<Item = ReplayBatch> {
        replayed.logs.into_iter().flat_map(move |(log, mut records)| {
            std::iter::from_fn(move || {
                let mut bytes = 0;
                let fits = records.iter().take_while(|record| {
                    let has_room = bytes < bytes_max;
                    bytes += (RECORD_BYTES + record.raw.bytes()) as u64;
                    has_room
                });
                let fits = fits.count();
                let part: Vec<_> = records.drain(..fits).collect();
                let last = part.last()?.raw.lsn;
                Some(ReplayBatch { log, last, records: Replay { logs: [(log, part)].into(), torn_tails: Vec::new() } })
            })
        })
    }

    /// Creates the flush that writes this part to the LSM tree. The parameters are those of [`recover`].
    ///
    /// # Errors
    /// [`RecoveryError`].
    pub fn recover(
        &self,
        ring: Ring,
        seed: u64,
        damaged: &mut CorruptPartitions,
        base: impl FnMut(&Key) -> Result<Option<Arc<VersionSet>>, Unreadable>,
        tree: impl FnMut(Partition) -> Result<Option<MerkleTree>, Unreadable>,
    ) -> Result<Flush, RecoveryError> {
        // The start that wrote this log had closed all earlier logs, so this flush closes no other.
        let mut flush = recover(&self.records, ring, self.log.start, seed, damaged, base, tree)?;
        flush.set_position(self.log, self.last);
        Ok(flush)
    }
}
