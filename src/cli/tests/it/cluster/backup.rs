//! A backup of three nodes, restored into one node and into two.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use sloop_client::{Client, WriteMode};

use super::test_cluster::TestCluster;
use crate::command::{Run, sloop};
use crate::harness::eventually;
use crate::machine::{runtime, temp_dir};

const KEYS: usize = 300;

/// Writes the keys. Some have siblings, one expires, and one more is deleted.
async fn populate(client: &Client) {
    for written in client.put_many((0..KEYS).map(|key| (format!("key {key}"), format!("value {key}")))).await {
        written.unwrap();
    }
    for key in (0..KEYS).step_by(50) {
        client.put(format!("key {key}"), "a sibling").context(WriteMode::Sibling).await.unwrap();
    }
    client.put("key 7", "a session").ttl(Duration::from_secs(3_600)).await.unwrap();
    client.put("deleted", "1").await.unwrap();
    client.delete("deleted").await.unwrap();
}

fn manifest(dir: &Path) -> Value {
    serde_json::from_slice(&fs::read(dir.join("manifest.json")).unwrap()).unwrap()
}

/// Starts a restore, and kills it after it has written some keys.
fn kill_restore(cluster: &TestCluster, dir: &Path) {
    let file = fs::read_to_string(dir.join(first_file(dir))).unwrap();
    let first: Value = serde_json::from_str(file.lines().nth(1).unwrap()).unwrap();
    let mut restore = cluster.local.cli(0, &["backup", "restore", "--jobs", "1"]).arg(dir).spawn().unwrap();
    let runtime = runtime();
    let client = runtime.block_on(Client::connect(cluster.node(0).addr.to_string())).unwrap();
    let key = first["key"].as_str().unwrap();
    eventually("the first key is restored", || !runtime.block_on(client.get(key).into_future()).unwrap().is_absent());
    restore.kill().unwrap();
    restore.wait().unwrap();
    println!("killed after {} of {KEYS} keys", cluster.sloop(0, &["keys", "--count"]).ok().trim());
}

fn first_file(dir: &Path) -> String {
    manifest(dir)["files"][0]["name"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "slow"]
fn backup_restores_into_clusters_of_other_sizes() {
    let dir = temp_dir();
    let original = dir.path().join("original");
    let path = original.to_str().unwrap();
    {
        let source = TestCluster::new(3, &[]);
        runtime().block_on(async { populate(&Client::connect(source.node(0).addr.to_string()).await.unwrap()).await });
        let output = source.sloop(0, &["backup", "create", path]).ok();
        assert!(output.contains("is complete: 300 keys in 16 files"), "{output}");
    }
    for nodes in [1, 2] {
        let cluster = TestCluster::new(nodes, &[]);
        if nodes == 2 {
            kill_restore(&cluster, &original);
        }
        let output = cluster.sloop(0, &["backup", "restore", path, "--yes"]).ok();
        assert!(output.starts_with("300 keys: "), "{output}");
        assert_eq!(
            cluster.sloop(0, &["backup", "restore", path, "--yes"]).ok(),
            "300 keys: 0 written, 300 unchanged\n"
        );
        let unconfirmed = cluster.sloop(0, &["backup", "restore", path]);
        assert_eq!(unconfirmed.code, Some(2), "a restore into a cluster with keys needs a confirmation");
        let second = cluster.path("backup");
        cluster.sloop(0, &["backup", "create", second.to_str().unwrap()]).ok();
        assert_eq!(manifest(&second)["files"], manifest(&original)["files"], "{nodes} nodes");
    }
    assert_verify_detects_corruption(&original);
}

fn assert_verify_detects_corruption(dir: &Path) {
    let verify = || sloop(&["backup", "verify"]).arg(dir).run();
    verify().ok();
    let name = first_file(dir);
    let mut bytes = fs::read(dir.join(&name)).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(dir.join(&name), bytes).unwrap();
    let output = verify();
    assert!(output.code == Some(5) && output.stderr.contains(&format!("{name} has changed")), "{}", output.stderr);
}
