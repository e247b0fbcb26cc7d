//! Who sends a request, and what the request needs.
//!
//! A browser sends requests of any page to any address, also to this machine. Requests from another site have that site
//! as their `Origin`. An attacker can also point a host name at this node (DNS rebinding). The browser then considers
//! page and node the same site, but `Host` has the attacker's name.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::{fmt, mem};

use axum::body::Body;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use sloop_runtime::fair::{Limiter, Tenant};
use sloop_runtime::net::auth::{Access, NODE, Permission};
use sloop_wire::message::{Outcome, Request as KeyRequest, ServerError};
use sloop_wire::types::Key;

use super::budget::{Budget, PermitBody};
use super::{ApiError, AppState, PUBLIC_PATHS, Result, conditional};
use crate::auth_failures;
use crate::pool::Ticket;

/// A request that has passed the checks of this file, without its body.
pub(super) struct AuthorizedRequest {
    pub(super) state: Arc<AppState>,
    pub(super) requester: Requester,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
}

impl FromRequestParts<Arc<AppState>> for AuthorizedRequest {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, api: &Arc<AppState>) -> Result<AuthorizedRequest> {
        let requester = head.extensions.remove().ok_or(ServerError::Unauthorized)?;
        let (uri, headers) = (mem::take(&mut head.uri), mem::take(&mut head.headers));
        Ok(AuthorizedRequest { state: Arc::clone(api), requester, uri, headers })
    }
}

/// Who sends a request.
#[derive(Clone, Debug)]
pub(super) struct Requester {
    access: Arc<Access>,
    address: SocketAddr,
}

/// What a path needs of the requester's token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// A valid token. Requests about a key also need a right on this key: [`AppState::request`] checks it.
    Authenticated,
    /// The right `metrics`; the right `admin` if the request changes something.
    Cluster,
    /// As [`Policy::Cluster`], but other nodes need no right: they pass on the order of an administrator.
    ClusterOrNode,
    /// The right `admin`, and no limit to prefixes: the response reveals which keys exist.
    AllKeys,
}

impl Requester {
    /// Checks that the requester's token allows a request about keys.
    pub(super) fn check(&self, request: &KeyRequest) -> Result<(), ServerError> {
        self.access.check(request)
    }

    /// Checks that the requester's token may write a key. Handlers call this before they read the body.
    pub(super) fn check_write(&self, key: &Key) -> Result<(), ServerError> {
        self.access.check_write(key)
    }

    pub(super) fn tenant(&self) -> Tenant {
        self.access.tenant()
    }

    /// Returns the requester's share of a resource.
    pub(super) fn budget(&self, limiter: &Limiter) -> Budget {
        Budget::new(limiter, self.tenant())
    }

    /// Whether reports may show the requester the names of all keys that begin with these bytes.
    pub(super) fn may_see(&self, beginning: &[u8]) -> bool {
        self.access.may_see(beginning)
    }

    /// Logs an order that changes the node or the cluster, and who gave it.
    pub(super) fn audit<T>(&self, order: &str, outcome: &Result<T, impl fmt::Display>) {
        let (token, from) = (self.access.name(), self.address);
        match outcome {
            Ok(_) => tracing::info!(order, token, %from, "an operator gave an order"),
            Err(refusal) => tracing::info!(order, token, %from, %refusal, "an order of an operator was refused"),
        }
    }
}

