//! Identifiers that are local to one node. Each has its own type, so the compiler rejects a mix-up.

use std::fmt;

use sloop_wire::types::CoreId;

/// The id of a log: which core wrote the log, after which start. Every start writes new logs (docs/STORAGE.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// The number of the start, counted from 1 in each data directory.
    pub start: u64,
    /// The core that wrote the log.
    pub core: CoreId,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "start {} core {}", self.start, self.core)
    }
}

/// A request in flight on one core. The runtime knows which client waits for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A scan in flight: the store reads one page of a partition's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScanId(pub u64);

/// A request that this core has sent to a peer, until the response arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerRequestId(pub u64);

/// A peer's request in flight on one core. The runtime knows which connection waits for the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TicketId(pub u64);

/// A load in flight: the store reads the state of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LoadId(pub u64);

/// The number of a record in the log: the order in which the core appends, from 1, without gaps. The log stores this
/// number as the record's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The number of the next append.
    #[must_use]
    pub fn next(self) -> Lsn {
        Lsn(self.0 + 1)
    }
}
