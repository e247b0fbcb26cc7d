//! Bits flip in the SSTables of a node under load. Clients notice nothing, and a restart repairs the node.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::bulk::put_all;
use super::test_cluster::TestCluster;
use crate::harness::{eventually, list_files};
use crate::recorder::Recorder;
use crate::settings::{seed, seeded_rng};

const KEYS: u64 = 8_000;
const VALUE_BYTES: usize = 500;
const BIT_FLIPS: u64 = 20;
const VICTIM: usize = 1;

/// Flips bits in the first half of the largest SSTable, which holds its data blocks.
fn flip_bits(data_dir: &Path) {
    let tables = list_files(&data_dir.join("lsm")).into_iter().filter(|path| path.iter().any(|part| part == "tables"));
    let table = tables.max_by_key(|path| fs::metadata(path).unwrap().len()).expect("the node has data");
    let file = File::options().read(true).write(true).open(table).unwrap();
    let mut rng = seeded_rng();
    for _ in 0..BIT_FLIPS {
        let offset = rng.below(file.metadata().unwrap().len() / 2);
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        byte[0] ^= 1 << rng.below(8);
        file.write_all_at(&byte, offset).unwrap();
    }
}

/// Parses from a log how many corrupt partitions the node dropped at startup.
fn dropped_partitions(log: &str) -> u64 {
    let line = log.lines().find(|line| line.contains("salvaged the store")).expect("the node salvages its store");
    line.split_whitespace().find_map(|field| field.strip_prefix("partitions=")).unwrap().parse().unwrap()
}

#[test]
#[ignore = "slow"]
fn corrupt_node_serves_until_restart_repairs_it() {
    let mut cluster = TestCluster::new(3, &[]);
    let addresses = cluster.addresses();
    let key = |i| format!("cold-{i:06}");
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
    eventually("the corruption is found", || cluster.node(VICTIM).metric("sloop_store_corrupt") == 1.0);
    for i in (0..KEYS).step_by(17) {
        assert_eq!(cluster.node(VICTIM).values(&key(i)), [format!("{i:VALUE_BYTES$}")], "seed {}", seed());
    }

    cluster.add();
    cluster.admin(0, &["commit", "--yes"]);
    cluster.wait_for_layout();
    recorder.stop(clients);

    let log = cluster.stop(VICTIM).stderr;
    assert!(log.contains("the store is corrupt: restart the node"), "{log}");
    cluster.start(VICTIM);
    let victim = cluster.node(VICTIM);
    eventually("the node has restored its partitions", || victim.metric("sloop_partitions_missing") == 0.0);
    cluster.wait_for_convergence(VICTIM);
    assert_eq!(victim.metric("sloop_store_corrupt"), 0.0);
    let repaired = victim.metrics().sum_where("sloop_replica_repairs_total", "anti_entropy");
    assert!(!cluster.data_dir(VICTIM).join("lsm-damaged").exists(), "the node has all its data again");

    recorder.verify(&cluster.addresses());
    let partitions = dropped_partitions(&cluster.stop(VICTIM).stderr);
    println!("{BIT_FLIPS} bits flipped: {partitions} partitions dropped, {repaired} of {KEYS} keys repaired");
    assert!((1..=3 * BIT_FLIPS).contains(&partitions), "seed {}", seed());
    assert!(repaired < KEYS as f64 / 4.0, "seed {}: only the corrupt partitions are repaired", seed());
}
