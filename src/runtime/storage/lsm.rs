//! The node's LSM tree, built on fjall: sorted flushes, point reads and range scans.
//!
//! Every function here blocks, so only I/O threads call them, plus the main thread during startup and shutdown. A flush
//! is ingested directly as tables, bypassing fjall's journal and memtables. It is atomic, and fsynced before it returns
//! (docs/internals/storage.md).

mod compaction;
mod error;
mod internals;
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
use fjall::{
    Database, Guard, Keyspace, KeyspaceCreateOptions, KvPair, KvSeparationOptions, PersistMode, Readable, UserKey,
};
use rustix::process::{Resource, getrlimit};
use sloop_protocol::causality::VersionSet;
use sloop_protocol::codec::versions;
use sloop_protocol::gc_queue::QueuePage;
use sloop_protocol::io::{Hint, Scan, ScanPage};
use sloop_protocol::merkle::{LeafIndex, MerkleTree, MerkleTrees};
use sloop_protocol::scan::Scanner;
use sloop_store::dedup::LoadedDedupEntries;
use sloop_store::keyspace::{FlushedPositions, KeyspaceError, PartitionKey};
use sloop_store::memtable::flush::{Flush, UnflushedKey};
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

/// Threshold for key-value separation: larger values go to blob files, so that compaction does not copy them.
const MIN_BLOB_BYTES: u32 = 32 * 1024;

/// Minimum number of blob files that should fit on the disk, since garbage collection rewrites whole files.
const MIN_BLOB_FILES: u64 = 128;

/// Bounds on the size of a blob file.
const MIN_BLOB_FILE_BYTES: u64 = 1024 * 1024;
const MAX_BLOB_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// Number of level 0 tables that triggers a compaction into level 1. A flush writes one table per 64 MiB.
///
/// With 12 tables, compaction costs 260 ns of CPU per key, against 610 ns with fjall's default of 4. In exchange, the
/// tree needs 350 MB more disk space and a cold read a sixth more CPU. (Measured with flushes of 250,000 out of
/// 1,000,000 keys, at 100 bytes each.)
const L0_COMPACTION_TRIGGER: u8 = 12;

/// Number of level 0 tables at which flushes fail. fjall stores the table count in one byte, so it cannot open a tree
/// with 256 tables in level 0.
const L0_FAIL_TRIGGER: usize = 250;

/// Number of entries after which a flush or scan yields to other work on the I/O thread.
const YIELD_ENTRIES: usize = 512;

/// Number of value bytes after which a scan yields.
const YIELD_BYTES: usize = 4 * 1024 * 1024;

/// Maximum number of keys read per scan page. This takes tens of milliseconds, during which a flush may have to wait.
const MAX_SCAN_KEYS: usize = 32_768;

/// Maximum number of value bytes read per scan page.
const MAX_SCAN_BYTES: usize = 16 * YIELD_BYTES;

/// Upper bound on fjall's cache of open table files. A larger cache does not help.
const MAX_OPEN_TABLES: u64 = 900;

/// Returns the size of fjall's open file cache: at most a quarter of the file descriptor limit.
fn max_open_tables() -> usize {
    // fjall needs at least ten.
    (max_open_files() / 4).clamp(10, MAX_OPEN_TABLES) as usize
}

/// Returns the process's file descriptor limit (`RLIMIT_NOFILE`).
pub fn max_open_files() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The size of the LSM tree, according to its table metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct TreeSize {
    /// Number of entries in all tables, which is an upper bound on the number of keys. It includes hints, dedup blocks,
    /// deletions, and overwritten entries that have not been compacted yet.
    pub approximate_keys: u64,
    /// Total size of the tables and blob files, in bytes.
    pub bytes_on_disk: u64,
}

/// A handle to the node's LSM tree. Clones share the same tree.
#[derive(Clone)]
pub struct Lsm {
    path: PathBuf,
    database: Database,
    data: Keyspace,
    failures: Arc<Failures>,
    space: Arc<DiskSpace>,
}

/// Tracks whether the most recent compaction and flush have failed.
#[derive(Debug, Default)]
struct Failures {
    /// Whether compaction is failing or unable to run.
    compaction: AtomicBool,
    /// The size in bytes of the last flush that failed because the disk was full, or 0.
    flush_bytes: AtomicU64,
}

