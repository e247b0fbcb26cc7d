//! The metrics of a shard (docs/METRICS.md): quorums, hedging, hinted handoff, anti-entropy and garbage collection.

use std::time::Duration;

use metrics::{Counter, Gauge};
use sloop_protocol::Stats;
use sloop_protocol::background_work::BackgroundWork;
use sloop_protocol::merkle::PartitionSummary;
use sloop_wire::types::Instant;

use super::register::{counter, gauge};

type Read<T> = fn(&T) -> u64;

/// Name, help text, and source.
type Row<T> = (&'static str, &'static str, Read<T>);

/// Name, help text, a label beside the core, and source.
type LabelledRow = (&'static str, &'static str, (&'static str, &'static str), Read<Stats>);

const COUNTERS: [Row<Stats>; 18] = [
    ("sloop_quorum_failures_total", "Requests that failed because too few copies responded.", |stats| {
        stats.quorum_failures
    }),
    ("sloop_requests_forwarded_total", "Requests passed on to an owner of the key.", |stats| stats.forwarded),
    ("sloop_stale_reads_total", "Reads in which one owner lacked a write that another had.", |stats| stats.stale_reads),
    ("sloop_sibling_reads_total", "Reads that found several values.", |stats| stats.sibling_reads),
    ("sloop_hedges_won_total", "Hedges whose owner responded before the reply.", |stats| stats.hedges_won),
    ("sloop_reads_reduced_total", "Reads that fewer than R owners answered, as their clients accept.", |stats| {
        stats.degraded_reads
    }),
    ("sloop_first_reads_total", "Reads that asked all owners, as their copies differ.", |stats| {
        stats.divergent_partition_reads
    }),
    ("sloop_read_repairs_total", "Keys sent to owners that a read found behind.", |stats| stats.read_repairs),
    ("sloop_hints_stored_total", "Hints stored for owners that were down.", |stats| stats.hints_stored),
    ("sloop_hints_delivered_total", "Hints that their targets have taken.", |stats| stats.hints_delivered),
    ("sloop_hints_dropped_total", "Hints dropped for lack of room.", |stats| stats.hints_dropped),
    ("sloop_retries_deduplicated_total", "Retried writes that were not done again.", |stats| stats.deduplicated_writes),
    (
        "sloop_put_rewrites_total",
        "Puts without a context that were written again to replace a missed value.",
        |stats| stats.rewrites,
    ),
    ("sloop_rollbacks_detected_total", "Times that a core found its own disk rolled back.", |stats| stats.rollbacks),
    ("sloop_leaves_repaired_total", "Leaves that differed, and were found equal since.", |stats| stats.leaves_synced),
    ("sloop_transfer_bytes_total", "Bytes that transfers of layout changes have brought.", |stats| {
        stats.transferred_bytes
    }),
    ("sloop_cleanup_keys_deleted_total", "Keys of partitions no longer owned that were deleted.", |stats| {
        stats.unowned_keys_removed
    }),
    ("sloop_tombstones_collected_total", "Keys removed for good: they had only tombstones, or had expired.", |stats| {
        stats.tombstones_purged
    }),
];

