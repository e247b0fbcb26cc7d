//! The node-level Prometheus metrics. Each worker's metrics are defined in [`sloop_runtime::metrics`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, with_local_recorder};
use metrics_process::Collector;
use rustix::fs::statvfs;
use sloop_admin_api::health::{ClusterHealth, Finding};
use sloop_lsm::{DiskSpace, LsmStats};
use sloop_replication::codec::gossip::DropReason;
use sloop_replication::ring::{ChangeStep, Liveness, Resource, View};
use sloop_runtime::disk_threads::change_log::ChangeLogHandle;
use sloop_runtime::disk_threads::maintenance::StoreHealth;
use sloop_runtime::io::IoBackend;
use sloop_runtime::metrics::lsm::LsmMetrics;
use sloop_runtime::metrics::register::Registrar;
use sloop_runtime::metrics::worker::WorkerMetrics;
use sloop_wire::types::CoreId;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::recorder::Recorder;

/// How often the free space of the data disk is measured.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// How often the LSM statistics are read. The dashboard derives rates from them every two seconds.
const LSM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The metrics of a node.
pub struct Metrics {
    recorder: Arc<Recorder>,
    process: Collector,
    disk_size: Gauge,
    disk_free: Gauge,
    disk_writable: Gauge,
    change_log_bytes: Gauge,
    change_log_age: Gauge,
    change_log_failures: Counter,
    lsm: LsmMetrics,
    store_corrupt: Gauge,
    store_rebuilds: Counter,
    scrubbed_bytes: Counter,
    uptime_seconds: Gauge,
    handshakes_accepted: Counter,
    handshakes_rejected: Counter,
    /// The number of rejections for each limit, and the time of the last one.
    connections_rejected: [(Counter, watch::Sender<Option<Instant>>); RejectionCause::ALL.len()],
    view_epoch: Gauge,
    layout_number: Gauge,
    layout_nodes: Gauge,
    change_step: Gauge,
    members: [Gauge; 3],
    packets: [Counter; PACKET_OUTCOMES.len()],
    pub log_lines_lost: Counter,
    pub(crate) member_rollbacks: Counter,
    last_reload: Gauge,
    /// Registers the metrics that appear after startup.
    node: Registrar,
}

/// A limit that makes a node reject connections (docs/reference/limits.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectionCause {
    /// The slots for clients of the binary and Redis protocols.
    Clients,
    /// A tenant's share of those slots.
    Share,
    /// The part of those slots that [routing connections](sloop_runtime::net::slots) may take.
    Routing,
    /// A tenant's share of the HTTP connections.
    Http,
    /// The file descriptors for links to other nodes.
    Peers,
    /// The unauthenticated connections of the binary and Redis ports.
    Unauthenticated,
}

impl RejectionCause {
    /// All limits, in the order of their discriminants.
    pub(crate) const ALL: [RejectionCause; 6] =
        [Self::Clients, Self::Share, Self::Routing, Self::Http, Self::Peers, Self::Unauthenticated];

    /// Returns the value of the `limit` label.
    fn label(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Share => "share",
            Self::Routing => "routing",
            Self::Http => "http",
            Self::Peers => "peers",
            Self::Unauthenticated => "unauthenticated",
        }
    }
}

/// The outcomes of receiving a gossip packet, and their labels.
const PACKET_OUTCOMES: [(Result<(), DropReason>, &str); 5] = [
    (Ok(()), "accepted"),
    (Err(DropReason::Malformed), "malformed"),
    (Err(DropReason::Format), "format"),
    (Err(DropReason::WrongCluster), "foreign"),
    (Err(DropReason::Unauthenticated), "unauthenticated"),
];

