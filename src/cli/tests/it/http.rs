//! Tests the parts of the HTTP API that need a real node. The control crate tests the rest against in-memory shards.

use std::io::Write;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sloop_replication::causality::{Context, ContextKey};
use sloop_wire::types::{ActorId, Dot, Key};

use crate::command::Finished;
use crate::harness::{MERKLE_TREE, NodeBuilder, Reply, base64, exchange};

/// Asserts that a response has this status, and an error message that contains `text`.
#[track_caller]
pub(crate) fn assert_error(reply: &Reply, status: u16, text: &str) {
    assert_eq!(reply.status, status, "{reply:?}");
    let error = reply.error();
    assert!(error.contains(text), "{error:?} does not contain {text:?}");
}

#[test]
fn node_applies_its_name_token_and_clock() {
    let node = NodeBuilder::new().start_with(&["--cores", "2", "--name", "node-a", "--token", "secret"]);
    assert_eq!(node.get("/health/ready").ok()["status"], "ok");
    assert_error(&node.get("/kv/k"), 401, "token");

    let authorization = [("Authorization", "Bearer secret")];
    let put = node.request("PUT", "/kv/k", &authorization, b"hi").ok();
    assert!(put["lwwMillis"].as_u64() > Some(1_600_000_000_000), "{put}");
    assert!(put["vectorClock"]["node-a"].as_u64() > Some(0), "{put}");
    assert_eq!(node.request("GET", "/kv/k", &authorization, b"").ok()["valueBase64"], "aGk=");
}

#[test]
fn values_are_limited_to_10_mib() {
    let node = NodeBuilder::new().start();
    let raw = [("Content-Type", "application/octet-stream")];
    let largest = vec![b'x'; 10 << 20];
    node.request("PUT", "/kv/large", &raw, &largest).ok();
    let read = node.request("GET", "/kv/large", &[("Accept", "application/octet-stream")], b"");
    assert!(read.status == 200 && read.body == largest, "{} with {} bytes", read.status, read.body.len());
    let in_json = json!({"valueBase64": base64(&"x".repeat(10 << 20))}).to_string();
    node.request("PUT", "/kv/large", &[], in_json.as_bytes()).ok();

    let too_large = "x".repeat((10 << 20) + 1);
    assert_error(&node.request("PUT", "/kv/larger", &raw, too_large.as_bytes()), 413, "10485760");
    assert_error(&node.put_json("larger", &json!({"valueBase64": base64(&too_large)})), 413, "10485760");
    assert_error(&node.request("PUT", "/kv/larger", &raw, &vec![b'x'; 20 << 20]), 413, "10 MiB");
    assert_eq!(node.get("/kv/larger").status, 404);
}

#[test]
fn non_http_input_returns_400() {
    let node = NodeBuilder::new().start();
    for garbage in ["\r\n\r\n\0\0\0\0", "GET\r\n\r\n", "GET /kv/k HTTP/9.9\r\n\r\n", "SLOP\x17\0\x01\0\x01\0\r\n\r\n"] {
        assert_eq!(exchange(node.http, garbage.as_bytes()).status, 400, "{garbage:?}");
    }
    node.put("k", "hi");
}

#[test]
fn metrics_count_requests_and_log_records() {
    let node = NodeBuilder::new().start();
    for n in 0..10 {
        node.put(&format!("k{n}"), "v");
    }
    assert_eq!(node.metric("sloop_build_info"), 1.0);
    assert!(node.metric("sloop_wal_records_total") >= 10.0);
    assert!(node.metric("sloop_wal_syncs_total") >= 1.0);
    assert!(node.metric("sloop_operations_total") >= 10.0);
}

/// A forged context could cover future writes, so that reads would treat them as already replaced. The cluster ID is
/// public, so knowing it must not be enough to forge a context.
#[test]
fn forged_context_is_rejected() {
    let mut node = NodeBuilder::new().start_with(&["--cores", "1"]);
    let cluster = node.get("/admin/info").ok()["cluster"].as_str().map(|hex| u128::from_str_radix(hex, 16));
    let guessed = ContextKey::new(cluster.unwrap().unwrap());
    let dot = node.put("k", "v")["dot"].as_str().unwrap().to_owned();
    let actor = ActorId(u64::from_str_radix(dot.split(':').next().unwrap(), 16).unwrap());
    let key = Key::new("k").unwrap();

    for counter in [3, u64::MAX] {
        let context = Context::from_history([Dot { actor, counter }].into_iter().collect()).encode(guessed, &key);
        let body = json!({"valueBase64": "", "context": STANDARD.encode(context)});
        assert_error(&node.put_json("k", &body), 400, "context");
        node.put("k", "w");
    }
    assert!(node.is_running());
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_metrics() {
    let node = NodeBuilder::new().start();
    node.put("k", "v");
    let tool = Command::new("promtool").args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut tool = tool.expect("promtool is installed (Debian: prometheus)");
    tool.stdin.take().unwrap().write_all(&node.get("/metrics").body).unwrap();
    Finished::wait(tool).ok();
}

#[test]
fn merkle_snapshots_show_which_leaves_differ() {
    let node = NodeBuilder::new().start_with(&["--cores", "2"]);
    let empty = node.get(MERKLE_TREE).ok();
    assert_eq!((&empty["leafCount"], &empty["digests"]), (&json!(1_024), &json!([])));
    assert!(empty["rootHashBase64"].is_string(), "{empty}");

    for n in 0..50 {
        node.put(&format!("key-{n}"), "x");
    }
    let before = node.get(MERKLE_TREE).ok();
    assert_ne!(before["rootHashBase64"], empty["rootHashBase64"]);
    assert!(before["digests"][0]["token"].is_i64() && before["digests"][0]["digestBase64"].is_string(), "{before}");
    assert_eq!(node.get(MERKLE_TREE).ok(), before, "the root depends on the data only");

    node.put("key-7", "y");
    let after = node.get(MERKLE_TREE).ok();
    let digests = |tree: &Value| tree["digests"].as_array().unwrap().clone();
    let differing = digests(&before).iter().zip(&digests(&after)).filter(|(a, b)| a != b).count();
    assert_eq!(differing, 1);
    let token = digests(&after).iter().zip(&digests(&before)).find(|(a, b)| a != b).unwrap().0["token"].clone();
    let rest = node.get(&format!("{MERKLE_TREE}?startToken={token}&endToken=9223372036854775807&leafCount=16")).ok();
    assert_eq!(rest["leafCount"], 16);
    assert!(digests(&rest).iter().all(|leaf| leaf["token"].as_i64() >= token.as_i64()));

    for (query, reason) in [
        ("leafCount=3", "power of two"),
        ("leafCount=0", "leafCount"),
        ("leafCount=1048576", "power of two"),
        ("startToken=x", "startToken"),
        ("startToken=9223372036854775808", "64-bit"),
        ("startToken=5&endToken=4", "before it starts"),
        ("leaves=4", "unknown parameter"),
    ] {
        assert_error(&node.get(&format!("{MERKLE_TREE}?{query}")), 400, reason);
    }
}
