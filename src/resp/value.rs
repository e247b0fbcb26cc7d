//! Stores the Redis types in sloop values.
//!
//! ```text
//! hash       = as in `sloop_wire::message::hash`
//! sorted set = MARKER, "z", the number of entries (u16), the entries in ascending order
//! entry      = score (f64), length (u8, or 255 and a u32), member
//! string     = its bytes, after another MARKER if they begin with one
//! ```
//! Numbers are little-endian. Any other value that begins with MARKER is reserved for later types, and cannot be read
//! as one of these.

use bytes::{Buf, BufMut, Bytes};
use sloop_wire::limits::{MAX_HASH_FIELDS, MAX_VALUE_BYTES};
pub(crate) use sloop_wire::message::hash::Hash;
use sloop_wire::message::hash::{self, Field, MARKER};
use sloop_wire::types::Value;

use crate::database::too_long;
use crate::elements::{Element, Elements};
use crate::error::Error;

/// Maximum number of fields in a hash, or of members in a sorted set.
const MAX_ELEMENTS: usize = MAX_HASH_FIELDS;

/// Entries with different members, in ascending order.
pub(crate) type SortedSet<'a> = Vec<Entry<'a>>;

/// A member of a sorted set. Its score is never NaN.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(crate) struct Entry<'a> {
    pub(crate) score: f64,
    pub(crate) member: &'a [u8],
}

impl<'a> Element<'a> for Field<'a> {
    #[inline]
    fn parse(input: &mut &'a [u8]) -> Option<Self> {
        hash::take_field(input)
    }

    fn name(&self) -> &'a [u8] {
        self[0]
    }
}

impl<'a> Element<'a> for Entry<'a> {
    #[inline]
    fn parse(input: &mut &'a [u8]) -> Option<Self> {
        let ([score @ .., len], rest) = input.split_first_chunk::<9>()?;
        *input = rest;
        let len = if *len == u8::MAX { input.try_get_u32_le().ok()? as usize } else { usize::from(*len) };
        let entry = Entry { score: f64::from_le_bytes(*score), member: input.split_off(..len)? };
        (!entry.score.is_nan()).then_some(entry)
    }

    fn name(&self) -> &'a [u8] {
        self.member
    }
}

/// The Redis type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// Plain bytes.
    String,
    /// Fields with values.
    Hash,
    /// Members in the order of their scores.
    SortedSet,
}

impl ValueType {
    /// Returns the type of a stored value.
    #[inline]
    pub fn of(value: &Value) -> ValueType {
        match value.as_bytes().strip_prefix(MARKER) {
            Some([b'*', ..]) => ValueType::Hash,
            Some([b'z', ..]) => ValueType::SortedSet,
            _ => ValueType::String,
        }
    }

    /// Checks the number of elements in a hash or a sorted set, or in a command on one.
    ///
    /// # Errors
    /// If there are too many.
    pub fn check_len(self, len: usize) -> Result<(), Error> {
        if len <= MAX_ELEMENTS {
            return Ok(());
        }
        let (name, elements) = if self == ValueType::Hash { ("hash", "fields") } else { ("sorted set", "members") };
        Err(Error::unsupported(format!(
            "a {name} can have at most {MAX_ELEMENTS} {elements}, because each write copies all of them"
        )))
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::Hash => "hash",
            ValueType::SortedSet => "zset",
        }
    }
}

#[inline]
pub(crate) fn decode_string(value: &Value) -> Result<&[u8], Error> {
    match value.as_bytes().strip_prefix(MARKER) {
        Some(escaped) if escaped.starts_with(MARKER) => Ok(escaped),
        Some(_) => Err(Error::WRONG_TYPE),
        None => Ok(value.as_bytes()),
    }
}

/// Checks that [`encode_string`] will succeed.
#[inline]
pub(crate) fn check_string(text: &[u8]) -> Result<(), Error> {
    let max = MAX_VALUE_BYTES - if text.starts_with(MARKER) { MARKER.len() } else { 0 };
    if text.len() > max { Err(too_long("value", text.len(), max)) } else { Ok(()) }
}

