//! Merges the leaves of a partition into key order, across the pages of a listing.
//!
//! A page takes only a few keys from each leaf, and a seek costs as much as reading a hundred. Each leaf is therefore
//! read into a buffer that later pages continue from, until the tree changes. Iterators would do the same, but each of
//! the 64 would pin a block of every table that overlaps its leaf, and keep compacted tables on disk.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use sloop_replication::io::Scan;
use sloop_replication::io::scan::successor;
use sloop_wire::types::Key;

use super::page_reader::{PageReader, RawEntry, entry_bytes};
use crate::read::{ReadTree, TreeRevision};

/// The cost of a seek, which reads a block of every overlapping table, in bytes of a sequential read. This much of a
/// leaf is read at a time, so the buffers of a listing take about 1 MiB.
pub const SEEK_COST_BYTES: usize = 16 * 1024;

/// Maximum number of listings that have buffers.
const MAX_LISTINGS: usize = 64;

/// A user key and its encoded versions. They are copied, so that they do not pin a block.
type Entry = (Key, Arc<[u8]>);

/// Estimates the memory usage of an entry, in bytes.
fn memory_usage((key, value): &Entry) -> usize {
    size_of::<Entry>() + key.as_bytes().len() + value.len()
}

/// The entries that unfinished listings have read beyond their last page. It never changes the contents of a page. The
/// default stores none.
#[derive(Clone, Debug, Default)]
pub struct Readahead {
    /// Each merge with its size in bytes, least recently used first.
    merges: VecDeque<(LeafMerge, usize)>,
    max_bytes: usize,
}

impl Readahead {
    /// Creates a store that drops the buffers of the least recently continued listings once all exceed `max_bytes`.
    pub fn new(max_bytes: usize) -> Readahead {
        Readahead { max_bytes, ..Readahead::default() }
    }

    /// Returns whether no listing has buffers.
    pub fn is_empty(&self) -> bool {
        self.merges.is_empty()
    }

    /// Returns the size of all buffers, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.merges.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Removes and returns the merge that is closest to the start of the reader's page, or else starts one. `ranges`
    /// are the parts of the leaves that the page covers, and must not be empty.
    pub(super) fn take<T: ReadTree>(
        &mut self,
        reader: &PageReader<T>,
        ranges: Vec<Range<Vec<u8>>>,
    ) -> Result<LeafMerge, T::Error> {
        let (scan, revision) = (reader.scan, reader.tree.revision());
        self.merges.retain(|(merge, _)| merge.scan.partition != scan.partition || merge.revision == revision);
        let usable = self.merges.iter().enumerate().filter(|(_, (merge, _))| merge.precedes(scan));
        let closest = usable.max_by_key(|(_, (merge, _))| &merge.scan.after).map(|(index, _)| index);
        match closest.and_then(|index| self.merges.remove(index)) {
            Some((mut merge, _)) => {
                merge.advance(scan, ranges);
                Ok(merge)
            }
            None => LeafMerge::new(reader, revision, ranges),
        }
    }

    /// Stores a merge for the next page.
    pub(super) fn store(&mut self, merge: LeafMerge) {
        let bytes = merge.leaves.iter().map(|leaf| leaf.bytes).sum();
        self.merges.push_back((merge, bytes));
        while self.merges.len() > MAX_LISTINGS || self.bytes() > self.max_bytes {
            self.merges.pop_front();
        }
    }
}

/// A k-way merge of the leaves of a partition into key order.
///
/// The entries of a page stay buffered until the next page starts, because another replica's page may have ended
/// earlier.
#[derive(Clone, Debug)]
pub(super) struct LeafMerge {
    /// The scan of the latest page, at whose start the buffers begin.
    scan: Scan,
    /// The revision of the tree from before the first read.
    revision: TreeRevision,
    leaves: Vec<LeafBuffer>,
}

impl LeafMerge {
    /// Reads a small partition in one pass. Once a leaf, or the gap before it, has cost more than a seek, each of the
    /// remaining leaves gets its own.
    fn new<T: ReadTree>(
        reader: &PageReader<T>,
        revision: TreeRevision,
        ranges: Vec<Range<Vec<u8>>>,
    ) -> Result<LeafMerge, T::Error> {
        let mut entries = reader.range(ranges[0].start.clone()..ranges[ranges.len() - 1].end.clone()).peekable();
        let mut leaves = Vec::from_iter(ranges.into_iter().map(LeafBuffer::new));
        for leaf in &mut leaves {
            let Some(rest) = leaf.rest.take_if(|rest| skip_to(&mut entries, &rest.start)) else { break };
            leaf.fill(reader, &mut entries, rest.end)?;
            if leaf.rest.is_some() {
                break;
            }
        }
        Ok(LeafMerge { scan: reader.scan.clone(), revision, leaves })
    }

