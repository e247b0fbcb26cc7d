//! The status of a node: how much data it holds, and the progress of its repairs and partition transfers (streaming).
//! Each worker publishes its part once per tick, and the control thread adds the parts up.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use sloop_lsm::Shortage;
use sloop_replication::Stats;
use sloop_replication::merkle::PartitionSummary;
use sloop_wire::types::{CoreId, Instant};

/// Minimum time over which a rate is measured.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);

/// Rates are averaged over one to two of these windows, so that a pause of a few seconds hardly changes the estimated
/// time remaining.
const RATE_WINDOW: Duration = Duration::from_secs(30);

/// The data size and the repair progress of a node, or of one of its workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct NodeStatus {
    /// Number of keys, including those with only tombstones.
    pub keys: u64,
    /// Number of keys with only tombstones.
    pub tombstones: u64,
    /// Size of all keys and their versions.
    pub bytes: u64,
    /// Size of the LSM tree and the change log on disk.
    pub disk_bytes: u64,
    /// Free disk space that puts may use.
    pub writable_bytes: u64,
    /// What the disk lacks, if the node rejects puts.
    pub shortage: Shortage,
    /// Free disk space that transfers may use.
    pub transferable_bytes: u64,
    /// Size of the WAL records that have not been flushed to the LSM tree.
    pub wal_bytes: u64,
    /// Number of hints awaiting delivery.
    pub hints: u64,
    /// Number of partitions that have moved to other nodes, but still have keys on this node.
    pub unowned_partitions: u64,
    /// Number of partitions that are known to differ from another replica.
    pub out_of_sync_partitions: u64,
    /// Number of transfers in the current layout change: one per incoming partition and source replica.
    pub transfers: u64,
    /// Number of those transfers that have not completed.
    pub transfers_left: u64,
    /// Bytes that transfers have received since the node started.
    pub transfers_bytes: u64,
    /// Throughput of the current transfers over the last minute, in bytes per second.
    pub transfers_rate: u64,
    /// Number of Merkle leaves that differ from another replica.
    pub leaves: u64,
    /// Number of leaves that have been repaired since the node started.
    pub leaves_synced: u64,
    /// Repair throughput over the last minute, in leaves per hour.
    pub leaves_rate: u64,
    /// The current limit on background work, in bytes per second.
    pub background_rate: u64,
    /// Maximum age of the hints and the keys of `unowned_partitions`, if any. It is [`Duration::MAX`] if unknown.
    pub handoff_age: Option<Duration>,
    /// Age of the oldest known divergence, if there is one.
    pub out_of_sync_age: Option<Duration>,
    /// Time since all shared partitions were last in sync with all replicas, or `None` if they never were.
    pub in_sync_age: Option<Duration>,
}

impl NodeStatus {
    /// Builds a worker's status from the summary of its Merkle trees and the statistics of its shard.
    pub fn of(now: Instant, summary: PartitionSummary, stats: &Stats) -> NodeStatus {
        let age = |since: Instant| now.since(since);
        NodeStatus {
            keys: summary.client_keys(),
            tombstones: summary.tombstones,
            bytes: summary.bytes,
            hints: stats.hints_pending,
            unowned_partitions: stats.unowned_partitions,
            out_of_sync_partitions: stats.partitions_differing,
            transfers: stats.transfers,
            transfers_left: stats.transfers_left,
            transfers_bytes: stats.transferred_bytes,
            leaves: stats.leaves_differing,
            leaves_synced: stats.leaves_synced,
            background_rate: stats.background_rate,
            handoff_age: stats.handoff_since.map(|since| if since == Instant(0) { Duration::MAX } else { age(since) }),
            out_of_sync_age: stats.differing_since.map(age),
            in_sync_age: stats.in_sync_at.map(age),
            ..NodeStatus::default()
        }
    }

    /// Returns whether there are no keys, claims or hints, and therefore no data that other nodes might still need.
    pub fn is_empty(&self) -> bool {
        self.keys == 0 && self.bytes == 0 && self.hints == 0
    }

    /// Estimates the time until all replicas are in sync. Returns `None` if they are, or if there is no rate yet.
    pub fn repair_time_left(&self) -> Option<Duration> {
        if self.leaves == 0 {
            return None;
        }
        self.leaves.saturating_mul(3_600_000).checked_div(self.leaves_rate).map(Duration::from_millis)
    }

