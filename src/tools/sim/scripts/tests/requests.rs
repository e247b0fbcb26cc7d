//! Replies to clients, and their latency, while nodes are down, unresponsive or out of disk space.

use sloop_replication::limits::MAX_REPLACED_OPERATIONS;
use sloop_wire::timeouts::DEFAULT_HEDGE_DELAY;

use super::repair::{cluster, perform, stats};
use super::{check, run};

#[test]
fn reads_stay_fast_with_one_replica_down() {
    check(
        "cluster nodes=3
         > put k 1 at replica1
         > kill replica2
         > get k ms=50 at replica1 -> found 1
         > get k ms=50 at replica3 -> found 1
         > start replica2
         > wait until quiescent
         > pause replica2
         # Each node waits once for replica2, and not again.
         > get k ms=200 at replica1 at once -> found 1
         > get k ms=200 at replica3 at once -> found 1
         > get k ms=15 at replica1 at once -> found 1
         > get k ms=15 at replica3 at once -> found 1
         > get k ms=15 at replica1 at once -> found 1
         > get k ms=15 at replica3 at once -> found 1",
    );
}

#[test]
fn forwarder_waits_only_once_for_unresponsive_replica() {
    check(
        "cluster nodes=4
         > put k 1 at replica1
         > pause replica1
         > get k ms=100 at spare1 at once -> found 1
         > get k ms=60 at spare1 at once -> found 1
         > get k ms=20 at spare1 at once -> found 1
         > get k ms=20 at spare1 at once -> found 1",
    );
}

#[test]
fn forwarder_notices_unresponsive_replica_despite_short_deadlines() {
    for paused in ["replica1", "replica2", "replica3"] {
        check(&format!(
            "cluster nodes=4
             > put k 1 q=3 at replica1
             > pause {paused}
             > get k q=1 ms=10 by ann at spare1 async
             > wait 100ms
             > get k q=1 ms=10 at spare1 at once -> found 1"
        ));
    }
}

