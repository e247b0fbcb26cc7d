//! The status of scrubs. A scrub reads a node's whole store to detect corruption.

use serde::{Deserialize, Serialize};

/// What a `POST` asks for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ScrubRequest {
    /// Instead of starting a scrub, drop the unreadable keys of the `blocked` partitions, and let linearizable keys
    /// that have lost their majority to corruption continue.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The scrub status of all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterScrubs {
    /// The nodes that responded within a second, sorted by name.
    pub nodes: Vec<NodeScrub>,
    /// Members that are down or did not respond in time.
    pub unresponsive: Vec<String>,
}

/// The health of a node's store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeScrub {
    pub name: String,
    /// Cluster ID, in hexadecimal.
    pub cluster: String,
    /// Whether the store has a corrupt or unreadable tree.
    pub is_corrupt: bool,
    /// Whether the disk fails reads with `EIO`. The node retries them for two minutes before it assumes corruption.
    pub has_read_errors: bool,
    /// Partitions that keep their unreadable keys until all other replicas can read theirs, or the loss is accepted.
    pub blocked: Vec<u16>,
    /// Partitions that may have lost keys for good. They are listed until `unrestoredFiles` is deleted.
    pub lost: Vec<u16>,
    /// The directory with the corrupt files of keys that could not be restored, or null if there is none.
    pub unrestored_files: Option<String>,
    /// Partitions in which this node has found unreadable keys.
    pub unreadable: Vec<u16>,
    /// Partitions that have lost keys to corruption, and have not been restored from the other replicas yet.
    pub missing: Vec<u16>,
    /// The running or most recent scrub, or null if there has been none since the node started.
    pub scrub: Option<ScrubProgress>,
}

/// The progress and findings of one scrub.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ScrubProgress {
    /// Time since the scrub started.
    pub begun_age_ms: u64,
    /// Time since the scrub finished, or null while it is running.
    pub ended_age_ms: Option<u64>,
    /// Number of files and partitions checked so far.
    pub done: usize,
    /// Total number of files and partitions to check.
    pub all: usize,
    /// Bytes read so far.
    pub bytes: u64,
    /// Number of corrupt files found.
    pub corrupt_files: usize,
    /// Number of partitions whose Merkle tree was wrong and has been corrected.
    pub corrected_trees: usize,
}
