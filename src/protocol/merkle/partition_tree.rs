//! The Merkle trees of a node, one for each partition. A leaf is the XOR of the digests of its keys. Each tree also
//! counts how much its partition holds.
//!
//! ```text
//!   root ── 64 leaves           a key's leaf: the 6 bits of its hash below those of its partition
//! ```
//! Each write changes one leaf by the XOR of the key's digests before and after it ([`LeafDelta`]). So a node reads no
//! data to maintain a tree, and deltas may arrive in any order. A root is the XOR of its leaves. Peers first compare
//! one digest of many roots, and then the leaves of the partitions that differ.

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, WallTime};

use crate::causality::VersionSet;
use crate::digest::Digest;
use crate::gc_queue::{Deletion, GcQueue};

/// Leaves of one partition's tree. 1,024 such trees take 512 KiB, which fit into the cache of a core, and are a small
/// part of a flush. With 10,000,000 keys, a leaf covers 150.
pub const LEAVES_PER_TREE: usize = 64;

/// Bits of a hash below those of the leaf, once the bits of the partition are shifted out.
const BITS_BELOW_LEAF: u32 = u64::BITS - LEAVES_PER_TREE.trailing_zeros();

/// One leaf of a partition's tree, below [`LEAVES_PER_TREE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeafIndex(pub u8);

/// A set of leaves of one partition's tree, one bit for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LeafSet(pub u64);

/// How a write changes its leaf, the summary of its partition, and the garbage collection queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LeafDelta {
    /// XOR of the key's digests before and after the write.
    pub digest: u64,
    /// What the key held before the write.
    pub before: KeyContent,
    /// What the key holds after the write.
    pub after: KeyContent,
    /// Change in bytes of keys and sets.
    pub bytes: i64,
    /// The time under which a garbage collection queue listed the key before the write; 0 if none did.
    pub queued_at: WallTime,
}

/// What a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum KeyContent {
    /// No set.
    #[default]
    Absent,
    /// A value that never expires.
    Permanent,
    /// Values that all expire, or have expired.
    Expiring,
    /// Only tombstones.
    Tombstones,
}

/// The root of a partition's tree, and how much the partition holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct PartitionSummary {
    /// Root of the tree.
    pub root: u64,
    /// Number of keys, including those that hold only tombstones.
    pub keys: u64,
    /// Number of keys that hold only tombstones.
    pub tombstones: u64,
    /// Number of keys whose values all expire, or have expired.
    pub expiring: u64,
    /// Bytes of keys and sets.
    pub bytes: u64,
}

/// The tree of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MerkleTree {
    summary: PartitionSummary,
    leaves: [u64; LEAVES_PER_TREE],
}

/// The trees of all partitions that ever held a key.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MerkleTrees {
    trees: Vec<Option<Box<MerkleTree>>>,
    /// Sum over all partitions.
    total: PartitionSummary,
}

impl PartitionSummary {
    fn apply(&mut self, delta: LeafDelta) {
        let change = |holds: fn(KeyContent) -> bool| i64::from(holds(delta.after)) - i64::from(holds(delta.before));
        self.root ^= delta.digest;
        self.keys = self.keys.wrapping_add_signed(change(|content| content != KeyContent::Absent));
        self.tombstones = self.tombstones.wrapping_add_signed(change(|content| content == KeyContent::Tombstones));
        self.expiring = self.expiring.wrapping_add_signed(change(|content| content == KeyContent::Expiring));
        self.bytes = self.bytes.wrapping_add_signed(delta.bytes);
    }

    /// The summary after the part `before` was replaced by `after`.
    fn replace(self, before: PartitionSummary, after: PartitionSummary) -> PartitionSummary {
        let count = |of: fn(&PartitionSummary) -> u64| of(&self).wrapping_sub(of(&before)).wrapping_add(of(&after));
        PartitionSummary {
            root: self.root ^ before.root ^ after.root,
            keys: count(|sum| sum.keys),
            tombstones: count(|sum| sum.tombstones),
            expiring: count(|sum| sum.expiring),
            bytes: count(|sum| sum.bytes),
        }
    }
}

