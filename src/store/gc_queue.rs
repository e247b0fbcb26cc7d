//! Storage for the garbage collection queues ([`sloop_replication::causality::deletion`]).
//!
//! The queues are a secondary index over deleted and expiring keys. A flush updates the data and the index atomically,
//! so they always match in the LSM tree. A read merges the tree with the changes that are still in memory.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::ops::Bound;

use sloop_replication::causality::deletion::{Deletion, GcQueue, QueuePage, QueuePosition, QueueRange};
use sloop_replication::limits::MAX_ROUND_BYTES;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::keyspace;
use crate::tree_map::PartitionSet;

/// Memory overhead per change beyond its key, in bytes, assuming half-full B-tree nodes.
const CHANGE_OVERHEAD_BYTES: usize = 128;

/// The changes that one flush makes to the queues.
#[derive(Debug, Default)]
pub(crate) struct QueueChanges {
    /// Indexed by partition, then by queue.
    partitions: Vec<[BTreeMap<QueuePosition, QueueChange>; GcQueue::ALL.len()]>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct QueueChange {
    /// The digest of the key's versions, or `None` to delete the entry.
    digest: Option<u64>,
    /// Whether the entry existed before this flush. If not, removing it needs no deletion in the LSM tree.
    existed_before_flush: bool,
}

impl QueueChanges {
    /// Adds a key's entry, with the digest of its versions.
    pub(crate) fn insert(&mut self, partition: Partition, key: &Key, deletion: Deletion, digest: u64) {
        match self.entry(partition, key, deletion) {
            Entry::Occupied(mut change) => change.get_mut().digest = Some(digest),
            Entry::Vacant(change) => {
                change.insert(QueueChange { digest: Some(digest), existed_before_flush: false });
                self.bytes += change_bytes(key);
            }
        }
    }

    /// Deletes a key's entry.
    pub(crate) fn remove(&mut self, partition: Partition, key: &Key, deletion: Deletion) {
        match self.entry(partition, key, deletion) {
            Entry::Occupied(mut change) if change.get().existed_before_flush => change.get_mut().digest = None,
            Entry::Occupied(change) => {
                change.remove();
                self.bytes -= change_bytes(key);
            }
            Entry::Vacant(change) => {
                change.insert(QueueChange { digest: None, existed_before_flush: true });
                self.bytes += change_bytes(key);
            }
        }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the partitions whose queues change.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = Partition> {
        let all = (0..).map(Partition).zip(&self.partitions);
        all.filter(|(_, queues)| queues.iter().any(|changes| !changes.is_empty())).map(|(partition, _)| partition)
    }

    /// Encodes the changes to `partitions` in ascending order, as [`Flush::encode`](super::Flush::encode) does.
    pub(crate) fn encode<E>(
        &self,
        partitions: &PartitionSet,
        mut put: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), E>,
    ) -> Result<(), E> {
        for partition in partitions.iter() {
            let Some(queues) = self.partitions.get(usize::from(partition.0)) else { break };
            for (queue, changes) in GcQueue::ALL.into_iter().zip(queues) {
                for (position, change) in changes {
                    let value = change.digest.map(keyspace::queue_value);
                    put(&keyspace::queue_key(partition, queue, position), value.as_ref().map(|value| &value[..]))?;
                }
            }
        }
        Ok(())
    }

    fn entry(&mut self, partition: Partition, key: &Key, deletion: Deletion) -> Entry<'_, QueuePosition, QueueChange> {
        let index = usize::from(partition.0);
        if self.partitions.len() <= index {
            self.partitions.resize_with(index + 1, Default::default);
        }
        self.partitions[index][deletion.queue as usize].entry(QueuePosition { time: deletion.time, key: key.clone() })
    }
}

fn change_bytes(key: &Key) -> u64 {
    (CHANGE_OVERHEAD_BYTES + key.as_bytes().len()) as u64
}

/// A queue read that has collected the unflushed changes and still has to read the LSM tree. Reading in this order
/// means that an entry that is flushed in between is seen twice rather than missed.
#[derive(Clone, Debug)]
pub struct QueueRead {
    range: QueueRange,
    /// The entries merged so far, up to a page from each source. `None` is a deletion, which shadows the entry of an
    /// older source.
    entries: BTreeMap<QueuePosition, Option<u64>>,
}

