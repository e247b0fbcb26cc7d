//! Staged changes: the differences between the member table and the newest layout. Also computes what their commit
//! would do.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::command::{ChangeKind, CommandError, Plan, PlannedLoad, StagedChange};
use super::layout_change::Layouts;
use super::member_table::{Intent, MemberRecord, MemberState};
use super::{Layout, LayoutNode, Membership, layout_row};

impl Membership {
    /// All staged changes, by node.
    pub(super) fn staged(&self) -> Vec<StagedChange> {
        let base = self.newest.newest();
        let mut all = Vec::new();
        for row in self.rows.iter() {
            let whats = match base.node(row.node) {
                Some(placed) => staged_of_placed(row, placed),
                None if self.joins(row) => vec![ChangeKind::Join],
                None => Vec::new(),
            };
            all.extend(whats.into_iter().map(|what| StagedChange {
                node: row.node,
                name: Arc::clone(&row.name),
                kind: what,
            }));
        }
        all
    }

    /// Whether the node responds, and waits for a place in a layout.
    pub(super) fn joins(&self, row: &MemberRecord) -> bool {
        row.state == MemberState::Staged && !self.newest.has_place(row.node) && self.is_up(row.node)
    }

    /// The rows of the next layout, with all staged changes, or with the joins only.
    pub(super) fn next_rows(&self, joins_only: bool) -> Vec<LayoutNode> {
        let base = self.newest.newest();
        let of = |placed: &LayoutNode| match self.rows.get(placed.id) {
            Some(row) if !joins_only => (!loses_place(row, placed)).then(|| layout_row(row)),
            _ => Some(placed.clone()),
        };
        let mut rows: Vec<LayoutNode> = base.nodes().iter().filter_map(of).collect();
        let room = MAX_NODES.saturating_sub(rows.len());
        rows.extend(self.rows.iter().filter(|row| self.joins(row)).map(layout_row).take(room));
        rows
    }

    /// The staged changes, and their results.
    pub(super) fn plan(&self) -> Plan {
        let (base, staged, rows) = (self.newest.newest(), self.staged(), self.next_rows(false));
        let next = (!rows.is_empty() && !staged.is_empty()).then(|| base.next(rows.clone(), base.replication()));
        let next = next.as_ref().unwrap_or(base);
        Plan {
            stored: self.newest.stored.id(),
            pending: self.newest.pending.as_ref().map(|pending| pending.id()),
            loads: self.loads(base, next),
            replication_factor: next.replica_count(),
            error: self.check_commit(&staged, &rows).err(),
            staged,
        }
    }

    fn loads(&self, base: &Layout, next: &Layout) -> Vec<PlannedLoad> {
        let nodes: BTreeSet<NodeId> = base.nodes().iter().chain(next.nodes()).map(|row| row.id).collect();
        let load = |node: NodeId| {
            let (before, after) = (owned(base, node), owned(next, node));
            let is_same = base.node(node).map(|row| row.data_dir_id) == next.node(node).map(|row| row.data_dir_id);
            let gains = after.iter().filter(|partition| !is_same || !before.contains(partition)).count();
            let name = self.rows.get(node).map_or_else(|| "".into(), |row| Arc::clone(&row.name));
            PlannedLoad { node, name, before: count(before.len()), after: count(after.len()), gains: count(gains) }
        };
        nodes.into_iter().map(load).collect()
    }

    /// Checks whether the staged changes can be committed.
    pub(super) fn check_commit(&self, staged: &[StagedChange], rows: &[LayoutNode]) -> Result<(), CommandError> {
        if let Some(pending) = &self.newest.pending {
            return Err(CommandError::ChangeInProgress { pending: pending.id() });
        }
        if staged.is_empty() {
            return Err(CommandError::NothingStaged);
        }
        for StagedChange { node, name, kind: what } in staged {
            let (is_up, name) = (self.is_up(*node), Arc::clone(name));
            match what {
                ChangeKind::Remove if is_up && !self.is_removed(*node) => return Err(CommandError::StillUp { name }),
                ChangeKind::Replace { has_joined: false } if is_up => return Err(CommandError::StillUp { name }),
                ChangeKind::Replace { has_joined: false } => return Err(CommandError::ReplacementMissing { name }),
                _ => {}
            }
        }
        let base = self.newest.newest();
        let (left, n) = (rows.len(), base.replication().n);
        if left == 0 || left < base.replica_count().min(usize::from(n)) {
            return Err(CommandError::TooFewNodes { left, n });
        }
        let leaves: BTreeSet<NodeId> = removals(staged).collect();
        let nodes: BTreeSet<NodeId> = base.nodes().iter().chain(rows).map(|row| row.id).collect();
        let awaited = nodes.into_iter().filter(|node| !leaves.contains(node) && !self.is_removed(*node));
        let silent: Vec<String> = awaited.filter(|node| !self.is_up(*node)).map(|node| self.name_of(node)).collect();
        if !silent.is_empty() {
            return Err(CommandError::Unresponsive { names: silent });
        }
        self.check_lost(&leaves)
    }

