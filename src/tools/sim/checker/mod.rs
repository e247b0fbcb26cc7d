//! Checks a run in two ways. The history of its clients goes to `sloop-checker`, which decides whether the guarantees
//! hold. The invariants watch the nodes through a model, and find some bugs before any client could.

pub(crate) mod counter;
mod history;
pub(crate) mod calls;
pub(crate) mod model;
pub(crate) mod observation;
mod invariants;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::io::{Append, Mutation};
use sloop_replication::ring::View;
use sloop_wire::message::{Outcome, Reply, Request};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Dot, Instant, Key};

use self::history::{Exchange, History};
pub(crate) use self::invariants::claims::HTTP_ID_PREFIX;
use self::invariants::{Invariants, Keys};
use self::model::{Model, Proposal, Rank};
pub(crate) use self::model::{PartitionAccess, RecoveredState, Vote};
use self::observation::Failure;
pub use self::observation::Violation;
pub(crate) use self::observation::{FeedEvent, Observation, QuiescentState};
use crate::assumptions;
use crate::coverage::Coverage;
use crate::event::{CallId, NodeIndex};
use crate::run_config::RunConfig;

/// Whether a reply to a retry says that the write has since been superseded. Such a reply contains no version.
fn is_superseded(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(Reply::Write(written)) if written.dot == Dot::NONE)
}

/// The history, and the model with the invariants that are checked against it.
pub(super) struct Checker {
    pub history: History,
    pub model: Model,
    invariants: Invariants,
    /// The first guarantee that was violated.
    pub violation: Option<Violation>,
}

impl Checker {
    pub(super) fn new(config: &RunConfig) -> Checker {
        let model = Model::new(config);
        let mut history = History::new(model.ring, assumptions::clock_error(config));
        history.timeline.tombstone_grace = config.tombstone_grace;
        Checker { history, model, invariants: invariants::all(), violation: None }
    }

    /// Records that a node's clock has jumped or drifts. Leases are guaranteed only while such nodes are a minority.
    pub(super) fn on_wrong_clock(&mut self, node: NodeIndex) {
        self.model.wrong_clocks.insert(node);
        let mut views = self.model.nodes.iter().filter_map(|node| node.view.as_deref());
        if !views.all(|view| self.model.guarantees_leases(view)) {
            self.stop_checking_leases();
        }
    }

    fn stop_checking_leases(&mut self) {
        self.model.may_shorten_leases = true;
        self.history.timeline.lease_error = Duration::MAX;
    }

    /// Records that a suspend stops both clocks of a node.
    pub(super) fn on_stopped_wall_clock(&mut self, node: NodeIndex) {
        self.model.stopped_wall_clocks.insert(node);
        self.on_wrong_clock(node);
    }

    /// Passes an observation to the invariants, without changing the model.
    pub(super) fn observe(&mut self, now: Instant, observation: &Observation<'_>) {
        if self.violation.is_some() {
            return;
        }
        let kind = observation.key().map(|key| if key.is_linearizable() { Keys::Linearizable } else { Keys::Ordinary });
        for (name, keys, invariant) in &mut self.invariants {
            if *keys != Keys::All && kind.is_some_and(|kind| kind != *keys) {
                continue;
            }
            if let Err(Failure { message, key }) = invariant.observe(&self.model, now, observation) {
                self.violation = Some(Violation { invariant: name, message, key, at: now });
                return;
            }
        }
    }

    /// Returns false for the consumer of changes, which keeps asking any node while other requests have to succeed,
    /// and for claims, which no client sees.
    fn is_in_history(&self, caller: CallId, request: &Request) -> bool {
        (self.model.config.change_retention.is_none() || caller.client != self.model.config.consumer())
            && !request.key().is_some_and(Key::is_claim)
    }

    pub(super) fn on_invoked(&mut self, now: Instant, caller: CallId, node: NodeIndex, request: &Request) {
        let call = self.model.start_call(now, node, request);
        if self.is_in_history(caller, request) {
            self.history.on_invoked(now, caller, request);
        }
        self.model.calls.insert(caller, call);
    }

