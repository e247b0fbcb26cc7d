//! Layout changes under load, while 5% of the messages between nodes are delayed, and nodes are killed and paused. No
//! write is lost, and no read misses an acknowledged write.

use std::time::Duration;

use rustix::process::Signal;
use sloop_harness::network::Delays;
use sloop_loadgen::now;
use sloop_loadgen::workload::Rng;

use super::test_cluster::{TestCluster, TransferTracker};
use crate::harness::{eventually, sleep};
use crate::recorder::Recorder;
use crate::settings::{seed, seeded_rng, setting};

const VALUE_BYTES: u64 = 1_000;

/// Transfer overhead per value, in bytes: the key, a dot, a version vector, and length fields.
const OVERHEAD_BYTES: u64 = 80;

/// Maximum ratio of the transferred bytes to the bytes that have to move.
const MAX_TRANSFER_RATIO: f64 = 1.2;

/// Returns the number of keys in tests of layout changes.
pub(super) fn key_count() -> u64 {
    setting("SLOOP_TEST_CHANGE_KEYS", 600)
}

/// Returns the size of a transfer of all keys.
pub(super) fn dataset_bytes() -> f64 {
    (key_count() * (VALUE_BYTES + OVERHEAD_BYTES)) as f64
}

/// Starts three nodes with data. Transfers are throttled, so that copying all keys to one node takes four seconds.
pub(super) fn preloaded_cluster(new: fn(usize, &[&str]) -> TestCluster) -> (TestCluster, Recorder) {
    let rate = (key_count() * VALUE_BYTES / 4).to_string();
    // With the default latency objective, delayed messages would slow the transfers down further.
    let cluster = new(3, &["--background-rate", &rate, "--latency-objective", "10s"]);
    let mut recorder = Recorder::new();
    recorder.preload(&cluster.addresses(), key_count(), VALUE_BYTES);
    cluster.wait_until_all_hold_data(0);
    (cluster, recorder)
}

/// Asserts that not much more than the `needed` bytes were transferred.
#[track_caller]
pub(super) fn assert_efficient_transfer(transferred: f64, needed: f64) {
    let ratio = transferred / needed;
    println!("transferred {transferred:.0} bytes for {needed:.0}, ratio {ratio:.3}");
    assert!(ratio < MAX_TRANSFER_RATIO, "seed {}: transferred {ratio:.2} times the needed bytes", seed());
}

/// A cluster that grows and shrinks, and the history of its clients. Between changes, all running nodes are members.
struct Scenario {
    cluster: TestCluster,
    recorder: Recorder,
    rng: Rng,
}

impl Scenario {
    fn new() -> Scenario {
        let (cluster, recorder) = preloaded_cluster(TestCluster::mixed_with_proxies);
        Scenario { cluster, recorder, rng: seeded_rng() }
    }

    /// Adds `count` nodes in one layout change.
    fn grow(&mut self, count: usize) {
        let before = self.cluster.running();
        for _ in 0..count {
            self.cluster.add();
        }
        self.commit(&before, &self.cluster.running());
    }

    /// Decommissions `count` random nodes in one layout change.
    fn shrink(&mut self, count: usize) {
        let before = self.cluster.running();
        let mut after = before.clone();
        let leaving: Vec<usize> = (0..count).map(|_| after.remove(self.rng.index(after.len()))).collect();
        for &index in &leaving {
            self.cluster.admin(after[0], &["leave", self.cluster.name(index), "--yes"]);
        }
        self.commit(&before, &after);
        self.cluster.wait_for_convergence(after[0]);
        for index in leaving {
            let exit = self.cluster.take(index).terminate();
            // A node that has left its cluster exits by itself, with code 3.
            assert!(matches!(exit.status.code(), Some(0 | 3)), "n{index}: {}", exit.stderr);
        }
    }

