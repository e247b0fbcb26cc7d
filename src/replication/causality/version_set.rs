//! The version set of a key, and how the version sets of two replicas are merged.

use std::borrow::Cow;
use std::cmp::Ordering;

use bytes::Bytes;
use sloop_wire::codec::InvalidVersionSet;
use sloop_wire::types::{Dot, Key, Value, WallTime};
use smallvec::SmallVec;

use super::context::{Extension, VisibleOperation, encode_token, fit_in_token};
use super::key_ttl::Expiries;
use super::sized_versions::SizedVersions;
use super::{CausalHistory, Context, ContextKey, DotRange, Operation, OperationHash, Removals, Version};
use crate::causality::digest::Digest;
use crate::limits::MIN_LARGE_SET_BYTES;

/// The versions of a key that no write has replaced, and the history of all dots seen so far. The delta of a write has
/// the same type.
///
/// Versions are sorted by dot, without duplicates. The history covers every version's dot, and does not list its
/// operation as replaced. A [register](VersionSet::register) has no siblings. [`VersionSet::new`] checks these
/// invariants.
///
/// The store can load just the [head](VersionSet::head) of a large set. A head is never stored or sent to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct VersionSet {
    pub(super) history: CausalHistory,
    pub(super) versions: SizedVersions,
    /// For a head, the total size of the values that it omits. Otherwise 0.
    pub(super) omitted_bytes: usize,
}

/// How much of a key's versions a load needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoadMode {
    /// Like `Head`, for a key that garbage collection is about to remove, and that is therefore not worth caching.
    Garbage,
    /// The [head](VersionSet::head) is enough. The store still returns the values if they are small or in memory.
    Head,
    /// The versions with all their values.
    Complete,
}

/// Records that a write has replaced an operation, so that a replica can reject late duplicates of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The operation that was replaced.
    pub operation: OperationHash,
    /// A lower bound on the logical time of the replacing write.
    pub logical_time: u64,
    /// The dot of the replacing write or of a later one. If a key's history lacks this dot, the key has since been
    /// deleted and garbage-collected, and the record no longer applies.
    pub by: Dot,
}

impl VersionSet {
    /// Builds a version set from decoded parts.
    ///
    /// # Errors
    /// [`InvalidVersionSet`] if the parts violate an invariant.
    pub fn new(
        history: CausalHistory,
        versions: impl Into<SmallVec<Version, 1>>,
    ) -> Result<VersionSet, InvalidVersionSet> {
        let versions = versions.into();
        if let Some(pair) = versions.windows(2).find(|pair| pair[0].dot >= pair[1].dot) {
            return Err(InvalidVersionSet::Unsorted(pair[1].dot));
        }
        if let Some(version) = versions.iter().find(|version| !history.covers(version.dot)) {
            return Err(InvalidVersionSet::Uncovered(version.dot));
        }
        if versions.len() > 1
            && let Some(version) = versions.iter().find(|version| version.register().is_some())
        {
            return Err(InvalidVersionSet::RegisterWithSiblings(version.dot));
        }
        if !history.replaced().is_empty()
            && let Some(version) = versions.iter().find(|version| is_replaced(&history, version))
        {
            return Err(InvalidVersionSet::Replaced(version.dot));
        }
        Ok(VersionSet { history, versions: versions.into(), omitted_bytes: 0 })
    }

    /// Builds a version set without checking its invariants, to test the code that detects violations.
    #[cfg(feature = "test-util")]
    pub fn unchecked(history: CausalHistory, versions: impl IntoIterator<Item = Version>) -> VersionSet {
        VersionSet { history, versions: SmallVec::from_iter(versions).into(), omitted_bytes: 0 }
    }

    /// Returns the causal history.
    pub fn history(&self) -> &CausalHistory {
        &self.history
    }

    /// Returns all versions, including tombstones, sorted by dot.
    #[inline]
    pub fn as_slice(&self) -> &[Version] {
        &self.versions
    }

