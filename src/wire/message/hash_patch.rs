//! Patches of a linearizable key, whose fields are a [`hash`].

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::collection::{Editor, Entries, Field};
use super::hash::{self, Hash};
use super::patch::{check_distinct, check_ttl_change, digest_changes};
use super::{
    Change, Condition, Edit, EditError, Expiry, FieldChange, FoundFields, Patch, PatchTtl, ReadResult, Request,
    ServerError, VersionLimit, WriteMode, WriteResult, context_revision, linearizable, malformed, write_digest,
};
use crate::limits::{MAX_HASH_FIELDS, MAX_VALUE_BYTES};
use crate::types::{Value, WallTime};

/// The fields that a patch has added to, each with its new number, sorted by name.
pub type Counts = Box<[(Arc<[u8]>, i64)]>;

/// Changes some fields of a linearizable key atomically, by the rules of Redis. The reply is that of a put, or that of
/// a delete if no field is left.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct HashPatch {
    /// Up to [`MAX_HASH_FIELDS`] changes, each with a different name. New fields are appended in this order.
    pub changes: Vec<(Arc<[u8]>, FieldChange)>,
    /// Whether the key no longer expires. Otherwise it gets the expiry of the edit, or keeps its own if there is none.
    pub clears_ttl: bool,
    /// The condition, as for a put that does not wait.
    pub mode: WriteMode,
    /// A condition on the fields, which must hold too.
    pub condition: Option<Condition>,
    /// Whether all fields that the patch does not set or add to are removed.
    pub replaces: bool,
    /// Asks for [`WriteResult::counts`]. An attempt is a retry of another regardless of this.
    pub returns_counts: bool,
}

impl HashPatch {
    /// Returns the value of a key after the changes, or `None` if it has no field left. It ignores the conditions.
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
        if self.replaces {
            editor = Editor::new(None)?;
        }
        editor.remove_named(removed.into_iter())?;
        editor.set(&Vec::from_iter(values.iter().map(|(name, value)| [*name, &value[..]])))?;
        Ok(editor.finish()?)
    }

    /// Returns the fields of a key that the condition names, if it does not hold for them.
    ///
    /// # Errors
    /// [`EditError::NotAHash`].
    pub fn unmet_condition(&self, value: Option<&Value>) -> Result<Option<FoundFields>, EditError> {
        let Some(condition) = &self.condition else { return Ok(None) };
        let found = find_fields(value, condition.tests().map(|test| &*test.name).collect())?;
        Ok((!condition.holds(&found)).then_some(found))
    }

    /// Returns the names and amounts of the adds, sorted by name.
    pub fn adds(&self) -> Vec<(&Arc<[u8]>, i64)> {
        let mut adds = Vec::new();
        for (name, change) in &self.changes {
            if let FieldChange::Add(amount) = change {
                adds.push((name, *amount));
            }
        }
        adds.sort_unstable();
        adds
    }

    /// Returns the numbers that the [adds](HashPatch::adds) would leave in a key, in their order.
    ///
    /// # Errors
    /// [`EditError`] if the value is not a hash, or an add fails.
    pub fn sums(&self, value: Option<&Value>) -> Result<Vec<i64>, EditError> {
        let adds = self.adds();
        let found = find_fields(value, adds.iter().map(|(name, _)| &name[..]).collect())?;
        adds.iter().map(|(name, amount)| hash::add(found.get(&name[..]).map(|number| &number[..]), *amount)).collect()
    }

    /// Returns the total size of the names, values, amounts and operands in bytes.
    pub fn bytes(&self) -> usize {
        let changes: usize = self.changes.iter().map(|(name, change)| name.len() + change.bytes()).sum();
        changes + self.condition.as_ref().map_or(0, Condition::bytes)
    }

    pub(super) fn digest(&self) -> u64 {
        let changes = digest_changes(self.changes.iter().map(|(name, change)| (&**name, change)), None);
        let changes = changes.wrapping_add(self.condition.as_ref().map_or(0, Condition::digest));
        let flags = u64::from(self.clears_ttl) | (u64::from(self.replaces) << 1);
        let parts = [changes, flags, write_digest(None, &self.mode, None)];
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
        self.condition.as_ref().map_or(Ok(()), Condition::validate)?;
        check_ttl_change(!self.changes.is_empty() || self.replaces, self.clears_ttl, expiry)
    }
}

