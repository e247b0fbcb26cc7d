use std::collections::BTreeMap;

use proptest::prelude::*;
use sloop_wire::message::{
    ApplyRequest, Change, Condition, Expiry, FieldChange, Get, Patch, ProgramEffect, SetCondition, TouchCondition,
};
use sloop_wire::types::OperationId;

use super::*;
use crate::causality::encoding::{decode_versions, encode_versions};

const START: WallTime = WallTime(1_000_000);

/// One key, on which every request runs in a round of its own.
struct TestKey {
    stored: Option<VersionSet>,
    floor: Floor,
    now: WallTime,
    proposals: u64,
}

impl TestKey {
    fn new() -> TestKey {
        TestKey { stored: None, floor: Floor::default(), now: START, proposals: 0 }
    }

    fn batch(&self) -> Batch<'_> {
        Batch::new(self.stored.as_ref(), self.floor, self.now)
    }

    fn run_batch(&mut self, requests: &[Request]) -> Vec<Outcome> {
        let mut batch = self.batch();
        batch.interpreter = Some(&Counter);
        let outcomes = requests.iter().map(|request| batch.apply(request)).collect();
        if batch.is_changed() {
            let proposal = batch.into_register(Ballot::default(), self.proposals + 1);
            self.proposals += 1;
            self.stored = Some(decode_versions(&encode_versions(&proposal)).unwrap());
        }
        outcomes
    }

    fn run(&mut self, request: &Request) -> Outcome {
        self.run_batch(std::slice::from_ref(request)).remove(0)
    }

    /// Returns the value and the revision.
    fn get(&mut self) -> (Option<Value>, u64) {
        let Ok(Reply::Read(found)) = self.run(&Request::Get(Get::new(key()))) else { panic!("a get cannot fail") };
        (found.siblings.first().map(|sibling| sibling.value.clone()), found.revision())
    }

    fn register(&self) -> &Register {
        self.stored.as_ref().unwrap().register().unwrap()
    }

    fn sleep(&mut self, seconds: i64) {
        self.now = self.now.offset_by(1_000 * seconds);
    }

    /// Removes the register, as garbage collection does.
    fn collect(&mut self) {
        self.floor = self.register().floor();
        self.stored = None;
    }
}

#[test]
fn new_collections_wait_for_cluster_version_6() {
    use sloop_wire::message::collection::{Element, encode};

    let names = Vec::from_iter((0..1_024).map(|i| i.to_string()));
    let full = encode(names.iter().map(|name| [name.as_bytes(); 2])).unwrap().unwrap();
    let set = |value| {
        Request::Edit(Edit::new(key(), Change::Set { value, condition: SetCondition::Always, keeps_expiry: false }))
    };
    let grow = Patch::new(key(), vec![("new".into(), FieldChange::Add(1))]).into_request(WriteMode::Blind).unwrap();
    let list = encode([Element(b"a")]).unwrap().unwrap();
    let (mode, options) = (WriteMode::Blind, RequestOptions::default());
    let put = Request::Put(Put { key: key(), value: list.clone(), mode, operation: None, options });
    for request in [grow, set(list), put] {
        let mut batch = Batch::new(None, Floor::default(), START);
        batch.version = ClusterVersion::FIFTH;
        assert!(batch.apply(&numbered(set(full.clone()), 1, 1)).is_ok());
        assert_eq!(batch.apply(&numbered(request.clone(), 2, 1)), Err(EditError::TooManyFields.into()));
        assert_eq!(batch.value.as_ref(), Some(&full));
        batch.version = ClusterVersion::SIXTH;
        assert!(batch.apply(&numbered(request, 3, 1)).is_ok());
    }
}

fn key() -> Key {
    Key::new("=k").unwrap()
}

fn value(text: &str) -> Value {
    Value::new(text.to_owned()).unwrap()
}

fn numbered(mut request: Request, writer: u64, number: u64) -> Request {
    *request.operation_mut().unwrap() = Some(OperationNumber { writer, number }.pack());
    request
}

fn put(writer: u64, number: u64, text: &str, mode: WriteMode) -> Request {
    let options = RequestOptions::default();
    numbered(Request::Put(Put { key: key(), value: value(text), mode, operation: None, options }), writer, number)
}

fn delete(writer: u64, number: u64, mode: WriteMode) -> Request {
    let options = RequestOptions::default();
    numbered(Request::Delete(Delete { key: key(), mode, operation: None, options }), writer, number)
}

fn edit(writer: u64, number: u64, change: Change) -> Request {
    numbered(Request::Edit(Edit { returns_previous: true, ..Edit::new(key(), change) }), writer, number)
}

