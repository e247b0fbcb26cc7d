//! Cleanup deletes the data of partitions that this node does not replicate. Such data is left behind when a layout
//! change moves a partition away, and on a fallback node after hinted handoff.
//!
//! A cleanup session pushes each key to all replicas and deletes it once they all have it. It runs only when no layout
//! change is in progress and all replicas are reachable and have their data. A key with an undelivered hint is kept,
//! and so is a key that is written during the session.

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use crate::limits::CLEANUP_INTERVAL;
use crate::merkle::MerkleTrees;
use crate::state::ShardState;

/// Finds the partitions that need a cleanup session.
#[derive(Debug, Default)]
pub(crate) struct Cleanup {
    /// The partitions of this shard that this node does not replicate.
    unreplicated_partitions: Vec<Partition>,
    next_check: Instant,
    /// The time of the last check of the same partitions, or time 0.
    checked_at: Instant,
    /// The unowned partitions that held keys then.
    with_data: BTreeMap<Partition, Leftovers>,
    /// The unowned partitions with keys whose cleanup session has not ended yet.
    pub(crate) pending: Vec<Partition>,
}

/// The keys of one unowned partition.
#[derive(Clone, Copy, Debug)]
struct Leftovers {
    /// All that was stored before this time has been handed over.
    since: Instant,
    /// What `since` becomes if the partition's running or next session succeeds.
    next_since: Instant,
}

impl Cleanup {
    pub(crate) fn on_view(&mut self, state: &ShardState) {
        let unreplicated_partitions: Vec<Partition> =
            state.partitions().filter(|partition| is_unowned(state, *partition)).collect();
        if state.view.epoch == 0 || unreplicated_partitions != self.unreplicated_partitions {
            self.pending.clear();
            self.next_check = state.now.instant;
            self.checked_at = Instant::default();
        }
        if unreplicated_partitions.is_empty() {
            self.with_data.clear();
        }
        self.unreplicated_partitions = unreplicated_partitions;
    }

    /// Checks every [`CLEANUP_INTERVAL`] which unowned partitions hold keys.
    pub(crate) fn on_tick(
        &mut self,
        state: &mut ShardState,
        trees: &MerkleTrees,
        in_session: impl Iterator<Item = Partition>,
    ) {
        let is_stable = state.view.epoch > 0 && state.view.change.is_none();
        if !is_stable || state.now.instant < self.next_check || self.unreplicated_partitions.is_empty() {
            return;
        }
        self.next_check = state.now.instant + CLEANUP_INTERVAL;
        self.pending.clone_from(&self.unreplicated_partitions);
        self.pending.retain(|partition| trees.summary(*partition).keys > 0);
        // A copy that has counted may not be in the tree yet, but then its hint is still there.
        if state.hints.oldest().is_none() {
            let is_empty =
                |partition: &&Partition| trees.summary(**partition).keys == 0 && !state.missing.contains(**partition);
            state
                .counted_roots
                .extend(self.unreplicated_partitions.iter().filter(is_empty).map(|partition| (*partition, 0)));
        }
        let now = state.now.instant;
        // A session leaves out the keys that have hints.
        let next_since = state.hints.oldest().unwrap_or(now);
        let new = Leftovers { since: std::mem::replace(&mut self.checked_at, now), next_since };
        let previous = std::mem::take(&mut self.with_data);
        self.with_data
            .extend(self.pending.iter().map(|partition| (*partition, *previous.get(partition).unwrap_or(&new))));
        for busy in in_session {
            self.pending.retain(|partition| *partition != busy);
        }
        for partition in &self.pending {
            self.with_data.entry(*partition).and_modify(|leftovers| leftovers.next_since = next_since);
        }
    }

    /// Records the end of a session. The next periodic check finds any keys that are left.
    pub(crate) fn on_session_ended(&mut self, partition: Partition, succeeded: bool) {
        self.pending.retain(|other| *other != partition);
        if succeeded && let Some(leftovers) = self.with_data.get_mut(&partition) {
            leftovers.since = leftovers.next_since;
        }
    }

    /// Returns the number of unowned partitions that held keys at the last check.
    pub(crate) fn partitions_with_data(&self) -> usize {
        self.with_data.len()
    }

    /// Returns the time before which all of those keys have been handed over, or `None` if there are none.
    pub(crate) fn unowned_since(&self) -> Option<Instant> {
        self.with_data.values().map(|leftovers| leftovers.since).min()
    }
}

/// Whether a key that all replicas have acknowledged may be deleted now.
pub(crate) fn may_delete(state: &ShardState, key: &Key) -> bool {
    is_unowned(state, state.ring.partition(key))
        && state.view.change.is_none()
        && !state.wal_failed
        && !state.hints.has_hint(key)
}

fn is_unowned(state: &ShardState, partition: Partition) -> bool {
    !state.view.is_write_replica(state.view.me, partition)
}
