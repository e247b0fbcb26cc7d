//! The newest state of each key, and the tasks that wait for it.
//!
//! One shard reads, merges and writes a key, so each of these steps is atomic. A write builds on the newest *appended*
//! state, and joins the next write to disk at once. Readers see the newest *durable* state. So a hot key can take many
//! writes in one disk write.

use std::collections::VecDeque;
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::Key;
use smallvec::SmallVec;

use super::ShardState;
use super::continuations::{KeyTask, LoadPurpose, Requester};
use crate::causality::{Operation, Replacement, Version, VersionSet};
use crate::dedup::DedupTable;
use crate::gc_queue::Deletion;
use crate::ids::Lsn;
use crate::io::{Append, Cached, Effect, Mutation};
use crate::merkle::LeafDelta;
use crate::table::Table;

/// The state of a key; `None` if this core holds no set of the key.
pub(crate) type KeyVersions = Option<Arc<VersionSet>>;

/// Whether two states of a key are in sync. Two absent states are in sync.
pub(crate) fn are_in_sync(one: &KeyVersions, other: &KeyVersions) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.is_in_sync(other),
        _ => one.is_none() && other.is_none(),
    }
}

/// The keys that are in use, and the appends of this core.
#[derive(Debug)]
pub(crate) struct KeyQueues {
    /// Keys whose state is being loaded, or whose newest state is not durable yet.
    busy: Table<Key, BusyKey>,
    /// Appended keys by their append, in order. When the append is durable, the key may leave `busy`.
    unsynced: VecDeque<(Lsn, Key)>,
    /// Requests by the append that they wait for, in order.
    awaiting: VecDeque<(Lsn, Requester)>,
    /// Entries that appends add to the garbage collection queues, in order.
    deletions: VecDeque<(Lsn, Partition, Deletion)>,
    last_lsn: Lsn,
    durable_lsn: Lsn,
    /// Operations that were replaced on this core.
    pub(crate) dedup: DedupTable,
}

#[derive(Debug)]
enum BusyKey {
    /// The store loads the key's state. These tasks wait for the state, and then run one after the other.
    Loading(VecDeque<KeyTask>),
    /// The newest appended state, and the append that makes this state durable.
    Appended(KeyVersions, Lsn),
}

impl KeyQueues {
    /// No keys in use. The tables hash by `seed`.
    pub(crate) fn new(seed: u64, operations: DedupTable) -> KeyQueues {
        let (settling, awaiting) = (VecDeque::new(), VecDeque::new());
        let (appended, durable) = (Lsn::default(), Lsn::default());
        KeyQueues {
            busy: Table::new(seed),
            unsynced: settling,
            awaiting,
            deletions: VecDeque::new(),
            last_lsn: appended,
            durable_lsn: durable,
            dedup: operations,
        }
    }

    /// The last append.
    pub(crate) fn last_lsn(&self) -> Lsn {
        self.last_lsn
    }

    /// The last durable append.
    pub(crate) fn durable_lsn(&self) -> Lsn {
        self.durable_lsn
    }

    pub(crate) fn is_busy(&self, key: &Key) -> bool {
        self.busy.contains(key)
    }

    /// Removes and returns the tasks that wait for the state of a key, which the store has just loaded.
    pub(crate) fn take_tasks(&mut self, key: &Key) -> VecDeque<KeyTask> {
        match self.busy.remove(key) {
            Some(BusyKey::Loading(tasks)) => tasks,
            _ => unreachable!("a key stays in the table until its load ends"),
        }
    }

    /// Lets a request wait for an append. The list is sorted by append. Only a retry may wait for an earlier append
    /// than the last request in the list.
    pub(crate) fn await_durable(&mut self, append: Lsn, requester: Requester) {
        let at = match self.awaiting.back() {
            Some((last, _)) if append < *last => self.awaiting.partition_point(|(other, _)| *other <= append),
            _ => self.awaiting.len(),
        };
        self.awaiting.insert(at, (append, requester));
    }

