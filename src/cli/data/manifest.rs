//! The manifest of a dump or backup, which says how it was read and what it lacks.
//!
//! The header has what was known at the start, for those who read a stream. The trailer has the final manifest.

use serde::{Deserialize, Serialize};

use super::partitions::Partitions;
use crate::command::CliError;
use crate::terminal::escape;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    /// The backup contains only keys with this prefix.
    #[serde(default, rename = "prefixHex", with = "hex::serde", skip_serializing_if = "Vec::is_empty")]
    pub(super) prefix: Vec<u8>,
    /// The revision that a cluster's time must have passed before a restore. It is absent if the prefix excludes
    /// linearizable keys.
    #[serde(default, rename = "revisionFloor", skip_serializing_if = "Option::is_none")]
    pub(super) revision_floor: Option<u64>,
    /// The value of `--quorum`, if it was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) quorum: Option<String>,
    /// The partitions of which some or all keys could not be read.
    #[serde(default, rename = "skippedPartitions", skip_serializing_if = "Partitions::is_empty")]
    pub(super) skipped: Partitions,
}

impl Manifest {
    pub(super) fn is_empty(&self) -> bool {
        *self == Manifest::default()
    }

    /// Combines the requested key prefix with the backup's own, and returns the narrower one. Fails if no key can match
    /// both.
    pub(super) fn intersect_prefix(&self, requested: Vec<u8>) -> Result<Vec<u8>, CliError> {
        if requested.starts_with(&self.prefix) {
            return Ok(requested);
        }
        if self.prefix.starts_with(&requested) {
            return Ok(self.prefix.clone());
        }
        Err(CliError::failure(format!(
            "the backup has only keys that begin with \"{}\", so none with \"{}\": use another backup",
            escape(&self.prefix),
            escape(&requested)
        )))
    }

    /// Returns a warning if the keys were not read with the default quorum.
    pub(super) fn quorum_note(&self) -> Option<String> {
        let quorum = escape(self.quorum.as_ref()?.as_bytes());
        Some(format!("the keys were saved with --quorum {quorum}, so writes that only other replicas had are missing"))
    }

    /// Returns an error that names the skipped partitions, if there are any.
    pub(super) fn skipped_error(&self) -> Option<CliError> {
        let Manifest { skipped, .. } = self;
        let count = skipped.0.len();
        (count > 0)
            .then(|| CliError::negative(format!("keys of {count} unreadable partitions were not saved: {skipped}")))
    }
}
