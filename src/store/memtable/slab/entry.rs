//! The layout of a key and its versions within a slot.
//!
//! ```text
//! age u32, key length u16, versions length u16, key, versions, zeros, position in the flush u32
//! ```
//! The versions use the LSM tree's encoding, so a flush only has to copy them. Their length is 0 if the key is absent
//! or they are stored out of line. Large versions stay decoded outside the slot, and share their values with the WAL
//! queue and with responses.
//!
//! A slot consists of atomic words only so that two threads can share its page without `unsafe`: the I/O thread reads
//! frozen slots while the worker writes their neighbours. The atomics synchronize nothing, and compile to plain loads
//! and stores. Since they cannot be borrowed as bytes, readers copy the part that they need.

use std::hint::black_box;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError, RwLock};

use sloop_replication::causality::VersionSet;
use sloop_replication::causality::encoding;
use sloop_wire::types::Key;
use smallvec::SmallVec;

use super::SizeClass;

/// Maximum [`VersionSet::bytes`] for versions that are stored inline, which every read has to decode.
const MAX_INLINE_BYTES: usize = 1024;

/// Memory overhead of out-of-line versions beyond [`VersionSet::bytes`], for pointers and allocation headers.
const OUT_OF_LINE_OVERHEAD_BYTES: usize = 264;

const WORD: usize = size_of::<u64>();

/// A key's versions, or `None` if the key does not exist.
pub type StoredVersions = Option<Arc<VersionSet>>;

/// When an entry was written, and whether it was used recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Age {
    /// The memtable generation in which the entry became dirty, up to [`Age::MAX_GENERATION`], or 0 if it was read from
    /// the LSM tree.
    pub(crate) generation: u32,
    /// The CLOCK reference bit: whether the entry was used since the hand last passed it.
    pub(crate) is_referenced: bool,
}

/// A view of a slot's contents.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    words: &'a [AtomicU64],
    out_of_line: Option<&'a RwLock<StoredVersions>>,
}

/// A key and its versions, encoded for a slot of their size class.
pub(crate) struct Encoded<'a> {
    /// The words of the slot, without the age and the position.
    bytes: &'a [u8],
    out_of_line: Option<&'a Arc<VersionSet>>,
    class: SizeClass,
}

impl Age {
    /// The highest generation, which is enough for 68 years at one flush per second.
    pub(crate) const MAX_GENERATION: u32 = u32::MAX >> 1;

    fn bits(self) -> u64 {
        u64::from(self.generation << 1 | u32::from(self.is_referenced))
    }
}

impl<'a> Encoded<'a> {
    /// Encodes a key and its versions into `buffer`.
    pub(crate) fn new(key: &Key, versions: Option<&'a Arc<VersionSet>>, buffer: &'a mut Vec<u8>) -> Encoded<'a> {
        let key = key.as_bytes();
        let out_of_line = versions.filter(|versions| versions.bytes() > MAX_INLINE_BYTES);
        buffer.clear();
        buffer.extend_from_slice(&[0; WORD]);
        buffer.extend_from_slice(key);
        if let (Some(small), None) = (versions, out_of_line) {
            encoding::put_versions(buffer, small);
        }
        let length = |bytes: usize| u16::try_from(bytes).expect("an entry has a few KiB at most").to_le_bytes();
        let versions_bytes = buffer.len() - WORD - key.len();
        buffer[4..6].copy_from_slice(&length(key.len()));
        buffer[6..8].copy_from_slice(&length(versions_bytes));
        let class = SizeClass::new(buffer.len() + size_of::<u32>(), out_of_line.is_some());
        buffer.resize(WORD * usize::from(class.words), 0);
        Encoded { bytes: buffer, out_of_line, class }
    }

    pub(crate) fn class(&self) -> SizeClass {
        self.class
    }

    /// Returns the memory that the entry will use, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.bytes.len() + self.out_of_line.map_or(0, |versions| out_of_line_bytes(versions))) as u64
    }
}

fn out_of_line_bytes(versions: &VersionSet) -> usize {
    OUT_OF_LINE_OVERHEAD_BYTES + versions.bytes() + versions.field_overhead_bytes()
}

