//! This node's part in a layout change: which layouts it uses, which steps it has completed, and when it may enter the
//! next one.
//!
//! A layout takes effect only when it is durable. Once all shards have completed a step, the node persists that fact,
//! and only then publishes it in its record. It enters the next step when the member table shows that all participants
//! have completed the previous one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_wire::ring::LayoutId;
use sloop_wire::types::{CoreId, NodeId};

use super::cancel::{self, Votes};
use super::command::CommandError;
use super::io::MembershipEvent;
use super::local_table::LocalTable;
use super::member_table::{CompletedStep, MemberRecord, MemberState, Progress};
use super::timers::Env;
use super::upgrade;
use crate::ids::ClusterVersion;
use crate::ring::{Abandonment, ChangeStep, Layout, LayoutNode, ReplicationConfig};

/// The current layout and, during a change, the pending one.
#[derive(Clone, Debug)]
pub(super) struct Layouts {
    pub current: Arc<Layout>,
    pub pending: Option<Arc<Layout>>,
}

impl Layouts {
    pub(super) fn newest(&self) -> &Arc<Layout> {
        self.pending.as_ref().unwrap_or(&self.current)
    }

    pub(super) fn pending_id(&self) -> Option<LayoutId> {
        self.pending.as_ref().map(|pending| pending.id())
    }

    /// Whether the node is in either layout.
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.iter().any(|layout| layout.contains(node))
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Layout>> {
        std::iter::once(&self.current).chain(&self.pending)
    }

    pub(super) fn ids(&self) -> (LayoutId, Option<LayoutId>) {
        (self.current.id(), self.pending_id())
    }
}

#[derive(Debug)]
pub(super) struct LayoutTracker {
    /// The layouts in effect, which are durable.
    active: Layouts,
    /// The newest layouts that this node has accepted. They become active once they are durable.
    accepted: Layouts,
    /// This node's progress in the change to the accepted layouts, which may not be durable yet.
    completed: CompletedStep,
    /// This node's vote to cancel that change, which may not be durable yet.
    cancel_vote: Option<u16>,
    /// The step of the active change that this node is in. It never decreases during a change.
    step: ChangeStep,
    /// The cores whose shards have completed `step`, or their cleanup if no change is in progress.
    cores_done: BTreeSet<CoreId>,
    /// The last abandonment that each core has made up for.
    made_up: BTreeMap<CoreId, Abandonment>,
    /// Whether `accepted` or this node's progress has changed since the last [`LayoutTracker::take_snapshot`].
    is_dirty: bool,
    partitions: u16,
}

impl LayoutTracker {
    /// Resumes from the layouts and the progress that were found on disk.
    pub(super) fn new(layouts: Layouts, progress: Progress, partitions: u16) -> LayoutTracker {
        let completed = layouts.pending_id().map_or(CompletedStep::Switched, |id| progress.completed_for(id));
        let step = match completed {
            CompletedStep::None | CompletedStep::Write => ChangeStep::Write,
            CompletedStep::Transfer => ChangeStep::Transfer,
            CompletedStep::Confirm | CompletedStep::Resync | CompletedStep::Ready => ChangeStep::Confirm,
            CompletedStep::Read => ChangeStep::Read,
            CompletedStep::Gather | CompletedStep::Switched | CompletedStep::Cleanup => ChangeStep::Gather,
        };
        LayoutTracker {
            cancel_vote: if layouts.pending_id() == Some(progress.layout_id) { progress.cancel_vote } else { None },
            active: layouts.clone(),
            accepted: layouts,
            completed,
            step,
            cores_done: BTreeSet::new(),
            made_up: BTreeMap::new(),
            is_dirty: true,
            partitions,
        }
    }

    pub(super) fn active(&self) -> &Layouts {
        &self.active
    }

    pub(super) fn accepted(&self) -> &Layouts {
        &self.accepted
    }

    pub(super) fn step(&self) -> ChangeStep {
        self.step
    }

