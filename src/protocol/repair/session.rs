//! One sync of a partition with a peer. The Merkle trees show which leaves differ. The keys of these leaves are then
//! exchanged, one window at a time.
//!
//! A transfer for a layout change only receives: what the source lacks does not matter for the change. A repair
//! receives and sends. A cleanup only sends, to all owners, and drops each key once all owners have it.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId};

use super::anti_entropy::{compare_request, differing_leaves, peer_digests};
use super::exchange::Exchange;
use super::{Purpose, Repair};
use crate::background_work::BackgroundWork;
use crate::ids::Lsn;
use crate::io::{Cached, KeyDigest, Scan, ScanMode, ScanPage, ScanResult};
use crate::limits::DIGESTS_PER_PAGE;
use crate::merkle::{LeafIndex, LeafSet, MerkleTrees};
use crate::peer::{PeerResponse, PeerResult, Rejection, RpcError, TreeLevel};
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, RpcPurpose, ScanPurpose, SessionId};
use crate::throttle::scan_cost;

/// One sync of a partition.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) purpose: Purpose,
    pub(crate) partition: Partition,
    /// One peer; all owners in a cleanup.
    pub(crate) peers: Vec<NodeId>,
    /// Whether the repair copies data that probably only this node has.
    pub(super) has_few_copies: bool,
    stage: Stage,
    /// The leaves whose keys are exchanged.
    pub(super) leaves: LeafSet,
    pub(super) window: Window,
    pub(super) exchange: Exchange,
    /// The last append of the sync. The sync is done when this append is durable.
    pub(super) append: Lsn,
    /// Keys that may be missing on an owner: they changed during the exchange, or are being garbage-collected.
    pub(super) unproven: BTreeSet<Key>,
    /// Whether the cleanup leaves a key on this node.
    pub(super) kept_any: bool,
    /// Whether the sync has found a set that one of the nodes lacks.
    pub(super) has_copied: bool,
}

/// A range of keys that are exchanged together.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The window begins after this key.
    pub(super) after: Option<Key>,
    /// The last key of the window; `None` if the window ends with the partition.
    pub(super) through: Option<Key>,
    /// The keys that this node holds in the window, with their digests.
    pub(super) names: Vec<KeyDigest>,
}

#[derive(Debug)]
enum Stage {
    /// The peer compares these leaves of the local Merkle tree with its own.
    Leaves(Vec<u64>),
    /// The store reads the names of the next window.
    Names,
    /// The window is exchanged with the peer at this index.
    Exchange(usize),
    /// Keys of the window that all owners have are dropped.
    Drop(VecDeque<(Key, u64)>),
    /// Everything is exchanged, but not durable yet.
    Settle,
}

impl Session {
    pub(super) fn new(purpose: Purpose, partition: Partition, peers: Vec<NodeId>) -> Session {
        Session {
            purpose,
            partition,
            peers,
            has_few_copies: false,
            stage: Stage::Leaves(Vec::new()),
            leaves: LeafSet::ALL,
            window: Window::default(),
            exchange: Exchange::default(),
            append: Lsn::default(),
            unproven: BTreeSet::new(),
            kept_any: false,
            has_copied: false,
        }
    }

    /// The peer that the sync exchanges data with.
    pub(super) fn peer(&self) -> NodeId {
        match self.stage {
            Stage::Exchange(at) => self.peers[at],
            _ => self.peers[0],
        }
    }

    /// The kind of background work that pays for the sync.
    pub(super) fn work(&self, state: &ShardState) -> BackgroundWork {
        if self.has_few_copies { BackgroundWork::Restore } else { self.purpose.work(state) }
    }

    pub(super) fn is_exchanging(&self) -> bool {
        matches!(self.stage, Stage::Exchange(_))
    }
}

impl Repair {
    /// Starts a sync of a partition. Without known `leaves`, it first finds out which of them differ.
    pub(super) fn start_job(
        &mut self,
        state: &mut ShardState,
        mut job: Session,
        leaves: Option<LeafSet>,
        trees: &MerkleTrees,
    ) {
        self.begun += 1;
        let (id, partition) = (SessionId(self.begun), job.partition);
        job.leaves = leaves.unwrap_or(LeafSet::ALL);
        let digests = trees.leaves(&[partition]);
        // A node that holds nothing of the partition lacks all keys of the peer.
        let is_empty = digests.iter().all(|digest| *digest == 0);
        if job.purpose == Purpose::Cleanup || leaves.is_some() || is_empty {
            self.sessions.insert(id, job);
            return self.next_window(state, id, None);
        }
        let request = compare_request(&[partition].into(), TreeLevel::Leaves, &digests);
        job.stage = Stage::Leaves(digests);
        state.send(job.peer(), partition, request, RpcPurpose::Session(id, job.purpose.traffic()));
        self.sessions.insert(id, job);
    }