impl<'a> Entry<'a> {
    pub(super) fn new(words: &'a [AtomicU64], out_of_line: Option<&'a RwLock<StoredVersions>>) -> Entry<'a> {
        Entry { words, out_of_line }
    }

    /// Overwrites the slot, which must have the size class of `encoded`.
    pub(crate) fn write(self, encoded: &Encoded, age: Age, position: u32) {
        let (words, _) = encoded.bytes.as_chunks();
        assert_eq!((words.len(), encoded.out_of_line.is_some()), (self.words.len(), self.out_of_line.is_some()));
        for (word, bytes) in self.words.iter().zip(words) {
            word.store(u64::from_le_bytes(*bytes), Relaxed);
        }
        self.set_age(age);
        let last = words.len() - 1;
        self.words[last].store(self.word(last) | u64::from(position) << 32, Relaxed);
        self.replace_out_of_line(encoded.out_of_line.cloned());
    }

    pub(crate) fn age(self) -> Age {
        let bits = self.word(0) as u32;
        Age { generation: bits >> 1, is_referenced: bits & 1 == 1 }
    }

    /// Sets the age. This is safe even in a frozen slot, because the I/O thread ignores the age.
    pub(crate) fn set_age(self, age: Age) {
        self.words[0].store(self.word(0) >> 32 << 32 | age.bits(), Relaxed);
    }

    /// Returns the entry's position in the flush of its generation.
    pub(crate) fn position(self) -> u32 {
        (self.word(self.words.len() - 1) >> 32) as u32
    }

    /// Returns whether the entry has this key.
    pub(crate) fn has_key(self, key: &[u8]) -> bool {
        let (whole, rest) = key.as_chunks();
        self.key_range().len() == key.len()
            && (1..).zip(whole).all(|(index, bytes)| self.word(index) == u64::from_le_bytes(*bytes))
            && (rest.is_empty() || self.word(1 + whole.len()).to_le_bytes().starts_with(rest))
    }

    /// Calls `read` with the bytes of the key.
    pub(crate) fn with_key<T>(self, read: impl FnOnce(&[u8]) -> T) -> T {
        self.with_bytes(self.key_range(), read)
    }

    pub(crate) fn key(self) -> Key {
        self.with_key(|bytes| Key::new(bytes).expect("these bytes were a key before"))
    }

    /// Calls `read` with the versions in the LSM tree's encoding, or with `None` if the key is absent.
    pub(crate) fn with_encoded_versions<T>(self, read: impl FnOnce(Option<&[u8]>) -> T) -> T {
        match self.out_of_line() {
            Some(large) => read(Some(&encoding::encode_versions(&large))),
            None => {
                self.with_bytes(self.versions_range(), |bytes| read(if bytes.is_empty() { None } else { Some(bytes) }))
            }
        }
    }

    /// Decodes the versions. Returns `None` if the key is absent.
    pub(crate) fn versions(self) -> StoredVersions {
        let range = self.versions_range();
        if range.is_empty() {
            return self.out_of_line();
        }
        let versions = self.with_bytes(range, encoding::decode_versions);
        Some(Arc::new(versions.expect("a slot holds valid versions")))
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn bytes(self) -> u64 {
        let out_of_line = self.out_of_line().map_or(0, |versions| out_of_line_bytes(&versions));
        (WORD * self.words.len() + out_of_line) as u64
    }

    /// Prefetches the slot into the CPU caches. A typical slot spans three or four cache lines.
    pub(crate) fn prefetch(self) {
        let last = self.words.len() - 1;
        black_box(self.word(0) ^ self.word(last.min(8)) ^ self.word(last.min(16)) ^ self.word(last));
    }

    pub(super) fn drop_out_of_line(self) {
        self.replace_out_of_line(None);
    }

    fn replace_out_of_line(self, versions: StoredVersions) {
        if let Some(lock) = self.out_of_line {
            *lock.write().unwrap_or_else(PoisonError::into_inner) = versions;
        }
    }

    fn out_of_line(self) -> StoredVersions {
        self.out_of_line?.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn key_range(self) -> Range<usize> {
        WORD..WORD + usize::from((self.word(0) >> 32) as u16)
    }

    fn versions_range(self) -> Range<usize> {
        let start = self.key_range().end;
        start..start + (self.word(0) >> 48) as usize
    }

    fn word(self, index: usize) -> u64 {
        self.words[index].load(Relaxed)
    }

    /// Calls `read` with a copy of a byte range of the slot.
    fn with_bytes<T>(self, range: Range<usize>, read: impl FnOnce(&[u8]) -> T) -> T {
        let words = &self.words[range.start / WORD..range.end.div_ceil(WORD)];
        let mut copy = SmallVec::<[u8; WORD], 32>::with_capacity(words.len());
        copy.extend(words.iter().map(|word| word.load(Relaxed).to_le_bytes()));
        read(&copy.as_flattened()[range.start % WORD..][..range.len()])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fixtures::{TestShard, key, versions_of, with_value};
    use crate::memtable::slab::Slab;

    proptest! {
        #[test]
        fn entry_round_trips(
            name in prop_oneof!["[a\0]{1,40}", "[a\0]{1000,1024}"],
            value_bytes in prop::option::of(0..2_000_usize),
            generation in 0..=Age::MAX_GENERATION,
            is_referenced: bool,
            position: u32,
        ) {
            let mut slab = Slab::default();
            let mut buffer = Vec::new();
            let versions = value_bytes.map(|bytes| with_value(&vec![0xff; bytes]));
            let encoded = Encoded::new(&key(&name), versions.as_ref(), &mut buffer);
            let slot = slab.allocate(encoded.class());
            let age = Age { generation, is_referenced };
            let entry = slab.pages().entry(slot);
            entry.write(&encoded, age, position);

            prop_assert_eq!((entry.age(), entry.position(), entry.bytes()), (age, position, encoded.bytes()));
            entry.set_age(Age { generation: Age::MAX_GENERATION, is_referenced: true });
            prop_assert_eq!((entry.key(), &entry.versions()), (key(&name), &versions));
            let stored = entry.with_encoded_versions(|bytes| bytes.map(bytes::Bytes::copy_from_slice));
            prop_assert_eq!(stored, versions.as_deref().map(encoding::encode_versions));
            let shorter = &name[..name.len() - 1];
            let others = [shorter.to_owned(), format!("{shorter}b"), format!("b{}", &name[1..]), format!("{name}\0")];
            prop_assert!(entry.has_key(name.as_bytes()) && !others.iter().any(|other| entry.has_key(other.as_bytes())));
        }
    }

    #[test]
    fn typical_entry_fits_in_152_bytes() {
        let mut shard = TestShard::new();
        for _ in 0..2_000_000 {
            shard.skip();
        }
        let versions = versions_of(&shard.insert("a", &[7; 100]));
        assert!(Encoded::new(&key("0123456789abcdef"), Some(&versions), &mut Vec::new()).bytes() <= 152);
    }
}
