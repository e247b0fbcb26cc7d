//! Errors, and what each says about the data.

use std::fmt::Debug;
use std::time::Duration;

#[cfg(feature = "tls")]
use sloop_tls::FileError;
use sloop_wire::message::ServerError;
use sloop_wire::request::RequestTooLarge;
use sloop_wire::types::{Key, LengthError};

/// What an operation of the client returns.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The node refused the request, or could not do it. Each [`Failure`] says what happened to the data. The client
    /// itself returns this error for a key or value that is too long.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// No node could be reached, or the connection was lost. If `sent`, a write may have happened.
    #[error("{node}: {reason}")]
    Connection {
        /// The node, as the options name it.
        node: String,
        /// What went wrong.
        reason: String,
        /// Whether the request was given to the connection.
        sent: bool,
    },
    /// The file with the CA cannot be used.
    #[cfg(feature = "tls")]
    #[error(transparent)]
    Certificate(#[from] FileError),
    /// No response came before the deadline. A write may have happened, or may still happen.
    #[error("no response within {} ms", .waited.as_millis())]
    Deadline {
        /// The deadline of the operation.
        waited: Duration,
    },
    /// The batch or context does not fit into a frame. Nothing was sent.
    #[error(transparent)]
    TooLarge(#[from] RequestTooLarge),
    /// The response does not match the request. A write may have happened.
    #[error("unexpected response to {request}: {answer}")]
    Unexpected {
        /// The request.
        request: &'static str,
        /// The beginning of the response.
        answer: String,
    },
    /// A sibling of the key cannot be decoded as the requested type ([`Stored`](super::Stored)). Nothing was written.
    #[error("a value of key {key} cannot be decoded: {reason}")]
    Undecodable {
        /// The key.
        key: Key,
        /// The error of [`Stored::from_bytes`](super::Stored::from_bytes).
        reason: String,
    },
    /// The operating system has no random bytes for operation ids. Nothing was sent.
    #[error("no random bytes for operation ids: {reason}")]
    Random {
        /// The error of the operating system.
        reason: String,
    },
}

impl Error {
    /// Whether a write that failed with this error may have happened. If not, it certainly did not.
    pub fn may_have_written(&self) -> bool {
        match self {
            Error::Server(failure) => failure.may_have_written(),
            Error::Connection { sent, .. } => *sent,
            Error::Deadline { .. } | Error::Unexpected { .. } => true,
            Error::TooLarge(_) | Error::Undecodable { .. } | Error::Random { .. } => false,
            #[cfg(feature = "tls")]
            Error::Certificate(_) => false,
        }
    }

    pub(super) fn connection(node: &str, reason: impl Into<String>, sent: bool) -> Error {
        Error::Connection { node: node.to_owned(), reason: reason.into(), sent }
    }

    /// The task of the connection has ended: the connection was lost just now, or the tokio runtime was shut down.
    pub(super) fn disconnected(sent: bool) -> Error {
        Error::connection("client", "the connection is gone", sent)
    }

    pub(super) fn unexpected(request: &'static str, answer: &impl Debug) -> Error {
        let mut answer = format!("{answer:?}");
        answer.truncate(answer.floor_char_boundary(80));
        Error::Unexpected { request, answer }
    }
}

impl From<LengthError> for Error {
    fn from(error: LengthError) -> Error {
        Error::Server(error.into())
    }
}

/// Whether the node reached too few owners. A node that is cut off from the others meets no quorum; another may.
pub(super) fn is_quorum_error(failure: &ServerError) -> bool {
    matches!(
        failure,
        ServerError::QuorumNotMet { .. }
            | ServerError::PreconditionUnchecked { .. }
            | ServerError::TooStale { .. }
            | ServerError::BehindContext { .. }
    )
}
