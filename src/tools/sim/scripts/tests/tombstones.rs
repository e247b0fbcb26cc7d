//! Garbage collection of tombstones, and data that must not return after it.

use super::check;

#[test]
fn tombstone_is_collected_only_after_grace_period() {
    check(
        "cluster nodes=3 grace=10s
         > put k 1 at replica1
         > delete k at replica2
         > wait 8s
         > stored k at replica1 -> !
         > wait 20s
         > stored k at replica1 -> nothing",
    );
}

#[test]
fn collection_survives_restarts_within_the_grace_period() {
    let restart = "> wait 8s\n> kill replica1 replica2 replica3\n> start replica1 replica2 replica3\n";
    check(&format!(
        "cluster nodes=3 grace=30s
         > put k 1 at replica1
         > delete k at replica2
         {}> stored k at replica1 -> !
         {}> stored k at replica1 -> nothing",
        restart.repeat(3),
        restart.repeat(3),
    ));
}

#[test]
fn forward_clock_jump_does_not_shorten_the_grace_period() {
    check(
        "cluster nodes=1 n=1 r=1 w=1 grace=30s
         > delete k at replica1
         > clock of replica1 is 3600s ahead
         > wait 28s
         > stored k at replica1 -> !
         > wait 30s
         > stored k at replica1 -> nothing",
    );
}

#[test]
fn tombstone_dated_in_the_future_is_collected() {
    check(
        "cluster nodes=1 n=1 r=1 w=1 grace=10s
         > clock of replica1 is 3600s ahead
         > wait 2s
         > delete k at replica1
         > clock of replica1 is 0s ahead
         > wait 9s
         > stored k at replica1 -> !
         > wait 30s
         > stored k at replica1 -> nothing",
    );
}

#[test]
fn corrected_clock_does_not_block_collection() {
    // Collection rounds are numbered by the clock. The leader learns from its peers the round number that it used while
    // its clock was ahead, and the peers forget that number when they restart.
    check(
        "cluster nodes=3 grace=2s
         > clock of replica1 is 3600s ahead
         > put k 1 at replica1
         > delete k at replica1
         > wait 60s
         > stored k at replica1 -> nothing
         > clock of replica1 is 0s ahead
         > kill replica1
         > start replica1
         > wait 1s
         > put k 2 at replica1
         > delete k at replica1
         > kill replica2 replica3
         > start replica2 replica3
         > wait 120s
         > stored k at replica1 -> nothing
         > stored k at replica2 -> nothing",
    );
}

#[test]
fn write_delayed_past_collection_is_rejected() {
    // A write from replica1 to replica3 takes 100 s. Meanwhile replica3 receives the same write through a hint, then
    // receives the delete, and garbage-collects both.
    check(
        "cluster nodes=3 grace=1s
         > slow replica1 to replica3 by 100s
         > put k 1 at replica1 -> written
         > heal
         > wait 5s
         > stored k at replica3 -> 1
         > delete k at replica2
         > wait 60s
         > stored k at replica1 -> nothing
         > stored k at replica2 -> nothing
         > stored k at replica3 -> nothing
         > wait 60s
         > stored k at replica3 -> nothing
         > get k q=3 at replica3 -> found nothing",
    );
}

#[test]
fn response_delayed_past_collection_resurrects_nothing() {
    check(
        "cluster nodes=3 grace=1s
         > put k 1 at replica1
         > slow replica2 to replica1 by 50s
         > get k q=3 ms=60000 at replica1 by ann async
         > wait 10ms
         > heal
         > delete k at replica3
         > wait 40s
         > await ann -> 2 of 3 required
         > wait 60s
         > stored k at replica1 -> nothing
         > stored k at replica2 -> nothing
         > stored k at replica3 -> nothing",
    );
}

/// The removed member finishes a write that predates the delete, and still has the value when it serves a read.
#[test]
fn removed_member_that_resumes_resurrects_nothing() {
    check(
        "cluster nodes=4 grace=2s
         > delay the fsyncs of replica3 by 2s
         > put k 1 at replica1 -> written
         > pause replica3
         > wait 5s
         > delete k at replica1
         > admin remove replica3 at replica1
         > admin commit at replica1
         > wait until replica1 has purged k
         > cut replica3 from replica1 replica2 spare1
         > resume replica3
         > wait 3s
         > stored k at replica3 -> 1
         > heal
         > get k at replica3
         > wait 10s
         > stored k at replica1 -> nothing
         > stored k at replica2 -> nothing
         > stored k at spare1 -> nothing",
    );
}
