//! Per-key serialization of writes: the newest versions of each key in use, and the tasks that are waiting for them.
//!
//! A key belongs to one shard, so a read-modify-write of it is atomic. A write builds on the newest *appended* versions
//! without waiting for their fsync, while readers see only *durable* versions. Many writes to a hot key can therefore
//! share one fsync (group commit).

use std::collections::VecDeque;
use std::sync::Arc;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::timeouts::HUNG_DISK_TIMEOUT;
use sloop_wire::types::{Instant, Key, NodeId};
use smallvec::SmallVec;

use super::ShardState;
use super::continuations::{KeyTask, LoadPurpose, Requester, RpcPurpose};
use crate::causality::dedup::DedupTable;
use crate::causality::deletion::Deletion;
use crate::causality::entries::EncodedEntry;
use crate::causality::{Operation, Replacement, Splice, Version, VersionSet};
use crate::collections::table::Table;
use crate::ids::{LoadId, Lsn};
use crate::io::ingest::{Ingest, Run};
use crate::io::{Append, Cached, Effect, LoadMode, Mutation};
use crate::limits::MIN_LARGE_SET_BYTES;
use crate::merkle::LeafDelta;
use crate::peer::PeerRequest;

/// A key's versions on one replica, or `None` if the replica does not have the key.
pub(crate) type KeyVersions = Option<Arc<VersionSet>>;

/// Returns whether two replicas hold the same versions of a key, or both lack it.
pub(crate) fn are_in_sync(a: &KeyVersions, b: &KeyVersions) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => a.is_in_sync(b),
        _ => a.is_none() && b.is_none(),
    }
}

/// Tracks the keys that have a pending load or a write that is not yet fsynced, and the tasks queued behind them.
#[derive(Debug)]
pub(crate) struct KeyQueues {
    /// Keys that are being loaded, or whose newest versions are not durable yet.
    busy_keys: Table<Key, BusyKey>,
    /// The keys of unsynced records, by LSN. A key may leave `busy_keys` once its record is durable.
    unsynced_keys: VecDeque<(Lsn, Key)>,
    /// The runs of unsynced ingestions, by LSN. Their keys are busy too, but have no entries in `busy_keys`.
    unsynced_runs: VecDeque<(Lsn, Arc<Run>)>,
    /// Requests that are waiting for an fsync, by LSN.
    fsync_waiters: VecDeque<(Lsn, Requester)>,
    /// Entries that unsynced records add to the garbage collection queues, by LSN.
    unsynced_deletions: VecDeque<(Lsn, QueuedKey)>,
    last_lsn: Lsn,
    durable_lsn: Lsn,
    /// When the WAL last completed an fsync, or got a record after being idle.
    pub(crate) progress_at: Instant,
    pub(crate) dedup: DedupTable,
}

/// An entry that a record adds to a garbage collection queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuedKey {
    pub(crate) partition: Partition,
    pub(crate) deletion: Deletion,
    /// Whether a write has made the key collectable. Otherwise it had an entry before, or was copied in bulk.
    pub(crate) is_new: bool,
}

#[derive(Debug)]
enum BusyKey {
    /// The store is loading the key. These tasks then run in order.
    Loading(VecDeque<KeyTask>),
    /// The newest versions, and the WAL record that makes them durable.
    Appended(KeyVersions, Lsn),
}

impl KeyQueues {
    pub(crate) fn new(seed: u64, dedup: DedupTable) -> KeyQueues {
        KeyQueues {
            busy_keys: Table::new(seed),
            unsynced_keys: VecDeque::new(),
            unsynced_runs: VecDeque::new(),
            fsync_waiters: VecDeque::new(),
            unsynced_deletions: VecDeque::new(),
            last_lsn: Lsn::default(),
            durable_lsn: Lsn::default(),
            progress_at: Instant::default(),
            dedup,
        }
    }

