//! Writes of one key: read the newest state, create a version, append and send it at the same time, count the copies,
//! reply.

use std::sync::Arc;

use sloop_wire::message::{
    ContextError, Delete, Precondition, Put, QuorumReport, RequestOptions, ServerError, WriteMode, WriteResult,
};
use sloop_wire::types::{Dot, Key, Value};
use smallvec::SmallVec;

use super::joint_quorum::JointQuorum;
use super::local_write::{LocalWrite, is_only_owner};
use super::overwrite::Overwrite;
use super::pending::PendingWrite;
use super::read_state::{Read, ReadPurpose, knows_operation};
use super::replicate::Replication;
use super::{Coordinated, Coordinator};
use crate::causality::{
    Context, CreatedVersion, Operation, Replacement, Supersedes, Version, VersionSet, Write, precondition_holds,
};
use crate::ids::Lsn;
use crate::io::{Held, Mutation, Unreadable};
use crate::limits::MAX_PENDING_WRITE_BYTES;
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, ReplyTo, Requester};
use crate::state::key_queues::KeyVersions;

/// A write that is appended, or an earlier write that a retry has found.
pub(super) struct AppendedWrite {
    /// The reply, without its counts.
    pub(super) written: WriteResult,
    /// The append that makes this node's copy durable.
    pub(super) append: Lsn,
    /// The newest state of the key, with the write in it.
    pub(super) versions: Arc<VersionSet>,
    /// The set that the other owners have to merge.
    delta: Arc<VersionSet>,
    /// See [`LocalWrite::replaced`].
    replaced: Box<[Replacement]>,
}

/// A client's PUT or DELETE.
struct WriteRequest {
    key: Key,
    value: Option<Value>,
    causality: WriteMode,
    operation: Option<Operation>,
    terms: RequestOptions,
}

impl Coordinator {
    pub(crate) fn on_put(&mut self, state: &mut ShardState, reply_to: ReplyTo, put: Put, held: Held) {
        let Put { key, value, mode: causality, operation: name, options: terms } = put;
        let operation = Operation::from_request(name, Some(&value), &causality, terms.expiry);
        self.write(state, reply_to, WriteRequest { key, value: Some(value), causality, operation, terms }, held);
    }

    pub(crate) fn on_delete(&mut self, state: &mut ShardState, reply_to: ReplyTo, delete: Delete, held: Held) {
        let Delete { key, mode: causality, operation: name, options: terms } = delete;
        let operation = Operation::from_request(name, None, &causality, None);
        self.write(state, reply_to, WriteRequest { key, value: None, causality, operation, terms }, held);
    }

    fn write(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: WriteRequest, held: Held) {
        let retry = request.terms.retry;
        let partition = state.ring.partition(&request.key);
        let is_owner = state.view.is_write_replica(state.view.me, partition);
        let pending = match self.pending(state, request) {
            // This node is no owner, so every copy would need a hint that counts.
            Ok(pending) if !is_owner && (pending.needs_owner() || !state.hints.has_capacity()) => {
                state.stats.quorum_failures += 1;
                return state.reply(reply_to.requester, Err(pending.not_met()));
            }
            Ok(pending) if state.has_capacity() => pending,
            Ok(_) => return state.reply(reply_to.requester, Err(ServerError::overloaded())),
            Err(failure) => return state.reply(reply_to.requester, Err(failure)),
        };
        let is_read_here = state.has_readable_copy(partition);
        if is_owner && !(is_read_here && state.quorums.n == 1) {
            if retry && pending.operation.is_some() && !self.knows_of(state, &pending, held.clone()) {
                return self.read_first(state, reply_to, ReadPurpose::Retry, pending, held);
            }
            // Any write that depends on what is stored reads first if this owner is new, or has lost its data.
            let needs_read = pending.needs_quorum_read();
            let needs_others = needs_read && 1 < pending.read_quorum(state.quorums).needed();
            if needs_others || ((needs_read || pending.is_blind()) && !is_read_here) {
                return self.read_first(state, reply_to, ReadPurpose::Write, pending, held);
            }
        }
        match state.newest(&pending.key, held) {
            Held::Known(newest) => {
                self.create(state, reply_to, pending, newest);
            }
            Held::Unknown => self.create_later(state, reply_to, pending),
        }
    }

