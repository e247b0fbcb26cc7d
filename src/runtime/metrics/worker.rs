//! The metrics of a worker (docs/reference/metrics.md). They are registered once, so that updating one takes
//! nanoseconds.
//!
//! Labels have low cardinality: a core, an operation kind, an outcome, a peer or a token, but never a key or a client.
//! Most series [lose the core](super::export) when they are exported.

use std::cell::Cell;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use sloop_replication::peer::Traffic;
use sloop_replication::shard::Health;
use sloop_store::EngineStats;
use sloop_wire::message::{Outcome, Refusal, Reply, Request, ServerError};
use sloop_wire::types::CoreId;

use super::lag::LagMetrics;
use super::redis::RedisMetrics;
use super::register::{Registrar, SharedRecorder};
use super::shard::{Metric, ShardMetrics};

/// Upper bounds of the latency buckets, in seconds: doubling from 20 µs to 10 s.
pub const SECONDS_BUCKETS: [f64; 20] = [
    0.000_02, 0.000_04, 0.000_08, 0.000_16, 0.000_32, 0.000_64, 0.001_28, 0.002_56, 0.005_12, 0.010_24, 0.020_48,
    0.040_96, 0.081_92, 0.163_84, 0.327_68, 0.655_36, 1.310_72, 2.621_44, 5.242_88, 10.485_76,
];

/// Upper bounds of the buckets for counts of records.
pub const RECORDS_BUCKETS: [f64; 12] = [1., 2., 4., 8., 16., 32., 64., 128., 256., 512., 1_024., 4_096.];

/// Histograms that count records. All others measure seconds.
pub const RECORDS_HISTOGRAMS: [&str; 1] = ["sloop_wal_batch_records"];

/// Completed requests, by kind and outcome.
pub const OPERATIONS: &str = "sloop_operations_total";

/// The duration of requests.
pub const OPERATION_SECONDS: &str = "sloop_operation_duration_seconds";

/// Requests to other nodes, by peer and kind of traffic.
pub const PEER_REQUESTS: &str = "sloop_peer_requests_total";
/// Bytes sent to other nodes, by peer and kind of traffic.
pub const PEER_SENT_BYTES: &str = "sloop_peer_sent_bytes_total";
/// Bytes received from other nodes, by peer and kind of traffic.
pub const PEER_RECEIVED_BYTES: &str = "sloop_peer_received_bytes_total";

/// Values of the `kind` label.
const KINDS: [&str; 6] = ["get", "put", "delete", "siblings", "keys", "edit"];

/// Values of the `outcome` label of operations.
const OUTCOMES: [&str; 6] = ["ok", "rejected", "quorum", "overloaded", "error", "expired"];

/// Values of the `class` label: a timeout below 50 ms, below 500 ms, or longer.
const CLASSES: [&str; 3] = ["tight", "short", "long"];

/// Values of the `outcome` label of the deadline metric.
const DEADLINES: [&str; 3] = ["met", "degraded", "missed"];

const ENGINE_GAUGES: [Metric<EngineStats>; 8] = [
    ("sloop_wal_replay_bytes", "Bytes of WAL that a restart would replay.", |stats| stats.log_bytes),
    ("sloop_wal_segments", "WAL segment files.", |stats| (stats.segments_used + stats.segments_spare) as u64),
    ("sloop_memtable_bytes", "Memory used by unflushed data.", |stats| stats.memtable_bytes + stats.frozen_bytes),
    ("sloop_memtable_keys", "Keys and other entries in the active memtable.", |stats| stats.memtable_keys as u64),
    ("sloop_cache_bytes", "Memory used by cached keys.", |stats| stats.cache_bytes),
    ("sloop_cache_keys", "Cached keys, including keys known to be absent.", |stats| stats.cache_keys as u64),
    ("sloop_wal_queued_records", "Records queued for the next group commit.", |stats| stats.queue_records as u64),
    ("sloop_lsm_reads_in_flight", "Reads of the LSM tree in flight.", |stats| stats.fetches as u64),
];

