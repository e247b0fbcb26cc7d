//! Read-modify-write helpers, and typed values that merge their siblings.

use std::time::Duration;

use bytes::Bytes;
use sloop_wire::backoff::Backoff;
use sloop_wire::message::{RequestOptions, ServerError, WriteResult};
use sloop_wire::quorum::LOCAL_QUORUM;
use tokio::time::sleep;

use super::client::Client;
use super::error::{Error, Result};
use super::inspection::Inspection;
use super::operation::{Entry, Operation};

/// Backoff after an update of a linearizable key has lost to another write.
const CONFLICT_BACKOFF: Backoff = Backoff { min: Duration::from_millis(1), max: Duration::from_millis(50) };

/// The action that [`Client::update`] applies to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Replace all siblings with this value, preserving their expiry ([`Entry::expires_at`]).
    Put(Bytes),
    /// Replace all siblings with this value and a new time to live. `None` means that it never expires.
    PutWithTtl(Bytes, Option<Duration>),
    /// Delete all siblings, including fields.
    Delete,
    /// Write nothing.
    Keep,
}

/// A value type that can be encoded as bytes and can resolve conflicts by merging siblings.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use sloop_client::Client;
/// # let node = sloop_testkit::TestNode::start().await?;
/// # let client = Client::connect(node.addr()).await?;
/// use sloop_client::{Mergeable, WriteMode};
///
/// /// The best score of a game.
/// #[derive(Debug, Default, PartialEq)]
/// struct Best(u64);
///
/// impl Mergeable for Best {
///     fn from_bytes(bytes: &[u8]) -> Result<Best, Box<dyn std::error::Error + Send + Sync>> {
///         Ok(Best(std::str::from_utf8(bytes)?.parse()?))
///     }
///
///     fn to_bytes(&self) -> Vec<u8> {
///         self.0.to_string().into_bytes()
///     }
///
///     fn merge(&mut self, other: Best) {
///         self.0 = self.0.max(other.0);
///     }
/// }
///
/// // Two players write concurrently, which creates two siblings.
/// client.put("best", "700").context(WriteMode::Sibling).await?;
/// client.put("best", "900").context(WriteMode::Sibling).await?;
/// assert_eq!(client.get("best").await?.merged()?, Some(Best(900)));
///
/// client.modify("best", |best: &mut Best| best.0 += 50).await?;
/// assert_eq!(client.get("best").await?.value()?.unwrap(), "950");
/// # Ok(())
/// # }
/// ```
pub trait Mergeable: Sized {
    /// Decodes a value.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid encoding of this type.
    fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, Box<dyn std::error::Error + Send + Sync>>;

    /// Encodes the value.
    fn to_bytes(&self) -> Vec<u8>;

    /// Merges a sibling into this value. The result must not depend on the order in which siblings are merged.
    fn merge(&mut self, other: Self);
}

impl Entry {
    /// Merges all siblings into one value. Returns `None` if the key is absent.
    ///
    /// # Errors
    /// [`Error::Undecodable`] if a sibling cannot be decoded as `T`, or if the key has fields.
    pub fn merged<T: Mergeable>(&self) -> Result<Option<T>> {
        self.check_no_fields()?;
        let values = self.siblings().iter().map(|sibling| T::from_bytes(sibling.value.as_bytes()));
        let merged = values.reduce(|merged, value| {
            let mut merged = merged?;
            merged.merge(value?);
            Ok(merged)
        });
        merged.transpose().map_err(|error| Error::Undecodable { key: self.key().clone(), reason: error.to_string() })
    }

    fn check_no_fields(&self) -> Result<()> {
        if self.result.has_fields() {
            let reason = "it has fields, which a new value would replace: use a patch".to_owned();
            return Err(Error::Undecodable { key: self.key().clone(), reason });
        }
        Ok(())
    }
}

