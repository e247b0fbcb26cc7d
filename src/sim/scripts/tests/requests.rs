//! Replies to clients, and their latency, while nodes are down, silent or full.

use sloop_protocol::limits::MAX_REPLACED_OPERATIONS;

use super::holds;

#[test]
fn reads_stay_fast_with_one_replica_down() {
    holds(
        "cluster nodes=3
         > put k 1 at owner1
         > kill owner2
         > get k ms=50 at owner1 -> found 1
         > get k ms=50 at owner3 -> found 1
         > start owner2
         > wait until rest
         > pause owner2
         # Each node waits once for owner2, and not again.
         > get k ms=200 at owner1 at once -> found 1
         > get k ms=200 at owner3 at once -> found 1
         > get k ms=15 at owner1 at once -> found 1
         > get k ms=15 at owner3 at once -> found 1
         > get k ms=15 at owner1 at once -> found 1
         > get k ms=15 at owner3 at once -> found 1",
    );
}

#[test]
fn forwarder_waits_only_once_for_unresponsive_replica() {
    holds(
        "cluster nodes=4
         > put k 1 at owner1
         > pause owner1
         > get k ms=100 at spare1 at once -> found 1
         > get k ms=60 at spare1 at once -> found 1
         > get k ms=20 at spare1 at once -> found 1
         > get k ms=20 at spare1 at once -> found 1",
    );
}

#[test]
fn requests_do_not_wait_for_down_nodes() {
    holds(
        "cluster nodes=3
         > put k 1 at owner1
         > pause owner2 owner3
         > wait 3s
         > get k ms=10 at owner1 -> 1 of 2 required
         > get k q=1 ms=10 at owner1 -> found 1
         > put k 2 ms=10 at owner1 -> 0 of 2 required",
    );
}

#[test]
fn missed_quorum_is_reported_by_the_deadline() {
    holds(
        "cluster nodes=3
         > kill owner2 owner3
         > put k 1 at owner1 -> 0 of 2 required
         > get k at owner1 -> 1 of 2 required
         > get k q=1 at owner1 -> found 1
         > start owner2 owner3
         > wait until rest
         > pause owner2 owner3
         > put k 2 ms=300 at owner1 -> 1 of 2 required
         > get k ms=300 at owner1 -> 1 of 2 required",
    );
}

#[test]
fn twelve_replicas_serve_all_quorum_sizes() {
    holds(
        "cluster nodes=12 n=12 r=6 w=6
         > put k 1 at owner1 -> W 6
         > kill owner2
         > put k 2 q=9 at owner3 -> W 9
         > get k q=9 at owner4 -> found 2
         > get k q=12 at owner5 -> 1 of 12 required
         > put k 3 q=12 at owner5 -> 0 of 12 required",
    );
}

#[test]
fn strict_write_counts_only_replicas() {
    holds(
        "cluster nodes=5
         > kill owner2 owner3
         > put k 1 strict at owner1 -> 0 of 2 required
         > put k 2 at owner1 -> 1 owners 1 fallbacks",
    );
}

#[test]
fn writes_to_fallbacks_alone_are_not_lost() {
    holds(
        "cluster nodes=5
         > put k 0 at owner1
         > kill owner1 owner2 owner3
         > put k 1 at spare1 -> 2 fallbacks
         > put k 2 at spare2 -> 2 fallbacks
         > get k at spare1 -> 0 of 2 required
         > put k 3 strict at spare1 -> 0 of 2 required
         > start owner1 owner2 owner3
         > wait until rest
         > get k at spare2 -> found 0|2",
    );
}

#[test]
fn fallback_waits_for_slow_replicas_before_coordinating() {
    holds(
        "cluster nodes=4
         > put k 0 at owner1
         > pause owner1 owner2 owner3
         > put k 1 at spare1 async
         > wait 300ms
         > resume owner1 owner2 owner3
         > answer to client -> written
         > wait 3s
         > copy k at owner1 -> 1
         > copy k at owner2 -> 1
         > copy k at owner3 -> 1",
    );
}

#[test]
fn isolated_node_forwards_through_a_fallback() {
    holds(
        "cluster nodes=5
         > clog spare1 to owner1 owner2 owner3
         > put k 1 at spare1 -> 2 owners 1 fallbacks
         > wait 1s
         > copy k at owner1 -> 1
         > copy k at owner2 -> 1
         > copy k at owner3 -> 1",
    );
}

#[test]
fn full_node_forwards_writes_and_rejects_hints() {
    // The log accepts a few more writes before it is full.
    holds(
        "cluster nodes=5
         > fill the disk of owner1
         > put k 0 at owner1
         > wait 3s
         > put k 1 at owner1 -> written
         > get k at owner1 -> found 1
         > kill owner2 owner3
         > fill the disk of spare1
         > put k 2 at spare1
         > wait 3s
         > put k 3 at spare2 -> 1 of 2 required
         > fill the disk of spare2
         > put k 4 at spare2
         > wait 3s
         > put k 5 at spare1 -> the disk of this node is full
         > put k 6 at spare2 -> the disk of this node is full",
    );
}

#[test]
fn blind_delete_supersedes_a_read_quorum() {
    for how in ["", "named x retry"] {
        holds(&format!(
            "cluster nodes=3 hints=off
             > cut owner3 from owner1 owner2
             > put k 1 at owner1
             > heal
             > wait 100ms
             > copy k at owner3 -> nothing
             > delete k {how} at owner3 -> written
             > get k at owner1 -> found nothing
             > get k at owner2 -> found nothing"
        ));
    }
}

#[test]
fn blind_delete_needs_replicas() {
    holds(
        "cluster nodes=5
         > put k 1 at owner1 -> written
         > kill owner1 owner2 owner3
         > wait 3s
         > delete k at spare1 -> quorum not met
         > start owner1 owner2 owner3
         > wait 10s
         > get k at owner1 -> found 1
         > delete k at spare1 -> written
         > get k at owner1 -> found nothing",
    );
}

#[test]
fn write_fails_over_from_a_corrupt_coordinator() {
    holds(
        "cluster nodes=3
         > put k 1 at owner1
         > damage k at owner1
         > wait 1s
         > put k 2 named x at owner1 -> written
         > put k 2 named x retry at owner1 -> written before
         > put k 2 named x retry at owner2 -> written before
         > get k at owner1 -> found 2
         > delete k at owner1 -> written
         > get k at owner2 -> found nothing
         # No owner can read the key.
         > damage k at owner2
         > damage k at owner3
         > damage k at owner1
         > wait 1s
         > put k 3 at owner1 -> a block is damaged",
    );
}

#[test]
fn generated_operation_ids_are_unique_across_restarts() {
    holds(
        "cluster nodes=4
         > put k 1 at owner1 -> written
         > delete k at spare1 -> written
         > put k 2 at owner1 -> written
         > stop spare1
         > start spare1
         > wait 1s
         > delete k at spare1 -> written
         > get k at owner1 -> found nothing",
    );
}

#[test]
fn retry_is_deduplicated_despite_a_full_history() {
    let retries = (2..=MAX_REPLACED_OPERATIONS + 2).map(|n| format!("> put k {n} named op{n} retry at owner1\n"));
    holds(&format!(
        "cluster nodes=3 hints=off
         > kill owner3
         > put k 0 beside named x at owner1 by ann -> written
         > put k 1 at owner1
         {}
         > start owner3
         > put k 0 beside named x strict retry at owner3 by ann -> written before",
        retries.collect::<String>().trim_end()
    ));
}
