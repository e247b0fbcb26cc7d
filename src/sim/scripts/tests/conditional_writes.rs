//! Conditional writes: which ones are rejected, and what a precondition cannot prevent.

use super::holds;

#[test]
fn precondition_is_checked_on_a_quorum() {
    holds(
        "cluster nodes=3 hints=off
         > put k 1 at owner1
         > get k at owner1 by ann -> found 1
         > cut owner3 from owner1 owner2
         > put k 2 at owner1
         > heal
         > wait 100ms
         > copy k at owner3 -> 1
         > put k 3 if-unchanged at owner3 by ann -> the key has changed
         > put k 4 if-absent at owner3 by ann -> the key has a value
         > get k at owner3 by ann -> found 2
         > put k 5 if-unchanged at owner3 by ann -> written
         > delete k if-unchanged at owner3 by ann -> written
         > put k 6 if-absent at owner2 by ann -> written",
    );
}

#[test]
fn precondition_without_quorum_writes_nothing() {
    holds(
        "cluster nodes=5
         > kill owner2 owner3
         > put k 1 if-absent at owner1 -> the guard needs the answers of 2 owners, and 0 responded
         > put k 1 if-absent at spare1 -> the guard needs the answers of 2 owners
         > start owner2 owner3
         > wait until rest
         > copy k at owner1 -> nothing
         > pause owner2 owner3
         > put k 1 if-absent ms=300 at owner1 -> 1 responded
         > resume owner2 owner3
         > wait 3s
         > copy k at owner1 -> nothing",
    );
}

#[test]
fn conditional_retry_matches_only_its_own_attempt() {
    holds(
        "cluster nodes=3
         > put k 1 if-absent named x at owner1 -> written
         > put k 1 if-absent named x retry at owner2 -> written before
         > put k 2 if-absent named y retry at owner2 -> An earlier try may have",
    );
}

/// As documented, a conditional write is not a lock.
#[test]
fn concurrent_writers_may_both_succeed() {
    holds(
        "cluster nodes=3
         > put k 1 if-absent at owner1 async
         > put k 2 if-absent at owner2 by ann async
         > answer to client -> written
         > answer to ann -> written
         > get k at owner3 -> found 1|2",
    );
}
