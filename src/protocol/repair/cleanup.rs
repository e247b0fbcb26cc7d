//! Cleanup deletes data of partitions that this node does not own. An owner leaves such data behind when a layout
//! change takes the partition away, and a fallback when it has delivered its hint.
//!
//! This node offers each key to all owners, and drops the key once every owner has it. Cleanup runs only without a
//! layout change, and only while all owners respond and have their data. A key stays while a hint for it is not
//! delivered. A write that arrives meanwhile changes the digest of the key, so the key stays as well.

use std::collections::VecDeque;
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use super::Repair;
use crate::background_work::BackgroundWork;
use crate::limits::CLEANUP_INTERVAL;
use crate::merkle::{MerkleTrees, key_digest};
use crate::state::ShardState;
use crate::state::continuations::SessionId;
use crate::state::key_queues::KeyVersions;
use crate::throttle::KEY_COST;

/// The cleanup of partitions that this node does not own.
#[derive(Debug, Default)]
pub(super) struct Cleanup {
    /// All partitions of this core that this node does not own.
    foreign: Arc<[Partition]>,
    /// When the next check of these partitions is due.
    due: Instant,
    /// How many of these partitions held keys in the last check.
    pub(super) found: u64,
    /// Those of them whose sync has not ended yet.
    pub(super) unsynced: VecDeque<Partition>,
}

impl Repair {
    pub(super) fn plan_cleanup(&mut self, state: &mut ShardState) {
        let foreign = state.partitions().filter(|partition| is_foreign(state, *partition));
        let foreign: Arc<[Partition]> = foreign.collect();
        let cleanup = &mut self.cleanup;
        if state.view.epoch == 0 || *cleanup.foreign != *foreign {
            cleanup.unsynced.clear();
            cleanup.due = state.now.instant;
        }
        cleanup.found = if foreign.is_empty() { 0 } else { cleanup.found };
        cleanup.foreign = foreign;
    }

    /// Checks every [`CLEANUP_INTERVAL`] which of these partitions hold keys.
    pub(super) fn find_unowned_data(&mut self, state: &ShardState, trees: &MerkleTrees) {
        let is_settled = state.view.epoch > 0 && may_clean_up(state);
        let cleanup = &mut self.cleanup;
        if !is_settled || state.now.instant < cleanup.due || cleanup.foreign.is_empty() {
            return;
        }
        cleanup.due = state.now.instant + CLEANUP_INTERVAL;
        cleanup.unsynced =
            cleanup.foreign.iter().copied().filter(|partition| trees.summary(*partition).keys > 0).collect();
        cleanup.found = cleanup.unsynced.len() as u64;
        cleanup.unsynced.retain(|partition| self.sessions.values().all(|job| job.partition != *partition));
    }

    /// The newest state of a key that is to be dropped is known. Returns the state after the drop.
    pub(crate) fn drop_proven(
        &mut self,
        state: &mut ShardState,
        id: SessionId,
        key: &Key,
        digest: u64,
        newest: KeyVersions,
    ) -> KeyVersions {
        let newest = self.drop_if_same(state, id, key, digest, newest);
        self.drop_next_keys(state, id);
        newest
    }

    /// Drops the key if other nodes own it, its digest is still the proven one, and this node holds no hint for it.
    pub(super) fn drop_if_same(
        &mut self,
        state: &mut ShardState,
        id: SessionId,
        key: &Key,
        proven: u64,
        newest: KeyVersions,
    ) -> KeyVersions {
        let is_foreign = is_foreign(state, state.ring.partition(key)) && may_clean_up(state);
        let may_drop = is_foreign && !state.wal_failed && !state.hints.has_hint(key);
        let Some(job) = self.sessions.get_mut(&id) else { return newest };
        job.exchange.merging -= 1;
        match newest {
            Some(set) if may_drop && key_digest(key, &set) == proven => {
                state.throttle.charge(state.now.instant, BackgroundWork::Cleanup, KEY_COST);
                job.append = state.append_removal(key.clone(), &set);
                state.stats.unowned_keys_removed += 1;
                None
            }
            newest => newest,
        }
    }
}

/// Whether this node owns the partition in no layout that writes use.
fn is_foreign(state: &ShardState, partition: Partition) -> bool {
    !state.view.is_write_replica(state.view.me, partition)
}

/// Whether cleanup may run. It waits for the end of a layout change, since only then all owners have their data.
pub(super) fn may_clean_up(state: &ShardState) -> bool {
    state.view.change.is_none()
}
