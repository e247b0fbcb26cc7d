//! The checker for clusters: what each read from R owners must show of the writes that W owners had acknowledged
//! before.
//!
//! A cluster may do more than a single node:
//! - One read may show a write without an acknowledgement, and the next one may miss it.
//! - A write that fallbacks took becomes visible when it has been delivered.
//! - A write without a context may miss values that are concurrent with it, or that too few replicas acknowledged.
//! - A write that a node forwarded twice may exist under two dots.
//!
//! So a read breaks a promise only if it
//!
//! - misses a version that counts, unless a deletion or a version that it shows has replaced that version, step by
//!   step;
//! - shows a version that is known to have been replaced by a write that counts;
//! - shows something that nobody wrote, or that was refused.
//!
//! A write breaks a promise if its reply says that it replaced something that its context cannot have seen. It also
//! does if its reply counts fewer copies than requested.
//!
//! A write counts for a read that began after the acknowledgement, if R + W > N and W owners have it. When all copies
//! are equal, writes that fallbacks took count too. If the reply to a read names a bound on its staleness, writes with
//! the cluster's W count that were acknowledged longer ago than the bound. A write may have replaced these versions:
//!
//! | the write | may have replaced |
//! |---|---|
//! | acknowledged | the versions in its reply |
//! | with a context | those that the reply with this context showed, or wrote and replaced |
//! | without a context, and either without a reply or tried again | all |
//! | known to have replaced a dot that is in no reply | also all writes without a reply, or tried again |
//!
//! The third row says "all", because a paused node may carry out another try much later, and replace what it holds
//! then.

mod missed;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sloop_wire::types::{Dot, Key, Value};

use super::history::{
    AchievedLevel, Action, History, ObservedVersion, OpId, Operation, Outcome, Read, Replaces, Timestamp, VersionList,
};

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Key with the broken promise.
    pub key: Key,
    /// The broken promise.
    pub kind: ViolationKind,
    /// Operation that shows the problem.
    pub operation: OpId,
    /// A few other operations that matter.
    pub related: Vec<OpId>,
    /// Description of the problem, in one sentence.
    pub message: String,
}

/// The kind of a broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A read misses an acknowledged write, and shows nothing that may have replaced it.
    MissedWrite,
    /// A read misses an acknowledged write that is older than the bound on staleness in the reply.
    StalenessExceeded,
    /// A read shows a version that a write had replaced, although the read must see that write.
    Resurrected,
    /// A read shows a version that no client wrote, or that was written later.
    PhantomVersion,
    /// A read shows a write whose reply said that nothing was written.
    RejectedWriteVisible,
    /// Two writes have the same dot.
    DuplicateDot,
    /// A write replaced something that its context cannot have seen.
    ReplacedUnseen,
    /// A reply counts fewer copies than requested.
    QuorumNotMet,
}

impl ViolationKind {
    /// Name of the promise, in words with hyphens.
    pub fn name(self) -> &'static str {
        match self {
            ViolationKind::MissedWrite => "missed",
            ViolationKind::StalenessExceeded => "staler",
            ViolationKind::Resurrected => "came-back",
            ViolationKind::PhantomVersion => "invented",
            ViolationKind::RejectedWriteVisible => "refused-but-written",
            ViolationKind::DuplicateDot => "not-one-dot",
            ViolationKind::ReplacedUnseen => "replaced-unseen",
            ViolationKind::QuorumNotMet => "too-few",
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}

impl Violation {
    /// Returns the operations that matter, in the order in which they began.
    pub fn operations<'a>(&self, history: &'a History) -> Vec<&'a Operation> {
        let matters = |operation: &&Operation| operation.id == self.operation || self.related.contains(&operation.id);
        let mut operations: Vec<&Operation> = history.operations(&self.key).iter().filter(matters).collect();
        operations.sort_by_key(|operation| operation.start);
        operations
    }
}

/// Finds all broken promises of a history, by key. A missed write is reported once, with the first read that misses it.
pub fn check(history: &History) -> Vec<Violation> {
    history
        .keys()
        .flat_map(|(key, operations)| KeyChecker::new(key, operations, history.quiescent_times()).verdict())
        .collect()
}

/// The check of one key.
struct KeyChecker<'a> {
    key: &'a Key,
    /// When all copies were equal, in order.
    rests: Vec<Timestamp>,
    operations: BTreeMap<OpId, &'a Operation>,
    /// Writes, in the order in which they began.
    writes: Vec<Write<'a>>,
    /// Reads, in the order in which they began.
    reads: Vec<Read<'a>>,
    values: BTreeMap<&'a Value, usize>,
    /// The write that created each dot.
    dots: BTreeMap<Dot, usize>,
    violations: Vec<Violation>,
}

