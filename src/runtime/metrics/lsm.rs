//! The metrics of the node's LSM trees. They cover all trees together, since a large node has hundreds.

use metrics::{Counter, Gauge};
use sloop_lsm::LsmStats;

use super::register::Registrar;

/// The exported form of [`LsmStats`].
pub struct LsmMetrics {
    level_0_tables: Gauge,
    debt_bytes: Gauge,
    backpressure: Gauge,
    disk_bytes: Gauge,
    filter_bytes: Gauge,
    filter_memory_bytes: Gauge,
    flushed_bytes: Counter,
    compacted_bytes: Counter,
    stall_seconds: Counter,
}

impl LsmMetrics {
    /// Registers the metrics. This must run under a local recorder.
    pub fn register(node: &Registrar) -> LsmMetrics {
        let gauge = |name, help| node.gauge(name, help);
        let counter = |name, help| node.counter(name, help);
        LsmMetrics {
            level_0_tables: gauge("sloop_lsm_level0_tables", "Highest number of level 0 tables in any LSM tree."),
            debt_bytes: gauge("sloop_compaction_debt_bytes", "Estimated size of the data that is due for compaction."),
            backpressure: gauge("sloop_compaction_backpressure", "How much compaction debt slows writes, from 0 to 1."),
            disk_bytes: gauge("sloop_lsm_disk_bytes", "Size of the LSM trees' tables and blob files."),
            filter_bytes: gauge("sloop_lsm_filter_bytes", "Size of all Bloom filters."),
            filter_memory_bytes: gauge("sloop_lsm_filter_memory_bytes", "Size of the Bloom filters kept in memory."),
            flushed_bytes: counter("sloop_flush_written_bytes_total", "Bytes of keys and values written by flushes."),
            compacted_bytes: counter("sloop_compaction_written_bytes_total", "Bytes written by compactions."),
            stall_seconds: counter("sloop_flush_stall_seconds_total", "Time that flushes have waited for compaction."),
        }
    }

    /// Updates the metrics.
    pub fn record(&self, stats: &LsmStats) {
        self.level_0_tables.set(stats.level_0_tables as f64);
        self.debt_bytes.set(stats.debt_bytes as f64);
        self.backpressure.set(f64::from(stats.write_pressure) / 100.0);
        self.disk_bytes.set(stats.bytes_on_disk as f64);
        self.filter_bytes.set(stats.filter_bytes as f64);
        self.filter_memory_bytes.set(stats.pinned_filter_bytes as f64);
        self.flushed_bytes.absolute(stats.flushed_bytes);
        self.compacted_bytes.absolute(stats.compacted_bytes);
        self.stall_seconds.absolute(stats.stall_time.as_secs());
    }
}
