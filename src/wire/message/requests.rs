//! Requests, and their validation.

use std::time::Duration;

use bytes::Bytes;

use super::options::check_ttl;
use super::{
    Change, Edit, Expiry, Group, KeyRange, ListChanges, Patch, Program, ProgramEffect, RequestOptions, ServerError,
    WriteMode, linearizable, malformed,
};
#[cfg(doc)]
use super::{ClientResponse, Page, RingMap, SendTime};
use crate::limits::{MAX_PAGE_KEYS, MAX_WAITING_VALUE_BYTES};
use crate::ring::{LayoutId, Partition, Ring};
use crate::types::{Key, OperationId, Value, WallTime};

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
    /// The partition to list. A [`Pager`](crate::pager::Pager) iterates over all of them.
    pub partition: Partition,
    /// Only keys that start with this prefix are listed.
    pub prefix: Bytes,
    /// The bounds and the direction. Unless they are the default, the prefix needs a hash tag.
    pub range: KeyRange,
    /// The [`Page::next`] of the previous page; the listing continues after this key, in its direction.
    pub after: Option<Key>,
    /// Maximum number of keys on the page, from 1 to [`MAX_PAGE_KEYS`].
    pub limit: u16,
    /// Asks for [`Page::reads`].
    pub with_values: bool,
    /// Quorum and timeout.
    pub options: RequestOptions,
}

impl ListKeys {
    /// Creates the request for a first page without values, with the cluster's default options.
    pub fn new(partition: Partition, prefix: Bytes, limit: u16) -> ListKeys {
        let (range, options) = Default::default();
        ListKeys { partition, prefix, range, after: None, limit, with_values: false, options }
    }

    /// Returns the get that reads a key which was listed without its value.
    pub fn get(&self, key: Key) -> Get {
        let quorum = if key.is_linearizable() { 0 } else { self.options.quorum };
        let options = RequestOptions { quorum, timeout_ms: self.options.timeout_ms, ..RequestOptions::default() };
        Get { key, options, after: None }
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
            (Request::Delete(Delete { mode: WriteMode::Sibling, .. }), _) => {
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
            (Request::ListKeys(keys), _) => keys.range.validate(&keys.prefix),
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

    /// Whether the request is a conditional write or an edit, which both depend on the key's current value.
    #[inline]
    fn depends_on_value(&self) -> bool {
        let (Request::Put(Put { mode, .. }) | Request::Delete(Delete { mode, .. })) = self else {
            return matches!(self, Request::Edit(_) | Request::Group(_));
        };
        !matches!(mode, WriteMode::Blind | WriteMode::Sibling | WriteMode::Context(_))
    }

    /// Whether the request is a put that waits until its key has no value.
    #[inline]
    pub fn may_wait(&self) -> bool {
        matches!(self, Request::Put(Put { mode: WriteMode::WaitUntilAbsent, .. }))
    }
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
