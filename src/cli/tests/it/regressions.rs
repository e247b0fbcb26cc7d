//! Regression tests for known bugs of other Dynamo implementations, as far as they can occur on a single node.

use std::fs;
use std::net::SocketAddr;
use std::thread::scope;

use serde_json::{Value, json};

use crate::harness::{NodeBuilder, TestNode, base64, list_files, request};
use crate::machine::runtime;

/// Runs `count` clients concurrently, and returns their results.
fn run_clients<T: Send>(count: usize, client: impl Fn(usize) -> T + Sync) -> Vec<T> {
    scope(|scope| {
        let client = &client;
        let threads: Vec<_> = (0..count).map(|n| scope.spawn(move || client(n))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn dots(node: &TestNode, key: &str) -> Vec<String> {
    node.local_versions(key).iter().map(|version| version["dot"].as_str().unwrap().to_owned()).collect()
}

/// Bug: a deleted value was resurrected, and responses hid tombstones.
#[test]
fn deleted_key_stays_deleted() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    node.put("k", "v");
    assert_eq!(node.delete("/kv/k").ok()["tombstone"], json!(true), "the response reports the tombstone");
    node.kill();
    for _ in 0..3 {
        let node = builder.start();
        assert_eq!(node.get("/kv/k").status, 404);
        assert_eq!(node.local_versions("k")[0]["tombstone"], json!(true), "the node shows its tombstones");
        node.kill();
    }
}

/// Bug: a replica that missed a key's first write never received it. Here, each restart replays later writes on top of
/// earlier ones.
#[test]
fn later_write_does_not_hide_earlier_one() {
    let builder = NodeBuilder::new();
    for value in ["a", "b", "c"] {
        let node = builder.start();
        node.put_json("k", &json!({"valueBase64": base64(value), "context": "none"})).ok();
        node.put_json("k", &json!({"valueBase64": base64(&value.repeat(2)), "context": "none"})).ok();
        node.kill();
    }
    assert_eq!(builder.start().values("k"), ["a", "aa", "b", "bb", "c", "cc"]);
}

/// Bug: without causal contexts, concurrent clients silently lost updates.
#[test]
fn concurrent_clients_with_contexts_lose_nothing() {
    let node = NodeBuilder::new().start();
    node.put("k", "base");
    let context = node.get("/kv/k").ok()["context"].clone();
    let address = node.http;
    run_clients(20, |n| {
        let body = json!({"valueBase64": base64(&format!("{n:02}")), "context": context}).to_string();
        request(address, "PUT", "/kv/k", &[], body.as_bytes()).ok()
    });
    let expected: Vec<String> = (0..20).map(|n| format!("{n:02}")).collect();
    assert_eq!(node.values("k"), expected);

    let merged = node.get("/kv/k").ok()["context"].clone();
    node.put_json("k", &json!({"valueBase64": base64("all"), "context": merged})).ok();
    assert_eq!(node.values("k"), ["all"]);
}

/// Bug: the vector clock was not incremented atomically, so different values had the same clock.
#[test]
fn concurrent_writes_get_unique_dots() {
    let node = NodeBuilder::new().start();
    let address = node.http;
    let write = |n: usize| -> Vec<Value> {
        let body = |m: usize| json!({"valueBase64": base64(&format!("{n}/{m}"))}).to_string();
        (0..10).map(|m| request(address, "PUT", "/kv/hot", &[], body(m).as_bytes()).ok()).collect()
    };
    let replies: Vec<Value> = run_clients(16, write).concat();

    let mut dots: Vec<&str> = replies.iter().map(|reply| reply["dot"].as_str().unwrap()).collect();
    dots.sort_unstable();
    dots.dedup();
    assert_eq!(dots.len(), 160);
    let mut superseded: Vec<&str> = replies
        .iter()
        .flat_map(|reply| reply["superseded"].as_array().unwrap())
        .map(|dot| dot.as_str().unwrap())
        .collect();
    superseded.sort_unstable();
    let before = superseded.len();
    superseded.dedup();
    assert_eq!((before, superseded.len()), (159, 159), "each version was replaced once, except for the last one");
    assert_eq!(node.values("hot").len(), 1);
}

/// Bug: a write was dropped if another key had used its operation ID, and a restart lost all IDs.
#[test]
fn operation_id_is_per_key_and_durable() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let put = |node: &TestNode, key: &str, value: &str| {
        node.put_json(key, &json!({"valueBase64": base64(value), "opId": "op-1"}))
    };
    let first = put(&node, "a", "v").ok();
    assert_eq!(first["deduplicated"], json!(false));
    assert_eq!(put(&node, "b", "w").ok()["deduplicated"], json!(false), "an id belongs to one key");
    assert_eq!(node.values("b"), ["w"]);
    for _ in 0..2 {
        let again = put(&node, "a", "v").ok();
        assert_eq!((&again["dot"], &again["deduplicated"]), (&first["dot"], &json!(true)));
        let rejected = put(&node, "a", "another value");
        assert_eq!(rejected.status, 409, "{rejected:?}");
        assert!(rejected.error().contains("operation id"), "{rejected:?}");
    }
    node.put("a", "later");
    node.kill();

    for round in 0..3 {
        let node = builder.start_with(&["--cores", ["1", "3", "2"][round]]);
        let again = put(&node, "a", "v").ok();
        assert_eq!((&again["dot"], &again["deduplicated"]), (&json!(null), &json!(true)), "round {round}");
        assert_eq!(node.values("a"), ["later"], "the retry wrote nothing");
        if round == 1 {
            node.terminate();
        } else {
            node.kill();
        }
    }
}

/// Bug: crash recovery read only the first WAL segment.
#[test]
#[ignore = "slow"]
fn recovery_reads_every_wal_segment() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    let value = |n: usize| format!("{n}-{}", "x".repeat(700_000));
    for n in 0..30 {
        node.put(&format!("k{n}"), &value(n));
    }
    node.kill();
    let segments = list_files(&builder.data_dir().join("wal")).len();
    assert!(segments > 1, "21 MB in {segments} segments");
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..30 {
        assert_eq!(node.values(&format!("k{n}")), [value(n)], "k{n}");
    }
}

/// Bug: crash recovery did not truncate a torn tail, and lost the records written after it.
#[test]
fn torn_tail_loses_no_acknowledged_write() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..10 {
        node.put(&format!("k{n}"), "before");
    }
    node.kill();
    tear_wal_tails(&builder);

    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..10 {
        assert_eq!(node.values(&format!("k{n}")), ["before"]);
        node.put(&format!("l{n}"), "behind it");
    }
    node.kill();
    tear_wal_tails(&builder);

    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..10 {
        assert_eq!(node.values(&format!("k{n}")), ["before"]);
        assert_eq!(node.values(&format!("l{n}")), ["behind it"]);
    }
}

