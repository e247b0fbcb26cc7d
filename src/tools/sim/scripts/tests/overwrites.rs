//! Puts without a context through a coordinator that has missed a write, and forwarded writes that are hedged.

use super::check;

/// After these commands, replica3 lacks the acknowledged value 1.
const REPLICA3_IS_BEHIND: &str = "> cut replica3 from replica1 replica2
     > put k 1 at replica1 -> written
     > heal
     > wait 100ms
     > stored k at replica3 -> nothing";

#[test]
fn put_replaces_a_value_that_its_coordinator_missed() {
    for options in ["", "op x", "q=3", "strict"] {
        check(&format!(
            "cluster nodes=3 hints=off
             {REPLICA3_IS_BEHIND}
             > put k 2 ttl=8s {options} at replica3 -> written
             > get k at replica1 -> found 2
             > wait 10s
             > get k at replica1 -> found nothing"
        ));
    }
}

#[test]
fn sloppy_quorum_put_waits_for_a_replica() {
    check(
        "cluster nodes=5 hints=off
         > kill replica3
         > wait 3s
         > put k 1 strict at replica1 -> written
         > kill replica2
         > wait 3s
         > start replica3
         > slow replica1 to replica3 by 15ms
         > put k 2 at replica3 -> written
         > get k at replica1 -> found 2",
    );
}

#[test]
fn put_that_cannot_read_a_quorum_is_degraded_also_when_retried() {
    check(&format!(
        "cluster nodes=5 hints=off
         {}
         > pause replica1 replica2
         > put k 2 op x ms=1000 at replica3 -> 1 fallbacks, degraded
         > resume replica1 replica2
         > wait 3s
         > put k 2 op x retry strict at replica3 -> 0 fallbacks, degraded
         > get k at replica1 -> found 1|2",
        REPLICA3_IS_BEHIND.replace("put k 1", "put k 1 strict")
    ));
}

#[test]
fn put_replaces_a_missed_value_during_a_layout_change() {
    // spare1 becomes a replica while the put is reading. In the second case, a retry brings it the value 1.
    for meanwhile in ["wait 1ms", "put k 1 op x strict retry at replica1 by bob async"] {
        check(&format!(
            "cluster nodes=4 hints=off partitions=1
             > admin leave replica2 at replica1
             > cut replica3 from replica1 replica2
             > put k 1 op x strict at replica1 by bob -> written
             > heal
             > wait 100ms
             > slow replica3 to replica1 replica2 by 1500ms
             > put k 2 strict at replica3 by ann async
             > wait 5ms
             > admin commit at spare1 at once
             > wait 50ms
             > {meanwhile}
             > await ann -> 2 replicas
             > heal
             > wait 3s
             > get k at replica1 -> found 2"
        ));
    }
}

#[test]
fn fast_clock_does_not_protect_a_value() {
    check(
        "cluster nodes=3
         > clock of replica1 is 900ms ahead
         > wait 3s
         > put k 1 at replica1 at once -> written
         > put k 2 op x retry at replica2 -> written
         > get k at replica3 -> found 2",
    );
}

#[test]
fn retry_preserves_later_values() {
    check(
        "cluster nodes=3
         > put k 1 op x at replica1 -> written
         > put k 2 as-sibling at replica2 -> written
         > put k 1 op x retry at replica3 -> deduplicated
         > get k at replica1 -> found 1|2",
    );
}

#[test]
fn put_replaces_a_tombstone_that_its_coordinator_missed() {
    check(
        "cluster nodes=3 hints=off
         > put k 1 at replica1
         > cut replica3 from replica1 replica2
         > delete k at replica1 -> written
         > heal
         > wait 100ms
         > put k 2 at replica3 by ann -> written
         > put k 3 in context at replica1 by ann -> written
         > stored k at replica1 -> 3",
    );
}

#[test]
fn late_attempt_finds_its_retry_on_another_replica() {
    check(
        "cluster nodes=3 hints=off anti-entropy=30s
         > cut replica3 from replica1 replica2
         > put k old op x retry at replica1 -> written
         > heal
         > wait 100ms
         > put k new op y at replica3 by ann async
         > put k old op x at replica3 by bob async
         > await ann -> written
         > wait until quiescent
         > get k q=3 at replica1 -> found new",
    );
}

#[test]
fn late_attempt_that_is_cut_off_keeps_later_values() {
    for (write, values) in [("put k old", "old|new"), ("delete k", "new")] {
        check(&format!(
            "cluster nodes=3 r=1 hints=off
             > cut replica3 from replica1 replica2
             > {write} q=1 op x retry at replica1 -> written
             > put k new q=1 as-sibling at replica3 -> written
             > {write} q=1 op x at replica3 -> degraded
             > get k at replica3 -> found {values}"
        ));
    }
}

#[test]
fn retry_on_new_replicas_keeps_later_values() {
    check(
        "cluster nodes=6 partitions=1
         > put k 1 op x at replica1 -> written
         > put k 2 op y at replica1 by ann -> written
         > put k 3 op z at replica1 by ann -> written
         > admin leave replica1 at spare1
         > admin leave replica2 at spare1
         > admin leave replica3 at spare1
         > admin commit at spare1
         > wait 20s
         > put k 1 op x retry strict at spare1 -> degraded
         > get k q=3 at spare2 by ann -> found 1|3",
    );
}

#[test]
fn early_retry_waits_until_later_writes_are_clearly_later() {
    check(
        "cluster nodes=3
         > put k 1 op x retry at replica1 async
         > wait 24ms
         > stored k at replica1 -> nothing
         > await client -> written",
    );
}

#[test]
fn later_of_two_pipelined_puts_wins() {
    check(&format!(
        "cluster nodes=3 hints=off
         {REPLICA3_IS_BEHIND}
         > put k 2 at replica3 async
         > put k 3 at replica3 by ann async
         > await client -> written
         > await ann -> written
         > get k at replica1 -> found 3"
    ));
}

#[test]
fn hedged_forward_is_not_a_duplicate() {
    let slow = |replica| format!("> slow {replica} to spare1 by 1s");
    for [first, second] in [["replica1", "replica2"], ["replica1", "replica3"], ["replica2", "replica3"]] {
        check(&format!(
            "cluster nodes=5
             > put k 1 at replica1
             {}
             {}
             > put k 2 op x at spare1 -> written as
             > get k at replica1 -> found 2",
            slow(first),
            slow(second)
        ));
    }
}

#[test]
fn delete_waits_for_the_replicas_that_can_respond() {
    check(
        "cluster nodes=5
         > put k 1 at replica1
         > kill replica3
         > wait 5s
         > delete k q=3 at replica1 -> 2 replicas 1 fallbacks
         > get k at replica2 -> found nothing",
    );
}

#[test]
fn write_finds_the_only_two_nodes_that_respond() {
    let nodes = ["replica1", "replica2", "replica3", "spare1", "spare2", "spare3"];
    for healthy in [["replica1", "spare1"], ["replica1", "spare2"], ["replica1", "spare3"], ["spare2", "spare3"]] {
        let others = Vec::from_iter(nodes.into_iter().filter(|node| !healthy.contains(node))).join(" ");
        check(&format!("cluster nodes=6\n> pause {others}\n> put k 1 ms=2500 at {} -> written", healthy[0]));
    }
}
