//! Measures a core's *lags*: how long it waits for its CPU, its disk and the network. `membership/slowness.rs` compares
//! them with those of other nodes (docs/internals/slow-nodes.md).
//!
//! A core is not blamed for the time that its own work explains, since that work would follow its keys to another node.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_wire::timeouts::PING_INTERVAL;
use sloop_wire::types::{Instant, NodeId};

use super::ShardState;
use super::continuations::RpcPurpose;
use super::verdict::Verdict;
use crate::ids::LoadId;
use crate::io::{Effect, LoadResult};
use crate::peer::{PeerRequest, PeerResponse, PeerResult};
use crate::ring::{CoreLags, LAG_PERIOD, Lags, Member, Proximity, Resource, TOLERATED_LAG_MS};

/// Number of periods that the lags cover. A core stops measuring when it has had no request for as long.
const PERIODS: usize = 20;

/// Number of periods in which [`CoreLags::sustained`] and [`CoreLags::peak`] have been reached. A single stall affects
/// at most three.
const SUSTAINED_PERIODS: usize = 4;
const PEAK_PERIODS: usize = 2;

/// The throughput that a core may expect of a healthy disk or network.
const BYTES_PER_MICROSECOND: u64 = 100;

/// The samples of one core.
#[derive(Debug, Default)]
pub(crate) struct LagMeter {
    /// When the next probe of the CPU and the network is due, or `None` if the core is idle.
    pub(crate) probe_at: Option<Instant>,
    requested_at: Instant,
    /// The CPU time of the core's thread, as of the last tick.
    pub(crate) cpu_time: Duration,
    /// The bytes of the node's flushes and merges that may be ahead of the core on the disk, as of the last tick.
    pub(crate) background_bytes: u64,
    /// The bytes that the core has recently written or loaded. Each probe halves them.
    recent_bytes: u64,
    /// The load that is being timed, and its start.
    load: Option<(LoadId, Instant)>,
    /// The node that got the last ping, and whether it has responded promptly.
    target: Option<(NodeId, bool)>,
    current: Period,
    /// The last periods, newest first.
    history: VecDeque<PeriodLags>,
}

#[derive(Debug, Default)]
struct Period {
    started_at: Instant,
    cpu_time_at_start: Duration,
    samples: [Samples; Resource::ALL.len()],
}

/// The weighted samples of one resource.
#[derive(Clone, Copy, Debug, Default)]
struct Samples {
    weight: f64,
    /// The weighted sum in seconds.
    sum: f64,
    /// The sum without the time that the node's own bytes take.
    discounted_sum: f64,
    longest: Duration,
}

#[derive(Clone, Copy, Debug)]
struct PeriodLags {
    measured: Lags,
    /// The part that the core's own work does not explain.
    discounted: Lags,
    longest: Lags,
}

impl LagMeter {
    /// Records that the core writes or loads so many bytes.
    #[inline]
    pub(crate) fn on_transfer(&mut self, bytes: usize) {
        self.recent_bytes += bytes as u64;
    }

    /// Adds a sample.
    ///
    /// Timers and pings sample the time evenly. The disk is sampled once per operation, so that the many fast ones of a
    /// busy core would hide a stall, which holds up all that arrive meanwhile. They are therefore weighted by duration.
    pub(crate) fn record(&mut self, resource: Resource, wait: Duration) {
        let (weight, background_bytes) =
            if resource.is_disk() { (wait.as_secs_f64(), self.background_bytes) } else { (1.0, 0) };
        let explained = Duration::from_micros((self.recent_bytes + background_bytes) / BYTES_PER_MICROSECOND);
        let samples = &mut self.current.samples[resource as usize];
        samples.weight += weight;
        samples.sum += wait.as_secs_f64() * weight;
        samples.discounted_sum += wait.saturating_sub(explained).as_secs_f64() * weight;
        samples.longest = samples.longest.max(wait);
    }

    /// Starts timing a load, unless another is being timed.
    pub(crate) fn on_load(&mut self, now: Instant, load: LoadId) {
        self.load.get_or_insert((load, now));
    }

    pub(crate) fn on_loaded(&mut self, now: Instant, load: LoadId, result: &LoadResult) {
        if let Ok(Some(versions)) = result {
            self.on_transfer(versions.bytes());
        }
        // A load that takes no time has not needed the disk.
        if let Some((_, started_at)) = self.load.take_if(|(timed, _)| *timed == load)
            && now > started_at
        {
            self.record(Resource::DiskReads, now.since(started_at));
        }
    }