impl Metrics {
    /// Creates the recorder and registers the node-level metrics. `commit` is the revision of the build.
    pub fn new(commit: &'static str) -> Metrics {
        let recorder = Arc::new(Recorder::default());
        let process = Collector::default();
        with_local_recorder(&*recorder, || process.describe());
        let node = Registrar::new(Arc::clone(&recorder) as _);
        let counter = |name, help| node.counter(name, help);
        let gauge = |name, help| node.gauge(name, help);
        let build = node.with("version", env!("CARGO_PKG_VERSION")).with("commit", commit);
        build.gauge("sloop_build_info", "Always 1; the labels give the version and commit.").set(1);
        let last_reload =
            gauge("sloop_config_last_reload_successful", "0 if the last configuration reload failed, otherwise 1.");
        last_reload.set(1);
        let handshakes = |outcome| {
            let help = "Handshakes on the binary and Redis ports.";
            node.with("outcome", outcome).counter("sloop_handshakes_total", help)
        };
        let members = ["up", "suspect", "down"].map(|liveness| {
            node.with("liveness", liveness)
                .gauge("sloop_members", "Number of members by liveness, as seen by this node.")
        });
        let packets = PACKET_OUTCOMES.map(|(_, outcome)| {
            node.with("outcome", outcome).counter("sloop_gossip_packets_total", "Gossip packets received.")
        });
        Metrics {
            recorder,
            process,
            disk_size: gauge("sloop_data_disk_size_bytes", "Size of the file system that holds the data directory."),
            disk_free: gauge(
                "sloop_data_disk_free_bytes",
                "Free space on the data disk that is available to the node.",
            ),
            disk_writable: gauge(
                "sloop_data_disk_writable_bytes",
                "Free space on the data disk beyond the reserve. At 0, the node rejects puts.",
            ),
            change_log_bytes: gauge("sloop_change_log_bytes", "Size of the change log."),
            change_log_age: gauge("sloop_change_log_age_seconds", "How far back the change log has all changes."),
            change_log_failures: node
                .counter("sloop_change_log_failures_total", "Times that the change log was discarded after an error."),
            lsm: LsmMetrics::register(&node),
            store_corrupt: gauge(
                "sloop_store_corrupt",
                "1 while the store has a corrupt tree that has not been rebuilt, otherwise 0.",
            ),
            store_rebuilds: counter("sloop_store_rebuilds_total", "Corrupt trees that have been rebuilt."),
            scrubbed_bytes: counter("sloop_scrubbed_bytes_total", "Bytes of the store that scrubs have read."),
            uptime_seconds: gauge("sloop_uptime_seconds", "Time since the node started."),
            handshakes_accepted: handshakes("accepted"),
            handshakes_rejected: handshakes("rejected"),
            connections_rejected: RejectionCause::ALL.map(|limit| {
                let help = "Connections rejected for a limit.";
                let count = node.with("limit", limit.label()).counter("sloop_connections_rejected_total", help);
                (count, watch::Sender::new(None))
            }),
            view_epoch: gauge(
                "sloop_view_epoch",
                "Number of layout, address, liveness and round-trip changes that this node has seen.",
            ),
            layout_number: gauge("sloop_layout_number", "Version of the active layout."),
            layout_nodes: gauge("sloop_layout_nodes", "Number of nodes in the active layout."),
            change_step: gauge(
                "sloop_layout_change_step",
                "Step of the layout change in progress, 1 to 3; 0 if there is none.",
            ),
            members,
            packets,
            log_lines_lost: counter(
                "sloop_log_lines_lost_total",
                "Log lines dropped because they could not be written to standard error.",
            ),
            member_rollbacks: counter(
                "sloop_member_rollbacks_total",
                "Number of times that a member was detected starting from an old disk image.",
            ),
            last_reload,
            node,
        }
    }

    /// Counts a successful or failed handshake on the binary port.
    pub(crate) fn record_handshake(&self, accepted: bool) {
        let outcome = if accepted { &self.handshakes_accepted } else { &self.handshakes_rejected };
        outcome.increment(1);
    }

    /// Counts a connection that was rejected for a limit.
    pub(crate) fn record_rejection(&self, limit: RejectionCause) {
        let (count, last) = &self.connections_rejected[limit as usize];
        count.increment(1);
        last.send_replace(Some(Instant::now()));
    }

