//! The handshake: the first messages of a connection, before any frame.
//!
//! ```text
//! client  "SLOP", length u16, min u16, max u16, features u64, kind u8, core u16, token length u16, token
//! node    "SLOP", length u16, 0 u8, version u16, features u64, cluster u128, core u16, cores u16, salt u64,
//!                             partitions u16, request bytes u32, response bytes u32, in flight u32,
//!                             name length u16, name
//!    or   "SLOP", length u16, 1 u8, error
//! ```
//! A node that connects as a peer gets an authentication challenge instead of the welcome, or the same error.
//!
//! The length counts the bytes after it. Every future version must be able to read both messages. A later version may
//! append fields, up to the size limit, and this version ignores them. A connection that speaks another protocol is
//! rejected at the first byte that differs from the magic.

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{DecodeError, Reader, Result, put_bytes16, put_text, put_variant, unknown_tag};
use super::error::{get_error, put_error};
use crate::limits::MAX_NODE_NAME_BYTES;
use crate::message::{ClientResponse, Outcome, ReadResult, Reply, ServerError};
use crate::types::{ClusterId, CoreId, LengthError};

const MAGIC: [u8; 4] = *b"SLOP";
const HEADER_BYTES: usize = MAGIC.len() + 2;

/// Maximum size of the first message in bytes, which bounds the memory of an unauthenticated connection.
pub const MAX_HANDSHAKE_BYTES: usize = 512;

/// Maximum size of a handshake reply in bytes.
pub const MAX_HANDSHAKE_REPLY_BYTES: usize = 1_024;

/// Maximum length of an access token in bytes: enough for 128 random bytes in hexadecimal.
pub const MAX_TOKEN_BYTES: usize = 256;

const ANY_CORE: u16 = u16::MAX;

// The first byte of a reply.
const WELCOME: u8 = 0;
const REJECTION: u8 = 1;

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    /// The lowest version.
    pub min: u16,
    /// The highest version.
    pub max: u16,
}

/// The protocol versions that this build supports.
pub const SUPPORTED_VERSIONS: VersionRange = VersionRange { min: 1, max: 1 };

impl VersionRange {
    /// Returns the highest version that both sides support, if any.
    pub fn negotiate(self, other: VersionRange) -> Option<u16> {
        let highest = self.max.min(other.max);
        (self.min.max(other.min) <= highest).then_some(highest)
    }
}

/// A bit set of optional features. The welcome carries the intersection of both sides' features.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Features(pub u64);

impl Features {
    /// TLS between nodes, started after the challenge. Clients start TLS before the handshake instead.
    pub const TLS: Features = Features(1);

    /// Progress reports for a client's requests that are slow to arrive (see [`transfer`](crate::transfer)).
    pub const PROGRESS: Features = Features(2);

    /// Patches, and fields in the replies to reads.
    pub const FIELDS: Features = Features(4);

    /// The expiry of a key's fields in the replies to reads, and the flags of a patch that concern it.
    pub const KEY_TTL: Features = Features(8);

    /// Requests for changes.
    pub const CHANGES: Features = Features(16);
    /// The node can look up a patch, says that nothing was written when it refuses a write, and announces a graceful
    /// shutdown before it closes the connection.
    pub const LOOKUP: Features = Features(32);
    /// Values in the pages of a listing, including fields and their expiry.
    pub const LISTED_VALUES: Features = Features(64);
    /// Patches that restore the copy of a key, and the steps of counts in the replies to reads. An administrator may
    /// then send frames as large as responses.
    pub const COPIES: Features = Features(128);
    /// Patches of linearizable keys, and writes on condition that a key has a value.
    pub const HASHES: Features = Features(256);
    /// Hashes of more than [`MAX_SMALL_ENTRIES`](crate::limits::MAX_SMALL_ENTRIES) fields in the replies to reads.
    pub const LARGE_HASHES: Features = Features(4_096);
    /// [`ServerError::PatchNotFound`] in reply to a lookup.
    pub const NOT_FOUND: Features = Features(512);
    /// Ranges of keys, and patches of linearizable keys that have a condition, replace all fields or return counts.
    pub const QUERIES: Features = Features(2_048);
    /// The features with which a client can decode every reply.
    pub const ALL_REPLIES: Features = Features(
        Features::FIELDS.0
            | Features::KEY_TTL.0
            | Features::COPIES.0
            | Features::NOT_FOUND.0
            | Features::LARGE_HASHES.0,
    );
    /// All features of a client's connection.
    pub const CLIENT: Features = Features(
        Features::PROGRESS.0
            | Features::FIELDS.0
            | Features::KEY_TTL.0
            | Features::CHANGES.0
            | Features::LOOKUP.0
            | Features::LISTED_VALUES.0
            | Features::LARGE_HASHES.0
            | Features::COPIES.0
            | Features::HASHES.0
            | Features::QUERIES.0
            | Features::NOT_FOUND.0,
    );

