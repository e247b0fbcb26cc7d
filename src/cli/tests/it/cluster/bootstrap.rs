//! The first start of a cluster whose nodes have the same `join` list.

use std::fs;
use std::net::TcpStream;

use sloop_cluster::addrs::NodeAddrs;

use super::{agree, flags, secret};
use crate::harness::{NodeBuilder, TestNode, eventually};

#[test]
fn a_new_cluster_serves_only_after_all_nodes_of_the_join_list_have_started() {
    bootstrap_with_restarts(3, 3);
}

#[test]
#[ignore = "slow"]
fn join_lists_of_other_lengths_bootstrap_with_other_replication_factors() {
    for (nodes, replicas) in [(2, 3), (4, 1), (5, 4)] {
        bootstrap_with_restarts(nodes, replicas);
    }
}

/// Waits until the node is ready or waits for the others, and asserts the latter.
fn assert_waits(node: &TestNode) {
    eventually("the node accepts HTTP connections", || TcpStream::connect(node.http).is_ok());
    eventually("the node has its cluster", || {
        let ready = node.get("/health/ready");
        assert_eq!(ready.status, 503, "the node is ready although others have not started");
        ready.json()["status"].as_str().unwrap().contains("waits for all nodes in join")
    });
    assert_eq!(node.request("PUT", "/kv/early", &[], br#"{"valueBase64":"aGk="}"#).status, 503);
}

/// Every node fails once during the bootstrap, and they come back one after the other.
fn bootstrap_with_restarts(count: usize, replicas: usize) {
    let builders: Vec<NodeBuilder> = (0..count).map(|_| NodeBuilder::new()).collect();
    let places: Vec<NodeAddrs> = (0..count).map(|_| NodeAddrs::find().unwrap()).collect();
    let join = places.iter().map(|place| place.node().to_string()).collect::<Vec<_>>().join(",");
    let begin = |i: usize| {
        let (name, listen, secret) = (format!("n{i}"), places[i].node().to_string(), secret());
        let replicas = replicas.to_string();
        builders[i]
            .spawn(places[i].http(), &[&flags(&name, &listen, &join, &secret)[..], &["--replicas", &replicas]].concat())
    };

    // A directory in place of the file `cluster` makes the others exit at the moment when they would join n0.
    let mut others: Vec<TestNode> = (1..count).map(begin).collect();
    for (node, builder) in others.iter().zip(&builders[1..]) {
        node.wait_for_log("waiting for");
        fs::create_dir(builder.data_dir().join("cluster")).unwrap();
    }
    let first = begin(0);
    eventually("the others exit", || others.iter_mut().all(|node| !node.is_running()));
    assert_waits(&first);
    first.kill();

    let mut nodes = vec![begin(0)];
    for (i, builder) in builders.iter().enumerate().skip(1) {
        nodes.iter().for_each(assert_waits);
        fs::remove_dir_all(builder.data_dir()).unwrap();
        nodes.push(begin(i));
    }
    for node in &nodes {
        eventually("the node is ready", || {
            TcpStream::connect(node.http).is_ok() && node.get("/health/ready").status == 200
        });
        let level = &node.put("k", "v")["level"];
        let n = replicas.min(count);
        assert!(level["n"] == n && level["quorum"] == n / 2 + 1, "{level}");
    }
    eventually("all are members", || agree(&nodes.iter().collect::<Vec<_>>(), count as f64));
}

#[test]
fn a_member_that_has_lost_its_cluster_file_does_not_serve_alone() {
    let builder = NodeBuilder::new();
    builder.start().terminate();
    fs::remove_file(builder.data_dir().join("cluster")).unwrap();
    let ended = builder.expect_failure(&["--join", "127.0.0.1:1"]);
    assert!(ended.stderr.contains("the file \"cluster\" is missing"), "{}", ended.stderr);
}
