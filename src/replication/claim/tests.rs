use sloop_wire::limits::{MAX_KEY_BYTES, MAX_OPERATION_ID_BYTES};
use sloop_wire::message::{FieldChange, Precondition, QuorumReport, ReadResult, Sibling, revision_context};
use sloop_wire::ring::ShardMap;

use super::*;

const UNKNOWN: ServerError = ServerError::QuorumNotMet { needed: 2, got: 1 };
const NO_MAJORITY: ServerError = ServerError::NoMajority { needed: 1, got: 1 };
const START: Instant = Instant(0);

fn start(version: ClusterVersion, strict: bool, retry: bool) -> (ClaimedAdd, Step) {
    let mut patch = Patch::new(Key::new("k").unwrap(), vec![("n".into(), FieldChange::Add(1))]);
    patch.operation = OperationId::new("id").ok();
    patch.options = RequestOptions { strict, retry, ..patch.options };
    let view = View { version, ..View::standalone("a", ShardMap { count: 1, salt: 0 }, 16) };
    ClaimedAdd::start(patch, &view, 7, START)
}

fn claiming() -> (ClaimedAdd, Step) {
    start(ClusterVersion::SIXTH, false, false)
}

fn next(step: &Step) -> &'static str {
    match step.next.as_ref().map(|(_, request)| request) {
        None => "nothing",
        Some(Request::Put(_)) => "claim",
        Some(Request::Get(_)) => "watch",
        Some(Request::Delete(Delete { mode: WriteMode::Revision(9), .. })) => "release",
        Some(Request::Patch(Patch { is_lookup: true, .. })) => "look up",
        Some(Request::Patch(_)) => "patch",
        Some(other) => panic!("{other:?}"),
    }
}

fn operation(step: &Step) -> Option<&OperationId> {
    step.next.as_ref()?.1.operation()
}

fn won(add: &ClaimedAdd) -> Reply {
    Reply::Write(WriteResult { context: revision_context(&add.claim, 9), ..WriteResult::default() })
}

fn lost() -> ServerError {
    ServerError::PreconditionFailed { precondition: Precondition::Absent, context: Default::default() }
}