    /// Stops a request from waiting for an append.
    pub(crate) fn stop_awaiting(&mut self, requester: Requester) {
        self.awaiting.retain(|(_, other)| *other != requester);
    }

    /// All appends up to `through` are durable: keys without a later append leave the table.
    pub(crate) fn on_durable(&mut self, through: Lsn) {
        self.durable_lsn = through;
        self.dedup.on_durable(through);
        while let Some((append, key)) = self.unsynced.pop_front_if(|(append, _)| *append <= through) {
            self.busy.remove_if(&key, |busy| matches!(busy, BusyKey::Appended(_, newest) if *newest == append));
        }
    }

    /// Removes and returns the next request whose append is durable.
    pub(crate) fn pop_durable_waiter(&mut self) -> Option<Requester> {
        let durable = self.durable_lsn;
        self.awaiting.pop_front_if(|(append, _)| *append <= durable).map(|(_, requester)| requester)
    }

    /// Removes and returns the next entry that a durable append has added to a garbage collection queue.
    pub(crate) fn next_durable_deletion(&mut self) -> Option<(Partition, Deletion)> {
        let (_, partition, deletion) = self.deletions.pop_front_if(|(append, ..)| *append <= self.durable_lsn)?;
        Some((partition, deletion))
    }

    /// The log has failed: drops all appended states that are not durable. Returns the requests that wait for an
    /// append.
    pub(crate) fn on_wal_failed(&mut self) -> Vec<Requester> {
        self.dedup.on_wal_failed();
        self.unsynced.clear();
        self.busy.retain(|busy| matches!(busy, BusyKey::Loading(_)));
        std::mem::take(&mut self.awaiting).into_iter().map(|(_, requester)| requester).collect()
    }

    /// Forgets requests that have their reply already. The store or the log may never finish the work for them.
    pub(crate) fn retain_requests(&mut self, is_waiting: impl Fn(&Requester) -> bool) {
        self.awaiting.retain(|(_, requester)| is_waiting(requester));
        self.busy.retain(|busy| {
            if let BusyKey::Loading(tasks) = busy {
                tasks.retain(|task| task.requester().is_none_or(|requester| is_waiting(&requester)));
            }
            true
        });
    }

    /// The number of tasks that wait for a key to be loaded.
    #[cfg(test)]
    pub(crate) fn tasks(&self, key: &Key) -> usize {
        match self.busy.get(key) {
            Some(BusyKey::Loading(tasks)) => tasks.len(),
            state => panic!("{key:?} is not being loaded: {state:?}"),
        }
    }

    /// The number of requests that wait for an append.
    #[cfg(test)]
    pub(crate) fn awaiting(&self) -> usize {
        self.awaiting.len()
    }

    /// The number of entries in all tables.
    pub(crate) fn len(&self) -> usize {
        self.busy.len() + self.unsynced.len() + self.awaiting.len()
    }
}

impl ShardState {
    /// The newest state of a key, if memory has it. `held` is the durable state that came with the request.
    pub(crate) fn newest(&self, key: &Key, held: Cached) -> Cached {
        match (self.keys.busy.get(key), held) {
            (Some(BusyKey::Appended(newest, _)), _) => Cached::Hit(newest.clone()),
            (Some(BusyKey::Loading(_)), _) => Cached::Miss,
            (None, held) => held,
        }
    }

    /// Runs a task as soon as the newest state of its key is known.
    pub(crate) fn enqueue(&mut self, key: &Key, task: KeyTask) {
        if let Some(BusyKey::Loading(queue)) = self.keys.busy.get_mut(key) {
            return queue.push_back(task);
        }
        self.keys.busy.insert(key.clone(), BusyKey::Loading([task].into()));
        self.load(LoadPurpose::KeyTasks(key.clone()), key.clone());
    }

