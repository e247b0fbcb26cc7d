//! Crash recovery: opens the data directory, and replays the WALs of earlier boots into the LSM tree.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use sloop_protocol::causality::ContextKey;
use sloop_protocol::ids::LogId;
use sloop_protocol::io::{Hint, Unreadable};
use sloop_protocol::limits::MIN_LARGE_SET_BYTES;
use sloop_protocol::merkle::MerkleTrees;
use sloop_store::dedup::LoadedDedupEntries;
use sloop_store::recovery::incremental::{ReplayBatch, ReplaySegment};
use sloop_store::recovery::{CorruptPartitions, RecoveryConfig};
use sloop_store::wal::segment::{BLOCK, HeaderError, SegmentHeader};
use sloop_store::wal::{Replay, SegmentFile, SegmentId, SpareSegment, check_log_ends};
use sloop_store::{Flush, FlushedPositions, PartitionKey};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Key, NodeId, WallTime};

use super::config::{Mismatch, NodeConfig, StartError};
use super::memory::MemoryBudget;
use super::salvage::{has_other_replicas, salvage};
use crate::entropy;
use crate::storage::data_dir::corruption::{Corruption, remove_corrupt_tree};
use crate::storage::data_dir::{Boot, DataDir, NewIdentity};
use crate::storage::lsm::{Ballast, Lsm, LsmError};

/// The state of a node after recovery.
pub struct Recovered {
    /// The data directory, locked.
    pub data_dir: DataDir,
    /// The LSM tree, with all acknowledged writes.
    pub lsm: Lsm,
    /// The partitions that were lost to corruption, and whether the LSM tree is still corrupt.
    pub corruption: Corruption,
    pub metadata: Metadata,
    pub ring: Ring,
    /// Each worker's actor, and the last counter that the actor has used.
    pub actors: Vec<(ActorId, u64)>,
    /// WAL segments that can be reused.
    pub spares: Vec<SpareSegment>,
    /// The highest segment number in use.
    pub last_segment: u32,
}

/// Opens the data directory, replays its WALs into the LSM tree, and salvages the tree if it is corrupt.
///
/// # Errors
/// If the directory is locked or unreadable, its files are inconsistent, or it is corrupt beyond repair.
pub fn open(config: &NodeConfig, memory: &MemoryBudget) -> Result<Recovered, StartError> {
    let mut data_dir = DataDir::open(&config.data_dir, config.bootstrap)?;
    data_dir.mark_first_boot(config.cores)?;
    let ballast = Ballast::new(data_dir.ballast_path(), data_dir.wal_dir(), config.cores);
    ballast.release_for_recovery();
    let mut lsm = Lsm::open(&data_dir.lsm_dir(), data_dir.tree_map(), memory.block_cache_bytes)?;
    let ring = Ring::new(data_dir.identity.partitions);
    let flushed = lsm.flushed_positions();
    let mut scan = find_segments(&data_dir.wal_dir(), &flushed)?;
    if let Some(cause) = scan.mismatch {
        return Err(StartError::Inconsistent { dir: config.data_dir.clone(), cause });
    }

    let segments = ReplaySegment::plan(scan.open);
    let wals =
        WalReplayer { data_dir: &data_dir, lsm: &lsm, ring, segments: &segments, batch_bytes: memory.flush_bytes };
    let log_ends = wals.check(flushed.clone())?;
    if let Some(cause) = find_truncated_log(&data_dir, &log_ends) {
        return Err(StartError::Inconsistent { dir: config.data_dir.clone(), cause });
    }
    // Up to here, recovery has not modified any data.
    let mut corruption = Corruption::read(data_dir.path())?;
    if corruption == Corruption::default() {
        // The node may have crashed before it removed the old tree.
        remove_corrupt_tree(data_dir.path())?;
    }
    let can_salvage = has_other_replicas(&data_dir)?;
    corruption.needs_salvage &= can_salvage;
    let mut corrupt =
        CorruptPartitions { corruption_detected: corruption.needs_salvage, ..CorruptPartitions::default() };
    wals.flush(flushed, &mut corrupt, can_salvage)?;
    let cores = ShardMap { count: config.cores, salt: data_dir.identity.salt };
    let mut metadata = Metadata::read(&lsm, cores, memory);
    let needs_salvage =
        can_salvage && (corrupt.corruption_detected || metadata.as_ref().is_err_and(LsmError::is_corruption));
    if needs_salvage {
        // The discarded partitions may contain versions that this node created, so it must not reuse its actor ids.
        data_dir.renew_actors();
    }
    // Record this boot, and close the WALs of earlier ones.
    let new_actors =
        (0..config.cores).map(|_| ActorId::new(NodeId::from_name(&config.name), entropy::random_u64())).collect();
    let actors = data_dir.record_boot(Boot { boot_id: entropy::random_u64(), new_actors })?;
    let mut closing = Flush::default();
    closing.close_logs_before(data_dir.identity.boot_count);
    lsm.write_flush(&closing)?;
    if needs_salvage {
        (lsm, corruption) =
            salvage(&data_dir, lsm, ring, &corruption.missing, corrupt.partitions, memory.block_cache_bytes)?;
        metadata = Metadata::read(&lsm, cores, memory);
    }

    let metadata = metadata?;
    trim_spares(&data_dir.wal_dir(), &mut scan.spares, config.cores, memory.max_segment_bytes)?;
    let lsm = lsm.with_reserve(ballast);
    Ok(Recovered { data_dir, lsm, corruption, metadata, ring, actors, spares: scan.spares, last_segment: scan.last })
}

