//! The activity of the cluster in the last 15 minutes: the sum of all nodes' samples.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::Serialize;
use sloop_wire::types::NodeId;

use crate::histogram::LatencyHistogram;
use crate::timeseries::{MAX_SAMPLES, SAMPLE_INTERVAL, Sample};

/// Milliseconds after which a period is complete, because all nodes have taken their samples.
const COMPLETION_DELAY_MS: u64 = 500;

/// What the cluster did in two seconds.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct DataPoint<'a> {
    /// When the moment ended, in milliseconds since 1970.
    t: u64,
    /// Numbers a second, by name. What this version of sloop does not count is missing.
    rates: BTreeMap<&'a str, f64>,
    /// Milliseconds within which 50 %, 95 % and 99 % were done, by name. What did not happen is missing.
    times: BTreeMap<&'a str, [f64; 3]>,
    /// Each node that has told it, by name: requests a second, the milliseconds of 99 % of them, and the part of them
    /// that had the response that was asked for. Null if there were none.
    nodes: BTreeMap<&'a str, (f64, Option<f64>, Option<f64>)>,
}

/// All moments.
#[derive(Debug, Default)]
pub(super) struct ClusterSeries {
    /// By the end of each, oldest first.
    intervals: VecDeque<Interval>,
    /// The last sample of each node.
    last: BTreeMap<NodeId, LastSample>,
}

#[derive(Debug, Default)]
struct Interval {
    t: u64,
    rates: BTreeMap<String, f64>,
    times: BTreeMap<String, LatencyHistogram>,
    nodes: BTreeMap<Arc<str>, (f64, Option<f64>, Option<f64>)>,
}

/// The last activity of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastSample {
    /// By the node's own clock.
    t: u64,
    /// Requests a second.
    pub(super) requests: f64,
    /// Milliseconds of 99 % of them.
    pub(super) p99: Option<f64>,
}

impl ClusterSeries {
    /// The end of the last sample of a node, by the node's own clock.
    pub(super) fn last_sample_end(&self, node: NodeId) -> u64 {
        self.last.get(&node).map_or(0, |last| last.t)
    }

    /// The last activity of a node.
    pub(super) fn last(&self, node: NodeId) -> Option<LastSample> {
        self.last.get(&node).copied()
    }

    /// Adds samples of a node whose clock is `offset` milliseconds ahead.
    pub(super) fn add(&mut self, (node, name): (NodeId, &Arc<str>), offset: i64, samples: &[Sample]) {
        let period = i64::try_from(SAMPLE_INTERVAL.as_millis()).expect("two seconds");
        // Rounds to whole periods, so that samples of nodes with nearly equal clocks stay together.
        let ahead = offset.saturating_add(period / 2).div_euclid(period).saturating_mul(period);
        for sample in samples {
            let of_node = summary(sample);
            self.last.insert(node, LastSample { t: sample.t, requests: of_node.0, p99: of_node.1 });
            let moment = self.interval_mut(sample.t.saturating_add_signed(ahead.saturating_neg()));
            if moment.nodes.insert(Arc::clone(name), of_node).is_none() {
                moment.add(sample);
            }
        }
        let surplus = self.intervals.len().saturating_sub(MAX_SAMPLES);
        self.intervals.drain(..surplus);
    }

    /// The periods that ended after `since` and were complete at `now`.
    pub(super) fn since(&self, since: u64, now: u64) -> Vec<DataPoint<'_>> {
        let first = self.intervals.partition_point(|moment| moment.t <= since);
        let complete = self.intervals.range(first..).take_while(|moment| moment.t + COMPLETION_DELAY_MS <= now);
        complete.map(Interval::data_point).collect()
    }

    fn interval_mut(&mut self, t: u64) -> &mut Interval {
        let at = self.intervals.partition_point(|moment| moment.t < t);
        if self.intervals.get(at).is_none_or(|moment| moment.t != t) {
            self.intervals.insert(at, Interval { t, ..Interval::default() });
        }
        &mut self.intervals[at]
    }
}

impl Interval {
    fn add(&mut self, sample: &Sample) {
        for (name, count) in &sample.counts {
            *self.rates.entry(name.clone()).or_default() += rate(*count, sample);
        }
        for (name, times) in &sample.times {
            self.times.entry(name.clone()).or_default().add(times);
        }
    }