fn retry(request: &Request) -> Request {
    let mut request = request.clone();
    request.options_mut().unwrap().retry = true;
    request
}

fn expiring(mut request: Request, expiry: Expiry) -> Request {
    request.options_mut().unwrap().expiry = Some(expiry);
    request
}

fn revision(outcome: Outcome) -> u64 {
    match outcome {
        Ok(Reply::Write(written)) => written.dot.counter,
        Ok(Reply::Edit(edited)) => edited.revision,
        other => panic!("not a successful write: {other:?}"),
    }
}

fn is_applied(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(Reply::Write(_) | Reply::Edit(EditResult { applied: true, .. })))
}

fn without_deduplicated(mut outcome: Outcome) -> Outcome {
    if let Ok(Reply::Write(WriteResult { deduplicated, .. }) | Reply::Edit(EditResult { deduplicated, .. })) =
        &mut outcome
    {
        *deduplicated = false;
    }
    outcome
}

#[test]
fn uncertainty_about_the_time_rejects_all_of_a_request() {
    let mut k = TestKey::new();
    k.run(&put(1, 1, "a", WriteMode::Blind)).unwrap();
    let touch = expiring(Request::Edit(Edit::new(key(), Change::Touch(TouchCondition::Always))), Expiry::After(1_000));
    let requests = vec![Request::Edit(Edit::new(key(), Change::Delete)), touch];
    let group = Group::new(key(), requests, None);
    let maybe_expired = expiring(put(2, 1, "b", WriteMode::Blind), Expiry::At(START.offset_by(-1_000)));
    for request in [numbered(Request::Group(group), 2, 1), maybe_expired] {
        let mut batch = k.batch();
        batch.uncertainty = Uncertainty { ahead_ms: 5_000, behind_ms: 0 };
        assert_eq!((batch.apply(&request), batch.is_changed()), (Err(ServerError::ClocksDisagree), false));
    }
}

#[test]
fn slow_proposer_blames_no_lease_for_being_from_the_future() {
    let mut k = TestKey::new();
    let lock = |writer| expiring(put(writer, 1, "held", WriteMode::Absent), Expiry::After(86_400_000));
    k.run(&lock(1)).unwrap();
    k.sleep(-120);
    assert!(matches!(k.run(&lock(2)), Err(ServerError::LeaseFromFuture { ahead_seconds: 120, .. })));
    let mut batch = k.batch();
    batch.uncertainty = Uncertainty { ahead_ms: 0, behind_ms: 120_000 };
    assert!(matches!(batch.apply(&lock(2)), Err(ServerError::PreconditionFailed { .. })));
}

#[test]
fn retried_group_is_not_applied_again() {
    for (token, is_stored) in [("t".to_owned(), true), ("t".repeat(MAX_PREVIOUS_BYTES), false)] {
        let mut register = TestKey::new();
        register.run(&put(1, 1, &token, WriteMode::Blind)).unwrap();
        let requests = vec![Request::Get(Get::new(key())), Request::Edit(Edit::new(key(), Change::Delete))];
        let group = Group::new(key(), requests, None);
        let redeem = numbered(Request::Group(group), 2, 1);
        let first = register.run(&redeem);
        assert_eq!(register.get().0, None);
        register.run(&put(1, 2, "next", WriteMode::Blind)).unwrap();
        assert_eq!(register.run(&retry(&redeem)), if is_stored { first } else { Err(ServerError::ResultLost) });
        assert_eq!(register.get().0, Some(value("next")));
    }
}

/// Starts a watch, and returns the transaction that then adds 1.
fn watch(k: &mut TestKey, writer: u64) -> Request {
    let group = |requests, watch, number| {
        numbered(Request::Group(Group::new(key(), requests, Some(watch))), writer, micros(START) + number)
    };
    let revision = revision(k.run(&group(vec![], Watch::Start, 1)));
    group(vec![Request::Edit(Edit::new(key(), Change::Add(1)))], Watch::Check(revision), 2)
}

fn is_conflict(outcome: &Outcome) -> bool {
    matches!(outcome, Err(ServerError::PreconditionFailed { .. }))
}

#[test]
fn only_the_first_of_two_watchers_commits() {
    let mut k = TestKey::new();
    for (writer, sum) in [(1, "1"), (3, "2")] {
        let [first, second] = [writer, writer + 1].map(|writer| watch(&mut k, writer));
        let committed = k.run(&first);
        assert!(committed.is_ok() && is_conflict(&k.run(&second)));
        assert_eq!(k.run(&retry(&first)), committed, "a retry is not in conflict with its first attempt");
        assert!(is_conflict(&k.run(&retry(&second))));
        assert_eq!(k.get().0, Some(value(sum)));
    }
}