/// The entries of the LSM tree other than user data. The node cannot start without them.
pub struct Metadata {
    pub merkle_trees: MerkleTrees,
    pub operations: LoadedDedupEntries,
    pub hints: Vec<(Key, Hint)>,
    /// The time of the garbage collection clock, as saved by an earlier boot.
    pub clock: Option<WallTime>,
}

impl Metadata {
    fn read(lsm: &Lsm, cores: ShardMap, memory: &MemoryBudget) -> Result<Metadata, LsmError> {
        Ok(Metadata {
            merkle_trees: lsm.merkle_trees()?,
            operations: lsm.load_dedup_blocks(cores, memory.max_dedup_operations)?,
            hints: lsm.hints()?.into_iter().map(|(stored_key, hint)| (stored_key.key, hint)).collect(),
            clock: lsm.flushed_positions().clock(),
        })
    }
}

/// Replays the unflushed WAL records of the previous boot.
struct WalReplayer<'a> {
    data_dir: &'a DataDir,
    lsm: &'a Lsm,
    ring: Ring,
    segments: &'a [ReplaySegment],
    /// Approximate memory limit for one batch of records, in bytes.
    batch_bytes: u64,
}

impl WalReplayer<'_> {
    /// Validates all records after the `flushed` positions, and logs torn writes. Returns where each WAL ends.
    fn check(&self, mut flushed: FlushedPositions) -> Result<FlushedPositions, StartError> {
        for segment in self.segments {
            for tail in self.replay(segment, &mut flushed)?.torn_tails {
                tracing::warn!(%tail, "discarded a torn write: the last shutdown was not clean");
            }
        }
        check_log_ends(&flushed).map_err(|cause| StartError::Replay { dir: self.data_dir.wal_dir(), cause })?;
        Ok(flushed)
    }

    /// Flushes the records to the LSM tree in batches. Corruption in the tree is an error unless `can_salvage` is set.
    fn flush(
        &self,
        mut flushed: FlushedPositions,
        corrupt: &mut CorruptPartitions,
        can_salvage: bool,
    ) -> Result<(), StartError> {
        let WalReplayer { data_dir, lsm, ring, batch_bytes, .. } = *self;
        let mut keys = 0;
        let mut bytes = 0;
        let mut can_compact = true;
        for segment in self.segments {
            let replayed = self.replay(segment, &mut flushed)?;
            for batch in ReplayBatch::split(replayed, &lsm.flushed_positions(), ring, lsm.tree_map(), batch_bytes) {
                let unreadable = |error: LsmError| Unreadable {
                    reason: error.to_string(),
                    is_corrupt: can_salvage && error.is_corruption(),
                    is_undecodable: error.is_undecodable(),
                };
                let before = corrupt.clone();
                let base = |key: &Key| Ok(lsm.get(&PartitionKey::of(ring, key)).map_err(unreadable)?.map(Arc::new));
                let tree = |partition| lsm.tree_of(partition).merkle_tree(partition).map_err(unreadable);
                let failed = |cause| StartError::Recovery { dir: data_dir.path().to_owned(), cause };
                let config =
                    RecoveryConfig { ring, seed: entropy::random_u64(), min_large_set_bytes: MIN_LARGE_SET_BYTES };
                let flush = batch.recover(config, corrupt, base, tree).map_err(failed)?;
                if *corrupt != before {
                    // Persist the corruption state first, so that a restart after a crash does not trust the incomplete
                    // partitions.
                    let Corruption { mut missing, .. } = Corruption::read(data_dir.path())?;
                    missing.extend(&corrupt.partitions);
                    Corruption { needs_salvage: true, missing }.write(data_dir.path())?;
                }
                // Retrying a compaction that keeps failing would fill the disk.
                if can_compact && let Err(error) = lsm.compact_level_0() {
                    tracing::warn!(%error, "compaction failed, so reads will slow down");
                    can_compact = false;
                }
                lsm.write_flush(&flush)?;
                keys += flush.keys();
                bytes += flush.bytes();
            }
        }
        if keys != 0 {
            tracing::info!(keys, bytes, "replayed the WAL");
        }
        Ok(())
    }

    fn replay(&self, segment: &ReplaySegment, flushed: &mut FlushedPositions) -> Result<Replay, StartError> {
        let path = self.data_dir.wal_dir().join(segment.segment.to_string());
        let bytes = fs::read(&path).map_err(|cause| StartError::Segment { path, cause })?;
        let failed = |cause| StartError::Replay { dir: self.data_dir.wal_dir(), cause };
        segment.replay(bytes.into(), flushed).map_err(failed)
    }
}

