//! A client's writes apply in order while it can reach a majority, and its patches run at most once.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::process::Signal;
use sloop_client::{Client, ClientConfig, Patch, WriteResult};

use super::drain::SetOnDrop;
use super::test_cluster::{ClusterView, TestCluster};
use crate::command::Run;
use crate::harness::{TIMEOUT, eventually};
use crate::machine::runtime;

const MINORITY: [usize; 2] = [0, 1];
const MAJORITY: [usize; 3] = [2, 3, 4];

/// Number of keys for each way to write. Nine in ten keys have replicas on both sides.
const KEYS: usize = 12;

fn keys(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|i| format!("{prefix}:{i}")).collect()
}

fn seeds(cluster: &TestCluster) -> Vec<String> {
    cluster.addresses().iter().map(ToString::to_string).collect()
}

async fn connect(seeds: &[String], routing: bool) -> Client {
    let mut config = ClientConfig::new(seeds.join(","));
    config.routing = routing;
    config.deadline = TIMEOUT;
    config.connect().await.unwrap()
}

fn for_links(left: &[usize], right: &[usize], change: impl Fn(usize, usize)) {
    for &a in left {
        for &b in right {
            change(a, b);
        }
    }
}

fn wait_until_noticed(cluster: &TestCluster, index: usize, up: usize) {
    eventually("the fault is noticed", || ClusterView::of(cluster.node(index)).up <= up as f64);
}

/// Splits five nodes two to three, and calls `write`, which must leave the keys that it returns absent.
fn assert_absent_after_split(write: impl FnOnce(&TestCluster) -> Vec<String>) {
    let cluster = TestCluster::with_proxies(5, &[]);
    for_links(&MINORITY, &MAJORITY, |a, b| cluster.cut(a, b));
    for side in [&MINORITY[..], &MAJORITY[..]] {
        for &index in side {
            wait_until_noticed(&cluster, index, side.len());
        }
    }
    let mut keys = write(&cluster);

    for_links(&MINORITY, &MAJORITY, |a, b| cluster.heal(a, b));
    cluster.wait_for_liveness();
    cluster.wait_for_hint_delivery();
    keys.retain(|key| cluster.node(0).get(&format!("/kv/{key}?r=3")).status != 404);
    assert_eq!(keys, [""; 0], "these keys have come back");
}

#[test]
fn delete_in_a_split_replaces_the_earlier_write() {
    assert_absent_after_split(|cluster| {
        let seeds = seeds(cluster);
        let mut written = keys("cli");
        for (i, key) in written.iter().enumerate() {
            cluster.sloop(i % 5, &["put", key, "ann", "--deadline", "60s"]).ok();
            cluster.sloop((i + 2) % 5, &["del", key, "--deadline", "60s"]).ok();
        }
        runtime().block_on(async {
            for (name, client) in [
                ("minority", connect(&seeds[..1], true).await),
                ("majority", connect(&seeds[2..3], true).await),
                ("unrouted", connect(&seeds, false).await),
            ] {
                let [puts, updates, patches, put_batch, patch_batch] =
                    ["put", "update", "patch", "puts", "patches"].map(|way| keys(&format!("{name}-{way}")));
                let set = || Patch::new().set("a", "1");
                let mut results = client.put_many(put_batch.iter().map(|key| (key, "ann"))).await;
                results.extend(client.patch_many(patch_batch.iter().map(|key| (key, set()))).await);
                for i in 0..KEYS {
                    results.push(client.put(&puts[i], "ann").await);
                    let entry = client.get(&updates[i]).await.unwrap();
                    results.push(client.put(&updates[i], "ann").context(&entry).await);
                    results.push(client.patch(&patches[i], set()).await);
                }
                for result in results {
                    assert!(result.unwrap().quorum.replicas >= 2, "{name}");
                }
                for key in [puts, updates, patches, put_batch, patch_batch].concat() {
                    client.delete(&key).await.unwrap();
                    written.push(key);
                }
            }
        });
        written
    });
}

