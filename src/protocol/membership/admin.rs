//! Orders of operators, and commits. An operator commits staged changes. While no member holds data, the member with
//! the lowest id also commits joins by itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::limits::{MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::types::NodeId;

use super::command::{AdminCommand, CommandError, CommandId, StagedChange};
use super::io::{Effect, MembershipEvent};
use super::layout_change::Layouts;
use super::member_table::{CompletedStep, Intent, MemberRecord, MemberState};
use super::plan::removals;
use super::timers::Alarm;
use super::{LayoutNode, Membership};

/// How long the member with the lowest id waits for more joins, for each node of the layout. One layout for several
/// joins saves work, since each change asks every node three times.
const GATHER: Duration = Duration::from_millis(300);

/// The longest wait for more joins.
const GATHER_MAX: Duration = Duration::from_secs(3);

impl Membership {
    /// An operator gives an order. A plan or a refusal is the response at once. A change gets its response once it is
    /// durable.
    pub(super) fn on_order(&mut self, id: CommandId, order: AdminCommand) {
        let done = match order {
            AdminCommand::Plan => return self.answer_order(id),
            AdminCommand::Leave(node) => self.order_leave(node),
            AdminCommand::Remove(node) => self.order_remove(node),
            AdminCommand::Replace { node, by } => self.order_replace(node, by),
            AdminCommand::Weight(node, weight) => self.order_weight(node, weight),
            AdminCommand::Zone(node, zone) => self.order_zone(node, zone),
            AdminCommand::Commit => self.order_commit(),
            AdminCommand::Clear => self.order_clear(),
        };
        match done {
            Ok(()) => {
                (self.is_dirty, self.has_news) = (true, true);
                self.orders.push(id);
            }
            Err(refused) => self.effects.push(Effect::CommandDone { id, result: Err(refused) }),
        }
    }

    pub(super) fn answer_order(&mut self, id: CommandId) {
        self.effects.push(Effect::CommandDone { id, result: Ok(Box::new(self.plan())) });
    }

    fn order_leave(&mut self, node: NodeId) -> Result<(), CommandError> {
        self.placed_row(node)?;
        self.set_intent(node, Intent::Leave)
    }

    fn order_remove(&mut self, node: NodeId) -> Result<(), CommandError> {
        let row = self.down_row(node)?;
        if self.newest.has_place(row.node) {
            return self.set_intent(node, Intent::Remove);
        }
        // The node has no data that a change would have to move.
        self.advance_rows(&[node], MemberState::Removed);
        Ok(())
    }

    fn order_replace(&mut self, node: NodeId, by: Option<NodeId>) -> Result<(), CommandError> {
        self.placed_row(node)?;
        self.down_row(node)?;
        let Some(by) = by else { return self.set_intent(node, Intent::Replace) };
        let other = self.known_row(by)?;
        if !self.joins(other) {
            return Err(CommandError::NotJoined { name: Arc::clone(&other.name) });
        }
        self.set_intent(node, Intent::Remove)
    }

    fn order_weight(&mut self, node: NodeId, weight: u32) -> Result<(), CommandError> {
        if !(1..=MAX_WEIGHT).contains(&weight) {
            return Err(CommandError::Invalid { reason: format!("a weight is 1 to {MAX_WEIGHT}, not {weight}") });
        }
        self.set_row(node, |row, me| row.weight.set(me, weight))
    }

    fn order_zone(&mut self, node: NodeId, zone: Arc<str>) -> Result<(), CommandError> {
        if MAX_ZONE_BYTES < zone.len() {
            let reason = format!("the name of a zone has at most {MAX_ZONE_BYTES} bytes, not {}", zone.len());
            return Err(CommandError::Invalid { reason });
        }
        self.set_row(node, |row, me| row.zone.set(me, zone))
    }

    fn order_commit(&mut self) -> Result<(), CommandError> {
        let (staged, rows) = (self.staged(), self.next_rows(false));
        match self.check_commit(&staged, &rows) {
            Ok(()) => {
                let removed: Vec<NodeId> = removals(&staged).collect();
                self.advance_rows(&removed, MemberState::Removed);
                self.begin_change(rows);
                Ok(())
            }
            Err(CommandError::ChangeInProgress { pending }) => {
                let down_removals = self.down_removals(&staged);
                if down_removals.is_empty() {
                    return Err(CommandError::ChangeInProgress { pending });
                }
                self.check_lost(&down_removals)?;
                self.check_owners_left(&down_removals)?;
                self.advance_rows(&down_removals.into_iter().collect::<Vec<_>>(), MemberState::Removed);
                Ok(())
            }
            Err(refused) => Err(refused),
        }
    }

