//! The *old counters*, which clusters before version 5 have written. Converting one would race with removes, so it
//! stays until it is removed, and its count is added to that of the [sums](super::sums).
//!
//! Dropping its version would not remove its count, because each concurrent add has copied the [`entries`], and such an
//! add may still be in a hint or on another replica. A write that replaces an old counter therefore leaves a
//! [`Kind::RemovedOldCounter`] in its place, which cancels them.

mod entries;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use sloop_wire::message::{FieldChange, Patch, VersionLimit};
use sloop_wire::types::{Dot, Value, WallTime};

use self::entries::Counter;
use super::{CreatedVersion, Kind, Supersedes, Version, VersionSet, Write, WriteEnvironment};

/// The old counters of a key after a patch.
#[derive(Default)]
pub(super) struct Patched {
    /// The versions that remain, and the [drafts](Version::draft) that take the place of the others.
    pub(super) versions: Vec<Version>,
    /// The count of each one that the patch adds to, even if it has been removed.
    pub(super) counts: BTreeMap<Arc<str>, OldCount>,
    /// Whether a remove has kept a version that is later than the patch.
    pub(super) keeps_later: bool,
}

/// What an add needs to know about an old counter.
#[derive(Clone, Copy)]
pub(super) struct OldCount {
    pub(super) count: i64,
    /// Whether a get shows the counter.
    pub(super) is_visible: bool,
}

/// Applies the removes of a patch, and the key's expiry at `expired_at`, to the old counters among `versions`.
pub(super) fn patch(
    versions: &[Version],
    patch: &Patch,
    written_at: WallTime,
    later: &Range<WallTime>,
    expired_at: WallTime,
    environment: &WriteEnvironment,
) -> Result<Patched, VersionLimit> {
    let mut patched = Patched::default();
    if !versions.iter().any(Version::is_old_counter) {
        return Ok(patched);
    }
    let changes = BTreeMap::from_iter(patch.changes.iter().map(|(name, change)| (name, change)));
    let change_of = |version: &Version| changes.get(version.name()?).copied();
    let mut removed = Vec::new();
    for version in reset_expired(versions, expired_at, written_at)? {
        let is_named_by_remove = change_of(&version) == Some(&FieldChange::Remove);
        if is_named_by_remove && !reset_at(&version).is_some_and(|time| later.contains(&time)) {
            removed.push(version);
        } else {
            patched.keeps_later |= is_named_by_remove;
            patched.versions.push(version);
        }
    }
    for versions in counters(&patched.versions).chunk_by(is_same_counter) {
        if let (Some(name), Some(FieldChange::Add(_))) = (versions[0].name(), change_of(versions[0])) {
            let count = OldCount { count: merge(versions).count(), is_visible: is_visible(versions) };
            patched.counts.insert(Arc::clone(name), count);
        }
    }
    patched.versions.extend(reset_all(&removed, written_at, written_at)?);
    let forgotten = forgettable(patched.versions.iter(), environment.gc_before);
    patched.versions.retain(|version| !is_among(version, &forgotten));
    Ok(patched)
}

/// Returns the count of one old counter, given its versions in the order of their timestamps, and the latest of them if
/// a get shows it.
pub(super) fn count<'a>(versions: &'a [&'a Version], expired_at: WallTime) -> (i64, Option<&'a Version>) {
    let (expired, live) = split_at_expiry(versions, expired_at);
    if !is_visible(live) {
        return (0, None);
    }
    // The expiry is a reset, which the next patch will store.
    let mut counter = merge(expired);
    if is_visible(expired) {
        counter.set_count(expired_at, 0);
    }
    for entries in live.iter().filter_map(|version| entries_of(version)) {
        counter.merge(entries);
    }
    (counter.count(), live.last().copied())
}

/// Returns the count of a single version, or 0 unless it is an old counter.
pub(super) fn count_of(version: &Version) -> i64 {
    Counter::of(entries_of(version)).count()
}

/// Returns when an old counter was last reset, or `None` for any other version.
pub(super) fn reset_at(version: &Version) -> Option<WallTime> {
    Some(Counter::of([entries_of(version)?]).reset_at())
}

impl VersionSet {
    /// Works like [`VersionSet::create`], but also resets the old counters that the write replaces, and forgets those
    /// that were removed long ago. The versions get consecutive dots from `first`. Returns that of the write's own
    /// version, which is the last.
    ///
    /// # Errors
    /// As [`VersionSet::create`].
    pub(super) fn create_and_reset(
        &self,
        first: Dot,
        write: Write,
        environment: &WriteEnvironment,
    ) -> Result<(Dot, CreatedVersion), VersionLimit> {
        if !self.has_old_counters() {
            return Ok((first, self.create(first, write)?));
        }
        let is_replaced = |version: &&Version| match &write.supersedes {
            Supersedes::All => true,
            Supersedes::Nothing => false,
            Supersedes::Seen(context) => context.history().covers(version.dot),
        };
        let mut markers = reset_all(self.versions.iter().filter(is_replaced), write.written_at, write.written_at)?;
        let kept = self.versions.iter().filter(|version| !is_replaced(version));
        let forgotten = forgettable(kept.chain(&markers), environment.gc_before);
        markers.retain(|marker| !is_among(marker, &forgotten));
        let dot = Dot { counter: first.counter + markers.len() as u64, ..first };
        let mut created = self.create(dot, write)?;
        let logical_time = created.delta().logical_time();
        for (marker, counter) in markers.iter_mut().zip(first.counter..) {
            marker.dot = Dot { counter, ..first };
            marker.logical_time = logical_time;
        }
        for set in std::iter::once(&mut created.versions).chain(&mut created.delta) {
            set.versions.extend(markers.iter().cloned());
            set.versions.sort_by_key(|version| version.dot);
        }
        Ok((dot, created))
    }

