//! Partitions in doubt: this core's copy and that of another owner differ, as far as anti-entropy knows. The first read
//! of a key there asks all owners, and repairs the key at once. So keys that clients read often are repaired long
//! before the repair of their partition.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Key};

use crate::merkle::{LeafIndex, LeafSet};

/// Number of places for marks of keys that were found up to date. If two keys share a place, the other owners are asked
/// about one of them again.
const VERIFIED_SLOTS: usize = 16_384;

/// A mark is valid for at most this long. After that, a read asks all owners again, since the copy may be behind again.
pub const VERIFICATION_TTL: Duration = Duration::from_secs(5);

/// What is in doubt about this core's copy of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct DivergentLeaves {
    /// The leaves in which the copies differ.
    pub(crate) leaves: LeafSet,
    /// Too few owners are known to hold the same as this core: it may lack writes that were acknowledged.
    pub(crate) may_be_stale: bool,
}

/// All partitions in doubt.
#[derive(Debug, Default)]
pub(crate) struct DivergentKeys {
    partitions: BTreeMap<Partition, DivergentLeaves>,
    /// Keys of which this core's copy was found up to date; empty while no partition is in doubt.
    verified_keys: Vec<u32>,
}

impl DivergentKeys {
    /// Replaces what is known of a partition.
    pub(crate) fn set(&mut self, partition: Partition, doubt: DivergentLeaves) {
        if doubt.leaves.is_empty() {
            self.partitions.remove(&partition);
        } else {
            self.partitions.insert(partition, doubt);
        }
        if self.partitions.is_empty() {
            self.verified_keys = Vec::new();
        }
    }

    /// Forgets all doubts.
    pub(crate) fn clear(&mut self) {
        *self = DivergentKeys::default();
    }

    /// Whether no partition is in doubt.
    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// The doubt about a key, unless the key was found up to date lately.
    pub(crate) fn get(&self, ring: Ring, key: &Key, now: Instant) -> Option<DivergentLeaves> {
        if self.is_empty() {
            return None;
        }
        let doubt = self.partitions.get(&ring.partition(key))?;
        let (place, mark) = slot_and_tag(key, now);
        let is_marked = self.verified_keys.get(place) == Some(&mark);
        (doubt.leaves.contains(LeafIndex::of(ring, key)) && !is_marked).then_some(*doubt)
    }

    /// All owners were asked for a key, and this core holds everything that they hold.
    pub(crate) fn mark_verified(&mut self, key: &Key, now: Instant) {
        if self.is_empty() {
            return;
        }
        self.verified_keys.resize(VERIFIED_SLOTS, 0);
        let (place, mark) = slot_and_tag(key, now);
        self.verified_keys[place] = mark;
    }

    /// The mark of a key that was found up to date lately.
    pub(crate) fn verification_of(&self, key: &Key, now: Instant) -> Option<u32> {
        let (place, mark) = slot_and_tag(key, now);
        self.verified_keys.get(place).copied().filter(|found| *found == mark)
    }
}

/// The place of a key's mark, and the mark, which changes with time.
fn slot_and_tag(key: &Key, now: Instant) -> (usize, u32) {
    let hash = key.ring_hash();
    let period = now.0 / VERIFICATION_TTL.as_micros() as u64;
    // The lowest bit is set, so no mark is 0.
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
        let (ring, now) = (Ring::new(1), Instant(0));
        let mut doubts = DivergentKeys::default();
        doubts.mark_verified(&key(1), now);
        assert_eq!((doubts.get(ring, &key(1), now), doubts.verified_keys.len()), (None, 0));

        let doubt = DivergentLeaves { leaves: LeafSet::ALL, may_be_stale: true };
        doubts.set(Partition(0), doubt);
        assert_eq!(doubts.get(ring, &key(1), now), Some(doubt));
        doubts.mark_verified(&key(1), now);
        assert_eq!((doubts.get(ring, &key(1), now), doubts.get(ring, &key(2), now)), (None, Some(doubt)));
        assert_eq!(doubts.get(ring, &key(1), now + VERIFICATION_TTL), Some(doubt));
    }

    #[test]
    fn only_keys_under_differing_leaves_are_divergent() {
        let (ring, now) = (Ring::new(1), Instant(0));
        let mut doubts = DivergentKeys::default();
        let leaves: LeafSet = [LeafIndex::of(ring, &key(1))].into_iter().collect();
        doubts.set(Partition(0), DivergentLeaves { leaves, may_be_stale: false });
        let differing = |n: &u32| LeafIndex::of(ring, &key(*n)) == LeafIndex::of(ring, &key(1));
        assert!((1..200).all(|n| doubts.get(ring, &key(n), now).is_some() == differing(&n)));
        doubts.set(Partition(0), DivergentLeaves::default());
        assert!(doubts.is_empty());
    }
}
