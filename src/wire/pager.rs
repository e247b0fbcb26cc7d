//! Pagination of key listings. A [`Pager`] scans the cluster partition by partition, prefetches several partitions
//! concurrently, and returns their pages in order.
//!
//! A [`Cursor`] consists of a partition and a key, so a listing can resume through any node, even after a layout
//! change.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::message::Page;
use super::ring::{Partition, Ring};
use super::types::{Key, hash_tag};

/// Maximum number of partitions that have been requested but not yet returned to the caller. Each partition costs a
/// round trip, so without prefetching a listing would spend most of its time waiting. The limit is reached only while
/// partitions fit on one page: a caller may never get to the next large one, for which its replicas hold buffers.
const PREFETCH: u16 = 8;

/// The limit that applies instead of [`PREFETCH`] while pages are small. They need hardly any memory, and cost little
/// more than their system calls, which requests share only if they are in flight together.
const PREFETCH_WHILE_SMALL: u16 = 32;

/// A page is small if it has no values, and at most this many keys.
const SMALL_PAGE_KEYS: usize = 32;

/// A position in a listing. Its text form can be stored, and any node can resume from it, even days later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    ring: Ring,
    /// The partition to continue with, counted from 0.
    partition: u16,
    /// The listing ends before this partition.
    end: u16,
    /// The listing continues after this key of the partition.
    after: Option<Key>,
}

/// The text is not a valid [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor: pass the text that an earlier listing returned, unchanged")]
#[non_exhaustive]
pub struct CursorError;

impl Cursor {
    /// Returns the start of a listing. If the prefix contains a complete hash tag, only that tag's partition is listed.
    #[doc(hidden)]
    pub fn start(ring: Ring, prefix: &[u8]) -> Cursor {
        let tagged = hash_tag(prefix).and_then(|_| Key::new(prefix).ok());
        let (partition, end) = match tagged.map(|key| ring.partition(&key).0) {
            Some(partition) => (partition, partition + 1),
            None => (0, ring.partitions()),
        };
        Cursor { ring, partition, end, after: None }
    }

    /// Returns the ring that the cursor belongs to.
    #[doc(hidden)]
    pub fn ring(&self) -> Ring {
        self.ring
    }

    /// Returns the partition at which the listing resumes, or `None` if it is finished.
    #[doc(hidden)]
    pub fn partition(&self) -> Option<Partition> {
        (self.partition < self.end).then_some(Partition(self.partition))
    }

    /// Returns the position directly after `key`.
    #[must_use]
    pub fn after(&self, key: Key) -> Cursor {
        Cursor { partition: self.ring.partition(&key).0, after: Some(key), ..self.clone() }
    }

    /// Returns the position at the start of `partition`, or this position if it is later.
    #[must_use]
    #[doc(hidden)]
    pub fn skip_to(self, partition: u16) -> Cursor {
        if partition <= self.partition {
            return self;
        }
        Cursor { partition: partition.min(self.end), after: None, ..self }
    }

    /// Splits the rest of the listing into at most `parts` disjoint ranges of partitions, for parallel scans.
    pub fn split(&self, parts: usize) -> Vec<Cursor> {
        let left = usize::from(self.end.saturating_sub(self.partition));
        let parts = parts.clamp(1, left.max(1));
        let bound = |i: usize| self.partition + u16::try_from(left * i / parts).expect("i is at most `parts`");
        let part = |i: usize| Cursor {
            ring: self.ring,
            partition: bound(i),
            end: bound(i + 1),
            after: if i == 0 { self.after.clone() } else { None },
        };
        (0..parts).map(part).collect()
    }
}

/// Formats the cursor as `PARTITIONS-PARTITION-END-KEY`: three numbers, and the key in hexadecimal.
impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}-", self.ring.partitions(), self.partition, self.end)?;
        let after = self.after.as_ref().map_or(&[][..], Key::as_bytes);
        after.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Cursor, CursorError> {
        let mut parts = text.splitn(4, '-');
        let mut number = || parts.next()?.parse::<u16>().ok();
        let (Some(partitions), Some(partition), Some(end)) = (number(), number(), number()) else {
            return Err(CursorError);
        };
        let digits = parts.next().filter(|key| key.len().is_multiple_of(2) && key.is_ascii()).ok_or(CursorError)?;
        let byte = |i: usize| u8::from_str_radix(&digits[i..i + 2], 16).map_err(|_| CursorError);
        let key = (0..digits.len()).step_by(2).map(byte).collect::<Result<Vec<u8>, _>>()?;
        let ring = Ring::try_new(partitions).ok_or(CursorError)?;
        if partition > end || end > partitions {
            return Err(CursorError);
        }
        let after = if key.is_empty() { None } else { Some(Key::new(key).map_err(|_| CursorError)?) };
        Ok(Cursor { ring, partition, end, after })
    }
}

