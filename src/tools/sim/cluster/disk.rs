//! A node's simulated disk, which outlives its process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::VersionSet;
use sloop_replication::io::{LoadMode, Scan, ScanPage, Unreadable};
use sloop_store::changes::{ChangeLog, SimFiles};
use sloop_store::recovery::incremental::ReplayBatch;
use sloop_store::recovery::{CorruptPartitions, RecoveryConfig};
use sloop_store::sim_disk::{Rng, SimDisk, SimLsm};
use sloop_store::wal::{SegmentId, SpareSegment, check_log_ends, replay};
use sloop_store::{Flush, PartitionKey, TreeMap, UnflushedKey};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::env::Env;
use crate::coverage::CoveragePoint;
use crate::run_config::MIN_LARGE_SET_BYTES;

/// Size of a recovery batch, in bytes: enough for about 100 records.
const REPLAY_BATCH_BYTES: u64 = 50_000;

/// Probability in percent that the power fails again while recovery flushes a batch.
const RECOVERY_CRASH_PERCENT: usize = 10;

/// The WAL segments and the LSM tree of one node, and the disk faults that are injected into them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimStorage {
    /// The WAL segments.
    pub wal: SimDisk,
    pub lsm: SimLsm,
    pub changes: ChangeLog<SimFiles>,
    /// Whether a fault has ever hit the change log.
    pub has_change_log_fault: bool,
    /// Whether every page of the change log says that there is more, as when the writers outrun the consumer.
    pub is_log_endless: bool,
    /// Whether segment allocations and flushes fail for lack of space.
    pub is_full: bool,
    /// Whether only the reserve is left, so that puts are rejected but the node can still write.
    pub is_out_of_space: bool,
    /// Additional latency of each fsync.
    pub fsync_delay: Duration,
    /// Additional latency of the fsyncs that start in this first part of a second.
    pub fsync_stall: Duration,
    /// The seconds in which such a stall has held up a WAL write.
    pub stalled_seconds: BTreeSet<u64>,
    /// Whether the I/O threads hang, so that reads, scans and flushes do not complete.
    pub is_hung: bool,
    /// Whether reads of the running process fail with `EIO`.
    pub has_read_errors: bool,
    /// Keys whose blocks in the LSM tree are corrupt.
    pub corrupt_keys: BTreeSet<Key>,
    /// Whether the operator knows that they will stay corrupt, and so gives up a write that no other replica has.
    pub is_corruption_permanent: bool,
    /// Partitions that a rebuild of the running process is working on.
    pub rebuilding: BTreeSet<Partition>,
    /// Partitions whose rebuild may drop keys whatever the other replicas have.
    pub approved: BTreeSet<Partition>,
    /// Partitions that have lost their corrupt keys in a rebuild, and have not been restored yet.
    pub missing: BTreeSet<Partition>,
    /// A partition whose stored Merkle tree was corrupted, and has not been corrected by a scrub yet.
    pub corrupt_tree: Option<Partition>,
    /// Whether a WAL write has completed since the control thread was last notified of one.
    pub has_appended: bool,
    /// Number of keys that scans have read.
    #[cfg(test)]
    pub scanned_keys: usize,
    last_segment: u32,
}

impl SimStorage {
    /// Creates an empty disk for a node with these trees.
    pub(crate) fn new(map: TreeMap) -> SimStorage {
        SimStorage { lsm: SimLsm::new(map), ..SimStorage::default() }
    }

    /// Flushes and closes the WALs of the boots before `start`, starting over whenever the power fails meanwhile.
    ///
    /// # Errors
    /// If the disk is corrupt.
    pub(crate) fn recover(&mut self, start: u64, env: &mut Env) -> Result<(), String> {
        let mut rng = Rng::new(env.rng.next_u64());
        while !self.flush_logs(start, &mut rng, env)? {
            env.coverage.hit(CoveragePoint::RecoveryInterrupted);
        }
        let mut closing = Flush::default();
        closing.close_logs_before(start);
        self.lsm.start_flush(Arc::new(closing));
        self.lsm.finish_flushes();
        Ok(())
    }