    /// Commits the staged change under load and with faults, and waits until the members are those of `after`.
    fn commit(&mut self, before: &[usize], after: &[usize]) {
        let via = *before.iter().find(|index| after.contains(index)).expect("some node stays");
        let old_shares = self.partition_shares(via);
        let mut transfers = TransferTracker::new(&self.cluster);
        let addresses: Vec<_> = before.iter().map(|&index| self.cluster.node(index).addr).collect();
        let clients = self.recorder.start_clients(&addresses);
        sleep(Duration::from_millis(300));
        println!("{}", self.cluster.admin(via, &["plan"]));

        let started = now();
        self.cluster.set_delays(Delays::OCCASIONAL);
        self.cluster.admin(via, &["commit", "--yes"]);
        transfers.poll(&self.cluster);
        self.kill_and_pause();
        let transferred = transfers.wait_for_layout(&self.cluster, after);
        println!("{} nodes to {} in {:.1?}", before.len(), after.len(), started.elapsed());
        sleep(Duration::from_millis(300));
        self.cluster.set_delays(Delays::NONE);
        self.recorder.stop(clients);

        let shares = self.partition_shares(via).into_iter().zip(old_shares);
        let gained: f64 = shares.map(|(new, old)| (new - old).max(0.0)).sum();
        assert_efficient_transfer(transferred, gained * dataset_bytes());
    }

    /// Returns the share of all partitions that each node replicates.
    fn partition_shares(&self, via: usize) -> Vec<f64> {
        let status = self.cluster.status(via);
        let partitions = status["layout"]["partitions"].as_f64().unwrap();
        let mut shares = vec![];
        for node in &self.cluster.local.nodes {
            let member = status["nodes"].as_array().unwrap().iter().find(|member| member["name"] == *node.name);
            shares.push(member.map_or(0.0, |member| member["partitions"].as_f64().unwrap() / partitions));
        }
        shares
    }

    /// Kills and restarts one random node, then pauses another one for two seconds.
    fn kill_and_pause(&mut self) {
        let running = self.cluster.running();
        let killed = running[self.rng.index(running.len())];
        let paused = running[self.rng.index(running.len())];
        println!("killing n{killed} at step {}", self.cluster.node(killed).metric("sloop_layout_change_step"));
        self.cluster.kill(killed);
        self.cluster.start(killed);
        self.cluster.node(paused).signal(Signal::STOP);
        sleep(Duration::from_secs(2));
        self.cluster.node(paused).signal(Signal::CONT);
    }

    fn verify(self) {
        for index in self.cluster.running() {
            self.cluster.wait_for_convergence(index);
        }
        assert!(self.cluster.local.delayed_messages() > 0, "seed {}: no message was delayed", seed());
        self.recorder.verify(&self.cluster.addresses());
    }
}

#[test]
fn bulk_transfer_resumes_after_a_kill() {
    const KEYS: u64 = 200;
    // The hash tags make two partitions of several pages each, and the rate stretches their transfer to three seconds.
    let mut cluster = TestCluster::mixed(1, &["--background-rate", "1MiB", "--latency-objective", "10s"]);
    let key = |i: u64| format!("%7B{}%7D{i}", i % 2);
    let value = |i: u64| format!("{i:016}").repeat(1_000);
    for i in 0..KEYS {
        cluster.node(0).put(&key(i), &value(i));
    }
    cluster.wait_until_all_hold_data(0);
    let new = cluster.add();
    cluster.admin(0, &["commit", "--yes"]);
    let mut stored = 0.0;
    eventually("some keys have arrived", || {
        stored = cluster.node(new).metric("sloop_keys");
        stored > 0.0
    });
    cluster.kill(new);
    cluster.start(new);
    cluster.wait_for_layout();

    let metric = |name| cluster.node(new).metric(name);
    eventually("all keys have arrived", || metric("sloop_keys") == KEYS as f64);
    let copied_again = metric("sloop_ingested_keys_total");
    assert!(copied_again > 0.0 && copied_again <= KEYS as f64 - stored, "{stored} keys, then {copied_again}");
    assert_eq!(metric("sloop_bytes"), cluster.node(0).metric("sloop_bytes"));
    cluster.stop(0);
    for i in 0..KEYS {
        assert!(cluster.node(new).values(&format!("{}?r=1", key(i))) == [value(i)], "key {i} differs");
    }
}

#[test]
#[ignore = "slow"]
fn reads_see_writes_despite_delayed_messages() {
    let mut cluster = TestCluster::with_proxies(3, &[]);
    cluster.set_delays(Delays::OCCASIONAL);
    for i in 0..60 {
        let key = format!("key-{i}");
        cluster.node(i % 3).put(&key, &i.to_string());
        for node in cluster.nodes() {
            assert_eq!(node.values(&key), [i.to_string()], "seed {}: {key}", seed());
        }
    }
    assert!(cluster.local.delayed_messages() > 0, "seed {}: no message was delayed", seed());
}

