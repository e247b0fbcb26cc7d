//! One of three nodes is killed, paused or partitioned under load. The clients of the other nodes do not notice, and
//! the node receives the writes that it missed through hinted handoff.

use std::time::Duration;

use rustix::process::Signal;
use sloop_loadgen::now;

use super::steady_load::{SteadyLoad, client_count};
use super::test_cluster::{ClusterView, TestCluster};
use crate::harness::{eventually, eventually_within};
use crate::settings::setting;
use crate::timing::Timing;

/// Maximum p99 latency during a fault.
const MAX_P99: Duration = Duration::from_secs(2);

const VICTIM: usize = 1;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
    /// Cuts all links of the victim.
    Isolate,
    /// Cuts the link between n0 and the victim. Both can still reach a quorum.
    CutLink,
    /// Cuts only the direction from n0 to the victim.
    CutOneWay,
}

impl Fault {
    fn inject(self, cluster: &mut TestCluster) {
        match self {
            Fault::Kill => cluster.kill(VICTIM),
            Fault::Pause => cluster.node(VICTIM).signal(Signal::STOP),
            Fault::Isolate => {
                cluster.cut(0, VICTIM);
                cluster.cut(2, VICTIM);
            }
            Fault::CutLink => cluster.cut(0, VICTIM),
            Fault::CutOneWay => cluster.cut_one_way(0, VICTIM),
        }
    }

    /// Waits until the other nodes have reacted to the fault, and ends it.
    fn recover(self, cluster: &mut TestCluster, timing: Timing) {
        let others = [cluster.node(0), cluster.node(2)];
        if matches!(self, Fault::Kill | Fault::Pause) {
            eventually("hints are stored", || others.iter().any(|node| node.metric("sloop_hints_stored_total") > 0.0));
        }
        match self {
            Fault::Kill => cluster.start(VICTIM),
            Fault::Pause => {
                eventually_within(timing.timeout(Duration::ZERO), "the others detect the pause", || {
                    others.iter().all(|node| ClusterView::of(node).up <= 2.0)
                });
                cluster.node(VICTIM).signal(Signal::CONT);
            }
            Fault::Isolate | Fault::CutLink | Fault::CutOneWay => {
                cluster.heal(0, VICTIM);
                cluster.heal(2, VICTIM);
            }
        }
    }

    /// Returns whether the fault may affect the clients of this node.
    fn affects(self, node: u16) -> bool {
        usize::from(node) == VICTIM && !matches!(self, Fault::CutLink | Fault::CutOneWay)
    }
}

/// Injects a fault under load, and checks failures, hinted handoff, the final values and, in timing tests, latency.
fn run(fault: Fault, timing: Timing) {
    let duration = Duration::from_secs(setting("SLOOP_TEST_FAULT_SECONDS", 3));
    let mut cluster = match fault {
        Fault::Kill | Fault::Pause => TestCluster::mixed(3, &[]).without_seeds(),
        _ => TestCluster::mixed_with_proxies(3, &[]),
    };
    let load = SteadyLoad::start(&cluster.addresses());
    load.run_for(duration + Duration::from_secs(1));

    let start = now();
    fault.inject(&mut cluster);
    load.run_for(duration);
    let end = now();
    fault.recover(&mut cluster, timing);
    cluster.wait_until_stable();
    cluster.wait_for_hint_delivery();
    println!("{fault:?}: {} hints delivered after {:.1?}", cluster.sum("sloop_hints_stored_total"), end.elapsed());
    load.run_for(duration.saturating_sub(end.elapsed()));
    let result = load.stop();

    let failures = result.recorder.samples().iter().filter(|(_, sample)| !sample.result.is_success());
    let (expected, unexpected): (Vec<_>, Vec<_>) = failures.copied().partition(|(node, _)| fault.affects(*node));
    assert!(unexpected.is_empty(), "requests to other nodes failed: {unexpected:?}");
    assert!(expected.len() <= client_count(), "more requests failed than were in flight: {expected:?}");
    if timing == Timing::Checked {
        let [before, during, after] = [start - duration, start, end].map(|from| {
            let window = result.recorder.micros_at(from)..result.recorder.micros_at(from + duration);
            result.recorder.latencies(|node, sample| window.contains(&sample.start_us) && !fault.affects(node))
        });
        println!("  before: {before}\n  during: {during}\n  after: {after}");
        println!("  p99 during / before: {:.2}", during.p99.div_duration_f64(before.p99));
        assert!(during.p99 < MAX_P99, "{during}");
    }
    eventually("no request is in flight", || cluster.sum("sloop_peer_requests_in_flight") == 0.0);
    cluster.wait_for_hint_delivery();
    result.verify(&cluster.addresses());
}

#[test]
#[ignore = "slow"]
fn killed_node_fails_only_its_own_clients() {
    run(Fault::Kill, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn killed_node_delays_only_its_own_clients() {
    run(Fault::Kill, Timing::Checked);
}

#[test]
#[ignore = "slow"]
fn paused_node_fails_only_its_own_clients() {
    run(Fault::Pause, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn paused_node_delays_only_its_own_clients() {
    run(Fault::Pause, Timing::Checked);
}

#[test]
#[ignore = "slow"]
fn isolated_node_fails_only_its_own_clients() {
    run(Fault::Isolate, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn isolated_node_delays_only_its_own_clients() {
    run(Fault::Isolate, Timing::Checked);
}

#[test]
#[ignore = "slow"]
fn cut_link_fails_no_request() {
    run(Fault::CutLink, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn cut_link_delays_no_request() {
    run(Fault::CutLink, Timing::Checked);
}

#[test]
#[ignore = "slow"]
fn one_way_partition_fails_no_request() {
    run(Fault::CutOneWay, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn one_way_partition_delays_no_request() {
    run(Fault::CutOneWay, Timing::Checked);
}

#[test]
#[should_panic(expected = "not one of")]
fn verification_detects_a_lost_write() {
    let cluster = TestCluster::new(3, &[]);
    let load = SteadyLoad::start(&cluster.addresses());
    // This is the first key that a client writes. Its next 39 requests write other keys.
    eventually("the key is written", || !cluster.node(0).local_versions("c0-0").is_empty());
    let result = load.stop();
    cluster.node(0).delete("/kv/c0-0").ok();
    result.verify(&cluster.addresses());
}
