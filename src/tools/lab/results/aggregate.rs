//! Groups samples by dimensions, and computes the measures of each group.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use sloop_loadgen::samples::{OpResult, Sample};
use sloop_loadgen::stats::Spread;

use crate::experiment::{ClientCase, Dimension, Filter, Measure, is_one_of};
use crate::runner::{ExperimentResult, GroupResult, RunResult};

/// Number of points in the time series of a measure.
const TIME_BUCKETS: f64 = 60.0;

/// Samples from one client group in one run.
#[derive(Clone, Debug)]
pub(crate) struct SampleSet<'a> {
    pub run: &'a RunResult,
    group: &'a GroupResult,
    deadline: Option<Duration>,
    value_bytes: u64,
    seconds: f64,
    /// Sorted by time.
    pub samples: Vec<&'a Sample>,
}

/// The sample sets, one per run, that share the same values in the grouping dimensions.
#[derive(Clone, Debug)]
pub(crate) struct Selection<'a> {
    /// The values, in the order of the dimensions.
    pub values: Vec<String>,
    pub sample_sets: Vec<SampleSet<'a>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Estimate {
    /// The median over all runs or, for a percentage, the value over the pooled operations of all runs.
    pub value: f64,
    /// The minimum over all runs or, for a percentage, the lower bound of the 95 % confidence interval.
    pub low: f64,
    /// The maximum, or the upper bound.
    pub high: f64,
}

impl ExperimentResult {
    /// Groups the results that match `filter` by the dimensions `by`.
    pub(crate) fn select<'a>(&'a self, filter: &Filter, by: &[Dimension]) -> Vec<Selection<'a>> {
        let mut selections: Vec<Selection<'a>> = vec![];
        for run in &self.runs {
            let case = &self.cases[run.case];
            for (i, group) in run.groups.iter().enumerate().filter(|(i, _)| case.matches(filter, *i)) {
                let ClientCase { deadline, value_bytes, .. } = case.clients[i];
                for (mut values, samples) in split_samples(group, filter, by) {
                    for (value, dimension) in values.iter_mut().zip(by) {
                        value.get_or_insert_with(|| case.value(*dimension, i).unwrap_or_else(|| "-".to_owned()));
                    }
                    let values: Vec<String> = values.into_iter().flatten().collect();
                    let sample_set = SampleSet { run, group, deadline, value_bytes, seconds: group.seconds, samples };
                    match selections.iter_mut().find(|selection| selection.values == values) {
                        Some(selection) => selection.sample_sets.push(sample_set),
                        None => selections.push(Selection { values, sample_sets: vec![sample_set] }),
                    }
                }
            }
        }
        selections
    }
}

impl RunResult {
    /// Returns the time series of a metric for each node, as pairs of seconds and values.
    pub(crate) fn metric_by_node(&self, metric: &str) -> BTreeMap<&str, Vec<(f64, f64)>> {
        let mut nodes: BTreeMap<&str, Vec<(f64, f64)>> = BTreeMap::new();
        for sample in self.metrics.iter().filter(|sample| sample.metric == metric) {
            nodes.entry(&sample.node).or_default().push((sample.seconds, sample.value));
        }
        nodes
    }
}

/// Groups samples by the per-operation dimensions (operation and delay). The values of all other dimensions are `None`.
fn split_samples<'a>(
    group: &'a GroupResult,
    filter: &Filter,
    by: &[Dimension],
) -> Vec<(Vec<Option<String>>, Vec<&'a Sample>)> {
    let value = |sample: &Sample, dimension: Dimension| match dimension {
        Dimension::Operation => Some(sample.operation.to_owned()),
        Dimension::Delay => Some(sample.delay_ms.map_or("-".to_owned(), |delay| delay.to_string())),
        _ => None,
    };
    let is_wanted = |sample: &&Sample| {
        let mut wanted = filter.iter();
        wanted.all(|(dimension, wanted)| value(sample, *dimension).is_none_or(|value| is_one_of(&value, wanted)))
    };
    let wanted = group.samples.iter().filter(is_wanted);
    if !by.iter().any(|dimension| matches!(dimension, Dimension::Operation | Dimension::Delay)) {
        return vec![(vec![None; by.len()], wanted.collect())];
    }
    let mut parts: Vec<(Vec<Option<String>>, Vec<&Sample>)> = vec![];
    // Caches the index in `parts` for each kind of sample, to avoid comparing strings for every sample.
    let mut kinds: BTreeMap<(&str, Option<u16>), usize> = BTreeMap::new();
    for sample in wanted {
        let i = *kinds.entry((sample.operation, sample.delay_ms)).or_insert_with(|| {
            let values: Vec<_> = by.iter().map(|dimension| value(sample, *dimension)).collect();
            parts.iter().position(|(known, _)| *known == values).unwrap_or_else(|| {
                parts.push((values, vec![]));
                parts.len() - 1
            })
        });
        parts[i].1.push(sample);
    }
    parts
}

