//! Finds the writes that reads miss, without comparing every read with every write.
//!
//! If a later write may have replaced an earlier one, everything that explains the later one also explains the earlier
//! one. So only writes without such a later write need a check. They are the *frontier*, which stays small in a long
//! history.
//!
//! A write of the frontier is explained by a version that the read shows, or by a deletion. The search goes from the
//! write to those that may have replaced it. Few of these do not count themselves.

use std::collections::{BTreeSet, BinaryHeap};

use super::{AchievedLevel, KeyChecker, ViolationKind, Write, meets, proven_until};
use crate::history::{Operation, Read, Timestamp, VersionList};

/// Largest number of other operations in a violation.
const OTHERS_MAX: usize = 6;

/// What each write may have replaced, and what may have replaced it.
struct Replacements {
    /// For each write, the writes that it may have replaced.
    replaced: Vec<Vec<usize>>,
    /// For each write, the writes that may have replaced it.
    replacers: Vec<Vec<usize>>,
    /// Whether each write may have replaced a vague one. A vague write may have had more effects than its reply says.
    of_vague: Vec<bool>,
    /// The writes that may have replaced a vague one.
    replacers_of_vague: Vec<usize>,
    /// The writes that may have replaced any other.
    of_all: Vec<usize>,
    /// The vague writes.
    vague: Vec<usize>,
}

impl Replacements {
    fn of(case: &KeyChecker<'_>) -> Replacements {
        let writes = &case.writes;
        let at_all = |is: fn(&Write<'_>) -> bool| (0..writes.len()).filter(|at| is(&writes[*at])).collect();
        let mut replacements = Replacements {
            replaced: vec![vec![]; writes.len()],
            replacers: vec![vec![]; writes.len()],
            of_vague: vec![false; writes.len()],
            replacers_of_vague: vec![],
            of_all: at_all(|write| write.may_be_all()),
            vague: at_all(|write| write.is_vague),
        };
        for (at, write) in writes.iter().enumerate() {
            for dot in write.replaced.union(&write.maybe) {
                match case.dots.get(dot) {
                    Some(other) if *other == at => {}
                    Some(other) => {
                        replacements.replaced[at].push(*other);
                        replacements.replacers[*other].push(at);
                    }
                    // No reply has named this dot.
                    None => replacements.of_vague[at] = true,
                }
            }
        }
        replacements.replacers_of_vague = (0..writes.len()).filter(|at| replacements.of_vague[*at]).collect();
        replacements
    }
}

/// Checks the reads of one level in order. Keeps track of the writes that count for them.
struct Pass<'a> {
    case: &'a KeyChecker<'a>,
    replacements: &'a Replacements,
    counted: Vec<bool>,
    frontier: Vec<usize>,
    /// Writes that a write of the frontier may have replaced.
    covered: Vec<bool>,
    /// All writes before this one are covered.
    covered_before: usize,
    /// All vague writes before this one are covered.
    vague_covered_before: usize,
    expanded: Vec<bool>,
    /// For each write, later writes that it may have replaced. A later write that may have replaced this one covers
    /// them, too.
    behind: Vec<Vec<usize>>,
    /// Number of vague writes that were visited.
    vague_met: usize,
    /// Number of the last search that visited each write.
    looked: Vec<usize>,
    search: usize,
}

