//! Reads the entries of a collection in place.

use std::marker::PhantomData;
use std::ops::Range;

use super::formats::{Element, Entry, MARKER};
use super::names::Names;
use crate::message::EditError;
use crate::types::Value;

/// Why a collection cannot be read or changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CollectionError {
    /// The value is of another kind, or is malformed.
    WrongType,
    /// The new value would have this many bytes, which is more than a value can have.
    TooLarge(usize),
}

impl From<CollectionError> for EditError {
    fn from(error: CollectionError) -> EditError {
        match error {
            CollectionError::WrongType => EditError::NotAHash,
            CollectionError::TooLarge(_) => EditError::TooLarge,
        }
    }
}

pub(super) type Result<T> = std::result::Result<T, CollectionError>;

/// A place before, between or after the entries of a collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The number of entries before it.
    pub index: usize,
    /// The size of those entries in bytes.
    pub(super) offset: usize,
}

/// An entry, and where it is stored.
#[derive(Clone, Copy, Debug)]
pub struct Slot<T> {
    /// The entry.
    pub entry: T,
    /// The position before it.
    pub start: Position,
    bytes: usize,
}

impl<T> Slot<T> {
    /// Returns the positions before and after the entry.
    pub fn span(&self) -> Range<Position> {
        self.start..Position { index: self.start.index + 1, offset: self.start.offset + self.bytes }
    }
}

/// Consecutive entries of a collection. As an iterator, it ends with an error at the first malformed one.
#[derive(Clone, Debug)]
pub struct Entries<'a, T> {
    pub(super) encoded: &'a [u8],
    start: Position,
    len: usize,
    entry: PhantomData<T>,
}

impl<'a, T: Entry<'a>> Entries<'a, T> {
    /// Returns all entries of a key, which has none if it has no value.
    ///
    /// # Errors
    /// If the value does not start like a collection of this kind.
    pub fn of(value: Option<&'a Value>) -> Result<Self> {
        let Some(value) = value else { return Ok(Entries::new(&[], Position::default(), 0)) };
        let mut input = value.as_bytes().strip_prefix(MARKER).ok_or(CollectionError::WrongType)?;
        match T::take_header(&mut input) {
            Some(len) if len <= input.len() && (len == 0) == input.is_empty() => {
                Ok(Entries::new(input, Position::default(), len))
            }
            _ => Err(CollectionError::WrongType),
        }
    }

    fn new(encoded: &'a [u8], start: Position, len: usize) -> Self {
        Entries { encoded, start, len, entry: PhantomData }
    }

    /// Returns the positions before and after the entries.
    pub fn span(&self) -> Range<Position> {
        self.start..Position { index: self.start.index + self.len, offset: self.start.offset + self.encoded.len() }
    }

    /// Returns the first `count` entries, or all if there are fewer, and the others.
    ///
    /// # Errors
    /// If it passes a malformed entry.
    pub fn split_at(&self, count: usize) -> Result<(Self, Self)> {
        let count = count.min(self.len);
        let mut rest = self.encoded;
        let bytes = if count == self.len {
            rest.len()
        } else if let Some(take_last) = T::TAKE_LAST
            && count > self.len / 2
        {
            for _ in count..self.len {
                take_last(&mut rest).ok_or(CollectionError::WrongType)?;
            }
            rest.len()
        } else {
            for _ in 0..count {
                T::take(&mut rest).ok_or(CollectionError::WrongType)?;
            }
            self.encoded.len() - rest.len()
        };
        let front = Entries::new(&self.encoded[..bytes], self.start, count);
        let back = Entries::new(&self.encoded[bytes..], front.span().end, self.len - count);
        Ok((front, back))
    }

    /// Returns those of the entries whose indices are in `range`.
    ///
    /// # Errors
    /// If it passes a malformed entry.
    pub fn slice(&self, range: Range<usize>) -> Result<Self> {
        Ok(self.split_at(range.start)?.1.split_at(range.len())?.0)
    }

    /// Returns the first entry with this name.
    ///
    /// # Errors
    /// If it passes a malformed entry.
    pub fn get(&self, name: &[u8]) -> Result<Option<Slot<T>>> {
        Ok(self.get_many([name].into_iter())?.remove(0))
    }

    /// Returns the first entry for each of `names`, in one pass that ends when all are found.
    ///
    /// # Errors
    /// If it passes a malformed entry.
    pub fn get_many<'n>(&self, names: impl Iterator<Item = &'n [u8]>) -> Result<Vec<Option<Slot<T>>>> {
        let (wanted, ids) = Names::new(names);
        let mut found = vec![None; wanted.len()];
        let (mut missing, mut rest) = (wanted.len(), self.clone());
        while missing > 0
            && let Some(slot) = rest.next().transpose()?
        {
            if let Some(id) = wanted.id(slot.entry.name())
                && found[id].is_none()
            {
                found[id] = Some(slot);
                missing -= 1;
            }
        }
        Ok(ids.into_iter().map(|id| found[id]).collect())
    }

    /// Decodes the entries.
    ///
    /// # Errors
    /// If one is malformed.
    pub fn decode(self) -> Result<Vec<T>> {
        self.map(|slot| Ok(slot?.entry)).collect()
    }

    /// Accounts for an entry that has been taken from either end. The last one must use up the encoding.
    #[inline(always)]
    fn finish_step(&mut self, entry: Option<T>, start: Position, bytes: usize) -> Result<Slot<T>> {
        match entry {
            Some(entry) if self.len > 0 || self.encoded.is_empty() => Ok(Slot { entry, start, bytes }),
            _ => {
                self.len = 0;
                Err(CollectionError::WrongType)
            }
        }
    }
}

impl<'a, T: Entry<'a>> Iterator for Entries<'a, T> {
    type Item = Result<Slot<T>>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        self.len = self.len.checked_sub(1)?;
        let (start, before) = (self.start, self.encoded.len());
        let entry = T::take(&mut self.encoded);
        let bytes = before - self.encoded.len();
        self.start = Position { index: start.index + 1, offset: start.offset + bytes };
        Some(self.finish_step(entry, start, bytes))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl<'a, T: Entry<'a>> ExactSizeIterator for Entries<'a, T> {}

impl<'a> DoubleEndedIterator for Entries<'a, Element<'a>> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.len = self.len.checked_sub(1)?;
        let before = self.encoded.len();
        let entry = Element::take_last(&mut self.encoded);
        let start = Position { index: self.start.index + self.len, offset: self.start.offset + self.encoded.len() };
        Some(self.finish_step(entry, start, before - self.encoded.len()))
    }
}