#[inline]
pub(crate) fn encode_string(text: &[u8]) -> Result<Value, Error> {
    check_string(text)?;
    let bytes = if text.starts_with(MARKER) { [MARKER, text].concat().into() } else { Bytes::copy_from_slice(text) };
    Ok(Value::new(bytes).expect("the length was checked"))
}

/// Like [`encode_string`], but copies the text only if it has to be escaped.
pub(crate) fn encode_owned_string(text: Vec<u8>) -> Result<Value, Error> {
    if text.starts_with(MARKER) {
        return encode_string(&text);
    }
    check_string(&text)?;
    Ok(Value::new(text).expect("the length was checked"))
}

/// Returns the fields of a hash, which is empty if its key has no value.
pub(crate) fn hash_fields(value: Option<&Value>) -> Result<Elements<'_, Field<'_>>, Error> {
    let Some(value) = value else { return Ok(Elements::new(&[], 0)) };
    let (len, input) = hash::split_header(value).ok_or(Error::WRONG_TYPE)?;
    Ok(Elements::new(input, len))
}

pub(crate) fn decode_hash(value: Option<&Value>) -> Result<Hash<'_>, Error> {
    hash::decode(value).map_err(|_| Error::WRONG_TYPE)
}

pub(crate) fn encode_hash(hash: &Hash) -> Result<Value, Error> {
    ValueType::Hash.check_len(hash.len())?;
    hash::encode(hash).map_err(|_| too_long("hash", hash::encoded_bytes(hash), MAX_VALUE_BYTES))
}

/// Returns the entries of a sorted set, which is empty if its key has no value.
pub(crate) fn sorted_set_entries(value: Option<&Value>) -> Result<Elements<'_, Entry<'_>>, Error> {
    let Some(value) = value else { return Ok(Elements::new(&[], 0)) };
    let Some([b'z', low, high, input @ ..]) = value.as_bytes().strip_prefix(MARKER) else {
        return Err(Error::WRONG_TYPE);
    };
    let count = usize::from(u16::from_le_bytes([*low, *high]));
    if (1..=MAX_ELEMENTS).contains(&count) { Ok(Elements::new(input, count)) } else { Err(Error::WRONG_TYPE) }
}

pub(crate) fn decode_sorted_set(value: Option<&Value>) -> Result<SortedSet<'_>, Error> {
    let set = sorted_set_entries(value)?.decode()?;
    if set.is_sorted_by(|a, b| a < b) { Ok(set) } else { Err(Error::WRONG_TYPE) }
}

