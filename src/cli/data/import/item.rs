//! What the readers of all sources yield, and how it is stored.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use sloop_client::{Key, Value, WallTime};
use sloop_resp::Contents;
use sloop_wire::limits::{MAX_FIELD_NAME_BYTES, MAX_FIELDS, MAX_FIELDS_BYTES, MAX_TTL};
use sloop_wire::message::{Field, SavedValue};

use crate::command::CliError;

/// A key of the source.
pub(super) enum Item {
    Key(Key, Vec<SavedValue>),
    /// A key that sloop cannot hold. The name says where it is in the source.
    Unsupported {
        name: String,
        reason: String,
    },
}

/// Receives the items of a source. An error stops the reader.
pub(super) type Visit<'a> = &'a mut dyn FnMut(Item) -> Result<(), CliError>;

/// Why a source is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// To find what cannot be imported. A key that is certain to fit may come without its values.
    Check,
    Copy,
}

pub(super) fn now() -> WallTime {
    #[expect(clippy::disallowed_methods, reason = "the expiry times of a source are absolute")]
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(since_epoch.as_millis() as u64)
}

/// Returns when an imported key expires.
pub(super) fn expires_at(values: &[SavedValue]) -> Option<WallTime> {
    values.iter().find_map(|saved| saved.expires_at)
}

pub(super) fn check_expiry(expires_at: Option<WallTime>) -> Result<(), String> {
    if expires_at.is_some_and(|time| u128::from(time.0.saturating_sub(now().0)) > MAX_TTL.as_millis()) {
        return Err("it expires in more than 100 years, which is the limit: remove its expiry".to_owned());
    }
    Ok(())
}

/// Returns the values of a linearizable key, or the reason why it cannot hold these contents.
pub(super) fn redis_values(contents: &Contents, expires_at: Option<WallTime>) -> Result<Vec<SavedValue>, String> {
    check_expiry(expires_at)?;
    Ok(vec![SavedValue { field: None, value: contents.encode().map_err(|error| reason(&error))?, expires_at }])
}

/// Returns the text of an error without the code that a Redis client would get.
pub(super) fn reason(error: &sloop_resp::Error) -> String {
    error.unsupported_reason().map_or_else(|| error.to_string(), str::to_owned)
}

/// Returns the values of a key with these fields, or the reason why it cannot hold them.
pub(super) fn record_values(
    key: &Key,
    fields: Vec<(Arc<str>, Bytes)>,
    expires_at: Option<WallTime>,
) -> Result<Vec<SavedValue>, String> {
    if key.is_linearizable() {
        let hash = fields.iter().map(|(name, value)| [name.as_bytes(), &value[..]]).collect();
        return redis_values(&Contents::Hash(hash), expires_at);
    }
    check_expiry(expires_at)?;
    check_limit(fields.len(), MAX_FIELDS, "fields")?;
    check_limit(
        fields.iter().map(|(name, value)| name.len() + value.len()).sum(),
        MAX_FIELDS_BYTES,
        "bytes of fields",
    )?;
    let mut values = Vec::with_capacity(fields.len() + 1);
    values.extend(expires_at.map(SavedValue::key_ttl));
    for (name, value) in fields {
        if !(1..=MAX_FIELD_NAME_BYTES).contains(&name.len()) {
            return Err(format!("a field name must have 1 to {MAX_FIELD_NAME_BYTES} bytes, not {}", name.len()));
        }
        let value = Value::new(value).map_err(|error| error.to_string())?;
        values.push(SavedValue { field: Some(Field { name, is_counter: false }), value, expires_at: None });
    }
    Ok(values)
}

pub(super) fn check_limit(count: usize, max: usize, unit: impl Display) -> Result<(), String> {
    if count > max { Err(format!("it has {count} {unit}, but the limit is {max}")) } else { Ok(()) }
}

/// Returns whether two values of a key are equal, apart from the order of a hash, which Redis does not preserve.
pub(super) fn have_same_contents(key: &Key, left: &Value, right: &Value) -> bool {
    if left == right {
        return true;
    }
    let (Contents::Hash(mut left), Contents::Hash(mut right)) =
        (Contents::decode(key, left), Contents::decode(key, right))
    else {
        return false;
    };
    left.sort_unstable();
    right.sort_unstable();
    left == right
}
