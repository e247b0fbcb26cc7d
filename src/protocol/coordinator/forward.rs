//! Forwards a request to a node that can coordinate it. A forwarded request is never forwarded again.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_hedging::DEFAULT_HEDGE_DELAY;
use sloop_wire::message::{Delete, Outcome, Request, SendTime, ServerError, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId, OperationId};
use smallvec::SmallVec;

use super::{Coordinated, Coordinator};
use crate::io::Held;
use crate::limits::{FALLBACK_DELAY, FORWARD_RETRY_DELAY, LIST_HEDGE_DELAY};
use crate::peer::{PeerRequest, PeerResponse, Rejection, RpcError};
use crate::ring::View;
use crate::state::continuations::{ReplyTo, Requester, RpcPurpose};
use crate::state::{MaybeWritten, ShardState};

/// A request that another node coordinates.
#[derive(Debug)]
pub(super) struct Forward {
    /// The number of this attempt to forward the request. Responses to earlier attempts have other numbers.
    number: u64,
    request: Request,
    partition: Partition,
    /// Nodes that can coordinate the request and were not asked yet, the best first.
    candidates: VecDeque<NodeId>,
    /// Forwarded copies of the request that have no response yet.
    in_flight: usize,
    /// The nodes that were asked, the last one at the end.
    asked: SmallVec<[NodeId; 2]>,
    /// Whether a further node was asked because another was slow or silent.
    hedged: bool,
    began: Instant,
    /// The R or W that the request needs.
    needed: u8,
    /// Whether this node may coordinate the request. A node whose disk is full does not coordinate writes.
    is_possible_here: bool,
    /// The failure of the last node that refused the request.
    refused: Option<ServerError>,
}

impl Forward {
    /// The request for the next node. If another node was asked before, a write is a retry, since that node may have
    /// done the write.
    fn next_request(&self) -> Request {
        let mut request = self.request.clone();
        let is_retry = !self.asked.is_empty() && request.is_write();
        if let Some(terms) = request.options_mut() {
            terms.retry |= is_retry;
        }
        request
    }

    /// The time after which the response is late. A page of a listing takes longer than a request for one key.
    fn hedge_after(&self) -> Duration {
        if matches!(self.request, Request::ListKeys(_)) { LIST_HEDGE_DELAY } else { DEFAULT_HEDGE_DELAY }
    }

    pub(crate) fn not_met(&self) -> ServerError {
        let needed = self.needed;
        match &self.refused {
            Some(refused @ ServerError::QuorumNotMet { .. }) => refused.clone(),
            Some(refused) if !self.may_be_done() => refused.clone(),
            None if self.request.is_conditional() && self.asked.is_empty() => {
                ServerError::PreconditionUnchecked { needed, got: 0 }
            }
            _ => ServerError::QuorumNotMet { needed, got: 0 },
        }
    }

    fn maybe_written(&self) -> MaybeWritten {
        MaybeWritten { needed: self.needed, is_retry: self.request.options().retry }
    }

    /// Whether a node that has not responded yet may have done the write.
    fn may_be_done(&self) -> bool {
        self.request.is_write() && 0 < self.in_flight
    }
}

impl Coordinator {
    /// Coordinates a client's request on this node, or forwards the request.
    pub(crate) fn route(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: Request, held: Held) {
        let is_possible_here = match &request {
            Request::ListKeys(keys) => state.has_readable_copy(keys.partition),
            other => state.has_readable_copy(other.partition(state.ring)),
        };
        match is_possible_here {
            // This node's log has failed. If no other node can do the write, the reply says so.
            true if state.wal_failed && request.is_write() => {
                let stopped = ServerError::WalFailed { core: state.core };
                self.forward(state, reply_to, request, Some(stopped));
            }
            true => self.coordinate(state, reply_to, request, held),
            false => self.forward(state, reply_to, request, None),
        }
    }

    /// Forwards a request. If no node can coordinate it, the reply is `refused`.
    pub(crate) fn forward(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        request: Request,
        refused: Option<ServerError>,
    ) {
        if !state.has_capacity() {
            return state.reply(reply_to.requester, Err(ServerError::overloaded()));
        }
        let partition = request.partition(state.ring);
        let is_possible_here = refused.is_none();
        let candidates = self.coordinators(state, partition, &request, is_possible_here);
        self.forwards += 1;
        let request = self.with_operation_id(request);
        let needed = self.needed(state, &request);
        let forward = Forward {
            number: self.forwards,
            request,
            partition,
            candidates,
            in_flight: 0,
            asked: SmallVec::new(),
            hedged: false,
            began: state.now.instant,
            needed,
            is_possible_here,
            refused,
        };
        state.stats.forwarded += 1;
        self.wait(state, reply_to, Coordinated::Forward(Box::new(forward)));
        self.ask_next_coordinator(state, reply_to.requester);
    }

