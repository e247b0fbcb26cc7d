//! Single-key operations. An [`Operation`] is a builder that sends its request when it is awaited.

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use sloop_wire::message::{
    Change, Delete, Edit, EditResult, Expiry, Get, Put, QuorumReport, ReadResult, Reply, Request, RequestOptions,
    ServerError, Sibling, TouchCondition, WriteMode, WriteResult, hash,
};
use sloop_wire::types::{Key, OperationId, Value, WallTime};

use super::client::Client;
use super::decoded_hash::DecodedHash;
use super::error::{Error, Result};
use super::inspection::Inspection;
use super::writers::Writer;

/// A request for one key. Nothing is sent until it is awaited. A get returns an [`Entry`], a put, patch or delete a
/// [`WriteResult`], and a touch or add returns an [`EditResult`].
///
/// # Errors
/// Awaiting an operation fails with [`Error::Server`] if the request is invalid or the node rejects it (for example
/// with [`ServerError::QuorumNotMet`]), and with [`Error::Connection`] or
/// [`Error::Deadline`] if no node responds in time. A touch, an add or a conditional write depends on the current
/// value, so it fails with [`ServerError::WrongKeyKind`] unless its key is linearizable (starts with `=`).
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use sloop_client::Client;
/// # let node = sloop_testkit::TestNode::start().await?;
/// # let client = Client::connect(node.addr()).await?;
/// client.put("cart", "apples").await?;
/// let cart = client.get("cart").quorum(1).deadline(Duration::from_secs(10)).await?;
/// client.put("cart", "apples, pears").context(&cart).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "an operation is sent when it is awaited"]
pub struct Operation<T> {
    pub(super) client: Client,
    /// The request, or the error to return when the operation is awaited if the key or value is too long.
    pub(super) request: Result<(Key, Request)>,
    pub(super) parse_reply: fn(Key, Reply) -> Result<T>,
}

/// The result of a get: the key's siblings and its causal context. A write that passes the entry to
/// [`Operation::context`] replaces exactly these siblings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    key: Key,
    pub(super) result: ReadResult,
    pub(super) inspection: Inspection,
    pub(super) hash: DecodedHash,
}

/// The result of an operation that writes, and so can have an expiry and an operation ID. This trait is sealed.
pub trait Written: sealed::Sealed {}

impl Written for WriteResult {}
impl Written for EditResult {}

mod sealed {
    pub trait Sealed {}

    impl Sealed for super::WriteResult {}
    impl Sealed for super::EditResult {}
}

impl Client {
    /// Reads all live siblings of a key (1 to 1,040 bytes), along with the causal context for the next write.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Operation<Entry> {
        Operation::new(self, key, |key| Ok(Request::Get(Get::new(key))), parse_read)
    }

    /// Writes a value of up to 10 MiB. By default this is a blind write, which replaces all of the key's values, even
    /// ones that you have not read. Add [`Operation::context`] to replace only what you have read, or use
    /// [`Client::update`] for a read-modify-write.
    ///
    /// The value of a linearizable key must not begin with the bytes `\xffsloop`, which mark a hash.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Operation<WriteResult> {
        let put = |key| {
            let value = Value::new(value)?;
            hash::check_plain(&key, &value)?;
            Ok(blind_put(key, value))
        };
        Operation::new(self, key, put, parse_write)
    }

    /// Like [`Client::put`], for a value in its stored form, which may be a hash or another Redis type.
    #[doc(hidden)]
    pub fn put_encoded(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Operation<WriteResult> {
        Operation::new(self, key, |key| Ok(blind_put(key, Value::new(value)?)), parse_write)
    }

    /// Deletes all of a key's values by writing a tombstone. Deleting an absent key succeeds.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Operation<WriteResult> {
        let options = RequestOptions::default();
        let delete = |key| Ok(Request::Delete(Delete { key, mode: WriteMode::Blind, operation: None, options }));
        Operation::new(self, key, delete, parse_write)
    }

    /// Makes a linearizable key's value expire after `ttl` from now, or never if it is `None`. Unlike a put, a touch
    /// never brings back a value that was deleted or replaced concurrently. [`EditResult::applied`] is false if the key
    /// has no value.
    pub fn touch(&self, key: impl AsRef<[u8]>, ttl: impl Into<Option<Duration>>) -> Operation<EditResult> {
        let touch = self.edit(key, Change::Touch(TouchCondition::Always));
        match ttl.into() {
            Some(ttl) => touch.ttl(ttl),
            None => touch,
        }
    }

    /// Adds `delta` to a counter, which is an `i64` in decimal text, and returns the new count in [`EditResult::sum`].
    /// An absent key counts as 0. The counter keeps its expiry: [`Operation::ttl`] applies only if the add creates it.
    ///
    /// The key must be linearizable. The client's retries do not apply an add twice.
    ///
    /// It fails with [`ServerError::EditRejected`] if the value is not an integer, or
    /// if the sum would overflow.
    pub fn add(&self, key: impl AsRef<[u8]>, delta: i64) -> Operation<EditResult> {
        self.edit(key, Change::Add(delta))
    }

    fn edit(&self, key: impl AsRef<[u8]>, change: Change) -> Operation<EditResult> {
        Operation::new(self, key, |key| Ok(Request::Edit(Edit::new(key, change))), parse_edit)
    }
}

