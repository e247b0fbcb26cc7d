//! One Merkle tree per partition, updated incrementally. A leaf is the XOR of the digests of its keys, and the root is
//! the XOR of the leaves. Each tree also counts the keys and bytes of its partition.
//!
//! ```text
//!   root ── 64 leaves           a key's leaf: the 6 bits of its hash below those of its partition
//! ```
//! A write changes one leaf by the XOR of the key's old and new digests ([`LeafDelta`]). Maintaining a tree therefore
//! needs no disk reads, and deltas can be applied in any order.

use sloop_wire::codec::{Reader, Result};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, TAG_BITS, WallTime, hash_tag};

use crate::causality::VersionSet;
use crate::causality::deletion::{Deletion, GcQueue};
use crate::causality::digest::Digest;

/// Number of leaves per tree. 1,024 trees take 512 KiB, which fits in a CPU cache and adds little to a flush. With 10
/// million keys, a leaf covers about 150.
pub const LEAVES_PER_TREE: usize = 64;

/// Number of hash bits below the leaf index, once the partition bits have been shifted out.
const BITS_BELOW_LEAF: u32 = u64::BITS - LEAVES_PER_TREE.trailing_zeros();

/// The index of a leaf in a partition's tree, less than [`LEAVES_PER_TREE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeafIndex(pub u8);

/// A bitmap of the leaves of one tree.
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
    /// Change in the size of keys and versions, in bytes.
    pub bytes: i64,
    /// The deletion time of the key's garbage collection queue entry before the write, or 0 if it had none.
    pub queued_at: WallTime,
}

/// What a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum KeyContent {
    /// No versions.
    #[default]
    Absent,
    /// A value that never expires.
    Permanent,
    /// Values that all expire, or have expired.
    Expiring,
    /// Only tombstones.
    Tombstones,
    /// Like `Expiring`, but a patch has given the key a TTL.
    ExpiringFields,
}

/// The root of a partition's tree, and the size of the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct PartitionSummary {
    /// Root of the tree.
    pub root: u64,
    /// Number of keys, including claims and those that hold only tombstones.
    pub keys: u64,
    /// Number of claims (docs/internals/claims.md), all of which expire or are deleted.
    pub claims: u64,
    /// Number of other keys that hold only tombstones.
    pub tombstones: u64,
    /// Number of other keys whose values all expire, or have expired.
    pub expiring: u64,
    /// Total size of keys and versions, in bytes.
    pub bytes: u64,
}

/// The tree of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MerkleTree {
    summary: PartitionSummary,
    leaves: [u64; LEAVES_PER_TREE],
    registers: RegisterLeaves,
}

/// A second set of leaves that covers only the linearizable keys. Two replicas can therefore tell where those differ
/// without reading a key, however many ordinary keys differ. Leaves without such keys take no space.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RegisterLeaves {
    leaves: LeafSet,
    /// The digests of `leaves`, in their order.
    digests: Vec<u64>,
}

/// The trees of all partitions that ever held a key.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MerkleTrees {
    trees: Vec<Option<Box<MerkleTree>>>,
    /// Sum over all partitions.
    total: PartitionSummary,
}

impl PartitionSummary {
    /// Returns the number of keys that clients have written, including those that hold only tombstones.
    pub fn client_keys(&self) -> u64 {
        self.keys.saturating_sub(self.claims)
    }

    fn apply(&mut self, key: &Key, delta: LeafDelta) {
        let change = |holds: fn(KeyContent) -> bool| i64::from(holds(delta.after)) - i64::from(holds(delta.before));
        self.root ^= delta.digest;
        self.bytes = self.bytes.wrapping_add_signed(delta.bytes);
        let added = change(|content| content != KeyContent::Absent);
        self.keys = self.keys.wrapping_add_signed(added);
        if key.is_claim() {
            self.claims = self.claims.wrapping_add_signed(added);
            return;
        }
        self.tombstones = self.tombstones.wrapping_add_signed(change(|content| content == KeyContent::Tombstones));
        self.expiring = self.expiring.wrapping_add_signed(change(|content| {
            matches!(content, KeyContent::Expiring | KeyContent::ExpiringFields)
        }));
    }

