//! Messages between a worker and the dialer, which opens outbound connections on the front-end threads.

use std::net::{SocketAddr, TcpStream};

use bytes::Bytes;
use sloop_tls::Session;
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{CoreId, NodeId};

use super::slots::Slot;

/// Asks the dialer to open both connections of a link to a worker of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialRequest {
    pub from: CoreId,
    /// Identifies this attempt, so that the worker can recognize stale results.
    pub attempt: u64,
    pub node: NodeId,
    pub address: SocketAddr,
    /// The shard map that the target node is expected to have.
    pub cores: ShardMap,
    pub core: CoreId,
    /// Number of failed attempts since the last success.
    pub failures: u32,
}

/// An outbound connection that has completed its handshake.
#[derive(Debug)]
pub struct Dialed {
    /// The socket, in blocking mode. Bytes that were read beyond the handshake are in `leftover`.
    pub socket: TcpStream,
    pub tls: Option<Box<Session>>,
    pub leftover: Bytes,
    /// The peer's limit on requests in flight on this connection.
    pub max_in_flight: u32,
    /// Counts the connection against the limit for peer connections until it is dropped.
    pub slot: Slot,
}
