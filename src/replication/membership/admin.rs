//! Executes admin commands, which stage and commit topology changes. The member with the lowest id also starts changes
//! by itself: those that were committed during another one, and joins while no member stores data or with `auto_join`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::limits::{MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::quorum::format_quorum;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::NodeId;

use super::command::{AdminCommand, ChangeKind, CommandError, CommandId, StagedChange};
use super::io::{Effect, MembershipEvent};
use super::member_table::{Intent, MemberRecord, MemberState};
use super::plan::Planner;
use super::state::MembershipState;
use super::timers::{Env, Timer};
use super::upgrade;
use crate::ring::{LayoutNode, ReplicationConfig};

/// How long joins are batched before an automatic commit, per node in the layout. One layout for several joins saves
/// work, because each change has several barriers across all nodes.
const BATCH_DELAY_PER_NODE: Duration = Duration::from_millis(300);

/// Maximum time for which joins are batched.
const MAX_BATCH_DELAY: Duration = Duration::from_secs(3);

/// Executes a command. Plans and errors are returned immediately, and changes are acknowledged once they are durable.
pub(super) fn on_command(state: &mut MembershipState, id: CommandId, command: AdminCommand, env: &mut Env) {
    let result = match command {
        AdminCommand::Plan => return respond(state, id, env),
        AdminCommand::Leave(node) => stage_leave(state, node),
        AdminCommand::Remove(node) => stage_remove(state, node),
        AdminCommand::Replace { node, by } => stage_replace(state, node, by),
        AdminCommand::Weight(node, weight) => stage_weight(state, node, weight),
        AdminCommand::Zone(node, zone) => stage_zone(state, node, zone),
        AdminCommand::Replicas { n, r, w } => stage_replicas(state, n, r, w),
        AdminCommand::Commit => commit(state, &BTreeSet::new()),
        AdminCommand::CommitWithLoss(accepted_loss) => commit(state, &accepted_loss),
        AdminCommand::Clear => clear(state),
        AdminCommand::Cancel => state.layouts.request_cancel(&mut state.table),
        AdminCommand::FinalizeUpgrade => finalize_upgrade(state),
        AdminCommand::IfPlan { revision, command } if revision == Planner::new(state).plan().revision() => {
            return on_command(state, id, *command, env);
        }
        AdminCommand::IfPlan { .. } => Err(CommandError::PlanChanged),
    };
    match result {
        Ok(()) => {
            state.persister.respond_when_durable(id);
            state.persister.request_broadcast();
        }
        Err(error) => env.effects.push(Effect::CommandDone { id, result: Err(error) }),
    }
}

/// Responds to a successful command with the current plan.
pub(super) fn respond(state: &MembershipState, id: CommandId, env: &mut Env) {
    env.effects.push(Effect::CommandDone { id, result: Ok(Box::new(Planner::new(state).plan())) });
}

fn stage_leave(state: &mut MembershipState, node: NodeId) -> Result<(), CommandError> {
    check_in_layout(state, node)?;
    stage(state, node, |record, me| record.intent.set(me, Intent::Leave))
}

fn stage_remove(state: &mut MembershipState, node: NodeId) -> Result<(), CommandError> {
    check_down(state, node)?;
    if state.layouts.accepted().contains(node) {
        return stage(state, node, |record, me| record.intent.set(me, Intent::Remove));
    }
    // The node has no partitions, so no layout change is needed.
    state.table.set_state(&[node], MemberState::Removed);
    Ok(())
}

fn stage_replace(state: &mut MembershipState, node: NodeId, by: Option<NodeId>) -> Result<(), CommandError> {
    check_in_layout(state, node)?;
    check_down(state, node)?;
    let Some(by) = by else { return stage(state, node, |record, me| record.intent.set(me, Intent::Replace)) };
    let replacement = find(state, by)?;
    if !Planner::new(state).is_joining(replacement) {
        return Err(CommandError::NotJoined { name: Arc::clone(&replacement.name) });
    }
    stage(state, node, |record, me| record.intent.set(me, Intent::Remove))
}

fn stage_weight(state: &mut MembershipState, node: NodeId, weight: u32) -> Result<(), CommandError> {
    if !(1..=MAX_WEIGHT).contains(&weight) {
        return Err(CommandError::Invalid { reason: format!("the weight must be 1 to {MAX_WEIGHT}, not {weight}") });
    }
    stage(state, node, |record, me| record.weight.set(me, weight))
}

fn stage_zone(state: &mut MembershipState, node: NodeId, zone: Arc<str>) -> Result<(), CommandError> {
    if zone.len() > MAX_ZONE_BYTES {
        let reason = format!("a zone name may have at most {MAX_ZONE_BYTES} bytes, not {}", zone.len());
        return Err(CommandError::Invalid { reason });
    }
    stage(state, node, |record, me| record.zone.set(me, zone))
}

