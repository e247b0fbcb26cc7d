//! Nodes miss deletes, and stay down for longer than the tombstone grace period. Deleted keys are not resurrected, and
//! all tombstones are eventually garbage-collected without an operator.

use std::time::Duration;

use sloop_loadgen::now;

use super::bulk::{delete_all, put_all};
use super::test_cluster::TestCluster;
use crate::harness::{TIMEOUT, eventually, eventually_within, sleep, unbase64};
use crate::settings::setting;

const FLAGS: [&str; 4] = ["--tombstone-grace", "1s", "--anti-entropy-interval", "500ms"];

/// Long enough that the cluster would garbage-collect its tombstones if all nodes were up.
const DOWNTIME: Duration = Duration::from_secs(4);

const TOMBSTONES: &str = "sloop_tombstones";

const KEYS: usize = 90;

fn key(index: usize) -> String {
    format!("key-{index}")
}

/// Asserts that every node stores the expected values of each key, both before and after garbage collection.
fn verify_around_gc(cluster: &TestCluster, expected: &[(String, Vec<&str>)]) {
    let verify = |when: &str| {
        cluster.wait_for_convergence(0);
        for (key, values) in expected {
            for node in cluster.nodes() {
                let live = node.local_versions(key).into_iter().filter(|version| version["tombstone"] == false);
                let stored: Vec<String> = live.map(|version| unbase64(&version["valueBase64"])).collect();
                assert_eq!(stored, *values, "{when}: {key} on {}", node.addr);
            }
        }
    };
    verify("after the restart");
    eventually("all tombstones are collected", || cluster.sum(TOMBSTONES) == 0.0);
    verify("after garbage collection");
}

/// Kills a replica, overwrites a third of the keys and deletes another third, and restarts the replica after the grace
/// period.
fn miss_deletes(flags: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::new(3, &[&FLAGS, flags].concat());
    for i in 0..KEYS {
        cluster.node(i % 3).put(&key(i), "old");
    }
    cluster.wait_for_convergence(0);

    cluster.kill(2);
    cluster.wait_for_liveness();
    let mut expected = vec![];
    for i in (0..KEYS).step_by(3) {
        cluster.node(0).put(&key(i + 1), "new");
        cluster.node(0).delete(&format!("/kv/{}", key(i + 2))).ok();
        expected.extend([(key(i), vec!["old"]), (key(i + 1), vec!["new"]), (key(i + 2), vec![])]);
    }
    sleep(DOWNTIME);
    assert_eq!(cluster.sum(TOMBSTONES), (2 * KEYS / 3) as f64, "no tombstone is collected while a node is down");

    cluster.start(2);
    cluster.wait_for_liveness();
    verify_around_gc(&cluster, &expected);
    cluster
}

#[test]
#[ignore = "slow"]
fn stale_replica_does_not_resurrect_keys() {
    miss_deletes(&[]);
}

#[test]
#[ignore = "slow"]
fn anti_entropy_alone_delivers_missed_deletes() {
    let cluster = miss_deletes(&["--no-hints"]);
    assert_eq!(cluster.sum("sloop_hints_stored_total"), 0.0);
}

#[test]
#[ignore = "slow"]
fn stale_hints_do_not_resurrect_keys() {
    let mut cluster = TestCluster::new(4, &FLAGS);
    // These are the keys for which n3 is a fallback.
    let mut keys: Vec<String> = (0..4 * KEYS).map(key).collect();
    keys.retain(|key| {
        let ring = cluster.node(0).get(&format!("/admin/ring/{key}")).ok();
        ring["replicas"].as_array().unwrap().iter().all(|replica| replica["name"].as_str().unwrap() != "n3")
    });
    cluster.kill(1);
    cluster.kill(2);
    cluster.wait_for_liveness();
    for key in &keys {
        cluster.node(0).put(key, "stored by a fallback");
    }
    eventually("the fallback has a hint for each key", || cluster.node(3).metric("sloop_hints") >= keys.len() as f64);
    cluster.kill(3);
    cluster.start(1);
    cluster.start(2);
    cluster.wait_for_liveness();
    for key in &keys {
        cluster.node(0).delete(&format!("/kv/{key}")).ok();
    }
    cluster.wait_for_hint_delivery();
    sleep(DOWNTIME);
    assert!(cluster.sum(TOMBSTONES) >= keys.len() as f64, "garbage collection waits for the fallback");

    cluster.start(3);
    cluster.wait_for_liveness();
    cluster.wait_for_hint_delivery();
    verify_around_gc(&cluster, &keys.into_iter().map(|key| (key, vec![])).collect::<Vec<_>>());
}

#[test]
#[ignore = "slow"]
fn dead_node_holds_up_only_its_own_partitions() {
    let mut cluster = TestCluster::new(8, &FLAGS);
    eventually("all members have announced their cleanup", || cluster.sum("sloop_members_cleaning_up") == 0.0);
    let is_held = |key: &String| {
        let ring = cluster.node(0).get(&format!("/admin/ring/{key}")).ok();
        let mut holders = ["replicas", "fallbacks"].into_iter().flat_map(|role| ring[role].as_array().unwrap());
        holders.any(|holder| holder["name"] == cluster.name(7))
    };
    let keys: Vec<String> = (0..KEYS).map(key).filter(|key| !is_held(key)).collect();
    assert!(!keys.is_empty(), "a node holds only about three quarters of the keys");

    cluster.kill(7);
    for key in &keys {
        cluster.node(0).put(key, "old");
        cluster.node(0).delete(&format!("/kv/{key}")).ok();
    }
    eventually("the keys are collected", || cluster.sum("sloop_keys") == 0.0);
}

#[test]
#[ignore = "slow"]
fn tombstones_are_collected_without_an_operator() {
    let count = setting("SLOOP_TEST_FORGET_KEYS", 3_000);
    let keys = (0..usize::try_from(count).unwrap()).map(key);
    let cluster = TestCluster::new(3, &FLAGS);
    put_all(&cluster.addresses(), keys.clone(), 1_000);
    cluster.wait_for_convergence(0);
    eventually("every node counts all keys", || cluster.status_total("keys") == 3.0 * count as f64);
    let full = cluster.status_total("bytes");

    delete_all(&cluster.addresses(), keys);
    let started = now();
    let timeout = TIMEOUT * u32::try_from(1 + count / 10_000).unwrap();
    eventually_within(timeout, "all tombstones are collected", || cluster.sum(TOMBSTONES) == 0.0);
    println!("{count} keys: tombstones collected after {:.1?}", started.elapsed());
    eventually_within(timeout, "no key is left", || cluster.status_total("keys") == 0.0);
    eventually_within(timeout, "the space is reclaimed", || cluster.status_total("bytes") <= full / 4.0);
    println!("{full} bytes shrank to {} after {:.1?}", cluster.status_total("bytes"), started.elapsed());
}
