//! Responses, and the replies in them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{ChangedKeys, Counts, EditResult, Field, RingMap, ServerError, parse_integer};
#[cfg(doc)]
use super::{ClientRequest, Get, Group, ListKeys, Request, RequestOptions};
use crate::types::{ClusterId, CoreId, Dot, DotList, Key, OperationId, Value, WallTime};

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
    /// For each counter whose adds expire at different times, every count that it will have, from the last to the
    /// current one. Each holds until its `expires_at`. A copy of the key has these in place of the counter's sibling.
    pub count_steps: Vec<Sibling>,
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
    /// The fields that the patch of a linearizable key has added to, with their new numbers: see
    /// [`WriteResult::count`]. Empty until the cluster's upgrade from sloop 0.5 is finalized.
    pub counts: Counts,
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
    /// The keys, in byte order or, for a reverse range, its opposite.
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

impl Page {
    /// Returns the keys, each with its result if the page has one.
    pub fn into_entries(self) -> impl Iterator<Item = (Key, Option<ReadResult>)> {
        let mut reads = self.reads.into_iter().peekable();
        self.keys.into_iter().map(move |key| {
            let read = reads.next_if(|(other, _)| *other == key).map(|(_, read)| read);
            (key, read)
        })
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
    pub(crate) fn has_large_hash(&self) -> bool {
        let is_large = |found: &ReadResult| {
            found.revision() > 0
                && found.siblings.iter().any(|sibling| super::collection::is_large_hash(&sibling.value))
        };
        match self {
            Reply::Read(found) => is_large(found),
            Reply::Keys(page) => page.reads.iter().any(|(_, found)| is_large(found)),
            Reply::Group(outcomes) => outcomes.iter().flatten().any(Reply::has_large_hash),
            _ => false,
        }
    }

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
