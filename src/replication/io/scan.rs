//! Builds the pages of a [`Scan`]. Every store uses the same [`Scanner`], so equal data gives equal pages.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::message::KeyRange;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, WallTime};

use crate::causality::VersionSet;
use crate::causality::entries::EncodedEntry;
use crate::io::{KeyDigest, Scan, ScanMode, ScanPage};
use crate::limits::PAGE_BYTES;
use crate::merkle::{LeafIndex, LeafSet, key_digest};
use crate::peer::List;

/// The size of a value that is read but not sent is divided by this before it counts towards the page size.
const READ_COST_DIVISOR: usize = 16;

/// The same for a value that a listing returns. It is only copied, whereas each version takes work, and a listing
/// fetches one page per round trip.
const COPY_COST_DIVISOR: usize = 4;

/// The position of a key in storage order.
pub type Position<'a> = (LeafIndex, &'a Key);

/// Returns the position of a key in the *storage order* of its partition: by Merkle leaf, then by key. Repairs and
/// transfers use this order, so that they read only the leaves that differ.
pub fn storage_position(ring: Ring, key: &Key) -> Position<'_> {
    (LeafIndex::of(ring, key), key)
}

/// The keys from `start` up to, but without, `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The lowest key, which may be empty.
    pub start: Vec<u8>,
    /// The lowest key that is too high, if any is. It is above `start`.
    pub end: Option<Vec<u8>>,
}

/// Returns the lowest key that sorts after `key`.
pub fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the lowest key that sorts after all keys with this prefix, if there is one.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

impl Scan {
    /// Creates a scan of all keys of a partition.
    pub fn new(partition: Partition, mode: ScanMode) -> Scan {
        Scan { partition, prefix: Bytes::new(), range: KeyRange::default(), leaves: LeafSet::ALL, after: None, mode }
    }

    /// Whether the scan is in key order, as listings are. All other scans are in [storage order](storage_position).
    pub fn is_in_key_order(&self) -> bool {
        matches!(self.mode, ScanMode::WithoutValues { .. } | ScanMode::WithSmallValues { .. })
    }

    /// Compares two keys in the order of this scan.
    #[inline]
    pub fn order(&self, ring: Ring, a: &Key, b: &Key) -> Ordering {
        if self.is_in_key_order() {
            self.range.order(a, b)
        } else {
            storage_position(ring, a).cmp(&storage_position(ring, b))
        }
    }

    /// Returns the keys that the scan covers in one of its leaves, or `None` if there can be none. In key order, they
    /// are the same for every leaf.
    pub fn bounds(&self, ring: Ring, leaf: LeafIndex) -> Option<Bounds> {
        let mut start = self.range.start().max(&self.prefix[..]).to_vec();
        let mut ends = [prefix_end(&self.prefix), Some(self.range.end().to_vec()).filter(|end| !end.is_empty()), None];
        if let Some(after) = &self.after {
            match if self.is_in_key_order() { Ordering::Equal } else { leaf.cmp(&LeafIndex::of(ring, after)) } {
                Ordering::Less => return None,
                Ordering::Equal if self.range.is_reverse() => ends[2] = Some(after.as_bytes().to_vec()),
                Ordering::Equal => start = start.max(successor(after.as_bytes())),
                Ordering::Greater => {}
            }
        }
        let end = ends.into_iter().flatten().min();
        end.as_ref().is_none_or(|end| start < *end).then_some(Bounds { start, end })
    }

    /// Whether the scan covers a key of its partition.
    pub fn covers(&self, ring: Ring, key: &Key) -> bool {
        self.after.as_ref().is_none_or(|after| self.order(ring, after, key).is_lt())
            && self.range.contains(key)
            && key.as_bytes().starts_with(&self.prefix)
            && self.leaves.contains(LeafIndex::of(ring, key))
    }
}

impl List {
    /// Converts a listing request into a scan at the cluster time `now`. All replicas use the same limits, so equal
    /// data gives equal pages.
    pub fn scan(self, ring: Ring, now: WallTime) -> Scan {
        let List { partition, prefix, range, after, limit } = self;
        let mode = ScanMode::WithoutValues { max_live: limit.into(), max_bytes: PAGE_BYTES, now };
        Scan { partition, leaves: LeafSet::of_prefix(ring, &prefix), prefix, range, after, mode }
    }
}

/// Builds one page from keys in the order of the scan.
#[derive(Debug)]
pub struct Scanner {
    mode: ScanMode,
    /// Digests that the requester already has, ascending, each with its position in the request.
    known: Vec<(u64, usize)>,
    page: ScanPage,
    bytes: usize,
    /// Number of keys on the page that have a value which has not expired.
    live: usize,
}

impl Scanner {
    /// Creates an empty page.
    pub fn new(mode: ScanMode) -> Scanner {
        let mut page = ScanPage::default();
        let mut known = Vec::new();
        if let ScanMode::Versions { known: digests, .. } = &mode {
            page.matched = vec![false; digests.len()];
            known = digests.iter().copied().zip(0..).collect();
            known.sort_unstable();
        }
        Scanner { mode, known, page, bytes: 0, live: 0 }
    }

