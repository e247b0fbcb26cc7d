//! Crash recovery: opens the data directory, and replays the WALs of earlier boots into the LSM tree.

mod consistency;
mod corruption;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use sloop_lsm::{Ballast, Lsm, LsmError, Tree};
use sloop_replication::causality::AcceptorRecord;
use sloop_replication::io::{Hint, Unreadable};
use sloop_replication::limits::MIN_LARGE_SET_BYTES;
use sloop_replication::merkle::MerkleTrees;
use sloop_store::changes::ChangeLog;
use sloop_store::dedup::LoadedDedupEntries;
use sloop_store::recovery::incremental::{ReplayBatch, ReplaySegment};
use sloop_store::recovery::{CorruptPartitions, RecoveryConfig};
use sloop_store::wal::segment::{BLOCK, HeaderError, SegmentHeader};
use sloop_store::wal::{Replay, SegmentFile, SegmentId, SpareSegment, check_log_ends};
use sloop_store::{Flush, FlushedPositions, PartitionKey};
use sloop_wire::ring::{Partition, Ring, ShardMap};
use sloop_wire::types::{ActorId, Key, NodeId, WallTime};

use self::consistency::find_mismatch;
use self::corruption::{open_store, read_acceptors, read_merkle_trees, skip_reused_segments, suspend};
use super::config::{Mismatch, NodeConfig, StartError};
use super::memory::{FIRST_SEGMENT_BYTES, MAX_SEGMENT_BYTES, MemoryBudget};
use crate::clock::Clock;
use crate::data_dir::corruption::Corruption;
use crate::data_dir::{DataDir, wal_heads};
use crate::disk_threads::change_log::ChangeDir;
use crate::entropy;

/// The state of a node after recovery.
pub struct Recovered {
    /// The data directory, locked.
    pub data_dir: DataDir,
    /// The LSM tree, with all acknowledged writes.
    pub lsm: Lsm,
    /// The corruption that is left to repair.
    pub corruption: Corruption,
    pub metadata: Metadata,
    pub ring: Ring,
    /// Each worker's actor, and the last counter that the actor has used.
    pub actors: Vec<(ActorId, u64)>,
    /// WAL segments that can be reused.
    pub spares: Vec<SpareSegment>,
    /// The highest segment number in use.
    pub last_segment: u32,
    /// The change log, if the node keeps one.
    pub change_log: Option<ChangeLog<ChangeDir>>,
}

/// Opens the data directory, and replays its WALs into the LSM trees.
///
/// # Errors
/// If the directory is locked or unreadable, its files are inconsistent, or it is corrupt beyond repair.
pub fn open(config: &NodeConfig, memory: &MemoryBudget) -> Result<Recovered, StartError> {
    let mut data_dir = DataDir::open(&config.data_dir, config.bootstrap)?;
    data_dir.mark_first_boot(config.cores)?;
    let ballast = Ballast::new(data_dir.ballast_path(), data_dir.wal_dir(), config.cores);
    let is_short_of_space = ballast.release_for_recovery();
    let lsm = open_store(&data_dir, memory)?;
    let ring = Ring::new(data_dir.identity.partitions);
    let (flushed, mut scan) = find_unflushed(&data_dir, &lsm)?;
    if let Some(cause) = scan.mismatch {
        return Err(StartError::Inconsistent { dir: config.data_dir.clone(), cause });
    }

    let segments = ReplaySegment::plan(scan.open.clone());
    let wals =
        WalReplayer { data_dir: &data_dir, lsm: &lsm, ring, segments: &segments, batch_bytes: memory.flush_bytes };
    let log_ends = wals.check(flushed.clone())?;
    let mut corruption = Corruption::read(data_dir.path())?;
    for id in lsm.incomplete_trees() {
        suspend(&mut corruption, &lsm, lsm.tree_map().partitions_of(*id, ring));
    }
    if let Some(cause) = find_mismatch(&data_dir, &scan.open, &log_ends, &corruption)? {
        return Err(StartError::Inconsistent { dir: config.data_dir.clone(), cause });
    }
    // Up to here, recovery has not modified any readable data.
    let mut change_log = open_change_log(config, &data_dir, &flushed);
    wals.flush(flushed, &mut corruption, change_log.as_mut(), |segment| {
        if is_short_of_space && segment.is_sealed {
            scan.spares.retain(|spare| spare.id != segment.segment);
            remove_segment(&data_dir.wal_dir(), segment.segment)?;
        }
        Ok(())
    })?;
    let cores = ShardMap { count: config.cores, salt: data_dir.identity.salt };
    let metadata = Metadata::read(&lsm, ring, cores, memory, &mut corruption)?;
    if !corruption.trees.is_empty() {
        corruption.write(data_dir.path())?;
        for tree in corruption.trees.iter().map(|id| lsm.tree(*id)) {
            tracing::error!(tree = %tree.id(), path = %tree.path().display(), "a tree is corrupt: rebuilding it");
        }
    }
    if scan.spares.is_empty() {
        scan.last += 1;
        scan.spares.push(create_first_segment(&data_dir.wal_dir(), SegmentId(scan.last))?);
    }
    wal_heads::allocate(&data_dir.wal_heads_path(), config.cores)?;
    // Record this boot, and close the WALs of earlier ones.
    let new_actors: Vec<_> =
        (0..config.cores).map(|_| ActorId::new(NodeId::from_name(&config.name), entropy::random_u64())).collect();
    let actors = data_dir.record_boot(entropy::random_u64(), &new_actors)?;
    let mut closing = Flush::default();
    closing.close_logs_before(data_dir.identity.boot_count);
    lsm.write_flush(&closing)?;
    for segment in &scan.stubs {
        remove_segment(&data_dir.wal_dir(), *segment)?;
    }
    trim_spares(&data_dir.wal_dir(), &mut scan.spares, config.cores, MAX_SEGMENT_BYTES)?;
    let lsm = lsm.with_reserve(ballast);
    let SegmentScan { spares, last: last_segment, .. } = scan;
    Ok(Recovered { data_dir, lsm, corruption, metadata, ring, actors, spares, last_segment, change_log })
}

