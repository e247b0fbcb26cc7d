//! Exact counters (docs/internals/replication.md, "Counters").
//!
//! A counter has one [`Sum`] for each actor that has added to it. Only that actor extends it, by replacing its version.
//! A remove drops the sums that it has seen, but their actors may have extended them meanwhile, so it leaves a
//! [`CounterFloor`] for each. The count adds up the sums that remain, each minus its highest floor.
//!
//! An actor that finds no sum of its own starts a new one, to which no older floor applies. The old sum is then
//! *closed*: it can never grow again, so whoever has seen all of its versions can forget its floor.

use bytes::Bytes;
use sloop_wire::types::{ActorId, Dot, Value, WallTime};

use super::{Kind, Removals, Version};

/// The adds of one actor to one counter. The version that has it has an empty value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sum {
    /// The counter of the dot of the first add, which identifies the sum among those of its actor.
    pub start: u64,
    /// The timestamp of the first add.
    pub started_at: WallTime,
    /// The total of the adds. Other actors' adds may cancel it, so it can exceed the range of a count.
    pub total: i128,
}

/// How much of a [`Sum`] a remove has seen. Floors are ordered by their sum, and then from low to high.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CounterFloor {
    /// The actor of the sum.
    pub actor: ActorId,
    /// [`Sum::start`].
    pub start: u64,
    /// The counter of the dot of the version that was removed.
    pub through: u64,
    /// The total of that version.
    pub total: i128,
}

/// Identifies a [`Sum`] by its actor and start.
pub(crate) type SumId = (ActorId, u64);

/// Adds up the sums of one counter.
#[derive(Debug, Default)]
pub(super) struct Count {
    added: Option<i128>,
    /// The latest [base](Kind::Base), by timestamp and dot.
    base: Option<(WallTime, Dot, i64)>,
}

impl CounterFloor {
    pub(crate) fn id(&self) -> SumId {
        (self.actor, self.start)
    }
}

impl Count {
    /// Counts a version, if it is a sum or a base.
    pub(super) fn add(&mut self, version: &Version, removals: &Removals) {
        match version.kind() {
            Kind::Sum(_, sum) => self.add_sum(version.dot, sum, removals),
            Kind::Base(_, count) => self.base = self.base.max(Some((version.written_at, version.dot, *count))),
            _ => {}
        }
    }

    fn add_sum(&mut self, dot: Dot, sum: &Sum, removals: &Removals) {
        let removed = match removals.floor_of((dot.actor, sum.start)) {
            Some(floor) if floor.through < dot.counter => floor.total,
            Some(_) => sum.total,
            None => 0,
        };
        self.added = Some(self.added.unwrap_or(0).wrapping_add(sum.total.wrapping_sub(removed)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.added.is_none() && self.base.is_none()
    }

    /// Returns whether an add leaves the count within the range of an `i64`, or moves it towards that.
    pub(super) fn has_room_for(&self, older: i64, amount: i64) -> bool {
        let total = self.total(older).saturating_add(amount.into());
        (amount <= 0 || total <= i64::MAX.into()) && (amount >= 0 || total >= i64::MIN.into())
    }

    /// Returns the count, given what the counter's versions from before cluster version 5 add up to.
    fn total(&self, older: i64) -> i128 {
        let base = self.base.map_or(0, |(.., count)| count);
        self.added.unwrap_or(0).wrapping_add(base.into()).wrapping_add(older.into())
    }

    /// Returns the count as clients get it, in decimal. It saturates if concurrent adds have overflowed together.
    pub(super) fn to_decimal(&self, older: i64) -> Value {
        let count = self.total(older).clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        Value::new(Bytes::copy_from_slice(itoa::Buffer::new().format(count).as_bytes()))
            .expect("a number is a valid value")
    }
}

impl Version {
    /// Returns the floor that takes the place of this version when it is removed.
    #[inline]
    pub fn floor(&self) -> Option<CounterFloor> {
        let Kind::Sum(_, sum) = self.kind() else { return None };
        Some(CounterFloor { actor: self.dot.actor, start: sum.start, through: self.dot.counter, total: sum.total })
    }
}