impl Lsm {
    /// Opens or creates the tree, with a block cache of `cache_bytes`.
    ///
    /// # Errors
    /// Fails if a file is corrupt or unreadable, or if another process has the tree open.
    pub fn open(path: &Path, cache_bytes: u64) -> Result<Lsm, LsmError> {
        match manifest::find_corrupt_manifest(path) {
            Ok(None) => {}
            Ok(Some(path)) => return Err(LsmError::Corrupt { path }),
            Err((path, cause)) => return Err(LsmError::Io { path, cause }),
        }
        let open = || -> fjall::Result<(Database, Keyspace)> {
            let builder = internals::database_builder(path).cache_size(cache_bytes);
            let database = builder.max_cached_files(Some(max_open_tables())).open()?;
            let blob_options = KvSeparationOptions::default()
                .separation_threshold(MIN_BLOB_BYTES)
                .file_target_size((free_bytes(path) / MIN_BLOB_FILES).clamp(MIN_BLOB_FILE_BYTES, MAX_BLOB_FILE_BYTES))
                .staleness_threshold(1.0 / f32::from(BLOB_GC_STALE_DIVISOR))
                .age_cutoff(1.0 / f32::from(BLOB_GC_DIVISOR));
            let levels = Leveled::default().with_l0_threshold(L0_COMPACTION_TRIGGER);
            let options = || {
                let options = KeyspaceCreateOptions::default().with_kv_separation(Some(blob_options.clone()));
                options.compaction_strategy(Arc::new(levels.clone()))
            };
            let data = database.keyspace("data", options)?;
            Ok((database, data))
        };
        let (database, data) = open().map_err(|cause| error("cannot open", path, cause))?;
        Ok(Lsm { path: path.to_owned(), database, data, failures: Arc::default(), space: Arc::default() })
    }

    /// Enables the disk space reserve, part of which is held in `ballast`.
    #[must_use]
    pub fn with_reserve(self, ballast: Ballast) -> Lsm {
        Lsm { space: Arc::new(DiskSpace::new(ballast)), ..self }
    }

    /// Returns the disk space accounting.
    pub fn space(&self) -> Arc<DiskSpace> {
        Arc::clone(&self.space)
    }

    /// Reads a key's versions.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or with [`LsmError::Undecodable`] if only this entry is invalid.
    pub fn get(&self, key: &PartitionKey) -> Result<Option<VersionSet>, LsmError> {
        match self.data.get(key.data_key()).map_err(|cause| self.read_error(cause))? {
            None => Ok(None),
            Some(value) => self.decode(&key.key, &value).map(Some),
        }
    }

    /// Writes a flush atomically and fsyncs it. Calls `on_yield` every 512 entries, so that the thread can do other
    /// work.
    ///
    /// # Errors
    /// Fails on an I/O error, if the disk is full, or if level 0 has too many tables. Nothing is written in that case.
    pub fn write_flush(&self, flush: &Flush, mut on_yield: impl FnMut()) -> Result<(), LsmError> {
        if self.level_0_tables() >= L0_FAIL_TRIGGER {
            return Err(LsmError::CompactionStalled { path: self.path.clone() });
        }
        let _flushing = self.space.start_flush();
        // On disk, a flush usually takes at most two thirds of its in-memory size, depending on how well it compresses.
        // It is therefore attempted once even if it may not fit, but is not retried until there is enough space.
        let failed_bytes = self.failures.flush_bytes.load(Relaxed);
        let space = self.ensure_space(flush.bytes()).or_else(|_| self.ensure_space(flush.bytes() / 3 * 2));
        if failed_bytes > 0 {
            space?;
        }
        let mut entries = 0;
        let written = self.write_entries(|put| {
            flush.encode(|key, value| {
                entries = (entries + 1) % YIELD_ENTRIES;
                if entries == 0 {
                    on_yield();
                }
                put(key, value)
            })
        });
        match &written {
            Err(error) if error.is_disk_full() => self.failures.flush_bytes.store(flush.bytes(), Relaxed),
            // The success of a smaller flush does not show that the failed one would fit.
            _ if failed_bytes <= flush.bytes() => self.failures.flush_bytes.store(0, Relaxed),
            _ => {}
        }
        self.measure_space();
        written
    }

    /// Ingests all entries that `encode` emits, or none if it returns an error.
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

