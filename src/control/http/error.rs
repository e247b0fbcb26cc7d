//! Error responses: an HTTP status and a JSON body with `error`, `mayHaveWritten` and any numeric details.

use axum::http::header::{ACCEPT_ENCODING, ETAG, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use serde_json::{Value as Json, json};
use sloop_replication::membership::CommandError;
use sloop_wire::message::{Refusal, ServerError, describe_failed_write};

use super::conditional::revision_tag;
use super::fields::FieldValues;
use super::{BASE64, CONTEXT, Phase, context_header};

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ApiError {
    #[error("not found")]
    NotFound,
    #[error("not found: {advice}")]
    WrongPath { advice: &'static str },
    #[error("method not allowed: see the Allow header")]
    MethodNotAllowed,
    #[error("the body exceeds {max} bytes: the maximum value size is 10 MiB")]
    TooLarge { max: usize },
    #[error("the body was not complete after {seconds} s")]
    BodyTimeout { seconds: u64 },
    #[error("the body arrived too slowly while other requests waited for memory: send it again")]
    BodyTooSlow,
    #[error("the encoding \"{encoding}\" is not supported: send the body without it")]
    UnsupportedEncoding { encoding: String },
    #[error(
        "this form of {header} is not supported, and nothing was written. A write of a linearizable key accepts \
         If-None-Match: *, or If-Match with * or one ETag of the key"
    )]
    UnsupportedPrecondition { header: HeaderName },
    #[error("If-Match does not match the current ETag, and nothing was done: read again to get it")]
    TagMismatch,
    #[error("the key has changed since it was shown, and nothing was written")]
    KeyChanged,
    #[error("{reason}")]
    ReadOnlyKey { reason: &'static str },
    #[error("cross-origin request from {origin} to {host} rejected. A reverse proxy must forward the Host header")]
    CrossOrigin { origin: String, host: String },
    #[error("unrecognised host {host}: use the node's IP address or \"localhost\", or set a token")]
    UnknownHost { host: String },
    #[error("the node is already building a Merkle tree: try again later")]
    Busy,
    #[error("experiments are disabled on this node: use `sloop dev`, or set experiments = true")]
    ExperimentsDisabled,
    #[error("an experiment is running: wait for it to finish, or stop it")]
    ExperimentRunning,
    #[error("there is no node \"{name}\": `sloop cluster status` lists the nodes")]
    NoSuchNode { name: String },
    #[error("{}", describe_failed_write(&.error.to_string(), Some(.error), .error.may_have_written()))]
    WriteFailed { error: ServerError, is_repeatable: bool, is_settled: bool },
    #[error(
        "an earlier attempt with this operation ID may have counted, or may still count, but it was not found: repeat \
         the request with the same ID"
    )]
    EarlierAttemptUnknown,
    #[error(transparent)]
    CommandRejected(#[from] CommandError),
    #[error("{reason}")]
    DoesNotFit { reason: String },
    #[error(transparent)]
    NotReady(#[from] Phase),
    #[error(transparent)]
    Failed(#[from] ServerError),
}

impl ApiError {
    pub(super) fn malformed(reason: impl Into<String>) -> ApiError {
        ApiError::Failed(ServerError::Malformed { reason: reason.into() })
    }

    pub(super) fn status(&self) -> StatusCode {
        match self {
            ApiError::NotFound | ApiError::NoSuchNode { .. } | ApiError::CommandRejected(CommandError::NoSuchNode) => {
                StatusCode::NOT_FOUND
            }
            ApiError::CommandRejected(CommandError::Invalid { .. }) => StatusCode::BAD_REQUEST,
            ApiError::WrongPath { .. } => StatusCode::NOT_FOUND,
            ApiError::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            ApiError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            ApiError::BodyTimeout { .. } | ApiError::BodyTooSlow => StatusCode::REQUEST_TIMEOUT,
            ApiError::UnsupportedEncoding { .. } => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            ApiError::UnsupportedPrecondition { .. } => StatusCode::BAD_REQUEST,
            ApiError::TagMismatch | ApiError::KeyChanged => StatusCode::PRECONDITION_FAILED,
            ApiError::CrossOrigin { .. } | ApiError::UnknownHost { .. } | ApiError::ExperimentsDisabled => {
                StatusCode::FORBIDDEN
            }
            ApiError::Busy
            | ApiError::ExperimentRunning
            | ApiError::ReadOnlyKey { .. }
            | ApiError::CommandRejected(_)
            | ApiError::DoesNotFit { .. } => StatusCode::CONFLICT,
            ApiError::NotReady(_) => StatusCode::SERVICE_UNAVAILABLE,
            ApiError::EarlierAttemptUnknown => StatusCode::GATEWAY_TIMEOUT,
            ApiError::WriteFailed { error, is_repeatable: false, .. } if error.may_have_written() => {
                StatusCode::GATEWAY_TIMEOUT
            }
            ApiError::Failed(error) | ApiError::WriteFailed { error, .. } => status(error),
        }
    }

    fn server_error(&self) -> Option<&ServerError> {
        match self {
            ApiError::Failed(error) | ApiError::WriteFailed { error, .. } => Some(error),
            _ => None,
        }
    }

    /// Returns the limit that refused the request, if the node is overloaded.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        match self.server_error()? {
            ServerError::Overloaded { cause, .. } => *cause,
            _ => None,
        }
    }

    /// Returns whether the request is a write of a key that may have taken effect, or may still do so.
    fn may_have_written(&self) -> bool {
        match self {
            ApiError::WriteFailed { error, .. } => error.may_have_written(),
            other => *other == ApiError::EarlierAttemptUnknown,
        }
    }

    /// Returns the JSON body of the response.
    pub(super) fn body(&self) -> Json {
        let mut body = self.details();
        body["error"] = self.to_string().into();
        body["mayHaveWritten"] = self.may_have_written().into();
        if let ApiError::WriteFailed { is_settled: true, .. } = self {
            body["settled"] = true.into();
        }
        if let Some(revision) = self.server_error().and_then(ServerError::revision) {
            body["revision"] = revision.into();
        }
        body
    }

    fn details(&self) -> Json {
        let Some(error) = self.server_error() else { return json!({}) };
        match error {
            ServerError::QuorumNotMet { needed, got } | ServerError::NoMajority { needed, got } => {
                json!({"needed": needed, "got": got})
            }
            ServerError::PreconditionFailed { context, .. } => json!({"context": BASE64.encode(context)}),
            ServerError::ConditionFailed { context, fields } => {
                let mut details = fields.as_deref().map_or(json!({}), |fields| json!(FieldValues::of_found(fields)));
                details["context"] = BASE64.encode(context).into();
                details
            }
            ServerError::QuorumImpossible { requested, replication_factor } => {
                json!({"asked": requested, "copies": replication_factor})
            }
            ServerError::Overloaded { retry_after_ms, .. } => json!({"retryAfterMs": retry_after_ms}),
            ServerError::TooStale { max_staleness_ms, staleness_ms } => {
                json!({"acceptedMs": max_staleness_ms, "provenMs": staleness_ms})
            }
            ServerError::BehindContext { responded, replicas } => {
                json!({"responded": responded, "copies": replicas})
            }
            _ => json!({}),
        }
    }

    fn header(&self) -> Option<(HeaderName, HeaderValue)> {
        if let ApiError::UnsupportedEncoding { .. } = self {
            return Some((ACCEPT_ENCODING, HeaderValue::from_static("identity")));
        }
        match self.server_error()? {
            ServerError::Unauthorized => Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            ServerError::Overloaded { retry_after_ms, .. } => {
                Some((RETRY_AFTER, HeaderValue::from(retry_after_ms.div_ceil(1_000))))
            }
            ServerError::PreconditionFailed { context, .. } | ServerError::ConditionFailed { context, .. } => {
                Some((CONTEXT.clone(), context_header(context)?))
            }
            _ => None,
        }
    }
}

