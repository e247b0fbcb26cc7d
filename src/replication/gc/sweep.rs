//! Reads the keys that are due for collection from the store's queues ([`gc_queue`](crate::causality::deletion)).
//!
//! A *sweep* reads the due entries of one queue page by page, and handles each page before it reads the next.
//! Concurrent sweeps of different partitions take turns between pages.
//!
//! A shard *visits* each of its partitions once per period, so that keys accumulate and each GC round covers many of
//! them. The visits are spread evenly over the period. To avoid needless disk reads, each [`Cursor`] keeps a lower
//! bound on the deletion times of its entries. A visit only starts a sweep if an entry with that time would be due.
//!
//! The lower bound advances past an entry only when a later sweep finds the entry gone. A key that was not collected is
//! therefore retried, and a sweep only has to skip over the entries that the previous sweep deleted.

use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, WallTime};

use super::clock::millis;
use super::leader::Subject;
use super::{GRACE_WHEN_FULL, GarbageCollector, is_stable};
use crate::causality::deletion::{GcQueue, QueuePage, QueuePosition, QueueRange};
use crate::io::{Effect, Unreadable};
use crate::limits::{
    MAX_CLOCK_SKEW, MAX_CONCURRENT_SWEEPS, MAX_SWEEP_INTERVAL, MAX_VALUE_DROPS_IN_FLIGHT, ROUND_BACKOFF,
};
use crate::peer::background_work::BackgroundWork;
use crate::state::ShardState;
use crate::state::key_queues::QueuedKey;
use crate::throttle::LOOKUP_COST;

/// The pace does not shrink a page below this many keys, because a round has a high fixed cost.
const MIN_PAGE_KEYS: usize = 128;

/// A reader of a queue. Expired entries become due for several purposes, each after a different delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cursor {
    /// Finds the expired values that rounds have left behind.
    Values,
    /// Finds expired ordinary keys.
    ExpiredKeys,
    /// Finds expired linearizable keys.
    ExpiredRegisters,
    /// Finds keys whose fields have expired together. They count as deleted at that time.
    ExpiredFields,
    /// Finds keys without values.
    Tombstones,
}

impl Cursor {
    const ALL: [Cursor; 5] =
        [Cursor::Values, Cursor::ExpiredKeys, Cursor::ExpiredRegisters, Cursor::ExpiredFields, Cursor::Tombstones];
    /// The cursors that find keys for rounds.
    const COLLECTING: [Cursor; 4] =
        [Cursor::ExpiredKeys, Cursor::ExpiredRegisters, Cursor::ExpiredFields, Cursor::Tombstones];

    fn queue(self) -> GcQueue {
        match self {
            Cursor::Values | Cursor::ExpiredKeys | Cursor::ExpiredRegisters => GcQueue::Expiring,
            Cursor::ExpiredFields => GcQueue::ExpiringFields,
            Cursor::Tombstones => GcQueue::Tombstones,
        }
    }

    fn includes(self, key: &Key) -> bool {
        match self {
            Cursor::ExpiredKeys => !key.is_linearizable(),
            Cursor::ExpiredRegisters => key.is_linearizable(),
            Cursor::Values | Cursor::ExpiredFields | Cursor::Tombstones => true,
        }
    }
}

/// The sweep state of one partition's queues.
#[derive(Debug)]
pub(super) struct SweepState {
    /// For each cursor, a lower bound on the deletion times of the entries that `sweeps` do not cover. `None` if there
    /// are no such entries, and time 0 until the queue has been read.
    oldest_deletions: [Option<WallTime>; Cursor::ALL.len()],
    /// Sweeps that have pages left to read. The last one runs first.
    sweeps: Vec<Sweep>,
    /// Whether the partition is waiting to read a page, or has one in progress.
    is_sweeping: bool,
    /// Number of keys on the page in progress, or the requested maximum while the page is being read.
    page_keys: usize,
    /// Whether the current sweeps have left a key uncollected.
    pub(super) has_uncollected_keys: bool,
    /// The end of the backoff after a failed visit. No round starts before then.
    backoff_until: Instant,
    /// Number of consecutive visits that have left a key uncollected.
    failed_visits: u32,
    /// The highest round number that a member has reported in a rejection.
    pub(super) highest_round: u32,
    /// When to next look for tombstones whose timestamp is in the future.
    probe_at: Instant,
    /// Whether the last probe found such tombstones.
    has_future_tombstones: bool,
}

