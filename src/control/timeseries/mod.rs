//! Samples of this node in the last 15 minutes, one every 2 s, and events in the cluster. The dashboard adds the
//! samples of all nodes ([`http`](super::http)), so it shows the past even after a reload.
//!
//! Samples end at even seconds of the wall clock, so samples of several nodes with the same time cover the same period.

mod reading;
mod sample;

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sloop_protocol::ring::{Liveness, View};
use sloop_runtime::clock::Clock;
use tokio::sync::watch;
use tokio::time::sleep;

use self::sample::Sampler;
pub(crate) use self::sample::{CurrentStats, PeerTraffic, Sample};
use super::cluster_snapshot::ClusterSnapshot;
use super::recorder::Recorder;

/// Time from one sample to the next.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Samples that are kept: 15 minutes. One takes 2 KiB, and never more than 10 KiB.
pub(crate) const MAX_SAMPLES: usize = 450;

/// Events that are kept.
const MAX_EVENTS: usize = 50;

/// The history of a node, in bounded memory.
#[derive(Clone, Debug, Default)]
pub struct TimeSeries {
    samples: VecDeque<Sample>,
    pub current: CurrentStats,
    /// Oldest first.
    pub events: VecDeque<Event>,
}

impl TimeSeries {
    /// The samples that ended after `since`, oldest first. Returns all samples if `since` is later than the last one,
    /// because then the clock was set back.
    pub(crate) fn since(&self, since: u64) -> impl Iterator<Item = &Sample> {
        let since = if self.samples.back().is_some_and(|last| last.t < since) { 0 } else { since };
        let first = self.samples.partition_point(|sample| sample.t <= since);
        self.samples.range(first..)
    }

    pub(super) fn add(&mut self, (sample, now): (Sample, CurrentStats)) {
        // The clock may have been set back.
        while self.samples.back().is_some_and(|last| sample.t <= last.t) {
            self.samples.pop_back();
        }
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        self.current = now;
    }

    pub(super) fn add_events(&mut self, t: u64, texts: Vec<String>) {
        self.events.extend(texts.into_iter().map(|text| Event { t, text }));
        let surplus = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..surplus);
    }
}

/// Records the history of a node while it serves. Runs on the control thread.
pub async fn record(
    mut members: watch::Receiver<ClusterSnapshot>,
    recorder: Arc<Recorder>,
    history: watch::Sender<TimeSeries>,
) -> Infallible {
    let (clock, mut sampler) = (Clock::start(), Sampler::default());
    let (mut seen, mut sampled) = (None, 0);
    members.mark_changed();
    let period = u64::try_from(SAMPLE_INTERVAL.as_millis()).expect("two seconds");
    let wall = || clock.now().wall.0;
    loop {
        tokio::select! {
            () = sleep(Duration::from_millis(period - wall() % period)) => {
                // Rounds to an even second, because a timer and the wall clock differ slightly.
                let t = (wall() + period / 2) / period * period;
                if t == std::mem::replace(&mut sampled, t) {
                    continue;
                }
                let uptime = Duration::from_micros(clock.instant().0);
                if let Some(taken) = sampler.take(t, uptime, &recorder) {
                    history.send_modify(|history| history.add(taken));
                }
            }
            changed = members.changed() => {
                changed.expect("the membership is at work for as long as the node serves");
                let now = members.borrow().view.as_deref().map(ClusterSummary::of);
                if let (Some(now), Some(before)) = (&now, &seen) {
                    let texts = now.events_since(before);
                    history.send_modify(|history| history.add_events(wall(), texts));
                }
                seen = now;
            }
        }
    }
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Event {
    /// When, in milliseconds since 1970.
    pub t: u64,
    /// The event, for people.
    pub text: String,
}

/// A state of the cluster. Events are the differences between two of them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterSummary {
    layout: u64,
    is_changing: bool,
    /// For each node, whether it is down.
    nodes: BTreeMap<String, bool>,
}

impl ClusterSummary {
    fn of(view: &View) -> ClusterSummary {
        let is_down = |liveness| liveness == Liveness::Down;
        ClusterSummary {
            layout: view.layout.id().number,
            is_changing: view.change.is_some(),
            nodes: view.members.iter().map(|member| (member.name.to_string(), is_down(member.liveness))).collect(),
        }
    }

    /// The events since an earlier state.
    fn events_since(&self, before: &ClusterSummary) -> Vec<String> {
        let gone = before.nodes.keys().filter(|name| !self.nodes.contains_key(*name));
        let mut changes: Vec<String> = gone.map(|name| format!("{name} left")).collect();
        changes.extend(self.nodes.iter().filter_map(|(name, is_down)| match (before.nodes.get(name), is_down) {
            (None, _) => Some(format!("{name} joined")),
            (Some(false), true) => Some(format!("{name} went down")),
            (Some(true), false) => Some(format!("{name} came back")),
            _ => None,
        }));
        if self.is_changing && !before.is_changing {
            changes.push("Data began to move".to_owned());
        }
        if self.layout != before.layout {
            changes.push(format!("Layout {} is in force", self.layout));
        }
        changes
    }
}

/// All metrics of the dashboard that a core has.
#[cfg(test)]
pub(super) fn dashboard_metrics() -> impl Iterator<Item = &'static str> {
    [&reading::COUNTERS[..], &reading::HISTOGRAMS, &reading::GAUGES].concat().into_iter().map(|row| row.metric)
}

#[cfg(test)]
mod tests;