    pub(super) fn has_transferred(&self) -> bool {
        self.is_up_to_date() && self.completed >= CompletedStep::Transfer
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Whether the accepted layouts have taken effect.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.accepted.ids() == self.active.ids()
    }

    /// Returns the members that a change waits for, sorted by id: the nodes of both active layouts, unless removed.
    pub(super) fn participants(&self, table: &LocalTable) -> BTreeSet<NodeId> {
        let nodes = self.active.iter().flat_map(|layout| layout.nodes());
        nodes.map(|node| node.id).filter(|&node| !table.is_removed(node)).collect()
    }

    /// Returns the last step that all participants have completed for a layout, or `None` if there are no participants.
    pub(super) fn completed_by_all(&self, table: &LocalTable, id: LayoutId) -> Option<CompletedStep> {
        let completed = |node| table.get(node).map_or(CompletedStep::None, |record| record.progress.completed_for(id));
        self.participants(table).into_iter().map(completed).min()
    }

    /// Starts the change to a layout with these nodes and quorums.
    pub(super) fn start_change(&mut self, table: &LocalTable, nodes: Vec<LayoutNode>, replication: ReplicationConfig) {
        assert!(self.accepted.pending.is_none(), "layout changes must not overlap");
        let current = Arc::clone(&self.accepted.current);
        let pending = Some(Arc::new(table.members().next_layout(&current, nodes, replication)));
        self.accept(Layouts { current, pending }, CompletedStep::None);
    }

    /// Records that the shard on `core` has completed a step. The node completes the step once all its shards have.
    pub(super) fn on_step_completed(&mut self, table: &LocalTable, core: CoreId, id: LayoutId, step: ChangeStep) {
        if self.active.pending_id() != Some(id) || step != self.step || !self.is_up_to_date() {
            return;
        }
        self.on_core_done(table, core, step.into());
    }

    /// Records that the shard on `core` has completed its cleanup for a layout.
    pub(super) fn on_cleaned_up(&mut self, table: &LocalTable, core: CoreId, id: LayoutId) {
        if self.active.ids() == (id, None) && self.is_up_to_date() {
            self.on_core_done(table, core, CompletedStep::Cleanup);
        }
    }

    /// Records that one shard has abandoned a gather step, or that all of them have made up for it.
    pub(super) fn on_abandonment(&mut self, table: &mut LocalTable, core: CoreId, abandonment: Abandonment) {
        if abandonment.is_made_up {
            self.made_up.insert(core, abandonment);
            let cores = table.local_record().boot.shard_map.count;
            if (0..cores).any(|core| self.made_up.get(&CoreId(core)) != Some(&abandonment)) {
                return;
            }
        }
        table.record_abandonment(abandonment);
    }

    fn on_core_done(&mut self, table: &LocalTable, core: CoreId, completed: CompletedStep) {
        self.cores_done.insert(core);
        let cores = table.local_record().boot.shard_map.count;
        if completed > self.completed && (0..cores).all(|core| self.cores_done.contains(&CoreId(core))) {
            self.completed = completed;
            self.is_dirty = true;
        }
    }

    /// Asks the members to cancel the change in progress.
    pub(super) fn request_cancel(&mut self, table: &mut LocalTable) -> Result<(), CommandError> {
        let pending = self.accepted.pending.clone().ok_or(CommandError::NoChange)?;
        match Votes::new(table, &self.accepted.current, &pending).next_vote() {
            Some(vote) if self.completed < CompletedStep::Ready => {
                if !self.is_cancelling(table) {
                    cancel::uncommit_removals(table, &self.accepted.current, &pending);
                }
                self.cast(vote);
                Ok(())
            }
            _ => Err(CommandError::TooLateToCancel { pending: pending.id() }),
        }
    }

    /// Returns whether some member has asked to cancel the change in progress.
    pub(super) fn is_cancelling(&self, table: &LocalTable) -> bool {
        let Layouts { current, pending: Some(pending) } = &self.accepted else { return false };
        self.cancel_vote.is_some() || Votes::new(table, current, pending).is_requested
    }

