//! Conditional writes (compare-and-set): if one succeeds, its author had seen every write that W replicas had
//! acknowledged. If it is rejected, it has written nothing.
//!
//! Of two concurrent conditional writes, only one succeeds if they have the same coordinator.

use std::collections::BTreeSet;

use sloop_protocol::causality::Version;
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{Delete, Precondition, Reply, Request, ServerError, WriteMode, WriteResult};
use sloop_wire::types::{Dot, Key, Value};

use super::{Call, CheckResult, Instant, Invariant, KeyModel, Model, Observation, fail_on_key};
use crate::checker::history::{CreatedVersion, mode};

#[derive(Default)]
pub(super) struct Preconditions {
    /// Values of writes that were rejected.
    rejected: BTreeSet<(Key, Value)>,
}

impl Invariant for Preconditions {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Replied { call, outcome: Ok(Reply::Write(written)) }
                if !may_be_earlier_attempt(model, call, written) =>
            {
                check_success(model, call, written)
            }
            Observation::Replied { call, outcome: Err(ServerError::PreconditionFailed { is_retry: false, .. }) } => {
                self.check_rejection(model, call)
            }
            Observation::Appended { append, is_new: true, .. } => self.check_created(append),
            _ => Ok(()),
        }
    }
}

/// Whether the reply may describe an earlier request, which cannot have seen the writes that were acknowledged since.
///
/// A client that reuses an operation id for an identical delete repeats the operation without the `retry` flag. A node
/// that forwards such a request twice attributes the duplicate to its own first attempt, and reports `incomplete`.
fn may_be_earlier_attempt(model: &Model, call: &Call, written: &WriteResult) -> bool {
    let is_unflagged_retry = match &call.request {
        Request::Delete(Delete { operation: Some(id), options, .. }) => {
            !options.retry && model.key_of(call).1.history.is_delete_retried(id)
        }
        _ => false,
    };
    written.deduplicated || (written.incomplete && is_unflagged_retry)
}

fn check_success(model: &Model, call: &Call, WriteResult { dot: write, quorum, .. }: &WriteResult) -> CheckResult {
    let Some(precondition) = precondition_of(call) else { return Ok(()) };
    let (key, key_model) = model.key_of(call);
    let (n, r) = (quorum.n, min_replicas_read(model, call, quorum.n));
    // A removed node that was only paused may check the precondition against its own stale copy. With R = 2 it would
    // need another replica, and those reject its reads.
    if (r == 1 && model.may_run_on_removed_node(call)) || model.overlaps_resize(call) {
        return Ok(());
    }
    for (w, acked) in model.visible_to(call, key_model, (r, n)) {
        if let Some(dot) = acked.dots_before(call).find(|dot| !is_allowed(key_model, precondition, *dot, *write)) {
            return fail_on_key(
                key,
                format!("{write} passed the precondition {precondition:?}, but {w} replicas had acknowledged {dot}"),
            );
        }
    }
    Ok(())
}

fn precondition_of(call: &Call) -> Option<Precondition> {
    match mode(&call.request)? {
        WriteMode::Absent => Some(Precondition::Absent),
        WriteMode::Unchanged(_) => Some(Precondition::Unchanged),
        _ => None,
    }
}

/// Checks a precondition against the previous version from the same coordinator, even if that is not yet durable. On a
/// healthy cluster, the invariant `first_replica` ensures that racing writes have the same coordinator.
pub(super) fn one_winner(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
    let Some(precondition) = precondition_of(call) else { return Ok(()) };
    let (key, key_model) = model.key_of(call);
    let Some(previous) = key_model.history.previous_from_same_actor(written.dot) else { return Ok(()) };
    let (previous, dot) = (previous.version.dot, written.dot);
    // A coordinator discards the late duplicate of a write that has been replaced.
    let is_duplicate = key_model.history.duplicates(previous).next().is_some();
    if is_duplicate || model.is_touch(call, previous) || is_allowed(key_model, precondition, previous, dot) {
        return Ok(());
    }
    fail_on_key(
        key,
        format!("{dot} passed the precondition {precondition:?}, but its coordinator had written {previous}"),
    )
}

/// Returns the fewest replicas that a write may have read before it created its version.
pub(super) fn min_replicas_read(model: &Model, call: &Call, n: u8) -> u8 {
    if call.is_local() { 1 } else { model.config.replication_with(n).r }
}

