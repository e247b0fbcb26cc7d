//! The last few seconds of changes to each partition, with which a shard rewinds its Merkle trees for a comparison.
//!
//! Between distant replicas, a busy partition always has a write in flight, so the current trees never match. Both
//! sides therefore leave out the writes whose timestamp is later than a *cutoff*, by which the others should have
//! arrived. Because merging is commutative, the results are equal whatever the order of arrival, even for one hot key.
//!
//! A rewound tree describes a state between two real ones. It is a merge of versions that the replica has, so the
//! replica holds all of it. It also contains everything that the replica held before the oldest change that was left
//! out. Neither fact depends on the timestamps being accurate: a wrong clock can prevent a match, but not fake one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, WallTime};

use super::ShardState;
use crate::causality::VersionSet;
use crate::ids::Lsn;
use crate::limits::{MAX_RECENT_CHANGE_BYTES, RECENT_CHANGE_RETENTION};
use crate::merkle::key_digest;

/// How often expired changes are dropped.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The recent changes of each partition, oldest first. Forgetting the oldest ones is safe: they are then not undone.
#[derive(Debug, Default)]
pub(crate) struct RecentChanges {
    partitions: BTreeMap<Partition, VecDeque<Change>>,
    bytes: usize,
    expire_at: Instant,
}

/// A merge of `incoming` into a key that held `before`. The values of both are left empty.
#[derive(Debug)]
struct Change {
    key: Key,
    before: Option<WithoutValues>,
    incoming: WithoutValues,
    /// The latest timestamp in `incoming`, which is the same on every replica that receives it.
    written_at: WallTime,
    applied_at: Instant,
    /// XOR of the key's digests before and after the change.
    digest: u64,
    /// The WAL record after whose fsync the Merkle tree includes the change.
    lsn: Lsn,
}

/// A version set whose values are empty.
#[derive(Debug)]
enum WithoutValues {
    Copied(VersionSet),
    /// A set that has no values to begin with, such as that of counters.
    Shared(Arc<VersionSet>),
}

impl WithoutValues {
    fn of(versions: &Arc<VersionSet>) -> WithoutValues {
        if versions.has_value_bytes() || versions.is_head() {
            WithoutValues::Copied(versions.with_empty_values())
        } else {
            WithoutValues::Shared(Arc::clone(versions))
        }
    }

    fn get(&self) -> &VersionSet {
        match self {
            WithoutValues::Copied(versions) => versions,
            WithoutValues::Shared(versions) => versions,
        }
    }
}

impl Change {
    fn bytes(&self) -> usize {
        let versions = self.incoming.get().bytes() + self.before.as_ref().map_or(0, |before| before.get().bytes());
        size_of::<Change>() + self.key.as_bytes().len() + versions
    }
}

impl RecentChanges {
    fn push(&mut self, partition: Partition, change: Change) {
        self.bytes += change.bytes();
        self.partitions.entry(partition).or_default().push_back(change);
        if self.bytes > MAX_RECENT_CHANGE_BYTES {
            let oldest = self.partitions.values().filter_map(VecDeque::front).map(|change| change.applied_at).min();
            let newest = self.partitions[&partition].back().map(|change| change.applied_at);
            if let Some((oldest, newest)) = oldest.zip(newest) {
                self.forget_through(oldest + newest.since(oldest) / 2);
            }
        }
    }

    /// Forgets the changes that are older than [`RECENT_CHANGE_RETENTION`].
    pub(crate) fn expire(&mut self, now: Instant) {
        if now >= self.expire_at {
            self.expire_at = now + EXPIRY_INTERVAL;
            self.forget_through(now.saturating_sub(RECENT_CHANGE_RETENTION));
        }
    }

    fn forget_through(&mut self, time: Instant) {
        self.partitions.retain(|_, changes| {
            while let Some(change) = changes.pop_front_if(|change| change.applied_at <= time) {
                self.bytes -= change.bytes();
            }
            changes.shrink_to(2 * changes.len());
            !changes.is_empty()
        });
    }

    /// Forgets the changes of a key that is being removed, since they no longer lead to its current state.
    pub(super) fn forget_key(&mut self, partition: Partition, key: &Key) {
        let Some(changes) = self.partitions.get_mut(&partition) else { return };
        self.bytes -= changes.iter().filter(|change| change.key == *key).map(Change::bytes).sum::<usize>();
        changes.retain(|change| change.key != *key);
    }

    /// Forgets all changes.
    pub(crate) fn clear(&mut self) {
        *self = RecentChanges::default();
    }

    /// Leaves the writes with a timestamp after `cutoff` out of a partition's tree, which covers the WAL up to
    /// `durable`. `flip` has to XOR a digest into the leaf of a key. Returns when the oldest such write was applied.
    pub(crate) fn rewind(
        &self,
        partition: Partition,
        cutoff: WallTime,
        durable: Lsn,
        mut flip: impl FnMut(&Key, u64),
    ) -> Option<Instant> {
        let mut oldest = None;
        let mut rewound = BTreeMap::<&Key, Option<VersionSet>>::new();
        for change in self.partitions.get(&partition)?.iter().filter(|change| change.lsn <= durable) {
            let key = &change.key;
            if change.written_at > cutoff {
                oldest.get_or_insert(change.applied_at);
                rewound.entry(key).or_insert_with(|| change.before.as_ref().map(|before| before.get().clone()));
                flip(key, change.digest);
            } else if let Some(versions) = rewound.get_mut(key) {
                // This write arrived after one that is left out, so it is merged again without that one.
                let old_digest = versions.as_ref().map_or(0, |versions| key_digest(key, versions));
                let merged = versions.take().unwrap_or_default().join(change.incoming.get());
                flip(key, change.digest ^ old_digest ^ key_digest(key, &merged));
                *versions = Some(merged);
            }
        }
        oldest
    }
}

