//! Authentication, authorization, and protection against cross-site requests.
//!
//! A browser lets any page send requests to any address, including this machine (CSRF). Such requests name the other
//! site in `Origin`. An attacker can also point a host name at this node (DNS rebinding), which makes the page and the
//! node same-origin, but then `Host` contains the attacker's name.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use axum::body::Body;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use sloop_replication::pause::{MIN_STALL, STUCK_AFTER};
use sloop_runtime::frontend_thread::FrontendThread;
use sloop_runtime::net::auth::{Access, NODE, Permission};
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_runtime::worker::mailbox::HttpClient;
use sloop_wire::message::{Outcome, Refusal, Request as KeyRequest, ServerError};
use sloop_wire::types::Key;
use tokio::time::Instant;

use super::budget::{Budget, PermitBody, Resource};
use super::client_socket::ClientSocket;
use super::conditional::Preconditions;
use super::{ApiError, AppState, PUBLIC_PATHS, Result, conditional};
use crate::auth_failures;
use crate::metrics::RejectionCause;
use crate::pool::Ticket;

/// The head of a request that has been authenticated and authorized.
pub(super) struct AuthorizedRequest {
    pub(super) state: Arc<AppState>,
    pub(super) requester: Requester,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
}

impl FromRequestParts<Arc<AppState>> for AuthorizedRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<AppState>) -> Result<AuthorizedRequest> {
        let requester = parts.extensions.remove().ok_or(ServerError::Unauthorized)?;
        let uri = mem::take(&mut parts.uri);
        let headers = mem::take(&mut parts.headers);
        Ok(AuthorizedRequest { state: Arc::clone(state), requester, uri, headers })
    }
}

/// The other end of a connection.
pub(super) struct Caller {
    pub(super) address: SocketAddr,
    pub(super) socket: ClientSocket,
    pub(super) ticket: Arc<Ticket>,
}

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub(super) struct Requester {
    pub(super) access: Arc<Access>,
    address: SocketAddr,
    socket: ClientSocket,
}

/// The authorization policy of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// Requires a valid access token. [`AppState::request`] additionally checks the token's permissions for each key.
    Authenticated,
    /// Like [`Policy::Authenticated`], but with the concurrency limit of the routes that query other nodes.
    FanOut,
    /// Requires the `metrics` permission, or `admin` for a request that changes something.
    Cluster,
    /// Like [`Policy::Cluster`], but also admits other nodes, which forward an administrator's command.
    ClusterOrNode,
    /// Requires `admin` without a prefix restriction, because the response reveals which keys exist.
    AllKeys,
}

impl Requester {
    pub(super) fn client(&self) -> HttpClient {
        HttpClient { address: self.address, access: Arc::clone(&self.access), thread: FrontendThread::current() }
    }

    /// Checks that the client has not given up on a write while this node was stalled.
    pub(super) fn check_abandoned(&self, write: &KeyRequest) -> Result<(), ServerError> {
        self.socket.check(write)
    }

    /// Returns the requester's share of a resource.
    pub(super) fn budget<'a>(&'a self, resource: &'a Resource) -> Budget<'a> {
        Budget::new(resource, self.access.tenant(), &self.socket.output)
    }

    /// Writes an admin command, its sender and its outcome to the audit log.
    pub(super) fn audit<T>(&self, command: &str, outcome: &Result<T, impl fmt::Display>) {
        let token = self.access.name();
        let from = self.address;
        match outcome {
            Ok(_) => tracing::info!(command, token, %from, "admin command accepted"),
            Err(error) => tracing::info!(command, token, %from, %error, "admin command rejected"),
        }
    }
}

/// Authenticates a request, passes it to `handler`, and evaluates its preconditions. Authentication comes first, so
/// that an unauthenticated client cannot even probe for paths.
pub(super) async fn guard<F: Future<Output = Result>>(
    state: &AppState,
    caller: &Caller,
    request: Request,
    handler: impl FnOnce(Request, Option<Requester>) -> F,
) -> Response {
    let preconditions = Preconditions::of(&request);
    let mut response = match state.identify(caller, &request) {
        Ok(requester) => handler(request, requester).await.into_response(),
        Err(error) => {
            if error == ServerError::Unauthorized.into() && request.headers().contains_key(AUTHORIZATION) {
                auth_failures::log_and_delay(caller.address, "token").await;
            }
            error.into_response()
        }
    };
    // The workers have recorded the refusals with other causes.
    if response.extensions().get() == Some(&Refusal::HttpLimit) {
        state.node.workers.record_refusal(Refusal::HttpLimit);
    }
    // Prevent browsers from running a stored value as a script in the dashboard's origin.
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    preconditions.evaluate(response)
}

