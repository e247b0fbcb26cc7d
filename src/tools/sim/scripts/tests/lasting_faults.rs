//! Requests, barriers and layout changes during a fault that does not end.

use super::check;
use super::repair::{cluster, perform};

#[test]
fn writes_succeed_while_two_dead_replicas_are_removed() {
    check(
        "cluster nodes=5
         > put a 1 at replica1
         > put b 1 at replica1
         > put c 1 at replica1
         > kill replica2 replica3
         > wait 5s
         > admin remove replica2 at replica1
         > admin remove replica3 at replica1
         > put k 2 at replica1 -> written
         > hold transfers
         > admin commit at replica1
         > wait 3s
         > put k 3 at replica1 -> written
         > put k 4 at spare1 -> written
         > put k 5 strict at replica1 -> 1 of 2 required | nothing was written
         > get k at spare2 -> 1 of 2 required
         > step at replica1 -> transfer
         > release transfers
         > wait until quiescent
         > get k at spare2 -> found 4",
    );
}

/// After the replacement only replica1 has the write, and replica3 cannot reach it.
#[test]
fn last_step_copies_through_another_replica_beside_a_cut_link() {
    check(
        "cluster nodes=4 hints=off
         > cut replica3 from replica1 spare1
         > clog replica1 to replica2
         > clog spare1 to replica2
         > put k 1 at replica1 -> written
         > kill spare1
         > wait 15s
         > admin replace spare1 at replica2
         > lose the disk of spare1
         > heal
         > cut replica1 from replica3
         > join spare1 by replica2
         > wait 1s
         > stored k at replica3 -> nothing
         > admin commit at replica2
         > wait 5s
         > step at replica3 -> no change
         > stored k at replica3 -> 1",
    );
}

#[test]
fn barriers_pass_while_a_dead_node_is_removed() {
    check(
        "cluster nodes=4 feed
         > put a 1 at replica1
         > put b 1 at replica1
         > put c 1 at replica1
         > consume the feed
         > kill replica3
         > wait 5s
         > put k 2 at replica1 -> written
         > admin remove replica3 at replica1
         > hold transfers
         > admin commit at replica1
         > put k 3 at replica2 -> written
         > pass a barrier -> passed
         > catch up -> passed
         > step at spare1 -> transfer",
    );
}

/// A barrier may bring a write to the old replicas when the new one has long finished its transfer.
#[test]
fn new_replica_has_the_later_writes_of_its_sources_before_reads_move() {
    check(
        "cluster nodes=4 r=3 w=1 hints=off
         > admin leave replica3 at replica1
         > admin commit at replica1 at once
         > wait until replica2 is at transfer
         > pause the membership of replica2
         > wait 200ms
         > clog replica1 to replica2 replica3 spare1
         > put k 1 at replica1 -> written
         > heal
         > stored k at spare1 -> nothing
         > resume replica2
         > wait until spare1 is at read
         > stored k at spare1 -> 1",
    );
}

/// The key's two replicas cannot reach each other, and after the replacement only one of them has the write.
#[test]
fn dead_node_is_replaced_beside_a_cut_link_between_two_replicas() {
    check(
        "cluster nodes=3 n=2 hints=off
         > cut replica2 from replica1 spare1
         > put k 1 at replica1 -> written
         > kill spare1
         > wait 15s
         > admin replace spare1 at replica1
         > lose the disk of spare1
         > heal
         > cut replica1 from replica2
         > join spare1 by replica1
         > wait 5s
         > stored k at replica2 -> nothing
         > admin commit at replica1
         > wait 8s
         > step at replica2 -> no change
         > stored k at replica2 -> 1",
    );
}

/// With the further cuts, only one of the three other nodes can relay between replica1 and spare1.
#[test]
fn change_with_one_replica_finishes_although_links_are_cut_after_reads_have_moved() {
    for others in ["", "spare2 spare3", "spare3 spare4"] {
        check(&format!(
            "cluster nodes=5 n=1 r=1 w=1 feed
             > put k 1 at replica1
             > consume the feed
             > admin zone replica1 a at replica1
             > admin commit at replica1 at once
             > wait until spare1 is at read
             > cut spare1 from replica1 {others}
             > wait 15s
             > step at spare1 -> no change
             > heal
             > wait 3s
             > catch up -> passed"
        ));
    }
}