impl<'a> SampleSet<'a> {
    /// Returns a set with only these samples, which span `seconds`.
    fn subset(&self, samples: Vec<&'a Sample>, seconds: f64) -> SampleSet<'a> {
        SampleSet { samples, seconds, ..*self }
    }

    /// Returns the samples that started in this range of seconds.
    pub(crate) fn during(&self, range: Range<f64>) -> SampleSet<'a> {
        let samples = self.samples.iter().copied().filter(|sample| range.contains(&seconds(sample)));
        self.subset(samples.collect(), self.seconds.min(range.end - range.start))
    }

    /// Returns the time series of a measure over a run of `duration`, as pairs of seconds and values.
    pub(crate) fn time_series(&self, measure: Measure, duration: Duration) -> Vec<(f64, f64)> {
        self.time_segments(measure, duration).concat()
    }

    /// Returns the [time series](SampleSet::time_series), split wherever it has no value because all requests failed.
    pub(crate) fn time_segments(&self, measure: Measure, duration: Duration) -> Vec<Vec<(f64, f64)>> {
        let step = duration.as_secs_f64() / TIME_BUCKETS;
        let mut steps: BTreeMap<i64, Vec<&Sample>> = BTreeMap::new();
        for sample in &self.samples {
            steps.entry((seconds(sample) / step) as i64).or_default().push(sample);
        }
        let mut segments = vec![];
        let mut points = vec![];
        for (i, samples) in steps {
            let has_success = samples.iter().any(|sample| sample.result.is_success());
            if let Some(value) = self.subset(samples, step).measure(measure)
                && value.is_finite()
            {
                points.push(((i as f64 + 0.5) * step, value));
            } else if !has_success {
                segments.push(std::mem::take(&mut points));
            }
        }
        segments.push(points);
        segments.retain(|points| !points.is_empty());
        segments
    }

    /// Computes a measure, or returns `None` if it does not apply.
    pub(crate) fn measure(&self, measure: Measure) -> Option<f64> {
        let quantile = |quantile| quantiles_ms(&self.samples, &[quantile]).map(|values| values[0]);
        match measure {
            Measure::Throughput if self.seconds > 0.0 => {
                Some(self.count(|sample| sample.result.is_success()) / self.seconds)
            }
            Measure::Throughput => None,
            Measure::Capacity => self.group.capacity,
            Measure::Goodput => Some(100.0 * self.measure(Measure::Throughput)? / self.group.capacity?.max(1.0)),
            Measure::P50 => quantile(0.5),
            Measure::P95 => quantile(0.95),
            Measure::P99 => quantile(0.99),
            Measure::P999 => quantile(0.999),
            Measure::Max => quantile(1.0),
            Measure::StalenessP90 => self.staleness_p90(),
            Measure::Copies => self.copies(),
            Measure::Violations => Some(self.run.violations.len() as f64),
            Measure::Recovery => self.run.recovery.map(|time| time.as_secs_f64()),
            Measure::Operations => Some(self.count(|_| true)),
            Measure::Failed | Measure::Absent | Measure::Stale | Measure::InTime => {
                let (matching, total) = self.fraction(measure);
                if total > 0.0 { Some(100.0 * matching / total) } else { None }
            }
        }
    }

    fn staleness_p90(&self) -> Option<f64> {
        let mut bounds: Vec<u32> = self.samples.iter().filter_map(|sample| sample.staleness_ms).collect();
        bounds.sort_unstable();
        let rank = (9 * bounds.len()).div_ceil(10);
        let bound = bounds[rank.checked_sub(1)?];
        Some(if bound == u32::MAX { f64::INFINITY } else { bound.into() })
    }

    /// Computes [`Measure::Copies`] for the time from the first sample to the last.
    fn copies(&self) -> Option<f64> {
        let span = seconds(self.samples.first()?)..=seconds(self.samples.last()?);
        let mut traffic = self.run.traffic.iter().filter(|traffic| span.contains(&traffic.seconds));
        let (first, last) = (traffic.next()?, traffic.next_back()?);
        let written = (last.writes - first.writes) * self.value_bytes;
        let crossed = last.bytes_between_regions - first.bytes_between_regions;
        if written > 0 { Some(crossed as f64 / written as f64) } else { None }
    }

    /// Returns the number of operations that satisfy a predicate, taking the weights of the samples into account.
    fn count(&self, predicate: impl Fn(&Sample) -> bool) -> f64 {
        self.samples.iter().filter(|sample| predicate(sample)).fold(0.0, |sum, sample| sum + f64::from(sample.weight))
    }

