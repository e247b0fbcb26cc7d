//! Frees the space of expired values while rounds cannot run.
//!
//! A round needs all members. So while one of them is down, expired values would fill the disks of the others. Each
//! owner therefore drops a *value* by itself once the grace period is over, and keeps its version: the dot, and when
//! the value expired. Digests cover neither values nor times, so copies stay in sync. Where a copy without the value
//! meets one with it, the value is dropped there too.
//!
//! While all members are up, rounds get a second grace period to remove the key first.
//!
//! A node whose disk is full does the same after seconds instead of an hour, because it rejects puts until then.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, WallTime};

use super::GarbageCollector;
use super::clock::millis;
use crate::gc_queue::{Deletion, GcQueue};
use crate::io::Mutation;
use crate::merkle::LeafDelta;
use crate::state::ShardState;
use crate::state::continuations::KeyTask;
use crate::state::key_queues::KeyVersions;

/// Takes the place of the grace period for expired values while the disk is full.
const GRACE_WHEN_FULL: Duration = Duration::from_secs(10);

impl GarbageCollector {
    /// Returns the latest expiry of the values that this core may drop by itself.
    pub(super) fn value_horizon(&self, state: &ShardState) -> Option<WallTime> {
        if state.throttle.is_out_of_space && state.view.clock.is_reliable {
            let time = self.clock.time_ignoring_restart(state.now.instant)?;
            return Some(time.offset_by(-millis(self.grace.min(GRACE_WHEN_FULL))));
        }
        // Rounds can fail although all members are up, for example if the log of one has failed.
        let time_for_rounds = if self.is_cluster_stable(state) { self.grace } else { Duration::ZERO };
        Some(self.horizon(state)?.offset_by(-millis(time_for_rounds)))
    }

    /// Starts to drop the values of a page of keys. Keys that are being written are left to the next sweep.
    pub(super) fn start_dropping(&mut self, state: &mut ShardState, partition: Partition, keys: Vec<(Key, u64)>) {
        let mut pending = 0;
        for (key, _) in keys {
            if !state.keys.is_busy(&key) {
                state.enqueue(&key, KeyTask::DropValues);
                pending += 1;
            }
        }
        if pending == 0 {
            return self.on_page_done(state, partition);
        }
        self.dropping.insert(partition, pending);
    }

    /// Drops the values of a key if its newest state is still expired. Returns the state after the drop.
    pub(crate) fn drop_values(&mut self, state: &mut ShardState, key: &Key, mut newest: KeyVersions) -> KeyVersions {
        let horizon = self.value_horizon(state);
        let is_due = |deletion: Deletion| {
            deletion.queue == GcQueue::Expiring && horizon.is_some_and(|horizon| deletion.time <= horizon)
        };
        if let Some(set) = newest.as_deref()
            && Deletion::of(set).is_some_and(is_due)
            && !state.wal_failed
        {
            let stripped = Arc::new(set.without_values());
            let shift = LeafDelta::between(key, Some(set), Some(&stripped));
            let (came, replaced) = (Arc::clone(&stripped), Default::default());
            let change = Mutation::Merge { merged: Arc::clone(&stripped), incoming: came, replaced, leaf_delta: shift };
            state.append_versions(key.clone(), Some(Arc::clone(&stripped)), change);
            state.throttle.charge_collected_key(state.now.instant);
            newest = Some(stripped);
        }
        self.on_drop_finished(state, key);
        newest
    }

    /// Counts a key of [`GarbageCollector::start_dropping`] as done, whether or not its values were dropped.
    pub(crate) fn on_drop_finished(&mut self, state: &mut ShardState, key: &Key) {
        let partition = state.ring.partition(key);
        let Some(pending) = self.dropping.get_mut(&partition) else { return };
        *pending -= 1;
        if *pending == 0 {
            self.dropping.remove(&partition);
            self.on_page_done(state, partition);
        }
    }
}
