//! The CPU usage of an idle cluster.

use std::time::Duration;

use sloop_loadgen::now;

use super::test_cluster::TestCluster;
use crate::harness::{TestNode, sleep};
use crate::settings::setting;

/// Maximum share of one CPU core: ten times the documented one, because the tests use a debug build.
const MAX_CPU_SHARE: f64 = 0.2;

#[test]
#[ignore = "timing"]
fn idle_nodes_use_little_cpu() {
    let cluster = TestCluster::new(3, &[]);
    // Wait until the gossip about the joins has died down.
    sleep(Duration::from_secs(1));

    let started = now();
    let before: Vec<Duration> = cluster.nodes().map(TestNode::cpu).collect();
    sleep(Duration::from_secs(setting("SLOOP_TEST_IDLE_SECONDS", 3)));
    for (node, before) in cluster.nodes().zip(before) {
        let share = (node.cpu() - before).div_duration_f64(started.elapsed());
        println!("{share:.4} of one core");
        assert!(share < MAX_CPU_SHARE);
    }
}
