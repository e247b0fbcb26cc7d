//! Requests of clients and the replies of nodes, as plain types. `wire` encodes them.

mod error;

use core::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
pub use error::{ContextError, Precondition, ServerError, VersionLimit};
use smallvec::SmallVec;

use super::ring::{InvalidLayout, LayoutId, Partition, Ring, ShardMap};
use super::types::{ClusterId, CoreId, Dot, Key, NodeId, OperationId, Value, WallTime};
use crate::limits::{DEFAULT_TIMEOUT, MAX_NODES, MAX_PAGE_KEYS, MAX_TIMEOUT, MAX_TTL, MIN_TTL};

/// Everything that a client can send to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientRequest {
    /// A request for one key, or for one page of keys.
    Single(Request),
    /// Up to `MAX_BATCH_KEYS` GETs and PUTs, answered by [`Answer::Batch`] in the same order. A batch is no transaction:
    /// each request succeeds or fails alone.
    Batch(Vec<Request>),
    /// Check that the node responds. Answered by [`Answer::Pong`].
    Ping,
    /// Get the node's name, version and cores. Answered by [`Answer::Info`].
    Info,
    /// Get the owners of all partitions. Answered by [`Answer::Ring`].
    Ring {
        /// The layout that the client already has; the default, number 0, means none.
        known: LayoutId,
    },
}

/// A request that one core handles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Read all live siblings of a key, and its context.
    Get(Get),
    /// Write a value.
    Put(Put),
    /// Write a tombstone, also for a key that was never written.
    Delete(Delete),
    /// Read this node's own copy of a key: all versions, tombstones too, and who wrote each of them.
    Siblings(Key),
    /// List one page of the keys of a partition.
    ListKeys(ListKeys),
}

/// The quorum and timeout of a request. Zero means the cluster's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RequestOptions {
    /// The R of a read, or the W of a write.
    pub quorum: u8,
    /// Only owners count towards the quorum, not fallbacks (sloppy quorum off).
    pub strict: bool,
    /// This is a retry: the coordinator creates a version only if no replica that it asks knows the first try.
    pub retry: bool,
    /// The timeout in milliseconds, from the arrival of the request.
    pub timeout_ms: u32,
    /// The worst staleness that a read accepts, in milliseconds; [`Constraints::ANY_STALENESS`] accepts everything. `None`: R
    /// owners must respond.
    pub max_staleness_ms: Option<u32>,
    /// When the request was sent, so that no node begins it too late. `None` if the sender does not say.
    pub send_time: Option<SendTime>,
    /// When the value of a PUT expires; `None` for never. Other requests must not have it.
    pub expiry: Option<Expiry>,
    /// The reply to a GET names the owners that have responded.
    pub replica_names: bool,
}

/// When a request was sent. A node that was paused, or has more work than it can do, finds old requests in its sockets.
/// It does not begin those whose clients have turned to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendTime {
    /// The time in milliseconds, by a clock that all requests on a connection share. It may wrap around.
    pub sent_at_ms: u32,
    /// The node begins the request only if it was on its way for no longer than this. 0: the timeout decides.
    pub max_delay_ms: u16,
}

/// When a value expires, as the client says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// This many milliseconds after the coordinator has created the version: [`MIN_TTL`] to [`MAX_TTL`].
    After(u64),
    /// At this time, which must be in the future and at most [`MAX_TTL`] from now.
    At(WallTime),
}

impl Expiry {
    /// The time at which a value expires that is written now.
    ///
    /// # Errors
    /// [`Failure::AlreadyExpired`] if the time is not after `now`, and [`Failure::Malformed`] if the value would live
    /// for less than [`MIN_TTL`] or more than [`MAX_TTL`].
    pub fn resolve(self, now: WallTime) -> Result<WallTime, ServerError> {
        match self {
            Expiry::After(ms) => check_ttl(ms).map(|()| WallTime(now.0.saturating_add(ms))),
            Expiry::At(expires_at) if expires_at <= now => Err(ServerError::AlreadyExpired { expires_at, now }),
            Expiry::At(expires_at) if Duration::from_millis(expires_at.0 - now.0) > MAX_TTL => Err(malformed(format!(
                "the expiry time {} is more than 100 years away: give it in milliseconds since 1970",
                expires_at.0
            ))),
            Expiry::At(expires_at) => Ok(expires_at),
        }
    }
}

