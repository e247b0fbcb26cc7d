//! Blind puts: a put without a context replaces every acknowledged value, even if its coordinator has missed some.
//!
//! The coordinator creates the new version from its local versions of the key. A replica that has versions which the
//! put does not replace *reports* them in its acknowledgement. If W replicas report nothing, the put has replaced every
//! previously acknowledged value (because 2W > N), and finishes in one round trip. Otherwise the coordinator merges the
//! reports and *rewrites* the value in another round of replication: it creates a second version that replaces both the
//! first version and the missed values.
//!
//! ```text
//!   coordinator {}     ── new ──▶  replica {old}
//!                      ◀── {old, new} ──
//!   coordinator {new'} ── new' ─▶  replica {new'}       new' replaces old and new
//! ```
//!
//! Removing the missed values without a second version would be unsafe, because two concurrent puts would then remove
//! each other. A second version only replaces versions that existed before it, so one of the puts always survives.
//!
//! The second version is a duplicate of the same operation, as if created by a retry. A client that reads and replaces
//! the first version therefore also replaces the second, unless that client had not seen all the values that the second
//! version replaces.

use std::sync::Arc;

use sloop_hedging::DEFAULT_HEDGE_DELAY;
use sloop_wire::message::WriteResult;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Dot, Instant, NodeId};
use smallvec::SmallVec;

use super::local_write::LocalWrite;
use crate::causality::{Operation, Version, VersionSet};
use crate::peer::{PeerResponse, PeerResult};
use crate::state::ShardState;
use crate::state::key_queues::KeyVersions;

/// The state of a blind put, including the versions that replicas have reported.
#[derive(Debug)]
pub(super) struct Overwrite {
    /// The coordinator's versions of the key, including the put's first version.
    first: Arc<VersionSet>,
    pub(super) dot: Dot,
    /// Whether the first version was created by an earlier attempt of the put.
    is_deduplicated: bool,
    reports: SmallVec<[(NodeId, Report); 3]>,
    /// The merged versions from all replicas that had versions unknown to the put.
    reported: KeyVersions,
    /// The highest logical time at which, according to a replica, the put's operation was replaced, or 0 if no replica
    /// has reported that.
    replaced_at: u64,
    phase: Phase,
    /// Whether the layouts have changed during this round.
    has_layout_changed: bool,
    started: Instant,
    /// When the put stops waiting for reports: halfway to its deadline.
    report_deadline: Instant,
}

/// The role of the current round of replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// This is the last round, unless replicas report missed values or the layouts change.
    Tentative,
    /// Missed values are already known, so another round follows regardless of the reports.
    Preliminary,
    /// This round only gives a later put time to replace the reported values, and requests no reports.
    Deferred,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Report {
    /// The replica has not responded yet.
    Pending,
    /// The replica had no versions unknown to the put.
    Covered,
    /// The replica has reported versions unknown to the put.
    Uncovered,
    /// The replica failed, or may lack acknowledged writes.
    Unknown,
}

/// What a put does once it is durable on W nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Acknowledge,
    /// Wait for the report of another replica.
    Wait,
    /// Merge the reported versions, and rewrite the value if necessary.
    Reconcile,
}

impl Overwrite {
    /// Starts tracking a put whose version is in `write`. Returns `None` for a retry whose value has been replaced.
    pub(super) fn new(state: &ShardState, write: &LocalWrite, deadline: Instant) -> Option<Overwrite> {
        let WriteResult { dot, deduplicated, .. } = write.result;
        if write.versions.version(dot).is_none_or(|version| version.value.is_none()) {
            return None;
        }
        let now = state.now.instant;
        let mut overwrite = Overwrite {
            first: Arc::clone(&write.versions),
            dot,
            is_deduplicated: deduplicated,
            reports: SmallVec::new(),
            reported: None,
            replaced_at: 0,
            phase: Phase::Tentative,
            has_layout_changed: false,
            started: now,
            report_deadline: now + deadline.since(now) / 2,
        };
        // Replicas report only what the coordinator lacks. It may hold a missed value itself, if an earlier attempt
        // failed before its rewrite, or if the value arrived during an earlier round.
        if write.versions.as_slice().len() > 1
            && !overwrite.missed_versions(&write.versions, &write.versions).is_empty()
        {
            overwrite.reported = Some(Arc::clone(&write.versions));
            overwrite.phase = Phase::Preliminary;
        }
        if state.is_readable_replica(write.spec.partition) {
            overwrite.reports.push((state.view.me, Report::Covered));
        }
        Some(overwrite)
    }

    /// Carries `replaced_at` over from an earlier round.
    pub(super) fn after(self, earlier: &Overwrite) -> Overwrite {
        Overwrite { replaced_at: earlier.replaced_at, ..self }
    }

    /// Returns whether the put needs another round regardless of the reports.
    pub(super) fn needs_another_round(&self) -> bool {
        self.phase != Phase::Tentative
    }

    /// Defers the rewrite by one round, which gives a later put time to replace the missed values.
    pub(super) fn defer_rewrite(self) -> Overwrite {
        Overwrite { phase: Phase::Deferred, ..self }
    }

    /// Returns whether replicas should report versions that the put does not replace.
    pub(super) fn wants_reports(&self) -> bool {
        self.phase != Phase::Deferred
    }

    pub(super) fn on_layout_change(&mut self) {
        self.has_layout_changed = true;
    }

    /// Returns whether the round after `round` has to ask for reports again, because nodes that have not reported would
    /// count towards W. A new replica can only report once it has received the partition.
    pub(super) fn needs_more_reports(&self, state: &ShardState, partition: Partition, needed: u8, round: u8) -> bool {
        self.has_layout_changed || (round == 0 && !self.has_quorum_of_reports(state, partition, needed))
    }

