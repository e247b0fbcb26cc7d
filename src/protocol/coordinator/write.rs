//! The first phase of a put or delete: admission, deduplication of retries, the precondition of a conditional write
//! (compare-and-set), and the creation of the new version. `replicate.rs` has the second phase.

use std::sync::Arc;

use sloop_wire::message::{
    Change, ContextError, Delete, Edit, Expiry, Precondition, Put, QuorumReport, Request, RequestOptions, ServerError,
    WriteMode, WriteResult,
};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Dot, DotList, Instant, Key, OperationId, Value};

use super::context::RequestContext;
use super::local_write::{EditReply, LocalWrite, WriteSpec};
use crate::causality::{
    Context, ContextKey, Operation, Replacement, Supersedes, Version, VersionSet, Write, precondition_holds,
};
use crate::io::Cached;
use crate::limits::{FORWARD_RETRY_DELAY, MAX_PENDING_WRITE_BYTES};
use crate::quorum::{Quorum, Quorums};
use crate::state::ShardState;
use crate::state::key_queues::KeyVersions;

/// A put, delete or edit whose version has not been created yet.
#[derive(Debug)]
pub(super) struct PendingWrite {
    pub(super) spec: WriteSpec,
    /// The new value, or `None` for a delete.
    value: Option<Value>,
    supersedes: Supersedes,
    precondition: Option<Precondition>,
    pub(super) operation: Option<Operation>,
    pub(super) is_retry: bool,
    pub(super) last_write_wins: bool,
    /// For an edit: the request, from which the value and the expiry follow (`edit.rs`).
    pub(super) edit: Option<Box<Edit>>,
    /// The write's W at the time it arrived.
    pub(super) needed: u8,
    /// The value's TTL or expiry time, which is resolved when the version is created.
    expiry: Option<Expiry>,
    /// The result of the [`PreRead`], which is merged into the key before the version is created.
    pub(super) read_versions: KeyVersions,
    /// Number of replicas that responded to the [`PreRead`] if they all had the same versions, and otherwise 0.
    pub(super) agreeing_replicas: u8,
    /// Whether a replica was counted as empty because it cannot decode its versions of the key.
    pub(super) is_undecodable: bool,
}

/// Why a write reads from other replicas before it creates its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PreRead {
    /// The write depends on the key's current versions, like a conditional write or a blind delete.
    Versions,
    /// The write is a retry, and must not create a second version if an earlier attempt succeeded.
    EarlierAttempt,
    /// The write is a retry of an addition. A second version of any other write has the same effect as the first, but a
    /// sum may include an earlier attempt that only its coordinator remembers. All replicas, in all regions, must
    /// therefore confirm that there was none.
    EarlierAddition,
}

impl PendingWrite {
    /// Validates and admits a put or, if `value` is `None`, a delete.
    pub(super) fn new(
        cx: &mut RequestContext,
        key: Key,
        partition: Partition,
        value: Option<Value>,
        mode: WriteMode,
        operation_id: Option<OperationId>,
        options: RequestOptions,
    ) -> Result<PendingWrite, ServerError> {
        let state = &mut *cx.state;
        if state.wal_failed {
            return Err(ServerError::WalFailed { core: state.core });
        }
        if cx.shared.pending_write_bytes >= MAX_PENDING_WRITE_BYTES {
            return Err(ServerError::overloaded());
        }
        state.quorums.validate(options.quorum)?;
        let needed = state.required_responses(partition, options.quorum, true);
        let expiry = if value.is_some() { options.expiry } else { None };
        let operation = Operation::from_request(operation_id, value.as_ref(), &mode, expiry);
        let precondition = match mode {
            WriteMode::Unchanged(_) | WriteMode::Revision(_) => Some(Precondition::Unchanged),
            WriteMode::Absent | WriteMode::WaitUntilAbsent => Some(Precondition::Absent),
            WriteMode::Blind | WriteMode::Sibling | WriteMode::Context(_) => None,
        };
        let supersedes = match mode {
            WriteMode::Blind | WriteMode::Absent | WriteMode::Revision(_) | WriteMode::WaitUntilAbsent => {
                Supersedes::All
            }
            WriteMode::Sibling => Supersedes::Nothing,
            WriteMode::Context(token) | WriteMode::Unchanged(token) => {
                Supersedes::Seen(decode_context(state, &token, &key, operation.as_ref())?)
            }
        };
        let write = PendingWrite {
            spec: WriteSpec { key, partition, requested_quorum: options.quorum, strict: options.strict },
            value,
            supersedes,
            precondition,
            operation,
            is_retry: options.retry,
            last_write_wins: options.last_write_wins,
            edit: None,
            needed,
            expiry: options.expiry,
            read_versions: None,
            agreeing_replicas: 0,
            is_undecodable: false,
        };
        // A coordinator that is not a replica acts as a fallback, and has to store a hint.
        if !write.is_on_replica(state) && (write.requires_replica() || !state.hints.has_capacity()) {
            state.stats.quorum_failures += 1;
            return Err(write.quorum_error());
        }
        if !state.has_capacity() {
            return Err(ServerError::overloaded());
        }
        Ok(write)
    }

