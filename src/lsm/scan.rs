//! Scans of a partition, one page at a time.

use std::ops::Range;
use std::sync::atomic::Ordering::Acquire;

use fjall::{KvPair, Slice};
use sloop_replication::io::{Scan, ScanPage};
use sloop_store::UnflushedKey;
use sloop_store::keyspace::KeyspaceError;
use sloop_store::read::{ReadTree, TreeRevision};
use sloop_store::scan::{Readahead, read_page};
use sloop_wire::DecodeError;
use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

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
        read_page(self, ring, &scan, newer, readahead)
    }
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
