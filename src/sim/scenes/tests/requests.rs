//! Replies to clients, and their latency, while nodes are down, silent or full.

use sloop_protocol::limits::MAX_REPLACED_OPERATIONS;

use super::holds;

#[test]
fn reads_stay_fast_while_one_of_three_owners_is_dead_or_paused() {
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
fn a_node_that_forwards_requests_waits_for_a_silent_owner_only_once() {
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
fn requests_do_not_wait_for_nodes_that_are_down() {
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
fn a_quorum_that_is_not_met_is_reported_by_the_deadline() {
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
fn twelve_owners_serve_quorums_of_all_sizes() {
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
fn a_strict_write_counts_owners_only() {
    holds(
        "cluster nodes=5
         > kill owner2 owner3
         > put k 1 strict at owner1 -> 0 of 2 required
         > put k 2 at owner1 -> 1 owners 1 fallbacks",
    );
}

#[test]
fn writes_succeed_on_fallbacks_alone_and_are_not_lost() {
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
fn a_fallback_waits_for_slow_owners_before_it_creates_a_version() {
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
fn a_node_that_reaches_no_owner_forwards_to_a_fallback_that_does() {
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
fn a_node_with_a_full_disk_forwards_writes_and_is_no_fallback() {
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
fn a_delete_without_a_context_replaces_what_r_owners_hold() {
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
fn a_delete_without_a_context_needs_owners() {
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
fn a_write_whose_coordinator_cannot_read_the_key_is_done_by_another_owner() {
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
fn a_node_that_was_stopped_does_not_take_new_writes_for_old_ones() {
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
fn retry_is_recognised_when_the_history_of_its_key_is_full() {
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
