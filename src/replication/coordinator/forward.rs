//! Request forwarding: sends a request to a node that can coordinate it, and fails over to the next one. The receiver
//! never forwards the request again.
//!
//! A local quorum refers to the region of the node that the client has asked, so such a request stays in that region.
//! If the region has no replica, the request is forwarded with a majority of all replicas as its quorum.
//!
//! A request goes to the best-ranked replica and is hedged. A patch runs at most once: it goes to another
//! coordinator only if no earlier one can have stored it, and otherwise its operation id is looked up there.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_hedging::failure::{Failure, mark_as_retry};
use sloop_wire::message::{Delete, Outcome, Patch, Reply, Request, SendTime, ServerError, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{BYPASS_DELAY, DEFAULT_HEDGE_DELAY, FALLBACK_DELAY, MAX_HEDGE_DELAY, STRAGGLER_TIMEOUT};
use sloop_wire::types::{ActorId, Instant, NodeId, OperationId};

use super::context::{Progress, RequestContext};
use crate::ids::ClusterVersion;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection, RpcError, has_large_value};
use crate::quorum::{FORWARDED_LOCAL_QUORUM, Quorums};
use crate::ring::{Layout, View};
use crate::state::continuations::RequestRpc;
use crate::state::verdict::Verdict;
use crate::state::{MaybeWritten, ShardState};

/// A request that another node coordinates. Its next phase, if any, is to coordinate the request locally after all.
#[derive(Debug)]
pub(super) struct Forward {
    /// Identifies this forwarding attempt, so that responses to an earlier attempt are ignored.
    pub(super) id: u64,
    request: Request,
    pub(super) partition: Partition,
    /// Possible coordinators that have not been tried yet, best first.
    candidates: VecDeque<NodeId>,
    /// The coordinator that was tried last.
    last_tried: Option<NodeId>,
    /// Number of RPCs without a response.
    in_flight: usize,
    /// Whether a coordinator that has responded, or was lost, may have applied the write.
    may_have_written: bool,
    hedged: bool,
    started_at: Instant,
    /// The round trips that the last coordinator needs: from this node, and to its quorum.
    network_time: Duration,
    /// The time by which the network can have delivered that coordinator's response.
    due_at: Instant,
    /// When the latest timer should fire.
    wake_at: Instant,
    /// The request's R or W.
    needed: u8,
    /// Whether this node may coordinate the request itself. False if, for example, its disk is full.
    may_run_locally: bool,
    /// The error of the last node that rejected the request.
    last_error: Option<ServerError>,
}

/// Which nodes may coordinate a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Anywhere,
    /// The nodes of this region, because the request has a local quorum.
    InRegion,
    /// Any node, with this quorum in place of a local one, because this region has no replica.
    Majority(u8),
}

impl Forward {
    /// Prepares a request for forwarding. A write without an operation id gets one, made of `id_prefix` and `id`, so
    /// that it is deduplicated if two coordinators receive it.
    pub(super) fn new(
        state: &ShardState,
        id_prefix: ActorId,
        id: u64,
        mut request: Request,
        local_error: Option<ServerError>,
    ) -> Forward {
        if let Some(operation @ None) = request.operation_mut() {
            let bytes = [id_prefix.0, id].map(u64::to_le_bytes).concat();
            *operation = Some(OperationId::new(bytes).expect("16 bytes are a valid operation id"));
        }
        let partition = request.partition(state.ring);
        let needed = state.required_responses(partition, request.options().quorum, request.is_write());
        let mut forward = Forward {
            id,
            partition,
            request,
            candidates: VecDeque::new(),
            last_tried: None,
            in_flight: 0,
            may_have_written: false,
            hedged: false,
            started_at: state.now.instant,
            network_time: Duration::ZERO,
            due_at: state.now.instant,
            wake_at: state.now.instant,
            needed,
            may_run_locally: local_error.is_none(),
            last_error: local_error,
        };
        forward.candidates = forward.find_candidates(state);
        forward
    }

