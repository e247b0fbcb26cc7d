//! One operation on one key: built step by step, sent when it is awaited. A read returns an [`Entry`].

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use sloop_wire::message::{
    Delete, Expiry, Get, Put, QuorumReport, ReadResult, Reply, Request, RequestOptions, Sibling, WriteMode, WriteResult,
};
use sloop_wire::types::{Key, OperationId, Value, WallTime};

use super::client::Client;
use super::error::{Error, Result};

/// One operation on one key. Nothing is sent before it is awaited. A get gives an [`Entry`], a put and a delete give
/// [`Written`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use sloop_client::Client;
/// # let node = sloop_testkit::Node::start().await?;
/// # let client = Client::connect(node.addr()).await?;
/// client.put("cart", "apples").await?;
/// let cart = client.get("cart").quorum(1).deadline(Duration::from_secs(10)).await?;
/// client.put("cart", "apples, pears").context(&cart).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "an operation is sent when it is awaited"]
pub struct Operation<T> {
    client: Client,
    /// An error if the key or value is too long. The caller gets it when it awaits the operation.
    pub(super) request: Result<(Key, Request)>,
    pub(super) parse_reply: fn(Key, Reply) -> Result<T>,
}

/// A key as one read saw it. The entry carries the context of that read: a write with it
/// ([`Operation::context`](super::Operation::context)) replaces the siblings that the entry shows, and no others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    key: Key,
    result: ReadResult,
}

impl Client {
    /// Reads all live siblings of a key, and the context for the next write.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Operation<Entry> {
        Operation::new(self, key, |key| Ok(Request::Get(Get::new(key))), parse_read)
    }

    /// Writes a value. It replaces all values of the key, including those that you have not read. With
    /// [`Operation::context`], it replaces only what you have read. If the new value depends on the old one, use
    /// [`Client::update`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Operation<WriteResult> {
        let causality = WriteMode::Blind;
        let operation = None;
        let terms = RequestOptions::default();
        let put =
            |key| Ok(Request::Put(Put { key, value: Value::new(value)?, mode: causality, operation, options: terms }));
        Operation::new(self, key, put, parse_write)
    }

    /// Deletes all values that the owners of the key have. Deleting an absent key succeeds.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Operation<WriteResult> {
        let causality = WriteMode::Blind;
        let operation = None;
        let terms = RequestOptions::default();
        Operation::new(
            self,
            key,
            |key| Ok(Request::Delete(Delete { key, mode: causality, operation, options: terms })),
            parse_write,
        )
    }
}

impl<T> Operation<T> {
    fn new(
        client: &Client,
        key: impl AsRef<[u8]>,
        request: impl FnOnce(Key) -> Result<Request>,
        result: fn(Key, Reply) -> Result<T>,
    ) -> Operation<T> {
        let request = Key::new(key).map_err(Error::from).and_then(|key| Ok((key.clone(), request(key)?)));
        Operation { client: client.clone(), request, parse_reply: result }
    }

    /// Waits for this many copies: R of a read, W of a write. 0 is the default of the cluster.
    pub fn quorum(self, replicas: u8) -> Operation<T> {
        self.with_options(|terms| terms.quorum = replicas)
    }

    /// Counts only owners of the key, and no fallbacks for owners that are down (no sloppy quorum).
    pub fn strict(self) -> Operation<T> {
        self.with_options(|terms| terms.strict = true)
    }

