//! Anti-entropy: every few seconds, each core compares the partitions that it shares with a core of another node. One
//! digest covers them all, and a peer in sync responds in a few bytes. The leaves of partitions that are out of sync
//! are compared a little later. Only a difference that is still the same then is repaired, since any other may be a
//! write in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId, Now};

use super::divergence::{Certainty, Divergence, Pair};
use super::{Repair, RepairOrder};
use crate::limits::{FAST_COMPARE_INTERVAL, MAX_PARTITIONS_PER_COMPARISON, RECOMPARE_DELAY};
use crate::merkle::{LeafIndex, LeafSet, MerkleTrees, combine_digests};
use crate::peer::{Compare, PeerRequest, PeerResponse, PeerResult, RpcError, TreeLevel};
use crate::repair::divergent_keys::DivergentLeaves;
use crate::state::ShardState;
use crate::state::continuations::{ComparisonId, RpcPurpose};
use crate::stats::Stats;

/// The partitions that this core shares with other nodes, and those that are out of sync.
#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    pub(crate) groups: BTreeMap<PeerCore, Group>,
    pub(super) differing: BTreeMap<Pair, Divergence>,
    /// Whether this core shares no partition with any node.
    is_alone: bool,
    /// The last tick. A core that shares nothing is in sync as of this time.
    checked_at: Instant,
}

/// The partitions that this core shares with one core of another node.
#[derive(Debug, Default)]
pub(crate) struct Group {
    /// Ascending, at least one.
    partitions: Arc<[Partition]>,
    due: Instant,
    /// When the partitions that were out of sync are compared again.
    recheck_at: Option<Instant>,
    comparison: Option<Comparison>,
    /// The start of the last comparison of all partitions that the peer responded to.
    pub(crate) compared_at: Option<Instant>,
    /// Both nodes hold everything that this core held at this time: each partition was equal in a comparison since, or
    /// was synced.
    in_sync_at: Option<Instant>,
    /// Repairs that this core has started with the peer core, and when it started the last one.
    pub(crate) repairs: u64,
    pub(super) repaired_at: Option<Instant>,
    /// How many of the last repairs in a row have passed over an older difference.
    pub(crate) passed_over: u64,
}

/// A comparison in flight.
#[derive(Debug)]
struct Comparison {
    id: ComparisonId,
    partitions: Arc<[Partition]>,
    /// [`TreeLevel::Leaves`] for the partitions that an earlier comparison found out of sync.
    level: TreeLevel,
    begun: Now,
    /// The digests of this node: the root or all leaves of each partition's tree.
    digests: Vec<u64>,
}

impl Comparisons {
    pub(super) fn count(&self, stats: Stats) -> Stats {
        let seen = || self.differing.values().filter(|differing| differing.certainty != Certainty::Suspected);
        let in_sync = self.groups.values().map(|group| group.in_sync_at).min();
        let lost_hint = self.differing.iter().filter(|(_, differing)| differing.lost_hint);
        let marked: BTreeSet<Partition> = lost_hint.map(|((partition, _), _)| *partition).collect();
        Stats {
            partitions_with_lost_hints: stats.partitions_with_lost_hints + marked.len() as u64,
            partitions_differing: seen().count() as u64,
            leaves_differing: seen().map(Divergence::leaf_count).sum(),
            differing_since: seen().map(Divergence::since).min(),
            in_sync_at: if self.is_alone { Some(self.checked_at) } else { in_sync.flatten() },
            ..stats
        }
    }

    /// The leaves that differed when the difference was confirmed; `None` if a sync has to compare them anew.
    /// If others differ by now, the comparison after the sync finds them.
    pub(super) fn known_leaves(&self, state: &ShardState, at: Pair) -> Option<LeafSet> {
        let differing = self.differing.get(&at)?;
        let is_known = differing.certainty == Certainty::Confirmed && !differing.lost_hint;
        let leaves = Some(differing.leaf_set()).filter(|leaves| is_known && *leaves != LeafSet::ALL);
        leaves.filter(|_| !state.missing.needs_copy_from(at.0, at.1))
    }

    /// One of the two copies cannot be read.
    pub(super) fn on_damaged(&mut self, at: Pair) {
        if let Some(differing) = self.differing.get_mut(&at) {
            differing.is_damaged = true;
        }
    }

