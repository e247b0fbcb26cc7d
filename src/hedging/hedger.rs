//! What the calls of one client know about slow nodes, and how many hedges they may send.
//!
//! A coordinator can hedge around a slow replica, but only the client can hedge around a slow coordinator. Hedging
//! around a slow node is limited by a budget, but hedging around an unresponsive one is not. Latencies exclude a
//! request's *network time*, which is what its round trips to other sites take.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::timeouts::{CLIENT_PROBE_TIMEOUT, MAX_HEDGE_DELAY, PING_INTERVAL, PING_TIMEOUT};
use sloop_wire::types::{CoreId, Instant, NodeId};
use smallvec::SmallVec;

use crate::budget::HedgeBudget;
use crate::peers::{PeerCore, PeerTracker};

/// Some nodes, usually no more than a key's replicas.
pub type Nodes = SmallVec<NodeId, 3>;

/// Tracks the latency of each node, and the client's hedge budget.
#[derive(Debug)]
pub struct Hedger {
    is_enabled: bool,
    nodes: PeerTracker,
    budget: HedgeBudget,
    /// Each node's mean latency for writes. `nodes` tracks only reads, which say nothing about fsyncs, or about round
    /// trips to a region that only writes have to reach.
    write_latencies: BTreeMap<NodeId, Duration>,
    /// Time of the last successful response.
    succeeded_at: Instant,
    /// No probe is sent before this time.
    probe_at: Instant,
}

/// What a successful response says about a node's speed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Latency {
    Read(Duration),
    Write(Duration),
    /// The request cannot be compared with others, like a batch.
    Unknown,
}

impl Hedger {
    /// Creates a hedger whose budget for hedging around slow nodes is `percent` of all requests, or one request per
    /// second if that is more. 0 disables hedging.
    pub fn new(percent: u8) -> Hedger {
        Hedger {
            is_enabled: percent > 0,
            nodes: PeerTracker::default(),
            budget: HedgeBudget::new(percent),
            write_latencies: BTreeMap::new(),
            succeeded_at: Instant(0),
            probe_at: Instant(0),
        }
    }

    /// Records the end of a probe, with its latency unless it got no response within [`CLIENT_PROBE_TIMEOUT`].
    pub fn on_probe(&mut self, node: NodeId, latency: Option<Duration>, now: Instant) {
        if latency.is_none_or(|latency| latency > self.read_delay()) {
            self.on_late(node);
        }
        if latency.is_some() {
            self.nodes.on_response(peer(node), latency);
        }
        self.probe_at = now + PING_INTERVAL;
    }

    /// Forgets a node that cannot be probed for lack of a connection, so that the next request reconnects to it.
    pub fn forget(&mut self, node: NodeId) {
        self.nodes.remove(node);
        self.write_latencies.remove(&node);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the `replicas` to avoid, which are none if all are slow, and one that is due for a probe.
    pub(crate) fn avoid(&mut self, replicas: &[NodeId], now: Instant) -> (Nodes, Option<NodeId>) {
        let is_slow = |node: &NodeId| self.nodes.is_slow(peer(*node)) || self.is_unresponsive(*node, now);
        let mut slow: Nodes = replicas.iter().copied().filter(is_slow).collect();
        let probe = if now >= self.probe_at { slow.first().copied() } else { None };
        if probe.is_some() {
            self.probe_at = now + CLIENT_PROBE_TIMEOUT;
        }
        if slow.len() == replicas.len() {
            slow.clear();
        }
        (slow, probe)
    }

    /// Returns how long a get may take before it is hedged: twice the usual p99.
    pub(crate) fn read_delay(&self) -> Duration {
        2 * self.nodes.hedge_delay()
    }

    /// Returns the mean latency of writes at the fastest of `replicas`, so that a slow one stands out. Without routing
    /// there are none, and any node counts.
    pub(crate) fn write_latency(&self, replicas: &[NodeId]) -> Duration {
        let known = self.write_latencies.iter().filter(|(node, _)| replicas.is_empty() || replicas.contains(node));
        known.map(|(_, mean)| *mean).min().unwrap_or_default()
    }

    /// Returns whether a request that is waiting for `slow` may be hedged to `other`, and charges the budget if so.
    pub(crate) fn may_hedge(&mut self, slow: NodeId, other: NodeId, now: Instant) -> bool {
        self.is_unresponsive(slow, now) || (!self.nodes.is_saturated(peer(other), now) && self.budget.try_acquire())
    }

    pub(crate) fn on_request(&mut self, node: NodeId, due_at: Instant) {
        self.nodes.on_request(peer(node), due_at);
    }

    pub(crate) fn on_late(&mut self, node: NodeId) {
        self.nodes.on_late(peer(node));
    }

    pub(crate) fn on_failure(&mut self, node: NodeId) {
        self.nodes.on_response(peer(node), None);
    }

    pub(crate) fn on_success(&mut self, node: NodeId, latency: Latency, is_saturated: bool, now: Instant) {
        self.nodes.on_response(peer(node), if let Latency::Read(latency) = latency { Some(latency) } else { None });
        if let Latency::Write(latency) = latency {
            // The weights are those of TCP's smoothed round-trip time (RFC 6298).
            let latency = latency.min(MAX_HEDGE_DELAY);
            let mean = self.write_latencies.entry(node).or_insert(latency);
            *mean = divide(7 * *mean + latency, 8);
        }
        self.budget.on_success_after(now.since(self.succeeded_at));
        self.succeeded_at = now;
        if is_saturated {
            self.nodes.on_saturated(peer(node), now);
        }
    }

    fn is_unresponsive(&self, node: NodeId, now: Instant) -> bool {
        self.nodes.unresponsive_for(peer(node), now) >= PING_TIMEOUT
    }
}

/// Returns the key under which a node's latency is tracked. The core is ignored, because a pause affects all cores.
fn peer(node: NodeId) -> PeerCore {
    (node, CoreId(0))
}

/// Divides in whole microseconds, which is the resolution of [`Instant`].
pub(crate) fn divide(time: Duration, divisor: u64) -> Duration {
    Duration::from_micros(time.as_micros() as u64 / divisor)
}
