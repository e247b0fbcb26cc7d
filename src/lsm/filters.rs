//! Proves that a key is absent without blocking, so that the first write of a key needs no reader thread.
//!
//! fjall has no read that stops at its block cache, and its list of tables is locked during fsyncs. Each keyspace
//! therefore has a second list, which point reads use too. It pins as many Bloom filters as its budget allows, and
//! looks for the blocks of the others in that cache. ScyllaDB also keeps its filters in memory up to a limit
//! (scylladb#17771).
//!
//! Invariant: when an ingestion returns, the list covers its tables. A merge adds no keys, so a list from before it is
//! still correct.

use std::sync::{Arc, Mutex, PoisonError, RwLock};

use sloop_store::{PartitionKey, TreeId, TreeMap};

use super::internals::TableFilters;
use super::{Lsm, Tree};

/// The filters of one keyspace.
#[derive(Default)]
pub(super) struct KeyspaceFilters {
    /// `None` until the first update. No I/O holds this lock, so a worker rarely finds it taken.
    current: RwLock<Option<Arc<TableFilters>>>,
    /// Held during an update, so that an older list cannot replace a newer one.
    update: Mutex<()>,
}

impl KeyspaceFilters {
    /// Returns the current list.
    pub(super) fn get(&self) -> Option<Arc<TableFilters>> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// A handle to the Bloom filters of a store. It is cheap to clone, and does not keep the store locked.
#[derive(Clone)]
pub struct BloomFilters {
    map: TreeMap,
    /// The memory for the pinned filters of each tree, in bytes. Name indexes may use what they leave.
    pub(super) tree_budget: u64,
    /// The filters of each tree's current keyspace, indexed by [`TreeId`].
    trees: Arc<[RwLock<Arc<KeyspaceFilters>>]>,
}

impl BloomFilters {
    pub(super) fn new(map: TreeMap, budget: u64) -> BloomFilters {
        let tree_budget = budget / u64::from(map.count);
        BloomFilters { map, tree_budget, trees: map.ids().map(|_| RwLock::default()).collect() }
    }

    /// Returns whether the filters in memory prove that the store lacks a key. It never waits for the disk. If
    /// a filter is not in memory, it returns false, and reading the key then loads the filter.
    pub fn excludes(&self, key: &PartitionKey) -> bool {
        let Ok(keyspace) = self.trees[self.map.tree_of(key.partition).index()].try_read() else { return false };
        let Ok(tables) = keyspace.current.try_read() else { return false };
        tables.as_ref().is_some_and(|tables| tables.excludes(&key.data_key()))
    }

    /// Switches to the filters of a tree's new keyspace. Writes to the tree must be blocked.
    pub(super) fn set(&self, id: TreeId, filters: &Arc<KeyspaceFilters>) {
        *self.trees[id.index()].write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(filters);
    }
}

impl Lsm {
    /// Returns the Bloom filters of all trees.
    pub fn filters(&self) -> &BloomFilters {
        &self.filters
    }
}

impl Tree {
    /// Returns the size of the tree's filters, and that of the pinned ones, in bytes.
    pub(super) fn filter_bytes(&self) -> (u64, u64) {
        self.generation.filters.get().map(|filters| filters.bytes()).unwrap_or_default()
    }

    /// Updates the filters of this handle's keyspace after its tables have changed.
    pub(super) fn update_filters(&self) {
        let filters = &self.generation.filters;
        let _update = filters.update.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = filters.get();
        let next = TableFilters::read(&self.data, previous.as_deref(), self.lsm.filters.tree_budget);
        next.trim_name_indexes(self.lsm.filters.tree_budget);
        *filters.current.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(next));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Range;

    use sloop_store::fixtures::{flush_at, ring, with_value};

    use super::*;
    use crate::tests::{new_lsm, nth_key, only_tree, open, random_bytes};

    /// Keys that no test writes.
    const ABSENT: Range<usize> = 90_000..91_000;

    fn put(lsm: &Lsm, keys: impl Iterator<Item = usize>) {
        let versions = with_value(b"x");
        lsm.write_flush(&flush_at(keys.map(|n| (nth_key(n), Some(versions.clone()))))).unwrap();
    }

    fn remove(lsm: &Lsm, keys: impl Iterator<Item = usize>) {
        lsm.write_flush(&flush_at(keys.map(|n| (nth_key(n), None)))).unwrap();
    }

    fn merge_level_0(lsm: &Lsm) {
        let tree = only_tree(lsm);
        let merge = tree.levels().level_0_merge(&[]).unwrap();
        tree.start_compaction(merge).unwrap().unwrap().run().unwrap();
    }

    /// Looks up the absent keys as a worker does, and returns how many of them needed a read.
    fn reads_of_absent_keys(lsm: &Lsm) -> usize {
        let mut reads = 0;
        for key in ABSENT.map(nth_key) {
            if !lsm.filters().excludes(&key) {
                assert_eq!(lsm.get(&key).unwrap(), None);
                reads += 1;
            }
        }
        reads
    }

