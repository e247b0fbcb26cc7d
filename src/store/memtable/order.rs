//! Sorts the dirty keys of a partition on demand. Writes pay nothing for it, and scans sort each key once.

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;

use crate::slab::Entry;

/// For each partition that was scanned, the positions of its keys in a flush, sorted by key. A key keeps its position
/// until the flush has ended, and new keys get the next ones.
#[derive(Debug, Default)]
pub(super) struct KeyOrder(BTreeMap<Partition, Vec<u32>>);

impl KeyOrder {
    /// Returns the sorted positions of a partition that now has `count` keys.
    pub(super) fn update<'a>(
        &mut self,
        partition: Partition,
        count: usize,
        entry: impl Fn(u32) -> Entry<'a>,
    ) -> &[u32] {
        if count == 0 {
            return &[];
        }
        let sorted = self.0.entry(partition).or_default();
        if sorted.len() < count {
            let mut added: Vec<_> = (sorted.len() as u32..count as u32).map(|at| (entry(at).key(), at)).collect();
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
