//! Reads the data directories and the backups of every release, which `tests/releases/generate.py` has recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::{Value, json};
use sloop_admin_api::scrub::ClusterScrubs;
use sloop_replication::ids::ClusterVersion;

use super::change_feed;
use super::test_cluster::{MIXED_CORES, TestCluster};
use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, TestNode, base64, copy_dir, eventually, list_files, set_cluster_version, sleep};
use crate::redis::RedisClient;

/// The CRC-32C of each release's files. Never change an entry: users have such data, so fix the code that reads it.
const CHECKSUMS: &[(&str, u32)] = &[
    ("0.1.0", 0xe6f54cc9),
    ("0.2.0", 0x5a24ce70),
    ("0.3.0", 0xb07c5bff),
    ("0.4.0", 0x38ff64c2),
    ("0.5.0", 0x3eb9a003),
    ("0.6.0", 0x406b8366),
];

/// The contents of `expected.json`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Expected {
    /// Minimum number of hints that n0 and n1 store for n2.
    hints: f64,
    keys: BTreeMap<String, ExpectedKey>,
    /// Redis commands and their replies, one for each Redis key.
    redis: BTreeMap<String, String>,
    changes: Option<ExpectedChanges>,
    /// Recorded from version 5 on.
    cluster_version: Option<u16>,
    /// The files that `backup.gz` continues, starting with the full backup.
    #[serde(default)]
    earlier_backups: Vec<String>,
}

/// A cursor of the change feed, and the keys that were written after it.
#[derive(Deserialize)]
struct ExpectedChanges {
    cursor: String,
    keys: BTreeSet<String>,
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
    fields_expire_at_millis: Option<u64>,
    /// The name of a counter that was added to and then removed.
    removed_counter: Option<String>,
    bill: Option<Bill>,
}

/// A read of the counter `n`, which has been added to since.
#[derive(Deserialize)]
struct Bill {
    context: String,
    count: i64,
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
                let expires_at = expected.expires_at_millis.or(expected.fields_expire_at_millis);
                assert_eq!(found["siblings"][0]["expiresAtMillis"].as_u64(), expires_at, "{key}");
                assert_eq!(found.get("fields"), expected.fields.as_ref(), "{key}");
                assert_eq!(found.get("counters"), expected.counters.as_ref(), "{key}");
                assert_eq!(found["fieldsExpireAtMillis"].as_u64(), expected.fields_expire_at_millis, "{key}");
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
            if let Some(bill) = &expected.bill {
                let path = format!("/kv/{key}");
                let count = || node.get(&path).ok()["counters"]["n"].as_i64().unwrap();
                let remainder = count() - bill.count;
                // The second delete has nothing left to take.
                for _ in 0..2 {
                    node.request("DELETE", &path, &[("X-Sloop-Context", bill.context.as_str())], b"").ok();
                    assert_eq!(count(), remainder, "{key}");
                }
            }
            if let Some(name) = &expected.removed_counter {
                node.run(&["patch", key, "--add", &format!("{name}=1")]).ok();
                assert_eq!(node.get(&format!("/kv/{key}")).ok()["counters"][name], 1, "{key}");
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
    let flags = ["--scrub-interval", "never", "--anti-entropy-interval", "200ms"];
    let mut cluster = TestCluster::empty(&[&flags[..], &change_feed::FLAGS].concat());
    cluster.cores = MIXED_CORES;
    let archive = File::open(release.join("cluster.tar.gz")).unwrap();
    tar::Archive::new(GzDecoder::new(archive)).unpack(cluster.path("")).unwrap();
    for _ in 0..3 {
        let node = cluster.add_stopped();
        node.addrs = node.addrs.with_redis();
    }
    cluster
}

fn migrate(data_dir: &Path) -> Command {
    sloop(&["migrate", "--data-dir", data_dir.to_str().unwrap()])
}

fn cluster_version(node: &TestNode) -> Value {
    node.get("/admin/cluster").ok()["version"].take()
}

#[test]
fn node_that_has_skipped_a_release_names_the_command_and_changes_nothing() {
    let mut cluster = recorded_cluster(&releases()[0]);
    let data_dir = cluster.data_dir(1);
    let files = || Vec::from_iter(list_files(&data_dir).into_iter().map(|path| (fs::read(&path).unwrap(), path)));
    let before = files();

    let mut errors = vec![cluster.expect_failure_on(1, &data_dir).stderr];
    cluster.set_flags(&["--force-new-cluster", "copy"]);
    errors.push(cluster.expect_failure_on(1, &data_dir).stderr);
    for error in errors {
        assert!(error.contains("n1 is at cluster version 1"), "{error}");
        assert!(error.contains(&format!("`sloop migrate --data-dir {}`", data_dir.display())), "{error}");
    }
    assert!(files() == before, "the data directory has changed");
}

#[test]
fn single_node_migrates_by_itself() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    node.put("k", "v");
    node.kill();
    set_cluster_version(&builder.data_dir(), 1);
    let node = builder.start();
    assert_eq!(node.values("k"), ["v"]);
    node.kill();
    assert!(migrate(&builder.data_dir()).run().ok().contains("needs no migration"));
}