    /// A sync has ended. The next comparison, which comes soon, shows whether the copies are equal now. Returns whether
    /// one of the two Merkle trees is probably wrong: the trees differ, but the sets do not.
    pub(super) fn on_ended(&mut self, at: Pair, is_done: bool, has_copied: bool, now: Instant) -> bool {
        let Some(differing) = self.differing.get_mut(&at) else { return false };
        differing.on_synced(now);
        if !is_done {
            return false;
        }
        differing.lost_hint = false;
        if differing.certainty == Certainty::Suspected {
            // No comparison has found a difference.
            self.differing.remove(&at);
            return false;
        }
        differing.certainty = Certainty::Seen;
        let is_tree_wrong = !has_copied && differing.on_nothing_copied();
        if let Some((_, group)) = self.groups.iter_mut().find(|((node, _), group)| *node == at.1 && group.has(at.0)) {
            group.schedule_recheck(now);
        }
        is_tree_wrong
    }

    /// What is in doubt about this core's copy of a partition. Owners that cannot be read from raise no doubt: nobody
    /// could ask them.
    fn doubt(&self, state: &ShardState, partition: Partition, period: Duration) -> DivergentLeaves {
        let layout = &state.view.layout;
        let (mut doubt, mut in_sync) = (DivergentLeaves::default(), 1);
        for owner in layout.replicas(partition).filter(|owner| *owner != state.view.me) {
            let pair = (partition, owner);
            let difference =
                self.differing.get(&pair).filter(|differing| differing.is_lasting(state.now.instant, period));
            let group = state.peer_core(pair).and_then(|peer| self.groups.get(&peer));
            let compared_at = group.and_then(|group| group.compared_at);
            let is_in_sync = compared_at.is_some_and(|compared_at| state.now.instant.since(compared_at) < 2 * period);
            if difference.is_none() && is_in_sync {
                in_sync += 1;
            } else if state.is_reachable(owner) && state.view.has_data(layout, owner) {
                doubt.leaves.0 |= difference.map_or(u64::MAX, |difference| difference.leaf_set().0);
            }
        }
        // This many owners have every acknowledged write among them.
        doubt.may_be_stale = in_sync < state.quorums.n + 1 - state.quorums.w;
        doubt
    }
}

/// Returns the root, or all leaves, of each partition's Merkle tree.
pub(super) fn local_digests(trees: &MerkleTrees, partitions: &[Partition], level: TreeLevel) -> Vec<u64> {
    match level {
        TreeLevel::Root => partitions.iter().map(|partition| trees.summary(*partition).root).collect(),
        TreeLevel::Leaves => trees.leaves(partitions),
    }
}

/// The request that asks a peer core whether its copies of these partitions have the same digests.
pub(super) fn compare_request(partitions: &Arc<[Partition]>, level: TreeLevel, digests: &[u64]) -> PeerRequest {
    PeerRequest::Compare(Compare { partitions: Arc::clone(partitions), level, digest: combine_digests(digests) })
}

/// The digests of the peer, by its response to a comparison with the digests `mine`; `None` if the comparison failed.
pub(super) fn peer_digests(response: PeerResult, mine: &[u64]) -> Option<Vec<u64>> {
    match response {
        Ok(PeerResponse::DigestMatch) => Some(mine.to_vec()),
        Ok(PeerResponse::Digests(digests)) if digests.len() == mine.len() => Some(digests),
        _ => None,
    }
}

/// Compares two Merkle trees of a partition: the leaves that differ, each with the XOR of its two digests.
pub(super) fn differing_leaves(mine: &[u64], theirs: &[u64]) -> impl Iterator<Item = (LeafIndex, u64)> {
    let both = (0..).map(LeafIndex).zip(mine.iter().zip(theirs));
    both.filter(|(_, (mine, theirs))| mine != theirs).map(|(leaf, (mine, theirs))| (leaf, mine ^ theirs))
}

impl Repair {
    /// The view has changed: finds the partitions that this core now shares with each peer core.
    pub(super) fn plan_comparisons(&mut self, state: &mut ShardState) {
        let (view, me) = (Arc::clone(&state.view), state.view.me);
        let mut shared = BTreeMap::<PeerCore, Vec<Partition>>::new();
        for partition in state.partitions().filter(|partition| view.layout.is_replica(me, *partition)) {
            for owner in view.layout.replicas(partition).filter(|owner| *owner != me) {
                if let Some(member) = view.member(owner).filter(|member| !member.is_removed) {
                    shared.entry((owner, member.cores.core_of(partition))).or_default().push(partition);
                }
            }
        }
        let Comparisons { groups, differing, is_alone, .. } = &mut self.comparisons;
        let mut before = std::mem::take(groups);
        for (peering, partitions) in shared {
            let kept = before.remove(&peering).filter(|group| *group.partitions == *partitions);
            let new = || Group { partitions: partitions.into(), due: state.now.instant, ..Group::default() };
            groups.insert(peering, kept.unwrap_or_else(new));
        }
        *is_alone = groups.is_empty();
        differing.retain(|(partition, node), _| {
            groups.iter().any(|((other, _), group)| other == node && group.has(*partition))
        });
        state.divergence.clear();
        let partitions: BTreeSet<Partition> =
            groups.values().flat_map(|group| group.partitions.iter().copied()).collect();
        self.update_doubts(state, &partitions.into_iter().collect::<Vec<_>>());
    }

