//! What the model knows about edits.

use sloop_protocol::causality::{Operation, Version};
use sloop_wire::message::{EditResult, Outcome, Reply, Request, WriteResult};
use sloop_wire::types::Dot;

use super::{Call, Model};

impl Model {
    /// Returns the versions that the attempts of an edit have created, or `None` if the client sent no operation id.
    pub(crate) fn versions_of_edit(&self, call: &Call) -> Option<&[Dot]> {
        let Request::Edit(edit) = &call.request else { return None };
        let operation = Operation::new(edit.operation.clone()?, edit.digest());
        Some(self.keys[&edit.key].history.versions_of(&operation))
    }

    /// Returns the version that the reply to an applied edit acknowledges. The reply does not name it, so this requires
    /// that the operation has created exactly one.
    pub(crate) fn acknowledged_version(&self, call: &Call, edited: &EditResult) -> Option<Dot> {
        let &[dot] = self.versions_of_edit(call)? else { return None };
        // A touch writes nothing if it finds a value that already has the requested expiry. After a retry or a
        // failover, the reply may come from such an attempt, which has not seen the version of the first one.
        let has_same_expiry =
            |other: &Version| other.dot != dot && other.value.is_some() && other.expires_at() == edited.expires_at;
        let mut versions = self.keys[call.key()].history.versions().values().map(|created| &created.version);
        let is_ambiguous = !edited.deduplicated && self.is_touch(call, dot) && versions.any(has_same_expiry);
        (edited.applied && !is_ambiguous).then_some(dot)
    }

    /// Restates the reply to an applied edit as the acknowledgement of its version, so that the invariants of writes
    /// cover it.
    pub(crate) fn edit_as_write(&self, call: &Call, outcome: &Outcome) -> Option<Outcome> {
        let Ok(Reply::Edit(edited @ EditResult { quorum, deduplicated, .. })) = outcome else { return None };
        let dot = self.acknowledged_version(call, edited)?;
        let written = WriteResult { dot, quorum: *quorum, deduplicated: *deduplicated, ..WriteResult::default() };
        Some(Ok(Reply::Write(written)))
    }

    /// Whether a touch has created this version of a request's key.
    pub(crate) fn is_touch(&self, call: &Call, dot: Dot) -> bool {
        self.keys[call.key()].history.get(dot).is_some_and(|created| created.version.copied_from().is_some())
    }
}
