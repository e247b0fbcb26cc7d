//! Bulk ingestion: stores many keys that a node does not have yet, without reading or logging each of them.
//!
//! A node that is being filled, for example after it has joined, lacks almost every key that it pulls. Merging such a
//! key into nothing leaves its versions unchanged, so the encoded page can be stored as it is. It takes one WAL record,
//! stays in memory as a sorted [`Run`] instead of one memtable entry per key, and is part of the next ordinary flush.

use std::sync::Arc;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use crate::causality::deletion::Deletion;
use crate::causality::entries::{EncodedEntries, EncodedEntry};
use crate::causality::{Replacement, VersionSet};
use crate::merkle::{LeafDelta, LeafIndex, MerkleTree};

/// The position of a key in [storage order](crate::io::scan::storage_position).
pub type RunPosition<'a> = (LeafIndex, &'a [u8]);

/// Keys of one partition with their validated versions, in storage order. There is at least one.
#[derive(Debug, PartialEq, Eq)]
pub struct Run {
    partition: Partition,
    entries: EncodedEntries,
    /// The leaf of each entry, and its offset in `entries`.
    index: Vec<(LeafIndex, u32)>,
}

/// A run of keys that the store does not have, and the changes that adding them makes to its indexes.
#[derive(Debug, PartialEq, Eq)]
pub struct Ingest {
    /// The keys and their versions.
    pub run: Arc<Run>,
    /// The Merkle tree of these keys alone.
    pub tree: MerkleTree,
    /// The highest [`VersionSet::bytes`] of any key.
    pub max_set_bytes: usize,
    /// The entries for the garbage collection queues, each with the digest of its key.
    pub queued: Vec<(Key, Deletion, u64)>,
    /// The operations that the versions replaced.
    pub replaced: Vec<(Key, Replacement)>,
    /// Whether the keys move to a new replica, as opposed to one that has lost them.
    pub is_transfer: bool,
}

/// Builds an [`Ingest`] from keys in storage order.
#[derive(Debug)]
pub struct IngestBuilder {
    ring: Ring,
    run: Run,
    tree: MerkleTree,
    max_set_bytes: usize,
    queued: Vec<(Key, Deletion, u64)>,
    replaced: Vec<(Key, Replacement)>,
}

impl Run {
    /// Returns the partition of the keys.
    pub fn partition(&self) -> Partition {
        self.partition
    }

    /// Returns the encoded keys and versions.
    pub fn entries(&self) -> &EncodedEntries {
        &self.entries
    }

    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<Run>() + self.entries.bytes() + size_of_val(&self.index[..])
    }

    /// Returns the position of the first key.
    pub fn first(&self) -> RunPosition<'_> {
        self.position(self.index[0])
    }

    /// Returns the position of the last key.
    pub fn last(&self) -> RunPosition<'_> {
        self.position(self.index[self.index.len() - 1])
    }

    /// Iterates over the entries at or after `start`, each with its leaf.
    pub fn iter_from<'a>(
        &'a self,
        start: RunPosition<'_>,
    ) -> impl Iterator<Item = (LeafIndex, EncodedEntry<'a>)> + use<'a> {
        let skipped = self.index.partition_point(|&entry| self.position(entry) < start);
        self.index[skipped..].iter().map(|&(leaf, offset)| (leaf, self.entries.at(offset as usize)))
    }

    /// Iterates over the entries from `start` up to, but without, `end`, which must not be lower.
    pub fn between<'a>(
        &'a self,
        start: RunPosition<'_>,
        end: RunPosition<'_>,
    ) -> impl DoubleEndedIterator<Item = EncodedEntry<'a>> + use<'a> {
        let count_before = |bound: RunPosition<'_>| self.index.partition_point(|&entry| self.position(entry) < bound);
        self.index[count_before(start)..count_before(end)].iter().map(|&(_, offset)| self.entries.at(offset as usize))
    }

    /// Returns the entry of a key, if the run has it.
    pub fn find(&self, ring: Ring, key: &Key) -> Option<EncodedEntry<'_>> {
        if ring.partition(key) != self.partition {
            return None;
        }
        let (_, entry) = self.iter_from((LeafIndex::of(ring, key), key.as_bytes())).next()?;
        (entry.key == key.as_bytes()).then_some(entry)
    }

    /// Decodes an entry of a run.
    ///
    /// # Panics
    /// Panics if the entry is invalid, and so cannot be from a run.
    pub fn decode(entry: EncodedEntry<'_>) -> (Key, Arc<VersionSet>) {
        let (key, versions) = entry.decode().expect("the entries of a run have been validated");
        (key, Arc::new(versions))
    }

    fn position(&self, (leaf, offset): (LeafIndex, u32)) -> RunPosition<'_> {
        (leaf, self.entries.at(offset as usize).key)
    }
}

impl Ingest {
    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<Ingest>() + self.run.bytes() + size_of_val(&self.queued[..]) + size_of_val(&self.replaced[..])
    }
}

impl IngestBuilder {
    /// Creates a builder with room for all of `page`.
    pub fn new(ring: Ring, partition: Partition, page: &EncodedEntries) -> IngestBuilder {
        let entries = EncodedEntries::with_capacity(page.bytes());
        let run = Run { partition, entries, index: Vec::with_capacity(page.len()) };
        IngestBuilder {
            ring,
            run,
            tree: MerkleTree::default(),
            max_set_bytes: 0,
            queued: Vec::new(),
            replaced: Vec::new(),
        }
    }

    /// Adds an `entry` that decodes to `key` and `versions`, which replaced the operations `replaced`. The key must
    /// belong to the partition, and follow the previous key in storage order.
    pub fn push(&mut self, entry: EncodedEntry<'_>, key: &Key, versions: &VersionSet, replaced: &[Replacement]) {
        let leaf = LeafIndex::of(self.ring, key);
        let offset = u32::try_from(self.run.entries.bytes()).expect("a page is smaller than 4 GiB");
        self.run.index.push((leaf, offset));
        self.run.entries.push(entry);
        let delta = LeafDelta::between(key, None, Some(versions));
        self.tree.apply(leaf, key, delta);
        self.max_set_bytes = self.max_set_bytes.max(versions.bytes());
        if let Some(deletion) = Deletion::of(versions) {
            self.queued.push((key.clone(), deletion, delta.digest));
        }
        self.replaced.extend(replaced.iter().map(|replacement| (key.clone(), *replacement)));
    }

    /// Returns the result, or `None` if no key was added.
    pub fn finish(self) -> Option<Ingest> {
        let IngestBuilder { mut run, tree, max_set_bytes, queued, replaced, .. } = self;
        if run.index.is_empty() {
            return None;
        }
        run.entries.shrink_to_fit();
        run.index.shrink_to_fit();
        Some(Ingest { run: Arc::new(run), tree, max_set_bytes, queued, replaced, is_transfer: false })
    }
}