    /// Returns the features that both sides have.
    #[must_use]
    pub fn intersection(self, other: Features) -> Features {
        Features(self.0 & other.0)
    }

    /// Whether all features of `required` are set.
    pub fn contains(self, required: Features) -> bool {
        self.intersection(required) == required
    }

    /// Replaces each reply that a client with these features cannot decode: by an error, unless it only has to lose
    /// what a copy needs. Returns `None` if the client can decode them all.
    #[inline]
    pub fn replace_unreadable(self, response: &ClientResponse) -> Option<ClientResponse> {
        match response {
            ClientResponse::Single(outcome) => self.substitute(outcome).map(ClientResponse::Single),
            ClientResponse::Batch(outcomes) if outcomes.iter().any(|outcome| self.substitute(outcome).is_some()) => {
                let checked =
                    outcomes.iter().map(|outcome| self.substitute(outcome).unwrap_or_else(|| outcome.clone()));
                Some(ClientResponse::Batch(checked.collect()))
            }
            _ => None,
        }
    }

    fn substitute(self, outcome: &Outcome) -> Option<Outcome> {
        if let Err(error @ ServerError::PatchNotFound { .. }) = outcome
            && !self.contains(Features::NOT_FOUND)
        {
            return Some(Err(error.clone().without_not_found()));
        }
        let (what, feature) = match outcome.as_ref().ok()? {
            reply if !self.contains(Features::FIELDS) && reply.has_fields() => ("fields", Features::FIELDS),
            Reply::Read(found) if !self.contains(Features::KEY_TTL) && found.fields_expire_at.is_some() => {
                ("a TTL for its fields", Features::KEY_TTL)
            }
            // Without either feature, a client takes any hash for plain bytes.
            reply
                if self.contains(Features::HASHES)
                    && !self.contains(Features::LARGE_HASHES)
                    && reply.has_large_hash() =>
            {
                ("more than 1,024 fields", Features::LARGE_HASHES)
            }
            _ if self.contains(Features::COPIES) => return None,
            Reply::Read(found) if !found.count_steps.is_empty() => {
                return Some(Ok(Reply::Read(ReadResult { count_steps: Vec::new(), ..found.clone() })));
            }
            Reply::Keys(page) if page.reads.iter().any(|(_, found)| !found.count_steps.is_empty()) => {
                let mut page = page.clone();
                for (_, found) in &mut page.reads {
                    found.count_steps.clear();
                }
                return Some(Ok(Reply::Keys(page)));
            }
            _ => return None,
        };
        let reason = format!(
            "the key has {what}, which this client cannot read without protocol feature {}: update the client library",
            feature.0
        );
        Some(Err(ServerError::WrongKeyKind { reason }))
    }
}

/// Purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionKind {
    /// Client requests.
    Client,
    /// Requests from a worker of another node, which first authenticates with the cluster secret.
    Peer,
    /// A push-pull exchange of membership state, authenticated with the cluster secret.
    Membership,
    /// Gossip over TCP, for a node that cannot be reached over UDP. It is authenticated with the cluster secret.
    Gossip,
}

const KINDS: [ConnectionKind; 4] =
    [ConnectionKind::Client, ConnectionKind::Peer, ConnectionKind::Membership, ConnectionKind::Gossip];

/// A client's access token. `Debug` redacts it.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Token(Bytes);

