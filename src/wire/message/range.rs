//! Ranges: the bounds and the direction of a listing under one hash tag.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use super::{ServerError, malformed};
use crate::limits::MAX_KEY_BYTES;
use crate::types::{Key, hash_tag};

/// The keys from a start up to an end, in either direction. The default is all keys in ascending order.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct KeyRange(Option<Arc<Bounds>>);

#[derive(Debug, PartialEq, Eq)]
struct Bounds {
    start: Bytes,
    end: Bytes,
    is_reverse: bool,
}

impl KeyRange {
    /// Creates a range that includes `start` and excludes `end`, in both directions. An empty bound is no bound.
    pub fn new(start: Bytes, end: Bytes, is_reverse: bool) -> KeyRange {
        let is_default = start.is_empty() && end.is_empty() && !is_reverse;
        KeyRange((!is_default).then(|| Arc::new(Bounds { start, end, is_reverse })))
    }

    /// Returns whether the range has no bound and ascends, like a plain listing.
    pub fn is_default(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the lowest key of the range, which is empty if there is none.
    pub fn start(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |bounds| &bounds.start)
    }

    /// Returns the lowest key above the range, which is empty if there is none.
    pub fn end(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |bounds| &bounds.end)
    }

    /// Returns whether the keys descend.
    pub fn is_reverse(&self) -> bool {
        self.0.as_ref().is_some_and(|bounds| bounds.is_reverse)
    }

    /// Returns whether a key is within the bounds.
    pub fn contains(&self, key: &Key) -> bool {
        self.start() <= key.as_bytes() && (self.end().is_empty() || key.as_bytes() < self.end())
    }

    /// Compares two keys in the direction of the range.
    #[inline]
    pub fn order<T: Ord + ?Sized>(&self, a: &T, b: &T) -> Ordering {
        if self.is_reverse() { b.cmp(a) } else { a.cmp(b) }
    }

    /// Iterates over `ascending` in the direction of the range.
    pub fn in_order<I: DoubleEndedIterator>(&self, mut ascending: I) -> impl Iterator<Item = I::Item> + use<I> {
        let is_reverse = self.is_reverse();
        std::iter::from_fn(move || if is_reverse { ascending.next_back() } else { ascending.next() })
    }

    /// Checks that the range suits a listing of `prefix`.
    ///
    /// # Errors
    /// [`ServerError::Malformed`] if the prefix or a bound is too long, or if the prefix has no hash tag.
    pub fn validate(&self, prefix: &[u8]) -> Result<(), ServerError> {
        let bytes = prefix.len().max(self.start().len()).max(self.end().len());
        if bytes > MAX_KEY_BYTES {
            return Err(malformed(format!(
                "the prefix, start or end has {bytes} bytes, but a key at most {MAX_KEY_BYTES}"
            )));
        }
        if !self.is_default() && hash_tag(prefix).is_none() {
            return Err(malformed(
                "start, end and reverse need a prefix with a complete hash tag, such as {ann}/. Only keys with the \
                 same text between their first { and the next } are stored together, and so in order",
            ));
        }
        Ok(())
    }
}
