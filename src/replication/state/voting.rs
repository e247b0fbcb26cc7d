//! Whether this shard may vote in a partition. `paxos/recovery.rs` decides when it has recovered.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::Partition;

use super::ShardState;
use crate::causality::VersionSet;
use crate::peer::{AcceptorStatus, PullScope};

/// The status of this shard's acceptor in each partition.
#[derive(Debug)]
pub(crate) struct AcceptorStatuses {
    at_start: AcceptorStatus,
    changed: BTreeMap<Partition, AcceptorStatus>,
    losses: u64,
}

impl AcceptorStatuses {
    /// Creates the statuses at startup. In its first boot, a data directory has no votes that it could have forgotten.
    pub(super) fn new(is_first_boot: bool, missing: &BTreeSet<Partition>) -> AcceptorStatuses {
        let at_start = if is_first_boot { AcceptorStatus::Recovered } else { AcceptorStatus::Restarted };
        AcceptorStatuses {
            at_start,
            losses: 0,
            changed: missing.iter().map(|partition| (*partition, AcceptorStatus::Damaged)).collect(),
        }
    }

    pub(crate) fn get(&self, partition: Partition) -> AcceptorStatus {
        self.changed.get(&partition).copied().unwrap_or(self.at_start)
    }

    pub(crate) fn set(&mut self, partition: Partition, status: AcceptorStatus) {
        self.changed.insert(partition, status);
        self.losses += u64::from(status == AcceptorStatus::Damaged);
    }

    /// Returns how often a partition has been damaged since the shard started.
    pub(crate) fn losses(&self) -> u64 {
        self.losses
    }
}

impl ShardState {
    /// Returns whether this shard may vote or propose in a partition: it has the data, and has forgotten no vote.
    pub(crate) fn may_vote(&self, partition: Partition) -> bool {
        self.view.epoch > 0
            && !self.wal_failed
            && self.acceptor_statuses.get(partition) == AcceptorStatus::Recovered
            && !self.is_missing(partition)
            && self.view.serves_reads(partition)
    }

    /// Returns whether this shard's copy of a key counts towards a quorum read in `epoch`: it is absent, or a vote.
    pub(crate) fn may_confirm(&self, partition: Partition, epoch: u64, copy: Option<&VersionSet>) -> bool {
        let is_vote = |copy: &VersionSet| copy.register().is_some_and(|register| register.voter == Some(self.view.me));
        self.epoch() == epoch && self.may_vote(partition) && copy.is_none_or(is_vote)
    }

    /// Returns whether a peer may pull these keys of a partition. The partition may be outside the ring.
    pub(crate) fn serves(&self, partition: Partition, scope: PullScope) -> bool {
        // Anywhere else, the absence of a register proves nothing.
        let is_replica = || {
            self.view.epoch > 0
                && partition.0 < self.ring.partitions()
                && self.peer_core((partition, self.view.me)) == Some((self.view.me, self.core))
                && self.view.is_write_replica(self.view.me, partition)
        };
        match scope {
            PullScope::All => !self.is_missing(partition),
            PullScope::Registers => is_replica(),
            PullScope::Votes => is_replica() && self.may_vote(partition),
        }
    }
}