/// Decides which pages of a listing to request, and reorders their results. It does no I/O: the caller sends what
/// [`Pager::next_request`] returns, passes the results to [`Pager::on_result`], and consumes them with [`Pager::take`].
#[derive(Debug)]
pub struct Pager<E> {
    /// The position after the last page that was taken.
    cursor: Cursor,
    /// The first partition that has not been requested yet.
    next_partition: u16,
    /// Whether the cursor's partition needs another request.
    needs_request: bool,
    /// The number of consecutive pages that have ended their partition.
    final_pages: u16,
    /// The number of consecutive small pages.
    small_pages: u16,
    /// The number of consecutive pages without keys.
    empty_pages: u16,
    /// Results that have arrived out of order.
    results: BTreeMap<Partition, Result<Page, E>>,
}

impl<E> Pager<E> {
    /// Creates a pager that lists everything from `cursor` on.
    pub fn new(cursor: Cursor) -> Pager<E> {
        Pager {
            next_partition: cursor.partition,
            cursor,
            needs_request: false,
            final_pages: 0,
            small_pages: 0,
            empty_pages: 0,
            results: BTreeMap::new(),
        }
    }

    /// Returns the position after the last page that was taken.
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Returns the next page to request: its partition, and the key after which it starts. Returns `None` if enough
    /// requests are in flight, or none are left.
    pub fn next_request(&mut self) -> Option<(Partition, Option<Key>)> {
        if std::mem::take(&mut self.needs_request) {
            return Some((Partition(self.cursor.partition), self.cursor.after.clone()));
        }
        let partition = self.next_partition;
        // A caller that stops after some keys wastes the prefetched pages, so those with keys raise the limit slowly.
        let earned = self.empty_pages.max(self.small_pages / 4);
        let prefetch = earned.clamp(PREFETCH, PREFETCH_WHILE_SMALL).min(self.final_pages + 1);
        if partition >= self.cursor.end || partition - self.cursor.partition >= prefetch {
            return None;
        }
        self.next_partition += 1;
        let after = if partition == self.cursor.partition { self.cursor.after.clone() } else { None };
        Some((Partition(partition), after))
    }

    /// Records the result of a request.
    pub fn on_result(&mut self, partition: Partition, result: Result<Page, E>) {
        self.results.insert(partition, result);
    }

