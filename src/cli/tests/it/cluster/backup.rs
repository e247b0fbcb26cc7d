//! A backup of three nodes, restored into one node and into two.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;
use sloop_client::{Client, WriteMode};

use super::clients::runtime;
use super::test_cluster::{Fleet, Kind};
use crate::harness::eventually;

const KEYS: usize = 300;

/// Writes the keys. Some have siblings, one expires, and one more is deleted.
async fn fill(client: &Client) {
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

fn backup(fleet: &Fleet, command: &str, dir: &Path, options: &[&str]) -> Output {
    fleet.sloop(0, &[&["backup", command, dir.to_str().unwrap()], options].concat())
}

fn succeeds(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn manifest(dir: &Path) -> String {
    fs::read_to_string(dir.join("manifest.json")).unwrap()
}

/// Starts a restore, and kills it after it has written some keys.
fn kill_restore(fleet: &Fleet, dir: &Path) {
    let address = fleet.address(0).to_string();
    let first = fs::read_to_string(dir.join(first_file(dir))).unwrap().lines().nth(1).unwrap().to_owned();
    let first: Value = serde_json::from_str(&first).unwrap();
    let mut restore = Command::new(env!("CARGO_BIN_EXE_sloop"));
    restore.args(["backup", "restore", "--jobs", "1", "--addr", &address]).arg(dir).env_remove("SLOOP_TOKEN");
    let (runtime, mut restore) = (runtime(), restore.spawn().unwrap());
    let client = runtime.block_on(Client::connect(&address)).unwrap();
    let key = first["key"].as_str().unwrap();
    eventually("the first key is restored", || !runtime.block_on(client.get(key).into_future()).unwrap().is_absent());
    restore.kill().unwrap();
    restore.wait().unwrap();
    println!("killed after {} of {KEYS} keys", succeeds(&fleet.sloop(0, &["keys", "--count"])).trim());
}

fn first_file(dir: &Path) -> String {
    let manifest: Value = serde_json::from_str(&manifest(dir)).unwrap();
    manifest["files"][0]["name"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "slow"]
fn a_backup_can_be_restored_into_clusters_of_other_sizes() {
    let folder = tempfile::tempdir().unwrap();
    let first = folder.path().join("first");
    {
        let three = Fleet::of_three(Kind::Plain, &[]);
        runtime().block_on(async { fill(&Client::connect(three.address(0).to_string()).await.unwrap()).await });
        let output = succeeds(&backup(&three, "create", &first, &[]));
        assert!(output.contains("is complete: 300 keys in 16 files"), "{output}");
    }
    for nodes in [1, 2] {
        let fleet = Fleet::of(nodes, Kind::Plain, &[]);
        if nodes == 2 {
            kill_restore(&fleet, &first);
        }
        let output = succeeds(&backup(&fleet, "restore", &first, &["--yes"]));
        assert!(output.starts_with("300 keys: "), "{output}");
        let again = succeeds(&backup(&fleet, "restore", &first, &["--yes"]));
        assert_eq!(again, "300 keys: 0 written, 300 unchanged\n");
        let unconfirmed = backup(&fleet, "restore", &first, &[]);
        assert_eq!(unconfirmed.status.code(), Some(2), "the cluster has keys, and nobody can confirm the restore");
        let second = folder.path().join(nodes.to_string());
        succeeds(&backup(&fleet, "create", &second, &[]));
        assert_eq!(manifest(&second), manifest(&first), "{nodes} nodes");
    }
    finds_a_changed_byte(&first);
}

fn finds_a_changed_byte(dir: &Path) {
    let verify = || Command::new(env!("CARGO_BIN_EXE_sloop")).args(["backup", "verify"]).arg(dir).output().unwrap();
    succeeds(&verify());
    let name = first_file(dir);
    let mut bytes = fs::read(dir.join(&name)).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(dir.join(&name), bytes).unwrap();
    let (output, changed) = (verify(), format!("{name} has changed"));
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && text.contains(&changed), "{text}");
}
