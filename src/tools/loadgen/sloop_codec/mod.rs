//! The [`Codec`] for sloop's binary protocol (docs/reference/protocol.md).
//!
//! Requests are those that the bundled clients send by default: each has a deadline and the time at which it was sent,
//! and each write has an operation id. The generator neither retries nor hedges, so like the Python client it sets no
//! [`SendTime::max_delay_ms`].

mod linearizable;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use sloop_client::ring::Topology;
use sloop_wire::handshake::{ConnectionKind, Features, Handshake, SUPPORTED_VERSIONS, Token, decode_handshake_reply};
use sloop_wire::limits::{DEFAULT_TIMEOUT, MAX_TIMEOUT};
use sloop_wire::message::{
    ClientRequest, ClientResponse, Delete, Expiry, Get, Put, Reply, Request, RequestOptions, SendTime, ServerError,
    WriteMode,
};
use sloop_wire::transfer::is_progress;
use sloop_wire::types::{CoreId, Key, NodeId, OperationId, Value};
use sloop_wire::{CorrelationId, Frame, Peek, decode_response, encode_request, peek};

use self::linearizable::Writers;
use super::codec::{Codec, Decoded, HandshakeState, KeyRequest, Message, Outcome, RequestError, Slot};
use super::workload::write_digits;
use crate::driver::{self, LoadConfig, LoadHandle};
use crate::recorder::Recorder;
use crate::workload::OpGenerator;

/// The protocol state of one connection to a node. Clones share a sequence of operation ids, like the connections of a
/// client.
#[derive(Clone, Debug)]
pub struct SloopCodec {
    token: Token,
    /// The core to ask for in the handshake.
    core: Option<CoreId>,
    /// The node that has completed the handshake.
    node: Option<NodeId>,
    /// The instant from which [`SendTime::sent_at_ms`] counts.
    epoch: Instant,
    operation_ids: Option<Arc<OperationIds>>,
    writers: Writers,
    /// The options of each kind of request, without its send time.
    get: RequestOptions,
    put: RequestOptions,
    delete: RequestOptions,
    /// The buffer in which requests are encoded.
    frame: BytesMut,
    /// The latest error of a request. Under overload, most replies repeat it.
    last_error: Option<(ServerError, RequestError)>,
}

/// The options of all requests. The defaults are those of the bundled clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestConfig {
    /// The read quorum R, or 0 for the cluster's default.
    pub read_quorum: u8,
    /// The write quorum W, or 0 for the cluster's default.
    pub write_quorum: u8,
    /// How long the client waits for a response, up to [`MAX_TIMEOUT`]. The node gets nine tenths of this time.
    pub deadline: Duration,
    /// Whether each write has an operation id.
    pub operation_ids: bool,
    /// The time to live of each value, from 1 ms to 100 years; `None` if values never expire.
    pub ttl: Option<Duration>,
}

impl Default for RequestConfig {
    fn default() -> RequestConfig {
        RequestConfig { read_quorum: 0, write_quorum: 0, deadline: DEFAULT_TIMEOUT, operation_ids: true, ttl: None }
    }
}

impl SloopCodec {
    /// Creates a codec that authenticates with `token`, which may be empty.
    ///
    /// # Errors
    /// Fails if the operating system cannot provide random numbers for the operation ids.
    pub fn new(token: Token, options: RequestConfig) -> io::Result<SloopCodec> {
        let timeout_ms = (options.deadline.min(MAX_TIMEOUT).as_millis() as u32 * 9 / 10).max(1);
        let read = RequestOptions { quorum: options.read_quorum, timeout_ms, ..RequestOptions::default() };
        let write = RequestOptions { quorum: options.write_quorum, ..read };
        let expiry = options.ttl.map(|ttl| Expiry::After(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)));
        let operation_ids = if options.operation_ids { Some(Arc::new(OperationIds::new()?)) } else { None };
        Ok(SloopCodec {
            token,
            core: None,
            node: None,
            epoch: crate::now(),
            operation_ids,
            writers: Writers::new(None),
            get: read,
            put: RequestOptions { expiry, ..write },
            delete: write,
            frame: BytesMut::new(),
            last_error: None,
        })
    }

    pub(crate) fn has_token(&self) -> bool {
        !self.token.as_bytes().is_empty()
    }

    /// Starts a run, like [`driver::start`]. This method is not generic, so the event loop is compiled with the
    /// optimisation level of this crate rather than the caller's.
    ///
    /// # Errors
    /// Fails if a thread or file descriptor cannot be created.
    pub fn start(
        &self,
        config: &LoadConfig,
        generators: Vec<OpGenerator>,
        recorder: Option<&Recorder>,
    ) -> io::Result<LoadHandle> {
        driver::start(config, generators, self, recorder)
    }

    /// Returns the node at the other end, once the handshake is complete.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.node
    }

    /// Returns whether reads or writes of ordinary keys have a local quorum.
    pub(crate) fn has_local_quorum(&self, topology: &Topology) -> bool {
        let key = Key::new("ordinary").expect("the key length is valid");
        let get = Get { key: key.clone(), options: self.get, after: None };
        let delete = Delete { key, mode: WriteMode::Blind, operation: None, options: self.delete };
        topology.is_local(&Request::Get(get)) || topology.is_local(&Request::Delete(delete))
    }

    fn request(&mut self, slot: Slot, request: KeyRequest<'_>, send_time: Option<SendTime>) -> Request {
        let timed = |options| RequestOptions { send_time, ..options };
        let key = || Key::new(request.key()).expect("the key length is valid");
        let operation = || self.operation_ids.as_deref().map(OperationIds::next);
        match request {
            KeyRequest::Put { key: [b'=', ..], .. } | KeyRequest::CompareAndSet { .. } | KeyRequest::Add { .. } => {
                self.writers.request(slot, request, timed(self.put))
            }
            KeyRequest::Get { .. } => Request::Get(Get { key: key(), options: timed(self.get), after: None }),
            KeyRequest::Put { value, context, .. } => Request::Put(Put {
                key: key(),
                value: Value::new(value.to_vec()).expect("the caller has checked the length"),
                mode: context.map_or(WriteMode::Blind, |context| WriteMode::Context(Bytes::copy_from_slice(context))),
                operation: operation(),
                options: timed(self.put),
            }),
            KeyRequest::Delete { .. } => Request::Delete(Delete {
                key: key(),
                mode: WriteMode::Blind,
                operation: operation(),
                options: timed(self.delete),
            }),
        }
    }
}

