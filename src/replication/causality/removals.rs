//! What a key remembers of its removes, for the sake of the writes that were concurrent with them.
//!
//! A write that replaces a [`Sum`](super::Sum) leaves its floor, and a put or delete that replaces the key's TTL leaves
//! that. Both are in one version, which every write that changes them replaces with a merged copy. A context has the
//! [`Removals`] that a write with it must leave, because its coordinator may have other versions than were read.

use std::borrow::Cow;

use sloop_wire::message::{ContextError, ServerError};
use sloop_wire::types::{ActorId, Dot, WallTime};
use smallvec::SmallVec;

use super::digest::Digest;
use super::key_ttl::{self, Expiries, RemovedTtl};
use super::nominal_sizes::{FLOOR_BYTES, REMOVED_TTL_BYTES};
use super::sums::SumId;
use super::{Context, CounterFloor, CreatedVersion, DotRange, Kind, Supersedes, Version, VersionSet, Write};

/// The floors of removed sums, and the TTLs of deleted fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Removals {
    /// Sorted, with only the highest floor of each sum.
    pub(super) floors: Vec<CounterFloor>,
    /// Sorted, without duplicates.
    pub(super) ttls: Vec<RemovedTtl>,
}

static NO_REMOVALS: Removals = Removals { floors: Vec::new(), ttls: Vec::new() };

/// What a coordinator knows, apart from the key's versions.
#[derive(Clone, Copy, Debug)]
pub struct WriteEnvironment<'a> {
    /// What has expired by this time is removed.
    pub expired_by: WallTime,
    /// What was deleted by this time has outlived the grace period of tombstones.
    pub gc_before: WallTime,
    /// The sums that a sweep (`gc/floors.rs`) has proven to be closed, sorted.
    pub closed_sums: &'a [(ActorId, u64)],
}

/// The result of a put or delete of a key with fields.
#[derive(Clone, Debug)]
pub struct Replaced {
    /// The versions of the key.
    pub created: CreatedVersion,
    /// The dot of the write's own version.
    pub dot: Dot,
    /// The last dot that the write has used.
    pub last: Dot,
    /// The writer's context after the write.
    pub context: Context,
}

impl WriteEnvironment<'_> {
    /// Creates an environment with an exact clock, in which nothing is forgotten for its age.
    #[cfg(any(test, feature = "test-util"))]
    pub fn for_test(now: WallTime) -> WriteEnvironment<'static> {
        WriteEnvironment { expired_by: now, gc_before: WallTime(0), closed_sums: &[] }
    }
}

impl Removals {
    /// Merges floors and TTLs, which may be in any order.
    pub fn new(mut floors: Vec<CounterFloor>, mut ttls: Vec<RemovedTtl>) -> Removals {
        floors.sort_unstable();
        floors.dedup_by(|higher, kept| {
            let is_same_sum = higher.id() == kept.id();
            if is_same_sum {
                *kept = *higher;
            }
            is_same_sum
        });
        ttls.sort_unstable();
        ttls.dedup();
        Removals { floors, ttls }
    }