    /// Merges a set for which no request waits. If the disk is full, values are left to anti-entropy.
    pub(crate) fn merge_in_background(&mut self, key: Key, set: Arc<VersionSet>) {
        if self.throttle.is_out_of_space && set.with_values().next().is_some() {
            return;
        }
        match self.newest(&key, Cached::Miss) {
            Cached::Hit(newest) => {
                self.merge(&key, &set, newest);
            }
            Cached::Miss => self.enqueue(&key, KeyTask::Merge(set)),
        }
    }

    /// Merges a set into the key's newest state, and appends the result if it is new. Copies of replaced operations are
    /// left out. Returns the newest state, and the append that makes all of it durable.
    pub(crate) fn merge(&mut self, key: &Key, came: &Arc<VersionSet>, newest: KeyVersions) -> (KeyVersions, Lsn) {
        self.actor.detect_rollback(came);
        let mut came = Arc::clone(came);
        let mut merged = Self::join(newest.as_deref(), &came);
        let mut replaced = merged.replacements(&came, newest.as_deref());
        self.retain_new(key, &mut replaced, newest.as_deref(), &merged);
        let rest = {
            let outdated = self.outdated_duplicates(key, &merged, &replaced);
            (!outdated.is_empty()).then(|| Arc::new(came.without_replaced(&outdated)))
        };
        if let Some(rest) = rest {
            merged = Self::join(newest.as_deref(), &rest);
            came = rest;
        }
        let is_known = newest.as_ref().is_some_and(|newest| newest.is_in_sync(&merged));
        if self.wal_failed || (is_known && replaced.is_empty()) {
            let append = self.lsn_of(key);
            return (newest, append);
        }
        self.record_replaced(key, &replaced);
        let shift = LeafDelta::between(key, newest.as_deref(), Some(&merged));
        // If the log stores the whole state, recovery needs no earlier record. But the record must then name every
        // replaced operation, and have no expired value that this core has dropped.
        let log_has_all = merged.is_in_sync(&came)
            && merged.with_values().count() == came.with_values().count()
            && replaced.iter().all(|one| came.as_slice().iter().any(|by| by.replaced().contains(&one.operation)));
        // `Append::needs_earlier_records` compares the pointers, so any other state needs an `Arc` of its own.
        let merged = if log_has_all { Arc::clone(&came) } else { Arc::new(Arc::unwrap_or_clone(merged)) };
        let change = Mutation::Merge { merged: Arc::clone(&merged), incoming: came, replaced, leaf_delta: shift };
        let append = self.append_versions(key.clone(), Some(Arc::clone(&merged)), change);
        (Some(merged), append)
    }

    /// Removes the operations that this core already remembers as replaced, at the same rank or a higher one. `before`
    /// and `after` are the states of the key around the change.
    pub(crate) fn retain_new(
        &self,
        key: &Key,
        replaced: &mut SmallVec<[Replacement; 1]>,
        before: Option<&VersionSet>,
        after: &VersionSet,
    ) {
        let held = before.map_or(&[][..], VersionSet::as_slice);
        replaced.retain(|one| {
            // A version that was still held had not been replaced, which saves most writes the lookup.
            let is_replaced_now = |version: &Version| {
                version.logical_time < one.logical_time
                    && version.operation().map(Operation::hash) == Some(one.operation)
            };
            matches!(held, [version] if is_replaced_now(version))
                || self.keys.dedup.replaced_at(key, one.operation, after) < one.logical_time
        });
    }

    /// Remembers the operations that the next append replaces.
    pub(crate) fn record_replaced(&mut self, key: &Key, replaced: &[Replacement]) {
        let append = self.keys.last_lsn.next();
        for replacement in replaced {
            self.keys.dedup.insert(self.now.instant, key, *replacement, append);
        }
        self.hints.record_replaced(key, replaced);
    }

    /// Remembers operations that were replaced while this core lacked the key, as a peer reports. `set` came with the
    /// report.
    pub(crate) fn learn_replaced(&mut self, key: &Key, set: &VersionSet, replaced: &[Replacement]) {
        let rank = |one: &Replacement| self.keys.dedup.replaced_at(key, one.operation, set);
        let new: Vec<Replacement> = replaced.iter().filter(|one| rank(one) < one.logical_time).copied().collect();
        if !new.is_empty() && !self.wal_failed {
            self.record_replaced(key, &new);
            self.append_metadata(key.clone(), Mutation::Replaced(new));
        }
    }

