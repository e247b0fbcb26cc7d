//! Connections between members. Each begins with a handshake (`wire::peer_handshake`).
//!
//! An exchange has its own connection, with one message in each direction. Gossip goes over TCP to members that UDP
//! does not reach. Each direction has its own connection then. Packets may be lost, as with UDP: a packet is dropped if
//! there is no connection, or no room in the queue.
//!
//! ```text
//! exchange (kind 2)    dialer    length u32, message    acceptor  length u32, answer; both close
//! gossip (kind 3)      dialer    length u16, packet (`wire::gossip`), again and again
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use sloop_protocol::codec::gossip::MAX_PACKET_BYTES;
use sloop_protocol::codec::members::{
    MAX_MESSAGE_BYTES, decode_member_request, decode_member_response, encode_member_request, encode_member_response,
};
use sloop_protocol::membership::{AdminCommand, ClusterState, CommandError, MemberRequest, MemberResponse, Plan};
use sloop_tls::Socket;
use sloop_wire::DecodeError;
use sloop_wire::handshake::ConnectionKind;
use sloop_wire::types::{ClusterId, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::handshake::{self, HandshakeError, LocalIdentity};

/// Longest time for an exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Messages of other members that may wait for the membership.
const MAX_QUEUED_MESSAGES: usize = 256;

/// Orders of operators that may wait for the membership.
const MAX_QUEUED_COMMANDS: usize = 16;

/// Something that another node has sent over TCP.
#[derive(Debug)]
pub enum MemberMessage {
    /// A message that needs an answer.
    Request {
        from: NodeId,
        request: MemberRequest,
        /// Channel for the answer. If it is dropped, the connection closes without an answer.
        responder: oneshot::Sender<MemberResponse>,
    },
    /// A gossip packet.
    Packet(Bytes),
}

/// Channel for messages of other members.
pub(crate) type MessageSender = mpsc::Sender<MemberMessage>;

pub fn message_channel() -> (MessageSender, mpsc::Receiver<MemberMessage>) {
    mpsc::channel(MAX_QUEUED_MESSAGES)
}

pub(crate) type CommandResult = Result<Box<Plan>, CommandError>;

/// An order of an operator, and the channel for its result. The result is sent when all changes are durable. The
/// channel is dropped if the node stops.
pub(crate) type PendingCommand = (AdminCommand, oneshot::Sender<CommandResult>);

/// Channel for orders of operators.
pub(crate) type CommandSender = mpsc::Sender<PendingCommand>;

pub fn command_channel() -> (CommandSender, mpsc::Receiver<PendingCommand>) {
    mpsc::channel(MAX_QUEUED_COMMANDS)
}

/// Why an exchange has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error("no connection: {0}")]
    Io(#[from] io::Error),
    #[error("no response within {} s", EXCHANGE_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Wire(#[from] DecodeError),
    #[error("another node listens there: \"{0}\"")]
    UnexpectedNode(String),
    /// The membership does not accept messages.
    #[error("the node is stopping")]
    Stopping,
}

impl ExchangeError {
    /// The cluster of the other node, if it is another one.
    pub(crate) fn foreign_cluster(&self) -> Option<ClusterId> {
        match self {
            ExchangeError::Handshake(HandshakeError::ClusterMismatch { theirs, .. }) => Some(*theirs),
            _ => None,
        }
    }
}

/// Sends a message to the node at an address, and returns its answer. `to` is the expected node, if it is known.
pub(crate) async fn exchange(
    party: &LocalIdentity,
    to: Option<NodeId>,
    address: SocketAddr,
    request: &MemberRequest,
) -> Result<MemberResponse, ExchangeError> {
    let exchange = async {
        let (mut socket, mut read) = connect(party, ConnectionKind::Membership, to, address).await?;
        let mut out = BytesMut::new();
        encode_member_request(&mut out, request);
        handshake::send(&mut socket, &out).await?;
        Ok(decode_member_response(&read_message(&mut socket, &mut read).await?)?)
    };
    timeout(EXCHANGE_TIMEOUT, exchange).await.unwrap_or(Err(ExchangeError::Timeout))
}

/// Connects to the node at an address, with a handshake. `to` is the expected node, if it is known.
async fn connect(
    party: &LocalIdentity,
    kind: ConnectionKind,
    to: Option<NodeId>,
    address: SocketAddr,
) -> Result<(Socket, BytesMut), ExchangeError> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut read = BytesMut::new();
    let (socket, welcome) = handshake::dial(socket, &mut read, (kind, None), to, party).await?;
    if to.is_some_and(|to| to != NodeId::from_name(&welcome.node)) {
        return Err(ExchangeError::UnexpectedNode(welcome.node));
    }
    Ok((socket, read))
}

/// Asks the nodes at all these addresses at the same time what they know about the cluster.
pub(super) fn query_nodes(
    party: &LocalIdentity,
    addresses: impl IntoIterator<Item = SocketAddr>,
) -> JoinSet<(SocketAddr, Result<ClusterState, ExchangeError>)> {
    let task = |address| {
        let party = party.clone();
        async move { (address, query_node(&party, address).await) }
    };
    addresses.into_iter().map(task).collect()
}

