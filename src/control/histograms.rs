//! The histograms that Prometheus reads. Each histogram counts a sample in its bucket at once.
//!
//! The exporter's own histograms keep every sample until another thread sorts it into a bucket. Keeping samples takes
//! longer, and costs memory.
#![expect(clippy::disallowed_types, reason = "the lock is taken to create and to show histograms, never to count")]

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use metrics::{GaugeFn, HistogramFn, Key};
use metrics_exporter_prometheus::formatting::{sanitize_description, sanitize_label_value};
use sloop_runtime::metrics::worker::{RECORDS_BUCKETS, RECORDS_HISTOGRAMS, SECONDS_BUCKETS};

/// All histograms of a node, by name. `Display` writes the text for Prometheus.
#[derive(Debug, Default)]
pub(super) struct Histograms(Mutex<BTreeMap<String, Family>>);

/// The histograms of one name.
#[derive(Clone, Debug, Default)]
struct Family {
    help: String,
    /// The histograms, by their labels in the syntax of Prometheus.
    series: BTreeMap<String, Arc<Buckets>>,
}

/// The counts and the sum of one histogram.
#[derive(Debug)]
pub(super) struct Buckets {
    /// The highest value of each bucket but the last one, in ascending order.
    bounds: &'static [f64],
    counts: Box<[AtomicU64]>,
    /// The bits of the sum of all samples.
    sum: AtomicU64,
}

impl Histograms {
    pub(super) fn describe(&self, name: &str, help: &str) {
        self.families().entry(name.to_owned()).or_default().help = sanitize_description(help);
    }

    /// Creates the histogram of this name and these labels, or returns the existing one.
    pub(super) fn register(&self, key: &Key) -> Arc<Buckets> {
        let labels = key.labels().map(|label| format!("{}=\"{}\"", label.key(), sanitize_label_value(label.value())));
        let labels = labels.collect::<Vec<_>>().join(",");
        let bounds = if RECORDS_HISTOGRAMS.contains(&key.name()) { &RECORDS_BUCKETS[..] } else { &SECONDS_BUCKETS };
        let new = || {
            let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
            Arc::new(Buckets { bounds, counts, sum: AtomicU64::new(0) })
        };
        Arc::clone(self.families().entry(key.name().to_owned()).or_default().series.entry(labels).or_insert_with(new))
    }

    fn families(&self) -> MutexGuard<'_, BTreeMap<String, Family>> {
        self.0.lock().expect("a panic ends the process")
    }
}

impl fmt::Display for Histograms {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A copy: a core that creates a histogram must not wait for the text.
        let families = self.families().clone();
        for (name, Family { help, series }) in &families {
            writeln!(out, "# HELP {name} {help}\n# TYPE {name} histogram")?;
            series.iter().try_for_each(|(labels, buckets)| buckets.show(out, name, labels))?;
            writeln!(out)?;
        }
        Ok(())
    }
}

impl Buckets {
    fn show(&self, out: &mut impl Write, name: &str, labels: &str) -> fmt::Result {
        let comma = if labels.is_empty() { "" } else { "," };
        let bounds = self.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let mut samples = 0;
        for (bound, count) in bounds.zip(&self.counts) {
            samples += count.load(Relaxed);
            writeln!(out, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {samples}")?;
        }
        writeln!(out, "{name}_sum{{{labels}}} {}", f64::from_bits(self.sum.load(Relaxed)))?;
        writeln!(out, "{name}_count{{{labels}}} {samples}")
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.counts[self.bounds.partition_point(|bound| *bound < value)].fetch_add(1, Relaxed);
        GaugeFn::increment(&self.sum, value);
    }
}

#[cfg(test)]
mod tests {
    use metrics::{Label, Recorder};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn the_text_of_a_histogram_is_that_of_the_exporter() {
        let exporter = PrometheusBuilder::new().set_buckets(&SECONDS_BUCKETS).unwrap().build_recorder();
        let histograms = Histograms::default();
        let key = Key::from_parts("seconds", vec![Label::new("core", "0"), Label::new("peer", "a\"b")]);
        exporter.describe_histogram("seconds".into(), None, "Time.".into());
        histograms.describe("seconds", "Time.");
        let metadata = metrics::Metadata::new("", metrics::Level::INFO, None);
        for sample in [0.0, 0.000_02, 0.000_021, 0.5, 0.5, 60.0] {
            exporter.register_histogram(&key, &metadata).record(sample);
            histograms.register(&key).record(sample);
        }
        assert_eq!(histograms.to_string(), exporter.handle().render());
    }
}
