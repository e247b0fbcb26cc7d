//! How much data each core holds, and how far its repairs and transfers are. The control thread shows it. Each core
//! writes plain atomics, once a tick.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use sloop_protocol::Stats;
use sloop_protocol::merkle::PartitionSummary;
use sloop_wire::types::{CoreId, Instant};

/// A rate covers at least this time, and at most twice [`RATE_TIME`].
const RATE_TIME_MIN: Duration = Duration::from_secs(1);

/// A pause of some seconds in a transfer must not change the estimate of the remaining time.
const RATE_TIME: Duration = Duration::from_secs(30);

/// How much data a core or a node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct NodeStatus {
    /// Keys, including those with only tombstones.
    pub keys: u64,
    /// Keys with only tombstones.
    pub tombstones: u64,
    /// Bytes of keys and their sets.
    pub bytes: u64,
    /// Bytes of the LSM tree's files.
    pub disk_bytes: u64,
    /// Hints that wait for their targets.
    pub hints: u64,
    /// Partitions with keys that other nodes own.
    pub unowned_partitions: u64,
    /// Partitions that are known to differ from another owner.
    pub out_of_sync_partitions: u64,
    /// Pairs of a partition and an owner to copy it from, in the current layout change.
    pub transfers: u64,
    /// Those of [`NodeStatus::transfers`] that are not complete.
    pub transfers_left: u64,
    /// Bytes that layout changes have copied since the start.
    pub transfers_bytes: u64,
    /// Bytes a second that the current layout change has copied in the last minute.
    pub transfers_rate: u64,
    /// Leaves of Merkle trees that differ from another owner.
    pub leaves: u64,
    /// Leaves that were found equal again since the start.
    pub leaves_synced: u64,
    /// Leaves that were found equal again, in an hour at the rate of the last minute.
    pub leaves_rate: u64,
    /// Bytes a second that background work may cost now.
    pub background_rate: u64,
    /// Age of the oldest known difference; `None` if no difference is known.
    pub out_of_sync_age: Option<Duration>,
    /// Time since all shared partitions were last in sync with all owners; `None` before the first time.
    pub in_sync_age: Option<Duration>,
}

/// The number of fields of [`NodeStatus`] that are counts, and those that are ages.
const COUNTS: usize = 15;
const AGES: usize = 2;

impl NodeStatus {
    /// What one core holds, from the summary of its trees and the counters of its shard.
    pub fn of(now: Instant, held: PartitionSummary, stats: &Stats) -> NodeStatus {
        let age = |since: Instant| now.since(since);
        NodeStatus {
            keys: held.keys,
            tombstones: held.tombstones,
            bytes: held.bytes,
            hints: stats.hints_pending,
            unowned_partitions: stats.unowned_partitions,
            out_of_sync_partitions: stats.partitions_differing,
            transfers: stats.transfers,
            transfers_left: stats.transfers_left,
            transfers_bytes: stats.transferred_bytes,
            leaves: stats.leaves_differing,
            leaves_synced: stats.leaves_synced,
            background_rate: stats.background_rate,
            out_of_sync_age: stats.differing_since.map(age),
            in_sync_age: stats.in_sync_at.map(age),
            ..NodeStatus::default()
        }
    }

    /// Whether the core holds nothing that others may lack: no key and no hint.
    pub fn is_empty(&self) -> bool {
        self.keys == 0 && self.hints == 0
    }

    /// Time until all copies are in sync; `None` if that is unknown, or nothing is out of sync.
    pub fn repair_left(&self) -> Option<Duration> {
        let millis = self.leaves.saturating_mul(3_600_000).checked_div(self.leaves_rate)?;
        (0 < self.leaves).then_some(Duration::from_millis(millis))
    }

    fn counts(&mut self) -> [&mut u64; COUNTS] {
        [
            &mut self.keys,
            &mut self.tombstones,
            &mut self.bytes,
            &mut self.disk_bytes,
            &mut self.hints,
            &mut self.unowned_partitions,
            &mut self.out_of_sync_partitions,
            &mut self.transfers,
            &mut self.transfers_left,
            &mut self.transfers_bytes,
            &mut self.transfers_rate,
            &mut self.leaves,
            &mut self.leaves_synced,
            &mut self.leaves_rate,
            &mut self.background_rate,
        ]
    }

    /// The sum of both. Of two ages, the larger one.
    fn plus(mut self, mut other: NodeStatus) -> NodeStatus {
        for (sum, count) in self.counts().into_iter().zip(other.counts()) {
            *sum += *count;
        }
        self.out_of_sync_age = self.out_of_sync_age.max(other.out_of_sync_age);
        self.in_sync_age = self.in_sync_age.zip(other.in_sync_age).map(|(one, two)| one.max(two));
        self
    }
}

