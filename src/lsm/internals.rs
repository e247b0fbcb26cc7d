//! Every use of fjall's `#[doc(hidden)]` items, and of the `lsm-tree` crate behind them.
//!
//! The public API can neither run the merges of our choice on our own threads, nor list the levels and files of a tree.
//! The hidden items may change in any release, so `Cargo.toml` pins both crates exactly. Review this file, and the
//! on-disk format in `manifest.rs`, when upgrading them.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{fs, io};

use fjall::{AbstractTree, Database, DatabaseBuilder, Keyspace, KvPair, KvSeparationOptions, Slice};
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::compaction::{MoveDown, PullDown};
use lsm_tree::file::{BLOBS_FOLDER, CURRENT_VERSION_FILE, TABLES_FOLDER};
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::block::Header;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::filter::standard_bloom::{Builder as BloomBuilder, StandardBloomFilterReader};
use lsm_tree::table::{Block, BlockHandle, IndexBlock};
use lsm_tree::{
    AnyIngestion, AnyTree, BlobFile, Cache, CompressionType, Config, KeyRange, SeqNo, SequenceNumberCounter, Table,
    TreeId, ValueType,
};

use super::error::error;
use super::garbage::Footprint;
use super::levels::{EMPTY_LEVEL, Levels, Merge};
use super::name_index::NameIndex;
use super::options::tree_options;
use super::writeback::{CHECK_BYTES, Writeback};
use super::{LsmError, Tree, TreeFile};

/// The directory of the keyspace in which fjall lists the others.
const META_KEYSPACE: &str = "0";

/// fjall ends a data block once its keys and values reach this size.
const BLOCK_BYTES: u64 = 4096;

/// How often, and at which interval, a merge checks whether readers have finished with its input files.
const READER_POLLS: u32 = 20;
const READER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// fjall recomputes its watermark whenever this many snapshots have been closed.
const SNAPSHOTS_PER_WATERMARK: usize = 10_000;

/// Size of the block cache for garbage collection, which reads each data block only a few times.
const GARBAGE_CACHE_BYTES: u64 = 1024 * 1024;

/// The sizes of the files that a merge has replaced and written.
pub(super) struct Merged {
    pub(super) input_bytes: u64,
    pub(super) output_bytes: u64,
}

/// A keyspace's tables, and their Bloom filters, which are pinned or in the block cache.
pub(super) struct TableFilters {
    cache: Arc<Cache>,
    tree: TreeId,
    /// The id of the tree's version that had these tables.
    version: u64,
    runs: Vec<Vec<Arc<TableFilter>>>,
}

pub(super) struct TableFilter {
    table: Table,
    /// A second handle to the table, which uses the block cache for garbage collection.
    garbage_handle: OnceLock<Table>,
    keys: KeyRange,
    bytes: u64,
    /// Whether the filter fits into the budget.
    may_pin: bool,
    /// The contents of all blocks, or `None` if one is unreadable. The first read of the table sets it, so neither
    /// startup nor a merge has to load filters. One allocation avoids rounding each block up to 5 KiB.
    pinned: OnceLock<Option<Box<[u8]>>>,
    /// The blocks of the filter, or none if the table has no index of them or it cannot be read. The index is decoded
    /// once, because every new key searches it.
    partitions: Box<[FilterPartition]>,
    name_index: Mutex<NameIndex>,
}

struct FilterPartition {
    last_key: Box<[u8]>,
    block: BlockHandle,
    /// The position of the block's contents in the pinned filter.
    range: Range<usize>,
}

impl TableFilter {
    fn read(table: &Table, may_pin: bool) -> TableFilter {
        TableFilter {
            table: table.clone(),
            garbage_handle: OnceLock::new(),
            keys: table.metadata.key_range.clone(),
            bytes: table.filter_size().into(),
            may_pin,
            pinned: OnceLock::new(),
            partitions: read_filter_index(table).unwrap_or_default(),
            name_index: Mutex::new(NameIndex::new()),
        }
    }

