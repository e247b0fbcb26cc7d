//! The handles through which the front-end threads reach the rest of the node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use serde::{Deserialize, Serialize};
use sloop_replication::merkle::{MerkleSnapshot, TokenRange};
use sloop_runtime::clock::Clock;
use sloop_runtime::disk_threads::maintenance::{MaintenanceCommand, StoreHealth};
use sloop_runtime::metrics::heartbeat::Heartbeats;
use sloop_runtime::metrics::status::NodeStatus;
use sloop_runtime::net::auth::Authenticator;
use sloop_runtime::tunables::Tunables;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::ClusterId;
use tokio::process::Command;
use tokio::sync::{RwLock, watch};

use super::cluster_snapshot::ClusterSnapshot;
use super::handshake::LocalIdentity;
use super::health::AssessmentCache;
use super::link_failures::LinkFailures;
use super::member_rpc::{CommandSender, MessageSender};
use super::metrics::Metrics;
use super::peer_slots::PeerSlots;
use super::timeseries::TimeSeries;

/// The state that the HTTP API and the acceptor share. It is built once, at startup.
#[derive(Clone)]
pub struct NodeContext {
    pub name: Arc<str>,
    /// The names of this node that the HTTP API accepts in the `Host` header, or `None` if it listens on loopback.
    pub hosts: Option<Arc<[String]>>,
    pub cluster: ClusterId,
    pub ring: Ring,
    pub cores: ShardMap,
    /// Address of the binary protocol.
    pub listen: SocketAddr,
    pub workers: WorkerHandle,
    /// The workers' clock.
    pub clock: Clock,
    /// The liveness and health that the workers report.
    pub heartbeats: Arc<Heartbeats>,
    /// Whether no other node is ready and has a working disk.
    pub is_last_resort: Arc<AtomicBool>,
    /// Which requests this node can serve, compared with the others.
    pub assessment: Arc<AssessmentCache>,
    /// The current startup or shutdown phase; `None` while the node is serving normally.
    pub phase: watch::Receiver<Option<Phase>>,
    /// Each add that may hold a claim has a read lock. A stopping node takes the write lock before its workers stop,
    /// because a claim that is neither used nor released blocks its ID.
    pub claimed_adds: Arc<RwLock<()>>,
    pub metrics: Arc<Metrics>,
    /// Checks the access tokens of clients against the current configuration.
    pub authenticator: watch::Receiver<Authenticator>,
    pub identity: LocalIdentity,
    pub peer_slots: PeerSlots,
    pub link_failures: LinkFailures,
    pub messages: MessageSender,
    pub admin_commands: CommandSender,
    /// The current values of the settings that a reload can change.
    pub tunables: watch::Receiver<Tunables>,
    /// The `memory` setting, in bytes.
    pub memory: u64,
    /// Whether `change_retention` is set.
    pub keeps_change_log: bool,
    /// The cluster as this node currently sees it.
    pub snapshot: watch::Receiver<ClusterSnapshot>,
    pub time_series: watch::Receiver<TimeSeries>,
    /// `None` if experiments are disabled.
    pub experiments: Option<ExperimentLauncher>,
    pub status: StatusFn,
    /// The corruption and scrub status of the LSM tree.
    pub store_health: watch::Receiver<StoreHealth>,
    /// Sends commands, such as starting a scrub, to the maintenance thread.
    pub maintenance: flume::Sender<MaintenanceCommand>,
    pub build_merkle_tree: MerkleTreeFn,
}

/// A phase of startup or shutdown, during which the node is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Phase {
    #[error("starting: the node is looking for its cluster. Its log names the nodes that it is waiting for")]
    Joining,
    #[error("starting: the node is recovering its data")]
    Recovering,
    /// The node has recovered its data, but has no view of the cluster yet.
    #[error("starting: the node is connecting to the other nodes")]
    Connecting,
    /// The first layout includes nodes that have not started yet.
    #[error("starting: the new cluster is waiting for all nodes in join. The log names the missing ones")]
    Bootstrapping,
    /// The node still serves requests, so that load balancers have time to notice that it is not ready.
    #[error("the node is stopping, and serves only until its drain period ends")]
    Draining,
    /// The node is finishing the requests in flight.
    #[error("the node is stopping")]
    Stopping,
}

impl NodeContext {
    /// Waits until startup has finished and clients may send requests.
    pub(crate) async fn wait_until_serving(&self) {
        let has_started = |phase: &Option<Phase>| matches!(phase, None | Some(Phase::Draining | Phase::Stopping));
        // An error means that the process is exiting, and the workers reject all requests anyway.
        let _ = self.phase.clone().wait_for(has_started).await;
    }
}

/// Returns the node's data statistics. It never blocks.
pub(crate) type StatusFn = Arc<dyn Fn() -> NodeStatus + Send + Sync>;

/// Builds the Merkle tree of a range of ring tokens from the LSM tree, on another thread. The caller must run a
/// checkpoint first.
pub(crate) type MerkleTreeFn = Arc<dyn Fn(TokenRange) -> flume::Receiver<Result<MerkleSnapshot, String>> + Send + Sync>;

/// Builds the command that runs an experiment against these nodes and prints its result as JSON. The last argument is
/// the access token of the request that started the experiment, if any.
pub type ExperimentLauncher = Arc<dyn Fn(&Experiment, &[SocketAddr], Option<&[u8]>) -> Command + Send + Sync>;

/// An experiment that a node can start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Experiment {
    /// `sloop bench`.
    Bench(BenchRequest),
    /// `sloop lab run`, with the name of a built-in experiment.
    Lab(String),
}

pub(super) const MAX_RATE: u32 = 20_000;
pub(super) const MAX_SECONDS: u32 = 600;

/// The parameters of a load test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BenchRequest {
    /// The mix of operations.
    pub workload: Workload,
    /// Requests per second.
    #[cfg_attr(test, schemars(range(min = 1, max = MAX_RATE)))]
    pub rate: u32,
    /// Duration of the test.
    #[cfg_attr(test, schemars(range(min = 1, max = MAX_SECONDS)))]
    pub seconds: u32,
}

/// `a`: 50% reads (YCSB A). `b`: 95% reads (YCSB B). `get`: reads only. `put`: writes only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    A,
    B,
    Get,
    Put,
}