    /// Handles the response to a ping, or the failure of the RPC.
    pub(crate) fn on_pong(&mut self, now: Instant, from: NodeId, sent_at: Instant, response: &PeerResult) {
        if *response != Ok(PeerResponse::Ack) {
            return;
        }
        let wait = now.since(sent_at);
        self.record(Resource::Network, wait);
        if wait.as_millis() <= TOLERATED_LAG_MS.into() {
            self.target = Some((from, true));
        }
    }

    #[cold]
    fn start(&mut self, now: Instant) {
        let current = Period { started_at: now, cpu_time_at_start: self.cpu_time, ..Period::default() };
        *self =
            LagMeter { probe_at: Some(now + PING_INTERVAL), cpu_time: self.cpu_time, current, ..LagMeter::default() };
    }

    /// Ends the current period if its time is up, and then returns the lags.
    fn finish_period(&mut self, now: Instant) -> Option<CoreLags> {
        let elapsed = now.since(self.current.started_at);
        if elapsed + PING_INTERVAL / 2 < LAG_PERIOD {
            return None;
        }
        let next = Period { started_at: now, cpu_time_at_start: self.cpu_time, ..Period::default() };
        let Period { cpu_time_at_start, samples, .. } = std::mem::replace(&mut self.current, next);
        // A busy core notices everything late, so a wait counts only in proportion to the time that it has not run.
        let off_cpu = elapsed.saturating_sub(self.cpu_time.saturating_sub(cpu_time_at_start));
        let share = off_cpu.div_duration_f64(elapsed);
        let mean_ms = |sum: f64, weight: f64| (weight > 0.0).then(|| to_millis(Duration::from_secs_f64(sum / weight)));
        let lags = PeriodLags {
            measured: samples.map(|samples| mean_ms(samples.sum, samples.weight)),
            discounted: samples.map(|samples| mean_ms(samples.discounted_sum * share, samples.weight)),
            longest: samples.map(|samples| (samples.weight > 0.0).then(|| to_millis(samples.longest))),
        };
        self.history.push_front(lags);
        // A pause that has stretched the period counts twice, so that it takes two of them to make a node slow.
        if elapsed > LAG_PERIOD + 2 * PING_INTERVAL {
            self.history.push_front(lags);
        }
        self.history.truncate(PERIODS);
        Some(CoreLags {
            sustained: self.reached_in(SUSTAINED_PERIODS, |period| period.discounted),
            peak: self.reached_in(PEAK_PERIODS, |period| period.measured),
            longest: self.reached_in(SUSTAINED_PERIODS, |period| period.longest),
        })
    }

    /// Returns the highest lags that at least so many periods have reached.
    fn reached_in(&self, periods: usize, select: fn(&PeriodLags) -> Lags) -> Lags {
        Resource::ALL.map(|resource| {
            let mut lags = Vec::from_iter(self.history.iter().filter_map(|period| select(period)[resource as usize]));
            lags.sort_unstable();
            lags.into_iter().nth_back(periods - 1)
        })
    }
}

fn to_millis(wait: Duration) -> u16 {
    u16::try_from(wait.as_millis()).unwrap_or(u16::MAX)
}

impl ShardState {
    /// Records that the core has a request, and so has to measure its lags.
    #[inline]
    pub(crate) fn keep_measuring_lags(&mut self) {
        if self.lag.probe_at.is_none() && self.view.members.len() > 1 {
            self.lag.start(self.now.instant);
        }
        self.lag.requested_at = self.now.instant;
    }

    /// Probes the CPU and the network if that is due, and reports the lags at the end of a period.
    pub(crate) fn probe_lags(&mut self) {
        let now = self.now.instant;
        let Some(due_at) = self.lag.probe_at.take_if(|due_at| *due_at <= now) else { return };
        if now.since(self.lag.requested_at) > LAG_PERIOD * PERIODS as u32 && !self.view.is_demoted(self.view.me) {
            return;
        }
        // A fixed interval could keep in step with the periods of a CPU quota.
        let random = seahash::hash(&now.0.to_le_bytes()) as u8;
        self.lag.probe_at = Some(now + PING_INTERVAL / 2 + PING_INTERVAL * random.into() / 256);
        self.lag.record(Resource::Cpu, now.since(due_at));
        self.lag.recent_bytes /= 2;
        self.probe_network();
        self.effects.extend(self.lag.finish_period(now).map(Effect::Lags));
    }

