//! Both sides of the node-to-node handshake, a mutual challenge-response that proves knowledge of the cluster secret.
//! The messages are defined in [`sloop_replication::codec::peer_handshake`].
//!
//! A node neither reads requests nor reveals anything about its cluster before it has verified the other side. If both
//! nodes have a certificate, the connection is upgraded to TLS before authentication. Callers must apply a timeout.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use sloop_replication::codec::auth::Secret;
use sloop_replication::codec::peer_handshake::{
    AuthRequest, AuthResponse, Challenge, Nonce, Transcript, decode_auth_response, decode_challenge,
    encode_auth_response, encode_challenge,
};
use sloop_runtime::entropy;
use sloop_runtime::net::inbound::PeerIdentity;
use sloop_tls::{ServerTls, Socket, TlsConfig, Transport};
use sloop_wire::DecodeError;
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, MAX_HANDSHAKE_REPLY_BYTES, SUPPORTED_VERSIONS, Token, Welcome,
};
use sloop_wire::message::ServerError;
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{ClusterId, CoreId, NodeId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::auth_failures;
use super::listener::wait_for_client_hello;

/// The identity and credentials that this node presents in handshakes.
#[derive(Clone, Debug)]
pub struct LocalIdentity {
    pub node: NodeId,
    /// The id of this boot, or 0 until the node has started.
    pub boot_id: u64,
    /// `None` until the node has joined a cluster.
    pub cluster: Option<ClusterId>,
    /// The cluster secret, which a configuration reload can change.
    pub secret: watch::Receiver<Secret>,
    /// The TLS settings, which a configuration reload can change.
    pub tls: watch::Receiver<TlsConfig>,
    /// Whether the node runs with `bootstrap = true`, in which case no other node may join it.
    pub is_standalone: bool,
}

impl LocalIdentity {
    /// Returns the features that this node supports on connections between nodes.
    pub(crate) fn features(&self) -> Features {
        if self.tls.borrow().server.is_some() { Features::TLS } else { Features::default() }
    }

    /// Returns the certificate for a connection on which both nodes support the `common` features, or `None` for
    /// plaintext.
    fn tls_for(&self, common: Features) -> Result<Option<Arc<ServerTls>>, ConnectionError> {
        let TlsConfig { server, is_required } = self.tls.borrow().clone();
        match server {
            Some(server) if common.contains(Features::TLS) => Ok(Some(server)),
            _ if is_required => Err(ConnectionError::TlsRequired),
            _ => Ok(None),
        }
    }
}

/// A node that has proven that it knows the cluster secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuthenticatedPeer {
    pub identity: PeerIdentity,
    /// The peer's cluster ID, which matches this node's, or `None` if the peer has not joined a cluster yet.
    pub cluster: Option<ClusterId>,
}

/// Why a connection between nodes failed. The connection cannot be used after any of these errors.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("connection error: {0}")]
    Io(#[from] io::Error),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("the TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("it has no certificate, and this node accepts only TLS (tls_required)")]
    TlsRequired,
    #[error("it sent an invalid message: {0}")]
    Wire(#[from] DecodeError),
    #[error("it rejected the connection: {0}")]
    Rejected(ServerError),
    #[error("this node has no room for the connection: {0}")]
    NotAdmitted(ServerError),
    #[error(
        "it does not accept the proof of this node: either its cluster_secret differs, or another node has this \
         address now"
    )]
    AuthenticationFailed,
    #[error("it belongs to cluster {theirs}, but this node belongs to {ours}")]
    ClusterMismatch { ours: ClusterId, theirs: ClusterId },
    #[error("it wants to join, but this node runs with bootstrap = true")]
    Standalone,
    #[error("a different node is listening there: \"{0}\"")]
    UnexpectedNode(String),
    #[error("connected to an unexpected core: {actual} of {cores:?}")]
    UnexpectedShard { actual: CoreId, cores: ShardMap },
    /// The gossip task is not accepting messages.
    #[error("the node is stopping")]
    Stopping,
}