    /// Returns the removals that these versions have stored.
    #[inline]
    pub fn stored_in(versions: &[Version]) -> Cow<'_, Removals> {
        let mut stored = versions.iter().filter_map(Version::removals);
        let first = stored.next().unwrap_or(&NO_REMOVALS);
        if stored.clone().next().is_none() {
            return Cow::Borrowed(first);
        }
        let ttls = Vec::from_iter(stored.clone().flat_map(|other| &other.ttls).copied());
        Cow::Owned(first.with(stored.flat_map(|other| &other.floors).copied(), &ttls))
    }

    /// Returns the stored removals, and those of the lifetimes that have ended with the key's expiry at `expired_at`.
    #[inline]
    pub(super) fn after_expiry(versions: &[Version], expired_at: WallTime) -> Cow<'_, Removals> {
        let stored = Removals::stored_in(versions);
        if expired_at == WallTime(0) {
            return stored;
        }
        // A sum without a version was removed since, and its floor may have been forgotten for good.
        let open = sum_ids(versions);
        let floors = versions.iter().flat_map(|version| version.expired_floors(expired_at));
        Cow::Owned(stored.with(floors.filter(|floor| open.binary_search(&floor.id()).is_ok()).copied(), &[]))
    }

    /// Returns the removals that are left when all of `versions` are replaced.
    pub(super) fn replacing(versions: &VersionSet) -> Removals {
        let all = versions.as_slice();
        Removals::stored_in(all)
            .with(all.iter().filter_map(Version::floor), &key_ttl::removed(all, versions.logical_time()))
    }

    /// Returns a merged copy.
    pub(super) fn with(&self, floors: impl IntoIterator<Item = CounterFloor>, ttls: &[RemovedTtl]) -> Removals {
        Removals::new(self.floors.iter().copied().chain(floors).collect(), [&self.ttls, ttls].concat())
    }

    /// Returns the highest floor of each sum, sorted.
    pub fn floors(&self) -> &[CounterFloor] {
        &self.floors
    }

    /// Returns the TTLs that puts and deletes have replaced.
    pub fn ttls(&self) -> &[RemovedTtl] {
        &self.ttls
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.floors.is_empty() && self.ttls.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.floors.len() * FLOOR_BYTES + self.ttls.len() * REMOVED_TTL_BYTES
    }

    #[inline]
    pub(crate) fn floor_of(&self, sum: SumId) -> Option<&CounterFloor> {
        Some(&self.floors[self.floors.binary_search_by_key(&sum, CounterFloor::id).ok()?])
    }

    /// Forgets what no concurrent write can need any more, given the key's `versions` after a write by `actor`.
    pub(super) fn tidy(&mut self, versions: &[Version], actor: ActorId, environment: &WriteEnvironment) {
        if !self.floors.is_empty() {
            let open = sum_ids(versions);
            self.floors.retain(|floor| {
                let is_closed = floor.actor == actor || environment.closed_sums.binary_search(&floor.id()).is_ok();
                !is_closed || open.binary_search(&floor.id()).is_ok()
            });
        }
        key_ttl::retain_needed(&mut self.ttls, versions, environment);
    }

    /// Makes `versions` store exactly these removals. Returns a [draft](Version::draft) if that needs a new version.
    pub(super) fn replace_in(self, versions: &mut SmallVec<Version, 1>, written_at: WallTime) -> Option<Version> {
        let stored = versions.iter().filter_map(Version::removals);
        if stored.eq(Some(&self).filter(|removals| !removals.is_empty())) {
            return None;
        }
        versions.retain(|version| version.removals().is_none());
        if self.is_empty() {
            return None;
        }
        // Whoever sees the version then writes in a generation to which its TTLs do not apply.
        let logical_time = self.ttls.iter().map(|ttl| ttl.before).max().unwrap_or(0);
        Some(Version { logical_time, ..Version::draft(Kind::Removals(Box::new(self)), None, written_at) })
    }
}

/// Returns the ids of the sums among `versions`, sorted.
fn sum_ids(versions: &[Version]) -> SmallVec<SumId, 8> {
    let mut ids = SmallVec::from_iter(versions.iter().filter_map(|version| Some(version.floor()?.id())));
    ids.sort_unstable();
    ids
}

impl Version {
    /// Returns the removals, if this is the version that stores them.
    #[inline]
    pub fn removals(&self) -> Option<&Removals> {
        if let Kind::Removals(removals) = self.kind() { Some(removals) } else { None }
    }
}

