//! The format of a WAL segment: one file, which starts with a header block.
//!
//! ```text
//!  0        8      12     14     16     24      32      40      48      56       64      68         4096
//! +--------+------+------+------+------+-------+-------+-------+-------+--------+-------+----------+--------------
//! | magic  |format| shard| zero | salt | boot  | index | first | bytes |durable | crc32c| zeros .. | writes ..
//! +--------+------+------+------+------+-------+-------+-------+-------+--------+-------+----------+--------------
//! ```
//! Integers are little-endian. Segment files are recycled, and get a new header each time, which is written together
//! with the first records. The header's fields fit into one sector, so a torn write leaves either the old header or the
//! new one.
//!
//! Each use of a file has a new random salt, which is part of every record's checksum. Stale records from an earlier
//! use therefore never pass their checksum.

use std::fmt;

use bytes::{Buf, BufMut};
use sloop_replication::ids::{LogId, Lsn};
use sloop_wire::types::CoreId;

/// The alignment of WAL writes, in bytes. Direct I/O requires the device's block size, and 4 KiB is the largest in
/// common use.
pub const BLOCK: usize = 4_096;

/// Minimum size of a segment, in bytes: its header and one block of records.
pub const MIN_SEGMENT_BYTES: u64 = 2 * BLOCK as u64;

const MAGIC: [u8; 8] = *b"sloopwal";
pub(super) const FORMAT: u32 = 1;
const FIELDS_BYTES: usize = 64;

/// A segment's number, which determines its file name. It is unique across all shards of a node, and never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u32);

/// The random value that distinguishes one use of a segment file from earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentSalt(pub u64);

/// A new or recycled segment file that is ready to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpareSegment {
    /// The segment's id.
    pub id: SegmentId,
    /// The size in bytes, a multiple of [`BLOCK`].
    pub bytes: u64,
}

/// The header of a segment, which describes its current use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The salt for the checksums of all records in the segment.
    pub salt: SegmentSalt,
    /// The WAL that the segment belongs to.
    pub log: LogId,
    /// The segment's position within the WAL, starting at 0.
    pub index: u64,
    /// The LSN of the first record.
    pub first_lsn: Lsn,
    /// The size of the segment, in bytes.
    pub bytes: u64,
    /// The highest LSN that was known to be durable when the segment was started.
    pub durable_lsn: Lsn,
}

/// The reason why a file does not start with a valid segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// The block is all zeros, so the file was never used.
    Blank,
    /// The header has this unsupported format version.
    Format(u32),
    /// The magic number or the checksum is wrong.
    Corrupt,
}

impl SegmentId {
    /// Parses a segment's file name. Returns `None` for any other name.
    pub fn from_file_name(name: &str) -> Option<SegmentId> {
        let digits = name.strip_suffix(".seg")?;
        let id = SegmentId(digits.parse().ok()?);
        (id.to_string() == name).then_some(id)
    }
}

/// Formats the segment's file name.
impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08}.seg", self.0)
    }
}

impl SpareSegment {
    /// Creates a spare segment from a file of this size. Returns `None` if the file is too small.
    pub fn new(id: SegmentId, file_bytes: u64) -> Option<SpareSegment> {
        let bytes = file_bytes - file_bytes % BLOCK as u64;
        (bytes >= MIN_SEGMENT_BYTES).then_some(SpareSegment { id, bytes })
    }
}

