//! Checks an ordinary key, whose writes are identified by their values.
//!
//! Three relations follow from the guarantees:
//! - A read *must see* an earlier write if their quorums overlap, if the write is older than the read's staleness
//!   bound, or if the cluster was quiescent in between.
//! - A write *must replace* what its client has read or, if it is blind, the writes that it must see.
//! - A write *may replace* what its client has read or, if it is blind, any write that did not begin after it.
//!
//! A read is correct if it returns no value that a write it must see must have replaced, and if each value that it must
//! see is *explained*: returned, expired, or possibly replaced by a delete or by a put that is explained in turn.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::time::Duration;

use sloop_wire::limits::MIN_RETRY_AGE;
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::types::{Key, Value};

use crate::history::{AchievedLevel, Action, OpId, Operation, Outcome, Patch, Replaces, Timeline, Timestamp};
use crate::violation::{Violation, ViolationKind};

/// Maximum drift between two clocks, as a fraction 1/n of the elapsed time. A staleness bound is extended by this much.
const DRIFT_ONE_IN: u32 = 50;

/// Maximum number of missing values that are reported for a key. Proving each one may take a pass over its writes.
const MAX_MISSING_VALUES: usize = 20;

/// Number of a value's last reads that are searched for proof that it has survived a write.
const MAX_SURVIVAL_READS: usize = 64;

/// What else affects the values, if they are those of one field of a key.
pub(crate) trait FieldRules {
    /// Returns whether the values are the adds of a counter.
    fn is_counter(&self) -> bool;

    /// Returns whether the TTL of the key may have ended between a write and the read.
    fn may_have_expired(&self, write: OpId, read: &Operation) -> bool;
}

/// A put, delete or patch that may have taken effect.
pub(crate) struct Write<'a> {
    pub operation: &'a Operation,
    /// `None` for a delete or a patch.
    value: Option<&'a Value>,
    pub replaces: Replaces,
    level: AchievedLevel,
    /// [`Timestamp::NEVER`] if the outcome is unknown.
    pub acknowledged_at: Timestamp,
    /// Whether the write is known to have been sent only once. Otherwise its value can return as a sibling.
    pub ran_once: bool,
    /// The time from which no attempt is running any more.
    pub settled_at: Timestamp,
    /// A blind write replaces nothing that began after this time.
    pub cutoff: Timestamp,
    /// The earliest and the latest time at which the value expires or, for a patch, the key.
    pub expiry: (Timestamp, Timestamp),
    /// The writes whose client had seen this one, each with the operation in which it did.
    seen_by: Vec<(usize, &'a Operation)>,
    /// The reads that have returned the value.
    returned_by: Vec<usize>,
}

/// A successful get, or a listing.
struct Read<'a> {
    operation: &'a Operation,
    level: AchievedLevel,
    /// The writes whose values it has returned.
    returned: Vec<usize>,
}

/// The operations on one key. Reads and writes are ordered by their start, and identified by their index.
struct KeyHistory<'a> {
    key: &'a Key,
    timeline: &'a Timeline,
    rules: Option<&'a dyn FieldRules>,
    writes: Vec<Write<'a>>,
    /// The blind writes, each with the position in this list of the last one before it that has a later cutoff.
    blind_writes: Vec<(usize, Option<usize>)>,
    /// The gets, and the listings without the key, which are like gets that return nothing.
    reads: Vec<Read<'a>>,
    /// The listings with the key.
    listings: Vec<Read<'a>>,
}

pub(crate) fn check(
    key: &Key,
    operations: &[Operation],
    timeline: &Timeline,
    rules: Option<&dyn FieldRules>,
) -> Vec<Violation> {
    let mut operations: Vec<&Operation> = operations.iter().collect();
    operations.sort_by_key(|operation| operation.start);
    let mut writes = Vec::from_iter(operations.iter().filter_map(|operation| Write::new(operation, timeline)));
    if rules.is_some_and(FieldRules::is_counter) {
        // A late remove cannot tell the adds apart, so it does not keep the later ones.
        for write in &mut writes {
            write.cutoff = write.settled_at;
        }
    }
    let mut history =
        KeyHistory { key, timeline, rules, writes, blind_writes: vec![], reads: vec![], listings: vec![] };
    let mut violations = history.add_reads(&operations);
    history.link_writes();
    violations.extend(history.writes.iter().filter_map(|write| write.check_quorum(key)));
    violations.extend(history.check_missing_values());
    for read in &history.reads {
        violations.extend(read.returned.iter().filter_map(|i| history.check_returned(read, &history.writes[*i])));
    }
    violations.extend(history.listings.iter().filter_map(|listing| history.check_listed(listing)));
    violations
}

