//! An attempt of a write that runs much later neither resurrects a replaced value nor erases a newer one.

use std::io::{self, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use sloop_wire::message::{RequestOptions, SendTime, WriteMode};
use sloop_wire::types::OperationId;

use super::test_cluster::TestCluster;
use crate::harness::{TIMEOUT, TestNode, base64, eventually, sleep};
use crate::protocol::{RawClient, put};

const KEYS: usize = 60;

/// Deadline of a write that is expected to time out. `LONG_DEADLINE` is for writes that are expected to succeed.
const SHORT_DEADLINE: Duration = Duration::from_secs(1);
const LONG_DEADLINE: Duration = Duration::from_secs(30);

const FLAGS: [&str; 2] = ["--anti-entropy-interval", "500ms"];

/// The node that is paused or isolated.
const VICTIM: usize = 2;

fn keys(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|i| format!("{prefix}-{i}")).collect()
}

/// Returns the body of a PUT whose operation id is the key.
fn put_body(key: &str) -> Value {
    json!({"valueBase64": base64("value"), "opId": key})
}

/// Sends all writes without waiting for the responses. The HTTP client cannot do that, so this uses raw sockets.
fn send_first_attempts(to: &TestNode, keys: &[String], w: u8, deadline: Duration) -> Vec<TcpStream> {
    let ms = deadline.as_millis();
    let send = |key: &String| {
        let body = put_body(key).to_string();
        let head =
            format!("PUT /kv/{key}?w={w}&deadline_ms={ms} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n", to.http);
        let mut stream = TcpStream::connect_timeout(&to.http, TIMEOUT).expect("the kernel accepts connections");
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).unwrap();
        stream
    };
    keys.iter().map(send).collect()
}