pub(crate) fn encode_sorted_set(set: &[Entry]) -> Result<Value, Error> {
    ValueType::SortedSet.check_len(set.len())?;
    let is_long = |entry: &Entry| entry.member.len() >= u8::MAX.into();
    let entry_bytes = |entry: &Entry| entry.member.len() + if is_long(entry) { 13 } else { 9 };
    let bytes = MARKER.len() + 3 + set.iter().map(entry_bytes).sum::<usize>();
    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(MARKER);
    out.push(b'z');
    out.put_u16_le(set.len() as u16);
    for entry in set {
        out.extend_from_slice(&entry.score.to_le_bytes());
        if is_long(entry) {
            out.push(u8::MAX);
            out.put_u32_le(entry.member.len() as u32);
        } else {
            out.push(entry.member.len() as u8);
        }
        out.extend_from_slice(entry.member);
    }
    Value::new(Bytes::from(out)).map_err(|_| too_long("sorted set", bytes, MAX_VALUE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(bytes: &[u8]) -> Value {
        Value::new(Bytes::copy_from_slice(bytes)).unwrap()
    }

    #[test]
    fn lookups_find_only_whole_fields() {
        let long = [b'x'; 100];
        let hash: Hash = vec![[b"a", b"b"], [b"", b"\r\n$1\r\nb\r\n$1\r\nc"], [&long, b""], [b"b", &long]];
        let value = encode_hash(&hash).unwrap();
        let fields = hash_fields(Some(&value)).unwrap();
        for (position, field) in hash.iter().enumerate() {
            assert_eq!(fields.clone().get(field[0]), Ok(Some((position, *field))));
        }
        assert_eq!(fields.clone().get(b"c"), Ok(None));
        let names = crate::Args::new(b"b c a b", 4);
        assert_eq!(fields.get_many(names), Ok(vec![Some(hash[3]), None, Some(hash[0]), Some(hash[3])]));
    }

    #[test]
    fn truncated_hash_is_rejected() {
        let value = encode_hash(&vec![[b"a", &[b'x'; 10]], [b"b", &[b'y'; 100]]]).unwrap();
        for end in 0..value.len() {
            let value = stored(&value.as_bytes()[..end]);
            assert_eq!(decode_hash(Some(&value)), Err(Error::WRONG_TYPE));
            assert_eq!(hash_fields(Some(&value)).and_then(|fields| fields.get(b"b")), Err(Error::WRONG_TYPE));
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        assert_eq!(encode_hash(&vec![[b"f", b"v"]]).unwrap().as_bytes(), b"\xffsloop*2\r\n$1\r\nf\r\n$1\r\nv\r\n");
        assert_eq!(encode_string(b"\xffsloop!").unwrap().as_bytes(), b"\xffsloop\xffsloop!");
    }

    #[test]
    fn sorted_set_matches_golden_bytes() {
        let long = [b'x'; 255];
        let set = [Entry { score: -2.0, member: b"a" }, Entry { score: 1.5, member: &long }];
        let golden = [b"\xffsloopz\x02\0\0\0\0\0\0\0\0\xc0\x01a\0\0\0\0\0\0\xf8\x3f\xff\xff\0\0\0", &long[..]].concat();
        let value = encode_sorted_set(&set).unwrap();
        assert_eq!(value.as_bytes(), golden);
        assert_eq!(decode_sorted_set(Some(&value)).unwrap(), set);
        assert!((MARKER.len()..golden.len()).all(|end| decode_sorted_set(Some(&stored(&golden[..end]))).is_err()));
    }

    #[test]
    fn sorted_set_must_be_in_order() {
        for scores in [&[][..], &[f64::NAN], &[1.0, f64::NAN], &[2.0, 1.0], &[1.0, 1.0]] {
            let set: SortedSet = scores.iter().map(|&score| Entry { score, member: b"a" }).collect();
            assert_eq!(decode_sorted_set(Some(&encode_sorted_set(&set).unwrap())), Err(Error::WRONG_TYPE));
        }
    }

    #[test]
    fn owned_string_is_copied_only_to_escape_it() {
        let text = vec![b'v'; 100_000];
        let (address, expected) = (text.as_ptr(), encode_string(&text).unwrap());
        let value = encode_owned_string(text).unwrap();
        assert_eq!((value.as_bytes().as_ptr(), &value), (address, &expected));
        assert_eq!(encode_owned_string(MARKER.to_vec()), encode_string(MARKER));
        assert!(encode_owned_string(vec![0; MAX_VALUE_BYTES + 1]).is_err());
    }

    #[test]
    fn unknown_type_is_rejected() {
        let value = Value::new(Bytes::from_static(b"\xffsloop~1\r\n$1\r\nv\r\n")).unwrap();
        assert_eq!(decode_string(&value), Err(Error::WRONG_TYPE));
        assert_eq!(decode_hash(Some(&value)), Err(Error::WRONG_TYPE));
    }

    #[test]
    fn string_cannot_pass_for_a_hash() {
        let hash = encode_hash(&vec![[b"f", b"v"]]).unwrap();
        assert_eq!(decode_string(&hash), Err(Error::WRONG_TYPE));
        for text in [hash.as_bytes(), MARKER, &MARKER.repeat(2), b""] {
            let stored = encode_string(text).unwrap();
            assert_eq!((decode_string(&stored), ValueType::of(&stored)), (Ok(text), ValueType::String));
        }
    }
}
