//! Changes the cluster secret on one node after the other, while clients work.

use std::fs;

use rustix::process::Signal;

use super::clients::Record;
use super::{agree, secret};
use crate::harness::{NodeBuilder, TestNode, eventually};
use crate::machine::private_listen;

/// Writes the configuration file of a node.
fn configure(builder: &NodeBuilder, own: &str, accepted: Option<&str>) {
    let accepted = accepted.map(|accepted| format!("accepted_secret = '{accepted}'\n"));
    let text = format!("cluster_secret = '{own}'\n{}", accepted.unwrap_or_default());
    fs::write(builder.data_dir().with_extension("toml"), text).unwrap();
}

fn start(builder: &NodeBuilder, name: &str, listen: &str, join: &str) -> TestNode {
    let config = builder.data_dir().with_extension("toml");
    let mut flags = vec!["--cores", "1", "--memory", "96MiB", "--name", name, "--listen", listen];
    flags.extend(["--config", config.to_str().unwrap()]);
    if !join.is_empty() {
        flags.extend(["--join", join]);
    }
    builder.start_with(&flags)
}

/// Reloads the configuration, and waits until the node reports whether that succeeded.
fn reload(node: &TestNode, is_applied: bool) {
    node.signal(Signal::HUP);
    let expected = f64::from(u8::from(is_applied));
    eventually("the node reloads", || node.metric("sloop_config_last_reload_successful") == expected);
}

#[test]
fn a_cluster_changes_its_secret_node_by_node_and_no_request_fails() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let (old, new) = (secret(), "sesame-opens");
    builders.iter().for_each(|builder| configure(builder, &old, None));
    let first = start(&builders[0], "n0", &private_listen(), "");
    let join = first.addr.to_string();
    let second = start(&builders[1], "n1", &private_listen(), &join);
    let mut nodes = [first, second, start(&builders[2], "n2", &private_listen(), &join)];
    eventually("all agree", || agree(&nodes.each_ref(), 3.0));

    let addresses = nodes.each_ref().map(|node| node.addr);
    let mut record = Record::default();
    let clients = record.start_clients(&addresses);
    for (own, accepted) in [(&*old, Some(new)), (new, Some(&*old)), (new, None)] {
        for (builder, node) in builders.iter().zip(&nodes).take(2) {
            // An invalid configuration changes nothing. It also resets the metric that shows the next reload.
            fs::write(builder.data_dir().with_extension("toml"), "cluster_secret = ").unwrap();
            reload(node, false);
            configure(builder, own, accepted);
            reload(node, true);
        }
        // Open connections keep the old secret. A restart opens new connections.
        configure(&builders[2], own, accepted);
        let [_, _, last] = &mut nodes;
        last.signal(Signal::TERM);
        eventually("the node stops", || !last.is_running());
        *last = start(&builders[2], "n2", &addresses[2].to_string(), "");
        eventually("all agree", || agree(&nodes.each_ref(), 3.0));
    }
    record.add(clients);
    record.assert_none_failed();
    record.check("a new cluster secret", &addresses);
}