    /// The versions in a set that are outdated copies: a write of a higher rank has replaced another copy of the same
    /// operation. Each comes with the rank of that write, which this replica remembers, or `replaced` names. Empty if
    /// no other version would remain.
    fn outdated_duplicates<'a>(
        &self,
        key: &Key,
        set: &'a VersionSet,
        replaced: &[Replacement],
    ) -> SmallVec<[(&'a Version, u64); 1]> {
        if set.as_slice().len() == 1 {
            return SmallVec::new();
        }
        let replaced_by = |version: &'a Version| {
            let operation = version.operation().map(Operation::hash)?;
            let given = replaced.iter().filter(|one| one.operation == operation).map(|one| one.logical_time).max();
            let rank = given.unwrap_or(0).max(self.keys.dedup.replaced_at(key, operation, set));
            (version.logical_time < rank).then_some((version, rank))
        };
        let outdated: SmallVec<[(&Version, u64); 1]> = set.as_slice().iter().filter_map(replaced_by).collect();
        if outdated.len() == set.as_slice().len() { SmallVec::new() } else { outdated }
    }

    /// Merges an incoming state into the newest one.
    fn join(newest: Option<&VersionSet>, came: &Arc<VersionSet>) -> Arc<VersionSet> {
        match newest {
            Some(newest) if !came.supersedes(newest) => Arc::new(newest.join(came)),
            _ => Arc::clone(came),
        }
    }

    /// The append that makes the key's newest state durable.
    pub(crate) fn lsn_of(&self, key: &Key) -> Lsn {
        match self.keys.busy.get(key) {
            Some(BusyKey::Appended(_, append)) => *append,
            _ => Lsn::default(),
        }
    }

    /// Appends a change that gives the key a new state; `None` if the change deletes the key's set.
    pub(crate) fn append_versions(&mut self, key: Key, state: KeyVersions, change: Mutation) -> Lsn {
        let id = self.next_lsn(&key);
        if let Mutation::Merge { merged: state, leaf_delta: shift, .. } = &change
            && shift.after.queue().is_some()
            && let Some(deletion) = Deletion::of(state)
        {
            self.keys.deletions.push_back((id, self.ring.partition(&key), deletion));
            // Dropping expired values leaves the digest unchanged, and must not pay for itself.
            if shift.digest != 0 {
                self.throttle.credit_gc();
            }
        }
        self.keys.busy.insert(key.clone(), BusyKey::Appended(state, id));
        self.keys.unsynced.push_back((id, key.clone()));
        self.effects.push(Effect::Append(Append { lsn: id, key, mutation: change }));
        id
    }

    /// Appends that the key's set is deleted. The set may have held dots of the current actor, so that actor creates no
    /// further dots in the partition.
    pub(crate) fn append_removal(&mut self, key: Key, newest: &VersionSet) -> Lsn {
        self.actor.note_dropped(self.ring.partition(&key));
        let change = Mutation::Remove { leaf_delta: LeafDelta::between(&key, Some(newest), None) };
        self.append_versions(key, None, change)
    }

    /// Appends a change that leaves the key's state as it is, such as a hint.
    pub(crate) fn append_metadata(&mut self, key: Key, change: Mutation) -> Lsn {
        let id = self.next_lsn(&key);
        self.effects.push(Effect::Append(Append { lsn: id, key, mutation: change }));
        id
    }

    /// Whether a copy counts as stored: its append must be durable.
    pub(crate) fn is_durable(&self, append: Lsn) -> bool {
        append <= self.keys.durable_lsn
    }

    fn next_lsn(&mut self, key: &Key) -> Lsn {
        let ring = self.ring;
        self.fences.on_append(|| ring.partition(key));
        self.keys.last_lsn = self.keys.last_lsn.next();
        self.keys.last_lsn
    }
}
