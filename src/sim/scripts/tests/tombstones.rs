//! Garbage collection of tombstones, and data that must not return after it.

use super::holds;

#[test]
fn tombstone_is_collected_only_after_grace_period() {
    holds(
        "cluster nodes=3 age=10s
         > put k 1 at owner1
         > delete k at owner2
         > wait 8s
         > copy k at owner1 -> !
         > wait 20s
         > copy k at owner1 -> nothing",
    );
}

#[test]
fn collection_survives_restarts_within_the_grace_period() {
    let restart = "> wait 8s\n> kill owner1 owner2 owner3\n> start owner1 owner2 owner3\n";
    holds(&format!(
        "cluster nodes=3 age=30s
         > put k 1 at owner1
         > delete k at owner2
         {}> copy k at owner1 -> !
         {}> copy k at owner1 -> nothing",
        restart.repeat(3),
        restart.repeat(3),
    ));
}

#[test]
fn forward_clock_jump_does_not_shorten_the_grace_period() {
    holds(
        "cluster nodes=1 n=1 r=1 w=1 age=30s
         > delete k at owner1
         > clock of owner1 is 3600s ahead
         > wait 28s
         > copy k at owner1 -> !
         > wait 30s
         > copy k at owner1 -> nothing",
    );
}

#[test]
fn tombstone_dated_in_the_future_is_collected() {
    holds(
        "cluster nodes=1 n=1 r=1 w=1 age=10s
         > clock of owner1 is 3600s ahead
         > wait 2s
         > delete k at owner1
         > clock of owner1 is 0s ahead
         > wait 9s
         > copy k at owner1 -> !
         > wait 30s
         > copy k at owner1 -> nothing",
    );
}

#[test]
fn corrected_clock_does_not_block_collection() {
    // The leader learns a future round number from its peers, who forget it when they restart.
    holds(
        "cluster nodes=3 age=2s
         > clock of owner1 is 3600s ahead
         > put k 1 at owner1
         > delete k at owner1
         > wait 60s
         > copy k at owner1 -> nothing
         > clock of owner1 is 0s ahead
         > kill owner1
         > start owner1
         > wait 1s
         > put k 2 at owner1
         > delete k at owner1
         > kill owner2 owner3
         > start owner2 owner3
         > wait 120s
         > copy k at owner1 -> nothing
         > copy k at owner2 -> nothing",
    );
}

#[test]
fn write_delayed_past_collection_is_rejected() {
    // A write from owner1 to owner3 takes 100 s. Meanwhile owner3 gets the same write through a hint, and the delete,
    // and garbage-collects both.
    holds(
        "cluster nodes=3 age=1s
         > slow owner1 to owner3 by 100s
         > put k 1 at owner1 -> written
         > heal
         > wait 5s
         > copy k at owner3 -> 1
         > delete k at owner2
         > wait 60s
         > copy k at owner1 -> nothing
         > copy k at owner2 -> nothing
         > copy k at owner3 -> nothing
         > wait 60s
         > copy k at owner3 -> nothing
         > get k q=3 at owner3 -> found nothing",
    );
}

#[test]
fn response_delayed_past_collection_resurrects_nothing() {
    holds(
        "cluster nodes=3 age=1s
         > put k 1 at owner1
         > slow owner2 to owner1 by 50s
         > get k q=3 ms=60000 at owner1 by ann async
         > wait 10ms
         > heal
         > delete k at owner3
         > wait 40s
         > answer to ann -> 2 of 3 required
         > wait 60s
         > copy k at owner1 -> nothing
         > copy k at owner2 -> nothing
         > copy k at owner3 -> nothing",
    );
}
