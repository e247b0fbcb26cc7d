//! Slow and distant links: a large value crosses them once, and background work keeps them busy.

use std::time::Duration;

use sloop_wire::types::CoreId;

use super::repair::{cluster, perform, stats, write};
use crate::cluster::PauseScope;
use crate::coverage::CoveragePoint;
use crate::run::{has_one_layout, pending_work};
use crate::scripts::interpreter::Script;

/// Links that take three seconds for a large value.
const THIN: &str = "rtt=30ms,80ms,150ms mbit=1 anti-entropy=1s";

const LARGE_BYTES: u64 = 384 * 1_024;

/// Performs the commands, and checks how many copies of a large value have crossed between regions once all is done.
fn assert_copies(script: &mut Script, commands: &str, copies: u64) {
    let before = script.world.cluster.env.bytes_between_regions;
    perform(script, commands);
    perform(script, "wait until quiescent / wait 4s");
    let bytes = script.world.cluster.env.bytes_between_regions - before;
    assert_eq!(bytes / LARGE_BYTES, copies, "{bytes} bytes");
}

fn result(script: &mut Script, command: &str) -> String {
    script.perform(&command.split(' ').collect::<Vec<_>>()).result
}

fn hints_stored(script: &Script) -> u64 {
    script.world.cluster.nodes.iter().flat_map(|node| node.stats()).map(|stats| stats.hints_stored).sum()
}

#[test]
fn large_write_crosses_each_link_once() {
    for (nodes, w) in [(3, 1), (3, 2), (6, 3)] {
        let mut script = cluster(&format!("nodes={nodes} {THIN}"));
        assert_copies(&mut script, &format!("put k 1 kib=384 q={w} ms=30000 at replica1"), 2);
        assert!(result(&mut script, "await client").starts_with("written"));
        assert_eq!(hints_stored(&script), 0);
    }
}

#[test]
fn repair_does_not_pull_a_large_value_that_has_just_arrived() {
    // Until its fsync, the value is missing from the keys that a repair session reads.
    for fsync in ["100ms", "2s", "8s"] {
        let mut script = cluster(THIN);
        perform(&mut script, &format!("delay the fsyncs of replica3 by {fsync}"));
        assert_copies(&mut script, "put k 1 kib=384 ms=30000 at replica1", 2);
    }
}

#[test]
fn large_forwarded_write_is_not_hedged() {
    let mut script = cluster(&format!("nodes=6 {THIN}"));
    assert!(result(&mut script, "put k 1 kib=384 ms=30000 at spare1").starts_with("written"));
    assert_eq!(script.world.cluster.env.coverage.hits(CoveragePoint::RequestForward), 1);
}

#[test]
fn large_write_to_paused_replica_fails_over() {
    let mut script = cluster(&format!("nodes=6 {THIN}"));
    // Only the link can tell that the replica is gone, because its failure detector still responds.
    let replica = script.node("replica2");
    script.world.cluster.pause(replica, PauseScope::Worker(CoreId(0)));
    assert!(result(&mut script, "put k 1 kib=384 q=3 ms=30000 at replica1").contains("1 fallbacks"));
}

#[test]
fn large_write_fails_over_within_a_short_deadline() {
    let mut script = cluster(&format!("nodes=6 {THIN}"));
    let replica = script.node("replica2");
    script.world.cluster.pause(replica, PauseScope::Worker(CoreId(0)));
    assert!(result(&mut script, "put k 1 kib=40 q=3 ms=1000 at replica1").contains("1 fallbacks"));
}

#[test]
fn large_write_may_use_the_clients_deadline() {
    let mut script = cluster(THIN);
    perform(&mut script, "delay the fsyncs of replica2 by 3s");
    assert!(result(&mut script, "put k 1 kib=384 q=3 ms=30000 at replica1").starts_with("written"));
}

#[test]
fn missed_large_value_is_copied_once() {
    for (hints, old) in
        [("off", "get k"), ("on", "get k"), ("off", "put k 1 kib=384 q=3"), ("on", "put k 1 kib=384 q=3")]
    {
        let mut script = cluster(&format!("hints={hints} {THIN}"));
        perform(&mut script, &format!("{old} ms=30000 at replica1 / kill replica3"));
        perform(&mut script, "put k 2 kib=384 ms=30000 at replica1 / wait 5s");
        assert_copies(&mut script, "start replica3", 1);
        assert_eq!(result(&mut script, "stored k at replica3"), "2");
    }
}

#[test]
fn hint_waits_for_a_repair_in_progress() {
    let mut script = cluster(THIN);
    perform(&mut script, "kill replica3 / put k 1 kib=384 ms=30000 at replica1 / wait 5s");
    assert_copies(&mut script, "cut replica1 from replica3 / start replica3 / wait 3s / heal", 1);
    assert!(script.world.cluster.env.coverage.hits(CoveragePoint::OfferDeclined) > 0);
}

#[test]
fn late_acknowledgement_cancels_its_hint() {
    let mut script = cluster("nodes=3");
    perform(&mut script, "slow replica1 to replica3 by 2s / put k 1 at replica1 / wait 1s");
    let coordinator = script.node("replica1");
    assert_eq!(stats(&script, coordinator).hints_pending, 1);
    script.world.run(Duration::from_secs(2));
    assert_eq!(stats(&script, coordinator).hints_pending, 0);
    perform(&mut script, "wait 5s");
    assert_eq!(script.world.cluster.env.coverage.hits(CoveragePoint::RequestMerge), 2, "the write is not sent again");
}

/// Links with a round trip of 200 ms, and the default rate for background work.
const FAR: &str = "rtt=200ms rate=67108864 r=1 w=1";

/// Returns how long the cluster takes until all replicas are equal and nothing is in flight.
fn time_to_converge(script: &mut Script) -> Duration {
    let started_at = script.world.cluster.env.now;
    script.wait(|world| has_one_layout(world) && pending_work(world).is_none());
    script.world.cluster.env.now.since(started_at)
}

#[test]
fn distant_repair_covers_many_partitions_at_once() {
    let mut script = cluster(&format!("nodes=2 n=2 partitions=256 hints=off anti-entropy=5s {FAR}"));
    script.world.cluster.kill(1, false);
    write(&mut script, 0, 0..600, 10);
    script.world.start(1);
    // One partition per round trip and node would take over 20 s.
    let time = time_to_converge(&mut script);
    assert!(time < Duration::from_secs(8), "{time:?}");
}

#[test]
fn distant_transfer_covers_many_partitions_at_once() {
    let mut script = cluster(&format!("nodes=1 n=2 partitions=512 {FAR}"));
    write(&mut script, 0, 0..1_000, 10);
    perform(&mut script, "join new1 by replica1 / wait 10s / admin commit at replica1 at once");
    script.wait(|world| !has_one_layout(world));
    // Eight partitions per round trip would take over 10 s.
    let time = time_to_converge(&mut script);
    assert!(time < Duration::from_secs(7), "{time:?}");
}

#[test]
fn hints_fill_a_distant_link() {
    let mut script = cluster(&format!("nodes=2 n=2 {FAR}"));
    script.world.cluster.kill(1, false);
    write(&mut script, 0, 0..2_000, 10);
    script.world.start(1);
    script.wait(|world| world.cluster.env.coverage.hits(CoveragePoint::HintDelivered) > 0);
    // 64 hints per round trip would take over 6 s.
    script.world.run(Duration::from_secs(3));
    assert_eq!(stats(&script, 0).hints_pending, 0);
}
