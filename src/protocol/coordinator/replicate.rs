//! The copies of a write: all owners get the write at once, and fallbacks store hints for owners that are down (sloppy
//! quorum).
//!
//! ```text
//!   own log ──────────────────────────────────▶ durable ─┐
//!   owner b ── merge ─────────────────────────▶ stored ──┼──▶ W copies ──▶ reply
//!   owner c ── merge ──▶ silent                          │
//!      ├── fallback d ── merge, hint for c ───▶ stored ──┘
//!      └── no fallback: this node keeps a hint for c, which does not count
//! ```
//! The write goes on after its reply, until every owner has a copy or a hint.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::DEFAULT_HEDGE_DELAY;
use sloop_wire::message::{ServerError, WriteResult};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, NodeId};

use super::joint_quorum::{CopyState, JointQuorum};
use super::local_write::{LocalWrite, acknowledge};
use super::overwrite::{Next, Overwrite, Reconciliation};
use super::{Coordinated, Coordinator};
use crate::causality::{Replacement, VersionSet};
use crate::ids::Lsn;
use crate::limits::STRAGGLER_TIMEOUT;
use crate::peer::{Merge, PeerRequest, PeerResponse, Rejection, RpcError};
use crate::quorum::QuorumStatus;
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, RpcPurpose};

/// A write whose version is created, and which waits for its copies.
#[derive(Debug)]
pub(super) struct Replication {
    /// The reply without its counts; `None` once the client has the reply.
    written: Option<WriteResult>,
    /// When the client got its reply.
    answered_at: Option<Instant>,
    /// The W that the client asks for, 0 for the layout's W.
    asked: u8,
    quorum: JointQuorum,
    strict: bool,
    key: Key,
    partition: Partition,
    versions: Arc<VersionSet>,
    /// See [`LocalWrite::replaced`].
    replaced: Box<[Replacement]>,
    /// Fallbacks that were not asked yet; `None` until the first one is needed.
    fallbacks: Option<VecDeque<NodeId>>,
    /// How many rounds of replication the write has had before this one. Their responses do not count.
    round: u8,
    /// For a put without a context that may need another round.
    overwrite: Option<Overwrite>,
}

impl Replication {
    /// A write that is appended on this node, and needs the copies of `quorum`.
    pub(super) fn new(write: LocalWrite, quorum: JointQuorum, round: u8, overwrite: Option<Overwrite>) -> Replication {
        let LocalWrite { written, asked, strict, key, partition, versions, replaced } = write;
        Replication {
            written: Some(written),
            answered_at: None,
            asked,
            quorum,
            strict,
            key,
            partition,
            versions,
            replaced,
            fallbacks: None,
            round,
            overwrite,
        }
    }

    /// Ends this round of a put without a context.
    fn into_reconciliation(self) -> Reconciliation {
        let Replication {
            written, asked, strict, key, partition, versions, replaced, quorum, round, overwrite, ..
        } = self;
        let (written, overwrite) = written.zip(overwrite).expect("only a put without a reply has another round");
        let write = LocalWrite { written, asked, strict, key, partition, versions, replaced };
        Reconciliation { write, overwrite, round, needed: quorum.needed() }
    }

    /// The request that stores `set` on another node.
    fn merge_request(&self, set: &Arc<VersionSet>, stands_for: Option<NodeId>) -> PeerRequest {
        let wants_report = self.overwrite.as_ref().is_some_and(Overwrite::wants_reports);
        PeerRequest::Merge(Merge {
            wants_report,
            replaced: self.replaced.clone(),
            ..Merge::new(&self.key, set, stands_for)
        })
    }

    /// The failure of a write that has timed out.
    pub(crate) fn not_met(&self) -> ServerError {
        self.quorum.not_met()
    }

    pub(crate) fn partition(&self) -> Partition {
        self.partition
    }

    /// Whether the client has a reply.
    pub(crate) fn is_answered(&self) -> bool {
        self.written.is_none()
    }

    pub(crate) fn set_answered(&mut self, now: Instant) {
        (self.written, self.answered_at) = (None, Some(now));
        self.overwrite = None;
    }

