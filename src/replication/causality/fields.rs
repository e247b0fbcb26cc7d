//! Applies patches to a key's fields, and reads them (docs/internals/replication.md, "Fields").
//!
//! A field is a version with a name, and a patch is a blind write that replaces only the versions that it names. It
//! also creates a *receipt*: a tombstone with the patch's operation id, which the next patch replaces. The id cannot be
//! on the fields, because a write that replaces one version of an operation replaces them all.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use sloop_wire::limits::{MAX_FIELDS, MAX_FIELDS_BYTES, MAX_RESTORED_BYTES, MAX_SIBLINGS, MAX_VERSION_SET_BYTES};
use sloop_wire::message::{Field, FieldChange, Patch, PatchTtl, Sibling, VersionLimit};
use sloop_wire::types::{Dot, Value, WallTime};
use smallvec::SmallVec;

use super::counter::Counter;
use super::key_ttl::Expiries;
use super::version_set::is_replaced;
use super::{KeyTtl, Marker, Version, VersionExtras, VersionSet, Write, resets};
use crate::ids::ClusterVersion;

/// A patch, and what its coordinator knows about the time.
#[derive(Clone, Debug)]
pub struct PatchWrite<'a> {
    /// A valid patch.
    pub patch: &'a Patch,
    /// A blind write without a value. The receipt gets its operation, and the key its expiry.
    pub write: Write,
    /// The timestamps of the versions that are later than the patch, which a set or remove keeps.
    pub later: Range<WallTime>,
    /// What has expired by this time is removed first.
    pub expired_by: WallTime,
    /// The counters that were removed by this time are forgotten, and so are the lifetimes that had ended.
    pub gc_before: WallTime,
    /// Before version 4, a TTL applies to each field that the patch sets, and a removed counter leaves no marker.
    pub version: ClusterVersion,
}

/// The result of a patch.
#[derive(Clone, Debug)]
pub struct AppliedPatch {
    /// All versions of the key. There is no delta, because a replica that has missed a patch needs the whole set.
    pub versions: VersionSet,
    /// The dot of the receipt, which is the last that the patch has used.
    pub receipt: Dot,
    /// [`Write::replicas_read`], or 0 if the patch has kept later versions.
    pub replicas_read: u8,
}

/// One change of a patch, and the versions of its field that the patch has found.
struct Target<'a> {
    change: &'a FieldChange,
    counter: Counter,
    written_at: WallTime,
    kept: usize,
}

