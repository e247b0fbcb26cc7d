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
             > put k 2 ttl=8s {options} at replica3 -> incomplete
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
         > put k 2 at replica3 -> incomplete
         > get k at replica1 -> found 2",
    );
}

#[test]
fn put_replaces_a_value_reported_after_rewrite() {
    check(
        "cluster nodes=5 hints=off
         > cut replica1 from replica2 replica3 spare1 spare2
         > cut replica2 from replica3 spare1 spare2
         > put k 1 q=1 at replica1 -> written
         > put k 2 q=1 at replica2 -> written
         > heal
         > cut replica2 from replica1 replica3
         > slow replica1 to replica3 by 100ms
         > put k 3 q=3 at replica3 async
         > wait 50ms
         > heal
         > await client -> 3 replicas
         > get k q=3 at replica1 -> found 3",
    );
}

#[test]
fn put_asks_a_new_replica_again_after_its_transfer() {
    // spare1 acknowledges the put before it has received the value 1, and then completes the quorum of the new layout.
    // In the second case, a retry brings that value to the coordinator before the second round.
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
fn retry_finishes_a_put_whose_coordinator_crashed() {
    check(&format!(
        "cluster nodes=3 hints=off
         {REPLICA3_IS_BEHIND}
         > slow replica1 to replica3 by 300ms
         > slow replica2 to replica3 by 300ms
         > put k 2 op x ms=50 at replica3 async
         > wait 30ms
         > kill replica3
         > stored k at replica1 -> 1|2
         > put k 2 op x retry at replica1 by ann -> deduplicated
         > get k at replica2 by ann -> found 2"
    ));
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
fn late_attempt_preserves_newer_values() {
    check(
        "cluster nodes=3 hints=off
         > put k 1 at replica1
         > slow replica1 to replica3 by 300ms
         > slow replica2 to replica3 by 300ms
         > put k 2 op x at replica1 by ann at once -> written
         > put k 3 in context at replica1 by ann at once -> written
         > put k 4 q=1 at replica3 at once
         > put k 5 q=1 at replica3 at once
         > put k 2 op x at replica3 by bob -> written as
         > get k at replica1 -> found 2|3",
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