/// Checks that a delete without a context removes every value that W replicas had acknowledged before it started.
pub(super) fn deleted(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
    let is_blind_delete = matches!(&call.request, Request::Delete(Delete { mode: WriteMode::Blind, .. }));
    if !is_blind_delete || may_be_earlier_attempt(model, call, written) {
        return Ok(());
    }
    let WriteResult { dot: write, quorum, .. } = written;
    let (key, key_model) = model.key_of(call);
    let history = &key_model.history;
    let r = min_replicas_read(model, call, quorum.n);
    let is_purged = |dot: &Dot| key_model.purged.contains(dot);
    // As for conditional writes, a removed node may still read its own stale copy.
    if (r == 1 && model.may_run_on_removed_node(call)) || model.overlaps_resize(call) {
        return Ok(());
    }
    for (w, acked) in model.visible_to(call, key_model, (r, quorum.n)) {
        let survives = |dot: &Dot| !is_purged(dot) && !history.descends_from([*write], *dot);
        if let Some(dot) = acked.dots_before(call).find(survives) {
            return fail_on_key(key, format!("the delete {write} missed {dot}, which {w} replicas had acknowledged"));
        }
    }
    Ok(())
}

impl Preconditions {
    /// Checks that no version of a rejected write exists, and remembers that none may appear later.
    fn check_rejection(&mut self, model: &Model, call: &Call) -> CheckResult {
        let Request::Put(put) = &call.request else { return Ok(()) };
        // The client has sent the write before, so an earlier attempt may have written.
        if put.options.retry {
            return Ok(());
        }
        let mut versions = model.keys[&put.key].history.versions().values().map(|created| &created.version);
        if let Some(Version { dot, .. }) = versions.find(|version| version.value.as_ref() == Some(&put.value)) {
            return fail_on_key(&put.key, format!("{dot} was written, but the reply says that nothing was written"));
        }
        self.rejected.insert((put.key.clone(), put.value.clone()));
        Ok(())
    }

    /// Checks that a rejected write does not create a version later. A retry of it may, because its precondition may
    /// hold by then.
    fn check_created(&self, append: &Append) -> CheckResult {
        let Mutation::Merge { incoming, .. } = &append.mutation else { return Ok(()) };
        let is_first_attempt = |version: &&Version| !version.is_retry();
        for version in incoming.as_slice().iter().filter(is_first_attempt) {
            let Some(value) = &version.value else { continue };
            if self.rejected.contains(&(append.key.clone(), value.clone())) {
                return fail_on_key(&append.key, format!("{} is written after its rejection", version.dot));
            }
        }
        Ok(())
    }
}

