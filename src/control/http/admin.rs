//! Health checks, node information, metrics and Merkle snapshots.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use serde::Serialize;
use sloop_replication::merkle::{Digest, SnapshotLeaf};
use sloop_wire::message::ServerError;

use super::access::AuthorizedRequest;
use super::request::token_range;
use super::{ApiError, AppState, BASE64, Result, response};
use crate::health::readiness::{self, Problem};

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Health {
    /// "ok", or a description of the first problem.
    status: String,
    /// The problems that fail the check. Absent if it passes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<FailedCheck>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct FailedCheck {
    /// The name of the finding, such as `no_quorum`.
    name: &'static str,
    /// Human-readable description.
    message: String,
    /// Recommended action.
    advice: &'static str,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeInfo<'a> {
    name: &'a str,
    version: &'a str,
    /// Cluster ID, in hexadecimal.
    cluster: String,
    /// Address of the binary protocol.
    listen: String,
    cores: u16,
    partitions: u16,
    /// Seed of the mapping from partitions to cores. In hexadecimal, because JSON numbers are only exact up to 2^53.
    salt: String,
    uptime_ms: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct MerkleSnapshot {
    /// Two nodes with equal roots have seen the same writes.
    root_hash_base64: String,
    leaf_count: usize,
    /// The non-empty leaves.
    digests: Vec<MerkleLeaf>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct MerkleLeaf {
    /// The first token of the leaf.
    token: i64,
    digest_base64: String,
}

pub(super) async fn live(State(state): State<Arc<AppState>>) -> Response {
    health(state.node.heartbeats.check_liveness().err().map(Problem::WorkerStalled).as_slice())
}

pub(super) async fn ready(State(state): State<Arc<AppState>>) -> Response {
    let mut problems = readiness::problems(&state.node);
    problems.retain(|problem| problem.is_blocking(&state.node));
    health(&problems)
}

/// Like [`ready`], but also fails while clients should avoid this node because it is slow.
pub(super) async fn fast(State(state): State<Arc<AppState>>) -> Response {
    if !state.view().is_ok_and(|view| view.is_hidden_from_clients(view.me)) {
        return ready(State(state)).await;
    }
    let message = "the node is slow, or has just restarted".to_owned();
    respond(vec![FailedCheck { name: "node_slow", message, advice: "If this lasts, see `sloop cluster status`." }])
}

/// Responds to a health check, which fails if there is any problem.
pub(super) fn health(problems: &[Problem]) -> Response {
    let problems: Vec<_> = problems
        .iter()
        .map(|problem| FailedCheck { name: problem.name(), message: problem.to_string(), advice: problem.advice() })
        .collect();
    respond(problems)
}

fn respond(problems: Vec<FailedCheck>) -> Response {
    let (code, status) = match problems.first() {
        None => (StatusCode::OK, "ok".to_owned()),
        Some(first) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}. {}", first.message, first.advice)),
    };
    (code, response::json(&Health { status, problems })).into_response()
}

pub(super) async fn info(State(state): State<Arc<AppState>>) -> Response {
    let node = &state.node;
    response::json(&NodeInfo {
        name: &node.name,
        version: env!("CARGO_PKG_VERSION"),
        cluster: node.cluster.to_string(),
        listen: node.listen.to_string(),
        cores: node.cores.count,
        partitions: node.ring.partitions(),
        salt: format!("{:016x}", node.cores.salt),
        uptime_ms: node.heartbeats.uptime_ms(),
    })
}

/// Renders the metrics on a blocking thread, because that takes milliseconds.
pub(super) async fn metrics(AuthorizedRequest { state, requester, .. }: AuthorizedRequest) -> Result {
    let permit = requester.budget(&state.metrics_renders).acquire(1).await?;
    let render = move || {
        let _permit = permit;
        state.node.metrics.render(state.node.heartbeats.uptime_ms())
    };
    let text = tokio::task::spawn_blocking(render).await.expect("a panic aborts the process");
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}

/// Builds the Merkle tree of a range of ring tokens (Dynamo, §4.7), over all writes that were durable when the request
/// arrived. Replicas with equal data have equal roots.
pub(super) async fn merkle_snapshot(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    let range = token_range(&uri)?;
    let _permit = Arc::clone(&state.merkle_builds).try_acquire_owned().map_err(|_| ApiError::Busy)?;
    state.node.workers.checkpoint().await?;
    let result = (state.node.build_merkle_tree)(range).into_recv_async().await;
    let unreadable = |reason| ServerError::Unreadable { reason };
    let tree = result.map_err(|_| unreadable("the storage thread has exited".to_owned()))?.map_err(unreadable)?;
    let base64 = |digest: Digest| BASE64.encode(digest.0.to_be_bytes());
    let leaf = |leaf: SnapshotLeaf| MerkleLeaf { token: leaf.token, digest_base64: base64(leaf.digest) };
    Ok(response::json(&MerkleSnapshot {
        root_hash_base64: base64(tree.root()),
        leaf_count: tree.leaf_count(),
        digests: tree.leaves().map(leaf).collect(),
    }))
}

/// Serves the OpenAPI document.
pub(super) async fn openapi() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], include_str!("openapi.json"))
}
