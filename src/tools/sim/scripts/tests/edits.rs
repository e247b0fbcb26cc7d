//! Edits and conditional writes on linearizable keys: races, durable replies, retries and expiry.

use super::check;

#[test]
fn concurrent_additions_through_all_nodes_count() {
    check(
        "cluster linearizable nodes=4
         > add =k 1 at replica2 async
         > add =k 10 at replica3 by ann async
         > add =k 100 at spare1 by bob async
         > await client -> applied
         > await ann -> applied
         > await bob -> applied
         > get =k at replica1 -> found 111",
    );
}

#[test]
fn race_has_one_winner() {
    check(
        "cluster linearizable
         > put =k 1 if-absent at replica1 async
         > put =k 2 if-absent at replica2 by ann async
         > await client -> written
         > await ann -> the key has a value
         > get =k at replica3 -> found 1",
    );
}

#[test]
fn precondition_ignores_a_stale_replica() {
    check(
        "cluster linearizable hints=off
         > put =k 1 at replica1 by ann -> written
         > cut replica3 from replica1 replica2
         > put =k 2 at replica1 -> written
         > heal
         > wait 100ms
         > stored =k at replica3 -> 1
         > put =k 3 if-unchanged at replica3 by ann -> the key has changed
         > put =k 4 if-absent at replica3 by ann -> the key has a value
         > get =k at replica3 by ann -> found 2
         > put =k 5 if-unchanged at replica3 by ann -> written
         > delete =k if-unchanged at replica3 by ann -> written
         > put =k 6 if-absent at replica2 by ann -> written",
    );
}

#[test]
fn refusal_waits_until_the_value_is_durable() {
    check(
        "cluster linearizable
         > get =k at replica1 -> found nothing
         > delay the fsyncs of replica1 by 200ms
         > delay the fsyncs of replica2 by 200ms
         > delay the fsyncs of replica3 by 200ms
         > claim =k a at replica1 async
         > wait 10ms
         > claim =k b ms=50 at replica1 by ann -> 1 of 2
         > await client -> applied
         > claim =k c at replica1 by ann -> declined",
    );
}

#[test]
fn retried_addition_counts_once() {
    check(
        "cluster linearizable
         > add =k 1 op 1:5 at replica1 -> applied, sum 1
         > add =k 1 op 1:5 retry at replica2 -> deduplicated, sum 1
         > add =k 1 op 2:5 retry at replica2 -> applied, sum 2
         > kill replica1
         > add =k 1 op 1:5 retry at replica2 -> deduplicated, sum 1
         > get =k at replica2 -> found 2",
    );
}

#[test]
fn conditional_retry_matches_only_its_own_attempt() {
    check(
        "cluster linearizable
         > put =k 1 if-absent op 1:5 at replica1 -> written
         > put =k 1 if-absent op 1:5 retry at replica2 -> deduplicated
         > put =k 2 if-absent op 2:5 retry at replica2 -> the key has a value",
    );
}

#[test]
fn touch_extends_only_a_live_value() {
    check(
        "cluster linearizable
         > put =k session ttl=3s at replica1
         > touch =k ttl=10s at replica2 -> applied
         > wait 5s
         > get =k at replica3 -> found session
         > wait 6s
         > touch =k ttl=10s at replica2 -> declined
         > take =k at replica2 -> declined",
    );
}
