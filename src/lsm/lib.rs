//! The node's store: several LSM trees, each a keyspace of one fjall database (docs/internals/storage.md).
//!
//! Every function here but [`BloomFilters::excludes`] blocks, so only I/O threads call them, plus the main thread
//! during startup and shutdown.

#![expect(clippy::disallowed_types, reason = "only threads that block on the disk anyway wait for these locks")]

mod bad_sectors;
mod compaction;
mod error;
mod files;
mod filters;
mod flush;
mod garbage;
mod generation;
mod internals;
mod levels;
mod manifest;
mod name_index;
mod options;
mod rebuild;
mod scan;
mod space;
mod stats;
mod tree;
mod verify;
mod writeback;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use fjall::{Database, Keyspace, PersistMode};
use rustix::process::{Resource, getrlimit};
use sloop_replication::causality::VersionSet;
use sloop_replication::io::LoadMode;
use sloop_replication::merkle::MerkleTrees;
use sloop_store::dedup::{BlockId, LoadedDedupEntries};
use sloop_store::{FlushedPositions, PartitionKey, TreeId, TreeMap, keyspace};
use sloop_wire::ring::{Partition, ShardMap};

pub use self::bad_sectors::BadSectors;
pub use self::compaction::{Compaction, Rewrite};
use self::error::error;
pub use self::error::{LsmError, ReadFailure};
pub use self::filters::BloomFilters;
pub use self::garbage::Footprint;
pub use self::generation::move_unopenable_trees;
use self::generation::{Generation, open_keyspace};
pub use self::levels::{DueMerge, Levels, Merge};
use self::options::tree_options;
use self::rebuild::Mirror;
pub use self::rebuild::Rebuild;
pub use self::space::{Ballast, DiskSpace, Shortage, lacks_inodes};
pub use self::stats::{Activity, LsmStats};
pub use self::tree::{Tree, TreeSize};
pub use self::verify::{FileStatus, TreeFile, VerifiedPartition};

/// Number of entries after which a flush or scan yields the CPU, in case a worker is waiting for it.
const YIELD_ENTRIES: usize = 512;

/// Upper bound on fjall's cache of open table files. A larger cache does not help.
const MAX_OPEN_TABLES: u64 = 900;

/// Returns the size of fjall's open file cache: at most a quarter of the limit on file `descriptors`.
pub fn max_open_tables(descriptors: u64) -> usize {
    // fjall needs at least ten.
    (descriptors / 4).clamp(10, MAX_OPEN_TABLES) as usize
}

/// Returns the process's file descriptor limit (`RLIMIT_NOFILE`).
pub fn max_open_files() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// A handle to the node's store, which consists of several LSM trees. It is cheap to clone.
#[derive(Clone)]
pub struct Lsm {
    path: Arc<Path>,
    database: Database,
    map: TreeMap,
    /// Indexed by [`TreeId`].
    slots: Arc<[TreeSlot]>,
    filters: BloomFilters,
    /// The block cache for the reads of garbage collection.
    garbage_cache: Arc<lsm_tree::Cache>,
    /// The trees that were missing or incomplete when the store was opened, or whose WAL positions were unreadable.
    incomplete: Arc<[TreeId]>,
    /// The positions that the trees store.
    positions: Arc<Mutex<FlushedPositions>>,
    /// The size in bytes of the last flush that failed because the disk was full, or 0.
    failed_flush_bytes: Arc<AtomicU64>,
    /// See [`Lsm::set_rebuild_waiting`].
    is_rebuild_waiting: Arc<AtomicBool>,
    space: Arc<DiskSpace>,
    activity: Arc<Activity>,
    bad_sectors: Arc<BadSectors>,
}

/// The current keyspace of a tree.
struct TreeSlot {
    current: RwLock<(Keyspace, Arc<Generation>)>,
    /// The rebuild in progress. Each write holds a read lock, so the write lock blocks writes.
    mirror: RwLock<Option<Mirror>>,
}

impl Lsm {
    /// Opens or creates a store with the trees of `map`, which share a block cache of `cache_bytes`, and pin up to
    /// `filter_bytes` of Bloom filters. A missing tree is replaced with an empty one, so the caller must check
    /// [`Lsm::incomplete_trees`].
    ///
    /// # Errors
    /// Fails if a file is corrupt or unreadable (see [`move_unopenable_trees`]), or if another process has the store
    /// open.
    pub fn open(path: &Path, map: TreeMap, cache_bytes: u64, filter_bytes: u64) -> Result<Lsm, LsmError> {
        Lsm::open_with(path, map, cache_bytes, filter_bytes, Arc::default())
    }

