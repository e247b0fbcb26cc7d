//! Edits. The coordinator reads a quorum as for a conditional write, and then applies the edit to the newest appended
//! versions in the step that creates its version. There is no retry loop, so edits of a hot key share an fsync.
//!
//! Those versions may not be durable yet. An edit that writes replicates them along with its own. One that does not,
//! such as a refused "set if absent", replicates them too, so that no reply depends on a value that could be lost.

use std::sync::Arc;

use sloop_wire::message::{
    Change, Edit, EditError, EditResult, QuorumReport, ServerError, WriteMode, WriteResult, parse_integer,
};
use sloop_wire::ring::Partition;
use sloop_wire::types::WallTime;

use super::context::RequestContext;
use super::local_write::{EditReply, LocalWrite};
use super::write::PendingWrite;
use crate::causality::{EditAction, Operation, Stored, Supersedes, Version, VersionSet, Write, apply_edit};
use crate::state::ShardState;
use crate::state::key_queues::{KeyVersions, are_in_sync};

impl PendingWrite {
    /// Validates and admits an edit.
    pub(super) fn for_edit(cx: &mut RequestContext, edit: Edit, partition: Partition) -> Result<Self, ServerError> {
        let mut write = PendingWrite::new(cx, edit.key.clone(), partition, None, WriteMode::Blind, None, edit.options)?;
        write.operation = edit.operation.clone().map(|id| Operation::new(id, edit.digest()));
        write.edit = Some(Box::new(edit));
        Ok(write)
    }

    /// Applies an edit to `newest`, and appends its version if it has one. `read` is the result of the preceding read.
    pub(super) fn apply_edit(
        self,
        state: &mut ShardState,
        edit: &Edit,
        read: &KeyVersions,
        newest: &mut KeyVersions,
    ) -> Result<LocalWrite, ServerError> {
        let now = state.cluster_time();
        let empty = VersionSet::default();
        let before = newest.as_deref().unwrap_or(&empty);
        let planned = current_version(before, edit.options.last_write_wins, now).and_then(|current| {
            let stored = current
                .and_then(|version| Some(Stored { value: version.value.as_ref()?, expires_at: version.expires_at() }));
            Ok((current, apply_edit(edit, stored, now)?))
        });
        let (touched, value, result) = match planned {
            Ok((current, (EditAction::Touch, result))) => (current, None, result),
            Ok((_, (EditAction::Put(value), result))) => (None, Some(value), result),
            Ok((_, (EditAction::Delete, result))) if self.needs_tombstone(before) => (None, None, result),
            Ok((_, (EditAction::Delete | EditAction::Keep, result))) => {
                return Ok(self.unchanged(state, read, newest, Ok(result)));
            }
            Err(error) => return Ok(self.unchanged(state, read, newest, Err(error))),
        };
        state.actor.renew_if_keys_removed(self.spec.partition);
        let dot = state.actor.next_dot(newest.as_deref());
        let write = Write {
            value,
            supersedes: Supersedes::All,
            // A retry that finds its operation reports that the edit has applied.
            operation: self.operation.filter(|_| result.applied),
            is_retry: self.is_retry,
            written_at: before.next_timestamp(now),
            expires_at: result.expires_at,
        };
        let created = match touched {
            Some(touched) => before.touch(dot, touched, write)?,
            None => before.create(dot, write)?,
        };
        let mut write = LocalWrite::append(state, self.spec, newest.as_deref(), dot, created);
        write.edit = Some(Box::new(EditReply { outcome: Ok(result), read_quorum: None }));
        *newest = Some(Arc::clone(&write.versions));
        Ok(write)
    }

    /// Returns whether some replica may hold a value, even an expired or undecodable one, that a delete has to replace.
    fn needs_tombstone(&self, versions: &VersionSet) -> bool {
        let is_put = |version: &Version| version.value.is_some() || version.expires_at().is_some();
        self.is_undecodable || versions.as_slice().iter().any(is_put)
    }

    /// Returns a write that creates no version, and replies with `outcome` once `newest` is durable on a quorum.
    fn unchanged(
        self,
        state: &ShardState,
        read: &KeyVersions,
        newest: &KeyVersions,
        outcome: Result<EditResult, ServerError>,
    ) -> LocalWrite {
        let versions = state.fences.visible(&self.spec.key, newest.clone());
        let is_on_quorum =
            self.agreeing_replicas >= self.needed && are_in_sync(read, &versions) && state.view.change.is_none();
        let read_quorum = (versions.is_none() || is_on_quorum).then(|| QuorumReport {
            n: state.quorums.n,
            required: self.needed,
            replicas: self.agreeing_replicas.max(1),
            zones: 1,
            ..QuorumReport::default()
        });
        let versions = versions.unwrap_or_default();
        LocalWrite {
            lsn: state.lsn_of(&self.spec.key),
            spec: self.spec,
            result: WriteResult::default(),
            delta: Arc::clone(&versions),
            versions,
            replaced: Box::default(),
            edit: Some(Box::new(EditReply { outcome, read_quorum })),
        }
    }
}

impl EditReply {
    /// Reconstructs the reply to an edit that an earlier attempt has applied. `version` is the version of that attempt,
    /// unless it has been replaced.
    pub(super) fn for_retry(edit: &Edit, version: Option<&Version>) -> EditReply {
        let sum = match edit.change {
            Change::Add(_) => version.and_then(|version| parse_integer(version.value.as_ref()?.as_bytes())),
            _ => Some(0),
        };
        let previous = match version {
            Some(version) if edit.returns_previous && version.copied_from().is_some() => version.value.clone(),
            _ => None,
        };
        let outcome = match sum {
            Some(sum) if previous.is_some() || !edit.returns_previous => {
                let expires_at = version.and_then(Version::expires_at);
                Ok(EditResult { applied: true, deduplicated: true, sum, previous, expires_at, ..EditResult::default() })
            }
            _ => Err(ServerError::ResultLost),
        };
        EditReply { outcome, read_quorum: None }
    }
}

/// Returns the version whose value an edit changes, or `None` if the key has no value.
fn current_version(
    versions: &VersionSet,
    last_write_wins: bool,
    now: WallTime,
) -> Result<Option<&Version>, ServerError> {
    if last_write_wins {
        return Ok(versions.live_winner(now));
    }
    let mut visible = versions.visible(now).map(|(version, _)| version);
    match (visible.next(), visible.next()) {
        (only, None) => Ok(only),
        _ => Err(EditError::Siblings.into()),
    }
}
