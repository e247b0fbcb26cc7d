//! Identifiers that clients never see. Each has its own type, so the compiler rejects a mix-up.

use std::fmt;

use sloop_wire::types::CoreId;

/// The id of a WAL. Each core starts a new WAL at every startup (docs/internals/storage.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// The startup number, counted from 1 in each data directory.
    pub start: u64,
    /// The core that wrote the WAL.
    pub core: CoreId,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "start {} core {}", self.start, self.core)
    }
}

/// The id of a client request on one shard. The runtime maps it to the client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The id of a range scan or a read of the change log in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScanId(pub u64);

/// The id of an outgoing RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerRequestId(pub u64);

/// The id of an incoming RPC on one shard. The runtime maps it to the peer's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TicketId(pub u64);

/// The id of a disk read of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LoadId(pub u64);

/// A log sequence number: the position of a record in a shard's WAL, counted from 1 without gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Returns the LSN of the following record.
    #[must_use]
    pub fn next(self) -> Lsn {
        Lsn(self.0 + 1)
    }
}

/// Selects the formats that a cluster stores and sends between its nodes (docs/internals/formats.md).
///
/// A build reads the formats of all versions up to [`ClusterVersion::LATEST`], and writes those of its cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// The formats of sloop 0.1.0.
    pub const FIRST: ClusterVersion = ClusterVersion(1);

    /// Adds Redis sorted sets, programs with further commands, GC fences that report which keys are unchanged, counts
    /// of hints, and the time in promises and forwarded requests.
    pub const SECOND: ClusterVersion = ClusterVersion(2);

    /// Adds patches and versions with fields, the `watch` of a request group for Redis `WATCH`, lags in gossip, and the
    /// mark on a request that is forwarded a second time.
    pub const THIRD: ClusterVersion = ClusterVersion(3);

    /// Adds the expiry of a key's fields, removed counters, their queue for garbage collection, and reads of change
    /// logs.
    pub const FOURTH: ClusterVersion = ClusterVersion(4);

    /// Adds the sums and floors of exact counters, the contexts that carry them, and the splices of registers.
    pub const FIFTH: ClusterVersion = ClusterVersion(5);

    /// The formats of sloop 0.6.0.
    pub const SIXTH: ClusterVersion = ClusterVersion(6);

    /// The oldest version at which this build runs.
    pub const PREVIOUS: ClusterVersion = ClusterVersion::FIFTH;

    /// The newest version that this build supports.
    pub const LATEST: ClusterVersion = ClusterVersion::SIXTH;

    /// Whether this build reads the formats of the version.
    pub fn is_supported(self) -> bool {
        (ClusterVersion::FIRST..=ClusterVersion::LATEST).contains(&self)
    }

    /// Whether this build cannot run at the version, so that a data directory with it has to be migrated.
    pub fn is_too_old(self) -> bool {
        self < ClusterVersion::PREVIOUS
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
