//! The kinds of transient faults and of layout changes.

use super::MIN_NODES;

/// Maximum number of additional nodes.
const MORE_MAX: usize = 2;

/// A transient fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Kill,
    Restart,
    Stall,
    Pause,
    CutOneWay,
    CutBothWays,
    Isolate,
    Slow,
    SlowDisk,
}

/// All transient faults, with their names in logs and reports.
pub(super) const FAULTS: [(Fault, &str); 9] = [
    (Fault::Kill, "kill"),
    (Fault::Restart, "restart"),
    (Fault::Stall, "stall"),
    (Fault::Pause, "pause"),
    (Fault::CutOneWay, "cut-one-way"),
    (Fault::CutBothWays, "cut-both-ways"),
    (Fault::Isolate, "isolate"),
    (Fault::Slow, "slow-links"),
    (Fault::SlowDisk, "slow-disk"),
];

/// A change of the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopologyChange {
    Join,
    Leave,
    Swap,
    Weight,
    Wipe,
    Remove,
    Replace,
}

/// All layout changes, with their names in logs and reports.
pub(super) const CHANGES: [(TopologyChange, &str); 7] = [
    (TopologyChange::Join, "join"),
    (TopologyChange::Leave, "leave"),
    (TopologyChange::Swap, "join-and-leave"),
    (TopologyChange::Weight, "weight"),
    (TopologyChange::Wipe, "wipe"),
    (TopologyChange::Remove, "remove"),
    (TopologyChange::Replace, "replace"),
];

impl Fault {
    pub(super) fn name(self) -> &'static str {
        FAULTS.into_iter().find(|(fault, _)| *fault == self).expect("every fault has a name").1
    }
}

impl TopologyChange {
    pub(super) fn name(self) -> &'static str {
        CHANGES.into_iter().find(|(change, _)| *change == self).expect("every change has a name").1
    }

    /// Whether a node loses its disk.
    pub(super) fn loses_disk(self) -> bool {
        matches!(self, TopologyChange::Wipe | TopologyChange::Remove | TopologyChange::Replace)
    }

    /// Whether a cluster with this many nodes can have the change.
    pub(super) fn is_possible(self, nodes: usize, nodes_at_first: usize) -> bool {
        match self {
            TopologyChange::Join => nodes < nodes_at_first + MORE_MAX,
            TopologyChange::Leave | TopologyChange::Remove => MIN_NODES < nodes,
            _ => true,
        }
    }
}
