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
        Observation::Durable { node, append } => check_append(model, *node, append),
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
    let seen = || history.get(*dot).into_iter().flat_map(|created| created.author.saw.iter().copied());
    // The replicas that the author read from may already have dropped a late retry.
    match superseded.iter().find(|other| !history.descends_from(seen(), **other) && !is_late_retry(key_model, **other))
    {
        Some(other) => fail_on_key(key, format!("{dot} replaced {other}, which its writer had not seen")),
        None => Ok(()),
    }
}

/// Checks that every version which the node held or received is either still there or superseded.
fn check_append(model: &Model, node: NodeIndex, Append { key, mutation, .. }: &Append) -> CheckResult {
    let Mutation::Merge { merged: after, incoming, .. } = mutation else { return Ok(()) };
    let before = model.nodes[node].data.get(key);
    let inputs = before.into_iter().chain([incoming]).flat_map(|versions| versions.as_slice());
    for removed in inputs.filter(|version| !after.contains(version.dot)) {
        if !is_replaced(&model.keys[key], removed, after) {
            let message = format!("n{node} lost {}, which nothing in {after:?} supersedes", removed.dot);
            return fail_on_key(key, message);
        }
    }
    match before {
        Some(before) if !after.history().descends(before.history()) => {
            fail_on_key(key, format!("n{node}'s history shrank from {:?} to {:?}", before.history(), after.history()))
        }
        _ => Ok(()),
    }
}

/// Whether a write in the history of `after` superseded the version `removed` or a duplicate of it. Tombstones and
/// expired values that another replica has garbage-collected may disappear without such a write.
fn is_replaced(key_model: &KeyModel, removed: &Version, after: &VersionSet) -> bool {
    let is_collected = removed.is_tombstone() || removed.expires_at().is_some();
    let is_purged = is_collected && key_model.purged.contains(&removed.dot);
    let history = &key_model.history;
    let duplicates: Vec<Dot> = history.duplicates(removed.dot).chain([removed.dot]).collect();
    let saw_version =
        |created: &CreatedVersion| duplicates.iter().any(|duplicate| created.author.saw.contains(duplicate));
    let supersedes_version = |dot: &Dot| after.history().covers(*dot) && history.get(*dot).is_some_and(saw_version);
    is_purged
        || is_late_retry(key_model, removed.dot)
        // The superseding version is usually still there, so check the stored versions first.
        || after.as_slice().iter().any(|version| supersedes_version(&version.dot))
        || history.versions().keys().any(supersedes_version)
}

/// Whether a version is a retry that arrived after the write that superseded its first attempt was garbage-collected.
fn is_late_retry(key_model: &KeyModel, dot: Dot) -> bool {
    key_model.history.duplicates(dot).any(|duplicate| key_model.purged.contains(&duplicate))
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::Key;

    use super::super::fixture::{Fixture, append_merge, dot, key, put, version_set, written};
    use super::*;

    fn check(fixture: &Fixture, observation: &Observation<'_>) -> CheckResult {
        observe(&fixture.model, Instant(1), observation)
    }

    #[test]
    fn sibling_disappears_only_when_superseded() {
        let mut fixture = Fixture::new(1);
        let (first, second) = (fixture.create(dot(1, 1), &[], Some("a")), fixture.create(dot(2, 1), &[], Some("b")));
        fixture.store(0, &version_set(&[(1, 1)], &[&first]));
        let incoming = version_set(&[(2, 1)], &[&second]);
        let complete = append_merge(&version_set(&[(1, 1), (2, 1)], &[&first, &second]), &incoming);
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &complete }), Ok(()));
        let dropped = append_merge(&version_set(&[(1, 1), (2, 1)], &[&second]), &incoming);
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &dropped }).is_err());

        let last = fixture.create(dot(2, 2), &[(1, 1), (2, 1)], Some("c"));
        let replaced =
            append_merge(&version_set(&[(1, 1), (2, 2)], &[&last]), &version_set(&[(1, 1), (2, 2)], &[&last]));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &replaced }), Ok(()));
        let truncated = append_merge(&version_set(&[(2, 2)], &[&last]), &version_set(&[(2, 2)], &[&last]));
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &truncated }).is_err());
    }

    #[test]
    fn a_tombstone_may_disappear_after_its_garbage_collection() {
        let mut fixture = Fixture::new(1);
        let (tombstone, other) = (fixture.create(dot(1, 1), &[], None), fixture.create(dot(1, 2), &[], Some("a")));
        fixture.store(0, &version_set(&[(1, 1)], &[&tombstone]));
        let append = append_merge(&version_set(&[(1, 2)], &[&other]), &version_set(&[(1, 2)], &[&other]));
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &append }).is_err());
        fixture.model.key(&key()).purged.insert(dot(1, 1));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &append }), Ok(()));
    }

    #[test]
    fn write_may_supersede_a_retry_whose_first_attempt_was_purged() {
        for is_purged in [true, false] {
            let mut fixture = Fixture::new(1);
            for attempt in [dot(1, 1), dot(2, 1)] {
                fixture.create_from_put(attempt, put("a", WriteMode::Sibling, Some("op")));
            }
            fixture.model.key(&key()).purged.extend(is_purged.then_some(dot(1, 1)));
            fixture.create(dot(3, 1), &[], Some("v"));
            let token = Context::default().encode(fixture.context_key, &key());
            let call = fixture.call(put("v", WriteMode::Context(token), None));
            let outcome = Ok(Reply::Write(written(dot(3, 1), &[dot(2, 1)], false)));
            assert_eq!(check(&fixture, &Observation::Replied { call: &call, outcome: &outcome }).is_ok(), is_purged);
        }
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
        let is_valid = |mode, superseded: &[Dot]| {
            let call = fixture.call(put("v", mode, None));
            let outcome = Ok(Reply::Write(written(dot(3, 1), superseded, false)));
            check(&fixture, &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(is_valid(WriteMode::Context(token.clone()), &[dot(1, 1)]));
        assert!(!is_valid(WriteMode::Context(token), &[dot(2, 1)]));
        assert!(!is_valid(WriteMode::Context(foreign), &[]));
    }
}
