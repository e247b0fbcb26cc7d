//! A sparse index of the keys in one table, which tells a listing which Merkle leaves it can skip.
//!
//! A table sorts its keys by partition and leaf, so the keys with a prefix may be anywhere in it. The index sorts them
//! by name instead, and cuts them into groups. It stores the first name of each group, and the group and leaf of each
//! key. A range of names therefore yields the leaves of its own keys, and those of at most two groups of neighbours.
//!
//! Tables never change, so an index is never updated. It is built in segments, each from a part of the table.

use std::ops::Range;

use sloop_replication::io::scan::{Bounds, successor};
use sloop_replication::merkle::{LEAVES_PER_TREE, LeafSet};
use sloop_store::{PartitionKey, keyspace};
use sloop_wire::ring::Partition;

/// Number of keys in a group. Each key in excess of a range costs a seek, and each group the memory for a name.
const GROUP_KEYS: usize = 8;

/// The cost of indexing a key, in addition to its size and that of its value, in bytes of a sequential read.
const KEY_COST_BYTES: usize = 64;

/// The cost at which a segment ends. Building it takes tens of milliseconds, during which other scans wait.
pub(super) const SEGMENT_COST_BYTES: usize = 16 * 1024 * 1024;

/// Number of a partition's keys in a range from which a lookup gives up. That many fill nearly all leaves.
const MAX_MATCHES: usize = 16 * LEAVES_PER_TREE;

const LEAVES: u32 = LEAVES_PER_TREE as u32;

/// The index of the first part of a table.
pub(super) struct NameIndex {
    segments: Vec<Segment>,
    /// The LSM key at which the rest of the table starts, or `None` if the index is complete.
    rest: Option<Vec<u8>>,
    bytes: usize,
}

/// The next part of an index. It is built without the index's lock, which flushes and compactions need too.
pub(super) struct Extension {
    segment: Option<Segment>,
    /// The new [`NameIndex::rest`].
    rest: Option<Vec<u8>>,
}

struct Segment {
    /// The first name of each group, and then the last name of all.
    fences: Names,
    /// For each key of a partition, its group times [`LEAVES`] plus its leaf. Both levels are sorted.
    partitions: Vec<(Partition, Box<[u32]>)>,
}

/// A list of names in one allocation.
#[derive(Default)]
struct Names {
    bytes: Vec<u8>,
    ranges: Vec<Range<u32>>,
}

impl NameIndex {
    pub(super) fn new() -> NameIndex {
        NameIndex { segments: Vec::new(), rest: Some(keyspace::DATA_PREFIX.to_vec()), bytes: 0 }
    }

    /// Returns the memory usage, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the index includes all keys of a partition.
    fn covers(&self, partition: Partition) -> bool {
        let prefix = keyspace::data_prefix(partition);
        self.rest.as_ref().is_none_or(|rest| rest[..] > prefix[..] && !rest.starts_with(&prefix))
    }

    /// Returns a superset of the leaves in which the table has keys within `bounds`, or `None` if the index does not
    /// reach that far.
    pub(super) fn leaves(&self, partition: Partition, bounds: &Bounds) -> Option<LeafSet> {
        let leaves = self.segments.iter().map(|segment| segment.leaves(partition, bounds).0);
        self.covers(partition).then(|| LeafSet(leaves.fold(0, |all, leaves| all | leaves)))
    }

    /// Returns the LSM key at which the next segment starts, if a partition needs one.
    pub(super) fn next_start(&self, partition: Partition) -> Option<Vec<u8>> {
        if self.covers(partition) { None } else { self.rest.clone() }
    }

    /// Adds what was read from `start` on, unless the index has been dropped or extended in the meantime.
    pub(super) fn extend(&mut self, start: &[u8], Extension { segment, rest }: Extension) {
        if self.rest.as_deref() == Some(start) {
            self.bytes += segment.as_ref().map_or(0, Segment::bytes);
            self.segments.extend(segment);
            self.rest = rest;
        }
    }
}

impl Extension {
    /// Builds a segment from the keys and value sizes that follow [`NameIndex::next_start`], and returns it with its
    /// cost. An entry is `None` if it is unreadable, which the scans of its partition will report. Nothing is built
    /// then, at the full cost, so that the next attempt waits.
    pub(super) fn read(
        entries: impl Iterator<Item = Option<(impl AsRef<[u8]>, usize)>>,
        max_cost: usize,
    ) -> (Option<Extension>, usize) {
        let mut names = Names::default();
        let mut places = Vec::new();
        let mut cost = 0;
        let mut rest = None;
        for entry in entries {
            let decoded = entry.as_ref().map(|(key, _)| PartitionKey::from_data_key(key.as_ref()));
            let (Some((lsm_key, value_bytes)), Some(Ok(key))) = (&entry, decoded) else {
                return (None, max_cost);
            };
            names.push(key.key.as_bytes());
            places.push((key.partition, u32::from(key.leaf.0)));
            cost += KEY_COST_BYTES + lsm_key.as_ref().len() + value_bytes;
            if cost >= max_cost {
                rest = Some(successor(lsm_key.as_ref()));
                break;
            }
        }
        (Some(Extension { segment: Segment::new(&names, places), rest }), cost)
    }
}

