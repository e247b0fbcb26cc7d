//! The health that a cluster reports when its processes run, but its replicas do not work.

use std::fs;

use serde_json::json;
use sloop_harness::held_faults;

use super::test_cluster::TestCluster;
use crate::harness::{SLOOP, TestNode, eventually, run_as_root};
use crate::machine;
use crate::settings::seed;
use crate::torture::mount::Mount;

fn check_random_states(nodes: usize, states: usize) {
    machine::reserve();
    let dir = machine::temp_dir();
    let check = held_faults::run(SLOOP.into(), dir.path(), nodes, states, seed(), &|line| println!("{line}"));
    if let Err(error) = sloop_harness::runtime().unwrap().block_on(check) {
        panic!("{error}\nThe logs are in {}", dir.keep().display());
    }
}

#[test]
#[ignore = "slow"]
fn status_matches_requests_in_one_state() {
    check_random_states(4, 1);
}

#[test]
#[ignore = "stress"]
fn status_matches_requests_in_twenty_states() {
    check_random_states(5, 20);
}

#[test]
#[ignore = "slow"]
fn forgotten_commit_is_reported_as_an_outage() {
    let mut cluster = TestCluster::new(3, &[]);
    cluster.node(0).put("k", "v");
    for index in [1, 2] {
        cluster.wipe(index);
    }
    for index in [1, 2] {
        cluster.admin(0, &["replace", cluster.name(index), "--yes"]);
    }
    for index in [1, 2] {
        cluster.start(index);
    }
    cluster.wait_for_liveness();
    assert_eq!(cluster.node(0).get("/kv/k").status, 503);
    let wait = |timeout| cluster.sloop(0, &["wait", "--for", "ready", "--timeout", timeout]);
    wait("1s").expect_error(1, "1024 of 1024 partitions have no quorum");
    let status = cluster.status_text(0);
    assert!(status.contains("n2 has not copied its data yet") && status.contains("sloop cluster commit"), "{status}");
    let exported = || cluster.node(0).metrics().sum_where("sloop_health_finding", "finding=\"replacement_empty\"");
    eventually("the findings are exported", || exported() == 2.0);

    cluster.admin(0, &["commit", "--yes"]);
    wait("60s").ok();
    eventually("the metrics are reset", || exported() + cluster.sum("sloop_partitions_without_quorum") == 0.0);
}

#[test]
#[ignore = "slow"]
fn node_without_data_directory_stores_no_writes() {
    let cluster = TestCluster::new(3, &[]);
    cluster.node(0).put("k", "v");
    let move_away = |index| fs::rename(cluster.data_dir(index), cluster.path(&format!("moved-{index}"))).unwrap();
    move_away(2);
    eventually("n2 is not ready", || !cluster.node(2).is_ready());
    eventually("the status explains it", || cluster.status_text(0).contains("n2 has lost its data directory"));

    for index in [0, 1] {
        move_away(index);
    }
    eventually("all nodes have noticed", || cluster.status_text(0).matches("lost its data directory").count() == 3);
    assert!(cluster.node(0).put_json("other", &json!({"valueBase64": ""})).status >= 500);
    eventually("the nodes are ready, because none is better off", || cluster.nodes().all(TestNode::is_ready));
    assert_eq!(cluster.node(0).values("k"), ["v"]);
}

/// Thaws a file system when dropped, because a process that waits for it cannot be killed.
struct Frozen<'a>(&'a str);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run_as_root(&["fsfreeze", "--unfreeze", self.0]);
    }
}

#[test]
#[ignore = "needs root"]
fn frozen_disk_is_logged_and_reported() {
    let disk = Mount::small(256);
    let path = disk.path();
    let cluster = TestCluster::empty(&[]).with_nodes(3, |node| {
        if node.name == "n2" {
            node.data_dir = path.join("data");
        }
    });
    run_as_root(&["fsfreeze", "--freeze", path.to_str().unwrap()]);
    let frozen = Frozen(path.to_str().unwrap());
    cluster.node(0).put("k", "v");
    cluster.node(2).wait_for_log("a write to the disk has been in flight");
    assert!(!cluster.node(2).is_ready());
    eventually("the status explains it", || cluster.status_text(0).contains("n2 has a disk that hangs"));
    eventually("n2 exports it", || cluster.node(2).metric("sloop_partitions_under_replicated") == 1024.0);
    drop(frozen);
    cluster.sloop(0, &["wait", "--for", "ready"]).ok();
}
