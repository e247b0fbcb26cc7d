//! Hinted handoff (Dynamo, §4.6): the index of a shard's hints, which `repair/hint_replay.rs` delivers.
//!
//! A hint names only a key and a target; the data is the key's versions, which are stored like any others. A hint is
//! durable until its target has the data, so delivery resumes after a restart. A hint that counted towards W is never
//! dropped. Any other hint is dropped at the memory limit, and anti-entropy then repairs the partition.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use sloop_wire::ring::Partition;
use sloop_wire::timeouts::MIN_BACKLOG_AGE;
use sloop_wire::types::{Instant, Key, NodeId};

use crate::causality::Replacement;
use crate::causality::dedup::{KeyHash, ReplacedOperation};
use crate::ids::Lsn;
use crate::io::Hint;
use crate::limits::{
    ANNOUNCEMENT_INTERVAL, HINT_RETRY_DELAY, MAX_BACKGROUND_BYTES_IN_FLIGHT, MAX_HINT_OPERATIONS, MAX_HINTS_IN_FLIGHT,
    MIN_HINTS_IN_FLIGHT,
};
use crate::throttle::pipelining::MessageSize;

/// Memory per hint in bytes, excluding its key.
const HINT_BYTES: usize = 96;

/// Memory per replaced operation in bytes.
const REPLACEMENT_BYTES: usize = size_of::<Replacement>();

/// The hints of one shard.
#[derive(Debug, Default)]
pub(crate) struct HintTable {
    /// Whether hints are stored for all writes that a replica misses, rather than only those that count towards W.
    pub(crate) stores_all: bool,
    /// Partitions in which a replica lacks data that no hint covers.
    pub(crate) incomplete_partitions: BTreeSet<Partition>,
    targets: BTreeMap<NodeId, TargetHints>,
    /// For each key, the operations that were replaced while a target lacked the key, oldest first. They are sent with
    /// the hint, because the key's latest versions may no longer list them all.
    replaced_operations: BTreeMap<Key, VecDeque<Replacement>>,
    bytes: usize,
    max_bytes: usize,
    count: usize,
    /// The time of the last tick, which is the timestamp of new hints.
    now: Instant,
}

/// The hints for one target.
#[derive(Debug)]
struct TargetHints {
    keys: BTreeMap<Key, StoredHint>,
    /// Number of hints per timestamp.
    counts_by_timestamp: BTreeMap<Instant, usize>,
    /// Whether the target has missed a write for which no hint could be stored.
    is_incomplete: bool,
    in_flight: usize,
    /// Maximum number of hints in flight. It grows by one with each success, and halves with each failure (AIMD).
    window: usize,
    hint_size: MessageSize,
    /// The end of the backoff after a failure.
    pause_until: Instant,
    /// The last key that was sent; the next delivery continues after this key.
    cursor: Option<Key>,
}

#[derive(Clone, Copy, Debug)]
struct StoredHint {
    counted: bool,
    /// The hint's WAL record, which must be durable before the hint is sent.
    lsn: Lsn,
    /// Whether the hint is being delivered, or is [held](HintTable::hold).
    in_flight: bool,
    not_before: Instant,
    since: Instant,
    /// When its last delivery started.
    sent_at: Instant,
}

/// A hint that is being delivered. If the hint is renewed in the meantime, it is delivered again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HintDelivery {
    pub(crate) target: NodeId,
    pub(crate) key: Key,
    pub(crate) lsn: Lsn,
}

