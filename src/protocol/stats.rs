//! What one shard counts for the metrics (docs/METRICS.md).

use std::time::Duration;

use sloop_wire::types::Instant;

use super::background_work::BackgroundWork;

/// Repairs that a core started in one order, and the leaves that differed in the partitions among which it chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RepairCounts {
    /// Repairs, of one partition with one owner each.
    pub sessions: u64,
    /// Leaves that differed in all partitions that could have been repaired, added up over all repairs.
    pub considered: u64,
    /// Leaves that differed in the partitions that were repaired.
    pub selected: u64,
}

/// Reads to which all owners have responded, some of them after the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ReadSamples {
    /// All of these reads.
    pub reads: u64,
    /// Reads whose reply lacked something that another owner held.
    pub stale: u64,
}

/// Counters since the start, and gauges of the present.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[expect(missing_docs, reason = "the comment of the first of several fields covers them all")]
pub struct Stats {
    /// Requests that ended without their quorum.
    pub quorum_failures: u64,
    /// Reads and writes that reached their quorum with owners alone.
    pub reads_by_replicas: u64,
    pub writes_by_replicas: u64,
    /// Writes that needed fallbacks for their quorum.
    pub writes_with_fallbacks: u64,
    /// Reads in which one owner lacked something that another had.
    pub stale_reads: u64,
    /// Reads that found more than one value.
    pub sibling_reads: u64,
    /// Reads that asked all owners, because the copies of the key's partition differ.
    pub divergent_partition_reads: u64,
    /// Sets that read repair sent to owners.
    pub read_repairs: u64,
    /// Retries that were answered as their first try was, and wrote nothing.
    pub deduplicated_writes: u64,
    /// Replaced operations that this core remembers now.
    pub dedup_operations: u64,
    /// How long ago an operation may have been replaced and still be remembered for certain.
    pub dedup_window: Duration,
    /// Puts without a context that needed a second version, because their coordinator had missed a value.
    pub rewrites: u64,
    /// Requests that this node passed on to another coordinator.
    pub forwarded: u64,
    /// Hedges: further nodes that reads, listings and forwarded requests asked, because others were late.
    pub hedges: u64,
    /// Hedges that were paid from the budget, because the late node was only slow.
    pub hedges_for_slow: u64,
    /// Reads in which the owner that was asked for a late one responded before the reply.
    pub hedges_won: u64,
    /// Reads with R + W > N, and reads below that, to which all owners have responded.
    pub samples_at_quorum: ReadSamples,
    pub samples_below_quorum: ReadSamples,
    /// Hedges that were not sent, because the budget was empty.
    pub hedges_denied_empty: u64,
    /// Hedges that were not sent, because this core or the next node was saturated.
    pub hedges_denied_saturated: u64,
    /// Reads that fewer than R owners answered, because the client accepts staleness.
    pub degraded_reads: u64,
    /// Rollbacks of the disk, revealed by a version that this core has created and forgotten.
    pub rollbacks: u64,
    /// Hints that were stored, delivered, and dropped for lack of room.
    pub hints_stored: u64,
    pub hints_delivered: u64,
    pub hints_dropped: u64,
    /// Hints that this core holds now, and their memory in bytes.
    pub hints_pending: u64,
    pub hints_bytes: u64,
    /// Partitions that lost a hint: an owner lacks data that no hint names.
    pub partitions_with_lost_hints: u64,
    /// Comparisons with cores of other owners, and those that found all partitions in sync.
    pub comparisons: u64,
    pub comparisons_equal: u64,
    /// Partitions that were still out of sync in a second comparison.
    pub partitions_differed: u64,
    /// Repairs in the order of [`RepairOrder::Urgency`](super::repair::RepairOrder::Urgency), and in that of
    /// [`RepairOrder::Fifo`](super::repair::RepairOrder::Fifo).
    pub repairs_by_urgency: RepairCounts,
    pub repairs_by_age: RepairCounts,
    /// Sets that anti-entropy copied to this core, and to others.
    pub repair_keys_pulled: u64,
    pub repair_keys_pushed: u64,
    /// Sets that layout changes brought to this core, and their bytes.
    pub transferred_keys: u64,
    pub transferred_bytes: u64,
    /// Transfers of the current layout change, and those that are not complete. One transfer copies one partition from
    /// one owner.
    pub transfers: u64,
    pub transfers_left: u64,
    /// Keys that this core deleted because its node does not own them, and all their owners have them.
    pub unowned_keys_removed: u64,
    /// Partitions that this node does not own, and of which this core still holds keys.
    pub unowned_partitions: u64,
    /// Garbage collection rounds that this core led, and those of them that failed.
    pub rounds: u64,
    pub rounds_failed: u64,
    /// Keys that garbage collection removed here.
    pub tombstones_purged: u64,
    /// Seconds for which the oldest dead key has been due, in the partitions whose rounds this core leads.
    pub collection_lag_seconds: u64,
    /// Partitions that are out of sync with another owner, as far as this core knows.
    pub partitions_differing: u64,
    /// Leaves of their Merkle trees that differ, counted for each owner.
    pub leaves_differing: u64,
    /// Leaves that differed, and were found equal since.
    pub leaves_synced: u64,
    /// Partitions whose data was lost to damage, and is not copied from the other owners yet.
    pub partitions_missing: u64,
    /// Bytes a second that background work may cost now.
    pub background_rate: u64,
    /// What each kind of background work has cost, in bytes, by its number.
    pub background_bytes: [u64; BackgroundWork::ALL.len()],
    /// Since when some owner has lacked data: the last time at which the partition was in sync, or the age of the
    /// oldest hint. `None` if no owner is known to lack anything.
    pub differing_since: Option<Instant>,
    /// The time of the last proof that all owners are in sync: what they held then is on all of them. `None` if there
    /// is no proof yet.
    pub in_sync_at: Option<Instant>,
}
