//! The first phase of a write: validation, deduplication of retries, and the creation of the new version.
//! `replicate.rs` has the second phase.
//!
//! A blind write first reads W replicas, so that it replaces every earlier write whose quorum overlaps its own. If too
//! few respond, a put goes ahead as a *degraded* write, which may leave siblings, provided that it can
//! [reach](super::reach) its quorum.

use std::sync::Arc;

use sloop_wire::limits::MIN_RETRY_AGE;
use sloop_wire::message::{
    ContextError, Delete, Expiry, Patch, Put, QuorumReport, Request, RequestOptions, ServerError, WriteMode,
    WriteResult,
};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Dot, DotList, Key, OperationId, Value, WallTime};

use super::context::{Progress, RequestContext};
use super::local_write::LocalWrite;
use super::responses::Responses;
use super::timestamp::{protected_range, timestamp};
use super::write_spec::WriteSpec;
use crate::causality::{Context, ContextKey, Operation, Replacement, Supersedes, Version, VersionSet, Write};
use crate::io::Cached;
use crate::io::arrival::SentAt;
use crate::io::store::LocalStore;
use crate::quorum::{FORWARDED_LOCAL_QUORUM, Quorum, Quorums};
use crate::state::ShardState;
use crate::state::key_queues::KeyVersions;

/// A put, delete or patch whose version has not been created yet.
#[derive(Debug)]
pub(super) struct PendingWrite {
    pub(super) spec: WriteSpec,
    payload: Payload,
    supersedes: Supersedes,
    pub(super) operation: Option<Operation>,
    first_sent: SentAt,
    /// The write's W at the time it arrived.
    pub(super) needed: u8,
    options: RequestOptions,
    /// What the write has read from the replicas, which is merged into the key before the version is created.
    read_versions: KeyVersions,
}

/// What a write stores.
#[derive(Debug)]
pub(super) enum Payload {
    Value(Value),
    Tombstone,
    Patch(Box<Patch>),
}

impl PendingWrite {
    /// Validates a write.
    pub(super) fn new(
        cx: &mut RequestContext,
        key: Key,
        partition: Partition,
        payload: Payload,
        mode: WriteMode,
        operation_id: Option<OperationId>,
        options: RequestOptions,
    ) -> Result<PendingWrite, ServerError> {
        let state = &mut *cx.state;
        if state.wal_failed {
            return Err(ServerError::WalFailed { core: state.core });
        }
        state.quorums.validate(options.quorum)?;
        let needed = state.required_responses(partition, options.quorum, true);
        let operation = match &payload {
            Payload::Value(value) => Operation::from_request(operation_id, Some(value), &mode, options.expiry),
            Payload::Tombstone => Operation::from_request(operation_id, None, &mode, None),
            Payload::Patch(patch) => operation_id.map(|id| Operation::new(id, patch.digest())),
        };
        let supersedes = match mode {
            WriteMode::Blind => Supersedes::All,
            WriteMode::Sibling => Supersedes::Nothing,
            WriteMode::Context(token) => Supersedes::Seen(decode_context(state, &token, &key, operation.as_ref())?),
            WriteMode::Unchanged(_)
            | WriteMode::Absent
            | WriteMode::Revision(_)
            | WriteMode::WaitUntilAbsent
            | WriteMode::Present => {
                unreachable!("a conditional write of an ordinary key is invalid")
            }
        };
        let replicas_read = (supersedes == Supersedes::All).then(|| state.is_readable_replica(partition).into());
        let write = PendingWrite {
            spec: WriteSpec { key, partition, requested_quorum: options.quorum, strict: options.strict, replicas_read },
            payload,
            supersedes,
            operation,
            first_sent: cx.reply_to.arrival.first_sent,
            needed,
            options,
            read_versions: None,
        };
        // A coordinator that is not a replica acts as a fallback, and has to store a hint.
        if !write.is_on_replica(state) && (write.requires_replica() || !state.hints.has_capacity()) {
            return Err(write.quorum_error(0));
        }
        Ok(write)
    }

