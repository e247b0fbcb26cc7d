//! Membership traffic over TCP. Each connection starts with the node-to-node handshake.
//!
//! A push-pull exchange uses its own connection, with one request and one response. Gossip falls back to TCP for
//! members that UDP cannot reach, with one connection per direction. As with UDP, packets may be lost: they are dropped
//! if the connection fails or its queue is full.
//!
//! ```text
//! exchange (kind 2)    dialer    length u32, request    acceptor  length u32, response; both close
//! gossip (kind 3)      dialer    length u16, packet; repeated
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use sloop_replication::codec::gossip::MAX_PACKET_BYTES;
use sloop_replication::codec::members::{MAX_MESSAGE_BYTES, decode_cluster_state, encode_cluster_state};
use sloop_replication::membership::{AdminCommand, ClusterState, CommandError, Plan};
use sloop_tls::Socket;
use sloop_wire::DecodeError;
use sloop_wire::handshake::ConnectionKind;
use sloop_wire::timeouts::MAX_RTT;
use sloop_wire::types::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::handshake::{self, ConnectionError, LocalIdentity, with_timeout};

/// Timeout for an exchange, including the handshake. It takes five round trips with TLS, and a node that is joining
/// has not measured them yet.
pub(super) const EXCHANGE_TIMEOUT: Duration = MAX_RTT.saturating_mul(5);

/// Capacity of the gossip task's queue of messages from other members.
const MAX_QUEUED_MESSAGES: usize = 256;

/// Capacity of the gossip task's queue of admin commands.
const MAX_QUEUED_COMMANDS: usize = 16;

/// A message that another node sent over TCP.
#[derive(Debug)]
pub enum MemberMessage {
    /// A request that expects a response.
    Request {
        from: NodeId,
        request: Box<ClusterState>,
        /// The channel for the response. Dropping it closes the connection without responding.
        responder: oneshot::Sender<Box<ClusterState>>,
    },
    /// A gossip packet.
    Packet(Bytes),
}

/// Sends messages from other members to the gossip task.
pub(crate) type MessageSender = mpsc::Sender<MemberMessage>;

pub fn message_channel() -> (MessageSender, mpsc::Receiver<MemberMessage>) {
    mpsc::channel(MAX_QUEUED_MESSAGES)
}

pub(crate) type CommandResult = Result<Box<Plan>, CommandError>;

/// An admin command and the channel for its result. The result is sent once the changes are durable; if the node shuts
/// down first, the channel is dropped.
pub(crate) type PendingCommand = (AdminCommand, oneshot::Sender<CommandResult>);

/// Sends admin commands to the gossip task.
pub(crate) type CommandSender = mpsc::Sender<PendingCommand>;

pub fn command_channel() -> (CommandSender, mpsc::Receiver<PendingCommand>) {
    mpsc::channel(MAX_QUEUED_COMMANDS)
}

/// Sends a request to the node at `address`, and returns its response. `to` is the expected node, if known.
pub(crate) async fn exchange(
    identity: &LocalIdentity,
    to: Option<NodeId>,
    address: SocketAddr,
    request: &ClusterState,
) -> Result<Box<ClusterState>, ConnectionError> {
    let exchange = async {
        let (mut socket, mut buffer) = connect(identity, ConnectionKind::Membership, to, address).await?;
        let mut out = BytesMut::new();
        encode_cluster_state(&mut out, request);
        handshake::send(&mut socket, &out).await?;
        Ok(decode_cluster_state(&read_message(&mut socket, &mut buffer).await?)?)
    };
    with_timeout::<_, ConnectionError>(EXCHANGE_TIMEOUT, exchange).await
}

/// Connects to the node at `address` and runs the handshake. `to` is the expected node, if known.
async fn connect(
    identity: &LocalIdentity,
    kind: ConnectionKind,
    to: Option<NodeId>,
    address: SocketAddr,
) -> Result<(Socket, BytesMut), ConnectionError> {
    let socket = TcpStream::connect(address).await?;
    let mut buffer = BytesMut::new();
    let (socket, _) = handshake::dial(socket, &mut buffer, (kind, None), to, identity).await?;
    Ok((socket, buffer))
}

/// Requests the cluster state from all these addresses concurrently.
pub(super) fn query_nodes(
    identity: &LocalIdentity,
    addresses: impl IntoIterator<Item = SocketAddr>,
) -> JoinSet<(SocketAddr, Result<ClusterState, ConnectionError>)> {
    let task = |address| {
        let identity = identity.clone();
        async move { (address, exchange(&identity, None, address, &ClusterState::default()).await.map(|state| *state)) }
    };
    addresses.into_iter().map(task).collect()
}

