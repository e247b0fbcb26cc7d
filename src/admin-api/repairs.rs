//! The state of anti-entropy repair.

use serde::{Deserialize, Serialize};

/// The repair status of all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterRepairs {
    /// The nodes that responded within a second, sorted by name.
    pub nodes: Vec<NodeRepairs>,
    /// Members that are down or did not respond in time.
    pub unresponsive: Vec<String>,
}

/// The partitions in which a node is known to be out of sync with other replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeRepairs {
    pub name: String,
    /// Cluster ID, in hexadecimal.
    pub cluster: String,
    /// Time until all replicas are in sync, at the repair throughput of the last minute. Null if unknown, or if nothing
    /// is out of sync.
    pub estimated_left_ms: Option<u64>,
    /// Current rate limit for background work, in bytes per second. It drops while request latency is high.
    pub background_rate: u64,
    /// The `background_rate` setting, in bytes per second.
    pub background_rate_max: u64,
    /// The divergence from each other replica, sorted by name.
    pub replicas: Vec<ReplicaDivergence>,
    /// The partitions that have been out of sync the longest, at most 100.
    pub partitions: Vec<PartitionDivergence>,
}

/// A summary of the partitions that are out of sync with one other replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ReplicaDivergence {
    pub name: String,
    /// Number of partitions that are out of sync.
    pub partitions: u64,
    /// Number of Merkle tree leaves that differ. Each partition has 64 leaves.
    pub leaves: u64,
    /// Number of partitions in which this node differs from all other replicas.
    pub outliers: u64,
    /// Age of the oldest divergence.
    pub age_ms: u64,
    /// Repair state of the oldest divergence.
    pub state: RepairState,
}

/// A partition that is out of sync with another replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct PartitionDivergence {
    pub partition: u16,
    /// Name of the other replica.
    pub replica: String,
    /// Age of the oldest known difference.
    pub age_ms: u64,
    /// Number of Merkle tree leaves that differ.
    pub leaves: u64,
    /// Whether all other replicas agree with each other, and only this node differs.
    pub is_outlier: bool,
    /// Number of repairs after which the replicas still differed.
    pub repairs: u32,
    pub state: RepairState,
}

/// Whether a partition is being repaired, or why it is not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum RepairState {
    /// A repair session is in progress.
    Running,
    /// Queued behind other partitions.
    Waiting,
    /// Background work has reached its rate limit (`background_rate`).
    Throttled,
    /// Writes in flight may explain the difference, so the trees will be compared again.
    Unconfirmed,
    /// Backing off for up to 16 s, because the replicas still differed after the last repair.
    Paused,
    /// The other replica was too busy to start a session.
    ReplicaBusy,
    /// One of the two replicas is unreadable or incomplete. `GET /admin/scrub` shows which.
    Corrupt,
    /// The other replica is down or unreachable.
    ReplicaDown,
    /// This node's write-ahead log has failed, so it stores nothing until it restarts.
    WritesStopped,
}
