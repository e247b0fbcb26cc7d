//! Commands and metrics for operators, in a cluster in which no node has all keys.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde_json::Value;

use super::clients::{self, Record};
use super::test_cluster::{Fleet, Kind};
use crate::harness::eventually;

const KEYS: u64 = 1_000;

/// Five nodes with three copies of each key.
fn five() -> Fleet {
    let fleet = Fleet::of(5, Kind::Plain, &[]);
    let addresses: Vec<SocketAddr> = (0..5).map(|at| fleet.address(at)).collect();
    Record::default().fill(&addresses, KEYS, 10);
    fleet
}

fn still_key(number: u64) -> String {
    String::from_utf8(clients::still_key(number).as_bytes().to_vec()).unwrap()
}

/// The output of a command, which must succeed.
fn stdout_of(fleet: &Fleet, at: usize, arguments: &[&str]) -> String {
    let output = fleet.sloop(at, arguments);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "slow"]
fn every_node_lists_all_keys_and_shows_the_same_versions() {
    let fleet = five();
    for at in [0, 4] {
        let keys: BTreeSet<String> = stdout_of(&fleet, at, &["keys"]).lines().map(str::to_owned).collect();
        assert_eq!(keys, (0..KEYS).map(still_key).collect());
        assert!(stdout_of(&fleet, at, &["dump"]).ends_with("{\"keys\":1000}\n"));
    }

    let key = still_key(7);
    // The write was acknowledged by two of its three replicas.
    eventually("all replicas have the key", || {
        fleet.nodes().iter().filter(|node| !node.local_versions(&key).is_empty()).count() >= 3
    });
    let versions: BTreeSet<String> = (0..5).map(|at| stdout_of(&fleet, at, &["siblings", &key])).collect();
    let clocks = fleet.nodes().into_iter().map(|node| node.get(&format!("/kv/{key}")).ok()["vectorClock"].to_string());
    let clocks: BTreeSet<String> = clocks.collect();
    assert!(versions.len() == 1 && clocks.len() == 1, "{versions:?} {clocks:?}");
    let clock: Value = serde_json::from_str(clocks.first().unwrap()).unwrap();
    assert!(clock.as_object().unwrap().keys().all(|name| name.len() == 2), "the clock has names of nodes: {clock}");
}

#[test]
#[ignore = "slow"]
fn nodes_that_are_down_raise_alarms_and_listings_have_no_gaps() {
    let mut fleet = five();
    let offsets = |fleet: &Fleet| -> Vec<Option<i64>> {
        let nodes = fleet.status(0)["nodes"].as_array().unwrap().clone();
        nodes.iter().map(|node| node["clockOffsetMs"].as_i64()).collect()
    };
    eventually("the clocks are compared", || offsets(&fleet).iter().all(Option::is_some));
    assert!(offsets(&fleet).iter().flatten().all(|offset| offset.abs() < 1_000), "{:?}", offsets(&fleet));

    fleet.kill(4);
    fleet.see(4);
    for n in 0..20 {
        fleet.node(0).put(&format!("missed/{n}"), "1");
    }
    eventually("nodes store hints", || 0.0 < fleet.sum("sloop_hints"));
    eventually("the missed writes have an age", || 1.0 < fleet.sum("sloop_out_of_sync_seconds"));
    assert_eq!(stdout_of(&fleet, 0, &["keys", "--prefix", "missed/"]).lines().count(), 20);

    fleet.kill(3);
    fleet.see(3);
    let short = fleet.sloop(0, &["keys"]);
    let error = String::from_utf8_lossy(&short.stderr);
    assert!(short.status.code() == Some(1) && error.contains("quorum not met"), "{error}");
    let cursor = error.trim_end().rsplit(' ').next().unwrap();
    let failures = |fleet: &Fleet| fleet.sum("sloop_quorum_failures_total");
    let before = failures(&fleet);
    let refused = (0..100).filter(|n| fleet.node(0).get(&format!("/kv/{}", still_key(*n))).status != 200).count();
    assert!(refused > 0, "no read was refused");
    eventually("the failures are counted", || before < failures(&fleet));

    fleet.start(3);
    let mut rest = vec![];
    eventually("the owners that are up reach each other, and list the other keys", || {
        let output = fleet.sloop(0, &["keys", "--after", cursor]);
        rest = output.stdout;
        output.status.success()
    });
    let listed = [short.stdout, rest].map(|keys| String::from_utf8(keys).unwrap()).concat();
    assert_eq!(listed.lines().count(), 1_020, "the listing continues where it was interrupted");
    assert_eq!(listed.lines().collect::<BTreeSet<_>>().len(), 1_020);
}
