//! Positions in a node's change log, and the reads of it that nodes request from each other.

use bytes::{BufMut, Bytes};
use sloop_wire::codec::{Reader, Result, put_varint};
use sloop_wire::types::{Key, WallTime};

/// The name of a segment of a change log. Names ascend, and a data directory never uses one twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The boot that has created the segment, counted from 1.
    pub boot: u64,
    /// Counts the segments of that boot.
    pub index: u64,
}

/// A position between two blocks of a change log. The default precedes the first write of a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// The segment.
    pub segment: SegmentName,
    /// The offset in the segment, in bytes.
    pub offset: u64,
}

impl LogPosition {
    /// Encodes the position as three varints.
    pub fn put(self, out: &mut impl BufMut) {
        for number in [self.segment.boot, self.segment.index, self.offset] {
            put_varint(out, number);
        }
    }

    /// Decodes a position.
    ///
    /// # Errors
    /// If the input does not start with three varints.
    pub fn get(from: &mut Reader) -> Result<LogPosition> {
        let segment = SegmentName { boot: from.varint("boot")?, index: from.varint("segment")? };
        Ok(LogPosition { segment, offset: from.varint("offset")? })
    }
}

/// A read of a change log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogQuery {
    /// Only keys that start with this prefix are returned.
    pub prefix: Bytes,
    /// Where the read starts, or `None` for the end of the log.
    pub from: Option<LogPosition>,
    /// The read ends with the block that brings its keys to this size.
    pub max_bytes: u32,
}

/// The result of a [`LogQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogPage {
    /// Whether the log lacks some of what followed the requested position.
    pub is_lost: bool,
    /// The position before the first block.
    pub start: LogPosition,
    /// The blocks that have matching keys, followed by the last one that was read.
    pub blocks: Vec<LogBlock>,
    /// Whether the log continues after the last block.
    pub has_more: bool,
    /// If it does, the position at which it ends. This needs cluster version 6.
    pub end: Option<LogPosition>,
}

impl LogPage {
    /// Returns the position at which the log ended when the page was read, if that is known.
    pub fn log_end(&self) -> Option<LogPosition> {
        if self.has_more { self.end } else { Some(self.blocks.last().map_or(self.start, |last| last.end)) }
    }
}

/// The matching keys of a few consecutive group commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBlock {
    /// The cluster time of the last commit. It only serves to align the pages of several nodes.
    pub time: WallTime,
    /// The position after the block.
    pub end: LogPosition,
    /// The keys, with duplicates.
    pub keys: Vec<Key>,
}
