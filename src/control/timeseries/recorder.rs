//! Receives all metrics. The Prometheus exporter can only return text, so the metrics that the dashboard shows are
//! counted here as well. The dashboard leaves out a metric that this version of sloop does not have.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, CounterFn, Gauge, GaugeFn, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use metrics_util::registry::{Registry, Storage};
use sloop_runtime::metrics::worker::{
    OPERATION_SECONDS, OPERATIONS, PEER_RECEIVED_BYTES, PEER_REQUESTS, PEER_SENT_BYTES,
};

use super::buckets::{BUCKETS, Histogram};
use crate::histograms::{Buckets, Histograms};

pub struct Recorder {
    exporter: PrometheusRecorder,
    histograms: Histograms,
    shown: Registry<Key, Plain>,
}

/// The counts since the start, summed over all cores. Metrics that no core has are missing.
#[derive(Clone, Debug, Default)]
pub(super) struct Reading {
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) times: BTreeMap<&'static str, Vec<u64>>,
    pub(super) levels: BTreeMap<&'static str, f64>,
    /// By the peer and the kind of traffic.
    pub(super) flows: BTreeMap<(String, String), [u64; FLOWS.len()]>,
}

impl Recorder {
    pub(crate) fn new() -> Recorder {
        let exporter = PrometheusBuilder::new().build_recorder();
        Recorder { exporter, histograms: Histograms::default(), shown: Registry::new(Plain) }
    }

    /// Returns the text for Prometheus.
    pub(crate) fn render(&self) -> String {
        self.exporter.handle().render() + &self.histograms.to_string()
    }

    /// Reads the metrics of the dashboard.
    pub(super) fn read(&self) -> Reading {
        let mut reading = Reading::default();
        self.shown.visit_counters(|key, counter| {
            let count = counter.load(Ordering::Relaxed);
            for row in COUNTS.iter().filter(|row| row.takes(key)) {
                *reading.counts.entry(row.name).or_default() += count;
            }
            if let Some(at) = FLOWS.iter().position(|metric| *metric == key.name()) {
                reading.flows.entry(peer_and_kind(key)).or_default()[at] += count;
            }
        });
        self.shown.visit_histograms(|key, histogram| {
            for row in TIMES.iter().filter(|row| row.takes(key)) {
                histogram.add_to(reading.times.entry(row.name).or_insert_with(|| vec![0; BUCKETS]));
            }
        });
        self.shown.visit_gauges(|key, gauge| {
            for row in LEVELS.iter().filter(|row| row.takes(key)) {
                *reading.levels.entry(row.name).or_default() += f64::from_bits(gauge.load(Ordering::Relaxed));
            }
        });
        reading
    }
}

/// The peer and the kind of traffic of a counter.
fn peer_and_kind(key: &Key) -> (String, String) {
    let label = |name: &str| key.labels().find(|label| label.key() == name).map_or("", |label| label.value());
    (label("peer").to_owned(), label("kind").to_owned())
}

