//! A saved cursor through restarts and layout changes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Stdio;

use serde_json::Value;

use super::test_cluster::TestCluster;
use crate::command::Finished;
use crate::harness::eventually;

pub(super) const FLAGS: [&str; 2] = ["--change-retention", "1h"];

/// Runs `sloop changes` from the saved cursor.
fn changes(cluster: &TestCluster, via: usize) -> Finished {
    cluster.sloop(via, &["changes", "--cursor-file", &cluster.path("cursor").to_string_lossy()])
}

/// Returns the keys that have changed, and saves the cursor. Runs until all nodes have responded.
pub(super) fn catch_up(cluster: &TestCluster, via: usize) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    eventually("all nodes report their changes", || {
        let finished = changes(cluster, via);
        let is_complete = finished.stderr.is_empty();
        for line in finished.ok().lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
            keys.extend(line["key"].as_str().map(str::to_owned));
            if let Some(cursor) = line["cursor"].as_str() {
                fs::write(cluster.path("cursor"), cursor).unwrap();
            }
        }
        is_complete
    });
    keys
}

/// Writes a key to all replicas, and checks that the feed reports it and nothing else.
#[track_caller]
fn assert_reports_only(cluster: &TestCluster, via: usize, key: &str) {
    cluster.sloop(via, &["put", key, "1", "--quorum", "3"]).ok();
    assert_eq!(catch_up(cluster, via), BTreeSet::from([key.to_owned()]));
}

fn cluster_with_keys() -> TestCluster {
    let cluster = TestCluster::new(3, &FLAGS);
    for i in 0..20 {
        cluster.sloop(0, &["put", &format!("old-{i}"), "1", "--quorum", "3", "--ttl", "1h"]).ok();
    }
    assert_eq!(catch_up(&cluster, 0).len(), 20);
    cluster
}

#[test]
fn cursor_survives_restarts_without_a_replay() {
    let mut cluster = cluster_with_keys();
    cluster.sloop(0, &["put", "before", "1", "--quorum", "3"]).ok();
    cluster.stop(0);
    cluster.kill(1);
    cluster.kill(2);
    cluster.start_all();
    cluster.wait_until_stable();
    assert_eq!(catch_up(&cluster, 1), BTreeSet::from(["before".to_owned()]));
    assert_reports_only(&cluster, 2, "after");
}

#[test]
#[ignore = "slow"]
fn cursor_survives_layout_changes_without_a_replay() {
    let mut cluster = cluster_with_keys();
    let commit = |cluster: &TestCluster| {
        cluster.admin(0, &["commit", "--yes"]);
        cluster.wait_for_layout();
        cluster.wait_for_convergence(0);
    };
    cluster.add();
    commit(&cluster);
    assert_reports_only(&cluster, 3, "joined");

    cluster.wipe(2);
    cluster.wait_for_liveness();
    cluster.admin(0, &["replace", "n2", "--yes"]);
    cluster.start(2);
    commit(&cluster);
    assert_reports_only(&cluster, 2, "replaced");

    cluster.admin(0, &["leave", "n1", "--yes"]);
    cluster.admin(0, &["commit", "--yes"]);
    let leaving = cluster.take(1);
    cluster.wait_for_layout();
    cluster.wait_for_convergence(0);
    leaving.terminate();
    assert_reports_only(&cluster, 0, "left");
}

#[test]
fn node_without_the_setting_is_named_and_loses_its_log() {
    let mut cluster = cluster_with_keys();
    let mut restart = |index, flags: &[&str], expected: &str| {
        cluster.stop(index);
        cluster.set_flags(flags);
        cluster.start(index);
        eventually(expected, || changes(&cluster, 0).stderr.contains(expected));
    };
    restart(2, &[], "node n2 keeps no change log: set `change_retention`");
    restart(2, &FLAGS, "");
    restart(1, &[], "node n1 keeps no change log");
    restart(1, &FLAGS, "the cursor has expired");
}

#[test]
fn status_names_the_node_without_a_log() {
    let mut cluster = TestCluster::new(2, &FLAGS);
    assert!(!cluster.status_text(0).contains("change log"));
    cluster.stop(1);
    cluster.set_flags(&[]);
    cluster.start(1);
    let finding = "warning: Only some nodes keep a change log. There is none on n1,";
    eventually(finding, || cluster.status_text(0).contains(finding));
}

#[test]
fn follower_reports_an_outage_and_its_end() {
    let mut cluster = cluster_with_keys();
    let log = cluster.path("follower.log");
    let mut command = cluster.node(0).command(&["changes", "--follow"]);
    // Dropping the pipe ends the follower, even if the test fails.
    let mut follower = command.stdout(Stdio::piped()).stderr(File::create(&log).unwrap()).spawn().unwrap();
    let wait_for_note = |note: &str| eventually(note, || fs::read_to_string(&log).unwrap().contains(note));
    cluster.kill(1);
    cluster.kill(2);
    wait_for_note("; retrying");
    cluster.start(1);
    wait_for_note("the cluster responds again");
    drop(follower.stdout.take());
    assert!(follower.wait().unwrap().success());
}
