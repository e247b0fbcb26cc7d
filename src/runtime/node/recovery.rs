//! Crash recovery: opens the data directory, and replays the WALs of earlier starts into the LSM tree.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use sloop_protocol::causality::ContextKey;
use sloop_protocol::ids::LogId;
use sloop_protocol::io::{Hint, Unreadable};
use sloop_protocol::merkle::MerkleTrees;
use sloop_store::dedup::LoadedOperations;
use sloop_store::recovery::CorruptPartitions;
use sloop_store::recovery::incremental::{ReplayBatch, ReplaySegment};
use sloop_store::wal::segment::{BLOCK, HeaderError, SegmentHeader};
use sloop_store::wal::{Replay, SegmentFile, SegmentId, SpareSegment};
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
    let mut home = DataDir::open(&config.data_dir, config.bootstrap)?;
    home.mark_first_boot()?;
    let ballast = Ballast::new(home.ballast_path(), home.wal_dir(), config.cores);
    ballast.release_for_recovery();
    let mut lsm = Lsm::open(&home.lsm_dir(), memory.block_cache_bytes)?;
    let ring = Ring::new(home.identity.partitions);
    let known = lsm.flushed_positions()?;
    let mut found = find_segments(&home.wal_dir(), &known)?;
    if let Some(cause) = found.mismatch {
        return Err(StartError::Inconsistent { folder: config.data_dir.clone(), cause });
    }

    let portions = ReplaySegment::plan(found.open);
    let logs = Logs { data_dir: &home, lsm: &lsm, ring, segments: &portions, batch_bytes: memory.flush_bytes };
    let reach = logs.check(known.clone())?;
    if let Some(cause) = find_truncated_log(&home, &reach) {
        return Err(StartError::Inconsistent { folder: config.data_dir.clone(), cause });
    }
    // Up to here, recovery has not modified any data.
    let mut damage = Corruption::read(home.path())?;
    if damage == Corruption::default() {
        // The node may have crashed before it removed the old tree.
        remove_corrupt_tree(home.path())?;
    }
    let is_repairable = has_other_replicas(&home)?;
    damage.needs_salvage &= is_repairable;
    let mut damaged = CorruptPartitions { corruption_detected: damage.needs_salvage, ..CorruptPartitions::default() };
    logs.flush(known, &mut damaged, is_repairable)?;
    let cores = ShardMap { count: config.cores, salt: home.identity.salt };
    let mut entries = Metadata::read(&lsm, cores, memory);
    let needs_repair =
        is_repairable && (damaged.corruption_detected || entries.as_ref().is_err_and(LsmError::is_corruption));
    if needs_repair {
        // The discarded partitions may contain this node's versions, so it cannot continue as the same actors.
        home.renew_actors();
    }
    // Count this start, and close the WALs of earlier ones.
    let fresh =
        (0..config.cores).map(|_| ActorId::new(NodeId::from_name(&config.name), entropy::random_u64())).collect();
    let actors = home.record_boot(Boot { boot_id: entropy::random_u64(), new_actors: fresh })?;
    let mut closing = Flush::default();
    closing.close_logs_before(home.identity.boot_count);
    lsm.write_flush(&closing, || {})?;
    if needs_repair {
        (lsm, damage) = salvage(&home, lsm, ring, &damage.missing, damaged.partitions, memory.block_cache_bytes)?;
        entries = Metadata::read(&lsm, cores, memory);
    }

    let entries = entries?;
    trim_spares(&home.wal_dir(), &mut found.spares, config.cores, memory.max_segment_bytes)?;
    let lsm = lsm.with_reserve(ballast);
    Ok(Recovered {
        data_dir: home,
        lsm,
        corruption: damage,
        metadata: entries,
        ring,
        actors,
        spares: found.spares,
        last_segment: found.last,
    })
}

/// The entries of the LSM tree other than user data. The node cannot start without them.
pub struct Metadata {
    pub merkle_trees: MerkleTrees,
    pub operations: LoadedOperations,
    pub hints: Vec<(Key, Hint)>,
    /// The garbage collection clock that was saved before this start.
    pub clock: Option<WallTime>,
}

