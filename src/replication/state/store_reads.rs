//! Asynchronous reads from the local store: loads of single keys, range scans, and reads of the change log.

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::ShardState;
use super::continuations::{LoadPurpose, LogReader, ScanPurpose};
use crate::changes::LogQuery;
use crate::collections::table::Table;
use crate::ids::{LoadId, ScanId};
use crate::io::store::AdmissionError;
use crate::io::{Effect, LoadMode, LoadResult, Scan, ScanResult, Unreadable};

/// Maximum number of reads of the change log in flight. They outlive their requests if the disk hangs.
const MAX_LOG_READS: usize = 256;

/// The loads and scans in flight.
#[derive(Debug)]
pub(crate) struct StoreReads {
    loads: Table<LoadId, (Partition, LoadPurpose)>,
    scans: BTreeMap<ScanId, (Partition, ScanPurpose)>,
    log_reads: BTreeMap<ScanId, LogReader>,
    last_id: u64,
    /// For each partition that is or was suspended, the id of the last read whose result must be discarded.
    invalid_through: BTreeMap<Partition, u64>,
}

impl StoreReads {
    pub(crate) fn new(seed: u64) -> StoreReads {
        StoreReads {
            loads: Table::new(seed),
            scans: BTreeMap::new(),
            log_reads: BTreeMap::new(),
            last_id: 0,
            invalid_through: BTreeMap::new(),
        }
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

    /// Completes a load, and returns its continuation with the result to pass to it.
    pub(crate) fn on_loaded(&mut self, load: LoadId, result: LoadResult) -> (LoadPurpose, LoadResult) {
        let (partition, purpose) = self.loads.remove(&load).expect("a load completes only once");
        (purpose, self.validate(partition, load.0).and(result))
    }

    /// Completes a scan, and returns its continuation with the result to pass to it.
    pub(crate) fn on_scanned(&mut self, scan: ScanId, page: ScanResult) -> (ScanPurpose, ScanResult) {
        let (partition, purpose) = self.scans.remove(&scan).expect("a scan completes only once");
        (purpose, self.validate(partition, scan.0).and(page))
    }

    /// Completes a read of the change log, and returns its continuation.
    pub(crate) fn on_log_read(&mut self, id: ScanId) -> LogReader {
        self.log_reads.remove(&id).expect("a read completes only once")
    }

    /// Fails the partition's reads in flight, and those that start before [`StoreReads::resume`]. They might see either
    /// the old tree or the new one, which lacks the lost keys.
    pub(crate) fn suspend(&mut self, partition: Partition) {
        self.invalid_through.insert(partition, u64::MAX);
    }

    pub(crate) fn resume(&mut self, partition: Partition) {
        self.invalid_through.insert(partition, self.last_id);
    }

    fn validate(&self, partition: Partition, id: u64) -> Result<(), Unreadable> {
        if self.invalid_through.get(&partition).is_none_or(|last| id > *last) {
            return Ok(());
        }
        let reason = AdmissionError::Corrupt(partition).to_string();
        Err(Unreadable { reason, is_corrupt: true, is_undecodable: false })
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
        // Background work loads many keys at once, which then wait for each other.
        if !matches!(
            purpose,
            LoadPurpose::Hint(_) | LoadPurpose::Push(..) | LoadPurpose::Agree(..) | LoadPurpose::Settle(..)
        ) {
            self.lag.on_load(self.now.instant, id);
        }
        self.load_as(id, purpose, key, mode);
    }

    /// Starts a load with the id of one that has just completed, or with a new id.
    pub(super) fn load_as(&mut self, id: LoadId, purpose: LoadPurpose, key: Key, mode: LoadMode) {
        self.store_reads.loads.insert(id, (self.ring.partition(&key), purpose));
        self.effects.push(Effect::Load { load: id, key, mode });
    }

    /// Starts a read of the change log. Returns false if too many are in flight.
    #[must_use]
    pub(crate) fn read_change_log(&mut self, reader: LogReader, query: LogQuery) -> bool {
        if self.store_reads.log_reads.len() >= MAX_LOG_READS {
            return false;
        }
        let id = ScanId(self.store_reads.next_id());
        self.store_reads.log_reads.insert(id, reader);
        self.effects.push(Effect::ReadChangeLog { id, query });
        true
    }

    /// Starts scanning one page of a partition.
    pub(crate) fn scan(&mut self, purpose: ScanPurpose, scan: Scan) {
        let id = ScanId(self.store_reads.next_id());
        self.store_reads.scans.insert(id, (scan.partition, purpose));
        self.effects.push(Effect::Scan { id, scan });
    }
}
