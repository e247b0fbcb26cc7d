//! Prioritizes the repair of hot keys. Where anti-entropy has found a divergence, the first read of a key asks all
//! replicas and triggers read repair, so frequently read keys are fixed long before the whole partition is repaired.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Key};

use crate::merkle::{LeafIndex, LeafSet};

/// Size of the direct-mapped cache of verified keys. A collision only causes another read from all replicas.
const VERIFIED_SLOTS: usize = 16_384;

/// How long a key counts as verified. After that, a read asks all replicas again.
pub const VERIFICATION_TTL: Duration = Duration::from_secs(5);

/// The part of a partition in which the local replica may differ from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct DivergentLeaves {
    pub(crate) leaves: LeafSet,
    /// Whether the local replica may lack acknowledged writes, because too few replicas are known to match it.
    pub(crate) may_be_stale: bool,
}

/// The keys whose next read should go to all replicas.
#[derive(Debug, Default)]
pub(crate) struct DivergentKeys {
    partitions: BTreeMap<Partition, DivergentLeaves>,
    /// Tags of the keys that a read has found up to date. Empty while no partition is divergent.
    verified_keys: Vec<u32>,
}

impl DivergentKeys {
    /// Replaces the divergent leaves of a partition.
    pub(crate) fn set(&mut self, partition: Partition, divergent: DivergentLeaves) {
        if divergent.leaves.is_empty() {
            self.partitions.remove(&partition);
        } else {
            self.partitions.insert(partition, divergent);
        }
        if self.partitions.is_empty() {
            self.verified_keys = Vec::new();
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = DivergentKeys::default();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns the divergence that covers a key, unless the key has been verified recently.
    pub(crate) fn get(&self, ring: Ring, key: &Key, now: Instant) -> Option<DivergentLeaves> {
        if self.is_empty() {
            return None;
        }
        let divergent = self.partitions.get(&ring.partition(key))?;
        if !divergent.leaves.contains(LeafIndex::of(ring, key)) || self.verification_tag(key, now).is_some() {
            return None;
        }
        Some(*divergent)
    }

    /// Records that a read from all replicas has found the local replica of a key up to date.
    pub(crate) fn mark_verified(&mut self, key: &Key, now: Instant) {
        if self.is_empty() {
            return;
        }
        self.verified_keys.resize(VERIFIED_SLOTS, 0);
        let (slot, tag) = slot_and_tag(key, now);
        self.verified_keys[slot] = tag;
    }

    /// Returns the tag of a key if it has been verified recently.
    pub(crate) fn verification_tag(&self, key: &Key, now: Instant) -> Option<u32> {
        let (slot, tag) = slot_and_tag(key, now);
        self.verified_keys.get(slot).copied().filter(|found| *found == tag)
    }
}

/// Returns a key's cache slot and its tag, which changes every [`VERIFICATION_TTL`].
fn slot_and_tag(key: &Key, now: Instant) -> (usize, u32) {
    let hash = key.ring_hash();
    let period = now.0 / VERIFICATION_TTL.as_micros() as u64;
    // The lowest bit is set, so that no tag equals an empty slot.
    (hash as usize % VERIFIED_SLOTS, ((hash >> 32) as u32).wrapping_add(period as u32) << 1 | 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u32) -> Key {
        Key::new(format!("key {n}")).unwrap()
    }

    #[test]
    fn verified_key_is_skipped_until_ttl_expires() {
        let ring = Ring::new(1);
        let now = Instant(0);
        let mut keys = DivergentKeys::default();
        keys.mark_verified(&key(1), now);
        assert_eq!((keys.get(ring, &key(1), now), keys.verified_keys.len()), (None, 0));

        let divergent = DivergentLeaves { leaves: LeafSet::ALL, may_be_stale: true };
        keys.set(Partition(0), divergent);
        assert_eq!(keys.get(ring, &key(1), now), Some(divergent));
        keys.mark_verified(&key(1), now);
        assert_eq!((keys.get(ring, &key(1), now), keys.get(ring, &key(2), now)), (None, Some(divergent)));
        assert_eq!(keys.get(ring, &key(1), now + VERIFICATION_TTL), Some(divergent));
    }

    #[test]
    fn only_keys_under_differing_leaves_are_divergent() {
        let ring = Ring::new(1);
        let now = Instant(0);
        let mut keys = DivergentKeys::default();
        let leaves: LeafSet = [LeafIndex::of(ring, &key(1))].into_iter().collect();
        keys.set(Partition(0), DivergentLeaves { leaves, may_be_stale: false });
        let differing = |n: &u32| LeafIndex::of(ring, &key(*n)) == LeafIndex::of(ring, &key(1));
        assert!((1..200).all(|n| keys.get(ring, &key(n), now).is_some() == differing(&n)));
        keys.set(Partition(0), DivergentLeaves::default());
        assert!(keys.is_empty());
    }
}
