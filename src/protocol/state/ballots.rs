//! The ballots in which this shard proposes, and the quorums of Paxos.

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use super::ShardState;
use crate::causality::Ballot;

/// The current ballot of each partition that has one, and whether the shard has caught up in it.
#[derive(Debug, Default)]
pub(crate) struct Ballots(BTreeMap<Partition, (Ballot, bool)>);

impl Ballots {
    pub(crate) fn current(&self, partition: Partition) -> Option<Ballot> {
        self.0.get(&partition).map(|(ballot, _)| *ballot)
    }

    pub(crate) fn wanting_catch_up(&self) -> Vec<(Partition, Ballot)> {
        let behind = self.0.iter().filter(|(_, (_, is_caught_up))| !is_caught_up);
        behind.map(|(partition, (ballot, _))| (*partition, *ballot)).collect()
    }

    pub(crate) fn on_caught_up(&mut self, partition: Partition, ballot: Ballot) {
        if self.current(partition) == Some(ballot) {
            self.0.insert(partition, (ballot, true));
        }
    }
}

impl ShardState {
    pub(crate) fn end_ballot(&mut self, partition: Partition) {
        self.ballots.0.remove(&partition);
    }

    /// Returns whether `nodes` include a majority of the replicas, in both layouts until reads use the new one.
    pub(crate) fn is_majority(&self, partition: Partition, nodes: &[NodeId]) -> bool {
        self.view.write_layouts().take(if self.view.reads_use_newest() { 1 } else { 2 }).all(|layout| {
            2 * layout.replicas(partition).filter(|node| nodes.contains(node)).count() > layout.replica_count()
        })
    }
}
