//! The format of a list of keys with their versions. A repair or transfer sends it, and the receiver logs and flushes
//! it without encoding the versions again.
//!
//! ```text
//! entries = length u32 in bytes, and that many bytes of: key length u16, key, versions length u32, versions
//! ```

use bytes::BufMut;
use sloop_wire::codec::{Reader, Result, put_bytes16, put_bytes32};
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::types::Key;

use crate::causality::VersionSet;
use crate::causality::encoding::{decode_versions, put_versions};

/// Keys and their encoded versions in one buffer. The lengths are valid, but only [`EncodedEntry::decode`] validates
/// the contents.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct EncodedEntries {
    bytes: Vec<u8>,
    count: usize,
}

/// A key and its versions, in the encoding of [`versions`](crate::causality::encoding).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodedEntry<'a> {
    /// The bytes of the key.
    pub key: &'a [u8],
    /// The encoded versions.
    pub versions: &'a [u8],
}

impl EncodedEntry<'_> {
    /// Decodes the key and its versions.
    ///
    /// # Errors
    /// A [`DecodeError`](sloop_wire::codec::DecodeError) if either is invalid.
    #[inline]
    pub fn decode(self) -> Result<(Key, VersionSet)> {
        Ok((Key::new(self.key)?, decode_versions(self.versions)?))
    }
}

impl EncodedEntries {
    /// Creates an empty list with room for `bytes` of entries.
    pub fn with_capacity(bytes: usize) -> EncodedEntries {
        EncodedEntries { bytes: Vec::with_capacity(bytes), count: 0 }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the encoded size in bytes, which is also the offset of the next entry.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Appends an entry that is already encoded.
    #[inline]
    pub fn push(&mut self, entry: EncodedEntry<'_>) {
        put_bytes16(&mut self.bytes, entry.key);
        put_bytes32(&mut self.bytes, entry.versions);
        self.count += 1;
    }

    /// Encodes and appends a key and its versions.
    pub fn push_versions(&mut self, key: &Key, versions: &VersionSet) {
        self.push(EncodedEntry { key: key.as_bytes(), versions: &[] });
        let start = self.bytes.len();
        put_versions(&mut self.bytes, versions);
        let length = u32::try_from(self.bytes.len() - start).expect("the versions of a key are smaller than 4 GiB");
        self.bytes[start - size_of::<u32>()..start].copy_from_slice(&length.to_le_bytes());
    }

    /// Iterates over the entries in order.
    pub fn iter(&self) -> impl Iterator<Item = EncodedEntry<'_>> {
        let mut reader = Reader::new(&self.bytes);
        (0..self.count).map(move |_| get_entry(&mut reader).expect("the lengths are valid"))
    }

    /// Returns the entry that was pushed when [`EncodedEntries::bytes`] was `offset`.
    #[inline]
    pub(crate) fn at(&self, offset: usize) -> EncodedEntry<'_> {
        get_entry(&mut Reader::new(&self.bytes[offset..])).expect("an entry starts at this offset")
    }

    /// Frees unused capacity.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.bytes.shrink_to_fit();
    }
}

impl<'a> FromIterator<EncodedEntry<'a>> for EncodedEntries {
    fn from_iter<I: IntoIterator<Item = EncodedEntry<'a>>>(entries: I) -> EncodedEntries {
        let mut encoded = EncodedEntries::default();
        for entry in entries {
            encoded.push(entry);
        }
        encoded
    }
}

impl<'a> FromIterator<(&'a Key, &'a VersionSet)> for EncodedEntries {
    fn from_iter<I: IntoIterator<Item = (&'a Key, &'a VersionSet)>>(entries: I) -> EncodedEntries {
        let mut encoded = EncodedEntries::default();
        for (key, versions) in entries {
            encoded.push_versions(key, versions);
        }
        encoded
    }
}

/// Appends a list of entries to `out`.
pub fn put_entries(out: &mut impl BufMut, entries: &EncodedEntries) {
    put_bytes32(out, &entries.bytes);
}

/// Reads a list of entries, without decoding them.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if a length is invalid.
pub fn get_entries(from: &mut Reader) -> Result<EncodedEntries> {
    let bytes = from.bytes32("entries", usize::MAX)?;
    let mut reader = Reader::new(bytes);
    let mut count = 0;
    while reader.remaining() > 0 {
        get_entry(&mut reader)?;
        count += 1;
    }
    Ok(EncodedEntries { bytes: bytes.to_vec(), count })
}

#[inline]
fn get_entry<'a>(from: &mut Reader<'a>) -> Result<EncodedEntry<'a>> {
    Ok(EncodedEntry { key: from.bytes16("key", MAX_KEY_BYTES)?, versions: from.bytes32("versions", usize::MAX)? })
}