    /// What the write does once W copies are durable.
    fn next(&self, state: &ShardState) -> Next {
        match &self.overwrite {
            Some(overwrite) => overwrite.next(state, self.partition, self.quorum.needed()),
            None => Next::Acknowledge,
        }
    }

    /// Replies that W copies are durable.
    fn acknowledge(&mut self, state: &mut ShardState, requester: Requester) {
        let written = self.written.take().expect("a write gets one reply");
        acknowledge(state, requester, WriteResult { quorum: self.quorum.level(), ..written });
    }

    /// How long ago the client got its reply.
    pub(super) fn answered_for(&self, now: Instant) -> Duration {
        self.answered_at.map_or(Duration::ZERO, |answered_at| now.since(answered_at))
    }

    /// Whether copies are in flight.
    pub(crate) fn is_in_flight(&self) -> bool {
        self.quorum.is_in_flight()
    }
}

impl Coordinator {
    /// Waits for this node's own append, and sends the write to all other owners at the same time.
    pub(super) fn replicate(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        mut replication: Box<Replication>,
        mut append: Lsn,
        delta: &Arc<VersionSet>,
    ) {
        let requester = reply_to.requester;
        if !state.view.is_write_replica(state.view.me, replication.partition) {
            for owner in replication.quorum.stand_in() {
                append = state.store_hint(owner, replication.key.clone(), true).unwrap_or(append);
            }
        }
        replication.quorum.own_settled = state.is_durable(append);
        let settled = replication.quorum.own_settled;
        let owners = replication.quorum.lacking();
        let request = (!owners.is_empty()).then(|| replication.merge_request(delta, None));
        let has_next_round = replication.overwrite.as_ref().is_some_and(Overwrite::needs_another_round);
        self.wait_for_own(state, reply_to, replication, settled, append);
        if let Some(request) = request {
            self.send_to(state, requester, &owners, &request);
            self.set_timer(state, requester, DEFAULT_HEDGE_DELAY);
        }
        if has_next_round {
            // The next round changes the key's state, which the caller is still using.
            return self.set_timer(state, requester, DEFAULT_HEDGE_DELAY);
        }
        self.check_write(state, requester);
    }

    fn send_to(&mut self, state: &mut ShardState, requester: Requester, owners: &[NodeId], request: &PeerRequest) {
        let Some(partition) = self.replication(requester).map(Replication::partition) else { return };
        for owner in owners {
            if state.can_reach(partition, *owner) {
                self.ask_for_copy(state, requester, *owner, *owner, request.clone());
            } else {
                self.ask_fallback(state, requester, *owner);
            }
        }
    }

    fn wait_for_own(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        replication: Box<Replication>,
        settled: bool,
        append: Lsn,
    ) {
        let requester = reply_to.requester;
        self.wait(state, reply_to, Coordinated::Write(replication));
        if !settled {
            state.keys.await_append(append, requester);
        }
    }

    fn replication_mut(&mut self, requester: Requester) -> Option<&mut Replication> {
        match self.waiting.get_mut(requester) {
            Some(Coordinated::Write(replication)) => Some(replication),
            _ => None,
        }
    }

    fn replication(&self, requester: Requester) -> Option<&Replication> {
        match self.waiting.get(requester) {
            Some(Coordinated::Write(replication)) => Some(replication),
            _ => None,
        }
    }

    fn ask_for_copy(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        owner: NodeId,
        to: NodeId,
        request: PeerRequest,
    ) {
        let Some(replication) = self.replication_mut(requester) else { return };
        if let Some(copy) = replication.quorum.copy_for(owner) {
            copy.in_flight += 1;
        }
        if let Some(overwrite) = &mut replication.overwrite {
            overwrite.on_sent(to);
        }
        state.send(to, replication.partition, request, RpcPurpose::Replicate(requester, replication.round, owner));
    }

    /// Lets the next fallback store the copy of an owner. If there is none, this node keeps a hint for the owner, which
    /// does not count towards W.
    fn ask_fallback(&mut self, state: &mut ShardState, requester: Requester, owner: NodeId) {
        let Some(fallback) = self.next_fallback(state, requester) else {
            return self.hint_replica(state, requester, owner);
        };
        let Some(request) = self.merge_request(requester, Some(owner)) else { return };
        self.ask_for_copy(state, requester, owner, fallback, request);
    }