    /// Returns the LSN of the last appended record.
    pub(crate) fn last_lsn(&self) -> Lsn {
        self.last_lsn
    }

    /// Returns the LSN up to which the WAL has been fsynced.
    pub(crate) fn durable_lsn(&self) -> Lsn {
        self.durable_lsn
    }

    /// Whether a key is being loaded, or has versions that are not durable yet.
    pub(crate) fn is_busy(&self, ring: Ring, key: &Key) -> bool {
        self.busy_keys.contains(key) || self.find_in_runs(ring, key).is_some()
    }

    /// Looks up a key in the unsynced ingestions.
    #[inline]
    fn find_in_runs(&self, ring: Ring, key: &Key) -> Option<(Lsn, EncodedEntry<'_>)> {
        self.unsynced_runs.iter().rev().find_map(|(lsn, run)| Some((*lsn, run.find(ring, key)?)))
    }

    /// Removes and returns the tasks of a key that the store has just loaded.
    pub(crate) fn take_tasks(&mut self, key: &Key) -> VecDeque<KeyTask> {
        match self.busy_keys.remove(key) {
            Some(BusyKey::Loading(tasks)) => tasks,
            _ => unreachable!("a key stays in the table until its load completes"),
        }
    }

    /// Makes a request wait for the fsync of a record. The queue is sorted by LSN, and only a retry is ever inserted
    /// before its end.
    pub(crate) fn await_durable(&mut self, lsn: Lsn, requester: Requester) {
        let index = match self.fsync_waiters.back() {
            Some((last, _)) if lsn < *last => self.fsync_waiters.partition_point(|(other, _)| *other <= lsn),
            _ => self.fsync_waiters.len(),
        };
        self.fsync_waiters.insert(index, (lsn, requester));
    }

    /// Marks all records up to `through` as durable, and releases the keys that have no later record.
    pub(crate) fn on_durable(&mut self, through: Lsn) {
        assert!(through <= self.last_lsn, "only appended records can be fsynced");
        self.durable_lsn = through;
        self.dedup.on_durable(through);
        self.unsynced_runs.retain(|(lsn, _)| *lsn > through);
        while let Some((lsn, key)) = self.unsynced_keys.pop_front_if(|(lsn, _)| *lsn <= through) {
            self.busy_keys.remove_if(&key, |busy| matches!(busy, BusyKey::Appended(_, newest) if *newest == lsn));
        }
    }

    /// Removes and returns the next request whose record is durable.
    pub(crate) fn pop_durable_waiter(&mut self) -> Option<Requester> {
        let durable = self.durable_lsn;
        self.fsync_waiters.pop_front_if(|(lsn, _)| *lsn <= durable).map(|(_, requester)| requester)
    }

    /// Removes and returns the next entry that a durable record has added to a garbage collection queue.
    pub(crate) fn next_durable_deletion(&mut self) -> Option<QueuedKey> {
        self.unsynced_deletions.pop_front_if(|(lsn, _)| *lsn <= self.durable_lsn).map(|(_, queued)| queued)
    }

    /// Discards all unsynced versions after a WAL failure. Returns the requests that were waiting for an fsync.
    pub(crate) fn on_wal_failed(&mut self) -> Vec<Requester> {
        self.dedup.on_wal_failed();
        self.unsynced_keys.clear();
        self.unsynced_runs.clear();
        self.busy_keys.retain(|busy| matches!(busy, BusyKey::Loading(_)));
        std::mem::take(&mut self.fsync_waiters).into_iter().map(|(_, requester)| requester).collect()
    }

    /// Drops the requests that have timed out, since a hung disk may never complete their I/O.
    pub(crate) fn retain_requests(&mut self, is_waiting: impl Fn(&Requester) -> bool) {
        self.fsync_waiters.retain(|(_, requester)| is_waiting(requester));
        self.busy_keys.retain(|busy| {
            if let BusyKey::Loading(tasks) = busy {
                tasks.retain(|task| task.requester().is_none_or(|requester| is_waiting(&requester)));
            }
            true
        });
    }

