//! Finds the writes that reads miss, without comparing every read with every write.
//!
//! If a later write may have replaced an earlier one, whatever explains the absence of the later write also explains
//! the absence of the earlier one: the earlier write is *covered*. Only uncovered writes have to be checked. They form
//! the *frontier*, which stays small even in a long history.
//!
//! For each write on the frontier, a graph search follows the "may have been replaced by" edges until it reaches a
//! version that the read returned, or a delete. The search is short, because most of the writes that it can reach are
//! still in flight.

use std::collections::{BTreeSet, BinaryHeap};
use std::mem;

use super::{KeyChecker, Mode, ViolationKind, Write, staleness_cutoff};
use crate::history::{Read, Timestamp, VersionList};

/// Maximum number of related operations in a violation.
const MAX_RELATED: usize = 6;

/// The "may have replaced" relation between writes. Edges from a write to all indeterminate writes, or to all writes,
/// are implicit rather than stored.
struct ReplacementGraph {
    /// For each write, the writes that it may have replaced.
    replaced: Vec<Vec<usize>>,
    /// For each write, the writes that may have replaced it.
    replacers: Vec<Vec<usize>>,
    /// The writes that replaced a dot which appears in no response, and so may have replaced any indeterminate write.
    replacers_of_indeterminate: BTreeSet<usize>,
    /// The writes that may have replaced any other write.
    replacers_of_any: Vec<usize>,
    indeterminate: Vec<usize>,
}

impl ReplacementGraph {
    fn new(checker: &KeyChecker<'_>) -> ReplacementGraph {
        let mut graph = ReplacementGraph {
            replaced: vec![vec![]; checker.writes.len()],
            replacers: vec![vec![]; checker.writes.len()],
            replacers_of_indeterminate: BTreeSet::new(),
            replacers_of_any: checker.writes_where(Write::may_replace_any).collect(),
            indeterminate: checker.writes_where(|write| write.is_indeterminate).collect(),
        };
        for (i, write) in checker.writes.iter().enumerate() {
            for dot in write.replaced.union(&write.maybe_replaced) {
                if let Some(&other) = checker.write_by_dot.get(dot) {
                    graph.add_edge(i, other);
                } else {
                    graph.replacers_of_indeterminate.insert(i);
                }
            }
            if checker.mode == Mode::SingleNode {
                for other in checker.implicitly_replaced(i) {
                    graph.add_edge(i, other);
                }
            }
        }
        graph
    }

    fn add_edge(&mut self, replacer: usize, replaced: usize) {
        if replacer != replaced {
            self.replaced[replacer].push(replaced);
            self.replacers[replaced].push(replacer);
        }
    }
}

/// The uncovered writes that a sequence of reads must see. The set of required writes only ever grows, so all reads of
/// the sequence must have the same consistency level.
struct Frontier<'a> {
    checker: &'a KeyChecker<'a>,
    graph: &'a ReplacementGraph,
    writes: Vec<usize>,
    required: Vec<bool>,
    covered: Vec<bool>,
    /// All writes below this index are covered.
    covered_before: usize,
    /// All indeterminate writes below this index are covered.
    indeterminate_covered_before: usize,
    /// How many of the graph's indeterminate writes [`Frontier::cover_below`] has visited.
    indeterminate_visited: usize,
    /// Whether [`Frontier::cover_below`] has followed the edges of each write.
    expanded: Vec<bool>,
    /// For each write, the later writes that it may have replaced. Covering them is deferred until this write is
    /// reached from a write that is later than they are.
    deferred: Vec<Vec<usize>>,
    /// For each write, the number of the last search that visited it.
    visited_by: Vec<usize>,
    search_number: usize,
}

