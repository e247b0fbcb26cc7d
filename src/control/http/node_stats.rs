//! The statistics that each node reports about itself, and the fan-out that collects reports from all members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sloop_admin_api::client::{Endpoint, HttpResponse, Request, RequestError};
use sloop_admin_api::cluster::MemberStats;
use sloop_replication::ring::{Liveness, Member, View};
use sloop_tls::TlsConfig;
use sloop_wire::types::NodeId;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::access::AuthorizedRequest;
use super::{Result, request, response};
use crate::health::NodeReport;
use crate::node::NodeContext;
use crate::peer_slots::DescriptorBudget;
use crate::timeseries::{CurrentStats, Sample};

/// Timeout for all responses of a fan-out. Slower members are left out.
pub(super) const FANOUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of round trips that a request to a member takes with TLS, including one to spare.
const REQUEST_ROUND_TRIPS: u32 = 4;

/// Maximum number of members that a fan-out queries at once.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// The statistics of one node.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NodeStats {
    name: String,
    /// Cluster ID, in hexadecimal.
    cluster: String,
    /// The version of sloop that the node runs.
    pub(super) version: String,
    #[serde(flatten)]
    pub(super) stats: MemberStats,
    pub(crate) health: NodeReport,
    pub(super) descriptors: DescriptorBudget,
    /// Recent activity. Present only if the request has the `since` parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) activity: Option<RecentActivity>,
}

/// The current load and the recent samples of a node.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct RecentActivity {
    pub(super) now: CurrentStats,
    /// The samples that ended after `since`, oldest first.
    pub(super) samples: Vec<Sample>,
}

impl RecentActivity {
    fn new(node: &NodeContext, since: u64) -> RecentActivity {
        let time_series = node.time_series.borrow();
        RecentActivity { now: time_series.current.clone(), samples: time_series.since(since).cloned().collect() }
    }
}

/// Serves `/admin/node`. A node requests this from every member in order to answer `/admin/cluster`.
pub(super) async fn get(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    let since = request::since(&uri)?;
    Ok(response::json(&local_stats(&state.node, since)))
}

