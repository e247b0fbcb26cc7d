//! The coordinator of a request for changes (docs/internals/changes.md).
//!
//! It asks every member for the next keys in its change log, and returns their union. The consumer then gets those keys
//! from a majority. Each replica logs a write once it is readable there, so any get that starts after a majority has
//! logged it sees it. A minority of the logs may therefore be *lost*, and the cursor counts those that are.
//!
//! A cursor that starts with the existing keys first takes the ends of the logs, and then lists one page per request.
//! A page continues in `catch_up.rs` on request, or if a log was lost and the page reaches the ends of all logs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_hedging::peers::PeerCore;
use sloop_wire::message::{ChangedKeys, ListChanges, ListKeys, Outcome, Reply, Request, RequestOptions, ServerError};
use sloop_wire::pager::Cursor;
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::CHANGE_READ_TIMEOUT;
use sloop_wire::types::NodeId;

use super::catch_up::{self, Poll, Step};
use super::context::{Progress, RequestContext};
use crate::changes::{ChangeCursor, LogPage, LogPosition, LogQuery, MemberPosition, ReadState};
use crate::ids::ClusterVersion;
use crate::peer::{PeerRequest, PeerResponse, PeerResult};
use crate::quorum::Quorums;
use crate::ring::{Standing, View};
use crate::state::ShardState;
use crate::state::continuations::{LogReader, RequestRpc};
use crate::state::verdict::Verdict;

/// The size of the keys that a request reads from all logs together, in bytes: about 4,000 short keys. The core serves
/// nothing else while it merges them.
const PAGE_BYTES: u32 = 96 * 1024;

/// The same on a saturated core. There a page waits in queues for far longer than it takes to merge, and small pages
/// would fall ever further behind the writes.
const SATURATED_PAGE_BYTES: u32 = 16 * PAGE_BYTES;

/// A request for one page of a change feed.
#[derive(Debug)]
pub(super) struct PendingChanges {
    request: ListChanges,
    cursor: ChangeCursor,
    /// The members that have been asked and have not responded, each with whether it is worth waiting for.
    in_flight: BTreeMap<NodeId, bool>,
    pages: BTreeMap<NodeId, LogPage>,
    /// The view before the members were asked. Their pages are at least as new.
    asked_in: Arc<View>,
    /// The page, while it waits for a poll of the shards.
    poll: Option<(ChangedKeys, Box<Poll>)>,
}

impl PendingChanges {
    /// Checks the request, and decodes its cursor.
    pub(super) fn new(state: &ShardState, request: ListChanges) -> Result<PendingChanges, ServerError> {
        let view = &*state.view;
        if view.epoch == 0 {
            return Err(ServerError::QuorumNotMet { needed: 1, got: 0 });
        }
        let mut cursor = if request.cursor == ListChanges::BARRIER {
            ChangeCursor::default()
        } else if is_first_page(&request) {
            new_cursor(view)
        } else {
            ChangeCursor::decode(&request.cursor, view.cluster, &request.prefix)?
        };
        if request.starts_catch_up() || !(request.is_catching_up() || cursor.has_losses()) {
            cursor.barrier = None;
        }
        if !cursor.members.is_empty() {
            update_members(&mut cursor, view);
        }
        let asked_in = Arc::clone(&state.view);
        Ok(PendingChanges { request, cursor, in_flight: BTreeMap::new(), pages: BTreeMap::new(), asked_in, poll: None })
    }