impl Codec for SloopCodec {
    const HAS_QUORUM_REPORTS: bool = true;

    fn request_core(&mut self, core: CoreId) {
        self.core = Some(core);
    }

    fn open(&mut self, out: &mut Vec<u8>) -> HandshakeState {
        self.node = None;
        self.writers = Writers::new(self.operation_ids.as_deref().map(OperationIds::next_writers));
        let handshake = Handshake {
            versions: SUPPORTED_VERSIONS,
            features: Features::CLIENT,
            kind: ConnectionKind::Client,
            core: self.core,
            token: self.token.clone(),
        };
        let mut encoded = BytesMut::new();
        handshake.encode(&mut encoded);
        out.extend_from_slice(&encoded);
        HandshakeState::Pending
    }

    fn encode(&mut self, slot: Slot, request: KeyRequest<'_>, now: Instant, out: &mut Vec<u8>) {
        // The protocol lets this clock wrap around.
        let sent_at_ms = now.saturating_duration_since(self.epoch).as_millis() as u32;
        let request = self.request(slot, request, Some(SendTime { sent_at_ms, max_delay_ms: 0 }));
        self.frame.clear();
        encode_request(&mut self.frame, CorrelationId(u64::from(slot.0) + 1), &ClientRequest::Single(request))
            .expect("a key, a value and a context from a node fit in a frame");
        out.extend_from_slice(&self.frame);
    }

    fn decode<'a>(&mut self, from: &'a [u8], _out: &mut Vec<u8>) -> Result<Option<Decoded<'a>>, RequestError> {
        if self.node.is_none() {
            return match decode_handshake_reply(from).map_err(RequestError::malformed)? {
                None => Ok(None),
                Some((Ok(welcome), bytes)) => {
                    self.node = Some(NodeId::from_name(&welcome.node));
                    Ok(Some(Decoded { bytes, message: Message::Ready }))
                }
                Some((Err(error), _)) => Err(request_error(&error)),
            };
        }
        let Some((id, peek, bytes)) = peek(from).map_err(RequestError::malformed)? else { return Ok(None) };
        let outcome = match peek {
            Peek::Other { .. } if is_progress(&Frame::borrowed(&from[..bytes])) => {
                return Ok(Some(Decoded { bytes, message: Message::Control }));
            }
            Peek::Read { siblings: 0, .. } => Outcome::Absent,
            Peek::Read { context, .. } => Outcome::Found { context },
            Peek::Write | Peek::Other { .. } if self.writers.have_written() => {
                self.writers.on_written(&from[..bytes])?;
                Outcome::Written
            }
            Peek::Write => Outcome::Written,
            Peek::Error(error) if id == CorrelationId::NONE => return Err(request_error(&error)),
            Peek::Error(error) => {
                self.last_error.take_if(|(last, _)| *last != error);
                let (_, failure) = self.last_error.get_or_insert_with(|| (error.clone(), request_error(&error)));
                Outcome::Failed(failure.clone())
            }
            Peek::Other { kind } => {
                return Err(RequestError::malformed(format!("unexpected response of kind {kind:#04x}")));
            }
        };
        let unexpected = |_| RequestError::malformed(format!("unexpected response with id {}", id.0));
        let slot = Slot(u16::try_from(id.0.wrapping_sub(1)).map_err(unexpected)?);
        Ok(Some(Decoded { bytes, message: Message::Response { slot, outcome } }))
    }

    fn recorded_outcome(&self, response: &[u8]) -> sloop_checker::Outcome {
        match decode_response(Frame::borrowed(response)) {
            Ok(ClientResponse::Single(Ok(Reply::Read(found)))) => {
                let values = found.siblings.into_iter().map(|sibling| sibling.value).collect();
                sloop_checker::Outcome::Read { values, level: found.quorum.into() }
            }
            Ok(ClientResponse::Single(Ok(Reply::Write(written)))) => sloop_checker::Outcome::Written {
                level: written.quorum.into(),
                retried: written.deduplicated || written.incomplete,
            },
            Ok(ClientResponse::Single(Err(error))) if !error.may_have_written() => sloop_checker::Outcome::Rejected,
            Ok(_) | Err(_) => sloop_checker::Outcome::Unknown,
        }
    }
}

