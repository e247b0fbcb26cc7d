//! Leases: a minority of wrong clocks never makes the value of a linearizable key expire early.

use super::check;
use super::repair::{cluster, perform, stats};

#[test]
fn resumed_node_grants_a_full_lease() {
    check(
        "cluster linearizable
         > wait 5s
         > put =k 1 at replica1 -> written
         > delete =k at replica1
         > suspend replica1
         > wait 15s
         > resume replica1
         > put =k 2 if-absent ttl=12s at replica1 -> written
         > wait 10s
         > get =k at replica2 -> found 2
         > wait 4s
         > get =k at replica2 -> found nothing",
    );
}

/// One of the three is the key's proposer. It gets the write from its own client, or from a node that forwards it.
#[test]
fn node_whose_wall_clock_has_stopped_grants_a_full_lease() {
    for write in ["put =db0/k 2 if-absent", "add =db0/k 2 as-program"] {
        for (suspended, asked) in [(1, 1), (1, 2), (2, 2), (2, 3), (3, 3), (3, 1)] {
            check(&format!(
                "cluster linearizable
                 > wait 5s
                 > put =db0/k 1 at replica1 -> written
                 > delete =db0/k at replica1
                 > suspend replica{suspended} with its wall clock
                 > wait 5s
                 > resume replica{suspended}
                 > {write} ttl=12s at replica{asked}
                 > wait 10s
                 > get =db0/k at replica2 -> found 2
                 > wait 4s
                 > get =db0/k at replica2 -> found nothing"
            ));
        }
    }
}

/// To replica1, which remembers the clock of replica3, the two faults look alike.
#[test]
fn remembered_clock_does_not_outvote_a_later_one() {
    for (fault, end) in
        [("suspend replica1 with its wall clock", "resume replica1"), ("clock of replica2 is 15s ahead", "heal")]
    {
        check(&format!(
            "cluster linearizable
             > wait 5s
             > kill replica2 replica3
             > {fault}
             > wait 15s
             > {end}
             > start replica2
             > wait 5s
             > put =k 1 ttl=30s at replica2 -> clocks disagree
             > put =k 1 at replica1 -> written
             > start replica3
             > wait 5s
             > put =k 2 ttl=30s at replica1 -> written"
        ));
    }
}

#[test]
fn resumed_node_shortens_no_ttl_of_an_ordinary_key() {
    check(
        "cluster
         > wait 5s
         > suspend replica1
         > wait 15s
         > resume replica1
         > put k 1 as-sibling ttl=12s at replica1 -> clocks disagree
         > wait 1s
         > put k 1 ttl=12s at replica1 -> written
         > wait 10s
         > get k at replica2 -> found 1",
    );
}

#[test]
fn requests_of_a_resumed_node_are_not_taken_for_late_ones() {
    for (nodes, clocks) in [(2, ""), (3, "with its wall clock"), (2, "with its wall clock")] {
        for (setting, key) in [("", "k"), ("linearizable", "=k")] {
            check(&format!(
                "cluster nodes={nodes} n=1 r=1 w=1 {setting}
                 > put {key} 1 at spare1 -> written
                 > suspend spare1 {clocks}
                 > wait 15s
                 > resume spare1
                 > wait 5s
                 > get {key} at spare1 -> found 1
                 > put {key} 2 at spare1 -> written"
            ));
        }
    }
}

/// A strict write is not rejected after so short a stop, but one that seems old would not replace a recent value.
#[test]
fn writes_of_a_briefly_frozen_node_are_not_backdated() {
    for (nodes, frozen_for) in [(3, "900ms"), (2, "4s")] {
        check(&format!(
            "cluster nodes={nodes} n=1 r=1 w=1
             > put k 1 at spare1 -> written
             > suspend spare1 with its wall clock
             > wait {frozen_for}
             > resume spare1
             > wait 5s
             > put k 2 at replica1 -> written
             > put k 3 strict at spare1 -> written
             > get k at replica1 -> found 3
             > stored k at replica1 -> 3"
        ));
    }
}

