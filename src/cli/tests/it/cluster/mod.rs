//! Clusters of real processes, and the effects of faults on their clients.
//!
//! With `--nocapture` the tests print latencies. Only the timing tests put limits on them. tests/README.md lists the
//! settings for the length and the number of faults.

mod join;
mod bootstrap;
mod readiness;
mod drain;
mod logs;
mod dns;
mod secrets;
mod udp;
mod steady_load;
mod netns;
mod faults;
mod partitions;
mod failure_detection;
mod restart;
mod large_cluster;
mod idle;
mod proxy;
mod test_cluster;
mod clients;
mod topology;
mod lost_disks;
mod full_disks;
mod repair_priority;
mod tombstones;
mod expiry;
mod late_retries;
mod anti_entropy;
mod corruption;
mod operators;
mod overwrite;
mod listing;
mod hotspots;
mod backup;
mod upgrade;

use std::time::{Duration, Instant};

use crate::harness::{NodeBuilder, TestNode, eventually, scrape};
use crate::machine::private_listen;
use crate::settings::setting;

const SECRET: &str = "open sesame for all nodes";

fn secret() -> String {
    SECRET.replace(' ', "-")
}

/// Starts a cluster node with one core. `join` has the addresses of members.
fn start(builder: &NodeBuilder, name: &str, listen: &str, join: &str) -> TestNode {
    builder.start_with(&flags(name, listen, join, &secret()))
}

/// Starts a cluster node on a new address, which it can use again after a restart.
fn start_new(builder: &NodeBuilder, name: &str, join: &str) -> TestNode {
    start(builder, name, &private_listen(), join)
}

fn flags<'a>(name: &'a str, listen: &'a str, join: &'a str, secret: &'a str) -> Vec<&'a str> {
    let mut flags = vec!["--cores", "1", "--memory", "96MiB", "--name", name, "--listen", listen];
    flags.extend(["--cluster-secret", secret]);
    if !join.is_empty() {
        flags.extend(["--join", join]);
    }
    flags
}

/// How a node sees its cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Seen {
    /// The number of the layout.
    layout: f64,
    /// Nodes in it.
    nodes: f64,
    /// Members that are up.
    up: f64,
    /// Whether the node has a connection to each of them. Gossip can report a member as up before that, and until then
    /// requests fail for lack of a quorum.
    is_connected: bool,
    /// Whether a layout change is in progress. Its last step already shows the new layout.
    is_changing: bool,
}

fn seen(node: &TestNode) -> Seen {
    let metrics = scrape(node.http).expect("the node answers");
    let sum = |name| metrics.sum(name);
    let up = metrics.sum_where("sloop_members", "liveness=\"up\"");
    let is_changing = sum("sloop_layout_change_step") != 0.0;
    let is_connected = sum("sloop_peer_connections") >= up - 1.0;
    Seen { layout: sum("sloop_layout_number"), nodes: sum("sloop_layout_nodes"), up, is_connected, is_changing }
}

/// Whether all nodes have the same layout in force, with this number of members, and see all of them up.
fn agree(nodes: &[&TestNode], members: f64) -> bool {
    let seen: Vec<Seen> = nodes.iter().map(|node| seen(node)).collect();
    seen.iter()
        .all(|one| *one == seen[0] && one.nodes == members && one.up == members && one.is_connected && !one.is_changing)
}

/// Starts a cluster of three nodes.
fn three(builders: &[NodeBuilder; 3]) -> [TestNode; 3] {
    let first = start_new(&builders[0], "n0", "");
    let join = first.addr.to_string();
    let (second, third) = (start_new(&builders[1], "n1", &join), start_new(&builders[2], "n2", &join));
    let nodes = [first, second, third];
    eventually("all agree", || agree(&nodes.each_ref(), 3.0));
    nodes
}

/// Starts three nodes at the same time, because each may wait for the others.
fn together(start: impl Fn(usize) -> TestNode + Sync) -> [TestNode; 3] {
    let start = &start;
    std::thread::scope(|scope| {
        let starts = [0, 1, 2].map(|at| scope.spawn(move || start(at)));
        starts.map(|started| started.join().expect("the node starts"))
    })
}

/// How long a fault lasts, and how long latencies are measured before it.
fn fault_time() -> Duration {
    Duration::from_secs(setting("SLOOP_TEST_FAULT_SECONDS", 3))
}

#[expect(clippy::disallowed_methods, reason = "the tests measure times")]
fn now() -> Instant {
    Instant::now()
}

/// Sleeps, while clients and nodes work.
fn pass(time: Duration) {
    #[expect(clippy::disallowed_methods, reason = "a fault lasts for a fixed time")]
    std::thread::sleep(time);
}

/// The number of hints on all nodes.
fn hints(nodes: &[&TestNode]) -> f64 {
    nodes.iter().map(|node| node.metric("sloop_hints")).sum()
}

/// Waits until no node has a hint, and returns how long that took.
fn drain(nodes: &[&TestNode]) -> Duration {
    let begun = now();
    eventually("the hints are delivered", || hints(nodes) == 0.0);
    begun.elapsed()
}
