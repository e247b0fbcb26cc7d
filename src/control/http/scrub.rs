//! Scrubs: whether the stores of the nodes are sound, and how far a check of them has come.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Body;
use serde::{Deserialize, Serialize};
use sloop_protocol::ring::View;
use sloop_runtime::disk::maintenance::{MaintenanceCommand, StoreHealth};
use sloop_wire::ring::Partition;
use sloop_wire::types::{NodeId, WallTime};
use tokio::time::timeout;

use super::access::AuthorizedRequest;
use super::node_stats::{fan_out, sort_by_name};
use super::topology::EmptyRequest;
use super::{AppState, Result, request, response};

/// The stores of all nodes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Scrubs")]
pub(super) struct ScrubsJson {
    /// The nodes that responded within a second, sorted by name.
    nodes: Vec<NodeScrubJson>,
    /// Members that are down, or did not respond in time.
    silent: Vec<String>,
}

/// What a node knows of its store.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "NodeScrub", rename_all = "camelCase")]
pub(super) struct NodeScrubJson {
    name: String,
    /// The id of the cluster, in hexadecimal digits.
    cluster: String,
    /// Whether a part of the store is damaged. A restart repairs the store: the node leaves out what is damaged, and
    /// copies that from the other owners.
    is_damaged: bool,
    /// Partitions of which some keys cannot be read on this node, as far as this is known.
    unreadable: Vec<u16>,
    /// Partitions that a repair has left out, and that are not copied from the other owners yet.
    missing: Vec<u16>,
    /// The scrub in progress, or the last one since the node started; null if there was none.
    scrub: Option<ScrubJson>,
}

/// One scrub.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Scrub", rename_all = "camelCase")]
struct ScrubJson {
    /// Time since the scrub began.
    begun_age_ms: u64,
    /// Time since it ended; null while it runs.
    ended_age_ms: Option<u64>,
    /// Files and partitions that are read.
    done: usize,
    /// All files and partitions that the scrub reads.
    all: usize,
    /// Bytes of the files that are read.
    bytes: u64,
    /// Files that are not what the node has written.
    damaged_files: usize,
    /// Partitions whose Merkle tree was wrong. It is corrected.
    corrected_trees: usize,
}

impl NodeScrubJson {
    fn of(api: &AppState) -> NodeScrubJson {
        let (health, now) = (api.node.store_health.borrow().clone(), api.node.clock.now().wall);
        let age = |since: WallTime| now.0.saturating_sub(since.0);
        let numbers = |partitions: &BTreeSet<Partition>| partitions.iter().map(|one| one.0).collect();
        let StoreHealth { is_corrupt: is_damaged, unreadable, missing, scrub, .. } = &health;
        let scrub = scrub.started_at.map(|begun_at| ScrubJson {
            begun_age_ms: age(begun_at),
            ended_age_ms: scrub.finished_at.map(age),
            done: scrub.done,
            all: scrub.total,
            bytes: scrub.bytes,
            damaged_files: scrub.corrupt_files,
            corrected_trees: scrub.merkle_mismatches.len(),
        });
        NodeScrubJson {
            name: api.node.name.to_string(),
            cluster: api.node.cluster.to_string(),
            is_damaged: *is_damaged,
            unreadable: numbers(unreadable),
            missing: numbers(missing),
            scrub,
        }
    }
}

/// This node's own store.
pub(super) async fn local(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    Ok(response::json(&NodeScrubJson::of(&api)))
}

/// The stores of all nodes.
pub(super) async fn cluster(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let view = api.view()?;
    let others = fan_out(&api.node, &view, None, |_| PATH.to_owned()).await;
    Ok(response::json(&ScrubsJson::of(&api, &view, others)))
}

/// Starts a scrub of this node's store.
pub(super) async fn start_local(request: AuthorizedRequest, body: Body) -> Result {
    let EmptyRequest {} = request.parse_body(body, "{}").await?;
    Ok(response::json(&start_scrub(&request.state).await))
}

/// Starts a scrub of all stores.
pub(super) async fn start(request: AuthorizedRequest, body: Body) -> Result {
    let EmptyRequest {} = request.parse_body(body, "{}").await?;
    let AuthorizedRequest { state: api, requester, .. } = &request;
    let view = api.view();
    requester.audit("scrub", &view);
    let view = view?;
    let others = fan_out(&api.node, &view, Some("{}"), |_| PATH.to_owned());
    let (others, _own) = tokio::join!(others, start_scrub(api));
    Ok(response::json(&ScrubsJson::of(api, &view, others)))
}

/// Where a node tells of its own store.
const PATH: &str = "/admin/node/scrub";

/// A thread that rewrites the store begins the scrub afterwards.
const START_TIMEOUT: Duration = Duration::from_millis(500);

/// Starts a scrub, and waits until it has begun.
async fn start_scrub(api: &AppState) -> NodeScrubJson {
    let mut store = api.node.store_health.clone();
    store.mark_unchanged();
    // A thread that has ended has stopped the node.
    if api.node.maintenance.send(MaintenanceCommand::Scrub).is_ok() {
        let _ = timeout(START_TIMEOUT, store.changed()).await;
    }
    NodeScrubJson::of(api)
}

impl ScrubsJson {
    fn of(api: &AppState, view: &View, mut responses: BTreeMap<NodeId, NodeScrubJson>) -> ScrubsJson {
        responses.insert(view.me, NodeScrubJson::of(api));
        let (nodes, silent) = sort_by_name(view, responses, |node| &node.name);
        ScrubsJson { nodes, silent }
    }
}