impl VersionSet {
    /// Returns the removals that apply to a get at `now`.
    pub fn removals_at(&self, now: WallTime) -> Cow<'_, Removals> {
        Removals::after_expiry(&self.versions, Expiries::of(&self.versions).passed_by(now))
    }

    /// Returns whether a put or delete has to be created with [`VersionSet::replace`].
    #[inline]
    pub fn needs_replace(&self, supersedes: &Supersedes) -> bool {
        let is_extended = |context: &Context| {
            !context.awaited.is_empty() || context.removals.as_ref().is_none_or(|seen| !seen.is_empty())
        };
        self.versions.iter().any(Version::is_of_fields)
            || matches!(supersedes, Supersedes::Seen(context) if is_extended(context))
    }

    /// Works like [`VersionSet::create`], but also leaves the [`Removals`] of what the write replaces. The versions get
    /// consecutive dots from `first`.
    ///
    /// # Errors
    /// As [`VersionSet::create`], and [`ContextError::TooManyCounters`].
    pub fn replace(&self, first: Dot, write: Write, environment: &WriteEnvironment) -> Result<Replaced, ServerError> {
        let written_at = write.written_at;
        let (seen, ttls) = self.seen_by(&write, environment)?;
        let (dot, mut created) = self.create_and_reset(first, write, environment)?;
        let delta = created.delta();
        let floors = seen.removals.iter().flat_map(|removals| &removals.floors).copied();
        let mut removals = Removals::stored_in(&self.versions).with(floors, &ttls);
        let Context { history, logical_time, visible, .. } = delta.context_without_removals();
        let context = Context { history, logical_time, visible, ..seen };
        if removals.is_empty() {
            return Ok(Replaced { created, dot, last: dot, context });
        }
        // A replica may only lose a sum together with its floor, and a floor together with all versions of its sum.
        created.delta = None;
        let VersionSet { history, versions, .. } = &mut created.versions;
        removals.tidy(versions, dot.actor, environment);
        let mut last = dot;
        if let Some(draft) = removals.replace_in(versions, written_at) {
            last.counter += 1;
            history.insert(DotRange::single(last));
            let logical_time = draft.logical_time.max(context.logical_time);
            let index = versions.partition_point(|version| version.dot < last);
            versions.insert(index, Version { dot: last, logical_time, ..draft });
        }
        Ok(Replaced { created, dot, last, context })
    }

    /// Returns what the writer knows of removals, as a context without a history, and the TTLs that its write ends.
    fn seen_by(
        &self,
        write: &Write,
        environment: &WriteEnvironment,
    ) -> Result<(Context, Vec<RemovedTtl>), ContextError> {
        let mut seen = Context { last_write: write.written_at, ..Context::default() };
        let mut known_ttls = None;
        let removals = match &write.supersedes {
            Supersedes::All => Removals::replacing(self),
            Supersedes::Nothing => Removals::default(),
            Supersedes::Seen(context) => {
                (seen.last_write, seen.awaited) = (context.last_write, context.awaited.clone());
                // The writer's TTL may have been replaced since, which a coordinator knows if it has seen as much.
                // After the grace period, the key may even have been collected and started again.
                if self.history.covers_all(&context.history) || seen.last_write <= environment.gc_before {
                    let covered = self.versions.iter().filter(|version| context.history.covers(version.dot));
                    known_ttls = Some(key_ttl::removed(covered, self.logical_time()));
                }
                context.removals.clone().ok_or(ContextError::TooManyCounters)?
            }
        };
        let ttls = known_ttls.unwrap_or_else(|| removals.ttls.clone());
        Ok((Context { removals: Some(removals), ..seen }, ttls))
    }

    /// Returns the sums that have a floor but no version, sorted. Their actors may still extend them.
    pub(crate) fn removed_sums(&self) -> Vec<SumId> {
        let open = sum_ids(&self.versions);
        let removals = Removals::stored_in(&self.versions);
        removals.floors.iter().map(CounterFloor::id).filter(|id| open.binary_search(id).is_err()).collect()
    }

    /// Hashes which dots of an actor the set has seen, and which of its sums remain.
    pub(crate) fn actor_digest(&self, actor: ActorId) -> u64 {
        let mut digest = Digest::new();
        for range in self.history.ranges().iter().filter(|range| range.actor == actor) {
            digest = digest.add([range.after, range.through]);
        }
        for floor in self.versions.iter().filter_map(Version::floor).filter(|floor| floor.actor == actor) {
            digest = digest.add([floor.through]);
        }
        digest.finish()
    }
}