/// Nodes of the previous release cannot relay, so the way out is to complete the upgrade.
#[test]
fn finalizing_an_upgrade_frees_a_change_beside_a_cut_link() {
    let restarts = ["replica1", "replica2", "replica3", "spare1"]
        .map(|node| format!("> upgrade {node}\n> kill {node}\n> start {node}\n> wait 5s\n"))
        .concat();
    check(&format!(
        "cluster nodes=4 previous
         > put k 1 at replica1
         > admin leave replica3 at replica1
         > admin commit at replica1 at once
         > wait until spare1 is at read
         > cut spare1 from replica1
         > wait 15s
         > step at spare1 -> gather
         {restarts}
         > step at spare1 -> gather
         > admin finalize at replica2
         > wait 15s
         > step at spare1 -> no change
         > get k q=3 at replica2 -> found 1"
    ));
}

/// The second write leaves a hint with a large value, which is offered before it is sent.
#[test]
fn leaving_node_hands_off_across_a_cut_link() {
    check(
        "cluster nodes=4
         > put k 1 at replica1
         > admin leave replica3 at replica1
         > admin commit at replica1 at once
         > wait until replica3 is at transfer
         > pause the membership of replica2
         > wait 300ms
         > cut replica3 from spare1
         > put k 2 kib=40 at replica3 async
         > await client -> written
         > resume replica2
         > wait until replica3 has exited
         > stored k at replica3 -> nothing
         > get k q=3 at spare1 -> found",
    );
}

#[test]
fn single_replica_leaves_across_a_cut_link() {
    check(
        "cluster nodes=3 n=1 r=1 w=1
         > put k 1 at replica1
         > admin leave replica1 at replica1
         > admin commit at replica1 at once
         > wait until replica1 is at read
         > cut replica1 from spare1
         > wait until replica1 has exited
         > get k at spare2 -> found 1",
    );
}

/// The two replicas have not heard of the change and know no fallback, so they report that their read is current.
#[test]
fn new_node_is_no_fallback_until_all_members_know_of_the_change() {
    check(
        "cluster nodes=3
         > put j 1 at replica1
         > join new1 by replica1
         > wait 5s
         > cut replica1 from replica2 replica3
         > cut new1 from replica2 replica3
         > admin commit at replica1
         > put k 1 at replica1
         > wait 3s
         > get k at replica2
         > step at replica2 -> no change
         > step at replica1 -> write",
    );
}

#[test]
fn barrier_gathers_a_fallback_across_a_cut_link() {
    check(
        "cluster nodes=4 feed hints=off
         > cut replica3 from replica1 replica2
         > cut spare1 from replica1 replica2
         > put k 1 at replica3 -> written
         > kill replica3
         > heal
         > cut spare1 from replica2
         > wait 5s
         > stored k at replica2 -> nothing
         > pass a barrier -> passed
         > stored k at replica2 -> 1",
    );
}

/// Only the single replica has logged the write, and the others have copied it without a report.
#[test]
fn feed_needs_the_log_of_a_layout_that_came_and_went() {
    for node in ["replica1", "replica2", "replica3"] {
        check(&format!(
            "cluster feed
             > consume the feed
             > admin replicas 1 at replica1
             > admin commit at replica1
             > wait until quiescent
             > put k 1 at replica1 -> written
             > admin replicas 3 at replica1
             > admin commit at replica1
             > wait until quiescent
             > kill {node}
             > wait 3s
             > catch up -> waits for {node}
             > start {node}
             > wait 3s
             > catch up -> passed
             > consume the feed
             > kill {node}
             > wait 3s
             > catch up -> passed"
        ));
    }
}

#[test]
fn catch_up_under_load_forgets_an_earlier_number_of_replicas() {
    check(
        "cluster feed
         > admin replicas 1 at replica1
         > admin commit at replica1
         > wait until quiescent
         > consume the feed
         > put k 1 at replica1 -> written
         > outrun the consumer
         > admin replicas 3 at replica1
         > admin commit at replica1
         > wait until quiescent
         > catch up -> passed
         > kill replica3
         > wait 3s
         > catch up -> passed",
    );
}

