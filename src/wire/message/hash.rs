//! Hashes: the fields of a linearizable key, which are stored as one value. Patches and Redis commands share this code.
//!
//! ```text
//! hash = MARKER, a RESP array of bulk strings: each name and its value, in the order of their creation
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::{EditError, ServerError, parse_integer};
use crate::limits::{MAX_HASH_FIELDS, MAX_VALUE_BYTES};
use crate::types::{Key, Value};

/// The start of every value that has a Redis type other than string. No UTF-8 text begins like this.
pub const MARKER: &[u8] = b"\xffsloop";

/// Maximum number of digits of a length. No value needs more.
const MAX_DIGITS: usize = 8;

/// The name of a field, and its value.
pub type Field<'a> = [&'a [u8]; 2];

/// The fields of a hash, in the order of their creation.
pub type Hash<'a> = Vec<Field<'a>>;

/// Checks that an application's bytes would be read back as such. A second [`MARKER`] escapes the first.
///
/// # Errors
/// [`ServerError::Malformed`] if the key is linearizable, and the value would pass for a hash or another Redis type.
#[inline]
pub fn check_plain(key: &Key, value: &Value) -> Result<(), ServerError> {
    if key.is_linearizable() && value.as_bytes().strip_prefix(MARKER).is_some_and(|rest| !rest.starts_with(MARKER)) {
        let reason = "the value of a = key cannot begin with the bytes \\xffsloop, which mark a hash or another Redis \
                      type: write fields with a patch, or put a byte of your own in front";
        return Err(ServerError::Malformed { reason: reason.to_owned() });
    }
    Ok(())
}

/// Returns the number of fields and their encoding, or `None` if the value does not start like a hash.
#[inline]
pub fn split_header(value: &Value) -> Option<(usize, &[u8])> {
    let mut input = value.as_bytes().strip_prefix(MARKER)?;
    let bulks = take_length(&mut input, b'*')?;
    (bulks % 2 == 0 && bulks <= 2 * MAX_HASH_FIELDS).then_some((bulks / 2, input))
}

/// Consumes one encoded field. Returns `None` if it is malformed or incomplete.
#[inline]
pub fn take_field<'a>(input: &mut &'a [u8]) -> Option<Field<'a>> {
    Some([take_bulk(input)?, take_bulk(input)?])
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

/// Decodes all fields of a key. It has none if it has no value.
///
/// # Errors
/// [`EditError::NotAHash`] unless the value is exactly one hash.
pub fn decode(value: Option<&Value>) -> Result<Hash<'_>, EditError> {
    let Some(value) = value else { return Ok(Hash::new()) };
    let (len, mut input) = split_header(value).ok_or(EditError::NotAHash)?;
    // A write usually adds one field.
    let mut hash = Hash::with_capacity(len + 1);
    for _ in 0..len {
        hash.push(take_field(&mut input).ok_or(EditError::NotAHash)?);
    }
    if input.is_empty() { Ok(hash) } else { Err(EditError::NotAHash) }
}

/// Returns the size of the value that [`encode`] creates, in bytes.
pub fn encoded_bytes(hash: &[Field]) -> usize {
    let line = |length: usize| "$0\r\n".len() + length.checked_ilog10().unwrap_or(0) as usize;
    let bulks: usize = hash.as_flattened().iter().map(|bulk| line(bulk.len()) + bulk.len() + 2).sum();
    MARKER.len() + line(2 * hash.len()) + bulks
}

/// Encodes fields with different names. A hash without fields is never stored: its key has no value.
///
/// # Errors
/// [`EditError::TooManyFields`] beyond [`MAX_HASH_FIELDS`], and [`EditError::TooLarge`] beyond [`MAX_VALUE_BYTES`].
pub fn encode(hash: &[Field]) -> Result<Value, EditError> {
    if hash.len() > MAX_HASH_FIELDS {
        return Err(EditError::TooManyFields);
    }
    let bytes = encoded_bytes(hash);
    if bytes > MAX_VALUE_BYTES {
        return Err(EditError::TooLarge);
    }
    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(MARKER);
    put_length(&mut out, b'*', 2 * hash.len());
    for bulk in hash.as_flattened() {
        put_length(&mut out, b'$', bulk.len());
        out.extend_from_slice(bulk);
        out.extend_from_slice(b"\r\n");
    }
    Value::new(out).map_err(|_| EditError::TooLarge)
}