impl Segment {
    /// Indexes the keys with these names, partitions and leaves, which are in storage order. Returns `None` if there
    /// are none.
    fn new(names: &Names, mut places: Vec<(Partition, u32)>) -> Option<Segment> {
        let mut order = Vec::from_iter(names.ranges.iter().map(|range| names.get(range)).zip(0_usize..));
        order.sort_unstable();
        let mut fences = Names::default();
        for (group, keys) in (0_u32..).zip(order.chunks(GROUP_KEYS)) {
            fences.push(keys[0].0);
            for (_, index) in keys {
                places[*index].1 += group * LEAVES;
            }
        }
        fences.push(order.last()?.0);
        fences.bytes.shrink_to_fit();
        fences.ranges.shrink_to_fit();
        let partitions = places.chunk_by(|a, b| a.0 == b.0).map(|places| {
            let mut keys: Box<[u32]> = places.iter().map(|(_, key)| *key).collect();
            keys.sort_unstable();
            (places[0].0, keys)
        });
        Some(Segment { fences, partitions: partitions.collect() })
    }

    fn leaves(&self, partition: Partition, Bounds { start, end }: &Bounds) -> LeafSet {
        let Ok(index) = self.partitions.binary_search_by_key(&partition, |(partition, _)| *partition) else {
            return LeafSet::default();
        };
        let keys = &self.partitions[index].1;
        // A group reaches from its own fence to the next one.
        let first_group = self.fences.count_before(start).saturating_sub(1);
        let end_group = end.as_ref().map_or(u32::MAX, |end| self.fences.count_before(end));
        let matches = &keys[keys.partition_point(|key| key / LEAVES < first_group)..];
        let matches = &matches[..matches.partition_point(|key| key / LEAVES < end_group)];
        if matches.len() >= MAX_MATCHES {
            return LeafSet::ALL;
        }
        LeafSet(matches.iter().fold(0, |leaves, key| leaves | 1 << (key % LEAVES)))
    }

    fn bytes(&self) -> usize {
        let keys: usize = self.partitions.iter().map(|(_, keys)| size_of_val(&**keys)).sum();
        keys + size_of_val(&self.partitions[..]) + self.fences.bytes.len() + size_of_val(&self.fences.ranges[..])
    }
}

impl Names {
    fn push(&mut self, name: &[u8]) {
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(name);
        self.ranges.push(start..self.bytes.len() as u32);
    }

    fn get(&self, range: &Range<u32>) -> &[u8] {
        &self.bytes[range.start as usize..range.end as usize]
    }

    /// Returns how many names of a sorted list are below `name`.
    fn count_before(&self, name: &[u8]) -> u32 {
        self.ranges.partition_point(|range| self.get(range) < name) as u32
    }
}

#[cfg(test)]
mod tests {
    use sloop_replication::io::scan::prefix_end;
    use sloop_store::fixtures::{key, ring};

    use super::*;

    const PARTITIONS: Range<u16> = 0..8;

    fn stored_keys() -> Vec<PartitionKey> {
        let names = (0..600).map(|n| format!("{}:{}", ["a", "cart", "user"][n % 3], n * 7));
        let mut keys = Vec::from_iter(names.map(|name| PartitionKey::of(ring(), &key(&name))));
        keys.sort();
        keys
    }

    fn extend(index: &mut NameIndex, keys: &[PartitionKey], max_cost: usize) -> bool {
        let Some(start) = index.next_start(Partition(PARTITIONS.end)) else { return false };
        let rest = keys.iter().map(PartitionKey::data_key).filter(|key| *key >= start);
        let (extension, _) = Extension::read(rest.map(|key| Some((key, 0))), max_cost);
        index.extend(&start, extension.unwrap());
        true
    }

    fn with_prefix(prefix: &[u8]) -> Bounds {
        Bounds { start: prefix.to_vec(), end: prefix_end(prefix) }
    }

    #[test]
    fn partial_index_never_skips_the_leaf_of_a_key() {
        let keys = stored_keys();
        let mut index = NameIndex::new();
        while extend(&mut index, &keys, 5_000) {
            for PartitionKey { partition, leaf, key } in &keys {
                let name = key.as_bytes();
                let exact = Bounds { start: name.to_vec(), end: Some(successor(name)) };
                for bounds in (0..=name.len()).map(|length| with_prefix(&name[..length])).chain([exact]) {
                    assert!(index.leaves(*partition, &bounds).is_none_or(|leaves| leaves.contains(*leaf)), "{key}");
                }
            }
        }
        assert!(index.segments.len() > 8 && index.rest.is_none());
    }

    #[test]
    fn range_yields_at_most_two_groups_of_other_keys() {
        let keys = stored_keys();
        let mut index = NameIndex::new();
        extend(&mut index, &keys, usize::MAX);
        let leaves = |prefix: &str| -> usize {
            let of = |partition| index.leaves(Partition(partition), &with_prefix(prefix.as_bytes())).unwrap();
            PARTITIONS.map(|partition| of(partition).iter().count()).sum()
        };
        assert_eq!([leaves("A"), leaves("z")], [0, 0]);
        for prefix in ["b", "cart:x", "cart:70", "user:14", "a:2"] {
            let matches = keys.iter().filter(|it| it.key.as_bytes().starts_with(prefix.as_bytes())).count();
            assert!(leaves(prefix) <= matches + 2 * GROUP_KEYS, "{prefix}");
        }
    }

    #[test]
    fn unreadable_entry_leaves_its_partitions_unindexed() {
        let first = stored_keys()[0].data_key();
        for bad in [None, Some((b"k".to_vec(), 0))] {
            assert!(matches!(Extension::read([Some((first.clone(), 0)), bad].into_iter(), 1_000), (None, 1_000)));
        }
    }

    #[test]
    fn dropped_index_takes_no_later_segment() {
        let keys = stored_keys();
        let start = keys[keys.len() / 2].data_key();
        let (extension, _) = Extension::read([Some((&start, 0))].into_iter(), usize::MAX);
        let mut index = NameIndex::new();
        index.extend(&start, extension.unwrap());
        assert_eq!((index.bytes(), index.leaves(Partition(0), &with_prefix(b"z"))), (0, None));
    }
}
