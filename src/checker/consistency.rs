//! Checks each key of a history for lost writes, resurrected versions and versions that no client wrote.
//!
//! The checker must not report false positives, so it has to allow everything that an eventually consistent cluster may
//! do:
//! - An unacknowledged write may be visible to one read and not to the next.
//! - A write to a sloppy quorum becomes visible only after hinted handoff.
//! - A blind write may fail to replace versions that are concurrent with it, or that too few replicas acknowledged.
//! - A write that was forwarded twice may exist under two dots.
//!
//! A read *must see* a write that was acknowledged before the read started, if R + W > N and W replicas stored the
//! write, or if the cluster was quiescent in between. A read whose response has a staleness bound must also see the
//! writes with the cluster's default W that are older than the bound.
//!
//! Seeing a write means returning either its version or one that may have replaced it, directly or transitively. A GET
//! does not return tombstones, so a delete that may have replaced the version also explains its absence.
//!
//! | A write that | may have replaced |
//! |---|---|
//! | was acknowledged | the versions listed in its response |
//! | has a context | the versions that the context's response returned, created or replaced |
//! | is blind, and was retried or has no response | any version |
//! | replaced a dot that appears in no response | also any write that was retried or has no response |
//!
//! The third row allows any version because a paused node may execute an attempt much later, and replace whatever it
//! stores at that time. [`Mode::SingleNode`] tightens these rules.

mod missed;
mod single_node;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sloop_wire::types::{Dot, Key, Value};

use crate::history::{
    AchievedLevel, Action, History, OpId, Operation, Outcome, Read, Replaces, Timestamp, VersionList,
};
use crate::linearizable;

/// Maximum clock drift between nodes, in percent. A staleness bound is extended by this much.
const MAX_CLOCK_DRIFT_PERCENT: u64 = 2;

/// The kind of system that produced a history, which determines the guarantees to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Any number of nodes. This mode is valid for every history.
    Cluster,
    /// A single node, where all clients observe the same state, so the checks are stricter. An [`Outcome::Unknown`]
    /// must be recorded only after the node has exited, when the write can no longer take effect.
    SingleNode,
}

/// A violation of a consistency guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The affected key.
    pub key: Key,
    /// The guarantee that was violated.
    pub kind: ViolationKind,
    /// The affected version, or [`Dot::NONE`] for a linearizable key.
    pub dot: Dot,
    /// The operation whose response reveals the violation.
    pub operation: OpId,
    /// A few other operations that help to explain it.
    pub related: Vec<OpId>,
    /// A one-sentence description.
    pub message: String,
}

/// The anomalies that the checker detects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A read misses a write that it must see, and returns nothing that may have replaced it.
    MissedWrite,
    /// A read misses an acknowledged write that is older than the staleness bound in its response.
    StalenessExceeded,
    /// A read returns a version that is known to have been replaced or deleted.
    Resurrected,
    /// A read returns a version that no client had written.
    PhantomVersion,
    /// A read returns a write whose response said that nothing was written.
    RejectedWriteVisible,
    /// Two writes have the same dot or, on a single node, one write has two dots.
    DuplicateDot,
    /// A write replaced a version that its context did not cover.
    ReplacedUnseen,
    /// A write was acknowledged by fewer nodes than its quorum.
    QuorumNotMet,
    /// A read returns a version together with a write that should have replaced it. Single node only.
    StaleSibling,
    /// No order of the operations on a linearizable key explains a reply.
    NotLinearizable,
}

impl ViolationKind {
    /// Returns the name that `sloop check` prints.
    pub fn name(self) -> &'static str {
        match self {
            ViolationKind::MissedWrite => "missed-write",
            ViolationKind::StalenessExceeded => "staleness-exceeded",
            ViolationKind::Resurrected => "resurrected",
            ViolationKind::PhantomVersion => "phantom-version",
            ViolationKind::RejectedWriteVisible => "rejected-write-visible",
            ViolationKind::DuplicateDot => "duplicate-dot",
            ViolationKind::ReplacedUnseen => "replaced-unseen",
            ViolationKind::QuorumNotMet => "quorum-not-met",
            ViolationKind::StaleSibling => "stale-sibling",
            ViolationKind::NotLinearizable => "not-linearizable",
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}

impl Violation {
    /// Returns the operations involved, ordered by start time.
    pub fn operations<'a>(&self, history: &'a History) -> Vec<&'a Operation> {
        let mut operations: Vec<&Operation> = history.operations(&self.key).iter().collect();
        operations.retain(|operation| operation.id == self.operation || self.related.contains(&operation.id));
        operations.sort_by_key(|operation| operation.start);
        operations
    }
}

