//! Tests that the first write of a key needs no reader thread.

use crate::harness::NodeBuilder;

#[test]
fn new_keys_need_few_reads_after_a_restart() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..150 {
        node.put(&format!("old{n}"), "v");
    }
    node.kill();

    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..150 {
        node.put(&format!("new{n}"), "v");
    }
    // Each of the eight trees has one filter block to load.
    let reads = node.metric("sloop_lsm_reads_total");
    assert!(reads < 20.0, "{reads} reads");
    for n in 0..150 {
        assert_eq!(node.request("GET", &format!("/kv/old{n}"), &[], b"").status, 200, "old{n}");
    }
}
