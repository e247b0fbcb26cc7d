//! The network traffic of anti-entropy: comparisons of equal replicas, and repairs of a few keys.

use std::ops::RangeInclusive;
use std::time::Duration;

use sloop_client::Client;
use sloop_cluster::proxy::Traffic;

use super::clients::{put_all, runtime};
use super::test_cluster::{Fleet, Kind};
use super::{now, pass};
use crate::harness::eventually_within;
use crate::settings::{Dice, seed, setting};

/// Kinds of frames between nodes (docs/PROTOCOL.md): comparisons, all requests, and all responses.
const COMPARISONS: RangeInclusive<u8> = 0x25..=0x25;
const REQUESTS: RangeInclusive<u8> = 0x20..=0x28;
const RESPONSES: RangeInclusive<u8> = 0xa0..=0xff;

const VALUE: usize = 100;
const DIFFERENT: usize = 100;

/// Largest traffic of one comparison of all shared partitions, and of the repair of all different keys.
const COMPARISON_BYTES_MAX: u64 = 1_024;
const REPAIR_BYTES_MAX: u64 = 200 * 1_024;

const TIMEOUT: Duration = Duration::from_secs(120);

fn name(number: u64) -> String {
    format!("key-{number:07}")
}

/// Starts two nodes without hints, which hold the same keys.
fn two_equal(settings: &[&str]) -> (Fleet, u64) {
    let keys = setting("SLOOP_TEST_TREE_KEYS", 20_000);
    let fleet = Fleet::of(2, Kind::Counted, &[&["--no-hints"], settings].concat());
    let addresses = [0, 1].map(|at| fleet.address(at));
    let begun = now();
    runtime().block_on(put_all(&addresses, 0..keys, name, VALUE));
    fleet.converge(0);
    fleet.converge(1);
    println!("{keys} keys of {VALUE} bytes written and equal after {:.1?}", begun.elapsed());
    (fleet, keys)
}

fn all(fleet: &Fleet) -> Traffic {
    fleet.traffic(&[REQUESTS, RESPONSES])
}

#[test]
#[ignore = "slow"]
fn a_comparison_of_equal_replicas_takes_less_than_a_kibibyte() {
    let (fleet, keys) = two_equal(&["--anti-entropy-interval", "1s"]);
    let (before, comparisons) = (all(&fleet), fleet.traffic(&[COMPARISONS]).frames);
    let count = || fleet.traffic(&[COMPARISONS]).frames - comparisons;
    eventually_within(TIMEOUT, "the nodes compare their trees", || 6 <= count());
    // Wait for the response to the last comparison.
    pass(Duration::from_millis(100));

    let (carried, count) = (all(&fleet).minus(before), count());
    let each = carried.bytes / count;
    println!(
        "{keys} equal keys: {count} comparisons, {} bytes in {} frames, {each} each",
        carried.bytes, carried.frames
    );
    assert!(each < COMPARISON_BYTES_MAX, "seed {}: {each} bytes for one comparison", seed());
}

#[test]
#[ignore = "slow"]
fn a_hundred_different_keys_are_repaired_with_little_traffic() {
    // Each comparison during the repair adds to the traffic, so they come as often as they do by default.
    let (mut fleet, keys) = two_equal(&[]);
    let mut dice = Dice(seed());
    let different: Vec<String> = (0..DIFFERENT).map(|_| name(dice.below(keys))).collect();
    fleet.kill(1);
    fleet.see(1);
    runtime().block_on(async {
        let client = Client::connect(fleet.address(0).to_string()).await.unwrap();
        for key in &different {
            client.put(key, "x".repeat(VALUE)).quorum(1).await.unwrap();
        }
    });
    assert_eq!(fleet.sum("sloop_hints"), 0.0, "seed {}: only anti-entropy can find the differences", seed());

    let before = all(&fleet);
    let begun = now();
    fleet.start(1);
    let ready = begun.elapsed();
    let dots = |at: usize, key: &str| {
        fleet.node(at).local_versions(key).iter().map(|copy| copy["dot"].clone()).collect::<Vec<_>>()
    };
    eventually_within(TIMEOUT, "the keys are equal again", || different.iter().all(|key| dots(0, key) == dots(1, key)));
    let repaired = begun.elapsed();
    fleet.converge(1);

    let carried = all(&fleet).minus(before);
    println!("{DIFFERENT} of {keys} keys different: ready after {ready:.1?}, repaired after {repaired:.1?}");
    println!("  {} bytes in {} frames", carried.bytes, carried.frames);
    assert!(carried.bytes < REPAIR_BYTES_MAX, "seed {}: {} bytes", seed(), carried.bytes);
}
