//! The cluster's activity over the last 15 minutes, aggregated from the samples of all nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::Serialize;
use sloop_wire::types::NodeId;

use crate::histogram::LatencyHistogram;
use crate::timeseries::{MAX_SAMPLES, SAMPLE_INTERVAL, Sample};

/// How long after the end of an interval all nodes are assumed to have taken their samples.
const COMPLETION_DELAY_MS: u64 = 500;

/// The activity of the cluster during one two-second interval.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct DataPoint<'a> {
    /// End of the interval, in milliseconds since the Unix epoch.
    t: u64,
    /// Events per second, by name. Metrics that no node has are absent.
    rates: BTreeMap<&'a str, f64>,
    /// The p50, p95 and p99 in milliseconds, by name. Histograms without samples are absent.
    times: BTreeMap<&'a str, [f64; 3]>,
    /// For each node that reported: requests per second, p99 latency in milliseconds, and success rate from 0 to 1. The
    /// last two are null if there were no requests.
    nodes: BTreeMap<&'a str, NodeSummary>,
    /// For each node that reported, the number of requests behind its success rate.
    attempts: BTreeMap<&'a str, u64>,
    /// Number of nodes that the sums lack. A node has no samples while it is down, and forgets them when it restarts.
    missing: usize,
}

/// Requests per second, p99 latency in milliseconds, and success rate.
type NodeSummary = (f64, Option<f64>, Option<f64>);

/// The aggregated time series of the cluster.
#[derive(Debug, Default)]
pub(super) struct ClusterSeries {
    /// Sorted by end time.
    intervals: VecDeque<Interval>,
    /// The last sample of each node.
    last: BTreeMap<NodeId, LastSample>,
}

#[derive(Debug, Default)]
struct Interval {
    t: u64,
    rates: BTreeMap<String, f64>,
    times: BTreeMap<String, LatencyHistogram>,
    nodes: BTreeMap<Arc<str>, NodeSummary>,
    attempts: BTreeMap<Arc<str>, u64>,
    /// The largest number of nodes that any sample has counted in the cluster.
    members: usize,
}

/// A summary of a node's latest sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastSample {
    /// End of the sample, by the node's own clock.
    t: u64,
    /// Requests per second.
    pub(super) requests: f64,
    /// Latency in milliseconds.
    pub(super) p99: Option<f64>,
}

impl ClusterSeries {
    /// Returns the end of a node's latest sample by its own clock, or 0 if there is none.
    pub(super) fn last_sample_end(&self, node: NodeId) -> u64 {
        self.last.get(&node).map_or(0, |last| last.t)
    }

    pub(super) fn last(&self, node: NodeId) -> Option<LastSample> {
        self.last.get(&node).copied()
    }

    /// Adds the samples of a node whose clock is `offset` milliseconds ahead of this node's.
    pub(super) fn add(&mut self, (node, name): (NodeId, &Arc<str>), offset: i64, samples: &[Sample]) {
        let interval_ms = i64::try_from(SAMPLE_INTERVAL.as_millis()).expect("two seconds");
        // Round to whole intervals, so that samples from nodes with nearly equal clocks stay aligned.
        let rounded_offset = offset.saturating_add(interval_ms / 2).div_euclid(interval_ms).saturating_mul(interval_ms);
        for sample in samples {
            let (summary, attempts) = summarize(sample);
            self.last.insert(node, LastSample { t: sample.t, requests: summary.0, p99: summary.1 });
            let interval = self.interval_mut(sample.t.saturating_add_signed(rounded_offset.saturating_neg()));
            interval.attempts.insert(Arc::clone(name), attempts);
            if interval.nodes.insert(Arc::clone(name), summary).is_none() {
                interval.add(sample);
            }
        }
        let excess = self.intervals.len().saturating_sub(MAX_SAMPLES);
        self.intervals.drain(..excess);
    }

    /// Returns the intervals that ended after `since` and were complete at `now`.
    pub(super) fn since(&self, since: u64, now: u64) -> Vec<DataPoint<'_>> {
        let first = self.intervals.partition_point(|interval| interval.t <= since);
        let complete = self.intervals.range(first..).take_while(|interval| interval.t + COMPLETION_DELAY_MS <= now);
        complete.map(Interval::data_point).collect()
    }

    fn interval_mut(&mut self, t: u64) -> &mut Interval {
        let i = self.intervals.partition_point(|interval| interval.t < t);
        if self.intervals.get(i).is_none_or(|interval| interval.t != t) {
            self.intervals.insert(i, Interval { t, ..Interval::default() });
        }
        &mut self.intervals[i]
    }
}

