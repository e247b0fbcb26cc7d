//! Accepts connections to the binary port, and passes those of clients and peers to a core.
//!
//! A slow, silent or invalid connection costs time of the control thread and a few KiB, but nothing of a data core.
//!
//! A connection that begins with TLS is encrypted first. A client sends its handshake with the token. The node accepts
//! it, and passes the socket to a core, together with the bytes after the handshake. Nodes prove the cluster secret
//! instead of the token. Membership exchanges and gossip stay on this thread.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use sloop_protocol::codec::peer::MAX_PEER_FRAME_BYTES;
use sloop_runtime::fair::Tenant;
use sloop_runtime::net::MAX_PEER_REQUESTS;
use sloop_runtime::net::auth::TokenHash;
use sloop_runtime::net::inbound::{Accepted, Caller, MAX_CLIENT_REQUESTS};
use sloop_runtime::net::slots::{ConnectionSlots, Slot};
use sloop_tls::{Socket, Transport};
use sloop_wire::frame::{MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, HandshakeReply, Limits, MAX_HANDSHAKE_BYTES, VersionRange, Welcome,
    encode_handshake_reply,
};
use sloop_wire::message::ServerError;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use super::auth_failures;
use super::handshake::{self, HandshakeError};
use super::listener::{Listener, discard_input, wait_for_client_hello};
use super::member_rpc::{self, ExchangeError};
use super::node::NodeContext;
use super::pool::{Pool, Stage, Ticket};

/// Connections of other nodes. This is enough for 1,000 nodes with 16 cores, each connected to 4 cores. They never take
/// the place of a client. The limit only catches mistakes, because these nodes have the secret.
const MAX_PEERS: u32 = 65_536;

/// Longest time until the handshake has arrived, and again until its reply was sent.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest time until a TLS client sends its first byte, and again until its handshake has arrived. A process that
/// opens thousands of connections at once is slow.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest time that a client waits for a node that is still starting. Other nodes are accepted at once.
const STARTUP_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection was refused.
#[derive(Debug, thiserror::Error)]
enum AcceptError {
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("the handshake was not finished in time")]
    Timeout,
    #[error(transparent)]
    Rejected(#[from] ServerError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
}

/// Accepts the connections of one node.
#[derive(Clone)]
pub struct Acceptor {
    node: NodeContext,
    client_slots: ConnectionSlots,
    peer_slots: ConnectionSlots,
}

impl Acceptor {
    /// `slots` are for clients.
    pub fn new(node: NodeContext, slots: ConnectionSlots) -> Acceptor {
        let peers = ConnectionSlots::new(node.cores.count, MAX_PEERS);
        Acceptor { node, client_slots: slots, peer_slots: peers }
    }

    /// Accepts connections until the future is dropped. Must run on the control thread.
    pub async fn serve(self, mut listener: Listener) -> Infallible {
        let pool = Pool::new(listener.limits);
        let acceptor = Arc::new(self);
        loop {
            let (socket, peer) = listener.accept().await;
            if pool.wait_for_capacity(|| acceptor.client_slots.open() as usize).await {
                acceptor.node.metrics.record_handshake(false);
            }
            pool.spawn(|ticket| Arc::clone(&acceptor).handle_connection(socket, peer, ticket));
        }
    }

    async fn handle_connection(self: Arc<Self>, socket: TcpStream, peer: SocketAddr, ticket: Arc<Ticket>) {
        let outcome = self.run_handshake(socket, peer, &ticket).await;
        if let Err(turned) = &outcome {
            tracing::debug!(%peer, reason = %turned, "a connection was refused");
        }
        self.node.metrics.record_handshake(outcome.is_ok());
    }

    async fn run_handshake(
        &self,
        socket: TcpStream,
        peer: SocketAddr,
        ticket: &Arc<Ticket>,
    ) -> Result<(), AcceptError> {
        let (mut socket, deadline) = self.negotiate_tls(socket, ticket).await?;
        let mut read = BytesMut::with_capacity(MAX_HANDSHAKE_BYTES);
        let judged = timeout_at(deadline, self.authenticate(&mut socket, &mut read, peer)).await;
        let late = || malformed(format!("no complete handshake within {} s", HANDSHAKE_TIMEOUT.as_secs()));
        // The reply is boxed, so that the many connections that never get this far take less memory.
        let reply = Box::pin(async {
            match judged.unwrap_or_else(|_late| Err(late().into())) {
                Ok((handshake, slot)) => {
                    ticket.set_stage(Stage::Handshaking);
                    self.admit(socket, read, &handshake, slot, peer, ticket).await
                }
                Err(AcceptError::Rejected(failure)) => {
                    ticket.set_stage(Stage::Waiting);
                    send_reply(&mut socket, &Err(failure.clone())).await?;
                    close_gracefully(socket).await?;
                    Err(failure.into())
                }
                Err(turned) => Err(turned),
            }
        });
        timeout_at(deadline + HANDSHAKE_TIMEOUT, reply).await.unwrap_or(Err(AcceptError::Timeout))
    }

