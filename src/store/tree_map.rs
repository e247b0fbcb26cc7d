//! Assigns the partitions of a node to its LSM trees.

use std::fmt;

use sloop_wire::ring::{Partition, Ring, ShardMap};

/// Identifies one of a node's LSM trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TreeId(pub u16);

/// How a node distributes its partitions over its LSM trees. It is fixed at the node's first start.
///
/// It uses the same hash as [`ShardMap`], so if the number of cores divides the number of trees, only one core flushes
/// to each tree. That makes flushes cheaper, but nothing relies on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeMap {
    /// Number of trees, from 1.
    pub count: u16,
    /// The node's random salt.
    pub salt: u64,
}

impl TreeId {
    /// Returns the id as an index into a list of all trees.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for TreeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TreeMap {
    /// Puts all partitions into one tree.
    pub const SINGLE: TreeMap = TreeMap { count: 1, salt: 0 };

    /// Returns the tree that stores a partition.
    pub fn tree_of(self, partition: Partition) -> TreeId {
        TreeId(ShardMap { count: self.count, salt: self.salt }.core_of(partition).0)
    }

    /// Returns the ids of all trees, in ascending order.
    pub fn ids(self) -> impl Iterator<Item = TreeId> + use<> {
        (0..self.count).map(TreeId)
    }

    /// Returns the partitions of `ring` that `tree` stores, in ascending order.
    pub fn partitions_of(self, tree: TreeId, ring: Ring) -> impl Iterator<Item = Partition> + use<> {
        (0..ring.partitions()).map(Partition).filter(move |partition| self.tree_of(*partition) == tree)
    }
}