    /// Sends the request to the next candidate. The request fails if none is left and no response is outstanding.
    pub(super) fn send_to_next(&mut self, cx: &mut RequestContext) -> Progress {
        if self.last_tried.is_some() && !cx.reply_to.has_time_to_fail_over(cx.now()) {
            self.candidates.clear();
        }
        match self.candidates.pop_front() {
            // This node was a fallback when the candidates were chosen, but the layout has changed since.
            Some(node) if node == cx.state.view.me && cx.state.view.must_not_store(self.partition) => {
                self.send_to_next(cx)
            }
            Some(node) if node == cx.state.view.me => Progress::NextPhase,
            Some(node) => {
                self.send(cx, node);
                Progress::Pending
            }
            None if self.in_flight > 0 => Progress::Pending,
            None => {
                cx.fail_quorum(self.error());
                Progress::Done
            }
        }
    }

    fn send(&mut self, cx: &mut RequestContext, to: NodeId) {
        let mut request = Box::new(self.next_request());
        if let Destination::Majority(quorum) = self.destination(&cx.state.view)
            && let Some(options) = request.options_mut()
        {
            // During a layout change, the default W may be local in only one of the layouts.
            options.quorum =
                if self.request.is_write() && options.quorum == 0 { quorum } else { FORWARDED_LOCAL_QUORUM };
        }
        self.network_time = cx.state.forward_network_time(to, self.partition, &request);
        self.due_at = cx.now() + self.network_time;
        // After this delay a small write is retried on the next candidate, so the receiver must not start it any later.
        // 0 means no limit.
        let will_retry =
            request.is_write() && !self.is_patch() && !has_large_value(&request) && !self.candidates.is_empty();
        let retry_delay = BYPASS_DELAY + self.network_time;
        let max_delay_ms = if will_retry { u16::try_from(retry_delay.as_millis()).unwrap_or(u16::MAX) } else { 0 };
        let mut timeout = cx.time_left();
        if self.is_patch() && !self.candidates.is_empty() {
            // A coordinator that is cut off from the replicas has to give the patch up in time for the next one.
            timeout = timeout.min((timeout / 2).max(STRAGGLER_TIMEOUT + self.network_time));
        }
        if request.options().max_staleness_ms.is_some() {
            // The coordinator settles for stale data shortly before its timeout, and that reply still has to arrive.
            timeout -= cx.state.network_time(to).min(timeout / 2);
        }
        if let Some(options) = request.options_mut() {
            options.age_ms = cx.reply_to.arrival.first_sent.age_ms(cx.now());
            options.timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
            options.send_time = Some(SendTime { sent_at_ms: cx.state.sent_at_ms(), max_delay_ms });
        }
        self.last_tried = Some(to);
        self.in_flight += 1;
        self.set_timer(cx, self.network_time + self.hedge_delay());
        cx.send(to, self.partition, PeerRequest::Forward(request), RequestRpc::Forward { id: self.id });
    }

    fn set_timer(&mut self, cx: &mut RequestContext, delay: Duration) {
        self.wake_at = cx.now() + delay;
        cx.set_timer(delay);
    }

