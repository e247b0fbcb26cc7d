//! TTLs: all nodes expire values by the same cluster time, and garbage-collect them together.

use sloop_replication::peer::background_work::BackgroundWork;

use super::check;
use crate::scripts::interpreter::Script;

#[test]
fn expiry_is_consistent_despite_clock_skew() {
    for ahead in ["3600s", "0s"] {
        check(&format!(
            "cluster nodes=3 grace=2s
             > clock of replica2 is {ahead} ahead
             > wait 12s
             > put k 1 ttl=8s at replica1 -> written
             > wait 6s
             > get k at replica1 -> found 1
             > get k at replica2 -> found 1
             > wait 3s
             > get k at replica1 -> found nothing
             > get k at replica2 -> found nothing
             > put k 2 as-sibling at replica2 -> written
             > get k at replica1 -> found 2"
        ));
    }
}

#[test]
fn collecting_an_expired_value_resurrects_nothing() {
    check(
        "cluster nodes=3 grace=2s
         > put k 1 at replica1
         > get k at replica1 -> found 1
         > put k 2 ttl=1s in context at replica1
         > wait 30s
         > stored k at replica1 -> nothing
         > stored k at replica2 -> nothing
         > stored k at replica3 -> nothing
         > get k at replica3 -> found nothing",
    );
}

/// Garbage collection needs all holders, but nodes can free the space of expired values before it runs.
#[test]
fn down_member_does_not_pin_expired_values() {
    check(
        "cluster nodes=3 grace=2s
         > put k 1 ttl=1s at replica1
         > kill replica3
         > wait 30s
         > stored k at replica1 -> !
         > stored k at replica2 -> !
         > start replica3
         > wait until quiescent
         > stored k at replica3 -> nothing",
    );
}

#[test]
fn expired_values_are_dropped_after_grace_period() {
    check(
        "cluster nodes=3 grace=20s
         > put k 1 ttl=1s at replica1
         > kill replica3
         > wait 19s
         > stored k at replica2 -> 1
         > wait 10s
         > stored k at replica1 -> !
         > stored k at replica2 -> !",
    );
}

/// With the default grace period, a node that has been up for a while visits each partition only once a minute.
#[test]
fn full_node_drops_expired_values_promptly() {
    for uptime in ["200s", "230s"] {
        let mut script = Script::start(&["nodes=1", "n=1", "r=1", "w=1"]);
        script.perform(&["wait", uptime]);
        script.perform(&["put", "k", "1", "ttl=1s", "at", "replica1"]);
        script.world.cluster.nodes[0].exhaust_headroom();
        script.perform(&["wait", "25s"]);
        let data = &script.world.cluster.env.checker.model.nodes[0].data;
        assert!(data.values().map(|versions| versions.with_values().count()).eq([0]), "after {uptime}");
    }
}

#[test]
fn expired_values_are_dropped_while_rounds_fail() {
    let mut script = Script::start(&["nodes=3", "grace=20s"]);
    script.perform(&["put", "k", "1", "ttl=1s", "at", "replica1"]);
    script.perform(&["wait", "1s"]);
    // The third node stays up, but cannot read its garbage collection queue or confirm a collection round.
    script.world.cluster.kill(2, false);
    script.world.start(2);
    script.world.cluster.nodes[2].store.is_hung = true;
    script.perform(&["wait", "100s"]);
    for node in &script.world.cluster.env.checker.model.nodes[..2] {
        assert!(node.data.values().map(|versions| versions.with_values().count()).eq([0]));
    }
}

#[test]
fn lag_grows_while_a_member_is_down() {
    let mut script = Script::start(&["nodes=3", "grace=20s"]);
    for command in ["kill replica3", "delete k at replica1", "kill replica1", "start replica1", "wait 60s"] {
        script.perform(&command.split(' ').collect::<Vec<_>>());
    }
    let stats = script.world.cluster.nodes.iter().flat_map(|node| node.stats());
    let lag = stats.map(|stats| stats.collection_lag_seconds).max();
    assert!(lag >= Some(30), "{lag:?}");
}

#[test]
fn values_survive_a_restart_with_fast_clock() {
    check(
        "cluster nodes=1 n=1 r=1 w=1 grace=20s
         > put k 1 ttl=600s at replica1
         > wait 15s
         > kill replica1
         > clock of replica1 is 3600s ahead
         > start replica1
         > wait 18s
         > get k at replica1 -> found nothing
         > clock of replica1 is 0s ahead
         > wait 30s
         > get k at replica1 -> found 1",
    );
}

