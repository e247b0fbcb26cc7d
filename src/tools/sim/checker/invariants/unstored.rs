//! A put that every attempt has reported as not written is never stored, and neither is one at a node that can tell
//! that it reaches fewer than W nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_replication::io::Mutation;
use sloop_replication::ring::{Liveness, View};
use sloop_wire::message::{Put, Request, WriteMode};
use sloop_wire::types::Value;

use super::{Call, CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};

/// Time after which a node has noticed that a link is cut.
const DETECTION_TIME: Duration = Duration::from_secs(5);

/// What is known about each put, by its value.
#[derive(Default)]
pub(super) struct Unstored(BTreeMap<Value, Attempts>);

#[derive(Default)]
struct Attempts {
    is_refused: bool,
    /// Whether an attempt has succeeded, or has ended with an unknown outcome.
    may_have_written: bool,
    is_stored: bool,
}

impl Invariant for Unstored {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Received { call: Call { request: Request::Put(put), .. }, outcome } => {
                let attempts = self.0.entry(put.value.clone()).or_default();
                match outcome {
                    Some(Err(error)) if !error.may_have_written() => attempts.is_refused = true,
                    _ => attempts.may_have_written = true,
                }
                self.check_refused(model, &put.value)
            }
            Observation::Superseded { call: Call { request: Request::Put(put), .. } } => {
                self.0.entry(put.value.clone()).or_default().may_have_written = true;
                Ok(())
            }
            Observation::Appended { node, append, view, is_new: true } => {
                let Mutation::Merge { incoming, .. } = &append.mutation else { return Ok(()) };
                let newest = incoming.as_slice().iter().filter(|version| !version.is_of_fields());
                for value in newest.filter_map(|version| version.value.as_ref()) {
                    let attempts = self.0.entry(value.clone()).or_default();
                    // An attempt whose client has given up may be the one that is stored.
                    if !std::mem::replace(&mut attempts.is_stored, true) && !attempts.may_have_written {
                        check_reach(model, now, (*node, view), value)?;
                    }
                    self.check_refused(model, value)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl Unstored {
    fn check_refused(&self, model: &Model, value: &Value) -> CheckResult {
        let Attempts { is_refused, may_have_written, is_stored } = self.0[value];
        if is_stored && is_refused && !may_have_written && in_flight(model, value).next().is_none() {
            return fail_on_key(None, format!("{value:?} was stored, but its put has said that nothing was written"));
        }
        Ok(())
    }
}

fn in_flight<'a>(model: &'a Model, value: &'a Value) -> impl Iterator<Item = (&'a Call, &'a Put)> {
    model.calls.values().filter_map(move |call| match &call.request {
        Request::Put(put) if put.value == *value => Some((call, put)),
        _ => None,
    })
}

/// Checks that the node that has created a version with `value` could not tell that it is cut off. It can from the
/// read before a blind put, and otherwise once it has declared the others down.
fn check_reach(model: &Model, now: Instant, (node, view): (NodeIndex, &View), value: &Value) -> CheckResult {
    let mut calls = in_flight(model, value);
    let (Some((call, put)), None) = (calls.next(), calls.next()) else { return Ok(()) };
    if put.options.quorum != 0 || view.layout.has_several_regions() {
        return Ok(());
    }
    let reads_first = put.mode == WriteMode::Blind
        && !put.options.retry
        && view.layout.is_replica(view.me, model.ring.partition(&put.key));
    let is_known_cut = |other: NodeIndex| {
        let Some(&cut_at) = model.cuts.get(&(node, other)) else { return false };
        let is_down = view.member(model.nodes[other].id).is_none_or(|member| member.liveness == Liveness::Down);
        let has_noticed = is_down && cut_at.max(model.nodes[node].last_fault_at) + DETECTION_TIME < now;
        (reads_first && cut_at < call.started_at && model.changed_at < call.started_at) || has_noticed
    };
    let reachable = (0..model.nodes.len()).filter(|other| !is_known_cut(*other)).count();
    let w = model.config.replication_with(view.layout.replica_count() as u8).w;
    if reachable >= usize::from(w) {
        return Ok(());
    }
    fail_on_key(&put.key, format!("n{node} has stored a put although it reaches {reachable} nodes, and W is {w}"))
}