    /// Returns when a connection was last rejected for a limit.
    pub(crate) fn last_rejection(&self, limit: RejectionCause) -> Option<Instant> {
        *self.connections_rejected[limit as usize].1.borrow()
    }

    /// Registers the counter of requests that the ACL has denied for an access token.
    pub fn access_denied_counter(&self, token: &str) -> Counter {
        self.node
            .with("token", token)
            .counter("sloop_access_denied_total", "Requests and connections denied by the ACL.")
    }

    /// Returns the recorder of all metrics of the node.
    pub fn recorder(&self) -> &Arc<Recorder> {
        &self.recorder
    }

    pub(crate) fn record_gossip_packet(&self, outcome: Result<(), DropReason>) {
        let i = PACKET_OUTCOMES.iter().position(|(known, _)| *known == outcome).expect("every outcome has a label");
        self.packets[i].increment(1);
    }

    /// Records whether the last configuration reload succeeded.
    pub fn record_reload(&self, is_applied: bool) {
        self.last_reload.set(f64::from(u8::from(is_applied)));
    }

    /// Records the I/O backend that the node has selected.
    pub fn set_io_backend(&self, backend: IoBackend) {
        let help = "Always 1; the label names the I/O backend in use.";
        self.node.with("backend", backend).gauge("sloop_io_backend_info", help).set(1);
    }

    /// Sets when the node's certificate expires, in seconds since the Unix epoch.
    #[expect(clippy::cast_precision_loss, reason = "a gauge; exact up to 2^53")]
    pub fn set_certificate_expiry(&self, expires_at: u64) {
        let help = "Earliest expiry in the node's certificate chain, in seconds since the Unix epoch.";
        self.node.gauge("sloop_certificate_expiry_timestamp_seconds", help).set(expires_at as f64);
    }

    /// Records how far a member's clock is ahead of this node's, in milliseconds.
    #[expect(clippy::cast_precision_loss, reason = "a gauge; exact for 285,000 years")]
    pub(crate) fn set_clock_offset(&self, peer: &str, offset: i64) {
        let help = "How far the peer's clock is ahead of this node's.";
        self.node.with("peer", peer).gauge("sloop_clock_offset_seconds", help).set(offset as f64 / 1_000.0);
    }

    fn set_rtt(&self, peer: &str, rtt: Duration) {
        let help = "Network round-trip time to the peer, rounded; 0 within one site.";
        self.node.with("peer", peer).gauge("sloop_member_rtt_seconds", help).set(rtt.as_secs_f64());
    }

    /// Updates the layout and membership gauges.
    #[expect(clippy::cast_precision_loss, reason = "gauges; exact up to 2^53")]
    pub(crate) fn record_view(&self, view: &View) {
        self.view_epoch.set(view.epoch as f64);
        self.layout_number.set(view.layout.id().number as f64);
        self.layout_nodes.set(view.layout.nodes().len() as f64);
        self.change_step.set(view.change.as_deref().map_or(0.0, |change| match change.step {
            ChangeStep::Write => 1.0,
            ChangeStep::Transfer | ChangeStep::Confirm | ChangeStep::Resync => 2.0,
            ChangeStep::Read | ChangeStep::Gather => 3.0,
        }));
        for member in view.members.iter().filter(|member| member.node != view.me) {
            self.set_rtt(&member.name, member.rtt);
        }
        let slowness = view.member(view.me).and_then(|own| own.slowness);
        for resource in Resource::ALL.map(Some).into_iter().chain([None]) {
            let is_cause = slowness.is_some_and(|slowness| slowness.resource == resource);
            let labels = self.node.with("cause", resource.map_or("restart", Resource::name));
            labels.gauge("sloop_node_slow", "1 while this node is slow for this cause.").set(u8::from(is_cause));
        }
        // A member's clock offset is unknown while it is down.
        for member in view.members.iter().filter(|member| member.liveness == Liveness::Down) {
            self.set_clock_offset(&member.name, 0);
        }
        for (gauge, liveness) in self.members.iter().zip([Liveness::Up, Liveness::Suspect, Liveness::Down]) {
            gauge.set(view.members.iter().filter(|member| member.liveness == liveness).count() as f64);
        }
    }

