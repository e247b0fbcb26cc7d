//! `sloop bench` routes its requests as the bundled clients do.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use super::test_cluster::TestCluster;
use crate::command::Finished;
use crate::harness::{TestNode, eventually};

/// Returns the number of requests that were first sent to the wrong node or core.
fn misrouted(cluster: &TestCluster) -> f64 {
    let crossed = |node: &TestNode| node.metrics().sum_where("sloop_cross_core_requests_total", r#"source="client""#);
    cluster.sum("sloop_requests_forwarded_total") + cluster.nodes().map(crossed).sum::<f64>()
}

#[test]
#[ignore = "slow"]
fn bench_routes_requests_and_follows_the_ring() {
    let mut cluster = TestCluster::empty(&[]).with_cores(&[2]).with_nodes(4, |_| {});
    cluster.wait_for_layout();
    cluster.wait_for_liveness();
    let bench = ["bench", "--workload", "a", "--distribution", "uniform", "--connections", "2"];
    cluster.sloop(0, &[&bench[..], &["--operations", "200"]].concat()).expect_code(0);
    assert_eq!(misrouted(&cluster), 0.0);
    cluster.sloop(0, &[&bench[..], &["--operations", "200", "--no-routing"]].concat()).expect_code(0);
    assert!(misrouted(&cluster) > 0.0);

    let mut command = cluster.node(0).command(&bench);
    command.args(["--rate", "200", "--duration", "600s"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let before = cluster.sum("sloop_operations_total");
    let run = command.spawn().unwrap();
    eventually("the run starts", || cluster.sum("sloop_operations_total") > before);

    // This is the only node whose address the benchmark was given.
    cluster.kill(0);
    let before = cluster.sum("sloop_operations_total");
    eventually("the other nodes get requests", || cluster.sum("sloop_operations_total") > before + 20.0);
    cluster.cores = &[3];
    cluster.start(0);
    eventually("requests are routed to the new cores", || {
        let on_new_core = || cluster.node(0).metrics().sum_where("sloop_operations_total", r#"core="2""#);
        let (misrouted_before, before) = (misrouted(&cluster), on_new_core());
        eventually("the new core gets requests", || on_new_core() >= before + 5.0);
        misrouted(&cluster) == misrouted_before
    });
    kill_process(Pid::from_child(&run), Signal::INT).unwrap();
    let finished = Finished::wait(run);
    assert!(!finished.stderr.contains("panicked"), "{finished:?}");
}