impl Metadata {
    fn read(lsm: &Lsm, cores: ShardMap, memory: &MemoryBudget) -> Result<Metadata, LsmError> {
        Ok(Metadata {
            merkle_trees: lsm.merkle_trees()?,
            operations: lsm.load_dedup_blocks(cores, memory.max_operations)?,
            hints: lsm.hints()?.into_iter().map(|(place, hint)| (place.key, hint)).collect(),
            clock: lsm.flushed_positions()?.clock,
        })
    }
}

/// Replays the WAL records of the last start that have not been flushed.
struct Logs<'a> {
    data_dir: &'a DataDir,
    lsm: &'a Lsm,
    ring: Ring,
    segments: &'a [ReplaySegment],
    /// Approximate memory limit for one batch of records, in bytes.
    batch_bytes: u64,
}

impl Logs<'_> {
    /// Validates all records after the `flushed` positions, and logs torn writes. Returns where each WAL ends.
    fn check(&self, mut known: FlushedPositions) -> Result<FlushedPositions, StartError> {
        for portion in self.segments {
            for tail in self.replay(portion, &mut known)?.torn_tails {
                tracing::warn!(%tail, "the last stop was not clean");
            }
        }
        Ok(known)
    }

    /// Flushes the records to the LSM tree in batches. Corruption in the tree is an error unless `can_salvage` is set.
    fn flush(
        &self,
        mut known: FlushedPositions,
        damaged: &mut CorruptPartitions,
        is_repairable: bool,
    ) -> Result<(), StartError> {
        let Logs { data_dir: home, lsm, ring, batch_bytes: part_bytes, .. } = *self;
        let (mut keys, mut bytes, mut can_compact) = (0, 0, true);
        for portion in self.segments {
            for part in ReplayBatch::split(self.replay(portion, &mut known)?, part_bytes) {
                let unreadable = |error: LsmError| Unreadable {
                    reason: error.to_string(),
                    is_corrupt: is_repairable && error.is_corruption(),
                    is_undecodable: error.is_undecodable(),
                };
                let before = damaged.clone();
                let base = |key: &Key| Ok(lsm.get(&PartitionKey::of(ring, key)).map_err(unreadable)?.map(Arc::new));
                let tree = |partition| lsm.merkle_tree(partition).map_err(unreadable);
                let failed = |cause| StartError::Recovery { folder: home.path().to_owned(), cause };
                let flush = part.recover(ring, entropy::random_u64(), damaged, base, tree).map_err(failed)?;
                if *damaged != before {
                    // Persist this first, so that after a crash the next start does not trust incomplete partitions.
                    let Corruption { mut missing, .. } = Corruption::read(home.path())?;
                    missing.extend(&damaged.partitions);
                    Corruption { needs_salvage: true, missing }.write(home.path())?;
                }
                // Retrying a compaction that keeps failing would fill the disk.
                if can_compact && let Err(error) = lsm.compact_level_0() {
                    tracing::warn!(%error, "compaction fails, and reads get slower");
                    can_compact = false;
                }
                lsm.write_flush(&flush, || {})?;
                (keys, bytes) = (keys + flush.keys(), bytes + flush.bytes());
            }
        }
        if keys != 0 {
            tracing::info!(keys, bytes, "replayed the log");
        }
        Ok(())
    }

    fn replay(&self, portion: &ReplaySegment, known: &mut FlushedPositions) -> Result<Replay, StartError> {
        let path = self.data_dir.wal_dir().join(portion.segment.to_string());
        let bytes = fs::read(&path).map_err(|cause| StartError::Segment { path, cause })?;
        let failed = |cause| StartError::Replay { folder: self.data_dir.wal_dir(), cause };
        portion.replay(bytes.into(), known).map_err(failed)
    }
}

