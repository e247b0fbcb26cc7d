//! Anti-entropy with Merkle trees (DeCandia et al., "Dynamo", 2007, §4.7).
//!
//! Every few seconds, a shard compares all partitions that it shares with a peer core. One digest covers all their
//! roots, so replicas that are in sync exchange only a few bytes. For partitions that differ, the leaves are compared a
//! little later. Only a difference that persists is repaired, since any other may be a write in flight.
//! A restarted shard first waits for its hints (`state/hint_wait.rs`).
//!
//! Between regions, both sides leave the latest writes out of their trees (`state/recent_changes.rs`). The comparison
//! then counts as having taken place before the oldest of these was applied.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId, Now};

use super::comparison::{CutoffMargin, compare_request, differing_leaves, peer_digests, rewound_digests};
use super::divergence::{Certainty, Divergence};
use super::{PeerReplica, RepairOrder};
use crate::io::Effect;
use crate::io::stats::Stats;
use crate::limits::{FAST_COMPARE_INTERVAL, MAX_PARTITIONS_PER_COMPARISON, RECOMPARE_DELAY, REWOUND_COMPARE_PERIOD};
use crate::merkle::{LeafSet, MerkleTrees};
use crate::peer::{PeerResponse, PeerResult, Rejection, RpcError, TreeLevel};
use crate::staleness::divergent_keys::DivergentLeaves;
use crate::state::ShardState;
use crate::state::config::ShardConfig;
use crate::state::continuations::{ComparisonId, RpcPurpose};
use crate::state::verdict::Verdict;

/// Compares this shard's partitions with the other replicas, and tracks those that have diverged.
#[derive(Debug)]
pub(crate) struct AntiEntropy {
    seed: u64,
    interval: Duration,
    pub(super) order: RepairOrder,
    pub(crate) groups: BTreeMap<PeerCore, PartitionGroup>,
    pub(super) divergences: BTreeMap<PeerReplica, Divergence>,
    /// Where the next choice of a repair starts to examine `divergences`.
    pub(super) first_candidate: PeerReplica,
    comparisons_started: u64,
    last_tick: Instant,
}

/// The partitions that this shard shares with one peer core.
#[derive(Debug, Default)]
pub(crate) struct PartitionGroup {
    /// The shared partitions, sorted. Never empty.
    partitions: Arc<[Partition]>,
    /// When the roots are next compared.
    compare_at: Instant,
    /// Whether this group has completed a comparison of all roots. Until then, `compared_at` is inherited.
    has_compared_roots: bool,
    /// When the leaves of the divergent partitions are next compared.
    recheck_at: Option<Instant>,
    in_flight: Option<Comparison>,
    /// When the last comparison of all roots started.
    started_at: Instant,
    margin: CutoffMargin,
    /// The latest time as of which all roots have been compared.
    pub(crate) compared_at: Option<Instant>,
    /// The last time at which the group was proven in sync: both nodes have everything that this shard had then.
    in_sync_at: Option<Instant>,
    /// Number of repairs that this shard has started with the peer core.
    pub(crate) repairs: u64,
    pub(super) last_repair_at: Option<Instant>,
    /// Number of consecutive repairs that were chosen ahead of an older divergence.
    pub(crate) oldest_skipped: u64,
}

#[derive(Debug)]
struct Comparison {
    id: ComparisonId,
    partitions: Arc<[Partition]>,
    level: TreeLevel,
    started: Now,
    /// The digests of both sides cover everything that they held this long before `started`.
    rewound_by: Duration,
    local_digests: Vec<u64>,
}

impl AntiEntropy {
    pub(super) fn new(config: &ShardConfig) -> AntiEntropy {
        AntiEntropy {
            seed: config.seed,
            interval: config.anti_entropy_interval,
            order: config.repair_order,
            groups: BTreeMap::new(),
            divergences: BTreeMap::new(),
            first_candidate: (Partition(0), NodeId(0)),
            comparisons_started: 0,
            last_tick: Instant::default(),
        }
    }

