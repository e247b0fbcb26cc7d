//! Sorts a partition's dirty keys lazily, so that writes pay nothing and scans sort each key only once.

use std::collections::BTreeMap;

use sloop_replication::io::Scan;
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
        if let Some(after) = &scan.after {
            let (leaf, after) = scan.position(ring, after);
            rest = &rest[keys.count_before(rest, leaf, after.as_bytes())..];
        }
        if keys.is_in_key_order {
            rest = &rest[keys.count_before(rest, LeafIndex(0), &scan.prefix)..];
            rest = &rest[..rest.partition_point(|&i| keys.entry(i).with_key(|key| key.starts_with(&scan.prefix)))];
        }
        let leaves = scan.leaves;
        rest.iter().filter(move |&&i| leaves.contains(slots[i as usize].0)).map(move |&i| keys.entry(i))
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
            // Use binary search, because a linear merge would read every key that is already sorted.
            let mut merged = Vec::with_capacity(count);
            let mut rest = &sorted[..];
            for (leaf, key, position) in added {
                let lower = keys.count_before(rest, leaf, key.as_bytes());
                merged.extend_from_slice(&rest[..lower]);
                merged.push(position);
                rest = &rest[lower..];
            }
            merged.extend_from_slice(rest);
            *sorted = merged;
        }
        sorted
    }
}

impl<'a> Keys<'a> {
    fn entry(self, position: u32) -> Entry<'a> {
        self.pages.entry(self.slots[position as usize].1)
    }

    /// Returns the leaf by which a key sorts, as in [`Scan::position`].
    fn sort_leaf(self, position: u32) -> LeafIndex {
        if self.is_in_key_order { LeafIndex(0) } else { self.slots[position as usize].0 }
    }

    /// Returns how many of the `sorted` keys come before this leaf and key.
    fn count_before(self, sorted: &[u32], leaf: LeafIndex, key: &[u8]) -> usize {
        sorted.partition_point(|&i| self.entry(i).with_key(|other| (self.sort_leaf(i), other) < (leaf, key)))
    }
}