    /// Returns the number of tasks that are waiting for a key to be loaded.
    #[cfg(test)]
    pub(crate) fn tasks(&self, key: &Key) -> usize {
        match self.busy_keys.get(key) {
            Some(BusyKey::Loading(tasks)) => tasks.len(),
            _ => panic!("the key is not being loaded"),
        }
    }

    /// Returns the number of requests that are waiting for an fsync.
    #[cfg(test)]
    pub(crate) fn fsync_waiter_count(&self) -> usize {
        self.fsync_waiters.len()
    }

    /// Returns the number of entries in all tables.
    pub(crate) fn len(&self) -> usize {
        self.busy_keys.len() + self.unsynced_keys.len() + self.unsynced_runs.len() + self.fsync_waiters.len()
    }
}

impl ShardState {
    /// Returns the newest versions of a key if they are in memory. `cached` is the store's result for the durable ones.
    pub(crate) fn newest(&self, key: &Key, cached: Cached) -> Cached {
        self.busy_versions(key).unwrap_or(cached)
    }

    /// Returns the newest versions of a key with an unsynced write, a miss for a key that is being loaded, and `None`
    /// for any other key.
    #[inline]
    pub(crate) fn busy_versions(&self, key: &Key) -> Option<Cached> {
        match self.keys.busy_keys.get(key) {
            Some(BusyKey::Appended(newest, _)) => Some(Cached::Hit(newest.clone())),
            Some(BusyKey::Loading(_)) => Some(Cached::Miss),
            None => self.keys.find_in_runs(self.ring, key).map(|(_, entry)| Cached::Hit(Some(Run::decode(entry).1))),
        }
    }

    /// Queues a task until its key is loaded, and starts the load if necessary.
    pub(crate) fn enqueue(&mut self, key: &Key, task: KeyTask) {
        if let Some(BusyKey::Loading(queue)) = self.keys.busy_keys.get_mut(key) {
            return queue.push_back(task);
        }
        let previous = self.keys.busy_keys.insert(key.clone(), BusyKey::Loading([task].into()));
        let is_synced = previous.is_none() && self.keys.find_in_runs(self.ring, key).is_none();
        assert!(is_synced, "a key with unsynced versions must not be loaded from disk");
        self.load(LoadPurpose::KeyTasks(key.clone()), key.clone(), LoadMode::Head);
    }

    /// Queues `tasks` again until the values of their key are loaded, after `load` has returned only its head.
    ///
    /// The second load has the same id, because garbage collection waits for it as long as the tasks hold versions.
    pub(crate) fn load_values(&mut self, load: LoadId, key: Key, tasks: VecDeque<KeyTask>) {
        let previous = self.keys.busy_keys.insert(key.clone(), BusyKey::Loading(tasks));
        assert!(previous.is_none(), "a key whose newest versions are a head has not been written");
        self.load_as(load, LoadPurpose::KeyTasks(key.clone()), key, LoadMode::Complete);
    }

    /// Merges versions for which no request is waiting. If the store rejects writes, values are left to
    /// anti-entropy, or else gets would fill the queue of a disk that is stuck.
    pub(crate) fn merge_in_background(&mut self, key: Key, versions: Arc<VersionSet>) {
        if self.store_room == 0 || (self.throttle.is_store_full && versions.with_values().next().is_some()) {
            return;
        }
        if let Some(Cached::Hit(newest)) = self.busy_versions(&key) {
            self.merge(&key, &versions, newest);
        } else {
            self.enqueue(&key, KeyTask::Merge(versions));
        }
    }