    /// Returns the numerator and the denominator of a measure that is a percentage.
    fn fraction(&self, measure: Measure) -> (f64, f64) {
        let deadline_us = self.deadline.map_or(u128::MAX, |deadline| deadline.as_micros());
        let matching = self.count(|sample| match measure {
            Measure::Failed => !sample.result.is_success(),
            Measure::InTime => sample.result.is_success() && u128::from(sample.latency_us) <= deadline_us,
            Measure::Absent => is_successful_read(sample) && sample.result == OpResult::Absent,
            _ => is_successful_read(sample) && sample.is_stale,
        });
        let counts_all_operations = matches!(measure, Measure::Failed | Measure::InTime);
        (matching, self.count(|sample| counts_all_operations || is_successful_read(sample)))
    }
}

/// Returns when an operation was due, in seconds from the end of the warm-up.
pub(crate) fn seconds(sample: &Sample) -> f64 {
    sample.start_us as f64 / 1e6
}

fn is_successful_read(sample: &Sample) -> bool {
    sample.operation == "get" && sample.result.is_success()
}

/// Returns latency quantiles of the successful operations in milliseconds, or `None` if there are none.
pub(crate) fn quantiles_ms(samples: &[&Sample], quantiles: &[f64]) -> Option<Vec<f64>> {
    let successes = samples.iter().filter(|sample| sample.result.is_success());
    let mut latencies: Vec<(u32, u64)> = successes.map(|sample| (sample.latency_us, sample.weight.into())).collect();
    latencies.sort_unstable();
    // Accumulates the weights, which gives each sample its rank.
    let mut total = 0;
    for (_, weight) in &mut latencies {
        total += *weight;
        *weight = total;
    }
    let last = latencies.len().checked_sub(1)?;
    let values = quantiles.iter().map(|quantile| {
        let wanted = (quantile * total as f64).ceil().max(1.0) as u64;
        let index = latencies.partition_point(|(_, rank)| *rank < wanted).min(last);
        f64::from(latencies[index].0) / 1_000.0
    });
    Some(values.collect())
}

impl Selection<'_> {
    /// Computes a measure over all runs, or returns `None` if it does not apply.
    pub(crate) fn estimate(&self, measure: Measure) -> Option<Estimate> {
        if measure.is_percentage() {
            let matching: f64 = self.sample_sets.iter().map(|samples| samples.fraction(measure).0).sum();
            let total: f64 = self.sample_sets.iter().map(|samples| samples.fraction(measure).1).sum();
            return if total > 0.0 { Some(wilson_interval(matching, total)) } else { None };
        }
        let Spread { median, min, max } =
            Spread::of(self.sample_sets.iter().filter_map(|samples| samples.measure(measure)))?;
        Some(Estimate { value: median, low: min, high: max })
    }
}

/// Returns a percentage with its 95 % Wilson score interval (Wilson, 1927), which remains valid near 0 and for few
/// trials.
fn wilson_interval(matching: f64, total: f64) -> Estimate {
    const Z: f64 = 1.96;
    let fraction = matching / total;
    let scale = 1.0 + Z * Z / total;
    let centre = (fraction + Z * Z / (2.0 * total)) / scale;
    let half_width = Z * (fraction * (1.0 - fraction) / total + Z * Z / (4.0 * total * total)).sqrt() / scale;
    let percent = |fraction: f64| 100.0 * fraction.clamp(0.0, 1.0);
    Estimate { value: percent(fraction), low: percent(centre - half_width), high: percent(centre + half_width) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(latency_us: u32, weight: u32) -> Sample {
        Sample { weight, ..Sample::new(0, latency_us, "get", OpResult::Found) }
    }

    #[test]
    fn quantiles_count_each_sample_by_its_weight() {
        let samples: Vec<Sample> = (1..=100).map(|latency| sample(1_000 * latency, 1)).collect();
        let all: Vec<&Sample> = samples.iter().collect();
        assert_eq!(quantiles_ms(&all, &[0.0, 0.5, 0.99, 1.0]), Some(vec![1.0, 50.0, 99.0, 100.0]));
        let few = sample(9_000, 1);
        let many = sample(1_000, 99);
        assert_eq!(quantiles_ms(&[&few, &many], &[0.99, 0.991]), Some(vec![1.0, 9.0]));
        assert_eq!(quantiles_ms(&[], &[0.5]), None);
    }

    #[test]
    fn wilson_interval_is_valid_at_zero() {
        let Estimate { value, low, high } = wilson_interval(0.0, 50.0);
        assert!(value == 0.0 && low == 0.0 && (7.0..7.3).contains(&high), "{high}");
        let Estimate { low, high, .. } = wilson_interval(25.0, 50.0);
        assert!((36.0..37.0).contains(&low) && (63.0..64.0).contains(&high), "{low} {high}");
    }
}