/// Whether a precondition permits `write` although the version `dot` exists. `Unchanged` requires that the
/// writer had seen `dot` or a successor; `Absent` requires that `dot` was deleted or has expired.
fn is_allowed(key_model: &KeyModel, precondition: Precondition, dot: Dot, write: Dot) -> bool {
    let history = &key_model.history;
    let Some(created) = history.get(write).filter(|created| created.author.is_certain) else { return true };
    // A delete in sibling mode deletes nothing.
    let is_noop_delete =
        |other: &CreatedVersion| other.version.is_tombstone() && other.author.mode == WriteMode::Sibling;
    if key_model.purged.contains(&dot)
        || history.duplicates(dot).any(|duplicate| key_model.purged.contains(&duplicate))
        || history.duplicates(write).any(|duplicate| duplicate == dot)
        || history.get(dot).is_some_and(is_noop_delete)
    {
        return true;
    }
    match precondition {
        Precondition::Unchanged => history.descends_from(created.author.saw.iter().copied(), dot),
        Precondition::Absent => {
            let removes_value = |version: &Version| version.is_tombstone() || version.expires_at().is_some();
            let removals =
                history.versions().values().map(|created| &created.version).filter(|version| removes_value(version));
            let removals = removals.map(|version| version.dot).filter(|removal| *removal != write);
            history.descends_from(removals, dot)
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sloop_wire::message::{Outcome, QuorumReport, RequestOptions};
    use sloop_wire::types::OperationId;

    use super::super::fixture::{Fixture, append_version, dot, key, put, written};
    use super::*;

    fn check_reply(
        fixture: &Fixture,
        preconditions: &mut Preconditions,
        request: Request,
        outcome: &Outcome,
    ) -> CheckResult {
        preconditions.observe(
            &fixture.model,
            Instant(12),
            &Observation::Replied { call: &fixture.call(request), outcome },
        )
    }

    /// Checks a put-if-absent that created the dot 2:1.
    fn check_put_if_absent(fixture: &Fixture) -> CheckResult {
        let quorum = QuorumReport { n: 3, required: 2, replicas: 2, ..QuorumReport::default() };
        let outcome = Ok(Reply::Write(WriteResult { quorum, ..written(dot(2, 1), &[], false) }));
        check_reply(fixture, &mut Preconditions::default(), put("b", WriteMode::Absent, None), &outcome)
    }

    #[test]
    fn one_coordinator_admits_one_winner() {
        for (previous, is_ok) in [(None, true), (Some("a"), false)] {
            let mut fixture = Fixture::new(3);
            fixture.create(dot(1, 1), &[], previous);
            fixture.create(dot(1, 2), &[], Some("b"));
            let call = fixture.call(put("b", WriteMode::Absent, None));
            let outcome = Ok(Reply::Write(WriteResult { dot: dot(1, 2), ..WriteResult::default() }));
            let replied = Observation::Replied { call: &call, outcome: &outcome };
            assert_eq!(one_winner(&fixture.model, Instant(12), &replied).is_ok(), is_ok);
        }
    }

    #[test]
    fn put_if_absent_requires_a_prior_delete() {
        let mut fixture = Fixture::new(3);
        fixture.create_from_put(dot(2, 1), put("b", WriteMode::Absent, None));
        assert_eq!(check_put_if_absent(&fixture), Ok(()));
        fixture.create(dot(1, 1), &[], Some("a"));
        assert_eq!(check_put_if_absent(&fixture), Ok(()), "the value was not acknowledged");
        fixture.acknowledge(dot(1, 1), 1);
        assert_eq!(check_put_if_absent(&fixture), Ok(()), "the two replicas that were asked may lack it");
        fixture.acknowledge(dot(1, 1), 2);
        assert!(check_put_if_absent(&fixture).is_err());
        fixture.create(dot(1, 2), &[(1, 1)], None);
        assert_eq!(check_put_if_absent(&fixture), Ok(()));
    }

    #[test]
    fn repeated_delete_need_not_remove_later_values() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], None);
        fixture.create(dot(2, 1), &[], Some("a"));
        fixture.acknowledge(dot(2, 1), 2);
        let operation = Some(OperationId::new("id").unwrap());
        let options = RequestOptions::default();
        let request = Request::Delete(Delete { key: key(), mode: WriteMode::Blind, operation, options });
        let mut send = |incomplete| {
            let call = fixture.model.start_call(Instant(11), 0, &request);
            let quorum = QuorumReport { n: 3, required: 2, replicas: 2, ..QuorumReport::default() };
            let outcome = Ok(Reply::Write(WriteResult { quorum, incomplete, ..written(dot(1, 1), &[], false) }));
            deleted(&fixture.model, Instant(12), &Observation::Replied { call: &call, outcome: &outcome })
        };
        assert!(send(true).is_err(), "there is no earlier request");
        assert_eq!(send(true), Ok(()));
        assert!(send(false).is_err(), "the reply says that this request wrote the tombstone");
    }

    #[test]
    fn rejected_write_never_appears() {
        let rejected = |is_retry| {
            Err(ServerError::PreconditionFailed { precondition: Precondition::Absent, is_retry, context: Bytes::new() })
        };
        let request = || put("a", WriteMode::Absent, None);
        let mut fixture = Fixture::new(3);
        let mut preconditions = Preconditions::default();
        assert_eq!(check_reply(&fixture, &mut preconditions, request(), &rejected(false)), Ok(()));
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        let append = append_version(&version);
        let creation = Observation::Appended { node: 0, append: &append, is_new: true };
        assert!(preconditions.observe(&fixture.model, Instant(13), &creation).is_err());
        assert!(check_reply(&fixture, &mut preconditions, request(), &rejected(false)).is_err());
        assert_eq!(
            check_reply(&fixture, &mut preconditions, request(), &rejected(true)),
            Ok(()),
            "an earlier attempt may have written"
        );
    }
}
