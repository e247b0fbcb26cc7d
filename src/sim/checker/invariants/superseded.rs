//! No lost updates: a write supersedes only what its author had seen, or, if it is blind, what its replicas held. No
//! other version disappears.

use sloop_protocol::causality::{Context, Version, VersionSet};
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{Reply, WriteMode, WriteResult};
use sloop_wire::types::Dot;

use super::{Call, CheckResult, Instant, KeyModel, Model, NodeIndex, Observation, fail_on_key};
use crate::checker::history::{CreatedVersion, mode};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Replied { call, outcome: Ok(Reply::Write(written)) } => on_reply(model, call, written),
        Observation::Durable { node, append } => durable(model, *node, append),
        _ => Ok(()),
    }
}

/// Checks that the reply lists as superseded only versions that the author had seen (the coordinator, for a blind
/// write).
fn on_reply(model: &Model, call: &Call, WriteResult { dot, superseded, .. }: &WriteResult) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    if let Some(token) = mode(&call.request).and_then(WriteMode::context)
        && let Err(error) = Context::decode(token, model.config.context_key, key)
    {
        return fail_on_key(key, format!("{dot} was written with an invalid context: {error}"));
    }
    let history = &key_model.history;
    let observation = || history.get(*dot).into_iter().flat_map(|created| created.author.saw.iter().copied());
    match superseded.iter().find(|other| !history.descends_from(observation(), **other)) {
        Some(other) => fail_on_key(key, format!("{dot} replaced {other}, which its writer had not seen")),
        None => Ok(()),
    }
}

/// Checks that every version which the node held or received is either still there or superseded.
fn durable(model: &Model, node: NodeIndex, Append { key, mutation: change, .. }: &Append) -> CheckResult {
    let Mutation::Merge { merged: after, incoming, .. } = change else { return Ok(()) };
    let before = model.nodes[node].data.get(key);
    let all = before.into_iter().chain([incoming]).flat_map(|set| set.as_slice());
    for gone in all.filter(|version| !after.contains(version.dot)) {
        if !is_replaced(&model.keys[key], gone, after) {
            let message = format!("n{node} held or received {}, and nothing in {after:?} replaces it", gone.dot);
            return fail_on_key(key, message);
        }
    }
    match before {
        Some(before) if !after.history().descends(before.history()) => {
            fail_on_key(key, format!("n{node} had seen {:?}, and then {:?}", before.history(), after.history()))
        }
        _ => Ok(()),
    }
}

/// Whether a write in the history of `after` superseded the version `gone` or a duplicate of it. Tombstones and expired
/// values that another replica has garbage-collected may disappear without such a write.
fn is_replaced(key_model: &KeyModel, gone: &Version, after: &VersionSet) -> bool {
    let is_collected = gone.is_tombstone() || gone.expires_at().is_some();
    let is_purged = is_collected && key_model.purged.contains(&gone.dot);
    let history = &key_model.history;
    // The retry arrived after the write that superseded its first attempt had been garbage-collected.
    let is_late_retry = history.duplicates(gone.dot).any(|duplicate| key_model.purged.contains(&duplicate));
    let duplicates: Vec<Dot> = history.duplicates(gone.dot).chain([gone.dot]).collect();
    let saw_it = |created: &CreatedVersion| duplicates.iter().any(|duplicate| created.author.saw.contains(duplicate));
    let replaced_it = |dot: &Dot| after.history().covers(*dot) && history.get(*dot).is_some_and(saw_it);
    is_purged
        || is_late_retry
        // The superseding version is usually still there, so check the stored versions first.
        || after.as_slice().iter().any(|version| replaced_it(&version.dot))
        || history.versions().keys().any(replaced_it)
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::Key;

    use super::super::fixture::{Fixture, append_set, dot, key, put, version_set, written};
    use super::*;

    fn check(fixture: &Fixture, observation: &Observation<'_>) -> CheckResult {
        observe(&fixture.model, Instant(1), observation)
    }

    #[test]
    fn sibling_disappears_only_when_superseded() {
        let mut fixture = Fixture::new(1);
        let (one, other) = (fixture.create(dot(1, 1), &[], Some("a")), fixture.create(dot(2, 1), &[], Some("b")));
        fixture.hold(0, &version_set(&[(1, 1)], &[&one]));
        let incoming = version_set(&[(2, 1)], &[&other]);
        let whole = append_set(&version_set(&[(1, 1), (2, 1)], &[&one, &other]), &incoming);
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &whole }), Ok(()));
        let dropped = append_set(&version_set(&[(1, 1), (2, 1)], &[&other]), &incoming);
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &dropped }).is_err());

        let last = fixture.create(dot(2, 2), &[(1, 1), (2, 1)], Some("c"));
        let replaced = append_set(&version_set(&[(1, 1), (2, 2)], &[&last]), &version_set(&[(1, 1), (2, 2)], &[&last]));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &replaced }), Ok(()));
        let forgetful = append_set(&version_set(&[(2, 2)], &[&last]), &version_set(&[(2, 2)], &[&last]));
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &forgetful }).is_err());
    }

    #[test]
    fn a_tombstone_may_disappear_after_its_garbage_collection() {
        let mut fixture = Fixture::new(1);
        let (tombstone, other) = (fixture.create(dot(1, 1), &[], None), fixture.create(dot(1, 2), &[], Some("a")));
        fixture.hold(0, &version_set(&[(1, 1)], &[&tombstone]));
        let append = append_set(&version_set(&[(1, 2)], &[&other]), &version_set(&[(1, 2)], &[&other]));
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &append }).is_err());
        fixture.model.key(&key()).purged.insert(dot(1, 1));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &append }), Ok(()));
    }

    #[test]
    fn write_supersedes_only_its_context() {
        let mut fixture = Fixture::new(1);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.create(dot(2, 1), &[], Some("b"));
        fixture.create(dot(3, 1), &[(1, 1)], Some("v"));
        let token = Context::from_history([dot(1, 1)].into_iter().collect()).encode(fixture.context_key, &key());
        let foreign = Context::from_history([dot(1, 1)].into_iter().collect())
            .encode(fixture.context_key, &Key::new("other").unwrap());
        let of = |mode, superseded: &[Dot]| {
            let call = fixture.call(put("v", mode, None));
            let outcome = Ok(Reply::Write(written(dot(3, 1), superseded, false)));
            check(&fixture, &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(of(WriteMode::Context(token.clone()), &[dot(1, 1)]));
        assert!(!of(WriteMode::Context(token), &[dot(2, 1)]));
        assert!(!of(WriteMode::Context(foreign), &[]));
    }
}
