//! Client requests and their responses. [`request`](crate::request) and [`response`](crate::response) encode them.

mod changes;
mod copy;
mod edit;
mod error;
mod group;
pub mod hash;
mod hash_patch;
mod linearizable;
mod patch;
mod program;
mod refusal;

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
pub use changes::{CatchUpStatus, ChangedKeys, ListChanges};
pub use copy::{KeyCopy, SavedValue};
pub use edit::{Change, Edit, EditError, EditResult, SetCondition, TouchCondition, parse_integer};
pub use error::{ContextError, Precondition, ServerError, VersionLimit, describe_failed_write};
pub use group::{Group, Watch};
pub use hash_patch::HashPatch;
pub use linearizable::{OperationNumber, context_revision, revision_context};
pub use patch::{Field, FieldChange, Patch, PatchTtl};
pub use program::{ApplyRequest, Interpreter, Program, ProgramEffect};
pub use refusal::Refusal;

use super::ring::{InvalidLayout, LayoutId, Partition, Ring, ShardMap};
use super::types::{ClusterId, CoreId, Dot, DotList, Key, NodeId, OperationId, Value, WallTime};
use crate::limits::{
    DEFAULT_TIMEOUT, MAX_NODES, MAX_PAGE_KEYS, MAX_TIMEOUT, MAX_TTL, MAX_WAITING_VALUE_BYTES, MIN_TTL,
};

/// A message from a client to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientRequest {
    /// A request for one key, or for one page of a listing.
    Single(Request),
    /// Up to [`MAX_BATCH_KEYS`](crate::limits::MAX_BATCH_KEYS) GETs, PUTs and patches, answered by
    /// [`ClientResponse::Batch`] in the same order. A batch is not a transaction: each request succeeds or fails alone.
    Batch(Vec<Request>),
    /// Check that the node responds. Answered by [`ClientResponse::Pong`].
    Ping,
    /// Get the node's name, version and cores. Answered by [`ClientResponse::Info`].
    Info,
    /// Have the node log that this client is deleting all keys with a prefix. Answered by [`ClientResponse::Pong`].
    AnnounceDelete {
        /// The length of the prefix, which may itself be a secret. 0 stands for all keys.
        prefix_bytes: u16,
    },
    /// Have the node record that this client has just backed up all keys. Answered by [`ClientResponse::Pong`].
    AnnounceBackup,
    /// Get the replicas of all partitions. Answered by [`ClientResponse::Ring`].
    Ring {
        /// The layout that the client has cached. The default, number 0, means none.
        known: LayoutId,
        /// Asks for [`RingMap::regions`].
        wants_regions: bool,
    },
}

/// A request that concerns a single partition, and is therefore handled by a single shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Read all live siblings of a key, and its context.
    Get(Get),
    /// Write a value.
    Put(Put),
    /// Write a tombstone, even if the key was never written.
    Delete(Delete),
    /// Change some fields of an ordinary key.
    Patch(Patch),
    /// Change a linearizable key according to its current value.
    Edit(Edit),
    /// Apply several requests to a linearizable key at once.
    Group(Group),
    /// Read all versions that this node stores for a key, including tombstones, without contacting other replicas.
    Siblings(Key),
    /// List one page of the keys of a partition.
    ListKeys(ListKeys),
    /// List the keys that have changed since a cursor.
    Changes(ListChanges),
}

/// Per-request options. Zero selects the cluster's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RequestOptions {
    /// The R of a read or the W of a write (the consistency level): a number of replicas, or
    /// [`LOCAL_QUORUM`](crate::quorum::LOCAL_QUORUM).
    pub quorum: u8,
    /// Disables the sloppy quorum: only replicas count towards W, and fallback nodes do not.
    pub strict: bool,
    /// Marks the request as a retry. The coordinator then creates a version only if none of the replicas that it asks
    /// has seen an earlier attempt.
    pub retry: bool,
    /// For a write to an ordinary key, the milliseconds since its first attempt was sent. The write's timestamp and TTL
    /// count from then, and a blind write keeps the values that were written since.
    pub age_ms: u32,
    /// The timeout in milliseconds, from the arrival of the request.
    pub timeout_ms: u32,
    /// The maximum staleness that a read accepts, in milliseconds, or [`RequestOptions::ANY_STALENESS`]. With `None`, R
    /// replicas must respond.
    pub max_staleness_ms: Option<u32>,
    /// When the request was sent, which lets a node drop it if it was queued for too long.
    pub send_time: Option<SendTime>,
    /// When the value of a PUT or edit, or the key of a patch, expires, or `None` for never. Invalid on other requests.
    pub expiry: Option<Expiry>,
    /// Asks for the names of the replicas that responded to a GET.
    pub replica_names: bool,
}

