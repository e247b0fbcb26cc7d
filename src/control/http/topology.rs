//! Changes of the cluster by operators: staged one by one, shown with their costs, and committed together.

use std::collections::BTreeMap;

use axum::body::Body;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sloop_protocol::membership::{AdminCommand, ChangeKind, Plan, PlannedLoad, StagedChange};
use sloop_protocol::ring::View;
use sloop_protocol::throttle::KEY_COST;
use sloop_runtime::metrics::status::NodeStatus;
use sloop_wire::types::NodeId;
use tokio::sync::oneshot;

use super::access::AuthorizedRequest;
use super::cluster::StampJson;
use super::node_stats::numbers_of_all;
use super::{ApiError, AppState, Phase, Result, request, response};
use crate::node::NodeContext;

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "NodeOrder", deny_unknown_fields)]
pub(super) struct NodeRequest {
    /// The name of the node.
    node: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "ReplaceOrder", deny_unknown_fields)]
pub(super) struct ReplaceRequest {
    /// The name of the node that is down.
    node: String,
    /// The node that takes its place. Without it, a node that starts under the same name on an empty data directory
    /// does.
    by: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "WeightOrder", deny_unknown_fields)]
pub(super) struct WeightRequest {
    /// The name of the node.
    node: String,
    #[cfg_attr(test, schemars(range(min = 1, max = sloop_wire::limits::MAX_WEIGHT)))]
    weight: u32,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "ZoneOrder", deny_unknown_fields)]
pub(super) struct ZoneRequest {
    /// The name of the node.
    node: String,
    /// At most 64 bytes.
    #[cfg_attr(test, schemars(length(max = sloop_wire::limits::MAX_ZONE_BYTES)))]
    zone: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Nothing", deny_unknown_fields)]
pub(super) struct EmptyRequest {}

/// The staged changes, and what a commit would do.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Plan", rename_all = "camelCase")]
pub(super) struct PlanJson<'a> {
    stored: StampJson,
    /// The new layout while a change is in progress.
    pending: Option<StampJson>,
    staged: Vec<StagedJson<'a>>,
    /// Sorted by name.
    nodes: Vec<LoadJson<'a>>,
    /// Copies that the cluster will keep of each key.
    copies: usize,
    /// Bytes that a node copies a second at most.
    rate: u64,
    /// Bytes that all nodes copy; null if no node responds.
    estimated_bytes: Option<u64>,
    /// Time until the slowest node has its data; null if no node responds.
    estimated_ms: Option<u64>,
    /// Why a commit would be refused.
    refusal: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Staged", rename_all = "camelCase")]
struct StagedJson<'a> {
    /// The name of the node.
    node: &'a str,
    #[cfg_attr(test, schemars(extend("enum" = ["join", "leave", "remove", "replace", "weight", "zone"])))]
    change: &'static str,
    /// The weight or zone before the change.
    from: Option<String>,
    /// The weight or zone after the change.
    to: Option<String>,
    /// If a node is replaced under its own name: whether the empty node has joined.
    is_there: Option<bool>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Load", rename_all = "camelCase")]
struct LoadJson<'a> {
    name: &'a str,
    /// Partitions that the node owns.
    before: u32,
    /// Partitions that the node will own.
    after: u32,
    /// Partitions that the node copies.
    gains: u32,
    /// Bytes that the node copies; null if no node responds.
    estimated_bytes: Option<u64>,
    /// Time that the copying takes; null if no node responds.
    estimated_ms: Option<u64>,
}

pub(super) async fn plan(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let view = api.view()?;
    submit(&api, &view, AdminCommand::Plan).await
}