impl<'a> Write<'a> {
    pub(crate) fn new(operation: &'a Operation, timeline: &Timeline) -> Option<Write<'a>> {
        let Operation { action, start, end, .. } = operation;
        let (value, replaces, ttl_ms) = match action {
            Action::Write { value, replaces, ttl_ms } => (value.as_ref(), *replaces, *ttl_ms),
            Action::Patch(patch) => (None, Replaces::Current, patch.key_ttl_ms),
            _ => return None,
        };
        let (level, acknowledged_at, ran_once) = match operation.outcome {
            Outcome::Written { level, retried } => (level, *end, !retried),
            Outcome::Unknown => (AchievedLevel::default(), Timestamp::NEVER, false),
            _ => return None,
        };
        let settled_at = if ran_once { *end } else { timeline.quiescence_after(*start) };
        let cutoff = settled_at.min((*end).max(*start + MIN_RETRY_AGE) + timeline.clock_error);
        let expiry = match ttl_ms.map(Duration::from_millis) {
            Some(ttl) => (*start + ttl - timeline.clock_error, cutoff + ttl + timeline.clock_error),
            None => (Timestamp::NEVER, Timestamp::NEVER),
        };
        Some(Write {
            operation,
            value,
            replaces,
            level,
            acknowledged_at,
            ran_once,
            settled_at,
            cutoff,
            expiry,
            seen_by: vec![],
            returned_by: vec![],
        })
    }

    pub(crate) fn patch(&self) -> Option<&'a Patch> {
        if let Action::Patch(patch) = &self.operation.action { Some(patch) } else { None }
    }

    /// Returns whether the reply says that a blind write has replaced all that it overlaps.
    pub(crate) fn is_complete(&self) -> bool {
        self.level.n > 0 && !self.level.degraded
    }

    /// Returns whether only a replica can have coordinated the write. A fallback lacks the key's earlier writes, even
    /// after quiescence.
    pub(crate) fn ran_on_replica(&self) -> bool {
        self.ran_once && self.level.n > 0 && self.level.fallbacks == 0
    }

    /// Returns whether a read, or every attempt of a write, must have seen an attempt of this write.
    pub(crate) fn is_seen_by(&self, other: &Operation, timeline: &Timeline) -> bool {
        if self.acknowledged_at >= other.start {
            return false;
        }
        let is_blind = matches!(other.action, Action::Patch(_) | Action::Write { replaces: Replaces::Current, .. });
        let overlaps = match other.outcome {
            Outcome::Read { level, .. } | Outcome::Fields { level, .. } | Outcome::Listed { level, .. } => {
                self.overlaps(other, level)
            }
            Outcome::Written { level, retried: false } => is_blind && !level.degraded && self.overlaps(other, level),
            _ => false,
        };
        overlaps || timeline.quiescence_after(self.acknowledged_at) < other.start
    }

    /// Returns whether `other` must have seen all attempts of this write that ever take effect.
    pub(crate) fn precedes(&self, other: &Operation, timeline: &Timeline) -> bool {
        if self.ran_once { self.is_seen_by(other, timeline) } else { self.settled_at < other.start }
    }

    fn check_quorum(&self, key: &Key) -> Option<Violation> {
        let AchievedLevel { quorum, replicas, fallbacks, .. } = self.level;
        if self.operation.options.reaches_majority && replicas < quorum {
            let message = format!("was acknowledged by {replicas} of {quorum} replicas, but could reach a majority");
            return Some(Violation::new(key, ViolationKind::Unordered, self.operation, [], message));
        }
        let nodes = if self.operation.options.strict { replicas } else { replicas.saturating_add(fallbacks) };
        (nodes < quorum).then(|| {
            let message = format!("was acknowledged by {nodes} of {quorum} required nodes");
            Violation::new(key, ViolationKind::QuorumNotMet, self.operation, [], message)
        })
    }

    /// Returns whether the write was acknowledged without the help of a fallback.
    fn is_full(&self) -> bool {
        self.level.n > 0 && self.level.replicas >= self.level.quorum
    }

