//! Serves the binary port and the UDP port while the node has no cluster.
//!
//! Other nodes without a cluster discover this node here. An existing cluster may also contact it as a known member. In
//! that case the node's data directory was lost or is not mounted, and it must not bootstrap a second cluster.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use bytes::BytesMut;
use sloop_replication::codec::gossip::{MAX_PACKET_BYTES, cluster_of, decode_packet};
use sloop_replication::membership::ClusterState;
use sloop_wire::handshake::{ConnectionKind, Handshake, Limits, MAX_HANDSHAKE_BYTES, SUPPORTED_VERSIONS, Welcome};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::types::{ClusterId, CoreId, NodeId};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::handshake::{self, ConnectionError, LocalIdentity, read_message};
use super::listener;
use super::member_rpc::{self, EXCHANGE_TIMEOUT, MemberMessage, MessageSender};

/// Maximum number of concurrent connections. Further ones are closed.
const MAX_CONNECTIONS: usize = 64;

/// The server that a node runs until it has a cluster.
pub(crate) struct BootstrapServer {
    listener: tokio::net::TcpListener,
    udp_socket: tokio::net::UdpSocket,
    identity: LocalIdentity,
    name: String,
    /// The state that is sent to other nodes.
    cluster_state: watch::Receiver<ClusterState>,
    /// The address of a member that has contacted this node as a fellow member of its cluster.
    contacted_by: watch::Sender<Option<SocketAddr>>,
}

impl BootstrapServer {
    /// Creates a server that uses duplicates of the TCP and UDP sockets. Must be called within a Tokio runtime.
    pub(crate) fn new(
        (listener, udp_socket): (&TcpListener, &UdpSocket),
        (name, identity): (&str, LocalIdentity),
        cluster_state: watch::Receiver<ClusterState>,
        contacted_by: watch::Sender<Option<SocketAddr>>,
    ) -> io::Result<BootstrapServer> {
        listener.set_nonblocking(true)?;
        udp_socket.set_nonblocking(true)?;
        Ok(BootstrapServer {
            listener: tokio::net::TcpListener::from_std(listener.try_clone()?)?,
            udp_socket: tokio::net::UdpSocket::from_std(udp_socket.try_clone()?)?,
            identity,
            name: name.to_owned(),
            cluster_state,
            contacted_by,
        })
    }

    /// Serves until the future is dropped.
    pub(crate) async fn serve(self) -> Infallible {
        let (messages, mut received) = member_rpc::message_channel();
        let mut connections = JoinSet::new();
        let mut packet = [0; MAX_PACKET_BYTES + 1];
        loop {
            tokio::select! {
                (socket, _) = listener::accept(&self.listener) => {
                    if connections.len() < MAX_CONNECTIONS {
                        let exchange = serve(socket, self.identity.clone(), self.name.clone(), messages.clone());
                        connections.spawn(timeout(EXCHANGE_TIMEOUT, exchange));
                    }
                }
                Some(_finished) = connections.join_next() => {}
                Some(received) = received.recv() => match received {
                    MemberMessage::Request { from, request, responder } => self.on_request(from, &request, responder),
                    MemberMessage::Packet(bytes) => self.on_packet(&bytes),
                },
                // A UDP error refers to a packet that was sent earlier, so it is ignored.
                Ok(bytes) = self.udp_socket.recv(&mut packet) => self.on_packet(&packet[..bytes]),
            }
        }
    }

    fn on_request(&self, from: NodeId, remote_state: &ClusterState, responder: oneshot::Sender<Box<ClusterState>>) {
        let is_member = remote_state.members.get(self.identity.node).is_some_and(|member| !member.is_removed());
        if is_member
            && remote_state.cluster.is_some()
            && let Some(sender) = remote_state.members.get(from)
        {
            self.contacted_by.send_replace(Some(sender.boot.address));
        }
        // The other node may have disconnected.
        let _ = responder.send(Box::new(self.cluster_state.borrow().clone()));
    }

    fn on_packet(&self, bytes: &[u8]) {
        let packet =
            cluster_of(bytes).and_then(|cluster| decode_packet(cluster, bytes, &self.identity.secret.borrow()).ok());
        if let Some(member) = packet.and_then(|packet| packet.sender_address(self.identity.node)) {
            self.contacted_by.send_replace(Some(member));
        }
    }
}

/// Serves a membership or gossip connection. Client and peer connections are closed, and will be retried.
async fn serve(
    mut socket: TcpStream,
    identity: LocalIdentity,
    name: String,
    messages: MessageSender,
) -> Result<(), ConnectionError> {
    let mut buffer = BytesMut::with_capacity(MAX_HANDSHAKE_BYTES);
    let handshake = read_message(&mut socket, &mut buffer, Handshake::decode).await?;
    if !matches!(handshake.kind, ConnectionKind::Membership | ConnectionKind::Gossip) {
        return Ok(());
    }
    let Some(version) = SUPPORTED_VERSIONS.negotiate(handshake.versions) else { return Ok(()) };
    let welcome = Welcome {
        version,
        features: handshake.features.intersection(identity.features()),
        cluster: ClusterId::NONE,
        core: CoreId(0),
        cores: 1,
        salt: 0,
        partitions: DEFAULT_PARTITIONS,
        limits: Limits { request_bytes: 0, response_bytes: 0, in_flight: 0 },
        node: name,
    };
    let (mut socket, remote) =
        handshake::accept(socket, &mut buffer, &handshake, &identity, welcome, || (), |_| Ok(())).await?;
    match handshake.kind {
        ConnectionKind::Gossip => Ok(member_rpc::receive_gossip(socket, buffer, &messages).await?),
        _ => member_rpc::serve(&mut socket, &mut buffer, remote.identity.node, &messages).await,
    }
}
