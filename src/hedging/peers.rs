//! Latency-aware replica selection, similar to Cassandra's dynamic snitch: which replicas to ask first, and when to
//! hedge.
//!
//! Health is tracked per core, so that a slow core cannot hide in its node's average. A replica is healthy, slow or
//! unresponsive. Latency differences between healthy replicas at the same distance are ignored, or else all
//! coordinators would herd to the same replica and make it slow. All replicas share one hedge delay, which is therefore
//! known after the first few reads, however large the cluster is. Reading all partitions from one peer would batch
//! better, but raise the p99 and the number of hedges.
//!
//! All times here exclude the round trips to distant nodes, so that distance is not mistaken for failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{DEFAULT_HEDGE_DELAY, MAX_HEDGE_DELAY, PEER_COOLDOWN, STRAGGLER_TIMEOUT};
use sloop_wire::types::{CoreId, Instant, NodeId};

use super::latency::LatencyTracker;
use crate::distance::{Distance, Proximity};
use crate::{MIN_HEDGE_DELAY, SATURATION_COOLDOWN};

/// A late response adds this to a core's slowness score, and each response to a read subtracts 1.
const LATE_PENALTY: u8 = 4;
/// A core that reaches this score counts as slow until its score is back to 0.
const SLOW_THRESHOLD: u8 = 12;
const MAX_SLOWNESS: u8 = 16;

/// A core of another node.
pub type PeerCore = (NodeId, CoreId);

/// The latency and health of all peer cores, as seen by one shard or client.
#[derive(Debug, Default)]
pub struct PeerTracker {
    cores: BTreeMap<PeerCore, Peer>,
    /// The read latency of each node that has responded to a read.
    latencies: BTreeMap<NodeId, LatencyTracker>,
    /// The nodes at other sites.
    distant: BTreeSet<NodeId>,
    /// The 33rd percentile of [`PeerTracker::p99s`].
    baseline_p99: Option<Duration>,
    ignores_delays: bool,
}

#[derive(Debug, Default)]
struct Peer {
    /// Whether the connection was lost and has not been reestablished.
    is_disconnected: bool,
    /// The earliest time at which a response could arrive, counting only requests since the core's last response.
    waiting_since: Option<Instant>,
    /// When `waiting_since` expires, if the last event was a timeout.
    forget_at: Option<Instant>,
    slowness: u8,
    is_slow: bool,
    /// When the core last reported that it is saturated.
    saturated_at: Option<Instant>,
}

/// How well a peer core responds, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The core responds as fast as the other replicas.
    Healthy,
    /// The core frequently responds more slowly than the other replicas.
    Slow,
    /// The core has requests outstanding, and has not responded to any of them for some time.
    Unresponsive,
}

/// The sort key for replica selection; lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// Whether the node is down or disconnected.
    pub is_unreachable: bool,
    is_unresponsive: bool,
    /// The band of the RTT. For a slow replica it includes the latency, so that a healthy one is preferred only if its
    /// response would arrive no later.
    band: u32,
    /// Whether the whole cluster avoids the node. `is_slow` is only this tracker's opinion.
    pub is_demoted: bool,
    is_slow: bool,
    /// Whether the replica is known to have missed writes. It is then busy catching up, probably with cold caches.
    pub is_behind: bool,
    proximity: Proximity,
    tie_breaker: u64,
}

impl Rank {
    /// The rank of a node that is no longer a member.
    pub const LAST: Rank = Rank {
        is_unreachable: true,
        is_unresponsive: true,
        band: u32::MAX,
        is_demoted: true,
        is_slow: true,
        is_behind: true,
        proximity: Proximity::Remote,
        tie_breaker: 0,
    };
}

impl PeerTracker {
    /// Creates a tracker to which every connected peer is healthy, as a baseline for comparison.
    pub fn ignoring_delays() -> PeerTracker {
        PeerTracker { ignores_delays: true, ..PeerTracker::default() }
    }

    /// Records a request to a peer core. `due_at` is the time of sending plus the round trips that the request needs.
    pub fn on_request(&mut self, peer: PeerCore, due_at: Instant) {
        if self.ignores_delays {
            return;
        }
        let peer = self.cores.entry(peer).or_default();
        peer.waiting_since = Some(peer.waiting_since(due_at).map_or(due_at, |since| since.min(due_at)));
        peer.forget_at = None;
    }

    /// Records that a request was rejected as timed out. An unresponsive core stays so, because another core of its
    /// node may have responded on its behalf.
    pub fn on_timeout(&mut self, peer: PeerCore, now: Instant) {
        if self.health(peer, now) == Health::Unresponsive {
            self.cores.entry(peer).or_default().forget_at = Some(now + PEER_COOLDOWN);
        } else {
            self.on_response(peer, None);
        }
    }