    /// Relays a coordinator's outcome to the client, or fails over if another coordinator may succeed.
    pub(super) fn on_response(&mut self, cx: &mut RequestContext, response: PeerResult) -> Progress {
        self.in_flight -= 1;
        let (error, may_have_written) = match response {
            Ok(PeerResponse::Outcome(outcome)) => match *outcome {
                Err(ServerError::TooLate { .. }) if self.goes_back_to_client(cx) => {
                    cx.state.return_stalled(cx.reply_to);
                    return Progress::Done;
                }
                Err(error) if Failure::of(&error).cause.is_fault_of_coordinator() => {
                    let is_old = self.is_lookup() && cx.state.view.version < ClusterVersion::SIXTH;
                    let may_have_written = error.may_have_written();
                    (Some(if is_old { error.with_not_found() } else { error }), may_have_written)
                }
                outcome => return self.relay(cx, outcome),
            },
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(layout))) => {
                return if cx.wait_for_layout(layout) { Progress::Pending } else { self.resume(cx) };
            }
            Ok(PeerResponse::Rejected(Rejection::Overloaded)) => (Some(ServerError::overloaded(None)), false),
            Ok(PeerResponse::Rejected(Rejection::DiskFull)) => (Some(ServerError::DiskFull), false),
            // A relay also reports a timeout for a worker that got stuck after it had started the request.
            Err(RpcError::Lost) | Ok(PeerResponse::Rejected(Rejection::Timeout)) => (None, true),
            _ => (None, false),
        };
        if may_have_written && self.request.is_write() {
            self.may_have_written = true;
            self.record_maybe_written(cx);
        }
        // The client must learn that a majority lacks its patch, whatever a minority says later.
        if error.is_some() && !matches!(self.last_error, Some(ServerError::PatchNotFound { needed: 2.. })) {
            self.last_error = error;
        }
        // While another replica may still respond, the timer decides when to settle for a fallback.
        let is_fallback = |next: &NodeId| !cx.state.view.layout.is_replica(*next, self.partition);
        if self.in_flight > 0 && self.candidates.front().is_some_and(is_fallback) {
            return Progress::Pending;
        }
        self.send_to_next(cx)
    }

    fn relay(&self, cx: &mut RequestContext, mut outcome: Outcome) -> Progress {
        if let Some(report) = outcome.as_mut().ok().and_then(Reply::quorum_mut) {
            report.hedged |= self.hedged;
            cx.state.hedge_budget.on_success();
        }
        if self.has_write_in_flight() {
            self.record_maybe_written(cx);
        }
        cx.reply(outcome);
        Progress::Done
    }

    /// Hedges the request because the coordinator that was tried last is slow.
    ///
    /// The hedge budget applies unless that node is unresponsive, or has taken longer than [`BYPASS_DELAY`] and
    /// so may be partitioned from the other replicas. A fallback does not know what the replicas hold, so it is only
    /// tried after [`FALLBACK_DELAY`] or half of the timeout. Round trips count towards neither delay.
    pub(super) fn on_timer(&mut self, cx: &mut RequestContext) -> Progress {
        if self.in_flight == 0 {
            return self.send_to_next(cx);
        }
        if cx.now() < self.wake_at {
            // The timer belongs to an earlier coordinator.
            return Progress::Pending;
        }
        self.ping_coordinator(cx.state);
        if cx.state.pauses.paused_until >= Some(self.wake_at) {
            // The coordinator may have been waiting for this very node while it was paused.
            self.set_timer(cx, self.network_time + self.hedge_delay());
            return Progress::Pending;
        }
        let elapsed = cx.now().since(self.started_at + self.network_time);
        let is_late = self.last_tried.is_none_or(|node| cx.state.verdict(self.partition, node) >= Verdict::Late);
        let is_free = elapsed > BYPASS_DELAY || is_late;
        let may_fall_back =
            elapsed >= FALLBACK_DELAY.min(cx.time_left()) && (cx.now() >= self.due_at + BYPASS_DELAY || is_late);
        let may_hedge = match self.candidates.front() {
            None => false,
            Some(_) if !cx.reply_to.has_time_to_fail_over(cx.now()) || self.waits_for_failure(cx) => false,
            Some(&next) if !may_fall_back && !cx.state.view.layout.is_replica(next, self.partition) => false,
            Some(&next) => is_free || cx.state.may_hedge(self.partition, next),
        };
        if !may_hedge {
            self.set_timer(cx, self.hedge_delay());
            return Progress::Pending;
        }
        self.hedged = true;
        cx.state.stats.hedges += 1;
        cx.state.stats.hedges_for_slow += u64::from(!is_free);
        self.send_to_next(cx)
    }

    /// Pings the coordinator that was tried last, so that further requests avoid it if it is unresponsive.
    pub(super) fn ping_coordinator(&self, state: &mut ShardState) {
        if let Some(node) = self.last_tried {
            state.ping(self.partition, node);
        }
    }

    /// Chooses the coordinator again after a layout change.
    pub(super) fn resume(&mut self, cx: &mut RequestContext) -> Progress {
        if self.may_run_locally && cx.state.is_readable_replica(self.partition) {
            return Progress::NextPhase;
        }
        self.candidates = self.find_candidates(cx.state);
        self.send_to_next(cx)
    }

    /// Returns the request for this node to coordinate.
    pub(super) fn local_request(&self, cx: &mut RequestContext) -> Request {
        if self.has_write_in_flight() {
            self.record_maybe_written(cx);
        }
        self.next_request()
    }

    /// Returns the error for a request that has timed out or run out of candidates.
    pub(super) fn error(&self) -> ServerError {
        match &self.last_error {
            Some(error @ (ServerError::QuorumNotMet { .. } | ServerError::PatchNotFound { .. })) => error.clone(),
            Some(error) if !self.has_write_in_flight() => error.clone(),
            // The reply takes earlier coordinators into account that may have applied the write.
            None if self.request.is_write() && self.in_flight == 0 => {
                ServerError::NoMajority { needed: self.needed, got: 0 }
            }
            _ if self.is_lookup() => ServerError::NoMajority { needed: self.needed, got: 0 },
            _ => ServerError::QuorumNotMet { needed: self.needed, got: 0 },
        }
    }

    /// Returns the request for the next coordinator. A write is marked as a retry if an earlier coordinator may have
    /// applied it.
    fn next_request(&self) -> Request {
        let mut request = self.request.clone();
        if self.may_have_written || self.has_write_in_flight() {
            mark_as_retry(&mut request);
        }
        if let Some(options) = request.options_mut() {
            // The client's limit was for reaching this node.
            options.send_time = None;
        }
        request
    }

    /// Returns whether the client only looks for an earlier patch, so that no coordinator can apply anything.
    fn is_lookup(&self) -> bool {
        matches!(self.request, Request::Patch(Patch { is_lookup: true, .. }))
    }

    fn is_patch(&self) -> bool {
        matches!(self.request, Request::Patch(_))
    }

    fn hedge_delay(&self) -> Duration {
        if matches!(self.request, Request::ListKeys(_)) { MAX_HEDGE_DELAY } else { DEFAULT_HEDGE_DELAY }
    }

    /// Returns whether the request stays with a coordinator that is slow, but has not failed. A large value may still
    /// be on its way, and if a link stalls, its RPC fails. A patch is never hedged.
    fn waits_for_failure(&self, cx: &RequestContext) -> bool {
        let is_reachable = |node| cx.state.verdict(self.partition, node) < Verdict::Unreachable;
        self.is_patch() || (has_large_value(&self.request) && self.last_tried.is_some_and(is_reachable))
    }

    /// Returns whether a write that a stalled coordinator has returned goes on to its client, which may have given up.
    fn goes_back_to_client(&self, cx: &RequestContext) -> bool {
        cx.now() > cx.reply_to.arrival.returns_after
            && self.request.is_write()
            && self.in_flight == 0
            && !cx.state.is_maybe_written(cx.requester())
    }

    fn has_write_in_flight(&self) -> bool {
        self.request.is_write() && self.in_flight > 0
    }

    fn record_maybe_written(&self, cx: &mut RequestContext) {
        if self.is_lookup() {
            return;
        }
        let is_retry = self.request.options().retry;
        // A lookup cannot tell whether the client's own earlier attempt has run too.
        let is_incomplete = is_retry || !self.is_patch();
        let write = MaybeWritten { needed: self.needed, is_retry, is_incomplete };
        cx.state.record_maybe_written(cx.reply_to.requester, write);
    }

    /// Returns the possible coordinators, best first, starting with the reachable replicas that have their data. For a
    /// write, these are followed by the other replicas and, unless the write requires a replica, the reachable
    /// fallbacks. These additional candidates may include this node.
    fn find_candidates(&self, state: &ShardState) -> VecDeque<NodeId> {
        let view = &*state.view;
        let stays_in_region = self.destination(view) == Destination::InRegion;
        let is_eligible = |node| {
            if view.is_restricted(node, self.partition) {
                return false;
            }
            if !stays_in_region || node == view.me {
                return self.is_available(state, node);
            }
            self.layouts(view).any(|layout| view.is_in_local_region(layout, node))
                && state.verdict(self.partition, node) < Verdict::Unreachable
        };
        let mut candidates: Vec<NodeId> = view.layout.replicas(self.partition).collect();
        candidates.retain(|&node| node != view.me && self.has_data(state, node) && is_eligible(node));
        candidates.sort_by_key(|&node| state.rank(self.partition, node));
        if self.request.is_write() {
            let mut others: Vec<NodeId> =
                view.write_layouts().flat_map(|layout| layout.replicas(self.partition)).collect();
            others.retain(|&node| !self.has_data(state, node) && is_eligible(node));
            others.sort_unstable();
            others.dedup();
            candidates.extend(others);
            if !requires_replica(&self.request) {
                let fallbacks = view.fallbacks(self.partition).into_iter();
                candidates.extend(fallbacks.filter(|&node| is_eligible(node)));
            }
        }
        candidates.into()
    }

    /// Returns the layouts in which the request needs a quorum.
    fn layouts<'a>(&self, view: &'a View) -> impl Iterator<Item = &'a Layout> + use<'a> {
        view.write_layouts().take(if self.request.is_write() { usize::MAX } else { 1 }).map(|layout| &**layout)
    }

    fn destination(&self, view: &View) -> Destination {
        let requested = self.request.options().quorum;
        let mut destination = Destination::Anywhere;
        let mut needed = 0;
        for layout in self.layouts(view) {
            let (is_local, quorum) = Quorums::of(layout).resolve(requested, self.request.is_write());
            if is_local && layout.replicas(self.partition).any(|replica| view.is_in_local_region(layout, replica)) {
                return Destination::InRegion;
            }
            needed = quorum.needed().max(needed);
            if is_local || destination != Destination::Anywhere {
                // The coordinator validates the quorum against the layout that reads use.
                destination = Destination::Majority(needed.min(Quorums::of(&view.layout).n));
            }
        }
        destination
    }

    fn has_data(&self, state: &ShardState, node: NodeId) -> bool {
        let view = &*state.view;
        if node == view.me {
            state.is_readable_replica(self.partition)
        } else {
            view.layout.is_replica(node, self.partition) && view.has_data(&view.layout, node)
        }
    }

    fn is_available(&self, state: &ShardState, node: NodeId) -> bool {
        if node == state.view.me {
            self.may_run_locally
        } else {
            state.verdict(self.partition, node) < Verdict::Unreachable
        }
    }
}

/// Returns whether this node may coordinate a request that a peer has forwarded.
pub(super) fn can_coordinate(view: &View, request: &Request, partition: Partition) -> bool {
    if request.is_write() {
        !requires_replica(request) || view.is_write_replica(view.me, partition)
    } else {
        // A layout change waits for all nodes of both layouts, so these nodes know which replicas to read from. Any
        // other node may have an outdated layout.
        view.write_layouts().any(|layout| layout.contains(view.me))
    }
}

/// Returns whether only a replica may coordinate a write. A fallback does not know what the replicas hold, so it
/// cannot delete without a context, or remove a field.
fn requires_replica(request: &Request) -> bool {
    let is_blind_delete = matches!(request, Request::Delete(Delete { mode: WriteMode::Blind, .. }));
    request.options().strict || is_blind_delete || matches!(request, Request::Patch(patch) if patch.removes())
}