impl ShardState {
    /// Returns whether comparisons use rewound trees. On one site, writes arrive too quickly for that to pay off.
    #[inline]
    pub(crate) fn rewinds_trees(&self) -> bool {
        self.view.layout.has_several_regions() || self.has_distant_members
    }

    /// Records that the WAL record `lsn` merges `incoming` into a key that held `before`, and changes its digest by the
    /// XOR `digest`. A merge that changes nothing counts too: it may repeat a part of a write that is left out.
    #[inline]
    pub(crate) fn record_change(
        &mut self,
        key: &Key,
        before: Option<&Arc<VersionSet>>,
        incoming: &Arc<VersionSet>,
        digest: u64,
        lsn: Lsn,
    ) {
        if !self.rewinds_trees() {
            return;
        }
        let partition = self.ring.partition(key);
        // Undoing a restore would yield a state that lacks acknowledged writes.
        if self.is_missing(partition) {
            return;
        }
        let change = Change {
            key: key.clone(),
            before: before.map(WithoutValues::of),
            incoming: WithoutValues::of(incoming),
            written_at: incoming.as_slice().iter().map(|version| version.written_at).max().unwrap_or_default(),
            applied_at: self.now.instant,
            digest,
            lsn,
        };
        self.recent_changes.push(partition, change);
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, Dot, Value};

    use super::*;
    use crate::causality::{Supersedes, Write};

    const PARTITION: Partition = Partition(0);

    /// A replica of one key.
    #[derive(Default)]
    struct Replica {
        versions: Option<VersionSet>,
        changes: RecentChanges,
        merges: u64,
    }

    fn key() -> Key {
        Key::new("k").unwrap()
    }

    /// Returns a write by a new actor, at the time of the same number.
    fn write(time: u64) -> VersionSet {
        let write = Write::for_test(Some(Value::new("v").unwrap()), Supersedes::All);
        let write = Write { written_at: WallTime(time), ..write };
        VersionSet::default().create(Dot { actor: ActorId(time), counter: 1 }, write).unwrap().versions
    }

    impl Replica {
        /// Merges the writes with these timestamps, one per microsecond.
        fn with(times: impl IntoIterator<Item = u64>) -> Replica {
            let mut replica = Replica::default();
            for time in times {
                let old_digest = replica.digest();
                let before = replica.versions.take();
                let incoming = write(time);
                replica.versions = Some(before.clone().unwrap_or_default().join(&incoming));
                replica.merges += 1;
                let change = Change {
                    key: key(),
                    before: before.map(WithoutValues::Copied),
                    incoming: WithoutValues::Copied(incoming),
                    written_at: WallTime(time),
                    applied_at: Instant(replica.merges),
                    digest: old_digest ^ replica.digest(),
                    lsn: Lsn::default(),
                };
                replica.changes.push(PARTITION, change);
            }
            replica
        }

        fn digest(&self) -> u64 {
            self.versions.as_ref().map_or(0, |versions| key_digest(&key(), versions))
        }

        fn rewound(&self, cutoff: u64) -> (u64, Option<Instant>) {
            let mut digest = self.digest();
            let oldest = self.changes.rewind(PARTITION, WallTime(cutoff), Lsn::default(), |_, xor| digest ^= xor);
            (digest, oldest)
        }
    }

    #[test]
    fn rewound_digest_ignores_order_of_arrival() {
        let expected = Replica::with([1, 2, 3]).digest();
        assert_eq!(Replica::with([1, 2, 3]).rewound(3), (expected, None));
        assert_eq!(Replica::with([1, 4, 2, 6, 3]).rewound(3), (expected, Some(Instant(2))));
        assert_eq!(Replica::with([5, 3, 2, 1]).rewound(3), (expected, Some(Instant(1))));
        assert_ne!(Replica::with([1, 4, 3]).rewound(3).0, expected, "a lost write still shows");
    }

    #[test]
    fn forgotten_changes_are_not_undone() {
        let mut replica = Replica::with([4, 5]);
        replica.changes.forget_through(Instant(1));
        assert_eq!(replica.rewound(3), (Replica::with([4]).digest(), Some(Instant(2))));
        replica.changes.forget_key(PARTITION, &key());
        assert_eq!((replica.rewound(3), replica.changes.bytes), ((replica.digest(), None), 0));
    }

    #[test]
    fn memory_limit_drops_the_oldest_changes() {
        let replica = Replica::with(std::iter::repeat_n(1, MAX_RECENT_CHANGE_BYTES / size_of::<Change>()));
        assert!(replica.changes.bytes <= MAX_RECENT_CHANGE_BYTES);
        let changes = &replica.changes.partitions[&PARTITION];
        assert!(changes[0].applied_at > Instant(1));
        assert_eq!(changes.back().unwrap().applied_at, Instant(replica.merges));
    }
}
