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

use super::GarbageCollection;
use super::clock::millis;
use crate::core::Core;
use crate::core::keys::State;
use crate::core::waiters::Task;
use crate::gc_queue::{Deletion, GcQueue};
use crate::io::Change;
use crate::merkle::LeafDelta;

/// Takes the place of the grace period for expired values while the disk is full.
const GRACE_WHEN_FULL: Duration = Duration::from_secs(10);

impl GarbageCollection {
    /// Returns the latest expiry of the values that this core may drop by itself.
    pub(super) fn value_horizon(&self, core: &Core) -> Option<WallTime> {
        if core.budget.is_out_of_space && core.view.clock.is_reliable {
            let time = self.clock.time_ignoring_restart(core.now.instant)?;
            return Some(time.offset_by(-millis(self.grace.min(GRACE_WHEN_FULL))));
        }
        // Rounds can fail although all members are up, for example if the log of one has failed.
        let time_for_rounds = if self.is_settled(core) { self.grace } else { Duration::ZERO };
        Some(self.horizon(core)?.offset_by(-millis(time_for_rounds)))
    }

    /// Starts to drop the values of a page of keys. Keys that are being written are left to the next sweep.
    pub(super) fn start_dropping(&mut self, core: &mut Core, partition: Partition, keys: Vec<(Key, u64)>) {
        let mut pending = 0;
        for (key, _) in keys {
            if !core.keys.is_busy(&key) {
                core.queue(&key, Task::DropValues);
                pending += 1;
            }
        }
        if pending == 0 {
            return self.on_page_done(core, partition);
        }
        self.dropping.insert(partition, pending);
    }

    /// Drops the values of a key if its newest state is still expired. Returns the state after the drop.
    pub(crate) fn drop_values(&mut self, core: &mut Core, key: &Key, mut newest: State) -> State {
        let horizon = self.value_horizon(core);
        let is_due = |deletion: Deletion| {
            deletion.queue == GcQueue::Expiring && horizon.is_some_and(|horizon| deletion.time <= horizon)
        };
        if let Some(set) = newest.as_deref()
            && Deletion::of(set).is_some_and(is_due)
            && !core.stopped
        {
            let state = Arc::new(set.without_values());
            let shift = LeafDelta::between(key, Some(set), Some(&state));
            let (came, replaced) = (Arc::clone(&state), Default::default());
            let change = Change::Set { state: Arc::clone(&state), came, replaced, shift };
            core.append_state(key.clone(), Some(Arc::clone(&state)), change);
            core.budget.charge_collected_key(core.now.instant);
            newest = Some(state);
        }
        self.on_values_handled(core, key);
        newest
    }

    /// Counts a key of [`GarbageCollection::start_dropping`] as done, whether or not its values were dropped.
    pub(crate) fn on_values_handled(&mut self, core: &mut Core, key: &Key) {
        let partition = core.ring.partition(key);
        let Some(pending) = self.dropping.get_mut(&partition) else { return };
        *pending -= 1;
        if *pending == 0 {
            self.dropping.remove(&partition);
            self.on_page_done(core, partition);
        }
    }
}