// Fails if a new field is missing in `counts` and in the ages: it would be neither published nor added up.
const _: () = assert!(size_of::<NodeStatus>() == COUNTS * size_of::<u64>() + AGES * size_of::<Option<Duration>>());

/// What all cores of a node hold.
#[derive(Debug)]
pub struct StatusBoard(Box<[Shown]>);

#[derive(Debug, Default)]
struct Shown {
    counts: [AtomicU64; COUNTS],
    /// In milliseconds, plus 1; 0 for none.
    ages: [AtomicU64; AGES],
    rate: Rate,
    /// The rate at which leaves are found equal again.
    leaves_rate: Rate,
    /// Whether the core has published anything.
    is_shown: AtomicBool,
}

/// How fast bytes arrive, measured since a mark that moves every [`RATE_TIME`].
#[derive(Debug, Default)]
struct Rate {
    /// The time of the mark, and the bytes until then.
    mark: [AtomicU64; 2],
    /// The next mark.
    next: [AtomicU64; 2],
    a_second: AtomicU64,
}

impl Rate {
    /// A new transfer is measured from its beginning. A completed one has no rate.
    fn measure(&self, now: Instant, bytes: u64, is_under_way: bool) -> u64 {
        let read = |mark: &[AtomicU64; 2]| mark.each_ref().map(|it| it.load(Ordering::Relaxed));
        let set = |mark: &[AtomicU64; 2], [micros, bytes]: [u64; 2]| {
            mark[0].store(micros, Ordering::Relaxed);
            mark[1].store(bytes, Ordering::Relaxed);
        };
        let here = [now.0, bytes];
        if !is_under_way {
            set(&self.mark, here);
            set(&self.next, here);
            self.a_second.store(0, Ordering::Relaxed);
            return 0;
        }
        let [since, before] = read(&self.mark);
        let took = now.since(Instant(since));
        if RATE_TIME_MIN <= took {
            let came = u128::from(bytes.saturating_sub(before));
            let rate = u64::try_from(came * 1_000_000 / took.as_micros()).unwrap_or(u64::MAX);
            self.a_second.store(rate, Ordering::Relaxed);
        }
        let next = read(&self.next);
        if RATE_TIME <= now.since(Instant(next[0])) {
            set(&self.mark, next);
            set(&self.next, here);
        }
        self.a_second.load(Ordering::Relaxed)
    }
}

impl StatusBoard {
    /// Nothing published yet.
    pub fn new(cores: u16) -> StatusBoard {
        StatusBoard((0..cores).map(|_| Shown::default()).collect())
    }

    /// Publishes what a core holds. Measures the rates of its transfers and repairs, and returns them with the rest.
    pub fn publish(&self, now: Instant, core: CoreId, holding: NodeStatus) -> NodeStatus {
        let shown = &self.0[core.index()];
        let transfers_rate = shown.rate.measure(now, holding.transfers_bytes, 0 < holding.transfers_left);
        let leaves_rate = shown.leaves_rate.measure(now, holding.leaves_synced * 3_600, 0 < holding.leaves);
        let holding = NodeStatus { transfers_rate, leaves_rate, ..holding };
        shown.put(holding);
        shown.is_shown.store(true, Ordering::Release);
        holding
    }

    /// Whether every core has published what it holds.
    pub fn is_complete(&self) -> bool {
        self.0.iter().all(|shown| shown.is_shown.load(Ordering::Acquire))
    }

    /// Whether no core holds anything; `None` until every core has published what it holds.
    pub fn is_empty(&self) -> Option<bool> {
        self.is_complete().then(|| self.sum().is_empty())
    }

    pub fn sum(&self) -> NodeStatus {
        self.0.iter().map(Shown::read).reduce(NodeStatus::plus).unwrap_or_default()
    }
}

impl Shown {
    fn put(&self, mut holding: NodeStatus) {
        for (shown, count) in self.counts.iter().zip(holding.counts()) {
            shown.store(*count, Ordering::Relaxed);
        }
        for (shown, age) in self.ages.iter().zip([holding.out_of_sync_age, holding.in_sync_age]) {
            let millis = age.map_or(0, |age| u64::try_from(age.as_millis() + 1).unwrap_or(u64::MAX));
            shown.store(millis, Ordering::Relaxed);
        }
    }