const LABELLED_COUNTERS: [LabelledRow; 35] = [
    (LEVELS, LEVELS_HELP, ("level", "read"), |stats| stats.reads_by_replicas),
    (LEVELS, LEVELS_HELP, ("level", "write"), |stats| stats.writes_by_replicas),
    (LEVELS, LEVELS_HELP, ("level", "write_fallback"), |stats| stats.writes_with_fallbacks),
    (HEDGES, HEDGES_HELP, ("cause", "silent"), |stats| stats.hedges - stats.hedges_for_slow),
    (HEDGES, HEDGES_HELP, ("cause", "slow"), |stats| stats.hedges_for_slow),
    (DENIED, DENIED_HELP, ("cause", "budget"), |stats| stats.hedges_denied_empty),
    (DENIED, DENIED_HELP, ("cause", "saturated"), |stats| stats.hedges_denied_saturated),
    (SAMPLED, SAMPLED_HELP, ("level", "quorum"), |stats| stats.samples_at_quorum.reads),
    (SAMPLED, SAMPLED_HELP, ("level", "below"), |stats| stats.samples_below_quorum.reads),
    (STALE, STALE_HELP, ("level", "quorum"), |stats| stats.samples_at_quorum.stale),
    (STALE, STALE_HELP, ("level", "below"), |stats| stats.samples_below_quorum.stale),
    (SESSIONS, SESSIONS_HELP, ("mode", "urgency"), |stats| stats.repairs_by_urgency.sessions),
    (SESSIONS, SESSIONS_HELP, ("mode", "fifo"), |stats| stats.repairs_by_age.sessions),
    (CONSIDERED, CONSIDERED_HELP, ("mode", "urgency"), |stats| stats.repairs_by_urgency.considered),
    (CONSIDERED, CONSIDERED_HELP, ("mode", "fifo"), |stats| stats.repairs_by_age.considered),
    (SELECTED, SELECTED_HELP, ("mode", "urgency"), |stats| stats.repairs_by_urgency.selected),
    (SELECTED, SELECTED_HELP, ("mode", "fifo"), |stats| stats.repairs_by_age.selected),
    (COMPARISONS, COMPARISONS_HELP, ("outcome", "in_sync"), |stats| stats.comparisons_equal),
    (COMPARISONS, COMPARISONS_HELP, ("outcome", "out_of_sync"), differed),
    (FOUND, FOUND_HELP, ("cause", "read"), |stats| stats.stale_reads),
    (FOUND, FOUND_HELP, ("cause", "hint"), |stats| stats.hints_stored),
    (FOUND, FOUND_HELP, ("cause", "anti_entropy"), |stats| stats.partitions_differed),
    (REPAIRED, REPAIRED_HELP, ("cause", "read"), |stats| stats.read_repairs),
    (REPAIRED, REPAIRED_HELP, ("cause", "hint"), |stats| stats.hints_delivered),
    (REPAIRED, REPAIRED_HELP, ("cause", "handoff"), |stats| stats.transferred_keys),
    (REPAIRED, REPAIRED_HELP, ("cause", "anti_entropy"), |stats| stats.repair_keys_pulled + stats.repair_keys_pushed),
    (SPENT, SPENT_HELP, ("work", "hints"), |stats| spent(stats, BackgroundWork::Hints)),
    (SPENT, SPENT_HELP, ("work", "restore"), |stats| spent(stats, BackgroundWork::Restore)),
    (SPENT, SPENT_HELP, ("work", "first_reads"), |stats| spent(stats, BackgroundWork::ReadRepair)),
    (SPENT, SPENT_HELP, ("work", "repair"), |stats| spent(stats, BackgroundWork::Repair)),
    (SPENT, SPENT_HELP, ("work", "transfer"), |stats| spent(stats, BackgroundWork::Transfer)),
    (SPENT, SPENT_HELP, ("work", "cleanup"), |stats| spent(stats, BackgroundWork::Cleanup)),
    (SPENT, SPENT_HELP, ("work", "collection"), |stats| spent(stats, BackgroundWork::Gc)),
    (ROUNDS, ROUNDS_HELP, ("outcome", "started"), |stats| stats.rounds),
    (ROUNDS, ROUNDS_HELP, ("outcome", "abandoned"), |stats| stats.rounds_failed),
];

const GAUGES: [Row<Stats>; 13] = [
    ("sloop_dedup_operations", "Replaced operations that the core remembers.", |stats| stats.dedup_operations),
    (
        "sloop_dedup_window_seconds",
        "How long after its value was replaced a retried write is still deduplicated.",
        |stats| stats.dedup_window.as_secs(),
    ),
    ("sloop_hints", "Hints that wait for their targets.", |stats| stats.hints_pending),
    ("sloop_hints_bytes", "Memory of hints.", |stats| stats.hints_bytes),
    (
        "sloop_partitions_with_dropped_hints",
        "Partitions in which a hint was dropped, and that are not repaired yet.",
        |stats| stats.partitions_with_lost_hints,
    ),
    ("sloop_partitions_missing", "Damaged partitions that are being copied from other owners.", |stats| {
        stats.partitions_missing
    }),
    ("sloop_partitions_out_of_sync", "Partitions that are out of sync with another owner.", |stats| {
        stats.partitions_differing
    }),
    ("sloop_leaves_out_of_sync", "Leaves of Merkle trees that are out of sync with another owner.", |stats| {
        stats.leaves_differing
    }),
    ("sloop_background_rate_bytes", "Bytes a second that background work may cost now.", |stats| stats.background_rate),
    ("sloop_transfers", "Transfers of the layout change in progress.", |stats| stats.transfers),
    ("sloop_transfers_left", "Transfers that are not done.", |stats| stats.transfers_left),
    ("sloop_cleanup_partitions", "Partitions no longer owned that still have keys.", |stats| stats.unowned_partitions),
    ("sloop_tombstone_collection_lag_seconds", "How long the oldest dead key has been due for collection.", |stats| {
        stats.collection_lag_seconds
    }),
];

/// Gauges of the data that the shard holds.
const DATA_GAUGES: [Row<PartitionSummary>; 4] = [
    ("sloop_keys", "Keys, including deleted keys whose tombstones are not collected yet.", |held| held.keys),
    ("sloop_tombstones", "Keys that have only tombstones.", |held| held.tombstones),
    ("sloop_expiring_keys", "Keys whose values all expire, or have expired.", |held| held.expiring),
    ("sloop_bytes", "Bytes of all keys and their versions.", |held| held.bytes),
];