impl LeafIndex {
    /// The leaf of a key: the bits of its hash below those of its partition.
    pub fn of(ring: Ring, key: &Key) -> LeafIndex {
        LeafIndex::from_hash(ring, key.ring_hash())
    }

    fn from_hash(ring: Ring, hash: u64) -> LeafIndex {
        let below = hash.checked_shl(ring.partitions().trailing_zeros()).unwrap_or(0);
        LeafIndex((below >> BITS_BELOW_LEAF) as u8)
    }

    /// The lowest hash in this leaf of a partition.
    pub fn first_hash(self, ring: Ring, partition: Partition) -> u64 {
        let bits = ring.partitions().trailing_zeros();
        let begins = u64::from(partition.0).checked_shl(u64::BITS - bits).unwrap_or(0);
        begins | (u64::from(self.0) << BITS_BELOW_LEAF) >> bits
    }
}

impl LeafSet {
    /// All leaves.
    pub const ALL: LeafSet = LeafSet(u64::MAX);

    /// Whether the set contains the leaf.
    pub fn contains(&self, leaf: LeafIndex) -> bool {
        self.0 >> leaf.0 & 1 == 1
    }

    /// Whether the set contains no leaf.
    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }
}

impl FromIterator<LeafIndex> for LeafSet {
    fn from_iter<I: IntoIterator<Item = LeafIndex>>(leaves: I) -> LeafSet {
        LeafSet(leaves.into_iter().fold(0, |set, leaf| set | 1 << leaf.0))
    }
}

/// Digest of a key and its set. Equal sets of one key have equal digests.
pub fn key_digest(key: &Key, set: &VersionSet) -> u64 {
    key_digest_from_hash(key.ring_hash(), set)
}

/// The same as [`key_digest`], by the hash of the key.
fn key_digest_from_hash(hash: u64, set: &VersionSet) -> u64 {
    Digest::new().add([hash, set.digest()]).finish()
}

/// One digest of the roots, or of all leaves, of several partitions.
pub fn combine_digests(digests: &[u64]) -> u64 {
    let bytes: Vec<u8> = digests.iter().copied().flat_map(u64::to_le_bytes).collect();
    seahash::hash(&bytes)
}

impl KeyContent {
    /// What a key with this state holds; `None` is a key without a state.
    pub fn of(set: Option<&VersionSet>) -> KeyContent {
        match set.map(VersionSet::expires_at) {
            None => KeyContent::Absent,
            Some(None) => KeyContent::Permanent,
            Some(Some(WallTime(0))) => KeyContent::Tombstones,
            Some(Some(_)) => KeyContent::Expiring,
        }
    }

    /// The garbage collection queue that lists a key with this content.
    pub fn queue(self) -> Option<GcQueue> {
        match self {
            KeyContent::Absent | KeyContent::Permanent => None,
            KeyContent::Expiring => Some(GcQueue::Expiring),
            KeyContent::Tombstones => Some(GcQueue::Tombstones),
        }
    }
}

impl LeafDelta {
    /// The change from the state `before` a write to the state `after` it; `None` is a key without a state.
    pub fn between(key: &Key, before: Option<&VersionSet>, after: Option<&VersionSet>) -> LeafDelta {
        let hash = key.ring_hash();
        let measured = |set: &VersionSet| {
            let bytes = i64::try_from(key.as_bytes().len() + set.bytes()).expect("a set fits in memory");
            (key_digest_from_hash(hash, set), bytes)
        };
        let (was, is) = (before.map_or((0, 0), measured), after.map_or((0, 0), measured));
        let mut delta = LeafDelta {
            digest: was.0 ^ is.0,
            before: KeyContent::of(before),
            after: KeyContent::of(after),
            bytes: is.1 - was.1,
            queued_at: WallTime(0),
        };
        if delta.before.queue().is_some()
            && let Some(deletion) = before.and_then(Deletion::of)
        {
            delta.queued_at = deletion.time;
        }
        delta
    }
}

impl Default for MerkleTree {
    fn default() -> MerkleTree {
        MerkleTree { summary: PartitionSummary::default(), leaves: [0; LEAVES_PER_TREE] }
    }
}

