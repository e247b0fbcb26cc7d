//! Edits and last write wins: atomicity at the first replica, durable replies, retries, and races with a touch.

use super::repair::{cluster, perform, stats, write};
use super::{check, run};

#[test]
fn concurrent_additions_through_all_nodes_count() {
    check(
        "cluster nodes=4
         > add k 1 at replica2 async
         > add k 10 at replica3 by ann async
         > add k 100 at spare1 by bob async
         > await client -> applied
         > await ann -> applied
         > await bob -> applied
         > get k at replica1 -> found 111",
    );
}

#[test]
fn slow_first_replica_is_not_hedged() {
    check(
        "cluster nodes=3
         > delay the fsyncs of replica1 by 400ms
         > delay the fsyncs of replica2 by 400ms
         > claim k a at replica2 async
         > wait 5ms
         > claim k b at replica3 by ann async
         > await client -> applied
         > await ann -> declined
         > get k at replica3 -> found a",
    );
}

#[test]
fn next_replica_takes_over_with_current_value() {
    check(
        "cluster nodes=3 hints=off
         > cut replica2 from replica1 replica3
         > add k 5 at replica1 -> applied, sum 5
         > heal
         > kill replica1
         > wait 100ms
         > add k 1 at replica3 -> applied, sum 6",
    );
}

