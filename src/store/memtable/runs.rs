//! The runs of a flush: keys that were [ingested in bulk](sloop_replication::io::ingest), and have no memtable entries.
//!
//! The runs of a partition are disjoint and ascending, so together they form one sorted sequence. A memtable entry is
//! always newer than a run that has the same key.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use sloop_replication::causality::entries::EncodedEntry;
use sloop_replication::io::Scan;
use sloop_replication::io::ingest::{Run, RunPosition};
use sloop_replication::io::scan::Bounds;
use sloop_replication::merkle::LeafIndex;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

/// The runs of each partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Runs(BTreeMap<Partition, Vec<Arc<Run>>>);

impl Runs {
    /// Adds a run and returns true, unless it does not follow the last run of its partition.
    pub(crate) fn try_push(&mut self, run: &Arc<Run>) -> bool {
        let runs = self.0.entry(run.partition()).or_default();
        let follows = runs.last().is_none_or(|last| last.last() < run.first());
        if follows {
            runs.push(Arc::clone(run));
        }
        follows
    }

    pub(crate) fn contains(&self, partition: Partition) -> bool {
        self.0.contains_key(&partition)
    }

    /// Returns the number of keys in the runs of a partition.
    pub(crate) fn key_count(&self, partition: Partition) -> usize {
        self.0.get(&partition).into_iter().flatten().map(|run| run.entries().len()).sum()
    }

    /// Returns the entry of a key, if a run has it.
    #[inline]
    pub(crate) fn find(&self, ring: Ring, key: &Key) -> Option<EncodedEntry<'_>> {
        self.runs_from(ring.partition(key), (LeafIndex::of(ring, key), key.as_bytes())).first()?.find(ring, key)
    }

    /// Iterates over the entries of a partition at or after `start`, in storage order.
    pub(crate) fn iter_from<'a>(
        &'a self,
        partition: Partition,
        start: RunPosition<'a>,
    ) -> impl Iterator<Item = (LeafIndex, EncodedEntry<'a>)> {
        self.runs_from(partition, start).iter().flat_map(move |run| run.iter_from(start))
    }

    /// Iterates over the entries that a scan covers, in its order. This is a k-way merge of the scan's leaves.
    pub(crate) fn scan<'a>(&'a self, ring: Ring, scan: &'a Scan) -> impl Iterator<Item = EncodedEntry<'a>> {
        let front = move |leaf: LeafIndex, key: &'a [u8], index: usize| {
            let rank = if scan.is_in_key_order() { LeafIndex(0) } else { leaf };
            // The heap yields its greatest item, and only one of the two keys is set.
            let (descending, ascending) = if scan.range.is_reverse() { (key, &[][..]) } else { (&[][..], key) };
            (descending, Reverse((rank, ascending)), leaf, index)
        };
        let mut leaves = Vec::new();
        let mut fronts = BinaryHeap::new();
        if self.contains(scan.partition) {
            for leaf in scan.leaves.iter() {
                let Some(bounds) = scan.bounds(ring, leaf) else { continue };
                let mut entries = scan.range.in_order(self.in_leaf(scan.partition, leaf, bounds)).peekable();
                fronts.extend(entries.peek().map(|entry| front(leaf, entry.key, leaves.len())));
                leaves.push(entries);
            }
        }
        std::iter::from_fn(move || {
            let (.., leaf, index) = fronts.pop()?;
            let entry = leaves[index].next();
            fronts.extend(leaves[index].peek().map(|next| front(leaf, next.key, index)));
            entry
        })
    }

    /// Iterates over the entries of one leaf that are within `bounds`.
    fn in_leaf(
        &self,
        partition: Partition,
        leaf: LeafIndex,
        Bounds { start, end }: Bounds,
    ) -> impl DoubleEndedIterator<Item = EncodedEntry<'_>> {
        let (end_leaf, end) = end.map_or((LeafIndex(leaf.0 + 1), Vec::new()), |end| (leaf, end));
        let runs = self.runs_from(partition, (leaf, &start));
        let runs = &runs[..runs.partition_point(|run| run.first() < (end_leaf, &end[..]))];
        runs.iter().flat_map(move |run| run.between((leaf, &start), (end_leaf, &end)))
    }

    /// Returns the runs of a partition that have keys at or after `start`.
    fn runs_from(&self, partition: Partition, start: RunPosition<'_>) -> &[Arc<Run>] {
        let runs = self.0.get(&partition).map_or(&[][..], Vec::as_slice);
        &runs[runs.partition_point(|run| run.last() < start)..]
    }
}