    /// Holds back the retry of a blind write until its operation has reached [`MIN_RETRY_AGE`].
    pub(super) fn wait_for_age(&self, cx: &mut RequestContext) -> Progress {
        if self.options.retry && self.is_blind() {
            let wait = MIN_RETRY_AGE.saturating_sub(self.first_sent.age(cx.now()));
            if !wait.is_zero() {
                cx.set_timer(wait);
                return Progress::Pending;
            }
        }
        Progress::NextPhase
    }

    /// Returns whether the write reads from other replicas: to replace their versions, or to find an earlier attempt.
    pub(super) fn reads_first(&self, state: &ShardState, store: &mut impl LocalStore) -> bool {
        let retried = self.operation.as_ref().filter(|_| self.options.retry);
        let has_reason = match retried {
            Some(operation) => !is_known_locally(state, &self.spec.key, operation, store.get(&self.spec.key)),
            None => self.is_blind(),
        };
        has_reason
            && self.is_on_replica(state)
            && self.read_quorum(state.quorums).needed() > state.is_readable_replica(self.spec.partition).into()
    }

    /// Returns whether the write uses a local quorum, in which case the read before it does too.
    pub(super) fn has_local_quorum(&self, quorums: Quorums) -> bool {
        quorums.is_local_write(self.spec.requested_quorum)
    }

    /// Returns how many replicas the write reads from, unless it uses a local quorum.
    pub(super) fn read_quorum(&self, quorums: Quorums) -> Quorum {
        let write = quorums.write_capped(self.spec.requested_quorum);
        let to_replace = if self.is_blind() { write.needed() } else { 1 };
        let to_deduplicate = if self.options.retry { write.min_intersecting() } else { 1 };
        let to_delete = if self.is_blind_delete() { self.delete_quorum(quorums) } else { 1 };
        quorums.read_capped(to_replace.max(to_deduplicate).max(to_delete))
    }

    /// Returns how many replicas a blind delete must have read.
    fn delete_quorum(&self, quorums: Quorums) -> u8 {
        let is_local = self.has_local_quorum(quorums) || self.spec.requested_quorum == FORWARDED_LOCAL_QUORUM;
        if is_local { self.needed } else { quorums.r }
    }

    /// Returns whether the write goes ahead although its read has only this many responses. A delete must not seem to
    /// succeed while reads still find the key.
    pub(super) fn may_proceed_with(&self, state: &ShardState, responses: usize) -> bool {
        (!self.spec.strict || responses >= self.needed.into())
            && (!self.is_blind_delete() || responses >= self.delete_quorum(state.quorums).into())
    }

    /// Returns whether the write would count twice if its read missed an earlier attempt.
    pub(super) fn may_add_again(&self) -> bool {
        self.operation.is_some() && self.adds()
    }

    /// Takes the result of the read, in which `undecodable` replicas have counted as empty.
    pub(super) fn on_read(&mut self, responses: &Responses, undecodable: u8) {
        self.read_versions = responses.merge_complete();
        self.spec.replicas_read =
            self.is_blind().then(|| u8::try_from(responses.len()).unwrap_or(u8::MAX) - undecodable);
    }

    /// Returns what a blind write replaces of `versions`, unless that is all of them.
    fn context_without_later(&self, state: &ShardState, versions: &VersionSet) -> Option<Context> {
        let later = protected_range(timestamp(self.first_sent, state), state.cluster_time());
        let is_later = |version: &Version| version.is_later(&later);
        let keeps_any = self.is_blind() && !self.is_patch() && versions.as_slice().iter().any(is_later);
        keeps_any.then(|| versions.partial_context(|version| !is_later(version)))
    }

    /// Returns whether the write may keep or replicate any of the stored values, which `head` omits.
    pub(super) fn needs_values(&self, state: &ShardState, head: &VersionSet) -> bool {
        let replaces_values = match &self.supersedes {
            _ if self.is_patch() => false,
            Supersedes::All => self.context_without_later(state, head).is_none(),
            Supersedes::Nothing => false,
            Supersedes::Seen(context) => head.with_values().all(|(version, _)| context.history().covers(version.dot)),
        };
        // A deduplicated retry replicates the stored versions.
        let may_be_deduplicated = self.may_be_deduplicated(state, head);
        let merge_keeps_values = self.read_versions.as_ref().is_some_and(|read| !read.replaces_values_of(head));
        !replaces_values || may_be_deduplicated || merge_keeps_values || head.has_old_counters()
    }

