//! Finds the partitions whose tombstones are old enough for a round. A set whose values have all expired counts as a
//! tombstone here.
//!
//! The age of a tombstone counts from the time when the leader first found it, in running time. Wall clocks jump, and
//! differ from node to node. A leader that restarts counts anew.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use super::GarbageCollection;
use super::leader::Round;
use crate::background_work::BackgroundWork;
use crate::budget::scan_cost;
use crate::config::{
    EXPIRED_NAMES, ROUND_BYTES_MAX, ROUND_KEYS_MAX, ROUND_PAUSE_MAX, ROUND_PAUSE_MIN, ROUNDS_AT_ONCE, TOMBSTONE_PERIOD,
    TOMBSTONES_SEEN_MAX,
};
use crate::core::Core;
use crate::core::waiters::{Scanning, Surveying};
use crate::io::{Scan, ScanPage, ScanResult, ScanWant, Survey};
use crate::merkle::{LeafSet, PartitionSummary};
use crate::mutants::Mutant;
use crate::ring::View;

/// A partition that this core leads, and that holds tombstones or expiring values.
#[derive(Debug)]
pub(super) struct LedPartition {
    /// When the tombstones were found; `None` while the store still reads them.
    pub(super) found_at: Option<Instant>,
    /// Digests of the tombstones that were found then, and not handled since.
    pub(super) seen: BTreeSet<u64>,
    /// The next round does not start before this time.
    pub(super) next: Instant,
    /// The pause after the next round that fails.
    pub(super) pause: Duration,
    /// The highest round number that a member has refused with.
    pub(super) highest_known: u32,
}

impl LedPartition {
    fn new() -> LedPartition {
        let (seen, next) = (BTreeSet::new(), Instant::default());
        LedPartition { found_at: None, seen, next, pause: ROUND_PAUSE_MIN, highest_known: 0 }
    }

    /// Whether the tombstones are old enough for a round, and the pause after a failed round is over.
    fn is_due(&self, now: Instant, grace: Duration) -> bool {
        self.found_at.is_some_and(|found_at| found_at + grace <= now) && self.next <= now
    }
}

impl GarbageCollection {
    /// Surveys the partitions for tombstones from time to time, and advances the rounds that this core leads.
    pub(crate) fn on_tick(&mut self, core: &mut Core) {
        self.advance_rounds(core);
        self.drop_expired(core);
        self.start_due_work(core);
        if core.now.instant < self.next_survey {
            return;
        }
        self.next_survey = core.now.instant + TOMBSTONE_PERIOD.min(self.grace / 2);
        core.fences.restore_old(core.now.instant);
        self.known_rounds.values_mut().for_each(|known_round| known_round.forget_keys_after(core.now.instant));
        if !self.is_settled(core) {
            return;
        }
        let partitions: Arc<[Partition]> = self.led_partitions(core).into();
        if !partitions.is_empty() {
            core.survey(Surveying::GarbageCollection(Arc::clone(&partitions)), Survey::Sums(partitions));
        }
    }

    /// Whether all members respond, all owners have their data, and no layout change is in flight.
    pub(super) fn is_settled(&self, core: &Core) -> bool {
        let view = &core.view;
        let waits_for_all = !core.mutant.is(Mutant::TombstoneTimer) && !core.mutant.is(Mutant::OwnersOnly);
        let responds = |node| node == view.me || core.is_reachable(node) || !waits_for_all;
        let is_placed = |node| view.member(node).is_some_and(|member| !member.is_removed);
        0 < view.epoch
            && view.change.is_none()
            && !core.stopped
            && view.members.iter().all(|member| member.is_removed || responds(member.node))
            && view.layout.rows().iter().all(|row| is_placed(row.node) && view.has_its_data(&view.layout, row.node))
    }

    /// Partitions of this core whose first owner is this node.
    fn led_partitions(&self, core: &Core) -> Vec<Partition> {
        let View { me, layout, .. } = &*core.view;
        let is_led =
            |partition: &Partition| layout.owners(*partition).next() == Some(*me) && !core.missing.contains(*partition);
        core.partitions_of_core().filter(is_led).collect()
    }

    /// The store has counted the tombstones in the partitions that this core leads.
    pub(crate) fn on_tombstone_sums(&mut self, core: &mut Core, partitions: &[Partition], sums: &[PartitionSummary]) {
        let some = partitions.iter().zip(sums).filter(|(_, sum)| 0 < sum.tombstones + sum.expiring);
        self.candidates = some.map(|(partition, _)| *partition).collect();
        self.led.retain(|partition, _| self.candidates.contains(partition));
        self.start_due_work(core);
    }