#[test]
fn watch_notices_a_key_that_came_and_went() {
    for (is_collected, seconds) in [(false, 1), (true, 1), (false, -10), (true, -10)] {
        let mut k = TestKey::new();
        k.floor.revision = micros(START) + 2;
        let transaction = watch(&mut k, 1);
        // The next proposer has another floor, from which the two writes would lead to the first one's.
        k.floor.revision = micros(START);
        k.sleep(seconds);
        k.run(&put(2, 1, "a", WriteMode::Blind)).unwrap();
        k.run(&delete(2, 2, WriteMode::Blind)).unwrap();
        if is_collected {
            k.collect();
        }
        assert!(is_conflict(&k.run(&transaction)), "{is_collected}, {seconds}");
        assert_eq!(k.get().0, None);
    }
}

#[test]
fn watch_of_an_absent_key_ignores_the_collection_of_others() {
    let mut k = TestKey::new();
    let transaction = watch(&mut k, 1);
    k.floor.revision = micros(START) + 1_000;
    k.run(&transaction).unwrap();
}

#[test]
fn watch_notices_only_a_later_expiry() {
    let mut k = TestKey::new();
    k.run(&expiring(put(1, 1, "5", WriteMode::Blind), Expiry::After(1_000))).unwrap();
    let before = watch(&mut k, 2);
    k.sleep(1);
    assert!(is_conflict(&k.batch().apply(&before)));
    let after = watch(&mut k, 3);
    k.run(&after).unwrap();
    assert_eq!(k.get().0, Some(value("1")));
}

#[test]
fn compare_and_set_needs_the_current_revision() {
    let mut k = TestKey::new();
    let first = revision(k.run(&put(1, 1, "a", WriteMode::Revision(0))));
    assert_eq!(first, micros(START));
    for mode in [WriteMode::Absent, WriteMode::Revision(0), WriteMode::Revision(first + 1)] {
        assert_eq!(k.run(&put(2, 1, "b", mode)).unwrap_err().revision(), Some(first));
    }
    assert_eq!(k.proposals, 1, "a rejected first attempt changes nothing");
    let by_context = WriteMode::Context(revision_context(&key(), first));
    assert_eq!(revision(k.run(&put(2, 2, "b", by_context.clone()))), first + 1);
    assert_eq!(k.run(&delete(1, 2, by_context)).unwrap_err().revision(), Some(first + 1));
    assert_eq!(k.get(), (Some(value("b")), first + 1));
}

#[test]
fn revisions_rise_across_deletes_and_collection() {
    let mut k = TestKey::new();
    let first = revision(k.run(&put(1, 1, "a", WriteMode::Blind)));
    k.sleep(-100);
    let Ok(Reply::Write(deleted)) = k.run(&delete(1, 2, WriteMode::Revision(first))) else { panic!("rejected") };
    assert_eq!((deleted.dot.counter, deleted.revision(), k.get()), (first + 1, 0, (None, 0)));
    k.collect();
    assert!(matches!(k.run(&retry(&put(1, 1, "a", WriteMode::Blind))), Err(error) if error.may_have_written()));
    assert_eq!(revision(k.run(&put(1, 3, "b", WriteMode::Absent))), first + 2);
}

#[test]
fn expired_value_stays_gone_on_slower_clocks() {
    let mut k = TestKey::new();
    let first = revision(k.run(&expiring(put(1, 1, "a", WriteMode::Absent), Expiry::After(2_000))));
    k.sleep(1);
    assert_eq!((k.get().1, k.batch().expires_at()), (first, Some(START.offset_by(2_000))));
    k.sleep(4);
    assert_eq!(k.get(), (None, 0));
    assert_eq!(k.stored.as_ref().unwrap().as_slice()[0].written_at, START.offset_by(2_000));
    k.sleep(-5);
    assert_eq!(k.get(), (None, 0));
    assert!(k.run(&put(1, 2, "renewed", WriteMode::Revision(first))).is_err());
}

#[test]
fn rewrite_changes_only_the_rank() {
    let mut k = TestKey::new();
    k.run(&delete(1, 1, WriteMode::Blind)).unwrap();
    k.sleep(1_000);
    let ballot = Ballot { count: 5, ..Ballot::default() };
    let expected = Register { ballot, ..k.register().clone() }.into_versions(9, None, START, None);
    assert_eq!(k.batch().into_register(ballot, 9), expected);
}

