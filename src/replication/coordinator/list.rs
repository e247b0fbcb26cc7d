//! Key listings. Each page is a quorum read of a key range.
//!
//! Each replica returns its keys with their versions, but without values. The coordinator merges them key by key, and
//! lists the keys that have a value, up to the *horizon*: the end of the shortest replica page. Beyond the horizon,
//! that replica may have further keys, or newer versions of keys that the other replicas have returned. In a
//! reverse range, all of this is mirrored.
//!
//! The newest register of a linearizable key may be a delete or an expiry that a minority has accepted, and that will
//! never be chosen. If the replicas differ, a listing that reads a majority therefore lets a get decide. A *strict*
//! listing leaves the gets to its caller. It omits a key only if a majority has voted for a register without a value,
//! so it does not depend on a clock either.
//!
//! In a layout change, nodes that are a step ahead choose registers with a majority of the new replicas alone. A
//! coordinator that still reads from the old replicas therefore adds the registers of at least half of the new ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::message::{KeyRange, ListKeys, Page, QuorumReport, ServerError};
use sloop_wire::timeouts::MAX_HEDGE_DELAY;
use sloop_wire::types::{Key, NodeId, WallTime};
use smallvec::SmallVec;

use super::context::{Progress, RequestContext};
use super::fanout::{Fanout, on_layout_mismatch};
use super::page_reads::Replicas;
use super::pending_page::PendingPage;
use super::responses::merge_all;
use super::staleness::counts_local_writes;
use crate::causality::VersionSet;
use crate::io::{ScanMode, ScanPage, ScanResult, Unreadable};
use crate::limits::PAGE_BYTES;
use crate::paxos::rules::Nodes;
use crate::peer::{List, Page as ReplicaPage, PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::quorum::{Quorum, QuorumStatus, Quorums};
use crate::ring::Layout;
use crate::state::ShardState;
use crate::state::continuations::{RequestRpc, ScanPurpose, VoterStanding};
use crate::state::verdict::Verdict;

/// A request for one page of a listing.
#[derive(Debug)]
pub(super) struct Listing {
    request: ListKeys,
    pub(super) fanout: Fanout,
    /// The keys of each page ascend, even in a reverse range.
    pages: SmallVec<ReplicaPage, 3>,
    /// The nodes, including this one, that have been asked and have not responded.
    awaited: Nodes,
    /// The nodes that have returned a page.
    responded: Nodes,
    /// The quorum in the pending layout, once it is all that the listing waits for.
    pending_quorum: Option<Quorum>,
    /// The most recent error that a replica has returned.
    last_error: Option<ServerError>,
    /// For a listing with values, the number of replicas to ask once the local page has arrived.
    deferred_requests: Option<usize>,
    /// Whether the first page is the local one, with values, and has arrived before any other replica was asked.
    has_local_values: bool,
    /// This shard's standing when its scan started.
    standing: Option<VoterStanding>,
}

impl Listing {
    pub(super) fn new(request: ListKeys, quorums: Quorums, attempt: u32) -> Listing {
        let fanout = Fanout::new(request.partition, attempt, quorums.read_capped(effective_quorum(&request, quorums)));
        let (pages, awaited, responded) = Default::default();
        Listing {
            request,
            fanout,
            pages,
            awaited,
            responded,
            pending_quorum: None,
            last_error: None,
            deferred_requests: None,
            has_local_values: false,
            standing: None,
        }
    }

    /// Discards all pages, which do not count under a new layout.
    pub(super) fn into_next_attempt(self, quorums: Quorums) -> Listing {
        Listing::new(self.request, quorums, self.fanout.attempt + 1)
    }

    /// Scans the local replica, which counts as a response, and asks as many others as the quorum needs.
    pub(super) fn start(&mut self, cx: &mut RequestContext) -> Progress {
        let reads_locally = cx.state.is_readable_replica(self.fanout.partition);
        if self.is_local(cx.state.quorums) {
            self.fanout.use_local_quorum(cx.state);
        }
        self.fanout.select_replicas(cx.state, reads_locally);
        self.deferred_requests = Some(self.fanout.remote_needed(reads_locally));
        if reads_locally {
            let me = cx.state.view.me;
            self.ask(cx, me);
        }
        if !(reads_locally && self.request.with_values) {
            self.send_deferred(cx);
        }
        self.set_timer(cx);
        self.check_quorum(cx)
    }

    fn send_deferred(&mut self, cx: &mut RequestContext) {
        for _ in 0..self.deferred_requests.take().unwrap_or(0) {
            self.send_to_next(cx);
        }
    }

    fn is_local(&self, quorums: Quorums) -> bool {
        quorums.is_local_read(effective_quorum(&self.request, quorums))
    }

    fn set_timer(&mut self, cx: &mut RequestContext) {
        let hedge_at = self.fanout.hedge_at(cx.now(), MAX_HEDGE_DELAY);
        self.fanout.set_timer(cx, hedge_at);
    }

    fn key_range(&self) -> List {
        let ListKeys { partition, prefix, range, after, mut limit, .. } = self.request.clone();
        // Values may have ended the local page early, and the others need not go beyond it.
        if self.has_local_values && self.pages[0].next.is_some() {
            limit = u16::try_from(self.pages[0].entries.len()).unwrap_or(limit).clamp(1, limit);
        }
        List { partition, prefix, range, after, limit }
    }

    fn send_to_next(&mut self, cx: &mut RequestContext) {
        if let Some(replica) = self.fanout.next_replica(cx.state) {
            self.ask(cx, replica);
        }
    }

    fn ask(&mut self, cx: &mut RequestContext, replica: NodeId) {
        self.awaited.push(replica);
        if replica == cx.state.view.me {
            let purpose = ScanPurpose::List(cx.requester(), self.fanout.attempt);
            let now = cx.state.cluster_time();
            let mut scan = self.key_range().scan(cx.state.ring, now);
            if self.request.with_values && self.deferred_requests.is_some() {
                scan.mode =
                    ScanMode::WithSmallValues { max_live: self.request.limit.into(), max_bytes: PAGE_BYTES, now };
                self.standing = cx.state.voter_standing(self.fanout.partition);
            }
            cx.state.scan(purpose, scan);
        } else {
            let request = PeerRequest::List(Box::new(self.key_range()));
            cx.send(replica, self.fanout.partition, request, RequestRpc::List { attempt: self.fanout.attempt });
        }
    }

    /// Returns the pending layout, if this listing has to see the registers that are chosen there.
    fn pending_layout(&self, state: &ShardState) -> Option<Arc<Layout>> {
        let layout = state.view.voting_layouts().nth(1)?;
        let sees_chosen = !self.is_local(state.quorums) && self.fanout.quorum.needed() >= state.quorums.n.div_ceil(2);
        (sees_chosen && covers_registers(&self.request)).then(|| Arc::clone(layout))
    }

    /// Asks the pending layout's replicas whose page is missing. The timer repeats this, because a replica rejects the
    /// request until it has learned of that layout.
    fn ask_pending_replicas(&mut self, cx: &mut RequestContext) {
        let Some(layout) = self.pending_layout(cx.state) else { return };
        let partition = self.fanout.partition;
        for replica in layout.replicas(partition) {
            let may_respond = if replica == cx.state.view.me {
                cx.state.view.serves_reads(partition) && !cx.state.is_missing(partition)
            } else {
                cx.state.verdict(partition, replica) < Verdict::Unreachable
            };
            if may_respond && !self.awaited.contains(&replica) && !self.responded.contains(&replica) {
                self.ask(cx, replica);
            }
        }
        self.set_timer(cx);
    }

    /// Returns whether the pages overlap every majority of the pending layout, and starts to ask for more if not.
    fn check_pending_quorum(&mut self, cx: &mut RequestContext) -> bool {
        let Some(layout) = self.pending_layout(cx.state) else { return true };
        let quorums = Quorums::of(&layout);
        let mut quorum = quorums.read_capped(quorums.n.div_ceil(2));
        for _ in layout.replicas(self.fanout.partition).filter(|replica| self.responded.contains(replica)) {
            quorum.on_replica();
        }
        if quorum.status() == QuorumStatus::Reached {
            return true;
        }
        if self.pending_quorum.replace(quorum).is_none() {
            self.fanout.candidates.clear();
            self.ask_pending_replicas(cx);
        }
        false
    }

    pub(super) fn on_response(&mut self, cx: &mut RequestContext, from: NodeId, response: PeerResult) -> Progress {
        self.fanout.on_response(from);
        self.awaited.retain(|node| *node != from);
        match response {
            Ok(PeerResponse::Page(page)) => {
                let is_valid = self.add(from, *page);
                if !is_valid {
                    self.on_replica_failed(cx, None);
                }
            }
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(layout))) => {
                return on_layout_mismatch(cx, layout).unwrap_or_else(|| {
                    self.send_to_next(cx);
                    Progress::Pending
                });
            }
            Ok(PeerResponse::Rejected(Rejection::Overloaded)) => {
                self.on_replica_failed(cx, Some(ServerError::overloaded(None)));
            }
            _ => self.on_replica_failed(cx, None),
        }
        self.check_quorum(cx)
    }

    pub(super) fn on_local_page(&mut self, cx: &mut RequestContext, page: ScanResult) -> Progress {
        let me = cx.state.view.me;
        self.awaited.retain(|node| *node != me);
        match page {
            Ok(page) => {
                let ScanPage { entries, next, .. } = cx.state.fences.without_hidden_keys(page);
                let voting_epoch = cx.state.voting_epoch_since(self.standing);
                let is_valid = self.add(me, ReplicaPage { entries, next, voting_epoch });
                self.has_local_values = is_valid && self.deferred_requests.is_some();
            }
            Err(Unreadable { reason, .. }) => self.on_replica_failed(cx, Some(ServerError::Unreadable { reason })),
        }
        if self.deferred_requests.is_some() {
            self.send_deferred(cx);
            self.set_timer(cx);
        }
        self.check_quorum(cx)
    }

    /// Hedges against a slow replica by asking an additional one. The hedge budget does not apply.
    pub(super) fn on_timer(&mut self, cx: &mut RequestContext) -> Progress {
        if !self.fanout.has_timer_expired(cx.now()) {
            return Progress::Pending;
        }
        self.send_deferred(cx);
        if self.pending_quorum.is_some() {
            self.ask_pending_replicas(cx);
        } else if let Some(&next) = self.fanout.candidates.first() {
            if self.fanout.is_due(cx.now()) {
                self.fanout.hedged_to = Some(next);
                cx.state.stats.hedges += 1;
                self.send_to_next(cx);
            }
            self.set_timer(cx);
        }
        Progress::Pending
    }

    /// Counts a replica's page. Returns false for a page that does not advance the cursor, which would make the client
    /// loop forever.
    fn add(&mut self, from: NodeId, mut page: ReplicaPage) -> bool {
        let ListKeys { range, after, .. } = &self.request;
        let advances =
            after.as_ref().zip(page.next.as_ref()).is_none_or(|(after, next)| range.order(after, next).is_lt());
        if advances {
            if range.is_reverse() {
                page.entries.reverse();
            }
            if self.pending_quorum.is_some() {
                page.entries.retain(|(key, _)| key.is_linearizable());
            } else {
                self.fanout.quorum.on_replica();
            }
            self.responded.push(from);
            self.pages.push(page);
        }
        advances
    }

    fn on_replica_failed(&mut self, cx: &mut RequestContext, error: Option<ServerError>) {
        if self.pending_quorum.is_none() {
            self.fanout.quorum.on_failed();
        }
        if error.is_some() {
            self.last_error = error;
        }
        self.send_to_next(cx);
    }

    fn check_quorum(&mut self, cx: &mut RequestContext) -> Progress {
        match self.fanout.quorum.status() {
            QuorumStatus::Reached if self.check_pending_quorum(cx) => Progress::NextPhase,
            QuorumStatus::Reached | QuorumStatus::Pending => Progress::Pending,
            QuorumStatus::Impossible => {
                cx.fail_quorum(self.error());
                Progress::Done
            }
        }
    }

    /// Merges the replica pages of a listing that has reached its quorum.
    pub(super) fn into_page(mut self, state: &ShardState) -> PendingPage {
        let is_current = state.quorums.intersects_writes(self.fanout.quorum.report().replicas.into())
            && state.sloppy_writes.settled_since(state.now.instant).is_some()
            && !counts_local_writes(state, effective_quorum(&self.request, state.quorums), self.fanout.quorum);
        let quorum = QuorumReport {
            hedged: self.fanout.hedged_to.is_some(),
            staleness_ms: is_current.then_some(0),
            ..self.fanout.quorum.report()
        };
        let is_strict = self.request.options.strict;
        // A get needs a majority, which a smaller quorum must be able to do without.
        let reads_majority = !self.is_local(state.quorums) && self.fanout.quorum.needed() > state.quorums.n / 2;
        let unconfirmed = if is_strict || reads_majority { self.unconfirmed_absences(state) } else { BTreeSet::new() };
        let (range, limit) = (&self.request.range, self.request.limit.into());
        let mut reads = Vec::new();
        if self.has_local_values {
            let epoch = if state.view.reads_use_newest() { state.voting_epoch_since(self.standing) } else { None };
            reads = Replicas { nodes: &self.responded, pages: &self.pages, quorum, epoch }.reads(state);
            reads.sort_by(|(a, _), (b, _)| range.order(a, b));
        }
        let (keys, next) = merge_pages(&mut self.pages, range, &unconfirmed, limit, state.cluster_time());
        let undecided = if is_strict { BTreeSet::new() } else { unconfirmed };
        PendingPage::new(Page { keys, reads, next, quorum }, range, &undecided)
    }

    /// Returns the linearizable keys whose newest register has no live value, but for which a get may still find one.
    fn unconfirmed_absences(&self, state: &ShardState) -> BTreeSet<Key> {
        let now = state.cluster_time();
        let mut unconfirmed = BTreeSet::new();
        for (key, copy) in self.pages.iter().flat_map(|page| &page.entries) {
            if !key.is_linearizable() || copy.visible(now).next().is_some() {
                continue;
            }
            let mut ranks = self.pages.iter().map(|page| page.get(key).and_then(VersionSet::rank));
            if ranks.clone().any(|rank| rank > copy.rank()) {
                continue;
            }
            let is_confirmed = if self.request.options.strict {
                copy.with_values().next().is_none() && self.is_chosen(state, key, copy)
            } else {
                ranks.all(|rank| rank == copy.rank())
            };
            if !is_confirmed {
                unconfirmed.insert(key.clone());
            }
        }
        unconfirmed
    }

    /// Returns whether the pages show that a majority has voted for a register.
    fn is_chosen(&self, state: &ShardState, key: &Key, newest: &VersionSet) -> bool {
        let mut voters = Nodes::new();
        for (node, page) in self.responded.iter().zip(&self.pages) {
            if let Some(copy) = page.get(key)
                && let Some(register) = copy.register()
                && copy.rank() == newest.rank()
                && register.ballot.epoch == state.epoch()
                && register.voter == Some(*node)
            {
                voters.push(*node);
            }
        }
        state.is_majority(self.fanout.partition, &voters)
    }

    /// Returns the error for a listing that has not reached its quorum.
    pub(super) fn error(&self) -> ServerError {
        self.last_error.clone().unwrap_or_else(|| self.pending_quorum.unwrap_or(self.fanout.quorum).unmet_error())
    }
}

