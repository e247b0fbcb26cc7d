//! Sorts a partition's dirty keys lazily, so that writes pay nothing and scans sort each key only once.

use std::collections::BTreeMap;

use sloop_protocol::io::Scan;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use crate::memtable::slab::{Entry, Pages, Slot};

/// For each scanned partition, the positions of its keys within a flush, sorted by key. Positions are stable until the
/// flush completes, and new keys are appended.
#[derive(Debug, Default)]
pub(super) struct KeyOrder(BTreeMap<Partition, Vec<u32>>);

impl KeyOrder {
    /// Returns the entries in a scan's key range, sorted by key. `slots` are the flush's slots for that partition.
    pub(super) fn range<'a>(
        &'a mut self,
        scan: &Scan,
        pages: &'a Pages,
        slots: &'a [Slot],
    ) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        let entry = move |position: u32| pages.entry(slots[position as usize]);
        let sorted = self.update(scan.partition, slots.len(), entry);
        let start = scan.after.as_ref().map_or(&[][..], Key::as_bytes).max(&scan.prefix);
        let rest = &sorted[sorted.partition_point(|&position| entry(position).with_key(|key| key < start))..];
        let count = rest.partition_point(|&position| entry(position).with_key(|key| key.starts_with(&scan.prefix)));
        rest[..count].iter().map(move |&position| entry(position))
    }

    /// Returns the sorted positions for a partition that now has `count` keys.
    fn update<'a>(&mut self, partition: Partition, count: usize, entry: impl Fn(u32) -> Entry<'a>) -> &[u32] {
        if count == 0 {
            return &[];
        }
        let sorted = self.0.entry(partition).or_default();
        if sorted.len() < count {
            let mut added: Vec<_> = (sorted.len() as u32..count as u32).map(|i| (entry(i).key(), i)).collect();
            added.sort_unstable();
            // Use binary search, because a linear merge would read every key that is already sorted.
            let mut merged = Vec::with_capacity(count);
            let mut rest = &sorted[..];
            for (key, position) in added {
                let lower = rest.partition_point(|&other| entry(other).with_key(|other| other < key.as_bytes()));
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
