//! What operators see of repairs: which partitions are out of sync, with whom, since when, and what each waits for.

use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, NodeId};

use super::divergence::{Certainty, Divergence, Pair};
use super::priority::by_age;
use super::{Purpose, Repair};
use crate::state::ShardState;

/// A partition that is out of sync with another owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutOfSync {
    /// The partition.
    pub partition: Partition,
    /// The other owner, and its core that holds the partition.
    pub replica: NodeId,
    /// See [`OutOfSync::replica`].
    pub core: CoreId,
    /// Everything that either owner held this long ago has reached both.
    pub age: Duration,
    /// Leaves of the Merkle tree that differ, of 64.
    pub leaves: u64,
    /// Whether this copy differs from those of all other owners, which are equal.
    pub is_outlier: bool,
    /// Repairs that have not made the copies equal.
    pub repairs: u32,
    /// What happens next.
    pub state: RepairState,
}

/// What happens next with a partition that is out of sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepairState {
    /// The partition is being repaired.
    Running,
    /// Other partitions come first.
    Waiting,
    /// Background work is at its limit, so that clients do not wait for it.
    Throttled,
    /// A second comparison shows whether writes in flight explain the difference.
    Unconfirmed,
    /// The last repair did not make the copies equal. Clients may write to the partition all the time.
    Paused,
    /// The core of the other owner was too busy for a repair. It gets a pause.
    ReplicaBusy,
    /// The last repair found a copy that cannot be read or is incomplete. Its node restores the copy after a restart.
    Corrupt,
    /// The other owner is down, or has no connection to this core.
    ReplicaDown,
    /// This core's log has failed, so it cannot store what it lacks. The node has to be restarted.
    WritesStopped,
}

impl Repair {
    /// All partitions that are out of sync, the oldest difference first.
    pub(crate) fn out_of_sync(&self, state: &ShardState) -> Vec<OutOfSync> {
        let mut all: Vec<_> = self.comparisons.differing.iter().collect();
        all.sort_by_cached_key(|(pair, difference)| by_age(state.view.me, **pair, difference.since()));
        let status = |(pair, difference): (&Pair, &Divergence)| {
            Some(OutOfSync {
                partition: pair.0,
                replica: pair.1,
                core: state.peer_core(*pair)?.1,
                age: state.now.instant.since(difference.since()),
                leaves: difference.leaf_count(),
                is_outlier: self.comparisons.is_alone(state, pair.0),
                repairs: difference.syncs,
                state: self.state(state, *pair, difference),
            })
        };
        all.into_iter().filter_map(status).collect()
    }

    fn state(&self, state: &ShardState, pair: Pair, difference: &Divergence) -> RepairState {
        let now = state.now.instant;
        let mut repairs = self.sessions.values().filter(|job| job.purpose == Purpose::Repair);
        let busy_until = state.peer_core(pair).and_then(|peer| self.busy_peers.not_before(peer));
        match () {
            () if state.wal_failed => RepairState::WritesStopped,
            () if !state.is_reachable(pair.1) => RepairState::ReplicaDown,
            () if repairs.any(|job| (job.partition, job.peer()) == pair) => RepairState::Running,
            () if difference.is_damaged && now < difference.not_before => RepairState::Corrupt,
            () if difference.certainty == Certainty::Seen => RepairState::Unconfirmed,
            () if busy_until.is_some_and(|until| now < until) => RepairState::ReplicaBusy,
            () if now < difference.not_before => RepairState::Paused,
            () if !state.throttle.allows(now, Purpose::Repair.work(state)) => RepairState::Throttled,
            () => RepairState::Waiting,
        }
    }
}
