//! Large values stay on disk unless a request needs them.

use std::hash::{DefaultHasher, Hasher};

use super::test_cluster::TestCluster;

const VALUE_BYTES: usize = 256 * 1024;

/// Returns text that LZ4 cannot compress.
fn large_value() -> String {
    let mut hasher = DefaultHasher::new();
    let mut value = String::new();
    while value.len() < VALUE_BYTES {
        hasher.write_u8(0);
        value.push_str(&format!("{:016x}", hasher.finish()));
    }
    value
}

#[test]
fn only_gets_read_large_values() {
    let mut cluster = TestCluster::new(3, &[]);
    let value = large_value();
    for key in ["overwritten", "deleted", "read"] {
        cluster.node(0).put(&format!("{key}?w=3"), &value);
    }
    for index in 0..3 {
        cluster.stop(index);
    }
    cluster.start_all();
    cluster.wait_for_liveness();
    let bytes_read = || cluster.nodes().map(|node| node.bytes_read() as usize).sum::<usize>();
    let node = cluster.node(0);

    let before = bytes_read();
    assert_eq!(node.get("/kv/").ok()["keys"].as_array().map(Vec::len), Some(3));
    node.put("overwritten?w=3", "small");
    node.delete("/kv/deleted?w=3").ok();
    let after_writes = bytes_read();
    assert!(after_writes - before < VALUE_BYTES / 2, "{} bytes were read", after_writes - before);

    assert_eq!(node.values("read"), [value]);
    assert!(bytes_read() - after_writes > VALUE_BYTES / 2, "the value was not on disk");
    assert_eq!(node.values("overwritten"), ["small"]);
    assert!(node.values("deleted").is_empty());
}
