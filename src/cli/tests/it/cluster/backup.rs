//! Backups of healthy and degraded clusters.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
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
