//! What holds for edited keys under any fault: replies are durable, an edit replaces what was acknowledged before it,
//! a key shows one value, and a touch never revives a value.

use sloop_protocol::causality::{Context, Version, VersionSet};
use sloop_wire::message::{Change, Edit, EditResult, QuorumReport, Reply, Request};
use sloop_wire::types::{Dot, Value};

use super::precondition::min_replicas_read;
use super::{AckedWrites, Call, CheckResult, Instant, KeyModel, Model, Observation, fail_on_key};

/// Checks that an applied edit has a version, that a rejected one has none, and that the previous value in a reply is
/// durable even if the edit has changed nothing. The invariants of writes check the version itself.
pub(super) fn durability(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call: call @ Call { request: Request::Edit(edit), .. }, outcome } = observation else {
        return Ok(());
    };
    let is_written = model.versions_of_edit(call).map(|versions| !versions.is_empty());
    match outcome {
        Err(error) if !error.may_have_written() && !edit.options.retry && is_written == Some(true) => {
            fail_on_key(&edit.key, format!("the edit has created a version, but the reply is {error:?}"))
        }
        Ok(Reply::Edit(edited)) if edited.applied && must_write(edit) && is_written == Some(false) => {
            fail_on_key(&edit.key, format!("{:?} was acknowledged, but has created no version", edit.change))
        }
        Ok(Reply::Edit(EditResult { previous: Some(value), quorum, .. })) => {
            let holders =
                versions_with(model.key_of(call).1, value).map(|version| model.holders(&edit.key, version.dot));
            match holders.max().unwrap_or(0) {
                holders if holders >= quorum.required.into() => Ok(()),
                holders => fail_on_key(&edit.key, format!("{value:?} is returned, but durable on {holders} nodes")),
            }
        }
        _ => Ok(()),
    }
}

/// Whether an edit changes its key whenever it applies.
fn must_write(edit: &Edit) -> bool {
    !matches!(edit.change, Change::Touch(_) | Change::Add(0))
}

/// Checks that an edit other than a touch replaces every write that W replicas had acknowledged before it started.
pub(super) fn order(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
    if !matches!(call.request, Request::Edit(_)) || written.deduplicated || model.is_touch(call, written.dot) {
        return Ok(());
    }
    let (key, key_model) = model.key_of(call);
    let Some(created) = key_model.history.get(written.dot) else { return Ok(()) };
    let survives = |dot: &Dot| !created.author.saw.contains(dot) && !key_model.purged.contains(dot);
    for (w, acked) in visible_to_edit(model, call, written.quorum) {
        if let Some(dot) = acked.dots_before(call).find(survives) {
            return fail_on_key(
                key,
                format!("the edit {} missed {dot}, which {w} replicas had acknowledged", written.dot),
            );
        }
    }
    Ok(())
}

/// Returns the acknowledged writes that the read before an edit must see, each group with its W.
fn visible_to_edit<'a>(model: &'a Model, call: &'a Call, quorum: QuorumReport) -> Vec<(u8, &'a AckedWrites)> {
    let r = min_replicas_read(model, call, quorum.n);
    // As for conditional writes, a removed node may still read its own stale copy.
    if (r == 1 && model.may_run_on_removed_node(call)) || model.overlaps_resize(call) {
        return Vec::new();
    }
    model.visible_to(call, model.key_of(call).1, (r, quorum.n))
}

/// Checks that a last-write-wins read shows the most recent of the versions that it has seen, and nothing else. A node
/// that stores the same causal history as the reply tells which versions those were. Such nodes may differ, because
/// a replica drops a duplicate that it knows to be replaced before the others do.
pub(super) fn one_value(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Read(result)) } = observation else { return Ok(()) };
    let key = call.key();
    if !call.request.options().last_write_wins {
        return Ok(());
    }
    let Ok(context) = Context::decode(&result.context, model.config.context_key, key) else { return Ok(()) };
    let stored = model.nodes.iter().filter_map(|node| node.data.get(key));
    let mut candidates = stored.filter(|versions| versions.history() == context.history());
    let newest_of = |versions: &VersionSet| versions.as_slice().iter().map(Version::origin).max();
    let is_shown = |versions: &VersionSet| match (&result.siblings[..], newest_of(versions)) {
        (_, None) => true,
        ([sibling, ..], Some(newest)) => {
            model.keys[key].history.get(sibling.dot).is_some_and(|returned| returned.version.origin() == newest)
        }
        ([], Some(newest)) => {
            let mut versions = versions.as_slice().iter();
            versions.any(|other| other.origin() == newest && (other.is_tombstone() || other.expires_at().is_some()))
        }
    };
    let newest = candidates.clone().find_map(|versions| newest_of(versions));
    if result.siblings.len() <= 1 && (newest.is_none() || candidates.any(|versions| is_shown(versions))) {
        return Ok(());
    }
    fail_on_key(key, format!("a read returns {:?}, but the most recent write is {newest:?}", result.siblings))
}

/// Checks that no read or edit returns a value after an acknowledged write has replaced it, in whichever version a
/// touch has copied it to.
pub(super) fn no_revival(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Replied { call, outcome: Ok(Reply::Read(result)) } if model.key_of(call).1.is_edited => {
            let quorum = (result.quorum.required.min(result.quorum.replicas), result.quorum.n);
            let visible = model.visible_to(call, model.key_of(call).1, quorum);
            result.siblings.iter().try_for_each(|sibling| check_not_replaced(model, call, &visible, &sibling.value))
        }
        Observation::Replied {
            call,
            outcome: Ok(Reply::Edit(EditResult { previous: Some(value), quorum, deduplicated: false, .. })),
        } => check_not_replaced(model, call, &visible_to_edit(model, call, *quorum), value),
        _ => Ok(()),
    }
}

