use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::*;

fn check(operations: &[Operation]) -> Result<(), Unexplained> {
    let error = Duration::from_millis(1);
    super::check(operations, ExpiryError { early: error, late: error })
}

fn lease(ttl_ms: u64) -> Request {
    Request::Put { value: "1".to_owned(), condition: Condition::Always, ttl_ms: Some(ttl_ms), keeps_ttl: false }
}

fn put_if(value: &str, condition: Condition) -> Request {
    Request::Put { value: value.to_owned(), condition, ttl_ms: None, keeps_ttl: false }
}

fn put(value: &str) -> Request {
    put_if(value, Condition::Always)
}

fn add(delta: i64) -> Request {
    Request::Add { delta, condition: Condition::Always, ttl_ms: None }
}

const DELETE: Request = Request::Delete { condition: Condition::Always };

fn written(start: u64, end: u64, request: Request, revision: u64) -> Operation {
    Operation { start, end, request, reply: Some(Reply::Written { revision, value: None }) }
}

fn added(start: u64, end: u64, delta: i64, sum: &str, revision: u64) -> Operation {
    Operation { start, end, request: add(delta), reply: Some(Reply::Written { revision, value: Some(sum.to_owned()) }) }
}

fn refused(start: u64, end: u64, request: Request, revision: u64) -> Operation {
    Operation { start, end, request, reply: Some(Reply::Refused { revision }) }
}

/// Returns a get of `value`, where revision 0 stands for no value.
fn read(start: u64, end: u64, value: &str, revision: u64) -> Operation {
    let value = (revision > 0).then(|| value.to_owned());
    Operation { start, end, request: Request::Get, reply: Some(Reply::Read { value, revision }) }
}

fn unknown(start: u64, request: Request) -> Operation {
    Operation { start, end: 0, request, reply: None }
}

/// Asserts that the history is linearizable only without its last operation.
#[track_caller]
fn assert_last_violates(operations: &[Operation]) {
    assert_eq!(check(&operations[..operations.len() - 1]), Ok(()));
    let message = check(operations).unwrap_err().message;
    assert!(message.starts_with("no order"), "{message}");
}

#[test]
fn stale_read_names_the_write_it_missed() {
    let history = [written(0, 1, put("a"), 10), written(2, 3, put("b"), 20), read(4, 5, "a", 10)];
    let Unexplained { operation, related, .. } = check(&history).unwrap_err();
    assert_eq!((operation, related), (2, vec![1]));
}

#[test]
fn equal_times_are_concurrent() {
    assert_last_violates(&[written(0, 1, put("a"), 10), read(1, 2, "", 0), read(2, 3, "", 0)]);
}

#[test]
fn reads_cannot_go_back_during_a_write() {
    assert_last_violates(&[written(0, 9, put("a"), 10), read(1, 2, "a", 10), read(3, 4, "", 0)]);
}

#[test]
fn a_revision_has_one_value_and_writer() {
    assert_last_violates(&[written(0, 1, put("a"), 10), read(2, 3, "b", 10)]);
    assert_last_violates(&[written(0, 1, put("a"), 10), read(2, 3, "a", 11)]);
    assert_last_violates(&[written(0, 1, put("a"), 10), written(0, 1, put("a"), 10)]);
}

#[test]
fn revisions_ascend_after_a_delete() {
    assert_last_violates(&[written(0, 1, put("a"), 10), written(2, 3, DELETE, 0), written(4, 5, put("b"), 9)]);
}

#[test]
fn only_one_conditional_write_wins() {
    let swap = |value| put_if(value, Condition::Revision(10));
    assert_last_violates(&[written(0, 1, put("a"), 10), written(2, 5, swap("b"), 20), written(2, 5, swap("c"), 30)]);
    let create = |value| put_if(value, Condition::Revision(0));
    assert_last_violates(&[written(0, 1, create("a"), 10), written(0, 1, create("b"), 20)]);
}