impl SegmentHeader {
    /// Appends the encoded header to `out`, padded with zeros to a whole block.
    pub fn put(&self, out: &mut Vec<u8>) {
        let header_start = out.len();
        out.put_slice(&MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u16_le(self.log.core.0);
        out.put_u16_le(0);
        out.put_u64_le(self.salt.0);
        out.put_u64_le(self.log.start);
        out.put_u64_le(self.index);
        out.put_u64_le(self.first_lsn.0);
        out.put_u64_le(self.bytes);
        out.put_u64_le(self.durable_lsn.0);
        out.put_u32_le(crc32c::crc32c(&out[header_start..]));
        out.resize(header_start + BLOCK, 0);
    }

    /// Decodes the header at the start of a segment.
    ///
    /// # Errors
    /// Fails if the block is blank, corrupt, or in an unsupported format.
    pub fn read(segment: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let block = &segment[..segment.len().min(BLOCK)];
        if block.iter().all(|&byte| byte == 0) {
            return Err(HeaderError::Blank);
        }
        let (fields, rest) = block.split_at_checked(FIELDS_BYTES).ok_or(HeaderError::Corrupt)?;
        let crc = rest.first_chunk::<4>().ok_or(HeaderError::Corrupt)?;
        let mut rest = fields.strip_prefix(&MAGIC).ok_or(HeaderError::Corrupt)?;
        if crc32c::crc32c(fields) != u32::from_le_bytes(*crc) {
            return Err(HeaderError::Corrupt);
        }
        match rest.get_u32_le() {
            FORMAT => {}
            format => return Err(HeaderError::Format(format)),
        }
        let core = CoreId(rest.get_u16_le());
        rest.advance(2);
        let salt = SegmentSalt(rest.get_u64_le());
        let start = rest.get_u64_le();
        Ok(SegmentHeader {
            salt,
            log: LogId { start, core },
            index: rest.get_u64_le(),
            first_lsn: Lsn(rest.get_u64_le()),
            bytes: rest.get_u64_le(),
            durable_lsn: Lsn(rest.get_u64_le()),
        })
    }
}

/// Rounds a length up to whole blocks.
pub(super) fn align(length: usize) -> usize {
    length.next_multiple_of(BLOCK)
}

const _: () = assert!(FIELDS_BYTES + 4 <= 512);

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        let log = LogId { start: 3, core: CoreId(258) };
        SegmentHeader {
            salt: SegmentSalt(0x0807_0605_0403_0201),
            log,
            index: 4,
            first_lsn: Lsn(5),
            bytes: 65_536,
            durable_lsn: Lsn(6),
        }
    }

    fn block() -> Vec<u8> {
        let mut block = Vec::new();
        header().put(&mut block);
        block
    }

    #[test]
    fn header_matches_golden_bytes() {
        let expected = "736c6f6f7077616c 01000000 0201 0000 0102030405060708 0300000000000000 0400000000000000 \
                        0500000000000000 0000010000000000 0600000000000000"
            .replace(' ', "");
        assert_eq!(hex::encode(&block()[..64]), expected);
        assert_eq!(hex::encode(&block()[64..68]), "3cf1d799");
        assert_eq!(block()[68..], [0; BLOCK - 68]);
        assert_eq!(SegmentHeader::read(&block()), Ok(header()));
    }

    #[test]
    fn any_flipped_bit_invalidates_header() {
        for bit in 0..68 * 8 {
            let mut block = block();
            block[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::read(&block), Err(HeaderError::Corrupt), "bit {bit}");
        }
    }

    #[test]
    fn blank_short_and_newer_headers_are_distinguished() {
        assert_eq!(SegmentHeader::read(&[]), Err(HeaderError::Blank));
        assert_eq!(SegmentHeader::read(&[0; BLOCK]), Err(HeaderError::Blank));
        assert_eq!(SegmentHeader::read(&block()[..60]), Err(HeaderError::Corrupt));
        let mut newer = block();
        newer[8] = 3;
        let crc = crc32c::crc32c(&newer[..64]).to_le_bytes();
        newer[64..68].copy_from_slice(&crc);
        assert_eq!(SegmentHeader::read(&newer), Err(HeaderError::Format(3)));
    }

    #[test]
    fn file_name_round_trips() {
        assert_eq!(SegmentId(17).to_string(), "00000017.seg");
        assert_eq!(SegmentId::from_file_name("00000017.seg"), Some(SegmentId(17)));
        for other in ["17.seg", "00000017.sst", "+0000017.seg", "0000001x.seg", ""] {
            assert_eq!(SegmentId::from_file_name(other), None, "{other}");
        }
    }

    #[test]
    fn spare_has_at_least_two_whole_blocks() {
        let spare = |bytes| SpareSegment::new(SegmentId(1), bytes).map(|spare| spare.bytes);
        assert_eq!(spare(8_191), None);
        assert_eq!(spare(12_287), Some(8_192));
    }
}