#[test]
#[ignore = "needs python3"]
fn python_delete_in_a_split_replaces_the_earlier_write() {
    assert_absent_after_split(|cluster| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/system-tests/api/ordering.py");
        let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../python/src");
        let finished =
            Command::new("python3").env("PYTHONPATH", package).args(["-B", script]).args(seeds(cluster)).run();
        let keys = Vec::from_iter(finished.ok().lines().map(str::to_owned));
        assert!(!keys.is_empty());
        keys
    });
}

#[test]
fn client_of_a_minority_can_write() {
    let mut cluster = TestCluster::new(5, &[]);
    let seeds = seeds(&cluster);
    for index in MAJORITY {
        cluster.kill(index);
    }
    for index in MINORITY {
        wait_until_noticed(&cluster, index, MINORITY.len());
    }
    runtime().block_on(async {
        let client = connect(&seeds, true).await;
        let add = || Patch::new().add("n", 1);
        let mut results = client.patch_many(keys("adds").into_iter().map(|key| (key, add()))).await;
        results.extend(client.put_many(keys("puts").into_iter().map(|key| (key, "x"))).await);
        for key in keys("single") {
            results.push(client.put(&key, "x").await);
            results.push(client.patch(format!("{key}:n"), add()).await);
        }
        let written = Vec::from_iter(results.into_iter().map(Result::unwrap));
        // On a busy machine, some puts are hedged.
        let is_sloppy_once = |written: &WriteResult| written.quorum.fallbacks > 0 && !written.incomplete;
        assert!(written[..KEYS].iter().any(is_sloppy_once));
        assert!(written[KEYS..2 * KEYS].iter().any(is_sloppy_once), "a refused attempt is not a retry");
    });
    for key in keys("cli") {
        cluster.sloop(0, &["put", &key, "x"]).ok();
    }
}

#[test]
fn add_that_a_strict_attempt_has_stored_settles_for_fallbacks() {
    let cluster = TestCluster::new(5, &[]);
    runtime().block_on(async {
        let client = connect(&seeds(&cluster)[..1], false).await;
        let mut held = Vec::new();
        for key in [keys("hits"), keys("views")].concat() {
            client.patch(&key, Patch::new().add("n", 1)).quorum(3).strict().await.unwrap();
            if !client.local_versions(&key).await.unwrap().versions.is_empty() {
                held.push(key);
            }
        }
        // Node 0 stores the adds before it notices this.
        for index in MAJORITY {
            cluster.node(index).signal(Signal::STOP);
        }
        let results = client.patch_many(held.iter().map(|key| (key, Patch::new().add("n", 1)))).await;
        for index in MAJORITY {
            cluster.node(index).signal(Signal::CONT);
        }
        let written = Vec::from_iter(results.into_iter().map(Result::unwrap));
        assert!(written.iter().any(|written| written.quorum.fallbacks > 0));
        for key in held {
            eventually("the add counts once", || {
                cluster.node(0).get(&format!("/kv/{key}?r=3")).json()["counters"]["n"] == 2
            });
        }
    });
}

#[test]
fn field_that_is_set_at_a_cut_off_replica_can_be_removed() {
    let cluster = TestCluster::with_proxies(3, &[]);
    let seeds = seeds(&cluster);
    let removed = runtime().block_on(async {
        let (client, other) = (connect(&seeds, false).await, connect(&seeds[1..2], false).await);
        for_links(&[0], &[1, 2], |a, b| cluster.cut(a, b));
        for key in keys("cart") {
            client.patch(&key, Patch::new().set("pears", "1")).await.unwrap();
            other.patch(&key, Patch::new().remove("pears")).await.unwrap();
        }
        keys("cart")
    });
    for_links(&[0], &[1, 2], |a, b| cluster.heal(a, b));
    cluster.wait_for_liveness();
    cluster.wait_for_hint_delivery();
    for key in removed {
        assert_eq!(cluster.node(0).get(&format!("/kv/{key}?r=3")).status, 404, "{key}");
    }
}