#[test]
fn replies_without_revisions_are_checked() {
    let found = |start, request, value: Option<&str>| {
        let reply = Some(Reply::Found { value: value.map(str::to_owned) });
        Operation { start, end: start + 1, request, reply }
    };
    let get = |start, value| found(start, Request::Get, Some(value));
    let create = |start| found(start, put_if("b", Condition::Revision(0)), None);
    assert_last_violates(&[written(0, 1, put("a"), 0), written(0, 1, put("b"), 0), get(2, "a"), get(4, "b")]);
    assert_last_violates(&[written(0, 1, put("a"), 0), create(2), written(4, 5, DELETE, 0), create(6)]);
    assert_last_violates(&[written(0, 1, put("a"), 0), found(2, put("b"), None)]);
}

#[test]
fn a_refusal_needs_a_reason() {
    let swap = put_if("b", Condition::Revision(10));
    assert_last_violates(&[written(0, 1, put("a"), 10), refused(2, 3, swap.clone(), 10)]);
    assert_last_violates(&[written(0, 1, put("a"), 10), refused(2, 3, swap, 20)]);
}

#[test]
fn conditions_on_the_value_are_checked() {
    let buy = Request::Add { delta: -1, condition: Condition::AtLeast(1), ttl_ms: None };
    let stock = written(0, 1, put("1"), 10);
    let found = |value| Operation { request: buy.clone(), ..read(4, 5, value, 10) };
    assert_last_violates(&[stock.clone(), written(2, 3, buy.clone(), 20), written(2, 3, buy.clone(), 30)]);
    assert_last_violates(&[stock.clone(), refused(2, 3, buy.clone(), 10)]);
    assert_last_violates(&[stock.clone(), found("1")]);
    assert_last_violates(&[stock, found("0")]);
    let lease = put_if("9", Condition::AbsentOrBelow(5));
    assert_last_violates(&[
        written(0, 1, lease.clone(), 10),
        refused(2, 3, lease.clone(), 10),
        written(4, 5, lease, 20),
    ]);
}

#[test]
fn adds_are_neither_lost_nor_repeated() {
    assert_last_violates(&[added(0, 1, 1, "1", 10), added(0, 1, 1, "1", 20)]);
    assert_last_violates(&[unknown(0, add(1)), added(1, 2, 1, "2", 10), read(3, 4, "3", 20)]);
}

#[test]
fn unknown_write_applies_once_after_its_start() {
    let history = [unknown(0, put("a")), written(1, 2, put("b"), 10), read(3, 4, "a", 20), written(5, 6, put("c"), 30)];
    assert_last_violates(&[&history[..], &[read(7, 8, "a", 40)]].concat());
    assert_last_violates(&[unknown(5, put("a")), read(3, 4, "a", 20)]);
}

#[test]
fn only_values_with_a_ttl_may_vanish() {
    let lease = lease(1);
    let history = [written(0, 1, lease.clone(), 10), added(2, 3, 1, "2", 20), read(4, 5, "", 0), read(6, 7, "2", 20)];
    assert_last_violates(&history);
    let persist = Request::Touch { ttl_ms: None };
    assert_last_violates(&[written(0, 1, lease, 10), written(2, 3, persist, 20), read(4, 5, "", 0)]);
}

#[test]
fn values_expire_within_the_clock_error() {
    let put = || written(0, 100, lease(10), 10);
    assert_last_violates(&[put(), read(8_000, 9_000, "", 0), read(8_000, 8_999, "", 0)]);
    assert_last_violates(&[put(), read(11_100, 12_000, "1", 10), read(11_101, 12_000, "1", 10)]);
    assert_eq!(check(&[unknown(0, lease(10)), read(50_000, 50_001, "1", 10)]), Ok(()), "it may have run late");
}

#[test]
fn later_writes_keep_or_replace_the_ttl() {
    let keep = Request::Put { value: "1".to_owned(), condition: Condition::Always, ttl_ms: None, keeps_ttl: true };
    let extend = Request::Touch { ttl_ms: Some(30) };
    for (request, has_expired) in [(keep, true), (add(0), true), (extend, false), (put("1"), false)] {
        let passes = |last| check(&[written(0, 1, lease(10), 10), written(2, 3, request.clone(), 20), last]).is_ok();
        assert_eq!(passes(read(20_000, 20_001, "", 0)), has_expired, "{request:?}");
        assert_eq!(passes(read(20_000, 20_001, "1", 20)), !has_expired, "{request:?}");
    }
}