impl<'a> Pass<'a> {
    fn new(case: &'a KeyChecker<'a>, replacements: &'a Replacements) -> Pass<'a> {
        let writes = case.writes.len();
        Pass {
            case,
            replacements,
            counted: vec![false; writes],
            frontier: vec![],
            covered: vec![false; writes],
            covered_before: 0,
            vague_covered_before: 0,
            expanded: vec![false; writes],
            behind: vec![vec![]; writes],
            vague_met: 0,
            looked: vec![0; writes],
            search: 0,
        }
    }

    /// Lets a write count from now on.
    fn count(&mut self, at: usize) {
        if std::mem::replace(&mut self.counted[at], true) {
            return;
        }
        self.cover_below(at);
        if self.case.writes[at].value.is_some() {
            self.frontier.push(at);
        }
    }

    /// Covers all writes that this one may have replaced, step by step, and that began before it. Each write is
    /// expanded once, for the first one that leads to it. Later ones may cover less than they could.
    fn cover_below(&mut self, top: usize) {
        let mut next = vec![top];
        while let Some(at) = next.pop() {
            if top < at {
                self.behind[top].push(at);
                continue;
            }
            self.covered[at] |= at < top;
            let is_one_of_all = self.replacements.of_vague[at] && !self.replacements.of_all.is_empty();
            if self.case.writes[at].may_be_all() || is_one_of_all {
                self.covered_before = self.covered_before.max(top);
            }
            if self.replacements.of_vague[at] {
                self.vague_covered_before = self.vague_covered_before.max(top);
                let vague = &self.replacements.vague;
                while self.vague_met < vague.len() && vague[self.vague_met] < top {
                    next.push(vague[self.vague_met]);
                    self.vague_met += 1;
                }
            }
            if std::mem::replace(&mut self.expanded[at], true) {
                next.append(&mut self.behind[at]);
            } else {
                next.extend(&self.replacements.replaced[at]);
            }
        }
    }

    fn is_covered(&self, at: usize) -> bool {
        let is_vague_below = at < self.vague_covered_before && self.case.writes[at].is_vague;
        self.covered[at] || at < self.covered_before || is_vague_below
    }

    /// Returns the writes that a read misses.
    fn missed_by(&mut self, read: &Read<'_>) -> Vec<usize> {
        let shown = read.versions.iter().filter_map(|version| self.case.dots.get(&version.dot).copied()).collect();
        let mut frontier = std::mem::take(&mut self.frontier);
        frontier.retain(|at| !self.is_covered(*at));
        let missed: Vec<usize> = frontier.iter().copied().filter(|at| !self.explains(read, &shown, *at)).collect();
        frontier.retain(|at| !missed.contains(at));
        self.frontier = frontier;
        missed
    }

    /// Whether a read shows this write, or one that may have replaced it, step by step. Writes that began after the end
    /// of the read cannot have done so.
    fn explains(&mut self, read: &Read<'_>, shown: &BTreeSet<usize>, at: usize) -> bool {
        let end = self.case.writes.partition_point(|write| write.operation.start < read.operation.end);
        self.search += 1;
        let mut next = BinaryHeap::from([at]);
        let mut by_vague = false;
        if self.climb(read, shown, &mut next, end, |_| {}) {
            return true;
        }
        // These writes are rarely needed, and lead to many others.
        self.search += 1;
        next.push(at);
        let replacements = self.replacements;
        next.extend(replacements.of_all.iter().filter(|at| **at < end));
        self.climb(read, shown, &mut next, end, |next| {
            if !std::mem::replace(&mut by_vague, true) {
                next.extend(replacements.replacers_of_vague.iter().filter(|at| **at < end));
            }
        })
    }

    /// Searches from these writes to those that may have replaced them, and that are before `end`. Returns whether it
    /// finds a version that the read shows, or a deletion. Later writes are tried first, because reads mostly show
    /// these. `vague` is called for each vague write.
    fn climb(
        &mut self,
        read: &Read<'_>,
        shown: &BTreeSet<usize>,
        next: &mut BinaryHeap<usize>,
        end: usize,
        mut vague: impl FnMut(&mut BinaryHeap<usize>),
    ) -> bool {
        while let Some(at) = next.pop() {
            if std::mem::replace(&mut self.looked[at], self.search) == self.search {
                continue;
            }
            let write = &self.case.writes[at];
            if shown.contains(&at) || write.operation.may_delete_before(read.operation) {
                return true;
            }
            next.extend(self.replacements.replacers[at].iter().filter(|at| **at < end));
            if write.is_vague {
                vague(next);
            }
        }
        false
    }
}

impl KeyChecker<'_> {
    pub(super) fn check_missed(&mut self) {
        let replacements = Replacements::of(self);
        let (mut missed, mut staler) = (self.find_missed(&replacements), self.find_staler(&replacements));
        missed.sort();
        staler.sort();
        let mut reported = BTreeSet::new();
        missed.retain(|(_, at)| reported.insert(*at));
        staler.retain(|(_, at)| reported.insert(*at));
        missed.into_iter().for_each(|(read, at)| self.report_missed(ViolationKind::MissedWrite, read, at));
        staler.into_iter().for_each(|(read, at)| self.report_missed(ViolationKind::StalenessExceeded, read, at));
    }

