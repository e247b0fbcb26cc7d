//! Reads a key, and writes a value that depends on it. Typed values merge their siblings.

use std::time::Duration;

use bytes::Bytes;
use sloop_wire::message::{ServerError, WriteResult};

use super::client::Client;
use super::error::{Error, Result};
use super::operation::Entry;

/// What [`Client::update`] does with the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Write this value in place of all siblings, and keep their expiry ([`Entry::expires_at`]).
    Put(Bytes),
    /// Write this value in place of all siblings, with a new time to live; `None` for a value that never expires.
    PutWithTtl(Bytes, Option<Duration>),
    /// Delete all siblings.
    Delete,
    /// Write nothing.
    Keep,
}

/// A type that can be stored, and that merges siblings into one value.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use sloop_client::Client;
/// # let node = sloop_testkit::Node::start().await?;
/// # let client = Client::connect(node.addr()).await?;
/// use sloop_client::{Causality, Stored};
///
/// /// The best score of a game.
/// #[derive(Debug, Default, PartialEq)]
/// struct Best(u64);
///
/// impl Stored for Best {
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
/// // Two players write at the same time and leave two siblings.
/// client.put("best", "700").context(Causality::Sibling).await?;
/// client.put("best", "900").context(Causality::Sibling).await?;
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
    /// Any error if the bytes are no value of this type.
    fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, Box<dyn std::error::Error + Send + Sync>>;

    /// Encodes the value.
    fn to_bytes(&self) -> Vec<u8>;

    /// Merges a sibling into this value. The order of siblings must not matter.
    fn merge(&mut self, other: Self);
}

impl Entry {
    /// All siblings, merged into one value; `None` if the key is absent.
    ///
    /// # Errors
    /// [`Error::Undecodable`] if a sibling is no value of this type.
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
    /// Reads a key, calls `change` with all its siblings, and does what it returns. Returns `None` if nothing was
    /// written.
    ///
    /// This is no transaction. A write by another client in the meantime stays as a sibling, and the next reader sees
    /// it.
    ///
    /// [`Change::Put`] keeps the key's expiry. If that time passes between the read and the write, nothing is written
    /// and the key stays expired, just as if the write had arrived a moment earlier.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use sloop_client::Client;
    /// # let node = sloop_testkit::Node::start().await?;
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
    /// Any [`Error`].
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnOnce(&Entry) -> Change,
    ) -> Result<Option<WriteResult>> {
        self.try_update(key, |entry| Ok(change(entry))).await
    }

    /// Like [`Client::update`], but `change` can fail. Then nothing is written.
    ///
    /// # Errors
    /// The error of `change`, or any [`Error`].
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

    /// Reads a key, merges its siblings, changes the value with `modify`, and writes it in place of the siblings. An
    /// absent key starts with the default value. Returns the new value. If nothing has changed, nothing is written.
    ///
    /// As with [`Client::update`], a write by another client in the meantime stays as a sibling, and the key keeps
    /// its expiry.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn modify<T: Mergeable + Default>(
        &self,
        key: impl AsRef<[u8]>,
        modify: impl FnOnce(&mut T),
    ) -> Result<T> {
        let entry = self.get(key).await?;
        let mut value: T = entry.merged()?.unwrap_or_default();
        modify(&mut value);
        let bytes = value.to_bytes();
        let is_held = matches!(entry.siblings(), [only] if only.value.as_bytes() == bytes);
        if !is_held {
            self.replace(&entry, bytes.into()).await?;
        }
        Ok(value)
    }

    /// Replaces the siblings of `entry` and keeps their expiry. Returns `None` if they have expired since the read.
    pub(super) async fn replace(&self, entry: &Entry, value: Bytes) -> Result<Option<WriteResult>> {
        let put = self.put(entry.key(), value).context(entry);
        let Some(expires_at) = entry.expires_at() else { return put.await.map(Some) };
        match put.expires_at(expires_at).await {
            Err(Error::Server(ServerError::AlreadyExpired { .. })) => Ok(None),
            outcome => outcome.map(Some),
        }
    }
}
