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
