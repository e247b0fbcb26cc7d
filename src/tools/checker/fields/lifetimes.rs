//! Decides when the fields of a key may have expired with it, and when they must have.
//!
//! A patch with a TTL writes a *lifetime*, which a later one replaces. Of concurrent lifetimes, the last to end counts.
//! Whoever sees a lifetime but not its renewal finds the key expired. For a get that is temporary, but a patch then
//! removes the fields for good. A put or delete ends a lifetime only for the patches that have seen it.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::message::Field;
use sloop_wire::types::{Key, Value};

use super::counter::Counter;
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
    /// Those of them that are puts or deletes, and may replace a lifetime.
    overwrites: Vec<&'a Write<'a>>,
    operations: BTreeMap<OpId, &'a Operation>,
    /// The lifetimes that some read may find expired.
    expiries: Vec<Expiry<'a>>,
}

/// A lifetime that ends.
struct Expiry<'a> {
    lifetime: &'a Write<'a>,
    renewals: Vec<Renewal<'a>>,
    /// The earliest time at which a write may have removed the expired fields.
    removed_at: Timestamp,
}

/// A write that keeps a lifetime from ending.
struct Renewal<'a> {
    write: &'a Write<'a>,
    /// When the renewal may have been replaced without that lifetime.
    holds_until: Timestamp,
}

impl Expiry<'_> {
    /// Returns whether an operation that runs until `end` may find the lifetime expired.
    fn may_be_found_by(&self, operation: &Operation, end: Timestamp, timeline: &Timeline) -> bool {
        let is_renewed =
            |renewal: &Renewal<'_>| end < renewal.holds_until && renewal.write.is_seen_by(operation, timeline);
        self.lifetime.expiry.0 <= end && self.lifetime.operation.start <= end && !self.renewals.iter().any(is_renewed)
    }

    fn may_affect(&self, read: &Operation, timeline: &Timeline) -> bool {
        self.removed_at <= read.end || self.may_be_found_by(read, read.end, timeline)
    }
}

impl<'a> Lifetimes<'a> {
    pub(super) fn new(writes: &'a [Write<'a>], operations: &'a [Operation], timeline: &'a Timeline) -> Lifetimes<'a> {
        let lifetimes = Vec::from_iter(writes.iter().filter(|write| is_lifetime(write)));
        let overwrites = writes.iter().filter(|write| write.patch().is_none() && write.replaces != Replaces::Nothing);
        let by_id = BTreeMap::from_iter(operations.iter().map(|operation| (operation.id, operation)));
        let mut this = Lifetimes {
            timeline,
            writes,
            lifetimes,
            overwrites: overwrites.collect(),
            operations: by_id,
            expiries: vec![],
        };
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
            let mut expiry = Expiry { lifetime, renewals: this.renewals(lifetime), removed_at: Timestamp::NEVER };
            let removers = removers.iter().filter(|(operation, end)| expiry.may_be_found_by(operation, *end, timeline));
            let removed_at = removers.map(|(operation, _)| operation.start.max(lifetime.expiry.0)).min();
            expiry.removed_at = removed_at.unwrap_or(Timestamp::NEVER);
            if reads.iter().any(|read| expiry.may_affect(read, timeline)) {
                this.expiries.push(expiry);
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
            if write.patch().is_some() && self.must_replace(write, lifetime) {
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

    /// Returns whether `read` may find that what a patch has written has expired with the key.
    pub(super) fn may_have_expired(&self, patch: OpId, read: &Operation) -> bool {
        let patch = self.operations[&patch];
        self.expiries.iter().any(|expiry| {
            patch.start <= expiry.lifetime.expiry.1
                && expiry.may_affect(read, self.timeline)
                && !self.is_ended_for(expiry.lifetime, patch)
        })
    }

    /// Returns whether `patch` must have seen a put or delete that had seen `lifetime`.
    fn is_ended_for(&self, lifetime: &Write<'_>, patch: &Operation) -> bool {
        let started_by = |time| self.overwrites.partition_point(|write| write.operation.start <= time);
        let between = self.overwrites.get(started_by(lifetime.operation.start)..started_by(patch.start));
        between.unwrap_or_default().iter().any(|write| {
            let has_seen = match write.replaces {
                Replaces::Context(source) => {
                    let source = self.operations[&source];
                    source.action == Action::Read && lifetime.precedes(source, self.timeline)
                }
                _ => self.must_replace(write, lifetime),
            };
            has_seen && write.precedes(patch, self.timeline)
        })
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
        let earliest_end = current.clone().map(|lifetime| lifetime.expiry.0).min()?;
        // A patch that arrives after the end of its own TTL cannot tell the earlier adds from the later ones.
        let is_prompt = current.clone().all(|lifetime| lifetime.settled_at < lifetime.expiry.0);
        // A put or delete leaves the lifetime to the other fields, except those that may have been written after it.
        let is_before = |write: &&&Write<'_>| last.ran_on_replica() && write.precedes(last.operation, self.timeline);
        let overwritten_at = self.overwrites.iter().find(|write| !is_before(write)).map(|write| write.operation.start);
        let is_over = started.iter().all(|other| {
            let is_undone_clear = other.expiry.1 == Timestamp::NEVER && self.must_replace(last, other);
            other.expiry.1 < read.start || (is_undone_clear && overwritten_at.is_none())
        });
        let is_seen = |write: &Write<'_>| write.operation.id == last.operation.id || is_before(&&write);
        // An attempt that arrives once the expired key has been collected has no TTL but its own.
        let collected_at = earliest_end + self.timeline.tombstone_grace;
        let is_covered = |write: &Write<'_>| {
            let meets_ttl = is_lifetime(write) || write.settled_at.min(read.end) < collected_at;
            let is_left_to_it = is_over && meets_ttl && overwritten_at.is_none_or(|time| write.settled_at < time);
            write.cutoff < earliest_end && (is_seen(write) || is_left_to_it)
        };
        // The adds that the TTL has seen are gone, even if others keep their counter alive.
        let has_expired_add = |field: &Field, count: &Value| {
            let adds = Counter::new(&field.name, self.writes).adds_in(count);
            self.writes.iter().any(|write| {
                let amount = write.patch().and_then(|patch| patch.add.get(&*field.name));
                amount.is_some_and(|amount| adds.contains(&Patch::amount_as_value(*amount)))
                    && write.ran_once
                    && write.cutoff < earliest_end
                    && is_seen(write)
            })
        };
        let has_expired = |field: &Field, value: &Value| {
            let sets =
                |patch: &Patch| patch.set.get(&*field.name).is_some_and(|set| set.as_bytes() == value.as_bytes());
            let mut writers =
                self.writes.iter().take_while(|write| write.operation.start <= read.end).filter(|write| {
                    write.patch().is_some_and(|patch| {
                        if field.is_counter { patch.add.contains_key(&*field.name) } else { sets(patch) }
                    })
                });
            (writers.next().is_some_and(is_covered) && writers.all(is_covered))
                || (field.is_counter && is_prompt && has_expired_add(field, value))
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
