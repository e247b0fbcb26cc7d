//! Counts and latencies of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use super::samples::Samples;
use super::workload::OpKind;

/// The longest latency of a histogram. A longer one counts as this one.
const MAX_LATENCY: Duration = Duration::from_secs(600);

/// The shortest latency that a histogram can distinguish from 0.
const LATENCY_RESOLUTION: Duration = Duration::from_nanos(64);

/// The results of one thread, or of all threads.
#[derive(Clone, Debug)]
pub struct RunStats {
    /// Latencies of successful operations in nanoseconds, with three significant digits, in the order of [`Kind::ALL`].
    latencies: [Histogram<u64>; OpKind::ALL.len()],
    /// Reads that found a value.
    pub hits: u64,
    /// Reads that found no value.
    pub misses: u64,
    /// Failed operations and lost connections.
    pub errors: ErrorCounts,
    /// Operations that were due, but did not begin before the end, because the server was slower than the rate.
    pub unstarted: u64,
    /// Time from the end of the warm-up to the last response.
    pub elapsed: Duration,
    /// Samples of single operations, if [`Plan::samples`](crate::driver::Plan::samples) is not 0.
    pub samples: Samples,
}

/// Errors by kind.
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

impl RunStats {
    /// An empty tally.
    pub fn new() -> RunStats {
        let nanos = |time: Duration| time.as_nanos() as u64;
        let histogram = || Histogram::new_with_bounds(nanos(LATENCY_RESOLUTION), nanos(MAX_LATENCY), 3);
        let latencies = std::array::from_fn(|_| histogram().expect("bounds that are in order"));
        RunStats {
            latencies,
            hits: 0,
            misses: 0,
            errors: ErrorCounts::default(),
            unstarted: 0,
            elapsed: Duration::ZERO,
            samples: Samples::default(),
        }
    }

    /// Counts a successful operation.
    pub fn record_success(&mut self, kind: OpKind, latency: Duration) {
        self.latencies[kind as usize].saturating_record(latency.as_nanos() as u64);
    }

    /// Latencies of one kind, in nanoseconds.
    pub fn latencies(&self, kind: OpKind) -> &Histogram<u64> {
        &self.latencies[kind as usize]
    }

    /// A quantile, from 0 to 1, of the latencies of all kinds together, in microseconds.
    pub fn quantile_us(&self, quantile: f64) -> f64 {
        let mut all = self.latencies[0].clone();
        self.latencies[1..].iter().for_each(|more| all.add(more).expect("the same bounds"));
        all.value_at_quantile(quantile) as f64 / 1_000.0
    }

    /// Number of successful operations.
    pub fn operations(&self) -> u64 {
        self.latencies.iter().map(Histogram::len).sum()
    }

    /// Adds the results of another thread of the same run.
    pub fn merge(&mut self, other: &RunStats) {
        for (latencies, more) in self.latencies.iter_mut().zip(&other.latencies) {
            latencies.add(more).expect("the same bounds");
        }
        self.hits += other.hits;
        self.misses += other.misses;
        self.unstarted += other.unstarted;
        self.elapsed = self.elapsed.max(other.elapsed);
        self.errors.merge(&other.errors);
        self.samples.merge(&other.samples);
    }
}

impl Default for RunStats {
    fn default() -> RunStats {
        RunStats::new()
    }
}

impl ErrorCounts {
    /// Counts `count` errors of a kind. Only the first message of each kind is kept.
    pub fn add(&mut self, kind: &'static str, count: u64, message: &str) {
        let failures =
            self.kinds.entry(kind).or_insert_with(|| ErrorSummary { count: 0, first_message: message.to_owned() });
        failures.count += count;
    }

    /// Number of all errors.
    pub fn count(&self) -> u64 {
        self.kinds.values().map(|failures| failures.count).sum()
    }

    /// All kinds, sorted by name.
    pub fn kinds(&self) -> impl Iterator<Item = (&'static str, &ErrorSummary)> {
        self.kinds.iter().map(|(kind, failures)| (*kind, failures))
    }

    fn merge(&mut self, other: &ErrorCounts) {
        for (kind, failures) in other.kinds() {
            self.add(kind, failures.count, &failures.first_message);
        }
    }
}
