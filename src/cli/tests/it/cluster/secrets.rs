//! Rotates the cluster secret node by node under load.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use super::test_cluster::{SECRET, TestCluster};
use crate::harness::{TestNode, eventually, strings};
use crate::recorder::Recorder;

/// Writes the configuration file next to a data directory.
fn write_config(data_dir: &Path, text: &str) {
    fs::write(data_dir.with_extension("toml"), text).unwrap();
}

/// Reloads the configuration, and waits until the node reports the expected outcome.
fn reload(node: &TestNode, is_successful: bool) {
    node.signal(Signal::HUP);
    eventually("the node reloads", || node.metric("sloop_config_last_reload_successful") == f64::from(is_successful));
}

fn start_cluster() -> TestCluster {
    let mut cluster = TestCluster::empty(&[]);
    cluster.local.config.flags.clear();
    cluster = cluster.with_nodes(3, |node| {
        write_config(&node.data_dir, &format!("cluster_secret = '{SECRET}'"));
        node.flags = strings(&["--config", node.data_dir.with_extension("toml").to_str().unwrap()]);
    });
    cluster.without_seeds()
}

/// Returns the configuration of each round of a rotation.
fn rounds() -> [String; 3] {
    [
        format!("cluster_secret = '{SECRET}'\naccepted_secret = 'sesame-opens'"),
        format!("cluster_secret = 'sesame-opens'\naccepted_secret = '{SECRET}'"),
        "cluster_secret = 'sesame-opens'".to_owned(),
    ]
}

fn reload_first_two(cluster: &TestCluster, config: &str) {
    for index in 0..2 {
        // An invalid configuration changes nothing, but it resets the success metric so that the next reload can be
        // detected.
        write_config(&cluster.data_dir(index), "cluster_secret = ");
        reload(cluster.node(index), false);
        write_config(&cluster.data_dir(index), config);
        reload(cluster.node(index), true);
    }
}

#[test]
fn rotation_locks_out_the_old_secret() {
    let cluster = start_cluster();
    for config in rounds() {
        reload_first_two(&cluster, &config);
    }
    let links_to = |index: usize, peer| cluster.node(index).metrics().sum_where("sloop_peer_connections", peer);
    eventually("n2 has no connection", || {
        links_to(0, "n2") + links_to(1, "n2") + cluster.node(2).metric("sloop_peer_connections") == 0.0
    });
    assert_eq!(cluster.node(2).get("/kv/k").status, 503);
}

#[test]
fn secret_rotation_fails_no_request() {
    let mut cluster = start_cluster();
    let mut recorder = Recorder::new();
    let clients = recorder.start_clients(&cluster.addresses());
    for config in rounds() {
        reload_first_two(&cluster, &config);
        write_config(&cluster.data_dir(2), &config);
        cluster.stop(2);
        cluster.start(2);
        cluster.wait_until_stable();
    }
    recorder.stop(clients);
    recorder.assert_no_failures();
    recorder.verify(&cluster.addresses());
}
