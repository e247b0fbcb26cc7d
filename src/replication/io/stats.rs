//! A shard's counters and gauges, from which the metrics are derived (docs/reference/metrics.md).

use std::time::Duration;

use sloop_wire::types::Instant;

use crate::peer::background_work::BackgroundWork;

/// Statistics of the repairs that a shard has started under one repair order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RepairCounts {
    /// Number of repair sessions, each for one partition and one peer.
    pub sessions: u64,
    /// Differing leaves in all candidate partitions, summed over all sessions.
    pub considered: u64,
    /// Differing leaves in the partitions that were chosen.
    pub selected: u64,
}

/// Statistics of the reads to which all replicas responded, before or after the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ReadSamples {
    /// Number of such reads.
    pub reads: u64,
    /// Number of those reads whose reply lacked a version that another replica had.
    pub stale: u64,
}

/// Counters since startup, and current gauges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[expect(missing_docs, reason = "the comment of the first of several fields covers them all")]
pub struct Stats {
    /// Requests that failed to reach their quorum.
    pub quorum_failures: u64,
    /// Reads and writes that reached their quorum without fallbacks.
    pub reads_by_replicas: u64,
    pub writes_by_replicas: u64,
    /// Writes that needed a sloppy quorum.
    pub writes_with_fallbacks: u64,
    /// Reads whose replicas returned different versions.
    pub stale_reads: u64,
    /// Reads that found more than one value.
    pub sibling_reads: u64,
    /// Reads that asked all replicas because the key's partition has diverged.
    pub divergent_partition_reads: u64,
    /// Keys that read repair sent to replicas.
    pub read_repairs: u64,
    /// Retries that were recognized as duplicates and created no version.
    pub deduplicated_writes: u64,
    /// Current number of entries in the deduplication table.
    pub dedup_operations: u64,
    /// The period for which the deduplication table has every replaced operation.
    pub dedup_window: Duration,
    /// Ballots that this shard has begun.
    pub paxos_ballots: u64,
    /// Rounds that it has started, and the requests in their batches.
    pub paxos_rounds: u64,
    pub paxos_batched_requests: u64,
    /// The phases of those rounds, each of which takes one round trip.
    pub paxos_prepares: u64,
    pub paxos_accepts: u64,
    /// Accepts that only moved a register into the current ballot.
    pub paxos_rewrites: u64,
    /// Reads of linearizable keys that a majority has confirmed without the proposer.
    pub paxos_quorum_reads: u64,
    /// Writes of linearizable keys whose client was told that they may or may not take effect.
    pub paxos_unknown_outcomes: u64,
    /// Requests that this node forwarded to another coordinator.
    pub forwarded: u64,
    /// Hedged requests sent for reads, listings and forwarded requests.
    pub hedges: u64,
    /// Hedges that were charged to the budget, because the first node was slow rather than unresponsive.
    pub hedges_for_slow: u64,
    /// Reads whose hedged request was answered before the reply.
    pub hedges_won: u64,
    /// Samples of reads with R + W > N, and of reads with R + W ≤ N.
    pub samples_at_quorum: ReadSamples,
    pub samples_below_quorum: ReadSamples,
    /// Hedges that were not sent because the budget was exhausted.
    pub hedges_denied_budget: u64,
    /// Hedges that were not sent because this core or the receiving one was saturated.
    pub hedges_denied_saturated: u64,
    /// Reads that replied with fewer than R responses because the client accepts staleness.
    pub degraded_reads: u64,
    /// 1 once the shard knows that its node was rolled back.
    pub rollbacks: u64,
    /// Hints that were stored, delivered, and dropped.
    pub hints_stored: u64,
    pub hints_delivered: u64,
    pub hints_dropped: u64,
    /// Current number of hints, and their memory in bytes.
    pub hints_pending: u64,
    /// Requests that are waiting for admission, or for room in the store.
    pub requests_queued: u64,
    pub hints_bytes: u64,
    /// Partitions for which a hint was dropped, so that only anti-entropy can repair them.
    pub partitions_with_lost_hints: u64,
    /// Merkle tree comparisons with peer cores, and those that found all partitions in sync.
    pub comparisons: u64,
    pub comparisons_equal: u64,
    /// Partitions that were still out of sync in a second comparison.
    pub partitions_differed: u64,
    /// Repairs under [`RepairOrder::Urgency`](crate::repair::RepairOrder::Urgency), and under
    /// [`RepairOrder::Fifo`](crate::repair::RepairOrder::Fifo).
    pub repairs_by_urgency: RepairCounts,
    pub repairs_by_age: RepairCounts,
    /// Keys that anti-entropy pulled to this shard, and pushed to peers.
    pub repair_keys_pulled: u64,
    pub repair_keys_pushed: u64,
    /// Keys that were streamed to this shard in layout changes, and their size in bytes.
    pub transferred_keys: u64,
    pub transferred_bytes: u64,
    /// Pulled keys that were stored in bulk rather than merged one by one.
    pub ingested_keys: u64,
    /// Total and remaining transfers of the current layout change. A transfer streams one partition from one replica.
    pub transfers: u64,
    pub transfers_left: u64,
    /// Keys that cleanup removed because this node is not their replica.
    pub unowned_keys_removed: u64,
    /// Partitions that this node does not replicate but still has keys of.
    pub unowned_partitions: u64,
    /// The time before which all such keys and all hints have been handed over, or `None` if there are none. It is 0 if
    /// they may be from an earlier run.
    pub handoff_since: Option<Instant>,
    /// Garbage collection rounds that this shard led, and those that failed.
    pub rounds: u64,
    pub rounds_failed: u64,
    /// Keys that garbage collection removed from this shard.
    pub tombstones_purged: u64,
    /// Age in seconds of the oldest deleted or expired key beyond the grace period, in the partitions whose GC rounds
    /// this shard leads.
    pub collection_lag_seconds: u64,
    /// Members that have not announced their cleanup for the current layout, and so take part in all GC rounds.
    pub members_cleaning_up: u64,
    /// Partitions that are known to be out of sync with another replica.
    pub partitions_differing: u64,
    /// Differing leaves in their Merkle trees, counted once per peer.
    pub leaves_differing: u64,
    /// Leaves that differed and have since been found equal.
    pub leaves_synced: u64,
    /// Partitions that were lost to corruption and have not been restored yet.
    pub partitions_missing: u64,
    /// Partitions in which this shard does not vote until it has copied from the other replicas.
    pub partitions_recovering: u64,
    /// Current rate limit for background work, in bytes per second.
    pub background_rate: u64,
    /// Bytes charged for each kind of background work, indexed by [`BackgroundWork`].
    pub background_bytes: [u64; BackgroundWork::ALL.len()],
    /// The earliest time since which a replica is known to lack data: when its partition was last in sync, or when the
    /// oldest hint was stored. `None` if no replica is known to lack anything.
    pub differing_since: Option<Instant>,
    /// The last time at which all replicas were proven in sync, or `None` if there is no proof yet.
    pub in_sync_at: Option<Instant>,
}
