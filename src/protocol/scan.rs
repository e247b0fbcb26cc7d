//! Fills one page of a [`Scan`]. Every store uses the same [`Scanner`], so equal stores give equal pages.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

use super::causality::VersionSet;
use super::io::{KeyDigest, Scan, ScanMode, ScanPage};
use super::limits::PAGE_BYTES;
use super::merkle::{LeafIndex, LeafSet, key_digest};
use super::peer::List;

/// How many bytes of a value that is read and not sent cost as much as one byte that is sent.
const READ_COST_DIVISOR: usize = 16;

impl Scan {
    /// Whether the scan covers a key of its partition.
    pub fn covers(&self, ring: Ring, key: &Key) -> bool {
        self.is_in_range(key) && (self.leaves == LeafSet::ALL || self.leaves.contains(LeafIndex::of(ring, key)))
    }

    /// Whether a key of the partition is in the range of the scan, in whatever leaf it is.
    pub fn is_in_range(&self, key: &Key) -> bool {
        self.after.as_ref().is_none_or(|after| after < key) && key.as_bytes().starts_with(&self.prefix)
    }
}

impl List {
    /// What an owner reads for the page. All owners read by the same rule, so equal owners give equal pages.
    pub(super) fn scan(self) -> Scan {
        let List { partition, prefix, after, limit } = self;
        let want = ScanMode::WithoutValues { max_live: limit.into(), max_bytes: PAGE_BYTES };
        Scan { partition, prefix, leaves: LeafSet::ALL, after, mode: want }
    }
}

/// A page that is being filled, in the order of keys.
#[derive(Debug)]
pub struct Scanner {
    want: ScanMode,
    /// Digests that the requester already has, ascending, each with its position in the request.
    known: Vec<(u64, usize)>,
    page: ScanPage,
    bytes: usize,
    /// Number of sets that have a value.
    live: usize,
}

impl Scanner {
    /// Creates an empty page.
    pub fn new(want: ScanMode) -> Scanner {
        let mut page = ScanPage::default();
        let mut known = Vec::new();
        if let ScanMode::Versions { known: digests, .. } = &want {
            page.matched = vec![false; digests.len()];
            known = digests.iter().copied().zip(0..).collect();
            known.sort_unstable();
        }
        Scanner { want, known, page, bytes: 0, live: 0 }
    }

    /// Reads a page from a store that holds all its sets in memory.
    pub fn read(ring: Ring, of: &Scan, sets: &BTreeMap<Key, Arc<VersionSet>>) -> ScanPage {
        let mut scanner = Scanner::new(of.mode.clone());
        let covered = sets.iter().filter(|(key, _)| ring.partition(key) == of.partition && of.covers(ring, key));
        for (key, set) in covered {
            if scanner.push(key.clone(), Some(Arc::clone(set))).is_break() {
                break;
            }
        }
        scanner.finish()
    }

    /// Adds the next set, and says whether the page has room for more. `set` is `None` if the key is
    /// deleted or not wanted.
    pub fn push(&mut self, key: Key, set: Option<Arc<VersionSet>>) -> ControlFlow<()> {
        let Some(set) = set else {
            self.page.skipped += 1;
            return ControlFlow::Continue(());
        };
        match self.want {
            ScanMode::Digests { max } => self.push_digest(max, key, &set),
            ScanMode::Versions { max_bytes: bytes_max, .. } => self.push_versions(bytes_max, key, set),
            ScanMode::WithoutValues { max_live: live_max, max_bytes: bytes_max } => {
                self.push_without_values(live_max, bytes_max, key, &set)
            }
        }
    }

    /// Returns the page, after the last set or when the page is full.
    pub fn finish(self) -> ScanPage {
        self.page
    }

    /// Returns the page if it ends after a key for another reason.
    pub fn finish_after(mut self, key: Key) -> ScanPage {
        self.page.next.get_or_insert(key);
        self.page
    }

    fn push_digest(&mut self, max: usize, key: Key, set: &VersionSet) -> ControlFlow<()> {
        if self.page.digests.len() >= max {
            self.page.next = self.page.digests.last().map(|name| name.key.clone());
            return ControlFlow::Break(());
        }
        let digest = key_digest(&key, set);
        self.page.digests.push(KeyDigest { key, digest });
        ControlFlow::Continue(())
    }

    fn push_versions(&mut self, bytes_max: usize, key: Key, set: Arc<VersionSet>) -> ControlFlow<()> {
        let digest = key_digest(&key, &set);
        let at = self.known.partition_point(|(known, _)| *known < digest);
        if let Some((_, which)) = self.known.get(at).filter(|(known, _)| *known == digest) {
            self.page.matched[*which] = true;
            return ControlFlow::Continue(());
        }
        self.bytes += set.bytes();
        self.append(bytes_max, key, set)
    }

    fn push_without_values(
        &mut self,
        live_max: usize,
        bytes_max: usize,
        key: Key,
        set: &VersionSet,
    ) -> ControlFlow<()> {
        let is_live = set.with_values().next().is_some();
        if is_live && live_max <= self.live {
            self.page.next = self.page.entries.last().map(|(last, _)| last.clone());
            return ControlFlow::Break(());
        }
        self.live += usize::from(is_live);
        let small = set.with_empty_values();
        self.bytes += key.as_bytes().len() + small.bytes() + (set.bytes() - small.bytes()) / READ_COST_DIVISOR;
        self.append(bytes_max, key, Arc::new(small))
    }

    /// Adds a set, and ends the page with it if the page has this many bytes.
    fn append(&mut self, bytes_max: usize, key: Key, set: Arc<VersionSet>) -> ControlFlow<()> {
        self.page.entries.push((key.clone(), set));
        if self.bytes < bytes_max {
            return ControlFlow::Continue(());
        }
        self.page.next = Some(key);
        ControlFlow::Break(())
    }
}
