//! Counts stay exact while they are billed, and a key forgets the counters that it no longer has.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use sloop_wire::limits::{MAX_FIELDS, MAX_REMOVED_SUMS};

use super::test_cluster::TestCluster;
use crate::harness::{Reply, TestNode, eventually, sleep, try_exchange};

/// Returns `None` if the node is down, or has closed the connection.
fn send(to: SocketAddr, method: &str, path: &str, body: &Value) -> Option<Reply> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let head =
        format!("Host: {to}\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    try_exchange(to, format!("{method} /kv/{path} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes())
}

fn patch(node: &TestNode, body: &Value) -> Reply {
    send(node.http, "PATCH", "k?w=3", body).unwrap()
}

#[derive(Default)]
struct Totals {
    acknowledged: AtomicI64,
    unknown: AtomicI64,
    is_stopped: AtomicBool,
}

/// Adds to a counter through each node, and bills it.
pub(super) struct Billing {
    nodes: Vec<SocketAddr>,
    totals: Arc<Totals>,
    adders: Vec<JoinHandle<()>>,
    billed: i64,
}

impl Billing {
    pub(super) fn start(cluster: &TestCluster) -> Billing {
        let (nodes, totals) = (Vec::from_iter(cluster.nodes().map(|node| node.http)), Arc::new(Totals::default()));
        let start_adder = |&node: &SocketAddr| {
            let totals = Arc::clone(&totals);
            let adder = thread::Builder::new().name("adder".into()).spawn(move || {
                while !totals.is_stopped.load(Ordering::Relaxed) {
                    // This leaves CPU time for the rest of the test.
                    sleep(Duration::from_millis(20));
                    // An add that finds no listener has certainly not run.
                    if TcpStream::connect(node).is_err() {
                        continue;
                    }
                    match send(node, "PATCH", "usage", &json!({"add": {"calls": 1}})) {
                        Some(reply) if reply.status == 200 => totals.acknowledged.fetch_add(1, Ordering::Relaxed),
                        Some(reply) if reply.json()["mayHaveWritten"] == false => continue,
                        _ => totals.unknown.fetch_add(1, Ordering::Relaxed),
                    };
                }
            });
            adder.unwrap()
        };
        let adders = nodes.iter().map(start_adder).collect();
        Billing { nodes, totals, adders, billed: 0 }
    }

    /// Bills the count through a node, and returns it. The delete is repeated until it is acknowledged.
    fn bill(&mut self, index: usize) -> i64 {
        let node = self.nodes[index];
        let Some(usage) = send(node, "GET", "usage", &Value::Null).filter(|reply| reply.status == 200) else {
            return 0;
        };
        let (usage, path) = (usage.json(), "usage?consistency=strict");
        eventually("the delete is acknowledged", || {
            send(node, "DELETE", path, &json!({"context": usage["context"]})).is_some_and(|reply| reply.status == 200)
        });
        let count = usage["counters"]["calls"].as_i64().unwrap();
        self.billed += count;
        count
    }

    /// Bills 20 counts, through these nodes in turn.
    pub(super) fn bill_through(&mut self, nodes: &[usize]) {
        for &index in nodes.iter().cycle().take(20) {
            eventually("there are adds to bill", || self.bill(index) > 0);
        }
    }

    pub(super) fn verify(mut self, cluster: &TestCluster) {
        self.totals.is_stopped.store(true, Ordering::Relaxed);
        for adder in self.adders.drain(..) {
            adder.join().unwrap();
        }
        cluster.wait_for_hint_delivery();
        cluster.wait_for_convergence(0);
        self.bill(0);
        let [acknowledged, unknown] =
            [&self.totals.acknowledged, &self.totals.unknown].map(|it| it.load(Ordering::Relaxed));
        let billed = self.billed;
        assert!((acknowledged..=acknowledged + unknown).contains(&billed), "{billed} for {acknowledged} and {unknown}");
        assert_eq!(cluster.node(1).get("/kv/usage").status, 404);
    }
}