struct Write<'a> {
    operation: &'a Operation,
    value: Option<&'a Value>,
    replaces: Replaces,
    /// Versions that the write is known to have replaced, if it was acknowledged.
    replaced: BTreeSet<Dot>,
    /// Further versions that the write may have replaced.
    maybe: BTreeSet<Dot>,
    /// Whether the write may have had more effects than its reply says.
    is_vague: bool,
}

impl Write<'_> {
    /// Copies of the write, if it was acknowledged.
    fn level(&self) -> Option<AchievedLevel> {
        match self.operation.outcome {
            Outcome::Written { level, .. } => Some(level),
            _ => None,
        }
    }

    /// Whether the write may have replaced any version.
    fn may_be_all(&self) -> bool {
        self.is_vague && self.replaces == Replaces::Current
    }
}

impl<'a> KeyChecker<'a> {
    fn new(key: &'a Key, operations: &'a [Operation], rests: &[Timestamp]) -> KeyChecker<'a> {
        let mut rests = rests.to_vec();
        rests.sort();
        let mut case = KeyChecker {
            key,
            rests,
            operations: operations.iter().map(|operation| (operation.id, operation)).collect(),
            writes: vec![],
            reads: vec![],
            values: BTreeMap::new(),
            dots: BTreeMap::new(),
            violations: vec![],
        };
        let mut operations: Vec<&Operation> = operations.iter().collect();
        operations.sort_by_key(|operation| operation.start);
        case.reads = operations.iter().filter_map(|operation| operation.as_read()).collect();
        operations.into_iter().for_each(|operation| case.add_write(operation));
        case
    }

    fn add_write(&mut self, operation: &'a Operation) {
        let Action::Write { value, replaces } = &operation.action else { return };
        let (at, value, replaces) = (self.writes.len(), value.as_ref(), *replaces);
        let (mut replaced, mut maybe) = (BTreeSet::new(), BTreeSet::new());
        if let Replaces::Context(name) = replaces {
            match self.operations.get(&name).map(|operation| &operation.outcome) {
                Some(Outcome::Read { versions, .. }) => replaced.extend(versions.iter().map(|version| version.dot)),
                // The dot may be separate in the context. Then it is replaced only if the coordinator has seen it.
                Some(Outcome::Written { dot, superseded, .. }) => maybe.extend(superseded.iter().chain([dot])),
                Some(Outcome::Rejected | Outcome::Unknown) | None => {}
            }
        }
        let mut is_vague = operation.outcome == Outcome::Unknown;
        if let Outcome::Written { dot, superseded, retried, .. } = &operation.outcome {
            replaced.extend(superseded);
            is_vague |= retried;
            self.name(*dot, at, operation);
        }
        if let Some(value) = value {
            self.values.insert(value, at);
        }
        self.writes.push(Write { operation, value, replaces, replaced, maybe, is_vague });
    }

    fn name(&mut self, dot: Dot, at: usize, by: &Operation) {
        if let Some(other) = self.dots.insert(dot, at).filter(|other| *other != at) {
            let others = vec![self.writes[other].operation.id];
            self.report(ViolationKind::DuplicateDot, by.id, others, format!("two writes have the version id {dot}"));
        }
    }

    fn report(&mut self, promise: ViolationKind, shown_by: OpId, others: Vec<OpId>, what: String) {
        self.violations.push(Violation {
            key: self.key.clone(),
            kind: promise,
            operation: shown_by,
            related: others,
            message: what,
        });
    }

    fn verdict(mut self) -> Vec<Violation> {
        for read in self.reads.clone() {
            read.versions.iter().for_each(|version| self.name_shown(read.operation, version));
        }
        self.check_replies();
        self.check_missed();
        self.check_came_back();
        self.violations
    }

    fn name_shown(&mut self, read: &Operation, version: &ObservedVersion) {
        let Some(value) = &version.value else { return self.name_tombstone(read, version.dot) };
        let by = read.id;
        let Some(&at) = self.values.get(value) else {
            let what = format!("{by} shows {value:?}, which nobody wrote");
            return self.report(ViolationKind::PhantomVersion, by, vec![], what);
        };
        let write = self.writes[at].operation;
        if write.outcome == Outcome::Rejected {
            let what = format!("{by} shows {value:?}, which was refused");
            self.report(ViolationKind::RejectedWriteVisible, by, vec![write.id], what);
        }
        if read.end < write.start {
            let what = format!("{by} shows {value:?} before it was written");
            self.report(ViolationKind::PhantomVersion, by, vec![write.id], what);
        }
        self.name(version.dot, at, read);
    }

    /// Only a reply tells which delete created a tombstone.
    fn name_tombstone(&mut self, read: &Operation, dot: Dot) {
        let by = read.id;
        if let Some(write) = self.dots.get(&dot).map(|at| &self.writes[*at])
            && write.value.is_some()
        {
            let (what, others) =
                (format!("{by} shows version {dot} as deleted, which is a value"), vec![write.operation.id]);
            self.report(ViolationKind::DuplicateDot, by, others, what);
        } else if !self.writes.iter().any(|write| write.operation.may_delete_before(read)) {
            self.report(
                ViolationKind::PhantomVersion,
                by,
                vec![],
                format!("{by} shows the delete {dot}, which nobody requested"),
            );
        }
    }

    /// Checks each reply: what the write replaced, and how many copies it has.
    fn check_replies(&mut self) {
        for at in 0..self.writes.len() {
            let Write { operation, replaces, .. } = self.writes[at];
            let Outcome::Written { superseded, level, retried, .. } = &operation.outcome else { continue };
            let name = operation.id;
            for dot in superseded {
                if let Some((what, other)) = self.cannot_have_seen(replaces, *dot) {
                    let what = format!("{name} says that it replaced {dot}, {what}");
                    self.report(ViolationKind::ReplacedUnseen, name, other.into_iter().collect(), what);
                }
            }
            let got =
                if operation.requested.strict { level.owners } else { level.owners.saturating_add(level.fallbacks) };
            if level.n > 0 && !retried && got < level.quorum {
                let what = format!("{name} was acknowledged with {got} of {} copies", level.quorum);
                self.report(ViolationKind::QuorumNotMet, name, vec![], what);
            }
        }
    }

    /// Explains why a write cannot have seen a version, and returns the operation that wrote this version.
    fn cannot_have_seen(&self, replaces: Replaces, dot: Dot) -> Option<(String, Option<OpId>)> {
        let other = self.dots.get(&dot).map(|at| self.writes[*at].operation);
        match replaces {
            Replaces::Current => None,
            Replaces::Nothing => Some(("but should replace nothing".to_owned(), other.map(|other| other.id))),
            Replaces::Context(context) => {
                let seen_by = self.operations.get(&context).map_or(Timestamp::NEVER, |context| context.end);
                let other = other.filter(|other| seen_by < other.start)?;
                Some((format!("which began after its context was read by {context}"), Some(other.id)))
            }
        }
    }

    /// Whether every read with this beginning and quorum must show the write, or what replaced it. This also holds
    /// across layouts: new owners copy all data, and the majorities of both layouts overlap.
    fn counts(&self, write: &Write<'_>, read: &Read<'_>) -> bool {
        let Some(level) = write.level() else { return false };
        write.operation.end < read.operation.start
            && (meets(level, read.level) || self.has_rested(write.operation.end, read.operation.start))
    }

    fn has_rested(&self, after: Timestamp, before: Timestamp) -> bool {
        let next = self.rests.partition_point(|rest| *rest <= after);
        self.rests.get(next).is_some_and(|rest| *rest < before)
    }

    fn check_came_back(&mut self) {
        let mut replacers: BTreeMap<Dot, Vec<usize>> = BTreeMap::new();
        for (at, write) in self.writes.iter().enumerate() {
            for dot in &write.replaced {
                replacers.entry(*dot).or_default().push(at);
            }
        }
        for read in self.reads.clone().into_iter().filter(|read| !read.tombstones) {
            for version in read.versions {
                let by = replacers.get(&version.dot).into_iter().flatten().map(|at| &self.writes[*at]);
                let Some(by) = by.into_iter().find(|by| self.counts(by, &read)) else { continue };
                let (name, by, replaces) = (read.operation.id, by.operation.id, by.replaces);
                let mut others = vec![by];
                others.extend(self.dots.get(&version.dot).map(|at| self.writes[*at].operation.id));
                others.extend(if let Replaces::Context(context) = replaces { Some(context) } else { None });
                let what =
                    format!("{name} shows {}, which {by} had replaced", VersionList(std::slice::from_ref(version)));
                self.report(ViolationKind::Resurrected, name, others, what);
            }
        }
    }
}

/// The moment before which a read with this beginning and level must show every write that W owners have. Each node has
/// its own clock, which may go wrong by a fiftieth. `None` if the reply promises nothing, or if its quorum promises
/// more.
fn proven_until(begun: Timestamp, level: AchievedLevel) -> Option<Timestamp> {
    let stale_us = u64::from(level.stale_ms.filter(|_| !is_majority(level))?) * 1_000;
    begun.0.checked_sub(stale_us + stale_us / 50).map(Timestamp)
}

/// Whether the quorum is more than half of the copies.
fn is_majority(level: AchievedLevel) -> bool {
    u16::from(level.n) < 2 * u16::from(level.quorum)
}

/// Whether a read and a write have at least one owner in common.
fn meets(write: AchievedLevel, read: AchievedLevel) -> bool {
    let overlaps = u16::from(write.n) < u16::from(write.quorum) + u16::from(read.quorum);
    0 < write.n
        && 0 < read.n
        && write.quorum <= write.owners
        && read.quorum <= read.owners
        && overlaps
        && (write.n == read.n || is_majority(write) && is_majority(read))
}
