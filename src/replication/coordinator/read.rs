//! Quorum reads of one key (Dynamo, §4.5): ask R healthy replicas, merge their responses, reply, and start read repair.
//! If a replica is slow, one more is asked: a hedged request (Dean and Barroso, "The Tail at Scale"), which Cassandra
//! calls speculative retry.
//!
//! Some writes start with a read: see [`PendingWrite::reads_first`].

use std::time::Duration;

use sloop_wire::message::{
    Get, QuorumReport, ReadResult, Reply, RequestOptions, ServerError, VersionInfo, VersionList,
};
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::EXTRA_REPLICA_WAIT;
use sloop_wire::types::{Instant, Key, NodeId};

use super::context::{Progress, RequestContext};
use super::fanout::{Fanout, on_layout_mismatch};
use super::responses::Responses;
use super::staleness;
use super::write::{PendingWrite, has_seen_operation};
use crate::causality::{CausalHistory, Context, KeyTtl, Operation, VersionSet};
use crate::io::{Cached, LoadMode, LoadResult, Unreadable};
use crate::limits::READ_ALL_ONE_IN;
use crate::peer::background_work::BackgroundWork;
use crate::peer::{BeforeWrite, Fetch, PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::quorum::{Quorum, QuorumStatus};
use crate::staleness::sync_proofs::Proofs;
use crate::state::ShardState;
use crate::state::continuations::{LoadPurpose, RequestRpc};
use crate::state::key_queues::KeyVersions;
use crate::state::verdict::Verdict;
use crate::throttle::LOOKUP_COST;

/// A read in flight. Its next phase is either the write that it precedes, or collecting the remaining responses for
/// read repair.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) key: Key,
    pub(super) purpose: ReadPurpose,
    options: GetOptions,
    pub(super) fanout: Fanout,
    pub(super) responses: Responses,
    /// Number of responses that the reply was based on; 0 before the reply.
    pub(super) responses_in_reply: usize,
    /// The local replica's versions. Peers whose digest matches do not send theirs.
    local: KeyVersions,
    local_error: Option<Unreadable>,
    /// The error of a replica whose versions do not fit into a frame.
    remote_error: Option<ServerError>,
    /// Number of replicas to ask once the local versions have been loaded.
    deferred_requests: Option<usize>,
    /// For each replica, when it was last proven in sync with the local one. The proofs are captured when the read
    /// starts, because a later proof says nothing about data that was read earlier.
    sync_proofs: Proofs,
    /// Since when the replicas had had all sloppy writes when the read started.
    settled_since: Option<Instant>,
    /// Number of hedges sent in place of unresponsive replicas, which are exempt from the hedge budget.
    unbudgeted_hedges: usize,
    /// The time halfway to the deadline, after which every replica that has not responded counts as unresponsive.
    halfway_to_deadline: Instant,
    /// Until this time, the read waits for R + 1 responses, because the local replica may be behind.
    extra_replica_until: Option<Instant>,
    /// Number of replicas with undecodable data that were counted as empty. With any, the read waits for all replicas.
    undecodable: u8,
    /// For a write: whether a replica has reported that the operation was replaced.
    is_operation_replaced: bool,
}

/// What a read does with the merged responses.
#[derive(Debug)]
pub(super) enum ReadPurpose {
    /// Reply with the live siblings.
    Get,
    /// Reply with all versions of the local replica, including tombstones.
    Siblings,
    /// Continue with this write.
    Write(Box<PendingWrite>),
}

/// The client's options for a GET.
#[derive(Debug, Default)]
struct GetOptions {
    /// The requested R, or 0 for the layout's default.
    quorum: u8,
    max_staleness_ms: Option<u32>,
    /// Whether the reply lists the replicas that responded.
    replica_names: bool,
    /// The history of the client's context, which the reply has to include (read-your-writes).
    after: Option<Box<CausalHistory>>,
    /// When a read that accepts stale data stops waiting for its quorum, and replies with the responses so far.
    degrade_at: Option<Instant>,
}

