//! Topology changes. Operators stage them one at a time, review the plan, and commit them together.

use std::collections::{BTreeMap, BTreeSet};

use axum::body::Body;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sloop_admin_api::explanation::PlanExplanation;
use sloop_admin_api::quorum::DefaultQuorum;
use sloop_admin_api::topology::{ChangeKind, ChangePlan, NodePlan, StagedChange, format_partitions};
use sloop_replication::membership::{AdminCommand, CommandError, MemberState, MemberTable, Plan};
use sloop_replication::ring::{ChangeStep, View};
use sloop_wire::limits::MAX_WEIGHT;
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;
use tokio::sync::oneshot;

use super::access::AuthorizedRequest;
use super::capacity::{MeanPartitionSize, Shortages, wait_for_reports};
use super::node_stats::{NodeStats, collect_stats};
use super::plan_warnings::{partition_warning, placement_warnings};
use super::{ApiError, AppState, Phase, Result, request, response};
use crate::api_types;
use crate::node::NodeContext;

/// A plan, what it means, and what can be done with it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "ChangePlan", rename_all = "camelCase")]
pub(super) struct PlanResponse {
    #[serde(flatten)]
    plan: ChangePlan,
    explanation: PlanExplanation,
    /// Whether a change is in progress that this node can still be asked to cancel.
    can_cancel: bool,
    /// Identifies the plan, apart from its estimates.
    revision: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NodeRequest {
    /// Name of the node.
    node: String,
    /// The `revision` of the plan that was reviewed. The request is rejected if the plan has changed.
    revision: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct ReplaceRequest {
    /// Name of the node that is down.
    node: String,
    /// Name of the replacement. If absent, the replacement is a node that starts with the same name and an empty data
    /// directory.
    by: Option<String>,
    /// The `revision` of the plan that was reviewed. The request is rejected if the plan has changed.
    revision: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct WeightRequest {
    /// Name of the node.
    node: String,
    #[cfg_attr(test, schemars(with = "u32", range(min = 1, max = MAX_WEIGHT)))]
    weight: serde_json::Value,
    /// The `revision` of the plan that was reviewed. The request is rejected if the plan has changed.
    revision: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct ZoneRequest {
    /// Name of the node.
    node: String,
    /// Failure domain, such as a rack or an availability zone. At most 64 bytes.
    #[cfg_attr(test, schemars(length(max = sloop_wire::limits::MAX_ZONE_BYTES)))]
    zone: String,
    /// The `revision` of the plan that was reviewed. The request is rejected if the plan has changed.
    revision: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ReplicasRequest {
    /// The new replication factor.
    #[cfg_attr(test, schemars(range(min = 1, max = sloop_wire::limits::MAX_REPLICATION_FACTOR)))]
    replicas: u8,
    /// The new default R. If absent, a majority stays a majority, and any other value is kept.
    read_quorum: Option<DefaultQuorum>,
    /// The new default W. If absent, a majority stays a majority, and any other value is kept.
    write_quorum: Option<DefaultQuorum>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct EmptyRequest {}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct PlanRequest {
    /// The `revision` of the plan that was reviewed. The request is rejected if the plan has changed.
    revision: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct CommitRequest {
    /// The plan's `lostPartitions`, to confirm that they start again empty.
    #[serde(default)]
    accept_data_loss: Vec<u16>,
    /// The `revision` of the plan that was reviewed. The request is rejected if the plan has changed.
    revision: Option<String>,
}

pub(super) async fn plan(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let view = state.view()?;
    submit(&state, &view, AdminCommand::Plan, None).await
}

pub(super) async fn leave(request: AuthorizedRequest, body: Body) -> Result {
    let NodeRequest { node, revision } = request.parse_body(body, r#"{"node": ".."}"#).await?;
    request.execute_on_plan(AdminCommand::Leave(request.resolve_node(&node)?), revision).await
}

pub(super) async fn remove(request: AuthorizedRequest, body: Body) -> Result {
    let NodeRequest { node, revision } = request.parse_body(body, r#"{"node": ".."}"#).await?;
    request.execute_on_plan(AdminCommand::Remove(request.resolve_node(&node)?), revision).await
}

pub(super) async fn replace(request: AuthorizedRequest, body: Body) -> Result {
    let ReplaceRequest { node, by, revision } = request.parse_body(body, r#"{"node": "..", "by": ".."}"#).await?;
    let by = by.map(|by| request.resolve_node(&by)).transpose()?;
    request.execute_on_plan(AdminCommand::Replace { node: request.resolve_node(&node)?, by }, revision).await
}

pub(super) async fn weight(request: AuthorizedRequest, body: Body) -> Result {
    let WeightRequest { node, weight, revision } = request.parse_body(body, r#"{"node": "..", "weight": 1}"#).await?;
    let weight = u32::deserialize(&weight).map_err(|_| CommandError::Invalid {
        reason: format!("the weight must be an integer from 1 to {MAX_WEIGHT}, not {weight}"),
    })?;
    request.execute_on_plan(AdminCommand::Weight(request.resolve_node(&node)?, weight), revision).await
}

pub(super) async fn zone(request: AuthorizedRequest, body: Body) -> Result {
    let ZoneRequest { node, zone, revision } = request.parse_body(body, r#"{"node": "..", "zone": ".."}"#).await?;
    request.execute_on_plan(AdminCommand::Zone(request.resolve_node(&node)?, zone.into()), revision).await
}

pub(super) async fn replicas(request: AuthorizedRequest, body: Body) -> Result {
    let form = r#"{"replicas": 3, "readQuorum": 2, "writeQuorum": 2}"#;
    let ReplicasRequest { replicas, read_quorum, write_quorum } = request.parse_body(body, form).await?;
    let [r, w] = [read_quorum, write_quorum].map(|quorum| quorum.map(|quorum| quorum.0));
    request.execute(AdminCommand::Replicas { n: replicas, r, w }).await
}

pub(super) async fn commit(request: AuthorizedRequest, body: Body) -> Result {
    let CommitRequest { accept_data_loss, revision } = request.parse_body(body, r#"{"acceptDataLoss": []}"#).await?;
    let lost: BTreeSet<Partition> = accept_data_loss.into_iter().map(Partition).collect();
    let command = if lost.is_empty() { AdminCommand::Commit } else { AdminCommand::CommitWithLoss(lost) };
    request.execute_on_plan(command, revision).await
}

pub(super) async fn clear(request: AuthorizedRequest, body: Body) -> Result {
    let PlanRequest { revision } = request.parse_body(body, "{}").await?;
    request.execute_on_plan(AdminCommand::Clear, revision).await
}

pub(super) async fn cancel(request: AuthorizedRequest, body: Body) -> Result {
    let PlanRequest { revision } = request.parse_body(body, "{}").await?;
    request.execute_on_plan(AdminCommand::Cancel, revision).await
}

pub(super) async fn finalize_upgrade(request: AuthorizedRequest, body: Body) -> Result {
    let EmptyRequest {} = request.parse_body(body, "{}").await?;
    request.execute(AdminCommand::FinalizeUpgrade).await
}

impl AuthorizedRequest {
    /// Parses the JSON object in the body of an admin request. An empty body counts as `{}`.
    pub(super) async fn parse_body<T: DeserializeOwned>(&self, body: Body, form: &str) -> Result<T> {
        request::require_empty_query(&self.uri)?;
        let (body, _permit) =
            request::body(&self.headers, body, &self.requester.budget(&self.state.request_memory)).await?;
        request::arguments(request::or_empty_object(&body), form)
    }

    /// Returns the ID of a current or former member.
    fn resolve_node(&self, name: &str) -> Result<NodeId> {
        let snapshot = self.state.node.snapshot.borrow();
        let node = NodeId::from_name(name);
        let is_in_view = snapshot.view.as_ref().is_some_and(|view| view.member(node).is_some());
        if is_in_view || snapshot.members.get(node).is_some() {
            Ok(node)
        } else {
            Err(ApiError::NoSuchNode { name: name.to_owned() })
        }
    }

    async fn execute(&self, command: AdminCommand) -> Result {
        self.execute_on_plan(command, None).await
    }

    /// Submits a command unless the plan differs from `revision`, and writes it to the audit log.
    async fn execute_on_plan(&self, command: AdminCommand, revision: Option<String>) -> Result {
        let view = self.state.view()?;
        let text = command_line(&command, &view);
        let outcome = submit(&self.state, &view, command, revision).await;
        self.requester.audit(&text, &outcome);
        outcome
    }
}

/// Formats a command as the arguments of `sloop cluster`.
fn command_line(command: &AdminCommand, view: &View) -> String {
    let name = |node: &NodeId| view.node_name(*node);
    match command {
        AdminCommand::Plan => "plan".to_owned(),
        AdminCommand::Leave(node) => format!("leave {}", name(node)),
        AdminCommand::Remove(node) => format!("remove {}", name(node)),
        AdminCommand::Replace { node, by: None } => format!("replace {}", name(node)),
        AdminCommand::Replace { node, by: Some(by) } => format!("replace {} --by {}", name(node), name(by)),
        AdminCommand::Weight(node, weight) => format!("weight {} {weight}", name(node)),
        AdminCommand::Zone(node, zone) => format!("zone {} {zone}", name(node)),
        AdminCommand::Replicas { n, r, w } => {
            let option = |name, quorum: &Option<u8>| {
                quorum.map(DefaultQuorum).map_or(String::new(), |quorum| format!(" --{name} {quorum}"))
            };
            format!("replicas {n}{}{}", option("read-quorum", r), option("write-quorum", w))
        }
        AdminCommand::Commit => "commit".to_owned(),
        AdminCommand::CommitWithLoss(lost) => {
            let lost: Vec<u16> = lost.iter().map(|partition| partition.0).collect();
            format!("commit --accept-data-loss (partitions {})", format_partitions(&lost))
        }
        AdminCommand::Clear => "clear".to_owned(),
        AdminCommand::Cancel => "cancel".to_owned(),
        AdminCommand::FinalizeUpgrade => "finalize-upgrade".to_owned(),
        AdminCommand::IfPlan { command, .. } => command_line(command, view),
    }
}

/// Sends a command to the membership task, and responds with the resulting plan.
async fn submit(state: &AppState, view: &View, command: AdminCommand, revision: Option<String>) -> Result {
    let node = &state.node;
    if matches!(command, AdminCommand::Commit | AdminCommand::CommitWithLoss(_)) {
        check_capacity(node).await?;
    }
    let command = match revision {
        Some(revision) => AdminCommand::IfPlan { revision, command: Box::new(command) },
        None => command,
    };
    let plan = send_command(node, command).await?;
    let stats = collect_stats(node, view, |_| None).await;
    let cores = view.member(view.me).map_or(1, |member| member.cores.count);
    let rate = node.tunables.borrow().background_rate.min(MAX_TRANSFER_BYTES_PER_CORE_SECOND * u64::from(cores));
    let revision = plan.revision();
    let leaving = leaving(&plan, &node.snapshot.borrow().members);
    let plan = estimate(&plan, view, &stats, rate, leaving);
    let is_switching = view.change.as_ref().is_some_and(|change| change.step >= ChangeStep::Read);
    let can_cancel = plan.pending.is_some() && plan.cancel_waits_for.is_none() && !is_switching;
    Ok(response::json(&PlanResponse { explanation: PlanExplanation::of(&plan), plan, can_cancel, revision }))
}

/// Returns the names of the nodes that are not in the newest layout, but still count as having data.
fn leaving(plan: &Plan, members: &MemberTable) -> Vec<String> {
    let is_in_layout = |node| plan.loads.iter().any(|load| load.node == node && load.old_zone.is_some());
    let with_data = members.iter().filter(|record| matches!(record.state, MemberState::Member | MemberState::Leaving));
    let mut names: Vec<String> =
        with_data.filter(|record| !is_in_layout(record.node)).map(|record| record.name.to_string()).collect();
    names.sort_unstable();
    names
}

async fn send_command(node: &NodeContext, command: AdminCommand) -> Result<Box<Plan>> {
    let (responder, result) = oneshot::channel();
    node.admin_commands.send((command, responder)).await.map_err(|_stopping| Phase::Stopping)?;
    Ok(result.await.map_err(|_stopping| Phase::Stopping)??)
}

/// Fails if the staged changes do not fit the nodes. It is up to the commit to report any other obstacle.
async fn check_capacity(node: &NodeContext) -> Result<()> {
    let plan = send_command(node, AdminCommand::Plan).await?;
    if plan.pending.is_some() || !matches!(plan.error, None | Some(CommandError::LosesData { .. })) {
        return Ok(());
    }
    let (view, stats) = wait_for_reports(node, &plan.loads).await.ok_or(Phase::Connecting)?;
    Shortages::of_plan(&plan, &view, &stats).rejection.map_or(Ok(()), |reason| Err(ApiError::DoesNotFit { reason }))
}

/// Roughly how fast one core can receive, flush and compact a transfer, however high the rate limit is.
const MAX_TRANSFER_BYTES_PER_CORE_SECOND: u64 = 128 * 1024 * 1024;

/// The part of a transfer's duration that does not depend on its size: the gossip between the steps of the layout
/// change, and a round trip for each partition.
const TRANSFER_OVERHEAD_MS: u64 = 500;

/// Adds the estimated size and duration of the transfers, and warnings. `rate` is in bytes per second per node.
fn estimate(
    plan: &Plan,
    view: &View,
    stats: &BTreeMap<NodeId, NodeStats>,
    rate: u64,
    leaving: Vec<String>,
) -> ChangePlan {
    let mean = MeanPartitionSize::new(view, stats);
    let mut warnings = placement_warnings(plan);
    warnings.extend(partition_warning(plan, view));
    let shortages = Shortages::of_plan(plan, view, stats);
    warnings.extend(shortages.warnings);
    warnings.sort_unstable();
    // The old nodes share the sending, and each is subject to the same rate limit.
    let senders = plan.loads.iter().filter(|load| load.before > 0).count().max(1) as u64;
    let sent_per_node = plan.loads.iter().map(|load| u64::from(load.gains)).sum::<u64>().div_ceil(senders);
    let duration_ms = |gains: u64| {
        let cost = mean.estimate_throttle_cost(gains.max(sent_per_node))?;
        Some(if gains == 0 { 0 } else { transfer_millis(cost, rate).saturating_add(TRANSFER_OVERHEAD_MS) })
    };
    let nodes = plan.loads.iter().map(|load| NodePlan {
        name: load.name.to_string(),
        zone: load.zone.as_deref().or(load.old_zone.as_deref()).unwrap_or_default().to_owned(),
        before: load.before,
        after: load.after,
        gains: load.gains,
        estimated_bytes: mean.estimate_bytes(load.gains.into()),
        estimated_ms: duration_ms(load.gains.into()),
    });
    let mut nodes: Vec<NodePlan> = nodes.collect();
    nodes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let mut staged: Vec<StagedChange> = plan.staged.iter().map(api_types::staged_change).collect();
    if plan.next_replication != plan.replication {
        let [from, to] = [plan.replication, plan.next_replication].map(|replication| Some(replication.n.to_string()));
        staged.push(StagedChange {
            node: String::new(),
            change: ChangeKind::Replicas,
            from,
            to,
            has_joined: None,
            is_committed: false,
        });
    }
    staged.sort_by(|a, b| a.node.cmp(&b.node));
    ChangePlan {
        stored: plan.current.into(),
        pending: plan.pending.map(Into::into),
        cancel_waits_for: plan.cancel_waits_for.clone(),
        leaving,
        staged,
        copies: plan.replication_factor,
        read_quorum: DefaultQuorum(plan.next_replication.r),
        write_quorum: DefaultQuorum(plan.next_replication.w),
        rate,
        estimated_bytes: nodes.iter().map(|node| node.estimated_bytes).sum(),
        // All nodes copy in parallel.
        estimated_ms: nodes.iter().map(|node| node.estimated_ms).max().flatten(),
        nodes,
        partitions_without_majority: plan.without_majority,
        lost_partitions: plan.lost.iter().map(|partition| partition.0).collect(),
        warnings,
        rejection: plan.error.as_ref().map(ToString::to_string).or(shortages.rejection),
    }
}

/// Returns how long it takes to copy `bytes` at `rate` bytes per second.
pub(super) fn transfer_millis(bytes: u64, rate: u64) -> u64 {
    u64::try_from(u128::from(bytes) * 1_000 / u128::from(rate.max(1))).unwrap_or(u64::MAX)
}
