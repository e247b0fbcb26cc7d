//! Both sides of the handshake between nodes. Each side proves the cluster secret to the other
//! (`wire::peer_handshake`).
//!
//! Without a valid proof, a node neither reads requests nor says anything about the cluster. If both nodes have an
//! identity for TLS, the connection is encrypted before the proofs. The caller must set a time limit for the handshake.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use sloop_protocol::codec::auth::Secret;
use sloop_protocol::codec::peer_handshake::{
    AuthRequest, AuthResponse, Challenge, Nonce, Transcript, decode_auth_response, decode_challenge,
    encode_auth_response, encode_challenge,
};
use sloop_runtime::entropy;
use sloop_tls::{ServerTls, Socket, TlsConfig, Transport};
use sloop_wire::DecodeError;
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, MAX_HANDSHAKE_REPLY_BYTES, Token, VersionRange, Welcome,
};
use sloop_wire::message::ServerError;
use sloop_wire::types::{ClusterId, CoreId, NodeId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::auth_failures;
use super::listener::wait_for_client_hello;

/// Identity of a node in a handshake.
#[derive(Clone, Debug)]
pub struct LocalIdentity {
    pub node: NodeId,
    /// `None` while the node joins one.
    pub cluster: Option<ClusterId>,
    /// The cluster secret, from the current configuration.
    pub secret: watch::Receiver<Secret>,
    /// What the node does about TLS, from the current configuration.
    pub tls: watch::Receiver<TlsConfig>,
    pub versions: VersionRange,
    /// Whether no other node can join the cluster, because the node is set to found one alone.
    pub is_standalone: bool,
}

impl LocalIdentity {
    /// The features that this node supports on connections between nodes.
    pub(crate) fn features(&self) -> Features {
        if self.tls.borrow().server.is_some() { Features::TLS } else { Features::default() }
    }

    /// The identity for a connection on which both nodes have these features; `None` if it stays plain.
    fn tls_for(&self, common: Features) -> Result<Option<Arc<ServerTls>>, HandshakeError> {
        let TlsConfig { server: identity, is_required } = self.tls.borrow().clone();
        match identity.filter(|_| common.contains(Features::TLS)) {
            None if is_required => Err(HandshakeError::TlsRequired),
            identity => Ok(identity),
        }
    }
}

/// A node that has proven the secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuthenticatedPeer {
    pub node: NodeId,
    /// The cluster of this node, or `None` if the other node has no cluster yet.
    pub cluster: Option<ClusterId>,
}

/// Why a handshake has failed. The connection cannot be used any more.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("TLS has failed: {0}")]
    Tls(io::Error),
    #[error("it has no certificate, and this node accepts only TLS (tls_required)")]
    TlsRequired,
    #[error("it sent an invalid message: {0}")]
    Wire(#[from] DecodeError),
    #[error("it refused: {0}")]
    Rejected(ServerError),
    #[error(
        "it does not accept the proof of this node: either its cluster_secret differs, or another node has this \
         address now"
    )]
    AuthenticationFailed,
    #[error("it belongs to cluster {theirs}, but this node belongs to {ours}")]
    ClusterMismatch { ours: ClusterId, theirs: ClusterId },
    #[error("it wants to join, but this node runs with found = true")]
    Standalone,
}

/// Begins a handshake as the side that connects. `to` is the expected node, if it is known. Returns the connection,
/// which is encrypted now if both nodes can do that. `read` then has the bytes after the handshake.
pub(crate) async fn dial(
    mut socket: TcpStream,
    read: &mut BytesMut,
    (kind, core): (ConnectionKind, Option<CoreId>),
    to: Option<NodeId>,
    party: &LocalIdentity,
) -> Result<(Socket, Welcome), HandshakeError> {
    let (secret, features) = (party.secret.borrow().clone(), party.features());
    let handshake = Handshake { versions: party.versions, features, kind, core, token: Token::default() };
    let mut out = BytesMut::new();
    handshake.encode(&mut out);
    socket.write_all(&out).await?;
    read.reserve(MAX_HANDSHAKE_REPLY_BYTES);
    let challenge = read_message(&mut socket, read, decode_challenge).await?.map_err(HandshakeError::Rejected)?;
    let mut socket = match party.tls_for(challenge.features)? {
        Some(identity) => identity.connect_node(socket).await.map_err(HandshakeError::Tls)?,
        None => Transport::Plain(socket),
    };
    let channel = socket.channel_binding()?;
    let transcript =
        Transcript { handshake: &handshake, challenge: &challenge.nonce, channel_binding: &channel, acceptor: to };
    let claim = AuthRequest::new(&secret, transcript, (party.node, party.cluster), entropy::random_bytes());
    out.clear();
    claim.encode(&mut out);
    send(&mut socket, &out).await?;
    let accepted = match read_message(&mut socket, read, decode_auth_response).await? {
        Ok(accepted) => accepted,
        // Only a wrong proof is refused as unauthorized.
        Err(ServerError::Unauthorized) => return Err(HandshakeError::AuthenticationFailed),
        Err(failure) => return Err(HandshakeError::Rejected(failure)),
    };
    if !accepted.verify(&secret, transcript, &claim) {
        return Err(HandshakeError::AuthenticationFailed);
    }
    check_same_cluster(party.cluster, Some(accepted.welcome.cluster).filter(|cluster| *cluster != ClusterId::NONE))?;
    Ok((socket, accepted.welcome))
}

