//! The client side of one wire protocol: encodes requests and decodes responses. It works on bytes, without a socket.

use std::time::Instant;

use super::workload::KEY_BYTES;

/// The number of a request in flight on its connection, below [`Plan::pipeline`](crate::driver::Plan::pipeline).
/// The slot is free again after the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot(pub u16);

/// Whether the server must respond before the first request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeState {
    /// Requests can be sent at once.
    Ready,
    /// The server must first complete the handshake, with [`Message::Ready`].
    Pending,
}

/// One request.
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
    /// Deletes a key, whatever its value.
    Delete {
        /// The key.
        key: &'a [u8; KEY_BYTES],
    },
}

/// A decoded message, and its size.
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
    /// A message that belongs to no request, such as a ping.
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

/// Why a request failed, or why its connection cannot be used any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestError {
    /// One or two words. Errors are counted by kind.
    pub kind: &'static str,
    /// The reason, for people.
    pub message: String,
    /// Whether a retry can succeed.
    pub is_retryable: bool,
}

impl RequestError {
    /// An error that a retry cannot fix.
    pub fn permanent(kind: &'static str, message: impl Into<String>) -> RequestError {
        RequestError { kind, message: message.into(), is_retryable: false }
    }

    /// An error after which a retry can succeed.
    pub fn retryable(kind: &'static str, message: impl Into<String>) -> RequestError {
        RequestError { is_retryable: true, ..RequestError::permanent(kind, message) }
    }
}

/// The client side of one connection. Responses may arrive in any order.
pub trait Codec: Clone + Send + 'static {
    /// Whether responses contain the ids of versions. A history can only be recorded with these.
    const HAS_VERSION_IDS: bool = false;

    /// Forgets the last connection, and encodes the first message of a new one.
    fn open(&mut self, out: &mut Vec<u8>) -> HandshakeState;

    /// Encodes a request that is sent at `now`.
    fn encode(&mut self, slot: Slot, request: KeyRequest<'_>, now: Instant, out: &mut Vec<u8>);

    /// Decodes the first message in `from`; `None` if it is not complete yet. Replies that the protocol requires, such
    /// as acknowledgements, are added to `out`.
    ///
    /// # Errors
    /// The connection cannot be used any more.
    fn decode<'a>(&mut self, from: &'a [u8], out: &mut Vec<u8>) -> Result<Option<Decoded<'a>>, RequestError>;

    /// The result in an encoded response, as a history records it. Only used with [`Codec::HAS_VERSION_IDS`].
    fn recorded_outcome(&self, _response: &[u8]) -> sloop_checker::Outcome {
        sloop_checker::Outcome::Unknown
    }
}
