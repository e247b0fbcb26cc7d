//! Everything that the control thread needs of its node.

use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sloop_protocol::merkle::{MerkleSnapshot, TokenRange};
use sloop_runtime::clock::Clock;
use sloop_runtime::disk::maintenance::{MaintenanceCommand, StoreHealth};
use sloop_runtime::metrics::heartbeat::Heartbeats;
use sloop_runtime::metrics::status::NodeStatus;
use sloop_runtime::net::auth::Authenticator;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::ClusterId;
use tokio::process::Command;
use tokio::sync::watch;

use super::cluster_snapshot::ClusterSnapshot;
use super::handshake::LocalIdentity;
use super::member_rpc::{CommandSender, MessageSender};
use super::metrics::Metrics;
use super::timeseries::TimeSeries;

/// The parts of a node that the HTTP API and the acceptor use. They are set once, at the start.
#[derive(Clone)]
pub struct NodeContext {
    pub name: Arc<str>,
    /// Further host names that the HTTP API accepts in requests.
    pub hosts: Arc<[String]>,
    pub cluster: ClusterId,
    pub ring: Ring,
    pub cores: ShardMap,
    /// Address of the binary protocol.
    pub listen: SocketAddr,
    pub workers: WorkerHandle,
    /// The clock of the cores.
    pub clock: Clock,
    /// Whether the cores are responsive.
    pub heartbeats: Arc<Heartbeats>,
    /// How far the start or the stop has come; `None` in between.
    pub phase: watch::Receiver<Option<Phase>>,
    pub metrics: Arc<Metrics>,
    /// The tokens of clients, from the current configuration.
    pub authenticator: watch::Receiver<Authenticator>,
    pub identity: LocalIdentity,
    pub messages: MessageSender,
    pub admin_commands: CommandSender,
    /// Most bytes per second that the node copies when it gains partitions.
    pub background_rate: u64,
    /// The `memory` setting, in bytes.
    pub memory: u64,
    /// The cluster, as this node sees it now.
    pub snapshot: watch::Receiver<ClusterSnapshot>,
    pub time_series: watch::Receiver<TimeSeries>,
    /// Starts experiments, if the node may start any.
    pub experiments: Option<ExperimentLauncher>,
    pub status: StatusFn,
    /// What is known of the LSM tree.
    pub store_health: watch::Receiver<StoreHealth>,
    /// Where scrubs of the LSM tree are ordered.
    pub maintenance: flume::Sender<MaintenanceCommand>,
    pub build_merkle_tree: MerkleTreeFn,
}

/// Why a node is not ready while it starts or stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Phase {
    #[error("starting: the node looks for its cluster. Its log names the nodes that it waits for")]
    Joining,
    #[error("starting: the node recovers its data")]
    Recovering,
    /// The node has its data, but no view of the cluster.
    #[error("starting: the node connects to the other nodes")]
    Connecting,
    /// The first layout names nodes that have not started yet.
    #[error("starting: the new cluster waits for all nodes in join. The log names those that are missing")]
    Bootstrapping,
    /// The node still serves, so that load balancers have time to notice that it is not ready.
    #[error("the node is stopping, and serves only until its drain period ends")]
    Draining,
    /// The node finishes the requests in flight.
    #[error("the node is stopping")]
    Stopping,
}

impl NodeContext {
    /// Waits until the start is complete, so that clients may send requests.
    pub(crate) async fn wait_until_serving(&self) {
        let has_started = |phase: &Option<Phase>| matches!(phase, None | Some(Phase::Draining | Phase::Stopping));
        // An error means that the process is ending, and the cores reject all requests.
        let _ = self.phase.clone().wait_for(has_started).await;
    }
}

/// Returns how much data the node holds. This reads the LSM tree, and may take a while.
pub(crate) type StatusFn = Arc<dyn Fn() -> NodeStatus + Send + Sync>;

/// Builds the Merkle tree of a range from the LSM tree, on its own thread. Run a checkpoint before.
pub(crate) type MerkleTreeFn = Arc<dyn Fn(TokenRange) -> flume::Receiver<Result<MerkleSnapshot, String>> + Send + Sync>;

/// Prepares a process that does this to these nodes, and prints its result as JSON. It uses the token of the request
/// that has started the experiment, if there is one.
pub type ExperimentLauncher = Arc<dyn Fn(&Experiment, &[SocketAddr], Option<&[u8]>) -> Command + Send + Sync>;

/// An experiment that a node can start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Experiment {
    /// `sloop bench`.
    Bench(BenchRequest),
    /// `sloop lab run`, with the name of the job.
    Lab(String),
}

pub(super) const MAX_RATE: u32 = 20_000;
pub(super) const MAX_SECONDS: u32 = 600;

/// The parameters of an experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BenchRequest {
    /// What the clients do.
    pub workload: Workload,
    /// Requests a second.
    #[cfg_attr(test, schemars(range(min = 1, max = MAX_RATE)))]
    pub rate: u32,
    /// How long the load lasts.
    #[cfg_attr(test, schemars(range(min = 1, max = MAX_SECONDS)))]
    pub seconds: u32,
}

/// a: half reads and half writes. b: 95 % reads. get: reads only. put: writes only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    A,
    B,
    Get,
    Put,
}