    /// A peer has forwarded a request to this node, which may not forward the request again.
    pub(crate) fn on_forwarded(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: Request, held: Held) {
        if matches!(request, Request::Siblings(_)) {
            return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::Timeout));
        }
        let (partition, me) = (request.partition(state.ring), state.view.me);
        // Every layout change waits for all nodes of both layouts, so such a node knows from whom to read. Any other
        // node may be outdated.
        let is_able = match request.is_write() {
            true => !needs_owner(&request) || state.view.is_write_replica(me, partition),
            false => state.view.write_layouts().any(|layout| layout.contains(me)),
        };
        if !is_able {
            return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoData));
        }
        self.coordinate(state, reply_to, request, held);
    }

    /// Asks the next node that can coordinate the request. If no node is left and none may still respond, the request
    /// fails.
    pub(crate) fn ask_next_coordinator(&mut self, state: &mut ShardState, requester: Requester) {
        let Some((reply_to, Coordinated::Forward(mut forward))) = self.take(state, requester) else {
            return;
        };
        match forward.candidates.pop_front() {
            Some(next) if next == state.view.me => self.coordinate_after_all(state, reply_to, &forward),
            Some(next) => {
                let left_ms =
                    u32::try_from(reply_to.deadline.since(state.now.instant).as_millis()).unwrap_or(u32::MAX).max(1);
                let mut request = Box::new(forward.next_request());
                // Another node gets the write meanwhile, unless this is the last one that can do it.
                let is_limited = request.is_write() && !forward.candidates.is_empty();
                let begin = if is_limited { FORWARD_RETRY_DELAY } else { Duration::ZERO };
                if let Some(terms) = request.options_mut() {
                    terms.timeout_ms = left_ms;
                    terms.send_time = Some(sent(state.now.instant, begin));
                }
                forward.asked.push(next);
                let request = PeerRequest::Forward(request);
                let (number, partition) = (forward.number, forward.partition);
                forward.in_flight += 1;
                let late = forward.hedge_after();
                self.wait(state, reply_to, Coordinated::Forward(forward));
                self.set_timer(state, requester, late);
                state.send(next, partition, request, RpcPurpose::Forward(requester, number));
            }
            None if forward.in_flight == 0 => {
                state.stats.quorum_failures += 1;
                let failure = forward.not_met();
                state.reply(requester, Err(failure));
            }
            None => self.wait(state, reply_to, Coordinated::Forward(forward)),
        }
    }

    /// Hedges a forwarded request: the last node is late, so the next node is asked too. The budget has to allow it,
    /// unless the last node is silent, or has not done the request after [`FORWARD_RETRY_DELAY`]: that node may be cut off from
    /// the other owners. A fallback does not know what the owners hold, so fallbacks are asked only after
    /// [`FALLBACK_DELAY`].
    pub(crate) fn hedge_forward(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(Coordinated::Forward(forward)) = self.waiting.get_mut(requester) else { return };
        let (partition, waited) = (forward.partition, state.now.instant.since(forward.began));
        let next = forward.candidates.front().copied();
        let is_waited_for = 0 < forward.in_flight;
        let is_silent = FORWARD_RETRY_DELAY < waited
            || forward.asked.last().is_none_or(|asked| state.is_unresponsive(partition, *asked));
        let is_allowed = match next {
            _ if !is_waited_for => true,
            None => false,
            Some(next) if waited < FALLBACK_DELAY && !state.view.layout.is_replica(next, partition) => false,
            Some(next) => is_silent || state.may_hedge(partition, next),
        };
        if !is_allowed {
            let late = forward.hedge_after();
            return self.set_timer(state, requester, late);
        }
        if is_waited_for {
            forward.hedged = true;
            state.stats.hedges += 1;
            state.stats.hedges_for_slow += u64::from(!is_silent);
        }
        self.ask_next_coordinator(state, requester);
    }

    pub(crate) fn on_forward_response(
        &mut self,
        state: &mut ShardState,
        requester: Requester,
        number: u64,
        response: Result<PeerResponse, RpcError>,
    ) {
        let Some(Coordinated::Forward(forward)) = self.waiting.get_mut(requester) else { return };
        if forward.number != number {
            return;
        }
        forward.in_flight -= 1;
        match response {
            Ok(PeerResponse::Outcome(mut outcome)) if !may_succeed_elsewhere(&outcome) => {
                match &mut *outcome {
                    Ok(reply) => {
                        if let Some(level) = reply.quorum_mut() {
                            level.hedged |= forward.hedged;
                            state.hedge_budget.on_success();
                        }
                    }
                    // Another node that was asked may have done the write.
                    Err(ServerError::PreconditionFailed { is_retry, .. }) => *is_retry |= 1 < forward.asked.len(),
                    Err(_) => {}
                }
                if forward.may_be_done() {
                    state.note_maybe_written(requester, forward.maybe_written());
                }
                self.answer(state, requester, *outcome)
            }
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(newer))) => {
                self.resume_once_known(state, requester, newer)
            }
            other => {
                let may_have_written = match &other {
                    Ok(PeerResponse::Outcome(outcome)) => {
                        outcome.as_ref().as_ref().is_err_and(|failure| failure.may_have_written())
                    }
                    other => matches!(other, Err(RpcError::Lost)),
                };
                if may_have_written && forward.request.is_write() {
                    state.note_maybe_written(requester, forward.maybe_written());
                }
                let refused = match other {
                    Ok(PeerResponse::Outcome(outcome)) => outcome.err(),
                    Ok(PeerResponse::Rejected(Rejection::Overloaded)) => Some(ServerError::overloaded()),
                    Ok(PeerResponse::Rejected(Rejection::DiskFull)) => Some(ServerError::DiskFull),
                    _ => None,
                };
                forward.refused = refused.or(forward.refused.take());
                self.ask_next_coordinator(state, requester);
            }
        }
    }

    /// Coordinates a request here that was forwarded before.
    fn coordinate_after_all(&mut self, state: &mut ShardState, reply_to: ReplyTo, forward: &Forward) {
        if forward.may_be_done() {
            state.note_maybe_written(reply_to.requester, forward.maybe_written());
        }
        self.coordinate(state, reply_to, forward.next_request(), Held::Unknown);
    }

    /// The layout has changed: looks for nodes that can coordinate the request again.
    pub(crate) fn restart_forward(&mut self, state: &mut ShardState, requester: Requester) {
        let Some((reply_to, Coordinated::Forward(mut forward))) = self.take(state, requester) else {
            return;
        };
        if forward.is_possible_here && state.has_readable_copy(forward.partition) {
            return self.coordinate_after_all(state, reply_to, &forward);
        }
        forward.candidates = self.coordinators(state, forward.partition, &forward.request, forward.is_possible_here);
        self.wait(state, reply_to, Coordinated::Forward(forward));
        self.ask_next_coordinator(state, requester);
    }

    /// The nodes that can coordinate a request, the best first: connected owners that have their data. A write can also
    /// use other owners and, unless it is strict, the first connected fallback. This node may be among them.
    fn coordinators(
        &self,
        state: &ShardState,
        partition: Partition,
        request: &Request,
        here: bool,
    ) -> VecDeque<NodeId> {
        let View { me, layout, .. } = &*state.view;
        let has_its_data = |owner: &NodeId| match owner == me {
            true => state.has_readable_copy(partition),
            false => layout.is_replica(*owner, partition) && state.view.has_data(layout, *owner),
        };
        let is_good = |node: &NodeId| if node == me { here } else { state.can_reach(partition, *node) };
        let owners = layout.replicas(partition).filter(|owner| owner != me && has_its_data(owner) && is_good(owner));
        let mut ranked: Vec<NodeId> = owners.collect();
        ranked.sort_by_key(|owner| state.rank(partition, *owner));
        let mut candidates = VecDeque::from(ranked);
        if request.is_write() {
            let all = state.view.write_layouts().flat_map(|layout| layout.replicas(partition));
            let mut others: Vec<NodeId> = all.filter(|owner| !has_its_data(owner) && is_good(owner)).collect();
            others.sort_unstable();
            others.dedup();
            candidates.extend(others);
        }
        if request.is_write() && !needs_owner(request) {
            candidates.extend(state.view.fallbacks(partition).into_iter().find(is_good));
        }
        candidates
    }

    /// The R or W that a request needs.
    fn needed(&self, state: &ShardState, request: &Request) -> u8 {
        match request.options().quorum {
            0 if request.is_write() => state.quorums.w,
            0 => state.quorums.r,
            quorum => quorum,
        }
    }

    /// Gives an operation id to a write that has none. If two nodes then get the write, it still counts as one.
    fn with_operation_id(&self, mut request: Request) -> Request {
        if let Some(operation @ None) = request.operation_mut() {
            let id = [self.own_ids.0, self.forwards].map(u64::to_le_bytes).concat();
            *operation = Some(OperationId::new(id).expect("16 bytes are an id"));
        }
        request
    }
}

/// The note that a request is sent now, and that a peer may begin it within this time; zero for any time.
fn sent(now: Instant, begin: Duration) -> SendTime {
    SendTime { sent_at_ms: (now.0 / 1_000) as u32, max_delay_ms: u16::try_from(begin.as_millis()).unwrap_or(u16::MAX) }
}

/// Whether only an owner of the key may coordinate a write. A fallback does not know what the owners hold, so it can
/// neither check a guard nor delete without a context.
fn needs_owner(request: &Request) -> bool {
    let is_blind_delete = matches!(request, Request::Delete(Delete { mode: WriteMode::Blind, .. }));
    request.options().strict || request.is_conditional() || is_blind_delete
}

/// Whether another coordinator may succeed where this one has failed. One that has just started, or is cut off, reaches
/// fewer owners than others.
fn may_succeed_elsewhere(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Err(ServerError::WalFailed { .. }
            | ServerError::DiskFull
            | ServerError::ShuttingDown
            | ServerError::Unreadable { .. }
            | ServerError::TooLate { .. }
            | ServerError::QuorumNotMet { .. }
            | ServerError::PreconditionUnchecked { .. })
    )
}