    /// Returns whether a request that has reached `level` has met one of the replicas that acknowledged this write.
    fn overlaps(&self, other: &Operation, level: AchievedLevel) -> bool {
        let (ours, theirs) = (&self.operation.options, &other.options);
        let replicas = level.quorum.min(level.replicas);
        let is_same_region = ours.region.is_some() && ours.region == theirs.region;
        // These two cases add something only if N has changed in between.
        let are_default_majorities =
            ours.quorum == 0 && theirs.quorum == 0 && self.level.quorum > self.level.n / 2 && replicas > level.n / 2;
        let reads_all = replicas > 0 && replicas == level.n;
        self.is_full()
            && (replicas > self.level.n.saturating_sub(self.level.quorum)
                || (is_same_region && replicas > 0 && replicas == level.quorum)
                || are_default_majorities
                || reads_all)
    }

    /// Returns whether the staleness bound of a read applies to this write.
    fn is_covered_by_bound(&self, read: &Read<'_>) -> bool {
        let options = &self.operation.options;
        let are_local = options.region.is_some() && read.operation.options.quorum == LOCAL_QUORUM;
        self.is_full() && (options.quorum == 0 || are_local)
    }

    /// Returns whether the later reads that must see `other` must also see this write.
    fn is_as_visible_as(&self, other: &Write<'_>) -> bool {
        let is_alike = (self.level.n, self.level.quorum) == (other.level.n, other.level.quorum)
            && self.operation.options.quorum == other.operation.options.quorum
            && self.operation.options.region == other.operation.options.region;
        !other.is_full() || (self.is_full() && is_alike)
    }

    /// Returns whether a read that has seen this write may show nothing of it at `time`.
    fn may_be_invisible(&self, time: Timestamp) -> bool {
        self.value.is_none() || self.expiry.0 <= time
    }
}

impl Read<'_> {
    /// Returns the time up to which the reply claims to be up to date.
    fn fresh_until(&self) -> Option<Timestamp> {
        let bound = Duration::from_millis(self.level.stale_ms?.into());
        Some(self.operation.start - (bound + bound / DRIFT_ONE_IN))
    }
}