    /// Whether this node knows that an earlier try of the write was done.
    fn knows_of(&self, state: &ShardState, pending: &PendingWrite, held: Held) -> bool {
        let Held::Known(Some(set)) = state.newest(&pending.key, held) else { return false };
        let operation = pending.operation();
        knows_operation(&set, operation) || 0 < state.keys.dedup.rank_over(&pending.key, operation.hash(), &set)
    }

    fn read_first(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        purpose: impl FnOnce(Box<PendingWrite>) -> ReadPurpose,
        pending: PendingWrite,
        held: Held,
    ) {
        let (key, partition) = (pending.key.clone(), pending.partition);
        self.read(state, reply_to, Read::new(key, partition, purpose(Box::new(pending))), held);
    }

    /// Creates the version as soon as the newest state of the key is known.
    pub(super) fn create_upon(&mut self, state: &mut ShardState, reply_to: ReplyTo, pending: PendingWrite) {
        match state.newest(&pending.key, Held::Unknown) {
            Held::Known(newest) => {
                self.create(state, reply_to, pending, newest);
            }
            Held::Unknown => self.create_later(state, reply_to, pending),
        }
    }

    /// The newest state of a key is known, and a write waits for it. Returns the state after the write.
    pub(crate) fn on_state(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        newest: KeyVersions,
    ) -> KeyVersions {
        match self.take(state, requester) {
            Some((reply_to, Coordinated::Create(pending))) => self.create(state, reply_to, *pending, newest),
            Some((reply_to, Coordinated::Reconcile(put))) => self.reconcile_with(state, reply_to, *put, newest),
            // The request has timed out.
            _ => newest,
        }
    }

    fn create_later(&mut self, state: &mut ShardState, reply_to: ReplyTo, pending: PendingWrite) {
        let key = pending.key.clone();
        self.wait(state, reply_to, Coordinated::Create(Box::new(pending)));
        state.enqueue(&key, KeyTask::Write(reply_to.requester));
    }

    /// The store cannot read the key, so another owner has to do the write. If a peer forwarded the request, this node
    /// sends a failure, and the peer asks the next owner.
    pub(crate) fn write_elsewhere(&mut self, state: &mut ShardState, requester: Requester, unreadable: &Unreadable) {
        let failure = ServerError::Unreadable { reason: unreadable.reason.clone() };
        match self.take(state, requester) {
            Some((reply_to, Coordinated::Create(pending))) if matches!(requester, Requester::Client(_)) => {
                let request = pending.into_request(state.context_key);
                self.forward(state, reply_to, request, Some(failure));
            }
            Some((_, Coordinated::Reconcile(put))) => state.reply(requester, Err(put.quorum_failure())),
            Some(_) => state.reply(requester, Err(failure)),
            // The request has timed out.
            None => {}
        }
    }

    fn pending(&self, state: &ShardState, request: WriteRequest) -> Result<PendingWrite, ServerError> {
        if request.key.is_reserved() {
            return Err(ServerError::ReservedKey);
        }
        if state.wal_failed {
            return Err(ServerError::WalFailed { core: state.core });
        }
        if self.write_bytes >= MAX_PENDING_WRITE_BYTES {
            return Err(ServerError::overloaded());
        }
        let WriteRequest { key, value, causality, operation, terms } = request;
        let needed = state.quorums.write(terms.quorum)?.needed();
        let (supersedes, guard) = match causality {
            WriteMode::Blind => (Supersedes::All, None),
            WriteMode::Sibling => (Supersedes::Nothing, None),
            WriteMode::Context(token) => (Supersedes::Seen(self.open(state, &token, &key, operation.as_ref())?), None),
            WriteMode::Unchanged(token) => {
                (Supersedes::Seen(self.open(state, &token, &key, operation.as_ref())?), Some(Precondition::Unchanged))
            }
            WriteMode::Absent => (Supersedes::All, Some(Precondition::Absent)),
        };
        let RequestOptions { strict, quorum: asked, retry: is_retry, expiry, .. } = terms;
        let (partition, seen) = (state.ring.partition(&key), None);
        Ok(PendingWrite {
            key,
            partition,
            value,
            supersedes,
            guard,
            operation,
            is_retry,
            asked,
            needed,
            strict,
            expiry,
            seen,
        })
    }