/// Continues a handshake as the side that accepts, after the first message was read. Returns the connection, which is
/// encrypted now if both nodes can do that. `read` then has the bytes after the handshake. If the handshake fails, the
/// other side gets the reason first. `on_large_input` is as in [`Identity::accept_node`].
pub(crate) async fn accept(
    mut socket: TcpStream,
    read: &mut BytesMut,
    handshake: &Handshake,
    party: &LocalIdentity,
    welcome: Welcome,
    on_large_input: impl FnOnce() + Send + Sync + 'static,
) -> Result<(Socket, AuthenticatedPeer), HandshakeError> {
    let secret = party.secret.borrow().clone();
    let mut out = BytesMut::new();
    let peer = socket.peer_addr()?;
    let nonce: Nonce = entropy::random_bytes();
    let identity = match party.tls_for(welcome.features) {
        Ok(identity) => identity,
        Err(error) => {
            let reason = "this node accepts only TLS: give your node a certificate (tls_cert, tls_key)".to_owned();
            encode_challenge(&mut out, &Err(ServerError::Forbidden { reason }));
            socket.write_all(&out).await?;
            return Err(error);
        }
    };
    encode_challenge(&mut out, &Ok(Challenge { version: welcome.version, features: welcome.features, nonce }));
    socket.write_all(&out).await?;
    let mut socket = match identity {
        Some(identity) => {
            wait_for_client_hello(&socket).await.map_err(HandshakeError::Tls)?;
            identity.accept_node(socket, on_large_input).await.map_err(HandshakeError::Tls)?
        }
        None => Transport::Plain(socket),
    };
    let channel = socket.channel_binding()?;
    let transcript = Transcript { handshake, challenge: &nonce, channel_binding: &channel, acceptor: Some(party.node) };
    read.reserve(MAX_HANDSHAKE_REPLY_BYTES);
    let claim = read_message(&mut socket, read, AuthRequest::decode).await?;
    out.clear();
    // A node that joins or looks for members may know only an address. One that sends requests knows the node.
    let for_anybody = Transcript { acceptor: None, ..transcript };
    let is_proven = claim.verify(&secret, transcript)
        || (handshake.kind != ConnectionKind::Peer && claim.verify(&secret, for_anybody));
    if !is_proven {
        auth_failures::log_and_delay(peer, "cluster secret").await;
        encode_auth_response(&mut out, &Err(ServerError::Unauthorized));
        send(&mut socket, &out).await?;
        return Err(HandshakeError::AuthenticationFailed);
    }
    if party.is_standalone && claim.cluster.is_none() {
        let reason = "the node there runs with found = true, so no other node can join it. Replace found by join in \
                      its configuration, with the addresses of all nodes, and restart it";
        encode_auth_response(&mut out, &Err(ServerError::Forbidden { reason: reason.to_owned() }));
        send(&mut socket, &out).await?;
        return Err(HandshakeError::Standalone);
    }
    // The welcome tells a node of another cluster that the clusters differ.
    encode_auth_response(&mut out, &Ok(AuthResponse::new(&secret, transcript, &claim, welcome)));
    send(&mut socket, &out).await?;
    check_same_cluster(party.cluster, claim.cluster)?;
    Ok((socket, AuthenticatedPeer { node: claim.node, cluster: claim.cluster }))
}

