//! The checker for one node. It compares each read of a key with every write that was over before the read began.
//!
//! If a read does not show a version, a version that it does show must have replaced it, step by step. Some
//! reads do not report tombstones; then a delete may have replaced it. Each step must be allowed:
//!
//! | the later write | may have replaced |
//! |---|---|
//! | acknowledged | the versions in its reply |
//! | acknowledged or unknown, with a context | the versions in the reply with this context |
//! | unknown, without a context | everything that had begun before the client gave up |
//! | with a request for a sibling | nothing |
//!
//! If no reply has named the dot of a version, some write with an unknown outcome has created it. The value tells which
//! write. A tombstone may belong to any delete, and a dot that no read showed may belong to any write.
//!
//! So the checker never reports a correct node, and misses few errors: unknown outcomes only occur when the node is
//! killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sloop_wire::types::{Dot, Key, Value};

use super::history::{Action, History, OpId, Operation, Outcome, Read, Replaces, Timestamp};

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Key with the broken promise.
    pub key: Key,
    /// Operation that shows the problem.
    pub shown_by: OpId,
    /// Version with the problem.
    pub dot: Dot,
    /// The broken promise.
    pub promise: Broken,
}

/// The kind of a broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Broken {
    /// An acknowledged or already shown version is gone, and no remaining version may have replaced it.
    Lost,
    /// A read shows a version again that was replaced or gone.
    CameBack,
    /// A read shows a version that no client wrote.
    Invented,
    /// A read shows a write whose reply said that nothing was written.
    RefusedButWritten,
    /// Two writes have the same dot, or one write has two.
    NotOneDot,
    /// A write replaced something that its context had not seen, or replaced anything although it asked for a sibling.
    ReplacedUnseen,
    /// A read shows a version together with a later write that had seen it, or that came without a context.
    LeftBeside,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { key, shown_by, dot, promise } = self;
        write!(f, "{promise:?}: version {dot} of key {key}, shown by {shown_by:?}")
    }
}

/// Finds all broken promises of a history, by key.
pub fn judge(history: &History) -> Vec<Violation> {
    history.keys().flat_map(|(key, operations)| Case::new(key, operations).verdict()).collect()
}

/// The check of one key.
struct Case<'a> {
    key: &'a Key,
    operations: BTreeMap<OpId, &'a Operation>,
    /// Writes, in the order in which they began.
    writes: Vec<Written<'a>>,
    /// The write that created each dot, as an index into `writes`.
    dots: BTreeMap<Dot, usize>,
    /// Dots of tombstones that may belong to any delete with an unknown outcome.
    tombstones: BTreeSet<Dot>,
    /// For each write, the writes that it may have replaced.
    replaced: Vec<Vec<usize>>,
    reads: Vec<Read<'a>>,
    violations: Vec<Violation>,
}

struct Written<'a> {
    operation: &'a Operation,
    value: Option<&'a Value>,
    replaces: Replaces,
    dot: Option<Dot>,
    /// When the write is known to have happened: a reply acknowledged it, or a read showed it.
    certain: Timestamp,
    /// When the write is known to be replaced.
    gone: Timestamp,
}

