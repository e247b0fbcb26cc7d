//! The format of a WAL record, which holds one mutation.
//!
//! ```text
//!  0        4        8          16     17
//! +--------+--------+----------+------+-----------+
//! | length | crc32c | LSN      | kind | payload   |     length = bytes of the payload, never 0
//! +--------+--------+----------+------+-----------+
//!
//! kind 0, batch header: salt u64, boot u64, shard u16, durable LSN u64   starts every write; LSN = the next record's
//! kind 2, full state:   key length u16, key, leaf delta, versions        replaces the key's versions
//! kind 3, delta:        the same                                         is merged into the key's versions
//! kind 4, hint:         key length u16, key, node u64, counted u8        that node lacks the key's versions
//! kind 5, delivered:    key length u16, key, node u64                    the hint for that node was delivered
//! kind 6, drop:         key length u16, key, leaf delta                  the key is removed, without a tombstone
//! kind 7, replaced:     key length u16, key, replacements                these operations on the key were replaced
//! kind 8, ingest:       key length u16, first key, entries               adds keys of one partition that were absent
//! kind 9, acceptor:     partition u16, acceptor record                   replaces the partition's promise and floor
//! kind 10, splice:      as kind 2 with an empty value, splice            replaces a register, and edits its value
//! kind 11, fields:      as kind 2 with the new versions only, splice     replaces the key's versions, and keeps some
//!
//! leaf delta:           digest u64, contents u4, length u4, bytes,       the change to the partition's Merkle tree
//!                       [queued at varint]                               and to its garbage collection queues
//! ```
//! Integers are little-endian. Versions, splices, entries and the other parts are encoded as on the network.
//! `counted` is 1 if the hint counted towards W. Kinds 2, 3 and 6 add 128 if the key only moves between nodes.
//!
//! In a leaf delta, `contents` describes the key before (2 bits) and after (the next 2 bits): 0 absent, 1 a value that
//! never expires, 2 only expiring values, 3 only tombstones, 4 fields that expire together. The upper half of that
//! byte is the length of `bytes`, the zigzag-encoded change in size. If a code has more than 2 bits, another such byte
//! comes first, with the upper bits and a length of 15. `queued at` follows if the previous contents were 2 or more.
//! Without it, most leaf deltas take 10 bytes, and none takes more than 18.
//!
//! The checksum covers the segment's salt, the length, and everything from the LSN on. A batch header repeats the salt
//! and the WAL's id, so that recovery can use it even if the segment header is corrupt.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use sloop_replication::causality::encoding;
use sloop_replication::causality::entries::{EncodedEntry, get_entries, put_entries};
use sloop_replication::causality::{AcceptorRecord, Replacement, Splice, VersionSet};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Append, Hint, Mutation};
use sloop_replication::merkle::{KeyContent, LeafDelta};
use sloop_wire::codec::{put_bytes16, put_varint};
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{CoreId, Key, NodeId, WallTime};
use sloop_wire::{DecodeError, Reader};

use super::segment::SegmentSalt;

const RECORD_HEADER_BYTES: usize = 17;
const BATCH_HEADER_PAYLOAD_BYTES: usize = 26;

/// Encoded size of a batch header, in bytes.
pub const BATCH_HEADER_BYTES: usize = RECORD_HEADER_BYTES + BATCH_HEADER_PAYLOAD_BYTES;

const BATCH_HEADER: u8 = 0;
const FULL_STATE: u8 = 2;
pub(crate) const DELTA: u8 = 3;
pub(crate) const HINT: u8 = 4;
pub(crate) const DELIVERED: u8 = 5;
pub(crate) const DROP: u8 = 6;
const REPLACED: u8 = 7;
const INGEST: u8 = 8;
const ACCEPTOR: u8 = 9;
const SPLICE: u8 = 10;
const FIELD_SPLICE: u8 = 11;

/// The flag in a record's kind that keeps it out of the change log.
const TRANSFER: u8 = 128;

