//! The part of a node that survives its process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::causality::VersionSet;
use sloop_protocol::io::{Scan, ScanPage, Unreadable};
use sloop_store::sim_disk::{SimDisk, SimLsm};
use sloop_store::wal::{SegmentId, SpareSegment};
use sloop_store::{PartitionKey as StorePlace, UnflushedKey};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use super::env::Env;

/// The log files and the LSM tree of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    /// The segments of the log.
    pub disk: SimDisk,
    pub tree: SimLsm,
    /// The disk has no room for new segments and flushes.
    pub is_full: bool,
    /// Additional time of each sync.
    pub lag: Duration,
    /// The store threads hang: reads, scans and flushes do not end.
    pub hangs: bool,
    /// Keys that cannot be read from the tree.
    pub damaged: BTreeSet<Key>,
    /// Partitions that a start has dropped because of such keys. The node has not copied these partitions again yet.
    pub missing: BTreeSet<Partition>,
    /// A partition with a wrong Merkle tree, because of a fault. No scrub has corrected the tree on the disk yet.
    pub corrupt_tree: Option<Partition>,
    /// A log write has ended since the membership was last told.
    pub has_appended: bool,
    segments: u32,
}

impl Store {
    /// Begins to prepare a segment; `None` if there is no room.
    pub(crate) fn prepare(&mut self, bytes: u64) -> Option<SpareSegment> {
        if self.is_full {
            return None;
        }
        self.segments += 1;
        let spare = SpareSegment::new(SegmentId(self.segments), bytes)?;
        self.disk.create_segment(spare);
        Some(spare)
    }

    pub(crate) fn get(&self, place: &StorePlace) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        match self.damaged.contains(&place.key) {
            true => Err(damage()),
            false => self.tree.get(place),
        }
    }

    pub(crate) fn scan(&self, ring: Ring, of: Scan, newer: Vec<UnflushedKey>) -> Result<ScanPage, Unreadable> {
        match self.damaged.iter().any(|key| ring.partition(key) == of.partition) {
            true => Err(damage()),
            false => self.tree.scan(ring, of, newer),
        }
    }

    /// Leaves out the partitions of damaged keys. The node will copy them from the other owners.
    pub(super) fn leave_out_damaged(&mut self, ring: Ring) {
        let damaged = std::mem::take(&mut self.damaged);
        let partitions: BTreeSet<Partition> = damaged.iter().map(|key| ring.partition(key)).collect();
        self.tree.drop_partitions(ring, &partitions, &damaged);
        self.missing.extend(partitions);
    }

    pub(crate) fn sync_time(&self, env: &mut Env) -> Duration {
        let sync = env.config.fsync_latency;
        let lag = self.lag;
        env.rng.duration(sync, 2 * sync) + env.rng.duration(lag / 2, lag)
    }

    /// The power fails. Only some of the writes in flight survive.
    pub(crate) fn crash(&mut self, env: &mut Env) {
        self.disk.crash(env.rng.inner());
        self.tree.crash(env.rng.inner());
    }

    /// The process ends, but not the machine. All writes in flight are completed.
    pub(crate) fn settle(&mut self) {
        self.disk.sync();
        self.tree.finish_flushes();
    }
}

fn damage() -> Unreadable {
    Unreadable { reason: "a block is damaged".to_owned(), is_corrupt: true, is_undecodable: false }
}
