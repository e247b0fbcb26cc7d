//! A put without a context replaces every acknowledged value, whichever node coordinates it.

use super::test_cluster::TestCluster;

const KEYS: usize = 100;

#[test]
fn blind_put_through_stale_replica_replaces_value() {
    // At this rate, hints and anti-entropy take many seconds to bring the restarted node up to date.
    let mut cluster = TestCluster::new(3, &["--background-rate", "64KiB"]);
    let keys: Vec<String> = (0..KEYS).map(|i| format!("key-{i}")).collect();
    cluster.kill(2);
    for key in &keys {
        cluster.node(0).put(key, &"old".repeat(2_000));
    }
    cluster.start(2);
    cluster.wait_for_liveness();
    for key in keys.iter().rev() {
        let written = cluster.node(2).put(key, "new");
        assert_eq!(written["superseded"].as_array().map(Vec::len), Some(1), "{key}: {written}");
    }
    for key in &keys {
        assert_eq!(cluster.node(0).values(key), ["new"], "{key}");
    }
}
