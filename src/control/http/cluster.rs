//! Reports the members and the layout of the cluster, and the replicas of a key.

use std::collections::BTreeMap;

use base64::Engine as _;
use serde::Serialize;
use sloop_admin_api::cluster::{ClusterStatus, KeyLocation, LayoutSummary, MemberState, MemberStatus, ReplicaLocation};
use sloop_admin_api::quorum::DefaultQuorum;
use sloop_replication::ring::{Liveness, Member, View};
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::access::AuthorizedRequest;
use super::node_stats::{NodeStats, collect_stats};
use super::{BASE64, Phase, Result, request, response};
use crate::api_types;
use crate::cluster_snapshot::ClusterSnapshot;
use crate::health::{self, Reports, readiness};
use crate::node::NodeContext;

/// The replicas of every partition, in the layout that reads use.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct PartitionMap {
    /// Layout version.
    number: u64,
    /// Names of the nodes in the layout.
    nodes: Vec<String>,
    /// The preference list of each partition, as indexes into `nodes`.
    replicas: Vec<Vec<usize>>,
}

pub(super) async fn cluster(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let snapshot = state.node.snapshot.borrow().clone();
    let view = snapshot.view.clone().ok_or(Phase::Connecting)?;
    let stats = collect_stats(&state.node, &view, |_| None).await;
    Ok(response::json(&cluster_status(&state.node, &snapshot, &view, &stats)))
}

pub(super) async fn layout(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let view = state.view()?;
    let layout = &view.layout;
    let index = |id| layout.nodes().binary_search_by_key(&id, |node| node.id).expect("a replica is in the layout");
    let partitions = (0..layout.partitions()).map(Partition);
    Ok(response::json(&PartitionMap {
        number: layout.id().number,
        nodes: layout.nodes().iter().map(|node| view.node_name(node.id)).collect(),
        replicas: partitions.map(|partition| layout.replicas(partition).map(index).collect()).collect(),
    }))
}

pub(super) async fn ring(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    let key = request::key_or_hex(&uri, "/admin/ring/")?;
    let view = state.view()?;
    let partition = state.node.ring.partition(&key);
    let locate = |node| {
        let member = view.member(node)?;
        Some(ReplicaLocation {
            name: member.name.to_string(),
            address: member.address.to_string(),
            liveness: api_types::liveness(member.liveness),
            core: member.cores.core_of(partition).0,
        })
    };
    Ok(response::json(&KeyLocation {
        key: String::from_utf8_lossy(key.as_bytes()).into_owned(),
        key_base64: BASE64.encode(key.as_bytes()),
        partition: partition.0,
        layout: view.layout.id().number,
        replicas: view.layout.replicas(partition).filter_map(locate).collect(),
        fallbacks: view.fallbacks(partition).into_iter().filter_map(locate).collect(),
    }))
}

/// Combines this node's view with the statistics that the members have reported.
pub(crate) fn cluster_status(
    node: &NodeContext,
    snapshot: &ClusterSnapshot,
    view: &View,
    stats: &BTreeMap<NodeId, NodeStats>,
) -> ClusterStatus {
    let layout = &view.layout;
    let replication = layout.replication();
    let copies = u8::try_from(layout.replica_count()).expect("N is a u8");
    let partition_counts = layout.partition_counts();
    let mut nodes = Vec::new();
    for member in &view.members {
        let record = snapshot.members.get(member.node);
        let layout_index = layout.nodes().binary_search_by_key(&member.node, |node| node.id).ok();
        let partitions = layout_index.map_or(0, |i| partition_counts[i]);
        let (zone, weight) = match (record, layout_index.map(|i| &layout.nodes()[i])) {
            (Some(record), _) => (record.zone.value.to_string(), record.weight.value),
            (None, Some(node)) => (node.zone.to_string(), node.weight),
            (None, None) => (String::new(), 1),
        };
        let state = match record.map_or(MemberState::Staged, |record| api_types::member_state(record.state)) {
            // A bootstrap node is in the layout before it is in the member table.
            MemberState::Staged if layout_index.is_some() => MemberState::Member,
            state => state,
        };
        let stats = stats.get(&member.node);
        nodes.push(MemberStatus {
            name: member.name.to_string(),
            address: member.address.to_string(),
            http: member.http.to_string(),
            version: stats.map(|stats| stats.version.clone()),
            max_cluster_version: record.map(|record| record.boot.max_version.0),
            state,
            liveness: api_types::liveness(member.liveness),
            ready: is_ready(node, view, member, stats),
            zone,
            weight,
            partitions,
            share: f64::from(partitions) / (f64::from(layout.partitions()) * f64::from(copies)),
            cores: member.cores.count,
            start_count: record.map(|record| record.boot.count),
            holds_data: record.map(|record| record.has_data),
            clock_offset_ms: snapshot.clock_offset_ms(member.node),
            rtt_ms: view.is_up(member.node).then(|| super::node_stats::millis(member.rtt)),
            stats: stats.map(|stats| stats.stats).unwrap_or_default(),
        });
    }
    nodes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let reports: Reports = stats.iter().map(|(node, stats)| (*node, &stats.health)).collect();
    ClusterStatus {
        cluster: node.cluster.to_string(),
        version: view.version.0,
        layout: LayoutSummary {
            id: layout.id().into(),
            n: replication.n,
            r: DefaultQuorum(replication.r),
            w: DefaultQuorum(replication.w),
            copies,
            partitions: layout.partitions(),
        },
        change: view.change.as_deref().map(api_types::layout_change),
        local_node: node.name.to_string(),
        health: health::assess(view, &nodes, &reports, &snapshot.clock_offsets),
        nodes,
    }
}

/// Returns whether a member is ready, if that is known.
fn is_ready(node: &NodeContext, view: &View, member: &Member, stats: Option<&NodeStats>) -> Option<bool> {
    match stats {
        Some(stats) => Some(stats.health.is_ready),
        None if member.liveness == Liveness::Down || readiness::is_unreachable(node, view, member.node) => Some(false),
        None => None,
    }
}