impl<T> Operation<T> {
    pub(super) fn new(
        client: &Client,
        key: impl AsRef<[u8]>,
        request: impl FnOnce(Key) -> Result<Request>,
        parse_reply: fn(Key, Reply) -> Result<T>,
    ) -> Operation<T> {
        let request = Key::new(key).map_err(Error::from).and_then(|key| Ok((key.clone(), request(key)?)));
        Operation { client: client.clone(), request, parse_reply }
    }

    /// Sets the consistency level, as the number of replicas to wait for: R for a read, W for a write. 0 uses the
    /// cluster's default, and [`LOCAL_QUORUM`](crate::LOCAL_QUORUM) a majority of the replicas in the client's region.
    pub fn quorum(self, replicas: u8) -> Operation<T> {
        self.with_options(|options| options.quorum = replicas)
    }

    /// Requires a strict quorum: fallback nodes that stand in for unavailable replicas do not count.
    pub fn strict(self) -> Operation<T> {
        self.with_options(|options| options.strict = true)
    }

    /// Sets the timeout of this operation, including retries, overriding
    /// [`ClientConfig::deadline`](super::ClientConfig::deadline). The minimum is 1 ms. Like the default, it excludes
    /// the time that large values take to cross the network.
    pub fn deadline(self, timeout: Duration) -> Operation<T> {
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        self.with_options(|options| options.timeout_ms = timeout_ms)
    }

    pub(super) fn with_options(self, change: impl FnOnce(&mut RequestOptions)) -> Operation<T> {
        self.with_request(|request| {
            if let Some(options) = request.options_mut() {
                change(options);
            }
        })
    }

    fn with_request(mut self, change: impl FnOnce(&mut Request)) -> Operation<T> {
        if let Ok((_, request)) = &mut self.request {
            change(request);
        }
        self
    }
}

impl Entry {
    /// Wraps the reply to a read of `key`.
    #[doc(hidden)]
    pub fn new(key: Key, result: ReadResult) -> Entry {
        Entry { key, result, inspection: Inspection::default(), hash: DecodedHash::default() }
    }

    /// Returns the reply as the node has sent it.
    #[doc(hidden)]
    pub fn reply(&self) -> &ReadResult {
        self.inspection.on_all_values();
        &self.result
    }

    /// Returns the key that was read.
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the key's only value, or `None` if it is absent or has only [fields](Entry::fields).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = sloop_client::Client::connect(node.addr()).await?;
    /// use sloop_client::{Error, WriteMode};
    ///
    /// assert_eq!(client.get("colour").await?.value()?, None);
    ///
    /// client.put("colour", "red").await?;
    /// assert_eq!(client.get("colour").await?.value()?.unwrap(), "red");
    ///
    /// client.put("colour", "blue").context(WriteMode::Sibling).await?;
    /// assert!(matches!(client.get("colour").await?.value(), Err(Error::Siblings { count: 2, .. })));
    /// assert!(client.get("colour").await?.latest().is_some());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Siblings`] if concurrent writes have left several values, so that none is ignored by accident. Resolve
    /// them with [`Entry::merged`] or [`Entry::latest`]. A linearizable key never has siblings.
    pub fn value(&self) -> Result<Option<&Bytes>> {
        self.inspection.on_one_value();
        match self.result.opaque_values().count() {
            0 | 1 => Ok(self.latest().map(|only| only.value.bytes())),
            count => Err(Error::Siblings { key: self.key.clone(), count }),
        }
    }

    /// Returns all live siblings. There is more than one if the key was written concurrently, or has fields.
    pub fn siblings(&self) -> &[Sibling] {
        self.inspection.on_all_values();
        &self.result.siblings
    }

    /// Returns whether the key has no value or field, because it was never written, was deleted or has expired.
    pub fn is_absent(&self) -> bool {
        self.result.siblings.is_empty()
    }

