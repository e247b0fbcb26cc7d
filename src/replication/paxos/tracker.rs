//! Sends a prepare or an accept, and tracks the responses until they form a quorum.

use std::time::Duration;

use sloop_wire::message::QuorumReport;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::PING_INTERVAL;
use sloop_wire::types::NodeId;

use crate::limits::MIN_BULK_VALUE_BYTES;
use crate::paxos::rules::Nodes;
use crate::peer::{PeerRequest, Vote};
use crate::state::ShardState;
use crate::state::continuations::{RoundId, RpcPurpose};
use crate::state::verdict::Verdict;

/// A request for votes, and who has given them.
#[derive(Debug)]
pub(super) struct QuorumTracker {
    pub(super) request: Vote,
    round: RoundId,
    partition: Partition,
    voted: Nodes,
    /// The acceptors that have been asked and may still vote. This node votes when its own records are durable.
    awaited: Nodes,
    /// The acceptors that have not been asked, best last.
    unasked: Nodes,
    is_late: bool,
    /// Whether the request carries a bulk value.
    is_bulk: bool,
}

impl QuorumTracker {
    /// Sends an accept to all acceptors that respond, with hints for the others. A prepare goes only to the nearest
    /// ones that complete a majority.
    pub(super) fn start(state: &mut ShardState, round: RoundId, partition: Partition, request: Vote) -> QuorumTracker {
        let me = state.view.me;
        let awaited = Nodes::inline([me]);
        let is_bulk = request.register().is_some_and(|register| register.bytes() >= MIN_BULK_VALUE_BYTES);
        let mut tracker = QuorumTracker {
            request,
            round,
            partition,
            voted: Nodes::new(),
            awaited,
            unasked: Nodes::new(),
            is_late: false,
            is_bulk,
        };
        for node in state.acceptors_of(partition).into_iter().filter(|node| *node != me) {
            match (state.verdict(partition, node).unless_bulk(is_bulk) < Verdict::Silent, tracker.request.is_accept()) {
                (true, true) => tracker.ask(state, node),
                (true, false) => tracker.unasked.push(node),
                (false, true) => _ = state.store_hint(node, tracker.request.key.clone(), false),
                (false, false) => {}
            }
        }
        tracker.unasked.sort_by_key(|node| std::cmp::Reverse(state.rank(partition, *node)));
        tracker.ask_for_quorum(state);
        tracker
    }

    fn ask(&mut self, state: &mut ShardState, node: NodeId) {
        self.awaited.push(node);
        let purpose = RpcPurpose::Vote(self.request.key.clone(), self.round, self.request.is_accept());
        state.send(node, self.partition, PeerRequest::Vote(self.request.clone()), purpose);
    }

    fn ask_for_quorum(&mut self, state: &mut ShardState) {
        while !self.may_reach_quorum(state)
            && let Some(node) = self.unasked.pop()
        {
            self.ask(state, node);
        }
    }

    /// Counts a vote, or replaces an acceptor that will not give one.
    pub(super) fn on_response(&mut self, state: &mut ShardState, from: NodeId, is_vote: bool) {
        self.awaited.retain(|node| *node != from);
        if is_vote { self.voted.push(from) } else { self.ask_for_quorum(state) }
    }

    /// Whether a majority has voted. It must include this node, whose copy is the base of the next round.
    pub(super) fn has_quorum(&self, state: &ShardState) -> bool {
        self.voted.contains(&state.view.me) && state.is_majority(self.partition, &self.voted)
    }

    pub(super) fn may_reach_quorum(&self, state: &ShardState) -> bool {
        let is_counted = |node| self.voted.contains(&node) || self.awaited.contains(&node);
        is_counted(state.view.me) && state.is_majority_where(self.partition, is_counted)
    }

    /// Records the acceptors that did not vote in a failed round, in case one of them is still waiting for its hints.
    pub(super) fn record_missing_votes(&self, state: &mut ShardState) {
        for node in state.acceptors_of(self.partition) {
            if !self.voted.contains(&node) && !self.awaited.contains(&node) {
                state.needed_voters.extend(state.peer_core((self.partition, node)));
            }
        }
    }

    /// Returns the time until the first call of [`QuorumTracker::on_timer`].
    pub(super) fn timer_delay(&self, state: &ShardState) -> Duration {
        let network_time = self.awaited.iter().map(|node| state.network_time(*node)).max().unwrap_or_default();
        if self.unasked.is_empty() {
            return network_time + PING_INTERVAL;
        }
        network_time + state.peers.hedge_delay()
    }

    /// Hedges a prepare, and gives up on the acceptors that have stopped responding. Only the first hedge needs budget.
    pub(super) fn on_timer(&mut self, state: &mut ShardState) {
        let was_late = std::mem::replace(&mut self.is_late, true);
        let is_hedge_timer = !was_late && !self.unasked.is_empty();
        let mut late = self.awaited.iter().copied().filter(|node| *node != state.view.me).peekable();
        if late.peek().is_some()
            && let Some(&next) = self.unasked.last()
        {
            let is_free = was_late || late.any(|node| state.verdict(self.partition, node) >= Verdict::Late);
            if is_free || state.may_hedge(self.partition, next) {
                state.stats.hedges += 1;
                state.stats.hedges_for_slow += u64::from(!is_free);
                self.unasked.pop();
                self.ask(state, next);
            }
        }
        // Their votes show whether the other replicas could do without this one.
        while state.is_wal_slow()
            && self.awaited.contains(&state.view.me)
            && let Some(node) = self.unasked.pop()
        {
            self.ask(state, node);
        }
        if !is_hedge_timer {
            let (me, gives_up) = (state.view.me, self.is_held_up_by_own_disk(state));
            for &node in &self.awaited {
                state.ping(self.partition, node);
            }
            self.awaited.retain(|node| {
                !(*node == me && gives_up)
                    && state.verdict(self.partition, *node).unless_bulk(self.is_bulk) < Verdict::Silent
            });
            self.ask_for_quorum(state);
        }
    }

    /// Whether only this node's WAL holds up the quorum, and the other replicas can do without it. If their disks are
    /// just as slow, giving up would keep every round from finishing.
    fn is_held_up_by_own_disk(&self, state: &ShardState) -> bool {
        let me = state.view.me;
        (state.is_wal_stalled() || state.gives_way_in(self.partition))
            && state.is_majority_where(self.partition, |node| node == me || self.voted.contains(&node))
            && state.is_majority_where(self.partition, |node| node != me)
    }

    /// Describes the majority that has voted.
    pub(super) fn report(&self, state: &ShardState) -> QuorumReport {
        let zone = |node: &NodeId| state.view.zone_of(*node);
        let is_new_zone =
            |(index, node): &(usize, &NodeId)| self.voted[..*index].iter().all(|other| zone(other) != zone(node));
        let replicas = self.voted.iter().filter(|node| state.view.layout.is_replica(**node, self.partition));
        QuorumReport {
            n: state.quorums.n,
            required: state.quorums.n / 2 + 1,
            replicas: replicas.count() as u8,
            zones: self.voted.iter().enumerate().filter(is_new_zone).count() as u8,
            ..QuorumReport::default()
        }
    }
}
