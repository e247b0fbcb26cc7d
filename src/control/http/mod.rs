//! The HTTP API (docs/HTTP.md).
//!
//! A request passes through [`server`] (connections and timeouts), `access` (tokens and their rights), a handler in
//! `kv` or `admin`, and the door to the cores. Every failure becomes a `AdmissionError`: a status, and `{"error": ..}` with
//! a message that says what to do.

pub mod server;
mod access;
mod conditional;
mod request;
mod kv;
mod replicas;
mod admin;
mod node_stats;
mod cluster;
mod dashboard;
mod experiments;
mod overview;
mod cluster_series;
mod topology;
mod transfers;
mod repairs;
mod scrub;
mod hotspots;
#[cfg(test)]
mod openapi;
mod response;
mod error;
mod budget;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::CONNECTION;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodRouter, get, post};
use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use sloop_protocol::ring::View;
use sloop_runtime::fair::Limiter;
use sloop_wire::types::WallTime;
use tokio::sync::{Mutex, Semaphore};

use self::access::Policy;
use self::conditional::Preconditions;
use self::error::ApiError;
use self::experiments::Experiments;
use self::overview::OverviewCache;
use super::node::{NodeContext, Phase};
use super::readiness::Problem;

/// Memory for incoming request bodies. Further requests wait.
const MAX_REQUEST_MEMORY: usize = 64 << 20;

/// Memory for responses that slow clients read. Further responses wait.
const MAX_RESPONSE_MEMORY: usize = 128 << 20;

/// Bodies and responses each get at most one part in this many of the node's memory.
const MEMORY_DIVISOR: usize = 8;

/// Requests about the cluster in progress, such as those of dashboards. Many of them query all other nodes.
const MAX_CLUSTER_REQUESTS: usize = 32;

/// Health checks, which need no token and reveal only one bit each.
const PUBLIC_PATHS: [&str; 3] = ["/admin/health", "/health/live", "/health/ready"];

/// The content type of the API's own format.
const JSON: &str = "application/json";

/// The content type of raw values.
const RAW: &str = "application/octet-stream";

/// Header with a context, in requests and responses.
static CONTEXT: HeaderName = HeaderName::from_static("x-sloop-context");

/// Header with the time at which a value expires, in milliseconds since 1970, in requests and responses.
static EXPIRES_AT: HeaderName = HeaderName::from_static("x-sloop-expires-at");

/// Larger contexts are only in JSON bodies, because clients and proxies limit the length of headers.
const MAX_CONTEXT_HEADER_BYTES: usize = 16 * 1_024;

/// Base64 with or without padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A response, or why there is none.
type Result<T = Response, E = ApiError> = std::result::Result<T, E>;

/// The API with its limits.
struct AppState {
    node: NodeContext,
    request_memory: Limiter,
    response_memory: Limiter,
    /// Metrics are rendered one at a time, which leaves a blocking thread for other work.
    metrics_renders: Limiter,
    /// A Merkle tree can read the whole store, so only one is built at a time.
    merkle_builds: Arc<Semaphore>,
    overview: Mutex<OverviewCache>,
    experiments: Arc<Experiments>,
}

impl AppState {
    /// The cluster as this node sees it now.
    fn view(&self) -> Result<Arc<View>, Phase> {
        self.node.snapshot.borrow().view.clone().ok_or(Phase::Connecting)
    }

    /// Returns the time by which values expire: the cluster's if this node knows it, and otherwise its own.
    fn cluster_time(&self) -> WallTime {
        let now = self.node.clock.now();
        let zero_ms = self.view().ok().and_then(|view| view.clock.offset_ms);
        zero_ms.map_or(now.wall, |zero_ms| WallTime(now.instant.0 / 1_000).offset_by(zero_ms))
    }
}

/// The API of a node that does not serve: it answers health checks, and says why it is not ready.
pub fn unready(phase: Phase) -> Router {
    let ready = get(move || async move { admin::health(&[Problem::Phase(phase)]) });
    Router::new()
        .route("/health/live", get(async || admin::health(&[])))
        .route("/health/ready", ready.clone())
        .route("/admin/health", ready)
        .merge(dashboard::files())
        .fallback(move || async move { ApiError::NotReady(phase) })
        .method_not_allowed_fallback(other_method)
        .layer(from_fn(conditional::revalidate))
}

