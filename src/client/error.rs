//! Client errors, and whether a failed write may still have been applied.

use std::fmt::Debug;
use std::time::Duration;

use sloop_wire::message::ServerError;
use sloop_wire::request::RequestTooLarge;
use sloop_wire::types::{Key, LengthError};

/// The result of a client operation.
pub type Result<T> = std::result::Result<T, Error>;

/// The error of a client operation. [`Error::may_have_written`] tells whether a write may still have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The node rejected the request or failed to execute it. Each [`ServerError`] documents whether a write may have
    /// been applied. The client also returns this variant for a key or value that exceeds the size limits.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// No node was reachable, or the connection was lost. If `sent` is true, a write may have been applied.
    #[error("{node}: {reason}")]
    Connection {
        /// The address or name of the node.
        node: String,
        /// A description of the failure.
        reason: String,
        /// Whether the request may have reached the node.
        sent: bool,
    },
    /// The CA certificates cannot be loaded.
    #[error("cannot load the CA certificates: {reason}")]
    Certificate {
        /// What is wrong with them, and the path if they come from a file.
        reason: String,
    },
    /// The operation timed out. A write may have been applied, or may still be applied later.
    #[error("no response within {} ms", .waited.as_millis())]
    Deadline {
        /// The operation's timeout.
        waited: Duration,
    },
    /// The batch or context does not fit into a frame. Nothing was sent.
    #[error(transparent)]
    TooLarge(#[from] RequestTooLarge),
    /// The response does not match the request. A write may have been applied.
    #[error("unexpected response to {request}: {response}")]
    Unexpected {
        /// The kind of request.
        request: &'static str,
        /// The first 80 bytes of the response's debug representation.
        response: String,
    },
    /// [`Entry::value`](super::Entry::value) was called for a key that has several values.
    #[error("key {key} has {count} siblings: merge `Entry::siblings`, or outside an update use `Entry::latest`")]
    Siblings {
        /// The key.
        key: Key,
        /// The number of siblings.
        count: usize,
    },
    /// A sibling of the key cannot be decoded as the requested [`Mergeable`](super::Mergeable) type, or an update
    /// would replace the key's fields. Nothing was written.
    #[error("a value of key {key} cannot be decoded: {reason}")]
    Undecodable {
        /// The key.
        key: Key,
        /// The error from [`Mergeable::from_bytes`](super::Mergeable::from_bytes).
        reason: String,
    },
    /// The lease of a [`Lock`](super::Lock) ended before its release, so another client may have held the lock.
    #[error("lost the lock {key}: its lease could not be renewed in time, or another client has changed the key")]
    LockLost {
        /// The lock's key.
        key: Key,
    },
    /// The operating system's random number generator, which seeds the operation IDs, failed. Nothing was sent.
    #[error("cannot generate operation ids: {reason}")]
    Random {
        /// The operating system's error.
        reason: String,
    },
}

impl Error {
    /// Returns whether a write that failed with this error may have been applied. `false` guarantees that it was not.
    pub fn may_have_written(&self) -> bool {
        match self {
            Error::Server(error) => error.may_have_written(),
            Error::Connection { sent, .. } => *sent,
            Error::Deadline { .. } | Error::Unexpected { .. } => true,
            Error::Certificate { .. }
            | Error::TooLarge(_)
            | Error::Siblings { .. }
            | Error::Undecodable { .. }
            | Error::LockLost { .. }
            | Error::Random { .. } => false,
        }
    }

    /// Returns whether a request that failed with this error may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Connection { .. } | Error::Deadline { .. } => true,
            Error::Server(failure) => matches!(
                failure,
                ServerError::QuorumNotMet { .. }
                    | ServerError::NoMajority { .. }
                    | ServerError::Overloaded { .. }
                    | ServerError::ClocksDisagree
                    | ServerError::DiskFull
                    | ServerError::WalFailed { .. }
                    | ServerError::Unreadable { .. }
                    | ServerError::TooLate { .. }
                    | ServerError::ShuttingDown
                    | ServerError::TooManyConnections { .. }
            ),
            _ => false,
        }
    }

    pub(super) fn connection(node: &str, reason: impl Into<String>, sent: bool) -> Error {
        Error::Connection { node: node.to_owned(), reason: reason.into(), sent }
    }

    /// Creates the error for a connection whose task has ended, because it was just lost or the runtime shut down.
    pub(super) fn disconnected(sent: bool) -> Error {
        Error::connection("client", "the connection was lost", sent)
    }

    pub(super) fn unexpected(request: &'static str, response: &impl Debug) -> Error {
        let mut response = format!("{response:?}");
        response.truncate(response.floor_char_boundary(80));
        Error::Unexpected { request, response }
    }
}

impl From<LengthError> for Error {
    fn from(error: LengthError) -> Error {
        Error::Server(error.into())
    }
}