/// The part of a queue that a sweep has yet to read.
#[derive(Debug)]
struct Sweep {
    action: Action,
    cursor: Cursor,
    from: QueuePosition,
    /// The last deletion time to read. It is set when the first page is read, so that it includes entries that became
    /// due while the sweep was waiting.
    until: Option<WallTime>,
}

/// What a sweep does with the keys that it finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Leads a round that removes the keys from all replicas.
    Collect,
    /// Drops the keys' expired values on this node only.
    DropValues,
    /// Only checks whether the range contains any keys.
    Probe,
}

impl Default for SweepState {
    fn default() -> SweepState {
        SweepState {
            oldest_deletions: [Some(WallTime(0)); Cursor::ALL.len()],
            sweeps: Vec::new(),
            is_sweeping: false,
            page_keys: 0,
            has_uncollected_keys: false,
            backoff_until: Instant::default(),
            failed_visits: 0,
            highest_round: 0,
            probe_at: Instant::default(),
            has_future_tombstones: false,
        }
    }
}

impl SweepState {
    pub(super) fn has_page_in_progress(&self) -> bool {
        self.page_keys > 0
    }

    /// Lowers a cursor's bound, if necessary, to include an entry with this deletion time.
    fn record_entry(&mut self, cursor: Cursor, time: WallTime) {
        let oldest = &mut self.oldest_deletions[cursor as usize];
        *oldest = Some(oldest.map_or(time, |oldest| oldest.min(time)));
    }

    /// Returns the earliest known deletion time of the entries that are waiting for a round.
    fn earliest_deletion(&self) -> Option<WallTime> {
        let bounds = Cursor::COLLECTING.into_iter().filter_map(|cursor| self.oldest_deletions[cursor as usize]);
        let unread = self.sweeps.iter().filter(|sweep| sweep.cursor != Cursor::Values).map(|sweep| sweep.from.time);
        bounds.chain(unread).filter(|time| *time != WallTime(0)).min()
    }

    /// Plans a sweep if the cursor may have entries up to `horizon`.
    fn plan(&mut self, action: Action, cursor: Cursor, horizon: WallTime) {
        if let Some(oldest) = self.oldest_deletions[cursor as usize].take_if(|oldest| *oldest <= horizon) {
            self.sweeps.push(Sweep { action, cursor, from: QueuePosition::first_at(oldest), until: None });
        }
    }

    /// Plans a probe for the first entry of each cursor that has never been read, so that the collection lag can be
    /// reported even while rounds cannot run.
    fn plan_initial_probes(&mut self) {
        for cursor in Cursor::COLLECTING {
            if let Some(start) = self.oldest_deletions[cursor as usize].take_if(|oldest| *oldest == WallTime(0)) {
                let from = QueuePosition::first_at(start);
                self.sweeps.push(Sweep { action: Action::Probe, cursor, from, until: Some(start) });
            }
        }
    }

    /// Plans a sweep for tombstones with a timestamp in the future, which come from a faulty clock and might otherwise
    /// not become due for years. They are collected one grace period after a probe has found some.
    fn plan_future_tombstone_sweep(&mut self, state: &ShardState, grace: Duration) {
        if state.now.instant < self.probe_at || self.oldest_deletions[Cursor::Tombstones as usize].is_none() {
            return;
        }
        self.probe_at = state.now.instant + grace;
        let action = if std::mem::take(&mut self.has_future_tombstones) { Action::Collect } else { Action::Probe };
        let from = QueuePosition::first_at(state.cluster_time().offset_by(millis(MAX_CLOCK_SKEW)));
        self.sweeps.push(Sweep { action, cursor: Cursor::Tombstones, from, until: Some(WallTime(u64::MAX)) });
    }

    /// Cancels the sweeps that would start rounds. A later visit picks up their unread entries.
    pub(super) fn cancel_rounds(&mut self) {
        for sweep in Vec::from_iter(self.sweeps.extract_if(.., |sweep| sweep.cursor != Cursor::Values)) {
            self.record_entry(sweep.cursor, sweep.from.time);
        }
    }

    /// Cancels the current sweep.
    fn cancel_sweep(&mut self) {
        if let Some(sweep) = self.sweeps.pop() {
            self.record_entry(sweep.cursor, sweep.from.time);
        }
    }

