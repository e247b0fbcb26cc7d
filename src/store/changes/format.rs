//! The format of a segment of the change log: a header, and then blocks.
//!
//! ```text
//! frame  = crc32c u32, length u32, payload of that length
//! header = frame of: format u8 (1), created_at u64, the end of the previous segment (a position)
//! block  = frame of: time varint, count varint, marks (core varint, boot varint, LSN varint), keys
//! key    = length varint, bytes
//! ```
//! The checksum also covers the frame's own position, so a frame is valid nowhere else. A *mark* says that the log has
//! the keys of a core's WAL up to that record. The first block of a segment has the marks of all cores.

use std::collections::BTreeMap;

use bytes::BufMut;
use sloop_replication::changes::LogPosition;
use sloop_replication::ids::Lsn;
use sloop_wire::Reader;
use sloop_wire::codec::put_varint;
use sloop_wire::types::{CoreId, WallTime};

const FORMAT: u8 = 1;
const FRAME_HEADER_BYTES: usize = 8;

/// An upper bound on the size of a segment's header.
pub(super) const MAX_HEADER_BYTES: usize = 64;

/// For each core, the boot of a WAL and a record in it.
pub(super) type Marks = BTreeMap<CoreId, (u64, Lsn)>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    /// The node's wall clock when it created the segment.
    pub(super) created_at: WallTime,
    /// The position that this segment continues.
    pub(super) previous: LogPosition,
}

pub(super) struct Block<'a> {
    pub(super) time: WallTime,
    pub(super) marks: Marks,
    pub(super) keys: Keys<'a>,
}

/// An iterator over encoded keys.
pub(super) struct Keys<'a>(Reader<'a>);

impl<'a> Keys<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Keys<'a> {
        Keys(Reader::new(bytes))
    }
}

impl<'a> Iterator for Keys<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let length = self.0.varint("key").ok()?;
        self.0.take("key", usize::try_from(length).ok()?).ok()
    }
}

#[inline]
pub(super) fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    put_varint(out, key.len() as u64);
    out.extend_from_slice(key);
}

/// Appends the header of the segment that starts at `start`.
pub(super) fn put_header(out: &mut Vec<u8>, start: LogPosition, header: Header) {
    put_frame(out, start, |out| {
        out.put_u8(FORMAT);
        out.put_u64_le(header.created_at.0);
        header.previous.put(out);
    });
}

/// Decodes a header, and returns it with its size.
pub(super) fn get_header(bytes: &[u8], start: LogPosition) -> Option<(Header, usize)> {
    let (mut from, size) = get_frame(bytes, start)?;
    if from.u8("format").ok()? != FORMAT {
        return None;
    }
    let created_at = WallTime(from.u64("time").ok()?);
    Some((Header { created_at, previous: LogPosition::get(&mut from).ok()? }, size))
}

/// Appends the block that will be stored at `start`.
pub(super) fn put_block(out: &mut Vec<u8>, start: LogPosition, time: WallTime, marks: &Marks, keys: &[u8]) {
    put_frame(out, start, |out| {
        put_varint(out, time.0);
        put_varint(out, marks.len() as u64);
        for (core, (boot, lsn)) in marks {
            for number in [core.0.into(), *boot, lsn.0] {
                put_varint(out, number);
            }
        }
        out.extend_from_slice(keys);
    });
}

/// Decodes the block that was read from `start`, and returns it with its size. Returns `None` if the block is corrupt
/// or incomplete.
pub(super) fn get_block(bytes: &[u8], start: LogPosition) -> Option<(Block<'_>, usize)> {
    let (mut from, size) = get_frame(bytes, start)?;
    let mut number = || from.varint("block").ok();
    let time = WallTime(number()?);
    let mut marks = Marks::new();
    for _ in 0..number()? {
        marks.insert(CoreId(u16::try_from(number()?).ok()?), (number()?, Lsn(number()?)));
    }
    Some((Block { time, marks, keys: Keys(from) }, size))
}

fn put_frame(out: &mut Vec<u8>, start: LogPosition, put_payload: impl FnOnce(&mut Vec<u8>)) {
    let offset = out.len();
    out.put_bytes(0, FRAME_HEADER_BYTES);
    put_payload(out);
    let (header, payload) = out[offset..].split_at_mut(FRAME_HEADER_BYTES);
    header[..4].copy_from_slice(&checksum(start, payload).to_le_bytes());
    header[4..].copy_from_slice(&(payload.len() as u32).to_le_bytes());
}

fn get_frame(bytes: &[u8], start: LogPosition) -> Option<(Reader<'_>, usize)> {
    let mut from = Reader::new(bytes);
    let found = from.u32("checksum").ok()?;
    let payload = from.bytes32("payload", usize::MAX).ok()?;
    (found == checksum(start, payload)).then(|| (Reader::new(payload), FRAME_HEADER_BYTES + payload.len()))
}

fn checksum(start: LogPosition, payload: &[u8]) -> u32 {
    let position = [start.segment.boot, start.segment.index, start.offset].map(u64::to_le_bytes);
    crc32c::crc32c_append(crc32c::crc32c(position.as_flattened()), payload)
}