/// When a request was sent. A paused or overloaded node finds old requests in its socket buffers, and uses this to shed
/// those whose clients have already failed over to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendTime {
    /// The time in milliseconds, on a clock that all requests of a connection share. It may wrap around.
    pub sent_at_ms: u32,
    /// The node rejects the request if it was in transit for longer than this. With 0, only the timeout applies.
    pub max_delay_ms: u16,
}

/// The expiry of a value, as specified by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// A time to live in milliseconds, from [`MIN_TTL`] to [`MAX_TTL`]. It starts at the write's timestamp.
    After(u64),
    /// An absolute expiry time, which must be in the future and at most [`MAX_TTL`] from now.
    At(WallTime),
}

impl Expiry {
    /// Returns the expiry time of a value that is written at `now`.
    ///
    /// # Errors
    /// [`ServerError::AlreadyExpired`] if the time is not after `now`, and [`ServerError::Malformed`] if the value
    /// would live for less than [`MIN_TTL`] or more than [`MAX_TTL`].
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

    /// Like [`Expiry::resolve`], but accepts a time that has passed.
    ///
    /// # Errors
    /// [`ServerError::Malformed`], as for [`Expiry::resolve`].
    pub fn resolve_even_if_past(self, now: WallTime) -> Result<WallTime, ServerError> {
        match self {
            // A reply encodes "never" as 0.
            Expiry::At(expires_at) if expires_at <= now => Ok(expires_at.max(WallTime(1))),
            _ => self.resolve(now),
        }
    }
}

fn check_ttl(ms: u64) -> Result<(), ServerError> {
    if (MIN_TTL..=MAX_TTL).contains(&Duration::from_millis(ms)) {
        return Ok(());
    }
    Err(malformed(format!("the time to live must be 1 ms to 100 years, not {ms} ms")))
}

fn malformed(reason: impl Into<String>) -> ServerError {
    ServerError::Malformed { reason: reason.into() }
}

/// Validates a batch before any of its requests starts. `now` is the cluster time.
///
/// # Errors
/// The first error of [`Request::validate`] or [`Expiry::resolve`], or [`ServerError::Malformed`] for a put that waits.
/// The expiry time of a retry is left for its coordinator to check, because it may have passed since the first attempt
/// succeeded.
pub fn validate_batch(requests: &[Request], now: WallTime) -> Result<(), ServerError> {
    for request in requests {
        request.validate()?;
        if matches!(request, Request::Put(Put { mode: WriteMode::WaitUntilAbsent, .. })) {
            return Err(malformed("a put that waits would hold up its whole batch: send it separately"));
        }
        let options = request.options();
        if let Some(expiry) = options.expiry
            && !options.retry
        {
            expiry.resolve(now)?;
        }
    }
    Ok(())
}

impl RequestOptions {
    /// The staleness bound that accepts the best result available before the timeout, however stale it is.
    pub const ANY_STALENESS: u32 = u32::MAX;

    /// Returns the timeout: the default for 0, and at most [`MAX_TIMEOUT`].
    #[inline]
    pub fn timeout(&self) -> Duration {
        match self.timeout_ms {
            0 => DEFAULT_TIMEOUT,
            ms => Duration::from_millis(ms.into()).min(MAX_TIMEOUT),
        }
    }

    /// Returns the remaining timeout of a request that was sent `waited` ago.
    ///
    /// # Errors
    /// [`ServerError::TooLate`] if the request has timed out, or has exceeded [`SendTime::max_delay_ms`].
    #[inline]
    pub fn time_left(&self, waited: Duration) -> Result<Duration, ServerError> {
        let max_delay_ms = self.send_time.map_or(0, |sent| sent.max_delay_ms);
        let is_abandoned = max_delay_ms != 0 && waited > Duration::from_millis(max_delay_ms.into());
        match self.timeout().checked_sub(waited) {
            Some(left) if !left.is_zero() && !is_abandoned => Ok(left),
            _ => Err(ServerError::TooLate { waited_ms: u32::try_from(waited.as_millis()).unwrap_or(u32::MAX) }),
        }
    }
}

/// Read a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Get {
    /// The key to read.
    pub key: Key,
    /// Quorum and timeout.
    pub options: RequestOptions,
    /// The context of an earlier reply for this key. The read must reflect every write in that context, which provides
    /// read-your-writes and monotonic reads.
    pub after: Option<Bytes>,
}

impl Get {
    /// Creates a read with the cluster's default options.
    pub fn new(key: Key) -> Get {
        Get { key, options: RequestOptions::default(), after: None }
    }
}