/// Rejects a request whose access token does not satisfy the route's policy.
pub(super) async fn authorize(State(policy): State<Policy>, request: Request, next: Next) -> Result {
    let requester = request.extensions().get::<Requester>().ok_or(ServerError::Unauthorized)?;
    let permission = if request.method().is_safe() { Permission::Metrics } else { Permission::Admin };
    match policy {
        Policy::Authenticated | Policy::FanOut => {}
        Policy::ClusterOrNode if requester.access.name() == NODE => {}
        Policy::Cluster | Policy::ClusterOrNode => requester.access.require(permission)?,
        Policy::AllKeys => {
            requester.access.require(Permission::Admin)?;
            requester.access.require_all_keys()?;
        }
    }
    Ok(next.run(request).await)
}

/// Holds a permit of `resource` until the response has been sent.
pub(super) async fn limit_concurrency(State(resource): State<Resource>, request: Request, next: Next) -> Result {
    let budget = request.extensions().get::<Requester>().ok_or(ServerError::Unauthorized)?.budget(&resource);
    let permit = budget.acquire(1).await?;
    Ok(next.run(request).await.map(|body| Body::new(PermitBody::new(body, permit))))
}

impl AppState {
    /// Authenticates a request, or returns `None` for a public health check. Also rejects cross-site requests and
    /// unsupported preconditions.
    fn identify(&self, caller: &Caller, request: &Request) -> Result<Option<Requester>> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        // A health check has no token, and must still learn that `/health` is the wrong path.
        if PUBLIC_PATHS.contains(&request.uri().path()) || request.uri().path() == "/health" {
            return Ok(None);
        }
        let authenticator = self.node.authenticator.borrow();
        let access = authenticator.authenticate_http(bearer_token(request.headers()).unwrap_or_default(), path)?;
        if authenticator.is_open() {
            // If access tokens are required, DNS rebinding is harmless, because the attacker's page has no token.
            let names = self.node.hosts.as_deref();
            check_host(header_text(request.headers(), HOST), names)?;
            if request.headers().contains_key(REQUESTED_WITH) {
                // Check `Origin` too, because a proxy may have rewritten a `Host` that contained the attacker's name.
                let origin = header_text(request.headers(), ORIGIN);
                check_host(origin.and_then(|origin| Some(origin.split_once("://")?.1.to_owned())), names)?;
            }
        }
        check_origin(request.method(), request.headers())?;
        conditional::check_supported(request.method(), request.uri(), request.headers())?;
        caller
            .ticket
            .authenticate(access.tenant())
            .inspect_err(|_| self.node.metrics.record_rejection(RejectionCause::Http))?;
        Ok(Some(Requester { access, address: caller.address, socket: caller.socket.clone() }))
    }

    /// Sends a key-value request to its shard, if the requester's access token permits it. A write is not sent if its
    /// client has given up, and that of a linearizable key is withdrawn if the client does so later.
    pub(super) async fn request(&self, requester: &Requester, mut request: KeyRequest) -> Outcome {
        requester.access.check(&request)?;
        let workers = self.node.workers.for_client(requester.client());
        if !request.is_write() {
            return workers.request(request).await;
        }
        requester.check_abandoned(&request)?;
        request.add_age(requester.socket.lock().client_status.waited());
        let is_withdrawable = request.key().is_some_and(Key::is_linearizable);
        let delay = if request.may_wait() { Duration::ZERO } else { STUCK_AFTER };
        tokio::select! {
            biased;
            outcome = write(&workers, &requester.socket, request) => outcome,
            // The write may have just been applied, so its outcome is unknown.
            () = requester.socket.hung_up_after(delay), if is_withdrawable => {
                Err(ServerError::QuorumNotMet { needed: 1, got: 0 })
            }
        }
    }
}

