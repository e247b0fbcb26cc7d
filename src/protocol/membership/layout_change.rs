//! A layout change, as this node takes part in it: which layouts it uses, how far it has come, and when it enters the
//! next step.
//!
//! Only durable layouts are in force. Once all cores have completed a step, the node makes a mark. It tells others only
//! when the mark is durable. It enters the next step when the member table shows this mark for all members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::{CoreId, NodeId};

use super::command::CommandId;
use super::io::{Effect, MembershipEvent, PersistedState};
use super::member_table::{CompletedStep, MemberRecord, MemberState, Progress};
use super::timers::Alarm;
use super::{ChangeStep, Layout, LayoutId, Membership};
use crate::ring::LayoutNode;

/// The delay before a failed write to disk is tried again.
const PERSIST_RETRY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layouts {
    pub(super) stored: Arc<Layout>,
    pub(super) pending: Option<Arc<Layout>>,
}

/// The state that is being written to disk.
#[derive(Debug)]
pub(super) struct Writing {
    layouts: Layouts,
    progress: Progress,
    watermark: u32,
    orders: Vec<CommandId>,
}

impl Layouts {
    pub(super) fn newest(&self) -> &Arc<Layout> {
        self.pending.as_ref().unwrap_or(&self.stored)
    }

    /// The stamp of the newest layout.
    pub(super) fn stamp(&self) -> LayoutId {
        self.newest().id()
    }

    /// Whether the node has a place in one of the layouts.
    pub(super) fn has_place(&self, node: NodeId) -> bool {
        std::iter::once(&self.stored).chain(&self.pending).any(|layout| layout.contains(node))
    }

    pub(super) fn stamps(&self) -> (LayoutId, Option<LayoutId>) {
        (self.stored.id(), self.pending.as_ref().map(|pending| pending.id()))
    }
}

/// The step that a node with this mark has at least entered.
pub(super) fn step_of(mark: CompletedStep) -> ChangeStep {
    match mark {
        CompletedStep::None | CompletedStep::Write => ChangeStep::Write,
        CompletedStep::Transfer => ChangeStep::Transfer,
        CompletedStep::Read | CompletedStep::All => ChangeStep::Read,
    }
}

/// The mark that a node makes at the end of a step.
fn mark_after(step: ChangeStep) -> CompletedStep {
    match step {
        ChangeStep::Write => CompletedStep::Write,
        ChangeStep::Transfer => CompletedStep::Transfer,
        ChangeStep::Read => CompletedStep::Read,
    }
}

/// The step that follows once all members have made this mark; `None` if the change is complete.
fn step_after(mark: CompletedStep) -> Option<ChangeStep> {
    match mark {
        CompletedStep::None => Some(ChangeStep::Write),
        CompletedStep::Write => Some(ChangeStep::Transfer),
        CompletedStep::Transfer => Some(ChangeStep::Read),
        CompletedStep::Read | CompletedStep::All => None,
    }
}

impl Membership {
    /// A core has completed a step.
    pub(super) fn on_reached(&mut self, core: CoreId, stamp: LayoutId, step: ChangeStep) {
        let is_now = self.layouts.pending.as_ref().is_some_and(|pending| pending.id() == stamp);
        if !is_now || step != self.step || self.newest.stamps() != self.layouts.stamps() {
            return;
        }
        self.reached.insert(core);
        let cores = self.own().boot.shard_map.count;
        let mark = mark_after(step);
        if (0..cores).all(|core| self.reached.contains(&CoreId(core))) && self.mark < mark {
            self.mark = mark;
            self.is_dirty = true;
        }
    }

    /// Enters the next step of the change, once all members have made the mark of the step before.
    pub(super) fn advance_step(&mut self) {
        let Some(pending) = self.layouts.pending.clone() else { return };
        if self.newest.stamps() != self.layouts.stamps() {
            return;
        }
        let Some(step) = self.least_mark(pending.id()).and_then(step_after) else {
            return self.adopt(Layouts { stored: pending, pending: None }, CompletedStep::All);
        };
        // A node that was replaced during the change has no marks, so the others stay in their step until it has.
        if self.step < step {
            self.step = step;
            self.reached.clear();
        }
    }

