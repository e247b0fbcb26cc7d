//! Scans of a partition, one page at a time.
//!
//! A listing seeks only in the leaves for which the [name indexes](super::name_index) of the tables have a key. Writes
//! build no index. Instead, a listing that has sought in vain spends as much again on building the indexes that it
//! lacked, so it costs at most about twice as much as without them (the ski rental problem).

use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed};

use fjall::{KvPair, Slice};
use sloop_replication::io::scan::{Bounds, prefix_end};
use sloop_replication::io::{Scan, ScanPage};
use sloop_replication::merkle::{LEAVES_PER_TREE, LeafIndex, LeafSet};
use sloop_store::UnflushedKey;
use sloop_store::keyspace::{self, KeyspaceError};
use sloop_store::read::{ReadTree, TreeRevision};
use sloop_store::scan::{Readahead, SEEK_COST_BYTES, read_page};
use sloop_wire::DecodeError;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::internals::TableFilters;
use super::name_index::{Extension, SEGMENT_COST_BYTES};
use super::{LsmError, Tree, YIELD_ENTRIES};

impl Tree {
    /// Returns one page of a partition scan, merged with the unflushed keys in `newer`; see [`read_page`].
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block.
    pub fn scan(
        &self,
        ring: Ring,
        scan: Scan,
        newer: Vec<UnflushedKey>,
        readahead: &mut Readahead,
    ) -> Result<ScanPage, LsmError> {
        // A flush that these tables lack has completed after `newer` was collected.
        let (Some(bounds), Some(tables)) = (bounds_of_listing(ring, &scan), self.generation.filters.get()) else {
            return read_page(self, ring, &scan, newer, readahead);
        };
        if let Some(leaves) = indexed_leaves(&tables, scan.partition, &bounds) {
            return read_page(self, ring, &Scan { leaves, ..scan }, newer, readahead);
        }
        let page = read_page(self, ring, &scan, newer, readahead)?;
        if scan.after.is_none() && page.next.is_none() {
            self.extend_indexes(&tables, scan.partition, LEAVES_PER_TREE.saturating_sub(page.entries.len()));
        }
        Ok(page)
    }

    /// Extends the name indexes that a partition needs, for as long as a number of `seeks` in each table has taken.
    fn extend_indexes(&self, tables: &TableFilters, partition: Partition, seeks: usize) {
        let index_bytes = || tables.tables_with_prefix(&[]).map(|it| it.name_index().bytes() as u64).sum::<u64>();
        let budget = self.lsm.filters.tree_budget.saturating_sub(tables.bytes().0);
        let end = prefix_end(&keyspace::DATA_PREFIX).expect("a data key does not start with 255");
        let prefix = keyspace::data_prefix(partition);
        let credit = &self.generation.index_credit;
        credit.fetch_add((seeks * SEEK_COST_BYTES * tables.tables_with_prefix(&prefix).count()) as i64, Relaxed);
        for table in tables.tables_with_prefix(&prefix) {
            while credit.load(Relaxed) > 0 && index_bytes() < budget {
                let Some(start) = table.name_index().next_start(partition) else { break };
                let keys = self.read_table_keys(table, start.clone()..end.clone());
                let (extension, cost) = Extension::read(keys, SEGMENT_COST_BYTES);
                if let Some(extension) = extension {
                    table.name_index().extend(&start, extension);
                }
                credit.fetch_sub(cost as i64, Relaxed);
            }
        }
        // Savings would let a later page take long.
        credit.fetch_min(0, Relaxed);
    }
}

/// Returns the keys that all pages of a scan cover together, if it is a listing of some keys in all leaves.
fn bounds_of_listing(ring: Ring, scan: &Scan) -> Option<Bounds> {
    if !scan.is_in_key_order() || scan.leaves != LeafSet::ALL {
        return None;
    }
    let bounds = Scan { after: None, ..scan.clone() }.bounds(ring, LeafIndex(0));
    bounds.filter(|Bounds { start, end }| !start.is_empty() || end.is_some())
}

/// Returns a superset of the leaves of a partition that have keys within `bounds`, unless a table lacks its index.
fn indexed_leaves(tables: &TableFilters, partition: Partition, bounds: &Bounds) -> Option<LeafSet> {
    let mut leaves = LeafSet::default();
    for table in tables.tables_with_prefix(&keyspace::data_prefix(partition)) {
        leaves.0 |= table.name_index().leaves(partition, bounds)?.0;
    }
    Some(leaves)
}

impl ReadTree for Tree {
    type Bytes = Slice;
    type Error = LsmError;

    fn revision(&self) -> TreeRevision {
        TreeRevision { generation: self.generation.number, writes: self.generation.writes.load(Acquire) }
    }

    fn value(&self, key: &[u8]) -> Result<Option<Slice>, LsmError> {
        self.read_value(key, false).map_err(|cause| self.read_error(cause))
    }

