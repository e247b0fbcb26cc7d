//! Garbage collection of linearizable keys.

use super::check;

const COLLECTED: &str = "> stored =k at replica1 -> nothing
                         > stored =k at replica2 -> nothing
                         > stored =k at replica3 -> nothing";

#[test]
fn released_lock_is_collected() {
    check(&format!(
        "cluster linearizable nodes=3 grace=4s
         > put =k 1 at replica1 if-absent -> written
         > delete =k at replica2 if-revision -> written
         > wait 2s
         > stored =k at replica1 -> !
         > wait 8s
         {COLLECTED}
         > put =k 2 at replica3 if-absent -> written"
    ));
}

#[test]
fn abandoned_lease_is_collected() {
    check(&format!(
        "cluster linearizable nodes=3 grace=2s
         > put =k 1 at replica1 if-absent ttl=2s -> written
         > wait 12s
         {COLLECTED}"
    ));
}

#[test]
fn single_node_collects_after_a_restart() {
    check(
        "cluster linearizable nodes=1 n=1 r=1 w=1 grace=2s
         > put =k 1 at replica1 ttl=2s -> written
         > kill replica1
         > start replica1
         > wait 15s
         > stored =k at replica1 -> nothing",
    );
}

#[test]
fn tombstone_of_another_ballot_is_collected() {
    check(&format!(
        "cluster linearizable nodes=3 grace=2s
         > put =k 1 at replica1 -> written
         > kill replica1
         > delete =k at replica2 -> written
         > start replica1
         > wait 25s
         {COLLECTED}"
    ));
}

#[test]
fn expired_value_is_freed_without_all_replicas() {
    check(
        "cluster linearizable nodes=3 grace=2s
         > put =k 1 at replica1 ttl=2s -> written
         > kill replica3
         > wait 12s
         > stored =k at replica1 -> !
         > stored =k at replica2 -> !",
    );
}

#[test]
fn floor_rejects_retries_after_collection_and_crash() {
    check(&format!(
        "cluster linearizable nodes=3 grace=2s
         > add =k 5 at replica1 op 1:5 -> applied sum 5
         > delete =k at replica1 -> written
         > wait 10s
         {COLLECTED}
         > power off replica1 replica2 replica3
         > start replica1 replica2 replica3
         > wait 3s
         > kill replica1
         > add =k 5 at replica2 op 1:5 retry -> unknown whether
         > get =k at replica3 -> found nothing"
    ));
}

#[test]
fn accept_delayed_past_collection_is_rejected() {
    check(&format!(
        "cluster linearizable nodes=3 grace=1s
         > put =k 0 at replica1 -> written
         > slow replica1 to replica3 by 60s
         > put =k 1 at replica1 -> written
         > heal
         > delete =k at replica1 -> written
         > wait 50s
         {COLLECTED}
         > wait 10s
         {COLLECTED}
         > get =k at replica3 -> found nothing"
    ));
}