    pub(super) fn add_stats(&self, stats: Stats) -> Stats {
        let observed = self.divergences.values().filter(|divergence| divergence.certainty != Certainty::Suspected);
        let lost_hints = self.divergences.iter().filter(|(_, divergence)| divergence.lost_hint);
        let lost_hints: BTreeSet<Partition> = lost_hints.map(|((partition, _), _)| *partition).collect();
        Stats {
            partitions_with_lost_hints: stats.partitions_with_lost_hints + lost_hints.len() as u64,
            partitions_differing: observed.clone().count() as u64,
            leaves_differing: observed.clone().map(Divergence::leaf_count).sum(),
            differing_since: observed.map(Divergence::since).min(),
            // A shard that shares no partition is always in sync.
            in_sync_at: self.groups.values().map(|group| group.in_sync_at).min().unwrap_or(Some(self.last_tick)),
            ..stats
        }
    }

    /// Regroups the partitions by peer core. A group whose partitions are unchanged keeps its state. A new group
    /// inherits the times of earlier comparisons, which date its divergences, if all of its partitions have had one.
    pub(super) fn on_view(&mut self, state: &mut ShardState) {
        let mut shared = BTreeMap::<PeerCore, Vec<Partition>>::new();
        for partition in state.partitions().filter(|partition| state.is_replica(*partition)) {
            for node in other_replicas(state, partition) {
                if let Some(member) = state.view.member(node).filter(|member| !member.is_removed) {
                    shared.entry((node, member.cores.core_of(partition))).or_default().push(partition);
                }
            }
        }
        let has_changed = |peer: &PeerCore, group: &mut PartitionGroup| {
            shared.get(peer).is_none_or(|partitions| *group.partitions != **partitions)
        };
        let dropped: Vec<_> = self.groups.extract_if(.., has_changed).collect();
        let mut previous = BTreeMap::<PeerReplica, &PartitionGroup>::new();
        for ((node, _), group) in &dropped {
            previous.extend(group.partitions.iter().map(|partition| ((*partition, *node), group)));
        }
        let all: BTreeSet<Partition> = shared.values().flatten().copied().collect();
        for (peer @ (node, _), partitions) in shared {
            let earliest = |time: fn(&PartitionGroup) -> Option<Instant>| {
                partitions.iter().map(|partition| time(previous.get(&(*partition, node))?)).min().flatten()
            };
            self.groups.entry(peer).or_insert_with(|| PartitionGroup {
                partitions: partitions.as_slice().into(),
                compared_at: earliest(|group| group.compared_at),
                in_sync_at: earliest(|group| group.in_sync_at),
                compare_at: state.now.instant,
                ..PartitionGroup::default()
            });
        }
        self.divergences.retain(|replica, _| group_of(&mut self.groups, state, *replica).is_some());
        state.divergence.clear();
        self.update_divergent_keys(state, &all);
    }

    /// Starts the comparisons that are due. They need no concurrency limit, because together they cover each partition
    /// only once per replica.
    pub(super) fn on_tick(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        self.schedule_lost_hints(state);
        self.last_tick = state.now.instant;
        if state.has_lost_data() || !state.hint_wait.is_over() {
            return;
        }
        let needs_recent_proofs = state.rewinds_trees() && state.sync_proofs.has_recent_weak_read(state.now.instant);
        for (&(node, core), group) in &mut self.groups {
            if needs_recent_proofs {
                group.compare_at = group.compare_at.min(group.started_at + REWOUND_COMPARE_PERIOD);
            }
            if group.is_due(state.now.instant) && is_comparable(state, (node, core)) {
                self.comparisons_started += 1;
                let id = ComparisonId((node, core), self.comparisons_started);
                group.start_comparison(state, id, &self.divergences, trees);
            }
        }
    }

    /// Schedules an immediate comparison with a node that has reconnected, since both sides may have missed writes.
    pub(crate) fn on_connected(&mut self, state: &mut ShardState, node: NodeId) {
        let mut shared = Vec::new();
        for (_, group) in self.groups.iter_mut().filter(|((other, _), _)| *other == node) {
            group.compare_at = state.now.instant;
            shared.extend_from_slice(&group.partitions);
        }
        self.update_divergent_keys(state, &shared);
    }