#[test]
fn rejected_retry_also_rejects_its_first_attempt() {
    let mut k = TestKey::new();
    k.run(&put(1, 1, "text", WriteMode::Blind)).unwrap();
    let attempts = [
        put(2, 1, "b", WriteMode::Absent),
        edit(3, 1, Change::Add(1)),
        edit(4, 1, Change::Set { value: value("c"), condition: SetCondition::IfAbsent, keeps_expiry: false }),
        expiring(put(5, 1, "d", WriteMode::Blind), Expiry::At(START)),
    ];
    let rejections = k.run_batch(&attempts.each_ref().map(retry));
    assert!(
        !rejections
            .iter()
            .any(|outcome| is_applied(outcome) || outcome.as_ref().is_err_and(ServerError::may_have_written))
    );
    k.run(&delete(1, 2, WriteMode::Blind)).unwrap();
    k.sleep(-1);
    assert_eq!(k.run_batch(&attempts), rejections);
    assert_eq!(k.get(), (None, 0));
}

#[test]
fn retry_returns_only_small_previous_values() {
    for (bytes, is_kept) in [(MAX_PREVIOUS_BYTES, true), (MAX_PREVIOUS_BYTES + 1, false)] {
        let mut k = TestKey::new();
        let text = "x".repeat(bytes);
        k.run(&put(1, 1, &text, WriteMode::Blind)).unwrap();
        let take = edit(1, 2, Change::Delete);
        let Ok(Reply::Edit(first)) = k.run(&take) else { panic!("rejected") };
        assert_eq!((first.previous.clone(), first.revision), (Some(value(&text)), 0));
        k.run(&put(2, 1, "new", WriteMode::Blind)).unwrap();
        let repeated = Ok(Reply::Edit(EditResult { deduplicated: true, ..first }));
        assert_eq!(k.run(&retry(&take)), if is_kept { repeated } else { Err(ServerError::ResultLost) });
        assert_eq!(k.get().0, Some(value("new")));
    }
}

#[test]
fn ids_must_ascend_and_match_the_clock() {
    let mut k = TestKey::new();
    let now = micros(START);
    k.run(&put(1, 5, "a", WriteMode::Blind)).unwrap();
    assert_eq!(k.run(&put(1, 5, "other", WriteMode::Blind)), Err(ServerError::OperationReused));
    let older = put(1, 4, "a", WriteMode::Blind);
    assert_eq!(k.run(&older), Err(ServerError::OperationTooOld { forgotten: 5, now, is_retry: false }));
    assert!(k.run(&retry(&older)).unwrap_err().may_have_written());
    let number = now + 60_000_001;
    let ahead = put(2, number, "a", WriteMode::Blind);
    assert_eq!(k.run(&ahead), Err(ServerError::OperationAhead { number, now }));
    assert!(k.run(&retry(&ahead)).unwrap_err().may_have_written(), "another clock may accept the first attempt");
    assert!(k.run(&put(2, number - 1, "a", WriteMode::Blind)).is_ok());
}

#[test]
fn corrected_clock_does_not_lock_writers_out() {
    let mut k = TestKey::new();
    k.sleep(3_600);
    let forgotten = micros(k.now);
    k.run(&delete(1, forgotten, WriteMode::Blind)).unwrap();
    k.collect();
    k.now = START;
    let now = micros(START);
    let too_old = ServerError::OperationTooOld { forgotten, now, is_retry: false };
    assert_eq!(k.run(&put(2, now, "a", WriteMode::Blind)), Err(too_old));
    assert!(k.run(&put(2, forgotten + 1, "a", WriteMode::Blind)).is_ok());
}

#[test]
fn only_an_undecided_waiter_must_wait() {
    let mut k = TestKey::new();
    let [holder, waiter] = [1, 2].map(|writer| put(writer, 1, "lock", WriteMode::WaitUntilAbsent));
    assert!(!k.batch().must_wait(&holder));
    k.run(&holder).unwrap();
    assert!(k.batch().must_wait(&waiter) && !k.batch().must_wait(&retry(&holder)));
    assert!(!k.batch().must_wait(&put(2, 1, "lock", WriteMode::Absent)));
    k.run(&retry(&delete(2, 2, WriteMode::Revision(1)))).unwrap_err();
    assert!(!k.batch().must_wait(&waiter), "a later operation withdraws it");
}