    /// Returns reads, each with a write that it misses although the write is older than the bound in the reply.
    fn find_staler(&self, replacements: &Replacements) -> Vec<(usize, usize)> {
        let bounded = self.reads.iter().enumerate().filter(|(_, read)| !read.tombstones);
        let bounded = bounded.filter_map(|(at, read)| Some((proven_until(read.operation.start, read.level)?, at)));
        let mut bounded: Vec<(Timestamp, usize)> = bounded.collect();
        bounded.sort();
        let copies: BTreeSet<u8> = bounded.iter().map(|(_, at)| self.reads[*at].level.n).collect();
        let by_end = self.by_end();
        let mut staler = vec![];
        for n in copies {
            let (mut pass, mut next) = (Pass::new(self, replacements), 0);
            for (until, at) in bounded.iter().filter(|(_, at)| self.reads[*at].level.n == n) {
                self.pass_by(&by_end, &mut next, *until, |write, level| {
                    // The bound is about writes with the cluster's W.
                    let is_default = self.writes[write].operation.requested.quorum == 0;
                    if is_default && level.n == n && level.quorum <= level.owners {
                        pass.count(write);
                    }
                });
                staler.extend(pass.missed_by(&self.reads[*at]).into_iter().map(|write| (*at, write)));
            }
        }
        staler
    }

    /// The acknowledged writes, in the order in which they ended.
    fn by_end(&self) -> Vec<usize> {
        let mut by_end: Vec<usize> = (0..self.writes.len()).filter(|at| self.writes[*at].level().is_some()).collect();
        by_end.sort_by_key(|at| self.writes[*at].operation.end);
        by_end
    }

    /// Returns reads, each with a write that it misses.
    fn find_missed(&self, replacements: &Replacements) -> Vec<(usize, usize)> {
        let of_quorums = |read: &&Read<'_>| !read.tombstones;
        let level = |read: &Read<'_>| (read.level.n, read.level.quorum, read.level.owners);
        let levels: BTreeSet<_> = self.reads.iter().filter(of_quorums).map(level).collect();
        let by_end = self.by_end();
        let mut missed = vec![];
        for each in levels {
            let mut pass = Pass::new(self, replacements);
            let (mut next, mut next_rested) = (0, 0);
            for (at, read) in self.reads.iter().enumerate().filter(|(_, read)| !read.tombstones && level(read) == each)
            {
                let begun = read.operation.start;
                self.pass_by(&by_end, &mut next, begun, |at, written| {
                    if meets(written, read.level) {
                        pass.count(at);
                    }
                });
                let rests = self.rests.partition_point(|rest| *rest < begun);
                if let Some(rest) = rests.checked_sub(1).map(|at| self.rests[at]) {
                    self.pass_by(&by_end, &mut next_rested, rest, |at, _| pass.count(at));
                }
                missed.extend(pass.missed_by(read).into_iter().map(|write| (at, write)));
            }
        }
        missed
    }

    /// Calls `each` for all further writes that ended before this moment.
    fn pass_by(
        &self,
        by_end: &[usize],
        next: &mut usize,
        before: Timestamp,
        mut each: impl FnMut(usize, AchievedLevel),
    ) {
        while let Some(at) = by_end.get(*next).filter(|at| self.writes[**at].operation.end < before) {
            each(*at, self.writes[*at].level().unwrap_or_default());
            *next += 1;
        }
    }

    fn report_missed(&mut self, promise: ViolationKind, read: usize, at: usize) {
        let Read { operation: read, versions, level: read_level, .. } = self.reads[read];
        let missed = self.writes[at].operation;
        let shown = versions.iter().filter_map(|version| self.dots.get(&version.dot)).map(|at| &self.writes[*at]);
        let is_after = |write: &&Write<'_>| {
            let Operation { start: begun, end: ended, .. } = *write.operation;
            missed.start < ended && begun < read.end && write.operation.id != missed.id
        };
        let later = self.writes[at..].iter().filter(is_after);
        let mut others = vec![missed.id];
        for name in shown.chain(later).map(|write| write.operation.id) {
            if others.len() < OTHERS_MAX && !others.contains(&name) {
                others.push(name);
            }
        }
        let bound = match (promise, read_level.stale_ms) {
            (ViolationKind::StalenessExceeded, Some(stale_ms)) => {
                format!("; its reply says that it is at most {stale_ms} ms stale")
            }
            _ => String::new(),
        };
        let shows = VersionList(versions);
        let what = format!("{} misses {} ({}) and shows {shows}{bound}", read.id, missed.id, missed.action);
        self.report(promise, read.id, others, what);
    }
}
