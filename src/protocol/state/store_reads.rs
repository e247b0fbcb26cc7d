//! Asynchronous reads from the local store: loads of single keys, and range scans.

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::ShardState;
use super::continuations::{LoadPurpose, ScanPurpose};
use crate::ids::{LoadId, ScanId};
use crate::io::{Effect, Scan};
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
        self.loads.keys_where(|(of, _)| *of == partition)
    }

    pub(crate) fn on_loaded(&mut self, load: LoadId) -> LoadPurpose {
        let ended = self.loads.remove(&load);
        ended.unwrap_or_else(|| unreachable!("load {load:?} ended twice")).1
    }

    pub(crate) fn on_scanned(&mut self, scan: ScanId) -> ScanPurpose {
        self.scans.remove(&scan).unwrap_or_else(|| unreachable!("scan {scan:?} ended twice"))
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl ShardState {
    /// Starts loading the newest durable versions of a key.
    pub(crate) fn load(&mut self, load: LoadPurpose, key: Key) {
        let id = LoadId(self.store_reads.next_id());
        self.store_reads.loads.insert(id, (self.ring.partition(&key), load));
        self.effects.push(Effect::Load { load: id, key });
    }

    /// Starts scanning one page of a partition.
    pub(crate) fn scan(&mut self, why: ScanPurpose, of: Scan) {
        let scan = ScanId(self.store_reads.next_id());
        self.store_reads.scans.insert(scan, why);
        self.effects.push(Effect::Scan { id: scan, scan: of });
    }
}