#[test]
fn results_shrink_after_a_burst() {
    let mut k = TestKey::new();
    let adds: Vec<Request> = (1..=2_000).map(|writer| edit(writer, writer, Change::Add(1))).collect();
    assert!(k.run_batch(&adds).iter().all(is_applied));
    assert_eq!((k.register().results.len(), k.register().forgotten), (1_024, 976));
    for (seconds, results) in [(5, 256), (55, 16), (540, 1)] {
        k.sleep(seconds);
        k.run(&edit(0, micros(k.now), Change::Add(1))).unwrap();
        assert_eq!(k.register().results.len(), results);
    }
    assert!(adds.iter().all(|add| k.run(&retry(add)).is_err_and(|error| error.may_have_written())));
    assert_eq!(k.get().0, Some(value("2003")));
}

fn any_write(writer: u64, number: u64, kind: u8) -> Request {
    let set = |condition| Change::Set { value: value("7"), condition, keeps_expiry: true };
    match kind {
        0 => put(writer, number, "text", WriteMode::Blind),
        1 => expiring(put(writer, number, "1", WriteMode::Absent), Expiry::After(5_000)),
        2 => delete(writer, number, WriteMode::Blind),
        3 => edit(writer, number, Change::Add(0)),
        4 => edit(writer, number, Change::Add(i64::MAX)),
        5 => edit(writer, number, Change::Delete),
        6 => edit(writer, number, set(SetCondition::IfPresent)),
        7 => expiring(edit(writer, number, Change::Touch(TouchCondition::Always)), Expiry::At(START.offset_by(9_000))),
        _ => expiring(put(writer, number, "2", WriteMode::Blind), Expiry::At(START.offset_by(9_000))),
    }
}

proptest! {
    /// Attempts arrive in any order, on any clock, and with evictions and collections in between.
    #[test]
    fn each_operation_has_one_outcome(
        kinds in prop::collection::vec(0..9u8, 12),
        steps in prop::collection::vec((0..12usize, any::<bool>(), prop_oneof![9 => -3..5i64, 1 => Just(700)]), 0..60),
    ) {
        let mut k = TestKey::new();
        let mut decided = BTreeMap::new();
        let mut last_revision = 0;
        for (index, is_retry, seconds) in steps {
            k.sleep(seconds);
            if seconds == 4 && k.stored.as_ref().is_some_and(|stored| stored.as_slice()[0].is_tombstone()) {
                k.collect();
            }
            let before = k.get();
            let request = any_write(index as u64 % 4, 1 + index as u64, kinds[index]);
            let outcome = without_deduplicated(k.run(&if is_retry { retry(&request) } else { request }));
            let is_too_old = matches!(outcome, Err(ServerError::OperationTooOld { .. }));
            if is_too_old || decided.contains_key(&index) || !is_applied(&outcome) {
                prop_assert_eq!(k.get(), before);
            } else {
                prop_assert!(k.register().revision > last_revision);
                last_revision = k.register().revision;
            }
            if !is_too_old && (is_retry || is_applied(&outcome) || decided.contains_key(&index)) {
                prop_assert_eq!(&*decided.entry(index).or_insert(outcome.clone()), &outcome);
            }
        }
    }

    #[test]
    fn batch_equals_its_requests_in_order(steps in prop::collection::vec((0..4u64, 1..6u64, 0..9u8), 0..20)) {
        let requests: Vec<_> = steps.iter().map(|&(writer, n, kind)| retry(&any_write(writer, n, kind))).collect();
        let (mut batched, mut single) = (TestKey::new(), TestKey::new());
        let outcomes: Vec<Outcome> = requests.iter().map(|request| single.run(request)).collect();
        prop_assert_eq!(batched.run_batch(&requests), outcomes);
        prop_assert_eq!(batched.get(), single.get());
    }
}

/// Adds the length of its code to the key, and then fails if the sum is above 2.
#[derive(Debug)]
struct Counter;

impl Interpreter for Counter {
    fn exceeded_limit(&self) -> Option<String> {
        None
    }

    fn admit(&self, _: &Program) -> bool {
        true
    }

    fn run(&self, program: &Program, _: WallTime, apply: &mut ApplyRequest) -> Result<Option<Value>, Value> {
        match apply(&Request::Edit(Edit::new(key(), Change::Add(program.code.len() as i64)))) {
            Ok(Reply::Edit(EditResult { sum: sum @ ..=2, .. })) => Ok(Some(value(&sum.to_string()))),
            _ => Err(value("failed")),
        }
    }
}

#[test]
fn program_writes_at_most_once() {
    let program = |writer, code: &'static str| {
        let program = Program { code: code.into(), effect: ProgramEffect::Write, tenant: 0 };
        numbered(Request::Edit(Edit::new(key(), Change::Program(Box::new(program)))), writer, 1)
    };
    let mut k = TestKey::new();
    let first = program(1, "+");
    for (request, output) in
        [(&first, "1"), (&retry(&first), "1"), (&program(2, ""), "1"), (&program(3, "++"), "failed")]
    {
        let Ok(Reply::Edit(result)) = k.run(request) else { panic!("a program is an edit") };
        assert_eq!((result.previous, k.proposals), (Some(value(output)), 1));
    }
}