    /// Starts comparisons that are due, and lets the scheduler sync partitions that lost a hint. The comparisons need
    /// no limit: together they cover each of the core's partitions once per other owner.
    pub(super) fn start_due_comparisons(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        self.schedule_lost_hints(state);
        self.comparisons.checked_at = state.now.instant;
        if state.has_lost_data() {
            return;
        }
        let next = |group: &Group| group.recheck_at.unwrap_or(group.due).min(group.due);
        let is_due = |group: &Group| group.comparison.is_none() && next(group) <= state.now.instant;
        let takes_part = |node: NodeId| state.is_reachable(node) && state.view.has_data(&state.view.layout, node);
        let due = self.comparisons.groups.iter().filter(|((node, _), group)| is_due(group) && takes_part(*node));
        let due: Vec<PeerCore> = due.map(|(peering, _)| *peering).collect();
        for peering in due {
            self.start_comparison(state, peering, trees);
        }
    }

    /// The node is connected again. Both nodes may have missed writes, so this core compares their data now.
    pub(crate) fn on_linked(&mut self, state: &mut ShardState, node: NodeId) {
        let mut shared = Vec::new();
        for (_, group) in self.comparisons.groups.iter_mut().filter(|((other, _), _)| *other == node) {
            group.due = state.now.instant;
            shared.extend_from_slice(&group.partitions);
        }
        self.update_doubts(state, &shared);
    }

    fn start_comparison(&mut self, state: &mut ShardState, peering: PeerCore, trees: &MerkleTrees) {
        self.comparisons_started += 1;
        let id = ComparisonId(peering, self.comparisons_started);
        let Comparisons { groups, differing, .. } = &mut self.comparisons;
        let Some(group) = groups.get_mut(&peering) else { return };
        // Whichever kind of comparison was due first, so that neither starves the other.
        let is_recheck = group.recheck_at.take_if(|recheck_at| *recheck_at <= group.due).is_some();
        let level = if is_recheck { TreeLevel::Leaves } else { TreeLevel::Root };
        let partitions: Arc<[Partition]> = match level {
            TreeLevel::Root => Arc::clone(&group.partitions),
            TreeLevel::Leaves => {
                let differences =
                    group.partitions.iter().filter_map(|at| Some((at, differing.get(&(*at, peering.0))?)));
                let mut due: Vec<_> = differences.filter(|(_, difference)| difference.needs_leaves()).collect();
                // Under load, more partitions may stay unconfirmed than one request takes, so they take turns.
                due.sort_by_key(|(_, difference)| difference.unexamined_since());
                let first = due.into_iter().take(MAX_PARTITIONS_PER_COMPARISON);
                let mut partitions: Vec<Partition> = first.map(|(partition, _)| *partition).collect();
                partitions.sort_unstable();
                partitions.into()
            }
        };
        if partitions.is_empty() {
            return;
        }
        let digests = local_digests(trees, &partitions, level);
        state.send(peering.0, partitions[0], compare_request(&partitions, level, &digests), RpcPurpose::Compare(id));
        group.comparison = Some(Comparison { id, partitions, level, begun: state.now, digests });
    }

