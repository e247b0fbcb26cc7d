//! The LSM tree of a node (fjall). Flushes write sorted entries to it, and reads find sets by key or in order.
//!
//! All functions here block. Only store threads call them, and the main thread at start and stop. A flush is atomic,
//! and durable when it returns. It bypasses fjall's own journal and memtables (docs/STORAGE.md).

mod compaction;
mod error;
mod manifest;
mod salvage;
mod space;
mod verify;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use fjall::compaction::Leveled;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, PersistMode, Readable};
use rustix::process::{Resource, getrlimit};
use sloop_protocol::causality::VersionSet;
use sloop_protocol::codec::versions;
use sloop_protocol::gc_queue::QueuePage;
use sloop_protocol::io::{Hint, Scan, ScanPage};
use sloop_protocol::merkle::{LeafIndex, MerkleTree, MerkleTrees};
use sloop_protocol::scan::Scanner;
use sloop_store::dedup::LoadedOperations;
use sloop_store::keyspace::{FlushedPositions, KeyspaceError, PartitionKey};
use sloop_store::memtable::flush::{Flush, KeyVersions};
use sloop_store::{QueueRead, keyspace};
use sloop_wire::ring::{Partition, Ring, ShardMap};
use sloop_wire::types::Key;

pub use self::compaction::MAX_MAJOR_COMPACTION_BYTES;
use self::compaction::{BLOB_GC_DIVISOR, BLOB_GC_STALE_DIVISOR};
pub use self::error::LsmError;
use self::error::error;
use self::space::free_bytes;
pub use self::space::{Ballast, DiskSpace};
pub use self::verify::{FileStatus, TreeFile, VerifiedPartition};

/// Sets of at least this many bytes are stored in separate files, so that compaction does not copy them.
const MIN_BLOB_BYTES: u32 = 32 * 1024;

/// Blob files are garbage-collected as a whole, so a disk should hold at least this many.
const MIN_BLOB_FILES: u64 = 128;

/// Bounds on the size of a blob file.
const MIN_BLOB_FILE_BYTES: u64 = 1024 * 1024;
const MAX_BLOB_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// Level 0 is merged into the next level when it has this many tables. A flush makes one table for each 64 MiB.
///
/// With 12 tables, compaction costs 260 ns of CPU for each key; with fjall's default of 4 it costs 610 ns. In return,
/// the tree takes 350 MB more disk, and a cold read takes a sixth more CPU. (Measured with flushes of 250,000 out of
/// 1,000,000 keys of 100 bytes.)
const L0_COMPACTION_TRIGGER: u8 = 12;

/// Flushes fail if level 0 has this many tables. fjall counts the flushes there with one byte, and cannot open a tree
/// with 256.
const L0_FAIL_TRIGGER: usize = 250;

/// Entries that are read or written before the store thread looks for other work.
const YIELD_ENTRIES: usize = 512;

/// The same for the bytes of values that a scan reads.
const YIELD_BYTES: usize = 4 * 1024 * 1024;

/// Keys that one page of a scan may read. That takes a few hundredths of a second, during which a flush may wait.
const MAX_SCAN_KEYS: usize = 32_768;

/// The same for the bytes of their values.
const MAX_SCAN_BYTES: usize = 16 * YIELD_BYTES;

/// Tables that fjall keeps open. More would gain nothing.
const MAX_OPEN_TABLES: u64 = 900;

/// Number of tables that fjall keeps open: at most a quarter of the file descriptors.
fn max_open_tables() -> usize {
    // fjall needs at least ten.
    (max_open_files() / 4).clamp(10, MAX_OPEN_TABLES) as usize
}

/// Number of file descriptors that this process may have.
pub fn max_open_files() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Size of the LSM tree, as its tables report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct TreeSize {
    /// Number of entries in all tables: at least the number of keys. Hints, replaced operations and deletions also
    /// count, and so do old states until compaction removes them.
    pub approximate_keys: u64,
    /// Bytes that the tables and the files of large values take on the disk.
    pub bytes_on_disk: u64,
}

/// The LSM tree of a node. Clones share it.
#[derive(Clone)]
pub struct Lsm {
    path: PathBuf,
    database: Database,
    data: Keyspace,
    failures: Arc<Failures>,
    space: Arc<DiskSpace>,
}

/// Which operations failed at their last try.
#[derive(Debug, Default)]
struct Failures {
    /// A step of compaction. Also set while no step can be taken.
    compaction: AtomicBool,
    /// Bytes of a flush that failed because the disk was full; 0 if none did.
    flush_bytes: AtomicU64,
}

