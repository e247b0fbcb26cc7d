//! The causal history of a key: the dots that have been seen, stored as ranges of counters.
//!
//! An actor has one counter for all of its keys, so the counters of a single key have gaps. To close them, each write
//! also covers the counters since the actor's previous write to that key. If an actor writes a key with the dots 3, 7
//! and 9, then dot 7 alone is the range `(3, 7]`, and together with dot 3 it becomes `(0, 7]`. The representation is
//! therefore independent of the order in which dots arrive, and never covers a dot that is missing.
//!
//! A history without gaps is a version vector (Dynamo's vector clock). With gaps, it is a version vector with
//! exceptions (Malkhi and Terry, "Concise Version Vectors in WinFS", 2005).
//!
//! If a client retries a write through another node, the first attempt may arrive after the retry, with a different
//! dot. A history therefore also lists retried operations that have been replaced, so that no duplicate resurrects
//! them.

use std::cmp::Reverse;
use std::fmt;

use sloop_wire::types::{ActorId, Dot};
use smallvec::SmallVec;

use super::{OperationHash, Version, VersionExtras};
use crate::limits::MAX_REPLACED_OPERATIONS;

/// The causal history of one key: the dots that have been seen, and the retried operations that have been replaced.
/// Ranges are sorted and neither overlap nor touch. Operations are sorted by hash.
#[derive(PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct CausalHistory {
    /// A key with three replicas usually has three ranges.
    ranges: SmallVec<DotRange, 3>,
    replaced: Box<[ReplacedRetry]>,
}

/// Records that a write has replaced all duplicates of a retried operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplacedRetry {
    /// The operation that was replaced.
    pub operation: OperationHash,
    /// The logical time of the replacing write. Duplicates at this time or later survive.
    pub logical_time: u64,
}

/// A non-empty range of one actor's dots, with counters in `(after, through]`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DotRange {
    /// The actor that created the dots.
    pub actor: ActorId,
    /// The counter before the first one in the range.
    pub after: u64,
    /// The last counter in the range.
    pub through: u64,
}

/// Copies all ranges at once. The derived implementation would copy them one by one, and every write clones several
/// histories.
impl Clone for CausalHistory {
    fn clone(&self) -> CausalHistory {
        CausalHistory { ranges: self.ranges[..].into(), replaced: self.replaced.clone() }
    }
}

impl DotRange {
    /// Returns the range of a dot and all lower dots of its actor, like an entry of a version vector.
    pub fn up_to(dot: Dot) -> DotRange {
        DotRange { actor: dot.actor, after: 0, through: dot.counter }
    }

    /// Returns the range that contains only `dot`.
    pub fn single(dot: Dot) -> DotRange {
        DotRange { actor: dot.actor, after: dot.counter.saturating_sub(1), through: dot.counter }
    }
}

