//! The first start of a cluster whose nodes all have the same seeds (`--join`).

use std::fs;
use std::net::TcpStream;

use super::test_cluster::{TestCluster, is_stable};
use crate::harness::{NodeBuilder, TestNode, eventually};

#[test]
fn new_cluster_waits_for_all_seed_nodes() {
    bootstrap_with_restarts(3, 3);
}

#[test]
#[ignore = "slow"]
fn bootstrap_works_with_other_replication_factors() {
    for (nodes, replicas) in [(2, 3), (4, 1), (5, 4)] {
        bootstrap_with_restarts(nodes, replicas);
    }
}

/// Asserts that a node waits for the other seed nodes instead of becoming ready.
fn assert_waiting(node: &TestNode) {
    eventually("the node accepts HTTP connections", || TcpStream::connect(node.http).is_ok());
    eventually("the node has a cluster", || {
        let ready = node.get("/health/ready");
        assert_eq!(ready.status, 503, "the node is ready although others have not started");
        ready.json()["status"].as_str().unwrap().contains("waiting for all nodes in join")
    });
    assert_eq!(node.request("PUT", "/kv/early", &[], br#"{"valueBase64":"aGk="}"#).status, 503);
}

/// Bootstraps a cluster in which every node fails once, and the nodes then restart one after the other.
fn bootstrap_with_restarts(count: usize, replicas: usize) {
    let mut cluster = TestCluster::empty(&["--replicas", &replicas.to_string()]);
    for _ in 0..count {
        cluster.add_stopped();
    }

    // A directory in place of the `cluster` file makes the other nodes exit just as they are about to join n0.
    let others: Vec<TestNode> = (1..count).map(|index| cluster.spawn(index)).collect();
    for (index, node) in (1..).zip(&others) {
        node.wait_for_log("waiting for");
        fs::create_dir(cluster.data_dir(index).join("cluster")).unwrap();
    }
    let first = cluster.spawn(0);
    for node in others {
        node.wait();
    }
    assert_waiting(&first);
    first.kill();

    let mut nodes = vec![cluster.spawn(0)];
    for index in 1..count {
        for node in &nodes {
            assert_waiting(node);
        }
        fs::remove_dir_all(cluster.data_dir(index)).unwrap();
        nodes.push(cluster.spawn(index));
    }
    for node in &nodes {
        eventually("the node is ready", || TcpStream::connect(node.http).is_ok() && node.is_ready());
        let level = &node.put("k", "v")["level"];
        let n = replicas.min(count);
        assert!(level["n"] == n && level["quorum"] == n / 2 + 1, "{level}");
    }
    eventually("all nodes are members", || is_stable(nodes.iter()));
}

#[test]
fn member_without_cluster_file_fails_to_start() {
    let builder = NodeBuilder::new();
    builder.start().terminate();
    fs::remove_file(builder.data_dir().join("cluster")).unwrap();
    // The first node of a cluster need not have a join list.
    for args in [&["--join", "127.0.0.1:1"][..], &[]] {
        let exit = builder.expect_failure(args);
        assert!(exit.stderr.contains("the file \"cluster\" is missing"), "{}", exit.stderr);
    }
}

#[test]
fn only_the_first_nodes_choose_the_partitions() {
    let mut cluster = TestCluster::empty(&["--partitions", "64"]);
    cluster.add_stopped();
    cluster.add_stopped();
    let first = cluster.spawn(0);
    cluster.set_flags(&["--partitions", "32"]);
    let second = cluster.spawn(1);
    first.wait_for_log("n1 has partitions = 32, but this node has 64");
    second.wait_for_log("n0 has partitions = 64, but this node has 32");
    first.kill();
    second.kill();

    cluster.start_all();
    cluster.set_flags(&["--partitions", "64"]);
    let joined = cluster.add();
    cluster.node(joined).wait_for_log("partitions = 64 is ignored: the cluster was created with 32 partitions");
    cluster.wait_until_stable();
    for node in cluster.nodes() {
        assert_eq!(node.get("/admin/cluster").json()["layout"]["partitions"], 32);
    }
}
