//! Applies patches to a key's fields (docs/internals/replication.md, "Fields").
//!
//! A field is a version with a name, and a patch is a blind write that replaces only the versions that it names. It
//! also creates a *receipt*: a tombstone with the patch's operation id, which the next patch replaces. The id cannot be
//! on the fields, because a write that replaces one version of an operation replaces them all.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sloop_wire::limits::MAX_REMOVED_SUMS;
use sloop_wire::message::{Patch, PatchTtl, ServerError, VersionLimit};
use sloop_wire::types::{Dot, WallTime};
use smallvec::SmallVec;

use super::field_change::{Fate, PatchContext, Target};
use super::key_ttl::{Expiries, generation_of};
use super::version_set::is_replaced;
use super::{CounterFloor, KeyTtl, Kind, Removals, Version, VersionSet, Write, WriteEnvironment, old_counters};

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
    /// Any other gets a [splice](super::Splice).
    pub versions: VersionSet,
    /// The dot of the receipt.
    pub receipt: Dot,
    /// The last dot that the patch has used.
    pub last: Dot,
    /// [`Write::replicas_read`], or 0 if the patch has kept later versions. `None` for a copy, which is not blind.
    pub replicas_read: Option<u8>,
}

/// A patch that is being applied.
struct Patcher<'a> {
    before: &'a VersionSet,
    patch: &'a Patch,
    cx: PatchContext<'a>,
    environment: WriteEnvironment<'a>,
    /// When the key has last expired, or time 0.
    expired_at: WallTime,
    /// The end of the key's new lifetime, if the patch changes it.
    ttl_end: Option<WallTime>,
    targets: BTreeMap<&'a Arc<str>, Target<'a>>,
    /// The versions after the patch, apart from its receipt. New ones have no logical time yet, and drafts no dot.
    versions: SmallVec<Version, 1>,
    /// The receipts, tombstones and expired values that the new receipt replaces.
    replaced: SmallVec<Version, 1>,
    /// The floors of the sums that the patch removes.
    floors: Vec<CounterFloor>,
    keeps_later: bool,
    next_dot: Dot,
}

impl<'a> PatchWrite<'a> {
    /// Creates a patch that runs promptly.
    #[cfg(any(test, feature = "test-util"))]
    pub fn for_test(patch: &'a Patch, write: Write) -> PatchWrite<'a> {
        let now = write.written_at;
        PatchWrite { patch, write, later: now..now, environment: WriteEnvironment::for_test(now) }
    }
}

impl VersionSet {
    /// Applies a patch. Its versions get consecutive dots from `first`.
    ///
    /// # Errors
    /// [`VersionLimit`] if the patch would grow the key beyond a limit, [`ServerError::EditRejected`] if it would take
    /// a count out of range, and [`ServerError::NotACounter`] if it adds to a field. One that only removes never fails.
    ///
    /// # Panics
    /// If the history already covers the dots.
    pub fn patch(&self, first: Dot, patch: PatchWrite) -> Result<AppliedPatch, ServerError> {
        if let Some(copy) = &patch.patch.copy {
            return self.restore(first, &copy.values, patch);
        }
        let mut patcher = Patcher::new(self, first, &patch);
        patcher.visit_versions();
        patcher.patch_old_counters()?;
        patcher.write_fields()?;
        patcher.write_ttl();
        patcher.write_removals()?;
        patcher.write_receipt(patch.write)
    }
}

impl<'a> Patcher<'a> {
    fn new(before: &'a VersionSet, first: Dot, request: &PatchWrite<'a>) -> Patcher<'a> {
        let &PatchWrite { patch, ref write, ref later, environment } = request;
        let written_at = write.written_at;
        let expiries = Expiries::of(&before.versions);
        let expired_at = expiries.passed_by(environment.expired_by);
        let removals = Removals::after_expiry(&before.versions, expired_at);
        Patcher {
            before,
            patch,
            cx: PatchContext { actor: first.actor, written_at, later: later.clone(), expiries, removals },
            environment,
            expired_at,
            ttl_end: match patch.ttl {
                PatchTtl::Key => write.expires_at,
                PatchTtl::Clear => Some(KeyTtl::NEVER),
            },
            targets: patch.changes.iter().map(|(name, change)| (name, Target::new(change, written_at))).collect(),
            versions: SmallVec::with_capacity(before.versions.len() + patch.changes.len() + 2),
            replaced: SmallVec::new(),
            floors: Vec::new(),
            keeps_later: false,
            next_dot: first,
        }
    }

    /// Decides which of the stored versions remain, apart from the old counters.
    fn visit_versions(&mut self) {
        let before = self.before;
        for version in before.versions.iter().filter(|version| !version.is_old_counter()) {
            let fate = self.visit(version);
            self.keeps_later |= fate == Fate::KeptAsLater;
            match fate {
                Fate::Kept | Fate::KeptAsLater => self.versions.push(version.clone()),
                Fate::Replaced | Fate::Removed if !version.is_of_fields() => self.replaced.push(version.clone()),
                Fate::Replaced => {}
                Fate::Removed => self.floors.extend(version.floor()),
            }
        }
    }

    fn visit(&mut self, version: &Version) -> Fate {
        match version.kind() {
            Kind::KeyTtl(lifetime, floors) if lifetime.until <= self.expired_at => {
                self.visit_ended_ttl(version, *lifetime, floors)
            }
            Kind::KeyTtl(..) if self.ttl_end.is_none() => Fate::Kept,
            Kind::KeyTtl(..) if version.is_later(&self.cx.later) => Fate::KeptAsLater,
            Kind::KeyTtl(..) => Fate::Replaced,
            Kind::Removals(_) => Fate::Kept,
            _ if version.is_tombstone() || self.cx.expiries.has_expired(version, self.environment.expired_by) => {
                Fate::Removed
            }
            _ => match version.name().and_then(|name| self.targets.get_mut(name)) {
                Some(target) => target.visit(version, &self.cx),
                None => Fate::Kept,
            },
        }
    }