    /// Flushes the records of all open WALs. Returns false if the power has failed.
    fn flush_logs(&mut self, start: u64, rng: &mut Rng, env: &mut Env) -> Result<bool, String> {
        let (ring, flushed) = (env.ring(), self.lsm.flushed_positions());
        let replayed = replay(&self.wal.files(), &flushed).map_err(|error| error.to_string())?;
        let mut ends = flushed.clone();
        replayed.advance(&mut ends);
        check_log_ends(&ends).map_err(|error| error.to_string())?;
        env.coverage.record_replay(&replayed, &flushed);
        if env.config.change_retention.is_some() {
            self.changes = ChangeLog::open(self.change_log().take_files(), start, &flushed, env.true_time());
            self.changes.recover(&replayed);
            self.changes.sync();
        }
        for batch in ReplayBatch::split(replayed, &flushed, ring, self.lsm.tree_map(), REPLAY_BATCH_BYTES) {
            let trees = self.lsm.merkle_trees();
            let versions = |key: &Key| self.lsm.get(&PartitionKey::of(ring, key));
            let tree = |partition| Ok(trees.tree(partition).cloned());
            let config = RecoveryConfig { ring, seed: rng.bits(), min_large_set_bytes: MIN_LARGE_SET_BYTES };
            let flush = batch.recover(config, &mut CorruptPartitions::default(), versions, tree);
            self.lsm.start_flush(Arc::new(flush.map_err(|error| error.to_string())?));
            if rng.percent(RECOVERY_CRASH_PERCENT) {
                self.lsm.crash(rng);
                return Ok(false);
            }
            self.lsm.finish_flushes();
        }
        Ok(true)
    }

    /// Makes writes to the change log fail while the disk is full.
    pub(crate) fn change_log(&mut self) -> &mut ChangeLog<SimFiles> {
        self.changes.files.is_failing = self.is_full;
        self.has_change_log_fault |= self.is_full;
        &mut self.changes
    }

    /// Starts allocating a segment. Returns `None` if the disk is full.
    pub(crate) fn allocate_segment(&mut self, bytes: u64) -> Option<SpareSegment> {
        if self.is_full {
            return None;
        }
        self.last_segment += 1;
        let spare = SpareSegment::new(SegmentId(self.last_segment), bytes)?;
        self.wal.create_segment(spare);
        Some(spare)
    }

    pub(super) fn check_readable(&self) -> Result<(), Unreadable> {
        if self.has_read_errors {
            return Err(Unreadable { reason: "I/O error".to_owned(), is_corrupt: false, is_undecodable: false });
        }
        Ok(())
    }

    pub(crate) fn get(&self, stored_key: &PartitionKey, mode: LoadMode) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        self.check_readable()?;
        if self.corrupt_keys.contains(&stored_key.key) {
            return Err(corruption_error());
        }
        self.lsm.load(stored_key, mode)
    }

    pub(crate) fn scan(&self, ring: Ring, scan: Scan, unflushed: Vec<UnflushedKey>) -> Result<ScanPage, Unreadable> {
        self.check_readable()?;
        if self.corrupt_keys.iter().any(|key| ring.partition(key) == scan.partition) {
            return Err(corruption_error());
        }
        self.lsm.scan(ring, scan, unflushed)
    }

    /// Returns the partitions that have corrupt keys.
    pub(super) fn corrupt_partitions(&self, ring: Ring) -> BTreeSet<Partition> {
        self.corrupt_keys.iter().map(|key| ring.partition(key)).collect()
    }

    fn is_stalled(&self, env: &Env) -> bool {
        Duration::from_micros(env.now.0 % 1_000_000) < self.fsync_stall
    }

    /// Returns the latency of a WAL write that starts now, and records whether it stalls.
    pub(crate) fn start_wal_write(&mut self, env: &mut Env) -> Duration {
        if self.is_stalled(env) {
            self.stalled_seconds.insert(env.now.0 / 1_000_000);
        }
        self.fsync_latency(env)
    }

    pub(crate) fn fsync_latency(&self, env: &mut Env) -> Duration {
        let latency = env.config.fsync_latency;
        let stall = if self.is_stalled(env) { self.fsync_stall } else { Duration::ZERO };
        stall + env.rng.duration(latency, 2 * latency) + env.rng.duration(self.fsync_delay / 2, self.fsync_delay)
    }

    /// Simulates a power failure: only some of the writes in flight survive.
    pub(crate) fn crash(&mut self, env: &mut Env) {
        self.wal.crash(env.rng.inner());
        self.changes.files.crash(|unsynced| env.rng.index(unsynced + 1));
        self.lsm.crash(env.rng.inner());
    }

    /// Simulates a process exit while the machine keeps running: the WAL writes in flight complete, but a flush stops
    /// at any of its trees.
    pub(crate) fn complete_writes(&mut self, env: &mut Env) {
        self.wal.sync();
        self.lsm.crash(env.rng.inner());
    }
}

fn corruption_error() -> Unreadable {
    Unreadable { reason: "a block is corrupt".to_owned(), is_corrupt: true, is_undecodable: false }
}
