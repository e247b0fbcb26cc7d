//! Decides when the fields of a key may have expired with it, and when they must have.
//!
//! A patch with a TTL writes a *lifetime*, which a later one, a put or a delete replaces. Of concurrent lifetimes, the
//! last to end counts. Whoever sees a lifetime but not its renewal finds the key expired. For a get that is temporary,
//! but a patch then removes the fields for good.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::message::Field;
use sloop_wire::types::{Key, Value};

use crate::history::{Action, OpId, Operation, Outcome, Patch, Replaces, Timeline, Timestamp};
use crate::ordinary::Write;
use crate::violation::{Violation, ViolationKind};

/// The TTLs that patches have given one key.
pub(super) struct Lifetimes<'a> {
    timeline: &'a Timeline,
    /// All writes of the key, ordered by their start.
    writes: &'a [Write<'a>],
    /// Those of them that set or clear the TTL.
    lifetimes: Vec<&'a Write<'a>>,
    /// For a get or a listing, the time before which writes may have expired with the key.
    expired_before: BTreeMap<OpId, Timestamp>,
    /// The earliest time at which a patch may have removed expired fields.
    pub(super) first_expiry: Timestamp,
}

/// A write that keeps a lifetime from ending.
struct Renewal<'a> {
    write: &'a Write<'a>,
    /// When the renewal may have been replaced without that lifetime.
    holds_until: Timestamp,
}

impl<'a> Lifetimes<'a> {
    pub(super) fn new(writes: &'a [Write<'a>], operations: &[Operation], timeline: &'a Timeline) -> Lifetimes<'a> {
        let lifetimes = Vec::from_iter(writes.iter().filter(|write| is_lifetime(write)));
        let mut this =
            Lifetimes { timeline, writes, lifetimes, expired_before: BTreeMap::new(), first_expiry: Timestamp::NEVER };
        let reads = Vec::from_iter(operations.iter().filter(|read| matches!(read.action, Action::Read | Action::List)));
        let sources = BTreeSet::from_iter(writes.iter().filter_map(|write| match write.replaces {
            Replaces::Context(source) => Some(source),
            _ => None,
        }));
        // The context of a get also covers the fields that it has found expired.
        let removers = reads.iter().filter(|read| sources.contains(&read.id)).map(|read| (*read, read.end));
        let patches = writes.iter().filter(|write| write.patch().is_some());
        let removers = Vec::from_iter(removers.chain(patches.map(|patch| (patch.operation, patch.settled_at))));
        for lifetime in writes.iter().filter(|write| is_lifetime(write) && write.expiry.0 < Timestamp::NEVER) {
            let renewals = this.renewals(lifetime);
            let may_find_expired = |operation: &Operation, end: Timestamp| {
                let is_renewed =
                    |renewal: &Renewal<'_>| end < renewal.holds_until && renewal.write.is_seen_by(operation, timeline);
                lifetime.expiry.0 <= end && lifetime.operation.start <= end && !renewals.iter().any(is_renewed)
            };
            let removers = removers.iter().filter(|(operation, end)| may_find_expired(operation, *end));
            let removed_at = removers.map(|(operation, _)| operation.start.max(lifetime.expiry.0)).min();
            let removed_at = removed_at.unwrap_or(Timestamp::NEVER);
            this.first_expiry = this.first_expiry.min(removed_at);
            for read in reads.iter().filter(|read| removed_at <= read.end || may_find_expired(read, read.end)) {
                let time = this.expired_before.entry(read.id).or_insert(Timestamp(0));
                *time = lifetime.expiry.1.max(*time);
            }
        }
        this
    }