    /// A lifetime that has ended still covers the fields that this coordinator has not seen, until a later one does.
    fn visit_ended_ttl(&mut self, version: &Version, lifetime: KeyTtl, floors: &[CounterFloor]) -> Fate {
        if lifetime.until == self.expired_at {
            return Fate::Kept;
        }
        if lifetime.until <= self.environment.gc_before {
            return Fate::Removed;
        }
        // The removals take over its floors, which would otherwise pile up for the grace period. The copy can survive a
        // concurrent delete, so it must end before the lifetime that follows it.
        if floors.is_empty() || lifetime.until > self.start_of_last_ended_ttl() {
            return Fate::Kept;
        }
        self.versions.push(Version { logical_time: version.logical_time, ..lifetime.draft(&[], version.written_at) });
        Fate::Replaced
    }

    fn start_of_last_ended_ttl(&self) -> WallTime {
        let lifetimes = self.before.versions.iter().filter_map(Version::key_ttl);
        lifetimes.filter(|ttl| ttl.until == self.expired_at).map(|ttl| ttl.since).min().unwrap_or_default()
    }

    fn patch_old_counters(&mut self) -> Result<(), VersionLimit> {
        let PatchContext { written_at, later, .. } = &self.cx;
        let stored = &self.before.versions;
        let old = old_counters::patch(stored, self.patch, *written_at, later, self.expired_at, &self.environment)?;
        for (name, count) in old.counts {
            if let Some(target) = self.targets.get_mut(&name) {
                target.old_count = Some(count);
            }
        }
        self.versions.extend(old.versions);
        self.keeps_later |= old.keeps_later;
        Ok(())
    }

    /// Creates the versions of the sets and adds, in the order of their names.
    fn write_fields(&mut self) -> Result<(), ServerError> {
        for (name, target) in &self.targets {
            if let Some(version) = target.new_version(name, self.next_dot)? {
                self.versions.push(version);
                self.next_dot.counter += 1;
            }
        }
        Ok(())
    }

    fn write_ttl(&mut self) {
        if let Some(until) = self.ttl_end {
            let since = self.alive_since().min(self.cx.written_at);
            let draft = KeyTtl { since, until }.draft(&self.versions, self.cx.written_at);
            self.versions.push(draft);
        }
    }

    /// Returns the earliest time at which the key had a field or a lifetime that has not expired.
    fn alive_since(&self) -> WallTime {
        let alive = self.before.versions.iter().filter(|version| {
            version.is_of_fields()
                && version.written_at >= self.expired_at
                && self.cx.expiries.by_removed_ttl(version).is_none_or(|end| self.environment.expired_by < end)
        });
        let starts = alive.filter_map(|version| match version.key_ttl() {
            Some(lifetime) => Some(lifetime.since),
            None => version.value.as_ref().map(|_| version.written_at),
        });
        starts.min().unwrap_or(KeyTtl::NEVER)
    }

    /// Stores the floors of the removed sums, and forgets the removals that no write can need any more.
    fn write_removals(&mut self) -> Result<(), VersionLimit> {
        if self.cx.removals.is_empty() && self.floors.is_empty() {
            return Ok(());
        }
        let mut removals = self.cx.removals.with(self.floors.iter().copied(), &[]);
        removals.tidy(&self.versions, self.cx.actor, &self.environment);
        let floors = removals.floors().len();
        if floors > MAX_REMOVED_SUMS && !self.patch.is_restore && self.targets.values().any(Target::starts_counter) {
            return Err(VersionLimit::RemovedCounters { floors, max: MAX_REMOVED_SUMS });
        }
        let draft = removals.replace_in(&mut self.versions, self.cx.written_at);
        self.versions.extend(draft);
        Ok(())
    }

    /// Gives the drafts their dots, creates the receipt with the last one, and checks the limits of the result.
    fn write_receipt(self, write: Write) -> Result<AppliedPatch, ServerError> {
        let Patcher { before, patch, targets, mut versions, replaced, keeps_later, next_dot: mut dot, .. } = self;
        for draft in versions.iter_mut().filter(|version| version.dot == Dot::NONE) {
            draft.dot = dot;
            dot.counter += 1;
        }
        // If clocks are wrong, what the patch keeps may be earlier after all.
        let replicas_read = if keeps_later { 0 } else { write.replicas_read };
        let replaced = VersionSet { history: before.history.clone(), versions: replaced.into(), omitted_bytes: 0 };
        let mut after = replaced.create(dot, Write { replicas_read, expires_at: None, ..write })?.versions;
        let logical_time = after.logical_time().max(generation_of(before.logical_time()));
        for new in versions.iter_mut().filter(|version| version.logical_time == 0) {
            new.logical_time = logical_time;
        }
        versions.retain(|version| !is_replaced(&after.history, version));
        versions.append(&mut after.versions);
        versions.sort_by_key(|version| version.dot);
        after.versions = versions.into();
        if targets.values().any(Target::may_grow) {
            before.check_field_limits(&after, patch.is_restore)?;
        }
        Ok(AppliedPatch { receipt: dot, last: dot, replicas_read: Some(replicas_read), versions: after })
    }
}
