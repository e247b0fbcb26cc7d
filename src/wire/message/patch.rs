//! Patches, which change some fields of an ordinary key and leave the others alone (docs/concepts/fields.md).

use std::sync::Arc;

use super::{
    Expiry, KeyCopy, RequestOptions, SavedValue, ServerError, VersionLimit, WriteMode, malformed, write_digest,
};
use crate::limits::{MAX_FIELD_NAME_BYTES, MAX_FIELDS, MAX_FIELDS_BYTES};
use crate::types::{Key, OperationId, Value};

/// Identifies a field of a key. A counter and a value with the same name are different fields.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Field {
    /// From 1 to [`MAX_FIELD_NAME_BYTES`] bytes.
    pub name: Arc<str>,
    /// Whether the field is a counter. Replies have its count as decimal text.
    pub is_counter: bool,
}

/// What a patch does to one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldChange {
    /// Replaces the field's value.
    Set(Value),
    /// Removes the value of this name, and takes the adds that the coordinator has seen out of the counter.
    Remove,
    /// Adds to the counter, which starts at 0. The count must stay within the range of an `i64`.
    Add(i64),
}

/// What a patch does to the time to live of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum PatchTtl {
    /// The patch's expiry becomes the key's, so that all fields and counters expire together. A patch without one
    /// leaves the key's expiry alone.
    #[default]
    Key,
    /// The key no longer expires. The patch must not have an expiry.
    Clear,
}

/// Change some fields of a key atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patch {
    /// An ordinary key, unless the patch is for [`Patch::into_request`].
    pub key: Key,
    /// Up to [`MAX_FIELDS`] changes in any order, each with a different name. A patch that changes the key's time to
    /// live needs none.
    pub changes: Vec<(Arc<str>, FieldChange)>,
    /// Restores the whole key instead. The patch then has no changes, and no time to live of its own.
    pub copy: Option<Box<KeyCopy>>,
    /// What the patch does to the key's time to live.
    pub ttl: PatchTtl,
    /// Lifts the limits for a key that concurrent writes had pushed over them. It needs the `admin` permission.
    pub is_restore: bool,
    /// Only looks for an earlier attempt, and never applies the patch. It succeeds once W nodes have that attempt, and
    /// fails with [`ServerError::PatchNotFound`] if it finds none. It needs an operation id.
    pub is_lookup: bool,
    /// The client's id for this patch, by which a retry is recognized.
    pub operation: Option<OperationId>,
    /// The expiry becomes the key's.
    pub options: RequestOptions,
}

impl FieldChange {
    /// Returns the size of the value or count in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            FieldChange::Set(value) => value.len(),
            FieldChange::Remove => 0,
            FieldChange::Add(_) => size_of::<i64>(),
        }
    }
}

impl Patch {
    /// Creates a patch with the cluster's default options.
    pub fn new(key: Key, changes: Vec<(Arc<str>, FieldChange)>) -> Patch {
        let options = RequestOptions::default();
        Patch {
            key,
            changes,
            copy: None,
            ttl: PatchTtl::Key,
            is_restore: false,
            is_lookup: false,
            operation: None,
            options,
        }
    }

    /// Whether the patch has no meaning unless a time to live belongs to the key.
    fn needs_key_ttl(&self) -> bool {
        let sets = || self.changes.iter().any(|(_, change)| matches!(change, FieldChange::Set(_)));
        self.ttl == PatchTtl::Clear || (self.options.expiry.is_some() && !sets())
    }

    /// Whether the patch adds to a counter, so that it must not be applied twice.
    pub fn adds(&self) -> bool {
        self.changes.iter().any(|(_, change)| matches!(change, FieldChange::Add(_)))
    }

    /// Whether the patch removes a field.
    pub fn removes(&self) -> bool {
        self.changes.iter().any(|(_, change)| *change == FieldChange::Remove)
    }

