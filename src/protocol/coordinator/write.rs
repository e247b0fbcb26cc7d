//! The first phase of a put or delete: admission, deduplication of retries, and the creation of the new version.
//! `replicate.rs` has the second phase.

use std::sync::Arc;

use sloop_wire::message::{
    ContextError, Delete, Expiry, Put, QuorumReport, Request, RequestOptions, ServerError, WriteMode, WriteResult,
};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Dot, DotList, Key, OperationId, Value};

use super::context::RequestContext;
use super::local_write::{LocalWrite, WriteSpec};
use crate::causality::{Context, ContextKey, Operation, Replacement, Supersedes, Version, VersionSet, Write};
use crate::io::Cached;
use crate::limits::MAX_PENDING_WRITE_BYTES;
use crate::quorum::{Quorum, Quorums};
use crate::state::ShardState;
use crate::state::key_queues::KeyVersions;

/// A put or delete whose version has not been created yet.
#[derive(Debug)]
pub(super) struct PendingWrite {
    pub(super) spec: WriteSpec,
    /// The new value, or `None` for a delete.
    value: Option<Value>,
    supersedes: Supersedes,
    pub(super) operation: Option<Operation>,
    is_retry: bool,
    /// The write's W at the time it arrived.
    needed: u8,
    /// The value's TTL or expiry time, which is resolved when the version is created.
    expiry: Option<Expiry>,
    /// The result of the [`PreRead`], which is merged into the key before the version is created.
    pub(super) read_versions: KeyVersions,
}

/// Why a write reads from other replicas before it creates its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PreRead {
    /// The write replaces the key's current versions: a blind delete, or a blind put on a replica without its data.
    Versions,
    /// The write is a retry, and must not create a second version if an earlier attempt succeeded.
    EarlierAttempt,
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
        let supersedes = match mode {
            WriteMode::Blind => Supersedes::All,
            WriteMode::Sibling => Supersedes::Nothing,
            WriteMode::Context(token) => Supersedes::Seen(decode_context(state, &token, &key, operation.as_ref())?),
            WriteMode::Unchanged(_) | WriteMode::Absent | WriteMode::Revision(_) | WriteMode::WaitUntilAbsent => {
                unreachable!("a conditional write of an ordinary key is invalid")
            }
        };
        let write = PendingWrite {
            spec: WriteSpec { key, partition, requested_quorum: options.quorum, strict: options.strict },
            value,
            supersedes,
            operation,
            is_retry: options.retry,
            needed,
            expiry: options.expiry,
            read_versions: None,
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
            return Some(PreRead::EarlierAttempt);
        }
        let must_read = if has_local_copy {
            self.is_blind_delete()
                && (self.has_local_quorum(state.quorums)
                    || self.read_quorum(state.quorums, PreRead::Versions).needed() > 1)
        } else {
            // This replica is new or has lost its data, so every write that depends on the stored versions must read.
            self.supersedes == Supersedes::All
        };
        must_read.then_some(PreRead::Versions)
    }

    /// Returns whether the write uses a local quorum, in which case the read before it does too.
    pub(super) fn has_local_quorum(&self, quorums: Quorums) -> bool {
        quorums.is_local_write(self.spec.requested_quorum)
    }

    /// Returns how many replicas have to respond to the read before a write that does not use a local quorum.
    pub(super) fn read_quorum(&self, quorums: Quorums, pre_read: PreRead) -> Quorum {
        let versions = quorums.read_capped(0);
        let earlier_attempt = quorums.write_capped(self.spec.requested_quorum).min_intersecting();
        match pre_read {
            PreRead::Versions => versions,
            PreRead::EarlierAttempt if self.is_blind_delete() => {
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
        !replaces_values || may_be_deduplicated || merge_keeps_values
    }

    /// Creates the write's version on top of `newest` and appends it to the WAL. `newest` is kept up to date even if
    /// the write fails.
    pub(super) fn apply(mut self, state: &mut ShardState, newest: &mut KeyVersions) -> Result<LocalWrite, ServerError> {
        if let Some(read_versions) = state.fences.visible(&self.spec.key, self.read_versions.take()) {
            *newest = state.merge(&self.spec.key, &read_versions, newest.take()).0;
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
        let PendingWrite { spec, value, supersedes, operation, is_retry, expiry, .. } = self;
        let before = newest.as_deref();
        state.actor.renew_if_keys_removed(spec.partition);
        let dot = state.actor.next_dot(before);
        let now = state.cluster_time();
        // Validated only here, because a retry of a successful write may arrive after its value has expired.
        state.view.clock.check_expiry(expiry)?;
        let expires_at = expiry.map(|expiry| expiry.resolve(now)).transpose()?;
        let write = Write { value, supersedes, operation, is_retry, written_at: now, expires_at };
        let created = match before {
            Some(before) => before.create(dot, write)?,
            None => VersionSet::default().create(dot, write)?,
        };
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
        }))
    }

    /// Converts the write back into the client's request, without its timeout, in order to forward it.
    pub(super) fn into_request(self, context_key: ContextKey) -> Request {
        let WriteSpec { key, requested_quorum: quorum, strict, .. } = self.spec;
        let mode = match self.supersedes {
            Supersedes::All => WriteMode::Blind,
            Supersedes::Nothing => WriteMode::Sibling,
            Supersedes::Seen(context) => WriteMode::Context(context.encode(context_key, &key)),
        };
        let operation = self.operation.map(|operation| operation.id);
        let options =
            RequestOptions { quorum, strict, retry: self.is_retry, expiry: self.expiry, ..RequestOptions::default() };
        match self.value {
            Some(value) => Request::Put(Put { key, value, mode, operation, options }),
            None => Request::Delete(Delete { key, mode, operation, options }),
        }
    }

    /// Returns the error for a write that times out or loses its quorum before its version is created.
    pub(super) fn quorum_error(&self) -> ServerError {
        ServerError::QuorumNotMet { needed: self.needed, got: 0 }
    }

    /// Returns the size of the key, value and context in bytes.
    pub(super) fn bytes(&self) -> usize {
        let context = match &self.supersedes {
            Supersedes::All | Supersedes::Nothing => 0,
            Supersedes::Seen(context) => context.bytes(),
        };
        self.spec.key.as_bytes().len() + self.value.as_ref().map_or(0, Value::len) + context
    }

    /// Returns whether this is a put without a context, which replaces all values (`overwrite.rs`).
    pub(super) fn is_blind_put(&self) -> bool {
        self.value.is_some() && self.supersedes == Supersedes::All
    }

    /// Returns whether this is a delete without a context. It deletes whatever a read quorum holds.
    pub(super) fn is_blind_delete(&self) -> bool {
        self.value.is_none() && self.supersedes == Supersedes::All
    }

    /// Returns whether only a replica may create the version. A fallback does not know what the replicas hold.
    pub(super) fn requires_replica(&self) -> bool {
        self.spec.strict || self.is_blind_delete()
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
