//! The garbage collection queues: an index, kept by the store, of the keys that are deleted or will expire.
//!
//! Each partition has three queues, ordered by deletion time. A key has exactly one entry if it is deleted or all of
//! its values expire, and none otherwise. The entry is a function of the key's versions, so writes maintain the queues
//! and garbage collection only reads them. The queues do not depend on the grace period, which may change across
//! restarts.

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, WallTime};

use crate::causality::VersionSet;

/// One of the queues of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GcQueue {
    /// Keys whose values all expire, or have expired.
    Expiring,
    /// Keys that have only tombstones.
    Tombstones,
    /// Like `Expiring`, but a patch has given the key a TTL. A late renewal makes its fields live again, so only a
    /// round may drop them.
    ExpiringFields,
}

impl GcQueue {
    /// All queues, in discriminant order.
    pub const ALL: [GcQueue; 3] = [GcQueue::Expiring, GcQueue::Tombstones, GcQueue::ExpiringFields];
}

/// The queue and deletion time of a key's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// The queue that has the key's entry.
    pub queue: GcQueue,
    /// When the key's last value expires, or when its newest tombstone was written, in cluster time.
    pub time: WallTime,
}

impl Deletion {
    /// Returns the entry for a key with these versions, or `None` if one of its values never expires.
    pub fn of(versions: &VersionSet) -> Option<Deletion> {
        let expires_at = versions.expires_at()?;
        if expires_at != WallTime(0) && !versions.has_expiring_fields() {
            return Some(Deletion { queue: GcQueue::Expiring, time: expires_at });
        }
        let queue = if expires_at == WallTime(0) { GcQueue::Tombstones } else { GcQueue::ExpiringFields };
        // A version whose expired value was dropped keeps its expiry. That of a field may be later than its key's.
        let times = versions.as_slice().iter().map(|version| match version.expires_at() {
            Some(time) if version.is_tombstone() => time,
            _ => version.written_at,
        });
        Some(Deletion { queue, time: times.fold(expires_at, WallTime::max) })
    }
}

/// A position in a queue. Positions are ordered like the queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// The deletion time.
    pub time: WallTime,
    /// The key.
    pub key: Key,
}

impl QueuePosition {
    /// Returns the lowest position with this time.
    pub fn first_at(time: WallTime) -> QueuePosition {
        QueuePosition { time, key: Key::new([0]).expect("one byte is a valid key") }
    }
}

/// Which entries of a queue to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueRange {
    /// The partition.
    pub partition: Partition,
    /// The queue.
    pub queue: GcQueue,
    /// The first position to read, inclusive.
    pub from: QueuePosition,
    /// The last deletion time to read, inclusive.
    pub until: WallTime,
    /// Maximum number of entries in the page; at least 1.
    pub max: usize,
}

/// The first entries of a [`QueueRange`].
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct QueuePage {
    /// The entries in order, each with its [`key_digest`](crate::merkle::key_digest). May be empty even though more of
    /// the range follows.
    pub entries: Vec<(QueuePosition, u64)>,
    /// Where to continue: the queue has no further entry before this position, which may lie beyond the range. `None`
    /// at the end of the queue.
    pub next: Option<QueuePosition>,
}
