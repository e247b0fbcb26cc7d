//! The state of a key, and how two states merge.

use std::cmp::Ordering;

use bytes::Bytes;
use sloop_wire::codec::InvalidVersionSet;
use sloop_wire::types::{Dot, Key, Value, WallTime};
use smallvec::SmallVec;

use super::context::{VisibleOperation, encode_token, fit_in_token};
use super::{CausalHistory, Context, ContextKey, Operation, OperationHash, Version};
use crate::digest::Digest;

/// The versions of a key that no write has replaced, and the history of all dots that were ever seen. The delta of a
/// write is such a set too.
///
/// Invariants: versions ascend by dot, and no dot occurs twice. The history covers the dot of every version, and lists
/// the operation of no version as replaced.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct VersionSet {
    pub(super) history: CausalHistory,
    pub(super) versions: SmallVec<[Version; 1]>,
}

/// A write has replaced an operation. A replica remembers this, so that it accepts no later copy of the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The operation that was replaced.
    pub operation: OperationHash,
    /// The rank of the write that replaced the operation, or a lower rank.
    pub logical_time: u64,
    /// The dot of that write, or of a later one. A set that has not seen this dot is younger: the key was deleted and
    /// garbage-collected since.
    pub by: Dot,
}

impl VersionSet {
    /// Builds a set from its decoded parts.
    ///
    /// # Errors
    /// [`InvalidVersionSet`] if the parts break the invariants of a set.
    pub fn new(
        history: CausalHistory,
        versions: impl Into<SmallVec<[Version; 1]>>,
    ) -> Result<VersionSet, InvalidVersionSet> {
        let versions = versions.into();
        if let Some(pair) = versions.windows(2).find(|pair| pair[0].dot >= pair[1].dot) {
            return Err(InvalidVersionSet::Unsorted(pair[1].dot));
        }
        if let Some(version) = versions.iter().find(|version| !history.covers(version.dot)) {
            return Err(InvalidVersionSet::Uncovered(version.dot));
        }
        match versions.iter().find(|version| is_replaced(&history, version)) {
            Some(version) => Err(InvalidVersionSet::Replaced(version.dot)),
            None => Ok(VersionSet { history, versions }),
        }
    }

    /// A set that may break its own invariants, for tests of what notices that.
    #[cfg(feature = "test-util")]
    pub fn unchecked(history: CausalHistory, versions: impl IntoIterator<Item = Version>) -> VersionSet {
        VersionSet { history, versions: versions.into_iter().collect() }
    }

    /// All dots that the set has seen.
    pub fn history(&self) -> &CausalHistory {
        &self.history
    }

    /// All versions by dot, tombstones included.
    #[inline]
    pub fn as_slice(&self) -> &[Version] {
        &self.versions
    }

    /// The versions that hold a value, expired ones too, by dot.
    pub fn with_values(&self) -> impl Iterator<Item = (&Version, &Value)> {
        self.versions.iter().filter_map(|version| Some((version, version.value.as_ref()?)))
    }

    /// The values that readers see at this time. If one operation created copies through several coordinators, readers
    /// see only the copy with the lowest dot. The set keeps all copies until a write replaces them. If it kept only
    /// one, another replica might replace exactly that one, and the value would be lost (docs/ARCHITECTURE.md,
    /// "How versions replace each other").
    pub fn visible(&self, now: WallTime) -> impl Iterator<Item = (&Version, &Value)> {
        let is_first = move |at: usize| {
            let is_copy = |earlier: &Version| earlier.is_live(now) && earlier.is_duplicate_of(&self.versions[at]);
            !self.versions[..at].iter().any(is_copy)
        };
        let live = self.versions.iter().enumerate().filter(move |(_, version)| version.is_live(now));
        live.filter(move |(at, _)| is_first(*at)).filter_map(|(_, version)| Some((version, version.value.as_ref()?)))
    }

    /// When the last value expires. `None` if some value never does; time 0 if there is no value.
    pub fn expires_at(&self) -> Option<WallTime> {
        let mut ends = self.with_values().map(|(version, _)| version.expires_at());
        ends.try_fold(WallTime(0), |latest, end| Some(latest.max(end?)))
    }