    /// Returns whether the key has an old counter, even a removed one.
    #[inline]
    pub fn has_old_counters(&self) -> bool {
        self.versions.iter().any(Version::is_old_counter)
    }

    /// Returns whether the markers that were written from `expired_at` on leave a count. That takes concurrent removes,
    /// of which the latest has missed an add.
    #[inline]
    pub(super) fn has_residual_count(&self, expired_at: WallTime) -> bool {
        let markers = self.versions.iter().filter(|version| is_removed(version) && version.written_at >= expired_at);
        markers.clone().nth(1).is_some() && counters(markers).chunk_by(is_same_counter).any(is_visible)
    }
}

impl Version {
    /// Returns whether the version has the entries of an old counter, or of a removed one.
    #[inline]
    pub(super) fn is_old_counter(&self) -> bool {
        entries_of(self).is_some()
    }
}

#[inline]
fn entries_of(version: &Version) -> Option<&Value> {
    match version.kind() {
        Kind::OldCounter(_) => version.value.as_ref(),
        Kind::RemovedOldCounter(_, entries) => Some(entries),
        _ => None,
    }
}

#[inline]
fn is_removed(version: &Version) -> bool {
    matches!(version.kind(), Kind::RemovedOldCounter(..))
}

fn is_among(version: &Version, names: &BTreeSet<Arc<str>>) -> bool {
    version.name().is_some_and(|name| names.contains(name))
}

/// Returns the old counters among `versions`, ordered by name and then by timestamp.
fn counters<'a>(versions: impl IntoIterator<Item = &'a Version>) -> Vec<&'a Version> {
    let mut counters = Vec::from_iter(versions.into_iter().filter(|version| version.is_old_counter()));
    counters.sort_by_key(|version| (version.name(), version.written_at));
    counters
}

fn is_same_counter(left: &&Version, right: &&Version) -> bool {
    left.name() == right.name()
}

/// Splits the versions of one counter into those that were written before `expired_at`, and the others.
fn split_at_expiry<'a>(versions: &'a [&'a Version], expired_at: WallTime) -> (&'a [&'a Version], &'a [&'a Version]) {
    versions.split_at(versions.partition_point(|version| version.written_at < expired_at))
}

/// Merges the versions of one counter.
fn merge(versions: &[&Version]) -> Counter {
    Counter::of(versions.iter().filter_map(|version| entries_of(version)))
}

/// Returns whether a get shows the counter with these versions.
fn is_visible(versions: &[&Version]) -> bool {
    versions.iter().any(|version| !is_removed(version)) || (versions.len() > 1 && merge(versions).count() != 0)
}

/// Returns the old counters among `versions`, of which the expired ones are reset as of `expired_at`.
fn reset_expired(
    versions: &[Version],
    expired_at: WallTime,
    written_at: WallTime,
) -> Result<Vec<Version>, VersionLimit> {
    let mut unexpired = Vec::new();
    for versions in counters(versions).chunk_by(is_same_counter) {
        let (expired, live) = split_at_expiry(versions, expired_at);
        // A later remove may have missed expired adds, which must not appear now.
        let (reset, kept) = if is_visible(live) { (expired, live) } else { (versions, &[][..]) };
        if !expired.is_empty() && is_visible(reset) {
            unexpired.extend(reset_all(reset.iter().copied(), expired_at, written_at)?);
            unexpired.extend(kept.iter().copied().cloned());
        } else {
            unexpired.extend(versions.iter().copied().cloned());
        }
    }
    Ok(unexpired)
}

/// Resets each old counter among `versions` as of `time`. Returns a [draft](Version::draft) of its marker.
fn reset_all<'a>(
    versions: impl IntoIterator<Item = &'a Version>,
    time: WallTime,
    written_at: WallTime,
) -> Result<Vec<Version>, VersionLimit> {
    let mut markers = Vec::new();
    for versions in counters(versions).chunk_by(is_same_counter) {
        let last = versions[versions.len() - 1];
        let mut counter = merge(versions);
        // A marker that is only passed on keeps its age, or a key that is often overwritten would never forget it. It
        // must not override a concurrent remove either, which may have seen more.
        let is_passed_on = !is_visible(versions);
        if !is_passed_on {
            counter.set_count(time, 0);
        }
        let written_at = if is_passed_on { last.written_at } else { written_at };
        let name = Arc::clone(last.name().expect("a counter has a name"));
        markers.push(Version::draft(Kind::RemovedOldCounter(name, Box::new(counter.encode()?)), None, written_at));
    }
    Ok(markers)
}

/// Returns the names of the counters that were removed by `gc_before`, and have thus outlived the grace period.
fn forgettable<'a>(versions: impl Iterator<Item = &'a Version>, gc_before: WallTime) -> BTreeSet<Arc<str>> {
    let counters = counters(versions);
    let removed = counters.chunk_by(is_same_counter).filter(|versions| !is_visible(versions));
    let latest = removed.filter_map(|versions| versions.last());
    latest.filter(|marker| marker.written_at <= gc_before).filter_map(|marker| marker.name().cloned()).collect()
}
