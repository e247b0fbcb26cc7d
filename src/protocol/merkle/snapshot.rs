//! A hash tree over a range of tokens. Replicas with equal contents have equal roots, in whatever order the contents
//! arrived.
//!
//! A leaf is the XOR of the digests of its keys ([`digest`]). So a key can be removed from a leaf without reading the
//! others. For the same reason, leaves of the [`MerkleTrees`] that a node maintains combine into larger leaves.

use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

use super::partition_tree::{LeafIndex, MerkleTrees, combine_digests, key_digest};
use crate::causality::VersionSet;

/// Most leaves of one tree: a quarter of a megabyte of digests.
pub const MAX_SNAPSHOT_LEAVES: usize = 32_768;

/// A digest of 64 bits. Different contents have different digests, but for a rare collision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Digest(pub u64);

/// The tokens from `start` to `end`, both included, divided into equal leaves. A token is a key's place on the ring,
/// read as a signed number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRange {
    start: i64,
    end: i64,
    leaves: usize,
}

/// Why a range cannot be divided into leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum TokenRangeError {
    #[error("the range ends at token {end}, before it starts at {start}")]
    Backwards { start: i64, end: i64 },
    #[error("a hash tree cannot have {leaves} leaves: use a power of two from 1 to {MAX_SNAPSHOT_LEAVES}")]
    Leaves { leaves: usize },
}

impl TokenRange {
    /// Divides the tokens from `start` to `end` into this number of leaves.
    ///
    /// # Errors
    /// [`TokenRangeError`] if the range ends before it starts, or cannot have this number of leaves.
    pub fn new(start: i64, end: i64, leaves: usize) -> Result<TokenRange, TokenRangeError> {
        match () {
            () if end < start => Err(TokenRangeError::Backwards { start, end }),
            () if !leaves.is_power_of_two() || leaves > MAX_SNAPSHOT_LEAVES => Err(TokenRangeError::Leaves { leaves }),
            () => Ok(TokenRange { start, end, leaves }),
        }
    }

    /// Number of tokens in the range: up to 2^64.
    fn width(self) -> u128 {
        u128::from(self.end.abs_diff(self.start)) + 1
    }

    fn leaf_of(self, token: i64) -> Option<usize> {
        let within = (self.start..=self.end).contains(&token);
        let leaf = u128::from(token.abs_diff(self.start)) * self.leaves as u128 / self.width();
        within.then(|| usize::try_from(leaf).expect("less than the number of leaves"))
    }

    /// The first token of a leaf.
    fn first_of(self, leaf: usize) -> i64 {
        let from_start = (leaf as u128 * self.width()).div_ceil(self.leaves as u128);
        let first = i128::from(self.start) + i128::try_from(from_start).expect("at most 2^64");
        i64::try_from(first).unwrap_or(self.end)
    }
}

/// A leaf that covers at least one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotLeaf {
    /// First token of the leaf.
    pub token: i64,
    /// XOR of the digests of the leaf's keys.
    pub digest: Digest,
}

/// The hash tree of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MerkleSnapshot {
    range: TokenRange,
    leaves: Vec<Digest>,
}

impl MerkleSnapshot {
    /// A tree without keys.
    pub fn new(range: TokenRange) -> MerkleSnapshot {
        MerkleSnapshot { range, leaves: vec![Digest::default(); range.leaves] }
    }

    /// The hash tree of all keys that `merkle` covers. `None` unless the range is the whole ring, and has no more
    /// leaves than all partitions together.
    pub fn from_merkle(range: TokenRange, ring: Ring, merkle: &MerkleTrees) -> Option<MerkleSnapshot> {
        let finest = usize::from(ring.partitions()) * super::LEAVES_PER_TREE;
        if (range.start, range.end) != (i64::MIN, i64::MAX) || range.leaves > finest {
            return None;
        }
        let mut tree = MerkleSnapshot::new(range);
        for (partition, of_partition) in merkle.iter() {
            for (leaf, digest) in (0..=u8::MAX).map(LeafIndex).zip(of_partition.leaves()) {
                tree.toggle_digest(leaf.first_hash(ring, partition), *digest);
            }
        }
        Some(tree)
    }

    /// Adds a key; or removes the key if it was added before. A key outside of the range changes nothing.
    pub fn toggle(&mut self, key: &Key, set: &VersionSet) {
        self.toggle_digest(key.ring_hash(), key_digest(key, set));
    }

    fn toggle_digest(&mut self, hash: u64, digest: u64) {
        if let Some(leaf) = self.range.leaf_of(hash.cast_signed()) {
            self.leaves[leaf].0 ^= digest;
        }
    }

    /// Digest of all leaves, combined pair by pair up to the root.
    pub fn root(&self) -> Digest {
        let mut level = self.leaves.clone();
        while level.len() > 1 {
            let of_pair = |pair: &[Digest]| combine_digests(&[pair[0].0, pair[1].0]);
            level = level.chunks(2).map(of_pair).map(Digest).collect();
        }
        level[0]
    }

    /// Number of leaves that the range is divided into.
    pub fn leaf_count(&self) -> usize {
        self.leaves.len()
    }

