//! Entity tags, conditional requests and cache headers (RFC 9110, sections 8.8.3 and 13; RFC 9111).
//!
//! The entity tag of a linearizable key is its revision, which can serve as the precondition of a write. That of an
//! ordinary key is derived from its causal context, and only validates reads.

use std::convert::identity;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use http_body_util::BodyExt as _;
use sloop_wire::message::{WriteMode, context_revision};

use super::{ApiError, BASE64, Result};

/// Maximum size of a context that gets an entity tag. The tag repeats `X-Sloop-Context`, so a larger one would push the
/// response head over the 4 KiB that nginx buffers by default.
const MAX_ETAG_CONTEXT_BYTES: usize = 1_024;

/// Stands for a weak or foreign entity tag, which must never match. No key reaches this revision.
const UNMATCHED_REVISION: u64 = u64::MAX;

/// The representations of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Representation {
    /// All siblings and the context, as JSON.
    Json,
    /// The [minimal](super::minimal) JSON.
    Minimal,
    /// The bytes of the latest value.
    Raw,
}

/// Returns the entity tag of a key with this many live siblings, or `None` if the context is too large for one.
///
/// The tag includes the number of siblings because a sibling can expire without changing the context.
pub(super) fn entity_tag(context: &[u8], siblings: usize, representation: Representation) -> Option<HeaderValue> {
    if let Some(revision) = context_revision(context) {
        return revision_tag(revision);
    }
    if context.len() > MAX_ETAG_CONTEXT_BYTES {
        return None;
    }
    let context = BASE64.encode(context);
    let tag = match representation {
        Representation::Json if siblings == 1 => ["\"", &context, "\""].concat(),
        Representation::Json => format!("\"{context}.{siblings}\""),
        Representation::Minimal => format!("\"{context}.{siblings}.minimal\""),
        Representation::Raw => format!("\"{context}.{siblings}.raw\""),
    };
    Some(tag.try_into().expect("base64 is visible ASCII"))
}

/// Returns the entity tag of a linearizable key, or `None` if it has no value.
pub(super) fn revision_tag(revision: u64) -> Option<HeaderValue> {
    (revision != 0).then(|| format!("\"{revision}\"").try_into().expect("digits are visible ASCII"))
}

fn parse_revision_tag(tag: &str) -> Option<u64> {
    tag.trim_matches('"').parse().ok()
}

/// Middleware that applies [`Preconditions::evaluate`].
pub(super) async fn revalidate(request: Request, next: Next) -> Response {
    let preconditions = Preconditions::of(&request);
    preconditions.evaluate(next.run(request).await)
}

/// The entity tags in the preconditions of a request.
pub(super) struct Preconditions {
    is_read: bool,
    if_match: Option<Vec<String>>,
    if_none_match: Option<Vec<String>>,
}

impl Preconditions {
    pub(super) fn of(request: &Request) -> Preconditions {
        Preconditions {
            is_read: request.method() == Method::GET || request.method() == Method::HEAD,
            if_match: entity_tags(request.headers(), IF_MATCH),
            if_none_match: entity_tags(request.headers(), IF_NONE_MATCH),
        }
    }

    /// Evaluates the preconditions of GET and HEAD against the response, and sets `Cache-Control`.
    pub(super) fn evaluate(self, mut response: Response) -> Response {
        let Preconditions { is_read, if_match, if_none_match } = self;
        if is_read && response.status() == StatusCode::OK {
            let current = response.headers().get(ETAG);
            let matches = |tag: &str| tag == "*" || current.is_some_and(|current| current == tag);
            if if_match.is_some_and(|tags| !tags.iter().any(|tag| matches(tag))) {
                response = ApiError::TagMismatch.into_response();
            } else if if_none_match.is_some_and(|tags| tags.iter().any(|tag| matches(tag.trim_start_matches("W/")))) {
                response = not_modified(response);
            }
        }
        // Any node may change a key at any time, so a cache has to revalidate before each use. All representations of
        // a linearizable key have the same tag, so a cache could mix them up, and must not store them at all.
        let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok());
        let is_cacheable = is_read && tag.is_some_and(|tag| parse_revision_tag(tag).is_none());
        let policy = if is_cacheable { "no-cache" } else { "no-store" };
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static(policy));
        response
    }
}

fn not_modified(response: Response) -> Response {
    let (mut parts, _) = response.into_parts();
    parts.status = StatusCode::NOT_MODIFIED;
    parts.headers.remove(CONTENT_TYPE);
    // Some caches copy `Content-Length` into their stored response, whose length may differ because it includes the
    // staleness. axum omits the header only for a body of unknown size, and mapping a body hides its size.
    parts.headers.remove(CONTENT_LENGTH);
    Response::from_parts(parts, Body::new(Body::empty().map_frame(identity)))
}

/// Rejects a modifying request that has an unsupported precondition, rather than silently ignoring the precondition.
pub(super) fn check_supported(method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<()> {
    if method.is_safe() {
        return Ok(());
    }
    // `If-Match` takes precedence over a date (RFC 9110, section 13.1.4).
    if headers.contains_key(IF_UNMODIFIED_SINCE) && !headers.contains_key(IF_MATCH) {
        return Err(ApiError::UnsupportedPrecondition { header: IF_UNMODIFIED_SINCE });
    }
    match [IF_MATCH, IF_NONE_MATCH].into_iter().find(|header| headers.contains_key(header)) {
        Some(header) if !uri.path().starts_with("/kv/") => Err(ApiError::UnsupportedPrecondition { header }),
        _ => Ok(()),
    }
}

/// Returns the precondition of a write to a key, if it has one.
pub(super) fn precondition(headers: &HeaderMap) -> Result<Option<WriteMode>> {
    match (entity_tags(headers, IF_MATCH).as_deref(), entity_tags(headers, IF_NONE_MATCH).as_deref()) {
        (None, None) => Ok(None),
        (None, Some([tag])) if tag == "*" => Ok(Some(WriteMode::Absent)),
        (Some([tag]), None) if tag == "*" => Ok(Some(WriteMode::Present)),
        (Some([tag]), None) => Ok(Some(WriteMode::Revision(parse_revision_tag(tag).unwrap_or(UNMATCHED_REVISION)))),
        (_, Some(_)) => Err(ApiError::UnsupportedPrecondition { header: IF_NONE_MATCH }),
        (Some(_), None) => Err(ApiError::UnsupportedPrecondition { header: IF_MATCH }),
    }
}

/// Returns the entity tags in all headers of this name, or `None` if there is no such header.
fn entity_tags(headers: &HeaderMap, name: HeaderName) -> Option<Vec<String>> {
    let mut tags = Vec::new();
    for header in headers.get_all(name) {
        tags.extend(String::from_utf8_lossy(header.as_bytes()).split(',').map(|tag| tag.trim().to_owned()));
    }
    (!tags.is_empty()).then_some(tags)
}
