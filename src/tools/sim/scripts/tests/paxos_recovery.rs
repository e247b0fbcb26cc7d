//! Linearizable keys through restarts, damage and layout changes. A name in brackets is the mutant of the Paxos model
//! whose trace the script follows. Hints are off, so that only recovery can bring a register to a replica.
//!
//! Peers reject an image that is older than the node's last gossip, so the scripts pause the node's membership first.

use super::check;
use super::repair::{cluster, perform};

/// [NoRecovery]
#[test]
fn old_image_recovers_its_accepts() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1
         > pause the membership of replica2
         > take an image of replica2
         > cut replica1 from replica3
         > put =k 2 at replica1 at once -> written
         > restore replica2
         > heal
         > start replica2
         > wait 1s
         > stored =k at replica3 -> 1
         > kill replica1
         > get =k at replica2 -> found 2",
    );
}

/// [RecoveryWithoutPromise]
#[test]
fn old_image_recovers_its_promise() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1 by ann
         > cut replica1 from replica2 replica3
         > pause the membership of replica2
         > take an image of replica2
         > put =k 2 at replica2 at once -> written
         > restore replica2
         > heal
         > cut replica1 from replica3
         > start replica2
         > wait 1s
         > put =k 3 if-revision at replica1 by ann -> the key has changed
         > get =k at replica1 -> found 2",
    );
}

/// [RecoveryWithoutBarrier]
#[test]
fn recovery_waits_for_the_fsync_of_a_proposer() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1
         > pause the membership of replica2
         > take an image of replica2
         > cut replica1 from replica3
         > delay the fsyncs of replica1 by 200ms
         > put =k 2 at replica1 async
         > wait 20ms
         > stored =k at replica2 -> 2
         > restore replica2
         > start replica2
         > await client -> written
         > wait 1s
         > kill replica1
         > get =k at replica2 -> found 2",
    );
}

#[test]
fn restart_does_not_wait_for_a_down_replica() {
    for fault in ["kill replica1\n> wait 5s", "kill replica1", "pause replica1"] {
        check(&format!(
            "cluster linearizable hints=off
             > put =k 1 at replica1
             > {fault}
             > kill replica2
             > start replica2
             > wait 3s
             > put =k 2 at replica2 -> written"
        ));
    }
}

#[test]
fn whole_cluster_votes_again_after_a_power_loss() {
    for (settings, nodes) in [
        ("nodes=1 n=1 r=1 w=1", "replica1"),
        ("nodes=2 n=2", "replica1 replica2"),
        ("nodes=3", "replica1 replica2 replica3"),
    ] {
        check(&format!(
            "cluster linearizable hints=off {settings}
             > put =k 1 at replica1
             > power off {nodes}
             > start {nodes}
             > wait 1s
             > add =k 1 at replica1 -> applied sum 2"
        ));
    }
}

#[test]
fn damaged_replica_waits_for_all_others() {
    check(
        "cluster linearizable hints=off
         > cut replica1 from replica3
         > put =k 1 at replica1 -> written
         > kill replica1
         > heal
         > corrupt =k at replica2
         > wait 1s
         > get =k at replica2
         > accept the loss at replica2
         > wait 10s
         > stored =k at replica2 -> nothing
         > kill replica2
         > start replica2
         > wait 5s
         > get =k at replica3 -> of 2 required
         > start replica1
         > wait 5s
         > kill replica1
         > get =k at replica3 -> found 1",
    );
}

/// The third replica has missed the write, so continuing would report that the key does not exist.
#[test]
fn damaged_majority_fails_even_after_restarts() {
    check(
        "cluster linearizable hints=off
         > cut replica3 from replica1 replica2
         > put =k 1 at replica1 -> written
         > corrupt =k at replica1
         > corrupt =k at replica2
         > wait 1s
         > get =k at replica1
         > get =k at replica2
         > wait 5s
         > heal
         > wait 20s
         > stored =k at replica1 -> 1
         > stored =k at replica3 -> nothing
         > get =k at replica3 -> is corrupt
         > kill replica1 replica2 replica3
         > start replica1 replica2 replica3
         > wait 20s
         > get =k at replica3 -> is corrupt
         > fix the disk of replica1
         > wait until quiescent
         > get =k at replica3 -> found 1",
    );
}

#[test]
fn damaged_majority_blocks_only_linearizable_keys_until_accepted() {
    check(
        "cluster linearizable hints=off partitions=1
         > put =k 1 at replica1 -> written
         > put k 1 at replica1 -> written
         > cut replica3 from replica1 replica2
         > corrupt =k at replica1
         > corrupt =k at replica2
         > wait 1s
         > get =k at replica1
         > get =k at replica2
         > accept the loss at replica1
         > accept the loss at replica2
         > wait 5s
         # A restart forgets the approval.
         > kill replica1 replica2
         > start replica1 replica2
         > heal
         > wait 20s
         > get =k at replica3 -> of 2 required
         > kill replica2
         > get k at replica1 -> found 1
         > start replica2
         > accept the loss at replica1
         > wait 5s
         > get =k at replica3 -> found 1
         > wait until quiescent",
    );
}

#[test]
fn last_copies_are_kept_while_they_are_unreadable() {
    check(
        "cluster hints=off
         > cut replica3 from replica1 replica2
         > put k 1 strict at replica1 -> written
         > corrupt k at replica1
         > corrupt k at replica2
         > heal
         > wait 30s
         > fix the disk of replica2
         > wait until quiescent
         > stored k at replica1 -> 1
         > stored k at replica3 -> 1",
    );
}