    /// Returns whether this merge covers all keys of `scan`, and no others after its start.
    fn precedes(&self, scan: &Scan) -> bool {
        let Scan { partition, prefix, leaves, after, .. } = &self.scan;
        (*partition, prefix, *leaves) == (scan.partition, &scan.prefix, scan.leaves) && *after <= scan.after
    }

    /// Drops the entries before the start of a later page.
    fn advance(&mut self, scan: &Scan, ranges: Vec<Range<Vec<u8>>>) {
        assert_eq!(self.leaves.len(), ranges.len(), "a prefix ends at the same key in every leaf");
        for (leaf, range) in self.leaves.iter_mut().zip(ranges) {
            while let Some(entry) = leaf.entries.pop_front_if(|(key, _)| Some(&*key) <= scan.after.as_ref()) {
                leaf.bytes -= memory_usage(&entry);
            }
            if let Some(rest) = &mut leaf.rest
                && rest.start < range.start
            {
                *rest = range;
            }
        }
        self.scan = scan.clone();
    }

    /// Iterates over the entries from the start of the page, in key order.
    pub(super) fn entries<T: ReadTree>(
        &mut self,
        reader: &PageReader<T>,
    ) -> Result<impl Iterator<Item = Result<Entry, T::Error>>, T::Error> {
        // The next key of each leaf that has one, with the index of the leaf and its position in the buffer.
        let mut fronts = BinaryHeap::with_capacity(self.leaves.len());
        for (index, leaf) in self.leaves.iter_mut().enumerate() {
            fronts.extend(leaf.key_at(reader, 0)?.map(|key| Reverse((key, index, 0))));
        }
        Ok(std::iter::from_fn(move || {
            let mut front = fronts.peek_mut()?;
            let Reverse((_, index, position)) = *front;
            let leaf = &mut self.leaves[index];
            match leaf.key_at(reader, position + 1) {
                Ok(Some(key)) => *front = Reverse((key, index, position + 1)),
                Ok(None) => drop(PeekMut::pop(front)),
                Err(error) => return Some(Err(error)),
            }
            Some(Ok(leaf.entries[position].clone()))
        }))
    }
}

/// The next keys of one leaf.
#[derive(Clone, Debug)]
struct LeafBuffer {
    entries: VecDeque<Entry>,
    /// The memory usage of the entries.
    bytes: usize,
    /// The part of the leaf that has not been read yet.
    rest: Option<Range<Vec<u8>>>,
}

impl LeafBuffer {
    fn new(range: Range<Vec<u8>>) -> LeafBuffer {
        LeafBuffer { entries: VecDeque::new(), bytes: 0, rest: Some(range) }
    }

    /// Returns the key at a position in the buffer, and reads more of the leaf if the buffer ends there.
    fn key_at<T: ReadTree>(&mut self, reader: &PageReader<T>, position: usize) -> Result<Option<Key>, T::Error> {
        if position == self.entries.len()
            && let Some(rest) = self.rest.take()
        {
            self.fill(reader, &mut reader.range(rest.clone()).peekable(), rest.end)?;
        }
        Ok(self.entries.get(position).map(|(key, _)| key.clone()))
    }

    /// Moves a batch of the entries before `end` into the buffer.
    fn fill<T: ReadTree>(
        &mut self,
        reader: &PageReader<T>,
        entries: &mut Peekable<impl Iterator<Item = Result<RawEntry<T>, T::Error>>>,
        end: Vec<u8>,
    ) -> Result<(), T::Error> {
        let mut bytes = 0;
        while let Some(entry) = entries.next_if(|entry| !matches!(entry, Ok((key, _)) if key.as_ref() >= &end[..])) {
            let entry = entry?;
            bytes += size_of::<Entry>() + entry_bytes(&entry);
            let next = (bytes >= SEEK_COST_BYTES).then(|| successor(entry.0.as_ref()));
            let (key, value) = reader.decode_key(entry)?;
            let entry = (key, Arc::from(value.as_ref()));
            self.bytes += memory_usage(&entry);
            self.entries.push_back(entry);
            if let Some(next) = next {
                self.rest = (next < end).then_some(next..end);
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