impl QueueRead {
    /// Starts a read with the unflushed changes, newest first.
    pub(crate) fn new<'a>(range: QueueRange, unflushed: impl Iterator<Item = &'a QueueChanges>) -> QueueRead {
        let mut read = QueueRead { range, entries: BTreeMap::new() };
        for changes in unflushed {
            let Some(queues) = changes.partitions.get(usize::from(read.range.partition.0)) else { continue };
            let changes = queues[read.range.queue as usize].range(read.range.from.clone()..);
            let Ok(()) =
                read.add(changes.map(|(position, change)| Ok::<_, Infallible>((position.clone(), change.digest))));
        }
        read
    }

    /// Returns the partition whose queue is being read.
    pub fn partition(&self) -> Partition {
        self.range.partition
    }

    /// Returns the range of LSM keys that [`QueueRead::finish`] needs.
    pub fn stored_keys(&self) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
        let QueueRange { partition, queue, from, .. } = &self.range;
        let first = keyspace::queue_key(*partition, *queue, from);
        (Bound::Included(first), Bound::Excluded(keyspace::queue_end_key(*partition, *queue)))
    }

    /// Completes the page with the decoded entries from the LSM tree, which must be in order. Reads at most one entry
    /// beyond the page limit.
    ///
    /// # Errors
    /// Returns the first error from `stored`.
    pub fn finish<E>(mut self, stored: impl Iterator<Item = Result<(QueuePosition, u64), E>>) -> Result<QueuePage, E> {
        self.add(stored.map(|entry| entry.map(|(position, digest)| (position, Some(digest)))))?;
        let mut page = QueuePage::default();
        let mut key_bytes = 0;
        // Deletions count towards the page limit, because `add` also counted them when it truncated each source.
        for (index, (position, digest)) in self.entries.into_iter().enumerate() {
            if index == self.range.max || position.time > self.range.until || key_bytes >= MAX_ROUND_BYTES {
                page.next = Some(position);
                break;
            }
            if let Some(digest) = digest {
                key_bytes += position.key.as_bytes().len();
                page.entries.push((position, digest));
            }
        }
        Ok(page)
    }

    /// Merges in the entries of a source, stopping after the first one that lies beyond the page. Sources must be added
    /// newest first.
    fn add<E>(&mut self, source: impl Iterator<Item = Result<(QueuePosition, Option<u64>), E>>) -> Result<(), E> {
        for entry in source.take(self.range.max + 1) {
            let (position, digest) = entry?;
            let is_beyond = position.time > self.range.until;
            self.entries.entry(position).or_insert(digest);
            if is_beyond {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use sloop_replication::causality::{VersionSet, Write};
    use sloop_replication::ids::Lsn;
    use sloop_replication::merkle::{LeafDelta, key_digest};
    use sloop_wire::ring::Ring;
    use sloop_wire::types::{ActorId, Dot, Value, WallTime};

    use super::*;
    use crate::fixtures::{blind_write, key, log_id};
    use crate::memtable::Memtable;
    use crate::sim_disk::SimLsm;

    /// Returns a permanent value, an expiring value, a tombstone or nothing, depending on `kind`.
    fn versions(kind: u8, time: u64, counter: u64) -> Option<Arc<VersionSet>> {
        let expires_at = (kind == 1).then_some(WallTime(time));
        let write = Write { expires_at, ..blind_write((kind < 2).then(Value::default), WallTime(time)) };
        let created = VersionSet::default().create(Dot { actor: ActorId(1), counter }, write).unwrap();
        (kind < 3).then(|| Arc::new(created.versions))
    }

    proptest! {
        #[test]
        fn pages_list_exactly_the_due_keys(
            writes in prop::collection::vec(("[a-f]", 0..4_u8, 1..5_u64, prop::bool::weighted(0.2)), 0..40),
            until in 0..6_u64,
            max in 1..5_usize,
        ) {
            let ring = Ring::new(1);
            let partition = Partition(0);
            let until = WallTime(until);
            let mut table = Memtable::new(ring, u64::MAX, 7);
            let mut tree = SimLsm::default();
            let mut frozen = None;
            let mut model: BTreeMap<Key, Arc<VersionSet>> = BTreeMap::new();
            for (counter, (name, kind, time, advances_flush)) in (1..).zip(writes) {
                let key = key(&name);
                let versions = versions(kind, time, counter);
                let leaf_delta = LeafDelta::between(&key, model.remove(&key).as_deref(), versions.as_deref());
                table.update_gc_queue_entry(&key, leaf_delta, versions.as_deref());
                table.put(&key, versions.as_ref());
                model.extend(versions.map(|versions| (key, versions)));
                if !advances_flush {
                    continue;
                }
                match frozen.take() {
                    None => frozen = Some(Arc::new(table.freeze(log_id(1), Lsn(counter)))),
                    Some(flush) => {
                        tree.start_flush(flush);
                        tree.finish_flushes();
                        table.on_flushed();
                        prop_assert!(tree.queues_match_data());
                    }
                }
            }

            for queue in GcQueue::ALL {
                let mut expected = Vec::new();
                for (key, versions) in &model {
                    if let Some(deletion) = Deletion::of(versions).filter(|deletion| deletion.queue == queue) {
                        let position = QueuePosition { time: deletion.time, key: key.clone() };
                        expected.push((position, key_digest(key, versions)));
                    }
                }
                expected.sort();
                let later = expected.split_off(expected.partition_point(|(position, _)| position.time <= until));

                let mut found = Vec::new();
                let mut next = Some(QueuePosition::first_at(WallTime(0)));
                while let Some(from) = next.take_if(|next| next.time <= until) {
                    let range = QueueRange { partition, queue, from, until, max };
                    let flushes = [table.unflushed()].into_iter().chain(frozen.as_deref());
                    let page = tree.read_queue(QueueRead::new(range, flushes.map(|flush| &flush.queues)));
                    prop_assert!(page.entries.len() <= max);
                    found.extend(page.entries);
                    next = page.next;
                }
                prop_assert_eq!(found, expected);
                if let Some((first, _)) = later.first() {
                    prop_assert!(next.is_some_and(|next| next <= *first));
                }
            }
        }
    }

    #[test]
    fn repeated_refresh_leaves_one_entry() {
        let mut changes = QueueChanges::default();
        let key = key("session");
        let deletion = |time| Deletion { queue: GcQueue::Expiring, time: WallTime(time) };
        changes.insert(Partition(0), &key, deletion(0), 0);
        for time in 1..100 {
            changes.remove(Partition(0), &key, deletion(time - 1));
            changes.insert(Partition(0), &key, deletion(time), time);
        }
        assert_eq!(changes.bytes(), change_bytes(&key));
    }
}