    /// Exports the health of the cluster, and resets those of the `previous` findings that have ended.
    pub(crate) fn record_health(&self, health: &ClusterHealth, previous: &[Finding]) {
        let ClusterHealth { partitions, findings } = health;
        // Each series is set only once, because a scrape may read it at any time.
        let mut series = BTreeMap::new();
        for (findings, value) in [(previous, 0), (findings, 1)] {
            series.extend(findings.iter().map(|finding| ((&finding.name, finding.severity, &finding.node), value)));
        }
        for ((name, severity, member), value) in series {
            let finding = self.node.with("finding", name).with("level", severity);
            let finding = finding.with("member", member.as_deref().unwrap_or_default());
            finding.gauge("sloop_health_finding", "1 while this node sees the finding, otherwise 0.").set(value);
        }
        let help = "Partitions with fewer working replicas than they should have.";
        self.node.gauge("sloop_partitions_under_replicated", help).set(partitions.under_replicated);
        self.node
            .gauge("sloop_partitions_lost", "Partitions whose data no reachable replica has.")
            .set(partitions.lost);
        let help = "Partitions in which this kind of request to this node cannot reach its quorum.";
        let no_quorum = |kind| self.node.with("kind", kind).gauge("sloop_partitions_without_quorum", help);
        no_quorum("read").set(partitions.no_quorum.reads);
        no_quorum("write").set(partitions.no_quorum.writes);
        no_quorum("linearizable_read").set(partitions.no_quorum.linearizable_reads);
        no_quorum("linearizable_write").set(partitions.no_quorum.linearizable_writes);
    }

    /// Keeps the store's health metrics up to date. Never returns.
    pub async fn watch_store(&self, mut store: watch::Receiver<StoreHealth>) {
        loop {
            let (is_corrupt, rebuilds, scrubbed) = {
                let health = store.borrow_and_update();
                (health.is_corrupt, health.rebuilds, health.scrubbed_bytes)
            };
            self.store_corrupt.set(f64::from(u8::from(is_corrupt)));
            self.store_rebuilds.absolute(rebuilds);
            self.scrubbed_bytes.absolute(scrubbed);
            if store.changed().await.is_err() {
                // The node is shutting down.
                return std::future::pending().await;
            }
        }
    }

