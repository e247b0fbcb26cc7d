//! Applies patches to a key's fields (docs/internals/replication.md, "Fields").
//!
//! A field is a version with a name, and a patch is a blind write that replaces only the versions that it names. It
//! also creates a *receipt*: a tombstone with the patch's operation id, which the next patch replaces. The id cannot be
//! on the fields, because a write that replaces one version of an operation replaces them all.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use sloop_wire::limits::{
    MAX_FIELDS, MAX_FIELDS_BYTES, MAX_REMOVED_SUMS, MAX_RESTORED_BYTES, MAX_SIBLINGS, MAX_VERSION_SET_BYTES,
};
use sloop_wire::message::{EditError, Field, FieldChange, Patch, PatchTtl, ServerError, VersionLimit};
use sloop_wire::types::{ActorId, Dot, Value, WallTime};
use smallvec::SmallVec;

use super::counter::Counter;
use super::key_ttl::{Expiries, generation_of};
use super::sums::Count;
use super::version_set::is_replaced;
use super::{KeyTtl, Marker, Removals, Sum, Version, VersionExtras, VersionSet, Write, WriteEnvironment, resets};

/// A patch, and what its coordinator knows about the time.
#[derive(Clone, Debug)]
pub struct PatchWrite<'a> {
    /// A valid patch.
    pub patch: &'a Patch,
    /// A write without a value, blind unless it restores a copy. The receipt gets its operation, and the key its
    /// expiry.
    pub write: Write,
    /// The timestamps of the versions that are later than the patch, which a set or remove keeps.
    pub later: Range<WallTime>,
    /// What has expired or may be collected.
    pub environment: WriteEnvironment<'a>,
}

/// The result of a patch.
#[derive(Clone, Debug)]
pub struct AppliedPatch {
    /// All versions of the key. There is no delta, because a replica that has missed a patch needs the whole set.
    pub versions: VersionSet,
    /// The dot of the receipt.
    pub receipt: Dot,
    /// The last dot that the patch has used.
    pub last: Dot,
    /// [`Write::replicas_read`], or 0 if the patch has kept later versions. `None` for a copy, which is not blind.
    pub replicas_read: Option<u8>,
}

/// One change of a patch, and the versions of its field that the patch has found.
struct Target<'a> {
    change: &'a FieldChange,
    /// The counter's versions from before cluster version 5.
    counter: Counter,
    count: Count,
    /// The sum of the coordinator's actor, which an add extends.
    own_sum: Option<Sum>,
    written_at: WallTime,
    kept: usize,
}

/// What a patch has found in its key, and takes out of it.
struct Scan<'a> {
    actor: ActorId,
    written_at: WallTime,
    later: Range<WallTime>,
    expiries: Expiries,
    removals: Cow<'a, Removals>,
    /// The versions that are removed, rather than replaced by a newer state.
    removed: Vec<&'a Version>,
}

