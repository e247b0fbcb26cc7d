//! Nodes that form a cluster, and nodes that it rejects.

use rustix::process::Signal;
use sloop_harness::addrs::NodeAddrs;

use super::test_cluster::{ClusterView, SECRET, TestCluster};
use crate::harness::{Exit, NodeBuilder, copy_dir, eventually};

#[track_caller]
pub(super) fn assert_rejected(exit: &Exit, message: &str) {
    assert_eq!(exit.status.code(), Some(5), "{}", exit.stderr);
    assert!(exit.stderr.contains(message), "{}", exit.stderr);
}

#[test]
fn cluster_reforms_after_a_full_shutdown() {
    let mut cluster = TestCluster::new(3, &[]).without_seeds();
    let layout = ClusterView::of(cluster.node(0)).layout_number;
    for index in 0..3 {
        cluster.stop(index);
    }
    for index in 0..3 {
        cluster.start(index);
    }
    cluster.wait_until_stable();
    assert_eq!(ClusterView::of(cluster.node(1)).layout_number, layout);
}

#[test]
fn nodes_with_identical_seeds_form_one_cluster() {
    let mut cluster = TestCluster::empty(&[]);
    for _ in 0..3 {
        cluster.add_stopped();
    }
    cluster.start_all();
    cluster.wait_until_stable();
}

#[test]
fn paused_node_is_down_until_it_resumes() {
    let cluster = TestCluster::new(3, &[]);
    cluster.node(2).signal(Signal::STOP);
    eventually("the others see it as down", || cluster.nodes().take(2).all(|node| ClusterView::of(node).up == 2.0));
    cluster.node(2).signal(Signal::CONT);
    cluster.wait_until_stable();
}

#[test]
fn wrong_secret_is_rejected_and_counted() {
    let cluster = TestCluster::new(1, &[]);
    let rejections = || cluster.node(0).metrics().sum_where("sloop_handshakes_total", "outcome=\"rejected\"");
    let before = rejections();
    let seed = cluster.node(0).addr.to_string();
    let exit = NodeBuilder::new().expect_failure(&["--name", "n1", "--join", &seed, "--cluster-secret", "another"]);
    assert_rejected(&exit, "cluster_secret");
    eventually("the rejection is counted", || rejections() > before);
}

#[test]
fn data_directory_remembers_the_node_name() {
    let builder = NodeBuilder::new();
    builder.start_with(&["--name", "n0", "--cluster-secret", SECRET]).terminate();
    assert_rejected(&builder.expect_failure(&["--name", "n1", "--cluster-secret", SECRET]), "--name n0");

    let node = builder.start_with(&["--cluster-secret", SECRET]);
    assert_eq!(node.get("/admin/health").status, 200, "without --name the node keeps its name");
}

#[test]
fn node_of_another_cluster_cannot_join() {
    let cluster = TestCluster::new(1, &[]);
    let other = NodeBuilder::new();
    other.start_with(&["--name", "n1", "--cluster-secret", SECRET]).terminate();

    let seed = cluster.node(0).addr.to_string();
    let exit = other.expect_failure(&["--name", "n1", "--cluster-secret", SECRET, "--join", &seed]);
    assert_rejected(&exit, "belongs to cluster");
}

#[test]
#[ignore = "slow"]
fn duplicate_name_and_old_image_are_rejected() {
    let mut cluster = TestCluster::new(2, &[]).without_seeds();
    let seed = cluster.node(0).addr.to_string();
    let exit = NodeBuilder::new().expect_failure(&["--name", "n1", "--join", &seed, "--cluster-secret", SECRET]);
    assert_rejected(&exit, "belongs to another node");

    let image = NodeBuilder::new();
    cluster.stop(1);
    copy_dir(&cluster.data_dir(1), &image.data_dir());
    // The node also moves to another address.
    cluster.local.nodes[1].addrs = NodeAddrs::allocate().unwrap();
    cluster.start(1);
    cluster.wait_until_stable();
    cluster.stop(1);
    cluster.wait_for_liveness();
    assert_rejected(&image.expect_failure(&["--name", "n1", "--cluster-secret", SECRET]), "old image");
}