/// Sends a write to its shard, and again whenever that returns it after a stall, unless the client has hung up.
async fn write(workers: &WorkerHandle, socket: &ClientSocket, mut request: KeyRequest) -> Outcome {
    loop {
        let started_at = Instant::now();
        let outcome = workers.request_from(request.clone(), || socket.last_heard()).await;
        let has_stalled = matches!(outcome, Err(ServerError::Overloaded { cause: Some(Refusal::CoreStalled), .. }));
        let waited = started_at.elapsed();
        // A full mailbox has the same cause, but refuses at once.
        if !has_stalled || waited < MIN_STALL || socket.last_heard().is_some() {
            return outcome;
        }
        let time_left = request.time_left(waited)?;
        request.add_age(waited);
        if let Some(options) = request.options_mut() {
            options.timeout_ms = u32::try_from(time_left.as_millis()).unwrap_or(u32::MAX).max(1);
        }
    }
}

/// Returns the bearer token of a request.
pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.as_bytes().split_at_checked(b"Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
}

/// Suffixes that nobody can register on the internet. Kubernetes services end in `.cluster.local`.
const PRIVATE_DOMAINS: [&str; 2] = [".local", ".internal"];

/// A header that the dashboard sends. A cross-origin page could only send it after a CORS preflight, which nodes never
/// grant, so it proves that a request is same-origin even if a proxy has rewritten `Host`.
const REQUESTED_WITH: &str = "x-requested-with";

/// Rejects cross-site writes. Reads are safe, because without CORS the page cannot see the response.
fn check_origin(method: &Method, headers: &HeaderMap) -> Result<()> {
    if method.is_safe() {
        return Ok(());
    }
    let Some(origin) = header_text(headers, ORIGIN) else { return Ok(()) };
    let host = header_text(headers, HOST).unwrap_or_default();
    match origin.split_once("://") {
        Some((_scheme, site)) if site.eq_ignore_ascii_case(&host) => Ok(()),
        Some(_) if headers.get(REQUESTED_WITH).is_some_and(|sender| sender == "sloop") => Ok(()),
        _ => Err(ApiError::CrossOrigin { origin, host }),
    }
}

/// Rejects a host name that an attacker could control. `names` is `None` for a node on loopback, which must also keep
/// out the local network. That can answer for any name but `localhost`, through mDNS, LLMNR or its own name server.
fn check_host(host: Option<String>, names: Option<&[String]>) -> Result<()> {
    let Some(host) = host else { return Ok(()) };
    let authority = host.parse::<Authority>().ok();
    let name = authority.as_ref().map_or(&*host, |authority| authority.host()).trim_end_matches('.');
    let name = name.to_ascii_lowercase();
    let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if host.is_empty() || is_address || name == "localhost" || name.ends_with(".localhost") {
        return Ok(());
    }
    let is_private = !name.contains('.') || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain));
    if names.is_some_and(|names| is_private || names.iter().any(|allowed| allowed.eq_ignore_ascii_case(&name))) {
        return Ok(());
    }
    Err(ApiError::UnknownHost { host })
}

fn header_text(headers: &HeaderMap, header: HeaderName) -> Option<String> {
    headers.get(header).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_public_host_names_are_rejected() {
        let check = |host: &str| check_host(Some(host.to_owned()), Some(&["alder.example.com".to_owned()]));
        for allowed in ["", "localhost:7601", "alder", "10.0.0.5", "[::1]:7601", "Alder.Example.com.", "n.x.LOCAL:1"] {
            assert_eq!(check(allowed), Ok(()), "{allowed:?}");
        }
        for other in ["example.com", "10.0.0.5.example.com:7601", "local.com", "alder@example.com", "1.2.3"] {
            assert_eq!(check(other), Err(ApiError::UnknownHost { host: other.to_owned() }));
        }
        assert_eq!(check_host(None, None), Ok(()), "browsers always send Host");
    }

    #[test]
    fn node_on_loopback_rejects_the_names_of_the_local_network() {
        let check = |host: &str| check_host(Some(host.to_owned()), None);
        for allowed in ["localhost:7601", "LocalHost.", "sloop.localhost:1", "127.0.0.1:7601", "[::1]:7601"] {
            assert_eq!(check(allowed), Ok(()), "{allowed}");
        }
        for other in ["printer.local:7601", "wpad", "n1:7601", "nas.internal", "router.lan", "localhost.local", "null"]
        {
            assert_eq!(check(other), Err(ApiError::UnknownHost { host: other.to_owned() }));
        }
    }
}