    /// Lists the next existing keys, or else asks the members for their logs.
    pub(super) fn start(&mut self, cx: &mut RequestContext) -> Progress {
        if self.cursor.members.is_empty() {
            return self.start_without_logs(cx);
        }
        if let Some((partition, after)) = self.cursor.listing.clone() {
            let quorum = read_quorum(cx.state.quorums);
            let options = RequestOptions { quorum, strict: true, ..self.request.options };
            let prefix = self.request.prefix.clone();
            cx.start(Request::ListKeys(ListKeys {
                after,
                options,
                ..ListKeys::new(partition, prefix, MAX_PAGE_LIMIT)
            }));
            return Progress::Pending;
        }
        let partition = self.request.partition(cx.state.ring);
        let page_bytes = if cx.state.is_saturated { SATURATED_PAGE_BYTES } else { PAGE_BYTES };
        let max_bytes = page_bytes / self.open_logs().max(1) as u32;
        for (&node, member) in &self.cursor.members {
            let from = match member.state {
                ReadState::Unknown => None,
                ReadState::At(position) => Some(position),
                ReadState::Finished => continue,
            };
            let query = LogQuery { prefix: self.request.prefix.clone(), from, max_bytes };
            let verdict = cx.state.verdict(partition, node);
            if node == cx.state.view.me {
                let reader = LogReader::Coordinator(cx.requester());
                if !cx.state.read_change_log(reader, query) {
                    continue;
                }
            } else if verdict < Verdict::Down {
                cx.send(node, partition, PeerRequest::Changes(partition, Box::new(query)), RequestRpc::Changes);
            } else {
                continue;
            }
            self.in_flight.insert(node, verdict == Verdict::Healthy);
        }
        let network_time = self.in_flight.keys().map(|node| cx.state.network_time(*node)).max();
        cx.set_timer(CHANGE_READ_TIMEOUT + network_time.unwrap_or_default());
        self.reply_if_ready(cx)
    }

    /// Continues a cursor that only waits for a barrier.
    fn start_without_logs(&mut self, cx: &mut RequestContext) -> Progress {
        let reachable = catch_up::reachable_members(cx.state);
        let members = cx.state.view.members.iter().filter(|member| !member.is_removed).count();
        if 2 * reachable.len() < members {
            cx.fail_quorum(too_few_members(members, reachable.len()));
            return Progress::Done;
        }
        let unresponsive = u16::try_from(members - reachable.len()).unwrap_or(u16::MAX);
        self.catch_up(cx, ChangedKeys { unresponsive, ..ChangedKeys::default() }, reachable)
    }

    /// Replies with a page of the existing keys.
    pub(super) fn on_listed(&mut self, cx: &mut RequestContext, outcome: Outcome) -> Progress {
        let outcome = outcome.and_then(|reply| {
            let (Reply::Keys(page), Some((partition, _))) = (reply, self.cursor.listing.take()) else {
                return Err(self.error());
            };
            let next_partition = || Cursor::start(cx.state.ring, &self.request.prefix).skip_to(partition.0 + 1);
            self.cursor.listing = match page.next {
                Some(after) => Some((partition, Some(after))),
                None => next_partition().partition().map(|partition| (partition, None)),
            };
            Ok(self.make_reply(cx.state, ChangedKeys { keys: page.keys, has_more: true, ..ChangedKeys::default() }))
        });
        cx.reply(outcome);
        Progress::Done
    }

    /// Records a member's response, or the failure of its RPC.
    pub(super) fn on_response(&mut self, cx: &mut RequestContext, from: NodeId, response: PeerResult) -> Progress {
        if self.poll.is_some() {
            return Progress::Pending;
        }
        self.in_flight.remove(&from);
        match response {
            Ok(PeerResponse::Changes { page: None, .. }) => {
                let node = cx.state.view.node_name(from);
                let reason = format!(
                    "node {node} keeps no change log: set `change_retention` on every node, for example to \"48h\", \
                     and restart them one by one"
                );
                cx.reply(Err(ServerError::ChangesDisabled { reason }));
                return Progress::Done;
            }
            // The node may have been replaced, and a position means nothing in another data directory.
            Ok(PeerResponse::Changes { generation, page: Some(page) })
                if self.cursor.members.get(&from).is_some_and(|member| member.generation == generation) =>
            {
                self.pages.insert(from, *page);
            }
            _ => {}
        }
        self.reply_if_ready(cx)
    }

    /// Records a shard's response to a poll, or the failure of its RPC.
    pub(super) fn on_gathered(&mut self, cx: &mut RequestContext, from: PeerCore, response: PeerResult) -> Progress {
        if let Some((_, poll)) = &mut self.poll {
            poll.on_response(from, response);
        }
        self.finish_poll(cx)
    }

