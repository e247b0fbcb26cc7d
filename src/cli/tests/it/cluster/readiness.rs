//! Readiness and `sloop cluster status` while gossip works and the data links do not.

use std::process::Command;

use super::netns::Net;
use super::partitions::three_on;
use super::test_cluster::{Fleet, Kind};
use crate::harness::{SLOOP, TestNode, eventually, request};

fn is_ready(node: &TestNode) -> bool {
    node.get("/health/ready").status == 200
}

fn status(node: &TestNode) -> String {
    let mut command = Command::new(SLOOP);
    command.args(["cluster", "status", "--http", &node.http.to_string()]).env_remove("SLOOP_TOKEN");
    String::from_utf8(command.output().expect("the binary starts").stdout).unwrap()
}

/// Breaks the data links of n2 in an idle cluster with `set_broken(net, true)`, and repairs them again.
fn only_the_affected_node_is_unready(number: u32, set_broken: impl Fn(&Net, bool)) {
    let net = Net::for_three(number);
    let builders = [0, 1, 2].map(|node| net.builder(node));
    let nodes = three_on(&net, &builders);
    eventually("all are ready", || nodes.iter().all(is_ready));

    set_broken(&net, true);
    eventually("n2 is not ready, and mentions the packet size", || {
        let ready = nodes[2].get("/health/ready");
        ready.status == 503 && ready.json()["status"].as_str().unwrap().contains("packet size")
    });
    eventually("the status on another node explains it", || {
        let status = status(&nodes[0]);
        ["n2 is not ready", "n0 reports: n2 responds to gossip", "packet size"].iter().all(|text| status.contains(text))
    });
    for node in &nodes[..2] {
        assert!(is_ready(node));
        node.put("k", &"v".repeat(500));
    }

    set_broken(&net, false);
    eventually("no problem is left", || is_ready(&nodes[2]) && !status(&nodes[0]).contains("packet size"));
}

#[test]
#[ignore = "needs root"]
fn an_mtu_black_hole_makes_only_its_node_unready() {
    only_the_affected_node_is_unready(6, |net, is_broken| net.set_mtu(2, if is_broken { 1_400 } else { 1_500 }));
}

#[test]
#[ignore = "needs root"]
fn blocked_tcp_makes_only_its_node_unready() {
    only_the_affected_node_is_unready(7, |net, is_broken| net.block_tcp(2, if is_broken { "add" } else { "del" }));
}

#[test]
#[ignore = "slow"]
fn a_broken_link_between_two_nodes_is_reported_and_both_stay_ready() {
    let fleet = Fleet::of_three(Kind::Counted, &[]);
    eventually("all are ready", || fleet.nodes().into_iter().all(is_ready));
    fleet.cut(0, 1);
    eventually("a third node shows the link from both ends", || {
        let status = status(fleet.node(2));
        status.contains("n0 reports: n1 responds to gossip") && status.contains("n1 reports: n0 responds to gossip")
    });
    eventually("all are still ready", || fleet.nodes().into_iter().all(is_ready));
    fleet.heal(0, 1);
    eventually("no problem is left", || !status(fleet.node(2)).contains(" reports: "));
}

#[test]
fn a_node_serves_as_soon_as_it_is_ready_after_the_restart_of_a_peer() {
    let mut fleet = Fleet::of(2, Kind::Plain, &[]);
    for _ in 0..2 {
        fleet.kill(1);
        eventually("n0 has lost its quorum", || !is_ready(fleet.node(0)));
        std::thread::scope(|scope| {
            let http = fleet.node(0).http;
            scope.spawn(move || {
                eventually("n0 is ready", || request(http, "GET", "/health/ready", &[], b"").status == 200);
                assert_eq!(request(http, "GET", "/kv/absent", &[], b"").status, 404);
            });
            fleet.start(1);
        });
    }
}
