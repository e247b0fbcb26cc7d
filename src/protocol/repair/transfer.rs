//! Transfers for a layout change. This core copies every partition that its node gains, from every owner in the stored
//! layout that the change does not remove.
//!
//! Each pair of a partition and a source is one whole sync. The sync starts once all members are known to write by both
//! layouts. Progress is kept in memory only: after a restart, digests show which sets have arrived already, so no set
//! is sent twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{Instant, NodeId};

use super::Repair;
use super::anti_entropy::{compare_request, local_digests, peer_digests};
use crate::limits::PEER_REQUEST_TIMEOUT;
use crate::merkle::MerkleTrees;
use crate::peer::{PeerResult, TreeLevel};
use crate::ring::{ChangeStep, LayoutChange};
use crate::state::ShardState;
use crate::state::continuations::{ComparisonId, RpcPurpose};

/// A partition, and an owner that it is copied from.
type Source = (Partition, NodeId);

/// All transfers of one layout change to this core.
#[derive(Debug)]
pub(super) struct Transfers {
    /// The pending layout.
    stamp: LayoutId,
    /// Number of transfers, done or not.
    total: u64,
    /// Transfers that are not done, and when each may be tried.
    pub(super) left: BTreeMap<Source, Instant>,
    /// Sources that cannot read their copy of the partition.
    damaged: BTreeSet<Source>,
    /// Partitions to copy from each core of a source, until this core compares them with that source.
    uncompared: BTreeMap<PeerCore, Vec<Partition>>,
}

/// All partitions to copy from one core of a source, with the roots of this node's trees.
#[derive(Clone, Debug)]
pub(super) struct Gains {
    stamp: LayoutId,
    from: PeerCore,
    partitions: Arc<[Partition]>,
    roots: Vec<u64>,
}

impl Transfers {
    /// The number of all transfers, and of those that are not done.
    pub(super) fn count(&self) -> (u64, u64) {
        (self.total, self.left.len() as u64)
    }

    pub(super) fn due(&self, now: Instant) -> impl Iterator<Item = Source> {
        self.left.iter().filter(move |(_, not_before)| **not_before <= now).map(|(source, _)| *source)
    }

    /// The source cannot read its copy.
    pub(super) fn on_damaged(&mut self, source: Source) {
        if self.left.contains_key(&source) {
            self.damaged.insert(source);
        }
    }

    /// Whether everything is here. A damaged copy is not waited for, as long as fewer than W copies of the partition
    /// are damaged: then an undamaged owner has each acknowledged write.
    fn is_complete(&self, w: u8) -> bool {
        let damaged_of = |partition| self.damaged.range((partition, NodeId(0))..=(partition, NodeId(u64::MAX))).count();
        self.left.keys().all(|source| self.damaged.contains(source) && damaged_of(source.0) < usize::from(w))
    }

    pub(super) fn on_ended(&mut self, source: Source, is_done: bool, again: Instant) {
        if is_done {
            self.left.remove(&source);
            self.damaged.remove(&source);
        } else if let Some(not_before) = self.left.get_mut(&source) {
            *not_before = again;
        }
    }
}

impl Repair {
    /// Compares with the sources first, in one request to each of their cores. Partitions that are equal already need
    /// no transfer. Such partitions hold nothing, or were copied before a restart.
    pub(super) fn compare_with_sources(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        let Some(transfers) = &mut self.transfers else { return };
        let (stamp, uncompared) = (transfers.stamp, std::mem::take(&mut transfers.uncompared));
        for (from, partitions) in uncompared {
            let partitions: Arc<[Partition]> = partitions.into();
            let roots = local_digests(trees, &partitions, TreeLevel::Root);
            self.comparisons_started += 1;
            let comparison = ComparisonId(from, self.comparisons_started);
            let request = compare_request(&partitions, TreeLevel::Root, &roots);
            state.send(from.0, partitions[0], request, RpcPurpose::TransferCheck(comparison));
            self.gains.insert(comparison, Gains { stamp, from, partitions, roots });
        }
    }