pub struct WorkerMetrics {
    engine_gauges: [Gauge; ENGINE_GAUGES.len()],
    operations: [[Counter; OUTCOMES.len()]; KINDS.len()],
    operation_seconds: [Histogram; KINDS.len()],
    deadlines: [[Counter; DEADLINES.len()]; CLASSES.len()],
    refusals: [Counter; Refusal::ALL.len()],
    /// For each cause, whether it has occurred since the worker last wrote to its log.
    pub unlogged_refusals: [Cell<bool>; Refusal::ALL.len()],
    staleness_seconds: Histogram,
    unbounded_reads: Counter,
    pub wal_syncs: Counter,
    pub wal_records: Counter,
    pub wal_bytes: Counter,
    pub wal_batch_records: Histogram,
    pub wal_sync_seconds: Histogram,
    pub wal_failures: Counter,
    cache_hits: Counter,
    cache_misses: Counter,
    pub lsm_reads: Counter,
    pub lsm_read_seconds: Histogram,
    pub flushes: Counter,
    pub flush_failures: Counter,
    pub flush_seconds: Histogram,
    pub write_delay_seconds: Histogram,
    pub requests_in_flight: Gauge,
    pub stalls: Counter,
    pub saturated: Gauge,
    pub last_backup: Gauge,
    pub connections: Gauge,
    pub connections_opened: Counter,
    pub connections_dropped: Counter,
    pub malformed_frames: Counter,
    pub cross_core_client_requests: Counter,
    pub cross_core_peer_requests: Counter,
    pub peer_round_trip_seconds: Histogram,
    pub shard: ShardMetrics,
    pub lag: LagMetrics,
    pub redis: RedisMetrics,
    /// Registers the metrics of peers and tokens when they appear.
    core: Registrar,
}

pub struct PeerMetrics {
    pub links: Gauge,
    pub links_lost: Counter,
    pub requests_in_flight: Gauge,
    pub queued_bytes: Gauge,
    pub requests_not_sent: Counter,
    read_p99_seconds: Gauge,
    health: Gauge,
    traffic: [TrafficMetrics; TRAFFIC.len()],
}

/// Values of the `kind` label of peer traffic.
const TRAFFIC: [(Traffic, &str); 5] = [
    (Traffic::Request, "request"),
    (Traffic::Hint, "hint"),
    (Traffic::Repair, "repair"),
    (Traffic::Transfer, "transfer"),
    (Traffic::Check, "check"),
];

/// The metrics for one kind of traffic between a worker and one peer.
pub struct TrafficMetrics {
    requests: Counter,
    sent_bytes: Counter,
    received_bytes: Counter,
}

impl TrafficMetrics {
    pub fn on_sent(&self, bytes: usize) {
        self.requests.increment(1);
        self.sent_bytes.increment(bytes as u64);
    }

    pub fn on_received(&self, bytes: usize) {
        self.received_bytes.increment(bytes as u64);
    }
}

impl PeerMetrics {
    /// Publishes the peer's health and its p99 read latency.
    pub fn set_health(&self, (health, p99): (Health, Duration)) {
        self.read_p99_seconds.set(p99.as_secs_f64());
        self.health.set(match health {
            Health::Healthy => 0.0,
            Health::Slow => 1.0,
            Health::Unresponsive => 2.0,
        });
    }

    pub fn traffic(&self, traffic: Traffic) -> &TrafficMetrics {
        let index = TRAFFIC.iter().position(|(kind, _)| *kind == traffic);
        &self.traffic[index.expect("every kind has a label")]
    }
}