impl CausalHistory {
    /// Returns whether the history contains `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        let end = self.ranges.partition_point(|range| (range.actor, range.after) < (dot.actor, dot.counter));
        let range = end.checked_sub(1).map(|index| self.ranges[index]);
        range.is_some_and(|range| range.actor == dot.actor && dot.counter <= range.through)
    }

    /// Returns the highest counter of `actor` in the history, or 0 if there is none.
    pub fn max_counter(&self, actor: ActorId) -> u64 {
        let end = self.ranges.partition_point(|range| range.actor <= actor);
        let last = end.checked_sub(1).map(|index| self.ranges[index]);
        last.filter(|range| range.actor == actor).map_or(0, |range| range.through)
    }

    /// Returns whether this history contains all dots and replaced operations of `other`.
    pub fn descends(&self, other: &CausalHistory) -> bool {
        if other.replaced.is_empty() {
            return self.covers_all(other);
        }
        let mut both = self.clone();
        both.join(other);
        both == *self
    }

    /// Returns whether this history contains all dots of `other`, ignoring replaced operations.
    pub fn covers_all(&self, other: &CausalHistory) -> bool {
        other.ranges.iter().all(|range| {
            let index = self.ranges.partition_point(|own| (own.actor, own.through) < (range.actor, range.through));
            self.ranges.get(index).is_some_and(|own| own.actor == range.actor && own.after <= range.after)
        })
    }

    /// Adds a range of dots, merging it with those that it overlaps or touches.
    pub fn insert(&mut self, new: DotRange) {
        if new.through <= new.after {
            return;
        }
        // Fast path: decoders insert ranges in order.
        if self.ranges.last().is_none_or(|last| (last.actor, last.through) < (new.actor, new.after)) {
            return self.ranges.push(new);
        }
        let from = self.ranges.partition_point(|old| (old.actor, old.through) < (new.actor, new.after));
        let to = self.ranges.partition_point(|old| (old.actor, old.after) <= (new.actor, new.through));
        if from == to {
            return self.ranges.insert(from, new);
        }
        let through = self.ranges[to - 1].through.max(new.through);
        let first = &mut self.ranges[from];
        first.after = first.after.min(new.after);
        first.through = through;
        if from + 1 < to {
            self.ranges.drain(from + 1..to);
        }
    }

    /// Adds all dots and replaced operations of `other`.
    pub fn join(&mut self, other: &CausalHistory) {
        for range in &other.ranges {
            self.insert(*range);
        }
        if self.replaced != other.replaced {
            self.mark_replaced(other.replaced.iter().copied());
        }
    }

    /// Marks a version as replaced by a write at `logical_time`. If a retry created the version, its operation is
    /// recorded too, so that other replicas need no entry in their deduplication table.
    pub(super) fn mark_version_replaced(&mut self, version: &Version, logical_time: u64) {
        self.insert(DotRange::single(version.dot));
        if let Some(VersionExtras { operation: Some(operation), is_retry: true, .. }) = version.extras.as_deref() {
            self.mark_replaced([ReplacedRetry { operation: operation.hash(), logical_time }]);
        }
    }

    /// Marks operations as replaced, keeping the highest logical time of each. When the list is full, the entries with
    /// the lowest logical times are evicted.
    pub fn mark_replaced(&mut self, operations: impl IntoIterator<Item = ReplacedRetry>) {
        let mut operations = operations.into_iter().peekable();
        if operations.peek().is_none() {
            return;
        }
        self.set_replaced(self.replaced.iter().copied().chain(operations).collect());
    }

    /// The non-generic part of [`CausalHistory::mark_replaced`], so that the sorts are compiled only once.
    fn set_replaced(&mut self, mut all: Vec<ReplacedRetry>) {
        all.sort_unstable_by_key(|replaced| (replaced.operation, Reverse(replaced.logical_time)));
        all.dedup_by_key(|replaced| replaced.operation);
        if all.len() > MAX_REPLACED_OPERATIONS {
            all.sort_unstable_by_key(|replaced| Reverse((replaced.logical_time, replaced.operation)));
            all.truncate(MAX_REPLACED_OPERATIONS);
            all.sort_unstable_by_key(|replaced| replaced.operation);
        }
        self.replaced = all.into();
    }

    /// Returns the logical time of the write that replaced an operation, or 0 if none is known.
    pub fn replaced_at(&self, operation: OperationHash) -> u64 {
        let index = self.replaced.binary_search_by_key(&operation, |replaced| replaced.operation);
        index.map_or(0, |index| self.replaced[index].logical_time)
    }

    /// Returns the retried operations that were replaced, sorted by hash.
    pub fn replaced(&self) -> &[ReplacedRetry] {
        &self.replaced
    }

    /// Returns a copy with at most `max` ranges, preferring those that cover one of `dots`.
    #[cold]
    pub(super) fn truncated(&self, max: usize, mut dots: Vec<Dot>) -> CausalHistory {
        dots.sort_unstable();
        let (mut ranges, others): (Vec<DotRange>, Vec<DotRange>) = self.ranges.iter().partition(|range| {
            let next = dots.partition_point(|dot| (dot.actor, dot.counter) <= (range.actor, range.after));
            dots.get(next).is_some_and(|dot| dot.actor == range.actor && dot.counter <= range.through)
        });
        ranges.extend(others);
        ranges.truncate(max);
        ranges.sort_unstable_by_key(|range| (range.actor, range.after));
        CausalHistory { ranges: ranges.into(), replaced: self.replaced.clone() }
    }

    /// Returns the last dot of each range.
    pub fn dots(&self) -> impl ExactSizeIterator<Item = Dot> {
        self.ranges.iter().map(|range| Dot { actor: range.actor, counter: range.through })
    }

    /// Returns all ranges, sorted by actor and counter.
    #[inline]
    pub fn ranges(&self) -> &[DotRange] {
        &self.ranges
    }
}

/// Builds a version vector, which covers each dot and all lower dots of its actor.
impl FromIterator<Dot> for CausalHistory {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        dots.into_iter().map(DotRange::up_to).collect()
    }
}

impl FromIterator<DotRange> for CausalHistory {
    fn from_iter<I: IntoIterator<Item = DotRange>>(ranges: I) -> Self {
        let mut history = CausalHistory::default();
        for range in ranges {
            history.insert(range);
        }
        history
    }
}

impl fmt::Debug for CausalHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(&self.ranges).entries(&self.replaced).finish()
    }
}

impl fmt::Debug for DotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.after {
            0 => write!(f, "{}:{}", self.actor, self.through),
            after => write!(f, "{}:({after}, {}]", self.actor, self.through),
        }
    }
}
