//! Replica selection for reads and listings: which replicas to ask, in which order, and how many have responded.

use std::time::Duration;

use sloop_hedging::peers::Rank;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{Instant, NodeId};
use smallvec::SmallVec;

use super::context::{Progress, RequestContext};
use crate::quorum::Quorum;
use crate::ring::View;
use crate::state::ShardState;
use crate::state::verdict::Verdict;

/// One attempt to get responses from a quorum of a partition's replicas.
#[derive(Debug)]
pub(super) struct Fanout {
    pub(super) partition: Partition,
    /// Number of restarts so far. Responses to earlier attempts are ignored.
    pub(super) attempt: u32,
    pub(super) quorum: Quorum,
    /// Whether the quorum is a local one that leaves out replicas in other regions.
    pub(super) is_regional: bool,
    /// Whether those replicas have become candidates nevertheless.
    has_left_region: bool,
    /// Remote replicas that have not been asked yet, best first.
    pub(super) candidates: SmallVec<NodeId, 3>,
    /// Remote replicas that have been asked and have not responded.
    pub(super) in_flight: SmallVec<NodeId, 3>,
    /// The replica that received the most recent hedged request.
    pub(super) hedged_to: Option<NodeId>,
    /// The round trip to the farthest replica that has been asked, or else to the first candidate.
    network_time: Duration,
    /// The time by which the network can have delivered the responses of all replicas that have been asked.
    due_at: Instant,
    /// When the most recent timer of this attempt expires.
    timer_at: Instant,
}

impl Fanout {
    pub(super) fn new(partition: Partition, attempt: u32, quorum: Quorum) -> Fanout {
        Fanout {
            partition,
            attempt,
            quorum,
            is_regional: false,
            has_left_region: false,
            candidates: SmallVec::new(),
            in_flight: SmallVec::new(),
            hedged_to: None,
            network_time: Duration::ZERO,
            due_at: Instant::default(),
            timer_at: Instant::default(),
        }
    }

    /// Replaces the quorum with a majority of the replicas in this node's region, which are then the only candidates.
    pub(super) fn use_local_quorum(&mut self, state: &ShardState) {
        let outside = state.view.outside_local_quorum(&state.view.layout, self.partition).len();
        self.quorum = state.quorums.majority_of(usize::from(state.quorums.n) - outside);
        self.is_regional = outside > 0;
    }

    /// Makes the replicas in other regions candidates, for a read that has its local quorum but needs newer data.
    /// Returns whether that has added any.
    pub(super) fn leave_region(&mut self, state: &ShardState) -> bool {
        if !self.is_regional || std::mem::replace(&mut self.has_left_region, true) {
            return false;
        }
        let view = &*state.view;
        let is_eligible = |replica| {
            state.verdict(self.partition, replica) < Verdict::Unreachable
                && !view.is_in_local_region(&view.layout, replica)
        };
        let ranked = rank_remote_replicas(state, self.partition, is_eligible);
        self.candidates.extend(ranked.iter().map(|(_, replica)| *replica));
        !ranked.is_empty()
    }

    /// Returns how many remote responses the quorum needs.
    pub(super) fn remote_needed(&self, reads_locally: bool) -> usize {
        usize::from(self.quorum.needed()) - usize::from(reads_locally)
    }

    /// Ranks the candidate replicas.
    ///
    /// Replicas that are down, have lost their data or are outside a local quorum count as failed, so a request without
    /// enough candidates fails immediately.
    pub(super) fn select_replicas(&mut self, state: &ShardState, reads_locally: bool) {
        let view = &*state.view;
        let ranked = rank_remote_replicas(state, self.partition, |replica| {
            (!self.is_regional || view.is_in_local_region(&view.layout, replica))
                && state.verdict(self.partition, replica) < Verdict::Down
        });
        self.candidates = ranked.iter().map(|(_, replica)| *replica).collect();
        self.network_time = self.candidates.first().map_or(Duration::ZERO, |first| state.network_time(*first));
        let remote_replicas = usize::from(self.quorum.replication_factor()) - usize::from(reads_locally);
        for _ in ranked.len()..remote_replicas {
            self.quorum.on_failed();
        }
    }

    /// Takes the best remaining candidate, to which the caller must send a request.
    pub(super) fn next_replica(&mut self, state: &ShardState) -> Option<NodeId> {
        if self.candidates.is_empty() {
            return None;
        }
        let replica = self.candidates.remove(0);
        self.in_flight.push(replica);
        let network_time = state.network_time(replica);
        self.network_time = self.network_time.max(network_time);
        self.due_at = self.due_at.max(state.now.instant + network_time);
        Some(replica)
    }

    /// Returns whether distance no longer explains a missing response.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.due_at
    }

    /// Returns when to consider the next hedge: `delay` after the round trip to the farthest replica that was asked.
    pub(super) fn hedge_at(&self, now: Instant, delay: Duration) -> Instant {
        if self.is_due(now) { now + self.network_time + delay } else { self.due_at + delay }
    }

    /// Sets this attempt's timer, which replaces the previous one.
    pub(super) fn set_timer(&mut self, cx: &mut RequestContext, at: Instant) {
        self.timer_at = at;
        cx.set_timer(at.since(cx.now()));
    }

    /// Returns false for a timer that was replaced, or is left over from an earlier phase or attempt.
    pub(super) fn has_timer_expired(&self, now: Instant) -> bool {
        now >= self.timer_at
    }

    /// Records that the RPC to a replica has completed, whether or not it succeeded.
    pub(super) fn on_response(&mut self, from: NodeId) {
        self.in_flight.retain(|replica| *replica != from);
    }
}

/// Handles a read that a replica has rejected with a layout mismatch. Returns `None` if the caller should try another
/// replica.
pub(super) fn on_layout_mismatch(cx: &mut RequestContext, peer_layout: LayoutId) -> Option<Progress> {
    if peer_layout == cx.state.view.newest_layout_id() && !cx.state.view.reads_use_newest() {
        // The peer is one step ahead in the layout change. This node will catch up soon, and then restarts the read.
        None
    } else if cx.wait_for_layout(peer_layout) {
        Some(Progress::Pending)
    } else {
        Some(Progress::Restart)
    }
}

/// Returns the other replicas of a partition that are eligible and have their data, best first.
fn rank_remote_replicas(
    state: &ShardState,
    partition: Partition,
    is_eligible: impl Fn(NodeId) -> bool,
) -> SmallVec<(Rank, NodeId), 3> {
    let View { me, layout, .. } = &*state.view;
    let mut ranked = SmallVec::new();
    for replica in layout.replicas(partition) {
        if replica != *me && is_eligible(replica) && state.view.has_data(layout, replica) {
            ranked.push((state.rank(partition, replica), replica));
        }
    }
    ranked.sort_unstable();
    ranked
}