/// Finds a WAL that ends before the position recorded at the last clean shutdown.
fn find_truncated_log(data_dir: &DataDir, log_ends: &FlushedPositions) -> Option<Mismatch> {
    let start = data_dir.identity.boot_count;
    for (core, state) in (0..).map(CoreId).zip(data_dir.shutdown_state()?) {
        let log = LogId { start, core };
        let found = log_ends.position(log);
        if found < state.last_lsn && !log_ends.is_closed(log) {
            return Some(Mismatch::TruncatedLog { log, found, last: state.last_lsn });
        }
    }
    None
}

/// Generates the random identity of a new cluster.
pub fn new_cluster() -> NewIdentity {
    NewIdentity {
        cluster: ClusterId(entropy::random_u128()),
        context_key: ContextKey::new(entropy::random_u128()),
        data_dir_id: entropy::random_u128(),
        partitions: DEFAULT_PARTITIONS,
        salt: entropy::random_u64(),
    }
}

struct SegmentScan {
    /// The first block of each segment of an open WAL, meaning one that may have unflushed records.
    open: Vec<SegmentFile>,
    /// All segments. They are all reusable once the open WALs have been flushed.
    spares: Vec<SpareSegment>,
    last: u32,
    mismatch: Option<Mismatch>,
}

fn find_segments(wal_dir: &Path, flushed: &FlushedPositions) -> Result<SegmentScan, StartError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |cause| StartError::Segment { path, cause }
    };
    let mut scan = SegmentScan { open: Vec::new(), spares: Vec::new(), last: 0, mismatch: None };
    for entry in fs::read_dir(wal_dir).map_err(failed(wal_dir))? {
        let path = entry.map_err(failed(wal_dir))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(id) = SegmentId::from_file_name(name) else {
            if name.starts_with("probe-") {
                fs::remove_file(&path).map_err(failed(&path))?;
            }
            continue;
        };
        scan.last = scan.last.max(id.0);
        let bytes = fs::metadata(&path).map_err(failed(&path))?.len();
        let first_block = read_first_block(&path).map_err(failed(&path))?;
        let header = SegmentHeader::read(&first_block);
        if let Ok(header) = header {
            scan.mismatch = scan.mismatch.or_else(|| check_segment(id, bytes, &header, flushed));
        }
        if !is_idle(header, flushed) {
            scan.open.push(SegmentFile { id, bytes: first_block });
        }
        match SpareSegment::new(id, bytes) {
            Some(spare) => scan.spares.push(spare),
            None => fs::remove_file(&path).map_err(failed(&path))?,
        }
    }
    if scan.last == 0 && !flushed.by_shard.is_empty() {
        scan.mismatch = Some(Mismatch::MissingLog);
    }
    Ok(scan)
}

fn read_first_block(path: &Path) -> io::Result<Bytes> {
    use io::Read;
    let mut block = Vec::with_capacity(BLOCK);
    fs::File::open(path)?.take(BLOCK as u64).read_to_end(&mut block)?;
    Ok(block.into())
}

/// Checks that a segment is consistent with the LSM tree, and is not truncated.
fn check_segment(
    segment: SegmentId,
    bytes: u64,
    header: &SegmentHeader,
    flushed: &FlushedPositions,
) -> Option<Mismatch> {
    let (start, stated) = (header.log.start, header.bytes);
    if flushed.closed_below < start {
        return Some(Mismatch::StaleLsm { segment, start, known: flushed.closed_below });
    }
    if bytes < stated && !flushed.is_closed(header.log) {
        return Some(Mismatch::TruncatedSegment { segment, bytes, stated });
    }
    None
}

/// Returns whether a segment needs no replay, because it was never used or its WAL is closed.
fn is_idle(header: Result<SegmentHeader, HeaderError>, flushed: &FlushedPositions) -> bool {
    match header {
        Ok(header) => flushed.is_closed(header.log),
        Err(HeaderError::Blank) => true,
        Err(HeaderError::Format(_) | HeaderError::Corrupt) => false,
    }
}

/// Keeps a few spare segments per worker, choosing the largest ones up to `max_bytes`, and deletes the others. Recovery
/// reads whole segments, so larger ones, left over from a higher `memory` setting, would not fit in memory. At least
/// one segment is kept, because otherwise the next startup would consider the WAL lost.
fn trim_spares(wal_dir: &Path, spares: &mut Vec<SpareSegment>, cores: u16, max_bytes: u64) -> Result<(), StartError> {
    const SPARES_PER_CORE: usize = 3;
    spares.sort_by_key(|spare| (spare.bytes > max_bytes, max_bytes.abs_diff(spare.bytes), spare.id));
    let fitting = spares.partition_point(|spare| spare.bytes <= max_bytes);
    let kept = (SPARES_PER_CORE * usize::from(cores)).min(fitting).max(1).min(spares.len());
    for spare in spares.drain(kept..) {
        let path = wal_dir.join(spare.id.to_string());
        fs::remove_file(&path).map_err(|cause| StartError::Segment { path, cause })?;
    }
    Ok(())
}
