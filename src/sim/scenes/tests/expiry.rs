//! TTLs: all nodes expire values by the same cluster time, and garbage-collect them together.

use sloop_protocol::background_work::BackgroundWork;

use super::holds;
use crate::scenes::script::Script;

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

/// Garbage collection needs all members, but nodes free the space of expired values without it.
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

#[test]
fn expired_values_are_dropped_after_one_grace_period_while_a_member_is_down() {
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
        assert!(node.sets.values().map(|set| set.with_values().count()).eq([0]));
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
fn values_survive_a_restart_with_a_clock_that_is_ahead() {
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
fn values_survive_repeated_restarts_with_a_clock_that_is_ahead() {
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
fn collection_keeps_up_with_writes_beyond_the_background_budget() {
    let puts: String = (0..120).map(|i| format!("> put key{i} {i} ttl=1s at owner1 at once\n> wait 100ms\n")).collect();
    let checks: String = (0..120).map(|i| format!("> copy key{i} at owner1 -> nothing\n")).collect();
    holds(&format!("cluster nodes=3 age=4s rate=1024\n{puts}> wait 9s\n{checks}"));
}

#[test]
fn idle_nodes_do_not_read_values_that_expire_later() {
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