#[test]
fn timeout_at_the_first_replica_causes_no_failover() {
    let transcript = run("cluster nodes=4
> slow replica1 to replica2 replica3 by 60ms
> claim k a ms=20 at spare1 async
> wait 5ms
> pause spare1
> wait 35ms
> resume spare1
> await client");
    assert!(transcript.contains("replica1 -> spare1: "), "{transcript}");
    assert!(!transcript.contains("spare1 -> replica2: forward"), "{transcript}");
}

#[test]
fn misjudged_queueing_delay_causes_no_failover() {
    let mut script = cluster("nodes=4");
    // On a busy connection, the drift between two clocks looks like a growing queue.
    perform(&mut script, "clock of replica1 drifts by 10000 ppm / clock of spare1 drifts by -10000 ppm");
    for _ in 0..50 {
        perform(&mut script, "add k 1 at spare1 async / await client / wait 20ms");
    }
    perform(&mut script, "claim k a ms=15 at spare1 async");
    let result = script.perform(&["await", "client"]).result;
    assert!(result.contains("quorum not met"), "{result}");
}

#[test]
fn overloaded_next_replica_does_not_fail_a_running_write() {
    let mut script = cluster("nodes=4 partitions=1");
    // Fill the WAL queue of replica2.
    perform(&mut script, "delay the fsyncs of replica2 by 2s");
    let replica3 = script.node("replica3");
    write(&mut script, replica3, 0..96, 32 * 1024);
    perform(&mut script, "slow replica1 to spare1 by 400ms");
    let output = script.perform(&["put", "k", "a", "if-absent", "ms=600", "at", "spare1"]);
    assert!(output.messages.contains(&"replica2 -> spare1: rejected: Overloaded".into()), "{:#?}", output.messages);
    assert!(output.result.contains("written as"), "{}", output.result);
}

#[test]
fn failover_timer_does_not_hedge_the_read() {
    let mut script = cluster("nodes=3");
    // The first replica's failure and the failover timer both wait for replica2 to resume.
    perform(&mut script, "claim k a at replica2 / pause replica1");
    perform(&mut script, "claim k b ms=500 at replica2 async / wait 10ms / pause replica2 / wait 280ms");
    perform(&mut script, "resume replica1 / wait 10ms / resume replica2");
    let result = script.perform(&["await", "client"]).result;
    assert!(result.contains("declined"), "{result}");
    assert_eq!(stats(&script, script.node("replica2")).hedges, 0);
}

#[test]
fn refusal_waits_until_the_value_is_durable() {
    check(
        "cluster nodes=3
         > delay the fsyncs of replica1 by 2s
         > delay the fsyncs of replica2 by 2s
         > delay the fsyncs of replica3 by 2s
         > claim k a at replica1 async
         > wait 50ms
         > claim k b ms=500 at replica1 by ann -> quorum not met
         > await client -> applied
         > claim k b ms=500 at replica1 by ann -> declined",
    );
}

#[test]
fn retried_addition_counts_once() {
    check(
        "cluster nodes=3
         > add k 1 op x at replica1 -> applied, sum 1
         > add k 1 op x retry at replica2 -> deduplicated, sum 1
         > add k 1 op y retry at replica2 -> applied, sum 2
         > kill replica1
         > wait 100ms
         > add k 1 op x retry at replica2 -> its result is no longer known
         > add k 1 op z retry at replica2 -> quorum not met
         > get k at replica2 -> found 2",
    );
}

#[test]
fn touch_on_isolated_replica_revives_nothing() {
    check(
        "cluster nodes=3 anti-entropy=2s
         > put k session ttl=60s at replica1
         > delay the fsyncs of replica1 by 1s
         > touch k ttl=600s at replica1 async
         > wait 2ms
         > cut replica1 from replica2 replica3
         > wait 100ms
         > delete k at replica2 by ann -> written
         > heal
         > wait 10s
         > get k q=3 at replica1 by bob -> found nothing
         > stored k at replica1 -> !",
    );
}

#[test]
fn delete_with_older_context_beats_a_touch() {
    check(
        "cluster nodes=3
         > put k session ttl=60s at replica1
         > get k at replica2 by ann -> found session
         > touch k ttl=600s at replica3 -> applied
         > delete k in context at replica2 by ann -> written
         > get k at replica3 -> found nothing
         > touch k ttl=600s at replica3 -> declined",
    );
}

#[test]
fn touch_extends_only_a_live_value() {
    check(
        "cluster nodes=3
         > put k session ttl=3s at replica1
         > touch k ttl=10s at replica2 -> applied
         > wait 5s
         > get k at replica3 -> found session
         > wait 6s
         > touch k ttl=10s at replica2 -> declined
         > take k at replica2 -> declined",
    );
}

#[test]
fn siblings_are_discarded_only_on_request() {
    check(
        "cluster nodes=3
         > put k 1 at replica3
         > put k 2 as-sibling at replica2
         > add k 10 at replica2 -> the key has siblings
         > touch k ttl=60s at replica2 -> the key has siblings
         > get k at replica1 -> found 1|2
         > get k lww q=3 at replica1 -> found 2
         > stored k at replica3 -> 2
         > take k at replica3 -> applied, sum 0, was 2",
    );
}

#[test]
fn expired_winner_hides_an_older_value() {
    check(
        "cluster nodes=3
         > put k old at replica1
         > put k new as-sibling ttl=2s at replica2
         > wait 3s
         > get k at replica3 -> found old
         > add k 1 lww at replica3 -> applied, sum 1
         > get k at replica3 -> found 1",
    );
}

#[test]
fn delete_of_expired_value_beats_a_touch() {
    check(
        "cluster nodes=3 anti-entropy=2s
         > put k session ttl=3s at replica1
         > slow replica2 to replica1 by 100ms
         > slow replica3 to replica1 by 100ms
         > touch k ttl=600s at replica1 async
         > wait 50ms
         > cut replica1 from replica2 replica3
         > wait 4s
         > take k at replica2 by ann -> declined
         > heal
         > wait 10s
         > get k q=3 at replica1 by bob -> found nothing",
    );
}

#[test]
fn edits_move_on_from_a_hung_disk() {
    check(
        "cluster nodes=3
         > delay the fsyncs of replica1 by 60s
         > put a 1 kib=1024 at replica2
         > put b 2 kib=1024 at replica2
         > put c 3 kib=1024 at replica2
         > put d 4 kib=1024 at replica2
         > add k 1 at replica3 -> applied, sum 1
         > add k 1 at replica1 -> applied, sum 2",
    );
}