    /// Authenticates and decodes a client's context. A context from before a rollback of the disk may name dots that
    /// this actor has not used yet. It would mark them as seen, so it is rejected, as is one that calls its own write
    /// replaced.
    fn open(
        &self,
        state: &ShardState,
        token: &[u8],
        key: &Key,
        operation: Option<&Operation>,
    ) -> Result<Context, ContextError> {
        let context = Context::decode(token, state.context_key, key)?;
        let history = context.history();
        let names_itself = operation.is_some_and(|operation| 0 < history.replaced_at(operation.hash()));
        if names_itself || state.actor.is_unknown(history) {
            return Err(ContextError::Corrupt { bytes: token.len() });
        }
        Ok(context)
    }

    /// Creates the version of a write, and returns the key's new state.
    fn create(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        mut pending: PendingWrite,
        mut newest: KeyVersions,
    ) -> KeyVersions {
        let seen = pending.seen.take();
        if let Some(seen) = state.visible(&pending.key, seen) {
            (newest, _) = state.merge(&pending.key, &seen, newest);
        }
        let (key, partition) = (pending.key.clone(), pending.partition);
        let (strict, asked) = (pending.strict, pending.asked);
        // The other writes without a context have read from a quorum already.
        let is_overwrite = pending.is_blind() && !pending.needs_quorum_read();
        // Checked again, since the layout may have changed after the request arrived.
        if pending.needs_owner() && !state.view.is_write_replica(state.view.me, partition) {
            state.stats.quorum_failures += 1;
            state.reply(reply_to.requester, Err(pending.not_met()));
            return newest;
        }
        match self.create_version(state, pending, newest.clone()) {
            Err(failure) => {
                state.reply(reply_to.requester, Err(failure));
                newest
            }
            Ok(AppendedWrite { written, append, versions, delta, replaced }) => {
                let newest = Arc::clone(&versions);
                let write = LocalWrite { written, asked, strict, key, partition, versions, replaced };
                let is_local = is_only_owner(state, partition);
                // A sole replica has missed nothing, unless a fallback took the first attempt.
                let may_have_missed = is_overwrite && (!is_local || write.written.deduplicated);
                let overwrite = if may_have_missed { Overwrite::new(state, &write, reply_to.deadline) } else { None };
                if is_local && overwrite.is_none() && !state.is_durable(append) {
                    state.keys.await_append(append, reply_to.requester);
                    self.wait(state, reply_to, Coordinated::LocalWrite(Box::new(write)));
                } else {
                    let quorum = JointQuorum::new(&state.view, partition, asked);
                    let replication = Replication::new(write, quorum, 0, overwrite);
                    self.replicate(state, reply_to, Box::new(replication), append, &delta);
                }
                Some(newest)
            }
        }
    }

    fn create_version(
        &mut self,
        state: &mut ShardState,
        pending: PendingWrite,
        newest: KeyVersions,
    ) -> Result<AppendedWrite, ServerError> {
        if state.wal_failed {
            return Err(ServerError::WalFailed { core: state.core });
        }
        if let (Some(operation), Some(set)) = (&pending.operation, &newest)
            && let Some(appended) = self.find_first_try(state, &pending, operation, set)?
        {
            return Ok(appended);
        }
        let PendingWrite { key, partition, value, supersedes, guard, operation, is_retry, expiry, .. } = pending;
        let has_read = matches!(&supersedes, Supersedes::Seen(context) if !context.history().ranges().is_empty());
        state.actor.renew_if_dropped(partition);
        let dot = state.actor.next_dot(newest.as_deref());
        let now = state.cluster_time();
        // Checked only now, because a retry of a write that succeeded may arrive after the value has expired.
        let expires_at = expiry.map(|expiry| expiry.resolve(now)).transpose()?;
        let write = Write { value, supersedes, operation, is_retry, written_at: now, expires_at };
        let created = match &newest {
            Some(newest) => newest.create(dot, write)?,
            None => VersionSet::default().create(dot, write)?,
        };
        if let Some(guard) =
            guard.filter(|&guard| !precondition_holds(guard, now, newest.as_deref(), has_read, &created))
        {
            let context = newest.unwrap_or_default().context_token(state.context_key, &key);
            return Err(ServerError::PreconditionFailed { precondition: guard, is_retry, context });
        }
        state.actor.use_dot(dot);
        Ok(self.append(state, key, newest.as_deref(), dot, created))
    }

