//! Stores all metrics of a node, and renders them with `metrics-exporter-prometheus`.
//!
//! The exporter's own recorder is not used, because the dashboard needs numbers rather than text, and because its
//! histograms buffer every sample until another thread drains them.
#![expect(clippy::disallowed_types, reason = "the lock is taken to describe and render metrics, never to update them")]

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use metrics::{Counter, Gauge, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{write_help_line, write_metric_line, write_type_line};
use metrics_util::registry::{Registry, Storage};
use sloop_runtime::metrics::worker::{MAX_GAUGES, RECORDS_BUCKETS, RECORDS_HISTOGRAMS, SECONDS_BUCKETS};

use crate::histogram::Histogram;

const NO_EXTRA_LABEL: Option<(&str, &str)> = None;

/// The metrics backend of a node.
pub struct Recorder {
    pub(crate) registry: Registry<Key, AtomicStorage>,
    /// Help texts by metric name.
    help: Mutex<BTreeMap<String, SharedString>>,
}

impl Recorder {
    pub(crate) fn new() -> Recorder {
        Recorder { registry: Registry::new(AtomicStorage), help: Mutex::default() }
    }

    /// Renders all metrics, sorted by name and labels. No lock is held while formatting, so workers can register new
    /// series meanwhile.
    pub(crate) fn render(&self) -> String {
        let mut families = BTreeMap::<(String, &str), Vec<String>>::new();
        let mut add = |key: &Key, kind, text| families.entry((key.name().to_owned(), kind)).or_default().push(text);
        for (key, count) in self.counters() {
            add(&key, "counter", sample_line(&key, count));
        }
        for (key, value) in self.gauges() {
            let value: &dyn Display = if value == f64::INFINITY { &"+Inf" } else { &value };
            add(&key, "gauge", sample_line(&key, value));
        }
        for (key, histogram) in self.registry.get_histogram_handles() {
            add(&key, "histogram", histogram_lines(&key, &histogram));
        }
        let help = self.help().clone();
        let mut text = String::new();
        for ((name, kind), mut series) in families {
            if let Some(help) = help.get(&name) {
                write_help_line(&mut text, &name, None, None, help);
            }
            write_type_line(&mut text, &name, None, None, kind);
            series.sort_unstable();
            text.extend(series);
            text.push('\n');
        }
        text
    }

    /// Returns the exported counters.
    fn counters(&self) -> BTreeMap<Key, u64> {
        let mut counters = BTreeMap::new();
        for (key, counter) in self.registry.get_counter_handles() {
            *counters.entry(exported_key(key)).or_default() += counter.load(Relaxed);
        }
        counters
    }

    /// Returns the exported gauges.
    fn gauges(&self) -> BTreeMap<Key, f64> {
        let mut gauges = BTreeMap::<Key, f64>::new();
        for (key, gauge) in self.registry.get_gauge_handles() {
            let value = f64::from_bits(gauge.load(Relaxed));
            let is_max = MAX_GAUGES.contains(&key.name());
            let total = gauges.entry(exported_key(key)).or_default();
            *total = if is_max { total.max(value) } else { *total + value };
        }
        gauges
    }

    fn describe(&self, name: &KeyName, help: SharedString) {
        self.help().entry(name.as_str().to_owned()).or_insert(help);
    }

    fn help(&self) -> MutexGuard<'_, BTreeMap<String, SharedString>> {
        self.help.lock().expect("a panic aborts the process")
    }
}

/// Drops the `core` label from a series about a peer, region or token, so that the cores do not multiply their number.
fn exported_key(key: Key) -> Key {
    if !key.labels().any(|label| matches!(label.key(), "peer" | "region" | "token")) {
        return key;
    }
    let (name, mut labels) = key.into_parts();
    labels.retain(|label| label.key() != "core");
    Key::from_parts(name, labels)
}

fn histogram_lines(key: &Key, histogram: &Histogram) -> String {
    let name = key.name();
    let labels = labels(key);
    let (buckets, count) = histogram.cumulative_counts();
    let mut text = String::new();
    for (bound, count) in buckets {
        write_metric_line(&mut text, name, Some("bucket"), &labels, Some(("le", bound)), count, None);
    }
    write_metric_line(&mut text, name, Some("bucket"), &labels, Some(("le", "+Inf")), count, None);
    write_metric_line(&mut text, name, Some("sum"), &labels, NO_EXTRA_LABEL, histogram.sum(), None);
    write_metric_line(&mut text, name, Some("count"), &labels, NO_EXTRA_LABEL, count, None);
    text
}

fn sample_line(key: &Key, value: impl Display) -> String {
    let mut text = String::new();
    write_metric_line(&mut text, key.name(), None, &labels(key), NO_EXTRA_LABEL, value, None);
    text
}

fn labels(key: &Key) -> LabelSet {
    LabelSet::from_key_and_global(key, &Default::default())
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, help);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, help);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.registry.get_or_create_counter(key, Arc::clone))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.registry.get_or_create_gauge(key, Arc::clone))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> metrics::Histogram {
        metrics::Histogram::from_arc(self.registry.get_or_create_histogram(key, Arc::clone))
    }
}

/// Backs each series with atomics, so that updates take no lock.
pub(crate) struct AtomicStorage;

impl Storage<Key> for AtomicStorage {
    type Counter = Arc<AtomicU64>;
    type Gauge = Arc<AtomicU64>;
    type Histogram = Arc<Histogram>;

    fn counter(&self, _: &Key) -> Arc<AtomicU64> {
        Arc::default()
    }

    fn gauge(&self, _: &Key) -> Arc<AtomicU64> {
        Arc::default()
    }

    fn histogram(&self, key: &Key) -> Arc<Histogram> {
        let bounds = if RECORDS_HISTOGRAMS.contains(&key.name()) { &RECORDS_BUCKETS[..] } else { &SECONDS_BUCKETS };
        Arc::new(Histogram::new(bounds))
    }
}

#[cfg(test)]
mod tests {
    use metrics::{counter, gauge, histogram, with_local_recorder};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn series_match_those_of_the_exporters_own_recorder() {
        let record = || {
            counter!(description: "A\ncounter.", "a_total", "core" => "0").increment(7);
            gauge!(description: "A gauge.", "b").set(1.5);
            let seconds = histogram!(description: "Time.", "c_seconds", "core" => "0", "peer" => "a\"b");
            for sample in [0.0, 0.000_02, 0.000_021, 0.5, 0.5, 60.0] {
                seconds.record(sample);
            }
        };
        let exporter = PrometheusBuilder::new().set_buckets(&SECONDS_BUCKETS).unwrap().build_recorder();
        let recorder = Recorder::new();
        with_local_recorder(&exporter, record);
        with_local_recorder(&recorder, record);
        assert_eq!(recorder.render(), exporter.handle().render());
    }
}
