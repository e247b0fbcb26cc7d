//! Restarts of all nodes at the same time, and of nodes that have lost their data.

use std::fs;

use rustix::process::Signal;

use super::{agree, drain, flags, secret, start, three};
use crate::harness::{NodeBuilder, TestNode, eventually};

const NAMES: [&str; 3] = ["n0", "n1", "n2"];
const KEYS: usize = 50;

fn write(nodes: &[TestNode; 3], round: usize) {
    for number in 0..KEYS {
        nodes[number % 3].put(&format!("key-{round}-{number}"), &format!("value-{number}"));
    }
}

/// Asserts that every node returns the values of all rounds so far.
fn check(nodes: &[&TestNode], rounds: usize) {
    for (round, number) in (0..=rounds).flat_map(|round| (0..KEYS).map(move |number| (round, number))) {
        for node in nodes {
            assert_eq!(node.values(&format!("key-{round}-{number}")), [format!("value-{number}")], "{}", node.http);
        }
    }
}

#[test]
#[ignore = "slow"]
fn all_nodes_can_restart_in_any_order() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let mut nodes = three(&builders);
    let addresses = nodes.each_ref().map(|node| node.addr.to_string());
    for (round, order) in [[2, 1, 0], [1, 0, 2], [0, 2, 1]].into_iter().enumerate() {
        write(&nodes, round);
        // In one of the rounds, the nodes stop cleanly.
        for node in nodes {
            if round == 1 {
                node.terminate()
            } else {
                node.kill()
            };
        }

        let mut back = order.map(|node: usize| (node, start(&builders[node], NAMES[node], &addresses[node], "")));
        back.sort_by_key(|(node, _)| *node);
        nodes = back.map(|(_, node)| node);

        eventually("all agree again", || agree(&nodes.each_ref(), 3.0));
        check(&nodes.each_ref(), round);
    }
}

#[test]
fn hints_survive_a_restart() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    let addresses = nodes.each_ref().map(|node| node.addr.to_string());
    let [first, second, third] = nodes;
    third.kill();
    for number in 0..KEYS {
        first.put(&format!("key-{number}"), "missed");
    }
    eventually("each write has a hint", || first.metric("sloop_hints") >= KEYS as f64);
    // The metric includes hints that are not durable yet. They precede this write in the log.
    first.put("key-0", "missed");

    first.kill();
    second.kill();
    let [first, second] = [0, 1].map(|node: usize| start(&builders[node], NAMES[node], &addresses[node], ""));
    eventually("a restart keeps all hints", || first.metric("sloop_hints") == KEYS as f64);
    let third = start(&builders[2], "n2", &addresses[2], "");

    drain(&[&first, &second, &third]);
    for number in 0..KEYS {
        assert_eq!(third.local_versions(&format!("key-{number}")).len(), 1, "{number}");
    }
}

#[test]
#[ignore = "slow"]
fn a_node_that_lost_its_data_cannot_rejoin_without_a_replacement() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    write(&nodes, 0);
    let [first, second, third] = nodes;
    let (join, address, secret) = (first.addr.to_string(), third.addr.to_string(), secret());
    third.kill();
    fs::remove_dir_all(builders[2].data_dir()).unwrap();

    let flags = ["--name", "n2", "--listen", &address, "--join", &join, "--cluster-secret", &secret];
    let refused = builders[2].expect_failure(&flags);

    assert_eq!(refused.status.code(), Some(1));
    assert!(refused.stderr.contains("sloop cluster replace n2"), "{}", refused.stderr);
    check(&[&first, &second], 0);
}

#[test]
#[ignore = "slow"]
fn a_founder_that_lost_its_disk_founds_no_second_cluster() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    write(&nodes, 0);
    let [first, second, third] = nodes;
    let (address, secret) = (first.addr.to_string(), secret());
    first.kill();
    fs::remove_dir_all(builders[0].data_dir()).unwrap();

    // The same command as before, without --join.
    let flags = flags("n0", &address, "", &secret);
    let refused = builders[0].expect_failure(&flags);
    assert_eq!(refused.status.code(), Some(1));
    assert!(refused.stderr.contains("mount its disk"), "{}", refused.stderr);

    let order = |order: &str, body: &[u8]| second.request("POST", &format!("/admin/cluster/{order}"), &[], body).status;
    eventually("the replacement is staged", || order("replace", br#"{"node": "n0"}"#) == 200);
    let first = builders[0].start_with(&flags);
    eventually("the change begins", || order("commit", b"{}") == 200);
    let nodes = [first, second, third];
    eventually("all agree", || agree(&nodes.each_ref(), 3.0));
    check(&nodes.each_ref(), 0);
}

#[test]
fn a_founder_that_lost_its_disk_stops_when_it_hears_from_its_cluster() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    write(&nodes, 0);
    let [first, second, third] = nodes;
    let (address, secret) = (first.addr.to_string(), secret());
    first.kill();
    fs::remove_dir_all(builders[0].data_dir()).unwrap();

    // While the founder starts, the other nodes are paused, and do not respond.
    for node in [&second, &third] {
        node.signal(Signal::STOP);
    }
    let mut alone = builders[0].start_with(&flags("n0", &address, "", &secret));
    for node in [&second, &third] {
        node.signal(Signal::CONT);
    }

    eventually("the founder stops", || !alone.is_running());
    let ended = alone.kill();
    assert_eq!(ended.status.code(), Some(1));
    assert!(ended.stderr.contains("is a member of cluster"), "{}", ended.stderr);
}