fn check_ttl(ms: u64) -> Result<(), ServerError> {
    if (MIN_TTL..=MAX_TTL).contains(&Duration::from_millis(ms)) {
        return Ok(());
    }
    Err(malformed(format!("a value can expire after 1 second to 100 years, not after {ms} ms")))
}

fn malformed(reason: impl Into<String>) -> ServerError {
    ServerError::Malformed { reason: reason.into() }
}

/// Validates a batch before any of its requests starts. `now` is the time of the cluster.
///
/// # Errors
/// The first error of [`Request::validate`] or [`Expiry::resolve`]. A retry may have expired since its first attempt
/// succeeded, so its expiry time is left to its coordinator.
pub fn validate_batch(requests: &[Request], now: WallTime) -> Result<(), ServerError> {
    for request in requests {
        request.validate()?;
        let terms = request.options();
        if let Some(expiry) = terms.expiry
            && !terms.retry
        {
            expiry.resolve(now)?;
        }
    }
    Ok(())
}

impl RequestOptions {
    /// A read accepts whatever can be had in time.
    pub const ANY_STALENESS: u32 = u32::MAX;
}

/// Read a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Get {
    /// The key to read.
    pub key: Key,
    /// Quorum and timeout.
    pub options: RequestOptions,
    /// The context of an earlier reply for this key: the read must show everything that the context has seen, or what
    /// replaced it.
    pub after: Option<Bytes>,
}

impl Get {
    /// A read of a key with the cluster's defaults.
    pub fn new(key: Key) -> Get {
        Get { key, options: RequestOptions::default(), after: None }
    }
}

/// Which versions a write replaces, as the client says.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum WriteMode {
    /// No context: the write replaces every value that was acknowledged before it started.
    #[default]
    Blind,
    /// `context: none`: the write replaces nothing, and leaves a sibling even if nobody else wrote meanwhile.
    Sibling,
    /// The context of an earlier reply: the write replaces exactly what that reply showed.
    Context(Bytes),
    /// Like [`WriteMode::Context`], but the write is refused if the key has changed since that reply.
    Unchanged(Bytes),
    /// The write is refused if the key has a value.
    Absent,
}

impl WriteMode {
    /// The context of the write; `None` if the client gives none.
    pub fn context(&self) -> Option<&Bytes> {
        match self {
            WriteMode::Context(token) | WriteMode::Unchanged(token) => Some(token),
            WriteMode::Blind | WriteMode::Sibling | WriteMode::Absent => None,
        }
    }

    /// Whether the write replaces all values, including those that the client has not read.
    pub fn is_blind(&self) -> bool {
        matches!(self, WriteMode::Blind | WriteMode::Absent)
    }
}

impl From<&WriteResult> for WriteMode {
    fn from(written: &WriteResult) -> WriteMode {
        WriteMode::Context(written.context.clone())
    }
}

impl From<Bytes> for WriteMode {
    fn from(context: Bytes) -> WriteMode {
        WriteMode::Context(context)
    }
}

/// Write a value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are named for what they hold")]
pub struct Put {
    pub key: Key,
    pub value: Value,
    pub mode: WriteMode,
    /// The client's id for this write, which makes retries safe.
    pub operation: Option<OperationId>,
    pub options: RequestOptions,
}

/// Delete a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are named for what they hold")]
pub struct Delete {
    pub key: Key,
    pub mode: WriteMode,
    /// The client's id for this delete, which makes retries safe.
    pub operation: Option<OperationId>,
    pub options: RequestOptions,
}