impl Read {
    pub(super) fn new(key: Key, partition: Partition, purpose: ReadPurpose) -> Read {
        Read {
            key,
            purpose,
            options: GetOptions::default(),
            fanout: Fanout::new(partition, 0, Quorum::default()),
            responses: Responses::default(),
            responses_in_reply: 0,
            local: None,
            local_error: None,
            remote_error: None,
            deferred_requests: None,
            sync_proofs: Proofs::new(),
            settled_since: None,
            unbudgeted_hedges: 0,
            halfway_to_deadline: Instant::default(),
            extra_replica_until: None,
            undecodable: 0,
            is_operation_replaced: false,
        }
    }

    /// Creates the read for a client's GET. Fails if the quorum exceeds N or the context is invalid.
    pub(super) fn for_get(cx: &RequestContext, get: Get, partition: Partition) -> Result<Read, ServerError> {
        let RequestOptions { quorum, max_staleness_ms, replica_names, .. } = get.options;
        cx.state.quorums.validate(quorum)?;
        let mut options = GetOptions { quorum, max_staleness_ms, replica_names, after: None, degrade_at: None };
        if let Some(token) = &get.after {
            let context = Context::decode(token, cx.state.context_key, &get.key)?;
            options.after = Some(Box::new(context.into_required()));
        }
        if max_staleness_ms.is_some() {
            options.degrade_at = Some(cx.now() + cx.time_left() * 7 / 8);
        }
        Ok(Read { options, ..Read::new(get.key, partition, ReadPurpose::Get) })
    }

    pub(super) fn before_write(write: PendingWrite) -> Read {
        Read::new(write.spec.key.clone(), write.spec.partition, ReadPurpose::Write(Box::new(write)))
    }

    /// Discards all responses, which do not count under a new layout.
    pub(super) fn into_next_attempt(self) -> Read {
        let mut next = Read { options: self.options, ..Read::new(self.key, self.fanout.partition, self.purpose) };
        next.fanout.attempt = self.fanout.attempt + 1;
        next
    }

    /// Reads the local replica, which counts as a response and may be all that is needed, and asks the others.
    pub(super) fn start(&mut self, cx: &mut RequestContext, cached: Cached) -> Progress {
        self.halfway_to_deadline = cx.now() + cx.time_left() / 2;
        self.choose_quorum(cx.state);
        self.capture_proofs(cx.state);
        let reads_locally = self.is_local() || cx.state.is_readable_replica(self.fanout.partition);
        let is_only_replica = self.is_local() || (reads_locally && cx.state.quorums.n == 1);
        let remote_needed = self.fanout.remote_needed(reads_locally);
        let asks_all = !is_only_replica && self.decide_to_ask_all(cx, reads_locally);
        let count = if asks_all { usize::MAX } else { remote_needed };
        if reads_locally {
            match cached {
                Cached::Hit(versions) => {
                    self.add_local(cx.state, versions);
                    if remote_needed == 0 && !asks_all && self.freshness_error(cx.state).is_none() {
                        return self.complete(cx);
                    }
                }
                Cached::Miss => {
                    let purpose = LoadPurpose::Read(cx.requester(), self.fanout.attempt);
                    let mode = if self.pending_write().is_some() { LoadMode::Head } else { LoadMode::Complete };
                    cx.state.load(purpose, self.key.clone(), mode);
                    // Without the local digest, the replicas would read and send values that are about to be replaced.
                    // The write cannot proceed without the local versions anyway.
                    if self.pending_write().is_some() && !is_only_replica {
                        self.deferred_requests = Some(count);
                        return Progress::Pending;
                    }
                }
            }
        }
        if !is_only_replica {
            self.ask_replicas(cx, reads_locally, count);
        }
        self.check_quorum(cx)
    }