#[test]
fn new_replica_that_has_restarted_is_gathered_only_once() {
    let mut script = cluster("nodes=4 partitions=1 feed");
    perform(&mut script, "put a 1 at replica1 / admin leave replica3 at replica1 / hold transfers");
    perform(&mut script, "admin commit at replica1 / put b 1 at replica1 / kill spare1 / start spare1 / wait 3s");
    let mut has_session = |key: &str| {
        perform(&mut script, &format!("put {key} 1 at replica1"));
        let start = script.world.cluster.env.trace.lines().len();
        assert_eq!(script.perform(&["pass", "a", "barrier"]).result, "passed");
        script.world.cluster.env.trace.lines()[start..].iter().any(|line| line.contains("compare the leaves"))
    };
    assert_eq!(["c", "d"].map(&mut has_session), [true, false]);
}

#[test]
fn commit_during_a_cancellation_also_restores_the_removal_that_was_cancelled() {
    check(
        "cluster nodes=5
         > put k 1 at replica1
         > kill replica3
         > wait 5s
         > admin remove replica3 at replica1
         > hold transfers
         > admin commit at replica1
         > kill spare2
         > wait 5s
         > admin cancel at replica2
         > release transfers
         > admin remove spare2 at replica1
         > admin commit at replica1
         > wait 10s
         > step at replica1 -> no change
         > stored k at spare1 -> 1",
    );
}

#[test]
fn removal_that_is_committed_during_a_cancellation_restores_the_replicas() {
    check(
        "cluster nodes=4
         > put k 1 at replica1
         > admin leave replica3 at replica1
         > admin commit at replica1 at once
         > kill replica3
         > wait 5s
         > admin cancel at replica2
         > admin remove replica3 at replica1
         > admin commit at replica1
         > wait 5s
         > step at replica1 -> no change
         > stored k at spare1 -> 1",
    );
}

/// Leaves a write only on replica1, and starts to remove the fallback that had its second copy.
const REMOVAL_OF_THE_SECOND_COPY: &str = "cluster nodes=4 feed hints=off
     > clog replica1 to replica2 replica3
     > clog spare1 to replica2 replica3
     > put k 1 at replica1 -> written
     > kill spare1
     > wait 15s
     > admin remove spare1 at replica1
     > heal
     > admin commit at replica1 at once
     > wait until replica2 is at read";

#[test]
fn barrier_waits_until_replicas_have_made_up_for_an_abandoned_gather_step() {
    check(&format!(
        "{REMOVAL_OF_THE_SECOND_COPY}
         > fail the next write of replica2 replica3
         > wait 4s
         > step at replica1 -> no change
         > stored k at replica2 -> nothing
         > pass a barrier -> waits for
         > catch up -> waits for
         > kill replica1 replica2 replica3
         > start replica2 replica3
         > wait 3s
         > pass a barrier -> waits for replica1
         > start replica1
         > wait 4s
         > stored k at replica2 -> 1
         > stored k at replica3 -> 1
         > kill replica1
         > wait 3s
         > pass a barrier -> passed"
    ));
}

#[test]
fn replica_that_has_abandoned_the_gather_step_needs_only_one_that_has_completed_it() {
    check(&format!(
        "{REMOVAL_OF_THE_SECOND_COPY}
         > fail the next write of replica2
         > wait 4s
         > step at replica1 -> no change
         > stored k at replica2 -> nothing
         > kill replica1 replica2
         > start replica2
         > wait 3s
         > pass a barrier -> passed
         > stored k at replica2 -> 1"
    ));
}

/// A full replica gives up after its first page, which has room for only one of the values.
#[test]
fn barrier_waits_for_full_replicas_that_lack_a_write_after_a_removal() {
    check(
        "cluster nodes=4 partitions=1 feed hints=off
         > leave only the reserve of replica2 replica3
         > wait 2s
         > put j 1 kib=300 at replica1 -> written
         > put k 1 kib=300 at replica1 -> written
         > kill spare1
         > wait 5s
         > admin remove spare1 at replica1
         > admin commit at replica1
         > wait 8s
         > step at replica1 -> no change
         > pass a barrier -> waits for",
    );
}

#[test]
fn repair_that_waits_for_space_does_not_hold_up_a_change() {
    check(
        "cluster hints=off anti-entropy=1s
         > leave only the reserve of replica3
         > wait 2s
         > put k 1 at replica1 -> written
         > join new1 by replica1
         > wait 10s
         > admin commit at replica1
         > wait 10s
         > step at replica3 -> no change",
    );
}