/// A baseline with the same load and faults as the tests below, but without a layout change.
#[test]
#[ignore = "slow"]
fn delays_kill_and_pause_lose_no_write() {
    let cluster = TestCluster::mixed_with_proxies(3, &[]);
    let addresses = cluster.addresses();
    let mut scenario = Scenario { cluster, recorder: Recorder::new(), rng: seeded_rng() };
    scenario.recorder.preload(&addresses, 200, VALUE_BYTES);
    scenario.cluster.set_delays(Delays::OCCASIONAL);
    let clients = scenario.recorder.start_clients(&addresses);
    sleep(Duration::from_secs(1));
    scenario.kill_and_pause();
    sleep(Duration::from_secs(1));
    scenario.recorder.stop(clients);

    scenario.cluster.wait_for_liveness();
    scenario.cluster.wait_for_hint_delivery();
    scenario.recorder.verify(&addresses);
}

#[test]
#[should_panic(expected = "misses")]
fn checker_detects_an_unrecorded_delete() {
    let cluster = TestCluster::new(3, &[]);
    let mut recorder = Recorder::new();
    recorder.preload(&cluster.addresses(), 5, VALUE_BYTES);
    eventually("the node has the key", || !cluster.node(0).local_versions("preloaded-3").is_empty());
    cluster.node(0).delete("/kv/preloaded-3").ok();
    recorder.verify(&cluster.addresses());
}

#[test]
#[ignore = "slow"]
fn resizing_by_three_nodes_loses_no_write() {
    let mut scenario = Scenario::new();
    for _ in 0..setting("SLOOP_TEST_CHANGE_ROUNDS", 1) {
        scenario.grow(3);
        scenario.shrink(3);
    }
    scenario.verify();
}

#[test]
#[ignore = "slow"]
fn resizing_node_by_node_loses_no_write() {
    let mut scenario = Scenario::new();
    let steps = setting("SLOOP_TEST_CHANGE_STEPS", 1);
    for _ in 0..setting("SLOOP_TEST_CHANGE_ROUNDS", 1) {
        for _ in 0..steps {
            scenario.grow(1);
        }
        for _ in 0..steps {
            scenario.shrink(1);
        }
    }
    scenario.verify();
}

#[test]
fn replication_factor_changes_under_load() {
    let mut cluster = TestCluster::mixed(3, &["--replicas", "2"]);
    let mut recorder = Recorder::new();
    recorder.preload(&cluster.addresses(), 100, VALUE_BYTES);
    let clients = recorder.start_clients(&cluster.addresses());
    for (from, to, quorum) in [(2, 3, 2), (3, 1, 1)] {
        let plan = cluster.admin(0, &["replicas", &to.to_string()]);
        assert!(plan.contains(&format!("changes from {from} to {to}, with R = {quorum} and W = {quorum}")), "{plan}");
        cluster.admin(0, &["commit", "--yes"]);
        eventually("every node uses the new replication factor", || {
            let mut statuses = (0..3).map(|index| cluster.status(index));
            statuses.all(|status| status["layout"]["n"] == to && status["change"].is_null())
        });
    }
    recorder.stop(clients);
    // The node's own setting still says 2.
    cluster.stop(1);
    cluster.start(1);
    cluster.wait_until_stable();
    cluster.wait_for_convergence(0);
    recorder.verify(&cluster.addresses());
}

#[test]
fn transfer_stays_within_the_lowest_background_rate() {
    const RATE: f64 = 65_536.0;
    let mut cluster = TestCluster::new(1, &["--background-rate", "64KiB", "--partitions", "16"]);
    Recorder::new().preload(&cluster.addresses(), 1_000, 4_096);
    let joined = cluster.add();
    let started = now();
    cluster.admin(0, &["commit", "--yes"]);
    let transferred = || cluster.node(joined).metric("sloop_transfer_bytes_total");
    eventually("the first pages arrive", || transferred() > 3.0 * RATE);
    // The pages of all sessions that have started together take a few seconds to pay for.
    assert!(transferred() < RATE * ((now() - started).as_secs_f64() + 4.0), "{} bytes", transferred());
}
