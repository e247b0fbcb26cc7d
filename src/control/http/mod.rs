//! The HTTP API (docs/HTTP.md).
//!
//! A request passes through [`server`] (connections and timeouts), `access` (tokens and their rights), a handler in
//! `kv` or `admin`, and the door to the cores. Every failure becomes a `Refusal`: a status, and `{"error": ..}` with
//! a message that says what to do.

pub mod server;
pub mod client;
mod access;
mod conditional;
mod request;
mod kv;
mod replicas;
mod admin;
mod numbers;
mod cluster;
mod dashboard;
mod experiments;
mod live;
mod moments;
mod orders;
mod transfers;
mod repairs;
mod scrub;
mod hotspots;
#[cfg(test)]
mod openapi;
mod reply;
mod refusal;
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

use self::access::Need;
use self::conditional::Preconditions;
use self::experiments::Experiments;
use self::live::LastResponses;
use self::refusal::Refusal;
use super::node::{Node, Phase};
use super::readiness::Problem;

/// Memory for incoming request bodies. Further requests wait.
const BODIES_BYTES_MAX: usize = 64 << 20;

/// Memory for responses that slow clients read. Further responses wait.
const REPLIES_BYTES_MAX: usize = 128 << 20;

/// Bodies and responses each get at most one part in this many of the node's memory.
const MEMORY_DIVISOR: usize = 8;

/// Requests about the cluster in progress, such as those of dashboards. Many of them query all other nodes.
const CLUSTER_REQUESTS_MAX: usize = 32;

/// Health checks, which need no token and reveal only one bit each.
const OPEN_PATHS: [&str; 3] = ["/admin/health", "/health/live", "/health/ready"];

/// The content type of the API's own format.
const JSON: &str = "application/json";

/// The content type of raw values.
const RAW: &str = "application/octet-stream";

/// Header with a context, in requests and responses.
static CONTEXT: HeaderName = HeaderName::from_static("x-sloop-context");

/// Header with the time at which a value expires, in milliseconds since 1970, in requests and responses.
static EXPIRES_AT: HeaderName = HeaderName::from_static("x-sloop-expires-at");

/// Larger contexts are only in JSON bodies, because clients and proxies limit the length of headers.
const CONTEXT_HEADER_BYTES_MAX: usize = 16 * 1_024;

/// Base64 with or without padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A response, or why there is none.
type Result<T = Response, E = Refusal> = std::result::Result<T, E>;

/// The API with its limits.
struct Api {
    node: Node,
    bodies: Limiter,
    replies: Limiter,
    /// Metrics are rendered one at a time, which leaves a blocking thread for other work.
    renders: Limiter,
    /// A Merkle tree can read the whole store, so only one is built at a time.
    whole_reads: Arc<Semaphore>,
    live: Mutex<LastResponses>,
    experiments: Arc<Experiments>,
}