    /// Returns the versions that the put has to be reconciled with.
    pub(super) fn reported(&self) -> &Arc<VersionSet> {
        self.reported.as_ref().unwrap_or(&self.first)
    }

    /// Records that the put was sent to a node.
    pub(super) fn on_sent(&mut self, to: NodeId) {
        self.set_report(to, Report::Pending);
    }

    /// Records the response of a node. One that was not asked for a report is outside a local quorum, and is ignored.
    pub(super) fn on_response(&mut self, from: NodeId, response: &PeerResult) {
        if !self.reports.iter().any(|(node, _)| *node == from) {
            return;
        }
        let report = match response {
            Ok(PeerResponse::Stored) => Report::Covered,
            Ok(PeerResponse::Report(Some(versions))) => self.add_reported(versions),
            Ok(PeerResponse::Replaced { versions, replaced }) => {
                let operation = self.first_version().operation().map(Operation::hash);
                if let Some(own) = replaced.iter().find(|replacement| Some(replacement.operation) == operation) {
                    self.replaced_at = self.replaced_at.max(own.logical_time);
                }
                self.add_reported(versions)
            }
            _ => Report::Unknown,
        };
        self.set_report(from, report);
    }

    fn add_reported(&mut self, versions: &Arc<VersionSet>) -> Report {
        self.reported = Some(match &self.reported {
            Some(reported) => Arc::new(reported.join(versions)),
            None => Arc::clone(versions),
        });
        Report::Uncovered
    }

    fn set_report(&mut self, node: NodeId, report: Report) {
        match self.reports.iter_mut().find(|(other, _)| *other == node) {
            Some((_, old)) => *old = report,
            None => self.reports.push((node, report)),
        }
    }

    /// Decides how the put continues. `needed` is its W.
    pub(super) fn decide(&self, state: &ShardState, partition: Partition, needed: u8) -> Decision {
        if self.phase == Phase::Deferred {
            return Decision::Reconcile;
        }
        let covered = self.replicas(state, partition).filter(|(_, report)| *report == Report::Covered).count();
        if covered >= usize::from(needed) && self.phase == Phase::Tentative {
            return Decision::Acknowledge;
        }
        // Once W replicas have reported, a further report can at best avoid the rewrite, so wait only briefly. With
        // fewer reports, as when a fallback has completed the quorum, the outstanding one may be the only one to reveal
        // an acknowledged value.
        let mut wait_until = self.report_deadline;
        if self.has_quorum_of_reports(state, partition, needed) {
            wait_until = wait_until.min(self.started + DEFAULT_HEDGE_DELAY);
        }
        let is_expected = |(node, report)| report == Report::Pending && !state.is_unresponsive(partition, node);
        if state.now.instant < wait_until && self.replicas(state, partition).any(is_expected) {
            return Decision::Wait;
        }
        // After a layout change, the quorum may include a replica that responded before it had received the partition.
        if self.reported.is_some() || self.has_layout_changed { Decision::Reconcile } else { Decision::Acknowledge }
    }

    /// Returns the reports of the replicas that serve reads, excluding fallbacks.
    fn replicas(&self, state: &ShardState, partition: Partition) -> impl Iterator<Item = (NodeId, Report)> {
        self.reports.iter().copied().filter(move |(node, _)| state.view.layout.is_replica(*node, partition))
    }

    fn has_quorum_of_reports(&self, state: &ShardState, partition: Partition, needed: u8) -> bool {
        let has_reported = |(_, report): &(NodeId, Report)| matches!(report, Report::Covered | Report::Uncovered);
        self.replicas(state, partition).filter(has_reported).count() >= usize::from(needed)
    }

    pub(super) fn first_version(&self) -> &Version {
        self.first.version(self.dot).expect("an overwrite starts with a version")
    }

    /// Returns the versions in `newest` that a replica has reported and that the put still has to replace.
    pub(super) fn missed_versions<'a>(&self, reported: &VersionSet, newest: &'a VersionSet) -> Vec<&'a Version> {
        let first = self.first_version();
        // If a replica already knew that some attempt of this put was replaced, its values are newer than the put. A
        // rewrite lists its own operation as replaced, which is ignored here but may mask an earlier replacement.
        let is_replaced = first.operation().map(Operation::hash).is_some_and(|operation| {
            let self_replaced_at = if first.replaced().contains(&operation) { first.logical_time } else { 0 };
            let mut others = reported.as_slice().iter().filter(|version| !version.is_duplicate_of(first));
            self.replaced_at.max(reported.history().replaced_at(operation)) > self_replaced_at
                || others.any(|version| version.replaced().contains(&operation))
        });
        if is_replaced || !reported.contains(self.dot) {
            return Vec::new();
        }
        // Another attempt may have been acknowledged long ago, and values written since then must not be replaced.
        let other_attempts =
            newest.as_slice().iter().filter(|other| other.dot != self.dot && other.is_duplicate_of(first));
        let cutoff = match other_attempts.map(|duplicate| duplicate.written_at).min() {
            Some(written_at) => Some(written_at.min(first.written_at)),
            None if self.is_deduplicated => Some(first.written_at),
            None => None,
        };
        let is_missed = |version: &&Version| {
            version.dot != self.dot
                && !version.is_duplicate_of(first)
                && reported.contains(version.dot)
                && cutoff.is_none_or(|cutoff| version.written_at < cutoff)
        };
        newest.as_slice().iter().filter(is_missed).collect()
    }
}
