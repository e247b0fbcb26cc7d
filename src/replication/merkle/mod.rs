//! Merkle trees for anti-entropy (Dynamo, §4.7), and snapshots of them for the admin API.

mod partition_tree;
mod snapshot;

pub use partition_tree::{
    KeyContent, LEAVES_PER_TREE, LeafDelta, LeafIndex, LeafSet, MerkleTree, MerkleTrees, PartitionSummary,
    RegisterLeaves, combine_digests, key_digest,
};
pub use snapshot::{Digest, MAX_SNAPSHOT_LEAVES, MerkleSnapshot, SnapshotLeaf, TokenRange, TokenRangeError};

#[cfg(test)]
mod fixtures {
    use sloop_wire::types::{ActorId, Dot, Key, Value};

    use crate::causality::{Supersedes, VersionSet, Write};

    pub(super) fn key(n: u64) -> Key {
        Key::new(format!("key {n}")).unwrap()
    }

    /// Returns a single version, which is a tombstone if `value` is `None`.
    pub(super) fn versions(counter: u64, value: Option<&'static str>) -> VersionSet {
        let write = Write::for_test(value.map(|value| Value::new(value).unwrap()), Supersedes::All);
        VersionSet::default().create(Dot { actor: ActorId(1), counter }, write).unwrap().versions
    }
}