impl Token {
    /// Creates an access token. An empty one means that the client has none.
    ///
    /// # Errors
    /// [`LengthError`] if the token is too long.
    pub fn new(bytes: impl Into<Bytes>) -> std::result::Result<Token, LengthError> {
        let bytes = bytes.into();
        if bytes.len() <= MAX_TOKEN_BYTES {
            return Ok(Token(bytes));
        }
        Err(LengthError { what: "token", bytes: bytes.len(), min: 0, max: MAX_TOKEN_BYTES })
    }

    /// Returns the bytes. Compare them in constant time.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "({} bytes)", self.0.len())
    }
}

/// The first message of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handshake {
    /// The protocol versions that the client supports.
    pub versions: VersionRange,
    /// Optional features of the client.
    pub features: Features,
    /// Purpose of the connection.
    pub kind: ConnectionKind,
    /// Core that the client wants to reach; `None` for any.
    pub core: Option<CoreId>,
    /// The access token, which is empty if the client has none.
    pub token: Token,
}

/// Reply of a node that accepts a connection. After it, both sides send frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// Protocol version that both sides will use.
    pub version: u16,
    /// Features that both sides have.
    pub features: Features,
    /// Cluster of the node.
    pub cluster: ClusterId,
    /// The core that serves this connection.
    pub core: CoreId,
    /// Number of cores of the node.
    pub cores: u16,
    /// Random salt for the node's mapping of partitions to cores. Clients need it to compute which core serves a
    /// partition.
    pub salt: u64,
    /// Number of partitions of the ring.
    pub partitions: u16,
    /// Limits of this connection.
    pub limits: Limits,
    /// Name of the node.
    pub node: String,
}

/// Limits of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Largest frame that the node accepts, in bytes.
    pub request_bytes: u32,
    /// Largest frame that the node sends, in bytes.
    pub response_bytes: u32,
    /// Maximum number of pipelined requests. At this limit, the node stops reading until it has responded to one.
    pub in_flight: u32,
}

/// A node's reply to any handshake message. After an error, the node closes the connection.
pub type HandshakeResult<T> = std::result::Result<T, ServerError>;

/// Reply of a node to the first message.
pub type HandshakeReply = HandshakeResult<Welcome>;

/// A decoded message and its length in bytes; `None` if it is not complete yet.
pub type Decoded<T> = Result<Option<(T, usize)>>;

impl Handshake {
    /// Encodes the message.
    pub fn encode(&self, out: &mut BytesMut) {
        put_message(out, MAX_HANDSHAKE_BYTES, |out| {
            out.put_u16_le(self.versions.min);
            out.put_u16_le(self.versions.max);
            out.put_u64_le(self.features.0);
            self.put_kind_and_core(out);
            put_bytes16(out, self.token.as_bytes());
        });
    }

    /// Encodes the kind and the core.
    pub fn put_kind_and_core(&self, out: &mut BytesMut) {
        put_variant(out, &KINDS, self.kind);
        out.put_u16_le(self.core.map_or(ANY_CORE, |core| core.0));
    }

    /// Decodes the message at the start of `from`.
    ///
    /// # Errors
    /// [`DecodeError`] if the other side is not a sloop client.
    pub fn decode(from: &[u8]) -> Decoded<Handshake> {
        get_message(from, "handshake", MAX_HANDSHAKE_BYTES, |body| {
            Ok(Handshake {
                versions: VersionRange { min: body.u16("lowest version")?, max: body.u16("highest version")? },
                features: Features(body.u64("features")?),
                kind: body.variant("kind", &KINDS)?,
                core: match body.u16("core")? {
                    ANY_CORE => None,
                    core => Some(CoreId(core)),
                },
                token: Token(Bytes::copy_from_slice(body.bytes16("token", MAX_TOKEN_BYTES)?)),
            })
        })
    }
}

/// Encodes the reply to a handshake.
pub fn encode_handshake_reply(out: &mut BytesMut, handshake_reply: &HandshakeReply) {
    put_reply(out, WELCOME, handshake_reply, put_welcome);
}

/// Decodes the reply at the start of `from`.
///
/// # Errors
/// [`DecodeError`] if the other side is not a sloop node.
pub fn decode_handshake_reply(from: &[u8]) -> Decoded<HandshakeReply> {
    get_reply(from, "handshake reply", WELCOME, get_welcome)
}

