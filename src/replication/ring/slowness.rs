//! What nodes measure and tell each other about being slow (docs/internals/slow-nodes.md).

use std::time::Duration;

use sloop_wire::timeouts::PING_INTERVAL;
use sloop_wire::types::CoreId;

/// A core averages its samples over periods of this length, and reports its lags after each.
pub(crate) const LAG_PERIOD: Duration = PING_INTERVAL.saturating_mul(5);

/// A lag of up to this many milliseconds never makes a node slow.
pub(crate) const TOLERATED_LAG_MS: u16 = 5;

/// Something that requests wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The CPU, while it runs something other than the worker.
    Cpu,
    /// Group commits of the WAL.
    DiskWrites,
    /// Loads of keys that are not cached.
    DiskReads,
    /// Round trips to other nodes, apart from those in distant regions.
    Network,
}

impl Resource {
    /// All resources, in the order of [`Lags`].
    pub const ALL: [Resource; 4] = [Resource::Cpu, Resource::DiskWrites, Resource::DiskReads, Resource::Network];

    /// Returns whether the resource is the disk.
    pub fn is_disk(self) -> bool {
        matches!(self, Resource::DiskWrites | Resource::DiskReads)
    }

    /// Returns the name in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Cpu => "cpu",
            Resource::DiskWrites => "disk_writes",
            Resource::DiskReads => "disk_reads",
            Resource::Network => "network",
        }
    }
}

/// The mean wait for each [`Resource`] in milliseconds, or `None` if it has hardly been used.
pub type Lags = [Option<u16>; Resource::ALL.len()];

/// The lags of one core over the last 10 s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreLags {
    /// The lags that it has reached for 2 s in total, less what its own work explains. They decide whether it is slow.
    pub sustained: Lags,
    /// The lags that it has reached for 1 s in total. Other nodes compare themselves with these, which rise earlier and
    /// fall later than their own if all nodes slow down together.
    pub peak: Lags,
    /// The longest single waits that have recurred as often as the sustained lags.
    pub longest: Lags,
}

/// A node's announcement that it is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slowness {
    /// The resource that lags, or `None` if the node has just restarted.
    pub resource: Option<Resource>,
    /// The core with the highest lag.
    pub core: CoreId,
    /// That lag in milliseconds. For a disk, it is the length of its stalls.
    pub lag_ms: u16,
    /// Whether the round trip to another replica is shorter than the lag.
    pub is_avoidable: bool,
}

impl Slowness {
    /// Returns the lag.
    pub fn lag(self) -> Duration {
        Duration::from_millis(self.lag_ms.into())
    }
}

/// What a gossip packet says about the speed of its sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LagReport {
    /// The highest [`CoreLags::peak`] of its cores.
    pub lags: Lags,
    /// Why it is slow, if it is.
    pub slowness: Option<Slowness>,
}