    /// Merges `incoming` into the key's newest versions, and appends the result to the WAL if anything changed.
    /// Duplicates of replaced operations are left out, and so is a fork of a register. Returns the newest versions and
    /// the LSN that makes them durable.
    #[inline]
    pub(crate) fn merge(&mut self, key: &Key, incoming: &Arc<VersionSet>, newest: KeyVersions) -> (KeyVersions, Lsn) {
        self.merge_as(key, incoming, None, newest, false)
    }

    /// Like [`ShardState::merge`], but the WAL stores `splice`, which builds `incoming` from `newest`.
    pub(crate) fn merge_spliced(
        &mut self,
        key: &Key,
        incoming: &Arc<VersionSet>,
        splice: Option<Arc<Splice>>,
        newest: KeyVersions,
    ) -> (KeyVersions, Lsn) {
        self.merge_as(key, incoming, splice, newest, false)
    }

    /// Like [`ShardState::merge`], for versions that were pulled from another replica.
    pub(crate) fn merge_pulled(
        &mut self,
        key: &Key,
        pulled: &Arc<VersionSet>,
        newest: KeyVersions,
    ) -> (KeyVersions, Lsn) {
        let is_first_copy = newest.is_none() && self.is_gaining(self.ring.partition(key));
        self.merge_as(key, pulled, None, newest, is_first_copy)
    }

    fn merge_as(
        &mut self,
        key: &Key,
        incoming: &Arc<VersionSet>,
        mut splice: Option<Arc<Splice>>,
        newest: KeyVersions,
        is_first_copy: bool,
    ) -> (KeyVersions, Lsn) {
        if self.detect_fork(newest.as_deref(), incoming) {
            match &newest {
                Some(ours) if ours.is_seconded() || !incoming.is_seconded() => self.settle_fork(key, ours),
                // The other side may be chosen, so no write may build on this one without a prepare.
                _ => self.end_ballot(self.ring.partition(key)),
            }
            return (newest, self.lsn_of(key));
        }
        let mut incoming = Arc::clone(incoming);
        let mut merged = Self::join(newest.as_deref(), &incoming);
        let mut replaced = merged.replacements(&incoming, newest.as_deref());
        self.retain_unrecorded(key, &mut replaced, newest.as_deref(), &merged);
        let outdated = self.duplicates_of_replaced(key, &merged, &replaced);
        let remaining = if outdated.is_empty() { None } else { Some(incoming.without_replaced(&outdated)) };
        drop(outdated);
        if let Some(remaining) = remaining {
            incoming = Arc::new(remaining);
            splice = None;
            merged = Self::join(newest.as_deref(), &incoming);
        }
        let is_known = newest.as_ref().is_some_and(|newest| newest.is_in_sync(&merged));
        if self.wal_failed || (is_known && replaced.is_empty()) {
            let lsn = self.lsn_of(key);
            if is_known {
                self.consider_sweep(key, &merged);
                self.record_change(key, newest.as_ref(), &incoming, 0, lsn);
            }
            return (newest, lsn);
        }
        self.record_replaced(key, &replaced);
        let leaf_delta = LeafDelta::between(key, newest.as_deref(), Some(&merged));
        self.record_change(key, newest.as_ref(), &incoming, leaf_delta.digest, self.keys.last_lsn.next());
        // If the record holds all versions, recovery needs no earlier record. This also requires that the record names
        // every replaced operation, and contains no expired value that this shard has dropped.
        let is_self_contained = merged.is_in_sync(&incoming)
            && merged.with_values().count() == incoming.with_values().count()
            && replaced.iter().all(|r| incoming.as_slice().iter().any(|by| by.replaced().contains(&r.operation)));
        // `Append::needs_earlier_records` compares the pointers, so any other result needs its own `Arc`.
        let merged = if is_self_contained { Arc::clone(&incoming) } else { Arc::new(Arc::unwrap_or_clone(merged)) };
        let is_transfer = is_first_copy || is_known;
        let splice = splice.filter(|_| is_self_contained);
        let mutation =
            Mutation::Merge { merged: Arc::clone(&merged), incoming, splice, replaced, leaf_delta, is_transfer };
        let lsn = self.append_versions(key.clone(), Some(Arc::clone(&merged)), mutation);
        (Some(merged), lsn)
    }

