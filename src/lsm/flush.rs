//! Writes flushes. They are ingested directly as tables, bypassing fjall's journal and memtables.

use std::sync::PoisonError;
use std::sync::atomic::Ordering::{Relaxed, Release};

use sloop_store::{Flush, FlushPart};

use super::writeback::Writeback;
use super::{Lsm, LsmError, Tree, YIELD_ENTRIES};

/// Number of level 0 tables at which flushes fail. fjall stores the table count in one byte, so it cannot open a tree
/// with 256 tables in level 0.
const L0_FAIL_TRIGGER: usize = 250;

/// Callback that writes one entry, given its key and value. A value of `None` deletes the entry.
pub(super) type Put<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<(), LsmError>;

impl Lsm {
    /// Writes a flush and fsyncs it, one tree after another. A retry skips the trees that already have it.
    ///
    /// # Errors
    /// Fails on an I/O error, if the disk is full, or if level 0 of a tree has too many tables. Each tree then has
    /// either its whole part of the flush or nothing of it.
    pub fn write_flush(&self, flush: &Flush) -> Result<(), LsmError> {
        let parts = flush.parts(self.map, &self.flushed_positions());
        let bytes = flush.bytes_in(&parts);
        let _flushing = self.space.start_flush();
        // On disk, a flush usually takes at most two thirds of its in-memory size, depending on how well it compresses.
        // It is therefore attempted once even if it may not fit, but is not retried until there is enough space.
        let failed_bytes = self.failed_flush_bytes.load(Relaxed);
        let space = self.ensure_space(bytes).or_else(|_| self.ensure_space(bytes / 3 * 2));
        if failed_bytes > 0 {
            space?;
        }
        let written = parts.iter().try_for_each(|part| self.write_part(flush, part));
        match &written {
            Err(error) if error.is_disk_full() => self.failed_flush_bytes.store(flush.bytes(), Relaxed),
            // The success of a smaller flush does not show that the failed one would fit.
            _ if failed_bytes <= flush.bytes() => self.failed_flush_bytes.store(0, Relaxed),
            _ => {}
        }
        self.measure_space();
        written
    }

    fn write_part(&self, flush: &Flush, part: &FlushPart) -> Result<(), LsmError> {
        let tree = self.tree(part.tree);
        let mut entries = 0;
        let mut bytes = 0;
        tree.write_entries(|put| {
            flush.encode(part, |key, value| {
                entries = (entries + 1) % YIELD_ENTRIES;
                if entries == 0 {
                    std::thread::yield_now();
                }
                bytes += key.len() + value.map_or(0, <[u8]>::len);
                put(key, value)
            })
        })?;
        self.activity.flushed_bytes.fetch_add(bytes as u64, Relaxed);
        self.positions().merge(&part.positions);
        Ok(())
    }
}

impl Tree {
    /// Writes all entries that `encode` emits to the tree's current keyspace, or none if it returns an error. A rebuild
    /// in progress gets them too.
    pub(super) fn write_entries(&self, encode: impl FnOnce(Put) -> Result<(), LsmError>) -> Result<(), LsmError> {
        let mirror = self.lsm.slots[self.id.index()].mirror.read().unwrap_or_else(PoisonError::into_inner);
        let tree = self.lsm.tree(self.id);
        match &*mirror {
            Some(mirror) => mirror.write(&tree, encode),
            None => tree.ingest(encode),
        }
    }

    /// Writes entries to the keyspace of this handle only.
    pub(super) fn ingest(&self, encode: impl FnOnce(Put) -> Result<(), LsmError>) -> Result<(), LsmError> {
        if self.level_0_tables() >= L0_FAIL_TRIGGER {
            return Err(LsmError::CompactionStalled { path: self.lsm.path.to_path_buf() });
        }
        let failed = |cause: lsm_tree::Error| self.error("cannot write to", cause.into());
        let mut writeback = Writeback::new(self);
        let written = self.start_ingestion().map_err(failed).and_then(|mut ingestion| {
            encode(&mut |key, value| {
                match value {
                    Some(value) => ingestion.write(key, value).map_err(failed)?,
                    None => ingestion.write_tombstone(key).map_err(failed)?,
                }
                writeback.on_entry(key.len() + value.map_or(0, <[u8]>::len));
                Ok(())
            })?;
            ingestion.finish().map_err(failed)
        });
        self.update_filters();
        self.generation.writes.fetch_add(1, Release);
        written.inspect_err(|error| self.lsm.space.record_failure(error))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::ops::Range;

    use sloop_replication::causality::VersionSet;
    use sloop_replication::ids::{LogId, Lsn};
    use sloop_store::fixtures::{self, key, log_id, with_value};
    use sloop_store::{PartitionKey, TreeId, TreeMap};
    use sloop_wire::ring::Ring;
    use sloop_wire::types::{CoreId, WallTime};
    use tempfile::TempDir;

    use super::*;

    const MAP: TreeMap = TreeMap { count: 4, salt: 7 };

    fn open(dir: &TempDir) -> Result<Lsm, LsmError> {
        Lsm::open(dir.path(), MAP, 1024 * 1024, u64::MAX)
    }

    fn stored_key(n: u64) -> PartitionKey {
        PartitionKey::of(Ring::new(64), &key(&format!("key {n}")))
    }

    /// Builds a flush that sets `keys` to `lsn`, and covers `log` up to there.
    fn flush(keys: Range<u64>, log: LogId, lsn: u64) -> Flush {
        let entries = keys.map(|n| (stored_key(n), VersionSet::clone(&with_value(&lsn.to_le_bytes()))));
        let mut flush = fixtures::flush(Ring::new(64), entries);
        flush.set_position(log, Lsn(lsn));
        flush
    }

    fn files_per_tree(lsm: &Lsm) -> Vec<usize> {
        lsm.trees().map(|tree| tree.files().len()).collect()
    }

    #[test]
    fn flush_writes_only_the_trees_it_changes() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = open(&dir).unwrap();
        lsm.write_flush(&flush(0..1, log_id(1), 5)).unwrap();
        let tree = MAP.tree_of(stored_key(0).partition);
        assert_eq!(files_per_tree(&lsm), MAP.ids().map(|id| usize::from(id == tree)).collect::<Vec<_>>());
        lsm.close().unwrap();
        assert_eq!(open(&dir).unwrap().flushed_positions().position(log_id(1)), Lsn(5));
    }