    /// Returns this total with the contribution `before` replaced by `after`.
    fn replace(self, before: PartitionSummary, after: PartitionSummary) -> PartitionSummary {
        let count = |of: fn(&PartitionSummary) -> u64| of(&self).wrapping_sub(of(&before)).wrapping_add(of(&after));
        PartitionSummary {
            root: self.root ^ before.root ^ after.root,
            keys: count(|sum| sum.keys),
            claims: count(|sum| sum.claims),
            tombstones: count(|sum| sum.tombstones),
            expiring: count(|sum| sum.expiring),
            bytes: count(|sum| sum.bytes),
        }
    }
}

impl LeafIndex {
    /// Returns the leaf of a key, given by the hash bits below those of its partition.
    pub fn of(ring: Ring, key: &Key) -> LeafIndex {
        LeafIndex::from_hash(ring, key.ring_hash())
    }

    fn from_hash(ring: Ring, hash: u64) -> LeafIndex {
        let below = hash.checked_shl(ring.partitions().trailing_zeros()).unwrap_or(0);
        LeafIndex((below >> BITS_BELOW_LEAF) as u8)
    }

    /// Returns the lowest hash in this leaf of a partition.
    pub fn first_hash(self, ring: Ring, partition: Partition) -> u64 {
        let bits = ring.partitions().trailing_zeros();
        let partition_start = u64::from(partition.0).checked_shl(u64::BITS - bits).unwrap_or(0);
        partition_start | (u64::from(self.0) << BITS_BELOW_LEAF) >> bits
    }
}

impl LeafSet {
    /// All leaves.
    pub const ALL: LeafSet = LeafSet(u64::MAX);

    /// Returns the leaves that can hold keys with this prefix. A hash tag narrows them down to one, or to a few in a
    /// ring of more than 1,024 partitions.
    pub fn of_prefix(ring: Ring, prefix: &[u8]) -> LeafSet {
        let Some(tagged) = hash_tag(prefix).and_then(|_| Key::new(prefix).ok()) else { return LeafSet::ALL };
        let first = LeafIndex::from_hash(ring, tagged.ring_hash() & TAG_BITS);
        let last = LeafIndex::from_hash(ring, tagged.ring_hash() | !TAG_BITS);
        (first.0..=last.0).map(LeafIndex).collect()
    }

    /// Iterates over the leaves in ascending order.
    pub fn iter(self) -> impl Iterator<Item = LeafIndex> {
        (0..LEAVES_PER_TREE as u8).map(LeafIndex).filter(move |leaf| self.contains(*leaf))
    }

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

/// Returns the digest of a key and its versions.
pub fn key_digest(key: &Key, versions: &VersionSet) -> u64 {
    key_digest_from_hash(key.ring_hash(), versions)
}

/// Computes [`key_digest`] from the hash of the key.
fn key_digest_from_hash(hash: u64, versions: &VersionSet) -> u64 {
    Digest::new().add([hash, versions.digest()]).finish()
}

/// Combines the roots or leaves of several trees into one digest.
pub fn combine_digests(digests: &[u64]) -> u64 {
    let bytes: Vec<u8> = digests.iter().copied().flat_map(u64::to_le_bytes).collect();
    seahash::hash(&bytes)
}

impl KeyContent {
    /// Classifies the versions of a key. `None` is an absent key.
    pub fn of(versions: Option<&VersionSet>) -> KeyContent {
        match versions.map(VersionSet::expires_at) {
            None => KeyContent::Absent,
            Some(None) => KeyContent::Permanent,
            Some(Some(WallTime(0))) => KeyContent::Tombstones,
            Some(Some(_)) if versions.is_some_and(VersionSet::has_expiring_fields) => KeyContent::ExpiringFields,
            Some(Some(_)) => KeyContent::Expiring,
        }
    }