impl<'a> PatchWrite<'a> {
    /// Creates a patch that runs promptly.
    #[cfg(any(test, feature = "test-util"))]
    pub fn for_test(patch: &'a Patch, write: Write) -> PatchWrite<'a> {
        let now = write.written_at;
        PatchWrite { patch, write, later: now..now, environment: WriteEnvironment::for_test(now) }
    }

    /// Returns the end of the key's new lifetime, if the patch changes it.
    fn ttl_end(&self) -> Option<WallTime> {
        match self.patch.ttl {
            PatchTtl::Key => self.write.expires_at,
            PatchTtl::Clear => Some(KeyTtl::NEVER),
        }
    }
}

impl VersionSet {
    /// Applies a patch. Its versions get consecutive dots from `first`.
    ///
    /// # Errors
    /// [`VersionLimit`] if the patch would grow the key beyond a limit, and [`EditError::Overflow`] if it would take a
    /// count out of range. One that only removes never fails.
    ///
    /// # Panics
    /// If the history already covers the dots.
    pub fn patch(&self, first: Dot, patch: PatchWrite) -> Result<AppliedPatch, ServerError> {
        if let Some(copy) = &patch.patch.copy {
            return self.restore(first, &copy.values, patch);
        }
        let ttl_end = patch.ttl_end();
        let PatchWrite { patch, mut write, later, environment } = patch;
        let WriteEnvironment { expired_by, gc_before, .. } = environment;
        let written_at = write.written_at;
        write.expires_at = None;
        let target = |change| Target::new(change, written_at);
        let mut targets = BTreeMap::from_iter(patch.changes.iter().map(|(name, change)| (name, target(change))));

        let expiries = Expiries::of(&self.versions);
        let expired_at = expiries.passed_by(expired_by);
        let unexpired = self.with_expired_counters_reset(expired_at, written_at)?;
        let removals = Removals::after_expiry(&self.versions, expired_at);
        let mut scan = Scan { actor: first.actor, written_at, later, expiries, removals, removed: vec![] };
        let mut versions: SmallVec<Version, 1> = SmallVec::with_capacity(self.versions.len() + targets.len() + 2);
        let mut replaced = VersionSet { history: self.history.clone(), ..VersionSet::default() };
        let mut keeps_later = false;
        let mut last_logical_time = 0;
        let last_ended = self.versions.iter().filter_map(Version::key_ttl).filter(|ttl| ttl.until == expired_at);
        let last_start = last_ended.map(|ttl| ttl.since).min().unwrap_or_default();
        for version in unexpired.iter() {
            last_logical_time = last_logical_time.max(version.logical_time);
            let is_replaced = match (version.field(), version.marker()) {
                // A lifetime that has ended still covers the fields that this coordinator has not seen, until a
                // later one does.
                (_, Some(Marker::KeyTtl(lifetime, floors))) if lifetime.until <= expired_at => {
                    let is_past = lifetime.until < expired_at;
                    let is_obsolete = is_past && lifetime.until <= gc_before;
                    // The removals take over its floors, which would otherwise pile up for the grace period. The copy
                    // can survive a concurrent delete, so it must end before the lifetime that follows it.
                    let sheds_floors = is_past && !is_obsolete && !floors.is_empty() && lifetime.until <= last_start;
                    if sheds_floors {
                        let logical_time = version.logical_time;
                        versions.push(Version { logical_time, ..lifetime.draft(&[], version.written_at) });
                    }
                    is_obsolete || sheds_floors
                }
                (_, Some(Marker::KeyTtl(..))) => {
                    let is_later = ttl_end.is_some() && version.is_later(&scan.later);
                    keeps_later |= is_later;
                    ttl_end.is_some() && !is_later
                }
                (_, Some(Marker::Removals(_))) => false,
                _ if version.entries().is_none()
                    && (version.is_tombstone() || scan.expiries.has_expired(version, expired_by)) =>
                {
                    scan.removed.extend(version.sum().map(|_| version));
                    true
                }
                (None, _) => false,
                (Some(field), _) => {
                    targets.get_mut(&field.name).is_some_and(|target| target.replaces(version, &mut scan))
                }
            };
            if !is_replaced {
                versions.push(version.clone());
            } else if version.field().is_none() {
                replaced.versions.push(version.clone());
            }
        }
        if keeps_later || targets.values().any(|target| target.kept > 0) {
            // If clocks are wrong, what the patch keeps may be earlier after all.
            write.replicas_read = 0;
        }
        versions.extend(resets::reset_all(scan.removed.iter().copied(), written_at, written_at)?);

        let mut dot = first;
        let mut may_grow = false;
        let mut has_new_counter = false;
        for (name, target) in targets.into_iter().filter(|(_, target)| *target.change != FieldChange::Remove) {
            let is_counter = !matches!(target.change, FieldChange::Set(_));
            may_grow |= target.own_sum.is_none();
            has_new_counter |= is_counter && target.count.is_empty() && target.counter.is_empty();
            let (value, sum) = target.new_value(dot)?;
            let extras = VersionExtras {
                field: Some(Field { name: name.clone(), is_counter }),
                marker: sum.map(|sum| Box::new(Marker::Sum(sum))),
                ..VersionExtras::default()
            };
            let extras = Some(Box::new(extras));
            versions.push(Version { dot, value: Some(value), written_at: target.written_at, logical_time: 0, extras });
            dot.counter += 1;
        }
        if let Some(until) = ttl_end {
            let since = self.alive_since(&scan.expiries, expired_by).min(written_at);
            versions.push(KeyTtl { since, until }.draft(&versions, written_at));
        }
        let forgotten = resets::forgettable(versions.iter(), &environment);
        if !forgotten.is_empty() {
            versions.retain(|version| !version.belongs_to(&forgotten));
        }
        if !scan.removals.is_empty() || !scan.removed.is_empty() {
            let mut removals = scan.removals.with(scan.removed.iter().filter_map(|version| version.floor()), &[]);
            removals.tidy(&versions, first.actor, &environment);
            let floors = removals.floors().len();
            if has_new_counter && floors > MAX_REMOVED_SUMS && !patch.is_restore {
                return Err(VersionLimit::RemovedCounters { floors, max: MAX_REMOVED_SUMS }.into());
            }
            let draft = removals.replace_in(&mut versions, written_at);
            versions.extend(draft);
        }
        for draft in versions.iter_mut().filter(|version| version.dot == Dot::NONE) {
            draft.dot = dot;
            dot.counter += 1;
        }

        let replicas_read = write.replicas_read;
        let mut after = replaced.create(dot, write)?.versions;
        let logical_time = after.logical_time().max(generation_of(last_logical_time));
        for new in versions.iter_mut().filter(|version| version.logical_time == 0) {
            new.logical_time = logical_time;
        }
        versions.retain(|version| !is_replaced(&after.history, version));
        versions.append(&mut after.versions);
        versions.sort_by_key(|version| version.dot);
        after.versions = versions.into();
        if may_grow {
            self.check_field_limits(&after, patch.is_restore)?;
        }
        Ok(AppliedPatch { receipt: dot, last: dot, replicas_read: Some(replicas_read), versions: after })
    }

