//! The HTTP API (docs/clients/http.md).
//!
//! A request passes through [`server`] (connections and timeouts), the [`Router`], `access` (authentication and
//! authorization) and a handler, which calls the workers if it needs data. Every failure becomes an `ApiError`: a
//! status, and `{"error": ..}` with a message that says what to do.

pub mod server;
mod router;
mod access;
mod client_socket;
mod conditional;
mod request;
pub mod fields;
mod claim;
mod kv;
mod listing;
mod batch;
mod changes;
mod edit;
pub mod condition;
mod patch;
mod contents;
mod replicas;
mod admin;
mod node_stats;
mod cluster;
mod dashboard;
mod decoded;
mod experiments;
mod overview;
mod cluster_series;
mod capacity;
mod plan_warnings;
#[cfg(test)]
mod portable_schemas;
mod topology;
mod transfers;
mod repairs;
mod scrub;
mod hotspots;
mod connections;
#[cfg(test)]
mod openapi;
mod response;
mod minimal;
mod outline;
mod encoding;
mod error;
mod budget;
#[cfg(test)]
mod tests;

use std::sync::{Arc, LazyLock};

use axum::http::{HeaderName, HeaderValue, Uri};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodRouter, get, post};
use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurposeConfig};
use sloop_replication::ring::View;
use sloop_wire::types::WallTime;
use tokio::sync::{Mutex, Semaphore};

use self::access::Policy;
use self::budget::Resource;
pub(crate) use self::capacity::check_joins;
pub(crate) use self::cluster::cluster_status;
use self::error::ApiError;
use self::experiments::Experiments;
pub(crate) use self::node_stats::collect_stats;
use self::overview::OverviewCache;
pub use self::router::Router;
use self::router::handle_other_method;
use super::health::readiness::Problem;
use super::node::{NodeContext, Phase};

/// Memory budget for request bodies, in bytes. Further requests wait.
const MAX_REQUEST_MEMORY: usize = 64 << 20;

/// Memory budget for responses that slow clients are still reading, in bytes. Further responses wait.
const MAX_RESPONSE_MEMORY: usize = 128 << 20;

/// The request and response memory budgets are each also capped at the `memory` setting divided by this.
const MEMORY_DIVISOR: usize = 8;

/// Maximum number of concurrent admin requests. Many of them fan out to all other nodes.
const MAX_ADMIN_REQUESTS: usize = 32;

/// The paths of the health checks, which need no access token.
const PUBLIC_PATHS: [&str; 4] = ["/admin/health", "/health/fast", "/health/live", "/health/ready"];

const JSON: &str = "application/json";
const RAW: &str = "application/octet-stream";

/// Request and response header for the causal context.
static CONTEXT: HeaderName = HeaderName::from_static("x-sloop-context");

/// Request and response header for a value's expiry time, in milliseconds since the Unix epoch.
static EXPIRES_AT: HeaderName = HeaderName::from_static("x-sloop-expires-at");

/// Maximum size of a context in a header. Larger ones appear only in JSON bodies, because clients and proxies limit the
/// size of headers.
const MAX_CONTEXT_HEADER_BYTES: usize = 16 * 1_024;

/// Makes padding optional in the input.
const BASE64_CONFIG: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);

/// Base64, with vector instructions if the CPU has them.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
static BASE64: LazyLock<base64::engine::Simd> = LazyLock::new(|| base64::engine::Simd::standard(BASE64_CONFIG));

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
static BASE64: LazyLock<base64::engine::GeneralPurpose> =
    LazyLock::new(|| base64::engine::GeneralPurpose::new(&base64::alphabet::STANDARD, BASE64_CONFIG));

/// The result of a handler.
type Result<T = Response, E = ApiError> = std::result::Result<T, E>;