/// List the keys of a partition that hold a value: exactly those of which a GET with the same quorum would show one.
/// The order is that of their bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListKeys {
    /// The partition. [`Pager`](super::walk::Walk) goes through all of them.
    pub partition: Partition,
    /// List only keys that begin with this prefix.
    pub prefix: Bytes,
    /// The [`Page::next`] of the previous page; the listing continues after this key.
    pub after: Option<Key>,
    /// Most keys on the page, 1 to `MAX_PAGE_KEYS`.
    pub limit: u16,
    /// Quorum and timeout.
    pub options: RequestOptions,
}

/// A node's answer to a [`ClientRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientResponse {
    /// Answers [`Call::Single`].
    Single(Outcome),
    /// Answers [`Call::Batch`].
    Batch(Vec<Outcome>),
    /// Answers [`Call::Ping`].
    Pong,
    /// Answers [`Call::Info`].
    Info(NodeInfo),
    /// Answers [`Call::Ring`].
    Ring(RingMap),
}

/// The result of one request: a reply or a failure.
pub type Outcome = Result<Reply, ServerError>;

/// The result of a request that succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Replies to a GET, also if the key holds nothing.
    Read(ReadResult),
    /// Replies to a PUT or DELETE.
    Write(WriteResult),
    /// Replies to [`Request::Siblings`].
    Siblings(VersionList),
    /// Replies to a listing.
    Keys(Page),
}

/// How many replicas took part in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct QuorumReport {
    /// N: how many copies of the key the layout keeps.
    pub n: u8,
    /// The R or W that the request needed.
    pub required: u8,
    /// Owners that had responded when the coordinator replied.
    pub replicas: u8,
    /// Fallbacks that stored a copy in place of an owner.
    pub fallbacks: u8,
    /// Whether the coordinator sent a hedge.
    pub hedged: bool,
    /// Whether fewer than R owners have responded, because the read accepts that staleness.
    pub degraded: bool,
    /// A read shows every write that W owners had acknowledged more than this many milliseconds before the read. 0 if
    /// enough owners have responded; `None` if nothing is proven (docs/CONSISTENCY.md).
    pub staleness_ms: Option<u32>,
    /// Whether the reply lacks something that the context in [`Get::after`] has seen.
    pub behind_context: bool,
    /// Whether the core that replied is saturated: it gets more work than it can do.
    pub saturated: bool,
}

/// One value of a key, as a GET returns it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct Sibling {
    /// The id of the version.
    pub dot: Dot,
    /// The value.
    pub value: Value,
    /// When the coordinator created the version, by the time of the cluster.
    pub written_at: WallTime,
    /// When the value expires; `None` for never.
    pub expires_at: Option<WallTime>,
}

/// The result of a GET.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadResult {
    /// All live siblings, by dot; empty if the key is absent or deleted.
    pub siblings: Vec<Sibling>,
    /// The context. A write that passes this context on replaces exactly these siblings. A key that was never written
    /// has a context too.
    pub context: Bytes,
    /// How many replicas took part in the read.
    pub quorum: QuorumReport,
    /// The names of the owners that had responded; empty if the request does not ask for them ([`Constraints::replica_names`]).
    pub replica_names: Vec<String>,
}

/// The result of a PUT or DELETE.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct WriteResult {
    /// The id of the version. It is [`Dot::NONE`] if another write has already replaced the version, which can only
    /// happen with `remembered` or `incomplete`.
    pub dot: Dot,
    /// What the writer has now seen: pass this context on to the next write of the key.
    pub context: Bytes,
    /// The versions that the write replaced; empty if `remembered` is set.
    pub superseded: SmallVec<[Dot; 1]>,
    /// When the coordinator created the version, by the time of the cluster; 0 if `dot` is [`Dot::NONE`].
    pub written_at: WallTime,
    /// When the value expires; `None` for never.
    pub expires_at: Option<WallTime>,
    /// Whether an earlier try with the same operation id did the write. It is never set for a first attempt.
    pub deduplicated: bool,
    /// Whether the cluster may have created more than one version for this write. The write still counts once, but
    /// `superseded` may lack versions that it replaced, and other replies may know it by another dot.
    pub incomplete: bool,
    /// How many replicas took part in the write.
    pub quorum: QuorumReport,
}

