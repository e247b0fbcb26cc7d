//! Values that expire: all nodes use the same cluster time, and garbage-collect the values together.

use super::holds;

#[test]
fn a_value_expires_on_all_nodes_at_once_with_one_clock_an_hour_off() {
    for ahead in ["3600s", "0s"] {
        holds(&format!(
            "cluster nodes=3 age=2s
             > clock of owner2 is {ahead} ahead
             > wait 12s
             > put k 1 ttl=8s at owner1 -> written
             > wait 6s
             > get k at owner1 -> found 1
             > get k at owner2 -> found 1
             > wait 3s
             > get k at owner1 -> found nothing
             > get k at owner2 -> found nothing
             > put k 2 if-absent at owner2 -> written
             > get k at owner1 -> found 2"
        ));
    }
}

#[test]
fn an_expired_value_is_collected_and_what_it_replaced_does_not_return() {
    holds(
        "cluster nodes=3 age=2s
         > put k 1 at owner1
         > get k at owner1 -> found 1
         > put k 2 ttl=1s in context at owner1
         > wait 30s
         > copy k at owner1 -> nothing
         > copy k at owner2 -> nothing
         > copy k at owner3 -> nothing
         > get k at owner3 -> found nothing",
    );
}

/// A garbage collection needs all members. But nodes free the space of expired values before.
#[test]
fn a_member_that_is_down_does_not_keep_expired_values_on_the_disks_of_the_others() {
    holds(
        "cluster nodes=3 age=2s
         > put k 1 ttl=1s at owner1
         > kill owner3
         > wait 30s
         > copy k at owner1 -> !
         > copy k at owner2 -> !
         > start owner3
         > wait until rest
         > copy k at owner3 -> nothing",
    );
}

/// The leader of a garbage collection drops its own copy last. A write that it coordinates meanwhile reads that copy.
#[test]
fn a_write_during_a_garbage_collection_does_not_bring_the_key_back() {
    holds(
        "cluster nodes=3 age=2s
         > put k 1 ttl=1s at owner1
         > wait until owner2 has forgotten k
         > delete k at owner1
         > wait 30s
         > copy k at owner1 -> nothing",
    );
}
