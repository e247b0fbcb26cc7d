//! Many nodes on one machine: eight that all replicate every key, and twenty that an unprivileged user starts.
#![expect(clippy::disallowed_types, reason = "the two tests run one after the other")]

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::Signal;
use sloop_client::Client;
use sloop_loadgen::now;
use tokio::task::JoinSet;

use super::test_cluster::{SECRET, TestCluster};
use crate::harness::{NodeBuilder, TestNode, list_files};
use crate::machine::{self, require_root, runtime};
use crate::recorder::{Latencies, values};
use crate::settings::setting;

/// Number of concurrent clients. They use the nodes with even indexes.
const CLIENTS: usize = 4;

/// Waits until the other test with many processes has finished.
fn run_exclusively() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    machine::reserve();
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The nodes run as "nobody", because all processes of a user share the limit on locked memory.
#[test]
#[ignore = "needs root"]
fn twenty_nodes_start_as_an_unprivileged_user() {
    require_root();
    let _guard = run_exclusively();
    let limits = ["env", "SLOOP_IO_BACKEND=io_uring", "prlimit", "--memlock=8388608", "--nofile=1024:"];
    let builders: Vec<NodeBuilder> = (0..20).map(|_| NodeBuilder::new().with_wrapper(&limits).unprivileged()).collect();
    // These limits matter only at startup, so the nodes need not form one cluster.
    let flags = ["--cores", "1", "--memory", "96MiB", "--cluster-secret", SECRET];
    let nodes: Vec<TestNode> = builders.iter().map(|builder| builder.start_with(&flags)).collect();
    print_usage(nodes.iter(), builders.iter().map(NodeBuilder::data_dir));
}

#[test]
#[ignore = "slow"]
fn eight_nodes_serve_while_one_is_paused() {
    let _guard = run_exclusively();
    let keys = setting("SLOOP_TEST_CLUSTER_KEYS", 300);
    let mut cluster = TestCluster::empty(&["--replicas", "8", "--read-quorum", "4", "--write-quorum", "4"]);
    for _ in 0..8 {
        cluster.add_stopped();
    }
    let started = now();
    cluster.start_all();
    cluster.wait_until_stable();
    println!("the cluster has formed after {:.1?}", started.elapsed());
    print_usage(cluster.nodes(), (0..8).map(|index| cluster.data_dir(index)));

    put_and_get(&cluster, 0..keys / 2, "all up");
    cluster.node(7).signal(Signal::STOP);
    put_and_get(&cluster, keys / 2..keys, "one paused");
    cluster.node(7).signal(Signal::CONT);

    let resumed = now();
    cluster.wait_until_stable();
    cluster.wait_for_hint_delivery();
    println!("all hints are delivered {:.1?} after the pause", resumed.elapsed());
    print_usage(cluster.nodes(), (0..8).map(|index| cluster.data_dir(index)));
}

/// Prints the memory and disk usage of each node.
fn print_usage<'a>(nodes: impl Iterator<Item = &'a TestNode>, data_dirs: impl Iterator<Item = PathBuf>) {
    for (node, data_dir) in nodes.zip(data_dirs) {
        let disk: u64 = list_files(&data_dir).iter().flat_map(fs::metadata).map(|metadata| metadata.len()).sum();
        println!("  RSS {} MiB, disk {} MiB", node.rss() >> 20, disk >> 20);
    }
}

/// Puts these keys, then gets them, and prints the latencies.
fn put_and_get(cluster: &TestCluster, keys: Range<u64>, label: &str) {
    let runtime = runtime();
    for is_put in [true, false] {
        let mut clients = JoinSet::new();
        for i in 0..CLIENTS {
            let keys = keys.clone().skip(i).step_by(CLIENTS);
            clients.spawn_on(run_client(cluster.node(2 * i).addr.to_string(), keys, is_put), runtime.handle());
        }
        let latencies = Latencies::new(runtime.block_on(clients.join_all()).concat());
        println!("{}, {label}: {latencies}", if is_put { "puts" } else { "gets" });
    }
}

async fn run_client(address: String, keys: impl Iterator<Item = u64>, is_put: bool) -> Vec<Duration> {
    let client = Client::connect(address).await.unwrap();
    let mut latencies = vec![];
    for i in keys {
        let key = format!("key-{i}");
        let value = format!("value-{i}");
        let started = now();
        if is_put {
            let written = client.put(&key, value).await.unwrap();
            assert_eq!((written.quorum.n, written.quorum.required), (8, 4));
        } else {
            assert_eq!(values(&client.get(&key).await.unwrap()), [value], "{key}");
        }
        latencies.push(started.elapsed());
    }
    latencies
}