#[test]
fn forwarded_write_does_not_fail_over_at_its_deadline() {
    // The coordinator's timeout reaches spare1 together with spare1's own.
    let transcript = run("cluster nodes=4
> slow replica1 to replica2 replica3 by 60ms
> slow replica2 to replica3 by 60ms
> put k 1 q=3 ms=20 at spare1 async
> wait 5ms
> pause spare1
> wait 35ms
> resume spare1
> await client");
    let forwards = transcript.lines().filter(|line| line.contains("spare1 -> ") && line.contains(": forward"));
    assert_eq!(forwards.count(), 1, "{transcript}");
}

#[test]
fn forwarded_request_is_not_hedged_at_its_deadline() {
    for (margin_ms, hedges) in [(1, 0), (5, 1)] {
        let deadline_ms = DEFAULT_HEDGE_DELAY.as_millis() + margin_ms;
        let mut script = cluster("nodes=4");
        // Successful requests fill the hedge budget.
        perform(&mut script, &["get k at spare1"; 20].join(" / "));
        perform(&mut script, &format!("pause replica1 replica2 replica3 / get k ms={deadline_ms} at spare1"));
        assert_eq!(stats(&script, script.node("spare1")).hedges, hedges);
    }
}

#[test]
fn requests_do_not_wait_for_down_nodes() {
    check(
        "cluster nodes=3
         > put k 1 at replica1
         > pause replica2 replica3
         > wait 3s
         > get k ms=10 at replica1 -> 1 of 2 required
         > get k q=1 ms=10 at replica1 -> found 1
         > put k 2 ms=10 at replica1 -> nothing was written",
    );
}

#[test]
fn missed_quorum_is_reported_by_the_deadline() {
    check(
        "cluster nodes=3
         > kill replica2 replica3
         > put k 1 at replica1 -> nothing was written
         > get k at replica1 -> 1 of 2 required
         > get k q=1 at replica1 -> found nothing
         > start replica2 replica3
         > wait until quiescent
         > pause replica2 replica3
         > put k 2 ms=300 at replica1 -> nothing was written
         > get k ms=300 at replica1 -> 1 of 2 required",
    );
}

#[test]
fn twelve_replicas_serve_all_quorum_sizes() {
    check(
        "cluster nodes=12 n=12 r=6 w=6
         > put k 1 at replica1 -> W 6
         > kill replica2
         > put k 2 q=9 at replica3 -> W 9
         > get k q=9 at replica4 -> found 2
         > get k q=12 at replica5 -> 11 of 12 required
         > put k 3 q=12 at replica5 -> 11 of 12",
    );
}

#[test]
fn strict_write_counts_only_replicas() {
    check(
        "cluster nodes=5
         > kill replica2 replica3
         > put k 1 strict at replica1 -> nothing was written
         > put k 2 at replica1 -> 1 replicas 1 fallbacks",
    );
}

#[test]
fn writes_to_fallbacks_alone_are_not_lost() {
    check(
        "cluster nodes=5
         > put k 0 at replica1
         > kill replica1 replica2 replica3
         > put k 1 at spare1 -> 2 fallbacks
         > put k 2 at spare2 -> 2 fallbacks
         > get k at spare1 -> 0 of 2 required
         > put k 3 strict at spare1 -> nothing was written
         > start replica1 replica2 replica3
         > wait until quiescent
         > get k at spare2 -> found 0|2",
    );
}

#[test]
fn fallback_waits_for_slow_replicas_before_coordinating() {
    check(
        "cluster nodes=4
         > put k 0 at replica1
         > pause replica1 replica2 replica3
         > put k 1 at spare1 async
         > wait 300ms
         > resume replica1 replica2 replica3
         > await client -> written
         > wait 3s
         > get k q=3 at replica1 -> found 1",
    );
}

#[test]
fn isolated_node_forwards_through_a_fallback() {
    check(
        "cluster nodes=5
         > clog spare1 to replica1 replica2 replica3
         > put k 1 at spare1 -> 1 fallbacks degraded
         > wait 1s
         > stored k at replica1 -> 1
         > stored k at replica2 -> 1
         > stored k at replica3 -> 1",
    );
}

#[test]
fn full_node_forwards_writes_and_rejects_hints() {
    // The log accepts a few more writes before it is full.
    check(
        "cluster nodes=5
         > fill the disk of replica1
         > put k 0 at replica1
         > wait 3s
         > put k 1 at replica1 -> written
         > get k at replica1 -> found 1
         > kill replica2 replica3
         > fill the disk of spare1
         > put k 2 at spare1
         > wait 3s
         > put k 3 at spare2 -> 1 of 2 required
         > fill the disk of spare2
         > put k 4 at spare2
         > wait 3s
         > put k 5 at spare1 -> the disk of this node is full
         > put k 6 at spare2 -> the disk of this node is full",
    );
}

#[test]
fn blind_delete_supersedes_a_read_quorum() {
    for options in ["", "op x retry"] {
        check(&format!(
            "cluster nodes=3 hints=off
             > cut replica3 from replica1 replica2
             > put k 1 at replica1
             > heal
             > wait 100ms
             > stored k at replica3 -> nothing
             > delete k {options} at replica3 -> written
             > get k at replica1 -> found nothing
             > get k at replica2 -> found nothing"
        ));
    }
}

#[test]
fn blind_delete_needs_replicas() {
    check(
        "cluster nodes=5
         > put k 1 at replica1 -> written
         > kill replica1 replica2 replica3
         > wait 3s
         > delete k at spare1 -> nothing was written
         > start replica1 replica2 replica3
         > wait 10s
         > get k at replica1 -> found 1
         > delete k at spare1 -> written
         > get k at replica1 -> found nothing",
    );
}

#[test]
fn write_fails_over_from_a_corrupt_coordinator() {
    check(
        "cluster nodes=3
         > put k 1 at replica1
         > corrupt k at replica1
         > wait 1s
         > put k 2 op x at replica1 -> written
         > put k 2 op x retry at replica1 -> deduplicated
         > put k 2 op x retry at replica2 -> deduplicated
         > get k at replica1 -> found 2
         > delete k at replica1 -> written
         > get k at replica2 -> found nothing
         # No replica can read the key.
         > corrupt k at replica2
         > corrupt k at replica3
         > corrupt k at replica1
         > wait 1s
         > put k 3 at replica1 -> is corrupt",
    );
}

#[test]
fn generated_operation_ids_are_unique_across_restarts() {
    check(
        "cluster nodes=4
         > put k 1 at replica1 -> written
         > delete k at spare1 -> written
         > put k 2 at replica1 -> written
         > stop spare1
         > start spare1
         > wait 1s
         > delete k at spare1 -> written
         > get k at replica1 -> found nothing",
    );
}

#[test]
fn retry_is_deduplicated_despite_a_full_history() {
    let retries = (2..=MAX_REPLACED_OPERATIONS + 2).map(|n| format!("> put k {n} op op{n} retry at replica1\n"));
    check(&format!(
        "cluster nodes=3 hints=off
         > kill replica3
         > put k 0 as-sibling op x at replica1 by ann -> written
         > put k 1 at replica1
         {}
         > start replica3
         > put k 0 as-sibling op x strict retry at replica3 by ann -> deduplicated",
        retries.collect::<String>().trim_end()
    ));
}

#[test]
fn replica_that_is_asked_late_gets_the_full_hedge_delay() {
    let mut script = cluster("nodes=5 n=5 r=2 w=1");
    perform(&mut script, "cut replica5 from replica1 replica2 replica3 replica4 / put k a at replica5");
    // The first response lacks the client's write, and is processed together with the hedge timer.
    perform(&mut script, "get k in context ms=1000 at replica1 async / wait 3ms / pause replica1 / wait 600ms");
    perform(&mut script, "resume replica1 / wait 1ms");
    assert_eq!(stats(&script, script.node("replica1")).hedges, 0);
}

#[test]
fn stale_read_needs_one_replica_even_if_the_key_is_on_its_disk() {
    check(
        "cluster nodes=4
         > put k 1 q=3 at replica1
         > stop replica1 replica2 replica3
         > start replica1
         > wait 10s
         > get k stale at replica1 -> found 1
         > get k stale at spare1 -> found 1
         > get k at replica1 -> 1 of 2 required",
    );
}

/// The read is ready to settle for stale data after 350 ms, but has no response yet.
#[test]
fn stale_read_takes_a_load_that_ends_just_before_the_deadline() {
    check(
        "cluster nodes=3
         > put k 1 q=3 at replica1
         > stop replica1
         > start replica1
         > wait 10s
         > delay the reads of replica1 by 370ms
         > pause replica2 replica3
         > get k stale ms=400 at replica1 -> found 1",
    );
}

#[test]
fn stale_read_of_a_distant_replica_returns_before_the_deadline() {
    check(
        "cluster nodes=6 n=2 r=2 w=2 rtt=200ms,200ms,200ms
         > put k 1 at replica1
         > wait 5s
         > pause replica2
         > get k stale ms=1000 at spare3 at once -> found 1",
    );
}
