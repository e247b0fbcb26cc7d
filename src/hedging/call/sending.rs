//! One round of a call: its attempt, and a hedge if that is late (Dean and Barroso, "The Tail at Scale").

use std::time::Duration;

use sloop_wire::timeouts::{BYPASS_DELAY, DEFAULT_HEDGE_DELAY, PING_TIMEOUT, STRAGGLER_TIMEOUT, WRITE_HEDGE_DELAY};
use sloop_wire::transfer::LARGE_FRAME_BYTES;
use sloop_wire::types::NodeId;

use super::{Attempt, Call, Context, Effect, Id, Kind, Phase, Profile, Quorum};
use crate::hedger::{Latency, Nodes, divide};

/// Minimum hedge delay for a write of a large value. It leaves time for the node's first progress report, even if other
/// transfers have filled the queues of a slow link.
const LARGE_WRITE_HEDGE_DELAY: Duration = STRAGGLER_TIMEOUT;

/// The replication factor that is assumed until the ring is known.
const USUAL_REPLICAS: usize = 3;

impl Call {
    /// Starts a round.
    pub(super) fn connect(&mut self, cx: &mut Context) -> Effect {
        self.phase = Phase::Connecting;
        self.is_hedged = false;
        self.is_searching = false;
        let mut probe = None;
        if self.is_tracked(cx) {
            (self.slow, probe) = cx.hedger.avoid(&cx.route.live_replicas, cx.now);
        }
        let avoided = self.tried.iter().chain(self.slow.iter()).copied().chain(self.overloaded.take()).collect();
        Effect::Connect { node: self.next_node.take(), avoided, probe }
    }

    pub(super) fn send_first(&mut self, node: NodeId, cx: &mut Context) -> Effect {
        self.is_searching = matches!(self.quorum, Quorum::Seeking { .. }) && cx.route.may_seek_majority;
        let mut max_delay = None;
        if self.is_tracked(cx) {
            cx.hedger.on_request(node, cx.now + cx.route.network_time);
            if let Some(delay) = self.hedge_delay(cx) {
                self.hedge_at = Some(cx.now + delay);
                // Once a write has been hedged, the first node must not start it. For a read, the limit only saves work
                // on a node that resumes after a pause.
                if self.profile.kind.is_write() {
                    max_delay = Some(delay);
                } else if cx.route.live_replicas.len() > 1 {
                    max_delay = Some(delay.max(PING_TIMEOUT));
                }
            }
        }
        self.send(node, max_delay, cx)
    }

    pub(super) fn on_late(&mut self, cx: &mut Context) -> Effect {
        cx.hedger.on_late(self.in_flight[0].0);
        self.find_standby(self.slow.is_empty())
    }

    pub(super) fn on_no_hedge(&mut self, accepts_slow: bool) -> Effect {
        if !accepts_slow {
            // Even a node that is known to be slow is better than the one that has not responded.
            return self.find_standby(true);
        }
        self.phase = Phase::Waiting;
        self.hedge_at = None;
        Effect::Wait
    }

    /// Sends a second attempt to `node`, or asks again shortly if the budget does not allow that.
    pub(super) fn hedge(&mut self, node: NodeId, cx: &mut Context) -> Effect {
        if !cx.hedger.may_hedge(self.in_flight[0].0, node, cx.now) {
            self.phase = Phase::Waiting;
            self.hedge_at = Some((cx.now + DEFAULT_HEDGE_DELAY).saturating_sub(self.transfer_time));
            return Effect::Wait;
        }
        self.hedge_at = None;
        self.is_hedged = true;
        self.send(node, None, cx)
    }

    pub(super) fn on_reply(&mut self, node: NodeId, is_saturated: bool, cx: &mut Context) -> Effect {
        if self.is_tracked(cx)
            && let Some(due_at) = self.due_at(node)
        {
            let elapsed = cx.now.since(due_at + self.transfer_time);
            let latency = match self.profile.kind {
                _ if self.profile.is_batch => Latency::Unknown,
                Kind::Get => Latency::Read(elapsed),
                Kind::Write | Kind::Patch => Latency::Write(elapsed),
                _ => Latency::Unknown,
            };
            cx.hedger.on_success(node, latency, is_saturated, cx.now);
        }
        let is_incomplete = match self.profile.kind {
            Kind::Write => self.is_hedged || self.unknown.is_some(),
            // A lookup cannot tell whether the caller's own earlier attempt has run too.
            Kind::Patch => self.is_lookup() && self.profile.is_repeat,
            _ => false,
        };
        Effect::Succeed { is_hedged: self.is_hedged, is_incomplete }
    }