/// Runs a step of a connection, and fails with [`ConnectionError::Timeout`] if it takes longer than `timeout`.
pub(crate) async fn with_timeout<T, E: Into<ConnectionError>>(
    timeout: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, ConnectionError> {
    tokio::time::timeout(timeout, step).await.map_err(|_| ConnectionError::Timeout(timeout))?.map_err(Into::into)
}

/// Runs the connecting side of the handshake. `to` is the expected node, if known. Returns the connection, upgraded to
/// TLS if both nodes support it, and leaves any bytes that followed the handshake in `buffer`.
pub(crate) async fn dial(
    mut socket: TcpStream,
    buffer: &mut BytesMut,
    (kind, core): (ConnectionKind, Option<CoreId>),
    to: Option<NodeId>,
    local: &LocalIdentity,
) -> Result<(Socket, Welcome), ConnectionError> {
    socket.set_nodelay(true)?;
    let secret = local.secret.borrow().primary();
    let features = local.features();
    let handshake = Handshake { versions: SUPPORTED_VERSIONS, features, kind, core, token: Token::default() };
    let mut out = BytesMut::new();
    handshake.encode(&mut out);
    socket.write_all(&out).await?;
    buffer.reserve(MAX_HANDSHAKE_REPLY_BYTES);
    let challenge = read_message(&mut socket, buffer, decode_challenge).await?.map_err(ConnectionError::Rejected)?;
    let mut socket = match local.tls_for(challenge.features)? {
        Some(tls) => tls.connect_node(socket).await.map_err(ConnectionError::Tls)?,
        None => Transport::Plain(socket),
    };
    let channel_binding = socket.channel_binding()?;
    let transcript = Transcript {
        handshake: &handshake,
        challenge: &challenge.nonce,
        channel_binding: &channel_binding,
        acceptor: to,
    };
    let request =
        AuthRequest::new(&secret, transcript, (local.node, local.boot_id, local.cluster), entropy::random_bytes());
    out.clear();
    request.encode(&mut out);
    send(&mut socket, &out).await?;
    let accepted = match read_message(&mut socket, buffer, decode_auth_response).await? {
        Ok(accepted) => accepted,
        // `Unauthorized` is only sent for a wrong proof.
        Err(ServerError::Unauthorized) => return Err(ConnectionError::AuthenticationFailed),
        Err(error) => return Err(ConnectionError::Rejected(error)),
    };
    if !accepted.verify(&secret, transcript, &request) {
        return Err(ConnectionError::AuthenticationFailed);
    }
    check_same_cluster(local.cluster, Some(accepted.welcome.cluster).filter(|cluster| *cluster != ClusterId::NONE))?;
    if to.is_some_and(|to| to != NodeId::from_name(&accepted.welcome.node)) {
        return Err(ConnectionError::UnexpectedNode(accepted.welcome.node));
    }
    Ok((socket, accepted.welcome))
}

/// Runs the accepting side of the handshake, after its first message has been read. The result is the same as for
/// [`dial`]. On failure, the reason is also sent to the peer. `on_large_input` is passed to [`ServerTls::accept_node`].
/// `admit` may still reject the peer once it is authenticated.
pub(crate) async fn accept(
    mut socket: TcpStream,
    buffer: &mut BytesMut,
    handshake: &Handshake,
    local: &LocalIdentity,
    welcome: Welcome,
    on_large_input: impl FnOnce() + Send + Sync + 'static,
    admit: impl FnOnce(NodeId) -> Result<(), ServerError>,
) -> Result<(Socket, AuthenticatedPeer), ConnectionError> {
    let secret = local.secret.borrow().clone();
    let mut out = BytesMut::new();
    let peer = socket.peer_addr()?;
    let nonce: Nonce = entropy::random_bytes();
    let tls = match local.tls_for(welcome.features) {
        Ok(tls) => tls,
        Err(error) => {
            let reason = "this node accepts only TLS: give your node a certificate (tls_cert, tls_key)".to_owned();
            encode_challenge(&mut out, &Err(ServerError::Forbidden { reason }));
            socket.write_all(&out).await?;
            return Err(error);
        }
    };
    encode_challenge(&mut out, &Ok(Challenge { version: welcome.version, features: welcome.features, nonce }));
    socket.write_all(&out).await?;
    let mut socket = match tls {
        Some(tls) => {
            wait_for_client_hello(&socket).await.map_err(ConnectionError::Tls)?;
            tls.accept_node(socket, on_large_input).await.map_err(ConnectionError::Tls)?
        }
        None => Transport::Plain(socket),
    };
    let channel_binding = socket.channel_binding()?;
    let transcript =
        Transcript { handshake, challenge: &nonce, channel_binding: &channel_binding, acceptor: Some(local.node) };
    buffer.reserve(MAX_HANDSHAKE_REPLY_BYTES);
    let request = read_message(&mut socket, buffer, AuthRequest::decode).await?;
    out.clear();
    // A joining node may know only this node's address. Peer connections carry requests, so they must name the node
    // that they expect.
    let any_acceptor = Transcript { acceptor: None, ..transcript };
    let is_proven = |secret: &Secret| {
        request.verify(secret, transcript)
            || (handshake.kind != ConnectionKind::Peer && request.verify(secret, any_acceptor))
    };
    // The response uses the dialer's secret, so that a connection depends on only one.
    let proven = secret.accepted().find(is_proven);
    let Some(secret) = proven else {
        // The proof covers the name of the expected node, so it also fails after an address was reassigned.
        auth_failures::log_and_delay(peer, "cluster secret, or the peer expects another node at this address").await;
        encode_auth_response(&mut out, &Err(ServerError::Unauthorized));
        send(&mut socket, &out).await?;
        return Err(ConnectionError::AuthenticationFailed);
    };
    if local.is_standalone && request.cluster.is_none() {
        let reason = "the node there runs with bootstrap = true, so no other node can join it. Replace bootstrap \
                      with join in its configuration, with the addresses of all nodes, and restart it";
        encode_auth_response(&mut out, &Err(ServerError::Forbidden { reason: reason.to_owned() }));
        send(&mut socket, &out).await?;
        return Err(ConnectionError::Standalone);
    }
    if let Err(error) = admit(request.node) {
        encode_auth_response(&mut out, &Err(error.clone()));
        send(&mut socket, &out).await?;
        return Err(ConnectionError::NotAdmitted(error));
    }
    // If the dialer belongs to another cluster, the welcome message tells it of the mismatch.
    encode_auth_response(&mut out, &Ok(AuthResponse::new(&secret, transcript, &request, welcome)));
    send(&mut socket, &out).await?;
    check_same_cluster(local.cluster, request.cluster)?;
    let identity = PeerIdentity { node: request.node, boot_id: request.boot_id, secret: secret.id() };
    Ok((socket, AuthenticatedPeer { identity, cluster: request.cluster }))
}

/// Writes a message and flushes it, because TLS buffers writes.
pub(super) async fn send(socket: &mut Socket, message: &[u8]) -> io::Result<()> {
    socket.write_all(message).await?;
    socket.flush().await
}

fn check_same_cluster(ours: Option<ClusterId>, theirs: Option<ClusterId>) -> Result<(), ConnectionError> {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(ConnectionError::ClusterMismatch { ours, theirs }),
        _ => Ok(()),
    }
}

