//! A Merkle tree over an arbitrary range of ring tokens, for the `merkle-snapshot` endpoint. Replicas with equal data
//! have equal roots, regardless of the order of their writes.
//!
//! A leaf is the XOR of its [`key_digest`]s, so the leaves of the [`MerkleTrees`] that a node maintains can be combined
//! into a snapshot of the whole ring. Any other range needs a scan.

use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

use super::partition_tree::{LeafIndex, MerkleTrees, combine_digests, key_digest};
use crate::causality::VersionSet;

/// Maximum number of leaves in a snapshot: 256 KiB of digests.
pub const MAX_SNAPSHOT_LEAVES: usize = 32_768;

/// A 64-bit digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Digest(pub u64);

/// An inclusive range of ring tokens, divided into equal leaves. A ring token is a key's hash as a signed integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRange {
    start: i64,
    end: i64,
    leaves: usize,
}

/// Why a token range is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum TokenRangeError {
    #[error("the range ends at token {end}, before it starts at {start}")]
    Backwards { start: i64, end: i64 },
    #[error("a hash tree cannot have {leaves} leaves: use a power of two from 1 to {MAX_SNAPSHOT_LEAVES}")]
    Leaves { leaves: usize },
}

impl TokenRange {
    /// Divides the ring tokens from `start` to `end` into `leaves` leaves.
    ///
    /// # Errors
    /// [`TokenRangeError`] if the range ends before it starts, or cannot have this number of leaves.
    pub fn new(start: i64, end: i64, leaves: usize) -> Result<TokenRange, TokenRangeError> {
        if end < start {
            return Err(TokenRangeError::Backwards { start, end });
        }
        if !leaves.is_power_of_two() || leaves > MAX_SNAPSHOT_LEAVES {
            return Err(TokenRangeError::Leaves { leaves });
        }
        Ok(TokenRange { start, end, leaves })
    }

    /// Returns the number of tokens in the range, up to 2^64.
    fn width(self) -> u128 {
        u128::from(self.end.abs_diff(self.start)) + 1
    }

    fn leaf_of(self, token: i64) -> Option<usize> {
        let within = (self.start..=self.end).contains(&token);
        let leaf = u128::from(token.abs_diff(self.start)) * self.leaves as u128 / self.width();
        within.then(|| usize::try_from(leaf).expect("less than the number of leaves"))
    }

    /// Returns the first token of a leaf.
    fn first_token_of(self, leaf: usize) -> i64 {
        let from_start = (leaf as u128 * self.width()).div_ceil(self.leaves as u128);
        let first = i128::from(self.start) + i128::try_from(from_start).expect("at most 2^64");
        i64::try_from(first).unwrap_or(self.end)
    }
}

/// A leaf that covers at least one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotLeaf {
    /// The first ring token of the leaf.
    pub token: i64,
    /// XOR of the digests of the leaf's keys.
    pub digest: Digest,
}

/// The Merkle tree of a token range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MerkleSnapshot {
    range: TokenRange,
    leaves: Vec<Digest>,
}

impl MerkleSnapshot {
    /// Creates an empty snapshot.
    pub fn new(range: TokenRange) -> MerkleSnapshot {
        MerkleSnapshot { range, leaves: vec![Digest::default(); range.leaves] }
    }

    /// Builds a snapshot from the maintained trees. Returns `None` unless the range is the whole ring and has no more
    /// leaves than all trees together.
    pub fn from_merkle(range: TokenRange, ring: Ring, trees: &MerkleTrees) -> Option<MerkleSnapshot> {
        let total_leaves = usize::from(ring.partitions()) * super::LEAVES_PER_TREE;
        if (range.start, range.end) != (i64::MIN, i64::MAX) || range.leaves > total_leaves {
            return None;
        }
        let mut snapshot = MerkleSnapshot::new(range);
        for (partition, tree) in trees.iter() {
            for (leaf, digest) in (0..=u8::MAX).map(LeafIndex).zip(tree.leaves()) {
                snapshot.toggle_digest(leaf.first_hash(ring, partition), *digest);
            }
        }
        Some(snapshot)
    }

    /// Adds a key, or removes it if it was added before. Keys outside the range are ignored.
    pub fn toggle(&mut self, key: &Key, versions: &VersionSet) {
        self.toggle_digest(key.ring_hash(), key_digest(key, versions));
    }

    fn toggle_digest(&mut self, hash: u64, digest: u64) {
        if let Some(leaf) = self.range.leaf_of(hash.cast_signed()) {
            self.leaves[leaf].0 ^= digest;
        }
    }

    /// Returns the root, which is computed by hashing the leaves pairwise.
    pub fn root(&self) -> Digest {
        let mut level = self.leaves.clone();
        while level.len() > 1 {
            let of_pair = |pair: &[Digest]| combine_digests(&[pair[0].0, pair[1].0]);
            level = level.chunks(2).map(of_pair).map(Digest).collect();
        }
        level[0]
    }

