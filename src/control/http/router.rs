//! Passes a request to its handler.
//!
//! Requests for one key are nearly all of the traffic, so their handlers are called directly. axum, which routes the
//! rest, allocates for each layer, path parameter and extension.

use std::sync::Arc;

use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, CONNECTION, CONTENT_LENGTH};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use sloop_wire::message::ServerError;

use super::access::{self, AuthorizedRequest, Caller, Requester};
use super::{ApiError, AppState, Result, edit, kv, patch};

/// The methods of `/kv/{key}`.
const KEY_METHODS: &str = "GET,HEAD,PUT,PATCH,DELETE,POST";

/// The handlers of a node in one phase.
#[derive(Clone)]
pub struct Router {
    /// `None` unless the node serves keys.
    state: Option<Arc<AppState>>,
    /// All routes but `/kv/{key}`.
    routes: axum::Router,
    closes_connections: bool,
}

impl Router {
    pub(super) fn new(state: Option<Arc<AppState>>, routes: axum::Router) -> Router {
        Router { state, routes, closes_connections: false }
    }

    /// Adds `Connection: close` to every response, so that clients and proxies move to other nodes.
    pub fn close_connections(&mut self) {
        self.closes_connections = true;
    }

    pub(super) async fn respond(self, mut request: Request, caller: &Arc<Caller>) -> Response {
        let has_key = request.uri().path().strip_prefix("/kv/").is_some_and(|key| !key.is_empty());
        let mut response = match &self.state {
            Some(state) if has_key => {
                let is_head = request.method() == Method::HEAD;
                let handler = |request, requester| handle_key(state, request, requester);
                let mut response = access::guard(state, caller, request, handler).await;
                // hyper does not state the length of an empty body in the response to a HEAD.
                if is_head && response.body().size_hint().exact() == Some(0) {
                    response.headers_mut().entry(CONTENT_LENGTH).or_insert(HeaderValue::from_static("0"));
                }
                response
            }
            _ => {
                request.extensions_mut().insert(Arc::clone(caller));
                let Ok(response) = Box::pin(TowerToHyperService::new(self.routes).call(request)).await;
                response
            }
        };
        if self.closes_connections {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Middleware that applies [`access::guard`] to the routes of axum.
pub(super) async fn guard(State(state): State<Arc<AppState>>, mut request: Request, next: Next) -> Response {
    let caller: Arc<Caller> = request.extensions_mut().remove().expect("the router adds the caller");
    let handler = |mut request: Request, requester: Option<Requester>| async move {
        if let Some(requester) = requester {
            request.extensions_mut().insert(requester);
        }
        Ok(next.run(request).await)
    };
    access::guard(&state, &caller, request, handler).await
}

/// Handles `/kv/{key}`, whose key is the whole rest of the path.
async fn handle_key(state: &Arc<AppState>, request: Request, requester: Option<Requester>) -> Result {
    let requester = requester.ok_or(ServerError::Unauthorized)?;
    let (head, body) = request.into_parts();
    let request = AuthorizedRequest { state: Arc::clone(state), requester, uri: head.uri, headers: head.headers };
    // Every request moves a future as large as the largest that is not boxed.
    match head.method {
        Method::GET | Method::HEAD => kv::get(request, &head.method).await,
        Method::PUT => Box::pin(kv::put(request, body)).await,
        Method::PATCH => Box::pin(patch::patch(request, body)).await,
        Method::DELETE => Box::pin(kv::delete(request, body)).await,
        Method::POST => Box::pin(edit::post(request, body)).await,
        method => Ok(([(ALLOW, KEY_METHODS)], handle_other_method(method).await).into_response()),
    }
}

/// Handles `OPTIONS` and unsupported methods. The caller adds the `Allow` header.
pub(super) async fn handle_other_method(method: Method) -> Result<StatusCode> {
    if method == Method::OPTIONS { Ok(StatusCode::NO_CONTENT) } else { Err(ApiError::MethodNotAllowed) }
}
