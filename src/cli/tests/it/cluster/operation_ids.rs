//! Writes that an HTTP caller repeats unchanged, with an id of its own, at any node.

use serde_json::Value;

use super::test_cluster::TestCluster;
use crate::harness::{TestNode, eventually};
use crate::http::assert_error;

/// A write with its `Idempotency-Key`.
struct Write {
    method: &'static str,
    path: String,
    id: String,
    context: Option<String>,
    body: &'static str,
}

impl Write {
    fn send(&self, node: &TestNode) -> Value {
        let mut headers = vec![("Idempotency-Key", &*self.id)];
        headers.extend(self.context.as_deref().map(|context| ("X-Sloop-Context", context)));
        node.request(self.method, &self.path, &headers, self.body.as_bytes()).ok()
    }
}

/// Sends each kind of write to a key of its own, and then overwrites that key with "later".
fn write_and_overwrite(node: &TestNode) -> Vec<Write> {
    let mut writes = vec![];
    for (method, key, has_context, body) in [
        ("PUT", "put", false, "first"),
        ("PUT", "put-context", true, "first"),
        ("DELETE", "delete", false, ""),
        ("DELETE", "delete-context", true, ""),
        ("PATCH", "patch", false, r#"{"set": {"a": "1"}, "add": {"n": 1}}"#),
        ("PUT", "=put", false, "first"),
        ("PUT", "=put-context", true, "first"),
        ("DELETE", "=delete", false, ""),
        ("DELETE", "=delete-context", true, ""),
        ("POST", "=add?add=1", false, ""),
        ("POST", "=touch?touch=1h", false, ""),
    ] {
        let path = format!("/kv/{key}");
        let key = key.split('?').next().unwrap();
        let context = node.put(key, "1")["context"].as_str().filter(|_| has_context).map(str::to_owned);
        let write = Write { method, path, id: "9b1deb4d-3b7d-4bad-9bdd-2b0d7b3dcb6d".to_owned(), context, body };
        assert_eq!(write.send(node)["deduplicated"], false, "{key}");
        node.delete(&format!("/kv/{key}")).ok();
        node.put(key, "later");
        writes.push(write);
    }
    writes
}

#[track_caller]
fn assert_overwritten(node: &TestNode, write: &Write) {
    let key = write.path["/kv/".len()..].split('?').next().unwrap();
    assert_eq!(node.values(key), ["later"], "{key}");
}

#[test]
fn repeat_at_any_node_has_no_effect() {
    let mut cluster = TestCluster::new(3, &["--no-hints"]);
    cluster.kill(2);
    let writes = write_and_overwrite(cluster.node(0));
    cluster.start(2);
    eventually("the node that has missed all writes serves", || cluster.node(2).is_ready());
    for index in [2, 1, 0] {
        for write in &writes {
            let reply = write.send(cluster.node(index));
            // A write with a context reads no other replica, so there only they recognize it.
            let is_known = index < 2 || write.context.is_none() || write.path.contains('=');
            assert!(reply["deduplicated"] == true || !is_known, "{} at {index}: {reply}", write.path);
            assert_overwritten(cluster.node(index), write);
        }
    }
}

#[test]
fn any_text_is_an_id_under_either_header() {
    let cluster = TestCluster::new(3, &[]);
    let long = "x".repeat(255);
    let add = |node, headers: &[(&str, &str)]| {
        let patched = cluster.node(node).request("PATCH", "/kv/n", headers, br#"{"add": {"n": 1}}"#);
        [patched, cluster.node(node).request("POST", "/kv/=n?add=1", headers, b"")]
    };
    let ids = ["order:17", "order:16", "sixteen-bytes-id", r#"a "b" \c"#, &long, &long[1..]];
    for (count, id) in (1..).zip(ids) {
        let quoted = format!("{id:?}");
        let both = [("Idempotency-Key", &*quoted), ("X-Sloop-Op-Id", id)];
        for (node, headers) in [(0, &[("Idempotency-Key", id)][..]), (1, &both[..1]), (2, &both[1..]), (2, &both)] {
            for reply in add(node, headers) {
                assert_eq!(reply.ok()["deduplicated"], node > 0, "{headers:?}");
            }
        }
        assert_eq!(cluster.node(0).get("/kv/n").ok()["counters"]["n"], count);
        assert_eq!(cluster.node(0).values("=n"), [count.to_string()]);
    }
    for (headers, expected) in [
        (&[("Idempotency-Key", "a"), ("X-Sloop-Op-Id", "b")][..], "send only one"),
        (&[("Idempotency-Key", "\"a")], "stray quote"),
        (&[("Idempotency-Key", "\"\"")], "has 0 bytes"),
        (&[("Idempotency-Key", &format!("{long}x"))], "has 256 bytes"),
    ] {
        for reply in add(0, headers) {
            assert_error(&reply, 400, expected);
        }
    }
}

#[test]
fn garbage_collection_keeps_a_key_that_remembers_an_id() {
    let cluster = TestCluster::new(3, &["--tombstone-grace", "1s", "--partitions", "16"]);
    let node = cluster.node(0);
    let add = || node.request("POST", "/kv/=%7Ba%7Dkept?add=1", &[("Idempotency-Key", "once")], b"").ok();
    add();
    node.delete("/kv/=%7Ba%7Dkept").ok();
    node.delete("/kv/=%7Ba%7Dcontrol").ok();
    eventually("the later tombstone is collected", || cluster.sum("sloop_tombstones_collected_total") >= 3.0);
    assert_eq!(add()["deduplicated"], true);
    assert_eq!(node.get("/kv/=%7Ba%7Dkept").status, 404);
}
