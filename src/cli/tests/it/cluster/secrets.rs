//! Changes the cluster secret on one node after the other, while clients work.

use std::fs;

use rustix::process::Signal;

use super::clients::Record;
use super::{agree, secret};
use crate::harness::{Home, Node, eventually};
use crate::machine::private_listen;

/// Writes the configuration file of a node.
fn configure(home: &Home, own: &str, accepted: Option<&str>) {
    let accepted = accepted.map(|accepted| format!("accepted_secret = '{accepted}'\n"));
    let text = format!("cluster_secret = '{own}'\n{}", accepted.unwrap_or_default());
    fs::write(home.data_dir().with_extension("toml"), text).unwrap();
}

fn start(home: &Home, name: &str, listen: &str, join: &str) -> Node {
    let config = home.data_dir().with_extension("toml");
    let mut flags = vec!["--cores", "1", "--memory", "96MiB", "--name", name, "--listen", listen];
    flags.extend(["--config", config.to_str().unwrap()]);
    if !join.is_empty() {
        flags.extend(["--join", join]);
    }
    home.start_with(&flags)
}

/// Reloads the configuration, and waits until the node reports whether that succeeded.
fn reload(node: &Node, is_applied: bool) {
    node.signal(Signal::HUP);
    let expected = f64::from(u8::from(is_applied));
    eventually("the node reloads", || node.metric("sloop_config_last_reload_successful") == expected);
}

#[test]
fn a_cluster_changes_its_secret_node_by_node_and_no_request_fails() {
    let homes = [Home::new(), Home::new(), Home::new()];
    let (old, new) = (secret(), "sesame-opens");
    homes.iter().for_each(|home| configure(home, &old, None));
    let first = start(&homes[0], "n0", &private_listen(), "");
    let join = first.binary.to_string();
    let second = start(&homes[1], "n1", &private_listen(), &join);
    let mut nodes = [first, second, start(&homes[2], "n2", &private_listen(), &join)];
    eventually("all agree", || agree(&nodes.each_ref(), 3.0));

    let addresses = nodes.each_ref().map(|node| node.binary);
    let mut record = Record::default();
    let clients = record.start_clients(&addresses);
    for (own, accepted) in [(&*old, Some(new)), (new, Some(&*old)), (new, None)] {
        for (home, node) in homes.iter().zip(&nodes).take(2) {
            // An invalid configuration changes nothing. It also resets the metric that shows the next reload.
            fs::write(home.data_dir().with_extension("toml"), "cluster_secret = ").unwrap();
            reload(node, false);
            configure(home, own, accepted);
            reload(node, true);
        }
        // Open connections keep the old secret. A restart opens new connections.
        configure(&homes[2], own, accepted);
        let [_, _, last] = &mut nodes;
        last.signal(Signal::TERM);
        eventually("the node stops", || !last.is_running());
        *last = start(&homes[2], "n2", &addresses[2].to_string(), "");
        eventually("all agree", || agree(&nodes.each_ref(), 3.0));
    }
    record.add(clients);
    record.assert_none_failed();
    record.check("a new cluster secret", &addresses);
}