/// A decoded WAL record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// New versions of a key.
    Versions {
        /// The key.
        key: Key,
        /// The incoming versions.
        versions: VersionSet,
        /// Whether `versions` is the key's full state, rather than a delta to merge into it.
        is_full_state: bool,
        /// The change to the partition's Merkle tree.
        leaf_delta: LeafDelta,
    },
    /// The new versions of a key, which build on the previous ones.
    Spliced {
        /// The key.
        key: Key,
        /// The versions without what the splice builds.
        stripped: VersionSet,
        /// Builds the rest.
        splice: Splice,
        /// The change to the partition's Merkle tree.
        leaf_delta: LeafDelta,
    },
    /// Keys of one partition that were absent, and were added in bulk.
    Ingest {
        /// The first key.
        key: Key,
        /// All keys, with their full state.
        entries: Vec<(Key, VersionSet)>,
    },
    /// The key was removed from this node, without leaving a tombstone.
    Drop {
        /// The key.
        key: Key,
        /// The change to the partition's Merkle tree.
        leaf_delta: LeafDelta,
    },
    /// Operations on the key were replaced.
    Replaced {
        /// The key.
        key: Key,
        /// The operations.
        replaced: Vec<Replacement>,
    },
    /// A hint that another node lacks the key's versions.
    Hint {
        /// The key.
        key: Key,
        /// The target node, and whether the hint counted towards W.
        hint: Hint,
    },
    /// A hint was delivered.
    Delivered {
        /// The key.
        key: Key,
        /// The node that received the versions.
        target: NodeId,
    },
    /// The new acceptor record of a partition.
    Acceptor(Partition, AcceptorRecord),
}

impl Record {
    /// Returns the partition that the record changes.
    pub fn partition(&self, ring: Ring) -> Partition {
        match self {
            Record::Versions { key, .. }
            | Record::Spliced { key, .. }
            | Record::Ingest { key, .. }
            | Record::Drop { key, .. }
            | Record::Replaced { key, .. }
            | Record::Hint { key, .. }
            | Record::Delivered { key, .. } => ring.partition(key),
            Record::Acceptor(partition, _) => *partition,
        }
    }
}

/// A record whose checksum is valid but whose payload has not been decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawRecord {
    /// The log sequence number.
    pub lsn: Lsn,
    /// The record type.
    pub kind: u8,
    /// The encoded contents.
    pub payload: Bytes,
}

/// The header at the start of every group commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The salt of the segment that contains this header.
    pub salt: SegmentSalt,
    /// The WAL that the segment belongs to.
    pub log: LogId,
    /// The LSN of the first record in the batch.
    pub first_lsn: Lsn,
    /// The highest LSN that was known to be durable when the batch was written.
    pub durable_lsn: Lsn,
}

impl BatchHeader {
    /// Appends the encoded header to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        put_record(out, self.salt, self.first_lsn, BATCH_HEADER, |out| {
            out.put_u64_le(self.salt.0);
            out.put_u64_le(self.log.start);
            out.put_u16_le(self.log.core.0);
            out.put_u64_le(self.durable_lsn.0);
        });
    }

    /// Decodes the header at the start of `bytes`. Returns `None` if it is invalid or has a different salt.
    pub fn read(bytes: &[u8], salt: SegmentSalt) -> Option<BatchHeader> {
        BatchHeader::read_with_any_salt(bytes).filter(|batch_header| batch_header.salt == salt)
    }

    /// Decodes a header regardless of its salt. This is less trustworthy than [`BatchHeader::read`], because a client
    /// can write a value that looks like a header.
    pub fn read_with_any_salt(bytes: &[u8]) -> Option<BatchHeader> {
        // The length field is not trusted: these bytes can be part of a value.
        let bytes = bytes.get(..BATCH_HEADER_BYTES)?;
        let payload = &bytes[RECORD_HEADER_BYTES..];
        let salt = SegmentSalt(u64::from_le_bytes(*payload.first_chunk()?));
        let (lsn, kind, length) = verify(bytes, salt)?;
        if kind != BATCH_HEADER || length != BATCH_HEADER_PAYLOAD_BYTES {
            return None;
        }
        let mut rest = &payload[8..];
        let start = rest.get_u64_le();
        let core = CoreId(rest.get_u16_le());
        Some(BatchHeader { salt, log: LogId { start, core }, first_lsn: lsn, durable_lsn: Lsn(rest.get_u64_le()) })
    }
}

