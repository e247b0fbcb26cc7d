//! Decides which divergent partition is repaired next. In order of priority:
//!
//! 1. Under-replicated partitions: a hint was lost, or the local replica differs from all others while those agree, so
//!    it is either behind or holds writes that no other replica has.
//! 2. Partitions for which this node is the preferred repairer. All replicas see the same divergence, but only one of
//!    them is preferred, so two seldom repair the same partition at once.
//! 3. The highest score: (1 + age in seconds) × number of differing leaves.
//!
//! To prevent starvation, every fourth repair with a peer core picks the oldest divergence instead. A partition that
//! differs from several replicas is repaired between the nearest ones first.
//!
//! Each choice examines at most [`MAX_REPAIR_CANDIDATES`] divergences. If there are more, they take turns, and the
//! order above holds within each turn.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::anti_entropy::{AntiEntropy, other_replicas};
use super::divergence::{Certainty, Divergence};
use super::{PeerReplica, RepairOrder};
use crate::io::event::SessionKind;
use crate::limits::{MAX_REPAIR_CANDIDATES, MAX_REPAIR_DEFERRAL};
use crate::peer::background_work::BackgroundWork;
use crate::ring::Proximity;
use crate::state::ShardState;
use crate::state::verdict::Verdict;

/// One in this many repairs with a peer core picks the oldest divergence.
pub const OLDEST_ONE_IN: u64 = 4;

/// A repair that may start now.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    replica: PeerReplica,
    is_under_replicated: bool,
    is_preferred: bool,
    since: Instant,
    leaves: u64,
    age_key: (Instant, u16),
}

/// The repair to start next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choice {
    pub(super) replica: PeerReplica,
    pub(super) is_under_replicated: bool,
    peer: PeerCore,
    leaves_considered: u64,
    leaves_selected: u64,
    /// Whether an older divergence could have been repaired instead.
    skips_oldest: bool,
}

impl Candidate {
    /// Returns a sort key. The candidate with the highest key is repaired first.
    fn urgency(&self, now: Instant) -> impl Ord + use<> {
        let score = (1 + now.since(self.since).as_secs()).saturating_mul(self.leaves);
        (self.is_under_replicated, self.is_preferred, score, Reverse(self.replica))
    }
}

/// Returns a sort key that puts the oldest divergence first. The two replicas break ties from opposite ends of the
/// ring, so that they pick different partitions.
pub(super) fn age_key(me: NodeId, (partition, node): PeerReplica, since: Instant) -> (Instant, u16) {
    (since, if me < node { partition.0 } else { u16::MAX - partition.0 })
}

/// Picks the next repair with a peer core that has had `repairs` repairs so far.
fn pick(order: RepairOrder, repairs: u64, now: Instant, candidates: &[Candidate]) -> Option<&Candidate> {
    if order == RepairOrder::Fifo || (repairs + 1).is_multiple_of(OLDEST_ONE_IN) {
        candidates.iter().min_by_key(|candidate| candidate.age_key)
    } else {
        candidates.iter().max_by_key(|candidate| candidate.urgency(now))
    }
}

impl AntiEntropy {
    /// Moves on to the divergences that the next choice examines.
    pub(super) fn rotate_candidates(&mut self) {
        if self.divergences.len() > MAX_REPAIR_CANDIDATES {
            let next = self.rotated_divergences().nth(MAX_REPAIR_CANDIDATES).map(|(replica, _)| *replica);
            self.first_candidate = next.unwrap_or(self.first_candidate);
        }
    }

    fn rotated_divergences(&self) -> impl Iterator<Item = (&PeerReplica, &Divergence)> {
        self.divergences.range(self.first_candidate..).chain(self.divergences.range(..self.first_candidate))
    }