/// Returns all violations in a history, ordered by key. A missed write is reported once, for the first read that misses
/// it.
pub fn check(history: &History, mode: Mode) -> Vec<Violation> {
    let mut quiescent_times = history.quiescent_times().to_vec();
    quiescent_times.sort();
    let mut violations = vec![];
    for (key, operations) in history.keys() {
        if !operations.iter().any(Operation::is_call) {
            violations.extend(KeyChecker::new(key, mode, &quiescent_times).check(operations));
        } else if key.as_bytes().starts_with(b"=") {
            violations.extend(check_calls(key, operations));
        }
    }
    violations
}

/// Checks the calls on a linearizable key, and returns the first violation.
fn check_calls(key: &Key, operations: &[Operation]) -> Option<Violation> {
    let (mut ids, mut calls) = (vec![], vec![]);
    for Operation { id, action, start, end, outcome, .. } in operations {
        let (request, reply) = match (action, outcome) {
            (Action::Call(request), Outcome::Reply(reply)) => (request.clone(), Some(reply.clone())),
            (Action::Call(request), Outcome::Unknown) => (request.clone(), None),
            _ => continue,
        };
        ids.push(*id);
        calls.push(linearizable::Operation { start: start.0, end: end.0, request, reply });
    }
    let linearizable::Unexplained { operation, related, message } = linearizable::check(&calls).err()?;
    let related = related.into_iter().map(|i| ids[i]).collect();
    let kind = ViolationKind::NotLinearizable;
    Some(Violation { key: key.clone(), kind, dot: Dot::NONE, operation: ids[operation], related, message })
}

/// Checks the operations on one key. Writes are identified by their index in `writes`.
struct KeyChecker<'a> {
    key: &'a Key,
    mode: Mode,
    /// The times at which all replicas had converged, in ascending order.
    quiescent_times: &'a [Timestamp],
    operations: BTreeMap<OpId, &'a Operation>,
    /// All writes, ordered by start time.
    writes: Vec<Write<'a>>,
    /// The successful reads that the guarantees apply to, ordered by start time.
    reads: Vec<Read<'a>>,
    write_by_value: BTreeMap<&'a Value, usize>,
    write_by_dot: BTreeMap<Dot, usize>,
    /// Tombstones that reads returned, but that no response attributes to a particular delete.
    unattributed_tombstones: BTreeSet<Dot>,
    violations: Vec<Violation>,
}

struct Write<'a> {
    operation: &'a Operation,
    /// `None` for a delete.
    value: Option<&'a Value>,
    replaces: Replaces,
    /// The first dot that a response attributed to this write.
    dot: Option<Dot>,
    /// The consistency level in the acknowledgement, or the default value if the write was not acknowledged.
    level: AchievedLevel,
    /// When the write is known to have taken effect: at its acknowledgement or, on a single node, as soon as a read
    /// returned it. [`Timestamp::NEVER`] if neither happened.
    committed_at: Timestamp,
    /// The versions that the write certainly replaced, if it took effect.
    replaced: BTreeSet<Dot>,
    /// Other versions that it may have replaced.
    maybe_replaced: BTreeSet<Dot>,
    /// Whether some node of a cluster may execute the write at any later time, because it was retried or has no
    /// response.
    is_indeterminate: bool,
}

impl Write<'_> {
    fn may_replace_any(&self) -> bool {
        self.is_indeterminate && self.replaces == Replaces::Current
    }
}