    /// Returns the garbage collection queue for a key with this content.
    pub fn queue(self) -> Option<GcQueue> {
        match self {
            KeyContent::Absent | KeyContent::Permanent => None,
            KeyContent::Expiring => Some(GcQueue::Expiring),
            KeyContent::Tombstones => Some(GcQueue::Tombstones),
            KeyContent::ExpiringFields => Some(GcQueue::ExpiringFields),
        }
    }
}

impl LeafDelta {
    /// Computes the delta between the versions `before` and `after` a write. `None` is an absent key.
    pub fn between(key: &Key, before: Option<&VersionSet>, after: Option<&VersionSet>) -> LeafDelta {
        let hash = key.ring_hash();
        let measured = |versions: &VersionSet| {
            let bytes = i64::try_from(key.as_bytes().len() + versions.bytes()).expect("the versions fit in memory");
            (key_digest_from_hash(hash, versions), bytes)
        };
        let (old_digest, old_bytes) = before.map_or((0, 0), measured);
        let (new_digest, new_bytes) = after.map_or((0, 0), measured);
        let mut delta = LeafDelta {
            digest: old_digest ^ new_digest,
            before: KeyContent::of(before),
            after: KeyContent::of(after),
            bytes: new_bytes - old_bytes,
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

impl RegisterLeaves {
    /// Adds a digest to a leaf, or removes it if it was added before.
    pub fn toggle(&mut self, leaf: LeafIndex, digest: u64) {
        let position = self.position(leaf);
        if !self.leaves.contains(leaf) {
            self.leaves.0 |= 1 << leaf.0;
            self.digests.insert(position, 0);
        }
        self.digests[position] ^= digest;
        if self.digests[position] == 0 {
            self.leaves.0 &= !(1 << leaf.0);
            self.digests.remove(position);
        }
    }

    /// Returns where the digest of a leaf is, or would be inserted.
    fn position(&self, leaf: LeafIndex) -> usize {
        (self.leaves.0 & ((1 << leaf.0) - 1)).count_ones() as usize
    }

    fn get(&self, leaf: LeafIndex) -> Option<u64> {
        self.leaves.contains(leaf).then(|| self.digests[self.position(leaf)])
    }

    /// Toggles all digests of `other`.
    fn toggle_all(&mut self, other: &RegisterLeaves) {
        for (leaf, digest) in other.leaves.iter().zip(&other.digests) {
            self.toggle(leaf, *digest);
        }
    }

    /// Returns the leaves under which these keys may include one that `other` lacks, or has in another version.
    pub(crate) fn not_in(&self, other: &RegisterLeaves) -> LeafSet {
        self.leaves.iter().filter(|leaf| other.get(*leaf) != self.get(*leaf)).collect()
    }

    /// Returns the encoding: a bitmap of the leaves that have keys, followed by their digests, as little-endian u64s.
    pub fn encode(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.leaves.0).chain(self.digests.iter().copied())
    }

    /// Decodes the result of [`RegisterLeaves::encode`].
    ///
    /// # Errors
    /// Fails if the input ends too early.
    pub fn decode(from: &mut Reader) -> Result<RegisterLeaves> {
        let leaves = LeafSet(from.u64("leaves with registers")?);
        let digests = leaves.iter().map(|_| from.u64("leaf")).collect::<Result<_>>()?;
        Ok(RegisterLeaves { leaves, digests })
    }
}

impl Default for MerkleTree {
    fn default() -> MerkleTree {
        MerkleTree {
            summary: PartitionSummary::default(),
            leaves: [0; LEAVES_PER_TREE],
            registers: RegisterLeaves::default(),
        }
    }
}

impl MerkleTree {
    /// Rebuilds a tree from its stored parts. The root is recomputed from the leaves.
    pub fn from_parts(
        summary: PartitionSummary,
        leaves: [u64; LEAVES_PER_TREE],
        registers: RegisterLeaves,
    ) -> MerkleTree {
        let root = leaves.iter().fold(0, |root, leaf| root ^ leaf);
        MerkleTree { summary: PartitionSummary { root, ..summary }, leaves, registers }
    }

    /// Applies the change that a write makes to the leaf of its key.
    pub fn apply(&mut self, leaf: LeafIndex, key: &Key, delta: LeafDelta) {
        if key.is_linearizable() {
            self.registers.toggle(leaf, delta.digest);
        }
        self.leaves[usize::from(leaf.0)] ^= delta.digest;
        self.summary.apply(key, delta);
    }

    /// Returns the root and the size of the partition.
    pub fn summary(&self) -> PartitionSummary {
        self.summary
    }

    /// Whether the partition holds no keys.
    pub fn is_empty(&self) -> bool {
        *self == MerkleTree::default()
    }

    /// Returns all leaves in order.
    pub fn leaves(&self) -> &[u64; LEAVES_PER_TREE] {
        &self.leaves
    }

    /// Returns the leaves of the linearizable keys alone.
    pub fn registers(&self) -> &RegisterLeaves {
        &self.registers
    }
}

impl MerkleTrees {
    /// Returns the tree of a partition, or `None` if it has never held a key.
    pub fn tree(&self, partition: Partition) -> Option<&MerkleTree> {
        self.trees.get(usize::from(partition.0))?.as_deref()
    }

    /// Returns the leaves of these partitions, concatenated.
    pub fn leaves(&self, partitions: &[Partition]) -> Vec<u64> {
        let leaves = |partition: &Partition| self.tree(*partition).map_or([0; LEAVES_PER_TREE], |tree| *tree.leaves());
        partitions.iter().flat_map(leaves).collect()
    }

    /// Returns the root and the size of a partition.
    pub fn summary(&self, partition: Partition) -> PartitionSummary {
        self.tree(partition).map_or(PartitionSummary::default(), MerkleTree::summary)
    }

    /// Returns the total size of all partitions, with the XOR of their roots.
    pub fn total(&self) -> PartitionSummary {
        self.total
    }

    /// Applies the change that a write makes to the tree of its key.
    pub fn apply_delta(&mut self, ring: Ring, key: &Key, delta: LeafDelta) {
        let hash = key.ring_hash();
        let tree = self.slot(ring.partition_of_hash(hash)).get_or_insert_default();
        tree.apply(LeafIndex::from_hash(ring, hash), key, delta);
        self.total.apply(key, delta);
    }

    /// Adds a key that the trees do not cover yet.
    pub fn add_key(&mut self, ring: Ring, key: &Key, versions: &VersionSet) {
        self.apply_delta(ring, key, LeafDelta::between(key, None, Some(versions)));
    }

    /// Adds keys that the tree of their partition does not cover yet. `added` is the tree of these keys alone.
    pub fn add_tree(&mut self, partition: Partition, added: &MerkleTree) {
        self.correct(partition, &MerkleTree::default(), added);
    }

    /// Sets the tree of a partition.
    pub fn insert(&mut self, partition: Partition, tree: MerkleTree) {
        self.total = self.total.replace(self.summary(partition), tree.summary());
        *self.slot(partition) = Some(Box::new(tree));
    }

    /// Corrects a tree whose starting point was `stored` but should have been `actual`, keeping all later changes.
    pub fn correct(&mut self, partition: Partition, stored: &MerkleTree, actual: &MerkleTree) {
        let mut tree = self.tree(partition).cloned().unwrap_or_default();
        for (leaf, (stored, actual)) in tree.leaves.iter_mut().zip(stored.leaves.iter().zip(actual.leaves)) {
            *leaf ^= stored ^ actual;
        }
        tree.registers.toggle_all(&stored.registers);
        tree.registers.toggle_all(&actual.registers);
        tree.summary = tree.summary.replace(stored.summary, actual.summary);
        self.insert(partition, tree);
    }

    /// Iterates over the trees in partition order.
    pub fn iter(&self) -> impl Iterator<Item = (Partition, &MerkleTree)> {
        (0..).map(Partition).zip(&self.trees).filter_map(|(partition, tree)| Some((partition, tree.as_deref()?)))
    }

    /// Returns a copy of the trees whose partitions match `predicate`.
    pub fn filtered(&self, predicate: impl Fn(Partition) -> bool) -> MerkleTrees {
        let mut filtered = MerkleTrees::default();
        for (partition, tree) in self.iter().filter(|(partition, _)| predicate(*partition)) {
            filtered.insert(partition, tree.clone());
        }
        filtered
    }

    fn slot(&mut self, partition: Partition) -> &mut Option<Box<MerkleTree>> {
        let index = usize::from(partition.0);
        if self.trees.len() <= index {
            self.trees.resize_with(index + 1, || None);
        }
        &mut self.trees[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merkle::fixtures::{key, versions};

    #[test]
    fn deltas_commute_and_are_reversible() {
        let ring = Ring::new(16);
        let steps: Vec<(Key, LeafDelta)> = (1..50)
            .flat_map(|n| {
                let first = versions(n, Some("v"));
                let second = versions(n + 100, None);
                [
                    (key(n), LeafDelta::between(&key(n), None, Some(&first))),
                    (key(n), LeafDelta::between(&key(n), Some(&first), Some(&second))),
                ]
            })
            .collect();
        let build = |steps: &mut dyn Iterator<Item = &(Key, LeafDelta)>| {
            let mut trees = MerkleTrees::default();
            for (key, delta) in steps {
                trees.apply_delta(ring, key, *delta);
            }
            trees
        };
        let trees = build(&mut steps.iter());
        let total =
            |field: fn(PartitionSummary) -> u64| (0..16).map(|n| field(trees.summary(Partition(n)))).sum::<u64>();
        assert_eq!((total(|sum| sum.keys), total(|sum| sum.tombstones)), (49, 49));
        assert_eq!((trees.total().keys, trees.total().bytes), (49, total(|sum| sum.bytes)));
        assert_eq!(trees.filtered(|_| true).total(), trees.total());
        assert_eq!(trees, build(&mut steps.iter().rev()));
        for partition in (0..16).map(Partition) {
            let Some(tree) = trees.tree(partition) else { continue };
            assert_eq!(trees.leaves(&[partition]).iter().fold(0, |all, leaf| all ^ leaf), tree.summary().root);
            assert_eq!(
                MerkleTree::from_parts(
                    PartitionSummary { root: 0, ..tree.summary() },
                    *tree.leaves(),
                    RegisterLeaves::default()
                ),
                *tree
            );
        }

        let mut emptied = trees;
        for n in 1..50 {
            let gone = LeafDelta::between(&key(n), Some(&versions(n + 100, None)), None);
            emptied.apply_delta(ring, &key(n), gone);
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

    #[test]
    fn register_leaves_cover_only_linearizable_keys() {
        let ring = Ring::new(1);
        let register = Key::new("=lock").unwrap();
        let tree = |keys: &[(&Key, u64)]| {
            let mut trees = MerkleTrees::default();
            for (key, counter) in keys {
                trees.add_key(ring, key, &versions(*counter, Some("v")));
            }
            trees.tree(Partition(0)).unwrap().clone()
        };
        let [plain, old, new] = [tree(&[(&key(1), 1)]), tree(&[(&register, 1), (&key(2), 1)]), tree(&[(&register, 2)])];
        let leaf = LeafSet::from_iter([LeafIndex::of(ring, &register)]);
        assert_eq!([&plain, &old].map(|other| new.registers.not_in(&other.registers)), [leaf, leaf]);
        assert!(plain.registers.not_in(&new.registers).is_empty());
        assert!(old.registers.not_in(&tree(&[(&register, 1)]).registers).is_empty());

        let mut trees = MerkleTrees::default();
        trees.add_tree(Partition(0), &old);
        trees.correct(Partition(0), &old, &plain);
        assert_eq!(trees.tree(Partition(0)), Some(&plain));
    }
}
