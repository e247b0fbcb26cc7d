//! Sorts the dirty keys of a partition on demand. Writes pay nothing for it, and scans sort each key once.

use std::collections::BTreeMap;

use sloop_protocol::io::Scan;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use crate::memtable::slab::{Entry, Pages, Slot};

/// For each partition that was scanned, the positions of its keys in a flush, sorted by key. A key keeps its position
/// until the flush has ended, and new keys get the next ones.
#[derive(Debug, Default)]
pub(super) struct KeyOrder(BTreeMap<Partition, Vec<u32>>);

impl KeyOrder {
    /// Returns the entries in the key range of a scan, by key. `slots` are those of its partition in the flush.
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

    /// Returns the sorted positions of a partition that now has `count` keys.
    fn update<'a>(&mut self, partition: Partition, count: usize, entry: impl Fn(u32) -> Entry<'a>) -> &[u32] {
        if count == 0 {
            return &[];
        }
        let sorted = self.0.entry(partition).or_default();
        if sorted.len() < count {
            let mut added: Vec<_> = (sorted.len() as u32..count as u32).map(|i| (entry(i).key(), i)).collect();
            added.sort_unstable();
            // Binary searches, because a plain merge would read all keys that are sorted already.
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