/// The complete API.
pub fn router(node: NodeContext) -> Router {
    let bytes_max = usize::try_from(node.memory).unwrap_or(usize::MAX) / MEMORY_DIVISOR;
    let cluster_requests = Limiter::new(MAX_CLUSTER_REQUESTS);
    let api = Arc::new(AppState {
        node,
        request_memory: Limiter::new(MAX_REQUEST_MEMORY.min(bytes_max)),
        response_memory: Limiter::new(MAX_RESPONSE_MEMORY.min(bytes_max)),
        metrics_renders: Limiter::new(1),
        merkle_builds: Arc::new(Semaphore::new(1)),
        overview: Mutex::default(),
        experiments: Experiments::new(),
    });
    let routed = routes().into_iter().fold(Router::new(), |router, (path, need, mut methods)| {
        if need != Policy::Authenticated {
            methods = methods
                .route_layer(from_fn_with_state(cluster_requests.clone(), access::limit_concurrency))
                .route_layer(from_fn_with_state(need, access::authorize));
        }
        router.route(path, methods)
    });
    routed
        .fallback(async || ApiError::NotFound)
        .method_not_allowed_fallback(other_method)
        .layer(from_fn_with_state(Arc::clone(&api), authenticate_and_revalidate))
        .with_state(api)
        .merge(dashboard::files().layer(from_fn(conditional::revalidate)))
}

/// The middleware of all API requests. It is a single layer, because each layer adds 4% to the cost of a GET.
async fn authenticate_and_revalidate(State(api): State<Arc<AppState>>, request: Request, next: Next) -> Response {
    let preconditions = Preconditions::of(&request);
    preconditions.evaluate(access::authenticate(&api, request, next).await)
}

/// Makes every response of an API close its connection, so that clients and proxies move to other nodes.
pub fn draining(router: Router) -> Router {
    router.layer(from_fn(|request: Request, next: Next| async move {
        let mut response = next.run(request).await;
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        response
    }))
}

/// The response has an `Allow` header already.
async fn other_method(method: Method) -> Result<StatusCode> {
    if method == Method::OPTIONS { Ok(StatusCode::NO_CONTENT) } else { Err(ApiError::MethodNotAllowed) }
}

/// A context as a header; `None` if it is too large for one.
fn context_header(context: &[u8]) -> Option<HeaderValue> {
    let text = BASE64.encode(context);
    (text.len() <= MAX_CONTEXT_HEADER_BYTES).then(|| text.try_into().expect("base64 is visible ASCII"))
}

/// All paths, and what they need. The key is everything after the prefix of a path. An empty key is refused, except
/// that `/kv/` is the list of keys.
fn routes() -> Vec<(&'static str, Policy, MethodRouter<Arc<AppState>>)> {
    let key = get(kv::get).put(kv::put).delete(kv::delete);
    let (siblings, ring, replicas) = (get(kv::siblings), get(cluster::ring), get(replicas::replicas));
    let experiments = get(experiments::list).post(experiments::start).delete(experiments::stop);
    vec![
        ("/kv/", Policy::Authenticated, get(kv::list)),
        ("/kv/{*key}", Policy::Authenticated, key),
        ("/debug/siblings/", Policy::Authenticated, siblings.clone()),
        ("/debug/siblings/{*key}", Policy::Authenticated, siblings),
        ("/health/live", Policy::Authenticated, get(admin::live)),
        ("/health/ready", Policy::Authenticated, get(admin::ready)),
        ("/admin/health", Policy::Authenticated, get(admin::ready)),
        ("/admin/info", Policy::Authenticated, get(admin::info)),
        ("/admin/cluster", Policy::Cluster, get(cluster::cluster)),
        ("/admin/node", Policy::Cluster, get(node_stats::get)),
        ("/admin/live", Policy::Cluster, get(overview::get)),
        ("/admin/layout", Policy::Cluster, get(cluster::layout)),
        ("/admin/copies/", Policy::Cluster, replicas.clone()),
        ("/admin/copies/{*key}", Policy::Cluster, replicas),
        ("/admin/experiments", Policy::Cluster, experiments),
        ("/admin/experiments/{job}", Policy::Cluster, post(experiments::start_job)),
        ("/admin/node/repairs", Policy::Cluster, get(repairs::local)),
        ("/admin/repairs", Policy::Cluster, get(repairs::cluster)),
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
        ("/admin/cluster/commit", Policy::Cluster, post(topology::commit)),
        ("/admin/cluster/clear", Policy::Cluster, post(topology::clear)),
        ("/admin/cluster/transfers", Policy::Cluster, get(transfers::transfers)),
        ("/admin/ring/", Policy::Cluster, ring.clone()),
        ("/admin/ring/{*key}", Policy::Cluster, ring),
        ("/admin/anti-entropy/merkle-snapshot", Policy::AllKeys, get(admin::merkle_snapshot)),
        ("/admin/openapi.json", Policy::Authenticated, get(admin::openapi)),
        ("/metrics", Policy::Cluster, get(admin::metrics)),
    ]
}
