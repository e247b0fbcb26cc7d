//! Measures how long clients go without a reply after sloop's proposer or etcd's leader is killed or paused.
//!
//! The clients of sloop are bundled clients with their default settings. They add to one key, whose sum must be exact
//! at the end. The clients of etcd are few, and retry their puts quickly, so that the gap is that of etcd's election.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use std::{io, thread};

use rustix::process::Signal;
use serde_json::{Value as Json, json};
use sloop_admin_api::client::{Endpoint, Request, StatusCode};
use sloop_client::Client;
use sloop_loadgen::now;
use tokio::task::JoinSet;

use crate::config::RunConfig;
use crate::servers::Server;

const SLOOP_CLIENTS: usize = 64;
const ETCD_CLIENTS: usize = 4;

/// How long a client of etcd waits for a member before it tries the next.
const ETCD_TIMEOUT: Duration = Duration::from_millis(100);

/// How long all nodes are healthy before each failure. Otherwise a node could fail while clients and peers still avoid
/// the previous one, which sloop's bound on failover excludes (docs/concepts/guarantees.md).
const HEALTHY_PERIOD: Duration = Duration::from_secs(5);

/// What the clients have seen so far.
#[derive(Default)]
struct Progress {
    /// The number of acknowledged writes of each client.
    acknowledged: Vec<AtomicU64>,
    /// Writes that failed although the client retried them.
    failed: AtomicU64,
    /// The longest time between two acknowledgements to one client, in milliseconds.
    longest_gap: AtomicU64,
    stop: AtomicBool,
}

impl Progress {
    fn counts(&self) -> Vec<u64> {
        self.acknowledged.iter().map(|count| count.load(Relaxed)).collect()
    }

    /// Calls `write` in a closed loop. It returns whether the write was acknowledged.
    async fn run_client<F: Future<Output = bool>>(self: Arc<Self>, client: usize, mut write: impl FnMut() -> F) {
        let mut last = now();
        while !self.stop.load(Relaxed) {
            if write().await {
                self.longest_gap.fetch_max(last.elapsed().as_millis() as u64, Relaxed);
                last = now();
                self.acknowledged[client].fetch_add(1, Relaxed);
            } else {
                self.failed.fetch_add(1, Relaxed);
            }
        }
    }

    /// Waits until every client has completed a write that it started after this call.
    fn wait_for_clients(&self, server: &mut Server, config: &RunConfig) -> io::Result<()> {
        let before = self.counts();
        server.wait_until(config, |_| {
            let are_served = self.counts().iter().zip(&before).all(|(now, before)| *now >= before + 2);
            if are_served { Ok(()) } else { Err("a client gets no reply".to_owned()) }
        })
    }
}

/// Sends `signal` to the proposer or leader `tries` times. Returns the results, and whether they are free of errors.
pub(crate) fn measure(
    server: &mut Server,
    signal: Signal,
    tries: usize,
    config: &RunConfig,
) -> io::Result<(Json, bool)> {
    let (addresses, is_etcd) = (server.addresses(), server.is_etcd());
    let clients = if is_etcd { ETCD_CLIENTS } else { SLOOP_CLIENTS };
    let acknowledged = (0..clients).map(|_| AtomicU64::new(0)).collect();
    let progress = Arc::new(Progress { acknowledged, ..Progress::default() });
    let shared = progress.clone();
    let load = thread::Builder::new().name("clients".to_owned()).spawn(move || {
        let runtime = sloop_harness::runtime()?;
        if is_etcd {
            runtime.block_on(put_to_etcd(addresses, shared));
            return Ok(None);
        }
        runtime.block_on(add_to_sloop(addresses, shared)).map_err(io::Error::other)
    })?;
    let gaps: io::Result<Vec<u64>> = settle(server, &progress, config)
        .and_then(|()| (0..tries).map(|_| fail_over(server, signal, &progress, config)).collect());
    progress.stop.store(true, Relaxed);
    let mut gaps = gaps?;
    let sum = load.join().expect("the clients do not panic")?;

    let (acknowledged, failed) = (progress.counts().iter().sum::<u64>(), progress.failed.load(Relaxed));
    gaps.sort();
    let mut result = json!({ "median_gap_ms": gaps.get(tries / 2), "longest_gap_ms": gaps.last(), "gaps_ms": gaps });
    if !is_etcd {
        result["adds"] = json!({ "acknowledged": acknowledged, "failed": failed, "sum": sum });
    }
    Ok((result, is_etcd || (failed == 0 && sum == Some(acknowledged))))
}

/// Fails the proposer or leader until the others have taken over, brings it back, and lets the cluster settle. Returns
/// the longest gap of any client in that time, in milliseconds.
fn fail_over(server: &mut Server, signal: Signal, progress: &Progress, config: &RunConfig) -> io::Result<u64> {
    let leader = server.wait_until(config, Server::leader)?;
    progress.longest_gap.store(0, Relaxed);
    server.fail(leader, signal);
    progress.wait_for_clients(server, config)?;
    server.recover(config)?;
    settle(server, progress, config)?;
    Ok(progress.longest_gap.load(Relaxed))
}

/// Waits for [`HEALTHY_PERIOD`], and then until every client is served.
fn settle(server: &mut Server, progress: &Progress, config: &RunConfig) -> io::Result<()> {
    let start = now();
    server.wait_until(config, |_| {
        if start.elapsed() >= HEALTHY_PERIOD { Ok(()) } else { Err("the cluster has not settled".to_owned()) }
    })?;
    progress.wait_for_clients(server, config)
}

/// Returns the value of the counter at the end.
async fn add_to_sloop(addresses: Vec<SocketAddr>, progress: Arc<Progress>) -> sloop_client::Result<Option<u64>> {
    const KEY: &str = "=failover";
    let nodes: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let reader = Client::connect(&nodes[..]).await?;
    reader.delete(KEY).await?;
    let mut clients = JoinSet::new();
    for index in 0..SLOOP_CLIENTS {
        let client = Client::connect(&nodes[..]).await?;
        clients.spawn(progress.clone().run_client(index, move || {
            let add = client.add(KEY, 1).into_future();
            async { add.await.is_ok() }
        }));
    }
    clients.join_all().await;
    let entry = reader.get(KEY).await?;
    Ok(entry.latest().and_then(|latest| String::from_utf8_lossy(latest.value.as_bytes()).parse().ok()))
}

async fn put_to_etcd(addresses: Vec<SocketAddr>, progress: Arc<Progress>) {
    let mut clients = JoinSet::new();
    for index in 0..ETCD_CLIENTS {
        let mut members = addresses.clone().into_iter().cycle().skip(index);
        clients.spawn(progress.clone().run_client(index, move || {
            let member = Endpoint::new(members.next().expect("a cycle has no end"));
            async move {
                let put =
                    member.send(Request::post("/v3/kv/put"), r#"{"key":"aw==","value":"dg=="}"#.into(), ETCD_TIMEOUT);
                put.await.is_ok_and(|response| response.status == StatusCode::OK)
            }
        }));
    }
    clients.join_all().await;
}
