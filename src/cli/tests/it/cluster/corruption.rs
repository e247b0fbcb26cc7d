//! The SSTables of a node become corrupt. Clients notice nothing, and the node repairs itself while it serves.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::bulk::put_all;
use super::test_cluster::TestCluster;
use crate::harness::eventually;
use crate::recorder::Recorder;
use crate::settings::{seed, seeded_rng};
use crate::torture::corrupt_block::{corrupt_first_block, largest_table};

const KEYS: u64 = 8_000;
const VALUE_BYTES: usize = 500;
const BIT_FLIPS: u64 = 20;
const VICTIM: usize = 1;

/// Flips bits in the first half of the largest SSTable, which holds its data blocks.
fn flip_bits(data_dir: &Path) {
    let file = File::options().read(true).write(true).open(largest_table(data_dir)).unwrap();
    let mut rng = seeded_rng();
    for _ in 0..BIT_FLIPS {
        let offset = rng.below(file.metadata().unwrap().len() / 2);
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        byte[0] ^= 1 << rng.below(8);
        file.write_all_at(&byte, offset).unwrap();
    }
}

fn key(i: u64) -> String {
    format!("cold-{i:06}")
}

fn wait_for_repair(cluster: &TestCluster) {
    let victim = cluster.node(VICTIM);
    eventually("the node has restored its partitions", || {
        victim.metric("sloop_store_rebuilds_total") > 0.0 && is_healthy(cluster)
    });
}

fn is_healthy(cluster: &TestCluster) -> bool {
    let victim = cluster.node(VICTIM);
    victim.metric("sloop_store_corrupt") + victim.metric("sloop_partitions_missing") == 0.0
        && !cluster.data_dir(VICTIM).join("lsm-damaged").exists()
}

#[test]
fn repair_survives_a_crash_and_unopenable_tree() {
    const KEYS: u64 = 400;
    const OTHER: usize = 2;
    // A rebuild handles one partition at a time, at a low priority, which is slow while other tests use the CPUs.
    let mut cluster = TestCluster::new(3, &["--partitions", "64"]);
    put_all(&cluster.addresses(), (0..KEYS).map(key), VALUE_BYTES);
    let has_all_keys = |cluster: &TestCluster| cluster.node(VICTIM).metric("sloop_keys") == KEYS as f64;
    eventually("the writes are replicated", || cluster.sum("sloop_keys") == 3.0 * KEYS as f64);
    cluster.node(VICTIM).flush();

    // The rebuild cannot finish while a replica is down, so the crash is in the middle of the repair.
    cluster.kill(OTHER);
    corrupt_first_block(&cluster.data_dir(VICTIM));
    cluster.admin(VICTIM, &["scrub", "--start"]);
    eventually("the rebuild needs approval", || {
        let refused = cluster.sloop(VICTIM, &["cluster", "scrub", "--accept-data-loss"]);
        refused.stderr.contains("will discard its unreadable keys in partitions")
    });
    cluster.kill(VICTIM);
    cluster.start(VICTIM);
    cluster.node(VICTIM).wait_for_log("the tree stays corrupt");
    cluster.start(OTHER);
    eventually("the keys are restored", || is_healthy(&cluster) && has_all_keys(&cluster));

    cluster.kill(VICTIM);
    File::options().write(true).open(largest_table(&cluster.data_dir(VICTIM))).unwrap().set_len(100).unwrap();
    cluster.start(VICTIM);
    wait_for_repair(&cluster);
    eventually("the tree is restored", || has_all_keys(&cluster));
}

#[test]
#[ignore = "slow"]
fn node_repairs_itself_under_load() {
    let mut cluster = TestCluster::new(3, &[]);
    let addresses = cluster.addresses();
    put_all(&addresses, (0..KEYS).map(key), VALUE_BYTES);
    cluster.wait_for_convergence(VICTIM);
    // After a restart, all data is in SSTables.
    cluster.stop(VICTIM);
    cluster.start(VICTIM);
    cluster.wait_for_layout();

    let mut recorder = Recorder::new();
    recorder.preload(&addresses, 200, 100);
    let clients = recorder.start_clients(&addresses);
    flip_bits(&cluster.data_dir(VICTIM));
    cluster.admin(VICTIM, &["scrub", "--start"]);
    cluster.node(VICTIM).wait_for_log("a tree is corrupt");
    for i in (0..KEYS).step_by(17) {
        assert_eq!(cluster.node(VICTIM).values(&key(i)), [format!("{i:VALUE_BYTES$}")], "seed {}", seed());
    }

    cluster.add();
    cluster.admin(0, &["commit", "--yes"]);
    cluster.wait_for_layout();
    wait_for_repair(&cluster);
    recorder.stop(clients);

    cluster.wait_for_convergence(VICTIM);
    recorder.verify(&cluster.addresses());
    let repaired = cluster.node(VICTIM).metrics().sum_where("sloop_replica_repairs_total", "anti_entropy");
    println!("{BIT_FLIPS} bits flipped: {repaired} of {KEYS} keys repaired");
    assert!(repaired < KEYS as f64 / 8.0, "seed {}: only the corrupt keys are repaired", seed());
}