    fn may_be_deduplicated(&self, state: &ShardState, versions: &VersionSet) -> bool {
        self.operation.as_ref().is_some_and(|operation| {
            has_seen_operation(versions, operation)
                || state.keys.dedup.replacement(&self.spec.key, operation.hash(), versions).is_some()
        })
    }

    /// Creates the write's version on top of `newest` and appends it to the WAL. `newest` is kept up to date even if
    /// the write fails.
    pub(super) fn apply(mut self, state: &mut ShardState, newest: &mut KeyVersions) -> Result<LocalWrite, ServerError> {
        // A lookup that has found nothing stores nothing, which the change feed would report.
        if let Some(read_versions) = state.fences.visible(&self.spec.key, self.read_versions.take())
            && (!self.is_lookup() || self.may_be_deduplicated(state, &read_versions))
        {
            *newest = state.merge(&self.spec.key, &read_versions, newest.take()).0;
        }
        // The layout may have changed, or the WAL may have failed, since the write was admitted.
        if self.requires_replica() && !self.is_on_replica(state) {
            return Err(self.quorum_error(0));
        }
        if state.wal_failed {
            return Err(ServerError::WalFailed { core: state.core });
        }
        if let (Some(operation), Some(versions)) = (&self.operation, &*newest)
            && let Some(earlier_attempt) = self.find_earlier_attempt(state, operation, versions)?
        {
            return Ok(earlier_attempt);
        }
        if self.is_lookup() {
            return Err(ServerError::PatchNotFound { needed: self.needed });
        }
        let before = newest.as_deref();
        let partial_context = before.and_then(|before| self.context_without_later(state, before));
        let PendingWrite { mut spec, payload, mut supersedes, operation, options, first_sent, .. } = self;
        let keeps_later = partial_context.is_some();
        if let Some(context) = partial_context {
            supersedes = Supersedes::Seen(context);
            // If clocks are wrong, what it keeps may be earlier after all.
            spec.replicas_read = Some(0);
        }
        state.actor.renew_if_keys_removed(spec.partition);
        let dot = state.actor.next_dot(before);
        let written_at = timestamp(first_sent, state);
        // Validated only here, because a retry of a successful write may arrive after its value has expired.
        let expires_at = match options.expiry {
            Some(ttl @ Expiry::After(ttl_ms)) => {
                let extension_ms = state.view.clock.ttl_extension_ms(ttl_ms, state.now)?;
                Some(WallTime(ttl.resolve(written_at)?.0.saturating_add(extension_ms)))
            }
            Some(time) => Some(time.resolve(state.cluster_time())?),
            None => None,
        };
        let mut write = Write {
            value: None,
            supersedes,
            operation,
            is_retry: options.retry,
            replicas_read: spec.replicas_read.unwrap_or(0),
            written_at,
            expires_at,
        };
        match payload {
            Payload::Value(value) => write.value = Some(value),
            Payload::Tombstone => {}
            Payload::Patch(patch) => {
                let later = protected_range(written_at, state.cluster_time());
                let write = LocalWrite::append_patch(state, spec, newest.as_ref(), dot, &patch, write, later)?;
                *newest = Some(Arc::clone(&write.versions));
                return Ok(write);
            }
        }
        let mut write = LocalWrite::append_value(state, spec, newest.as_ref(), dot, write)?;
        if keeps_later {
            // The delta lacks the history of the replaced versions, which a replica that is behind needs.
            write.delta = Arc::clone(&write.versions);
        }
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
        let replicas_read = self.is_blind().then(|| duplicates.clone().map(Version::replicas_read).fold(0, u8::max));
        let dots = duplicates.map(|duplicate| duplicate.dot);
        let mut context = if self.is_patch() {
            Context::for_patch(dots)
        } else {
            context.for_deduplicated_retry(hash, logical_time, dots)
        };
        if version.is_none() {
            context = context.awaiting_replaced_dots(newest);
        }
        let result = WriteResult {
            counts: Box::default(),
            dot: version.map_or(Dot::NONE, |version| version.dot),
            context: context.encode(state.context_key, key),
            superseded: DotList::default(),
            written_at: version.map(|version| version.written_at).unwrap_or_default(),
            expires_at: if self.is_patch() {
                newest.fields_expire_at(state.cluster_time())
            } else {
                version.and_then(Version::expires_at)
            },
            deduplicated: true,
            // Two earlier attempts may have been applied, unaware of each other.
            incomplete: self.options.retry && self.adds() && !self.is_lookup(),
            quorum: QuorumReport::default(),
        };
        // The reply will claim that W replicas have the write, so all of them must recognize the next retry. This node
        // may have only just learned of the replacement, in a separate WAL record from the key's versions.
        let replaced: Box<[Replacement]> = replacement.into_iter().collect();
        Ok(Some(LocalWrite {
            spec: WriteSpec { replicas_read, ..self.spec.clone() },
            result,
            lsn: if replaced.is_empty() { state.lsn_of(key) } else { state.keys.last_lsn() },
            versions: Arc::clone(newest),
            delta: Arc::clone(newest),
            splice: None,
            replaced,
        }))
    }

