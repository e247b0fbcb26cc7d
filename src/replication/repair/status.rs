//! Reports divergent partitions and the state of their repair to operators.

use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, NodeId};

use super::divergence::{Certainty, Divergence};
use super::priority::age_key;
use super::{PeerReplica, Repair};
use crate::io::event::SessionKind;
use crate::state::ShardState;
use crate::state::verdict::Verdict;

/// A partition whose local replica differs from another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutOfSync {
    /// The partition.
    pub partition: Partition,
    /// The node with the other replica.
    pub replica: NodeId,
    /// The core that serves the partition on that node.
    pub core: CoreId,
    /// Age of the oldest difference. All earlier writes have reached both replicas.
    pub age: Duration,
    /// Number of Merkle tree leaves that differ, out of 64.
    pub leaves: u64,
    /// Whether the local replica differs from all others while those agree.
    pub is_outlier: bool,
    /// Number of repairs that have not resolved the divergence.
    pub unsuccessful_repairs: u32,
    /// The state of the repair.
    pub state: RepairState,
}

/// Whether a divergent partition is being repaired, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepairState {
    /// A repair session is running.
    Running,
    /// Queued behind other partitions.
    Waiting,
    /// Queued behind another session for the same partition, or its repair between nearer replicas.
    Deferred,
    /// The background throttle is delaying the repair to protect client latency.
    Throttled,
    /// A second comparison will show whether writes in flight explain the difference.
    Unconfirmed,
    /// Backing off, because the replicas still differed after the last repair. Constant writes can cause this.
    Paused,
    /// Backing off, because the other replica was overloaded.
    ReplicaBusy,
    /// The last repair found a corrupt or incomplete replica. The affected node restores it by itself.
    Corrupt,
    /// The other replica is down or disconnected.
    ReplicaDown,
    /// The local WAL has failed, so the node must be restarted before it can store the missing data.
    WritesStopped,
}

impl Repair {
    /// Returns all divergent partitions, oldest first.
    pub(crate) fn out_of_sync(&self, state: &ShardState) -> Vec<OutOfSync> {
        let mut all: Vec<_> = self.anti_entropy.divergences.iter().collect();
        all.sort_by_cached_key(|(replica, divergence)| age_key(state.view.me, **replica, divergence.since()));
        all.into_iter()
            .filter_map(|(&(partition, node), divergence)| {
                Some(OutOfSync {
                    partition,
                    replica: node,
                    core: state.peer_core((partition, node))?.1,
                    age: state.now.instant.since(divergence.since()),
                    leaves: divergence.leaf_count(),
                    is_outlier: self.anti_entropy.is_outlier(state, partition),
                    unsuccessful_repairs: divergence.sessions,
                    state: self.repair_state(state, (partition, node), divergence),
                })
            })
            .collect()
    }

    fn repair_state(&self, state: &ShardState, replica: PeerReplica, divergence: &Divergence) -> RepairState {
        let now = state.now.instant;
        let mut repairs = self.sessions.values().filter(|session| session.kind == SessionKind::Repair);
        let busy_until = state.peer_core(replica).and_then(|peer| state.pacing.backoff_until(peer));
        match divergence.certainty {
            _ if state.wal_failed => RepairState::WritesStopped,
            _ if state.verdict(replica.0, replica.1) >= Verdict::Unreachable => RepairState::ReplicaDown,
            _ if repairs.any(|session| session.peer_replica() == replica) => RepairState::Running,
            _ if divergence.is_corrupt && now < divergence.backoff_until => RepairState::Corrupt,
            _ if state.missing.is_suspended(replica.0) => RepairState::Corrupt,
            Certainty::Seen => RepairState::Unconfirmed,
            _ if busy_until.is_some_and(|until| now < until) => RepairState::ReplicaBusy,
            _ if now < divergence.backoff_until => RepairState::Paused,
            _ if !state.throttle.allows(now, SessionKind::Repair.work(state)) => RepairState::Throttled,
            _ if self.sessions.values().any(|session| session.partition == replica.0) => RepairState::Deferred,
            _ if self.anti_entropy.is_deferred(state, replica, divergence) => RepairState::Deferred,
            _ => RepairState::Waiting,
        }
    }
}
