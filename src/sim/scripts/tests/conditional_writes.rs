//! Conditional writes: which ones are rejected, and what a precondition cannot prevent.

use super::check;

#[test]
fn precondition_is_checked_on_a_quorum() {
    check(
        "cluster nodes=3 hints=off
         > put k 1 at replica1
         > get k at replica1 by ann -> found 1
         > cut replica3 from replica1 replica2
         > put k 2 at replica1
         > heal
         > wait 100ms
         > stored k at replica3 -> 1
         > put k 3 if-unchanged at replica3 by ann -> the key has changed
         > put k 4 if-absent at replica3 by ann -> the key has a value
         > get k at replica3 by ann -> found 2
         > put k 5 if-unchanged at replica3 by ann -> written
         > delete k if-unchanged at replica3 by ann -> written
         > put k 6 if-absent at replica2 by ann -> written",
    );
}

#[test]
fn precondition_without_quorum_writes_nothing() {
    check(
        "cluster nodes=5
         > kill replica2 replica3
         > put k 1 if-absent at replica1 -> nothing was written, because too few replicas responded for a quorum: 1 of 2
         > put k 1 if-absent at spare1 -> nothing was written, because too few replicas responded
         > start replica2 replica3
         > wait until quiescent
         > stored k at replica1 -> nothing
         > pause replica2 replica3
         > put k 1 if-absent ms=300 at replica1 -> for a quorum: 1 of 2
         > resume replica2 replica3
         > wait 3s
         > stored k at replica1 -> nothing",
    );
}

#[test]
fn conditional_retry_matches_only_its_own_attempt() {
    check(
        "cluster nodes=3
         > put k 1 if-absent op x at replica1 -> written
         > put k 1 if-absent op x retry at replica2 -> deduplicated
         > put k 2 if-absent op y retry at replica2 -> An earlier attempt may have",
    );
}

#[test]
fn race_on_healthy_cluster_has_one_winner() {
    check(
        "cluster nodes=3
         > put k 1 if-absent at replica1 async
         > put k 2 if-absent at replica2 by ann async
         > await client -> written
         > await ann -> the key has a value
         > get k at replica3 -> found 1",
    );
}

/// As documented, a conditional write is not a lock.
#[test]
fn writers_may_both_succeed_during_a_partition() {
    check(
        "cluster nodes=3
         > cut replica1 from replica2
         > wait 100ms
         > delay the fsyncs of replica3 by 3s
         > put k 2 if-absent at replica2 by ann async
         > wait 1500ms
         > put k 1 if-absent at replica1 async
         > await client -> written
         > await ann -> written
         > get k at replica3 -> found 1|2",
    );
}
