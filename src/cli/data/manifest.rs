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
    /// The backup's place in a chain, if an incremental backup can follow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<Link>,
    /// Only the header of `sloop changes` has a route, so that dumps of equal data are equal on every cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) route: Option<Route>,
}

/// Where changes come from, and which copy they continue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Route {
    /// The ID of the cluster.
    pub(super) source: String,
    /// The target in the cursor file, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) target: Option<String>,
    /// Identifies the cursor after which the changes begin.
    pub(super) start: String,
}

/// A backup's place in a chain, which consists of a full backup and the incremental ones after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Link {
    /// A random ID.
    pub(super) id: String,
    /// The position in the change feed at which the next backup starts.
    pub(super) cursor: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) parent: Option<Parent>,
}

/// The backup that an incremental one follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Parent {
    pub(super) id: String,
    /// The name of its file, which is in the same directory.
    pub(super) name: String,
}

impl Manifest {
    /// Returns the parent of an incremental backup.
    pub(super) fn parent(&self) -> Option<&Parent> {
        self.link.as_ref()?.parent.as_ref()
    }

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
