//! What a call does between two rounds: it chooses the next coordinator, backs off, or gives up.

use std::time::Duration;

use sloop_wire::timeouts::{MAX_FAILOVER_DELAY, PING_TIMEOUT};
use sloop_wire::types::NodeId;

use super::{Call, Context, Effect, Id, Kind, Phase, Quorum};
use crate::failure::{Cause, Failure};
use crate::hedger::divide;

/// The backoff doubles up to this.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Growth of the backoff while nodes are overloaded. With the default timeout, a request gets about four attempts.
const OVERLOAD_BACKOFF_FACTOR: u32 = 4;

/// If this many nodes have failed, the cause is not just one coordinator that is cut off from the cluster.
const MAX_TRIED: usize = 3;

/// The error of a node's estimate of the time in transit, for which both sides round their clocks to milliseconds.
const CLOCK_RESOLUTION: Duration = Duration::from_millis(2);

impl Call {
    pub(super) fn on_failure(
        &mut self,
        node: Option<NodeId>,
        failure: Failure,
        jitter: u32,
        cx: &mut Context,
    ) -> Effect {
        self.jitter = jitter;
        self.hedge_at = None;
        self.record(node, failure);
        // Any other node would only pass a proposal, or the request for a key's only replica, back to this one.
        let has_alternative = self.profile.kind != Kind::Proposal && cx.route.live_replicas.len() > 1;
        if has_alternative && matches!(failure.cause, Cause::Overloaded(_)) {
            self.overloaded = node;
        }
        if let Some(node) = node {
            // The client's clock stops while its machine is suspended, after which nodes would reject every attempt.
            // They then report more time in transit than the whole attempt has taken.
            if let (Cause::Late(transit), Some(due_at)) = (failure.cause, self.due_at(node)) {
                self.has_send_time &= transit <= (cx.now + cx.route.network_time).since(due_at) + CLOCK_RESOLUTION;
            }
            self.in_flight.retain(|(other, _)| *other != node);
            if self.is_tracked(cx) {
                cx.hedger.on_failure(node);
            }
        }
        // The other attempt of a write may be applied, whatever this one says.
        if !self.in_flight.is_empty() && (self.profile.kind.is_write() || self.cause != Cause::Final) {
            return Effect::Wait;
        }
        // A node's wait for a quorum counts, even if the connection was transferring other frames meanwhile.
        if !self.cause.is_missed_quorum() {
            self.deadline = self.deadline();
        }
        self.transfer_time = Duration::ZERO;
        self.end_round(cx)
    }

    fn record(&mut self, node: Option<NodeId>, Failure { cause, may_have_written }: Failure) {
        self.cause = cause;
        self.failures += 1;
        if self.has_node_failed() || (cause == Cause::Disk && may_have_written) {
            self.tried.extend(node);
        }
        if self.is_searching && cause.is_missed_quorum() {
            self.last_resort = self.last_resort.or(node);
        }
        if self.is_lookup() {
            if let Quorum::Seeking { is_missed_by_majority, .. } = &mut self.quorum {
                *is_missed_by_majority |= self.is_searching && cause == Cause::NotFound;
            }
        } else if may_have_written && self.profile.kind.is_write() {
            self.unknown = Some(self.failures - 1);
            if self.is_lookup() {
                // The nodes that have refused the patch may still find it.
                self.tried = node.into_iter().collect();
                self.last_resort = node;
            }
        }
    }

    /// Returns whether the last failure is a reason to try another node. A search also passes over a node that cannot
    /// write, if it has led there, or if its disk fails during the write. Otherwise that node has tried the others.
    fn has_node_failed(&self) -> bool {
        let is_unfit =
            self.cause == Cause::Disk && self.is_searching && (self.last_resort.is_some() || self.unknown.is_some());
        self.cause == Cause::Gone || self.cause.is_missed_quorum() || is_unfit
    }

    /// Decides what follows a round in which all attempts have failed.
    fn end_round(&mut self, cx: &mut Context) -> Effect {
        let kind = self.profile.kind;
        let was_in_batch = std::mem::take(&mut self.is_in_batch);
        if (self.unknown.is_some() && self.profile.id == Id::None) || cx.now >= self.deadline {
            return self.fail();
        }
        match self.cause {
            Cause::Conflict if kind == Kind::Proposal => {
                self.unknown = None;
                self.fail()
            }
            // The request may succeed on its own.
            Cause::TooLarge if was_in_batch && !kind.is_write() => self.connect(cx),
            Cause::Overloaded(_) if was_in_batch => self.connect(cx),
            Cause::Number if self.profile.id == Id::Numbered && self.unknown.is_none() => {
                self.needs_number = true;
                self.retry_after(Duration::ZERO, cx)
            }
            // Keep trying the nodes in turn, until one of them reaches a majority.
            _ if kind == Kind::Proposal && self.has_node_failed() => self.rotate(),
            _ if self.is_searching && self.has_node_failed() => self.discover(cx),
            cause if cause.is_missed_quorum() && self.tried.len() < MAX_TRIED => self.discover(cx),
            Cause::Gone | Cause::Late(_) | Cause::Overloaded(_) => self.retry_after(self.delay(), cx),
            // The node that has taken a patch may be its only holder.
            _ if self.is_lookup() => match self.last_resort.take() {
                Some(holder) => {
                    self.next_node = Some(holder);
                    self.retry_after(Duration::ZERO, cx)
                }
                None => self.fail(),
            },
            cause if self.profile.is_patient && (cause.is_missed_quorum() || cause == Cause::Unavailable) => {
                self.tried.clear();
                self.retry_after(self.backoff, cx)
            }
            _ => self.fail(),
        }
    }

