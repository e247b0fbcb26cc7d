//! Stores the Redis types in sloop values.
//!
//! ```text
//! hash, sorted set, list, set = as in `sloop_wire::message::collection`
//! string                      = its bytes, after another MARKER if they begin with one
//! ```

use bytes::Bytes;
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::collection::{CollectionError, MARKER};
use sloop_wire::types::Value;

use crate::database::too_long;
use crate::error::Error;

/// The Redis type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// Plain bytes.
    String,
    /// Fields with values.
    Hash,
    /// Members in the order of their scores.
    SortedSet,
    /// Elements in the order that clients give them.
    List,
    /// Members without an order.
    Set,
}

impl ValueType {
    /// Returns the type of a stored value.
    #[inline]
    pub fn of(value: &Value) -> ValueType {
        match value.as_bytes().strip_prefix(MARKER) {
            Some([b'*', ..]) => ValueType::Hash,
            Some([b'z' | b'Z', ..]) => ValueType::SortedSet,
            Some([b'l', ..]) => ValueType::List,
            Some([b's', ..]) => ValueType::Set,
            _ => ValueType::String,
        }
    }

    /// Looks up a [name](ValueType::name) in any case.
    pub fn named(name: &[u8]) -> Option<ValueType> {
        let all = [ValueType::String, ValueType::Hash, ValueType::SortedSet, ValueType::List, ValueType::Set];
        all.into_iter().find(|value_type| name.eq_ignore_ascii_case(value_type.name().as_bytes()))
    }

    /// Returns the reply of TYPE.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::Hash => "hash",
            ValueType::SortedSet => "zset",
            ValueType::List => "list",
            ValueType::Set => "set",
        }
    }
}

impl From<CollectionError> for Error {
    fn from(error: CollectionError) -> Error {
        match error {
            CollectionError::WrongType => Error::WRONG_TYPE,
            CollectionError::TooLarge(bytes) => too_long("value", bytes, MAX_VALUE_BYTES),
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

#[cfg(test)]
mod tests {
    use sloop_wire::message::collection::encode;

    use super::*;

    #[test]
    fn escaped_string_matches_golden_bytes() {
        assert_eq!(encode_string(b"\xffsloop!").unwrap().as_bytes(), b"\xffsloop\xffsloop!");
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
    }

    #[test]
    fn string_cannot_pass_for_a_hash() {
        let hash = encode([[&b"f"[..], b"v"]]).unwrap().unwrap();
        assert_eq!(decode_string(&hash), Err(Error::WRONG_TYPE));
        for text in [hash.as_bytes(), MARKER, &MARKER.repeat(2), b""] {
            let stored = encode_string(text).unwrap();
            assert_eq!((decode_string(&stored), ValueType::of(&stored)), (Ok(text), ValueType::String));
        }
    }
}