pub(super) async fn leave(request: AuthorizedRequest, body: Body) -> Result {
    let NodeRequest { node } = request.parse_body(body, r#"{"node": ".."}"#).await?;
    request.execute(AdminCommand::Leave(request.resolve_node(&node)?)).await
}

pub(super) async fn remove(request: AuthorizedRequest, body: Body) -> Result {
    let NodeRequest { node } = request.parse_body(body, r#"{"node": ".."}"#).await?;
    request.execute(AdminCommand::Remove(request.resolve_node(&node)?)).await
}

pub(super) async fn replace(request: AuthorizedRequest, body: Body) -> Result {
    let ReplaceRequest { node, by } = request.parse_body(body, r#"{"node": "..", "by": ".."}"#).await?;
    let by = by.map(|by| request.resolve_node(&by)).transpose()?;
    request.execute(AdminCommand::Replace { node: request.resolve_node(&node)?, by }).await
}

pub(super) async fn weight(request: AuthorizedRequest, body: Body) -> Result {
    let WeightRequest { node, weight } = request.parse_body(body, r#"{"node": "..", "weight": 1}"#).await?;
    request.execute(AdminCommand::Weight(request.resolve_node(&node)?, weight)).await
}

pub(super) async fn zone(request: AuthorizedRequest, body: Body) -> Result {
    let ZoneRequest { node, zone } = request.parse_body(body, r#"{"node": "..", "zone": ".."}"#).await?;
    request.execute(AdminCommand::Zone(request.resolve_node(&node)?, zone.into())).await
}

pub(super) async fn commit(request: AuthorizedRequest, body: Body) -> Result {
    let EmptyRequest {} = request.parse_body(body, "{}").await?;
    request.execute(AdminCommand::Commit).await
}

pub(super) async fn clear(request: AuthorizedRequest, body: Body) -> Result {
    let EmptyRequest {} = request.parse_body(body, "{}").await?;
    request.execute(AdminCommand::Clear).await
}

impl AuthorizedRequest {
    /// Parses the body of an order, which must be an object. An empty body counts as an empty object.
    pub(super) async fn parse_body<T: DeserializeOwned>(&self, body: Body, form: &str) -> Result<T> {
        request::no_query(&self.uri)?;
        let (body, _taken) =
            request::body(&self.headers, body, &self.requester.budget(&self.state.request_memory)).await?;
        request::arguments(if body.is_empty() { b"{}" } else { &body }, form)
    }

    /// The node of a name, if there is or was one.
    fn resolve_node(&self, name: &str) -> Result<NodeId> {
        let (shown, node) = (self.state.node.snapshot.borrow(), NodeId::from_name(name));
        let is_seen = shown.view.as_ref().is_some_and(|view| view.member(node).is_some());
        if is_seen || shown.members.get(node).is_some() {
            Ok(node)
        } else {
            Err(ApiError::NoSuchNode { name: name.to_owned() })
        }
    }

    /// Gives the order to the membership, and logs who has given it.
    async fn execute(&self, order: AdminCommand) -> Result {
        let view = self.state.view()?;
        let text = command_line(&order, &view);
        let outcome = submit(&self.state, &view, order).await;
        self.requester.audit(&text, &outcome);
        outcome
    }
}

/// An order as `sloop cluster` takes it, for the log.
fn command_line(order: &AdminCommand, view: &View) -> String {
    let name = |node: &NodeId| view.member(*node).map_or_else(|| node.to_string(), |member| member.name.to_string());
    match order {
        AdminCommand::Plan => "plan".to_owned(),
        AdminCommand::Leave(node) => format!("leave {}", name(node)),
        AdminCommand::Remove(node) => format!("remove {}", name(node)),
        AdminCommand::Replace { node, by: None } => format!("replace {}", name(node)),
        AdminCommand::Replace { node, by: Some(by) } => format!("replace {} --by {}", name(node), name(by)),
        AdminCommand::Weight(node, weight) => format!("weight {} {weight}", name(node)),
        AdminCommand::Zone(node, zone) => format!("zone {} {zone}", name(node)),
        AdminCommand::Commit => "commit".to_owned(),
        AdminCommand::Clear => "clear".to_owned(),
    }
}

/// Sends an order to the membership, and returns the new plan.
async fn submit(api: &AppState, view: &View, order: AdminCommand) -> Result {
    let node = &api.node;
    let (answer, answered) = oneshot::channel();
    node.admin_commands.send((order, answer)).await.map_err(|_stopping| Phase::Stopping)?;
    let plan = answered.await.map_err(|_stopping| Phase::Stopping)??;
    let numbers = numbers_of_all(node, view).await;
    Ok(response::json(&PlanJson::of(&plan, node, view, &numbers)))
}

impl<'a> PlanJson<'a> {
    fn of(plan: &'a Plan, node: &NodeContext, view: &View, numbers: &BTreeMap<NodeId, NodeStatus>) -> PlanJson<'a> {
        let (mean, rate) = (MeanPartitionSize::of(view, numbers), node.background_rate);
        let mut nodes: Vec<_> = plan.loads.iter().map(|load| LoadJson::of(load, mean, rate)).collect();
        nodes.sort_unstable_by_key(|load| load.name);
        let mut staged: Vec<_> = plan.staged.iter().map(StagedJson::of).collect();
        staged.sort_by_key(|staged| staged.node);
        PlanJson {
            stored: StampJson::of(plan.stored),
            pending: plan.pending.map(StampJson::of),
            staged,
            copies: plan.replication_factor,
            rate,
            estimated_bytes: nodes.iter().map(|load| load.estimated_bytes).sum(),
            // All nodes copy at the same time.
            estimated_ms: nodes.iter().map(|load| load.estimated_ms).max().flatten(),
            nodes,
            refusal: plan.error.as_ref().map(ToString::to_string),
        }
    }
}

impl<'a> StagedJson<'a> {
    fn of(staged: &'a StagedChange) -> StagedJson<'a> {
        let bare = |change| StagedJson { node: &staged.name, change, from: None, to: None, is_there: None };
        match &staged.kind {
            ChangeKind::Join => bare("join"),
            ChangeKind::Leave => bare("leave"),
            ChangeKind::Remove => bare("remove"),
            ChangeKind::Replace { has_joined: is_there } => StagedJson { is_there: Some(*is_there), ..bare("replace") },
            ChangeKind::Weight { from, to } => {
                StagedJson { from: Some(from.to_string()), to: Some(to.to_string()), ..bare("weight") }
            }
            ChangeKind::Zone { from, to } => {
                StagedJson { from: Some(from.to_string()), to: Some(to.to_string()), ..bare("zone") }
            }
        }
    }
}

impl LoadJson<'_> {
    fn of(load: &PlannedLoad, mean: MeanPartitionSize, rate: u64) -> LoadJson<'_> {
        let estimated_bytes = mean.bytes_of(u64::from(load.gains));
        LoadJson {
            name: &load.name,
            before: load.before,
            after: load.after,
            gains: load.gains,
            estimated_bytes,
            estimated_ms: mean.cost_of(u64::from(load.gains)).map(|cost| transfer_millis(cost, rate)),
        }
    }
}

/// The time for copying `bytes` at `rate` bytes a second.
pub(super) fn transfer_millis(bytes: u64, rate: u64) -> u64 {
    u64::try_from(u128::from(bytes) * 1_000 / u128::from(rate.max(1))).unwrap_or(u64::MAX)
}

/// The mean size of a partition's copy, from the nodes that report their data.
#[derive(Clone, Copy)]
pub(super) struct MeanPartitionSize {
    bytes: u64,
    keys: u64,
    partitions: u64,
}

impl MeanPartitionSize {
    pub(super) fn of(view: &View, numbers: &BTreeMap<NodeId, NodeStatus>) -> MeanPartitionSize {
        let owners = view.layout.nodes().iter().zip(view.layout.partition_counts());
        let holdings = owners.filter_map(|(row, load)| Some((numbers.get(&row.id)?, u64::from(load))));
        holdings.fold(MeanPartitionSize { bytes: 0, keys: 0, partitions: 0 }, |sum, (held, partitions)| {
            MeanPartitionSize {
                bytes: sum.bytes + held.bytes,
                keys: sum.keys + held.keys,
                partitions: sum.partitions + partitions,
            }
        })
    }

    /// The estimated size of this many copies; `None` if no node reports its data.
    pub(super) fn bytes_of(self, partitions: u64) -> Option<u64> {
        self.scale(self.bytes, partitions)
    }

    /// What their transfer takes out of the budget of background work.
    fn cost_of(self, partitions: u64) -> Option<u64> {
        self.scale(self.bytes + KEY_COST * self.keys, partitions)
    }

    fn scale(self, of_all: u64, partitions: u64) -> Option<u64> {
        let all = u128::from(of_all) * u128::from(partitions);
        Some(u64::try_from(all.checked_div(u128::from(self.partitions))?).unwrap_or(u64::MAX))
    }
}
