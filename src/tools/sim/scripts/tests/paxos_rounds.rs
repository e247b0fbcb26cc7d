//! The rounds, failover and waiters of linearizable keys. A name in brackets is the mutant of the Paxos model whose
//! trace the script follows. Hints are off, so that only a round can bring a register to a replica.

use super::{check, run};

/// [BaseUnprepared]
#[test]
fn new_proposer_builds_on_the_highest_register() {
    check(
        "cluster linearizable hints=off
         > put =k 0 at replica1 -> written
         > cut replica1 from replica2
         > put =k 1 at replica1 -> written
         > kill replica1
         > stored =k at replica2 -> 0
         > add =k 1 at replica2 -> applied sum 2",
    );
}

/// [ReadOwnCopy]
#[test]
fn deposed_proposer_serves_no_stale_read() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1 -> written
         > slow replica2 to replica1 by 10s
         > slow replica3 to replica1 by 10s
         > put =k 2 at replica2 -> written
         > stored =k at replica1 -> 1
         > get =k ms=1000 at replica1 -> 1 of 2 required",
    );
}

/// [TimeoutKeepsBallot]
#[test]
fn read_after_a_failed_round_is_final() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1 -> written
         > drop replica1 to replica2 replica3
         > put =k 2 ms=1000 at replica1 -> 1 of 2 required
         > stored =k at replica1 -> 2
         > heal
         > wait 10ms
         > get =k at replica1 at once -> found 2
         > kill replica1
         > get =k at replica2 -> found 2",
    );
}

/// [RefusalNotRewritten]
#[test]
fn refusal_makes_the_value_behind_it_final() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1 by ann -> written
         > drop replica1 to replica2 replica3
         > put =k 2 ms=1000 at replica1 -> 1 of 2 required
         > heal
         > wait 10ms
         > put =k 3 if-revision at replica1 by ann at once -> the key has changed
         > kill replica1
         > get =k at replica2 -> found 2",
    );
}

/// [RewriteKeepsBallot]
#[test]
fn rewrite_outranks_an_unchosen_register() {
    check(
        "cluster linearizable hints=off partitions=1
         > put =k 0 at replica1 -> written
         > drop replica1 to replica2 replica3
         > put =k 1 ms=1000 at replica1 -> 1 of 2 required
         > cut replica1 from replica2 replica3
         > put =other 0 at replica2 -> written
         > wait 1s
         > drop replica2 to replica3
         > put =k 2 ms=1000 at replica2 -> 1 of 2 required
         > stored =k at replica2 -> 2
         > heal
         > cut replica2 from replica1 replica3
         > wait 1s
         > get =k at replica1 -> found 1
         > kill replica1
         > heal
         > wait 1s
         > get =k at replica2 -> found 1",
    );
}

/// [PrepareInOneLayout]
#[test]
fn read_needs_a_majority_of_both_layouts() {
    check(
        "cluster linearizable hints=off nodes=4
         > put =k 1 at replica1 -> written
         > admin leave replica3 at replica1
         > pause the membership of spare1
         > admin commit at replica1
         > step at replica1 -> write
         > get =k at replica1 -> found 1
         > slow replica1 to replica2 spare1 by 10s
         > slow replica3 to replica2 spare1 by 10s
         > get =k ms=1000 at replica1 -> 1 of 2 required",
    );
}

#[test]
fn add_applies_once_despite_a_hung_wal() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1 -> written
         > delay the fsyncs of replica1 by 60s
         > add =k 1 ms=2000 at replica3 -> applied sum 2
         > get =k ms=2000 at replica1 -> found 2",
    );
}

#[test]
fn single_node_waits_for_slow_fsyncs() {
    check(
        "cluster linearizable nodes=1 n=1 r=1 w=1
         > delay the fsyncs of replica1 by 3s
         > put =k 1 ms=10000 at replica1 -> written",
    );
}

#[test]
fn puts_need_disk_space_on_a_majority() {
    // The log accepts a few more writes before it is full.
    check(
        "cluster linearizable hints=off
         > fill the disk of replica1
         > put =k 1 at replica1
         > wait 3s
         > put =k 2 at replica1 -> written
         > get =k at replica1 -> found 2
         > stored =k at replica1 -> 1
         > fill the disk of replica2 replica3
         > put =k 3 at replica1 -> written
         > wait 3s
         > put =k 4 at replica1 -> is full",
    );
}

#[test]
fn write_without_a_majority_writes_nothing() {
    check(
        "cluster linearizable
         > kill replica2 replica3
         > wait 5s
         > put =k 1 at replica1 -> nothing was written, because too few replicas responded for a quorum: 1 of 2
         > stored =k at replica1 -> nothing",
    );
}

#[test]
fn waiters_follow_releases_and_expiries_in_order() {
    check(
        "cluster linearizable
         > put =k 1 at replica1 -> written
         > put =k 2 if-absent wait ttl=2s ms=20000 at replica3 by ann async
         > wait 1s
         > put =k 3 if-absent wait ms=20000 at replica1 by bob async
         > wait 1s
         > delete =k at replica2 -> written
         > get =k at replica2 -> found 2
         > await ann -> written
         > wait 2s
         > stored =k at replica2 -> 3
         > await bob -> written
         > put =k 4 if-absent wait ms=1000 at replica2 -> the key has a value",
    );
}