impl MerkleTree {
    /// A tree from its stored parts. The root of the summary follows from the leaves.
    pub fn from_parts(sum: PartitionSummary, leaves: [u64; LEAVES_PER_TREE]) -> MerkleTree {
        let root = leaves.iter().fold(0, |root, leaf| root ^ leaf);
        MerkleTree { summary: PartitionSummary { root, ..sum }, leaves }
    }

    /// Applies the change that a write makes to its leaf.
    pub fn apply(&mut self, leaf: LeafIndex, delta: LeafDelta) {
        self.leaves[usize::from(leaf.0)] ^= delta.digest;
        self.summary.apply(delta);
    }

    /// Root, and how much the partition holds.
    pub fn summary(&self) -> PartitionSummary {
        self.summary
    }

    /// Whether the partition of the tree holds nothing.
    pub fn is_empty(&self) -> bool {
        self.summary == PartitionSummary::default() && self.leaves == [0; LEAVES_PER_TREE]
    }

    /// All leaves in order.
    pub fn leaves(&self) -> &[u64; LEAVES_PER_TREE] {
        &self.leaves
    }
}

impl MerkleTrees {
    /// The tree of a partition; `None` if the partition never held a key.
    pub fn tree(&self, partition: Partition) -> Option<&MerkleTree> {
        self.trees.get(usize::from(partition.0))?.as_deref()
    }

    /// All leaves of these partitions, in their order.
    pub fn leaves(&self, partitions: &[Partition]) -> Vec<u64> {
        let leaves = |partition: &Partition| self.tree(*partition).map_or([0; LEAVES_PER_TREE], |tree| *tree.leaves());
        partitions.iter().flat_map(leaves).collect()
    }

    /// The root of a partition, and how much the partition holds.
    pub fn summary(&self, partition: Partition) -> PartitionSummary {
        self.tree(partition).map_or(PartitionSummary::default(), MerkleTree::summary)
    }

    /// How much all partitions hold together. The root is the XOR of all roots.
    pub fn total(&self) -> PartitionSummary {
        self.total
    }

    /// Applies the change that a write makes to the tree of its key.
    pub fn apply_delta(&mut self, ring: Ring, key: &Key, delta: LeafDelta) {
        let hash = key.ring_hash();
        self.apply_to_leaf(ring.partition_of_hash(hash), LeafIndex::from_hash(ring, hash), delta);
    }

    /// Adds a key that the trees do not cover yet.
    pub fn add_key(&mut self, ring: Ring, key: &Key, versions: &VersionSet) {
        self.apply_delta(ring, key, LeafDelta::between(key, None, Some(versions)));
    }

    /// Applies a change to one leaf of a partition.
    pub fn apply_to_leaf(&mut self, partition: Partition, leaf: LeafIndex, delta: LeafDelta) {
        self.slot(partition).get_or_insert_default().apply(leaf, delta);
        self.total.apply(delta);
    }

    /// Sets the tree of a partition.
    pub fn insert(&mut self, partition: Partition, tree: MerkleTree) {
        self.total = self.total.replace(self.summary(partition), tree.summary());
        *self.slot(partition) = Some(Box::new(tree));
    }

    /// Corrects a tree that has grown from `stored` instead of `right`. All changes since then stay.
    pub fn correct(&mut self, partition: Partition, stored: &MerkleTree, right: &MerkleTree) {
        let mut tree = self.tree(partition).cloned().unwrap_or_default();
        for (leaf, (stored, right)) in tree.leaves.iter_mut().zip(stored.leaves.iter().zip(right.leaves)) {
            *leaf ^= stored ^ right;
        }
        tree.summary = tree.summary.replace(stored.summary, right.summary);
        self.insert(partition, tree);
    }

    /// All trees, by partition.
    pub fn iter(&self) -> impl Iterator<Item = (Partition, &MerkleTree)> {
        (0..).map(Partition).zip(&self.trees).filter_map(|(partition, tree)| Some((partition, tree.as_deref()?)))
    }

