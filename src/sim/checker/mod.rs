//! The checker observes everything that happens in a run, maintains the model, and passes each observation to the
//! invariants.

mod history;
pub(crate) mod model;
pub(crate) mod observation;
mod invariants;

use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::io::{Append, Mutation};
use sloop_protocol::ring::View;
use sloop_wire::message::{Outcome, Reply, Request};
use sloop_wire::types::{CoreId, Dot, Instant};

use self::invariants::Invariants;
use self::model::Model;
pub(crate) use self::model::{AboutPartition, Found};
use self::observation::Problem;
pub use self::observation::Violation;
pub(crate) use self::observation::{Observation, Rest};
use crate::event::{Caller, NodeIndex};
use crate::run_config::RunConfig;

/// Whether a reply to a retry says that the write has since been superseded. Such a reply contains no version.
fn is_outdated(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(Reply::Write(written)) if written.dot == Dot::NONE)
}

/// The model and the invariants that are checked against it.
pub(super) struct Checker {
    pub model: Model,
    invariants: Invariants,
    /// The first guarantee that was violated.
    pub violation: Option<Violation>,
}

impl Checker {
    pub(super) fn new(config: &RunConfig) -> Checker {
        Checker { model: Model::new(config), invariants: invariants::all(), violation: None }
    }

    /// Passes an observation to the invariants, without changing the model.
    pub(super) fn observe(&mut self, now: Instant, seen: &Observation<'_>) {
        if self.violation.is_some() {
            return;
        }
        for (name, invariant) in &mut self.invariants {
            if let Err(Problem { what, key }) = invariant.observe(&self.model, now, seen) {
                self.violation = Some(Violation { invariant: name, what, key, at: now });
                return;
            }
        }
    }

    pub(super) fn invoked(&mut self, now: Instant, caller: Caller, node: NodeIndex, request: &Request) {
        let call = self.model.call(now, node, request);
        self.model.calls.insert(caller, call);
    }

    /// Records that a node has received a request. `left` is the time until its deadline, or `None` if it has expired.
    pub(super) fn arrived(
        &mut self,
        now: Instant,
        caller: Caller,
        (node, core): (NodeIndex, CoreId),
        left: Option<Duration>,
    ) {
        let Some(call) = self.model.calls.get_mut(&caller) else { return };
        call.node = node;
        call.deadline = Some(now + left.unwrap_or_default());
        let call = call.clone();
        self.observe(now, &Observation::Arrived { caller, core, call: &call, is_begun: left.is_some() });
    }

    pub(super) fn answered(&mut self, now: Instant, caller: Caller, outcome: &Outcome) {
        let Some(call) = self.model.calls.get(&caller).cloned() else { return };
        if is_outdated(outcome) {
            self.observe(now, &Observation::Outdated { call: &call });
        } else if self.model.is_binding(&call, outcome) {
            self.observe(now, &Observation::Answered { call: &call, outcome });
        }
    }

    /// Records that a client has received a reply, or has given up on it.
    pub(super) fn received(&mut self, now: Instant, caller: Caller, outcome: Option<&Outcome>) {
        let Some(call) = self.model.calls.remove(&caller) else { return };
        if let (Some(outcome), Some(key)) = (outcome, call.request.key()) {
            let context_key = self.model.config.context_key;
            self.model.key(key).history.answered(context_key, key, &call.request, outcome);
        }
        let outcome = outcome.filter(|outcome| !is_outdated(outcome) && self.model.is_binding(&call, outcome));
        self.observe(now, &Observation::Received { call: &call, outcome });
        self.model.received(now, &call, outcome);
    }

    /// Records that a shard with this view has appended to its log.
    pub(super) fn appended(&mut self, now: Instant, node: NodeIndex, view: &View, append: &Append) {
        let mut is_new = false;
        match &append.mutation {
            Mutation::Merge { incoming: came, .. } => {
                let history = &mut self.model.key(&append.key).history;
                for version in came.as_slice() {
                    is_new |= history.created(now, version, came);
                }
            }
            Mutation::Remove { .. } => self.model.drops(node, view, &append.key),
            _ => {}
        }
        self.observe(now, &Observation::Appended { node, append, is_new });
    }

    pub(super) fn durable(&mut self, now: Instant, node: NodeIndex, append: &Append) {
        self.observe(now, &Observation::Durable { node, append });
        self.model.keep(node, append);
    }

    pub(super) fn viewed(&mut self, now: Instant, node: NodeIndex, view: &Arc<View>) {
        self.observe(now, &Observation::Viewed { node, view });
        self.model.view(node, now, view);
    }

    pub(super) fn restarted(&mut self, now: Instant, node: NodeIndex, found: &Found) {
        self.observe(now, &Observation::Restarted { node, found });
        self.model.restart(node, now, found);
    }

    pub(super) fn ended(&mut self, now: Instant, node: NodeIndex) {
        self.model.disturb(now, node);
        let of_node = &mut self.model.nodes[node];
        of_node.is_alive = false;
        of_node.is_paused = false;
        of_node.damaged.clear();
    }

    pub(super) fn rested(&mut self, now: Instant, rest: &Rest) {
        self.observe(now, &Observation::AtRest(rest));
        self.model.losses = 0;
    }

    /// Reports a violation that was detected outside the invariants.
    pub(super) fn report(&mut self, now: Instant, invariant: &'static str, what: String) {
        self.violation.get_or_insert(Violation { invariant, what, key: None, at: now });
    }
}