    /// Checks whether every partition keeps a copy for the next owners, if these nodes leave without handing over their
    /// data.
    pub(super) fn check_lost(&self, leaves: &BTreeSet<NodeId>) -> Result<(), CommandError> {
        let base = &self.newest.stored;
        let is_source = |row: &LayoutNode| {
            let has_its_data = self.rows.get(row.id).is_some_and(|own| own.data_dir_id == row.data_dir_id);
            has_its_data && !leaves.contains(&row.id) && !self.is_removed(row.id)
        };
        let sources: Vec<bool> = base.nodes().iter().map(is_source).collect();
        let has_source = |partition| base.replica_indices(partition).iter().any(|row| sources[usize::from(*row)]);
        let lost = (0..base.partitions()).filter(|partition| !has_source(Partition(*partition))).count();
        if lost == 0 { Ok(()) } else { Err(CommandError::LosesData { partitions: count(lost) }) }
    }

    /// Checks whether the change in flight can end without these nodes. Each partition needs an owner that gets all of
    /// its data. New owners copy from all previous ones. Without a new owner, enough previous owners must stay that one
    /// of them has each acknowledged write.
    pub(super) fn check_owners_left(&self, leaves: &BTreeSet<NodeId>) -> Result<(), CommandError> {
        let Layouts { stored, pending: Some(pending) } = &self.newest else { return Ok(()) };
        let stays = |node: &NodeId| !leaves.contains(node) && !self.is_removed(*node);
        let is_safe = |partition| {
            let owners: Vec<NodeId> = pending.replicas(partition).filter(stays).collect();
            let gives_up = |owner: NodeId| !pending.is_replica(owner, partition);
            let has_new = owners.iter().any(|owner| !stored.is_replica(*owner, partition));
            let (copies, w) = (stored.replica_count(), usize::from(stored.replication().w));
            let is_enough = copies < owners.len() + w.min(copies);
            has_new || is_enough || !stored.replicas(partition).filter(stays).any(gives_up)
        };
        let unsafe_count = (0..pending.partitions()).filter(|partition| !is_safe(Partition(*partition))).count();
        match unsafe_count {
            0 => Ok(()),
            partitions => Err(CommandError::LosesReplicas { partitions: count(partitions) }),
        }
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        self.rows.get(node).map_or_else(|| node.to_string(), |row| row.name.to_string())
    }
}

/// Nodes that are to leave without handing over their data.
pub(super) fn removals(staged: &[StagedChange]) -> impl Iterator<Item = NodeId> {
    staged.iter().filter(|staged| staged.kind == ChangeKind::Remove).map(|staged| staged.node)
}

/// Whether the node loses its place.
fn loses_place(row: &MemberRecord, placed: &LayoutNode) -> bool {
    let is_same = row.data_dir_id == placed.data_dir_id;
    let loses = match row.intent.value {
        Intent::Leave => is_same,
        Intent::Remove => true,
        Intent::Stay | Intent::Replace => false,
    };
    loses || row.state == MemberState::Removed
}

/// The staged changes of a node that has a place in the newest layout.
fn staged_of_placed(row: &MemberRecord, placed: &LayoutNode) -> Vec<ChangeKind> {
    let is_same = row.data_dir_id == placed.data_dir_id;
    match row.intent.value {
        _ if row.state == MemberState::Removed => return vec![ChangeKind::Remove],
        Intent::Leave if is_same => return vec![ChangeKind::Leave],
        // Also if an empty directory was to replace the node, and has died too.
        Intent::Remove => return vec![ChangeKind::Remove],
        _ => {}
    }
    let mut all = Vec::new();
    if !is_same || row.intent.value == Intent::Replace {
        all.push(ChangeKind::Replace { has_joined: !is_same });
    }
    if row.weight.value != placed.weight {
        all.push(ChangeKind::Weight { from: placed.weight, to: row.weight.value });
    }
    if row.zone.value != placed.zone {
        all.push(ChangeKind::Zone { from: Arc::clone(&placed.zone), to: Arc::clone(&row.zone.value) });
    }
    all
}

fn owned(layout: &Layout, node: NodeId) -> BTreeSet<u16> {
    (0..layout.partitions()).filter(|partition| layout.is_replica(node, Partition(*partition))).collect()
}

fn count(of: usize) -> u32 {
    u32::try_from(of).expect("there are at most 32,768 partitions")
}