    /// Moves the current sweep past a page.
    fn advance(&mut self, page: &QueuePage) {
        let Some(mut sweep) = self.sweeps.pop() else { return };
        if let Some((first, _)) = page.entries.first() {
            self.record_entry(sweep.cursor, first.time);
            if sweep.action == Action::Probe {
                self.has_future_tombstones = true;
                return;
            }
        }
        match &page.next {
            Some(next) if sweep.until.is_some_and(|until| next.time <= until) => {
                sweep.from = next.clone();
                self.sweeps.push(sweep);
            }
            Some(next) => self.record_entry(sweep.cursor, next.time),
            None => {}
        }
    }

    /// Finishes a visit. The backoff doubles with each consecutive visit that leaves a key uncollected, up to half the
    /// grace period.
    fn finish(&mut self, now: Instant, grace: Duration) {
        self.is_sweeping = false;
        if std::mem::take(&mut self.has_uncollected_keys) {
            self.failed_visits = self.failed_visits.saturating_add(1);
            self.backoff_until = now + ROUND_BACKOFF.delay(self.failed_visits).min(grace / 2).max(ROUND_BACKOFF.min);
        } else {
            self.failed_visits = 0;
        }
    }
}

impl GarbageCollector {
    /// Updates the lower bounds of the queues with the entries that recent writes have durably added.
    pub(super) fn record_new_entries(&mut self, state: &mut ShardState) {
        while let Some(QueuedKey { partition, deletion, is_new }) = state.keys.next_durable_deletion() {
            let backlog = self.backlogs.entry(partition).or_default();
            for cursor in Cursor::ALL.into_iter().filter(|cursor| cursor.queue() == deletion.queue) {
                backlog.record_entry(cursor, deletion.time);
            }
            if is_new {
                let action = if is_round_leader(state, partition) { Action::Collect } else { Action::DropValues };
                self.pace.on_write(action.cost_per_key(state));
            }
        }
    }

    /// Returns the earliest known deletion time in the partitions that this shard leads.
    pub(super) fn find_earliest_deletion(&self, state: &ShardState) -> Option<WallTime> {
        let led = self.backlogs.iter().filter(|(partition, _)| is_round_leader(state, **partition));
        led.filter_map(|(_, backlog)| backlog.earliest_deletion()).min()
    }

    /// Visits the partitions that are due.
    pub(super) fn visit_partitions(&mut self, state: &ShardState) {
        let now = state.now.instant;
        if now < self.next_visit {
            return;
        }
        if self.unvisited_partitions.is_empty() {
            // The first periods are short, so that a node that restarts often still reaches all of its partitions.
            self.visit_period = MAX_SWEEP_INTERVAL.min(self.grace / 4).min(now.since(self.started_at) / 2);
            self.unvisited_partitions = visit_order(state.partitions());
            self.visits_per_period = u32::try_from(self.unvisited_partitions.len().max(1)).unwrap_or(u32::MAX);
            // After a pause, do not catch up on the missed visits.
            if now.since(self.next_visit) > self.visit_period {
                self.next_visit = now;
            }
        }
        let max_period = if state.throttle.is_out_of_space { GRACE_WHEN_FULL } else { Duration::MAX };
        let interval = self.visit_period.min(max_period) / self.visits_per_period;
        while now >= self.next_visit
            && let Some(partition) = self.unvisited_partitions.pop()
        {
            self.next_visit = self.next_visit + interval;
            self.visit(state, partition);
        }
    }

    /// Plans the sweeps that are due in a partition.
    fn visit(&mut self, state: &ShardState, partition: Partition) {
        let [expiry_horizons @ .., _, (_, tombstone_horizon)] =
            Cursor::COLLECTING.map(|cursor| (cursor, self.horizon_of(state, partition, cursor)));
        // Computing this horizon checks every member, so skip it for partitions that this node does not replicate.
        let may_drop_values = Action::DropValues.is_possible(state, partition);
        let value_drop_horizon = may_drop_values.then(|| self.horizon_of(state, partition, Cursor::Values)).flatten();
        let backlog = self.backlogs.entry(partition).or_default();
        // Deleted keys pile up while rounds cannot run, so their sweeps may take hours. The others interrupt them.
        let is_interruptible = |sweep: &Sweep| matches!(sweep.cursor, Cursor::ExpiredFields | Cursor::Tombstones);
        if backlog.page_keys > 0 || !backlog.sweeps.iter().all(is_interruptible) {
            return;
        }
        let may_collect = Action::Collect.is_possible(state, partition) && backlog.backoff_until <= state.now.instant;
        if let Some(horizon) = tombstone_horizon.filter(|_| may_collect && !backlog.is_sweeping) {
            backlog.plan_future_tombstone_sweep(state, self.grace);
            backlog.plan(Action::Collect, Cursor::Tombstones, horizon);
            backlog.plan(Action::Collect, Cursor::ExpiredFields, horizon);
        }
        // The last sweep runs first, so values are dropped only if a round leaves their keys behind.
        if let Some(horizon) = value_drop_horizon {
            backlog.plan(Action::DropValues, Cursor::Values, horizon);
        }
        // If the disk is full, drop values rather than wait for a round, which may fail.
        let has_values = backlog.sweeps.last().is_some_and(|sweep| sweep.cursor == Cursor::Values);
        let is_urgent = state.throttle.is_out_of_space && has_values;
        for (cursor, horizon) in expiry_horizons {
            if let Some(horizon) = horizon.filter(|_| may_collect && !is_urgent) {
                backlog.plan(Action::Collect, cursor, horizon);
            }
        }
        if is_round_leader(state, partition) {
            backlog.plan_initial_probes();
        }
        if !backlog.sweeps.is_empty() && !std::mem::replace(&mut backlog.is_sweeping, true) {
            self.waiting_partitions.push_back(partition);
        }
    }