    #[test]
    fn retry_skips_trees_that_have_the_flush() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = open(&dir).unwrap();
        let (tables, hidden) = (lsm.tree(TreeId(2)).file_dirs()[0].clone(), dir.path().join("hidden"));
        let flush = flush(0..100, log_id(1), 5);
        fs::rename(&tables, &hidden).unwrap();
        lsm.write_flush(&flush).unwrap_err();
        fs::rename(&hidden, &tables).unwrap();
        let positions = lsm.flushed_positions();
        assert_eq!((files_per_tree(&lsm), positions.position(log_id(1))), (vec![1, 1, 0, 0], Lsn(0)));
        assert_eq!(positions.trees_ahead(log_id(1)), [(TreeId(0), Lsn(5)), (TreeId(1), Lsn(5))].into());

        lsm.write_flush(&flush).unwrap();
        let positions = lsm.flushed_positions();
        assert_eq!((files_per_tree(&lsm), positions.position(log_id(1))), (vec![1; 4], Lsn(5)));
        assert!((0..100).all(|n| lsm.get(&stored_key(n)).unwrap().is_some()));
        lsm.close().unwrap();
        assert_eq!(open(&dir).unwrap().flushed_positions(), positions);
    }

    #[test]
    fn last_saved_clock_applies_even_if_earlier() {
        let dir = tempfile::tempdir().unwrap();
        let trees = [TreeId(1), TreeId(3), TreeId(2)];
        for (tree, time) in trees.into_iter().zip([900, 800, 100]) {
            let n = (0..100).find(|n| MAP.tree_of(stored_key(*n).partition) == tree).unwrap();
            let mut flush = flush(n..n + 1, log_id(1), 1);
            flush.set_clock(WallTime(time));
            open(&dir).unwrap().write_flush(&flush).unwrap();
        }
        assert_eq!(open(&dir).unwrap().flushed_positions().clock(), Some(WallTime(100)));
    }

    #[test]
    fn concurrent_flushes_to_shared_trees_are_ordered() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = open(&dir).unwrap();
        let log = |core| LogId { start: 1, core: CoreId(core) };
        let keys = |core: u16| u64::from(core) * 20..u64::from(core + 1) * 20;
        let has = |lsm: &Lsm, core, lsn: u64| {
            keys(core).all(|n| lsm.get(&stored_key(n)).unwrap().as_ref() == Some(&*with_value(&lsn.to_le_bytes())))
        };
        std::thread::scope(|scope| {
            for core in 0..3 {
                let lsm = &lsm;
                scope.spawn(move || {
                    for lsn in 1..=5 {
                        lsm.write_flush(&flush(keys(core), log(core), lsn)).unwrap();
                        assert!(has(lsm, core, lsn));
                        let visible = lsm.snapshot().map(Result::unwrap);
                        let own = visible.filter(|(key, _)| keys(core).any(|n| stored_key(n) == *key));
                        assert_eq!(own.filter(|(_, found)| *found == *with_value(&lsn.to_le_bytes())).count(), 20);
                    }
                });
            }
        });
        lsm.close().unwrap();
        let lsm = open(&dir).unwrap();
        lsm.write_flush(&flush(keys(0), log(0), 6)).unwrap();
        assert!(has(&lsm, 0, 6) && has(&lsm, 1, 5) && has(&lsm, 2, 5));
        assert_eq!([0, 1, 2].map(|core| lsm.flushed_positions().position(log(core)).0), [6, 5, 5]);
    }

    #[test]
    fn missing_tree_is_reported_as_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let tables = open(&dir).unwrap().tree(TreeId(2)).file_dirs()[0].clone();
        fs::remove_dir_all(tables.parent().unwrap()).unwrap();
        assert_eq!(open(&dir).unwrap().incomplete_trees(), [TreeId(2)]);
    }
}
