//! Anti-entropy first repairs the writes that are stored on only one replica.

use sloop_client::{Client, Key};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::ring::Ring;

use super::bulk::put_all;
use super::test_cluster::TestCluster;
use crate::harness::{TIMEOUT, eventually_within};
use crate::machine::runtime;
use crate::timing::Timing;

/// Number of keys that each of n1 and n2 has missed.
const MISSED_KEYS: usize = 3_000;

/// Number of keys that only n0 has.
const URGENT_KEYS: usize = 20;

/// The test measures repair progress on a sample of one in this many missed keys.
const SAMPLE_STRIDE: usize = 30;

#[test]
#[ignore = "slow"]
fn single_replica_writes_are_repaired_first() {
    repair_urgent_and_missed_writes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn single_replica_writes_are_repaired_promptly() {
    repair_urgent_and_missed_writes(Timing::Checked);
}

fn repair_urgent_and_missed_writes(timing: Timing) {
    // The repair of all missed keys takes about 20 s.
    let flags = ["--no-hints", "--anti-entropy-interval", "1s", "--background-rate", "200KiB"];
    let mut cluster = TestCluster::new(3, &flags);
    let ring = Ring::new(DEFAULT_PARTITIONS);
    let partition = |key: &str| ring.partition(&Key::new(key).unwrap());
    let urgent: Vec<String> = (0..URGENT_KEYS).map(|i| format!("urgent-{i}")).collect();
    let urgent_partitions: Vec<_> = urgent.iter().map(|key| partition(key)).collect();
    // n1 misses writes to the even partitions, and n2 to the odd ones.
    let missed: [Vec<String>; 2] = [0, 1].map(|parity| {
        let keys = (0..).map(|i| format!("missed-{i}"));
        keys.filter(|key| partition(key).0 % 2 == parity && !urgent_partitions.contains(&partition(key)))
            .take(MISSED_KEYS)
            .collect()
    });

    cluster.kill(1);
    cluster.wait_for_liveness();
    put_all(&cluster.addresses(), missed[0].iter().cloned(), 100);
    cluster.start(1);
    cluster.wait_for_liveness();
    cluster.kill(2);
    cluster.wait_for_liveness();
    put_all(&cluster.addresses(), missed[1].iter().cloned(), 100);
    cluster.kill(1);
    runtime().block_on(async {
        let client = Client::connect(cluster.node(0).addr.to_string()).await.unwrap();
        for key in &urgent {
            client.put(key, "x").quorum(1).await.unwrap();
        }
    });
    cluster.start(1);
    cluster.start(2);

    let has = |index: usize, key: &str| !cluster.node(index).local_versions(key).is_empty();
    let repaired_on =
        |index: usize| missed[index - 1].iter().step_by(SAMPLE_STRIDE).filter(|key| has(index, key)).count();
    let before = repaired_on(1) + repaired_on(2);
    eventually_within(2 * TIMEOUT, "each key is on two replicas", || {
        urgent.iter().all(|key| has(1, key) || has(2, key))
    });
    let after = repaired_on(1) + repaired_on(2);
    let total = 2 * MISSED_KEYS / SAMPLE_STRIDE;
    println!("while the urgent keys were repaired, the other repairs went from {before} to {after} of {total}");
    // The repair of the missed keys continues while the test polls, so it gets further on a busy machine. Without
    // priorities, the urgent keys would be repaired last.
    let max_percent = if timing == Timing::Checked { 10 } else { 75 };
    assert!(100 * (after - before) <= max_percent * (total - before));
}