    /// Reads the next page of the waiting partitions, as far as the limits allow.
    pub(super) fn read_pages(&mut self, state: &mut ShardState) {
        while self.pages_in_progress < MAX_CONCURRENT_SWEEPS
            && state.throttle.store_allows_gc()
            && let Some(paced) = self.paced_cost(state)
            && let Some(partition) = self.waiting_partitions.pop_front()
        {
            let Some(next) = self.backlogs.get(&partition).and_then(|backlog| backlog.sweeps.last()) else { continue };
            let horizon = self.horizon_of(state, partition, next.cursor);
            let backlog = self.backlogs.entry(partition).or_default();
            let Some(sweep) = backlog.sweeps.last_mut() else { continue };
            let cost = sweep.action.cost_per_key(state);
            let max = if sweep.action == Action::DropValues { MAX_VALUE_DROPS_IN_FLIGHT } else { self.round_size };
            let max = max.min((paced / cost).max(MIN_PAGE_KEYS));
            self.pace.charge(max * cost);
            // While the GC clock is unknown, nothing is due.
            let until = *sweep.until.get_or_insert(horizon.unwrap_or_default());
            let range = QueueRange { partition, queue: sweep.cursor.queue(), from: sweep.from.clone(), until, max };
            state.effects.push(Effect::ReadQueue(range));
            self.pages_in_progress += 1;
            assert_eq!(backlog.page_keys, 0, "partition {partition} already has a page in progress");
            backlog.page_keys = max;
        }
    }

    /// Returns the cost that the pace allows, or `None` if the next page has to wait. A full disk cannot wait.
    fn paced_cost(&mut self, state: &ShardState) -> Option<usize> {
        if state.throttle.is_out_of_space {
            self.pace.forgive_debt();
        }
        self.pace.available()
    }

    /// Handles the keys of a page that the store has read.
    pub(crate) fn on_queue_read(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        page: Result<QueuePage, Unreadable>,
    ) {
        state.throttle.charge(state.now.instant, BackgroundWork::Gc, LOOKUP_COST);
        let backlog = self.backlogs.entry(partition).or_default();
        let Some(&Sweep { action, cursor, .. }) = backlog.sweeps.last() else {
            return self.on_page_done(state, partition);
        };
        let cost = action.cost_per_key(state);
        let Some(mut page) = page.ok().filter(|_| action.is_possible(state, partition)) else {
            self.pace.refund(backlog.page_keys * cost);
            backlog.cancel_sweep();
            return self.on_page_done(state, partition);
        };
        page.entries.retain(|(position, _)| cursor.includes(&position.key));
        backlog.advance(&page);
        self.pace.refund((backlog.page_keys - page.entries.len()) * cost);
        backlog.page_keys = page.entries.len();
        let keys: Vec<_> = page.entries.into_iter().map(|(position, digest)| (position.key, digest)).collect();
        match action {
            Action::Collect if !keys.is_empty() => self.start_round(state, partition, Subject::Keys(keys)),
            Action::DropValues => self.start_dropping_values(state, partition, keys),
            Action::Collect | Action::Probe => self.on_page_done(state, partition),
        }
    }

    /// Keeps other rounds out of a partition until [`GarbageCollector::on_page_done`], as a page in progress does.
    pub(super) fn reserve_partition(&mut self, partition: Partition) {
        self.waiting_partitions.retain(|other| *other != partition);
        self.pages_in_progress += 1;
        let backlog = self.backlogs.entry(partition).or_default();
        backlog.page_keys = 1;
        backlog.is_sweeping = true;
    }

