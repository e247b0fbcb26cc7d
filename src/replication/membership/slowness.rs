//! Decides whether this node is slow, and which slow nodes are demoted (docs/internals/slow-nodes.md).
//!
//! Only a node itself decides that it is slow, by comparing its lags with those of the others. They all adopt its
//! decision, and so agree on the order of a key's proposers. The cap on demotions and their growing length follow
//! Envoy's outlier detection.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sloop_wire::backoff::Backoff;
use sloop_wire::timeouts::{DEFAULT_HEDGE_DELAY, MAX_HINT_WAIT, PEER_COOLDOWN, YIELD_TIME};
use sloop_wire::types::{CoreId, Instant, NodeId};

use crate::ring::{CoreLags, LAG_PERIOD, LagReport, Lags, Layout, Member, Resource, Slowness, TOLERATED_LAG_MS};

/// The outlier threshold is this factor times the peers' median, plus [`TOLERATED_LAG_MS`].
const OUTLIER_FACTOR: u32 = 3;

/// Number of members with which a node compares itself. In a large cluster, it hears from about this many per second.
const COMPARED_MEMBERS: usize = 8;

/// A core that has not reported for this long is idle.
const MAX_REPORT_AGE: Duration = LAG_PERIOD.saturating_mul(4);

/// How long a node stays slow after its lag has fallen. This doubles with each relapse, because some nodes lag only
/// under load. The minimum also applies after a restart, and covers the wait for hints.
const DEMOTION_BACKOFF: Backoff = Backoff { min: MAX_HINT_WAIT, max: MAX_HINT_WAIT.saturating_mul(16) };

/// The lags of this node's cores, and the reports of the other members.
#[derive(Debug, Default)]
pub(super) struct SlownessDetector {
    is_enabled: bool,
    cores: BTreeMap<CoreId, (Instant, CoreLags)>,
    /// The lags of the members that have reported last, newest first.
    peers: VecDeque<(NodeId, Lags)>,
    /// The announcements of other members, and when each was last repeated. They expire after [`PEER_COOLDOWN`].
    slow_peers: BTreeMap<NodeId, (Instant, Slowness)>,
    excessive_since: Option<Instant>,
    own: Option<Slowness>,
    slow_until: Instant,
    /// Number of times that this node has become slow in close succession.
    episodes: u32,
    announce_until: Instant,
    version: u64,
}

/// The round trip to the nearest node that shares a partition with this one, which is 0 within a region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReplicaRtt {
    pub(super) rtt: Duration,
    /// Includes an increase that is not confirmed yet, and so still looks like a lag to the cores.
    pub(super) upper_bound: Duration,
}

impl SlownessDetector {
    /// Creates a detector. A node that has restarted starts out slow, because it has cold caches and missed writes.
    pub(super) fn new(now: Instant, is_enabled: bool, has_restarted: bool) -> SlownessDetector {
        let lag_ms = DEFAULT_HEDGE_DELAY.as_millis() as u16;
        let restart = Slowness { resource: None, core: CoreId(0), lag_ms, is_avoidable: true };
        let own = (is_enabled && has_restarted).then_some(restart);
        SlownessDetector { is_enabled, own, slow_until: now + DEMOTION_BACKOFF.min, ..SlownessDetector::default() }
    }

    pub(super) fn on_core_lags(&mut self, now: Instant, core: CoreId, lags: CoreLags) {
        if self.is_enabled {
            self.cores.insert(core, (now, lags));
        }
    }

    pub(super) fn on_report(&mut self, now: Instant, from: NodeId, report: LagReport) {
        self.peers.retain(|(node, _)| *node != from);
        if report.lags != Lags::default() {
            self.peers.push_front((from, report.lags));
            self.peers.truncate(COMPARED_MEMBERS);
        }
        let previous = match report.slowness {
            Some(slowness) => self.slow_peers.insert(from, (now, slowness)),
            None => self.slow_peers.remove(&from),
        };
        self.version += u64::from(previous.map(|(_, slowness)| slowness) != report.slowness);
    }

    /// Returns what this node tells the others.
    pub(super) fn report(&self) -> LagReport {
        let highest = |resource| self.cores.values().filter_map(|(_, lags)| lags.peak[resource as usize]).max();
        LagReport { lags: Resource::ALL.map(highest), slowness: self.own }
    }

    /// Returns why another member has announced that it is slow.
    pub(super) fn of_peer(&self, node: NodeId) -> Option<Slowness> {
        self.slow_peers.get(&node).map(|(_, slowness)| *slowness)
    }

    /// Returns a number that increases whenever the slowness of any member changes.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether to ping a member: to tell it of a change, to learn whether it has begun to lag along with this
    /// node, or because its own announcement is about to expire.
    pub(super) fn needs_packet(&self, now: Instant, node: NodeId) -> bool {
        let is_deciding = self.excessive_since.is_some_and(|since| now.since(since) < LAG_PERIOD);
        now < self.announce_until
            || (is_deciding && self.peers.iter().any(|(other, _)| *other == node))
            || self.slow_peers.get(&node).is_some_and(|(heard_at, _)| now.since(*heard_at) > PEER_COOLDOWN / 2)
    }

