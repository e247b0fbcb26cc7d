//! Staleness bounds and replication lag between regions.

use std::time::Duration;

use sloop_replication::shard::Shard;
use sloop_wire::message::{Get, Put, Request, RequestOptions, WriteMode};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::types::{Key, Value};

use super::repair::{cluster, perform};
use crate::event::NodeIndex;
use crate::scripts::interpreter::{CLIENTS, Script};

/// Nodes with even and odd indices form one region each.
const TWO_REGIONS: &str = "nodes=6 n=6 r=4 w=4 regions=2 rtt=80ms anti-entropy=5s";

const STEP: Duration = Duration::from_millis(20);
const LIMIT: Duration = Duration::from_millis(500);

fn key() -> Key {
    Key::new("k").unwrap()
}

fn shard(script: &Script, node: NodeIndex) -> &Shard {
    script.world.cluster.nodes[node].shards().next().expect("the node is running on one core").1
}

fn bound(script: &Script, node: NodeIndex) -> Option<Duration> {
    shard(script, node).local_staleness(script.world.cluster.env.ring().partition(&key()))
}

/// Returns the lag of node 0 behind its own region and behind the other one.
fn lags(script: &Script) -> [Duration; 2] {
    let lags = shard(script, 0).replication_lag();
    [0, 1].map(|region| lags[region].lag.expect("every partition has a proof"))
}

/// Makes 50 blind writes per second to one key, through all nodes in turn, while node 0 serves local reads that accept
/// [`LIMIT`]. Returns the percentage of the time for which that node could answer them alone.
fn percent_within_limit(script: &mut Script, steps: usize, write_quorum: u8) -> usize {
    let mut within_limit = 0;
    for step in 0..steps {
        let world = &mut script.world;
        let options = RequestOptions { quorum: write_quorum, ..RequestOptions::default() };
        let value = Value::new(world.cluster.env.now.0.to_string().into_bytes()).unwrap();
        let put = Put { key: key(), value, mode: WriteMode::Blind, operation: None, options };
        world.clients.send(1 + step % (CLIENTS - 1), step % 6, Request::Put(put), &mut world.cluster.env);
        if step % 25 == 0 {
            let max_staleness_ms = Some(LIMIT.as_millis() as u32);
            let options = RequestOptions { quorum: LOCAL_QUORUM, max_staleness_ms, ..options };
            let get = Get { key: key(), options, after: None };
            world.clients.send(0, 0, Request::Get(get), &mut world.cluster.env);
        }
        assert!(world.run(STEP), "{:?}", world.cluster.env.checker.violation);
        within_limit += usize::from(bound(script, 0).is_some_and(|bound| bound <= LIMIT));
    }
    script.wait(|world| world.clients.are_done());
    100 * within_limit / steps
}

#[test]
fn hot_key_has_recent_proofs() {
    let mut script = cluster(TWO_REGIONS);
    let percent = percent_within_limit(&mut script, 200, LOCAL_QUORUM);
    assert!(percent >= 90, "{percent}%");
}

#[test]
fn blind_writes_across_regions_cause_no_mismatches() {
    let mut script = cluster(TWO_REGIONS);
    let mismatches = |script: &Script| -> u64 {
        let stats = script.world.cluster.nodes.iter().flat_map(|node| node.stats());
        stats.map(|stats| stats.comparisons - stats.comparisons_equal).sum()
    };
    let before = mismatches(&script);
    percent_within_limit(&mut script, 100, 0);
    assert_eq!(mismatches(&script), before);
}

#[test]
fn proofs_adapt_to_a_skewed_clock() {
    let mut script = cluster(TWO_REGIONS);
    // The cutoff of node 0 is too recent at first.
    script.world.cluster.env.endpoints[0].clock.jump(150);
    script.world.cluster.record_fault(0);
    percent_within_limit(&mut script, 200, LOCAL_QUORUM);
    let bound = bound(&script, 0);
    assert!(bound.is_some_and(|bound| bound < 3 * LIMIT), "{bound:?}");
}