    #[test]
    fn few_absent_keys_need_a_read_after_a_restart() {
        let (dir, lsm) = new_lsm();
        assert_eq!(reads_of_absent_keys(&lsm), 0);
        put(&lsm, 0..8_000);
        merge_level_0(&lsm);
        for start in (8_000..8_800).step_by(100) {
            put(&lsm, start..start + 100);
        }
        lsm.close().unwrap();

        let lsm = open(&dir).unwrap();
        let reads = reads_of_absent_keys(&lsm);
        assert!((1..30).contains(&reads), "{reads} reads");
        assert!((0..8_800).all(|n| !lsm.filters().excludes(&nth_key(n))));
    }

    #[test]
    fn filters_that_are_not_cached_prove_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(dir.path(), TreeMap::SINGLE, 0, 0).unwrap();
        put(&lsm, 0..1_000);
        assert!(reads_of_absent_keys(&lsm) > ABSENT.len() * 9 / 10);
        assert!((0..1_000).all(|n| !lsm.filters().excludes(&nth_key(n))));
    }

    #[test]
    fn reads_pin_the_filters_of_merged_tables_within_the_budget() {
        for budget in [0, 1 << 20] {
            let dir = tempfile::tempdir().unwrap();
            let lsm = Lsm::open(dir.path(), TreeMap::SINGLE, 512 * 1024, budget).unwrap();
            put(&lsm, 0..8_000);
            merge_level_0(&lsm);
            reads_of_absent_keys(&lsm);
            let stats = lsm.stats();
            assert_eq!(stats.pinned_filter_bytes, stats.filter_bytes.min(budget));
            assert!(stats.filter_bytes > 5_000);
        }
    }

    #[test]
    fn one_read_pins_the_whole_filter_of_a_table() {
        let (_dir, lsm) = new_lsm();
        put(&lsm, 0..8_000);
        assert_eq!(lsm.stats().pinned_filter_bytes, 0);
        assert!(lsm.get(&nth_key(0)).unwrap().is_some());
        let stats = lsm.stats();
        assert_eq!(stats.pinned_filter_bytes, stats.filter_bytes);
        assert!(stats.filter_bytes > 3 * 4_096, "the filter has several blocks");
    }

    #[test]
    fn corrupt_filter_causes_no_false_negatives() {
        let (dir, lsm) = new_lsm();
        put(&lsm, 0..8_000);
        let path = only_tree(&lsm).files().remove(0).path;
        lsm.close().unwrap();
        let mut table = std::fs::read(&path).unwrap();
        // A full filter block starts with fjall's magic number, the filter type, the hash type and the size in bits.
        let header = [b"LSM\x03\0\0", &(8 * 4_096_u64).to_le_bytes()[..]].concat();
        let start = table.windows(header.len()).position(|bytes| bytes == header).unwrap();
        table[start + 100..][..1_000].fill(0);
        std::fs::write(&path, table).unwrap();

        let lsm = open(&dir).unwrap();
        let mut errors = 0;
        for key in (0..8_000).map(nth_key) {
            assert!(!lsm.filters().excludes(&key));
            match lsm.get(&key) {
                Ok(versions) => assert!(versions.is_some()),
                Err(error) => errors += usize::from(error.is_corruption()),
            }
        }
        assert!((1..4_000).contains(&errors), "{errors} errors");
        assert_eq!(lsm.stats().pinned_filter_bytes, 0);
    }

    #[test]
    fn stored_keys_are_never_excluded() {
        for budget in [0, 1_000, u64::MAX] {
            check_stored_keys(budget);
        }
    }

    fn check_stored_keys(budget: u64) {
        let dir = tempfile::tempdir().unwrap();
        let open = || Lsm::open(dir.path(), TreeMap::SINGLE, 1024 * 1024, budget).unwrap();
        let mut lsm = open();
        let mut stored = BTreeSet::new();
        for (step, random) in random_bytes(0, 24).into_iter().enumerate() {
            let start = usize::from(random) * 4;
            let keys = start..start + 200;
            match step % 8 {
                1 | 5 => {
                    remove(&lsm, keys.clone());
                    stored.retain(|n| !keys.contains(n));
                }
                3 => merge_level_0(&lsm),
                6 if step == 14 => {
                    let mut rebuild = only_tree(&lsm).start_rebuild(ring()).unwrap();
                    while rebuild.copy_chunk().unwrap() {}
                    put(&lsm, keys.clone());
                    stored.extend(keys);
                    rebuild.finish().unwrap();
                    put(&lsm, 2_000..2_100);
                    stored.extend(2_000..2_100);
                }
                6 => {
                    lsm.close().unwrap();
                    lsm = open();
                }
                _ => {
                    put(&lsm, keys.clone());
                    stored.extend(keys);
                }
            }
            // This also caches the filters, without which no key would be excluded.
            let reads = reads_of_absent_keys(&lsm);
            assert!(reads < 50, "step {step}: {reads} reads");
            assert!(lsm.stats().pinned_filter_bytes <= budget, "step {step}");
            let found = (0..2_100).filter(|n| lsm.get(&nth_key(*n)).unwrap().is_some());
            assert_eq!(BTreeSet::from_iter(found), stored, "step {step}");
            assert_eq!(stored.iter().find(|n| lsm.filters().excludes(&nth_key(**n))), None, "step {step}");
        }
    }
}
