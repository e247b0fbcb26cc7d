//! Decodes the counts of one counter, and decides when a removed add may count again.
//!
//! The amounts are distinct powers of 16 with either sign, so the digits of a count tell which adds it contains, and
//! how often.

use std::collections::BTreeMap;

use sloop_wire::message::parse_integer;
use sloop_wire::types::Value;

use super::lifetimes::Lifetimes;
use crate::history::{Action, OpId, Operation, Patch, Replaces, Timeline, Timestamp};
use crate::ordinary::Write;

/// The writes that concern one counter.
pub(super) struct Counter<'a> {
    timeline: &'a Timeline,
    amounts: Vec<i64>,
    /// The removes, puts and deletes that may have reset the counter.
    resets: Vec<&'a Write<'a>>,
    /// From this time, the sums of the counter may have outlived the tombstone that cancels them.
    unreliable_from: Timestamp,
}

impl<'a> Counter<'a> {
    pub(super) fn new(
        name: &str,
        writes: &'a [Write<'a>],
        operations: &BTreeMap<OpId, &Operation>,
        lifetimes: &Lifetimes<'_>,
        timeline: &'a Timeline,
    ) -> Counter<'a> {
        let amount = |write: &Write<'_>| write.patch()?.add.get(name).copied();
        let first_add = writes.iter().find(|write| amount(write).is_some());
        let created_at = first_add.map_or(Timestamp::NEVER, |add| add.operation.start);
        let may_cover = |source: &Operation| source.end >= created_at && !matches!(source.action, Action::Patch(_));
        let may_reach = |write: &&Write<'_>| match write.replaces {
            Replaces::Context(source) => may_cover(operations[&source]),
            Replaces::Current => write.settled_at >= created_at,
            Replaces::Nothing => false,
        };
        let resets = Vec::from_iter(writes.iter().filter(may_reach).filter(|write| write.may_reset(name)));
        let changes = writes.iter().filter(may_reach);
        let changes = Vec::from_iter(
            changes.filter(|write| write.may_change(name) || write.settled_at >= lifetimes.first_expiry),
        );
        let first_reset = resets.first().map_or(Timestamp::NEVER, |reset| reset.operation.start);
        // The tombstone of an expired counter is as old as the patch that has found it expired.
        let removed_at = first_reset.min(lifetimes.first_expiry.max(created_at));
        let forgotten_at = removed_at + timeline.tombstone_grace - timeline.clock_error;
        // A write drops the counter without a tombstone if it forgets an old one, or if its coordinator lacks what its
        // context covers. A concurrent change then still has the sums.
        let mut unreliable_from = Timestamp::NEVER;
        for write in writes {
            let mut may_drop_at = |time: Timestamp, observer: &Operation| {
                let is_concurrent = |other: &Write<'_>| {
                    other.operation.id != write.operation.id
                        && !other.precedes(observer, timeline)
                        && !write.precedes(other.operation, timeline)
                };
                if time < unreliable_from
                    && let Some(other) = changes.iter().find(|other| is_concurrent(other))
                {
                    unreliable_from = unreliable_from.min(time.max(other.operation.start));
                }
            };
            if let Replaces::Context(source) = write.replaces
                && may_reach(&write)
            {
                may_drop_at(write.operation.start, operations[&source]);
            }
            if write.settled_at >= forgotten_at {
                may_drop_at(write.operation.start.max(forgotten_at), write.operation);
            }
        }
        Counter { timeline, amounts: writes.iter().filter_map(amount).collect(), resets, unreliable_from }
    }

    /// Splits the count that `read` has returned into its amounts. A count that is not a sum of them is returned as it
    /// is, and no client has written that.
    pub(super) fn adds_in(&self, count: &Value, read: &Operation) -> Vec<Value> {
        let Some(mut rest) = parse_integer(count.as_bytes()).map(i128::from) else { return vec![count.clone()] };
        let mut amounts = self.amounts.clone();
        amounts.sort_by_key(|amount| amount.unsigned_abs());
        let mut adds = vec![];
        let mut is_invented = false;
        for amount in amounts {
            let times = (rest / i128::from(amount) + 4).rem_euclid(16) - 4;
            rest -= times * i128::from(amount);
            is_invented |= times < 0 && read.end < self.unreliable_from;
            adds.extend((0..times).map(|_| Patch::amount_as_value(amount)));
        }
        if is_invented || rest != 0 {
            adds.push(count.clone());
        }
        adds
    }

    /// Returns whether `read` may count `add`, although it reflects `remove`, which had seen that add.
    pub(super) fn may_count_again(&self, add: &Write<'_>, remove: &Write<'_>, read: &Operation) -> bool {
        // Of concurrent resets, the one with the latest timestamp wins. Two attempts of a remove are concurrent too.
        let may_win = |other: &&Write<'_>| {
            other.operation.start <= read.end
                && (other.operation.id != remove.operation.id || !other.ran_once)
                && other.cutoff + self.timeline.clock_error >= remove.operation.start
                && !other.precedes(remove.operation, self.timeline)
                && !(other.ran_on_replica() && add.precedes(other.operation, self.timeline))
        };
        self.unreliable_from <= read.end || self.resets.iter().any(may_win)
    }
}
