//! Stores all metrics of a node, and renders them with `metrics-exporter-prometheus`.
//!
//! The exporter's own recorder is not used, because the dashboard needs numbers rather than text, and because its
//! histograms buffer every sample until another thread drains them.
#![expect(clippy::disallowed_types, reason = "locks are taken to register and read metrics, never to update them")]

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use metrics::{Counter, Gauge, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{write_help_line, write_metric_line, write_type_line};
use sloop_runtime::metrics::export::{CORE, combine_gauges, is_per_core};
use sloop_runtime::metrics::worker::{RECORDS_BUCKETS, RECORDS_HISTOGRAMS, SECONDS_BUCKETS};

use crate::histogram::Histogram;

const NO_EXTRA_LABEL: Option<(&str, &str)> = None;

/// The metrics backend of a node.
#[derive(Default)]
pub struct Recorder {
    pub(crate) counters: Registry<AtomicU64>,
    pub(crate) gauges: Registry<AtomicU64>,
    pub(crate) histograms: Registry<Histogram>,
    /// Help texts by metric name.
    help: Mutex<BTreeMap<String, SharedString>>,
}

impl Recorder {
    /// Renders all metrics, sorted by name and labels. No lock is held while formatting, so workers can register new
    /// series meanwhile.
    pub(crate) fn render(&self) -> String {
        let mut families = BTreeMap::<(String, &str), Vec<String>>::new();
        let mut add = |key: &Key, kind, text| families.entry((key.name().to_owned(), kind)).or_default().push(text);
        for (key, counter) in self.counters.series() {
            add(&key, "counter", sample_line(&key, counter.count()));
        }
        for (key, gauge) in self.gauges.series() {
            let value = gauge.value(&key);
            let value: &dyn Display = if value == f64::INFINITY { &"+Inf" } else { &value };
            add(&key, "gauge", sample_line(&key, value));
        }
        for (key, histogram) in self.histograms.series() {
            add(&key, "histogram", histogram_lines(&key, &histogram.merged(&key)));
        }
        let help = lock(&self.help).clone();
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

    fn describe(&self, name: &KeyName, help: SharedString) {
        lock(&self.help).entry(name.as_str().to_owned()).or_insert(help);
    }
}

/// Returns the name and labels of the series that a registered metric is a part of.
fn exported_key(key: &Key) -> Key {
    if is_per_core(key) {
        return key.clone();
    }
    let (name, mut labels) = key.clone().into_parts();
    labels.retain(|label| label.key() != CORE);
    Key::from_parts(name, labels)
}

fn empty_histogram(key: &Key) -> Histogram {
    Histogram::new(if RECORDS_HISTOGRAMS.contains(&key.name()) { &RECORDS_BUCKETS } else { &SECONDS_BUCKETS })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic aborts the process")
}

/// The series of one type, by the name and labels with which they are exported.
pub(crate) struct Registry<T>(Mutex<BTreeMap<Key, Arc<Series<T>>>>);

impl<T> Default for Registry<T> {
    fn default() -> Registry<T> {
        Registry(Mutex::default())
    }
}

impl<T> Registry<T> {
    /// Returns the part of a series that belongs to the core in `key`, and creates it if necessary.
    fn register(&self, key: &Key, create: impl FnOnce() -> T) -> Arc<T> {
        let core = key.labels().find(|label| label.key() == CORE).and_then(|label| label.value().parse().ok());
        let exported = exported_key(key);
        let empty = || Arc::new(Series { parts: Mutex::default() });
        let series = Arc::clone(lock(&self.0).entry(exported).or_insert_with(empty));
        Arc::clone(lock(&series.parts).entry(core).or_insert_with(|| Arc::new(create())))
    }

    /// Returns all series.
    pub(crate) fn series(&self) -> Vec<(Key, Arc<Series<T>>)> {
        lock(&self.0).iter().map(|(key, series)| (key.clone(), Arc::clone(series))).collect()
    }
}

/// One exported series. Each core updates the atomics of its own part, and the parts are combined when it is read.
pub(crate) struct Series<T> {
    /// The parts by their `core` label, which a metric of the whole node lacks.
    parts: Mutex<BTreeMap<Option<u16>, Arc<T>>>,
}

impl Series<AtomicU64> {
    /// Returns the value of a counter.
    pub(crate) fn count(&self) -> u64 {
        lock(&self.parts).values().map(|part| part.load(Relaxed)).sum()
    }

    /// Returns the value of the gauge `key`.
    pub(crate) fn value(&self, key: &Key) -> f64 {
        let parts = lock(&self.parts);
        let values = parts.values().map(|part| f64::from_bits(part.load(Relaxed)));
        values.reduce(|a, b| combine_gauges(key.name(), a, b)).unwrap_or(0.0)
    }
}

impl Series<Histogram> {
    /// Returns the samples that all cores have recorded in the histogram `key`.
    pub(crate) fn merged(&self, key: &Key) -> Histogram {
        let mut merged = empty_histogram(key);
        for part in lock(&self.parts).values() {
            merged.merge(part);
        }
        merged
    }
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
        Counter::from_arc(self.counters.register(key, AtomicU64::default))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.gauges.register(key, AtomicU64::default))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> metrics::Histogram {
        metrics::Histogram::from_arc(self.histograms.register(key, || empty_histogram(key)))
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
            counter!(description: "A\ncounter.", "a_total", "kind" => "0").increment(7);
            gauge!(description: "A gauge.", "b").set(1.5);
            let seconds = histogram!(description: "Time.", "c_seconds", "kind" => "0", "peer" => "a\"b");
            for sample in [0.0, 0.000_02, 0.000_021, 0.5, 0.5, 60.0] {
                seconds.record(sample);
            }
        };
        let exporter = PrometheusBuilder::new().set_buckets(&SECONDS_BUCKETS).unwrap().build_recorder();
        let recorder = Recorder::default();
        with_local_recorder(&exporter, record);
        with_local_recorder(&recorder, record);
        assert_eq!(recorder.render(), exporter.handle().render());
    }
}