    /// Returns the versions that have a value, even an expired one, sorted by dot.
    pub fn with_values(&self) -> impl Iterator<Item = (&Version, &Value)> {
        self.versions.iter().filter_map(|version| Some((version, version.value.as_ref()?)))
    }

    /// Returns the siblings that readers see at `now`. Of several duplicates, only the one with the lowest dot is
    /// visible. All are stored until a write replaces them: if a replica kept only one, another might replace exactly
    /// that one and lose the value (docs/internals/replication.md, "How versions replace each other").
    pub fn visible(&self, now: WallTime) -> impl Iterator<Item = (&Version, &Value)> {
        let expiries = Expiries::of(&self.versions);
        let versions = self.versions.iter().enumerate();
        versions.filter_map(move |(i, version)| Some((version, self.visible_value(i, now, &expiries)?)))
    }

    /// Returns the value of the version at `index` if it is visible.
    #[inline(always)]
    pub(super) fn visible_value(&self, index: usize, now: WallTime, expiries: &Expiries) -> Option<&Value> {
        let version = &self.versions[index];
        let is_duplicate = |earlier: &Version| earlier.is_live(now) && earlier.is_duplicate_of(version);
        let is_hidden = expiries.has_expired(version, now)
            || (version.operation().is_some() && self.versions[..index].iter().any(is_duplicate));
        if is_hidden { None } else { version.value.as_ref() }
    }

    /// Returns whether a get at `now` finds anything. This needs only the [head](VersionSet::head).
    pub fn is_present(&self, now: WallTime) -> bool {
        let expired_at = Expiries::of(&self.versions).passed_by(now);
        self.visible(now).next().is_some() || self.has_residual_count(expired_at)
    }

    /// Returns when the last value expires, or the key's TTL ends if that is later: `None` if a value never expires,
    /// and time 0 if there is neither.
    pub fn expires_at(&self) -> Option<WallTime> {
        let expiries = Expiries::of(&self.versions);
        let mut latest = expiries.last().unwrap_or_default();
        for (version, _) in self.with_values() {
            latest = latest.max(expiries.of_version(version)?);
        }
        (!self.has_residual_count(expiries.last_finite())).then_some(latest)
    }

    /// Returns when the TTL that patches have given the key ends, if it is running at `now`.
    pub fn fields_expire_at(&self, now: WallTime) -> Option<WallTime> {
        Expiries::of(&self.versions).last().filter(|time| now < *time)
    }

    /// Returns whether any field expires, or has expired, with the key.
    pub fn has_expiring_fields(&self) -> bool {
        let expiries = Expiries::of(&self.versions);
        expiries.last_finite() > WallTime(0)
            || self.with_values().any(|(version, _)| expiries.by_removed_ttl(version).is_some())
    }

    /// Returns the context of a client that has read all versions.
    pub fn context(&self) -> Context {
        let removals = Removals::replacing(self);
        let timestamps = self.versions.iter().map(|version| version.written_at);
        let last_write = if removals.is_empty() { None } else { timestamps.max() };
        Context {
            removals: Some(removals),
            last_write: last_write.unwrap_or_default(),
            ..self.context_without_removals()
        }
    }

    pub(super) fn context_without_removals(&self) -> Context {
        let history = self.history.clone();
        Context { history, logical_time: self.logical_time(), visible: self.operations(), ..Context::default() }
    }

    /// Returns the context of a client that has read only the versions for which `is_seen` holds.
    pub fn partial_context(&self, is_seen: impl Fn(&Version) -> bool) -> Context {
        let versions: SmallVec<Version, 1> = self.versions.iter().filter(|version| is_seen(version)).cloned().collect();
        let history = versions.iter().map(|version| DotRange::single(version.dot)).collect();
        VersionSet { history, versions: versions.into(), omitted_bytes: 0 }.context()
    }

    /// Encodes [`VersionSet::context`] as a context token, truncating a history that is too long.
    pub fn context_token(&self, context_key: ContextKey, key: &Key) -> Bytes {
        let history = fit_in_token(&self.history, self.versions.iter().map(|version| version.dot));
        if self.versions.iter().any(Version::is_marker) {
            let mut context = self.context();
            if let Cow::Owned(truncated) = history {
                context.history = truncated;
            }
            return context.encode(context_key, key);
        }
        encode_token(context_key, key, &history, self.logical_time(), &self.operations(), Extension::None)
    }

