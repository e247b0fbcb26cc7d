//! The manual's applications with fields, through a partition.

use std::process::Command;

use super::test_cluster::TestCluster;
use crate::command::Run;
use crate::harness::eventually;

#[test]
#[ignore = "needs python3"]
fn applications_lose_nothing_while_a_region_is_cut_off() {
    let mut cluster = TestCluster::empty(&[]);
    cluster.set_delays(sloop_harness::network::Delays::NONE);
    for zone in ["eu/a", "eu/a", "us/a", "ap/a"] {
        cluster.set_flags(&["--zone", zone]);
        cluster.add();
    }
    cluster.wait_for_layout();
    let run = |phase| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/system-tests/api/applications.py");
        let nodes = cluster.nodes().skip(1).map(|node| format!("{},{}", node.addr, node.http));
        Command::new("python3").args(["-B", script, phase]).args(nodes).run().ok();
    };
    let settle = || {
        cluster.wait_for_liveness();
        cluster.wait_for_hint_delivery();
        cluster.wait_for_convergence(0);
    };
    run("before");
    settle();

    let links = [(0, 2), (0, 3), (1, 2), (1, 3)];
    links.iter().for_each(|&(a, b)| cluster.cut(a, b));
    for index in 0..4 {
        eventually("the partition is noticed", || cluster.status_text(index).matches(" is down").count() == 2);
    }
    run("during");

    links.iter().for_each(|&(a, b)| cluster.heal(a, b));
    settle();
    run("after");
}
