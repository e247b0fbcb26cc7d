//! Tests how the HTTP API and the command line set, preserve and display a value's expiry.

use serde_json::{Value, json};

use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, TestNode, eventually};

fn expires_at(node: &TestNode, key: &str) -> Value {
    node.get(&format!("/kv/{key}")).ok()["siblings"][0]["expiresAtMillis"].clone()
}

#[test]
fn ambiguous_durations_are_rejected_on_every_interface() {
    let node = NodeBuilder::new().start();
    for text in ["30M", "30", "1 5s", "1m 1m", "18446744073709551615s 1000000000ns"] {
        assert_eq!(node.request("PUT", "/kv/k", &[("X-Sloop-Ttl", text)], b"v").status, 400, "{text}");
        let setting = sloop(&["config", "show"]).env("SLOOP_TOMBSTONE_GRACE", text).run();
        for output in [node.run(&["put", "k", "v", "--ttl", text]), setting] {
            let stderr = output.error();
            assert!(stderr.contains("not a duration"), "{text}: {stderr}");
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
fn http_client_can_preserve_expiry() {
    let node = NodeBuilder::new().start();
    let first = node.request("PUT", "/kv/k", &[("X-Sloop-Ttl", "1h")], b"one").ok();
    let read = node.request("GET", "/kv/k", &[("Accept", "application/octet-stream")], b"");
    node.request("PUT", "/kv/k", &[("X-Sloop-Expires-At", &read.headers["x-sloop-expires-at"])], b"two").ok();
    assert_eq!(expires_at(&node, "k"), first["expiresAtMillis"]);
}

#[test]
fn put_with_context_preserves_expiry() {
    let node = NodeBuilder::new().start();
    for (key, option) in [("k", "--context"), ("=k", "--if-unchanged")] {
        node.run(&["put", key, "one", "--ttl", "2h"]).ok();
        let later = expires_at(&node, key);
        if key == "k" {
            node.run(&["put", key, "two", "--ttl", "1h", "--context", "none"]).ok();
        }
        let context = || node.run(&["get", key, "--context"]).ok();
        node.run(&["put", key, "merged", option, &context()]).ok();
        assert_eq!((node.values(key), expires_at(&node, key)), (vec!["merged".to_owned()], later), "{option}");
        node.run(&["put", key, "lasting", option, &context(), "--ttl", "never"]).ok();
        assert_eq!(expires_at(&node, key), Value::Null);
    }
}

#[test]
fn expired_values_are_shown_as_expired() {
    let node = NodeBuilder::new().start();
    node.run(&["put", "brief", "v", "--ttl", "1s"]).ok();
    node.run(&["put", "lasting", "v", "--ttl", "1h"]).ok();
    eventually("the value expires", || node.values("brief").is_empty());
    for (key, is_expired, word) in [("brief", true, "\texpired "), ("lasting", false, "\texpires ")] {
        assert_eq!(node.local_versions(key)[0]["expired"], json!(is_expired));
        assert_eq!(node.get(&format!("/admin/copies/{key}")).ok()["versions"][0]["expired"], json!(is_expired));
        eventually(&format!("`sloop siblings {key}` says {word:?}"), || {
            node.run(&["siblings", key]).ok().contains(word)
        });
    }
}
