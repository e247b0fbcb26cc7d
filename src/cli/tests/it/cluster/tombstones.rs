//! Nodes that are down for longer than the grace period of tombstones, while other nodes write and delete. Deleted keys
//! do not return, and all tombstones are garbage-collected in the end, without an operator.

use std::time::Duration;

use super::clients::{delete_all, put_all, runtime};
use super::test_cluster::{Fleet, Kind, TOMBSTONES};
use super::{drain, now, pass};
use crate::harness::{TestNode, eventually, eventually_within};
use crate::settings::{seed, setting};

/// Tombstones that are older than this may be garbage-collected.
const GRACE: [&str; 2] = ["--tombstone-grace", "1s"];
const COMPARE: [&str; 2] = ["--anti-entropy-interval", "500ms"];

/// Within this time, a cluster would collect its tombstones if all nodes were up.
const LONG: Duration = Duration::from_secs(4);

/// Longest time of a garbage collection, for up to 10,000 keys.
const COLLECTION_MAX: Duration = Duration::from_secs(60);

const KEYS: usize = 90;

/// What happens to a key while a node is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Kept,
    Replaced,
    Deleted,
}

fn fate(number: usize) -> Fate {
    [Fate::Kept, Fate::Replaced, Fate::Deleted][number % 3]
}

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// The values in the node's own copy of a key.
fn own(node: &TestNode, key: &str) -> Vec<String> {
    let copies = node.local_versions(key);
    let live = copies.iter().filter(|copy| copy["tombstone"] == false);
    live.map(|copy| crate::harness::unbase64(&copy["valueBase64"])).collect()
}

/// Asserts that every node has the right copy of every key.
fn check(fleet: &Fleet, when: &str) {
    for (number, node) in (0..KEYS).flat_map(|number| fleet.nodes().into_iter().map(move |node| (number, node))) {
        let expected = match fate(number) {
            Fate::Kept => vec!["old"],
            Fate::Replaced => vec!["new"],
            Fate::Deleted => vec![],
        };
        assert_eq!(own(node, &key(number)), expected, "{when}, seed {}: {} on {}", seed(), key(number), node.addr);
    }
}

fn change_all(node: &TestNode) {
    for number in 0..KEYS {
        match fate(number) {
            Fate::Kept => {}
            Fate::Replaced => {
                node.put(&key(number), "new");
            }
            Fate::Deleted => {
                node.delete(&format!("/kv/{}", key(number))).ok();
            }
        }
    }
}

/// Whether all tombstones are garbage-collected.
fn is_collected(fleet: &Fleet) -> bool {
    fleet.sum(TOMBSTONES) == 0.0
}

/// Kills a node, deletes keys, and restarts the node after their grace period. Checks all copies.
fn miss_deletes(more: &[&str]) -> Fleet {
    let mut fleet = Fleet::of_three(Kind::Plain, &[&GRACE, &COMPARE, more].concat());
    (0..KEYS).for_each(|number| {
        fleet.node(number % 3).put(&key(number), "old");
    });
    fleet.converge(0);

    fleet.kill(2);
    fleet.see(2);
    change_all(fleet.node(0));
    pass(LONG);
    let held = fleet.sum(TOMBSTONES);
    assert_eq!(held, (2 * KEYS / 3) as f64, "seed {}: no tombstone is collected while a node is down", seed());

    let begun = now();
    fleet.start(2);
    fleet.see(3);
    fleet.converge(0);
    println!("converged {:.1?} after the restart", begun.elapsed());
    check(&fleet, "a node came back");
    eventually_within(COLLECTION_MAX, "all tombstones are collected", || is_collected(&fleet));
    println!("tombstones collected {:.1?} after the restart", begun.elapsed());
    fleet.converge(0);
    check(&fleet, "all tombstones were collected");
    fleet
}

#[test]
#[ignore = "slow"]
fn a_replica_that_was_down_during_deletes_does_not_bring_keys_back() {
    miss_deletes(&[]);
}