/// Waits for all responses. Returns how many of these writes have created a version and were acknowledged.
fn count_created(attempts: Vec<TcpStream>) -> usize {
    let responses = attempts.into_iter().map(|stream| io::read_to_string(stream).expect("the node responds"));
    responses.filter(|text| text.starts_with("HTTP/1.1 200") && text.contains(r#""deduplicated":false"#)).count()
}

fn retry(node: &TestNode, key: &str, deadline: Duration) -> u16 {
    node.put_json(&format!("{key}?retry=true&deadline_ms={}", deadline.as_millis()), &put_body(key)).status
}

/// Reads the key on one node and deletes what it read there.
fn read_and_delete(node: &TestNode, key: &str) {
    let found = node.get(&format!("/kv/{key}")).ok();
    assert_eq!(found["valueBase64"], base64("value"), "{key}");
    delete(node, key, &found["context"]);
}

fn delete(node: &TestNode, key: &str, context: &Value) {
    let body = json!({ "context": context }).to_string();
    node.request("DELETE", &format!("/kv/{key}"), &[], body.as_bytes()).ok();
}

fn is_connected_to_victim(node: &TestNode) -> bool {
    node.metrics().sum_where("sloop_peer_connections", &format!("peer=\"n{VICTIM}\"")) != 0.0
}

/// Waits for convergence, and counts the keys that do not have the expected values on every node.
fn count_wrong(cluster: &TestCluster, keys: &[String], expected: &[&str]) -> usize {
    cluster.wait_for_convergence(0);
    keys.iter().filter(|key| cluster.nodes().any(|node| node.values(key) != expected)).count()
}

#[test]
#[ignore = "slow"]
fn late_attempt_does_not_resurrect_deleted_value() {
    let cluster = TestCluster::with_proxies(3, &FLAGS);
    let [first, second, victim] = [0, 1, VICTIM].map(|index| cluster.node(index));

    let paused = keys("paused");
    victim.signal(Signal::STOP);
    // With W = 2, an attempt reads another replica first, and may find its retry there. With W = 1, it does not.
    let mut attempts = send_first_attempts(victim, &paused[..KEYS / 2], 1, LONG_DEADLINE);
    attempts.extend(send_first_attempts(victim, &paused[KEYS / 2..], 2, LONG_DEADLINE));
    // Without this wait, later writes would queue in the victim's sockets and arrive before the first attempts.
    eventually("the others disconnect from the victim", || {
        [first, second].iter().all(|node| !is_connected_to_victim(node))
    });
    for key in &paused {
        assert_eq!(retry(first, key, LONG_DEADLINE), 200, "{key}");
        read_and_delete(first, key);
    }
    victim.signal(Signal::CONT);
    assert!(count_created(attempts) > 0, "the paused node rejected all attempts, so the test proves nothing");
    cluster.wait_for_liveness();
    assert_eq!(count_wrong(&cluster, &paused, &[]), 0, "resurrected by a first attempt at a paused node");

    let isolated = keys("isolated");
    let late = keys("late");
    cluster.cut(VICTIM, 0);
    cluster.cut(VICTIM, 1);
    assert_eq!(
        count_created(send_first_attempts(victim, &isolated, 2, SHORT_DEADLINE)),
        0,
        "an isolated node acknowledges no write"
    );
    for key in &isolated {
        assert_eq!(retry(first, key, LONG_DEADLINE), 200, "{key}");
        read_and_delete(second, key);
    }
    for key in &late {
        first.put_json(key, &put_body(key)).ok();
        read_and_delete(second, key);
    }
    std::thread::scope(|scope| {
        for key in &late {
            scope.spawn(move || retry(victim, key, SHORT_DEADLINE));
        }
    });
    cluster.heal(VICTIM, 0);
    cluster.heal(VICTIM, 1);
    cluster.wait_for_liveness();
    assert_eq!(count_wrong(&cluster, &isolated, &[]), 0, "resurrected by a first attempt at an isolated node");
    assert_eq!(count_wrong(&cluster, &late, &[]), 0, "resurrected by a late retry at an isolated node");
}

#[test]
fn late_blind_attempt_keeps_a_later_sibling() {
    let cluster = TestCluster::with_proxies(3, &FLAGS);
    let [mut first, mut victim, mut delayed] = [0, VICTIM, VICTIM].map(|index| RawClient::connect(cluster.node(index)));
    let attempt = |options| {
        let mut request = put("k", "blind", WriteMode::Blind, options);
        *request.operation_mut().unwrap() = Some(OperationId::new("once").unwrap());
        request
    };
    let default = RequestOptions { timeout_ms: 60_000, ..RequestOptions::default() };
    let local = RequestOptions { quorum: 1, ..default };
    // The first attempt has the same send time as this write, so the node can tell how long it was in transit.
    let sent_now = RequestOptions { send_time: Some(SendTime { sent_at_ms: 0, max_delay_ms: 0 }), ..local };
    delayed.write(put("other", "", WriteMode::Blind, sent_now));

    // The victim must not learn of the retry, or it would deduplicate the first attempt.
    cluster.cut(VICTIM, 0);
    cluster.cut(VICTIM, 1);
    sleep(Duration::from_millis(200));
    first.write(attempt(RequestOptions { retry: true, age_ms: 200, ..default }));
    victim.write(put("k", "sibling", WriteMode::Sibling, local));
    let late = delayed.write(attempt(sent_now));
    assert!(!late.deduplicated && late.quorum.degraded && late.superseded.is_empty(), "{late:?}");

    cluster.heal(VICTIM, 0);
    cluster.heal(VICTIM, 1);
    cluster.wait_for_liveness();
    assert_eq!(count_wrong(&cluster, &["k".to_owned()], &["blind", "sibling"]), 0);
}

#[test]
#[ignore = "slow"]
fn write_context_deletes_only_that_write() {
    let cluster = TestCluster::with_proxies(3, &FLAGS);
    let [first, second] = [0, 1].map(|index| cluster.node(index));
    let keys = keys("answer");
    // Both nodes can still reach the third one.
    cluster.cut(0, 1);
    for key in &keys {
        let absent = first.get(&format!("/kv/{key}")).headers["x-sloop-context"].clone();
        let put = |value| first.put_json(key, &json!({"valueBase64": base64(value), "context": absent})).ok();
        put("bob");
        delete(second, key, &put("ann")["context"]);
    }
    cluster.heal(0, 1);
    cluster.wait_for_liveness();
    let wrong = count_wrong(&cluster, &keys, &["bob"]);
    assert_eq!(wrong, 0, "keys of {KEYS} whose only value is not bob's");
}