    /// The peer has compared the leaves, or has sent a page of keys.
    pub(crate) fn on_synced(&mut self, state: &mut ShardState, id: SessionId, response: PeerResult) {
        let Some(job) = self.sessions.get_mut(&id) else { return };
        match (response, &job.stage) {
            (Ok(response @ (PeerResponse::DigestMatch | PeerResponse::Digests(_))), Stage::Leaves(mine)) => {
                let Some(theirs) = peer_digests(Ok(response), mine) else { return self.fail_job(state, id) };
                job.leaves = differing_leaves(mine, &theirs).map(|(leaf, _)| leaf).collect();
                match job.leaves.is_empty() {
                    true => self.end_job(state, id),
                    false => self.next_window(state, id, None),
                }
            }
            (Ok(PeerResponse::Page(page)), Stage::Exchange(_)) => self.on_page(state, id, *page),
            (response, _) => self.on_unserved(state, id, &response),
        }
    }

    /// Reads the keys of the next window.
    fn next_window(&mut self, state: &mut ShardState, id: SessionId, after: Option<Key>) {
        if state.wal_failed {
            return self.fail_job(state, id);
        }
        let Some(job) = self.sessions.get_mut(&id) else { return };
        job.stage = Stage::Names;
        if job.purpose == Purpose::Cleanup {
            job.leaves = LeafSet::ALL;
        }
        job.window = Window { after: after.clone(), ..Window::default() };
        let Session { partition, leaves, .. } = *job;
        let want = ScanMode::Digests { max: DIGESTS_PER_PAGE };
        let of = Scan { partition, prefix: Bytes::new(), leaves, after, mode: want };
        state.scan(ScanPurpose::Session(id), of);
    }

    pub(crate) fn on_job_scanned(&mut self, state: &mut ShardState, id: SessionId, found: ScanResult) {
        let Some(job) = self.sessions.get_mut(&id) else { return };
        let (purpose, partition, work, ring) = (job.purpose, job.partition, job.work(state), state.ring);
        let ScanPage { digests: names, next, skipped, .. } = match found {
            Ok(page) => page,
            Err(unreadable) => {
                if unreadable.is_corrupt {
                    self.comparisons.on_damaged((partition, job.peer()));
                }
                return self.fail_job(state, id);
            }
        };
        state.throttle.charge(state.now.instant, work, scan_cost(names.len(), skipped));
        let has_hint = |name: &KeyDigest| purpose == Purpose::Cleanup && state.hints.has_hint(&name.key);
        let all = names.len();
        let names: Vec<KeyDigest> =
            names.into_iter().filter(|name| !has_hint(name) && !state.is_hidden(&name.key, name.digest)).collect();
        job.kept_any |= names.len() < all;
        job.window.through = next.clone();
        if purpose == Purpose::Cleanup {
            let Some(last) = names.last() else {
                return match next {
                    Some(next) => self.next_window(state, id, Some(next)),
                    None => self.end_job(state, id),
                };
            };
            // Owners scan no further than the last key here. The next window shows whether more keys follow.
            job.leaves = names.iter().map(|name| LeafIndex::of(ring, &name.key)).collect();
            job.window.through = next.or_else(|| Some(last.key.clone()));
        }
        job.window.names = names;
        self.begin_exchange(state, id, 0);
    }

    /// Exchanges the window with the peer at this index.
    fn begin_exchange(&mut self, state: &mut ShardState, id: SessionId, at: usize) {
        let Some(job) = self.sessions.get_mut(&id) else { return };
        job.stage = Stage::Exchange(at);
        job.exchange = Exchange::after(job.window.after.clone());
        self.pull(state, id);
    }

