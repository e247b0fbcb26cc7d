//! Restores the copy of a key in one write.
//!
//! The write is a put of the first value with the writer's context, or a delete if the copy has only fields. That
//! version is the receipt. The other values follow it with the same timestamp and higher dots, which keeps their order.

use sloop_wire::limits::{MAX_RESTORED_FIELDS, MAX_RESTORED_SIBLINGS, MAX_SIBLINGS};
use sloop_wire::message::{Expiry, SavedValue, ServerError, VersionLimit, parse_integer};
use sloop_wire::types::{Dot, OperationId, Value, WallTime};

use super::version_set::is_replaced;
use super::{
    AppliedPatch, DotRange, KeyTtl, Kind, Operation, PatchWrite, Replaced, Version, VersionExtras, VersionSet, Write,
};

impl VersionSet {
    /// Replaces what the writer of `patch` has read with `values`, which must be valid.
    ///
    /// # Errors
    /// [`ServerError::AlreadyExpired`] if any of the values has, and [`VersionLimit`].
    pub(super) fn restore(
        &self,
        first: Dot,
        values: &[SavedValue],
        patch: PatchWrite,
    ) -> Result<AppliedPatch, ServerError> {
        let PatchWrite { patch, write, environment, .. } = patch;
        let written_at = write.written_at;
        for expires_at in values.iter().filter_map(|saved| saved.expires_at) {
            Expiry::At(expires_at).resolve(written_at.max(environment.expired_by))?;
        }

        let mut values = values.iter().peekable();
        let own = values.next_if(|saved| saved.field.is_none());
        let (value, expires_at) = (own.map(|saved| saved.value.clone()), own.and_then(|saved| saved.expires_at));
        let (operation, is_retry) = (write.operation.as_ref().map(Operation::hash), write.is_retry);
        let Replaced { created, dot: receipt, last, .. } =
            self.replace(first, Write { value, expires_at, ..write }, &environment)?;
        let mut after = created.versions;
        let logical_time = after.logical_time();

        let mut dot = last;
        for (i, saved) in (0_u64..).zip(values) {
            let (value, mut extras) = restored(saved, written_at);
            // Each sibling is an operation of its own, so that a get hides its duplicate from a repeated restore.
            if let (None, Some(hash)) = (&saved.field, operation) {
                let id = OperationId::new([hash.0, i].map(u64::to_le_bytes).concat());
                extras.operation = Some(Operation::new(id.expect("16 bytes are a valid operation id"), 0));
                extras.is_retry = is_retry;
            }
            dot.counter += 1;
            after.versions.push(Version { dot, value, written_at, logical_time, extras: extras.boxed() });
        }
        after.history.insert(DotRange { actor: dot.actor, after: first.counter - 1, through: dot.counter });
        let VersionSet { history, versions, .. } = &mut after;
        versions.retain(|version| !is_replaced(history, version));
        versions.sort_by_key(|version| version.dot);
        after.check_siblings(patch.is_restore)?;
        self.check_field_limits(&after, patch.is_restore)?;
        Ok(AppliedPatch { versions: after, receipt, last: dot, replicas_read: None })
    }

    /// Checks the number of siblings of the key, and of each field.
    fn check_siblings(&self, is_restore: bool) -> Result<(), VersionLimit> {
        let values = self.with_values().filter(|(version, _)| !version.is_counter());
        let mut fields = Vec::from_iter(values.map(|(version, _)| version.name()));
        fields.sort_unstable();
        for same in fields.chunk_by(|left, right| left == right) {
            let restored = if same[0].is_some() { MAX_RESTORED_FIELDS } else { MAX_RESTORED_SIBLINGS };
            let max = if is_restore { restored } else { MAX_SIBLINGS };
            if same.len() > max {
                return Err(VersionLimit::Siblings { siblings: same.len(), max });
            }
        }
        Ok(())
    }
}

/// Returns the value and the attributes of the version that restores `saved`.
fn restored(saved: &SavedValue, written_at: WallTime) -> (Option<Value>, VersionExtras) {
    let (kind, value) = match &saved.field {
        None => (Kind::Plain, saved.value.clone()),
        Some(field) if field.is_counter => {
            let count = parse_integer(saved.value.as_bytes()).unwrap_or_default();
            (Kind::Base(field.name.clone(), count), Value::default())
        }
        Some(_) if saved.is_key_ttl() => {
            let lifetime = KeyTtl { since: written_at, until: saved.expires_at.unwrap_or(KeyTtl::NEVER) };
            return (None, VersionExtras { kind: Kind::KeyTtl(lifetime, Box::default()), ..VersionExtras::default() });
        }
        Some(field) => (Kind::Field(field.name.clone()), saved.value.clone()),
    };
    (Some(value), VersionExtras { kind, expires_at: saved.expires_at, ..VersionExtras::default() })
}
