//! A second set of Merkle leaves that covers only the linearizable keys of a partition. Two replicas can therefore tell
//! where those differ without reading any key, however many ordinary keys differ (`paxos/recovery.rs`).

use std::collections::BTreeMap;

use sloop_wire::codec::{Reader, Result};

use super::partition_tree::{LeafIndex, LeafSet};

/// The XOR of the digests of the linearizable keys under each leaf. Leaves without such keys take no space.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RegisterLeaves(BTreeMap<LeafIndex, u64>);

impl RegisterLeaves {
    /// Adds a digest to a leaf, or removes it if it was added before.
    pub fn toggle(&mut self, leaf: LeafIndex, digest: u64) {
        let combined = self.0.entry(leaf).or_default();
        *combined ^= digest;
        if *combined == 0 {
            self.0.remove(&leaf);
        }
    }

    /// Toggles all digests of `other`.
    pub(super) fn toggle_all(&mut self, other: &RegisterLeaves) {
        for (leaf, digest) in &other.0 {
            self.toggle(*leaf, *digest);
        }
    }

    /// Returns the leaves under which these keys may include one that `other` lacks, or has in another version.
    pub(crate) fn not_in(&self, other: &RegisterLeaves) -> LeafSet {
        self.0.iter().filter(|(leaf, digest)| other.0.get(leaf) != Some(digest)).map(|(leaf, _)| *leaf).collect()
    }

    /// Returns the encoding: a bitmap of the leaves that have keys, followed by their digests, as little-endian u64s.
    pub fn encode(&self) -> impl Iterator<Item = u64> {
        let leaves: LeafSet = self.0.keys().copied().collect();
        std::iter::once(leaves.0).chain(self.0.values().copied())
    }

    /// Decodes the result of [`RegisterLeaves::encode`].
    ///
    /// # Errors
    /// Fails if the input ends too early.
    pub fn decode(from: &mut Reader) -> Result<RegisterLeaves> {
        let leaves = LeafSet(from.u64("leaves with registers")?);
        leaves.iter().map(|leaf| Ok((leaf, from.u64("leaf")?))).collect::<Result<_>>().map(RegisterLeaves)
    }
}