    /// Looks up the tombstones of partitions that have new ones, and starts rounds where the tombstones are old enough.
    fn start_due_work(&mut self, core: &mut Core) {
        if self.candidates.is_empty() || !self.is_settled(core) {
            return;
        }
        while self.active() < ROUNDS_AT_ONCE && core.budget.allows(core.now.instant, BackgroundWork::Collection) {
            let Some(partition) = self.candidates.pop_first() else { return };
            match self.led.get(&partition) {
                _ if self.rounds.contains_key(&partition) => {}
                Some(led) if !led.is_due(core.now.instant, self.grace) => {}
                Some(led) if !led.seen.is_empty() => {
                    let round = self.start_round(core, partition);
                    scan(core, Scanning::Round(partition, round), partition, None);
                }
                // The partition was never read, or no value had expired by then.
                _ => {
                    self.led.insert(partition, LedPartition::new());
                    scan(core, Scanning::GarbageCollection(partition), partition, None);
                }
            }
        }
    }

    fn start_round(&mut self, core: &Core, partition: Partition) -> u32 {
        let highest_known = self.led.get(&partition).map_or(0, |led| led.highest_known);
        let known = self.latest_round(core, partition);
        // A leader that has restarted must not use a number twice, even if all members have forgotten the number.
        let seconds = u32::try_from(core.now.wall.0 / 1_000).unwrap_or_default();
        let round = highest_known.max(known).saturating_add(1).max(seconds);
        self.rounds.insert(partition, Round::new(round));
        round
    }

    /// The store has read the tombstones of a partition. Their age counts from now.
    pub(crate) fn on_tombstones_read(&mut self, core: &mut Core, partition: Partition, page: ScanResult) {
        let Ok(page) = page else {
            self.led.remove(&partition);
            return;
        };
        charge_scan(core, &page);
        let held: usize = self.led.values().map(|led| led.seen.len()).sum();
        let room = TOMBSTONES_SEEN_MAX.saturating_sub(held);
        self.is_crowded = room == 0;
        let Some(led) = self.led.get_mut(&partition) else { return };
        let now = core.cluster_time();
        let tombstones = page.names.iter().filter(|name| name.expires_at.is_some_and(|expires_at| expires_at <= now));
        led.seen.extend(tombstones.take(room).map(|name| name.digest));
        match page.next {
            Some(next) if led.seen.len() < room => {
                scan(core, Scanning::GarbageCollection(partition), partition, Some(next))
            }
            // There was no room for tombstones: the partition is read again in a minute.
            _ if room == 0 && led.seen.is_empty() => {
                (led.found_at, led.next) = (Some(Instant(0)), core.now.instant + ROUND_PAUSE_MAX)
            }
            _ => led.found_at = Some(core.now.instant),
        }
    }

    /// Chooses the keys of a round: tombstones that were found long enough ago, and have not changed since.
    pub(crate) fn on_round_keys_read(&mut self, core: &mut Core, partition: Partition, number: u32, page: ScanResult) {
        let Some(round) = self.rounds.get_mut(&partition).filter(|round| round.number == number) else { return };
        let (Some(led), Ok(page)) = (self.led.get(&partition), page) else { return self.fail_round(core, partition) };
        charge_scan(core, &page);
        for name in page.names.into_iter().filter(|name| led.seen.contains(&name.digest)) {
            if ROUND_KEYS_MAX == round.keys.len() || ROUND_BYTES_MAX <= round.bytes {
                break;
            }
            round.bytes += name.key.as_bytes().len();
            round.keys.push((name.key, name.digest));
        }
        match page.next {
            Some(next) if round.keys.len() < ROUND_KEYS_MAX && round.bytes < ROUND_BYTES_MAX => {
                scan(core, Scanning::Round(partition, number), partition, Some(next));
            }
            _ if round.keys.is_empty() => self.close_round(partition),
            _ => self.begin_agreement(core, partition),
        }
    }
}

/// Charges a page of a scan to the budget.
pub(super) fn charge_scan(core: &mut Core, page: &ScanPage) {
    core.budget.charge(core.now.instant, BackgroundWork::Collection, scan_cost(page.names.len(), page.skipped));
}

/// Reads the names of a partition's next keys.
pub(super) fn scan(core: &mut Core, scanning: Scanning, partition: Partition, after: Option<Key>) {
    let max = if matches!(scanning, Scanning::ExpiredValues(_)) { EXPIRED_NAMES } else { ROUND_KEYS_MAX };
    let want = ScanWant::Names { max };
    core.scan(scanning, Scan { partition, prefix: Bytes::new(), leaves: LeafSet::ALL, after, want });
}