    /// Encrypts a connection that begins with TLS, if this node has a certificate. A silent connection stays plain.
    /// Also returns the deadline for the handshake.
    async fn negotiate_tls(&self, socket: TcpStream, ticket: &Arc<Ticket>) -> Result<(Socket, Instant), AcceptError> {
        let has_identity = self.node.identity.tls.borrow().server.is_some();
        let begins_tls =
            has_identity && timeout(TLS_HANDSHAKE_TIMEOUT, sloop_tls::is_tls(&socket)).await.unwrap_or(Ok(false))?;
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let identity = self.node.identity.tls.borrow().server.clone().filter(|_| begins_tls);
        let Some(identity) = identity else { return Ok((Transport::Plain(socket), deadline)) };
        timeout_at(deadline, wait_for_client_hello(&socket)).await.map_err(|_late| AcceptError::Timeout)??;
        ticket.start_handshake().await;
        let deadline = Instant::now() + TLS_HANDSHAKE_TIMEOUT;
        let socket = timeout_at(deadline, Box::pin(identity.accept_client(socket, ticket.on_large_input()))).await;
        Ok((socket.map_err(|_late| AcceptError::Timeout)??, deadline))
    }

    /// Reads the handshake, and finds a slot for the connection. The token is checked before all other fields.
    async fn authenticate(
        &self,
        socket: &mut Socket,
        read: &mut BytesMut,
        peer: SocketAddr,
    ) -> Result<(Handshake, Slot), AcceptError> {
        let first = handshake::read_message(socket, read, Handshake::decode).await;
        let handshake = first.map_err(|error| match error {
            HandshakeError::Wire(error) => malformed(error.to_string()).into(),
            error => AcceptError::from(error),
        })?;
        let is_encrypted = matches!(socket, Transport::Tls(_));
        // Nodes have their own slots, which they do not compete for.
        let mut tenant = Tenant::SOLE;
        if handshake.kind == ConnectionKind::Client {
            if !is_encrypted && self.node.identity.tls.borrow().is_required {
                let reason = "this node accepts only TLS: give the file of its CA with --tls-ca".to_owned();
                return Err(ServerError::Forbidden { reason }.into());
            }
            let token = handshake.token.as_bytes();
            let access = self.node.authenticator.borrow().authenticate(&TokenHash::of(token));
            if access.is_err() && !token.is_empty() {
                auth_failures::log_and_delay(peer, "token").await;
            }
            tenant = access?.tenant();
        } else if is_encrypted {
            return Err(malformed("nodes begin without TLS, and continue with it").into());
        }
        let VersionRange { min, max } = self.node.identity.versions;
        if self.node.identity.versions.negotiate(handshake.versions).is_none() {
            return Err(ServerError::UnsupportedVersion { min, max }.into());
        }
        let slots = match handshake.kind {
            ConnectionKind::Client => &self.client_slots,
            ConnectionKind::Peer | ConnectionKind::Membership | ConnectionKind::Gossip => &self.peer_slots,
        };
        // The tenant's share is what counts, and it may be less than all slots.
        let slot =
            slots.take(tenant, handshake.core).map_err(|open| ServerError::TooManyConnections { open, max: open })?;
        Ok((handshake, slot))
    }

    /// Welcomes whoever has a slot, and passes the connection to where it is served. A node must prove the secret
    /// first.
    async fn admit(
        &self,
        mut socket: Socket,
        mut read: BytesMut,
        handshake: &Handshake,
        slot: Slot,
        peer: SocketAddr,
        ticket: &Arc<Ticket>,
    ) -> Result<(), AcceptError> {
        let welcome = self.welcome(handshake, &slot);
        let version = welcome.version;
        let socket = match socket {
            _ if handshake.kind == ConnectionKind::Client => {
                timeout(STARTUP_WAIT_TIMEOUT, self.node.wait_until_serving())
                    .await
                    .map_err(|_| AcceptError::Timeout)?;
                send_reply(&mut socket, &Ok(welcome)).await?;
                let caller = Caller::Client(TokenHash::of(handshake.token.as_bytes()));
                return self.pass_to_worker(socket, read, (peer, slot, caller), version);
            }
            Transport::Plain(socket) => socket,
            Transport::Tls(_) => unreachable!("`judge` refuses nodes that begin with TLS"),
        };
        let accepted =
            handshake::accept(socket, &mut read, handshake, &self.node.identity, welcome, ticket.on_large_input())
                .await;
        let (mut socket, proven) = accepted?;
        match handshake.kind {
            ConnectionKind::Membership => {
                Ok(member_rpc::serve(&mut socket, &mut read, proven.node, &self.node.messages).await?)
            }
            ConnectionKind::Gossip => {
                let messages = self.node.messages.clone();
                tokio::spawn(async move {
                    let _place = slot;
                    // A node whose connection breaks connects again.
                    let _ = member_rpc::receive_gossip(socket, read, &messages).await;
                });
                Ok(())
            }
            ConnectionKind::Peer | ConnectionKind::Client if proven.cluster.is_none() => {
                Err(malformed("a node without a cluster cannot send requests").into())
            }
            ConnectionKind::Peer | ConnectionKind::Client => {
                self.pass_to_worker(socket, read, (peer, slot, Caller::Peer(proven.node)), version)
            }
        }
    }

