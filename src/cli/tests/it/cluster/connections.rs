//! The number of connections between nodes with many cores, and the file descriptors that are reserved beside them.

use super::test_cluster::TestCluster;
use crate::harness::{NodeBuilder, eventually, strings};

/// An upper bound on the sockets of a node that are not links: listeners, signals, scrapes and membership exchanges.
const OTHER_SOCKETS: usize = 15;

#[test]
fn connections_grow_linearly_with_cores() {
    const CORES: usize = 4;
    let cluster = TestCluster::empty(&[]).with_cores(&[CORES as u16]).with_nodes(2, |_| {});
    for node in cluster.nodes() {
        eventually("each core has one link", || node.metric("sloop_peer_connections") == CORES as f64);
        // The Tokio runtime of each front-end thread has a socket for signals.
        eventually("each link has two connections", || node.sockets() <= 2 * 2 * CORES + CORES + OTHER_SOCKETS);
    }
}

/// Returns a command that runs a node under a hard limit on open files.
fn with_limit(limit: u64) -> Vec<String> {
    strings(&["sh", "-c", &format!("ulimit -n {limit} && exec \"$@\""), "sh"])
}

/// A limit under which a node with one core has room for the links of two such nodes, but not for a large one too.
const LOW_LIMIT: u64 = 176;

/// Returns the limit that a rejection asks for.
fn needed_limit(rejection: &str) -> u64 {
    let (_, rest) = rejection.split_once(&format!("from {LOW_LIMIT} to ")).expect(rejection);
    rest.split(' ').next().unwrap().parse().unwrap()
}

#[test]
#[ignore = "slow"]
fn join_that_does_not_fit_is_rejected_and_takes_no_links() {
    let mut cluster = TestCluster::empty(&[]).with_cores(&[1, 1, 1, 4]).with_nodes(3, |node| {
        if node.name == "n0" {
            node.wrapper = with_limit(LOW_LIMIT);
        }
    });
    cluster.node(0).put("key?w=3", "value");
    cluster.wait_until_all_hold_data(1);
    cluster.stop(2);
    cluster.add();
    cluster.start(2);
    cluster.sloop(0, &["wait", "--for", "ready", "--timeout", "60s"]).ok();
    cluster.node(2).put("other?w=3", "value");

    eventually("the plan is rejected", || cluster.admin(1, &["plan"]).contains("or more on n0"));
    let commit = cluster.sloop(1, &["cluster", "commit", "--yes"]);
    assert!(commit.code != Some(0) && commit.stderr.contains("or more on n0"), "{}", commit.stderr);
    eventually("the status gives the cause", || {
        let status = cluster.status(1)["health"].to_string();
        status.contains("n0 has too few file descriptors") && status.contains("fail: it has too few file descriptors")
    });

    cluster.stop(0);
    cluster.local.nodes[0].wrapper = with_limit(needed_limit(&commit.stderr));
    cluster.start(0);
    cluster.admin(1, &["commit", "--yes"]);
    cluster.wait_for_layout();
}

#[test]
fn automatic_join_waits_until_the_new_node_fits() {
    let mut cluster = TestCluster::empty(&[]).with_cores(&[8, 1]).with_nodes(1, |_| {});
    cluster.add_stopped().wrapper = with_limit(LOW_LIMIT);
    cluster.start(1);
    cluster.node(0).wait_for_log("cannot get their share yet");
    assert_eq!(cluster.node(0).metric("sloop_layout_nodes"), 1.0);
    let mut plan = String::new();
    eventually("the plan names the node", || {
        plan = cluster.admin(0, &["plan"]);
        plan.contains("or more on n1")
    });

    cluster.stop(1);
    cluster.local.nodes[1].wrapper = with_limit(needed_limit(&plan));
    cluster.start(1);
    cluster.wait_until_stable();
}

#[test]
fn too_low_descriptor_limit_is_explained() {
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", "ulimit -n 200 && exec \"$@\"", "sh"]);
    let exit = builder.expect_failure(&["--cores", "4", "--memory", "384MiB"]);
    assert!(exit.stderr.contains("the limit of 200 open files is too low for 4 cores"), "{}", exit.stderr);
}