    /// The context of a reader who has read this whole set.
    pub fn context(&self) -> Context {
        Context { history: self.history.clone(), logical_time: self.logical_time(), visible: self.operations() }
    }

    /// The same context, as the token that a client carries. A history that is too long for a token is truncated.
    pub fn context_token(&self, context_key: ContextKey, key: &Key) -> Bytes {
        let history = fit_in_token(&self.history, self.versions.iter().map(|version| version.dot));
        encode_token(context_key, key, &history, self.logical_time(), &self.operations())
    }

    /// The highest rank of a version; 0 without versions.
    fn logical_time(&self) -> u64 {
        self.versions.iter().map(|version| version.logical_time).max().unwrap_or(0)
    }

    /// The operations of the versions that have one. A value with siblings may be about to be rewritten, so it counts
    /// with its implicit operation if it has no other.
    #[inline(always)]
    fn operations(&self) -> SmallVec<[VisibleOperation; 1]> {
        let mut shown = SmallVec::new();
        for version in &self.versions {
            let operation = match version.operation() {
                Some(operation) => operation.hash(),
                None if self.versions.len() > 1 && !version.is_tombstone() => Operation::implicit(version.dot).hash(),
                None => continue,
            };
            shown.push(VisibleOperation { operation, is_retry: version.is_retry() });
        }
        shown
    }

    /// The version that this operation created. Otherwise a version of another operation with the same id.
    pub fn version_of(&self, operation: &Operation) -> Option<&Version> {
        let is_under_id = |version: &&Version| version.operation().is_some_and(|other| other.id == operation.id);
        let mut versions = self.versions.iter().filter(is_under_id).peekable();
        let first = versions.peek().copied();
        versions.find(|version| version.operation() == Some(operation)).or(first)
    }

    /// Bytes that the set counts against its limit: versions and history.
    pub fn bytes(&self) -> usize {
        self.versions.iter().map(Version::bytes).sum::<usize>()
            + 16 * (self.history.ranges().len() + self.history.replaced().len())
    }

    /// Digest of versions and history. Equal sets have equal digests, since a dot always names the same version.
    pub fn digest(&self) -> u64 {
        let (ranges, replaced) = (self.history.ranges(), self.history.replaced());
        let digest = self.versions.iter().fold(Digest::new(), |all, one| all.add([one.dot.actor.0, one.dot.counter]));
        let digest = ranges.iter().fold(digest, |all, one| all.add([one.actor.0, one.after, one.through]));
        let digest = replaced.iter().fold(digest, |all, one| all.add([one.operation.0, one.logical_time]));
        digest.add([self.versions.len() as u64 | (replaced.len() as u64) << 32]).finish()
    }

    /// Whether both sets have the same versions and the same history, and so the same digest. Values are not compared:
    /// one replica may have dropped an expired value.
    pub fn is_in_sync(&self, other: &VersionSet) -> bool {
        let has_same_dots = || self.versions.iter().map(|ours| ours.dot).eq(other.versions.iter().map(|one| one.dot));
        // Equal pointers are common: a read keeps one set for all owners that are in sync.
        std::ptr::eq(self, other) || (self.history == other.history && has_same_dots())
    }

    /// Whether this set replaces every version of `older`, as most writes do. If true, the join equals this set. If
    /// false, the join may still equal this set.
    pub fn supersedes(&self, older: &VersionSet) -> bool {
        self.history.covers_all(&older.history)
            && older.history.replaced().is_empty()
            && !self.versions.iter().any(|version| older.history.covers(version.dot))
    }

    /// Whether the set still has the version of this dot.
    pub fn contains(&self, dot: Dot) -> bool {
        self.version(dot).is_some()
    }

    /// The version of this dot; `None` if the set does not have it.
    pub fn version(&self, dot: Dot) -> Option<&Version> {
        let at = self.versions.binary_search_by_key(&dot, |version| version.dot).ok()?;
        Some(&self.versions[at])
    }