    fn merge_request(&self, requester: Requester, stands_for: Option<NodeId>) -> Option<PeerRequest> {
        self.replication(requester).map(|replication| replication.merge_request(&replication.versions, stands_for))
    }

    fn next_fallback(&mut self, state: &mut ShardState, requester: Requester) -> Option<NodeId> {
        let view = Arc::clone(&state.view);
        let replication = self.replication_mut(requester).filter(|replication| !replication.strict)?;
        let partition = replication.partition;
        let fallbacks = replication.fallbacks.get_or_insert_with(|| view.fallbacks(partition).into());
        let mut left = std::mem::take(fallbacks);
        let has_it =
            |node: &NodeId| self.replication(requester).is_some_and(|replication| replication.quorum.has(*node));
        let is_good = |node: &NodeId| *node != view.me && state.can_reach(partition, *node) && !has_it(node);
        let found = std::iter::from_fn(|| left.pop_front()).find(is_good);
        if let Some(replication) = self.replication_mut(requester) {
            replication.fallbacks = Some(left);
        }
        found
    }

    fn hint_replica(&mut self, state: &mut ShardState, requester: Requester, owner: NodeId) {
        let Some(replication) = self.replication_mut(requester) else { return };
        let key = replication.key.clone();
        let Some(copy) =
            replication.quorum.copy_for(owner).filter(|copy| copy.in_flight == 0 && copy.state == CopyState::Missing)
        else {
            return;
        };
        copy.state = CopyState::Hinted;
        state.store_hint(owner, key, false);
    }