    /// The peer has responded to a comparison.
    pub(crate) fn on_compared(&mut self, state: &mut ShardState, id: ComparisonId, response: PeerResult) {
        let period = self.anti_entropy_interval;
        let Comparisons { groups, differing, .. } = &mut self.comparisons;
        let ComparisonId(peering, _) = id;
        let Some(group) = groups.get_mut(&peering) else { return };
        let Some(comparison) = group.comparison.take_if(|comparison| comparison.id == id) else { return };
        let is_recheck = comparison.level == TreeLevel::Leaves;
        if !is_recheck {
            let is_urgent = state.sync_proofs.are_in_demand(state.now.instant);
            let pause = match response {
                // The next comparison starts once there is a connection.
                Err(RpcError::NotConnected) => FAST_COMPARE_INTERVAL,
                _ if is_urgent => FAST_COMPARE_INTERVAL,
                // The first comparisons with all peers come together, after a start. The next ones do not.
                _ if group.compared_at.is_none() => part_of(period, self.seed, state.view.me, peering),
                _ => period,
            };
            group.due = state.now.instant + pause.min(period);
        }
        let Some(digests) = peer_digests(response, &comparison.digests) else { return };
        let compared_before = group.compared_at;
        if !is_recheck {
            group.compared_at = Some(comparison.begun.instant);
            state.stats.comparisons += 1;
            state.stats.comparisons_equal += u64::from(digests == comparison.digests);
        }
        let width = comparison.level.digests();
        let both = comparison.digests.chunks(width).zip(digests.chunks(width));
        for (partition, (mine, theirs)) in comparison.partitions.iter().zip(both) {
            let at = (*partition, peering.0);
            if mine == theirs && state.missing.needs_copy_from(*partition, peering.0) {
                // Equal roots prove nothing here: both copies may lack the same. A sync copies all that the peer has.
                let suspected = Divergence::new(comparison.begun.instant, None, Certainty::Suspected);
                differing.entry(at).or_insert(suspected).certainty = Certainty::Suspected;
                continue;
            }
            if mine == theirs {
                state.sync_proofs.record(*partition, peering.0, comparison.begun);
                state.stats.leaves_synced += differing.remove(&at).map_or(0, |synced| synced.leaf_count());
                continue;
            }
            // Without an entry, the copies were equal in the last comparison, or later.
            let new = Divergence::new(comparison.begun.instant, compared_before, Certainty::Seen);
            let seen = differing.entry(at).or_insert(new);
            // A root is the XOR of its leaves.
            let begun = comparison.begun.instant;
            seen.on_roots_compared(mine.iter().chain(theirs).fold(0, |xor, digest| xor ^ digest), begun);
            let is_confirmed = is_recheck && seen.on_leaves_compared(differing_leaves(mine, theirs), begun);
            if is_confirmed && seen.certainty == Certainty::Seen {
                seen.certainty = Certainty::Confirmed;
                state.stats.partitions_differed += u64::from(seen.syncs == 0);
            }
        }
        let left = || group.partitions.iter().filter_map(|partition| differing.get(&(*partition, peering.0)));
        let in_sync_at = left().map(|differing| differing.in_sync_at).chain([group.compared_at]).min().flatten();
        let needs_leaves = left().any(Divergence::needs_leaves);
        group.in_sync_at = group.in_sync_at.max(in_sync_at);
        if needs_leaves {
            group.schedule_recheck(state.now.instant);
        }
        if !state.divergence.is_empty() || digests != comparison.digests {
            self.update_doubts(state, &comparison.partitions);
        }
    }

    /// Works out anew what is in doubt about these partitions.
    fn update_doubts(&self, state: &mut ShardState, partitions: &[Partition]) {
        if self.repair_order == RepairOrder::Urgency {
            for partition in partitions {
                let doubt = self.comparisons.doubt(state, *partition, self.anti_entropy_interval);
                state.divergence.set(*partition, doubt);
            }
        }
    }

    /// Marks each partition that lost a hint for a sync with all its other owners, before any comparison finds a
    /// difference.
    fn schedule_lost_hints(&mut self, state: &mut ShardState) {
        if state.view.epoch == 0 {
            // The other owners are unknown.
            return;
        }
        let view = Arc::clone(&state.view);
        let is_owned = |partition: &Partition| view.layout.is_replica(view.me, *partition);
        let owned: Vec<Partition> = state.hints.incomplete_partitions.iter().copied().filter(is_owned).collect();
        for partition in owned {
            state.hints.incomplete_partitions.remove(&partition);
            for owner in view.layout.replicas(partition).filter(|owner| *owner != view.me) {
                let suspected = Divergence::new(state.now.instant, None, Certainty::Suspected);
                let differing = self.comparisons.differing.entry((partition, owner)).or_insert(suspected);
                (differing.lost_hint, differing.not_before) = (true, state.now.instant);
                differing.certainty =
                    if differing.certainty == Certainty::Seen { Certainty::Confirmed } else { differing.certainty };
            }
        }
    }
}

impl Group {
    fn has(&self, partition: Partition) -> bool {
        self.partitions.binary_search(&partition).is_ok()
    }

    /// Schedules another comparison of the partitions that are out of sync, unless one is scheduled already.
    fn schedule_recheck(&mut self, now: Instant) {
        self.recheck_at.get_or_insert(now + RECOMPARE_DELAY);
    }
}

/// A part of the period that differs from core to core.
fn part_of(period: Duration, seed: u64, me: NodeId, (peer, core): PeerCore) -> Duration {
    let bytes = [seed, me.0, peer.0, core.0.into()].map(u64::to_le_bytes).concat();
    let micros = u64::try_from(period.as_micros()).unwrap_or(u64::MAX).max(1);
    Duration::from_micros(seahash::hash(&bytes) % micros)
}