/// The state that all handlers share.
struct AppState {
    node: NodeContext,
    request_memory: Resource,
    response_memory: Resource,
    /// Metrics are rendered one at a time, which leaves a blocking thread for other work.
    metrics_renders: Resource,
    /// A Merkle tree can read the whole store, so only one is built at a time.
    merkle_builds: Arc<Semaphore>,
    /// Limits the tasks that release the claims of failed adds.
    claim_releases: Arc<Semaphore>,
    overview: Mutex<OverviewCache>,
    experiments: Arc<Experiments>,
}

impl AppState {
    /// Returns this node's current view of the cluster.
    fn view(&self) -> Result<Arc<View>, Phase> {
        self.node.snapshot.borrow().view.clone().ok_or(Phase::Connecting)
    }

    /// Returns the current time for expiring values: the cluster time if it is known, or else this node's wall clock.
    fn cluster_time(&self) -> WallTime {
        let now = self.node.clock.now();
        let offset_ms = self.view().ok().and_then(|view| view.clock.offset_ms);
        offset_ms.map_or(now.wall, |offset_ms| WallTime(now.instant.0 / 1_000).offset_by(offset_ms))
    }
}

/// Returns the router for a node that is starting or stopping. It serves only health checks and the dashboard's files.
pub fn unready_router(phase: Phase) -> Router {
    let ready = get(move || async move { admin::health(&[Problem::Phase(phase)]) });
    let routes = axum::Router::new()
        .route("/health/live", get(async || admin::health(&[])))
        .route("/health/ready", ready.clone())
        .route("/health/fast", ready.clone())
        .route("/admin/health", ready)
        .merge(dashboard::files())
        .fallback(move || async move { ApiError::NotReady(phase) })
        .method_not_allowed_fallback(handle_other_method)
        .layer(from_fn(conditional::revalidate));
    Router::new(None, routes)
}

/// Returns the router for a node that is serving.
pub fn router(node: NodeContext) -> Router {
    let max_bytes = usize::try_from(node.memory).unwrap_or(usize::MAX) / MEMORY_DIVISOR;
    let cluster_requests = Resource::new(MAX_ADMIN_REQUESTS);
    let state = Arc::new(AppState {
        node,
        request_memory: Resource::new(MAX_REQUEST_MEMORY.min(max_bytes)),
        response_memory: Resource::new(MAX_RESPONSE_MEMORY.min(max_bytes)),
        metrics_renders: Resource::new(1),
        claim_releases: Arc::new(Semaphore::new(claim::MAX_RELEASES)),
        merkle_builds: Arc::new(Semaphore::new(1)),
        overview: Mutex::default(),
        experiments: Experiments::new(),
    });
    let mut router = axum::Router::new();
    for (path, policy, mut methods) in routes() {
        if policy != Policy::Authenticated {
            methods = methods
                .route_layer(from_fn_with_state(cluster_requests.clone(), access::limit_concurrency))
                .route_layer(from_fn_with_state(policy, access::authorize));
        }
        router = router.route(path, methods);
    }
    // `/kv/{key}` passes through no layer, so what applies to all requests belongs in `access::guard`.
    let routes = router
        .fallback(handle_other_path)
        .method_not_allowed_fallback(handle_other_method)
        .layer(from_fn_with_state(Arc::clone(&state), router::guard))
        .with_state(Arc::clone(&state))
        .merge(dashboard::files().layer(from_fn(conditional::revalidate)));
    Router::new(Some(state), routes)
}

/// Handles unknown paths. For those that other stores have, the error names sloop's equivalent.
async fn handle_other_path(uri: Uri) -> ApiError {
    let advice = match uri.path() {
        "/health" => "use /health/ready for a load balancer, or /health/live to check that the process responds",
        "/version" => "/admin/info has the version",
        "/kv" => "use /kv/?prefix=PREFIX to list keys, or /kv/KEY for one key",
        _ => return ApiError::NotFound,
    };
    ApiError::WrongPath { advice }
}

/// Encodes a context as a header value, or returns `None` if it is too large.
fn context_header(context: &[u8]) -> Option<HeaderValue> {
    let text = BASE64.encode(context);
    if text.len() > MAX_CONTEXT_HEADER_BYTES {
        return None;
    }
    Some(text.try_into().expect("base64 is visible ASCII"))
}

