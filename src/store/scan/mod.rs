//! Reads one page of a [`Scan`] from an LSM tree. The runtime and the simulator share this code.
//!
//! Each Merkle leaf is a contiguous range of the tree, so a repair reads only the leaves that it asks for. A listing
//! has to return keys in key order, and merges the ranges. It reads a batch of each range into a buffer rather than
//! holding 64 iterators, each of which would pin a block of every table that overlaps its range.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::iter::Peekable;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use sloop_replication::causality::VersionSet;
use sloop_replication::causality::encoding::decode_versions_or_head;
use sloop_replication::io::scan::Scanner;
use sloop_replication::io::{LoadMode, Scan, ScanMode, ScanPage};
use sloop_replication::merkle::LeafIndex;
use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

use crate::UnflushedKey;
use crate::keyspace::{self, PartitionKey};
use crate::read::{ReadTree, read_versions};

/// Maximum number of entries read per page. This takes tens of milliseconds, during which other scans wait.
const MAX_PAGE_READS: usize = 32_768;

/// Maximum number of bytes read per page.
const MAX_PAGE_READ_BYTES: usize = 64 * 1024 * 1024;

/// Size in bytes at which a listing stops filling the buffer of a leaf, which limits the 64 buffers to about 6 MiB.
const LEAF_BUFFER_BYTES: usize = 96 * 1024;

/// The cost of a seek, which reads a block of every overlapping table, in bytes of a sequential read.
const SEEK_COST_BYTES: usize = 16 * 1024;

/// Reads one page of a scan, merged with `newer`: the unflushed keys from the memtable, in the order of the scan. A
/// page ends early once it has read 32,768 entries or 64 MiB.
///
/// # Errors
/// Fails if the tree cannot be read.
pub fn read_page<T: ReadTree>(
    tree: &T,
    ring: Ring,
    scan: &Scan,
    newer: Vec<UnflushedKey>,
) -> Result<ScanPage, T::Error> {
    let reader =
        PageReader { tree, ring, scan, entries: Cell::new(0), bytes: Cell::new(0), has_undecodable: Cell::new(false) };
    let ranges: Vec<_> = scan.leaves.iter().filter_map(|leaf| leaf_range(ring, scan, leaf)).collect();
    let page = match scan.mode {
        ScanMode::WithoutValues { max_live, .. } if ranges.len() > 1 => {
            let mut merge = LeafMerge::new(&reader, ranges, max_live)?;
            reader.build_page(std::iter::from_fn(|| merge.pop().transpose()), newer)?
        }
        _ => {
            let entries = join_adjacent(ranges).into_iter().flat_map(|range| reader.range(range));
            reader.build_page(entries.map(|entry| reader.decode_key(entry?)), newer)?
        }
    };
    Ok(ScanPage { read_bytes: reader.bytes.get() as u64, has_undecodable: reader.has_undecodable.get(), ..page })
}

/// Returns the LSM keys of one leaf that a scan covers, or `None` if there can be none.
fn leaf_range(ring: Ring, scan: &Scan, leaf: LeafIndex) -> Option<Range<Vec<u8>>> {
    let mut start = keyspace::data_key(scan.partition, leaf, &scan.prefix);
    let mut end = start.clone();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    *end.last_mut().expect("a data key does not start with 255") += 1;
    if let Some(after) = &scan.after {
        let leaf = if scan.is_in_key_order() { leaf } else { LeafIndex::of(ring, after) };
        start = start.max(successor(&keyspace::data_key(scan.partition, leaf, after.as_bytes())));
    }
    (start < end).then_some(start..end)
}

/// Returns the lowest key that sorts after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Joins the ranges of consecutive leaves, which saves a seek for each.
fn join_adjacent(mut ranges: Vec<Range<Vec<u8>>>) -> Vec<Range<Vec<u8>>> {
    ranges.dedup_by(|next, previous| {
        let is_adjacent = previous.end == next.start;
        if is_adjacent {
            previous.end = std::mem::take(&mut next.end);
        }
        is_adjacent
    });
    ranges
}

/// An LSM key and its value.
type RawEntry<T> = (<T as ReadTree>::Bytes, <T as ReadTree>::Bytes);