/// Encodes the fields of a [`Welcome`].
pub fn put_welcome(out: &mut BytesMut, welcome: &Welcome) {
    out.put_u16_le(welcome.version);
    out.put_u64_le(welcome.features.0);
    out.put_u128_le(welcome.cluster.0);
    out.put_u16_le(welcome.core.0);
    out.put_u16_le(welcome.cores);
    out.put_u64_le(welcome.salt);
    out.put_u16_le(welcome.partitions);
    out.put_u32_le(welcome.limits.request_bytes);
    out.put_u32_le(welcome.limits.response_bytes);
    out.put_u32_le(welcome.limits.in_flight);
    put_text(out, &welcome.node, MAX_NODE_NAME_BYTES);
}

/// Decodes the fields of a [`Welcome`].
pub fn get_welcome(body: &mut Reader) -> Result<Welcome> {
    Ok(Welcome {
        version: body.u16("version")?,
        features: Features(body.u64("features")?),
        cluster: ClusterId(body.u128("cluster")?),
        core: CoreId(body.u16("core")?),
        cores: body.u16("cores")?,
        salt: body.u64("salt")?,
        partitions: body.u16("partitions")?,
        limits: Limits {
            request_bytes: body.u32("request bytes")?,
            response_bytes: body.u32("response bytes")?,
            in_flight: body.u32("in flight")?,
        },
        node: body.text("node", MAX_NODE_NAME_BYTES)?,
    })
}

/// Encodes a handshake reply: either `success_tag` followed by the reply's fields, or an error.
pub fn put_reply<T>(
    out: &mut BytesMut,
    success_tag: u8,
    reply: &HandshakeResult<T>,
    put: impl FnOnce(&mut BytesMut, &T),
) {
    put_message(out, MAX_HANDSHAKE_REPLY_BYTES, |out| match reply {
        Ok(reply) => {
            out.put_u8(success_tag);
            put(out, reply);
        }
        Err(error) => {
            out.put_u8(REJECTION);
            put_error(out, error);
        }
    });
}

/// Decodes a reply that [`put_reply`] encoded. Returns `None` until all of it has arrived.
pub fn get_reply<T>(
    from: &[u8],
    what: &'static str,
    success_tag: u8,
    get: impl FnOnce(&mut Reader) -> Result<T>,
) -> Decoded<HandshakeResult<T>> {
    get_message(from, what, MAX_HANDSHAKE_REPLY_BYTES, |body| match body.u8(what)? {
        REJECTION => Ok(Err(get_error(body)?)),
        tag if tag == success_tag => Ok(Ok(get(body)?)),
        tag => Err(unknown_tag(what, tag)),
    })
}

/// Encodes a handshake message of at most `max` bytes: the header, then what `body` writes.
pub fn put_message(out: &mut BytesMut, max: usize, body: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_slice(&MAGIC);
    out.put_u16_le(0);
    body(out);
    let length = out.len() - start;
    assert!(length <= max, "a handshake message has {length} bytes, the limit is {max}");
    let body_bytes = u16::try_from(length - HEADER_BYTES).expect("`max` is less than 65,536");
    out[start + MAGIC.len()..start + HEADER_BYTES].copy_from_slice(&body_bytes.to_le_bytes());
}

