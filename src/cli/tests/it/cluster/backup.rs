//! Backups of healthy and degraded clusters.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sloop_client::{Client, WriteMode};

use super::test_cluster::TestCluster;
use crate::command::{Finished, Run, sloop};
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

/// Returns the lines of a backup that hold keys.
fn entries(path: &Path) -> Vec<String> {
    let text = io::read_to_string(MultiGzDecoder::new(File::open(path).unwrap())).unwrap();
    text.lines().filter(|line| line.contains("siblings")).map(str::to_owned).collect()
}

/// Starts a restore, and kills it after it has written some keys.
fn kill_restore(cluster: &TestCluster, path: &Path) {
    let first: Value = serde_json::from_str(&entries(path)[0]).unwrap();
    let mut restore = cluster.local.cli(0, &["backup", "restore"]).arg(path).spawn().unwrap();
    let runtime = runtime();
    let client = runtime.block_on(Client::connect(cluster.node(0).addr.to_string())).unwrap();
    let key = first["key"].as_str().unwrap();
    eventually("the first key is restored", || !runtime.block_on(client.get(key).into_future()).unwrap().is_absent());
    restore.kill().unwrap();
    restore.wait().unwrap();
    println!("killed after {} of {KEYS} keys", cluster.sloop(0, &["keys", "--count"]).ok().trim());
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
        assert!(output.contains("is complete: 300 keys"), "{output}");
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
        assert_eq!(BTreeSet::from_iter(entries(&second)), BTreeSet::from_iter(entries(&original)), "{nodes} nodes");
    }
}

#[test]
#[ignore = "slow"]
fn backup_saves_what_a_minority_has() {
    let mut cluster = TestCluster::new(4, &["--partitions", "16"]);
    runtime().block_on(async {
        let client = Client::connect(cluster.node(0).addr.to_string()).await.unwrap();
        populate(&client).await;
        for key in 0..50 {
            client.put(format!("={key}"), "linearizable").ttl(Duration::from_secs(3_600)).await.unwrap();
        }
        client.delete("=7").await.unwrap();
    });
    cluster.wait_for_convergence(0);
    let paths = ["full", "minority", "partial"].map(|name| cluster.path(name));
    let [full, minority, partial] = paths.each_ref().map(|path| path.to_str().unwrap());
    let saved = |path: &str| BTreeSet::from_iter(entries(Path::new(path)));
    cluster.sloop(0, &["backup", "create", full]).ok();

    // Only a majority can make an expiry final.
    cluster.sloop(0, &["put", "=expired", "linearizable", "--ttl", "1ms"]).ok();
    cluster.kill(3);
    cluster.kill(2);
    cluster.sloop(0, &["backup", "create", minority, "--quorum", "1"]).ok();
    assert_eq!(saved(minority), saved(full));
    assert!(sloop(&["backup", "verify", minority]).run().ok().contains("saved with --quorum 1"));
    assert_eq!(cluster.sloop(0, &["dump", "--quorum", "1"]).ok().lines().count(), saved(full).len() + 2);

    cluster.kill(1);
    cluster.wait_for_liveness();
    cluster.sloop(0, &["backup", "create", partial, "--quorum", "1", "--skip-unreadable"]).expect_code(1);
    let verified = sloop(&["backup", "verify", partial]).run().expect_error(1, "unreadable partitions were not saved");
    let mut surviving = saved(full);
    surviving.retain(|line| {
        let key = serde_json::from_str::<Value>(line).unwrap()["key"].as_str().unwrap().replace(' ', "%20");
        !cluster.node(0).local_versions(&key).is_empty()
    });
    assert_eq!(saved(partial), surviving, "{}", verified.stderr);
}

#[test]
#[ignore = "slow"]
fn changes_reach_a_copy_and_an_incremental_backup_while_a_node_is_down() {
    let mut source = TestCluster::new(3, &["--change-retention", "1h"]);
    let target = TestCluster::new(1, &[]);
    runtime().block_on(async { populate(&Client::connect(source.node(0).addr.to_string()).await.unwrap()).await });
    let paths = ["saved", "monday", "tuesday"].map(|name| source.path(name));
    let [saved, monday, tuesday] = paths.each_ref().map(|path| path.to_str().unwrap());
    let follow = |source: &TestCluster| {
        let mut changes = source.local.cli(0, &["changes", "--cursor-file", saved, "--follow"]);
        let mut changes = changes.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut load = target.local.cli(0, &["load", "--save-cursor", saved]);
        let load = load.stdin(changes.stdout.take().unwrap()).stderr(Stdio::piped()).spawn().unwrap();
        (changes, load)
    };
    let dump = |cluster: &TestCluster| cluster.sloop(0, &["dump"]).ok();
    source.sloop(0, &["backup", "create", monday]).ok();
    target.sloop(0, &["changes"]).expect_error(2, "change_retention");

    let (changes, mut load) = follow(&source);
    eventually("the copy has all keys", || dump(&target) == dump(&source));
    load.kill().unwrap();
    load.wait().unwrap();
    Finished::wait(changes).ok();

    source.kill(2);
    source.sloop(0, &["put", "key 1", "changed"]).ok();
    source.sloop(0, &["del", "key 2"]).ok();
    let (changes, load) = follow(&source);
    eventually("the copy has the earlier changes", || dump(&target) == dump(&source));
    source.sloop(0, &["put", "=new", "1"]).ok();
    eventually("the copy has the later change", || dump(&target) == dump(&source));
    kill_process(Pid::from_child(&changes), Signal::INT).unwrap();
    Finished::wait(changes).expect_error(0, "1 of the nodes did not respond");
    Finished::wait(load).ok();

    target.sloop(0, &["backup", "create", tuesday, "--since", monday]).expect_error(2, "omit --since");
    source.sloop(0, &["backup", "create", tuesday, "--since", monday]).ok();
    assert!(entries(Path::new(tuesday)).len() < KEYS / 2);
    assert_eq!(sloop(&["backup", "verify", tuesday]).run().ok().lines().count(), 2);
    target.sloop(0, &["backup", "restore", monday, "--yes"]).ok();
    let mut from_stream = target.local.cli(0, &["backup", "restore", "-", "--yes"]);
    from_stream.stdin(File::open(tuesday).unwrap()).run().expect_error(5, "only the changes since monday");
    target.sloop(0, &["backup", "restore", tuesday, "--yes"]).ok();
    assert_eq!(dump(&target), dump(&source));
}
