//! The order of a Redis connection's requests: those for one key run one after the other, all others run concurrently,
//! and the results leave in the order in which the requests arrived.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::iter::successors;

/// The element of [`Pipeline::tails`] for an item that no later item needs to wait for.
const NO_KEY: u64 = 0;

/// A queue of items that complete in any order. An item's position counts all items that were pushed before it.
#[derive(Debug)]
pub(super) struct Pipeline<T> {
    /// The position of the first entry.
    head: u64,
    entries: VecDeque<Entry<T>>,
    /// For each entry, the hash of its key if it is the last unfinished entry with that key. Scanning a few integers is
    /// faster than maintaining a map, and a collision only makes one key wait for another.
    tails: VecDeque<u64>,
    /// The positions of the items that may start.
    runnable: BinaryHeap<Reverse<u64>>,
    running: usize,
    unfinished: usize,
}

#[derive(Debug)]
struct Entry<T> {
    item: T,
    /// The position of the next item with the same key.
    successor: Option<u64>,
    is_finished: bool,
}

impl<T> Default for Pipeline<T> {
    fn default() -> Pipeline<T> {
        Pipeline {
            head: 0,
            entries: VecDeque::new(),
            tails: VecDeque::new(),
            runnable: BinaryHeap::new(),
            running: 0,
            unfinished: 0,
        }
    }
}

impl<T> Pipeline<T> {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of items that have started, but not finished.
    pub(super) fn running(&self) -> usize {
        self.running
    }

    /// Returns the number of items that may start.
    pub(super) fn runnable(&self) -> usize {
        self.runnable.len()
    }

    /// Returns whether an item has yet to start.
    pub(super) fn has_waiting(&self) -> bool {
        self.unfinished > self.running
    }

    /// Returns whether all items before this position have left the pipeline.
    pub(super) fn is_head(&self, position: u64) -> bool {
        position == self.head
    }

    /// Appends an item, which may start once all earlier items with the same `key_hash` have finished.
    pub(super) fn push(&mut self, item: T, key_hash: Option<u64>) {
        let position = self.head + self.entries.len() as u64;
        let tail = key_hash.map_or(NO_KEY, |hash| hash | 1);
        // Unlike `position`, `contains` is vectorised.
        if tail != NO_KEY
            && self.tails.contains(&tail)
            && let Some(index) = self.tails.iter().rposition(|other| *other == tail)
        {
            self.tails[index] = NO_KEY;
            self.entries[index].successor = Some(position);
        } else {
            self.runnable.push(Reverse(position));
        }
        self.unfinished += 1;
        self.tails.push_back(tail);
        self.entries.push_back(Entry { item, successor: None, is_finished: false });
    }

    /// Appends an item that only waits for its turn to leave.
    pub(super) fn push_finished(&mut self, item: T) {
        self.tails.push_back(NO_KEY);
        self.entries.push_back(Entry { item, successor: None, is_finished: true });
    }

    /// Returns the position of the item that would start next.
    pub(super) fn peek(&self) -> Option<u64> {
        self.runnable.peek().map(|Reverse(position)| *position)
    }

    /// Starts the earliest item that may start, and returns its position.
    pub(super) fn start(&mut self) -> Option<u64> {
        let Reverse(position) = self.runnable.pop()?;
        self.running += 1;
        Some(position)
    }

    /// Returns the position of the next item with the same key hash.
    pub(super) fn successor(&self, position: u64) -> Option<u64> {
        self.entries[(position - self.head) as usize].successor
    }

    /// Returns the items that wait for this one, in order.
    pub(super) fn successors(&self, position: u64) -> impl Iterator<Item = &T> {
        successors(self.successor(position), |position| self.successor(*position)).map(|position| self.get(position))
    }

    pub(super) fn last_mut(&mut self) -> Option<&mut T> {
        self.entries.back_mut().map(|entry| &mut entry.item)
    }

    pub(super) fn get(&self, position: u64) -> &T {
        &self.entries[(position - self.head) as usize].item
    }

    pub(super) fn get_mut(&mut self, position: u64) -> &mut T {
        &mut self.entries[(position - self.head) as usize].item
    }

    /// Lets a running item start again. Later items with its key continue to wait.
    pub(super) fn retry(&mut self, position: u64) {
        self.running -= 1;
        self.runnable.push(Reverse(position));
    }

    /// Finishes a running item, so that the next one with its key may start.
    pub(super) fn finish(&mut self, position: u64) {
        self.running -= 1;
        if let Some(successor) = self.mark_finished(position) {
            self.runnable.push(Reverse(successor));
        }
    }

    /// Finishes a running item, starts its successor at once, and returns the position of that.
    pub(super) fn hand_over(&mut self, position: u64) -> u64 {
        self.mark_finished(position).expect("the item has a successor")
    }

    /// Returns the item's successor.
    fn mark_finished(&mut self, position: u64) -> Option<u64> {
        let index = (position - self.head) as usize;
        self.unfinished -= 1;
        self.tails[index] = NO_KEY;
        self.entries[index].is_finished = true;
        self.entries[index].successor
    }

    /// Removes the first item if it has finished.
    pub(super) fn pop(&mut self) -> Option<T> {
        if !self.entries.front()?.is_finished {
            return None;
        }
        self.head += 1;
        self.tails.pop_front();
        self.entries.pop_front().map(|entry| entry.item)
    }

    /// Frees the memory that a burst of items has left behind.
    pub(super) fn shrink_to(&mut self, capacity: usize) {
        self.entries.shrink_to(capacity);
        self.tails.shrink_to(capacity);
        self.runnable.shrink_to(capacity);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    fn pipeline(keys: &str) -> Pipeline<char> {
        let mut pipeline = Pipeline::default();
        for key in keys.chars() {
            pipeline.push(key, Some(u64::from(key) << 1));
        }
        pipeline
    }

    fn start_all(pipeline: &mut Pipeline<char>) -> Vec<u64> {
        from_fn(|| pipeline.start()).collect()
    }

    fn pop_all(pipeline: &mut Pipeline<char>) -> String {
        from_fn(|| pipeline.pop()).collect()
    }

    #[test]
    fn only_items_with_one_key_wait() {
        let mut pipeline = pipeline("abaca");
        assert_eq!(start_all(&mut pipeline), [0, 1, 3]);
        pipeline.finish(1);
        assert!(pipeline.start().is_none() && pipeline.has_waiting());
        pipeline.finish(0);
        assert_eq!(start_all(&mut pipeline), [2]);
        pipeline.finish(2);
        assert_eq!((start_all(&mut pipeline), pipeline.running()), (vec![4], 2));
    }

    #[test]
    fn items_leave_in_order_of_arrival() {
        let mut pipeline = pipeline("ab");
        pipeline.push_finished('!');
        start_all(&mut pipeline);
        pipeline.finish(1);
        assert_eq!(pop_all(&mut pipeline), "");
        pipeline.finish(0);
        assert_eq!(pop_all(&mut pipeline), "ab!");
    }

    #[test]
    fn retry_precedes_later_items_of_its_key() {
        let mut pipeline = pipeline("aa");
        assert_eq!(start_all(&mut pipeline), [0]);
        pipeline.push('b', None);
        pipeline.retry(0);
        assert_eq!(start_all(&mut pipeline), [0, 2]);
    }

    #[test]
    fn finished_item_does_not_block_its_key() {
        let mut pipeline = pipeline("ab");
        start_all(&mut pipeline);
        pipeline.finish(1);
        pipeline.push('b', Some(u64::from('b') << 1));
        assert_eq!(start_all(&mut pipeline), [2]);
    }
}
