//! Streams partitions during a layout change, like Cassandra's bootstrap streaming to a joining node. A shard copies
//! each partition that its node gains from every old replica that has not been removed from the cluster.
//!
//! There is one repair session per partition and source, which starts once all members are known to write to both
//! layouts. The nearest source sends the data, which is [ingested in bulk](crate::io::ingest), and the others send what
//! it lacked. Progress is not persisted: after a restart, the Merkle trees show what has already arrived.
//!
//! The [resync](ChangeStep::Resync) repeats these sessions, and the [last step](ChangeStep::Gather) copies every
//! partition from all members. Both use a [relay](crate::state::rpc::relay) for a source behind a cut link.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::timeouts::PEER_REQUEST_TIMEOUT;
use sloop_wire::types::{Instant, NodeId};

use crate::io::event::FailureReason;
use crate::limits::SESSION_BACKOFF;
use crate::merkle::MerkleTrees;
use crate::peer::{PeerResult, Rejection, TreeLevel};
use crate::repair::PeerReplica;
use crate::repair::comparison::{compare_request, local_digests, peer_digests};
use crate::ring::{ChangeStep, LayoutChange, Standing};
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;
use crate::state::verdict::Verdict;

/// The incoming transfers of one layout change.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    /// The pending layout and the step, or `None` outside of the steps that copy.
    step: Option<(LayoutId, ChangeStep)>,
    /// Number of transfers, including those that are complete.
    pub(crate) total: u64,
    /// The sources that have not been copied yet, and the earliest time of the next attempt.
    pub(crate) remaining: BTreeMap<PeerReplica, Instant>,
    /// Whether the gather step has been given up, because the disk is full.
    pub(crate) is_abandoned: bool,
    /// For each peer core, the partitions to copy whose Merkle roots have not been compared yet.
    awaiting_root_check: BTreeMap<PeerCore, Vec<Partition>>,
    /// The roots that the sources had during this step. A source is complete once the local root equals its root.
    source_roots: BTreeMap<PeerReplica, u64>,
    /// Partitions that have been copied from a source since their roots were last compared with `source_roots`.
    copied: Vec<Partition>,
    /// Root comparisons in flight, keyed by their first partition and the source node.
    root_checks: BTreeMap<PeerReplica, TransferCheck>,
}

/// A comparison of all partitions that are to be copied from one peer core.
#[derive(Debug)]
struct TransferCheck {
    partitions: Arc<[Partition]>,
    local_roots: Vec<u64>,
}

impl Transfers {
    /// Finds the partitions to copy, and their sources.
    pub(crate) fn on_view(&mut self, state: &ShardState) {
        let Some(change) = state.view.change.clone().filter(|change| copies(change.step)) else {
            *self = Transfers::default();
            return;
        };
        let sources: BTreeSet<_> =
            state.partitions().flat_map(|partition| sources(state, &change, partition)).collect();
        let step = Some((change.pending.id(), change.step));
        if self.step == step {
            // Stop waiting for sources that have been removed since.
            self.remaining.retain(|source, _| sources.contains(source));
            return;
        }
        *self = Transfers { step, total: sources.len() as u64, ..Transfers::default() };
        for source in sources {
            // The session waits until the root comparison has completed or timed out.
            self.remaining.insert(source, state.now.instant + PEER_REQUEST_TIMEOUT);
            if let Some(peer) = state.peer_core(source) {
                self.awaiting_root_check.entry(peer).or_default().push(source.0);
            }
        }
    }

    /// Compares the roots with each source core in one request. Partitions that are empty, or were copied before a
    /// restart, then need no session.
    pub(crate) fn on_tick(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        let Some(step) = self.step else { return };
        if !self.awaiting_root_check.is_empty() {
            pin_counted_roots(state, trees);
        }
        for ((node, _), partitions) in std::mem::take(&mut self.awaiting_root_check) {
            let partitions: Arc<[Partition]> = partitions.into();
            let local_roots = local_digests(trees, &partitions, TreeLevel::Root);
            let request = compare_request(&partitions, TreeLevel::Root, &local_roots, None);
            state.send(node, partitions[0], request, RpcPurpose::TransferCheck(step));
            self.root_checks.insert((partitions[0], node), TransferCheck { partitions, local_roots });
        }
    }