    /// Returns the read that has to precede this write, if any.
    pub(super) fn preceding_read(&self, state: &ShardState, cached: &Cached) -> Option<PreRead> {
        let has_local_copy = state.is_readable_replica(self.spec.partition);
        if (has_local_copy && state.quorums.n == 1) || !self.is_on_replica(state) {
            return None;
        }
        if self.is_retry
            && let Some(operation) = &self.operation
            && !is_known_locally(state, &self.spec.key, operation, cached)
        {
            return Some(if self.is_retried_add() { PreRead::EarlierAddition } else { PreRead::EarlierAttempt });
        }
        let must_read = if has_local_copy {
            (self.needs_quorum_read() || self.may_get_stale_timestamp(state))
                && (self.has_local_quorum(state.quorums)
                    || self.read_quorum(state.quorums, PreRead::Versions).needed() > 1)
        } else {
            // This replica is new or has lost its data, so every write that depends on the stored versions must read.
            self.needs_quorum_read() || self.supersedes == Supersedes::All
        };
        must_read.then_some(PreRead::Versions)
    }

    /// Returns whether the last write wins, and this replica may lack an acknowledged one. If that came from a faster
    /// clock, it would outrank this write.
    fn may_get_stale_timestamp(&self, state: &ShardState) -> bool {
        self.last_write_wins && state.divergence_of(&self.spec.key).is_some_and(|divergence| divergence.may_be_stale)
    }

    /// Returns whether the write uses a local quorum, in which case the read before it does too.
    pub(super) fn has_local_quorum(&self, quorums: Quorums) -> bool {
        quorums.is_local_write(self.spec.requested_quorum)
    }

    fn is_retried_add(&self) -> bool {
        self.is_retry && self.edit.as_ref().is_some_and(|edit| matches!(edit.change, Change::Add(_)))
    }

    /// Returns how many replicas have to respond to the read before a write that does not use a local quorum.
    pub(super) fn read_quorum(&self, quorums: Quorums, pre_read: PreRead) -> Quorum {
        let versions = if self.reads_before_write() { quorums.precondition_read() } else { quorums.read_capped(0) };
        let earlier_attempt = quorums.write_capped(self.spec.requested_quorum).min_intersecting();
        match pre_read {
            PreRead::Versions => versions,
            PreRead::EarlierAddition => quorums.read_capped(quorums.n),
            PreRead::EarlierAttempt if self.needs_quorum_read() => {
                quorums.read_capped(earlier_attempt.max(versions.needed()))
            }
            PreRead::EarlierAttempt => quorums.read_capped(earlier_attempt),
        }
    }

    /// Returns whether the write may keep or replicate any of the stored values, which `head` omits.
    pub(super) fn needs_values(&self, state: &ShardState, head: &VersionSet) -> bool {
        let replaces_values = match &self.supersedes {
            Supersedes::All => true,
            Supersedes::Nothing => false,
            Supersedes::Seen(context) => head.with_values().all(|(version, _)| context.history().covers(version.dot)),
        };
        // A deduplicated retry replicates the stored versions.
        let may_be_deduplicated = self.operation.as_ref().is_some_and(|operation| {
            has_seen_operation(head, operation)
                || state.keys.dedup.replacement(&self.spec.key, operation.hash(), head).is_some()
        });
        let merge_keeps_values = self.read_versions.as_ref().is_some_and(|read| !read.replaces_values_of(head));
        self.edit.is_some() || !replaces_values || may_be_deduplicated || merge_keeps_values
    }

