//! Nodes keep running when the disk for their logs is full.

use super::test_cluster::{ClusterView, TestCluster};
use crate::harness::{eventually, strings};

#[test]
fn nodes_with_full_logs_survive_peer_failure() {
    let full_log = strings(&["sh", "-c", "exec \"$@\" 2>/dev/full", "sh"]);
    let mut cluster = TestCluster::empty(&[]).with_nodes(3, |node| node.wrapper.clone_from(&full_log));
    cluster.node(0).put("k", "v");
    cluster.kill(2);
    eventually("the others see it as down", || cluster.nodes().all(|node| ClusterView::of(node).up == 2.0));
    for node in cluster.nodes() {
        node.put("k", "w");
        assert_eq!(node.values("k"), ["w"]);
    }
}
