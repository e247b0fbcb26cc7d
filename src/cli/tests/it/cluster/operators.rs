//! Commands and metrics for operators, in a cluster in which no node has all keys.

use std::collections::BTreeSet;

use serde_json::Value;
use sloop_harness::clients::preloaded_key;

use super::test_cluster::TestCluster;
use crate::harness::eventually;
use crate::recorder::Recorder;

const KEYS: u64 = 1_000;

/// Starts five nodes with data and a replication factor of 3.
fn five_nodes() -> TestCluster {
    let cluster = TestCluster::new(5, &[]);
    Recorder::new().preload(&cluster.addresses(), KEYS, 10);
    cluster.wait_for_convergence(0);
    cluster
}

fn key(index: u64) -> String {
    String::from_utf8(preloaded_key(index).as_bytes().to_vec()).unwrap()
}

#[test]
#[ignore = "slow"]
fn all_nodes_report_same_keys_and_versions() {
    let cluster = five_nodes();
    for index in [0, 4] {
        let keys: BTreeSet<String> = cluster.sloop(index, &["keys"]).ok().lines().map(str::to_owned).collect();
        assert_eq!(keys, (0..KEYS).map(key).collect());
        assert!(cluster.sloop(index, &["dump"]).ok().ends_with("{\"keys\":1000}\n"));
    }

    let key = key(7);
    // The write was acknowledged by two of its three replicas.
    eventually("all replicas have the key", || {
        cluster.nodes().filter(|node| !node.local_versions(&key).is_empty()).count() >= 3
    });
    let versions: BTreeSet<String> = (0..5).map(|index| cluster.sloop(index, &["siblings", &key]).ok()).collect();
    let clocks = cluster.nodes().map(|node| node.get(&format!("/kv/{key}")).ok()["vectorClock"].to_string());
    let clocks: BTreeSet<String> = clocks.collect();
    assert!(versions.len() == 1 && clocks.len() == 1, "{versions:?} {clocks:?}");
    let clock: Value = serde_json::from_str(clocks.first().unwrap()).unwrap();
    assert!(clock.as_object().unwrap().keys().all(|name| name.len() == 2), "the clock uses node names: {clock}");
}

#[test]
#[ignore = "slow"]
fn node_failures_show_in_metrics_and_listings() {
    let mut cluster = five_nodes();
    let offsets = || -> Vec<Option<i64>> {
        cluster.status(0)["nodes"].as_array().unwrap().iter().map(|node| node["clockOffsetMs"].as_i64()).collect()
    };
    eventually("the clocks are compared", || offsets().iter().all(Option::is_some));
    assert!(offsets().iter().flatten().all(|offset| offset.abs() < 1_000), "{:?}", offsets());

    cluster.kill(4);
    cluster.wait_for_liveness();
    for n in 0..20 {
        cluster.node(0).put(&format!("missed/{n}"), "1");
    }
    eventually("nodes store hints", || cluster.sum("sloop_hints") > 0.0);
    eventually("the missed writes have an age", || cluster.sum("sloop_out_of_sync_seconds") > 1.0);
    assert_eq!(cluster.sloop(0, &["keys", "--prefix", "missed/"]).ok().lines().count(), 20);

    cluster.kill(3);
    cluster.wait_for_liveness();
    let partial = cluster.sloop(0, &["keys"]);
    assert!(partial.code == Some(5) && partial.stderr.contains("quorum not met"), "{}", partial.stderr);
    let cursor = partial.stderr.trim_end().rsplit(' ').next().unwrap();
    let before = cluster.sum("sloop_quorum_failures_total");
    assert!((0..100).any(|i| cluster.node(0).get(&format!("/kv/{}", key(i))).status != 200), "no read has failed");
    eventually("the failures are counted", || cluster.sum("sloop_quorum_failures_total") > before);

    cluster.start(3);
    let mut listed = String::new();
    eventually("the live replicas list the remaining keys", || {
        let rest = cluster.sloop(0, &["keys", "--after", cursor]);
        listed = format!("{}{}", partial.stdout, rest.stdout);
        rest.code == Some(0)
    });
    assert_eq!(listed.lines().count(), 1_020, "the listing continues where it was interrupted");
    assert_eq!(listed.lines().collect::<BTreeSet<_>>().len(), 1_020);
}

#[test]
fn early_quorum_failure_names_the_node_that_is_down() {
    let mut cluster = TestCluster::new(3, &[]);
    cluster.kill(2);
    let knows_it =
        |index| cluster.status(index)["nodes"].as_array().unwrap().iter().any(|node| node["liveness"] == "down");
    eventually("n2 is down, and not only suspect", || (0..2).all(knows_it));
    let get = cluster.sloop(0, &["get", "k", "--quorum", "3"]);
    get.expect_error(5, "2 of 3 required replicas are available").expect_error(5, "These nodes are down: n2");
    let put = cluster.sloop(0, &["put", "k", "v", "--quorum", "3"]);
    put.expect_error(5, "2 of 3").expect_error(5, "These nodes are down: n2");
}