    /// Adds up the counts of two workers, and takes the larger of their ages.
    fn combine(self, other: NodeStatus) -> NodeStatus {
        NodeStatus {
            keys: self.keys + other.keys,
            tombstones: self.tombstones + other.tombstones,
            bytes: self.bytes + other.bytes,
            disk_bytes: self.disk_bytes + other.disk_bytes,
            writable_bytes: self.writable_bytes + other.writable_bytes,
            shortage: self.shortage,
            transferable_bytes: self.transferable_bytes + other.transferable_bytes,
            wal_bytes: self.wal_bytes + other.wal_bytes,
            hints: self.hints + other.hints,
            unowned_partitions: self.unowned_partitions + other.unowned_partitions,
            out_of_sync_partitions: self.out_of_sync_partitions + other.out_of_sync_partitions,
            transfers: self.transfers + other.transfers,
            transfers_left: self.transfers_left + other.transfers_left,
            transfers_bytes: self.transfers_bytes + other.transfers_bytes,
            transfers_rate: self.transfers_rate + other.transfers_rate,
            leaves: self.leaves + other.leaves,
            leaves_synced: self.leaves_synced + other.leaves_synced,
            leaves_rate: self.leaves_rate + other.leaves_rate,
            background_rate: self.background_rate + other.background_rate,
            handoff_age: self.handoff_age.max(other.handoff_age),
            out_of_sync_age: self.out_of_sync_age.max(other.out_of_sync_age),
            in_sync_age: self.in_sync_age.zip(other.in_sync_age).map(|(a, b)| a.max(b)),
        }
    }
}

/// The latest status of each worker, or `None` before its first tick.
#[derive(Debug)]
#[expect(clippy::disallowed_types, reason = "a worker only tries to lock, and never waits")]
pub struct StatusBoard(Box<[std::sync::RwLock<Option<NodeStatus>>]>);

impl StatusBoard {
    pub fn new(cores: u16) -> StatusBoard {
        StatusBoard((0..cores).map(|_| None.into()).collect())
    }

    /// Returns whether no worker holds any data, or `None` until all of them have published their status.
    pub fn is_empty(&self) -> Option<bool> {
        let statuses: Vec<NodeStatus> = self.statuses().collect::<Option<_>>()?;
        Some(statuses.iter().all(NodeStatus::is_empty))
    }

    /// Returns the status of the whole node.
    pub fn sum(&self) -> NodeStatus {
        self.statuses().map(Option::unwrap_or_default).reduce(NodeStatus::combine).unwrap_or_default()
    }

