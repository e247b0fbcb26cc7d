//! A causal history: which dots of one key were seen, as ranges of counters.
//!
//! An actor counts the writes to all of its keys, so the counters of one key have gaps. Assume that an actor wrote a
//! key with the dots 3, 7 and 9. With each dot, the actor says which was its last dot on this key. So dot 7 alone is
//! the range `(3, 7]`: no dot of the key is in between. Together with dot 3, the range becomes `(0, 7]`. A set of dots
//! therefore has one form, in whatever order the dots arrived. A missing dot is never claimed as seen.
//!
//! A history without gaps is a version vector. With gaps, it equals a version vector with exceptions (Malkhi, Terry,
//! "Concise Version Vectors in WinFS", 2005).
//!
//! A client may retry a write through another node. The first try may then arrive later than the retry, with another
//! dot. So a history also names the operations that were retried and then replaced. No copy of them comes back.

use std::cmp::Reverse;
use std::fmt;

use sloop_wire::types::{ActorId, Dot};
use smallvec::SmallVec;

use super::{OperationHash, Version, VersionExtras};
use crate::limits::MAX_REPLACED_OPERATIONS;

/// All dots of one key that were seen, and the retried operations that were replaced. Ranges are sorted, and no two of
/// them touch. Operations are sorted by hash.
#[derive(PartialEq, Eq, Default, Hash)]
pub struct CausalHistory {
    /// A key with three owners usually has three ranges.
    ranges: SmallVec<[DotRange; 3]>,
    replaced: Box<[ReplacedRetry]>,
}

/// A write has replaced every copy of this operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplacedRetry {
    /// The operation that was replaced.
    pub operation: OperationHash,
    /// The rank of the write. Copies with this rank or a higher one stay.
    pub logical_time: u64,
}

/// Dots of one actor: counters above `after`, up to and including `through`. A range is never empty.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct DotRange {
    /// The actor.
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
        CausalHistory { ranges: SmallVec::from_slice(&self.ranges), replaced: self.replaced.clone() }
    }
}

impl DotRange {
    /// A dot and all lower dots of its actor, as an entry of a version vector.
    pub fn up_to(dot: Dot) -> DotRange {
        DotRange { actor: dot.actor, after: 0, through: dot.counter }
    }

    /// A single dot.
    pub fn single(dot: Dot) -> DotRange {
        DotRange { actor: dot.actor, after: dot.counter.saturating_sub(1), through: dot.counter }
    }
}

impl CausalHistory {
    /// Whether the history has seen `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        let behind = self.ranges.partition_point(|range| (range.actor, range.after) < (dot.actor, dot.counter));
        let range = behind.checked_sub(1).map(|at| self.ranges[at]);
        range.is_some_and(|range| range.actor == dot.actor && dot.counter <= range.through)
    }

    /// The highest counter of `actor` that the history has seen; 0 for none.
    pub fn max_counter(&self, actor: ActorId) -> u64 {
        let behind = self.ranges.partition_point(|range| range.actor <= actor);
        let last = behind.checked_sub(1).map(|at| self.ranges[at]);
        last.filter(|range| range.actor == actor).map_or(0, |range| range.through)
    }

    /// Whether this history has seen everything that `other` has seen.
    pub fn descends(&self, other: &CausalHistory) -> bool {
        let mut both = self.clone();
        both.join(other);
        both == *self
    }

    /// Whether this history has seen every dot that `other` has seen. Replaced operations do not count.
    pub fn covers_all(&self, other: &CausalHistory) -> bool {
        other.ranges.iter().all(|range| {
            let at = self.ranges.partition_point(|own| (own.actor, own.through) < (range.actor, range.through));
            self.ranges.get(at).is_some_and(|own| own.actor == range.actor && own.after <= range.after)
        })
    }

    /// Marks a range of dots as seen.
    pub fn insert(&mut self, new: DotRange) {
        if new.through <= new.after {
            return;
        }
        // Decoders add ranges in their order.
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

    /// Marks everything that `other` has seen as seen.
    pub fn join(&mut self, other: &CausalHistory) {
        other.ranges.iter().for_each(|range| self.insert(*range));
        if self.replaced != other.replaced {
            self.mark_replaced(other.replaced.iter().copied());
        }
    }

    /// Marks a version as replaced by a write of this rank. If a retry created the version, the history also names its
    /// operation. So other replicas need not remember the operation.
    pub(super) fn mark_version_replaced(&mut self, version: &Version, rank: u64) {
        self.insert(DotRange::single(version.dot));
        if let Some(VersionExtras { operation: Some(operation), is_retry: true, .. }) = version.extras.as_deref() {
            self.mark_replaced([ReplacedRetry { operation: operation.hash(), logical_time: rank }]);
        }
    }

    /// Marks operations as replaced. The highest rank of each counts. Beyond [`MAX_REPLACED_OPERATIONS`], the history
    /// forgets those that were replaced first.
    pub fn mark_replaced(&mut self, operations: impl IntoIterator<Item = ReplacedRetry>) {
        let mut operations = operations.into_iter().peekable();
        if operations.peek().is_none() {
            return;
        }
        self.set_replaced(self.replaced.iter().copied().chain(operations).collect());
    }

    /// Kept apart from [`CausalHistory::mark_replaced`], so that the sorts are not compiled for each type of iterator.
    fn set_replaced(&mut self, mut all: Vec<ReplacedRetry>) {
        all.sort_unstable_by_key(|replaced| (replaced.operation, Reverse(replaced.logical_time)));
        all.dedup_by_key(|replaced| replaced.operation);
        if MAX_REPLACED_OPERATIONS < all.len() {
            all.sort_unstable_by_key(|replaced| Reverse((replaced.logical_time, replaced.operation)));
            all.truncate(MAX_REPLACED_OPERATIONS);
            all.sort_unstable_by_key(|replaced| replaced.operation);
        }
        self.replaced = all.into();
    }

    /// The rank of the write that replaced this operation; 0 if no such write is known.
    pub fn replaced_at(&self, operation: OperationHash) -> u64 {
        let at = self.replaced.binary_search_by_key(&operation, |replaced| replaced.operation);
        at.map_or(0, |at| self.replaced[at].logical_time)
    }

    /// The retried operations that were replaced, by hash.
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

    /// The last dot of each range.
    pub fn dots(&self) -> impl ExactSizeIterator<Item = Dot> {
        self.ranges.iter().map(|range| Dot { actor: range.actor, counter: range.through })
    }

    /// All ranges, sorted by actor and counter.
    #[inline]
    pub fn ranges(&self) -> &[DotRange] {
        &self.ranges
    }
}

/// A version vector: these dots, and all lower dots of their actors.
impl FromIterator<Dot> for CausalHistory {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        dots.into_iter().map(DotRange::up_to).collect()
    }
}

impl FromIterator<DotRange> for CausalHistory {
    fn from_iter<I: IntoIterator<Item = DotRange>>(ranges: I) -> Self {
        let mut history = CausalHistory::default();
        ranges.into_iter().for_each(|range| history.insert(range));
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