fn check_not_replaced(model: &Model, call: &Call, visible: &[(u8, &AckedWrites)], value: &Value) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    let mut originals = versions_with(key_model, value).filter(|version| version.copied_from().is_none());
    // A value that was written twice, by a retry, is subject to the exceptions of the invariant `replaced`.
    let (Some(original), None) = (originals.next(), originals.next()) else { return Ok(()) };
    let replaces_value = |dot: &Dot| {
        let created = key_model.history.get(*dot);
        created.is_some_and(|created| {
            created.version.copied_from().is_none() && created.author.saw.contains(&original.dot)
        })
    };
    match visible.iter().find_map(|(_, acked)| acked.dots_before(call).find(replaces_value)) {
        Some(dot) => fail_on_key(key, format!("{value:?} is returned, although the write {dot} had replaced it")),
        None => Ok(()),
    }
}

fn versions_with<'a>(key_model: &'a KeyModel, value: &'a Value) -> impl Iterator<Item = &'a Version> {
    let versions = key_model.history.versions().values().map(|created| &created.version);
    versions.filter(move |version| version.value.as_ref() == Some(value))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use sloop_protocol::causality::{Operation, VersionExtras};
    use sloop_wire::message::{Get, RequestOptions, TouchCondition, WriteMode, WriteResult};
    use sloop_wire::types::{OperationId, WallTime};

    use super::super::fixture::{Fixture, dot, found, key, version_set, written};
    use super::*;

    #[test]
    fn read_shows_the_newest_version_of_some_node_with_its_history() {
        for has_dropped_newest in [true, false] {
            let mut fixture = Fixture::new(2);
            let (old, new) = (fixture.create(dot(1, 1), &[], Some("a")), fixture.create(dot(2, 1), &[], Some("b")));
            let history = [(1, 1), (2, 1)];
            fixture.store(0, &version_set(&history, &[&old, &new]));
            if has_dropped_newest {
                fixture.store(1, &version_set(&history, &[&old]));
            }
            let options = RequestOptions { last_write_wins: true, ..RequestOptions::default() };
            let call = fixture.call(Request::Get(Get { options, ..Get::new(key()) }));
            let is_valid = |shown: Range<usize>| {
                let mut reply = found(fixture.context_key, &[(old.dot, "a"), (new.dot, "b")], 1);
                reply.siblings = reply.siblings[shown].to_vec();
                let outcome = Ok(Reply::Read(reply));
                one_value(&fixture.model, Instant(1), &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
            };
            assert!(is_valid(1..2) && !is_valid(0..2) && !is_valid(0..0));
            assert_eq!(is_valid(0..1), has_dropped_newest);
        }
    }

    #[test]
    fn touch_acknowledges_its_version_unless_another_has_the_same_expiry() {
        let mut fixture = Fixture::new(3);
        let original = fixture.create(dot(1, 1), &[], Some("a"));
        let mut add_version = |dot, extras: VersionExtras| {
            let version = Version { dot, extras: extras.boxed(), ..original.clone() };
            fixture.model.key(&key()).history.add_version(version, [original.dot].into(), WriteMode::Blind);
        };
        let id = OperationId::new("touch").unwrap();
        let touch = Edit { operation: Some(id.clone()), ..Edit::new(key(), Change::Touch(TouchCondition::Always)) };
        let expiring_at = |time| VersionExtras { expires_at: Some(WallTime(time)), ..VersionExtras::default() };
        let (operation, origin) = (Some(Operation::new(id, touch.digest())), Some(Box::new(original.origin())));
        add_version(dot(1, 2), VersionExtras { operation, origin, ..expiring_at(1_000) });
        add_version(dot(2, 1), expiring_at(2_000));

        let call = fixture.call(Request::Edit(touch));
        let acknowledged = |time, deduplicated| {
            let expires_at = Some(WallTime(time));
            let edited = EditResult { applied: true, deduplicated, expires_at, ..EditResult::default() };
            fixture.model.acknowledged_version(&call, &edited)
        };
        assert_eq!(acknowledged(1_000, false), Some(dot(1, 2)));
        assert_eq!(acknowledged(2_000, false), None, "an attempt after a failover may have found nothing to change");
        assert_eq!(acknowledged(2_000, true), Some(dot(1, 2)));
    }

    #[test]
    fn edit_must_replace_acknowledged_writes() {
        for (seen, is_ok) in [(&[(1, 1)][..], true), (&[], false)] {
            let mut fixture = Fixture::new(3);
            fixture.create(dot(1, 1), &[], Some("a"));
            fixture.acknowledge(dot(1, 1), 2);
            fixture.create(dot(2, 1), seen, None);
            let call = fixture.call(Request::Edit(Edit::new(key(), Change::Delete)));
            let quorum = QuorumReport { n: 3, ..QuorumReport::default() };
            let outcome = Ok(Reply::Write(WriteResult { quorum, ..written(dot(2, 1), &[], false) }));
            let replied = Observation::Replied { call: &call, outcome: &outcome };
            assert_eq!(order(&fixture.model, Instant(12), &replied).is_ok(), is_ok);
        }
    }
}
