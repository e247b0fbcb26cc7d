//! Each test pairs histories that violate a guarantee with similar ones that do not. Times are in milliseconds.

use super::*;
use crate::ViolationKind::*;
use crate::linearizable::{Condition, Reply, Request};
use crate::{Options, check_key};

const MAJORITY: AchievedLevel =
    AchievedLevel { n: 3, quorum: 2, replicas: 2, fallbacks: 0, degraded: false, stale_ms: None };
const ONE: AchievedLevel = AchievedLevel { quorum: 1, replicas: 1, ..MAJORITY };
const SLOPPY: AchievedLevel = AchievedLevel { replicas: 1, fallbacks: 1, ..MAJORITY };
const WRITTEN: Outcome = Outcome::Written { level: MAJORITY, retried: false };
const RETRIED: Outcome = Outcome::Written { level: MAJORITY, retried: true };

/// The time at which every history is quiescent.
const QUIESCENT: u32 = 10_000_000;

fn at(ms: u32) -> Timestamp {
    Timestamp(u64::from(ms) * 1_000)
}

/// Creates an operation that takes 1 ms, and is identified by its start.
fn operation(start: u32, action: Action, outcome: Outcome) -> Operation {
    let id = OpId { client: 1, number: start };
    Operation { id, action, options: Options::default(), start: at(start), end: at(start + 1), outcome }
}

fn value(start: u32) -> Value {
    Value::new(start.to_string()).unwrap()
}

fn write(start: u32, replaces: Replaces, ttl_ms: Option<u64>) -> Operation {
    operation(start, Action::Write { value: Some(value(start)), replaces, ttl_ms }, WRITTEN)
}

fn put(start: u32) -> Operation {
    write(start, Replaces::Current, None)
}

fn sibling(start: u32) -> Operation {
    write(start, Replaces::Nothing, None)
}

/// Creates a put with the context of the operation that started at `source`.
fn update(start: u32, source: u32) -> Operation {
    write(start, Replaces::Context(OpId { client: 1, number: source }), None)
}

fn delete(start: u32) -> Operation {
    operation(start, Action::Write { value: None, replaces: Replaces::Current, ttl_ms: None }, WRITTEN)
}

/// Creates a get that returns the puts that started at these times.
fn get(start: u32, puts: &[u32]) -> Operation {
    operation(start, Action::Read, Outcome::Read { values: puts.iter().copied().map(value).collect(), level: MAJORITY })
}

fn list(start: u32, present: bool) -> Operation {
    operation(start, Action::List, Outcome::Listed { present, level: MAJORITY })
}

impl Operation {
    fn until(self, end: u32) -> Operation {
        Operation { end: at(end), ..self }
    }

    fn outcome(self, outcome: Outcome) -> Operation {
        Operation { outcome, ..self }
    }

    fn options(self, options: Options) -> Operation {
        Operation { options, ..self }
    }

    fn level(mut self, achieved: AchievedLevel) -> Operation {
        if let Outcome::Written { level, .. } | Outcome::Read { level, .. } | Outcome::Listed { level, .. } =
            &mut self.outcome
        {
            *level = achieved;
        }
        self
    }
}

/// Returns the kinds of violations, with a clock error of 5 ms. A history that starts with a call has a `=` key.
fn kinds(operations: &[Operation]) -> Vec<ViolationKind> {
    let key = Key::new(if matches!(operations[0].action, Action::Call(_)) { "=k" } else { "k" }).unwrap();
    let timeline =
        Timeline { quiescent: [at(QUIESCENT)].into(), clock_error: Duration::from_millis(5), ..Timeline::default() };
    check_key(&key, operations, &timeline).iter().map(|violation| violation.kind).collect()
}

/// Asserts that `history` is correct with `allowed`, and has one violation with `forbidden` instead.
#[track_caller]
fn assert_pair(history: &[Operation], allowed: Operation, forbidden: Operation, kind: ViolationKind) {
    assert_eq!(kinds(&[history, &[allowed]].concat()), []);
    assert_eq!(kinds(&[history, &[forbidden]].concat()), [kind]);
}

