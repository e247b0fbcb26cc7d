//! Idempotency: a retry of an acknowledged write creates no second version. An operation is identified by its id and
//! its key.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_protocol::causality::Operation;
use sloop_protocol::limits::DEDUP_WINDOW;
use sloop_wire::message::{Reply, Request, ServerError, WriteResult};
use sloop_wire::types::{Dot, Key};

use super::{Call, CheckResult, Instant, Invariant, KeyModel, Model, Observation, fail_on_key};
use crate::checker::history::client_operation;

/// Lower bound on the deduplication window.
const MIN_DEDUP_WINDOW: Duration = Duration::from_secs(DEDUP_WINDOW.as_secs() / 2);

#[derive(Default)]
pub(super) struct Retry {
    /// Writes that were acknowledged as new rather than deduplicated.
    fresh: BTreeSet<(Key, Dot)>,
}

impl Invariant for Retry {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Replied { call, outcome: Ok(Reply::Write(written)) } => {
                if let Some(requested) = client_operation(&call.request) {
                    check_operation_of_reply(model, call, &requested, written)?;
                    check_deduplicated(model, now, call, &requested, written)?;
                }
                check_first_attempt_is_new(model, call, written)?;
                // Each version is acknowledged as new only once.
                if written.deduplicated || written.incomplete || self.fresh.insert((call.key().clone(), written.dot)) {
                    return Ok(());
                }
                fail_on_key(call.key(), format!("{} was acknowledged as a new write twice", written.dot))
            }
            // A node only rejects an operation id that was used for a different write to the same key.
            Observation::Replied { call, outcome: Err(ServerError::OperationReused) } => {
                if is_reused(model, call) {
                    return Ok(());
                }
                let requested = client_operation(&call.request);
                fail_on_key(call.key(), format!("{requested:?} is rejected as reused, but was never used on this key"))
            }
            Observation::Superseded { call } => check_superseded(model, call),
            _ => Ok(()),
        }
    }
}

/// Checks that a put which was sent only once is not reported as a duplicate.
fn check_first_attempt_is_new(model: &Model, call: &Call, written: &WriteResult) -> CheckResult {
    match &call.request {
        Request::Put(put)
            if written.deduplicated && !model.key_of(call).1.history.is_retried(&put.value) && !put.options.retry =>
        {
            fail_on_key(call.key(), format!("the first attempt of {} was reported as a duplicate", written.dot))
        }
        _ => Ok(()),
    }
}

/// Checks that an operation really was applied and then superseded, if a reply says so.
fn check_superseded(model: &Model, call: &Call) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    let Some(requested) = client_operation(&call.request) else { return Ok(()) };
    let duplicates = key_model.history.versions_of(&requested);
    if key_model.history.versions().values().any(|other| duplicates.iter().any(|dot| other.author.saw.contains(dot))) {
        return Ok(());
    }
    fail_on_key(key, format!("the reply says that {requested:?} was superseded, but no write superseded it"))
}

/// Checks that the version in a reply belongs to the requested operation.
fn check_operation_of_reply(model: &Model, call: &Call, requested: &Operation, written: &WriteResult) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    match key_model.history.get(written.dot).map(|created| created.version.operation()) {
        Some(other) if other != Some(requested) => {
            fail_on_key(key, format!("{} belongs to {other:?}, but the request was {requested:?}", written.dot))
        }
        _ => Ok(()),
    }
}

/// Checks that a retry of an acknowledged write is deduplicated, provided that the replicas have neither changed nor
/// lost the write. If the key was deleted and garbage-collected, the reply contains no version.
fn check_deduplicated(
    model: &Model,
    now: Instant,
    call: &Call,
    requested: &Operation,
    written: &WriteResult,
) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    let options = call.request.options();
    if !options.retry || !options.strict {
        return Ok(());
    }
    let Some(acked) = call.acked_attempt else { return Ok(()) };
    let Some(acknowledged) = key_model.acknowledged.get(&acked) else { return Ok(()) };
    let is_match =
        written.dot == acked || key_model.history.duplicates(acked).any(|duplicate| duplicate == written.dot);
    let is_checked = model.changed_at < acknowledged.acked_at
        && now.since(acknowledged.acked_at) < MIN_DEDUP_WINDOW
        && !model.is_changing()
        && !is_lost_by_a_replica(model, key, acked)
        && !is_purged(key_model, requested)
        && !is_id_reused_for_key(key_model, requested);
    if !is_checked || (written.deduplicated && is_match) {
        return Ok(());
    }
    fail_on_key(
        key,
        format!("{} was written for {requested:?}, which was already acknowledged as {acked}", written.dot),
    )
}

/// Whether a node has lost the key after it had stored this version. Repair restores the key's current versions, but
/// not the operations that they replaced, so the N - W + 1 replicas that a retry reads may all be unaware of it.
fn is_lost_by_a_replica(model: &Model, key: &Key, dot: Dot) -> bool {
    let Some(created) = model.keys[key].history.get(dot) else { return false };
    model.nodes.iter().any(|node| {
        node.lost_data_at >= created.created_at && node.dropped.get(key).is_some_and(|history| history.covers(dot))
    })
}

