//! The client side of a wire protocol, without I/O: it encodes requests and decodes responses.

use std::fmt::Display;
use std::time::Instant;

use sloop_wire::types::CoreId;

use super::workload::KEY_BYTES;

/// Identifies an in-flight request on its connection. It is reused after the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot(pub u16);

/// Whether a new connection has to wait for the server before its first request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeState {
    /// Requests can be sent at once.
    Ready,
    /// The server must first complete the handshake, with [`Message::Ready`].
    Pending,
}

/// A request for a single key.
#[derive(Clone, Copy, Debug)]
pub enum KeyRequest<'a> {
    /// Reads a key.
    Get {
        /// The key.
        key: &'a [u8; KEY_BYTES],
    },
    /// Writes a key.
    Put {
        /// The key.
        key: &'a [u8; KEY_BYTES],
        /// The new value.
        value: &'a [u8],
        /// The causal context of an earlier read; `None` for a blind write.
        context: Option<&'a [u8]>,
    },
    /// Deletes a key unconditionally.
    Delete {
        /// The key.
        key: &'a [u8; KEY_BYTES],
    },
    /// Writes a linearizable key if it has not changed since the previous write on this connection.
    CompareAndSet {
        /// The key.
        key: &'a [u8; KEY_BYTES],
        /// The new value.
        value: &'a [u8],
    },
    /// Adds 1 to a linearizable key.
    Add {
        /// The key.
        key: &'a [u8; KEY_BYTES],
    },
}

impl<'a> KeyRequest<'a> {
    /// Returns the key.
    pub fn key(self) -> &'a [u8; KEY_BYTES] {
        let (Self::Get { key }
        | Self::Put { key, .. }
        | Self::Delete { key }
        | Self::CompareAndSet { key, .. }
        | Self::Add { key }) = self;
        key
    }
}

/// A decoded message and its encoded size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoded<'a> {
    /// Size of the encoded message in bytes.
    pub bytes: usize,
    /// The message.
    pub message: Message<'a>,
}

/// A message from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// The handshake is complete.
    Ready,
    /// A message that is not a response, such as a ping.
    Control,
    /// The response to a request.
    Response {
        /// The slot of the request.
        slot: Slot,
        /// The result of the request.
        outcome: Outcome<'a>,
    },
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The key was written or deleted.
    Written,
    /// The key has a value.
    Found {
        /// The causal context for a later write; empty if the protocol has none.
        context: &'a [u8],
    },
    /// The key has no value.
    Absent,
    /// The request failed.
    Failed(RequestError),
}

/// An error that fails a request or a whole connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestError {
    /// A short category, by which errors are counted.
    pub kind: &'static str,
    /// A human-readable description.
    pub message: String,
    /// Whether a retry can succeed.
    pub is_retryable: bool,
}

impl RequestError {
    /// The kind of error of a connection for which the server has no room.
    pub(crate) const TOO_MANY_CONNECTIONS: &str = "too many connections";

    /// Creates an error that a retry cannot fix.
    pub fn permanent(kind: &'static str, message: impl Into<String>) -> RequestError {
        RequestError { kind, message: message.into(), is_retryable: false }
    }

    /// Creates the error for a response that violates the protocol.
    pub fn malformed(reason: impl Display) -> RequestError {
        RequestError::permanent("malformed response", reason.to_string())
    }

    /// Creates an error after which a retry may succeed.
    pub fn retryable(kind: &'static str, message: impl Into<String>) -> RequestError {
        RequestError { is_retryable: true, ..RequestError::permanent(kind, message) }
    }
}

/// The protocol state of one client connection. Responses may arrive in any order.
pub trait Codec: Clone + Send + 'static {
    /// Whether responses include quorum reports, which are required to record a history.
    const HAS_QUORUM_REPORTS: bool = false;

    /// Makes new connections ask for this core of the server, if the protocol can.
    fn request_core(&mut self, _core: CoreId) {}

    /// Resets the state for a new connection, and encodes its first message.
    fn open(&mut self, out: &mut Vec<u8>) -> HandshakeState;

    /// Encodes a request that is sent at `now`.
    fn encode(&mut self, slot: Slot, request: KeyRequest<'_>, now: Instant, out: &mut Vec<u8>);

    /// Decodes the first message in `from`, or returns `None` if it is incomplete. Replies that the protocol requires,
    /// such as acknowledgements, are appended to `out`.
    ///
    /// # Errors
    /// Fails if the connection is no longer usable.
    fn decode<'a>(&mut self, from: &'a [u8], out: &mut Vec<u8>) -> Result<Option<Decoded<'a>>, RequestError>;

    /// Converts an encoded response to an outcome for the history. Called only if [`Codec::HAS_QUORUM_REPORTS`] is set.
    fn recorded_outcome(&self, _response: &[u8]) -> sloop_checker::Outcome {
        sloop_checker::Outcome::Unknown
    }
}