    /// Decides whether this node is slow.
    pub(super) fn update(
        &mut self,
        now: Instant,
        is_up: impl Fn(NodeId) -> bool,
        replica_rtt: impl Fn() -> ReplicaRtt,
    ) {
        self.cores.retain(|_, (reported_at, _)| now.since(*reported_at) < MAX_REPORT_AGE);
        self.peers.retain(|(node, _)| is_up(*node));
        let expired = self.slow_peers.extract_if(.., |_, (heard_at, _)| now.since(*heard_at) > PEER_COOLDOWN);
        self.version += expired.count() as u64;
        let previous = self.own;
        if now >= self.slow_until {
            self.own = None;
        }
        let excessive = Resource::ALL.into_iter().filter_map(|resource| self.excessive_lag(resource, &replica_rtt));
        // A core that does not run also notices its disk and its pings late.
        let weight = |slowness: &Slowness| if slowness.resource == Some(Resource::Cpu) { OUTLIER_FACTOR } else { 1 };
        let longest_ms = |slowness: &Slowness| {
            u32::from(slowness.resource.and_then(|resource| self.longest_wait_ms(slowness.core, resource)).unwrap_or(0))
        };
        match excessive.max_by_key(|slowness| longest_ms(slowness) * weight(slowness)) {
            Some(slowness) => self.on_excessive_lag(now, slowness),
            None => self.excessive_since = None,
        }
        if let Some(own) = &mut self.own {
            own.is_avoidable = own.lag() > replica_rtt().rtt;
        }
        let standing = |slowness: Slowness| (slowness.is_avoidable, slowness.resource.is_some());
        if self.own.map(standing) != previous.map(standing) {
            self.announce_until = now + YIELD_TIME;
        }
        self.version += u64::from(self.own != previous);
    }

    fn on_excessive_lag(&mut self, now: Instant, slowness: Slowness) {
        // The other nodes may be about to report the same.
        if now.since(*self.excessive_since.get_or_insert(now)) < LAG_PERIOD {
            return;
        }
        if self.own.is_none_or(|own| own.resource.is_none()) {
            let is_relapse = now < self.slow_until + DEMOTION_BACKOFF.delay(self.episodes);
            self.episodes = if is_relapse { self.episodes + 1 } else { 1 };
        }
        self.slow_until = now + DEMOTION_BACKOFF.delay(self.episodes);
        // Each change makes a new view on all nodes.
        let is_similar = |own: Slowness| {
            own.resource == slowness.resource && (own.lag() / 2..own.lag() * 5 / 4).contains(&slowness.lag())
        };
        if !self.own.is_some_and(is_similar) {
            self.own = Some(slowness);
        }
    }

    fn excessive_lag(&self, resource: Resource, replica_rtt: impl Fn() -> ReplicaRtt) -> Option<Slowness> {
        let lags = self.cores.iter().filter_map(|(core, (_, lags))| Some((lags.sustained[resource as usize]?, *core)));
        let (lag_ms, core) = lags.max()?;
        let excess_ms = u32::from(lag_ms.checked_sub(TOLERATED_LAG_MS)?);
        let excess_ms = excess_ms.checked_sub(OUTLIER_FACTOR * u32::from(self.median_peer_lag_ms(resource)?))?;
        let distance = if resource == Resource::Network { replica_rtt().upper_bound } else { Duration::ZERO };
        let stall_ms = if resource.is_disk() { self.longest_wait_ms(core, resource) } else { None };
        let slowness =
            Slowness { resource: Some(resource), core, lag_ms: stall_ms.unwrap_or(lag_ms), is_avoidable: false };
        (u128::from(excess_ms) > distance.as_millis()).then_some(slowness)
    }

    fn longest_wait_ms(&self, core: CoreId, resource: Resource) -> Option<u16> {
        self.cores.get(&core)?.1.longest[resource as usize]
    }

    /// Returns the upper median of the other members' lags, or `None` if none of them uses the resource.
    fn median_peer_lag_ms(&self, resource: Resource) -> Option<u16> {
        let comparable = |&(_, [cpu, writes, reads, network]): &(NodeId, Lags)| {
            let lag = match resource {
                Resource::Cpu => cpu?,
                Resource::DiskWrites => writes?,
                // A node without loads has everything cached.
                Resource::DiskReads => reads.max(writes).unwrap_or(0),
                Resource::Network => network?,
            };
            // A peer that waits for its CPU delays this node's pings, and would serve no request sooner.
            cpu.max(Some(lag))
        };
        let mut lags = Vec::from_iter(self.peers.iter().filter_map(comparable));
        lags.sort_unstable();
        lags.get(lags.len() / 2).copied()
    }
}