fn stage_replicas(state: &mut MembershipState, n: u8, r: Option<u8>, w: Option<u8>) -> Result<(), CommandError> {
    let old = state.layouts.accepted().newest().replication();
    let is_custom = |quorum| quorum != ReplicationConfig::majority(old.n).r;
    let inherit = |quorum| if is_custom(quorum) { quorum } else { ReplicationConfig::majority(n).r };
    let new = ReplicationConfig { n, r: r.unwrap_or(inherit(old.r)), w: w.unwrap_or(inherit(old.w)) };
    let keeps_custom = (r.is_none() && is_custom(old.r)) || (w.is_none() && is_custom(old.w));
    let advice = "give both quorums (--read-quorum and --write-quorum)";
    if let Err(rule) = new.validate() {
        let reason =
            if keeps_custom { format!("{rule}. To replace the cluster's, {advice}") } else { rule.to_string() };
        let is_n_valid = ReplicationConfig::majority(n).validate().is_ok();
        return Err(if is_n_valid { CommandError::Quorums { reason } } else { CommandError::Invalid { reason } });
    }
    if keeps_custom && old.quorums_intersect() && !new.quorums_intersect() {
        let [r, w] = [new.r, new.w].map(format_quorum);
        let reason = format!("with N = {n}, R = {r} and W = {w}, reads could miss acknowledged writes: {advice}");
        return Err(CommandError::Quorums { reason });
    }
    state.table.stage_replication(Some(new));
    Ok(())
}

/// Starts a layout change with all staged changes. If a layout change is already in progress, this removes the nodes
/// that block it, and leaves it to [`AutoCommit`] to restore their replicas afterwards.
fn commit(state: &mut MembershipState, accepted_loss: &BTreeSet<Partition>) -> Result<(), CommandError> {
    let planner = Planner::new(state);
    let staged = planner.staged();
    let nodes = planner.next_nodes();
    let replication = planner.next_replication();
    planner.check_commit(&staged, &nodes, accepted_loss)?;
    let removed = Vec::from_iter(planner.blocking_removals());
    state.table.set_state(&removed, MemberState::Removed);
    if state.layouts.accepted().pending.is_none() {
        state.layouts.start_change(&state.table, nodes, replication);
        return Ok(());
    }
    for change in staged.iter().filter(|change| change.kind.can_be_queued() && change.kind != ChangeKind::Remove) {
        stage(state, change.node, |record, me| record.intent.set(me, Intent::JoinCommitted))?;
    }
    // A cancellation has staged the removals of its layout again, and they would hold up the restore of the others.
    let current = Arc::clone(&state.layouts.accepted().current);
    for node in current.nodes() {
        if state.table.get(node.id).is_some_and(|record| record.is_removed() && record.intent.value == Intent::Stay)
            && state.layouts.is_cancelling(&state.table)
        {
            stage(state, node.id, |record, me| record.intent.set(me, Intent::Remove))?;
        }
    }
    Ok(())
}

/// Discards the changes that operators have staged for the cluster and for the nodes of the newest layout.
fn clear(state: &mut MembershipState) -> Result<(), CommandError> {
    state.table.stage_replication(None);
    let layout = Arc::clone(state.layouts.accepted().newest());
    for node in layout.nodes() {
        if state.table.get(node.id).is_some_and(|record| !record.is_committed()) {
            stage(state, node.id, |record, me| {
                record.intent.set(me, Intent::Stay);
                record.weight.set(me, node.weight);
                record.zone.set(me, Arc::clone(&node.zone));
            })?;
        }
    }
    Ok(())
}

fn finalize_upgrade(state: &mut MembershipState) -> Result<(), CommandError> {
    let version = upgrade::target(state.table.members(), |record| state.detector.is_up(record.node))?;
    state.persister.requested_version = version;
    Ok(())
}

/// Modifies the record of `node`. `modify` also receives this node's id, to use as the writer of LWW registers.
fn stage(
    state: &mut MembershipState,
    node: NodeId,
    modify: impl FnOnce(&mut MemberRecord, NodeId),
) -> Result<(), CommandError> {
    find(state, node)?;
    let me = state.table.local_id();
    state.table.update(node, |record| modify(record, me));
    Ok(())
}

/// Returns the record of a node that a command may refer to. A removed node counts only while it is still in a layout.
fn find(state: &MembershipState, node: NodeId) -> Result<&MemberRecord, CommandError> {
    match state.table.get(node) {
        Some(record) if !record.is_removed() || state.layouts.accepted().contains(node) => Ok(record),
        _ => Err(CommandError::NoSuchNode),
    }
}

fn check_in_layout(state: &MembershipState, node: NodeId) -> Result<(), CommandError> {
    let name = Arc::clone(&find(state, node)?.name);
    if state.layouts.accepted().newest().contains(node) { Ok(()) } else { Err(CommandError::NotInLayout { name }) }
}

fn check_down(state: &MembershipState, node: NodeId) -> Result<(), CommandError> {
    let name = Arc::clone(&find(state, node)?.name);
    if state.detector.is_up(node) { Err(CommandError::StillUp { name }) } else { Ok(()) }
}

