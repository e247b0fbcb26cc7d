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
    /// The timeout.
    pub options: RequestOptions,
}

impl ListChanges {
    /// The cursor that omits the existing keys.
    pub const NOW: &str = "now";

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
    /// Number of members whose log could not be read. A later reply has their keys.
    pub unresponsive: u16,
    /// The quorum that the gets of ordinary keys need: a majority, or 0 if the cluster's default will do.
    pub quorum: u8,
}

impl ChangedKeys {
    /// Returns whether the logs of all members were read to their ends.
    pub fn is_complete(&self) -> bool {
        !self.has_more && self.unresponsive == 0
    }
}
