//! The current layout change: which members it waits for, and how much they still have to copy.

use std::collections::BTreeMap;

use serde::Serialize;
use sloop_protocol::membership::{CompletedStep, MemberRecord};
use sloop_protocol::ring::{ChangeStep, LayoutChange, Liveness, View};
use sloop_runtime::metrics::status::NodeStatus;
use sloop_wire::types::NodeId;

use super::access::AuthorizedRequest;
use super::cluster::{LivenessJson, StampJson, StepJson};
use super::node_stats::numbers_of_all;
use super::topology::{MeanPartitionSize, transfer_millis};
use super::{Phase, Result, request, response};
use crate::cluster_snapshot::ClusterSnapshot;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Transfers")]
pub(super) struct TransfersJson<'a> {
    /// Null if no layout change is in progress.
    change: Option<ChangeInProgressJson<'a>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "ChangeInProgress", rename_all = "camelCase")]
struct ChangeInProgressJson<'a> {
    from: StampJson,
    to: StampJson,
    #[serde(with = "StepJson")]
    step: ChangeStep,
    /// All members that take part, sorted by name.
    nodes: Vec<MemberJson<'a>>,
    /// Time until the slowest member has all its data; null if that is not known.
    estimated_left_ms: Option<u64>,
}

/// A member that takes part in the layout change. The numbers from `transfers` on are null if it does not respond.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Taker", rename_all = "camelCase")]
struct MemberJson<'a> {
    name: &'a str,
    #[serde(with = "LivenessJson")]
    liveness: Liveness,
    /// The last step that the member has completed, as far as the node that responds knows. done: the member has stored
    /// the new layout, too.
    #[serde(with = "ProgressJson")]
    progress: CompletedStep,
    /// Whether the step waits for this member.
    is_waited_for: bool,
    /// One for each partition that the member gains, and each old owner of it.
    transfers: Option<u64>,
    /// Transfers that are not done.
    left: Option<u64>,
    /// Bytes that transfers have brought since the member started.
    bytes: Option<u64>,
    /// Bytes that transfers bring a second, over the last minute.
    rate: Option<u64>,
    /// Bytes that the member still has to copy; null if that is not known.
    estimated_left_bytes: Option<u64>,
    /// Time until the member has copied them; null if that is not known.
    estimated_left_ms: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(remote = "CompletedStep", rename = "Mark")]
enum ProgressJson {
    #[serde(rename = "none")]
    None,
    #[serde(rename = "write")]
    Write,
    #[serde(rename = "transfer")]
    Transfer,
    #[serde(rename = "read")]
    Read,
    #[serde(rename = "done")]
    All,
}

pub(super) async fn transfers(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let shown = api.node.snapshot.borrow().clone();
    let view = shown.view.clone().ok_or(Phase::Connecting)?;
    let Some(change) = view.change.as_deref() else {
        return Ok(response::json(&TransfersJson { change: None }));
    };
    let numbers = numbers_of_all(&api.node, &view).await;
    let in_progress = in_progress(&shown, &view, change, &numbers);
    Ok(response::json(&TransfersJson { change: Some(in_progress) }))
}

fn in_progress<'a>(
    shown: &'a ClusterSnapshot,
    view: &View,
    change: &LayoutChange,
    numbers: &BTreeMap<NodeId, NodeStatus>,
) -> ChangeInProgressJson<'a> {
    let mean = MeanPartitionSize::of(view, numbers);
    let sources = u64::try_from(change.current.replica_count()).unwrap_or(1).max(1);
    let member = |(row, mark): (&'a MemberRecord, CompletedStep)| {
        let held = numbers.get(&row.node);
        // One old owner sends the data of a partition. The others are only compared.
        let left = |held: &NodeStatus| mean.bytes_of(held.transfers_left.div_ceil(sources));
        let left_bytes = held.and_then(left);
        let time = |bytes| match held.map_or(0, |held| held.transfers_rate) {
            _ if bytes == 0 => Some(0),
            0 => None,
            rate => Some(transfer_millis(bytes, rate)),
        };
        MemberJson {
            name: &row.name,
            liveness: view.member(row.node).map_or(Liveness::Down, |member| member.liveness),
            progress: mark,
            is_waited_for: mark < required_progress(change.step),
            transfers: held.map(|held| held.transfers),
            left: held.map(|held| held.transfers_left),
            bytes: held.map(|held| held.transfers_bytes),
            rate: held.map(|held| held.transfers_rate),
            estimated_left_bytes: left_bytes,
            estimated_left_ms: left_bytes.and_then(time),
        }
    };
    let mut nodes: Vec<MemberJson<'_>> = shown.change_progress().into_iter().map(member).collect();
    nodes.sort_unstable_by_key(|node| node.name);
    let waited = nodes.iter().filter(|node| node.is_waited_for).map(|node| node.estimated_left_ms);
    let times: Option<Vec<u64>> = waited.collect();
    ChangeInProgressJson {
        from: StampJson::of(change.current.id()),
        to: StampJson::of(change.pending.id()),
        step: change.step,
        estimated_left_ms: times.map(|times| times.into_iter().max().unwrap_or(0)),
        nodes,
    }
}

/// The progress that ends a step.
fn required_progress(step: ChangeStep) -> CompletedStep {
    match step {
        ChangeStep::Write => CompletedStep::Write,
        ChangeStep::Transfer => CompletedStep::Transfer,
        ChangeStep::Read => CompletedStep::Read,
    }
}
