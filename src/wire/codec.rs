//! Encoding primitives: a bounds-checked [`Reader`], and encoders for integers, lists and common fields.

use bytes::{BufMut, Bytes};

use crate::limits::{MAX_CONTEXT_BYTES, MAX_FIELD_NAME_BYTES, MAX_KEY_BYTES, MAX_PARTITIONS};
use crate::message::Field;
use crate::ring::Partition;
use crate::types::{ActorId, Dot, Key, LengthError, OperationId, Value};

/// Why input cannot be decoded. `what` names the field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum DecodeError {
    /// The input ends too early.
    #[error("{what}: {needed} bytes expected, {left} found")]
    Truncated { what: &'static str, needed: usize, left: usize },
    /// The input continues after the end of the message.
    #[error("{left} extra bytes at the end")]
    Trailing { left: usize },
    /// A length or count exceeds its limit.
    #[error("{what}: {found} exceeds the limit of {max}")]
    TooLong { what: &'static str, found: usize, max: usize },
    /// A tag that this version does not know.
    #[error("{what}: unknown tag {tag}")]
    UnknownTag { what: &'static str, tag: u64 },
    /// The other side does not speak sloop's protocol. `found` holds the first four bytes that it sent, padded with
    /// zeros.
    #[error("not a sloop handshake: {}", describe_magic(found))]
    BadMagic { found: [u8; 4] },
    /// A key, value or operation id is too short or too long.
    #[error(transparent)]
    Length(#[from] LengthError),
    /// Text is not UTF-8.
    #[error("{what} is not UTF-8")]
    InvalidUtf8 { what: &'static str },
    /// The versions of a key are inconsistent.
    #[error("versions of a key: {0}")]
    InvalidVersionSet(#[from] InvalidVersionSet),
    /// A layout is invalid.
    #[error("layout: {0}")]
    InvalidLayout(#[from] crate::ring::InvalidLayout),
}

/// Names the protocol of a reply that begins with these bytes, if it is that of a node's other ports.
fn describe_magic(found: &[u8; 4]) -> String {
    match found {
        [b'-', ..] => "this port speaks the Redis protocol".to_owned(),
        b"HTTP" => "this port speaks HTTP".to_owned(),
        _ => format!("it begins with \"{}\" where \"SLOP\" was expected", found.escape_ascii()),
    }
}

/// A decoded version set violates its invariants, so the input is corrupt. Nothing was merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidVersionSet {
    /// Two versions are out of order, or one occurs twice.
    #[error("version {0} is out of order")]
    Unsorted(Dot),
    /// The causal history does not include the dot of a version.
    #[error("version {0} is not in the key's causal history")]
    Uncovered(Dot),
    /// A version is present although the causal history records its operation as replaced.
    #[error("version {0} belongs to an operation that was replaced, according to the key's causal history")]
    Replaced(Dot),
    /// The version of a linearizable key is not the only one.
    #[error("version {0} belongs to a linearizable key, and cannot have siblings")]
    RegisterWithSiblings(Dot),
    /// The store has the versions of a large key, but not their values.
    #[error("their values are missing")]
    MissingValues,
}

/// Result of a decoder.
pub type Result<T> = std::result::Result<T, DecodeError>;

/// Fields up to this size in bytes are always copied out of the receive buffer, which is cheaper than sharing it.
pub const MAX_COPIED_BYTES: usize = 16 * 1024;

/// The wire value for "no staleness bound is known".
pub(crate) const UNKNOWN_STALENESS: u32 = u32::MAX;

/// The `max` for a count that is bounded only by the length of the input. A key's versions and history use it: merges
/// cannot be rejected, so any other limit would let a node store data that it cannot read back.
pub const UNLIMITED: usize = usize::MAX;

/// A cursor that decodes a byte slice. Fields borrow from the input until [`Reader::to_bytes`] detaches them.
///
/// Every method fails with [`DecodeError::Truncated`] if too few bytes are left. Lengths and counts above their limit
/// are [`DecodeError::TooLong`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reader<'a> {
    rest: &'a [u8],
    /// The reference-counted buffer behind `rest`, if large fields may share it.
    buffer: Option<&'a Bytes>,
}

impl<'a> Reader<'a> {
    /// Creates a reader that copies every field that outlives the input.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes, buffer: None }
    }

    /// Creates a reader whose large fields may share the buffer instead of being copied.
    pub fn shared(bytes: &'a Bytes) -> Reader<'a> {
        Reader { rest: bytes, buffer: Some(bytes) }
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads a u8.
    #[inline]
    pub fn u8(&mut self, what: &'static str) -> Result<u8> {
        Ok(u8::from_le_bytes(self.array(what)?))
    }

    /// Reads a u16.
    pub fn u16(&mut self, what: &'static str) -> Result<u16> {
        Ok(u16::from_le_bytes(self.array(what)?))
    }

    /// Reads a u32.
    pub fn u32(&mut self, what: &'static str) -> Result<u32> {
        Ok(u32::from_le_bytes(self.array(what)?))
    }

    /// Reads a u64.
    #[inline]
    pub fn u64(&mut self, what: &'static str) -> Result<u64> {
        Ok(u64::from_le_bytes(self.array(what)?))
    }

    /// Reads a u128.
    pub fn u128(&mut self, what: &'static str) -> Result<u128> {
        Ok(u128::from_le_bytes(self.array(what)?))
    }

    /// Reads exactly `length` bytes.
    #[inline]
    pub fn take(&mut self, what: &'static str, length: usize) -> Result<&'a [u8]> {
        let Some((taken, rest)) = self.rest.split_at_checked(length) else {
            return Err(self.truncated(what, length));
        };
        self.rest = rest;
        Ok(taken)
    }

    /// Reads a byte string with a u16 length prefix, which must not exceed `max`.
    pub fn bytes16(&mut self, what: &'static str, max: usize) -> Result<&'a [u8]> {
        let length = usize::from(self.u16(what)?);
        self.bounded(what, length, max)
    }

    /// Reads a byte string with a u32 length prefix, which must not exceed `max`.
    #[inline]
    pub fn bytes32(&mut self, what: &'static str, max: usize) -> Result<&'a [u8]> {
        let length = self.u32(what)? as usize;
        self.bounded(what, length, max)
    }

    /// Reads a UTF-8 string with a u16 length prefix, which must not exceed `max`.
    pub fn text(&mut self, what: &'static str, max: usize) -> Result<String> {
        self.str(what, max).map(str::to_owned)
    }

    /// Like [`Reader::text`], without a copy.
    pub fn str(&mut self, what: &'static str, max: usize) -> Result<&'a str> {
        str::from_utf8(self.bytes16(what, max)?).map_err(|_| DecodeError::InvalidUtf8 { what })
    }

    /// Converts a field that was read into owned bytes. The field is copied unless it is large and makes up at least
    /// half of a shared buffer, so it never pins more than twice its own size in memory.
    #[inline]
    pub fn to_bytes(&self, part: &'a [u8]) -> Bytes {
        match self.buffer {
            Some(buffer) if part.len() > MAX_COPIED_BYTES && part.len() >= buffer.len() / 2 => buffer.slice_ref(part),
            _ => Bytes::copy_from_slice(part),
        }
    }

    /// Reads a LEB128 integer of 1 to 10 bytes ([`put_varint`]).
    ///
    /// # Errors
    /// [`DecodeError::Truncated`], or [`DecodeError::UnknownTag`] for a number above 64 bits.
    #[inline(always)]
    pub fn varint(&mut self, what: &'static str) -> Result<u64> {
        const HIGH_BITS: u64 = 0x8080_8080_8080_8080;
        if let [byte @ 0..0x80, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(u64::from(*byte));
        }
        let Some(bytes) = self.rest.first_chunk() else { return self.varint_bytewise(what) };
        let word = u64::from_le_bytes(*bytes);
        let last_bytes = !word & HIGH_BITS;
        if last_bytes == 0 {
            return self.varint_bytewise(what);
        }
        self.rest = &self.rest[last_bytes.trailing_zeros() as usize / 8 + 1..];
        // Drop the bytes after the last one, and close the gaps between the groups of 7, then 14, then 28 bits.
        let mut number = word & (last_bytes ^ (last_bytes - 1));
        number = (number & 0x007f_007f_007f_007f) | ((number & 0x7f00_7f00_7f00_7f00) >> 1);
        number = (number & 0x0000_3fff_0000_3fff) | ((number & 0x3fff_0000_3fff_0000) >> 2);
        Ok((number & 0x0fff_ffff) | ((number >> 32) << 28))
    }

    /// Reads a varint that has more than 8 bytes, or is close to the end of the input.
    fn varint_bytewise(&mut self, what: &'static str) -> Result<u64> {
        let mut number = 0;
        for (i, &byte) in self.rest.iter().enumerate() {
            // The tenth byte has room for one bit, and is the last one.
            if i == 9 && byte > 1 {
                return Err(unknown_tag(what, byte));
            }
            number |= u64::from(byte & 0x7f) << (7 * i);
            if byte < 0x80 {
                self.rest = &self.rest[i + 1..];
                return Ok(number);
            }
        }
        Err(DecodeError::Truncated { what, needed: 1, left: 0 })
    }

    /// Reads a u32 count of items. The count must not exceed `max`, and at least `min_item_bytes` of input must remain
    /// for each item.
    pub fn count(&mut self, what: &'static str, max: usize, min_item_bytes: usize) -> Result<usize> {
        let found = self.u32(what)?;
        self.checked_count(what, found.into(), max, min_item_bytes)
    }

    /// Like [`Reader::count`], for a count that [`put_varint`] has encoded.
    ///
    /// # Errors
    /// Fails like [`Reader::count`] or [`Reader::varint`].
    #[inline(always)]
    pub fn varint_count(&mut self, what: &'static str, max: usize, min_item_bytes: usize) -> Result<usize> {
        let found = self.varint(what)?;
        self.checked_count(what, found, max, min_item_bytes)
    }

    /// Validates a count that the caller has decoded, as [`Reader::count`] does.
    #[inline]
    pub fn checked_count(&self, what: &'static str, found: u64, max: usize, min_item_bytes: usize) -> Result<usize> {
        let found = usize::try_from(found).unwrap_or(usize::MAX);
        if found > max {
            return Err(DecodeError::TooLong { what, found, max });
        }
        let needed = found.saturating_mul(min_item_bytes);
        if needed <= self.rest.len() { Ok(found) } else { Err(self.truncated(what, needed)) }
    }

    /// Reads a u32 count of items ([`count`](Reader::count)), and the items.
    pub fn list<T, C: FromIterator<T>>(
        &mut self,
        what: &'static str,
        max: usize,
        min_item_bytes: usize,
        mut get: impl FnMut(&mut Reader<'a>) -> Result<T>,
    ) -> Result<C> {
        let count = self.count(what, max, min_item_bytes)?;
        (0..count).map(|_| get(self)).collect()
    }

    /// Reads a u8 that is 0 or 1.
    pub fn flag(&mut self, what: &'static str) -> Result<bool> {
        Ok(self.flags(what, 1)? == 1)
    }

    /// Reads a byte of flags, and rejects bits outside `known`.
    pub fn flags(&mut self, what: &'static str, known: u8) -> Result<u8> {
        let flags = self.u8(what)?;
        if flags & !known == 0 { Ok(flags) } else { Err(unknown_tag(what, flags)) }
    }

    /// Reads a flag, and a field if the flag is set.
    pub fn option<T>(
        &mut self,
        what: &'static str,
        get: impl FnOnce(&mut Reader<'a>) -> Result<T>,
    ) -> Result<Option<T>> {
        if self.flag(what)? { get(self).map(Some) } else { Ok(None) }
    }

    /// Reads an enum variant that [`put_variant`] has encoded as its index in `all`.
    pub fn variant<T: Copy>(&mut self, what: &'static str, all: &[T]) -> Result<T> {
        let tag = self.u8(what)?;
        all.get(usize::from(tag)).copied().ok_or(unknown_tag(what, tag))
    }

    /// Reads a key. The length is checked by `Key` itself, so that the error states the key size limits.
    pub fn key(&mut self) -> Result<Key> {
        Ok(Key::new(self.bytes16("key", usize::from(u16::MAX))?)?)
    }

    pub(crate) fn key_or_none(&mut self) -> Result<Option<Key>> {
        let key = self.bytes16("key", MAX_KEY_BYTES)?;
        if key.is_empty() { Ok(None) } else { Ok(Some(Key::new(key)?)) }
    }

    pub(crate) fn value(&mut self) -> Result<Value> {
        let value = self.bytes32("value", usize::MAX)?;
        Ok(Value::new(self.to_bytes(value))?)
    }

    pub(crate) fn context(&mut self) -> Result<Bytes> {
        let context = self.bytes32("context", MAX_CONTEXT_BYTES)?;
        Ok(self.to_bytes(context))
    }

    pub(crate) fn operation(&mut self) -> Result<Option<OperationId>> {
        let id = self.bytes16("operation id", usize::from(u16::MAX))?;
        if id.is_empty() { Ok(None) } else { Ok(Some(OperationId::new(id)?)) }
    }

    /// Reads a partition number, which must be below [`MAX_PARTITIONS`].
    pub fn partition(&mut self) -> Result<Partition> {
        let partition = self.u16("partition")?;
        if partition < MAX_PARTITIONS { Ok(Partition(partition)) } else { Err(unknown_tag("partition", partition)) }
    }

    /// Checks that all input has been consumed.
    ///
    /// # Errors
    /// [`DecodeError::Trailing`].
    #[inline]
    pub fn finish(&self) -> Result<()> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Trailing { left: self.rest.len() }) }
    }

    /// Reads exactly `N` bytes.
    pub fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N]> {
        let Some((taken, rest)) = self.rest.split_first_chunk() else {
            return Err(self.truncated(what, N));
        };
        self.rest = rest;
        Ok(*taken)
    }

    fn bounded(&mut self, what: &'static str, length: usize, max: usize) -> Result<&'a [u8]> {
        if length > max {
            return Err(DecodeError::TooLong { what, found: length, max });
        }
        self.take(what, length)
    }

    fn truncated(&self, what: &'static str, needed: usize) -> DecodeError {
        DecodeError::Truncated { what, needed, left: self.rest.len() }
    }
}

/// Returns a [`DecodeError::UnknownTag`].
pub fn unknown_tag(what: &'static str, tag: impl Into<u64>) -> DecodeError {
    DecodeError::UnknownTag { what, tag: tag.into() }
}

/// Encodes a byte string with a u16 length prefix. Panics if the length does not fit.
pub fn put_bytes16(out: &mut impl BufMut, bytes: &[u8]) {
    out.put_u16_le(u16::try_from(bytes.len()).expect("the type allows less than 65,536 bytes"));
    out.put_slice(bytes);
}

/// Encodes a string with a u16 length prefix, truncated to `max` bytes at a character boundary.
pub fn put_text(out: &mut impl BufMut, text: &str, max: usize) {
    put_bytes16(out, &text.as_bytes()[..text.floor_char_boundary(max)]);
}

/// Encodes a byte string with a u32 length prefix. Panics if the length does not fit.
pub fn put_bytes32(out: &mut impl BufMut, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.put_slice(bytes);
}

/// Encodes a LEB128 integer: 7 bits per byte, least significant first.
pub fn put_varint(out: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

/// Encodes a u32 count.
pub fn put_count(out: &mut impl BufMut, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("there are less than 2^32 items"));
}

/// Encodes u64 values without a count.
pub fn put_u64s(out: &mut impl BufMut, numbers: &[u64]) {
    for &number in numbers {
        out.put_u64_le(number);
    }
}

/// Encodes a u32 count, and the items.
pub fn put_list<B: BufMut, T>(out: &mut B, items: impl ExactSizeIterator<Item = T>, mut put: impl FnMut(&mut B, T)) {
    put_count(out, items.len());
    for item in items {
        put(out, item);
    }
}

/// Encodes a flag, and the field if there is one.
pub fn put_option<B: BufMut, T>(out: &mut B, field: Option<T>, put: impl FnOnce(&mut B, T)) {
    out.put_u8(u8::from(field.is_some()));
    if let Some(field) = field {
        put(out, field);
    }
}

/// Encodes an enum variant as its index in `all`.
pub fn put_variant<T: PartialEq>(out: &mut impl BufMut, all: &[T], value: T) {
    let (tag, _) = (0..).zip(all).find(|(_, variant)| **variant == value).expect("`all` lists every variant");
    out.put_u8(tag);
}

/// Returns `flag` if `is_set`, and 0 otherwise.
pub fn flag(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}

/// Encodes a key.
pub fn put_key(out: &mut impl BufMut, key: &Key) {
    put_bytes16(out, key.as_bytes());
}

/// Encodes an optional key. Keys are never empty, so length 0 means `None`.
pub(crate) fn put_key_or_none(out: &mut impl BufMut, key: Option<&Key>) {
    put_bytes16(out, key.map_or(&[], Key::as_bytes));
}

/// Encodes an optional operation id. Length 0 means `None`.
pub(crate) fn put_operation(out: &mut impl BufMut, operation: Option<&OperationId>) {
    put_bytes16(out, operation.map_or(&[], OperationId::as_bytes));
}

/// Size of an encoded dot in bytes.
pub const DOT_BYTES: usize = 16;

/// Encodes a dot in its fixed-width form of 16 bytes. Stored versions use a shorter one.
pub fn put_dot(out: &mut impl BufMut, dot: Dot) {
    put_u64s(out, &[dot.actor.0, dot.counter]);
}

/// Decodes a dot.
pub fn get_dot(from: &mut Reader) -> Result<Dot> {
    Ok(Dot { actor: ActorId(from.u64("actor")?), counter: from.u64("counter")? })
}

/// Encodes the kind and the name of a field, or its absence.
pub fn put_field(out: &mut impl BufMut, field: Option<&Field>) {
    out.put_u8(field.map_or(0, |field| 1 + u8::from(field.is_counter)));
    if let Some(field) = field {
        put_bytes16(out, field.name.as_bytes());
    }
}

/// Returns the number of bytes that [`put_field`] writes.
pub fn field_bytes(field: Option<&Field>) -> usize {
    1 + field.map_or(0, |field| 2 + field.name.len())
}

/// Decodes the result of [`put_field`].
pub fn get_field(from: &mut Reader) -> Result<Option<Field>> {
    let Some(is_counter) = from.variant("kind of field", &[None, Some(false), Some(true)])? else { return Ok(None) };
    Ok(Some(Field { name: from.str("field name", MAX_FIELD_NAME_BYTES)?.into(), is_counter }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_varint_does_not_depend_on_what_follows() {
        for shift in 0..u64::BITS {
            for number in [1 << shift, u64::MAX >> shift, 0x9e37_79b9_7f4a_7c15 >> shift] {
                for following in [&[][..], &[0; 3], &[0; 8], &[0x7f; 8], &[0xff; 8]] {
                    let mut bytes = vec![];
                    put_varint(&mut bytes, number);
                    bytes.extend_from_slice(following);
                    let mut reader = Reader::new(&bytes);
                    assert_eq!((reader.varint("number"), reader.remaining()), (Ok(number), following.len()));
                }
            }
        }
    }

    #[test]
    fn a_varint_has_at_most_64_bits() {
        let read = |bytes: &[u8]| Reader::new(bytes).varint("number");
        for number in [0, 127, 128, u64::MAX >> 1, u64::MAX] {
            let mut bytes = vec![];
            put_varint(&mut bytes, number);
            assert_eq!(read(&bytes), Ok(number));
            assert!(matches!(read(&bytes[..bytes.len() - 1]), Err(DecodeError::Truncated { .. })));
        }
        for last in [2, 0x80] {
            assert_eq!(read(&[&[0xff; 9][..], &[last, 0]].concat()), Err(unknown_tag("number", last)));
        }
    }
}