    /// Returns the number of leaves.
    pub fn leaf_count(&self) -> usize {
        self.leaves.len()
    }

    /// Returns the non-empty leaves in token order.
    pub fn leaves(&self) -> impl Iterator<Item = SnapshotLeaf> {
        let non_empty = self.leaves.iter().enumerate().filter(|(_, digest)| **digest != Digest::default());
        non_empty.map(|(i, digest)| SnapshotLeaf { token: self.range.first_token_of(i), digest: *digest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merkle::LeafDelta;
    use crate::merkle::fixtures::{key, versions};

    fn entry(n: u64) -> (Key, VersionSet) {
        (key(n), versions(n + 1, Some("x")))
    }

    fn tree<'a>(range: TokenRange, entries: impl IntoIterator<Item = &'a (Key, VersionSet)>) -> MerkleSnapshot {
        let mut tree = MerkleSnapshot::new(range);
        for (key, versions) in entries {
            tree.toggle(key, versions);
        }
        tree
    }

    fn whole(leaves: usize) -> TokenRange {
        TokenRange::new(i64::MIN, i64::MAX, leaves).unwrap()
    }

    #[test]
    fn root_depends_on_data_but_not_order() {
        let mut entries: Vec<_> = (0..100).map(entry).collect();
        let all = tree(whole(64), &entries);
        entries.reverse();
        assert_eq!(tree(whole(64), &entries).root(), all.root());

        let without_one = tree(whole(64), &entries[1..]);
        assert_ne!(without_one.root(), all.root());
        let differing = all.leaves().zip(without_one.leaves()).filter(|(one, other)| one != other).count();
        assert_eq!(differing, 1, "one leaf locates the difference");

        entries[0].1 = entry(1_000).1;
        assert_ne!(tree(whole(64), &entries).root(), all.root(), "the digest covers the dot");
    }

    #[test]
    fn toggling_twice_removes_a_key() {
        let entries: Vec<_> = (0..10).map(entry).collect();
        assert_eq!(tree(whole(8), entries.iter().chain(&entries)), MerkleSnapshot::new(whole(8)));
    }

    #[test]
    fn leaves_cover_exactly_the_range() {
        for (start, end, leaves) in [(-8, 7, 4), (0, 0, 1), (0, 2, 4), (i64::MIN, i64::MAX, 1_024), (-3, 9, 8)] {
            let range = TokenRange::new(start, end, leaves).unwrap();
            assert_eq!(range.leaf_of(start), Some(0));
            assert!(range.leaf_of(end).unwrap() < leaves);
            for token in (start..=end).take(16) {
                let leaf = range.leaf_of(token).unwrap();
                assert!(range.first_token_of(leaf) <= token, "{start} {end} {leaves}: token {token} in leaf {leaf}");
            }
            assert!(start == i64::MIN || range.leaf_of(start - 1).is_none());
            assert!(end == i64::MAX || range.leaf_of(end + 1).is_none());
        }
    }

    #[test]
    fn snapshot_from_trees_equals_snapshot_from_keys() {
        let entries: Vec<_> = (0..500).map(entry).collect();
        for partitions in [1, 16, 1_024] {
            let ring = Ring::new(partitions);
            let mut trees = MerkleTrees::default();
            for (key, versions) in &entries {
                trees.apply_delta(ring, key, LeafDelta::between(key, None, Some(versions)));
            }
            for leaves in [1, 2, 16, 64] {
                let combined = MerkleSnapshot::from_merkle(whole(leaves), ring, &trees);
                assert_eq!(combined, Some(tree(whole(leaves), &entries)), "{partitions} partitions, {leaves} leaves");
            }
            let finest = tree(whole(MAX_SNAPSHOT_LEAVES), &entries);
            let combined = MerkleSnapshot::from_merkle(whole(MAX_SNAPSHOT_LEAVES), ring, &trees);
            assert_eq!(combined, (partitions == 1_024).then_some(finest));
            let half = TokenRange::new(0, i64::MAX, 2).unwrap();
            assert_eq!(MerkleSnapshot::from_merkle(half, ring, &trees), None);
        }
    }

    #[test]
    fn rejects_invalid_ranges() {
        assert_eq!(TokenRange::new(1, 0, 2), Err(TokenRangeError::Backwards { start: 1, end: 0 }));
        for leaves in [0, 3, 65_536] {
            assert_eq!(TokenRange::new(0, 9, leaves), Err(TokenRangeError::Leaves { leaves }));
        }
    }

    #[test]
    fn digests_are_stable() {
        let root = tree(whole(16), &[entry(1), entry(2)]).root();
        assert_eq!(format!("{:016x}", root.0), "5ade719927bb9b68");
    }
}