/// Maps an error to its status. 400: the request can never succeed. 409: it conflicts with the key's current state. 500
/// and 507: this node has a problem. 503: retry later.
fn status(error: &ServerError) -> StatusCode {
    match error {
        ServerError::Length(length) if length.what == "value" => StatusCode::PAYLOAD_TOO_LARGE,
        ServerError::Malformed { .. }
        | ServerError::Length(_)
        | ServerError::WrongKeyKind { .. }
        | ServerError::OperationAhead { .. }
        | ServerError::AlreadyExpired { .. }
        | ServerError::Context(_)
        | ServerError::InvalidCursor { .. }
        | ServerError::QuorumImpossible { .. }
        | ServerError::UnsupportedVersion { .. } => StatusCode::BAD_REQUEST,
        ServerError::Unauthorized => StatusCode::UNAUTHORIZED,
        ServerError::Forbidden { .. } => StatusCode::FORBIDDEN,
        ServerError::VersionLimit(_)
        | ServerError::OperationReused
        | ServerError::OperationTooOld { .. }
        | ServerError::NotFinalized { .. }
        | ServerError::ChangesDisabled { .. }
        | ServerError::LeaseFromFuture { .. }
        | ServerError::NotACounter { .. }
        | ServerError::EditRejected(_) => StatusCode::CONFLICT,
        ServerError::CursorExpired => StatusCode::GONE,
        ServerError::PreconditionFailed { .. } | ServerError::ConditionFailed { .. } => StatusCode::PRECONDITION_FAILED,
        ServerError::Unreadable { .. }
        | ServerError::ReplyTooLarge { .. }
        | ServerError::ResultLost
        | ServerError::Other { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        ServerError::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        ServerError::QuorumNotMet { .. }
        | ServerError::PatchNotFound { .. }
        | ServerError::TooLate { .. }
        | ServerError::TooStale { .. }
        | ServerError::BehindContext { .. }
        | ServerError::NoMajority { .. }
        | ServerError::ClocksDisagree
        | ServerError::Overloaded { .. }
        | ServerError::WalFailed { .. }
        | ServerError::ShuttingDown
        | ServerError::TooManyConnections { .. } => StatusCode::SERVICE_UNAVAILABLE,
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status(), axum::Json(self.body())).into_response();
        response.headers_mut().extend(self.header());
        if let Some(refusal) = self.refusal() {
            response.extensions_mut().insert(refusal);
        }
        let revision = self.server_error().and_then(ServerError::revision);
        response.headers_mut().extend(revision.and_then(revision_tag).map(|tag| (ETAG, tag)));
        response
    }
}
