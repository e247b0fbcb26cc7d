//! Patches, and the fields that they change (docs/concepts/fields.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use sloop_wire::message::{self, Condition, FieldChange, PatchTtl, Request, WriteMode, WriteResult};
use sloop_wire::types::{LengthError, Value};

use super::client::Client;
use super::operation::{Entry, Operation, parse_write};

/// Changes to the fields of a key, for [`Client::patch`]. A name may occur only once. On an ordinary key, it has 1
/// to 255 bytes.
#[derive(Clone, Debug, Default)]
#[must_use = "pass the patch to `Client::patch`"]
pub struct Patch {
    changes: Vec<Result<(Arc<str>, FieldChange), LengthError>>,
    ttl: PatchTtl,
    condition: Option<Condition>,
    replaces: bool,
}

impl Patch {
    /// Creates a patch without changes.
    pub fn new() -> Patch {
        Patch::default()
    }

    /// Sets a field to a value.
    pub fn set(self, name: impl AsRef<str>, value: impl Into<Bytes>) -> Patch {
        self.with(name.as_ref(), Value::new(value).map(FieldChange::Set))
    }

    /// Removes the field and the counter of this name. A set or add that the coordinator has not seen survives.
    pub fn remove(self, name: impl AsRef<str>) -> Patch {
        self.with(name.as_ref(), Ok(FieldChange::Remove))
    }

    /// Adds to a counter, which starts at 0 and must not overflow. An acknowledged add counts exactly once, and one
    /// with an unknown outcome at most once. On an ordinary key, it fails if the name is that of a field and of no
    /// counter. On a linearizable key, [`WriteResult::count`] returns the new number.
    pub fn add(self, name: impl AsRef<str>, amount: i64) -> Patch {
        self.with(name.as_ref(), Ok(FieldChange::Add(amount)))
    }

    /// Clears the key's time to live, so that its fields and counters no longer expire.
    pub fn clear_ttl(self) -> Patch {
        Patch { ttl: PatchTtl::Clear, ..self }
    }

    /// Applies the patch only if the fields of a linearizable key satisfy `condition`, and any earlier one. Otherwise
    /// it fails with [`ServerError::ConditionFailed`](crate::ServerError::ConditionFailed), and nothing is written.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = sloop_client::Client::connect(node.addr()).await?;
    /// use sloop_client::{Condition, Patch};
    ///
    /// client.patch("=item:7", Patch::new().set("left", "1")).await?;
    /// let buy = Patch::new().add("left", -1).only_if(Condition::field("left").ge(1));
    /// assert_eq!(client.patch("=item:7", buy.clone()).await?.count("left"), Some(0));
    /// assert!(client.patch("=item:7", buy).await.is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub fn only_if(mut self, condition: Condition) -> Patch {
        self.condition = Some(match self.condition.take() {
            Some(earlier) => earlier.and(condition),
            None => condition,
        });
        self
    }

    /// Removes all fields of a linearizable key that the patch does not set or add to. If it names none, that deletes
    /// the key.
    pub fn replace(self) -> Patch {
        Patch { replaces: true, ..self }
    }

    fn with(mut self, name: &str, change: Result<FieldChange, LengthError>) -> Patch {
        self.changes.push(change.map(|change| (name.into(), change)));
        self
    }
}

impl Client {
    /// Changes some fields of a key atomically, and leaves the others alone. It needs no read and no context.
    ///
    /// The fields of a linearizable key are a Redis hash, and a patch of them can have a condition, such as
    /// [`Patch::only_if`] or [`Operation::if_present`]. An add then changes a field that holds a decimal number, and
    /// removing the last field deletes the key.
    ///
    /// [`Operation::ttl`] sets the time to live of the key, whose fields and counters all expire together. An empty
    /// patch with a TTL only renews the key, and a patch without one leaves the expiry alone.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = sloop_client::Client::connect(node.addr()).await?;
    /// use sloop_client::Patch;
    ///
    /// client.patch("device:9", Patch::new().set("state", "on").add("events", 1)).await?;
    /// let device = client.get("device:9").await?;
    /// assert_eq!(device.fields()["state"], "on");
    /// assert_eq!(device.counters()["events"], 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// It fails with [`ServerError::VersionLimit`](crate::ServerError::VersionLimit) if an ordinary key would grow
    /// beyond 1,000 fields or 1 MiB, and with an [`EditError`](crate::EditError) if a linearizable key has another kind
    /// of value, or would grow beyond 10 MiB.
    pub fn patch(&self, key: impl AsRef<[u8]>, patch: Patch) -> Operation<WriteResult> {
        let request = |key| {
            let changes = patch.changes.into_iter().collect::<Result<_, _>>()?;
            let plain = message::Patch { ttl: patch.ttl, ..message::Patch::new(key, changes) };
            Ok(plain.into_request(WriteMode::Blind)?.with_condition(patch.condition, patch.replaces)?)
        };
        Operation::new(self, key, request, parse_write)
    }

    /// Sends a patch with the options that only `sloop load` needs.
    #[doc(hidden)]
    pub fn raw_patch(&self, patch: message::Patch) -> Operation<WriteResult> {
        Operation::new(self, patch.key.clone(), |_| Ok(Request::Patch(patch)), parse_write)
    }
}

impl Entry {
    /// Returns the value of each field. After concurrent sets it is the latest, and [`Entry::siblings`] has them all.
    /// Only [`Entry::hash`] has the fields whose names are not UTF-8.
    pub fn fields(&self) -> BTreeMap<&str, &Bytes> {
        let values = self.result.latest_fields().into_iter().filter(|(field, _)| !field.is_counter);
        let hash = self.hash().iter().rev().filter_map(|(name, value)| Some((str::from_utf8(name).ok()?, value)));
        values.map(|(field, sibling)| (&*field.name, sibling.value.bytes())).chain(hash).collect()
    }

    /// Returns the names and values of the fields of a linearizable key, in the order of their creation.
    pub fn hash(&self) -> &[(Bytes, Bytes)] {
        self.hash.get(&self.result)
    }

    /// Returns the count of each counter. A linearizable key has its numbers among its [`Entry::fields`].
    pub fn counters(&self) -> BTreeMap<&str, i64> {
        self.result
            .siblings
            .iter()
            .filter_map(|sibling| Some((&*sibling.field.as_ref()?.name, sibling.count()?)))
            .collect()
    }

    /// Returns when the fields and counters expire, or `None` if no patch has given the key a time to live. It outlasts
    /// the removal of the last field. The value of a put has its own expiry.
    pub fn fields_expire_at(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(self.result.fields_expiry()?.0))
    }
}
