//! The time that requests spend on round trips to distant members. Timers add it to their delay, and the throttle
//! subtracts it from a request's latency. Within one site it is always 0.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::distance::with_jitter;
use sloop_wire::message::{Delete, Put, Request, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};
use smallvec::SmallVec;

use crate::ids::RequestId;
use crate::state::ShardState;

impl ShardState {
    /// Returns the RTT to a node.
    #[inline]
    pub(crate) fn rtt(&self, node: NodeId) -> Duration {
        if self.has_distant_members { self.view.rtt(node) } else { Duration::ZERO }
    }

    /// Returns the time to allow for one round trip to a node.
    #[inline]
    pub(crate) fn network_time(&self, node: NodeId) -> Duration {
        with_jitter(self.rtt(node))
    }

    /// Returns the time to allow for a round trip from `coordinator` to the nearest `count` replicas that are up.
    pub(crate) fn read_network_time(&self, coordinator: NodeId, partition: Partition, count: u8) -> Duration {
        if !self.has_distant_members {
            return Duration::ZERO;
        }
        let up = self.view.layout.replicas(partition).filter(|replica| self.view.is_up(*replica));
        let mut rtts: SmallVec<Duration, 3> = up.map(|replica| self.rtt_between(coordinator, replica)).collect();
        rtts.sort_unstable();
        with_jitter(rtts.into_iter().take(count.into()).max().unwrap_or_default())
    }

    /// Returns the time to allow for a round trip from `coordinator` to all nodes that a write goes to.
    #[inline]
    pub(crate) fn write_network_time(&self, coordinator: NodeId, partition: Partition) -> Duration {
        if !self.has_distant_members {
            return Duration::ZERO;
        }
        let replicas = self.view.write_layouts().flat_map(|layout| layout.replicas(partition));
        let up = replicas.filter(|replica| self.view.is_up(*replica));
        with_jitter(up.map(|replica| self.rtt_between(coordinator, replica)).max().unwrap_or_default())
    }

    /// Returns the time to allow for the round trips of a forwarded request: to `coordinator`, and from there to its
    /// quorum. Which replicas complete a write depends on their zones, so the farthest one is assumed, unless the
    /// quorum is a local one.
    pub(crate) fn forward_network_time(
        &self,
        coordinator: NodeId,
        partition: Partition,
        request: &Request,
    ) -> Duration {
        if !self.has_distant_members {
            return Duration::ZERO;
        }
        let options = request.options();
        let needed = self.required_responses(partition, options.quorum, request.is_write());
        let quorum_time = if request.is_write() {
            let is_blind = matches!(
                request,
                Request::Delete(Delete { mode: WriteMode::Blind, .. })
                    | Request::Put(Put { mode: WriteMode::Blind, .. })
                    | Request::Patch(_)
            );
            let reads_first = options.retry || is_blind;
            let round_trip = if self.quorums.is_local_write(options.quorum) {
                self.read_network_time(coordinator, partition, needed)
            } else {
                self.write_network_time(coordinator, partition)
            };
            round_trip * (1 + u32::from(reads_first))
        } else {
            self.read_network_time(coordinator, partition, needed)
        };
        self.network_time(coordinator) + quorum_time
    }

    /// Estimates the RTT between two nodes as that of the path through this one. This is exact if either is nearby.
    fn rtt_between(&self, a: NodeId, b: NodeId) -> Duration {
        if a == b { Duration::ZERO } else { self.view.rtt(a) + self.view.rtt(b) }
    }
}

/// How long each client request has waited for round trips to distant members.
#[derive(Debug, Default)]
pub(crate) struct NetworkWaits(BTreeMap<RequestId, NetworkWait>);

#[derive(Debug, Default)]
struct NetworkWait {
    total: Duration,
    /// The end of the last round trip that `total` includes.
    until: Instant,
}

impl NetworkWaits {
    /// Records a round trip of a request. Time during which several were in flight counts once.
    pub(crate) fn record(&mut self, request: RequestId, start: Instant, end: Instant) {
        let wait = self.0.entry(request).or_default();
        wait.total += end.since(start.max(wait.until));
        wait.until = wait.until.max(end);
    }

    #[inline]
    pub(crate) fn total(&self, request: RequestId) -> Duration {
        self.0.get(&request).map_or(Duration::ZERO, |wait| wait.total)
    }

    /// Forgets the requests that have finished.
    pub(crate) fn retain(&mut self, is_active: impl Fn(RequestId) -> bool) {
        self.0.retain(|request, _| is_active(*request));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_round_trips_count_once() {
        let mut waits = NetworkWaits::default();
        for (start, end) in [(0, 80), (0, 180), (0, 100), (200, 280)] {
            waits.record(RequestId(1), Instant(start), Instant(end));
        }
        assert_eq!([1, 2].map(|id| waits.total(RequestId(id)).as_micros()), [260, 0]);
    }
}
