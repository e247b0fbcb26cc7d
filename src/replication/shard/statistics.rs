//! What a shard reports about itself, for metrics and the cluster status.

use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::{Health, RegionLag, Shard};
use crate::coordinator::staleness::replication_lag;
use crate::ids::RequestId;
use crate::io::stats::Stats;
use crate::repair::OutOfSync;
use crate::state::ShardState;

/// Where and why a shard does not vote on linearizable keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VotingStatus {
    /// The partitions in which it does not vote yet.
    pub recovering: Vec<Partition>,
    /// Whether it has restarted, and is about to vote again. Until it does, stopping another replica would leave some
    /// keys without a majority.
    pub is_rejoining: bool,
    /// Whether a partition waits for the operator to accept the loss of its majority.
    pub has_lost_majority: bool,
}

impl Shard {
    /// Returns the counters since startup and the current gauges.
    pub fn stats(&self) -> Stats {
        let ShardState { hints, view, .. } = &self.state;
        let stats = Stats {
            requests_queued: (self.admission.queued() + self.write_stall.len()) as u64,
            hints_pending: hints.len() as u64,
            hints_bytes: hints.bytes() as u64,
            partitions_with_lost_hints: hints.incomplete_partitions.len() as u64,
            partitions_missing: self.state.missing.len() as u64,
            partitions_recovering: self.recovery.recovering().count() as u64,
            dedup_operations: self.state.keys.dedup.len(),
            dedup_window: self.state.keys.dedup.window(self.state.now.instant),

            collection_lag_seconds: self.gc.lag(&self.state).as_secs(),
            members_cleaning_up: view.members.iter().filter(|member| !view.has_cleaned_up(member.node)).count() as u64,
            ..self.state.stats
        };
        let stats = self.state.throttle.add_stats(self.repair.add_stats(stats));
        let with_hints = |since: Option<Instant>| since.into_iter().chain(hints.oldest()).min();
        Stats {
            differing_since: with_hints(stats.differing_since),
            handoff_since: with_hints(stats.handoff_since),
            ..stats
        }
    }

    /// Returns where and why the shard does not vote on linearizable keys.
    pub fn voting(&self) -> VotingStatus {
        VotingStatus {
            recovering: self.recovery.recovering().collect(),
            is_rejoining: self.recovery.is_rejoining(&self.state),
            has_lost_majority: self.recovery.has_lost_majority(),
        }
    }

    /// Returns the health of a peer's worst core, and the peer's p99 read latency.
    pub fn health_of(&self, peer: NodeId) -> (Health, Duration) {
        let (health, p99) = self.state.peers.worst(peer, self.state.now.instant);
        (health, p99 + self.state.rtt(peer))
    }

    /// Returns how long a request has waited for round trips to distant members. After the reply, this is known until
    /// the next tick.
    #[inline]
    pub fn network_wait(&self, request: RequestId) -> Duration {
        self.state.network_waits.total(request)
    }

    /// Returns the partitions that are out of sync with another replica, oldest difference first.
    pub fn out_of_sync(&self) -> Vec<OutOfSync> {
        self.repair.out_of_sync(&self.state)
    }

    /// Returns how far this shard is behind each region as of the last input, or nothing if there is only one region.
    /// This visits every partition.
    pub fn replication_lag(&self) -> Vec<RegionLag> {
        replication_lag(&self.state)
    }
}
