//! Figures that each node reports about itself: how much data it holds, what it has to copy and repair, and how far its
//! copies are in sync.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sloop_protocol::ring::{Liveness, Member, View};
use sloop_runtime::metrics::status::NodeStatus;
use sloop_tls::TlsConfig;
use sloop_wire::types::NodeId;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout_at};

use super::access::AuthorizedRequest;
use super::client::{self, Answer, RequestError, To};
use super::{Result, request, response};
use crate::node::NodeContext;
use crate::readiness::{self, Problem, ProblemJson};
use crate::timeseries::{CurrentStats, Sample};

/// Longest time for the responses of all other nodes. Later ones are ignored.
const FANOUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Nodes that are asked at the same time.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// What one node holds, and has to do.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Numbers")]
pub(super) struct NodeStats {
    name: String,
    /// The id of the cluster, in hexadecimal digits.
    cluster: String,
    #[serde(flatten)]
    pub(super) stats: HoldingJson,
    /// What keeps the node from serving, or impairs it.
    pub(super) problems: Vec<ProblemJson>,
    /// What the node did lately. Only for a request with `since`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) activity: Option<RecentActivity>,
}

/// What a node does, and did lately.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Activity")]
pub(super) struct RecentActivity {
    /// The number of the layout that is in force on the node.
    pub(super) layout: u64,
    pub(super) now: CurrentStats,
    /// The samples that ended after `since`, oldest first.
    pub(super) samples: Vec<Sample>,
}

impl RecentActivity {
    fn of(node: &NodeContext, since: u64) -> RecentActivity {
        let (history, members) = (node.time_series.borrow(), node.snapshot.borrow());
        RecentActivity {
            layout: members.view.as_ref().map_or(0, |view| view.layout.id().number),
            now: history.current.clone(),
            samples: history.since(since).cloned().collect(),
        }
    }
}

/// The numbers of a node that has responded; all of them are null if it has not.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct HoldingJson {
    /// Keys, including deleted ones whose tombstones are not collected yet.
    keys: Option<u64>,
    /// Keys that have only tombstones.
    tombstones: Option<u64>,
    /// Bytes of all keys and their versions.
    bytes: Option<u64>,
    /// Bytes of the files of the LSM tree.
    disk_bytes: Option<u64>,
    /// Hints that wait for their targets.
    hints: Option<u64>,
    /// Partitions that the node does not own, and still has keys of.
    unowned_partitions: Option<u64>,
    /// Partitions that are out of sync with another owner, as far as the node knows.
    out_of_sync_partitions: Option<u64>,
    /// For how long another owner has lacked a write, as far as the node knows; null if none does.
    out_of_sync_ms: Option<u64>,
    /// How long ago all shared partitions were in sync with all owners; null if they never were.
    in_sync_age_ms: Option<u64>,
    /// Transfers of the layout change: one for each partition that the node gains, and each old owner of it.
    transfers: Option<u64>,
    /// Transfers that are not done.
    transfers_left: Option<u64>,
    /// Bytes that transfers have brought since the node started.
    transfers_bytes: Option<u64>,
    /// Bytes that transfers bring a second, over the last minute.
    transfers_rate: Option<u64>,
    /// Leaves of Merkle trees that differ from another owner's. Each partition has 64.
    leaves_differing: Option<u64>,
    /// Leaves that differed and were repaired since the node started.
    leaves_synced: Option<u64>,
    /// Leaves that are repaired an hour, over the last minute.
    leaves_rate: Option<u64>,
    /// Bytes a second that background work may cost now: less than `background_rate` while clients wait for too long.
    background_rate: Option<u64>,
    /// For how long the node's certificate is still valid: 0 if it has expired, null if the node has none.
    certificate_left_ms: Option<u64>,
}

impl HoldingJson {
    fn of(holding: &NodeStatus, certificate_left: Option<Duration>) -> HoldingJson {
        let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        HoldingJson {
            keys: Some(holding.keys),
            tombstones: Some(holding.tombstones),
            bytes: Some(holding.bytes),
            disk_bytes: Some(holding.disk_bytes),
            hints: Some(holding.hints),
            unowned_partitions: Some(holding.unowned_partitions),
            out_of_sync_partitions: Some(holding.out_of_sync_partitions),
            out_of_sync_ms: holding.out_of_sync_age.map(millis),
            in_sync_age_ms: holding.in_sync_age.map(millis),
            transfers: Some(holding.transfers),
            transfers_left: Some(holding.transfers_left),
            transfers_bytes: Some(holding.transfers_bytes),
            transfers_rate: Some(holding.transfers_rate),
            leaves_differing: Some(holding.leaves),
            leaves_synced: Some(holding.leaves_synced),
            leaves_rate: Some(holding.leaves_rate),
            background_rate: Some(holding.background_rate),
            certificate_left_ms: certificate_left.map(millis),
        }
    }

    /// Returns the figures if all that every node reports are there.
    fn holding(&self) -> Option<NodeStatus> {
        Some(NodeStatus {
            keys: self.keys?,
            tombstones: self.tombstones?,
            bytes: self.bytes?,
            disk_bytes: self.disk_bytes?,
            hints: self.hints?,
            unowned_partitions: self.unowned_partitions?,
            out_of_sync_partitions: self.out_of_sync_partitions?,
            transfers: self.transfers?,
            transfers_left: self.transfers_left?,
            transfers_bytes: self.transfers_bytes?,
            transfers_rate: self.transfers_rate?,
            leaves: self.leaves_differing?,
            leaves_synced: self.leaves_synced?,
            leaves_rate: self.leaves_rate?,
            background_rate: self.background_rate?,
            out_of_sync_age: self.out_of_sync_ms.map(Duration::from_millis),
            in_sync_age: self.in_sync_age_ms.map(Duration::from_millis),
        })
    }
}

