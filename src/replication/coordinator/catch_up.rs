//! Finds out whether a consumer has every write that was acknowledged before it asked (docs/internals/changes.md).
//!
//! The question is a *barrier* in the cursor. Each request polls the shards, until they have gathered enough for the
//! coverage (`coverage.rs`) to have no gap. The consumer has then caught up as soon as it has read the log of each
//! witness up to the end that it has next. These ends stay in the cursor, because under load the logs outrun a reader.
//!
//! While a layout change transfers data, a barrier covers only the old layout, and the change carries the result over.
//!
//! A barrier also makes up for lost logs. Once all replicas have gathered everything, the other logs have the keys.

use std::collections::{BTreeMap, BTreeSet};

use sloop_hedging::peers::PeerCore;
use sloop_wire::message::{CatchUpStatus, ChangedKeys};
use sloop_wire::pager::Cursor;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::CHANGE_READ_TIMEOUT;
use sloop_wire::types::{Instant, NodeId};

use super::context::RequestContext;
use super::coverage::{Coverage, Holders};
use crate::changes::{Barrier, ChangeCursor, Proof, ReadState};
use crate::peer::{Gather, Gathered, PeerRequest, PeerResponse, PeerResult};
use crate::ring::View;
use crate::state::ShardState;
use crate::state::continuations::RequestRpc;
use crate::state::verdict::Verdict;

/// Number of polls for which a consumer that could catch up waits nevertheless, for the remaining replicas. They make
/// up for lost logs.
const MAX_PATIENT_POLLS: u8 = 20;

/// What follows a page.
#[derive(Debug)]
pub(super) enum Step {
    /// The reply has this status.
    Reply(CatchUpStatus),
    /// The reply waits for a poll.
    Poll(Box<Poll>),
}

/// One question to all shards.
#[derive(Debug)]
pub(super) struct Poll {
    partitions: Vec<Partition>,
    holders: Holders,
    /// The members whose logs were read or, if the cursor reads none, that are reachable.
    responsive: BTreeSet<NodeId>,
    /// Whether every log was read.
    has_all_logs: bool,
    uses_logs: bool,
    /// The [`View::topology_digest`] with which each member was asked.
    topologies: BTreeMap<NodeId, u64>,
    awaited: BTreeSet<PeerCore>,
    until: Instant,
    reports: BTreeMap<PeerCore, Gathered>,
}

/// Returns a barrier of which no shard has heard yet.
fn new_barrier(cx: &mut RequestContext) -> Barrier {
    Barrier { id: cx.state.new_barrier_id(), polls: 0, is_stale: false, proof: None }
}