    /// Chooses the next repair among the replicas that `can_start` accepts, round-robin over the peer cores. If the
    /// throttle allows only urgent work, only under-replicated partitions qualify.
    pub(super) fn choose_repair(&self, state: &ShardState, can_start: impl Fn(PeerReplica) -> bool) -> Option<Choice> {
        let now = state.now.instant;
        let is_throttled = !state.throttle.allows(now, SessionKind::Repair.work(state));
        if is_throttled && (self.order == RepairOrder::Fifo || !state.throttle.allows(now, BackgroundWork::Restore)) {
            return None;
        }
        let mut due = BTreeMap::<PeerCore, Vec<(PeerReplica, &Divergence)>>::new();
        for (&replica, divergence) in self.rotated_divergences().take(MAX_REPAIR_CANDIDATES) {
            if divergence.certainty != Certainty::Seen
                && now >= divergence.backoff_until
                && (!is_throttled || self.is_under_replicated(state, replica.0, divergence))
                && can_start(replica)
                && !self.is_deferred(state, replica, divergence)
                && let Some(peer) = state.peer_core(replica)
            {
                due.entry(peer).or_default().push((replica, divergence));
            }
        }
        let (peer, due) =
            due.into_iter().min_by_key(|(peer, _)| self.groups.get(peer).and_then(|group| group.last_repair_at))?;
        let candidates: Vec<Candidate> = due
            .into_iter()
            .map(|(replica, divergence)| Candidate {
                replica,
                is_under_replicated: self.is_under_replicated(state, replica.0, divergence),
                is_preferred: is_preferred(state, replica.0),
                since: divergence.since(),
                leaves: divergence.leaf_count(),
                age_key: age_key(state.view.me, replica, divergence.since()),
            })
            .collect();
        let chosen = pick(self.order, self.groups.get(&peer).map_or(0, |group| group.repairs), now, &candidates)?;
        Some(Choice {
            replica: chosen.replica,
            is_under_replicated: chosen.is_under_replicated && self.order == RepairOrder::Urgency,
            peer,
            leaves_considered: candidates.iter().map(|candidate| candidate.leaves).sum(),
            leaves_selected: chosen.leaves,
            skips_oldest: candidates.iter().any(|other| other.since < chosen.since),
        })
    }

    /// Whether a repair over a shorter distance may leave nothing for this one to copy.
    pub(super) fn is_deferred(&self, state: &ShardState, replica: PeerReplica, divergence: &Divergence) -> bool {
        let (partition, node) = replica;
        let view = &state.view;
        let may_leave_to_others = state.now.instant.since(divergence.found_at) < MAX_REPAIR_DEFERRAL
            && !state.missing.needs_copy_from(partition, node);
        let mut others = other_replicas(state, partition).filter(|other| *other != node);
        others.any(|other| {
            let is_nearer = match self.divergences.get(&(partition, other)) {
                // This shard is about to repair the partition with a nearer replica, which gets one attempt.
                Some(known) if known.certainty != Certainty::Seen => {
                    known.sessions == 0 && view.distance(other) < view.distance(node)
                }
                // The other replica has the same data as this one, and sees the same divergence from nearby.
                _ => {
                    let proximity = |from| Proximity::between(view.zone_of(from), view.zone_of(node));
                    may_leave_to_others && proximity(other) < proximity(view.me) && view.has_data(&view.layout, other)
                }
            };
            is_nearer && state.verdict(partition, other) < Verdict::Unreachable
        })
    }

    /// Whether this node probably has data that no other replica has. An outlier that has not been in sync since it
    /// restarted has more likely missed writes.
    fn is_under_replicated(&self, state: &ShardState, partition: Partition, divergence: &Divergence) -> bool {
        divergence.lost_hint || (divergence.in_sync_at.is_some() && self.is_outlier(state, partition))
    }

    /// Whether the local replica differs from all reachable replicas by the same XOR, which means that they agree with
    /// each other.
    pub(super) fn is_outlier(&self, state: &ShardState, partition: Partition) -> bool {
        let mut xors = other_replicas(state, partition)
            .filter(|node| state.verdict(partition, *node) < Verdict::Unreachable)
            .map(|node| self.divergences.get(&(partition, node)).map_or(0, |divergence| divergence.xor));
        xors.next().is_some_and(|first| first != 0 && xors.all(|xor| xor == first))
    }