    /// The trees of the partitions that are `wanted`.
    pub fn filtered(&self, wanted: impl Fn(Partition) -> bool) -> MerkleTrees {
        let mut part = MerkleTrees::default();
        let wanted = self.iter().filter(|(partition, _)| wanted(*partition));
        wanted.for_each(|(partition, tree)| part.insert(partition, tree.clone()));
        part
    }

    fn slot(&mut self, partition: Partition) -> &mut Option<Box<MerkleTree>> {
        let at = usize::from(partition.0);
        if self.trees.len() <= at {
            self.trees.resize_with(at + 1, || None);
        }
        &mut self.trees[at]
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, Dot, Value};

    use super::*;
    use crate::causality::{Supersedes, Write};

    fn versions(counter: u64, value: Option<&'static str>) -> VersionSet {
        let value = value.map(|value| Value::new(value).unwrap());
        let write = Write {
            value,
            supersedes: Supersedes::All,
            operation: None,
            is_retry: false,
            written_at: WallTime(0),
            expires_at: None,
        };
        VersionSet::default().create(Dot { actor: ActorId(1), counter }, write).unwrap().versions
    }

    fn key(n: u64) -> Key {
        Key::new(format!("key {n}")).unwrap()
    }

    #[test]
    fn deltas_commute_and_are_reversible() {
        let ring = Ring::new(16);
        let steps: Vec<(Key, LeafDelta)> = (1..50)
            .flat_map(|n| {
                let (first, second) = (versions(n, Some("v")), versions(n + 100, None));
                [
                    (key(n), LeafDelta::between(&key(n), None, Some(&first))),
                    (key(n), LeafDelta::between(&key(n), Some(&first), Some(&second))),
                ]
            })
            .collect();
        let grown = |steps: &mut dyn Iterator<Item = &(Key, LeafDelta)>| {
            let mut merkle = MerkleTrees::default();
            steps.for_each(|(key, delta)| merkle.apply_delta(ring, key, *delta));
            merkle
        };
        let merkle = grown(&mut steps.iter());
        let total =
            |what: fn(PartitionSummary) -> u64| (0..16).map(|n| what(merkle.summary(Partition(n)))).sum::<u64>();
        assert_eq!((total(|sum| sum.keys), total(|sum| sum.tombstones)), (49, 49));
        assert_eq!((merkle.total().keys, merkle.total().bytes), (49, total(|sum| sum.bytes)));
        assert_eq!(merkle.filtered(|_| true).total(), merkle.total());
        assert_eq!(merkle, grown(&mut steps.iter().rev()));
        for partition in (0..16).map(Partition) {
            let Some(tree) = merkle.tree(partition) else { continue };
            assert_eq!(merkle.leaves(&[partition]).iter().fold(0, |all, leaf| all ^ leaf), tree.summary().root);
            assert_eq!(MerkleTree::from_parts(PartitionSummary { root: 0, ..tree.summary() }, *tree.leaves()), *tree);
        }

        let mut emptied = merkle;
        for n in 1..50 {
            let gone = LeafDelta::between(&key(n), Some(&versions(n + 100, None)), None);
            emptied.apply_to_leaf(ring.partition(&key(n)), LeafIndex::of(ring, &key(n)), gone);
        }
        assert!((0..16).all(|n| emptied.summary(Partition(n)) == PartitionSummary::default()));
    }

    #[test]
    fn leaves_and_digests_are_stable() {
        let ring = Ring::new(1_024);
        let leaves: Vec<u8> = (0..4).map(|n| LeafIndex::of(ring, &key(n)).0).collect();
        assert_eq!(
            (leaves, key_digest(&key(1), &versions(1, Some("v")))),
            (vec![28, 1, 41, 48], 0xd3ee_7021_fb42_36c3)
        );
    }

    #[test]
    fn leaf_set_contains_inserted_leaves() {
        let some: LeafSet = [3, 40, 63].map(LeafIndex).into_iter().collect();
        let leaves =
            |set: LeafSet| (0..LEAVES_PER_TREE as u8).filter(|leaf| set.contains(LeafIndex(*leaf))).collect::<Vec<_>>();
        assert_eq!(leaves(some), [3, 40, 63]);
        assert!(leaves(LeafSet::ALL).len() == LEAVES_PER_TREE && LeafSet::default().is_empty());
    }
}
