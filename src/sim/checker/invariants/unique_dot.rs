//! A dot identifies exactly one version of one key, on every node and at all times. Every version was requested by a
//! client, and each request creates only one version.

use std::collections::BTreeMap;

use sloop_protocol::causality::Version;
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{Outcome, Reply};
use sloop_wire::types::{Dot, Key, Value};

use super::{Call, CheckResult, Instant, Invariant, Model, Observation, fail_on_key};

#[derive(Default)]
pub(super) struct UniqueDot {
    /// The key of every version that was ever created.
    keys: BTreeMap<Dot, Key>,
    /// The first version of each value. Clients write each value once.
    values: BTreeMap<Value, Dot>,
}

impl Invariant for UniqueDot {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Appended {
                append: Append { key, mutation: Mutation::Merge { incoming, .. }, .. },
                is_new,
                ..
            } => {
                for version in incoming.as_slice() {
                    if *is_new {
                        self.check_created(model, key, version)?;
                    } else {
                        check_matches_original(model, key, version)?;
                    }
                }
                Ok(())
            }
            Observation::Replied { call, outcome } => on_reply(model, call, outcome),
            _ => Ok(()),
        }
    }
}

impl UniqueDot {
    /// Checks that a version is new and that a client requested it.
    fn check_created(&mut self, model: &Model, key: &Key, version: &Version) -> CheckResult {
        let (history, dot) = (&model.keys[key].history, version.dot);
        if let Some(other) = self.keys.insert(dot, key.clone()) {
            return fail_on_key(key, format!("{dot} already identifies a version of {other}"));
        }
        let Some(value) = &version.value else {
            let is_requested = history.was_requested(None);
            return if is_requested {
                Ok(())
            } else {
                fail_on_key(key, format!("{dot}: no client asked for a delete"))
            };
        };
        if !history.was_requested(Some(value)) {
            return fail_on_key(key, format!("{dot} was created, but no client requested it"));
        }
        let first = *self.values.entry(value.clone()).or_insert(dot);
        if first == dot || history.duplicates(dot).any(|duplicate| duplicate == first) {
            return Ok(());
        }
        fail_on_key(key, format!("{dot} was created for a request that had already created {first}"))
    }
}

/// Checks that a version equals the original, except that an expired value may have been stripped.
fn check_matches_original(model: &Model, key: &Key, version: &Version) -> CheckResult {
    match model.keys[key].history.get(version.dot).map(|created| &created.version) {
        Some(created) if created == version => Ok(()),
        Some(created) if version.expires_at().is_some() && Version { value: None, ..created.clone() } == *version => {
            Ok(())
        }
        Some(created) => fail_on_key(key, format!("{version:?} was created as {created:?}")),
        None => fail_on_key(key, format!("{} was never created", version.dot)),
    }
}

fn on_reply(model: &Model, call: &Call, outcome: &Outcome) -> CheckResult {
    match outcome {
        Ok(Reply::Write(written)) if model.key_of(call).1.history.get(written.dot).is_none() => {
            fail_on_key(call.key(), format!("{} was acknowledged, but never created for this key", written.dot))
        }
        Ok(Reply::Read(result)) => {
            let (key, key_model) = model.key_of(call);
            let value = |dot| key_model.history.get(dot).and_then(|created| created.version.value.as_ref());
            match result.siblings.iter().find(|sibling| value(sibling.dot) != Some(&sibling.value)) {
                Some(sibling) => fail_on_key(key, format!("a read returns {sibling:?}, which no client wrote")),
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Delete, Request, RequestOptions, WriteMode};

    use super::super::fixture::{
        Fixture, append_merge, append_version, dot, found, get, key, put, version_set, written,
    };
    use super::*;

    /// Records client requests to write these values.
    fn record_puts(fixture: &mut Fixture, values: &[&'static str]) {
        let history = &mut fixture.model.key(&key()).history;
        for &value in values {
            history.record_request(&put(value, WriteMode::Blind, None));
        }
    }

    fn check_creation(fixture: &Fixture, invariant: &mut UniqueDot, version: &Version) -> CheckResult {
        let append = append_version(version);
        invariant.observe(&fixture.model, Instant(1), &Observation::Appended { node: 0, append: &append, is_new: true })
    }

    fn check_replication(fixture: &Fixture, version: &Version) -> CheckResult {
        let incoming = version_set(&[(version.dot.actor.0, version.dot.counter)], &[version]);
        let append = append_merge(&incoming, &incoming);
        UniqueDot::default().observe(
            &fixture.model,
            Instant(1),
            &Observation::Appended { node: 1, append: &append, is_new: false },
        )
    }

    #[test]
    fn a_request_creates_one_version() {
        let (mut fixture, mut invariant) = (Fixture::new(1), UniqueDot::default());
        record_puts(&mut fixture, &["a"]);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        assert_eq!(check_creation(&fixture, &mut invariant, &first), Ok(()));
        let again = fixture.create(dot(1, 2), &[], Some("a"));
        assert!(check_creation(&fixture, &mut invariant, &again).is_err(), "the request has created two versions");
        let other = fixture.create(dot(1, 3), &[], Some("b"));
        assert!(check_creation(&fixture, &mut invariant, &other).is_err(), "no client asked for the value");
        let delete = fixture.create(dot(1, 4), &[], None);
        assert!(check_creation(&fixture, &mut invariant, &delete).is_err(), "no client asked for a delete");
        let (key, mode) = (key(), WriteMode::Blind);
        let request = Delete { key: key.clone(), mode, operation: None, options: RequestOptions::default() };
        fixture.model.key(&key).history.record_request(&Request::Delete(request));
        assert_eq!(check_creation(&fixture, &mut UniqueDot::default(), &delete), Ok(()));
    }

    #[test]
    fn a_dot_is_created_once() {
        let (mut fixture, mut invariant) = (Fixture::new(1), UniqueDot::default());
        record_puts(&mut fixture, &["a", "b"]);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        assert_eq!(check_creation(&fixture, &mut invariant, &version), Ok(()));
        let other = fixture.create(dot(1, 1), &[], Some("b"));
        assert!(check_creation(&fixture, &mut invariant, &other).is_err());
    }

    #[test]
    fn replicated_version_equals_the_original() {
        let mut fixture = Fixture::new(2);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        assert_eq!(check_replication(&fixture, &version), Ok(()));
        assert!(check_replication(&fixture, &Version { value: None, ..version.clone() }).is_err());
        assert!(
            check_replication(&fixture, &Version { dot: dot(2, 1), ..version }).is_err(),
            "the version was never created"
        );
    }

    #[test]
    fn a_reply_names_only_created_versions() {
        let mut fixture = Fixture::new(1);
        fixture.create(dot(1, 1), &[], Some("a"));
        let check_reply = |reply| {
            let outcome = Ok(reply);
            let observation = Observation::Replied { call: &fixture.call(get()), outcome: &outcome };
            UniqueDot::default().observe(&fixture.model, Instant(1), &observation)
        };
        let read_reply = |dot, value| Reply::Read(found(fixture.context_key, &[(dot, value)], 1));
        assert_eq!(check_reply(read_reply(dot(1, 1), "a")), Ok(()));
        assert!(check_reply(read_reply(dot(1, 1), "b")).is_err());
        assert!(check_reply(read_reply(dot(1, 2), "a")).is_err());
        assert_eq!(check_reply(Reply::Write(written(dot(1, 1), &[], false))), Ok(()));
        assert!(check_reply(Reply::Write(written(dot(1, 2), &[], false))).is_err());
    }
}
