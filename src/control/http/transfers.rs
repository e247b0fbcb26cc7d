//! Reports the progress of a layout change: which members it is waiting for, and how much they have left to copy.

use std::collections::BTreeMap;

use sloop_admin_api::topology::{ChangeStatus, TransferProgress, TransferStatus};
use sloop_replication::membership::CompletedStep;
use sloop_replication::ring::{ChangeStep, LayoutChange, Liveness, View};
use sloop_wire::types::NodeId;

use super::access::AuthorizedRequest;
use super::capacity::MeanPartitionSize;
use super::node_stats::{NodeStats, collect_stats};
use super::topology::transfer_millis;
use super::{Phase, Result, request, response};
use crate::api_types;
use crate::cluster_snapshot::ClusterSnapshot;

pub(super) async fn transfers(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let snapshot = state.node.snapshot.borrow().clone();
    let view = snapshot.view.clone().ok_or(Phase::Connecting)?;
    let Some(change) = view.change.as_deref() else {
        return Ok(response::json(&TransferStatus { change: None }));
    };
    let stats = collect_stats(&state.node, &view, |_| None).await;
    Ok(response::json(&TransferStatus { change: Some(change_status(&snapshot, &view, change, &stats)) }))
}

fn change_status(
    snapshot: &ClusterSnapshot,
    view: &View,
    change: &LayoutChange,
    stats: &BTreeMap<NodeId, NodeStats>,
) -> ChangeStatus {
    let mean = MeanPartitionSize::new(view, stats);
    let sources = u64::try_from(change.current.replica_count()).unwrap_or(1).max(1);
    let progress = snapshot.change_progress();
    let required = match change.step {
        ChangeStep::Write => CompletedStep::Write,
        ChangeStep::Transfer if progress.iter().all(|(_, step)| *step >= CompletedStep::Transfer) => {
            CompletedStep::Ready
        }
        ChangeStep::Transfer => CompletedStep::Transfer,
        ChangeStep::Read => CompletedStep::Read,
        ChangeStep::Gather => CompletedStep::Gather,
    };
    let liveness = |node| view.member(node).map_or(Liveness::Down, |member| member.liveness);
    // The throughput of the last minute says nothing about a change that has stopped.
    let is_blocked = progress.iter().any(|(record, _)| liveness(record.node) == Liveness::Down);
    let mut nodes = Vec::new();
    for (record, completed) in progress {
        let stats = stats.get(&record.node).map(|node| node.stats).unwrap_or_default();
        // Gathering mostly compares, so what is left of it says nothing about bytes.
        let copies_left = stats.transfers_left.filter(|left| *left == 0 || change.step != ChangeStep::Gather);
        // Only one old replica sends a partition's data. Transfers from the others merely compare it.
        let left_bytes = copies_left.and_then(|left| mean.estimate_bytes(left.div_ceil(sources)));
        let lacks_space = stats.transferable_bytes == Some(0) && copies_left.is_some_and(|left| left > 0);
        let left_ms = match (left_bytes, stats.transfers_rate) {
            _ if is_blocked || lacks_space => None,
            (Some(0), _) => Some(0),
            (Some(bytes), Some(rate @ 1..)) => Some(transfer_millis(bytes, rate)),
            _ => None,
        };
        nodes.push(TransferProgress {
            name: record.name.to_string(),
            liveness: api_types::liveness(liveness(record.node)),
            progress: api_types::change_progress(completed),
            is_waited_for: completed < required,
            lacks_space,
            transfers: stats.transfers,
            left: stats.transfers_left,
            bytes: stats.transfers_bytes,
            rate: stats.transfers_rate,
            estimated_left_bytes: left_bytes,
            estimated_left_ms: left_ms,
        });
    }
    nodes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let mut waited_for = nodes.iter().filter(|node| node.is_waited_for);
    let estimated_left_ms = waited_for.try_fold(0, |max: u64, node| Some(max.max(node.estimated_left_ms?)));
    ChangeStatus { change: api_types::layout_change(change), nodes, estimated_left_ms }
}