    /// Records a response. `latency` is given for reads only, and excludes the round trips.
    pub fn on_response(&mut self, (node, core): PeerCore, latency: Option<Duration>) {
        let peer = self.cores.entry((node, core)).or_default();
        peer.waiting_since = None;
        peer.is_disconnected = false;
        if let Some(latency) = latency {
            peer.slowness = peer.slowness.saturating_sub(1);
            peer.is_slow &= peer.slowness > 0;
            if self.latencies.entry(node).or_default().on_response(latency) {
                self.update_baseline_p99();
            }
        }
    }

    fn update_baseline_p99(&mut self) {
        let mut p99s = Vec::from_iter(self.p99s());
        p99s.sort_unstable();
        self.baseline_p99 = p99s.get(p99s.len().saturating_sub(1) / 3).copied();
    }

    /// Returns the p99 read latency of each node that has responded to a read. Distant nodes have more jitter, so they
    /// count only if there are no others.
    pub fn p99s(&self) -> impl Iterator<Item = Duration> {
        let has_near = self.latencies.keys().any(|node| !self.distant.contains(node));
        let counted = self.latencies.iter().filter(move |(node, _)| !has_near || !self.distant.contains(node));
        counted.map(|(_, latency)| latency.p99())
    }

    /// Takes the round-trip time of each member, and forgets the latencies of all other nodes.
    pub fn set_members(&mut self, rtts: &BTreeMap<NodeId, Duration>) {
        self.latencies.retain(|node, _| rtts.contains_key(node));
        self.distant = rtts.iter().filter(|(_, rtt)| !rtt.is_zero()).map(|(node, _)| *node).collect();
        self.update_baseline_p99();
    }

    fn p99(&self, node: NodeId) -> Duration {
        self.latencies.get(&node).map_or(DEFAULT_HEDGE_DELAY, LatencyTracker::p99)
    }

    /// Records that a peer core has not responded to a read within the hedge delay.
    pub fn on_late(&mut self, peer: PeerCore) {
        if self.ignores_delays {
            return;
        }
        let peer = self.cores.entry(peer).or_default();
        peer.slowness = (peer.slowness + LATE_PENALTY).min(MAX_SLOWNESS);
        peer.is_slow |= peer.slowness >= SLOW_THRESHOLD;
    }

    /// Records that the connection to a peer core was lost.
    pub fn on_disconnected(&mut self, peer: PeerCore) {
        let peer = self.cores.entry(peer).or_default();
        peer.waiting_since = None;
        peer.is_disconnected = true;
    }

    /// Records a new connection to a node.
    pub fn on_connected(&mut self, node: NodeId) {
        for (_, peer) in self.cores.iter_mut().filter(|((other, _), _)| *other == node) {
            peer.waiting_since = None;
            peer.is_disconnected = false;
        }
    }

    /// Records that a peer core has reported being saturated.
    pub fn on_saturated(&mut self, peer: PeerCore, now: Instant) {
        self.cores.entry(peer).or_default().saturated_at = Some(now);
    }

    /// Returns whether a peer core has reported being saturated within [`SATURATION_COOLDOWN`].
    pub fn is_saturated(&self, peer: PeerCore, now: Instant) -> bool {
        let saturated_at = self.cores.get(&peer).and_then(|peer| peer.saturated_at);
        saturated_at.is_some_and(|saturated_at| now.since(saturated_at) < SATURATION_COOLDOWN)
    }

    /// Forgets everything about a node.
    pub fn remove(&mut self, node: NodeId) {
        self.cores.retain(|(other, _), _| *other != node);
        self.latencies.remove(&node);
        self.update_baseline_p99();
    }

    /// Returns true unless the peer core is known to be disconnected.
    pub fn is_connected(&self, peer: PeerCore) -> bool {
        self.cores.get(&peer).is_none_or(|peer| !peer.is_disconnected)
    }

    /// Returns the cores of a node about which anything is known.
    pub fn cores_of(&self, node: NodeId) -> impl Iterator<Item = PeerCore> {
        self.cores.range((node, CoreId(0))..=(node, CoreId(u16::MAX))).map(|(peer, _)| *peer)
    }

