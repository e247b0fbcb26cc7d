//! What a core asks of the dialer on the control thread, and what it gets.

use std::net::{SocketAddr, TcpStream};

use bytes::Bytes;
use sloop_tls::Session;
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{CoreId, NodeId};

/// A core needs a connection to a core of another node. The dialer returns a [`Dialed`], or nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialRequest {
    pub from: CoreId,
    /// The number of this core's request, so that it can recognise late results.
    pub attempt: u64,
    pub node: NodeId,
    pub address: SocketAddr,
    /// The expected cores of the target node.
    pub cores: ShardMap,
    pub core: CoreId,
    /// Failed attempts since the last success.
    pub failures: u32,
}

/// A connection to a core of another node, after its handshake.
#[derive(Debug)]
pub struct Dialed {
    /// The socket, in blocking mode. Bytes that were read from it already are in `leftover`.
    pub socket: TcpStream,
    pub tls: Option<Box<Session>>,
    pub leftover: Bytes,
    /// The largest number of requests in flight that the peer accepts.
    pub max_in_flight: u32,
    /// The version of the protocol that both nodes speak.
    pub version: u16,
}