/// Returns whether a listing may include linearizable keys.
fn covers_registers(request: &ListKeys) -> bool {
    request.prefix.first().is_none_or(|first| *first == b'=')
}

/// Returns the requested quorum, or a majority in place of a default R that could miss a linearizable key.
fn effective_quorum(request: &ListKeys, quorums: Quorums) -> u8 {
    let may_miss = covers_registers(request) && (quorums.has_local_reads || quorums.r < quorums.n.div_ceil(2));
    if may_miss && request.options.quorum == 0 { quorums.n / 2 + 1 } else { request.options.quorum }
}

/// Merges and drains `pages`. Returns the first `limit` keys up to the horizon that are live or `unconfirmed`, and the
/// cursor for the next page.
fn merge_pages(
    pages: &mut [ReplicaPage],
    range: &KeyRange,
    unconfirmed: &BTreeSet<Key>,
    limit: usize,
    now: WallTime,
) -> (Vec<Key>, Option<Key>) {
    let horizon = pages.iter().filter_map(|page| page.next.as_ref()).min_by(|a, b| range.order(a, b)).cloned();
    let mut entries: Vec<_> = pages.iter_mut().flat_map(|page| page.entries.drain(..)).collect();
    entries.retain(|(key, _)| horizon.as_ref().is_none_or(|horizon| range.order(key, horizon).is_le()));
    entries.sort_by(|(a, _), (b, _)| range.order(a, b));
    let mut keys: Vec<Key> = Vec::new();
    for group in entries.chunk_by(|(a, _), (b, _)| a == b) {
        let merged = merge_all(group.iter().map(|(_, versions)| versions));
        let has_value = merged.is_some_and(|merged| merged.is_present(now));
        if !has_value && !unconfirmed.contains(&group[0].0) {
            continue;
        }
        if keys.len() == limit {
            let next = keys.last().cloned();
            return (keys, next);
        }
        keys.push(group[0].0.clone());
    }
    (keys, horizon)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;
    use sloop_wire::ring::{Partition, Ring};
    use sloop_wire::types::{ActorId, Dot, Value};

    use super::*;
    use crate::causality::{Supersedes, Write};
    use crate::io::scan::Scanner;

    type Replica = BTreeMap<Key, Arc<VersionSet>>;

    /// A write: its key, its coordinator, a byte that selects the kind of write, and which replicas it reaches.
    type Step = (u8, usize, u8, [bool; 3]);

    const NOW: WallTime = WallTime(1_000);

    fn key(n: u8) -> Key {
        Key::new(format!("key {n:02}")).unwrap()
    }

    /// Builds replicas that lack some of each other's writes.
    fn replicas(steps: &[Step]) -> [Replica; 3] {
        let mut replicas: [Replica; 3] = Default::default();
        for (counter, &(n, coordinator, kind, reached)) in (1..).zip(steps) {
            let key = key(n);
            let before = replicas[coordinator].get(&key).cloned().unwrap_or_default();
            let write = Write {
                value: (kind % 3 != 0).then(|| Value::new(vec![kind; 9]).unwrap()),
                supersedes: if kind % 5 == 0 { Supersedes::Nothing } else { Supersedes::All },
                operation: None,
                is_retry: false,
                replicas_read: 0,
                written_at: WallTime(1),
                expires_at: (kind % 7 == 0).then_some(WallTime(u64::from(kind) * 10)),
            };
            let created = before.create(Dot { actor: ActorId(coordinator as u64), counter }, write).unwrap();
            let delta = created.delta.unwrap_or_else(|| created.versions.clone());
            replicas[coordinator].insert(key.clone(), Arc::new(created.versions));
            for (replica, is_reached) in replicas.iter_mut().zip(reached) {
                if is_reached {
                    let merged = replica.get(&key).map_or(delta.clone(), |versions| versions.join(&delta));
                    replica.insert(key.clone(), Arc::new(merged));
                }
            }
        }
        replicas
    }

    /// Lists the live keys of all replicas without pagination.
    fn reference_listing(replicas: &[Replica]) -> Vec<Key> {
        let is_live = |key: &Key| {
            let stored = replicas.iter().filter_map(|replica| replica.get(key));
            let merged = stored.fold(VersionSet::default(), |merged, versions| merged.join(versions));
            merged.with_values().any(|(version, _)| version.is_live(NOW))
        };
        (0..12).map(key).filter(is_live).collect()
    }

    #[test]
    fn default_quorum_overlaps_every_majority() {
        let low = Quorums { n: 3, r: 1, w: 3, has_local_reads: false, has_local_writes: false, min_w: 3 };
        let local = Quorums { r: 2, has_local_reads: true, ..low };
        for (prefix, expected) in [("", (2, 3, false)), ("=db0/", (2, 3, false)), ("cart", (1, 1, true))] {
            let listing = Listing::new(ListKeys::new(Partition(0), prefix.into(), 1), low, 0);
            let of_three = listing.fanout.quorum.needed();
            let listing = listing.into_next_attempt(Quorums { n: 5, ..low });
            assert_eq!((of_three, listing.fanout.quorum.needed(), listing.is_local(local)), expected, "{prefix}");
        }
    }

    #[test]
    fn page_skips_expired_keys_and_ends_before_the_tombstones_behind_it() {
        // Keys 0 to 3 have expired, 4 and 5 are live, and the others are deleted.
        let kinds = [7, 7, 7, 7, 1, 1, 3, 3, 3];
        let [replica, ..] = replicas(&Vec::from_iter((0..).zip(kinds).map(|(n, kind)| (n, 0, kind, [false; 3]))));
        let (prefix, range) = Default::default();
        let scan = List { partition: Partition(0), prefix, range, after: None, limit: 2 }.scan(Ring::new(1), NOW);
        let page = Scanner::read(Ring::new(1), &scan, &replica);
        assert_eq!((page.entries.len(), page.next), (6, Some(key(5))));
    }

    proptest! {
        #[test]
        fn paginated_listing_matches_a_full_merge(
            steps in prop::collection::vec((0..12_u8, 0..3_usize, any::<u8>(), any::<[bool; 3]>()), 0..80),
            page_bytes in prop::array::uniform3(1..600_usize),
            limit in 1..6_u16,
            responded in 1..=3_usize,
            bounds in prop::array::uniform2(prop::option::of(0..13_u8)),
            is_reverse in any::<bool>(),
        ) {
            let [start, end] = bounds.map(|n| n.map_or(Bytes::new(), |n| Bytes::copy_from_slice(key(n).as_bytes())));
            let range = KeyRange::new(start, end, is_reverse);
            let replicas = &replicas(&steps)[..responded];
            let mut listed = Vec::new();
            let mut after = None;
            loop {
                let mut pages = Vec::new();
                for (replica, max_bytes) in replicas.iter().zip(page_bytes) {
                    let (range, after) = (range.clone(), after.clone());
                    let list = List { partition: Partition(0), prefix: Bytes::new(), range, after, limit };
                    let mut scan = list.scan(Ring::new(1), NOW);
                    scan.mode = ScanMode::WithoutValues { max_live: limit.into(), max_bytes, now: NOW };
                    let ScanPage { entries, next, .. } = Scanner::read(Ring::new(1), &scan, replica);
                    pages.push(ReplicaPage { entries, next, voting_epoch: None });
                }
                let (keys, next) = merge_pages(&mut pages, &range, &BTreeSet::new(), limit.into(), NOW);
                prop_assert!(keys.len() <= usize::from(limit));
                let moved = after.as_ref().zip(next.as_ref());
                prop_assert!(moved.is_none_or(|(a, b)| range.order(a, b).is_lt()), "each page advances the cursor");
                listed.extend(keys);
                after = next;
                if after.is_none() {
                    break;
                }
            }
            let mut expected = reference_listing(replicas);
            expected.retain(|it| bounds[0].is_none_or(|n| key(n) <= *it) && bounds[1].is_none_or(|n| *it < key(n)));
            if is_reverse {
                expected.reverse();
            }
            prop_assert_eq!(listed, expected);
        }
    }
}
