//! Counters and latency histograms of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::samples::Samples;
use super::workload::OpKind;

/// The largest latency that a histogram can record. Larger ones are clamped.
const MAX_LATENCY: Duration = Duration::from_secs(600);

/// The smallest latency that a histogram can distinguish from zero.
const LATENCY_RESOLUTION: Duration = Duration::from_nanos(64);

/// The statistics of one thread, or of a whole run.
#[derive(Clone, Debug)]
pub struct RunStats {
    /// Latencies of successful operations in nanoseconds, with three significant digits, indexed by [`OpKind`].
    latencies: [Histogram<u64>; OpKind::ALL.len()],
    /// Reads that found a value.
    pub hits: u64,
    /// Reads that found no value.
    pub misses: u64,
    /// Failed operations and lost connections.
    pub errors: ErrorCounts,
    /// Operations that were due but never started, because the server could not keep up with the rate.
    pub unstarted: u64,
    /// Time from the end of the warm-up to the last response.
    pub elapsed: Duration,
    /// Samples of individual operations, if [`LoadConfig::samples`](crate::driver::LoadConfig::samples) is not 0.
    pub samples: Samples,
}

/// Error counts by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErrorCounts {
    kinds: BTreeMap<&'static str, ErrorSummary>,
}

/// The errors of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorSummary {
    /// Number of errors.
    pub count: u64,
    /// Message of the first error.
    pub first_message: String,
}

/// The median and range of a value over repeated runs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Spread {
    /// The median, which for an even count is the mean of the two middle values.
    pub median: f64,
    /// The minimum.
    pub min: f64,
    /// The maximum.
    pub max: f64,
}

impl Spread {
    /// Returns the spread of some values, or `None` if there are none.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let last = values.len().checked_sub(1)?;
        let median = f64::midpoint(values[last / 2], values[last.div_ceil(2)]);
        Some(Spread { median, min: values[0], max: values[last] })
    }
}

impl Default for RunStats {
    fn default() -> RunStats {
        let nanos = |time: Duration| time.as_nanos() as u64;
        let histogram = || Histogram::new_with_bounds(nanos(LATENCY_RESOLUTION), nanos(MAX_LATENCY), 3);
        let latencies = std::array::from_fn(|_| histogram().expect("the bounds are valid"));
        RunStats {
            latencies,
            hits: 0,
            misses: 0,
            errors: ErrorCounts::default(),
            unstarted: 0,
            elapsed: Duration::ZERO,
            samples: Samples::with_capacity(0),
        }
    }
}

impl RunStats {
    /// Counts a successful operation.
    pub fn record_success(&mut self, kind: OpKind, latency: Duration) {
        self.latencies[kind as usize].saturating_record(latency.as_nanos() as u64);
    }

    /// Returns the latency histogram of one kind of operation, in nanoseconds.
    pub fn latencies(&self, kind: OpKind) -> &Histogram<u64> {
        &self.latencies[kind as usize]
    }

    /// Returns a latency quantile (from 0 to 1) over all kinds of operation, in microseconds.
    pub fn quantile_us(&self, quantile: f64) -> f64 {
        let mut all = self.latencies[0].clone();
        for histogram in &self.latencies[1..] {
            all.add(histogram).expect("all histograms have the same bounds");
        }
        all.value_at_quantile(quantile) as f64 / 1_000.0
    }

    /// Returns the number of successful operations.
    pub fn operations(&self) -> u64 {
        self.latencies.iter().map(Histogram::len).sum()
    }

    /// Checks that a preload wrote all of its `keys`.
    ///
    /// # Errors
    /// Returns a message with the number of keys that were written and the first error.
    pub fn check_preload(&self, keys: u64) -> Result<(), String> {
        let written = self.operations();
        if written == keys {
            return Ok(());
        }
        let reason =
            self.errors.kinds().next().map_or("the server does not respond", |(_, errors)| &errors.first_message);
        Err(format!("only {written} of {keys} keys were written: {reason}"))
    }

    /// Merges the statistics of another thread of the same run.
    pub fn merge(&mut self, other: &RunStats) {
        for (latencies, more) in self.latencies.iter_mut().zip(&other.latencies) {
            latencies.add(more).expect("all histograms have the same bounds");
        }
        self.hits += other.hits;
        self.misses += other.misses;
        self.unstarted += other.unstarted;
        self.elapsed = self.elapsed.max(other.elapsed);
        self.errors.merge(&other.errors);
        self.samples.merge(&other.samples);
    }
}

impl ErrorCounts {
    /// Adds `count` errors of one kind. Only the first message of each kind is stored.
    pub fn add(&mut self, kind: &'static str, count: u64, message: &str) {
        let summary =
            self.kinds.entry(kind).or_insert_with(|| ErrorSummary { count: 0, first_message: message.to_owned() });
        summary.count += count;
    }

    /// Returns the total number of errors.
    pub fn count(&self) -> u64 {
        self.kinds.values().map(|summary| summary.count).sum()
    }

    /// Returns the errors of each kind, sorted by kind.
    pub fn kinds(&self) -> impl Iterator<Item = (&'static str, &ErrorSummary)> {
        self.kinds.iter().map(|(kind, summary)| (*kind, summary))
    }

    fn merge(&mut self, other: &ErrorCounts) {
        for (kind, summary) in other.kinds() {
            self.add(kind, summary.count, &summary.first_message);
        }
    }
}