    /// Stops waiting for the slow members.
    pub(super) fn on_timer(&mut self, cx: &mut RequestContext) -> Progress {
        if self.poll.is_some() {
            return self.finish_poll(cx);
        }
        for is_awaited in self.in_flight.values_mut() {
            *is_awaited = false;
        }
        self.reply_if_ready(cx)
    }

    /// Returns the error of a coordinator that reaches too few members, so that the client asks another.
    pub(super) fn error(&self) -> ServerError {
        too_few_members(self.open_logs(), self.pages.len())
    }

    fn open_logs(&self) -> usize {
        self.cursor.members.values().filter(|member| member.state != ReadState::Finished).count()
    }

    fn reply_if_ready(&mut self, cx: &mut RequestContext) -> Progress {
        if self.in_flight.values().any(|is_awaited| *is_awaited) {
            return Progress::Pending;
        }
        // If a new cursor cannot read a log, it starts at that log's end once the node responds, so the log is lost.
        // A layout change can make such a node a replica in the meantime.
        let earlier = if is_first_page(&self.request) { 0 } else { self.cursor.skipped };
        self.cursor.skipped = earlier.max(self.skipped_replicas(&cx.state.view));
        let can_start = !is_first_page(&self.request) || self.cursor.skipped <= self.cursor.replicas / 2;
        if 2 * self.pages.len() >= self.open_logs() && can_start {
            let responsive = self.pages.keys().copied().collect();
            match self.merge_pages(cx.state) {
                Ok(page) => return self.catch_up(cx, page, responsive),
                Err(error) => cx.reply(Err(error)),
            }
        } else if self.in_flight.is_empty() {
            cx.fail_quorum(self.error());
        } else {
            return Progress::Pending;
        }
        Progress::Done
    }

    /// Replies with a page, unless the cursor's barrier needs a poll first.
    fn catch_up(&mut self, cx: &mut RequestContext, mut page: ChangedKeys, responsive: BTreeSet<NodeId>) -> Progress {
        let is_wanted = self.request.is_catching_up() || (page.is_complete() && self.cursor.has_losses());
        if is_wanted && self.cursor.listing.is_none() {
            match catch_up::advance(cx, &mut self.cursor, &self.request.prefix, responsive, &page, &self.asked_in) {
                Step::Reply(status) => page.catch_up = Some(status),
                Step::Poll(poll) => {
                    self.poll = Some((page, poll));
                    return self.finish_poll(cx);
                }
            }
        }
        cx.reply(Ok(self.make_reply(cx.state, page)));
        Progress::Done
    }

    fn finish_poll(&mut self, cx: &mut RequestContext) -> Progress {
        let Some((page, poll)) = self.poll.take_if(|(_, poll)| poll.is_over(cx.now())) else {
            return Progress::Pending;
        };
        let (status, has_proof) = poll.finish(cx.state, &mut self.cursor);
        let has_more = has_proof || page.has_more;
        cx.reply(Ok(self.make_reply(cx.state, ChangedKeys { has_more, catch_up: Some(status), ..page })));
        Progress::Done
    }

