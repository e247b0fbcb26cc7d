//! The operator of a cluster: stages changes, commits them, and repeats an order until it is done.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_protocol::membership::{AdminCommand, CommandError, CommandId};

use crate::cluster::{Cluster, Env};
use crate::coverage::Point;
use crate::event::{Event, FaultEnd, MembersEvent, NodeIndex, WorldEvent};

/// Time between two checks of an order's outcome.
const POLL: Duration = Duration::from_millis(200);

/// After this many checks without an outcome, the operator repeats the order: the node that got it has probably died.
const LOST_AFTER: u32 = 20;

/// The operator accepts a refusal after this many tries. Before, the node may just not know of the latest change.
const ACCEPTED_AFTER: u32 = 15;

/// The operator gives up a goal after this many tries, unless data depends on it.
const TRIES: u32 = 60;

/// The operator of a cluster, and its goals.
#[derive(Debug, Default)]
pub(super) struct Operator {
    goals: VecDeque<Goal>,
    /// The order that has no outcome yet.
    sent: Option<Sent>,
    tries: u32,
    orders: u64,
    /// The next check is scheduled.
    is_busy: bool,
    /// Something is staged and not committed.
    must_commit: bool,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    id: CommandId,
    goal: Goal,
    checks: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    Join(NodeIndex),
    Leave(NodeIndex),
    Remove(NodeIndex),
    /// The node was removed before, and the members have lost that order.
    RemoveAgain(NodeIndex),
    /// The members accept a new node under the name of this one. [`Goal::Rejoin`] follows.
    Replace(NodeIndex),
    /// The node starts again on an empty disk.
    Rejoin(NodeIndex),
    Weight(NodeIndex, u32),
    Zone(NodeIndex, u32),
    Commit,
    /// The members forget all staged changes, because they cannot be committed.
    Clear,
}

impl Operator {
    /// Orders the removal of a node that will not come back.
    pub(super) fn remove(&mut self, at: NodeIndex) {
        self.forget(at);
        self.goals.push_front(Goal::Remove(at));
    }

    /// Orders the replacement of a node that has lost its disk.
    pub(super) fn replace(&mut self, at: NodeIndex) {
        self.forget(at);
        self.goals.push_front(Goal::Replace(at));
    }

    /// Drops the goals that make no sense for a dead node.
    fn forget(&mut self, at: NodeIndex) {
        let is_of =
            |goal: &Goal| matches!(goal, Goal::Leave(of) | Goal::Weight(of, _) | Goal::Zone(of, _) if *of == at);
        self.goals.retain(|goal| !is_of(goal));
    }

    /// Whether the operator removes or replaces a node.
    pub(super) fn is_replacing(&self) -> bool {
        self.goals.iter().any(|goal| matches!(goal, Goal::Remove(_) | Goal::Replace(_) | Goal::Rejoin(_)))
    }

    pub(super) fn is_done(&self) -> bool {
        self.goals.is_empty() && !self.must_commit
    }

    /// Whether a node must stay down, because the operator removes or replaces it.
    pub(super) fn keeps_down(&self, at: NodeIndex) -> bool {
        self.goals.iter().any(|goal| [Goal::Remove(at), Goal::Replace(at), Goal::Rejoin(at)].contains(goal))
    }

    /// The operator decides to change something.
    pub(super) fn stage_something(&mut self, cluster: &mut Cluster) {
        if 3 < self.goals.len() {
            return;
        }
        let members = well_members(cluster);
        if members.is_empty() {
            return;
        }
        let at = members[cluster.env.random.index(members.len())];
        let copies = usize::from(cluster.env.config.wanted.n);
        let nodes_max = cluster.env.config.nodes + cluster.env.config.spares;
        let (goal, fault) = match cluster.env.random.below(10) {
            0..4 if cluster.nodes.len() < nodes_max => (Goal::Join(cluster.add()), Point::Join),
            4 | 5 if copies < members.len() => (Goal::Leave(at), Point::Leave),
            6 | 7 => (Goal::Weight(at, cluster.env.random.between(1, 4) as u32), Point::Weight),
            8 => (Goal::Zone(at, cluster.env.random.below(3) as u32), Point::Zone),
            _ => return,
        };
        cluster.env.coverage.hit(fault);
        cluster.env.note(|_| format!("-- operator: {goal:?}"));
        self.goals.push_back(goal);
        self.wake(&mut cluster.env);
    }

