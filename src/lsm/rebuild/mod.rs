//! Rebuilds a corrupt tree while it is in use, by copying its readable entries into a new keyspace.
//!
//! The copy proceeds in key order, one chunk at a time. Writes to the tree wait while a chunk is copied, and those to
//! keys that have already been copied are *mirrored* to the new keyspace. The new keyspace therefore never holds an
//! outdated entry, and can take over at any time after the last chunk (docs/internals/corruption.md).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;
use std::sync::{OnceLock, PoisonError, RwLockWriteGuard};

use fjall::Slice;
use sloop_replication::merkle::{MerkleTree, MerkleTrees};
use sloop_store::keyspace;
use sloop_wire::ring::{Partition, Ring};

use super::flush::Put;
use super::{LsmError, Tree};

/// Size of a chunk in bytes. It bounds how long a flush waits for the copy.
const CHUNK_BYTES: usize = 32 * 1024 * 1024;

/// Maximum number of keys in a chunk that has to work around a corrupt block, and so reads each key separately.
const CORRUPT_CHUNK_KEYS: usize = 8_192;

/// Number of changes that [`Rebuild::reindex`] sorts in memory.
const REINDEX_BATCH_ENTRIES: usize = 65_536;

/// The part of a rebuild that writes to the tree have to know about.
pub(super) struct Mirror {
    target: Tree,
    /// The lower bound of the keys that have not been copied yet, or `None` after the last chunk.
    remaining: Option<Bound<Slice>>,
    /// The first error in writing to `target`. It fails the rebuild, but not the write to the tree.
    failure: OnceLock<LsmError>,
}

/// A rebuild in progress. Dropping it discards the new keyspace.
pub struct Rebuild {
    source: Tree,
    target: Tree,
    ring: Ring,
    suspects: BTreeSet<Partition>,
    /// The changes from [`Rebuild::reindex`] that have not been written yet. Partitions share a batch, because each
    /// batch takes several fsyncs, during which all of them are out of service.
    changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    is_finished: bool,
}

/// The entries of one chunk, which are written as they are read.
struct Chunk<'a> {
    put: Put<'a>,
    bytes: usize,
    /// As in [`Mirror`].
    remaining: Option<Bound<Slice>>,
    /// Inclusive key ranges in which entries may have been unreadable.
    gaps: Vec<(Slice, Slice)>,
}

impl Mirror {
    /// Ingests the entries that `encode` emits into `tree`, and then those in the copied range into the new keyspace.
    pub(super) fn write(&self, tree: &Tree, encode: impl FnOnce(Put) -> Result<(), LsmError>) -> Result<(), LsmError> {
        let mut mirrored = Vec::new();
        tree.ingest(|put| {
            encode(&mut |key, value| {
                if self.has_copied(key) {
                    mirrored.push((Slice::from(key), value.map(Slice::from)));
                }
                put(key, value)
            })
        })?;
        if !mirrored.is_empty()
            && self.failure.get().is_none()
            && let Err(error) =
                self.target.ingest(|put| mirrored.iter().try_for_each(|(key, value)| put(key, value.as_deref())))
        {
            self.failure.get_or_init(|| error);
        }
        Ok(())
    }

    fn has_copied(&self, key: &[u8]) -> bool {
        match &self.remaining {
            None => true,
            Some(Bound::Excluded(last)) => key <= &**last,
            Some(_) => false,
        }
    }
}

impl Tree {
    /// Starts to rebuild this tree.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the disk has no space for a copy of the tree.
    ///
    /// # Panics
    /// Panics if the tree is already being rebuilt.
    pub fn start_rebuild(&self, ring: Ring) -> Result<Rebuild, LsmError> {
        assert!(self.block_writes().is_none(), "a tree has one rebuild at a time");
        self.lsm.ensure_space(self.size().bytes_on_disk)?;
        let target = self.create_successor()?;
        let remaining = Some(Bound::Unbounded);
        *self.block_writes() = Some(Mirror { target: target.clone(), remaining, failure: OnceLock::new() });
        let (suspects, changes) = Default::default();
        Ok(Rebuild { source: self.clone(), target, ring, suspects, changes, is_finished: false })
    }

    /// Returns the number of level 0 tables in the new keyspace, or 0 if the tree is not being rebuilt.
    pub(super) fn copy_level_0_tables(&self) -> usize {
        let mirror = self.lsm.slots[self.id.index()].mirror.read().unwrap_or_else(PoisonError::into_inner);
        mirror.as_ref().map_or(0, |mirror| mirror.target.level_0_tables())
    }