/// Opens the change log for the boot that is about to be recorded, or deletes it if the node keeps none.
fn open_change_log(
    config: &NodeConfig,
    data_dir: &DataDir,
    flushed: &FlushedPositions,
) -> Option<ChangeLog<ChangeDir>> {
    let path = data_dir.changes_dir();
    if config.change_retention.is_some() {
        let boot = data_dir.identity.boot_count + 1;
        return Some(ChangeLog::open(ChangeDir::new(path), boot, flushed, Clock::start().now().wall));
    }
    if path.exists() {
        let error = fs::remove_dir_all(&path).err().map(tracing::field::display);
        tracing::warn!(path = %path.display(), error, "deleting the change log, because `change_retention` is off");
    }
    None
}

/// Finds the WAL segments, and the positions from which they have to be replayed.
fn find_unflushed(data_dir: &DataDir, lsm: &Lsm) -> Result<(FlushedPositions, SegmentScan), StartError> {
    let mut flushed = lsm.flushed_positions();
    let has_lost_positions = !lsm.incomplete_trees().is_empty();
    if has_lost_positions {
        // A boot is recorded only after it has flushed all earlier WALs.
        flushed.closed_below = flushed.closed_below.max(data_dir.identity.boot_count);
    }
    let mut scan = find_segments(&data_dir.wal_dir(), &flushed)?;
    if scan.last == 0 && data_dir.identity.boot_count > 0 {
        scan.mismatch = Some(Mismatch::MissingLog);
    }
    if has_lost_positions {
        skip_reused_segments(&mut flushed, &scan.open);
    }
    Ok((flushed, scan))
}

/// The entries of the LSM trees other than user data.
pub struct Metadata {
    pub acceptors: BTreeMap<Partition, AcceptorRecord>,
    pub merkle_trees: MerkleTrees,
    pub operations: LoadedDedupEntries,
    pub hints: Vec<(Key, Hint)>,
    /// The time of the garbage collection clock, as saved by an earlier boot.
    pub clock: Option<WallTime>,
}