    /// Shows this shard's side of a fork to the proposer, which then stops, and rewrites it in a higher ballot.
    fn settle_fork(&mut self, key: &Key, vote: &Arc<VersionSet>) {
        let partition = self.ring.partition(key);
        let is_proposer = |node: &NodeId| vote.rank().is_some_and(|(ballot, _)| ballot.proposer.belongs_to(*node));
        let proposer = self.view.layout.replicas(partition).find(is_proposer);
        if let Some(proposer) = proposer
            && proposer != self.view.me
            && !vote.is_head()
        {
            self.send(proposer, partition, PeerRequest::merge(key, vote, None), RpcPurpose::ReadRepair);
        }
        self.ballots.request_rewrite(key.clone());
    }

    /// Removes from `replaced` the operations that the deduplication table already has at the same or a later logical
    /// time. `before` and `after` are the key's versions before and after the change.
    pub(crate) fn retain_unrecorded(
        &self,
        key: &Key,
        replaced: &mut SmallVec<Replacement, 1>,
        before: Option<&VersionSet>,
        after: &VersionSet,
    ) {
        let stored = before.map_or(&[][..], VersionSet::as_slice);
        replaced.retain(|replacement| {
            // A version that was still stored cannot have been replaced earlier, so most writes can skip the lookup.
            let is_replaced_now = |version: &Version| {
                version.logical_time < replacement.logical_time
                    && version.operation().map(Operation::hash) == Some(replacement.operation)
            };
            matches!(stored, [version] if is_replaced_now(version))
                || self.keys.dedup.replaced_at(key, replacement.operation, after) < replacement.logical_time
        });
    }

    /// Records the operations that the next WAL record replaces.
    pub(crate) fn record_replaced(&mut self, key: &Key, replaced: &[Replacement]) {
        let lsn = self.keys.last_lsn.next();
        for replacement in replaced {
            self.keys.dedup.insert(self.now.instant, key, *replacement, lsn);
        }
        self.hints.record_replaced(key, replaced);
    }

    /// Records operations that, according to a peer, were replaced while this shard lacked the key. `versions` are the
    /// versions that the peer sent with them.
    pub(crate) fn record_peer_replacements(&mut self, key: &Key, versions: &VersionSet, replaced: &[Replacement]) {
        let mut new = replaced.to_vec();
        new.retain(|replacement| {
            replacement.logical_time > self.keys.dedup.replaced_at(key, replacement.operation, versions)
        });
        if !new.is_empty() && !self.wal_failed {
            self.record_replaced(key, &new);
            self.append_metadata(key.clone(), Mutation::Replaced(new));
        }
    }

