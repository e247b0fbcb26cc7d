//! Histograms of durations. A bucket is at most 12.5 % wide. The counts of cores and nodes can be added, so a
//! percentile of a cluster covers all its requests, and is not computed from the percentiles of its nodes.

use std::sync::atomic::{AtomicU64, Ordering};

use metrics::HistogramFn;
use serde::{Deserialize, Serialize};

/// The logarithm of the number of buckets for each doubling.
const STEP_BITS: u32 = 3;

/// Buckets cover 15 µs to 32 s. Shorter and longer durations count in the first and last bucket.
const DOUBLINGS: usize = 21;
const SHORTEST_SECONDS: f32 = 1.0 / 65_536.0;

/// The number of buckets.
pub(super) const BUCKETS: usize = DOUBLINGS << STEP_BITS;

/// The exponent and the first bits of a float, which grow by one from bucket to bucket.
const fn place(seconds: f32) -> u32 {
    seconds.to_bits() >> (f32::MANTISSA_DIGITS - 1 - STEP_BITS)
}

fn bucket(seconds: f64) -> usize {
    let steps = place(seconds as f32).saturating_sub(place(SHORTEST_SECONDS));
    (steps as usize).min(BUCKETS - 1)
}

/// The lower bound of a bucket.
fn seconds(bucket: usize) -> f64 {
    f32::from_bits((place(SHORTEST_SECONDS) + bucket as u32) << (f32::MANTISSA_DIGITS - 1 - STEP_BITS)).into()
}

/// A histogram that is being filled.
#[derive(Debug)]
pub(super) struct Histogram([AtomicU64; BUCKETS]);

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram([const { AtomicU64::new(0) }; BUCKETS])
    }
}

impl HistogramFn for Histogram {
    fn record(&self, seconds: f64) {
        self.0[bucket(seconds)].fetch_add(1, Ordering::Relaxed);
    }
}

impl Histogram {
    /// Adds all counts to `sums`, one for each bucket.
    pub(super) fn add_to(&self, sums: &mut [u64]) {
        for (sum, count) in sums.iter_mut().zip(&self.0) {
            *sum += count.load(Ordering::Relaxed);
        }
    }
}

/// How many times fell into each bucket: pairs of a bucket and its count, without empty buckets, in ascending order.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Times")]
pub(crate) struct LatencyHistogram(Vec<(u8, u64)>);

impl LatencyHistogram {
    /// The difference of two readings.
    pub(super) fn between(before: &[u64], after: &[u64]) -> LatencyHistogram {
        let counts = after.iter().zip(before).map(|(after, before)| after.saturating_sub(*before));
        LatencyHistogram((0..).zip(counts).filter(|(_, count)| 0 < *count).collect())
    }

    /// Adds the counts of another node or period.
    pub(crate) fn add(&mut self, other: &LatencyHistogram) {
        for (bucket, count) in &other.0 {
            match self.0.binary_search_by_key(bucket, |(bucket, _)| *bucket) {
                Ok(at) => self.0[at].1 = self.0[at].1.saturating_add(*count),
                Err(at) => self.0.insert(at, (*bucket, *count)),
            }
        }
    }

    /// A percentile in milliseconds; `None` if nothing was counted. `part` is between 0 and 1.
    pub(crate) fn percentile(&self, part: f64) -> Option<f64> {
        let wanted = part * self.0.iter().map(|(_, count)| *count as f64).sum::<f64>();
        let mut below = 0.0;
        for (bucket, count) in &self.0 {
            let (bucket, count) = (usize::from(*bucket), *count as f64);
            if wanted <= below + count {
                let (from, to) = (seconds(bucket), seconds(bucket + 1));
                return Some(1_000.0 * (from + (to - from) * (wanted - below) / count));
            }
            below += count;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(recorded: impl IntoIterator<Item = f64>) -> LatencyHistogram {
        let (histogram, mut counts) = (Histogram::default(), [0; BUCKETS]);
        recorded.into_iter().for_each(|seconds| histogram.record(seconds));
        histogram.add_to(&mut counts);
        LatencyHistogram::between(&[0; BUCKETS], &counts)
    }

    #[test]
    fn a_percentile_is_off_by_less_than_an_eighth() {
        let times = times((1..=10_000).map(|n| f64::from(n) / 10_000.0));
        for part in [0.01, 0.5, 0.95, 0.99, 0.999] {
            let (found, exact) = (times.percentile(part).unwrap(), 1_000.0 * part);
            assert!((found / exact - 1.0).abs() < 0.125, "{part}: {found} ms, and it is {exact} ms");
        }
    }

    #[test]
    fn what_is_out_of_bounds_is_counted_at_the_bounds() {
        let [shortest, longest] = [times([0.0]), times([1e9])].map(|times| times.percentile(1.0).unwrap());
        assert!(shortest < 0.02 && 30_000.0 < longest, "{shortest} {longest}");
        assert_eq!(times([f64::INFINITY, 1e9]).0, [(u8::try_from(BUCKETS - 1).unwrap(), 2)]);
        assert_eq!(times([]).percentile(0.5), None);
    }

    #[test]
    fn nodes_are_added_up() {
        let mut sum = times([0.001, 0.001, 0.5]);
        sum.add(&times([0.000_1, 0.001]));
        assert_eq!(sum, times([0.000_1, 0.001, 0.001, 0.001, 0.5]));
    }
}