/// Selects which versions a write replaces, and whether it is conditional.
///
/// A conditional write needs a linearizable key. The context of such a key stands for its revision, so both modes with
/// a context mean compare-and-set there.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum WriteMode {
    /// No context: the write replaces every value that was acknowledged before it started.
    #[default]
    Blind,
    /// `context: none`: the write replaces nothing, so it adds a sibling even without a concurrent write.
    Sibling,
    /// A write with the context of an earlier reply, which replaces exactly the versions that the reply reflected.
    Context(Bytes),
    /// Compare-and-set: the write is rejected if the key has changed since the reply with this context.
    Unchanged(Bytes),
    /// The write is rejected if the key has a value.
    Absent,
    /// Compare-and-set: the write is rejected unless the key has this revision. 0 means that it has no value.
    Revision(u64),
    /// Like [`WriteMode::Absent`], but the put waits in line until the linearizable key has no value. It is rejected
    /// only when its timeout ends.
    WaitUntilAbsent,
    /// Like [`WriteMode::Sibling`], but for restoring a key that concurrent writes had pushed over the limits on
    /// siblings or bytes. It needs the `admin` permission.
    RestoredSibling,
    /// The write is rejected unless the key has a value. It needs cluster version 5.
    Present,
}

impl WriteMode {
    /// Returns the context that the client supplied, if any.
    pub fn context(&self) -> Option<&Bytes> {
        match self {
            WriteMode::Context(token) | WriteMode::Unchanged(token) => Some(token),
            _ => None,
        }
    }

    /// Whether the write replaces all values, including those that the client has not read.
    pub fn is_blind(&self) -> bool {
        matches!(self, WriteMode::Blind | WriteMode::Absent | WriteMode::WaitUntilAbsent)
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
#[expect(missing_docs, reason = "the other fields are self-explanatory")]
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
#[expect(missing_docs, reason = "the other fields are self-explanatory")]
pub struct Delete {
    pub key: Key,
    pub mode: WriteMode,
    /// The client's id for this delete, which makes retries safe.
    pub operation: Option<OperationId>,
    pub options: RequestOptions,
}

/// List the keys of a partition, in byte order. A key is listed if and only if a GET with the same quorum would return
/// a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListKeys {
    /// The partition to list. A [`Pager`](super::pager::Pager) iterates over all of them.
    pub partition: Partition,
    /// Only keys that start with this prefix are listed.
    pub prefix: Bytes,
    /// The [`Page::next`] of the previous page; the listing continues after this key.
    pub after: Option<Key>,
    /// Maximum number of keys on the page, from 1 to [`MAX_PAGE_KEYS`].
    pub limit: u16,
    /// Asks for [`Page::reads`].
    pub with_values: bool,
    /// Quorum and timeout.
    pub options: RequestOptions,
}

/// A node's response to a [`ClientRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientResponse {
    /// Answers [`ClientRequest::Single`].
    Single(Outcome),
    /// Answers [`ClientRequest::Batch`].
    Batch(Vec<Outcome>),
    /// Answers [`ClientRequest::Ping`].
    Pong,
    /// Answers [`ClientRequest::Info`].
    Info(NodeInfo),
    /// Answers [`ClientRequest::Ring`].
    Ring(RingMap),
}

/// The result of one [`Request`].
pub type Outcome = Result<Reply, ServerError>;

/// The result of a request that succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The result of a GET, even if the key does not exist.
    Read(ReadResult),
    /// The result of a PUT, DELETE or patch.
    Write(WriteResult),
    /// The result of an edit other than a patch, even if it has changed nothing.
    Edit(EditResult),
    /// The outcomes of the requests of a [`Group`], in order and without quorum reports.
    Group(Vec<Outcome>),
    /// The result of [`Request::Siblings`].
    Siblings(VersionList),
    /// One page of a listing.
    Keys(Page),
    /// The result of [`Request::Changes`].
    Changes(ChangedKeys),
}

/// The quorum that a request achieved, and the consistency that follows from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct QuorumReport {
    /// N, the replication factor.
    pub n: u8,
    /// The R or W that the request needed.
    pub required: u8,
    /// Number of replicas that had responded when the coordinator replied.
    pub replicas: u8,
    /// Number of fallback nodes that stored the write in place of a replica (sloppy quorum).
    pub fallbacks: u8,
    /// Number of zones in which a write was durable when the coordinator replied, or 0 for a read. Nodes without a zone
    /// count as one zone.
    pub zones: u8,
    /// Whether the coordinator sent a hedged request.
    pub hedged: bool,
    /// For a read, whether fewer than R replicas responded, which its staleness bound allowed. For a blind write,
    /// whether it may have left earlier values as siblings.
    pub degraded: bool,
    /// The staleness bound of a read: it reflects every write that W replicas had acknowledged more than this many
    /// milliseconds earlier. 0 if enough replicas responded. `None` if no bound is known, or a fallback may hold writes
    /// (docs/concepts/staleness.md).
    pub staleness_ms: Option<u32>,
    /// Whether the reply is missing a write that is included in the context passed in [`Get::after`].
    pub behind_context: bool,
    /// Whether the worker that replied is saturated, which tells the client not to send it hedged requests.
    pub saturated: bool,
}

