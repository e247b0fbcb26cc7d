//! A simulated operator who stages, commits and cancels layout changes, and repeats commands until they succeed.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_replication::membership::{AdminCommand, CommandError, CommandId};

use crate::assumptions::{may_resume_removed_nodes, min_w};
use crate::cluster::{Cluster, Env};
use crate::coverage::CoveragePoint;
use crate::event::{Event, FaultEnd, MembersEvent, NodeIndex, WorldEvent};

/// Interval at which the operator polls for the outcome of a command.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Number of polls without an outcome after which the operator assumes that the node has died, and repeats the command.
const MAX_POLLS: u32 = 20;

/// Number of attempts after which the operator accepts a rejection as final. Until then, the node may just be behind on
/// gossip.
const ATTEMPTS_BEFORE_GIVING_UP: u32 = 15;

/// Number of attempts after which the operator abandons a goal, unless the goal is needed to protect data.
const MAX_ATTEMPTS: u32 = 60;

/// While faults are injected, the operator tries to cancel one in this many commits.
const CANCEL_ONE_IN: u64 = 4;

/// While faults are injected, a spare node joins right after one in this many commits.
const JOIN_ONE_IN: u64 = 3;

/// The operator's state: a queue of goals, and the command in flight.
#[derive(Debug, Default)]
pub(super) struct Operator {
    goals: VecDeque<Goal>,
    /// The command in flight.
    pending: Option<PendingCommand>,
    attempts: u32,
    commands: u64,
    /// Whether the next poll is scheduled.
    is_poll_scheduled: bool,
    /// Whether changes are staged but not committed.
    must_commit: bool,
}

#[derive(Clone, Copy, Debug)]
struct PendingCommand {
    id: CommandId,
    goal: Goal,
    polls: u32,
}

/// What the operator sets out to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    Join(NodeIndex),
    Leave(NodeIndex),
    Remove(NodeIndex),
    /// Stages a removal again, after the members have lost the staged change.
    RemoveAgain(NodeIndex),
    /// Lets a new node take over this node's name. [`Goal::Rejoin`] follows.
    Replace(NodeIndex),
    /// Restarts the node on an empty disk.
    Rejoin(NodeIndex),
    Weight(NodeIndex, u32),
    Zone(NodeIndex, u32),
    Replicas(u8),
    Commit,
    /// Discards all staged changes, because they cannot be committed.
    Clear,
}

impl Operator {
    /// Schedules a goal after all others.
    pub(super) fn schedule(&mut self, goal: Goal) {
        self.goals.push_back(goal);
    }

    /// Schedules the removal of a node that will not come back.
    pub(super) fn remove(&mut self, index: NodeIndex) {
        self.drop_goals_for(index);
        self.goals.push_front(Goal::Remove(index));
    }

    /// Schedules the replacement of a node that has lost its disk.
    pub(super) fn replace(&mut self, index: NodeIndex) {
        self.drop_goals_for(index);
        self.goals.push_front(Goal::Replace(index));
    }

    /// Drops the goals that make no sense for a dead node.
    fn drop_goals_for(&mut self, index: NodeIndex) {
        self.goals.retain(|goal| match goal {
            Goal::Leave(node) | Goal::Weight(node, _) | Goal::Zone(node, _) => *node != index,
            _ => true,
        });
    }

    /// Whether a removal or a replacement is pending.
    pub(super) fn is_replacing(&self) -> bool {
        self.goals.iter().any(|goal| matches!(goal, Goal::Remove(_) | Goal::Replace(_) | Goal::Rejoin(_)))
    }

    pub(super) fn is_done(&self) -> bool {
        self.goals.is_empty() && !self.must_commit
    }

    /// Whether a node must stay down, because the operator is removing or replacing it.
    pub(super) fn must_stay_down(&self, index: NodeIndex) -> bool {
        self.goals.iter().any(|goal| [Goal::Remove(index), Goal::Replace(index), Goal::Rejoin(index)].contains(goal))
    }