    /// Passes a connection to its core.
    fn pass_to_worker(
        &self,
        socket: Socket,
        read: BytesMut,
        (peer, slot, caller): (SocketAddr, Slot, Caller),
        version: u16,
    ) -> Result<(), AcceptError> {
        let (socket, tls) = socket.into_parts();
        let socket = socket.into_std()?;
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        Ok(self.node.workers.register_connection(Accepted {
            socket,
            tls,
            leftover: read.freeze(),
            peer,
            slot,
            caller,
            version,
        })?)
    }

    fn welcome(&self, handshake: &Handshake, slot: &Slot) -> Welcome {
        let bytes = |max: usize| u32::try_from(max).expect("a frame is far below 4 GiB");
        let (features, request_bytes, in_flight) = match handshake.kind {
            ConnectionKind::Client => (Features::default(), MAX_REQUEST_FRAME_BYTES, MAX_CLIENT_REQUESTS),
            ConnectionKind::Peer | ConnectionKind::Membership | ConnectionKind::Gossip => (
                handshake.features.intersection(self.node.identity.features()),
                MAX_PEER_FRAME_BYTES,
                MAX_PEER_REQUESTS,
            ),
        };
        Welcome {
            version: self.node.identity.versions.negotiate(handshake.versions).expect("the version was checked"),
            features,
            cluster: self.node.cluster,
            core: slot.core(),
            cores: self.node.cores.count,
            salt: self.node.cores.salt,
            partitions: self.node.ring.partitions(),
            limits: Limits {
                request_bytes: bytes(request_bytes),
                response_bytes: bytes(MAX_RESPONSE_FRAME_BYTES),
                in_flight: bytes(in_flight),
            },
            node: self.node.name.to_string(),
        }
    }
}

async fn send_reply(socket: &mut Socket, handshake_reply: &HandshakeReply) -> io::Result<()> {
    let mut out = BytesMut::new();
    encode_handshake_reply(&mut out, handshake_reply);
    handshake::send(socket, &out).await
}

/// Waits until the other side has closed the connection. Closing earlier, with unread bytes, would reset the
/// connection, and the refusal could be lost.
async fn close_gracefully(mut socket: Socket) -> io::Result<()> {
    socket.shutdown().await?;
    discard_input(&mut socket).await
}

