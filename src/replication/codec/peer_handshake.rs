//! The handshake between nodes: mutual challenge-response authentication with the cluster secret. Neither side accepts
//! any other message until the handshake has succeeded.
//!
//! ```text
//! dialer    handshake (kind 1, 2 or 3, no token)
//! acceptor  "SLOP", length u16, 2 u8, version u16, features u64, challenge 32 bytes
//!      or   "SLOP", length u16, 1 u8, error
//! dialer    "SLOP", length u16, node u64, boot id u64, cluster u128, nonce 32 bytes, MAC 32 bytes
//! acceptor  "SLOP", length u16, 3 u8, MAC 32 bytes, welcome as in `handshake`
//!      or   "SLOP", length u16, 1 u8, error
//! ```
//! Each side contributes a fresh nonce to the other's MAC, which prevents replay attacks. The secret is never sent.
//! Nodes without a configured secret use an empty one.
//!
//! If both sides support TLS, the dialer starts TLS after the challenge, and all later messages are encrypted. The MACs
//! cover the features and the TLS channel binding, so a man in the middle can neither downgrade nor intercept the
//! connection. Without TLS, an active attacker can tamper with the messages that follow the handshake.
//!
//! A dialer that has no cluster yet sends cluster id 0. A dialer from another cluster learns the acceptor's cluster id
//! from the welcome, and both sides close the connection.

use bytes::{BufMut, BytesMut};
use sloop_wire::handshake::{
    Decoded, Features, Handshake, HandshakeResult, MAX_HANDSHAKE_BYTES, Welcome, get_message, get_reply, get_welcome,
    put_message, put_reply, put_welcome,
};
use sloop_wire::types::{ClusterId, NodeId};

use super::auth::{CHALLENGE_BYTES, MAC_BYTES, Secret};

const CHALLENGE: u8 = 2;
const ACCEPTED: u8 = 3;

/// The random bytes that one side contributes to a handshake.
pub type Nonce = [u8; CHALLENGE_BYTES];

/// The parameters of a connection that both sides know. The MACs cover them, so tampering is detected.
#[derive(Clone, Copy, Debug)]
pub struct Transcript<'a> {
    /// The first message, as it was sent or received.
    pub handshake: &'a Handshake,
    /// The acceptor's nonce.
    pub challenge: &'a Nonce,
    /// The TLS channel binding (RFC 9266), or empty without TLS.
    pub channel_binding: &'a [u8],
    /// The node that the dialer expects, or `None` if it knows only an address. Without this field, an attacker at
    /// another node's address could relay the dialer's MAC to this node, and impersonate the dialer.
    pub acceptor: Option<NodeId>,
}

/// The acceptor's reply to the dialer's first message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    /// The negotiated protocol version.
    pub version: u16,
    /// The features that both sides support.
    pub features: Features,
    /// The nonce that the dialer's MAC must cover.
    pub nonce: Nonce,
}

/// The dialer's reply to a challenge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthRequest {
    /// The dialer's node id.
    pub node: NodeId,
    /// The id of the dialer's boot, which tells a member from its copies. It is 0 until the node has started.
    pub boot_id: u64,
    /// The dialer's cluster, or `None` if it has none yet.
    pub cluster: Option<ClusterId>,
    /// The nonce that the acceptor's MAC must cover.
    pub nonce: Nonce,
    /// Proves that the dialer knows the secret.
    pub mac: [u8; MAC_BYTES],
}

/// The acceptor's reply to a valid [`AuthRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthResponse {
    /// Proves that the acceptor knows the secret.
    pub mac: [u8; MAC_BYTES],
    /// Describes the acceptor.
    pub welcome: Welcome,
}