    /// Schedules a random layout change.
    pub(super) fn stage_random_change(&mut self, cluster: &mut Cluster) {
        if self.goals.len() > 3 {
            return;
        }
        let members = healthy_members(cluster);
        if members.is_empty() {
            return;
        }
        let index = members[cluster.env.rng.index(members.len())];
        let view = cluster.nodes[index].view();
        let replication_factor = view.map_or(cluster.env.config.replication.n, |view| view.layout.replication().n);
        let (goal, fault) = match cluster.env.rng.below(10) {
            0..4 if has_spare(cluster) => (Goal::Join(cluster.add_node()), CoveragePoint::Join),
            4 | 5 if members.len() > replication_factor.into() => (Goal::Leave(index), CoveragePoint::Leave),
            6 | 7 => (Goal::Weight(index, cluster.env.rng.between(1, 4) as u32), CoveragePoint::Weight),
            8 => (Goal::Zone(index, cluster.env.rng.below(3) as u32), CoveragePoint::Zone),
            9 if members.len() >= min_w(&cluster.env.config).into() => {
                let n = cluster.env.rng.between(min_w(&cluster.env.config).into(), members.len().min(5) as u64) as u8;
                cluster.env.checker.model.replication_factors.insert(n);
                (Goal::Replicas(n), CoveragePoint::Replicas)
            }
            _ => return,
        };
        cluster.env.coverage.hit(fault);
        cluster.env.log(|_| format!("-- operator: {goal:?}"));
        self.schedule(goal);
        self.wake(&mut cluster.env);
    }

    /// Schedules the next poll, unless one is scheduled already.
    pub(super) fn wake(&mut self, env: &mut Env) {
        if !std::mem::replace(&mut self.is_poll_scheduled, true) {
            env.schedule(Duration::from_millis(1), Event::World(WorldEvent::Operate));
        }
    }

    /// Checks the outcome of the last command and issues the next one.
    pub(super) fn poll(&mut self, cluster: &mut Cluster) {
        self.is_poll_scheduled = false;
        self.check_outcome(cluster);
        if cluster.are_faults_permanent {
            return;
        }
        // A layout change that started earlier can override a staged removal or replacement, which must then be
        // committed again.
        self.must_commit |= !cluster.is_injecting_faults && (cluster.has_pending_removal() || cluster.has_lost_data());
        if self.pending.is_none() {
            self.next_command(cluster);
        }
        // So can a cancellation, for as long as the change is in progress. A node that is starting may resume one.
        let is_starting = cluster.nodes.iter().any(|node| node.is_running() && node.view().is_none());
        let may_be_cancelled = !cluster.is_injecting_faults && (is_starting || cluster.is_changing());
        if !self.is_done() || self.pending.is_some() || may_be_cancelled {
            self.is_poll_scheduled = true;
            cluster.env.schedule(POLL_INTERVAL, Event::World(WorldEvent::Operate));
        }
    }

    fn check_outcome(&mut self, cluster: &mut Cluster) {
        let Some(PendingCommand { id, goal, polls }) = &mut self.pending else { return };
        let outcome = cluster.env.command_results.remove(id);
        let goal = *goal;
        *polls += 1;
        match outcome {
            None if *polls < MAX_POLLS => {}
            None => self.pending = None,
            Some(outcome) => {
                self.pending = None;
                if let Err(error) = &outcome {
                    cluster.env.log(|_| format!("-- operator command rejected: {error}"));
                }
                self.on_outcome(goal, outcome, cluster);
            }
        }
    }

    fn on_outcome(&mut self, goal: Goal, outcome: Result<(), CommandError>, cluster: &mut Cluster) {
        match (goal, outcome) {
            (Goal::Commit, Ok(())) => {
                self.must_commit = false;
                if cluster.is_injecting_faults && has_spare(cluster) && cluster.env.rng.below(JOIN_ONE_IN) == 0 {
                    self.goals.push_back(Goal::Join(cluster.add_node()));
                }
            }
            // The node that knew of the removal has lost the staged change, or another change has overridden it.
            (
                Goal::Commit,
                Err(
                    CommandError::Unresponsive { .. }
                    | CommandError::StagedNodeDown { .. }
                    | CommandError::NothingStaged
                    | CommandError::ChangeInProgress { .. },
                ),
            ) if !cluster.is_injecting_faults && cluster.has_pending_removal() => {
                self.goals.extend(cluster.removed().map(Goal::RemoveAgain));
            }
            // The node may not have heard of the staged change yet.
            (Goal::Commit, Err(CommandError::NothingStaged)) => {
                self.attempts += 1;
                let has_work_left = cluster.has_pending_removal() || cluster.has_lost_data();
                let gives_up =
                    !cluster.is_injecting_faults && self.attempts > ATTEMPTS_BEFORE_GIVING_UP && !has_work_left;
                self.must_commit = !gives_up;
            }
            // Another node must join before this one can be removed.
            (Goal::Commit, Err(CommandError::TooFewNodes { .. })) if cluster.has_pending_removal() => {
                let index = cluster.add_node();
                self.goals.push_front(Goal::Join(index));
            }
            (Goal::Commit, Err(CommandError::TooFewNodes { .. })) => self.goals.push_front(Goal::Clear),
            // The node to remove was only paused, and the member that staged its removal has died.
            (Goal::Commit, Err(CommandError::StillUp { .. })) if self.attempts > ATTEMPTS_BEFORE_GIVING_UP => {
                self.goals.push_front(Goal::Clear);
            }
            // The node was leaving, so it needs no replacement.
            (Goal::Replace(index), Err(CommandError::NotInLayout { .. })) if cluster.is_in_layout(index) => {
                self.goals.retain(|other| *other != goal);
                self.goals.push_front(Goal::Remove(index));
            }
            // The node was only paused.
            (Goal::Remove(index), Err(CommandError::StillUp { .. })) if cluster.nodes[index].is_healthy() => {
                self.goals.retain(|other| *other != goal);
            }
            // The node was not in the layout yet, or the member that got the command has not heard of it.
            (
                Goal::Replace(index) | Goal::Remove(index),
                Err(CommandError::NoSuchNode | CommandError::NotInLayout { .. }),
            ) if !cluster.is_in_layout(index) && self.attempts > ATTEMPTS_BEFORE_GIVING_UP => {
                self.complete_goal(goal, cluster);
            }
            (_, Ok(())) => self.complete_goal(goal, cluster),
            (_, Err(_)) => self.count_attempt(goal),
        }
    }