#[test]
fn repeated_http_add_counts_once_at_a_replica_that_has_missed_it() {
    let cluster = TestCluster::with_proxies(3, &[]);
    cluster.cut(0, 1);
    for key in keys("hits") {
        for index in [0, 1] {
            let (path, body) = (format!("/kv/{key}?w=1&deadline_ms=20000"), r#"{"add": {"n": 1}, "opId": "once"}"#);
            assert_eq!(
                cluster
                    .node(index)
                    .request("PATCH", &path, &[("Content-Type", "application/json")], body.as_bytes())
                    .status,
                200
            );
            eventually("node 2 has the add", || !cluster.node(2).local_versions(&key).is_empty());
        }
    }
    cluster.heal(0, 1);
    cluster.wait_for_liveness();
    for key in keys("hits") {
        assert_eq!(cluster.node(0).get(&format!("/kv/{key}?r=3")).json()["counters"]["n"], 1);
    }
}

/// Adds to counters while `fault` runs, with clients that route and with clients whose node forwards. Checks the
/// counts, and returns the errors.
pub(super) fn add_during(cluster: &mut TestCluster, fault: impl FnOnce(&mut TestCluster)) -> Vec<sloop_client::Error> {
    let seeds = &seeds(cluster);
    let is_over = &AtomicBool::new(false);
    let add = |worker: usize| async move {
        let client = connect(seeds, worker.is_multiple_of(2)).await;
        let (mut acknowledged, mut errors) = (0, Vec::new());
        for key in keys(&format!("hits:{worker}")).iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
            match client.patch(key, Patch::new().add("n", 1)).await {
                Ok(_) => acknowledged += 1,
                Err(error) => errors.push(error),
            }
        }
        (acknowledged, errors)
    };
    let results = thread::scope(|scope| {
        let end = SetOnDrop(is_over);
        let workers = Vec::from_iter((0..8).map(|worker| scope.spawn(move || runtime().block_on(add(worker)))));
        fault(cluster);
        drop(end);
        Vec::from_iter(workers.into_iter().map(|worker| worker.join().unwrap()))
    });
    cluster.wait_for_liveness();
    cluster.wait_for_hint_delivery();
    for (worker, (acknowledged, errors)) in results.iter().enumerate() {
        let count = |key: &String| cluster.node(0).get(&format!("/kv/{key}?r=3")).json()["counters"]["n"].as_u64();
        let stored: u64 = keys(&format!("hits:{worker}")).iter().filter_map(count).sum();
        let unknown = errors.iter().filter(|error| error.may_have_written()).count() as u64;
        assert!(*acknowledged > 0, "{errors:?}");
        assert!((*acknowledged..=acknowledged + unknown).contains(&stored), "{stored}: {acknowledged}, {unknown}");
    }
    results.into_iter().flat_map(|(_, errors)| errors).collect()
}

fn wait_for_writes(cluster: &TestCluster) {
    let before = cluster.sum("sloop_wal_records_total");
    eventually("the clients write", || cluster.sum("sloop_wal_records_total") > before + 600.0);
}

#[test]
#[ignore = "slow"]
fn no_add_counts_twice_through_cuts_and_pauses() {
    add_during(&mut TestCluster::with_proxies(5, &[]), |cluster| {
        wait_for_writes(cluster);
        for_links(&[0], &[1, 2, 3, 4], |a, b| cluster.cut(a, b));
        wait_until_noticed(cluster, 0, 1);
        for_links(&[0], &[1, 2, 3, 4], |a, b| cluster.heal(a, b));
        cluster.wait_for_liveness();
        wait_for_writes(cluster);
        cluster.node(1).signal(Signal::STOP);
        eventually("the links to the paused node are closed", || {
            cluster.node(2).metrics().sum_where("sloop_peer_connections", "peer=\"n1\"") == 0.0
        });
        cluster.node(1).signal(Signal::CONT);
        wait_for_writes(cluster);
    });
}

#[test]
#[ignore = "slow"]
fn rolling_restart_fails_no_patch() {
    let errors = add_during(&mut TestCluster::mixed(4, &[]), |cluster| {
        for index in 0..4 {
            wait_for_writes(cluster);
            cluster.stop(index);
            cluster.start(index);
            cluster.wait_until_stable();
        }
    });
    assert_eq!(errors, []);
}
