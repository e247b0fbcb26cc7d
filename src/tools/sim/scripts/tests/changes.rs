//! Layout changes during faults.

use super::check;

#[test]
fn layout_change_waits_for_a_down_member() {
    for recovery in ["start replica3", "admin remove replica3 at replica1\n> admin commit at replica1"] {
        check(&format!(
            "cluster nodes=5
             > put k 1 at replica1
             > admin weight spare1 8 at replica1
             > admin commit at replica1 at once
             > kill replica3
             > wait 5s
             > step at replica1 -> write
             > put k 2 at replica1 -> written
             > get k at replica2 -> found 2
             > {recovery}
             > wait 5s
             > step at replica1 -> no change
             > get k at spare1 -> found 2"
        ));
    }
}

#[test]
fn removed_member_cannot_read_with_stale_layout() {
    check(
        "cluster nodes=4
         > put k old at replica1
         > admin leave replica3 at replica1
         > admin commit at replica1 at once
         > wait until replica3 is at transfer
         > pause the membership of replica3
         > wait 5s
         > admin remove replica3 at replica1
         > admin commit at replica1
         > wait 5s
         > step at replica1 -> no change
         > step at replica3 -> transfer
         > cut replica2 from replica1 spare1
         > put k new at replica1 -> written
         > stored k at replica2 -> old
         > stored k at replica3 -> old
         > cut replica3 from replica1
         > get k at replica3 -> 1 of 2 required",
    );
}

#[test]
fn read_restarts_when_the_layout_changes() {
    // All replicas know of the change before the requests arrive, and reject the requests. The change cannot continue
    // while spare1 is paused.
    check(
        "cluster nodes=4
         > put k 1 at replica1
         > admin weight replica2 2 at replica1
         > pause spare1
         > slow replica1 to replica2 replica3 by 1s
         > get k q=3 at replica1 async
         > heal
         > admin commit at replica1 at once
         > await client -> found 1
         > step at replica1 -> write",
    );
}

#[test]
fn transfer_includes_a_replica_that_lost_data() {
    // Reads skip a replica that has lost data, but with W = 1 it may have the only copy of a later write.
    check(
        "cluster nodes=3 r=3 w=1 hints=off
         > lose the disk of replica2
         > wait 3s
         > admin replace replica2 at replica1
         > join replica2 by replica1
         > wait 1s
         > clog replica2 to replica1 replica3
         > put k 1 at replica2 -> written
         > heal
         > join new1 by replica1
         > wait 1s
         > admin weight new1 8 at replica1
         > stored k at replica1 -> nothing
         > stored k at replica3 -> nothing
         > admin commit at replica1
         > wait 3s
         > step at replica1 -> no change
         > stored k at new1 -> 1",
    );
}

/// The replicas that lack the write log it, so that a consumer that has read the key from them is told again.
#[test]
fn change_ends_only_once_the_old_replicas_have_a_sloppy_write() {
    check(
        "cluster nodes=4 hints=off
         > cut replica1 from replica2 replica3
         > cut spare1 from replica2 replica3
         > put k 1 at replica1 -> written
         > admin leave replica2 at replica1
         > admin commit at replica1
         > stored k at replica2 -> nothing
         > heal
         > wait until replica2 is at gather
         > pause the membership of replica2
         > wait 2s
         > stored k at replica2 -> 1
         > stored k at replica3 -> 1",
    );
}

/// The key's partition does not move, but a barrier would no longer wait for the node that had the second copy.
#[test]
fn removal_of_a_fallback_ends_only_once_the_replicas_have_its_writes() {
    check(
        "cluster nodes=4 hints=off anti-entropy=60s
         > clog replica1 to replica2 replica3
         > clog spare1 to replica2 replica3
         > put k 1 at replica1 -> written
         > kill spare1
         > wait 15s
         > admin remove spare1 at replica1
         > stored k at replica2 -> nothing
         > heal
         > admin commit at replica1 at once
         > wait until replica1 is at write
         > wait 1s
         > step at replica2 -> no change
         > stored k at replica2 -> 1
         > stored k at replica3 -> 1",
    );
}

/// Starts a transfer of `k` to new1, and stops while new1 is still writing the ingested page to its WAL.
const UNSYNCED_TRANSFER: &str = "cluster nodes=3
     > put k 1 at replica1
     > join new1 by replica1
     > wait 1s
     > admin weight new1 8 at replica1
     > delay the fsyncs of new1 by 1s
     > admin commit at replica1 at once
     > wait until new1 is at transfer
     > wait 300ms
     > stored k at new1 -> nothing
     > step at new1 -> transfer";

