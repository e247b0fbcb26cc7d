//! The kinds of transient faults and topology changes, and how they are chosen.

use std::time::Duration;

use sloop_loadgen::workload::Rng;

use crate::MIN_NODES;

/// Maximum number of nodes by which random joins may grow a cluster.
const MAX_EXTRA_NODES: usize = 2;

/// A transient fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGTERM, followed by a restart.
    Restart,
    /// A short SIGSTOP, which the failure detector should tolerate.
    Stall,
    /// A long SIGSTOP, which the failure detector should notice.
    Pause,
    /// An asymmetric partition between two nodes.
    CutOneWay,
    /// A symmetric partition between two nodes.
    CutBothWays,
    /// A partition between one node and all others.
    Isolate,
    /// Delayed and reordered messages.
    Slow,
    /// Delayed WAL writes.
    SlowDisk,
    /// Delayed messages to and from one node.
    SlowNetwork,
    /// Frequent short SIGSTOPs, as under a CPU quota.
    SlowCpu,
}

/// All transient faults, with their names in logs and reports.
pub(crate) const FAULTS: [(Fault, &str); 11] = [
    (Fault::Kill, "kill"),
    (Fault::Restart, "restart"),
    (Fault::Stall, "stall"),
    (Fault::Pause, "pause"),
    (Fault::CutOneWay, "cut-one-way"),
    (Fault::CutBothWays, "cut-both-ways"),
    (Fault::Isolate, "isolate"),
    (Fault::Slow, "slow-links"),
    (Fault::SlowDisk, "slow-disk"),
    (Fault::SlowNetwork, "slow-network"),
    (Fault::SlowCpu, "slow-cpu"),
];

/// A change to the cluster's members, their weights or their processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopologyChange {
    Join,
    /// Decommissions a running node.
    Leave,
    /// A join and a leave in one layout change.
    Swap,
    Weight,
    /// Restarts all members, each as soon as the previous one serves again.
    RollingRestart,
    /// A node loses its disk, and rejoins under the same name.
    Wipe,
    /// A node loses its disk, and is removed.
    Remove,
    /// A node loses its disk, and a new node takes over its partitions.
    Replace,
}

/// All topology changes, with their names in logs and reports.
pub(crate) const TOPOLOGY_CHANGES: [(TopologyChange, &str); 8] = [
    (TopologyChange::Join, "join"),
    (TopologyChange::Leave, "leave"),
    (TopologyChange::Swap, "join-and-leave"),
    (TopologyChange::Weight, "weight"),
    (TopologyChange::RollingRestart, "rolling-restart"),
    (TopologyChange::Wipe, "wipe"),
    (TopologyChange::Remove, "remove"),
    (TopologyChange::Replace, "replace"),
];

impl Fault {
    pub(crate) fn name(self) -> &'static str {
        FAULTS.into_iter().find(|(fault, _)| *fault == self).expect("every fault has a name").1
    }
}

impl TopologyChange {
    pub(crate) fn name(self) -> &'static str {
        TOPOLOGY_CHANGES.into_iter().find(|(change, _)| *change == self).expect("every change has a name").1
    }

    pub(crate) fn loses_disk(self) -> bool {
        matches!(self, Self::Wipe | Self::Remove | Self::Replace)
    }

    /// Returns whether the change keeps the size of the cluster within bounds.
    pub(crate) fn is_possible(self, nodes: usize, initial_nodes: usize) -> bool {
        match self {
            Self::Join => nodes < initial_nodes + MAX_EXTRA_NODES,
            Self::Leave | Self::Remove => nodes > MIN_NODES,
            _ => true,
        }
    }
}

/// A random sampler that draws without replacement and refills when it is empty, so that even a short run covers every
/// kind of fault.
pub(crate) struct ShuffleBag<T> {
    all: Vec<T>,
    remaining: Vec<T>,
}

impl<T: Copy> ShuffleBag<T> {
    pub(crate) fn new(all: impl Into<Vec<T>>) -> ShuffleBag<T> {
        ShuffleBag { all: all.into(), remaining: vec![] }
    }

    pub(crate) fn draw(&mut self, rng: &mut Rng) -> T {
        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.all);
        }
        self.remaining.swap_remove(rng.index(self.remaining.len()))
    }
}

/// Returns a uniformly distributed duration of `min..max` milliseconds.
pub(crate) fn random_millis(rng: &mut Rng, min: u64, max: u64) -> Duration {
    Duration::from_millis(min + rng.below(max - min))
}
