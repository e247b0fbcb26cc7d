//! No lost updates: a write supersedes only what its author had seen, or, if it is blind, what its replicas held. No
//! other version disappears.

use sloop_protocol::causality::{Context, Version, VersionSet};
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{Reply, WriteMode, WriteResult};
use sloop_wire::types::Dot;

use super::{Call, Checked, Instant, KeyModel, Model, NodeIndex, Observation, about};
use crate::checker::history::{Created, causality};

pub(super) fn observe(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    match seen {
        Observation::Answered { call, outcome: Ok(Reply::Write(written)) } => answered(model, call, written),
        Observation::Durable { node, append } => durable(model, *node, append),
        _ => Ok(()),
    }
}

/// Checks that the reply lists as superseded only versions that the author had seen (the coordinator, for a blind
/// write).
fn answered(model: &Model, call: &Call, WriteResult { dot, superseded, .. }: &WriteResult) -> Checked {
    let (key, of_key) = model.key_of(call);
    if let Some(token) = causality(&call.request).and_then(WriteMode::context)
        && let Err(error) = Context::decode(token, model.config.context_key, key)
    {
        return about(key, format!("{dot} was written with an invalid context: {error}"));
    }
    let history = &of_key.history;
    let seen = || history.get(*dot).into_iter().flat_map(|created| created.author.saw.iter().copied());
    match superseded.iter().find(|other| !history.leads_to(seen(), **other)) {
        Some(other) => about(key, format!("{dot} replaced {other}, which its writer had not seen")),
        None => Ok(()),
    }
}

/// Checks that every version which the node held or received is either still there or superseded.
fn durable(model: &Model, node: NodeIndex, Append { key, mutation: change, .. }: &Append) -> Checked {
    let Mutation::Merge { merged: after, incoming: came, .. } = change else { return Ok(()) };
    let before = model.nodes[node].sets.get(key);
    let all = before.into_iter().chain([came]).flat_map(|set| set.as_slice());
    for gone in all.filter(|version| !after.contains(version.dot)) {
        if !is_replaced(&model.keys[key], gone, after) {
            let what = format!("n{node} held or received {}, and nothing in {after:?} replaces it", gone.dot);
            return about(key, what);
        }
    }
    match before {
        Some(before) if !after.history().descends(before.history()) => {
            about(key, format!("n{node} had seen {:?}, and then {:?}", before.history(), after.history()))
        }
        _ => Ok(()),
    }
}

/// Whether a write in the history of `after` superseded this version or a duplicate of it. Tombstones and expired
/// values that another replica has garbage-collected need no such write.
fn is_replaced(of_key: &KeyModel, gone: &Version, after: &VersionSet) -> bool {
    let is_collected = gone.is_tombstone() || gone.expires_at().is_some();
    let is_forgotten = is_collected && of_key.forgotten.contains(&gone.dot);
    let history = &of_key.history;
    // The retry arrived after the write that superseded its first attempt had been garbage-collected.
    let is_late_retry = history.copies(gone.dot).any(|copy| of_key.forgotten.contains(&copy));
    let copies: Vec<Dot> = history.copies(gone.dot).chain([gone.dot]).collect();
    let saw_it = |created: &Created| copies.iter().any(|copy| created.author.saw.contains(copy));
    let replaced_it = |dot: &Dot| after.history().covers(*dot) && history.get(*dot).is_some_and(saw_it);
    is_forgotten
        || is_late_retry
        // The superseding version is usually still there, so check the stored versions first.
        || after.as_slice().iter().any(|version| replaced_it(&version.dot))
        || history.versions().keys().any(replaced_it)
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::Key;

    use super::super::fixture::{Fixture, append_set, dot, key, put, set, written};
    use super::*;

    fn check(fixture: &Fixture, seen: &Observation<'_>) -> Checked {
        observe(&fixture.model, Instant(1), seen)
    }

    #[test]
    fn a_sibling_disappears_only_if_a_write_replaces_it() {
        let mut fixture = Fixture::new(1);
        let (one, other) = (fixture.create(dot(1, 1), &[], Some("a")), fixture.create(dot(2, 1), &[], Some("b")));
        fixture.hold(0, &set(&[(1, 1)], &[&one]));
        let came = set(&[(2, 1)], &[&other]);
        let whole = append_set(&set(&[(1, 1), (2, 1)], &[&one, &other]), &came);
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &whole }), Ok(()));
        let dropped = append_set(&set(&[(1, 1), (2, 1)], &[&other]), &came);
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &dropped }).is_err());

        let last = fixture.create(dot(2, 2), &[(1, 1), (2, 1)], Some("c"));
        let replaced = append_set(&set(&[(1, 1), (2, 2)], &[&last]), &set(&[(1, 1), (2, 2)], &[&last]));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &replaced }), Ok(()));
        let forgetful = append_set(&set(&[(2, 2)], &[&last]), &set(&[(2, 2)], &[&last]));
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &forgetful }).is_err());
    }

    #[test]
    fn a_tombstone_may_disappear_after_its_garbage_collection() {
        let mut fixture = Fixture::new(1);
        let (tombstone, other) = (fixture.create(dot(1, 1), &[], None), fixture.create(dot(1, 2), &[], Some("a")));
        fixture.hold(0, &set(&[(1, 1)], &[&tombstone]));
        let append = append_set(&set(&[(1, 2)], &[&other]), &set(&[(1, 2)], &[&other]));
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &append }).is_err());
        fixture.model.key(&key()).forgotten.insert(dot(1, 1));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &append }), Ok(()));
    }

    #[test]
    fn a_reply_names_only_what_its_context_has_seen() {
        let mut fixture = Fixture::new(1);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.create(dot(2, 1), &[], Some("b"));
        fixture.create(dot(3, 1), &[(1, 1)], Some("v"));
        let token = Context::from_history([dot(1, 1)].into_iter().collect()).encode(fixture.context_key, &key());
        let foreign = Context::from_history([dot(1, 1)].into_iter().collect())
            .encode(fixture.context_key, &Key::new("other").unwrap());
        let of = |causality, superseded: &[Dot]| {
            let call = fixture.call(put("v", causality, None));
            let outcome = Ok(Reply::Write(written(dot(3, 1), superseded, false)));
            check(&fixture, &Observation::Answered { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(of(WriteMode::Context(token.clone()), &[dot(1, 1)]));
        assert!(!of(WriteMode::Context(token), &[dot(2, 1)]));
        assert!(!of(WriteMode::Context(foreign), &[]));
    }
}
