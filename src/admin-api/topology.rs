//! Staged topology changes, and the progress of the layout change that applies them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::cluster::{LayoutChange, LayoutId, Liveness};
use crate::quorum::DefaultQuorum;

/// The staged changes, and the estimated cost of committing them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ChangePlan {
    /// The current layout.
    pub stored: LayoutId,
    /// The target layout of the change in progress, or null if there is none.
    pub pending: Option<LayoutId>,
    /// The members that have yet to agree to cancel that change, or null if it is not being cancelled.
    pub cancel_waits_for: Option<Vec<String>>,
    /// The nodes that a committed change drops, and that have yet to hand over all their data.
    #[serde(default)]
    pub leaving: Vec<String>,
    /// Staged changes, sorted by node name.
    pub staged: Vec<StagedChange>,
    /// The effect on each node, sorted by name.
    pub nodes: Vec<NodePlan>,
    /// Effective replication factor after the change.
    pub copies: usize,
    /// The default R after the change. A cluster with fewer nodes than its replication factor uses a majority instead.
    pub read_quorum: DefaultQuorum,
    /// The default W after the change. A cluster with fewer nodes than its replication factor uses a majority instead.
    pub write_quorum: DefaultQuorum,
    /// Maximum transfer throughput per node, in bytes per second.
    pub rate: u64,
    /// Total bytes to transfer, or null if no node reported its size.
    pub estimated_bytes: Option<u64>,
    /// Time until the slowest node has its data, or null if no node reported its size.
    pub estimated_ms: Option<u64>,
    /// Partitions that lose half of their replicas or more. Their linearizable keys may lose acknowledged writes.
    pub partitions_without_majority: usize,
    /// Partitions that lose all of their replicas, in ascending order. A commit must list them in `acceptDataLoss`.
    pub lost_partitions: Vec<u16>,
    /// Likely mistakes that do not prevent a commit, such as a missing zone.
    pub warnings: Vec<String>,
    /// Why a commit would be rejected, or null if it would be accepted.
    pub rejection: Option<String>,
}

/// Formats ascending partition numbers as `sloop backup restore --partitions` takes them, such as `3,7,10-12`.
pub fn format_partitions(partitions: &[u16]) -> String {
    let runs = partitions.chunk_by(|a, b| a.checked_add(1) == Some(*b)).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}

/// A change that takes effect with the next commit.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct StagedChange {
    /// Name of the node, or empty for a change of the replication factor.
    pub node: String,
    pub change: ChangeKind,
    /// The previous weight, zone or replication factor.
    pub from: Option<String>,
    /// The new weight, zone or replication factor.
    pub to: Option<String>,
    /// For a replacement under the same name, whether the new node has joined.
    pub has_joined: Option<bool>,
    /// Whether the change was committed during another one, and starts by itself after it.
    pub is_committed: bool,
}

/// Type of a staged change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum ChangeKind {
    Join,
    Leave,
    Remove,
    Replace,
    Weight,
    Zone,
    Replicas,
}

/// The effect of the staged changes on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodePlan {
    pub name: String,
    /// The node's zone after the change, or empty if it has none.
    pub zone: String,
    /// Number of partitions that the node replicates now.
    pub before: u32,
    /// Number of partitions that the node will replicate.
    pub after: u32,
    /// Number of partitions that the node has to copy.
    pub gains: u32,
    /// Bytes to copy, or null if no node reported its size.
    pub estimated_bytes: Option<u64>,
    /// Duration of the transfers, or null if no node reported its size.
    pub estimated_ms: Option<u64>,
}

/// The progress of data transfers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TransferStatus {
    /// The layout change in progress, or null if there is none.
    pub change: Option<ChangeStatus>,
}

/// A layout change in progress, with the progress of each member.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ChangeStatus {
    #[serde(flatten)]
    pub change: LayoutChange,
    /// The participating members, sorted by name.
    pub nodes: Vec<TransferProgress>,
    /// Time until the slowest member has all its data, or null if unknown.
    pub estimated_left_ms: Option<u64>,
}

/// The progress of one member in a layout change. Its statistics are null if it does not respond.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct TransferProgress {
    pub name: String,
    pub liveness: Liveness,
    pub progress: ChangeProgress,
    /// Whether the current step is waiting for this member.
    pub is_waited_for: bool,
    /// Whether the member's transfers are paused, because its disk is nearly full.
    pub lacks_space: bool,
    /// Number of transfers: one per gained partition and old replica.
    pub transfers: Option<u64>,
    /// Number of unfinished transfers.
    pub left: Option<u64>,
    /// Bytes received by transfers since the member started.
    pub bytes: Option<u64>,
    /// Transfer throughput over the last minute, in bytes per second.
    pub rate: Option<u64>,
    /// Bytes left to copy, or null if unknown.
    pub estimated_left_bytes: Option<u64>,
    /// Time left, or null if unknown.
    pub estimated_left_ms: Option<u64>,
}

/// The last step that a member is known to have completed. `done` means that it has also persisted the new layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum ChangeProgress {
    None,
    Write,
    Transfer,
    Read,
    Done,
}

impl fmt::Display for ChangeProgress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}