    /// Returns the result for the next page, if it has arrived. After an error, the same page is requested again.
    pub fn take(&mut self) -> Option<Result<Page, E>> {
        let result = self.results.remove(&Partition(self.cursor.partition))?;
        self.needs_request = true;
        if let Ok(page) = &result {
            self.empty_pages = if page.keys.is_empty() { self.empty_pages.saturating_add(1) } else { 0 };
            let is_small = page.keys.len() <= SMALL_PAGE_KEYS && page.reads.is_empty();
            self.small_pages = if is_small { self.small_pages.saturating_add(1) } else { 0 };
            self.final_pages = if page.next.is_none() { self.final_pages + 1 } else { 0 };
            self.cursor.after = page.next.clone();
            self.needs_request = page.next.is_some();
            self.cursor.partition += u16::from(page.next.is_none());
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    fn cursor(text: &str) -> Result<Cursor, CursorError> {
        text.parse()
    }

    #[test]
    fn cursor_round_trips_through_text() {
        let start = Cursor::start(Ring::new(1_024), b"cart:");
        assert_eq!(start.to_string(), "1024-0-1024-");
        let resumed = start.after(key("cart:17"));
        assert_eq!(resumed.to_string(), "1024-484-1024-636172743a3137");
        assert_eq!(cursor(&resumed.to_string()), Ok(resumed));
        let invalid =
            ["", "7", "1024-0-1024", "1000-0-1000-", "16-0-17-", "16-9-8-", "16-0-16-6", "16-0-16-xy", "16-0-16-é"];
        for invalid in invalid {
            assert_eq!(cursor(invalid), Err(CursorError), "{invalid}");
        }
        assert!(cursor(&format!("16-0-16-{}", "61".repeat(1_041))).is_err(), "the key is too long");
    }

    #[test]
    fn prefix_with_hash_tag_lists_one_partition() {
        let ring = Ring::new(1_024);
        let start = Cursor::start(ring, b"{cart:17}/a");
        let mut pager = Pager::<()>::new(start.clone());
        assert_eq!(pager.next_request(), Some((ring.partition(&key("{cart:17}/apples")), None)));
        assert_eq!((pager.next_request(), start.split(7).len()), (None, 1));
        assert_eq!(Cursor::start(ring, b"{cart:"), Cursor::start(ring, b""), "the tag is incomplete");
    }

    #[test]
    fn split_cursors_cover_the_listing_once() {
        let cursor = Cursor { partition: 3, after: Some(key("a")), ..Cursor::start(Ring::new(16), b"") };
        for parts in [0, 1, 2, 5, 13, 100] {
            let all = cursor.split(parts);
            assert_eq!(all.len(), parts.clamp(1, 13));
            assert_eq!((all[0].partition, &all[0].after, all[all.len() - 1].end), (3, &cursor.after, 16));
            assert!(all.windows(2).all(|pair| pair[0].end == pair[1].partition && pair[1].after.is_none()));
        }
        let finished = Cursor { partition: 16, after: None, ..cursor };
        assert!(finished.partition().is_none() && finished.split(3) == [finished.clone()]);
    }

    #[test]
    fn only_small_partitions_are_prefetched() {
        let requests_after = |pages: usize, keys: usize, next: Option<Key>| {
            let mut pager = Pager::<()>::new(Cursor::start(Ring::new(256), b""));
            let mut in_flight = 0;
            for _ in 0..pages {
                in_flight += std::iter::from_fn(|| pager.next_request()).count();
                let page = Page { keys: vec![key("a"); keys], next: next.clone(), ..Page::default() };
                pager.on_result(pager.cursor().partition().unwrap(), Ok(page));
                pager.take().unwrap().unwrap();
            }
            in_flight + std::iter::from_fn(|| pager.next_request()).count() - pages
        };
        assert_eq!([0, 1, 20].map(|pages| requests_after(pages, 100, None)), [1, 2, 8]);
        assert_eq!([0, 1, 32, 33].map(|keys| requests_after(40, keys, None)), [32, 10, 10, 8]);
        assert_eq!(requests_after(200, 1, None), 32);
        assert_eq!(requests_after(20, 1, Some(key("a"))), 1);
    }

    /// Every page has one key. Pages arrive in the opposite order of their requests, and every third request fails.
    #[test]
    fn pages_are_returned_in_order() {
        let ring = Ring::new(16);
        let mut all: Vec<Key> = (0..100).map(|n| key(&format!("key {n:02}"))).collect();
        all.sort_by_key(|key| (ring.partition(key), key.clone()));
        let page = |(partition, after): (Partition, Option<Key>)| {
            let is_left = |key: &&Key| ring.partition(key) == partition && Some(*key) > after.as_ref();
            let mut left = all.iter().filter(is_left).cloned();
            let keys: Vec<Key> = left.next().into_iter().collect();
            let next = if left.next().is_some() { keys.first().cloned() } else { None };
            (partition, Page { keys, next, ..Page::default() })
        };
        let mut pager = Pager::new(Cursor::start(ring, b"key"));
        let mut found = vec![];
        let mut requests = 0;
        let mut errors = 0;
        while pager.cursor().partition().is_some() {
            let requested: Vec<_> = std::iter::from_fn(|| pager.next_request()).collect();
            assert!(requested.len() <= usize::from(PREFETCH));
            for (partition, page) in requested.into_iter().rev().map(page) {
                requests += 1;
                pager.on_result(partition, if requests % 3 == 0 { Err(()) } else { Ok(page) });
            }
            while let Some(result) = pager.take() {
                match result {
                    Ok(page) => found.extend(page.keys),
                    Err(()) => errors += 1,
                }
            }
        }
        assert_eq!(errors, requests / 3);
        assert_eq!(found, all);
        assert_eq!(pager.next_request(), None);
    }
}