    /// Handles the peer's response to a comparison, and schedules the next one.
    pub(crate) fn on_compared(&mut self, state: &mut ShardState, id: ComparisonId, response: PeerResult) {
        let ComparisonId(peer @ (node, _), _) = id;
        let now = state.now.instant;
        let Some(group) = self.groups.get_mut(&peer) else { return };
        let Some(mut comparison) = group.in_flight.take_if(|comparison| comparison.id == id) else { return };
        if comparison.level == TreeLevel::Root {
            let is_not_ready =
                matches!(response, Err(RpcError::NotConnected) | Ok(PeerResponse::Rejected(Rejection::Overloaded)));
            let delay = if is_not_ready || state.sync_proofs.has_recent_weak_read(now) {
                FAST_COMPARE_INTERVAL
            } else if !group.has_compared_roots {
                // All new groups are compared at once. Spread the later comparisons over the interval.
                jitter(self.interval, self.seed, state.view.me, peer)
            } else {
                self.interval
            };
            group.compare_at = now + delay.min(self.interval);
        }
        if let Ok(PeerResponse::Rewound { by_ms, .. }) = response {
            comparison.rewound_by = comparison.rewound_by.max(Duration::from_millis(by_ms.into()));
        }
        let Ok(remote_digests) = peer_digests(node, response, &comparison.local_digests) else { return };
        let is_match = remote_digests == comparison.local_digests;
        comparison.record_result(state, &remote_digests, group.compared_at, &mut self.divergences);
        if comparison.level == TreeLevel::Root {
            group.compared_at = group.compared_at.max(Some(comparison.as_of()));
            group.has_compared_roots = true;
            group.margin.adapt(is_match);
            state.stats.comparisons += 1;
            state.stats.comparisons_equal += u64::from(is_match);
        }
        let mut divergent = group.partitions.iter().filter_map(|partition| self.divergences.get(&(*partition, node)));
        let in_sync_at = divergent.clone().map(|divergence| divergence.in_sync_at).fold(group.compared_at, Ord::min);
        group.in_sync_at = group.in_sync_at.max(in_sync_at);
        if divergent.any(Divergence::needs_leaf_comparison) {
            group.schedule_recheck(now);
        }
        if !is_match || !state.divergence.is_empty() {
            self.update_divergent_keys(state, &*comparison.partitions);
        }
    }

    /// Returns the leaves that differed when the divergence was confirmed, or `None` if the repair session has to
    /// compare them again. If other leaves have diverged since, the comparison after the session will find them.
    pub(super) fn known_leaves(&self, state: &ShardState, (partition, node): PeerReplica) -> Option<LeafSet> {
        let divergence = self.divergences.get(&(partition, node))?;
        if divergence.certainty != Certainty::Confirmed
            || divergence.lost_hint
            || state.missing.needs_copy_from(partition, node)
        {
            return None;
        }
        Some(divergence.leaf_set()).filter(|leaves| *leaves != LeafSet::ALL)
    }

    /// Records that a repair could not read either the given replica or the local one.
    pub(super) fn mark_corrupt(&mut self, replica: PeerReplica) {
        if let Some(divergence) = self.divergences.get_mut(&replica) {
            divergence.is_corrupt = true;
        }
    }

    /// Records the end of a repair. Only the next comparison shows whether the replicas are equal now.
    pub(super) fn on_session_ended(
        &mut self,
        state: &mut ShardState,
        replica: PeerReplica,
        succeeded: bool,
        has_copied: bool,
    ) {
        let Some(divergence) = self.divergences.get_mut(&replica) else { return };
        divergence.on_session_ended(state.now.instant);
        if !succeeded {
            return;
        }
        // Once a comparison has found a difference, only another one can end it.
        if divergence.certainty == Certainty::Suspected && divergence.xor == 0 {
            self.divergences.remove(&replica);
            return;
        }
        divergence.on_session_succeeded(state.now.instant);
        if !has_copied && divergence.on_empty_session() {
            state.effects.push(Effect::CheckTree { partition: replica.0 });
        }
        if let Some(group) = group_of(&mut self.groups, state, replica) {
            group.schedule_recheck(state.now.instant);
        }
    }