    /// Ends the operation after this time, retries included, instead of after
    /// [`Options::deadline`](super::Options::deadline). Less than 1 ms counts as 1 ms.
    pub fn deadline(self, time: Duration) -> Operation<T> {
        let deadline_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1);
        self.with_options(|terms| terms.timeout_ms = deadline_ms)
    }

    fn with_options(self, change: impl FnOnce(&mut RequestOptions)) -> Operation<T> {
        self.with_request(|request| {
            if let Some(terms) = request.options_mut() {
                change(terms);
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
    pub fn new(key: Key, found: ReadResult) -> Entry {
        Entry { key, result: found }
    }

    /// The key.
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// All live siblings. There are several if clients have written the key at the same time.
    pub fn siblings(&self) -> &[Sibling] {
        &self.result.siblings
    }

    /// Whether the key has no value: it was never written, or was deleted.
    pub fn is_absent(&self) -> bool {
        self.result.siblings.is_empty()
    }

    /// The latest sibling, by the clocks of the nodes. The other siblings are live, too: merge them before you write
    /// this value back.
    pub fn latest(&self) -> Option<&Sibling> {
        let age = |sibling: &&Sibling| (sibling.written_at, sibling.dot);
        self.result.siblings.iter().max_by_key(age)
    }

    /// When the last sibling expires; `None` if one of them never does, or if the key is absent. Pass it to
    /// [`Operation::expires_at`] to replace the siblings without changing how long the key lives.
    pub fn expires_at(&self) -> Option<SystemTime> {
        let mut last = None;
        for sibling in self.siblings() {
            last = last.max(Some(sibling.expires_at?));
        }
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(last?.0))
    }

    /// The context as bytes, to save it where the entry itself cannot be saved, such as in a web form.
    pub fn context(&self) -> &Bytes {
        &self.result.context
    }

    /// How many copies have responded.
    pub fn quorum_report(&self) -> QuorumReport {
        self.result.quorum
    }

    /// The names of the owners that have responded, if the read asked for [`names`](super::Operation::names).
    pub fn replica_names(&self) -> &[String] {
        &self.result.replica_names
    }
}

impl Operation<Entry> {
    /// Asks which owners respond to a read. [`Entry::replica_names`] has their names.
    pub fn with_replica_names(self) -> Operation<Entry> {
        self.with_options(|terms| terms.replica_names = true)
    }

    /// Accepts a read that is at most this stale, if the quorum does not respond in time. [`Entry::quorum_report`] says how
    /// stale the read can be. [`Duration::MAX`] accepts everything.
    pub fn staleness(self, most: Duration) -> Operation<Entry> {
        let stale_ms = u32::try_from(most.as_millis()).unwrap_or(RequestOptions::ANY_STALENESS);
        self.with_options(|terms| terms.max_staleness_ms = Some(stale_ms))
    }

    /// Shows everything that an earlier [`Entry`] or [`Written`] of this key has seen, or what replaced it. So a client
    /// reads its own writes, and never sees an older state than before, also with [`quorum(1)`](Operation::quorum). A
    /// saved [`Entry::context`] does the same.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use sloop_client::Client;
    /// # let node = sloop_testkit::Node::start().await?;
    /// # let client = Client::connect(node.addr()).await?;
    /// let written = client.put("profile", "new photo").await?;
    /// let profile = client.get("profile").quorum(1).after(&written).await?;
    /// assert!(!profile.is_absent());
    /// # Ok(())
    /// # }
    /// ```
    pub fn after(self, seen: impl Into<WriteMode>) -> Operation<Entry> {
        self.with_request(|request| {
            if let (Request::Get(get), WriteMode::Context(context)) = (request, seen.into()) {
                get.after = Some(context);
            }
        })
    }
}

impl Operation<WriteResult> {
    /// Replaces exactly the siblings that an [`Entry`] shows, or that an earlier write of the key left ([`Written`]).
    /// What other clients wrote since stays as a sibling. A saved [`Entry::context`] does the same, and
    /// [`WriteMode::Sibling`] replaces nothing.
    pub fn context(self, context: impl Into<WriteMode>) -> Operation<WriteResult> {
        self.with_request(|request| {
            if let Request::Put(Put { mode: causality, .. }) | Request::Delete(Delete { mode: causality, .. }) = request
            {
                *causality = context.into();
            }
        })
    }

    /// Lets the value expire after this time: 1 second to 100 years. Without this call, the value never expires. Each
    /// write has its own expiry, also if it replaces a value that had one.
    pub fn ttl(self, time: Duration) -> Operation<WriteResult> {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.with_options(|terms| terms.expiry = Some(Expiry::After(ms)))
    }

    /// Lets the value expire at this time, by the clocks of the nodes. If that time has passed, the put fails with
    /// [`Failure::AlreadyExpired`](super::Failure::AlreadyExpired), and the key keeps its value.
    pub fn expires_at(self, time: SystemTime) -> Operation<WriteResult> {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let time = WallTime(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX));
        self.with_options(|terms| terms.expiry = Some(Expiry::At(time)))
    }

    /// Writes only if the key has no value. Otherwise the write fails with [`Failure::PreconditionFailed`], and nothing is
    /// written.
    ///
    /// This is a guard against stale writers, not a lock: of two clients that write at the same time, both may succeed,
    /// and both values are there.
    ///
    /// [`Failure::PreconditionFailed`]: super::Failure::GuardRefused
    pub fn if_absent(self) -> Operation<WriteResult> {
        self.context(WriteMode::Absent)
    }

    /// Writes only if nobody has written the key since it was read. Otherwise the write fails with
    /// [`Failure::PreconditionFailed`], and nothing is written. For a saved context, use [`WriteMode::Unchanged`].
    ///
    /// Like [`Operation::if_absent`], this is no lock.
    ///
    /// [`Failure::PreconditionFailed`]: super::Failure::GuardRefused
    pub fn if_unchanged(self, entry: &Entry) -> Operation<WriteResult> {
        self.context(WriteMode::Unchanged(entry.context().clone()))
    }

    /// Sets the id of the write. A second write of the key with the same id does nothing, also if another process sends
    /// it. Nodes remember an id for up to ten minutes after its value was replaced. Without this call, the client
    /// creates a random id for each write.
    pub fn operation_id(self, id: OperationId) -> Operation<WriteResult> {
        self.with_request(|request| {
            if let Some(operation) = request.operation_mut() {
                *operation = Some(id);
            }
        })
    }
}

impl<T: 'static> IntoFuture for Operation<T> {
    type Output = Result<T>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<T>> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let Operation { client, request, parse_reply: result } = self;
        Box::pin(async move {
            let (key, request) = request?;
            request.validate()?;
            result(key, client.request(request).await?)
        })
    }
}

/// The result of a get.
fn parse_read(key: Key, reply: Reply) -> Result<Entry> {
    match reply {
        Reply::Read(found) => Ok(Entry::new(key, found)),
        other => Err(Error::unexpected("a get", &other)),
    }
}

/// The result of a put or delete.
fn parse_write(_: Key, reply: Reply) -> Result<WriteResult> {
    match reply {
        Reply::Write(written) => Ok(written),
        other => Err(Error::unexpected("a write", &other)),
    }
}

impl From<&Entry> for WriteMode {
    fn from(entry: &Entry) -> WriteMode {
        WriteMode::Context(entry.context().clone())
    }
}
