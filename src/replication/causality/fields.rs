//! Applies patches to a key's fields, and reads them (docs/internals/replication.md, "Fields").
//!
//! A field is a version with a name, and a patch is a blind write that replaces only the versions that it names. It
//! also creates a *receipt*: a tombstone with the patch's operation id, which the next patch replaces. The id cannot be
//! on the fields, because a write that replaces one version of an operation replaces them all.

use std::collections::BTreeMap;
use std::ops::Range;

use sloop_wire::limits::{MAX_FIELDS, MAX_FIELDS_BYTES, MAX_RESTORED_BYTES, MAX_SIBLINGS, MAX_VERSION_SET_BYTES};
use sloop_wire::message::{Field, FieldChange, Patch, Sibling, VersionLimit};
use sloop_wire::types::{Dot, Value, WallTime};
use smallvec::SmallVec;

use super::counter::Counter;
use super::version_set::is_replaced;
use super::{Version, VersionExtras, VersionSet, Write};

/// A patch, and what its coordinator knows about the time.
#[derive(Clone, Debug)]
pub struct PatchWrite<'a> {
    /// A valid patch.
    pub patch: &'a Patch,
    /// A blind write without a value. The receipt gets its operation, and the fields that are set get its expiry.
    pub write: Write,
    /// The timestamps of the versions that are later than the patch, which a set or remove keeps.
    pub later: Range<WallTime>,
    /// The fields that have expired by this time are dropped.
    pub expired_by: WallTime,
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

impl VersionSet {
    /// Applies a patch. Its versions get consecutive dots from `first`.
    ///
    /// # Errors
    /// [`VersionLimit`] if the patch would grow the key beyond a limit. One that only removes never fails.
    ///
    /// # Panics
    /// If the history already covers the dots.
    pub fn patch(&self, first: Dot, patch: PatchWrite) -> Result<AppliedPatch, VersionLimit> {
        let PatchWrite { patch, mut write, later, expired_by } = patch;
        let expires_at = write.expires_at.take();
        let target = |change| Target { change, counter: Counter::default(), written_at: write.written_at, kept: 0 };
        let mut targets = BTreeMap::from_iter(patch.changes.iter().map(|(name, change)| (name, target(change))));
        let mut versions = SmallVec::with_capacity(self.versions.len() + targets.len() + 1);
        let mut replaced = VersionSet { history: self.history.clone(), ..VersionSet::default() };
        for version in &self.versions {
            let is_replaced = match version.field() {
                None => version.is_tombstone(),
                Some(_) if !version.is_live(expired_by) => true,
                Some(field) => targets.get_mut(&field.name).is_some_and(|target| target.replaces(version, &later)),
            };
            if is_replaced { &mut replaced.versions } else { &mut versions }.push(version.clone());
        }
        if targets.values().any(|target| target.kept > 0) {
            // If clocks are wrong, what the patch keeps may be earlier after all.
            write.replicas_read = 0;
        }
        targets.retain(|_, target| *target.change != FieldChange::Remove);
        let receipt = Dot { counter: first.counter + targets.len() as u64, ..first };
        let replicas_read = write.replicas_read;
        let mut after = replaced.create(receipt, write)?.versions;
        let logical_time = after.logical_time();
        for ((name, mut target), counter) in targets.into_iter().zip(first.counter..) {
            let dot = Dot { counter, ..first };
            let is_counter = !matches!(target.change, FieldChange::Set(_));
            let extras = VersionExtras {
                field: Some(Field { name: name.clone(), is_counter }),
                expires_at: expires_at.filter(|_| !is_counter),
                ..VersionExtras::default()
            };
            let value = Some(target.new_value(dot)?);
            versions.push(Version { dot, value, written_at: target.written_at, logical_time, extras: extras.boxed() });
        }
        versions.retain(|version| !is_replaced(&after.history, version));
        versions.append(&mut after.versions);
        versions.sort_by_key(|version| version.dot);
        after.versions = versions;
        if receipt != first {
            self.check_field_limits(&after, patch.is_restore)?;
        }
        Ok(AppliedPatch { receipt, replicas_read, versions: after })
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
        let sibling = |version: &Version, value| Sibling {
            dot: version.dot,
            field: version.field().cloned(),
            value,
            written_at: version.written_at,
            expires_at: version.expires_at(),
        };
        let mut siblings = Vec::with_capacity(self.versions.len());
        let mut counters = Vec::new();
        for (version, value) in self.visible(now) {
            if version.is_counter() {
                counters.push((version, value));
            } else {
                siblings.push(sibling(version, value.clone()));
            }
        }
        counters.sort_by_key(|(version, _)| (version.field(), version.written_at));
        for versions in counters.chunk_by(|(left, _), (right, _)| left.field() == right.field()) {
            let mut counter = Counter::default();
            for (_, value) in versions {
                counter.merge(value);
            }
            siblings.extend(versions.last().map(|(latest, _)| sibling(latest, counter.to_decimal())));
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
        if !self.is_counter() {
            return Some(value.clone());
        }
        let mut counter = Counter::default();
        counter.merge(value);
        Some(counter.to_decimal())
    }
}

impl Target<'_> {
    /// Takes note of a live version with the name of the field, and returns whether the change replaces it.
    fn replaces(&mut self, version: &Version, later: &Range<WallTime>) -> bool {
        match (self.change, version.is_counter(), &version.value) {
            (FieldChange::Set(_), false, _) | (FieldChange::Remove, ..) => {
                let is_later = later.contains(&version.written_at);
                self.kept += usize::from(is_later);
                !is_later
            }
            (FieldChange::Add(_) | FieldChange::SetCount(_), true, Some(value)) => {
                self.counter.merge(value);
                // Keep the newest timestamp that is not in the future, or a delayed remove could delete newer adds.
                if version.written_at < later.end.max(later.start) {
                    self.written_at = self.written_at.max(version.written_at);
                }
                true
            }
            _ => false,
        }
    }

    fn new_value(&mut self, dot: Dot) -> Result<Value, VersionLimit> {
        match self.change {
            FieldChange::Set(_) if self.kept >= MAX_SIBLINGS => {
                return Err(VersionLimit::Siblings { siblings: self.kept + 1, max: MAX_SIBLINGS });
            }
            FieldChange::Set(value) => return Ok(value.clone()),
            FieldChange::Add(amount) => self.counter.add(dot, *amount),
            FieldChange::SetCount(count) => self.counter.set_count(self.written_at, *count),
            FieldChange::Remove => unreachable!("a remove creates no version"),
        }
        self.counter.encode().map_err(|error| VersionLimit::Bytes { bytes: error.bytes, max: error.max })
    }
}
