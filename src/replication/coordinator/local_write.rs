//! A write whose version has been appended to the coordinator's WAL.
//!
//! If the coordinator is the only replica (N = 1), the write only waits for the fsync and skips all quorum bookkeeping,
//! which speeds up pipelined writes on a single node. Otherwise, or if the layout changes in the meantime, it is
//! replicated (`replicate.rs`).

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::message::{Patch, QuorumReport, Reply, ServerError, VersionLimit, WriteResult};
use sloop_wire::types::{Dot, DotList, Key, WallTime};

use super::context::{Progress, RequestContext};
use super::write_spec::WriteSpec;
use crate::causality::{
    AppliedPatch, Context, CreatedVersion, PatchWrite, Replaced, Replacement, Splice, Version, VersionSet, Write,
    WriteEnvironment,
};
use crate::ids::{ClusterVersion, Lsn};
use crate::io::Mutation;
use crate::limits::FIELD_SPLICE_FACTOR;
use crate::state::ShardState;

/// A write that this node has appended to its WAL, or an earlier attempt that a retry has found there.
#[derive(Debug)]
pub(super) struct LocalWrite {
    pub(super) spec: WriteSpec,
    /// The reply to the client. Its quorum report is filled in when the write is acknowledged.
    pub(super) result: WriteResult,
    /// The WAL record that makes the write durable on this node.
    pub(super) lsn: Lsn,
    /// All versions of the key after the write.
    pub(super) versions: Arc<VersionSet>,
    /// The delta to replicate, which is all that an up-to-date replica needs.
    pub(super) delta: Arc<VersionSet>,
    /// For a patch: builds `versions` from those before it.
    pub(super) splice: Option<Arc<Splice>>,
    /// For a retry: the write that replaced its operation, if any.
    pub(super) replaced: Box<[Replacement]>,
}

impl LocalWrite {
    /// Creates the version of a put or delete with the dots from `first`, and appends it to the WAL.
    #[inline(always)]
    pub(super) fn append_value(
        state: &mut ShardState,
        spec: WriteSpec,
        before: Option<&Arc<VersionSet>>,
        first: Dot,
        write: Write,
    ) -> Result<LocalWrite, ServerError> {
        let empty = VersionSet::default();
        let stored = before.map_or(&empty, Arc::as_ref);
        let (dot, last, created, context) = if stored.needs_replace(&write.supersedes) {
            let Replaced { created, dot, last, context } =
                stored.replace(first, write, &environment(state, &spec.key))?;
            (dot, last, created, context.encode(state.context_key, &spec.key))
        } else {
            let created = stored.create(first, write)?;
            let context = created.delta().context_token(state.context_key, &spec.key);
            (first, first, created, context)
        };
        state.actor.mark_dots_used(first, last);
        Ok(LocalWrite::append(state, spec, before, dot, created, None, context))
    }

    /// Appends a new version to the WAL. `before` is what the key held when the version was created, and
    /// `context` is for the reply.
    #[inline(always)]
    fn append(
        state: &mut ShardState,
        spec: WriteSpec,
        before: Option<&Arc<VersionSet>>,
        dot: Dot,
        created: CreatedVersion,
        splice: Option<Arc<Splice>>,
        context: Bytes,
    ) -> LocalWrite {
        let key = &spec.key;
        let CreatedVersion { versions, delta, superseded } = created;
        let version = versions.version(dot);
        let result = WriteResult {
            counts: Box::default(),
            dot,
            context,
            superseded,
            written_at: version.map_or_else(|| state.cluster_time(), |version| version.written_at),
            expires_at: version.and_then(Version::expires_at),
            deduplicated: false,
            incomplete: false,
            quorum: QuorumReport::default(),
        };
        let versions = Arc::new(versions);
        let delta = delta.map_or_else(|| Arc::clone(&versions), Arc::new);
        let mut mutation = Mutation::merge(key, before.map(Arc::as_ref), Arc::clone(&delta), Arc::clone(&versions));
        if let Mutation::Merge { splice: logged, replaced, leaf_delta, .. } = &mut mutation {
            logged.clone_from(&splice);
            state.record_change(key, before, &delta, leaf_delta.digest, state.keys.last_lsn().next());
            if !replaced.is_empty() {
                state.retain_unrecorded(key, replaced, before.map(Arc::as_ref), &versions);
                state.record_replaced(key, replaced);
            }
        }
        let lsn = state.append_versions(key.clone(), Some(Arc::clone(&versions)), mutation);
        LocalWrite { spec, result, lsn, versions, delta, splice, replaced: Box::default() }
    }