    /// Advances the cursor past the members' pages, and returns their keys.
    fn merge_pages(&mut self, state: &ShardState) -> Result<ChangedKeys, ServerError> {
        let view = &*state.view;
        let unresponsive = self.open_logs() - self.pages.len();
        let too_few_logs = self.error();
        // All pages end where the earliest full one does, so that the reports of a write share a page.
        let full_pages = self.pages.values().filter(|page| page.has_more);
        let cutoff = full_pages.filter_map(|page| Some(page.blocks.last()?.time)).min();
        let has_targets = view.version >= ClusterVersion::SIXTH;
        let mut keys = Vec::new();
        let mut has_more = false;
        let mut has_new_loss = false;
        let mut voids_proof = false;
        for (node, member) in &mut self.cursor.members {
            let Some(page) = self.pages.remove(node) else {
                continue;
            };
            let log_end = page.log_end();
            let LogPage { is_lost, start, mut blocks, has_more: is_full, .. } = page;
            let last = blocks.iter().rposition(|block| cutoff.is_none_or(|cutoff| block.time <= cutoff));
            let count = last.map_or(0, |last| last + 1);
            let is_at_end = !is_full && count == blocks.len();
            blocks.truncate(count);
            has_more |= !is_at_end;
            let is_skipped = member.state == ReadState::Unknown && !is_first_page(&self.request);
            member.is_lost |= is_lost;
            member.is_skipped |= is_skipped;
            has_new_loss |= is_lost || is_skipped;
            voids_proof |= is_lost && member.is_witness;
            let position = blocks.last().map_or(start, |block| block.end);
            member.approach_target(position, if is_at_end || has_targets { log_end } else { None });
            let has_ended = is_at_end && has_left_layout(&self.asked_in, *node);
            member.state = if has_ended { ReadState::Finished } else { ReadState::At(position) };
            keys.extend(blocks.into_iter().flat_map(|block| block.keys));
        }
        // A node may be removed only while its keys keep a majority, so its log counts once it has left the layout.
        // That says nothing about the writes of a time with fewer replicas.
        let has_grown = self.cursor.replicas < view.fewest_replicas();
        let lost = self
            .cursor
            .members
            .iter()
            .filter(|(node, member)| member.is_lost && (has_grown || !is_dead_replica(view, **node)));
        if lost.count() + usize::from(self.cursor.skipped) > usize::from(self.cursor.replicas / 2) {
            return Err(if is_first_page(&self.request) { too_few_logs } else { ServerError::CursorExpired });
        }
        if has_new_loss {
            on_loss(&mut self.cursor, voids_proof);
        }
        if !has_more && unresponsive == 0 && !self.cursor.has_losses() {
            self.cursor.forget_earlier_layouts(view);
            self.cursor.forget_losses();
        }
        if self.request.cursor.is_empty() {
            let first = Cursor::start(state.ring, &self.request.prefix).partition();
            self.cursor.listing = first.map(|partition| (partition, None));
            has_more = true;
        }
        keys.sort_unstable_by(|a, b| a.ring_hash().cmp(&b.ring_hash()).then_with(|| a.cmp(b)));
        keys.dedup();
        let unresponsive = u16::try_from(unresponsive).unwrap_or(u16::MAX);
        Ok(ChangedKeys { keys, has_more, unresponsive, ..ChangedKeys::default() })
    }

    /// Returns the highest number of a partition's replicas that have missed the first page, and any since.
    fn skipped_replicas(&self, view: &View) -> u8 {
        let is_first_page = is_first_page(&self.request);
        let is_unknown = |node: &NodeId| {
            self.cursor.members.get(node).is_some_and(|member| member.state == ReadState::Unknown)
                && !(is_first_page && self.pages.contains_key(node))
        };
        if !self.cursor.members.keys().any(is_unknown) {
            return 0;
        }
        let is_missing = |node: &NodeId| is_unknown(node) && !is_dead_replica(view, *node);
        let counts = view.write_layouts().flat_map(|layout| {
            (0..layout.partitions())
                .map(move |partition| layout.replicas(Partition(partition)).filter(is_missing).count())
        });
        counts.max().unwrap_or(0) as u8
    }

    /// Completes a page with the cursor, the quorum and, if the consumer has asked for it, the status.
    fn make_reply(&self, state: &ShardState, page: ChangedKeys) -> Reply {
        // A client looks at the status only when there is no more, which under load may be never.
        let stops_early = page.has_more && page.catch_up.as_ref().is_some_and(|status| status.is_done);
        Reply::Changes(ChangedKeys {
            has_more: page.has_more && !stops_early,
            cursor: self.cursor.encode(state.view.cluster, &self.request.prefix),
            // No page is complete until the other logs have made up for a lost one.
            unresponsive: page.unresponsive.max((stops_early || self.cursor.has_losses()).into()),
            quorum: read_quorum(state.quorums),
            catch_up: self.request.is_catching_up().then(|| page.catch_up.unwrap_or_default()),
            ..page
        })
    }
}

