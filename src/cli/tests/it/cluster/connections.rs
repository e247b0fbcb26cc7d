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

#[test]
fn large_node_cannot_exhaust_file_descriptors() {
    // The limit leaves 17 descriptors for peers, but the large node needs 18.
    let mut cluster = TestCluster::empty(&[]).with_nodes(1, |node| {
        node.wrapper = strings(&["sh", "-c", "ulimit -n 176 && exec \"$@\"", "sh"]);
    });
    cluster.cores = &[8];
    cluster.add_stopped();
    let _large = cluster.spawn(1);
    let node = cluster.node(0);

    node.wait_for_log("too few file descriptors for the connections with other nodes");
    assert_eq!(node.get("/health/live").status, 200);
    // The large node may have become a replica by now.
    node.put("key?w=1", "value");
    node.flush();
    assert_eq!(node.values("key?r=1"), ["value"]);
}

#[test]
fn too_low_descriptor_limit_is_explained() {
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", "ulimit -n 200 && exec \"$@\"", "sh"]);
    let exit = builder.expect_failure(&["--cores", "4", "--memory", "384MiB"]);
    assert!(exit.stderr.contains("the limit of 200 open files is too low for 4 cores"), "{}", exit.stderr);
}
