//! Nodes that form a cluster, and nodes that it refuses.

use std::fs;

use sloop_cluster::addrs::NodeAddrs;

use super::{agree, flags, secret, seen, start, start_new, three, together};
use crate::harness::{NodeBuilder, TestNode, eventually, scrape};

#[test]
fn three_nodes_form_one_cluster_again_after_all_were_stopped() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    let layout = seen(&nodes[0]).layout;

    let addresses = nodes.each_ref().map(|node| node.addr.to_string());
    for node in nodes {
        assert_eq!(node.terminate().status.code(), Some(0));
    }
    let names = ["n0", "n1", "n2"];
    let again =
        builders.iter().zip(names).zip(&addresses).map(|((builder, name), address)| start(builder, name, address, ""));
    let nodes: Vec<TestNode> = again.collect();

    eventually("all agree again", || agree(&nodes.iter().collect::<Vec<_>>(), 3.0));
    assert_eq!(seen(&nodes[1]).layout, layout, "the layout is the same");
}

#[test]
fn nodes_with_the_same_join_list_form_one_cluster() {
    let (builders, secret) = ([NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()], secret());
    let places = [(); 3].map(|()| NodeAddrs::find().unwrap());
    let join = places.map(|place| place.node().to_string()).join(",");
    let nodes = together(|at| {
        let (name, listen, http) = (format!("n{at}"), places[at].node().to_string(), places[at].http().to_string());
        builders[at].start_with(&[&flags(&name, &listen, &join, &secret)[..], &["--http", &http]].concat())
    });
    eventually("all agree", || agree(&nodes.each_ref(), 3.0));
}

#[test]
fn a_paused_node_counts_as_down_until_it_continues() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);

    nodes[2].signal(rustix::process::Signal::STOP);
    eventually("the others see the node as down", || nodes[..2].iter().all(|node| seen(node).up == 2.0));
    nodes[2].signal(rustix::process::Signal::CONT);
    eventually("all agree again", || agree(&nodes.each_ref(), 3.0));
}

#[test]
fn a_node_with_another_secret_is_refused_and_counted() {
    let (builder, other) = (NodeBuilder::new(), NodeBuilder::new());
    let node = start_new(&builder, "n0", "");
    let refused = |node: &TestNode| {
        let metrics = scrape(node.http).expect("the node answers");
        metrics.sum_where("sloop_handshakes_total", "outcome=\"refused\"")
    };
    let before = refused(&node);
    let join = node.addr.to_string();

    let ended = other.expect_failure(&["--name", "n1", "--join", &join, "--cluster-secret", "another"]);

    assert_eq!(ended.status.code(), Some(1));
    assert!(ended.stderr.contains("cluster_secret"), "{}", ended.stderr);
    eventually("the refusal is counted", || refused(&node) > before);
}

#[test]
fn a_data_directory_keeps_the_name_of_its_node() {
    let builder = NodeBuilder::new();
    start_new(&builder, "n0", "").terminate();

    let secret = secret();
    let ended = builder.expect_failure(&["--name", "n1", "--cluster-secret", &secret]);
    assert_eq!(ended.status.code(), Some(1));
    assert!(ended.stderr.contains("--name n0"), "{}", ended.stderr);

    let node = builder.start_with(&["--cores", "1", "--cluster-secret", &secret]);
    let named = crate::harness::request(node.http, "GET", "/admin/health", &[], b"");
    assert_eq!(named.status, 200, "without --name the node keeps its name");
}

#[test]
fn a_node_of_another_cluster_cannot_join() {
    let (builder, other) = (NodeBuilder::new(), NodeBuilder::new());
    let node = start_new(&builder, "n0", "");
    start_new(&other, "n1", "").terminate();

    let (secret, join) = (secret(), node.addr.to_string());
    let ended = other.expect_failure(&["--name", "n1", "--cluster-secret", &secret, "--join", &join]);

    assert_eq!(ended.status.code(), Some(1));
    assert!(ended.stderr.contains("belongs to cluster"), "{}", ended.stderr);
}

#[test]
#[ignore = "slow"]
fn an_old_image_and_a_taken_name_are_refused_and_left_alone() {
    let (builder, joined, image) = (NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new());
    let node = start_new(&builder, "n0", "");
    let join = node.addr.to_string();
    let member = start_new(&joined, "n1", &join);
    eventually("both agree", || agree(&[&node, &member], 2.0));

    let secret = secret();
    let taken = image.expect_failure(&["--name", "n1", "--join", &join, "--cluster-secret", &secret]);
    assert_eq!(taken.status.code(), Some(1));
    assert!(taken.stderr.contains("belongs to another node"), "{}", taken.stderr);
    fs::remove_dir_all(image.data_dir()).unwrap();

    member.terminate();
    copy(&joined.data_dir(), &image.data_dir());
    let member = start_new(&joined, "n1", "");
    eventually("both agree", || agree(&[&node, &member], 2.0));
    member.terminate();
    eventually("the other node sees it as down", || seen(&node).up == 1.0);

    let refused = image.expect_failure(&["--name", "n1", "--cluster-secret", &secret]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(refused.stderr.contains("old image"), "{}", refused.stderr);
}

pub(super) fn copy(from: &std::path::Path, to: &std::path::Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy(&entry.path(), &target),
            false => fs::copy(entry.path(), target).map(|_bytes| ()).unwrap(),
        }
    }
}
