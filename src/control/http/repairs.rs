//! Reports the partitions that are out of sync, and the state of their repair.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sloop_admin_api::repairs::{ClusterRepairs, NodeRepairs, PartitionDivergence, ReplicaDivergence};
use sloop_replication::ring::View;

use super::access::AuthorizedRequest;
use super::node_stats::{fan_out, millis, sort_by_name};
use super::{Result, request, response};
use crate::api_types;
use crate::node::NodeContext;

/// Maximum number of partitions that a node lists.
const MAX_PARTITIONS: usize = 100;

/// Reports the repairs of this node.
pub(super) async fn local(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let view = state.view()?;
    Ok(response::json(&local_repairs(&state.node, &view).await?))
}

/// Reports the repairs of all nodes.
pub(super) async fn cluster(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let view = state.view()?;
    let mut responses = fan_out(&state.node, &view, None, |_| "/admin/node/repairs".to_owned()).await;
    responses.insert(view.me, local_repairs(&state.node, &view).await?);
    let (nodes, unresponsive) = sort_by_name(&view, responses, |node| &node.name);
    Ok(response::json(&ClusterRepairs { nodes, unresponsive }))
}

async fn local_repairs(node: &NodeContext, view: &View) -> Result<NodeRepairs> {
    let mut out_of_sync = node.workers.out_of_sync().await?;
    out_of_sync.sort_by_key(|divergence| Reverse(divergence.age));
    let mut replicas = BTreeMap::new();
    for divergence in &out_of_sync {
        let name = view.node_name(divergence.replica);
        // The first divergence of each replica is its oldest.
        let summary = replicas.entry(name.clone()).or_insert(ReplicaDivergence {
            name,
            partitions: 0,
            leaves: 0,
            outliers: 0,
            age_ms: millis(divergence.age),
            state: api_types::repair_state(divergence.state),
        });
        summary.partitions += 1;
        summary.leaves += divergence.leaves;
        summary.outliers += u64::from(divergence.is_outlier);
    }
    let partitions = out_of_sync.iter().take(MAX_PARTITIONS).map(|divergence| PartitionDivergence {
        partition: divergence.partition.0,
        replica: view.node_name(divergence.replica),
        age_ms: millis(divergence.age),
        leaves: divergence.leaves,
        is_outlier: divergence.is_outlier,
        repairs: divergence.unsuccessful_repairs,
        state: api_types::repair_state(divergence.state),
    });
    let partitions = partitions.collect();
    let status = (node.status)();
    Ok(NodeRepairs {
        name: node.name.to_string(),
        cluster: node.cluster.to_string(),
        estimated_left_ms: status.repair_time_left().map(millis),
        background_rate: status.background_rate,
        background_rate_max: node.tunables.borrow().background_rate,
        replicas: replicas.into_values().collect(),
        partitions,
    })
}