    /// The operator starts to work on its goals, unless it already does.
    pub(super) fn wake(&mut self, env: &mut Env) {
        if !std::mem::replace(&mut self.is_busy, true) {
            env.after(Duration::from_millis(1), Event::World(WorldEvent::Operate));
        }
    }

    /// Checks the outcome of the last order, and gives the next one.
    pub(super) fn operate(&mut self, cluster: &mut Cluster) {
        self.is_busy = false;
        self.check_outcome(cluster);
        // A change that began earlier can win over a staged removal or replacement: then it has to be committed again.
        self.must_commit |= !cluster.has_schedule && (cluster.has_removed() || cluster.has_lost_data());
        if self.sent.is_none() {
            self.next_order(cluster);
        }
        if !self.is_done() || self.sent.is_some() {
            self.is_busy = true;
            cluster.env.after(POLL, Event::World(WorldEvent::Operate));
        }
    }

    fn check_outcome(&mut self, cluster: &mut Cluster) {
        let Some(Sent { id, goal, checks }) = &mut self.sent else { return };
        let (outcome, goal) = (cluster.env.ordered.remove(id), *goal);
        *checks += 1;
        match outcome {
            None if *checks < LOST_AFTER => {}
            None => self.sent = None,
            Some(outcome) => {
                self.sent = None;
                if let Err(why) = &outcome {
                    cluster.env.note(|_| format!("-- operator is refused: {why}"));
                }
                self.on_outcome(goal, outcome, cluster);
            }
        }
    }

    fn on_outcome(&mut self, goal: Goal, outcome: Result<(), CommandError>, cluster: &mut Cluster) {
        match (goal, outcome) {
            (Goal::Commit, Ok(())) => self.must_commit = false,
            // The node that knew of the removal has lost it, or another staged change has won.
            (
                Goal::Commit,
                Err(
                    CommandError::Unresponsive { .. }
                    | CommandError::NothingStaged
                    | CommandError::ChangeInProgress { .. },
                ),
            ) if !cluster.has_schedule && cluster.has_removed() => {
                self.goals.extend(cluster.removed().map(Goal::RemoveAgain));
            }
            // The node may not have heard of the staged change yet.
            (Goal::Commit, Err(CommandError::NothingStaged)) => {
                self.tries += 1;
                let is_left = cluster.has_removed() || cluster.has_lost_data();
                let is_sure = !cluster.has_schedule && ACCEPTED_AFTER < self.tries && !is_left;
                self.must_commit = !is_sure;
            }
            // Another node must join before this one can go.
            (Goal::Commit, Err(CommandError::TooFewNodes { .. })) if cluster.has_removed() => {
                let at = cluster.add();
                self.goals.push_front(Goal::Join(at));
            }
            (Goal::Commit, Err(CommandError::TooFewNodes { .. })) => self.goals.push_front(Goal::Clear),
            // The node to remove was only paused, and the member that staged its removal has died.
            (Goal::Commit, Err(CommandError::StillUp { .. })) if ACCEPTED_AFTER < self.tries => {
                self.goals.push_front(Goal::Clear);
            }
            // The node was leaving, so it needs no replacement.
            (Goal::Replace(at), Err(CommandError::NotInLayout { .. })) if cluster.is_placed(at) => {
                self.goals.retain(|other| *other != goal);
                self.goals.push_front(Goal::Remove(at));
            }
            // The node was only paused.
            (Goal::Remove(at), Err(CommandError::StillUp { .. })) if cluster.nodes[at].is_well() => {
                self.goals.retain(|other| *other != goal);
            }
            // The node had no place yet, or the member that got the order has not heard of it.
            (
                Goal::Replace(at) | Goal::Remove(at),
                Err(CommandError::NoSuchNode | CommandError::NotInLayout { .. }),
            ) if !cluster.is_placed(at) && ACCEPTED_AFTER < self.tries => {
                self.done(goal, cluster);
            }
            (_, Ok(())) => self.done(goal, cluster),
            (_, Err(_)) => self.count_try(goal),
        }
    }

    fn count_try(&mut self, goal: Goal) {
        self.tries += 1;
        let protects_data = matches!(goal, Goal::Remove(_) | Goal::Replace(_) | Goal::Rejoin(_) | Goal::Commit);
        if TRIES <= self.tries && !protects_data {
            self.tries = 0;
            self.goals.retain(|other| *other != goal);
        }
    }