    /// Returns the versions that are duplicates of an already replaced operation, according to the deduplication table
    /// or `replaced`. Each comes with the logical time of the replacing write. Returns nothing if that would leave the
    /// key without any version.
    fn duplicates_of_replaced<'a>(
        &self,
        key: &Key,
        versions: &'a VersionSet,
        replaced: &[Replacement],
    ) -> SmallVec<(&'a Version, u64), 1> {
        if versions.as_slice().len() == 1 {
            return SmallVec::new();
        }
        let mut outdated = SmallVec::<_, 1>::new();
        for version in versions.as_slice() {
            let Some(operation) = version.operation().map(Operation::hash) else { continue };
            let given = replaced.iter().filter(|r| r.operation == operation).map(|r| r.logical_time).max();
            let replaced_at = given.unwrap_or(0).max(self.keys.dedup.replaced_at(key, operation, versions));
            if replaced_at > version.logical_time {
                outdated.push((version, replaced_at));
            }
        }
        if outdated.len() == versions.as_slice().len() { SmallVec::new() } else { outdated }
    }

    /// Joins incoming versions with the newest ones. Allocates only if both contribute.
    fn join(newest: Option<&VersionSet>, incoming: &Arc<VersionSet>) -> Arc<VersionSet> {
        match newest {
            Some(newest) if !incoming.supersedes(newest) && !incoming.includes(newest) => {
                Arc::new(newest.join(incoming))
            }
            _ => Arc::clone(incoming),
        }
    }

    /// Returns the LSN that makes the key's newest versions durable.
    pub(crate) fn lsn_of(&self, key: &Key) -> Lsn {
        match self.keys.busy_keys.get(key) {
            Some(BusyKey::Appended(_, lsn)) => *lsn,
            _ => self.keys.find_in_runs(self.ring, key).map_or(Lsn::default(), |(lsn, _)| lsn),
        }
    }

    /// Appends a mutation that changes the key's versions to `versions`, which is `None` for a removal.
    pub(crate) fn append_versions(&mut self, key: Key, versions: KeyVersions, mutation: Mutation) -> Lsn {
        assert!(!versions.as_deref().is_some_and(VersionSet::is_head), "a write must not keep values that it lacks");
        let lsn = self.next_lsn(&key);
        if let Mutation::Merge { merged, leaf_delta, .. } = &mutation
            && leaf_delta.after.queue().is_some()
            && let Some(deletion) = Deletion::of(merged)
        {
            let is_new = leaf_delta.before.queue().is_none();
            let queued = QueuedKey { partition: self.ring.partition(&key), deletion, is_new };
            self.keys.unsynced_deletions.push_back((lsn, queued));
        }
        if let Some(versions) = &versions {
            self.consider_sweep(&key, versions);
        }
        self.watches.on_changed(self.ring, &key);
        self.fences.unwatch_key(&key);
        let bytes = versions.as_deref().map_or(0, VersionSet::bytes);
        self.lag.on_transfer(bytes);
        self.store_room = self.store_room.saturating_sub(bytes as u64);
        if bytes >= MIN_LARGE_SET_BYTES {
            self.offers.on_large_write(lsn, key.clone());
        }
        let previous = self.keys.busy_keys.insert(key.clone(), BusyKey::Appended(versions, lsn));
        assert!(!matches!(previous, Some(BusyKey::Loading(_))), "a key must not change while it is being loaded");
        self.keys.unsynced_keys.push_back((lsn, key.clone()));
        self.effects.push(Effect::Append(Append { lsn, key, mutation }));
        lsn
    }

    /// Starts to track which keys of a partition differ from what a scan that starts now will find.
    pub(crate) fn watch(&mut self, partition: Partition) {
        let KeyQueues { unsynced_keys, unsynced_runs, .. } = &self.keys;
        let keys = unsynced_keys.iter().map(|(_, key)| key).filter(|key| self.ring.partition(key) == partition);
        let runs = unsynced_runs.iter().filter(|(_, run)| run.partition() == partition);
        let ingested = runs.flat_map(|(_, run)| run.entries().iter()).map(|entry| Run::decode(entry).0);
        self.watches.start(partition, keys.cloned().chain(ingested));
    }

    /// Whether a key is idle, and has not changed since [`ShardState::watch`] was called for its partition.
    pub(crate) fn is_unchanged(&self, key: &Key) -> bool {
        self.watches.is_unchanged(self.ring, key) && !self.keys.busy_keys.contains(key)
    }

    /// Does the checks of [`ShardState::merge`] for a key that this shard does not have. Returns the operations that
    /// `versions` replaced, or `None` if the versions cannot be stored as they are and have to be merged.
    pub(crate) fn prepare_ingest(&mut self, key: &Key, versions: &VersionSet) -> Option<SmallVec<Replacement, 1>> {
        self.detect_rollback(versions);
        let mut replaced = versions.replacements(versions, None);
        self.retain_unrecorded(key, &mut replaced, None, versions);
        (!self.wal_failed && self.duplicates_of_replaced(key, versions, &replaced).is_empty()).then_some(replaced)
    }

    /// Appends keys that this shard does not have and that are not busy, in one record.
    pub(crate) fn append_ingest(&mut self, mut ingest: Ingest) -> Lsn {
        ingest.is_transfer = self.is_gaining(ingest.run.partition());
        for (key, replacement) in &ingest.replaced {
            self.record_replaced(key, &[*replacement]);
        }
        let key = Key::new(ingest.run.first().1).expect("the keys of a run are valid");
        let lsn = self.next_lsn(&key);
        for (_, deletion, _) in &ingest.queued {
            let queued = QueuedKey { partition: ingest.run.partition(), deletion: *deletion, is_new: false };
            self.keys.unsynced_deletions.push_back((lsn, queued));
        }
        self.lag.on_transfer(ingest.run.bytes());
        self.store_room = self.store_room.saturating_sub(ingest.run.bytes() as u64);
        self.stats.ingested_keys += ingest.run.entries().len() as u64;
        self.keys.unsynced_runs.push_back((lsn, Arc::clone(&ingest.run)));
        self.effects.push(Effect::Append(Append { lsn, key, mutation: Mutation::Ingest(Arc::new(ingest)) }));
        lsn
    }

    /// Appends the removal of a key. The key may have held dots of the current actor, so that actor creates no further
    /// dots in the partition.
    pub(crate) fn append_removal(&mut self, key: Key, leaf_delta: LeafDelta) -> Lsn {
        let partition = self.ring.partition(&key);
        self.actor.record_key_removal(partition);
        if key.is_linearizable() {
            self.ballots.on_register_removed();
        }
        self.recent_changes.forget_key(partition, &key);
        self.append_drop(key, leaf_delta)
    }

    /// Appends the [`Mutation::Remove`] of a key.
    pub(crate) fn append_drop(&mut self, key: Key, leaf_delta: LeafDelta) -> Lsn {
        let is_replica = self.view.is_write_replica(self.view.me, self.ring.partition(&key));
        self.append_versions(key, None, Mutation::Remove { leaf_delta, is_transfer: !is_replica })
    }

    /// Appends a mutation that leaves the key's versions unchanged, such as a hint.
    pub(crate) fn append_metadata(&mut self, key: Key, mutation: Mutation) -> Lsn {
        let lsn = self.next_lsn(&key);
        self.effects.push(Effect::Append(Append { lsn, key, mutation }));
        lsn
    }

    /// Returns whether a WAL record has been fsynced.
    pub(crate) fn is_durable(&self, lsn: Lsn) -> bool {
        lsn <= self.keys.durable_lsn
    }

    /// Returns whether the WAL has made no progress for [`HUNG_DISK_TIMEOUT`]. If the store is overloaded too, its
    /// disk is hung rather than busy.
    pub(crate) fn is_wal_stalled(&self) -> bool {
        self.now.instant.since(self.keys.progress_at) > HUNG_DISK_TIMEOUT
    }

    /// Returns whether the WAL is stalled while records are waiting for it, rather than idle.
    pub(crate) fn is_wal_hung(&self) -> bool {
        self.is_wal_stalled() && !self.is_durable(self.keys.last_lsn)
    }

    fn next_lsn(&mut self, key: &Key) -> Lsn {
        let ring = self.ring;
        self.fences.on_append(|| ring.partition(key));
        self.allocate_lsn()
    }

    pub(crate) fn allocate_lsn(&mut self) -> Lsn {
        if self.keys.durable_lsn == self.keys.last_lsn {
            self.keys.progress_at = self.now.instant;
        }
        self.keys.last_lsn = self.keys.last_lsn.next();
        self.wal_delay.on_append(self.now.instant, self.keys.last_lsn);
        self.keys.last_lsn
    }
}