impl Metadata {
    /// Reads everything that is readable, and adds the rest to `corruption`.
    fn read(
        lsm: &Lsm,
        ring: Ring,
        cores: ShardMap,
        memory: &MemoryBudget,
        corruption: &mut Corruption,
    ) -> Result<Metadata, LsmError> {
        let mut hints = Vec::new();
        for tree in lsm.trees() {
            // Losing a hint loses no data: anti-entropy or cleanup sends its key to the replicas.
            let stored = tree.unless_corrupt(Tree::hints, &mut corruption.trees)?.unwrap_or_default();
            hints.extend(stored.into_iter().map(|(stored_key, hint)| (stored_key.key, hint)));
        }
        Ok(Metadata {
            acceptors: read_acceptors(lsm, ring, corruption)?,
            merkle_trees: read_merkle_trees(lsm, ring, corruption)?,
            operations: lsm.load_dedup_blocks(cores, memory.max_dedup_operations, &mut corruption.trees)?,
            hints,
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

    /// Flushes the records to the LSM trees in batches, and calls `on_flushed` after each segment. Suspends the
    /// partitions whose records need unreadable data.
    fn flush(
        &self,
        mut flushed: FlushedPositions,
        corruption: &mut Corruption,
        mut change_log: Option<&mut ChangeLog<ChangeDir>>,
        mut on_flushed: impl FnMut(&ReplaySegment) -> Result<(), StartError>,
    ) -> Result<(), StartError> {
        let corrupt = &mut CorruptPartitions {
            corruption_detected: !corruption.trees.is_empty(),
            partitions: corruption.suspended.clone(),
        };
        let WalReplayer { data_dir, lsm, ring, batch_bytes, .. } = *self;
        let mut keys = 0;
        let mut bytes = 0;
        let mut can_compact = true;
        for segment in self.segments {
            let replayed = self.replay(segment, &mut flushed)?;
            if let Some(change_log) = &mut change_log {
                change_log.recover(&replayed);
                change_log.sync();
            }
            for batch in ReplayBatch::split(replayed, &lsm.flushed_positions(), ring, lsm.tree_map(), batch_bytes) {
                let unreadable = |error: LsmError| Unreadable {
                    reason: error.to_string(),
                    is_corrupt: error.is_corruption(),
                    is_undecodable: error.is_undecodable(),
                };
                let base = |key: &Key| {
                    let versions = lsm.bad_sectors().read(|| lsm.get(&PartitionKey::of(ring, key)));
                    Ok(versions.map_err(unreadable)?.map(Arc::new))
                };
                let tree = |partition| {
                    lsm.bad_sectors().read(|| lsm.tree_of(partition).merkle_tree(partition)).map_err(unreadable)
                };
                let failed = |cause| StartError::Recovery { dir: data_dir.path().to_owned(), cause };
                let config =
                    RecoveryConfig { ring, seed: entropy::random_u64(), min_large_set_bytes: MIN_LARGE_SET_BYTES };
                let flush = batch.recover(config, corrupt, base, tree).map_err(failed)?;
                if corrupt.partitions != corruption.suspended {
                    // Persist the corruption state first, so that a restart after a crash does not trust the incomplete
                    // partitions.
                    suspend(corruption, lsm, corrupt.partitions.iter().copied());
                    corruption.write(data_dir.path())?;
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
            on_flushed(segment)?;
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

struct SegmentScan {
    /// The first block of each segment of an open WAL, meaning one that may have unflushed records.
    open: Vec<SegmentFile>,
    /// All segments. They are all reusable once the open WALs have been flushed.
    spares: Vec<SpareSegment>,
    /// The segments that are too small for a record, as after a crash during their creation.
    stubs: Vec<SegmentId>,
    last: u32,
    mismatch: Option<Mismatch>,
}

fn find_segments(wal_dir: &Path, flushed: &FlushedPositions) -> Result<SegmentScan, StartError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |cause| StartError::Segment { path, cause }
    };
    let mut scan = SegmentScan { open: Vec::new(), spares: Vec::new(), stubs: Vec::new(), last: 0, mismatch: None };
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
            None => scan.stubs.push(id),
        }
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
        remove_segment(wal_dir, spare.id)?;
    }
    Ok(())
}

/// Creates a blank segment, so that a node that has booted has one, and can tell if its WAL is deleted.
fn create_first_segment(wal_dir: &Path, id: SegmentId) -> Result<SpareSegment, StartError> {
    let path = wal_dir.join(id.to_string());
    let sync = |path: &Path| fs::File::open(path)?.sync_all();
    let created = fs::write(&path, vec![0; FIRST_SEGMENT_BYTES as usize]).and_then(|()| sync(&path).and(sync(wal_dir)));
    created.map_err(|cause| StartError::Segment { path, cause })?;
    Ok(SpareSegment { id, bytes: FIRST_SEGMENT_BYTES })
}

/// Deletes a segment whose records have all been flushed. The directory is fsynced, because some file systems reuse the
/// space only then.
fn remove_segment(wal_dir: &Path, segment: SegmentId) -> Result<(), StartError> {
    let path = wal_dir.join(segment.to_string());
    let removed = fs::remove_file(&path).and_then(|()| fs::File::open(wal_dir)?.sync_all());
    removed.map_err(|cause| StartError::Segment { path, cause })
}
