//! An add with an `Idempotency-Key` counts at most once.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use serde_json::Value;

use super::change_feed::{FLAGS, catch_up};
use super::test_cluster::TestCluster;
use crate::harness::{Reply, eventually, request, try_exchange};

fn add(node: SocketAddr, path: &str, id: &str) -> Reply {
    request(node, "PATCH", &format!("/kv/{path}"), &[("Idempotency-Key", id)], br#"{"add": {"n": 1}}"#)
}

fn count(cluster: &TestCluster, key: &str) -> usize {
    cluster.node(0).get(&format!("/kv/{key}?r=3")).ok()["counters"]["n"].as_u64().unwrap() as usize
}

#[test]
fn one_id_at_two_nodes_at_once_counts_once_and_leaves_no_trace() {
    const EVENTS: usize = 30;
    let cluster = TestCluster::new(3, &FLAGS);
    catch_up(&cluster, 0);
    let barrier = Barrier::new(2);
    let deliver = |node| {
        let replies = (0..EVENTS).map(|event| {
            barrier.wait();
            add(node, "usage?deadline_ms=60000", &format!("event-{event}"))
        });
        replies.collect::<Vec<Reply>>()
    };
    let [first, second] = [0, 1].map(|index| cluster.node(index).http);
    let replies = thread::scope(|scope| {
        let other = scope.spawn(|| deliver(second));
        deliver(first).into_iter().zip(other.join().unwrap())
    });
    for (one, other) in replies {
        assert_ne!(one.ok()["deduplicated"], other.ok()["deduplicated"]);
    }
    assert_eq!(count(&cluster, "usage"), EVENTS);

    eventually("all replicas count the claims", || cluster.sum("sloop_claims") == (3 * EVENTS) as f64);
    eventually("they count one key each", || cluster.sum("sloop_keys") == 3.0);
    assert_eq!(cluster.sum("sloop_expiring_keys"), 0.0);
    assert_eq!(Vec::from_iter(catch_up(&cluster, 0)), ["usage"]);
    let dump = cluster.sloop(0, &["dump"]).ok();
    let keys = dump.lines().filter(|line| serde_json::from_str::<Value>(line).unwrap().get("siblings").is_some());
    assert_eq!(keys.count(), 1, "{dump}");
    assert_eq!(cluster.sloop(0, &["keys"]).ok(), "usage\n");
}

#[test]
fn add_that_is_repeated_across_a_cut_counts_once() {
    const CLIENTS: usize = 16;
    let cluster = TestCluster::with_proxies(3, &[]);
    let nodes = Vec::from_iter(cluster.nodes().map(|node| node.http));
    let (is_cut, started) = (AtomicBool::new(false), AtomicUsize::new(0));
    // Returns the number of adds that were acknowledged, and that were sent. Half of the clients mark their repeats.
    let run = |client: usize| {
        let (mut acknowledged, mut sent) = (0, 0);
        while !is_cut.load(Ordering::Relaxed) {
            sent += 1;
            started.fetch_add(1, Ordering::Relaxed);
            acknowledged += usize::from(nodes.iter().enumerate().any(|(attempt, node)| {
                let path = format!("usage{client}?deadline_ms=1000&retry={}", attempt > 0 && client.is_multiple_of(2));
                add(*node, &path, &sent.to_string()).status == 200
            }));
        }
        (acknowledged, sent)
    };
    let totals = thread::scope(|scope| {
        let clients = Vec::from_iter((0..CLIENTS).map(|client| scope.spawn(move || run(client))));
        eventually("all clients are adding", || started.load(Ordering::Relaxed) > 10 * CLIENTS);
        cluster.cut(0, 1);
        cluster.cut(0, 2);
        is_cut.store(true, Ordering::Relaxed);
        Vec::from_iter(clients.into_iter().map(|client| client.join().unwrap()))
    });
    let refused = add(nodes[0], "other?deadline_ms=300", "once");
    assert_eq!((refused.status, refused.json()["mayHaveWritten"].as_bool()), (503, Some(false)));
    eventually("the majority takes the add", || add(nodes[1], "other", "once").status == 200);

    cluster.heal(0, 1);
    cluster.heal(0, 2);
    cluster.wait_for_liveness();
    eventually("the first node reaches the others", || cluster.node(0).get("/kv/other?r=3").status == 200);
    for (client, (acknowledged, sent)) in totals.into_iter().enumerate().filter(|(_, totals)| totals.0 > 0) {
        let count = count(&cluster, &format!("usage{client}"));
        assert!((acknowledged..=sent).contains(&count), "{count} for {acknowledged} of {sent} adds");
    }
    assert_eq!(add(nodes[0], "other", "once").ok()["deduplicated"], true);
}

#[test]
fn graceful_stop_leaves_no_id_blocked() {
    const CLIENTS: usize = 16;
    let mut cluster = TestCluster::new(3, &[]);
    let (first, second) = (cluster.node(0).http, cluster.node(1).http);
    let started = AtomicUsize::new(0);
    // Returns the ID of the first add that the node has not acknowledged.
    let run = |client: usize| {
        (1_usize..).find(|id| {
            started.fetch_add(1, Ordering::Relaxed);
            let head = format!("PATCH /kv/usage{client} HTTP/1.1\r\nHost: localhost\r\nIdempotency-Key: {id}\r\n");
            let add = head + "Connection: close\r\nContent-Length: 15\r\n\r\n{\"add\":{\"n\":1}}";
            try_exchange(first, add.as_bytes()).is_none_or(|reply| reply.status != 200)
        })
    };
    let last_ids = thread::scope(|scope| {
        let clients = Vec::from_iter((0..CLIENTS).map(|client| scope.spawn(move || run(client))));
        eventually("all clients are adding", || started.load(Ordering::Relaxed) > 5 * CLIENTS);
        cluster.stop(0);
        Vec::from_iter(clients.into_iter().map(|client| client.join().unwrap().unwrap()))
    });
    for (client, id) in last_ids.into_iter().enumerate() {
        add(second, &format!("usage{client}"), &id.to_string()).ok();
        assert_eq!(cluster.node(1).get(&format!("/kv/usage{client}")).ok()["counters"]["n"], id);
    }
}