/// The figures of this node only. The node that serves `/admin/cluster` requests them from each node.
pub(super) async fn get(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    let since = request::since(&uri)?;
    Ok(response::json(&local_stats(&api.node, since).await))
}

/// The figures of this node, with its samples after `since`.
async fn local_stats(node: &NodeContext, since: Option<u64>) -> NodeStats {
    let certificate_left = node.identity.tls.borrow().server.as_ref().map(|identity| identity.time_left());
    NodeStats {
        name: node.name.to_string(),
        cluster: node.cluster.to_string(),
        stats: HoldingJson::of(&local_status(node).await, certificate_left),
        problems: readiness::problems(node).iter().map(Problem::json).collect(),
        activity: since.map(|since| RecentActivity::of(node, since)),
    }
}

/// How much data this node holds. A blocking thread reads the LSM tree, which may take a while.
pub(super) async fn local_status(node: &NodeContext) -> NodeStatus {
    let holdings = Arc::clone(&node.status);
    spawn_blocking(move || holdings()).await.expect("a panic ends the process")
}

/// How much data each node holds, without nodes that respond late.
pub(super) async fn numbers_of_all(node: &NodeContext, view: &View) -> BTreeMap<NodeId, NodeStatus> {
    let all = collect_stats(node, view, |_| None).await;
    all.into_iter().filter_map(|(node, numbers)| Some((node, numbers.stats.holding()?))).collect()
}

/// The figures of all nodes that respond in time, with their samples after `since`.
pub(super) async fn collect_stats(
    node: &NodeContext,
    view: &View,
    since: impl Fn(NodeId) -> Option<u64>,
) -> BTreeMap<NodeId, NodeStats> {
    let path = |node| since(node).map_or("/admin/node".to_owned(), |since| format!("/admin/node?since={since}"));
    let (own, others) = tokio::join!(local_stats(node, since(view.me)), fan_out(node, view, None, path));
    others.into_iter().chain([(view.me, own)]).collect()
}

/// The responses of the nodes, sorted by their names, and the names of the members that have not responded.
pub(super) fn sort_by_name<T>(
    view: &View,
    responses: BTreeMap<NodeId, T>,
    name: impl Fn(&T) -> &String,
) -> (Vec<T>, Vec<String>) {
    let missing = view.members.iter().filter(|member| !member.is_removed && !responses.contains_key(&member.node));
    let mut silent: Vec<String> = missing.map(|member| member.name.to_string()).collect();
    silent.sort_unstable();
    let mut nodes: Vec<T> = responses.into_values().collect();
    nodes.sort_unstable_by(|one, other| name(one).cmp(name(other)));
    (nodes, silent)
}

/// The responses of other nodes to a GET, or to an order with this body, without late ones. Nodes that are down are not
/// asked.
pub(super) async fn fan_out<T: DeserializeOwned + Send + 'static>(
    node: &NodeContext,
    view: &View,
    order: Option<&'static str>,
    path: impl Fn(NodeId) -> String,
) -> BTreeMap<NodeId, T> {
    let until = Instant::now() + FANOUT_TIMEOUT;
    let places = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    let mut requests = JoinSet::new();
    let others = view.members.iter().filter(|member| member.node != view.me && member.liveness != Liveness::Down);
    for member in others.cloned() {
        let (node, places, path) = (node.clone(), Arc::clone(&places), path(member.node));
        requests.spawn(async move {
            let _place = places.acquire().await.expect("nobody closes the places");
            query_member(&node, &member, order, &path).await.map(|response| (member.node, response))
        });
    }
    let mut answers = BTreeMap::new();
    while let Ok(Some(response)) = timeout_at(until, requests.join_next()).await {
        answers.extend(response.expect("a panic ends the process"));
    }
    answers
}

/// The node that has responded.
#[derive(Deserialize)]
struct Responder {
    name: String,
    cluster: String,
}

/// Sends a GET or an order to another node. The connection is encrypted if both nodes have certificates.
pub(super) async fn send_to_member(
    node: &NodeContext,
    member: &Member,
    order: Option<&str>,
    path: &str,
    patience: Duration,
) -> Result<Answer, RequestError> {
    let token = node.authenticator.borrow().node_token(path);
    let TlsConfig { server: identity, is_required } = node.identity.tls.borrow().clone();
    let host = member.http.to_string();
    let send = async |trust| {
        let to = To { address: member.http, host: &host, token: token.as_deref().map(str::as_bytes), trust };
        client::send(to, path, order.map(str::to_owned), patience).await
    };
    let trust = identity.as_ref().map(|identity| identity.client_tls());
    match send(trust).await {
        // The other node may have no certificate yet.
        Err(RequestError::Unreachable(_)) if trust.is_some() && !is_required => send(None).await,
        answer => answer,
    }
}

/// The response of another node; `None` if it does not respond, or if a different node has its address now.
async fn query_member<T: DeserializeOwned>(
    node: &NodeContext,
    member: &Member,
    order: Option<&str>,
    path: &str,
) -> Option<T> {
    let answer = send_to_member(node, member, order, path, FANOUT_TIMEOUT).await;
    let answer = answer.inspect_err(|error| {
        tracing::debug!(name = %member.name, path, %error, "a node does not answer");
    });
    let body = answer.ok()?.body;
    let sender: Responder = serde_json::from_slice(&body).ok()?;
    let is_it = sender.name == *member.name && sender.cluster == node.cluster.to_string();
    if is_it { serde_json::from_slice(&body).ok() } else { None }
}
