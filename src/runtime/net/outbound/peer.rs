//! The links from one worker to one peer: which of the peer's workers they connect to, and their health.
//!
//! Gossip cannot show that links work, because its packets are small and usually travel over UDP. So each lane has to
//! pass a padded probe when it is opened, and again from time to time. This exposes an MTU black hole, one-way packet
//! loss or a stalled worker, even while there is no client traffic.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sloop_replication::ring::{Member, Proximity};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Instant, NodeId};

use crate::metrics::heartbeat::LinkState;
use crate::metrics::worker::PeerMetrics;
use crate::net::lane::Lane;
use crate::net::link::Link;

/// Two nodes with at most this many cores each link every pair of workers, which saves relaying requests.
const MAX_MESH_CORES: u16 = 2;

/// Minimum time between two padded probes from a worker to one peer.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// The interval grows by this much per peer, which limits a worker's probes and their echoes to 40 kB per second.
const PROBE_INTERVAL_PER_PEER: Duration = Duration::from_millis(500);

/// On a node with more workers than this, they take turns, so that the node sends no more probes.
const PROBING_WORKERS: u16 = 2;

/// A peer in a distant region is probed this many times less often, because traffic between regions is scarce and
/// often billed. A link that carries requests does not depend on these probes to notice a stall.
const DISTANT_PROBE_FACTOR: u32 = 40;

/// Round trips that a lane may be silent for in addition to the stall timeout, so that TCP can recover from losses.
const STALL_ROUND_TRIPS: u32 = 4;

pub(super) struct Peer {
    pub(super) member: Member,
    /// The peer's worker that the first slot connects to. Further slots connect to the following ones.
    first_core: CoreId,
    pub(super) slots: Vec<LinkSlot>,
    next_probe_at: Instant,
    /// Number of periodic probes so far. They visit all lanes in turn.
    probes: usize,
    pub(super) metrics: Rc<PeerMetrics>,
}

/// The link to one worker of a peer, in any state.
#[derive(Default)]
pub(super) struct LinkSlot {
    pub(super) state: SlotState,
    /// The dial request that is in flight. While the link is up, it is for a replacement.
    pub(super) attempt: Option<u64>,
    /// Number of failed attempts since the last success.
    pub(super) failures: u32,
    /// The time of the next reconnect or dial timeout.
    pub(super) due: Option<Instant>,
    /// Whether a link has stalled, and none has passed its probes since.
    has_stalled: bool,
}

#[derive(Default)]
pub(super) enum SlotState {
    #[default]
    Down,
    Dialing,
    Up(Rc<Link>),
}

/// Returns the workers of a peer with `peer_cores` that a worker of a node with `local_cores` connects to. A node's
/// workers spread evenly over the peer's, and smaller nodes start at different ones.
pub(super) fn linked_cores((node, core): (NodeId, CoreId), local_cores: u16, peer_cores: u16) -> Range<u16> {
    if local_cores.max(peer_cores) <= MAX_MESH_CORES {
        return 0..peer_cores;
    }
    let offset = if peer_cores > local_cores { node.0 % u64::from(peer_cores) } else { 0 };
    let target = u16::try_from((offset + u64::from(core.0)) % u64::from(peer_cores)).expect("it is below a u16");
    target..target + 1
}

/// Returns the time between two padded probes from a worker to one peer.
pub(super) fn probe_interval(peers: usize, local_cores: u16) -> Duration {
    let interval = PROBE_INTERVAL_PER_PEER.saturating_mul(u32::try_from(peers).unwrap_or(u32::MAX));
    interval.max(MIN_PROBE_INTERVAL) * u32::from(local_cores.div_ceil(PROBING_WORKERS))
}

impl Peer {
    pub(super) fn new(member: Member, cores: Range<u16>, next_probe_at: Instant, metrics: Rc<PeerMetrics>) -> Peer {
        let first_core = CoreId(cores.start);
        let slots = cores.map(|_| LinkSlot::default()).collect();
        Peer { member, first_core, slots, next_probe_at, probes: 0, metrics }
    }

    /// Returns the slot of the link that carries the requests for a partition.
    pub(super) fn route(&self, partition: Partition) -> &LinkSlot {
        match &self.slots[..] {
            [only] => only,
            mesh => &mesh[self.member.cores.core_of(partition).index()],
        }
    }

