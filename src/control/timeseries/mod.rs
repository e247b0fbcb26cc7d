//! The dashboard's history: a sample of this node's metrics every 2 s for the last 15 minutes, and recent cluster
//! events. The HTTP API sums the samples of all nodes, so the charts survive a page reload.
//!
//! Samples are aligned to even seconds of the wall clock, so that those of different nodes cover the same intervals.

mod reading;
mod sample;

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sloop_replication::ring::{Liveness, Member, View};
use sloop_runtime::clock::Clock;
use tokio::sync::watch;
use tokio::time::sleep;

use self::sample::Sampler;
pub(crate) use self::sample::{CurrentStats, PeerTraffic, Sample};
use super::cluster_snapshot::ClusterSnapshot;
use super::recorder::Recorder;

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Number of samples retained, which covers 15 minutes. A sample typically takes 2 KiB, and at most 10 KiB.
pub(crate) const MAX_SAMPLES: usize = 450;

const MAX_EVENTS: usize = 50;

/// The recent samples and events of a node, in bounded memory.
#[derive(Clone, Debug, Default)]
pub struct TimeSeries {
    samples: VecDeque<Sample>,
    pub current: CurrentStats,
    /// The recent events, oldest first.
    pub events: VecDeque<Event>,
}

impl TimeSeries {
    /// Returns the samples that ended after `since`, oldest first. If `since` is later than the last sample, the clock
    /// has stepped backwards, and all samples are returned.
    pub(crate) fn since(&self, since: u64) -> impl Iterator<Item = &Sample> {
        let since = if self.samples.back().is_some_and(|last| last.t < since) { 0 } else { since };
        let first = self.samples.partition_point(|sample| sample.t <= since);
        self.samples.range(first..)
    }

    /// Returns the last `count` samples.
    pub(crate) fn latest(&self, count: usize) -> impl Iterator<Item = &Sample> {
        self.samples.iter().rev().take(count)
    }

    pub(super) fn add(&mut self, (sample, current): (Sample, CurrentStats)) {
        // The clock may have stepped backwards.
        while self.samples.back().is_some_and(|last| sample.t <= last.t) {
            self.samples.pop_back();
        }
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        self.current = current;
    }

    pub(super) fn add_events(&mut self, t: u64, texts: Vec<String>) {
        self.events.extend(texts.into_iter().map(|text| Event { t, text }));
        let excess = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..excess);
    }
}

/// Records samples and cluster events. Never returns.
pub async fn record(
    mut snapshots: watch::Receiver<ClusterSnapshot>,
    recorder: Arc<Recorder>,
    series: watch::Sender<TimeSeries>,
) -> Infallible {
    let clock = Clock::start();
    let mut sampler = Sampler::default();
    let mut previous = None;
    let mut last_sample_end = 0;
    snapshots.mark_changed();
    let interval_ms = u64::try_from(SAMPLE_INTERVAL.as_millis()).expect("two seconds");
    let wall = || clock.now().wall.0;
    loop {
        tokio::select! {
            () = sleep(Duration::from_millis(interval_ms - wall() % interval_ms)) => {
                // Round to an even second, because the timer and the wall clock drift slightly.
                let t = (wall() + interval_ms / 2) / interval_ms * interval_ms;
                if t == std::mem::replace(&mut last_sample_end, t) {
                    continue;
                }
                let uptime = Duration::from_micros(clock.instant().0);
                if let Some((sample, current)) = sampler.take(t, uptime, &recorder) {
                    let view = snapshots.borrow().view.clone();
                    let members = view.iter().flat_map(|view| &view.members);
                    let members = members.filter(|member| !member.is_removed).count();
                    series.send_modify(|series| series.add((Sample { members, ..sample }, current)));
                }
            }
            changed = snapshots.changed() => {
                if changed.is_err() {
                    // The node is shutting down.
                    std::future::pending::<()>().await;
                }
                let view = snapshots.borrow().view.clone();
                let summary = view.map(|view| ClusterSummary::of(&view, previous.as_ref()));
                if let (Some(summary), Some(before)) = (&summary, &previous) {
                    let texts = summary.events_since(before);
                    series.send_modify(|series| series.add_events(wall(), texts));
                }
                previous = summary;
            }
        }
    }
}

/// A change in the cluster, such as a node going down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Event {
    /// Time of the event, in milliseconds since the Unix epoch.
    pub t: u64,
    /// Human-readable description.
    pub text: String,
}

/// A summary of the cluster's state. Events are derived by comparing successive summaries.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterSummary {
    layout: u64,
    is_changing: bool,
    nodes: BTreeMap<String, Presence>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    /// The failure detector has not heard from the node yet, and so counts it as down.
    Unseen,
    Up,
    Down,
}

impl ClusterSummary {
    fn of(view: &View, before: Option<&ClusterSummary>) -> ClusterSummary {
        let presence = |member: &Member| match before.and_then(|before| before.nodes.get(&*member.name)) {
            _ if member.liveness != Liveness::Down => Presence::Up,
            None | Some(Presence::Unseen) => Presence::Unseen,
            Some(Presence::Up | Presence::Down) => Presence::Down,
        };
        ClusterSummary {
            layout: view.layout.id().number,
            is_changing: view.change.is_some(),
            nodes: view.members.iter().map(|member| (member.name.to_string(), presence(member))).collect(),
        }
    }

    /// Describes the changes since an earlier state.
    fn events_since(&self, before: &ClusterSummary) -> Vec<String> {
        let removed = before.nodes.keys().filter(|name| !self.nodes.contains_key(*name));
        let mut changes: Vec<String> = removed.map(|name| format!("{name} left")).collect();
        changes.extend(self.nodes.iter().filter_map(|(name, presence)| match (before.nodes.get(name), presence) {
            (None, _) => Some(format!("{name} joined")),
            (Some(Presence::Up), Presence::Down) => Some(format!("{name} went down")),
            (Some(Presence::Down), Presence::Up) => Some(format!("{name} came back")),
            _ => None,
        }));
        if self.is_changing && !before.is_changing {
            changes.push("Data transfer started".to_owned());
        }
        if self.layout != before.layout {
            changes.push(format!("Layout {} is active", self.layout));
        }
        changes
    }
}

/// Returns the names of all metrics that are sampled.
#[cfg(test)]
pub(super) fn dashboard_metrics() -> impl Iterator<Item = &'static str> {
    [&reading::COUNTERS[..], &reading::HISTOGRAMS, &reading::GAUGES]
        .concat()
        .into_iter()
        .map(|selector| selector.metric)
}

#[cfg(test)]
mod tests;