impl Interval {
    fn add(&mut self, sample: &Sample) {
        self.members = self.members.max(sample.members);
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
            nodes: self.nodes.iter().map(|(name, summary)| (&**name, *summary)).collect(),
            attempts: self.attempts.iter().map(|(name, attempts)| (&**name, *attempts)).collect(),
            missing: self.members.saturating_sub(self.nodes.len()),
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

/// Returns the summary, and the number of requests behind its success rate.
fn summarize(sample: &Sample) -> (NodeSummary, u64) {
    let count = |name: &str| sample.counts.get(name).copied().unwrap_or(0);
    let mut latencies = LatencyHistogram::default();
    for histogram in ["read", "write"].iter().filter_map(|name| sample.times.get(*name)) {
        latencies.add(histogram);
    }
    let total = count("ok") + count("quorum") + count("overloaded") + count("error");
    let success_rate = if total > 0 { Some(round(count("ok") as f64 / total as f64)) } else { None };
    let requests = round(rate(count("reads") + count("writes"), sample));
    ((requests, latencies.percentile(0.99).map(round), success_rate), total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(t: u64, reads: u64, failed: u64) -> Sample {
        let counts = [("reads", reads), ("ok", reads - failed), ("quorum", failed)];
        let counts = counts.map(|(name, count)| (name.to_owned(), count)).into();
        Sample { t, span: 2_000, counts, times: BTreeMap::new(), members: 3 }
    }

    fn add(series: &mut ClusterSeries, name: &str, offset: i64, samples: &[Sample]) {
        series.add((NodeId::from_name(name), &name.into()), offset, samples);
    }

    #[test]
    fn each_sample_is_counted_once() {
        let mut series = ClusterSeries::default();
        add(&mut series, "a", 0, &[sample(2_000, 200, 0), sample(4_000, 400, 100)]);
        add(&mut series, "b", 0, &[sample(4_000, 20, 0)]);
        add(&mut series, "b", 0, &[sample(4_000, 20, 0)]);

        let recent = series.since(2_000, 10_000);

        assert_eq!(recent.iter().map(|interval| interval.t).collect::<Vec<_>>(), [4_000]);
        assert_eq!((recent[0].rates["reads"], recent[0].rates["quorum"]), (210.0, 50.0));
        assert_eq!(recent[0].nodes["a"], (200.0, None, Some(0.75)));
        assert_eq!((recent[0].attempts["a"], recent[0].attempts["b"]), (400, 20));
        assert_eq!(
            (series.last_sample_end(NodeId::from_name("a")), series.last_sample_end(NodeId::from_name("c"))),
            (4_000, 0)
        );
    }

    #[test]
    fn sums_say_how_many_nodes_they_lack() {
        let mut series = ClusterSeries::default();
        // b joins after the first interval, and c has restarted after the second.
        let before_join = Sample { members: 1, ..sample(2_000, 2, 0) };
        add(&mut series, "a", 0, &[before_join, sample(4_000, 2, 0), sample(6_000, 2, 0)]);
        add(&mut series, "b", 0, &[sample(4_000, 2, 0), sample(6_000, 2, 0)]);
        add(&mut series, "c", 0, &[sample(6_000, 2, 0)]);
        assert_eq!(Vec::from_iter(series.since(0, u64::MAX).iter().map(|point| point.missing)), [0, 1, 0]);
    }

    #[test]
    fn samples_are_aligned_despite_clock_skew() {
        let mut series = ClusterSeries::default();
        add(&mut series, "a", 0, &[sample(100_000, 2, 0)]);
        add(&mut series, "b", 61_900, &[sample(162_000, 2, 0)]);
        add(&mut series, "c", -900, &[sample(100_000, 2, 0)]);
        assert_eq!(series.since(0, u64::MAX).len(), 1);
    }

    #[test]
    fn only_complete_recent_intervals_are_returned() {
        let mut series = ClusterSeries::default();
        let all: Vec<Sample> = (1..=1_000).map(|n| sample(2_000 * n, 0, 0)).collect();
        add(&mut series, "a", 0, &all);
        assert_eq!(series.since(0, u64::MAX).len(), MAX_SAMPLES);
        assert_eq!(series.since(1_996_000, 2_000_100).len(), 1);
    }
}