/// Sends a whole message. An encrypted connection keeps a part back until it is flushed.
pub(super) async fn send(socket: &mut Socket, message: &[u8]) -> io::Result<()> {
    socket.write_all(message).await?;
    socket.flush().await
}

fn check_same_cluster(ours: Option<ClusterId>, theirs: Option<ClusterId>) -> Result<(), HandshakeError> {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(HandshakeError::ClusterMismatch { ours, theirs }),
        _ => Ok(()),
    }
}

/// Reads one message, and removes it from the buffer. Messages have a limited size, so this ends.
pub(super) async fn read_message<T>(
    socket: &mut (impl AsyncRead + Unpin),
    read: &mut BytesMut,
    decode: impl Fn(&[u8]) -> Result<Option<(T, usize)>, DecodeError>,
) -> Result<T, HandshakeError> {
    loop {
        match decode(read)? {
            Some((message, taken)) => {
                drop(read.split_to(taken));
                return Ok(message);
            }
            None if socket.read_buf(read).await? == 0 => {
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

    fn party(name: &str, cluster: Option<ClusterId>, secret: &str) -> LocalIdentity {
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

    /// Runs both sides of one handshake with a node that others can join.
    async fn connect_to_member(
        dialer: LocalIdentity,
    ) -> (Result<Welcome, HandshakeError>, Result<AuthenticatedPeer, HandshakeError>) {
        run_handshake(dialer, party("node-a", Some(OURS), "secret")).await
    }

    async fn run_handshake(
        dialer: LocalIdentity,
        acceptor: LocalIdentity,
    ) -> (Result<Welcome, HandshakeError>, Result<AuthenticatedPeer, HandshakeError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut read = BytesMut::new();
            let handshake = read_message(&mut socket, &mut read, Handshake::decode).await.unwrap();
            Ok(accept(socket, &mut read, &handshake, &acceptor, welcome(), || ()).await?.1)
        };
        let dialling = async {
            let socket = TcpStream::connect(address).await.unwrap();
            Ok(dial(socket, &mut BytesMut::new(), (ConnectionKind::Membership, None), None, &dialer).await?.1)
        };
        tokio::join!(dialling, accepting)
    }

    #[tokio::test]
    async fn nodes_with_the_same_secret_connect() {
        let (dialled, accepted) = connect_to_member(party("node-b", Some(OURS), "secret")).await;
        assert_eq!(dialled.unwrap(), welcome());
        assert_eq!(accepted.unwrap(), AuthenticatedPeer { node: NodeId::from_name("node-b"), cluster: Some(OURS) });

        let (dialled, accepted) = connect_to_member(party("node-c", None, "secret")).await;
        assert!(dialled.is_ok());
        assert_eq!(accepted.unwrap().cluster, None, "one that joins has no cluster yet");
    }

    #[tokio::test]
    async fn nobody_joins_a_node_that_may_found_another_cluster_alone() {
        let single = || LocalIdentity { is_standalone: true, ..party("node-a", Some(OURS), "secret") };
        let (dialled, accepted) = run_handshake(party("node-b", None, "secret"), single()).await;
        let refusal = dialled.unwrap_err().to_string();
        assert!(refusal.contains("Replace found by join"), "{refusal}");
        assert!(matches!(accepted, Err(HandshakeError::Standalone)));

        let (dialled, _) = run_handshake(party("node-b", Some(OURS), "secret"), single()).await;
        assert!(dialled.is_ok(), "a member is heard");
    }

    #[tokio::test]
    async fn a_node_with_another_secret_is_refused_and_told() {
        let started = tokio::time::Instant::now();
        let (dialled, accepted) = connect_to_member(party("node-b", Some(OURS), "Secret")).await;
        assert!(started.elapsed().as_millis() >= 200, "guessing is slowed down");
        assert!(matches!(dialled, Err(HandshakeError::AuthenticationFailed)));
        assert!(matches!(accepted, Err(HandshakeError::AuthenticationFailed)));
    }

    #[tokio::test]
    async fn nodes_of_two_clusters_refuse_each_other() {
        let (dialled, accepted) = connect_to_member(party("node-b", Some(ClusterId(8)), "secret")).await;
        let expected = format!("it belongs to cluster {OURS}, but this node belongs to {}", ClusterId(8));
        assert_eq!(dialled.unwrap_err().to_string(), expected);
        assert!(matches!(accepted, Err(HandshakeError::ClusterMismatch { ours: OURS, theirs: ClusterId(8) })));
    }
}
