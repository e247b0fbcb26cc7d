//! Reads of the existing tables fail with `EIO`, as during an outage of shared storage or on a bad sector. No byte on
//! disk is damaged.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use super::test_cluster::TestCluster;
use crate::harness::{base64, eventually, eventually_within, list_files, sleep};

/// Returns keys of both kinds.
fn keys() -> impl Iterator<Item = String> {
    (0..50).flat_map(|i| [format!("k{i}"), format!("=k{i}")])
}

fn value(key: &str) -> String {
    format!("{key:2000}")
}

/// Starts three nodes whose keys are only in tables, and whose reads can be made to fail.
fn start_cluster() -> TestCluster {
    let cluster = TestCluster::empty(&[]);
    let (source, library) = (cluster.path("read_errors.c"), cluster.path("read_errors.so"));
    fs::write(&source, include_str!("read_errors.c")).unwrap();
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status().unwrap().success());
    let wrapper = vec!["env".to_owned(), format!("LD_PRELOAD={}", library.display())];
    let mut cluster = cluster.with_nodes(3, |node| node.wrapper.clone_from(&wrapper));
    for key in keys() {
        cluster.node(0).put(&key, &value(&key));
    }
    eventually("the writes are replicated", || cluster.sum("sloop_keys") == 300.0);
    for index in 0..3 {
        cluster.node(index).flush();
        cluster.kill(index);
    }
    cluster.start_all();
    cluster.wait_for_layout();
    cluster
}

fn set_failing(cluster: &TestCluster, nodes: usize, is_failing: bool) {
    let files = (0..nodes).flat_map(|index| list_files(&cluster.data_dir(index).join("lsm")));
    for table in files.filter(|path| path.iter().any(|part| part == "tables")) {
        // Compaction may have deleted the table.
        let _ = fs::set_permissions(table, Permissions::from_mode(if is_failing { 0o1600 } else { 0o600 }));
    }
}

/// Makes reads fail on the first `nodes` nodes, and waits until all of them have noticed.
fn start_fault(cluster: &TestCluster, nodes: usize) {
    set_failing(cluster, nodes, true);
    for key in keys().take(6) {
        assert_ne!(cluster.node(0).get(&format!("/kv/{key}")).status, 404, "{key}");
    }
    cluster.admin(0, &["scrub", "--start"]);
    eventually("the errors are reported", || cluster.sum("sloop_store_corrupt") == nodes as f64);
}

/// Returns the report of `sloop cluster scrub` after a pause. Starting the CLI in a tight loop would starve a rebuild,
/// which has a low priority.
fn poll_scrub(cluster: &TestCluster) -> String {
    sleep(Duration::from_secs(1));
    cluster.admin(0, &["scrub"])
}

fn assert_recovers(cluster: &TestCluster) {
    eventually("the stores are healthy", || {
        poll_scrub(cluster).matches("healthy").count() == 3 && cluster.sum("sloop_paxos_partitions_recovering") == 0.0
    });
    for key in keys() {
        assert_eq!(cluster.node(0).values(&key), [value(&key)], "{key}");
    }
}

#[test]
#[ignore = "slow"]
fn passing_errors_on_all_nodes_lose_nothing() {
    let mut cluster = start_cluster();
    start_fault(&cluster, 3);
    cluster.kill(2);
    let exit = cluster.spawn(2).wait();
    assert!(exit.stderr.contains("the disk reports errors"), "{}", exit.stderr);

    set_failing(&cluster, 3, false);
    cluster.start(2);
    assert_recovers(&cluster);
    assert_eq!(cluster.sum("sloop_store_rebuilds_total"), 0.0);
}

#[test]
#[ignore = "slow"]
fn bad_sector_under_a_logged_sibling_is_repaired_after_a_crash() {
    let mut cluster = start_cluster();
    let (linearizable, ordinary): (Vec<_>, Vec<_>) = keys().partition(|key| key.starts_with('='));
    for key in &ordinary {
        cluster.node(0).put_json(key, &json!({"valueBase64": base64("second"), "context": "none"})).ok();
    }
    cluster.kill(0);
    let files = list_files(&cluster.data_dir(0).join("lsm/keyspaces"));
    let is_data =
        |path: &&PathBuf| path.parent().is_some_and(|dir| dir.ends_with("tables") && !dir.ends_with("0/tables"));
    // The middle of a single table may hold nothing that recovery reads.
    for table in files.iter().filter(is_data) {
        fs::set_permissions(table, Permissions::from_mode(0o4600)).unwrap();
    }
    cluster.start(0);
    cluster.node(0).wait_for_log("treating it as corrupt");
    eventually("the store is repaired", || poll_scrub(&cluster).matches("healthy").count() == 3);
    for key in &ordinary {
        eventually("the node has both values", || cluster.node(0).local_versions(key).len() == 2);
    }
    for key in &linearizable {
        assert_eq!(cluster.node(0).values(key), [value(key)], "{key}");
    }
}

#[test]
#[ignore = "stress"]
fn lasting_errors_are_repaired_only_from_intact_replicas() {
    let run = |nodes| {
        let cluster = start_cluster();
        start_fault(&cluster, nodes);
        eventually_within(Duration::from_secs(300), "the errors count as corruption", || {
            let report = poll_scrub(&cluster);
            if nodes == 1 {
                !report.contains("unreadable")
            } else {
                report.matches("keeps unreadable").count() == nodes
            }
        });
        set_failing(&cluster, nodes, false);
        assert_recovers(&cluster);
    };
    std::thread::scope(|scope| (1..=3).for_each(|nodes| _ = scope.spawn(move || run(nodes))));
}
