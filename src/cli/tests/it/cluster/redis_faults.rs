//! Writes that the Redis port has acknowledged survive pauses, partitions, restarts and restores.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use super::test_cluster::TestCluster;
use crate::harness::{eventually, sleep};
use crate::redis::RedisClient;

/// Enough keys for every node to be the proposer of some.
const KEYS: usize = 30;

const FLAGS: [&str; 4] = ["--redis", "127.0.0.1:0", "--anti-entropy-interval", "500ms"];

fn connect(cluster: &TestCluster, index: usize) -> RedisClient {
    RedisClient::connect(cluster.node(index).redis())
}

/// Runs a command on every key in one pipeline. `#` stands for the key.
fn on_all_keys(client: &mut RedisClient, command: &str) -> Vec<String> {
    client.pipeline((0..KEYS).map(|key| command.replace('#', &format!("key{key}"))))
}

/// Increments every key 30 times in one pipeline. Returns the replies of each pass over the keys.
fn increment_all(client: &mut RedisClient) -> Vec<Vec<String>> {
    let replies = client.pipeline((0..30 * KEYS).map(|i| format!("INCR key{}", i % KEYS)));
    replies.chunks(KEYS).map(<[String]>::to_vec).collect()
}

#[track_caller]
fn assert_replies(client: &mut RedisClient, command: &str, expected: &str) {
    assert_eq!(on_all_keys(client, command), [expected; KEYS], "{command}");
}

fn is_error(reply: &str) -> bool {
    reply.starts_with("-TRYAGAIN ") || reply.starts_with("-UNCERTAIN ")
}

fn wait_for_recovery(cluster: &TestCluster) {
    cluster.wait_for_liveness();
    cluster.wait_for_convergence(0);
}

fn wait_until_disconnected(cluster: &TestCluster, a: usize, b: usize) {
    for (from, to) in [(a, b), (b, a)] {
        eventually("the nodes disconnect", || {
            cluster.node(from).metrics().sum_where("sloop_peer_connections", &format!("peer=\"n{to}\"")) == 0.0
        });
    }
}

/// Pauses n0 for at least two seconds, during which n1 gets these commands and must give these replies.
fn run_during_pause(cluster: &TestCluster, script: [(&str, &str); 2]) {
    let mut client = connect(cluster, 1);
    cluster.node(0).signal(Signal::STOP);
    thread::scope(|scope| {
        scope.spawn(|| sleep(Duration::from_secs(2)));
        for (command, expected) in script {
            assert_replies(&mut client, command, expected);
        }
    });
    cluster.node(0).signal(Signal::CONT);
    wait_for_recovery(cluster);
}