    fn count_attempt(&mut self, goal: Goal) {
        self.attempts += 1;
        let protects_data = matches!(goal, Goal::Remove(_) | Goal::Replace(_) | Goal::Rejoin(_) | Goal::Commit);
        if self.attempts >= MAX_ATTEMPTS && !protects_data {
            self.attempts = 0;
            self.goals.retain(|other| *other != goal);
        }
    }

    fn complete_goal(&mut self, goal: Goal, cluster: &mut Cluster) {
        self.attempts = 0;
        // A commit is needed even after `Clear`, because nodes that rejoined with an empty disk stay staged.
        self.must_commit = true;
        self.goals.retain(|other| *other != goal);
        match goal {
            Goal::Remove(index) => {
                self.goals.retain(|other| ![Goal::Replace(index), Goal::Rejoin(index)].contains(other));
                cluster.nodes[index].is_removed = true;
                cluster.env.checker.model.nodes[index].is_removed = true;
                cluster.env.checker.model.changed_at = cluster.env.now;
                if cluster.nodes[index].paused.is_some() && may_resume_removed_nodes(&cluster.env.config) {
                    cluster.end_fault_after(200, 4_000, FaultEnd::Resume(index));
                } else {
                    // The node may have restarted meanwhile. The operator shuts it down.
                    cluster.kill(index, false);
                    cluster.env.checker.model.lose_disk(cluster.env.now, index);
                }
                cluster.env.coverage.hit(CoveragePoint::Remove);
            }
            Goal::Replace(index) => self.goals.push_front(Goal::Rejoin(index)),
            Goal::Rejoin(_) => cluster.env.coverage.hit(CoveragePoint::Replace),
            Goal::Clear => {
                for index in cluster.removed() {
                    self.goals.push_front(Goal::RemoveAgain(index));
                }
            }
            _ => {}
        }
    }

    fn next_command(&mut self, cluster: &mut Cluster) {
        let Some(goal) = self.goals.front().copied() else {
            if self.must_commit {
                self.send_command(Goal::Commit, AdminCommand::Commit, cluster);
            }
            return;
        };
        let id = |index: NodeIndex| cluster.env.endpoints[index].id;
        let command = match goal {
            Goal::Join(index) | Goal::Rejoin(index) => return self.join(index, goal, cluster),
            Goal::Leave(index) => AdminCommand::Leave(id(index)),
            Goal::Remove(index) | Goal::RemoveAgain(index) => AdminCommand::Remove(id(index)),
            Goal::Replace(index) => AdminCommand::Replace { node: id(index), by: None },
            Goal::Weight(index, weight) => AdminCommand::Weight(id(index), weight),
            Goal::Zone(index, zone) => AdminCommand::Zone(id(index), format!("z{zone}").into()),
            Goal::Replicas(n) => {
                let replication = cluster.env.config.replication_with(n);
                AdminCommand::Replicas { n, r: Some(replication.r), w: Some(replication.w) }
            }
            Goal::Commit => AdminCommand::Commit,
            Goal::Clear => AdminCommand::Clear,
        };
        self.send_command(goal, command, cluster);
    }

