//! When the fields of a key expire (docs/internals/replication.md, "Fields").
//!
//! A patch with a TTL sets a reserved field to a [`KeyTtl`]. Concurrent patches leave siblings, of which the one that
//! ends last counts. However, a coordinator that has none of the key's data cannot know that the key has expired. A
//! lifetime therefore extends only those that had not ended when it began.

use sloop_wire::types::WallTime;
use smallvec::SmallVec;

use super::{Marker, Version};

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
}

/// The times at which a key's lifetimes end without being renewed, in order. At each of them, all fields expire that
/// were written before it. There is rarely more than one.
#[derive(Debug, Default)]
pub(super) struct Expiries(SmallVec<[WallTime; 2]>);

impl Expiries {
    #[inline]
    pub(super) fn of(versions: &[Version]) -> Expiries {
        if versions.iter().any(|version| version.key_ttl().is_some()) {
            Expiries::merge(versions)
        } else {
            Expiries::default()
        }
    }

    fn merge(versions: &[Version]) -> Expiries {
        let mut lifetimes: SmallVec<[KeyTtl; 2]> = versions.iter().filter_map(Version::key_ttl).collect();
        lifetimes.sort_unstable();
        let mut ends = SmallVec::<[WallTime; 2]>::new();
        for KeyTtl { since, until } in lifetimes {
            match ends.last_mut() {
                Some(end) if since < *end => *end = until.max(*end),
                _ => ends.push(until),
            }
        }
        Expiries(ends)
    }

    /// Returns the last expiry, unless the TTL has been cleared since.
    pub(super) fn last(&self) -> Option<WallTime> {
        self.0.last().copied().filter(|time| *time != KeyTtl::NEVER)
    }

    /// Returns the last time at which anything expires with the key, or time 0.
    pub(super) fn last_finite(&self) -> WallTime {
        self.passed_by(KeyTtl::NEVER.offset_by(-1))
    }

    /// Returns the last expiry that has passed by `now`, or time 0.
    #[inline]
    pub(super) fn passed_by(&self, now: WallTime) -> WallTime {
        self.0.iter().copied().rfind(|time| *time <= now).unwrap_or_default()
    }

    /// Returns when a version expires, by its own TTL or with its key. The value of a put has only its own.
    #[inline]
    pub(super) fn of_version(&self, version: &Version) -> Option<WallTime> {
        match self.0.iter().copied().find(|time| version.is_field_before(*time)) {
            None | Some(KeyTtl::NEVER) => version.expires_at(),
            Some(time) => Some(version.expires_at().map_or(time, |own| own.min(time))),
        }
    }
}

impl Version {
    /// Returns the lifetime that the version gives its key, if it belongs to the reserved field.
    #[inline]
    pub fn key_ttl(&self) -> Option<KeyTtl> {
        if let Marker::KeyTtl(lifetime) = self.marker()? { Some(*lifetime) } else { None }
    }

    /// Returns whether the version belongs to a field, and was written before `time`.
    #[inline]
    pub(super) fn is_field_before(&self, time: WallTime) -> bool {
        self.written_at < time && self.field().is_some()
    }
}