/// Returns the fields of a key that have these names. They share the value's buffer.
fn find_fields(value: Option<&Value>, names: BTreeSet<&[u8]>) -> Result<FoundFields, EditError> {
    let Some(value) = value else { return Ok(FoundFields::new()) };
    let slots = Entries::<Field>::of(Some(value))?.get_many(names.into_iter())?;
    let shared = |part| value.bytes().slice_ref(part);
    Ok(slots.into_iter().flatten().map(|slot| (shared(slot.entry[0]), shared(slot.entry[1]))).collect())
}

impl Patch {
    /// Returns the request that makes these changes to either kind of key, on the condition `mode`.
    ///
    /// # Errors
    /// [`ServerError::WrongKeyKind`] if an ordinary key gets a context or a condition.
    pub fn into_request(self, mode: WriteMode) -> Result<Request, ServerError> {
        if self.key.is_linearizable() {
            let returns_counts = self.adds();
            let Patch { key, changes, ttl, operation, options, .. } = self;
            let changes = changes.into_iter().map(|(name, change)| (name.into(), change)).collect();
            let clears_ttl = ttl == PatchTtl::Clear;
            let patch = Box::new(HashPatch { changes, clears_ttl, mode, returns_counts, ..HashPatch::default() });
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

    /// Makes a request from [`Patch::into_request`] depend on a condition, or replace all fields.
    ///
    /// # Errors
    /// [`ServerError::WrongKeyKind`] if an ordinary key gets either.
    pub fn with_condition(mut self, condition: Option<Condition>, replaces: bool) -> Result<Request, ServerError> {
        match &mut self {
            Request::Edit(Edit { change: Change::Patch(patch), .. }) => {
                patch.condition = condition;
                patch.replaces = replaces;
            }
            Request::Patch(patch) if condition.is_some() || replaces => {
                return Err(linearizable::needs_linearizable_key(&patch.key));
            }
            _ => {}
        }
        Ok(self)
    }

    /// Returns whether a node without [`Features::QUERIES`](crate::handshake::Features::QUERIES) cannot decode the
    /// request, even [without counts](Request::omit_counts).
    pub fn needs_queries(&self) -> bool {
        let mut patches = self.parts().iter().filter_map(Request::hash_patch);
        matches!(self, Request::ListKeys(keys) if !keys.range.is_default())
            || patches.any(|patch| patch.condition.is_some() || patch.replaces)
    }

    /// Stops the request and its parts from asking for counts.
    pub fn omit_counts(&mut self) {
        match self {
            Request::Edit(Edit { change: Change::Patch(patch), .. }) => patch.returns_counts = false,
            Request::Group(group) => {
                for part in &mut group.requests {
                    part.omit_counts();
                }
            }
            _ => {}
        }
    }
}

impl WriteResult {
    /// Returns the new number of a field that the patch of a linearizable key has added to.
    pub fn count(&self, name: impl AsRef<[u8]>) -> Option<i64> {
        self.counts.iter().find(|(other, _)| **other == *name.as_ref()).map(|(_, count)| *count)
    }
}

impl ServerError {
    /// Returns the value that a failed condition has found in a field, or `None` if the field is missing or unknown.
    pub fn field(&self, name: impl AsRef<[u8]>) -> Option<&Bytes> {
        let ServerError::ConditionFailed { fields, .. } = self else { return None };
        fields.as_ref()?.get(name.as_ref())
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
        HashPatch { changes, ..HashPatch::default() }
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
    fn replace_keeps_only_what_the_patch_names() {
        let before = patch([("old", set("v")), ("n", set("4"))]).apply(None).unwrap();
        let replace = HashPatch { replaces: true, ..patch([("new", set("v")), ("n", FieldChange::Add(1))]) };
        assert_eq!(replace.apply(before.as_ref()), patch([("new", set("v")), ("n", set("5"))]).apply(None));
        assert_eq!(replace.sums(before.as_ref()), Ok(vec![5]));
        let delete = HashPatch { replaces: true, ..HashPatch::default() };
        assert_eq!((delete.validate(None), delete.apply(before.as_ref())), (Ok(()), Ok(None)));
    }

    #[test]
    fn digest_covers_everything_but_the_order() {
        let first = patch([("a", set("1")), ("b", FieldChange::Add(1))]);
        assert_eq!(first.digest(), patch([("b", FieldChange::Add(1)), ("a", set("1"))]).digest());
        for other in [
            patch([("a", set("1")), ("b", FieldChange::Add(2))]),
            HashPatch { clears_ttl: true, ..first.clone() },
            HashPatch { mode: WriteMode::Present, ..first.clone() },
            HashPatch { replaces: true, ..first.clone() },
            HashPatch { condition: Some(Condition::field("a").exists()), ..first.clone() },
        ] {
            assert_ne!(first.digest(), other.digest(), "{other:?}");
        }
    }
}
