//! A write crosses to each other region once, and does not depend on the replica that passes it on there.

use std::time::Duration;

use super::repair::{self, perform, stats};
use crate::scripts::interpreter::Script;

/// Two regions with three replicas each.
const TWO_REGIONS: &str = "nodes=6 n=6 r=4 w=4 regions=2 rtt=80ms";

/// Forms a cluster whose client has a context of the key.
fn cluster(settings: &str) -> Script {
    let mut script = repair::cluster(settings);
    perform(&mut script, "get k at replica1");
    script
}

/// Returns the replicas outside the region of `replica1`, which coordinates all writes here.
fn remote_replicas(script: &Script) -> Vec<String> {
    let regions = script.world.cluster.env.config.regions.expect("the cluster has regions");
    let region_of = |name: &str| regions.region_of(script.node(name));
    (2..=6).map(|i| format!("replica{i}")).filter(|name| region_of(name) != region_of("replica1")).collect()
}

/// Performs a put that must succeed, and returns its latency. It has a context, and so does not read first.
fn put(script: &mut Script, arguments: &str) -> Duration {
    let started_at = script.world.cluster.env.now;
    let command = format!("put k {arguments} in context at replica1 at once");
    let result = script.perform(&command.split(' ').collect::<Vec<_>>()).result;
    assert!(result.starts_with("written"), "{command}: {result}");
    script.world.cluster.env.now.since(started_at)
}

/// Puts a value of `kib` KiB, and checks that `copies` and a little overhead have crossed between regions afterwards.
fn assert_copies(script: &mut Script, kib: u64, w: &str, copies: u64) {
    let before = script.world.cluster.env.bytes_between_regions;
    put(script, &format!("{kib}-{w} kib={kib} q={w} ms=30000"));
    perform(script, "wait until quiescent / wait 2s");
    let percent = (script.world.cluster.env.bytes_between_regions - before) * 100 / (kib * 1_024 * copies);
    assert!((100..=130).contains(&percent), "{percent}% of {copies} copies of {kib} KiB with W = {w}");
}

#[test]
fn write_crosses_to_each_region_once() {
    for (settings, copies) in [(TWO_REGIONS, 1), ("nodes=6 n=6 r=4 w=4 rtt=80ms,180ms,240ms", 2)] {
        let mut script = cluster(settings);
        for w in ["1", "2", "3", "4", "5", "6", "local"] {
            assert_copies(&mut script, 1, w, copies);
        }
        assert_eq!(stats(&script, script.node("replica1")).hints_stored, 0);
    }
}

#[test]
fn repair_leaves_a_write_in_transit_alone() {
    // The value takes three seconds, during which the replicas compare their trees several times.
    let mut script = cluster(&format!("{TWO_REGIONS} mbit=1 anti-entropy=1s"));
    for w in ["1", "4", "6", "local"] {
        assert_copies(&mut script, 384, w, 1);
    }
}

#[test]
fn slow_replica_gets_a_large_value_once() {
    for index in 0..3 {
        let mut script = cluster(TWO_REGIONS);
        let slow = remote_replicas(&script).remove(index);
        perform(&mut script, &format!("delay the fsyncs of {slow} by 400ms"));
        assert_copies(&mut script, 64, "6", 1);
    }
}

#[test]
fn faulty_replica_does_not_hold_up_its_region() {
    let faults = ["kill X", "pause X", "delay the fsyncs of X by 1s", "slow replica1 to X by 1s", "cut X from Y Z"];
    for (fault, index) in faults.into_iter().flat_map(|fault| (0..3).map(move |index| (fault, index))) {
        let mut script = cluster(TWO_REGIONS);
        let mut remote = remote_replicas(&script);
        remote.rotate_left(index);
        let fault = fault.replace('X', &remote[0]).replace('Y', &remote[1]).replace('Z', &remote[2]);
        perform(&mut script, &fault);
        for value in 1..=3 {
            let latency = put(&mut script, &format!("{value} q=5"));
            // Noticing an unresponsive gateway takes 200 ms, and bypassing it another round trip.
            assert!(latency < Duration::from_millis(320), "{fault}: put {value} takes {latency:?}");
        }
    }
}

#[test]
fn gateway_does_not_wait_for_a_replica_that_is_always_slow() {
    for index in 0..3 {
        let mut script = cluster(TWO_REGIONS);
        let mut remote = remote_replicas(&script);
        let slow = remote.remove(index);
        // After enough slow probes, the replica looks like a distant one.
        perform(&mut script, &format!("slow {} to {slow} by 200ms / slow {} to {slow} by 200ms", remote[0], remote[1]));
        perform(&mut script, "wait 60s");
        let latency = put(&mut script, "1 q=5");
        // If the slow replica is the gateway, the others need a second round trip.
        assert!(latency < Duration::from_millis(250), "with {slow} slow, the put takes {latency:?}");
    }
}

#[test]
fn large_write_bypasses_a_paused_gateway() {
    for index in 0..3 {
        let mut script = cluster(TWO_REGIONS);
        let paused = remote_replicas(&script).remove(index);
        perform(&mut script, &format!("pause {paused}"));
        let latency = put(&mut script, "1 kib=64 q=5 ms=1000");
        assert!(latency < Duration::from_millis(800), "with {paused} paused, the put takes {latency:?}");
    }
}

#[test]
fn acknowledged_write_bypasses_a_paused_gateway() {
    for index in 0..3 {
        let mut script = cluster(&format!("{TWO_REGIONS} hints=off"));
        let mut remote = remote_replicas(&script);
        perform(&mut script, &format!("pause {}", remote.remove(index)));
        put(&mut script, "1 q=1");
        perform(&mut script, "wait 600ms");
        for replica in &remote {
            assert_eq!(script.perform(&["stored", "k", "at", replica]).result, "1");
        }
    }
}

#[test]
fn only_the_missing_replica_gets_a_hint() {
    for index in 0..3 {
        let mut script = cluster(TWO_REGIONS);
        let missing = remote_replicas(&script).remove(index);
        perform(&mut script, &format!("kill {missing} / put k 1 at replica1 / wait 1s"));
        assert_eq!(stats(&script, script.node("replica1")).hints_stored, 1);
        perform(&mut script, &format!("start {missing} / wait until quiescent"));
        assert_eq!(script.perform(&["stored", "k", "at", &missing]).result, "1");
    }
}