    /// The lowest mark of all members that the change waits for; `None` if there are none.
    fn least_mark(&self, stamp: LayoutId) -> Option<CompletedStep> {
        let mark_of = |node| self.rows.get(node).map_or(CompletedStep::None, |row| row.progress.completed_for(stamp));
        self.awaited().map(mark_of).min()
    }

    /// The members that the change waits for: all nodes of both layouts, except for removed ones.
    pub(super) fn awaited(&self) -> impl Iterator<Item = NodeId> {
        let layouts = std::iter::once(&self.layouts.stored).chain(&self.layouts.pending);
        let nodes: BTreeSet<NodeId> = layouts.flat_map(|layout| layout.nodes()).map(|row| row.id).collect();
        nodes.into_iter().filter(|node| !self.is_removed(*node))
    }

    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.rows.get(node).is_some_and(MemberRecord::is_removed)
    }

    /// Sets the layouts that come into force as soon as they are durable.
    pub(super) fn adopt(&mut self, layouts: Layouts, mark: CompletedStep) {
        (self.newest, self.mark, self.is_dirty) = (layouts, mark, true);
    }

    /// Another member has this stored layout.
    pub(super) fn learn_stored(&mut self, layout: &Arc<Layout>) {
        if layout.id().number <= self.newest.stored.id().number {
            return;
        }
        let mut known = std::iter::once(&self.newest.stored).chain(&self.newest.pending);
        let before = known.find(|before| before.id().number + 1 == layout.id().number).cloned();
        // The pending layout was checked when this node learned it.
        let is_known = self.newest.pending.as_ref().is_some_and(|pending| pending.id() == layout.id());
        if !is_known && !self.is_valid(layout, before.as_deref()) {
            return;
        }
        self.adopt(Layouts { stored: Arc::clone(layout), pending: None }, CompletedStep::All);
    }

    /// Another member has this pending layout.
    pub(super) fn learn_pending(&mut self, layout: &Arc<Layout>) {
        let stored = Arc::clone(&self.newest.stored);
        if layout.id().number != stored.id().number + 1 {
            return;
        }
        let known = self.newest.pending.as_ref().map(|known| known.id());
        let wins = |known| layout.id().is_newer_than(known) && self.may_give_up(layout.id());
        if !known.is_none_or(wins) || !self.is_valid(layout, Some(&stored)) {
            return;
        }
        self.effects.extend(known.map(|stamp| Effect::Event(MembershipEvent::ChangeSuperseded { layout_id: stamp })));
        self.adopt(Layouts { stored, pending: Some(Arc::clone(layout)) }, CompletedStep::None);
    }

    /// Whether this node may give up its pending layout for this rival. It may if no member can ever read by the
    /// pending layout. That holds while this node has not marked that it holds its share, or once another member has
    /// switched to the rival.
    fn may_give_up(&self, rival: LayoutId) -> bool {
        let others = self.awaited().filter(|node| *node != self.me).filter_map(|node| self.rows.get(node));
        self.mark < CompletedStep::Transfer || others.into_iter().any(|row| row.progress.layout_id == rival)
    }

    fn is_valid(&mut self, layout: &Layout, before: Option<&Layout>) -> bool {
        // If this node has missed layouts, it can only check the rules that need no layout before.
        let checked = match before {
            None if layout.partitions() == self.partitions => layout.validate(None),
            None => layout.validate(Some(&self.newest.stored)),
            Some(before) => layout.validate(Some(before)),
        };
        let Err(rule) = checked else { return true };
        self.effects.push(Effect::Event(MembershipEvent::InvalidLayout { layout_id: layout.id(), rule }));
        false
    }

    /// Writes state to disk that is not durable yet.
    pub(super) fn persist(&mut self) {
        if !self.is_dirty || self.awaits_retry || self.writing.is_some() {
            return;
        }
        self.is_dirty = false;
        let advances = self.take_watermark_increment();
        let progress = Progress { layout_id: self.newest.stamp(), completed: self.mark };
        let mut rows = self.rows.clone();
        let own = rows.get_mut(self.me).expect("a node has a row of its own");
        own.progress.merge(progress);
        own.watermark.current = own.watermark.current.saturating_add(advances.into());
        let watermark = own.watermark.current;
        let orders = std::mem::take(&mut self.orders);
        self.writing = Some(Writing { layouts: self.newest.clone(), progress: own.progress, watermark, orders });
        let (cluster, partitions, me) = (self.cluster, self.partitions, self.me);
        let Layouts { stored, pending } = self.newest.clone();
        let durable = PersistedState {
            cluster,
            context_key: self.context_key,
            partitions,
            me,
            members: rows,
            layout: Some(stored),
            pending,
        };
        self.effects.push(Effect::Persist(Box::new(durable)));
    }

    pub(super) fn on_persisted(&mut self, is_durable: bool) {
        let Some(Writing { layouts, progress, watermark, orders }) = self.writing.take() else { return };
        if !is_durable {
            (self.is_dirty, self.awaits_retry) = (true, true);
            self.orders.extend(orders);
            self.effects.push(Effect::Event(MembershipEvent::PersistFailed));
            return self.set(self.now.instant + PERSIST_RETRY, Alarm::Persist);
        }
        self.own_mut().watermark.current = watermark;
        if !self.has_begun {
            self.has_begun = true;
            self.set(self.now.instant, Alarm::Reach);
        }
        if self.own().progress != progress {
            let Progress { layout_id: stamp, completed: mark } = progress;
            if matches!(mark, CompletedStep::Write | CompletedStep::Transfer | CompletedStep::Read) {
                self.effects.push(Effect::Event(MembershipEvent::StepCompleted { layout_id: stamp, completed: mark }));
            }
            self.own_mut().progress = progress;
            self.digest = self.rows.digest();
            self.has_news = true;
        }
        self.activate(layouts);
        for id in orders {
            self.answer_order(id);
        }
        if std::mem::take(&mut self.has_news) {
            self.notify_members();
        }
    }

    fn activate(&mut self, layouts: Layouts) {
        if layouts.stamps() == self.layouts.stamps() {
            return;
        }
        let before = std::mem::replace(&mut self.layouts, layouts);
        self.has_news = true;
        self.step = ChangeStep::Write;
        self.reached.clear();
        if let Some(pending) = &self.layouts.pending {
            let (stamp, nodes) = (pending.id(), pending.nodes().len());
            self.effects.push(Effect::Event(MembershipEvent::ChangeStarted { layout_id: stamp, nodes }));
        }
        if before.stored.id() != self.layouts.stored.id() {
            let (stamp, nodes) = (self.layouts.stored.id(), self.layouts.stored.nodes().len());
            self.effects.push(Effect::Event(MembershipEvent::ChangeCompleted { layout_id: stamp, nodes }));
            self.noted_data = false;
            self.retire(&before.stored);
        }
    }

    /// Nodes that have a place in the stored layout become members.
    pub(super) fn mark_members(&mut self) {
        let staged = self.nodes_in(&self.layouts.stored, MemberState::Staged);
        self.advance_rows(&staged, MemberState::Member);
    }

    /// Members that have lost their place hand over the data that they still hold.
    fn retire(&mut self, before: &Layout) {
        let mut gone = self.nodes_in(before, MemberState::Member);
        gone.retain(|node| !self.layouts.has_place(*node));
        self.advance_rows(&gone, MemberState::Leaving);
    }

    /// The nodes of a layout that are in this state, and have the data directory that the layout names.
    fn nodes_in(&self, layout: &Layout, state: MemberState) -> Vec<NodeId> {
        let is_in = |placed: &&LayoutNode| {
            self.rows.get(placed.id).is_some_and(|row| row.state == state && row.data_dir_id == placed.data_dir_id)
        };
        layout.nodes().iter().filter(is_in).map(|placed| placed.id).collect()
    }

    /// Moves rows forward to a state.
    pub(super) fn advance_rows(&mut self, nodes: &[NodeId], state: MemberState) {
        for node in nodes {
            self.rows.get_mut(*node).expect("it is one of the rows").state = state;
        }
        if !nodes.is_empty() {
            self.on_table_changed();
        }
    }

    /// A node that leaves is removed once it holds nothing, and once no member can write to it any more.
    pub(super) fn end_leave(&mut self) {
        let stamp = self.layouts.stored.id();
        let is_over = self.own().state == MemberState::Leaving && 2 <= self.empty_reports;
        let knows =
            |node| self.rows.get(node).is_some_and(|row| row.progress.completed_for(stamp) == CompletedStep::All);
        if is_over && self.awaited().all(knows) {
            self.advance_rows(&[self.me], MemberState::Removed);
            self.has_news = true;
        }
    }
}
