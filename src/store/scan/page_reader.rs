//! Reads the entries for one page from an LSM tree, and merges them with the unflushed ones.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use sloop_replication::causality::VersionSet;
use sloop_replication::causality::encoding::decode_versions_or_head;
use sloop_replication::io::scan::Scanner;
use sloop_replication::io::{LoadMode, Scan, ScanPage};
use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

use crate::UnflushedKey;
use crate::keyspace::PartitionKey;
use crate::read::{ReadTree, read_versions};

/// Maximum number of entries read per page. This takes tens of milliseconds, during which other scans wait.
const MAX_PAGE_READS: usize = 32_768;

/// Maximum number of bytes read per page.
const MAX_PAGE_READ_BYTES: usize = 64 * 1024 * 1024;

/// An LSM key and its value.
pub(super) type RawEntry<T> = (<T as ReadTree>::Bytes, <T as ReadTree>::Bytes);

pub(super) fn entry_bytes<B: AsRef<[u8]>>((key, value): &(B, B)) -> usize {
    key.as_ref().len() + value.as_ref().len()
}

/// Reads the entries for one page, and counts them.
pub(super) struct PageReader<'a, T> {
    pub(super) tree: &'a T,
    ring: Ring,
    pub(super) scan: &'a Scan,
    entries: Cell<usize>,
    bytes: Cell<usize>,
    has_undecodable: Cell<bool>,
}

impl<'a, T: ReadTree> PageReader<'a, T> {
    pub(super) fn new(tree: &'a T, ring: Ring, scan: &'a Scan) -> Self {
        PageReader { tree, ring, scan, entries: Cell::new(0), bytes: Cell::new(0), has_undecodable: Cell::new(false) }
    }

    /// Adds to a page what reading it has found.
    pub(super) fn finish(&self, page: ScanPage) -> ScanPage {
        ScanPage { read_bytes: self.bytes.get() as u64, has_undecodable: self.has_undecodable.get(), ..page }
    }

    /// Iterates over a range of the tree, in the direction of the scan.
    pub(super) fn range(&self, range: Range<Vec<u8>>) -> impl Iterator<Item = Result<RawEntry<T>, T::Error>> {
        self.scan.range.in_order(self.tree.range(range)).inspect(|entry| {
            self.entries.set(self.entries.get() + 1);
            self.bytes.set(self.bytes.get() + entry.as_ref().map_or(0, entry_bytes));
        })
    }

    pub(super) fn decode_key(&self, (key, value): RawEntry<T>) -> Result<(Key, T::Bytes), T::Error> {
        let key = PartitionKey::from_data_key(key.as_ref()).map_err(|cause| self.tree.invalid_entry(cause))?;
        Ok((key.key, value))
    }

    /// Merges ranges of the tree into the key order of the scan. It reads only one entry ahead in each.
    pub(super) fn merge(&self, ranges: Vec<Range<Vec<u8>>>) -> impl Iterator<Item = Result<(Key, T::Bytes), T::Error>> {
        let entries = |range| self.range(range).map(|entry| self.decode_key(entry?)).peekable();
        let mut leaves = Vec::from_iter(ranges.into_iter().map(entries));
        std::iter::from_fn(move || {
            // An error comes first.
            let fronts = leaves.iter_mut().enumerate().filter_map(|(index, leaf)| Some((index, leaf.peek()?)));
            let (index, _) = fronts.min_by(|(_, a), (_, b)| match (a, b) {
                (Ok((a, _)), Ok((b, _))) => self.scan.range.order(a, b),
                _ => a.is_ok().cmp(&b.is_ok()),
            })?;
            leaves[index].next()
        })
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
    pub(super) fn build_page(
        &self,
        stored: impl Iterator<Item = Result<(Key, impl AsRef<[u8]>), T::Error>>,
        newer: Vec<UnflushedKey>,
    ) -> Result<ScanPage, T::Error> {
        let mut scanner = Scanner::new(self.scan.mode.clone());
        let mut newer = newer.into_iter().peekable();
        for entry in stored {
            let (key, value) = entry?;
            while let Some(before) = newer.next_if(|before| self.scan.order(self.ring, &before.key, &key).is_lt()) {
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