    /// A node has responded to the request to store a copy, or will not respond.
    pub(crate) fn on_copy_response(
        &mut self,
        state: &mut ShardState,
        (requester, round): (Requester, u8),
        owner: NodeId,
        from: NodeId,
        response: Result<PeerResponse, RpcError>,
    ) {
        let Some(replication) = self.replication_mut(requester) else { return };
        if replication.round != round {
            return;
        }
        if let Some(overwrite) = &mut replication.overwrite {
            overwrite.on_response(from, &response);
        }
        let is_owner = replication.quorum.is_owner(owner);
        let Some(copy) = replication.quorum.copy_for(owner) else { return };
        copy.in_flight -= 1;
        let is_missing = copy.state == CopyState::Missing;
        let is_stored =
            matches!(response, Ok(PeerResponse::Stored | PeerResponse::Report(_) | PeerResponse::Replaced { .. }));
        match response {
            _ if is_stored && is_missing => copy.state = CopyState::Stored(from),
            // The request named an older garbage collection round than the peer's. This node has drained for the newer
            // round, so the write is not outdated, and is sent again.
            Ok(PeerResponse::Rejected(Rejection::StaleRound(_))) => {
                let stands_for = (from != owner).then_some(owner);
                let Some(request) = self.merge_request(requester, stands_for) else { return };
                self.ask_for_copy(state, requester, owner, from, request);
            }
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(newer))) => {
                self.resume_once_known(state, requester, newer)
            }
            _ if is_missing && is_owner => self.ask_fallback(state, requester, owner),
            _ => {}
        }
        self.check_write(state, requester);
    }

    /// Some owners have not responded to a write. A fallback is asked for each silent owner; a slow owner is waited
    /// for, as another copy would only add load. A write that has its reply waits for [`STRAGGLER_TIMEOUT`].
    pub(crate) fn hedge_write(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(replication) = self.replication_mut(requester) else { return };
        if let Some(answered_at) = replication.answered_at {
            let left = (answered_at + STRAGGLER_TIMEOUT).since(state.now.instant);
            if left.is_zero() {
                return self.hint_late_replicas(state, requester);
            }
            return self.set_timer(state, requester, left);
        }
        let (partition, is_overwrite) = (replication.partition, replication.overwrite.is_some());
        for owner in replication.quorum.late() {
            if state.is_unresponsive(partition, owner) {
                self.ask_fallback(state, requester, owner);
            }
        }
        self.set_timer(state, requester, DEFAULT_HEDGE_DELAY);
        if is_overwrite {
            self.check_write(state, requester);
        }
    }

    /// Stores a hint for each owner that has not stored an answered write yet, and forgets the write.
    fn hint_late_replicas(&mut self, state: &mut ShardState, requester: Requester) {
        if let Some((_, Coordinated::Write(replication))) = self.take(state, requester) {
            for owner in replication.quorum.missing() {
                state.store_hint(owner, replication.key.clone(), false);
            }
        }
    }

    /// The layouts have changed: turns each local write into a write that counts its copies.
    pub(super) fn replicate_local_writes(&mut self, state: &mut ShardState) {
        for requester in self.waiting.matching(|request| matches!(request, Coordinated::LocalWrite(_))) {
            if let Some((reply_to, Coordinated::LocalWrite(write))) = self.take(state, requester) {
                let quorum = JointQuorum::new(&state.view, write.partition, write.asked);
                self.wait(state, reply_to, Coordinated::Write(Box::new(Replication::new(*write, quorum, 0, None))));
            }
        }
    }

    /// The layouts have changed: counts the copies again, and sends the write to owners that lack it.
    pub(crate) fn rebase_write(&mut self, state: &mut ShardState, requester: Requester) {
        let view = Arc::clone(&state.view);
        let Some(replication) = self.replication_mut(requester) else { return };
        replication.quorum.rebase(&view, replication.partition, replication.asked);
        replication.fallbacks = None;
        self.send_to_missing_owners(state, requester);
        self.check_write(state, requester);
    }

    /// Sends the write to the owners for which no copy is stored or in flight, under the newest layout.
    pub(crate) fn send_to_missing_owners(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(lacking) = self.replication(requester).map(|replication| replication.quorum.lacking()) else { return };
        if lacking.is_empty() {
            return;
        }
        let Some(request) = self.merge_request(requester, None) else { return };
        self.send_to(state, requester, &lacking, &request);
        self.set_timer(state, requester, DEFAULT_HEDGE_DELAY);
    }

    /// This node's own copy is durable.
    pub(crate) fn on_own_copy(&mut self, state: &mut ShardState, requester: Requester) {
        match self.waiting.get_mut(requester) {
            Some(Coordinated::Write(replication)) => {
                replication.quorum.own_settled = true;
                self.check_write(state, requester);
            }
            Some(Coordinated::LocalWrite(_)) => self.acknowledge_local_write(state, requester),
            _ => {}
        }
    }

    /// This node's log has failed during the write.
    pub(crate) fn on_own_copy_failed(&mut self, state: &mut ShardState, requester: Requester) {
        let needs_reply = match self.take(state, requester) {
            Some((_, Coordinated::Write(replication))) => !replication.is_answered(),
            Some((_, Coordinated::LocalWrite(_))) => true,
            _ => false,
        };
        if needs_reply {
            state.reply(requester, Err(ServerError::WalFailed { core: state.core }));
        }
    }

    /// Stores a hint for each owner without a copy, because no further nodes will be asked.
    pub(super) fn hint_missing_replicas(&mut self, state: &mut ShardState, replication: &mut Replication) {
        for owner in replication.quorum.give_up() {
            state.store_hint(owner, replication.key.clone(), false);
        }
    }

    fn check_write(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(replication) = self.replication_mut(requester) else { return };
        if !replication.is_answered() {
            match replication.quorum.verdict() {
                QuorumStatus::Pending => return,
                QuorumStatus::Reached => match replication.next(state) {
                    Next::Acknowledge => replication.acknowledge(state, requester),
                    Next::Wait => return,
                    Next::Reconcile => {
                        if !replication.quorum.own_settled {
                            state.keys.stop_awaiting(requester);
                        }
                        if let Some((reply_to, Coordinated::Write(replication))) = self.take(state, requester) {
                            self.reconcile(state, reply_to, Box::new(replication.into_reconciliation()));
                        }
                        return;
                    }
                },
                QuorumStatus::Impossible => {
                    state.stats.quorum_failures += 1;
                    state.reply(requester, Err(replication.not_met()));
                }
            }
            replication.set_answered(state.now.instant);
        }
        if replication.quorum.is_complete() && !replication.is_in_flight() {
            self.take(state, requester);
        }
    }
}