    /// Applies a patch with the dots from `first`, and appends the result to the WAL.
    pub(super) fn append_patch(
        state: &mut ShardState,
        mut spec: WriteSpec,
        stored: Option<&Arc<VersionSet>>,
        first: Dot,
        patch: &Patch,
        write: Write,
        later: Range<WallTime>,
    ) -> Result<LocalWrite, ServerError> {
        let before = stored.map(Arc::as_ref);
        let patch = PatchWrite { patch, write, later, environment: environment(state, &spec.key) };
        let expires_at = patch.write.expires_at;
        // An earlier attempt may have been applied on replicas that this one has not read.
        let incomplete = patch.write.is_retry && patch.patch.adds();
        let applied = before.unwrap_or(&VersionSet::default()).patch(first, patch);
        if let (Err(ServerError::VersionLimit(VersionLimit::RemovedCounters { .. })), Some(stored)) = (&applied, stored)
        {
            state.request_sweep(&spec.key, stored);
        }
        let AppliedPatch { versions, receipt, last, replicas_read } = applied?;
        state.actor.mark_dots_used(first, last);
        let expires_at = expires_at.or(versions.fields_expire_at(state.cluster_time()));
        spec.replicas_read = replicas_read;
        // The client has not seen the other fields, so a write with this context must not replace them.
        let context = Context::for_patch([receipt]).encode(state.context_key, &spec.key);
        let splice = match before {
            Some(before) if state.view.version >= ClusterVersion::SIXTH => {
                Splice::between_fields(before, &versions, FIELD_SPLICE_FACTOR * state.min_spliced_bytes).map(Arc::new)
            }
            _ => None,
        };
        let created = CreatedVersion { versions, delta: None, superseded: DotList::default() };
        let mut write = LocalWrite::append(state, spec, stored, receipt, created, splice, context);
        write.result = WriteResult { expires_at, incomplete, ..write.result };
        Ok(write)
    }

    /// Returns whether the write has no replica other than this node.
    pub(super) fn has_only_local_replica(&self, state: &ShardState) -> bool {
        state.quorums.n == 1 && state.view.change.is_none() && state.is_replica(self.spec.partition)
    }

    /// Acknowledges a write that has no other replica.
    pub(super) fn on_durable(&mut self, cx: &mut RequestContext) -> Progress {
        assert!(cx.state.is_durable(self.lsn), "a write is acknowledged only after its fsync");
        self.acknowledge(cx, QuorumReport { n: 1, required: 1, replicas: 1, zones: 1, ..QuorumReport::default() });
        Progress::Done
    }

    /// Replies that the write is durable on a quorum. This consumes `result`.
    pub(super) fn acknowledge(&mut self, cx: &mut RequestContext, mut quorum: QuorumReport) {
        quorum.degraded = self.spec.replicas_read.is_some_and(|replicas| replicas < quorum.required);
        cx.state.hedge_budget.on_success();
        cx.state.stats.deduplicated_writes += u64::from(self.result.deduplicated);
        if quorum.fallbacks == 0 {
            cx.state.stats.writes_by_replicas += 1;
        } else {
            cx.state.stats.writes_with_fallbacks += 1;
        }
        let context = mem::take(&mut self.result.context);
        let superseded = mem::take(&mut self.result.superseded);
        cx.reply(Ok(Reply::Write(WriteResult { context, superseded, quorum, counts: Box::default(), ..self.result })));
    }
}

fn environment<'a>(state: &'a ShardState, key: &Key) -> WriteEnvironment<'a> {
    let expired_by = state.view.clock.earliest_time_at(state.now);
    let grace_ms = u64::try_from(state.tombstone_grace.as_millis()).unwrap_or(u64::MAX);
    let gc_before = WallTime(expired_by.0.saturating_sub(grace_ms));
    WriteEnvironment { expired_by, gc_before, closed_sums: state.sweeps.closed_sums(key) }
}
