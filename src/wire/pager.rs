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

/// Maximum number of partitions that are requested but not yet returned. Each costs a round trip, so without
/// prefetching a listing would mostly wait.
const AHEAD: u16 = 8;

/// Replaces [`PREFETCH`] while pages are empty. Such pages need no memory, and cost little but system calls.
const AHEAD_WHILE_EMPTY: u16 = 32;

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
#[error("this is no cursor of a listing: pass on the text that an earlier listing has returned, unchanged")]
pub struct CursorError;

impl Cursor {
    /// Returns the start of a listing. If the prefix contains a complete hash tag, only that tag's partition is listed.
    pub fn start(ring: Ring, prefix: &[u8]) -> Cursor {
        let tagged = hash_tag(prefix).and_then(|_| Key::new(prefix).ok());
        let (partition, end) = match tagged.map(|key| ring.partition(&key).0) {
            Some(partition) => (partition, partition + 1),
            None => (0, ring.partitions()),
        };
        Cursor { ring, partition, end, after: None }
    }

    /// Returns the ring that the cursor belongs to.
    pub fn ring(&self) -> Ring {
        self.ring
    }

    /// Returns the partition at which the listing resumes, or `None` if it is finished.
    pub fn partition(&self) -> Option<Partition> {
        (self.partition < self.end).then_some(Partition(self.partition))
    }

    /// Returns the position directly after `key`.
    #[must_use]
    pub fn after(&self, key: Key) -> Cursor {
        Cursor { partition: self.ring.partition(&key).0, after: Some(key), ..self.clone() }
    }

    /// Splits the rest of the listing into at most `parts` disjoint ranges of partitions, for parallel scans.
    pub fn split(&self, parts: usize) -> Vec<Cursor> {
        let left = usize::from(self.end.saturating_sub(self.partition));
        let parts = parts.clamp(1, left.max(1));
        let bound = |part: usize| self.partition + u16::try_from(left * part / parts).expect("no more than there are");
        let part = |at: usize| Cursor {
            ring: self.ring,
            partition: bound(at),
            end: bound(at + 1),
            after: self.after.clone().filter(|_| at == 0),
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
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).map_err(|_| CursorError);
        let key = (0..digits.len()).step_by(2).map(byte).collect::<Result<Vec<u8>, _>>()?;
        let ring = Ring::try_new(partitions).filter(|_| partition <= end && end <= partitions).ok_or(CursorError)?;
        let after = (!key.is_empty()).then(|| Key::new(key)).transpose().map_err(|_| CursorError)?;
        Ok(Cursor { ring, partition, end, after })
    }
}

/// Decides which pages of a listing to request, and reorders their results. It does no I/O: the caller sends what
/// [`Pager::next_request`] returns, passes the results to [`Pager::on_result`], and consumes them with [`Pager::take`].
#[derive(Debug)]
pub struct Pager<E> {
    /// The position after the last page that was taken.
    at: Cursor,
    /// Partitions from this one on were not asked for.
    next: u16,
    /// Whether the rest of the partition at `at` is not asked for yet.
    has_rest: bool,
    /// The number of consecutive pages without keys.
    empty_pages: u16,
    /// Results that have arrived out of order.
    results: BTreeMap<Partition, Result<Page, E>>,
}

impl<E> Pager<E> {
    /// A walk from a position to the end of its listing.
    pub fn new(at: Cursor) -> Pager<E> {
        Pager { next: at.partition, at, has_rest: false, empty_pages: 0, results: BTreeMap::new() }
    }

    /// The position after the last page that was taken.
    pub fn cursor(&self) -> &Cursor {
        &self.at
    }

    /// The next page to ask for: its partition, and the key after which it begins. `None` if enough are in flight, or
    /// all were asked for.
    pub fn next_request(&mut self) -> Option<(Partition, Option<Key>)> {
        if std::mem::take(&mut self.has_rest) {
            return Some((Partition(self.at.partition), self.at.after.clone()));
        }
        let ahead = self.empty_pages.clamp(AHEAD, AHEAD_WHILE_EMPTY);
        if self.at.end <= self.next || ahead <= self.next - self.at.partition {
            return None;
        }
        let partition = self.next;
        self.next += 1;
        Some((Partition(partition), self.at.after.clone().filter(|_| partition == self.at.partition)))
    }

    /// A request for a page has ended.
    pub fn on_result(&mut self, partition: Partition, result: Result<Page, E>) {
        self.results.insert(partition, result);
    }

