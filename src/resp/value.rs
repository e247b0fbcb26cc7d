//! Stores the Redis types in sloop values.
//!
//! ```text
//! hash   = MARKER, a RESP array of fields and values
//! string = its bytes, after another MARKER if they begin with one
//! ```
//! Any other value that begins with MARKER is reserved for later types, and cannot be read as a string or a hash.

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::types::Value;

use crate::database::too_long;
use crate::error::Error;
use crate::parser::Args;
use crate::reply::put_bulks;

/// No UTF-8 text begins like this.
const MARKER: &[u8] = b"\xffsloop";

/// Maximum number of fields in a hash.
pub(crate) const MAX_FIELDS: usize = 1_024;

/// The fields of a hash with their values, in the order of their creation.
pub(crate) type Hash<'a> = Vec<[&'a [u8]; 2]>;

/// The Redis type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// Plain bytes.
    String,
    /// Fields with values.
    Hash,
}

impl ValueType {
    /// Returns the type of a stored value.
    #[inline]
    pub fn of(value: &Value) -> ValueType {
        if value.as_bytes().strip_prefix(MARKER).is_some_and(|rest| rest.starts_with(b"*")) {
            ValueType::Hash
        } else {
            ValueType::String
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::Hash => "hash",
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

/// Decodes a hash, which is empty if its key has no value.
pub(crate) fn decode_hash(value: Option<&Value>) -> Result<Hash<'_>, Error> {
    let Some(value) = value else { return Ok(Hash::new()) };
    let elements = value.as_bytes().strip_prefix(MARKER).and_then(Args::parse);
    let mut elements = elements.filter(|elements| elements.len() <= 2 * MAX_FIELDS).ok_or(Error::WRONG_TYPE)?;
    Ok(std::iter::from_fn(|| Some([elements.next()?, elements.next()?])).collect())
}

pub(crate) fn encode_hash(hash: &Hash) -> Result<Value, Error> {
    let mut out = BytesMut::from(MARKER);
    put_bulks(&mut out, hash.as_flattened().iter());
    // The copy leaves the buffer's spare capacity out of the cache.
    Value::new(Bytes::copy_from_slice(&out)).map_err(|_| too_long("hash", out.len(), MAX_VALUE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_golden_bytes() {
        assert_eq!(encode_hash(&vec![[b"f", b"v"]]).unwrap().as_bytes(), b"\xffsloop*2\r\n$1\r\nf\r\n$1\r\nv\r\n");
        assert_eq!(encode_string(b"\xffsloop!").unwrap().as_bytes(), b"\xffsloop\xffsloop!");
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