/// One value of a key, as a GET returns it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct Sibling {
    /// The id of the version.
    pub dot: Dot,
    /// The field that the value belongs to, or `None` for the value of a put.
    pub field: Option<Field>,
    /// The value.
    pub value: Value,
    /// When the write was first sent, in cluster time.
    pub written_at: WallTime,
    /// When the value expires, by its own TTL or with the fields of its key; `None` for never.
    pub expires_at: Option<WallTime>,
}

/// The result of a GET.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadResult {
    /// All live values, sorted by dot, and then one for each counter. Empty if the key is absent or deleted.
    pub siblings: Vec<Sibling>,
    /// When the key's fields and counters expire, if a patch has given it a TTL that is still running. The TTL outlasts
    /// the removal of the last field.
    pub fields_expire_at: Option<WallTime>,
    /// The causal context. A write that passes it back replaces exactly these siblings. A key that was never written
    /// has a context too.
    pub context: Bytes,
    /// The quorum that the read achieved.
    pub quorum: QuorumReport,
    /// The names of the replicas that responded. Empty unless [`RequestOptions::replica_names`] was set.
    pub replica_names: Vec<String>,
}

/// The result of a PUT, DELETE or patch.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct WriteResult {
    /// The id of the version. It is [`Dot::NONE`] if another write has already replaced the version, which can only
    /// happen with `deduplicated` or `incomplete`.
    pub dot: Dot,
    /// The causal context after the write, for use in the next write of the key. That of a patch covers no field, and
    /// is only good for reading your own write.
    pub context: Bytes,
    /// The versions that a put or delete replaced, other than fields. Empty if `deduplicated` is set.
    pub superseded: DotList,
    /// When the write was first sent, in cluster time. 0 if `dot` is [`Dot::NONE`].
    pub written_at: WallTime,
    /// When the value of a put, or the key of a patch, expires; `None` for never.
    pub expires_at: Option<WallTime>,
    /// Whether an earlier attempt with the same operation id performed the write. Never set on a first attempt.
    pub deduplicated: bool,
    /// Whether the write was sent more than once, so that another attempt may create a second version. `superseded` may
    /// then omit versions, and the value can return as a sibling (docs/concepts/guarantees.md).
    pub incomplete: bool,
    /// The quorum that the write achieved.
    pub quorum: QuorumReport,
}

/// The result of [`Request::Siblings`]: the versions of a key that one node stores.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct VersionList {
    /// All versions, including tombstones, sorted by dot.
    pub versions: Vec<VersionInfo>,
    /// The causal context. A write that passes it back replaces exactly these versions. A key that was never written
    /// has a context too.
    pub context: Bytes,
}

/// A stored version and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct VersionInfo {
    /// The id of the version.
    pub dot: Dot,
    /// The name of the node that created the version, or the actor id in hexadecimal if that node is unknown.
    pub node: String,
    /// The field that the version belongs to, if any. A tombstone with an empty name holds the TTL of the key.
    pub field: Option<Field>,
    /// The value; `None` for a tombstone.
    pub value: Option<Value>,
    /// When the write was first sent, in cluster time.
    pub written_at: WallTime,
    /// When the value expires, or has expired; `None` for never.
    pub expires_at: Option<WallTime>,
    /// The client's id for the write, if the client gave one.
    pub operation: Option<OperationId>,
}

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Page {
    /// The keys, in byte order.
    pub keys: Vec<Key>,
    /// For some of the keys, in the same order, what a get with the listing's quorum would have returned. A key has no
    /// such result if it is large or its replicas differ, or unless [`ListKeys::with_values`] is set.
    pub reads: Vec<(Key, ReadResult)>,
    /// The key after which the next page starts, or `None` at the end of the partition. Even an empty page may be
    /// followed by more pages, because a replica scans only a limited number of tombstones per page.
    pub next: Option<Key>,
    /// The quorum that the listing achieved.
    pub quorum: QuorumReport,
}

/// The response to [`ClientRequest::Info`].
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
    /// The cluster time according to the node, in milliseconds since 1970.
    pub time_ms: u64,
}

