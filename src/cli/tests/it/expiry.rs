//! How HTTP and the command line set, keep and show the expiry of a value.

use std::process::{Command, Output};

use serde_json::{Value, json};

use crate::harness::{NodeBuilder, SLOOP, TestNode, eventually};

fn sloop(node: &TestNode, arguments: &[&str]) -> Output {
    Command::new(SLOOP).args(arguments).env("SLOOP_ADDR", node.addr.to_string()).output().unwrap()
}

/// Runs a command that must succeed, and returns its output.
fn stdout(node: &TestNode, arguments: &[&str]) -> String {
    let output = sloop(node, arguments);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn expires_at(node: &TestNode) -> Value {
    node.get("/kv/k").ok()["siblings"][0]["expiresAtMillis"].clone()
}

#[test]
fn ambiguous_durations_are_rejected_on_every_interface() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    for text in ["30M", "30", "1 5s", "1m 1m", "18446744073709551615s 1000000000ns"] {
        assert_eq!(node.request("PUT", "/kv/k", &[("X-Sloop-Ttl", text)], b"v").status, 400, "{text}");
        let setting = Command::new(SLOOP).args(["config", "show"]).env("SLOOP_TOMBSTONE_GRACE", text).output().unwrap();
        for output in [sloop(&node, &["put", "k", "v", "--ttl", text]), setting] {
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && stderr.contains("not a time"), "{text}: {stderr}");
        }
    }
    let ttl = ("X-Sloop-Ttl", "30m");
    for second in [("X-Sloop-Ttl", "1s"), ("X-Sloop-Expires-At", "4000000000000")] {
        assert_eq!(node.request("PUT", "/kv/k", &[ttl, second], b"v").status, 400, "{second:?}");
    }
    for method in ["GET", "DELETE"] {
        assert_eq!(node.request(method, "/kv/k", &[ttl], b"").status, 400, "{method}");
    }
    assert_eq!(node.local_versions("k"), Vec::<Value>::new(), "nothing was written");
}

#[test]
fn an_http_client_can_carry_the_expiry_from_a_read_to_a_write() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let first = node.request("PUT", "/kv/k", &[("X-Sloop-Ttl", "1h")], b"one").ok();
    let read = node.request("GET", "/kv/k", &[("Accept", "application/octet-stream")], b"");
    node.request("PUT", "/kv/k", &[("X-Sloop-Expires-At", &read.headers["x-sloop-expires-at"])], b"two").ok();
    assert_eq!(expires_at(&node), first["expiresAtMillis"]);
}

#[test]
fn put_with_a_context_keeps_the_expiry() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    stdout(&node, &["put", "k", "one", "--ttl", "2h"]);
    let later = expires_at(&node);
    stdout(&node, &["put", "k", "two", "--ttl", "1h", "--context", "none"]);
    let context = || stdout(&node, &["get", "k", "--context"]);
    for option in ["--context", "--if-unchanged"] {
        stdout(&node, &["put", "k", "merged", option, &context()]);
        assert_eq!((node.values("k"), expires_at(&node)), (vec!["merged".to_owned()], later.clone()), "{option}");
    }
    stdout(&node, &["put", "k", "lasting", "--context", &context(), "--ttl", "never"]);
    assert_eq!(expires_at(&node), Value::Null);
}

#[test]
fn expired_values_are_shown_as_expired() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    stdout(&node, &["put", "brief", "v", "--ttl", "1s"]);
    stdout(&node, &["put", "lasting", "v", "--ttl", "1h"]);
    eventually("the value expires", || node.values("brief").is_empty());
    for (key, is_expired, word) in [("brief", true, "\texpired "), ("lasting", false, "\texpires ")] {
        assert_eq!(node.local_versions(key)[0]["expired"], json!(is_expired));
        assert_eq!(node.get(&format!("/admin/copies/{key}")).ok()["versions"][0]["expired"], json!(is_expired));
        eventually(&format!("`sloop siblings {key}` says {word:?}"), || {
            stdout(&node, &["siblings", key]).contains(word)
        });
    }
}