    /// Returns the highest logical time of any version, or 0 if there is none.
    pub(super) fn logical_time(&self) -> u64 {
        self.versions.iter().map(|version| version.logical_time).max().unwrap_or(0)
    }

    /// Returns the operations that created the versions.
    #[inline(always)]
    fn operations(&self) -> SmallVec<VisibleOperation, 1> {
        let mut visible = SmallVec::new();
        for version in &self.versions {
            if let Some(operation) = version.operation() {
                visible.push(VisibleOperation { operation: operation.hash(), is_retry: version.is_retry() });
            }
        }
        visible
    }

    /// Returns the version that `operation` created, or else a version of a different write with the same operation id.
    pub fn version_of(&self, operation: &Operation) -> Option<&Version> {
        let has_same_id = |version: &&Version| version.operation().is_some_and(|other| other.id == operation.id);
        let mut versions = self.versions.iter().filter(has_same_id).peekable();
        let first = versions.peek().copied();
        versions.find(|version| version.operation() == Some(operation)).or(first)
    }

    /// Returns the size in bytes that counts towards the per-key size limit: versions plus history.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.versions.bytes() + self.omitted_bytes + 16 * (self.history.ranges().len() + self.history.replaced().len())
    }

    /// Returns whether the set has at least [`MIN_LARGE_SET_BYTES`].
    pub fn is_large(&self) -> bool {
        self.bytes() >= MIN_LARGE_SET_BYTES
    }

    /// Hashes the dots and the history. Values need not be hashed, because a dot always identifies the same version.
    pub fn digest(&self) -> u64 {
        let replaced = self.history.replaced();
        let mut digest = Digest::new();
        for version in &self.versions {
            digest = digest.add([version.dot.actor.0, version.dot.counter]);
        }
        for range in self.history.ranges() {
            digest = digest.add([range.actor.0, range.after, range.through]);
        }
        for retry in replaced {
            digest = digest.add([retry.operation.0, retry.logical_time]);
        }
        digest.add([self.versions.len() as u64 | (replaced.len() as u64) << 32]).finish()
    }

    /// Returns whether both version sets have the same dots and history, and thus the same digest. Values are not
    /// compared, because one replica may have dropped an expired value.
    pub fn is_in_sync(&self, other: &VersionSet) -> bool {
        let has_same_dots = || self.versions.iter().map(|ours| ours.dot).eq(other.versions.iter().map(|one| one.dot));
        // Equal pointers are common: a read shares one allocation among all replicas that are in sync.
        std::ptr::eq(self, other) || (self.history == other.history && has_same_dots())
    }

    /// Returns whether `self` replaces every version of `older`, as most writes do. If so, the join equals `self`; the
    /// converse does not hold.
    pub fn supersedes(&self, older: &VersionSet) -> bool {
        if self.register().is_some() || older.register().is_some() {
            return self.rank() > older.rank();
        }
        self.history.covers_all(&older.history)
            && older.history.replaced().is_empty()
            && !self.versions.iter().any(|version| older.history.covers(version.dot))
    }

    /// Returns whether `self` equals or builds on all of `older`, as a patch does. If so, the join equals `self`.
    pub fn includes(&self, older: &VersionSet) -> bool {
        let mut stored = older.as_slice();
        let survives = |version: &Version| {
            stored = &stored[stored.iter().take_while(|other| other.dot < version.dot).count()..];
            match stored.first().filter(|other| other.dot == version.dot) {
                Some(same) => same.is_tombstone() == version.is_tombstone(),
                None => !older.history.covers(version.dot),
            }
        };
        self.register().is_none()
            && older.register().is_none()
            && !older.is_head()
            && self.history.descends(&older.history)
            && self.versions.iter().all(survives)
    }

    /// Returns whether there is a version with this dot.
    pub fn contains(&self, dot: Dot) -> bool {
        self.version(dot).is_some()
    }

    /// Looks up a version by its dot.
    pub fn version(&self, dot: Dot) -> Option<&Version> {
        let i = self.versions.binary_search_by_key(&dot, |version| version.dot).ok()?;
        Some(&self.versions[i])
    }

    /// Merges two version sets. The result has the union of both histories, and every version that neither side has
    /// replaced. The merge is commutative, associative and idempotent; it never fails or creates a version.
    ///
    /// Of two registers, the result is the one with the higher [rank](VersionSet::rank).
    #[must_use]
    pub fn join<'a>(&'a self, other: &'a VersionSet) -> VersionSet {
        if self.register().is_some() || other.register().is_some() {
            // A rank identifies one register. An expired value stays dropped, and the contents only break ties between
            // inconsistent copies.
            let order = |&side: &&'a VersionSet| {
                (side.rank(), side.with_values().next().is_none(), !side.is_head(), side.as_slice(), &side.history)
            };
            return std::cmp::max_by_key(self, other, order).clone();
        }
        let mut history = self.history.clone();
        history.join(&other.history);
        let mut versions = self.surviving_versions(other);
        if !history.replaced().is_empty() {
            versions.retain(|version| !is_replaced(&history, version));
        }
        let mut merged = VersionSet { history, versions: versions.into(), omitted_bytes: 0 };
        // The result is a head too if it lacks a value, so that nothing can mistake it for a complete set.
        for side in [self, other] {
            if side.is_head() && side.with_values().any(|(version, _)| merged.contains(version.dot)) {
                merged.omitted_bytes += side.omitted_bytes;
            }
        }
        merged
    }

    /// Returns the *head* of the set: a copy with empty values that remembers their size. It has the same digest, size
    /// and expiry, which is all that a comparison, a listing or a write that replaces the values needs.
    #[must_use]
    pub fn head(&self) -> VersionSet {
        let head = self.with_empty_values();
        VersionSet { omitted_bytes: self.bytes() - head.bytes(), ..head }
    }

    /// Returns whether any version is a part of the key's fields.
    pub fn has_fields(&self) -> bool {
        self.versions.iter().any(Version::is_of_fields)
    }

    /// Returns whether any value is not empty, so that the [head](VersionSet::head) differs from the set.
    pub fn has_value_bytes(&self) -> bool {
        self.with_values().any(|(_, value)| !value.is_empty())
    }

    /// Returns whether this is a [head](VersionSet::head) that omits values.
    pub fn is_head(&self) -> bool {
        self.omitted_bytes > 0
    }

    /// Returns the size of the values that a head omits, in bytes.
    pub(crate) fn omitted_bytes(&self) -> usize {
        self.omitted_bytes
    }

    /// Turns a decoded set with empty values back into a head.
    pub(crate) fn into_head(self, omitted_bytes: usize) -> VersionSet {
        VersionSet { omitted_bytes, ..self }
    }

    /// Returns whether merging `self` into `stored` leaves none of the values of `stored`.
    pub fn replaces_values_of(&self, stored: &VersionSet) -> bool {
        if stored.register().is_some() {
            return self.supersedes(stored);
        }
        stored.with_values().all(|(version, _)| self.history.covers(version.dot) && !self.contains(version.dot))
    }

    /// Returns a copy without values. Each version keeps its dot and expiry time.
    #[must_use]
    pub fn without_values(&self) -> VersionSet {
        let mut result = VersionSet { omitted_bytes: 0, ..self.clone() };
        for version in result.versions.iter_mut() {
            version.value = None;
        }
        result
    }

    /// Returns a copy without values in which all fields are replaced, or `None` if there is no
    /// [marker](Version::is_marker).
    pub(crate) fn without_marked_fields(&self) -> Option<VersionSet> {
        self.versions.iter().find(|version| version.is_marker())?;
        let mut result = self.without_values();
        result.versions.retain(|version| !version.is_of_fields());
        Some(result)
    }

    /// Returns a copy in which every value is empty. It has the same digest, merges in the same way, and expires at the
    /// same time.
    #[must_use]
    pub fn with_empty_values(&self) -> VersionSet {
        let mut result = self.clone();
        result.clear_values();
        result
    }

    /// Like [`VersionSet::with_empty_values`], in place.
    pub(crate) fn clear_values(&mut self) {
        self.omitted_bytes = 0;
        for value in self.versions.iter_mut().filter_map(|version| version.value.as_mut()) {
            *value = Value::default();
        }
    }

    /// Returns a copy in which each listed version is marked as replaced at the given logical time. The list may
    /// include versions that are not in this set, which are then dropped in a later merge.
    #[must_use]
    pub fn without_replaced(&self, replaced: &[(&Version, u64)]) -> VersionSet {
        let VersionSet { mut history, mut versions, omitted_bytes } = self.clone();
        for (version, logical_time) in replaced {
            history.mark_version_replaced(version, *logical_time);
        }
        let is_listed = |version: &Version| replaced.iter().any(|(other, _)| other.dot == version.dot);
        // Also remove duplicates of the listed versions.
        versions.retain(|version| !is_listed(version) && !is_replaced(&history, version));
        VersionSet { history, versions, omitted_bytes }
    }

    /// Returns the operations that were replaced by merging `incoming` into `before`, which resulted in `self`.
    /// `before` is `None` if it is unknown.
    pub fn replacements(&self, incoming: &VersionSet, before: Option<&VersionSet>) -> SmallVec<Replacement, 1> {
        let has_extras = |versions: &VersionSet| versions.versions.iter().any(|version| version.extras.is_some());
        if !has_extras(incoming) && !before.is_some_and(has_extras) {
            return SmallVec::new();
        }
        let mut all = SmallVec::<Replacement, 1>::new();
        let replacing = incoming.versions.iter().filter(|version| !version.replaced().is_empty());
        for version in replacing.filter(|version| before.is_none_or(|before| !before.contains(version.dot))) {
            for &operation in version.replaced() {
                all.push(Replacement { operation, logical_time: version.logical_time, by: version.dot });
            }
        }
        let Some(latest) = self.versions.iter().max_by_key(|version| version.logical_time) else { return all };
        let before = before.map_or(&[][..], VersionSet::as_slice);
        let with_operation = before.iter().chain(&incoming.versions).filter(|version| version.operation().is_some());
        for removed in with_operation.filter(|version| !self.contains(version.dot)) {
            let operation = removed.operation().map(Operation::hash);
            if let Some(operation) = operation.filter(|operation| !all.iter().any(|one| one.operation == *operation)) {
                all.push(Replacement {
                    operation,
                    logical_time: removed.logical_time.saturating_add(1),
                    by: latest.dot,
                });
            }
        }
        all
    }

    /// Returns the versions of both sides, sorted by dot, except those that the other side has replaced.
    fn surviving_versions(&self, other: &VersionSet) -> SmallVec<Version, 1> {
        let mut ours = self.versions.iter().peekable();
        let mut theirs = other.versions.iter().peekable();
        let mut survivors = SmallVec::new();
        loop {
            let order = match (ours.peek(), theirs.peek()) {
                (None, None) => return survivors,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(our), Some(their)) => our.dot.cmp(&their.dot),
            };
            match order {
                Ordering::Less => survivors.extend(ours.next().filter(|our| !other.history.covers(our.dot)).cloned()),
                Ordering::Greater => {
                    survivors.extend(theirs.next().filter(|their| !self.history.covers(their.dot)).cloned())
                }
                // A dot identifies one version, but one side may have dropped its expired value. `min` then picks the
                // version without the value.
                Ordering::Equal => survivors.extend(ours.next().min(theirs.next()).cloned()),
            }
        }
    }
}

/// Returns whether a later write has replaced the version's operation, through any of its duplicates.
pub(super) fn is_replaced(history: &CausalHistory, version: &Version) -> bool {
    version.operation().is_some_and(|operation| version.logical_time < history.replaced_at(operation.hash()))
}