/// The two replicas are a majority of the key, and their clocks agree.
#[test]
fn two_wrong_clocks_of_five_neither_grant_nor_end_a_lease() {
    for direction in ["behind", "ahead"] {
        check(&format!(
            "cluster nodes=5 linearizable
             > put =k 1 ttl=300s at replica1 -> written
             > kill replica1 replica2
             > clock of replica1 is 600s {direction}
             > clock of replica2 is 600s {direction}
             > cut replica1 from replica3 spare1 spare2
             > cut replica2 from replica3 spare1 spare2
             > start replica1 replica2
             > wait 5s
             > get =k at replica1
             > put =k 2 ttl=300s at replica1 -> clocks disagree
             > heal
             > wait 12s
             > get =k at replica3 -> found 1"
        ));
    }
}

#[test]
fn keys_without_a_ttl_need_no_majority_of_clocks() {
    check(
        "cluster nodes=5 linearizable
         > kill replica1 replica2 replica3 spare1 spare2
         > start replica1 replica2
         > wait 5s
         > put =k 1 at replica1 -> written
         > get =k at replica2 -> found 1",
    );
}

#[test]
fn minority_grants_leases_by_the_clocks_that_it_remembers() {
    check(
        "cluster nodes=5 linearizable
         > wait 5s
         > kill replica3 spare1 spare2
         > wait 30s
         > put =k 1 ttl=8s at replica1 -> written
         > wait 9s
         > get =k at replica2 -> found nothing",
    );
}

#[test]
fn long_lease_is_extended_by_a_small_uncertainty() {
    check(
        "cluster linearizable
         > kill replica1 replica2 replica3
         > clock of replica1 is 5s behind
         > start replica1 replica2
         > wait 5s
         > put =k 1 ttl=120s at replica1 -> written
         > start replica3
         > wait 118s
         > get =k at replica2 -> found 1
         > wait 4s
         > get =k at replica2 -> found nothing",
    );
}

/// The remembered clock of the node that is down proves less and less, and a restart forgets it.
#[test]
fn clocks_within_two_seconds_refuse_no_ttl() {
    for offset in ["1200ms ahead", "1200ms behind", "1950ms ahead", "1950ms behind"] {
        for fault in ["wait 300s", "kill replica1 replica2\n> start replica1 replica2"] {
            check(&format!(
                "cluster linearizable
                 > wait 5s
                 > kill replica3
                 > clock of replica2 is {offset}
                 > {fault}
                 > wait 5s
                 > put k 1 ttl=1s at replica2 -> written
                 > put =k 1 ttl=1s at replica2 -> written
                 > wait 5s
                 > put =k 2 if-absent ttl=10s at replica1 -> written
                 > put =k 3 if-absent wait ttl=10s ms=20000 at replica2 async
                 > wait 8s
                 > get =k at replica1 by ann -> found 2
                 > await client -> written"
            ));
        }
    }
}

#[test]
fn waiter_learns_of_a_lease_from_the_future() {
    let set_clocks = |time: &str| -> String {
        (1..=3).map(|replica| format!("> clock of replica{replica} is {time} ahead\n")).collect()
    };
    check(&format!(
        "cluster linearizable
         {}> wait 5s
         > put =k 1 if-absent ttl=10s at replica1 -> written
         {}> wait 15s
         > put =k 2 if-absent wait ttl=10s at replica2 -> in the future
         > claim =k 2 ttl=10s at replica2 -> in the future
         > delete =k at replica2
         > put =k 2 if-absent ttl=10s at replica2 -> written",
        set_clocks("3600s"),
        set_clocks("0s")
    ));
}

/// Only a proposer can tell that a program sets a TTL, and each new one ends the ballot for all keys of the partition.
#[test]
fn program_that_no_clock_allows_tries_one_proposer() {
    let mut script = cluster("nodes=4 linearizable");
    perform(&mut script, "clock of replica1 is 600s ahead / clock of replica2 is 600s ahead / wait 20s");
    for node in ["replica1", "replica3", "spare1"] {
        let command = format!("add =db0/k 1 ttl=8s as-program at {node}");
        let result = script.perform(&Vec::from_iter(command.split(' '))).result;
        assert!(result.contains("clocks disagree"), "{result}");
    }
    assert_eq!((0..4).filter(|node| stats(&script, *node).paxos_rounds > 0).count(), 1);
}
