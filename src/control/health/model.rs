//! The reports that nodes exchange about their health.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sloop_admin_api::health::Finding;
use sloop_wire::types::NodeId;

/// The reports of the members that have responded.
pub(crate) type Reports<'a> = BTreeMap<NodeId, &'a NodeReport>;

/// The part of a cluster's health that only one node knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct NodeReport {
    /// Whether the node passes its readiness check.
    pub(crate) is_ready: bool,
    pub(super) findings: Vec<Finding>,
    /// Version of the newest layout that the node knows.
    pub(super) layout: u64,
    pub(super) disk: Disk,
    /// The members to which the node has no working link.
    pub(super) unreachable: BTreeSet<String>,
    /// The partitions in which the node has unreadable keys, or has lost keys that it has not restored yet.
    pub(super) corrupt: BTreeSet<u16>,
    /// The partitions in which the node does not vote on linearizable keys.
    pub(super) not_voting: BTreeSet<u16>,
    /// What fails through the node because of its links. Absent if the node could not take over another's clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) outage: Option<Outage>,
    /// Whether the node keeps a change log. Absent before 0.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) keeps_change_log: Option<bool>,
}

/// A `full` disk stores deletes but no puts, and a `failed` one stores nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) enum Disk {
    #[default]
    Working,
    Full,
    #[serde(other)]
    Failed,
}

impl NodeReport {
    /// Returns why a layout change cannot finish with the node `name` that has sent this report, and the way out.
    pub(crate) fn change_obstacle(&self, name: &str) -> Option<String> {
        (self.disk == Disk::Failed).then(|| {
            format!(
                "the disk of {name} has failed, and every node must store each step of a layout change: fix the disk \
                 and restart {name}, or stop {name} and run `sloop cluster remove {name}` or `sloop cluster replace \
                 {name}`"
            )
        })
    }

    /// Returns the report of a node that works, but has no link to these members.
    pub(super) fn with_unreachable(unreachable: BTreeSet<String>) -> NodeReport {
        NodeReport { unreachable, ..NodeReport::default() }
    }
}

/// The partitions in which requests through one node have no quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Outage {
    /// Where reads of ordinary keys fail.
    pub(super) reads: BTreeSet<u16>,
    /// Where puts of ordinary keys fail, even with fallbacks.
    pub(super) writes: BTreeSet<u16>,
    /// Where puts of linearizable keys fail.
    pub(super) linearizable: BTreeSet<u16>,
}

impl Outage {
    /// Counts the partitions in which any kind of request fails.
    pub(super) fn count(&self) -> usize {
        (&self.reads | &self.writes).union(&self.linearizable).count()
    }

    /// Returns whether none of the `partitions` can be read in any way.
    pub(super) fn is_total(&self, partitions: u16) -> bool {
        self.reads.len().min(self.linearizable.len()) == usize::from(partitions)
    }

    /// Returns whether more than half of the `partitions` have both default quorums.
    pub(super) fn serves_most(&self, partitions: u16) -> bool {
        2 * self.reads.union(&self.writes).count() < usize::from(partitions)
    }

    /// Returns a key that sorts the mildest outage first. The default quorums matter most.
    pub(super) fn rank(&self) -> (usize, usize) {
        (self.reads.union(&self.writes).count(), self.reads.len() + self.writes.len() + self.linearizable.len())
    }

    /// Returns whether every request that fails in this outage also fails in the other.
    pub(super) fn is_subset(&self, other: &Outage) -> bool {
        self.reads.is_subset(&other.reads)
            && self.writes.is_subset(&other.writes)
            && self.linearizable.is_subset(&other.linearizable)
    }
}