    fn read(&self) -> NodeStatus {
        let age = |shown: &AtomicU64| Some(Duration::from_millis(shown.load(Ordering::Relaxed).checked_sub(1)?));
        let [out_of_sync_age, in_sync_age] = self.ages.each_ref().map(age);
        let mut holding = NodeStatus { out_of_sync_age, in_sync_age, ..NodeStatus::default() };
        for (count, shown) in holding.counts().into_iter().zip(&self.counts) {
            *count = shown.load(Ordering::Relaxed);
        }
        holding
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    fn age(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    #[test]
    fn publishing_replaces_the_previous_status() {
        let holdings = StatusBoard::new(2);
        assert_eq!((holdings.sum(), holdings.is_complete()), (NodeStatus::default(), false));
        let show = |core, holding| holdings.publish(Instant(1), CoreId(core), holding);
        show(0, NodeStatus { keys: 1, bytes: 100, hints: 7, ..NodeStatus::default() });
        show(1, NodeStatus { keys: 2, bytes: 200, tombstones: 1, ..NodeStatus::default() });
        show(0, NodeStatus { keys: 3, bytes: 300, ..NodeStatus::default() });
        assert_eq!(holdings.sum(), NodeStatus { keys: 5, bytes: 500, tombstones: 1, ..NodeStatus::default() });
    }

    #[test]
    fn emptiness_is_unknown_until_all_workers_publish() {
        let holdings = StatusBoard::new(2);
        holdings.publish(Instant(1), CoreId(0), NodeStatus::default());
        assert_eq!(holdings.is_empty(), None);
        holdings.publish(Instant(1), CoreId(1), NodeStatus::default());
        assert_eq!(holdings.is_empty(), Some(true));
        holdings.publish(Instant(1), CoreId(1), NodeStatus { keys: 1, ..NodeStatus::default() });
        assert_eq!(holdings.is_empty(), Some(false));
    }

    #[test]
    fn only_keys_and_hints_count_as_data() {
        let known = NodeStatus { transfers_bytes: 7, transfers: 2, in_sync_age: age(3), ..NodeStatus::default() };
        assert!(
            known.is_empty()
                && !NodeStatus { keys: 1, ..known }.is_empty()
                && !NodeStatus { hints: 1, ..known }.is_empty()
        );
    }

    #[test]
    fn ages_are_the_maximum_over_workers() {
        let holdings = StatusBoard::new(2);
        let show = |core, holding| holdings.publish(Instant(1), CoreId(core), holding);
        show(0, NodeStatus { in_sync_age: age(3), out_of_sync_age: None, ..NodeStatus::default() });
        assert_eq!(holdings.sum().in_sync_age, None, "one core has not agreed yet");
        show(1, NodeStatus { in_sync_age: age(5), out_of_sync_age: age(9), ..NodeStatus::default() });
        assert_eq!((holdings.sum().in_sync_age, holdings.sum().out_of_sync_age), (age(5), age(9)));
    }

    #[test]
    fn repair_estimate_follows_the_repair_rate() {
        let holdings = StatusBoard::new(2);
        let show = |second: u64, core, leaves, leaves_synced| {
            let holding = NodeStatus { leaves, leaves_synced, ..NodeStatus::default() };
            holdings.publish(Instant(second * SECOND), CoreId(core), holding);
            holdings.sum().repair_left()
        };
        assert_eq!((show(1, 0, 0, 0), show(1, 1, 0, 0)), (None, None), "nothing is out of sync");
        assert_eq!(show(11, 0, 100, 0), None, "nothing was repaired");
        assert_eq!(show(21, 0, 60, 40), age(30), "2 leaves a second");
        assert_eq!(show(22, 0, 0, 100), None);
    }

    #[test]
    fn transfer_rate_covers_the_last_minute() {
        let holdings = StatusBoard::new(1);
        let show = |second: u64, transfers_bytes, transfers_left| {
            let holding = NodeStatus { transfers_bytes, transfers_left, ..NodeStatus::default() };
            holdings.publish(Instant(second * SECOND), CoreId(0), holding);
            holdings.sum().transfers_rate
        };
        assert_eq!(show(1_000, 500, 0), 0, "nothing is fetched");
        assert_eq!(show(1_000, 500, 9), 0, "too short to tell");
        assert_eq!(show(1_010, 10_500, 9), 1_000, "the time before the transfer does not count");
        for second in 1_011..=1_020 {
            let rate = show(second, 10_500, 9);
            assert!((500..1_000).contains(&rate), "a pause of seconds is no end: {rate}");
        }
        for second in 1_021..=1_100 {
            show(second, 10_500 + (second - 1_020) * 3_000, 9);
        }
        assert_eq!(show(1_101, 10_500 + 81 * 3_000, 9), 3_000, "what was long ago does not count");
        for second in 1_102..=1_170 {
            show(second, 10_500 + 81 * 3_000, 9);
        }
        assert_eq!(show(1_171, 10_500 + 81 * 3_000, 9), 0, "nothing came for a minute");
        assert_eq!(show(1_172, 10_500 + 90 * 3_000, 0), 0, "all has come");
    }
}
