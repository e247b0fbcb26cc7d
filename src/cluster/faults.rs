//! The kinds of transient faults and of layout changes.

use super::NODES_MIN;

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
pub enum Change {
    Join,
    Leave,
    Swap,
    Weight,
    Wipe,
    Remove,
    Replace,
}

/// All layout changes, with their names in logs and reports.
pub(super) const CHANGES: [(Change, &str); 7] = [
    (Change::Join, "join"),
    (Change::Leave, "leave"),
    (Change::Swap, "join-and-leave"),
    (Change::Weight, "weight"),
    (Change::Wipe, "wipe"),
    (Change::Remove, "remove"),
    (Change::Replace, "replace"),
];

impl Fault {
    pub(super) fn name(self) -> &'static str {
        FAULTS.into_iter().find(|(fault, _)| *fault == self).expect("every fault has a name").1
    }
}

impl Change {
    pub(super) fn name(self) -> &'static str {
        CHANGES.into_iter().find(|(change, _)| *change == self).expect("every change has a name").1
    }

    /// Whether a node loses its disk.
    pub(super) fn loses_disk(self) -> bool {
        matches!(self, Change::Wipe | Change::Remove | Change::Replace)
    }

    /// Whether a cluster with this many nodes can have the change.
    pub(super) fn is_possible(self, nodes: usize, nodes_at_first: usize) -> bool {
        match self {
            Change::Join => nodes < nodes_at_first + MORE_MAX,
            Change::Leave | Change::Remove => NODES_MIN < nodes,
            _ => true,
        }
    }
}
