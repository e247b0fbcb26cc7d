//! Patches of a linearizable key, whose fields are a [`hash`].

use std::sync::Arc;

use super::collection::{Editor, Field};
use super::hash::{self, Hash};
use super::patch::{check_distinct, check_ttl_change, digest_changes};
use super::{
    Change, Edit, EditError, Expiry, FieldChange, Patch, PatchTtl, ReadResult, Request, ServerError, VersionLimit,
    WriteMode, context_revision, linearizable, malformed, write_digest,
};
use crate::limits::{MAX_HASH_FIELDS, MAX_VALUE_BYTES};
use crate::types::{Value, WallTime};

/// Changes some fields of a linearizable key atomically, by the rules of Redis. The reply is that of a put, or that of
/// a delete if no field is left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashPatch {
    /// Up to [`MAX_HASH_FIELDS`] changes, each with a different name. New fields are appended in this order.
    pub changes: Vec<(Arc<[u8]>, FieldChange)>,
    /// Whether the key no longer expires. Otherwise it gets the expiry of the edit, or keeps its own if there is none.
    pub clears_ttl: bool,
    /// The condition, as for a put that does not wait.
    pub mode: WriteMode,
}

impl HashPatch {
    /// Returns the value of a key after the changes, or `None` if it has no field left.
    ///
    /// # Errors
    /// [`EditError`] if the value is not a hash, an add fails, or the hash would exceed a limit.
    pub fn apply(&self, value: Option<&Value>) -> Result<Option<Value>, EditError> {
        let mut editor = Editor::<Field>::new(value)?;
        let adds = self.changes.iter().filter(|(_, change)| matches!(change, FieldChange::Add(_)));
        let mut numbers = editor.entries().get_many(adds.map(|(name, _)| &**name))?.into_iter();
        let (mut values, mut removed) = (Vec::new(), Vec::new());
        for (name, change) in &self.changes {
            let name = &**name;
            match change {
                FieldChange::Set(value) => values.push((name, value.bytes().clone())),
                FieldChange::Add(amount) => {
                    let number = numbers.next().flatten().map(|slot| slot.entry[1]);
                    values.push((name, hash::add(number, *amount)?.to_string().into()));
                }
                FieldChange::Remove => removed.push(name),
            }
        }
        editor.remove_named(removed.into_iter())?;
        editor.set(&Vec::from_iter(values.iter().map(|(name, value)| [*name, &value[..]])))?;
        Ok(editor.finish()?)
    }

    /// Returns the total size of the names, values and amounts in bytes.
    pub fn bytes(&self) -> usize {
        self.changes.iter().map(|(name, change)| name.len() + change.bytes()).sum()
    }

    pub(super) fn digest(&self) -> u64 {
        let changes = digest_changes(self.changes.iter().map(|(name, change)| (&**name, change)), None);
        let parts = [changes, self.clears_ttl.into(), write_digest(None, &self.mode, None)];
        seahash::hash(parts.map(u64::to_le_bytes).as_flattened())
    }

    pub(super) fn validate(&self, expiry: Option<Expiry>) -> Result<(), ServerError> {
        if self.mode == WriteMode::WaitUntilAbsent {
            return Err(malformed("only a put can wait until its key has no value"));
        }
        if self.changes.len() > MAX_HASH_FIELDS {
            return Err(VersionLimit::Fields { fields: self.changes.len(), max: MAX_HASH_FIELDS }.into());
        }
        if self.bytes() > MAX_VALUE_BYTES {
            return Err(VersionLimit::FieldBytes { bytes: self.bytes(), max: MAX_VALUE_BYTES }.into());
        }
        check_distinct(self.changes.iter().map(|(name, _)| &**name))?;
        check_ttl_change(!self.changes.is_empty(), self.clears_ttl, expiry)
    }
}

impl Patch {
    /// Returns the request that makes these changes to either kind of key, on the condition `mode`.
    ///
    /// # Errors
    /// [`ServerError::WrongKeyKind`] if an ordinary key gets a context or a condition.
    pub fn into_request(self, mode: WriteMode) -> Result<Request, ServerError> {
        if self.key.is_linearizable() {
            let Patch { key, changes, ttl, operation, options, .. } = self;
            let changes = changes.into_iter().map(|(name, change)| (name.into(), change)).collect();
            let patch = Box::new(HashPatch { changes, clears_ttl: ttl == PatchTtl::Clear, mode });
            Ok(Request::Edit(Edit { operation, options, ..Edit::new(key, Change::Patch(patch)) }))
        } else if mode == WriteMode::Blind {
            Ok(Request::Patch(self))
        } else {
            Err(linearizable::needs_linearizable_key(&self.key))
        }
    }
}

impl Request {
    /// Returns the patch that an edit applies.
    #[inline]
    pub fn hash_patch(&self) -> Option<&HashPatch> {
        if let Request::Edit(Edit { change: Change::Patch(patch), .. }) = self { Some(patch) } else { None }
    }
}

impl ReadResult {
    /// Returns the fields of a linearizable key, or `None` if it has none or is an ordinary key. A put can store a name
    /// twice, and then the first counts.
    #[inline]
    pub fn hash(&self) -> Option<Hash<'_>> {
        context_revision(&self.context)?;
        hash::decode(Some(&self.siblings.first()?.value)).ok().filter(|hash| !hash.is_empty())
    }

    /// Returns when the fields of either kind of key expire, or `None` for never.
    #[inline]
    pub fn fields_expiry(&self) -> Option<WallTime> {
        self.fields_expire_at.or_else(|| {
            let expires_at = self.siblings.first()?.expires_at?;
            self.hash().map(|_| expires_at)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patch(changes: impl IntoIterator<Item = (impl AsRef<[u8]>, FieldChange)>) -> HashPatch {
        let changes = changes.into_iter().map(|(name, change)| (name.as_ref().into(), change)).collect();
        HashPatch { changes, clears_ttl: false, mode: WriteMode::Blind }
    }

    fn set(text: &'static str) -> FieldChange {
        FieldChange::Set(Value::new(text).unwrap())
    }

    #[test]
    fn hash_can_outgrow_a_patch() {
        let full = patch((0..MAX_HASH_FIELDS).map(|i| (i.to_string(), set("1")))).apply(None).unwrap();
        let changes = [("a", set("v")), ("0", FieldChange::Remove), ("b", FieldChange::Add(2))];
        let grown = patch(changes).apply(full.as_ref()).unwrap();
        let fields = hash::decode(grown.as_ref()).unwrap();
        assert_eq!((fields.len(), fields[0], fields[1_024]), (1_025, [&b"1"[..], b"1"], [&b"b"[..], b"2"]));
    }

    #[test]
    fn digest_covers_everything_but_the_order() {
        let first = patch([("a", set("1")), ("b", FieldChange::Add(1))]);
        assert_eq!(first.digest(), patch([("b", FieldChange::Add(1)), ("a", set("1"))]).digest());
        for other in [
            patch([("a", set("1")), ("b", FieldChange::Add(2))]),
            HashPatch { clears_ttl: true, ..first.clone() },
            HashPatch { mode: WriteMode::Present, ..first.clone() },
        ] {
            assert_ne!(first.digest(), other.digest(), "{other:?}");
        }
    }
}
