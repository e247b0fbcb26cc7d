//! The health of a cluster. The responding node decides it, and its clients only present it.

use std::fmt;

use serde::de::value::StrDeserializer;
use serde::{Deserialize, Deserializer, Serialize};

/// What works in a cluster, and what does not.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterHealth {
    pub partitions: PartitionHealth,
    /// Everything that needs attention, most important first. Empty if the cluster is healthy.
    pub findings: Vec<Finding>,
}

impl ClusterHealth {
    /// Returns the most important finding that keeps the cluster from a goal.
    pub fn blocker(&self, goal: Goal) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.blocks.contains(&goal))
    }
}

/// Numbers of partitions by state. A partition can be in several states.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct PartitionHealth {
    /// Partitions with 0, 1, 2, ... working replicas. A replica works if it is reachable, has the partition's data, and
    /// can store writes.
    pub by_working_replicas: Vec<u32>,
    /// Partitions with fewer working replicas than they should have.
    pub under_replicated: u32,
    pub no_quorum: NoQuorum,
    /// Partitions whose data no reachable replica has.
    pub lost: u32,
}

/// Numbers of partitions in which requests to the responding node cannot reach their default quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NoQuorum {
    /// Partitions in which at least one kind of request fails.
    pub any: u32,
    /// Partitions in which reads of ordinary keys fail.
    pub reads: u32,
    /// Partitions in which puts of ordinary keys fail, even with fallbacks.
    pub writes: u32,
    /// Partitions in which reads of linearizable keys fail.
    pub linearizable_reads: u32,
    /// Partitions in which puts of linearizable keys fail.
    pub linearizable_writes: u32,
}

/// Something about a cluster that its operator should know.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Finding {
    /// Stable identifier, such as `disk_full`.
    pub name: String,
    pub severity: Severity,
    /// The affected node, or null if the finding is about the whole cluster.
    pub node: Option<String>,
    /// A headline.
    pub summary: String,
    /// What has happened, and how it affects clients.
    pub cause: String,
    /// Recommended action.
    pub advice: String,
    /// The conditions of `sloop wait` that do not hold while the finding lasts.
    #[serde(deserialize_with = "known_goals")]
    pub blocks: Vec<Goal>,
}

/// Deserializes a list of goals, and skips those that a later version has added.
fn known_goals<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Goal>, D::Error> {
    let names = Vec::<String>::deserialize(deserializer)?;
    Ok(names.iter().filter_map(|name| Goal::deserialize(StrDeserializer::<D::Error>::new(name)).ok()).collect())
}

impl fmt::Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}. {} {}", self.summary, self.cause, self.advice)
    }
}

/// `critical`: requests fail or data is in danger. `warning`: act before something else fails. `info`: work is in
/// progress, or waits for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    Critical,
    Warning,
    #[serde(other)]
    Info,
}

impl fmt::Display for Severity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// A condition of `sloop wait`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Goal {
    Ready,
    NoTransfers,
    Converged,
}
