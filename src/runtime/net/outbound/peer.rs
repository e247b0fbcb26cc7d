//! The link from one worker to one peer: which of the peer's workers it connects to, and its health.
//!
//! Gossip cannot show that links work, because its packets are small and usually travel over UDP. So each lane has to
//! pass a padded probe when it is opened, and again from time to time. This exposes an MTU black hole, one-way packet
//! loss or a stalled worker, even while there is no client traffic.

use std::rc::Rc;
use std::time::Duration;

use sloop_replication::ring::{Member, Proximity};
use sloop_wire::types::{CoreId, Instant, NodeId};

use crate::metrics::heartbeat::LinkState;
use crate::metrics::worker::PeerMetrics;
use crate::net::lane::Lane;
use crate::net::link::Link;

/// Minimum time between two padded probes from a worker to one peer. With the timeout of a probe, it lets a small idle
/// cluster notice a broken link within 5 s.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The interval grows by this much per peer, which limits a worker's probes and their echoes to 40 kB per second.
const PROBE_INTERVAL_PER_PEER: Duration = Duration::from_millis(500);

/// On a node with more workers than this, they take turns, so that the node sends no more probes.
const PROBING_WORKERS: u16 = 2;

/// A peer in a distant region is probed this many times less often, because traffic between regions is scarce and
/// often billed. A link that carries requests does not depend on these probes to notice a stall.
const DISTANT_PROBE_FACTOR: u32 = 40;

/// Round trips that a lane may be silent for in addition to the stall timeout, so that TCP can recover from losses.
const STALL_ROUND_TRIPS: u32 = 4;

/// A peer, and the link to it in any state.
pub(super) struct Peer {
    pub(super) member: Member,
    /// The peer's worker that the link connects to.
    pub(super) core: CoreId,
    pub(super) dial_state: DialState,
    /// The dial request that is in flight. While the link is up, it is for a replacement.
    pub(super) attempt: Option<u64>,
    /// When the last attempt started.
    pub(super) dialed_at: Instant,
    /// Number of failed attempts since the last success.
    pub(super) failures: u32,
    /// The time of the next reconnect or dial timeout.
    pub(super) due: Option<Instant>,
    /// Whether a link has stalled, and none has passed its probes since.
    has_stalled: bool,
    next_probe_at: Instant,
    /// Number of periodic probes so far. They visit all lanes in turn.
    probes: usize,
    pub(super) metrics: Rc<PeerMetrics>,
}

pub(super) enum DialState {
    Down,
    Dialing,
    Up(Rc<Link>),
}

/// Returns the worker of a peer with `peer_cores` that a worker of a node with `local_cores` connects to. A node's
/// workers spread evenly over the peer's, and smaller nodes start at different ones. If one number of cores divides the
/// other, the two workers have partitions in common. Between equal nodes, they have all in common.
pub(super) fn linked_core((node, core): (NodeId, CoreId), local_cores: u16, peer_cores: u16) -> CoreId {
    let offset = node.0 % u64::from(peer_cores) * u64::from(local_cores);
    CoreId(u16::try_from((offset + u64::from(core.0)) % u64::from(peer_cores)).expect("it is below a u16"))
}

/// Returns the time between two padded probes from a worker to one peer.
pub(super) fn probe_interval(peers: usize, local_cores: u16) -> Duration {
    let interval = PROBE_INTERVAL_PER_PEER.saturating_mul(u32::try_from(peers).unwrap_or(u32::MAX));
    interval.max(MIN_PROBE_INTERVAL) * u32::from(local_cores.div_ceil(PROBING_WORKERS))
}

/// Returns the time until a worker first probes its peer number `index`. The workers take turns, so that the node
/// notices a failure early. Within a turn, the peers are spread out, so that the probes do not form a burst.
pub(super) fn first_probe_delay(interval: Duration, (core, local_cores): (CoreId, u16), index: usize) -> Duration {
    let turn = interval / u32::from(local_cores);
    let lead = PROBE_INTERVAL_PER_PEER / u32::from(PROBING_WORKERS.min(local_cores));
    let lead = lead.saturating_mul(u32::try_from(index).unwrap_or(u32::MAX));
    (turn * (u32::from(core.0) + 1)).saturating_sub(lead)
}