/// The response to [`ClientRequest::Ring`], with which a client routes each request directly to a replica of its key
/// (token-aware routing).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingMap {
    /// The number and hash of the layout.
    pub layout_id: LayoutId,
    /// The number of partitions of the ring.
    pub partitions: u16,
    /// The number of replicas of each partition.
    pub replication_factor: u8,
    /// The nodes of the layout, always in the same order for the same layout.
    pub nodes: Vec<RingNode>,
    /// The preference lists of all partitions, concatenated, as indices into `nodes`. `None` if the client already has
    /// this layout.
    pub replicas: Option<Vec<u16>>,
    /// `None` unless the client has asked for it.
    pub regions: Option<RingRegions>,
}

/// What a client needs to keep requests with a local quorum in one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingRegions {
    /// The region of each of the [`RingMap::nodes`].
    pub names: Vec<String>,
    /// Whether reads use a local quorum by default.
    pub has_local_reads: bool,
    /// Whether writes use a local quorum by default.
    pub has_local_writes: bool,
}

/// One node of the layout, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are self-explanatory")]
pub struct RingNode {
    pub id: NodeId,
    pub name: String,
    /// Where the node listens for clients. If the port is 0, the client uses the address that it connected to.
    pub address: SocketAddr,
    pub shard_map: ShardMap,
    /// Whether clients should route to the node. It is false if the responding node considers it down or slow.
    pub is_up: bool,
}

impl ReadResult {
    /// Returns the siblings that puts have written, which belong to no field.
    pub fn opaque_values(&self) -> impl Iterator<Item = &Sibling> {
        self.siblings.iter().filter(|sibling| sibling.field.is_none())
    }

    /// Whether any value belongs to a field.
    pub fn has_fields(&self) -> bool {
        self.siblings.iter().any(|sibling| sibling.field.is_some())
    }

    /// Returns the latest sibling of each field by timestamp. The dot breaks ties, so all fields agree on the patch.
    pub fn latest_fields(&self) -> BTreeMap<&Field, &Sibling> {
        let mut fields = BTreeMap::new();
        for sibling in &self.siblings {
            if let Some(field) = &sibling.field {
                let latest = fields.entry(field).or_insert(sibling);
                *latest = std::cmp::max_by_key(*latest, sibling, |sibling| (sibling.written_at, sibling.dot));
            }
        }
        fields
    }
}

impl Sibling {
    /// Returns the size of the value in bytes. That of a field includes its name and metadata, since a key has many.
    pub fn bytes(&self) -> usize {
        self.value.len() + self.field.as_ref().map_or(0, |field| size_of::<Sibling>() + field.name.len())
    }

    /// Returns the count if this is a counter field.
    pub fn count(&self) -> Option<i64> {
        self.field.as_ref().filter(|field| field.is_counter).and_then(|_| parse_integer(self.value.as_bytes()))
    }
}

impl Reply {
    pub(crate) fn has_fields(&self) -> bool {
        match self {
            Reply::Read(found) => found.has_fields(),
            Reply::Siblings(list) => list.versions.iter().any(|version| version.field.is_some()),
            _ => false,
        }
    }

    /// Returns the quorum report, or `None` if the reply has none.
    pub fn quorum_mut(&mut self) -> Option<&mut QuorumReport> {
        match self {
            Reply::Read(found) => Some(&mut found.quorum),
            Reply::Write(written) => Some(&mut written.quorum),
            Reply::Edit(edited) => Some(&mut edited.quorum),
            Reply::Keys(page) => Some(&mut page.quorum),
            Reply::Siblings(_) | Reply::Group(_) | Reply::Changes(_) => None,
        }
    }
}

impl ClientRequest {
    /// Returns the single-key and listing requests in this message.
    pub fn requests(&self) -> &[Request] {
        match self {
            ClientRequest::Single(request) => std::slice::from_ref(request),
            ClientRequest::Batch(requests) => requests,
            ClientRequest::Ping
            | ClientRequest::Info
            | ClientRequest::AnnounceDelete { .. }
            | ClientRequest::AnnounceBackup
            | ClientRequest::Ring { .. } => &[],
        }
    }

    /// Whether the message contains a write.
    pub fn is_write(&self) -> bool {
        self.requests().iter().any(Request::is_write)
    }

    /// Returns the keys of all requests in this message.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.requests().iter().filter_map(Request::key)
    }
}