impl Drop for Billing {
    fn drop(&mut self) {
        self.totals.is_stopped.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "slow"]
fn bills_add_up_to_the_adds_through_a_kill_a_pause_and_a_partition() {
    let mut cluster = TestCluster::with_proxies(3, &[]);
    let mut billing = Billing::start(&cluster);
    billing.bill_through(&[0, 1, 2]);

    cluster.kill(0);
    billing.bill_through(&[1, 2]);
    cluster.start(0);
    cluster.wait_for_liveness();

    cluster.node(1).signal(Signal::STOP);
    billing.bill_through(&[0, 2]);
    cluster.node(1).signal(Signal::CONT);

    cluster.cut(2, 0);
    cluster.cut(2, 1);
    billing.bill_through(&[0, 1]);
    cluster.heal(2, 0);
    cluster.heal(2, 1);
    cluster.wait_for_liveness();
    billing.bill_through(&[0, 1, 2]);
    billing.verify(&cluster);
}

#[test]
fn write_with_the_context_of_a_patch_does_not_stand_in_for_that_patch() {
    let mut cluster = TestCluster::new(3, &[]);
    patch(cluster.node(0), &json!({"add": {"n": 5}})).ok();
    cluster.kill(2);
    let removed = send(cluster.node(0).http, "PATCH", "k", &json!({"remove": ["n"]})).unwrap().ok();
    cluster.kill(0);
    cluster.kill(1);
    cluster.start(2);
    let (node, context) = (cluster.node(2), [("X-Sloop-Context", removed["context"].as_str().unwrap())]);
    let written = node.request("PUT", "/kv/k?w=1", &context, b"v").ok();
    for context in [context, [("X-Sloop-Context", written["context"].as_str().unwrap())]] {
        assert_eq!(node.request("GET", "/kv/k?r=1&deadline_ms=300", &context, b"").status, 503);
    }
}

#[test]
fn add_that_would_overflow_is_rejected() {
    let cluster = TestCluster::new(3, &[]);
    patch(cluster.node(0), &json!({"add": {"n": i64::MAX}})).ok();
    let reply = patch(cluster.node(1), &json!({"set": {"a": "1"}, "add": {"n": 1}}));
    assert_eq!(reply.status, 409, "{}", reply.error());
    let entry = cluster.node(2).get("/kv/k").ok();
    assert!(entry["counters"] == json!({"n": i64::MAX}) && entry["fields"]["a"].is_null(), "{entry}");
}

#[test]
fn key_forgets_the_removed_counters_of_a_node_that_no_longer_writes_to_it() {
    let mut cluster = TestCluster::new(3, &[]);
    let names = Vec::from_iter((0..MAX_FIELDS).map(|i| i.to_string()));
    patch(cluster.node(0), &json!({"add": Value::from_iter(names.iter().map(|name| (name, 1)))})).ok();
    cluster.kill(0);
    cluster.start(0);
    cluster.wait_for_liveness();
    patch(cluster.node(1), &json!({"remove": names})).ok();
    let context_bytes = |node: &TestNode| node.get("/kv/k").ok()["context"].as_str().unwrap().len();
    let mut adds = 0;
    eventually("the context is small again", || {
        patch(cluster.node(adds % 3), &json!({"add": {"n": 1}})).ok();
        adds += 1;
        context_bytes(cluster.node(2)) < 1_000
    });
    assert_eq!(cluster.node(0).get("/kv/k").ok()["counters"], json!({"n": adds}));
}

#[test]
#[ignore = "stress"]
fn key_with_too_many_removed_counters_rejects_new_ones_until_all_replicas_are_up() {
    let mut cluster = TestCluster::new(3, &[]);
    cluster.kill(2);
    let names = Vec::from_iter((0..MAX_FIELDS).map(|i| i.to_string()));
    let adds = json!({"add": Value::from_iter(names.iter().map(|name| (name, 1)))});
    let patch = |node: &TestNode, body: &Value| send(node.http, "PATCH", "k?deadline_ms=30000", body).unwrap();
    let wait_for_quorum = |cluster: &TestCluster| {
        eventually("the nodes reach each other", || cluster.nodes().all(|node| node.get("/kv/other").status == 404));
    };
    // Each crash leaves the floors of another actor.
    for _ in 0..=MAX_REMOVED_SUMS / MAX_FIELDS {
        wait_for_quorum(&cluster);
        patch(cluster.node(0), &adds).ok();
        patch(cluster.node(1), &json!({"remove": names})).ok();
        cluster.kill(0);
        cluster.start(0);
    }
    wait_for_quorum(&cluster);
    let add = json!({"add": {"n": 1}});
    assert!(patch(cluster.node(1), &add).error().contains("no new counter"));

    // Only the rejected patches can ask for a sweep now.
    cluster.stop(0);
    cluster.stop(1);
    cluster.start_all();
    cluster.wait_for_liveness();
    let primary = cluster.node(0).get("/admin/ring/k").ok()["replicas"][0]["name"].clone();
    let other = (0..3).find(|index| primary != cluster.name(*index)).unwrap();
    eventually("the key takes a new counter", || patch(cluster.node(other), &add).status == 200);
    assert_eq!(cluster.node(2).get("/kv/k").ok()["counters"], json!({"n": 1}));
}
