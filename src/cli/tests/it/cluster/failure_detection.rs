//! How quickly the other nodes detect a paused node, and how quickly requests succeed after a node was killed.

use std::time::Duration;

use rustix::process::Signal;
use sloop_client::Client;
use sloop_loadgen::now;

use super::test_cluster::{ClusterView, TestCluster};
use crate::harness::eventually;
use crate::machine::runtime;
use crate::recorder::Latencies;
use crate::settings::setting;
use crate::timing::Timing;

/// Twice the documented time, to allow for busy machines.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(4);

/// Maximum latency after a node was killed: ten times the documented one.
const MAX_LATENCY: Duration = Duration::from_secs(1);

fn rounds() -> usize {
    usize::try_from(setting("SLOOP_TEST_CLUSTER_ROUNDS", 2)).unwrap()
}

#[test]
fn unresponsive_node_is_marked_down() {
    pause_nodes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn unresponsive_node_is_marked_down_promptly() {
    pause_nodes(Timing::Checked);
}

fn pause_nodes(timing: Timing) {
    let cluster = TestCluster::new(3, &[]);
    let mut detection_times = vec![];
    for round in 0..rounds() {
        let victim = cluster.node(round % 3);
        let mut unaware = vec![cluster.node((round + 1) % 3), cluster.node((round + 2) % 3)];
        victim.signal(Signal::STOP);
        let paused = now();
        eventually("the others mark the node as down", || {
            if let Some(i) = unaware.iter().position(|node| ClusterView::of(node).down == 1.0) {
                unaware.remove(i);
                detection_times.push(paused.elapsed());
            }
            unaware.is_empty()
        });
        victim.signal(Signal::CONT);
        cluster.wait_until_stable();
    }
    let detection_times = Latencies::new(detection_times);
    println!("failure detection: {detection_times}");
    timing.assert_below("failure detection", detection_times.max, MAX_DETECTION_TIME);
}

#[test]
fn requests_succeed_after_a_kill() {
    kill_between_requests(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn requests_succeed_promptly_after_a_kill() {
    kill_between_requests(Timing::Checked);
}

fn kill_between_requests(timing: Timing) {
    let mut cluster = TestCluster::new(3, &[]).without_seeds();
    let runtime = runtime();
    let clients = [0, 2].map(|index| runtime.block_on(Client::connect(cluster.node(index).addr.to_string())).unwrap());
    for round in 0..rounds() {
        let before = runtime.block_on(put_and_get(&clients, &format!("warm-{round}"), Duration::from_millis(500)));
        cluster.kill(1);
        let after = runtime.block_on(put_and_get(&clients, &format!("cold-{round}"), Duration::from_secs(1)));
        println!("before a kill: {before}; after it: {after}");
        timing.assert_below("a request after a kill", after.max, MAX_LATENCY);
        cluster.start(1);
        cluster.wait_until_stable();
    }
}

/// Writes and reads new keys for `duration`, alternating between the clients. All requests must succeed.
async fn put_and_get(clients: &[Client; 2], prefix: &str, duration: Duration) -> Latencies {
    let end = now() + duration;
    let mut latencies = vec![];
    for i in (0..).take_while(|&i| i < clients.len() || now() < end) {
        let key = format!("{prefix}-{i}");
        let started = now();
        clients[i % 2].put(&key, "value").await.expect("two nodes are a quorum");
        latencies.push(started.elapsed());
        let started = now();
        let entry = clients[i % 2].get(&key).await.expect("two nodes are a quorum");
        latencies.push(started.elapsed());
        assert_eq!(entry.siblings().len(), 1, "{key}");
    }
    Latencies::new(latencies)
}
