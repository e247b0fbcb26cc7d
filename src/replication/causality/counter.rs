//! The value of a counter field, which has one entry for each actor that has added to it.
//!
//! ```text
//! counter = entries in actor order (actor u64, clock u64, sum i64)
//! ```
//! Only its actor changes an entry, and an actor that may have forgotten its entry is never used again. Copies
//! therefore merge by taking the entry with the higher clock, like Cassandra's counter shards (CASSANDRA-6504).

use std::collections::BTreeMap;

use sloop_wire::types::{ActorId, Dot, LengthError, Value, WallTime};

/// Owns the entry by which a restore corrects the count, and whose clock is a timestamp. No shard has this id.
const OFFSET: ActorId = Dot::NONE.actor;

/// The merged versions of a counter field.
#[derive(Debug, Default)]
pub(super) struct Counter(BTreeMap<ActorId, Entry>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// The counter of the dot of the actor's last add.
    clock: u64,
    sum: i64,
}

impl Counter {
    /// Merges the value of a version into the counter.
    pub(super) fn merge(&mut self, value: &Value) {
        for &[actor, clock, sum] in value.as_bytes().as_chunks().0.as_chunks().0 {
            let entry = self.0.entry(ActorId(u64::from_le_bytes(actor))).or_default();
            *entry = Entry { clock: u64::from_le_bytes(clock), sum: i64::from_le_bytes(sum) }.max(*entry);
        }
    }

    pub(super) fn add(&mut self, dot: Dot, amount: i64) {
        let entry = self.0.entry(dot.actor).or_default();
        *entry = Entry { clock: dot.counter, sum: entry.sum.wrapping_add(amount) };
    }

    pub(super) fn set_count(&mut self, written_at: WallTime, count: i64) {
        let previous = self.0.remove(&OFFSET).unwrap_or_default();
        let clock = written_at.0.max(previous.clock.saturating_add(1));
        self.0.insert(OFFSET, Entry { clock, sum: count.wrapping_sub(self.count()) });
    }

    fn count(&self) -> i64 {
        self.0.values().map(|entry| entry.sum).fold(0, i64::wrapping_add)
    }

    /// Returns the count as clients get it, in decimal.
    pub(super) fn to_decimal(&self) -> Value {
        Value::new(self.count().to_string()).expect("a number is a valid value")
    }

    pub(super) fn encode(&self) -> Result<Value, LengthError> {
        let numbers = self.0.iter().flat_map(|(actor, entry)| [actor.0, entry.clock, entry.sum.cast_unsigned()]);
        Value::new(Vec::from_iter(numbers.flat_map(u64::to_le_bytes)))
    }
}
