//! A block of a single node is corrupt, so there is no replica to restore it from.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::harness::{NodeBuilder, TestNode, eventually, list_files};

const FLAGS: [&str; 2] = ["--cores", "1"];
const KEYS: usize = 160;

pub(crate) fn largest_table(data_dir: &Path) -> PathBuf {
    let tables = list_files(&data_dir.join("lsm")).into_iter().filter(|path| path.iter().any(|part| part == "tables"));
    tables.max_by_key(|path| fs::metadata(path).unwrap().len()).expect("the node has data")
}

/// Overwrites four bytes in the first data block of the largest SSTable.
pub(crate) fn corrupt_first_block(data_dir: &Path) {
    File::options().write(true).open(largest_table(data_dir)).unwrap().write_all_at(b"rot!", 100).unwrap();
}

fn value(i: usize) -> String {
    format!("{i:2000}")
}

/// Returns the keys whose reads have this HTTP status. All other keys must have their value.
fn keys_with_status(node: &TestNode, status: u16) -> Vec<usize> {
    let has_status = |i: &usize| {
        let reply = node.request("GET", &format!("/kv/k{i}"), &[("Accept", "application/octet-stream")], b"");
        assert!(reply.status == status || reply.body == value(*i).as_bytes(), "k{i}: {}", reply.status);
        reply.status == status
    };
    (0..KEYS).filter(has_status).collect()
}

fn health(node: &TestNode) -> Value {
    node.get("/admin/scrub").ok()["nodes"][0].clone()
}

#[test]
fn single_node_discards_keys_only_when_asked() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&FLAGS);
    for i in 0..KEYS {
        node.put(&format!("k{i}"), &value(i));
    }
    node.flush();
    node.terminate();
    corrupt_first_block(&builder.data_dir());

    let node = builder.start_with(&FLAGS);
    let unreadable = keys_with_status(&node, 500);
    assert!(!unreadable.is_empty());
    // This may interrupt the rebuild. Either way, the next process starts it again without being asked.
    node.wait_for_log("a tree is corrupt");
    eventually("the corruption is recorded", || health(&node)["isCorrupt"] == true);
    node.kill();
    let node = builder.start_with(&FLAGS);
    eventually("the rebuild needs approval", || health(&node)["blocked"][0].is_number());
    assert!(!keys_with_status(&node, 500).is_empty());
    let converge = || node.run(&["wait", "--for", "converged", "--timeout", "0s"]);
    converge().expect_error(1, "`sloop cluster scrub`");

    node.request("POST", "/admin/scrub", &[("Content-Type", "application/json")], br#"{"acceptDataLoss":true}"#).ok();
    eventually("the loss is reported", || {
        let health = health(&node);
        health["unrestoredFiles"].is_string()
            && health["missing"].as_array().is_some_and(Vec::is_empty)
            && node.metric("sloop_partitions_missing") == 0.0
    });
    converge().expect_code(1);
    assert!(node.run(&["cluster", "status"]).ok().contains("may have lost keys"));
    let lost = keys_with_status(&node, 404);
    assert!((1..=3).contains(&lost.len()), "a block has few keys: {lost:?}");
    assert!(lost.iter().all(|i| unreadable.contains(i)), "{lost:?}");
    for i in lost {
        node.put(&format!("k{i}"), &value(i));
    }
    node.kill();
    let node = builder.start_with(&FLAGS);
    assert_eq!((keys_with_status(&node, 404), node.metric("sloop_store_corrupt")), (vec![], 0.0));
    assert!(!list_files(&builder.data_dir().join("lsm-damaged")).is_empty());
}