    /// Resets the counters from before cluster version 5 as of `expired_at`, by markers with the timestamp
    /// `written_at`.
    fn with_expired_counters_reset(
        &self,
        expired_at: WallTime,
        written_at: WallTime,
    ) -> Result<Cow<'_, [Version]>, VersionLimit> {
        if expired_at == WallTime(0) || !self.has_old_counters() {
            return Ok(Cow::Borrowed(&self.versions));
        }
        let mut unexpired = Vec::from_iter(self.versions.iter().filter(|version| version.entries().is_none()).cloned());
        for versions in resets::counters(&self.versions).chunk_by(resets::is_same_field) {
            let (expired, live) = resets::split_at_expiry(versions, expired_at);
            // A later remove may have missed expired adds, which must not appear now.
            let (reset, kept) = if resets::is_visible(live) { (expired, live) } else { (versions, &[][..]) };
            if !expired.is_empty() && resets::is_visible(reset) {
                unexpired.extend(resets::reset_all(reset.iter().copied(), expired_at, written_at)?);
                unexpired.extend(kept.iter().copied().cloned());
            } else {
                unexpired.extend(versions.iter().copied().cloned());
            }
        }
        Ok(Cow::Owned(unexpired))
    }

    /// Returns the earliest time at which the key had a field or a lifetime that has not expired at `now`.
    fn alive_since(&self, expiries: &Expiries, now: WallTime) -> WallTime {
        let expired_at = expiries.passed_by(now);
        let alive = self.versions.iter().filter(|version| {
            version.field().is_some()
                && version.written_at >= expired_at
                && expiries.by_removed_ttl(version).is_none_or(|end| now < end)
        });
        let starts = alive.filter_map(|version| match version.key_ttl() {
            Some(lifetime) => Some(lifetime.since),
            None => version.value.as_ref().map(|_| version.written_at),
        });
        starts.min().unwrap_or(KeyTtl::NEVER)
    }

    /// Merges can push a key over the limits on fields. It then still accepts the patches that do not make it larger.
    pub(super) fn check_field_limits(&self, after: &VersionSet, is_restore: bool) -> Result<(), VersionLimit> {
        let bytes = after.bytes();
        let max = if is_restore { MAX_RESTORED_BYTES } else { MAX_VERSION_SET_BYTES };
        if bytes > max {
            return Err(VersionLimit::Bytes { bytes, max });
        }
        // One version is the receipt.
        if is_restore || (after.versions.len() <= MAX_FIELDS + 1 && bytes <= MAX_FIELDS_BYTES) {
            return Ok(());
        }
        let (fields, bytes) = after.field_count_and_bytes();
        if fields > MAX_FIELDS && fields > self.field_count_and_bytes().0 {
            return Err(VersionLimit::Fields { fields, max: MAX_FIELDS });
        }
        if bytes > MAX_FIELDS_BYTES && bytes > self.field_count_and_bytes().1 {
            return Err(VersionLimit::FieldBytes { bytes, max: MAX_FIELDS_BYTES });
        }
        Ok(())
    }

