//! How the cores of other nodes respond, as one shard has seen: which replicas to ask first, and after which time to
//! ask one more.
//!
//! Peers are known by core: a slow core must not hide in the average of its node. A replica is healthy, slow or silent.
//! Between healthy replicas, a difference of some microseconds does not count. Otherwise all coordinators would ask the
//! same replica at the same time, and make it slow.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Instant, NodeId};

use super::latency::LatencyTracker;
use crate::{DEFAULT_HEDGE_DELAY, MAX_HEDGE_DELAY, MIN_HEDGE_DELAY, SATURATION_COOLDOWN};

/// A late response adds this to the slowness of a core. A response in time takes 1 away.
const LATE_PENALTY: u8 = 4;
/// A core with this slowness counts as slow, until its slowness is 0 again.
const SLOW_THRESHOLD: u8 = 12;
const MAX_SLOWNESS: u8 = 16;

/// A core of another node.
pub type PeerCore = (NodeId, CoreId);

/// What one shard knows about all its peers.
#[derive(Debug, Default)]
pub struct PeerTracker {
    cores: BTreeMap<PeerCore, Peer>,
}

#[derive(Debug, Default)]
struct Peer {
    /// The latency of reads.
    latency: LatencyTracker,
    /// The connection was lost, and there is no new one yet.
    is_disconnected: bool,
    /// When the first request was sent since the core's last response to any request.
    waiting_since: Option<Instant>,
    slowness: u8,
    is_slow: bool,
    /// When the core last said that it is saturated.
    saturated_at: Option<Instant>,
}

/// How well a core responds. The order is the order in which replicas are asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// It responds as fast as the other owners.
    Healthy,
    /// Most of its responses are later than those of the other owners.
    Slow,
    /// It has a request, and has not responded to any request for some time.
    Unresponsive,
}

/// The place of a node among those that may serve a partition; the least is the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// There is no connection to the node, or the node is down.
    pub is_unreachable: bool,
    /// How well the node responds.
    pub health: Health,
    tie_breaker: u64,
    /// 99 of 100 responses take no longer.
    pub p99: Duration,
}

impl Rank {
    /// The place of a node that is no member any more.
    pub const LAST: Rank =
        Rank { is_unreachable: true, health: Health::Unresponsive, tie_breaker: 0, p99: DEFAULT_HEDGE_DELAY };
}

impl PeerTracker {
    /// The peer core gets a request.
    pub fn on_request(&mut self, peer: PeerCore, now: Instant) {
        self.cores.entry(peer).or_default().waiting_since.get_or_insert(now);
    }

    /// The peer core has responded. `took` is the latency, if the request was a read.
    pub fn on_response(&mut self, peer: PeerCore, took: Option<Duration>) {
        let peer = self.cores.entry(peer).or_default();
        (peer.waiting_since, peer.is_disconnected) = (None, false);
        if let Some(took) = took {
            peer.latency.on_response(took);
            peer.slowness = peer.slowness.saturating_sub(1);
            peer.is_slow &= 0 < peer.slowness;
        }
    }

    /// The peer core has not responded to a read when the other owners would have responded.
    pub fn on_late(&mut self, peer: PeerCore) {
        let peer = self.cores.entry(peer).or_default();
        peer.slowness = (peer.slowness + LATE_PENALTY).min(MAX_SLOWNESS);
        peer.is_slow |= SLOW_THRESHOLD <= peer.slowness;
    }

    /// The connection to the peer core is lost.
    pub fn on_disconnected(&mut self, peer: PeerCore) {
        let peer = self.cores.entry(peer).or_default();
        (peer.waiting_since, peer.is_disconnected) = (None, true);
    }

    /// There is a new connection to a node.
    pub fn on_connected(&mut self, node: NodeId) {
        for (_, peer) in self.cores.iter_mut().filter(|((other, _), _)| *other == node) {
            (peer.waiting_since, peer.is_disconnected) = (None, false);
        }
    }

    /// The peer core says that it gets more work than it can do.
    pub fn on_saturated(&mut self, peer: PeerCore, now: Instant) {
        self.cores.entry(peer).or_default().saturated_at = Some(now);
    }

    /// Whether the peer core has lately said that it gets more work than it can do.
    pub fn is_saturated(&self, peer: PeerCore, now: Instant) -> bool {
        let saturated_at = self.cores.get(&peer).and_then(|peer| peer.saturated_at);
        saturated_at.is_some_and(|saturated_at| now.since(saturated_at) < SATURATION_COOLDOWN)
    }

    /// Forgets everything about a node.
    pub fn remove(&mut self, node: NodeId) {
        self.cores.retain(|(other, _), _| *other != node);
    }

    /// Whether there is a connection to the peer core, as far as this shard knows.
    pub fn is_connected(&self, peer: PeerCore) -> bool {
        self.cores.get(&peer).is_none_or(|peer| !peer.is_disconnected)
    }

    /// Whether there is a connection to any core of the node, as far as this shard knows.
    pub fn is_node_connected(&self, node: NodeId) -> bool {
        let mut cores = self.cores.range((node, CoreId(0))..=(node, CoreId(u16::MAX))).map(|(_, peer)| peer).peekable();
        cores.peek().is_none() || cores.any(|peer| !peer.is_disconnected)
    }