/// Continues the cursor's barrier, or starts one. The `responsive` members' logs have just been read for `page`,
/// by a request that started in the view `asked_in`.
pub(super) fn advance(
    cx: &mut RequestContext,
    cursor: &mut ChangeCursor,
    prefix: &[u8],
    responsive: BTreeSet<NodeId>,
    page: &ChangedKeys,
    asked_in: &View,
) -> Step {
    let has_all_logs = page.unresponsive == 0;
    let mut barrier = cursor.barrier.take().unwrap_or_else(|| new_barrier(cx));
    let mut unread = Vec::new();
    for (node, member) in &mut cursor.members {
        member.is_witness &= barrier.proof.is_some();
        if member.is_witness {
            unread.push(*node);
        }
    }
    // Under load, most pages may lack some log, so only a witness that is unreachable calls for another proof.
    if !unread.is_empty() && unread.iter().all(|node| is_reachable(cx.state, *node)) {
        cursor.barrier = Some(barrier);
        if unread.iter().any(|node| responsive.contains(node)) {
            return Step::Reply(CatchUpStatus::default());
        }
        let waiting_for = unread.into_iter().map(|node| cx.state.view.node_name(node)).collect();
        return Step::Reply(CatchUpStatus { waiting_for, ..CatchUpStatus::default() });
    }
    if let Some(proof) = barrier.proof.take()
        && unread.is_empty()
    {
        if proof.is_total && !barrier.is_stale {
            cursor.forget_losses();
        }
        // Under load, no page may ever reach the ends of all logs.
        if proof.layout.is_some() && proof.layout == cx.state.view.oldest_layout() && !cursor.has_losses() {
            cursor.forget_earlier_layouts(&cx.state.view);
        }
        if cursor.has_losses() && !barrier.is_stale {
            cursor.barrier = Some(barrier);
        }
        if proof.has_no_gap || !cursor.has_losses() {
            return Step::Reply(CatchUpStatus { is_done: proof.has_no_gap, ..CatchUpStatus::default() });
        }
        barrier = cursor.barrier.take().unwrap_or_else(|| new_barrier(cx));
    }
    let first = Cursor::start(cx.state.ring, prefix);
    let next = |partition: &Partition| first.clone().skip_to(partition.0 + 1).partition();
    let partitions = Vec::from_iter(std::iter::successors(first.partition(), next));
    let mut holders = Holders::new();
    for layout in cx.state.view.barrier_layouts() {
        holders.extend(partitions.iter().map(|&partition| ((layout.id(), partition), layout.holders(partition))));
    }
    let mut poll = Box::new(Poll {
        partitions,
        holders,
        responsive,
        has_all_logs,
        uses_logs: !cursor.members.is_empty(),
        topologies: BTreeMap::new(),
        awaited: BTreeSet::new(),
        until: cx.now() + CHANGE_READ_TIMEOUT + 2 * cx.state.view.max_rtt(),
        reports: BTreeMap::new(),
    });
    let witnesses = poll.witnesses(cx.state, cursor, false);
    // Without logs, only a poll shows that the others are there, and that this node's layout is current.
    let has_heard = !cursor.members.is_empty() || cx.state.view.members.len() == 1;
    // A newer view may vouch for writes that were gathered after the logs were read.
    let is_same_view = asked_in.has_same_placement(&cx.state.view) && asked_in.records == cx.state.view.records;
    let has_read_all = is_same_view && !page.has_more && !cursor.has_losses();
    if has_heard && has_read_all && poll.gaps(cx.state, &witnesses).next().is_none() {
        return Step::Reply(CatchUpStatus { is_done: true, ..CatchUpStatus::default() });
    }
    poll.start(cx, barrier.id, barrier.polls > 0 || cursor.has_losses() || (has_heard && !has_all_logs));
    cursor.barrier = Some(Barrier { polls: barrier.polls.saturating_add(1), ..barrier });
    Step::Poll(poll)
}

impl Poll {
    /// Asks the shards of all replicas, including those of this node. Gathering from the other replicas is costly under
    /// load, and only needed if some node is missing.
    fn start(&mut self, cx: &mut RequestContext, barrier: u64, includes_replicas: bool) {
        let view = &*cx.state.view;
        let mut shards = BTreeMap::new();
        for &partition in &self.partitions {
            let replicas = view.barrier_layouts().flat_map(|layout| layout.replicas(partition));
            for node in replicas.filter(|node| self.responsive.contains(node)) {
                shards.extend(cx.state.peer_core((partition, node)).map(|core| (core, partition)));
            }
        }
        for (core @ (node, _), partition) in shards {
            let topology = *self.topologies.entry(node).or_insert_with(|| cx.state.view.topology_digest(node));
            let request = PeerRequest::Gather(Gather { partition, barrier, topology, includes_replicas });
            cx.send(node, partition, request, RequestRpc::Gather(core.1));
            self.awaited.insert(core);
        }
        cx.set_timer(self.until.since(cx.now()));
    }

    /// Records a shard's response, or the failure of its RPC.
    pub(super) fn on_response(&mut self, from: PeerCore, response: PeerResult) {
        self.awaited.remove(&from);
        if let Ok(PeerResponse::Gathered(report)) = response {
            self.reports.insert(from, *report);
        }
    }