impl TargetHints {
    fn forget_timestamp(&mut self, since: Instant) {
        if let Entry::Occupied(mut count) = self.counts_by_timestamp.entry(since) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl HintTable {
    /// Creates the table from the `stored` hints and `replaced` operations. `lost` holds the partitions whose data this
    /// node has lost, possibly including hints.
    pub(crate) fn new(
        stores_all: bool,
        max_bytes: usize,
        stored: Vec<(Key, Hint)>,
        replaced: &[ReplacedOperation],
        lost: BTreeSet<Partition>,
    ) -> HintTable {
        let mut hints = HintTable { stores_all, max_bytes, incomplete_partitions: lost, ..HintTable::default() };
        let mut keys = BTreeMap::new();
        for (key, Hint { target, counted }) in stored {
            keys.insert(KeyHash::of(&key), key.clone());
            hints.insert(target, key, counted, Lsn::default());
        }
        for operation in replaced {
            if let Some(key) = keys.get(&operation.key) {
                hints.record_replaced(key, &[operation.replacement]);
            }
        }
        hints
    }

    /// Returns whether the hints are below their memory limit.
    pub(crate) fn has_capacity(&self) -> bool {
        self.bytes < self.max_bytes
    }

    /// Returns whether there is room for a hint that does not count towards W. These leave a quarter of the memory
    /// free, so that a long outage of some replicas does not prevent sloppy quorums for the others.
    pub(crate) fn has_capacity_for_uncounted(&self) -> bool {
        self.bytes < self.max_bytes - self.max_bytes / 4
    }

    /// Adds a hint, or renews the hint that the key already has for this target.
    pub(crate) fn insert(&mut self, target: NodeId, key: Key, counted: bool, lsn: Lsn) {
        let target_hints = self.targets.entry(target).or_insert_with(|| TargetHints {
            keys: BTreeMap::new(),
            counts_by_timestamp: BTreeMap::new(),
            is_incomplete: false,
            in_flight: 0,
            window: MIN_HINTS_IN_FLIGHT,
            hint_size: MessageSize::default(),
            pause_until: Instant::default(),
            cursor: None,
        });
        let bytes = HINT_BYTES + key.as_bytes().len();
        match target_hints.keys.get_mut(&key) {
            Some(hint) => {
                hint.counted |= counted;
                hint.lsn = lsn;
            }
            None => {
                let hint = StoredHint {
                    counted,
                    lsn,
                    in_flight: false,
                    not_before: Instant(0),
                    since: self.now,
                    sent_at: self.now,
                };
                target_hints.keys.insert(key, hint);
                *target_hints.counts_by_timestamp.entry(self.now).or_default() += 1;
                self.bytes += bytes;
                self.count += 1;
            }
        }
    }

    /// Returns whether the key has a hint for this target that counted towards W.
    pub(crate) fn is_counted(&self, target: NodeId, key: &Key) -> bool {
        self.targets.get(&target).and_then(|target_hints| target_hints.keys.get(key)).is_some_and(|hint| hint.counted)
    }

    /// Returns whether the key has a hint for this target.
    pub(crate) fn contains(&self, target: NodeId, key: &Key) -> bool {
        self.targets.get(&target).is_some_and(|target_hints| target_hints.keys.contains_key(key))
    }

    /// Returns whether there is any hint for this target.
    pub(crate) fn has_target(&self, target: NodeId) -> bool {
        self.targets.contains_key(&target)
    }

    /// Returns the keys that have a hint for each of these targets.
    pub(crate) fn keys_missed_by_all(&self, targets: Vec<NodeId>) -> impl Iterator<Item = &Key> {
        let fewest = targets.iter().map(|target| self.targets.get(target).map(|hints| &hints.keys));
        let candidates =
            fewest.min_by_key(|keys| keys.map(BTreeMap::len)).flatten().into_iter().flat_map(BTreeMap::keys);
        candidates.filter(move |key| targets.iter().all(|target| self.contains(*target, key)))
    }

    /// Returns whether the key has a hint for any target.
    pub(crate) fn has_hint(&self, key: &Key) -> bool {
        self.targets.values().any(|target_hints| target_hints.keys.contains_key(key))
    }

    /// Records replaced operations to send with the key's hints. Does nothing once half of the memory limit is in use.
    pub(crate) fn record_replaced(&mut self, key: &Key, replaced: &[Replacement]) {
        if replaced.is_empty() || self.count == 0 || self.bytes >= self.max_bytes / 2 || !self.has_hint(key) {
            return;
        }
        let operations = self.replaced_operations.entry(key.clone()).or_default();
        let before = operations.len();
        operations.extend(replaced);
        operations.drain(..operations.len().saturating_sub(MAX_HINT_OPERATIONS));
        self.bytes = self.bytes + operations.len() * REPLACEMENT_BYTES - before * REPLACEMENT_BYTES;
    }

    /// Returns the operations on a key that were replaced while a target lacked it.
    pub(crate) fn replaced(&self, key: &Key) -> Box<[Replacement]> {
        self.replaced_operations.get(key).into_iter().flatten().copied().collect()
    }

    /// Returns all nodes for which there are hints.
    pub(crate) fn targets(&self) -> Vec<NodeId> {
        self.targets.keys().copied().collect()
    }

    /// Returns the durable hints to send to the target now, and marks them as in flight. Up to `local_window` hints may
    /// be in flight, and `extra_bytes` more because of the target's distance.
    pub(crate) fn next_batch(
        &mut self,
        target: NodeId,
        local_window: usize,
        extra_bytes: usize,
        now: Instant,
        durable: Lsn,
    ) -> Vec<HintDelivery> {
        let Some(target_hints) = self.targets.get_mut(&target) else { return Vec::new() };
        let size = target_hints.hint_size;
        let max_window = (local_window + size.count_in(extra_bytes)).min(size.count_in(MAX_BACKGROUND_BYTES_IN_FLIGHT));
        target_hints.window = target_hints.window.min(max_window.max(1));
        let free_slots = target_hints.window.saturating_sub(target_hints.in_flight);
        if free_slots == 0 || now < target_hints.pause_until {
            return Vec::new();
        }
        let from = target_hints.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut due = Vec::new();
        for (key, hint) in target_hints.keys.range_mut::<Key, _>((from, Bound::Unbounded)) {
            if due.len() == free_slots {
                break;
            }
            if !hint.in_flight && now >= hint.not_before && hint.lsn <= durable {
                hint.in_flight = true;
                hint.sent_at = self.now;
                due.push(HintDelivery { target, key: key.clone(), lsn: hint.lsn });
            }
        }
        // After the last key, the next call wraps around to the first.
        target_hints.cursor = if due.len() == free_slots { due.last().map(|due| due.key.clone()) } else { None };
        target_hints.in_flight += due.len();
        due
    }

    /// Records the size of a hint that is being sent, in bytes.
    pub(crate) fn on_sent(&mut self, target: NodeId, bytes: usize) {
        if let Some(target_hints) = self.targets.get_mut(&target) {
            target_hints.hint_size.record(bytes);
        }
    }

    /// Records a successful delivery. Returns true if the hint is deleted, and false if it has been renewed.
    pub(crate) fn on_delivered(&mut self, delivery: &HintDelivery) -> bool {
        let target_hints = self.finish(delivery);
        target_hints.window = (target_hints.window + 1).min(MAX_HINTS_IN_FLIGHT);
        let hint = target_hints.keys.get_mut(&delivery.key).expect("a hint stays while it is in flight");
        let is_current = hint.lsn == delivery.lsn;
        if is_current {
            self.remove(delivery.target, &delivery.key);
        } else {
            // Only the writes since the start of this delivery are left.
            *target_hints.counts_by_timestamp.entry(hint.sent_at).or_default() += 1;
            let since = std::mem::replace(&mut hint.since, hint.sent_at);
            target_hints.forget_timestamp(since);
        }
        is_current
    }

    /// Records a failed delivery, which backs off from the target and halves its window.
    pub(crate) fn on_failed(&mut self, delivery: &HintDelivery, now: Instant) {
        let target_hints = self.finish(delivery);
        target_hints.window = (target_hints.window / 2).max(MIN_HINTS_IN_FLIGHT);
        target_hints.pause_until = now + HINT_RETRY_DELAY;
    }

    /// Tries one hint again later, because its key is unreadable or the target is getting it from another node.
    pub(crate) fn postpone(&mut self, delivery: &HintDelivery, now: Instant) {
        self.finish(delivery);
        self.hint_mut(delivery).not_before = now + ANNOUNCEMENT_INTERVAL;
    }

    /// Keeps a new hint from being delivered, because the write itself is still in flight.
    pub(crate) fn hold(&mut self, held: &HintDelivery) {
        self.hint_mut(held).in_flight = true;
    }

    /// Ends the hold on a hint. Returns true if the hint is deleted, because its target `has_stored` the write and has
    /// missed no other one.
    pub(crate) fn release(&mut self, held: &HintDelivery, has_stored: bool) -> bool {
        let hint = self.hint_mut(held);
        hint.in_flight = false;
        let is_obsolete = has_stored && hint.lsn == held.lsn;
        if is_obsolete {
            self.remove(held.target, &held.key);
        }
        is_obsolete
    }

    fn hint_mut(&mut self, HintDelivery { target, key, .. }: &HintDelivery) -> &mut StoredHint {
        let hint = self.targets.get_mut(target).and_then(|target_hints| target_hints.keys.get_mut(key));
        hint.expect("a hint stays while it is in flight")
    }

    /// Marks a hint as no longer in flight, and returns the hints of its target.
    fn finish(&mut self, delivery: &HintDelivery) -> &mut TargetHints {
        let target_hints = self.targets.get_mut(&delivery.target).expect("a target stays while it has hints");
        target_hints.keys.get_mut(&delivery.key).expect("a hint stays until it is delivered").in_flight = false;
        target_hints.in_flight -= 1;
        target_hints
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns the memory used by all hints, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the timestamp for new hints.
    pub(crate) fn tick(&mut self, now: Instant) {
        self.now = now;
    }

    /// Returns the timestamp of the oldest hint. Hints that were recovered from disk have the time of startup.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.targets.values().filter_map(|target_hints| target_hints.counts_by_timestamp.keys().next()).min().copied()
    }

    /// Records that a hint for this target could not be stored.
    pub(crate) fn on_dropped(&mut self, target: NodeId) {
        if let Some(target_hints) = self.targets.get_mut(&target) {
            target_hints.is_incomplete = true;
        }
    }

    /// Returns how many hints a target should wait for: those that are at least [`MIN_BACKLOG_AGE`] old, or none if it
    /// has to scan anyway because others were dropped.
    pub(crate) fn backlog(&self, target: NodeId) -> usize {
        let Some(target_hints) = self.targets.get(&target).filter(|hints| !hints.is_incomplete) else { return 0 };
        let recent = target_hints.counts_by_timestamp.iter().rev();
        let recent = recent.take_while(|(since, _)| self.now.since(**since) < MIN_BACKLOG_AGE);
        target_hints.keys.len() - recent.map(|(_, count)| count).sum::<usize>()
    }

    fn remove(&mut self, target: NodeId, key: &Key) {
        let target_hints = self.targets.get_mut(&target).expect("the caller has just found the target");
        if let Some(StoredHint { since, .. }) = target_hints.keys.remove(key) {
            target_hints.forget_timestamp(since);
        }
        self.bytes -= HINT_BYTES + key.as_bytes().len();
        self.count -= 1;
        if target_hints.keys.is_empty() && target_hints.in_flight == 0 {
            self.targets.remove(&target);
        }
        if !self.has_hint(key) {
            self.bytes -=
                self.replaced_operations.remove(key).map_or(0, |operations| operations.len() * REPLACEMENT_BYTES);
        }
    }
}

#[cfg(test)]
mod tests;