#[test]
fn replacement_waits_for_a_corrupt_last_copy() {
    check(
        "cluster hints=off
         > cut replica3 from replica1 replica2
         > put k 1 strict at replica1 -> written
         > lose the disk of replica2
         > corrupt k at replica1
         > heal
         > wait 5s
         > admin replace replica2 at replica3
         > join replica2 by replica3
         > wait 1s
         > admin commit at replica3
         > wait 30s
         > step at replica2 -> transfer
         > fix the disk of replica1
         > wait until quiescent
         > stored k at replica2 -> 1",
    );
}

/// The new disk and the intact replica would form a majority that need not have seen the last write.
#[test]
fn transfer_waits_if_corruption_completes_a_lost_majority() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1 -> written
         > lose the disk of replica2
         > corrupt =k at replica1
         > wait 1s
         > get =k at replica1
         > wait 5s
         > admin replace replica2 at replica3
         > join replica2 by replica3
         > wait 1s
         > admin commit at replica3
         > wait 30s
         > step at replica2 -> transfer
         # The error depends on whether replica1 is between two attempts at a rebuild.
         > get =k at replica3 -> of 2 required | a block is corrupt
         > accept the loss at replica1
         > wait until quiescent
         > get =k at replica2 -> found 1",
    );
}

#[test]
fn recovery_copies_all_pages_before_it_ends() {
    let mut script = cluster("linearizable hints=off partitions=1");
    perform(&mut script, "kill replica3");
    for n in 0..40 {
        perform(&mut script, &format!("put =k{n} {n} kib=16 at replica1 at once"));
    }
    perform(&mut script, "start replica3");
    let node = script.node("replica3");
    script.wait(|world| world.cluster.nodes[node].stats().any(|stats| stats.partitions_recovering == 1));
    script.wait(|world| world.cluster.nodes[node].stats().all(|stats| stats.partitions_recovering == 0));
    assert_eq!(script.world.cluster.env.checker.model.nodes[node].data.len(), 40);
}

/// [NewDiskVotes]
#[test]
fn new_disk_votes_only_after_its_transfer() {
    check(
        "cluster linearizable hints=off
         > cut replica1 from replica2
         > put =k 1 at replica1 -> written
         > lose the disk of replica3
         > heal
         > wait 5s
         > admin replace replica3 at replica1
         > join replica3 by replica1
         > wait 1s
         > cut replica1 from replica2 replica3
         > put =k 2 if-absent at replica2 -> 1 of 2 required
         > heal
         > wait 5s
         > admin commit at replica1
         > wait until quiescent
         > kill replica1
         > get =k at replica2 -> found 1",
    );
}

/// [TransferWithoutFloor]
#[test]
fn transfer_copies_the_floor_of_an_empty_partition() {
    check(
        "cluster linearizable hints=off grace=3s
         > put =k 1 at replica1 op 1:5 -> written
         > delete =k at replica1
         > wait until replica1 has purged =k
         > wait until quiescent
         > lose the disk of replica1
         > wait 5s
         > admin replace replica1 at replica2
         > join replica1 by replica2
         > wait 1s
         > admin commit at replica2
         > wait until quiescent
         > put =k 1 at replica1 op 1:5 retry -> unknown whether this operation was applied
         > get =k at replica1 -> found nothing",
    );
}

/// [OneSource], for replicas that stay: the only replica of the new layout has missed the write.
#[test]
fn registers_survive_changes_of_the_replication_factor() {
    for lagging in ["replica1", "replica2", "replica3"] {
        let others = "replica1 replica2 replica3".replace(lagging, "");
        let proposer = others.split_whitespace().next().unwrap();
        check(&format!(
            "cluster linearizable hints=off
             > cut {lagging} from {others}
             > wait 5s
             > put =k 1 at {proposer} -> written
             > heal
             > wait 5s
             > admin replicas 1 at replica1
             > admin commit at replica1
             > wait until quiescent
             > add =k 1 at replica1 -> applied sum 2
             > kill replica2 replica3
             > start replica2 replica3
             > wait 5s
             > admin replicas 3 at replica1
             > admin commit at replica1 at once
             > add =k 1 at replica2 -> applied sum 3
             > wait until quiescent
             > kill {lagging}
             > get =k at {proposer} -> found 3"
        ));
    }
}

/// [RecoveryFromReadLayout]
#[test]
fn new_replica_recovers_during_a_layout_change() {
    check(
        "cluster linearizable hints=off nodes=4
         > put =k 1 at replica1
         > admin leave replica1 at replica1
         > admin commit at replica1 at once
         > wait until spare1 is at read
         > pause the membership of spare1
         > take an image of spare1
         > cut replica3 from replica1 replica2 spare1
         > put =k 2 at replica2 at once -> written
         > restore spare1
         > heal
         > start spare1
         > wait 2s
         > kill replica2
         > get =k at spare1 -> found 2",
    );
}

#[test]
fn operator_replaces_a_lost_majority() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1
         > lose the disk of replica1
         > lose the disk of replica2
         > wait 10s
         > admin replace replica1 at replica3
         > admin replace replica2 at replica3
         > join replica1 by replica3
         > join replica2 by replica3
         > wait 2s
         > get =k at replica3 -> of 2 required
         > admin commit at replica3
         > wait until quiescent
         > add =k 1 at replica1 -> applied sum 2",
    );
}

#[test]
fn proposer_catches_up_on_other_keys() {
    check(
        "cluster linearizable hints=off partitions=1
         > cut replica1 from replica2
         > put =k 1 at replica1 -> written
         > kill replica1
         > heal
         > stored =k at replica2 -> nothing
         > put =other 1 at replica2 -> written
         > stored =k at replica2 -> 1
         > add =k 1 at replica2 -> applied sum 2",
    );
}