    /// Tells the read path which keys of these partitions need read repair.
    fn update_divergent_keys<'a>(&self, state: &mut ShardState, partitions: impl IntoIterator<Item = &'a Partition>) {
        if self.order != RepairOrder::Urgency {
            return;
        }
        // This runs after most comparisons, so a look at each replica of each partition would be quadratic in N.
        // Every replica that is comparable has a group.
        let mut overdue = self.groups.iter().filter(|(_, group)| !self.is_recent(group, state.now.instant));
        let is_any_overdue = overdue.any(|(peer, _)| is_comparable(state, *peer));
        for &partition in partitions {
            let mut divergences = self.divergences.range((partition, NodeId(0))..=(partition, NodeId(u64::MAX)));
            let may_differ = is_any_overdue || divergences.next().is_some();
            let leaves = if may_differ { self.divergent_leaves(state, partition) } else { DivergentLeaves::default() };
            state.divergence.set(partition, leaves);
        }
    }

    /// Returns whether a group's last comparison is recent enough for reads to rely on it.
    fn is_recent(&self, group: &PartitionGroup, now: Instant) -> bool {
        group.compared_at.is_some_and(|time| now.since(time) < 2 * self.interval)
    }

    /// Returns the leaves that may differ from another replica, ignoring replicas that a read could not use.
    fn divergent_leaves(&self, state: &ShardState, partition: Partition) -> DivergentLeaves {
        let now = state.now.instant;
        let mut leaves = LeafSet::default();
        let mut replicas_in_sync = 1;
        for node in other_replicas(state, partition) {
            let divergence = self.divergences.get(&(partition, node));
            let divergence = divergence.filter(|divergence| divergence.is_persistent(now, self.interval));
            let Some(peer) = state.peer_core((partition, node)) else { continue };
            let group = self.groups.get(&peer);
            if divergence.is_none() && group.is_some_and(|group| self.is_recent(group, now)) {
                replicas_in_sync += 1;
            } else if is_comparable(state, peer) {
                leaves.0 |= divergence.map_or(LeafSet::ALL, Divergence::leaf_set).0;
            }
        }
        // Any N - W + 1 replicas together have every acknowledged write.
        DivergentLeaves { leaves, may_be_stale: replicas_in_sync < state.quorums.n + 1 - state.quorums.w }
    }

    /// For each partition in which a hint was lost, schedules a repair with all other replicas without waiting for a
    /// comparison.
    fn schedule_lost_hints(&mut self, state: &mut ShardState) {
        if state.view.epoch == 0 {
            // The other replicas are not known yet.
            return;
        }
        let now = state.now.instant;
        let view = &state.view;
        let lost =
            state.hints.incomplete_partitions.extract_if(.., |partition| view.layout.is_replica(view.me, *partition));
        for partition in lost.collect::<Vec<_>>() {
            for node in other_replicas(state, partition) {
                let suspected = Divergence::new(now, None, Certainty::Suspected);
                let divergence = self.divergences.entry((partition, node)).or_insert(suspected);
                divergence.lost_hint = true;
                divergence.backoff_until = now;
                if divergence.certainty == Certainty::Seen {
                    divergence.certainty = Certainty::Confirmed;
                }
            }
        }
    }
}

impl PartitionGroup {
    fn is_due(&self, now: Instant) -> bool {
        self.in_flight.is_none() && (now >= self.compare_at || self.recheck_at.is_some_and(|time| now >= time))
    }

    fn schedule_recheck(&mut self, now: Instant) {
        self.recheck_at.get_or_insert(now + RECOMPARE_DELAY);
    }

