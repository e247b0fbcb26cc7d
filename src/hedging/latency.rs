//! A decaying latency histogram for one node, from which the hedge delay is derived.
//!
//! It records the latency of individual replica responses. A percentile of end-to-end request latency would include
//! hedged requests, and so grow with each hedge (Scylla issue 3746).

use std::time::Duration;

use sloop_wire::timeouts::DEFAULT_HEDGE_DELAY;

/// Number of buckets: four per power of two, from 32 µs to 2 s.
const BUCKETS: usize = 64;

/// Base-2 logarithm of the first bucket's lower bound in microseconds.
const FIRST_OCTAVE: u32 = 5;

/// All counts are halved when their sum reaches this, so that old samples lose weight.
const MAX_SAMPLES: u32 = 1_024;

/// Number of samples between recomputations of the p99. The first ones each cause one.
const RECOMPUTE_INTERVAL: u32 = 32;

/// The latency histogram of one node.
#[derive(Clone, Debug)]
pub(crate) struct LatencyTracker {
    counts: [u16; BUCKETS],
    samples: u32,
    p99: Duration,
}

impl Default for LatencyTracker {
    fn default() -> LatencyTracker {
        LatencyTracker { counts: [0; BUCKETS], samples: 0, p99: DEFAULT_HEDGE_DELAY }
    }
}

impl LatencyTracker {
    /// Records the latency of one response, and returns whether that has changed the p99.
    pub(crate) fn on_response(&mut self, latency: Duration) -> bool {
        self.counts[bucket(latency)] += 1;
        self.samples += 1;
        if self.samples == MAX_SAMPLES {
            self.counts = self.counts.map(|count| count / 2);
            self.samples = self.counts.iter().map(|count| u32::from(*count)).sum();
        }
        let previous = self.p99;
        if self.samples < RECOMPUTE_INTERVAL || self.samples.is_multiple_of(RECOMPUTE_INTERVAL) {
            self.p99 = self.percentile_99();
        }
        self.p99 != previous
    }

    /// Returns the 99th percentile, or [`DEFAULT_HEDGE_DELAY`] before the first sample.
    pub(crate) fn p99(&self) -> Duration {
        self.p99
    }

    fn percentile_99(&self) -> Duration {
        // From ten samples on, rounding up leaves out a single outlier, such as the first read of a connection.
        let mut slower = (self.samples + 90) / 100;
        for (bucket, count) in self.counts.iter().enumerate().rev() {
            match slower.checked_sub(u32::from(*count)) {
                Some(left) => slower = left,
                None => return Duration::from_micros(lower_bound(bucket + 1)),
            }
        }
        DEFAULT_HEDGE_DELAY
    }
}

fn bucket(latency: Duration) -> usize {
    let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1 << FIRST_OCTAVE);
    let octave = micros.ilog2() - FIRST_OCTAVE;
    let quarter = (micros >> (octave + FIRST_OCTAVE - 2)) & 3;
    (4 * octave as usize + quarter as usize).min(BUCKETS - 1)
}

/// Returns the lower bound of a bucket in microseconds.
fn lower_bound(bucket: usize) -> u64 {
    (4 + bucket as u64 % 4) << (bucket as u32 / 4 + FIRST_OCTAVE - 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_latency_lies_within_its_bucket() {
        for micros in (32..5_000).chain([100_000, 1_999_999]) {
            let bucket = bucket(Duration::from_micros(micros));
            assert!((lower_bound(bucket)..lower_bound(bucket + 1)).contains(&micros), "{micros} us");
        }
        assert_eq!((bucket(Duration::ZERO), bucket(Duration::MAX)), (0, BUCKETS - 1));
    }

    #[test]
    fn p99_follows_the_slowest_percent() {
        let mut latency = LatencyTracker::default();
        assert_eq!(latency.p99(), DEFAULT_HEDGE_DELAY);
        latency.on_response(Duration::from_millis(30));
        for _ in 0..9 {
            latency.on_response(Duration::from_micros(300));
        }
        assert_eq!(latency.p99(), Duration::from_micros(320));
        for n in 0..3_200 {
            // One response in 50 is slow.
            latency.on_response(Duration::from_micros(if n % 50 == 0 { 9_000 } else { 300 }));
        }
        assert_eq!(latency.p99(), Duration::from_micros(10_240));
    }
}