#[test]
fn transfer_survives_a_crash_during_ingestion() {
    check(&format!(
        "{UNSYNCED_TRANSFER}
         > kill new1
         > delay the fsyncs of new1 by 0ms
         > start new1
         > wait until quiescent
         > stored k at new1 -> 1"
    ));
}

#[test]
fn write_builds_on_an_unsynced_ingestion() {
    check(&format!(
        "{UNSYNCED_TRANSFER}
         > put k 2 as-sibling at replica1 -> written
         > delay the fsyncs of new1 by 0ms
         > wait until quiescent
         > kill new1
         > start new1
         > stored k at new1 -> 1|2"
    ));
}

/// Whichever replica remains, it was down during the write in one of the runs.
#[test]
fn fewer_replicas_keep_every_acknowledged_write() {
    for (writer, absent) in [("replica1", "replica3"), ("replica2", "replica1"), ("replica3", "replica2")] {
        check(&format!(
            "cluster hints=off
             > kill {absent}
             > put k 1 at {writer}
             > start {absent}
             > admin replicas 1 at {writer}
             > admin commit at {writer}
             > wait until quiescent
             > get k at {absent} -> found 1 R 1 of 1"
        ));
    }
}

#[test]
fn more_replicas_raise_the_default_quorums() {
    check(
        "cluster nodes=5
         > put k 1 at replica1 -> W 2
         > admin replicas 5 at spare1
         > admin commit at spare1 at once
         > wait until replica1 is at write
         > put j 2 at replica1 -> written
         > wait until quiescent
         > kill replica1 replica2
         > get k at spare1 -> found 1 R 3 of 5
         > get j at spare1 -> found 2
         > put k 3 at spare2 -> W 3",
    );
}

/// replica1 and spare1 are a majority of the new layout, so a listing has to hear from one of them.
#[test]
fn listing_overlaps_every_majority_of_the_pending_layout() {
    check(
        "cluster linearizable nodes=4
         > put =k 1 at replica1 -> written
         > admin leave replica3 at replica1
         > pause spare1
         > admin commit at replica1 at once
         > wait 3s
         > step at replica3 -> write
         > list =k at replica3 -> listed \"=k\"
         > kill replica1
         > list =k at replica3 -> 1 of 2 required
         > resume spare1
         > wait 5s
         > list =k at replica3 -> listed \"=k\"",
    );
}

#[test]
fn cancelled_change_keeps_its_writes_and_deletes_its_copies() {
    for (kind, key) in [("", "k"), ("linearizable", "=k")] {
        check(&format!(
            "cluster nodes=4 {kind}
             > put {key} 1 at replica1
             > admin leave replica3 at replica1
             > admin commit at replica1 at once
             > wait until spare1 is at transfer
             > pause the membership of spare1
             > put {key} 2 at replica1 -> written
             > stored {key} at spare1 -> 2
             > admin cancel at replica2
             > resume spare1
             > wait until spare1 has purged {key}
             > kill replica1
             > wait 3s
             > get {key} at replica3 -> found 2"
        ));
    }
}

#[test]
fn lost_partition_works_again_once_the_loss_is_accepted() {
    for (kind, key) in [("", "k"), ("linearizable", "=k")] {
        for (quorums, replicas) in [("n=1 r=1 w=1", 1), ("", 3)] {
            for way in ["> admin remove NODE at spare1\n", "> admin replace NODE at spare1\n> join NODE by spare1\n"] {
                let each = |line: &str| {
                    String::from_iter((1..=replicas).map(|i| line.replace("NODE", &format!("replica{i}"))))
                };
                check(&format!(
                    "cluster nodes=6 {quorums} {kind}
                     {}> wait 5s
                     {}> wait 3s
                     > admin commit with loss at spare1
                     > wait until quiescent
                     > put {key} 1 at spare1 -> written
                     > get {key} at spare2 -> found 1",
                    each("> lose the disk of NODE\n"),
                    each(way)
                ));
            }
        }
    }
}

#[test]
fn cleanup_keeps_the_last_copy_if_the_new_replica_is_lost() {
    check(
        "cluster nodes=2 n=1 r=1 w=1
         > put k 1 at replica1
         > admin leave replica1 at replica1
         > admin commit at replica1 at once
         > wait until replica1 is at read
         > lose the disk of spare1
         > wait 5s
         > admin replace spare1 at replica1
         > join spare1 by replica1
         > wait 30s
         > step at replica1 -> no change
         > stored k at replica1 -> 1
         > admin commit with loss at spare1
         > wait until replica1 has purged k
         > get k at spare1 -> found 1",
    );
}