    /// Returns how long a peer core has had requests outstanding without responding to any.
    pub fn unresponsive_for(&self, peer: PeerCore, now: Instant) -> Duration {
        let since = self.cores.get(&peer).and_then(|peer| peer.waiting_since(now));
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns whether a peer core frequently responds more slowly than the others.
    pub fn is_slow(&self, peer: PeerCore) -> bool {
        self.cores.get(&peer).is_some_and(|peer| peer.is_slow)
    }

    /// Returns the health of a node's worst core, and the node's p99 read latency.
    pub fn worst(&self, node: NodeId, now: Instant) -> (Health, Duration) {
        (self.cores_of(node).map(|peer| self.health(peer, now)).max().unwrap_or(Health::Healthy), self.p99(node))
    }

    /// Returns the health of a peer core.
    pub fn health(&self, peer: PeerCore, now: Instant) -> Health {
        self.cores.get(&peer).map_or(Health::Healthy, |known| known.health(now, || self.p99(peer.0)))
    }

    /// Ranks a peer core among the replicas of a partition. Healthy replicas that are equally near have a different but
    /// stable order for each partition, which spreads the reads and keeps each replica's cache effective.
    pub fn rank(
        &self,
        peer: PeerCore,
        rtt: Duration,
        proximity: Proximity,
        partition: Partition,
        now: Instant,
    ) -> Rank {
        let known = self.cores.get(&peer);
        let p99 = || self.p99(peer.0);
        let health = known.map_or(Health::Healthy, |known| known.health(now, p99));
        let (delay, tie_breaker) = match health {
            Health::Slow => (rtt + p99(), u64::try_from(p99().as_micros()).unwrap_or(u64::MAX)),
            Health::Healthy | Health::Unresponsive => (rtt, shuffle_key(peer.0, partition)),
        };
        Rank {
            is_unreachable: known.is_some_and(|known| known.is_disconnected),
            is_unresponsive: health == Health::Unresponsive,
            band: Distance::new(delay, proximity).band,
            is_demoted: false,
            is_slow: health == Health::Slow,
            is_behind: false,
            proximity,
            tie_breaker,
        }
    }

    /// Returns the hedge delay for a read: the 33rd percentile of the nodes' p99 latencies, clamped between
    /// [`MIN_HEDGE_DELAY`] and [`MAX_HEDGE_DELAY`]. A slow network raises the delay, but a slow minority does not.
    pub fn hedge_delay(&self) -> Duration {
        self.baseline_p99.unwrap_or(DEFAULT_HEDGE_DELAY).clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY)
    }
}

impl Peer {
    fn waiting_since(&self, now: Instant) -> Option<Instant> {
        if self.forget_at.is_some_and(|forget_at| now >= forget_at) { None } else { self.waiting_since }
    }

    /// Returns the health of the core. It is unresponsive after twice the `p99` of its node, within bounds.
    fn health(&self, now: Instant, p99: impl Fn() -> Duration) -> Health {
        let waited = self.waiting_since(now).map_or(Duration::ZERO, |since| now.since(since));
        if waited > DEFAULT_HEDGE_DELAY && waited > STRAGGLER_TIMEOUT.min(2 * p99()) {
            Health::Unresponsive
        } else if self.is_slow {
            Health::Slow
        } else {
            Health::Healthy
        }
    }
}