    /// Completes the transfers whose sources are empty or equal, and schedules sessions for the others, or for all of
    /// them if the comparison failed.
    pub(crate) fn on_checked(
        &mut self,
        now: Instant,
        step: (LayoutId, ChangeStep),
        first: PeerReplica,
        response: PeerResult,
    ) {
        // A late response has roots from before this step, which lack the writes that it is to copy.
        if self.step != Some(step) {
            return;
        }
        let Some(check) = self.root_checks.remove(&first) else { return };
        let (_, node) = first;
        let remote_roots = peer_digests(node, response, &check.local_roots).unwrap_or_default();
        for (i, partition) in check.partitions.iter().enumerate() {
            if remote_roots.get(i).is_some_and(|root| [0, check.local_roots[i]].contains(root)) {
                self.remaining.remove(&(*partition, node));
            } else {
                self.source_roots.extend(remote_roots.get(i).map(|root| ((*partition, node), *root)));
                self.retry_at((*partition, node), now);
            }
        }
    }

    /// Records that a session has copied a partition from one source, and that the data is durable.
    pub(crate) fn on_copied(&mut self, source: PeerReplica) {
        self.remaining.remove(&source);
        self.copied.push(source.0);
    }

    /// Completes the other sources of the copied partitions if they held exactly what this shard has now.
    pub(crate) fn complete_matching(&mut self, trees: &MerkleTrees) {
        while let Some(partition) = self.copied.pop() {
            let local_root = trees.summary(partition).root;
            let matching = self.source_roots.extract_if(sources_of(partition), |_, root| *root == local_root);
            for (source, _) in matching.collect::<Vec<_>>() {
                self.remaining.remove(&source);
            }
        }
    }

    /// Returns whether a partition has yet to be copied from some source.
    pub(crate) fn needs(&self, partition: Partition) -> bool {
        self.remaining.range(sources_of(partition)).next().is_some()
    }

    /// Returns the sources that may be copied now.
    pub(crate) fn due(&self, state: &ShardState) -> impl Iterator<Item = PeerReplica> {
        let due = self.remaining.iter().filter(|(_, not_before)| state.now.instant >= **not_before);
        due.map(|(source, _)| *source).filter(|source| !self.has_nearer_source(state, *source))
    }

    /// Whether a nearer source has yet to send the partition, after which this one only has to confirm digests.
    fn has_nearer_source(&self, state: &ShardState, (partition, node): PeerReplica) -> bool {
        let distance = state.view.distance(node);
        self.remaining.range(sources_of(partition)).any(|(other, _)| {
            state.view.distance(other.1) < distance && state.verdict(partition, other.1) < Verdict::Unreachable
        })
    }

    /// Schedules another attempt after a session has failed. Gathering does without a source that has lost its copy: if
    /// that is a former replica, nothing restores it.
    pub(crate) fn on_failed(&mut self, source: PeerReplica, reason: &FailureReason, now: Instant) {
        if self.is_gathering() && matches!(reason, FailureReason::Rejected(_, Rejection::Restoring)) {
            self.remaining.remove(&source);
        }
        self.retry_at(source, now + SESSION_BACKOFF.min);
    }

    /// Gives up the remaining sources of the gather step.
    pub(crate) fn abandon(&mut self) {
        self.is_abandoned = true;
        self.remaining.clear();
    }

    /// Returns whether a source may be copied through a relay. The transfer step waits for the link, which Paxos needs
    /// anyway, and which requests may need once reads have moved. Until then, the change can be cancelled.
    pub(crate) fn may_use_relay(&self) -> bool {
        !matches!(self.step, Some((_, ChangeStep::Transfer)))
    }

