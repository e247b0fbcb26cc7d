//! Reads of linearizable keys without the proposer. A name in brackets is a mutant of the Paxos model.

use super::check;

#[test]
fn paused_replica_delays_no_read_of_a_key_at_rest() {
    for (paused, reader) in [("replica1", "replica2"), ("replica3", "replica2"), ("replica1", "spare1")] {
        check(&format!(
            "cluster linearizable nodes=4
> put =k 1 at replica1 -> written
> pause {paused}
> get =k ms=150 at {reader} -> found 1"
        ));
    }
}

#[test]
fn votes_survive_a_restart() {
    check(
        "cluster linearizable
> put =k 1 at replica1 -> written
> kill replica2 replica3
> start replica2 replica3
> wait until quiescent
> pause replica1
> get =k ms=250 at replica2 -> found 1",
    );
}

/// [CopyIsVote]
#[test]
fn hinted_copy_is_not_a_vote() {
    check(
        "cluster linearizable
> kill replica3
> put =k 1 at replica1 -> written
> start replica3
> wait until quiescent
> stored =k at replica3 -> 1
> pause replica1
> get =k ms=150 at replica2 -> 1 of 2 required
> get =k at replica2 -> found 1",
    );
}

#[test]
fn reader_without_a_vote_does_not_wait_for_a_paused_acceptor() {
    check(
        "cluster linearizable
> kill replica3
> put =k 1 at replica1 -> written
> start replica3
> wait until quiescent
> pause replica2
> get =k ms=160 at replica3 -> found 1",
    );
}

#[test]
fn late_pings_do_not_fail_a_large_write() {
    check(
        "cluster linearizable rtt=20ms,20ms,20ms mbit=20
> put =k 0 at replica2 -> written
> put =k 1 kib=10000 ms=60000 at replica2 by ann async
> wait 5s
> slow replica1 to replica2 replica3 by 600ms
> await ann -> written
> stored =k at replica1 -> 1",
    );
}

#[test]
fn large_value_crosses_slow_links_only_for_writes() {
    check(
        "cluster linearizable rtt=20ms,20ms,20ms mbit=20
> put =k 1 kib=10000 ms=60000 at replica2 -> written
> get =k ms=300 at replica2 -> found 1
> touch =k ttl=300s ms=60000 at replica3 -> applied",
    );
}