/// Generates operation ids in the format of the Rust client: 64 random bits in 16 hexadecimal digits, a dash, and a
/// hexadecimal counter.
#[derive(Debug)]
struct OperationIds {
    prefix: [u8; OPERATION_PREFIX_BYTES],
    count: AtomicU64,
    /// The first writer of the next connection, for linearizable keys.
    writer: AtomicU64,
}

const OPERATION_PREFIX_BYTES: usize = 16 + 1;

/// Maximum length of a generated operation id.
const MAX_OPERATION_ID_BYTES: usize = OPERATION_PREFIX_BYTES + 16;

impl OperationIds {
    /// Creates a generator with a random prefix. The prefix must not be derived from the seed, or nodes would mistake a
    /// second run for retries of the first.
    fn new() -> io::Result<OperationIds> {
        let failed = |error| io::Error::other(format!("no random numbers for operation ids: {error}"));
        let mut prefix = [b'-'; OPERATION_PREFIX_BYTES];
        let random = getrandom::u64().map_err(failed)?;
        write_digits::<16>(&mut prefix[..16], random);
        Ok(OperationIds { prefix, count: AtomicU64::new(0), writer: AtomicU64::new(random) })
    }

    /// Reserves a writer for each slot of a connection, and returns the first.
    fn next_writers(&self) -> u64 {
        self.writer.fetch_add(1 << u16::BITS, Ordering::Relaxed)
    }

    fn next(&self) -> OperationId {
        let mut buffer = [0; MAX_OPERATION_ID_BYTES];
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let digits = count.max(1).ilog(16) as usize + 1;
        let id = &mut buffer[..OPERATION_PREFIX_BYTES + digits];
        id[..OPERATION_PREFIX_BYTES].copy_from_slice(&self.prefix);
        write_digits::<16>(&mut id[OPERATION_PREFIX_BYTES..], count);
        OperationId::new(id).expect("the length is valid")
    }
}

fn request_error(error: &ServerError) -> RequestError {
    let kind = match error {
        ServerError::Malformed { .. } => "malformed request",
        ServerError::Length(_) => "length",
        ServerError::WrongKeyKind { .. } => "wrong kind of key",
        ServerError::OperationAhead { .. } => "operation number ahead",
        ServerError::OperationTooOld { .. } => "operation too old",
        ServerError::AlreadyExpired { .. } => "already expired",
        ServerError::Context(_) => "context",
        ServerError::VersionLimit(_) => "sibling limit",
        ServerError::OperationReused => "operation reused",
        ServerError::QuorumImpossible { .. } => "quorum impossible",
        ServerError::PreconditionFailed { .. } | ServerError::ConditionFailed { .. } => "precondition failed",
        ServerError::NoMajority { .. } => "no majority",
        ServerError::ClocksDisagree => "clocks disagree",
        ServerError::LeaseFromFuture { .. } => "lease from the future",
        ServerError::EditRejected(_) | ServerError::NotACounter { .. } => "edit rejected",
        ServerError::NotFinalized { .. } => "upgrade not finalized",
        ServerError::InvalidCursor { .. } | ServerError::CursorExpired | ServerError::ChangesDisabled { .. } => {
            "change feed"
        }
        ServerError::ResultLost => "result lost",
        ServerError::QuorumNotMet { .. } | ServerError::PatchNotFound { .. } => "quorum not met",
        ServerError::Overloaded { .. } => "overloaded",
        ServerError::DiskFull => "disk full",
        ServerError::WalFailed { .. } => "WAL failed",
        ServerError::Unreadable { .. } => "unreadable",
        ServerError::ReplyTooLarge { .. } => "reply too large",
        ServerError::ShuttingDown => "shutting down",
        ServerError::Unauthorized => "unauthorized",
        ServerError::Forbidden { .. } => "forbidden",
        ServerError::UnsupportedVersion { .. } => "version",
        ServerError::TooManyConnections { .. } => RequestError::TOO_MANY_CONNECTIONS,
        ServerError::TooLate { .. } => "too late",
        ServerError::TooStale { .. } => "too stale",
        ServerError::BehindContext { .. } => "behind context",
        ServerError::Other { .. } => "other",
    };
    RequestError {
        kind,
        message: error.to_string(),
        is_retryable: matches!(
            error,
            ServerError::Overloaded { .. }
                | ServerError::TooLate { .. }
                | ServerError::NoMajority { .. }
                | ServerError::QuorumNotMet { .. }
        ),
    }
}

#[cfg(test)]
mod tests;