    pub(super) fn name_index(&self) -> MutexGuard<'_, NameIndex> {
        self.name_index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Loads the filter if it fits into the budget. An unreadable one is not retried: lookups then go through the
    /// block cache, and report the error.
    fn pin(&self) {
        if self.may_pin
            && !self.partitions.is_empty()
            && self.pinned.get().is_none()
            && let Ok(file) = fs::File::open(&*self.table.path)
        {
            self.pinned.get_or_init(|| self.read_blocks(&file).ok());
        }
    }

    fn read_blocks(&self, file: &fs::File) -> lsm_tree::Result<Box<[u8]>> {
        let mut contents = Vec::with_capacity(self.partitions.last().map_or(0, |partition| partition.range.end));
        for partition in &self.partitions {
            contents.extend_from_slice(&Block::from_file(file, partition.block, CompressionType::None)?.data);
        }
        Ok(contents.into())
    }

    fn pinned(&self) -> Option<&[u8]> {
        self.pinned.get()?.as_deref()
    }
}

impl TableFilters {
    /// Lists the current tables, and reads the filter indexes that `previous` lacks. Up to `budget` bytes of filters
    /// may be pinned, newest first: every lookup checks all runs, and the newest are the smallest.
    pub(super) fn read(data: &Keyspace, previous: Option<&TableFilters>, budget: u64) -> TableFilters {
        let previous = previous.into_iter().flat_map(|previous| &previous.runs).flatten();
        let readable = previous.filter(|filter| !filter.partitions.is_empty());
        let known: BTreeMap<_, _> = readable.map(|filter| (filter.table.id(), filter)).collect();
        let mut runs = Vec::new();
        let mut total_bytes = 0;
        let version = data.tree.current_version();
        for run in version.iter_levels().flat_map(|level| level.iter()) {
            let tables = run.iter().map(|table| {
                total_bytes += u64::from(table.filter_size());
                let may_pin = total_bytes <= budget;
                match known.get(&table.id()) {
                    Some(filter) if filter.may_pin == may_pin => Arc::clone(filter),
                    _ => Arc::new(TableFilter::read(table, may_pin)),
                }
            });
            runs.push(tables.collect());
        }
        TableFilters {
            cache: Arc::clone(&data.tree.tree_config().cache),
            tree: data.tree.id(),
            version: version.id(),
            runs,
        }
    }

    /// Returns whether a key is certainly in none of the tables. It checks the same blocks as `Table::get`.
    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        let hash = BloomBuilder::get_hash(key);
        // A key that exists but is not in memory is most likely in the oldest run.
        self.tables_of(key).rev().all(|table| self.may_contain(table, key, hash) == Some(false))
    }

    /// Returns the tables whose range contains a key, newest first.
    fn tables_of(&self, key: &[u8]) -> impl DoubleEndedIterator<Item = &TableFilter> {
        let next = self.runs.iter().filter_map(|run| run.get(run.partition_point(|table| **table.keys.max() < *key)));
        next.map(Arc::as_ref).filter(|table| **table.keys.min() <= *key)
    }

    /// Returns the tables whose range may contain a key with this prefix.
    pub(super) fn tables_with_prefix(&self, prefix: &[u8]) -> impl Iterator<Item = &TableFilter> {
        self.runs.iter().flat_map(move |run| {
            let rest = run[run.partition_point(|table| **table.keys.max() < *prefix)..].iter().map(Arc::as_ref);
            rest.take_while(move |table| **table.keys.min() < *prefix || table.keys.min().starts_with(prefix))
        })
    }

    /// Returns whether a table's filter has the key, or `None` if its block is not in memory.
    fn may_contain(&self, table: &TableFilter, key: &[u8], hash: u64) -> Option<bool> {
        let index = table.partitions.partition_point(|partition| *partition.last_key < *key);
        let partition = table.partitions.get(index)?;
        let cached;
        let contents = match table.pinned() {
            Some(pinned) => pinned.get(partition.range.clone())?,
            None => {
                cached = self.cache.get_block((self.tree, table.table.id()).into(), partition.block.offset())?;
                &cached.data
            }
        };
        Some(StandardBloomFilterReader::new(contents).ok()?.contains_hash(hash))
    }

    /// Drops the name indexes that do not fit into what the filters leave of `budget`.
    pub(super) fn trim_name_indexes(&self, budget: u64) {
        let mut room = budget.saturating_sub(self.bytes().0);
        for table in self.runs.iter().flatten() {
            let mut index = table.name_index();
            match room.checked_sub(index.bytes() as u64) {
                Some(rest) => room = rest,
                None => *index = NameIndex::new(),
            }
        }
    }

    /// Returns the size of all filters, and that of the pinned ones, in bytes.
    pub(super) fn bytes(&self) -> (u64, u64) {
        let tables = || self.runs.iter().flatten();
        let pinned = tables().filter(|table| table.pinned().is_some());
        (tables().map(|table| table.bytes).sum(), pinned.map(|table| table.bytes).sum())
    }
}

