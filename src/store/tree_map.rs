//! Assigns the partitions of a node to its LSM trees.

use std::fmt;

use sloop_wire::ring::{Partition, Ring, ShardMap};

/// Number of trees that one core flushes to. More trees make each job smaller, but each one costs a flush seven fsyncs.
const TREES_PER_CORE: u16 = 4;

/// Minimum number of trees, so that one tree is a small part of the store even on a small machine.
const MIN_TREES: u16 = 8;

/// Maximum number of trees. With the default ring, a tree then has eight partitions.
const MAX_TREES: u16 = 128;

/// Identifies one of a node's LSM trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TreeId(pub u16);

/// How a node distributes its partitions over its LSM trees. It is fixed at the node's first start.
///
/// It deals them like [`ShardMap`], so if the number of cores divides the number of trees, only one core flushes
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

    /// Returns the number of trees for a node that first starts with `cores` cores: 8 to 128, and a multiple of `cores`
    /// if that is possible.
    pub fn count_for(cores: u16) -> u16 {
        let cores = cores.clamp(1, MAX_TREES);
        (cores * TREES_PER_CORE).clamp(MIN_TREES, MAX_TREES) / cores * cores
    }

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

/// A set of partitions, as a bitmap.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionSet(Vec<u64>);

impl PartitionSet {
    #[inline]
    pub(crate) fn insert(&mut self, Partition(index): Partition) {
        let word = usize::from(index / 64);
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (index % 64);
    }

    pub(crate) fn contains(&self, Partition(index): Partition) -> bool {
        self.0.get(usize::from(index / 64)).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    /// Returns the partitions in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Partition> {
        (0..=u16::MAX).take(self.0.len() * 64).map(Partition).filter(|partition| self.contains(*partition))
    }

    pub(crate) fn intersects(&self, other: &PartitionSet) -> bool {
        self.0.iter().zip(&other.0).any(|(a, b)| a & b != 0)
    }
}

impl FromIterator<Partition> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = Partition>>(partitions: I) -> PartitionSet {
        let mut set = PartitionSet::default();
        for partition in partitions {
            set.insert(partition);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_count_follows_cores_within_bounds() {
        let cores = [1, 2, 3, 16, 32, 48, 64, 96, 128, u16::MAX];
        assert_eq!(cores.map(TreeMap::count_for), [8, 8, 12, 64, 128, 96, 128, 96, 128, 128]);
    }

    #[test]
    fn one_core_flushes_to_each_tree() {
        for count in [2, 3, 16, 48] {
            let cores = ShardMap { count, salt: 7 };
            let map = TreeMap { count: TreeMap::count_for(count), salt: 7 };
            for partition in (0..1_024).map(Partition) {
                assert_eq!(map.tree_of(partition).0 % count, cores.core_of(partition).0);
            }
        }
    }

    #[test]
    fn partition_set_lists_its_members() {
        let partitions = [0, 63, 64, 1_023, u16::MAX].map(Partition);
        let set: PartitionSet = partitions.into_iter().collect();
        assert!(set.iter().eq(partitions));
        let intersects = |index| set.intersects(&[Partition(index)].into_iter().collect());
        assert!(intersects(64) && !intersects(65));
    }
}
