//! Where a key is stored: its partition, and the core.
//!
//! The ring consists of the 64-bit hashes of seahash, divided into equal partitions. Their number is a power of two,
//! and the top bits of a hash are the partition. Within a node, each partition belongs to one core. Every node salts
//! this mapping, so the slow core of one node is not the slow core of all replicas. All of this uses integers only,
//! since nodes must always agree on it.

use std::fmt;

use crate::limits::{MAX_NODES, MAX_PARTITIONS, MAX_REPLICATION_FACTOR, MAX_WEIGHT, MAX_ZONE_BYTES};
use crate::types::{CoreId, Key, NodeId};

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
        (partitions.is_power_of_two() && partitions <= MAX_PARTITIONS).then_some(Ring { partitions })
    }

    /// Number of partitions of the ring.
    pub fn partitions(self) -> u16 {
        self.partitions
    }

    /// Whether the ring has this partition.
    pub fn contains(self, partition: Partition) -> bool {
        partition.0 < self.partitions
    }

    /// The partition of a key: the top bits of its hash.
    #[inline]
    pub fn partition(self, key: &Key) -> Partition {
        self.partition_of_hash(key.ring_hash())
    }

    /// The partition of a hash.
    #[inline]
    pub fn partition_of_hash(self, hash: u64) -> Partition {
        let bits = self.partitions.trailing_zeros();
        let top = hash.checked_shr(64 - bits).unwrap_or(0);
        Partition(u16::try_from(top).expect("at most 15 bits are left"))
    }
}

/// How one node distributes its partitions over its cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardMap {
    /// Number of cores, from 1.
    pub count: u16,
    /// The node's own salt. Peers and clients learn it in the handshake.
    pub salt: u64,
}

impl ShardMap {
    /// The core that owns a partition on this node.
    #[inline]
    pub fn core_of(self, partition: Partition) -> CoreId {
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

/// Identifies a layout by its number, and by the hash of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LayoutId {
    /// Counts the layouts of one cluster, from 1.
    pub number: u64,
    /// Hash of the contents. Of two layouts with the same number, the one with the lower hash wins.
    pub hash: u64,
}

impl LayoutId {
    /// Whether this layout replaces `other`: it has a higher number, or the same number and a lower hash.
    pub fn is_newer_than(self, other: LayoutId) -> bool {
        (self.number, std::cmp::Reverse(self.hash)) > (other.number, std::cmp::Reverse(other.hash))
    }
}

/// The rule that a layout breaks. The member that finds it keeps its own layout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum InvalidLayout {
    #[error("a layout has 1 to {MAX_NODES} nodes, not {nodes}")]
    NodeCount { nodes: usize },
    #[error("node {node} is listed twice, or out of order")]
    NodeOrder { node: NodeId },
    #[error("node {node} has weight {weight}: 1 to {MAX_WEIGHT} are allowed")]
    Weight { node: NodeId, weight: u32 },
    #[error("the zone of node {node} has a name of {bytes} bytes: {MAX_ZONE_BYTES} are allowed")]
    ZoneName { node: NodeId, bytes: usize },
    #[error("N = {n}, R = {r}, W = {w}: N must be 1 to {MAX_REPLICATION_FACTOR}, and R and W must be 1 to N")]
    Quorums { n: u8, r: u8, w: u8 },
    #[error(
        "{replicas} owners with {replication_factor} copies give no power of two of partitions up to {MAX_PARTITIONS}"
    )]
    ReplicaCount { replicas: usize, replication_factor: usize },
    #[error("partition {partition} is owned by row {index}, but the layout has {nodes} rows")]
    NodeIndex { partition: Partition, index: u16, nodes: usize },
    #[error("node {node} owns partition {partition} twice")]
    DuplicateReplica { partition: Partition, node: NodeId },
    #[error("the layout came with hash {claimed:016x}, but its contents have hash {found:016x}")]
    Hash { claimed: u64, found: u64 },
    #[error("the owners of partition {partition} are in {found} zones, but could be in {needed}")]
    Zones { partition: Partition, found: usize, needed: usize },
    #[error("node {node} owns {found} partitions, but its share is {min} to {max}")]
    Load { node: NodeId, found: u32, min: u32, max: u32 },
    #[error("node {node} has no cores")]
    NoCores { node: NodeId },
    #[error("layout {found} does not follow layout {previous}")]
    Number { found: u64, previous: u64 },
    #[error("the layout has {found} partitions, but the cluster was founded with {expected}")]
    Partitions { found: u16, expected: u16 },
}