    /// Returns whether all shards have responded, or have had their time.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.awaited.is_empty() || now >= self.until
    }

    /// Records the result in the cursor. Returns the status, and whether the next request need not wait.
    pub(super) fn finish(mut self, state: &ShardState, cursor: &mut ChangeCursor) -> (CatchUpStatus, bool) {
        self.reports.retain(|(node, _), _| self.topologies.get(node) == Some(&state.view.topology_digest(*node)));
        if cursor.members.is_empty() {
            let has_reported = |node: &NodeId| self.reports.keys().any(|(other, _)| other == node);
            self.responsive.retain(|node| has_reported(node) || !self.topologies.contains_key(node));
        }
        let barrier = cursor.barrier.expect("a poll has a barrier");
        let awaits_total = cursor.has_losses() && self.has_all_logs;
        let is_total = awaits_total && self.partitions.iter().all(|p| self.coverage(state).is_total(*p));
        let witnesses = self.witnesses(state, cursor, is_total && !barrier.is_stale);
        let gaps: BTreeSet<NodeId> = self.gaps(state, &witnesses).flatten().collect();
        let has_no_gap = gaps.is_empty();
        let status = CatchUpStatus {
            is_done: has_no_gap && cursor.members.is_empty(),
            progress: self.reports.values().fold(0, |sum, report| report.copies.saturating_add(sum)),
            waiting_for: gaps.into_iter().map(|node| state.view.node_name(node)).collect(),
        };
        let may_end = has_no_gap && (barrier.polls >= MAX_PATIENT_POLLS || !awaits_total);
        if status.is_done || !(is_total || may_end) {
            return (status, false);
        }
        for (node, member) in &mut cursor.members {
            member.is_witness = witnesses.contains(node) && member.is_being_read();
            member.target = None;
        }
        let reads_all = cursor.members.values().all(|log| log.is_witness || log.state == ReadState::Finished);
        let layout = state.view.oldest_layout().filter(|_| reads_all);
        cursor.barrier = Some(Barrier { proof: Some(Proof { has_no_gap, is_total, layout }), ..barrier });
        (status, true)
    }

    fn coverage<'a>(&'a self, state: &'a ShardState) -> Coverage<'a> {
        Coverage { view: &state.view, reports: &self.reports, known_holders: &self.holders, uses_logs: self.uses_logs }
    }

    /// Returns the nodes whose writes reach the reader. Without logs these are all, since its reads need a majority.
    fn witnesses(&self, state: &ShardState, cursor: &ChangeCursor, ignores_losses: bool) -> BTreeSet<NodeId> {
        if cursor.members.is_empty() {
            return state.view.members.iter().map(|member| member.node).collect();
        }
        // The nodes that have taken over from a removed one have copied its writes without logging them.
        let is_gone = |node: NodeId| !state.view.layout.contains(node);
        if !ignores_losses
            && cursor.members.iter().any(|(node, log)| log.is_lost && !log.is_being_read() && is_gone(*node))
        {
            return BTreeSet::new();
        }
        let is_whole = |node: &NodeId| ignores_losses || cursor.members.get(node).is_some_and(|log| !log.has_loss());
        let witnesses: BTreeSet<NodeId> = self.responsive.iter().copied().filter(is_whole).collect();
        // Likewise, only the replicas of an earlier layout have logged the writes that have moved since.
        let has_moved = cursor.layout.is_some_and(|layout| layout < state.view.layout.id().number);
        let unread = cursor.members.iter().filter(|(node, log)| {
            !witnesses.contains(node) && (log.state != ReadState::Finished || (log.is_lost && !ignores_losses))
        });
        if has_moved && unread.count() > usize::from(cursor.replicas / 2) { BTreeSet::new() } else { witnesses }
    }

    /// Returns the nodes to wait for, for each partition in which the reader may miss a write. No item is empty.
    fn gaps<'a>(&'a self, state: &'a ShardState, witnesses: &'a BTreeSet<NodeId>) -> impl Iterator<Item = Vec<NodeId>> {
        // The resync waits for every node of the old layout, so one of them must confirm that it is still to come.
        let is_old = |node| state.view.has_data(&state.view.layout, node);
        let is_unconfirmed = state.view.defers_pending_layout()
            && !is_old(state.view.me)
            && !self.reports.keys().any(|(node, _)| is_old(*node));
        let layouts = state.view.barrier_layouts();
        let all = layouts.flat_map(|layout| self.partitions.iter().map(move |partition| (&**layout, *partition)));
        all.filter_map(move |(layout, partition)| {
            let coverage = self.coverage(state);
            let responsive = layout.replicas(partition).filter(|node| self.responsive.contains(node)).count();
            let is_unreadable = layout.id() == state.view.layout.id() && 2 * responsive <= layout.replica_count();
            let has_gap = is_unreadable || is_unconfirmed || coverage.can_escape(layout, partition, witnesses);
            has_gap.then(|| coverage.culprits(layout, partition, &self.responsive))
        })
    }
}

/// Returns the members that a request without logs asks.
pub(super) fn reachable_members(state: &ShardState) -> BTreeSet<NodeId> {
    let nodes = state.view.members.iter().filter(|member| !member.is_removed).map(|member| member.node);
    nodes.filter(|node| is_reachable(state, *node)).collect()
}

fn is_reachable(state: &ShardState, node: NodeId) -> bool {
    node == state.view.me || state.node_verdict(node) < Verdict::Silent
}
