//! Tests of retries and memory limits.

use bytes::BytesMut;
use sloop_wire::message::{Change, EditResult, Get, Reply};
use sloop_wire::types::{Value, WallTime};

use super::*;
use crate::reply::Protocol;
use crate::session::fixtures::{START, TestHost, found};
use crate::session::replies::{Output, Replies};

fn gets(keys: &[&str]) -> Steps {
    let mut steps = Steps::default();
    for key in keys {
        steps.push_request("test", Request::Get(Get::new(Key::new(key).unwrap())), Target::Reply(Format::Length));
    }
    steps
}

fn delete(key: &str) -> Request {
    Request::Edit(Edit::new(Key::new(key).unwrap(), Change::Delete))
}

fn start_all(steps: &mut Steps, now: Instant) -> Vec<u64> {
    std::iter::from_fn(|| steps.start(now, 0)).map(|attempt| attempt.position).collect()
}

fn replies(steps: &mut Steps) -> String {
    let mut out = BytesMut::new();
    let mut output = Output {
        bytes: &mut out,
        protocol: Protocol::Resp2,
        cluster_time: WallTime(0),
        pipeline_may_write: steps.has_writes(),
        host: &TestHost,
    };
    while let Some((command, step)) = steps.pop() {
        Replies::default().deliver(&mut output, command, step);
    }
    String::from_utf8(out.to_vec()).unwrap()
}

#[test]
fn overloaded_request_is_retried_until_timeout() {
    let mut steps = gets(&["a"]);
    assert_eq!(start_all(&mut steps, START), [0]);
    steps.on_outcome(START, 0, Err(ServerError::overloaded(None)), false);
    assert!(start_all(&mut steps, START).is_empty() && steps.has_waiting());
    assert_eq!(start_all(&mut steps, START + RETRY_AFTER), [0]);
    steps.on_outcome(START + DEFAULT_TIMEOUT, 0, Err(ServerError::overloaded(None)), false);
    assert!(replies(&mut steps).starts_with("-TRYAGAIN "));
}

#[test]
fn write_that_the_router_has_given_up_on_is_not_retried() {
    let mut steps = Steps::default();
    steps.push_request("test", delete("a"), Target::Reply(Format::Applied));
    start_all(&mut steps, START);
    steps.on_outcome(START, 0, Err(ServerError::NoMajority { needed: 2, got: 1 }), false);
    assert!(replies(&mut steps).starts_with("-TRYAGAIN "));
}

#[test]
fn uncertain_write_is_not_retried() {
    let mut steps = Steps::default();
    steps.push_request("test", delete("a"), Target::Reply(Format::Applied));
    start_all(&mut steps, START);
    steps.on_outcome(START, 0, Err(ServerError::QuorumNotMet { needed: 2, got: 1 }), false);
    assert!(replies(&mut steps).starts_with("-UNCERTAIN "));
}

#[test]
fn large_value_out_of_turn_is_reread() {
    let mut steps = gets(&["a", "b", "c"]);
    start_all(&mut steps, START);
    steps.on_outcome(START, 2, found(1), false);
    steps.on_outcome(START, 1, found(3_000_000), false);
    steps.on_outcome(START, 0, found(4_000_000), false);
    assert_eq!(replies(&mut steps), ":4000000\r\n");
    assert_eq!(start_all(&mut steps, START + RETRY_AFTER), [1]);
    steps.on_outcome(START, 1, found(3_000_000), false);
    assert_eq!((replies(&mut steps).as_str(), steps.held_bytes), (":3000000\r\n:1\r\n", 0));
}

fn push_getdel(steps: &mut Steps, key: &str) {
    let edit = Edit { returns_previous: true, ..Edit::new(Key::new(key).unwrap(), Change::Delete) };
    steps.push_request("test", Request::Edit(edit), Target::Reply(Format::Previous));
}

#[test]
fn edits_that_return_values_hold_bounded_memory() {
    let mut steps = gets(&["slow"]);
    for key in 0..100 {
        push_getdel(&mut steps, &key.to_string());
    }
    assert_eq!(start_all(&mut steps, START).len(), MAX_HELD_BYTES / MIN_PREVIOUS_BYTES + 1);
    let previous = Some(Value::new(vec![0; 3_000_000]).unwrap());
    steps.on_outcome(START, 1, Ok(Reply::Edit(EditResult { previous, ..EditResult::default() })), false);
    assert!(start_all(&mut steps, START).is_empty() && steps.held_bytes > 2_900_000);
}

#[test]
fn shed_value_fails_after_the_timeout() {
    let mut steps = gets(&["length"]);
    steps.push_request("test", Request::Get(Get::new(Key::new("a").unwrap())), Target::Reply(Format::Value));
    start_all(&mut steps, START);
    steps.on_outcome(START, 0, found(100_000), true);
    assert_eq!(replies(&mut steps), ":100000\r\n", "the reply does not contain the value");
    steps.on_outcome(START, 1, found(100_000), true);
    assert_eq!(start_all(&mut steps, START + DEFAULT_TIMEOUT), [1]);
    steps.on_outcome(START + DEFAULT_TIMEOUT, 1, found(100_000), true);
    assert!(replies(&mut steps).starts_with("-TRYAGAIN "));
}
