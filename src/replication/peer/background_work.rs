//! The kinds of background work that share a shard's throttle.

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackgroundWork {
    /// Hinted handoff.
    Hints,
    /// Copying data that has lost redundancy, for example to a node that has lost its disk.
    Restore,
    /// Reading from all replicas on the first read of a key that may have diverged.
    ReadRepair,
    /// Anti-entropy repair.
    Repair,
    /// Transfers of a layout change.
    Transfer,
    /// Cleanup of partitions that this node does not replicate.
    Cleanup,
    /// Garbage collection of tombstones.
    Gc,
}

impl BackgroundWork {
    /// All kinds, in discriminant order.
    pub const ALL: [BackgroundWork; 7] = [
        BackgroundWork::Hints,
        BackgroundWork::Restore,
        BackgroundWork::ReadRepair,
        BackgroundWork::Repair,
        BackgroundWork::Transfer,
        BackgroundWork::Cleanup,
        BackgroundWork::Gc,
    ];
}