impl<'a> Frontier<'a> {
    fn new(checker: &'a KeyChecker<'a>, graph: &'a ReplacementGraph) -> Frontier<'a> {
        let count = checker.writes.len();
        Frontier {
            checker,
            graph,
            writes: vec![],
            required: vec![false; count],
            covered: vec![false; count],
            covered_before: 0,
            indeterminate_covered_before: 0,
            indeterminate_visited: 0,
            expanded: vec![false; count],
            deferred: vec![vec![]; count],
            visited_by: vec![0; count],
            search_number: 0,
        }
    }

    /// Adds a write that `read` and all later reads must see.
    fn require(&mut self, index: usize, read: &Read<'_>) {
        if mem::replace(&mut self.required[index], true) {
            return;
        }
        self.cover_below(index);
        if read.tombstones || self.checker.writes[index].value.is_some() {
            self.writes.push(index);
        }
    }

    /// Covers the earlier writes that `top` may have replaced, directly or transitively. The edges of each write are
    /// followed only once, so a later call may cover less than it could, which costs time but not correctness.
    fn cover_below(&mut self, top: usize) {
        let mut stack = vec![top];
        while let Some(i) = stack.pop() {
            if i > top {
                self.deferred[top].push(i);
                continue;
            }
            self.covered[i] |= i < top;
            let replaces_indeterminate = self.graph.replacers_of_indeterminate.contains(&i);
            if self.checker.writes[i].may_replace_any()
                || replaces_indeterminate && !self.graph.replacers_of_any.is_empty()
            {
                self.covered_before = self.covered_before.max(top);
            }
            if replaces_indeterminate {
                self.indeterminate_covered_before = self.indeterminate_covered_before.max(top);
                while let Some(&next) = self.graph.indeterminate.get(self.indeterminate_visited)
                    && next < top
                {
                    stack.push(next);
                    self.indeterminate_visited += 1;
                }
            }
            if mem::replace(&mut self.expanded[i], true) {
                stack.append(&mut self.deferred[i]);
            } else {
                stack.extend(&self.graph.replaced[i]);
            }
        }
    }

    fn is_covered(&self, index: usize) -> bool {
        self.covered[index]
            || index < self.covered_before
            || index < self.indeterminate_covered_before && self.checker.writes[index].is_indeterminate
    }

    /// Removes and returns the writes that `read` misses.
    fn take_missed(&mut self, read: &Read<'_>) -> Vec<usize> {
        let checker = self.checker;
        let mut returned: BTreeSet<usize> =
            read.versions.iter().filter_map(|version| checker.write_by_dot.get(&version.dot).copied()).collect();
        if read.versions.iter().any(|version| checker.unattributed_tombstones.contains(&version.dot)) {
            returned.extend(checker.unknown_deletes_before(read.operation));
        }
        let mut missed = vec![];
        for i in mem::take(&mut self.writes) {
            if self.is_covered(i) {
                continue;
            }
            // The implicit edges are rarely needed and lead to many writes, so the first search leaves them out.
            if self.search(i, read, &returned, false) || self.search(i, read, &returned, true) {
                self.writes.push(i);
            } else {
                missed.push(i);
            }
        }
        missed
    }

    /// Returns whether `read` is consistent with the write `from`: that write, or one that may transitively have
    /// replaced it, was returned by `read` or is a delete whose tombstone `read` would not return. Later writes are
    /// tried first, since reads usually return those.
    fn search(&mut self, from: usize, read: &Read<'_>, returned: &BTreeSet<usize>, with_implicit_edges: bool) -> bool {
        // Writes that started after the read ended cannot explain anything.
        let end = self.checker.writes.partition_point(|write| write.operation.start < read.operation.end);
        self.search_number += 1;
        let mut queue = BinaryHeap::from([from]);
        if with_implicit_edges {
            queue.extend(self.graph.replacers_of_any.iter().filter(|i| **i < end));
        }
        let mut follow_indeterminate = with_implicit_edges;
        while let Some(i) = queue.pop() {
            if mem::replace(&mut self.visited_by[i], self.search_number) == self.search_number {
                continue;
            }
            let write = &self.checker.writes[i];
            if returned.contains(&i) || !read.tombstones && write.operation.may_delete_before(read.operation) {
                return true;
            }
            queue.extend(self.graph.replacers[i].iter().filter(|i| **i < end));
            if write.is_indeterminate && follow_indeterminate {
                follow_indeterminate = false;
                queue.extend(self.graph.replacers_of_indeterminate.range(..end));
            }
        }
        false
    }
}

impl KeyChecker<'_> {
    /// Reports each missed write once, for the first read that misses it.
    pub(super) fn check_missed_writes(&mut self) {
        let graph = ReplacementGraph::new(self);
        let mut commit_order: Vec<usize> = (0..self.writes.len()).collect();
        commit_order.sort_by_key(|i| self.writes[*i].committed_at);
        let mut reported = BTreeSet::new();
        for (kind, mut missed) in [
            (ViolationKind::MissedWrite, self.missed_by_quorum_reads(&graph, &commit_order)),
            (ViolationKind::StalenessExceeded, self.missed_by_bounded_reads(&graph, &commit_order)),
        ] {
            missed.sort();
            for (read, write) in missed {
                if reported.insert(write) {
                    self.report_missed(kind, read, write);
                }
            }
        }
    }

