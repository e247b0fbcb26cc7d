//! Hinted handoff: a *counted* hint, one that counted towards W, is never lost. The number of fallback nodes that hold
//! a hint is at least what the reply reports. A fallback deletes its hint only when the hint's target has the data, or
//! when the current replicas have the data or hints for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use sloop_replication::causality::{CausalHistory, VersionSet};
use sloop_replication::io::{Append, Mutation};
use sloop_replication::ring::View;
use sloop_wire::message::{Reply, WriteResult};
use sloop_wire::types::{Dot, Key, NodeId};

use super::{Call, CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};

/// Identifies a hint by its fallback, key and target.
type HintId = (NodeIndex, Key, NodeId);

#[derive(Default)]
pub(super) struct Hints {
    /// The key's causal history when a fallback last stored a counted hint for it.
    hinted: BTreeMap<HintId, CausalHistory>,
    /// For each node and key, all targets for which the node has ever stored a counted hint.
    all_targets: BTreeMap<(NodeIndex, Key), BTreeSet<NodeId>>,
    /// The shard's view at each deletion that is not durable yet. On a slow disk, the layout may change meanwhile.
    deletions: BTreeMap<HintId, VecDeque<View>>,
}

impl Invariant for Hints {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Appended {
                node,
                append: Append { key, mutation: Mutation::HintDelivered { target }, .. },
                view,
                ..
            } => {
                self.deletions.entry((*node, key.clone(), *target)).or_default().push_back(View::clone(view));
            }
            Observation::Durable { node, append: Append { key, mutation, .. } } => match mutation {
                Mutation::Hint(hint) if hint.counted => self.store(*node, key, hint.target, &model.nodes[*node].data),
                Mutation::HintDelivered { target } => {
                    let hint = (*node, key.clone(), *target);
                    let view = self.deletions.get_mut(&hint).and_then(VecDeque::pop_front);
                    if let (Some(hinted), Some(view)) = (self.hinted.remove(&hint), view) {
                        return check_delivery(model, &view, (*node, key, *target), &hinted);
                    }
                }
                _ => {}
            },
            Observation::Replied { call, outcome: Ok(Reply::Write(written)) } if written.quorum.fallbacks > 0 => {
                return self.check_fallbacks(model, call, written);
            }
            // A hint whose key is lost has nothing left to deliver.
            Observation::Rebuilt { node, lost } => {
                for ((holder, key, _), history) in &mut self.hinted {
                    if holder == node && lost.contains(key) {
                        *history = CausalHistory::default();
                    }
                }
            }
            // Counted hints that are recovered at startup must still be delivered.
            Observation::Restarted { node, recovered } => {
                self.hinted.retain(|(holder, ..), _| holder != node);
                self.deletions.retain(|(holder, ..), _| holder != node);
                for (key, hint) in recovered.hints.iter().filter(|(_, hint)| hint.counted) {
                    self.store(*node, key, hint.target, &recovered.data);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Hints {
    fn store(&mut self, node: NodeIndex, key: &Key, target: NodeId, data: &BTreeMap<Key, Arc<VersionSet>>) {
        let history = data.get(key).map(|versions| versions.history().clone());
        self.hinted.insert((node, key.clone(), target), history.unwrap_or_default());
        self.all_targets.entry((node, key.clone())).or_default().insert(target);
    }

    /// Checks that each fallback that the reply reports is backed by a node that holds or has delivered a hint, or
    /// that has held a hint for the key and lost its disk during the request.
    fn check_fallbacks(
        &self,
        model: &Model,
        call: &Call,
        WriteResult { dot, quorum, .. }: &WriteResult,
    ) -> CheckResult {
        let (expected, key) = (usize::from(quorum.fallbacks), call.key());
        let is_fallback = |&index: &NodeIndex| {
            let node = &model.nodes[index];
            let has_lost_disk = node.lost_data_at.min(model.disk_lost_at) >= call.started_at;
            let has_lost_hint = has_lost_disk && self.all_targets.contains_key(&(index, key.clone()));
            node.has_seen(key, *dot) && (has_lost_hint || self.has_hint(model, index, key, *dot))
        };
        let found = (0..model.nodes.len()).filter(is_fallback).count();
        if found >= expected {
            return Ok(());
        }
        fail_on_key(key, format!("{dot} was acknowledged by {expected} fallbacks, but only {found} have a hint"))
    }

    fn has_hint(&self, model: &Model, index: NodeIndex, key: &Key, dot: Dot) -> bool {
        let Some(targets) = self.all_targets.get(&(index, key.clone())) else { return false };
        let has_arrived =
            |target: &NodeId| model.index_of(*target).is_some_and(|index| model.nodes[index].has_seen(key, dot));
        targets.iter().any(|target| self.hinted.contains_key(&(index, key.clone(), *target)) || has_arrived(target))
    }
}

/// Checks that a hint may be deleted: either its target has the data, or the target is no longer a replica and the
/// current replicas have the data or hints for it.
fn check_delivery(
    model: &Model,
    view: &View,
    (node, key, target): (NodeIndex, &Key, NodeId),
    hinted: &CausalHistory,
) -> CheckResult {
    let first_missing = |index: NodeIndex| hinted.dots().find(|dot| !model.nodes[index].has_seen(key, *dot));
    let partition = model.ring.partition(key);
    let Some(missing) = model.index_of(target).and_then(first_missing) else { return Ok(()) };
    if view.is_write_replica(target, partition) {
        return fail_on_key(key, format!("n{node} deletes its hint for {target}, which has not seen {missing}"));
    }
    let others = view.layout.replicas(partition).filter(|replica| *replica != view.me);
    let is_hinted = |replica: NodeId| model.nodes[node].hints.contains_key(&(key.clone(), replica));
    match others
        .into_iter()
        .find(|replica| !is_hinted(*replica) && model.index_of(*replica).and_then(first_missing).is_some())
    {
        Some(replica) => {
            fail_on_key(key, format!("n{node} deletes its hint for {target} without storing one for {replica}"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use sloop_replication::io::Hint;
    use sloop_wire::message::{QuorumReport, WriteMode};

    use super::super::fixture::{Fixture, append, dot, key, put, version, version_set, written};
    use super::*;

    const LATER: Instant = Instant(10_000_000);

    /// Creates three replicas, of which the first holds a hint for the last.
    fn with_hint() -> (Fixture, Hints, NodeId) {
        let (mut fixture, mut hints) = (Fixture::new(3), Hints::default());
        let version = version(dot(1, 1), Some("a"));
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        let target = fixture.model.nodes[2].id;
        let hint = append(Mutation::Hint(Hint { target, counted: true }));
        assert_eq!(hints.observe(&fixture.model, LATER, &Observation::Durable { node: 0, append: &hint }), Ok(()));
        fixture.model.on_durable(0, &hint);
        (fixture, hints, target)
    }

    #[test]
    fn hint_is_deleted_only_after_delivery() {
        for has_arrived in [false, true] {
            let (mut fixture, mut hints, target) = with_hint();
            if has_arrived {
                fixture.store(2, &fixture.model.nodes[0].data[&key()].clone());
            }
            let deletion = append(Mutation::HintDelivered { target });
            let appended = Observation::Appended { node: 0, append: &deletion, view: fixture.view(), is_new: false };
            assert_eq!(hints.observe(&fixture.model, LATER, &appended), Ok(()));
            // A layout change after the deletion does not excuse it.
            fixture.model.nodes[0].view_changed_at = LATER;
            let verdict = hints.observe(&fixture.model, LATER, &Observation::Durable { node: 0, append: &deletion });
            assert_eq!(verdict.is_ok(), has_arrived);
        }
    }

    #[test]
    fn fallback_counts_if_it_loses_its_disk_during_the_request() {
        for (lost_at, is_valid) in [(Instant(10), false), (Instant(12), true)] {
            let (mut fixture, mut hints, _) = with_hint();
            fixture.model.lose_disk(lost_at, 0);
            hints.hinted.clear();
            let call = fixture.call(put("a", WriteMode::Blind, None));
            let quorum = QuorumReport { fallbacks: 1, ..QuorumReport::default() };
            let result = WriteResult { quorum, ..written(dot(1, 1), &[], false) };
            assert_eq!(hints.check_fallbacks(&fixture.model, &call, &result).is_ok(), is_valid);
        }
    }

    #[test]
    fn reply_counts_only_fallbacks_with_hints() {
        let (fixture, mut hints, _) = with_hint();
        let call = fixture.call(put("a", WriteMode::Blind, None));
        for (fallbacks, is_valid) in [(0, true), (1, true), (2, false)] {
            let quorum = QuorumReport { n: 3, required: 2, replicas: 1, fallbacks, ..QuorumReport::default() };
            let outcome = Ok(Reply::Write(WriteResult { quorum, ..written(dot(1, 1), &[], false) }));
            let replied = Observation::Replied { call: &call, outcome: &outcome };
            assert_eq!(hints.observe(&fixture.model, LATER, &replied).is_ok(), is_valid);
        }
    }
}
