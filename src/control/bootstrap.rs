//! The binary port and the UDP port of a node that has no cluster yet.
//!
//! Other nodes without a cluster learn here which node this is. A cluster may also look for this node here, because it
//! is a member. Then its data directory was lost or is not mounted, and the node must not found another cluster.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use bytes::BytesMut;
use sloop_protocol::codec::gossip::{MAX_PACKET_BYTES, cluster_of, decode_packet};
use sloop_protocol::membership::{ClusterState, MemberRequest, MemberResponse};
use sloop_wire::handshake::{ConnectionKind, Handshake, Limits, MAX_HANDSHAKE_BYTES, Welcome};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::types::{ClusterId, CoreId, NodeId};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::handshake::{self, LocalIdentity, read_message};
use super::member_rpc::{self, ExchangeError, MemberMessage, MessageSender};

/// Connections that are served at the same time. Further ones are closed.
const MAX_CONNECTIONS: usize = 64;

/// Longest time for one connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after a failed accept. No file descriptor was free, and one may be free soon.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The ports of a node that has no cluster yet.
pub(crate) struct BootstrapServer {
    listener: tokio::net::TcpListener,
    udp_socket: tokio::net::UdpSocket,
    identity: LocalIdentity,
    name: String,
    /// What other nodes are told.
    cluster_state: watch::Receiver<ClusterState>,
    /// Address of the member that looks for this node.
    contacted_by: watch::Sender<Option<SocketAddr>>,
}

impl BootstrapServer {
    /// Prepares to serve these two sockets, which stay open afterwards. Must be called within a runtime.
    pub(crate) fn new(
        (listener, packets): (&TcpListener, &UdpSocket),
        (name, party): (&str, LocalIdentity),
        knowledge: watch::Receiver<ClusterState>,
        missed_by: watch::Sender<Option<SocketAddr>>,
    ) -> io::Result<BootstrapServer> {
        listener.set_nonblocking(true)?;
        packets.set_nonblocking(true)?;
        Ok(BootstrapServer {
            listener: tokio::net::TcpListener::from_std(listener.try_clone()?)?,
            udp_socket: tokio::net::UdpSocket::from_std(packets.try_clone()?)?,
            identity: party,
            name: name.to_owned(),
            cluster_state: knowledge,
            contacted_by: missed_by,
        })
    }

    /// Serves until the future is dropped.
    pub(crate) async fn serve(self) -> Infallible {
        let (messages, mut received) = member_rpc::message_channel();
        let mut connections = JoinSet::new();
        let mut packet = [0; MAX_PACKET_BYTES + 1];
        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((socket, _)) if connections.len() < MAX_CONNECTIONS => {
                        let exchange = serve(socket, self.identity.clone(), self.name.clone(), messages.clone());
                        connections.spawn(timeout(CONNECTION_TIMEOUT, exchange));
                    }
                    Ok(_one_too_many) => {}
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        sleep(ACCEPT_BACKOFF).await;
                    }
                },
                Some(_ended) = connections.join_next() => {}
                Some(received) = received.recv() => match received {
                    MemberMessage::Request { from, request, responder } => self.on_request(from, request, responder),
                    MemberMessage::Packet(bytes) => self.on_packet(&bytes),
                },
                // An error of a UDP socket belongs to a packet that was sent earlier.
                Ok(bytes) = self.udp_socket.recv(&mut packet) => self.on_packet(&packet[..bytes]),
            }
        }
    }

    fn on_request(
        &self,
        from: NodeId,
        MemberRequest::PushPull(theirs): MemberRequest,
        answer: oneshot::Sender<MemberResponse>,
    ) {
        let is_member = theirs.members.get(self.identity.node).is_some_and(|row| !row.is_removed());
        if let Some(row) = theirs.members.get(from).filter(|_| theirs.cluster.is_some() && is_member) {
            self.contacted_by.send_replace(Some(row.boot.address));
        }
        // The other node may be gone.
        let _ = answer.send(MemberResponse::State(Box::new(self.cluster_state.borrow().clone())));
    }

    fn on_packet(&self, bytes: &[u8]) {
        let packet =
            cluster_of(bytes).and_then(|cluster| decode_packet(cluster, bytes, &self.identity.secret.borrow()).ok());
        if let Some(member) = packet.and_then(|packet| packet.sender_address(self.identity.node)) {
            self.contacted_by.send_replace(Some(member));
        }
    }
}

/// Serves another node. Closes connections of clients and of other nodes' cores. Both connect again later.
async fn serve(
    mut socket: TcpStream,
    party: LocalIdentity,
    name: String,
    messages: MessageSender,
) -> Result<(), ExchangeError> {
    let mut read = BytesMut::with_capacity(MAX_HANDSHAKE_BYTES);
    let handshake = read_message(&mut socket, &mut read, Handshake::decode).await?;
    let is_served = [ConnectionKind::Membership, ConnectionKind::Gossip].contains(&handshake.kind);
    let Some(version) = party.versions.negotiate(handshake.versions).filter(|_| is_served) else { return Ok(()) };
    let welcome = Welcome {
        version,
        features: handshake.features.intersection(party.features()),
        cluster: ClusterId::NONE,
        core: CoreId(0),
        cores: 1,
        salt: 0,
        partitions: DEFAULT_PARTITIONS,
        limits: Limits { request_bytes: 0, response_bytes: 0, in_flight: 0 },
        node: name,
    };
    let (mut socket, proven) = handshake::accept(socket, &mut read, &handshake, &party, welcome, || ()).await?;
    match handshake.kind {
        ConnectionKind::Gossip => Ok(member_rpc::receive_gossip(socket, read, &messages).await?),
        _ => member_rpc::serve(&mut socket, &mut read, proven.node, &messages).await,
    }
}
