//! Clusters in which only some nodes hold a key.

use super::check;

/// The holders of `k` are the three replicas and `spare1` to `spare3`.
const TWELVE_NODES: &str = "cluster nodes=12 grace=1s
    > wait until cleaned up";

#[test]
fn collection_continues_without_a_non_holder() {
    // The replicas restart, so they must know from their disks that the dead member stores nothing.
    check(&format!(
        "{TWELVE_NODES}
         > put k 1 at spare4
         > kill spare4 replica1 replica2 replica3
         > start replica1 replica2 replica3
         > wait 2s
         > delete k at spare5 -> written
         > wait until replica1 has purged k
         > put k 2 ttl=1s at spare5 -> written
         > stored k at replica1 -> 2
         > wait until replica1 has purged k
         > start spare4
         > get k q=3 at spare4 -> found nothing"
    ));
}

#[test]
fn collection_waits_for_a_dead_fallback() {
    check(&format!(
        "{TWELVE_NODES}
         > kill replica3 spare2 spare3
         > put k 1 q=3 at replica1 -> 1 fallbacks
         > stored k at spare1 -> 1
         > kill spare1
         > start replica3 spare2 spare3
         > wait 2s
         > delete k at replica1
         > wait 8s
         > stored k at replica1 -> !
         > start spare1
         > wait until quiescent
         > get k q=3 at replica3 -> found nothing"
    ));
}

#[test]
fn collection_waits_for_a_dead_former_replica() {
    // Cleanup needs all replicas, so replica3 still has the key when it dies.
    check(
        "cluster nodes=12 grace=1s partitions=1
         > wait until cleaned up
         > put k 1 at replica1
         > admin leave replica3 at replica1
         > admin commit at replica1 at once
         > wait until replica3 is at gather
         > pause the membership of replica3
         > wait 300ms
         > cut replica3 from replica2
         > resume replica3
         > wait 1s
         > wait until cleaned up
         > kill replica3
         > heal
         > stored k at replica3 -> 1
         > delete k at replica1
         > wait 8s
         > stored k at replica1 -> !
         > start replica3
         > wait until replica1 has purged k
         > stored k at replica3 -> nothing
         > get k q=3 at replica1 -> found nothing",
    );
}

#[test]
fn future_holder_cannot_resurrect_a_value() {
    // Only spare4 knows the layout in which it is a holder, so the others collect the tombstone without it.
    check(
        "cluster nodes=7 grace=1s
         > wait until cleaned up
         > cut spare4 from replica1 replica2 replica3 spare1 spare2 spare3
         > admin replicas 7 at spare4 at once
         > admin commit at spare4
         > step at spare4 -> write
         > pause the membership of spare4
         > kill replica1 replica2 replica3 spare1 spare2 spare3
         > heal
         > wait 3s
         > put k 1 q=1 at spare4
         > start replica1 replica2 replica3 spare1 spare2 spare3
         > wait 3s
         > kill spare4
         > delete k at replica1 -> written
         > wait until replica1 has purged k
         > wait 5s
         > start spare4
         > wait until quiescent
         > get k q=7 at replica1 -> found nothing",
    );
}

#[test]
fn write_needs_a_quorum_of_holders() {
    check(&format!(
        "{TWELVE_NODES}
         > kill replica1 replica2 replica3 spare1
         > wait 3s
         > put k 1 at spare4 -> 0 replicas 2 fallbacks
         > kill spare2
         > wait 3s
         > put k 2 at spare4 -> nothing was written
         > put k 3 q=1 at spare4 -> written
         > stored k at spare4 -> nothing"
    ));
}