    fn choose_quorum(&mut self, state: &ShardState) {
        let quorums = state.quorums;
        match &self.purpose {
            ReadPurpose::Get if quorums.is_local_read(self.options.quorum) => self.fanout.use_local_quorum(state),
            ReadPurpose::Get => self.fanout.quorum = quorums.read_capped(self.options.quorum),
            ReadPurpose::Siblings => self.fanout.quorum = quorums.read_capped(1),
            ReadPurpose::Write(write) if write.has_local_quorum(quorums) => {
                self.fanout.use_local_quorum(state);
            }
            ReadPurpose::Write(write) => self.fanout.quorum = write.read_quorum(quorums),
        }
    }

    /// Takes the sync proofs for a GET whose reply may miss acknowledged writes.
    fn capture_proofs(&mut self, state: &mut ShardState) {
        if !matches!(self.purpose, ReadPurpose::Get) {
            return;
        }
        self.settled_since = state.sloppy_writes.settled_since(state.now.instant);
        let is_weak = self.may_miss_writes(state) || self.counts_local_writes(state);
        if is_weak {
            state.sync_proofs.on_read(state.now.instant);
        }
        if is_weak || self.options.max_staleness_ms.is_some() {
            self.sync_proofs = state.sync_proofs.of(self.fanout.partition);
        }
    }

    /// Selects the other replicas, and asks up to `count` of them.
    fn ask_replicas(&mut self, cx: &mut RequestContext, reads_locally: bool, count: usize) {
        self.fanout.select_replicas(cx.state, reads_locally);
        // The timer is needed even if all candidates are asked, since it also finds the slow ones.
        let has_candidates = !self.fanout.candidates.is_empty();
        for _ in 0..count.min(self.fanout.candidates.len()) {
            self.send_to_next(cx);
        }
        self.set_timer(cx, has_candidates);
    }

    /// Decides whether to read from all replicas in order to trigger read repair. This is done for a sample of all
    /// reads, and for the first GET of a key in a partition whose replicas have diverged. A local quorum stays in its
    /// region, and so cannot verify a key.
    fn decide_to_ask_all(&mut self, cx: &mut RequestContext, reads_locally: bool) -> bool {
        if self.pending_write().is_some() {
            return false;
        }
        cx.shared.replicated_reads += 1;
        let is_sampled = cx.shared.replicated_reads.is_multiple_of(READ_ALL_ONE_IN);
        if !reads_locally || self.fanout.is_regional {
            return is_sampled;
        }
        let Some(divergence) = cx.state.divergence_of(&self.key) else { return is_sampled };
        let now = cx.now();
        if divergence.may_be_stale && self.may_miss_writes(cx.state) && self.options.max_staleness_ms.is_none() {
            // This read could miss acknowledged writes, so it bypasses the throttle. It is not charged either, because
            // that would delay the repair that makes such reads unnecessary.
            let count = self.fanout.quorum.needed() + 1;
            let wait = EXTRA_REPLICA_WAIT + cx.state.read_network_time(cx.state.view.me, self.fanout.partition, count);
            self.extra_replica_until = Some(now + wait.min(cx.time_left() * 7 / 8));
        } else if cx.state.throttle.allows(now, BackgroundWork::ReadRepair) {
            let remote_replicas = u64::from(cx.state.quorums.n) - 1;
            cx.state.throttle.charge(now, BackgroundWork::ReadRepair, LOOKUP_COST * remote_replicas);
        } else {
            return is_sampled;
        }
        cx.state.stats.divergent_partition_reads += 1;
        true
    }

    fn send_to_next(&mut self, cx: &mut RequestContext) {
        if let Some(replica) = self.fanout.next_replica(cx.state) {
            let key = self.key.clone();
            let known = self.local.as_ref().map(|local| local.digest());
            let before_write = self.pending_write().map(|write| {
                let seen = self.local.as_ref().map(|local| local.history().clone()).unwrap_or_default();
                Box::new(BeforeWrite { seen, operation: write.operation.as_ref().map(Operation::hash) })
            });
            let request = PeerRequest::Fetch(Fetch { key, known, before_write });
            cx.send(replica, self.fanout.partition, request, RequestRpc::Read { attempt: self.fanout.attempt });
        }
    }

