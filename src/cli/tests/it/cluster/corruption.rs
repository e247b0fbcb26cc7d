//! Flipped bits in the table files of a node under load. Clients notice nothing, and a restart repairs the node.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::clients::{Record, put_all, runtime};
use super::test_cluster::{Fleet, Kind, Meter};
use crate::harness::{eventually, list_files, scrape};
use crate::settings::{Dice, seed};

const KEYS: u64 = 8_000;
const VALUE: usize = 500;
const FLIPS: usize = 20;
const VICTIM: usize = 1;

/// Flips bits in the data of the largest table file of a node. The data is in the first part of the file.
fn flip_bits(fleet: &Fleet) {
    let is_table = |path: &PathBuf| path.components().any(|part| part.as_os_str() == "tables");
    let tables = list_files(&fleet.data_dir(VICTIM).join("lsm")).into_iter().filter(is_table);
    let tables: Vec<(PathBuf, u64)> = tables.map(|path| (path.clone(), fs::metadata(path).unwrap().len())).collect();
    let (table, bytes) = tables.iter().max_by_key(|(_, bytes)| *bytes).expect("the node has data");
    let (file, mut dice) = (OpenOptions::new().read(true).write(true).open(table).unwrap(), Dice(seed()));
    for _ in 0..FLIPS {
        let (at, mut byte) = (dice.below(bytes / 2), [0]);
        file.read_exact_at(&mut byte, at).unwrap();
        byte[0] ^= 1 << dice.below(8);
        file.write_all_at(&byte, at).unwrap();
    }
}

/// The number of partitions that a start has left out of the store, from the log.
fn left_out(stderr: &str) -> u64 {
    let line = stderr.lines().find(|line| line.contains("salvaged the store")).expect("the node repairs its store");
    let number = line.split("partitions=").nth(1).and_then(|rest| rest.split_whitespace().next());
    number.and_then(|number| number.parse().ok()).expect("a number of partitions")
}

#[test]
#[ignore = "slow"]
fn a_damaged_node_keeps_serving_and_a_restart_repairs_it() {
    let mut fleet = Fleet::of_three(Kind::Plain, &[]);
    let addresses: Vec<_> = (0..3).map(|at| fleet.address(at)).collect();
    let name = |key| format!("cold-{key:06}");
    runtime().block_on(put_all(&addresses, 0..KEYS, name, VALUE));
    fleet.converge(VICTIM);
    // After a restart, everything is in the store, and nothing in memory.
    fleet.stop(VICTIM);
    fleet.start(VICTIM);
    fleet.settle(&[0, 1, 2], &mut Meter::of_transfers(&fleet));

    let mut record = Record::default();
    record.fill(&addresses, 200, 100);
    let clients = record.start_clients(&addresses);
    flip_bits(&fleet);
    fleet.order(VICTIM, &["scrub", "--start"]);
    eventually("the damage is found", || fleet.node(VICTIM).metric("sloop_store_corrupt") == 1.0);
    for key in (0..KEYS).step_by(17) {
        let value = fleet.node(VICTIM).values(&name(key));
        assert_eq!(value, [format!("{key:VALUE$}")], "seed {}", seed());
    }

    let joined = fleet.add();
    fleet.order(0, &["commit", "--yes"]);
    fleet.settle(&[0, 1, 2, joined], &mut Meter::of_transfers(&fleet));
    record.add(clients);

    let ended = fleet.end(VICTIM);
    assert!(ended.stderr.contains("the store is corrupt: restart the node"), "{}", ended.stderr);
    fleet.start(VICTIM);
    let metrics = || scrape(fleet.node(VICTIM).http).expect("the node runs");
    eventually("the node has copied its partitions", || metrics().sum("sloop_partitions_missing") == 0.0);
    fleet.converge(VICTIM);
    assert_eq!(metrics().sum("sloop_store_corrupt"), 0.0);
    let copied = metrics().sum_where("sloop_replica_repairs_total", "anti_entropy");
    assert!(!fleet.data_dir(VICTIM).join("lsm-damaged").exists(), "the node has all its data again");

    let everyone: Vec<_> = [0, 1, 2, joined].map(|at| fleet.address(at)).into();
    record.check("a damaged store", &everyone);
    let partitions = left_out(&fleet.end(VICTIM).stderr);
    println!("{FLIPS} bits flipped: {partitions} partitions left out, {copied} keys copied again of {KEYS}");
    assert!((1..=3 * FLIPS as u64).contains(&partitions), "seed {}", seed());
    assert!(copied < KEYS as f64 / 4.0, "seed {}: only the damaged partitions are copied", seed());
}
