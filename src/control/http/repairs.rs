//! Partitions that are out of sync: with which owner, since when, and what their repair waits for.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sloop_protocol::repair::{OutOfSync, RepairState};
use sloop_protocol::ring::View;
use sloop_wire::types::NodeId;

use super::access::AuthorizedRequest;
use super::node_stats::{fan_out, local_status, sort_by_name};
use super::{Result, request, response};
use crate::node::NodeContext;

/// The largest number of partitions in a response.
const MAX_PARTITIONS: usize = 100;

/// Repairs of all nodes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Repairs")]
pub(super) struct RepairsJson {
    /// The nodes that responded within a second, sorted by name.
    nodes: Vec<NodeRepairsJson>,
    /// Members that are down, or did not respond in time.
    silent: Vec<String>,
}

/// What a node knows of copies that are out of sync with its own.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "NodeRepairs", rename_all = "camelCase")]
pub(super) struct NodeRepairsJson {
    name: String,
    /// The id of the cluster, in hexadecimal digits.
    cluster: String,
    /// Time until all copies are in sync, by the leaves that were repaired in the last minute; null if that is not
    /// known, or nothing is out of sync.
    estimated_left_ms: Option<u64>,
    /// Bytes a second that background work of the node may cost now.
    background_rate: u64,
    /// The setting `background_rate`. The present rate is lower while clients wait for too long.
    background_rate_max: u64,
    /// The other owners, sorted by name.
    owners: Vec<OwnerJson>,
    /// The partitions with the oldest differences, at most 100.
    partitions: Vec<PartitionJson>,
}

/// All partitions that are out of sync with one other owner.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "RepairOwner", rename_all = "camelCase")]
struct OwnerJson {
    name: String,
    /// Partitions that are out of sync.
    partitions: u64,
    /// Leaves of their Merkle trees that differ. Each partition has 64.
    leaves: u64,
    /// Partitions of which this node's copy differs from those of all other owners.
    alone: u64,
    /// Age of the oldest difference.
    age_ms: u64,
    /// What happens next with the oldest difference.
    #[serde(with = "StateJson")]
    state: RepairState,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "RepairPartition", rename_all = "camelCase")]
struct PartitionJson {
    partition: u16,
    /// The other owner.
    owner: String,
    age_ms: u64,
    leaves: u64,
    /// Whether this node's copy differs from those of all other owners, which are equal.
    is_alone: bool,
    /// Repairs that have not made the copies equal.
    repairs: u32,
    #[serde(with = "StateJson")]
    state: RepairState,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(remote = "RepairState", rename = "RepairState", rename_all = "camelCase")]
enum StateJson {
    /// The partition is being repaired.
    Running,
    /// Other partitions come first.
    Waiting,
    /// Background work is at its limit (`background_rate`).
    Throttled,
    /// Writes in flight may explain the difference. A second comparison follows.
    Unconfirmed,
    /// The last repair did not make the copies equal. The next one waits for up to 16 s.
    Paused,
    /// The other owner was too busy for a repair.
    ReplicaBusy,
    /// One of the two copies cannot be read, or is incomplete: `GET /admin/scrub` names the damaged node.
    Corrupt,
    /// The other owner is down, or cannot be reached.
    ReplicaDown,
    /// The log of this node has failed, and it stores nothing until it restarts.
    WritesStopped,
}

/// This node's own repairs.
pub(super) async fn local(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let view = api.view()?;
    Ok(response::json(&local_repairs(&api.node, &view).await?))
}

/// The repairs of all nodes.
pub(super) async fn cluster(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let view = api.view()?;
    let mut responses = fan_out(&api.node, &view, None, |_| "/admin/node/repairs".to_owned()).await;
    responses.insert(view.me, local_repairs(&api.node, &view).await?);
    let (nodes, silent) = sort_by_name(&view, responses, |node| &node.name);
    Ok(response::json(&RepairsJson { nodes, silent }))
}

async fn local_repairs(node: &NodeContext, view: &View) -> Result<NodeRepairsJson> {
    let mut differences = node.workers.out_of_sync().await?;
    differences.sort_by_key(|difference| std::cmp::Reverse(difference.age));
    let name = |owner| view.member(owner).map_or_else(|| format!("{owner}"), |member| member.name.to_string());
    let mut owners = BTreeMap::<NodeId, OwnerJson>::new();
    for difference in &differences {
        let OutOfSync { replica: owner, leaves, is_outlier: is_alone, age, state, .. } = *difference;
        // The first one is the oldest.
        let of_owner = owners.entry(owner).or_insert_with(|| OwnerJson {
            name: name(owner),
            partitions: 0,
            leaves: 0,
            alone: 0,
            age_ms: millis(age),
            state,
        });
        of_owner.partitions += 1;
        of_owner.leaves += leaves;
        of_owner.alone += u64::from(is_alone);
    }
    let mut owners: Vec<OwnerJson> = owners.into_values().collect();
    owners.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    let partition = |difference: &OutOfSync| PartitionJson {
        partition: difference.partition.0,
        owner: name(difference.replica),
        age_ms: millis(difference.age),
        leaves: difference.leaves,
        is_alone: difference.is_outlier,
        repairs: difference.repairs,
        state: difference.state,
    };
    let holding = local_status(node).await;
    Ok(NodeRepairsJson {
        name: node.name.to_string(),
        cluster: node.cluster.to_string(),
        estimated_left_ms: holding.repair_left().map(millis),
        background_rate: holding.background_rate,
        background_rate_max: node.background_rate,
        owners,
        partitions: differences.iter().take(MAX_PARTITIONS).map(partition).collect(),
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
