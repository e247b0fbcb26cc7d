//! The copy of a key, as dumps and backups have it, and as a patch restores it.

use bytes::Bytes;

use super::{Expiry, Field, WriteMode, parse_integer, write_digest};
use crate::limits::{MAX_FIELD_NAME_BYTES, MAX_RESTORED_BYTES, MAX_RESTORED_FIELDS, MAX_RESTORED_SIBLINGS};
use crate::types::{Key, Value, WallTime};

/// A value and its own expiry time. That of a counter is its count in decimal. As in a replica, the TTL of the key is a
/// field with an empty name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the fields are self-explanatory")]
pub struct SavedValue {
    pub field: Option<Field>,
    pub value: Value,
    pub expires_at: Option<WallTime>,
}

/// What a patch stores in place of everything that its writer has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyCopy {
    /// The context of that read.
    pub context: Bytes,
    /// The values. Of siblings, the last becomes the latest. Of the counts of one counter, the last holds until it
    /// expires, and then the one before it.
    pub values: Vec<SavedValue>,
}

impl SavedValue {
    /// The most that a replica counts for a value towards the size of its key, besides the value and its name.
    const OVERHEAD_BYTES: usize = 96;

    /// Creates the TTL of a key.
    pub fn key_ttl(expires_at: WallTime) -> SavedValue {
        let field = Some(Field { name: "".into(), is_counter: false });
        SavedValue { field, value: Value::default(), expires_at: Some(expires_at) }
    }

    /// Returns whether this is the TTL of the key.
    pub fn is_key_ttl(&self) -> bool {
        self.field.as_ref().is_some_and(|field| field.name.is_empty())
    }

    /// Returns the size of the value and its field's name, in bytes.
    pub fn bytes(&self) -> usize {
        self.value.len() + self.field.as_ref().map_or(0, |field| field.name.len())
    }

    /// Checks that `key` can hold all of `values` after a restore.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn validate_all(key: &Key, values: &[SavedValue]) -> Result<(), String> {
        let fields = values.iter().filter(|saved| saved.field.is_some()).count();
        let siblings = values.len() - fields;
        if key.is_linearizable() && (fields > 0 || siblings > 1) {
            return Err("a linearizable key has only one value, which includes its fields".to_owned());
        }
        let bytes = values.iter().map(|saved| saved.bytes() + SavedValue::OVERHEAD_BYTES).sum();
        for (count, max, unit) in [
            (siblings, MAX_RESTORED_SIBLINGS, "siblings"),
            (fields, MAX_RESTORED_FIELDS, "fields"),
            (bytes, MAX_RESTORED_BYTES, "bytes of values"),
        ] {
            if count > max {
                return Err(format!("the key has {count} {unit}, but the limit is {max}"));
            }
        }
        let mut counters = Vec::new();
        for SavedValue { field, value, expires_at } in values {
            let Some(Field { name, is_counter }) = field else { continue };
            if name.len() > MAX_FIELD_NAME_BYTES || (name.is_empty() && (*is_counter || expires_at.is_none())) {
                return Err(format!("a field name must have 1 to {MAX_FIELD_NAME_BYTES} bytes, not {}", name.len()));
            }
            if *is_counter && parse_integer(value.as_bytes()).is_none() {
                return Err(format!("the counter {name:?} is not an integer of 64 bits"));
            }
            counters.extend((*is_counter || name.is_empty()).then_some((name, *expires_at)));
        }
        counters.sort_by_key(|(name, _)| *name);
        for ((name, end), (next, next_end)) in counters.iter().zip(counters.iter().skip(1)) {
            if name == next && name.is_empty() {
                return Err("the key has two TTLs".to_owned());
            }
            if name == next && next_end.is_none_or(|next_end| end.is_some_and(|end| end <= next_end)) {
                return Err(format!("the key has the counter {name:?} twice, and the second does not expire first"));
            }
        }
        Ok(())
    }
}

impl KeyCopy {
    /// Returns the total size of the context, the names and the values in bytes.
    pub fn bytes(&self) -> usize {
        self.context.len() + self.values.iter().map(SavedValue::bytes).sum::<usize>()
    }

    /// Hashes the context and the values in their order, as [`write_digest`] does for a put.
    pub fn digest(&self) -> u64 {
        self.values.iter().fold(seahash::hash(&self.context), |digest, SavedValue { field, value, expires_at }| {
            let field = field.as_ref().map_or(0, |it| seahash::hash(it.name.as_bytes()) ^ u64::from(it.is_counter));
            let value = write_digest(Some(value), &WriteMode::Blind, expires_at.map(Expiry::At));
            seahash::hash([digest, field, value].map(u64::to_le_bytes).as_flattened())
        })
    }
}
