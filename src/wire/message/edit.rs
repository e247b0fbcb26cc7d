//! Edits: writes whose result depends on the current value of a linearizable key.

use super::{HashPatch, Program, QuorumReport, RequestOptions, WriteMode, write_digest};
use crate::limits::{MAX_SMALL_ENTRIES, MAX_VALUE_BYTES};
use crate::types::{Key, OperationId, Value, WallTime};

/// Atomically change a linearizable key according to its current value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// The key to change.
    pub key: Key,
    /// What to do with the current value.
    pub change: Change,
    /// Asks for [`EditResult::previous`].
    pub returns_previous: bool,
    /// The client's id for this edit, which makes retries safe.
    pub operation: Option<OperationId>,
    /// The timeout, and the expiry that `change` refers to.
    pub options: RequestOptions,
}

impl Edit {
    /// Creates an edit with the cluster's default options and no expiry.
    pub fn new(key: Key, change: Change) -> Edit {
        Edit { key, change, returns_previous: false, operation: None, options: RequestOptions::default() }
    }

    /// Hashes the change and the expiry, as [`write_digest`] does for other writes.
    pub fn digest(&self) -> u64 {
        let empty = Value::default();
        let (kind, argument, value) = match &self.change {
            Change::Touch(condition) => (0, *condition as u64, &empty),
            Change::Add(amount) => (1, amount.cast_unsigned(), &empty),
            Change::Set { value, condition, keeps_expiry } => (2 + u64::from(*keeps_expiry), *condition as u64, value),
            Change::Delete => (4, 0, &empty),
            Change::Program(program) => (5, seahash::hash(&program.code), &empty),
            Change::Patch(patch) => (6, patch.digest(), &empty),
        };
        let parts = [kind, argument, write_digest(Some(value), &WriteMode::Blind, self.options.expiry)];
        seahash::hash(parts.map(u64::to_le_bytes).as_flattened())
    }
}

/// What an [`Edit`] does. "The expiry" is [`RequestOptions::expiry`], where `None` means never. An expiry time that has
/// passed deletes the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Give the current value the expiry. Does nothing if the key has no value.
    Touch(TouchCondition),
    /// Add to a value that [`parse_integer`] accepts, and keep its expiry. A key without a value starts at 0, and gets
    /// the expiry.
    Add(i64),
    /// Replace the value.
    Set {
        /// The new value.
        value: Value,
        /// When to replace it.
        condition: SetCondition,
        /// Whether the new value expires when the current one would have. The expiry then applies only if the key has
        /// no value.
        keeps_expiry: bool,
    },
    /// Delete the value. Does nothing if the key has none.
    Delete,
    /// Run a program, whose output becomes [`EditResult::previous`]. Only nodes can send this.
    #[doc(hidden)]
    Program(Box<Program>),
    /// Change some fields.
    Patch(Box<HashPatch>),
}

/// When a [`Change::Touch`] applies. A value that never expires counts as expiring later than any other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TouchCondition {
    /// Whatever the current expiry is.
    Always = 0,
    /// If the value never expires.
    IfPersistent = 1,
    /// If the value has an expiry.
    IfExpiring = 2,
    /// If the new expiry is later than the current one.
    IfLater = 3,
    /// If the new expiry is earlier than the current one.
    IfEarlier = 4,
    /// If the value has an expiry, and the new one is earlier.
    IfExpiringAndEarlier = 5,
}

/// When a [`Change::Set`] applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetCondition {
    /// Whether or not the key has a value.
    Always = 0,
    /// If the key has no value.
    IfAbsent = 1,
    /// If the key has a value.
    IfPresent = 2,
}

/// The result of an [`Edit`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct EditResult {
    /// False if the condition did not hold, or if a touch or delete found no value.
    pub applied: bool,
    /// The value before the edit, if there was one and [`Edit::returns_previous`] was set.
    pub previous: Option<Value>,
    /// The number after a [`Change::Add`], and 0 after any other change.
    pub sum: i64,
    /// When the key's value expires after the edit; `None` for never, or if it has no value.
    pub expires_at: Option<WallTime>,
    /// The revision of the key after the edit, which is 0 if it has no value.
    pub revision: u64,
    /// Whether an earlier attempt with the same operation id applied the edit.
    pub deduplicated: bool,
    /// The quorum that the edit achieved.
    pub quorum: QuorumReport,
}

/// Why an [`Edit`] cannot be applied to the key's current value. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum EditError {
    /// [`parse_integer`] rejects the value.
    #[error("the value is not a decimal 64-bit integer: replace it with one, or delete the key")]
    NotAnInteger = 0,
    /// The sum does not fit into an `i64`.
    #[error("the sum would overflow a signed 64-bit integer: add a smaller amount, or reset the key")]
    Overflow = 1,
    /// A patch has found a value that is not a hash.
    #[error("the key has a value that does not consist of fields: delete it, or patch another key")]
    NotAHash = 2,
    /// [`parse_integer`] rejects a field that a patch adds to.
    #[error("the patch adds to a field that is not a decimal 64-bit integer: set or remove that field first")]
    FieldNotAnInteger = 3,
    /// A write would leave more than [`MAX_SMALL_ENTRIES`] fields or members, or a Redis list or set, although the
    /// cluster's upgrade has not been finalized.
    #[error(
        "lists, sets and keys with more than {MAX_SMALL_ENTRIES} fields or members need cluster version 6: upgrade \
         all nodes, and run `sloop cluster finalize-upgrade`"
    )]
    TooManyFields = 4,
    /// A patch would leave a value of more than [`MAX_VALUE_BYTES`].
    #[error("the fields would take more than {MAX_VALUE_BYTES} bytes: put large values under keys of their own")]
    TooLarge = 5,
}

/// Parses an integer in its canonical decimal form: no `+`, no spaces, no leading zeros, and no `-0`.
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    match text {
        b"0" => Some(0),
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if text.len() <= 20 => str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_accepted() {
        for number in [0, 7, -7, 10, i64::MAX, i64::MIN] {
            assert_eq!(parse_integer(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "-", "-0", "+1", "01", "-01", " 1", "1 ", "1.0", "1e3", "9223372036854775808"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
    }
}
