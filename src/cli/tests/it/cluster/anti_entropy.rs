//! The network traffic of anti-entropy: comparisons of equal replicas, and repairs of a few keys.

use std::ops::RangeInclusive;
use std::time::Duration;

use sloop_client::Client;
use sloop_loadgen::now;

use super::bulk::put_all;
use super::test_cluster::TestCluster;
use crate::harness::{TIMEOUT, eventually_within, sleep};
use crate::machine::runtime;
use crate::settings::{seed, seeded_rng, setting};

/// The peer frame kinds (replication/codec/peer/) of Merkle tree comparisons. `ALL_FRAMES` covers all requests and
/// responses.
const COMPARISONS: RangeInclusive<u8> = 0x25..=0x25;
const ALL_FRAMES: [RangeInclusive<u8>; 2] = [0x20..=0x28, 0xa0..=0xff];

const VALUE_BYTES: usize = 100;
const DIVERGENT_KEYS: usize = 100;

/// Maximum traffic for one comparison of all shared partitions. The next limit is for repairing all divergent keys.
const MAX_COMPARISON_BYTES: u64 = 1_024;
const MAX_REPAIR_BYTES: u64 = 200 * 1_024;

fn key(index: u64) -> String {
    format!("key-{index:07}")
}

/// Starts two nodes that store the same keys, with hinted handoff disabled. Returns the cluster and the number of keys.
fn equal_replicas(flags: &[&str]) -> (TestCluster, u64) {
    let keys = setting("SLOOP_TEST_TREE_KEYS", 20_000);
    let cluster = TestCluster::with_proxies(2, &[&["--no-hints"], flags].concat());
    put_all(&cluster.addresses(), (0..keys).map(key), VALUE_BYTES);
    cluster.wait_for_convergence(0);
    cluster.wait_for_convergence(1);
    (cluster, keys)
}

#[test]
#[ignore = "slow"]
fn comparing_equal_replicas_takes_under_a_kibibyte() {
    let (cluster, keys) = equal_replicas(&["--anti-entropy-interval", "1s"]);
    let bytes_before = cluster.traffic(&ALL_FRAMES).bytes;
    let comparisons_before = cluster.traffic(&[COMPARISONS]).frames;
    let comparisons = || cluster.traffic(&[COMPARISONS]).frames - comparisons_before;
    eventually_within(2 * TIMEOUT, "the nodes compare their trees", || comparisons() >= 6);
    // Wait for the response to the last comparison.
    sleep(Duration::from_millis(100));

    let bytes = (cluster.traffic(&ALL_FRAMES).bytes - bytes_before) / comparisons();
    println!("{keys} equal keys: {bytes} bytes per comparison");
    assert!(bytes < MAX_COMPARISON_BYTES);
}

#[test]
#[ignore = "slow"]
fn repairing_few_keys_causes_little_traffic() {
    // Each comparison during the repair adds to the traffic, so they run at the default interval.
    let (mut cluster, keys) = equal_replicas(&[]);
    let mut rng = seeded_rng();
    let divergent: Vec<String> = (0..DIVERGENT_KEYS).map(|_| key(rng.below(keys))).collect();
    cluster.kill(1);
    cluster.wait_for_liveness();
    runtime().block_on(async {
        let client = Client::connect(cluster.node(0).addr.to_string()).await.unwrap();
        for key in &divergent {
            client.put(key, "x".repeat(VALUE_BYTES)).quorum(1).await.unwrap();
        }
    });
    assert_eq!(cluster.sum("sloop_hints"), 0.0, "seed {}: only anti-entropy can find the differences", seed());

    let bytes_before = cluster.traffic(&ALL_FRAMES).bytes;
    let started = now();
    cluster.start(1);
    let dots = |index: usize, key: &str| {
        cluster.node(index).local_versions(key).iter().map(|version| version["dot"].clone()).collect::<Vec<_>>()
    };
    eventually_within(2 * TIMEOUT, "the keys are equal", || divergent.iter().all(|key| dots(0, key) == dots(1, key)));
    println!("{DIVERGENT_KEYS} of {keys} keys repaired {:.1?} after the restart", started.elapsed());
    cluster.wait_for_convergence(1);

    let bytes = cluster.traffic(&ALL_FRAMES).bytes - bytes_before;
    println!("  {bytes} bytes");
    assert!(bytes < MAX_REPAIR_BYTES, "seed {}", seed());
}