const LEVELS: &str = "sloop_requests_served_total";
const LEVELS_HELP: &str = "Successful requests, by the copies that counted.";
const HEDGES: &str = "sloop_hedges_total";
const HEDGES_HELP: &str = "Further owners that reads asked because others were late.";
const DENIED: &str = "sloop_hedges_denied_total";
const DENIED_HELP: &str = "Times that a read waited on for a slow owner instead of asking another.";
const SAMPLED: &str = "sloop_reads_sampled_total";
const SAMPLED_HELP: &str = "Reads to which all owners have responded, some of them after the reply.";
const STALE: &str = "sloop_reads_sampled_stale_total";
const STALE_HELP: &str = "Sampled reads whose reply lacked something that another owner held.";
const SESSIONS: &str = "sloop_repair_sessions_total";
const SESSIONS_HELP: &str = "Repairs of one partition with one owner that were started, by their order.";
const CONSIDERED: &str = "sloop_repair_leaves_considered_total";
const CONSIDERED_HELP: &str = "Leaves that differed in all partitions among which a repair was chosen, by the order.";
const SELECTED: &str = "sloop_repair_leaves_selected_total";
const SELECTED_HELP: &str = "Leaves that differed in the partitions that were repaired, by the order.";
const COMPARISONS: &str = "sloop_anti_entropy_comparisons_total";
const COMPARISONS_HELP: &str = "Comparisons of all shared partitions with a core of another node.";
const FOUND: &str = "sloop_stale_replicas_found_total";
const FOUND_HELP: &str = "Replicas found behind, by what found them.";
const REPAIRED: &str = "sloop_replica_repairs_total";
const REPAIRED_HELP: &str = "Keys copied to or from another owner, by what copied them.";
const SPENT: &str = "sloop_background_bytes_total";
const SPENT_HELP: &str = "What background work has cost, by what it was for: 1 KiB for each set, and its bytes.";
const ROUNDS: &str = "sloop_tombstone_collections_total";
const ROUNDS_HELP: &str = "Rounds of tombstone garbage collection that this core led.";

pub struct ShardMetrics {
    counters: Vec<(Counter, Read<Stats>)>,
    gauges: [Gauge; GAUGES.len()],
    data_gauges: [Gauge; DATA_GAUGES.len()],
    divergence_age: Gauge,
    in_sync_age: Gauge,
    repair_left: Gauge,
}

impl ShardMetrics {
    /// Registers the metrics of one shard. Must run under a local recorder.
    pub fn register(core: &str) -> ShardMetrics {
        let own = &[("core", core.to_owned())];
        let labelled = LABELLED_COUNTERS.map(|(name, help, (label, value), read)| {
            (counter(name, help, &[("core", core.to_owned()), (label, value.to_owned())]), read)
        });
        let counters = COUNTERS.map(|(name, help, read)| (counter(name, help, own), read));
        let gauge = |name, help| gauge(name, help, own);
        ShardMetrics {
            counters: counters.into_iter().chain(labelled).collect(),
            gauges: GAUGES.map(|(name, help, _)| gauge(name, help)),
            data_gauges: DATA_GAUGES.map(|(name, help, _)| gauge(name, help)),
            divergence_age: gauge(
                "sloop_out_of_sync_seconds",
                "How long the oldest known difference to another owner has lasted.",
            ),
            repair_left: gauge(
                "sloop_repair_left_seconds",
                "Time until all copies are in sync; 0 for nothing to repair, NaN while that is not known.",
            ),
            in_sync_age: gauge(
                "sloop_in_sync_age_seconds",
                "Time since all shared partitions were last in sync with all owners.",
            ),
        }
    }

    /// Updates all metrics. `repair_left` is the estimated time until all replicas are in sync, if known.
    pub fn publish(&self, now: Instant, held: &PartitionSummary, stats: &Stats, repair_left: Option<Duration>) {
        for (counter, read) in &self.counters {
            counter.absolute(read(stats));
        }
        for (gauge, (.., read)) in self.gauges.iter().zip(GAUGES) {
            gauge.set(read(stats) as f64);
        }
        for (gauge, (.., read)) in self.data_gauges.iter().zip(DATA_GAUGES) {
            gauge.set(read(held) as f64);
        }
        self.divergence_age.set(stats.differing_since.map_or(0.0, |since| now.since(since).as_secs_f64()));
        let unknown = if stats.leaves_differing == 0 { 0.0 } else { f64::NAN };
        self.repair_left.set(repair_left.map_or(unknown, |left| left.as_secs_f64()));
        // If the replicas have never been in sync, this is the uptime, because the clock starts at zero.
        self.in_sync_age.set(now.since(stats.in_sync_at.unwrap_or_default()).as_secs_f64());
    }
}

fn spent(stats: &Stats, work: BackgroundWork) -> u64 {
    stats.background_bytes[work as usize]
}

fn differed(stats: &Stats) -> u64 {
    stats.comparisons.saturating_sub(stats.comparisons_equal)
}