    /// Returns a pair of read and write indexes for each write that a read [must see](KeyChecker::must_see) but misses.
    fn missed_by_quorum_reads(&self, graph: &ReplacementGraph, commit_order: &[usize]) -> Vec<(usize, usize)> {
        let levels: BTreeSet<_> = self.reads.iter().map(consistency_level).collect();
        let mut missed = vec![];
        for level in levels {
            let mut frontier = Frontier::new(self, graph);
            let mut uncommitted = commit_order;
            let mut unconverged = commit_order;
            for (i, read) in self.reads.iter().enumerate().filter(|(_, read)| consistency_level(read) == level) {
                for &write in self.take_committed_before(read.operation.start, &mut uncommitted) {
                    if self.quorums_intersect(self.writes[write].level, read.level) {
                        frontier.require(write, read);
                    }
                }
                if let Some(time) = self.last_quiescence_before(read) {
                    for &write in self.take_committed_before(time, &mut unconverged) {
                        frontier.require(write, read);
                    }
                }
                missed.extend(frontier.take_missed(read).into_iter().map(|write| (i, write)));
            }
        }
        missed
    }

    /// Returns a pair of read and write indexes for each write that a read misses although it is older than the read's
    /// staleness bound.
    fn missed_by_bounded_reads(&self, graph: &ReplacementGraph, commit_order: &[usize]) -> Vec<(usize, usize)> {
        let mut bounded: Vec<(Timestamp, usize)> =
            self.reads.iter().enumerate().filter_map(|(i, read)| Some((staleness_cutoff(read)?, i))).collect();
        bounded.sort();
        let replication_factors: BTreeSet<u8> = bounded.iter().map(|(_, i)| self.reads[*i].level.n).collect();
        let mut missed = vec![];
        for n in replication_factors {
            let mut frontier = Frontier::new(self, graph);
            let mut remaining = commit_order;
            for &(until, i) in bounded.iter().filter(|(_, i)| self.reads[*i].level.n == n) {
                for &write in self.take_committed_before(until, &mut remaining) {
                    let Write { operation, level, .. } = self.writes[write];
                    // The bound applies only to writes with the cluster's default W.
                    if operation.requested.quorum == 0 && level.n == n && level.replicas >= level.quorum {
                        frontier.require(write, &self.reads[i]);
                    }
                }
                missed.extend(frontier.take_missed(&self.reads[i]).into_iter().map(|write| (i, write)));
            }
        }
        missed
    }

    /// Splits the writes that committed before `time` off the front of `writes`, which is in commit order.
    fn take_committed_before<'w>(&self, time: Timestamp, writes: &mut &'w [usize]) -> &'w [usize] {
        let (taken, rest) = writes.split_at(writes.partition_point(|i| self.writes[*i].committed_at < time));
        *writes = rest;
        taken
    }

    fn report_missed(&mut self, kind: ViolationKind, read: usize, write: usize) {
        let Read { operation: read, versions, level, .. } = self.reads[read];
        let Write { operation: missed, dot, .. } = self.writes[write];
        let returned = versions.iter().filter_map(|version| self.write_of(version.dot));
        let possible_replacers = self.writes[write..]
            .iter()
            .filter(|other| other.operation.end > missed.start && other.operation.start < read.end);
        let mut related = vec![missed.id];
        for other in returned.chain(possible_replacers) {
            if related.len() < MAX_RELATED && !related.contains(&other.operation.id) {
                related.push(other.operation.id);
            }
        }
        let mut message =
            format!("{} misses {} ({}) and returns {}", read.id, missed.id, missed.action, VersionList(versions));
        if let (ViolationKind::StalenessExceeded, Some(stale_ms)) = (kind, level.stale_ms) {
            message += &format!(", although its response claims to be at most {stale_ms} ms stale");
        }
        self.report(kind, read.id, dot.expect("a committed write has a dot"), related, message);
    }
}

/// Returns the properties of a read that determine which writes it must see.
fn consistency_level(read: &Read<'_>) -> (u8, u8, u8, bool) {
    (read.level.n, read.level.quorum, read.level.replicas, read.tombstones)
}
