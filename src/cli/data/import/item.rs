//! What the readers of all sources yield, and how it is stored.

use std::fmt::Display;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde::Serialize;
use sloop_client::{Key, Value, WallTime};
use sloop_resp::Contents;
use sloop_wire::limits::{MAX_FIELD_NAME_BYTES, MAX_FIELDS, MAX_FIELDS_BYTES, MAX_TTL};
use sloop_wire::message::{Field, SavedValue};

use crate::command::CliError;
use crate::terminal::escape;

/// A key or row of the source. Each one yields an item, so that the summary accounts for all.
pub(super) enum Item {
    Key(Key, Vec<SavedValue>, Expiry),
    /// A key that sloop cannot hold. The name says where it is in the source, and the group describes keys like it.
    Unsupported {
        name: String,
        group: String,
        reason: String,
    },
    Skipped(Skip),
}

/// Why a line or a name of the source is not a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Skip {
    AboveHeader,
    Empty,
    WithoutKey,
    Comment,
    Requested,
    Vanished,
}

impl Skip {
    /// Returns the words that follow the count in a summary.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Skip::AboveHeader => "lines above the header",
            Skip::Empty => "empty rows",
            Skip::WithoutKey => "rows without a key",
            Skip::Comment => "comments",
            Skip::Requested => "rows by --skip-rows",
            Skip::Vanished => "keys that vanished from the source",
        }
    }
}

/// When a key of the source expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    At(WallTime),
    /// The key never expires, although the source has something like an expiry for it.
    Ignored,
}

impl Expiry {
    /// Converts a time. One beyond the longest TTL is a program's way to say "never".
    pub(super) fn at(time: WallTime) -> Expiry {
        if u128::from(time.0.saturating_sub(now().0)) > MAX_TTL.as_millis() {
            Expiry::Ignored
        } else {
            Expiry::At(time)
        }
    }

    pub(super) fn time(self) -> Option<WallTime> {
        if let Expiry::At(time) = self { Some(time) } else { None }
    }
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

/// Describes the keys whose names start like this one: up to the first colon or digit.
pub(super) fn describe_prefix(name: &[u8]) -> String {
    let colon = name.iter().position(|byte| *byte == b':').map(|at| at + 1);
    let end = colon.into_iter().chain(name.iter().position(u8::is_ascii_digit)).min().unwrap_or(0);
    format!("\"{}*\"", escape(&name[..end.min(80)]))
}

/// Returns the values of a linearizable key, or the reason why it cannot hold these contents.
pub(super) fn redis_values(contents: &Contents, expires_at: Option<WallTime>) -> Result<Vec<SavedValue>, String> {
    Ok(vec![SavedValue { field: None, value: contents.encode().map_err(|error| reason(&error))?, expires_at }])
}

/// Returns the text of an error without the code that a Redis client would get.
pub(super) fn reason(error: &sloop_resp::Error) -> String {
    error.unsupported_reason().map_or_else(|| error.to_string(), str::to_owned)
}

/// Returns the values of a key with these fields, or the reason why it cannot hold them.
pub(super) fn record_values(
    key: &Key,
    fields: Vec<(Field, Bytes)>,
    expires_at: Option<WallTime>,
) -> Result<Vec<SavedValue>, String> {
    if key.is_linearizable() {
        let hash = fields.iter().map(|(field, value)| [field.name.as_bytes(), &value[..]]).collect();
        return redis_values(&Contents::Hash(hash), expires_at);
    }
    check_limit(fields.len(), MAX_FIELDS, "fields")?;
    check_limit(
        fields.iter().map(|(field, value)| field.name.len() + value.len()).sum(),
        MAX_FIELDS_BYTES,
        "bytes of fields",
    )?;
    let mut values = Vec::with_capacity(fields.len() + 1);
    values.extend(expires_at.map(SavedValue::key_ttl));
    for (field, value) in fields {
        let len = field.name.len();
        if !(1..=MAX_FIELD_NAME_BYTES).contains(&len) {
            return Err(format!("a field name must have 1 to {MAX_FIELD_NAME_BYTES} bytes, not {len}"));
        }
        let value = Value::new(value).map_err(|error| error.to_string())?;
        values.push(SavedValue { field: Some(field), value, expires_at: None });
    }
    Ok(values)
}

pub(super) fn check_limit(count: usize, max: usize, unit: impl Display) -> Result<(), String> {
    if count > max { Err(format!("it has {count} {unit}, but the limit is {max}")) } else { Ok(()) }
}

/// Returns whether two values of a key are equal, apart from the order of a hash or set, which Redis may change.
pub(super) fn have_same_contents(key: &Key, left: &Value, right: &Value) -> bool {
    if left == right {
        return true;
    }
    match (Contents::decode(key, left), Contents::decode(key, right)) {
        (Contents::Hash(left), Contents::Hash(right)) => are_permutations(left, right),
        (Contents::Set(left), Contents::Set(right)) => are_permutations(left, right),
        _ => false,
    }
}

fn are_permutations<T: Ord>(mut left: Vec<T>, mut right: Vec<T>) -> bool {
    left.sort_unstable();
    right.sort_unstable();
    left == right
}