    /// Answers a retry whose first try was done: the other owners get the key's newest state, and no version is
    /// created. Returns `None` if there was no first try.
    fn find_first_try(
        &mut self,
        state: &mut ShardState,
        pending: &PendingWrite,
        operation: &Operation,
        newest: &Arc<VersionSet>,
    ) -> Result<Option<AppendedWrite>, ServerError> {
        let key = &pending.key;
        let hash = operation.hash();
        let replacement = state.keys.dedup.replacement(key, hash, newest);
        let copies = || newest.as_slice().iter().filter(|version| version.operation() == Some(operation));
        let (version, rank) = match newest.version_of(operation) {
            Some(version) if version.operation() != Some(operation) => return Err(ServerError::OperationReused),
            Some(version) => (Some(version), copies().map(|copy| copy.logical_time).fold(0, u64::max)),
            None => (None, newest.history().replaced_at(hash).max(replacement.map_or(0, |known| known.logical_time))),
        };
        if rank == 0 {
            return Ok(None);
        }
        let context = match &pending.supersedes {
            Supersedes::All | Supersedes::Nothing => Context::default(),
            Supersedes::Seen(context) => context.clone(),
        };
        let written = WriteResult {
            dot: version.map_or(Dot::NONE, |version| version.dot),
            context: context.after_retry(hash, rank, copies().map(|copy| copy.dot)).encode(state.context_key, key),
            superseded: SmallVec::new(),
            written_at: version.map(|version| version.written_at).unwrap_or_default(),
            expires_at: version.and_then(Version::expires_at),
            deduplicated: true,
            incomplete: false,
            quorum: QuorumReport::default(),
        };
        // The reply says that W owners have the write, so they must all recognise the next retry. This node may only
        // just have learned of the replacement, in a record that is not about the key's state.
        let replaced: Box<[Replacement]> = replacement.into_iter().collect();
        let append = if replaced.is_empty() { state.lsn_of(key) } else { state.keys.appended() };
        Ok(Some(AppendedWrite { written, append, versions: Arc::clone(newest), delta: Arc::clone(newest), replaced }))
    }

    #[inline(always)]
    pub(super) fn append(
        &mut self,
        state: &mut ShardState,
        key: Key,
        before: Option<&VersionSet>,
        dot: Dot,
        created: CreatedVersion,
    ) -> AppendedWrite {
        let context = created.delta().context_token(state.context_key, &key);
        let CreatedVersion { versions: set, delta, superseded } = created;
        let written = WriteResult {
            dot,
            context,
            superseded,
            written_at: state.cluster_time(),
            expires_at: set.version(dot).and_then(Version::expires_at),
            deduplicated: false,
            incomplete: false,
            quorum: QuorumReport::default(),
        };
        let versions = Arc::new(set);
        let delta = delta.map_or_else(|| Arc::clone(&versions), Arc::new);
        let mut change = Mutation::merge(&key, before, Arc::clone(&delta), Arc::clone(&versions));
        if let Mutation::Merge { replaced, .. } = &mut change
            && !replaced.is_empty()
        {
            state.retain_new(&key, replaced, before, &versions);
            state.record_replaced(&key, replaced);
        }
        let append = state.append_versions(key, Some(Arc::clone(&versions)), change);
        AppendedWrite { written, append, versions, delta, replaced: Box::default() }
    }
}
