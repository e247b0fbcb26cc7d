//! What operators and load balancers see of slow nodes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::json;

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

#[test]
fn cluster_converges_while_slow_writes_keep_leaving_copies_on_fallbacks() {
    let mut cluster = TestCluster::empty(&[]);
    let delay = cluster.path("delay");
    std::fs::write(&delay, "0").unwrap();
    for _ in 0..4 {
        cluster.add_stopped().flags.extend(["--disk-delay".to_owned(), delay.display().to_string()]);
    }
    cluster.start_all();
    cluster.wait_for_layout();
    std::fs::write(&delay, "80").unwrap();

    let (cluster, is_done) = (&cluster, &AtomicBool::new(false));
    let waited = thread::scope(|scope| {
        for (writer, node) in cluster.nodes().enumerate() {
            scope.spawn(move || {
                for n in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    node.put_json(&format!("{writer}-{n}"), &json!({"valueBase64": ""}));
                }
            });
        }
        let waited = scope.spawn(|| {
            eventually("fallbacks have copies", || cluster.status_total("unownedPartitions") > 0.0);
            cluster.sloop(0, &["wait", "--for", "converged", "--timeout", "50s"]).ok();
        });
        let waited = waited.join();
        is_done.store(true, Ordering::Relaxed);
        waited
    });
    waited.unwrap();
}