impl Lsm {
    /// Opens the tree, or creates it. `blocks_bytes` is the size of fjall's block cache.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn open(path: &Path, blocks_bytes: u64) -> Result<Lsm, LsmError> {
        match manifest::find_corrupt_manifest(path) {
            Ok(None) => {}
            Ok(Some(path)) => return Err(LsmError::Corrupt { path }),
            Err((path, cause)) => return Err(LsmError::Io { path, cause }),
        }
        let open = || -> fjall::Result<(Database, Keyspace)> {
            // fjall's own worker would compact whether or not the output fits, and exit at its first error.
            let builder = Database::builder(path).cache_size(blocks_bytes).worker_threads_unchecked(0);
            let database = builder.max_cached_files(Some(max_open_tables())).open()?;
            let separated = KvSeparationOptions::default()
                .separation_threshold(MIN_BLOB_BYTES)
                .file_target_size((free_bytes(path) / MIN_BLOB_FILES).clamp(MIN_BLOB_FILE_BYTES, MAX_BLOB_FILE_BYTES))
                .staleness_threshold(1.0 / f32::from(BLOB_GC_STALE_DIVISOR))
                .age_cutoff(1.0 / f32::from(BLOB_GC_DIVISOR));
            let levels = Leveled::default().with_l0_threshold(L0_COMPACTION_TRIGGER);
            let options = || {
                let options = KeyspaceCreateOptions::default().with_kv_separation(Some(separated.clone()));
                options.compaction_strategy(Arc::new(levels.clone()))
            };
            let data = database.keyspace("data", options)?;
            Ok((database, data))
        };
        let (database, data) = open().map_err(|cause| error("cannot open", path, cause))?;
        Ok(Lsm { path: path.to_owned(), database, data, failures: Arc::default(), space: Arc::default() })
    }

    /// Makes the tree keep a reserve of disk space, partly in this ballast file.
    #[must_use]
    pub fn with_reserve(self, ballast: Ballast) -> Lsm {
        Lsm { space: Arc::new(DiskSpace::new(ballast)), ..self }
    }

    /// Returns the accounting of disk space.
    pub fn space(&self) -> Arc<DiskSpace> {
        Arc::clone(&self.space)
    }

    /// Reads the set of a key.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn get(&self, place: &PartitionKey) -> Result<Option<VersionSet>, LsmError> {
        match self.data.get(place.data_key()).map_err(|cause| self.error("cannot read", cause))? {
            None => Ok(None),
            Some(value) => self.decode(&place.key, &value).map(Some),
        }
    }

    /// Writes a flush. When this returns, the tree has all of it durably, or nothing of it. `between` is called every
    /// 512 entries, to do other work.
    ///
    /// # Errors
    /// [`LsmError`]. Nothing was written.
    pub fn write_flush(&self, flush: &Flush, mut between: impl FnMut()) -> Result<(), LsmError> {
        if L0_FAIL_TRIGGER <= self.data.l0_table_count() {
            return Err(LsmError::CompactionStalled { path: self.path.clone() });
        }
        let _flushing = self.space.start_flush();
        // A flush usually takes about two thirds of its memory on the disk, and less if it compresses well. So it is
        // tried even if it may not fit, but not again and again.
        let failed = self.failures.flush_bytes.load(Relaxed);
        let room = self.ensure_space(flush.bytes()).or_else(|_| self.ensure_space(flush.bytes() / 3 * 2));
        if 0 < failed {
            room?;
        }
        let mut slice = 0;
        let written = self.write_entries(|put| {
            flush.encode(|key, value| {
                slice = (slice + 1) % YIELD_ENTRIES;
                if slice == 0 {
                    between();
                }
                put(key, value)
            })
        });
        match &written {
            Err(error) if error.is_disk_full() => self.failures.flush_bytes.store(flush.bytes(), Relaxed),
            // A smaller flush proves nothing.
            _ if failed <= flush.bytes() => self.failures.flush_bytes.store(0, Relaxed),
            _ => {}
        }
        self.measure_space();
        written
    }

    /// Writes all entries that `encode` passes on, unless it returns an error.
    fn write_entries(&self, encode: impl FnOnce(Put) -> Result<(), LsmError>) -> Result<(), LsmError> {
        let failed = |cause| self.error("cannot write to", cause);
        let written = self.data.start_ingestion().map_err(failed).and_then(|mut ingestion| {
            encode(&mut |key, value| match value {
                Some(value) => ingestion.write(key, value).map_err(failed),
                None => ingestion.write_tombstone(key).map_err(failed),
            })?;
            ingestion.finish().map_err(failed)
        });
        written.inspect_err(|error| self.space.record_failure(error))
    }

    /// Reads which records of the logs the tree has.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn flushed_positions(&self) -> Result<FlushedPositions, LsmError> {
        let mut known = FlushedPositions::default();
        for entry in self.data.prefix(keyspace::meta_prefix()) {
            let (key, value) = entry.into_inner().map_err(|cause| self.error("cannot read", cause))?;
            known.decode_entry(&key, &value).map_err(|cause| self.entry_error(cause))?;
        }
        Ok(known)
    }

    /// Reads the Merkle tree of a partition; `None` if the partition has no sets.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn merkle_tree(&self, partition: Partition) -> Result<Option<MerkleTree>, LsmError> {
        let key = keyspace::merkle_key(partition);
        let Some(value) = self.data.get(&key).map_err(|cause| self.error("cannot read", cause))? else {
            return Ok(None);
        };
        keyspace::decode_merkle_tree(&key, &value).map(|(_, tree)| Some(tree)).map_err(|cause| self.entry_error(cause))
    }

    /// Reads the Merkle trees of all partitions.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn merkle_trees(&self) -> Result<MerkleTrees, LsmError> {
        let mut merkle_trees = MerkleTrees::default();
        for (partition, tree) in self.collect_entries(keyspace::merkle_prefix(), keyspace::decode_merkle_tree)? {
            merkle_trees.insert(partition, tree);
        }
        Ok(merkle_trees)
    }

    /// Reads the newest replaced operations, up to `capacity` for each core.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn load_dedup_blocks(&self, cores: ShardMap, capacity: u32) -> Result<LoadedOperations, LsmError> {
        let mut ids = Vec::new();
        for entry in self.data.prefix(keyspace::dedup_prefix()) {
            let key = entry.key().map_err(|cause| self.error("cannot read", cause))?;
            ids.push(keyspace::decode_block_id(&key).map_err(|cause| self.entry_error(cause))?);
        }
        LoadedOperations::load(&ids, cores, capacity, |id| {
            let key = keyspace::dedup_block_key(id);
            let value = self.data.get(&key).map_err(|cause| self.error("cannot read", cause))?;
            let block = keyspace::decode_dedup_block(&key, value.as_deref().unwrap_or_default());
            Ok(block.map_err(|cause| self.entry_error(cause))?.operations)
        })
    }

    /// Reads all hints and the places of their keys: by node, then by place.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn hints(&self) -> Result<Vec<(PartitionKey, Hint)>, LsmError> {
        self.collect_entries(keyspace::hint_prefix(), keyspace::decode_hint)
    }

    /// Whether the tree has a set, even one without a value. Ask [`sloop_store::Engine::holds_data`] of all cores
    /// first, because data moves from memory to the tree.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn holds_data(&self) -> Result<bool, LsmError> {
        let first = self.data.prefix(keyspace::data_prefix()).next();
        let found = first.map(fjall::Guard::key).transpose().map_err(|cause| self.error("cannot read", cause))?;
        Ok(found.is_some())
    }

    /// Returns the size of the tree without reading data.
    pub fn size(&self) -> TreeSize {
        TreeSize { approximate_keys: self.data.approximate_len() as u64, bytes_on_disk: self.data.disk_space() }
    }

    /// Returns one page of the sets of a partition. `newer` has the sets in memory that the tree may lack, by key. A
    /// page reads at most 32,768 keys or 64 MiB of values.
    ///
    /// `go_on` is called every 512 keys or 4 MiB. The result is `None` if it returns false.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn scan(
        &self,
        ring: Ring,
        of: Scan,
        newer: Vec<KeyVersions>,
        mut go_on: impl FnMut() -> bool,
    ) -> Result<Option<ScanPage>, LsmError> {
        let mut scanner = Scanner::new(of.mode);
        let mut newer = newer.into_iter().peekable();
        let after = of.after.map(|key| PartitionKey { partition: of.partition, key });
        let range = page_range(of.partition, &of.prefix, after.as_ref());
        // Large values are in separate files. They are read only for the wanted leaves.
        let is_wanted = |key: &fjall::UserKey| {
            PartitionKey::from_data_key(key).is_ok_and(|place| of.leaves.contains(LeafIndex::of(ring, &place.key)))
        };
        let (mut read_bytes, mut slice_bytes) = (0, 0);
        for (at, entry) in range.into_iter().flat_map(|range| self.data.range(range)).enumerate() {
            if at % YIELD_ENTRIES == YIELD_ENTRIES - 1 || YIELD_BYTES <= slice_bytes {
                slice_bytes = 0;
                if !go_on() {
                    return Ok(None);
                }
            }
            let (key, value) = entry.into_inner_if(is_wanted).map_err(|cause| self.error("cannot read", cause))?;
            let bytes = value.as_ref().map_or(0, |value| value.len());
            (read_bytes, slice_bytes) = (read_bytes + bytes, slice_bytes + bytes);
            let place = PartitionKey::from_data_key(&key).map_err(|cause| self.entry_error(cause))?;
            while let Some(before) = newer.next_if(|before| before.key < place.key) {
                if scanner.push(before.key, before.versions).is_break() {
                    return Ok(Some(scanner.finish()));
                }
            }
            let set = match (newer.next_if(|newer| newer.key == place.key), value) {
                (Some(newer), _) => newer.versions,
                (None, Some(value)) => self.decode_or_skip(&place.key, &value).map(Arc::new),
                (None, None) => None,
            };
            if scanner.push(place.key.clone(), set).is_break() {
                return Ok(Some(scanner.finish()));
            }
            if at == MAX_SCAN_KEYS || MAX_SCAN_BYTES <= read_bytes {
                return Ok(Some(scanner.finish_after(place.key)));
            }
        }
        let _full = newer.try_for_each(|newer| scanner.push(newer.key, newer.versions));
        Ok(Some(scanner.finish()))
    }

    /// Completes a read of a garbage collection queue.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn read_queue(&self, read: QueueRead) -> Result<QueuePage, LsmError> {
        let stored = self.data.range(read.stored_keys()).map(|entry| {
            let (key, value) = entry.into_inner().map_err(|cause| self.error("cannot read", cause))?;
            keyspace::decode_queue_entry(&key, &value).map_err(|cause| self.entry_error(cause))
        });
        read.finish(stored)
    }

    /// Returns all sets as they are now, by place. Later writes do not change the result.
    pub fn snapshot(&self) -> impl Iterator<Item = Result<(PartitionKey, VersionSet), LsmError>> + use<> {
        let lsm = self.clone();
        let snapshot = self.database.snapshot();
        let sets = snapshot.prefix(&self.data, keyspace::data_prefix()).map(move |entry| {
            let (key, value) = entry.into_inner().map_err(|cause| lsm.error("cannot read", cause))?;
            let place = PartitionKey::from_data_key(&key).map_err(|cause| lsm.entry_error(cause))?;
            Ok(lsm.decode_or_skip(&place.key, &value).map(|set| (place, set)))
        });
        sets.filter_map(Result::transpose)
    }

    /// Makes everything in fjall durable before the node ends.
    ///
    /// # Errors
    /// [`LsmError`].
    pub fn close(self) -> Result<(), LsmError> {
        self.database.persist(PersistMode::SyncAll).map_err(|cause| self.error("cannot close", cause))
    }

    fn collect_entries<T>(&self, prefix: [u8; 1], decode: Decode<T>) -> Result<Vec<T>, LsmError> {
        self.entries(prefix, decode).collect()
    }

    fn entries<T>(&self, prefix: [u8; 1], decode: Decode<T>) -> impl Iterator<Item = Result<T, LsmError>> {
        let read = move |entry: fjall::Guard| {
            let (key, value) = entry.into_inner().map_err(|cause| self.error("cannot read", cause))?;
            decode(&key, &value).map_err(|cause| self.entry_error(cause))
        };
        self.data.prefix(prefix).map(read)
    }

    fn decode(&self, key: &Key, value: &[u8]) -> Result<VersionSet, LsmError> {
        versions::decode_versions(value).map_err(|cause| LsmError::Undecodable {
            path: self.path.clone(),
            key: Box::new(key.clone()),
            cause,
        })
    }

    /// Decodes a set during a scan. One undecodable key must not fail the listings, backups and transfers of its whole
    /// partition, so it is logged and skipped.
    fn decode_or_skip(&self, key: &Key, value: &[u8]) -> Option<VersionSet> {
        self.decode(key, value).inspect_err(|error| tracing::error!(%error, "skipping a key")).ok()
    }

    fn error(&self, doing: &'static str, cause: fjall::Error) -> LsmError {
        error(doing, &self.path, cause)
    }

    fn entry_error(&self, cause: KeyspaceError) -> LsmError {
        LsmError::Entry { path: self.path.clone(), cause }
    }
}

/// Writes an entry with this key and value. `None` deletes the entry.
type Put<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<(), LsmError>;

/// Decodes the key and the value of an entry.
type Decode<T> = fn(&[u8], &[u8]) -> Result<T, KeyspaceError>;

/// A range of keys of the tree.
type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Range of the sets of a partition whose keys begin with `prefix` and come after `after`; `None` if it is empty.
fn page_range(partition: Partition, prefix: &[u8], after: Option<&PartitionKey>) -> Option<KeyRange> {
    let from = keyspace::data_key(partition, prefix);
    let mut behind = from.clone();
    while behind.pop_if(|last| *last == u8::MAX).is_some() {}
    *behind.last_mut().expect("the first byte of a set's key is not 255") += 1;
    let after = after.map(PartitionKey::data_key).filter(|after| from <= *after);
    let begin = match after {
        Some(after) if behind <= after => return None,
        Some(after) => Bound::Excluded(after),
        None => Bound::Included(from),
    };
    Some((begin, Bound::Excluded(behind)))
}

#[cfg(test)]
mod tests;