    fn is_gathering(&self) -> bool {
        matches!(self.step, Some((_, ChangeStep::Gather)))
    }

    fn retry_at(&mut self, source: PeerReplica, time: Instant) {
        self.remaining.entry(source).and_modify(|not_before| *not_before = time);
    }

    /// Whether this shard durably holds all data that it gains in the layout change, if there is one.
    ///
    /// A source that cannot read its replica is waited for, because the error may pass.
    pub(crate) fn is_complete(&self, state: &ShardState) -> bool {
        let Some(change) = &state.view.change else { return true };
        if self.step != Some((change.pending.id(), change.step)) {
            return change.step == ChangeStep::Read;
        }
        self.remaining.is_empty()
    }
}

/// Returns whether a layout change is in its gather step, and the disk is full.
pub(crate) fn gathers_on_full_disk(state: &ShardState) -> bool {
    state.throttle.is_disk_full && state.view.change.as_ref().is_some_and(|change| change.step == ChangeStep::Gather)
}

/// Keeps the transfers from changing the roots that barriers see, which would then gather the partial copies again and
/// again. This matters for the partitions that are not known to have been empty, as after a restart.
fn pin_counted_roots(state: &mut ShardState, trees: &MerkleTrees) {
    // A copy that has counted may not be in the tree yet, but then its hint is still there.
    if !state.view.defers_pending_layout() || state.hints.oldest().is_some() {
        return;
    }
    let is_gained = |partition: &Partition| !state.is_replica(*partition) && !state.missing.contains(*partition);
    for partition in Vec::from_iter(state.partitions().filter(is_gained)) {
        state.counted_roots.entry(partition).or_insert(trees.summary(partition).root);
    }
}

fn copies(step: ChangeStep) -> bool {
    matches!(step, ChangeStep::Transfer | ChangeStep::Resync | ChangeStep::Gather)
}

/// Returns the range of all possible sources of a partition.
fn sources_of(partition: Partition) -> RangeInclusive<PeerReplica> {
    (partition, NodeId(0))..=(partition, NodeId(u64::MAX))
}

/// Returns the nodes that this node must copy a partition from.
///
/// A replica that has lost its disk is still a source, for the writes that it has accepted since.
fn sources(state: &ShardState, change: &LayoutChange, partition: Partition) -> Vec<PeerReplica> {
    let view = &state.view;
    let others = view.members.iter().filter(|member| !member.is_removed && member.node != view.me);
    let others = others.map(|member| (partition, member.node));
    if state.must_transfer(partition) || state.must_copy_in(ChangeStep::Resync, partition) {
        others.filter(|(_, node)| change.current.is_replica(*node, partition)).collect()
    } else if change.step == ChangeStep::Gather && view.serves_reads(partition) {
        // Barriers will assume the new W, which a write on a node that is still leaving may not have had.
        let changes_quorums = change.current.replica_count() != change.pending.replica_count()
            || change.current.replication() != change.pending.replication();
        let is_source = |node| {
            view.write_layouts().any(|layout| layout.contains(node))
                || (changes_quorums && view.record(node).is_some_and(|record| record.standing == Standing::Leaving))
        };
        others.filter(|(_, node)| is_source(*node)).collect()
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::PeerResponse;

    #[test]
    fn comparison_of_an_earlier_step_completes_nothing() {
        let (layout, source) = (LayoutId::default(), (Partition(0), NodeId(1)));
        let check = TransferCheck { partitions: [source.0].into(), local_roots: vec![7] };
        let mut transfers = Transfers {
            step: Some((layout, ChangeStep::Resync)),
            remaining: [(source, Instant(0))].into(),
            root_checks: [(source, check)].into(),
            ..Transfers::default()
        };
        for (step, remaining) in [(ChangeStep::Transfer, 1), (ChangeStep::Resync, 0)] {
            transfers.on_checked(Instant(0), (layout, step), source, Ok(PeerResponse::DigestMatch));
            assert_eq!(transfers.remaining.len(), remaining);
        }
    }
}
