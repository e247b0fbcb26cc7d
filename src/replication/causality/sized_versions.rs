//! A list of versions that remembers its size, its number of fields, and the checksum of a register's value.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::Version;

/// The versions of a [`VersionSet`](super::VersionSet). The queues, the log and the memtable of each replica all need
/// the size of a write, so it is computed once. Any mutable access resets what is remembered.
#[derive(Default)]
pub(super) struct SizedVersions {
    versions: SmallVec<Version, 1>,
    /// The result of [`SizedVersions::bytes`], or 0 if it is unknown. It is atomic because threads share version sets.
    bytes: AtomicUsize,
    /// The result of [`SizedVersions::fields`] plus one, or 0 if it is unknown.
    fields: AtomicUsize,
    /// The result of [`SizedVersions::checksum`], or 0 if it is unknown.
    checksum: AtomicU64,
}

impl SizedVersions {
    /// Returns the sum of [`Version::bytes`].
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        match self.bytes.load(Relaxed) {
            0 => self.measure().0,
            bytes => bytes,
        }
    }

    /// Returns the number of versions that are [parts of the key's fields](Version::is_of_fields).
    #[inline]
    pub(super) fn fields(&self) -> usize {
        self.fields.load(Relaxed).checked_sub(1).unwrap_or_else(|| self.measure().1)
    }

    /// Returns the checksum of the first value.
    pub(super) fn checksum(&self) -> u64 {
        if self.known_checksum() == 0 {
            let value = self.versions.first().and_then(|version| version.value.as_ref());
            self.set_checksum(value.map_or(0, |value| xxh3_64(value.as_bytes())));
        }
        self.known_checksum()
    }

    /// Returns that checksum if it has been computed, and otherwise 0.
    pub(super) fn known_checksum(&self) -> u64 {
        self.checksum.load(Relaxed)
    }

    /// Takes over the checksum of a list with the same first value.
    pub(super) fn set_checksum(&self, checksum: u64) {
        self.checksum.store(checksum, Relaxed);
    }

    /// Computes and remembers the size and the number of fields.
    fn measure(&self) -> (usize, usize) {
        let mut bytes = 0;
        let mut fields = 0;
        for version in &self.versions {
            bytes += version.bytes();
            fields += usize::from(version.is_of_fields());
        }
        self.bytes.store(bytes, Relaxed);
        self.fields.store(fields + 1, Relaxed);
        (bytes, fields)
    }
}

impl From<SmallVec<Version, 1>> for SizedVersions {
    #[inline]
    fn from(versions: SmallVec<Version, 1>) -> SizedVersions {
        SizedVersions { versions, bytes: AtomicUsize::new(0), fields: AtomicUsize::new(0), checksum: AtomicU64::new(0) }
    }
}

impl Deref for SizedVersions {
    type Target = SmallVec<Version, 1>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.versions
    }
}

impl DerefMut for SizedVersions {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        *self.bytes.get_mut() = 0;
        *self.fields.get_mut() = 0;
        *self.checksum.get_mut() = 0;
        &mut self.versions
    }
}

impl<'a> IntoIterator for &'a SizedVersions {
    type Item = &'a Version;
    type IntoIter = std::slice::Iter<'a, Version>;

    #[inline]
    fn into_iter(self) -> Self::IntoIter {
        self.versions.iter()
    }
}

impl Clone for SizedVersions {
    #[inline]
    fn clone(&self) -> SizedVersions {
        SizedVersions { checksum: AtomicU64::new(self.known_checksum()), ..self.versions.clone().into() }
    }
}

impl PartialEq for SizedVersions {
    fn eq(&self, other: &SizedVersions) -> bool {
        self.versions == other.versions
    }
}

impl Eq for SizedVersions {}

impl fmt::Debug for SizedVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.versions.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{Dot, Value, WallTime};

    use super::*;
    use crate::causality::Kind;

    #[test]
    fn checksum_follows_changes() {
        let value = Value::new("old").ok();
        let version = Version { dot: Dot::NONE, value, written_at: WallTime(0), logical_time: 0, extras: None };
        let mut list = SizedVersions { versions: [version].into(), ..SizedVersions::default() };
        assert_eq!([list.checksum(), list.clone().known_checksum()], [xxh3_64(b"old"); 2]);
        list[0].value = Value::new("new").ok();
        assert_eq!(list.checksum(), xxh3_64(b"new"));
    }

    #[test]
    fn number_of_fields_follows_changes() {
        let field = Version::draft(Kind::Field("name".into()), None, WallTime(0));
        let mut list = SizedVersions::default();
        assert_eq!(list.fields(), 0);
        list.extend([field.clone(), Version { extras: None, ..field }]);
        assert_eq!([list.fields(), list.clone().fields()], [1, 1]);
    }

    #[test]
    fn size_follows_changes() {
        let value = Some(Value::new("value").unwrap());
        let version = Version { dot: Dot::NONE, value, written_at: WallTime(0), logical_time: 0, extras: None };
        let mut list = SizedVersions { versions: [version.clone()].into(), ..SizedVersions::default() };
        let unmeasured = list.clone();
        assert_eq!(list.bytes(), version.bytes());
        assert_eq!(list, unmeasured);
        list.push(version.clone());
        assert_eq!(list.bytes(), 2 * version.bytes());
        list[0].value = None;
        assert_eq!(list.bytes(), 2 * version.bytes() - "value".len());
        list.clear();
        assert_eq!(list.bytes(), 0);
    }
}