impl WorkerMetrics {
    /// Registers the metrics of one worker, so that they are exported with a value of zero from the start.
    pub fn new(recorder: SharedRecorder, core: CoreId) -> WorkerMetrics {
        let core = Registrar::new(recorder).with("core", core);
        let operation = |kind: &str, outcome: &str| {
            core.with("kind", kind)
                .with("outcome", outcome)
                .counter(OPERATIONS, "Completed requests, by kind and outcome.")
        };
        let seconds =
            |kind| core.with("kind", kind).histogram(OPERATION_SECONDS, "Latency of successful requests, by kind.");
        let deadline = |class: &str, outcome: &str| {
            let help = "Requests by deadline class and outcome.";
            core.with("class", class).with("outcome", outcome).counter("sloop_deadlines_total", help)
        };
        let refusals = |cause: Refusal| {
            let help = "Requests of clients and peers refused as overloaded, by cause.";
            core.with("cause", cause.label()).counter("sloop_refusals_total", help)
        };
        let cross_core = |source: &str| {
            let help = "Requests relayed to another core of this node.";
            core.with("source", source).counter("sloop_cross_core_requests_total", help)
        };
        let counter = |name, help| core.counter(name, help);
        let gauge = |name, help| core.gauge(name, help);
        let histogram = |name, help| core.histogram(name, help);
        WorkerMetrics {
            staleness_seconds: histogram(
                "sloop_read_staleness_seconds",
                "Proven staleness bounds of reads with too few responses for R + W > N.",
            ),
            unbounded_reads: counter(
                "sloop_reads_unbounded_staleness_total",
                "Reads without a proven staleness bound.",
            ),
            deadlines: CLASSES.map(|class| DEADLINES.map(|outcome| deadline(class, outcome))),
            operations: KINDS.map(|kind| OUTCOMES.map(|outcome| operation(kind, outcome))),
            operation_seconds: KINDS.map(seconds),
            refusals: Refusal::ALL.map(refusals),
            unlogged_refusals: Default::default(),
            wal_syncs: counter("sloop_wal_syncs_total", "Group commits, each of which is one durable WAL write."),
            wal_records: counter("sloop_wal_records_total", "Records written to the WAL."),
            wal_bytes: counter("sloop_wal_written_bytes_total", "Bytes written to the WAL, including padding."),
            wal_batch_records: histogram("sloop_wal_batch_records", "Records per group commit."),
            wal_sync_seconds: histogram("sloop_wal_sync_duration_seconds", "Time until a group commit is durable."),
            wal_failures: counter("sloop_wal_failures_total", "Failed WAL writes."),
            cache_hits: counter("sloop_cache_hits_total", "Lookups served from memory."),
            cache_misses: counter("sloop_cache_misses_total", "Lookups that had to read the LSM tree."),
            lsm_reads: counter("sloop_lsm_reads_total", "Reads of the LSM tree."),
            lsm_read_seconds: histogram("sloop_lsm_read_duration_seconds", "LSM read latency."),
            flushes: counter("sloop_flushes_total", "Memtables flushed to the LSM tree."),
            flush_failures: counter("sloop_flush_failures_total", "Failed memtable flushes."),
            write_delay_seconds: histogram("sloop_write_delay_seconds", "Backpressure delays of group commits."),
            flush_seconds: histogram("sloop_flush_duration_seconds", "Duration of a memtable flush."),
            requests_in_flight: gauge("sloop_requests_in_flight", "Requests in flight."),
            saturated: gauge("sloop_core_saturated", "1 while the core is overloaded, otherwise 0."),
            stalls: counter("sloop_core_stalls_total", "Event loop stalls of 200 ms or longer."),
            last_backup: gauge(
                "sloop_last_backup_timestamp_seconds",
                "When the last backup of all keys through this node succeeded, or 0 if none has since the start.",
            ),
            connections: gauge("sloop_connections", "Open binary protocol and Redis connections."),
            connections_opened: counter("sloop_connections_opened_total", "Inbound connections accepted."),
            connections_dropped: counter(
                "sloop_connections_dropped_total",
                "Slow or idle connections closed by a timeout.",
            ),
            malformed_frames: counter("sloop_malformed_frames_total", "Frames that could not be decoded."),
            cross_core_client_requests: cross_core("client"),
            cross_core_peer_requests: cross_core("peer"),
            peer_round_trip_seconds: histogram("sloop_peer_round_trip_seconds", "Latency of requests to peers."),
            engine_gauges: ENGINE_GAUGES.map(|(name, help, _)| gauge(name, help)),
            shard: ShardMetrics::register(&core),
            lag: LagMetrics::new(core.clone()),
            redis: RedisMetrics::new(core.clone()),
            core,
        }
    }

    /// Registers the metrics of a peer, or returns the existing ones.
    pub fn peer(&self, name: &str) -> PeerMetrics {
        let peer = self.core.with("peer", name);
        let traffic = |(_, kind): (Traffic, &str)| {
            let kind = peer.with("kind", kind);
            TrafficMetrics {
                requests: kind.counter(PEER_REQUESTS, "Requests sent to the peer, by purpose."),
                sent_bytes: kind.counter(PEER_SENT_BYTES, "Request bytes sent to the peer."),
                received_bytes: kind.counter(PEER_RECEIVED_BYTES, "Response bytes received from the peer."),
            }
        };
        PeerMetrics {
            traffic: TRAFFIC.map(traffic),
            links: peer.gauge("sloop_peer_connections", "Open links to the peer, of two connections each."),
            links_lost: peer.counter("sloop_peer_connections_lost_total", "Links to the peer that were lost."),
            requests_in_flight: peer.gauge("sloop_peer_requests_in_flight", "Requests awaiting the peer's response."),
            queued_bytes: peer.gauge("sloop_peer_queued_bytes", "Request bytes buffered for the peer."),
            requests_not_sent: peer.counter(
                "sloop_peer_requests_dropped_total",
                "Requests to the peer dropped because the connection was down or full.",
            ),
            read_p99_seconds: peer.gauge("sloop_peer_read_p99_seconds", "p99 read latency of the peer."),
            health: peer.gauge("sloop_peer_health", "0 if the peer is healthy, 1 if slow, 2 if unresponsive."),
        }
    }

    /// Registers the counter of a token's requests.
    pub fn token_requests(&self, name: &str) -> Counter {
        self.core.with("token", name).counter("sloop_token_requests_total", "Completed requests, by token name.")
    }

    /// Publishes the statistics of the storage engine.
    pub fn publish_engine(&self, stats: &EngineStats) {
        for (gauge, (.., read)) in self.engine_gauges.iter().zip(ENGINE_GAUGES) {
            gauge.set(read(stats) as f64);
        }
        self.cache_hits.absolute(stats.cache_hits);
        self.cache_misses.absolute(stats.cache_misses);
    }

