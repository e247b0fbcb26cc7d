//! Accepts and authenticates connections on the binary port, and hands client and peer connections to a worker.
//!
//! A slow, idle or invalid connection costs a few KiB and some time on a front-end thread, but never touches a worker.
//!
//! After an optional TLS handshake, a client sends the protocol handshake with its access token. The node replies, and
//! passes the socket to a worker along with any bytes that followed the handshake. Nodes prove that they know the
//! cluster secret instead of sending a token. Gossip connections then move to the control thread.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use sloop_replication::codec::peer::MAX_PEER_FRAME_BYTES;
use sloop_replication::io::tenant::Tenant;
use sloop_runtime::net::auth::TokenHash;
use sloop_runtime::net::inbound::{Accepted, Caller};
use sloop_runtime::net::slots::{ConnectionSlots, Slot};
use sloop_runtime::net::{MAX_CLIENT_REQUESTS, MAX_PEER_REQUESTS};
use sloop_tls::{Socket, Transport};
use sloop_wire::frame::{MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, HandshakeReply, Limits, MAX_HANDSHAKE_BYTES, SUPPORTED_VERSIONS, VersionRange,
    Welcome, encode_handshake_reply,
};
use sloop_wire::message::ServerError;
use sloop_wire::types::CoreId;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};

use super::auth_failures;
use super::handshake::{self, ConnectionError};
use super::listener::{self, Listener, NOT_THE_REDIS_PORT, is_redis_command, send_and_close, wait_for_client_hello};
use super::member_rpc;
use super::metrics::RejectionCause;
use super::node::NodeContext;
use super::pool::{Stage, Ticket};

