//! Layout changes of a cluster with data, while clients read and write, every twentieth message between nodes is late,
//! and nodes are killed and paused. No write is lost, and no read misses an acknowledged write.

use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;

use super::clients::Record;
use super::test_cluster::{Fleet, Kind, Meter};
use super::{now, pass};
use crate::harness::eventually;
use crate::settings::{Dice, seed, setting};

/// Bytes of a value.
const VALUE: u64 = 1_000;

/// Bytes that a transfer needs for a key in addition to its value: the key, a dot, a version vector, and lengths.
const OVERHEAD: u64 = 80;

/// Largest ratio of the transferred bytes to the bytes that the nodes gain.
const RATIO_MAX: f64 = 1.2;

/// How long a node is paused.
const PAUSE: Duration = Duration::from_secs(2);

/// A cluster under load, and the history of its clients.
struct Trial {
    fleet: Fleet,
    record: Record,
    keys: u64,
    /// The nodes of the layout.
    members: Vec<usize>,
    dice: Dice,
}

impl Trial {
    /// Three nodes with data.
    fn begin() -> Trial {
        let keys = setting("SLOOP_TEST_CHANGE_KEYS", 600);
        // At this rate, a node needs three seconds to copy three of four partitions.
        let rate = (keys * VALUE / 4).to_string();
        // Without this latency objective, late messages would slow down the transfers.
        let settings = ["--background-rate", &rate, "--latency-objective", "10s"];
        let fleet = Fleet::of_three(Kind::Delayed, &settings);
        let (members, mut record) = (vec![0, 1, 2], Record::default());
        record.fill(&members.iter().map(|at| fleet.address(*at)).collect::<Vec<_>>(), keys, VALUE);
        Trial { fleet, record, keys, members, dice: Dice(seed()) }
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|at| self.fleet.address(*at)).collect()
    }

    /// Adds this number of nodes in one layout change.
    fn grow(&mut self, joining: usize) {
        let joined: Vec<usize> = (0..joining).map(|_| self.fleet.add()).collect();
        let after = [&self.members[..], &joined].concat();
        self.change(&after);
    }

    /// Removes this number of nodes in one layout change.
    fn shrink(&mut self, leaving: usize) {
        let mut after = self.members.clone();
        let left: Vec<usize> = (0..leaving).map(|_| after.remove(self.dice.index(after.len()))).collect();
        for &at in &left {
            self.fleet.order(after[0], &["leave", self.fleet.name(at), "--yes"]);
        }
        self.change(&after);
        self.fleet.converge(after[0]);
        left.into_iter().for_each(|at| self.fleet.stop(at));
    }

    /// Commits the staged change under load and with faults, and waits until the layout has these nodes.
    fn change(&mut self, after: &[usize]) {
        let what = format!("{} nodes to {}", self.members.len(), after.len());
        let via = *self.members.iter().find(|at| after.contains(at)).expect("some node stays");
        let (before, mut meter) = (self.fleet.loads(via), Meter::of_transfers(&self.fleet));
        let clients = self.record.start_clients(&self.addresses());
        pass(Duration::from_millis(300));
        println!("{}", self.fleet.order(via, &["plan"]));

        let begun = now();
        self.fleet.delay_frames(true);
        self.fleet.order(via, &["commit", "--yes"]);
        let faults = self.inject_faults(&mut meter);
        self.fleet.settle(after, &mut meter);
        let took = begun.elapsed();
        pass(Duration::from_millis(300));
        self.fleet.delay_frames(false);
        self.record.add(clients);

        let gains = self.fleet.loads(via).into_iter().zip(before).map(|(after, before)| (after - before).max(0.0));
        let gained: f64 = gains.sum();
        let due = gained * (self.keys * (VALUE + OVERHEAD)) as f64;
        let ratio = meter.sum() / due;
        println!("{what}: {took:.1?}, {faults}; transferred {:.0} bytes of {due:.0}, ratio {ratio:.3}", meter.sum());
        assert!(ratio < RATIO_MAX, "{what}, seed {}: the transfers took {ratio:.2} times the gained bytes", seed());
        self.members = after.to_vec();
    }

    /// Kills and restarts one node, then pauses another one. Describes the faults, and whether the layout change was
    /// still in progress.
    fn inject_faults(&mut self, meter: &mut Meter) -> String {
        let running = self.fleet.running();
        let killed = running[self.dice.index(running.len())];
        let paused = running[self.dice.index(running.len())];
        meter.look(&self.fleet);
        let first = self.fleet.is_changing(running[0]);
        self.fleet.kill(killed);
        self.fleet.start(killed);
        let second = self.fleet.is_changing(running[0]);
        self.fleet.signal(paused, Signal::STOP);
        pass(PAUSE);
        self.fleet.signal(paused, Signal::CONT);
        let when = |is_changing| if is_changing { "during it" } else { "after it" };
        let names = (self.fleet.name(killed), self.fleet.name(paused));
        format!("{} killed {}, {} paused {}", names.0, when(first), names.1, when(second))
    }

    fn end(self, what: &str) {
        for at in &self.members {
            self.fleet.converge(*at);
        }
        assert!(0 < self.fleet.delayed(), "seed {}: no message was late", seed());
        println!("{what}: {} messages were late", self.fleet.delayed());
        let addresses = self.addresses();
        self.record.check(what, &addresses);
    }
}

