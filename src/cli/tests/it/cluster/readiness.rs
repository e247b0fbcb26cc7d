//! Readiness and `sloop cluster status` while gossip works but the connections between replicas do not.

use std::time::Duration;

use sloop_harness::addrs::NodeAddrs;
use sloop_loadgen::now;

use super::netns::Namespaces;
use super::test_cluster::TestCluster;
use crate::harness::{TestNode, eventually, strings};
use crate::timing::Timing;

/// Breaks the TCP connections of n2 in an idle cluster with `set_broken(true)`, and then repairs them. The advice
/// must mention `cause`.
fn break_connections(network: &Namespaces, cause: &str, set_broken: impl Fn(bool)) {
    let mut cluster = TestCluster::empty(&["--insecure"]);
    for index in 0..3 {
        let node = cluster.add_stopped();
        node.addrs = NodeAddrs::on(network.address(index));
        node.wrapper = strings(&["ip", "netns", "exec", &network.namespace(index)]);
    }
    cluster.start_all();
    cluster.wait_until_stable();
    eventually("all nodes are ready", || cluster.nodes().all(TestNode::is_ready));

    set_broken(true);
    eventually("n2 is not ready, and mentions the cause", || {
        let ready = cluster.node(2).get("/health/ready");
        ready.status == 503 && ready.json()["status"].as_str().unwrap().contains(cause)
    });
    eventually("the status on another node explains it", || {
        let status = cluster.status_text(0);
        (status.contains("n2 is not ready") || status.contains("n2 is unreachable"))
            && status.contains("n0 cannot reach n2")
            && status.contains(cause)
    });
    for node in cluster.nodes().take(2) {
        assert!(node.is_ready());
        node.put("k", &"v".repeat(500));
    }

    set_broken(false);
    eventually("n2 has recovered", || cluster.node(2).is_ready() && !cluster.status_text(0).contains(cause));
}

#[test]
#[ignore = "needs root"]
fn mtu_black_hole_makes_one_node_unready() {
    let network = Namespaces::new(0);
    break_connections(&network, "packet size", |is_broken| network.set_mtu(2, if is_broken { 1_400 } else { 1_500 }));
}

#[test]
#[ignore = "needs root"]
fn blocked_tcp_makes_one_node_unready() {
    let network = Namespaces::new(1);
    break_connections(&network, "firewall", |is_broken| network.set_tcp_blocked(2, is_broken));
}

#[test]
#[ignore = "slow"]
fn cut_link_is_reported_without_affecting_readiness() {
    let cluster = TestCluster::with_proxies(3, &[]);
    eventually("all nodes are ready", || cluster.nodes().all(TestNode::is_ready));
    cluster.cut(0, 1);
    eventually("the third node reports both ends of the link", || {
        let status = cluster.status_text(2);
        status.contains("n0 cannot reach n1") && status.contains("n1 cannot reach n0")
    });
    eventually("all nodes are still ready", || cluster.nodes().all(TestNode::is_ready));
    cluster.heal(0, 1);
    eventually("the reports are gone", || !cluster.status_text(2).contains(" cannot reach "));
}

#[test]
#[ignore = "slow"]
fn node_that_fails_reads_which_others_serve_is_not_ready() {
    cut_five_nodes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn readiness_follows_a_cut_within_five_seconds() {
    cut_five_nodes(Timing::Checked);
}

fn cut_five_nodes(timing: Timing) {
    // If three nodes joined the first two at once, those two would share most partitions, and be the side that serves.
    let mut cluster = TestCluster::with_proxies(3, &[]);
    cluster.add();
    cluster.add();
    cluster.wait_until_stable();
    let ready = || (0..5).filter(|index| cluster.node(*index).is_ready()).collect::<Vec<_>>();
    for (side, other_side) in [(&[0][..], &[3, 4][..]), (&[0, 1], &[2, 3, 4])] {
        eventually("all nodes are ready", || ready().len() == 5);
        let links = || side.iter().flat_map(|a| other_side.iter().map(move |b| (*a, *b)));
        for (a, b) in links() {
            cluster.cut(a, b);
        }
        let cut_at = now();
        let others: Vec<usize> = (side.len()..5).collect();
        eventually("only the other nodes are ready", || ready() == others);
        println!("{side:?} not ready after {:.1?}", cut_at.elapsed());
        timing.assert_below("becoming unready", cut_at.elapsed(), Duration::from_secs(5));
        assert_eq!(cluster.node(0).get("/health/ready").json()["problems"][0]["name"], "no_quorum");
        for (a, b) in links() {
            cluster.heal(a, b);
        }
    }
}

#[test]
fn ready_node_serves_immediately_after_peer_restart() {
    let mut cluster = TestCluster::new(2, &[]);
    let mut peer = cluster.take(1);
    let node = cluster.node(0);
    for _ in 0..2 {
        peer.kill();
        eventually("n0 has lost its quorum", || !node.is_ready());
        peer = cluster.spawn(1);
        eventually("n0 is ready", || node.is_ready());
        assert_eq!(node.get("/kv/absent").status, 404);
    }
}