/// Returns the routes of axum with their policies. A key is the whole rest of the path. An empty key is rejected,
/// except that `/kv/` lists keys.
fn routes() -> Vec<(&'static str, Policy, MethodRouter<Arc<AppState>>)> {
    let siblings = get(kv::siblings);
    let ring = get(cluster::ring);
    let replicas = get(replicas::replicas);
    let experiments = get(experiments::list).post(experiments::start).delete(experiments::stop);
    vec![
        ("/kv/", Policy::Authenticated, get(listing::list)),
        ("/batch/get", Policy::Authenticated, post(batch::get)),
        ("/changes", Policy::Authenticated, get(changes::list)),
        ("/debug/siblings/", Policy::Authenticated, siblings.clone()),
        ("/debug/siblings/{*key}", Policy::Authenticated, siblings),
        ("/health/live", Policy::Authenticated, get(admin::live)),
        ("/health/ready", Policy::Authenticated, get(admin::ready)),
        ("/health/fast", Policy::Authenticated, get(admin::fast)),
        ("/admin/health", Policy::Authenticated, get(admin::ready)),
        ("/admin/info", Policy::Authenticated, get(admin::info)),
        ("/admin/contents", Policy::Authenticated, get(contents::get).put(contents::put).patch(contents::patch)),
        ("/admin/cluster", Policy::Cluster, get(cluster::cluster)),
        ("/admin/node", Policy::Cluster, get(node_stats::get)),
        ("/admin/live", Policy::Cluster, get(overview::get)),
        ("/admin/layout", Policy::Cluster, get(cluster::layout)),
        ("/admin/copies/", Policy::FanOut, replicas.clone()),
        ("/admin/copies/{*key}", Policy::FanOut, replicas),
        ("/admin/experiments", Policy::Cluster, experiments),
        ("/admin/experiments/{job}", Policy::Cluster, post(experiments::start_job)),
        ("/admin/node/repairs", Policy::Cluster, get(repairs::local)),
        ("/admin/repairs", Policy::Cluster, get(repairs::cluster)),
        ("/admin/node/connections", Policy::Cluster, get(connections::list)),
        ("/admin/node/hotspots", Policy::Cluster, get(hotspots::local)),
        ("/admin/hotspots", Policy::Cluster, get(hotspots::cluster)),
        ("/admin/node/scrub", Policy::ClusterOrNode, get(scrub::local).post(scrub::start_local)),
        ("/admin/scrub", Policy::Cluster, get(scrub::cluster).post(scrub::start)),
        ("/admin/cluster/plan", Policy::Cluster, get(topology::plan)),
        ("/admin/cluster/leave", Policy::Cluster, post(topology::leave)),
        ("/admin/cluster/remove", Policy::Cluster, post(topology::remove)),
        ("/admin/cluster/replace", Policy::Cluster, post(topology::replace)),
        ("/admin/cluster/weight", Policy::Cluster, post(topology::weight)),
        ("/admin/cluster/zone", Policy::Cluster, post(topology::zone)),
        ("/admin/cluster/replicas", Policy::Cluster, post(topology::replicas)),
        ("/admin/cluster/commit", Policy::Cluster, post(topology::commit)),
        ("/admin/cluster/clear", Policy::Cluster, post(topology::clear)),
        ("/admin/cluster/cancel", Policy::Cluster, post(topology::cancel)),
        ("/admin/cluster/finalize-upgrade", Policy::Cluster, post(topology::finalize_upgrade)),
        ("/admin/cluster/transfers", Policy::Cluster, get(transfers::transfers)),
        ("/admin/ring/", Policy::Cluster, ring.clone()),
        ("/admin/ring/{*key}", Policy::Cluster, ring),
        ("/admin/anti-entropy/merkle-snapshot", Policy::AllKeys, get(admin::merkle_snapshot)),
        ("/admin/openapi.json", Policy::Authenticated, get(admin::openapi)),
        ("/metrics", Policy::Cluster, get(admin::metrics)),
    ]
}