#[test]
fn full_disk_refuses_only_the_writes_that_need_space() {
    let large = "x".repeat(MIN_LARGE_SET_BYTES);
    for (old, new, fits) in [("ab", "a", true), ("ab", "cd", false), (&format!("{large}x"), &large, false)] {
        let mut k = TestKey::new();
        k.run(&put(1, 1, old, WriteMode::Blind)).unwrap();
        let mut batch = k.batch();
        batch.is_disk_full = true;
        let outcome = batch.apply(&retry(&put(1, 2, new, WriteMode::Blind)));
        assert_eq!(outcome.err(), (!fits).then_some(ServerError::DiskFull));
        assert!(batch.is_changed() == fits && batch.fits_reserve(), "a refusal leaves no trace");
    }
}

fn opaque(id: usize, change: Change) -> Request {
    let operation = OperationId::new(format!("order:{id}")).ok();
    Request::Edit(Edit { operation, ..Edit::new(key(), change) })
}

#[test]
fn opaque_id_outlasts_other_writers_and_a_delete() {
    let mut k = TestKey::new();
    let add = opaque(0, Change::Add(1));
    let first = k.run(&add);
    let others: Vec<_> = (1..2_000).map(|writer| put(writer, micros(k.now), "5", WriteMode::Blind)).collect();
    k.run_batch(&others);
    k.sleep(599);
    k.run(&opaque(1, Change::Delete)).unwrap();
    assert_eq!((k.run(&add), k.get().0), (first, None));
    assert_eq!(k.run(&opaque(0, Change::Add(2))), Err(ServerError::OperationReused));

    k.sleep(1);
    k.run(&opaque(2, Change::Add(1))).unwrap();
    assert_eq!(k.register().results.len(), 2, "the window of the first id is over");
}

#[test]
fn key_rejects_opaque_ids_that_it_cannot_remember() {
    let mut k = TestKey::new();
    let adds: Vec<_> = (0..=4_096).map(|id| opaque(id, Change::Add(1))).collect();
    let outcomes = k.run_batch(&adds);
    assert_eq!(outcomes[4_096], Err(ServerError::overloaded(Refusal::OperationIds)));
    k.sleep(599);
    assert_eq!(k.run_batch(&adds), outcomes);
    assert_eq!(k.get().0, Some(value("4096")));
    k.run(&edit(1, micros(k.now), Change::Add(1))).expect("numbered ids need no room");

    k.sleep(1);
    let mut after_jump = k.batch();
    after_jump.steady_for = Duration::from_secs(1);
    assert_eq!(after_jump.apply(&adds[4_096]), outcomes[4_096]);
    k.run(&adds[4_096]).unwrap();
    assert_eq!(k.get().0, Some(value("4098")));
}

fn pipeline(requests: Vec<Request>) -> Request {
    numbered(Request::Group(Group::pipeline(key(), requests)), 9, 1)
}

fn outcomes_of(outcome: Outcome) -> Vec<Outcome> {
    let Ok(Reply::Group(outcomes)) = outcome else { panic!("not the reply to a group: {outcome:?}") };
    outcomes
}

fn patch(name: &str, change: FieldChange, mode: WriteMode) -> Request {
    Patch::new(key(), vec![(name.into(), change)]).into_request(mode).unwrap()
}

fn patch_if(condition: Condition, name: &str, change: FieldChange) -> Request {
    patch(name, change, WriteMode::Blind).with_condition(Some(condition), false).unwrap()
}

fn counts(outcome: Outcome) -> Vec<i64> {
    let Ok(Reply::Write(written)) = outcome else { panic!("not a successful patch: {outcome:?}") };
    written.counts.iter().map(|(_, count)| *count).collect()
}

/// Returns a patch whose counts take 10,000 bytes.
fn many_adds() -> Request {
    let changes = (0..1_000).map(|n| (n.to_string().into(), FieldChange::Add(-1))).collect();
    Patch::new(key(), changes).into_request(WriteMode::Blind).unwrap()
}

