//! Tests with a full disk. The node must reject writes with a clear message, keep serving reads, and accept writes
//! again once space is freed. If it is killed meanwhile, it must restart without losing an acknowledged write.

use std::collections::BTreeMap;
use std::fs;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use sloop_client::{Client, Error, ServerError};

use super::mount::Mount;
use crate::harness::{NodeBuilder, TestNode, eventually, run_as_root};
use crate::machine::runtime;
use crate::settings::seeded_rng;

/// Large enough for an empty LSM tree, several WAL segments and a few flushes.
const DISK_MIB: u64 = 96;

/// Number of times that a value repeats its sequence number, which makes it 100 to 200 KB.
const REPEATS: usize = 50_000;

/// Writes numbered keys and remembers the acknowledged ones.
#[derive(Default)]
struct Writer {
    acknowledged: BTreeMap<String, String>,
    count: usize,
}

impl Writer {
    /// Writes until the node reports a full disk.
    fn write_until_full(&mut self, node: &TestNode) {
        eventually("the disk is full", || self.write(node) == 507);
    }

    /// Writes one key, and returns the status code.
    fn write(&mut self, node: &TestNode) -> u16 {
        self.count += 1;
        let key = format!("k{}", self.count);
        let value = format!("{}-", self.count).repeat(REPEATS);
        let raw = [("Content-Type", "application/octet-stream")];
        let reply = node.request("PUT", &format!("/kv/{key}"), &raw, value.as_bytes());
        match reply.status {
            200 => drop(self.acknowledged.insert(key, value)),
            507 => {
                let error = reply.error();
                assert!(error.contains("full") && error.contains("free some space"), "{error}");
            }
            // Flushes may fail before WAL writes do, in which case the memtable fills up first.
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

fn put_over_binary_protocol(node: &TestNode) -> Result<(), Error> {
    runtime().block_on(async { Client::connect(node.addr.to_string()).await?.put("k", "v").await.map(drop) })
}

#[test]
#[ignore = "needs root"]
fn full_disk_rejects_writes_and_serves_reads() {
    let disk = Mount::small(DISK_MIB);
    let builder = NodeBuilder::at(disk.path().join("data"));
    let flags = ["--cores", "1", "--memory", "96MiB"];
    let mut node = builder.start_with(&flags);
    let mut writer = Writer::default();
    for _ in 0..50 {
        assert_eq!(writer.write(&node), 200);
    }

    for _ in 0..2 {
        let filler = disk.fill();
        writer.write_until_full(&node);
        assert_eq!(put_over_binary_protocol(&node), Err(Error::Server(ServerError::DiskFull)));
        writer.check(&node);
        eventually("the status reports the full disk", || node.run(&["cluster", "status"]).ok().contains("full disk"));
        assert!(node.is_ready(), "it serves reads and deletes");
        assert_eq!(node.get("/health/live").status, 200, "a restart would not help");
        assert!(node.is_running());
        eventually("a segment that could not be created releases its space", || {
            !node.open_files().any(|target| target.ends_with(".seg (deleted)"))
        });

        fs::remove_file(filler).unwrap();
        eventually("the node accepts writes without a restart", || writer.write(&node) == 200);
        node.run(&["wait", "--for", "ready"]).ok();
        writer.check(&node);
    }
    println!("{} acknowledged writes on {DISK_MIB} MiB of ext4", writer.acknowledged.len());
}

#[test]
#[ignore = "needs root"]
fn lack_of_inodes_is_named() {
    let disk = Mount::tmpfs(512);
    run_as_root(&["mount", "-o", "remount,nr_inodes=500", disk.path().to_str().unwrap()]);
    let node = NodeBuilder::at(disk.path().join("data")).start_with(&["--cores", "1", "--memory", "96MiB"]);
    let mut writer = Writer::default();
    let mut files = 0;
    eventually("the status names the inodes", || {
        while fs::write(disk.path().join(files.to_string()), "").is_ok() {
            files += 1;
        }
        writer.write(&node) == 507 && node.run(&["cluster", "status"]).ok().contains("has no free inodes")
    });
    node.wait_for_log("the disk has no free inodes");
    let exit = NodeBuilder::at(disk.path().join("other")).expect_failure(&[]);
    assert!(exit.stderr.contains("has no free inodes"), "{}", exit.stderr);
}

#[test]
#[ignore = "needs root"]
fn crash_on_full_disk_loses_no_write() {
    let disk = Mount::small(DISK_MIB);
    let builder = NodeBuilder::at(disk.path().join("data"));
    let flags = ["--cores", "1", "--memory", "96MiB"];
    let mut writer = Writer::default();
    for round in 0..3 {
        let node = builder.start_with(&flags);
        for _ in 0..20 {
            assert_eq!(writer.write(&node), 200, "round {round}");
        }
        let filler = disk.fill();
        writer.write_until_full(&node);
        node.kill();

        // Before each start, another process takes any space that the node has released.
        disk.fill();
        let node = builder.start_with(&flags);
        writer.check(&node);
        disk.fill();
        let exit = node.terminate();
        assert!(exit.status.success(), "{}", exit.stderr);
        disk.fill();
        let node = builder.start_with(&flags);
        writer.check(&node);
        node.kill();

        fs::remove_file(filler).unwrap();
        let node = builder.start_with(&flags);
        writer.check(&node);
        assert_eq!(writer.write(&node), 200, "round {round}");
        node.kill();
    }
    println!("{} acknowledged writes on {DISK_MIB} MiB of ext4", writer.acknowledged.len());
}

#[test]
#[ignore = "needs root"]
fn small_ballast_is_enough_to_recover_a_long_wal() {
    const MIB: u64 = 1024 * 1024;
    const VALUES: u64 = 56;
    // With this much free space, the ballast is smaller than the WAL. The image is sparse.
    let disk = Mount::small(5 * 1024);
    let builder = NodeBuilder::at(disk.path().join("data"));
    let flags = ["--cores", "1", "--memory", "2GiB"];
    let raw = [("Content-Type", "application/octet-stream"), ("Accept", "application/octet-stream")];
    let noise: Vec<u8> = {
        let mut rng = seeded_rng();
        (0..MIB + VALUES).map(|_| u8::try_from(rng.below(256)).unwrap()).collect()
    };
    let values = || (0..VALUES).zip(noise.windows(usize::try_from(MIB).unwrap()));
    let ballast_bytes = || fs::metadata(builder.data_dir().join("ballast")).unwrap().len();

    let node = builder.start_with(&flags);
    for (n, value) in values() {
        assert_eq!(node.request("PUT", &format!("/kv/{n}"), &raw[..1], value).status, 200);
    }
    eventually("the ballast has grown", || ballast_bytes() >= 36 * MIB);
    node.kill();
    assert_eq!(ballast_bytes(), 36 * MIB);

    let free = statvfs(disk.path()).map(|disk| disk.f_bavail * disk.f_frsize).unwrap();
    let filler = fs::File::create(disk.path().join("unwritten")).unwrap();
    fallocate(&filler, FallocateFlags::empty(), 0, free - MIB).unwrap();
    disk.fill();
    let node = builder.start_with(&flags);
    for (n, value) in values() {
        assert!(node.request("GET", &format!("/kv/{n}"), &raw[1..], b"").body == value, "key {n}");
    }
}