    /// Creates the write's version on top of `newest` and appends it to the WAL. `newest` is kept up to date even if
    /// the write fails.
    pub(super) fn apply(
        mut self,
        state: &mut ShardState,
        deadline: Instant,
        newest: &mut KeyVersions,
    ) -> Result<LocalWrite, ServerError> {
        let read_versions = state.fences.visible(&self.spec.key, self.read_versions.take());
        if let Some(read_versions) = &read_versions {
            *newest = state.merge(&self.spec.key, read_versions, newest.take()).0;
        }
        // The layout may have changed, or the WAL may have failed, since the write was admitted.
        if self.requires_replica() && !self.is_on_replica(state) {
            state.stats.quorum_failures += 1;
            return Err(self.quorum_error());
        }
        if state.wal_failed {
            return Err(ServerError::WalFailed { core: state.core });
        }
        if let (Some(operation), Some(versions)) = (&self.operation, &*newest)
            && let Some(earlier_attempt) = self.find_earlier_attempt(state, operation, versions)?
        {
            return Ok(earlier_attempt);
        }
        if let Some(edit) = self.edit.take() {
            // After a failover, which takes at least this delay, the next replica may have replied without writing.
            // There is then no version to deduplicate against, and this attempt would apply to later writes.
            let waited = edit.options.timeout().saturating_sub(deadline.since(state.now.instant));
            if waited > FORWARD_RETRY_DELAY {
                edit.options.time_left(waited)?;
            }
            return self.apply_edit(state, &edit, &read_versions, newest);
        }
        let PendingWrite {
            spec, value, supersedes, precondition, operation, is_retry, expiry, last_write_wins, ..
        } = self;
        let has_read = matches!(&supersedes, Supersedes::Seen(context) if !context.history().ranges().is_empty());
        let before = newest.as_deref();
        state.actor.renew_if_keys_removed(spec.partition);
        let dot = state.actor.next_dot(before);
        let now = state.cluster_time();
        // Validated only here, because a retry of a successful write may arrive after its value has expired.
        let expires_at = expiry
            .map(|expiry| if last_write_wins { expiry.resolve_even_if_past(now) } else { expiry.resolve(now) })
            .transpose()?;
        let written_at = match before {
            Some(before) if last_write_wins => before.next_timestamp(now),
            _ => now,
        };
        let write = Write { value, supersedes, operation, is_retry, written_at, expires_at };
        let created = match before {
            Some(before) => before.create(dot, write)?,
            None => VersionSet::default().create(dot, write)?,
        };
        if let Some(precondition) = precondition
            && !precondition_holds(precondition, now, before, has_read, &created)
        {
            let context = before.unwrap_or(&VersionSet::default()).context_token(state.context_key, &spec.key);
            return Err(ServerError::PreconditionFailed { precondition, is_retry, context });
        }
        let write = LocalWrite::append(state, spec, before, dot, created);
        *newest = Some(Arc::clone(&write.versions));
        Ok(write)
    }

    /// Deduplicates a retry (idempotence). If an earlier attempt succeeded, no version is created, and the key's
    /// current versions are replicated instead.
    fn find_earlier_attempt(
        &self,
        state: &ShardState,
        operation: &Operation,
        newest: &Arc<VersionSet>,
    ) -> Result<Option<LocalWrite>, ServerError> {
        let key = &self.spec.key;
        let hash = operation.hash();
        let replacement = state.keys.dedup.replacement(key, hash, newest);
        let duplicates = newest.as_slice().iter().filter(|version| version.operation() == Some(operation));
        let version = newest.version_of(operation);
        let logical_time = match version {
            Some(version) if version.operation() != Some(operation) => return Err(ServerError::OperationReused),
            Some(_) => duplicates.clone().map(|duplicate| duplicate.logical_time).fold(0, u64::max),
            None => newest.history().replaced_at(hash).max(replacement.map_or(0, |known| known.logical_time)),
        };
        if logical_time == 0 {
            return Ok(None);
        }
        let context = match &self.supersedes {
            Supersedes::All | Supersedes::Nothing => Context::default(),
            Supersedes::Seen(context) => context.clone(),
        };
        let context = context.for_deduplicated_retry(hash, logical_time, duplicates.map(|duplicate| duplicate.dot));
        let result = WriteResult {
            dot: version.map_or(Dot::NONE, |version| version.dot),
            context: context.encode(state.context_key, key),
            superseded: DotList::default(),
            written_at: version.map(|version| version.written_at).unwrap_or_default(),
            expires_at: version.and_then(Version::expires_at),
            deduplicated: true,
            incomplete: false,
            quorum: QuorumReport::default(),
        };
        // The reply will claim that W replicas have the write, so all of them must recognize the next retry. This node
        // may have only just learned of the replacement, in a separate WAL record from the key's versions.
        let replaced: Box<[Replacement]> = replacement.into_iter().collect();
        Ok(Some(LocalWrite {
            spec: self.spec.clone(),
            result,
            lsn: if replaced.is_empty() { state.lsn_of(key) } else { state.keys.last_lsn() },
            versions: Arc::clone(newest),
            delta: Arc::clone(newest),
            replaced,
            edit: self.edit.as_ref().map(|edit| Box::new(EditReply::for_retry(edit, version))),
        }))
    }