/// Returns this node's statistics, with the samples after `since` if that is set.
fn local_stats(node: &NodeContext, since: Option<u64>) -> NodeStats {
    let status = (node.status)();
    let stats = MemberStats {
        keys: Some(status.keys),
        tombstones: Some(status.tombstones),
        bytes: Some(status.bytes),
        disk_bytes: Some(status.disk_bytes),
        // A disk that cannot be measured counts as almost unlimited.
        writable_bytes: Some(status.writable_bytes).filter(|bytes| *bytes < u64::MAX / 2),
        transferable_bytes: Some(status.transferable_bytes),
        wal_bytes: Some(status.wal_bytes),
        hints: Some(status.hints),
        unowned_partitions: Some(status.unowned_partitions),
        handoff_age_ms: status.handoff_age.filter(|age| *age < Duration::MAX).map(millis),
        out_of_sync_partitions: Some(status.out_of_sync_partitions),
        out_of_sync_ms: status.out_of_sync_age.map(millis),
        in_sync_age_ms: status.in_sync_age.map(millis),
        transfers: Some(status.transfers),
        transfers_left: Some(status.transfers_left),
        transfers_bytes: Some(status.transfers_bytes),
        transfers_rate: Some(status.transfers_rate),
        leaves_differing: Some(status.leaves),
        leaves_synced: Some(status.leaves_synced),
        leaves_rate: Some(status.leaves_rate),
        background_rate: Some(status.background_rate),
        certificate_left_ms: node.identity.tls.borrow().server.as_ref().map(|tls| millis(tls.time_left())),
    };
    NodeStats {
        name: node.name.to_string(),
        cluster: node.cluster.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        stats,
        health: NodeReport::of(node),
        descriptors: node.peer_slots.budget,
        activity: since.map(|since| RecentActivity::new(node, since)),
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Collects the statistics of all members that respond in time. `since` gives the time after which each member's
/// samples are wanted.
pub(crate) async fn collect_stats(
    node: &NodeContext,
    view: &View,
    since: impl Fn(NodeId) -> Option<u64>,
) -> BTreeMap<NodeId, NodeStats> {
    let path = |node| since(node).map_or("/admin/node".to_owned(), |since| format!("/admin/node?since={since}"));
    let mut stats = fan_out(node, view, None, path).await;
    stats.insert(view.me, local_stats(node, since(view.me)));
    stats
}

/// Returns the responses sorted by node name, and the names of the members that did not respond.
pub(super) fn sort_by_name<T>(
    view: &View,
    responses: BTreeMap<NodeId, T>,
    name: impl Fn(&T) -> &String,
) -> (Vec<T>, Vec<String>) {
    let missing = view.members.iter().filter(|member| !member.is_removed && !responses.contains_key(&member.node));
    let mut unresponsive: Vec<String> = missing.map(|member| member.name.to_string()).collect();
    unresponsive.sort_unstable();
    let mut nodes: Vec<T> = responses.into_values().collect();
    nodes.sort_unstable_by(|a, b| name(a).cmp(name(b)));
    (nodes, unresponsive)
}

/// Sends a request to all other members that are not down, and returns the responses that arrive in time. The request
/// is a POST if it has a body, and a GET otherwise.
pub(super) async fn fan_out<T: DeserializeOwned + Send + 'static>(
    node: &NodeContext,
    view: &View,
    body: Option<&'static str>,
    path: impl Fn(NodeId) -> String,
) -> BTreeMap<NodeId, T> {
    let deadline = Instant::now() + FANOUT_TIMEOUT + REQUEST_ROUND_TRIPS * view.max_rtt();
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    let mut requests = JoinSet::new();
    let others = view.members.iter().filter(|member| member.node != view.me && member.liveness != Liveness::Down);
    for member in others.cloned() {
        let node = node.clone();
        let permits = Arc::clone(&permits);
        let path = path(member.node);
        requests.spawn(async move {
            let _permit = permits.acquire().await.expect("the semaphore is never closed");
            query_member(&node, &member, body, &path).await.map(|response| (member.node, response))
        });
    }
    let mut responses = BTreeMap::new();
    while let Ok(Some(response)) = timeout_at(deadline, requests.join_next()).await {
        responses.extend(response.expect("a panic ends the process"));
    }
    responses
}

/// Identifies the node that sent a response.
#[derive(Deserialize)]
struct Responder {
    name: String,
    cluster: String,
}

/// Sends a request to another member: a POST if there is a body, and a GET otherwise. Uses TLS if both nodes have
/// certificates. The round trips to the member are added to `timeout`.
pub(super) async fn send_to_member(
    node: &NodeContext,
    member: &Member,
    body: Option<&'static str>,
    path: &str,
    timeout: Duration,
) -> Result<HttpResponse, RequestError> {
    let TlsConfig { server, is_required } = node.identity.tls.borrow().clone();
    let token = node.authenticator.borrow().node_token(path);
    let timeout = timeout + REQUEST_ROUND_TRIPS * member.rtt;
    let send = async |tls| {
        let request = if body.is_some() { Request::post(path) } else { Request::get(path) };
        let endpoint = Endpoint { token: token.clone(), tls, ..Endpoint::new(member.http) };
        endpoint.send(request, body.unwrap_or_default().into(), timeout).await
    };
    match send(server.as_ref().map(|server| server.client_tls().clone())).await {
        // The other node may not have a certificate yet.
        Err(RequestError::Connect(_)) if server.is_some() && !is_required => send(None).await,
        result => result,
    }
}

/// Returns a member's parsed response, or `None` if the request fails or another node has taken over its address.
async fn query_member<T: DeserializeOwned>(
    node: &NodeContext,
    member: &Member,
    body: Option<&'static str>,
    path: &str,
) -> Option<T> {
    let result = send_to_member(node, member, body, path, FANOUT_TIMEOUT).await;
    let response = result
        .inspect_err(|error| tracing::debug!(name = %member.name, path, %error, "a node did not respond"))
        .ok()?;
    let responder: Responder = serde_json::from_slice(&response.body).ok()?;
    if responder.name != *member.name || responder.cluster != node.cluster.to_string() {
        return None;
    }
    serde_json::from_slice(&response.body).ok()
}