    fn cast(&mut self, vote: u16) {
        self.is_dirty |= self.cancel_vote.replace(vote) != Some(vote);
    }

    /// Enters the next step, or finishes the change, once all participants have completed the previous step. If a
    /// cancellation has been requested in time, votes for it instead, and applies it once all voters have.
    pub(super) fn advance(&mut self, table: &mut LocalTable) {
        let Layouts { current, pending: Some(pending) } = self.active.clone() else { return };
        // Only the layout of a member that is ahead can tell how the change has ended. Gossip will bring it.
        let is_ahead = |record: &MemberRecord| {
            record.progress.layout_id.number > pending.id().number
                && !record.is_removed()
                && self.active.contains(record.node)
        };
        if !self.is_up_to_date() || table.iter().any(is_ahead) {
            return;
        }
        let votes = Votes::new(table, &current, &pending);
        if (votes.is_requested || self.cancel_vote.is_some())
            && self.completed < CompletedStep::Ready
            && let Some(vote) = votes.next_vote()
        {
            self.cast(vote);
            if votes.missing().next().is_none() {
                cancel::withdraw(table, &current, &pending);
                self.accept(Layouts { current: Arc::new(current.reverted()), pending: None }, CompletedStep::Switched);
            }
            return;
        }
        let step = match self.completed_by_all(table, pending.id()) {
            Some(CompletedStep::None) => ChangeStep::Write,
            Some(CompletedStep::Write) => ChangeStep::Transfer,
            Some(CompletedStep::Transfer) if table.version() >= ClusterVersion::SIXTH => ChangeStep::Confirm,
            // Another member may have the new version already, and its barriers then rely on the resync.
            Some(CompletedStep::Transfer) if upgrade::is_under_way(table.members(), table.version()) => self.step,
            Some(CompletedStep::Confirm) => ChangeStep::Resync,
            Some(CompletedStep::Transfer | CompletedStep::Resync) => {
                self.is_dirty |= self.completed < CompletedStep::Ready;
                self.completed = self.completed.max(CompletedStep::Ready);
                self.step
            }
            Some(CompletedStep::Ready) => ChangeStep::Read,
            Some(CompletedStep::Read) => ChangeStep::Gather,
            Some(CompletedStep::Gather | CompletedStep::Switched | CompletedStep::Cleanup) | None => {
                return self.accept(Layouts { current: pending, pending: None }, CompletedStep::Switched);
            }
        };
        // A node that is replaced during the change starts over. The others stay in their step until it catches up.
        if step > self.step {
            self.step = step;
            self.cores_done.clear();
        }
    }

    /// Accepts another member's current layout if it is newer and valid.
    pub(super) fn merge_current(&mut self, layout: &Arc<Layout>, env: &mut Env) {
        let number = layout.id().number;
        if number <= self.accepted.current.id().number {
            return;
        }
        let previous = self.accepted.iter().find(|previous| previous.id().number + 1 == number);
        // The pending layout was validated when it was accepted.
        if self.accepted.pending_id() == Some(layout.id()) || self.validate(layout, previous, env) {
            self.accept(Layouts { current: Arc::clone(layout), pending: None }, CompletedStep::Switched);
        }
    }

    /// Accepts another member's pending layout if it is valid and takes precedence over this node's own pending layout.
    pub(super) fn merge_pending(&mut self, layout: &Arc<Layout>, table: &LocalTable, env: &mut Env) {
        let current = Arc::clone(&self.accepted.current);
        let id = layout.id();
        if id.number != current.id().number + 1 {
            return;
        }
        let own = self.accepted.pending_id();
        let wins = own.is_none_or(|own| id.is_newer_than(own) && self.can_switch_to(id, table));
        if !wins || !self.validate(layout, Some(&current), env) {
            return;
        }
        if let Some(layout_id) = own {
            env.report(MembershipEvent::ChangeSuperseded { layout_id });
        }
        self.accept(Layouts { current, pending: Some(Arc::clone(layout)) }, CompletedStep::None);
    }