    /// How long the peer core has had a request without a response to any request.
    pub fn unresponsive_for(&self, peer: PeerCore, now: Instant) -> Duration {
        let since = self.cores.get(&peer).and_then(|peer| peer.waiting_since);
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Whether the responses of the peer core are later than those of others.
    pub fn is_slow(&self, peer: PeerCore) -> bool {
        self.cores.get(&peer).is_some_and(|peer| peer.is_slow)
    }

    /// How the worst core of a node responds, and the time after which its responses are late.
    pub fn worst(&self, node: NodeId, now: Instant) -> (Health, Duration) {
        let cores = self.cores.iter().filter(|((other, _), _)| *other == node);
        cores
            .map(|(_, peer)| (peer.health(now), peer.latency.p99()))
            .max()
            .unwrap_or((Health::Healthy, DEFAULT_HEDGE_DELAY))
    }

    /// How well the peer core responds.
    pub fn health(&self, peer: PeerCore, now: Instant) -> Health {
        self.cores.get(&peer).map_or(Health::Healthy, |peer| peer.health(now))
    }

    /// The place of a peer core among the owners of a partition. Healthy owners come in an order of their own for each
    /// partition, so that reads are spread over all owners, and the caches of each owner stay useful.
    pub fn rank(&self, peer: PeerCore, partition: Partition, now: Instant) -> Rank {
        let place = shuffle_key(peer.0, partition);
        let Some(known) = self.cores.get(&peer) else {
            return Rank {
                is_unreachable: false,
                health: Health::Healthy,
                tie_breaker: place,
                p99: DEFAULT_HEDGE_DELAY,
            };
        };
        let (health, late) = (known.health(now), known.latency.p99());
        let place = if health == Health::Slow { u64::try_from(late.as_micros()).unwrap_or(u64::MAX) } else { place };
        Rank { is_unreachable: known.is_disconnected, health, tie_breaker: place, p99: late }
    }

    /// The time after which a read of these peer cores is late ([`hedge_delay`]).
    pub fn hedge_delay(&self, peers: impl Iterator<Item = PeerCore>) -> Duration {
        hedge_delay(peers.map(|peer| self.cores.get(&peer).map_or(DEFAULT_HEDGE_DELAY, |peer| peer.latency.p99())))
    }
}

impl Peer {
    fn health(&self, now: Instant) -> Health {
        let patience = || (2 * self.latency.p99()).clamp(DEFAULT_HEDGE_DELAY, 2 * MAX_HEDGE_DELAY);
        match self.waiting_since {
            Some(since) if patience() < now.since(since) => Health::Unresponsive,
            _ if self.is_slow => Health::Slow,
            _ => Health::Healthy,
        }
    }
}

/// The time after which a read is late: what the fastest owner needs for 99 of 100 reads. A slow replica cannot raise
/// that time; a slow network does, up to [`MAX_HEDGE_DELAY`].
pub fn hedge_delay(late: impl Iterator<Item = Duration>) -> Duration {
    late.min().unwrap_or(DEFAULT_HEDGE_DELAY).clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY)
}

/// The place of a healthy node among the owners of a partition: the same on all nodes, and different for each
/// partition.
fn shuffle_key(node: NodeId, partition: Partition) -> u64 {
    let mixed = (node.0 ^ u64::from(partition.0)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ mixed >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::CoreId;

    use super::*;

    const A: PeerCore = (NodeId(1), CoreId(0));
    const B: PeerCore = (NodeId(2), CoreId(0));
    const B_OTHER: PeerCore = (NodeId(2), CoreId(1));
    const FAST: Duration = Duration::from_micros(100);

    fn rank(peers: &PeerTracker, peer: PeerCore, now: Instant) -> Rank {
        peers.rank(peer, Partition(0), now)
    }

    #[test]
    fn unresponsive_peer_ranks_last() {
        let mut peers = PeerTracker::default();
        (0..100).for_each(|_| peers.on_response(B, Some(FAST)));
        peers.on_request(B, Instant(0));
        let later = Instant(0) + 2 * DEFAULT_HEDGE_DELAY;
        assert!(rank(&peers, A, later) < rank(&peers, B, later));
        assert_eq!(peers.health(B_OTHER, later), Health::Healthy, "another core of the node is another peer");

        peers.on_response(B, None);
        assert_eq!(peers.health(B, later), Health::Healthy, "the peer responds again");
    }

    #[test]
    fn only_frequent_late_responses_mark_a_peer_slow() {
        let mut peers = PeerTracker::default();
        for _ in 0..1_000 {
            peers.on_late(A);
            (0..99).for_each(|_| peers.on_response(A, Some(FAST)));
        }
        assert_eq!(peers.health(A, Instant(0)), Health::Healthy);
        (0..3).for_each(|_| peers.on_late(A));
        assert_eq!(peers.health(A, Instant(0)), Health::Slow);
        (0..MAX_SLOWNESS).for_each(|_| peers.on_response(A, Some(FAST)));
        assert_eq!(peers.health(A, Instant(0)), Health::Healthy);
    }

    #[test]
    fn slow_replica_does_not_raise_the_hedge_delay() {
        let mut peers = PeerTracker::default();
        (0..100).for_each(|_| peers.on_response(A, Some(Duration::from_millis(3))));
        (0..100).for_each(|_| peers.on_response(B, Some(Duration::from_millis(500))));
        let after = peers.hedge_delay([A, B].into_iter());
        assert!((3..5).contains(&after.as_millis()), "{after:?}");
        assert_eq!(peers.hedge_delay(std::iter::empty()), DEFAULT_HEDGE_DELAY);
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