async fn query_node(party: &LocalIdentity, address: SocketAddr) -> Result<ClusterState, ExchangeError> {
    let request = MemberRequest::PushPull(Box::default());
    let MemberResponse::State(knowledge) = exchange(party, None, address, &request).await?;
    Ok(*knowledge)
}

/// Passes the message of a proven node to the membership, and sends back the answer.
pub(crate) async fn serve(
    socket: &mut Socket,
    read: &mut BytesMut,
    from: NodeId,
    messages: &MessageSender,
) -> Result<(), ExchangeError> {
    let request = decode_member_request(&read_message(socket, read).await?)?;
    let (answer, answered) = oneshot::channel();
    messages
        .try_send(MemberMessage::Request { from, request, responder: answer })
        .map_err(|_| ExchangeError::Stopping)?;
    let answer = answered.await.map_err(|_| ExchangeError::Stopping)?;
    let mut out = BytesMut::new();
    encode_member_response(&mut out, &answer);
    handshake::send(socket, &out).await?;
    Ok(socket.shutdown().await?)
}

/// Reads one message. The buffer grows only by the bytes that have arrived, up to the limit of a message.
async fn read_message(socket: &mut Socket, read: &mut BytesMut) -> Result<Bytes, ExchangeError> {
    loop {
        if let Some(head) = read.first_chunk() {
            let found = u32::from_le_bytes(*head) as usize;
            if found > MAX_MESSAGE_BYTES {
                return Err(DecodeError::TooLong { what: "message", found, max: MAX_MESSAGE_BYTES }.into());
            }
            if 4 + found <= read.len() {
                return Ok(read.split_to(4 + found).freeze().slice(4..));
            }
        }
        if socket.read_buf(read).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }
}

/// Packets that may wait for one connection.
const MAX_QUEUED_PACKETS: usize = 64;

/// Longest time for a handshake, and for sending a packet.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which a connection is replaced. A dead connection is not noticed earlier.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);

/// The connections over which a node sends gossip.
pub(crate) struct TcpGossip {
    identity: LocalIdentity,
    connections: BTreeMap<SocketAddr, mpsc::Sender<Bytes>>,
}

impl TcpGossip {
    pub(crate) fn new(party: LocalIdentity) -> TcpGossip {
        TcpGossip { identity: party, connections: BTreeMap::new() }
    }

    /// Sends a packet to the node at this address. Must be called within a runtime.
    pub(crate) fn send(&mut self, to: SocketAddr, packet: Bytes) {
        self.connections.retain(|_, packets| !packets.is_closed());
        let packets = self.connections.entry(to).or_insert_with(|| {
            let (packets, waiting) = mpsc::channel(MAX_QUEUED_PACKETS);
            let party = self.identity.clone();
            tokio::spawn(async move {
                if let Err(error) = send_packets(&party, to, waiting).await {
                    tracing::debug!(%to, %error, "gossip over TCP has failed");
                }
            });
            packets
        });
        // The packet is dropped if the channel is full.
        let _ = packets.try_send(packet);
    }
}

async fn send_packets(
    party: &LocalIdentity,
    to: SocketAddr,
    mut packets: mpsc::Receiver<Bytes>,
) -> Result<(), ExchangeError> {
    let connecting = connect(party, ConnectionKind::Gossip, None, to);
    let (mut socket, _) = timeout(SEND_TIMEOUT, connecting).await.unwrap_or(Err(ExchangeError::Timeout))?;
    let end = Instant::now() + CONNECTION_LIFETIME;
    let mut out = BytesMut::new();
    while let Ok(Some(packet)) = timeout_at(end, packets.recv()).await {
        out.clear();
        out.put_u16_le(u16::try_from(packet.len()).expect("a packet is small"));
        out.put_slice(&packet);
        timeout(SEND_TIMEOUT, handshake::send(&mut socket, &out)).await.map_err(|_| ExchangeError::Timeout)??;
    }
    Ok(())
}

/// Passes the packets of a proven node to the membership, until the connection ends.
pub(super) async fn receive_gossip(mut socket: Socket, mut read: BytesMut, messages: &MessageSender) -> io::Result<()> {
    loop {
        while let Some(packet) = take_packet(&mut read)? {
            // The packet is dropped if the channel is full.
            let _ = messages.try_send(MemberMessage::Packet(packet));
        }
        if timeout(2 * CONNECTION_LIFETIME, socket.read_buf(&mut read)).await?? == 0 {
            return Ok(());
        }
    }
}

/// Removes the next packet from the buffer; `None` if it is not complete yet.
fn take_packet(read: &mut BytesMut) -> io::Result<Option<Bytes>> {
    let Some(length) = read.first_chunk().map(|length| usize::from(u16::from_le_bytes(*length))) else {
        return Ok(None);
    };
    if MAX_PACKET_BYTES < length {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a packet of {length} bytes")));
    }
    Ok((2 + length <= read.len()).then(|| read.split_to(2 + length).freeze().slice(2..)))
}