    fn statuses(&self) -> impl Iterator<Item = Option<NodeStatus>> {
        self.0.iter().map(|status| *status.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Publishes the status of one worker.
#[derive(Debug)]
pub struct StatusPublisher {
    board: Arc<StatusBoard>,
    core: CoreId,
    transfers: RateMeter,
    repairs: RateMeter,
}

impl StatusPublisher {
    pub fn new(board: Arc<StatusBoard>, core: CoreId) -> StatusPublisher {
        StatusPublisher { board, core, transfers: RateMeter::default(), repairs: RateMeter::default() }
    }

    /// Fills in the transfer and repair rates, and then publishes and returns the status. If another thread is reading
    /// the previous status, publishing is skipped until the next tick.
    pub fn publish(&mut self, now: Instant, mut status: NodeStatus) -> NodeStatus {
        status.transfers_rate = self.transfers.measure(now, status.transfers_bytes, status.transfers_left > 0);
        status.leaves_rate = self.repairs.measure(now, status.leaves_synced * 3_600, status.leaves > 0);
        if let Ok(mut published) = self.board.0[self.core.index()].try_write() {
            *published = Some(status);
        }
        status
    }
}

/// Measures how fast a counter grows, over the current and the previous [`RATE_WINDOW`].
#[derive(Debug, Default)]
struct RateMeter {
    /// The time and the counter's value at the start of each window.
    previous: (Instant, u64),
    current: (Instant, u64),
    per_second: u64,
}

impl RateMeter {
    /// Returns the rate per second. While `is_active` is false, the rate is 0 and the measurement restarts.
    fn measure(&mut self, now: Instant, count: u64, is_active: bool) -> u64 {
        if !is_active {
            *self = RateMeter { previous: (now, count), current: (now, count), per_second: 0 };
            return 0;
        }
        let (started_at, start_count) = self.previous;
        let elapsed = now.since(started_at);
        if elapsed >= MIN_RATE_WINDOW {
            let increase = u128::from(count.saturating_sub(start_count));
            self.per_second = u64::try_from(increase * 1_000_000 / elapsed.as_micros()).unwrap_or(u64::MAX);
        }
        if now.since(self.current.0) >= RATE_WINDOW {
            self.previous = std::mem::replace(&mut self.current, (now, count));
        }
        self.per_second
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    fn age(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    fn two_workers() -> (Arc<StatusBoard>, [StatusPublisher; 2]) {
        let board = Arc::new(StatusBoard::new(2));
        let workers = [0, 1].map(|core| StatusPublisher::new(Arc::clone(&board), CoreId(core)));
        (board, workers)
    }

    #[test]
    fn publishing_replaces_the_previous_status() {
        let (board, mut workers) = two_workers();
        assert_eq!((board.sum(), board.is_empty()), (NodeStatus::default(), None));
        workers[0].publish(Instant(1), NodeStatus { keys: 1, bytes: 100, hints: 7, ..NodeStatus::default() });
        workers[1].publish(Instant(1), NodeStatus { keys: 2, bytes: 200, tombstones: 1, ..NodeStatus::default() });
        workers[0].publish(Instant(1), NodeStatus { keys: 3, bytes: 300, ..NodeStatus::default() });
        assert_eq!(board.sum(), NodeStatus { keys: 5, bytes: 500, tombstones: 1, ..NodeStatus::default() });
    }

    #[test]
    fn emptiness_is_unknown_until_all_workers_publish() {
        let (board, mut workers) = two_workers();
        workers[0].publish(Instant(1), NodeStatus::default());
        assert_eq!(board.is_empty(), None);
        workers[1].publish(Instant(1), NodeStatus::default());
        assert_eq!(board.is_empty(), Some(true));
        workers[1].publish(Instant(1), NodeStatus { keys: 1, ..NodeStatus::default() });
        assert_eq!(board.is_empty(), Some(false));
    }

    #[test]
    fn only_keys_and_hints_count_as_data() {
        let status = NodeStatus { transfers_bytes: 7, transfers: 2, in_sync_age: age(3), ..NodeStatus::default() };
        assert!(status.is_empty());
        assert!(!NodeStatus { keys: 1, ..status }.is_empty());
        assert!(!NodeStatus { hints: 1, ..status }.is_empty());
    }

    #[test]
    fn ages_are_the_maximum_over_workers() {
        let (board, mut workers) = two_workers();
        workers[0]
            .publish(Instant(1), NodeStatus { in_sync_age: age(3), out_of_sync_age: None, ..NodeStatus::default() });
        assert_eq!(board.sum().in_sync_age, None, "one worker has never been in sync");
        workers[1]
            .publish(Instant(1), NodeStatus { in_sync_age: age(5), out_of_sync_age: age(9), ..NodeStatus::default() });
        assert_eq!((board.sum().in_sync_age, board.sum().out_of_sync_age), (age(5), age(9)));
    }

    #[test]
    fn repair_estimate_follows_the_repair_rate() {
        let (board, mut workers) = two_workers();
        let mut publish = |second: u64, core: usize, leaves, leaves_synced| {
            let status = NodeStatus { leaves, leaves_synced, ..NodeStatus::default() };
            workers[core].publish(Instant(second * SECOND), status);
            board.sum().repair_time_left()
        };
        assert_eq!((publish(1, 0, 0, 0), publish(1, 1, 0, 0)), (None, None), "nothing is out of sync");
        assert_eq!(publish(11, 0, 100, 0), None, "nothing was repaired");
        assert_eq!(publish(21, 0, 60, 40), age(30), "2 leaves per second");
        assert_eq!(publish(22, 0, 0, 100), None);
    }

    #[test]
    fn transfer_rate_covers_the_last_minute() {
        let (board, mut workers) = two_workers();
        let mut publish = |second: u64, transfers_bytes, transfers_left| {
            let status = NodeStatus { transfers_bytes, transfers_left, ..NodeStatus::default() };
            workers[0].publish(Instant(second * SECOND), status);
            board.sum().transfers_rate
        };
        assert_eq!(publish(1_000, 500, 0), 0, "no transfer is active");
        assert_eq!(publish(1_000, 500, 9), 0, "too short to tell");
        assert_eq!(publish(1_010, 10_500, 9), 1_000, "the time before the transfer does not count");
        for second in 1_011..=1_020 {
            let rate = publish(second, 10_500, 9);
            assert!((500..1_000).contains(&rate), "a short pause only lowers the rate: {rate}");
        }
        for second in 1_021..=1_100 {
            publish(second, 10_500 + (second - 1_020) * 3_000, 9);
        }
        assert_eq!(publish(1_101, 10_500 + 81 * 3_000, 9), 3_000, "old windows do not count");
        for second in 1_102..=1_170 {
            publish(second, 10_500 + 81 * 3_000, 9);
        }
        assert_eq!(publish(1_171, 10_500 + 81 * 3_000, 9), 0, "nothing arrived for a minute");
        assert_eq!(publish(1_172, 10_500 + 90 * 3_000, 0), 0, "the transfer is complete");
    }
}