fn malformed(reason: impl Into<String>) -> ServerError {
    ServerError::Malformed { reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use sloop_wire::handshake::{SUPPORTED_VERSIONS, Token, decode_handshake_reply};
    use sloop_wire::types::CoreId;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::testing;

    /// Small enough to exceed under `ulimit -n 1024`.
    const TEST_MAX_UNAUTHENTICATED: usize = 16;

    struct TestAcceptor {
        address: SocketAddr,
        slots: ConnectionSlots,
        accepted: flume::Receiver<Accepted>,
    }

    fn handshake() -> Handshake {
        Handshake {
            versions: SUPPORTED_VERSIONS,
            features: Features(u64::MAX),
            kind: ConnectionKind::Client,
            core: None,
            token: Token::new("secret").unwrap(),
        }
    }

    fn encoded(handshake: &Handshake) -> Vec<u8> {
        let mut out = BytesMut::new();
        handshake.encode(&mut out);
        out.to_vec()
    }

    impl TestAcceptor {
        fn open(max_connections: u32) -> TestAcceptor {
            sloop_testkit::ignore_stalls();
            let (node, arrivals) = testing::node(Some("secret"));
            let slots = ConnectionSlots::new(node.cores.count, max_connections);
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let mut listener = Listener::unlimited(listener);
            listener.limits.unauthenticated = TEST_MAX_UNAUTHENTICATED;
            tokio::spawn(Acceptor::new(node, slots.clone()).serve(listener));
            TestAcceptor { address, slots, accepted: arrivals }
        }

        async fn send(&self, bytes: &[u8]) -> (TcpStream, HandshakeReply) {
            let mut socket = TcpStream::connect(self.address).await.unwrap();
            socket.write_all(bytes).await.unwrap();
            let mut read = BytesMut::new();
            loop {
                if let Some((handshake_reply, _)) = decode_handshake_reply(&read).unwrap() {
                    return (socket, handshake_reply);
                }
                assert!(socket.read_buf(&mut read).await.unwrap() > 0, "closed after {read:?}");
            }
        }

        async fn expect_rejection(&self, bytes: &[u8]) -> ServerError {
            let (mut socket, handshake_reply) = self.send(bytes).await;
            let failure = handshake_reply.unwrap_err();
            assert_eq!(socket.read(&mut [0]).await.unwrap(), 0, "the connection ends behind a refusal");
            assert_eq!(self.slots.open(), 0);
            failure
        }
    }

    #[tokio::test]
    async fn a_client_is_accepted_and_a_core_gets_its_socket_and_unread_bytes() {
        let port = TestAcceptor::open(8);
        let wanted = Handshake { core: Some(CoreId(1)), ..handshake() };

        let (mut socket, handshake_reply) = port.send(&[encoded(&wanted), b"frames".to_vec()].concat()).await;

        let welcome = handshake_reply.unwrap();
        assert_eq!((welcome.core, welcome.cores, welcome.version), (CoreId(1), 2, 1));
        assert_eq!((welcome.cluster, welcome.node.as_str()), (testing::CLUSTER, "node-a"));
        assert_eq!(welcome.features, Features::default(), "only what both can do");
        let arrival = port.accepted.recv_async().await.unwrap();
        assert_eq!(&arrival.leftover[..], b"frames");
        assert_eq!(arrival.peer, socket.local_addr().unwrap());
        assert_eq!(port.slots.open(), 1);

        // The socket is the same one, and it blocks, as cores expect.
        std::io::Write::write_all(&mut &arrival.socket, b"!").unwrap();
        let mut received = [0];
        socket.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"!");
        drop(arrival);
        assert_eq!(port.slots.open(), 0);
    }

    #[tokio::test]
    async fn a_handshake_may_arrive_byte_by_byte() {
        let port = TestAcceptor::open(8);
        let mut socket = TcpStream::connect(port.address).await.unwrap();
        for byte in encoded(&handshake()) {
            socket.write_all(&[byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        assert!(port.accepted.recv_async().await.is_ok());
    }

    #[tokio::test]
    async fn a_refusal_says_the_reason() {
        let port = TestAcceptor::open(8);
        let wrong = Handshake { token: Token::new("Secret").unwrap(), ..handshake() };
        assert_eq!(port.expect_rejection(&encoded(&wrong)).await, ServerError::Unauthorized);

        let newer = Handshake { versions: VersionRange { min: 7, max: 9 }, ..handshake() };
        assert_eq!(port.expect_rejection(&encoded(&newer)).await, ServerError::UnsupportedVersion { min: 1, max: 1 });

        let newer_peer = Handshake { kind: ConnectionKind::Peer, ..newer };
        assert_eq!(
            port.expect_rejection(&encoded(&newer_peer)).await,
            ServerError::UnsupportedVersion { min: 1, max: 1 }
        );

        let http = port.expect_rejection(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(matches!(http, ServerError::Malformed { .. }));
    }

    #[tokio::test]
    async fn silent_connections_do_not_keep_out_a_client() {
        let port = TestAcceptor::open(8);
        let mut silent = vec![];
        for _ in 0..2 * TEST_MAX_UNAUTHENTICATED {
            silent.push(TcpStream::connect(port.address).await.unwrap());
        }

        let welcomed = timeout(HANDSHAKE_TIMEOUT / 2, port.send(&encoded(&handshake()))).await;

        assert!(welcomed.expect("it does not wait for their time to end").1.is_ok());
        let gone = timeout(HANDSHAKE_TIMEOUT / 2, silent[0].read(&mut [0])).await.expect("the first has gone");
        assert_eq!(gone.unwrap_or(0), 0);
    }

    #[tokio::test]
    async fn the_number_of_connections_is_limited() {
        let port = TestAcceptor::open(1);
        let (_first, handshake_reply) = port.send(&encoded(&handshake())).await;
        assert!(handshake_reply.is_ok());

        let (_second, handshake_reply) = port.send(&encoded(&handshake())).await;

        assert_eq!(handshake_reply.unwrap_err(), ServerError::TooManyConnections { open: 1, max: 1 });
    }
}