impl RawRecord {
    /// Reads the record at `offset`. Returns `None` if its checksum is wrong, or if it is a batch header.
    pub fn read(bytes: &Bytes, offset: usize, salt: SegmentSalt) -> Option<RawRecord> {
        let (lsn, kind, length) = verify(bytes.get(offset..)?, salt)?;
        let payload = bytes.slice(offset + RECORD_HEADER_BYTES..offset + RECORD_HEADER_BYTES + length);
        if kind == BATCH_HEADER { None } else { Some(RawRecord { lsn, kind, payload }) }
    }

    /// Returns the encoded size of the record, in bytes.
    pub fn bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.payload.len()
    }

    /// Returns the size of the record together with the bytes that it takes from a previous value. Those count only if
    /// its key is new to `spliced`, because each value of a key replaces the last in memory.
    pub fn expanded_bytes(&self, spliced: &mut BTreeSet<Key>) -> usize {
        if matches!(self.kind & !TRANSFER, SPLICE | FIELD_SPLICE)
            && let Ok(Record::Spliced { key, splice, .. }) = self.decode()
            && spliced.insert(key)
        {
            return self.bytes() + splice.kept_bytes();
        }
        self.bytes()
    }

    /// Returns whether the record only moves its key between nodes.
    pub fn is_transfer(&self) -> bool {
        self.kind & TRANSFER != 0
    }

    /// Returns the number of keys that the record changes, which is 1 except for a transferred page.
    pub fn keys(&self) -> usize {
        if self.kind & !TRANSFER == INGEST
            && let Ok(Record::Ingest { entries, .. }) = self.decode()
        {
            return entries.len();
        }
        1
    }

    /// Decodes the payload.
    ///
    /// # Errors
    /// Fails if the payload is invalid. Since its checksum matched, an incompatible version of sloop must have written
    /// it.
    pub fn decode(&self) -> Result<Record, DecodeError> {
        // A large value keeps its whole segment in memory, but the segment stays there until it is flushed anyway.
        let mut reader = Reader::shared(&self.payload);
        if self.kind == ACCEPTOR {
            let record = Record::Acceptor(reader.partition()?, encoding::get_acceptor(&mut reader)?);
            return reader.finish().map(|()| record);
        }
        let key = Key::new(reader.bytes16("key", MAX_KEY_BYTES)?)?;
        let record = match self.kind & !TRANSFER {
            kind @ (FULL_STATE | DELTA) => get_versions_record(&mut reader, key, kind == FULL_STATE)?,
            kind @ (SPLICE | FIELD_SPLICE) => {
                let (leaf_delta, stripped) = (get_leaf_delta(&mut reader)?, encoding::get_versions(&mut reader)?);
                let splice = if kind == SPLICE { Splice::get(&mut reader)? } else { Splice::get_fields(&mut reader)? };
                Record::Spliced { key, stripped, splice, leaf_delta }
            }
            HINT => {
                let target = NodeId(reader.u64("target")?);
                Record::Hint { key, hint: Hint { target, counted: reader.flag("counted")? } }
            }
            DELIVERED => Record::Delivered { key, target: NodeId(reader.u64("target")?) },
            DROP => Record::Drop { key, leaf_delta: get_leaf_delta(&mut reader)? },
            REPLACED => Record::Replaced { key, replaced: encoding::get_replacements(&mut reader)? },
            INGEST => {
                let entries = get_entries(&mut reader)?.iter().map(EncodedEntry::decode).collect::<Result<_, _>>()?;
                Record::Ingest { key, entries }
            }
            kind => {
                return Err(DecodeError::UnknownTag { what: "record kind", tag: kind.into() });
            }
        };
        reader.finish()?;
        Ok(record)
    }
}

fn get_versions_record(from: &mut Reader, key: Key, is_full_state: bool) -> Result<Record, DecodeError> {
    let leaf_delta = get_leaf_delta(from)?;
    let versions = encoding::get_versions(from)?;
    Ok(Record::Versions { key, versions, is_full_state, leaf_delta })
}