impl Request {
    /// Checks that all options are valid for this kind of request and in range, so that a node never silently ignores
    /// one.
    ///
    /// # Errors
    /// [`ServerError::Malformed`] or [`ServerError::WrongKeyKind`], which name the option. For a linearizable key also
    /// [`ServerError::Context`].
    #[inline(always)]
    pub fn validate(&self) -> Result<(), ServerError> {
        let RequestOptions { max_staleness_ms, replica_names, expiry, .. } = self.options();
        if !matches!(self, Request::Get(_)) {
            if max_staleness_ms.is_some() {
                return Err(malformed("only a get can have a staleness bound"));
            }
            if replica_names {
                return Err(malformed("only a get can ask for the names of the replicas that responded"));
            }
        }
        match self.key() {
            Some(key) if key.is_linearizable() => linearizable::validate(self, key)?,
            Some(key) if self.depends_on_value() => return Err(linearizable::needs_linearizable_key(key)),
            _ => {}
        }
        if let Request::Patch(patch) = self {
            patch.validate()?;
        }
        if self.may_wait() && self.value_bytes() > MAX_WAITING_VALUE_BYTES {
            return Err(malformed(format!(
                "a put that waits can have a value of at most {MAX_WAITING_VALUE_BYTES} bytes, not {}: wait for a \
                 lock, and store the value under another key",
                self.value_bytes()
            )));
        }
        match (self, expiry) {
            (Request::Edit(Edit { change: Change::Delete, .. }), Some(_)) => {
                Err(malformed("an edit that deletes the value cannot have a time to live or an expiry time"))
            }
            (Request::Put(_) | Request::Patch(_) | Request::Edit(_), Some(Expiry::After(ms))) => check_ttl(ms),
            (Request::Put(_) | Request::Patch(_) | Request::Edit(_), _) => Ok(()),
            (_, Some(_)) => Err(malformed("only a put, patch or edit can have a time to live or an expiry time")),
            (Request::Delete(Delete { mode: WriteMode::Sibling | WriteMode::RestoredSibling, .. }), _) => {
                Err(malformed("a delete that replaces nothing has no effect: give the context of a read, or omit it"))
            }
            (Request::Delete(Delete { mode: WriteMode::Absent | WriteMode::WaitUntilAbsent, .. }), _) => {
                Err(malformed("a delete on condition that the key is absent has no effect: omit the condition"))
            }
            (Request::Group(group), _) => group.validate(),
            (Request::Changes(changes), _) if changes.options.quorum != 0 => {
                Err(malformed("a request for changes reads every member, so it cannot have a quorum"))
            }
            (Request::ListKeys(ListKeys { limit, .. }), _) if !(1..=MAX_PAGE_KEYS).contains(&usize::from(*limit)) => {
                Err(malformed(format!("the limit of a page must be 1 to {MAX_PAGE_KEYS} keys, not {limit}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the key of the request, or `None` for a listing of keys or changes.
    #[inline]
    pub fn key(&self) -> Option<&Key> {
        match self {
            Request::Get(get) => Some(&get.key),
            Request::Put(put) => Some(&put.key),
            Request::Delete(delete) => Some(&delete.key),
            Request::Patch(patch) => Some(&patch.key),
            Request::Edit(edit) => Some(&edit.key),
            Request::Group(group) => Some(&group.key),
            Request::Siblings(key) => Some(key),
            Request::ListKeys(_) | Request::Changes(_) => None,
        }
    }

    /// Returns the partition of the request. For a listing, the client chooses the partition, so it may not exist in
    /// `ring`.
    #[inline(always)]
    pub fn partition(&self, ring: Ring) -> Partition {
        match self {
            Request::Get(Get { key, .. })
            | Request::Put(Put { key, .. })
            | Request::Delete(Delete { key, .. })
            | Request::Patch(Patch { key, .. })
            | Request::Edit(Edit { key, .. })
            | Request::Group(Group { key, .. })
            | Request::Siblings(key) => ring.partition(key),
            Request::ListKeys(keys) => keys.partition,
            Request::Changes(changes) => changes.partition(ring),
        }
    }

    /// Returns the options of the request, or the defaults for a request type that has none.
    #[inline]
    pub fn options(&self) -> RequestOptions {
        match self {
            Request::Get(get) => get.options,
            Request::Put(put) => put.options,
            Request::Delete(delete) => delete.options,
            Request::Patch(patch) => patch.options,
            Request::Edit(edit) => edit.options,
            Request::Group(group) => group.options,
            Request::ListKeys(keys) => keys.options,
            Request::Changes(changes) => changes.options,
            Request::Siblings(_) => RequestOptions::default(),
        }
    }

    /// Returns the options for modification, or `None` for a request type that has none.
    pub fn options_mut(&mut self) -> Option<&mut RequestOptions> {
        match self {
            Request::Get(get) => Some(&mut get.options),
            Request::Put(put) => Some(&mut put.options),
            Request::Delete(delete) => Some(&mut delete.options),
            Request::Patch(patch) => Some(&mut patch.options),
            Request::Edit(edit) => Some(&mut edit.options),
            Request::Group(group) => Some(&mut group.options),
            Request::ListKeys(keys) => Some(&mut keys.options),
            Request::Changes(changes) => Some(&mut changes.options),
            Request::Siblings(_) => None,
        }
    }

    /// Returns the operation id of a write, if the client supplied one.
    pub fn operation(&self) -> Option<&OperationId> {
        match self {
            Request::Put(put) => put.operation.as_ref(),
            Request::Delete(delete) => delete.operation.as_ref(),
            Request::Patch(patch) => patch.operation.as_ref(),
            Request::Edit(edit) => edit.operation.as_ref(),
            Request::Group(group) => group.operation.as_ref(),
            Request::Get(_) | Request::Siblings(_) | Request::ListKeys(_) | Request::Changes(_) => None,
        }
    }

    /// Returns the operation id for modification, or `None` if the request is not a write.
    pub fn operation_mut(&mut self) -> Option<&mut Option<OperationId>> {
        match self {
            Request::Put(put) => Some(&mut put.operation),
            Request::Delete(delete) => Some(&mut delete.operation),
            Request::Patch(patch) => Some(&mut patch.operation),
            Request::Edit(edit) => Some(&mut edit.operation),
            Request::Group(group) => Some(&mut group.operation),
            Request::Get(_) | Request::Siblings(_) | Request::ListKeys(_) | Request::Changes(_) => None,
        }
    }

    /// Returns the effective timeout, measured from the arrival of the request.
    #[inline]
    pub fn timeout(&self) -> Duration {
        self.options().timeout()
    }

    /// Returns the remaining timeout of a request that has been in transit for `waited`.
    ///
    /// # Errors
    /// [`ServerError::TooLate`] if the request has timed out, or has exceeded [`SendTime::max_delay_ms`].
    #[inline]
    pub fn time_left(&self, waited: Duration) -> Result<Duration, ServerError> {
        self.options().time_left(waited)
    }

    /// Adds a wait that is not deducted from the deadline to the [age](RequestOptions::age_ms) of a write.
    pub fn add_age(&mut self, waited: Duration) {
        if let Request::Put(Put { options, .. })
        | Request::Delete(Delete { options, .. })
        | Request::Patch(Patch { options, .. }) = self
        {
            options.age_ms = options.age_ms.saturating_add(u32::try_from(waited.as_millis()).unwrap_or(u32::MAX));
        }
    }

    /// Returns the value that a PUT or an edit carries.
    pub fn value(&self) -> Option<&Value> {
        match self {
            Request::Put(Put { value, .. }) | Request::Edit(Edit { change: Change::Set { value, .. }, .. }) => {
                Some(value)
            }
            _ => None,
        }
    }

    /// Returns the total size of the values and programs that the request or its parts carry, in bytes.
    pub fn value_bytes(&self) -> usize {
        match self {
            Request::Patch(patch) => patch.bytes(),
            Request::Edit(Edit { change: Change::Patch(patch), .. }) => patch.bytes(),
            Request::Group(group) => group.value_bytes(),
            _ => self.program().map_or_else(|| self.value().map_or(0, Value::len), |program| program.code.len()),
        }
    }

    /// Returns the program that an edit runs.
    #[inline]
    pub fn program(&self) -> Option<&Program> {
        if let Request::Edit(Edit { change: Change::Program(program), .. }) = self { Some(program) } else { None }
    }

    /// Returns the programs that the request or its parts run.
    #[inline]
    pub fn programs(&self) -> impl Iterator<Item = &Program> {
        self.parts().iter().filter_map(Request::program)
    }

    /// Whether the request is a [pipeline](Group::pipeline).
    #[inline]
    pub fn is_pipeline(&self) -> bool {
        matches!(self, Request::Group(Group { is_pipeline: true, .. }))
    }

    /// Returns the requests of a group, or else this one.
    #[inline]
    pub fn parts(&self) -> &[Request] {
        if let Request::Group(group) = self { &group.requests } else { std::slice::from_ref(self) }
    }

    /// Whether the request is or includes a PUT, a DELETE, a patch or an edit, or starts a watch.
    #[inline]
    pub fn is_write(&self) -> bool {
        match self {
            Request::Group(group) => group.is_write(),
            _ => matches!(self, Request::Put(_) | Request::Delete(_) | Request::Edit(_) | Request::Patch(_)),
        }
    }

    /// Whether the request is a delete, or a program or group that can only read and delete.
    pub fn is_delete(&self) -> bool {
        if let Request::Group(group) = self {
            return self.is_write() && group.requests.iter().all(|part| part.is_delete() || !part.is_write());
        }
        matches!(self, Request::Delete(_) | Request::Edit(Edit { change: Change::Delete, .. }))
            || self.program().is_some_and(|program| program.effect != ProgramEffect::Write)
    }

    /// Whether the request may delete or shrink its key's value, so that a node admits it even if its disk is full.
    /// The proposer of a program, a patch or a group finds out by running it.
    pub fn may_shrink(&self) -> bool {
        matches!(
            self,
            Request::Delete(_)
                | Request::Edit(Edit { change: Change::Delete | Change::Program(_) | Change::Patch(_), .. })
                | Request::Group(_)
        )
    }

    /// Returns the mode of a put, a delete or the patch of a linearizable key.
    #[inline]
    pub fn mode(&self) -> Option<&WriteMode> {
        match self {
            Request::Put(Put { mode, .. }) | Request::Delete(Delete { mode, .. }) => Some(mode),
            _ => self.hash_patch().map(|patch| &patch.mode),
        }
    }

    /// Whether the request or one of its parts patches a linearizable key or has the mode [`WriteMode::Present`], which
    /// sloop 0.4 cannot decode.
    pub fn needs_hashes(&self) -> bool {
        self.parts().iter().any(|part| part.hash_patch().is_some() || part.mode() == Some(&WriteMode::Present))
    }

    /// Whether the request is a conditional write or an edit, which both depend on the key's current value.
    #[inline]
    fn depends_on_value(&self) -> bool {
        let (Request::Put(Put { mode, .. }) | Request::Delete(Delete { mode, .. })) = self else {
            return matches!(self, Request::Edit(_) | Request::Group(_));
        };
        !matches!(mode, WriteMode::Blind | WriteMode::Sibling | WriteMode::RestoredSibling | WriteMode::Context(_))
    }

    /// Whether the request is a put that waits until its key has no value.
    #[inline]
    pub fn may_wait(&self) -> bool {
        matches!(self, Request::Put(Put { mode: WriteMode::WaitUntilAbsent, .. }))
    }
}

impl RingMap {
    /// Checks that the map is consistent, so that every index in `replicas` refers to a node.
    ///
    /// # Errors
    /// [`InvalidLayout`] names the first inconsistency.
    pub fn validate(&self) -> Result<(), InvalidLayout> {
        let nodes = self.nodes.len();
        if !(1..=MAX_NODES).contains(&nodes) {
            return Err(InvalidLayout::NodeCount { nodes });
        }
        if let Some(node) = self.nodes.iter().find(|node| node.shard_map.count == 0) {
            return Err(InvalidLayout::NoCores { node: node.id });
        }
        let replication_factor = usize::from(self.replication_factor);
        let expected = usize::from(self.partitions) * replication_factor;
        let replicas = self.replicas.as_ref().map_or(expected, Vec::len);
        if Ring::try_new(self.partitions).is_none()
            || !(1..=nodes).contains(&replication_factor)
            || replicas != expected
        {
            return Err(InvalidLayout::ReplicaCount { replicas, replication_factor });
        }
        for (i, &index) in self.replicas.iter().flatten().enumerate() {
            if usize::from(index) >= nodes {
                let partition = u16::try_from(i / replication_factor).expect("there are at most 32,768 partitions");
                return Err(InvalidLayout::NodeIndex { partition: Partition(partition), index, nodes });
            }
        }
        Ok(())
    }
}

/// Hashes the value, mode and expiry of a write. A retry has the same digest as its first attempt, so a different
/// digest reveals that the client has reused an operation id.
pub fn write_digest(value: Option<&Value>, mode: &WriteMode, expiry: Option<Expiry>) -> u64 {
    let (mode_tag, token): (u8, &[u8]) = match mode {
        WriteMode::Blind => (0, &[]),
        WriteMode::Sibling | WriteMode::RestoredSibling => (1, &[]),
        WriteMode::Context(token) => (2, token),
        WriteMode::Unchanged(token) => (3, token),
        WriteMode::Absent => (4, &[]),
        WriteMode::Revision(revision) => (5, &revision.to_le_bytes()),
        WriteMode::WaitUntilAbsent => (6, &[]),
        WriteMode::Present => (8, &[]),
    };
    let (expiry_tag, time) = match (value, expiry) {
        (Some(_), Some(Expiry::After(ms))) => (1, ms),
        (Some(_), Some(Expiry::At(time))) => (2, time.0),
        _ => (0, 0),
    };
    let kind = u64::from_le_bytes([mode_tag, u8::from(value.is_some()), expiry_tag, 0, 0, 0, 0, 0]);
    let token = if token.is_empty() { 0 } else { seahash::hash(token) };
    let parts = [kind, token, seahash::hash(value.map_or(&[], Value::as_bytes)), time];
    seahash::hash(parts.map(u64::to_le_bytes).as_flattened())
}