    fn range(&self, range: Range<Vec<u8>>) -> impl DoubleEndedIterator<Item = Result<KvPair, LsmError>> {
        let mut count = 0_usize;
        self.data.range(range).map(move |entry| {
            count += 1;
            if count.is_multiple_of(YIELD_ENTRIES) {
                std::thread::yield_now();
            }
            self.read_entry(entry)
        })
    }

    fn invalid_entry(&self, cause: KeyspaceError) -> LsmError {
        self.entry_error(cause)
    }

    fn on_skipped(&self, key: &Key, cause: DecodeError) {
        tracing::error!(error = %self.undecodable(key, cause), "skipping a key");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use sloop_replication::peer::List;
    use sloop_store::fixtures::{flush_at, key, ring, with_value};
    use sloop_store::{PartitionKey, TreeMap};
    use sloop_wire::message::KeyRange;
    use sloop_wire::types::WallTime;

    use super::*;
    use crate::Lsm;
    use crate::tests::{new_lsm, only_tree};

    fn write(lsm: &Lsm, names: &BTreeSet<Key>, is_present: bool) {
        let versions = is_present.then(|| with_value(b"x"));
        lsm.write_flush(&flush_at(names.iter().map(|it| (PartitionKey::of(ring(), it), versions.clone())))).unwrap();
    }

    fn names(prefix: &str, numbers: Range<usize>) -> BTreeSet<Key> {
        numbers.map(|n| key(&format!("{prefix}{n}"))).collect()
    }

    /// Lists all partitions in pages of three keys.
    fn list(lsm: &Lsm, prefix: &'static str, range: &KeyRange) -> BTreeSet<Key> {
        let mut readahead = Readahead::new(usize::MAX);
        let mut keys = BTreeSet::new();
        for partition in (0..8).map(Partition) {
            let mut after = None;
            loop {
                let list = List { partition, prefix: prefix.into(), range: range.clone(), after, limit: 3 };
                let scan = list.scan(ring(), WallTime(0));
                let page = only_tree(lsm).scan(ring(), scan, Vec::new(), &mut readahead).unwrap();
                keys.extend(page.entries.into_iter().map(|(key, _)| key));
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        keys
    }

    /// Returns the number of leaves in which a listing of `few:` seeks.
    fn seeks(lsm: &Lsm) -> usize {
        let tables = only_tree(lsm).generation.filters.get().unwrap();
        let bounds = Bounds { start: b"few:".to_vec(), end: prefix_end(b"few:") };
        let leaves = (0..8).map(|it| indexed_leaves(&tables, Partition(it), &bounds).unwrap_or(LeafSet::ALL));
        leaves.flat_map(LeafSet::iter).count()
    }

    #[test]
    fn listing_skips_leaves_and_follows_flushes_and_merges() {
        let (_dir, lsm) = new_lsm();
        let all = KeyRange::default();
        write(&lsm, &(&names("few:", 0..10) | &names("other:", 0..2_000)), true);
        assert_eq!(seeks(&lsm), 8 * LEAVES_PER_TREE);
        assert_eq!(list(&lsm, "few:", &all), names("few:", 0..10));
        assert!(seeks(&lsm) <= 16, "{}", seeks(&lsm));

        write(&lsm, &(&names("few:", 10..40) | &names("early:", 0..500)), true);
        write(&lsm, &names("few:", 0..5), false);
        for is_merged in [false, true] {
            if is_merged {
                let tree = only_tree(&lsm);
                tree.start_compaction(tree.levels().level_0_merge(&[]).unwrap()).unwrap().unwrap().run().unwrap();
            }
            assert_eq!(list(&lsm, "absent", &all), BTreeSet::new());
            assert!(seeks(&lsm) <= 64, "{}", seeks(&lsm));
            assert_eq!(list(&lsm, "few:", &all), names("few:", 5..40));
            assert_eq!(list(&lsm, "other:", &all), names("other:", 0..2_000));
            let reverse = KeyRange::new("few:20".into(), "few:3".into(), true);
            assert_eq!(list(&lsm, "", &reverse), names("few:", 20..30));
        }
        only_tree(&lsm).generation.filters.get().unwrap().trim_name_indexes(0);
        assert_eq!(seeks(&lsm), 8 * LEAVES_PER_TREE);
    }

    #[test]
    fn listing_needs_no_memory_for_indexes() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(dir.path(), TreeMap::SINGLE, 1024 * 1024, 0).unwrap();
        write(&lsm, &(&names("few:", 0..10) | &names("other:", 0..200)), true);
        assert_eq!(list(&lsm, "few:", &KeyRange::default()), names("few:", 0..10));
        assert_eq!(seeks(&lsm), 8 * LEAVES_PER_TREE);
    }
}
