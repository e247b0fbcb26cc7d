//! The metrics of a shard (docs/reference/metrics.md): quorums, hedging, hinted handoff, anti-entropy and garbage
//! collection.

use std::time::Duration;

use metrics::{Counter, Gauge};
use sloop_replication::Stats;
use sloop_replication::merkle::PartitionSummary;
use sloop_replication::peer::background_work::BackgroundWork;
use sloop_wire::types::Instant;

use super::register::Registrar;

type Getter<T> = fn(&T) -> u64;

/// The name, help text and value of a metric.
pub(super) type Metric<T> = (&'static str, &'static str, Getter<T>);

/// The name, help text and label name of a metric that has one label besides `core`.
type Family = (&'static str, &'static str, &'static str);

const COUNTERS: [Metric<Stats>; 25] = [
    ("sloop_quorum_failures_total", "Attempts that missed their quorum.", |stats| stats.quorum_failures),
    ("sloop_requests_forwarded_total", "Requests forwarded to a replica of the key.", |stats| stats.forwarded),
    ("sloop_stale_reads_total", "Reads that found a stale replica.", |stats| stats.stale_reads),
    ("sloop_sibling_reads_total", "Reads that returned siblings.", |stats| stats.sibling_reads),
    ("sloop_hedges_won_total", "Hedges answered before the reply was sent.", |stats| stats.hedges_won),
    ("sloop_reads_degraded_total", "Reads completed with fewer than R replicas.", |stats| stats.degraded_reads),
    ("sloop_divergent_reads_total", "Reads sent to all replicas of a divergent partition.", |stats| {
        stats.divergent_partition_reads
    }),
    ("sloop_hints_stored_total", "Hints stored for unavailable replicas.", |stats| stats.hints_stored),
    ("sloop_hints_delivered_total", "Hints delivered to their replicas.", |stats| stats.hints_delivered),
    ("sloop_hints_dropped_total", "Hints dropped because hint memory was full.", |stats| stats.hints_dropped),
    ("sloop_retries_deduplicated_total", "Retried writes that were deduplicated.", |stats| stats.deduplicated_writes),
    ("sloop_rollbacks_detected_total", "Rollbacks of the local disk detected.", |stats| stats.rollbacks),
    ("sloop_leaves_repaired_total", "Divergent Merkle leaves that are in sync again.", |stats| stats.leaves_synced),
    ("sloop_transfer_bytes_total", "Bytes received for layout changes.", |stats| stats.transferred_bytes),
    ("sloop_ingested_keys_total", "Keys from other replicas that were stored in bulk.", |stats| stats.ingested_keys),
    ("sloop_cleanup_keys_deleted_total", "Keys deleted from partitions that have moved away.", |stats| {
        stats.unowned_keys_removed
    }),
    ("sloop_tombstones_collected_total", "Deleted or expired keys purged.", |stats| stats.tombstones_purged),
    ("sloop_paxos_ballots_total", "Paxos ballots begun.", |stats| stats.paxos_ballots),
    ("sloop_paxos_rounds_total", "Paxos rounds started.", |stats| stats.paxos_rounds),
    ("sloop_paxos_batched_requests_total", "Requests in the batches of Paxos rounds.", |stats| {
        stats.paxos_batched_requests
    }),
    ("sloop_paxos_prepares_total", "Prepare phases started.", |stats| stats.paxos_prepares),
    ("sloop_paxos_accepts_total", "Accept phases started.", |stats| stats.paxos_accepts),
    ("sloop_paxos_quorum_reads_total", "Linearizable reads without the proposer.", |stats| stats.paxos_quorum_reads),
    ("sloop_paxos_rewrites_total", "Accepts that only moved a key into a new ballot.", |stats| stats.paxos_rewrites),
    ("sloop_paxos_unknown_outcomes_total", "Linearizable writes that failed but may take effect.", |stats| {
        stats.paxos_unknown_outcomes
    }),
];

const LABELLED_COUNTERS: [(Family, &str, Getter<Stats>); 35] = [
    (LEVELS, "read", |stats| stats.reads_by_replicas),
    (LEVELS, "write", |stats| stats.writes_by_replicas),
    (LEVELS, "write_fallback", |stats| stats.writes_with_fallbacks),
    (HEDGES, "unresponsive", |stats| stats.hedges - stats.hedges_for_slow),
    (HEDGES, "slow", |stats| stats.hedges_for_slow),
    (DENIED, "budget", |stats| stats.hedges_denied_budget),
    (DENIED, "saturated", |stats| stats.hedges_denied_saturated),
    (SAMPLED, "quorum", |stats| stats.samples_at_quorum.reads),
    (SAMPLED, "below", |stats| stats.samples_below_quorum.reads),
    (STALE, "quorum", |stats| stats.samples_at_quorum.stale),
    (STALE, "below", |stats| stats.samples_below_quorum.stale),
    (SESSIONS, "urgency", |stats| stats.repairs_by_urgency.sessions),
    (SESSIONS, "fifo", |stats| stats.repairs_by_age.sessions),
    (CONSIDERED, "urgency", |stats| stats.repairs_by_urgency.considered),
    (CONSIDERED, "fifo", |stats| stats.repairs_by_age.considered),
    (SELECTED, "urgency", |stats| stats.repairs_by_urgency.selected),
    (SELECTED, "fifo", |stats| stats.repairs_by_age.selected),
    (COMPARISONS, "in_sync", |stats| stats.comparisons_equal),
    (COMPARISONS, "out_of_sync", |stats| stats.comparisons.saturating_sub(stats.comparisons_equal)),
    (FOUND, "read", |stats| stats.stale_reads),
    (FOUND, "hint", |stats| stats.hints_stored),
    (FOUND, "anti_entropy", |stats| stats.partitions_differed),
    (REPAIRED, "read", |stats| stats.read_repairs),
    (REPAIRED, "hint", |stats| stats.hints_delivered),
    (REPAIRED, "transfer", |stats| stats.transferred_keys),
    (REPAIRED, "anti_entropy", |stats| stats.repair_keys_pulled + stats.repair_keys_pushed),
    (SPENT, "hints", |stats| background_bytes_spent(stats, BackgroundWork::Hints)),
    (SPENT, "restore", |stats| background_bytes_spent(stats, BackgroundWork::Restore)),
    (SPENT, "read_repair", |stats| background_bytes_spent(stats, BackgroundWork::ReadRepair)),
    (SPENT, "repair", |stats| background_bytes_spent(stats, BackgroundWork::Repair)),
    (SPENT, "transfer", |stats| background_bytes_spent(stats, BackgroundWork::Transfer)),
    (SPENT, "cleanup", |stats| background_bytes_spent(stats, BackgroundWork::Cleanup)),
    (SPENT, "gc", |stats| background_bytes_spent(stats, BackgroundWork::Gc)),
    (ROUNDS, "started", |stats| stats.rounds),
    (ROUNDS, "abandoned", |stats| stats.rounds_failed),
];

const GAUGES: [Metric<Stats>; 16] = [
    ("sloop_dedup_operations", "Operation ids in the deduplication table.", |stats| stats.dedup_operations),
    (
        "sloop_dedup_window_seconds",
        "How long after its value was replaced a retried write is still deduplicated.",
        |stats| stats.dedup_window.as_secs(),
    ),
    ("sloop_requests_queued", "Requests awaiting admission.", |stats| stats.requests_queued),
    ("sloop_hints", "Hints awaiting delivery.", |stats| stats.hints_pending),
    ("sloop_hints_bytes", "Memory used by hints.", |stats| stats.hints_bytes),
    ("sloop_partitions_with_dropped_hints", "Partitions awaiting repair after a hint was dropped.", |stats| {
        stats.partitions_with_lost_hints
    }),
    ("sloop_partitions_missing", "Corrupt partitions being restored from other replicas.", |stats| {
        stats.partitions_missing
    }),
    ("sloop_paxos_partitions_recovering", "Partitions in which this node does not vote yet.", |stats| {
        stats.partitions_recovering
    }),
    ("sloop_partitions_out_of_sync", "Partitions that differ from another replica.", |stats| {
        stats.partitions_differing
    }),
    ("sloop_leaves_out_of_sync", "Merkle leaves that differ from another replica.", |stats| stats.leaves_differing),
    ("sloop_background_rate_bytes", "Current limit on background work, in bytes per second.", |stats| {
        stats.background_rate
    }),
    ("sloop_transfers", "Transfers in the current layout change.", |stats| stats.transfers),
    ("sloop_transfers_left", "Transfers that have not completed.", |stats| stats.transfers_left),
    ("sloop_cleanup_partitions", "Partitions that have moved away but still have keys.", |stats| {
        stats.unowned_partitions
    }),
    ("sloop_tombstone_collection_lag_seconds", "How long the oldest tombstone has been due for collection.", |stats| {
        stats.collection_lag_seconds
    }),
    ("sloop_members_cleaning_up", "Members that may still store partitions of an earlier layout.", |stats| {
        stats.members_cleaning_up
    }),
];

/// Gauges of the data that the shard holds.
const DATA_GAUGES: [Metric<PartitionSummary>; 5] = [
    ("sloop_keys", "Keys, including deleted keys whose tombstones await collection.", PartitionSummary::client_keys),
    ("sloop_claims", "Operation IDs that adds over HTTP have claimed.", |summary| summary.claims),
    ("sloop_tombstones", "Keys that have only tombstones.", |summary| summary.tombstones),
    ("sloop_expiring_keys", "Keys whose values all have an expiry time.", |summary| summary.expiring),
    ("sloop_bytes", "Uncompressed size of all keys and their versions.", |summary| summary.bytes),
];

const LEVELS: Family = ("sloop_requests_served_total", "Successful requests, by kind of quorum.", "level");
const HEDGES: Family = ("sloop_hedges_total", "Hedged requests sent to an additional replica.", "cause");
const DENIED: Family = ("sloop_hedges_denied_total", "Hedged requests that were due but not sent.", "cause");
const SAMPLED: Family = ("sloop_reads_sampled_total", "Reads to which all replicas eventually responded.", "level");
const STALE: Family = ("sloop_reads_sampled_stale_total", "Sampled reads that returned stale data.", "level");
const SESSIONS: Family = ("sloop_repair_sessions_total", "Repair sessions started, by scheduling mode.", "mode");
const CONSIDERED: Family =
    ("sloop_repair_leaves_considered_total", "Divergent leaves in all partitions considered for repair.", "mode");
const SELECTED: Family =
    ("sloop_repair_leaves_selected_total", "Divergent leaves in the partitions selected for repair.", "mode");
const COMPARISONS: Family =
    ("sloop_anti_entropy_comparisons_total", "Comparisons of all partitions shared with a peer's core.", "outcome");
const FOUND: Family = ("sloop_stale_replicas_found_total", "Stale replicas detected, by mechanism.", "cause");
const REPAIRED: Family = ("sloop_replica_repairs_total", "Keys copied between replicas, by mechanism.", "cause");
const SPENT: Family = ("sloop_background_bytes_total", "Cost of background work: bytes, plus a fee per key.", "work");
const ROUNDS: Family = ("sloop_tombstone_collections_total", "Garbage collection rounds led by the node.", "outcome");

pub struct ShardMetrics {
    counters: Vec<(Counter, Getter<Stats>)>,
    gauges: [Gauge; GAUGES.len()],
    data_gauges: [Gauge; DATA_GAUGES.len()],
    divergence_age: Gauge,
    in_sync_age: Gauge,
    repair_left: Gauge,
}

impl ShardMetrics {
    /// Registers the metrics of one shard. Must run under a local recorder.
    pub fn register(core: &Registrar) -> ShardMetrics {
        let labelled = LABELLED_COUNTERS
            .map(|((name, help, label), value, read)| (core.with(label, value).counter(name, help), read));
        let counters = COUNTERS.map(|(name, help, read)| (core.counter(name, help), read));
        let gauge = |name, help| core.gauge(name, help);
        ShardMetrics {
            counters: counters.into_iter().chain(labelled).collect(),
            gauges: GAUGES.map(|(name, help, _)| gauge(name, help)),
            data_gauges: DATA_GAUGES.map(|(name, help, _)| gauge(name, help)),
            divergence_age: gauge("sloop_out_of_sync_seconds", "Age of the oldest known divergence."),
            repair_left: gauge(
                "sloop_repair_left_seconds",
                "Estimated time until all replicas are in sync; 0 if they are, NaN if unknown.",
            ),
            in_sync_age: gauge(
                "sloop_in_sync_age_seconds",
                "Time since all shared partitions were last in sync with all replicas.",
            ),
        }
    }

    /// Updates all metrics. `repair_left` is the estimated time until all replicas are in sync, if known.
    pub fn publish(&self, now: Instant, summary: &PartitionSummary, stats: &Stats, repair_left: Option<Duration>) {
        for (counter, read) in &self.counters {
            counter.absolute(read(stats));
        }
        for (gauge, (.., read)) in self.gauges.iter().zip(GAUGES) {
            gauge.set(read(stats) as f64);
        }
        for (gauge, (.., read)) in self.data_gauges.iter().zip(DATA_GAUGES) {
            gauge.set(read(summary) as f64);
        }
        self.divergence_age.set(stats.differing_since.map_or(0.0, |since| now.since(since).as_secs_f64()));
        let unknown = if stats.leaves_differing == 0 { 0.0 } else { f64::NAN };
        self.repair_left.set(repair_left.map_or(unknown, |left| left.as_secs_f64()));
        // If the replicas have never been in sync, the age equals the uptime, because the clock starts at zero.
        self.in_sync_age.set(now.since(stats.in_sync_at.unwrap_or_default()).as_secs_f64());
    }
}

fn background_bytes_spent(stats: &Stats, work: BackgroundWork) -> u64 {
    stats.background_bytes[work as usize]
}