#[test]
fn waiter_survives_the_crash_of_its_proposer() {
    check(
        "cluster linearizable
         > put =k 1 at replica1 -> written
         > put =k 2 if-absent wait ms=20000 at replica3 by ann async
         > wait 1s
         > kill replica1
         > delete =k at replica2 -> written
         > stored =k at replica3 -> 2
         > await ann -> written",
    );
}

#[test]
fn retry_succeeds_although_a_replica_knows_only_its_own_wrong_clock() {
    for direction in ["behind", "ahead"] {
        check(&format!(
            "cluster linearizable partitions=1
             > kill replica1
             > clock of replica1 is 3600s {direction}
             > cut replica1 from replica2 replica3
             > start replica1
             > wait 601s
             > put =k 1 op 1:601000 at replica2 by ann -> written
             > pause the membership of replica1
             > heal
             > wait 2s
             > put =k 2 op 2:603000 retry at replica1 by bob -> written
             > put =k 1 op 1:601000 retry at replica2 by ann -> deduplicated"
        ));
    }
}

#[test]
fn results_do_not_age_when_the_cluster_time_jumps() {
    check(
        "cluster linearizable partitions=1
         > wait 601s
         > put =k 1 op 1:5 at replica1 by ann -> written
         > clock of replica1 is 3600s ahead
         > clock of replica2 is 3600s ahead
         > wait 10s
         > put =k 2 at replica1 -> written
         > put =k 1 op 1:5 retry at replica1 by ann -> deduplicated
         > wait 601s
         > put =k 3 at replica1 -> written
         > put =k 1 op 1:5 retry at replica1 by ann -> too old",
    );
}

#[test]
fn retry_of_a_waiter_keeps_its_place() {
    check(
        "cluster linearizable
         > put =k 1 at replica1 -> written
         > put =k 2 if-absent wait op 1:5 ms=20000 at replica2 by ann async
         > wait 1s
         > put =k 3 if-absent wait ms=10000 at replica1 by bob async
         > wait 1s
         > kill replica2
         > await ann
         > put =k 2 if-absent wait op 1:5 retry ms=20000 at replica3 by ann async
         > wait 1s
         > delete =k at replica1 -> written
         > await ann -> deduplicated
         > delete =k if-revision at replica1 by ann -> written
         > await bob -> written",
    );
}

#[test]
fn draining_proposer_sends_its_waiters_elsewhere() {
    check(
        "cluster linearizable
         > put =k 1 at replica1 -> written
         > put =k 2 if-absent wait ms=20000 at replica1 by ann async
         > put =k 3 if-absent wait ms=20000 at replica2 by bob async
         > wait 1s
         > drain replica1
         > await ann -> shutting down
         > stop replica1
         > delete =k at replica3 -> written
         > await bob -> written",
    );
}

#[test]
fn withdrawn_waiter_does_not_take_the_key() {
    for node in ["replica1", "replica2"] {
        check(&format!(
            "cluster linearizable
             > put =k 1 at replica1 -> written
             > put =k 2 if-absent wait ms=30000 at {node} by ann async
             > wait 1s
             > give up at {node}
             > await ann
             > wait 1s
             > delete =k at replica1
             > get =k at replica3 -> found nothing"
        ));
    }
}

#[test]
fn withdrawn_write_does_not_fail_over() {
    check(
        "cluster linearizable
         > put =k 1 at replica1 -> written
         > cut replica1 from replica2 replica3
         > put =k 2 at replica2 by ann async
         > wait 50ms
         > give up at replica2
         > await ann -> 1 of 2 required
         > get =k at replica3 -> found 1",
    );
}

#[test]
fn forwarded_write_that_was_held_up_is_not_started() {
    check(
        "cluster linearizable
         > put =k 1 at replica2 -> written
         > slow replica2 to replica1 by 1500ms
         > put =k 2 at replica2 by ann async
         > wait 50ms
         > give up at replica2
         > await ann -> 1 of 2 required
         > wait 3s
         > get =k at replica1 -> found 1",
    );
}

#[test]
fn draining_forwarder_reports_an_unknown_outcome() {
    check(
        "cluster linearizable
         > put =k 1 at replica1 -> written
         > put =k 2 if-absent wait ms=20000 at replica2 by ann async
         > wait 1s
         > drain replica2
         > await ann -> quorum not met
         > delete =k at replica1 -> written
         > get =k at replica1 -> found 2",
    );
}

/// The pause makes the forwarder see the proposer's error before it notices its own deadline.
#[test]
fn timeout_causes_no_failover() {
    let transcript = run("cluster linearizable nodes=4
> put =k 0 at replica1 -> written
> slow replica1 to replica2 by 60ms
> slow replica1 to replica3 by 60ms
> put =k 1 ms=20 at spare1 async
> wait 5ms
> pause spare1
> wait 35ms
> resume spare1
> await client -> 2 required");
    assert!(transcript.contains("replica1 -> spare1: quorum not met"), "{transcript}");
    assert!(!transcript.contains("spare1 -> replica2: forward"), "{transcript}");
}
