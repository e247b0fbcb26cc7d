//! Many nodes on one machine: eight that all own every key, and twenty that an ordinary user starts.
#![expect(clippy::disallowed_types, reason = "the two tests run one after the other")]

use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sloop_client::Client;
use sloop_cluster::addrs::NodeAddrs;
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use super::{agree, flags, now, secret};
use crate::harness::{NodeBuilder, TestNode, eventually, eventually_within, list_files};
use crate::machine::require_root;
use crate::settings::setting;

const NODES: usize = 8;

/// Nodes that an ordinary user starts. Each is a separate cluster.
const SINGLE_NODES: usize = 20;

/// Longest time until eight nodes form a cluster, in a debug build while other tests run.
const GROWN: Duration = Duration::from_secs(120);

/// Clients at the same time, each with its own node.
const CLIENTS: usize = 4;

/// The node that is paused after half of the keys. No client uses it.
const PAUSED: usize = NODES - 1;

/// Starts all nodes at the same time, with the same list of addresses.
fn start_all(builders: &[NodeBuilder]) -> Vec<TestNode> {
    let (secret, places) = (secret(), builders.iter().map(|_| NodeAddrs::find().unwrap()).collect::<Vec<_>>());
    let join = places.iter().map(|place| place.node().to_string()).collect::<Vec<_>>().join(",");
    let quorums = ["--replicas", "8", "--read-quorum", "4", "--write-quorum", "4"];
    let start = |number: usize| {
        let (name, place) = (format!("n{number}"), places[number]);
        let (listen, http) = (place.node().to_string(), place.http().to_string());
        builders[number]
            .start_with(&[&flags(&name, &listen, &join, &secret)[..], &["--http", &http], &quorums].concat())
    };
    let start = &start;
    std::thread::scope(|scope| {
        let starts: Vec<_> = (0..builders.len()).map(|number| scope.spawn(move || start(number))).collect();
        starts.into_iter().map(|started| started.join().expect("the node starts")).collect()
    })
}

#[test]
#[ignore = "slow"]
fn eight_nodes_serve_while_one_is_paused() {
    let builders: Vec<NodeBuilder> = (0..NODES).map(|_| NodeBuilder::new()).collect();
    serve_while_one_is_paused(&builders, setting("SLOOP_TEST_CLUSTER_KEYS", 300));
}

/// The nodes run as "nobody", because the limit on locked memory is shared with all other processes of their user.
#[test]
#[ignore = "needs root"]
fn twenty_nodes_start_as_an_ordinary_user() {
    require_root();
    let limits = ["env", "SLOOP_IO_BACKEND=io_uring", "prlimit", "--memlock=8388608", "--nofile=1024:"];
    let limited = |_| NodeBuilder::new().with_wrapper(&limits).unprivileged();
    let builders: Vec<NodeBuilder> = (0..SINGLE_NODES).map(limited).collect();
    let _guard = run_alone();
    // The limits for locked memory and open files matter only at the start. So the nodes need not form one cluster.
    let start = |builder: &NodeBuilder| builder.start_with(&flags("alone", "127.0.0.1:0", "", &secret()));
    show(&builders.iter().map(start).collect::<Vec<_>>(), &builders);
}

/// Waits until the other test with many processes has ended.
fn run_alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve_while_one_is_paused(builders: &[NodeBuilder], keys: u64) {
    let _guard = run_alone();
    let begun = now();
    let nodes = start_all(builders);
    let started = begun.elapsed();
    eventually_within(GROWN, "all agree", || agree(&nodes.iter().collect::<Vec<_>>(), 8.0));
    println!("{NODES} nodes: started in {started:.1?}, in agreement after {:.1?}", begun.elapsed());
    show(&nodes, builders);

    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let half = keys / 2;
    let put = |from, to| runtime.block_on(call_all(&nodes, from, to, Kind::Put));
    let get = |from, to| runtime.block_on(call_all(&nodes, from, to, Kind::Get));
    println!("puts, all up: {}", put(0, half));
    println!("gets, all up: {}", get(0, half));
    nodes[PAUSED].signal(rustix::process::Signal::STOP);
    println!("puts, one paused: {}", put(half, keys));
    println!("gets, one paused: {}", get(half, keys));
    nodes[PAUSED].signal(rustix::process::Signal::CONT);

    let begun = now();
    eventually("all agree again", || agree(&nodes.iter().collect::<Vec<_>>(), 8.0));
    eventually("the hints are delivered", || nodes.iter().all(|node| node.metric("sloop_hints") == 0.0));
    println!("in agreement and without hints {:.1?} after the pause", begun.elapsed());
    show(&nodes, builders);
}

/// Prints the memory and the disk space of all nodes.
fn show(nodes: &[TestNode], builders: &[NodeBuilder]) {
    let mib = |bytes: u64| bytes / 1_048_576;
    let memory: Vec<u64> = nodes.iter().map(|node| mib(node.rss())).collect();
    let bytes = |builder: &NodeBuilder| {
        list_files(&builder.data_dir()).iter().map(|file| fs::metadata(file).map_or(0, |is| is.len())).sum()
    };
    let disk: Vec<u64> = builders.iter().map(|builder| mib(bytes(builder))).collect();
    let (memory_all, disk_all): (u64, u64) = (memory.iter().sum(), disk.iter().sum());
    println!("RSS {memory_all} MiB ({:?} to {:?} each)", memory.iter().min(), memory.iter().max());
    println!("disk {disk_all} MiB ({:?} to {:?} each)", disk.iter().min(), disk.iter().max());
}

#[derive(Clone, Copy)]
enum Kind {
    Put,
    Get,
}

/// Sends requests for these keys, by all clients at the same time. Returns a description of the latencies.
async fn call_all(nodes: &[TestNode], from: u64, to: u64, kind: Kind) -> String {
    let (begun, mut tasks) = (now(), JoinSet::new());
    for number in 0..CLIENTS {
        let address = nodes[number * 2].addr.to_string();
        let keys = (from..to).skip(number).step_by(CLIENTS);
        tasks.spawn(async move {
            let client = Client::connect(address).await.expect("the node accepts connections");
            let mut took = vec![];
            for key in keys {
                let sent = now();
                call(&client, key, kind).await;
                took.push(sent.elapsed());
            }
            took
        });
    }
    let mut took = tasks.join_all().await.concat();
    took.sort_unstable();
    let at = |percent: usize| took[took.len() * percent / 100];
    let (all, slowest) = (begun.elapsed(), took[took.len() - 1]);
    format!("{} in {all:.1?}, p50 {:.1?}, p99 {:.1?}, slowest {slowest:.1?}", took.len(), at(50), at(99))
}

async fn call(client: &Client, key: u64, kind: Kind) {
    let (name, value) = (format!("key-{key}"), format!("value-{key}"));
    match kind {
        Kind::Put => {
            let written = client.put(&name, value).await.unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!((written.quorum.n, written.quorum.required), (8, 4));
        }
        Kind::Get => {
            let entry = client.get(&name).await.unwrap_or_else(|error| panic!("{name}: {error}"));
            let values: Vec<&[u8]> = entry.siblings().iter().map(|sibling| sibling.value.as_bytes()).collect();
            assert_eq!(values, [value.as_bytes()], "{name}");
        }
    }
}