impl<'a> KeyHistory<'a> {
    /// Adds the reads, and reports the values that cannot have come from any write.
    fn add_reads(&mut self, operations: &[&'a Operation]) -> Vec<Violation> {
        let writes: BTreeMap<&Value, usize> =
            self.writes.iter().enumerate().filter_map(|(i, write)| Some((write.value?, i))).collect();
        let mut puts = BTreeMap::new();
        for &operation in operations {
            if let Action::Write { value: Some(value), .. } = &operation.action {
                puts.insert(value, operation);
            }
        }
        let mut violations = vec![];
        for &operation in operations {
            let (values, level) = match operation.outcome {
                Outcome::Read { ref values, level } => (&values[..], level),
                Outcome::Listed { present: false, level } => (&[][..], level),
                Outcome::Listed { present: true, level } => {
                    self.listings.push(Read { operation, level, returned: vec![] });
                    continue;
                }
                _ => continue,
            };
            let mut returned = vec![];
            for value in values {
                match writes.get(value) {
                    Some(&i) if self.writes[i].operation.start <= operation.end && !returned.contains(&i) => {
                        self.writes[i].returned_by.push(self.reads.len());
                        returned.push(i);
                    }
                    _ => violations.push(self.phantom(puts.get(value).copied(), operation, value)),
                }
            }
            self.reads.push(Read { operation, level, returned });
        }
        violations
    }

    fn phantom(&self, put: Option<&Operation>, read: &Operation, value: &Value) -> Violation {
        let (kind, reason) = match put {
            Some(put) if put.outcome == Outcome::Rejected => {
                (ViolationKind::RejectedWriteVisible, ", whose write was rejected")
            }
            Some(put) if put.start <= read.end => (ViolationKind::PhantomValue, " twice"),
            _ => (ViolationKind::PhantomValue, ", which no client had written"),
        };
        Violation::new(self.key, kind, read, put, format!("returns {value:?}{reason}"))
    }

    /// Indexes the blind writes, and links every other write to those that its client had seen.
    fn link_writes(&mut self) {
        let reads = self.reads.iter().map(|read| (read.operation, read.returned.clone()));
        let writes = self.writes.iter().enumerate().map(|(i, write)| (write.operation, vec![i]));
        let contexts: BTreeMap<OpId, _> = reads.chain(writes).map(|context| (context.0.id, context)).collect();
        for i in 0..self.writes.len() {
            match self.writes[i].replaces {
                Replaces::Current => {
                    let later_cutoff = self.writes[i].cutoff + Duration::from_micros(1);
                    self.blind_writes.push((i, self.last_blind_write(self.blind_writes.len(), later_cutoff)));
                }
                Replaces::Context(id) => {
                    let Some((source, seen)) = contexts.get(&id) else { continue };
                    for &other in seen {
                        self.writes[other].seen_by.push((i, source));
                    }
                }
                Replaces::Nothing => {}
            }
        }
    }

    /// Returns whether a read or a blind write that has reached `level` must see `write`, apart from staleness bounds.
    fn must_see(&self, operation: &Operation, level: AchievedLevel, write: &Write<'_>) -> bool {
        write.acknowledged_at < operation.start
            && (write.overlaps(operation, level)
                || self.timeline.quiescence_after(write.acknowledged_at) < operation.start)
    }

    /// Returns whether a read reflects everything that the write at `index` has replaced.
    fn has_seen(&self, read: &Read<'_>, index: usize) -> bool {
        let write = &self.writes[index];
        self.must_see(read.operation, read.level, write) || (write.ran_once && read.returned.contains(&index))
    }

    /// Returns the number of blind writes that began by `time`.
    fn count_blind_writes(&self, time: Timestamp) -> usize {
        self.blind_writes.partition_point(|(i, _)| self.writes[*i].operation.start <= time)
    }

    /// Returns the position of the last of the first `count` blind writes whose cutoff is at least `cutoff`.
    fn last_blind_write(&self, count: usize, cutoff: Timestamp) -> Option<usize> {
        let mut positions = successors(count.checked_sub(1), |position| self.blind_writes[*position].1);
        positions.find(|position| self.writes[self.blind_writes[*position].0].cutoff >= cutoff)
    }

    /// Returns the blind writes that began by `time` and whose cutoff is at least `since`, latest first.
    fn blind_writes_between(&self, since: Timestamp, time: Timestamp) -> impl Iterator<Item = usize> {
        let last = self.last_blind_write(self.count_blind_writes(time), since);
        let positions = successors(last, move |position| self.last_blind_write(*position, since));
        positions.map(|position| self.blind_writes[position].0)
    }

    /// Returns whether some read proves that the write at `index` has not replaced `write`.
    fn has_survived(&self, write: &Write<'_>, index: usize) -> bool {
        write.ran_once
            && self.writes[index].ran_once
            && write
                .returned_by
                .iter()
                .rev()
                .take(MAX_SURVIVAL_READS)
                .any(|read| self.has_seen(&self.reads[*read], index))
    }

    /// Returns whether `is_goal` holds for the write at `from`, or for one that may have replaced it by `time`,
    /// directly or through others. Ignores the writes whose cutoff is before `since`.
    fn leads_to(&self, from: usize, since: Timestamp, time: Timestamp, is_goal: impl Fn(usize) -> bool) -> bool {
        let first = &self.writes[from];
        // The goal is usually one of the latest blind writes, which saves sorting all of them.
        let mut direct = self.blind_writes_between(first.operation.start, time);
        if is_goal(from) || direct.any(|i| is_goal(i) && !self.has_survived(first, i)) {
            return true;
        }
        let mut unvisited_blind: Vec<usize> = self.blind_writes_between(since, time).collect();
        unvisited_blind.sort_by_key(|i| self.writes[*i].cutoff);
        let is_in_range = |i: &usize| self.writes[*i].operation.start <= time && self.writes[*i].cutoff >= since;
        let mut visited = BTreeSet::from([from]);
        let mut stack = vec![from];
        while let Some(i) = stack.pop() {
            let write = &self.writes[i];
            let readers = write.seen_by.iter().map(|(i, _)| *i).filter(is_in_range);
            let too_early = unvisited_blind.partition_point(|i| self.writes[*i].cutoff < write.operation.start);
            let blind = unvisited_blind.extract_if(too_early.., |i| !self.has_survived(write, *i));
            for next in readers.filter(|i| !self.has_survived(write, *i)).chain(blind) {
                if is_goal(next) {
                    return true;
                }
                if visited.insert(next) {
                    stack.push(next);
                }
            }
        }
        false
    }

    /// Returns whether `read` explains the write at `index`.
    fn explains(&self, read: &Read<'_>, index: usize) -> bool {
        let (start, end) = (self.writes[index].operation.start, read.operation.end);
        let is_goal = |i: usize| {
            let write = &self.writes[i];
            read.returned.contains(&i)
                || write.may_be_invisible(end)
                || self.rules.is_some_and(|rules| rules.may_have_expired(write.operation.id, read.operation))
        };
        // A chain of replacements leads back in time only through a write with several attempts.
        let may_run_again =
            |other: &Write<'_>| !other.ran_once && other.operation.start <= end && other.settled_at >= start;
        self.leads_to(index, start, end, is_goal)
            || (self.writes.iter().any(may_run_again) && self.leads_to(index, Timestamp(0), end, is_goal))
    }

    /// Reports each value that is missing without an explanation, for the first read that misses it.
    fn check_missing_values(&self) -> Vec<Violation> {
        let by_start: Vec<_> = self.reads.iter().map(|read| (read.operation.start, read)).collect();
        let mut by_bound: Vec<_> = self.reads.iter().filter_map(|read| Some((read.fresh_until()?, read))).collect();
        by_bound.sort_by_key(|(time, _)| *time);
        let mut violations = vec![];
        for (i, write) in self.writes.iter().enumerate() {
            let must_see = |read: &Read<'_>| self.must_see(read.operation, read.level, write);
            let (kind, read) = if let Some(read) = self.first_to_miss(i, &by_start, must_see) {
                (ViolationKind::MissedWrite, read)
            } else if let Some(read) = self.first_to_miss(i, &by_bound, |read| write.is_covered_by_bound(read)) {
                (ViolationKind::StalenessExceeded, read)
            } else {
                continue;
            };
            let related = read.returned.iter().chain([&i]).map(|i| self.writes[*i].operation);
            let message = format!("misses {} ({})", write.operation.id, write.operation.action);
            violations.push(Violation::new(self.key, kind, read.operation, related, message));
            if violations.len() == MAX_MISSING_VALUES {
                break;
            }
        }
        violations
    }

    /// Finds a read that `must_see` the write at `index` and does not explain it. `reads` are sorted by the time up to
    /// which they must see writes.
    fn first_to_miss<'r>(
        &self,
        index: usize,
        reads: &[(Timestamp, &'r Read<'a>)],
        must_see: impl Fn(&Read<'_>) -> bool,
    ) -> Option<&'r Read<'a>> {
        let write = &self.writes[index];
        let first = reads.partition_point(|(time, _)| *time <= write.acknowledged_at);
        for (count, &(time, read)) in (1_usize..).zip(&reads[first..]) {
            // Whatever explains a later write that may have replaced this one explains both. Stopping at that write
            // keeps the check from being quadratic.
            let takes_over = |i: usize| {
                let other = &self.writes[i];
                let is_between = write.operation.start <= other.operation.start
                    && write.acknowledged_at < other.acknowledged_at
                    && other.acknowledged_at < time;
                other.may_be_invisible(time) || (is_between && other.is_as_visible_as(write))
            };
            if count.is_power_of_two() && self.leads_to(index, write.operation.start, time, takes_over) {
                return None;
            }
            if must_see(read) && !self.explains(read, index) {
                return Some(read);
            }
        }
        None
    }

    /// Checks that a value which `read` has returned has neither expired nor been replaced.
    fn check_returned(&self, read: &Read<'_>, write: &Write<'_>) -> Option<Violation> {
        let value = write.value?;
        if write.expiry.1 < read.operation.start {
            let message = format!("returns {value:?}, which has expired");
            return Some(Violation::new(self.key, ViolationKind::Expired, read.operation, [write.operation], message));
        }
        let readers = write.seen_by.iter().filter(|(_, source)| write.ran_once || write.settled_at < source.start);
        let started = &self.blind_writes[..self.count_blind_writes(read.operation.end)];
        let later = started.iter().skip(self.count_blind_writes(write.settled_at));
        let blind = later.map(|(i, _)| *i).filter(|i| {
            let replacer = &self.writes[*i];
            replacer.is_complete() && self.must_see(replacer.operation, replacer.level, write)
        });
        for i in readers.map(|(i, _)| *i).chain(blind) {
            let replacer = &self.writes[i];
            let kind = if self.has_seen(read, i) {
                ViolationKind::Resurrected
            } else if replacer.is_covered_by_bound(read) && Some(replacer.acknowledged_at) < read.fresh_until() {
                ViolationKind::StalenessExceeded
            } else {
                continue;
            };
            let message = format!("returns {value:?}, which {} had replaced", replacer.operation.id);
            return Some(Violation::new(
                self.key,
                kind,
                read.operation,
                [write.operation, replacer.operation],
                message,
            ));
        }
        None
    }

    /// Checks that a listed key has some value that a get could have returned.
    fn check_listed(&self, listing: &Read<'_>) -> Option<Violation> {
        let started = self.writes.partition_point(|write| write.operation.start <= listing.operation.end);
        let mut puts = self.writes[..started].iter().rev().filter(|write| write.value.is_some());
        puts.all(|put| self.check_returned(listing, put).is_some()).then(|| {
            let message = "lists the key, which has no value";
            Violation::new(self.key, ViolationKind::Resurrected, listing.operation, [], message)
        })
    }
}