#[test]
fn migration_needs_the_directory_of_a_stopped_node() {
    let cluster = recorded_cluster(&releases()[0]);
    for path in [cluster.path(""), cluster.path("absent")] {
        migrate(&path).run().expect_error(5, "the data directory of one node");
    }
    assert!(!cluster.path("absent").exists() && !cluster.path("lock").exists());

    let lock = File::open(cluster.data_dir(0).join("lock")).unwrap();
    lock.lock().unwrap();
    migrate(&cluster.data_dir(0)).run().expect_error(5, "stop it first");
    lock.unlock().unwrap();
    assert!(migrate(&cluster.data_dir(0)).run().ok().contains("from cluster version 1"));
}

#[test]
fn killed_migration_leaves_either_version_and_can_be_repeated() {
    let cluster = recorded_cluster(&releases()[0]);
    let data_dir = cluster.data_dir(0);
    let path = data_dir.join("cluster");
    let others = || {
        let files = list_files(&data_dir).into_iter().filter(|other| *other != path);
        Vec::from_iter(files.map(|other| (fs::read(&other).unwrap(), other)))
    };
    let (old, before) = (fs::read(&path).unwrap(), others());
    migrate(&data_dir).run().ok();
    let new = fs::read(&path).unwrap();
    assert!(old != new);

    // Kill it later and later, until it finishes first.
    let mut delay = Duration::ZERO;
    loop {
        fs::write(&path, &old).unwrap();
        fs::write(data_dir.join("cluster.tmp"), &new[..new.len() / 2]).unwrap();
        let mut child = migrate(&data_dir).stdout(Stdio::null()).spawn().unwrap();
        sleep(delay);
        child.kill().unwrap();
        let has_finished = child.wait().unwrap().success();
        assert!([&old, &new].contains(&&fs::read(&path).unwrap()), "killed after {delay:?}");
        migrate(&data_dir).run().ok();
        assert!(fs::read(&path).unwrap() == new, "killed after {delay:?}");
        if has_finished {
            break;
        }
        delay += delay / 20 + Duration::from_micros(50);
    }
    assert!(others() == before, "another file has changed");
}

#[test]
fn cluster_starts_on_data_of_every_release() {
    for release in releases() {
        let expected = Expected::load(&release);
        // n2 still has values that were replaced or deleted while it was down. Its hints are counted before any
        // request, because reading a linearizable key can add one.
        let mut cluster = recorded_cluster(&release);
        for index in 0..3 {
            migrate(&cluster.data_dir(index)).run().ok();
        }
        cluster.start_all();
        cluster.wait_until_stable();
        eventually("the hints are delivered", || cluster.sum("sloop_hints_delivered_total") >= expected.hints);
        cluster.wait_for_hint_delivery();
        cluster.wait_for_convergence(0);
        if let Some(changes) = &expected.changes {
            fs::write(cluster.path("cursor"), &changes.cursor).unwrap();
            assert_eq!(change_feed::catch_up(&cluster, 0), changes.keys);
        }
        check_scrub(&cluster);
        for node in cluster.nodes() {
            expected.check_reads(node);
        }
        let migrated_version = expected.cluster_version.unwrap_or(0).max(ClusterVersion::PREVIOUS.0);
        assert_eq!(cluster_version(cluster.node(0)), migrated_version);
        cluster.admin(0, &["finalize-upgrade", "--yes"]);
        eventually("all nodes use the new formats", || {
            cluster.nodes().all(|node| cluster_version(node) == ClusterVersion::LATEST.0)
        });
        expected.check_reads(cluster.node(1));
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

        // The other backups are restorable too, and the newest one needs each of them.
        for earlier in &expected.earlier_backups {
            node.run(&["backup", "verify", release.join(earlier).to_str().unwrap()]).ok();
            let copy = tempfile::tempdir().unwrap();
            copy_dir(&release, copy.path());
            fs::remove_file(copy.path().join(earlier)).unwrap();
            node.run(&["backup", "verify", copy.path().join("backup.gz").to_str().unwrap()]).expect_error(1, earlier);
        }
    }
}
