//! Incremental crash recovery, whose memory use does not depend on the length of the WAL.
//!
//! The WAL is replayed one segment at a time. The next segment's header determines the record that a segment must end
//! with, so missing records are detected just as when replaying the whole WAL ([`wal::replay`](crate::wal::replay())).
//!
//! A segment's records are flushed in batches. Each batch also stores the new WAL position, so recovery resumes from
//! there after another crash.
//!
//! A crash can leave a flush in only some of its trees. Leaf deltas must be applied exactly once, so a batch omits the
//! records that their tree already has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use sloop_replication::causality::VersionSet;
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::Unreadable;
use sloop_replication::merkle::MerkleTree;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::{CorruptPartitions, RecoveryConfig, RecoveryError, recover};
use crate::wal::record::Record;
use crate::wal::segment::SegmentHeader;
use crate::wal::{LoggedRecord, Replay, ReplayError, SegmentFile, SegmentId, replay};
use crate::{Flush, FlushedPositions, TreeId, TreeMap};

/// Memory overhead per record during recovery, in bytes, summed over the replay, the memtable and the flush.
const RECORD_OVERHEAD_BYTES: usize = 400;

/// A WAL segment to replay, with the context needed to verify it.
#[derive(Clone, Debug)]
pub struct ReplaySegment {
    /// The segment to replay.
    pub segment: SegmentId,
    /// Whether its WAL continues in a later segment. If so, it may be deleted once its records have been flushed, just
    /// as a running shard would recycle it.
    pub is_sealed: bool,
    /// The first block of the WAL's next segment, and of every segment whose header is unreadable.
    heads: Vec<SegmentFile>,
}

/// Consecutive records of one WAL that are flushed together.
#[derive(Debug)]
pub struct ReplayBatch {
    log: LogId,
    last: Lsn,
    records: Replay,
}

impl ReplaySegment {
    /// Returns the segments of all open WALs in replay order. `heads` holds the first block of each segment, in any
    /// order.
    pub fn plan(heads: Vec<SegmentFile>) -> Vec<ReplaySegment> {
        let mut segments = Vec::new();
        let mut unreadable = Vec::new();
        for head in heads {
            match SegmentHeader::read(&head.bytes) {
                Ok(header) => segments.push(((header.log, header.index), head)),
                Err(_) => unreadable.push(head),
            }
        }
        segments.sort_by_key(|(position, _)| *position);
        let readable = segments.iter().enumerate().map(|(index, ((log, _), head))| {
            let next = segments.get(index + 1).filter(|((other, _), _)| other == log);
            let heads = next.map(|(_, head)| head).into_iter().chain(&unreadable).cloned().collect();
            ReplaySegment { segment: head.id, is_sealed: next.is_some(), heads }
        });
        // Segments with an unreadable header come last, because every record that their batch headers mark as durable
        // must have been replayed by then.
        let last =
            unreadable.iter().map(|head| ReplaySegment { segment: head.id, is_sealed: false, heads: Vec::new() });
        readable.chain(last).collect()
    }

    /// Replays the segment, whose contents are `bytes`. Skips the records up to `positions`, and then advances
    /// `positions` past the replayed ones.
    ///
    /// # Errors
    /// Fails if a durable record is missing, or if the segment has an unsupported format.
    pub fn replay(&self, bytes: Bytes, positions: &mut FlushedPositions) -> Result<Replay, ReplayError> {
        let mut files = vec![SegmentFile { id: self.segment, bytes }];
        files.extend(self.heads.iter().cloned());
        let replayed = replay(&files, positions)?;
        replayed.advance(positions);
        Ok(replayed)
    }
}

impl ReplayBatch {
    /// Splits replayed records into batches that each need about `max_bytes` of memory to recover. Omits the records
    /// that their tree already has, according to `flushed`: the store's positions, not those that
    /// [`ReplaySegment::replay`] has advanced.
    pub fn split(
        replayed: Replay,
        flushed: &FlushedPositions,
        ring: Ring,
        map: TreeMap,
        max_bytes: u64,
    ) -> impl Iterator<Item = ReplayBatch> {
        replayed.logs.into_iter().flat_map(move |(log, records)| {
            let ahead = flushed.trees_ahead(log);
            let mut records = records.into_iter();
            std::iter::from_fn(move || {
                let mut batch = Vec::new();
                let mut bytes = 0;
                let mut spliced = BTreeSet::new();
                let mut last = None;
                for record in records.by_ref() {
                    let lsn = record.raw.lsn;
                    last = Some(lsn);
                    if !is_in_its_tree(&record, &ahead, |decoded| map.tree_of(decoded.partition(ring))) {
                        bytes += (RECORD_OVERHEAD_BYTES * record.raw.keys() + record.raw.expanded_bytes(&mut spliced))
                            as u64;
                        batch.push(record);
                    }
                    // A dedup block is named after its first record. If a batch spanned a tree's position, it could
                    // replace a block that this tree already has.
                    if bytes >= max_bytes || ahead.values().any(|position| *position == lsn) {
                        break;
                    }
                }
                let records = Replay { logs: [(log, batch)].into(), torn_tails: Vec::new() };
                Some(ReplayBatch { log, last: last?, records })
            })
        })
    }

    /// Builds the flush that writes this batch to the LSM tree. The parameters are those of [`recover`].
    ///
    /// # Errors
    /// Fails under the same conditions as [`recover`].
    pub fn recover(
        &self,
        config: RecoveryConfig,
        corrupt: &mut CorruptPartitions,
        read_versions: impl FnMut(&Key) -> Result<Option<Arc<VersionSet>>, Unreadable>,
        read_merkle_tree: impl FnMut(Partition) -> Result<Option<MerkleTree>, Unreadable>,
    ) -> Result<Flush, RecoveryError> {
        // The boot that wrote this WAL had already closed all earlier ones, so this flush closes nothing new.
        let mut flush = recover(&self.records, config, self.log.start, corrupt, read_versions, read_merkle_tree)?;
        flush.set_position(self.log, self.last);
        Ok(flush)
    }
}

/// Returns whether an incomplete flush has written a record to its tree. `ahead` holds the positions of such trees. An
/// undecodable record counts as unflushed, so that [`recover`] reports it.
fn is_in_its_tree(record: &LoggedRecord, ahead: &BTreeMap<TreeId, Lsn>, tree_of: impl Fn(&Record) -> TreeId) -> bool {
    let covers = |position: &Lsn| record.raw.lsn <= *position;
    ahead.values().any(covers)
        && record.raw.decode().is_ok_and(|decoded| ahead.get(&tree_of(&decoded)).is_some_and(covers))
}