    /// The source has responded. Where the roots are equal, this node already holds everything that the source holds.
    pub(crate) fn on_gains_compared(&mut self, state: &mut ShardState, comparison: ComparisonId, response: PeerResult) {
        let Some(gains) = self.gains.remove(&comparison) else { return };
        let Some(transfers) = self.transfers.as_mut().filter(|transfers| transfers.stamp == gains.stamp) else {
            return;
        };
        let theirs = peer_digests(response, &gains.roots);
        for (at, partition) in gains.partitions.iter().enumerate() {
            // Without a response, each partition gets a transfer of its own.
            let is_equal = theirs.as_ref().is_some_and(|theirs| theirs[at] == gains.roots[at]);
            transfers.on_ended((*partition, gains.from.0), is_equal, state.now.instant);
        }
    }

    /// Whether everything that the layout change gives this core is here, and durable. True without a change.
    pub(crate) fn has_transferred_all(&self, state: &ShardState) -> bool {
        match (&state.view.change, &self.transfers) {
            (Some(change), Some(transfers)) if transfers.stamp == change.pending.id() => {
                transfers.is_complete(state.quorums.w)
            }
            (Some(change), _) => change.step == ChangeStep::Read,
            (None, _) => true,
        }
    }

    /// The view has changed: finds the partitions to copy, and their sources.
    pub(super) fn plan_transfers(&mut self, state: &mut ShardState) {
        let view = Arc::clone(&state.view);
        let Some(change) = view.change.as_ref().filter(|change| change.step == ChangeStep::Transfer) else {
            self.transfers = None;
            return;
        };
        let stamp = change.pending.id();
        let wanted: Vec<Source> = state.partitions().flat_map(|partition| sources(state, change, partition)).collect();
        match &mut self.transfers {
            // A source that was removed since is no longer waited for.
            Some(transfers) if transfers.stamp == stamp => {
                transfers.left.retain(|source, _| wanted.binary_search(source).is_ok());
            }
            transfers => {
                // A transfer waits until its source has responded to the comparison, or has not in time.
                let not_before = state.now.instant + PEER_REQUEST_TIMEOUT;
                let mut uncompared = BTreeMap::<PeerCore, Vec<Partition>>::new();
                for (partition, node) in &wanted {
                    if let Some(member) = view.member(*node) {
                        uncompared.entry((*node, member.cores.core_of(*partition))).or_default().push(*partition);
                    }
                }
                let left: BTreeMap<Source, Instant> = wanted.into_iter().map(|source| (source, not_before)).collect();
                *transfers =
                    Some(Transfers { stamp, total: left.len() as u64, left, damaged: BTreeSet::new(), uncompared });
            }
        }
    }
}

/// The owners that this node copies a partition from. Where the change leaves fewer owners, those that stay copy too.
/// Otherwise all remaining owners might lack a write that W of the previous owners had acknowledged.
fn sources(state: &ShardState, change: &LayoutChange, partition: Partition) -> Vec<Source> {
    let (LayoutChange { current: stored, pending, .. }, view) = (change, &state.view);
    let me = view.me;
    let has_it = stored.is_replica(me, partition) && view.has_data(stored, me) && !state.missing.contains(partition);
    let is_enough = stored.replicas(partition).count() <= pending.replicas(partition).count();
    if (has_it && is_enough) || !pending.is_replica(me, partition) {
        return Vec::new();
    }
    let is_source = |owner: &NodeId| {
        // An owner that has lost its disk is a source too: it holds the writes since then.
        *owner != me && view.member(*owner).is_some_and(|member| !member.is_removed)
    };
    let mut sources: Vec<Source> =
        stored.replicas(partition).filter(is_source).map(|owner| (partition, owner)).collect();
    sources.sort_unstable();
    sources
}
