//! A node's simulated disk, which outlives its process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::causality::VersionSet;
use sloop_protocol::io::{Scan, ScanPage, Unreadable};
use sloop_store::sim_disk::{SimDisk, SimLsm};
use sloop_store::wal::{SegmentId, SpareSegment};
use sloop_store::{PartitionKey, UnflushedKey};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::env::Env;

/// The WAL segments and the LSM tree of one node, and the disk faults that are injected into them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimStorage {
    /// The WAL segments.
    pub wal: SimDisk,
    pub lsm: SimLsm,
    /// Whether segment allocations and flushes fail for lack of space.
    pub is_full: bool,
    /// Additional latency of each fsync.
    pub fsync_delay: Duration,
    /// Whether the I/O threads hang, so that reads, scans and flushes do not complete.
    pub is_hung: bool,
    /// Keys whose blocks in the LSM tree are corrupt.
    pub corrupt_keys: BTreeSet<Key>,
    /// Partitions that were discarded because they contained corrupt keys, and have not been restored yet.
    pub missing: BTreeSet<Partition>,
    /// A partition whose stored Merkle tree was corrupted, and has not been corrected by a scrub yet.
    pub corrupt_tree: Option<Partition>,
    /// Whether a WAL write has completed since the control thread was last notified of one.
    pub has_appended: bool,
    last_segment: u32,
}

impl SimStorage {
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

    pub(crate) fn get(&self, stored_key: &PartitionKey) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        if self.corrupt_keys.contains(&stored_key.key) {
            return Err(corruption_error());
        }
        self.lsm.get(stored_key)
    }

    pub(crate) fn scan(&self, ring: Ring, scan: Scan, unflushed: Vec<UnflushedKey>) -> Result<ScanPage, Unreadable> {
        if self.corrupt_keys.iter().any(|key| ring.partition(key) == scan.partition) {
            return Err(corruption_error());
        }
        self.lsm.scan(ring, scan, unflushed)
    }

    /// Discards the partitions of corrupt keys. The node will restore them from the other replicas.
    pub(super) fn discard_corrupt_partitions(&mut self, ring: Ring) {
        let corrupt = std::mem::take(&mut self.corrupt_keys);
        let partitions: BTreeSet<Partition> = corrupt.iter().map(|key| ring.partition(key)).collect();
        self.lsm.drop_partitions(ring, &partitions, &corrupt);
        self.missing.extend(partitions);
    }

    pub(crate) fn fsync_latency(&self, env: &mut Env) -> Duration {
        let latency = env.config.fsync_latency;
        env.rng.duration(latency, 2 * latency) + env.rng.duration(self.fsync_delay / 2, self.fsync_delay)
    }

    /// Simulates a power failure: only some of the writes in flight survive.
    pub(crate) fn crash(&mut self, env: &mut Env) {
        self.wal.crash(env.rng.inner());
        self.lsm.crash(env.rng.inner());
    }

    /// Simulates a process exit while the machine keeps running: all writes in flight complete.
    pub(crate) fn complete_writes(&mut self) {
        self.wal.sync();
        self.lsm.finish_flushes();
    }
}

fn corruption_error() -> Unreadable {
    Unreadable { reason: "a block is corrupt".to_owned(), is_corrupt: true, is_undecodable: false }
}
