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
const MARKS: usize = 16_384;

/// A mark is valid for at most this long. After that, a read asks all owners again, since the copy may be behind again.
pub const MARK_MAX_AGE: Duration = Duration::from_secs(5);

/// What is in doubt about this core's copy of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct Doubt {
    /// The leaves in which the copies differ.
    pub(crate) leaves: LeafSet,
    /// Too few owners are known to hold the same as this core: it may lack writes that were acknowledged.
    pub(crate) may_be_behind: bool,
}

/// All partitions in doubt.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    partitions: BTreeMap<Partition, Doubt>,
    /// Keys of which this core's copy was found up to date; empty while no partition is in doubt.
    marks: Vec<u32>,
}

impl Doubts {
    /// Replaces what is known of a partition.
    pub(crate) fn set(&mut self, partition: Partition, doubt: Doubt) {
        if doubt.leaves.is_empty() {
            self.partitions.remove(&partition);
        } else {
            self.partitions.insert(partition, doubt);
        }
        if self.partitions.is_empty() {
            self.marks = Vec::new();
        }
    }

    /// Forgets all doubts.
    pub(crate) fn clear(&mut self) {
        *self = Doubts::default();
    }

    /// Whether no partition is in doubt.
    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// The doubt about a key, unless the key was found up to date lately.
    pub(crate) fn of(&self, ring: Ring, key: &Key, now: Instant) -> Option<Doubt> {
        if self.is_empty() {
            return None;
        }
        let doubt = self.partitions.get(&ring.partition(key))?;
        let (place, mark) = place(key, now);
        let is_marked = self.marks.get(place) == Some(&mark);
        (doubt.leaves.contains(LeafIndex::of(ring, key)) && !is_marked).then_some(*doubt)
    }

    /// All owners were asked for a key, and this core holds everything that they hold.
    pub(crate) fn mark(&mut self, key: &Key, now: Instant) {
        if self.is_empty() {
            return;
        }
        self.marks.resize(MARKS, 0);
        let (place, mark) = place(key, now);
        self.marks[place] = mark;
    }

    /// The mark of a key that was found up to date lately.
    pub(crate) fn mark_of(&self, key: &Key, now: Instant) -> Option<u32> {
        let (place, mark) = place(key, now);
        self.marks.get(place).copied().filter(|found| *found == mark)
    }
}

/// The place of a key's mark, and the mark, which changes with time.
fn place(key: &Key, now: Instant) -> (usize, u32) {
    let hash = key.ring_hash();
    let period = now.0 / MARK_MAX_AGE.as_micros() as u64;
    // The lowest bit is set, so no mark is 0.
    (hash as usize % MARKS, ((hash >> 32) as u32).wrapping_add(period as u32) << 1 | 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u32) -> Key {
        Key::new(format!("key {n}")).unwrap()
    }

    #[test]
    fn a_key_is_in_doubt_until_it_was_found_up_to_date_and_again_later() {
        let (ring, now) = (Ring::new(1), Instant(0));
        let mut doubts = Doubts::default();
        doubts.mark(&key(1), now);
        assert_eq!((doubts.of(ring, &key(1), now), doubts.marks.len()), (None, 0));

        let doubt = Doubt { leaves: LeafSet::ALL, may_be_behind: true };
        doubts.set(Partition(0), doubt);
        assert_eq!(doubts.of(ring, &key(1), now), Some(doubt));
        doubts.mark(&key(1), now);
        assert_eq!((doubts.of(ring, &key(1), now), doubts.of(ring, &key(2), now)), (None, Some(doubt)));
        assert_eq!(doubts.of(ring, &key(1), now + MARK_MAX_AGE), Some(doubt));
    }

    #[test]
    fn only_keys_under_leaves_that_differ_are_in_doubt() {
        let (ring, now) = (Ring::new(1), Instant(0));
        let mut doubts = Doubts::default();
        let leaves: LeafSet = [LeafIndex::of(ring, &key(1))].into_iter().collect();
        doubts.set(Partition(0), Doubt { leaves, may_be_behind: false });
        let differing = |n: &u32| LeafIndex::of(ring, &key(*n)) == LeafIndex::of(ring, &key(1));
        assert!((1..200).all(|n| doubts.of(ring, &key(n), now).is_some() == differing(&n)));
        doubts.set(Partition(0), Doubt::default());
        assert!(doubts.is_empty());
    }
}