    fn is_lookup(&self) -> bool {
        matches!(&self.payload, Payload::Patch(patch) if patch.is_lookup)
    }

    /// Converts the write back into the client's request, in order to forward it.
    pub(super) fn into_request(self, context_key: ContextKey) -> Request {
        let (key, options) = (self.spec.key, self.options);
        let mode = match self.supersedes {
            Supersedes::All => WriteMode::Blind,
            Supersedes::Nothing => WriteMode::Sibling,
            Supersedes::Seen(context) => WriteMode::Context(context.encode(context_key, &key)),
        };
        let operation = self.operation.map(|operation| operation.id);
        match self.payload {
            Payload::Patch(patch) => Request::Patch(*patch),
            Payload::Value(value) => Request::Put(Put { key, value, mode, operation, options }),
            Payload::Tombstone => Request::Delete(Delete { key, mode, operation, options }),
        }
    }

    /// Returns the error for a write that times out or loses its quorum before its version is created, after `got`
    /// nodes have responded.
    pub(super) fn quorum_error(&self, got: usize) -> ServerError {
        ServerError::NoMajority { needed: self.needed, got: u8::try_from(got).unwrap_or(u8::MAX).min(self.needed - 1) }
    }

    /// Returns the size of the key, value and context in bytes.
    pub(super) fn bytes(&self) -> usize {
        let context = match &self.supersedes {
            Supersedes::All | Supersedes::Nothing => 0,
            Supersedes::Seen(context) => context.bytes(),
        };
        let payload = match &self.payload {
            Payload::Value(value) => value.len(),
            Payload::Tombstone => 0,
            Payload::Patch(patch) => patch.bytes(),
        };
        self.spec.key.as_bytes().len() + payload + context
    }

    /// Returns whether the write has no context, and replaces all earlier versions.
    pub(super) fn is_blind(&self) -> bool {
        self.supersedes == Supersedes::All
    }

    pub(super) fn is_patch(&self) -> bool {
        matches!(self.payload, Payload::Patch(_))
    }

    fn adds(&self) -> bool {
        matches!(&self.payload, Payload::Patch(patch) if patch.adds())
    }

    /// Returns whether this is a delete without a context. It deletes whatever a read quorum holds.
    pub(super) fn is_blind_delete(&self) -> bool {
        matches!(self.payload, Payload::Tombstone) && self.is_blind()
    }

    /// Returns whether only a replica may create the version. A fallback does not know what the replicas hold.
    fn requires_replica(&self) -> bool {
        self.spec.strict || self.is_blind_delete() || matches!(&self.payload, Payload::Patch(patch) if patch.removes())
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
fn is_known_locally(state: &ShardState, key: &Key, operation: &Operation, cached: Cached) -> bool {
    let Cached::Hit(Some(versions)) = state.newest(key, cached) else { return false };
    has_seen_operation(&versions, operation) || state.keys.dedup.replaced_at(key, operation.hash(), &versions) > 0
}

/// Returns whether `versions` contains an operation's version, or records that it was replaced.
pub(super) fn has_seen_operation(versions: &VersionSet, operation: &Operation) -> bool {
    versions.version_of(operation).is_some_and(|version| version.operation() == Some(operation))
        || versions.history().replaced_at(operation.hash()) > 0
}
