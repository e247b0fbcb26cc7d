//! Cancels a layout change (src/tools/models/layout_change.py).
//!
//! Until some node reads from the pending layout, every write has a quorum in the current one, so the cluster can
//! return to it at once. A vote rules out the race with the switch of reads, which needs all participants to be
//! [`Ready`](CompletedStep::Ready):
//!
//! - The *voters* are the nodes of the current layout that have not been removed or replaced. A node that is joining is
//!   not one, so it cannot block the cancellation of its own join.
//! - A voter that has voted becomes ready only after another voter has. If all have voted, none can be the first.
//! - A voter may become ready and then be removed, so votes count only if they were cast among the same voters. That
//!   set only shrinks, and gossip spreads whole tables, so its size identifies it.

use sloop_wire::types::NodeId;

use super::local_table::LocalTable;
use super::member_table::{CompletedStep, Intent, MemberState, Progress};
use crate::ring::Layout;

/// The votes on cancelling a change, as far as this node knows them.
pub(super) struct Votes {
    voters: Vec<(NodeId, Progress)>,
    /// Whether any node has asked for the cancellation.
    pub is_requested: bool,
}

impl Votes {
    pub(super) fn new(table: &LocalTable, current: &Layout, pending: &Layout) -> Votes {
        let progress = |node| {
            let progress = table.get(node).map(|record| record.progress);
            progress.filter(|progress| progress.layout_id == pending.id()).unwrap_or_default()
        };
        Votes {
            voters: voters(table, current).map(|node| (node, progress(node))).collect(),
            is_requested: table
                .iter()
                .any(|record| record.progress.cancel_vote.is_some() && record.progress.layout_id == pending.id()),
        }
    }

    /// Returns the vote to cast, or `None` if it is too late to cancel.
    pub(super) fn next_vote(&self) -> Option<u16> {
        if self.voters.is_empty() || self.voters.iter().any(|(_, progress)| progress.completed >= CompletedStep::Ready)
        {
            return None;
        }
        u16::try_from(self.voters.len()).ok()
    }

    /// Returns the voters whose votes are missing.
    pub(super) fn missing(&self) -> impl Iterator<Item = NodeId> {
        let has_voted = |progress: &Progress| progress.cancel_vote.map(usize::from) == Some(self.voters.len());
        self.voters.iter().filter(move |(_, progress)| !has_voted(progress)).map(|(node, _)| *node)
    }
}

/// Returns the nodes that vote on cancelling a change from `current`.
pub(super) fn voters(table: &LocalTable, current: &Layout) -> impl Iterator<Item = NodeId> {
    let intact = current.nodes().iter().filter(|node| {
        table.get(node.id).is_none_or(|record| !record.is_removed() && record.data_dir_id == node.data_dir_id)
    });
    intact.map(|node| node.id)
}

/// Makes the removals of the `cancelled` layout wait for another commit. This happens when the operator asks to cancel,
/// so that a removal that is committed while the members vote still takes effect.
pub(super) fn uncommit_removals(table: &mut LocalTable, current: &Layout, cancelled: &Layout) {
    let me = table.local_id();
    for node in current.nodes().iter().map(|node| node.id).filter(|node| !cancelled.contains(*node)) {
        if table.is_removed(node) {
            table.update(node, |record| record.intent.set(me, Intent::Stay));
        }
    }
}

/// Withdraws the changes that led to the `cancelled` layout, and keeps those that have been staged since. Joins,
/// removals and replacements cannot be withdrawn, so they wait for the next commit.
pub(super) fn withdraw(table: &mut LocalTable, current: &Layout, cancelled: &Layout) {
    if table.members().replication.value == Some(cancelled.replication()) {
        table.stage_replication(None);
    }
    let me = table.local_id();
    for mut record in table.iter().cloned().collect::<Vec<_>>() {
        let old = current.node(record.node);
        let new = cancelled.node(record.node);
        if let Some((old, new)) = old.zip(new) {
            if record.weight.value == new.weight {
                record.weight.set(me, old.weight);
            }
            if record.zone.value == new.zone {
                record.zone.set(me, old.zone.clone());
            }
        }
        let is_dropped = old.is_some() && new.is_none();
        let is_added =
            record.state == MemberState::Staged && new.is_some_and(|new| new.data_dir_id == record.data_dir_id);
        match record.intent.value {
            Intent::Leave if is_dropped => record.intent.set(me, Intent::Stay),
            Intent::Stay | Intent::JoinCommitted if is_added => record.intent.set(me, Intent::JoinCancelled),
            _ => {}
        }
        if table.get(record.node) != Some(&record) {
            table.update(record.node, |stored| *stored = record);
        }
    }
}
