//! Reads the data directories and the backup of every release, which `tests/releases/generate.py` has recorded.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::{Value, json};
use sloop_admin_api::scrub::ClusterScrubs;

use super::test_cluster::{MIXED_CORES, TestCluster};
use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, TestNode, base64, eventually, list_files, strings};
use crate::redis::RedisClient;

/// The CRC-32C of each release's files. Never change an entry: users have such data, so fix the code that reads it.
const CHECKSUMS: &[(&str, u32)] = &[("0.1.0", 0xe6f54cc9), ("0.2.0", 0x5a24ce70), ("0.3.0", 0xb07c5bff)];

/// The contents of `expected.json`.
#[derive(Deserialize)]
struct Expected {
    /// Minimum number of hints that n0 and n1 store for n2.
    hints: f64,
    keys: BTreeMap<String, ExpectedKey>,
    /// Redis commands and their replies, one for each Redis key.
    redis: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ExpectedKey {
    /// The sorted values of the siblings, or none if the key was deleted.
    values: Vec<String>,
    /// How many times the text of a large value is repeated.
    repeat: Option<usize>,
    expires_at_millis: Option<u64>,
    revision: Option<u64>,
    context: Option<String>,
    fields: Option<Value>,
    counters: Option<Value>,
}

impl Expected {
    fn load(release: &Path) -> Expected {
        println!("reading {}", release.display());
        serde_json::from_slice(&fs::read(release.join("expected.json")).unwrap()).unwrap()
    }

    /// Reads every key through this node, and checks that there are no others.
    fn check_reads(&self, node: &TestNode) {
        eventually("the node votes in all partitions", || node.metric("sloop_paxos_partitions_recovering") == 0.0);
        let mut live_keys = self.redis.len();
        for (key, expected) in &self.keys {
            let repeat = expected.repeat.unwrap_or(1);
            let values: Vec<String> = expected.values.iter().map(|value| value.repeat(repeat)).collect();
            assert_eq!(node.values(key), values, "{key}");
            if !values.is_empty() {
                let found = node.get(&format!("/kv/{key}")).ok();
                assert_eq!(found["siblings"][0]["expiresAtMillis"].as_u64(), expected.expires_at_millis, "{key}");
                assert_eq!(found.get("fields"), expected.fields.as_ref(), "{key}");
                assert_eq!(found.get("counters"), expected.counters.as_ref(), "{key}");
                live_keys += 1;
            }
        }
        let mut redis = RedisClient::connect(node.redis());
        for (command, reply) in &self.redis {
            assert_eq!(redis.call(command), *reply, "{command}");
        }
        let listing = node.run(&["keys"]).ok();
        assert_eq!(listing.lines().count(), live_keys, "{listing}");
    }

    /// Writes with the contexts and revisions that the release's clients received.
    fn check_writes(&self, node: &TestNode) {
        for (key, expected) in &self.keys {
            if let Some(context) = &expected.context {
                node.put_json(key, &json!({"valueBase64": base64("concurrent"), "context": "none"})).ok();
                node.put_json(key, &json!({"valueBase64": base64("merged"), "context": context})).ok();
                assert_eq!(node.values(key), ["concurrent", "merged"], "{key}");
            }
            if let Some(counters) = &expected.counters {
                node.run(&["patch", key, "--add", "n=1"]).ok();
                assert_eq!(node.get(&format!("/kv/{key}")).ok()["counters"]["n"], counters["n"].as_i64().unwrap() + 1);
            }
            if let Some(revision) = expected.revision {
                let etag = format!("\"{revision}\"");
                for status in [200, 412] {
                    let reply = node.request("PUT", &format!("/kv/{key}"), &[("If-Match", etag.as_str())], b"swapped");
                    assert_eq!(reply.status, status, "{key}: {}", reply.json());
                }
                assert_eq!(node.values(key), ["swapped"], "{key}");
            }
        }
    }
}

/// Returns the directory of each release.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases")).unwrap();
    let mut releases: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    releases.retain(|path| path.join("expected.json").exists());
    releases.sort();
    assert!(!releases.is_empty(), "tests/releases contains no release");
    releases
}

