//! Tells a passing disk fault from a bad sector. After an `EIO`, the files of the tree are read again, one at a time,
//! until all of them have matched their checksums.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_lsm::{FileStatus, Tree, TreeFile};
use sloop_store::TreeId;
use sloop_wire::types::Instant;

/// Interval at which an unreadable file is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long a file must stay unreadable to count as corrupt. A failover of network storage is usually over by then.
const PERMANENT_AFTER: Duration = Duration::from_secs(120);

/// The trees for which the disk has returned `EIO`.
#[derive(Default)]
pub(super) struct ReadErrors(BTreeMap<TreeId, Retry>);

struct Retry {
    /// The files that have not been read since the error. The last one is next.
    files: Vec<TreeFile>,
    /// When that file first failed.
    failing_since: Option<Instant>,
    next_at: Instant,
}

/// What reading a tree again has shown.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Intact,
    Corrupt,
}

impl ReadErrors {
    /// Starts to retry a tree, unless that is in progress.
    pub(super) fn insert(&mut self, tree: &Tree, now: Instant) {
        self.0.entry(tree.id()).or_insert_with(|| {
            tracing::error!(tree = %tree.id(), path = %tree.path().display(), "the disk fails to read a tree: \
                retrying. Check the kernel log");
            Retry { files: tree.files(), failing_since: None, next_at: now + RETRY_INTERVAL }
        });
    }

    pub(super) fn remove(&mut self, id: TreeId) {
        self.0.remove(&id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns when [`ReadErrors::step`] is next due.
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.0.values().map(|retry| retry.next_at).min()
    }

    /// Reads one file, if one is due. A tree that is reported as corrupt only because of `EIO` is still retried, and
    /// may be reported as intact later.
    pub(super) fn step(&mut self, now: Instant) -> Option<(TreeId, Outcome)> {
        let (&id, retry) = self.0.iter_mut().min_by_key(|(_, retry)| retry.next_at)?;
        if now < retry.next_at {
            return None;
        }
        let outcome = match retry.files.last().map(TreeFile::verify) {
            None => Outcome::Intact,
            Some(Ok(FileStatus::Corrupt(_))) => Outcome::Corrupt,
            Some(Ok(FileStatus::Intact(_) | FileStatus::Deleted)) => {
                retry.files.pop();
                retry.failing_since = None;
                return None;
            }
            Some(Err(_)) => {
                retry.next_at = now + RETRY_INTERVAL;
                let is_permanent = now.since(*retry.failing_since.get_or_insert(now)) >= PERMANENT_AFTER;
                return is_permanent.then_some((id, Outcome::Corrupt));
            }
        };
        self.remove(id);
        Some((id, outcome))
    }
}
