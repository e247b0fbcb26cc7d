//! Decides when expired keys are due for collection, and drops the expired values that rounds leave behind.
//!
//! Normally a round removes an expired key together with its value: an ordinary key after the [`retry_delay`], and a
//! linearizable one, whose retries the partition's floor rejects, after the [`expiry_delay`].
//!
//! If no round has done so, each replica drops the *value* on its own, and keeps the dot and expiry time of its
//! version. Digests cover neither values nor times, so the replicas stay in sync. Merging a version that has lost its
//! value drops the value on the other replica too. A node whose disk is full waits for only a few seconds.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, WallTime};

use super::clock::{expiry_delay, millis, retry_delay};
use super::sweep::Cursor;
use super::{GRACE_WHEN_FULL, GarbageCollector, is_stable};
use crate::causality::VersionSet;
use crate::causality::deletion::{Deletion, GcQueue};
use crate::ids::Lsn;
use crate::io::Mutation;
use crate::limits::{DEDUP_WINDOW, MAX_SWEEP_INTERVAL};
use crate::merkle::LeafDelta;
use crate::state::ShardState;
use crate::state::continuations::KeyTask;
use crate::state::key_queues::KeyVersions;

/// Maximum time until an expired value is dropped. It leaves a round a few sweeps to remove the whole key instead.
const MAX_DROP_DELAY: Duration = DEDUP_WINDOW.saturating_add(MAX_SWEEP_INTERVAL.saturating_mul(3));

/// Replaces a key's newest versions with a copy without values. Returns that copy, and the LSN that makes it durable.
pub(super) fn drop_values_of(state: &mut ShardState, key: &Key, versions: &VersionSet) -> (Arc<VersionSet>, Lsn) {
    let stripped = Arc::new(versions.without_values());
    let leaf_delta = LeafDelta::between(key, Some(versions), Some(&stripped));
    let lsn = overwrite(state, key, &stripped, leaf_delta);
    (stripped, lsn)
}

/// Replaces a key's newest versions with a part of them, and returns the LSN that makes this durable.
pub(super) fn overwrite(state: &mut ShardState, key: &Key, rest: &Arc<VersionSet>, leaf_delta: LeafDelta) -> Lsn {
    let (merged, incoming) = (Arc::clone(rest), Arc::clone(rest));
    let mutation = Mutation::Merge {
        merged,
        incoming,
        splice: None,
        replaced: Default::default(),
        leaf_delta,
        is_transfer: false,
    };
    state.append_versions(key.clone(), Some(Arc::clone(rest)), mutation)
}

/// A page of keys whose expired values are being dropped.
#[derive(Debug)]
pub(super) struct ValueDrops {
    /// Number of keys that have yet to be processed.
    pending: usize,
    /// The [`GarbageCollector::value_drop_horizon`] when the page was read. It is too costly to compute for each key.
    horizon: Option<WallTime>,
}

impl GarbageCollector {
    /// Returns the cutoff for dropping values without a round: those that expired at or before this time may be
    /// dropped.
    fn value_drop_horizon(&self, state: &ShardState, partition: Partition) -> Option<WallTime> {
        if state.throttle.is_out_of_space && state.view.clock.is_reliable() {
            let time = self.clock.time_ignoring_restart(state.now.instant)?;
            return Some(time.offset_by(-millis(self.grace.min(GRACE_WHEN_FULL))));
        }
        // Rounds can fail even though all participants are up, for example if one has a failed WAL.
        let time_for_rounds = if is_stable(state, partition) { self.grace } else { Duration::ZERO };
        let delay = MAX_DROP_DELAY.min(self.grace + time_for_rounds);
        Some(self.expiry_time(state)?.offset_by(-millis(delay)))
    }

    /// Returns the latest deletion time that is due for a cursor, or `None` while the GC clock is unknown.
    pub(super) fn horizon_of(&self, state: &ShardState, partition: Partition, cursor: Cursor) -> Option<WallTime> {
        match cursor {
            Cursor::Values => self.value_drop_horizon(state, partition),
            Cursor::ExpiredKeys => Some(self.expiry_time(state)?.offset_by(-millis(retry_delay(self.grace)))),
            Cursor::ExpiredRegisters => Some(self.expiry_time(state)?.offset_by(-millis(expiry_delay(self.grace)))),
            Cursor::ExpiredFields | Cursor::Tombstones => self.horizon(state),
        }
    }

    /// Returns the time by which expired values are aged. A new node trusts its first reading, unless a layout change
    /// has given it values that may be older than that.
    fn expiry_time(&self, state: &ShardState) -> Option<WallTime> {
        let now = state.now.instant;
        let untrusted = self.clock.time_ignoring_restart(now).filter(|_| state.stats.transferred_keys == 0);
        self.clock.time(now).or(untrusted).filter(|_| state.view.clock.is_reliable())
    }

    /// Starts dropping the expired values of a page of keys. Keys that are being written are left to the next sweep.
    pub(super) fn start_dropping_values(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        keys: Vec<(Key, u64)>,
    ) {
        let mut pending = 0;
        for (key, _) in keys {
            if !state.keys.is_busy(state.ring, &key) {
                state.enqueue(&key, KeyTask::DropValues);
                pending += 1;
            }
        }
        if pending == 0 {
            return self.on_page_done(state, partition);
        }
        let horizon = self.value_drop_horizon(state, partition);
        self.value_drops.insert(partition, ValueDrops { pending, horizon });
    }

    /// Drops the values of a key if they are still expired, and returns the resulting versions.
    pub(crate) fn drop_values(&mut self, state: &mut ShardState, key: &Key, mut newest: KeyVersions) -> KeyVersions {
        if let Some(versions) = newest.as_deref()
            && let Some(Deletion { queue: GcQueue::Expiring, time }) = Deletion::of(versions)
            && let Some(page) = self.value_drops.get(&state.ring.partition(key))
            && page.horizon.is_some_and(|horizon| time <= horizon)
            && !state.wal_failed
        {
            let (stripped, _) = drop_values_of(state, key, versions);
            newest = Some(stripped);
        }
        self.on_drop_finished(state, key);
        newest
    }

    /// Records that a key queued by [`GarbageCollector::start_dropping_values`] has been processed, whether or not its
    /// values were dropped. The last key completes the page.
    pub(crate) fn on_drop_finished(&mut self, state: &mut ShardState, key: &Key) {
        let partition = state.ring.partition(key);
        let Some(page) = self.value_drops.get_mut(&partition) else { return };
        page.pending -= 1;
        if page.pending == 0 {
            self.value_drops.remove(&partition);
            self.on_page_done(state, partition);
        }
    }
}