    /// Returns the writes that have certainly replaced or extended `lifetime` before its end.
    fn renewals(&self, lifetime: &Write<'_>) -> Vec<Renewal<'a>> {
        let outlasts = |write: &Write<'_>| is_lifetime(write) && write.expiry.0 > lifetime.expiry.1;
        let may_shorten = |write: &&Write<'_>| {
            let may_replace = match write.patch() {
                Some(_) => is_lifetime(write) && write.operation.start <= lifetime.expiry.1,
                None => write.replaces != Replaces::Nothing,
            };
            may_replace && !outlasts(write) && !self.must_replace(write, lifetime)
        };
        let shortening = Vec::from_iter(self.writes.iter().filter(may_shorten));
        let mut renewals = vec![];
        for write in self.writes.iter().filter(|write| write.acknowledged_at < lifetime.expiry.0) {
            if self.must_replace(write, lifetime) {
                renewals.push(Renewal { write, holds_until: Timestamp::NEVER });
            } else if outlasts(write) && write.operation.start > lifetime.cutoff {
                let first = shortening.iter().find(|other| other.cutoff >= write.operation.start);
                renewals.push(Renewal { write, holds_until: first.map_or(Timestamp::NEVER, |it| it.operation.start) });
            }
        }
        renewals
    }

    fn must_replace(&self, write: &Write<'_>, lifetime: &Write<'_>) -> bool {
        let replaces_ttl =
            if write.patch().is_some() { is_lifetime(write) } else { write.replaces == Replaces::Current };
        replaces_ttl && write.is_complete() && lifetime.precedes(write.operation, self.timeline)
    }

    /// Returns whether `read` may find that what was written at `time` has expired with the key.
    pub(super) fn may_have_expired(&self, time: Timestamp, read: &Operation) -> bool {
        self.expired_before.get(&read.id).is_some_and(|expired_before| time <= *expired_before)
    }

    /// Checks that `read` returns no field or counter that has expired with the key.
    pub(super) fn check(&self, key: &Key, read: &Operation) -> Option<Violation> {
        let Outcome::Fields { values, .. } = &read.outcome else { return None };
        let started = &self.lifetimes[..self.lifetimes.partition_point(|write| write.operation.start <= read.end)];
        let has_ended = |lifetime: &&Write<'_>| {
            let later =
                &self.writes[self.writes.partition_point(|write| write.operation.start <= lifetime.settled_at)..];
            lifetime.expiry.1 < read.start
                || later.iter().any(|write| write.is_seen_by(read, self.timeline) && self.must_replace(write, lifetime))
        };
        let last = started.iter().rfind(|lifetime| lifetime.is_seen_by(read, self.timeline))?;
        if !started.iter().rev().all(has_ended) {
            return None;
        }
        // Whoever has replaced `last` has seen the same fields, and has removed them or given them a new lifetime.
        let current = started.iter().filter(|lifetime| lifetime.settled_at >= last.operation.start);
        let earliest_end = current.map(|lifetime| lifetime.expiry.0).min()?;
        let is_covered = |write: &Write<'_>| {
            write.cutoff < earliest_end
                && (write.operation.id == last.operation.id
                    || (last.ran_on_replica() && write.precedes(last.operation, self.timeline)))
        };
        let has_expired = |field: &Field, value: &Value| {
            let sets =
                |patch: &Patch| patch.set.get(&*field.name).is_some_and(|set| set.as_bytes() == value.as_bytes());
            let mut writers =
                self.writes.iter().take_while(|write| write.operation.start <= read.end).filter(|write| {
                    if field.is_counter { write.may_change(&field.name) } else { write.patch().is_some_and(sets) }
                });
            writers.next().is_some_and(is_covered) && writers.all(is_covered)
        };
        let mut fields = values.iter().filter_map(|(field, value)| Some((field.as_ref()?, value)));
        let (field, _) = fields.find(|(field, value)| has_expired(field, value))?;
        let message = format!("returns {:?}, which has expired with its key", field.name);
        Some(Violation::new(key, ViolationKind::Expired, read, [last.operation], message))
    }
}

fn is_lifetime(write: &Write<'_>) -> bool {
    write.patch().is_some_and(|patch| patch.key_ttl_ms.is_some() || patch.clear_ttl)
}
