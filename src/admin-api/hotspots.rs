//! Hot keys and data skew.

use serde::{Deserialize, Serialize};

/// The hottest keys and the largest partition of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ClusterHotspots {
    /// Estimated total requests per second, over the last 30 to 60 s.
    pub requests_per_second: f64,
    /// Up to 10 keys, hottest first.
    pub hot_keys: Vec<HotKey>,
    /// The partition with the largest share of a node's data, or null if no partition has 100 keys.
    pub largest_partition: Option<PartitionSize>,
    /// The hash tag that most keys of a skewed partition share. Null if there is none, or if the token may not see all
    /// keys.
    pub tag: Option<String>,
    /// Members that are down or did not respond in time.
    pub unresponsive: Vec<String>,
}

/// The hottest keys and the largest partition of one node. A request counts on the node that the client sent it to.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeHotspots {
    pub name: String,
    /// Cluster ID, in hexadecimal.
    pub cluster: String,
    /// Estimated total requests per second, over the last 30 to 60 s.
    pub requests_per_second: f64,
    /// Up to 50 keys, hottest first.
    pub hot_keys: Vec<HotKey>,
    /// The partition with the largest share of the node's data, or null if no partition has 100 keys.
    pub largest_partition: Option<PartitionSize>,
}

/// A frequently requested key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct HotKey {
    /// The key as UTF-8, or null if the token may not see it.
    pub key: Option<String>,
    /// The key in base64, or null if the token may not see it.
    pub key_base64: Option<String>,
    /// Estimated from a sample of the requests.
    pub requests_per_second: f64,
}

/// The size of a partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct PartitionSize {
    pub partition: u16,
    /// Number of live keys.
    pub keys: u64,
    pub bytes: u64,
    /// The partition's fraction of a replica's keys or bytes, whichever is larger, from 0 to 1.
    pub share: f64,
    /// Whether the share is at least 5% and ten times the fair share.
    pub is_skewed: bool,
}
