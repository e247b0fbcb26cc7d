//! Proves that a key is absent without reading the LSM tree, so that the first write of a key needs no reader thread.
//!
//! Each partition has a 32-bit fingerprint for some of its keys, and never one for a key that does not exist. If it has
//! as many fingerprints as keys, it therefore has them all. A partition starts without any, and is complete once each
//! of the keys that it had at startup has been read or removed.

use hashbrown::HashTable;
use sloop_replication::collections::table::SeededHasher;
use sloop_wire::ring::Partition;

/// Maximum memory per fingerprint in bytes, just after its table has grown.
const FINGERPRINT_BYTES: u64 = 12;

/// The fingerprints of one shard's keys.
pub(super) struct KeyFilter {
    hasher: SeededHasher,
    /// Indexed by partition. Two keys with the same fingerprint may both have an entry.
    partitions: Vec<HashTable<u32>>,
    len: u64,
    max_len: u64,
}

impl KeyFilter {
    /// Creates an empty filter that uses about `max_bytes` at most.
    pub(super) fn new(partitions: u16, max_bytes: u64, seed: u64) -> KeyFilter {
        KeyFilter {
            hasher: SeededHasher::new(seed),
            partitions: vec![HashTable::new(); partitions.into()],
            len: 0,
            max_len: max_bytes / FINGERPRINT_BYTES,
        }
    }

    /// Returns whether a key is certainly not among the `key_count` keys of its partition.
    pub(super) fn excludes(&self, partition: Partition, key_count: u64, key: &[u8]) -> bool {
        self.is_complete(partition, key_count) && !self.contains(partition, key)
    }

    fn is_complete(&self, partition: Partition, key_count: u64) -> bool {
        self.partitions[usize::from(partition.0)].len() as u64 == key_count
    }

    fn contains(&self, partition: Partition, key: &[u8]) -> bool {
        let fingerprint = self.hasher.hash(key) as u32;
        self.partitions[usize::from(partition.0)].find(spread(fingerprint), |other| *other == fingerprint).is_some()
    }

    /// Records a key that was absent. If the filter is full, the key's partition makes room for the others.
    pub(super) fn on_created(&mut self, partition: Partition, key: &[u8]) {
        if self.len >= self.max_len {
            return self.clear(partition);
        }
        let fingerprint = self.hasher.hash(key) as u32;
        self.partitions[usize::from(partition.0)]
            .insert_unique(spread(fingerprint), fingerprint, |other| spread(*other));
        self.len += 1;
    }

    /// Records a key that has been read from the LSM tree, and still exists.
    pub(super) fn on_found(&mut self, partition: Partition, key_count: u64, key: &[u8]) {
        if self.len < self.max_len && !self.is_complete(partition, key_count) && !self.contains(partition, key) {
            self.on_created(partition, key);
        }
    }

    pub(super) fn on_removed(&mut self, partition: Partition, key: &[u8]) {
        let fingerprint = self.hasher.hash(key) as u32;
        let table = &mut self.partitions[usize::from(partition.0)];
        if let Ok(entry) = table.find_entry(spread(fingerprint), |other| *other == fingerprint) {
            entry.remove();
            self.len -= 1;
        }
        if table.len() < table.capacity() / 4 {
            table.shrink_to_fit(|other| spread(*other));
        }
    }

    /// Forgets the keys of a partition.
    pub(super) fn clear(&mut self, partition: Partition) {
        self.len -= std::mem::take(&mut self.partitions[usize::from(partition.0)]).len() as u64;
    }
}

/// Turns a fingerprint into a hash, of which the table uses both the lowest and the highest bits.
fn spread(fingerprint: u32) -> u64 {
    u64::from(fingerprint) << 32 | u64::from(fingerprint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: Partition = Partition(0);

    #[test]
    fn proves_absence_only_once_it_knows_all_keys() {
        let mut filter = KeyFilter::new(1, 1_024, 7);
        filter.on_created(PARTITION, b"new");
        filter.on_found(PARTITION, 3, b"read");
        filter.on_found(PARTITION, 3, b"read");
        assert!(!filter.excludes(PARTITION, 3, b"old"));

        filter.on_removed(PARTITION, b"old");
        assert!(filter.excludes(PARTITION, 2, b"old"));
        assert!(!filter.excludes(PARTITION, 2, b"new") && !filter.excludes(PARTITION, 2, b"read"));
    }

    #[test]
    fn full_filter_proves_nothing() {
        let mut filter = KeyFilter::new(1, FINGERPRINT_BYTES, 7);
        filter.on_created(PARTITION, b"a");
        filter.on_created(PARTITION, b"b");
        assert!(!filter.excludes(PARTITION, 2, b"a") && !filter.excludes(PARTITION, 2, b"b"));
    }
}