/// Whether a version of the operation was deleted and garbage-collected.
fn is_purged(key_model: &KeyModel, requested: &Operation) -> bool {
    let is_match = |operation: Option<&Operation>| operation.is_some_and(|operation| operation.id == requested.id);
    let mut versions = key_model.history.versions().iter();
    versions.any(|(dot, created)| key_model.purged.contains(dot) && is_match(created.version.operation()))
}

/// Whether the request's operation id was used for a different write to its key.
pub(super) fn is_reused(model: &Model, call: &Call) -> bool {
    client_operation(&call.request).is_some_and(|requested| is_id_reused_for_key(model.key_of(call).1, &requested))
}

/// Whether the operation's id was used for a different write to this key.
fn is_id_reused_for_key(key_model: &KeyModel, requested: &Operation) -> bool {
    let mut operations = key_model.history.versions().values().filter_map(|created| created.version.operation());
    operations.any(|operation| operation.id == requested.id && operation.digest != requested.digest)
}

/// A read returns one version per operation, even if retries have left duplicates.
pub(super) fn one_version_per_operation(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Read(result)) } = observation else { return Ok(()) };
    let (key, key_model) = model.key_of(call);
    for sibling in &result.siblings {
        let mut duplicates = key_model.history.duplicates(sibling.dot);
        if let Some(duplicate) =
            duplicates.find(|duplicate| result.siblings.iter().any(|other| other.dot == *duplicate))
        {
            return fail_on_key(
                key,
                format!("a read returns {} and {duplicate}, which one operation wrote", sibling.dot),
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::WriteMode;

    use super::super::fixture::{Fixture, dot, found, get, put, version_set, written};
    use super::*;

    /// Whether the invariant accepts this reply to a retry of the put of "a" with the operation id "id", which was
    /// acknowledged with the dot 1:1.
    fn check(fixture: &Fixture, id: &str, reply: WriteResult) -> bool {
        let mut request = put("a", WriteMode::Blind, Some(id));
        let options = request.options_mut().unwrap();
        options.retry = true;
        options.strict = true;
        let call = Call { acked_attempt: Some(dot(1, 1)), ..fixture.call(request) };
        let outcome = Ok(Reply::Write(reply));
        let replied = Observation::Replied { call: &call, outcome: &outcome };
        Retry::default().observe(&fixture.model, Instant(20), &replied).is_ok()
    }

    fn with_acked_write() -> Fixture {
        let mut fixture = Fixture::new(2);
        fixture.create_from_put(dot(1, 1), put("a", WriteMode::Blind, Some("id")));
        fixture.create(dot(1, 2), &[(1, 1)], Some("a"));
        fixture.acknowledge(dot(1, 1), 1);
        fixture
    }

    #[test]
    fn retry_of_acknowledged_write_is_deduplicated() {
        let mut fixture = with_acked_write();
        assert!(check(&fixture, "id", written(dot(1, 1), &[], true)));
        assert!(!check(&fixture, "id", written(dot(1, 1), &[], false)), "the retry did not write it");
        assert!(!check(&fixture, "id", written(dot(1, 2), &[], true)), "another operation wrote it");
        assert!(!check(&fixture, "other", written(dot(1, 1), &[], true)), "the operation has another id");
        fixture.create_from_put(dot(2, 1), put("a", WriteMode::Blind, Some("id")));
        assert!(!check(&fixture, "id", written(dot(2, 1), &[], false)), "the write was done a second time");
        fixture.model.changed_at = Instant(19);
        assert!(check(&fixture, "id", written(dot(2, 1), &[], false)), "replicas have changed since");
    }

    #[test]
    fn retry_may_be_applied_again_after_a_replica_lost_the_write() {
        let mut fixture = with_acked_write();
        let duplicate = fixture.create_from_put(dot(2, 1), put("a", WriteMode::Blind, Some("id")));
        fixture.store(0, &version_set(&[(1, 1), (2, 1)], &[&duplicate]));
        fixture.model.lose_disk(Instant(15), 1);
        assert!(!check(&fixture, "id", written(dot(2, 1), &[], false)), "that node never had the write");
        fixture.model.lose_disk(Instant(15), 0);
        assert!(check(&fixture, "id", written(dot(2, 1), &[], false)));
    }

    #[test]
    fn version_is_acknowledged_as_new_only_once() {
        let (fixture, mut retry) = (with_acked_write(), Retry::default());
        let call = fixture.call(put("a", WriteMode::Blind, None));
        let outcome = Ok(Reply::Write(written(dot(1, 2), &[], false)));
        let mut is_accepted = || {
            retry.observe(&fixture.model, Instant(20), &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(is_accepted() && !is_accepted());
    }

    #[test]
    fn duplicates_are_not_returned_as_siblings() {
        let mut fixture = Fixture::new(3);
        for (dot, id) in [(dot(1, 1), "id"), (dot(2, 1), "id"), (dot(3, 1), "other")] {
            fixture.create_from_put(dot, put("a", WriteMode::Sibling, Some(id)));
        }
        let check_read = |other| {
            let outcome = Ok(Reply::Read(found(fixture.context_key, &[(dot(1, 1), "a"), (other, "a")], 2)));
            one_version_per_operation(
                &fixture.model,
                Instant(1),
                &Observation::Replied { call: &fixture.call(get()), outcome: &outcome },
            )
        };
        assert_eq!(check_read(dot(3, 1)), Ok(()));
        assert!(check_read(dot(2, 1)).is_err());
    }
}
