//! One of three nodes is killed or paused under load. Clients of the other nodes do not notice, and the node gets the
//! writes that it missed.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::steady_load::{Load, Record};
use super::{agree, drain, fault_time, now, seen, start, three};
use crate::harness::{NodeBuilder, TestNode, eventually, eventually_within};
use crate::timing::Timing;

/// Limit for the p99 latency during a fault.
const P99_MAX: Duration = Duration::from_secs(2);

/// The node with the fault.
const VICTIM: usize = 1;

/// When a fault began and ended.
pub(super) struct Fault {
    pub(super) begun: Instant,
    pub(super) over: Instant,
    /// Time from the end of the fault until all hints were delivered.
    pub(super) drained: Duration,
}

/// Checks that only the victim's own clients saw failures, and in timing tests, that the others were not delayed.
pub(super) fn check(what: &str, record: &Record, fault: &Fault, victim: Option<usize>, timing: Timing) {
    let (own, others) = record.failures(victim);
    println!("{what}, {} clients, {:?}:", record.clients(), fault_time());
    println!("  hints delivered {:.1?} after its end", fault.drained);
    println!("  failed on the victim's own connections: {own:?}");
    assert!(others.is_empty(), "{what}: {others:?}");
    assert!(own.len() <= record.clients(), "{what}: more requests failed than were in flight: {own:?}");
    if timing == Timing::Checked {
        check_latencies(what, record, fault, victim);
    }
}

fn check_latencies(what: &str, record: &Record, fault: &Fault, victim: Option<usize>) {
    let time = fault_time();
    let before = record.times(fault.begun - time, fault.begun, victim);
    let during = record.times(fault.begun, fault.begun + time, victim);
    let after = record.times(fault.over, fault.over + time, victim);
    for (when, times) in [("before", &before), ("during", &during), ("after", &after)] {
        println!("  {when}: {times}");
    }
    println!("  p99 during / before {:.2}", during.p99.as_secs_f64() / before.p99.as_secs_f64());
    assert!(during.p99 < P99_MAX, "{what}: {during}");
}

/// Waits until these nodes have stored hints for writes that the victim missed. Returns their number.
fn wait_for_hints(nodes: [&TestNode; 2]) -> f64 {
    let stored = || nodes.iter().map(|node| node.metric("sloop_hints_stored_total")).sum::<f64>();
    eventually("the node misses writes", || stored() > 0.0);
    stored()
}

pub(super) fn addresses(nodes: &[TestNode; 3]) -> [SocketAddr; 3] {
    nodes.each_ref().map(|node| node.addr)
}

#[test]
fn a_killed_node_disturbs_no_other_client_and_catches_up() {
    kill_under_load(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn a_killed_node_delays_no_other_client() {
    kill_under_load(Timing::Checked);
}

fn kill_under_load(timing: Timing) {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let [first, victim, third] = three(&builders);
    let addresses = [first.addr, victim.addr, third.addr];
    let load = Load::begin(&addresses);
    load.run_for(fault_time() + Duration::from_secs(1));

    let begun = now();
    victim.kill();
    load.run_for(fault_time());
    let stored = wait_for_hints([&first, &third]);
    let over = now();
    let nodes = [first, start(&builders[VICTIM], "n1", &addresses[VICTIM].to_string(), ""), third];
    let ready = over.elapsed();
    eventually("all agree again", || agree(&nodes.each_ref(), 3.0));
    drain(&nodes.each_ref());
    let drained = over.elapsed();
    load.run_for(fault_time().saturating_sub(drained));
    let record = load.end();

    println!("{stored} hints; ready after {ready:.1?}");
    check("kill -9", &record, &Fault { begun, over, drained }, Some(VICTIM), timing);
    drain(&nodes.each_ref());
    record.check(&addresses);
}

#[test]
#[ignore = "slow"]
fn a_paused_node_disturbs_no_other_client_and_catches_up() {
    pause_under_load(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn a_paused_node_delays_no_other_client() {
    pause_under_load(Timing::Checked);
}

fn pause_under_load(timing: Timing) {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    let load = Load::begin(&addresses(&nodes));
    load.run_for(fault_time() + Duration::from_secs(1));

    let begun = now();
    nodes[VICTIM].signal(Signal::STOP);
    load.run_for(fault_time());
    let others = [&nodes[0], &nodes[2]];
    let stored = wait_for_hints(others);
    let detection_limit = timing.timeout(Duration::ZERO);
    eventually_within(detection_limit, "the others detect the pause", || {
        others.iter().all(|node| seen(node).up <= 2.0)
    });
    let over = now();
    nodes[VICTIM].signal(Signal::CONT);
    eventually("all agree again", || agree(&nodes.each_ref(), 3.0));
    drain(&nodes.each_ref());
    let drained = over.elapsed();
    load.run_for(fault_time().saturating_sub(drained));
    let record = load.end();

    println!("{stored} hints");
    check("SIGSTOP", &record, &Fault { begun, over, drained }, Some(VICTIM), timing);
    drain(&nodes.each_ref());
    record.check(&addresses(&nodes));
}

/// Shows that the check can fail.
#[test]
#[should_panic(expected = "not one of")]
fn the_check_finds_a_lost_write() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    let load = Load::begin(&addresses(&nodes));
    // This is the first key that a client writes. Its next 39 requests write other keys.
    eventually("the key is written", || !nodes[0].local_versions("c0-0").is_empty());
    let record = load.end();

    nodes[0].delete("/kv/c0-0").ok();

    record.check(&addresses(&nodes));
}