    /// Keeps the metrics of the LSM trees up to date. Never returns. `read_stats` runs on a blocking thread, because it
    /// may wait for the disk.
    pub async fn watch_lsm(&self, read_stats: impl Fn() -> LsmStats + Clone + Send + 'static) {
        let mut period = interval(LSM_POLL_INTERVAL);
        period.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            period.tick().await;
            self.lsm.record(&spawn_blocking(read_stats.clone()).await.expect("a panic aborts the process"));
        }
    }

    /// Registers the metrics of one worker.
    pub fn worker(&self, core: CoreId) -> WorkerMetrics {
        WorkerMetrics::new(Arc::clone(&self.recorder) as _, core)
    }

    /// Renders all metrics in the Prometheus text format.
    pub(crate) fn render(&self, uptime_ms: u64) -> String {
        #[expect(clippy::cast_precision_loss, reason = "a gauge; exact for 285,000 years")]
        self.uptime_seconds.set(uptime_ms as f64 / 1_000.0);
        with_local_recorder(&*self.recorder, || self.process.collect());
        self.recorder.render()
    }

    /// Keeps the metrics of the change log up to date. Never returns.
    #[expect(clippy::cast_precision_loss, reason = "gauges; exact up to 8 PiB")]
    pub async fn watch_change_log(&self, log: Option<ChangeLogHandle>) {
        let mut period = interval(DISK_POLL_INTERVAL);
        loop {
            period.tick().await;
            let stats = log.as_ref().map(ChangeLogHandle::stats).unwrap_or_default();
            self.change_log_bytes.set(stats.bytes as f64);
            self.change_log_age.set(stats.age);
            self.change_log_failures.absolute(stats.failures);
        }
    }

    /// Keeps the data disk's metrics up to date. Never returns. `statvfs` runs on a blocking thread, so `/metrics`
    /// still works if the disk hangs.
    #[expect(clippy::cast_precision_loss, reason = "gauges; exact up to 8 PiB")]
    pub async fn watch_disk(&self, data_dir: PathBuf, space: Arc<DiskSpace>) {
        let mut period = interval(DISK_POLL_INTERVAL);
        loop {
            period.tick().await;
            self.disk_writable.set(space.headroom() as f64);
            let path = data_dir.clone();
            let stats = spawn_blocking(move || statvfs(&path)).await.expect("a panic aborts the process");
            if let Ok(stats) = stats {
                self.disk_size.set((stats.f_blocks * stats.f_frsize) as f64);
                self.disk_free.set((stats.f_bavail * stats.f_frsize) as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_replication::Stats;
    use sloop_replication::merkle::PartitionSummary;
    use sloop_replication::shard::Health;
    use sloop_replication::shard::RegionLag;
    use sloop_resp::{CommandId, Error, redis_commands};
    use sloop_runtime::metrics::worker::{DeadlineClass, OperationKind};
    use sloop_wire::message::{Request, ServerError};
    use sloop_wire::types::Instant;
    use sloop_wire::types::Key;

    use super::*;

    #[test]
    fn metrics_are_rendered_with_help_and_labels() {
        let metrics = Metrics::new("test");
        let worker = metrics.worker(CoreId(3));
        let siblings = OperationKind::of(&Request::Siblings(Key::new("a").unwrap()));
        worker.record_operation(
            siblings,
            DeadlineClass::of(Duration::ZERO),
            &Err(ServerError::DiskFull),
            Duration::from_millis(1),
        );
        worker.wal_batch_records.record(5.0);
        worker.wal_sync_seconds.record(Duration::from_micros(100));
        worker.peer("node-b").requests_not_sent.increment(2);
        metrics.worker(CoreId(4)).peer("node-b").requests_not_sent.increment(1);

        let text = metrics.render(1_500);

        let has = |line: &str| assert!(text.contains(line), "{line} is missing in\n{text}");
        has(r#"sloop_operations_total{kind="siblings",outcome="error"} 1"#);
        has(r#"sloop_operations_total{core="3",kind="put",outcome="ok"} 0"#);
        has(r#"sloop_wal_batch_records_bucket{le="8"} 1"#);
        has(r#"sloop_wal_sync_duration_seconds_bucket{le="0.00016"} 1"#);
        has(r#"sloop_peer_requests_dropped_total{peer="node-b"} 3"#);
        has(r#"sloop_gossip_packets_total{outcome="accepted"} 0"#);
        has("sloop_uptime_seconds 1.5");
        has(concat!("version=\"", env!("CARGO_PKG_VERSION"), "\""));
        has("commit=\"test\"");
        for name in ["cpu_seconds_total", "resident_memory_bytes", "open_fds", "max_fds", "start_time_seconds"] {
            has(&format!("\nprocess_{name} "));
        }
        for sample in text.lines().filter(|line| line.starts_with("# TYPE")) {
            let name = sample.split(' ').nth(2).unwrap();
            has(&format!("# HELP {name} "));
        }
    }

    #[test]
    fn node_with_64_cores_and_63_peers_exports_at_most_3000_series() {
        let metrics = Metrics::new("test");
        let peers: Vec<String> = (1..64).map(|node| format!("n{node}")).collect();
        for mut worker in (0..64).map(|core| metrics.worker(CoreId(core))) {
            for peer in &peers {
                worker.peer(peer);
            }
            for command in CommandId::all() {
                worker.redis.record_command(command);
            }
            for command in redis_commands().chain(CommandId::all().map(CommandId::name)) {
                worker.redis.record_rejection(command, &Error::unsupported("a limit"));
            }
            worker.token_requests("shop").increment(1);
            worker.lag.publish(Instant(0), || vec![lag("eu", None), lag("us", None)]);
        }
        for peer in &peers {
            metrics.set_clock_offset(peer, 0);
            metrics.set_rtt(peer, Duration::ZERO);
        }
        let text = metrics.render(0);
        let series = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).count();
        let findings = 4 * peers.len();
        assert!(series + findings <= 3_000, "{series} series leave no room for {findings} findings");
    }

    #[test]
    fn values_of_the_cores_are_combined() {
        let metrics = Metrics::new("test");
        for (core, amount, repair_left) in [(0, 2, Some(Duration::ZERO)), (1, 3, None)] {
            let worker = metrics.worker(CoreId(core));
            let stats = Stats {
                hints_pending: amount,
                hints_stored: amount,
                leaves_differing: amount,
                members_cleaning_up: amount,
                collection_lag_seconds: amount,
                dedup_window: Duration::from_secs(amount),
                ..Stats::default()
            };
            worker.shard.publish(Instant(0), &PartitionSummary::default(), &stats, repair_left);
            worker.flush_seconds.record(Duration::from_secs(amount));
            worker.stalls.increment(amount);
            worker.peer("n1").set_health((Health::Slow, Duration::ZERO));
            // The second registration finds the first.
            worker.peer("n1").links.set(1);
            worker.peer("n1").links.set(1);
        }
        let text = metrics.render(0);
        for line in [
            "sloop_hints 5",
            "sloop_hints_stored_total 5",
            "sloop_members_cleaning_up 3",
            "sloop_tombstone_collection_lag_seconds 3",
            "sloop_dedup_window_seconds 2",
            "sloop_repair_left_seconds NaN",
            r#"sloop_flush_duration_seconds_bucket{le="2.62144"} 1"#,
            "sloop_flush_duration_seconds_count 2",
            "sloop_flush_duration_seconds_sum 5",
            r#"sloop_core_stalls_total{core="1"} 3"#,
            r#"sloop_peer_health{peer="n1"} 1"#,
            r#"sloop_peer_connections{peer="n1"} 2"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
    }

    #[tokio::test]
    async fn data_disk_is_measured_immediately() {
        let metrics = Metrics::new("test");
        let dir = tempfile::tempdir().unwrap();
        // An empty tmpfs has no used blocks.
        std::fs::write(dir.path().join("data"), "x").unwrap();
        let watching = metrics.watch_disk(dir.path().to_owned(), Arc::default());
        let value = |name: &str| sloop_admin_api::metrics::Metrics::new(metrics.render(0)).get(name).unwrap();
        let measured = async {
            while value("sloop_data_disk_size_bytes") == 0.0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = watching => unreachable!("it never returns"),
            measured = tokio::time::timeout(Duration::from_secs(10), measured) => measured.unwrap(),
        }
        assert!((0.0..value("sloop_data_disk_size_bytes")).contains(&value("sloop_data_disk_free_bytes")));
    }

    #[tokio::test]
    async fn lsm_statistics_are_exported() {
        let metrics = Metrics::new("test");
        let stats = LsmStats {
            level_0_tables: 1,
            debt_bytes: 2,
            bytes_on_disk: 3,
            flushed_bytes: 4,
            compacted_bytes: 5,
            stall_time: Duration::from_secs(6),
            write_pressure: 70,
            filter_bytes: 8,
            pinned_filter_bytes: 9,
        };
        let value = |name: &str| sloop_admin_api::metrics::Metrics::new(metrics.render(0)).get(name).unwrap();
        let exported = async {
            while value("sloop_lsm_disk_bytes") == 0.0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = metrics.watch_lsm(move || stats) => unreachable!("it never returns"),
            exported = tokio::time::timeout(Duration::from_secs(10), exported) => exported.unwrap(),
        }
        let names = [
            "sloop_lsm_level0_tables",
            "sloop_compaction_debt_bytes",
            "sloop_lsm_disk_bytes",
            "sloop_flush_written_bytes_total",
            "sloop_compaction_written_bytes_total",
            "sloop_flush_stall_seconds_total",
            "sloop_compaction_backpressure",
            "sloop_lsm_filter_bytes",
            "sloop_lsm_filter_memory_bytes",
        ];
        assert_eq!(names.map(value), [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 0.7, 8.0, 9.0]);
    }

    /// Returns the metric names that occur in a text.
    fn metric_names(text: &str) -> impl Iterator<Item = &str> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words.filter(|word| word.starts_with("sloop_") || word.starts_with("process_"))
    }

    fn lag(region: &str, seconds: Option<u64>) -> RegionLag {
        RegionLag { region: region.to_owned(), lag: seconds.map(Duration::from_secs) }
    }

    #[test]
    fn replication_lag_is_the_maximum_over_cores() {
        let metrics = Metrics::new("test");
        let mut workers = [0, 1].map(|core| metrics.worker(CoreId(core)));
        let has = |line: &str| assert!(metrics.render(0).contains(&format!("sloop_replication_lag_seconds{line}\n")));
        workers[0].lag.publish(Instant(0), || vec![lag("eu", Some(2)), lag("us", None)]);
        workers[1].lag.publish(Instant(0), || vec![lag("eu", Some(1)), lag("us", Some(1))]);
        has(r#"{region="eu"} 2"#);
        has(r#"{region="us"} +Inf"#);
        workers[0].lag.publish(Instant(500_000), || unreachable!("it was measured recently"));
        has(r#"{region="eu"} 2.5"#);
        for worker in &mut workers {
            worker.lag.publish(Instant(1_000_000), Vec::new);
        }
        has(r#"{region="us"} 0"#);
    }

    /// Renders every metric, including those that are registered on first use.
    fn render_all() -> String {
        let metrics = Metrics::new("test");
        let _peer = metrics.worker(CoreId(0)).peer("node-b");
        metrics.worker(CoreId(0)).token_requests("shop").increment(1);
        metrics.worker(CoreId(0)).lag.publish(Instant(0), || vec![lag("eu", None)]);
        metrics.set_clock_offset("node-b", 0);
        metrics.set_rtt("node-b", Duration::ZERO);
        metrics.set_certificate_expiry(0);
        let finding = r#"{"name": "", "severity": "info", "summary": "", "cause": "", "advice": "", "blocks": []}"#;
        metrics.record_health(&ClusterHealth::default(), &[serde_json::from_str(finding).unwrap()]);
        metrics.set_io_backend(IoBackend::Blocking);
        metrics.render(0)
    }

    #[test]
    fn dashboards_and_alerts_use_existing_metrics() {
        let texts = [
            include_str!("../../docs/monitoring/alerts.yml"),
            include_str!("../../docs/monitoring/grafana.json"),
            include_str!("dashboard/queries.js"),
        ];
        let exported = render_all();
        for name in texts.into_iter().flat_map(metric_names).chain(super::super::timeseries::dashboard_metrics()) {
            let base_name =
                ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name);
            assert!(exported.contains(&format!("# TYPE {base_name} ")), "there is no metric {name}");
        }
    }

    #[test]
    fn every_alert_is_documented_and_tested() {
        let alerts = include_str!("../../docs/monitoring/alerts.yml");
        let tests = include_str!("../../docs/monitoring/alerts.test.yml");
        for name in alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
            assert!(include_str!("../../docs/operating/monitoring.md").contains(&format!("| `{name}` |")), "{name}");
            assert!(tests.contains(&format!("alertname=\"{name}\"")), "no test makes {name} fire");
        }
        let healthy = tests.split("\n  - ").nth(1).expect("the first test is that of a healthy cluster");
        for name in metric_names(alerts) {
            assert!(healthy.contains(&format!("'{name}{{")), "the healthy cluster lacks {name}");
        }
    }

    #[test]
    fn every_metric_is_documented() {
        let documented = include_str!("../../docs/reference/metrics.md");
        for line in render_all().lines().filter(|line| line.starts_with("# TYPE")) {
            let name = line.split(' ').nth(2).unwrap();
            assert!(documented.contains(&format!("`{name}`")), "{name} is not in docs/reference/metrics.md");
        }
    }
}