impl<'a> PatchWrite<'a> {
    /// Creates a patch that runs promptly, with an exact clock, and forgets no removed counter for its age.
    #[cfg(any(test, feature = "test-util"))]
    pub fn for_test(patch: &'a Patch, write: Write) -> PatchWrite<'a> {
        let (now, version) = (write.written_at, ClusterVersion::LATEST);
        PatchWrite { patch, write, later: now..now, expired_by: now, gc_before: WallTime(0), version }
    }

    /// Returns the end of the key's new lifetime, if the patch changes it.
    fn ttl_end(&self) -> Option<WallTime> {
        match self.patch.ttl {
            // A peer may forward such a patch just before this node learns of the new version.
            PatchTtl::Key if self.version >= ClusterVersion::FOURTH || self.patch.needs_key_ttl() => {
                self.write.expires_at
            }
            PatchTtl::Key | PatchTtl::PerField => None,
            PatchTtl::Clear => Some(KeyTtl::NEVER),
        }
    }
}

impl VersionSet {
    /// Applies a patch. Its versions get consecutive dots from `first`.
    ///
    /// # Errors
    /// [`VersionLimit`] if the patch would grow the key beyond a limit. One that only removes never fails.
    ///
    /// # Panics
    /// If the history already covers the dots.
    pub fn patch(&self, first: Dot, patch: PatchWrite) -> Result<AppliedPatch, VersionLimit> {
        let ttl_end = patch.ttl_end();
        let PatchWrite { patch, mut write, later, expired_by, gc_before, version: cluster_version } = patch;
        let written_at = write.written_at;
        let field_expiry = if ttl_end.is_none() { write.expires_at } else { None };
        write.expires_at = None;
        let target = |change| Target { change, counter: Counter::default(), written_at, kept: 0 };
        let mut targets = BTreeMap::from_iter(patch.changes.iter().map(|(name, change)| (name, target(change))));

        let expired_at = Expiries::of(&self.versions).passed_by(expired_by);
        let unexpired = self.without_expired_fields(expired_at, written_at)?;
        let mut versions: SmallVec<[Version; 1]> = SmallVec::with_capacity(self.versions.len() + targets.len() + 2);
        let mut replaced = VersionSet { history: self.history.clone(), ..VersionSet::default() };
        let mut removed = Vec::new();
        let mut keeps_later = false;
        for version in unexpired.iter() {
            let is_replaced = match (version.field(), version.key_ttl()) {
                // A lifetime that has ended still covers the fields that this coordinator has not seen.
                (_, Some(lifetime)) if lifetime.until <= expired_at => lifetime.until <= gc_before,
                (_, Some(_)) => {
                    let is_later = ttl_end.is_some() && version.is_later(&later);
                    keeps_later |= is_later;
                    ttl_end.is_some() && !is_later
                }
                _ if !version.is_live(expired_by) && version.marker().is_none() => true,
                (None, _) => false,
                (Some(field), _) => {
                    targets.get_mut(&field.name).is_some_and(|target| target.replaces(version, &later, &mut removed))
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
        if cluster_version >= ClusterVersion::FOURTH {
            versions.extend(resets::reset_all(removed, written_at, written_at)?);
        }
        if let Some(until) = ttl_end {
            let marker = Marker::KeyTtl(KeyTtl { since: self.alive_since(expired_at).min(written_at), until });
            versions.push(Version::draft(Field { name: "".into(), is_counter: false }, None, Some(marker), written_at));
        }

        let mut dot = first;
        for (name, mut target) in targets.into_iter().filter(|(_, target)| *target.change != FieldChange::Remove) {
            let is_counter = !matches!(target.change, FieldChange::Set(_));
            let extras = VersionExtras {
                field: Some(Field { name: name.clone(), is_counter }),
                expires_at: if is_counter { None } else { field_expiry },
                ..VersionExtras::default()
            };
            let value = Some(target.new_value(dot, cluster_version)?);
            versions.push(Version {
                dot,
                value,
                written_at: target.written_at,
                logical_time: 0,
                extras: extras.boxed(),
            });
            dot.counter += 1;
        }
        let may_grow = dot != first;
        let forgotten = resets::forgettable(versions.iter(), gc_before);
        if !forgotten.is_empty() {
            versions.retain(|version| !version.belongs_to(&forgotten));
        }
        for draft in versions.iter_mut().filter(|version| version.dot == Dot::NONE) {
            draft.dot = dot;
            dot.counter += 1;
        }

        let replicas_read = write.replicas_read;
        let mut after = replaced.create(dot, write)?.versions;
        let logical_time = after.logical_time();
        for new in versions.iter_mut().filter(|version| version.logical_time == 0) {
            new.logical_time = logical_time;
        }
        versions.retain(|version| !is_replaced(&after.history, version));
        versions.append(&mut after.versions);
        versions.sort_by_key(|version| version.dot);
        after.versions = versions;
        if may_grow {
            self.check_field_limits(&after, patch.is_restore)?;
        }
        Ok(AppliedPatch { receipt: dot, replicas_read, versions: after })
    }

    /// Returns the versions without the fields that were written before `expired_at`. Their counters are reset as of
    /// that time, by markers with the timestamp `written_at`.
    fn without_expired_fields(
        &self,
        expired_at: WallTime,
        written_at: WallTime,
    ) -> Result<Cow<'_, [Version]>, VersionLimit> {
        if expired_at == WallTime(0) {
            return Ok(Cow::Borrowed(&self.versions));
        }
        let is_kept = |version: &&Version| {
            version.key_ttl().is_some() || (version.entries().is_none() && !version.is_field_before(expired_at))
        };
        let mut unexpired = Vec::from_iter(self.versions.iter().filter(is_kept).cloned());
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

    /// Returns the earliest time at which the key had a field or a lifetime that has not expired at `expired_at`.
    fn alive_since(&self, expired_at: WallTime) -> WallTime {
        let alive =
            self.versions.iter().filter(|version| version.field().is_some() && version.written_at >= expired_at);
        let starts = alive.filter_map(|version| match version.key_ttl() {
            Some(lifetime) => Some(lifetime.since),
            None => version.value.as_ref().map(|_| version.written_at),
        });
        starts.min().unwrap_or(KeyTtl::NEVER)
    }

    /// Merges can push a key over the limits on fields. It then still accepts the patches that do not make it larger.
    fn check_field_limits(&self, after: &VersionSet, is_restore: bool) -> Result<(), VersionLimit> {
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

    /// Returns what a get sees at `now`: the [visible](VersionSet::visible) values, and then the count of each counter.
    pub fn siblings(&self, now: WallTime) -> Vec<Sibling> {
        let expiries = Expiries::of(&self.versions);
        let sibling = |version: &Version, value| Sibling {
            dot: version.dot,
            field: version.field().cloned(),
            value,
            written_at: version.written_at,
            expires_at: expiries.of_version(version),
        };
        let mut siblings = Vec::with_capacity(self.versions.len());
        let expired_at = expiries.passed_by(now);
        let mut counters = Vec::new();
        for (i, version) in self.versions.iter().enumerate() {
            if version.is_counter() {
                counters.push(version);
            } else if let Some(value) = self.visible_value(i, now, expired_at) {
                siblings.push(sibling(version, value.clone()));
            }
        }
        if counters.is_empty() {
            return siblings;
        }
        for versions in resets::counters(counters).chunk_by(resets::is_same_field) {
            let (expired, live) = resets::split_at_expiry(versions, expired_at);
            if !resets::is_visible(live) {
                continue;
            }
            // The expiry is a reset, which the next patch will store.
            let mut counter = resets::merge(expired);
            if resets::is_visible(expired) {
                counter.set_count(expired_at, 0);
            }
            for entries in live.iter().filter_map(|version| version.entries()) {
                counter.merge(entries);
            }
            siblings.extend(live.last().map(|latest| sibling(latest, counter.to_decimal())));
        }
        siblings
    }
}

impl Version {
    fn is_counter(&self) -> bool {
        self.field().is_some_and(|field| field.is_counter)
    }

    /// Returns the value as clients get it, which for a counter is the count of this version in decimal.
    pub fn client_value(&self) -> Option<Value> {
        let value = self.value.as_ref()?;
        Some(if self.is_counter() { Counter::of([value]).to_decimal() } else { value.clone() })
    }
}

impl Target<'_> {
    /// Takes note of a version with the name of the field, and returns whether the change replaces it. A version that
    /// it removes goes to `removed`.
    fn replaces<'a>(&mut self, version: &'a Version, later: &Range<WallTime>, removed: &mut Vec<&'a Version>) -> bool {
        match (self.change, version.entries()) {
            (FieldChange::Set(_), None) | (FieldChange::Remove, _) if version.is_later(later) => {
                self.kept += 1;
                false
            }
            (FieldChange::Set(_), None) => true,
            (FieldChange::Remove, _) => {
                removed.push(version);
                true
            }
            (FieldChange::Add(_) | FieldChange::SetCount(_), Some(entries)) => {
                self.counter.merge(entries);
                // Keep the newest timestamp that is not in the future, so that a late add makes no count expire early.
                if version.written_at < later.end.max(later.start) {
                    self.written_at = self.written_at.max(version.written_at);
                }
                true
            }
            _ => false,
        }
    }

    fn new_value(&mut self, dot: Dot, cluster_version: ClusterVersion) -> Result<Value, VersionLimit> {
        match self.change {
            FieldChange::Set(_) if self.kept >= MAX_SIBLINGS => {
                return Err(VersionLimit::Siblings { siblings: self.kept + 1, max: MAX_SIBLINGS });
            }
            FieldChange::Set(value) => return Ok(value.clone()),
            FieldChange::Add(amount) => {
                let start = if cluster_version >= ClusterVersion::FOURTH { dot.counter } else { 0 };
                self.counter.add(dot, start, *amount);
            }
            FieldChange::SetCount(count) => self.counter.set_count(self.written_at, *count),
            FieldChange::Remove => unreachable!("a remove creates no value"),
        }
        self.counter.encode()
    }
}