/// The result of [`Request::Siblings`]: this node's own copy of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionList {
    /// All versions, tombstones too, by dot.
    pub versions: Vec<VersionInfo>,
    /// The context. A write that passes this context on replaces exactly these versions. A key that was never written
    /// has a context too.
    pub context: Bytes,
}

/// One version, and where it comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct VersionInfo {
    /// The id of the version.
    pub dot: Dot,
    /// The name of the node that created the version. If this node cannot tell, the actor in hexadecimal digits.
    pub node: String,
    /// The value; `None` for a tombstone.
    pub value: Option<Value>,
    /// When the coordinator created the version, by the time of the cluster.
    pub written_at: WallTime,
    /// When the value expires, or has expired; `None` for never.
    pub expires_at: Option<WallTime>,
    /// The client's id for the write, if the client gave one.
    pub operation: Option<OperationId>,
}

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Page {
    /// The keys, in the order of their bytes.
    pub keys: Vec<Key>,
    /// The next page begins after this key. `None` if the partition has no more keys. There may be more although this
    /// page is empty: an owner reads only so many deleted keys for one page.
    pub next: Option<Key>,
    /// How many replicas took part.
    pub quorum: QuorumReport,
}

/// The answer to [`Call::Info`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct NodeInfo {
    /// The node's name.
    pub name: String,
    /// The version of sloop that the node runs.
    pub version: String,
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The number of the node's data cores.
    pub cores: u16,
    /// The core that serves this connection.
    pub core: CoreId,
    /// The node's salt, from which clients compute the core of a partition.
    pub salt: u64,
    /// The number of partitions of the ring.
    pub partitions: u16,
    /// Milliseconds since the node started.
    pub uptime_ms: u64,
}

/// The answer to [`Call::Ring`]: all that a client needs to send each request straight to an owner of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingMap {
    /// The number and hash of the layout.
    pub layout_id: LayoutId,
    /// The number of partitions of the ring.
    pub partitions: u16,
    /// The number of owners of each partition.
    pub replication_factor: u8,
    /// The nodes of the layout, always in the same order for the same layout.
    pub nodes: Vec<RingNode>,
    /// The preference list of each partition in turn, as indices into `nodes`. `None` if the client already has this
    /// layout.
    pub replicas: Option<Vec<u16>>,
}

/// One node of the layout, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are named for what they hold")]
pub struct RingNode {
    pub id: NodeId,
    pub name: String,
    /// Where the node listens for clients. If the port is 0, the client uses the address at which it has reached the
    /// node.
    pub address: SocketAddr,
    pub shard_map: ShardMap,
    /// Whether the node responds, as far as the answering node knows.
    pub is_up: bool,
}

impl Reply {
    /// How many replicas took part; `None` if the request concerned this node alone.
    pub fn quorum_mut(&mut self) -> Option<&mut QuorumReport> {
        match self {
            Reply::Read(found) => Some(&mut found.quorum),
            Reply::Write(written) => Some(&mut written.quorum),
            Reply::Keys(page) => Some(&mut page.quorum),
            Reply::Siblings(_) => None,
        }
    }
}

impl ClientRequest {
    /// All requests in this call.
    pub fn requests(&self) -> &[Request] {
        match self {
            ClientRequest::Single(request) => std::slice::from_ref(request),
            ClientRequest::Batch(requests) => requests,
            ClientRequest::Ping | ClientRequest::Info | ClientRequest::Ring { .. } => &[],
        }
    }

    /// Whether the call writes anything.
    pub fn is_write(&self) -> bool {
        self.requests().iter().any(Request::is_write)
    }

    /// The keys of all requests in this call.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.requests().iter().filter_map(Request::key)
    }
}

