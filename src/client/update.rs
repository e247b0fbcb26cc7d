//! Read-modify-write helpers, and typed values that merge their siblings.

use std::time::Duration;

use bytes::Bytes;
use sloop_wire::message::{ServerError, WriteResult};

use super::client::Client;
use super::error::{Error, Result};
use super::operation::Entry;

/// The action that [`Client::update`] applies to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Replace all siblings with this value, preserving their expiry ([`Entry::expires_at`]).
    Put(Bytes),
    /// Replace all siblings with this value and a new time to live. `None` means that it never expires.
    PutWithTtl(Bytes, Option<Duration>),
    /// Delete all siblings.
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
/// assert_eq!(client.get("best").await?.latest().map(|only| only.value.as_bytes()), Some(&b"950"[..]));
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
    /// [`Error::Undecodable`] if a sibling cannot be decoded as `T`.
    pub fn merged<T: Mergeable>(&self) -> Result<Option<T>> {
        let values = self.siblings().iter().map(|sibling| T::from_bytes(sibling.value.as_bytes()));
        let merged = values.reduce(|merged, value| {
            let mut merged = merged?;
            merged.merge(value?);
            Ok(merged)
        });
        merged.transpose().map_err(|error| Error::Undecodable { key: self.key().clone(), reason: error.to_string() })
    }
}

impl Client {
    /// Reads a key, passes it to `change` and applies the result (read-modify-write). Returns `None` if nothing was
    /// written.
    ///
    /// This is not a transaction: a concurrent write by another client remains as a sibling for the next reader to
    /// merge.
    ///
    /// [`Change::Put`] preserves the key's expiry. If the key expires between the read and the write, nothing is
    /// written. The outcome is the same as if the write had arrived a moment earlier and then expired.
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
    /// Fails if the read or the write fails; see [`Operation`](super::Operation).
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnOnce(&Entry) -> Change,
    ) -> Result<Option<WriteResult>> {
        self.try_update(key, |entry| Ok(change(entry))).await
    }

    /// Works like [`Client::update`], but `change` may fail, in which case nothing is written.
    ///
    /// # Errors
    /// Returns the error from `change`, or that of the read or the write.
    pub async fn try_update<E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnOnce(&Entry) -> std::result::Result<Change, E>,
    ) -> std::result::Result<Option<WriteResult>, E> {
        let entry = self.get(key).await?;
        let write = match change(&entry)? {
            Change::Put(value) => return Ok(self.replace(&entry, value).await?),
            Change::PutWithTtl(value, Some(ttl)) => self.put(entry.key(), value).ttl(ttl),
            Change::PutWithTtl(value, None) => self.put(entry.key(), value),
            Change::Delete => self.delete(entry.key()),
            Change::Keep => return Ok(None),
        };
        Ok(Some(write.context(&entry).await?))
    }

    /// Reads a key, merges its siblings, applies `modify` and writes the result back if it has changed. An absent key
    /// starts from `T::default()`. Returns the new value.
    ///
    /// As with [`Client::update`], a concurrent write remains as a sibling and the key's expiry is preserved.
    ///
    /// # Errors
    /// [`Error::Undecodable`] if a sibling cannot be decoded as `T`, or the error of the read or the write.
    pub async fn modify<T: Mergeable + Default>(
        &self,
        key: impl AsRef<[u8]>,
        modify: impl FnOnce(&mut T),
    ) -> Result<T> {
        let entry = self.get(key).await?;
        let mut value: T = entry.merged()?.unwrap_or_default();
        modify(&mut value);
        let bytes = value.to_bytes();
        let is_unchanged = matches!(entry.siblings(), [only] if only.value.as_bytes() == bytes);
        if !is_unchanged {
            self.replace(&entry, bytes.into()).await?;
        }
        Ok(value)
    }

    /// Replaces the siblings of `entry`, preserving their expiry. Returns `None` if they have expired since the read.
    pub(super) async fn replace(&self, entry: &Entry, value: Bytes) -> Result<Option<WriteResult>> {
        let put = self.put(entry.key(), value).context(entry);
        let Some(expires_at) = entry.expires_at() else { return put.await.map(Some) };
        match put.expires_at(expires_at).await {
            Err(Error::Server(ServerError::AlreadyExpired { .. })) => Ok(None),
            outcome => outcome.map(Some),
        }
    }
}