impl AuthRequest {
    /// Creates a request, and signs it for this connection.
    pub fn new(
        secret: &Secret,
        transcript: Transcript<'_>,
        (node, boot_id, cluster): (NodeId, u64, Option<ClusterId>),
        nonce: Nonce,
    ) -> AuthRequest {
        let request = AuthRequest { node, boot_id, cluster, nonce, mac: [0; MAC_BYTES] };
        let mac =
            secret.sign("dial", &[transcript.challenge, &request.signed_bytes(transcript), transcript.channel_binding]);
        AuthRequest { mac, ..request }
    }

    /// Whether the MAC is valid for this connection.
    pub fn verify(&self, secret: &Secret, transcript: Transcript<'_>) -> bool {
        let Transcript { challenge, channel_binding, .. } = transcript;
        secret.verify("dial", &[challenge, &self.signed_bytes(transcript), channel_binding], &self.mac)
    }

    /// Appends the request to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        put_message(out, MAX_HANDSHAKE_BYTES, |out| {
            out.put_u64_le(self.node.0);
            out.put_u64_le(self.boot_id);
            out.put_u128_le(self.cluster.map_or(0, |cluster| cluster.0));
            out.put_slice(&self.nonce);
            out.put_slice(&self.mac);
        });
    }

    /// Decodes the request at the start of `from`.
    ///
    /// # Errors
    /// Any [`DecodeError`](sloop_wire::codec::DecodeError), which means that the peer is not a sloop node.
    pub fn decode(from: &[u8]) -> Decoded<AuthRequest> {
        get_message(from, "authentication request", MAX_HANDSHAKE_BYTES, |body| {
            Ok(AuthRequest {
                node: NodeId(body.u64("node")?),
                boot_id: body.u64("boot id")?,
                cluster: Some(body.u128("cluster")?).filter(|&cluster| cluster != 0).map(ClusterId),
                nonce: body.array("nonce")?,
                mac: body.array("MAC")?,
            })
        })
    }

    /// Returns what the MAC covers besides the challenge and the channel binding: both node ids, the cluster, the
    /// dialer's boot id and nonce, and the kind and features of the connection.
    fn signed_bytes(&self, Transcript { handshake, acceptor, .. }: Transcript<'_>) -> BytesMut {
        let mut out = BytesMut::with_capacity(64);
        handshake.put_kind_and_core(&mut out);
        out.put_u64_le(self.node.0);
        out.put_u64_le(self.boot_id);
        out.put_u128_le(self.cluster.map_or(0, |cluster| cluster.0));
        out.put_slice(&self.nonce);
        out.put_u64_le(handshake.features.0);
        out.put_u64_le(acceptor.map_or(0, |node| node.0));
        out
    }
}

impl AuthResponse {
    /// Creates and signs the response to a verified request.
    pub fn new(secret: &Secret, transcript: Transcript<'_>, request: &AuthRequest, welcome: Welcome) -> AuthResponse {
        let Transcript { challenge, channel_binding, .. } = transcript;
        let mac = secret.sign("accept", &[&request.nonce, challenge, &encoded(&welcome), channel_binding]);
        AuthResponse { mac, welcome }
    }

    /// Whether the MAC is valid for this connection and request.
    pub fn verify(&self, secret: &Secret, transcript: Transcript<'_>, request: &AuthRequest) -> bool {
        let Transcript { challenge, channel_binding, .. } = transcript;
        secret.verify("accept", &[&request.nonce, challenge, &encoded(&self.welcome), channel_binding], &self.mac)
    }
}

fn encoded(welcome: &Welcome) -> BytesMut {
    let mut out = BytesMut::new();
    put_welcome(&mut out, welcome);
    out
}

/// Encodes the acceptor's reply to the dialer's first message.
pub fn encode_challenge(out: &mut BytesMut, challenge: &HandshakeResult<Challenge>) {
    put_reply(out, CHALLENGE, challenge, |out, challenge| {
        out.put_u16_le(challenge.version);
        out.put_u64_le(challenge.features.0);
        out.put_slice(&challenge.nonce);
    });
}