#[test]
fn repeat_of_a_patch_has_its_counts_in_any_order_of_its_changes() {
    let mut k = TestKey::new();
    let adds = |writer, changes: [(&str, i64); 2]| {
        let changes = changes.map(|(name, amount)| (name.into(), FieldChange::Add(amount))).into();
        numbered(Patch::new(key(), changes).into_request(WriteMode::Blind).unwrap(), writer, 1)
    };
    let first = k.run(&adds(1, [("b", -2), ("a", 1)]));
    assert_eq!(counts(first.clone()), [1, -2]);
    assert_eq!(counts(k.run(&adds(2, [("b", 5), ("a", 5)]))), [6, 3]);
    let mut repeat = retry(&adds(1, [("a", 1), ("b", -2)]));
    assert_eq!(k.run(&repeat), deduplicated(first));
    repeat.omit_counts();
    assert_eq!(counts(k.run(&repeat)), [0; 0], "its client may be unable to decode them");
}

#[test]
fn oldest_counts_give_way_and_their_patches_still_apply_once() {
    let mut k = TestKey::new();
    let patches = Vec::from_iter((1..=30).map(|writer| numbered(many_adds(), writer, 1)));
    k.run_batch(&patches);
    assert_eq!(counts(k.run(&retry(&patches[29]))), [-30; 1_000]);
    assert_eq!(counts(k.run(&retry(&patches[0]))), [0; 0]);
    let pipelined = numbered(Request::Group(Group::pipeline(key(), vec![many_adds()])), 31, 1);
    assert_eq!(counts(outcomes_of(k.run(&pipelined)).remove(0)), [-31; 1_000]);
    assert_eq!(counts(outcomes_of(k.run(&retry(&pipelined))).remove(0)), [0; 0]);
}

#[test]
fn failed_condition_reports_fields_that_are_not_too_large() {
    for (bytes, first, repeated) in [(10, true, true), (2_000, true, false), (70_000, false, false)] {
        let mut k = TestKey::new();
        let text = "x".repeat(bytes);
        k.run(&numbered(patch("a", FieldChange::Set(value(&text)), WriteMode::Blind), 1, 1)).unwrap();
        let request = retry(&numbered(patch_if(Condition::field("a").is_missing(), "b", FieldChange::Add(1)), 2, 1));
        for has_fields in [first, repeated] {
            let error = k.run(&request).unwrap_err();
            assert!(matches!(error, ServerError::ConditionFailed { .. }) && error.revision() > Some(0), "{error}");
            assert_eq!(error.field("a").is_some_and(|found| *found == text), has_fields, "{bytes} bytes");
            k.run(&delete(1, 2, WriteMode::Blind)).unwrap();
        }
    }
}

#[test]
fn failed_conditions_do_not_evict_counts() {
    let mut k = TestKey::new();
    let add = numbered(patch("n", FieldChange::Add(1), WriteMode::Blind), 1, 1);
    let set = numbered(patch("a", FieldChange::Set(value(&"x".repeat(1_000))), WriteMode::Blind), 2, 1);
    k.run_batch(&[add.clone(), set]);
    k.sleep(1);
    let take = patch_if(Condition::field("a").is_missing(), "n", FieldChange::Add(1));
    k.run_batch(&Vec::from_iter((3..300).map(|writer| retry(&numbered(take.clone(), writer, 1)))));
    assert_eq!(counts(k.run(&retry(&add))), [1]);
}

#[test]
fn mode_of_a_patch_is_checked_before_its_condition() {
    let request = patch("a", FieldChange::Add(1), WriteMode::Present);
    let request = request.with_condition(Some(Condition::field("a").is_missing()), false).unwrap();
    let error = TestKey::new().run(&numbered(request, 1, 1)).unwrap_err();
    assert!(matches!(error, ServerError::PreconditionFailed { precondition: Precondition::Present, .. }), "{error}");
}

fn pipelined_request(kind: u8) -> Request {
    let get = || Request::Get(Get::new(key()));
    let set = |text: &str, condition| edit(1, 1, Change::Set { value: value(text), condition, keeps_expiry: false });
    match kind {
        0..3 => get(),
        3..6 => edit(1, 1, Change::Add(-7)),
        6 => edit(1, 1, Change::Delete),
        7 => expiring(put(1, 1, "5", WriteMode::Blind), Expiry::After(1_000)),
        8 => put(1, 1, &"a".repeat(3_000), WriteMode::Blind),
        9 => set(&"b".repeat(5_000), SetCondition::Always),
        10 => set("1", SetCondition::IfAbsent),
        11 => delete(1, 1, WriteMode::Blind),
        12 => put(1, 1, "2", WriteMode::Absent),
        13 => patch("n", FieldChange::Add(1), WriteMode::Blind),
        14 => patch("n", FieldChange::Add(1), WriteMode::Present),
        15 => patch("n", FieldChange::Remove, WriteMode::Blind),
        16 => patch_if(Condition::field("n").lt(2), "n", FieldChange::Add(1)),
        _ => Request::Group(Group::new(key(), vec![get(), edit(1, 1, Change::Add(1)), get()], None)),
    }
}

