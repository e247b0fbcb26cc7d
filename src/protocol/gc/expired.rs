//! Reclaims the disk space of expired values while garbage collection rounds cannot run.
//!
//! A round needs all holders of its partition, so while one is down, expired values would fill the disks of the others.
//! Each replica therefore drops a *value* on its own once the grace period is over, and keeps the dot and expiry time
//! of its version. Digests cover neither values nor times, so the replicas stay in sync. Merging a version that has
//! lost its value drops the value on the other replica too.
//!
//! While rounds can run, a replica waits for a second grace period, so that a round can remove the whole key first.
//!
//! The value of a linearizable key only expires by a write, which the partition's leader has its proposer make.
//!
//! A node whose disk is full rejects puts, so it shortens the grace period for expired values to a few seconds.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, WallTime};

use super::clock::millis;
use super::sweep::is_round_leader;
use super::{GRACE_WHEN_FULL, GarbageCollector, is_stable, registers};
use crate::gc_queue::{Deletion, GcQueue};
use crate::io::Mutation;
use crate::merkle::LeafDelta;
use crate::state::ShardState;
use crate::state::continuations::KeyTask;
use crate::state::key_queues::KeyVersions;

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
    pub(super) fn value_drop_horizon(&self, state: &ShardState, partition: Partition) -> Option<WallTime> {
        if state.throttle.is_out_of_space && state.view.clock.is_reliable {
            let time = self.clock.time_ignoring_restart(state.now.instant)?;
            return Some(time.offset_by(-millis(self.grace.min(GRACE_WHEN_FULL))));
        }
        // Rounds can fail even though all participants are up, for example if one has a failed WAL.
        let time_for_rounds = if is_stable(state, partition) { self.grace } else { Duration::ZERO };
        Some(self.horizon(state)?.offset_by(-millis(time_for_rounds)))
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
            if key.is_linearizable() {
                if is_round_leader(state, partition) {
                    registers::request_rewrite(state, key);
                }
            } else if !state.keys.is_busy(state.ring, &key) {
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
            let stripped = Arc::new(versions.without_values());
            let mutation = Mutation::Merge {
                merged: Arc::clone(&stripped),
                incoming: Arc::clone(&stripped),
                replaced: Default::default(),
                leaf_delta: LeafDelta::between(key, Some(versions), Some(&stripped)),
            };
            state.append_versions(key.clone(), Some(Arc::clone(&stripped)), mutation);
            state.throttle.charge_collected_key(state.now.instant);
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