fn is_shown(key: &Key, rows: &[Shown]) -> bool {
    rows.iter().any(|row| row.metric == key.name())
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.exporter.describe_counter(key, unit, description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.exporter.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, _: Option<Unit>, description: SharedString) {
        self.histograms.describe(key.as_str(), &description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let exported = self.exporter.register_counter(key, metadata);
        if !is_shown(key, &COUNTS) && !FLOWS.contains(&key.name()) {
            return exported;
        }
        Counter::from_arc(Arc::new(Both(exported, self.shown.get_or_create_counter(key, Arc::clone))))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        let exported = self.exporter.register_gauge(key, metadata);
        if !is_shown(key, &LEVELS) {
            return exported;
        }
        Gauge::from_arc(Arc::new(Both(exported, self.shown.get_or_create_gauge(key, Arc::clone))))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> metrics::Histogram {
        let exported = self.histograms.register(key);
        if !is_shown(key, &TIMES) {
            return metrics::Histogram::from_arc(exported);
        }
        metrics::Histogram::from_arc(Arc::new(Both(exported, self.shown.get_or_create_histogram(key, Arc::clone))))
    }
}

/// One metric in two forms: for Prometheus, and for the dashboard.
struct Both<E, S>(E, Arc<S>);

impl CounterFn for Both<Counter, AtomicU64> {
    fn increment(&self, value: u64) {
        self.0.increment(value);
        CounterFn::increment(&*self.1, value);
    }

    fn absolute(&self, value: u64) {
        self.0.absolute(value);
        CounterFn::absolute(&*self.1, value);
    }
}

impl GaugeFn for Both<Gauge, AtomicU64> {
    fn increment(&self, value: f64) {
        self.0.increment(value);
        GaugeFn::increment(&*self.1, value);
    }

    fn decrement(&self, value: f64) {
        self.0.decrement(value);
        GaugeFn::decrement(&*self.1, value);
    }

    fn set(&self, value: f64) {
        self.0.set(value);
        GaugeFn::set(&*self.1, value);
    }
}

impl HistogramFn for Both<Arc<Buckets>, Histogram> {
    fn record(&self, value: f64) {
        self.0.record(value);
        self.1.record(value);
    }
}

/// Plain atomic numbers.
struct Plain;

impl Storage<Key> for Plain {
    type Counter = Arc<AtomicU64>;
    type Gauge = Arc<AtomicU64>;
    type Histogram = Arc<Histogram>;

    fn counter(&self, _: &Key) -> Arc<AtomicU64> {
        Arc::default()
    }

    fn gauge(&self, _: &Key) -> Arc<AtomicU64> {
        Arc::default()
    }

    fn histogram(&self, _: &Key) -> Arc<Histogram> {
        Arc::default()
    }
}

/// A number of the dashboard: the sum of a metric over all series with one of these label values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shown {
    name: &'static str,
    pub(super) metric: &'static str,
    /// The label and its values; `None` includes all series.
    label: Option<(&'static str, &'static [&'static str])>,
}

impl Shown {
    /// Whether the number includes a series.
    fn takes(&self, key: &Key) -> bool {
        let has = |(name, values): (&str, &[&str])| {
            key.labels().any(|label| label.key() == name && values.contains(&label.value()))
        };
        self.metric == key.name() && self.label.is_none_or(has)
    }
}

const fn of(name: &'static str, metric: &'static str, label: &'static str, values: &'static [&'static str]) -> Shown {
    Shown { name, metric, label: Some((label, values)) }
}

const fn all(name: &'static str, metric: &'static str) -> Shown {
    Shown { name, metric, label: None }
}

/// Counters, shown as rates.
pub(super) const COUNTS: [Shown; 13] = [
    of("reads", OPERATIONS, "kind", &["get"]),
    of("writes", OPERATIONS, "kind", &["put", "delete"]),
    of("ok", OPERATIONS, "outcome", &["ok"]),
    of("quorum", OPERATIONS, "outcome", &["quorum"]),
    of("overloaded", OPERATIONS, "outcome", &["overloaded"]),
    of("error", OPERATIONS, "outcome", &["error"]),
    of("refused", OPERATIONS, "outcome", &["refused"]),
    of("inTime", "sloop_deadlines_total", "outcome", &["met"]),
    of("reduced", "sloop_deadlines_total", "outcome", &["reduced"]),
    of("missed", "sloop_deadlines_total", "outcome", &["missed"]),
    of("hedgesOfSilent", "sloop_hedges_total", "cause", &["silent"]),
    of("hedgesOfSlow", "sloop_hedges_total", "cause", &["slow"]),
    all("readsReduced", "sloop_reads_reduced_total"),
];

/// Histograms of seconds.
pub(super) const TIMES: [Shown; 3] = [
    of("read", OPERATION_SECONDS, "kind", &["get"]),
    of("write", OPERATION_SECONDS, "kind", &["put", "delete"]),
    all("staleness", "sloop_read_staleness_seconds"),
];

/// Gauges, shown with their last value.
pub(super) const LEVELS: [Shown; 3] = [
    all("diskFree", "sloop_data_disk_free_bytes"),
    all("diskSize", "sloop_data_disk_size_bytes"),
    all("damaged", "sloop_store_damaged"),
];

/// Counters by peer and kind of traffic.
const FLOWS: [&str; 3] = [PEER_REQUESTS, PEER_SENT_BYTES, PEER_RECEIVED_BYTES];
