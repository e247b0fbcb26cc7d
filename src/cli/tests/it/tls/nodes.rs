//! TLS between nodes.

use super::{Certificates, refused, sloop, text, words};
use crate::harness::{NodeBuilder, TestNode, eventually, exchange, scrape};

fn flags<'a>(name: &'a str, join: &'a str, tls: &'a [String]) -> Vec<&'a str> {
    let mut flags = vec!["--cores", "1", "--memory", "96MiB", "--name", name, "--cluster-secret", "s", "--auto-join"];
    if !join.is_empty() {
        flags.extend(["--join", join]);
    }
    flags.extend(words(tls));
    flags
}

/// Whether the node sees this number of members up, and has a connection to each of the others.
fn sees(node: &TestNode, members: f64) -> bool {
    let metrics = scrape(node.http).expect("the node answers");
    metrics.sum_where("sloop_members", "liveness=\"up\"") == members
        && metrics.sum("sloop_peer_connections") == members - 1.0
        && metrics.sum("sloop_layout_nodes") == members
}

#[test]
fn nodes_with_and_without_certificates_are_one_cluster() {
    let (builders, certificates) =
        ([NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()], Certificates::new(&["n1", "n2"]));
    let first = builders[0].start_with(&flags("n1", "", &certificates.flags_with_ca("n1")));
    let join = first.addr.to_string();
    let second = builders[1].start_with(&flags("n2", &join, &certificates.flags_with_ca("n2")));
    let third = builders[2].start_with(&flags("n3", &join, &[]));
    let nodes = [&first, &second, &third];
    eventually("all are linked", || nodes.iter().all(|node| sees(node, 3.0)));
    for (at, node) in nodes.iter().enumerate() {
        node.put(&format!("k{at}"), "value");
    }
    for node in nodes {
        assert!((0..3).all(|at| node.values(&format!("k{at}")) == ["value"]));
    }
}

#[test]
fn a_node_with_a_certificate_of_another_ca_cannot_join() {
    let (builders, certificates) = ([NodeBuilder::new(), NodeBuilder::new()], Certificates::new(&["n1"]));
    let member = builders[0].start_with(&flags("n1", "", &certificates.flags_with_ca("n1")));
    let (join, other) = (member.addr.to_string(), Certificates::new(&["n2"]));
    let tls = other.flags_with_ca("n2");
    let stranger = builders[1].spawn(([127, 0, 0, 1], 0).into(), &flags("n2", &join, &tls));
    let refusal = |name: &str| scrape(member.http).unwrap().sum_where(name, "outcome=\"refused\"");
    eventually("the stranger was refused", || refusal("sloop_handshakes_total") > 1.0);
    stranger.wait_for_log("its certificate is not signed by the given CA");
}

#[test]
fn nodes_that_require_tls_refuse_everything_else_and_find_each_other() {
    let (builders, certificates) =
        ([NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()], Certificates::new(&["n1", "n2"]));
    let required = |node: &str| [certificates.flags_with_ca(node), vec!["--tls-required".to_owned()]].concat();
    let first = builders[0].start_with(&flags("n1", "", &required("n1")));
    let join = first.addr.to_string();
    let second = builders[1].start_with(&flags("n2", &join, &required("n2")));
    let status = |node: &TestNode| text(&certificates.run_http(node, &["cluster", "status"]).stdout);
    let is_whole =
        |shown: &str| shown.contains("n2") && shown.matches(" up ").count() == 2 && !shown.contains("numbers");
    eventually("both nodes see each other and each other's numbers", || {
        [&first, &second].iter().all(|node| is_whole(&status(node)))
    });

    let plain = refused(&sloop(&["get", "k", "--addr", &join]));
    assert!(plain.contains("accepts only TLS"), "{plain}");
    assert_eq!(exchange(first.http, b"GET /health/live HTTP/1.1\r\nHost: a\r\n\r\n").status, 426);
    let stranger = builders[2].spawn(([127, 0, 0, 1], 0).into(), &flags("n3", &join, &[]));
    stranger.wait_for_log("accepts only TLS");
    let shown = status(&first);
    assert!(shown.contains("n2") && !shown.contains("n3"), "the cluster has no third node: {shown}");
}