/// Returns a pseudorandom sort key for a healthy replica, which is the same on all nodes and differs by partition.
fn shuffle_key(node: NodeId, partition: Partition) -> u64 {
    let mixed = (node.0 ^ u64::from(partition.0)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ mixed >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PeerCore = (NodeId(1), CoreId(0));
    const B: PeerCore = (NodeId(2), CoreId(0));
    const B_OTHER: PeerCore = (NodeId(2), CoreId(1));
    const FAST: Duration = Duration::from_micros(100);

    fn respond(peers: &mut PeerTracker, peer: PeerCore, count: u8, latency: Duration) {
        for _ in 0..count {
            peers.on_response(peer, Some(latency));
        }
    }

    fn rank(peers: &PeerTracker, peer: PeerCore, now: Instant) -> Rank {
        peers.rank(peer, Duration::ZERO, Proximity::SameZone, Partition(0), now)
    }

    #[test]
    fn slow_replica_yields_only_to_a_faster_one() {
        let is_a_preferred = |peers: &PeerTracker, millis| {
            let rtt = Duration::from_millis(millis);
            rank(peers, A, Instant(0)) < peers.rank(B, rtt, Proximity::Remote, Partition(0), Instant(0))
        };
        let mut peers = PeerTracker::default();
        respond(&mut peers, A, 100, Duration::from_millis(20));
        assert!(is_a_preferred(&peers, 0), "it is in the same zone");
        for _ in 0..3 {
            peers.on_late(A);
        }
        assert_eq!([0, 10, 80].map(|millis| is_a_preferred(&peers, millis)), [false, false, true]);
    }

    #[test]
    fn timeout_starts_when_first_response_is_due() {
        let mut peers = PeerTracker::default();
        let [near, far] = [100, 300].map(|millis| Instant(0) + Duration::from_millis(millis));
        peers.on_request(A, far);
        assert_eq!(peers.health(A, far), Health::Healthy);
        peers.on_request(A, near);
        assert_eq!(peers.health(A, far), Health::Unresponsive);
    }

    #[test]
    fn unresponsive_peer_ranks_last() {
        let mut peers = PeerTracker::default();
        respond(&mut peers, B, 100, FAST);
        peers.on_request(B, Instant(0));
        let later = Instant(0) + 2 * DEFAULT_HEDGE_DELAY;
        assert!(rank(&peers, A, later) < rank(&peers, B, later));
        assert_eq!(peers.health(B_OTHER, later), Health::Healthy, "another core of the node is another peer");

        peers.on_response(B, None);
        assert_eq!(peers.health(B, later), Health::Healthy, "the peer responds again");
    }

    #[test]
    fn timeout_is_remembered_for_a_while() {
        let mut peers = PeerTracker::default();
        peers.on_request(A, Instant(0));
        peers.on_timeout(A, Instant(0));
        let late = Instant(0) + Duration::from_secs(2);
        assert_eq!(peers.health(A, late), Health::Healthy, "a prompt rejection is a response");

        peers.on_request(A, Instant(0));
        peers.on_timeout(A, late);
        assert_eq!(peers.health(A, late), Health::Unresponsive);
        let much_later = late + PEER_COOLDOWN;
        assert_eq!(peers.health(A, much_later), Health::Healthy);
        peers.on_request(A, much_later);
        assert_eq!(peers.health(A, much_later), Health::Healthy);
    }

    #[test]
    fn only_frequent_late_responses_mark_a_peer_slow() {
        let mut peers = PeerTracker::default();
        for _ in 0..1_000 {
            peers.on_late(A);
            respond(&mut peers, A, 99, FAST);
        }
        assert_eq!(peers.health(A, Instant(0)), Health::Healthy);
        for _ in 0..3 {
            peers.on_late(A);
        }
        assert_eq!(peers.health(A, Instant(0)), Health::Slow);
        respond(&mut peers, A, MAX_SLOWNESS, FAST);
        assert_eq!(peers.health(A, Instant(0)), Health::Healthy);
    }

    #[test]
    fn slow_replica_does_not_raise_the_hedge_delay() {
        let mut peers = PeerTracker::default();
        respond(&mut peers, A, 100, Duration::from_millis(3));
        respond(&mut peers, B, 100, Duration::from_millis(500));
        let delay = peers.hedge_delay();
        assert!((3..5).contains(&delay.as_millis()), "{delay:?}");
        peers.remove(A.0);
        assert_eq!(peers.hedge_delay(), MAX_HEDGE_DELAY);
    }

    #[test]
    fn distant_and_removed_nodes_do_not_decide_the_hedge_delay() {
        let mut peers = PeerTracker::default();
        for node in 0..7 {
            respond(&mut peers, (NodeId(node), CoreId(0)), 1, if node == 0 { FAST } else { Duration::from_millis(20) });
        }
        let mut rtts = BTreeMap::from_iter((0..7).map(|node| (NodeId(node), Duration::from_millis(80 * node))));
        peers.set_members(&rtts);
        assert_eq!(peers.hedge_delay(), MIN_HEDGE_DELAY);
        rtts.remove(&NodeId(0));
        peers.set_members(&rtts);
        assert_eq!(peers.hedge_delay().as_millis(), 20);
    }

    #[test]
    fn first_reads_give_the_hedge_delay_for_all_nodes_and_cores() {
        let mut peers = PeerTracker::default();
        assert_eq!(peers.hedge_delay(), DEFAULT_HEDGE_DELAY);
        for node in 0..30 {
            let latency = if node % 3 == 1 { Duration::from_millis(40) } else { FAST };
            peers.on_response((NodeId(node), CoreId(node as u16 % 16)), Some(latency));
            assert_eq!(peers.hedge_delay(), MIN_HEDGE_DELAY);
        }
    }

    #[test]
    fn peer_stays_disconnected_until_it_reconnects() {
        let mut peers = PeerTracker::default();
        assert!(peers.is_connected(A));
        peers.on_disconnected(A);
        assert!(!peers.is_connected(A) && peers.is_connected(B));
        peers.on_connected(A.0);
        assert!(peers.is_connected(A));
    }
}
