//! The order of repairs: which of the partitions that are out of sync is repaired next.
//!
//! 1. A partition of which few copies are left. This copy differs from all others, which are equal: either this copy
//!    is behind, or it holds writes that no other owner has. A lost hint means the same.
//! 2. A partition that this owner prefers. All owners know of the same difference. Each partition has one owner that
//!    prefers it, so two owners seldom repair it at the same time.
//! 3. The partition with the highest (1 + age in seconds) x leaves that differ.
//!
//! Every fourth repair with a peer core takes the oldest difference, so none waits forever.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::Purpose;
use super::anti_entropy::Comparisons;
use super::divergence::{Certainty, Divergence, Pair};
use crate::background_work::BackgroundWork;
use crate::state::ShardState;
use crate::state::config::RepairOrder;
use crate::stats::RepairCounts;

/// One in this many repairs with a peer core takes the oldest difference.
pub const OLDEST_ONE_IN: u64 = 4;

/// A repair that may start now.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    pair: Pair,
    has_few_copies: bool,
    /// Whether this node prefers the partition, and the other owners leave it for later.
    is_preferred: bool,
    since: Instant,
    leaves: u64,
    /// See [`by_age`].
    by_age: (Instant, u16),
}

/// The repair that comes next, and among how many differing leaves it was chosen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choice {
    pub(super) pair: Pair,
    pub(super) has_few_copies: bool,
    peer: PeerCore,
    considered: u64,
    selected: u64,
    /// Whether an older difference could have been repaired.
    is_younger: bool,
}

impl Candidate {
    /// The highest comes first.
    fn urgency(&self, now: Instant) -> impl Ord + use<> {
        let score = (1 + now.since(self.since).as_secs()).saturating_mul(self.leaves);
        (self.has_few_copies, self.is_preferred, score, Reverse(self.pair))
    }
}

/// The place of a partition in the order of age; the lowest comes first. The two owners start at opposite ends of the
/// ring with differences of the same age.
pub(super) fn by_age(me: NodeId, (partition, owner): Pair, since: Instant) -> (Instant, u16) {
    (since, if me < owner { partition.0 } else { u16::MAX - partition.0 })
}

/// The next of these repairs with a peer core that has had `begun` of them.
fn next(order: RepairOrder, begun: u64, now: Instant, candidates: &[Candidate]) -> Option<&Candidate> {
    let is_turn_of_oldest = begun % OLDEST_ONE_IN == OLDEST_ONE_IN - 1;
    match order {
        RepairOrder::Urgency if !is_turn_of_oldest => candidates.iter().max_by_key(|candidate| candidate.urgency(now)),
        _ => candidates.iter().min_by_key(|candidate| candidate.by_age),
    }
}

impl Comparisons {
    /// The next repair, among the pairs that `can_sync` admits. Peer cores take turns. If the budget allows only urgent
    /// work, only repairs of data with few copies can start.
    pub(super) fn choose(
        &self,
        state: &ShardState,
        order: RepairOrder,
        can_sync: impl Fn(Pair) -> bool,
    ) -> Option<Choice> {
        let allows = |work| state.throttle.allows(state.now.instant, work);
        let is_any_allowed = allows(Purpose::Repair.work(state));
        if !is_any_allowed && (order == RepairOrder::Fifo || !allows(BackgroundWork::Restore)) {
            return None;
        }
        let now = state.now.instant;
        let mut due = BTreeMap::<PeerCore, Vec<Pair>>::new();
        for (pair, difference) in &self.differing {
            if difference.certainty != Certainty::Seen
                && difference.not_before <= now
                && (is_any_allowed || self.has_few_copies(state, *pair, difference))
                && can_sync(*pair)
                && let Some(peer) = state.peer_core(*pair)
            {
                due.entry(peer).or_default().push(*pair);
            }
        }
        let turns =
            |peer: &PeerCore| self.groups.get(peer).map_or((None, 0), |group| (group.repaired_at, group.repairs));
        let (peer, pairs) = due.into_iter().min_by_key(|(peer, _)| turns(peer).0)?;
        let candidate = |pair: &Pair| self.candidate(state, *pair, &self.differing[pair]);
        let candidates: Vec<Candidate> = pairs.iter().map(candidate).collect();
        let begun = turns(&peer).1;
        let chosen = next(order, begun, now, &candidates)?;
        let considered = candidates.iter().map(|candidate| candidate.leaves).sum();
        let is_younger = candidates.iter().any(|other| other.since < chosen.since);
        let has_few_copies = chosen.has_few_copies && order == RepairOrder::Urgency;
        Some(Choice { pair: chosen.pair, has_few_copies, peer, considered, selected: chosen.leaves, is_younger })
    }