fn found(value: Option<Value>) -> Reply {
    Reply::Read(ReadResult {
        siblings: value.into_iter().map(|value| Sibling { value, ..Sibling::default() }).collect(),
        context: Default::default(),
        quorum: QuorumReport::default(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: Vec::new(),
    })
}

#[test]
fn winner_releases_its_claim_only_if_it_has_written_nothing() {
    for (error, then) in [(UNKNOWN, "nothing"), (NO_MAJORITY, "release")] {
        let (mut add, _) = claiming();
        assert_eq!(next(&add.on_outcome(Ok(won(&add)), START)), "patch");
        let step = add.on_outcome(Err(error.clone()), START);
        assert_eq!((next(&step), step.answer), (then, Some(Err(AddError::Failed(error)))));
    }
}

#[test]
fn claim_that_is_won_after_the_deadline_runs_nothing() {
    let (mut add, _) = claiming();
    let step = add.on_outcome(Ok(won(&add)), START + Duration::from_secs(6));
    let error = ServerError::TooLate { waited_ms: 6_000 };
    assert_eq!((next(&step), step.answer), ("release", Some(Err(AddError::Failed(error)))));
}

#[test]
fn unknown_claim_is_settled_and_released() {
    let (mut add, first) = claiming();
    let step = add.on_outcome(Err(UNKNOWN), START);
    assert_eq!(step.answer, Some(Err(AddError::Failed(NO_MAJORITY))));
    assert_eq!(operation(&step), operation(&first));
    assert_eq!(next(&add.on_outcome(Err(NO_MAJORITY), START)), "claim");
    assert_eq!(next(&add.on_outcome(Ok(won(&add)), START)), "release");
    assert_eq!(next(&add.on_outcome(Err(UNKNOWN), START)), "release");
    assert_eq!(next(&add.on_outcome(Err(UNKNOWN), START + 2 * DEDUP_WINDOW)), "nothing");
}

#[test]
fn loser_waits_for_the_winner_and_takes_a_released_claim() {
    let (mut add, first) = claiming();
    assert_eq!(next(&add.on_outcome(Err(lost()), START)), "look up");
    assert_eq!(next(&add.on_outcome(Err(UNKNOWN), START)), "watch");
    assert_eq!(next(&add.on_outcome(Ok(found(Some(add.claim_value()))), START)), "look up");
    assert_eq!(next(&add.on_outcome(Err(UNKNOWN), START)), "watch");
    let again = add.on_outcome(Ok(found(None)), START);
    assert_eq!(next(&again), "claim");
    assert_ne!(operation(&again), operation(&first), "the first put would only be rejected again");

    assert_eq!(next(&add.on_outcome(Err(lost()), START)), "look up");
    let step = add.on_outcome(Err(NO_MAJORITY), START + Duration::from_secs(2));
    assert_eq!((next(&step), step.answer), ("nothing", Some(Err(AddError::EarlierAttemptUnknown))));
}

#[test]
fn claim_of_another_patch_is_a_reused_id() {
    let (mut add, _) = claiming();
    assert_eq!(next(&add.on_outcome(Err(lost()), START)), "look up");
    assert_eq!(next(&add.on_outcome(Err(UNKNOWN), START)), "watch");
    let step = add.on_outcome(Ok(found(Some(Value::default()))), START);
    assert_eq!(step.answer, Some(Err(AddError::Failed(ServerError::OperationReused))));
}

fn degraded(incomplete: bool) -> Reply {
    let quorum = QuorumReport { degraded: true, ..QuorumReport::default() };
    Reply::Write(WriteResult { quorum, incomplete, ..WriteResult::default() })
}

#[test]
fn only_a_first_attempt_in_a_minority_runs_without_its_claim() {
    for (retry, then) in [(false, "patch"), (true, "look up")] {
        let (mut add, _) = start(ClusterVersion::SIXTH, false, retry);
        assert_eq!(next(&add.on_outcome(Ok(degraded(false)), START)), then);
    }
    // One node that was suspended can cause this error.
    let step = claiming().0.on_outcome(Err(ServerError::ClocksDisagree), START);
    assert_eq!((next(&step), step.answer), ("nothing", Some(Err(AddError::Failed(ServerError::ClocksDisagree)))));
}

#[test]
fn retry_in_a_minority_settles_a_claim_that_it_may_have_won() {
    for (may_have_won, then) in [(false, "nothing"), (true, "claim")] {
        let (mut add, _) = start(ClusterVersion::SIXTH, false, true);
        assert_eq!(next(&add.on_outcome(Ok(degraded(may_have_won)), START)), "look up");
        let step = add.on_outcome(Err(ServerError::PatchNotFound { needed: 2 }), START);
        assert_eq!((next(&step), step.answer), (then, Some(Err(AddError::EarlierAttemptUnknown))));
    }
}

#[test]
fn retry_that_wins_the_claim_is_complete() {
    let (mut add, _) = start(ClusterVersion::SIXTH, false, true);
    assert_eq!(next(&add.on_outcome(Ok(won(&add)), START)), "patch");
    let step = add.on_outcome(Ok(Reply::Write(WriteResult { incomplete: true, ..WriteResult::default() })), START);
    assert_eq!(step.answer, Some(Ok(Reply::Write(WriteResult::default()))));
}

#[test]
fn cluster_of_an_older_version_claims_nothing() {
    for (strict, retry, first) in [(true, false, "patch"), (false, true, "patch"), (true, true, "look up")] {
        assert_eq!(next(&start(ClusterVersion::FIFTH, strict, retry).1), first);
    }
}

#[test]
fn claim_is_in_the_partition_of_its_key_and_names_one_id() {
    let ring = Ring::new(1_024);
    let (long_key, long_id) = ("k".repeat(MAX_KEY_BYTES), "i".repeat(MAX_OPERATION_ID_BYTES));
    let pairs = [("ab", "c"), ("b", "ca"), ("a", "bc"), ("{a}b", "c"), ("{a}c", "c"), (&*long_key, &*long_id)];
    let claims = pairs.map(|(key, id)| {
        let key = Key::new(key).unwrap();
        let claim = claim_key(ring, &key, &OperationId::new(id).unwrap());
        assert!(claim.is_claim() && claim.is_linearizable() && !key.is_claim());
        assert_eq!(ring.partition(&claim), ring.partition(&key));
        assert!(!Key::new([claim.as_bytes(), b"x"].concat()).unwrap().is_claim());
        claim
    });
    assert_eq!(std::collections::BTreeSet::from(claims.clone()).len(), pairs.len());
    // Stored claims depend on this format.
    assert_eq!(hex::encode(claims[0].as_bytes()), "3dffd93d596f68ef16b6142fcb85b9e0222d72fdca7c67133c510d2b1402");
}