    /// Whether this node may abandon its pending layout for a concurrently committed `rival`. That is safe if no member
    /// can ever read from the abandoned layout: either this node has not completed its transfer, or another participant
    /// has already switched. A vote to cancel binds this node until a voter has switched.
    fn can_switch_to(&self, rival: LayoutId, table: &LocalTable) -> bool {
        let has_switched = |node| table.get(node).is_some_and(|record| record.progress.layout_id == rival);
        if self.cancel_vote.is_some() {
            return cancel::voters(table, &self.accepted.current).any(has_switched);
        }
        self.completed < CompletedStep::Transfer
            || self.participants(table).into_iter().any(|node| node != table.local_id() && has_switched(node))
    }

    /// Returns whether a layout from another member is valid, and reports it if not.
    fn validate(&self, layout: &Layout, previous: Option<&Arc<Layout>>, env: &mut Env) -> bool {
        let result = match previous {
            Some(previous) => layout.validate(Some(previous)),
            // This node has missed layouts, so it can only check the rules that do not involve the previous one.
            None if layout.partitions() == self.partitions => layout.validate(None),
            None => layout.validate(Some(&self.accepted.current)),
        };
        let Err(rule) = result else { return true };
        env.report(MembershipEvent::InvalidLayout { layout_id: layout.id(), rule });
        false
    }

    fn accept(&mut self, layouts: Layouts, completed: CompletedStep) {
        self.accepted = layouts;
        self.cancel_vote = None;
        self.completed = completed;
        self.is_dirty = true;
    }

    /// Returns the accepted layouts and this node's progress to persist, and marks them as clean.
    pub(super) fn take_snapshot(&mut self) -> (Layouts, Progress) {
        self.is_dirty = false;
        let layout_id = self.accepted.newest().id();
        (self.accepted.clone(), Progress { layout_id, completed: self.completed, cancel_vote: self.cancel_vote })
    }

    /// Activates layouts that have become durable. Returns whether they differ from the previously active ones.
    pub(super) fn activate(&mut self, layouts: Layouts, table: &mut LocalTable, env: &mut Env) -> bool {
        if layouts.ids() == self.active.ids() {
            return false;
        }
        let previous = std::mem::replace(&mut self.active, layouts).current;
        self.step = ChangeStep::Write;
        self.cores_done.clear();
        let Layouts { current, pending } = &self.active;
        if let Some(pending) = pending {
            env.report(MembershipEvent::ChangeStarted { layout_id: pending.id(), nodes: pending.nodes().len() });
            if pending.replica_count() > current.replica_count() {
                table.record_outgrown(current);
            }
        }
        if current.id() == previous.reverted().id() {
            env.report(MembershipEvent::ChangeCancelled { layout_id: current.id() });
        } else if current.id() != previous.id() {
            env.report(MembershipEvent::ChangeCompleted { layout_id: current.id(), nodes: current.nodes().len() });
            let mut dropped = nodes_in_state(&previous, table, MemberState::Member);
            dropped.retain(|&node| !self.active.contains(node));
            table.set_state(&dropped, MemberState::Leaving);
        }
        true
    }

    /// Makes the staged nodes that are in the current layout full members.
    pub(super) fn promote_staged(&self, table: &mut LocalTable) {
        let staged = nodes_in_state(&self.active.current, table, MemberState::Staged);
        table.set_state(&staged, MemberState::Member);
    }
}

/// Returns the nodes of a layout that are in `state`, and still have the data directory that the layout names.
fn nodes_in_state(layout: &Layout, table: &LocalTable, state: MemberState) -> Vec<NodeId> {
    let matches = |record: &&MemberRecord| {
        record.state == state && layout.node(record.node).is_some_and(|node| node.data_dir_id == record.data_dir_id)
    };
    table.iter().filter(matches).map(|record| record.node).collect()
}
