//! Layout changes during faults.

use super::holds;

#[test]
fn layout_change_waits_for_a_down_member() {
    for end in ["start owner3", "order remove owner3 at owner1\n> order commit at owner1"] {
        holds(&format!(
            "cluster nodes=5
             > put k 1 at owner1
             > order weight spare1 8 at owner1
             > order commit at owner1 at once
             > kill owner3
             > wait 5s
             > step at owner1 -> write
             > put k 2 at owner1 -> written
             > get k at owner2 -> found 2
             > {end}
             > wait 5s
             > step at owner1 -> no change
             > get k at spare1 -> found 2"
        ));
    }
}

#[test]
fn removed_member_cannot_read_with_stale_layout() {
    holds(
        "cluster nodes=4
         > put k old at owner1
         > order leave owner3 at owner1
         > order commit at owner1 at once
         > wait until owner3 is at hold
         > pause the membership of owner3
         > wait 5s
         > order remove owner3 at owner1
         > order commit at owner1
         > wait 5s
         > step at owner1 -> no change
         > step at owner3 -> hold
         > cut owner2 from owner1 spare1
         > put k new at owner1 -> written
         > copy k at owner2 -> old
         > copy k at owner3 -> old
         > cut owner3 from owner1
         > get k at owner3 -> 1 of 2 required",
    );
}

#[test]
fn read_restarts_when_the_layout_changes() {
    // All replicas know of the change before the requests arrive, and refuse them. The change cannot continue while
    // spare1 is silent.
    holds(
        "cluster nodes=4
         > put k 1 at owner1
         > order weight owner2 2 at owner1
         > pause spare1
         > slow owner1 to owner2 owner3 by 1s
         > get k q=3 at owner1 async
         > heal
         > order commit at owner1 at once
         > answer to client -> found 1
         > step at owner1 -> write",
    );
}

#[test]
fn transfer_includes_a_replica_that_lost_data() {
    // Reads skip this replica. But with W 1 it may have the only copy of a write.
    holds(
        "cluster nodes=3 r=3 w=1 hints=off
         > lose the disk of owner2
         > wait 3s
         > order replace owner2 at owner1
         > join owner2 by owner1
         > wait 1s
         > clog owner2 to owner1 owner3
         > put k 1 at owner2 -> written
         > heal
         > join new1 by owner1
         > wait 1s
         > order weight new1 8 at owner1
         > copy k at owner1 -> nothing
         > copy k at owner3 -> nothing
         > order commit at owner1
         > wait 3s
         > step at owner1 -> no change
         > copy k at new1 -> 1",
    );
}