impl Client {
    /// Reads a key, passes it to `change` and applies the result (read-modify-write). Returns `None` if nothing was
    /// written. To give the read options, use [`Operation::update`].
    ///
    /// On a linearizable key the update is atomic: it writes by compare-and-set, and starts again with a new read for
    /// as long as other writes intervene, so `change` may run several times. On an ordinary key it runs once, and a
    /// concurrent write by another client remains as a sibling for the next reader to merge.
    ///
    /// [`Change::Put`] preserves the key's expiry. If an ordinary key expires between the read and the write, nothing
    /// is written. The outcome is the same as if the write had arrived a moment earlier and then expired.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use sloop_client::Client;
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = Client::connect(node.addr()).await?;
    /// use sloop_client::Change;
    ///
    /// let first = |page: &sloop_client::Entry| match page.siblings() {
    ///     [] => Change::Put("draft".into()),
    ///     _ => Change::Keep,
    /// };
    /// assert!(client.update("page:1", first).await?.is_some());
    /// assert!(client.update("page:1", first).await?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the read or the write fails; see [`Operation`]. [`Error::Undecodable`] if `change` returns a value for
    /// a key that has fields, which it would replace. [`Error::Siblings`] if the key has different values, and `change`
    /// has read [`Entry::latest`] or [`Entry::value`] but not [`Entry::siblings`], so that the others would be lost.
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(&Entry) -> Change,
    ) -> Result<Option<WriteResult>> {
        self.get(key).update(change).await
    }

    /// Works like [`Client::update`], but `change` may fail, in which case nothing is written.
    ///
    /// # Errors
    /// Returns the error from `change`, or that of the read or the write.
    pub async fn try_update<E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(&Entry) -> std::result::Result<Change, E>,
    ) -> std::result::Result<Option<WriteResult>, E> {
        self.get(key).try_update(change).await
    }

    /// Reads a key, merges its siblings, applies `modify` and writes the result back if it has changed. An absent key
    /// starts from `T::default()`. Returns the new value.
    ///
    /// As with [`Client::update`], this is atomic only on a linearizable key, and the key's expiry is preserved.
    ///
    /// # Errors
    /// [`Error::Undecodable`] if a sibling cannot be decoded as `T`, or the error of the read or the write.
    pub async fn modify<T: Mergeable + Default>(&self, key: impl AsRef<[u8]>, modify: impl FnMut(&mut T)) -> Result<T> {
        self.get(key).modify(modify).await
    }
}

/// Read-modify-write with the options of this read. With [`quorum(1)`](Operation::quorum), it succeeds as long as one
/// replica is reachable and a put succeeds; the values that the read has missed remain as siblings.
///
/// The write has the same deadline and strictness. It uses the cluster's W, or a local quorum if the read does.
impl Operation<Entry> {
    /// Works like [`Client::update`].
    ///
    /// # Errors
    /// Fails if the read or the write fails.
    pub async fn update(self, mut change: impl FnMut(&Entry) -> Change) -> Result<Option<WriteResult>> {
        self.try_update(|entry| Ok(change(entry))).await
    }

    /// Works like [`Client::try_update`].
    ///
    /// # Errors
    /// Returns the error from `change`, or that of the read or the write.
    pub async fn try_update<E: From<Error>>(
        self,
        mut change: impl FnMut(&Entry) -> std::result::Result<Change, E>,
    ) -> std::result::Result<Option<WriteResult>, E> {
        let (key, read) = self.request.clone()?;
        let RequestOptions { quorum, strict, timeout_ms, .. } = read.options();
        let quorum = if quorum == LOCAL_QUORUM { quorum } else { 0 };
        let mut conflicts = 0_u32;
        loop {
            let mut entry = self.clone().await?;
            entry.inspection = Inspection::start(&entry.result);
            let put = |value| self.client.put(&key, value);
            let action = change(&entry)?;
            if action != Change::Keep && entry.inspection.has_missed_values() {
                return Err(Error::Siblings { key, count: entry.result.opaque_values().count() }.into());
            }
            if let Change::Put(_) | Change::PutWithTtl(..) = action {
                entry.check_no_fields()?;
            }
            let write = match (action, entry.expires_at()) {
                (Change::Put(value), Some(expires_at)) => put(value).expires_at(expires_at),
                (Change::PutWithTtl(value, Some(ttl)), _) => put(value).ttl(ttl),
                (Change::Put(value) | Change::PutWithTtl(value, None), _) => put(value),
                (Change::Delete, _) => self.client.delete(&key),
                (Change::Keep, _) => return Ok(None),
            };
            let write =
                write.with_options(|options| *options = RequestOptions { quorum, strict, timeout_ms, ..*options });
            match write.context(&entry).await {
                Err(Error::Server(ServerError::AlreadyExpired { .. })) if !key.is_linearizable() => return Ok(None),
                Err(Error::Server(ServerError::AlreadyExpired { .. } | ServerError::PreconditionFailed { .. })) => {}
                written => return Ok(Some(written?)),
            }
            conflicts = conflicts.saturating_add(1);
            // The jitter keeps clients that have failed together from retrying together.
            sleep(CONFLICT_BACKOFF.delay(conflicts).mul_f64(1.0 + self.client.shared.ids.random_fraction())).await;
        }
    }

    /// Works like [`Client::modify`].
    ///
    /// # Errors
    /// [`Error::Undecodable`] if a sibling cannot be decoded as `T`, or the error of the read or the write.
    pub async fn modify<T: Mergeable + Default>(self, mut modify: impl FnMut(&mut T)) -> Result<T> {
        let mut value = T::default();
        let change = |entry: &Entry| -> Result<Change> {
            value = entry.merged()?.unwrap_or_default();
            modify(&mut value);
            let bytes = value.to_bytes();
            let is_unchanged = matches!(entry.siblings(), [only] if only.value.as_bytes() == bytes);
            Ok(if is_unchanged { Change::Keep } else { Change::Put(bytes.into()) })
        };
        self.try_update(change).await?;
        Ok(value)
    }
}