/// A user key and its encoded versions.
type KeyEntry<T> = (Key, <T as ReadTree>::Bytes);

fn entry_bytes<B: AsRef<[u8]>>((key, value): &(B, B)) -> usize {
    key.as_ref().len() + value.as_ref().len()
}

/// Reads the entries for one page, and counts them.
struct PageReader<'a, T> {
    tree: &'a T,
    ring: Ring,
    scan: &'a Scan,
    entries: Cell<usize>,
    bytes: Cell<usize>,
    has_undecodable: Cell<bool>,
}

impl<T: ReadTree> PageReader<'_, T> {
    fn range(&self, range: Range<Vec<u8>>) -> impl Iterator<Item = Result<RawEntry<T>, T::Error>> {
        self.tree.range(range).inspect(|entry| {
            self.entries.set(self.entries.get() + 1);
            self.bytes.set(self.bytes.get() + entry.as_ref().map_or(0, entry_bytes));
        })
    }

    fn decode_key(&self, (key, value): RawEntry<T>) -> Result<KeyEntry<T>, T::Error> {
        let key = PartitionKey::from_data_key(key.as_ref()).map_err(|cause| self.tree.invalid_entry(cause))?;
        Ok((key.key, value))
    }

    /// Adds a stored entry to the page. Reads the values of a large key only if the page includes them.
    fn push_stored(&self, scanner: &mut Scanner, key: &Key, value: &[u8]) -> Result<ControlFlow<()>, T::Error> {
        let versions = match decode_versions_or_head(value) {
            Ok(versions) if !versions.is_head() => return Ok(scanner.push_decoded(key.clone(), versions, value)),
            Ok(head) if scanner.needs_values(key, &head) => {
                let versions = read_versions(self.tree, &PartitionKey::of(self.ring, key), LoadMode::Complete)?;
                self.bytes.set(self.bytes.get() + versions.iter().flatten().map(VersionSet::bytes).sum::<usize>());
                versions
            }
            head => head.map(Some),
        };
        let versions = versions.unwrap_or_else(|cause| {
            self.tree.on_skipped(key, cause);
            self.has_undecodable.set(true);
            None
        });
        Ok(scanner.push(key.clone(), versions.map(Arc::new)))
    }

    /// Merges the stored keys with the unflushed ones until the page is full. Both are in the order of the scan.
    fn build_page(
        &self,
        stored: impl Iterator<Item = Result<KeyEntry<T>, T::Error>>,
        newer: Vec<UnflushedKey>,
    ) -> Result<ScanPage, T::Error> {
        let mut scanner = Scanner::new(self.scan.mode.clone());
        let mut newer = newer.into_iter().peekable();
        for entry in stored {
            let (key, value) = entry?;
            let position = self.scan.position(self.ring, &key);
            while let Some(before) = newer.next_if(|before| self.scan.position(self.ring, &before.key) < position) {
                if scanner.push(before.key, before.versions).is_break() {
                    return Ok(scanner.finish());
                }
            }
            let flow = match newer.next_if(|newer| newer.key == key) {
                Some(newer) => scanner.push(newer.key, newer.versions),
                None => self.push_stored(&mut scanner, &key, value.as_ref())?,
            };
            if flow.is_break() {
                return Ok(scanner.finish());
            }
            if self.entries.get() > MAX_PAGE_READS || self.bytes.get() >= MAX_PAGE_READ_BYTES {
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

/// A k-way merge of the leaves of a partition into key order.
struct LeafMerge<'a, T: ReadTree> {
    reader: &'a PageReader<'a, T>,
    leaves: Vec<LeafBuffer<T>>,
    /// The first buffered key of each leaf that has one, with the index of the leaf.
    fronts: BinaryHeap<Reverse<(Key, usize)>>,
    /// The leaf of the previous key. Its next key is looked up only when needed, since that may take a seek.
    advanced: Option<usize>,
}

/// The next keys of one leaf.
struct LeafBuffer<T: ReadTree> {
    entries: VecDeque<KeyEntry<T>>,
    /// The part of the leaf that has not been read yet.
    rest: Option<Range<Vec<u8>>>,
    /// Number of keys to read next. It doubles with each batch, because hash tags can make one leaf much larger.
    batch: usize,
}

impl<'a, T: ReadTree> LeafMerge<'a, T> {
    /// Reads the first batch of each range, for a page of about `keys` keys. `ranges` must not be empty.
    ///
    /// A small partition is read in one pass. Only once the gap to the next range has cost more than a seek does each
    /// remaining range get its own.
    fn new(reader: &'a PageReader<'a, T>, ranges: Vec<Range<Vec<u8>>>, keys: usize) -> Result<Self, T::Error> {
        // Keys are spread evenly over the leaves, so few leaves need more than this.
        let batch = keys.min(MAX_PAGE_READS) * 3 / 2 / ranges.len() + 2;
        let all = ranges[0].start.clone()..ranges[ranges.len() - 1].end.clone();
        let mut sequential = Some(reader.range(all).peekable());
        let mut merge = LeafMerge { reader, leaves: Vec::new(), fronts: BinaryHeap::new(), advanced: None };
        for range in ranges {
            let mut leaf = LeafBuffer { entries: VecDeque::new(), rest: None, batch };
            if let Some(entries) = &mut sequential
                && skip_to(entries, &range.start)
            {
                leaf.fill(reader, entries, range.end)?;
            } else {
                sequential = None;
                leaf.rest = Some(range);
            }
            merge.leaves.push(leaf);
            merge.push_front(merge.leaves.len() - 1)?;
        }
        Ok(merge)
    }

    /// Removes and returns the lowest key.
    fn pop(&mut self) -> Result<Option<KeyEntry<T>>, T::Error> {
        if let Some(index) = self.advanced.take() {
            self.push_front(index)?;
        }
        self.advanced = self.fronts.pop().map(|Reverse((_, index))| index);
        Ok(self.advanced.and_then(|index| self.leaves[index].entries.pop_front()))
    }

    /// Adds the next key of a leaf to the heap, and refills the leaf's buffer first if it is empty.
    fn push_front(&mut self, index: usize) -> Result<(), T::Error> {
        let leaf = &mut self.leaves[index];
        if leaf.entries.is_empty()
            && let Some(rest) = leaf.rest.take()
        {
            leaf.fill(self.reader, &mut self.reader.range(rest.clone()).peekable(), rest.end)?;
        }
        if let Some((key, _)) = leaf.entries.front() {
            self.fronts.push(Reverse((key.clone(), index)));
        }
        Ok(())
    }
}

impl<T: ReadTree> LeafBuffer<T> {
    /// Moves a batch of the entries before `end` into the buffer.
    fn fill(
        &mut self,
        reader: &PageReader<T>,
        entries: &mut Peekable<impl Iterator<Item = Result<RawEntry<T>, T::Error>>>,
        end: Vec<u8>,
    ) -> Result<(), T::Error> {
        let mut bytes = 0;
        while let Some(entry) = entries.next_if(|entry| !matches!(entry, Ok((key, _)) if key.as_ref() >= &end[..])) {
            let entry = entry?;
            bytes += entry_bytes(&entry);
            let is_last = self.entries.len() + 1 >= self.batch || bytes >= LEAF_BUFFER_BYTES;
            let next = is_last.then(|| successor(entry.0.as_ref()));
            self.entries.push_back(reader.decode_key(entry)?);
            if let Some(next) = next {
                self.rest = (next < end).then_some(next..end);
                self.batch = (2 * self.batch).min(MAX_PAGE_READS);
                break;
            }
        }
        Ok(())
    }
}

/// Skips the entries before `start`. Gives up and returns false if a seek is cheaper.
fn skip_to<B: AsRef<[u8]>, E>(entries: &mut Peekable<impl Iterator<Item = Result<(B, B), E>>>, start: &[u8]) -> bool {
    let mut bytes = 0;
    while let Some(Ok(entry)) = entries.next_if(|entry| matches!(entry, Ok((key, _)) if key.as_ref() < start)) {
        bytes += entry_bytes(&entry);
        if bytes > SEEK_COST_BYTES {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests;