/// Finds a WAL that ends before the position that the last clean shutdown has recorded.
fn find_truncated_log(home: &DataDir, reach: &FlushedPositions) -> Option<Mismatch> {
    let start = home.identity.boot_count;
    (0..).map(CoreId).zip(home.shutdown_state()?).find_map(|(core, left)| {
        let log = LogId { start, core };
        let found = reach.position(log);
        (found < left.last_lsn && !reach.is_closed(log)).then_some(Mismatch::TruncatedLog {
            log,
            found,
            last: left.last_lsn,
        })
    })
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

struct Segments {
    /// The first block of each segment that belongs to an open WAL.
    open: Vec<SegmentFile>,
    /// All segments. They are all reusable once the open WALs have been flushed.
    spares: Vec<SpareSegment>,
    last: u32,
    mismatch: Option<Mismatch>,
}

fn find_segments(wal: &Path, known: &FlushedPositions) -> Result<Segments, StartError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |cause| StartError::Segment { path, cause }
    };
    let mut found = Segments { open: Vec::new(), spares: Vec::new(), last: 0, mismatch: None };
    for entry in fs::read_dir(wal).map_err(failed(wal))? {
        let path = entry.map_err(failed(wal))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(id) = SegmentId::from_file_name(name) else {
            if name.starts_with("probe-") {
                fs::remove_file(&path).map_err(failed(&path))?;
            }
            continue;
        };
        found.last = found.last.max(id.0);
        let bytes = fs::metadata(&path).map_err(failed(&path))?.len();
        let head = read_first_block(&path).map_err(failed(&path))?;
        let header = SegmentHeader::read(&head);
        if let Ok(header) = header {
            found.mismatch = found.mismatch.or_else(|| check_segment(id, bytes, &header, known));
        }
        if !is_idle(header, known) {
            found.open.push(SegmentFile { id, bytes: head });
        }
        match SpareSegment::new(id, bytes) {
            Some(spare) => found.spares.push(spare),
            None => fs::remove_file(&path).map_err(failed(&path))?,
        }
    }
    if found.last == 0 && !known.by_shard.is_empty() {
        found.mismatch = Some(Mismatch::MissingLog);
    }
    Ok(found)
}

fn read_first_block(path: &Path) -> io::Result<Bytes> {
    use io::Read;
    let mut block = Vec::with_capacity(BLOCK);
    fs::File::open(path)?.take(BLOCK as u64).read_to_end(&mut block)?;
    Ok(block.into())
}

/// Checks that a segment is consistent with the LSM tree, and is not truncated.
fn check_segment(segment: SegmentId, bytes: u64, header: &SegmentHeader, known: &FlushedPositions) -> Option<Mismatch> {
    let (start, stated) = (header.log.start, header.bytes);
    if known.closed_below < start {
        return Some(Mismatch::StaleLsm { segment, start, known: known.closed_below });
    }
    (bytes < stated && !known.is_closed(header.log)).then_some(Mismatch::TruncatedSegment { segment, bytes, stated })
}

/// Returns whether a segment needs no replay, because it was never used or its WAL is closed.
fn is_idle(header: Result<SegmentHeader, HeaderError>, known: &FlushedPositions) -> bool {
    match header {
        Ok(header) => known.is_closed(header.log),
        Err(HeaderError::Blank) => true,
        Err(HeaderError::Format(_) | HeaderError::Corrupt) => false,
    }
}

/// Keeps a few of the largest segments of at most `max_bytes` for each worker, and deletes the others. Recovery reads
/// whole segments, so those of a node that had more memory would not fit. At least one segment stays, because otherwise
/// the next start would consider the WAL lost.
fn trim_spares(wal: &Path, spares: &mut Vec<SpareSegment>, cores: u16, bytes_max: u64) -> Result<(), StartError> {
    const SPARES_A_CORE: usize = 3;
    spares.sort_by_key(|spare| (bytes_max < spare.bytes, bytes_max.abs_diff(spare.bytes), spare.id));
    let fitting = spares.partition_point(|spare| spare.bytes <= bytes_max);
    let kept = (SPARES_A_CORE * usize::from(cores)).min(fitting).max(1).min(spares.len());
    for spare in spares.drain(kept..) {
        let path = wal.join(spare.id.to_string());
        fs::remove_file(&path).map_err(|cause| StartError::Segment { path, cause })?;
    }
    Ok(())
}
