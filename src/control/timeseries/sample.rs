//! Computes samples: the difference between two readings of the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::reading::Reading;
use crate::histogram::{BUCKETS, LatencyHistogram};
use crate::recorder::Recorder;

/// The activity of one node in about two seconds. Metrics that this version of sloop does not have are missing.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Sample {
    /// When the sample ended, in milliseconds since 1970 by the clock of the node: a multiple of 2,000.
    pub t: u64,
    /// Milliseconds that the sample covers.
    pub span: u64,
    /// The number of events by name: `reads`, `writes`, and so on.
    pub counts: BTreeMap<String, u64>,
    /// Durations by name.
    pub times: BTreeMap<String, LatencyHistogram>,
}

/// The current activity of a node.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CurrentStats {
    /// Busy CPUs: 0.5 is half of one.
    pub cpu: f64,
    /// Memory of the process, in bytes.
    pub memory: Option<u64>,
    /// The last values of gauges: `diskFree` and `diskSize` in bytes, and `corrupt`, 1 if a part of the store is.
    pub levels: BTreeMap<String, f64>,
    /// The traffic with other nodes.
    pub flows: Vec<PeerTraffic>,
}

/// The requests to another node, each second.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PeerTraffic {
    /// The name of the other node.
    pub peer: String,
    /// The kind of traffic: `request`, `hint`, `repair` or `transfer`.
    pub kind: String,
    /// Requests.
    pub requests: f64,
    /// Bytes of requests.
    pub sent: f64,
    /// Bytes of responses.
    pub received: f64,
}

/// Takes samples.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    last: Option<(Duration, Duration, Reading)>,
}

impl Sampler {
    /// The sample since the last call, which had another `uptime`. The first call returns `None`.
    pub(super) fn take(&mut self, t: u64, uptime: Duration, recorder: &Recorder) -> Option<(Sample, CurrentStats)> {
        let (cpu, reading) = (cpu_time(), Reading::take(recorder));
        let before = self.last.replace((uptime, cpu, reading));
        let ((uptime_before, cpu_before, before), (_, _, after)) = (before?, self.last.as_ref()?);
        let span = uptime.saturating_sub(uptime_before);
        let busy = cpu.saturating_sub(cpu_before).as_secs_f64() / span.as_secs_f64().max(f64::MIN_POSITIVE);
        let sample = Sample {
            t,
            span: u64::try_from(span.as_millis()).unwrap_or(u64::MAX),
            counts: counts(&before, after),
            times: times(&before, after),
        };
        let levels = after.gauges.iter().map(|(name, level)| ((*name).to_owned(), *level)).collect();
        Some((sample, CurrentStats { cpu: busy, memory: memory(), levels, flows: flows(&before, after, span) }))
    }
}

fn counts(before: &Reading, after: &Reading) -> BTreeMap<String, u64> {
    let since = |name: &str, count: u64| count.saturating_sub(before.counters.get(name).copied().unwrap_or(0));
    after.counters.iter().map(|(name, count)| ((*name).to_owned(), since(name, *count))).collect()
}

fn times(before: &Reading, after: &Reading) -> BTreeMap<String, LatencyHistogram> {
    let since = |name: &str, counts: &[u64]| match before.histograms.get(name) {
        Some(before) => LatencyHistogram::between(before, counts),
        None => LatencyHistogram::between(&[0; BUCKETS], counts),
    };
    after.histograms.iter().map(|(name, counts)| ((*name).to_owned(), since(name, counts))).collect()
}

/// The traffic with peers that are not idle.
fn flows(before: &Reading, after: &Reading, span: Duration) -> Vec<PeerTraffic> {
    let flow = |(ends, counts): (&(String, String), &[u64; 3])| {
        let before = before.traffic.get(ends).copied().unwrap_or_default();
        let rate = |at: usize| counts[at].saturating_sub(before[at]) as f64 / span.as_secs_f64().max(f64::MIN_POSITIVE);
        let (peer, kind) = ends.clone();
        PeerTraffic { peer, kind, requests: rate(0), sent: rate(1), received: rate(2) }
    };
    after.traffic.iter().map(flow).filter(|flow| 0.0 < flow.requests).collect()
}

/// The CPU time of this process.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// The resident memory of this process in bytes.
fn memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = resident.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1_024)
}
