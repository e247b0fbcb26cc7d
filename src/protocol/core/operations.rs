//! The memory of replaced operations.
//!
//! A client may retry a write through another node, while the first try still waits somewhere. If another write then
//! replaces what the retry wrote, the late first try must not bring the old value back. So a replica remembers which
//! operations were replaced: for `OPERATION_MEMORY`, and up to a number of operations. It forgets the oldest first. An
//! operation that was not replaced is named by its version in the key's set.
//!
//! The same id on another key is another operation.

use std::collections::VecDeque;

use sloop_wire::types::{Instant, Key};

use crate::causality::{OperationHash, Replacement, VersionSet};
use crate::config::{OPERATION_MEMORY, OPERATIONS_BYTES_MAX, OPERATIONS_MAX};
use crate::ids::AppendId;
use crate::mutants::{ActiveMutant, Mutant};
use crate::table::Table;

/// The replaced operations. Their number, bytes and age are limited.
#[derive(Debug)]
pub(crate) struct Operations {
    /// For each key and operation: the write that replaced the operation, and the append that makes this durable.
    replaced: Table<(Key, OperationHash), (Replacement, AppendId)>,
    by_age: VecDeque<(Instant, Key, OperationHash)>,
    bytes: usize,
    mutant: ActiveMutant,
}

impl Operations {
    /// An empty memory, whose table hashes by `seed`.
    pub(crate) fn new(seed: u64, mutant: ActiveMutant) -> Operations {
        Operations { replaced: Table::new(seed), by_age: VecDeque::new(), bytes: 0, mutant }
    }

    /// Returns what replaced an operation on `key`, if this replica remembers it and `set` has seen that write.
    pub(crate) fn replacement(&self, key: &Key, operation: OperationHash, set: &VersionSet) -> Option<Replacement> {
        let (known, _) = self.replaced.get(&self.place(key, operation))?;
        set.history().covers(known.by).then_some(*known)
    }

    /// Returns the rank of that write, or 0 if there is none.
    pub(crate) fn rank_over(&self, key: &Key, operation: OperationHash, set: &VersionSet) -> u64 {
        self.replacement(key, operation, set).map_or(0, |replacement| replacement.rank)
    }

    /// Remembers that an operation was replaced. A later call for the same operation overwrites an earlier one.
    pub(crate) fn remember(&mut self, now: Instant, key: &Key, replacement: Replacement, append: AppendId) {
        let place = self.place(key, replacement.operation);
        if self.replaced.insert(place, (replacement, append)).is_none() {
            self.bytes += key.as_bytes().len();
            self.by_age.push_back((now, key.clone(), replacement.operation));
        }
    }

    /// Removes the oldest operation and returns it, if it is too old or there are too many.
    pub(crate) fn next_forgotten(&mut self, now: Instant) -> Option<(Key, OperationHash)> {
        let (since, ..) = self.by_age.front()?;
        let old = now.since(*since) >= OPERATION_MEMORY;
        let crowded = self.replaced.len() > OPERATIONS_MAX || self.bytes > OPERATIONS_BYTES_MAX;
        if !old && !crowded {
            return None;
        }
        let (_, key, operation) = self.by_age.pop_front()?;
        self.replaced.remove(&self.place(&key, operation));
        self.bytes -= key.as_bytes().len();
        Some((key, operation))
    }

    /// The log has failed: forgets operations whose replacement was not durable at this append.
    pub(crate) fn forget_after(&mut self, durable: AppendId) {
        for (now, key, operation) in std::mem::take(&mut self.by_age) {
            let place = self.place(&key, operation);
            if self.replaced.remove_if(&place, |(_, append)| durable < *append).is_none() {
                self.by_age.push_back((now, key, operation));
            } else {
                self.bytes -= key.as_bytes().len();
            }
        }
    }

    /// The number of operations.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.replaced.len()
    }

    /// The entry of an operation in the table.
    fn place(&self, key: &Key, operation: OperationHash) -> (Key, OperationHash) {
        let key =
            if self.mutant.is(Mutant::IdAlone) { Key::new("any").expect("three bytes are a key") } else { key.clone() };
        (key, operation)
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, Dot};

    use super::*;
    use crate::causality::DotRange;

    const BY: Dot = Dot { actor: ActorId(1), counter: 1 };

    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    fn replacement(operation: u64, rank: u64) -> Replacement {
        Replacement { operation: OperationHash(operation), rank, by: BY }
    }

    /// A set that has seen dots up to this one.
    fn seen(through: u64) -> VersionSet {
        let history = [DotRange::up_to(Dot { counter: through, ..BY })].into_iter().collect();
        VersionSet::new(history, vec![]).unwrap()
    }

    fn operations(count: u64, bytes_of_key: usize) -> Operations {
        let mut operations = Operations::new(7, ActiveMutant::NONE);
        for n in 0..count {
            operations.remember(Instant(0), &key(&"k".repeat(bytes_of_key)), replacement(n, 1), AppendId(n));
        }
        operations
    }

    #[test]
    fn a_replaced_operation_is_known_for_its_key_and_for_sets_that_saw_the_replacing_write() {
        let mut operations = Operations::new(7, ActiveMutant::NONE);
        operations.remember(Instant(0), &key("a"), replacement(7, 3), AppendId(1));
        operations.remember(Instant(0), &key("a"), replacement(7, 5), AppendId(1));

        let rank = |name, set: &VersionSet| operations.rank_over(&key(name), OperationHash(7), set);
        assert_eq!((rank("a", &seen(1)), rank("b", &seen(1)), rank("a", &seen(0))), (5, 0, 0));
        assert_eq!(operations.len(), 1);
    }

    #[test]
    fn the_memory_is_bounded_by_time_by_count_and_by_bytes() {
        let mut some = operations(OPERATIONS_MAX as u64 + 1, 1);
        assert_eq!(some.next_forgotten(Instant(1)), Some((key("k"), OperationHash(0))), "the oldest goes first");
        assert_eq!(some.next_forgotten(Instant(1)), None, "the rest is within the bound");
        assert!(some.next_forgotten(Instant(0) + OPERATION_MEMORY).is_some(), "ten minutes later all go");

        let mut large = operations(OPERATIONS_BYTES_MAX as u64 / 1_024 + 2, 1_024);
        assert_eq!(std::iter::from_fn(|| large.next_forgotten(Instant(1))).count(), 2);
    }

    #[test]
    fn operations_whose_replacement_is_not_durable_are_forgotten() {
        let mut some = operations(4, 1);
        some.forget_after(AppendId(1));
        assert_eq!([0, 1, 2, 3].map(|n| some.rank_over(&key("k"), OperationHash(n), &seen(1))), [1, 1, 0, 0]);
        assert_eq!((some.by_age.len(), some.bytes), (2, 2));
    }
}