    /// Looks for an untried coordinator during the first half of the timeout, or briefly if that has passed. Routing
    /// takes what is connected and seems up, but in a partition the replicas that seem down may be the majority.
    fn discover(&mut self, cx: &mut Context) -> Effect {
        if !cx.route.may_seek_majority {
            return self.on_coordinator(None, cx);
        }
        let halfway = self.deadline.saturating_sub(divide(self.profile.timeout, 2));
        let until = halfway.max(cx.now + divide(self.deadline.since(cx.now), 10));
        self.phase = Phase::Discovering { excluded: self.tried.clone(), until };
        Effect::Discover { tried: self.tried.clone(), until }
    }

    pub(super) fn on_discovered(&mut self, connected: &[NodeId], replicas: &[NodeId], cx: &mut Context) -> Effect {
        let Phase::Discovering { excluded, until } = self.phase.clone() else { unreachable!("nothing is discovering") };
        let mut untried = connected.iter().copied().filter(|node| !excluded.contains(node));
        // Another node may reach the replicas that the client does not. At most N nodes are tried in all.
        let may_forward = replicas.is_empty() || excluded.len() < replicas.len();
        let replica = untried.clone().find(|node| replicas.contains(node));
        match replica.or_else(|| if may_forward { untried.next() } else { None }) {
            // The ring may have arrived meanwhile, and tells whether the default quorum is local.
            _ if !cx.route.may_seek_majority => self.on_coordinator(None, cx),
            Some(node) if self.profile.kind.is_write() => {
                // A paused node must leave time for the other replicas.
                let others = replicas.iter().filter(|other| **other != node && !excluded.contains(other)).count();
                let share = divide(until.since(cx.now), others as u64 + 1).max(PING_TIMEOUT + cx.route.network_time);
                self.phase = Phase::Pinging { node, excluded, until };
                Effect::Ping { node, until: until.min(cx.now + share) }
            }
            node => self.on_coordinator(node, cx),
        }
    }

    pub(super) fn on_pinged(&mut self, has_answered: bool, cx: &mut Context) -> Effect {
        let Phase::Pinging { node, mut excluded, until } = self.phase.clone() else {
            unreachable!("nothing is pinged")
        };
        if has_answered || cx.now >= until {
            return self.on_coordinator(has_answered.then_some(node), cx);
        }
        excluded.push(node);
        self.phase = Phase::Discovering { excluded: excluded.clone(), until };
        Effect::Discover { tried: excluded, until }
    }

    /// Continues with the coordinator that was found, if any, and decides whether to settle for a sloppy quorum.
    fn on_coordinator(&mut self, node: Option<NodeId>, cx: &mut Context) -> Effect {
        self.next_node = node;
        let (Quorum::Seeking { rounds, is_missed_by_majority }, true) = (self.quorum, self.is_searching) else {
            return if node.is_some() { self.retry_after(Duration::ZERO, cx) } else { self.rotate() };
        };
        let has_time = self.deadline.since(cx.now) > divide(self.profile.timeout, 2);
        if node.is_some() && has_time {
            self.quorum = Quorum::Seeking { rounds: rounds + 1, is_missed_by_majority };
        } else {
            self.quorum = if is_missed_by_majority { Quorum::Strict } else { Quorum::Requested };
            if node.is_none() || self.is_lookup() {
                self.next_node = self.last_resort.take();
                self.tried.clear();
            }
        }
        self.retry_after(self.delay(), cx)
    }

    fn rotate(&mut self) -> Effect {
        self.phase = Phase::Rotating;
        Effect::Standby { avoided: self.tried.clone() }
    }

    pub(super) fn on_all_tried(&mut self, cx: &mut Context) -> Effect {
        if self.profile.kind == Kind::Proposal {
            self.tried.clear();
        }
        self.retry_after(self.backoff, cx)
    }

    /// Returns the delay that the last failure asks for.
    pub(super) fn delay(&self) -> Duration {
        match self.cause {
            Cause::Overloaded(retry_after) => self.backoff.max(retry_after),
            Cause::Gone => self.backoff,
            _ => Duration::ZERO,
        }
    }

    /// Returns the time below which an attempt would only turn "nothing was written" into an unknown outcome.
    pub(super) fn min_attempt_time(&self) -> Duration {
        divide(self.profile.timeout, 10)
    }

    /// Starts the next round after `delay` and up to as much jitter, unless too little time would be left.
    pub(super) fn retry_after(&mut self, delay: Duration, cx: &mut Context) -> Effect {
        let retry_at = cx.now + delay + divide(delay * self.jitter, 1_000);
        let is_proposal = self.profile.kind == Kind::Proposal;
        let min_time = if is_proposal || !delay.is_zero() { self.min_attempt_time() } else { Duration::ZERO };
        if retry_at + min_time >= self.deadline {
            return self.fail();
        }
        self.backoff = match self.cause {
            Cause::Overloaded(_) => delay * OVERLOAD_BACKOFF_FACTOR,
            _ => (2 * self.backoff).min(if is_proposal { MAX_FAILOVER_DELAY } else { MAX_BACKOFF }),
        };
        if delay.is_zero() {
            return self.connect(cx);
        }
        self.phase = Phase::BackingOff(retry_at);
        Effect::Wait
    }
}
