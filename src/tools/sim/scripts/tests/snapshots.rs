//! Nodes that are reverted to a snapshot of their memory and their disk.

use super::check;

/// Reverts the proposer, which forgets the commands in `lost`, and checks that it exits after those in `then`. Its
/// membership is paused meanwhile, so that gossip cannot reveal the rollback.
fn check_proposer(lost: &str, then: &str, value: &str) {
    check(&format!(
        "cluster linearizable partitions=1
         > put =k 1 at replica1 by ann
         > wait 1s
         > pause the membership of replica1
         > snapshot
         {lost}
         > wait 20ms
         > revert replica1
         {then}
         > resume replica1
         > wait until replica1 has exited
         > get =k at replica2 -> found {value}
         > get =k at replica3 -> found {value}"
    ));
}

/// Writes that advance the proposer's counter.
fn other_writes() -> String {
    (0..8).map(|i| format!("> put =other{i} 1 at replica1 at once -> written\n")).collect()
}

#[test]
fn write_is_not_lost_behind_forgotten_ones() {
    let lost = format!("{}> put =k 2 at replica1 at once\n> put =k 3 at replica1 at once", other_writes());
    check_proposer(&lost, "> put =k 4 at replica2 -> written", "4");
}

#[test]
fn write_does_not_pass_for_a_forgotten_one() {
    check_proposer("> add =k 1 at replica1 at once", "> add =k 5 at replica2", "7");
}

#[test]
fn write_does_not_overtake_a_forgotten_one() {
    let then = format!("{}> put =k 3 if-revision at replica2 by ann -> the key has changed", other_writes());
    check_proposer("> put =k 2 at replica1 at once", &then, "2");
}

#[test]
fn lock_is_not_granted_twice() {
    let then = format!("{}> put =lock 2 if-absent at replica1\n> get =lock at replica3 -> found 1", other_writes());
    check_proposer("> put =lock 1 if-absent at replica1 at once -> written", &then, "1");
}

/// The acceptors get the proposal only through hints, repair or the prepare of the next ballot.
#[test]
fn proposal_whose_accepts_are_lost_replaces_nothing() {
    for writes in [String::new(), other_writes()] {
        for restart in ["", "> kill replica1\n> start replica1"] {
            let then = format!(
                "{writes}
                 > drop replica1 to replica2 replica3
                 > put =k 3 if-revision at replica1 by ann async
                 > wait 20ms
                 {restart}
                 > heal
                 > await ann
                 > wait 500ms
                 > get =k at replica2 -> found 2"
            );
            // Only a proposal that outranks the forgotten one matters after a restart.
            if restart.is_empty() || !writes.is_empty() {
                check_proposer("> put =k 2 at replica1 at once", &then, "2");
            }
        }
    }
}

#[test]
fn forgotten_ordinary_write_stops_the_node() {
    check_proposer("> put k 1 at replica1 at once", "> get k q=3 at replica1", "1");
}

#[test]
fn gossip_stops_a_node_without_requests() {
    check(
        "cluster linearizable
         > snapshot
         > put =k 1 at replica1
         > wait 2s
         > put =k 2 at replica1
         > wait 2s
         > revert replica2
         > wait until replica2 has exited
         > put =k 3 at replica3 -> written",
    );
}