    /// Returns the sibling with the latest timestamp. The other siblings are just as valid, so merge them before
    /// writing a value back. Fields are left out.
    pub fn latest(&self) -> Option<&Sibling> {
        self.inspection.on_one_value();
        self.result.opaque_values().max_by_key(|sibling| (sibling.written_at, sibling.dot))
    }

    /// Returns when the last sibling expires, or `None` if the key is absent or a sibling never expires. Pass it to
    /// [`Operation::expires_at`] to replace the siblings without changing the key's expiry.
    pub fn expires_at(&self) -> Option<SystemTime> {
        let mut last = None;
        for sibling in &self.result.siblings {
            last = last.max(Some(sibling.expires_at?));
        }
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(last?.0))
    }

    /// Returns the causal context as opaque bytes, which can be stored between requests, for example in a web form.
    pub fn context(&self) -> &Bytes {
        &self.result.context
    }

    /// Returns the revision of a linearizable key, which is 0 if it has no value. Every write gives the key a higher
    /// revision than it has ever had. For an ordinary key it is always 0.
    pub fn revision(&self) -> u64 {
        self.result.revision()
    }

    /// Returns how many replicas responded, and how stale the read may be.
    pub fn quorum_report(&self) -> QuorumReport {
        self.result.quorum
    }

    /// Returns the names of the replicas that responded, if the read used [`Operation::with_replica_names`].
    pub fn replica_names(&self) -> &[String] {
        &self.result.replica_names
    }
}

impl Operation<Entry> {
    /// Requests the names of the replicas that respond, for [`Entry::replica_names`].
    pub fn with_replica_names(self) -> Operation<Entry> {
        self.with_options(|options| options.replica_names = true)
    }

    /// Allows a result that is stale by at most `max` if the quorum does not respond in time (bounded staleness).
    /// [`Entry::quorum_report`] gives the actual bound. [`Duration::MAX`] accepts any staleness.
    pub fn staleness(self, max: Duration) -> Operation<Entry> {
        let staleness_ms = u32::try_from(max.as_millis()).unwrap_or(RequestOptions::ANY_STALENESS);
        self.with_options(|options| options.max_staleness_ms = Some(staleness_ms))
    }

    /// Guarantees a result that is at least as new as an earlier [`Entry`], [`WriteResult`] or saved [`Entry::context`]
    /// of this key. This provides read-your-writes and monotonic reads, even with [`quorum(1)`](Operation::quorum).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use sloop_client::Client;
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = Client::connect(node.addr()).await?;
    /// let written = client.put("profile", "new photo").await?;
    /// let profile = client.get("profile").quorum(1).after(&written).await?;
    /// assert!(!profile.is_absent());
    /// # Ok(())
    /// # }
    /// ```
    pub fn after(self, context: impl Into<WriteMode>) -> Operation<Entry> {
        self.with_request(|request| {
            if let (Request::Get(get), WriteMode::Context(context)) = (request, context.into()) {
                get.after = Some(context);
            }
        })
    }
}

impl Operation<WriteResult> {
    /// Sets the causal context, so that the write replaces exactly the siblings covered by an [`Entry`], an earlier
    /// [`WriteResult`] or a saved [`Entry::context`]. Concurrent writes remain as siblings. [`WriteMode::Sibling`]
    /// replaces nothing. A patch takes no context.
    pub fn context(mut self, context: impl Into<WriteMode>) -> Operation<WriteResult> {
        let mode = context.into();
        match &mut self.request {
            Ok((_, Request::Put(Put { mode: old, .. }) | Request::Delete(Delete { mode: old, .. }))) => *old = mode,
            Ok((_, Request::Edit(Edit { change: Change::Patch(patch), .. }))) => patch.mode = mode,
            Ok((key, Request::Patch(patch))) => {
                let key = key.clone();
                self.request = patch.clone().into_request(mode).map(|request| (key, request)).map_err(Error::from);
            }
            _ => {}
        }
        self
    }

    /// Makes the write conditional on a linearizable key having no value. Otherwise it fails with
    /// [`ServerError::PreconditionFailed`] and nothing is written.
    ///
    /// At most one of several concurrent attempts succeeds.
    pub fn if_absent(self) -> Operation<WriteResult> {
        self.context(WriteMode::Absent)
    }

    /// Writes only if the linearizable key has a value, so that a renewal cannot undo a logout.
    pub fn if_present(self) -> Operation<WriteResult> {
        self.context(WriteMode::Present)
    }

    /// Makes the write conditional on a linearizable key being unchanged since `entry` was read (compare-and-set).
    /// Otherwise it fails with [`ServerError::PreconditionFailed`] and nothing is written. For a saved context, use
    /// [`WriteMode::Unchanged`].
    pub fn if_unchanged(self, entry: &Entry) -> Operation<WriteResult> {
        self.context(WriteMode::Unchanged(entry.context().clone()))
    }