    /// Returns whether the call uses and updates what the client knows about slow nodes.
    pub(super) fn is_tracked(&self, cx: &Context) -> bool {
        cx.hedger.is_enabled() && self.profile.kind != Kind::Proposal
    }

    fn find_standby(&mut self, accepts_slow: bool) -> Effect {
        self.phase = Phase::Hedging { accepts_slow };
        let slow: &[NodeId] = if accepts_slow { &[] } else { &self.slow[..] };
        let avoided: Nodes = self.tried.iter().chain(slow).copied().chain([self.in_flight[0].0]).collect();
        Effect::Standby { avoided }
    }

    fn send(&mut self, node: NodeId, max_delay: Option<Duration>, cx: &Context) -> Effect {
        self.phase = Phase::Waiting;
        self.in_flight.push((node, cx.now + cx.route.network_time));
        Effect::Send(Attempt {
            timeout: self.attempt_timeout(cx),
            age: cx.now.since(*self.first_sent_at.get_or_insert(cx.now)),
            has_send_time: self.has_send_time,
            max_delay,
            is_strict: self.quorum != Quorum::Requested && cx.route.may_seek_majority,
            is_retry: self.profile.kind.is_write() && (self.is_hedged || self.unknown.is_some()),
            has_new_number: std::mem::take(&mut self.needs_number),
        })
    }

    /// Returns the time for an attempt. The search for a majority has half of the timeout, and only a minority of the
    /// replicas can be cut off from the majority. A write is not failed for being merely slow, so it gets at least
    /// [`STRAGGLER_TIMEOUT`] more than the network needs, unless that would take the time of the sloppy attempt.
    fn attempt_timeout(&self, cx: &Context) -> Duration {
        let left = self.deadline().since(cx.now);
        // The values are copied to the other replicas at 1 MB/s or more.
        let network_time = cx.route.network_time + Duration::from_micros(self.profile.bytes as u64);
        let (Quorum::Seeking { rounds, .. }, true) = (self.quorum, self.is_searching) else {
            return if self.saves_time(cx) { divide(left, 2).max(BYPASS_DELAY + network_time).min(left) } else { left };
        };
        let majority = cx.route.replication_factor.unwrap_or(USUAL_REPLICAS) as u64 / 2 + 1;
        let budget = left.saturating_sub(divide(self.profile.timeout, 2));
        let share = divide(budget, majority.saturating_sub(rounds).max(1));
        share.max(STRAGGLER_TIMEOUT.min(budget.max(divide(self.profile.timeout, 10))) + network_time).min(left)
    }

    /// Returns whether this is a first attempt that leaves half of the time for another node. A coordinator that was
    /// just cut off from its peers answers pings, and would hold a request without a hedge until the deadline.
    fn saves_time(&self, cx: &Context) -> bool {
        let Profile { kind, id, may_wait, .. } = self.profile;
        let is_repeatable = kind != Kind::Patch && (id != Id::None || !kind.is_write());
        let is_first = self.failures == 0 && !self.is_hedged;
        is_first && is_repeatable && !may_wait && self.hedge_at.is_none() && cx.route.live_replicas.len() > 1
    }

    /// Returns how long the first attempt may take before it is hedged, which leaves half of the time for the hedge.
    fn hedge_delay(&self, cx: &Context) -> Option<Duration> {
        let network_time = cx.route.network_time;
        match (self.profile.kind, self.profile.is_batch) {
            (Kind::Get, false) => Some(divide(self.profile.timeout, 2).min(network_time + cx.hedger.read_delay())),
            // These take longer than a get, so only an unresponsive node is bypassed.
            (Kind::Get | Kind::Changes, _) => Some(network_time + BYPASS_DELAY),
            // Without a send time, the first node could start the write at any time after its hedge.
            (Kind::Write, false) if self.profile.id != Id::None && self.has_send_time => {
                let is_large = self.profile.bytes > LARGE_FRAME_BYTES;
                let min_wait = if is_large { LARGE_WRITE_HEDGE_DELAY } else { WRITE_HEDGE_DELAY };
                let max_wait = divide(self.deadline.since(cx.now), 2).saturating_sub(network_time);
                let usual = cx.hedger.write_latency(&cx.route.live_replicas);
                Some(network_time + (4 * usual).min(max_wait).max(2 * cx.hedger.read_delay()).max(min_wait))
            }
            _ => None,
        }
    }
}