    /// The leaves that cover at least one key, by token.
    pub fn leaves(&self) -> impl Iterator<Item = SnapshotLeaf> {
        let held = self.leaves.iter().enumerate().filter(|(_, digest)| **digest != Digest::default());
        held.map(|(at, digest)| SnapshotLeaf { token: self.range.first_of(at), digest: *digest })
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, Dot, Value, WallTime};

    use super::*;
    use crate::causality::{Supersedes, Write};

    fn entry(n: u64) -> (Key, VersionSet) {
        let write = Write {
            value: Some(Value::new("x").unwrap()),
            supersedes: Supersedes::All,
            operation: None,
            is_retry: false,
            written_at: WallTime(0),
            expires_at: None,
        };
        let dot = Dot { actor: ActorId(1), counter: n + 1 };
        (Key::new(format!("key {n}")).unwrap(), VersionSet::default().create(dot, write).unwrap().versions)
    }

    fn tree(range: TokenRange, entries: &[(Key, VersionSet)]) -> MerkleSnapshot {
        let mut tree = MerkleSnapshot::new(range);
        entries.iter().for_each(|(key, set)| tree.toggle(key, set));
        tree
    }

    fn whole(leaves: usize) -> TokenRange {
        TokenRange::new(i64::MIN, i64::MAX, leaves).unwrap()
    }

    #[test]
    fn equal_contents_give_equal_roots_in_any_order_and_any_difference_shows() {
        let mut entries: Vec<_> = (0..100).map(entry).collect();
        let all = tree(whole(64), &entries);
        entries.reverse();
        assert_eq!(tree(whole(64), &entries).root(), all.root());

        let without_one = tree(whole(64), &entries[1..]);
        assert_ne!(without_one.root(), all.root());
        let differing = all.leaves().zip(without_one.leaves()).filter(|(one, other)| one != other).count();
        assert_eq!(differing, 1, "one leaf tells where");

        entries[0].1 = entry(1_000).1;
        assert_ne!(tree(whole(64), &entries).root(), all.root(), "the same value under another dot is another set");
    }

    #[test]
    fn a_key_that_is_taken_out_leaves_no_trace() {
        let entries: Vec<_> = (0..10).map(entry).collect();
        let mut all = tree(whole(8), &entries);
        entries.iter().for_each(|(key, set)| all.toggle(key, set));
        assert_eq!(all, MerkleSnapshot::new(whole(8)));
    }

    #[test]
    fn every_token_of_a_range_has_its_leaf_and_none_beyond() {
        for (start, end, leaves) in [(-8, 7, 4), (0, 0, 1), (0, 2, 4), (i64::MIN, i64::MAX, 1_024), (-3, 9, 8)] {
            let range = TokenRange::new(start, end, leaves).unwrap();
            assert_eq!(range.leaf_of(start), Some(0));
            assert!(range.leaf_of(end).unwrap() < leaves);
            for token in (start..=end).take(16) {
                let leaf = range.leaf_of(token).unwrap();
                assert!(range.first_of(leaf) <= token, "{start} {end} {leaves}: token {token} in leaf {leaf}");
            }
            assert!(start == i64::MIN || range.leaf_of(start - 1).is_none());
            assert!(end == i64::MAX || range.leaf_of(end + 1).is_none());
        }
    }

    #[test]
    fn merkle_trees_combine_into_the_hash_tree_of_their_keys() {
        let entries: Vec<_> = (0..500).map(entry).collect();
        for partitions in [1, 16, 1_024] {
            let ring = Ring::new(partitions);
            let mut merkle = MerkleTrees::default();
            for (key, set) in &entries {
                let shift = super::super::LeafDelta::between(key, None, Some(set));
                merkle.apply_delta(ring, key, shift);
            }
            for leaves in [1, 2, 16, 64] {
                let grown = MerkleSnapshot::from_merkle(whole(leaves), ring, &merkle);
                assert_eq!(grown, Some(tree(whole(leaves), &entries)), "{partitions} partitions, {leaves} leaves");
            }
            let finest = tree(whole(MAX_SNAPSHOT_LEAVES), &entries);
            let grown = MerkleSnapshot::from_merkle(whole(MAX_SNAPSHOT_LEAVES), ring, &merkle);
            assert_eq!(grown, (partitions == 1_024).then_some(finest));
            let half = TokenRange::new(0, i64::MAX, 2).unwrap();
            assert_eq!(MerkleSnapshot::from_merkle(half, ring, &merkle), None);
        }
    }

    #[test]
    fn ranges_that_cannot_be_divided_are_refused() {
        assert_eq!(TokenRange::new(1, 0, 2), Err(TokenRangeError::Backwards { start: 1, end: 0 }));
        for leaves in [0, 3, 65_536] {
            assert_eq!(TokenRange::new(0, 9, leaves), Err(TokenRangeError::Leaves { leaves }));
        }
    }

    #[test]
    fn the_digests_never_change() {
        let root = tree(whole(16), &[entry(1), entry(2)]).root();
        assert_eq!(format!("{:016x}", root.0), "5ade719927bb9b68");
    }
}
