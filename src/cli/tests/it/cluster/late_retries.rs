//! Deleted and replaced values do not return, even if a try of their write reaches another node much later.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::test_cluster::{Fleet, Kind};
use crate::harness::{TIMEOUT, TestNode, base64, eventually, scrape};

const KEYS: usize = 60;

/// Deadline of a write that is expected to time out, and of one that is expected to succeed.
const SHORT_DEADLINE: Duration = Duration::from_secs(1);
const LONG_DEADLINE: Duration = Duration::from_secs(30);

const COMPARE: [&str; 2] = ["--anti-entropy-interval", "500ms"];

/// The node that is paused or cut off.
const VICTIM: usize = 2;

fn keys(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|number| format!("{prefix}-{number}")).collect()
}

/// A PUT of the value `tried` whose operation id is the key.
fn named_put(key: &str) -> Value {
    json!({"valueBase64": base64("tried"), "opId": key})
}

/// Sends all writes at the same time, and does not wait for the replies.
fn send_first_tries(to: &TestNode, keys: &[String], deadline: Duration) -> Vec<TcpStream> {
    let ms = deadline.as_millis();
    let send = |key: &String| {
        let body = named_put(key).to_string();
        let head = format!("PUT /kv/{key}?deadline_ms={ms} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n", to.http);
        let mut stream = TcpStream::connect_timeout(&to.http, TIMEOUT).expect("the kernel accepts connections");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a limit above zero");
        stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).expect("it is read");
        stream
    };
    keys.iter().map(send).collect()
}

/// Waits for all replies. Returns how many of these writes have created a version and were acknowledged.
fn count_created(tries: Vec<TcpStream>) -> usize {
    let has_created = |mut stream: TcpStream| {
        let mut reply = String::new();
        stream.read_to_string(&mut reply).expect("every request gets a reply");
        reply.starts_with("HTTP/1.1 200") && reply.contains(r#""deduplicated":false"#)
    };
    tries.into_iter().map(has_created).filter(|has_created| *has_created).count()
}

fn retry(node: &TestNode, key: &str, deadline: Duration) -> u16 {
    node.put_json(&format!("{key}?retry=true&deadline_ms={}", deadline.as_millis()), &named_put(key)).status
}

/// Reads the key on one node and deletes what it read there.
fn read_and_delete(node: &TestNode, key: &str) {
    let found = node.get(&format!("/kv/{key}")).ok();
    assert_eq!(found["valueBase64"], base64("tried"), "{key}");
    delete(node, key, &found["context"]);
}

fn delete(node: &TestNode, key: &str, context: &Value) {
    let body = json!({ "context": context }).to_string();
    node.request("DELETE", &format!("/kv/{key}"), &[], body.as_bytes()).ok();
}

/// Whether a node has a connection to the victim.
fn has_link(node: &TestNode) -> bool {
    let metrics = scrape(node.http).expect("the node answers");
    metrics.sum_where("sloop_peer_connections", &format!("peer=\"n{VICTIM}\"")) != 0.0
}

fn isolate(fleet: &Fleet) {
    [0, 1].iter().for_each(|&other| fleet.cut(VICTIM, other));
}

fn rejoin(fleet: &Fleet) {
    [0, 1].iter().for_each(|&other| fleet.heal(VICTIM, other));
    fleet.see(3);
}

/// Keys that do not hold these values on every node once all copies are equal.
fn count_wrong(fleet: &Fleet, keys: &[String], expected: &[&str]) -> usize {
    fleet.converge(0);
    keys.iter().filter(|key| fleet.nodes().iter().any(|node| node.values(key) != expected)).count()
}

#[test]
#[ignore = "slow"]
fn a_deleted_value_does_not_return_when_a_try_of_its_write_arrives_late() {
    let fleet = Fleet::of_three(Kind::Counted, &COMPARE);
    let (first, second, victim) = (fleet.node(0), fleet.node(1), fleet.node(VICTIM));

    let paused = keys("paused");
    fleet.signal(VICTIM, Signal::STOP);
    let tries = send_first_tries(victim, &paused, LONG_DEADLINE);
    // Otherwise later writes of the other nodes would wait in the victim's sockets, and arrive before the first tries.
    eventually("the others drop their links to the victim", || [first, second].iter().all(|node| !has_link(node)));
    for key in &paused {
        assert_eq!(retry(first, key, LONG_DEADLINE), 200, "{key}");
        read_and_delete(first, key);
    }
    fleet.signal(VICTIM, Signal::CONT);
    assert!(0 < count_created(tries), "the paused node refused all first tries, so no value could return");
    fleet.see(3);
    let after_pause = count_wrong(&fleet, &paused, &[]);

    let (cut_off, late) = (keys("cut-off"), keys("late"));
    isolate(&fleet);
    assert_eq!(
        count_created(send_first_tries(victim, &cut_off, SHORT_DEADLINE)),
        0,
        "an isolated node acknowledges no write"
    );
    for key in &cut_off {
        assert_eq!(retry(first, key, LONG_DEADLINE), 200, "{key}");
        read_and_delete(second, key);
    }
    for key in &late {
        first.put_json(key, &named_put(key)).ok();
        read_and_delete(second, key);
    }
    std::thread::scope(|scope| {
        for key in &late {
            scope.spawn(move || retry(victim, key, SHORT_DEADLINE));
        }
    });
    rejoin(&fleet);
    let after_cut = count_wrong(&fleet, &cut_off, &[]);
    let after_late_retry = count_wrong(&fleet, &late, &[]);

    let returned = [after_pause, after_cut, after_late_retry];
    let cases = "first try at a paused node, first try at an isolated node, late retry at an isolated node";
    assert_eq!(returned, [0; 3], "deleted values of {KEYS} that returned in each case: {cases}");
}

#[test]
#[ignore = "slow"]
fn a_delete_with_the_context_of_a_write_deletes_only_that_write() {
    let fleet = Fleet::of_three(Kind::Counted, &COMPARE);
    let (first, second) = (fleet.node(0), fleet.node(1));
    let keys = keys("answer");
    // The third node reaches both nodes.
    fleet.cut(0, 1);
    for key in &keys {
        let absent = first.get(&format!("/kv/{key}")).headers["x-sloop-context"].clone();
        let put = |value| first.put_json(key, &json!({"valueBase64": base64(value), "context": absent})).ok();
        let (_bob, ann) = (put("bob"), put("ann"));
        delete(second, key, &ann["context"]);
    }
    fleet.heal(0, 1);
    fleet.see(3);
    let wrong = count_wrong(&fleet, &keys, &["bob"]);
    assert_eq!(wrong, 0, "keys of {KEYS} whose only value is not bob's");
}