/// Scrubs all nodes, and asserts that their files match their checksums, and their keys their Merkle trees.
fn check_scrub(cluster: &TestCluster) {
    for node in cluster.nodes() {
        node.flush();
    }
    cluster.admin(0, &["scrub", "--start"]);
    eventually("all nodes have finished a scrub", || {
        let report: ClusterScrubs = serde_json::from_value(cluster.node(0).get("/admin/scrub").ok()).unwrap();
        let mut finished = 0;
        for node in &report.nodes {
            let Some(scrub) = &node.scrub else { continue };
            assert!(!node.is_corrupt && scrub.corrupt_files == 0 && scrub.corrected_trees == 0, "{node:?}");
            finished += usize::from(scrub.ended_age_ms.is_some());
        }
        finished == cluster.nodes().count()
    });
    assert_eq!(cluster.sum("sloop_store_rebuilds_total"), 0.0);
}

#[test]
fn recorded_files_are_unchanged() {
    let releases = releases();
    for release in &releases {
        let name = release.file_name().unwrap().to_str().unwrap();
        let bytes: Vec<u8> = list_files(release).iter().flat_map(|path| fs::read(path).unwrap()).collect();
        let checksum = crc32c::crc32c(&bytes);
        assert!(CHECKSUMS.contains(&(name, checksum)), "{name} is new or has changed: checksum {checksum:#010x}");
    }
    assert_eq!(releases.len(), CHECKSUMS.len(), "a release is missing");
}

/// Returns a stopped cluster with the data directories of a release.
fn recorded_cluster(release: &Path) -> TestCluster {
    // A periodic scrub could correct a Merkle tree before the test sees the mismatch.
    let mut cluster = TestCluster::empty(&["--scrub-interval", "never", "--anti-entropy-interval", "200ms"]);
    cluster.cores = MIXED_CORES;
    let archive = File::open(release.join("cluster.tar.gz")).unwrap();
    tar::Archive::new(GzDecoder::new(archive)).unpack(cluster.path("")).unwrap();
    for _ in 0..3 {
        let node = cluster.add_stopped();
        node.addrs = node.addrs.with_redis();
    }
    cluster
}

#[test]
fn nodes_that_skip_a_release_wait_for_all_members_without_changing_their_data() {
    let cluster = recorded_cluster(&releases()[0]);
    let files = || list_files(&cluster.data_dir(0)).iter().map(|path| fs::read(path).unwrap()).collect::<Vec<_>>();
    let before = files();
    let n0 = cluster.spawn(0);
    n0.wait_for_log("this upgrade skips a release");
    let n1 = cluster.spawn(1);
    n0.wait_for_log("waiting for n2:");
    n1.wait_for_log("waiting for n2:");
    assert!(files() == before, "the old release can no longer start");
}

#[test]
fn node_that_skips_a_release_says_why_a_member_does_not_respond() {
    let mut cluster = recorded_cluster(&releases()[0]);
    let n0 = cluster.spawn(0);
    cluster.local.config.flags = strings(&["--cluster-secret", "the-secret-of-another-cluster"]);
    let _n1 = cluster.spawn(1);
    n0.wait_for_log("its cluster_secret differs");
}

#[test]
fn dev_does_not_wait_for_a_lost_node_to_skip_a_release() {
    let cluster = recorded_cluster(&releases()[0]);
    fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    let finished = sloop(&["dev", "--data-dir"]).arg(cluster.path("")).run();
    finished.expect_error(5, "the data directory of n2 is gone, and all nodes are needed to skip a release");
}

#[test]
fn cluster_starts_on_data_of_every_release() {
    for release in releases() {
        let expected = Expected::load(&release);
        // n2 still has values that were replaced or deleted while it was down. Its hints are counted before any
        // request, because reading a linearizable key can add one.
        let mut cluster = recorded_cluster(&release);
        cluster.start_all();
        cluster.wait_until_stable();
        eventually("the hints are delivered", || cluster.sum("sloop_hints_delivered_total") >= expected.hints);
        cluster.wait_for_hint_delivery();
        cluster.wait_for_convergence(0);
        check_scrub(&cluster);
        for node in cluster.nodes() {
            expected.check_reads(node);
        }
        expected.check_writes(cluster.node(2));
    }
}

#[test]
fn backup_of_every_release_is_restored() {
    for release in releases() {
        let expected = Expected::load(&release);
        let backup = release.join("backup.gz");
        let node = NodeBuilder::new().start_with(&["--redis", "127.0.0.1:0", "--partitions", "64"]);
        node.run(&["backup", "verify", backup.to_str().unwrap()]).ok();
        node.run(&["backup", "restore", backup.to_str().unwrap()]).ok();
        expected.check_reads(&node);
    }
}
