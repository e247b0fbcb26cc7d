//! A cluster whose default quorums are local.

use serde_json::json;

use super::test_cluster::TestCluster;
use crate::harness::eventually;

#[test]
fn region_serves_and_stays_ready_on_its_own() {
    let mut cluster = TestCluster::empty(&[]);
    for zone in ["eu/a", "us/a", "us/b"] {
        cluster.set_flags(&["--zone", zone, "--read-quorum", "local", "--write-quorum", "local"]);
        cluster.add();
    }
    cluster.wait_until_stable();
    assert!(cluster.status_text(0).contains("N 3, R local, W local"));
    cluster.kill(1);
    cluster.kill(2);

    let node = cluster.node(0);
    eventually("the other region is down", || cluster.status_text(0).matches(" is down").count() == 2);
    assert!(node.is_ready());
    let level = &node.put("k", "v")["level"];
    assert_eq!((&level["n"], &level["quorum"]), (&json!(3), &json!(1)));
    assert_eq!(node.values("k"), ["v"]);
    assert_eq!(["local", "2"].map(|r| node.get(&format!("/kv/k?r={r}")).status), [200, 503]);
    assert_eq!(node.delete("/kv/k?w=local").status, 200);
}
