//! A put without a context replaces every acknowledged value, whichever node coordinates it.

use sloop_client::Client;
use sloop_wire::message::{KeyCopy, Patch, SavedValue};
use sloop_wire::types::Value;

use super::test_cluster::TestCluster;
use crate::machine::runtime;

const KEYS: usize = 100;

#[test]
fn blind_put_through_stale_replica_replaces_value() {
    // At this rate, hints and anti-entropy take many seconds to bring the restarted node up to date.
    let mut cluster = TestCluster::new(3, &["--background-rate", "64KiB"]);
    let keys: Vec<String> = (0..KEYS).map(|i| format!("key-{i}")).collect();
    cluster.kill(2);
    for key in &keys {
        cluster.node(0).put(key, &"old".repeat(2_000));
    }
    cluster.start(2);
    cluster.wait_for_liveness();
    for key in keys.iter().rev() {
        let written = cluster.node(2).put(key, "new");
        assert_eq!(written["superseded"].as_array().map(Vec::len), Some(1), "{key}: {written}");
    }
    for key in &keys {
        assert_eq!(cluster.node(0).values(key), ["new"], "{key}");
    }
}

/// Needs idle CPUs, because unoptimised nodes have to exchange 40 MiB without a timeout.
#[test]
#[ignore = "stress"]
fn key_with_too_many_bytes_of_siblings_is_named_and_can_be_replaced() {
    let mut cluster = TestCluster::new(2, &["--no-hints"]);
    // Each node accepts 40 MiB while the other one is down.
    for (up, down) in [(0, 1), (1, 0)] {
        cluster.kill(down);
        if up == 1 {
            cluster.start(up);
        }
        runtime().block_on(async {
            let client = Client::connect(cluster.node(up).addr.to_string()).await.unwrap();
            let entry = client.get("big").quorum(1).await.unwrap();
            let saved =
                |byte| SavedValue { field: None, value: Value::new(vec![byte; 10 << 20]).unwrap(), expires_at: None };
            let copy = KeyCopy { context: entry.reply().context.clone(), values: (0..4).map(saved).collect() };
            let patch =
                Patch { copy: Some(Box::new(copy)), is_restore: true, ..Patch::new(entry.key().clone(), vec![]) };
            client.raw_patch(patch).quorum(1).await.unwrap();
        });
    }
    cluster.start(0);
    cluster.wait_for_liveness();

    let backup = cluster.path("backup");
    let commands: [&[&str]; 4] =
        [&["get", "big"], &["sizes"], &["backup", "create", backup.to_str().unwrap()], &["del", "--all", "--yes"]];
    for command in commands {
        let failed = cluster.sloop(0, &[command, &["--deadline", "60s"]].concat()).expect_error(5, "key \"big\"");
        assert!(failed.stderr.contains("`sloop put --hex 626967 VALUE`"), "{}", failed.stderr);
    }
    cluster.sloop(0, &["put", "--hex", "626967", "small", "--deadline", "60s"]).ok();
    assert_eq!(cluster.sloop(0, &["get", "big", "--deadline", "60s"]).ok(), "small");
}

#[test]
#[ignore = "stress"]
fn key_that_exceeds_an_ordinary_request_is_loaded_in_one_write() {
    let cluster = TestCluster::new(4, &[]);
    let siblings =
        ["c", "a", "b", "e", "d"].map(|letter| format!(r#"{{"value":"{}"}}"#, letter.repeat(8 << 20))).join(",");
    let dump =
        format!("{{\"sloop\":\"dump\",\"format\":1}}\n{{\"key\":\"big\",\"siblings\":[{siblings}]}}\n{{\"keys\":1}}\n");
    let path = cluster.path("dump");
    std::fs::write(&path, &dump).unwrap();
    cluster.sloop(0, &["load", "--file", path.to_str().unwrap(), "--deadline", "60s"]).ok();
    assert!(cluster.sloop(1, &["dump", "--deadline", "60s"]).ok() == dump);
}
