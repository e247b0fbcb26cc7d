//! Computes samples: the difference between two readings of the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::reading::Reading;
use crate::histogram::{BUCKETS, LatencyHistogram};
use crate::recorder::Recorder;

/// The activity of one node during about two seconds. Metrics that the node does not have are absent.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Sample {
    /// End of the sample, in milliseconds since the Unix epoch by the node's clock. Always a multiple of 2,000.
    pub t: u64,
    /// Duration of the sample, in milliseconds.
    pub span: u64,
    /// Counter increments by name, such as `reads` and `writes`.
    pub counts: BTreeMap<String, u64>,
    /// Latency histograms by name.
    pub times: BTreeMap<String, LatencyHistogram>,
    /// Number of nodes in the cluster at that time, or 0 if it is unknown.
    #[serde(default)]
    pub members: usize,
}

/// The current activity of a node.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CurrentStats {
    /// CPU usage in cores: 0.5 is half of one core.
    pub cpu: f64,
    /// Resident memory of the process, in bytes.
    pub memory: Option<u64>,
    /// Latest gauge values: `diskSize` and `compactionDebt` in bytes, and `backpressure` from 0 to 1.
    pub levels: BTreeMap<String, f64>,
    /// Traffic to other nodes.
    pub flows: Vec<PeerTraffic>,
}

/// The traffic to another node.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PeerTraffic {
    /// The name of the other node.
    pub peer: String,
    /// The kind of traffic: `request`, `hint`, `repair` or `transfer`.
    pub kind: String,
    /// Requests per second.
    pub requests: f64,
    /// Request bytes per second.
    pub sent: f64,
    /// Response bytes per second.
    pub received: f64,
}

/// Turns successive readings of the metrics into samples.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// The uptime, the CPU time and the metrics at the previous call.
    last: Option<(Duration, Duration, Reading)>,
}

impl Sampler {
    /// Returns the sample since the previous call, or `None` on the first call. `t` is the end of the sample.
    pub(super) fn take(&mut self, t: u64, uptime: Duration, recorder: &Recorder) -> Option<(Sample, CurrentStats)> {
        let cpu = cpu_time();
        let (uptime_before, cpu_before, before) = self.last.replace((uptime, cpu, Reading::take(recorder)))?;
        let (_, _, after) = self.last.as_ref()?;
        let span = uptime.saturating_sub(uptime_before);
        let busy = cpu.saturating_sub(cpu_before).as_secs_f64() / span.as_secs_f64().max(f64::MIN_POSITIVE);
        let sample = Sample {
            t,
            span: u64::try_from(span.as_millis()).unwrap_or(u64::MAX),
            counts: counts(&before, after),
            times: latency_histograms(&before, after),
            members: 0,
        };
        let levels = after.gauges.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
        Some((
            sample,
            CurrentStats { cpu: busy, memory: resident_memory(), levels, flows: traffic_rates(&before, after, span) },
        ))
    }
}

fn counts(before: &Reading, after: &Reading) -> BTreeMap<String, u64> {
    let delta = |name: &str, count: u64| count.saturating_sub(before.counters.get(name).copied().unwrap_or(0));
    after.counters.iter().map(|(name, count)| ((*name).to_owned(), delta(name, *count))).collect()
}

fn latency_histograms(before: &Reading, after: &Reading) -> BTreeMap<String, LatencyHistogram> {
    let delta = |name: &str, counts: &[u64]| {
        LatencyHistogram::between(before.histograms.get(name).map_or(&[0; BUCKETS][..], Vec::as_slice), counts)
    };
    after.histograms.iter().map(|(name, counts)| ((*name).to_owned(), delta(name, counts))).collect()
}

/// Returns the traffic rates of all peers that are not idle.
fn traffic_rates(before: &Reading, after: &Reading, span: Duration) -> Vec<PeerTraffic> {
    let flow = |(peer_and_kind, counts): (&(String, String), &[u64; 3])| {
        let before = before.traffic.get(peer_and_kind).copied().unwrap_or_default();
        let rate = |i: usize| counts[i].saturating_sub(before[i]) as f64 / span.as_secs_f64().max(f64::MIN_POSITIVE);
        let (peer, kind) = peer_and_kind.clone();
        PeerTraffic { peer, kind, requests: rate(0), sent: rate(1), received: rate(2) }
    };
    after.traffic.iter().map(flow).filter(|flow| flow.requests > 0.0).collect()
}

/// Returns the CPU time of this process.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns the resident memory of this process, in bytes.
fn resident_memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = resident.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1_024)
}