    /// Like [`Lsm::open`], but the reads that a node needs to start may find `bad_sectors`.
    ///
    /// # Errors
    /// As for [`Lsm::open`].
    pub fn open_with(
        path: &Path,
        map: TreeMap,
        cache_bytes: u64,
        filter_bytes: u64,
        bad_sectors: Arc<BadSectors>,
    ) -> Result<Lsm, LsmError> {
        for dir in manifest::check_store(path)? {
            manifest::check_tree(path, &dir)?;
        }
        let failed = |cause| error("cannot open", path, cause);
        let builder = internals::database_builder(path).cache_size(cache_bytes);
        let database = builder.max_cached_files(Some(max_open_tables(max_open_files()))).open().map_err(failed)?;
        internals::advance_seqno(&database, path)?;
        let is_new = database.keyspace_count() == 0;
        let open_tree = |id: TreeId| {
            let current = open_keyspace(&database, path, id, is_new).map_err(failed)?;
            Ok(TreeSlot { current: RwLock::new(current), mirror: RwLock::new(None) })
        };
        let slots = map.ids().map(open_tree).collect::<Result<_, LsmError>>()?;
        let lsm = Lsm {
            path: path.into(),
            database,
            map,
            slots,
            filters: BloomFilters::new(map, filter_bytes),
            garbage_cache: internals::garbage_cache(),
            incomplete: Arc::default(),
            positions: Arc::default(),
            failed_flush_bytes: Arc::default(),
            is_rebuild_waiting: Arc::default(),
            space: Arc::default(),
            activity: Arc::default(),
            bad_sectors,
        };
        let mut incomplete = Vec::new();
        for tree in lsm.trees() {
            tree.update_filters();
            lsm.filters.set(tree.id, &tree.generation.filters);
            match lsm.bad_sectors.read(|| tree.read_positions(&mut lsm.positions()).and_then(|()| tree.is_complete())) {
                Ok(true) => {}
                Err(error) if !error.is_corruption() => return Err(error),
                Ok(false) | Err(_) => incomplete.push(tree.id),
            }
        }
        Ok(Lsm { incomplete: incomplete.into(), ..lsm })
    }

    /// Returns the trees that may lack writes that were flushed to them, as of when the store was opened.
    pub fn incomplete_trees(&self) -> &[TreeId] {
        &self.incomplete
    }

    /// Returns what decides whether a read error at startup is corruption.
    pub fn bad_sectors(&self) -> &BadSectors {
        &self.bad_sectors
    }

    /// Returns the assignment of partitions to trees.
    pub fn tree_map(&self) -> TreeMap {
        self.map
    }

    /// Returns the tree with this id.
    ///
    /// # Panics
    /// Panics if the id is not from [`Lsm::tree_map`].
    pub fn tree(&self, id: TreeId) -> Tree {
        let slot = &self.slots[id.index()];
        let (data, generation) = slot.current.read().unwrap_or_else(PoisonError::into_inner).clone();
        Tree { lsm: self.clone(), id, data, generation }
    }

    /// Returns the tree that stores a partition.
    pub fn tree_of(&self, partition: Partition) -> Tree {
        self.tree(self.map.tree_of(partition))
    }

    /// Returns all trees, ordered by id.
    pub fn trees(&self) -> impl Iterator<Item = Tree> + use<> {
        let lsm = self.clone();
        self.map.ids().map(move |id| lsm.tree(id))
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

    /// Reads a key's versions with all their values.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or with [`LsmError::Undecodable`] if only this entry is invalid.
    pub fn get(&self, key: &PartitionKey) -> Result<Option<VersionSet>, LsmError> {
        self.tree_of(key.partition).get(key, LoadMode::Complete)
    }

    /// Returns how far each WAL has been flushed.
    pub fn flushed_positions(&self) -> FlushedPositions {
        self.positions().clone()
    }

    fn positions(&self) -> MutexGuard<'_, FlushedPositions> {
        self.positions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the Merkle trees of all partitions.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt entry.
    pub fn merkle_trees(&self) -> Result<MerkleTrees, LsmError> {
        let mut merkle_trees = MerkleTrees::default();
        for tree in self.trees() {
            for (partition, merkle_tree) in
                tree.collect_entries(keyspace::MERKLE_PREFIX, keyspace::decode_merkle_tree)?
            {
                merkle_trees.insert(partition, merkle_tree);
            }
        }
        Ok(merkle_trees)
    }

    /// Loads the newest entries of the deduplication tables, up to `capacity` per shard. Skips unreadable entries, and
    /// adds their trees to `corrupt`.
    ///
    /// # Errors
    /// Fails on an I/O error or an undecodable entry.
    pub fn load_dedup_blocks(
        &self,
        shards: ShardMap,
        capacity: u32,
        corrupt: &mut BTreeSet<TreeId>,
    ) -> Result<LoadedDedupEntries, LsmError> {
        let mut pieces: BTreeMap<BlockId, Vec<TreeId>> = BTreeMap::new();
        for tree in self.trees() {
            for id in tree.unless_corrupt(Tree::dedup_block_ids, corrupt)?.unwrap_or_default() {
                pieces.entry(id).or_default().push(tree.id);
            }
        }
        let ids: Vec<BlockId> = pieces.keys().copied().collect();
        LoadedDedupEntries::load(&ids, shards, capacity, |id| {
            let mut operations = Vec::new();
            for tree in &pieces[&id] {
                let piece = self.tree(*tree).unless_corrupt(|tree| tree.dedup_block(id), corrupt)?;
                operations.extend(piece.into_iter().flat_map(|piece| piece.operations));
            }
            Ok(operations)
        })
    }

    /// Returns the size of all trees without reading data.
    pub fn size(&self) -> TreeSize {
        self.trees().map(|tree| tree.size()).fold(TreeSize::default(), |sum, size| TreeSize {
            approximate_keys: sum.approximate_keys + size.approximate_keys,
            bytes_on_disk: sum.bytes_on_disk + size.bytes_on_disk,
        })
    }

    /// Iterates over all keys and their versions, one tree after another. Each tree is read from a snapshot.
    pub fn snapshot(&self) -> impl Iterator<Item = Result<(PartitionKey, VersionSet), LsmError>> + use<> {
        self.trees().flat_map(|tree| tree.snapshot())
    }

    /// Fsyncs everything that fjall has written, and closes the store.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(self) -> Result<(), LsmError> {
        self.database.persist(PersistMode::SyncAll).map_err(|cause| error("cannot close", &self.path, cause))
    }
}

#[cfg(test)]
mod tests;
