//! The protocols of inbound connections: their state, their limits, and the requests that they yield.

use std::net::SocketAddr;
use std::time::Duration;

use sloop_replication::codec::peer::{MAX_PEER_FRAME_BYTES, PeerEnvelope, Probe};
use sloop_resp::{Attempt, MAX_STEPS};
use sloop_wire::frame::{CorrelationId, MAX_REQUEST_FRAME_BYTES};
use sloop_wire::handshake::Features;
use sloop_wire::message::{ClientRequest, ServerError};
use sloop_wire::types::{Instant, Key};

use super::binary::{Binary, RequestTag};
use super::peer::Peer;
use super::{Caller, OVERLOADED_WRITE_TIMEOUT, PEER_STALL_TIMEOUT};
use crate::net::redis::Redis;
use crate::net::{MAX_CLIENT_REQUESTS, MAX_PEER_REQUESTS};

/// The protocol that a connection speaks, with its state.
#[derive(Debug)]
pub enum Protocol {
    Binary(Binary),
    Redis(Box<Redis>),
    Peer(Peer),
}

/// The limits of one connection.
#[derive(Debug)]
pub(super) struct Limits {
    pub(super) frame_bytes: usize,
    /// The worker stops reading at this many requests in flight, or above this many bytes of unsent responses.
    pub(super) requests: usize,
    pub(super) unsent_bytes: usize,
    /// How much input is still buffered while the responses are not being read.
    pub(super) read_ahead_bytes: usize,
    /// Timeout for making progress reading the responses while the response memory is full.
    pub(super) overloaded_write_timeout: Duration,
}

const BINARY_LIMITS: Limits = Limits {
    frame_bytes: MAX_REQUEST_FRAME_BYTES,
    requests: MAX_CLIENT_REQUESTS,
    unsent_bytes: 1024 * 1024,
    read_ahead_bytes: 0,
    overloaded_write_timeout: OVERLOADED_WRITE_TIMEOUT,
};

/// Many Redis libraries write a whole pipeline before they read, and would deadlock without read-ahead.
const REDIS_LIMITS: Limits = Limits { requests: MAX_STEPS, read_ahead_bytes: MAX_REQUEST_FRAME_BYTES, ..BINARY_LIMITS };

/// Peers read promptly, but one connection carries the responses for all of their clients.
const PEER_LIMITS: Limits = Limits {
    frame_bytes: MAX_PEER_FRAME_BYTES,
    requests: MAX_PEER_REQUESTS,
    unsent_bytes: 8 * 1024 * 1024,
    read_ahead_bytes: 0,
    overloaded_write_timeout: PEER_STALL_TIMEOUT,
};

/// The result of polling a connection for its next request. A request takes 200 bytes and is moved often, so it is
/// boxed.
#[derive(Debug)]
pub enum Polled {
    Request(Box<ReceivedRequest>),
    /// A frame is not a valid request. Later frames can still be read.
    Malformed(CorrelationId, Box<ServerError>),
    /// The protocol has done some work that needs no request.
    Continue,
    NeedsInput,
    /// Earlier requests must complete first.
    Blocked,
}

/// A request that has arrived on a connection.
#[derive(Debug)]
pub enum ReceivedRequest {
    Binary(RequestTag, ClientRequest),
    Redis(Attempt),
    Peer(CorrelationId, PeerEnvelope),
    /// A peer is testing its link.
    Probe(CorrelationId, Probe),
}

impl ReceivedRequest {
    /// Returns the key of a single-key request.
    pub fn key(&self) -> Option<&Key> {
        match self {
            ReceivedRequest::Binary(_, ClientRequest::Single(request))
            | ReceivedRequest::Redis(Attempt { request, .. }) => request.key(),
            ReceivedRequest::Peer(_, envelope) => envelope.request.key(),
            ReceivedRequest::Binary(..) | ReceivedRequest::Probe(..) => None,
        }
    }
}

impl Protocol {
    pub(super) fn new(caller: Caller, features: Features, connection_id: u64, address: SocketAddr) -> Protocol {
        match caller {
            Caller::Client(token) => Protocol::Binary(Binary::new(token, features)),
            Caller::Redis(token) => Protocol::Redis(Box::new(Redis::new(connection_id, address, token))),
            Caller::Peer(identity) => Protocol::Peer(Peer::new(identity)),
        }
    }

    /// Returns the name that logs and reports use.
    #[inline]
    pub fn name(&self) -> &'static str {
        match self {
            Protocol::Binary(_) => "binary",
            Protocol::Redis(_) => "redis",
            Protocol::Peer(_) => "peer",
        }
    }

    pub(super) fn limits(&self) -> &'static Limits {
        match self {
            Protocol::Binary(_) => &BINARY_LIMITS,
            Protocol::Redis(_) => &REDIS_LIMITS,
            Protocol::Peer(_) => &PEER_LIMITS,
        }
    }

    /// Returns the bytes of decoded input that the protocol holds without a reservation.
    pub(super) fn queued_bytes(&self) -> usize {
        if let Protocol::Redis(redis) = self { redis.session.borrow().queued_bytes() } else { 0 }
    }

    /// Returns whether the protocol has no unfinished work of its own.
    pub(super) fn is_idle(&self) -> bool {
        !matches!(self, Protocol::Redis(redis) if !redis.session.borrow().is_idle())
    }

    /// Returns whether the protocol will yield a request later, even if no more input arrives.
    pub fn has_waiting(&self) -> bool {
        matches!(self, Protocol::Redis(redis) if redis.session.borrow().has_waiting())
    }

    /// Frees unused memory. Returns true if that includes input that is charged to the tenant.
    pub fn sweep(&self, now: Instant) -> bool {
        matches!(self, Protocol::Redis(redis) if redis.sweep(now))
    }
}
