//! Reads a key from an LSM tree. The runtime and the simulator share this code.
//!
//! A large key has two entries, which a flush writes together: its [head](VersionSet::head), among the entries of all
//! other keys, and its complete versions, in a range that only reads of the values touch.

use std::ops::Range;

use sloop_replication::causality::VersionSet;
use sloop_replication::causality::encoding::{decode_versions, decode_versions_or_head};
use sloop_replication::io::LoadMode;
use sloop_wire::DecodeError;
use sloop_wire::codec::InvalidVersionSet;
use sloop_wire::types::Key;

use crate::keyspace::{self, KeyspaceError, PartitionKey};

/// Identifies the contents of an LSM tree while a node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeRevision {
    /// How often the tree has been rebuilt.
    pub generation: u64,
    /// Number of writes to this generation. A write counts once it is visible, and before it is reported as complete.
    pub writes: u64,
}

/// Read access to the encoded entries of an LSM tree. Successive calls may see successive flushes.
pub trait ReadTree {
    /// A key or a value.
    type Bytes: AsRef<[u8]>;
    /// A failed read.
    type Error;

    /// Returns the current revision. Later reads see at least its writes.
    fn revision(&self) -> TreeRevision;

    /// Reads the value of one entry.
    ///
    /// # Errors
    /// Fails if the tree cannot be read.
    fn value(&self, key: &[u8]) -> Result<Option<Self::Bytes>, Self::Error>;

    /// Iterates over the keys and values in a range that is not empty, in ascending order.
    fn range(
        &self,
        range: Range<Vec<u8>>,
    ) -> impl DoubleEndedIterator<Item = Result<(Self::Bytes, Self::Bytes), Self::Error>>;

    /// Returns the error for an entry whose key is invalid.
    fn invalid_entry(&self, cause: KeyspaceError) -> Self::Error;

    /// Reports that a scan skips a key because its versions cannot be decoded. Failing instead would block the
    /// listings, backups and transfers of the whole partition.
    fn on_skipped(&self, key: &Key, cause: DecodeError);
}

/// A key's versions, `None` if the key is absent, or the reason why its entries cannot be decoded.
pub type Decoded = Result<Option<VersionSet>, DecodeError>;

/// Reads a key's versions. With [`LoadMode::Head`], returns only the head of a large key.
///
/// # Errors
/// Fails if the tree cannot be read.
pub fn read_versions<T: ReadTree>(tree: &T, key: &PartitionKey, mode: LoadMode) -> Result<Decoded, T::Error> {
    let data_key = key.data_key();
    let mut previous_head = None;
    loop {
        let Some(entry) = tree.value(&data_key)? else { return Ok(Ok(None)) };
        let head = match decode_versions_or_head(entry.as_ref()) {
            Ok(head) if head.is_head() && mode == LoadMode::Complete => head,
            versions => return Ok(versions.map(Some)),
        };
        match tree.value(&keyspace::values_key(&data_key))?.map(|entry| decode_versions(entry.as_ref())).transpose() {
            Ok(Some(complete)) if complete.is_in_sync(&head) => return Ok(Ok(Some(complete))),
            Err(cause) => return Ok(Err(cause)),
            // The two reads do not share a snapshot, so a flush may have replaced both entries in between.
            Ok(_) if previous_head.as_ref() != Some(&head) => previous_head = Some(head),
            Ok(_) => return Ok(Err(InvalidVersionSet::MissingValues.into())),
        }
    }
}

#[cfg(test)]
mod tests;