    /// Records that a node has received a request. `time_left` is the time until the request's deadline, or `None` if
    /// the deadline has passed.
    pub(super) fn on_arrived(
        &mut self,
        now: Instant,
        caller: CallId,
        (node, core): (NodeIndex, CoreId),
        time_left: Option<Duration>,
    ) {
        let Some(call) = self.model.calls.get_mut(&caller) else { return };
        call.node = node;
        call.deadline = Some(now + time_left.unwrap_or_default());
        let call = call.clone();
        self.observe(now, &Observation::Arrived { caller, core, call: &call, is_started: time_left.is_some() });
    }

    pub(super) fn on_reply(&mut self, now: Instant, caller: CallId, outcome: &Outcome) {
        let Some(call) = self.model.calls.get(&caller).cloned() else { return };
        if !is_superseded(outcome) {
            self.observe(now, &Observation::Replied { call: &call, outcome });
        }
    }

    /// Records that a client has received a reply, or has given up on it.
    pub(super) fn on_received(&mut self, now: Instant, caller: CallId, outcome: Option<&Outcome>) {
        let Some(call) = self.model.calls.remove(&caller) else { return };
        let region = self.model.region_of(&call);
        let exchange = Exchange { caller, request: &call.request, region, started_at: call.started_at, outcome };
        if self.is_in_history(caller, &call.request)
            && let Err(Failure { message, key }) = self.history.on_received(now, &exchange)
        {
            self.violation.get_or_insert(Violation { invariant: "reply", message, key, at: now });
        }
        if outcome.is_some_and(is_superseded) {
            self.observe(now, &Observation::Superseded { call: &call });
        } else {
            self.observe(now, &Observation::Received { call: &call, outcome });
            self.model.on_received(now, &call, outcome);
        }
    }

    /// Checks everything that the clients have seen so far.
    pub(super) fn check_history(&mut self, now: Instant) {
        let Some(sloop_checker::Violation { key, kind, mut message, operations }) = self.history.check() else {
            return;
        };
        for operation in &operations {
            message += &format!("\n  {operation}");
        }
        let at = operations.last().map_or(now, |last| now.min(Instant(last.end.0)));
        if self.violation.as_ref().is_none_or(|violation| at < violation.at) {
            self.violation = Some(Violation { invariant: kind.name(), message, key: Some(key), at });
        }
    }

    /// Records that a shard with this view has appended to its log.
    pub(super) fn on_append(&mut self, now: Instant, node: NodeIndex, view: &View, append: &Append) {
        let mut is_new = false;
        match &append.mutation {
            Mutation::Merge { incoming, .. } if append.key.is_linearizable() => {
                is_new = self.model.on_register_appended(now, (node, view), &append.key, incoming);
            }
            Mutation::Merge { incoming, .. } => {
                let dots = &mut self.model.key(&append.key).dots;
                for version in incoming.as_slice() {
                    is_new |= dots.insert(version.dot);
                }
            }
            Mutation::Remove { .. } => self.model.on_purge(node, view, &append.key),
            _ => {}
        }
        self.observe(now, &Observation::Appended { node, append, view, is_new });
    }

    pub(super) fn on_durable(&mut self, now: Instant, node: NodeIndex, append: &Append) {
        self.observe(now, &Observation::Durable { node, append });
        self.model.on_durable(node, append);
        // Other nodes vote by responding to an accept request. Merely storing a register is not a vote.
        if let Mutation::Merge { incoming, .. } = &append.mutation
            && let Some(rank) = incoming.rank()
            && self.on_stored(node, &append.key, rank).proposer == node
        {
            self.on_accepted(now, node, &append.key, rank);
        }
    }

    /// Records that a node has durably stored a register, and returns its proposal.
    fn on_stored(&mut self, node: NodeIndex, key: &Key, rank: Rank) -> &Proposal {
        let id = self.model.nodes[node].id;
        let proposal = self.model.key(key).register.proposals.get_mut(&rank).expect("it was appended");
        proposal.stored_by.insert(id);
        proposal
    }