    /// Records that a request was refused as overloaded, and returns the error for its client.
    pub fn record_refusal(&self, cause: Refusal) -> ServerError {
        self.refusals[cause as usize].increment(1);
        self.unlogged_refusals[cause as usize].set(true);
        ServerError::overloaded(cause)
    }

    /// Records a completed request. The latency of failed requests is not recorded, so that they do not look like fast
    /// successes.
    pub fn record_operation(&self, kind: OperationKind, class: DeadlineClass, outcome: &Outcome, latency: Duration) {
        let label = outcome_label(outcome);
        self.operations[kind.0][label].increment(1);
        if let Some(deadline) = deadline_label(outcome, label) {
            self.deadlines[class.0][deadline].increment(1);
        }
        if outcome.is_ok() {
            self.operation_seconds[kind.0].record(latency);
        }
        if let Ok(Reply::Read(read)) = outcome {
            match read.quorum.staleness_ms {
                Some(0) => {}
                Some(stale_ms) => self.staleness_seconds.record(Duration::from_millis(stale_ms.into())),
                None => self.unbounded_reads.increment(1),
            }
        }
    }
}

/// A request's kind, as an index into `KINDS`. The worker saves it for the metrics, because the request itself is moved
/// into the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperationKind(usize);

impl OperationKind {
    /// Returns the value of the `kind` label.
    pub fn name(self) -> &'static str {
        KINDS[self.0]
    }

    pub fn of(request: &Request) -> OperationKind {
        OperationKind(match request {
            Request::Get(_) => 0,
            Request::Group(_) if !request.is_write() => 0,
            Request::Put(_) | Request::Patch(_) => 1,
            Request::Delete(_) => 2,
            Request::Siblings(_) => 3,
            Request::ListKeys(_) | Request::Changes(_) => 4,
            Request::Edit(_) | Request::Group(_) => 5,
        })
    }
}

/// A request's timeout class, as an index into `CLASSES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadlineClass(usize);

impl DeadlineClass {
    pub fn of(timeout: Duration) -> DeadlineClass {
        DeadlineClass(match timeout.as_millis() {
            0..50 => 0,
            50..500 => 1,
            _ => 2,
        })
    }
}

/// Returns an index into [`DEADLINES`], or `None` for a client error. `label` is the index into [`OUTCOMES`].
fn deadline_label(outcome: &Outcome, label: usize) -> Option<usize> {
    match (outcome, label) {
        (_, CLIENT_ERROR) => None,
        (Ok(Reply::Read(read)), _) if read.quorum.degraded => Some(1),
        (Ok(_), _) => Some(0),
        (Err(_), _) => Some(2),
    }
}

/// The index of client errors in [`OUTCOMES`].
const CLIENT_ERROR: usize = 1;

/// Returns an index into [`OUTCOMES`]: success, client error, unmet quorum, overload, server error or timeout.
fn outcome_label(outcome: &Outcome) -> usize {
    match outcome {
        Ok(_) => 0,
        Err(
            ServerError::Malformed { .. }
            | ServerError::Length(_)
            | ServerError::Context(_)
            | ServerError::VersionLimit(_)
            | ServerError::WrongKeyKind { .. }
            | ServerError::NotFinalized { .. }
            | ServerError::InvalidCursor { .. }
            | ServerError::CursorExpired
            | ServerError::ChangesDisabled { .. }
            | ServerError::OperationAhead { .. }
            | ServerError::LeaseFromFuture { .. }
            | ServerError::OperationTooOld { .. }
            | ServerError::AlreadyExpired { .. }
            | ServerError::OperationReused
            | ServerError::QuorumImpossible { .. }
            | ServerError::PreconditionFailed { .. }
            | ServerError::ConditionFailed { .. }
            | ServerError::EditRejected(_)
            | ServerError::NotACounter { .. }
            | ServerError::ResultLost
            | ServerError::ReplyTooLarge { .. }
            | ServerError::Unauthorized
            | ServerError::Forbidden { .. }
            | ServerError::UnsupportedVersion { .. },
        ) => CLIENT_ERROR,
        Err(
            ServerError::QuorumNotMet { .. }
            | ServerError::PatchNotFound { .. }
            | ServerError::NoMajority { .. }
            | ServerError::ClocksDisagree
            | ServerError::TooStale { .. }
            | ServerError::BehindContext { .. },
        ) => 2,
        Err(ServerError::Overloaded { .. } | ServerError::TooManyConnections { .. }) => 3,
        Err(
            ServerError::DiskFull
            | ServerError::WalFailed { .. }
            | ServerError::Unreadable { .. }
            | ServerError::ShuttingDown
            | ServerError::Other { .. },
        ) => 4,
        Err(ServerError::TooLate { .. }) => 5,
    }
}
