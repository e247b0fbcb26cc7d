//! Writes new tables to the disk while they are being built.
//!
//! fjall buffers a whole table in the page cache and then fsyncs it. Group commits queue behind that burst, and at the
//! end of a merge, so do reads of the tree, because fjall holds its lock. A helper thread therefore syncs the table as
//! it grows, like RocksDB's `bytes_per_sync`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::thread::Builder;
use std::time::Duration;

use super::Tree;

/// Interval at which the helper looks at the new tables.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Number of unsynced bytes at which a table is synced.
const SYNC_BYTES: u64 = 1024 * 1024;

/// Number of tables that the helper watches. fjall does not tell which one this job is writing, but it is among the
/// newest of the tree.
const WATCHED_TABLES: u64 = 4;

impl Tree {
    /// Runs `write`, and meanwhile syncs the tables that it adds to this tree.
    pub(super) fn with_writeback<T>(&self, write: impl FnOnce() -> T) -> T {
        let first_id = self.next_table_id();
        std::thread::scope(|scope| {
            let (_running, stopped) = flume::bounded::<Infallible>(0);
            let helper = Builder::new().name("writeback".to_owned()).spawn_scoped(scope, move || {
                let mut synced = BTreeMap::new();
                while stopped.recv_timeout(POLL_INTERVAL) == Err(flume::RecvTimeoutError::Timeout) {
                    let next_id = self.next_table_id();
                    for id in first_id.max(next_id.saturating_sub(WATCHED_TABLES))..next_id {
                        self.sync_if_grown(id, synced.entry(id).or_default());
                    }
                }
            });
            if let Err(error) = helper {
                tracing::debug!(%error, "cannot start a thread: tables are synced only once they are complete");
            }
            write()
        })
    }

    fn sync_if_grown(&self, id: u64, synced_bytes: &mut u64) {
        let path = self.table_path(id);
        if let Ok(file) = fs::metadata(&path)
            && file.len() >= *synced_bytes + SYNC_BYTES
        {
            *synced_bytes = file.len();
            // Linux reports a writeback error to every open descriptor, so the writer's own fsync fails too.
            let _ = fs::File::open(&path).and_then(|file| file.sync_data());
        }
    }
}
