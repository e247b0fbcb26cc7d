//! The order of repairs between real nodes.

use std::time::Duration;

use sloop_client::{Client, Key};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::ring::Ring;

use super::clients::{put_all, runtime};
use super::test_cluster::{Fleet, Kind};
use crate::harness::eventually_within;
use crate::timing::Timing;

/// Keys that each of two nodes has missed.
const MISSED: u16 = 3_000;

/// Writes that the third node alone holds.
const LONE: usize = 20;

const TIMEOUT: Duration = Duration::from_secs(120);

fn lone(number: usize) -> String {
    format!("lone-{number}")
}

#[test]
#[ignore = "slow"]
fn writes_that_one_node_holds_get_a_second_copy_before_a_large_repair_is_done() {
    repair_lone_and_missed_writes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn writes_that_one_node_holds_get_a_second_copy_within_a_tenth_of_a_large_repair() {
    repair_lone_and_missed_writes(Timing::Checked);
}

fn repair_lone_and_missed_writes(timing: Timing) {
    // The repair of all missed keys takes about 20 s.
    let settings = ["--no-hints", "--anti-entropy-interval", "1s", "--background-rate", "200KiB"];
    let mut fleet = Fleet::of_three(Kind::Plain, &settings);
    let ring = Ring::new(DEFAULT_PARTITIONS);
    let partition = |key: &str| ring.partition(&Key::new(key).unwrap());
    let lone_partitions: Vec<_> = (0..LONE).map(|number| partition(&lone(number))).collect();
    // Each partition is missed by one node.
    let missed_by = |node: u16| -> Vec<String> {
        let is_of_node = |key: &String| partition(key).0 % 2 == node - 1 && !lone_partitions.contains(&partition(key));
        (0..).map(|number| format!("missed-{number}")).filter(is_of_node).take(MISSED.into()).collect()
    };
    let missed = [missed_by(1), missed_by(2)];
    let write = |fleet: &Fleet, through: [usize; 2], keys: &[String]| {
        let addresses = through.map(|at| fleet.address(at));
        let name = |number| keys[usize::try_from(number).unwrap()].clone();
        runtime().block_on(put_all(&addresses, 0..MISSED.into(), name, 100));
    };

    fleet.kill(1);
    fleet.see(2);
    write(&fleet, [0, 2], &missed[0]);
    fleet.start(1);
    fleet.see(3);
    fleet.kill(2);
    fleet.see(2);
    write(&fleet, [0, 1], &missed[1]);
    fleet.kill(1);
    runtime().block_on(async {
        let client = Client::connect(fleet.address(0).to_string()).await.unwrap();
        for number in 0..LONE {
            client.put(lone(number), "x").quorum(1).await.unwrap();
        }
    });
    fleet.start(1);
    fleet.start(2);

    let has = |at: usize, key: &str| !fleet.node(at).local_versions(key).is_empty();
    let repaired = || {
        let sample = |at: usize| missed[at - 1].iter().step_by(30).filter(|key| has(at, key)).count();
        sample(1) + sample(2)
    };
    let before = repaired();
    eventually_within(TIMEOUT, "each write has a second copy", || {
        (0..LONE).all(|number| has(1, &lone(number)) || has(2, &lone(number)))
    });
    let (after, all) = (repaired(), 2 * usize::from(MISSED) / 30);
    println!("of {all} missed keys, {before} are repaired at first, and {after} when all others have a second copy");
    // The large repair continues while the test polls, so it gets further on a busy machine. Without priorities, the
    // lone writes would come last.
    let percent_max = if timing == Timing::Checked { 10 } else { 75 };
    assert!(100 * (after - before) <= percent_max * (all - before), "{before} to {after} of {all}");
}
