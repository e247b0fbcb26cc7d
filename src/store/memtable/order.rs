//! Sorts a partition's dirty keys lazily, so that writes pay nothing and scans sort each key only once.

use std::collections::BTreeMap;

use sloop_replication::io::Scan;
use sloop_replication::io::scan::Bounds;
use sloop_replication::merkle::LeafIndex;
use sloop_wire::ring::{Partition, Ring};

use super::flush::LeafSlot;
use crate::memtable::slab::{Entry, Pages};

/// The sorted positions of keys within a flush, by partition and by whether they are in key order or storage order.
/// Positions are stable until the flush completes, and new keys are appended.
#[derive(Debug, Default)]
pub(super) struct KeyOrder(BTreeMap<(Partition, bool), Vec<u32>>);

/// The keys of one partition in a flush.
#[derive(Clone, Copy)]
struct Keys<'a> {
    pages: &'a Pages,
    slots: &'a [LeafSlot],
    is_in_key_order: bool,
}

impl KeyOrder {
    /// Returns a superset of the entries that a scan covers, in its order. `slots` are the flush's slots for that
    /// partition.
    pub(super) fn range<'a>(
        &'a mut self,
        ring: Ring,
        scan: &Scan,
        pages: &'a Pages,
        slots: &'a [LeafSlot],
    ) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        let keys = Keys { pages, slots, is_in_key_order: scan.is_in_key_order() };
        let mut rest = self.update(scan.partition, keys);
        if keys.is_in_key_order {
            let count_before = |key: &[u8]| keys.count_before(rest, LeafIndex(0), key);
            rest = match scan.bounds(ring, LeafIndex(0)) {
                Some(Bounds { start, end }) => {
                    &rest[count_before(&start)..end.map_or(rest.len(), |it| count_before(&it))]
                }
                None => &[],
            };
        } else if let Some(after) = &scan.after {
            rest = &rest[keys.count_before(rest, LeafIndex::of(ring, after), after.as_bytes())..];
        }
        let leaves = scan.leaves;
        scan.range
            .in_order(rest.iter())
            .filter(move |&&i| leaves.contains(slots[i as usize].0))
            .map(move |&i| keys.entry(i))
    }

    /// Returns the sorted positions of all keys of a partition.
    fn update(&mut self, partition: Partition, keys: Keys) -> &[u32] {
        let count = keys.slots.len();
        if count == 0 {
            return &[];
        }
        let sorted = self.0.entry((partition, keys.is_in_key_order)).or_default();
        if sorted.len() < count {
            let added = (sorted.len() as u32..count as u32).map(|i| (keys.sort_leaf(i), keys.entry(i).key(), i));
            let mut added: Vec<_> = added.collect();
            added.sort_unstable();
            // Use binary search, because a linear merge would read every key that is already sorted. Merging from the
            // back moves only the keys above the lowest new one, which are few if keys are written in ascending order.
            let mut unmoved = sorted.len();
            sorted.resize(count, 0);
            for (index, (leaf, key, position)) in added.into_iter().enumerate().rev() {
                let lower = keys.count_before(&sorted[..unmoved], leaf, key.as_bytes());
                sorted.copy_within(lower..unmoved, lower + index + 1);
                sorted[lower + index] = position;
                unmoved = lower;
            }
        }
        sorted
    }
}

impl<'a> Keys<'a> {
    fn entry(self, position: u32) -> Entry<'a> {
        self.pages.entry(self.slots[position as usize].1)
    }

    /// Returns the leaf by which a key sorts, as in [`Scan::order`].
    fn sort_leaf(self, position: u32) -> LeafIndex {
        if self.is_in_key_order { LeafIndex(0) } else { self.slots[position as usize].0 }
    }

    /// Returns how many of the `sorted` keys come before this leaf and key.
    fn count_before(self, sorted: &[u32], leaf: LeafIndex, key: &[u8]) -> usize {
        sorted.partition_point(|&i| self.entry(i).with_key(|other| (self.sort_leaf(i), other) < (leaf, key)))
    }
}