/// Reads one message and removes it from the buffer. `decode` enforces a size limit, which bounds the buffer.
pub(super) async fn read_message<T>(
    socket: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    decode: impl Fn(&[u8]) -> Result<Option<(T, usize)>, DecodeError>,
) -> Result<T, ConnectionError> {
    loop {
        match decode(buffer)? {
            Some((message, length)) => {
                drop(buffer.split_to(length));
                return Ok(message);
            }
            None if socket.read_buf(buffer).await? == 0 => {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::handshake::Limits;
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing;

    const OURS: ClusterId = ClusterId(7);

    fn identity(name: &str, cluster: Option<ClusterId>, secret: &str) -> LocalIdentity {
        LocalIdentity { cluster, ..testing::identity(name, secret.as_bytes()) }
    }

    fn welcome() -> Welcome {
        Welcome {
            version: 1,
            features: Features::default(),
            cluster: OURS,
            core: CoreId(1),
            cores: 2,
            salt: 3,
            partitions: 16,
            limits: Limits { request_bytes: 1, response_bytes: 2, in_flight: 3 },
            node: "node-a".to_owned(),
        }
    }

    /// Runs both sides of a handshake with a node that accepts joins.
    async fn connect_to_member(
        dialer: LocalIdentity,
    ) -> (Result<Welcome, ConnectionError>, Result<AuthenticatedPeer, ConnectionError>) {
        run_handshake(dialer, identity("node-a", Some(OURS), "secret")).await
    }

    async fn run_handshake(
        dialer: LocalIdentity,
        acceptor: LocalIdentity,
    ) -> (Result<Welcome, ConnectionError>, Result<AuthenticatedPeer, ConnectionError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut buffer = BytesMut::new();
            let handshake = read_message(&mut socket, &mut buffer, Handshake::decode).await.unwrap();
            Ok(accept(socket, &mut buffer, &handshake, &acceptor, welcome(), || (), |_| Ok(())).await?.1)
        };
        let dialing = async {
            let socket = TcpStream::connect(address).await.unwrap();
            Ok(dial(socket, &mut BytesMut::new(), (ConnectionKind::Membership, None), None, &dialer).await?.1)
        };
        tokio::join!(dialing, accepting)
    }

    #[tokio::test]
    async fn nodes_with_the_same_secret_connect() {
        let (dialed, accepted) = connect_to_member(identity("node-b", Some(OURS), "secret")).await;
        assert_eq!(dialed.unwrap(), welcome());
        let peer = PeerIdentity { node: NodeId::from_name("node-b"), boot_id: 0, secret: Secret::new(b"secret").id() };
        assert_eq!(accepted.unwrap(), AuthenticatedPeer { identity: peer, cluster: Some(OURS) });

        let (dialed, accepted) = connect_to_member(identity("node-c", None, "secret")).await;
        assert!(dialed.is_ok());
        assert_eq!(accepted.unwrap().cluster, None, "a joining node has no cluster yet");
    }

    #[tokio::test]
    async fn standalone_node_rejects_joins() {
        let standalone = || LocalIdentity { is_standalone: true, ..identity("node-a", Some(OURS), "secret") };
        let (dialed, accepted) = run_handshake(identity("node-b", None, "secret"), standalone()).await;
        let error = dialed.unwrap_err().to_string();
        assert!(error.contains("Replace bootstrap with join"), "{error}");
        assert!(matches!(accepted, Err(ConnectionError::Standalone)));

        let (dialed, _) = run_handshake(identity("node-b", Some(OURS), "secret"), standalone()).await;
        assert!(dialed.is_ok(), "existing members can connect");
    }

    #[tokio::test]
    async fn wrong_secret_is_rejected_after_a_delay() {
        let started = tokio::time::Instant::now();
        let (dialed, accepted) = connect_to_member(identity("node-b", Some(OURS), "Secret")).await;
        assert!(started.elapsed().as_millis() >= 200, "guessing is slowed down");
        assert!(matches!(dialed, Err(ConnectionError::AuthenticationFailed)));
        assert!(matches!(accepted, Err(ConnectionError::AuthenticationFailed)));
    }

    #[tokio::test]
    async fn nodes_of_different_clusters_reject_each_other() {
        let (dialed, accepted) = connect_to_member(identity("node-b", Some(ClusterId(8)), "secret")).await;
        let expected = format!("it belongs to cluster {OURS}, but this node belongs to {}", ClusterId(8));
        assert_eq!(dialed.unwrap_err().to_string(), expected);
        assert!(matches!(accepted, Err(ConnectionError::ClusterMismatch { ours: OURS, theirs: ClusterId(8) })));
    }
}
