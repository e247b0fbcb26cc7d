//! Groups the samples by dimensions, and computes the measures of each group.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_loadgen::samples::{OpResult, Sample};

use crate::experiment::{Dimension, Filter, Measure, is_one_of};
use crate::runner::{ExperimentResult, GroupResult, RunResult};

/// Number of points of a measure over time.
const TIME_BUCKETS: f64 = 60.0;

/// Some samples of one group of clients in one run.
#[derive(Clone, Debug)]
pub(crate) struct SampleSet<'a> {
    pub run: &'a RunResult,
    group: &'a GroupResult,
    deadline: Option<Duration>,
    seconds: f64,
    /// Sorted by time.
    pub samples: Vec<&'a Sample>,
}

/// All parts with the same values of some dimensions, one for each run.
#[derive(Clone, Debug)]
pub(crate) struct Selection<'a> {
    /// The values, in the order of the dimensions.
    pub values: Vec<String>,
    pub sample_sets: Vec<SampleSet<'a>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Estimate {
    /// The median of all runs. A percentage is that of all runs together.
    pub value: f64,
    /// The minimum of all runs. For a percentage: the lower end of the 95 % confidence interval.
    pub low: f64,
    /// The maximum of all runs, or the upper end.
    pub high: f64,
}

impl ExperimentResult {
    /// Groups the results that match the filter by these dimensions.
    pub(crate) fn select<'a>(&'a self, filter: &Filter, by: &[Dimension]) -> Vec<Selection<'a>> {
        let mut selections: Vec<Selection<'a>> = vec![];
        for run in &self.runs {
            let case = &self.cases[run.case];
            for (at, group) in run.groups.iter().enumerate().filter(|(at, _)| case.matches(filter, *at)) {
                let deadline = case.clients[at].deadline;
                for (mut values, samples) in split_samples(group, filter, by) {
                    for (value, dimension) in values.iter_mut().zip(by) {
                        value.get_or_insert_with(|| case.value(*dimension, at).unwrap_or_else(|| "-".to_owned()));
                    }
                    let values: Vec<String> = values.into_iter().flatten().collect();
                    let part = SampleSet { run, group, deadline, seconds: group.seconds, samples };
                    match selections.iter_mut().find(|selection| selection.values == values) {
                        Some(selection) => selection.sample_sets.push(part),
                        None => selections.push(Selection { values, sample_sets: vec![part] }),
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
            nodes.entry(&sample.node).or_default().push((sample.at, sample.value));
        }
        nodes
    }
}

/// Groups the samples by the dimensions of single operations. The values of other dimensions are `None`.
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
    // Index of the part for each kind of sample. This avoids a comparison of texts for each sample.
    let mut kinds: BTreeMap<(&str, Option<u16>), usize> = BTreeMap::new();
    for sample in wanted {
        let at = *kinds.entry((sample.operation, sample.delay_ms)).or_insert_with(|| {
            let values: Vec<_> = by.iter().map(|dimension| value(sample, *dimension)).collect();
            parts.iter().position(|(known, _)| *known == values).unwrap_or_else(|| {
                parts.push((values, vec![]));
                parts.len() - 1
            })
        });
        parts[at].1.push(sample);
    }
    parts
}