    fn block_writes(&self) -> RwLockWriteGuard<'_, Option<Mirror>> {
        self.lsm.slots[self.id.index()].mirror.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Copies entries with a range scan, until the chunk is full or the scan reaches a corrupt block.
    fn copy_range(&self, from: Bound<Slice>, chunk: &mut Chunk) -> Result<(), LsmError> {
        for entry in self.data.range::<Slice, _>((from, Bound::Unbounded)) {
            let (key, value) = match self.read_entry(entry) {
                Err(error) if error.is_unreadable() => return self.copy_around_corruption(chunk),
                entry => entry?,
            };
            if chunk.push(key, Some(&value))? {
                return Ok(());
            }
        }
        chunk.remaining = None;
        Ok(())
    }

    /// Copies the next keys that any table lists, with point reads.
    ///
    /// Skipping a corrupt block in a scan would resurrect the entries that it overwrites or deletes. A point read
    /// instead fails unless a newer table has the key or the Bloom filter shows that the corrupt one does not.
    fn copy_around_corruption(&self, chunk: &mut Chunk) -> Result<(), LsmError> {
        let Some(from) = chunk.remaining.clone() else { return Ok(()) };
        let keys = self.list_readable_keys(&from, CORRUPT_CHUNK_KEYS, &mut chunk.gaps)?;
        let is_last = keys.len() < CORRUPT_CHUNK_KEYS;
        for key in keys {
            let value = match self.data.get(&key).map_err(|cause| self.read_error(cause)) {
                Err(error) if error.is_unreadable() => {
                    chunk.gaps.push((key.clone(), key.clone()));
                    None
                }
                value => value?,
            };
            if chunk.push(key, value.as_deref())? {
                return Ok(());
            }
        }
        if is_last {
            chunk.remaining = None;
        }
        Ok(())
    }
}

impl Chunk<'_> {
    /// Advances past a key, and copies its value if it has one. Returns whether the chunk is full.
    fn push(&mut self, key: Slice, value: Option<&[u8]>) -> Result<bool, LsmError> {
        if let Some(value) = value {
            (self.put)(&key, Some(value))?;
            self.bytes += key.len() + value.len();
        }
        self.remaining = Some(Bound::Excluded(key));
        Ok(self.bytes >= CHUNK_BYTES)
    }
}

impl Rebuild {
    /// Returns the corrupt tree.
    pub fn tree(&self) -> &Tree {
        &self.source
    }

    /// Copies the next chunk. Returns false once the whole tree has been copied.
    ///
    /// # Errors
    /// Fails on any error other than corruption of the old keyspace. After an error from any method, the rebuild must
    /// be dropped.
    pub fn copy_chunk(&mut self) -> Result<bool, LsmError> {
        self.compact()?;
        let mut guard = self.source.block_writes();
        let mirror = healthy_mirror(&mut guard)?;
        let Some(from) = mirror.remaining.clone() else { return Ok(false) };
        self.source.lsm.ensure_space(self.source.size().bytes_on_disk.min(CHUNK_BYTES as u64))?;
        let mut gaps = Vec::new();
        let copy = |put: Put| {
            let mut chunk = Chunk { put, bytes: 0, remaining: Some(from.clone()), gaps: Vec::new() };
            self.source.copy_range(from, &mut chunk)?;
            mirror.remaining = chunk.remaining;
            gaps = chunk.gaps;
            Ok(())
        };
        self.target.ingest(copy)?;
        let has_more = mirror.remaining.is_some();
        drop(guard);
        let partitions = self.source.lsm.map.partitions_of(self.source.id, self.ring);
        self.suspects.extend(partitions.filter(|partition| gaps.iter().any(|gap| overlaps(gap, *partition))));
        Ok(has_more)
    }

    /// Returns the partitions that may have had unreadable entries. Each needs [`Rebuild::reindex`].
    pub fn suspects(&self) -> &BTreeSet<Partition> {
        &self.suspects
    }

    /// Compacts the new keyspace, which the compaction threads do not know about. It does not repeat until no merge is
    /// due, because constant flushes could then keep the copy from advancing.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the disk is full.
    pub fn compact(&self) -> Result<(), LsmError> {
        self.target.compact()
    }