    pub(super) fn on_repair_started(&mut self, state: &mut ShardState, choice: &Choice) {
        if let Some(group) = self.groups.get_mut(&choice.peer) {
            group.repairs += 1;
            group.oldest_skipped = if choice.skips_oldest { group.oldest_skipped + 1 } else { 0 };
            group.last_repair_at = Some(state.now.instant);
        }
        if let Some(divergence) = self.divergences.get_mut(&choice.replica) {
            divergence.is_corrupt = false;
        }
        let counts = match self.order {
            RepairOrder::Urgency => &mut state.stats.repairs_by_urgency,
            RepairOrder::Fifo => &mut state.stats.repairs_by_age,
        };
        counts.sessions += 1;
        counts.considered += choice.leaves_considered;
        counts.selected += choice.leaves_selected;
    }
}

/// Whether this node is the preferred repairer of a partition. The role rotates through the replicas by partition
/// number.
fn is_preferred(state: &ShardState, partition: Partition) -> bool {
    let layout = &state.view.layout;
    layout.replicas(partition).nth(usize::from(partition.0) % layout.replica_count().max(1)) == Some(state.view.me)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::{ActorId, CoreId, Now};

    use super::*;
    use crate::causality::ContextKey;
    use crate::ring::View;
    use crate::state::config::ShardConfig;

    const NOW: Instant = Instant(100_000_000);

    fn candidate(partition: u16, age_seconds: u64, leaves: u64) -> Candidate {
        let replica = (Partition(partition), NodeId(1));
        let since = Instant(NOW.0 - age_seconds * 1_000_000);
        let age_key = age_key(NodeId(0), replica, since);
        Candidate { replica, is_under_replicated: false, is_preferred: false, since, leaves, age_key }
    }

    /// Returns the partitions in the order in which they are repaired.
    fn repair_sequence(order: RepairOrder, mut candidates: Vec<Candidate>) -> Vec<u16> {
        let mut partitions = Vec::new();
        while let Some(&Candidate { replica, .. }) = pick(order, partitions.len() as u64, NOW, &candidates) {
            partitions.push(replica.0.0);
            candidates.retain(|candidate| candidate.replica != replica);
        }
        partitions
    }

    #[test]
    fn under_replicated_partitions_outrank_higher_scores() {
        let under_replicated = Candidate { is_under_replicated: true, ..candidate(1, 0, 1) };
        let all = vec![candidate(2, 9, 1), candidate(3, 1, 6), under_replicated];
        assert_eq!(repair_sequence(RepairOrder::Urgency, all), [1, 3, 2]);
    }

    #[test]
    fn every_fourth_repair_takes_the_oldest_divergence() {
        let mut all: Vec<Candidate> = (0..9).map(|n| candidate(n, 1, 64)).collect();
        all.push(candidate(9, 30, 1));
        assert_eq!(repair_sequence(RepairOrder::Urgency, all.clone()), [0, 1, 2, 9, 3, 4, 5, 6, 7, 8]);
        assert_eq!(repair_sequence(RepairOrder::Fifo, all), [9, 0, 1, 2, 3, 4, 5, 6, 7, 8]);
    }

    #[test]
    fn many_divergences_are_examined_in_turns() {
        const PARTITIONS: u16 = 16_384;
        let view = View::standalone("a", ShardMap { count: 1, salt: 0 }, 16);
        let config = ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view);
        let mut anti_entropy = AntiEntropy::new(&config);
        let state = ShardState::new(Now::default(), config);
        for partition in (0..PARTITIONS).map(Partition) {
            let divergence = Divergence::new(Instant(0), None, Certainty::Confirmed);
            anti_entropy.divergences.insert((partition, NodeId(1)), divergence);
        }
        let examined = RefCell::new(BTreeSet::new());
        for turn in 1..=usize::from(PARTITIONS) / MAX_REPAIR_CANDIDATES {
            anti_entropy.rotate_candidates();
            anti_entropy.choose_repair(&state, |replica| {
                examined.borrow_mut().insert(replica);
                false
            });
            assert_eq!(examined.borrow().len(), turn * MAX_REPAIR_CANDIDATES);
        }
    }

    #[test]
    fn preferred_partitions_outrank_higher_scores() {
        let preferred = Candidate { is_preferred: true, ..candidate(7, 1, 1) };
        assert_eq!(repair_sequence(RepairOrder::Urgency, vec![candidate(2, 1, 5), preferred]), [7, 2]);
    }
}
