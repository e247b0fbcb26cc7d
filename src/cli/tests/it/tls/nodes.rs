//! TLS between nodes.

use super::{Certificates, as_strs};
use crate::harness::{NodeBuilder, TestNode, eventually, exchange, scrape};

fn flags<'a>(name: &'a str, join: &'a str, tls: &'a [String]) -> Vec<&'a str> {
    let mut flags = vec!["--cores", "1", "--memory", "96MiB", "--name", name, "--cluster-secret", "s", "--auto-join"];
    if !join.is_empty() {
        flags.extend(["--join", join]);
    }
    flags.extend(as_strs(tls));
    flags
}

/// Returns whether the node sees this many members as up, and is connected to each of the others.
fn is_fully_connected(node: &TestNode, members: f64) -> bool {
    let metrics = scrape(node.http).expect("the node responds");
    metrics.sum_where("sloop_members", "liveness=\"up\"") == members
        && metrics.sum("sloop_peer_connections") == members - 1.0
        && metrics.sum("sloop_layout_nodes") == members
}

#[test]
fn tls_and_plaintext_nodes_form_one_cluster() {
    let certificates = Certificates::new(&["n1", "n2"]);
    let first = NodeBuilder::new().start_with(&flags("n1", "", &certificates.flags_with_ca("n1")));
    let join = first.addr.to_string();
    let second = NodeBuilder::new().start_with(&flags("n2", &join, &certificates.flags_with_ca("n2")));
    let third = NodeBuilder::new().start_with(&flags("n3", &join, &[]));
    let nodes = [&first, &second, &third];
    eventually("all nodes are connected", || nodes.iter().all(|node| is_fully_connected(node, 3.0)));
    for (i, node) in nodes.iter().enumerate() {
        node.put(&format!("k{i}"), "value");
    }
    for node in nodes {
        assert!((0..3).all(|i| node.values(&format!("k{i}")) == ["value"]));
    }
}

#[test]
fn node_with_untrusted_certificate_cannot_join() {
    let certificates = Certificates::new(&["n1"]);
    let member = NodeBuilder::new().start_with(&flags("n1", "", &certificates.flags_with_ca("n1")));
    let join = member.addr.to_string();
    let other_ca = Certificates::new(&["n2"]);
    let tls = other_ca.flags_with_ca("n2");
    let outsider = NodeBuilder::new().spawn(([127, 0, 0, 1], 0).into(), &flags("n2", &join, &tls));
    let rejected = |name: &str| scrape(member.http).unwrap().sum_where(name, "outcome=\"rejected\"");
    eventually("the outsider is rejected", || rejected("sloop_handshakes_total") > 1.0);
    outsider.wait_for_log("its certificate is not signed by the given CA");
}

#[test]
fn tls_required_cluster_rejects_plaintext() {
    let certificates = Certificates::new(&["n1", "n2"]);
    let required = |node: &str| [certificates.flags_with_ca(node), vec!["--tls-required".to_owned()]].concat();
    let first = NodeBuilder::new().start_with(&flags("n1", "", &required("n1")));
    let join = first.addr.to_string();
    let second = NodeBuilder::new().start_with(&flags("n2", &join, &required("n2")));
    let status = |node: &TestNode| certificates.run_http(node, &["cluster", "status"]).stdout;
    let is_complete = |output: &str| {
        output.contains("n2") && output.matches(" up ").count() == 2 && !output.contains("did not report")
    };
    eventually("both nodes see each other and each other's statistics", || {
        [&first, &second].iter().all(|node| is_complete(&status(node)))
    });

    let plain = first.run(&["get", "k"]).error();
    assert!(plain.contains("accepts only TLS"), "{plain}");
    assert_eq!(exchange(first.http, b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n").status, 426);
    let outsider = NodeBuilder::new().spawn(([127, 0, 0, 1], 0).into(), &flags("n3", &join, &[]));
    outsider.wait_for_log("accepts only TLS");
    let output = status(&first);
    assert!(output.contains("n2") && !output.contains("n3"), "the cluster has no third node: {output}");
}
