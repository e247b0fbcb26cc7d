//! Edits are atomic while the key's first replica responds. The proof has two halves: that replica then coordinates all
//! of them, and a coordinator applies each edit to the result of the one before. Whatever fails, an add counts once.

use std::collections::{BTreeMap, BTreeSet};

use sloop_protocol::causality::Version;
use sloop_protocol::io::{Append, Mutation};
use sloop_protocol::limits::FORWARD_RETRY_DELAY;
use sloop_wire::message::{Change, Edit, EditResult, QuorumReport, Reply, Request, SetCondition, parse_integer};
use sloop_wire::types::{ActorId, Dot, Key, Value};

use super::availability::quiet_period;
use super::{Call, CheckResult, Instant, Invariant, KeyModel, Model, NodeIndex, NodeModel, Observation, fail_on_key};
use crate::checker::counter;
use crate::checker::history::CreatedVersion;

/// Checks that the first replica coordinates edits and conditional writes, whichever node receives them. Other nodes
/// may be dead or paused, but those that are running must be healthy, and enough replicas for the write's quorums.
#[derive(Default)]
pub(super) struct FirstReplica {
    /// The node that each actor belongs to.
    nodes: BTreeMap<ActorId, NodeIndex>,
}

impl Invariant for FirstReplica {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Appended {
                node,
                append: Append { mutation: Mutation::Merge { incoming, .. }, .. },
                is_new: true,
            } => {
                for version in incoming.as_slice() {
                    self.nodes.entry(version.dot.actor).or_insert(*node);
                }
                Ok(())
            }
            Observation::Replied { call, outcome: Ok(Reply::Write(written)) } => {
                let Some(coordinator) = self.nodes.get(&written.dot.actor) else { return Ok(()) };
                check_coordinator(model, now, call, written.quorum, *coordinator)
            }
            _ => Ok(()),
        }
    }
}

fn check_coordinator(
    model: &Model,
    now: Instant,
    call: &Call,
    quorum: QuorumReport,
    coordinator: NodeIndex,
) -> CheckResult {
    let quiet_period = quiet_period(model);
    let is_first_attempt = !call.request.options().retry && now.since(call.started_at) < FORWARD_RETRY_DELAY;
    let is_settled = model.changed_at + quiet_period < call.started_at && !model.is_changing();
    if !call.request.prefers_first_replica() || call.is_local() || !is_first_attempt || !is_settled {
        return Ok(());
    }
    let (key, Some(view)) = (call.key(), &model.nodes[call.node].view) else { return Ok(()) };
    let partition = model.ring.partition(key);
    let Some(first) = view.layout.replicas(partition).next().and_then(|id| model.index_of(id)) else { return Ok(()) };
    let is_healthy = |node: &NodeModel| node.is_healthy_since(call.started_at, quiet_period) && node.missing.is_empty();
    // A replica that cannot reach its quorums passes the request on, to one that may still reach a paused node.
    let replicas = view.layout.replicas(partition).filter_map(|id| model.index_of(id));
    let needed = quorum.required.max(view.layout.replication().r);
    let responds = is_healthy(&model.nodes[first])
        && replicas.filter(|replica| is_healthy(&model.nodes[*replica])).count() >= usize::from(needed)
        && view.has_data(&view.layout, model.nodes[first].id)
        && model.nodes.iter().filter(|node| node.is_alive && !node.is_paused).all(is_healthy);
    if !responds || coordinator == first {
        return Ok(());
    }
    fail_on_key(key, format!("n{coordinator} has coordinated a write, although the first replica n{first} is healthy"))
}

/// Checks the result of an edit against the previous version from the same coordinator, if no other node has written
/// the key concurrently.
pub(super) fn edit(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied {
        call: call @ Call { request: Request::Edit(edit), .. },
        outcome: Ok(Reply::Edit(edited)),
    } = observation
    else {
        return Ok(());
    };
    let (key, key_model) = model.key_of(call);
    let Some(dot) = model.acknowledged_version(call, edited) else { return Ok(()) };
    let Some(previous) = sole_predecessor(key_model, dot) else { return Ok(()) };
    let created = &key_model.history.versions()[&dot].version;
    let mut versions = key_model.history.versions().values().map(|created| &created.version);
    let may_have_expired = versions.any(|other| other.origin() == previous.origin() && other.expires_at().is_some());
    let follows = |input| is_result_of(edit, input, edited, created);
    if edited.deduplicated || follows(previous.value.as_ref()) || (may_have_expired && follows(None)) {
        return Ok(());
    }
    fail_on_key(
        key,
        format!("{:?} follows {previous:?}, but writes {:?} and replies {edited:?}", edit.change, created.value),
    )
}

