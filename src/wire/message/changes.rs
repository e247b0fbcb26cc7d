//! The request and the reply of the change feed (docs/concepts/changes.md).

use bytes::Bytes;

use super::RequestOptions;
use crate::ring::{Partition, Ring};
use crate::types::Key;

/// List the keys that have changed since a cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListChanges {
    /// Only keys that start with this prefix are listed.
    pub prefix: Bytes,
    /// The [`ChangedKeys::cursor`] of the previous reply, or [`ListChanges::NOW`]. If it is empty, all existing keys
    /// come first. It has at most [`MAX_CURSOR_BYTES`](crate::limits::MAX_CURSOR_BYTES).
    pub cursor: String,
    /// The timeout, and the flags of [`ListChanges::catching_up`].
    pub options: RequestOptions,
}

impl ListChanges {
    /// The cursor that omits the existing keys.
    pub const NOW: &str = "now";

    /// The cursor that reports no keys and needs no change logs. Once it has caught up, reads with the quorum of its
    /// reply reflect every earlier write.
    pub const BARRIER: &str = "barrier";

    /// Asks for the [`CatchUpStatus`]. The first request starts to catch up, and the later ones continue that.
    #[must_use]
    pub fn catching_up(self, is_first: bool) -> ListChanges {
        ListChanges { options: RequestOptions { strict: true, retry: !is_first, ..self.options }, ..self }
    }

    /// Returns whether the request asks for the [`CatchUpStatus`].
    pub fn is_catching_up(&self) -> bool {
        self.options.strict
    }

    /// Returns whether it is the first of these requests.
    pub fn starts_catch_up(&self) -> bool {
        self.options.strict && !self.options.retry
    }

    /// Returns the partition whose shard continues the cursor. Its number comes first in the cursor, before a dot.
    pub fn partition(&self, ring: Ring) -> Partition {
        let number = self.cursor.split_once('.').and_then(|(number, _)| number.parse().ok());
        Partition(number.unwrap_or(0) % ring.partitions())
    }
}

/// The result of [`ListChanges`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ChangedKeys {
    /// The keys that may have changed, without duplicates. A get tells what they are now.
    pub keys: Vec<Key>,
    /// The position after these keys, as URL-safe text.
    pub cursor: String,
    /// Whether further keys are ready, so that the next request need not wait.
    pub has_more: bool,
    /// Number of members whose log could not be read, or at least 1 while a log is lost. A later reply has their keys.
    pub unresponsive: u16,
    /// The quorum that the gets of ordinary keys need: a majority, or 0 if the cluster's default will do.
    pub quorum: u8,
    /// The answer to [`ListChanges::catching_up`].
    pub catch_up: Option<CatchUpStatus>,
}

/// How far a consumer has come since it started to catch up.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CatchUpStatus {
    /// Whether the keys so far include every write that was acknowledged before that, with the default W or more.
    pub is_done: bool,
    /// A number that grows while the replicas gather these writes.
    pub progress: u32,
    /// The names of the nodes that it has to wait for.
    pub waiting_for: Vec<String>,
}

impl ChangedKeys {
    /// Returns whether the logs of all members were read to their ends.
    pub fn is_complete(&self) -> bool {
        !self.has_more && self.unresponsive == 0
    }
}
