//! Operation ids for writes that arrive without one.
//!
//! A register keeps one result for each writer, and a writer may have one write in flight on a key. Each key therefore
//! uses only as many writers as it has concurrent writes.

use std::time::Duration;

use sloop_wire::limits::MAX_OPERATION_LEAD;
use sloop_wire::message::{OperationNumber, ServerError};
use sloop_wire::types::{Key, WallTime};
use smallvec::SmallVec;

use crate::collections::table::Table;

/// The bits that are set in the writers of all nodes.
const NODE_WRITER_BITS: u64 = 0xffff << 48;

/// Returns whether a node has chosen this id or has checked it with [`check_client_id`], so that its number is the time
/// on some node's clock.
pub(super) fn is_node_id(id: OperationNumber) -> bool {
    id.writer & NODE_WRITER_BITS == NODE_WRITER_BITS
}

/// Rejects a client's id that could pass for a node's, unless its number is plausible.
pub(super) fn check_client_id(id: OperationNumber, is_retry: bool, now: WallTime) -> Result<(), ServerError> {
    let now = now.0.saturating_mul(1_000);
    if !is_node_id(id) || Duration::from_micros(id.number.saturating_sub(now)) <= MAX_OPERATION_LEAD {
        Ok(())
    } else if is_retry {
        Err(ServerError::OperationTooOld { forgotten: 0, now, is_retry })
    } else {
        Err(ServerError::OperationAhead { number: id.number, now })
    }
}

/// The writers of one shard. The reusable ones count up from `first`, and the single-use ones count down.
#[derive(Debug)]
pub(super) struct Writers {
    first: u64,
    last_single_use: u64,
    last_number: u64,
    /// How often the cluster time has gone far back. Each period has writers of its own.
    period: u64,
    keys: Table<Key, KeyWriters>,
}

/// The writers of a key that has writes in flight.
#[derive(Debug, Default)]
struct KeyWriters {
    count: usize,
    idle: SmallVec<u64, 1>,
}

impl Writers {
    pub(super) fn new(seed: u64, first: u64) -> Writers {
        Writers { first, last_single_use: first, last_number: 0, period: 0, keys: Table::new(seed) }
    }

    /// Returns a writer that has no write in flight on the key.
    pub(super) fn acquire(&mut self, key: &Key) -> u64 {
        let Some(writers) = self.keys.get_mut(key) else {
            self.keys.insert(key.clone(), KeyWriters { count: 1, ..KeyWriters::default() });
            return self.first;
        };
        writers.idle.pop().unwrap_or_else(|| {
            writers.count += 1;
            self.first.wrapping_add(writers.count as u64 - 1)
        })
    }

    pub(super) fn release(&mut self, key: &Key, writer: u64) {
        if self.keys.remove_if(key, |writers| writers.idle.len() + 1 == writers.count).is_none()
            && let Some(writers) = self.keys.get_mut(key)
        {
            writers.idle.push(writer);
        }
    }

    /// Returns a new id, whose number is at least the cluster time in microseconds.
    pub(super) fn next_id(&mut self, writer: u64, now: WallTime) -> OperationNumber {
        let now = now.0.saturating_mul(1_000);
        // Keys reject numbers from the future, and a writer's numbers must not decrease.
        if Duration::from_micros(self.last_number.saturating_sub(now)) > MAX_OPERATION_LEAD / 2 {
            self.period += 1;
            self.last_number = 0;
        }
        self.last_number = self.last_number.saturating_add(1).max(now);
        OperationNumber { writer: writer.wrapping_add(self.period << 32) | NODE_WRITER_BITS, number: self.last_number }
    }

    /// Returns another id for a write that has had no effect because the key rejected its number, or `None` for any
    /// other error.
    ///
    /// The id has a writer of its own, because its number suits only this key. If it raised `last_number`, one key that
    /// has forgotten numbers in the future would make all other keys reject this shard's ids.
    pub(super) fn replacement_id(&mut self, error: &ServerError) -> Option<OperationNumber> {
        let number = match *error {
            ServerError::OperationTooOld { forgotten, now, is_retry: false } => now.max(forgotten.saturating_add(1)),
            ServerError::OperationAhead { now, .. } => now,
            _ => return None,
        };
        self.last_single_use = self.last_single_use.wrapping_sub(1);
        Some(OperationNumber { writer: self.last_single_use | NODE_WRITER_BITS, number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_follow_a_clock_that_was_ahead() {
        let mut writers = Writers::new(1, 7);
        let [ahead, corrected] = [3_600_000, 5].map(|now| writers.next_id(7, WallTime(now)));
        assert_eq!(corrected.number, 5_000);
        assert_ne!(corrected.writer, ahead.writer);
    }

    #[test]
    fn client_cannot_pass_a_future_number_as_a_nodes() {
        let id = Writers::new(1, 7).next_id(7, WallTime(3_600_000));
        assert!(is_node_id(id) && check_client_id(id, true, WallTime(3_600_000)).is_ok());
        assert!(check_client_id(id, true, WallTime(5)).is_err_and(|error| error.may_have_written()));
    }

    #[test]
    fn replacement_ids_are_unique_and_affect_no_others() {
        let mut writers = Writers::new(0, 100);
        let too_old = |is_retry| ServerError::OperationTooOld { forgotten: 9_000_000_000, now: 1_000, is_retry };
        let id = |writer: u64, number| OperationNumber { writer: writer | NODE_WRITER_BITS, number };
        assert_eq!(writers.replacement_id(&too_old(false)), Some(id(99, 9_000_000_001)));
        assert_eq!(writers.replacement_id(&too_old(false)), Some(id(98, 9_000_000_001)));
        assert_eq!(writers.replacement_id(&too_old(true)), None, "an earlier attempt may have been applied");
        assert_eq!(writers.replacement_id(&ServerError::OperationAhead { number: 9, now: 7 }), Some(id(97, 7)));
        assert_eq!(writers.next_id(100, WallTime(1)), id(100, 1_000));
    }
}
