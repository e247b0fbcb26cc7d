//! Links between nodes that are cut under load, in one direction or in both.

use std::time::Duration;

use super::faults::{Fault, addresses, check};
use super::netns::Net;
use super::steady_load::Load;
use super::{agree, drain, fault_time, flags, now, secret, together};
use crate::harness::{NodeBuilder, TestNode, eventually};
use crate::timing::Timing;

/// The links to cut, as pairs of sender and receiver.
const ISOLATED: &[(usize, usize)] = &[(0, 1), (1, 0), (1, 2), (2, 1)];
const BOTH_WAYS: &[(usize, usize)] = &[(0, 1), (1, 0)];
const ONE_WAY: &[(usize, usize)] = &[(0, 1)];

/// Starts three nodes on a separate network.
pub(super) fn three_on(net: &Net, builders: &[NodeBuilder; 3]) -> [TestNode; 3] {
    let (secret, join) = (secret(), [0, 1, 2].map(|node| format!("{}:7600", net.address(node))).join(","));
    let nodes = together(|node| {
        let (name, address) = (format!("n{node}"), net.address(node));
        let (listen, http) = (format!("{address}:7600"), format!("{address}:7601"));
        let mut flags = flags(&name, &listen, &join, &secret);
        flags.extend(["--http", &http, "--insecure"]);
        builders[node].start_with(&flags)
    });
    eventually("all agree", || agree(&nodes.each_ref(), 3.0));
    nodes
}

/// Cuts these links under load, heals them, and checks the result. `isolated` is a node without any link.
fn cut_and_heal(what: &str, number: u32, links: &[(usize, usize)], isolated: Option<usize>, timing: Timing) {
    let net = Net::for_three(number);
    let builders = [0, 1, 2].map(|node| net.builder(node));
    let nodes = three_on(&net, &builders);
    let load = Load::begin(&addresses(&nodes));
    load.run_for(fault_time() + Duration::from_secs(1));

    let begun = now();
    links.iter().for_each(|&(from, to)| net.cut(from, to));
    load.run_for(fault_time());
    let over = now();
    links.iter().for_each(|&(from, to)| net.heal(from, to));
    eventually("all agree again", || agree(&nodes.each_ref(), 3.0));
    drain(&nodes.each_ref());
    let drained = over.elapsed();
    load.run_for(fault_time().saturating_sub(drained));
    let record = load.end();

    let stored: f64 = nodes.iter().map(|node| node.metric("sloop_hints_stored_total")).sum();
    println!("{stored} hints");
    check(what, &record, &Fault { begun, over, drained }, isolated, timing);
    eventually("nothing is in flight", || nodes.iter().all(|node| node.metric("sloop_peer_requests_in_flight") == 0.0));
    drain(&nodes.each_ref());
    record.check(&addresses(&nodes));
}

#[test]
#[ignore = "needs root"]
fn an_isolated_node_disturbs_only_its_own_clients() {
    cut_and_heal("an isolated node", 0, ISOLATED, Some(1), Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn an_isolated_node_delays_only_its_own_clients() {
    cut_and_heal("an isolated node", 3, ISOLATED, Some(1), Timing::Checked);
}

#[test]
#[ignore = "needs root"]
fn a_link_cut_both_ways_loses_nothing() {
    cut_and_heal("a link cut both ways", 1, BOTH_WAYS, None, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn a_link_cut_both_ways_delays_no_client() {
    cut_and_heal("a link cut both ways", 4, BOTH_WAYS, None, Timing::Checked);
}

#[test]
#[ignore = "needs root"]
fn a_link_cut_one_way_loses_nothing() {
    cut_and_heal("a link cut one way", 2, ONE_WAY, None, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn a_link_cut_one_way_delays_no_client() {
    cut_and_heal("a link cut one way", 5, ONE_WAY, None, Timing::Checked);
}
