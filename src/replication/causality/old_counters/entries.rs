//! The value of an old counter, which has an entry for each actor that has added to it.
//!
//! ```text
//! counter = 4 u8, entries in order (actor u64, start u64, clock u64, sum i64)
//!         | entries in order (actor u64, clock u64, sum i64), if every start is 0
//! ```
//! Only its actor has changed an entry, so copies merge by taking the entry with the higher clock, like Cassandra's
//! counter shards (CASSANDRA-6504). An actor has several entries if it has added to a key that was collected.
//!
//! A *reset* keeps all sums, and cancels them with an offset, of which the latest wins. The adds that it has not seen
//! then count, even if their coordinator had copied the older sums.

use sloop_wire::message::VersionLimit;
use sloop_wire::types::{ActorId, Dot, Value, WallTime};
use smallvec::SmallVec;

/// The entry of the latest reset, whose clock is a timestamp. No shard has this actor id.
const OFFSET: EntryId = EntryId { actor: Dot::NONE.actor, start: 0 };

/// Precedes entries that have a start. The length of the other format is always even.
const FORMAT: u8 = 4;

/// The merged versions of a counter field, as entries in the order of their ids.
#[derive(Debug, Default)]
pub(super) struct Counter(SmallVec<(EntryId, Entry), 4>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EntryId {
    actor: ActorId,
    /// The counter of the dot of the entry's first add, or 0 if that was before cluster version 4.
    start: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// The counter of the dot of the entry's last add.
    clock: u64,
    sum: i64,
}

impl Counter {
    /// Decodes and merges these values.
    pub(super) fn of<'a>(values: impl IntoIterator<Item = &'a Value>) -> Counter {
        let mut counter = Counter::default();
        for value in values {
            counter.merge(value);
        }
        counter
    }

    /// Merges the value of a version into the counter.
    pub(super) fn merge(&mut self, value: &Value) {
        let bytes = value.as_bytes();
        if bytes.len().is_multiple_of(2) {
            for &[actor, clock, sum] in bytes.as_chunks().0.as_chunks().0 {
                self.merge_entry([actor, [0; 8], clock, sum]);
            }
        } else {
            for &entry in bytes[1..].as_chunks().0.as_chunks().0 {
                self.merge_entry(entry);
            }
        }
    }

    fn merge_entry(&mut self, numbers: [[u8; 8]; 4]) {
        let [actor, start, clock, sum] = numbers.map(u64::from_le_bytes);
        let entry = self.entry(EntryId { actor: ActorId(actor), start });
        *entry = Entry { clock, sum: sum.cast_signed() }.max(*entry);
    }

    /// Returns the entry with this id, which starts out as zero.
    fn entry(&mut self, id: EntryId) -> &mut Entry {
        let index = self.0.partition_point(|(other, _)| *other < id);
        if self.0.get(index).is_none_or(|(other, _)| *other != id) {
            self.0.insert(index, (id, Entry::default()));
        }
        &mut self.0[index].1
    }

    /// Resets the counter to `count`. The reset is later than all that the counter has seen, whatever its `time`.
    pub(super) fn set_count(&mut self, time: WallTime, count: i64) {
        let change = count.wrapping_sub(self.count());
        let offset = self.entry(OFFSET);
        *offset = Entry { clock: time.0.max(offset.clock.saturating_add(1)), sum: offset.sum.wrapping_add(change) };
    }

    /// Returns the time of the latest reset, or 0 if there was none.
    pub(super) fn reset_at(&self) -> WallTime {
        WallTime(self.0.iter().find(|(id, _)| *id == OFFSET).map_or(0, |(_, offset)| offset.clock))
    }

    pub(super) fn count(&self) -> i64 {
        self.0.iter().map(|(_, entry)| entry.sum).fold(0, i64::wrapping_add)
    }

    pub(super) fn encode(&self) -> Result<Value, VersionLimit> {
        let has_starts = self.0.iter().any(|(id, _)| id.start > 0);
        let mut bytes = Vec::with_capacity(1 + 32 * self.0.len());
        bytes.extend(has_starts.then_some(FORMAT));
        for (id, entry) in &self.0 {
            bytes.extend(id.actor.0.to_le_bytes());
            if has_starts {
                bytes.extend(id.start.to_le_bytes());
            }
            bytes.extend(entry.clock.to_le_bytes());
            bytes.extend(entry.sum.to_le_bytes());
        }
        Value::new(bytes).map_err(|error| VersionLimit::Bytes { bytes: error.bytes, max: error.max })
    }
}