#[test]
fn values_survive_repeated_restarts_with_fast_clock() {
    let restart = "> kill replica1\n> start replica1\n> wait 5s\n";
    check(&format!(
        "cluster nodes=1 n=1 r=1 w=1 grace=60s
         > put k 1 ttl=150s at replica1
         > wait 70s
         > clock of replica1 is 3600s ahead
         {}> stored k at replica1 -> 1",
        restart.repeat(8)
    ));
}

/// The background throttle alone would allow only one key per second.
#[test]
fn collection_keeps_up_despite_the_throttle() {
    let puts: String =
        (0..120).map(|i| format!("> put key{i} {i} ttl=1s at replica1 at once\n> wait 100ms\n")).collect();
    let checks: String = (0..120).map(|i| format!("> stored key{i} at replica1 -> nothing\n")).collect();
    check(&format!("cluster nodes=3 grace=4s rate=1024\n{puts}> wait 9s\n{checks}"));
}

#[test]
fn idle_nodes_do_not_read_unexpired_values() {
    let mut script = Script::start(&["nodes=3", "grace=2s"]);
    script.perform(&["put", "k", "1", "ttl=3600s", "at", "replica1"]);
    let mut cost_after = |wait: &str| -> u64 {
        script.perform(&["wait", wait]);
        let stats = script.world.cluster.nodes.iter().flat_map(|node| node.stats());
        stats.map(|stats| stats.background_bytes[BackgroundWork::Gc as usize]).sum()
    };
    assert_eq!(cost_after("5s"), cost_after("20s"));
}

/// The leader of a collection round purges its own copy last, and a write that it coordinates meanwhile reads that
/// copy.
#[test]
fn write_during_collection_resurrects_nothing() {
    check(
        "cluster nodes=3 grace=2s
         > put k 1 ttl=1s at replica1
         > wait until replica2 has purged k
         > delete k at replica1
         > wait 30s
         > stored k at replica1 -> nothing",
    );
}

#[test]
fn node_that_restarts_with_a_wrong_clock_takes_the_time_from_its_peer() {
    for (cluster, key, direction) in
        [("cluster", "k", "behind"), ("cluster", "k", "ahead"), ("cluster linearizable", "=k", "behind")]
    {
        check(&format!(
            "{cluster}
             > wait 5s
             > kill replica1 replica3
             > clock of replica1 is 600s {direction}
             > start replica1
             > wait 5s
             > put {key} 1 ttl=8s at replica1 -> written
             > wait 5s
             > get {key} at replica2 -> found 1
             > wait 4s
             > get {key} at replica1 -> found nothing"
        ));
    }
}

#[test]
fn ttl_is_rejected_only_if_two_clocks_differ_by_much_of_it() {
    check(
        "cluster
         > kill replica1 replica2 replica3
         > clock of replica1 is 10s behind
         > start replica1 replica2
         > wait 5s
         > put k 1 ttl=60s at replica1 -> clocks disagree
         > put k 1 ttl=3600s at replica1 -> written",
    );
}

#[test]
fn lease_is_rejected_while_two_clocks_disagree() {
    for direction in ["behind", "ahead"] {
        check(&format!(
            "cluster linearizable
             > kill replica1 replica2 replica3
             > clock of replica1 is 600s {direction}
             > start replica1 replica2
             > wait 5s
             > claim =k 1 ttl=300s at replica1 -> clocks disagree
             > get =k at replica2 -> found nothing
             > put =k 2 at replica1 -> written
             > start replica3
             > wait 12s
             > put =k 3 ttl=8s at replica1 -> written
             > wait 5s
             > get =k at replica2 -> found 3
             > wait 4s
             > get =k at replica2 -> found nothing"
        ));
    }
}

/// The pauses keep replica1 from measuring a second clock.
#[test]
fn unconfirmed_fast_clock_expires_no_lease() {
    check(
        "cluster linearizable
         > put =k 1 ttl=300s at replica1 -> written
         > kill replica1
         > clock of replica1 is 600s ahead
         > pause the membership of replica2
         > pause the membership of replica3
         > start replica1
         > wait 1s
         > get =k at replica1
         > resume replica2 replica3
         > wait 5s
         > get =k at replica2 -> found 1",
    );
}