/// Reads the index of a table's filter, of which fjall keeps its own copy private. An error only costs time: lookups
/// then go to the readers, which report any lasting problem.
fn read_filter_index(table: &Table) -> Option<Box<[FilterPartition]>> {
    let file = fs::File::open(&*table.path).ok()?;
    let block = Block::from_file(&file, table.regions.filter_tli?, table.metadata.index_block_compression).ok()?;
    let index = IndexBlock::new(block);
    let mut partitions = Vec::new();
    let mut start = 0;
    for item in index.iter() {
        let handle = item.materialize(index.as_slice());
        let end = start + (handle.size() as usize).checked_sub(Header::serialized_len())?;
        let last_key = Box::from(&**handle.end_key());
        partitions.push(FilterPartition { last_key, block: handle.into_inner(), range: start..end });
        start = end;
    }
    Some(partitions.into())
}

/// Creates the block cache for garbage collection. fjall caches every block that it reads, and keeps it even after its
/// table is deleted, so dead keys would otherwise fill the main cache however little live data there is.
pub(super) fn garbage_cache() -> Arc<Cache> {
    Arc::new(Cache::with_capacity_bytes(GARBAGE_CACHE_BYTES))
}

/// Returns a builder for a database without background threads. fjall's own worker would compact whether or not the
/// output fits on the disk, and exit at its first error.
pub(super) fn database_builder(path: &Path) -> DatabaseBuilder<Database> {
    let builder = Database::builder(path).worker_threads_unchecked(0);
    builder.with_compaction_filter_factories(Arc::new(|_| Some(Arc::new(WritebackFactory))))
}

thread_local! {
    /// Carries a [`Writeback`] to [`WritebackFactory`], which fjall calls on the thread that runs the merge.
    static NEXT_MERGE: Cell<Option<Writeback>> = const { Cell::new(None) };
}

/// Makes the compaction filter of each merge, which is fjall's only way to run our code for its entries.
struct WritebackFactory;

/// Keeps every entry.
struct WritebackFilter(Option<Writeback>);

impl Factory for WritebackFactory {
    fn name(&self) -> &'static str {
        "writeback"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(WritebackFilter(NEXT_MERGE.take()))
    }
}

impl CompactionFilter for WritebackFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if let Some(writeback) = &mut self.0 {
            // The merge may move a blob, whose size is not known without reading it.
            writeback.on_entry(if item.is_indirection() {
                CHECK_BYTES
            } else {
                item.key().len() + item.value()?.len()
            });
        }
        Ok(Verdict::Keep)
    }
}

/// Returns whether `dir` holds fjall's list of keyspaces.
fn is_meta_keyspace(dir: &Path) -> bool {
    dir.ends_with(META_KEYSPACE)
}

/// Opens one keyspace that nothing is writing to. Unlike fjall's errors, the error names the keyspace.
fn open_alone(dir: &Path) -> Result<AnyTree, LsmError> {
    let config = Config::new(dir, SequenceNumberCounter::default(), SequenceNumberCounter::default());
    let blobs = (!is_meta_keyspace(dir)).then(KvSeparationOptions::default);
    config.with_kv_separation(blobs).open().map_err(|cause| error("cannot open", dir, cause.into()))
}

/// Checks that a keyspace of a closed database can be opened.
pub(super) fn try_open(dir: &Path) -> Result<(), LsmError> {
    open_alone(dir).map(drop)
}

