//! The encodings of the four kinds of collection. Each follows [`MARKER`].
//!
//! ```text
//! hash       = a RESP array of bulk strings: each name and its value, in the order of their creation
//! sorted set = "z", count u16 (up to 1,024) | "Z", count u32 (beyond that); each score f64 and member, ascending
//! set        = "s", count u32, each member, in the order of their addition
//! list       = "l", count u32, each element
//! member     = length u8 (below 255), bytes | 255 u8, length u32, bytes
//! element    = member, and its length once more with the parts reversed, so that a list can be read from its end
//! ```
//! Numbers are little-endian. Any other value that begins with [`MARKER`] is reserved for later kinds.

use bytes::{Buf, BufMut};

use crate::limits::MAX_SMALL_ENTRIES;
use crate::types::Value;

/// The start of every value that has a Redis type other than string. No UTF-8 text begins like this.
pub const MARKER: &[u8] = b"\xffsloop";

/// Maximum number of digits of a length in a hash. No value needs more.
const MAX_DIGITS: usize = 8;

/// The byte that announces a length of four bytes.
const LONG: u8 = u8::MAX;

/// A function that consumes an entry.
pub type Take<'a, T> = fn(&mut &'a [u8]) -> Option<T>;

/// The entry of one kind of collection, which determines its encoding.
pub trait Entry<'a>: Copy + PartialEq {
    /// Consumes the last entry, in an encoding that can be read backwards.
    const TAKE_LAST: Option<Take<'a, Self>> = None;

    /// Consumes a header, and returns the number of entries. Returns `None` if it is not one of this kind.
    fn take_header(input: &mut &[u8]) -> Option<usize>;

    /// Appends the header for `len` entries.
    fn put_header(out: &mut Vec<u8>, len: usize);

    /// Consumes one entry. Returns `None` if it is malformed or incomplete.
    fn take(input: &mut &'a [u8]) -> Option<Self>;

    /// Appends the entry.
    fn put(&self, out: &mut Vec<u8>);

    /// Returns the bytes by which commands refer to the entry. Only a list can repeat them.
    fn name(&self) -> &'a [u8];
}

/// The name of a field of a hash, and its value.
pub type Field<'a> = [&'a [u8]; 2];

/// A member of a sorted set. Its score is never NaN.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub struct Scored<'a> {
    /// Determines the order.
    pub score: f64,
    /// Determines the order among equal scores.
    pub member: &'a [u8],
}

/// A member of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member<'a>(pub &'a [u8]);

/// An element of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Element<'a>(pub &'a [u8]);

/// Returns whether a value starts like a hash of more than [`MAX_SMALL_ENTRIES`] fields.
#[inline]
pub fn is_large_hash(value: &Value) -> bool {
    let len = value.as_bytes().strip_prefix(MARKER).and_then(|mut input| Field::take_header(&mut input));
    len.is_some_and(|len| len > MAX_SMALL_ENTRIES)
}

/// Returns whether a value starts like a collection that nodes cannot read before cluster version 6.
pub fn needs_version_6(value: &Value) -> bool {
    matches!(value.as_bytes().strip_prefix(MARKER), Some([b'Z' | b's' | b'l', ..])) || is_large_hash(value)
}

impl<'a> Entry<'a> for Field<'a> {
    fn take_header(input: &mut &[u8]) -> Option<usize> {
        let bulks = take_length(input, b'*')?;
        bulks.is_multiple_of(2).then_some(bulks / 2)
    }

    fn put_header(out: &mut Vec<u8>, len: usize) {
        put_length(out, b'*', 2 * len);
    }

    #[inline(always)]
    fn take(input: &mut &'a [u8]) -> Option<Self> {
        Some([take_bulk(input)?, take_bulk(input)?])
    }

    fn put(&self, out: &mut Vec<u8>) {
        for bulk in self {
            put_length(out, b'$', bulk.len());
            out.extend_from_slice(bulk);
            out.extend_from_slice(b"\r\n");
        }
    }

    #[inline]
    fn name(&self) -> &'a [u8] {
        self[0]
    }
}

impl<'a> Entry<'a> for Scored<'a> {
    fn take_header(input: &mut &[u8]) -> Option<usize> {
        let Some(rest) = input.strip_prefix(b"z") else {
            return take_count(input, b'Z').filter(|len| *len > MAX_SMALL_ENTRIES);
        };
        *input = rest;
        let len = usize::from(input.try_get_u16_le().ok()?);
        (1..=MAX_SMALL_ENTRIES).contains(&len).then_some(len)
    }

    fn put_header(out: &mut Vec<u8>, len: usize) {
        if len > MAX_SMALL_ENTRIES {
            return put_count(out, b'Z', len);
        }
        out.push(b'z');
        out.put_u16_le(len as u16);
    }

    #[inline(always)]
    fn take(input: &mut &'a [u8]) -> Option<Self> {
        let (score, rest) = input.split_first_chunk()?;
        *input = rest;
        let entry = Scored { score: f64::from_le_bytes(*score), member: Member::take(input)?.0 };
        (!entry.score.is_nan()).then_some(entry)
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.put_f64_le(self.score);
        Member(self.member).put(out);
    }

    #[inline]
    fn name(&self) -> &'a [u8] {
        self.member
    }
}