/// Decodes the acceptor's reply to the dialer's first message.
///
/// # Errors
/// Any [`DecodeError`](sloop_wire::codec::DecodeError), which means that the peer is not a sloop node.
pub fn decode_challenge(from: &[u8]) -> Decoded<HandshakeResult<Challenge>> {
    get_reply(from, "challenge", CHALLENGE, |body| {
        Ok(Challenge {
            version: body.u16("version")?,
            features: Features(body.u64("features")?),
            nonce: body.array("challenge")?,
        })
    })
}

/// Encodes the reply to an [`AuthRequest`].
pub fn encode_auth_response(out: &mut BytesMut, response: &HandshakeResult<AuthResponse>) {
    put_reply(out, ACCEPTED, response, |out, response| {
        out.put_slice(&response.mac);
        put_welcome(out, &response.welcome);
    });
}

/// Decodes the reply to an [`AuthRequest`].
///
/// # Errors
/// Any [`DecodeError`](sloop_wire::codec::DecodeError), which means that the peer is not a sloop node.
pub fn decode_auth_response(from: &[u8]) -> Decoded<HandshakeResult<AuthResponse>> {
    get_reply(from, "authentication response", ACCEPTED, |body| {
        Ok(AuthResponse { mac: body.array("MAC")?, welcome: get_welcome(body)? })
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::handshake::{ConnectionKind, Limits, SUPPORTED_VERSIONS, Token};
    use sloop_wire::message::ServerError;
    use sloop_wire::types::CoreId;

    use super::*;

    const CHALLENGE_NONCE: Nonce = [1; 32];
    const NONCE: Nonce = [2; 32];

    fn handshake(kind: ConnectionKind) -> Handshake {
        let core = Some(CoreId(3));
        Handshake { versions: SUPPORTED_VERSIONS, features: Features::default(), kind, core, token: Token::default() }
    }

    fn welcome() -> Welcome {
        Welcome {
            version: 1,
            features: Features::default(),
            cluster: ClusterId(7),
            core: CoreId(1),
            cores: 4,
            salt: 8,
            partitions: 1_024,
            limits: Limits { request_bytes: 1, response_bytes: 2, in_flight: 3 },
            node: "node-a".to_owned(),
        }
    }

    fn transcript<'a>(handshake: &'a Handshake, challenge: &'a Nonce) -> Transcript<'a> {
        Transcript { handshake, challenge, channel_binding: b"", acceptor: Some(NodeId(5)) }
    }

    fn request(secret: &Secret) -> AuthRequest {
        let handshake = handshake(ConnectionKind::Peer);
        AuthRequest::new(secret, transcript(&handshake, &CHALLENGE_NONCE), (NodeId(9), 6, Some(ClusterId(7))), NONCE)
    }

    fn challenge() -> Challenge {
        Challenge { version: 1, features: Features::default(), nonce: CHALLENGE_NONCE }
    }

    #[test]
    fn request_mac_covers_challenge_connection_and_node() {
        let secret = Secret::new(b"cluster");
        let request = request(&secret);
        let peer = handshake(ConnectionKind::Peer);
        let ours = transcript(&peer, &CHALLENGE_NONCE);
        assert!(request.verify(&secret, ours));
        assert!(!request.verify(&secret, transcript(&peer, &NONCE)));
        assert!(!request.verify(&secret, transcript(&handshake(ConnectionKind::Membership), &CHALLENGE_NONCE)));
        assert!(!request.verify(&Secret::new(b"other"), ours));
        let another = AuthRequest { node: NodeId(10), ..request.clone() };
        assert!(!another.verify(&secret, ours));
        let joiner = AuthRequest { cluster: None, ..request.clone() };
        assert!(!joiner.verify(&secret, ours));
        let offers_tls = Handshake { features: Features::TLS, ..handshake(ConnectionKind::Peer) };
        assert!(!request.verify(&secret, transcript(&offers_tls, &CHALLENGE_NONCE)), "TLS downgrade");
        assert!(!request.verify(&secret, Transcript { channel_binding: b"another", ..ours }), "man in the middle");
        for other in [None, Some(NodeId(6))] {
            assert!(!request.verify(&secret, Transcript { acceptor: other, ..ours }), "relay attack");
        }
    }

    #[test]
    fn response_mac_covers_request_and_welcome() {
        let secret = Secret::new(b"cluster");
        let request = request(&secret);
        let peer = handshake(ConnectionKind::Peer);
        let ours = transcript(&peer, &CHALLENGE_NONCE);
        let response = AuthResponse::new(&secret, ours, &request, welcome());
        assert!(response.verify(&secret, ours, &request));
        assert!(!response.verify(&Secret::new(b""), ours, &request));
        assert!(!response.verify(&secret, ours, &AuthRequest { nonce: [3; 32], ..request.clone() }));
        assert!(!response.verify(&secret, Transcript { channel_binding: b"another", ..ours }, &request));
        let node = "node-b".to_owned();
        let another = AuthResponse { welcome: Welcome { node, ..welcome() }, ..response };
        assert!(!another.verify(&secret, ours, &request));
    }

    #[test]
    fn messages_round_trip_and_match_golden_bytes() {
        let secret = Secret::new(b"cluster");
        let request = request(&secret);
        let response = Ok(AuthResponse::new(
            &secret,
            transcript(&handshake(ConnectionKind::Peer), &CHALLENGE_NONCE),
            &request,
            welcome(),
        ));
        let [mut one, mut two, mut three] = [(); 3].map(|()| BytesMut::new());
        encode_challenge(&mut one, &Ok(challenge()));
        request.encode(&mut two);
        encode_auth_response(&mut three, &response);
        assert_eq!([&one, &two, &three].map(hex::encode), GOLDEN);

        assert_eq!(decode_challenge(&one), Ok(Some((Ok(challenge()), one.len()))));
        assert_eq!(AuthRequest::decode(&two), Ok(Some((request, two.len()))));
        assert_eq!(decode_auth_response(&three), Ok(Some((response, three.len()))));
        for end in 0..two.len() {
            assert_eq!(AuthRequest::decode(&two[..end]), Ok(None));
        }
        assert!(decode_auth_response(&one).is_err(), "a challenge is not a response");
        assert!(decode_challenge(&three).is_err());
        let mut rejected = BytesMut::new();
        encode_challenge(&mut rejected, &Err(ServerError::ShuttingDown));
        assert_eq!(decode_auth_response(&rejected), Ok(Some((Err(ServerError::ShuttingDown), rejected.len()))));
    }

    const GOLDEN: [&str; 3] = [
        "534c4f502b0002010000000000000000000101010101010101010101010101010101010101010101010101010101010101",
        concat!(
            "534c4f5060000900000000000000060000000000000007000000000000000000000000000000020202020202020202020202",
            "02020202020202020202020202020202020202027599917fd6cf39a7460464a2b844a83f8617f4cdf050df630d6b69be45e5",
            "6e37",
        ),
        concat!(
            "534c4f505d0003460cbf88d20ee72738920713bf1a2d6b64e766acbe51487b3f4df3c108e3ac570100000000000000000007",
            "000000000000000000000000000000010004000800000000000000000401000000020000000300000006006e6f64652d61",
        ),
    ];

    proptest! {
        #[test]
        fn random_bytes_do_not_panic(noise in prop::collection::vec(any::<u8>(), 0..400)) {
            let framed = [&b"SLOP"[..], &u16::try_from(noise.len()).unwrap().to_le_bytes(), &noise].concat();
            for bytes in [noise, framed] {
                let _ = AuthRequest::decode(&bytes);
                let _ = decode_challenge(&bytes);
                let _ = decode_auth_response(&bytes);
            }
        }
    }
}