impl Request {
    /// Checks that the options of the request apply to its kind and are in range, so that a node never ignores one.
    ///
    /// # Errors
    /// [`Failure::Malformed`], which names the option.
    #[inline(always)]
    pub fn validate(&self) -> Result<(), ServerError> {
        let RequestOptions { max_staleness_ms: stale_ms, replica_names: names, expiry, .. } = self.options();
        if !matches!(self, Request::Get(_)) {
            if stale_ms.is_some() {
                return Err(malformed("only a get can have a staleness bound"));
            }
            if names {
                return Err(malformed("only a get can ask for the names of the replicas that responded"));
            }
        }
        match (self, expiry) {
            (Request::Put(_), Some(Expiry::After(ms))) => check_ttl(ms),
            (Request::Put(_), _) => Ok(()),
            (_, Some(_)) => Err(malformed("only a put can have a time to live or an expiry time")),
            (Request::Delete(Delete { mode: WriteMode::Sibling, .. }), _) => {
                Err(malformed("a delete that replaces nothing has no effect: give the context of a read, or omit it"))
            }
            (Request::Delete(Delete { mode: WriteMode::Absent, .. }), _) => {
                Err(malformed("a delete on condition that the key is absent has no effect: omit the condition"))
            }
            (Request::ListKeys(ListKeys { limit, .. }), _) if !(1..=MAX_PAGE_KEYS).contains(&usize::from(*limit)) => {
                Err(malformed(format!("the limit of a page must be 1 to {MAX_PAGE_KEYS} keys, not {limit}")))
            }
            _ => Ok(()),
        }
    }

    /// The key of the request; `None` for a listing.
    pub fn key(&self) -> Option<&Key> {
        match self {
            Request::Get(get) => Some(&get.key),
            Request::Put(put) => Some(&put.key),
            Request::Delete(delete) => Some(&delete.key),
            Request::Siblings(key) => Some(key),
            Request::ListKeys(_) => None,
        }
    }

    /// The partition that the request is about. A listing can name one that the ring does not have.
    #[inline(always)]
    pub fn partition(&self, ring: Ring) -> Partition {
        match self {
            Request::Get(Get { key, .. })
            | Request::Put(Put { key, .. })
            | Request::Delete(Delete { key, .. })
            | Request::Siblings(key) => ring.partition(key),
            Request::ListKeys(keys) => keys.partition,
        }
    }

    /// The quorum and timeout of the request; the defaults if the request names none.
    #[inline]
    pub fn options(&self) -> RequestOptions {
        match self {
            Request::Get(get) => get.options,
            Request::Put(put) => put.options,
            Request::Delete(delete) => delete.options,
            Request::ListKeys(keys) => keys.options,
            Request::Siblings(_) => RequestOptions::default(),
        }
    }

    /// Mutable access to the quorum and timeout; `None` if the request has none.
    pub fn options_mut(&mut self) -> Option<&mut RequestOptions> {
        match self {
            Request::Get(get) => Some(&mut get.options),
            Request::Put(put) => Some(&mut put.options),
            Request::Delete(delete) => Some(&mut delete.options),
            Request::ListKeys(keys) => Some(&mut keys.options),
            Request::Siblings(_) => None,
        }
    }

    /// The client's id for the write; `None` if the request is no write, or has none.
    pub fn operation(&self) -> Option<&OperationId> {
        match self {
            Request::Put(put) => put.operation.as_ref(),
            Request::Delete(delete) => delete.operation.as_ref(),
            Request::Get(_) | Request::Siblings(_) | Request::ListKeys(_) => None,
        }
    }

    /// Mutable access to the operation id; `None` if the request is no write.
    pub fn operation_mut(&mut self) -> Option<&mut Option<OperationId>> {
        match self {
            Request::Put(put) => Some(&mut put.operation),
            Request::Delete(delete) => Some(&mut delete.operation),
            Request::Get(_) | Request::Siblings(_) | Request::ListKeys(_) => None,
        }
    }

    /// The timeout, from the arrival of the request.
    #[inline]
    pub fn timeout(&self) -> Duration {
        match self.options().timeout_ms {
            0 => DEFAULT_TIMEOUT,
            ms => Duration::from_millis(ms.into()).min(MAX_TIMEOUT),
        }
    }