/// Simulates a torn write by appending an incomplete record to each used segment.
fn tear_wal_tails(builder: &NodeBuilder) {
    const BLOCK: usize = 4_096;
    let mut torn_segments = 0;
    for path in list_files(&builder.data_dir().join("wal")) {
        let mut bytes = fs::read(&path).unwrap();
        let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last / BLOCK + 1) * BLOCK;
        let torn: Vec<u8> = bytes.iter().skip(BLOCK).take(300).copied().collect();
        if used > BLOCK && used + BLOCK <= bytes.len() {
            bytes[used..used + torn.len()].copy_from_slice(&torn);
            fs::write(&path, bytes).unwrap();
            torn_segments += 1;
        }
    }
    assert!(torn_segments > 0, "no segment has records and room for another one");
}

/// Bug: a leftover temporary file prevented startup, and replaying flushed records duplicated siblings.
#[test]
fn restart_ignores_leftovers_and_duplicates_nothing() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    for value in ["one", "two"] {
        node.put_json("k", &json!({"valueBase64": base64(value), "context": "none"})).ok();
    }
    let before = dots(&node, "k");
    node.kill();

    for leftover in ["node.tmp", "cluster.tmp", "wal/00000009.tmp", "wal/probe-9"] {
        fs::write(builder.data_dir().join(leftover), "half of it").unwrap();
    }
    for round in 0..4 {
        let node = builder.start();
        assert_eq!(node.values("k"), ["one", "two"]);
        assert_eq!(dots(&node, "k"), before);
        if round % 2 == 0 {
            node.kill();
        } else {
            node.terminate();
        }
    }
}

/// Bug: each record was fsynced separately under a global lock, so more clients did not increase throughput.
#[test]
fn group_commit_batches_concurrent_writes() {
    let builder = NodeBuilder::new();
    // Writes share an fsync only if they arrive during the previous one, so the disk must be slower than the clients.
    let delay_ms = builder.data_dir().with_extension("delay");
    fs::write(&delay_ms, "10").unwrap();
    let node = builder.start_with(&["--cores", "1", "--disk-delay", delay_ms.to_str().unwrap()]);
    let written = write_from_64_connections(node.addr);
    let records = node.metric("sloop_wal_records_total");
    let syncs = node.metric("sloop_wal_syncs_total");
    println!("{written} writes of 64 connections: {records} records in {syncs} syncs");
    assert_eq!(records, f64::from(written));
    assert!(records >= 4.0 * syncs, "{records} records took {syncs} syncs");
}

fn write_from_64_connections(address: SocketAddr) -> u32 {
    const CONNECTIONS: u32 = 64;
    const WRITES: u32 = 50;
    runtime().block_on(async {
        let mut clients = tokio::task::JoinSet::new();
        for client in 0..CONNECTIONS {
            clients.spawn(async move {
                let node = sloop_client::Client::connect(address.to_string()).await.unwrap();
                for n in 0..WRITES {
                    node.put(format!("{client}/{n}"), vec![b'v'; 100]).await.unwrap();
                }
            });
        }
        clients.join_all().await;
    });
    CONNECTIONS * WRITES
}

/// Bug: a snapshot blocked all writes for four seconds.
#[test]
fn writes_continue_during_backup() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    for n in 0..20 {
        node.put(&format!("k{n}"), &"v".repeat(500_000));
    }
    let mut backup =
        node.command(&["backup", "create"]).arg(builder.data_dir().with_extension("backup")).spawn().unwrap();
    let mut written = 0;
    let status = loop {
        node.put(&format!("meanwhile-{written}"), "v");
        written += 1;
        if let Some(status) = backup.try_wait().unwrap() {
            break status;
        }
    };
    println!("{written} writes during a backup");
    assert!(status.success() && written > 1, "{status}, {written} writes");
}