    /// Converts the write back into the client's request, without its timeout, in order to forward it.
    pub(super) fn into_request(self, context_key: ContextKey) -> Request {
        if let Some(edit) = self.edit {
            return Request::Edit(*edit);
        }
        let WriteSpec { key, requested_quorum: quorum, strict, .. } = self.spec;
        let mode = match (self.supersedes, self.precondition) {
            (Supersedes::All, None) => WriteMode::Blind,
            (Supersedes::All, Some(_)) => WriteMode::Absent,
            (Supersedes::Nothing, _) => WriteMode::Sibling,
            (Supersedes::Seen(context), None) => WriteMode::Context(context.encode(context_key, &key)),
            (Supersedes::Seen(context), Some(_)) => WriteMode::Unchanged(context.encode(context_key, &key)),
        };
        let operation = self.operation.map(|operation| operation.id);
        let options = RequestOptions {
            quorum,
            strict,
            retry: self.is_retry,
            expiry: self.expiry,
            last_write_wins: self.last_write_wins,
            ..RequestOptions::default()
        };
        match self.value {
            Some(value) => Request::Put(Put { key, value, mode, operation, options }),
            None => Request::Delete(Delete { key, mode, operation, options }),
        }
    }

    /// Returns the error for a write that times out or loses its quorum before its version is created.
    pub(super) fn quorum_error(&self) -> ServerError {
        self.unmet_quorum(self.needed, 0)
    }

    /// Returns the error for `got` of `needed` responses before the version is created. For a conditional write or an
    /// edit, it states that nothing was written, unless an earlier attempt of an addition may have been.
    pub(super) fn unmet_quorum(&self, needed: u8, got: u8) -> ServerError {
        if self.reads_before_write() && !self.is_retried_add() {
            ServerError::PreconditionUnchecked { needed, got }
        } else {
            ServerError::QuorumNotMet { needed, got }
        }
    }

    /// Returns the size of the key, value and context in bytes.
    pub(super) fn bytes(&self) -> usize {
        let context = match &self.supersedes {
            Supersedes::All | Supersedes::Nothing => 0,
            Supersedes::Seen(context) => context.bytes(),
        };
        let value = match self.edit.as_deref() {
            Some(Edit { change: Change::Set { value, .. }, .. }) => Some(value),
            _ => self.value.as_ref(),
        };
        self.spec.key.as_bytes().len() + value.map_or(0, Value::len) + context
    }

    /// Returns whether the write has a precondition or is an edit.
    pub(super) fn reads_before_write(&self) -> bool {
        self.precondition.is_some() || self.edit.is_some()
    }

    /// Returns whether this is an unconditional put without a context, which replaces all values (`overwrite.rs`).
    pub(super) fn is_blind_put(&self) -> bool {
        self.value.is_some() && self.supersedes == Supersedes::All && !self.reads_before_write()
    }

    /// Returns whether this is a delete without a context, even as an edit. It deletes whatever a read quorum holds.
    pub(super) fn is_blind_delete(&self) -> bool {
        match &self.edit {
            Some(edit) => edit.change == Change::Delete,
            None => self.value.is_none() && self.supersedes == Supersedes::All,
        }
    }

    /// Returns whether the write depends on the key's current versions, and so needs a quorum read.
    pub(super) fn needs_quorum_read(&self) -> bool {
        self.reads_before_write() || self.is_blind_delete()
    }

    /// Returns whether only a replica may create the version. A fallback does not know what the replicas hold.
    pub(super) fn requires_replica(&self) -> bool {
        self.spec.strict || self.needs_quorum_read()
    }

    fn is_on_replica(&self, state: &ShardState) -> bool {
        state.view.is_write_replica(state.view.me, self.spec.partition)
    }
}

/// Authenticates and decodes a client's context.
///
/// A context from before a disk rollback may contain dots that this actor has not used yet, and would wrongly mark them
/// as seen. Such a context is rejected, as is one that lists the write's own operation as replaced.
fn decode_context(
    state: &ShardState,
    token: &[u8],
    key: &Key,
    operation: Option<&Operation>,
) -> Result<Context, ContextError> {
    let context = Context::decode(token, state.context_key, key)?;
    let history = context.history();
    let replaces_itself = operation.is_some_and(|operation| history.replaced_at(operation.hash()) > 0);
    if replaces_itself || state.actor.has_unknown_dots(history) {
        return Err(ContextError::Corrupt { bytes: token.len() });
    }
    Ok(context)
}

/// Returns whether this node can tell from memory that an earlier attempt of an operation succeeded.
fn is_known_locally(state: &ShardState, key: &Key, operation: &Operation, cached: &Cached) -> bool {
    let Cached::Hit(Some(versions)) = state.newest(key, cached.clone()) else { return false };
    has_seen_operation(&versions, operation) || state.keys.dedup.replaced_at(key, operation.hash(), &versions) > 0
}

/// Returns whether `versions` contains an operation's version, or records that it was replaced.
pub(super) fn has_seen_operation(versions: &VersionSet, operation: &Operation) -> bool {
    versions.version_of(operation).is_some_and(|version| version.operation() == Some(operation))
        || versions.history().replaced_at(operation.hash()) > 0
}
