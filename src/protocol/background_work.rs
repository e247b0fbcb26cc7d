//! The kinds of background work.

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackgroundWork {
    /// The delivery of hints.
    Hints,
    /// Transfers to a node that has lost its data.
    Restore,
    /// Questions to all owners, when a key whose copies may differ is read for the first time.
    ReadRepair,
    /// The repair of owners that are out of sync.
    Repair,
    /// Transfers of a layout change.
    Transfer,
    /// Cleanup of data that other nodes own.
    Cleanup,
    /// Garbage collection of tombstones.
    Gc,
}

impl BackgroundWork {
    /// All kinds, by their number.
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