    pub(super) fn on_response(&mut self, cx: &mut RequestContext, from: NodeId, response: PeerResult) -> Progress {
        self.fanout.on_response(from);
        match response {
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(layout))) => {
                return on_layout_mismatch(cx, layout).unwrap_or_else(|| {
                    self.send_to_next(cx);
                    Progress::Pending
                });
            }
            Ok(PeerResponse::Rejected(Rejection::Undecodable)) if self.ignores_undecodable() => {
                self.add_undecodable(cx, from);
            }
            response => {
                if !self.add_remote(cx.state, from, response) {
                    self.fanout.quorum.on_failed();
                    self.send_to_next(cx);
                }
            }
        }
        self.check_quorum(cx)
    }

    pub(super) fn on_local_read(&mut self, cx: &mut RequestContext, result: LoadResult) -> Progress {
        let result = result.map(|versions| self.add_local(cx.state, versions));
        if let Some(count) = self.deferred_requests.take() {
            self.ask_replicas(cx, true, count);
        }
        match result {
            Ok(()) => {}
            Err(error) if error.is_undecodable && self.ignores_undecodable() => {
                self.add_undecodable(cx, cx.state.view.me);
            }
            Err(error) => {
                self.fanout.quorum.on_failed();
                self.local_error = Some(error);
                self.send_to_next(cx);
            }
        }
        self.check_quorum(cx)
    }

    /// Stops waiting for an extra replica, degrades the read, or hedges it, depending on which delay has passed.
    pub(super) fn on_timer(&mut self, cx: &mut RequestContext) -> Progress {
        let now = cx.now();
        if !self.fanout.has_timer_expired(now) || self.deferred_requests.is_some() {
            return Progress::Pending;
        }
        if self.extra_replica_until.take_if(|until| now >= *until).is_some() {
            let progress = self.check_quorum(cx);
            if progress != Progress::Pending {
                return progress;
            }
        }
        if self.options.degrade_at.take_if(|degrade_at| now >= *degrade_at).is_some()
            && self.may_reply_without_quorum(cx.state)
        {
            return self.complete_degraded(cx);
        }
        if self.fanout.is_due(now) {
            if self.fanout.candidates.is_empty() && self.may_write_without_quorum(cx.state) && self.is_stalled(cx.state)
            {
                return self.complete(cx);
            }
            self.hedge(cx);
        }
        self.set_timer(cx, !self.fanout.candidates.is_empty() || self.pending_write().is_some());
        Progress::Pending
    }

    /// Asks one more replica: always in place of an unresponsive one, and in place of a slow one if the hedge budget
    /// allows it.
    fn hedge(&mut self, cx: &mut RequestContext) {
        let partition = self.fanout.partition;
        let is_overdue = cx.now() >= self.halfway_to_deadline && !cx.state.is_saturated;
        let mut unresponsive = 0;
        for &replica in &self.fanout.in_flight {
            unresponsive += usize::from(is_overdue || cx.state.verdict(partition, replica) >= Verdict::Late);
            if let Some(peer) = cx.state.peer_core((partition, replica)) {
                cx.state.peers.on_late(peer);
            }
        }
        let is_free = self.unbudgeted_hedges < unresponsive;
        if let Some(&next) = self.fanout.candidates.first()
            && (is_free || cx.state.may_hedge(partition, next))
        {
            self.unbudgeted_hedges += usize::from(is_free);
            self.fanout.hedged_to = Some(next);
            cx.state.stats.hedges += 1;
            cx.state.stats.hedges_for_slow += u64::from(!is_free);
            self.send_to_next(cx);
        }
    }

    fn set_timer(&mut self, cx: &mut RequestContext, hedges: bool) {
        let hedge_at = hedges.then(|| self.fanout.hedge_at(cx.now(), cx.state.peers.hedge_delay()));
        if let Some(next) = [hedge_at, self.options.degrade_at, self.extra_replica_until].into_iter().flatten().min() {
            self.fanout.set_timer(cx, next);
        }
    }

    fn add_local(&mut self, state: &ShardState, versions: KeyVersions) {
        self.local = state.fences.visible(&self.key, versions);
        self.add_response(state.view.me, self.local.clone());
    }

    /// Counts a peer's response. Returns false if the RPC failed.
    pub(super) fn add_remote(&mut self, state: &mut ShardState, from: NodeId, response: PeerResult) -> bool {
        let versions = match response {
            Ok(PeerResponse::Versions(versions)) => versions,
            Ok(PeerResponse::DigestMatch) => self.local.clone(),
            Ok(PeerResponse::Replaced { versions, replaced }) => {
                state.record_peer_replacements(&self.key, &versions, &replaced);
                self.is_operation_replaced = true;
                Some(versions)
            }
            Ok(PeerResponse::Outcome(outcome)) => {
                self.remote_error = outcome.err();
                return false;
            }
            _ => return false,
        };
        self.add_response(from, versions);
        true
    }

    /// Counts a replica with undecodable data as empty. It may have held an acknowledged value, so the read then waits
    /// for all other replicas.
    fn add_undecodable(&mut self, cx: &mut RequestContext, replica: NodeId) {
        self.add_response(replica, None);
        self.undecodable += 1;
        while !self.fanout.candidates.is_empty() {
            self.send_to_next(cx);
        }
    }

    fn add_response(&mut self, replica: NodeId, versions: KeyVersions) {
        self.fanout.quorum.on_replica();
        self.responses.push(replica, versions);
    }

    /// Finishes the read if the responses so far decide its outcome.
    fn check_quorum(&mut self, cx: &mut RequestContext) -> Progress {
        // For a write, it is enough that one replica knows of another attempt.
        let status = if self.has_found_earlier_attempt() { QuorumStatus::Reached } else { self.fanout.quorum.status() };
        match status {
            QuorumStatus::Pending if self.options.degrade_at.is_none() && self.may_reply_without_quorum(cx.state) => {
                self.complete_degraded(cx)
            }
            QuorumStatus::Pending => Progress::Pending,
            QuorumStatus::Reached if self.wants_more_responses() && self.has_outstanding(cx.state) => Progress::Pending,
            QuorumStatus::Reached => match self.freshness_error(cx.state) {
                None => self.complete(cx),
                Some(error) => self.on_not_fresh(cx, error),
            },
            QuorumStatus::Impossible if self.may_reply_without_quorum(cx.state) => self.complete_degraded(cx),
            QuorumStatus::Impossible if self.has_outstanding(cx.state) && self.may_yet_succeed(cx.state) => {
                Progress::Pending
            }
            QuorumStatus::Impossible => self.on_quorum_impossible(cx),
        }
    }

    /// Tries the remaining replicas one at a time, because the responses so far are staler than the client accepts.
    fn on_not_fresh(&mut self, cx: &mut RequestContext, error: ServerError) -> Progress {
        // The responses to earlier hedges were not enough, so an unresponsive replica has to be replaced again.
        self.unbudgeted_hedges = 0;
        if self.fanout.leave_region(cx.state) {
            self.set_timer(cx, true);
        }
        let mut remaining = self.fanout.in_flight.iter().chain(&self.fanout.candidates);
        let is_hopeless = self.has_default_quorum(cx.state)
            && matches!(error, ServerError::TooStale { .. })
            && self.responses.contains(cx.state.view.me)
            && remaining.all(|replica| cx.state.verdict(self.fanout.partition, *replica) >= Verdict::Late);
        if (is_hopeless || self.options.degrade_at.is_none()) && self.may_reply_without_quorum(cx.state) {
            self.complete_degraded(cx)
        } else if self.has_outstanding(cx.state) {
            Progress::Pending
        } else if !self.fanout.candidates.is_empty() {
            self.send_to_next(cx);
            // The running timer is for replicas that have responded, and would mark this one as slow prematurely.
            self.set_timer(cx, true);
            Progress::Pending
        } else if self.may_reply_without_quorum(cx.state) {
            self.complete_degraded(cx)
        } else {
            cx.fail_quorum(error);
            Progress::Done
        }
    }

    fn on_quorum_impossible(&mut self, cx: &mut RequestContext) -> Progress {
        if self.may_write_without_quorum(cx.state) {
            return self.complete(cx);
        }
        let error = match self.local_error.take() {
            Some(Unreadable { reason, .. }) => ServerError::Unreadable { reason },
            None => self.unmet_error(),
        };
        cx.fail_quorum(error);
        Progress::Done
    }

    fn complete_degraded(&mut self, cx: &mut RequestContext) -> Progress {
        cx.state.stats.degraded_reads += 1;
        self.complete(cx)
    }

    /// Merges the responses, and either replies and starts read repair or passes the result to the pending write.
    fn complete(&mut self, cx: &mut RequestContext) -> Progress {
        let merged = self.responses.merge();
        if let Some(merged) = &merged {
            cx.state.detect_rollback(merged);
        }
        let empty = VersionSet::default();
        match &mut self.purpose {
            ReadPurpose::Get => {
                self.responses_in_reply = self.responses.len();
                let result = self.result(cx.state, merged.as_deref().unwrap_or(&empty));
                self.record_stats(cx.state, &result);
                cx.reply(Ok(Reply::Read(result)));
                if !self.fanout.in_flight.is_empty() {
                    return Progress::NextPhase;
                }
                self.repair(cx.state);
                Progress::Done
            }
            ReadPurpose::Siblings => {
                let list = list_versions(cx.state, &self.key, merged.as_deref().unwrap_or(&empty));
                cx.reply(Ok(Reply::Siblings(list)));
                Progress::Done
            }
            ReadPurpose::Write(write) => {
                write.on_read(&self.responses, self.undecodable);
                Progress::NextPhase
            }
        }
    }

    /// Builds the reply to a GET.
    fn result(&self, state: &ShardState, versions: &VersionSet) -> ReadResult {
        let mut replica_names = Vec::new();
        if self.options.replica_names {
            replica_names.extend(self.responses.iter().map(|(replica, _)| state.view.node_name(*replica)));
        }
        let counts = self.fanout.quorum.report();
        let quorum = QuorumReport {
            hedged: self.fanout.hedged_to.is_some(),
            degraded: counts.replicas < counts.required,
            staleness_ms: self.staleness_ms(state).filter(|bound_ms| self.covers_sloppy_writes(state, *bound_ms)),
            behind_context: self.is_behind_context(),
            ..counts
        };
        ReadResult { replica_names, ..read_result(state, &self.key, versions, quorum) }
    }

    fn record_stats(&self, state: &mut ShardState, result: &ReadResult) {
        state.hedge_budget.on_success();
        state.stats.reads_by_replicas += 1;
        state.stats.stale_reads += u64::from(self.responses.replicas_differ());
        state.stats.sibling_reads += u64::from(result.opaque_values().count() > 1);
        state.stats.hedges_won += u64::from(self.fanout.hedged_to.is_some_and(|node| self.responses.contains(node)));
        if result.quorum.degraded {
            state.sync_proofs.on_read(state.now.instant);
        }
    }

    pub(super) fn timeout_error(&self, state: &ShardState) -> ServerError {
        if self.fanout.quorum.status() == QuorumStatus::Reached
            && let Some(error) = self.freshness_error(state)
        {
            return error;
        }
        self.unmet_error()
    }

    /// Explains why too few replicas have responded.
    fn unmet_error(&self) -> ServerError {
        if self.pending_write().is_some() {
            return ServerError::NoMajority {
                needed: self.fanout.quorum.needed(),
                got: self.fanout.quorum.available(),
            };
        }
        self.remote_error.clone().unwrap_or_else(|| self.fanout.quorum.unmet_error())
    }

    /// Returns whether the read involves only this node, regardless of the layout.
    pub(super) fn is_local(&self) -> bool {
        matches!(self.purpose, ReadPurpose::Siblings)
    }

    pub(super) fn pending_write(&self) -> Option<&PendingWrite> {
        match &self.purpose {
            ReadPurpose::Write(write) => Some(write),
            ReadPurpose::Get | ReadPurpose::Siblings => None,
        }
    }

    /// Returns whether the read precedes a write that goes ahead with the responses so far.
    fn may_write_without_quorum(&self, state: &ShardState) -> bool {
        self.pending_write().is_some_and(|write| write.may_proceed_with(state, self.responses.len()))
    }

    /// Returns whether the remaining replicas can make up for a quorum that is out of reach, because the client accepts
    /// stale data, or because a write would go ahead with their responses.
    fn may_yet_succeed(&self, state: &ShardState) -> bool {
        let remaining =
            self.fanout.in_flight.len() + self.fanout.candidates.len() + usize::from(self.is_loading(state));
        self.options.max_staleness_ms.is_some()
            || self.pending_write().is_some_and(|write| write.may_proceed_with(state, self.responses.len() + remaining))
    }

    /// Returns whether waiting any longer would cost a write the time that it needs for its fallbacks.
    fn is_stalled(&self, state: &ShardState) -> bool {
        let partition = self.fanout.partition;
        let is_late = |replica: &NodeId| state.verdict(partition, *replica) >= Verdict::Late;
        let can_do_without = || {
            let fallbacks = state.view.fallbacks_in(&state.view.layout, partition).len();
            self.pending_write()
                .is_some_and(|write| !write.may_add_again() && self.responses.len() + fallbacks >= write.needed.into())
        };
        state.now.instant >= self.halfway_to_deadline || (self.fanout.in_flight.iter().all(is_late) && can_do_without())
    }

    fn has_found_earlier_attempt(&self) -> bool {
        self.pending_write().and_then(|write| write.operation.as_ref()).is_some_and(|operation| {
            let mut replicas = self.responses.iter().filter_map(|(_, versions)| versions.as_ref());
            self.is_operation_replaced || replicas.any(|versions| has_seen_operation(versions, operation))
        })
    }

    /// Returns whether a replica with undecodable data counts as empty. This is true for a blind delete, since such a
    /// key could otherwise never be deleted.
    fn ignores_undecodable(&self) -> bool {
        self.pending_write().is_some_and(PendingWrite::is_blind_delete)
    }

    fn wants_more_responses(&self) -> bool {
        let has_extra = self.responses.len() > usize::from(self.fanout.quorum.needed());
        self.undecodable > 0 || (self.extra_replica_until.is_some() && !has_extra)
    }

    /// Returns whether an RPC or the local read is still in flight.
    fn has_outstanding(&self, state: &ShardState) -> bool {
        !self.fanout.in_flight.is_empty() || self.is_loading(state)
    }

    fn is_loading(&self, state: &ShardState) -> bool {
        let has_local_result = self.responses.contains(state.view.me) || self.local_error.is_some();
        !has_local_result && state.is_readable_replica(self.fanout.partition)
    }

    /// Returns whether R + W ≤ N, so that the read can miss acknowledged writes.
    pub(super) fn may_miss_writes(&self, state: &ShardState) -> bool {
        !state.quorums.intersects_writes(self.fanout.quorum.needed().into())
    }

    fn counts_local_writes(&self, state: &ShardState) -> bool {
        staleness::counts_local_writes(state, self.options.quorum, self.fanout.quorum)
    }

    /// Returns whether the responses lack a write that is in the client's context.
    fn is_behind_context(&self) -> bool {
        self.options.after.as_ref().is_some_and(|after| {
            let merged = self.responses.merge();
            !merged.as_ref().map_or(&CausalHistory::default(), |versions| versions.history()).covers_all(after)
        })
    }

    /// Returns whether the fallbacks had delivered their hints by the time that a staleness bound refers to.
    fn covers_sloppy_writes(&self, state: &ShardState, bound_ms: u32) -> bool {
        let proven_at = state.now.instant.saturating_sub(Duration::from_millis(bound_ms.into()));
        self.settled_since.is_some_and(|since| since <= proven_at)
    }

    /// Returns the staleness bound for the writes that replicas have acknowledged, rounded up, or `None` if there is no
    /// proven bound.
    fn staleness_ms(&self, state: &ShardState) -> Option<u32> {
        let counts_local_writes = self.counts_local_writes(state);
        if state.quorums.intersects_writes(self.responses.len()) && !counts_local_writes {
            return Some(0);
        }
        let has_responded = |replica| self.responses.contains(replica);
        let bound =
            staleness::bound(state, self.fanout.partition, &self.sync_proofs, counts_local_writes, has_responded)?;
        Some(u32::try_from(bound.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX - 1))
    }

    /// Checks the responses against the client's context and staleness limit.
    fn freshness_error(&self, state: &ShardState) -> Option<ServerError> {
        let replicas = self.fanout.quorum.replication_factor();
        let responded = u8::try_from(self.responses.len()).unwrap_or(u8::MAX);
        // If all replicas lack a write that is in the context, the key was garbage-collected or only a fallback has the
        // write. The read then succeeds, and the reply is flagged as behind the context.
        if responded < replicas && self.is_behind_context() {
            return Some(ServerError::BehindContext { responded, replicas });
        }
        let max_staleness_ms = self.options.max_staleness_ms?;
        if (self.has_default_quorum(state) && !self.counts_local_writes(state)) || self.accepts_any_response() {
            return None;
        }
        match self.staleness_ms(state) {
            Some(staleness_ms) if staleness_ms <= max_staleness_ms => None,
            staleness_ms => Some(ServerError::TooStale { max_staleness_ms, staleness_ms }),
        }
    }

    /// Returns whether the cluster's default R has responded to a read that did not ask for a local quorum. That counts
    /// as fresh enough, so that a staleness limit never fails a read that would succeed with the defaults.
    fn has_default_quorum(&self, state: &ShardState) -> bool {
        self.responses.len() >= state.quorums.r.into() && !staleness::asks_for_local_quorum(state, self.options.quorum)
    }

    /// Returns whether at least one replica has responded and the client accepts unbounded staleness.
    fn accepts_any_response(&self) -> bool {
        self.options.max_staleness_ms == Some(RequestOptions::ANY_STALENESS) && !self.responses.is_empty()
    }

    /// Returns whether the read may reply without its quorum. A client that accepts any staleness even gets data that
    /// is behind its context, and the reply says so.
    fn may_reply_without_quorum(&self, state: &ShardState) -> bool {
        let is_fresh_enough = || match self.freshness_error(state) {
            Some(ServerError::TooStale { .. }) => self.has_default_quorum(state),
            error => error.is_none(),
        };
        self.accepts_any_response() || (self.options.max_staleness_ms.is_some() && is_fresh_enough())
    }
}

