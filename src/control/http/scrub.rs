//! Starts scrubs, and reports their progress and any corruption that they have found.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Body;
use sloop_admin_api::scrub::{ClusterScrubs, NodeScrub, ScrubProgress, ScrubRequest};
use sloop_replication::ring::View;
use sloop_runtime::disk_threads::maintenance::{MaintenanceCommand, StoreHealth};
use sloop_wire::ring::Partition;
use sloop_wire::types::{NodeId, WallTime};
use tokio::time::timeout;

use super::access::AuthorizedRequest;
use super::node_stats::{fan_out, sort_by_name};
use super::{AppState, Result, request, response};

const NODE_PATH: &str = "/admin/node/scrub";

/// How long a request waits for a scrub to start. The maintenance thread may be busy with a large partition.
const START_TIMEOUT: Duration = Duration::from_millis(500);

/// Reports this node's scrub progress and any corruption in its store.
pub(super) async fn local(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    Ok(response::json(&local_scrub(&state)))
}

/// Reports the scrub progress and any corruption of every node.
pub(super) async fn cluster(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let view = state.view()?;
    let others = fan_out(&state.node, &view, None, |_| NODE_PATH.to_owned()).await;
    Ok(response::json(&cluster_scrubs(&state, &view, others)))
}

/// Starts a scrub of this node's store.
pub(super) async fn start_local(request: AuthorizedRequest, body: Body) -> Result {
    let scrub: ScrubRequest = request.parse_body(body, "{}").await?;
    Ok(response::json(&start_scrub(&request.state, scrub).await))
}

/// Starts a scrub on all nodes.
pub(super) async fn start(request: AuthorizedRequest, body: Body) -> Result {
    let scrub: ScrubRequest = request.parse_body(body, "{}").await?;
    let AuthorizedRequest { state, requester, .. } = &request;
    let view = state.view();
    requester.audit(if scrub.accept_data_loss { "accept data loss" } else { "scrub" }, &view);
    let view = view?;
    let body = if scrub.accept_data_loss { r#"{"acceptDataLoss":true}"# } else { "{}" };
    let others = fan_out(&state.node, &view, Some(body), |_| NODE_PATH.to_owned());
    let (others, _local) = tokio::join!(others, start_scrub(state, scrub));
    Ok(response::json(&cluster_scrubs(state, &view, others)))
}

/// Starts a scrub or accepts a loss, and waits until that shows in the status.
async fn start_scrub(state: &AppState, scrub: ScrubRequest) -> NodeScrub {
    let command = if scrub.accept_data_loss { MaintenanceCommand::AcceptLoss } else { MaintenanceCommand::Scrub };
    let mut store = state.node.store_health.clone();
    store.mark_unchanged();
    // The maintenance thread only exits when the node shuts down.
    if state.node.maintenance.send(command).is_ok() {
        let _ = timeout(START_TIMEOUT, store.changed()).await;
    }
    local_scrub(state)
}

fn local_scrub(state: &AppState) -> NodeScrub {
    let now = state.node.clock.now().wall;
    let age = |since: WallTime| now.0.saturating_sub(since.0);
    let numbers = |partitions: &BTreeSet<Partition>| partitions.iter().map(|partition| partition.0).collect();
    let health = state.node.store_health.borrow();
    let StoreHealth { is_corrupt, unreadable, missing, scrub, .. } = &*health;
    NodeScrub {
        name: state.node.name.to_string(),
        cluster: state.node.cluster.to_string(),
        is_corrupt: *is_corrupt,
        has_read_errors: health.has_read_errors,
        blocked: numbers(&health.blocked),
        lost: numbers(&health.lost),
        unrestored_files: health.unrestored_files.as_ref().map(|path| path.display().to_string()),
        unreadable: numbers(unreadable),
        missing: numbers(missing),
        scrub: scrub.started_at.map(|started_at| ScrubProgress {
            begun_age_ms: age(started_at),
            ended_age_ms: scrub.finished_at.map(age),
            done: scrub.done,
            all: scrub.total,
            bytes: scrub.bytes,
            corrupt_files: scrub.corrupt_files,
            corrected_trees: scrub.merkle_mismatches.len(),
        }),
    }
}

fn cluster_scrubs(state: &AppState, view: &View, mut responses: BTreeMap<NodeId, NodeScrub>) -> ClusterScrubs {
    responses.insert(view.me, local_scrub(state));
    let (nodes, unresponsive) = sort_by_name(view, responses, |node| &node.name);
    ClusterScrubs { nodes, unresponsive }
}