impl Api {
    /// The cluster as this node sees it now.
    fn view(&self) -> Result<Arc<View>, Phase> {
        self.node.members.borrow().view.clone().ok_or(Phase::Connecting)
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
        .fallback(move || async move { Refusal::Unready(phase) })
        .method_not_allowed_fallback(other_method)
        .layer(from_fn(conditional::revalidate))
}

/// The complete API.
pub fn router(node: Node) -> Router {
    let bytes_max = usize::try_from(node.memory).unwrap_or(usize::MAX) / MEMORY_DIVISOR;
    let cluster_requests = Limiter::new(CLUSTER_REQUESTS_MAX);
    let api = Arc::new(Api {
        node,
        bodies: Limiter::new(BODIES_BYTES_MAX.min(bytes_max)),
        replies: Limiter::new(REPLIES_BYTES_MAX.min(bytes_max)),
        renders: Limiter::new(1),
        whole_reads: Arc::new(Semaphore::new(1)),
        live: Mutex::default(),
        experiments: Experiments::new(),
    });
    let routed = routes().into_iter().fold(Router::new(), |router, (path, need, mut methods)| {
        if need != Need::Token {
            methods = methods
                .route_layer(from_fn_with_state(cluster_requests.clone(), access::limit))
                .route_layer(from_fn_with_state(need, access::check));
        }
        router.route(path, methods)
    });
    routed
        .fallback(async || Refusal::NotFound)
        .method_not_allowed_fallback(other_method)
        .layer(from_fn_with_state(Arc::clone(&api), guard_and_revalidate))
        .with_state(api)
        .merge(dashboard::files().layer(from_fn(conditional::revalidate)))
}

/// The middleware of all API requests. It is a single layer, because each layer adds 4% to the cost of a GET.
async fn guard_and_revalidate(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response {
    let preconditions = Preconditions::of(&request);
    preconditions.evaluate(access::guarded(&api, request, next).await)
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
    if method == Method::OPTIONS { Ok(StatusCode::NO_CONTENT) } else { Err(Refusal::Method) }
}

/// A context as a header; `None` if it is too large for one.
fn context_header(context: &[u8]) -> Option<HeaderValue> {
    let text = BASE64.encode(context);
    (text.len() <= CONTEXT_HEADER_BYTES_MAX).then(|| text.try_into().expect("base64 is visible ASCII"))
}

/// All paths, and what they need. The key is everything after the prefix of a path. An empty key is refused, except
/// that `/kv/` is the list of keys.
fn routes() -> Vec<(&'static str, Need, MethodRouter<Arc<Api>>)> {
    let key = get(kv::get).put(kv::put).delete(kv::delete);
    let (siblings, ring, replicas) = (get(kv::siblings), get(cluster::ring), get(replicas::replicas));
    let experiments = get(experiments::list).post(experiments::start).delete(experiments::stop);
    vec![
        ("/kv/", Need::Token, get(kv::list)),
        ("/kv/{*key}", Need::Token, key),
        ("/debug/siblings/", Need::Token, siblings.clone()),
        ("/debug/siblings/{*key}", Need::Token, siblings),
        ("/health/live", Need::Token, get(admin::live)),
        ("/health/ready", Need::Token, get(admin::ready)),
        ("/admin/health", Need::Token, get(admin::ready)),
        ("/admin/info", Need::Token, get(admin::info)),
        ("/admin/cluster", Need::Cluster, get(cluster::cluster)),
        ("/admin/node", Need::Cluster, get(numbers::numbers)),
        ("/admin/live", Need::Cluster, get(live::live)),
        ("/admin/layout", Need::Cluster, get(cluster::layout)),
        ("/admin/copies/", Need::Cluster, replicas.clone()),
        ("/admin/copies/{*key}", Need::Cluster, replicas),
        ("/admin/experiments", Need::Cluster, experiments),
        ("/admin/experiments/{job}", Need::Cluster, post(experiments::start_job)),
        ("/admin/node/repairs", Need::Cluster, get(repairs::of_node)),
        ("/admin/repairs", Need::Cluster, get(repairs::of_all)),
        ("/admin/node/hotspots", Need::Cluster, get(hotspots::of_node)),
        ("/admin/hotspots", Need::Cluster, get(hotspots::of_all)),
        ("/admin/node/scrub", Need::ClusterOrNode, get(scrub::of_node).post(scrub::start_here)),
        ("/admin/scrub", Need::Cluster, get(scrub::of_all).post(scrub::start)),
        ("/admin/cluster/plan", Need::Cluster, get(orders::plan)),
        ("/admin/cluster/leave", Need::Cluster, post(orders::leave)),
        ("/admin/cluster/remove", Need::Cluster, post(orders::remove)),
        ("/admin/cluster/replace", Need::Cluster, post(orders::replace)),
        ("/admin/cluster/weight", Need::Cluster, post(orders::weight)),
        ("/admin/cluster/zone", Need::Cluster, post(orders::zone)),
        ("/admin/cluster/commit", Need::Cluster, post(orders::commit)),
        ("/admin/cluster/clear", Need::Cluster, post(orders::clear)),
        ("/admin/cluster/transfers", Need::Cluster, get(transfers::transfers)),
        ("/admin/ring/", Need::Cluster, ring.clone()),
        ("/admin/ring/{*key}", Need::Cluster, ring),
        ("/admin/anti-entropy/merkle-snapshot", Need::AllKeys, get(admin::merkle_snapshot)),
        ("/admin/openapi.json", Need::Token, get(admin::openapi)),
        ("/metrics", Need::Cluster, get(admin::metrics)),
    ]
}
