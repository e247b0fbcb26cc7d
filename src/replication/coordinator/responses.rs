//! The versions that the replicas have returned for one read.

use std::sync::Arc;

use sloop_wire::types::NodeId;
use smallvec::SmallVec;

use crate::causality::VersionSet;
use crate::state::key_queues::{KeyVersions, are_in_sync};

/// Each replica's versions of the key, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct Responses(SmallVec<(NodeId, KeyVersions), 3>);

impl Responses {
    pub(super) fn push(&mut self, replica: NodeId, versions: KeyVersions) {
        self.0.push((replica, versions));
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(NodeId, KeyVersions)> {
        self.0.iter()
    }

    /// Returns a replica's response, or `None` if it has not responded.
    pub(super) fn get(&self, replica: NodeId) -> Option<&KeyVersions> {
        self.iter().find(|(node, _)| *node == replica).map(|(_, versions)| versions)
    }

    pub(super) fn contains(&self, replica: NodeId) -> bool {
        self.get(replica).is_some()
    }

    /// Returns whether any two replicas hold different versions.
    pub(super) fn replicas_differ(&self) -> bool {
        self.0.windows(2).any(|pair| !are_in_sync(&pair[0].1, &pair[1].1))
    }

    /// Merges all responses.
    pub(super) fn merge(&self) -> KeyVersions {
        self.merge_first(self.len())
    }

    /// Merges the responses that a write may have to store. A head is left out, because it always stands for versions
    /// of the local replica.
    pub(super) fn merge_complete(&self) -> KeyVersions {
        merge_all(self.iter().filter_map(|(_, versions)| versions.as_ref()).filter(|versions| !versions.is_head()))
    }

    /// Merges the first `count` responses.
    pub(super) fn merge_first(&self, count: usize) -> KeyVersions {
        merge_all(self.0[..count].iter().filter_map(|(_, versions)| versions.as_ref()))
    }
}

/// Merges several replicas' versions of one key. Allocates only if the replicas differ.
pub(super) fn merge_all<'a>(mut replicas: impl Iterator<Item = &'a Arc<VersionSet>>) -> KeyVersions {
    let mut merged = Arc::clone(replicas.next()?);
    for versions in replicas {
        if !merged.is_in_sync(versions) {
            merged = Arc::new(merged.join(versions));
        }
    }
    Some(merged)
}