/// Timeout for receiving the handshake. Sending the reply has a separate timeout of the same length.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a TLS client's first byte and, separately, for its handshake. It is generous because a client process
/// that opens thousands of connections at once is slow.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client's handshake waits for a node that is still starting, and a peer's for its own boot to be known.
const STARTUP_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection was rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum AcceptError {
    #[error("connection error: {0}")]
    Io(#[from] io::Error),
    #[error("the handshake timed out")]
    Timeout,
    #[error(transparent)]
    Rejected(#[from] ServerError),
    #[error(transparent)]
    Peer(#[from] ConnectionError),
    #[error("Redis client: {0}")]
    Redis(String),
}

/// The server for the binary port. The Redis port uses its slots and its TLS handshake too.
#[derive(Clone)]
pub struct Acceptor {
    pub(super) node: NodeContext,
    client_slots: ConnectionSlots,
    control_thread: Handle,
}

impl Acceptor {
    /// Creates an acceptor that admits clients and peers while their slots have room. Must be called on the control
    /// thread.
    pub fn new(node: NodeContext, client_slots: ConnectionSlots) -> Acceptor {
        Acceptor { node, client_slots, control_thread: Handle::current() }
    }

    /// Accepts connections on the binary port until the future is dropped.
    pub async fn serve(self, listener: Listener) -> Infallible {
        self.serve_with(listener, Acceptor::run_handshake).await
    }

    /// Accepts connections, and runs `admit` for each in the listener's pool.
    pub(super) async fn serve_with<F>(
        self,
        listener: Listener,
        admit: fn(Arc<Acceptor>, TcpStream, SocketAddr, Arc<Ticket>) -> F,
    ) -> Infallible
    where
        F: Future<Output = Result<(), AcceptError>> + Send + 'static,
    {
        let acceptor = Arc::new(self);
        let frontend = listener.pool.frontend.clone();
        let accept_loop = async move {
            loop {
                let (socket, peer) = listener::accept(&listener.socket).await;
                if listener.pool.wait_for_capacity(|| acceptor.client_slots.count() as usize).await {
                    acceptor.node.metrics.record_handshake(false);
                    acceptor.node.metrics.record_rejection(RejectionCause::Unauthenticated);
                }
                let acceptor = Arc::clone(&acceptor);
                listener.pool.spawn(|ticket| async move {
                    let outcome = match ticket.take_over(socket) {
                        Ok(socket) => admit(Arc::clone(&acceptor), socket, peer, ticket).await,
                        Err(error) => Err(error.into()),
                    };
                    if let Err(error) = &outcome {
                        tracing::debug!(%peer, reason = %error, "rejected a connection");
                    }
                    acceptor.node.metrics.record_handshake(outcome.is_ok());
                });
            }
        };
        frontend.run(accept_loop).await
    }

    async fn run_handshake(
        self: Arc<Self>,
        socket: TcpStream,
        peer: SocketAddr,
        ticket: Arc<Ticket>,
    ) -> Result<(), AcceptError> {
        let (mut socket, deadline) = self.negotiate_tls(socket, &ticket).await?;
        let mut buffer = BytesMut::with_capacity(MAX_HANDSHAKE_BYTES);
        let authenticated = timeout_at(deadline, self.authenticate(&mut socket, &mut buffer, peer)).await;
        let timed_out = || malformed(format!("no complete handshake within {} s", HANDSHAKE_TIMEOUT.as_secs()));
        // Boxed, so that the many connections that never get this far use less memory.
        let reply = Box::pin(async {
            match authenticated.unwrap_or_else(|_elapsed| Err(timed_out().into())) {
                Ok((handshake, slot)) => {
                    ticket.set_stage(Stage::Handshaking);
                    match slot {
                        Some(slot) => self.admit_client(socket, buffer, &handshake, slot, peer).await,
                        None => self.admit_node(socket, buffer, &handshake, peer, &ticket).await,
                    }
                }
                Err(AcceptError::Rejected(error)) => {
                    ticket.set_stage(Stage::Waiting);
                    let reply = encode_reply(&Err(error.clone()));
                    send_and_close(&mut socket, if is_redis_command(&buffer) { NOT_THE_REDIS_PORT } else { &reply })
                        .await?;
                    Err(error.into())
                }
                Err(error) => Err(error),
            }
        });
        timeout_at(deadline + HANDSHAKE_TIMEOUT, reply).await.unwrap_or(Err(AcceptError::Timeout))
    }

    /// Runs the TLS handshake if the client starts one and this node has a certificate. A connection that sends nothing
    /// is treated as plaintext. Returns the socket and the deadline for the protocol handshake.
    pub(super) async fn negotiate_tls(
        &self,
        socket: TcpStream,
        ticket: &Arc<Ticket>,
    ) -> Result<(Socket, Instant), AcceptError> {
        let has_certificate = self.node.identity.tls.borrow().server.is_some();
        let is_tls =
            has_certificate && timeout(TLS_HANDSHAKE_TIMEOUT, sloop_tls::is_tls(&socket)).await.unwrap_or(Ok(false))?;
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let tls = if is_tls { self.node.identity.tls.borrow().server.clone() } else { None };
        let Some(tls) = tls else { return Ok((Transport::Plain(socket), deadline)) };
        timeout_at(deadline, wait_for_client_hello(&socket)).await.map_err(|_elapsed| AcceptError::Timeout)??;
        ticket.start_handshake().await;
        let deadline = Instant::now() + TLS_HANDSHAKE_TIMEOUT;
        let socket = timeout_at(deadline, Box::pin(tls.accept_client(socket, ticket.on_large_input()))).await;
        Ok((socket.map_err(|_elapsed| AcceptError::Timeout)??, deadline))
    }

    /// Reads the handshake, and reserves a connection slot if it is from a client. The access token is checked before
    /// any other field.
    async fn authenticate(
        &self,
        socket: &mut Socket,
        buffer: &mut BytesMut,
        peer: SocketAddr,
    ) -> Result<(Handshake, Option<Slot>), AcceptError> {
        let first = handshake::read_message(socket, buffer, Handshake::decode).await;
        let handshake = first.map_err(|error| match error {
            ConnectionError::Wire(error) => malformed(error.to_string()).into(),
            error => AcceptError::from(error),
        })?;
        let is_encrypted = matches!(socket, Transport::Tls(_));
        let mut tenant = None;
        if handshake.kind == ConnectionKind::Client {
            if !is_encrypted && self.node.identity.tls.borrow().is_required {
                let reason = "this node accepts only TLS: pass its CA file with --tls-ca".to_owned();
                return Err(ServerError::Forbidden { reason }.into());
            }
            let token = handshake.token.as_bytes();
            let access = self.node.authenticator.borrow().authenticate(&TokenHash::of(token));
            if access.is_err() && !token.is_empty() {
                auth_failures::log_and_delay(peer, "token").await;
            }
            tenant = Some(access?.tenant());
        } else if is_encrypted {
            return Err(malformed("peer connections start in plaintext and then upgrade to TLS").into());
        }
        let VersionRange { min, max } = SUPPORTED_VERSIONS;
        if SUPPORTED_VERSIONS.negotiate(handshake.versions).is_none() {
            return Err(ServerError::UnsupportedVersion { min, max }.into());
        }
        let Some(tenant) = tenant else { return Ok((handshake, None)) };
        let slot = self.take_client_slot(tenant, handshake.core).await;
        // Report the tenant's share as the limit. It may be less than the total number of slots.
        Ok((handshake, Some(slot.map_err(|open| ServerError::TooManyConnections { open, max: open })?)))
    }

    /// Takes a slot for a client. A routing connection gets only a spare slot, and any other connection may evict
    /// routing connections. Fails with the number of open connections.
    pub(super) async fn take_client_slot(&self, tenant: Tenant, core: Option<CoreId>) -> Result<Slot, u32> {
        let (slots, metrics) = (&self.client_slots, &self.node.metrics);
        if let Some(core) = core
            && self.node.cores.count > 1
        {
            return slots
                .take_for_routing(tenant, core)
                .inspect_err(|_| metrics.record_rejection(RejectionCause::Routing));
        }
        if let Ok(slot) = slots.take(tenant, None) {
            return Ok(slot);
        }
        for core in slots.workers_with_routing() {
            // Another client may get the free slot, and it takes more than one to enlarge a tenant's share.
            while self.node.workers.evict_routing_connection(core).await {
                if let Ok(slot) = slots.take(tenant, None) {
                    return Ok(slot);
                }
            }
        }
        slots.take(tenant, None).inspect_err(|open| {
            metrics.record_rejection(if *open < slots.max() { RejectionCause::Share } else { RejectionCause::Clients });
        })
    }

    /// Sends the welcome message to a client, and passes the connection to its worker.
    async fn admit_client(
        &self,
        mut socket: Socket,
        buffer: BytesMut,
        handshake: &Handshake,
        slot: Slot,
        peer: SocketAddr,
    ) -> Result<(), AcceptError> {
        let mut welcome = self.welcome(handshake, slot.core());
        let token = TokenHash::of(handshake.token.as_bytes());
        let is_admin = self.node.authenticator.borrow().authenticate(&token).is_ok_and(|access| access.is_admin());
        // To a worker, the feature only means larger frames.
        let features = if is_admin { welcome.features } else { Features(welcome.features.0 & !Features::COPIES.0) };
        if features.contains(Features::COPIES) {
            welcome.limits.request_bytes = welcome.limits.response_bytes;
        }
        timeout(STARTUP_WAIT_TIMEOUT, self.node.wait_until_serving()).await.map_err(|_| AcceptError::Timeout)?;
        handshake::send(&mut socket, &encode_reply(&Ok(welcome))).await?;
        self.pass_to_worker(socket, buffer, (peer, slot, Caller::Client(token)), features)
    }

    /// Authenticates another node, and dispatches its connection by kind. Only then does the connection take a slot, so
    /// that nobody can lock out the peers without knowing the cluster secret.
    async fn admit_node(
        &self,
        socket: Socket,
        mut buffer: BytesMut,
        handshake: &Handshake,
        peer: SocketAddr,
        ticket: &Arc<Ticket>,
    ) -> Result<(), AcceptError> {
        let Transport::Plain(socket) = socket else { unreachable!("`authenticate` rejects peers that start with TLS") };
        let core = handshake.core.filter(|core| core.0 < self.node.cores.count).unwrap_or(CoreId(0));
        let welcome = self.welcome(handshake, core);
        let features = welcome.features;
        let mut slot = None;
        let admit = |node| {
            // A membership exchange is short and ends within this function, so it counts as a handshake.
            if handshake.kind != ConnectionKind::Membership {
                let taken = self.node.peer_slots.take(node, handshake.kind, core);
                slot = Some(taken.inspect_err(|_| self.node.metrics.record_rejection(RejectionCause::Peers))?);
            }
            Ok(())
        };
        let identity = &self.node.identity;
        let (mut socket, remote) =
            handshake::accept(socket, &mut buffer, handshake, identity, welcome, ticket.on_large_input(), admit)
                .await?;
        let Some(slot) = slot else {
            return Ok(member_rpc::serve(&mut socket, &mut buffer, remote.identity.node, &self.node.messages).await?);
        };
        if handshake.kind == ConnectionKind::Gossip {
            let messages = self.node.messages.clone();
            self.control_thread.spawn(async move {
                let _slot = slot;
                // The peer reconnects after an error.
                let _ = member_rpc::receive_gossip(socket, buffer, &messages).await;
            });
            return Ok(());
        }
        if remote.cluster.is_none() {
            return Err(malformed("a node without a cluster cannot send requests").into());
        }
        // A node that has just started may be here before the news of its boot.
        let mut snapshots = self.node.snapshot.clone();
        let is_member = snapshots.wait_for(|snapshot| {
            snapshot.view.as_ref().is_some_and(|view| remote.identity.is_member(view) == Some(true))
        });
        if !matches!(timeout(STARTUP_WAIT_TIMEOUT, is_member).await, Ok(Ok(_))) {
            return Err(malformed("the node has been removed, or is a copy of a member").into());
        }
        self.node.peer_slots.confirm(remote.identity.node)?;
        self.pass_to_worker(socket, buffer, (peer, slot, Caller::Peer(remote.identity)), features)
    }

    /// Hands a connection over to the worker that its slot belongs to.
    pub(super) fn pass_to_worker(
        &self,
        socket: Socket,
        buffer: BytesMut,
        (peer, slot, caller): (SocketAddr, Slot, Caller),
        features: Features,
    ) -> Result<(), AcceptError> {
        let (socket, tls) = socket.into_parts();
        let socket = socket.into_std()?;
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        Ok(self.node.workers.register_connection(Accepted {
            socket,
            tls,
            leftover: buffer.freeze(),
            peer,
            slot,
            caller,
            features,
        })?)
    }

    fn welcome(&self, handshake: &Handshake, core: CoreId) -> Welcome {
        let bytes = |max: usize| u32::try_from(max).expect("a frame is far below 4 GiB");
        let (features, request_bytes, in_flight) = match handshake.kind {
            ConnectionKind::Client => {
                (handshake.features.intersection(Features::CLIENT), MAX_REQUEST_FRAME_BYTES, MAX_CLIENT_REQUESTS)
            }
            ConnectionKind::Peer | ConnectionKind::Membership | ConnectionKind::Gossip => (
                handshake.features.intersection(self.node.identity.features()),
                MAX_PEER_FRAME_BYTES,
                MAX_PEER_REQUESTS,
            ),
        };
        Welcome {
            version: SUPPORTED_VERSIONS.negotiate(handshake.versions).expect("the version was checked"),
            features,
            cluster: self.node.cluster,
            core,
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

fn encode_reply(reply: &HandshakeReply) -> BytesMut {
    let mut out = BytesMut::new();
    encode_handshake_reply(&mut out, reply);
    out
}

fn malformed(reason: impl Into<String>) -> ServerError {
    ServerError::Malformed { reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use sloop_wire::handshake::{Token, decode_handshake_reply};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::descriptors::ConnectionLimits;
    use crate::frontend::Frontend;
    use crate::pool::PoolLimits;
    use crate::testing;

    /// Low enough that a test can exceed it under `ulimit -n 1024`.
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
            let (node, accepted) = testing::node(Some("secret"));
            let slots = ConnectionSlots::new(node.cores.count, max_connections);
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let limits = ConnectionLimits::new(1 << 20, 0, 1 << 30, 1).unwrap().binary;
            let limits = PoolLimits { unauthenticated: TEST_MAX_UNAUTHENTICATED, ..limits };
            let listener = Listener::new(listener, limits, &Frontend::current()).unwrap();
            tokio::spawn(Acceptor::new(node, slots.clone()).serve(listener));
            TestAcceptor { address, slots, accepted }
        }

        async fn send(&self, bytes: &[u8]) -> (TcpStream, HandshakeReply) {
            let mut socket = TcpStream::connect(self.address).await.unwrap();
            socket.write_all(bytes).await.unwrap();
            let mut buffer = BytesMut::new();
            loop {
                if let Some((reply, _)) = decode_handshake_reply(&buffer).unwrap() {
                    return (socket, reply);
                }
                assert!(socket.read_buf(&mut buffer).await.unwrap() > 0, "closed after {buffer:?}");
            }
        }

        async fn expect_rejection(&self, bytes: &[u8]) -> ServerError {
            let (mut socket, reply) = self.send(bytes).await;
            let error = reply.unwrap_err();
            assert_eq!(socket.read(&mut [0]).await.unwrap(), 0, "a rejection closes the connection");
            assert_eq!(self.slots.count(), 0);
            error
        }
    }

    #[tokio::test]
    async fn worker_receives_socket_and_unread_bytes() {
        let acceptor = TestAcceptor::open(8);
        let request = Handshake { core: Some(CoreId(1)), ..handshake() };

        let (mut socket, reply) = acceptor.send(&[encoded(&request), b"frames".to_vec()].concat()).await;

        let welcome = reply.unwrap();
        assert_eq!((welcome.core, welcome.cores, welcome.version), (CoreId(1), 2, 1));
        assert_eq!((welcome.cluster, welcome.node.as_str()), (testing::CLUSTER, "node-a"));
        assert_eq!(welcome.features, Features::CLIENT, "only features that both sides support");
        let accepted = acceptor.accepted.recv_async().await.unwrap();
        assert_eq!(&accepted.leftover[..], b"frames");
        assert_eq!(accepted.peer, socket.local_addr().unwrap());
        assert_eq!(acceptor.slots.count(), 1);

        // The worker gets the same socket, in blocking mode.
        std::io::Write::write_all(&mut &accepted.socket, b"!").unwrap();
        let mut received = [0];
        socket.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"!");
        drop(accepted);
        assert_eq!(acceptor.slots.count(), 0);
    }

    #[tokio::test]
    async fn a_handshake_may_arrive_byte_by_byte() {
        let acceptor = TestAcceptor::open(8);
        let mut socket = TcpStream::connect(acceptor.address).await.unwrap();
        for byte in encoded(&handshake()) {
            socket.write_all(&[byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        assert!(acceptor.accepted.recv_async().await.is_ok());
    }

    #[tokio::test]
    async fn rejection_includes_the_reason() {
        let acceptor = TestAcceptor::open(8);
        let wrong = Handshake { token: Token::new("Secret").unwrap(), ..handshake() };
        assert_eq!(acceptor.expect_rejection(&encoded(&wrong)).await, ServerError::Unauthorized);

        let newer = Handshake { versions: VersionRange { min: 7, max: 9 }, ..handshake() };
        assert_eq!(
            acceptor.expect_rejection(&encoded(&newer)).await,
            ServerError::UnsupportedVersion { min: 1, max: 1 }
        );

        let newer_peer = Handshake { kind: ConnectionKind::Peer, ..newer };
        assert_eq!(
            acceptor.expect_rejection(&encoded(&newer_peer)).await,
            ServerError::UnsupportedVersion { min: 1, max: 1 }
        );

        let http = acceptor.expect_rejection(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(matches!(http, ServerError::Malformed { .. }));
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_clients() {
        let acceptor = TestAcceptor::open(8);
        let mut idle = vec![];
        for _ in 0..2 * TEST_MAX_UNAUTHENTICATED {
            idle.push(TcpStream::connect(acceptor.address).await.unwrap());
        }

        let connected = timeout(HANDSHAKE_TIMEOUT / 2, acceptor.send(&encoded(&handshake()))).await;

        assert!(connected.expect("the client does not wait for their timeout").1.is_ok());
        let evicted = timeout(HANDSHAKE_TIMEOUT / 2, idle[0].read(&mut [0])).await.expect("the oldest is evicted");
        assert_eq!(evicted.unwrap_or(0), 0);
    }

    #[tokio::test]
    async fn the_number_of_connections_is_limited() {
        let acceptor = TestAcceptor::open(1);
        let (_first, reply) = acceptor.send(&encoded(&handshake())).await;
        assert!(reply.is_ok());

        let (_second, reply) = acceptor.send(&encoded(&handshake())).await;

        assert_eq!(reply.unwrap_err(), ServerError::TooManyConnections { open: 1, max: 1 });
    }
}