/// The same load and faults without a layout change.
#[test]
#[ignore = "slow"]
fn late_messages_a_kill_and_a_pause_lose_no_write() {
    let fleet = Fleet::of_three(Kind::Delayed, &[]);
    let addresses = [0, 1, 2].map(|at| fleet.address(at));
    let mut trial = Trial { fleet, record: Record::default(), keys: 0, members: vec![0, 1, 2], dice: Dice(seed()) };
    trial.record.fill(&addresses, 200, VALUE);
    trial.fleet.delay_frames(true);
    let clients = trial.record.start_clients(&addresses);
    pass(Duration::from_secs(1));
    let (killed, paused) = (trial.dice.index(3), trial.dice.index(3));
    trial.fleet.kill(killed);
    trial.fleet.start(killed);
    trial.fleet.signal(paused, Signal::STOP);
    pass(PAUSE);
    trial.fleet.signal(paused, Signal::CONT);
    pass(Duration::from_secs(1));
    trial.record.add(clients);

    trial.fleet.see(3);
    super::drain(&trial.fleet.nodes());
    trial.record.check("nodes that stay", &addresses);
}

/// Shows that the check can fail.
#[test]
#[should_panic(expected = "misses")]
fn the_check_finds_a_lost_key() {
    let fleet = Fleet::of_three(Kind::Plain, &[]);
    let addresses = [0, 1, 2].map(|at| fleet.address(at));
    let mut record = Record::default();
    record.fill(&addresses, 5, VALUE);
    eventually("the node has the key", || !fleet.node(0).local_versions("still-3").is_empty());
    fleet.node(0).delete("/kv/still-3").ok();
    record.check("a delete that is not in the history", &addresses);
}

#[test]
#[ignore = "slow"]
fn a_cluster_grows_and_shrinks_by_three_under_load_and_loses_nothing() {
    let mut trial = Trial::begin();
    for _ in 0..setting("SLOOP_TEST_CHANGE_ROUNDS", 1) {
        trial.grow(3);
        trial.shrink(3);
    }
    trial.end("3 to 6 and back at once");
}

#[test]
#[ignore = "slow"]
fn a_cluster_grows_and_shrinks_one_by_one_under_load_and_loses_nothing() {
    let (mut trial, steps) = (Trial::begin(), setting("SLOOP_TEST_CHANGE_STEPS", 1));
    for _ in 0..setting("SLOOP_TEST_CHANGE_ROUNDS", 1) {
        (0..steps).for_each(|_| trial.grow(1));
        (0..steps).for_each(|_| trial.shrink(1));
    }
    trial.end("one by one and back");
}
