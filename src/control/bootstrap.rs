//! The binary port and the UDP port of a node that has no cluster yet.
//!
//! Other nodes without a cluster learn here which node this is. A cluster may also look for this node here, because it
//! is a member. Then its data directory was lost or is not mounted, and the node must not found another cluster.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use bytes::BytesMut;
use sloop_protocol::codec::gossip::{PACKET_BYTES_MAX, cluster_of, decode_packet};
use sloop_protocol::membership::{Answer, Knowledge, MemberRequest};
use sloop_wire::handshake::{ConnectionKind, Handshake, Limits, MAX_HANDSHAKE_BYTES, Welcome};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::types::{ClusterId, CoreId, NodeId};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::handshake::{self, Party, read_message};
use super::members::{self, ExchangeError, Messages, Received};

/// Connections that are served at the same time. Further ones are closed.
const MAX_CONNECTIONS: usize = 64;

/// Longest time for one connection.
const CONNECTION_MAX: Duration = Duration::from_secs(5);

/// Pause after a failed accept. No file descriptor was free, and one may be free soon.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The ports of a node that has no cluster yet.
pub(crate) struct Bootstrap {
    listener: tokio::net::TcpListener,
    packets: tokio::net::UdpSocket,
    party: Party,
    name: String,
    /// What other nodes are told.
    knowledge: watch::Receiver<Knowledge>,
    /// Address of the member that looks for this node.
    missed_by: watch::Sender<Option<SocketAddr>>,
}

impl Bootstrap {
    /// Prepares to serve these two sockets, which stay open afterwards. Must be called within a runtime.
    pub(crate) fn new(
        (listener, packets): (&TcpListener, &UdpSocket),
        (name, party): (&str, Party),
        knowledge: watch::Receiver<Knowledge>,
        missed_by: watch::Sender<Option<SocketAddr>>,
    ) -> io::Result<Bootstrap> {
        listener.set_nonblocking(true)?;
        packets.set_nonblocking(true)?;
        Ok(Bootstrap {
            listener: tokio::net::TcpListener::from_std(listener.try_clone()?)?,
            packets: tokio::net::UdpSocket::from_std(packets.try_clone()?)?,
            party,
            name: name.to_owned(),
            knowledge,
            missed_by,
        })
    }

    /// Serves until the future is dropped.
    pub(crate) async fn serve(self) -> Infallible {
        let (messages, mut received) = members::messages();
        let mut connections = JoinSet::new();
        let mut packet = [0; PACKET_BYTES_MAX + 1];
        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((socket, _)) if connections.len() < MAX_CONNECTIONS => {
                        let exchange = serve(socket, self.party.clone(), self.name.clone(), messages.clone());
                        connections.spawn(timeout(CONNECTION_MAX, exchange));
                    }
                    Ok(_one_too_many) => {}
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
                Some(_ended) = connections.join_next() => {}
                Some(received) = received.recv() => match received {
                    Received::Request { from, request, answer } => self.answer(from, request, answer),
                    Received::Packet(bytes) => self.on_packet(&bytes),
                },
                // An error of a UDP socket belongs to a packet that was sent earlier.
                Ok(bytes) = self.packets.recv(&mut packet) => self.on_packet(&packet[..bytes]),
            }
        }
    }

    fn answer(&self, from: NodeId, MemberRequest::Compare(theirs): MemberRequest, answer: oneshot::Sender<Answer>) {
        let is_member = theirs.rows.get(self.party.node).is_some_and(|row| !row.is_removed());
        if let Some(row) = theirs.rows.get(from).filter(|_| theirs.cluster.is_some() && is_member) {
            self.missed_by.send_replace(Some(row.start.address));
        }
        // The other node may be gone.
        let _ = answer.send(Answer::Knowledge(Box::new(self.knowledge.borrow().clone())));
    }

    fn on_packet(&self, bytes: &[u8]) {
        let packet =
            cluster_of(bytes).and_then(|cluster| decode_packet(cluster, bytes, &self.party.secret.borrow()).ok());
        if let Some(member) = packet.and_then(|packet| packet.sender_address(self.party.node)) {
            self.missed_by.send_replace(Some(member));
        }
    }
}

/// Serves another node. Closes connections of clients and of other nodes' cores. Both connect again later.
async fn serve(mut socket: TcpStream, party: Party, name: String, messages: Messages) -> Result<(), ExchangeError> {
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
        ConnectionKind::Gossip => Ok(members::receive_gossip(socket, read, &messages).await?),
        _ => members::serve(&mut socket, &mut read, proven.node, &messages).await,
    }
}
