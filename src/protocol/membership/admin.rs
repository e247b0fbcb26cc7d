//! Executes admin commands, which stage and commit topology changes. While no member stores data, or with `auto_join`,
//! the member with the lowest id also commits joins automatically.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::limits::{MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::quorum::format_quorum;
use sloop_wire::ring::LayoutId;
use sloop_wire::types::NodeId;

use super::command::{AdminCommand, CommandError, CommandId};
use super::io::{Effect, MembershipEvent};
use super::member_table::{Intent, MemberRecord, MemberState};
use super::plan::{Planner, staged_removals};
use super::state::MembershipState;
use super::timers::{Env, Timer};
use crate::ring::ReplicationConfig;

/// How long joins are batched before an automatic commit, per node in the layout. One layout for several joins saves
/// work, because each change has three barriers across all nodes.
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
        AdminCommand::Commit => commit(state),
        AdminCommand::Clear => clear(state),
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

/// Starts a layout change with all staged changes. If a layout change is already in progress, this only removes the
/// nodes that block it.
fn commit(state: &mut MembershipState) -> Result<(), CommandError> {
    let planner = Planner::new(state);
    let staged = planner.staged();
    if let Some(pending) = state.layouts.accepted().pending_id() {
        let blocking = planner.blocking_removals(&staged);
        if blocking.is_empty() {
            return Err(CommandError::ChangeInProgress { pending });
        }
        planner.check_data_survives(&blocking)?;
        planner.check_change_can_finish(&blocking)?;
        state.table.set_state(&Vec::from_iter(blocking), MemberState::Removed);
        return Ok(());
    }
    let nodes = planner.next_nodes();
    let replication = planner.next_replication();
    planner.check_commit(&staged, &nodes)?;
    state.table.set_state(&Vec::from_iter(staged_removals(&staged)), MemberState::Removed);
    state.layouts.start_change(&state.table, nodes, replication);
    Ok(())
}

/// Discards the changes that operators have staged for the cluster and for the nodes of the newest layout.
fn clear(state: &mut MembershipState) -> Result<(), CommandError> {
    state.table.stage_replication(None);
    let layout = Arc::clone(state.layouts.accepted().newest());
    for node in layout.nodes() {
        if state.table.get(node.id).is_some() {
            stage(state, node.id, |record, me| {
                record.intent.set(me, Intent::Stay);
                record.weight.set(me, node.weight);
                record.zone.set(me, Arc::clone(&node.zone));
            })?;
        }
    }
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

/// Commits joins without an operator.
#[derive(Debug)]
pub(super) struct AutoCommit {
    /// Whether to commit joins even if members already store data.
    auto_join: bool,
    is_scheduled: bool,
    /// The layout under which this node last reported that joins are waiting for an operator.
    waiting_joins_reported_for: Option<LayoutId>,
}

impl AutoCommit {
    pub(super) fn new(auto_join: bool) -> AutoCommit {
        AutoCommit { auto_join, is_scheduled: false, waiting_joins_reported_for: None }
    }

    /// Starts batching joins if this node is responsible for committing them.
    pub(super) fn schedule(&mut self, state: &MembershipState, env: &mut Env) {
        if self.is_scheduled || !has_joins_to_commit(state) {
            return;
        }
        let layout = &state.layouts.active().current;
        if !self.needs_operator(state) {
            self.is_scheduled = true;
            let nodes = u32::try_from(layout.nodes().len()).unwrap_or(u32::MAX);
            env.set_timer(BATCH_DELAY_PER_NODE.saturating_mul(nodes).min(MAX_BATCH_DELAY), Timer::AutoCommit);
        } else if self.waiting_joins_reported_for != Some(layout.id()) {
            self.waiting_joins_reported_for = Some(layout.id());
            env.report(MembershipEvent::JoinNeedsCommit);
        }
    }

    pub(super) fn on_timer(&mut self, state: &mut MembershipState) {
        self.is_scheduled = false;
        if has_joins_to_commit(state) && !self.needs_operator(state) {
            let nodes = Planner::new(state).nodes_with_joins_only();
            let replication = state.layouts.accepted().newest().replication();
            state.layouts.start_change(&state.table, nodes, replication);
            state.persister.request_broadcast();
        }
    }

    fn needs_operator(&self, state: &MembershipState) -> bool {
        !self.auto_join && state.table.iter().any(|record| record.has_data && !record.is_removed())
    }
}

/// Whether a node is waiting to join, no change is in progress, all nodes of the layout are up, and this node has the
/// lowest id among them.
fn has_joins_to_commit(state: &MembershipState) -> bool {
    let planner = Planner::new(state);
    let is_idle = state.layouts.accepted().pending.is_none() && state.layouts.is_up_to_date();
    if !state.persister.has_persisted() || !is_idle || !state.table.iter().any(|record| planner.is_joining(record)) {
        return false;
    }
    let participants = state.layouts.participants(&state.table);
    participants.first() == Some(&state.table.local_id()) && participants.iter().all(|&node| state.detector.is_up(node))
}