#[test]
fn read_must_see_overlapping_or_quiescent_writes() {
    assert_pair(&[put(0)], get(1, &[]), get(2, &[]), MissedWrite);
    assert_pair(&[put(0)], get(10, &[]).level(ONE), get(QUIESCENT + 1, &[]).level(ONE), MissedWrite);
    assert_pair(&[put(0).level(SLOPPY)], get(10, &[]), get(QUIESCENT + 1, &[]), MissedWrite);
    assert_pair(&[get(QUIESCENT + 1, &[])], put(0).outcome(Outcome::Unknown), put(0), MissedWrite);
}

#[test]
fn local_quorums_overlap_within_a_region() {
    let local = |operation: Operation, region: &str| {
        operation.level(ONE).options(Options { region: Some(region.to_owned()), ..Options::default() })
    };
    assert_pair(&[local(put(0), "eu")], local(get(10, &[]), "us"), local(get(10, &[]), "eu"), MissedWrite);
}

#[test]
fn write_may_replace_only_what_it_has_seen() {
    assert_pair(&[put(0), get(20, &[10])], put(10), sibling(10), MissedWrite);
    let history = [put(0), get(10, &[0]), sibling(20), update(30, 10), update(40, 30)];
    assert_pair(&history, get(50, &[20, 40]), get(50, &[40]), MissedWrite);
    let concurrent = [put(0), put(1), get(20, &[1])];
    assert_pair(&concurrent, get(10, &[1]), get(10, &[0, 1]), MissedWrite);
}

#[test]
fn earlier_delete_does_not_explain_a_value() {
    assert_pair(&[put(0).until(30), put(20), get(40, &[])], delete(19), delete(10), MissedWrite);
}

#[test]
fn late_blind_attempt_must_keep_later_writes() {
    let retried = || put(0).until(40).outcome(RETRIED);
    assert_pair(&[retried(), get(90, &[0])], sibling(45), sibling(46), MissedWrite);
    assert_pair(&[retried(), put(50)], get(90, &[0, 50]), get(90, &[0]), MissedWrite);
    let later = QUIESCENT + 10;
    assert_pair(&[retried(), put(later)], get(later + 10, &[later]), get(later + 10, &[0, later]), Resurrected);
}

#[test]
fn replaced_value_must_not_return() {
    assert_pair(&[put(0), delete(10)], get(20, &[0]).level(ONE), get(20, &[0]), Resurrected);
    assert_pair(&[put(0), get(5, &[0]), get(20, &[0, 10])], sibling(10), update(10, 5), Resurrected);
    let degraded = AchievedLevel { degraded: true, ..MAJORITY };
    assert_pair(&[put(0), get(20, &[0, 10])], put(10).level(degraded), put(10), Resurrected);
}

#[test]
fn staleness_bound_covers_default_writes() {
    let stale = |puts, ms| get(100, puts).level(AchievedLevel { stale_ms: Some(ms), ..ONE });
    assert_pair(&[put(0)], stale(&[], 98), stale(&[], 97), StalenessExceeded);
    assert_pair(&[put(0), delete(10)], stale(&[0], 90), stale(&[0], 80), StalenessExceeded);
    let weak = put(0).level(ONE).options(Options { quorum: 1, ..Options::default() });
    assert_pair(&[stale(&[], 0)], weak, put(0), StalenessExceeded);
}

#[test]
fn value_expires_within_the_clock_error() {
    let history = [write(0, Replaces::Current, Some(100))];
    assert_pair(&history, get(94, &[]), get(93, &[]), MissedWrite);
    assert_pair(&history, get(106, &[0]), get(107, &[0]), Expired);
    assert_pair(&history, list(106, true), list(107, true), Resurrected);
}