    pub(super) fn slot_mut(&mut self, core: CoreId) -> Option<&mut LinkSlot> {
        self.slots.get_mut(core.index().checked_sub(self.first_core.index())?)
    }

    /// Iterates over the slots, with the peer's worker that each connects to.
    pub(super) fn slots(&self) -> impl Iterator<Item = (CoreId, &LinkSlot)> {
        self.slots.iter().zip(self.first_core.0..).map(|(slot, core)| (CoreId(core), slot))
    }

    pub(super) fn state(&self) -> LinkState {
        let state = |slot: &LinkSlot| match &slot.state {
            SlotState::Up(link) if link.is_verified() => LinkState::Working,
            SlotState::Up(_) if slot.has_stalled => LinkState::Stalled,
            SlotState::Down | SlotState::Dialing if slot.failures > 0 => LinkState::Disconnected,
            _ => LinkState::Connecting,
        };
        self.slots.iter().map(state).max().unwrap_or(LinkState::Connecting)
    }

    /// Returns the lane that is due for a padded probe, if any.
    pub(super) fn next_probe(&mut self, now: Instant, interval: Duration) -> Option<(&Rc<Link>, Lane)> {
        if now < self.next_probe_at {
            return None;
        }
        let is_distant = self.member.proximity == Proximity::Remote && !self.member.rtt.is_zero();
        self.next_probe_at = now + if is_distant { interval * DISTANT_PROBE_FACTOR } else { interval };
        self.probes += 1;
        match &self.slots[self.probes / Lane::ALL.len() % self.slots.len()].state {
            SlotState::Up(link) => Some((link, Lane::ALL[self.probes % Lane::ALL.len()])),
            SlotState::Down | SlotState::Dialing => None,
        }
    }

    /// Iterates over the links that are up.
    pub(super) fn links(&self) -> impl Iterator<Item = &Rc<Link>> {
        self.slots.iter().filter_map(|slot| match &slot.state {
            SlotState::Up(link) => Some(link),
            SlotState::Down | SlotState::Dialing => None,
        })
    }

    /// Closes the links that have made no progress for `timeout` plus a few round trips. Reconnecting is faster than
    /// waiting for TCP, whose retransmissions back off.
    pub(super) fn close_stalled_links(&mut self, now: Instant, timeout: Duration) {
        let timeout = timeout + STALL_ROUND_TRIPS * self.member.rtt;
        for slot in &mut self.slots {
            let SlotState::Up(link) = &slot.state else { continue };
            if link.has_stalled(now, timeout) {
                if link.in_flight() > 0 {
                    tracing::info!(node = %self.member.name, core = %link.to.1, ?timeout, "peer connection timed out");
                }
                slot.has_stalled = true;
                link.abort();
            } else if link.is_verified() {
                slot.has_stalled = false;
            }
        }
    }

    pub(super) fn publish_metrics(&self) {
        self.metrics.requests_in_flight.set(self.links().map(|link| link.in_flight()).sum::<usize>() as f64);
        self.metrics.queued_bytes.set(self.links().map(|link| link.unsent_bytes()).sum::<usize>() as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_linear_and_evenly_spread() {
        for (local_cores, peer_cores) in [(64, 64), (64, 2), (3, 64), (48, 32), (1, 3)] {
            let mut inbound = vec![0; usize::from(peer_cores)];
            for core in (0..local_cores).map(CoreId) {
                let cores = linked_cores((NodeId(u64::MAX), core), local_cores, peer_cores);
                assert_eq!(cores.len(), 1);
                inbound[usize::from(cores.start)] += 1;
            }
            assert_eq!(inbound.into_iter().max(), Some(local_cores.div_ceil(peer_cores)));
        }
        assert_eq!(linked_cores((NodeId(7), CoreId(1)), 2, 2), 0..2);
    }

    #[test]
    fn probe_rate_of_a_node_is_bounded() {
        for (peers, cores) in [(2, 1), (3, 64), (99, 32)] {
            let per_second = f64::from(peers * cores) / probe_interval(peers.into(), cores).as_secs_f64();
            assert!(per_second <= 4.0, "{per_second} probes per second for {peers} peers and {cores} cores");
        }
    }
}