/// Stands before everything else, so that a stranger learns nothing, not even which paths there are.
pub(super) async fn authenticate(api: &AppState, mut request: Request, next: Next) -> Response {
    let mut response = match api.identify(&request) {
        Ok(requester) => {
            requester.map(|requester| request.extensions_mut().insert(requester));
            next.run(request).await
        }
        Err(refusal) => {
            if refusal == ServerError::Unauthorized.into() && request.headers().contains_key(AUTHORIZATION) {
                auth_failures::log_and_delay(address(&request), "token").await;
            }
            refusal.into_response()
        }
    };
    // A stored value never runs as a script of the dashboard.
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Refuses a request whose token lacks the right that the path needs.
pub(super) async fn authorize(State(need): State<Policy>, request: Request, next: Next) -> Result {
    let requester = request.extensions().get::<Requester>().ok_or(ServerError::Unauthorized)?;
    let right = if request.method().is_safe() { Permission::Metrics } else { Permission::Admin };
    match need {
        Policy::Authenticated => {}
        Policy::ClusterOrNode if requester.access.name() == NODE => {}
        Policy::Cluster | Policy::ClusterOrNode => requester.access.require(right)?,
        Policy::AllKeys => {
            requester.access.require(Permission::Admin)?;
            requester.access.require_all_keys()?;
        }
    }
    Ok(next.run(request).await)
}

/// Holds a permit of `limiter` until the response has been sent.
pub(super) async fn limit_concurrency(State(limiter): State<Limiter>, request: Request, next: Next) -> Result {
    let budget = request.extensions().get::<Requester>().ok_or(ServerError::Unauthorized)?.budget(&limiter);
    let permit = budget.acquire(1).await?;
    Ok(next.run(request).await.map(|body| Body::new(PermitBody::new(body, permit))))
}

fn address(request: &Request) -> SocketAddr {
    request.extensions().get().copied().expect("the server says where a request comes from")
}

impl AppState {
    /// Finds out who sends a request; nobody has to say so for a health check. Refuses pages of other sites, and
    /// conditions that would be ignored.
    fn identify(&self, request: &Request) -> Result<Option<Requester>> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        if PUBLIC_PATHS.contains(&request.uri().path()) {
            return Ok(None);
        }
        let guard = self.node.authenticator.borrow();
        let access = guard.authenticate_http(bearer(request.headers()).unwrap_or_default(), path)?;
        if guard.is_open() {
            // No page knows a token, under whatever name it reaches the node.
            let names = self.node.hosts.iter().map(String::as_str);
            let names = names.chain([&*self.node.name]);
            check_host(header_text(request.headers(), HOST), names.clone())?;
            if request.headers().contains_key(REQUESTED_WITH) {
                // A proxy may have replaced `Host`, and hidden an attacker's name.
                let origin = header_text(request.headers(), ORIGIN);
                check_host(origin.and_then(|origin| Some(origin.split_once("://")?.1.to_owned())), names)?;
            }
        }
        check_origin(request.method(), request.headers())?;
        conditional::check_supported(request.method(), request.uri(), request.headers())?;
        let ticket: &Arc<Ticket> = request.extensions().get().expect("the server adds the connection's ticket");
        ticket.authenticate(access.tenant())?;
        Ok(Some(Requester { access, address: address(request) }))
    }

    /// Passes a request about keys to its core, if the requester's token allows it.
    pub(super) async fn request(&self, requester: &Requester, request: KeyRequest) -> Outcome {
        requester.check(&request)?;
        self.node.workers.for_tenant(requester.tenant()).request(request).await
    }
}

/// The token that a request shows.
pub(super) fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.as_bytes().split_at_checked(b"Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
}

/// Suffixes that nobody can register on the internet. Kubernetes services end in `.cluster.local`.
const PRIVATE_DOMAINS: [&str; 3] = [".localhost", ".local", ".internal"];

/// A header that the dashboard sends. A page of another origin could send it only after a CORS preflight, which nodes
/// never grant. So it proves the origin even if a proxy has replaced `Host`.
const REQUESTED_WITH: &str = "x-requested-with";

/// Refuses writes that a page of another site may have sent. Reads are safe, because without CORS the page does not see
/// the response.
fn check_origin(method: &Method, headers: &HeaderMap) -> Result<()> {
    let Some(origin) = header_text(headers, ORIGIN).filter(|_| !method.is_safe()) else { return Ok(()) };
    let host = header_text(headers, HOST).unwrap_or_default();
    match origin.split_once("://") {
        Some((_scheme, site)) if site.eq_ignore_ascii_case(&host) => Ok(()),
        Some(_) if headers.get(REQUESTED_WITH).is_some_and(|sender| sender == "sloop") => Ok(()),
        _ => Err(ApiError::CrossOrigin { origin, host }),
    }
}

/// Refuses a host name that is not one of `names` and that an attacker could own.
fn check_host<'a>(host: Option<String>, mut names: impl Iterator<Item = &'a str>) -> Result<()> {
    let Some(host) = host else { return Ok(()) };
    let authority = host.parse::<Authority>().ok();
    let name = authority.as_ref().map_or(&*host, |authority| authority.host()).trim_end_matches('.');
    let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_private =
        !name.contains('.') || PRIVATE_DOMAINS.iter().any(|domain| name.to_ascii_lowercase().ends_with(domain));
    if is_address || is_private || names.any(|own| own.eq_ignore_ascii_case(name)) {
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
    fn only_a_name_that_an_attacker_can_own_is_refused() {
        let check = |host: &str| check_host(Some(host.to_owned()), ["alder.example.com"].into_iter());
        for own in ["", "localhost:7601", "alder", "10.0.0.5", "[::1]:7601", "Alder.Example.com.", "n.x.LOCAL:1"] {
            assert_eq!(check(own), Ok(()), "{own:?}");
        }
        for other in ["example.com", "10.0.0.5.example.com:7601", "local.com", "alder@example.com", "1.2.3"] {
            assert_eq!(check(other), Err(ApiError::UnknownHost { host: other.to_owned() }));
        }
        assert_eq!(check_host(None, std::iter::empty()), Ok(()), "no browser leaves it out");
    }
}