#[test]
fn every_value_needs_a_write() {
    assert_pair(&[put(10)], get(9, &[10]), get(8, &[10]), PhantomValue);
    assert_pair(&[put(0)], get(10, &[0]), get(10, &[0, 0]), PhantomValue);
    assert_pair(&[put(0)], get(10, &[0]), get(10, &[0, 7]), PhantomValue);
    let [unknown, rejected] = [Outcome::Unknown, Outcome::Rejected].map(|outcome| put(0).outcome(outcome));
    assert_pair(&[get(10, &[0])], unknown, rejected, RejectedWriteVisible);
}

#[test]
fn request_options_are_enforced() {
    let strict = Options { strict: true, ..Options::default() };
    assert_pair(&[], put(0).level(SLOPPY), put(0).level(SLOPPY).options(strict), QuorumNotMet);
    let ordered = || put(0).options(Options { reaches_majority: true, ..Options::default() });
    assert_pair(&[], ordered(), ordered().level(SLOPPY), ViolationKind::Unordered);
    let failed = || put(0).outcome(Outcome::Rejected);
    assert_pair(&[], failed(), failed().options(Options { must_succeed: true, ..Options::default() }), Unavailable);
}

#[test]
fn listings_reflect_both_kinds_of_keys() {
    let call = |start, request| {
        operation(start, Action::Call(request), Outcome::Reply(Reply::Written { revision: 0, value: None }))
    };
    let condition = Condition::Always;
    let set = call(10, Request::Put { value: "v".to_owned(), condition, ttl_ms: Some(100), keeps_ttl: false });
    let linearizable = [set, call(30, Request::Delete { condition })];
    for history in [[write(10, Replaces::Current, Some(100)), delete(30)], linearizable.clone()] {
        assert_pair(&history, list(9, true), list(8, true), Resurrected);
        assert_pair(&history, list(20, false).level(ONE), list(20, false), MissedWrite);
        assert_pair(&history, list(20, false).level(AchievedLevel::default()), list(20, false), MissedWrite);
        assert_pair(&history, list(31, true), list(32, true), Resurrected);
        assert_pair(&history[..1], list(104, false), list(103, false), MissedWrite);
    }
    let absent = |start| call(start, Request::Get).outcome(Outcome::Reply(Reply::Read { value: None, revision: 0 }));
    assert_pair(&linearizable, absent(40), absent(20), NotLinearizable);
}

#[test]
fn extreme_times_and_cyclic_contexts_do_not_panic() {
    let never = |operation| Operation { start: Timestamp::NEVER, end: Timestamp::NEVER, ..operation };
    let stale = get(5, &[0]).level(AchievedLevel { stale_ms: Some(u32::MAX), ..ONE });
    assert_eq!(kinds(&[write(0, Replaces::Current, Some(u64::MAX)), stale, never(put(1)), never(get(2, &[1]))]), []);
    assert!(kinds(&[update(0, 10), update(10, 0), get(20, &[])]).contains(&MissedWrite));
}

/// A quadratic check would take many minutes.
#[test]
fn hot_key_with_100_000_operations_is_checked_quickly() {
    let mut history = vec![];
    for start in (0..500_000).step_by(10) {
        // Each write overlaps the next, and a few stay open forever.
        history.push(match start / 10 {
            n if n % 10_000 == 0 => Operation { end: Timestamp::NEVER, ..put(start).outcome(Outcome::Unknown) },
            n if n % 100 == 0 => put(start).until(start + 15).outcome(RETRIED),
            n if n % 7 == 0 => update(start, start - 5).until(start + 15),
            _ => put(start).until(start + 15),
        });
        history.push(get(start + 5, &[start]).level(AchievedLevel { stale_ms: Some(0), ..MAJORITY }));
    }
    assert_eq!(kinds(&history), []);
    history.push(get(600_000, &[]));
    assert!(kinds(&history).contains(&MissedWrite));
}
