//! Garbage collection of linearizable keys.

use super::check;
use super::repair::{cluster, perform, stats};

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
fn expired_value_needs_neither_a_tombstone_nor_the_grace_period() {
    let mut script = cluster("linearizable nodes=3 grace=3600s");
    perform(&mut script, "put =k 1 at replica1 ttl=2s / wait 200s");
    for replica in ["replica1", "replica2", "replica3"] {
        assert_eq!(script.perform(&["stored", "=k", "at", replica]).result, "nothing");
        assert_eq!(stats(&script, script.node(replica)).paxos_rewrites, 0);
    }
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
fn dead_key_of_an_older_ballot_needs_no_rewrite() {
    for write in ["put =k 1 at replica1 / delete =k at replica1", "put =k 1 at replica1 ttl=2s"] {
        let mut script = cluster("linearizable nodes=3 grace=2s");
        perform(&mut script, &format!("{write} / kill replica1 / start replica1"));
        perform(&mut script, "wait until replica2 has purged =k");
        assert_eq!(stats(&script, script.node("replica1")).paxos_rounds, 0, "{write}");
    }
}

/// Its floor would reject all current operations on absent keys.
#[test]
fn future_operation_number_delays_collection_with_backoff() {
    let mut script = cluster("linearizable nodes=1 n=1 r=1 w=1 grace=16s");
    perform(&mut script, "delete =k at replica1 op 1:59000 / wait 64s");
    assert_eq!(script.perform(&["stored", "=k", "at", "replica1"]).result, "!");
    // Without a backoff, each of the 12 visits since the grace period would have started a round.
    let rounds = stats(&script, 0).rounds;
    assert!((1..=8).contains(&rounds), "{rounds} rounds");
    perform(&mut script, "wait until replica1 has purged =k");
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
