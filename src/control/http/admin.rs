//! Health, information, metrics and Merkle trees, for operators and their tools.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use serde::Serialize;
use sloop_protocol::merkle::{Digest, SnapshotLeaf};
use sloop_wire::message::ServerError;

use super::access::AuthorizedRequest;
use super::request::token_range;
use super::{ApiError, AppState, BASE64, Result, response};
use crate::readiness::{self, Problem};

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Health {
    /// "ok", or what is wrong.
    status: String,
    /// Everything that makes the check fail. Absent if it passes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<sloop_admin::cluster::Problem>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeInfo<'a> {
    name: &'a str,
    version: &'a str,
    /// The id of the cluster, in hexadecimal digits.
    cluster: String,
    /// The address of the binary protocol.
    listen: String,
    cores: u16,
    partitions: u16,
    /// Decides which core has which partition. In hexadecimal digits, because JSON numbers end at 2^53.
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
    /// Leaves without keys are left out.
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

pub(super) async fn live(State(api): State<Arc<AppState>>) -> Response {
    health(api.node.heartbeats.check_liveness().err().map(Problem::WorkerStalled).as_slice())
}

pub(super) async fn ready(State(api): State<Arc<AppState>>) -> Response {
    health(&readiness::problems(&api.node))
}

/// Responds to a health check. It needs no token, so it leaves out the problems that do not block, which name peers.
pub(super) fn health(problems: &[Problem]) -> Response {
    let problems: Vec<_> = problems.iter().filter(|problem| problem.is_blocking()).map(Problem::json).collect();
    let (code, status) = match problems.first() {
        None => (StatusCode::OK, "ok".to_owned()),
        Some(first) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}. {}", first.message, first.advice)),
    };
    (code, response::json(&Health { status, problems })).into_response()
}

pub(super) async fn info(State(api): State<Arc<AppState>>) -> Response {
    let node = &api.node;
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

/// Renders the metrics on another thread, because that takes milliseconds.
pub(super) async fn metrics(AuthorizedRequest { state: api, requester, .. }: AuthorizedRequest) -> Result {
    let permit = requester.budget(&api.metrics_renders).acquire(1).await?;
    let render = move || {
        let _permit = permit;
        api.node.metrics.render(api.node.heartbeats.uptime_ms())
    };
    let text = tokio::task::spawn_blocking(render).await.expect("a panic ends the process");
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}

/// The Merkle tree of a range of tokens, over everything that was durable when the request arrived. Replicas with equal
/// data have equal roots.
pub(super) async fn merkle_snapshot(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    let range = token_range(&uri)?;
    let _permit = Arc::clone(&api.merkle_builds).try_acquire_owned().map_err(|_| ApiError::Busy)?;
    api.node.workers.checkpoint().await?;
    let made = (api.node.build_merkle_tree)(range).into_recv_async().await;
    let unreadable = |reason| ServerError::Unreadable { reason };
    let tree = made.map_err(|_| unreadable("the store thread has ended".to_owned()))?.map_err(unreadable)?;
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
