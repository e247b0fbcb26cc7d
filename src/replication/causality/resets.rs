//! Removes the [counters](super::counter) from before cluster version 5, to which a late write may still add.
//!
//! Dropping the version of a counter would not remove its count, because each concurrent add has copied the sums. A
//! write that replaces a counter therefore leaves a [`Marker::RemovedCounter`] in its place, which cancels them.

use std::collections::BTreeSet;
use std::ops::Range;

use sloop_wire::message::{Field, VersionLimit};
use sloop_wire::types::{Dot, Value, WallTime};

use super::counter::Counter;
use super::{CreatedVersion, Marker, Supersedes, Version, VersionExtras, VersionSet, Write, WriteEnvironment};

impl VersionSet {
    /// Works like [`VersionSet::create`], but also resets the counters that the write replaces, and forgets those that
    /// were removed long ago. The versions get consecutive dots from `first`. Returns that of the write's own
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
        let forgotten = forgettable(kept.chain(&markers), environment);
        markers.retain(|marker| !marker.belongs_to(&forgotten));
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

    /// Returns whether the key has a counter from before cluster version 5, even a removed one.
    #[inline]
    pub fn has_old_counters(&self) -> bool {
        self.versions.iter().any(|version| version.entries().is_some())
    }

    /// Returns whether the markers that were written from `expired_at` on leave a count. That takes concurrent removes,
    /// of which the latest has missed an add.
    #[inline]
    pub(super) fn has_residual_count(&self, expired_at: WallTime) -> bool {
        let markers =
            self.versions.iter().filter(|version| version.is_removed_counter() && version.written_at >= expired_at);
        markers.clone().nth(1).is_some() && counters(markers).chunk_by(is_same_field).any(is_visible)
    }
}

impl Version {
    /// Returns the entries of a counter, or of a removed one.
    #[inline]
    pub(super) fn entries(&self) -> Option<&Value> {
        let extras = self.extras.as_ref()?;
        match extras.marker.as_deref() {
            Some(Marker::RemovedCounter(entries)) => Some(entries),
            None if extras.field.as_ref()?.is_counter => self.value.as_ref(),
            _ => None,
        }
    }

    #[inline]
    fn is_removed_counter(&self) -> bool {
        matches!(self.marker(), Some(Marker::RemovedCounter(_)))
    }

    pub(super) fn belongs_to(&self, fields: &BTreeSet<Field>) -> bool {
        self.entries().is_some() && self.field().is_some_and(|field| fields.contains(field))
    }

    /// Returns whether a late write keeps the version, because its timestamp is among the `later` ones. The adds to a
    /// counter cannot be told apart, and a busy one would never be removed. It is kept only if it began later.
    pub fn is_later(&self, later: &Range<WallTime>) -> bool {
        if later.is_empty() || self.removals().is_some() {
            return false;
        }
        let began_at = match (self.sum(), self.entries()) {
            (Some(sum), _) => sum.started_at,
            (None, Some(entries)) => Counter::of([entries]).reset_at(),
            (None, None) => self.written_at,
        };
        later.contains(&began_at)
    }

    /// Creates the version of a field, which has yet to get its dot and logical time.
    pub(super) fn draft(field: Field, value: Option<Value>, marker: Option<Marker>, written_at: WallTime) -> Version {
        let extras = VersionExtras { field: Some(field), marker: marker.map(Box::new), ..VersionExtras::default() };
        Version { dot: Dot::NONE, value, written_at, logical_time: 0, extras: Some(Box::new(extras)) }
    }
}

/// Returns the versions of counters among `versions`, ordered by counter and then by timestamp.
pub(super) fn counters<'a>(versions: impl IntoIterator<Item = &'a Version>) -> Vec<&'a Version> {
    let mut counters = Vec::from_iter(versions.into_iter().filter(|version| version.entries().is_some()));
    counters.sort_by_key(|version| (version.field(), version.written_at));
    counters
}

pub(super) fn is_same_field(left: &&Version, right: &&Version) -> bool {
    left.field() == right.field()
}

/// Splits the versions of one counter into those that were written before `expired_at`, and the others.
pub(super) fn split_at_expiry<'a>(
    versions: &'a [&'a Version],
    expired_at: WallTime,
) -> (&'a [&'a Version], &'a [&'a Version]) {
    versions.split_at(versions.partition_point(|version| version.written_at < expired_at))
}

/// Merges the versions of one counter.
pub(super) fn merge(versions: &[&Version]) -> Counter {
    Counter::of(versions.iter().filter_map(|version| version.entries()))
}

/// Returns whether a get shows the counter with these versions.
pub(super) fn is_visible(versions: &[&Version]) -> bool {
    versions.iter().any(|version| !version.is_removed_counter()) || (versions.len() > 1 && merge(versions).count() != 0)
}

/// Resets each counter among `versions` as of `time`. Returns a [draft](Version::draft) of its marker.
pub(super) fn reset_all<'a>(
    versions: impl IntoIterator<Item = &'a Version>,
    time: WallTime,
    written_at: WallTime,
) -> Result<Vec<Version>, VersionLimit> {
    let mut markers = Vec::new();
    for versions in counters(versions).chunk_by(is_same_field) {
        let last = versions[versions.len() - 1];
        let mut counter = merge(versions);
        // A marker that is only passed on keeps its age, or a key that is often overwritten would never forget it. It
        // must not override a concurrent remove either, which may have seen more.
        let is_passed_on = !is_visible(versions);
        if !is_passed_on {
            counter.set_count(time, 0);
        }
        let marker = Marker::RemovedCounter(counter.encode()?);
        let written_at = if is_passed_on { last.written_at } else { written_at };
        markers.extend(last.field().map(|field| Version::draft(field.clone(), None, Some(marker), written_at)));
    }
    Ok(markers)
}

/// Returns the removed counters that a key forgets, because they have outlived the grace period.
pub(super) fn forgettable<'a>(
    versions: impl Iterator<Item = &'a Version> + Clone,
    environment: &WriteEnvironment,
) -> BTreeSet<Field> {
    let is_old = |marker: &Version| marker.written_at <= environment.gc_before;
    if !versions.clone().any(|version| version.is_removed_counter() && is_old(version)) {
        return BTreeSet::new();
    }
    let counters = counters(versions);
    let removed = counters.chunk_by(is_same_field).filter(|versions| !is_visible(versions));
    let latest = removed.filter_map(|versions| versions.last());
    latest.filter(|marker| is_old(marker)).filter_map(|marker| marker.field().cloned()).collect()
}