#[test]
#[ignore = "slow"]
fn anti_entropy_alone_repairs_a_replica_that_was_down_during_deletes() {
    let fleet = miss_deletes(&["--no-hints"]);
    assert_eq!(fleet.sum("sloop_hints_stored_total"), 0.0, "no hints were stored");
}

#[test]
#[ignore = "slow"]
fn a_fallback_with_hints_that_was_down_during_deletes_does_not_bring_keys_back() {
    let mut fleet = Fleet::of(4, Kind::Plain, &[GRACE, COMPARE].concat());
    let owned = |number: &usize| {
        let ring = fleet.node(0).get(&format!("/admin/ring/{}", key(*number))).ok();
        let owners = ring["replicas"].as_array().expect("replicas").iter();
        owners.map(|owner| owner["name"].as_str().expect("a name")).all(|name| name != fleet.name(3))
    };
    let numbers: Vec<usize> = (0..4 * KEYS).filter(owned).collect();
    fleet.kill(1);
    fleet.kill(2);
    fleet.see(2);
    for &number in &numbers {
        fleet.node(0).put(&key(number), "stored by a fallback");
    }
    eventually("the fallback has a hint for each key", || numbers.len() as f64 <= fleet.node(3).metric("sloop_hints"));
    fleet.kill(3);
    fleet.start(1);
    fleet.start(2);
    fleet.see(3);
    for &number in &numbers {
        fleet.node(0).delete(&format!("/kv/{}", key(number))).ok();
    }
    drain(&fleet.nodes());
    pass(LONG);
    assert!(numbers.len() as f64 <= fleet.sum(TOMBSTONES), "seed {}: tombstones wait for the fallback", seed());

    fleet.start(3);
    fleet.see(4);
    drain(&fleet.nodes());
    let none_is_back = |when: &str| {
        for (number, node) in
            numbers.iter().flat_map(|number| fleet.nodes().into_iter().map(move |node| (number, node)))
        {
            let values = own(node, &key(*number));
            assert!(values.is_empty(), "{when}, seed {}: {} on {}: {values:?}", seed(), key(*number), node.addr);
        }
    };
    fleet.converge(0);
    none_is_back("the fallback came back");
    eventually_within(COLLECTION_MAX, "all tombstones are collected", || is_collected(&fleet));
    fleet.converge(0);
    none_is_back("all tombstones were collected");
}

/// Bytes of the LSM trees of all nodes.
fn disk(fleet: &Fleet) -> f64 {
    fleet.total("bytes")
}

fn keys(fleet: &Fleet) -> f64 {
    fleet.total("keys")
}

#[test]
#[ignore = "slow"]
fn tombstones_are_collected_without_an_operator() {
    let count = setting("SLOOP_TEST_FORGET_KEYS", 3_000);
    let fleet = Fleet::of_three(Kind::Plain, &[GRACE, COMPARE].concat());
    let addresses = [0, 1, 2].map(|at| fleet.address(at));
    let name = |number: u64| format!("key-{number}");
    runtime().block_on(put_all(&addresses, 0..count, name, 1_000));
    fleet.converge(0);
    eventually("every node counts all keys", || keys(&fleet) == 3.0 * count as f64);
    let full = disk(&fleet);

    runtime().block_on(delete_all(&addresses, 0..count, name));
    let (begun, held) = (now(), fleet.sum(TOMBSTONES));
    let limit = COLLECTION_MAX * u32::try_from(1 + count / 10_000).unwrap();
    eventually_within(limit, "all tombstones are collected", || is_collected(&fleet));
    let collected = begun.elapsed();
    eventually_within(limit, "no key is left", || keys(&fleet) == 0.0);
    println!("{count} keys: {held} tombstones collected after {collected:.1?}, at {} MiB", disk(&fleet) / 1_048_576.0);
    eventually_within(limit, "the disk is free again", || disk(&fleet) <= full / 4.0);
    let mib = |bytes: f64| bytes / 1_048_576.0;
    println!("disk {:.2} MiB full, {:.2} MiB after {:.1?}", mib(full), mib(disk(&fleet)), begun.elapsed());
}
