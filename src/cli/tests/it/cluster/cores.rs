//! Requests cross the cores of a node only if its peers have another number of cores, or its clients do not route.

use std::net::SocketAddr;

use sloop_client::ClientConfig;

use super::bulk::{delete_all, put_all};
use super::test_cluster::TestCluster;
use crate::harness::{TIMEOUT, eventually};
use crate::machine::runtime;
use crate::redis::RedisClient;

const FLAGS: [&str; 8] =
    ["--redis", "127.0.0.1:0", "--partitions", "32", "--tombstone-grace", "1s", "--anti-entropy-interval", "500ms"];

const KEYS: usize = 60;

fn keys(prefix: &str) -> impl Iterator<Item = String> {
    (0..KEYS).map(move |i| format!("{prefix}{i}"))
}

/// Returns the number of requests from a `client` or a `peer` that the running nodes have passed to another core.
fn crossings(cluster: &TestCluster, source: &str) -> f64 {
    let filter = format!("source=\"{source}\"");
    cluster.nodes().map(|node| node.metrics().sum_where("sloop_cross_core_requests_total", &filter)).sum()
}

/// Sends requests of all protocols, and kills n1, which leads to hints, Paxos recovery, repair and garbage collection.
fn exercise(cluster: &mut TestCluster) {
    put_all(&cluster.addresses(), keys("deleted"), 10);
    delete_all(&cluster.addresses(), keys("deleted"));
    let mut redis = RedisClient::connect(cluster.node(0).redis());
    assert_eq!(redis.pipeline(keys("INCR counter")), [":1"; KEYS]);

    cluster.kill(1);
    cluster.wait_for_liveness();
    put_all(&cluster.addresses(), keys("missed"), 10);
    assert_eq!(redis.pipeline(keys("INCR counter")), [":2"; KEYS]);
    eventually("hints are stored", || cluster.sum("sloop_hints") > 0.0);
    cluster.start(1);
    cluster.wait_until_stable();
    cluster.wait_for_hint_delivery();
    cluster.wait_for_convergence(0);
    eventually("all tombstones are collected", || cluster.sum("sloop_tombstones") == 0.0);

    let node = cluster.node(1);
    eventually("the node votes in all partitions", || node.metric("sloop_paxos_partitions_recovering") == 0.0);
    assert_eq!(RedisClient::connect(node.redis()).pipeline(keys("GET counter")), ["2"; KEYS]);
    assert_eq!(node.run(&["keys", "--prefix", "missed"]).ok().lines().count(), KEYS);
    for (i, key) in keys("large").take(4).enumerate() {
        let value = i.to_string().repeat(100_000);
        cluster.node(0).put(&key, &value);
        assert!(node.values(&key) == [value], "{key}");
    }
}

#[test]
fn nodes_that_bootstrap_together_relay_nothing() {
    let mut cluster = TestCluster::empty(&FLAGS).with_cores(&[3]);
    for _ in 0..3 {
        cluster.add_stopped();
    }
    cluster.start_all();
    cluster.wait_until_stable();
    exercise(&mut cluster);
    assert_eq!(crossings(&cluster, "peer"), 0.0);
    assert!(crossings(&cluster, "client") > 0.0, "Redis clients do not route");
}

#[test]
#[ignore = "slow"]
fn nodes_that_join_or_replace_relay_nothing() {
    let mut cluster = TestCluster::empty(&FLAGS).with_cores(&[3]).with_nodes(5, |_| {});
    exercise(&mut cluster);
    assert_eq!(crossings(&cluster, "peer"), 0.0);

    cluster.wipe(4);
    cluster.wait_for_liveness();
    cluster.admin(0, &["replace", "n4", "--yes"]);
    cluster.start(4);
    cluster.admin(0, &["commit", "--yes"]);
    cluster.wait_for_layout();
    assert!(cluster.node(4).metric("sloop_transfer_bytes_total") > 0.0);
    assert_eq!(crossings(&cluster, "peer"), 0.0);
}

#[test]
#[ignore = "slow"]
fn unequal_nodes_relay_until_they_restart_with_equal_cores() {
    let mut cluster = TestCluster::empty(&FLAGS).with_cores(&[3, 4, 2]).with_nodes(3, |_| {});
    exercise(&mut cluster);
    assert!(crossings(&cluster, "peer") > 0.0);

    cluster.cores = &[3];
    for index in [1, 2] {
        cluster.stop(index);
        cluster.start(index);
        cluster.wait_until_stable();
    }
    let before = crossings(&cluster, "peer");
    put_all(&cluster.addresses(), keys("equal"), 10);
    cluster.wait_for_convergence(0);
    assert_eq!(crossings(&cluster, "peer"), before);
}

#[test]
#[ignore = "slow"]
fn requests_of_a_connected_client_cross_no_core() {
    let cluster = TestCluster::empty(&FLAGS).with_cores(&[3]).with_nodes(3, |_| {});
    let mut config = ClientConfig::new(Vec::from_iter(cluster.addresses().iter().map(SocketAddr::to_string)));
    config.deadline = TIMEOUT;
    let runtime = runtime();
    let client = runtime.block_on(config.connect()).unwrap();
    // The client opens a connection to a core when it first has a request for it, and uses another in the meantime.
    eventually("a whole round of requests crosses no core", || {
        let before = crossings(&cluster, "client");
        runtime.block_on(async {
            for result in client.put_many(keys("batch").map(|key| (key, "value"))).await {
                result.unwrap();
            }
            for key in keys("single").take(20).chain(keys("=single").take(20)) {
                client.put(&key, "value").await.unwrap();
                client.get(&key).await.unwrap();
            }
            let mut listing = client.list("batch");
            while listing.next_page().await.unwrap().is_some() {}
        });
        crossings(&cluster, "client") == before
    });
    assert_eq!(crossings(&cluster, "peer"), 0.0);
}