    fn done(&mut self, goal: Goal, cluster: &mut Cluster) {
        self.tries = 0;
        // Also after `Clear`: nodes that came back on an empty disk stay staged.
        self.must_commit = true;
        self.goals.retain(|other| *other != goal);
        match goal {
            Goal::Remove(at) => {
                self.goals.retain(|other| ![Goal::Replace(at), Goal::Rejoin(at)].contains(other));
                cluster.nodes[at].is_gone = true;
                cluster.env.checker.model.nodes[at].is_removed = true;
                if cluster.nodes[at].paused.is_some() {
                    cluster.end_fault_after(200, 4_000, FaultEnd::Resume(at));
                } else {
                    // The node may have restarted meanwhile. The operator shuts it down.
                    cluster.end(at, false);
                    cluster.env.checker.model.lose_disk(cluster.env.now, at);
                }
                cluster.env.coverage.hit(Point::Remove);
            }
            Goal::Replace(at) => self.goals.push_front(Goal::Rejoin(at)),
            Goal::Rejoin(_) => cluster.env.coverage.hit(Point::Replace),
            Goal::Clear => cluster.removed().for_each(|at| self.goals.push_front(Goal::RemoveAgain(at))),
            _ => {}
        }
    }

    fn next_order(&mut self, cluster: &mut Cluster) {
        let Some(goal) = self.goals.front().copied() else {
            if self.must_commit {
                self.order(Goal::Commit, AdminCommand::Commit, cluster);
            }
            return;
        };
        let id = |at: NodeIndex| cluster.env.endpoints[at].id;
        let order = match goal {
            Goal::Join(at) | Goal::Rejoin(at) => return self.let_join(at, goal, cluster),
            Goal::Leave(at) => AdminCommand::Leave(id(at)),
            Goal::Remove(at) | Goal::RemoveAgain(at) => AdminCommand::Remove(id(at)),
            Goal::Replace(at) => AdminCommand::Replace { node: id(at), by: None },
            Goal::Weight(at, weight) => AdminCommand::Weight(id(at), weight),
            Goal::Zone(at, zone) => AdminCommand::Zone(id(at), format!("z{zone}").into()),
            Goal::Commit => AdminCommand::Commit,
            Goal::Clear => AdminCommand::Clear,
        };
        self.order(goal, order, cluster);
    }

    /// Gives an order to some member.
    fn order(&mut self, goal: Goal, order: AdminCommand, cluster: &mut Cluster) {
        let Some(member) = some_member(cluster, None) else { return };
        self.orders += 1;
        let id = CommandId(self.orders);
        let pid = cluster.env.endpoints[member].pid.expect("the member runs");
        cluster.env.note(|_| format!("-- operator tells n{member}: {order:?}"));
        cluster.env.after(Duration::from_millis(1), Event::Members(member, pid, MembersEvent::Order(id, order)));
        self.sent = Some(Sent { id, goal, checks: 0 });
    }

    /// A node asks a member for a place, and starts.
    fn let_join(&mut self, at: NodeIndex, goal: Goal, cluster: &mut Cluster) {
        let member = some_member(cluster, Some(at));
        let known = member.and_then(|member| cluster.nodes[member].knowledge());
        let Some(known) = known.filter(|_| !cluster.nodes[at].is_alive()) else {
            return self.count_try(goal);
        };
        if cluster.nodes[at].join(known).is_none() {
            if goal == Goal::Rejoin(at) && cluster.is_placed(at) {
                // The node had no place when the members accepted its replacement, and has got one since.
                self.goals.push_front(Goal::Replace(at));
            } else if goal == Goal::Rejoin(at) && ACCEPTED_AFTER < self.tries {
                // The node was leaving, so it needs no replacement.
                self.goals.retain(|other| *other != goal);
                return self.goals.push_front(Goal::Remove(at));
            }
            return self.count_try(goal);
        }
        self.done(goal, cluster);
        if !cluster.start(at) {
            self.replace(at);
        }
    }
}

fn well_members(cluster: &Cluster) -> Vec<NodeIndex> {
    cluster.members().into_iter().filter(|at| cluster.nodes[*at].is_well()).collect()
}

/// Some member that is well, except this one.
fn some_member(cluster: &mut Cluster, except: Option<NodeIndex>) -> Option<NodeIndex> {
    let mut members = well_members(cluster);
    members.retain(|at| Some(*at) != except);
    (!members.is_empty()).then(|| members[cluster.env.random.index(members.len())])
}
