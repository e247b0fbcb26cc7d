//! What operators and load balancers see of a slow node.

use super::test_cluster::TestCluster;
use crate::harness::eventually;

#[test]
fn slow_disk_is_reported_but_its_node_stays_ready() {
    let mut cluster = TestCluster::empty(&[]);
    let delay = cluster.path("delay");
    std::fs::write(&delay, "700").unwrap();
    cluster.add_stopped();
    cluster.add_stopped();
    cluster.add_stopped().flags.extend(["--disk-delay".to_owned(), delay.display().to_string()]);
    cluster.start_all();
    cluster.wait_until_stable();

    let slow = cluster.node(2);
    eventually("n2 is reported as slow", || {
        cluster.node(0).put("k", "v");
        cluster.status_text(0).contains("n2 has a slow disk") && slow.get("/health/fast").status == 503
    });
    eventually("n2 is ready, and n0 is fast", || slow.is_ready() && cluster.node(0).get("/health/fast").status == 200);
    assert_eq!(slow.metric("sloop_node_slow"), 1.0);
}