/// Returns the version that the coordinator of `dot` had created before it, if that was the key's only version.
fn sole_predecessor(key_model: &KeyModel, dot: Dot) -> Option<&Version> {
    let history = &key_model.history;
    let previous = &history.previous_from_same_actor(dot)?.version;
    let (original, created_at) = (history.get(previous.origin().dot)?, history.get(dot)?.created_at);
    let is_concurrent = |other: &CreatedVersion| {
        let is_later =
            other.created_at > created_at || (other.version.dot.actor == dot.actor && other.version.dot >= dot);
        !is_later && !original.author.saw.contains(&other.version.dot) && other.version.origin() != previous.origin()
    };
    let has_duplicates = history.duplicates(original.version.dot).next().is_some();
    (!has_duplicates && !history.versions().values().any(is_concurrent)).then_some(previous)
}

/// Whether applying `edit` to the value `input` gives this reply and this version.
fn is_result_of(edit: &Edit, input: Option<&Value>, edited: &EditResult, created: &Version) -> bool {
    let output = created.value.as_ref();
    let is_applied = match &edit.change {
        Change::Add(delta) => {
            let sum = input.map_or(Some(0), number).and_then(|before| before.checked_add(*delta));
            sum == Some(edited.sum) && sum == output.and_then(number)
        }
        Change::Set { value, condition, .. } => {
            let forbidden = if input.is_some() { SetCondition::IfAbsent } else { SetCondition::IfPresent };
            *condition != forbidden && output == Some(value)
        }
        Change::Touch(_) => input.is_some() && output == input,
        Change::Delete => input.is_some() && output.is_none(),
    };
    is_applied && (!edit.returns_previous || edited.previous.as_ref() == input)
}

fn number(value: &Value) -> Option<i64> {
    parse_integer(value.as_bytes())
}

/// Checks that no version of a counter includes an add twice, unless the replicas that could remember the first attempt
/// have changed or lost data since.
#[derive(Default)]
pub(super) struct AddOnce {
    /// The adds that were repeated for one of those reasons. All later sums include them.
    excused: BTreeSet<(Key, i64)>,
}

impl Invariant for AddOnce {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::Appended {
            append: Append { key, mutation: Mutation::Merge { incoming, .. }, .. },
            is_new: true,
            ..
        } = observation
        else {
            return Ok(());
        };
        if !counter::is_counter(key) {
            return Ok(());
        }
        for delta in incoming.with_values().filter_map(|(_, value)| number(value)).flat_map(counter::repeated_adds) {
            if may_have_forgotten(model, key, delta) {
                self.excused.insert((key.clone(), delta));
            } else if !self.excused.contains(&(key.clone(), delta)) {
                return fail_on_key(key, format!("the add of {delta} was applied twice"));
            }
        }
        Ok(())
    }
}

fn may_have_forgotten(model: &Model, key: &Key, delta: i64) -> bool {
    let includes_add = |created: &&CreatedVersion| {
        created.version.value.as_ref().and_then(number).is_some_and(|sum| counter::times_added(sum, delta) > 0)
    };
    let versions = model.keys[key].history.versions().values();
    let first_applied_at = versions.filter(includes_add).map(|created| created.created_at).min();
    model.is_changing() || model.losses > 0 || first_applied_at <= Some(model.changed_at.max(model.disk_lost_at))
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::WriteMode;

    use super::super::fixture::{Fixture, append_of, dot, version_set};
    use super::*;

    #[test]
    fn add_counts_twice_only_after_data_loss() {
        for (sum, losses, is_ok) in [("5", 0, true), ("9", 0, false), ("9", 1, true)] {
            let mut fixture = Fixture::new(3);
            let version = fixture.create(dot(1, 1), &[], Some(sum));
            let versions = version_set(&[(1, 1)], &[&version]);
            fixture.model.key(&counter::key(0)).history.add_version(version, BTreeSet::new(), WriteMode::Blind);
            fixture.model.losses = losses;
            let append = append_of(counter::key(0), &versions, &versions);
            let appended = Observation::Appended { node: 0, append: &append, is_new: true };
            assert_eq!(AddOnce::default().observe(&fixture.model, Instant(12), &appended).is_ok(), is_ok, "{sum}");
        }
    }
}
