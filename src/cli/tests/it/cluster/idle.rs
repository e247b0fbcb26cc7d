//! The CPU time of an idle cluster.

use std::time::Duration;

use super::{now, pass, three};
use crate::harness::NodeBuilder;
use crate::settings::setting;

/// Share of one core: ten times the documented one, because tests run without optimisation.
const SHARE_MAX: f64 = 0.2;

#[test]
#[ignore = "timing"]
fn three_idle_nodes_use_little_cpu_time() {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    let time = Duration::from_secs(setting("SLOOP_TEST_IDLE_SECONDS", 3));
    // Wait until the gossip about the joins has ended.
    pass(Duration::from_secs(1));

    let (begun, before) = (now(), nodes.each_ref().map(|node| node.cpu()));
    pass(time);
    let took = begun.elapsed();
    let shares: Vec<f64> = nodes
        .iter()
        .zip(before)
        .map(|(node, before)| (node.cpu() - before).as_secs_f64() / took.as_secs_f64())
        .collect();

    println!("idle for {took:.1?}: shares of one core {shares:.4?}");
    assert!(shares.iter().all(|share| *share < SHARE_MAX), "{shares:?}");
}