    pub(super) fn on_vote(&mut self, now: Instant, node: NodeIndex, vote: &Vote) {
        self.observe(now, &Observation::Voted { node, vote });
        if let Some(dot) = vote.dot {
            self.on_accepted(now, node, &vote.key, (vote.ballot, dot));
        }
    }

    fn on_accepted(&mut self, now: Instant, node: NodeIndex, key: &Key, rank: Rank) {
        if self.model.on_accepted(now, node, key, rank) {
            self.observe(now, &Observation::Chosen { key, rank });
        }
    }

    pub(super) fn on_view_change(&mut self, now: Instant, node: NodeIndex, view: &Arc<View>) {
        self.observe(now, &Observation::ViewChanged { node, view });
        self.model.set_view(node, now, view);
        if !self.model.guarantees_leases(view) {
            self.stop_checking_leases();
        }
    }

    pub(super) fn on_restart(&mut self, now: Instant, node: NodeIndex, recovered: &RecoveredState) {
        self.observe(now, &Observation::Restarted { node, recovered });
        self.model.restart(node, now, recovered);
        // The WAL may have records whose write had not completed before the crash.
        for (key, versions) in &recovered.data {
            if let Some(rank) = versions.rank() {
                self.on_stored(node, key, rank);
            }
        }
    }

    /// Records that a scrub has corrected a partition's Merkle tree, unless the partition is suspended. The engine then
    /// keeps the old tree until the partition resumes with a new one.
    pub(super) fn on_scrubbed(&mut self, node: NodeIndex, partition: Partition) {
        let node_model = &mut self.model.nodes[node];
        if !node_model.suspended.contains(&partition) {
            node_model.corrupt_tree.take_if(|corrupt| *corrupt == partition);
        }
    }

    pub(super) fn on_suspended(&mut self, now: Instant, node: NodeIndex, partition: Partition) {
        self.model.record_fault(now, node);
        self.model.nodes[node].suspended.insert(partition);
        self.model.nodes[node].interrupted_at = now;
    }

    pub(super) fn on_resumed(&mut self, now: Instant, node: NodeIndex, partition: Partition) {
        self.model.record_fault(now, node);
        self.model.nodes[node].suspended.remove(&partition);
        self.model.nodes[node].corrupt_tree.take_if(|corrupt| *corrupt == partition);
    }

    /// Records that a suspended partition has lost these keys, and is now being restored.
    pub(super) fn on_rebuilt(&mut self, now: Instant, node: NodeIndex, partition: Partition, lost: &BTreeSet<Key>) {
        self.observe(now, &Observation::Rebuilt { node, lost });
        let node_model = &mut self.model.nodes[node];
        for key in lost {
            node_model.drop_key(key);
        }
        node_model.lost_data_at = now;
        node_model.rebuilt_at = now;
        node_model.missing.insert(partition);
    }

    pub(super) fn on_exit(&mut self, now: Instant, node: NodeIndex) {
        self.model.record_fault(now, node);
        let node_model = &mut self.model.nodes[node];
        node_model.interrupted_at = now;
        node_model.is_alive = false;
        node_model.is_paused = false;
        node_model.suspended.clear();
    }

    pub(super) fn on_quiescent(&mut self, now: Instant, quiescent: &QuiescentState) {
        self.observe(now, &Observation::Quiescent(quiescent));
    }

    /// Counts how much the invariants have checked.
    pub(super) fn record_coverage(&self, coverage: &mut Coverage) {
        self.history.record_coverage(coverage);
        for (_, _, invariant) in &self.invariants {
            invariant.record_coverage(&self.model, coverage);
        }
    }

    /// Reports a violation that was detected outside the invariants.
    pub(super) fn report(&mut self, now: Instant, invariant: &'static str, message: String) {
        self.violation.get_or_insert(Violation { invariant, message, key: None, at: now });
    }
}
