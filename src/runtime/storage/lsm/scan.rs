//! Scans of a partition, one page at a time.

use std::ops::Bound;
use std::sync::Arc;

use fjall::UserKey;
use sloop_protocol::io::{Scan, ScanPage};
use sloop_protocol::merkle::LeafIndex;
use sloop_protocol::scan::Scanner;
use sloop_store::{PartitionKey, UnflushedKey, keyspace};
use sloop_wire::ring::{Partition, Ring};

use super::{LsmError, Tree, YIELD_ENTRIES};

/// Number of value bytes after which a scan yields.
const YIELD_BYTES: usize = 4 * 1024 * 1024;

/// Maximum number of keys read per scan page. This takes tens of milliseconds, during which other scans wait.
const MAX_SCAN_KEYS: usize = 32_768;

/// Maximum number of value bytes read per scan page.
const MAX_SCAN_BYTES: usize = 16 * YIELD_BYTES;

impl Tree {
    /// Returns one page of a partition scan, merged with `newer`: the unflushed keys from the memtable, sorted by key.
    /// A page reads at most 32,768 keys or 64 MiB of values.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block.
    pub fn scan(&self, ring: Ring, scan: Scan, newer: Vec<UnflushedKey>) -> Result<ScanPage, LsmError> {
        let mut scanner = Scanner::new(scan.mode);
        let mut newer = newer.into_iter().peekable();
        let after = scan.after.map(|key| PartitionKey { partition: scan.partition, key });
        let range = page_range(scan.partition, &scan.prefix, after.as_ref());
        // Avoid reading blob files for keys outside the requested Merkle leaves.
        let is_wanted = |raw_key: &UserKey| {
            PartitionKey::from_data_key(raw_key).is_ok_and(|key| scan.leaves.contains(LeafIndex::of(ring, &key.key)))
        };
        let mut read_bytes = 0;
        let mut bytes_since_yield = 0;
        for (index, entry) in range.into_iter().flat_map(|range| self.data.range(range)).enumerate() {
            if index % YIELD_ENTRIES == YIELD_ENTRIES - 1 || bytes_since_yield >= YIELD_BYTES {
                bytes_since_yield = 0;
                std::thread::yield_now();
            }
            let (raw_key, value) = entry.into_inner_if(is_wanted).map_err(|cause| self.read_error(cause))?;
            let bytes = value.as_ref().map_or(0, |value| value.len());
            read_bytes += bytes;
            bytes_since_yield += bytes;
            let key = PartitionKey::from_data_key(&raw_key).map_err(|cause| self.entry_error(cause))?.key;
            while let Some(before) = newer.next_if(|before| before.key < key) {
                if scanner.push(before.key, before.versions).is_break() {
                    return Ok(scanner.finish());
                }
            }
            let versions = match (newer.next_if(|newer| newer.key == key), value) {
                (Some(newer), _) => newer.versions,
                (None, Some(value)) => self.decode_or_skip(&key, &value).map(Arc::new),
                (None, None) => None,
            };
            if scanner.push(key.clone(), versions).is_break() {
                return Ok(scanner.finish());
            }
            if index == MAX_SCAN_KEYS || read_bytes >= MAX_SCAN_BYTES {
                return Ok(scanner.finish_after(key));
            }
        }
        for unflushed in newer {
            if scanner.push(unflushed.key, unflushed.versions).is_break() {
                break;
            }
        }
        Ok(scanner.finish())
    }
}

/// A range of raw LSM keys.
type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Returns the LSM key range for the keys of `partition` that start with `prefix` and sort after `after`, or `None` if
/// that range is empty.
pub(super) fn page_range(partition: Partition, prefix: &[u8], after: Option<&PartitionKey>) -> Option<KeyRange> {
    let from = keyspace::data_key(partition, prefix);
    let mut end = from.clone();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    *end.last_mut().expect("a data key does not start with 255") += 1;
    let after = after.map(PartitionKey::data_key).filter(|after| from <= *after);
    let start = match after {
        Some(after) if end <= after => return None,
        Some(after) => Bound::Excluded(after),
        None => Bound::Included(from),
    };
    Some((start, Bound::Excluded(end)))
}
