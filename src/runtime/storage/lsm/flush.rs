//! Writes flushes. They are ingested directly as tables, bypassing fjall's journal and memtables.

use std::sync::atomic::Ordering::Relaxed;

use sloop_store::{Flush, TreeId};

use super::{Lsm, LsmError, Tree, YIELD_ENTRIES};

/// Number of level 0 tables at which flushes fail. fjall stores the table count in one byte, so it cannot open a tree
/// with 256 tables in level 0.
const L0_FAIL_TRIGGER: usize = 250;

/// Callback that writes one entry, given its key and value. A value of `None` deletes the entry.
pub(super) type Put<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<(), LsmError>;

impl Lsm {
    /// Writes a flush atomically and fsyncs it.
    ///
    /// # Errors
    /// Fails on an I/O error, if the disk is full, or if level 0 has too many tables. Nothing is written in that case.
    pub fn write_flush(&self, flush: &Flush) -> Result<(), LsmError> {
        let tree = self.tree(TreeId(0));
        if tree.level_0_tables() >= L0_FAIL_TRIGGER {
            return Err(LsmError::CompactionStalled { path: self.path.to_path_buf() });
        }
        let _flushing = self.space.start_flush();
        // On disk, a flush usually takes at most two thirds of its in-memory size, depending on how well it compresses.
        // It is therefore attempted once even if it may not fit, but is not retried until there is enough space.
        let failed_bytes = self.failed_flush_bytes.load(Relaxed);
        let space = self.ensure_space(flush.bytes()).or_else(|_| self.ensure_space(flush.bytes() / 3 * 2));
        if failed_bytes > 0 {
            space?;
        }
        let mut entries = 0;
        let written = tree.write_entries(|put| {
            flush.encode(|key, value| {
                entries = (entries + 1) % YIELD_ENTRIES;
                if entries == 0 {
                    std::thread::yield_now();
                }
                put(key, value)
            })
        });
        match &written {
            Err(error) if error.is_disk_full() => self.failed_flush_bytes.store(flush.bytes(), Relaxed),
            // The success of a smaller flush does not show that the failed one would fit.
            _ if failed_bytes <= flush.bytes() => self.failed_flush_bytes.store(0, Relaxed),
            _ => {}
        }
        self.measure_space();
        written
    }
}

impl Tree {
    /// Ingests all entries that `encode` emits, or none if it returns an error.
    pub(super) fn write_entries(&self, encode: impl FnOnce(Put) -> Result<(), LsmError>) -> Result<(), LsmError> {
        let failed = |cause| self.error("cannot write to", cause);
        let written = self.data.start_ingestion().map_err(failed).and_then(|mut ingestion| {
            encode(&mut |key, value| match value {
                Some(value) => ingestion.write(key, value).map_err(failed),
                None => ingestion.write_tombstone(key).map_err(failed),
            })?;
            ingestion.finish().map_err(failed)
        });
        written.inspect_err(|error| self.lsm.space.record_failure(error))
    }
}
