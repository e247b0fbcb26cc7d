//! Selects the metrics that the dashboard shows, and sums them over all workers.

use std::collections::BTreeMap;

use metrics::Key;
use sloop_runtime::metrics::worker::{
    OPERATION_SECONDS, OPERATIONS, PEER_RECEIVED_BYTES, PEER_REQUESTS, PEER_SENT_BYTES,
};

use crate::histogram::BUCKETS;
use crate::recorder::Recorder;

/// The kinds of operations that count as writes.
const WRITES: &[&str] = &["put", "delete", "edit"];

/// Counters, which the dashboard shows as rates.
pub(super) const COUNTERS: [SeriesSelector; 17] = [
    by_label("reads", OPERATIONS, "kind", &["get"]),
    by_label("writes", OPERATIONS, "kind", WRITES),
    by_label("ok", OPERATIONS, "outcome", &["ok"]),
    by_label("quorum", OPERATIONS, "outcome", &["quorum"]),
    by_label("overloaded", OPERATIONS, "outcome", &["overloaded"]),
    by_label("error", OPERATIONS, "outcome", &["error"]),
    by_label("rejected", OPERATIONS, "outcome", &["rejected"]),
    by_label("inTime", "sloop_deadlines_total", "outcome", &["met"]),
    by_label("degraded", "sloop_deadlines_total", "outcome", &["degraded"]),
    by_label("missed", "sloop_deadlines_total", "outcome", &["missed"]),
    by_label("hedgesOfUnresponsive", "sloop_hedges_total", "cause", &["unresponsive"]),
    by_label("hedgesOfSlow", "sloop_hedges_total", "cause", &["slow"]),
    all("readsDegraded", "sloop_reads_degraded_total"),
    all("flushFailures", "sloop_flush_failures_total"),
    all("flushStalls", "sloop_flush_stall_seconds_total"),
    all("flushedBytes", "sloop_flush_written_bytes_total"),
    all("compactedBytes", "sloop_compaction_written_bytes_total"),
];

/// Histograms of durations.
pub(super) const HISTOGRAMS: [SeriesSelector; 4] = [
    by_label("read", OPERATION_SECONDS, "kind", &["get"]),
    by_label("write", OPERATION_SECONDS, "kind", WRITES),
    all("staleness", "sloop_read_staleness_seconds"),
    all("writeDelay", "sloop_write_delay_seconds"),
];

/// Gauges, of which the dashboard shows the latest value.
pub(super) const GAUGES: [SeriesSelector; 3] = [
    all("diskSize", "sloop_data_disk_size_bytes"),
    all("compactionDebt", "sloop_compaction_debt_bytes"),
    all("backpressure", "sloop_compaction_backpressure"),
];

/// Counters that are summed per peer and kind of traffic.
const TRAFFIC: [&str; 3] = [PEER_REQUESTS, PEER_SENT_BYTES, PEER_RECEIVED_BYTES];

/// The cumulative values of the selected metrics at one time. Metrics without any series are absent.
#[derive(Clone, Debug, Default)]
pub(super) struct Reading {
    pub(super) counters: BTreeMap<&'static str, u64>,
    /// The bucket counts of each histogram.
    pub(super) histograms: BTreeMap<&'static str, Vec<u64>>,
    pub(super) gauges: BTreeMap<&'static str, f64>,
    /// The values of [`TRAFFIC`], by peer and kind of traffic.
    pub(super) traffic: BTreeMap<(String, String), [u64; TRAFFIC.len()]>,
}

impl Reading {
    pub(super) fn take(recorder: &Recorder) -> Reading {
        let mut reading = Reading::default();
        for (key, counter) in &recorder.counters.series() {
            for selector in COUNTERS.iter().filter(|selector| selector.matches(key)) {
                *reading.counters.entry(selector.name).or_default() += counter.count();
            }
            if let Some(i) = TRAFFIC.iter().position(|metric| *metric == key.name()) {
                let peer_and_kind = (label_value(key, "peer").to_owned(), label_value(key, "kind").to_owned());
                reading.traffic.entry(peer_and_kind).or_default()[i] += counter.count();
            }
        }
        for (key, histogram) in &recorder.histograms.series() {
            for selector in HISTOGRAMS.iter().filter(|selector| selector.matches(key)) {
                let totals = reading.histograms.entry(selector.name).or_insert_with(|| vec![0; BUCKETS]);
                histogram.merged(key).add_to(totals);
            }
        }
        for (key, gauge) in &recorder.gauges.series() {
            for selector in GAUGES.iter().filter(|selector| selector.matches(key)) {
                *reading.gauges.entry(selector.name).or_default() += gauge.value(key);
            }
        }
        reading
    }
}

/// Selects the series of a metric that are summed into one number of the dashboard.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeriesSelector {
    /// The name under which the sum appears in the JSON response.
    name: &'static str,
    pub(super) metric: &'static str,
    /// A label and its accepted values; `None` selects all series.
    label: Option<(&'static str, &'static [&'static str])>,
}

impl SeriesSelector {
    fn matches(&self, key: &Key) -> bool {
        self.metric == key.name() && self.label.is_none_or(|(label, values)| values.contains(&label_value(key, label)))
    }
}

const fn by_label(
    name: &'static str,
    metric: &'static str,
    label: &'static str,
    values: &'static [&'static str],
) -> SeriesSelector {
    SeriesSelector { name, metric, label: Some((label, values)) }
}

const fn all(name: &'static str, metric: &'static str) -> SeriesSelector {
    SeriesSelector { name, metric, label: None }
}

/// Returns the value of a label. As in Prometheus, a missing label is empty.
fn label_value<'a>(key: &'a Key, name: &str) -> &'a str {
    key.labels().find(|label| label.key() == name).map_or("", |label| label.value())
}
