//! Frees the space of expired values while rounds cannot run, or cannot keep up.
//!
//! A round needs all members. So while one of them is down, expired values would fill the disks of the others. Each
//! owner therefore drops a *value* by itself once the value has expired long ago, and keeps its version: the dot, and
//! when the value expired. Digests cover neither values nor times, so copies stay in sync. Where a copy without the
//! value meets one with it, the value is dropped there too.
//!
//! A node whose disk is full does the same after seconds instead of hours, because it rejects puts until then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, WallTime};

use super::GarbageCollection;
use super::candidates::{charge_scan, scan};
use crate::background_work::BackgroundWork;
use crate::core::Core;
use crate::core::keys::State;
use crate::core::waiters::{Scanning, Surveying, Task};
use crate::io::{Change, ScanResult, Survey};
use crate::merkle::{LeafDelta, PartitionSummary};
use crate::ring::ClusterClock;

/// A value is dropped once it has expired for this many times the age at which tombstones are collected. By then a
/// round has collected it, if rounds can run.
const GRACES: u32 = 3;

/// Takes the place of the tombstone grace period while the disk is full.
const GRACE_WHEN_FULL: Duration = Duration::from_secs(5);

/// One pass over the partitions of this core.
#[derive(Debug, Default)]
pub(super) struct ExpiredValues {
    /// The next pass begins at this time.
    next: Instant,
    /// The first pass after this time samples the clock: once per grace period, even if passes are more frequent.
    sample_at: Instant,
    /// The last sample of the cluster's clock; `None` if it was not certain.
    clock: Option<ClusterClock>,
    /// The sample before that one.
    clock_before: Option<ClusterClock>,
    /// Partitions that the pass has not read to the end.
    left: BTreeSet<Partition>,
    /// The last key that was read of the first of them.
    after: Option<Key>,
    /// Whether the store reads a page.
    is_reading: bool,
}

impl GarbageCollection {
    /// Begins a pass from time to time, and reads one page in each tick.
    pub(super) fn drop_expired(&mut self, core: &mut Core) {
        if self.expired.is_reading || !core.budget.allows(core.now.instant, BackgroundWork::Collection) {
            return;
        }
        if let Some(partition) = self.expired.left.first().copied() {
            self.expired.is_reading = true;
            return scan(core, Scanning::ExpiredValues(partition), partition, self.expired.after.clone());
        }
        let next = core.now.instant + self.expiry_grace(core);
        if core.now.instant < self.expired.next {
            self.expired.next = self.expired.next.min(next);
            return;
        }
        self.expired.next = next;
        let clock = Some(core.view.clock).filter(|clock| clock.is_certain);
        if self.expired.sample_at <= core.now.instant {
            self.expired.sample_at = core.now.instant + self.grace;
            self.expired.clock_before = std::mem::replace(&mut self.expired.clock, clock);
        } else {
            self.expired.clock = self.expired.clock.or(clock);
        }
        let needs_help = !self.is_settled(core) || self.is_crowded || core.budget.is_out_of_space;
        if needs_help && !core.stopped && self.earlier_clock(core).is_some() {
            let partitions: Arc<[Partition]> = core.partitions_of_core().filter(|one| core.owns(*one)).collect();
            core.survey(Surveying::ExpiredValues(Arc::clone(&partitions)), Survey::Sums(partitions));
        }
    }

    /// The store has counted what the partitions of this core hold.
    pub(crate) fn on_expiring_counted(&mut self, partitions: &[Partition], sums: &[PartitionSummary]) {
        let some = partitions.iter().zip(sums).filter(|(_, sum)| 0 < sum.expiring);
        self.expired.left = some.map(|(partition, _)| *partition).collect();
        self.expired.after = None;
    }

    /// The store has read a page of names.
    pub(crate) fn on_expiring_read(&mut self, core: &mut Core, partition: Partition, page: ScanResult) {
        self.expired.is_reading = false;
        let page = page.unwrap_or_default();
        charge_scan(core, &page);
        self.expired.after = page.next;
        if self.expired.after.is_none() {
            self.expired.left.remove(&partition);
        }
        for name in page.names {
            if self.is_long_over(core, name.expires_at) && !core.keys.is_busy(&name.key) {
                core.queue(&name.key, Task::DropValues);
            }
        }
        if core.budget.is_out_of_space {
            // At one page per tick, a pass would take minutes.
            self.drop_expired(core);
        }
    }

    /// The newest state of a key is known, whose values had expired long ago. Returns the state without them.
    pub(crate) fn drop_values(&mut self, core: &mut Core, key: &Key, newest: State) -> State {
        if core.stopped {
            return newest;
        }
        let Some(set) = newest.as_deref().filter(|set| self.is_long_over(core, set.expires_at())) else {
            return newest;
        };
        let state = Arc::new(set.without_values());
        let shift = LeafDelta::between(key, Some(set), Some(&state));
        let (came, replaced) = (Arc::clone(&state), Default::default());
        let change = Change::Set { state: Arc::clone(&state), came, replaced, shift };
        core.append_state(key.clone(), Some(Arc::clone(&state)), change);
        Some(state)
    }

    /// The interval between passes, and the unit of [`GRACES`].
    fn expiry_grace(&self, core: &Core) -> Duration {
        if core.budget.is_out_of_space { self.grace.min(GRACE_WHEN_FULL) } else { self.grace }
    }

    /// A sample of the cluster's clock, which later jumps do not affect. A full node cannot wait for its second sample.
    fn earlier_clock(&self, core: &Core) -> Option<ClusterClock> {
        self.expired.clock_before.or(self.expired.clock.filter(|_| core.budget.is_out_of_space))
    }

    /// Whether a set has values, and all of them expired long ago. A node that is cut off cannot tell: its own clock
    /// may be wrong. Most clocks may be wrong too, as after a power failure. So the values must have expired by an
    /// earlier clock as well: operators have a grace period to correct the clocks.
    fn is_long_over(&self, core: &Core, expires_at: Option<WallTime>) -> bool {
        let Some(before) = self.earlier_clock(core).filter(|_| core.view.clock.is_certain) else { return false };
        let now = core.cluster_time().min(core.time_by(before));
        let long = u64::try_from((GRACES * self.expiry_grace(core)).as_millis()).unwrap_or(u64::MAX);
        let is_over = |expires_at: WallTime| expires_at.0.saturating_add(long) <= now.0;
        expires_at.is_some_and(|expires_at| expires_at != WallTime(0) && is_over(expires_at))
    }
}