    fn candidate(&self, state: &ShardState, pair: Pair, difference: &Divergence) -> Candidate {
        Candidate {
            pair,
            has_few_copies: self.has_few_copies(state, pair, difference),
            is_preferred: is_preferred(state, pair.0),
            since: difference.since(),
            leaves: difference.leaf_count(),
            by_age: by_age(state.view.me, pair, difference.since()),
        }
    }

    /// Whether this node probably has data that no other owner has. If this copy differs from all others after a
    /// restart, this node has probably missed writes instead.
    fn has_few_copies(&self, state: &ShardState, pair: Pair, difference: &Divergence) -> bool {
        difference.lost_hint || (difference.in_sync_at.is_some() && self.is_alone(state, pair.0))
    }

    /// Whether this copy differs from all others that can be reached, while those are equal: the XOR of the two roots
    /// is the same number for each of them.
    pub(super) fn is_alone(&self, state: &ShardState, partition: Partition) -> bool {
        let others =
            state.view.layout.replicas(partition).filter(|owner| *owner != state.view.me && state.is_reachable(*owner));
        let mut xors =
            others.map(|owner| self.differing.get(&(partition, owner)).map_or(0, |difference| difference.xor));
        xors.next().is_some_and(|first| first != 0 && xors.all(|xor| xor == first))
    }

    /// A repair starts.
    pub(super) fn on_begun(&mut self, state: &mut ShardState, order: RepairOrder, choice: &Choice) {
        if let Some(group) = self.groups.get_mut(&choice.peer) {
            group.repairs += 1;
            group.passed_over = if choice.is_younger { group.passed_over + 1 } else { 0 };
            group.repaired_at = Some(state.now.instant);
        }
        if let Some(difference) = self.differing.get_mut(&choice.pair) {
            difference.is_damaged = false;
        }
        let RepairCounts { sessions, considered, selected } = match order {
            RepairOrder::Urgency => &mut state.stats.repairs_by_urgency,
            RepairOrder::Fifo => &mut state.stats.repairs_by_age,
        };
        *sessions += 1;
        *considered += choice.considered;
        *selected += choice.selected;
    }
}

/// Whether this node is the owner that prefers to repair a partition. The partitions of a ring prefer their owners in
/// turn.
fn is_preferred(state: &ShardState, partition: Partition) -> bool {
    let layout = &state.view.layout;
    layout.replicas(partition).nth(usize::from(partition.0) % layout.replica_count().max(1)) == Some(state.view.me)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(100_000_000);

    fn candidate(partition: u16, seconds: u64, leaves: u64) -> Candidate {
        let (pair, since) = ((Partition(partition), NodeId(1)), Instant(NOW.0 - seconds * 1_000_000));
        let by_age = by_age(NodeId(0), pair, since);
        Candidate { pair, has_few_copies: false, is_preferred: false, since, leaves, by_age }
    }

    /// The partitions in the order of their repairs.
    fn repaired(order: RepairOrder, mut candidates: Vec<Candidate>) -> Vec<u16> {
        let mut partitions = Vec::new();
        while let Some(chosen) = next(order, partitions.len() as u64, NOW, &candidates) {
            let pair = chosen.pair;
            partitions.push(pair.0.0);
            candidates.retain(|candidate| candidate.pair != pair);
        }
        partitions
    }

    #[test]
    fn few_copies_come_first_and_then_age_times_leaves() {
        let few = Candidate { has_few_copies: true, ..candidate(1, 0, 1) };
        let all = vec![candidate(2, 9, 1), candidate(3, 1, 6), few];
        assert_eq!(repaired(RepairOrder::Urgency, all), [1, 3, 2]);
    }

    #[test]
    fn every_fourth_repair_takes_the_oldest_difference() {
        let mut all: Vec<Candidate> = (0..9).map(|n| candidate(n, 1, 64)).collect();
        all.push(candidate(9, 30, 1));
        assert_eq!(repaired(RepairOrder::Urgency, all.clone()), [0, 1, 2, 9, 3, 4, 5, 6, 7, 8]);
        assert_eq!(repaired(RepairOrder::Fifo, all), [9, 0, 1, 2, 3, 4, 5, 6, 7, 8]);
    }

    #[test]
    fn a_node_starts_with_the_partitions_that_it_prefers() {
        let preferred = Candidate { is_preferred: true, ..candidate(7, 1, 1) };
        assert_eq!(repaired(RepairOrder::Urgency, vec![candidate(2, 1, 5), preferred]), [7, 2]);
    }
}