    /// Reads how far each WAL has been flushed.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn flushed_positions(&self) -> Result<FlushedPositions, LsmError> {
        let mut positions = FlushedPositions::default();
        for entry in self.data.prefix(keyspace::META_PREFIX) {
            let (key, value) = self.read_entry(entry)?;
            positions.decode_entry(&key, &value).map_err(|cause| self.entry_error(cause))?;
        }
        Ok(positions)
    }

    /// Reads the Merkle tree of a partition. Returns `None` if the partition is empty.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn merkle_tree(&self, partition: Partition) -> Result<Option<MerkleTree>, LsmError> {
        let key = keyspace::merkle_key(partition);
        let Some(value) = self.data.get(&key).map_err(|cause| self.read_error(cause))? else {
            return Ok(None);
        };
        keyspace::decode_merkle_tree(&key, &value).map(|(_, tree)| Some(tree)).map_err(|cause| self.entry_error(cause))
    }

    /// Reads the Merkle trees of all partitions.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn merkle_trees(&self) -> Result<MerkleTrees, LsmError> {
        let mut merkle_trees = MerkleTrees::default();
        for (partition, tree) in self.collect_entries(keyspace::MERKLE_PREFIX, keyspace::decode_merkle_tree)? {
            merkle_trees.insert(partition, tree);
        }
        Ok(merkle_trees)
    }

    /// Loads the newest entries of the deduplication tables, up to `capacity` per shard.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn load_dedup_blocks(&self, shards: ShardMap, capacity: u32) -> Result<LoadedDedupEntries, LsmError> {
        let mut ids = Vec::new();
        for entry in self.data.prefix(keyspace::DEDUP_PREFIX) {
            let key = entry.key().map_err(|cause| self.read_error(cause))?;
            ids.push(keyspace::decode_block_id(&key).map_err(|cause| self.entry_error(cause))?);
        }
        LoadedDedupEntries::load(&ids, shards, capacity, |id| {
            let key = keyspace::dedup_block_key(id);
            let value = self.data.get(&key).map_err(|cause| self.read_error(cause))?;
            let block = keyspace::decode_dedup_block(&key, value.as_deref().unwrap_or_default());
            Ok(block.map_err(|cause| self.entry_error(cause))?.operations)
        })
    }

    /// Reads all hints with their keys, ordered by target node, partition and key.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn hints(&self) -> Result<Vec<(PartitionKey, Hint)>, LsmError> {
        self.collect_entries(keyspace::HINT_PREFIX, keyspace::decode_hint)
    }

    /// Returns the size of the tree without reading data.
    pub fn size(&self) -> TreeSize {
        TreeSize { approximate_keys: self.data.approximate_len() as u64, bytes_on_disk: self.data.disk_space() }
    }

    /// Returns one page of a partition scan, merged with `newer`: the unflushed keys from the memtable, sorted by key.
    /// A page reads at most 32,768 keys or 64 MiB of values.
    ///
    /// Calls `should_continue` every 512 keys or 4 MiB, and returns `None` if it returns false.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block.
    pub fn scan(
        &self,
        ring: Ring,
        scan: Scan,
        newer: Vec<UnflushedKey>,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<Option<ScanPage>, LsmError> {
        let mut scanner = Scanner::new(scan.mode);
        let mut newer = newer.into_iter().peekable();
        let after = scan.after.map(|key| PartitionKey { partition: scan.partition, key });
        let range = page_range(scan.partition, &scan.prefix, after.as_ref());
        // Avoid reading blob files for keys outside the requested Merkle leaves.
        let is_wanted = |raw_key: &UserKey| {
            PartitionKey::from_data_key(raw_key).is_ok_and(|key| scan.leaves.contains(LeafIndex::of(ring, &key.key)))
        };
        let mut read_bytes = 0;
        let mut bytes_since_yield = 0;
        for (index, entry) in range.into_iter().flat_map(|range| self.data.range(range)).enumerate() {
            if index % YIELD_ENTRIES == YIELD_ENTRIES - 1 || bytes_since_yield >= YIELD_BYTES {
                bytes_since_yield = 0;
                if !should_continue() {
                    return Ok(None);
                }
            }
            let (raw_key, value) = entry.into_inner_if(is_wanted).map_err(|cause| self.read_error(cause))?;
            let bytes = value.as_ref().map_or(0, |value| value.len());
            read_bytes += bytes;
            bytes_since_yield += bytes;
            let key = PartitionKey::from_data_key(&raw_key).map_err(|cause| self.entry_error(cause))?.key;
            while let Some(before) = newer.next_if(|before| before.key < key) {
                if scanner.push(before.key, before.versions).is_break() {
                    return Ok(Some(scanner.finish()));
                }
            }
            let versions = match (newer.next_if(|newer| newer.key == key), value) {
                (Some(newer), _) => newer.versions,
                (None, Some(value)) => self.decode_or_skip(&key, &value).map(Arc::new),
                (None, None) => None,
            };
            if scanner.push(key.clone(), versions).is_break() {
                return Ok(Some(scanner.finish()));
            }
            if index == MAX_SCAN_KEYS || read_bytes >= MAX_SCAN_BYTES {
                return Ok(Some(scanner.finish_after(key)));
            }
        }
        for unflushed in newer {
            if scanner.push(unflushed.key, unflushed.versions).is_break() {
                break;
            }
        }
        Ok(Some(scanner.finish()))
    }

    /// Completes a read of a garbage collection queue.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn read_queue(&self, read: QueueRead) -> Result<QueuePage, LsmError> {
        let entries = self.data.range(read.stored_keys());
        let stored = entries.map(|entry| self.decode_entry(entry, keyspace::decode_queue_entry));
        read.finish(stored)
    }

    /// Iterates over a snapshot of all keys and their versions, ordered by partition and key.
    pub fn snapshot(&self) -> impl Iterator<Item = Result<(PartitionKey, VersionSet), LsmError>> + use<> {
        let lsm = self.clone();
        let entries = self.database.snapshot().prefix(&self.data, keyspace::DATA_PREFIX);
        entries.filter_map(move |entry| lsm.read_versions(entry).transpose())
    }

    /// Fsyncs everything that fjall has written, and closes the tree.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(self) -> Result<(), LsmError> {
        self.database.persist(PersistMode::SyncAll).map_err(|cause| self.error("cannot close", cause))
    }

    fn collect_entries<T>(&self, prefix: [u8; 1], decode: Decode<T>) -> Result<Vec<T>, LsmError> {
        self.entries(prefix, decode).collect()
    }

    fn entries<T>(&self, prefix: [u8; 1], decode: Decode<T>) -> impl Iterator<Item = Result<T, LsmError>> {
        self.data.prefix(prefix).map(move |entry| self.decode_entry(entry, decode))
    }

    fn read_entry(&self, entry: Guard) -> Result<KvPair, LsmError> {
        entry.into_inner().map_err(|cause| self.read_error(cause))
    }

    fn decode_entry<T>(&self, entry: Guard, decode: Decode<T>) -> Result<T, LsmError> {
        let (key, value) = self.read_entry(entry)?;
        decode(&key, &value).map_err(|cause| self.entry_error(cause))
    }

    /// Reads a user key and its versions. Returns `None` if the versions cannot be decoded.
    fn read_versions(&self, entry: Guard) -> Result<Option<(PartitionKey, VersionSet)>, LsmError> {
        let (key, value) = self.read_entry(entry)?;
        let key = PartitionKey::from_data_key(&key).map_err(|cause| self.entry_error(cause))?;
        Ok(self.decode_or_skip(&key.key, &value).map(|versions| (key, versions)))
    }

    fn decode(&self, key: &Key, value: &[u8]) -> Result<VersionSet, LsmError> {
        versions::decode_versions(value).map_err(|cause| LsmError::Undecodable {
            path: self.path.clone(),
            key: Box::new(key.clone()),
            cause,
        })
    }

    /// Decodes a key's versions during a scan. An undecodable entry is logged and skipped, so that it does not fail the
    /// listings, backups and transfers of its whole partition.
    fn decode_or_skip(&self, key: &Key, value: &[u8]) -> Option<VersionSet> {
        self.decode(key, value).inspect_err(|error| tracing::error!(%error, "skipping a key")).ok()
    }

    fn error(&self, operation: &'static str, cause: fjall::Error) -> LsmError {
        error(operation, &self.path, cause)
    }

    fn read_error(&self, cause: fjall::Error) -> LsmError {
        self.error("cannot read", cause)
    }

    fn entry_error(&self, cause: KeyspaceError) -> LsmError {
        LsmError::Entry { path: self.path.clone(), cause }
    }
}

/// Callback that writes one entry, given its key and value. A value of `None` deletes the entry.
type Put<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<(), LsmError>;

/// Decodes an entry from its key and value.
type Decode<T> = fn(&[u8], &[u8]) -> Result<T, KeyspaceError>;

/// A range of raw LSM keys.
type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Returns the LSM key range for the keys of `partition` that start with `prefix` and sort after `after`, or `None` if
/// that range is empty.
fn page_range(partition: Partition, prefix: &[u8], after: Option<&PartitionKey>) -> Option<KeyRange> {
    let from = keyspace::data_key(partition, prefix);
    let mut end = from.clone();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    *end.last_mut().expect("a data key does not start with 255") += 1;
    let after = after.map(PartitionKey::data_key).filter(|after| from <= *after);
    let start = match after {
        Some(after) if end <= after => return None,
        Some(after) => Bound::Excluded(after),
        None => Bound::Included(from),
    };
    Some((start, Bound::Excluded(end)))
}

#[cfg(test)]
mod tests;
