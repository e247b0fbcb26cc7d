//! The deletions that each node has stored. Garbage collection may hide a deleted key from a read, and the key can be
//! written again before that read replies, so the node's current versions do not tell whether the read was right.

use sloop_replication::causality::CausalHistory;
use sloop_wire::types::{Dot, Key};

use super::NodeModel;

impl NodeModel {
    /// Whether the node has stored the key without a live value, and with `dot` in its history.
    pub(crate) fn has_deleted(&self, key: &Key, dot: Dot) -> bool {
        self.history_if_deleted(key).into_iter().chain(self.deleted.get(key)).any(|history| history.covers(dot))
    }

    /// Remembers the history of a key if it is deleted. Call this before replacing the key's versions.
    pub(super) fn remember_deletion(&mut self, key: &Key) {
        if let Some(history) = self.history_if_deleted(key).cloned() {
            self.deleted.entry(key.clone()).or_default().join(&history);
        }
    }

    fn history_if_deleted(&self, key: &Key) -> Option<&CausalHistory> {
        let versions = self.data.get(key)?;
        (versions.expires_at()? <= self.latest_time).then(|| versions.history())
    }
}
