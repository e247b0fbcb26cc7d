//! Consistent hashing: maps a key to its partition, and a partition to a core.
//!
//! The ring is the 64-bit seahash space, divided into equally sized partitions (Dynamo, §6.2, strategy 3). Their number
//! is a power of two, so the top bits of a hash are the partition. Within a node, each partition belongs to one core.
//! A node shuffles the partitions with a salt before it deals them to its cores. New nodes take their cluster's salt,
//! so a partition has the same core on all nodes with the same number of cores. All of this uses integer arithmetic,
//! because nodes must agree on the result.

use std::fmt;

use crate::limits::{MAX_NODES, MAX_PARTITIONS, MAX_REPLICATION_FACTOR, MAX_WEIGHT, MAX_ZONE_BYTES, MIN_PARTITIONS};
use crate::quorum::format_quorum;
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
    /// Creates a ring with this number of partitions.
    ///
    /// # Panics
    /// If `partitions` is not a power of two. Use [`Ring::try_new`] for input that has not been validated.
    pub const fn new(partitions: u16) -> Ring {
        assert!(partitions.is_power_of_two(), "the number of partitions must be a power of two");
        Ring { partitions }
    }

    /// Creates a ring, or returns `None` unless `partitions` is a power of two up to [`MAX_PARTITIONS`].
    pub fn try_new(partitions: u16) -> Option<Ring> {
        (partitions.is_power_of_two() && partitions <= MAX_PARTITIONS).then_some(Ring { partitions })
    }

    /// Returns the number of partitions.
    pub fn partitions(self) -> u16 {
        self.partitions
    }

    /// Whether the ring has this partition.
    pub fn contains(self, partition: Partition) -> bool {
        partition.0 < self.partitions
    }

    /// Returns the partition of a key, which is the top bits of its hash.
    #[inline]
    pub fn partition(self, key: &Key) -> Partition {
        self.partition_of_hash(key.ring_hash())
    }

    /// Returns the partition that contains a hash.
    #[inline]
    pub fn partition_of_hash(self, hash: u64) -> Partition {
        let bits = self.partitions.trailing_zeros();
        let top = hash.checked_shr(64 - bits).unwrap_or(0);
        Partition(u16::try_from(top).expect("at most 15 bits are left"))
    }
}

/// How one node deals the partitions to its cores. In a ring of at least [`MIN_PARTITIONS`], the cores' shares of the
/// ring differ by at most one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardMap {
    /// Number of cores, from 1.
    pub count: u16,
    /// The node's salt, which is fixed at its first start. Peers and clients learn it in the handshake.
    pub salt: u64,
}

impl ShardMap {
    /// Returns the core that serves a partition on this node.
    #[inline]
    pub fn core_of(self, partition: Partition) -> CoreId {
        if self.count == 1 {
            return CoreId(0);
        }
        // Shuffling within blocks permutes a ring of any size. Multiplying by an odd number, adding, and the xorshift
        // are each one-to-one within a block.
        const BLOCK: u16 = MIN_PARTITIONS;
        let (block, offset) = (partition.0 / BLOCK, partition.0 % BLOCK);
        let mut bytes = [0; 10];
        bytes[..8].copy_from_slice(&self.salt.to_le_bytes());
        bytes[8..].copy_from_slice(&block.to_le_bytes());
        let [factor, shift, ..] = seahash::hash(&bytes).to_le_bytes();
        let slot = (offset * u16::from(factor | 1) + u16::from(shift)) % BLOCK;
        CoreId((block * BLOCK + (slot ^ (slot >> 2))) % self.count)
    }
}

/// Returns the region of a zone. A zone is either `REGION/RACK`, or a plain name, which is a region of its own. Nodes
/// without a zone have the empty name, and so form one zone and one region.
pub fn region_of(zone: &str) -> &str {
    zone.split_once('/').map_or(zone, |(region, _)| region)
}

/// Identifies a layout by its number, and by the hash of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LayoutId {
    /// The sequence number of the layout within its cluster, from 1.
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

/// The reason why a layout is invalid. A member that receives an invalid layout ignores it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum InvalidLayout {
    #[error("a layout has 1 to {MAX_NODES} nodes, not {nodes}")]
    NodeCount { nodes: usize },
    #[error("node {node} is listed twice, or out of order")]
    NodeOrder { node: NodeId },
    #[error("node {node} has weight {weight}: it must be between 1 and {MAX_WEIGHT}")]
    Weight { node: NodeId, weight: u32 },
    #[error("the zone of node {node} has a name of {bytes} bytes: the limit is {MAX_ZONE_BYTES}")]
    ZoneName { node: NodeId, bytes: usize },
    #[error(
        "N = {n}, R = {}, W = {}: N must be 1 to {MAX_REPLICATION_FACTOR}, and R and W must be 1 to N or local",
        format_quorum(*r),
        format_quorum(*w)
    )]
    Quorums { n: u8, r: u8, w: u8 },
    #[error(
        "{replicas} replicas at replication factor {replication_factor} imply a partition count that is not a power of \
         two up to {MAX_PARTITIONS}"
    )]
    ReplicaCount { replicas: usize, replication_factor: usize },
    #[error("partition {partition} is assigned to node index {index}, but the layout has {nodes} nodes")]
    NodeIndex { partition: Partition, index: u16, nodes: usize },
    #[error("node {node} is listed twice as a replica of partition {partition}")]
    DuplicateReplica { partition: Partition, node: NodeId },
    #[error("the layout came with hash {claimed:016x}, but its contents have hash {found:016x}")]
    Hash { claimed: u64, found: u64 },
    #[error("partition {partition} has {found} replicas in \"{zone}\", but an even spread has {min} to {max}")]
    Zones { partition: Partition, zone: String, found: usize, min: usize, max: usize },
    #[error("node {node} has {found} partitions, but its share is {min} to {max}")]
    Load { node: NodeId, found: u32, min: u32, max: u32 },
    #[error("node {node} has no cores")]
    NoCores { node: NodeId },
    #[error("layout {found} does not follow layout {previous}")]
    Number { found: u64, previous: u64 },
    #[error("the layout has {found} partitions, but the cluster was bootstrapped with {expected}")]
    Partitions { found: u16, expected: u16 },
}