    /// Compares the roots or the leaves, whichever was due first, so that neither starves the other.
    fn start_comparison(
        &mut self,
        state: &mut ShardState,
        id: ComparisonId,
        divergences: &BTreeMap<PeerReplica, Divergence>,
        trees: &MerkleTrees,
    ) {
        let ComparisonId((node, _), _) = id;
        let mut level = TreeLevel::Root;
        let mut partitions = Arc::clone(&self.partitions);
        if self.recheck_at.take_if(|time| *time <= self.compare_at).is_some() {
            let mut due: Vec<Partition> = self.partitions.to_vec();
            due.retain(|partition| divergences.get(&(*partition, node)).is_some_and(Divergence::needs_leaf_comparison));
            // Under load, more partitions may be unconfirmed than fit in one request, so the longest waiting go first.
            due.sort_by_key(|partition| divergences[&(*partition, node)].last_examined_at());
            due.truncate(MAX_PARTITIONS_PER_COMPARISON);
            due.sort_unstable();
            level = TreeLevel::Leaves;
            partitions = due.into();
        } else {
            self.started_at = state.now.instant;
        }
        let Some(&first) = partitions.first() else { return };
        let cutoff = self.margin.cutoff(state);
        let (local_digests, rewound_by) = rewound_digests(state, trees, &partitions, level, cutoff);
        state.send(node, first, compare_request(&partitions, level, &local_digests, cutoff), RpcPurpose::Compare(id));
        self.in_flight = Some(Comparison { id, partitions, level, started: state.now, rewound_by, local_digests });
    }
}

impl Comparison {
    /// Returns the time at which the comparison counts as having taken place.
    fn as_of(&self) -> Instant {
        self.started.instant.saturating_sub(self.rewound_by)
    }

    /// Updates the divergence of each compared partition. `previous` is the time of the last comparison of all roots.
    fn record_result(
        &self,
        state: &mut ShardState,
        remote_digests: &[u64],
        previous: Option<Instant>,
        divergences: &mut BTreeMap<PeerReplica, Divergence>,
    ) {
        let ComparisonId((node, _), _) = self.id;
        let as_of = self.as_of();
        let width = self.level.digests();
        let digests = self.local_digests.chunks(width).zip(remote_digests.chunks(width));
        for (&partition, (local, remote)) in self.partitions.iter().zip(digests) {
            let replica = (partition, node);
            if local != remote {
                let divergence =
                    divergences.entry(replica).or_insert(Divergence::new(as_of, previous, Certainty::Seen));
                // A root is the XOR of its leaves.
                divergence.on_roots_compared(local.iter().chain(remote).fold(0, |xor, digest| xor ^ digest), as_of);
                if self.level == TreeLevel::Leaves
                    && divergence.on_leaves_compared(differing_leaves(local, remote), as_of)
                    && divergence.certainty == Certainty::Seen
                {
                    divergence.certainty = Certainty::Confirmed;
                    state.stats.partitions_differed += u64::from(divergence.sessions == 0);
                }
            } else if state.missing.needs_copy_from(partition, node) {
                // Equal digests prove nothing during a restore, since both replicas may lack the same data.
                let suspected = Divergence::new(as_of, None, Certainty::Suspected);
                divergences.entry(replica).or_insert(suspected).certainty = Certainty::Suspected;
            } else {
                state.sync_proofs.record(partition, node, self.started, self.rewound_by);
                if let Entry::Occupied(divergence) = divergences.entry(replica)
                    && divergence.get().is_resolved_by_match(as_of)
                {
                    state.stats.leaves_synced += divergence.remove().leaf_count();
                }
            }
        }
    }
}

pub(super) fn other_replicas(state: &ShardState, partition: Partition) -> impl Iterator<Item = NodeId> {
    state.view.layout.replicas(partition).filter(|node| *node != state.view.me)
}

fn is_comparable(state: &ShardState, peer @ (node, _): PeerCore) -> bool {
    state.core_verdict(peer) < Verdict::Unreachable && state.view.has_data(&state.view.layout, node)
}

fn group_of<'a>(
    groups: &'a mut BTreeMap<PeerCore, PartitionGroup>,
    state: &ShardState,
    replica: PeerReplica,
) -> Option<&'a mut PartitionGroup> {
    groups.get_mut(&state.peer_core(replica)?).filter(|group| group.partitions.binary_search(&replica.0).is_ok())
}

/// Returns a deterministic fraction of the interval that differs for each pair of cores.
fn jitter(interval: Duration, seed: u64, me: NodeId, (peer, core): PeerCore) -> Duration {
    let bytes = [seed, me.0, peer.0, core.0.into()].map(u64::to_le_bytes).concat();
    let micros = u64::try_from(interval.as_micros()).unwrap_or(u64::MAX).max(1);
    Duration::from_micros(seahash::hash(&bytes) % micros)
}