/// Starts the changes that need no further command from an operator.
#[derive(Debug)]
pub(super) struct AutoCommit {
    /// Whether to commit joins even if members already store data.
    auto_join: bool,
    /// Whether changes are being batched or checked.
    is_scheduled: bool,
    /// The layout under which this node last reported that joins are waiting for an operator.
    waiting_joins_reported_for: Option<LayoutId>,
}

impl AutoCommit {
    pub(super) fn new(auto_join: bool) -> AutoCommit {
        AutoCommit { auto_join, is_scheduled: false, waiting_joins_reported_for: None }
    }

    /// Starts batching changes if this node is responsible for starting them.
    pub(super) fn schedule(&mut self, state: &MembershipState, env: &mut Env) {
        if self.is_scheduled {
            return;
        }
        let staged = changes_to_consider(state);
        let has_joins = staged.iter().any(|change| change.kind == ChangeKind::Join);
        let layout = &state.layouts.active().current;
        if self.next_nodes(state, staged).is_some() {
            self.is_scheduled = true;
            let nodes = u32::try_from(layout.nodes().len()).unwrap_or(u32::MAX);
            env.set_timer(BATCH_DELAY_PER_NODE.saturating_mul(nodes).min(MAX_BATCH_DELAY), Timer::AutoCommit);
        } else if has_joins && self.waiting_joins_reported_for != Some(layout.id()) {
            self.waiting_joins_reported_for = Some(layout.id());
            env.report(MembershipEvent::JoinNeedsCommit);
        }
    }

    /// Has the joins of the batch checked, or starts the change if there are none.
    pub(super) fn on_timer(&mut self, state: &mut MembershipState, env: &mut Env) {
        let staged = changes_to_consider(state);
        let is_automatic = |change: &&StagedChange| !change.is_committed && self.is_automatic_join(state, change);
        let joins: BTreeSet<NodeId> = staged.iter().filter(is_automatic).map(|change| change.node).collect();
        match self.next_nodes(state, staged) {
            Some(nodes) if !joins.is_empty() => {
                let base = state.layouts.accepted().newest();
                let loads = Planner::new(state).loads(base, &base.next(nodes, base.replication()));
                env.effects.push(Effect::CheckJoins { joins, loads });
            }
            _ => self.start(state, &joins),
        }
    }

    /// Starts the committed changes, and those of the `joins` that still need no operator.
    pub(super) fn start(&mut self, state: &mut MembershipState, joins: &BTreeSet<NodeId>) {
        self.is_scheduled = false;
        let mut staged = changes_to_consider(state);
        staged.retain(|change| change.kind != ChangeKind::Join || change.is_committed || joins.contains(&change.node));
        if let Some(nodes) = self.next_nodes(state, staged) {
            let replication = state.layouts.accepted().newest().replication();
            state.layouts.start_change(&state.table, nodes, replication);
            state.persister.request_broadcast();
        }
    }

    /// Returns the nodes of the next layout, if any of the `staged` changes may start without an operator.
    fn next_nodes(&self, state: &MembershipState, mut staged: Vec<StagedChange>) -> Option<Vec<LayoutNode>> {
        // Only a commit checks whether the data survives the loss of a node.
        let is_loss = |change: &StagedChange| {
            change.kind == ChangeKind::Replace { has_joined: true } || state.table.is_removed(change.node)
        };
        if staged.iter().any(|change| is_loss(change) && !change.is_committed) {
            return None;
        }
        staged.retain(|change| change.is_committed || self.is_automatic_join(state, change));
        if staged.is_empty() {
            return None;
        }
        let nodes = Planner::new(state).nodes_after(&staged);
        (nodes.len() >= state.layouts.accepted().current.replica_count()).then_some(nodes)
    }

    fn is_automatic_join(&self, state: &MembershipState, change: &StagedChange) -> bool {
        change.kind == ChangeKind::Join && !self.needs_operator(state, change.node)
    }

    fn needs_operator(&self, state: &MembershipState, joining: NodeId) -> bool {
        if state.table.get(joining).is_some_and(|record| record.intent.value == Intent::JoinCancelled) {
            return true;
        }
        !self.auto_join && state.table.iter().any(|record| record.has_data && !record.is_removed())
    }
}

/// Returns the staged changes if no change is in progress, all nodes of the layout are up, and this node has the lowest
/// id among them.
fn changes_to_consider(state: &MembershipState) -> Vec<StagedChange> {
    let layouts = state.layouts.accepted();
    let is_idle = state.persister.has_persisted() && layouts.pending.is_none() && state.layouts.is_up_to_date();
    let mut members = layouts.current.nodes().iter().map(|node| node.id).filter(|&node| !state.table.is_removed(node));
    if is_idle && members.next() == Some(state.table.local_id()) && members.all(|node| state.detector.is_up(node)) {
        Planner::new(state).staged()
    } else {
        Vec::new()
    }
}
