//! Asynchronous reads from the local store: loads of single keys, and range scans.

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::ShardState;
use super::continuations::{LoadPurpose, ScanPurpose};
use crate::ids::{LoadId, ScanId};
use crate::io::{Effect, LoadMode, Scan};
use crate::table::Table;

/// The loads and scans in flight.
#[derive(Debug)]
pub(crate) struct StoreReads {
    loads: Table<LoadId, (Partition, LoadPurpose)>,
    scans: BTreeMap<ScanId, ScanPurpose>,
    last_id: u64,
}

impl StoreReads {
    pub(crate) fn new(seed: u64) -> StoreReads {
        StoreReads { loads: Table::new(seed), scans: BTreeMap::new(), last_id: 0 }
    }

    pub(crate) fn loads_in_flight(&self) -> usize {
        self.loads.len()
    }

    pub(crate) fn scans_in_flight(&self) -> usize {
        self.scans.len()
    }

    pub(crate) fn loads_of(&self, partition: Partition) -> Vec<LoadId> {
        self.loads.keys_where(|(other, _)| *other == partition)
    }

    pub(crate) fn on_loaded(&mut self, load: LoadId) -> LoadPurpose {
        let (_, purpose) = self.loads.remove(&load).expect("a load completes only once");
        purpose
    }

    pub(crate) fn on_scanned(&mut self, scan: ScanId) -> ScanPurpose {
        self.scans.remove(&scan).expect("a scan completes only once")
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl ShardState {
    /// Starts loading the newest durable versions of a key.
    pub(crate) fn load(&mut self, purpose: LoadPurpose, key: Key, mode: LoadMode) {
        let id = LoadId(self.store_reads.next_id());
        self.load_as(id, purpose, key, mode);
    }

    /// Starts a load with the id of one that has just completed, or with a new id.
    pub(super) fn load_as(&mut self, id: LoadId, purpose: LoadPurpose, key: Key, mode: LoadMode) {
        self.store_reads.loads.insert(id, (self.ring.partition(&key), purpose));
        self.effects.push(Effect::Load { load: id, key, mode });
    }

    /// Starts scanning one page of a partition.
    pub(crate) fn scan(&mut self, purpose: ScanPurpose, scan: Scan) {
        let id = ScanId(self.store_reads.next_id());
        self.store_reads.scans.insert(id, purpose);
        self.effects.push(Effect::Scan { id, scan });
    }
}