/// Demotes the slow members if they are a minority of the layout. If they are not, it tries again without those that
/// have only restarted.
pub(super) fn demote_slow_members(members: &mut [Member], layout: &Layout) {
    for includes_restarts in [true, false] {
        let qualifies =
            |slowness: Slowness| slowness.is_avoidable && (includes_restarts || slowness.resource.is_some());
        let is_slow = |member: &Member| member.slowness.is_some_and(qualifies) && layout.contains(member.node);
        if 2 * members.iter().filter(|member| is_slow(member)).count() < layout.nodes().len() {
            for member in members {
                member.is_demoted = is_slow(member);
            }
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::{ReplicationConfig, View};

    const FAST: Lags = [Some(0), Some(1), None, Some(0)];
    const SLOW_DISK: Lags = [Some(0), Some(40), None, Some(0)];
    const SLOW_CPU: Lags = [Some(20), Some(40), None, Some(0)];
    const SLOW_NETWORK: Lags = [Some(0), Some(1), None, Some(40)];

    struct Node {
        detector: SlownessDetector,
        now: Instant,
        replica_rtt: ReplicaRtt,
    }

    impl Node {
        fn among(peers: &[Lags]) -> Node {
            let mut detector = SlownessDetector::new(Instant(0), true, false);
            for (&lags, id) in peers.iter().zip(1..) {
                detector.on_report(Instant(0), NodeId(id), LagReport { lags, slowness: None });
            }
            Node { detector, now: Instant(0), replica_rtt: ReplicaRtt::default() }
        }

        fn run(&mut self, lags: Lags, seconds: u32) -> Option<Slowness> {
            for _ in 0..2 * seconds {
                self.now = self.now + LAG_PERIOD;
                self.detector.on_core_lags(
                    self.now,
                    CoreId(0),
                    CoreLags { sustained: lags, peak: lags, longest: lags },
                );
                self.detector.update(self.now, |_| true, || self.replica_rtt);
            }
            self.detector.own
        }
    }

    #[test]
    fn only_an_outlier_is_slow() {
        let cause = |own, peers: &[Lags]| Node::among(peers).run(own, 1)?.resource;
        assert_eq!(cause(SLOW_DISK, &[FAST, FAST]), Some(Resource::DiskWrites));
        assert_eq!(cause(SLOW_CPU, &[FAST, FAST, FAST, SLOW_CPU]), Some(Resource::Cpu));
        assert_eq!(cause(SLOW_DISK, &[FAST, SLOW_DISK]), None);
        assert_eq!(cause(SLOW_NETWORK, &[SLOW_CPU, SLOW_CPU]), None, "its peers answer pings late");
        assert_eq!(cause(SLOW_DISK, &[Lags::default(); 2]), None, "idle peers may have the same disks");
    }

    #[test]
    fn lone_replica_of_a_distant_region_is_not_worth_avoiding() {
        let rtt = Duration::from_millis(80);
        let mut node = Node { replica_rtt: ReplicaRtt { rtt, upper_bound: rtt }, ..Node::among(&[FAST, FAST]) };
        assert_eq!(node.run(SLOW_NETWORK, 1), None);
        assert!(!node.run(SLOW_DISK, 1).unwrap().is_avoidable);
    }

    #[test]
    fn repeated_demotions_back_off() {
        let mut node = Node::among(&[FAST, FAST]);
        for (healthy_for, hold) in [(0, 20), (5, 40), (5, 80), (100, 20)] {
            node.run(FAST, healthy_for);
            node.run(SLOW_DISK, 1);
            assert!(node.run(FAST, hold - 1).is_some() && node.run(FAST, 1).is_none(), "{hold} s");
        }
    }

    #[test]
    fn announcement_expires_behind_a_cut_link() {
        let mut node = Node::among(&[]);
        node.detector.on_report(node.now, NodeId(1), SlownessDetector::new(node.now, true, true).report());
        node.run(FAST, 6);
        assert!(node.detector.of_peer(NodeId(1)).is_some() && node.detector.needs_packet(node.now, NodeId(1)));
        node.run(FAST, 6);
        assert_eq!(node.detector.of_peer(NodeId(1)), None);
    }

    #[test]
    fn majority_is_never_demoted() {
        let restarted = SlownessDetector::new(Instant(0), true, true).own;
        let lagging = Node::among(&[FAST]).run(SLOW_DISK, 1);
        let demoted = |announced: [Option<Slowness>; 3]| {
            let [View { mut members, layout, .. }, ..] = View::three_nodes(ReplicationConfig::default());
            for (member, slowness) in members.iter_mut().zip(announced) {
                member.slowness = slowness;
            }
            demote_slow_members(&mut members, &layout);
            [0, 1, 2].map(|i| members[i].is_demoted)
        };
        assert_eq!(demoted([restarted, None, None]), [true, false, false]);
        assert_eq!(demoted([restarted, lagging, None]), [false, true, false]);
        assert_eq!(demoted([lagging, lagging, None]), [false; 3]);
    }
}