fn put_length(out: &mut Vec<u8>, marker: u8, length: usize) {
    out.push(marker);
    out.extend_from_slice(itoa::Buffer::new().format(length).as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Returns the value of a field.
pub fn get<'a>(hash: &[Field<'a>], name: &[u8]) -> Option<&'a [u8]> {
    hash.iter().find(|field| field[0] == name).map(|[_, value]| *value)
}

/// Sets fields. One that exists keeps its position, and new ones are appended. The last value of a name counts.
pub fn set<'a>(hash: &mut Hash<'a>, fields: &[Field<'a>]) {
    if let &[[name, value]] = fields {
        return match hash.iter_mut().find(|field| field[0] == name) {
            Some([_, old]) => *old = value,
            None => hash.push([name, value]),
        };
    }
    let mut pending = BTreeMap::new();
    for &[name, value] in fields {
        pending.insert(name, value);
    }
    for [name, old] in hash.iter_mut() {
        if let Some(value) = pending.remove(name) {
            *old = value;
        }
    }
    hash.extend(fields.iter().filter_map(|&[name, _]| Some([name, pending.remove(name)?])));
}

/// Removes the fields with these names. The others keep their order.
pub fn remove<'a>(hash: &mut Hash, names: impl Iterator<Item = &'a [u8]>) {
    let names: BTreeSet<&[u8]> = names.collect();
    hash.retain(|[name, _]| !names.contains(name));
}

/// Adds to the value of a field, which counts as 0 if there is none.
///
/// # Errors
/// [`EditError::FieldNotAnInteger`] if [`parse_integer`] rejects the value, and [`EditError::Overflow`].
pub fn add(value: Option<&[u8]>, amount: i64) -> Result<i64, EditError> {
    let number = value.map_or(Some(0), parse_integer).ok_or(EditError::FieldNotAnInteger)?;
    number.checked_add(amount).ok_or(EditError::Overflow)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_of_any_size_round_trip() {
        for length in [0, 9, 10, 99, 100, 999, 1_000, 10_000_000] {
            let long = vec![b'1'; length];
            let hash: Hash = vec![[b"", &long], [b"\xff\r\n", b"$1\r\n"]];
            let value = encode(&hash).unwrap();
            assert_eq!(value.len(), encoded_bytes(&hash));
            assert!(decode(Some(&value)) == Ok(hash), "{length}");
        }
    }

    #[test]
    fn only_the_exact_encoding_is_a_hash() {
        for text in [
            "*1\r\n$1\r\nf\r\n",
            "*02\r\n$1\r\nf\r\n$1\r\nv\r\n",
            "*2\r\n$1\r\nf\r\n$001\r\nv\r\n",
            "*2\r\n$1\r\nf\r\n$1\r\nv\r\n!",
            "*2\r\n$1\r\nf\r\n$99999999999999999999999\r\nv\r\n",
            "*2\r\n$1\r\nf\r\n$100",
        ] {
            let value = Value::new([MARKER, text.as_bytes()].concat()).unwrap();
            assert_eq!(decode(Some(&value)), Err(EditError::NotAHash), "{text:?}");
        }
    }

    #[test]
    fn set_keeps_positions_and_takes_the_last_value() {
        let mut hash: Hash = vec![[b"b", b"0"], [b"a", b"0"]];
        set(&mut hash, &[[b"z", b"1"], [b"a", b"2"], [b"c", b"3"], [b"z", b"4"]]);
        let expected: Hash = vec![[b"b", b"0"], [b"a", b"2"], [b"z", b"4"], [b"c", b"3"]];
        assert_eq!(hash, expected);
    }
}