    /// Pings the same nearby node while it responds promptly, and otherwise the next one. A healthy core thus settles
    /// on a healthy peer, and only one whose own network is slow finds none. Peers in its own zone share its uplink, so
    /// they are used only if there are too few others.
    fn probe_network(&mut self) {
        let now = self.now.instant;
        let view = &*self.view;
        let is_near = |member: &&Member| member.proximity != Proximity::Remote || member.rtt.is_zero();
        let (previous, has_responded) = self.lag.target.unwrap_or((view.me, false));
        let start = view.members.partition_point(|member| member.node < previous) + usize::from(!has_responded);
        let members = view.members.iter().cycle().skip(start).take(view.members.len());
        let peers = members.filter(|member| member.node != view.me).filter(is_near);
        // It takes two peers to tell which end of a link is slow.
        let (Some(partition), Some(_)) = (self.partitions().next(), peers.clone().nth(1)) else { return };
        let mut usable = peers.filter(|member| {
            member.slowness.is_none_or(|slowness| slowness.resource.is_none())
                && self.verdict(partition, member.node) < Verdict::Unreachable
        });
        let is_in_other_zone = |member: &&Member| member.proximity != Proximity::SameZone;
        let has_other_zones = usable.clone().filter(is_in_other_zone).nth(1).is_some();
        if let Some(&Member { node, .. }) = usable.find(|member| !has_other_zones || is_in_other_zone(member)) {
            self.lag.target = Some((node, false));
            self.send(node, partition, PeerRequest::Ping(partition), RpcPurpose::LagProbe(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sustained lag after periods with one commit each. The commits take these times in milliseconds.
    fn sustained_lag(commits: &[u64], bytes: usize, cpu_percent: u32) -> Option<u16> {
        let mut meter = LagMeter::default();
        let mut now = Instant(0);
        let mut lags = CoreLags::default();
        meter.on_transfer(bytes);
        for millis in commits {
            now = now + LAG_PERIOD;
            meter.cpu_time += LAG_PERIOD * cpu_percent / 100;
            meter.record(Resource::DiskWrites, Duration::from_millis(*millis));
            lags = meter.finish_period(now).unwrap();
        }
        assert!(
            lags.peak[Resource::DiskWrites as usize] > Some(0),
            "other nodes compare themselves with the full wait"
        );
        lags.sustained[Resource::DiskWrites as usize]
    }

    #[test]
    fn only_repeated_stalls_are_a_lag() {
        assert_eq!(sustained_lag(&[40; 3], 0, 0), None);
        assert_eq!(sustained_lag(&[1, 900, 900, 900, 1], 0, 0), Some(1));
        assert_eq!(sustained_lag(&[40, 1, 1].repeat(4), 0, 0), Some(40));
        assert_eq!(sustained_lag(&[[40; PERIODS], [1; PERIODS]].concat(), 0, 0), Some(1));
    }

    /// Returns the sustained lag and the longest wait after periods that each have commits of these microseconds.
    fn busy_lag(commits: &[u64], background_bytes: u64) -> [Option<u16>; 2] {
        let mut meter = LagMeter { background_bytes, ..LagMeter::default() };
        let mut lags = CoreLags::default();
        for period in 1..=4 {
            for micros in commits {
                meter.record(Resource::DiskWrites, Duration::from_micros(*micros));
            }
            lags = meter.finish_period(Instant(0) + LAG_PERIOD * period).unwrap();
        }
        [lags.sustained, lags.longest].map(|lags| lags[Resource::DiskWrites as usize])
    }

    #[test]
    fn fast_commits_do_not_hide_a_stall() {
        assert_eq!(busy_lag(&[vec![100; 4_000], vec![100_000]].concat(), 0), [Some(20), Some(100)]);
    }

    #[test]
    fn waiting_for_own_merges_is_not_a_lag() {
        assert_eq!(busy_lag(&[18_000; 25], 2 << 20)[0], Some(0));
    }

    #[test]
    fn own_work_is_not_a_lag() {
        assert_eq!(sustained_lag(&[40; 4], 4 << 20, 0), Some(0));
        assert_eq!(sustained_lag(&[40; 4], 0, 95), Some(2));
    }
}