#[test]
fn lag_grows_while_a_region_is_cut() {
    let mut script = cluster(TWO_REGIONS);
    let interval = Duration::from_millis(5_500);
    perform(&mut script, "put k 1 at replica1 / wait 6s");
    assert!(lags(&script).iter().all(|lag| *lag < interval), "{:?}", lags(&script));
    perform(&mut script, "cut the region of replica1");
    for node in ["replica1", "replica2", "replica3", "replica4"] {
        perform(&mut script, &format!("put k {node} q=local at {node} / wait 1s / get k q=local at {node}"));
    }
    assert!(script.world.cluster.nodes.iter().flat_map(|node| node.stats()).all(|stats| stats.quorum_failures == 0));
    let [own, other] = lags(&script);
    assert!(own < interval && other >= Duration::from_secs(8), "{own:?}, {other:?}");
    assert_eq!(bound(&script, 0), Some(other), "the other region may have taken local writes");
    perform(&mut script, "heal / wait 6s");
    assert!(lags(&script).iter().all(|lag| *lag < interval), "{:?}", lags(&script));
}

#[test]
fn proof_predates_the_writes_left_out() {
    let mut script = cluster(TWO_REGIONS);
    // Node 0 picks cutoffs long ago, and the writes of node 1 reach it later than the proofs of nodes 3 and 5 do.
    script.world.cluster.env.endpoints[0].clock.jump(-800);
    script.world.cluster.record_fault(0);
    script.world.cluster.env.network.slow.extend([0, 2, 4].map(|to| ((1, to), Duration::from_millis(600))));
    percent_within_limit(&mut script, 100, LOCAL_QUORUM);
    assert!(bound(&script, 0).is_some_and(|bound| bound > LIMIT));
}

/// Sends a read of the key that accepts [`LIMIT`], and returns its reply.
fn read_with_limit(script: &mut Script, node: NodeIndex, quorum: u8) -> String {
    let max_staleness_ms = Some(LIMIT.as_millis() as u32);
    let options = RequestOptions { quorum, max_staleness_ms, ..RequestOptions::default() };
    let get = Get { key: key(), options, after: None };
    script.world.clients.send(0, node, Request::Get(get), &mut script.world.cluster.env);
    script.perform(&["await", "client"]).result
}

#[test]
fn stale_hedge_response_allows_another_hedge() {
    for paused in ["replica2", "replica3", "replica4", "replica5"] {
        let mut script = cluster("nodes=5 n=5 r=3 w=3 anti-entropy=60s");
        perform(&mut script, &format!("put k 1 at replica1 / wait 1s / pause {paused}"));
        let (node, started_at) = (script.node("replica1"), script.world.cluster.env.now);
        let reply = read_with_limit(&mut script, node, 2);
        let took = script.world.cluster.env.now.since(started_at);
        assert!(reply.contains("found 1") && took < LIMIT, "{paused}: {reply} after {took:?}");
    }
}

#[test]
fn region_without_replica_reads_a_majority() {
    let mut script = cluster("nodes=3 n=2 r=2 w=2 rtt=80ms anti-entropy=5s");
    perform(&mut script, "put k 1 q=local at replica1");
    let spare = script.node("spare1");
    let reply = read_with_limit(&mut script, spare, LOCAL_QUORUM);
    assert!(reply.contains("found 1 (R 2"), "{reply}");
}

#[test]
fn plain_zones_bound_reads_despite_a_dead_node() {
    let mut script = cluster("nodes=3 anti-entropy=5s");
    perform(&mut script, "admin zone replica1 a at replica1 / admin zone replica2 b at replica1");
    perform(&mut script, "admin zone replica3 c at replica1 / admin commit at replica1 / wait until quiescent");
    perform(&mut script, "put k 1 at replica1 / kill replica3 / get k q=1 at replica1 / wait 6s");
    let node = script.node("replica1");
    let reply = read_with_limit(&mut script, node, 1);
    assert!(reply.contains("found 1 (R 1"), "{reply}");
}