fn get_leaf_delta(from: &mut Reader) -> Result<LeafDelta, DecodeError> {
    let digest = from.u64("digest of a leaf delta")?;
    let mut head = from.u8("contents of a leaf delta")?;
    let mut high_bits = 0;
    if head >> 4 == WIDE_CONTENTS {
        high_bits = head;
        head = from.u8("contents of a leaf delta")?;
    }
    let before = content(head & 3 | (high_bits & 3) << 2)?;
    let after = content(head >> 2 & 3 | high_bits & 12)?;
    let length = usize::from(head >> 4);
    if length > 8 {
        return Err(DecodeError::UnknownTag { what: "length of a leaf delta", tag: length as u64 });
    }
    let mut bytes = 0;
    for i in 0..length {
        bytes |= u64::from(from.u8("bytes of a leaf delta")?) << (8 * i);
    }
    let bytes = (bytes >> 1).cast_signed() ^ -(bytes & 1).cast_signed();
    let queued_at = WallTime(if before.queue().is_some() { from.varint("queue time of a leaf delta")? } else { 0 });
    Ok(LeafDelta { digest, before, after, bytes, queued_at })
}

/// The key contents, indexed by their code.
const CONTENTS: [KeyContent; 5] = [
    KeyContent::Absent,
    KeyContent::Permanent,
    KeyContent::Expiring,
    KeyContent::Tombstones,
    KeyContent::ExpiringFields,
];

/// The invalid length that marks a byte with the upper bits of the contents.
const WIDE_CONTENTS: u8 = 15;

fn content(code: u8) -> Result<KeyContent, DecodeError> {
    let unknown = DecodeError::UnknownTag { what: "contents of a leaf delta", tag: code.into() };
    CONTENTS.get(usize::from(code)).copied().ok_or(unknown)
}

fn content_bits(content: KeyContent) -> u8 {
    CONTENTS.iter().position(|other| *other == content).expect("every kind of content has a code") as u8
}

fn put_leaf_delta(out: &mut Vec<u8>, LeafDelta { digest, before, after, bytes, queued_at }: LeafDelta) {
    let bytes = (bytes.cast_unsigned() << 1) ^ (bytes >> 63).cast_unsigned();
    let length = 8 - bytes.leading_zeros() / 8;
    out.put_u64_le(digest);
    let (old, new) = (content_bits(before), content_bits(after));
    if old > 3 || new > 3 {
        out.put_u8(old >> 2 | new & 12 | WIDE_CONTENTS << 4);
    }
    out.put_u8(old & 3 | (new & 3) << 2 | (length as u8) << 4);
    out.put_uint_le(bytes, length as usize);
    if before.queue().is_some() {
        put_varint(out, queued_at.0);
    }
}

/// Appends an encoded record to `out`.
pub fn put_append(out: &mut Vec<u8>, salt: SegmentSalt, append: &Append) {
    let flag = if append.is_transfer() { TRANSFER } else { 0 };
    put_record(out, salt, append.lsn, kind(append) | flag, |out| {
        match append.mutation {
            Mutation::Acceptor(partition, _) => out.put_u16_le(partition.0),
            _ => put_bytes16(out, append.key.as_bytes()),
        }
        match &append.mutation {
            Mutation::Merge { incoming, splice: Some(splice), leaf_delta, .. } => {
                put_leaf_delta(out, *leaf_delta);
                encoding::put_versions(out, &splice.strip(incoming));
                splice.put(out);
            }
            Mutation::Merge { incoming, leaf_delta, .. } => {
                put_leaf_delta(out, *leaf_delta);
                encoding::put_versions(out, incoming);
            }
            Mutation::Ingest(ingest) => put_entries(out, ingest.run.entries()),
            Mutation::Remove { leaf_delta, .. } => put_leaf_delta(out, *leaf_delta),
            Mutation::Replaced(replaced) => encoding::put_replacements(out, replaced),
            Mutation::Hint(Hint { target, counted }) => {
                out.put_u64_le(target.0);
                out.put_u8(u8::from(*counted));
            }
            Mutation::HintDelivered { target } => out.put_u64_le(target.0),
            Mutation::Acceptor(_, record) => encoding::put_acceptor(out, *record),
        }
    });
}

