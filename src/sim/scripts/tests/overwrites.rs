//! Puts without a context through a coordinator that has missed a write, and forwarded writes that are hedged.

use super::holds;

/// After these commands, owner3 lacks the acknowledged value 1.
const OWNER3_IS_BEHIND: &str = "> cut owner3 from owner1 owner2
     > put k 1 at owner1 -> written
     > heal
     > wait 100ms
     > copy k at owner3 -> nothing";

#[test]
fn put_replaces_a_value_that_its_coordinator_missed() {
    for options in ["", "named x", "q=3", "strict"] {
        holds(&format!(
            "cluster nodes=3 hints=off
             {OWNER3_IS_BEHIND}
             > put k 2 ttl=8s {options} at owner3 -> incomplete
             > get k at owner1 -> found 2
             > wait 10s
             > get k at owner1 -> found nothing"
        ));
    }
}

#[test]
fn sloppy_quorum_put_waits_for_a_replica() {
    holds(
        "cluster nodes=5 hints=off
         > kill owner3
         > wait 3s
         > put k 1 strict at owner1 -> written
         > kill owner2
         > wait 3s
         > start owner3
         > slow owner1 to owner3 by 15ms
         > put k 2 at owner3 -> incomplete
         > get k at owner1 -> found 2",
    );
}

#[test]
fn put_replaces_a_value_reported_after_rewrite() {
    holds(
        "cluster nodes=5 hints=off
         > cut owner1 from owner2 owner3 spare1 spare2
         > cut owner2 from owner3 spare1 spare2
         > put k 1 q=1 at owner1 -> written
         > put k 2 q=1 at owner2 -> written
         > heal
         > cut owner2 from owner1 owner3
         > slow owner1 to owner3 by 100ms
         > put k 3 q=3 at owner3 async
         > wait 50ms
         > heal
         > answer to client -> 3 owners
         > get k q=3 at owner1 -> found 3",
    );
}

#[test]
fn retry_finishes_a_put_whose_coordinator_crashed() {
    holds(&format!(
        "cluster nodes=3 hints=off
         {OWNER3_IS_BEHIND}
         > slow owner1 to owner3 by 300ms
         > slow owner2 to owner3 by 300ms
         > put k 2 named x ms=50 at owner3 async
         > wait 30ms
         > kill owner3
         > copy k at owner1 -> 1|2
         > put k 2 named x retry at owner1 by ann -> written before
         > get k at owner2 by ann -> found 2"
    ));
}

#[test]
fn retry_preserves_later_values() {
    holds(
        "cluster nodes=3
         > put k 1 named x at owner1 -> written
         > put k 2 beside at owner2 -> written
         > put k 1 named x retry at owner3 -> written before
         > get k at owner1 -> found 1|2",
    );
}

#[test]
fn put_replaces_a_tombstone_that_its_coordinator_missed() {
    holds(
        "cluster nodes=3 hints=off
         > put k 1 at owner1
         > cut owner3 from owner1 owner2
         > delete k at owner1 -> written
         > heal
         > wait 100ms
         > put k 2 at owner3 by ann -> written
         > put k 3 if-unchanged at owner1 by ann -> written",
    );
}

#[test]
fn late_attempt_preserves_newer_values() {
    holds(
        "cluster nodes=3 hints=off
         > put k 1 at owner1
         > slow owner1 to owner3 by 300ms
         > slow owner2 to owner3 by 300ms
         > put k 2 named x at owner1 by ann at once -> written
         > put k 3 in context at owner1 by ann at once -> written
         > put k 4 q=1 at owner3 at once
         > put k 5 q=1 at owner3 at once
         > put k 2 named x at owner3 by bob -> written as
         > get k at owner1 -> found 2|3",
    );
}

#[test]
fn later_of_two_pipelined_puts_wins() {
    holds(&format!(
        "cluster nodes=3 hints=off
         {OWNER3_IS_BEHIND}
         > put k 2 at owner3 async
         > put k 3 at owner3 by ann async
         > answer to client -> written
         > answer to ann -> written
         > get k at owner1 -> found 3"
    ));
}

#[test]
fn hedged_forward_is_not_a_duplicate() {
    let slow = |replica| format!("> slow {replica} to spare1 by 1s");
    for [one, other] in [["owner1", "owner2"], ["owner1", "owner3"], ["owner2", "owner3"]] {
        holds(&format!(
            "cluster nodes=5
             > put k 1 at owner1
             {}
             {}
             > put k 2 named x at spare1 -> written as
             > get k at owner1 -> found 2",
            slow(one),
            slow(other)
        ));
    }
}