/// Returns those of the keyspaces `ids` that are in the list in `dir`, which belongs to a closed database.
pub(super) fn listed_keyspaces(dir: &Path, ids: &[u64]) -> Result<Vec<u64>, LsmError> {
    let list = open_alone(dir)?;
    let mut listed = Vec::new();
    for id in ids {
        let name = list.get([&b"n"[..], &id.to_be_bytes()].concat(), SeqNo::MAX);
        if name.map_err(|cause| error("cannot read", dir, cause.into()))?.is_some() {
            listed.push(*id);
        }
    }
    Ok(listed)
}

/// Makes the newly opened database in `path` continue after all stored sequence numbers, or else old entries would
/// shadow new ones. fjall ignores them if its journal is missing.
pub(super) fn advance_seqno(database: &Database, path: &Path) -> Result<(), LsmError> {
    let mut highest = None;
    for name in database.list_keyspace_names() {
        let data =
            database.keyspace(&name, || tree_options(path)).map_err(|cause| error("cannot open", path, cause))?;
        highest = highest.max(data.tree.get_highest_seqno());
    }
    database.supervisor.seqno.fetch_max(highest.map_or(0, |seqno| seqno + 1));
    database.supervisor.snapshot_tracker.set(database.supervisor.seqno.get());
    Ok(())
}

/// Removes the files of a deleted keyspace that nothing reads any more. fjall would wait for its queue of compactions,
/// which has no workers here, and would leave the files open.
pub(super) fn remove_files(data: &Keyspace) -> fjall::Result<()> {
    let dropped = data.tree.drop_range::<&[u8], _>(..);
    let closed = dropped.and_then(|()| data.tree.get_version_history_lock().maintenance(data.path(), SeqNo::MAX));
    if let Err(error) = closed {
        tracing::debug!(%error, "the files of a corrupt tree stay open until the file cache evicts them");
    }
    Ok(fs::remove_dir_all(data.path())?)
}

impl Tree {
    /// Reads a value like `Keyspace::get`, but from our own list of tables, because fjall locks its list during fsyncs.
    /// All writes are ingested, so fjall's memtable is empty. `is_garbage` selects the block cache.
    pub(super) fn read_value(&self, key: &[u8], is_garbage: bool) -> fjall::Result<Option<Slice>> {
        let Some(filters) = self.generation.filters.get() else { return self.data.get(key) };
        let hash = BloomBuilder::get_hash(key);
        for filter in filters.tables_of(key) {
            filter.pin();
            let is_useless = || is_garbage || self.generation.reads_in_vain();
            let table = || if is_useless() { self.garbage_handle(filter) } else { Ok(&filter.table) };
            let entry = match filters.may_contain(filter, key, hash) {
                Some(false) => None,
                Some(true) => {
                    let next = table()?.range(Slice::from(key)..).next().transpose()?;
                    let entry = next.filter(|entry| *entry.key.user_key == *key);
                    if !is_garbage {
                        self.generation.record_read(entry.is_some());
                    }
                    entry
                }
                None => filter.table.get(key, SeqNo::MAX, hash)?,
            };
            let Some(entry) = entry else { continue };
            return match entry.key.value_type {
                ValueType::Value => Ok(Some(entry.value)),
                ValueType::Tombstone | ValueType::WeakTombstone => Ok(None),
                ValueType::Indirection => self.read_blob(key, &filters),
            };
        }
        Ok(None)
    }

