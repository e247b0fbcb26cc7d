//! When the fields of a key expire (docs/internals/replication.md, "Fields").
//!
//! A patch with a TTL creates a version with a [`KeyTtl`]. Concurrent patches leave siblings, of which the one that
//! ends last counts. However, a coordinator that has none of the key's data cannot know that the key has expired. A
//! lifetime therefore extends only those that had not ended when it began.
//!
//! The end of a lifetime is a remove, but no write marks it, and an actor that has missed the TTL goes on extending its
//! [sums](super::sums). The patch therefore stores the floors of the sums that it has seen, which apply from then on.
//!
//! A put or delete ends the TTL for the fields that are written after it, but not for those that it has missed. It
//! starts a new *generation* of logical time, which tells the two apart without a clock.

use sloop_wire::types::WallTime;
use smallvec::SmallVec;

use super::{CounterFloor, Kind, Removals, Version, WriteEnvironment};

/// The time for which a patch keeps the fields of its key, in cluster time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyTtl {
    /// Since when the key has been alive without interruption, as far as the patch has seen.
    pub since: WallTime,
    /// When the key expires, or [`KeyTtl::NEVER`].
    pub until: WallTime,
}

impl KeyTtl {
    /// The end of the lifetime that clears a TTL.
    pub const NEVER: WallTime = WallTime(u64::MAX);

    /// Returns a [draft](Version::draft) that gives this lifetime to a key with `versions`.
    pub(super) fn draft(self, versions: &[Version], written_at: WallTime) -> Version {
        let expiring = versions.iter().filter(|version| self.until != KeyTtl::NEVER && version.written_at < self.until);
        let floors = Removals::new(expiring.filter_map(Version::floor).collect(), Vec::new()).floors;
        Version::draft(Kind::KeyTtl(self, floors.into()), None, written_at)
    }
}

/// A lifetime that a put or delete has replaced. It still applies to the fields that were concurrent with that write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemovedTtl {
    /// The lifetime applies to the fields with a lower logical time. This is the start of the next generation.
    pub before: u64,
    /// The lifetime.
    pub lifetime: KeyTtl,
}

/// The span of logical time that makes up a generation. The writes of a key take a step or two each, so they leave
/// their generation only by having seen a [`RemovedTtl`].
const GENERATION: u64 = 1 << 32;

type Lifetimes = SmallVec<KeyTtl, 2>;

/// When the fields of a key expire.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// The key's lifetimes, joined where one renews another. At the end of each, all fields expire that were written
    /// before it. There is rarely more than one.
    lifetimes: Lifetimes,
    /// The removed TTLs that none of those has taken over from.
    removed: Vec<RemovedTtl>,
}

impl Expiries {
    #[inline]
    pub(super) fn of(versions: &[Version]) -> Expiries {
        if versions.iter().any(|version| matches!(version.kind(), Kind::KeyTtl(..) | Kind::Removals(_))) {
            Expiries::merge(versions)
        } else {
            Expiries::default()
        }
    }

    fn merge(versions: &[Version]) -> Expiries {
        let lifetimes = joined(versions.iter().filter_map(Version::key_ttl));
        let removed = versions.iter().filter_map(Version::removals).flat_map(Removals::ttls);
        let removed = removed.filter(|ttl| !ttl.is_renewed_by(&lifetimes)).copied().collect();
        Expiries { lifetimes, removed }
    }

    /// Returns the last expiry, unless the TTL has been cleared since.
    pub(super) fn last(&self) -> Option<WallTime> {
        self.lifetimes.last().map(|lifetime| lifetime.until).filter(|time| *time != KeyTtl::NEVER)
    }

    /// Returns the last time at which anything expires with the key, or time 0.
    pub(super) fn last_finite(&self) -> WallTime {
        self.passed_by(KeyTtl::NEVER.offset_by(-1))
    }

    /// Returns the last expiry that has passed by `now`, or time 0.
    #[inline]
    pub(super) fn passed_by(&self, now: WallTime) -> WallTime {
        self.lifetimes.iter().map(|lifetime| lifetime.until).rfind(|time| *time <= now).unwrap_or_default()
    }