fn kind(append: &Append) -> u8 {
    match &append.mutation {
        Mutation::Merge { splice: Some(splice), .. } if splice.is_of_fields() => FIELD_SPLICE,
        Mutation::Merge { splice: Some(_), .. } => SPLICE,
        Mutation::Merge { .. } if append.needs_earlier_records() => DELTA,
        Mutation::Merge { .. } => FULL_STATE,
        Mutation::Ingest(_) => INGEST,
        Mutation::Remove { .. } => DROP,
        Mutation::Replaced(_) => REPLACED,
        Mutation::Hint(_) => HINT,
        Mutation::HintDelivered { .. } => DELIVERED,
        Mutation::Acceptor(..) => ACCEPTOR,
    }
}

fn put_record(out: &mut Vec<u8>, salt: SegmentSalt, lsn: Lsn, kind: u8, payload: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.put_u64_le(0);
    out.put_u64_le(lsn.0);
    out.put_u8(kind);
    payload(out);
    let length = u32::try_from(out.len() - start - RECORD_HEADER_BYTES).expect("a record is smaller than 4 GiB");
    let checksum = checksum(salt, length, &out[start + 8..]);
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    out[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
}

/// Verifies a record's checksum, and returns its LSN, kind and payload length.
fn verify(mut bytes: &[u8], salt: SegmentSalt) -> Option<(Lsn, u8, usize)> {
    let length = bytes.try_get_u32_le().ok().filter(|&length| length != 0)?;
    let found = bytes.try_get_u32_le().ok()?;
    let covered = bytes.get(..usize::try_from(length).ok()?.checked_add(RECORD_HEADER_BYTES - 8)?)?;
    if checksum(salt, length, covered) != found {
        return None;
    }
    let lsn = bytes.get_u64_le();
    // LSNs start at 1, and no WAL reaches the maximum.
    if lsn == 0 || lsn == u64::MAX {
        return None;
    }
    Some((Lsn(lsn), bytes.get_u8(), length as usize))
}

fn checksum(salt: SegmentSalt, length: u32, covered: &[u8]) -> u32 {
    let head = u128::from(salt.0) | u128::from(length) << 64;
    crc32c::crc32c_append(crc32c::crc32c(&head.to_le_bytes()[..12]), covered)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sloop_replication::causality::{OperationHash, VersionSet};
    use sloop_wire::types::{ActorId, Dot};

    use super::*;
    use crate::fixtures::{TestShard, acceptor, key, log_id, merge, versions_of};

    const SALT: SegmentSalt = SegmentSalt(0x0807_0605_0403_0201);

    fn batch_header() -> BatchHeader {
        BatchHeader { salt: SALT, log: log_id(3), first_lsn: Lsn(5), durable_lsn: Lsn(4) }
    }

    fn encoded(append: &Append) -> Bytes {
        let mut bytes = Vec::new();
        put_append(&mut bytes, SALT, append);
        bytes.into()
    }

    fn replacement() -> Replacement {
        Replacement { operation: OperationHash(7), logical_time: 5, by: Dot { actor: ActorId(3), counter: 4 } }
    }

    #[test]
    fn transfer_is_marked_in_the_kind() {
        let leaf_delta = LeafDelta::default();
        let append = TestShard::new().append("k", Mutation::Remove { leaf_delta, is_transfer: true });
        let raw = RawRecord::read(&encoded(&append), 0, SALT).unwrap();
        assert_eq!((raw.kind, raw.is_transfer()), (134, true));
        assert_eq!(raw.decode().unwrap(), Record::Drop { key: key("k"), leaf_delta });
    }

    #[test]
    fn splice_matches_golden_bytes() {
        let (base, next) = (crate::fixtures::register(1, "abcd"), crate::fixtures::register(2, "abcde"));
        let append = TestShard::new().append("k", crate::fixtures::spliced("k", &base, &next));
        let raw = RawRecord::read(&encoded(&append), 0, SALT).unwrap();
        let spliced = &mut BTreeSet::new();
        assert_eq!((raw.kind, raw.expanded_bytes(spliced)), (10, raw.bytes() + 4));
        assert_eq!(raw.expanded_bytes(spliced), raw.bytes());
        let register = format!("0100 6b 4c5b32e03e6bae37 15 02 02 0000000000000000 02 21 09 {}", "00".repeat(23));
        let splice = "21d25bbb34e75c4a 2d659eee5851c655 02 01 04 00 00 01 65";
        assert_eq!(hex::encode(&raw.payload), format!("{register} {splice}").replace(' ', ""));
    }

    #[test]
    fn records_match_golden_bytes() {
        let mut header_bytes = Vec::new();
        batch_header().put(&mut header_bytes);
        let mut shard = TestShard::new();
        let put = shard.put_with_id("k", b"v", &VersionSet::default(), "op");
        let sibling = shard.put_sibling("k", b"w", &versions_of(&put));
        let target = NodeId(SALT.0);
        let counted = true;
        let leaf_delta = LeafDelta {
            digest: 5,
            before: KeyContent::Tombstones,
            after: KeyContent::Absent,
            bytes: -0x0102,
            queued_at: WallTime(9),
        };
        shard.append("k", Mutation::HintDelivered { target: NodeId(1) });
        let hint = Mutation::Hint(Hint { target, counted });
        let others = [
            hint,
            Mutation::HintDelivered { target },
            Mutation::Remove { leaf_delta, is_transfer: false },
            Mutation::Replaced(vec![replacement()]),
        ]
        .map(|mutation| shard.append("k", mutation));
        let records = [&put, &sibling].into_iter().chain(&others).map(|append| hex::encode(encoded(append)));
        let found: Vec<String> = std::iter::once(hex::encode(&header_bytes)).chain(records).collect();

        let [dot, next] = ["0100000000000000 01", "0100000000000000 02"];
        let versions = format!("0100 6b a15f201ef382cbea 14 98 02 {dot} 05 09 01 0200 6f70 0700000000000000 01 76");
        let delta = format!("0100 6b 50979826af2ce176 15 62 03 01 {dot} 01 00 {next} 01 09 02 01 77");
        let replacement = "0700000000000000 0500000000000000 0300000000000000 0400000000000000";
        let expected = [
            "1a000000 7fd07973 0500000000000000 00 0102030405060708 0300000000000000 0000 0400000000000000",
            &format!("28000000 90b6b09b 0100000000000000 02 {versions}"),
            &format!("28000000 70805fd2 0200000000000000 03 {delta}"),
            "0c000000 4141cf2a 0400000000000000 04 0100 6b 0102030405060708 01",
            "0b000000 3c29202f 0500000000000000 05 0100 6b 0102030405060708",
            "0f000000 dbf95deb 0600000000000000 06 0100 6b 0500000000000000 23 0302 09",
            &format!("27000000 cc668b7b 0700000000000000 07 0100 6b 01000000 {replacement}"),
        ];
        assert_eq!(found, expected.map(|record| record.replace(' ', "")));
    }

    #[test]
    fn record_is_valid_only_with_its_salt() {
        let append = TestShard::new().put_with_id("k", b"value", &VersionSet::default(), "op");
        let bytes = encoded(&append);

        let raw = RawRecord::read(&bytes, 0, SALT).unwrap();
        assert_eq!((raw.lsn, raw.bytes()), (Lsn(1), bytes.len()));
        let leaf_delta = append.mutation.leaf_delta().unwrap();
        let expected = Record::Versions {
            key: key("k"),
            versions: VersionSet::clone(&versions_of(&append)),
            is_full_state: true,
            leaf_delta,
        };
        assert_eq!(raw.decode(), Ok(expected));
        assert_eq!(RawRecord::read(&bytes, 0, SegmentSalt(7)), None);
    }

    #[test]
    fn any_flipped_bit_invalidates_record() {
        let bytes = encoded(&TestShard::new().insert("k", b"value"));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(RawRecord::read(&flipped.into(), 0, SALT), None, "bit {bit}");
        }
    }

    #[test]
    fn record_kind_distinguishes_full_state_from_delta() {
        let mut shard = TestShard::new();
        let is_full_state = |append: &Append| RawRecord::read(&encoded(append), 0, SALT).unwrap().kind == FULL_STATE;

        let first = shard.insert("k", b"1");
        let sibling = shard.put_sibling("k", b"2", &versions_of(&first));
        let overwrite = shard.put("k", b"3", &versions_of(&sibling));
        assert_eq!([&first, &sibling, &overwrite].map(is_full_state), [true, false, true]);

        // A replica may have more versions than the coordinator did, so the write alone is not its full state.
        let remote = merge("k", None, versions_of(&first), versions_of(&sibling));
        assert!(!is_full_state(&Append { mutation: remote, ..first }));
    }

    fn read(mutation: Mutation) -> Record {
        let bytes = encoded(&Append { lsn: Lsn(9), key: key("k"), mutation });
        RawRecord::read(&bytes, 0, SALT).unwrap().decode().unwrap()
    }

    #[test]
    fn delta_is_logged_unmerged() {
        let mut shard = TestShard::new();
        let incoming = versions_of(&shard.insert("k", b"1"));
        let current = versions_of(&shard.insert("k", b"2"));
        let merged = merge("k", Some(&current), Arc::clone(&incoming), Arc::new(current.join(&incoming)));
        let versions = VersionSet::clone(&incoming);
        let leaf_delta = merged.leaf_delta().unwrap();
        assert_eq!(read(merged), Record::Versions { key: key("k"), versions, is_full_state: false, leaf_delta });
    }

    #[test]
    fn hint_and_dedup_records_round_trip() {
        let target = NodeId(7);
        for counted in [false, true] {
            let hint = Hint { target, counted };
            assert_eq!(read(Mutation::Hint(hint)), Record::Hint { key: key("k"), hint });
        }
        let (partition, record) = (Partition(300), acceptor(1_000));
        assert_eq!(read(Mutation::Acceptor(partition, record)), Record::Acceptor(partition, record));
        assert_eq!(read(Mutation::HintDelivered { target }), Record::Delivered { key: key("k"), target });
        let replaced = vec![replacement(); 2];
        assert_eq!(read(Mutation::Replaced(replaced.clone())), Record::Replaced { key: key("k"), replaced });
    }

    #[test]
    fn leaf_deltas_round_trip_and_are_compact() {
        for bytes in [0, 1, -1, 63, -64, 64, 255, -256, 1 << 20, i64::from(u32::MAX), i64::MAX, i64::MIN] {
            for (before, after) in CONTENTS.into_iter().flat_map(|before| CONTENTS.map(|after| (before, after))) {
                let (queued_at, time_bytes) = if before.queue().is_some() { (1 << 41, 6) } else { (0, 0) };
                let leaf_delta =
                    LeafDelta { digest: u64::MAX - 5, before, after, bytes, queued_at: WallTime(queued_at) };
                let removal = Mutation::Remove { leaf_delta, is_transfer: false };
                assert_eq!(read(removal), Record::Drop { key: key("k"), leaf_delta });
                let mut encoded = Vec::new();
                put_leaf_delta(&mut encoded, leaf_delta);
                let length =
                    encoded.len() - time_bytes - usize::from([before, after].contains(&KeyContent::ExpiringFields));
                assert!(length <= 17);
                assert!(length <= 10 || !(-128..128).contains(&bytes), "{bytes} takes {length}");
            }
        }
        for head in [0x90, 0xe0, 0xff] {
            let invalid = [&[0; 8][..], &[head], &[0; 16]].concat();
            assert!(
                matches!(get_leaf_delta(&mut Reader::new(&invalid)), Err(DecodeError::UnknownTag { .. })),
                "{head}"
            );
        }
    }

    #[test]
    fn batch_headers_and_records_are_distinct() {
        let mut bytes = Vec::new();
        batch_header().put(&mut bytes);
        assert_eq!(bytes.len(), BATCH_HEADER_BYTES);
        assert_eq!(BatchHeader::read(&bytes, SALT), Some(batch_header()));
        assert_eq!(BatchHeader::read(&bytes, SegmentSalt(7)), None);
        assert_eq!(BatchHeader::read_with_any_salt(&bytes), Some(batch_header()));
        assert_eq!(RawRecord::read(&bytes.into(), 0, SALT), None);

        let record = encoded(&TestShard::new().insert("k", b"value"));
        assert_eq!(BatchHeader::read_with_any_salt(&record), None);
    }

    #[test]
    fn unknown_record_kind_is_reported() {
        let mut bytes = Vec::new();
        put_record(&mut bytes, SALT, Lsn(1), 99, |out| out.extend_from_slice(b"\x01\x00k"));
        let raw = RawRecord::read(&bytes.into(), 0, SALT).unwrap();
        assert_eq!(raw.decode().unwrap_err().to_string(), "record kind: unknown tag 99");
    }
}