impl<'a> KeyChecker<'a> {
    fn new(key: &'a Key, mode: Mode, quiescent_times: &'a [Timestamp]) -> KeyChecker<'a> {
        KeyChecker {
            key,
            mode,
            quiescent_times,
            operations: BTreeMap::new(),
            writes: vec![],
            reads: vec![],
            write_by_value: BTreeMap::new(),
            write_by_dot: BTreeMap::new(),
            unattributed_tombstones: BTreeSet::new(),
            violations: vec![],
        }
    }

    fn check(mut self, operations: &'a [Operation]) -> Vec<Violation> {
        self.operations = operations.iter().map(|operation| (operation.id, operation)).collect();
        let mut operations: Vec<&Operation> = operations.iter().collect();
        operations.sort_by_key(|operation| operation.start);
        for operation in &operations {
            self.add_write(operation);
        }
        self.reads = operations.into_iter().filter_map(Operation::as_read).collect();
        self.attribute_versions();
        if self.mode == Mode::Cluster {
            // A read that returns tombstones inspects only one replica, which may be arbitrarily stale.
            self.reads.retain(|read| !read.tombstones);
        }
        self.check_acknowledgements();
        self.check_missed_writes();
        self.check_resurrections();
        self.violations
    }

    fn report(&mut self, kind: ViolationKind, operation: OpId, dot: Dot, related: Vec<OpId>, message: String) {
        self.violations.push(Violation { key: self.key.clone(), kind, dot, operation, related, message });
    }

    fn write_of(&self, dot: Dot) -> Option<&Write<'a>> {
        self.write_by_dot.get(&dot).map(|i| &self.writes[*i])
    }

    fn writes_where(&self, predicate: impl Fn(&Write<'a>) -> bool) -> impl Iterator<Item = usize> {
        (0..self.writes.len()).filter(move |i| predicate(&self.writes[*i]))
    }

    /// Returns the operation whose response provided the context of a write.
    fn context_source(&self, replaces: Replaces) -> Option<&'a Operation> {
        let Replaces::Context(id) = replaces else { return None };
        self.operations.get(&id).copied()
    }

    /// Returns the versions that the context of a write is known to cover.
    fn context_dots(&self, replaces: Replaces) -> BTreeSet<Dot> {
        match self.context_source(replaces).map(|source| &source.outcome) {
            Some(Outcome::Read { versions, .. }) => versions.iter().map(|version| version.dot).collect(),
            Some(Outcome::Written { dot, superseded, .. }) => superseded.iter().chain([dot]).copied().collect(),
            Some(Outcome::Reply(_) | Outcome::Rejected | Outcome::Unknown) | None => BTreeSet::new(),
        }
    }

    fn add_write(&mut self, operation: &'a Operation) {
        let Action::Write { value, replaces } = &operation.action else { return };
        let index = self.writes.len();
        let mut write = Write {
            operation,
            value: value.as_ref(),
            replaces: *replaces,
            dot: None,
            level: AchievedLevel::default(),
            committed_at: Timestamp::NEVER,
            replaced: BTreeSet::new(),
            maybe_replaced: BTreeSet::new(),
            is_indeterminate: self.mode == Mode::Cluster
                && matches!(operation.outcome, Outcome::Unknown | Outcome::Written { retried: true, .. }),
        };
        if self.context_source(*replaces).and_then(Operation::as_read).is_some() {
            write.replaced = self.context_dots(*replaces);
        } else {
            // A context returned by a write may list that write's dot separately from the version vector. It then
            // replaces that version only if the coordinator has seen it.
            write.maybe_replaced = self.context_dots(*replaces);
        }
        if let Outcome::Written { superseded, level, .. } = &operation.outcome {
            write.replaced.extend(superseded);
            write.level = *level;
            write.committed_at = operation.end;
        }
        self.writes.push(write);
        if let Some(value) = value {
            self.write_by_value.insert(value, index);
        }
        if let Outcome::Written { dot, .. } = operation.outcome {
            self.assign_dot(dot, index, operation);
        }
    }

    /// Records that the response to `source` attributes `dot` to the write at `index`.
    fn assign_dot(&mut self, dot: Dot, index: usize, source: &Operation) {
        let id = self.writes[index].operation.id;
        let first_dot = *self.writes[index].dot.get_or_insert(dot);
        if self.mode == Mode::SingleNode && first_dot != dot {
            let message = format!("{id} has two version ids, {first_dot} and {dot}");
            return self.report(ViolationKind::DuplicateDot, source.id, dot, vec![id], message);
        }
        let first_write = *self.write_by_dot.entry(dot).or_insert(index);
        if first_write != index || self.unattributed_tombstones.contains(&dot) {
            let related = vec![self.writes[first_write].operation.id];
            let message = format!("two writes have the version id {dot}");
            return self.report(ViolationKind::DuplicateDot, source.id, dot, related, message);
        }
        if self.mode == Mode::SingleNode {
            let write = &mut self.writes[index];
            write.committed_at = write.committed_at.min(source.end);
        }
    }

    /// Finds the write behind every version that a read returned.
    fn attribute_versions(&mut self) {
        // Process reads in order of completion, so that a read is not blamed for tombstones of deletes that started
        // after it.
        let mut reads = self.reads.clone();
        reads.sort_by_key(|read| read.operation.end);
        for read in reads {
            for version in read.versions {
                match &version.value {
                    Some(value) => self.attribute_value(read.operation, version.dot, value),
                    None => self.attribute_tombstone(read.operation, version.dot),
                }
            }
        }
    }

    fn attribute_value(&mut self, read: &Operation, dot: Dot, value: &Value) {
        let id = read.id;
        let Some(&index) = self.write_by_value.get(value) else {
            let message = format!("{id} returns {value:?}, which no client wrote");
            return self.report(ViolationKind::PhantomVersion, id, dot, vec![], message);
        };
        let write = self.writes[index].operation;
        if write.outcome == Outcome::Rejected {
            let message = format!("{id} returns {value:?}, whose write was rejected");
            self.report(ViolationKind::RejectedWriteVisible, id, dot, vec![write.id], message);
        }
        if read.end < write.start {
            let message = format!("{id} returns {value:?} before it was written");
            return self.report(ViolationKind::PhantomVersion, id, dot, vec![write.id], message);
        }
        self.assign_dot(dot, index, read);
    }

    /// Attributes a tombstone that a read returned to a delete. A tombstone has no value to identify it by, so only an
    /// acknowledgement can tell which delete created it.
    fn attribute_tombstone(&mut self, read: &Operation, dot: Dot) {
        let id = read.id;
        let mut is_possible = self.writes.iter().any(|write| write.operation.may_delete_before(read));
        match self.write_by_dot.get(&dot) {
            Some(&index) if self.writes[index].value.is_some() => {
                let message = format!("{id} returns version {dot} as a tombstone, but it is a value");
                let related = vec![self.writes[index].operation.id];
                return self.report(ViolationKind::DuplicateDot, id, dot, related, message);
            }
            Some(&index) => self.assign_dot(dot, index, read),
            None => {
                self.unattributed_tombstones.insert(dot);
                if self.mode == Mode::SingleNode {
                    is_possible = self.unattributed_tombstones.len() <= self.unknown_deletes_before(read).count();
                }
            }
        }
        if !is_possible {
            let message = format!("{id} returns the tombstone {dot}, which no delete can have created");
            self.report(ViolationKind::PhantomVersion, id, dot, vec![], message);
        }
    }

    /// Checks what each acknowledgement says: which versions the write replaced, and how many nodes stored it.
    fn check_acknowledgements(&mut self) {
        for i in 0..self.writes.len() {
            let Write { operation, replaces, .. } = self.writes[i];
            let Outcome::Written { dot, superseded, level, retried } = &operation.outcome else { continue };
            let id = operation.id;
            for &replaced in superseded {
                if let Some(reason) = self.why_not_replaceable(replaced, replaces) {
                    let related = self.write_of(replaced).map(|write| write.operation.id).into_iter().collect();
                    let message = format!("{id} replaced {replaced}, {reason}");
                    self.report(ViolationKind::ReplacedUnseen, id, replaced, related, message);
                }
            }
            let fallbacks = if operation.requested.strict { 0 } else { level.fallbacks };
            let acks = level.replicas.saturating_add(fallbacks);
            if level.n > 0 && !retried && acks < level.quorum {
                let message = format!("{id} was acknowledged by {acks} of {} required nodes", level.quorum);
                self.report(ViolationKind::QuorumNotMet, id, *dot, vec![], message);
            }
        }
    }

    /// Explains why a write was not allowed to replace the version `dot`, or returns `None` if it was.
    fn why_not_replaceable(&self, dot: Dot, replaces: Replaces) -> Option<String> {
        if replaces == Replaces::Nothing {
            return Some("but should replace nothing".to_owned());
        }
        let source = self.context_source(replaces)?;
        let replaced = self.write_of(dot)?;
        if replaced.operation.start > source.end {
            return Some(format!("which started after its context was returned by {}", source.id));
        }
        // Tombstones are exempt: the context of a GET covers them although the GET does not return them.
        if self.mode == Mode::SingleNode && replaced.value.is_some() && !self.context_dots(replaces).contains(&dot) {
            return Some(format!("which is not in the context returned by {}", source.id));
        }
        None
    }

    /// Checks that no read returns a version that is known to be gone.
    fn check_resurrections(&mut self) {
        let mut replacers: BTreeMap<Dot, Vec<usize>> = BTreeMap::new();
        for (i, write) in self.writes.iter().enumerate() {
            for dot in &write.replaced {
                replacers.entry(*dot).or_default().push(i);
            }
        }
        for read in self.reads.clone() {
            for version in read.versions {
                let replacers = replacers.get(&version.dot).map_or(&[][..], Vec::as_slice);
                let Some((kind, witness, reason)) = self.why_gone(version.dot, replacers, &read) else { continue };
                let mut related = vec![witness.id];
                related.extend(self.write_of(version.dot).map(|write| write.operation.id));
                if let Action::Write { replaces: Replaces::Context(source), .. } = witness.action {
                    related.push(source);
                }
                let id = read.operation.id;
                let returned = VersionList(std::slice::from_ref(version));
                let message = format!("{id} returns {returned}, which {} {reason}", witness.id);
                self.report(kind, id, version.dot, related, message);
            }
        }
    }

    /// Finds an operation which proves that `read` must not return the version `dot`, and describes what it did.
    /// `replacers` are the writes that replace the version if they take effect.
    fn why_gone(
        &self,
        dot: Dot,
        replacers: &[usize],
        read: &Read<'_>,
    ) -> Option<(ViolationKind, &'a Operation, &'static str)> {
        if self.mode == Mode::SingleNode {
            if let Some(write) = self.superseding_sibling(dot, read) {
                return Some((ViolationKind::StaleSibling, write, "should have replaced"));
            }
            if let Some(earlier) = self.earlier_read_without(dot, read) {
                return Some((ViolationKind::Resurrected, earlier, "no longer returned"));
            }
        }
        let replacer = replacers.iter().map(|i| &self.writes[*i]).find(|write| self.must_see(read, write))?;
        Some((ViolationKind::Resurrected, replacer.operation, "had replaced"))
    }

    /// Returns whether `read` must return `write` or something that replaced it.
    fn must_see(&self, read: &Read<'_>, write: &Write<'_>) -> bool {
        if self.quorums_intersect(write.level, read.level) {
            write.committed_at < read.operation.start
        } else {
            self.last_quiescence_before(read).is_some_and(|time| write.committed_at < time)
        }
    }

    fn last_quiescence_before(&self, read: &Read<'_>) -> Option<Timestamp> {
        let count = self.quiescent_times.partition_point(|time| *time < read.operation.start);
        self.quiescent_times[..count].last().copied()
    }

    /// Returns whether a write and a read have a replica in common (R + W > N). If N changed in between, two majorities
    /// still intersect, because new replicas receive all data before they serve reads.
    fn quorums_intersect(&self, write: AchievedLevel, read: AchievedLevel) -> bool {
        if self.mode == Mode::SingleNode {
            return true;
        }
        write.n > 0
            && read.n > 0
            && write.replicas >= write.quorum
            && read.replicas >= read.quorum
            && u16::from(read.quorum) + u16::from(write.quorum) > u16::from(write.n)
            && (write.n == read.n || is_majority(write) && is_majority(read))
    }
}

/// Returns the time before which, according to its staleness bound, a read must see every write that W replicas stored.
/// Returns `None` if the response has no bound, or if its quorum already guarantees more.
fn staleness_cutoff(read: &Read<'_>) -> Option<Timestamp> {
    if is_majority(read.level) {
        return None;
    }
    let bound_us = u64::from(read.level.stale_ms?) * 1_000;
    read.operation.start.0.checked_sub(bound_us + bound_us * MAX_CLOCK_DRIFT_PERCENT / 100).map(Timestamp)
}

fn is_majority(level: AchievedLevel) -> bool {
    2 * u16::from(level.quorum) > u16::from(level.n)
}
