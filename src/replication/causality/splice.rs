//! A key's versions as a difference from the previous ones, the *base*. It is only an encoding: a replica that has the
//! base builds all versions, and merges those. Any other replica refuses the splice, and gets the versions whole.

use bytes::BufMut;
use sloop_wire::codec::{Reader, Result};

use super::VersionSet;
use super::field_splice::FieldSplice;
use super::value_splice::ValueSplice;

/// Builds a version set from its base, and from the [rest](Splice::strip) that travels with the splice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Splice(Difference);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Difference {
    Value(ValueSplice),
    Fields(FieldSplice),
}

impl Splice {
    /// Compares two registers. Returns `None` unless `next` keeps `min_kept_bytes` of the base, and half of its own.
    pub fn between(base: &VersionSet, next: &VersionSet, min_kept_bytes: usize) -> Option<Splice> {
        ValueSplice::between(base, next, min_kept_bytes).map(|splice| Splice(Difference::Value(splice)))
    }

    /// Does the same for a key with fields, before and after a patch. The result needs cluster version 6.
    pub fn between_fields(base: &VersionSet, next: &VersionSet, min_kept_bytes: usize) -> Option<Splice> {
        FieldSplice::between(base, next, min_kept_bytes).map(|splice| Splice(Difference::Fields(splice)))
    }

    /// Returns whether [`Splice::between_fields`] has made this splice. Its encoding does not tell.
    pub fn is_of_fields(&self) -> bool {
        matches!(self.0, Difference::Fields(_))
    }

    /// Returns the versions for which the splice was made, without what it builds. The result must never be merged.
    pub fn strip(&self, next: &VersionSet) -> VersionSet {
        match &self.0 {
            Difference::Value(_) => next.with_empty_values(),
            Difference::Fields(splice) => splice.strip(next),
        }
    }

    /// Undoes [`Splice::strip`]. Returns `None` if the splice needs another base.
    pub fn apply(&self, base: &VersionSet, stripped: &VersionSet) -> Option<VersionSet> {
        match &self.0 {
            Difference::Value(splice) => splice.apply(base, stripped),
            Difference::Fields(splice) => splice.apply(base, stripped),
        }
    }

    /// Returns the size of what [`Splice::strip`] removes, in bytes.
    pub fn stripped_bytes(&self) -> usize {
        match &self.0 {
            Difference::Value(splice) => splice.value_bytes(),
            Difference::Fields(splice) => splice.kept_bytes(),
        }
    }

    /// Returns the number of bytes that it takes from the base.
    pub fn kept_bytes(&self) -> usize {
        match &self.0 {
            Difference::Value(splice) => splice.kept_bytes(),
            Difference::Fields(splice) => splice.kept_bytes(),
        }
    }

    /// Appends the encoded splice to `out`.
    pub fn put(&self, out: &mut impl BufMut) {
        match &self.0 {
            Difference::Value(splice) => splice.put(out),
            Difference::Fields(splice) => splice.put(out),
        }
    }

    /// Decodes the splice of a register.
    ///
    /// # Errors
    /// Fails if the input is invalid, or if the result would be too long for a value.
    pub fn get(from: &mut Reader) -> Result<Splice> {
        Ok(Splice(Difference::Value(ValueSplice::get(from)?)))
    }

    /// Decodes the splice of a key with fields.
    ///
    /// # Errors
    /// Fails if the input is invalid.
    pub fn get_fields(from: &mut Reader) -> Result<Splice> {
        Ok(Splice(Difference::Fields(FieldSplice::get(from)?)))
    }
}