/// Increments all keys through each of the clients while `action` runs. Returns the replies of each pass.
fn increment_during(clients: impl IntoIterator<Item = RedisClient>, action: impl FnOnce()) -> Vec<Vec<String>> {
    thread::scope(|scope| {
        // Dropping the senders stops the threads, even if `action` panics.
        let mut senders = vec![];
        let mut threads = vec![];
        for mut client in clients {
            let (sender, stop) = mpsc::channel::<()>();
            senders.push(sender);
            threads.push(scope.spawn(move || {
                let mut rounds = increment_all(&mut client);
                while stop.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
                    rounds.extend(increment_all(&mut client));
                }
                rounds
            }));
        }
        action();
        drop(senders);
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// Asserts that each acknowledged increment has counted once, and each uncertain one at most once.
fn assert_increments_count(cluster: &TestCluster, rounds: &[Vec<String>]) {
    wait_for_recovery(cluster);
    for (key, total) in on_all_keys(&mut connect(cluster, 0), "GET #").iter().enumerate() {
        let mut sums = BTreeSet::new();
        let mut uncertain = 0;
        for reply in rounds.iter().map(|replies| &replies[key]) {
            assert!(is_error(reply) || sums.insert(reply), "two increments of key{key} returned {reply}");
            uncertain += usize::from(reply.starts_with("-UNCERTAIN "));
        }
        assert!(!sums.is_empty(), "no increment of key{key} was acknowledged");
        let expected = sums.len()..=sums.len() + uncertain;
        assert!(total.parse().is_ok_and(|total| expected.contains(&total)), "key{key} is {total}, not {expected:?}");
    }
}

#[test]
#[ignore = "slow"]
fn paused_node_does_not_replay_del() {
    let cluster = TestCluster::new(3, &FLAGS);
    run_during_pause(&cluster, [("DEL #", ":0"), ("SET # value", "OK")]);
    assert_replies(&mut connect(&cluster, 1), "GET #", "value");
}

#[test]
#[ignore = "slow"]
fn paused_node_does_not_replay_setnx() {
    let cluster = TestCluster::new(3, &FLAGS);
    assert_replies(&mut connect(&cluster, 2), "SET # first", "OK");
    run_during_pause(&cluster, [("SETNX # second", ":0"), ("DEL #", ":1")]);
    assert_replies(&mut connect(&cluster, 1), "GET #", "nil");
}

#[test]
#[ignore = "slow"]
fn cut_link_loses_no_increment_and_grants_locks_once() {
    let cluster = TestCluster::with_proxies(3, &FLAGS);
    cluster.cut(0, 1);
    wait_until_disconnected(&cluster, 0, 1);
    let clients = || [0, 1, 2].map(|index| connect(&cluster, index));
    let rounds = increment_during(clients(), || sleep(Duration::from_secs(1)));
    let attempts = thread::scope(|scope| {
        let racers = clients().map(|mut client| scope.spawn(move || on_all_keys(&mut client, "SETNX lock-# held")));
        racers.map(|racer| racer.join().unwrap())
    });
    cluster.heal(0, 1);
    assert_increments_count(&cluster, &rounds);
    let winners = (0..KEYS).map(|key| attempts.iter().filter(|replies| replies[key] == ":1").count());
    assert_eq!(winners.max(), Some(1), "{attempts:?}");
}

#[test]
#[ignore = "slow"]
fn restore_does_not_resurrect_failed_set() {
    let cluster = TestCluster::with_proxies(3, &FLAGS);
    let mut client = connect(&cluster, 0);
    assert_eq!(client.call("SET kept value"), "OK");
    cluster.cut(2, 0);
    cluster.cut(2, 1);
    let replies = on_all_keys(&mut connect(&cluster, 2), "SET # value");
    assert!(replies.iter().all(|reply| is_error(reply)), "{replies:?}");
    assert_replies(&mut client, "SET # value", "OK");
    assert_replies(&mut client, "DEL #", ":1");
    cluster.heal(2, 0);
    cluster.heal(2, 1);
    wait_for_recovery(&cluster);

    // No read precedes the backup, since it might repair the keys.
    let backup = cluster.path("backup");
    cluster.sloop(0, &["backup", "create", backup.to_str().unwrap()]).ok();
    let restored = TestCluster::new(1, &FLAGS);
    restored.sloop(0, &["backup", "restore", backup.to_str().unwrap(), "--yes"]).ok();
    let mut client = connect(&restored, 0);
    assert_eq!(client.call("GET kept"), "value");
    assert_replies(&mut client, "GET #", "nil");
}

#[test]
#[ignore = "slow"]
fn set_in_minority_does_not_outlive_later_del() {
    let cluster = TestCluster::with_proxies(5, &FLAGS);
    let links = [(0, 3), (1, 3), (2, 3), (0, 4), (1, 4), (2, 4)];
    for (a, b) in links {
        cluster.cut(a, b);
    }
    for (a, b) in links {
        wait_until_disconnected(&cluster, a, b);
    }
    let sets = on_all_keys(&mut connect(&cluster, 3), "SET # value");
    let deletes = on_all_keys(&mut connect(&cluster, 0), "DEL #");
    assert!(sets.iter().any(|reply| reply == "OK"), "the minority has two replicas of some keys: {sets:?}");
    assert!(deletes.iter().any(|reply| !is_error(reply)), "{deletes:?}");
    for (a, b) in links {
        cluster.heal(a, b);
    }
    wait_for_recovery(&cluster);
    let values = on_all_keys(&mut connect(&cluster, 0), "GET #");
    for ((set, delete), value) in sets.iter().zip(&deletes).zip(values) {
        if !set.starts_with("-UNCERTAIN ") && !delete.starts_with("-UNCERTAIN ") {
            let expected = if set == "OK" && is_error(delete) { "value" } else { "nil" };
            assert_eq!(value, expected, "SET returned {set}, and DEL {delete}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn rolling_restart_loses_no_increment() {
    let mut cluster = TestCluster::mixed(3, &FLAGS);
    let mut rounds = vec![];
    for index in 0..3 {
        let clients = [1, 2].map(|offset| connect(&cluster, (index + offset) % 3));
        rounds.extend(increment_during(clients, || {
            cluster.stop(index);
            cluster.start(index);
            cluster.wait_until_stable();
            cluster.sloop(index, &["wait", "--for", "ready", "--timeout", "60s"]).ok();
        }));
    }
    assert_increments_count(&cluster, &rounds);
    assert_eq!(rounds.iter().flatten().find(|reply| is_error(reply)), None, "clients of other nodes see no error");
}

#[test]
#[ignore = "slow"]
fn forwarded_set_does_not_undo_later_writes() {
    let cluster = TestCluster::with_proxies(3, &FLAGS);
    let [mut other, mut writer] = [0, 2].map(|index| connect(&cluster, index));
    // After this, every key has a proposer that needs nothing from n2.
    assert_replies(&mut writer, "SET # first", "OK");
    // The cut starts in one direction, so that it falls between a forwarded request and its response.
    cluster.cut_one_way(0, 2);
    cluster.cut_one_way(1, 2);
    let mut expected = vec![];
    thread::scope(|scope| {
        scope.spawn(|| on_all_keys(&mut writer, "SET # old"));
        eventually("a forwarded SET is applied", || on_all_keys(&mut other, "GET #").contains(&"old".to_owned()));
        cluster.cut_one_way(2, 0);
        cluster.cut_one_way(2, 1);
        for (key, value) in on_all_keys(&mut other, "GET #").iter().enumerate() {
            let (command, reply, next) = match key % 2 {
                0 => (format!("SET key{key} new"), "OK", "new"),
                _ => (format!("DEL key{key}"), ":1", "nil"),
            };
            if value == "old" {
                assert_eq!(other.call(&command), reply, "{command}");
                expected.push((key, next));
            }
        }
    });
    assert!(!expected.is_empty(), "a value that was read has disappeared");
    cluster.heal(2, 0);
    cluster.heal(2, 1);
    cluster.wait_for_liveness();
    // These reads race with the repair of n2.
    let early = on_all_keys(&mut writer, "GET #");
    cluster.wait_for_convergence(0);
    let late = on_all_keys(&mut other, "GET #");
    for (key, value) in expected {
        assert_eq!([&early[key], &late[key]], [value; 2], "key{key}");
    }
}
