//! Builds the next value of a collection from the unchanged parts of the last.

use std::collections::BTreeMap;
use std::ops::Range;

use super::entries::{CollectionError, Entries, Position, Result};
use super::formats::{Entry, MARKER};
use super::names::Names;
use crate::limits::MAX_VALUE_BYTES;
use crate::types::Value;

/// Collects the changes to a collection, in any order, and then builds its next value. All positions refer to the old
/// value. Entries that are inserted at the same position keep their order.
#[derive(Debug)]
pub struct Editor<'a, T> {
    value: Option<&'a Value>,
    old: Entries<'a, T>,
    len: usize,
    /// Each is a range of the old entries' bytes, and the range of `inserted` that replaces it.
    changes: Vec<[Range<usize>; 2]>,
    inserted: Vec<u8>,
}

impl<'a, T: Entry<'a>> Editor<'a, T> {
    /// Starts to change the value of a key.
    ///
    /// # Errors
    /// Those of [`Entries::of`].
    pub fn new(value: Option<&'a Value>) -> Result<Self> {
        let old = Entries::of(value)?;
        Ok(Editor { value, len: old.len(), old, changes: Vec::new(), inserted: Vec::new() })
    }

    /// Returns the entries without the changes.
    pub fn entries(&self) -> Entries<'a, T> {
        self.old.clone()
    }

    /// Returns the number of entries with the changes.
    pub fn new_len(&self) -> usize {
        self.len
    }

    /// Replaces the entries in `span`, which must not overlap another change.
    pub fn replace(&mut self, span: Range<Position>, entries: impl IntoIterator<Item = T>) {
        let start = self.inserted.len();
        for entry in entries {
            entry.put(&mut self.inserted);
            self.len += 1;
        }
        self.len -= span.end.index - span.start.index;
        let (old, new) = (span.start.offset..span.end.offset, start..self.inserted.len());
        match self.changes.last_mut() {
            _ if old.is_empty() && new.is_empty() => {}
            Some([last_old, last_new]) if old.is_empty() && *last_old == old => last_new.end = new.end,
            _ => self.changes.push([old, new]),
        }
    }

    /// Inserts entries at a position.
    pub fn insert(&mut self, at: Position, entries: impl IntoIterator<Item = T>) {
        self.replace(at..at, entries);
    }

    /// Appends entries.
    pub fn append(&mut self, entries: impl IntoIterator<Item = T>) {
        self.insert(self.old.span().end, entries);
    }

    /// Removes the entries in `span`.
    pub fn remove(&mut self, span: Range<Position>) {
        self.replace(span, []);
    }

    /// Removes the entries with these names, and returns their number.
    ///
    /// # Errors
    /// If an entry is malformed.
    pub fn remove_named<'n>(&mut self, names: impl Iterator<Item = &'n [u8]>) -> Result<usize> {
        let (unwanted, _) = Names::new(names);
        if unwanted.len() == 0 {
            return Ok(0);
        }
        let old_len = self.len;
        for slot in self.entries() {
            let slot = slot?;
            if unwanted.id(slot.entry.name()).is_some() {
                self.remove(slot.span());
            }
        }
        Ok(old_len - self.len)
    }

    /// Puts each entry in the place of the one with its name, or else appends it. Of several with one name, the last
    /// counts. Returns how many it has appended.
    ///
    /// # Errors
    /// If it passes a malformed entry.
    pub fn set(&mut self, entries: &[T]) -> Result<usize> {
        let old_len = self.len;
        let mut pending = BTreeMap::new();
        for entry in entries {
            pending.insert(entry.name(), *entry);
        }
        for (entry, old) in entries.iter().zip(self.old.get_many(entries.iter().map(T::name))?) {
            let new = pending.remove(entry.name());
            match old {
                Some(old) if new.is_some_and(|new| new != old.entry) => self.replace(old.span(), new),
                Some(_) => {}
                None => self.append(new),
            }
        }
        Ok(self.len - old_len)
    }

    /// Returns the new value, or `None` if it has no entries.
    ///
    /// # Errors
    /// If it would be too large, or if the changes overlap because the old value is malformed.
    pub fn finish(mut self) -> Result<Option<Value>> {
        if self.len == 0 {
            return Ok(None);
        } else if self.changes.is_empty() {
            return Ok(self.value.cloned());
        }
        self.changes.sort_by_key(|[old, _]| (old.start, old.end));
        let mut out = MARKER.to_vec();
        T::put_header(&mut out, self.len);
        let removed: usize = self.changes.iter().map(|[old, _]| old.len()).sum();
        let bytes = out.len() + self.old.encoded.len().saturating_sub(removed) + self.inserted.len();
        if bytes > MAX_VALUE_BYTES {
            return Err(CollectionError::TooLarge(bytes));
        }
        out.reserve_exact(bytes - out.len());
        let mut kept_from = 0;
        for [old, new] in self.changes {
            out.extend_from_slice(self.old.encoded.get(kept_from..old.start).ok_or(CollectionError::WrongType)?);
            out.extend_from_slice(&self.inserted[new]);
            kept_from = old.end;
        }
        out.extend_from_slice(&self.old.encoded[kept_from..]);
        Ok(Some(Value::new(out).expect("the length was checked")))
    }
}

/// Encodes entries in this order. Returns `None` if there are none.
///
/// # Errors
/// If they are too large.
pub fn encode<'a, T: Entry<'a>>(entries: impl IntoIterator<Item = T>) -> Result<Option<Value>> {
    let mut editor = Editor::new(None)?;
    editor.append(entries);
    editor.finish()
}
