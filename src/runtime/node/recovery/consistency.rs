//! Finds the files of a data directory that are missing, or older than the others.

use sloop_replication::ids::{LogId, Lsn};
use sloop_store::FlushedPositions;
use sloop_store::wal::SegmentFile;
use sloop_store::wal::segment::SegmentHeader;
use sloop_wire::types::CoreId;

use crate::data_dir::corruption::Corruption;
use crate::data_dir::{DataDir, DataDirError, cluster_file, wal_ends, wal_heads};
use crate::node::config::Mismatch;

/// Compares the files of a directory with each other, given the first blocks of the segments of its `open` WALs, and
/// the positions at which those end.
pub(super) fn find_mismatch(
    data_dir: &DataDir,
    open: &[SegmentFile],
    log_ends: &FlushedPositions,
    corruption: &Corruption,
) -> Result<Option<Mismatch>, DataDirError> {
    let boot_count = data_dir.identity.boot_count;
    // The next WAL would count as closed from the start, and its actors would repeat their dots.
    if boot_count < log_ends.closed_below {
        return Ok(Some(Mismatch::StaleFile { file: "node", start: log_ends.closed_below, known: boot_count }));
    }

    // A boot writes no record before it is in the member table on disk.
    let last_writer = log_ends.by_shard.values().filter(|(_, lsn)| *lsn > Lsn(0)).map(|(start, _)| *start).max();
    let state = cluster_file::read(data_dir.path())?;
    let known = state.and_then(|state| Some(state.members.get(state.me)?.boot.count));
    if let Some((start, known)) = last_writer.zip(known)
        && known < start
    {
        return Ok(Some(Mismatch::StaleFile { file: "cluster", start, known }));
    }

    for (core, state) in (0..).map(CoreId).zip(data_dir.shutdown_state().unwrap_or_default()) {
        let log = LogId { start: boot_count, core };
        let found = log_ends.position(log);
        if found < state.last_lsn && !log_ends.is_closed(log) {
            return Ok(Some(Mismatch::TruncatedLog { log, found, last: state.last_lsn }));
        }
    }

    let newest_segment = |log: LogId| {
        let headers = open.iter().filter_map(|segment| Some((SegmentHeader::read(&segment.bytes).ok()?, segment.id)));
        headers.filter(|(header, _)| header.log == log).map(|(header, id)| (header.index, id)).max()
    };
    for SegmentHeader { log, index, .. } in wal_heads::read(&data_dir.wal_heads_path())? {
        if !log_ends.is_closed(log) && newest_segment(log).is_none_or(|(newest, _)| newest < index) {
            return Ok(Some(Mismatch::MissingHead { log }));
        }
    }

    for (core, durable) in (0..).map(CoreId).zip(wal_ends::read(data_dir)?) {
        let log = LogId { start: boot_count, core };
        let found = log_ends.position(log);
        if found < durable && !log_ends.is_closed(log) {
            return Ok(Some(match newest_segment(log) {
                Some((_, segment)) => Mismatch::LostTail { log, segment, found, durable },
                None => Mismatch::MissingHead { log },
            }));
        }
    }

    Ok(corruption.is_stale(data_dir.path()).then_some(Mismatch::UnrecordedDamage))
}
