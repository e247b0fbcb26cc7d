//! A lock-free histogram with log-linear buckets, like HdrHistogram, for both Prometheus and the dashboard.
//!
//! Each power of two is split into eight buckets, so a bucket is at most 12.5% wide. Prometheus gets coarser buckets,
//! which are sums of these. The dashboard adds up the buckets of all workers and nodes before it computes a percentile.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use metrics::{GaugeFn, HistogramFn};
use serde::{Deserialize, Serialize};
use sloop_runtime::metrics::worker::SECONDS_BUCKETS;

/// Base-2 logarithm of the number of buckets per power of two.
const SUB_BUCKET_BITS: u32 = 3;

/// Shift that turns a float's bit pattern into a bucket number. The bit pattern of a positive float grows with its
/// value.
const BUCKET_SHIFT: u32 = f64::MANTISSA_DIGITS - 1 - SUB_BUCKET_BITS;

/// Number of buckets. For latencies they span 10 µs to 42 s; values outside that range go into the first or last
/// bucket.
pub(crate) const BUCKETS: usize = (22 << SUB_BUCKET_BITS) + 1;

/// Maps values to buckets. It holds the bit pattern of the first bucket's upper bound.
#[derive(Clone, Copy, Debug)]
struct Scale(u64);

impl Scale {
    const LATENCY: Scale = Scale::new(&SECONDS_BUCKETS);

    /// Creates a scale in which each of `exported_bounds` is a bucket boundary.
    const fn new(exported_bounds: &[f64]) -> Scale {
        Scale((exported_bounds[0] / 2.0).to_bits())
    }

    fn bucket(self, value: f64) -> usize {
        let distance = value.max(f64::from_bits(self.0)).to_bits() - self.0;
        (distance.div_ceil(1 << BUCKET_SHIFT) as usize).min(BUCKETS - 1)
    }

    /// Returns the inclusive upper bound of a bucket.
    fn upper_bound(self, bucket: usize) -> f64 {
        f64::from_bits(self.0 + ((bucket as u64) << BUCKET_SHIFT))
    }
}

/// One series of a histogram metric.
#[derive(Debug)]
pub(crate) struct Histogram {
    /// Upper bounds of the Prometheus buckets, in ascending order.
    exported_bounds: &'static [f64],
    scale: Scale,
    counts: [AtomicU64; BUCKETS],
    /// The sum of all samples, as the bits of an `f64`.
    sum: AtomicU64,
}

impl Histogram {
    /// Creates an empty histogram. Each bound must be the first one times a power of two.
    pub(crate) fn new(exported_bounds: &'static [f64]) -> Histogram {
        let scale = Scale::new(exported_bounds);
        let is_aligned = exported_bounds.iter().all(|&bound| scale.upper_bound(scale.bucket(bound)) == bound);
        assert!(is_aligned, "Prometheus bounds must be bucket boundaries");
        Histogram { exported_bounds, scale, counts: [const { AtomicU64::new(0) }; BUCKETS], sum: AtomicU64::new(0) }
    }

    /// Adds the samples of a histogram with the same bounds.
    pub(crate) fn merge(&mut self, other: &Histogram) {
        for (total, count) in self.counts.iter_mut().zip(&other.counts) {
            *total.get_mut() += count.load(Relaxed);
        }
        GaugeFn::increment(&self.sum, other.sum());
    }

    /// Adds the count of each bucket to `totals`.
    pub(crate) fn add_to(&self, totals: &mut [u64]) {
        for (total, count) in totals.iter_mut().zip(&self.counts) {
            *total += count.load(Relaxed);
        }
    }

    /// Returns the upper bound and cumulative count of each Prometheus bucket, and the total number of samples.
    pub(crate) fn cumulative_counts(&self) -> (Vec<(f64, u64)>, u64) {
        let counts = self.counts.each_ref().map(|count| count.load(Relaxed));
        let buckets =
            self.exported_bounds.iter().map(|&bound| (bound, counts[..=self.scale.bucket(bound)].iter().sum()));
        (buckets.collect(), counts.iter().sum())
    }

    pub(crate) fn sum(&self) -> f64 {
        f64::from_bits(self.sum.load(Relaxed))
    }
}

impl HistogramFn for Histogram {
    fn record(&self, value: f64) {
        self.counts[self.scale.bucket(value)].fetch_add(1, Relaxed);
        GaugeFn::increment(&self.sum, value);
    }
}

/// A sparse latency histogram: pairs of bucket index and count, in ascending order and without empty buckets.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LatencyHistogram(Vec<(u8, u64)>);

impl LatencyHistogram {
    /// Returns the samples that were recorded between two readings of the bucket counts.
    pub(crate) fn between(before: &[u64], after: &[u64]) -> LatencyHistogram {
        let counts = after.iter().zip(before).map(|(after, before)| after.saturating_sub(*before));
        LatencyHistogram((0..).zip(counts).filter(|(_, count)| *count > 0).collect())
    }

    /// Merges the samples of another node or interval.
    pub(crate) fn add(&mut self, other: &LatencyHistogram) {
        for (bucket, count) in &other.0 {
            match self.0.binary_search_by_key(bucket, |(bucket, _)| *bucket) {
                Ok(i) => self.0[i].1 = self.0[i].1.saturating_add(*count),
                Err(i) => self.0.insert(i, (*bucket, *count)),
            }
        }
    }

    /// Estimates a quantile (0 to 1) in milliseconds by linear interpolation. Returns `None` if there are no samples.
    pub(crate) fn percentile(&self, quantile: f64) -> Option<f64> {
        let rank = quantile * self.0.iter().map(|(_, count)| *count as f64).sum::<f64>();
        let mut below = 0.0;
        for &(bucket, count) in &self.0 {
            let count = count as f64;
            if below + count >= rank {
                let lower = Scale::LATENCY.upper_bound(bucket.saturating_sub(1).into());
                let upper = Scale::LATENCY.upper_bound(bucket.into());
                return Some(1_000.0 * (lower + (upper - lower) * (rank - below) / count));
            }
            below += count;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn latencies(samples: impl IntoIterator<Item = f64>) -> LatencyHistogram {
        let histogram = Histogram::new(&SECONDS_BUCKETS);
        for seconds in samples {
            histogram.record(seconds);
        }
        let mut counts = [0; BUCKETS];
        histogram.add_to(&mut counts);
        LatencyHistogram::between(&[0; BUCKETS], &counts)
    }

    #[test]
    fn percentile_error_is_below_one_eighth() {
        let histogram = latencies((1..=10_000).map(|n| f64::from(n) / 10_000.0));
        for quantile in [0.01, 0.5, 0.95, 0.99, 0.999] {
            let estimate = histogram.percentile(quantile).unwrap();
            assert!((estimate / (1_000.0 * quantile) - 1.0).abs() < 0.125, "{quantile}: {estimate} ms");
        }
    }

    #[test]
    fn out_of_range_samples_are_clamped() {
        let [min, max] = [0.0, 1e9].map(|seconds| latencies([seconds]).percentile(1.0).unwrap());
        assert!(min < 0.02 && max > 30_000.0, "{min} {max}");
        assert_eq!(latencies([f64::INFINITY, 1e9]).0, [(u8::try_from(BUCKETS - 1).unwrap(), 2)]);
        assert_eq!(latencies([]).percentile(0.5), None);
    }

    #[test]
    fn merging_adds_bucket_counts() {
        let mut merged = latencies([0.001, 0.001, 0.5]);
        merged.add(&latencies([0.000_1, 0.001]));
        assert_eq!(merged, latencies([0.000_1, 0.001, 0.001, 0.001, 0.5]));
    }
}