/// Decodes a message that [`put_message`] encoded. Returns `None` until all of it has arrived.
pub fn get_message<T>(
    from: &[u8],
    what: &'static str,
    max: usize,
    get: impl FnOnce(&mut Reader) -> Result<T>,
) -> Decoded<T> {
    let magic = &from[..from.len().min(MAGIC.len())];
    if !MAGIC.starts_with(magic) {
        let mut found = [0; MAGIC.len()];
        found[..magic.len()].copy_from_slice(magic);
        return Err(DecodeError::BadMagic { found });
    }
    let Some(length) = from.get(MAGIC.len()..HEADER_BYTES) else { return Ok(None) };
    let found = HEADER_BYTES + usize::from(u16::from_le_bytes([length[0], length[1]]));
    if found > max {
        return Err(DecodeError::TooLong { what, found, max });
    }
    let Some(body) = from.get(HEADER_BYTES..found) else { return Ok(None) };
    Ok(Some((get(&mut Reader::new(body))?, found)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Field, Page, QuorumReport, Sibling};
    use crate::types::{ActorId, Dot, Key, Value, WallTime};

    fn read(field: Option<&str>, fields_expire_at: Option<WallTime>) -> Outcome {
        let field = field.map(|name| Field { name: name.into(), is_counter: false });
        let dot = Dot { actor: ActorId(1), counter: 1 };
        let sibling = Sibling { field, dot, value: Value::default(), written_at: WallTime(1), expires_at: None };
        Ok(Reply::Read(ReadResult {
            siblings: vec![sibling],
            context: Bytes::new(),
            quorum: QuorumReport::default(),
            count_steps: Vec::new(),
            fields_expire_at,
            replica_names: vec![],
        }))
    }

    #[test]
    fn steps_of_counts_reach_only_clients_that_make_copies() {
        let Ok(Reply::Read(plain)) = read(Some("n"), None) else { unreachable!() };
        let with_steps = ReadResult { count_steps: plain.siblings.clone(), ..plain.clone() };
        let [plain, with_steps] = [plain, with_steps].map(|found| {
            let page = Page { reads: vec![(Key::new("k").unwrap(), found.clone())], ..Page::default() };
            ClientResponse::Batch(vec![Ok(Reply::Read(found)), Ok(Reply::Keys(page))])
        });
        assert_eq!(Features::CLIENT.replace_unreadable(&with_steps), None);
        assert_eq!(Features::FIELDS.replace_unreadable(&with_steps), Some(plain));
    }

    #[test]
    fn large_hash_is_refused_if_the_client_would_show_no_fields() {
        let (key, old) = (Key::new("=k").unwrap(), Features(Features::CLIENT.0 & !Features::LARGE_HASHES.0));
        for fields in [1_024, 1_025] {
            let Ok(Reply::Read(mut found)) = read(None, None) else { unreachable!() };
            found.context = crate::message::revision_context(&key, 1);
            found.siblings[0].value =
                crate::message::collection::encode(vec![[&b"f"[..]; 2]; fields]).unwrap().unwrap();
            let page = Page { reads: vec![(key.clone(), found.clone())], ..Page::default() };
            for reply in [Reply::Read(found.clone()), Reply::Keys(page), Reply::Group(vec![Ok(Reply::Read(found))])] {
                let response = ClientResponse::Single(Ok(reply));
                assert_eq!(old.replace_unreadable(&response).is_some(), fields > 1_024);
                assert_eq!(Features::CLIENT.replace_unreadable(&response), None);
                assert_eq!(Features::default().replace_unreadable(&response), None);
            }
        }
    }

    #[test]
    fn only_replies_that_need_a_missing_feature_are_refused() {
        let replies = [read(None, None), read(Some("a"), None), read(Some("a"), Some(WallTime(2)))];
        let batch = ClientResponse::Batch(replies.to_vec());
        assert_eq!(Features::CLIENT.replace_unreadable(&batch), None);
        let not_found = ClientResponse::Single(Err(ServerError::PatchNotFound { needed: 2 }));
        let missed_quorum = ClientResponse::Single(Err(ServerError::QuorumNotMet { needed: 2, got: 0 }));
        assert_eq!(Features::CLIENT.replace_unreadable(&not_found), None);
        assert_eq!(Features::LOOKUP.replace_unreadable(&not_found), Some(missed_quorum));
        assert_eq!(Features::default().replace_unreadable(&ClientResponse::Single(read(None, None))), None);

        for (features, readable, missing) in [(Features::default(), 1, "feature 4"), (Features::FIELDS, 2, "feature 8")]
        {
            let Some(ClientResponse::Batch(outcomes)) = features.replace_unreadable(&batch) else {
                panic!("{features:?} lacks {missing}");
            };
            assert_eq!((&outcomes[..readable], outcomes.len()), (&replies[..readable], replies.len()));
            for outcome in &outcomes[readable..] {
                let Err(ServerError::WrongKeyKind { reason }) = outcome else { panic!("{outcome:?}") };
                assert!(reason.contains(missing), "{reason}");
            }
        }
    }
}
