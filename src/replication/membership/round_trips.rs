//! The round-trip time (RTT) to each member, measured from the timestamps in gossip packets.
//!
//! SWIM's probes provide a sample for each member in turn, which takes long in a large cluster. Members whose estimate
//! is not settled are therefore sampled in between, and so is every member after the network has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::distance::{RttEstimator, SAMPLE_INTERVAL};
use sloop_wire::types::{Instant, NodeId};

/// Maximum number of extra samples that are requested per tick, of which there are about twenty per second.
const MAX_SAMPLES_PER_TICK: usize = 4;

#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    members: BTreeMap<NodeId, RoundTrip>,
    version: u64,
}

#[derive(Debug, Default)]
struct RoundTrip {
    estimator: RttEstimator,
    /// Whether the RTT to another member has halved or doubled since the last sample.
    is_outdated: bool,
    /// The earliest time at which to request an extra sample.
    sample_at: Instant,
}

impl RoundTrips {
    pub(super) fn on_sample(&mut self, now: Instant, node: NodeId, sample: Duration) {
        let member = self.members.entry(node).or_default();
        let before = member.estimator.rtt();
        member.estimator.on_sample(now, sample);
        member.is_outdated = false;
        let after = member.estimator.rtt();
        self.version += u64::from(before != after);
        if before.max(after) > 2 * before.min(after) {
            for (other, member) in &mut self.members {
                member.is_outdated |= *other != node;
            }
        }
    }

    /// Returns the rounded RTT to a member, which is 0 within one site and until it has been measured.
    pub(super) fn rtt(&self, node: NodeId) -> Duration {
        self.members.get(&node).map_or(Duration::ZERO, |member| member.estimator.rtt())
    }

    /// Returns a number that increases whenever any [`RoundTrips::rtt`] changes.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the RTT to a member, including an increase that is not confirmed yet.
    pub(super) fn upper_bound(&self, node: NodeId) -> Duration {
        self.members.get(&node).map_or(Duration::ZERO, |member| member.estimator.upper_bound())
    }

    /// Returns the largest [`RoundTrips::upper_bound`] of the members that are up.
    pub(super) fn largest(&self, is_up: impl Fn(NodeId) -> bool) -> Duration {
        let up = self.members.iter().filter(|(node, _)| is_up(**node));
        up.map(|(_, member)| member.estimator.upper_bound()).max().unwrap_or_default()
    }

    /// Returns the nodes among `up` from which to request a sample now, longest waiting first. A sample is an
    /// exchange of packets, so it is due as well if a node `needs_packet` for another reason.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        up: impl Iterator<Item = NodeId>,
        needs_packet: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let mut due = Vec::new();
        for node in up {
            let member = self.members.entry(node).or_default();
            if now >= member.sample_at && (member.is_outdated || !member.estimator.is_settled() || needs_packet(node)) {
                due.push(node);
            }
        }
        due.sort_by_key(|node| self.members[node].sample_at);
        due.truncate(MAX_SAMPLES_PER_TICK);
        for &node in &due {
            self.members.entry(node).or_default().sample_at = now + SAMPLE_INTERVAL;
        }
        due
    }
}
