//! Restarts of the whole cluster, and of nodes that have lost their data.

use rustix::process::Signal;

use super::join::assert_rejected;
use super::test_cluster::TestCluster;
use crate::harness::eventually;

const KEYS: usize = 50;

fn write_keys(cluster: &TestCluster, round: usize) {
    for i in 0..KEYS {
        cluster.node(i % 3).put(&format!("key-{round}-{i}"), &format!("value-{i}"));
    }
}

/// Asserts that every running node returns the values written in all test rounds up to `last_round`.
fn verify_keys(cluster: &TestCluster, last_round: usize) {
    for round in 0..=last_round {
        for i in 0..KEYS {
            for node in cluster.nodes() {
                assert_eq!(node.values(&format!("key-{round}-{i}")), [format!("value-{i}")], "{}", node.http);
            }
        }
    }
}

/// Starts three nodes with data, and then destroys the disk of one of them.
fn cluster_with_lost_disk(victim: usize) -> TestCluster {
    let mut cluster = TestCluster::new(3, &[]).without_seeds();
    write_keys(&cluster, 0);
    cluster.wipe(victim);
    cluster
}

#[test]
#[ignore = "slow"]
fn nodes_can_restart_in_any_order() {
    let mut cluster = TestCluster::mixed(3, &[]).without_seeds();
    for (round, order) in [[2, 1, 0], [1, 0, 2], [0, 2, 1]].into_iter().enumerate() {
        write_keys(&cluster, round);
        for index in 0..3 {
            if round == 1 {
                cluster.stop(index);
            } else {
                cluster.kill(index);
            }
        }
        cluster.cores = [&[1, 4, 3][..], &[3], &[2, 3]][round];
        for index in order {
            cluster.start(index);
        }
        cluster.wait_until_stable();
        verify_keys(&cluster, round);
    }
}

#[test]
fn hints_survive_a_restart() {
    let mut cluster = TestCluster::new(3, &[]).without_seeds();
    cluster.kill(2);
    for i in 0..KEYS {
        cluster.node(0).put(&format!("key-{i}"), "missed");
    }
    eventually("each write has a hint", || cluster.node(0).metric("sloop_hints") >= KEYS as f64);
    // The metric includes hints that are not durable yet. This write follows them in the WAL, so it makes them durable.
    cluster.node(0).put("key-0", "missed");

    cluster.kill(0);
    cluster.kill(1);
    cluster.start(0);
    cluster.start(1);
    eventually("all hints are recovered", || cluster.node(0).metric("sloop_hints") == KEYS as f64);
    cluster.start(2);

    cluster.wait_for_hint_delivery();
    for i in 0..KEYS {
        assert_eq!(cluster.node(2).local_versions(&format!("key-{i}")).len(), 1, "{i}");
    }
}

#[test]
#[ignore = "slow"]
fn wiped_node_cannot_rejoin_without_replacement() {
    let mut cluster = cluster_with_lost_disk(2);
    cluster.local.config.seeds = Some(vec![cluster.node(0).addr.to_string()]);
    assert_rejected(&cluster.spawn(2).wait(), "sloop cluster replace n2");
    verify_keys(&cluster, 0);
}

#[test]
#[ignore = "slow"]
fn wiped_bootstrap_node_creates_no_second_cluster() {
    let mut cluster = cluster_with_lost_disk(0);
    assert_rejected(&cluster.spawn(0).wait(), "mount its disk");

    cluster.admin(1, &["replace", "n0", "--yes"]);
    cluster.start(0);
    cluster.admin(1, &["commit", "--yes"]);
    cluster.wait_until_stable();
    verify_keys(&cluster, 0);
}

#[test]
fn wiped_bootstrap_node_exits_on_meeting_its_cluster() {
    let mut cluster = cluster_with_lost_disk(0);
    // The other nodes do not respond while n0 starts.
    for node in cluster.nodes() {
        node.signal(Signal::STOP);
    }
    cluster.start(0);
    for index in [1, 2] {
        cluster.node(index).signal(Signal::CONT);
    }
    assert_rejected(&cluster.take(0).wait(), "is a member of cluster");
}
