//! Operation ids for writes that arrive without one.
//!
//! A register keeps one result for each writer, and a writer may have one write in flight on a key. Each key therefore
//! uses only as many writers as it has concurrent writes.

use sloop_wire::message::{OperationNumber, Request};
use sloop_wire::types::{Key, WallTime};
use smallvec::SmallVec;

use crate::table::Table;

/// The writers of one shard, which are numbered from `first`.
#[derive(Debug)]
pub(super) struct Writers {
    first: u64,
    last_number: u64,
    keys: Table<Key, KeyWriters>,
}

/// The writers of a key that has writes in flight.
#[derive(Debug, Default)]
struct KeyWriters {
    count: usize,
    idle: SmallVec<[u64; 1]>,
}

impl Writers {
    pub(super) fn new(seed: u64, first: u64) -> Writers {
        Writers { first, last_number: 0, keys: Table::new(seed) }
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

    /// Gives a write a new id, whose number is above `after` and at least the cluster time in microseconds.
    pub(super) fn assign_id(&mut self, request: &mut Request, writer: u64, after: u64, now: WallTime) {
        self.last_number = self.last_number.max(after).saturating_add(1).max(now.0.saturating_mul(1_000));
        if let Some(operation) = request.operation_mut() {
            *operation = Some(OperationNumber { writer, number: self.last_number }.into());
        }
    }
}