impl<'a> Case<'a> {
    fn new(key: &'a Key, operations: &'a [Operation]) -> Case<'a> {
        let write = |operation: &'a Operation| {
            let Action::Write { value, replaces } = &operation.action else { return None };
            let (value, never) = (value.as_ref(), Timestamp::NEVER);
            Some(Written { operation, value, replaces: *replaces, dot: None, certain: never, gone: never })
        };
        Case {
            key,
            operations: operations.iter().map(|operation| (operation.id, operation)).collect(),
            writes: operations.iter().filter_map(write).collect(),
            dots: BTreeMap::new(),
            tombstones: BTreeSet::new(),
            replaced: vec![],
            reads: operations.iter().filter_map(Operation::as_read).collect(),
            violations: vec![],
        }
    }

    fn verdict(mut self) -> Vec<Violation> {
        self.name_acknowledged();
        self.name_shown();
        self.check_replies();
        self.find_gone();
        self.replaced = (0..self.writes.len()).map(|at| self.may_have_replaced(at)).collect();
        for read in 0..self.reads.len() {
            self.check_lost(read);
            self.check_came_back(read);
            self.check_left_beside(read);
        }
        self.violations
    }

    fn report(&mut self, shown_by: OpId, dot: Dot, promise: Broken) {
        let violation = Violation { key: self.key.clone(), shown_by, dot, promise };
        if !self.violations.contains(&violation) {
            self.violations.push(violation);
        }
    }

    fn name_acknowledged(&mut self) {
        for at in 0..self.writes.len() {
            let operation = self.writes[at].operation;
            if let Outcome::Written { dot, .. } = operation.outcome {
                self.writes[at].dot = Some(dot);
                self.writes[at].certain = operation.end;
                if self.dots.insert(dot, at).is_some() {
                    self.report(operation.id, dot, Broken::NotOneDot);
                }
            }
        }
    }

    /// Finds the write behind every version that a read shows. Reads go in the order of their ends, so that no read
    /// counts the tombstones of deletes that began after its end.
    fn name_shown(&mut self) {
        self.reads.sort_by_key(|read| read.operation.end);
        for read in 0..self.reads.len() {
            let Read { operation, versions, .. } = self.reads[read];
            for shown in versions {
                let known = match &shown.value {
                    Some(value) => self.name_value(shown.dot, value, operation),
                    None => self.name_tombstone(shown.dot, operation),
                };
                if let Err(promise) = known {
                    self.report(operation.id, shown.dot, promise);
                }
            }
        }
    }

    fn name_value(&mut self, dot: Dot, value: &Value, read: &Operation) -> Result<(), Broken> {
        let wrote_it = |write: &Written<'_>| write.value == Some(value) && write.operation.start < read.end;
        let at = self.writes.iter().position(wrote_it).ok_or(Broken::Invented)?;
        let write = &mut self.writes[at];
        if write.operation.outcome == Outcome::Rejected {
            return Err(Broken::RefusedButWritten);
        }
        let is_other = self.tombstones.contains(&dot) || self.dots.get(&dot).is_some_and(|other| *other != at);
        if is_other || *write.dot.get_or_insert(dot) != dot {
            return Err(Broken::NotOneDot);
        }
        write.certain = write.certain.min(read.end);
        self.dots.insert(dot, at);
        Ok(())
    }

    fn name_tombstone(&mut self, dot: Dot, read: &Operation) -> Result<(), Broken> {
        if let Some(&at) = self.dots.get(&dot) {
            let write = &mut self.writes[at];
            write.certain = write.certain.min(read.end);
            return if write.value.is_none() { Ok(()) } else { Err(Broken::NotOneDot) };
        }
        self.tombstones.insert(dot);
        let possible = self.unknown_deletes(read).count();
        if self.tombstones.len() <= possible { Ok(()) } else { Err(Broken::Invented) }
    }

    fn unknown_deletes(&self, read: &Operation) -> impl Iterator<Item = usize> {
        let before = read.end;
        let may_be = move |write: &Written<'_>| {
            write.value.is_none() && write.operation.outcome == Outcome::Unknown && write.operation.start < before
        };
        (0..self.writes.len()).filter(move |at| may_be(&self.writes[*at]))
    }

    /// Checks what each reply says that its write replaced.
    fn check_replies(&mut self) {
        for at in 0..self.writes.len() {
            let Written { operation, replaces, .. } = self.writes[at];
            let Outcome::Written { superseded, .. } = &operation.outcome else { continue };
            let seen = match replaces {
                Replaces::Current => continue,
                Replaces::Nothing => BTreeSet::new(),
                Replaces::Context(name) => self.shown_by(name),
            };
            for dot in superseded {
                // A GET has seen tombstones, although it does not show them.
                let may_be_a_tombstone = self.dots.get(dot).is_none_or(|at| self.writes[*at].value.is_none());
                let is_allowed = may_be_a_tombstone && replaces != Replaces::Nothing;
                if !seen.contains(dot) && !is_allowed {
                    self.report(operation.id, *dot, Broken::ReplacedUnseen);
                }
            }
        }
    }

    /// Returns the versions that the context of a reply has certainly seen. The context of a write covers more, but
    /// only versions that were replaced before.
    fn shown_by(&self, name: OpId) -> BTreeSet<Dot> {
        match self.operations.get(&name).map(|operation| &operation.outcome) {
            Some(Outcome::Read { versions, .. }) => versions.iter().map(|version| version.dot).collect(),
            Some(Outcome::Written { dot, superseded, .. }) => superseded.iter().chain([dot]).copied().collect(),
            Some(Outcome::Rejected | Outcome::Unknown) | None => BTreeSet::new(),
        }
    }

    /// Returns the deletes that the context may also have seen: a GET does not show tombstones, but its context covers
    /// them.
    fn hidden_from(&self, name: OpId) -> impl Iterator<Item = usize> {
        let hides = |operation: &&&Operation| matches!(operation.outcome, Outcome::Read { tombstones: false, .. });
        let before = self.operations.get(&name).filter(hides).map(|read| read.end);
        (0..self.writes.len()).filter(move |at| {
            let write = &self.writes[*at];
            write.value.is_none() && before.is_some_and(|before| write.operation.start < before)
        })
    }

    /// Finds when each version is known to be replaced: a reply says so, or a read does not show it although it should.
    fn find_gone(&mut self) {
        for at in 0..self.writes.len() {
            let operation = self.writes[at].operation;
            let Outcome::Written { superseded, .. } = &operation.outcome else { continue };
            for dot in superseded {
                if let Some(&replaced) = self.dots.get(dot) {
                    let gone = &mut self.writes[replaced].gone;
                    *gone = operation.end.min(*gone);
                }
            }
        }
        for read in &self.reads {
            let shown: BTreeSet<Dot> = read.versions.iter().map(|version| version.dot).collect();
            for write in &mut self.writes {
                let visible = read.tombstones || write.value.is_some();
                let missing = write.dot.is_none_or(|dot| !shown.contains(&dot));
                if visible && missing && write.certain < read.operation.start {
                    write.gone = write.gone.min(read.operation.end);
                }
            }
        }
    }

    fn check_lost(&mut self, read: usize) {
        let explained = self.explained(&self.reads[read]);
        let Read { operation, .. } = self.reads[read];
        let is_lost = |(at, write): &(usize, &Written<'_>)| write.certain < operation.start && !explained[*at];
        let lost: Vec<Dot> =
            self.writes.iter().enumerate().filter(is_lost).filter_map(|(_, write)| write.dot).collect();
        lost.into_iter().for_each(|dot| self.report(operation.id, dot, Broken::Lost));
    }

    /// Returns for each write whether a read explains it. The read shows the write, or one that may have replaced it,
    /// step by step.
    fn explained(&self, read: &Read<'_>) -> Vec<bool> {
        let mut explained = vec![false; self.writes.len()];
        let mut next: Vec<usize> =
            read.versions.iter().filter_map(|shown| self.dots.get(&shown.dot).copied()).collect();
        if read.versions.iter().any(|shown| self.tombstones.contains(&shown.dot)) {
            next.extend(self.unknown_deletes(read.operation));
        }
        if !read.tombstones {
            next.extend(
                (0..self.writes.len()).filter(|at| self.writes[*at].operation.may_delete_before(read.operation)),
            );
        }
        while let Some(at) = next.pop() {
            if !std::mem::replace(&mut explained[at], true) {
                next.extend(self.replaced[at].iter().filter(|replaced| !explained[**replaced]));
            }
        }
        explained
    }

    fn may_have_replaced(&self, at: usize) -> Vec<usize> {
        let Written { operation, replaces, .. } = self.writes[at];
        let mut replaced = vec![];
        let mut dots = BTreeSet::new();
        if let Outcome::Written { superseded, .. } = &operation.outcome {
            dots.extend(superseded);
        }
        match replaces {
            Replaces::Nothing => {}
            Replaces::Context(name) => {
                dots.extend(self.shown_by(name));
                replaced.extend(self.hidden_from(name));
            }
            Replaces::Current if operation.outcome == Outcome::Unknown => {
                let begun = |other: &usize| self.writes[*other].operation.start < operation.end;
                replaced.extend((0..self.writes.len()).filter(begun));
            }
            Replaces::Current => {}
        }
        replaced.extend(dots.iter().filter_map(|dot| self.dots.get(dot)));
        if dots.iter().any(|dot| !self.dots.contains_key(dot)) {
            replaced.extend(self.unnamed());
        }
        replaced
    }

    /// Returns the writes that may have created a dot that is in no reply.
    fn unnamed(&self) -> impl Iterator<Item = usize> {
        let is_unnamed = |write: &Written<'_>| write.dot.is_none() && write.operation.outcome == Outcome::Unknown;
        (0..self.writes.len()).filter(move |at| is_unnamed(&self.writes[*at]))
    }

    fn check_came_back(&mut self, read: usize) {
        let Read { operation, versions, .. } = self.reads[read];
        for shown in versions {
            let gone = self.dots.get(&shown.dot).map_or(Timestamp::NEVER, |at| self.writes[*at].gone);
            if gone < operation.start {
                self.report(operation.id, shown.dot, Broken::CameBack);
            }
        }
    }

    fn check_left_beside(&mut self, read: usize) {
        let Read { operation, versions, .. } = self.reads[read];
        let there: Vec<usize> = versions.iter().filter_map(|shown| self.dots.get(&shown.dot).copied()).collect();
        for &later in &there {
            let write = &self.writes[later];
            let seen = match write.replaces {
                Replaces::Context(name) => self.shown_by(name),
                Replaces::Current | Replaces::Nothing => BTreeSet::new(),
            };
            let is_left = |earlier: &&usize| {
                let Written { dot, certain, .. } = self.writes[**earlier];
                let held = write.replaces == Replaces::Current && certain < write.operation.start;
                held || dot.is_some_and(|dot| seen.contains(&dot))
            };
            let left: Vec<Dot> = there.iter().filter(is_left).filter_map(|at| self.writes[*at].dot).collect();
            left.into_iter().for_each(|dot| self.report(operation.id, dot, Broken::LeftBeside));
        }
    }
}

#[cfg(test)]
mod tests;