/// Passes an authenticated node's request to the gossip task, and sends back the response.
pub(crate) async fn serve(
    socket: &mut Socket,
    buffer: &mut BytesMut,
    from: NodeId,
    messages: &MessageSender,
) -> Result<(), ConnectionError> {
    let request = decode_cluster_state(&read_message(socket, buffer).await?)?;
    let (responder, receiver) = oneshot::channel();
    messages.try_send(MemberMessage::Request { from, request, responder }).map_err(|_| ConnectionError::Stopping)?;
    let response = receiver.await.map_err(|_| ConnectionError::Stopping)?;
    let mut out = BytesMut::new();
    encode_cluster_state(&mut out, &response);
    handshake::send(socket, &out).await?;
    Ok(socket.shutdown().await?)
}

/// Reads one length-prefixed message. The buffer grows only as bytes arrive, so a large prefix allocates nothing.
async fn read_message(socket: &mut Socket, buffer: &mut BytesMut) -> Result<Bytes, ConnectionError> {
    loop {
        if let Some(prefix) = buffer.first_chunk() {
            let found = u32::from_le_bytes(*prefix) as usize;
            if found > MAX_MESSAGE_BYTES {
                return Err(DecodeError::TooLong { what: "message", found, max: MAX_MESSAGE_BYTES }.into());
            }
            if buffer.len() >= 4 + found {
                return Ok(buffer.split_to(4 + found).freeze().slice(4..));
            }
        }
        if socket.read_buf(buffer).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }
}

/// Capacity of each connection's send queue.
const MAX_QUEUED_PACKETS: usize = 64;

/// Timeout for the handshake, and for sending each packet.
const SEND_TIMEOUT: Duration = MAX_RTT.saturating_mul(4);

/// Connections are replaced after this time, which bounds how long a dead one goes unnoticed.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);

/// The outbound connections for gossip over TCP.
pub(crate) struct TcpGossip {
    identity: LocalIdentity,
    connections: BTreeMap<SocketAddr, mpsc::Sender<Bytes>>,
}

impl TcpGossip {
    pub(crate) fn new(identity: LocalIdentity) -> TcpGossip {
        TcpGossip { identity, connections: BTreeMap::new() }
    }

    /// Queues a packet for `to`, and connects if necessary. Must be called within a Tokio runtime.
    pub(crate) fn send(&mut self, to: SocketAddr, packet: Bytes) {
        self.connections.retain(|_, packets| !packets.is_closed());
        let packets = self.connections.entry(to).or_insert_with(|| {
            let (packets, receiver) = mpsc::channel(MAX_QUEUED_PACKETS);
            let identity = self.identity.clone();
            tokio::spawn(async move {
                if let Err(error) = send_packets(&identity, to, receiver).await {
                    tracing::debug!(%to, %error, "gossip over TCP failed");
                }
            });
            packets
        });
        // The packet is dropped if the channel is full.
        let _ = packets.try_send(packet);
    }
}

async fn send_packets(
    identity: &LocalIdentity,
    to: SocketAddr,
    mut packets: mpsc::Receiver<Bytes>,
) -> Result<(), ConnectionError> {
    let (mut socket, _) = with_timeout(SEND_TIMEOUT, connect(identity, ConnectionKind::Gossip, None, to)).await?;
    let deadline = Instant::now() + CONNECTION_LIFETIME;
    let mut out = BytesMut::new();
    while let Ok(Some(packet)) = timeout_at(deadline, packets.recv()).await {
        out.clear();
        out.put_u16_le(u16::try_from(packet.len()).expect("a packet is small"));
        out.put_slice(&packet);
        with_timeout(SEND_TIMEOUT, handshake::send(&mut socket, &out)).await?;
    }
    Ok(())
}

/// Passes an authenticated node's packets to the gossip task until the connection closes.
pub(super) async fn receive_gossip(
    mut socket: Socket,
    mut buffer: BytesMut,
    messages: &MessageSender,
) -> io::Result<()> {
    // Otherwise, packets would wait for the front-end thread that accepted the connection.
    socket.move_to_current_runtime()?;
    loop {
        while let Some(packet) = take_packet(&mut buffer)? {
            // The packet is dropped if the channel is full.
            let _ = messages.try_send(MemberMessage::Packet(packet));
        }
        if timeout(2 * CONNECTION_LIFETIME, socket.read_buf(&mut buffer)).await?? == 0 {
            return Ok(());
        }
    }
}

/// Removes the next packet from the buffer. Returns `None` if it is incomplete.
fn take_packet(buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    let Some(length) = buffer.first_chunk().map(|length| usize::from(u16::from_le_bytes(*length))) else {
        return Ok(None);
    };
    if length > MAX_PACKET_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a packet of {length} bytes")));
    }
    if buffer.len() < 2 + length {
        return Ok(None);
    }
    Ok(Some(buffer.split_to(2 + length).freeze().slice(2..)))
}
