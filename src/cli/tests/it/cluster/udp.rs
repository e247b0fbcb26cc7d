//! Nodes that can reach each other only over TCP, like containers without a published UDP port.

use std::time::Duration;

use sloop_harness::network::Cut;
use sloop_harness::network::Delays;

use super::test_cluster::TestCluster;
use crate::harness::sleep;
use crate::timing::Timing;

const WARNING: &str = "UDP to a member is blocked";

#[test]
#[ignore = "slow"]
fn cluster_forms_without_udp_and_warns() {
    run_without_udp(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn blocked_udp_causes_prompt_warning_without_suspicion() {
    run_without_udp(Timing::Checked);
}

fn run_without_udp(timing: Timing) {
    let mut cluster = TestCluster::empty(&[]);
    cluster.set_delays(Delays::NONE);
    for _ in 0..3 {
        let to = cluster.add_stopped().name.clone();
        for from in ["n0", "n1", "n2"] {
            cluster.local.network.cut(from, &to, Cut::UdpOnly);
        }
    }
    cluster.start_all();
    cluster.wait_until_stable();
    match timing {
        Timing::Checked => {
            sleep(Duration::from_secs(6));
            assert!(cluster.is_stable(), "no node is suspected");
        }
        Timing::Unchecked => {
            // A node warns after three seconds without UDP.
            for node in cluster.nodes() {
                node.wait_for_log(WARNING);
            }
            cluster.wait_until_stable();
        }
    }
    for index in 0..3 {
        let stderr = cluster.stop(index).stderr;
        assert!(stderr.contains(WARNING), "{stderr}");
    }
}