    fn data_point(&self) -> DataPoint<'_> {
        let percentiles = |times: &LatencyHistogram| {
            Some([round(times.percentile(0.5)?), round(times.percentile(0.95)?), round(times.percentile(0.99)?)])
        };
        DataPoint {
            t: self.t,
            rates: self.rates.iter().map(|(name, rate)| (&**name, round(*rate))).collect(),
            times: self.times.iter().filter_map(|(name, times)| Some((&**name, percentiles(times)?))).collect(),
            nodes: self.nodes.iter().map(|(name, of_node)| (&**name, *of_node)).collect(),
        }
    }
}

/// Rounds to four decimal places.
pub(super) fn round(number: f64) -> f64 {
    (number * 10_000.0).round() / 10_000.0
}

fn rate(count: u64, sample: &Sample) -> f64 {
    count as f64 * 1_000.0 / sample.span.max(1) as f64
}

/// Of one node: requests a second, their p99 in milliseconds, and the share of successful ones.
fn summary(sample: &Sample) -> (f64, Option<f64>, Option<f64>) {
    let count = |name: &str| sample.counts.get(name).copied().unwrap_or(0);
    let mut all = LatencyHistogram::default();
    ["read", "write"].iter().filter_map(|name| sample.times.get(*name)).for_each(|times| all.add(times));
    let (ok, missed) = (count("ok"), count("quorum") + count("overloaded") + count("error"));
    let part = (0 < ok + missed).then(|| round(ok as f64 / (ok + missed) as f64));
    (round(rate(count("reads") + count("writes"), sample)), all.percentile(0.99).map(round), part)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(t: u64, reads: u64, failed: u64) -> Sample {
        let counts = [("reads", reads), ("ok", reads - failed), ("quorum", failed)];
        let counts = counts.map(|(name, count)| (name.to_owned(), count)).into();
        Sample { t, span: 2_000, counts, times: BTreeMap::new() }
    }

    fn add(moments: &mut ClusterSeries, name: &str, offset: i64, samples: &[Sample]) {
        moments.add((NodeId::from_name(name), &name.into()), offset, samples);
    }

    #[test]
    fn samples_of_one_moment_are_added_up_once() {
        let mut moments = ClusterSeries::default();
        add(&mut moments, "a", 0, &[sample(2_000, 200, 0), sample(4_000, 400, 100)]);
        add(&mut moments, "b", 0, &[sample(4_000, 20, 0)]);
        add(&mut moments, "b", 0, &[sample(4_000, 20, 0)]);

        let recent = moments.since(2_000, 10_000);

        assert_eq!(recent.iter().map(|moment| moment.t).collect::<Vec<_>>(), [4_000]);
        assert_eq!((recent[0].rates["reads"], recent[0].rates["quorum"]), (210.0, 50.0));
        assert_eq!(recent[0].nodes["a"], (200.0, None, Some(0.75)));
        assert_eq!(
            (moments.last_sample_end(NodeId::from_name("a")), moments.last_sample_end(NodeId::from_name("c"))),
            (4_000, 0)
        );
    }

    #[test]
    fn a_clock_that_is_off_does_not_tear_a_moment_apart() {
        let mut moments = ClusterSeries::default();
        add(&mut moments, "a", 0, &[sample(100_000, 2, 0)]);
        add(&mut moments, "b", 61_900, &[sample(162_000, 2, 0)]);
        add(&mut moments, "c", -900, &[sample(100_000, 2, 0)]);
        assert_eq!(moments.since(0, u64::MAX).len(), 1);
    }

    #[test]
    fn a_moment_is_told_when_it_is_complete_and_for_15_minutes() {
        let mut moments = ClusterSeries::default();
        let all: Vec<Sample> = (1..=1_000).map(|n| sample(2_000 * n, 0, 0)).collect();
        add(&mut moments, "a", 0, &all);
        assert_eq!(moments.since(0, u64::MAX).len(), MAX_SAMPLES);
        assert_eq!(moments.since(1_996_000, 2_000_100).len(), 1);
    }
}
