//! Merkle trees: what a node knows of its contents without reading them.

mod partition_tree;
mod snapshot;

pub use partition_tree::{
    KeyContent, LEAVES_PER_TREE, LeafDelta, LeafIndex, LeafSet, MerkleTree, MerkleTrees, PartitionSummary,
    combine_digests, key_digest,
};
pub use snapshot::{Digest, MAX_SNAPSHOT_LEAVES, MerkleSnapshot, SnapshotLeaf, TokenRange, TokenRangeError};
