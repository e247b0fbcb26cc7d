//! Where a key is stored: its partition, and the core.
//!
//! The ring consists of the 64-bit hashes of seahash, divided into equal partitions. Their number is a power of two,
//! and the top bits of a hash are the partition. Within a node, each partition belongs to one core. Every node salts
//! this mapping, so the slow core of one node is not the slow core of all replicas. All of this uses integers only,
//! since nodes must always agree on it.

mod layout;
mod placement;
mod rules;
mod view;
#[cfg(test)]
mod tests;

use std::fmt;

pub use layout::{Change, Layout, LayoutRow, LayoutStamp, Step, Wanted};
pub use rules::InvalidLayout;
pub use view::{ClusterClock, Liveness, Member, View};

use super::config::PARTITIONS_MAX;
use super::types::{CoreId, Key};

/// One partition of the ring, counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Partition(pub u16);

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The ring of a cluster. Its number of partitions never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ring {
    partitions: u16,
}

impl Ring {
    /// A ring of this number of partitions.
    ///
    /// # Panics
    /// If `partitions` is no power of two. The number comes from the node's own data directory, which was checked when
    /// it was read.
    pub const fn new(partitions: u16) -> Ring {
        assert!(partitions.is_power_of_two(), "a ring has a power of two of partitions");
        Ring { partitions }
    }

    /// A ring of this number of partitions; `None` if no cluster can have as many.
    pub fn try_new(partitions: u16) -> Option<Ring> {
        (partitions.is_power_of_two() && partitions <= PARTITIONS_MAX).then_some(Ring { partitions })
    }

    /// Number of partitions of the ring.
    pub fn partitions(self) -> u16 {
        self.partitions
    }

    /// Whether the ring has this partition.
    pub fn has(self, partition: Partition) -> bool {
        partition.0 < self.partitions
    }

    /// The partition of a key: the top bits of its hash.
    pub fn partition(self, key: &Key) -> Partition {
        self.partition_at(key.ring_hash())
    }

    /// The partition of a hash.
    pub fn partition_at(self, hash: u64) -> Partition {
        let bits = self.partitions.trailing_zeros();
        let top = hash.checked_shr(64 - bits).unwrap_or(0);
        Partition(u16::try_from(top).expect("at most 15 bits are left"))
    }
}

/// How one node distributes its partitions over its cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cores {
    /// Number of cores, from 1.
    pub count: u16,
    /// The node's own salt. Peers and clients learn it in the handshake.
    pub salt: u64,
}

impl Cores {
    /// The core that owns a partition on this node.
    pub fn of(self, partition: Partition) -> CoreId {
        if self.count == 1 {
            return CoreId(0);
        }
        let mut bytes = [0; 10];
        bytes[..8].copy_from_slice(&self.salt.to_le_bytes());
        bytes[8..].copy_from_slice(&partition.0.to_le_bytes());
        let core = seahash::hash(&bytes) % u64::from(self.count);
        CoreId(u16::try_from(core).expect("less than the number of cores"))
    }
}
