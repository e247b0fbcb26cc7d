//! Distance is not mistaken for failure, and data comes from the nearest replica.

use std::time::Duration;

use super::repair::{cluster, perform, stats, stores_key, write};
use crate::run::has_one_layout;

/// Three regions with two nodes each.
const FAR: &str = "nodes=6 rtt=80ms,180ms,240ms";

const NODES: [&str; 6] = ["replica1", "replica2", "replica3", "spare1", "spare2", "spare3"];

#[test]
fn distance_causes_no_hedge_fallback_or_throttling() {
    for settings in [FAR, "nodes=6 rtt=30ms,400ms,400ms"] {
        let mut script = cluster(settings);
        let full_rate = stats(&script, 0).background_rate;
        for node in NODES {
            for request in ["delete ID", "put k 2-ID as-sibling", "get k", "get k q=3"] {
                // The throttle ignores a single slow request.
                for client in ["ann", "bob"] {
                    let request = request.replace("ID", &format!("{client}-{node}"));
                    perform(&mut script, &format!("{request} at {node} by {client} async"));
                }
                perform(&mut script, "await ann / await bob");
                assert_eq!(stats(&script, script.node(node)).background_rate, full_rate, "{settings}: {request}");
            }
        }
        perform(&mut script, "wait 2s");
        for node in 0..NODES.len() {
            let stats = stats(&script, node);
            let counts = [stats.hedges, stats.writes_with_fallbacks, stats.hints_stored, stats.quorum_failures];
            assert_eq!(counts, [0; 4], "{settings}: n{node}");
        }
    }
}

#[test]
fn reads_wait_only_for_the_nearest_replicas() {
    let mut script = cluster(FAR);
    for node in NODES {
        let nearest_region = [80, 80, 180][script.node(node) % 3];
        for key in 0..4 {
            for (options, least_ms) in [("q=2", nearest_region), ("q=1", 0)] {
                let started = script.world.cluster.env.now;
                perform(&mut script, &format!("get k{key} {options} at {node} at once"));
                let took = script.world.cluster.env.now.since(started);
                // The script looks for the reply every 50 ms.
                assert!(took <= Duration::from_millis(least_ms + 50), "k{key} {options} at {node}: {took:?}");
            }
        }
    }
}

#[test]
fn joining_node_copies_from_its_own_region() {
    let mut script = cluster("nodes=3 rtt=30ms,80ms,150ms");
    write(&mut script, 0, 0..64, 8_000);
    perform(&mut script, "wait until quiescent / join new1 by replica1 / wait 3s");
    let before = script.world.cluster.env.bytes_between_regions;
    perform(&mut script, "admin commit at replica1");
    script.wait(has_one_layout);
    let copied = stats(&script, 3).transferred_bytes;
    let crossed = script.world.cluster.env.bytes_between_regions - before;
    assert!(crossed < copied / 10, "{crossed} of {copied} bytes came from other regions");
}

#[test]
fn stale_replica_is_repaired_within_its_region() {
    let keys = 64;
    let mut script = cluster("nodes=4 n=4 r=3 regions=2 rtt=80ms hints=off anti-entropy=1s");
    script.world.cluster.kill(2, false);
    write(&mut script, 0, 0..keys, 8_000);
    perform(&mut script, "wait 3s");
    let before = script.world.cluster.env.bytes_between_regions;
    script.world.start(2);
    script.wait(|world| world.cluster.env.checker.model.nodes[2].data.len() == keys);
    perform(&mut script, "wait 2s");
    assert!((0..keys).all(|n| stores_key(&script, 2, n)));
    let crossed = script.world.cluster.env.bytes_between_regions - before;
    assert!(crossed < 8_000 * keys as u64 / 4, "{crossed} bytes crossed between the regions");
}