    /// Scans a page from an in-memory map.
    pub fn read(ring: Ring, scan: &Scan, data: &BTreeMap<Key, Arc<VersionSet>>) -> ScanPage {
        let mut scanner = Scanner::new(scan.mode.clone());
        let covered = data.iter().filter(|(key, _)| ring.partition(key) == scan.partition && scan.covers(ring, key));
        let mut covered: Vec<_> = covered.collect();
        covered.sort_by(|(a, _), (b, _)| scan.order(ring, a, b));
        for (key, versions) in covered {
            if scanner.push(key.clone(), Some(Arc::clone(versions))).is_break() {
                break;
            }
        }
        scanner.finish()
    }

    /// Returns whether the page will include a key's values, so that its head is not enough.
    pub fn needs_values(&self, key: &Key, head: &VersionSet) -> bool {
        matches!(self.mode, ScanMode::Versions { .. }) && self.find_known(key, head).is_none()
    }

    /// Adds the next key, and returns `Break` if the page is full. `versions` is `None` for a key that the scan skips.
    pub fn push(&mut self, key: Key, versions: Option<Arc<VersionSet>>) -> ControlFlow<()> {
        let Some(versions) = versions else { return ControlFlow::Continue(()) };
        match self.mode {
            ScanMode::Digests { max } => self.push_digest(max, key, &versions),
            ScanMode::Versions { max_bytes, .. } => self.push_versions(max_bytes, key, &versions, None),
            ScanMode::WithoutValues { max_live, max_bytes, now }
            | ScanMode::WithSmallValues { max_live, max_bytes, now } => {
                self.push_listed(max_live, max_bytes, now, key, versions)
            }
        }
    }

    /// Like [`Scanner::push`], for `versions` that were decoded from `encoded` and so need not be encoded again.
    pub fn push_decoded(&mut self, key: Key, versions: VersionSet, encoded: &[u8]) -> ControlFlow<()> {
        match self.mode {
            ScanMode::Versions { max_bytes, .. } => self.push_versions(max_bytes, key, &versions, Some(encoded)),
            _ => self.push(key, Some(Arc::new(versions))),
        }
    }

    /// Returns the page, once it is full or the scan is exhausted.
    pub fn finish(self) -> ScanPage {
        self.page
    }

    /// Returns the page of a scan that stopped early, after `key`.
    pub fn finish_after(mut self, key: Key) -> ScanPage {
        self.page.next.get_or_insert(key);
        self.page
    }

    fn push_digest(&mut self, max: usize, key: Key, versions: &VersionSet) -> ControlFlow<()> {
        if self.page.digests.len() >= max {
            self.page.next = self.page.digests.last().map(|entry| entry.key.clone());
            return ControlFlow::Break(());
        }
        self.page.digests.push(KeyDigest::of(key, versions));
        ControlFlow::Continue(())
    }

    /// Returns the position of a key's digest among those that the requester already has.
    fn find_known(&self, key: &Key, versions: &VersionSet) -> Option<usize> {
        if self.known.is_empty() {
            return None;
        }
        let digest = key_digest(key, versions);
        let (known, position) = self.known.get(self.known.partition_point(|(known, _)| *known < digest))?;
        (*known == digest).then_some(*position)
    }

    fn push_versions(
        &mut self,
        max_bytes: usize,
        key: Key,
        versions: &VersionSet,
        encoded: Option<&[u8]>,
    ) -> ControlFlow<()> {
        if let Some(position) = self.find_known(&key, versions) {
            self.page.matched[position] = true;
            return ControlFlow::Continue(());
        }
        match encoded {
            Some(versions) => self.page.encoded.push(EncodedEntry { key: key.as_bytes(), versions }),
            None => self.page.encoded.push_versions(&key, versions),
        }
        self.bytes = self.page.encoded.bytes();
        self.end_if_full(max_bytes, key)
    }

    fn push_listed(
        &mut self,
        max_live: usize,
        max_bytes: usize,
        now: WallTime,
        key: Key,
        mut versions: Arc<VersionSet>,
    ) -> ControlFlow<()> {
        if key.is_claim() {
            // It takes no room on the page, but a scan of many claims must end too.
            self.bytes += (key.as_bytes().len() + versions.bytes()) / READ_COST_DIVISOR;
            return self.end_if_full(max_bytes, key);
        }
        // Even a tombstone ends a full page, because thousands may follow it.
        if self.live >= max_live {
            self.page.next = self.page.entries.last().map(|(last, _)| last.clone());
            return ControlFlow::Break(());
        }
        self.live += usize::from(versions.is_present(now));
        let is_large = versions.is_large();
        let has_values = matches!(self.mode, ScanMode::WithSmallValues { .. });
        let value_bytes =
            versions.omitted_bytes() + versions.with_values().map(|(_, value)| value.len()).sum::<usize>();
        self.bytes += key.as_bytes().len() + versions.bytes() - value_bytes;
        if !is_large {
            self.bytes += value_bytes / if has_values { COPY_COST_DIVISOR } else { READ_COST_DIVISOR };
        }
        if !has_values {
            Arc::make_mut(&mut versions).clear_values();
        } else if is_large {
            versions = Arc::new(versions.head());
        }
        self.page.entries.push((key.clone(), versions));
        self.end_if_full(max_bytes, key)
    }

    /// Ends the page with `key` if it has reached `max_bytes`.
    fn end_if_full(&mut self, max_bytes: usize, key: Key) -> ControlFlow<()> {
        if self.bytes < max_bytes {
            return ControlFlow::Continue(());
        }
        self.page.next = Some(key);
        ControlFlow::Break(())
    }
}