    /// Finishes a page, and continues with the next waiting partition.
    pub(super) fn on_page_done(&mut self, state: &mut ShardState, partition: Partition) {
        self.pages_in_progress -= 1;
        let backlog = self.backlogs.entry(partition).or_default();
        backlog.page_keys = 0;
        if backlog.sweeps.is_empty() {
            backlog.finish(state.now.instant, self.grace);
        } else {
            self.waiting_partitions.push_back(partition);
        }
        self.read_pages(state);
    }
}

impl Action {
    /// Returns the number of replicas that work on each key.
    fn cost_per_key(self, state: &ShardState) -> usize {
        if self == Action::Collect { state.view.layout.replica_count().max(1) } else { 1 }
    }

    /// Whether this shard can currently perform the action on a partition.
    fn is_possible(self, state: &ShardState, partition: Partition) -> bool {
        match self {
            Action::Collect => is_round_leader(state, partition) && is_stable(state, partition),
            Action::Probe => is_round_leader(state, partition),
            Action::DropValues => state.is_replica(partition) && !state.wal_failed,
        }
    }
}

/// Whether this node leads the rounds of a partition: it is the primary replica, and has the data.
pub(super) fn is_round_leader(state: &ShardState, partition: Partition) -> bool {
    state.view.layout.replicas(partition).next() == Some(state.view.me) && !state.missing.contains(partition)
}

/// Returns the order in which a shard visits its partitions.
///
/// A node is often the leader of long runs of consecutive partitions, so in numerical order all its rounds would fall
/// into a part of the period. Fibonacci hashing (Knuth, TAOCP vol. 3, section 6.4) spreads every such run evenly.
fn visit_order(partitions: impl Iterator<Item = Partition>) -> Vec<Partition> {
    /// 2^16 divided by the golden ratio.
    const MULTIPLIER: u16 = 40_503;
    let mut order: Vec<Partition> = partitions.collect();
    order.sort_unstable_by_key(|partition| partition.0.wrapping_mul(MULTIPLIER));
    order
}

#[cfg(test)]
mod tests {
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::{ActorId, CoreId, Now};

    use super::*;
    use crate::causality::ContextKey;
    use crate::ids::ClusterVersion;
    use crate::ring::View;
    use crate::state::config::ShardConfig;

    #[test]
    fn expired_keys_do_not_wait_for_a_backlog_of_tombstones() {
        let mut view = View::standalone("a", ShardMap { count: 1, salt: 0 }, 1);
        (view.epoch, view.version, view.clock.offset_ms) = (1, ClusterVersion::LATEST, Some(0));
        let now = Now { wall: WallTime(1 << 40), ..Now::default() };
        let state = ShardState::new(now, ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view));
        let mut gc = GarbageCollector::new(now.instant, Duration::from_secs(3_600), Some(now.wall));
        gc.clock.observe(now.instant, now.wall);
        let mut visit = |due: &[Cursor]| {
            let empty = SweepState { oldest_deletions: [None; Cursor::ALL.len()], ..SweepState::default() };
            let backlog = gc.backlogs.entry(Partition(0)).or_insert(empty);
            due.iter().for_each(|cursor| backlog.record_entry(*cursor, WallTime(1)));
            gc.visit(&state, Partition(0));
            assert_eq!(gc.waiting_partitions, [Partition(0)]);
            gc.backlogs[&Partition(0)].sweeps.last().unwrap().cursor
        };
        assert_eq!(visit(&[Cursor::Tombstones]), Cursor::Tombstones);
        assert_eq!(visit(&[Cursor::Tombstones, Cursor::Values, Cursor::ExpiredKeys]), Cursor::ExpiredKeys);
    }

    #[test]
    fn rounds_of_each_leader_are_spread_over_the_period() {
        let order = visit_order((0..1_024).map(Partition));
        assert_eq!(order.len(), 1_024);
        let leaders: [fn(u16) -> u16; 2] = [|partition| partition / 256, |partition| partition % 4];
        for leader_of in leaders {
            for (leader, visits) in (0..4).flat_map(|leader| order.chunks(128).map(move |visits| (leader, visits))) {
                let rounds = visits.iter().filter(|partition| leader_of(partition.0) == leader).count();
                assert!(rounds.abs_diff(32) <= 4, "leader {leader} starts {rounds} of its 256 rounds in one eighth");
            }
        }
    }
}