proptest! {
    #[test]
    fn pipeline_equals_its_leading_requests(kinds in prop::collection::vec(0..18u8, 1..60)) {
        let requests: Vec<_> = kinds.into_iter().map(pipelined_request).collect();
        let (mut pipelined, mut single) = (TestKey::new(), TestKey::new());
        let request = retry(&pipeline(requests.clone()));
        let (first, repeated) = (outcomes_of(pipelined.run(&request)), outcomes_of(pipelined.run(&request)));
        prop_assert!((1..=first.len()).contains(&repeated.len()));
        for (index, (outcome, request)) in first.iter().zip(requests).enumerate() {
            let before = single.get();
            prop_assert_eq!(outcome, &single.run(&numbered_if_write(request, index)));
            match repeated.get(index) {
                Some(repeated) => prop_assert_eq!(repeated, &deduplicated(outcome.clone())),
                None => prop_assert_eq!(single.get(), before, "a retry leaves out only what has no effect"),
            }
        }
        prop_assert_eq!(pipelined.get(), single.get());
    }
}

fn deduplicated(mut outcome: Outcome) -> Outcome {
    match &mut outcome {
        Ok(Reply::Write(written)) => written.deduplicated = true,
        Ok(Reply::Edit(edited)) => edited.deduplicated = edited.applied,
        Ok(Reply::Group(outcomes)) => *outcomes = outcomes.drain(..).map(deduplicated).collect(),
        _ => {}
    }
    outcome
}

fn numbered_if_write(request: Request, index: usize) -> Request {
    if request.is_write() { numbered(request, 1, micros(START) + index as u64) } else { request }
}

#[test]
fn pipeline_ends_where_its_outcomes_cannot_be_stored() {
    let mut k = TestKey::new();
    let adds = pipeline(vec![Request::Edit(Edit::new(key(), Change::Add(1))); 5_000]);
    let applied = outcomes_of(k.run(&adds)).len();
    assert!((1_000..1_500).contains(&applied), "{applied}");
    assert_eq!((outcomes_of(k.run(&retry(&adds))).len(), k.get().0), (applied, Some(value(&applied.to_string()))));
}

#[test]
fn pipelines_of_a_round_copy_a_large_hash_only_a_few_times() {
    let mut k = TestKey::new();
    let large = patch("large", FieldChange::Set(value(&"v".repeat(8 << 20))), WriteMode::Blind);
    k.run(&numbered(large, 1, 1)).unwrap();
    let adds = pipeline(vec![patch("n", FieldChange::Add(1), WriteMode::Blind); 100]);
    let outcomes = k.run_batch(&[adds.clone(), numbered(adds, 10, 1)]);
    assert_eq!(Vec::from_iter(outcomes.into_iter().map(|outcome| outcomes_of(outcome).len())), [8, 1]);
}

#[test]
fn only_the_first_result_of_a_pipeline_can_be_lost() {
    let mut k = TestKey::new();
    k.run(&put(1, 1, &"v".repeat(5_000), WriteMode::Blind)).unwrap();
    let request = pipeline(vec![edit(1, 1, Change::Delete), edit(1, 1, Change::Add(1))]);
    assert!(matches!(&outcomes_of(k.run(&request))[..], [deleted] if is_applied(deleted)));
    assert_eq!((outcomes_of(k.run(&retry(&request))), k.get().0), (vec![Err(ServerError::ResultLost)], None));
}

#[test]
fn pipeline_ends_before_a_request_that_needs_the_time_or_space() {
    let (shrink, grow) = (put(1, 1, "b", WriteMode::Blind), put(1, 1, "ccc", WriteMode::Blind));
    let lease = expiring(put(1, 1, "c", WriteMode::Blind), Expiry::After(1_000));
    for (hindered, error) in [(grow, ServerError::DiskFull), (lease, ServerError::ClocksDisagree)] {
        let mut k = TestKey::new();
        k.run(&put(1, 1, "aa", WriteMode::Blind)).unwrap();
        let mut batch = k.batch();
        batch.is_disk_full = true;
        batch.uncertainty = Uncertainty { ahead_ms: 5_000, behind_ms: 0 };
        assert_eq!(batch.apply(&pipeline(vec![hindered.clone(), shrink.clone()])), Err(error));
        assert!(!batch.is_changed());
        assert_eq!(outcomes_of(batch.apply(&pipeline(vec![shrink.clone(), hindered, shrink.clone()]))).len(), 1);
        assert_eq!(batch.value, Some(value("b")));
    }
}