#[test]
fn backup_omits_only_what_may_be_gone() {
    let omitted = |start, end| Operation { start, end, request: Request::Get, reply: Some(Reply::Omitted {}) };
    assert_last_violates(&[written(0, 1, put("a"), 10), written(5, 6, DELETE, 0), omitted(2, 5), omitted(2, 4)]);
    let renew = written(8_000, 20_000, Request::Touch { ttl_ms: None }, 20);
    let renewed = [written(0, 1, lease(10), 10), renew, read(30_000, 30_001, "1", 20), omitted(12_000, 13_000)];
    assert_last_violates(&[&renewed[..], &[omitted(7_000, 8_999)]].concat());
    // The last read proves that the shorter TTL never took effect.
    let shorten = unknown(2, Request::Touch { ttl_ms: Some(1) });
    let later_read = [read(9_000, 9_001, "1", 10)];
    assert_last_violates(&[&[written(0, 1, put("1"), 10), shorten, omitted(5_000, 6_000)], &later_read[..]].concat());
}

/// Runs random requests against a sequential register, and records them with overlapping times and lost replies.
fn random_history(seed: u64, count: u64) -> Vec<Operation> {
    let mut rng = SplitMix64::seed_from_u64(seed);
    let (mut value, mut revision) = (None::<i64>, 0);
    let mut history = vec![];
    for time in 100..100 + count {
        let current = if value.is_some() { revision } else { 0 };
        let expected = [0, current, revision / 2][rng.random_range(0..3)];
        let number = time as i64 * 1_000;
        let delta = rng.random_range(1..3);
        let (request, next) = match rng.random_range(0..6) {
            0 => (put(&number.to_string()), Some(number)),
            1 => (put_if(&number.to_string(), Condition::Revision(expected)), Some(number)),
            2 => (DELETE, None),
            3 => (add(delta), Some(value.unwrap_or(0) + delta)),
            _ => (Request::Get, None),
        };
        let (start, end) = (time - rng.random_range(0..8), time + rng.random_range(0..8));
        let is_reply_lost = rng.random_range(0..25) == 0;
        let reply = if request == Request::Get {
            Reply::Read { value: value.map(|number| number.to_string()), revision: current }
        } else if request.condition() != Condition::Always && expected != current {
            Reply::Refused { revision: current }
        } else {
            if !is_reply_lost || rng.random() {
                value = next;
                revision = time;
            }
            let sum = next.filter(|_| matches!(request, Request::Add { .. }));
            Reply::Written { revision, value: sum.map(|sum| sum.to_string()) }
        };
        history.push(Operation { start, end, request, reply: (!is_reply_lost).then_some(reply) });
    }
    history
}

#[test]
fn random_histories_pass_until_one_read_changes() {
    for seed in 0..40 {
        let mut history = random_history(seed, 300);
        assert_eq!(check(&history), Ok(()), "seed {seed}");
        let victim = history.iter().position(|operation| operation.request == Request::Get).unwrap();
        history[victim].reply = Some(Reply::Read { value: Some("never written".to_owned()), revision: 100 });
        assert!(check(&history).is_err(), "seed {seed}");
    }
}

#[test]
fn sum_of_many_unknown_adds_is_explained() {
    let deltas = || (0..30).map(|power| 4_i64.pow(power));
    let add = |delta| Operation { start: 0, end: 0, request: add(delta), reply: None };
    let mut operations: Vec<Operation> = deltas().map(add).collect();
    let value = Some(deltas().step_by(2).sum::<i64>().to_string());
    let reply = Some(Reply::Read { value, revision: 1 });
    operations.push(Operation { start: 1, end: 2, request: Request::Get, reply });
    assert_eq!(check(&operations), Ok(()));
}