    /// Makes the write conditional on a linearizable key having this [revision](Entry::revision), where 0 means that it
    /// has no value (compare-and-set). Otherwise it fails with
    /// [`ServerError::PreconditionFailed`] and nothing is written.
    pub fn if_revision(self, revision: u64) -> Operation<WriteResult> {
        self.context(WriteMode::Revision(revision))
    }

    /// Makes a put with [`Operation::if_absent`] wait until its linearizable key has no value. Waiting puts succeed in
    /// the order of their arrival. The precondition fails when most of the [deadline](Operation::deadline) has passed,
    /// which can be at most 60 s. Dropping the future does not withdraw the put: [`Client::lock`] takes care of that.
    pub fn wait(mut self) -> Operation<WriteResult> {
        match &mut self.request {
            Ok((_, Request::Put(Put { mode: mode @ WriteMode::Absent, .. }))) => *mode = WriteMode::WaitUntilAbsent,
            Ok(_) => {
                let reason = "only a put-if-absent can wait: call `if_absent` before `wait`".to_owned();
                self.request = Err(ServerError::Malformed { reason }.into());
            }
            Err(_) => {}
        }
        self
    }
}

impl<T: Written> Operation<T> {
    /// Sets the value's time to live, from 1 ms to 100 years. By default a value never expires: a write does not
    /// inherit the expiry of the value that it replaces. That of a [patch](Client::patch) belongs to the key.
    pub fn ttl(self, ttl: Duration) -> Operation<T> {
        let ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.with_options(|options| options.expiry = Some(Expiry::After(ms)))
    }

    /// Sets the time at which the value expires, by the nodes' clocks. If it is in the past, a put fails with
    /// [`ServerError::AlreadyExpired`] and the key is unchanged, whereas a touch
    /// deletes the value.
    pub fn expires_at(self, time: SystemTime) -> Operation<T> {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let time = WallTime(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX));
        self.with_options(|options| options.expiry = Some(Expiry::At(time)))
    }

    /// Marks a write as one that you have sent before, with the same [operation ID](Operation::operation_id).
    pub fn retry(self) -> Operation<T> {
        self.with_options(|options| options.retry = true)
    }

    /// Sets the write's operation ID (an idempotency key). Writing the same key again with the same ID has no effect,
    /// even from another process. Nodes remember an ID for up to ten minutes after the value that it wrote is replaced.
    /// By default the client generates a unique ID for each write.
    ///
    /// Any unique ID will do, such as a UUID. A linearizable key remembers 4,096 such IDs for ten minutes each, and
    /// rejects more as overloaded. A UUIDv7 or an [`OperationNumber`](crate::OperationNumber) has no such limit.
    pub fn operation_id(self, id: OperationId) -> Operation<T> {
        self.with_request(|request| {
            if let Some(operation) = request.operation_mut() {
                *operation = Some(id);
            }
        })
    }
}

impl<T> Operation<T> {
    /// Sends a write of a linearizable key as the next operation of `writer`.
    pub(super) async fn send_as(self, writer: &Writer) -> Result<T> {
        let (key, request) = self.request?;
        request.validate()?;
        (self.parse_reply)(key, self.client.write_as(writer, request).await?)
    }
}

impl<T: 'static> IntoFuture for Operation<T> {
    type Output = Result<T>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<T>> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let Operation { client, request, parse_reply } = self;
        Box::pin(async move {
            let (key, request) = request?;
            request.validate()?;
            parse_reply(key, client.request(request).await?)
        })
    }
}

fn blind_put(key: Key, value: Value) -> Request {
    Request::Put(Put { key, value, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() })
}

fn parse_read(key: Key, reply: Reply) -> Result<Entry> {
    match reply {
        Reply::Read(result) => Ok(Entry::new(key, result)),
        other => Err(Error::unexpected("a get", &other)),
    }
}

pub(super) fn parse_write(_: Key, reply: Reply) -> Result<WriteResult> {
    match reply {
        Reply::Write(written) => Ok(written),
        other => Err(Error::unexpected("a write", &other)),
    }
}

fn parse_edit(_: Key, reply: Reply) -> Result<EditResult> {
    match reply {
        Reply::Edit(edited) => Ok(edited),
        other => Err(Error::unexpected("an edit", &other)),
    }
}

impl From<&Entry> for WriteMode {
    fn from(entry: &Entry) -> WriteMode {
        WriteMode::Context(entry.context().clone())
    }
}
