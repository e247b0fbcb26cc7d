//! Whether this shard may vote in a partition. `paxos/recovery.rs` decides when it has recovered.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::Partition;

use crate::peer::AcceptorStatus;

/// The status of this shard's acceptor in each partition.
#[derive(Debug)]
pub(crate) struct AcceptorStatuses {
    at_start: AcceptorStatus,
    changed: BTreeMap<Partition, AcceptorStatus>,
    losses: u64,
}

impl AcceptorStatuses {
    /// Creates the statuses at startup. In its first boot, a data directory has no votes that it could have forgotten.
    pub(crate) fn new(is_first_boot: bool, missing: &BTreeSet<Partition>) -> AcceptorStatuses {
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