impl Peer {
    pub(super) fn new(member: Member, core: CoreId, next_probe_at: Instant, metrics: Rc<PeerMetrics>) -> Peer {
        Peer {
            member,
            core,
            dial_state: DialState::Down,
            attempt: None,
            dialed_at: Instant::default(),
            failures: 0,
            due: None,
            has_stalled: false,
            next_probe_at,
            probes: 0,
            metrics,
        }
    }

    /// Returns the link if it is up.
    pub(super) fn link(&self) -> Option<&Rc<Link>> {
        match &self.dial_state {
            DialState::Up(link) => Some(link),
            DialState::Down | DialState::Dialing => None,
        }
    }

    pub(super) fn state(&self) -> LinkState {
        match self.link() {
            Some(link) if link.is_verified() => LinkState::Working,
            Some(_) if self.has_stalled => LinkState::Stalled,
            None if self.failures > 0 => LinkState::Disconnected,
            _ => LinkState::Connecting,
        }
    }

    /// Returns the lane that is due for a padded probe, if any.
    pub(super) fn next_probe(&mut self, now: Instant, interval: Duration) -> Option<(&Rc<Link>, Lane)> {
        if now < self.next_probe_at {
            return None;
        }
        let is_distant = self.member.proximity == Proximity::Remote && !self.member.rtt.is_zero();
        self.next_probe_at = now + if is_distant { interval * DISTANT_PROBE_FACTOR } else { interval };
        self.probes += 1;
        Some((self.link()?, Lane::ALL[self.probes % Lane::ALL.len()]))
    }

    /// Closes the link if it has made no progress for `timeout` plus a few round trips. Reconnecting is faster than
    /// waiting for TCP, whose retransmissions back off.
    pub(super) fn close_stalled_link(&mut self, now: Instant, timeout: Duration) {
        let timeout = timeout + STALL_ROUND_TRIPS * self.member.rtt;
        let DialState::Up(link) = &self.dial_state else { return };
        if link.has_stalled(now, timeout) {
            if link.in_flight() > 0 {
                tracing::info!(node = %self.member.name, core = %self.core, ?timeout, "peer connection timed out");
            }
            self.has_stalled = true;
            link.abort();
        } else if link.is_verified() {
            self.has_stalled = false;
        }
    }

    pub(super) fn publish_metrics(&self) {
        self.metrics.requests_in_flight.set(self.link().map_or(0, |link| link.in_flight()) as f64);
        self.metrics.queued_bytes.set(self.link().map_or(0, |link| link.unsent_bytes()) as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_evenly_spread() {
        for (local_cores, peer_cores) in [(64, 64), (64, 2), (3, 64), (48, 32), (1, 3)] {
            let mut inbound = vec![0; usize::from(peer_cores)];
            for core in (0..local_cores).map(CoreId) {
                inbound[linked_core((NodeId(u64::MAX), core), local_cores, peer_cores).index()] += 1;
            }
            assert_eq!(inbound.into_iter().max(), Some(local_cores.div_ceil(peer_cores)));
        }
    }

    #[test]
    fn linked_workers_have_partitions_in_common() {
        for (local_cores, peer_cores) in [(2, 2), (7, 7), (8, 4), (4, 8), (3, 12)] {
            let common = local_cores.min(peer_cores);
            for core in 0..local_cores {
                let linked = linked_core((NodeId(u64::MAX), CoreId(core)), local_cores, peer_cores);
                assert_eq!(linked.0 % common, core % common, "core {core} of {local_cores} to {peer_cores}");
            }
        }
    }

    #[test]
    fn probes_of_a_node_form_no_burst() {
        for (peers, cores) in [(2, 1), (63, 1), (63, 2), (30, 16)] {
            let interval = probe_interval(peers, cores);
            let of_core = |core| (0..peers).map(move |peer| first_probe_delay(interval, (CoreId(core), cores), peer));
            let mut delays: Vec<Duration> = (0..cores).flat_map(of_core).collect();
            delays.sort_unstable();
            assert!(delays.iter().all(|delay| *delay <= interval));
            let is_spread = delays.windows(2).all(|pair| pair[0] + Duration::from_millis(250) <= pair[1]);
            assert!(is_spread, "{peers} peers and {cores} cores: {delays:?}");
        }
    }

    #[test]
    fn probe_rate_of_a_node_is_bounded() {
        for (peers, cores) in [(2, 1), (3, 64), (99, 32)] {
            let per_second = f64::from(peers * cores) / probe_interval(peers.into(), cores).as_secs_f64();
            assert!(per_second <= 4.0, "{per_second} probes per second for {peers} peers and {cores} cores");
        }
    }
}