    /// Merges two sets: the result has seen all that either has seen, and keeps no version that either side has seen
    /// and replaced. The merge is commutative, associative and idempotent. It never fails, and creates no version.
    #[must_use]
    pub fn join(&self, other: &VersionSet) -> VersionSet {
        let mut history = self.history.clone();
        history.join(&other.history);
        let mut versions = self.surviving(other);
        if !history.replaced().is_empty() {
            versions.retain(|version| !is_replaced(&history, version));
        }
        VersionSet { history, versions }
    }

    /// The same set without its values. Each version keeps its dot, and the time at which the value expired.
    #[must_use]
    pub fn without_values(&self) -> VersionSet {
        let mut set = self.clone();
        set.versions.iter_mut().for_each(|version| version.value = None);
        set
    }

    /// The same set with an empty value in place of each value. It has the same digest, merges in the same way, and
    /// expires at the same time.
    #[must_use]
    pub fn with_empty_values(&self) -> VersionSet {
        let mut set = self.clone();
        set.versions
            .iter_mut()
            .filter_map(|version| version.value.as_mut())
            .for_each(|value| *value = Value::default());
        set
    }

    /// The same set after writes of these ranks have replaced these versions, here or in a set that this one is merged
    /// with.
    #[must_use]
    pub fn without_replaced(&self, replaced: &[(&Version, u64)]) -> VersionSet {
        let VersionSet { mut history, mut versions } = self.clone();
        replaced.iter().for_each(|(version, rank)| history.mark_version_replaced(version, *rank));
        let is_given = |version: &Version| replaced.iter().any(|(other, _)| other.dot == version.dot);
        // The set may have further copies of the same operations.
        versions.retain(|version| !is_given(version) && !is_replaced(&history, version));
        VersionSet { history, versions }
    }

    /// The operations that were replaced when a replica merged the set `came` into the set `before`, with this set as
    /// the result. `before` is `None` if it is not known.
    pub fn replacements(&self, came: &VersionSet, before: Option<&VersionSet>) -> SmallVec<[Replacement; 1]> {
        let has_extras = |set: &VersionSet| set.versions.iter().any(|version| version.extras.is_some());
        if !has_extras(came) && !before.is_some_and(has_extras) {
            return SmallVec::new();
        }
        let mut all = SmallVec::<[Replacement; 1]>::new();
        for version in came.versions.iter().filter(|version| before.is_none_or(|before| !before.contains(version.dot)))
        {
            for &operation in version.replaced() {
                all.push(Replacement { operation, logical_time: version.logical_time, by: version.dot });
            }
        }
        let Some(top) = self.versions.iter().max_by_key(|version| version.logical_time) else { return all };
        let before = before.map_or(&[][..], |before| &before.versions);
        for gone in before.iter().chain(&came.versions).filter(|version| !self.contains(version.dot)) {
            let operation = gone.operation().map(Operation::hash);
            if let Some(operation) = operation.filter(|operation| !all.iter().any(|one| one.operation == *operation)) {
                all.push(Replacement { operation, logical_time: gone.logical_time.saturating_add(1), by: top.dot });
            }
        }
        all
    }

    /// The versions of both sides by dot, except for those that the other side has seen and no longer has.
    fn surviving(&self, other: &VersionSet) -> SmallVec<[Version; 1]> {
        let (mut ours, mut theirs) = (self.versions.iter().peekable(), other.versions.iter().peekable());
        let mut kept = SmallVec::new();
        loop {
            let order = match (ours.peek(), theirs.peek()) {
                (None, None) => return kept,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(our), Some(their)) => our.dot.cmp(&their.dot),
            };
            match order {
                Ordering::Less => kept.extend(ours.next().filter(|our| !other.history.covers(our.dot)).cloned()),
                Ordering::Greater => {
                    kept.extend(theirs.next().filter(|their| !self.history.covers(their.dot)).cloned())
                }
                // Both sides have the same version for a dot, except that one may have dropped the value after it had
                // expired. Then the result lacks the value too: `min` takes the version without one.
                Ordering::Equal => kept.extend(ours.next().min(theirs.next()).cloned()),
            }
        }
    }
}

/// Whether a write has replaced the operation of this version, in any of its copies.
pub(super) fn is_replaced(history: &CausalHistory, version: &Version) -> bool {
    version.operation().is_some_and(|operation| version.logical_time < history.replaced_at(operation.hash()))
}