    /// Nodes that are down and are to be removed, while the change in flight still waits for them.
    fn down_removals(&self, staged: &[StagedChange]) -> BTreeSet<NodeId> {
        // The change also waits for nodes that the pending layout leaves out.
        let to_remove = self.rows.iter().filter(|row| row.intent.value == Intent::Remove).map(|row| row.node);
        let nodes = removals(staged).chain(to_remove);
        nodes.filter(|node| !self.is_up(*node) && !self.is_removed(*node)).collect()
    }

    /// Withdraws what operators have staged for nodes of the newest layout.
    fn order_clear(&mut self) -> Result<(), CommandError> {
        let newest = Arc::clone(self.newest.newest());
        for placed in newest.nodes() {
            if self.rows.get(placed.id).is_some() {
                self.set_row(placed.id, |row, me| {
                    row.intent.set(me, Intent::Stay);
                    row.weight.set(me, placed.weight);
                    row.zone.set(me, Arc::clone(&placed.zone));
                })?;
            }
        }
        Ok(())
    }

    fn known_row(&self, node: NodeId) -> Result<&MemberRecord, CommandError> {
        let known = self.rows.get(node).filter(|row| row.state != MemberState::Removed || self.newest.has_place(node));
        known.ok_or(CommandError::NoSuchNode)
    }

    fn placed_row(&self, node: NodeId) -> Result<&MemberRecord, CommandError> {
        let row = self.known_row(node)?;
        if self.newest.newest().contains(node) {
            Ok(row)
        } else {
            Err(CommandError::NotInLayout { name: Arc::clone(&row.name) })
        }
    }

    fn down_row(&self, node: NodeId) -> Result<&MemberRecord, CommandError> {
        let row = self.known_row(node)?;
        if self.is_up(node) { Err(CommandError::StillUp { name: Arc::clone(&row.name) }) } else { Ok(row) }
    }

    fn set_intent(&mut self, node: NodeId, intent: Intent) -> Result<(), CommandError> {
        self.set_row(node, |row, me| row.intent.set(me, intent))
    }

    /// Changes a row. `set` also gets the id of this node, which makes the change.
    fn set_row(&mut self, node: NodeId, set: impl FnOnce(&mut MemberRecord, NodeId)) -> Result<(), CommandError> {
        self.known_row(node)?;
        set(self.rows.get_mut(node).ok_or(CommandError::NoSuchNode)?, self.me);
        self.on_table_changed();
        Ok(())
    }

    /// Begins the change to a layout with these rows.
    fn begin_change(&mut self, rows: Vec<LayoutNode>) {
        let stored = Arc::clone(&self.newest.stored);
        let pending = Some(Arc::new(stored.next(rows, stored.replication())));
        self.adopt(Layouts { stored, pending }, CompletedStep::None);
        self.has_news = true;
    }

    /// Starts the wait for more joins, if this node has to commit joins.
    pub(super) fn schedule_auto_commit(&mut self) {
        if self.is_gathering || !self.has_joins_to_commit() {
            return;
        }
        if self.waits_for_operator() {
            if !std::mem::replace(&mut self.noted_data, true) {
                self.effects.push(Effect::Event(MembershipEvent::JoinNeedsCommit));
            }
            return;
        }
        self.is_gathering = true;
        let members = u32::try_from(self.layouts.stored.nodes().len()).unwrap_or(u32::MAX);
        self.set(self.now.instant + GATHER.saturating_mul(members).min(GATHER_MAX), Alarm::Gathered);
    }

    pub(super) fn on_gathered(&mut self) {
        self.is_gathering = false;
        if self.has_joins_to_commit() && !self.waits_for_operator() {
            self.begin_change(self.next_rows(true));
        }
    }

    /// Whether this node has to commit joins. A joined node responds, no change is in flight, and all members of the
    /// layout respond. This node has the lowest id of them.
    fn has_joins_to_commit(&self) -> bool {
        let may_begin = self.newest.pending.is_none();
        let is_at_rest = self.has_begun && may_begin && self.layouts.stamps() == self.newest.stamps();
        is_at_rest
            && self.awaited().next() == Some(self.me)
            && self.awaited().all(|node| self.is_up(node))
            && self.rows.iter().any(|row| self.joins(row))
    }

    fn waits_for_operator(&self) -> bool {
        !self.auto_join && self.rows.iter().any(|row| row.has_data && row.state != MemberState::Removed)
    }
}
