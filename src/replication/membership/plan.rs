//! Derives the staged changes from the differences between the member table and the newest layout, computes what
//! committing them would do, and checks that it is safe.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::cancel::Votes;
use super::command::{ChangeKind, CommandError, Plan, PlannedLoad, StagedChange};
use super::failure_detector::FailureDetector;
use super::layout_change::Layouts;
use super::local_table::LocalTable;
use super::member_table::{Intent, MemberRecord, MemberState};
use super::state::MembershipState;
use crate::quorum::Quorums;
use crate::ring::{Layout, LayoutNode, ReplicationConfig};

/// A read-only view of the state that plans depend on.
pub(super) struct Planner<'a> {
    table: &'a LocalTable,
    layouts: &'a Layouts,
    detector: &'a FailureDetector,
}

impl<'a> Planner<'a> {
    pub(super) fn new(state: &'a MembershipState) -> Planner<'a> {
        Planner { table: &state.table, layouts: state.layouts.accepted(), detector: &state.detector }
    }

    /// Returns all staged changes, sorted by node id.
    pub(super) fn staged(&self) -> Vec<StagedChange> {
        let mut staged = Vec::new();
        for record in self.table.iter() {
            let kinds = match self.layouts.newest().node(record.node) {
                Some(node) => staged_changes_of(record, node),
                None if self.is_joining(record) => vec![ChangeKind::Join],
                // The change in progress drops the node, but still waits for it.
                None if self.layouts.contains(record.node) && self.is_blocking(record) => vec![ChangeKind::Remove],
                None => Vec::new(),
            };
            for kind in kinds {
                let is_committed = kind.can_be_queued() && record.is_committed();
                staged.push(StagedChange { node: record.node, name: Arc::clone(&record.name), kind, is_committed });
            }
        }
        staged
    }

    /// Whether the node is up, and is waiting to be added to a layout.
    pub(super) fn is_joining(&self, record: &MemberRecord) -> bool {
        record.state == MemberState::Staged && !self.layouts.contains(record.node) && self.detector.is_up(record.node)
    }

    /// Returns the nodes of the next layout, with all staged changes applied.
    pub(super) fn next_nodes(&self) -> Vec<LayoutNode> {
        let mut nodes = Vec::new();
        for node in self.layouts.newest().nodes() {
            match self.table.get(node.id) {
                Some(record) if staged_departure(record, node).is_some() => {}
                Some(record) => nodes.push(record.to_layout_node()),
                None => nodes.push(node.clone()),
            }
        }
        let joining = self.table.iter().filter(|record| self.is_joining(record));
        nodes.extend(joining.map(MemberRecord::to_layout_node));
        nodes
    }

    /// Returns the N, R and W of the next layout.
    pub(super) fn next_replication(&self) -> ReplicationConfig {
        self.table.members().replication.value.unwrap_or(self.layouts.newest().replication())
    }

    /// Returns the nodes of the next layout if only the joins, removals and replacements in `changes` are applied.
    pub(super) fn nodes_after(&self, changes: &[StagedChange]) -> Vec<LayoutNode> {
        let mut nodes = self.layouts.newest().nodes().to_vec();
        for change in changes.iter().filter(|change| change.kind.can_be_queued()) {
            nodes.retain(|node| node.id != change.node);
            if change.kind != ChangeKind::Remove {
                nodes.extend(self.table.get(change.node).map(MemberRecord::to_layout_node));
            }
        }
        nodes
    }

    /// Computes the staged changes and their effect on the distribution of partitions.
    pub(super) fn plan(&self) -> Plan {
        let base = self.layouts.newest();
        let mut staged = self.staged();
        let mut nodes = self.next_nodes();
        let mut next_replication = self.next_replication();
        let error = self.check_commit(&staged, &nodes, &BTreeSet::new()).err();
        if self.layouts.pending.is_some() && matches!(error, None | Some(CommandError::LosesData { .. })) {
            // Show only what a commit would apply.
            staged.retain(|change| change.kind.can_be_queued());
            nodes = self.nodes_after(&staged);
            next_replication = base.replication();
        }
        let is_loss = |change: &&StagedChange| matches!(change.kind, ChangeKind::Remove | ChangeKind::Replace { .. });
        let lost_nodes = staged.iter().filter(is_loss).map(|change| change.node).collect();
        let is_unchanged = staged.is_empty() && next_replication == base.replication();
        let next: &Layout = if nodes.is_empty() || is_unchanged { base } else { &base.next(nodes, next_replication) };
        Plan {
            current: self.layouts.current.id(),
            pending: self.layouts.pending_id(),
            cancel_waits_for: self.cancel_waits_for(),
            staged,
            replication: base.replication(),
            next_replication,
            loads: self.loads(base, next),
            replication_factor: next.replica_count(),
            without_majority: self.partitions_left_with(self.layouts.current.replica_count() / 2, &lost_nodes).len(),
            lost: self.partitions_left_with(0, &lost_nodes),
            error,
        }
    }

    fn cancel_waits_for(&self) -> Option<Vec<String>> {
        let votes = Votes::new(self.table, &self.layouts.current, self.layouts.pending.as_ref()?);
        (votes.is_requested && votes.next_vote().is_some())
            .then(|| votes.missing().map(|node| self.name(node)).collect())
    }

    fn name(&self, node: NodeId) -> String {
        self.table.get(node).map_or_else(|| node.to_string(), |record| record.name.to_string())
    }

    pub(super) fn loads(&self, base: &Layout, next: &Layout) -> Vec<PlannedLoad> {
        let nodes: BTreeSet<NodeId> = base.nodes().iter().chain(next.nodes()).map(|node| node.id).collect();
        let mut loads = Vec::new();
        for node in nodes {
            let is_replaced =
                base.node(node).map(|node| node.data_dir_id) != next.node(node).map(|node| node.data_dir_id);
            loads.push(PlannedLoad {
                node,
                name: self.table.get(node).map_or_else(|| "".into(), |record| Arc::clone(&record.name)),
                old_zone: base.node(node).map(|node| Arc::clone(&node.zone)),
                zone: next.node(node).map(|node| Arc::clone(&node.zone)),
                weight: next.node(node).map_or(0, |node| node.weight),
                before: count_partitions(base, |partition| base.is_replica(node, partition)),
                after: count_partitions(next, |partition| next.is_replica(node, partition)),
                gains: count_partitions(next, |partition| {
                    next.is_replica(node, partition) && (is_replaced || !base.is_replica(node, partition))
                }),
            });
        }
        loads
    }

    /// Checks whether the staged changes, which result in `nodes`, can be committed.
    pub(super) fn check_commit(
        &self,
        staged: &[StagedChange],
        nodes: &[LayoutNode],
        accepted_loss: &BTreeSet<Partition>,
    ) -> Result<(), CommandError> {
        if let Some(pending) = self.layouts.pending_id() {
            let removed = self.blocking_removals();
            let is_replacement = |change: &StagedChange| change.kind == ChangeKind::Replace { has_joined: true };
            if removed.is_empty() && !staged.iter().any(|change| is_replacement(change) && !change.is_committed) {
                return Err(CommandError::ChangeInProgress { pending });
            }
            self.check_change_can_finish(&removed)?;
            // A node that is leaving may be needed to take the place of the dead one.
            let (left, newest) = (self.nodes_after(staged).len(), self.layouts.newest());
            if left < newest.replica_count().min(self.layouts.current.replica_count())
                && self.cancel_waits_for().is_none()
            {
                return Err(CommandError::TooFewNodes { left, n: newest.replication().n });
            }
            return self.check_data_survives(&removed, accepted_loss);
        }
        let base = self.layouts.newest();
        let n = self.next_replication().n;
        if staged.is_empty() && self.next_replication() == base.replication() {
            return Err(CommandError::NothingStaged);
        }
        for StagedChange { node, name, kind, .. } in staged {
            let is_up = self.detector.is_up(*node);
            let name = Arc::clone(name);
            match kind {
                ChangeKind::Remove if is_up && !self.table.is_removed(*node) => {
                    return Err(CommandError::StillUp { name });
                }
                ChangeKind::Replace { has_joined: false } if is_up => return Err(CommandError::StillUp { name }),
                ChangeKind::Replace { has_joined: false } => return Err(CommandError::ReplacementMissing { name }),
                _ => {}
            }
        }
        // A cluster that has never had N nodes may stay that small.
        let min_nodes = if n == base.replication().n { base.replica_count() } else { usize::from(n) };
        if nodes.len() < min_nodes {
            return Err(CommandError::TooFewNodes { left: nodes.len(), n });
        }
        let removed = staged_removals(staged);
        let participants: BTreeSet<NodeId> = base.nodes().iter().chain(nodes).map(|node| node.id).collect();
        let names: Vec<String> = participants
            .into_iter()
            .filter(|&node| self.remains_in_layout(node, &removed) && !self.detector.is_up(node))
            .map(|node| self.name(node))
            .collect();
        if !names.is_empty() {
            return Err(CommandError::Unresponsive { names });
        }
        // Every member takes part in all GC rounds until it has confirmed the new layout.
        let is_staged =
            |record: &&MemberRecord| record.state == MemberState::Staged && !self.layouts.contains(record.node);
        if let Some(record) = self.table.iter().filter(is_staged).find(|record| !self.detector.is_up(record.node)) {
            return Err(CommandError::StagedNodeDown { name: Arc::clone(&record.name) });
        }
        self.check_data_survives(&removed, accepted_loss)
    }

    /// Returns the nodes that are down and staged for removal, but that the change in progress still waits for.
    pub(super) fn blocking_removals(&self) -> BTreeSet<NodeId> {
        self.table.iter().filter(|record| self.is_blocking(record)).map(|record| record.node).collect()
    }

    fn is_blocking(&self, record: &MemberRecord) -> bool {
        record.intent.value == Intent::Remove && !record.is_removed() && !self.detector.is_up(record.node)
    }

    /// Checks that every partition keeps a replica to copy from if the `removed` nodes leave without a handoff.
    fn check_data_survives(
        &self,
        removed: &BTreeSet<NodeId>,
        accepted_loss: &BTreeSet<Partition>,
    ) -> Result<(), CommandError> {
        let lost = self.partitions_left_with(0, removed);
        if lost.is_subset(accepted_loss) { Ok(()) } else { Err(CommandError::LosesData { partitions: lost.len() }) }
    }

    /// Returns the partitions in which at most `max_replicas` of the current replicas keep their data if the `removed`
    /// nodes leave without a handoff.
    fn partitions_left_with(&self, max_replicas: usize, removed: &BTreeSet<NodeId>) -> BTreeSet<Partition> {
        let current = &self.layouts.current;
        let is_source = |node: &LayoutNode| {
            let has_data = self.table.get(node.id).is_some_and(|record| record.data_dir_id == node.data_dir_id);
            has_data && self.remains_in_layout(node.id, removed)
        };
        let sources: Vec<bool> = current.nodes().iter().map(is_source).collect();
        let survivors =
            |partition| current.replica_indices(partition).iter().filter(|&&index| sources[usize::from(index)]).count();
        (0..current.partitions()).map(Partition).filter(|&partition| survivors(partition) <= max_replicas).collect()
    }

    /// Checks that the change in progress can finish without the `removed` nodes, and still leave every acknowledged
    /// write on a replica.
    fn check_change_can_finish(&self, removed: &BTreeSet<NodeId>) -> Result<(), CommandError> {
        let Some(pending) = &self.layouts.pending else { return Ok(()) };
        let partitions = count_partitions(pending, |partition| !self.keeps_all_writes(pending, partition, removed));
        if partitions == 0 { Ok(()) } else { Err(CommandError::LosesReplicas { partitions }) }
    }

    /// Whether the partition's replicas in `pending` will have every write that the remaining nodes have. This holds if
    /// one of them copies from all previous ones, as a new replica does. It also holds if the replicas that stay
    /// intersect every write quorum, or if no remaining node gives up the partition.
    fn keeps_all_writes(&self, pending: &Layout, partition: Partition, removed: &BTreeSet<NodeId>) -> bool {
        let current = &self.layouts.current;
        let replicas: Vec<NodeId> =
            pending.replicas(partition).filter(|&node| self.remains_in_layout(node, removed)).collect();
        let is_copied = replicas
            .iter()
            .any(|&node| pending.needs_full_transfer(current, partition) || !current.is_replica(node, partition));
        let n = current.replica_count();
        let w = usize::from(Quorums::of(current).min_w);
        let is_given_up = current
            .replicas(partition)
            .any(|node| self.remains_in_layout(node, removed) && !pending.is_replica(node, partition));
        is_copied || replicas.len() + w > n || !is_given_up
    }

    fn remains_in_layout(&self, node: NodeId, removed: &BTreeSet<NodeId>) -> bool {
        !removed.contains(&node) && !self.table.is_removed(node)
    }
}

/// Returns the nodes that are staged to leave without handing off their data.
fn staged_removals(staged: &[StagedChange]) -> BTreeSet<NodeId> {
    staged.iter().filter(|change| change.kind == ChangeKind::Remove).map(|change| change.node).collect()
}

/// Returns how a node of the newest layout is staged to leave it, if at all.
fn staged_departure(record: &MemberRecord, node: &LayoutNode) -> Option<ChangeKind> {
    match record.intent.value {
        _ if record.is_removed() => Some(ChangeKind::Remove),
        Intent::Leave if record.data_dir_id == node.data_dir_id => Some(ChangeKind::Leave),
        // This also applies if the node's empty replacement has failed too.
        Intent::Remove => Some(ChangeKind::Remove),
        _ => None,
    }
}

/// Returns the staged changes of a node that is in the newest layout.
fn staged_changes_of(record: &MemberRecord, node: &LayoutNode) -> Vec<ChangeKind> {
    if let Some(kind) = staged_departure(record, node) {
        return vec![kind];
    }
    let mut kinds = Vec::new();
    let has_joined = record.data_dir_id != node.data_dir_id;
    if has_joined || record.intent.value == Intent::Replace {
        kinds.push(ChangeKind::Replace { has_joined });
    }
    if record.weight.value != node.weight {
        kinds.push(ChangeKind::Weight { from: node.weight, to: record.weight.value });
    }
    if record.zone.value != node.zone {
        kinds.push(ChangeKind::Zone { from: Arc::clone(&node.zone), to: Arc::clone(&record.zone.value) });
    }
    kinds
}

fn count_partitions(layout: &Layout, predicate: impl Fn(Partition) -> bool) -> u32 {
    (0..layout.partitions()).map(|partition| u32::from(predicate(Partition(partition)))).sum()
}