impl<'a> Entry<'a> for Member<'a> {
    fn take_header(input: &mut &[u8]) -> Option<usize> {
        take_count(input, b's')
    }

    fn put_header(out: &mut Vec<u8>, len: usize) {
        put_count(out, b's', len);
    }

    #[inline(always)]
    fn take(input: &mut &'a [u8]) -> Option<Self> {
        let (len, rest) = match **input {
            [len, ref rest @ ..] if len < LONG => (usize::from(len), rest),
            [LONG, a, b, c, d, ref rest @ ..] if u32::from_le_bytes([a, b, c, d]) >= u32::from(LONG) => {
                (u32::from_le_bytes([a, b, c, d]) as usize, rest)
            }
            _ => return None,
        };
        let (bytes, rest) = rest.split_at_checked(len)?;
        *input = rest;
        Some(Member(bytes))
    }

    fn put(&self, out: &mut Vec<u8>) {
        if self.0.len() < LONG.into() {
            out.push(self.0.len() as u8);
        } else {
            out.push(LONG);
            out.put_u32_le(self.0.len() as u32);
        }
        out.extend_from_slice(self.0);
    }

    #[inline]
    fn name(&self) -> &'a [u8] {
        self.0
    }
}

impl<'a> Element<'a> {
    #[inline(always)]
    pub(super) fn take_last(input: &mut &'a [u8]) -> Option<Self> {
        let bytes = match **input {
            [.., a, b, c, d, LONG] => (u32::from_le_bytes([a, b, c, d]) as usize).checked_add(10)?,
            [.., len] => usize::from(len) + 2,
            [] => return None,
        };
        let (rest, mut last) = input.split_at(input.len().checked_sub(bytes)?);
        let element = Element::take(&mut last)?;
        *input = rest;
        last.is_empty().then_some(element)
    }
}

impl<'a> Entry<'a> for Element<'a> {
    const TAKE_LAST: Option<Take<'a, Self>> = Some(Element::take_last);

    fn take_header(input: &mut &[u8]) -> Option<usize> {
        take_count(input, b'l')
    }

    fn put_header(out: &mut Vec<u8>, len: usize) {
        put_count(out, b'l', len);
    }

    #[inline(always)]
    fn take(input: &mut &'a [u8]) -> Option<Self> {
        let is_long = *input.first()? == LONG;
        let Member(bytes) = Member::take(input)?;
        *input = if is_long {
            input.strip_prefix(&(bytes.len() as u32).to_le_bytes())?.strip_prefix(&[LONG])?
        } else {
            input.strip_prefix(&[bytes.len() as u8])?
        };
        Some(Element(bytes))
    }

    fn put(&self, out: &mut Vec<u8>) {
        Member(self.0).put(out);
        if self.0.len() < LONG.into() {
            out.push(self.0.len() as u8);
        } else {
            out.put_u32_le(self.0.len() as u32);
            out.push(LONG);
        }
    }

    #[inline]
    fn name(&self) -> &'a [u8] {
        self.0
    }
}

fn take_count(input: &mut &[u8], tag: u8) -> Option<usize> {
    *input = input.strip_prefix(&[tag])?;
    let len = input.try_get_u32_le().ok()? as usize;
    (len > 0).then_some(len)
}

fn put_count(out: &mut Vec<u8>, tag: u8, len: usize) {
    out.push(tag);
    out.put_u32_le(len as u32);
}

#[inline(always)]
fn take_bulk<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_length(input, b'$')?;
    let (bulk, rest) = input.split_at_checked(len)?;
    *input = rest.strip_prefix(b"\r\n")?;
    Some(bulk)
}

/// Consumes a line of `marker` and a length without leading zeros.
#[inline(always)]
fn take_length(input: &mut &[u8], marker: u8) -> Option<usize> {
    let digit = |byte: u8| usize::from(byte - b'0');
    let (length, bytes) = match **input {
        [first, ..] if first != marker => return None,
        // The loop would take twice as long for short names and values.
        [_, ones @ b'0'..=b'9', b'\r', b'\n', ..] => (digit(ones), 4),
        [_, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => (10 * digit(tens) + digit(ones), 5),
        [_, b'1'..=b'9', ..] => {
            let (mut length, mut end) = (0, 1);
            while let Some(&byte @ b'0'..=b'9') = input.get(end)
                && end <= MAX_DIGITS
            {
                length = 10 * length + digit(byte);
                end += 1;
            }
            input[end..].starts_with(b"\r\n").then_some((length, end + 2))?
        }
        _ => return None,
    };
    *input = &input[bytes..];
    Some(length)
}

fn put_length(out: &mut Vec<u8>, marker: u8, length: usize) {
    out.push(marker);
    out.extend_from_slice(itoa::Buffer::new().format(length).as_bytes());
    out.extend_from_slice(b"\r\n");
}
