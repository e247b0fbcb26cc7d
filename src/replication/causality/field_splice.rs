//! The versions of a key with fields as a difference from those before a patch, so that the patch is sent and logged at
//! the size of its changes. The new versions and the history travel beside the splice.
//!
//! ```text
//! splice = checksum u64, kept bytes varint, first added varint, added varint, count varint, removed index varints
//! ```
//!
//! A dot identifies its version, so any base will do from which the result gets the right dots.

use std::ops::Range;

use bytes::BufMut;
use sloop_wire::codec::{Reader, Result, put_varint};
use smallvec::SmallVec;

use super::digest::Digest;
use super::{Version, VersionSet};

/// Bounds the numbers of a decoded splice, so that no sum of them overflows.
const MAX_NUMBER: usize = u32::MAX as usize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FieldSplice {
    checksum: u64,
    kept_bytes: usize,
    /// The indexes of the new versions in the result. They are adjacent, as the newest dots of one actor.
    added: Range<usize>,
    /// The indexes of the base's versions that the result lacks, ascending.
    removed: Vec<usize>,
}

impl FieldSplice {
    pub(super) fn between(base: &VersionSet, next: &VersionSet, min_kept_bytes: usize) -> Option<FieldSplice> {
        if base.bytes() < min_kept_bytes || !base.has_fields() {
            return None;
        }
        let is_new = |version: &&Version| !base.history.covers(version.dot);
        let start = next.versions.iter().position(|version| is_new(&version))?;
        let added = start..start + next.versions[start..].iter().take_while(is_new).count();
        let mut kept = next.versions[..added.start].iter().chain(&next.versions[added.end..]).peekable();
        let mut removed = Vec::new();
        for (index, version) in base.versions.iter().enumerate() {
            if kept.next_if(|kept| kept.dot == version.dot && kept.is_tombstone() == version.is_tombstone()).is_none() {
                removed.push(index);
            }
        }
        let kept_bytes = next.versions.bytes() - next.versions[added.clone()].iter().map(Version::bytes).sum::<usize>();
        let is_worthwhile = kept.next().is_none() && kept_bytes >= min_kept_bytes.max(next.bytes() / 2);
        is_worthwhile.then(|| FieldSplice { checksum: checksum(next), kept_bytes, added, removed })
    }

    pub(super) fn strip(&self, next: &VersionSet) -> VersionSet {
        let added: SmallVec<Version, 1> = next.versions[self.added.clone()].iter().cloned().collect();
        VersionSet { history: next.history.clone(), versions: added.into(), omitted_bytes: 0 }
    }

    pub(super) fn apply(&self, base: &VersionSet, stripped: &VersionSet) -> Option<VersionSet> {
        let mut removed = self.removed.iter().peekable();
        let indexed = base.versions.iter().enumerate();
        let mut kept = indexed.filter(|(index, _)| removed.next_if_eq(&index).is_none()).map(|(_, version)| version);
        let mut versions: SmallVec<Version, 1> = SmallVec::with_capacity(base.versions.len() + stripped.versions.len());
        versions.extend(kept.by_ref().take(self.added.start).cloned());
        versions.extend(stripped.versions.iter().chain(kept).cloned());
        VersionSet::new(stripped.history.clone(), versions).ok().filter(|next| checksum(next) == self.checksum)
    }

    pub(super) fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    pub(super) fn put(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.checksum);
        for number in [self.kept_bytes, self.added.start, self.added.len(), self.removed.len()] {
            put_varint(out, number as u64);
        }
        for index in &self.removed {
            put_varint(out, *index as u64);
        }
    }

    pub(super) fn get(from: &mut Reader) -> Result<FieldSplice> {
        let checksum = from.u64("checksum")?;
        let kept_bytes = from.varint_count("kept bytes", MAX_NUMBER, 0)?;
        let start = from.varint_count("first added version", MAX_NUMBER, 0)?;
        let added = start..start + from.varint_count("added versions", MAX_NUMBER, 0)?;
        let count = from.varint_count("removed versions", MAX_NUMBER, 1)?;
        let removed = (0..count).map(|_| from.varint_count("removed version", MAX_NUMBER, 0)).collect::<Result<_>>()?;
        Ok(FieldSplice { checksum, kept_bytes, added, removed })
    }
}

/// Hashes a version set. Its digest alone would miss the values that a head omits, or that were dropped on expiry.
fn checksum(versions: &VersionSet) -> u64 {
    let values = versions.with_values().count();
    Digest::new().add([versions.digest(), versions.versions.bytes() as u64, values as u64]).finish()
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use sloop_wire::message::{FieldChange, Patch};
    use sloop_wire::types::{ActorId, Dot, Key, Value};

    use super::*;
    use crate::causality::{PatchWrite, Supersedes, Write};

    fn patch(base: &VersionSet, actor: u64, changes: impl IntoIterator<Item = (usize, u8)>) -> VersionSet {
        let changes = changes.into_iter().map(|(field, kind)| match kind {
            0 => (format!("f{field}").into(), FieldChange::Remove),
            1 => (format!("n{field}").into(), FieldChange::Add(1)),
            _ => (format!("f{field}").into(), FieldChange::Set(Value::new(vec![kind; 100]).unwrap())),
        });
        let patch = Patch::new(Key::new("k").unwrap(), changes.collect());
        let actor = ActorId(actor);
        let first = Dot { actor, counter: base.history.max_counter(actor) + 1 };
        base.patch(first, PatchWrite::for_test(&patch, Write::for_test(None, Supersedes::All))).unwrap().versions
    }

    fn with_fields(count: usize) -> VersionSet {
        patch(&VersionSet::default(), 2, (0..count).map(|field| (field, 2)))
    }

    fn encode(splice: &FieldSplice) -> Vec<u8> {
        let mut out = Vec::new();
        splice.put(&mut out);
        out
    }

    #[test]
    fn one_field_of_a_thousand_takes_few_bytes() {
        let base = with_fields(1_000);
        let next = patch(&base, 1, [(500, 3)]);
        let splice = FieldSplice::between(&base, &next, 1_024).unwrap();
        assert!(encode(&splice).len() + splice.strip(&next).bytes() < 300);
    }

    #[test]
    fn splice_needs_the_versions_that_it_keeps() {
        let base = with_fields(20);
        let next = patch(&base, 1, [(5, 3)]);
        let splice = FieldSplice::between(&base, &next, 1).unwrap();
        let apply = |base: &VersionSet| splice.apply(base, &splice.strip(&next));
        assert_eq!(apply(&base).as_ref(), Some(&next));
        for other in [with_fields(19), patch(&base, 3, [(6, 3)]), base.head(), base.without_values(), next.clone()] {
            assert_eq!(apply(&other), None);
        }
    }

    proptest! {
        #[test]
        fn decoded_splice_builds_the_patched_versions(
            patches in vec((1..4_u64, btree_map(0..30_usize, 0..4_u8, 1..4)), 1..10),
        ) {
            let mut base = with_fields(60);
            for (actor, changes) in patches {
                let next = patch(&base, actor, changes);
                let splice = FieldSplice::between(&base, &next, 1).unwrap();
                let decoded = FieldSplice::get(&mut Reader::new(&encode(&splice))).unwrap();
                prop_assert_eq!(decoded.apply(&base, &splice.strip(&next)), Some(next.clone()));
                base = next;
            }
        }
    }
}