    /// Sends a command to a random member.
    fn send_command(&mut self, goal: Goal, command: AdminCommand, cluster: &mut Cluster) {
        let Some(member) = random_member(cluster, None) else { return };
        self.commands += 1;
        let id = CommandId(self.commands);
        let pid = cluster.env.endpoints[member].pid.expect("the member is running");
        cluster.env.log(|_| format!("-- operator command at n{member}: {command:?}"));
        cluster.env.schedule(Duration::from_millis(1), Event::Members(member, pid, MembersEvent::Command(id, command)));
        self.pending = Some(PendingCommand { id, goal, polls: 0 });
        if goal == Goal::Commit && cluster.is_injecting_faults && cluster.env.rng.below(CANCEL_ONE_IN) == 0 {
            self.cancel_soon(cluster);
        }
    }

    /// Sends a cancellation without waiting for its outcome. The delay varies widely, so that it meets every step.
    fn cancel_soon(&mut self, cluster: &mut Cluster) {
        let Some(member) = random_member(cluster, None) else { return };
        let max_ms = 16 << cluster.env.rng.below(7);
        let delay = Duration::from_millis(cluster.env.rng.between(2, max_ms));
        self.cancel_at(member, delay, cluster);
    }

    /// Cuts off a node that has joined during a layout change, and sends it a cancellation. The change does not wait
    /// for that node, so it may finish meanwhile.
    fn cancel_at_outsider(&mut self, index: NodeIndex, cluster: &mut Cluster) {
        let others = (0..cluster.nodes.len()).filter(|other| *other != index);
        let links: Vec<_> = others.flat_map(|other| [(index, other), (other, index)]).collect();
        cluster.start_fault(index, CoveragePoint::Isolated);
        cluster.env.network.cut.extend(&links);
        cluster.end_fault_after(1_000, 4_000, FaultEnd::Reconnect(links));
        self.cancel_at(index, Duration::from_millis(1), cluster);
    }

    /// Sends a member a cancellation after `delay`.
    pub(super) fn cancel_at(&mut self, member: NodeIndex, delay: Duration, cluster: &mut Cluster) {
        self.commands += 1;
        let command = MembersEvent::Command(CommandId(self.commands), AdminCommand::Cancel);
        let pid = cluster.env.endpoints[member].pid.expect("the member is running");
        cluster.env.log(|_| format!("-- operator command at n{member} in {delay:?}: Cancel"));
        cluster.env.schedule(delay, Event::Members(member, pid, command));
    }

    /// Joins a node through a random member and starts it.
    fn join(&mut self, index: NodeIndex, goal: Goal, cluster: &mut Cluster) {
        let member = random_member(cluster, Some(index));
        let state = member.and_then(|member| cluster.nodes[member].cluster_state());
        let Some(state) = state else { return self.count_attempt(goal) };
        if cluster.nodes[index].is_running() {
            return self.count_attempt(goal);
        }
        let is_outsider = goal == Goal::Join(index) && state.pending.is_some();
        if cluster.nodes[index].join(state).is_none() {
            if goal == Goal::Rejoin(index) && cluster.is_in_layout(index) {
                // The node was not in the layout when the members accepted its replacement, but has been added since.
                self.goals.push_front(Goal::Replace(index));
            } else if goal == Goal::Rejoin(index) && self.attempts > ATTEMPTS_BEFORE_GIVING_UP {
                // The node was leaving, so it needs no replacement.
                self.goals.retain(|other| *other != goal);
                return self.goals.push_front(Goal::Remove(index));
            }
            return self.count_attempt(goal);
        }
        self.complete_goal(goal, cluster);
        if !cluster.start(index) {
            self.replace(index);
        } else if is_outsider && cluster.is_injecting_faults && cluster.env.rng.per_mille(500) {
            self.cancel_at_outsider(index, cluster);
        }
    }
}

fn has_spare(cluster: &Cluster) -> bool {
    cluster.nodes.len() < cluster.env.config.nodes + cluster.env.config.spares
}

fn healthy_members(cluster: &Cluster) -> Vec<NodeIndex> {
    cluster.members().into_iter().filter(|index| cluster.nodes[*index].is_healthy()).collect()
}

/// Picks a random healthy member other than `except`.
fn random_member(cluster: &mut Cluster, except: Option<NodeIndex>) -> Option<NodeIndex> {
    let mut members = healthy_members(cluster);
    members.retain(|index| Some(*index) != except);
    (!members.is_empty()).then(|| members[cluster.env.rng.index(members.len())])
}
