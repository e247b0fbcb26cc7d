//! Hashes: the fields of a linearizable key, which are stored as one [collection](super::collection).

use super::collection::Entries;
pub use super::collection::{Field, MARKER};
use super::{EditError, ServerError, parse_integer};
use crate::types::{Key, Value};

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

/// Decodes all fields of a key. It has none if it has no value.
///
/// # Errors
/// [`EditError::NotAHash`] unless the value is exactly one hash.
pub fn decode(value: Option<&Value>) -> Result<Hash<'_>, EditError> {
    Ok(Entries::of(value)?.decode()?)
}

/// Adds to the value of a field, which counts as 0 if there is none.
///
/// # Errors
/// [`EditError::FieldNotAnInteger`] if [`parse_integer`] rejects the value, and [`EditError::Overflow`].
pub fn add(value: Option<&[u8]>, amount: i64) -> Result<i64, EditError> {
    let number = value.map_or(Some(0), parse_integer).ok_or(EditError::FieldNotAnInteger)?;
    number.checked_add(amount).ok_or(EditError::Overflow)
}