    /// The time that is left for a request that was on its way for `waited`.
    ///
    /// # Errors
    /// [`Failure::TooLate`] if nobody waits for the request any more.
    #[inline]
    pub fn time_left(&self, waited: Duration) -> Result<Duration, ServerError> {
        let begin_ms = self.options().send_time.map_or(0, |sent| sent.max_delay_ms);
        let is_given_up = begin_ms != 0 && Duration::from_millis(begin_ms.into()) < waited;
        match self.timeout().checked_sub(waited) {
            Some(left) if !left.is_zero() && !is_given_up => Ok(left),
            _ => Err(ServerError::TooLate { waited_ms: u32::try_from(waited.as_millis()).unwrap_or(u32::MAX) }),
        }
    }

    /// Whether the request changes anything.
    pub fn is_write(&self) -> bool {
        matches!(self, Request::Put(_) | Request::Delete(_))
    }

    /// Whether the request is a delete, which a node accepts even if its disk is full.
    pub fn is_delete(&self) -> bool {
        matches!(self, Request::Delete(_))
    }

    /// Whether the request is a conditional write.
    pub fn is_conditional(&self) -> bool {
        let (Request::Put(Put { mode: causality, .. }) | Request::Delete(Delete { mode: causality, .. })) = self else {
            return false;
        };
        matches!(causality, WriteMode::Unchanged(_) | WriteMode::Absent)
    }
}

impl RingMap {
    /// Checks that all numbers are consistent, so that every index in `owners` refers to a node.
    ///
    /// # Errors
    /// [`InvalidLayout`] names the first inconsistency.
    pub fn validate(&self) -> Result<(), InvalidLayout> {
        let (nodes, copies) = (self.nodes.len(), usize::from(self.replication_factor));
        if !(1..=MAX_NODES).contains(&nodes) {
            return Err(InvalidLayout::NodeCount { nodes });
        }
        if let Some(node) = self.nodes.iter().find(|node| node.shard_map.count == 0) {
            return Err(InvalidLayout::NoCores { node: node.id });
        }
        let owners = self.replicas.as_ref().map_or(usize::from(self.partitions) * copies, Vec::len);
        let is_ring = Ring::try_new(self.partitions).is_some();
        if !is_ring || !(1..=nodes).contains(&copies) || owners != usize::from(self.partitions) * copies {
            return Err(InvalidLayout::ReplicaCount { replicas: owners, replication_factor: copies });
        }
        let stray = self.replicas.iter().flatten().position(|row| nodes <= usize::from(*row));
        match (&self.replicas, stray) {
            (Some(owners), Some(at)) => {
                let partition = Partition(u16::try_from(at / copies).expect("there are at most 32,768 partitions"));
                Err(InvalidLayout::NodeIndex { partition, index: owners[at], nodes })
            }
            _ => Ok(()),
        }
    }
}

/// The digest of a write's value, causality and expiry. A retry has the digest of its first try; another operation
/// under the same id has not.
pub fn write_digest(value: Option<&Value>, causality: &WriteMode, expiry: Option<Expiry>) -> u64 {
    let (mode, token): (u8, &[u8]) = match causality {
        WriteMode::Blind => (0, &[]),
        WriteMode::Sibling => (1, &[]),
        WriteMode::Context(token) => (2, token),
        WriteMode::Unchanged(token) => (3, token),
        WriteMode::Absent => (4, &[]),
    };
    let (way, time) = match expiry.filter(|_| value.is_some()) {
        None => (0, 0),
        Some(Expiry::After(ms)) => (1, ms),
        Some(Expiry::At(time)) => (2, time.0),
    };
    let kind = u64::from_le_bytes([mode, u8::from(value.is_some()), way, 0, 0, 0, 0, 0]);
    let token = if token.is_empty() { 0 } else { seahash::hash(token) };
    let parts = [kind, token, seahash::hash(value.map_or(&[], Value::as_bytes)), time];
    seahash::hash(parts.map(u64::to_le_bytes).as_flattened())
}
