//! The manual's applications with fields, keys that expire, and counters that are reset, also through partitions.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::{Value, json};

use super::test_cluster::TestCluster;
use crate::command::Run;
use crate::harness::{Reply, TestNode, eventually};

fn try_patch(node: &TestNode, path: &str, body: Value) -> Reply {
    node.request("PATCH", &format!("/kv/{path}"), &[("Content-Type", "application/json")], body.to_string().as_bytes())
}

fn patch(node: &TestNode, path: &str, body: Value) -> Value {
    try_patch(node, path, body).ok()
}

fn patch_with_ttl(node: &TestNode, key: &str, ttl: &str, body: Value) {
    let headers = [("Content-Type", "application/json"), ("X-Sloop-Ttl", ttl)];
    node.request("PATCH", &format!("/kv/{key}"), &headers, body.to_string().as_bytes()).ok();
}

fn count(node: &TestNode, path: &str) -> i64 {
    node.get(&format!("/kv/{path}")).json()["counters"]["n"].as_i64().unwrap_or(0)
}

#[test]
fn fields_and_counters_expire_together_and_are_collected() {
    let cluster = TestCluster::new(3, &["--tombstone-grace", "1s"]);
    let node = cluster.node(0);
    patch_with_ttl(node, "cart", "5s", json!({"set": {"apples": "2"}}));
    patch_with_ttl(node, "cart", "1h", json!({"set": {"pears": "1"}}));
    patch_with_ttl(node, "device", "5s", json!({"set": {"state": "on"}, "add": {"n": 1}}));
    patch(node, "deleted", json!({"add": {"n": 1}}));
    node.delete("/kv/deleted").ok();

    eventually("the device expires", || node.get("/kv/device").status == 404);
    assert_eq!(node.get("/kv/cart").ok()["fields"], json!({"apples": "2", "pears": "1"}));
    assert_eq!(node.run(&["keys"]).ok(), "cart\n");
    for node in cluster.nodes() {
        eventually("both keys are collected", || {
            ["device", "deleted"].iter().all(|key| node.local_versions(key).is_empty())
        });
    }
}

#[test]
fn field_that_a_delete_has_missed_expires_but_a_later_one_does_not() {
    let cluster = TestCluster::new(3, &[]);
    let node = cluster.node(0);
    patch_with_ttl(node, "cart", "1h", json!({"set": {"apples": "2"}}));
    let cart = node.get("/kv/cart").ok();
    patch(node, "cart", json!({"set": {"pears": "1"}, "add": {"n": 1}}));
    cluster.node(1).request("DELETE", "/kv/cart", &[("X-Sloop-Context", cart["context"].as_str().unwrap())], b"").ok();
    patch(node, "cart", json!({"set": {"plums": "3"}}));

    let expiries = || {
        let siblings = node.get("/kv/cart").ok()["siblings"].as_array().unwrap().clone();
        let name = |sibling: &Value| sibling["field"].as_str().or(sibling["counter"].as_str()).unwrap().to_owned();
        Value::from_iter(siblings.iter().map(|sibling| (name(sibling), sibling["expiresAtMillis"].clone())))
    };
    let end = &cart["fieldsExpireAtMillis"];
    assert!(end.is_u64());
    assert_eq!(expiries(), json!({"pears": end, "n": end, "plums": null}));

    let dump = cluster.path("dump");
    std::fs::write(&dump, node.run(&["dump"]).ok()).unwrap();
    node.delete("/kv/cart").ok();
    node.run(&["load", "--file", dump.to_str().unwrap()]).ok();
    assert_eq!(expiries(), json!({"pears": end, "n": end, "plums": null}));
}

#[test]
fn busy_counter_starts_again_after_each_reset() {
    const OLD_COUNT: i64 = 1 << 40;
    let cluster = TestCluster::new(3, &[]);
    let is_done = &AtomicBool::new(false);
    let counts = thread::scope(|scope| {
        for node in cluster.nodes() {
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    try_patch(node, "k", json!({"add": {"n": 1}}));
                }
            });
        }
        let resets = scope.spawn(|| {
            Vec::from_iter((0..30).map(|round| {
                let node = cluster.node(round % 3);
                patch(node, "k", json!({"add": {"n": OLD_COUNT}}));
                if round % 2 == 0 {
                    patch(node, "k", json!({"remove": ["n"]}))
                } else {
                    node.delete("/kv/k").ok()
                };
                count(node, "k")
            }))
        });
        let counts = resets.join();
        is_done.store(true, Ordering::Relaxed);
        counts.unwrap()
    });
    assert!(counts.iter().all(|count| (0..OLD_COUNT).contains(count)), "{counts:?}");
}

#[test]
fn add_that_a_remove_has_not_seen_counts_alone() {
    let cluster = TestCluster::with_proxies(3, &[]);
    patch(cluster.node(0), "k?w=3", json!({"add": {"n": 1_000}}));
    patch(cluster.node(1), "k?w=3", json!({"add": {"n": -1_000}}));
    cluster.cut(1, 0);
    cluster.cut(1, 2);
    eventually("the partition is noticed", || cluster.status_text(1).matches(" is down").count() == 2);
    patch(cluster.node(1), "k?w=1", json!({"add": {"n": 1}}));
    // An add that cannot be acknowledged is not stored either, so its client can resend it elsewhere.
    assert_eq!(try_patch(cluster.node(1), "k", json!({"add": {"n": 50}})).json()["mayHaveWritten"], false);
    patch(cluster.node(0), "k", json!({"remove": ["n"]}));
    patch(cluster.node(0), "k", json!({"add": {"n": 1}}));

    cluster.heal(1, 0);
    cluster.heal(1, 2);
    cluster.wait_for_liveness();
    assert_eq!(count(cluster.node(0), "k?r=3"), 2);
}

#[test]
#[ignore = "needs python3"]
fn applications_lose_nothing_while_a_region_is_cut_off() {
    let mut cluster = TestCluster::empty(&[]);
    cluster.set_delays(sloop_harness::network::Delays::NONE);
    for zone in ["eu/a", "eu/a", "us/a", "ap/a"] {
        cluster.set_flags(&["--zone", zone]);
        cluster.add();
    }
    cluster.wait_for_layout();
    let run = |phase| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/system-tests/api/applications.py");
        let nodes = cluster.nodes().skip(1).map(|node| format!("{},{}", node.addr, node.http));
        Command::new("python3").args(["-B", script, phase]).args(nodes).run().ok();
    };
    let settle = || {
        cluster.wait_for_liveness();
        cluster.wait_for_hint_delivery();
        cluster.wait_for_convergence(0);
    };
    run("before");
    settle();

    let links = [(0, 2), (0, 3), (1, 2), (1, 3)];
    links.iter().for_each(|&(a, b)| cluster.cut(a, b));
    for index in 0..4 {
        eventually("the partition is noticed", || cluster.status_text(index).matches(" is down").count() == 2);
    }
    run("during");

    links.iter().for_each(|&(a, b)| cluster.heal(a, b));
    settle();
    run("after");
}