impl<'a> SampleSet<'a> {
    /// A smaller part with these samples, which took `seconds`.
    fn subset(&self, samples: Vec<&'a Sample>, seconds: f64) -> SampleSet<'a> {
        SampleSet { samples, seconds, ..*self }
    }

    /// Returns a measure for each step of a run of `duration`, as pairs of seconds and values.
    pub(crate) fn over_time(&self, measure: Measure, duration: Duration) -> Vec<(f64, f64)> {
        let step = duration.as_secs_f64() / TIME_BUCKETS;
        let mut steps: BTreeMap<i64, Vec<&Sample>> = BTreeMap::new();
        for sample in &self.samples {
            steps.entry((sample.start_us as f64 / 1e6 / step) as i64).or_default().push(sample);
        }
        let point = |(at, samples): (i64, Vec<&'a Sample>)| {
            let value = self.subset(samples, step).measure(measure)?;
            Some(((at as f64 + 0.5) * step, value))
        };
        steps.into_iter().filter_map(point).collect()
    }

    /// A measure of this part; `None` if it does not apply.
    pub(crate) fn measure(&self, measure: Measure) -> Option<f64> {
        let weight = |is_it: &dyn Fn(&Sample) -> bool| -> f64 {
            self.samples.iter().filter(|sample| is_it(sample)).map(|sample| f64::from(sample.weight)).sum()
        };
        let quantile = |quantile| quantiles_ms(&self.samples, &[quantile]).map(|found| found[0]);
        match measure {
            Measure::Throughput => {
                (0.0 < self.seconds).then(|| weight(&|sample| sample.result.is_success()) / self.seconds)
            }
            Measure::Capacity => self.group.capacity,
            Measure::P50 => quantile(0.5),
            Measure::P95 => quantile(0.95),
            Measure::P99 => quantile(0.99),
            Measure::P999 => quantile(0.999),
            Measure::Max => quantile(1.0),
            Measure::Violations => Some(self.run.violations.len() as f64),
            Measure::Recovery => self.run.recovery.map(|time| time.as_secs_f64()),
            Measure::Operations => Some(weight(&|_| true)),
            Measure::Failed | Measure::Absent | Measure::Stale | Measure::InTime => {
                let (part, of) = self.fraction(measure);
                (0.0 < of).then(|| 100.0 * part / of)
            }
        }
    }

    /// For a percentage: the number of operations that count, and of all operations.
    fn fraction(&self, measure: Measure) -> (f64, f64) {
        let deadline_us = self.deadline.map_or(u128::MAX, |deadline| deadline.as_micros());
        let mut counts = (0.0, 0.0);
        for sample in &self.samples {
            let is_success = sample.result.is_success();
            let is_it = match measure {
                Measure::Failed => !is_success,
                Measure::InTime => is_success && u128::from(sample.latency_us) <= deadline_us,
                // All other percentages are about successful reads.
                _ if sample.operation != "get" || !is_success => continue,
                Measure::Absent => sample.result == OpResult::Absent,
                _ => sample.is_stale,
            };
            counts.0 += if is_it { f64::from(sample.weight) } else { 0.0 };
            counts.1 += f64::from(sample.weight);
        }
        counts
    }
}

/// Quantiles of the latencies of successful operations, in milliseconds; `None` without any.
pub(crate) fn quantiles_ms(samples: &[&Sample], quantiles: &[f64]) -> Option<Vec<f64>> {
    let done = samples.iter().filter(|sample| sample.result.is_success());
    let mut latencies: Vec<(u32, u32)> = done.map(|sample| (sample.latency_us, sample.weight)).collect();
    latencies.sort_unstable();
    let all: u64 = latencies.iter().map(|(_, weight)| u64::from(*weight)).sum();
    let last = latencies.last()?.0;
    let at = |quantile: &f64| {
        let rank = (quantile * all as f64).ceil().max(1.0) as u64;
        let mut seen = 0;
        let reaches = |(_, weight): &&(u32, u32)| {
            seen += u64::from(*weight);
            rank <= seen
        };
        f64::from(latencies.iter().find(reaches).map_or(last, |(latency, _)| *latency)) / 1_000.0
    };
    Some(quantiles.iter().map(at).collect())
}

impl Selection<'_> {
    /// A measure over all runs; `None` if it does not apply.
    pub(crate) fn estimate(&self, measure: Measure) -> Option<Estimate> {
        if measure.is_percentage() {
            let counts = self.sample_sets.iter().map(|part| part.fraction(measure));
            let (part, of) = counts.fold((0.0, 0.0), |(part, of), (more, of_more)| (part + more, of + of_more));
            return (0.0 < of).then(|| wilson_interval(part, of));
        }
        let mut values: Vec<f64> = self.sample_sets.iter().filter_map(|part| part.measure(measure)).collect();
        values.sort_by(f64::total_cmp);
        let (low, high) = (*values.first()?, *values.last()?);
        let middle = values.len() / 2;
        let value = if values.len() % 2 == 1 { values[middle] } else { (values[middle - 1] + values[middle]) / 2.0 };
        Some(Estimate { value, low, high })
    }
}

/// A percentage with its 95 % confidence interval (Wilson, 1927). This interval is also valid near 0, and for few
/// trials.
fn wilson_interval(part: f64, of: f64) -> Estimate {
    const Z: f64 = 1.96;
    let share = part / of;
    let scale = 1.0 + Z * Z / of;
    let centre = (share + Z * Z / (2.0 * of)) / scale;
    let half_width = Z * (share * (1.0 - share) / of + Z * Z / (4.0 * of * of)).sqrt() / scale;
    let percent = |share: f64| 100.0 * share.clamp(0.0, 1.0);
    Estimate { value: percent(share), low: percent(centre - half_width), high: percent(centre + half_width) }
}

#[cfg(test)]
mod tests {
    use sloop_loadgen::samples::OpResult;

    use super::*;

    fn sample(latency_us: u32, weight: u32) -> Sample {
        let (operation, ending) = ("get", OpResult::Found);
        Sample { start_us: 0, latency_us, operation, result: ending, is_stale: false, delay_ms: None, weight }
    }

    #[test]
    fn quantiles_count_each_sample_by_its_weight() {
        let samples: Vec<Sample> = (1..=100).map(|latency| sample(1_000 * latency, 1)).collect();
        let all: Vec<&Sample> = samples.iter().collect();
        assert_eq!(quantiles_ms(&all, &[0.0, 0.5, 0.99, 1.0]), Some(vec![1.0, 50.0, 99.0, 100.0]));
        let (few, many) = (sample(9_000, 1), sample(1_000, 99));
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