    /// The window is exchanged with one peer. Goes on with the next peer, then with the drops, then with the next
    /// window.
    pub(super) fn on_exchanged(&mut self, state: &mut ShardState, id: SessionId) {
        let Some(job) = self.sessions.get_mut(&id) else { return };
        match job.stage {
            Stage::Exchange(at) if at + 1 < job.peers.len() => self.begin_exchange(state, id, at + 1),
            _ if job.purpose == Purpose::Cleanup => {
                let Session { window, unproven, .. } = job;
                let proven = window.names.drain(..).filter(|name| !unproven.contains(&name.key));
                let proven: VecDeque<_> = proven.map(|name| (name.key, name.digest)).collect();
                job.kept_any |= !job.unproven.is_empty();
                job.unproven.clear();
                job.stage = Stage::Drop(proven);
                self.drop_next_keys(state, id);
            }
            _ => self.on_window_done(state, id),
        }
    }

    fn on_window_done(&mut self, state: &mut ShardState, id: SessionId) {
        let Some(job) = self.sessions.get_mut(&id) else { return };
        match job.window.through.take() {
            Some(through) => self.next_window(state, id, Some(through)),
            None => self.end_job(state, id),
        }
    }

    /// Drops keys that all owners have, some at a time. A key that has changed since stays.
    pub(super) fn drop_next_keys(&mut self, state: &mut ShardState, id: SessionId) {
        loop {
            let Some(job) = self.sessions.get_mut(&id) else { return };
            let Stage::Drop(proven) = &mut job.stage else { return };
            if !job.exchange.has_room() {
                return;
            }
            let Some((key, digest)) = proven.pop_front() else {
                if job.exchange.is_idle() {
                    self.on_window_done(state, id);
                }
                return;
            };
            job.exchange.merging += 1;
            match state.newest(&key, Cached::Miss) {
                Cached::Hit(newest) => _ = self.drop_if_same(state, id, &key, digest, newest),
                Cached::Miss => state.enqueue(&key, KeyTask::Cleanup(id, digest)),
            }
        }
    }

    /// Everything is exchanged. The sync is done when all of it is durable.
    fn end_job(&mut self, state: &mut ShardState, id: SessionId) {
        if let Some(job) = self.sessions.get_mut(&id) {
            job.stage = Stage::Settle;
            self.settle_jobs(state);
        }
    }

    /// More of the log is durable: ends the syncs that waited for it.
    pub(crate) fn settle_jobs(&mut self, state: &mut ShardState) {
        let durable = state.keys.durable_lsn();
        let is_settled = |job: &Session| matches!(job.stage, Stage::Settle) && job.append <= durable;
        while let Some(id) = self.sessions.iter().find(|(_, job)| is_settled(job)).map(|(id, _)| *id) {
            self.remove_job(state, id, !state.wal_failed);
        }
    }

    /// Ends a sync without success. The scheduler tries the partition again later.
    pub(crate) fn fail_job(&mut self, state: &mut ShardState, id: SessionId) {
        self.remove_job(state, id, false);
    }

    /// The peer did not serve the sync, so the sync fails. A peer core that is too busy gets a pause.
    pub(super) fn on_unserved(&mut self, state: &mut ShardState, id: SessionId, response: &PeerResult) {
        let is_busy = matches!(
            response,
            Err(RpcError::Lost | RpcError::NotAccepted)
                | Ok(PeerResponse::Rejected(Rejection::Overloaded | Rejection::Timeout))
        );
        if is_busy && let Some(peer) = self.peer_core_of(state, id) {
            self.busy_peers.on_failure(peer, state.now.instant);
        }
        if let (Some(job), Ok(PeerResponse::Rejected(refused))) = (self.sessions.get(&id), response) {
            let source = (job.partition, job.peer());
            if matches!(refused, Rejection::NoData | Rejection::Unreadable) {
                self.comparisons.on_damaged(source);
            }
            if *refused == Rejection::NoData {
                state.missing.on_source_corrupt(source.0, source.1);
                self.transfers.iter_mut().for_each(|transfers| transfers.on_damaged(source));
            }
        }
        self.fail_job(state, id);
    }

    /// The peer core that a sync exchanges data with.
    pub(super) fn peer_core_of(&self, state: &ShardState, id: SessionId) -> Option<PeerCore> {
        self.sessions.get(&id).and_then(|job| state.peer_core((job.partition, job.peer())))
    }

    fn remove_job(&mut self, state: &mut ShardState, id: SessionId, is_done: bool) {
        if let Some(job) = self.sessions.remove(&id) {
            self.on_job_ended(state, &job, is_done);
        }
    }
}