    /// Returns the total size of the names, values and counts in bytes.
    pub fn bytes(&self) -> usize {
        let changes: usize = self.changes.iter().map(|(name, change)| name.len() + change.bytes()).sum();
        changes + self.copy.as_deref().map_or(0, KeyCopy::bytes)
    }

    /// Hashes the changes and the expiry, as [`write_digest`] does for a put. The order of the changes does not matter,
    /// because a retry may serialize a map differently.
    pub fn digest(&self) -> u64 {
        if let Some(copy) = &self.copy {
            return copy.digest();
        }
        let changes =
            digest_changes(self.changes.iter().map(|(name, change)| (name.as_bytes(), change)), self.options.expiry);
        // The digest of a set already covers the expiry.
        let ttl = || write_digest(Some(&Value::default()), &WriteMode::Blind, self.options.expiry);
        changes.wrapping_add(if self.needs_key_ttl() { ttl() } else { 0 })
    }

    pub(super) fn validate(&self) -> Result<(), ServerError> {
        if self.is_lookup && self.operation.is_none() {
            return Err(malformed("the lookup of a patch needs its operation id"));
        }
        match (&self.copy, self.changes.is_empty() && !self.needs_key_ttl()) {
            (Some(copy), true) => return SavedValue::validate_all(&self.key, &copy.values).map_err(malformed),
            (Some(_), false) => return Err(malformed("a patch with a copy cannot change fields or the TTL as well")),
            (None, _) => check_ttl_change(!self.changes.is_empty(), self.ttl == PatchTtl::Clear, self.options.expiry)?,
        }
        if self.changes.len() > MAX_FIELDS {
            return Err(VersionLimit::Fields { fields: self.changes.len(), max: MAX_FIELDS }.into());
        }
        let names = self.changes.iter().map(|(name, _)| name.as_bytes());
        if let Some(bytes) = names.clone().map(<[u8]>::len).find(|bytes| !(1..=MAX_FIELD_NAME_BYTES).contains(bytes)) {
            return Err(malformed(format!("a field name must have 1 to {MAX_FIELD_NAME_BYTES} bytes, not {bytes}")));
        }
        check_distinct(names)?;
        if self.bytes() > MAX_FIELDS_BYTES {
            return Err(VersionLimit::FieldBytes { bytes: self.bytes(), max: MAX_FIELDS_BYTES }.into());
        }
        Ok(())
    }
}

/// Hashes changes in any order. `expiry` is that of the values that they set.
pub(super) fn digest_changes<'a>(
    changes: impl Iterator<Item = (&'a [u8], &'a FieldChange)>,
    expiry: Option<Expiry>,
) -> u64 {
    let digests = changes.map(|(name, change)| {
        let (tag, argument) = match change {
            FieldChange::Set(value) => (0, write_digest(Some(value), &WriteMode::Blind, expiry)),
            FieldChange::Remove => (1, 0),
            FieldChange::Add(amount) => (2, amount.cast_unsigned()),
        };
        seahash::hash([seahash::hash(name), tag, argument].map(u64::to_le_bytes).as_flattened())
    });
    digests.fold(0, u64::wrapping_add)
}

pub(super) fn check_distinct<'a>(names: impl Iterator<Item = &'a [u8]>) -> Result<(), ServerError> {
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    if let Some([name, _]) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        let name = String::from_utf8_lossy(&name[..name.len().min(MAX_FIELD_NAME_BYTES)]);
        return Err(malformed(format!("the patch names the field {name:?} twice: change each field only once")));
    }
    Ok(())
}

/// Checks that a patch does at most one thing to the TTL, and one if it changes no field.
pub(super) fn check_ttl_change(has_changes: bool, clears_ttl: bool, expiry: Option<Expiry>) -> Result<(), ServerError> {
    match (clears_ttl, expiry) {
        (true, Some(_)) => Err(malformed("the patch both sets and clears the TTL: do only one")),
        (false, None) if !has_changes => {
            Err(malformed("the patch is empty: set, remove or add to at least one field, or change the TTL"))
        }
        _ => Ok(()),
    }
}