fn is_first_page(request: &ListChanges) -> bool {
    request.cursor.is_empty() || request.cursor == ListChanges::NOW
}

/// Returns a cursor that starts at the ends of all logs.
fn new_cursor(view: &View) -> ChangeCursor {
    let members = view.records.iter().map(|record| {
        let state = if record.standing == Standing::Removed { ReadState::Finished } else { ReadState::Unknown };
        (record.node, MemberPosition::new(record.generation, state))
    });
    ChangeCursor {
        replicas: u8::MAX,
        layout: view.oldest_layout(),
        members: members.collect(),
        ..ChangeCursor::default()
    }
}

/// Adds the data directories that have joined since the cursor was returned, and marks those that are gone as lost.
fn update_members(cursor: &mut ChangeCursor, view: &View) {
    let unread = MemberPosition::new(0, ReadState::At(LogPosition::default()));
    // A cursor of cluster version 4 does not say which logs it has skipped.
    let is_known = |member: &MemberPosition| member.is_skipped || member.state == ReadState::Unknown;
    if cursor.skipped > 0 && !cursor.members.values().any(is_known) {
        for member in cursor.members.values_mut() {
            member.is_skipped = true;
        }
    }
    // A view that is older than the cursor may lack most replicas.
    if cursor.layout <= view.oldest_layout() {
        forget_unknown_members(cursor, view);
        if !cursor.members.values().any(is_known) {
            cursor.skipped = 0;
        }
    }
    let mut has_new_loss = false;
    for record in view.records.iter() {
        let member = cursor.members.entry(record.node).or_insert(unread);
        if member.generation < record.generation {
            let is_lost = member.is_lost || member.is_being_read() || member.generation + 1 < record.generation;
            *member =
                MemberPosition { generation: record.generation, is_lost, is_skipped: member.is_skipped, ..unread };
            has_new_loss = true;
        }
        if member.generation == record.generation && record.standing == Standing::Removed {
            has_new_loss |= member.is_being_read();
            member.is_lost |= member.is_being_read();
            member.state = ReadState::Finished;
        }
    }
    if has_new_loss {
        on_loss(cursor, true);
    }
    // A layout with fewer replicas may have come and gone since the last page.
    let missed = view.outgrown.iter().filter(|(_, last)| cursor.layout.is_some_and(|layout| layout <= **last));
    cursor.replicas = missed.map(|(replicas, _)| *replicas).fold(cursor.replicas.min(view.fewest_replicas()), u8::min);
}

/// Stops reading the logs of nodes whose join the view lacks, unless a proof relies on them.
///
/// A node can coordinate a page and die before any member has heard of it. Nobody can remove it then, so no later page
/// would be complete. If the view is only behind, another coordinator reads the node's log again from its start.
fn forget_unknown_members(cursor: &mut ChangeCursor, view: &View) {
    let has_proof = cursor.barrier.is_some_and(|barrier| barrier.proof.is_some());
    cursor.members.retain(|node, member| {
        if member.state == ReadState::Finished || (member.is_witness && has_proof) {
            return true;
        }
        let Some(record) = view.record(*node) else { return false };
        // The node has taken the name of a removed one.
        if member.generation > record.generation && record.standing == Standing::Removed {
            let removed = MemberPosition::new(record.generation, ReadState::Finished);
            *member = MemberPosition { is_lost: member.is_lost, is_skipped: member.is_skipped, ..removed };
        }
        true
    });
}

/// Records that the consumer has missed a part of a log, on which its proof may have relied.
fn on_loss(cursor: &mut ChangeCursor, voids_proof: bool) {
    if let Some(barrier) = &mut cursor.barrier {
        barrier.is_stale = true;
        barrier.proof.take_if(|_| voids_proof);
    }
}

fn too_few_members(members: usize, got: usize) -> ServerError {
    let narrow = |count| u8::try_from(count).unwrap_or(u8::MAX);
    ServerError::QuorumNotMet { needed: narrow(members.div_ceil(2).max(got + 1)), got: narrow(got) }
}

