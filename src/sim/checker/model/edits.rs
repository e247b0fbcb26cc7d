//! What the model knows about edits.

use sloop_protocol::causality::Operation;
use sloop_wire::message::{Outcome, Reply, Request, WriteResult};
use sloop_wire::types::Dot;

use super::{Call, Model};

impl Model {
    /// Returns the versions that the attempts of an edit have created, or `None` if the client sent no operation id.
    pub(crate) fn versions_of_edit(&self, call: &Call) -> Option<&[Dot]> {
        let Request::Edit(edit) = &call.request else { return None };
        let operation = Operation::new(edit.operation.clone()?, edit.digest());
        Some(self.keys[&edit.key].history.versions_of(&operation))
    }

    /// Restates the reply to an applied edit as the acknowledgement of its version, so that the invariants of writes
    /// cover it. The reply does not name the version, so this requires that the operation has created exactly one.
    pub(crate) fn edit_as_write(&self, call: &Call, outcome: &Outcome) -> Option<Outcome> {
        let (Ok(Reply::Edit(edited)), Some(&[dot])) = (outcome, self.versions_of_edit(call)) else { return None };
        let written =
            WriteResult { dot, quorum: edited.quorum, deduplicated: edited.deduplicated, ..WriteResult::default() };
        // A retried touch can find that there is nothing left to change, without having met its first attempt.
        let is_ambiguous = call.request.options().retry && !edited.deduplicated && self.is_touch(call, dot);
        (edited.applied && !is_ambiguous).then_some(Ok(Reply::Write(written)))
    }

    /// Whether a touch has created this version of a request's key.
    pub(crate) fn is_touch(&self, call: &Call, dot: Dot) -> bool {
        self.keys[call.key()].history.get(dot).is_some_and(|created| created.version.copied_from().is_some())
    }
}