    /// Recomputes the Merkle tree and the garbage collection queues of a partition in the new keyspace, and returns the
    /// Merkle tree. Also deletes the large keys that have lost one of their two entries. The copy must be complete,
    /// and the partition must receive no more writes.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the disk is full.
    pub fn reindex(&mut self, partition: Partition) -> Result<MerkleTree, LsmError> {
        let tree = self.target.clone();
        for entry in tree.data.prefix(keyspace::queue_prefix(partition)) {
            self.changes.insert(tree.read_entry(entry)?.0.to_vec(), None);
            self.write_batch(REINDEX_BATCH_ENTRIES)?;
        }
        let mut merkle_trees = MerkleTrees::default();
        for entry in tree.data.prefix(keyspace::data_prefix(partition)) {
            let Some((key, versions)) = tree.read_versions(entry)? else { continue };
            // Without its values, a head would look to anti-entropy as if the key were in sync.
            if versions.is_head() && !tree.contains(&keyspace::values_key(&key.data_key()))? {
                self.changes.insert(key.data_key(), None);
                continue;
            }
            merkle_trees.add_key(self.ring, &key.key, &versions);
            self.changes.extend(keyspace::queue_entry(&key, &versions).map(|(key, value)| (key, Some(value.to_vec()))));
            self.write_batch(REINDEX_BATCH_ENTRIES)?;
        }
        for entry in tree.data.prefix(keyspace::values_key(&keyspace::data_prefix(partition))) {
            let key = entry.key().map_err(|cause| tree.read_error(cause))?;
            if !tree.contains(&[&keyspace::DATA_PREFIX, &key[1..]].concat())? {
                self.changes.insert(key.to_vec(), None);
            }
        }
        let merkle_tree = merkle_trees.tree(partition).cloned().unwrap_or_default();
        let (key, value) = keyspace::merkle_entry(partition, &merkle_tree);
        self.changes.insert(key, (!merkle_tree.is_empty()).then_some(value));
        Ok(merkle_tree)
    }

    /// Writes the changes that [`Rebuild::reindex`] has left in memory.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the disk is full.
    pub fn flush(&mut self) -> Result<(), LsmError> {
        self.write_batch(1)
    }

    /// Returns whether the new keyspace is known to have the same acceptor record for a partition as the old one.
    pub fn has_copied_acceptor(&self, partition: Partition) -> bool {
        matches!((self.source.acceptor(partition), self.target.acceptor(partition)), (Ok(old), Ok(new)) if old == new)
    }

    /// Hard-links the files of the corrupt tree into the new directory `dir`, so that they outlive the rebuild.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn keep_files(&self, dir: &Path) -> Result<(), LsmError> {
        super::files::link_files(self.source.path(), dir)
    }

    /// Replaces the corrupt tree with the new keyspace, atomically and durably.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a write could not be mirrored. The corrupt tree then stays in use.
    ///
    /// # Panics
    /// Panics unless [`Rebuild::copy_chunk`] has returned false.
    pub fn finish(mut self) -> Result<(), LsmError> {
        self.flush()?;
        let mut guard = self.source.block_writes();
        let mirror = healthy_mirror(&mut guard)?;
        assert!(mirror.remaining.is_none(), "only a complete copy replaces a tree");
        self.source.replace_with(&self.target)?;
        *guard = None;
        self.is_finished = true;
        Ok(())
    }

    /// Writes the changes from [`Rebuild::reindex`] if there are at least `min_entries`.
    fn write_batch(&mut self, min_entries: usize) -> Result<(), LsmError> {
        if self.changes.len() < min_entries {
            return Ok(());
        }
        self.target.ingest(|put| self.changes.iter().try_for_each(|(key, value)| put(key, value.as_deref())))?;
        self.changes.clear();
        self.compact()
    }
}

impl Drop for Rebuild {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        *self.source.block_writes() = None;
        if let Err(error) = self.target.delete() {
            tracing::warn!(%error, "cannot delete an unfinished copy of a tree: the next rebuild or start deletes it");
        }
    }
}

/// Returns the mirror of a running rebuild, or the error that has made it miss a write.
fn healthy_mirror(mirror: &mut Option<Mirror>) -> Result<&mut Mirror, LsmError> {
    let mirror = mirror.as_mut().expect("a rebuild has a mirror");
    mirror.failure.take().map_or(Ok(mirror), Err)
}

/// Returns whether an inclusive key range may contain entries without which a partition is incomplete.
fn overlaps((first, last): &(Slice, Slice), partition: Partition) -> bool {
    let overlaps_prefix = |prefix: &[u8; 3]| first[..first.len().min(3)] <= prefix[..] && prefix[..] <= last[..];
    keyspace::partition_prefixes(partition).iter().any(overlaps_prefix)
}

#[cfg(test)]
mod tests;
