//! Writes new tables and blob files to the disk while they are being built.
//!
//! fjall buffers a whole file in the page cache and then fsyncs it, and group commits queue behind that burst. The
//! thread that writes a file therefore syncs it as it grows, like RocksDB with `strict_bytes_per_sync`. It waits for
//! each sync, so it cannot get ahead of a slow disk, as it would if another thread did the syncs.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{Activity, Tree};

/// Number of unsynced bytes at which a file is synced.
pub(super) const SYNC_BYTES: u64 = 1024 * 1024;

/// Number of bytes of entries after which the sizes of the files are checked.
pub(super) const CHECK_BYTES: usize = SYNC_BYTES as usize / 8;

/// A complete table or blob file ends with a trailer of this size, which starts with the magic.
const TRAILER_BYTES: u64 = 38;
const TRAILER_MAGIC: [u8; 4] = *b"SFA!";

/// Syncs the files of one flush, merge or rebuild step. fjall does not tell which files these are, so it watches all
/// new files of the tree until they are complete.
pub(super) struct Writeback {
    /// The directories of tables and blob files, each with the lowest id that has not been seen yet.
    dirs: [(PathBuf, u64); 2],
    /// The incomplete files, each with the number of its bytes that are synced.
    files: Vec<(PathBuf, u64)>,
    /// Whether the writer may have started a file since `dirs` were last listed.
    has_new_files: bool,
    unchecked_bytes: usize,
    activity: Arc<Activity>,
}

impl Writeback {
    /// Starts watching for the files that this thread is about to create in `tree`.
    pub(super) fn new(tree: &Tree) -> Writeback {
        let ([tables, blobs], [table_id, blob_id]) = (tree.file_dirs(), tree.lowest_new_file_ids());
        let activity = Arc::clone(&tree.lsm.activity);
        activity.writers.fetch_add(1, Relaxed);
        let dirs = [(tables, table_id), (blobs, blob_id)];
        Writeback { dirs, files: Vec::new(), has_new_files: true, unchecked_bytes: 0, activity }
    }

    /// Counts an entry of size `bytes`, and syncs the files that have grown by [`SYNC_BYTES`].
    #[inline]
    pub(super) fn on_entry(&mut self, bytes: usize) {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes >= CHECK_BYTES {
            self.unchecked_bytes = 0;
            self.sync_grown_files();
        }
    }

    fn sync_grown_files(&mut self) {
        if self.has_new_files {
            self.find_new_files();
        }
        let watched = self.files.len();
        self.files.retain_mut(|(path, synced_bytes)| {
            let Ok(file) = File::open(path) else { return false };
            let bytes = file.metadata().map_or(0, |metadata| metadata.len());
            if is_complete(&file, bytes) {
                return false;
            }
            if bytes >= *synced_bytes + SYNC_BYTES {
                *synced_bytes = bytes;
                // Linux reports a writeback error to every open descriptor, so the writer's own fsync fails too.
                let _ = file.sync_data();
            }
            true
        });
        self.has_new_files = self.files.len() < watched;
    }

    fn find_new_files(&mut self) {
        for (dir, unseen_id) in &mut self.dirs {
            let first_id = *unseen_id;
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                if let Some(id) = entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok())
                    && id >= first_id
                {
                    *unseen_id = id.saturating_add(1).max(*unseen_id);
                    self.files.push((entry.path(), 0));
                }
            }
        }
    }
}

impl Drop for Writeback {
    fn drop(&mut self) {
        self.activity.writers.fetch_sub(1, Relaxed);
    }
}

fn is_complete(file: &File, bytes: u64) -> bool {
    let mut magic = [0; TRAILER_MAGIC.len()];
    bytes >= TRAILER_BYTES && file.read_exact_at(&mut magic, bytes - TRAILER_BYTES).is_ok() && magic == TRAILER_MAGIC
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{new_lsm, only_tree, random_bytes};

    #[test]
    fn tables_and_blob_files_are_synced_as_they_grow() {
        for value_bytes in [1_000_usize, 100_000] {
            let (_dir, lsm) = new_lsm();
            let tree = only_tree(&lsm);
            let mut writeback = Writeback::new(&tree);
            let mut ingestion = tree.start_ingestion().unwrap();
            // Enough for several blob files.
            for n in 0..40_000_000 / value_bytes {
                ingestion.write(n.to_be_bytes(), random_bytes(n, value_bytes)).unwrap();
                writeback.on_entry(value_bytes);
                if n % 97 == 0 {
                    assert!(unsynced_bytes(&writeback) < SYNC_BYTES * 3 / 2, "after {n} values of {value_bytes} bytes");
                }
            }
            assert_eq!(lsm.activity().background_bytes(), SYNC_BYTES);
            ingestion.finish().unwrap();
            writeback.sync_grown_files();
            assert_eq!(writeback.files, []);
            drop(writeback);
            assert_eq!(lsm.activity().background_bytes(), 0);
        }
    }

    fn unsynced_bytes(writeback: &Writeback) -> u64 {
        let paths =
            writeback.dirs.iter().flat_map(|(dir, _)| fs::read_dir(dir).unwrap()).map(|file| file.unwrap().path());
        let unsynced = paths.map(|path| {
            let bytes = fs::metadata(&path).unwrap().len();
            let synced = writeback.files.iter().find(|(watched, _)| *watched == path).map_or(0, |(_, synced)| *synced);
            if is_complete(&File::open(path).unwrap(), bytes) { 0 } else { bytes - synced }
        });
        unsynced.sum()
    }
}