/// Returns what a GET finds in the merged versions. A key that was never written has no siblings, but still a context.
#[inline(always)]
pub(super) fn read_result(state: &ShardState, key: &Key, versions: &VersionSet, quorum: QuorumReport) -> ReadResult {
    let now = state.cluster_time();
    let mut count_steps = Vec::new();
    ReadResult {
        siblings: versions.siblings_and_steps(now, &mut count_steps),
        count_steps,
        fields_expire_at: versions.fields_expire_at(now),
        context: versions.context_token(state.context_key, key),
        quorum,
        replica_names: Vec::new(),
    }
}

fn list_versions(state: &ShardState, key: &Key, versions: &VersionSet) -> VersionList {
    // The floors are taken out of the sums that they belong to.
    let removals = versions.removals_at(state.cluster_time());
    let infos = versions.as_slice().iter().filter(|version| version.removals().is_none()).map(|version| VersionInfo {
        dot: version.dot,
        node: state.view.actor_name(version.dot.actor),
        field: version.field(),
        value: version.client_value(&removals),
        written_at: version.written_at,
        expires_at: version
            .key_ttl()
            .map(|lifetime| lifetime.until)
            .filter(|time| *time != KeyTtl::NEVER)
            .or(version.expires_at()),
        operation: version.operation().map(|operation| operation.id.clone()),
    });
    VersionList { versions: infos.collect(), context: versions.context_token(state.context_key, key) }
}