    /// The result of the next page, if it has arrived. After an error, the walk stays where it is, and asks again.
    pub fn take(&mut self) -> Option<Result<Page, E>> {
        let result = self.results.remove(&Partition(self.at.partition))?;
        self.has_rest = true;
        if let Ok(page) = &result {
            self.empty_pages = if page.keys.is_empty() { self.empty_pages.saturating_add(1) } else { 0 };
            self.at.after = page.next.clone();
            self.has_rest = page.next.is_some();
            self.at.partition += u16::from(page.next.is_none());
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
    fn a_cursor_becomes_text_and_the_same_cursor_again() {
        let start = Cursor::start(Ring::new(1_024), b"cart:");
        assert_eq!(start.to_string(), "1024-0-1024-");
        let behind = start.after(key("cart:17"));
        assert_eq!(behind.to_string(), "1024-484-1024-636172743a3137");
        assert_eq!(cursor(&behind.to_string()), Ok(behind));
        let wrong =
            ["", "7", "1024-0-1024", "1000-0-1000-", "16-0-17-", "16-9-8-", "16-0-16-6", "16-0-16-xy", "16-0-16-é"];
        for wrong in wrong {
            assert_eq!(cursor(wrong), Err(CursorError), "{wrong}");
        }
        assert!(cursor(&format!("16-0-16-{}", "61".repeat(1_025))).is_err(), "no key is as long");
    }

    #[test]
    fn keys_of_a_prefix_with_a_whole_tag_are_in_one_partition() {
        let ring = Ring::new(1_024);
        let start = Cursor::start(ring, b"{cart:17}/a");
        let mut walk = Pager::<()>::new(start.clone());
        assert_eq!(walk.next_request(), Some((ring.partition(&key("{cart:17}/apples")), None)));
        assert_eq!((walk.next_request(), start.split(7).len()), (None, 1));
        assert_eq!(Cursor::start(ring, b"{cart:"), Cursor::start(ring, b""), "the tag goes on");
    }

    #[test]
    fn the_parts_of_a_listing_cover_it_once() {
        let at = Cursor { partition: 3, after: Some(key("a")), ..Cursor::start(Ring::new(16), b"") };
        for parts in [0, 1, 2, 5, 13, 100] {
            let all = at.split(parts);
            assert_eq!(all.len(), parts.clamp(1, 13));
            assert_eq!((all[0].partition, &all[0].after, all[all.len() - 1].end), (3, &at.after, 16));
            assert!(all.windows(2).all(|pair| pair[0].end == pair[1].partition && pair[1].after.is_none()));
        }
        let ended = Cursor { partition: 16, after: None, ..at };
        assert!(ended.partition().is_none() && ended.split(3) == [ended.clone()]);
    }

    /// Every page has one key. Pages arrive in the opposite order of their requests, and every third request fails.
    #[test]
    fn pages_are_returned_in_order_whatever_order_they_arrive_in() {
        let ring = Ring::new(16);
        let mut all: Vec<Key> = (0..100).map(|n| key(&format!("key {n:02}"))).collect();
        all.sort_by_key(|key| (ring.partition(key), key.clone()));
        let page = |(partition, after): (Partition, Option<Key>)| {
            let is_left = |key: &&Key| ring.partition(key) == partition && Some(*key) > after.as_ref();
            let mut left = all.iter().filter(is_left).cloned();
            let keys: Vec<Key> = left.next().into_iter().collect();
            let next = keys.first().cloned().filter(|_| left.next().is_some());
            (partition, Page { keys, next, ..Page::default() })
        };
        let (mut walk, mut found, mut requests, mut errors) = (Pager::new(Cursor::start(ring, b"key")), vec![], 0, 0);
        while walk.cursor().partition().is_some() {
            let asked: Vec<_> = std::iter::from_fn(|| walk.next_request()).collect();
            assert!(asked.len() <= usize::from(AHEAD));
            for (partition, page) in asked.into_iter().rev().map(page) {
                requests += 1;
                walk.on_result(partition, if requests % 3 == 0 { Err(()) } else { Ok(page) });
            }
            while let Some(result) = walk.take() {
                match result {
                    Ok(page) => found.extend(page.keys),
                    Err(()) => errors += 1,
                }
            }
        }
        assert_eq!(errors, requests / 3);
        assert_eq!(found, all);
        assert_eq!(walk.next_request(), None);
    }
}