    /// Returns the number of fields and their size in bytes, counting only the largest sibling of each.
    fn field_count_and_bytes(&self) -> (usize, usize) {
        let mut sizes = BTreeMap::new();
        for (version, value) in self.with_values() {
            let Some(field) = version.field() else { continue };
            let bytes = field.name.len() + if field.is_counter { size_of::<i64>() } else { value.len() };
            let largest = sizes.entry(field).or_insert(0);
            *largest = bytes.max(*largest);
        }
        (sizes.len(), sizes.values().sum())
    }

    /// Returns the memory that the fields take beyond [`VersionSet::bytes`]. Each has three allocations.
    pub fn field_overhead_bytes(&self) -> usize {
        let fields = self.versions.iter().filter(|version| version.field().is_some()).count();
        fields * (size_of::<Version>() + size_of::<VersionExtras>())
    }
}

impl<'a> Target<'a> {
    fn new(change: &'a FieldChange, written_at: WallTime) -> Target<'a> {
        Target { change, counter: Counter::default(), count: Count::default(), own_sum: None, written_at, kept: 0 }
    }

    /// Takes note of a version with the name of the field, and returns whether the change replaces it.
    fn replaces<'v>(&mut self, version: &'v Version, scan: &mut Scan<'v>) -> bool {
        match (self.change, version.is_counter()) {
            (FieldChange::Set(_), false) | (FieldChange::Remove, _) if version.is_later(&scan.later) => {
                self.kept += 1;
                false
            }
            (FieldChange::Set(_), is_counter) => !is_counter,
            (FieldChange::Add(_), false) => false,
            (FieldChange::Add(_), true) => self.extends(version, scan),
            (FieldChange::Remove, _) => {
                scan.removed.push(version);
                true
            }
        }
    }

    /// Counts a version of the counter, and returns whether the new version builds on it.
    fn extends(&mut self, version: &Version, scan: &Scan) -> bool {
        self.count.add(version, &scan.removals);
        let is_extended = match version.sum() {
            Some(sum) => {
                // All adds of a sum expire together.
                let is_extended = version.dot.actor == scan.actor
                    && sum.start != Sum::BASE
                    && self.own_sum.is_none()
                    && !scan.expiries.has_expired(version, scan.written_at)
                    && scan.expiries.by_removed_ttl(version).is_none();
                if is_extended {
                    self.own_sum = Some(*sum);
                }
                is_extended
            }
            None => {
                if let Some(entries) = version.entries() {
                    self.counter.merge(entries);
                }
                false
            }
        };
        // Keep the newest timestamp that is not in the future, so that a late add makes no count expire early.
        if is_extended && version.written_at < scan.later.end.max(scan.later.start) {
            self.written_at = self.written_at.max(version.written_at);
        }
        is_extended
    }

    fn new_value(&self, dot: Dot) -> Result<(Value, Option<Sum>), ServerError> {
        let new_sum = |start, total| Sum { start, started_at: self.written_at, total };
        match *self.change {
            FieldChange::Set(_) if self.kept >= MAX_SIBLINGS => {
                Err(VersionLimit::Siblings { siblings: self.kept + 1, max: MAX_SIBLINGS }.into())
            }
            FieldChange::Set(ref value) => Ok((value.clone(), None)),
            FieldChange::Add(amount) if !self.count.has_room_for(self.counter.count(), amount) => {
                Err(EditError::Overflow.into())
            }
            FieldChange::Add(amount) => {
                let sum = self.own_sum.unwrap_or(new_sum(dot.counter, 0));
                Ok((Value::default(), Some(Sum { total: sum.total.wrapping_add(amount.into()), ..sum })))
            }
            FieldChange::Remove => unreachable!("a remove creates no value"),
        }
    }
}
