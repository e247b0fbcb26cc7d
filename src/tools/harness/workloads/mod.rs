//! The workloads that clients run.

pub(crate) mod hot_keys;
mod registers;
mod expiring;
mod fields;
pub(crate) mod redis;
pub(crate) mod http_patches;
pub(crate) mod ycsb;
pub(crate) mod script;
pub(crate) mod cart;
pub(crate) mod read_after_write;

use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Instant;

use tokio::sync::watch;

pub use self::cart::Carts;
pub use self::hot_keys::preloaded_key;
pub use self::read_after_write::ReadAfterWrite;
pub use self::redis::RedisKeys;
pub use self::script::{Script, Step, Verb};
pub use self::ycsb::{KeySpace, Ycsb};
use crate::worker::{GroupState, NextOp, Phase, Worker};

/// The behaviour of one client.
pub trait Workload: Send + 'static {
    /// Performs one step, such as a read followed by a write. Returns `ControlFlow::Break` when the client has
    /// finished.
    ///
    /// The worker records and counts failed operations, so a workload may ignore their errors.
    fn step(&mut self, worker: &mut Worker) -> impl Future<Output = ControlFlow<()>> + Send;
}

/// The configuration of a built-in workload.
#[derive(Clone, Debug)]
pub enum ClientWorkload {
    /// Reads, writes and deletes a few hot keys, with and without contexts.
    HotKeys,
    /// Treats the keys with this prefix as linearizable registers and counters.
    Registers(&'static str),
    /// Puts values with TTLs on ordinary keys, and reads them before and after they expire.
    Expiring,
    /// Sets, removes and adds to fields. The clients share the number of their patches.
    Fields(Arc<AtomicU32>),
    /// Sends commands to the [Redis ports](crate::local::ClusterConfig::has_redis) of a local cluster.
    Redis(RedisKeys),
    /// Reads and patches the keys of [`RedisKeys::Hashes`] over HTTP.
    HttpPatches,
    /// Reads and writes in the proportions of a YCSB workload.
    Ycsb(Arc<Ycsb>),
    /// Runs a fixed list of operations.
    Script(Arc<Script>),
    /// Adds items to shared shopping carts, and removes them.
    Carts(Arc<Carts>),
    /// Writes a key through one node, and reads it shortly afterwards through another.
    ReadAfterWrite(Arc<ReadAfterWrite>),
}

/// The state of one client with a built-in workload.
pub(crate) enum Builtin {
    HotKeys(hot_keys::Client),
    Registers(&'static str),
    Expiring,
    Fields(Arc<AtomicU32>),
    Redis(redis::Client),
    HttpPatches(http_patches::Client),
    Ycsb(ycsb::Client),
    Script(script::Client),
    Carts(cart::Client),
    ReadAfterWrite(Box<read_after_write::Client>),
}

impl Workload for Builtin {
    async fn step(&mut self, worker: &mut Worker) -> ControlFlow<()> {
        match self {
            Builtin::HotKeys(client) => client.step(worker).await,
            Builtin::Registers(prefix) => registers::step(worker, prefix).await,
            Builtin::Expiring => expiring::step(worker).await,
            Builtin::Fields(patches) => fields::step(worker, patches).await,
            Builtin::Redis(client) => client.step(worker).await,
            Builtin::HttpPatches(client) => client.step(worker).await,
            Builtin::Ycsb(client) => client.step(worker).await,
            Builtin::Carts(client) => client.step(worker).await,
            Builtin::Script(client) => return client.step(worker).await,
            Builtin::ReadAfterWrite(client) => return client.step(worker).await,
        }
        ControlFlow::Continue(())
    }
}

/// Runs a workload until it has finished or its group stops.
///
/// `idle` counts the clients that are paused or have stopped. In an open loop, `ticks` delivers the scheduled steps.
pub(crate) async fn run_client(
    mut worker: Worker,
    mut workload: impl Workload,
    mut nodes: Vec<SocketAddr>,
    mut group_state: watch::Receiver<GroupState>,
    idle: watch::Sender<usize>,
    ticks: Option<flume::Receiver<Instant>>,
) {
    worker.group_state = Some(group_state.clone());
    loop {
        let state = group_state.borrow_and_update().clone();
        match state.phase {
            Phase::Run => {}
            // An open loop continues until its schedule ends.
            Phase::Finish if ticks.is_some() => {}
            Phase::Finish | Phase::Stop | Phase::Abort => break,
            Phase::Pause => {
                idle.send_modify(|count| *count += 1);
                if group_state.wait_for(|state| state.phase != Phase::Pause).await.is_err() {
                    return;
                }
                idle.send_modify(|count| *count -= 1);
                continue;
            }
        }
        if state.nodes != nodes {
            nodes = state.nodes;
            worker.reconnect(&nodes, worker.id() as usize);
        }
        if let Some(ticks) = &ticks {
            let tick = tokio::select! {
                tick = ticks.recv_async() => tick,
                Ok(()) = group_state.changed() => continue,
            };
            let Ok(due) = tick else { break };
            worker.next = NextOp { due: Some(due), ..NextOp::default() };
            if due.elapsed() > worker.timeout() {
                worker.report_not_started("all clients were busy until the request timed out".to_owned());
                continue;
            }
        }
        if workload.step(&mut worker).await.is_break() {
            break;
        }
    }
    idle.send_modify(|count| *count += 1);
}