/// Returns the quorum of the consumer's reads: the default if it is at least a majority of all replicas.
fn read_quorum(quorums: Quorums) -> u8 {
    if quorums.has_local_reads || quorums.r <= quorums.n / 2 { quorums.n / 2 + 1 } else { 0 }
}

/// Returns whether a node is leaving, and all its partitions have other replicas by now.
fn has_left_layout(view: &View, node: NodeId) -> bool {
    view.record(node).is_some_and(|record| record.standing == Standing::Leaving)
        && !view.write_layouts().any(|layout| layout.contains(node))
}

/// Returns whether a layout still assigns partitions to a data directory of this node that was removed or replaced.
fn is_dead_replica(view: &View, node: NodeId) -> bool {
    let is_removed = view.member(node).is_some_and(|member| member.is_removed);
    view.write_layouts().any(|layout| layout.contains(node) && (is_removed || !view.has_data(layout, node)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::{Barrier, Proof};
    use crate::ring::{NodeRecord, ReplicationConfig};

    #[test]
    fn unknown_node_is_forgotten_unless_a_proof_needs_it_or_the_view_is_older() {
        let [view, ..] = View::three_nodes(ReplicationConfig::default());
        let node = NodeId::from_name("unknown");
        let is_kept = |mut cursor: ChangeCursor, member| {
            cursor.members.insert(node, member);
            update_members(&mut cursor, &view);
            cursor.members.contains_key(&node)
        };
        let read = MemberPosition::new(0, ReadState::At(LogPosition::default()));
        let witness = MemberPosition { is_witness: true, ..read };
        for member in [read, witness, MemberPosition { is_lost: true, ..read }] {
            assert!(!is_kept(new_cursor(&view), member), "{member:?}");
        }
        let proof = Some(Proof { has_no_gap: true, is_total: false, layout: None });
        let barrier = Some(Barrier { id: 1, polls: 1, is_stale: false, proof });
        assert!(is_kept(ChangeCursor { barrier, ..new_cursor(&view) }, witness));
        assert!(is_kept(ChangeCursor { layout: Some(u64::MAX), ..new_cursor(&view) }, read));
        assert!(is_kept(new_cursor(&view), MemberPosition::new(0, ReadState::Finished)));
    }

    #[test]
    fn unknown_successor_of_a_removed_node_is_read_again_once_it_is_known() {
        let [mut view, ..] = View::three_nodes(ReplicationConfig::default());
        let node = NodeId::from_name("removed");
        let unread = MemberPosition::new(1, ReadState::At(LogPosition::default()));
        let mut cursor = new_cursor(&view);
        cursor.members.insert(node, unread);
        for (generation, standing, expected) in
            [(0, Standing::Removed, MemberPosition::new(0, ReadState::Finished)), (1, Standing::Active, unread)]
        {
            view.records = [NodeRecord { node, generation, standing, abandonment: None }].into();
            update_members(&mut cursor, &view);
            assert_eq!(cursor.members[&node], expected);
        }
    }

    /// Random runs rarely need these logs, because the other replicas of a key report it too.
    #[test]
    fn log_that_a_cursor_has_never_seen_is_read_from_its_start_or_lost() {
        let start = ReadState::At(LogPosition::default());
        for (generation, standing, state, is_lost) in [
            (0, Standing::Active, start, false),
            (0, Standing::Leaving, start, false),
            (0, Standing::Removed, ReadState::Finished, true),
            (1, Standing::Active, start, true),
        ] {
            let [mut view, ..] = View::three_nodes(ReplicationConfig::default());
            let mut cursor = new_cursor(&view);
            let node = NodeId::from_name("joined");
            view.records = [NodeRecord { node, generation, standing, abandonment: None }].into();
            update_members(&mut cursor, &view);
            assert_eq!(
                cursor.members[&node],
                MemberPosition { is_lost, ..MemberPosition::new(generation, state) },
                "{standing:?}"
            );
        }
    }
}