    /// Returns when a version expires, by its own TTL or with its key. The value of a put has only its own.
    #[inline]
    pub(super) fn of_version(&self, version: &Version) -> Option<WallTime> {
        if self.lifetimes.is_empty() && self.removed.is_empty() {
            return version.expires_at();
        }
        let ends = [version.expires_at(), end_for(&self.lifetimes, version), self.by_removed_ttl(version)];
        ends.into_iter().flatten().min()
    }

    /// Returns whether a version has expired by `now`.
    #[inline]
    pub(super) fn has_expired(&self, version: &Version, now: WallTime) -> bool {
        self.of_version(version).is_some_and(|time| time <= now)
    }

    /// Returns when a field expires that has survived the put or delete of its key.
    #[inline]
    pub(super) fn by_removed_ttl(&self, version: &Version) -> Option<WallTime> {
        if self.removed.is_empty() || version.is_old_counter() {
            return None;
        }
        let ttls = self.removed.iter().filter(|ttl| version.logical_time < ttl.before);
        end_for(&joined(ttls.map(|ttl| ttl.lifetime)), version)
    }
}

impl RemovedTtl {
    fn is_renewed_by(&self, lifetimes: &[KeyTtl]) -> bool {
        lifetimes.iter().any(|other| other.since < self.lifetime.until && self.lifetime.since < other.until)
    }
}

/// Sorts lifetimes, and joins each with those that began before its end.
fn joined(lifetimes: impl Iterator<Item = KeyTtl>) -> Lifetimes {
    let mut lifetimes = Lifetimes::from_iter(lifetimes);
    lifetimes.sort_unstable();
    lifetimes.dedup_by(|next, earlier| {
        let is_renewal = next.since < earlier.until;
        if is_renewal {
            earlier.until = next.until.max(earlier.until);
        }
        is_renewal
    });
    lifetimes
}

/// Returns the end of the lifetime in which a field was written, if that has one.
fn end_for(lifetimes: &[KeyTtl], version: &Version) -> Option<WallTime> {
    let end = lifetimes.iter().map(|lifetime| lifetime.until).find(|time| version.is_field_before(*time));
    end.filter(|time| *time != KeyTtl::NEVER)
}

/// Returns the start of the generation that has this logical time.
pub(super) fn generation_of(logical_time: u64) -> u64 {
    logical_time - logical_time % GENERATION
}

/// Returns what is left of the TTLs among `versions` after a writer that has seen `logical_time` has replaced them.
pub(super) fn removed<'a>(versions: impl IntoIterator<Item = &'a Version>, logical_time: u64) -> Vec<RemovedTtl> {
    let before = generation_of(logical_time).saturating_add(GENERATION);
    let lifetimes = joined(versions.into_iter().filter_map(Version::key_ttl));
    lifetimes.into_iter().map(|lifetime| RemovedTtl { before, lifetime }).collect()
}

/// Drops the removed TTLs that have been renewed, or whose fields a later one expires.
pub(super) fn retain_needed(ttls: &mut Vec<RemovedTtl>, versions: &[Version], environment: &WriteEnvironment) {
    if ttls.is_empty() {
        return;
    }
    let lifetimes = joined(versions.iter().filter_map(Version::key_ttl));
    let last_ended = ttls.iter().copied().rfind(|ttl| ttl.lifetime.until <= environment.expired_by);
    ttls.retain(|ttl| {
        let is_covered = |last: RemovedTtl| ttl.before <= last.before && ttl.lifetime.until < last.lifetime.until;
        !ttl.is_renewed_by(&lifetimes) && !last_ended.is_some_and(is_covered)
    });
}

impl Version {
    /// Returns the lifetime that the version gives its key, if it is a TTL.
    #[inline]
    pub fn key_ttl(&self) -> Option<KeyTtl> {
        if let Kind::KeyTtl(lifetime, _) = self.kind() { Some(*lifetime) } else { None }
    }

    /// Returns the floors that the version's lifetime has left, if the key has expired at `expired_at`.
    pub(super) fn expired_floors(&self, expired_at: WallTime) -> &[CounterFloor] {
        match self.kind() {
            Kind::KeyTtl(lifetime, floors) if lifetime.until <= expired_at => floors,
            _ => &[],
        }
    }

    /// Returns whether the version belongs to a field, and was written before `time`.
    #[inline]
    pub(super) fn is_field_before(&self, time: WallTime) -> bool {
        self.written_at < time && self.is_of_fields()
    }
}