    /// Iterates over a range of `tables` that has no blobs, with the block cache for garbage collection.
    pub(super) fn read_garbage_range(
        &self,
        tables: &TableFilters,
        (start, end): (Bound<Vec<u8>>, Bound<Vec<u8>>),
    ) -> fjall::Result<impl Iterator<Item = fjall::Result<KvPair>>> {
        let bounds = (start.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice));
        let mut sources = Vec::new();
        for table in tables.runs.iter().flatten().filter(|table| table.keys.overlaps_with_bounds(&bounds)) {
            sources.push(self.garbage_handle(table)?.range((bounds.0.map(Slice::from), bounds.1.map(Slice::from))));
        }
        let entries = MvccStream::new(Merger::new(sources));
        let live = entries.filter(|entry| !entry.as_ref().is_ok_and(|entry| entry.key.is_tombstone()));
        Ok(live.map(|entry| entry.map(|entry| (entry.key.user_key, entry.value)).map_err(fjall::Error::from)))
    }

    /// Iterates over the keys of one table in a range, each with the size of its value. Omits deletions, and
    /// yields `None` for an error. The blocks are read once, so they bypass the main block cache.
    pub(super) fn read_table_keys(
        &self,
        table: &TableFilter,
        range: Range<Vec<u8>>,
    ) -> impl Iterator<Item = Option<(Slice, usize)>> {
        let handle = self.garbage_handle(table).unwrap_or(&table.table);
        let entries = handle.range(Slice::from(range.start)..Slice::from(range.end)).map(Result::ok);
        let live = entries.filter(|entry| !entry.as_ref().is_some_and(|entry| entry.key.is_tombstone()));
        live.map(|entry| entry.map(|entry| (entry.key.user_key, entry.value.len())))
    }

    /// Returns the handle through which garbage collection reads a table. A second handle duplicates the top-level
    /// index, which is not worth it in a store that is too large even for its filters.
    fn garbage_handle<'a>(&self, filter: &'a TableFilter) -> lsm_tree::Result<&'a Table> {
        let TableFilter { table, garbage_handle, may_pin, .. } = filter;
        if !may_pin {
            return Ok(table);
        }
        if let Some(handle) = garbage_handle.get() {
            return Ok(handle);
        }
        let handle = Table::recover(
            table.path.to_path_buf(),
            table.checksum(),
            table.global_seqno(),
            self.data.tree.id(),
            Arc::clone(&self.lsm.garbage_cache),
            self.data.tree.tree_config().descriptor_table.clone(),
            false,
            false,
        )?;
        Ok(garbage_handle.get_or_init(|| handle))
    }

    /// Reads a value in a blob file, which only fjall can do. Its tables may be newer than those in `filters`. The list
    /// then has to catch up, or the next read would return an older entry of the same flush.
    fn read_blob(&self, key: &[u8], filters: &TableFilters) -> fjall::Result<Option<Slice>> {
        let value = self.data.get(key)?;
        if self.data.tree.current_version().id() != filters.version {
            self.update_filters();
        }
        Ok(value)
    }

    /// Returns the first `max` keys from `from` on that any table lists in a readable block, including deleted keys.
    /// Adds the inclusive key ranges of the unreadable blocks among them to `gaps`.
    pub(super) fn list_readable_keys(
        &self,
        from: &Bound<Slice>,
        max: usize,
        gaps: &mut Vec<(Slice, Slice)>,
    ) -> Result<BTreeSet<Slice>, LsmError> {
        let mut keys = BTreeSet::new();
        for table in self.data.tree.current_version().iter_tables() {
            let range = &table.metadata.key_range;
            let mut previous = match from {
                Bound::Included(key) | Bound::Excluded(key) => key.max(range.min()).clone(),
                Bound::Unbounded => range.min().clone(),
            };
            let mut errors = 0;
            // After an error, the iterator continues with the next block.
            for entry in table.range((from.clone(), Bound::Unbounded)) {
                let key = match entry.map_err(|cause| self.read_error(cause.into())) {
                    Ok(entry) => entry.key.user_key,
                    Err(error) if !error.is_unreadable() => return Err(error),
                    // Only an index that is not partitioned fails again and again.
                    Err(_) if errors > table.metadata.data_block_count => break,
                    Err(_) => {
                        errors += 1;
                        continue;
                    }
                };
                if std::mem::take(&mut errors) > 0 {
                    gaps.push((previous, key.clone()));
                }
                keys.insert(key.clone());
                previous = key;
                if keys.len() > max && keys.pop_last().is_some_and(|last| last == previous) {
                    break;
                }
            }
            if errors > 0 {
                gaps.push((previous, range.max().clone()));
            }
        }
        Ok(keys)
    }

    /// Returns all table and blob files of the current version of the tree.
    pub fn files(&self) -> Vec<TreeFile> {
        let version = self.data.tree.current_version();
        let tables = version.iter_tables().map(|table| (table.path.to_path_buf(), table.checksum().into_u128()));
        let blobs = version.blob_files.iter().map(|file| (file.path().to_owned(), file.checksum().into_u128()));
        tables.chain(blobs).map(|(path, checksum)| TreeFile { path, checksum }).collect()
    }

    /// Starts an ingestion that runs in parallel with those into other trees.
    ///
    /// fjall's own ingestion holds the lock of the database's journal during all of its fsyncs, to order itself with
    /// journaled writes, of which we have none. The trees share one counter of sequence numbers, but each tree takes a
    /// number and publishes its new version under its own lock, so a snapshot never misses a lower number.
    pub(super) fn start_ingestion(&self) -> lsm_tree::Result<AnyIngestion<'_>> {
        self.data.tree.ingestion()
    }

    /// Returns the directories of the table and blob files.
    pub(super) fn file_dirs(&self) -> [PathBuf; 2] {
        [TABLES_FOLDER, BLOBS_FOLDER].map(|dir| self.data.path().join(dir))
    }

    /// Returns whether the manifest on disk describes the current version of the tree.
    pub(super) fn is_manifest_current(&self) -> io::Result<bool> {
        let current = fs::read(self.data.path().join(CURRENT_VERSION_FILE))?;
        Ok(current.starts_with(&self.data.tree.current_version().id().to_le_bytes()))
    }

    pub(super) fn level_0_tables(&self) -> usize {
        self.data.l0_table_count()
    }

    /// Returns the sizes of the levels.
    pub fn levels(&self) -> Levels {
        let version = self.data.tree.current_version();
        let mut levels = Levels { level_0_tables: version.l0().table_count(), ..Levels::default() };
        for (bytes, level) in levels.bytes.iter_mut().zip(version.iter_levels()) {
            *bytes = level.iter().flat_map(|run| run.iter()).map(uncompressed_bytes).sum();
        }
        levels
    }

    /// Returns what the tree stores, without reading data.
    pub fn footprint(&self) -> Footprint {
        let version = self.data.tree.current_version();
        let entries: u64 = version.iter_tables().map(|table| table.metadata.item_count).sum();
        Footprint {
            table_bytes: version.iter_tables().map(|table| table.metadata.file_size).sum(),
            blob_bytes: version.blob_files.on_disk_size(),
            stale_blob_bytes: version.gc_stats().stale_bytes(),
            deletions: version.iter_tables().map(Table::tombstone_count).sum(),
            inline_entries: entries.saturating_sub(version.blob_files.iter().map(BlobFile::len).sum()),
            runs: version.iter_levels().map(|level| level.run_count() as u64).sum(),
            uncompressed_table_bytes: version.iter_tables().map(uncompressed_bytes).sum(),
        }
    }

    /// Returns lower bounds on the ids of the next table and the next blob file.
    pub(super) fn lowest_new_file_ids(&self) -> [u64; 2] {
        let last_blob_file = self.data.tree.current_version().blob_files.iter().map(BlobFile::id).max();
        [self.data.tree.next_table_id(), last_blob_file.map_or(0, |id| id + 1)]
    }

    /// Returns the number of sorted runs in a level.
    pub(super) fn run_count(&self, level: u8) -> usize {
        self.data.tree.current_version().level(level.into()).map_or(0, |level| level.run_count())
    }

    /// Returns the size on disk of the tables that a merge reads.
    pub(super) fn input_bytes(&self, merge: Merge) -> u64 {
        let version = self.data.tree.current_version();
        (merge.source..=merge.dest).filter_map(|level| Some(version.level(level.into())?.size())).sum()
    }

    /// Moves the runs of `source` in front of those of `dest`. The levels in between must be empty. If `dest` is empty
    /// too, `source` must have only one run, because fjall then treats all the moved tables as one.
    pub(super) fn move_level(&self, source: u8, dest: u8) -> Result<(), LsmError> {
        self.data.tree.compact(Arc::new(MoveDown(source, dest)), 0).map_err(|cause| self.compaction_error(cause))
    }

    /// Merges two levels, between which all levels are empty, and deletes the input files.
    pub(super) fn merge_levels(&self, merge: Merge) -> Result<Merged, LsmError> {
        // This version keeps the inputs alive, so that they are deleted on this thread and not under the tree's lock.
        let before = self.data.tree.current_version();
        let mut input_bytes = self.input_bytes(merge);
        self.track_obsolete_files(|| {
            self.pull_down(merge.source, merge.dest)?;
            // fjall deletes a blob file only in the merge after the one that has dropped its last value.
            if self.data.tree.stale_blob_bytes() > 0 { self.pull_down(EMPTY_LEVEL, EMPTY_LEVEL) } else { Ok(()) }
        })?;
        let after = self.data.tree.current_version();
        for file in before.blob_files.iter().filter(|file| !after.blob_files.contains_key(file.id())) {
            input_bytes += fs::metadata(file.path()).map_or(0, |file| file.len());
        }
        let mut output_bytes = 0;
        for table in after.level(merge.dest.into()).iter().flat_map(|level| level.iter()).flat_map(|run| run.iter()) {
            let links = table.list_blob_file_references().map_err(|cause| self.compaction_error(cause))?;
            let moved = links.into_iter().flatten().filter(|link| !before.blob_files.contains_key(link.blob_file_id));
            output_bytes += table.metadata.file_size + moved.map(|link| link.on_disk_bytes).sum::<u64>();
        }
        self.wait_for_readers();
        self.drop_old_versions()?;
        Ok(Merged { input_bytes, output_bytes })
    }

    /// Releases the old versions of the tree that no snapshot needs, and with them their files.
    pub(super) fn drop_old_versions(&self) -> Result<(), LsmError> {
        let oldest_snapshot = self.oldest_snapshot();
        let result = self.data.tree.get_version_history_lock().maintenance(self.data.path(), oldest_snapshot);
        result.map_err(|cause| self.compaction_error(cause))
    }

    /// Runs a merge. fjall compresses its output, and splits it into tables of 64 MB.
    fn pull_down(&self, source: u8, dest: u8) -> Result<(), LsmError> {
        let strategy = Arc::new(PullDown(source, dest));
        NEXT_MERGE.set(Some(Writeback::new(self)));
        let merged = self.data.tree.compact(strategy, self.oldest_snapshot());
        NEXT_MERGE.set(None);
        self.update_filters();
        merged.map_err(|cause| self.compaction_error(cause))
    }

    /// Waits briefly for the snapshots that are open now to be closed.
    fn wait_for_readers(&self) {
        let now = self.lsm.database.supervisor.snapshot_tracker.get();
        for _ in 0..READER_POLLS {
            if self.oldest_snapshot() >= now {
                return;
            }
            #[expect(clippy::disallowed_methods, reason = "fjall does not report when a snapshot is closed")]
            std::thread::sleep(READER_POLL_INTERVAL);
        }
    }

    fn compaction_error(&self, cause: lsm_tree::Error) -> LsmError {
        self.error("cannot compact", cause.into())
    }

    /// Returns a lower bound on the sequence number of every snapshot that is open or will be.
    fn oldest_snapshot(&self) -> u64 {
        self.watermark() + 1
    }

    /// Returns fjall's watermark, which is one less than the sequence number of the oldest snapshot.
    fn watermark(&self) -> u64 {
        let snapshots = &self.lsm.database.supervisor.snapshot_tracker;
        // Our ingestions do not make fjall recompute it, and this is the only other way that writes nothing.
        let stale = snapshots.get_seqno_safe_to_gc();
        for _ in 0..SNAPSHOTS_PER_WATERMARK {
            if snapshots.get_seqno_safe_to_gc() != stale || stale + 1 >= snapshots.get() {
                break;
            }
            drop(self.lsm.database.snapshot());
        }
        snapshots.get_seqno_safe_to_gc()
    }
}

/// Returns a lower bound on the size of a table before compression.
fn uncompressed_bytes(table: &Table) -> u64 {
    table.metadata.file_size.max(table.metadata.data_block_count.saturating_sub(1) * BLOCK_BYTES)
}
