//! The status of a cluster and its nodes, and the replicas of a key.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::health::ClusterHealth;
use crate::quorum::DefaultQuorum;

/// The cluster as seen by the responding node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    /// Cluster ID, in hexadecimal.
    pub cluster: String,
    /// The cluster version, whose formats the nodes write.
    pub version: u16,
    pub layout: LayoutSummary,
    /// The layout change in progress, or null if there is none.
    pub change: Option<LayoutChange>,
    /// Name of the responding node.
    #[serde(rename = "self")]
    pub local_node: String,
    pub health: ClusterHealth,
    /// All nodes, sorted by name.
    pub nodes: Vec<MemberStatus>,
}

impl ClusterStatus {
    /// Returns the node with this name.
    pub fn node(&self, name: &str) -> Option<&MemberStatus> {
        self.nodes.iter().find(|node| node.name == name)
    }
}

/// The active layout, which assigns partitions to nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LayoutSummary {
    #[serde(flatten)]
    pub id: LayoutId,
    /// Configured replication factor.
    pub n: u8,
    /// Default read quorum.
    pub r: DefaultQuorum,
    /// Default write quorum.
    pub w: DefaultQuorum,
    /// Effective replication factor. It is less than `n` if the cluster has fewer than `n` nodes.
    pub copies: u8,
    /// Number of partitions.
    pub partitions: u16,
}

/// Identifies a layout.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LayoutId {
    /// Layout version. It starts at 1 and increases with each change.
    pub number: u64,
    /// Hash of the layout, in hexadecimal, because JSON numbers are only exact up to 2^53.
    pub hash: String,
}

impl From<sloop_wire::ring::LayoutId> for LayoutId {
    fn from(id: sloop_wire::ring::LayoutId) -> LayoutId {
        LayoutId { number: id.number, hash: format!("{:016x}", id.hash) }
    }
}

/// A layout change in progress, and the step that the responding node is in.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LayoutChange {
    pub from: LayoutId,
    pub to: LayoutId,
    pub step: ChangeStep,
}

/// Step of a layout change. `write`: nodes start writing to both the old and the new replicas. `transfer`: the new
/// replicas copy their data. `read`: nodes start reading from the new replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum ChangeStep {
    Write,
    Transfer,
    Read,
}

impl fmt::Display for ChangeStep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// A node of the cluster. Its statistics are reported by the node itself, and are null if it does not respond.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    pub name: String,
    /// Address of the binary protocol.
    pub address: String,
    /// Address of the HTTP API.
    pub http: String,
    /// The version of sloop that the node runs, or null if it did not respond.
    pub version: Option<String>,
    /// The newest cluster version that the node supported when it last started, or null if unknown.
    pub max_cluster_version: Option<u16>,
    pub state: MemberState,
    pub liveness: Liveness,
    /// Whether the node passes its readiness check, or null if unknown.
    pub ready: Option<bool>,
    /// Failure domain, such as a rack or an availability zone.
    pub zone: String,
    /// Capacity relative to the other nodes, which determines the node's share of the data.
    pub weight: u32,
    /// Number of partitions that the node replicates.
    pub partitions: u32,
    /// The node's fraction of all partition replicas, from 0 to 1.
    pub share: f64,
    /// Number of CPU cores that serve requests.
    pub cores: u16,
    /// Number of times that the node has started with its data directory, or null if unknown.
    pub start_count: Option<u64>,
    /// Whether the node has ever stored data, or null if unknown. Once any member has, joins must be committed.
    pub holds_data: Option<bool>,
    /// How far the node's wall clock is ahead of the responding node's, or null if unknown.
    pub clock_offset_ms: Option<i64>,
    /// Network round-trip time from the responding node, or null while the node is down. 0 within one site.
    pub rtt_ms: Option<u64>,
    #[serde(flatten)]
    pub stats: MemberStats,
}

/// Membership state. A `staged` node has joined, but is not in the layout yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum MemberState {
    Staged,
    Member,
    Leaving,
    Removed,
}

impl fmt::Display for MemberState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// State of a node according to the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum Liveness {
    Up,
    Suspect,
    Down,
}

impl fmt::Display for Liveness {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// Statistics that a node reports about itself. All are null if it did not respond.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MemberStats {
    /// Number of keys, including deleted keys whose tombstones have not been garbage-collected.
    pub keys: Option<u64>,
    /// Number of keys that have only tombstones.
    pub tombstones: Option<u64>,
    /// Logical size of all keys and their versions, in bytes.
    pub bytes: Option<u64>,
    /// Size of the LSM tree on disk, in bytes.
    pub disk_bytes: Option<u64>,
    /// Free space on the data disk beyond the reserve, in bytes. At 0, the node rejects puts.
    pub writable_bytes: Option<u64>,
    /// The part of that space that the transfers of a layout change may use. At 0, they pause.
    pub transferable_bytes: Option<u64>,
    /// Size of the write-ahead log records that have not been flushed to the LSM tree, in bytes.
    pub wal_bytes: Option<u64>,
    /// Number of hints awaiting delivery.
    pub hints: Option<u64>,
    /// Number of partitions that the node no longer replicates, but has not cleaned up.
    pub unowned_partitions: Option<u64>,
    /// Maximum age of its hints and of its keys in those partitions, or null if there are none or the age is unknown.
    pub handoff_age_ms: Option<u64>,
    /// Number of partitions known to be out of sync with another replica.
    pub out_of_sync_partitions: Option<u64>,
    /// Age of the oldest known divergence from another replica, or null if there is none.
    pub out_of_sync_ms: Option<u64>,
    /// Time since all partitions were last verified to be in sync with all replicas, or null if they never were.
    pub in_sync_age_ms: Option<u64>,
    /// Number of transfers in the current layout change: one per gained partition and old replica.
    pub transfers: Option<u64>,
    /// Number of unfinished transfers.
    pub transfers_left: Option<u64>,
    /// Bytes received by transfers since the node started.
    pub transfers_bytes: Option<u64>,
    /// Transfer throughput over the last minute, in bytes per second.
    pub transfers_rate: Option<u64>,
    /// Number of Merkle tree leaves that differ from another replica. Each partition has 64 leaves.
    pub leaves_differing: Option<u64>,
    /// Number of leaves repaired since the node started.
    pub leaves_synced: Option<u64>,
    /// Repair throughput over the last minute, in leaves per hour.
    pub leaves_rate: Option<u64>,
    /// Current rate limit for background work, in bytes per second. It drops below the `background_rate` setting while
    /// request latency is high.
    pub background_rate: Option<u64>,
    /// Remaining validity of the node's certificate: 0 if it has expired, or null if the node has none.
    pub certificate_left_ms: Option<u64>,
}

/// The partition of a key, and the nodes that store it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct KeyLocation {
    /// The key as UTF-8, with invalid bytes replaced.
    pub key: String,
    /// The key in base64.
    pub key_base64: String,
    pub partition: u16,
    /// Layout version.
    pub layout: u64,
    /// The preference list. The first replica is usually the coordinator.
    pub replicas: Vec<ReplicaLocation>,
    /// The nodes that accept writes for a replica that is down (sloppy quorum), in order of preference.
    pub fallbacks: Vec<ReplicaLocation>,
}

/// A node that stores a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicaLocation {
    pub name: String,
    /// Address of the binary protocol.
    pub address: String,
    pub liveness: Liveness,
    /// The CPU core that serves the partition on this node.
    pub core: u16,
}
