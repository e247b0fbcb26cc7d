//! A full disk: the node refuses writes with a clear message, serves reads, and accepts writes again once there is free
//! space. A node that is killed while the disk is full starts again, and loses no acknowledged write.

use std::collections::BTreeMap;
use std::fs;

use sloop_client::{Client, Error, ServerError};
use tokio::runtime::Builder;

use super::mount::Mount;
use crate::harness::{NodeBuilder, TestNode, eventually};

/// Large enough for an empty LSM tree, some log segments and a few flushes.
const DISK_MIB: u64 = 96;

/// How often a value repeats its number: 100 to 200 KB.
const REPEATS: usize = 50_000;

/// The acknowledged writes.
#[derive(Default)]
struct Written {
    acknowledged: BTreeMap<String, String>,
    count: usize,
}

impl Written {
    /// Writes until the node reports a full disk.
    fn until_full(&mut self, node: &TestNode) {
        eventually("the disk is full", || self.one(node) == 507);
    }

    /// Writes one key, and returns the status code.
    fn one(&mut self, node: &TestNode) -> u16 {
        self.count += 1;
        let (key, value) = (format!("k{}", self.count), format!("{}-", self.count).repeat(REPEATS));
        let raw = [("Content-Type", "application/octet-stream")];
        let reply = node.request("PUT", &format!("/kv/{key}"), &raw, value.as_bytes());
        match reply.status {
            200 => drop(self.acknowledged.insert(key, value)),
            507 => {
                let error = reply.error();
                assert!(error.contains("full") && error.contains("free some space"), "{error}");
            }
            // The LSM tree may be full before the log. Then the memory for unflushed data runs out first.
            503 => assert!(reply.error().contains("overloaded"), "{reply:?}"),
            status => panic!("{status}: {}", reply.error()),
        }
        reply.status
    }

    /// Asserts that every acknowledged value can be read.
    fn check(&self, node: &TestNode) {
        let raw = [("Accept", "application/octet-stream")];
        for (key, value) in &self.acknowledged {
            let reply = node.request("GET", &format!("/kv/{key}"), &raw, b"");
            assert!(reply.status == 200 && reply.body == value.as_bytes(), "{key}: {}", reply.status);
        }
    }
}

fn put_by_binary(node: &TestNode) -> Result<(), Error> {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { Client::connect(node.addr.to_string()).await?.put("k", "v").await.map(drop) })
}

fn is_ready(node: &TestNode) -> bool {
    node.get("/health/ready").status == 200
}

#[test]
#[ignore = "needs root"]
fn with_a_full_disk_a_node_refuses_writes_and_serves_reads() {
    let disk = Mount::small(DISK_MIB);
    let builder = NodeBuilder::at(disk.path().join("data"));
    let flags = ["--cores", "1", "--memory", "96MiB"];
    let mut node = builder.start_with(&flags);
    let mut written = Written::default();
    for _ in 0..50 {
        assert_eq!(written.one(&node), 200);
    }

    for _ in 0..2 {
        let ballast = disk.fill();
        written.until_full(&node);
        assert_eq!(put_by_binary(&node), Err(Error::Server(ServerError::DiskFull)));
        written.check(&node);
        eventually("the readiness check reports the full disk", || {
            let ready = node.get("/health/ready");
            ready.status == 503 && ready.json()["status"].as_str().unwrap().contains("the disk is full")
        });
        assert_eq!(node.get("/health/live").status, 200, "a restart would not help");
        assert!(node.is_running());
        eventually("a segment that could not be created releases its space", || {
            !node.descriptors().any(|target| target.ends_with(".seg (deleted)"))
        });

        fs::remove_file(ballast).unwrap();
        eventually("the node accepts writes without a restart", || written.one(&node) == 200);
        eventually("the node is ready again", || is_ready(&node));
        written.check(&node);
    }
    println!("{} acknowledged writes on {DISK_MIB} MiB of ext4", written.acknowledged.len());
}

#[test]
#[ignore = "needs root"]
fn a_node_killed_with_a_full_disk_loses_no_acknowledged_write() {
    let disk = Mount::small(DISK_MIB);
    let builder = NodeBuilder::at(disk.path().join("data"));
    let flags = ["--cores", "1", "--memory", "96MiB"];
    let mut written = Written::default();
    for round in 0..3 {
        let node = builder.start_with(&flags);
        for _ in 0..20 {
            assert_eq!(written.one(&node), 200, "round {round}");
        }
        let ballast = disk.fill();
        written.until_full(&node);
        node.kill();

        // The other process also takes whatever the node has released, before each start.
        disk.fill();
        let node = builder.start_with(&flags);
        written.check(&node);
        disk.fill();
        let ended = node.terminate();
        assert!(ended.status.success(), "{}", ended.stderr);
        disk.fill();
        let node = builder.start_with(&flags);
        written.check(&node);
        node.kill();

        fs::remove_file(ballast).unwrap();
        let node = builder.start_with(&flags);
        written.check(&node);
        assert_eq!(written.one(&node), 200, "round {round}");
        node.kill();
    }
    println!("{} acknowledged writes on {DISK_MIB} MiB of ext4", written.acknowledged.len());
}
