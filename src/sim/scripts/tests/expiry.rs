//! TTLs: all nodes expire values by the same cluster time, and garbage-collect them together.

use sloop_protocol::background_work::BackgroundWork;

use super::holds;
use crate::scripts::interpreter::Script;

#[test]
fn expiry_is_consistent_despite_clock_skew() {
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
fn collecting_an_expired_value_resurrects_nothing() {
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

/// Garbage collection needs all members, but nodes free the space of expired values without it.
#[test]
fn down_member_does_not_pin_expired_values() {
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

#[test]
fn expired_values_are_dropped_after_grace_period() {
    holds(
        "cluster nodes=3 age=20s
         > put k 1 ttl=1s at owner1
         > kill owner3
         > wait 19s
         > copy k at owner2 -> 1
         > wait 10s
         > copy k at owner1 -> !
         > copy k at owner2 -> !",
    );
}

#[test]
fn expired_values_are_dropped_while_rounds_fail() {
    let mut script = Script::begin(&["nodes=3", "age=20s"]);
    script.perform(&["put", "k", "1", "ttl=1s", "at", "owner1"]);
    script.perform(&["wait", "1s"]);
    // The third node stays up, but cannot read its garbage collection queue or confirm a round.
    script.world.cluster.end(2, false);
    script.world.start(2);
    script.world.cluster.nodes[2].store.hangs = true;
    script.perform(&["wait", "100s"]);
    for node in &script.world.cluster.env.checker.model.nodes[..2] {
        assert!(node.data.values().map(|set| set.with_values().count()).eq([0]));
    }
}

#[test]
fn lag_grows_while_a_member_is_down() {
    let mut script = Script::begin(&["nodes=3", "age=20s"]);
    for command in ["kill owner3", "delete k at owner1", "kill owner1", "start owner1", "wait 60s"] {
        script.perform(&command.split(' ').collect::<Vec<_>>());
    }
    let stats = script.world.cluster.nodes.iter().flat_map(|node| node.stats());
    let lag = stats.map(|stats| stats.collection_lag_seconds).max();
    assert!(lag >= Some(30), "{lag:?}");
}

#[test]
fn values_survive_a_restart_with_fast_clock() {
    holds(
        "cluster nodes=1 n=1 r=1 w=1 age=20s
         > put k 1 ttl=600s at owner1
         > wait 15s
         > kill owner1
         > clock of owner1 is 3600s ahead
         > start owner1
         > wait 18s
         > get k at owner1 -> found nothing
         > clock of owner1 is 0s ahead
         > wait 30s
         > get k at owner1 -> found 1",
    );
}

#[test]
fn values_survive_repeated_restarts_with_fast_clock() {
    let restart = "> kill owner1\n> start owner1\n> wait 5s\n";
    holds(&format!(
        "cluster nodes=1 n=1 r=1 w=1 age=60s
         > put k 1 ttl=150s at owner1
         > wait 70s
         > clock of owner1 is 3600s ahead
         {}> copy k at owner1 -> 1",
        restart.repeat(8)
    ));
}

/// The background throttle alone would allow only one key per second.
#[test]
fn collection_keeps_up_despite_the_throttle() {
    let puts: String = (0..120).map(|i| format!("> put key{i} {i} ttl=1s at owner1 at once\n> wait 100ms\n")).collect();
    let checks: String = (0..120).map(|i| format!("> copy key{i} at owner1 -> nothing\n")).collect();
    holds(&format!("cluster nodes=3 age=4s rate=1024\n{puts}> wait 9s\n{checks}"));
}

#[test]
fn idle_nodes_do_not_read_unexpired_values() {
    let mut script = Script::begin(&["nodes=3", "age=2s"]);
    script.perform(&["put", "k", "1", "ttl=3600s", "at", "owner1"]);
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
    holds(
        "cluster nodes=3 age=2s
         > put k 1 ttl=1s at owner1
         > wait until owner2 has forgotten k
         > delete k at owner1
         > wait 30s
         > copy k at owner1 -> nothing",
    );
}
